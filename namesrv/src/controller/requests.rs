//! Serves requests to the controller. The requests come from brokers, from administrators, and from
//! the other name servers that form the controller. A name server's main port also accepts
//! administrators' requests, and forwards them to the controller's leader.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use controller::election::{
    ControllerAdminError, HeartbeatRejectionReason, MasterPromotionOutcome,
};
use controller::table::GroupStateChange;
use protocol::body::BrokerMemberGroup;
use protocol::controller::admin::{
    BrokerReplicasInfo, CleanControllerBrokerDataRequestHeader, ElectMasterRequestHeader,
    ElectMasterResponseBody, ElectMasterResponseHeader, GetMetaDataResponseHeader, ReplicaIdentity,
    ReplicasInfo, SyncStateSet,
};
use protocol::controller::{
    BrokerGroupFailoverStatus, BrokerGroupState, FORWARD_TO, ReplicaActivityInEpoch,
    ReplicaHeartbeat, ReplicaId,
};
use protocol::{RemotingCommand, request_code as request, response_code as response};
use remoting::server::{RemotingRequestView, RemotingService};
use remoting::signature::{ACCESS_KEY, RequestSignatureFields, SigningKey};
use remoting::{Connection, InvokeError, LogThrottle, RemotingClient, SignInThrottle, TlsContext};
use runtime::event_loop::{EventLoop, TimeShare};
use runtime::sync::Mutex;
use runtime::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::leadership::{ControllerLeaderState, TableFullError};
use super::settings::{ControllerPeer, ControllerSettings};
use super::state::SharedLeadership;
use super::transport::{self, IDENTITY_FIELD, RaftThreadEvent};

/// The requests that anyone may send. Like route queries, they reveal addresses and change nothing.
const READS: [i32; 4] = [
    request::CONTROLLER_GET_METADATA_INFO,
    request::CONTROLLER_GET_REPLICA_INFO,
    request::CONTROLLER_GET_SYNC_STATE_DATA,
    request::CONTROLLER_GROUP_STATUS,
];
/// The requests with which an administrator changes the controller's table of broker groups.
const CHANGES: [i32; 2] = [request::CONTROLLER_ELECT_MASTER, request::CLEAN_BROKER_DATA];

/// How long a request to elect a master waits for the switchover to the new master. If the
/// switchover has not begun within this time, the controller abandons it.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the leader's response to a forwarded read or heartbeat.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the leader's response to a forwarded change.
const FORWARDED_CHANGE_TIMEOUT: Duration = Duration::from_secs(13);
/// The limit on the total size of the requests that are waiting for a response. The limit applies
/// separately to each of three classes of requests: reads, Raft messages, and all other requests.
const MAX_WAITING_BYTES: usize = 16 * 1024 * 1024;
/// The limit on the estimated memory for decoding a body, in bytes. It is low because read requests
/// need no account. It is enough for the names of 10,000 broker groups.
const MAX_BODY_MEMORY: usize = 3 << 20;
/// Each waiting request counts as at least this many bytes towards `MAX_WAITING_BYTES`.
const MIN_REQUEST_WEIGHT: usize = 4 * 1024;

/// Whether `code` is an administrator's request to the controller. These requests are also served
/// on the name server's main port.
pub(crate) fn is_admin_request(code: i32) -> bool {
    READS.contains(&code) || CHANGES.contains(&code)
}

