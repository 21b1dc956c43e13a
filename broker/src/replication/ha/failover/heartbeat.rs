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
use crate::watchdog::EventLoopStall;

/// Outages of the controller that are shorter than this are not logged, because a normal leader
/// election among the name servers causes such a short outage.
const QUIET_OUTAGE: Duration = Duration::from_secs(10);
/// How long a stopping master waits for the name servers, which host the controller, to elect a
/// leader among themselves.
const CONTROLLER_ELECTION_LIMIT: Duration = Duration::from_secs(3);
/// How long a member that reaches the controller may fail to register with every name server, as a
/// multiple of the election timeout. After that time, the member becomes ineligible to lead,
/// because no client could find it.
const UNREGISTERED_TIMEOUTS: u32 = 3;
/// While the controller does not respond, this member asks the other members for the group's state
/// at this interval.
const PEER_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of a request to another member.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long heartbeats are forwarded through a follower of the controller, as a multiple of the
/// election timeout. Such a period begins when the controller's leader has been unreachable for two
/// heartbeats in a row.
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
    /// The time at which the member tries to reach the leader directly again. `None` if the
    /// follower forwards only the current heartbeat.
    expires_at: Option<Instant>,
}

impl HeartbeatForwarder {
    /// Whether this forwarder has expired, so that the next heartbeat must first be sent directly
    /// to the controller's leader.
    fn is_expired(&self) -> bool {
        self.expires_at
            .is_none_or(|expires_at| expires_at <= Instant::now())
    }
}

/// Sends heartbeats to the controller until the broker stops. The controller elects the masters. A
/// heartbeat is sent periodically, and also whenever one is requested.
///
/// Each heartbeat says whether this broker is *fit* to lead its group. The broker is fit if:
///
/// - its log accepts appends,
/// - its event loop is running,
/// - its registration with the name servers has not been failing for too long, and
/// - it is not shutting down.
///
/// After each heartbeat, this function updates `is_unfit_without_successor`. That flag is set if
/// this broker is unfit and no other broker is expected to take over. A master that is shutting
/// down waits for a successor, and the flag ends that wait.
pub(super) async fn run(failover: &FailoverService) {
    let broker = &failover.broker;
    let store = &broker.store;
    let clock = &broker.node.clock;
    let mut health = CommitLogHealthMonitor::new(&broker.node.settings, Instant::now());
    let mut route = ControllerLeaderRoute::default();
    let mut log_throttle = LogThrottle::default();
    let mut last_response_at = clock.monotonic();

    let registration = broker.node.registrar.state();

    // A failing registration makes this broker unfit only after a grace period.
    let registration_grace =
        broker.node.settings.election_timeout.duration() * UNREGISTERED_TIMEOUTS;
    let mut registration_grace_start = clock.monotonic();

    loop {
        // The grace period starts anew in every round in which the registration is not failing.
        let is_registration_failing =
            registration.registered_servers() == 0 && registration.last_error().is_some();
        if !is_registration_failing {
            registration_grace_start = clock.monotonic();
        }

        let is_fit = health.accepts_appends(CommitLogHealthSample::of(store), Instant::now())
            && EventLoopStall::of(broker).is_none()
            && clock.monotonic() - registration_grace_start < registration_grace
            && !is_shutting_down(broker);

        // Building the heartbeat updates this broker's state as a member of its group. Publish that
        // state before waiting for the controller.
        let replica_count = usize::try_from(broker.node.config().total_replicas).unwrap_or(1);
        let log_range = store.min_phy_offset()..store.written_offset();
        let sent_at = clock.monotonic();
        let heartbeat = failover
            .member()
            .next_heartbeat(log_range, replica_count, is_fit, sent_at);
        failover.publish_member_state();

        match send(failover, &mut route, &heartbeat).await {
            Ok(response) => {
                last_response_at = clock.monotonic();
                if let Some(outage) = log_throttle.record_success(Instant::now()) {
                    tracing::info!("the controller answers again after {} s", outage.as_secs());
                }

                // `has_candidate` says whether a slave may soon be able to take over.
                let is_unfit_without_successor = !is_fit && !response.has_candidate;
                failover
                    .member()
                    .accept_response(&heartbeat, response, sent_at, last_response_at);
                failover
                    .election()
                    .set_controller_contact(Ok(last_response_at));
                failover
                    .is_unfit_without_successor
                    .store(is_unfit_without_successor, Ordering::Release);
            }
            Err(reason) => {
                // The controller runs in the name servers, so this broker's registration with them
                // is probably failing too. An outage of the name servers must not make this broker
                // unfit to lead. So restart the grace period during which a failing registration is
                // tolerated.
                registration_grace_start = clock.monotonic();

                let is_long_outage = clock.monotonic() - last_response_at > QUIET_OUTAGE;
                if is_long_outage
                    && log_throttle.record_failure(Instant::now(), &reason.to_string())
                {
                    tracing::warn!(%reason, "no master can be elected without the controller");
                }

                failover.election().set_controller_contact(Err(reason));

                // If the controller has been silent for longer than its own leader election takes,
                // stop expecting it to name a successor for this broker.
                let is_controller_lost =
                    clock.monotonic() - last_response_at >= CONTROLLER_ELECTION_LIMIT;
                failover
                    .is_unfit_without_successor
                    .store(!is_fit && is_controller_lost, Ordering::Release);
            }
        }

        // Publish what the response has changed, and wait until the next heartbeat is due.
        failover.publish_member_state();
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
            failover.publish_member_state();
        }
    }
}

