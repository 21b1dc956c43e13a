//! Serves gRPC clients (5.x): decodes their calls into the typed requests that remoting clients use
//! too (`docs/adr/0009-typed-requests.md`). [`producer`] and [`consumer`] have the calls,
//! [`session`] what the broker knows of a client; [`messages`], [`delivery`] and [`route`]
//! translate.
//!
//! All calls of a connection run in its task. Clients outside of the brokers' network use the port
//! of a listener, whose responses have the external addresses that the name servers know.

mod consumer;
mod delivery;
mod forward;
mod lite;
mod lite_groups;
pub(crate) mod messages;
mod namespace;
mod owner;
mod producer;
mod retry_policy;
mod route;
mod session;
mod trace;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::client::GrpcClientSession as _;
use broker_core::fair_share::user_share;
use broker_core::pop::queue::MAX_BATCH;
use config::listeners::ExternalListener;
use futures::channel::mpsc;
use futures::{SinkExt, StreamExt};
use grpc::message::*;
use grpc::{
    GrpcAuthenticationError, GrpcCallContext, GrpcError, GrpcRequestStream,
    GrpcResponseChunkStream, GrpcServerLimits, code,
};
use protocol::request_code;
use remoting::signature::SigningKey;
use remoting::{IgnoredNamespaceLog, SignInThrottle};
use runtime::net::TcpListener;
use runtime::sync::RwLock;
use tokio_util::sync::CancellationToken;

use self::consumer::MAX_POLL;
use self::route::BrokerGrpcEndpointResolver;
use self::session::{ConsumerGroupAclRequest, GrpcSession, TICK};
use self::trace::{ClientTracer, MessageTracer};
use crate::append::group_commit::GroupCommit;
use crate::authorization::{Authorizer, ClaimedCallerIdentity, ClientProtocol, Principal};
use crate::context::BrokerContext;
use crate::forward::{GroupLinkPool, MasterConnectionsByBrokerName};
use crate::request_error::RequestError;

/// Longest request: 32 messages of 4 MiB, as in upstream.
const REQUEST_BYTES: usize = 130 << 20;
/// Calls of a connection at the same time.
const MAX_CONCURRENT_CALLS: u32 = 10_000;
/// How long calls may go on after a shutdown was requested.
const LINGER: Duration = Duration::from_secs(1);
/// Commands that may wait for a client.
const MAX_QUEUED_COMMANDS: usize = 1_024;
/// Longest client id, and longest name of a user, that a session keeps.
const MAX_NAME_BYTES: usize = 1_024;

/// What all sessions share.
struct GrpcGateway {
    broker: Arc<BrokerState>,
    group_commit: Arc<GroupCommit>,
    authorizer: Option<Authorizer>,
    endpoint_resolver: BrokerGrpcEndpointResolver,
    max_sessions: usize,
    sessions: RwLock<GrpcSessionTable>,
    /// For changes of subscriptions, which no quota slows down.
    master_connections: MasterConnectionsByBrokerName,
    tracer: Option<MessageTracer>,
    group_links: Arc<GroupLinkPool>,
    sign_in_throttle: Arc<SignInThrottle>,
    separates_namespaces: bool,
    ignored_namespaces: Arc<IgnoredNamespaceLog>,
}

/// Sessions by user and client id. A user cannot reach the session of another with the same id.
#[derive(Default)]
struct GrpcSessionTable {
    by_user: HashMap<Box<str>, HashMap<Box<str>, Arc<GrpcSession>>>,
    len: usize,
}

impl GrpcSessionTable {
    fn open(&self, call: &GrpcCallContext) -> Option<Arc<GrpcSession>> {
        let session = self.by_user.get(call.access_key())?.get(call.client_id())?;
        session.is_open().then(|| Arc::clone(session))
    }

    fn all(&self) -> Vec<Arc<GrpcSession>> {
        self.by_user
            .values()
            .flat_map(HashMap::values)
            .cloned()
            .collect()
    }

