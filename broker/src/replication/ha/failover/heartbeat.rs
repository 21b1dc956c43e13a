//! The member's heartbeats to the controller.

use std::sync::atomic::Ordering;
use std::time::Duration;

use admin::AdminClient;
use broker_core::BrokerState;
use broker_core::node::BrokerLifecyclePhase;
use broker_core::replication::election::ControllerHeartbeatError;
use controller::HEARTBEAT_INTERVAL;
use protocol::controller::admin::GetMetaDataResponseHeader;
use protocol::controller::{FORWARD_TO, ReplicaHeartbeat, ReplicaHeartbeatResponse};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::{InvokeError, LogThrottle};
use tokio::time::{Instant, sleep, timeout};

use super::FailoverService;
use crate::replication::log_health::{CommitLogHealthMonitor, CommitLogHealthSample};

/// Outages of the controller that are shorter than this are not logged, because a normal leader
/// election among the name servers causes such a short outage.
const QUIET_OUTAGE: Duration = Duration::from_secs(10);
/// How long a stopping master waits for the name servers, which host the controller, to elect a
/// leader among themselves.
const CONTROLLER_ELECTION_LIMIT: Duration = Duration::from_secs(3);
/// If a member reaches the controller, but cannot register with any name server for this many
/// election timeouts, it becomes ineligible to lead. No client would be able to find it.
const UNREGISTERED_TIMEOUTS: u32 = 3;
/// How often the other members are asked for the group's state while the controller does not
/// respond.
const PEER_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of a request to another member.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// If the controller's leader is unreachable for two heartbeats in a row, heartbeats are sent
/// through one of its followers instead. This is how long that lasts, in election timeouts.
const FORWARDING_TIMEOUTS: u32 = 5;

/// How heartbeats reach the controller's leader: directly, or through a follower.
#[derive(Default)]
struct ControllerLeaderRoute {
    /// The index of the last known leader in `controllerAddr`.
    leader_address_index: usize,
    forwarder: Option<HeartbeatForwarder>,
}

/// A follower of the controller that forwards this member's heartbeats, because this member cannot
/// reach the controller's leader directly.
struct HeartbeatForwarder {
    address: String,
    /// The leader's id in `controllerDLegerPeers`.
    leader_id: String,
    /// When direct heartbeats are tried again. `None` if the follower forwards only the current
    /// heartbeat.
    expires_at: Option<Instant>,
}

