//! Serves gRPC clients (5.x). Each call is decoded into the same typed request as the corresponding
//! remoting request (`docs/adr/0009-typed-requests.md`). [`producer`] and [`consumer`] implement
//! the calls, and [`session`] holds the state of each client. [`messages`], [`delivery`] and
//! [`route`] translate between the gRPC types and the broker's own types.
//!
//! All calls of a connection run in that connection's task. Clients outside the brokers' network
//! connect to the port of an external listener. Responses on that port contain the brokers'
//! external addresses, as known to the name servers.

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
    GrpcAuthenticationError, GrpcCallContext, GrpcConnectionProtection, GrpcError,
    GrpcRequestStream, GrpcResponseChunkStream, GrpcServerLimits, code,
};
use memory::MemoryBudget;
use protocol::namespace::Namespace;
use protocol::request_code;
use remoting::signature::SigningKey;
use remoting::{IgnoredNamespaceLog, SignInThrottle};
use runtime::net::TcpListener;
use runtime::sync::RwLock;
use tokio_util::sync::CancellationToken;

use self::consumer::MAX_POLL;
use self::route::EndpointResolver;
use self::session::{ConsumerGroupAclRequest, GroupMembership, GrpcSession, MAX_TOPICS, TICK};
use self::trace::{ClientTracer, MessageTracer};
use crate::append::group_commit::GroupCommit;
use crate::authorization::{Authorizer, ClaimedCallerIdentity, ClientProtocol, Principal};
use crate::blocking::run_uncancellable;
use crate::connection_shares::ConnectionShares;
use crate::context::BrokerContext;
use crate::forward::{GroupLinkPool, SharedGroupLinks};
use crate::processor::client_manage::MAX_NAME_BYTES;
use crate::request_error::RequestError;

/// The most calls that one connection may have in flight.
const MAX_CONCURRENT_CALLS: u32 = 10_000;
/// How long calls may go on after a shutdown was requested.
const LINGER: Duration = Duration::from_secs(1);
/// The most telemetry commands that may be queued for one client.
const MAX_QUEUED_COMMANDS: usize = 1_024;
/// The number of extra sessions that administrators may open when `maxConnections` is reached.
const MAX_RESERVED_SESSIONS: usize = 64;

/// The gRPC service of one port, with the state that all its sessions share.
struct GrpcGateway {
    broker: Arc<BrokerState>,
    group_commit: Arc<GroupCommit>,
    authorizer: Option<Authorizer>,
    endpoint_resolver: EndpointResolver,
    connection_shares: Arc<ConnectionShares>,
    max_sessions: usize,
    sessions: RwLock<GrpcSessionTable>,
    /// The connections over which subscription changes are forwarded to masters. All sessions of a
    /// user share these connections. That is safe because no quota delays a subscription change, so
    /// one client cannot hold up the others.
    master_connections: SharedGroupLinks,
    tracer: Option<MessageTracer>,
    group_links: Arc<GroupLinkPool>,
    sign_in_throttle: Arc<SignInThrottle>,
    separates_namespaces: bool,
    ignored_namespaces: Arc<IgnoredNamespaceLog>,
}

/// The gRPC sessions, keyed by user and client id. Because the key includes the user, one user
/// cannot reach another user's session by using the same client id.
#[derive(Default)]
struct GrpcSessionTable {
    by_user: HashMap<Box<str>, HashMap<Box<str>, Arc<GrpcSession>>>,
    len: usize,
}

impl GrpcSessionTable {
    /// The caller's session, if it has one that is still open.
    fn find_open(&self, call: &GrpcCallContext) -> Option<Arc<GrpcSession>> {
        let session = self.by_user.get(call.access_key())?.get(call.client_id())?;
        session.is_open().then(|| Arc::clone(session))
    }

    fn all_sessions(&self) -> Vec<Arc<GrpcSession>> {
        self.by_user
            .values()
            .flat_map(HashMap::values)
            .cloned()
            .collect()
    }