/// Sends a heartbeat to the controller's leader. The controller runs in the name servers: one of
/// them is the leader, and the others are followers.
///
/// To search for the leader, this function tries each name server once, beginning with the last
/// known leader. A search that does not reach the leader is a *miss*. After a miss, the heartbeat
/// goes through a *forwarder*: a follower that knows the leader and passes the heartbeat on.
///
/// `route` remembers the last known leader and the forwarder between calls.
async fn send(
    failover: &FailoverService,
    route: &mut ControllerLeaderRoute,
    heartbeat: &ReplicaHeartbeat,
) -> Result<ReplicaHeartbeatResponse, ControllerHeartbeatError> {
    let request =
        RemotingCommand::request(request_code::CONTROLLER_MEMBER_HEARTBEAT).json_body(heartbeat);

    // If an earlier miss has left a forwarder in `route`, use that forwarder. Search again only if
    // the forwarder has expired or does not work.
    let expired_forwarder = route.forwarder.take_if(|forwarder| forwarder.is_expired());
    let has_missed_leader_before = expired_forwarder.is_some();
    if let Some(result) = send_via_forwarder(failover, route, &request).await {
        return result;
    }

    // Search for the leader, and remember a follower that could be the forwarder.
    let addresses = &failover.controller_addresses;
    let forwarding_period =
        failover.broker.node.settings.election_timeout.duration() * FORWARDING_TIMEOUTS;
    let mut failure_reason = ControllerHeartbeatError::NoLeader;
    let mut forwarder = None;
    for _attempt in 0..addresses.len() {
        let address = &addresses[route.leader_address_index];
        match invoke(failover, address, request.clone()).await {
            Ok(response) if response.code == response_code::CONTROLLER_NOT_LEADER => {
                let header = response.header::<GetMetaDataResponseHeader>();
                if let Some(leader_id) = header.ok().and_then(|h| h.controller_leader_id) {
                    // A first miss may only mean that the leader was elected during the search. So
                    // the forwarder then serves this heartbeat only (`expires_at` is `None`). After
                    // a second miss in a row, the forwarder is kept for `forwarding_period`. It is
                    // not kept for good, because only a direct connection lets the leader notice at
                    // once when this process ends.
                    let expires_at =
                        has_missed_leader_before.then(|| Instant::now() + forwarding_period);
                    forwarder = Some(HeartbeatForwarder {
                        address: address.clone(),
                        leader_id,
                        expires_at,
                    });
                }
            }
            Ok(response) if response.code == response_code::REQUEST_CODE_NOT_SUPPORTED => {
                failure_reason = ControllerHeartbeatError::NotController {
                    address: address.clone(),
                };
            }
            Ok(response) => return read_response(address, response),
            // If there is only one name server, its error explains why no leader was found. With
            // several name servers, a single error explains nothing, so it is dropped.
            Err(error) if addresses.len() == 1 => failure_reason = error.into(),
            Err(_) => {}
        }
        route.leader_address_index = (route.leader_address_index + 1) % addresses.len();
    }

    // No name server responded as the leader, so try the forwarder, if one was found.
    route.forwarder = forwarder;
    send_via_forwarder(failover, route, &request)
        .await
        .unwrap_or(Err(failure_reason))
}

/// Sends a heartbeat through the route's forwarder. Returns `None` if the route has no forwarder,
/// or if the leader does not respond through the forwarder. In the second case, the forwarder is
/// removed from the route.
async fn send_via_forwarder(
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