#[derive(Debug, thiserror::Error)]
enum ControllerRequestError {
    /// This name server is not the controller's leader. The request has changed nothing, so it may
    /// be retried on another name server.
    #[error("this name server does not lead the controller")]
    NotLeader,
    #[error(
        "the controller has no leader that this name server reaches: a majority of controllerDLegerPeers must be running, and all of them at the first start"
    )]
    NoLeader,
    #[error("the outcome is unknown, because {0}: look at the status of the group")]
    OutcomeUnknown(&'static str),
    #[error("member {0} was elected instead")]
    OtherElected(ReplicaId),
    #[error(
        "the controller takes this request only from the brokers' own account (innerClientAuthenticationCredentials): sign with it"
    )]
    Unsigned,
    #[error(
        "this request needs a client certificate, because the name server has tls.server.authPeers=true"
    )]
    Uncertified,
    #[error("too many requests are waiting for the controller; try again later")]
    Busy,
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Heartbeat(#[from] HeartbeatRejectionReason),
    #[error(transparent)]
    Group(#[from] ControllerAdminError),
    #[error(transparent)]
    Full(#[from] TableFullError),
}

use ControllerRequestError::{NoLeader, NotLeader, OutcomeUnknown};

type Result<T> = std::result::Result<T, ControllerRequestError>;

fn invalid(error: impl ToString) -> ControllerRequestError {
    ControllerRequestError::Invalid(error.to_string())
}

impl ControllerRequestError {
    /// The response code for this error, given the code of the request that failed.
    fn code(&self, request_code: i32) -> i32 {
        match self {
            Self::NotLeader | Self::NoLeader => response::CONTROLLER_NOT_LEADER,
            Self::Unsigned | Self::Uncertified => response::NO_PERMISSION,
            Self::Busy => response::SYSTEM_BUSY,
            Self::Full(_) => response::SYSTEM_ERROR,
            Self::Heartbeat(HeartbeatRejectionReason::DuplicateId { .. }) => {
                response::CONTROLLER_BROKER_ID_INVALID
            }
            Self::Invalid(_) | Self::Heartbeat(_) => response::CONTROLLER_INVALID_REQUEST,
            Self::Group(ControllerAdminError::UnknownGroup(_)) => {
                response::CONTROLLER_BROKER_METADATA_NOT_EXIST
            }
            _ if request_code == request::CLEAN_BROKER_DATA => {
                response::CONTROLLER_INVALID_CLEAN_BROKER_METADATA
            }
            _ => response::CONTROLLER_ELECT_MASTER_FAILED,
        }
    }
}

/// What the controller remembers about a connection to its port.
#[derive(Default)]
pub(crate) struct ControllerConnectionState {
    has_received_heartbeats: bool,
    /// The Raft id of the name server at the other end.
    raft_peer_id: Option<u64>,
}

/// The service that handles the requests that arrive on the controller's port.
pub(super) struct ControllerService(pub(super) Arc<ControllerRequestProcessor>);

impl RemotingService for ControllerService {
    type ConnectionState = ControllerConnectionState;

    fn request(
        &self,
        connection: &Arc<Connection>,
        local: &mut ControllerConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        self.0.process(connection, Some(local), &request, out);
    }

    fn closed(&self, connection: &Arc<Connection>, local: &mut ControllerConnectionState) {
        if local.has_received_heartbeats
            && let Some(leader) = &mut self.0.shared.state.lock().leadership
        {
            leader.master_elector.connection_closed(connection.id());
        }
        if let Some(peer) = local.raft_peer_id {
            let _ = self
                .0
                .raft_thread_events
                .send(RaftThreadEvent::PeerLost(peer));
        }
    }
}

pub(crate) struct ControllerRequestProcessor {
    settings: Arc<ControllerSettings>,
    pub(super) shared: Arc<SharedLeadership>,
    pub(super) raft_thread_events: Sender<RaftThreadEvent>,
    tls: Arc<TlsContext>,
    /// The client that forwards requests to the leader. A forwarded request keeps its original
    /// sender's signature, because a name server signs only its own requests.
    pub(super) forwarding_client: RemotingClient,
    /// Tracks the tasks that serve waiting requests, accept connections and send Raft messages.
    pub(super) tasks: TaskTracker,
    shutdown: CancellationToken,
    /// Limits the total size of waiting read requests. Anyone can send read requests without an
    /// account, so they have their own limit, which keeps them from crowding out other requests.
    pending_read_permits: Arc<Semaphore>,
    /// Runs the read requests in [`Self::read_time_share`], so that they take turns with all other
    /// work of the process.
    event_loop: EventLoop,
    read_time_share: TimeShare,
    pending_raft_message_permits: Arc<Semaphore>,
    pending_change_permits: Arc<Semaphore>,
    sign_in_throttle: SignInThrottle,
    refusal_log_throttle: Mutex<LogThrottle>,
    refused_requests: AtomicU64,
}

impl ControllerRequestProcessor {
    pub(super) fn new(
        settings: Arc<ControllerSettings>,
        shared: Arc<SharedLeadership>,
        events: Sender<RaftThreadEvent>,
        tls: Arc<TlsContext>,
        client: RemotingClient,
        shutdown: CancellationToken,
    ) -> Self {
        let limit = || Arc::new(Semaphore::new(MAX_WAITING_BYTES));
        Self {
            settings,
            shared,
            raft_thread_events: events,
            tls,
            forwarding_client: client,
            tasks: TaskTracker::new(),
            shutdown,
            pending_read_permits: limit(),
            event_loop: EventLoop::default(),
            read_time_share: TimeShare::unique(),
            pending_raft_message_permits: limit(),
            pending_change_permits: limit(),
            sign_in_throttle: SignInThrottle::default(),
            refusal_log_throttle: Mutex::default(),
            refused_requests: AtomicU64::new(0),
        }
    }

    /// Serves a request. The response is written to `out`, or sent later by a task. `local` is the
    /// connection's state if the request arrived on the controller's port. It is `None` if the
    /// request arrived on the name server's main port.
    pub(crate) fn process(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        local: Option<&mut ControllerConnectionState>,
        request: &RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let reply = match self.dispatch(connection, local, request) {
            Ok(Some(reply)) => reply,
            Ok(None) => return,
            Err(error) => {
                let code = request.header.code;

                // Slow down failed sign-ins by deferring the request. After the delay, the request
                // is processed again with `is_resumed` set, and is then rejected without another
                // delay.
                if error.code(code) == response::NO_PERMISSION && !connection.is_resumed() {
                    let delay = self.record_refusal(connection, request, &error);
                    if !delay.is_zero() {
                        return connection.defer_request(delay);
                    }
                }
                self.refusal(code, &error)
            }
        };
        reply.reply_to(request).encode(out);
    }

    /// Counts and logs an unauthorized request. Returns how long to delay the response.
    fn record_refusal(
        &self,
        connection: &Connection,
        request: &RemotingRequestView<'_>,
        error: &ControllerRequestError,
    ) -> Duration {
        let now = Instant::now();
        let what = request::name(request.header.code);
        let total = self.refused_requests.fetch_add(1, Ordering::Relaxed) + 1;
        if self.refusal_log_throttle.lock().record_failure(now, what) {
            tracing::warn!(from = %connection.peer(), what, total, "audit: refused: {error}");
        }

        // Count only a wrong signature as a failed sign-in. A request without a user name cannot be
        // an attempt to guess a secret.
        let names_user = request.header.ext_get(ACCESS_KEY).is_some();
        if names_user && matches!(error, ControllerRequestError::Unsigned) {
            self.sign_in_throttle.record_failure(now)
        } else {
            Duration::ZERO
        }
    }

    /// The number of requests that were rejected because of their account or certificate.
    pub(super) fn refused_requests(&self) -> u64 {
        self.refused_requests.load(Ordering::Relaxed)
    }

    /// Authorizes a request and routes it to its handler. Returns `None` if the response is sent
    /// later.
    ///
    /// `local` is `None` on the main port, which serves neither Raft messages nor heartbeats.
    fn dispatch(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        local: Option<&mut ControllerConnectionState>,
        view: &RemotingRequestView<'_>,
    ) -> Result<Option<RemotingCommand>> {
        let code = view.header.code;
        match (code, local) {
            (request::CONTROLLER_GET_METADATA_INFO, _) => {
                Ok(Some(success().with_header(&self.metadata())))
            }
            (request::CONTROLLER_RAFT_MESSAGE, Some(local)) => {
                self.authorize(connection, view)?;
                local.raft_peer_id = Some(self.receive_raft_message(view)?);
                Ok(Some(success()))
            }
            (request::CONTROLLER_MEMBER_HEARTBEAT, Some(local)) => {
                self.start_heartbeat(connection, local, view)?;
                Ok(None)
            }
            (_, local) if is_admin_request(code) => {
                let is_main_port = local.is_none();
                self.start_admin_request(connection, view, is_main_port)?;
                Ok(None)
            }
            _ => Ok(Some(RemotingCommand::not_supported(code))),
        }
    }

    /// Handles a broker's heartbeat on one of the name servers that form the controller's Raft
    /// group. Either records the heartbeat, or forwards it to the Raft leader. A spawned task sends
    /// the response.
    fn start_heartbeat(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        connection_state: &mut ControllerConnectionState,
        request: &RemotingRequestView<'_>,
    ) -> Result<()> {
        self.authorize(connection, request)?;
        let permit = reserve(&self.pending_change_permits, request)?;
        let command = request.to_command();
        let this = Arc::clone(self);

        // A broker that cannot reach the leader sends its heartbeat to a follower, and names the
        // leader in `FORWARD_TO`. Forward the heartbeat if this name server follows that leader.
        let forward_to = command.ext(FORWARD_TO);
        let is_for_followed_leader = forward_to.is_some_and(|name| {
            self.followed_leader()
                .is_some_and(|leader| leader.name == name)
        });
        if is_for_followed_leader {
            let work = async move { this.forward(command).await };
            self.respond_later(connection, request, permit, work);
            return Ok(());
        }

        // The heartbeat is for this name server. It has come either directly from the broker, or
        // through a follower.
        let is_direct = forward_to.is_none();
        let heartbeat: ReplicaHeartbeat = body(&command)?;
        let group = heartbeat.broker_name.clone();

        // The *elector*, which elects the groups' masters, must be told when a broker's connection
        // closes. `has_received_heartbeats` marks this connection as a broker's. A forwarded
        // heartbeat does not set that flag, because it arrives on a follower's connection, whose
        // closing says nothing about the broker.
        connection_state.has_received_heartbeats |= is_direct;

        // Record the heartbeat here and not in the spawned task. Otherwise the elector could learn
        // that the connection has closed before it sees the heartbeat.
        let (term, replica_id) = self.record_heartbeat(connection.id(), heartbeat)?;
        let work = async move { this.answer_heartbeat(term, &group, replica_id).await };
        self.respond_later(connection, request, permit, work);
        Ok(())
    }

    /// Serves an administrator's request in a new task. If `may_forward` is set and this name
    /// server is not the leader, the request is forwarded to the leader.
    fn start_admin_request(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        view: &RemotingRequestView<'_>,
        may_forward: bool,
    ) -> Result<()> {
        let permit = if READS.contains(&view.header.code) {
            reserve(&self.pending_read_permits, view)?
        } else {
            self.authorize(connection, view)?;
            reserve(&self.pending_change_permits, view)?
        };

        let command = view.to_command();
        command.check_list_fields().map_err(invalid)?;
        let this = Arc::clone(self);
        let work = async move {
            match this.administer(&command).await {
                Err(NotLeader) if may_forward => this.forward(command).await,
                result => result,
            }
        };
        self.respond_later(connection, view, permit, work);
        Ok(())
    }

    /// Checks the sender's certificate and signature, as far as the configuration requires them.
    fn authorize(&self, connection: &Connection, view: &RemotingRequestView<'_>) -> Result<()> {
        if self.tls.checks_peers() && !connection.is_certified() {
            return Err(ControllerRequestError::Uncertified);
        }

        let accounts = &self.settings.authorized_accounts;
        if accounts.is_empty() {
            return Ok(());
        }

        let mut signature = RequestSignatureFields::read(&view.header, view.body);
        let user = signature.access_key();
        let is_authorized = accounts
            .iter()
            .filter(|account| user.as_deref() == Some(account.access_key.as_str()))
            .any(|account| signature.is_signed_by(&SigningKey::new(&account.secret_key)));
        if !is_authorized {
            return Err(ControllerRequestError::Unsigned);
        }

        connection.set_identified();
        Ok(())
    }

    /// Runs `work` in a task that holds `permit`, and sends its result as the response.
    fn respond_later(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        view: &RemotingRequestView<'_>,
        permit: OwnedSemaphorePermit,
        work: impl Future<Output = Result<RemotingCommand>> + Send + 'static,
    ) {
        let this = Arc::clone(self);
        let connection = Arc::clone(connection);
        let code = view.header.code;
        let target = view.reply_key();
        let task = self.tasks.track_future(async move {
            let _permit = permit;
            if let Some(result) = this.shutdown.run_until_cancelled(work).await {
                let reply = result.unwrap_or_else(|error| this.refusal(code, &error));
                connection.send(&reply.reply_to(&target));
            }
        });

        let time_share = if READS.contains(&code) {
            self.read_time_share
        } else {
            TimeShare::UNLIMITED
        };
        self.event_loop.spawn_in_share(time_share, task);
    }

    /// Builds the response for an error. If the request failed because this name server is a
    /// follower, the response names the leader.
    fn refusal(&self, request_code: i32, error: &ControllerRequestError) -> RemotingCommand {
        let code = error.code(request_code);
        match error {
            NotLeader if self.followed_leader().is_none() => {
                RemotingCommand::error(code, NoLeader.to_string())
            }
            NotLeader => {
                RemotingCommand::error(code, error.to_string()).with_header(&self.metadata())
            }
            _ => RemotingCommand::error(code, error.to_string()),
        }
    }

    /// The leader that this name server follows.
    fn followed_leader(&self) -> Option<&ControllerPeer> {
        self.settings
            .peers
            .get(&self.shared.state.lock().followed_leader_id?)
    }

    fn metadata(&self) -> GetMetaDataResponseHeader {
        let settings = &self.settings;
        let is_leader = self.leading_term().is_ok();
        let this_peer = if is_leader {
            settings.peers.get(&settings.raft_id)
        } else {
            None
        };
        let leader = this_peer.or_else(|| self.followed_leader());

        let peers: Vec<_> = settings
            .peers
            .values()
            .map(|peer| format!("{}:{};", peer.name, peer.address))
            .collect();
        GetMetaDataResponseHeader {
            group: settings.dledger_group.clone(),
            controller_leader_id: leader.map(|leader| leader.name.clone()),
            controller_leader_address: leader.map(|leader| leader.address.clone()),
            is_leader,
            peers: peers.concat(),
        }
    }

    /// Validates a Raft message and passes it to the Raft thread. Returns the sender's Raft id.
    fn receive_raft_message(&self, view: &RemotingRequestView<'_>) -> Result<u64> {
        let command = view.to_command();
        let identity = self.settings.identity();
        if command.ext(IDENTITY_FIELD) != Some(identity.as_str()) {
            return Err(invalid(format!(
                "this name server belongs to the controller {identity}: controllerDLegerGroup and the ids in controllerDLegerPeers must be the same on all"
            )));
        }

        let (message, frames) =
            transport::decode(&command.body).ok_or_else(|| invalid("malformed Raft message"))?;
        let from = message.from;
        let own_id = self.settings.raft_id;
        if message.to != own_id || from == own_id || !self.settings.peers.contains_key(&from) {
            return Err(invalid(
                "this name server has another controllerDLegerSelfId than the sender expects",
            ));
        }

        let permit = reserve(&self.pending_raft_message_permits, view)?;
        let event = RaftThreadEvent::Message(Box::new(message), frames, permit);
        self.raft_thread_events.send(event).map_err(|_| NoLeader)?;
        Ok(from)
    }

    /// Returns the term in which this name server is the leader. Fails with `NotLeader` if this
    /// name server is not the leader, or is cut off from the majority.
    fn leading_term(&self) -> Result<u64> {
        let state = self.shared.state.lock();
        match &state.leadership {
            Some(leader) if !leader.is_cut_off(self.shared.now()) => Ok(leader.term),
            _ => Err(NotLeader),
        }
    }

    /// Calls `attempt` until it returns `Some`: once now, and again after each round of the Raft
    /// thread. `attempt` gets the leader's state and the current time. Returns `None` if `timeout`
    /// passes first, or if this name server is no longer the leader in the Raft term `term`.
    ///
    /// A call is skipped unless the state is *settled*, which requires the following:
    /// - The leader holds its *lease*: a majority has recently confirmed its leadership.
    /// - If `group` names a broker group, that confirmation is also recent enough for the group's
    ///   own election timeout, and the group has no uncommitted change.
    async fn poll_while_settled<T>(
        &self,
        (term, group): (u64, Option<&str>),
        timeout: Duration,
        mut attempt: impl FnMut(&mut ControllerLeaderState, Duration) -> Option<T>,
    ) -> Option<T> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            // Subscribe to the notification before checking the state, so that no round is missed.
            let round_ended = pin!(self.shared.raft_loop_iteration_ended.notified());

            {
                let mut state = self.shared.state.lock();
                let leader = state
                    .leadership
                    .as_mut()
                    .filter(|leader| leader.term == term)?;
                let now = self.shared.now();
                let is_settled = leader.has_lease(now)
                    && group.is_none_or(|group| {
                        leader.has_lease_for(group, now) && !leader.is_changing(group)
                    });
                if is_settled && let Some(result) = attempt(leader, now) {
                    return Some(result);
                }
            }

            tokio::time::timeout_at(deadline, round_ended).await.ok()?;
        }
    }

    /// Calls `step` once, as soon as the leader's state is settled (see
    /// [`Self::poll_while_settled`]). `scope` gives the leader's term and, optionally, the broker
    /// group that must be settled. Fails with `NotLeader` if the term ends, or an election timeout
    /// passes, before the state is settled.
    async fn call_once_when_settled<T>(
        &self,
        scope: (u64, Option<&str>),
        mut step: impl FnMut(&mut ControllerLeaderState, Duration) -> Result<T>,
    ) -> Result<T> {
        let step_once = |leader: &mut ControllerLeaderState, now| Some(step(leader, now));
        let limit = self.settings.election_timeout.duration();
        let result = self.poll_while_settled(scope, limit, step_once).await;
        result.ok_or(NotLeader)?
    }

    /// Stages a change, and wakes the Raft thread to propose it.
    fn stage(&self, leader: &mut ControllerLeaderState, change: GroupStateChange) -> Result<()> {
        leader.stage(change)?;
        let _ = self.raft_thread_events.send(RaftThreadEvent::Wake);
        Ok(())
    }

    /// Passes a heartbeat to the elector. Returns the current term and the broker's replica id.
    fn record_heartbeat(
        &self,
        connection: u64,
        report: ReplicaHeartbeat,
    ) -> Result<(u64, ReplicaId)> {
        let mut state = self.shared.state.lock();
        let leader = state.leadership.as_mut().ok_or(NotLeader)?;
        let now = self.shared.now();
        let id = leader
            .master_elector
            .record(&leader.committed_table, connection, report, now)?;
        if leader.is_cut_off(now) {
            return Err(NotLeader);
        }
        Ok((leader.term, id))
    }

    /// Lets the master elector decide whether `group` needs a change. Responds to the heartbeat
    /// once that change, if any, is committed.
    async fn answer_heartbeat(
        &self,
        term: u64,
        group: &str,
        id: ReplicaId,
    ) -> Result<RemotingCommand> {
        let scope = (term, Some(group));
        let decide = |leader: &mut ControllerLeaderState, now| {
            let change = leader.master_elector.decide(
                &leader.committed_table,
                group,
                now,
                runtime::time::unix_ms(),
            );
            change.map_or(Ok(()), |change| self.stage(leader, change))
        };
        self.call_once_when_settled(scope, decide).await?;

        // Wait until no change to the group is in flight, so that the response reflects only
        // committed changes.
        let respond = |leader: &mut ControllerLeaderState, now| {
            Ok(leader
                .master_elector
                .response(&leader.committed_table, group, id, now))
        };
        Ok(success().json_body(&self.call_once_when_settled(scope, respond).await?))
    }

    /// Serves an administrator's request on the leader.
    async fn administer(&self, command: &RemotingCommand) -> Result<RemotingCommand> {
        let term = self.leading_term()?;
        match command.code {
            request::CONTROLLER_ELECT_MASTER => {
                let fields = command.header().map_err(invalid)?;
                self.elect_master(term, &fields).await
            }
            request::CLEAN_BROKER_DATA => {
                let fields = command.header().map_err(invalid)?;
                self.clean_broker_data(term, &fields).await
            }
            request::CONTROLLER_GET_REPLICA_INFO => self.get_replica_info(term, command).await,
            request::CONTROLLER_GET_SYNC_STATE_DATA => {
                self.get_sync_state_data(term, command).await
            }
            _ => Ok(success().json_body(&self.group_statuses(term).await?)),
        }
    }

    /// Responds with the master and the in-sync replicas of one group.
    async fn get_replica_info(
        &self,
        term: u64,
        command: &RemotingCommand,
    ) -> Result<RemotingCommand> {
        let group = command.ext("brokerName").unwrap_or_default();
        let read_row = |leader: &mut ControllerLeaderState, _| {
            Ok(checked_group_state(leader, "", group)?.cloned())
        };
        let row = self
            .call_once_when_settled((term, None), read_row)
            .await?
            .ok_or_else(|| ControllerAdminError::UnknownGroup(group.to_owned()))?;

        let header = master_header(&row);
        Ok(success().with_header(&header).json_body(&SyncStateSet {
            sync_state_set: row.in_sync,
            sync_state_set_epoch: header.sync_state_set_epoch,
        }))
    }

    /// Responds with the replicas of the groups that the request's body names.
    async fn get_sync_state_data(
        &self,
        term: u64,
        command: &RemotingCommand,
    ) -> Result<RemotingCommand> {
        // Decode the body after the wait, so that waiting requests keep only their frames.
        let groups = self.group_statuses(term).await?;
        let names: BTreeSet<String> = body(command)?;

        let replicas_info_table = groups
            .iter()
            .filter(|group| names.contains(&group.broker_name))
            .filter_map(|group| Some((group.broker_name.clone(), replicas_info(group)?)))
            .collect();
        Ok(success().json_body(&BrokerReplicasInfo {
            replicas_info_table,
        }))
    }

    /// Returns the status of every broker group. The statuses are read while this name server holds
    /// the leader's lease in `term`.
    async fn group_statuses(&self, term: u64) -> Result<Vec<BrokerGroupFailoverStatus>> {
        let read_statuses = |leader: &mut ControllerLeaderState, now| {
            Ok(leader.master_elector.status(&leader.committed_table, now))
        };
        self.call_once_when_settled((term, None), read_statuses)
            .await
    }

    /// Promotes a member of a broker group to master, and responds once that member has taken over.
    /// Fails if another member is elected instead, or if the outcome is still unknown after
    /// [`PROMOTE_TIMEOUT`].
    ///
    /// Each step waits until the group is *settled*: this name server is the controller's leader in
    /// the Raft term `term`, and the group has no uncommitted change.
    async fn elect_master(
        &self,
        term: u64,
        fields: &ElectMasterRequestHeader,
    ) -> Result<RemotingCommand> {
        let group = fields.broker_name.as_str();
        let term_and_group = (term, Some(group));

        // If the request has no broker id, or a negative one, the controller chooses the member.
        let requested_id = fields
            .broker_id
            .filter(|broker_id| *broker_id >= 0)
            .map(i64::unsigned_abs);

        let start = |leader: &mut ControllerLeaderState, now| {
            self.start_promotion(leader, fields, requested_id, now)
        };
        let promotion = self.call_once_when_settled(term_and_group, start).await?;

        let check_outcome =
            |leader: &mut ControllerLeaderState, now| promotion.outcome(leader, group, now);
        let Some(outcome) = self
            .poll_while_settled(term_and_group, PROMOTE_TIMEOUT, check_outcome)
            .await
        else {
            return Err(OutcomeUnknown(
                "the member has not taken over in time, or the controller's leader has changed",
            ));
        };
        let group_state = outcome?;

        Ok(elect_master_response(group_state, promotion.estimated_loss))
    }

    /// Asks the *elector*, which chooses the masters, to make a member the master of its broker
    /// group. The member is `requested_id`, or the elector's choice if `requested_id` is `None`.
    ///
    /// The elector answers in one of two ways:
    /// - `Awaited`, the normal case: later heartbeats lead to the member's election, so the caller
    ///   only has to wait.
    /// - `Forced`: the member is elected at once, and messages may be lost. This function then
    ///   *stages* the group's new state, that is, queues it for the Raft log.
    fn start_promotion(
        &self,
        leader: &mut ControllerLeaderState,
        fields: &ElectMasterRequestHeader,
        requested_id: Option<ReplicaId>,
        now: Duration,
    ) -> Result<StartedPromotion> {
        let group = fields.broker_name.as_str();
        let old_epoch = checked_group_state(leader, &fields.cluster_name, group)?
            .map_or(0, |group_state| group_state.epoch);
        let monotonic_and_unix_time = (now, runtime::time::unix_ms());
        let outcome = leader.master_elector.promote(
            &leader.committed_table,
            group,
            requested_id,
            fields.accept_loss,
            monotonic_and_unix_time,
        )?;

        let (promoted_id, estimated_loss) = match outcome {
            MasterPromotionOutcome::Awaited(promoted_id) => (promoted_id, None),
            MasterPromotionOutcome::Forced(change, loss) => {
                let promoted_id = change
                    .state
                    .as_ref()
                    .map_or(0, |group_state| group_state.master);
                self.stage(leader, *change)?;
                (promoted_id, Some(loss.to_string()))
            }
        };
        Ok(StartedPromotion {
            promoted_id,
            old_epoch,
            estimated_loss,
        })
    }

    /// Removes members or a whole broker group from the controller's table, and responds once the
    /// removal is committed.
    ///
    /// The removal starts only when the group is *settled*: this name server is the controller's
    /// leader in the Raft term `term`, and the group has no uncommitted change.
    async fn clean_broker_data(
        &self,
        term: u64,
        fields: &CleanControllerBrokerDataRequestHeader,
    ) -> Result<RemotingCommand> {
        let group = fields.broker_name.as_str();
        let term_and_group = (term, Some(group));
        let ids: Vec<ReplicaId> = fields
            .broker_controller_ids_to_clean
            .split(';')
            .map(str::trim)
            .filter(|id| !id.is_empty())
            .map(|id| id.parse().ok())
            .collect::<Option<_>>()
            .ok_or_else(|| invalid("brokerControllerIdsToClean: expected ids such as `1;2`"))?;

        let forget = |leader: &mut ControllerLeaderState, now| {
            // Fails if the group belongs to another cluster.
            checked_group_state(leader, &fields.cluster_name, group)?;
            let change = leader
                .master_elector
                .forget(&leader.committed_table, group, &ids, now)?;
            self.stage(leader, change)
        };
        self.call_once_when_settled(term_and_group, forget).await?;

        // The removal is now an uncommitted change of the group. So wait until the group is settled
        // again, which means that the removal has been committed.
        let committed = self
            .call_once_when_settled(term_and_group, |_, _| Ok(success()))
            .await;
        committed.map_err(|_| OutcomeUnknown("the controller has lost its majority"))
    }

    /// Forwards an authorized request to the leader's controller port. A request that arrives on
    /// that port is never forwarded again.
    async fn forward(&self, command: RemotingCommand) -> Result<RemotingCommand> {
        let leader = &self.followed_leader().ok_or(NoLeader)?.address;
        let is_change = CHANGES.contains(&command.code);
        let timeout = if is_change {
            FORWARDED_CHANGE_TIMEOUT
        } else {
            FORWARDING_TIMEOUT
        };

        let mut request = RemotingCommand::request(command.code).with_body(command.body);
        request.ext_fields = command.ext_fields;

        let client = &self.forwarding_client;

        // Fail with `NoLeader` only if the request can safely be retried. If the leader may have
        // received a change request but has not responded, report instead that the outcome is
        // unknown.
        match client.invoke_or_disconnect(leader, request, timeout).await {
            Ok(reply) if reply.code == response::CONTROLLER_NOT_LEADER => Err(NoLeader),
            Ok(reply) => Ok(reply),
            Err(InvokeError::Connect(..)) => Err(NoLeader),
            Err(_) => {
                let unknown = OutcomeUnknown("the controller's leader has not answered");
                Err(if is_change { unknown } else { NoLeader })
            }
        }
    }
}