/// Sends heartbeats until the broker stops: periodically, and at once when one is requested.
///
/// Each heartbeat says whether this member may lead its broker group. It may lead if:
///
/// - its log accepts appends,
/// - its registration with the name servers has not been failing for too long, and
/// - it is not shutting down.
pub(super) async fn run(failover: &FailoverService) {
    let broker = &failover.broker;
    let store = &broker.store;
    let clock = &broker.node.clock;
    let mut health = CommitLogHealthMonitor::new(&broker.node.settings, Instant::now());
    let mut route = ControllerLeaderRoute::default();
    let mut log_throttle = LogThrottle::default();
    let mut last_response_at = clock.monotonic();
    let registration = broker.node.registrar.state();
    let unregistered_limit =
        broker.node.settings.election_timeout.duration() * UNREGISTERED_TIMEOUTS;
    let mut unregistered_since = clock.monotonic();

    loop {
        let is_registration_failing =
            registration.registered_servers() == 0 && registration.last_error().is_some();
        if !is_registration_failing {
            unregistered_since = clock.monotonic();
        }
        let may_lead = health.accepts_appends(CommitLogHealthSample::of(store), Instant::now())
            && clock.monotonic() - unregistered_since < unregistered_limit
            && !is_shutting_down(broker);

        // Building the heartbeat updates the member's state. `refresh` publishes that state to the
        // rest of the broker, before this task waits for the controller.
        let replica_count = usize::try_from(broker.node.config().total_replicas).unwrap_or(1);
        let log_range = store.min_phy_offset()..store.written_offset();
        let sent_at = clock.monotonic();
        let heartbeat = failover
            .member()
            .report(log_range, replica_count, may_lead, sent_at);
        failover.refresh();

        match send(failover, &mut route, &heartbeat).await {
            Ok(response) => {
                last_response_at = clock.monotonic();
                if let Some(outage) = log_throttle.record_success(Instant::now()) {
                    tracing::info!("the controller answers again after {} s", outage.as_secs());
                }

                // Record whether this member is unfit to lead and has no possible successor. A
                // master that is shutting down does not wait for a handover in that case.
                let lacks_successor = !may_lead && !response.has_candidate;
                failover
                    .member()
                    .accept(&heartbeat, response, sent_at, last_response_at);
                failover
                    .election()
                    .set_controller_contact(Ok(last_response_at));
                failover
                    .is_unfit_without_successor
                    .store(lacks_successor, Ordering::Release);
            }
            Err(reason) => {
                // The controller runs in the name servers, so the registration is probably failing
                // too. A failing registration counts against this member only while the controller
                // is reachable, so reset `unregistered_since`.
                unregistered_since = clock.monotonic();
                if clock.monotonic() - last_response_at > QUIET_OUTAGE
                    && log_throttle.record_failure(Instant::now(), &reason.to_string())
                {
                    tracing::warn!(%reason, "no master can be elected without the controller");
                }

                failover.election().set_controller_contact(Err(reason));

                // If the controller has been silent for longer than its own leader election takes,
                // stop expecting it to name a successor for this member.
                let is_controller_lost =
                    clock.monotonic() - last_response_at >= CONTROLLER_ELECTION_LIMIT;
                failover
                    .is_unfit_without_successor
                    .store(!may_lead && is_controller_lost, Ordering::Release);
            }
        }

        // Publish what the response has changed, and wait until the next heartbeat is due.
        failover.refresh();
        let _ = timeout(HEARTBEAT_INTERVAL, failover.heartbeat_requested.notified()).await;
    }
}

fn is_shutting_down(broker: &BrokerState) -> bool {
    broker.node.phase() as u8 > BrokerLifecyclePhase::Running as u8
}

/// While the controller does not respond, asks the other members whether the controller has elected
/// a master.
pub(super) async fn ask_peers(failover: &FailoverService) {
    let admin = AdminClient::new(failover.client.clone(), "").with_timeout(PEER_TIMEOUT);
    loop {
        sleep(PEER_INTERVAL).await;
        let is_controller_reachable = failover
            .election()
            .controller_error(failover.now())
            .is_none();
        if is_controller_reachable {
            continue;
        }

        let own_id = failover.member().id();
        let members = failover.member().state().map(|state| state.members.clone());
        for (_, peer) in members.iter().flatten().filter(|(id, _)| **id != own_id) {
            let status = admin.failover_status(&peer.for_brokers).await;
            if let Some(state) = status.ok().and_then(|status| status.state) {
                failover.member().learn(state, failover.now());
            }
            failover.refresh();
        }
    }
}

