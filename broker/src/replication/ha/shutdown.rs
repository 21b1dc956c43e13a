//! Lets a stopping master wait for its slaves, so that every acknowledged message is replicated.

use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_core::BrokerState;
use protocol::controller::ReplicaActivityInEpoch;
use tokio::time::{Instant, sleep, timeout_at};

use super::HaService;
use super::catch_up::registered_slaves;
use super::failover::FailoverService;

/// Interval between checks of the slaves' progress. Each check may query the name servers.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

impl HaService {
    /// Hands over the work of a stopping master. The master already rejects sends, but is still
    /// registered with the name servers.
    ///
    /// Waits until the running slaves have copied the master's log. In controller mode, also waits
    /// until a successor is elected, if there is a candidate. Gives up at `deadline`.
    pub(crate) async fn retire(&self, broker: &BrokerState, deadline: Instant) {
        let log_end = broker.store.written_offset();
        let mut catch_up = SlaveDrainProgress::new(broker, log_end);

        let handover = async {
            match &self.failover {
                Some(failover) => {
                    wait_for_successor(broker, failover, &mut catch_up, log_end).await
                }
                // With fixed roles, there is nothing to wait for but the slaves.
                None => {
                    while broker.node.is_master() && !catch_up.has_finished().await {
                        sleep(POLL_INTERVAL).await;
                    }
                }
            }
        };

        if timeout_at(deadline, handover).await.is_err() {
            tracing::warn!(
                end = log_end,
                "shutdownGracePeriodMs has passed, and a slave may lack the end of the log: keep this broker's volume"
            );
        }
    }
}

/// In controller mode, waits until this stopping master is no longer needed. The master keeps
/// leading until its slaves have the log up to `log_end`, and for as long as the controller may
/// still name a successor. If the master resigns in favor of a successor, it also waits for the
/// election.
async fn wait_for_successor(
    broker: &BrokerState,
    failover: &FailoverService,
    slave_progress: &mut SlaveDrainProgress<'_>,
    log_end: u64,
) {
    let max_election_time = broker.node.settings.election_timeout.duration() * 3 / 2;

    // Tell the controller at once that this master is stopping, so that it names a successor.
    failover.report_now();
    let mut last_leading_at = Instant::now();
    loop {
        let activity = failover.member().last_report().activity;
        let must_stay = match activity {
            ReplicaActivityInEpoch::Leading => {
                last_leading_at = Instant::now();
                let have_slaves_caught_up = slave_progress.has_finished().await;
                !have_slaves_caught_up
                    || failover.election_could_lose_messages(log_end)
                    || failover.expects_successor()
            }
            // This master has resigned, and the slaves have the whole log. Stay for as long as an
            // election may take, because this broker forwards its clients' requests to the next
            // master.
            ReplicaActivityInEpoch::Resigned => last_leading_at.elapsed() < max_election_time,
            // Another member leads, or this broker has never led.
            _ => false,
        };
        if !must_stay {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the connected slaves have copied the rest of this master's log, for example the last
/// consumer offsets. Gives up at `deadline`.
pub(crate) async fn wait_until_slaves_have_log(broker: &BrokerState, deadline: Instant) {
    let end = broker.store.written_offset();
    while broker.node.is_master() && is_slave_behind(broker, end) {
        if Instant::now() >= deadline {
            return tracing::warn!("a slave did not have the whole log when the broker stopped");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a connected slave lacks the log up to `end`.
fn is_slave_behind(broker: &BrokerState, end: u64) -> bool {
    let slaves = broker.replicas.slaves();
    slaves
        .iter()
        .any(|s| s.acked_offset.load(Ordering::Acquire) < end)
}

/// Tracks whether the running slaves of a stopping master have copied its log up to a target
/// position.
struct SlaveDrainProgress<'a> {
    broker: &'a BrokerState,
    target_phy_offset: u64,
    /// The number of running slaves. It keeps its last value while no name server responds.
    running_slaves: usize,
    have_all_caught_up: bool,
}

impl<'a> SlaveDrainProgress<'a> {
    fn new(broker: &'a BrokerState, target_phy_offset: u64) -> Self {
        Self {
            broker,
            target_phy_offset,
            running_slaves: broker.replicas.slaves().len(),
            have_all_caught_up: false,
        }
    }

    /// Returns true once all running slaves are connected and have the log up to
    /// `target_phy_offset`. After the first call that returns true, all later calls return true as
    /// well.
    async fn has_finished(&mut self) -> bool {
        let broker = self.broker;
        // Count the connected slaves before querying the name servers. A slave that has caught up
        // may disconnect during the query. If the slaves were counted afterwards, the master would
        // wait for that slave as if it had not connected yet.
        let connected_slaves = broker.replicas.slaves().len();
        if self.have_all_caught_up || is_slave_behind(broker, self.target_phy_offset) {
            return self.have_all_caught_up;
        }

        // The connected slaves have caught up, but a running slave may not be connected yet. Ask
        // the name servers how many slaves are running.
        if broker.node.registrar.state().registered_servers() > 0
            && let Some(running) = registered_slaves(broker, broker.node.name_server_client()).await
        {
            let is_follower = |(address, id): &(&String, &i64)| may_follow(broker, address, **id);
            self.running_slaves = running.iter().filter(is_follower).count();
        }

        self.have_all_caught_up = self.running_slaves <= connected_slaves;
        self.have_all_caught_up
    }
}

/// Whether the slave with this address and id can follow this master.
///
/// An elected master serves only the slaves that the controller lists as members of its group. This
/// matters while failover is being turned off. The slaves then already have fixed roles and new
/// ids, while the master is still in controller mode, so they cannot follow it.
fn may_follow(broker: &BrokerState, address: &str, id: i64) -> bool {
    broker.controller_mode_state.get().is_none_or(|election| {
        let member = election.replica();
        let member_addresses = member
            .state()
            .and_then(|state| state.members.get(&id.unsigned_abs()));
        member_addresses.is_some_and(|addresses| addresses.for_clients == address)
    })
}
