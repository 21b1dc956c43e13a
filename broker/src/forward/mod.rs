//! Requests that one broker passes on to another.
//!
//! Stock clients keep the address of a former master for up to 30 s. So a member that is not master
//! forwards what only the master serves, and holds it while there is none. Each client gets a
//! [`MasterForwardingConnection`] of its own, which keeps the order of its requests and carries the master's
//! requests back. A request is forwarded once and never repeated.
//!
//! A oneway request is forwarded as such, because a master makes it wait where it refuses others.
//! A `FORWARDING_BARRIER` follows it, whose response shows that the master has read it.
//!
//! A forwarded request names the term in which its receiver was master. The receiver passes it on
//! only if it knows a later term, so no request goes round in a circle.

mod group_links;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::node::role::{ReplicaRole, ReplicaRoleAndMasterInfo};
use broker_core::node::{BrokerLifecyclePhase, MAX_FORWARDING_STALL};
use futures::FutureExt as _;
use memory::ConnectionLimit;
use protocol::body::{HeartbeatData, ProducerData, TopicRouteData};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::server::RemotingRequestView;
use remoting::{Connection, RemotingClient};
use runtime::descriptors::ClientPermit;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use self::group_links::{GroupLinkPool, MasterConnectionsByBrokerName};
use crate::authorization::Principal;
use crate::request_error::RequestError;

/// How long the master of another group has for its response.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Marks a request that comes from another broker group: it goes no further.
pub(crate) const FORWARDED: &str = "passedOn";
/// The bit of a header's flag that marks a request from a [`MasterForwardingConnection`]. Upstream uses bits 0 and
/// 1, and ignores the others.
pub(crate) const FLAG_FORWARDED: i32 = 1 << 8;
/// The ext field of such a request with the term in which its receiver was master.
pub(crate) const MASTER_TERM: &str = "masterTerm";
/// The ext fields with the names of the group that it is meant for. Routes may span clusters, so a
/// request for another group names no cluster.
const TARGET_GROUP: &str = "targetBrokerName";
const TARGET_CLUSTER: &str = "targetClusterName";

/// A held request is looked at again after a quarter of its wait so far, within these limits.
const MIN_HOLD_STEP: Duration = Duration::from_millis(1);
const MAX_HOLD_STEP: Duration = Duration::from_millis(50);
/// Requests of a client that follow each other within this time share one [`max_hold`]. Otherwise
/// each of a long queue would wait in turn.
const HOLD_GAP: Duration = Duration::from_millis(500);
/// A planned change of the master usually takes less than this.
const HANDOVER_TIME: Duration = Duration::from_millis(500);
/// A dledger leader gives up a transfer after this time, with the default election timeout.
const MAX_TRANSFER_TIME: Duration = Duration::from_millis(1_500);
/// How long the master has for a response. Its longest wait is 12 s, for a reply to a producer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a pull or a pop, which may ask to wait for 120 s.
const POLL_TIMEOUT: Duration = Duration::from_secs(130);
/// With this many bytes of oneway requests that the master has not read, further ones wait. They
/// fit into its socket buffer; TCP would close a link whose peer accepts nothing for long.
const MAX_UNREAD_ONEWAY_BYTES: usize = 32 << 10;
/// Stock clients ask for routes every 30 s. After this time none has the former master's address.
const ROUTE_REFRESH: Duration = Duration::from_secs(35);
/// A broker that stops forwards for at most this many times `shutdownDrainMs`: 32 s by default.
const DRAINS_OF_FORWARDING: u32 = 16;
/// Interval in which it looks whether clients still use it.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// When a request goes to the master of a group that elects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardToMasterPolicy {
    /// Only the master serves it.
    Always,
    /// The same, and a slave with a fixed role forwards it, too.
    AlsoWithFixedRoles,
    /// Like `Always`, but it changes nothing that a master has to hand over.
    Read,
    /// A slave serves it itself while it cannot reach a master.
    IfReachable,
    /// The same, but it first waits as long as a planned change of the master takes.
    AfterHandover,
    /// A slave serves it from its own log, unless that may not be a part of the master's. It
    /// refuses while that log is still filling.
    IfUndecided,
}

/// What happens to a request.
pub(crate) enum ForwardToMasterDecision {
    /// This broker serves it, or refuses it if it cannot.
    Local,
    /// Decide again after this time. Later requests of the client must wait behind it.
    Hold(Duration),
    Forward(Arc<MasterForwardingConnection>),
    Refuse(RequestError),
}

