//! Dispatches each request to the function that serves it. Sends and pulls are matched here, all
//! others through the table in `routes.rs`.

mod access;
mod accounts;
mod assignment;
mod attributes;
pub(crate) mod client_manage;
mod cold_data;
mod config;
mod connections;
mod consumer_manage;
mod consumption;
mod deferred;
mod dledger;
mod forward;
mod groups;
mod handler;
mod lite_info;
mod lite_subscription;
mod maintenance;
mod namespace;
mod pop;
mod query_message;
mod recall;
mod relay;
mod reply;
mod reset_offset;
mod routes;
mod runtime_info;
mod send_back;
mod send_message;
mod slave_sync;
mod throttled_sends;
mod topics;
mod transaction;
mod unread;
mod users;

use std::sync::Arc;
use std::time::Duration;

use ::config::broker::BrokerConfig;
use broker_core::BrokerState;
use broker_core::ack::PendingSendAck;
use broker_core::metadata::topic::{Topic, TopicTable};
use broker_core::quota::ConnectionQuotaPermits;
use broker_core::state::MetadataAckLevel;
use bytes::BytesMut;
use memory::{LARGE_BYTES, MemoryBudget, MemoryReservation};
use protocol::command::RequestCorrelationFields;
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::Connection;
use remoting::server::{RemotingRequestView, RemotingService};

use self::forward::Interception;
use self::handler::{RequestError, RequestHandlerResult};
pub(crate) use self::routes::is_server_request;
pub use self::routes::{NOT_SERVED, SERVED_DIRECTLY, served};
use self::routes::{RequestCodeHandler, RequestDispatchEntry};
use self::send_back::RefusalPolicy;
use self::throttled_sends::ThrottledSends;
use crate::authorization::{Authorizer, Principal};
use crate::context::BrokerContext;
use crate::forward::{FLAG_FORWARDED, PerClientMasterForwarder, check_target};
use crate::pull::quotas;
use crate::pull::subscription;
use crate::request_error::busy;
use crate::send::put::PutMessageBuffers;

impl RequestError {
    fn write(self, request: &RemotingRequestView<'_>, out: &mut BytesMut) {
        refuse_inline(self.into(), request, out);
    }

    /// Writes the refusal of a send. Java's producers read these two fields for every response
    /// code.
    fn write_send(
        self,
        broker: &BrokerState,
        request: &RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let config = broker.node.config();
        let refusal = RemotingCommand::from(self)
            .with_ext("MSG_REGION", &config.region_id)
            .with_ext("TRACE_ON", config.trace_on.to_string());
        refuse_inline(refusal, request, out);
    }
}

/// Appends a refusal to the connection's output, unless the client must not get it.
fn refuse_inline(refusal: RemotingCommand, request: &RemotingRequestView<'_>, out: &mut BytesMut) {
    if RefusalPolicy::of(request).sends(&refusal) {
        respond_inline(&refusal.reply_to(request), out);
    }
}

/// State of one connection's task that is reused between requests, to avoid allocations.
#[derive(Default)]
pub struct RemotingConnectionState {
    config: Option<Arc<BrokerConfig>>,
    topics: Option<Arc<TopicTable>>,
    put_buffers: PutMessageBuffers,
    pending_acks: Vec<PendingSendAck>,
    /// `acks_awaiting_topic_route` or `lease_changes` is not empty.
    has_deferred_responses: bool,
    /// Responses that must also wait until the name servers know the topic.
    acks_awaiting_topic_route: Vec<(PendingSendAck, Arc<Topic>)>,
    lease_changes: pop::PendingPopLeaseChanges,
    /// Messages were appended and must be written with [`store::MessageStore::drive`].
    needs_commit_log_write: bool,
    /// The sender of the last request, if access control is on.
    principal: Option<Principal>,
    /// The response to a failed sign-in, while its request is deferred.
    delayed_refusal: Option<Box<RequestError>>,
    /// Set after the first request if `enableNamespaceV2` is off, so that sends and pulls are not
    /// searched for a namespace.
    skips_namespace: bool,
    quota_permits: ConnectionQuotaPermits,
    throttled_sends: ThrottledSends,
    forwarder: PerClientMasterForwarder,
}

/// One listening port of the broker.
pub struct RequestDispatcher {
    /// The broker behind it.
    pub(crate) broker_context: Arc<BrokerContext>,
    /// Decides who may send which request, if access control is on.
    pub(crate) authorizer: Option<Authorizer>,
    /// Whether this is the port whose number is two below the main one. It serves everything except
    /// pulls.
    pub(crate) is_vip_channel: bool,
}