    /// Returns the session that it replaces.
    fn insert(
        &mut self,
        call: &GrpcCallContext,
        session: Arc<GrpcSession>,
    ) -> Option<Arc<GrpcSession>> {
        let of_user = self.by_user.entry(call.access_key().into()).or_default();
        let before = of_user.insert(call.client_id().into(), session);
        self.len += usize::from(before.is_none());
        before
    }

    /// Removes the closed sessions and returns them.
    fn take_closed(&mut self) -> Vec<Arc<GrpcSession>> {
        let mut closed = Vec::new();
        self.by_user.retain(|_, sessions| {
            let removed = sessions.extract_if(|_, session| !session.is_open());
            closed.extend(removed.map(|(_, session)| session));
            !sessions.is_empty()
        });
        self.len -= closed.len();
        closed
    }
}

/// The authenticated sender of a call.
struct GrpcCaller {
    call: GrpcCallContext,
    principal: Principal,
    /// Its session, if it had one when the call began.
    session: Option<Arc<GrpcSession>>,
}

/// Serves gRPC clients until `stop` is cancelled. `external`: the entry of `externalListeners` to
/// which this port belongs.
pub(crate) async fn serve(
    context: Arc<BrokerContext>,
    listener: TcpListener,
    external: Option<ExternalListener>,
    stop: CancellationToken,
) {
    let broker = Arc::clone(&context.state);
    let remoting = broker.node.listen_address();
    let raw = &broker.node.settings.raw_config;
    let connections = usize::try_from(raw.max_connections).unwrap_or(1);
    let requires_tls = external.as_ref().and_then(|own| own.requires_tls);
    let gateway = Arc::new(GrpcGateway {
        endpoint_resolver: BrokerGrpcEndpointResolver {
            grpc_port_offset: i32::from(raw.grpc_server_port) - i32::from(remoting.port()),
            listener: external.map(|own| own.name),
        },
        authorizer: Authorizer::of(&broker),
        max_sessions: connections,
        sessions: RwLock::default(),
        master_connections: MasterConnectionsByBrokerName::default(),
        group_links: Arc::clone(&context.group_links),
        sign_in_throttle: Arc::clone(&context.sign_in_throttle),
        separates_namespaces: context.separates_namespaces(),
        ignored_namespaces: Arc::clone(&context.ignored_namespaces),
        group_commit: Arc::clone(&context.group_commit),
        tracer: MessageTracer::of(&broker),
        broker,
    });
    let limits = GrpcServerLimits {
        max_connections: connections,
        max_requests_per_connection: MAX_CONCURRENT_CALLS,
        max_request_bytes: REQUEST_BYTES,
        shutdown_grace_period: LINGER,
        memory: gateway.broker.node.memory.clone(),
        event_loop: gateway.broker.event_loop.clone(),
    };
    let tls = Arc::clone(&gateway.broker.node.tls);
    let proxies = gateway.broker.node.settings.trusted_proxies.clone();
    let accept = move |mut stream, peer| {
        let tls = Arc::clone(&tls);
        let proxies = proxies.clone();
        async move {
            let client = proxies.client_address(&mut stream, peer).await?;
            Some((tls.accept_or_log(stream, requires_tls).await.ok()?, client))
        }
    };
    let serving = grpc::serve(listener, accept, limits, Arc::clone(&gateway), stop.clone());
    let renewing = async {
        while tokio::time::timeout(TICK, stop.cancelled()).await.is_err() {
            gateway.tick();
        }
        for session in gateway.sessions.read().all() {
            session.record_holder(usize::MAX);
            session.close();
        }
    };
    let tracing = async {
        if let Some(tracer) = &gateway.tracer {
            tracer.run(&gateway.group_commit, &stop).await;
        }
    };
    tokio::join!(serving, renewing, tracing);
}

/// Responses that say in a field whether the call has succeeded.
trait GrpcResponseWithStatus: Default {
    fn with(self, status: Status) -> Self;
}