/// Gets a request of the master to a client, with the connection for the response.
pub(crate) type MasterToClientRequestHandler =
    Box<dyn Fn(&Arc<Connection>, RemotingCommand) + Send + Sync>;

/// The client for which requests are forwarded.
pub(crate) trait ForwardedRequestOrigin {
    /// Its id in the tables of clients.
    fn id(&self) -> u64;

    /// Makes the receiver of the master's requests to the client.
    fn request_handler(&self) -> MasterToClientRequestHandler;
}

/// Decides about the requests of one client.
#[derive(Default)]
pub(crate) struct PerClientMasterForwarder {
    master_connection: Option<Arc<MasterForwardingConnection>>,
    /// When the first and the last request of the current wait were held.
    first_and_last_request_held_at: Option<(Instant, Instant)>,
    last_forwarded_at: Option<Instant>,
    /// Responses that a former master still owed at the last decision.
    old_master_pending_responses: usize,
}

impl PerClientMasterForwarder {
    /// Whether [`Self::decide`] is `Local` for every request. It takes no lock.
    #[inline]
    pub(crate) fn is_bypassed(&self, broker: &BrokerState) -> bool {
        is_serving_master(broker) && self.master_connection.is_none()
    }

    /// `sender_term` is the [`MASTER_TERM`] of a request that was forwarded already.
    pub(crate) fn decide(
        &mut self,
        broker: &BrokerState,
        client: &impl ForwardedRequestOrigin,
        policy: ForwardToMasterPolicy,
        sender_term: Option<u64>,
    ) -> ForwardToMasterDecision {
        let role = broker.node.role.current();
        let now = Instant::now();
        let is_elected = broker.node.elects_master();
        let is_filling = role.role == ReplicaRole::Slave && broker.metadata_sync.is_initial_copy();
        if is_elected && is_filling && policy == ForwardToMasterPolicy::IfUndecided {
            // After a response of the master, this slave's own would seem to go back.
            let refuse =
                || ForwardToMasterDecision::Refuse(unavailable("this broker is catching up"));
            let delay = self.hold_within(max_hold(broker) / 4, now);
            return delay.map_or_else(refuse, ForwardToMasterDecision::Hold);
        }
        let applies = match policy {
            ForwardToMasterPolicy::AlsoWithFixedRoles => {
                is_elected || master_address(&role).is_some()
            }
            ForwardToMasterPolicy::IfUndecided => is_elected && role.role == ReplicaRole::Undecided,
            _ => is_elected,
        };
        if !applies || !can_name_clients(broker) {
            return ForwardToMasterDecision::Local;
        }
        let master = master_address(&role)
            .filter(|_| sender_term.is_none_or(|term| term < role.term))
            .filter(|address| *address != broker.node.address_for_brokers());
        let is_outdated = |link: &Arc<MasterForwardingConnection>| {
            (link.master_term, Some(&*link.address)) != (role.term, master)
        };
        if let Some(link) = self.master_connection.clone().filter(is_outdated) {
            let unanswered = link.unanswered_requests();
            if unanswered < std::mem::replace(&mut self.old_master_pending_responses, unanswered) {
                self.first_and_last_request_held_at = None;
            }
            if unanswered > 0
                && let Some(delay) = self.hold_within(max_hold_for_order(broker), now)
            {
                return ForwardToMasterDecision::Hold(delay);
            }
            link.superseded_signal.cancel();
            self.close();
        }
        if role.role == ReplicaRole::Master {
            // It is about to hand over.
            let waits = !is_serving_master(broker)
                && !broker.clients.forwarding.is_last_master()
                && matches!(
                    policy,
                    ForwardToMasterPolicy::Always | ForwardToMasterPolicy::AlsoWithFixedRoles
                );
            let delay = waits.then(|| self.hold(broker)).flatten();
            return delay.map_or(
                ForwardToMasterDecision::Local,
                ForwardToMasterDecision::Hold,
            );
        }
        if let Err(refused) = check_running(broker, now) {
            return ForwardToMasterDecision::Refuse(refused);
        }
        let mut is_connecting = false;
        if let Some(address) = master {
            let link = self.master_connection.get_or_insert_with(|| {
                MasterForwardingConnection::open(broker, client, role.term, address.to_owned())
            });
            if link.connection().is_some() {
                (self.first_and_last_request_held_at, self.last_forwarded_at) = (None, Some(now));
                return ForwardToMasterDecision::Forward(Arc::clone(link));
            }
            is_connecting = link.connection.get().is_none();
            if !is_connecting {
                self.close();
            }
        }
        let can_serve = matches!(
            policy,
            ForwardToMasterPolicy::IfReachable | ForwardToMasterPolicy::AfterHandover
        ) && role.role == ReplicaRole::Slave
            && !is_filling;
        if policy == ForwardToMasterPolicy::AfterHandover
            && let Some(delay) = self.hold_within(HANDOVER_TIME, now)
        {
            return ForwardToMasterDecision::Hold(delay);
        }
        let waits = is_connecting || is_elected && !can_serve;
        match waits.then(|| self.hold(broker)).flatten() {
            Some(delay) => ForwardToMasterDecision::Hold(delay),
            None if can_serve => ForwardToMasterDecision::Local,
            None if is_elected => ForwardToMasterDecision::Refuse(unavailable(
                "this broker does not lead its group, and cannot reach a master",
            )),
            None => ForwardToMasterDecision::Refuse(RequestError::new(
                response_code::SLAVE_NOT_AVAILABLE,
                "this broker is a slave, and cannot reach its master",
            )),
        }
    }