fn success() -> RemotingCommand {
    RemotingCommand::response(response::SUCCESS)
}

/// Acquires permits from `limit` in proportion to the size of the request. Fails if too many
/// requests are waiting.
fn reserve(limit: &Arc<Semaphore>, view: &RemotingRequestView<'_>) -> Result<OwnedSemaphorePermit> {
    let weight = u32::try_from(view.frame_len.max(MIN_REQUEST_WEIGHT)).unwrap_or(u32::MAX);
    let permit = Arc::clone(limit).try_acquire_many_owned(weight);
    permit.map_err(|_| ControllerRequestError::Busy)
}

/// Parses the body of a request as JSON, within [`MAX_BODY_MEMORY`].
fn body<T: serde::de::DeserializeOwned>(command: &RemotingCommand) -> Result<T> {
    protocol::json::from_slice_within(&command.body, MAX_BODY_MEMORY).map_err(invalid)
}

/// A promotion of a broker to master that the master elector has accepted.
struct StartedPromotion {
    promoted_id: ReplicaId,
    /// The group's epoch before the promotion.
    old_epoch: u64,
    /// A description of the data that is lost if the election was forced.
    estimated_loss: Option<String>,
}

impl StartedPromotion {
    /// Returns the group's state once the promoted member has taken over, or an error once another
    /// member has been elected instead. Returns `None` until then.
    fn outcome(
        &self,
        leader: &ControllerLeaderState,
        group: &str,
        now: Duration,
    ) -> Option<Result<BrokerGroupState>> {
        let group_state = leader.committed_table.get(group)?;
        if group_state.master == self.promoted_id {
            has_taken_over(leader, group_state, now).then(|| Ok(group_state.clone()))
        } else if group_state.epoch > self.old_epoch {
            Some(Err(ControllerRequestError::OtherElected(
                group_state.master,
            )))
        } else {
            // The old master is still in place.
            None
        }
    }
}

