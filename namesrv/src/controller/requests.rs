//! The requests of the controller: from brokers, from administrators, and from its other name
//! servers. The main port of a name server serves those of administrators too, and forwards them to
//! the leader.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use controller::election::{
    ControllerAdminError, HeartbeatRejectionReason, MasterPromotionOutcome,
};
use controller::table::BrokerGroupStateCompareAndSet;
use protocol::body::BrokerMemberGroup;
use protocol::controller::admin::{
    BrokerReplicasInfo, CleanControllerBrokerDataRequestHeader, ElectMasterRequestHeader,
    ElectMasterResponseBody, ElectMasterResponseHeader, GetMetaDataResponseHeader, ReplicaIdentity,
    ReplicasInfo, SyncStateSet,
};
use protocol::controller::{
    BrokerGroupFailoverStatus, ControllerBrokerGroupState, FORWARD_TO, ReplicaActivityInEpoch,
    ReplicaHeartbeat, ReplicaId,
};
use protocol::{RemotingCommand, request_code as request, response_code as response};
use remoting::server::{RemotingRequestView, RemotingService};
use remoting::signature::{ACCESS_KEY, RequestSignatureFields, SigningKey};
use remoting::{Connection, InvokeError, LogThrottle, RemotingClient, SignInThrottle, TlsContext};
use runtime::sync::Mutex;
use runtime::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::leadership::{BrokerGroupTableFullError, ControllerLeaderState};
use super::settings::{ControllerPeer, ControllerSettings};
use super::state::SharedControllerLeadershipState;
use super::transport::{self, ControllerRaftThreadEvent, IDENTITY_FIELD};

/// The requests that everybody may send. Like routes, they show addresses and change nothing.
const READS: [i32; 4] = [
    request::CONTROLLER_GET_METADATA_INFO,
    request::CONTROLLER_GET_REPLICA_INFO,
    request::CONTROLLER_GET_SYNC_STATE_DATA,
    request::CONTROLLER_GROUP_STATUS,
];
/// The changes that an administrator asks for.
const CHANGES: [i32; 2] = [request::CONTROLLER_ELECT_MASTER, request::CLEAN_BROKER_DATA];

/// Limit of the wait for a switchover. The controller drops one that has not begun by then.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits of the wait for the leader's response to a forwarded request.
const FORWARDING_TIMEOUT: Duration = Duration::from_secs(2);
const FORWARDED_CHANGE_TIMEOUT: Duration = Duration::from_secs(13);
/// Limit of the bytes of waiting requests, for each of: reads, Raft messages, all others.
const MAX_WAITING_BYTES: usize = 16 * 1024 * 1024;
/// A waiting request counts as at least this many bytes.
const MIN_REQUEST_WEIGHT: usize = 4 * 1024;

/// Whether the main port of a name server serves this request of the controller.
pub(crate) fn is_admin_request(code: i32) -> bool {
    READS.contains(&code) || CHANGES.contains(&code)
}

#[derive(Debug, thiserror::Error)]
enum ControllerRequestError {
    /// Nothing was changed for an administrator, who may ask another name server.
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
    Full(#[from] BrokerGroupTableFullError),
}

use ControllerRequestError::{NoLeader, NotLeader, OutcomeUnknown};

type Result<T> = std::result::Result<T, ControllerRequestError>;

fn invalid(error: impl ToString) -> ControllerRequestError {
    ControllerRequestError::Invalid(error.to_string())
}

impl ControllerRequestError {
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

/// What has come through a connection of the controller's port.
#[derive(Default)]
pub(crate) struct ControllerConnectionState {
    has_received_heartbeats: bool,
    /// The Raft id of the name server at the other end.
    raft_peer_id: Option<u64>,
}

/// The service of the controller's port.
pub(super) struct ControllerRemotingService(pub(super) Arc<ControllerRequestProcessor>);

impl RemotingService for ControllerRemotingService {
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
            && let Some(own) = &mut self.0.shared.state.lock().leadership
        {
            own.master_elector.connection_closed(connection.id());
        }
        if let Some(peer) = local.raft_peer_id {
            let _ = self
                .0
                .raft_thread_events
                .send(ControllerRaftThreadEvent::PeerLost(peer));
        }
    }
}

pub(crate) struct ControllerRequestProcessor {
    settings: Arc<ControllerSettings>,
    pub(super) shared: Arc<SharedControllerLeadershipState>,
    pub(super) raft_thread_events: Sender<ControllerRaftThreadEvent>,
    tls: Arc<TlsContext>,
    /// For forwarded requests. They keep the signature of their sender: a name server signs only
    /// what it has written itself.
    pub(super) forwarding_client: RemotingClient,
    /// The requests that are waiting.
    pub(super) tasks: TaskTracker,
    shutdown: CancellationToken,
    /// Separate limits, so that reads, which need no account, cannot keep the others out.
    pending_read_permits: Arc<Semaphore>,
    pending_raft_message_permits: Arc<Semaphore>,
    pending_change_permits: Arc<Semaphore>,
    sign_in_throttle: SignInThrottle,
    refusal_log_throttle: Mutex<LogThrottle>,
    refused_requests: AtomicU64,
}

impl ControllerRequestProcessor {
    pub(super) fn new(
        settings: Arc<ControllerSettings>,
        shared: Arc<SharedControllerLeadershipState>,
        events: Sender<ControllerRaftThreadEvent>,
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
            pending_raft_message_permits: limit(),
            pending_change_permits: limit(),
            sign_in_throttle: SignInThrottle::default(),
            refusal_log_throttle: Mutex::default(),
            refused_requests: AtomicU64::new(0),
        }
    }