macro_rules! answers {
    ($($name:ident)*) => {
        $(impl GrpcResponseWithStatus for $name {
            fn with(mut self, status: Status) -> Self {
                self.status = Some(status);
                self
            }
        })*
    };
}

answers! {
    QueryRouteResponse QueryAssignmentResponse HeartbeatResponse NotifyClientTerminationResponse ChangeInvisibleDurationResponse
    ForwardMessageToDeadLetterQueueResponse EndTransactionResponse RecallMessageResponse SyncLiteSubscriptionResponse
}

fn answer<A: GrpcResponseWithStatus>(result: Result<A, Status>) -> A {
    match result {
        Ok(answer) => answer.with(Status::ok()),
        Err(status) => A::default().with(status),
    }
}

/// The status of a call with several outcomes.
fn combined_status<'a>(mut all: impl Iterator<Item = &'a Option<Status>>) -> Status {
    let Some(Some(first)) = all.next() else {
        return Status::new(code::BAD_REQUEST, "the request is empty");
    };
    if all.all(|other| other.as_ref().is_some_and(|other| other.code == first.code)) {
        first.clone()
    } else {
        Status::new(code::MULTIPLE_RESULTS, "see the entries")
    }
}

fn topic_of(resource: Option<Resource>) -> Result<String, Status> {
    let name = resource.unwrap_or_default().name;
    match broker_core::metadata::topic::validate_name(&name) {
        Ok(()) => Ok(name),
        Err(error) => Err(Status::new(code::ILLEGAL_TOPIC, error.to_string())),
    }
}

fn system_topic() -> Status {
    Status::new(code::ILLEGAL_TOPIC, "gRPC clients cannot use system topics")
}

fn group_of(resource: Option<Resource>) -> Result<String, Status> {
    let name = resource.unwrap_or_default().name;
    match broker_core::metadata::subscription::validate_group(&name) {
        Ok(()) => Ok(name),
        Err(error) => Err(Status::new(code::ILLEGAL_CONSUMER_GROUP, error.to_string())),
    }
}

/// The filter of a subscription: its type in remoting, and the expression.
fn filter_of(filter: Option<&FilterExpression>) -> (&'static str, &str) {
    match filter {
        Some(expression) if expression.kind == filter::SQL => ("SQL92", &expression.expression),
        Some(expression) if !expression.expression.is_empty() => ("TAG", &expression.expression),
        _ => ("TAG", "*"),
    }
}

fn topic_not_found(topic: &str) -> Status {
    let text = format!("the topic {topic} does not exist: create it first");
    Status::new(code::TOPIC_NOT_FOUND, text)
}

impl GrpcGateway {
    /// The name of a topic that is no system topic.
    fn user_topic(&self, resource: Option<Resource>) -> Result<String, Status> {
        let name = topic_of(resource)?;
        if self.broker.metadata.topics.is_system_topic(&name) {
            Err(system_topic())
        } else {
            Ok(name)
        }
    }

    /// The caller's session, which is opened if it has none.
    fn session(&self, caller: &GrpcCaller) -> Result<Arc<GrpcSession>, Status> {
        let session = match caller.session.as_ref().filter(|session| session.is_open()) {
            Some(session) => Arc::clone(session),
            None => self.open_session(caller)?,
        };
        session.touch(&caller.call);
        Ok(session)
    }

    #[cold]
    fn open_session(
        &self,
        GrpcCaller {
            call, principal, ..
        }: &GrpcCaller,
    ) -> Result<Arc<GrpcSession>, Status> {
        if call.client_id().len().max(call.access_key().len()) > MAX_NAME_BYTES {
            let text = format!("the client id and the access key may have {MAX_NAME_BYTES} bytes");
            return Err(Status::new(code::BAD_REQUEST, text));
        }
        let mut sessions = self.sessions.write();
        if let Some(session) = sessions.open(call) {
            return Ok(session);
        }
        if sessions.len >= self.max_sessions {
            let text = "the broker has too many clients";
            return Err(Status::new(code::TOO_MANY_REQUESTS, text));
        }
        let own = sessions
            .by_user
            .get(call.access_key())
            .map_or(0, HashMap::len);
        if principal.user().is_some() && own >= user_share(self.max_sessions, sessions.len - own) {
            let text = "this user has its share of the broker's clients (maxConnections), and the rest is kept for others";
            return Err(Status::new(code::TOO_MANY_REQUESTS, text));
        }
        let session = GrpcSession::open(&self.broker, call, principal, &self.group_links);
        let session = Arc::new(session);
        let before = sessions.insert(call, Arc::clone(&session));
        drop(sessions);
        if let Some(closed) = before {
            closed.renew();
        }
        Ok(session)
    }