    /// Adds the caller's session. Returns the session that it replaces, if any.
    fn insert(
        &mut self,
        call: &GrpcCallContext,
        session: Arc<GrpcSession>,
    ) -> Option<Arc<GrpcSession>> {
        let user_sessions = self.by_user.entry(call.access_key().into()).or_default();
        let replaced = user_sessions.insert(call.client_id().into(), session);
        self.len += usize::from(replaced.is_none());
        replaced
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
    /// The caller's session, if it had one when the call began.
    session: Option<Arc<GrpcSession>>,
}

/// Serves gRPC clients until `stop` is cancelled. `external` is the entry of `externalListeners` to
/// which this port belongs, if any.
pub(crate) async fn serve(
    context: Arc<BrokerContext>,
    listener: TcpListener,
    external: Option<ExternalListener>,
    stop: CancellationToken,
) {
    let broker = Arc::clone(&context.state);
    let remoting_address = broker.node.listen_address();
    let config = &broker.node.settings.raw_config;
    let max_connections = usize::try_from(config.max_connections).unwrap_or(1);
    let requires_tls = external.as_ref().and_then(|listener| listener.requires_tls);

    let gateway = Arc::new(GrpcGateway {
        endpoint_resolver: EndpointResolver {
            grpc_port_offset: i32::from(config.grpc_server_port)
                - i32::from(remoting_address.port()),
            listener: external.map(|listener| listener.name),
        },
        authorizer: Authorizer::of(&broker),
        connection_shares: Arc::clone(&context.connection_shares),
        max_sessions: max_connections,
        sessions: RwLock::default(),
        group_links: Arc::clone(&context.group_links),
        sign_in_throttle: Arc::clone(&context.sign_in_throttle),
        separates_namespaces: context.separates_namespaces(),
        ignored_namespaces: Arc::clone(&context.ignored_namespaces),
        group_commit: Arc::clone(&context.group_commit),
        master_connections: SharedGroupLinks::default(),
        tracer: MessageTracer::of(&broker),
        broker,
    });

    let limits = GrpcServerLimits {
        max_connections,
        max_requests_per_connection: MAX_CONCURRENT_CALLS,
        // A request is held in memory as a whole, so it has the same limit as a remoting frame.
        max_request_bytes: protocol::MAX_FRAME,
        shutdown_grace_period: LINGER,
        memory: gateway.broker.node.memory.clone(),
        event_loop: gateway.broker.event_loop.clone(),
    };

    // A new connection may begin with a PROXY protocol header, which has the client's address. A
    // TLS handshake may follow. If the header is invalid or the handshake fails, the connection is
    // dropped.
    let tls = Arc::clone(&gateway.broker.node.tls);
    let proxies = gateway.broker.node.settings.trusted_proxies.clone();
    let accept = move |mut stream, peer| {
        let tls = Arc::clone(&tls);
        let proxies = proxies.clone();
        async move {
            let client = proxies.client_address(&mut stream, peer).await?;
            let stream = tls.accept_or_log(stream, requires_tls).await.ok()?;
            Some((stream, client))
        }
    };
    let serving = grpc::serve(listener, accept, limits, Arc::clone(&gateway), stop.clone());

    let ticking = tick_sessions(&gateway, &stop);
    let writing_traces = async {
        if let Some(tracer) = &gateway.tracer {
            tracer.run(&gateway.group_commit, &stop).await;
        }
    };

    tokio::join!(serving, ticking, writing_traces);
}

/// Does the periodic work of the sessions once per [`TICK`]. When `stop` is cancelled, closes all
/// sessions and returns.
async fn tick_sessions(gateway: &Arc<GrpcGateway>, stop: &CancellationToken) {
    while tokio::time::timeout(TICK, stop.cancelled()).await.is_err() {
        if gateway.sessions.read().len > 0 {
            let gateway = Arc::clone(gateway);
            let _ = runtime::task::spawn_blocking(move || gateway.tick()).await;
        }
    }

    // The gateway is shutting down. A client holds a *lease* on each batch of messages that it is
    // still processing, and the master keeps renewing that lease. Record in the log which client
    // holds each lease, so that the next master can continue the renewals.
    let max_batches = usize::MAX;
    for session in gateway.sessions.read().all_sessions() {
        session.record_holder(max_batches);
        session.close();
    }
}

/// A response that reports the outcome of the call in its `status` field.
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

/// Builds the response of a call from its result.
fn answer<A: GrpcResponseWithStatus>(result: Result<A, Status>) -> A {
    match result {
        Ok(answer) => answer.with(Status::ok()),
        Err(status) => A::default().with(status),
    }
}

/// Returns the overall status of a call that has one status for each entry. If all statuses have
/// the same code, the result is the first status. Otherwise it is `MULTIPLE_RESULTS`. A call
/// without entries is a bad request.
fn combined_status<'a>(mut statuses: impl Iterator<Item = &'a Option<Status>>) -> Status {
    let Some(Some(first)) = statuses.next() else {
        return Status::new(code::BAD_REQUEST, "the request is empty");
    };
    if statuses.all(|other| other.as_ref().is_some_and(|other| other.code == first.code)) {
        first.clone()
    } else {
        Status::new(code::MULTIPLE_RESULTS, "see the entries")
    }
}

