//! A master that stops leaves no acknowledged message without its copies.

use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_core::BrokerState;
use protocol::controller::MemberActivity;
use tokio::time::{Instant, sleep, timeout_at};

use super::HaService;
use super::catch_up::registered_slaves;

/// Interval of the checks. Each may ask the name servers.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl HaService {
    /// On a master that refuses sends: waits until its running slaves have what the log has now
    /// and, in controller mode, until a successor is elected if there is one. Gives up at
    /// `deadline`.
    pub(crate) async fn wait_for_slaves(&self, broker: &BrokerState, deadline: Instant) {
        let end = broker.store.written();
        let election_limit = broker.node.settings.election_timeout.duration() * 3 / 2;
        if let Some(failover) = &self.failover {
            failover.report_now();
        }
        let done = async {
            let mut led_at = Instant::now();
            loop {
                let member =
                    (self.failover.as_ref()).map(|f| (f, f.member().last_report().activity));
                let must_stay = match member {
                    None => broker.node.is_master() && is_slave_behind(broker, end).await,
                    Some((failover, MemberActivity::Leading)) => {
                        led_at = Instant::now();
                        is_slave_behind(broker, end).await || failover.expects_successor()
                    }
                    // The slaves have everything. It stays to forward requests to the next master.
                    Some((_, MemberActivity::Resigned)) => led_at.elapsed() < election_limit,
                    Some(_) => false,
                };
                if !must_stay {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout_at(deadline, done).await.is_err() {
            tracing::warn!(
                end,
                "shutdownGracePeriodMs has passed, and a slave still lacks the end of the log: keep this broker's volume"
            );
        }
    }
}

/// Whether a running slave lacks the log up to `end`. One that is not connected runs if a name
/// server lists it; they are asked while this broker is registered.
async fn is_slave_behind(broker: &BrokerState, end: u64) -> bool {
    let slaves = broker.replicas.list();
    if slaves.iter().any(|s| s.acked.load(Ordering::Acquire) < end) {
        return true;
    }
    if broker.node.registrar.state().registered() == 0 {
        return false;
    }
    let running = registered_slaves(broker, broker.node.name_server_client()).await;
    running.is_some_and(|running| running.len() > slaves.len())
}