    /// The principal to name to another broker. While access control is turned on, that one may ask
    /// for a user before this broker does.
    fn signer(&self, caller: &GrpcCaller) -> Principal {
        let is_signed = self.authorizer.is_none() && !caller.call.access_key().is_empty();
        let authorizer = is_signed.then(|| Authorizer::while_permissive(&self.broker));
        authorizer
            .flatten()
            .and_then(|authorizer| verify(&authorizer, &caller.call, None).ok())
            .unwrap_or_else(|| caller.principal.clone())
    }

    /// `None` unless the calls of this client leave a message trace.
    #[inline]
    fn tracer<'a>(&'a self, caller: &'a GrpcCaller) -> Option<ClientTracer<'a>> {
        self.tracer.as_ref()?.for_client(&caller.principal)
    }

    #[cold]
    fn refusal(&self, refused: RequestError) -> GrpcAuthenticationError {
        let mut error =
            GrpcAuthenticationError::from(Status::new(code::UNAUTHORIZED, refused.remark));
        if refused.is_failed_sign_in {
            error.delay = self
                .sign_in_throttle
                .record_failure(tokio::time::Instant::now());
        }
        error
    }

    fn tick(&self) {
        let all = self.sessions.read().all();
        all.iter().for_each(|session| session.tick());
        // One may have been closed after its tick.
        let closed = self.sessions.write().take_closed();
        closed.iter().for_each(|session| session.renew());
    }

    fn is_ordered(&self, group: &str) -> bool {
        let config = self.broker.metadata.groups.find(group);
        config.is_some_and(|config| config.consume_message_orderly)
    }

    /// Registers a client with its settings and returns the decisions of the broker. They do not
    /// repeat the client's lists, because they may have to wait for it.
    async fn negotiate_settings(
        &self,
        session: &Arc<GrpcSession>,
        caller: &GrpcCaller,
        mut reported: Settings,
    ) -> Result<Settings, Status> {
        let namespace = self.qualify(caller, &mut reported)?;
        if let Some(namespace) = &namespace {
            session.set_namespace(namespace);
        }
        let principal = &caller.principal;
        let mut settings = Settings {
            client_type: reported.client_type,
            request_timeout: reported.request_timeout,
            metric: Some(Metric::default()),
            ..Settings::default()
        };
        if let Some(Publishing { topics, .. }) = reported.publishing {
            for topic in topics {
                session.add_publication(principal, &topic_of(Some(topic))?);
            }
            session.heartbeat(principal).await?;
            let config = self.broker.node.config();
            let publishing = settings.publishing.insert(Publishing::default());
            publishing.max_body_size = config.max_message_size;
            publishing.validate_message_type = config.enable_topic_message_type_check;
            settings.backoff_policy = Some(producer_backoff());
        } else if let Some(wanted) = reported.subscription {
            let group = group_of(wanted.group)?;
            let membership = principal.authorize(ConsumerGroupAclRequest(group.clone()))?;
            let entries = &wanted.subscriptions;
            let mut subjects = Vec::new();
            for entry in entries {
                let group = Some(Resource::named(&group));
                let topic = entry.topic.clone();
                subjects.push(self.consumer(caller, request_code::HEART_BEAT, group, topic)?);
            }
            let mut subscriptions = Vec::new();
            for (subject, entry) in subjects.iter().zip(entries) {
                subscriptions.push((subject, filter_of(entry.expression.as_ref())));
            }
            let kind = reported.client_type.unwrap_or_default();
            session.join_group(&membership, kind, &subscriptions)?;
            session.heartbeat(principal).await?;
            let subscription = settings.subscription.insert(Subscription::default());
            subscription.group = Some(Resource::named(&group));
            namespace::strip(namespace.as_ref(), &mut subscription.group);
            if session.is_lite_consumer() {
                subscription.lite_subscription_quota = Some(self.lite_quota(&group));
                subscription.max_lite_topic_size =
                    Some(self.broker.node.config().max_lite_topic_size);
            }
            subscription.fifo = Some(self.is_ordered(&group));
            subscription.receive_batch_size = i32::try_from(MAX_BATCH).ok();
            subscription.long_polling_timeout = Some(MAX_POLL.into());
            settings.backoff_policy = Some(self.consumer_backoff(&group, &caller.call));
        } else {
            return Err(Status::new(
                code::BAD_REQUEST,
                "the settings must have publishing or subscription",
            ));
        }
        Ok(settings)
    }