impl RequestDispatcher {
    /// Finds out who has sent a request.
    #[inline]
    fn admit(
        &self,
        connection: &Connection,
        local: &mut RemotingConnectionState,
        request: &RemotingRequestView<'_>,
    ) -> Result<Principal, RequestError> {
        if request.header.flag & FLAG_FORWARDED != 0 {
            check_target(&self.broker_context.state, request)?;
        }
        let Some(authorizer) = &self.authorizer else {
            let address = match request.header.flag & FLAG_FORWARDED {
                0 => connection.peer(),
                _ => access::forwarded_address(&self.broker_context.state, request)
                    .unwrap_or(connection.peer()),
            };
            return Ok(Principal::unrestricted(address));
        };
        if let Some(refused) = local.delayed_refusal.take() {
            return Err(*refused);
        }
        let principal =
            access::authenticate(authorizer, connection, &mut local.principal, request)?;
        connection.set_identified();
        Ok(principal)
    }

    /// Answers a request that was not admitted. After a failed sign-in the connection may first have
    /// to wait, and is not read meanwhile.
    #[cold]
    fn refuse(
        &self,
        connection: &Connection,
        local: &mut RemotingConnectionState,
        request: &RemotingRequestView<'_>,
        mut refused: RequestError,
        out: &mut BytesMut,
    ) {
        if std::mem::take(&mut refused.is_failed_sign_in) {
            let throttle = &self.broker_context.sign_in_throttle;
            let delay = throttle.record_failure(tokio::time::Instant::now());
            if !delay.is_zero() {
                local.delayed_refusal = Some(Box::new(refused));
                return connection.defer_request(delay);
            }
        }
        // Only producers read the additional fields.
        refused.write_send(&self.broker_context.state, request, out);
    }

    /// Decodes a request of the table of routes, and authorizes it unless its handler does.
    fn decode(
        &self,
        principal: &Principal,
        request: &RemotingRequestView<'_>,
    ) -> Result<RemotingCommand, RequestError> {
        let command = request.to_command();
        if let Some(authorizer) = &self.authorizer {
            let groups = &self.broker_context.state.metadata.groups;
            let needs = routes::needs(command.code);
            access::check(authorizer, principal, &command, needs, &|name| {
                groups.find(name).is_some()
            })?;
        }
        Ok(command)
    }
}

impl RequestDispatcher {
    /// Serves a request that does not have to wait behind a throttled send.
    fn serve(
        &self,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let _non_blocking = runtime::blocking::ForbidBlockingGuard::enter();
        let principal = &match self.admit(connection, local, &request) {
            Ok(principal) => principal,
            Err(refused) => return self.refuse(connection, local, &request, refused, out),
        };
        let (qualified, qualified_view);
        let mut request = &request;
        if !local.skips_namespace {
            let view = match namespace::qualify(&self.broker_context, connection, local, request) {
                Ok(Some(own)) => {
                    qualified = own;
                    qualified.view().map(Some)
                }
                other => other.map(|_| None),
            };
            qualified_view = match view {
                Ok(view) => view,
                Err(refused) => return self.refuse(connection, local, request, refused, out),
            };
            request = qualified_view.as_ref().unwrap_or(request);
        }
        let broker = &self.broker_context.state;
        let forwarder = &mut local.forwarder;
        if !forwarder.is_bypassed(broker) {
            match forward::intercept(broker, connection, principal, forwarder, request, out) {
                Interception::ServeLocally => {}
                Interception::Handled => return,
                Interception::SetAside(delay) => {
                    let waiting_sends = &mut local.throttled_sends;
                    return waiting_sends.defer(broker, connection, request, delay);
                }
            }
        }
        if matches!(
            request.header.code,
            code::UPDATE_CONSUMER_OFFSET | code::UNLOCK_BATCH_MQ
        ) && let Some(delay) = forwarder.hold_commit(broker)
        {
            return connection.defer_request(delay);
        }
        match request.header.code {
            code::SEND_MESSAGE | code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE => {
                send_message::send(
                    &self.broker_context.state,
                    connection,
                    principal,
                    local,
                    request,
                    out,
                )
            }
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE if !self.is_vip_channel => {
                let config = local.config.get_or_insert_with(|| broker.node.config());
                let from = (connection, &local.quota_permits);
                let served = subscription::check(broker, connection, principal, config, request)
                    .and_then(|job| quotas::serve_pull(broker, from, principal, job, out));
                if let Err(refused) = served {
                    refused.write(request, out);
                }
            }
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => {
                RemotingCommand::not_supported(request.header.code)
                    .reply_to(request)
                    .encode(out)
            }
            code::END_TRANSACTION => transaction::end_transaction(
                &self.broker_context.state,
                connection,
                principal,
                local,
                request,
                out,
            ),
            code::POP_MESSAGE | code::POP_LITE_MESSAGE => {
                pop::pop(
                    &self.broker_context.state,
                    connection,
                    principal,
                    local,
                    request,
                    out,
                );
            }
            code::ACK_MESSAGE | code::BATCH_ACK_MESSAGE | code::CHANGE_MESSAGE_INVISIBLETIME => {
                pop::change_leases(
                    &self.broker_context.state,
                    connection,
                    principal,
                    local,
                    request,
                    out,
                );
            }
            _ => match self.decode(principal, request) {
                Ok(command) => {
                    namespace::warn_if_ignored(&self.broker_context, connection, request);
                    dispatch(
                        &self.broker_context,
                        connection,
                        principal,
                        request,
                        command,
                        out,
                    );
                    match request.header.code {
                        code::HEART_BEAT => local.forwarder.renew(broker, connection),
                        code::UNREGISTER_CLIENT => {
                            local.forwarder.unregister(broker, principal, request);
                        }
                        _ => {}
                    }
                }
                Err(refused) => refused.write_send(&self.broker_context.state, request, out),
            },
        }
    }
}