    /// Serves a request. `local` is `None` on the main port.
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

    /// Counts and logs a request that its sender may not send. Returns how long the response waits.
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
        let names_user = request.header.ext_get(ACCESS_KEY).is_some();
        if names_user && matches!(error, ControllerRequestError::Unsigned) {
            self.sign_in_throttle.record_failure(now)
        } else {
            Duration::ZERO
        }
    }

    /// The number of requests that were refused for their account or certificate.
    pub(super) fn refused_requests(&self) -> u64 {
        self.refused_requests.load(Ordering::Relaxed)
    }

    /// Returns `None` when the response is sent later.
    fn dispatch(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        local: Option<&mut ControllerConnectionState>,
        view: &RemotingRequestView<'_>,
    ) -> Result<Option<RemotingCommand>> {
        let code = view.header.code;
        let this = Arc::clone(self);
        match (code, local) {
            (request::CONTROLLER_GET_METADATA_INFO, _) => {
                return Ok(Some(success().with_header(&self.metadata())));
            }
            (request::CONTROLLER_RAFT_MESSAGE, Some(local)) => {
                self.authorize(connection, view)?;
                local.raft_peer_id = Some(self.receive_raft_message(view)?);
                return Ok(Some(success()));
            }
            (request::CONTROLLER_MEMBER_HEARTBEAT, Some(local)) => {
                self.authorize(connection, view)?;
                let permit = reserve(&self.pending_change_permits, view)?;
                let command = view.to_command();
                let addressee = command.ext(FORWARD_TO);
                if addressee.is_some_and(|name| self.followed().is_some_and(|p| p.name == name)) {
                    let work = async move { this.forward(command).await };
                    self.respond_later(connection, view, permit, work);
                    return Ok(None);
                }
                let report: ReplicaHeartbeat = command.json().map_err(invalid)?;
                let group = report.broker_name.clone();
                // The end of a follower's connection says nothing about the member.
                local.has_received_heartbeats |= addressee.is_none();
                // On the connection's task, so that it comes before `connection_closed`.
                let (term, id) = self.record(connection.id(), report)?;
                let work = async move { this.heartbeat(term, &group, id).await };
                self.respond_later(connection, view, permit, work);
            }
            (_, local) if is_admin_request(code) => {
                let permit = if READS.contains(&code) {
                    reserve(&self.pending_read_permits, view)?
                } else {
                    self.authorize(connection, view)?;
                    reserve(&self.pending_change_permits, view)?
                };
                let command = view.to_command();
                let may_forward = local.is_none();
                let work = async move {
                    match this.administer(&command).await {
                        Err(NotLeader) if may_forward => this.forward(command).await,
                        result => result,
                    }
                };
                self.respond_later(connection, view, permit, work);
            }
            _ => return Ok(Some(RemotingCommand::not_supported(code))),
        }
        Ok(None)
    }

    fn authorize(&self, connection: &Connection, view: &RemotingRequestView<'_>) -> Result<()> {
        if self.tls.checks_peers() && !connection.is_certified() {
            return Err(ControllerRequestError::Uncertified);
        }
        let accounts = &self.settings.authorized_accounts;
        if accounts.is_empty() {
            return Ok(());
        }
        let mut signed = RequestSignatureFields::read(&view.header, view.body);
        let user = signed.access_key();
        let mut named = accounts
            .iter()
            .filter(|a| user.as_deref() == Some(a.access_key.as_str()));
        if !named.any(|account| signed.is_signed_by(&SigningKey::new(&account.secret_key))) {
            return Err(ControllerRequestError::Unsigned);
        }
        connection.set_identified();
        Ok(())
    }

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
        runtime::task::spawn_tracked(&self.tasks, async move {
            let _permit = permit;
            if let Some(result) = this.shutdown.run_until_cancelled(work).await {
                let reply = result.unwrap_or_else(|error| this.refusal(code, &error));
                connection.send(&reply.reply_to(&target));
            }
        });
    }

    fn refusal(&self, request_code: i32, error: &ControllerRequestError) -> RemotingCommand {
        let code = error.code(request_code);
        match error {
            NotLeader if self.followed().is_none() => {
                RemotingCommand::error(code, NoLeader.to_string())
            }
            NotLeader => {
                RemotingCommand::error(code, error.to_string()).with_header(&self.metadata())
            }
            _ => RemotingCommand::error(code, error.to_string()),
        }
    }

    fn followed(&self) -> Option<&ControllerPeer> {
        self.settings
            .peers
            .get(&self.shared.state.lock().followed_leader_id?)
    }

    fn metadata(&self) -> GetMetaDataResponseHeader {
        let settings = &self.settings;
        let is_leader = self.term().is_ok();
        let own = settings.peers.get(&settings.raft_id).filter(|_| is_leader);
        let leader = own.or_else(|| self.followed());
        let peers = settings.peers.values();
        let peers: Vec<_> = peers
            .map(|p| format!("{}:{};", p.name, p.address))
            .collect();
        GetMetaDataResponseHeader {
            group: settings.dledger_group.clone(),
            controller_leader_id: leader.map(|leader| leader.name.clone()),
            controller_leader_address: leader.map(|leader| leader.address.clone()),
            is_leader,
            peers: peers.concat(),
        }
    }

    /// Returns the Raft id of the sender.
    fn receive_raft_message(&self, view: &RemotingRequestView<'_>) -> Result<u64> {
        let command = view.to_command();
        let own = self.settings.identity();
        if command.ext(IDENTITY_FIELD) != Some(own.as_str()) {
            return Err(invalid(format!(
                "this name server belongs to the controller {own}: controllerDLegerGroup and the ids in controllerDLegerPeers must be the same on all"
            )));
        }
        let (message, frames) =
            transport::decode(&command.body).ok_or_else(|| invalid("malformed Raft message"))?;
        let from = message.from;
        let id = self.settings.raft_id;
        if message.to != id || from == id || !self.settings.peers.contains_key(&from) {
            return Err(invalid(
                "this name server has another controllerDLegerSelfId than the sender expects",
            ));
        }
        let permit = reserve(&self.pending_raft_message_permits, view)?;
        let event = ControllerRaftThreadEvent::Message(Box::new(message), frames, permit);
        self.raft_thread_events.send(event).map_err(|_| NoLeader)?;
        Ok(from)
    }

    /// The term in which this name server leads.
    fn term(&self) -> Result<u64> {
        let state = self.shared.state.lock();
        let own = state.leadership.as_ref().ok_or(NotLeader)?;
        (!own.is_cut_off(self.shared.now()))
            .then_some(own.term)
            .ok_or(NotLeader)
    }

    /// Calls `step` until it has a result, but only while this name server has the lease of `term`
    /// and no change of `group` is in flight. `None` after `limit` or the end of the term.
    async fn when_settled<T>(
        &self,
        (term, group): (u64, Option<&str>),
        limit: Duration,
        mut step: impl FnMut(&mut ControllerLeaderState, Duration) -> Option<T>,
    ) -> Option<T> {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            let round_ended = pin!(self.shared.raft_loop_iteration_ended.notified());
            {
                let mut state = self.shared.state.lock();
                let own = state.leadership.as_mut().filter(|own| own.term == term)?;
                let now = self.shared.now();
                if own.has_lease(now)
                    && group.is_none_or(|group| {
                        own.has_lease_for(group, now) && !own.is_changing(group)
                    })
                    && let Some(result) = step(own, now)
                {
                    return Some(result);
                }
            }
            tokio::time::timeout_at(deadline, round_ended).await.ok()?;
        }
    }

    /// Calls `step` once, as [`Self::when_settled`]. It waits for an election timeout at most.
    async fn once_settled<T>(
        &self,
        scope: (u64, Option<&str>),
        mut step: impl FnMut(&mut ControllerLeaderState, Duration) -> Result<T>,
    ) -> Result<T> {
        let once = |own: &mut ControllerLeaderState, now| Some(step(own, now));
        let limit = self.settings.election_timeout.duration();
        let result = self.when_settled(scope, limit, once).await;
        result.ok_or(NotLeader)?
    }

    fn stage(
        &self,
        own: &mut ControllerLeaderState,
        change: BrokerGroupStateCompareAndSet,
    ) -> Result<()> {
        own.stage(change)?;
        let _ = self
            .raft_thread_events
            .send(ControllerRaftThreadEvent::Wake);
        Ok(())
    }

    /// Returns the term and the member's id.
    fn record(&self, connection: u64, report: ReplicaHeartbeat) -> Result<(u64, ReplicaId)> {
        let mut state = self.shared.state.lock();
        let own = state.leadership.as_mut().ok_or(NotLeader)?;
        let now = self.shared.now();
        let id = own
            .master_elector
            .record(&own.committed_table, connection, report, now)?;
        if own.is_cut_off(now) {
            return Err(NotLeader);
        }
        Ok((own.term, id))
    }

    async fn heartbeat(&self, term: u64, group: &str, id: ReplicaId) -> Result<RemotingCommand> {
        let scope = (term, Some(group));
        let decide = |own: &mut ControllerLeaderState, now| {
            let change = own.master_elector.decide(
                &own.committed_table,
                group,
                now,
                runtime::time::unix_ms(),
            );
            change.map_or(Ok(()), |change| self.stage(own, change))
        };
        self.once_settled(scope, decide).await?;
        let respond = |own: &mut ControllerLeaderState, now| {
            Ok(own
                .master_elector
                .response(&own.committed_table, group, id, now))
        };
        Ok(success().json_body(&self.once_settled(scope, respond).await?))
    }

    async fn administer(&self, command: &RemotingCommand) -> Result<RemotingCommand> {
        let term = self.term()?;
        let status = |own: &mut ControllerLeaderState, now| {
            Ok(own.master_elector.status(&own.committed_table, now))
        };
        match command.code {
            request::CONTROLLER_ELECT_MASTER => {
                let fields = command.header().map_err(invalid)?;
                self.elect_master(term, &fields).await
            }
            request::CLEAN_BROKER_DATA => {
                let fields = command.header().map_err(invalid)?;
                self.clean_broker_data(term, &fields).await
            }
            request::CONTROLLER_GET_REPLICA_INFO => {
                let group = command.ext("brokerName").unwrap_or_default();
                let row = |own: &mut ControllerLeaderState, _| Ok(row_of(own, "", group)?.cloned());
                let row = self.once_settled((term, None), row).await?;
                let row =
                    row.ok_or_else(|| ControllerAdminError::UnknownGroup(group.to_owned()))?;
                let header = master_header(&row);
                Ok(success().with_header(&header).json_body(&SyncStateSet {
                    sync_state_set: row.in_sync,
                    sync_state_set_epoch: header.sync_state_set_epoch,
                }))
            }
            request::CONTROLLER_GET_SYNC_STATE_DATA => {
                let names: BTreeSet<String> = command.json().map_err(invalid)?;
                let groups = self.once_settled((term, None), status).await?;
                let named = groups
                    .iter()
                    .filter(|group| names.contains(&group.broker_name));
                let rows = named.filter_map(|g| Some((g.broker_name.clone(), replicas_info(g)?)));
                Ok(success().json_body(&BrokerReplicasInfo {
                    replicas_info_table: rows.collect(),
                }))
            }
            _ => Ok(success().json_body(&self.once_settled((term, None), status).await?)),
        }
    }

    async fn elect_master(
        &self,
        term: u64,
        fields: &ElectMasterRequestHeader,
    ) -> Result<RemotingCommand> {
        let group = fields.broker_name.as_str();
        let scope = (term, Some(group));
        let target = fields
            .broker_id
            .filter(|id| *id >= 0)
            .map(i64::unsigned_abs);
        let request = |own: &mut ControllerLeaderState, now| {
            let epoch = row_of(own, &fields.cluster_name, group)?.map_or(0, |row| row.epoch);
            let table = &own.committed_table;
            let times = (now, runtime::time::unix_ms());
            match own
                .master_elector
                .promote(table, group, target, fields.accept_loss, times)?
            {
                MasterPromotionOutcome::Awaited(id) => Ok((id, epoch, None)),
                MasterPromotionOutcome::Forced(change, loss) => {
                    let id = change.state.as_ref().map_or(0, |row| row.master);
                    self.stage(own, *change)?;
                    Ok((id, epoch, Some(loss.to_string())))
                }
            }
        };
        let (id, old_epoch, estimated_loss) = self.once_settled(scope, request).await?;
        let outcome = |own: &mut ControllerLeaderState, now| {
            let row = own.committed_table.get(group)?;
            if row.master != id {
                let other = ControllerRequestError::OtherElected(row.master);
                return (row.epoch > old_epoch).then_some(Err(other));
            }
            let groups = own.master_elector.status(&own.committed_table, now);
            let status = groups.iter().find(|status| status.broker_name == group)?;
            let report = &status.members.get(&id)?.report;
            let leads = report.activity == ReplicaActivityInEpoch::Leading
                && (report.seen_epoch, report.session) == (row.epoch, row.master_session);
            leads.then(|| Ok(row.clone()))
        };
        let row = self.when_settled(scope, PROMOTE_TIMEOUT, outcome).await;
        let row = row.ok_or(OutcomeUnknown(
            "the member has not taken over in time, or the controller's leader has changed",
        ))??;
        let header = ElectMasterResponseHeader {
            estimated_loss,
            ..master_header(&row)
        };
        let members = row.members.into_iter();
        let body = ElectMasterResponseBody {
            broker_member_group: BrokerMemberGroup {
                broker_addrs: members
                    .map(|(id, at)| (id.cast_signed(), at.for_clients))
                    .collect(),
                broker_name: row.broker_name,
                cluster: row.cluster,
            },
            sync_state_set: row.in_sync,
        };
        Ok(success().with_header(&header).json_body(&body))
    }

    async fn clean_broker_data(
        &self,
        term: u64,
        fields: &CleanControllerBrokerDataRequestHeader,
    ) -> Result<RemotingCommand> {
        let group = fields.broker_name.as_str();
        let scope = (term, Some(group));
        let ids = fields.broker_controller_ids_to_clean.split(';');
        let ids = ids.map(str::trim).filter(|id| !id.is_empty());
        let ids: Vec<ReplicaId> = ids
            .map(|id| id.parse().ok())
            .collect::<Option<_>>()
            .ok_or_else(|| invalid("brokerControllerIdsToClean: expected ids such as `1;2`"))?;
        let forget = |own: &mut ControllerLeaderState, now| {
            row_of(own, &fields.cluster_name, group)?;
            let change = own
                .master_elector
                .forget(&own.committed_table, group, &ids, now)?;
            self.stage(own, change)
        };
        self.once_settled(scope, forget).await?;
        let committed = self.once_settled(scope, |_, _| Ok(success())).await;
        committed.map_err(|_| OutcomeUnknown("the controller has lost its majority"))
    }

    /// Sends an authorized request to the leader's controller port, which does not forward it again.
    async fn forward(&self, command: RemotingCommand) -> Result<RemotingCommand> {
        let leader = &self.followed().ok_or(NoLeader)?.address;
        let is_change = CHANGES.contains(&command.code);
        let limit = if is_change {
            FORWARDED_CHANGE_TIMEOUT
        } else {
            FORWARDING_TIMEOUT
        };
        let mut request = RemotingCommand::request(command.code).with_body(command.body);
        request.ext_fields = command.ext_fields;
        let client = &self.forwarding_client;
        match client.invoke_or_disconnect(leader, request, limit).await {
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

fn reserve(limit: &Arc<Semaphore>, view: &RemotingRequestView<'_>) -> Result<OwnedSemaphorePermit> {
    let weight = u32::try_from(view.frame_len.max(MIN_REQUEST_WEIGHT)).unwrap_or(u32::MAX);
    let permit = Arc::clone(limit).try_acquire_many_owned(weight);
    permit.map_err(|_| ControllerRequestError::Busy)
}

/// The row of a group, which must belong to `cluster` unless that is empty.
fn row_of<'a>(
    own: &'a ControllerLeaderState,
    cluster: &str,
    group: &str,
) -> Result<Option<&'a ControllerBrokerGroupState>> {
    match own.committed_table.get(group) {
        Some(row) if !cluster.is_empty() && row.cluster != cluster => Err(invalid(format!(
            "{group} belongs to the cluster {}",
            row.cluster
        ))),
        row => Ok(row),
    }
}

fn master_header(row: &ControllerBrokerGroupState) -> ElectMasterResponseHeader {
    let master = row.members.get(&row.master);
    ElectMasterResponseHeader {
        master_broker_id: row.master,
        master_address: master.map(|at| at.for_clients.clone()).unwrap_or_default(),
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