/// Returns the committed state of `group`, or `None` if the group is unknown. Fails if `cluster` is
/// not empty and the group belongs to another cluster.
fn checked_group_state<'a>(
    leader: &'a ControllerLeaderState,
    cluster: &str,
    group: &str,
) -> Result<Option<&'a BrokerGroupState>> {
    match leader.committed_table.get(group) {
        Some(row) if !cluster.is_empty() && row.cluster != cluster => Err(invalid(format!(
            "{group} belongs to the cluster {}",
            row.cluster
        ))),
        row => Ok(row),
    }
}

/// Whether the broker that `row` names as master has reported that it is the master. The report
/// must match the epoch and the session in `row`.
fn has_taken_over(leader: &ControllerLeaderState, row: &BrokerGroupState, now: Duration) -> bool {
    let groups = leader.master_elector.status(&leader.committed_table, now);
    let master = groups
        .iter()
        .find(|status| status.broker_name == row.broker_name)
        .and_then(|status| status.members.get(&row.master));

    master.is_some_and(|master| {
        let report = &master.report;
        report.activity == ReplicaActivityInEpoch::Leading
            && report.seen_epoch == row.epoch
            && report.session == row.master_session
    })
}

/// The response to a successful election, with the group's new state.
fn elect_master_response(row: BrokerGroupState, estimated_loss: Option<String>) -> RemotingCommand {
    let header = ElectMasterResponseHeader {
        estimated_loss,
        ..master_header(&row)
    };

    let broker_addrs = row
        .members
        .into_iter()
        .map(|(id, addresses)| (id.cast_signed(), addresses.for_clients))
        .collect();
    let body = ElectMasterResponseBody {
        broker_member_group: BrokerMemberGroup {
            broker_addrs,
            broker_name: row.broker_name,
            cluster: row.cluster,
        },
        sync_state_set: row.in_sync,
    };
    success().with_header(&header).json_body(&body)
}