    /// A message that a push consumer could not handle comes again after these times.
    fn consumer_backoff(&self, group: &str, call: &GrpcCallContext) -> RetryPolicy {
        let config = self.broker.metadata.groups.find(group);
        let own = config
            .as_ref()
            .and_then(|config| messages::retry_times(&config.group_retry_policy));
        let delays_ms = own.unwrap_or_else(|| {
            let levels = self.broker.schedule.levels();
            (1..=levels.max())
                .map(|level| levels.delay_ms(level))
                .collect()
        });
        let max_retries = config.map_or(16, |config| config.retry_max_times);
        retry_policy::for_client((call.language(), call.version()), &delays_ms, max_retries)
    }
}

/// Checks the signature of a call.
fn verify(
    authorizer: &Authorizer,
    call: &GrpcCallContext,
    previous: Option<&Principal>,
) -> Result<Principal, RequestError> {
    let caller = ClaimedCallerIdentity {
        protocol: ClientProtocol::Grpc,
        address: call.peer(),
        user: Some(call.access_key()),
    };
    let is_signed = |secret: &SigningKey| {
        let (text, signature) = call.signature();
        secret.has_signed(text.as_bytes(), &signature)
    };
    authorizer.authenticate(0, caller, is_signed, previous)
}

/// How producers repeat a send that has failed.
fn producer_backoff() -> RetryPolicy {
    RetryPolicy {
        max_attempts: 3,
        exponential_backoff: Some(ExponentialBackoff {
            initial: Some(messages::duration(10)),
            max: Some(messages::duration(1_000)),
            multiplier: 2.0,
        }),
        customized_backoff: None,
    }
}

impl grpc::MessagingService for GrpcGateway {
    type Caller = GrpcCaller;

    fn authenticate(&self, call: GrpcCallContext) -> Result<GrpcCaller, GrpcAuthenticationError> {
        let session = self.sessions.read().open(&call);
        if session.is_none() && call.client_id().is_empty() {
            let text = "the header x-mq-client-id is missing";
            return Err(Status::new(code::CLIENT_ID_REQUIRED, text).into());
        }
        let principal = match &self.authorizer {
            None => Principal::unrestricted(call.peer()),
            Some(authorizer) => {
                let previous = session.as_deref().map(GrpcSession::principal);
                verify(authorizer, &call, previous).map_err(|refused| self.refusal(refused))?
            }
        };
        Ok(GrpcCaller {
            call,
            principal,
            session,
        })
    }