/// Sends a heartbeat to the leader of the controller, which runs in the name servers.
///
/// Tries each name server once, beginning with the last known leader. If the leader cannot be
/// reached directly, a follower that knows the leader is asked to forward the heartbeat. That
/// follower is the *forwarder*.
async fn send(
    failover: &FailoverService,
    route: &mut ControllerLeaderRoute,
    report: &ReplicaHeartbeat,
) -> Result<ReplicaHeartbeatResponse, ControllerHeartbeatError> {
    let request =
        RemotingCommand::request(request_code::CONTROLLER_MEMBER_HEARTBEAT).json_body(report);

    // If an earlier heartbeat has left a forwarder, keep using that forwarder until it expires. A
    // forwarder without `expires_at` expires after one heartbeat.
    let is_expired = |forwarder: &mut HeartbeatForwarder| {
        forwarder
            .expires_at
            .is_none_or(|expires_at| expires_at <= Instant::now())
    };

    // An expired forwarder shows that an earlier heartbeat also failed to reach the leader
    // directly.
    let has_missed_leader_before = route.forwarder.take_if(is_expired).is_some();
    if let Some(result) = forward(failover, route, &request).await {
        return result;
    }

    // Look for the leader, and remember a follower that could forward the heartbeat.
    let addresses = &failover.controller_addresses;
    let forwarding_period =
        failover.broker.node.settings.election_timeout.duration() * FORWARDING_TIMEOUTS;
    let mut failure_reason = ControllerHeartbeatError::NoLeader;
    let mut forwarder = None;
    for _ in addresses {
        let address = &addresses[route.leader_address_index];
        match invoke(failover, address, request.clone()).await {
            Ok(response) if response.code == response_code::CONTROLLER_NOT_LEADER => {
                let header = response.header::<GetMetaDataResponseHeader>();
                if let Some(leader_id) = header.ok().and_then(|h| h.controller_leader_id) {
                    forwarder = Some(HeartbeatForwarder {
                        address: address.clone(),
                        leader_id,
                        // After the first miss, use the forwarder for this heartbeat only, because
                        // the leader may just have been elected during this search. After the
                        // second miss, keep the forwarder for a while. A direct connection is
                        // better, because it lets the leader notice at once when this process ends.
                        expires_at: has_missed_leader_before
                            .then(|| Instant::now() + forwarding_period),
                    });
                }
            }
            Ok(response) if response.code == response_code::REQUEST_CODE_NOT_SUPPORTED => {
                failure_reason = ControllerHeartbeatError::NotController {
                    address: address.clone(),
                };
            }
            Ok(response) => return read_response(address, response),
            // With several name servers, the failure of one does not explain why no leader was
            // found.
            Err(error) if addresses.len() == 1 => failure_reason = error.into(),
            Err(_) => {}
        }
        route.leader_address_index = (route.leader_address_index + 1) % addresses.len();
    }

    // No name server responded as the leader, so try the forwarder, if one was found.
    route.forwarder = forwarder;
    forward(failover, route, &request)
        .await
        .unwrap_or(Err(failure_reason))
}

/// Sends a heartbeat through the route's forwarder. Returns `None` if the route has no forwarder,
/// or if the leader does not respond through the forwarder. In the second case, the forwarder is
/// removed from the route.
async fn forward(
    failover: &FailoverService,
    route: &mut ControllerLeaderRoute,
    request: &RemotingCommand,
) -> Option<Result<ReplicaHeartbeatResponse, ControllerHeartbeatError>> {
    let forwarder = route.forwarder.take()?;
    let request = request.clone().with_ext(FORWARD_TO, &forwarder.leader_id);
    let response = invoke(failover, &forwarder.address, request).await.ok()?;
    if response.code == response_code::CONTROLLER_NOT_LEADER {
        return None;
    }
    let result = read_response(&forwarder.address, response);
    route.forwarder = Some(forwarder);
    Some(result)
}

async fn invoke(
    failover: &FailoverService,
    address: &str,
    request: RemotingCommand,
) -> Result<RemotingCommand, InvokeError> {
    // Allow half an election timeout, because the controller may have to commit a change before it
    // responds. The other half is left for trying another name server.
    let limit = failover.broker.node.settings.election_timeout.duration() / 2;
    let client = &failover.client;
    client.invoke_or_disconnect(address, request, limit).await
}

fn read_response(
    address: &str,
    response: RemotingCommand,
) -> Result<ReplicaHeartbeatResponse, ControllerHeartbeatError> {
    if !response.is_success() {
        let remark = response.remark.unwrap_or_default();
        return Err(ControllerHeartbeatError::Refused {
            address: address.to_owned(),
            remark,
        });
    }
    serde_json::from_slice(&response.body).map_err(|error| ControllerHeartbeatError::Body {
        address: address.to_owned(),
        error,
    })
}