impl RemotingService for RequestDispatcher {
    type ConnectionState = RemotingConnectionState;

    fn opened(&self, _connection: &Arc<Connection>) {
        self.broker_context.state.node.connection_opened();
    }

    #[inline]
    fn request(
        &self,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        if local.throttled_sends.is_idle() {
            self.serve(connection, local, request, out);
        } else {
            ThrottledSends::queue_behind(self, connection, local, request, out);
        }
    }

    #[inline]
    fn timer(&self, local: &RemotingConnectionState) -> Option<tokio::time::Instant> {
        local.throttled_sends.due_at()
    }

    fn on_timer(
        &self,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        out: &mut BytesMut,
    ) {
        throttled_sends::resume(self, connection, local, out);
    }

    fn batch_end(
        &self,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        out: &mut BytesMut,
    ) {
        send_message::finish(&self.broker_context, connection, local, out);
        local.config = None;
        local.topics = None;
        local.put_buffers.release_large();
    }

    fn closed(&self, connection: &Arc<Connection>, _local: &mut RemotingConnectionState) {
        client_manage::connection_closed(&self.broker_context.state, connection.id());
    }
}

/// Least number of bytes that a request counts while it is being served, even if its frame is
/// shorter.
const MIN_REQUEST_WEIGHT: usize = 2 * 1024;
/// What an ext field takes in a decoded request besides its name and its value.
const EXT_FIELD_BYTES: usize = 128;
/// Pause of a connection while there is no room for its next request.
const BACKPRESSURE_PAUSE: Duration = Duration::from_millis(5);

fn is_send(request: i32) -> bool {
    matches!(
        request,
        code::SEND_MESSAGE | code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE
    )
}

fn dispatch(
    context: &Arc<BrokerContext>,
    connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingRequestView<'_>,
    command: RemotingCommand,
    out: &mut BytesMut,
) {
    let broker = &context.state;
    broker.node.metrics.requests.count(request.header.code);
    let Some(route) = RequestDispatchEntry::of(request.header.code) else {
        let unknown = RemotingCommand::not_supported(request.header.code).reply_to(request);
        return respond_inline(&unknown, out);
    };
    if let Err(refused) = route.check(broker) {
        return refused.write(request, out);
    }
    let level = route.waits_for_durable_metadata.then(|| {
        if route.master_only {
            MetadataAckLevel::Durable(broker.log_end())
        } else {
            // A heartbeat must not wait for a slave, and the next one creates again what was lost.
            MetadataAckLevel::Appended
        }
    });
    let translate = namespace::response_translator(request);
    match route.handler {
        RequestCodeHandler::Inline(serve) => {
            let response = translate(serve(broker, &command));
            let reply = reply_to(request, within_budget(&broker.node.memory, route, response));
            respond_after_metadata(broker, connection, request, reply, level, out);
        }
        RequestCodeHandler::Client(serve) => {
            let response = translate(serve(broker, connection, principal, &command));
            let reply = reply_to(request, response);
            respond_after_metadata(broker, connection, request, reply, level, out);
        }
        RequestCodeHandler::Blocking(serve) => {
            let state = Arc::clone(broker);
            serve_blocking(broker, connection, route, request, command, out, move |r| {
                translate(serve(&state, r))
            });
        }
        RequestCodeHandler::Authorizing(serve) => {
            let state = Arc::clone(broker);
            let principal = principal.clone();
            serve_blocking(broker, connection, route, request, command, out, move |r| {
                translate(serve(&state, &principal, r))
            });
        }
        RequestCodeHandler::Subscribing(serve) => {
            broker.clients.connections.insert(connection);
            let state = Arc::clone(broker);
            let principal = principal.clone();
            let id = connection.id();
            serve_blocking(broker, connection, route, request, command, out, move |r| {
                translate(serve(&state, id, &principal, r))
            });
        }
        RequestCodeHandler::Commanding(serve) => {
            let context = Arc::clone(context);
            serve_blocking(broker, connection, route, request, command, out, move |r| {
                translate(serve(&context, r))
            });
        }
        RequestCodeHandler::Relay(ask) => {
            let Some(in_flight) = reserve_memory(&broker.node.memory, route, request, &command)
            else {
                return busy().write(request, out);
            };
            let state = Arc::clone(broker);
            let asking = Arc::clone(connection);
            let principal = match command.code {
                code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2 => {
                    access::signer(broker, connection, principal, request)
                }
                _ => principal.clone(),
            };
            let target = request.reply_key();
            runtime::task::spawn(async move {
                let _in_flight = in_flight;
                let answer = translate(ask(state, principal, command).await);
                asking.send(&reply_to(&target, answer));
            });
        }
    }
}