    async fn query_route(
        &self,
        from: GrpcCaller,
        mut request: QueryRouteRequest,
    ) -> QueryRouteResponse {
        let found = async {
            let namespace = self.qualify(&from, &mut request)?;
            // Java's client tries the addresses in their order. Others take turns, or use only one.
            let lists_members = from.call.language() == "JAVA";
            let topic = self.user_topic(request.topic)?;
            let mut message_queues = route::queues(
                &self.broker,
                &self.endpoint_resolver,
                &topic,
                lists_members,
                request.endpoints,
            )
            .await?;
            // A simple consumer asks one queue after the other, and would wait at each of an empty
            // broker.
            if from
                .session
                .is_some_and(|session| session.is_simple_consumer())
            {
                message_queues = route::assigned(message_queues, false);
            }
            for queue in &mut message_queues {
                namespace::strip(namespace.as_ref(), &mut queue.topic);
            }
            Ok(QueryRouteResponse {
                message_queues,
                ..QueryRouteResponse::default()
            })
        };
        answer(found.await)
    }

    async fn query_assignment(
        &self,
        from: GrpcCaller,
        mut request: QueryAssignmentRequest,
    ) -> QueryAssignmentResponse {
        let found = async {
            let namespace = self.qualify(&from, &mut request)?;
            let group = group_of(request.group)?;
            // Only the master renews leases, and push consumers ask again every 5 s.
            let topic = self.user_topic(request.topic)?;
            let queues = route::queues(
                &self.broker,
                &self.endpoint_resolver,
                &topic,
                false,
                request.endpoints,
            )
            .await?;
            let assigned = route::assigned(
                queues,
                self.is_ordered(&group) && !self.is_bound(&group, &topic),
            );
            if assigned.is_empty() {
                return Err(Status::new(code::FORBIDDEN, "no queue can be read"));
            }
            let assignment = |mut queue: MessageQueue| {
                namespace::strip(namespace.as_ref(), &mut queue.topic);
                Assignment {
                    message_queue: Some(route::named_for(from.call.language(), queue)),
                }
            };
            Ok(QueryAssignmentResponse {
                assignments: assigned.into_iter().map(assignment).collect(),
                ..QueryAssignmentResponse::default()
            })
        };
        answer(found.await)
    }

    async fn heartbeat(
        &self,
        from: GrpcCaller,
        mut request: HeartbeatRequest,
    ) -> HeartbeatResponse {
        let done = async {
            self.qualify(&from, &mut request)?;
            let session = self.session(&from)?;
            if let Some(group) = request.group.filter(|group| !group.name.is_empty()) {
                let group = from
                    .principal
                    .authorize(ConsumerGroupAclRequest(group.name))?;
                session.join_group(&group, request.client_type, &[])?;
            }
            session.heartbeat(&from.principal).await?;
            Ok(HeartbeatResponse::default())
        };
        answer(done.await)
    }

    async fn notify_client_termination(
        &self,
        from: GrpcCaller,
        _: NotifyClientTerminationRequest,
    ) -> NotifyClientTerminationResponse {
        if let Some(session) = from.session {
            session.close();
            session.end_lite_subscriptions();
            // Others get soon what the client has not handled.
            session.renew();
        }
        answer(Ok(NotifyClientTerminationResponse::default()))
    }

    async fn send_message(
        &self,
        from: GrpcCaller,
        mut request: SendMessageRequest,
    ) -> SendMessageResponse {
        if let Err(refused) = self.qualify_send(&from, &mut request) {
            let status = Some(refused);
            let entries = Vec::new();
            return SendMessageResponse { status, entries };
        }
        let traced = self.tracer(&from).map(|tracer| {
            let records = tracer.sending(&request.messages);
            (tracer, records)
        });
        let (status, entries) = match self.send(&from, request).await {
            Ok(entries) => (
                combined_status(entries.iter().map(|entry| &entry.status)),
                entries,
            ),
            Err(status) => (status, Vec::new()),
        };
        if let Some((tracer, records)) = traced {
            tracer.sent(records, &entries);
        }
        let status = Some(status);
        SendMessageResponse { status, entries }
    }