    /// The time until the next attempt for a request that cannot be served now; `None` if the
    /// client has waited long enough.
    pub(crate) fn hold(&mut self, broker: &BrokerState) -> Option<Duration> {
        self.hold_within(max_hold(broker), Instant::now())
    }

    /// The same for a oneway send. Its producer would not learn of a refusal, so it waits until
    /// clients have found another broker.
    pub(crate) fn hold_oneway_send(&mut self) -> Option<Duration> {
        self.hold_within(ROUTE_REFRESH, Instant::now())
    }

    /// The same for an offset commit or an unlock after [`prepare_transfer`].
    pub(crate) fn hold_commit(&mut self, broker: &BrokerState) -> Option<Duration> {
        let term = broker.node.role.current().term;
        let is_transferring = broker
            .clients
            .forwarding
            .is_transferring(term, Instant::now());
        is_transferring.then(|| self.hold(broker)).flatten()
    }

    fn hold_within(&mut self, limit: Duration, now: Instant) -> Option<Duration> {
        let current = self
            .first_and_last_request_held_at
            .filter(|(_, last)| now < *last + HOLD_GAP);
        let first = current.map_or(now, |(first, _)| first);
        self.first_and_last_request_held_at = Some((first, now));
        let waited = now - first;
        (waited < limit).then(|| (waited / 4).clamp(MIN_HOLD_STEP, MAX_HOLD_STEP))
    }

    /// After a heartbeat of the client: renews its registration at the master, or closes the link
    /// if the client does not use it any more.
    pub(crate) fn renew(&mut self, broker: &BrokerState, client: &impl ForwardedRequestOrigin) {
        if self
            .last_forwarded_at
            .take_if(|last| last.elapsed() > ROUTE_REFRESH)
            .is_some()
        {
            self.close();
        }
        if let Some(link) = &self.master_connection
            && let Some(connection) = link.connection()
            && let Some(heartbeat) = link_heartbeat(broker, client.id())
        {
            connection.oneway(link.addressed(heartbeat));
        }
    }

    /// Passes on UNREGISTER_CLIENT, if the link has registered the client at the master.
    pub(crate) fn unregister(
        &self,
        broker: &Arc<BrokerState>,
        principal: &Principal,
        request: &RemotingRequestView<'_>,
    ) {
        if let Some(link) = &self.master_connection {
            // Nobody needs the response, but the link must stay open until it arrives.
            let mut command = request.to_command();
            command.flag = 0;
            runtime::task::spawn(link.send(broker, principal, command));
        }
    }

    /// Gives up the link. It closes when its requests are answered; polls end at once.
    pub(crate) fn close(&mut self) {
        if let Some(link) = self.master_connection.take() {
            link.graceful_close_signal.cancel();
            self.old_master_pending_responses = 0;
        }
    }
}

impl Drop for PerClientMasterForwarder {
    fn drop(&mut self) {
        self.close();
    }
}

