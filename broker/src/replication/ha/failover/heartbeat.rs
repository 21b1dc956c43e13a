//! The member's heartbeats to the controller.

use std::sync::atomic::Ordering;
use std::time::Duration;

use admin::AdminClient;
use broker_core::node::BrokerLifecyclePhase;
use controller::HEARTBEAT_INTERVAL;
use protocol::controller::{MemberHeartbeatResponse, MemberReport};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::{InvokeError, LogThrottle};
use tokio::time::{Instant, sleep, timeout};

use super::Failover;
use crate::replication::log_health::{CommitLogCapacityMonitor, CommitLogHealthSample};

/// Shorter outages are not logged: the name servers elect their leader in less.
const QUIET_OUTAGE: Duration = Duration::from_secs(10);
/// A master that stops waits this long for name servers that elect their own leader.
const CONTROLLER_ELECTION_LIMIT: Duration = Duration::from_secs(3);
/// A member may not lead if it reaches the controller, but cannot register for this many election
/// timeouts: no client would find it.
const UNREGISTERED_TIMEOUTS: u32 = 3;
/// Interval and time limit of the questions to other members.
const PEER_INTERVAL: Duration = Duration::from_millis(250);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends heartbeats until the broker stops: in intervals, and at once after an event.
pub(super) async fn run(failover: &Failover) {
    let broker = &failover.broker;
    let (store, clock) = (&broker.store, &broker.node.clock);
    let mut health = CommitLogCapacityMonitor::new(&broker.node.settings, Instant::now());
    let (mut leader, mut log_throttle) = (0, LogThrottle::default());
    let mut answered_at = clock.monotonic();
    let registration = broker.node.registrar.state();
    let unregistered_limit =
        broker.node.settings.election_timeout.duration() * UNREGISTERED_TIMEOUTS;
    let mut unregistered_since = clock.monotonic();
    loop {
        if registration.registered() > 0 || registration.last_error().is_none() {
            unregistered_since = clock.monotonic();
        }
        let may_lead = health.accepts_appends(CommitLogHealthSample::of(store), Instant::now())
            && clock.monotonic() - unregistered_since < unregistered_limit
            && broker.node.phase() as u8 <= BrokerLifecyclePhase::Running as u8;
        let replicas = usize::try_from(broker.node.config().total_replicas).unwrap_or(1);
        let (log, sent_at) = (store.min_phy_offset()..store.written(), clock.monotonic());
        let report = failover.member().report(log, replicas, may_lead, sent_at);
        failover.refresh();
        match send(failover, &mut leader, &report).await {
            Ok(response) => {
                answered_at = clock.monotonic();
                if let Some(after) = log_throttle.record_success(Instant::now()) {
                    tracing::info!(?after, "the controller answers again");
                }
                let keeps_master = !may_lead && !response.has_candidate;
                (failover.member()).accept(&report, response, sent_at, answered_at);
                failover.shared().set_controller_contact(Ok(answered_at));
                failover
                    .has_no_successor
                    .store(keeps_master, Ordering::Release);
            }
            Err(reason) => {
                unregistered_since = clock.monotonic();
                if clock.monotonic() - answered_at > QUIET_OUTAGE
                    && log_throttle.record_failure(Instant::now(), &reason)
                {
                    tracing::warn!(reason, "no master can be elected without the controller");
                }
                failover.shared().set_controller_contact(Err(reason));
                let is_lost = clock.monotonic() - answered_at >= CONTROLLER_ELECTION_LIMIT;
                failover
                    .has_no_successor
                    .store(!may_lead && is_lost, Ordering::Release);
            }
        }
        failover.refresh();
        let _ = timeout(HEARTBEAT_INTERVAL, failover.wants_heartbeat.notified()).await;
    }
}

/// While the controller does not answer, asks the other members whether it has elected a master.
pub(super) async fn ask_peers(failover: &Failover) {
    let admin = AdminClient::new(failover.client.clone(), "").with_timeout(PEER_TIMEOUT);
    loop {
        sleep(PEER_INTERVAL).await;
        if failover.shared().controller_error(failover.now()).is_none() {
            continue;
        }
        let own = failover.member().id();
        let members = failover.member().state().map(|state| state.members.clone());
        for (_, peer) in members.iter().flatten().filter(|(id, _)| **id != own) {
            let status = admin.failover_status(&peer.for_brokers).await;
            if let Some(state) = status.ok().and_then(|status| status.state) {
                failover.member().learn(state, failover.now());
            }
            failover.refresh();
        }
    }
}

/// Tries each name server once, beginning with the last known leader.
async fn send(
    failover: &Failover,
    leader: &mut usize,
    report: &MemberReport,
) -> Result<MemberHeartbeatResponse, String> {
    let (addresses, client) = (&failover.controllers, &failover.client);
    // A response may wait for a commit. The rest of the time is for another name server.
    let limit = failover.broker.node.settings.election_timeout.duration() / 2;
    let mut reason = "the name servers have no leader: a majority of them must run".to_owned();
    for _ in addresses {
        let address = &addresses[*leader];
        let request = RemotingCommand::request(request_code::CONTROLLER_MEMBER_HEARTBEAT);
        let request = request.json_body(report);
        match client.invoke(address, request, limit).await {
            Ok(response) if response.is_success() => {
                return serde_json::from_slice(&response.body)
                    .map_err(|error| format!("cannot read the response of {address}: {error}"));
            }
            Ok(response) if response.code == response_code::CONTROLLER_NOT_LEADER => {}
            Ok(response) if response.code == response_code::REQUEST_CODE_NOT_SUPPORTED => {
                reason = format!(
                    "{address} is not a controller of RocketCluster: controllerAddr must have the ports in controllerDLegerPeers of our name servers"
                );
            }
            Ok(response) => {
                let remark = response.remark.unwrap_or_default();
                return Err(format!("{address} refuses the heartbeat: {remark}"));
            }
            Err(error) => {
                if matches!(error, InvokeError::Timeout(..)) {
                    // Its name may have another address now.
                    client.disconnect(address);
                }
                if addresses.len() == 1 {
                    reason = error.to_string();
                }
            }
        }
        *leader = (*leader + 1) % addresses.len();
    }
    Err(reason)
}