fn reply_to(
    request: &impl RequestCorrelationFields,
    response: RequestHandlerResult,
) -> RemotingCommand {
    response
        .unwrap_or_else(RemotingCommand::from)
        .reply_to(request)
}

/// Appends a response to the connection's output. A oneway request gets none.
fn respond_inline(reply: &RemotingCommand, out: &mut BytesMut) {
    if !reply.is_oneway() {
        reply.encode(out);
    }
}

/// Sends a successful response only when its changes have reached `level`, and the name servers
/// know them. All other responses are sent at once.
fn respond_after_metadata(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    request: &RemotingRequestView<'_>,
    reply: RemotingCommand,
    level: Option<MetadataAckLevel>,
    out: &mut BytesMut,
) {
    let Some(level) = level.filter(|_| reply.code == response_code::SUCCESS) else {
        return respond_inline(&reply, out);
    };
    let must_be_durable = matches!(level, MetadataAckLevel::Durable(_));
    if !must_be_durable && broker.is_metadata_published() {
        return respond_inline(&reply, out);
    }
    let target = request.reply_key();
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    runtime::task::spawn(async move {
        match broker.publish_metadata(level).await {
            Err(error) if must_be_durable => connection.send(&reply_to(&target, Err(error.into()))),
            _ => connection.send(&reply),
        };
    });
}

/// Serves a request on a thread that may block.
fn serve_blocking(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    route: &'static RequestDispatchEntry,
    request: &RemotingRequestView<'_>,
    command: RemotingCommand,
    out: &mut BytesMut,
    serve: impl FnOnce(&RemotingCommand) -> RequestHandlerResult + Send + 'static,
) {
    let Some(in_flight) = reserve_memory(&broker.node.memory, route, request, &command) else {
        return busy().write(request, out);
    };
    let asking = Arc::clone(connection);
    let memory = broker.node.memory.clone();
    let refusal_policy = RefusalPolicy::of_connection(broker, connection, request);
    let taken = broker.pools.admin_requests.run(move || {
        let _in_flight = in_flight;
        let response = within_budget(&memory, route, serve(&command));
        let reply = reply_to(&command, response);
        if refusal_policy.sends(&reply) {
            asking.send(&reply);
        }
    });
    if !taken {
        busy().write(request, out);
    }
}

/// Reserves memory for a request that is not served on its connection's task. Returns `None` if
/// there is no room. It may wait for long, so it takes only the spare half of a pool.
fn reserve_memory(
    memory: &MemoryBudget,
    route: &RequestDispatchEntry,
    request: &RemotingRequestView<'_>,
    command: &RemotingCommand,
) -> Option<MemoryReservation> {
    let fields = EXT_FIELD_BYTES * command.ext_fields.len();
    let weight = (request.frame_len + fields).max(MIN_REQUEST_WEIGHT);
    memory.requests.try_reserve_spare(weight).or_else(|| {
        if route.may_use_reserve() {
            memory.request_overflow.try_reserve(weight)
        } else {
            memory.request_overflow.try_reserve_spare(weight)
        }
    })
}

/// Replaces a large response for which there is no room. Only requests that change nothing have
/// such responses, so the client can ask again.
fn within_budget(
    memory: &MemoryBudget,
    route: &RequestDispatchEntry,
    response: RequestHandlerResult,
) -> RequestHandlerResult {
    let response = response?;
    let bytes = response.body.len();
    // The connection counts the response when it gets it.
    let has_room = || memory.responses.try_reserve(bytes).is_some();
    if bytes <= LARGE_BYTES || route.may_use_reserve() || has_room() {
        Ok(response)
    } else {
        Err(busy())
    }
}