/// Longest wait of a request for a master: 2 s by default, because stock producers give up after 3
/// s.
fn max_hold(broker: &BrokerState) -> Duration {
    broker.node.settings.election_timeout.duration()
}

/// Longest wait for the next response of a former master, before requests go to the next one.
fn max_hold_for_order(broker: &BrokerState) -> Duration {
    max_hold(broker) / 2
}

/// A process that has not run for this long finds requests in its sockets that their producers have
/// given up, and repeated elsewhere.
pub(crate) fn freeze_timeout(broker: &BrokerState) -> Duration {
    max_hold(broker) * 3 / 2
}

/// Whether this broker is a master that is not about to stop.
#[inline]
pub(crate) fn is_serving_master(broker: &BrokerState) -> bool {
    broker.node.is_master() && broker.node.phase() == BrokerLifecyclePhase::Running
}

/// Before a dledger leader hands over: logs the offsets, and holds later commits for the next
/// leader. Blocks.
pub(crate) fn prepare_transfer(broker: &BrokerState) {
    let role = broker.node.role.current();
    if role.role == ReplicaRole::Master {
        let deadline = Instant::now() + MAX_TRANSFER_TIME;
        broker
            .clients
            .forwarding
            .begin_transfer(role.term, deadline);
        broker.state_log.tick();
    }
}

/// Whether an elected master may have a successor without knowing it.
pub(crate) fn may_be_replaced(broker: &BrokerState) -> bool {
    broker.node.elects_master()
        && (broker.is_isolated() || broker.clients.forwarding.was_frozen(Instant::now()))
}

/// Refuses a request from a [`MasterForwardingConnection`] to an address that another group has taken over.
#[cold]
pub(crate) fn check_target(
    broker: &BrokerState,
    request: &RemotingRequestView<'_>,
) -> Result<(), RequestError> {
    let differs = |field, own: &str| {
        request
            .header
            .ext_get(field)
            .is_some_and(|named| named != own)
    };
    let cluster = &broker.node.settings.raw_config.broker_cluster_name;
    if differs(TARGET_GROUP, broker.node.name()) || differs(TARGET_CLUSTER, cluster) {
        return Err(unavailable(
            "another broker group has the master's address now",
        ));
    }
    Ok(())
}

/// Fails if this broker must not forward a request that it reads now.
fn check_running(broker: &BrokerState, now: Instant) -> Result<(), RequestError> {
    let forwarding = &broker.clients.forwarding;
    if forwarding.is_closed() {
        return Err(unavailable("this broker stops"));
    }
    if forwarding.was_frozen(now) {
        // Its client may have repeated it long ago, and sent newer ones.
        return Err(unavailable("this broker was not running for a while"));
    }
    Ok(())
}

fn master_address(role: &ReplicaRoleAndMasterInfo) -> Option<&str> {
    let address = role.master.address.as_deref();
    address.filter(|_| role.role != ReplicaRole::Master)
}

/// With access control, a master believes only a broker that signs.
fn can_name_clients(broker: &BrokerState) -> bool {
    let settings = &broker.node.settings;
    settings.inner_client_credentials.is_some()
        || broker.node.acl.is_none() && !settings.raw_config.authentication_enabled
}

/// The refusal of a request that has changed nothing.
fn unavailable(why: &str) -> RequestError {
    let remark = format!("service not available now: {why}");
    RequestError::new(response_code::SERVICE_NOT_AVAILABLE, remark)
}

fn outcome_unknown(why: impl std::fmt::Display) -> RequestError {
    RequestError::system_error(format!(
        "it is not known whether the master has served the request: {why}"
    ))
}

/// The heartbeat with which the master can ask this client for transactions and bring it replies.
/// Consumers send their own to all members, unless a lent address has led them here instead.
fn link_heartbeat(broker: &BrokerState, client: u64) -> Option<RemotingCommand> {
    let consumers = broker.clients.consumers.of_second_connection(client);
    let (info, groups) = match broker.clients.producers.of_connection(client) {
        Some(producers) => producers,
        None => (consumers.first()?.0.clone(), Vec::new()),
    };
    let producer = |group_name| ProducerData { group_name };
    let heartbeat = HeartbeatData {
        client_id: info.client_id.to_string(),
        producer_data_set: groups.into_iter().map(producer).collect(),
        consumer_data_set: consumers.into_iter().map(|(_, data)| data).collect(),
        ..HeartbeatData::default()
    };
    let request = RemotingCommand {
        language: info.language,
        version: info.version,
        flag: FLAG_FORWARDED,
        ..RemotingCommand::request(request_code::HEART_BEAT).json_body(&heartbeat)
    };
    let user = info.user.as_deref();
    Some(crate::authorization::name_client(request, info.peer, user))
}