/// Refuses a list of `what` that has more than `limit` entries. Call this before any work is done
/// for each entry.
fn check_list_len(what: &str, len: usize, limit: usize) -> Result<(), Status> {
    if len > limit {
        let text = format!("the request has more than {limit} {what}");
        return Err(Status::new(code::BAD_REQUEST, text));
    }
    Ok(())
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

/// Returns the type and the expression of a subscription's filter. The type is returned as the name
/// that the remoting protocol uses for it.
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
    /// Validates the name of a topic, and rejects system topics.
    fn user_topic(&self, resource: Option<Resource>) -> Result<String, Status> {
        let name = topic_of(resource)?;
        if self.broker.metadata.topics.is_system_topic(&name) {
            Err(system_topic())
        } else {
            Ok(name)
        }
    }

    /// Returns the caller's session, and opens one if it has none.
    fn session(&self, caller: &GrpcCaller) -> Result<Arc<GrpcSession>, Status> {
        let session = match caller.session.as_ref().filter(|session| session.is_open()) {
            Some(session) => Arc::clone(session),
            None => self.open_session(caller)?,
        };
        session.touch(&caller.call);
        Ok(session)
    }

    /// Opens a session for the caller. Fails if the caller's client id or access key is too long,
    /// or if the broker or the caller's user has too many sessions.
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

        // A concurrent call of the same client may have opened the session already.
        if let Some(session) = sessions.find_open(call) {
            return Ok(session);
        }

        let is_administrator = principal.is_administrator();
        let reserved_sessions = if is_administrator {
            MAX_RESERVED_SESSIONS
        } else {
            0
        };
        if sessions.len >= self.max_sessions + reserved_sessions {
            let text = "the broker has too many clients";
            return Err(Status::new(code::TOO_MANY_REQUESTS, text));
        }

        // Limit the number of sessions of each user, so that one user cannot use up all sessions.
        let user_session_count = sessions
            .by_user
            .get(call.access_key())
            .map_or(0, HashMap::len);
        let other_session_count = sessions.len - user_session_count;
        if principal.user().is_some()
            && !is_administrator
            && user_session_count >= user_share(self.max_sessions, other_session_count)
        {
            let text = "this user has its share of the broker's clients (maxConnections), and the rest is kept for others";
            return Err(Status::new(code::TOO_MANY_REQUESTS, text));
        }

        let session = Arc::new(GrpcSession::open(
            &self.broker,
            call,
            principal,
            &self.group_links,
        ));
        let replaced = sessions.insert(call, Arc::clone(&session));
        drop(sessions);

        // The new session may have replaced a closed session of the same client. The closed session
        // may still hold *leases*, which hide its received messages from other consumers. The
        // periodic tick no longer sees that session, so shorten the leases here, to have the
        // messages redelivered soon. For a closed session, `renew_or_shorten_leases` always
        // shortens.
        if let Some(closed_session) = replaced {
            closed_session.renew_or_shorten_leases();
        }
        Ok(session)
    }

    /// Returns the principal on whose behalf the caller's request is forwarded to another broker.
    ///
    /// While access control is being rolled out, the other broker may already require
    /// authentication although this broker does not. So this broker verifies the caller's signature
    /// even if it does not require one. The request can then be forwarded under the caller's user
    /// name.
    fn signer(&self, caller: &GrpcCaller) -> Principal {
        let has_unverified_signature =
            self.authorizer.is_none() && !caller.call.access_key().is_empty();
        if has_unverified_signature
            && let Some(authorizer) = Authorizer::while_permissive(&self.broker)
            && let Ok(principal) = verify(&authorizer, &caller.call, None)
        {
            return principal;
        }
        caller.principal.clone()
    }

    /// The tracer for this caller; `None` if its calls leave no message trace.
    #[inline]
    fn tracer<'a>(&'a self, caller: &'a GrpcCaller) -> Option<ClientTracer<'a>> {
        self.tracer.as_ref()?.for_client(&caller.principal)
    }

    /// Converts a failed authentication to its gRPC error. If a sign-in has failed, the error also
    /// carries a delay, which throttles further attempts.
    #[cold]
    fn authentication_error(&self, refused: RequestError) -> GrpcAuthenticationError {
        let mut error =
            GrpcAuthenticationError::from(Status::new(code::UNAUTHORIZED, refused.remark));
        if refused.is_failed_sign_in {
            error.delay = self
                .sign_in_throttle
                .record_failure(tokio::time::Instant::now());
        }
        error
    }

    /// Does the periodic work of all sessions, and removes the closed ones. The work grows with the
    /// number of sessions and of their leases, so it needs a thread that may block.
    fn tick(&self) {
        let sessions_to_tick = self.sessions.read().all_sessions();
        sessions_to_tick.iter().for_each(|session| session.tick());

        // A session may have been closed after its `tick` above. Shorten the message leases of each
        // closed session before the session is dropped.
        let closed = self.sessions.write().take_closed();
        closed
            .iter()
            .for_each(|session| session.renew_or_shorten_leases());
    }

    fn is_ordered(&self, group: &str) -> bool {
        let config = self.broker.metadata.groups.find(group);
        config.is_some_and(|config| config.consume_message_orderly)
    }

    /// Registers a client with the settings that it has reported, and returns the settings that the
    /// broker has chosen.
    ///
    /// The reply stays in memory until the client reads it. To keep the reply small, the client's
    /// lists of topics are not echoed.
    async fn negotiate_settings(
        &self,
        session: &Arc<GrpcSession>,
        caller: &GrpcCaller,
        mut reported: Settings,
    ) -> Result<Settings, Status> {
        if let Some(publishing) = &reported.publishing {
            check_list_len("topics", publishing.topics.len(), MAX_TOPICS)?;
        }
        if let Some(subscription) = &reported.subscription {
            check_list_len("topics", subscription.subscriptions.len(), MAX_TOPICS)?;
        }

        let namespace = self.qualify_with_namespace(caller, &mut reported)?;
        if let Some(namespace) = &namespace {
            session.set_namespace(namespace);
        }

        let mut reply = Settings {
            client_type: reported.client_type,
            request_timeout: reported.request_timeout,
            metric: Some(Metric::default()),
            ..Settings::default()
        };

        // Only a producer reports `publishing`, and only a consumer reports `subscription`.
        if let Some(Publishing { topics, .. }) = reported.publishing {
            self.register_producer(session, &caller.principal, topics, &mut reply)
                .await?;
        } else if let Some(subscription) = reported.subscription {
            self.register_consumer(
                session,
                caller,
                namespace.as_ref(),
                subscription,
                &mut reply,
            )
            .await?;
        } else {
            return Err(Status::new(
                code::BAD_REQUEST,
                "the settings must have publishing or subscription",
            ));
        }
        Ok(reply)
    }

    /// Registers a producer of `topics`, and adds the settings for producers to `reply`.
    async fn register_producer(
        &self,
        session: &Arc<GrpcSession>,
        principal: &Principal,
        topics: Vec<Resource>,
        reply: &mut Settings,
    ) -> Result<(), Status> {
        for topic in topics {
            session.add_publication(principal, &topic_of(Some(topic))?);
        }
        session.heartbeat(principal, None).await?;

        let config = self.broker.node.config();
        let publishing = reply.publishing.insert(Publishing::default());
        publishing.max_body_size = config.max_message_size;
        publishing.validate_message_type = config.enable_topic_message_type_check;
        reply.backoff_policy = Some(producer_backoff());
        Ok(())
    }

    /// Registers a consumer with its subscriptions, and adds the settings of its consumer group to
    /// `reply`. The caller must already have set `reply.client_type`.
    async fn register_consumer(
        &self,
        session: &Arc<GrpcSession>,
        caller: &GrpcCaller,
        client_namespace: Option<&Namespace>,
        reported: Subscription,
        reply: &mut Settings,
    ) -> Result<(), Status> {
        let principal = &caller.principal;
        let group = group_of(reported.group)?;
        let group_authorization = principal.authorize(ConsumerGroupAclRequest(group.clone()))?;

        // Authorize all topics before any of them is registered.
        let reported_subscriptions = &reported.subscriptions;
        let mut topic_authorizations = Vec::new();
        for entry in reported_subscriptions {
            let group = Some(Resource::named(&group));
            let topic = entry.topic.clone();
            topic_authorizations.push(self.authorize_consumer(
                caller,
                request_code::HEART_BEAT,
                group,
                topic,
            )?);
        }

        let mut topic_filters = Vec::new();
        for (authorization, entry) in topic_authorizations.iter().zip(reported_subscriptions) {
            topic_filters.push((authorization, filter_of(entry.expression.as_ref())));
        }
        let client_type = reply.client_type.unwrap_or_default();
        let membership =
            GroupMembership::reported(&group_authorization, client_type, &topic_filters);
        session.heartbeat(principal, Some(membership)).await?;

        // Tell the consumer how to consume in this group.
        let group_settings = reply.subscription.insert(Subscription::default());
        group_settings.group = Some(Resource::named(&group));
        namespace::strip(client_namespace, &mut group_settings.group);
        if session.is_lite_consumer() {
            group_settings.lite_subscription_quota = Some(self.lite_quota(&group));
            group_settings.max_lite_topic_size =
                Some(self.broker.node.config().max_lite_topic_size);
        }
        group_settings.fifo = Some(self.is_ordered(&group));
        group_settings.receive_batch_size = i32::try_from(MAX_BATCH).ok();
        group_settings.long_polling_timeout = Some(MAX_POLL.into());
        reply.backoff_policy = Some(self.consumer_backoff(&group, &caller.call));
        Ok(())
    }

    /// The delays after which a message is redelivered if a push consumer fails to process it. They
    /// come from the group's retry policy, or else from the broker's delay levels.
    fn consumer_backoff(&self, group: &str, call: &GrpcCallContext) -> RetryPolicy {
        let config = self.broker.metadata.groups.find(group);
        let group_delays_ms = config
            .as_ref()
            .and_then(|config| messages::retry_delays_ms(&config.group_retry_policy));
        let delays_ms = group_delays_ms.unwrap_or_else(|| {
            let levels = self.broker.schedule.levels();
            (1..=levels.max())
                .map(|level| levels.delay_ms(level))
                .collect()
        });
        let max_retries = config.map_or(16, |config| config.retry_max_times);
        retry_policy::for_client((call.language(), call.version()), &delays_ms, max_retries)
    }
}