    async fn receive_message(
        &self,
        from: GrpcCaller,
        mut request: ReceiveMessageRequest,
    ) -> Result<GrpcResponseChunkStream, Status> {
        let namespace = self.qualify(&from, &mut request)?;
        let traced = self
            .tracer(&from)
            .and_then(|tracer| Some((tracer, request.group.clone()?)));
        let messages = self.receive(&from, request).await?;
        if let Some((tracer, group)) = traced {
            tracer.received(&group.name, &messages);
        }
        let messages = messages.for_client(from.call.language(), namespace.as_ref());
        Ok(Box::new(messages))
    }

    async fn ack_message(
        &self,
        from: GrpcCaller,
        mut request: AckMessageRequest,
    ) -> AckMessageResponse {
        if let Err(refused) = self.qualify(&from, &mut request) {
            let status = Some(refused);
            let entries = Vec::new();
            return AckMessageResponse { status, entries };
        }
        let (status, entries) = match self.acknowledge(&from, request).await {
            Ok(entries) => (
                combined_status(entries.iter().map(|entry| &entry.status)),
                entries,
            ),
            Err(status) => (status, Vec::new()),
        };
        let status = Some(status);
        AckMessageResponse { status, entries }
    }

    async fn change_invisible_duration(
        &self,
        from: GrpcCaller,
        mut request: ChangeInvisibleDurationRequest,
    ) -> ChangeInvisibleDurationResponse {
        answer(match self.qualify(&from, &mut request) {
            Ok(_) => self.change_invisible_time(&from, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn forward_to_dead_letter_queue(
        &self,
        from: GrpcCaller,
        mut request: ForwardMessageToDeadLetterQueueRequest,
    ) -> ForwardMessageToDeadLetterQueueResponse {
        answer(match self.qualify(&from, &mut request) {
            Ok(_) => self.move_to_dlq(&from, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn end_transaction(
        &self,
        from: GrpcCaller,
        mut request: EndTransactionRequest,
    ) -> EndTransactionResponse {
        answer(match self.qualify(&from, &mut request) {
            Ok(_) => self.end(&from, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn recall_message(
        &self,
        from: GrpcCaller,
        mut request: RecallMessageRequest,
    ) -> RecallMessageResponse {
        answer(match self.qualify(&from, &mut request) {
            Ok(_) => self.recall(&from, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn sync_lite_subscription(
        &self,
        from: GrpcCaller,
        mut request: SyncLiteSubscriptionRequest,
    ) -> SyncLiteSubscriptionResponse {
        answer(match self.qualify(&from, &mut request) {
            Ok(_) => self.sync_lite(&from, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn telemetry(
        self: Arc<Self>,
        from: GrpcCaller,
        mut reports: GrpcRequestStream,
    ) -> Result<grpc::TelemetryCommandStream, GrpcError> {
        let refuse = |status: Status| GrpcError::invalid_argument(status.message);
        let memory = self
            .broker
            .node
            .memory
            .reserve_for_poll(from.call.excess_bytes())
            .ok_or_else(|| {
                GrpcError::resource_exhausted("no memory for the headers of this call")
            })?;
        let session = self.session(&from).map_err(refuse)?;
        let (commands, stream) = mpsc::channel(MAX_QUEUED_COMMANDS);
        // The next report is read when the client has taken the reply to this one.
        let (mut reply, replies) = mpsc::channel(0);
        session.attach(commands.clone());
        runtime::task::spawn(async move {
            while let Ok(Some(report)) = reports.next::<TelemetryCommand>().await {
                // Responses of the client to other commands have no effect here.
                let Some(settings) = report.settings else {
                    continue;
                };
                let settled = self
                    .negotiate_settings(&session, &from, settings)
                    .await
                    .map_err(refuse);
                let is_refused = settled.is_err();
                let command = settled.map(|settings| TelemetryCommand {
                    status: Some(Status::ok()),
                    settings: Some(settings),
                    ..TelemetryCommand::default()
                });
                if reply.send(command).await.is_err() || is_refused {
                    break;
                }
            }
            session.detach(&commands);
            drop(memory);
        });
        Ok(futures::stream::select(replies, stream).boxed())
    }
}