/// The connection to the master for one client.
pub(crate) struct MasterForwardingConnection {
    master_term: u64,
    broker_name: String,
    cluster: Option<String>,
    address: String,
    /// It owns the connection.
    client: RemotingClient,
    /// Empty while it is opened; `None` if that has failed.
    connection: OnceLock<Option<Arc<Connection>>>,
    /// Requests without a response, other than polls.
    in_flight_requests: AtomicUsize,
    /// The oneway requests that no barrier has confirmed yet. While this is not 0, a task runs
    /// [`Self::confirm_oneway_requests`].
    unread_oneway_bytes: AtomicUsize,
    graceful_close_signal: CancellationToken,
    /// Newer requests take another way, so none of this link may be acknowledged any more.
    superseded_signal: CancellationToken,
    /// Set if it counts in the [`GroupLinkPool`].
    permit: OnceLock<OwnedSemaphorePermit>,
    /// Counts the socket among the descriptors of clients.
    descriptor_permit: Option<ClientPermit>,
    /// Calls at the same time share one attempt to connect.
    connect_lock: tokio::sync::Mutex<()>,
}

impl MasterForwardingConnection {
    fn new(broker: &BrokerState, group: &str, term: u64, address: String) -> Arc<Self> {
        let own_cluster = || broker.node.settings.raw_config.broker_cluster_name.clone();
        Arc::new(Self {
            broker_name: group.to_owned(),
            cluster: (group == broker.node.name()).then(own_cluster),
            master_term: term,
            address,
            client: broker.node.forwarding_client(),
            connection: OnceLock::new(),
            in_flight_requests: AtomicUsize::new(0),
            unread_oneway_bytes: AtomicUsize::new(0),
            graceful_close_signal: CancellationToken::new(),
            superseded_signal: CancellationToken::new(),
            permit: OnceLock::new(),
            descriptor_permit: ClientPermit::acquire_from_reserve(),
            connect_lock: tokio::sync::Mutex::default(),
        })
    }

    /// A link over which the master can reach the client, too. It connects in the background.
    fn open(
        broker: &BrokerState,
        client: &impl ForwardedRequestOrigin,
        term: u64,
        address: String,
    ) -> Arc<Self> {
        let link = Self::new(broker, broker.node.name(), term, address);
        let handler = client.request_handler();
        link.client.set_handler(move |master, request| {
            handler(master, request);
            None
        });
        let opening = Arc::clone(&link);
        let heartbeat = link_heartbeat(broker, client.id());
        runtime::task::spawn(async move { opening.connect(heartbeat).await });
        link
    }

    /// Opens the connection, with `first` as its first request. Returns whether that has worked.
    async fn connect(&self, first: Option<RemotingCommand>) -> bool {
        let _turn = self.connect_lock.lock().await;
        if let Some(outcome) = self.connection.get() {
            return outcome.is_some();
        }
        if self.descriptor_permit.is_none() {
            tracing::debug!(
                "cannot forward to the master: {}",
                ConnectionLimit::OpenFiles
            );
            return self.connection.get_or_init(|| None).is_some();
        }

        let connected = self.client.connection(&self.address).await;
        let connection = connected
            .inspect_err(|error| tracing::debug!(%error, "cannot forward to the master"))
            .ok();
        if let Some((connection, first)) = connection.as_ref().zip(first) {
            connection.oneway(self.addressed(first));
        }
        self.connection.get_or_init(|| connection).is_some()
    }

    fn addressed(&self, request: RemotingCommand) -> RemotingCommand {
        let request = request.with_ext(TARGET_GROUP, &self.broker_name);
        match &self.cluster {
            Some(cluster) => request.with_ext(TARGET_CLUSTER, cluster),
            None => request,
        }
    }

    fn connection(&self) -> Option<&Arc<Connection>> {
        let connection = self.connection.get()?.as_ref();
        connection.filter(|connection| connection.is_open())
    }

    /// Whether the master must read what it was sent before it gets more.
    pub(crate) fn is_congested(&self) -> bool {
        self.connection().is_some_and(|open| open.is_congested())
    }