fn master_header(row: &BrokerGroupState) -> ElectMasterResponseHeader {
    let master = row.members.get(&row.master);
    ElectMasterResponseHeader {
        master_broker_id: row.master,
        master_address: master
            .map(|addresses| addresses.for_clients.clone())
            .unwrap_or_default(),
        master_epoch: row.epoch,
        sync_state_set_epoch: i32::try_from(row.version).unwrap_or(i32::MAX),
        estimated_loss: None,
    }
}

fn replicas_info(status: &BrokerGroupFailoverStatus) -> Option<ReplicasInfo> {
    let row = status.state.as_ref()?;
    let replicas = row.members.iter().map(|(id, addresses)| ReplicaIdentity {
        broker_name: row.broker_name.clone(),
        broker_id: *id,
        broker_address: addresses.for_clients.clone(),
        alive: status.members.get(id).is_some_and(|member| member.is_alive),
    });
    let (in_sync_replicas, not_in_sync_replicas) =
        replicas.partition(|replica| row.in_sync.contains(&replica.broker_id));

    let master = master_header(row);
    let has_master = status.problem.is_none();
    Some(ReplicasInfo {
        master_broker_id: has_master.then_some(row.master),
        master_address: has_master.then_some(master.master_address),
        master_epoch: row.epoch,
        sync_state_set_epoch: master.sync_state_set_epoch,
        in_sync_replicas,
        not_in_sync_replicas,
    })
}