/// Checks the signature of a call. `previous` is the principal of the caller's session, if any.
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
        secret.verify_raw(text.as_bytes(), &signature)
    };
    authorizer.authenticate(0, caller, is_signed, previous)
}

/// The policy with which producers retry a failed send request.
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
        let session = self.sessions.read().find_open(&call);
        if session.is_none() && call.client_id().is_empty() {
            let text = "the header x-mq-client-id is missing";
            return Err(Status::new(code::CLIENT_ID_REQUIRED, text).into());
        }

        let principal = match &self.authorizer {
            None => Principal::unrestricted(call.peer()),
            Some(authorizer) => {
                let previous = session.as_deref().map(GrpcSession::principal);
                verify(authorizer, &call, previous)
                    .map_err(|refused| self.authentication_error(refused))?
            }
        };

        Ok(GrpcCaller {
            call,
            principal,
            session,
        })
    }

    fn protect_connection(&self, caller: &GrpcCaller) -> Option<GrpcConnectionProtection> {
        if self.authorizer.is_none() || caller.principal.is_administrator() {
            return Some(Box::new(()));
        }
        let permit = self.connection_shares.try_take(&caller.principal)?;
        Some(Box::new(permit))
    }

    fn user_memory(&self, caller: &GrpcCaller) -> Option<Arc<MemoryBudget>> {
        caller.principal.user_memory(&self.broker).cloned()
    }

    /// Tells a client which queues a topic has, and at which endpoints it can reach them.
    async fn query_route(
        &self,
        caller: GrpcCaller,
        mut request: QueryRouteRequest,
    ) -> QueryRouteResponse {
        let routing = async {
            let namespace = self.qualify_with_namespace(&caller, &mut request)?;

            // The Java client tries the addresses of a queue in order. So it gets the addresses of
            // all members of a broker group, with the master first. Other clients rotate through
            // the addresses or use only one, so they get only the master's address.
            let lists_all_member_addresses = caller.call.language() == "JAVA";
            let topic = self.user_topic(request.topic)?;
            let mut message_queues = route::queues(
                &self.broker,
                &self.endpoint_resolver,
                &topic,
                lists_all_member_addresses,
                request.endpoints,
            )
            .await?;

            // A simple consumer long-polls one queue after the other. If a broker has no messages,
            // the consumer would wait at each of that broker's queues in turn. To avoid that, give
            // the consumer one entry per broker, which stands for any queue of the broker.
            if caller
                .session
                .is_some_and(|session| session.is_simple_consumer())
            {
                message_queues = route::one_entry_per_broker(route::readable(message_queues));
            }

            for queue in &mut message_queues {
                namespace::strip(namespace.as_ref(), &mut queue.topic);
            }
            Ok(QueryRouteResponse {
                message_queues,
                ..QueryRouteResponse::default()
            })
        };
        answer(routing.await)
    }

    /// Tells a push consumer from which queues of a topic it should pop.
    async fn query_assignment(
        &self,
        caller: GrpcCaller,
        mut request: QueryAssignmentRequest,
    ) -> QueryAssignmentResponse {
        let assigning = async {
            let namespace = self.qualify_with_namespace(&caller, &mut request)?;
            let group = group_of(request.group)?;
            let topic = self.user_topic(request.topic)?;

            // List only the master of each broker group, because only a master can extend the time
            // for which a popped message stays invisible (its lease). Push consumers repeat this
            // call every 5 s, so they soon learn the new master after a failover.
            let lists_all_member_addresses = false;
            let queues = route::queues(
                &self.broker,
                &self.endpoint_resolver,
                &topic,
                lists_all_member_addresses,
                request.endpoints,
            )
            .await?;

            // An ordered consumer group gets one entry for each queue, unless it consumes the *lite
            // topics* (lightweight subtopics) of `topic`. In all other cases, the group gets one
            // entry for each broker, and pops from any queue of that broker.
            let mut assigned = route::readable(queues);
            let gets_each_queue =
                self.is_ordered(&group) && !self.consumes_lite_topics(&group, &topic);
            if !gets_each_queue {
                assigned = route::one_entry_per_broker(assigned);
            }

            if assigned.is_empty() {
                return Err(Status::new(code::FORBIDDEN, "no queue can be read"));
            }

            let assignment = |mut queue: MessageQueue| {
                namespace::strip(namespace.as_ref(), &mut queue.topic);
                Assignment {
                    message_queue: Some(route::with_broker_name_for(caller.call.language(), queue)),
                }
            };
            Ok(QueryAssignmentResponse {
                assignments: assigned.into_iter().map(assignment).collect(),
                ..QueryAssignmentResponse::default()
            })
        };
        answer(assigning.await)
    }

    async fn heartbeat(
        &self,
        caller: GrpcCaller,
        mut request: HeartbeatRequest,
    ) -> HeartbeatResponse {
        let registering = async {
            self.qualify_with_namespace(&caller, &mut request)?;
            let session = self.session(&caller)?;
            let mut membership = None;
            if let Some(group) = request.group.filter(|group| !group.name.is_empty()) {
                let group = caller
                    .principal
                    .authorize(ConsumerGroupAclRequest(group.name))?;
                membership = Some(GroupMembership::reported(&group, request.client_type, &[]));
            }
            session.heartbeat(&caller.principal, membership).await?;
            Ok(HeartbeatResponse::default())
        };
        answer(registering.await)
    }

    async fn notify_client_termination(
        &self,
        caller: GrpcCaller,
        _: NotifyClientTerminationRequest,
    ) -> NotifyClientTerminationResponse {
        if let Some(session) = caller.session {
            session.close();

            let release = move |_: &Arc<BrokerState>| {
                session.end_lite_subscriptions();
                // The session is closed now, so this call shortens its leases. Other consumers then
                // soon get the messages that this client has not processed.
                session.renew_or_shorten_leases();
                Ok(())
            };

            // If the pool is busy, the next tick shortens the leases, and the lite subscriptions
            // expire later.
            let pool = &self.broker.pools.table_scans;
            let user = caller.principal.user_name();
            let _ = run_uncancellable(pool, &self.broker, user, release).await;
        }
        answer(Ok(NotifyClientTerminationResponse::default()))
    }

    /// Sends the messages of the request. The response has a status for the whole request and,
    /// unless the whole request fails, one entry for each message.
    async fn send_message(
        &self,
        caller: GrpcCaller,
        mut request: SendMessageRequest,
    ) -> SendMessageResponse {
        if let Err(refusal) = self.qualify_send(&caller, &mut request) {
            let status = Some(refusal);
            let entries = Vec::new();
            return SendMessageResponse { status, entries };
        }

        // `send` takes ownership of the messages, so prepare their trace records first.
        let pending_trace = self.tracer(&caller).map(|tracer| {
            let records = tracer.sending(&request.messages);
            (tracer, records)
        });

        let (status, entries) = match self.send(&caller, request).await {
            Ok(entries) => (
                combined_status(entries.iter().map(|entry| &entry.status)),
                entries,
            ),
            Err(status) => (status, Vec::new()),
        };

        if let Some((tracer, records)) = pending_trace {
            tracer.sent(records, &entries);
        }
        let status = Some(status);
        SendMessageResponse { status, entries }
    }

    async fn receive_message(
        &self,
        caller: GrpcCaller,
        mut request: ReceiveMessageRequest,
    ) -> Result<GrpcResponseChunkStream, Status> {
        let namespace = self.qualify_with_namespace(&caller, &mut request)?;

        let traced = self
            .tracer(&caller)
            .and_then(|tracer| Some((tracer, request.group.clone()?)));
        let messages = self.receive(&caller, request).await?;
        if let Some((tracer, group)) = traced {
            tracer.received(&group.name, &messages);
        }

        let messages = messages.for_client(caller.call.language(), namespace.as_ref());
        Ok(Box::new(messages))
    }

    async fn ack_message(
        &self,
        caller: GrpcCaller,
        mut request: AckMessageRequest,
    ) -> AckMessageResponse {
        if let Err(refused) = self.qualify_with_namespace(&caller, &mut request) {
            let status = Some(refused);
            let entries = Vec::new();
            return AckMessageResponse { status, entries };
        }

        let (status, entries) = match self.acknowledge(&caller, request).await {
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
        caller: GrpcCaller,
        mut request: ChangeInvisibleDurationRequest,
    ) -> ChangeInvisibleDurationResponse {
        answer(match self.qualify_with_namespace(&caller, &mut request) {
            Ok(_) => self.change_invisible_time(&caller, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn forward_to_dead_letter_queue(
        &self,
        caller: GrpcCaller,
        mut request: ForwardMessageToDeadLetterQueueRequest,
    ) -> ForwardMessageToDeadLetterQueueResponse {
        answer(match self.qualify_with_namespace(&caller, &mut request) {
            Ok(_) => self.move_to_dlq(&caller, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn end_transaction(
        &self,
        caller: GrpcCaller,
        mut request: EndTransactionRequest,
    ) -> EndTransactionResponse {
        answer(match self.qualify_with_namespace(&caller, &mut request) {
            Ok(_) => self.end(&caller, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn recall_message(
        &self,
        caller: GrpcCaller,
        mut request: RecallMessageRequest,
    ) -> RecallMessageResponse {
        answer(match self.qualify_with_namespace(&caller, &mut request) {
            Ok(_) => self.recall(&caller, request).await,
            Err(refused) => Err(refused),
        })
    }

    async fn sync_lite_subscription(
        &self,
        caller: GrpcCaller,
        mut request: SyncLiteSubscriptionRequest,
    ) -> SyncLiteSubscriptionResponse {
        answer(match self.qualify_with_namespace(&caller, &mut request) {
            Ok(_) => self.sync_lite(&caller, request).await,
            Err(refused) => Err(refused),
        })
    }

    /// Serves the client's long-lived telemetry stream, on which the client reports its settings.
    /// The returned stream carries the broker's replies to these reports. It also carries the
    /// commands that the broker sends unasked, such as transaction checks.
    async fn telemetry(
        self: Arc<Self>,
        caller: GrpcCaller,
        reports: GrpcRequestStream,
    ) -> Result<grpc::TelemetryCommandStream, GrpcError> {
        let refuse = |status: Status| GrpcError::invalid_argument(status.message);

        // The call's headers stay in memory until the stream ends, so they are charged to the
        // broker's memory budget.
        let header_memory = caller
            .principal
            .memory(&self.broker)
            .reserve_for_poll(caller.call.excess_bytes())
            .ok_or_else(|| {
                GrpcError::resource_exhausted("no memory for the headers of this call")
            })?;
        let session = self.session(&caller).map_err(refuse)?;

        let (command_sender, queued_commands) = mpsc::channel(MAX_QUEUED_COMMANDS);

        // The channel for replies has no buffer, so the next report is served only after the client
        // has taken the previous reply.
        let (mut reply_sender, replies) = mpsc::channel(0);
        session.attach(command_sender.clone());

        // Reply to each report of settings, until the client disconnects or its settings are
        // refused.
        let event_loop = self.broker.event_loop.clone();
        let time_share = caller.principal.memory(&self.broker).time_share;
        reports.spawn_reader(&event_loop, time_share, |mut reports| async move {
            while let Ok(Some(mut report)) = reports.next::<TelemetryCommand>().await {
                // The client also sends its responses to the broker's commands on this stream.
                // Ignore them: only settings matter.
                let Some(settings) = report.settings.take() else {
                    continue;
                };
                drop(report);

                // The box keeps this task small while it waits for the next report.
                let negotiation = Box::pin(self.negotiate_settings(&session, &caller, settings));
                let negotiated = reports.read_ahead_during(negotiation).await.map_err(refuse);
                let is_refused = negotiated.is_err();
                let reply = negotiated.map(|settings| TelemetryCommand {
                    status: Some(Status::ok()),
                    settings: Some(settings),
                    ..TelemetryCommand::default()
                });

                // Release the memory before sending the reply. Otherwise a client that reads no
                // replies would hold memory that other calls are waiting for.
                reports.release_memory();
                let send_result = reports.read_ahead_during(reply_sender.send(reply)).await;
                if send_result.is_err() || is_refused {
                    break;
                }
            }

            session.detach(&command_sender);
            drop(header_memory);
        });

        Ok(futures::stream::select(replies, queued_commands).boxed())
    }
}