    /// The requests that newer ones of the client must not overtake. All oneway requests count as
    /// one.
    fn unanswered_requests(&self) -> usize {
        let has_unread_oneway = self.unread_oneway_bytes.load(Ordering::Acquire) > 0;
        self.in_flight_requests.load(Ordering::Acquire) + usize::from(has_unread_oneway)
    }

    /// Adds what tells the master that a request is forwarded, and to whom. The client's other
    /// flags stay.
    fn marked_as_forwarded(&self, request: RemotingCommand) -> RemotingCommand {
        let mut request = self.addressed(request);
        request.flag |= FLAG_FORWARDED;
        request.with_ext(MASTER_TERM, self.master_term.to_string())
    }

    /// Sends a client's oneway request. Returns false and sends nothing if the master must first
    /// read earlier ones, or if the link has closed.
    #[must_use]
    pub(crate) fn try_send_oneway(
        self: &Arc<Self>,
        broker: &Arc<BrokerState>,
        principal: &Principal,
        request: &RemotingRequestView<'_>,
    ) -> bool {
        if self.unread_oneway_bytes.load(Ordering::Acquire) >= MAX_UNREAD_ONEWAY_BYTES {
            return false;
        }
        let Some(connection) = self.connection() else {
            return false;
        };

        let command = self.marked_as_forwarded(principal.name_in(request.to_command()));
        if !connection.oneway(command) {
            return false;
        }

        let earlier_bytes = self
            .unread_oneway_bytes
            .fetch_add(request.frame_len, Ordering::AcqRel);
        if earlier_bytes == 0 {
            let link = Arc::clone(self);
            runtime::task::spawn(link.confirm_oneway_requests(Arc::clone(broker)));
        }
        true
    }

    /// Sends barriers until the master has read all oneway requests. Until then the link stays open,
    /// even if its client has left.
    async fn confirm_oneway_requests(self: Arc<Self>, broker: Arc<BrokerState>) {
        let _counted = broker.clients.forwarding.begin(Instant::now());
        let mut unread_bytes = self.unread_oneway_bytes.load(Ordering::Acquire);
        while unread_bytes > 0 {
            if let Some(connection) = self.connection() {
                let barrier = RemotingCommand::request(request_code::FORWARDING_BARRIER);
                let barrier = self.marked_as_forwarded(barrier);
                if let Err(error) = connection.invoke(barrier, MAX_FORWARDING_STALL).await {
                    tracing::debug!(%error, "forwarded oneway requests may be lost");
                }
            }

            let before = self
                .unread_oneway_bytes
                .fetch_sub(unread_bytes, Ordering::AcqRel);
            unread_bytes = before - unread_bytes;
        }
    }

    /// Sends a client's request before it returns, so that calls keep their order. The master
    /// authorizes it for the same principal. The request must not be oneway.
    ///
    /// The future fails if no response arrives; the request may have had its effect then. A pull or
    /// a pop also fails as soon as the group has another master, or this broker stops.
    pub(crate) fn send(
        self: &Arc<Self>,
        broker: &Arc<BrokerState>,
        principal: &Principal,
        request: RemotingCommand,
    ) -> impl Future<Output = Result<RemotingCommand, RequestError>> + Send + use<> {
        let is_poll = is_poll(request.code);
        debug_assert!(!request.is_oneway());
        let request = self.marked_as_forwarded(principal.name_in(request));
        let link = Arc::clone(self);
        let broker = Arc::clone(broker);
        let mut response = Box::pin(async move {
            let _counted = broker.clients.forwarding.begin(Instant::now());
            let Some(connection) = link.connection() else {
                return Err(unavailable("the connection to the master is closed"));
            };
            let response = if is_poll {
                tokio::select! {
                    biased;
                    response = connection.invoke(request, POLL_TIMEOUT) => response,
                    () = link.outdated(&broker) => return Err(unavailable("the master changes")),
                }
            } else {
                let _ordered = InFlightRequestGuard::count(&link.in_flight_requests);
                tokio::select! {
                    biased;
                    () = link.superseded_signal.cancelled() => return Err(outcome_unknown("it was replaced")),
                    response = connection.invoke(request, RESPONSE_TIMEOUT) => response,
                }
            };
            response.map_err(outcome_unknown)
        });
        let early = response.as_mut().now_or_never();
        async move {
            match early {
                Some(outcome) => outcome,
                None => response.await,
            }
        }
    }

    async fn outdated(&self, broker: &BrokerState) {
        let mut roles = broker.node.role.subscribe();
        // A link to another broker group has the term 0.
        let is_other = |role: &Arc<ReplicaRoleAndMasterInfo>| {
            self.master_term != 0 && master_address(role) != Some(&self.address)
        };
        tokio::select! {
            () = self.graceful_close_signal.cancelled() => {}
            () = broker.clients.forwarding.closed() => {}
            () = roles.wait_for(is_other).map(drop) => {}
        }
    }
}

/// Counts a request until it is dropped.
struct InFlightRequestGuard<'a>(&'a AtomicUsize);

impl<'a> InFlightRequestGuard<'a> {
    fn count(total: &'a AtomicUsize) -> Self {
        total.fetch_add(1, Ordering::AcqRel);
        Self(total)
    }
}

impl Drop for InFlightRequestGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Whether requests with this code wait for messages.
pub(crate) fn is_poll(code: i32) -> bool {
    matches!(
        code,
        request_code::PULL_MESSAGE
            | request_code::LITE_PULL_MESSAGE
            | request_code::POP_MESSAGE
            | request_code::POP_LITE_MESSAGE
            | request_code::NOTIFICATION
    )
}

/// For a member that stops: forwards until clients have found the master themselves, and then
/// answers what is open. A client whose request is lost with its connection may wait for 30 s.
/// It forwards nothing new after `deadline`.
pub(crate) async fn drain(broker: &BrokerState, deadline: Instant) {
    if !broker.node.elects_master() {
        return;
    }
    let forwarding = &broker.clients.forwarding;
    let quiet = broker.node.settings.shutdown_drain;
    let until = deadline.min(Instant::now() + (quiet * DRAINS_OF_FORWARDING).min(ROUTE_REFRESH));
    while Instant::now() < until
        && broker.node.open_connections() > 0
        && !forwarding.is_idle(quiet, Instant::now())
    {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    let mut is_done = forwarding.unanswered() == 0;
    forwarding.close();
    let until = Instant::now() + max_hold(broker);
    while !is_done && Instant::now() < until {
        // A consumer pulls again at once. The pause lets it get the refusal.
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        is_done = forwarding.unanswered() == 0;
    }
}

/// A copy of the request for another broker group.
pub(crate) fn forwarded_request(request: &RemotingCommand) -> RemotingCommand {
    let passed = RemotingCommand {
        language: request.language,
        version: request.version,
        ext_fields: request.ext_fields.clone(),
        body: request.body.clone(),
        ..RemotingCommand::request(request.code)
    };
    passed.with_ext(FORWARDED, "true")
}

/// The address of the master of a broker group, as the route of this topic has it.
pub(crate) async fn master_of(broker: &BrokerState, topic: &str, name: &str) -> Option<String> {
    master_in(&*broker.routes.topic_route(topic).await?, name)
}

fn master_in(route: &TopicRouteData, name: &str) -> Option<String> {
    let group = route
        .broker_datas
        .iter()
        .find(|data| data.broker_name == name)?;
    group.broker_addrs.get(&0).cloned()
}

/// Sends a client's request to another broker group, which authorizes it again for the same
/// principal.
///
/// # Errors
///
/// If no response arrives. A response with an error code is `Ok`.
pub(crate) async fn forward(
    broker: &BrokerState,
    address: &str,
    principal: &Principal,
    request: &RemotingCommand,
) -> Result<RemotingCommand, remoting::InvokeError> {
    let passed = principal.name_in(forwarded_request(request));
    broker
        .other_masters_client
        .invoke(address, passed, FORWARD_TIMEOUT)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_follow_each_other_share_one_wait() {
        let mut forwarder = PerClientMasterForwarder::default();
        let start = Instant::now();
        let limit = Duration::from_secs(2);
        let mut hold = |ms| forwarder.hold_within(limit, start + Duration::from_millis(ms));
        assert_eq!(hold(0), Some(MIN_HOLD_STEP));
        for ms in (400..2_000).step_by(400) {
            assert_eq!(hold(ms), Some(MAX_HOLD_STEP));
        }
        assert_eq!([hold(2_000), hold(2_400)], [None, None]);
        assert_eq!(hold(3_000), Some(MIN_HOLD_STEP));
    }
}
