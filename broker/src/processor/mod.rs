//! Dispatches each request to the function that serves it. Sends and pulls are matched in this
//! module. All other requests are looked up in the table in `routes.rs`.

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
mod queue_load;
mod queue_rows;
mod recall;
mod relay;
mod reply;
mod reset_offset;
mod routes;
mod runtime_info;
mod send_back;
mod send_message;
mod settings_size;
mod slave_sync;
mod throttled_sends;
mod topics;
mod transaction;
mod unread;
mod users;

use std::sync::{Arc, Weak};
use std::time::Duration;

use ::config::broker::BrokerConfig;
use broker_core::BrokerState;
use broker_core::ack::PendingSendAck;
use broker_core::metadata::topic::TopicTable;
use broker_core::quota::ConnectionQuotaPermits;
use broker_core::state::MetadataAckLevel;
use bytes::BytesMut;
use memory::{DECODING_RETRY_DELAY, DecodeReservation, MemoryReservation, SMALL_BYTES};
use protocol::command::RequestCorrelationFields;
use protocol::{RemotingCommand, json, request_code as code, response_code};
use remoting::Connection;
use remoting::server::{RemotingRequestView, RemotingService};
use runtime::blocking::forbid_blocking;

use self::forward::Interception;
use self::handler::{RequestError, RequestHandlerResult};
pub(crate) use self::routes::is_server_request;
pub use self::routes::{NOT_SERVED, SERVED_DIRECTLY, served};
use self::routes::{RequestCodeHandler, RequestDispatchEntry};
use self::send_back::RefusalPolicy;
use self::throttled_sends::ThrottledSends;
use crate::authorization::{Authorizer, Principal};
use crate::connection_shares::ConnectionClaim;
use crate::context::BrokerContext;
use crate::forward::{ClientForwarder, FLAG_FORWARDED, check_target};
use crate::pop::send_back::{retry_quota, wait_for_retry_quota};
use crate::pop::waiting_send_backs::{SendBackKey, WaitingSendBack};
use crate::pull::quotas;
use crate::pull::subscription;
use crate::request_error::busy;
use crate::send::backlog_shares::ConnectionPacing;
use crate::send::put::PutMessageBuffers;

impl RequestError {
    /// Writes this error as the response to `request`.
    fn write(self, request: &RemotingRequestView<'_>, out: &mut BytesMut) {
        refuse_inline(self.into(), request, out);
    }

    /// Writes this error as the response to a send. Java's producers read `MSG_REGION` and
    /// `TRACE_ON` even from an error response.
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

/// Appends a refusal to the connection's output, unless the request's `RefusalPolicy` suppresses
/// it.
fn refuse_inline(refusal: RemotingCommand, request: &RemotingRequestView<'_>, out: &mut BytesMut) {
    if RefusalPolicy::of(request).sends(&refusal) {
        respond_inline(&refusal.reply_to(request), out);
    }
}

/// The state of one connection's task. It is reused between requests, to avoid allocations.
#[derive(Default)]
pub struct RemotingConnectionState {
    config: Option<Arc<BrokerConfig>>,
    topics: Option<Arc<TopicTable>>,
    put_buffers: PutMessageBuffers,
    pending_acks: Vec<PendingSendAck>,
    /// Whether `acks_awaiting_topic_route` or `lease_changes` has entries.
    has_deferred_responses: bool,
    /// The send responses that must also wait until the name servers know the message's topic.
    acks_awaiting_topic_route: Vec<send_message::AckAwaitingRoute>,
    /// The memory of such a response that did not fit into its user's share. While that response
    /// waits, the connection's further sends are refused.
    excess_route_wait_memory: Weak<MemoryReservation>,
    lease_changes: pop::PendingPopLeaseChanges,
    /// Whether this connection has appended messages that have not been written to the CommitLog
    /// yet. [`store::MessageStore::drive`] writes them.
    needs_commit_log_write: bool,
    /// The sender of the last request, if access control is on.
    principal: Option<Principal>,
    connection_claim: ConnectionClaim,
    /// The error for a request whose sign-in has failed. The response to such a request is delayed,
    /// and the error is kept here during the delay.
    delayed_refusal: Option<Box<RequestError>>,
    /// Whether to skip the search for a namespace in sends and pulls. This is set after the
    /// connection's first request if `enableNamespaceV2` is off.
    skips_namespace: bool,
    quota_permits: ConnectionQuotaPermits,
    throttled_sends: ThrottledSends,
    pacing: ConnectionPacing,
    queue_load: Option<Arc<queue_load::QueueLoad>>,
    forwarder: ClientForwarder,
}

/// Dispatches the requests that arrive on one listening port of the broker.
pub struct RequestDispatcher {
    /// The broker that this port serves.
    pub(crate) broker_context: Arc<BrokerContext>,
    /// Decides who may send which request, if access control is on.
    pub(crate) authorizer: Option<Authorizer>,
    /// Whether this is the VIP channel, whose port number is two below the main port. The VIP
    /// channel serves all requests except pulls.
    pub(crate) is_vip_channel: bool,
}

impl RequestDispatcher {
    /// Authenticates the sender of a request. Without access control, every sender is admitted as
    /// an unrestricted principal.
    ///
    /// Also refuses a forwarded request that was meant for another broker group.
    #[inline]
    fn authenticate_sender(
        &self,
        connection: &Connection,
        local: &mut RemotingConnectionState,
        request: &RemotingRequestView<'_>,
    ) -> Result<Principal, RequestError> {
        let is_forwarded = request.header.flag & FLAG_FORWARDED != 0;
        if is_forwarded {
            check_target(&self.broker_context.state, request)?;
        }

        let Some(authorizer) = &self.authorizer else {
            // For a forwarded request, use the address of the original client instead of that of
            // the forwarding broker.
            let address = if is_forwarded {
                access::forwarded_address(&self.broker_context.state, request)
                    .unwrap_or(connection.peer())
            } else {
                connection.peer()
            };
            return Ok(Principal::unrestricted(address));
        };

        // When a sign-in fails, the error is saved and the request is deferred for a while. If this
        // is such a request coming back, refuse it now with the saved error.
        if let Some(error) = local.delayed_refusal.take() {
            return Err(*error);
        }
        let principal =
            access::authenticate(authorizer, connection, &mut local.principal, request)?;

        // Count the connection toward its user's share of connections. If it does not fit into that
        // share but is already protected from eviction, for example by a broker's certificate, it
        // would bypass the share. `protect` then returns false, and the connection is closed.
        let shares = &self.broker_context.connection_shares;
        if !shares.protect(connection, &principal, &mut local.connection_claim) {
            connection.close();
            return Err(busy());
        }

        // From now on, the connection uses its user's memory budget.
        if let Some(memory) = principal.user_memory(&self.broker_context.state) {
            connection.set_user_memory(memory);
        }
        Ok(principal)
    }

    /// Responds to a request that the broker has refused. If the reason is a failed sign-in, the
    /// response may be delayed. The broker does not read from the connection during that delay.
    #[cold]
    fn refuse(
        &self,
        connection: &Connection,
        local: &mut RemotingConnectionState,
        request: &RemotingRequestView<'_>,
        mut error: RequestError,
        out: &mut BytesMut,
    ) {
        if std::mem::take(&mut error.is_failed_sign_in) {
            let throttle = &self.broker_context.sign_in_throttle;
            let delay = throttle.record_failure(tokio::time::Instant::now());
            if !delay.is_zero() {
                local.delayed_refusal = Some(Box::new(error));
                return connection.defer_request(delay);
            }
        }

        // The refused request may be a send, so always use the response format for sends. Clients
        // ignore its additional fields in the response to any other request.
        error.write_send(&self.broker_context.state, request, out);
    }

    /// Decodes a request that is listed in the table of routes. Also authorizes the request, unless
    /// its handler does that.
    fn decode(
        &self,
        principal: &Principal,
        request: &RemotingRequestView<'_>,
    ) -> Result<RemotingCommand, RequestError> {
        let command = request.to_command();
        command.check_list_fields()?;
        if let Some(authorizer) = &self.authorizer {
            let broker = &self.broker_context.state;
            let needs = routes::needs(command.code);
            access::check(broker, authorizer, principal, &command, needs)?;
        }
        Ok(command)
    }
}

impl RequestDispatcher {
    /// Authenticates a request and applies its namespace. Then serves the request on this broker,
    /// unless it has to be forwarded to the master or deferred.
    ///
    /// `local` is the state that belongs to `connection` alone. An immediate response is written to
    /// `out`.
    ///
    /// This method is not called for a request that has to wait for an earlier throttled send of
    /// the same connection. The caller queues such a request instead.
    fn serve(
        &self,
        connection: &Arc<Connection>,
        local: &mut RemotingConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let _non_blocking = runtime::blocking::ForbidBlockingGuard::enter();
        let principal = &match self.authenticate_sender(connection, local, &request) {
            Ok(principal) => principal,
            Err(error) => return self.refuse(connection, local, &request, error, out),
        };

        // Each of the following steps may decode the body, so reserve the memory for that first.
        let _decoding_memory;
        if may_have_json_body(&request) {
            let memory = principal.memory(&self.broker_context.state);
            let decoding_bytes = json::decoding_bytes(request.body);
            match memory.try_reserve_for_decoding(decoding_bytes) {
                Some(reservation) => _decoding_memory = reservation,
                None => return connection.defer_request(DECODING_RETRY_DELAY),
            }
        }

        // If the request has a namespace, make a copy in which the topic and group names are
        // qualified with that namespace. From here on, `request` refers to the copy. The copy and
        // its view are declared outside the `if`, because `request` borrows them.
        let qualified;
        let qualified_view;
        let mut request = &request;
        if !local.skips_namespace {
            qualified = match namespace::qualify(&self.broker_context, connection, local, request) {
                Ok(qualified) => qualified,
                Err(error) => return self.refuse(connection, local, request, error, out),
            };
            if let Some(qualified) = &qualified {
                qualified_view = match qualified.view() {
                    Ok(view) => view,
                    Err(error) => return self.refuse(connection, local, request, error, out),
                };
                request = &qualified_view;
            }
        }

        // A broker that is not the master may have to forward or defer the request.
        let broker = &self.broker_context.state;
        let forwarder = &mut local.forwarder;
        if !forwarder.serves_everything_locally(broker) {
            match forward::intercept(broker, connection, principal, forwarder, request, out) {
                Interception::ServeLocally => {}
                Interception::Handled => return,
                Interception::RetryOnewaySendAfter(delay) => {
                    let waiting_sends = &mut local.throttled_sends;
                    return waiting_sends.defer(connection, request, delay);
                }
            }
        }

        // While a master hands over its role, a new offset commit or unlock would be lost, because
        // the master has already logged its final consumer offsets and queue locks. So defer such a
        // request until there is a new master. Outside a handover, the delay is `None`.
        let is_commit_or_unlock = matches!(
            request.header.code,
            code::UPDATE_CONSUMER_OFFSET | code::UNLOCK_BATCH_MQ
        );
        if is_commit_or_unlock && let Some(delay) = forwarder.commit_delay_during_transfer(broker) {
            return connection.defer_request(delay);
        }

        self.serve_locally(connection, principal, local, request, out);
    }

    /// Passes an authenticated request to the handler for its request code. The frequent codes are
    /// matched here, and all other codes are looked up in the table of routes.
    #[inline]
    fn serve_locally(
        &self,
        connection: &Arc<Connection>,
        principal: &Principal,
        local: &mut RemotingConnectionState,
        request: &RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let broker = &self.broker_context.state;
        match request.header.code {
            code::SEND_MESSAGE | code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE => {
                send_message::send(broker, connection, principal, local, request, out);
            }
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE if !self.is_vip_channel => {
                let config = local.config.get_or_insert_with(|| broker.node.config());
                let connection_and_permits = (connection, &local.quota_permits);
                let result = subscription::check(broker, connection, principal, config, request)
                    .and_then(|pull| {
                        quotas::serve_pull(broker, connection_and_permits, principal, pull, out)
                    });

                // A pull that has failed only because its queue is cold is deferred until the queue
                // is loaded.
                if let Err(error) = result
                    && let Err(refusal) =
                        queue_load::defer_if_cold(broker, connection, principal, local, error)
                {
                    refusal.write(request, out);
                }
            }
            // As in Apache's broker, the VIP port (`listenPort - 2`) serves no pulls.
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => {
                RemotingCommand::not_supported(request.header.code)
                    .reply_to(request)
                    .encode(out);
            }
            code::END_TRANSACTION => {
                transaction::end_transaction(broker, connection, principal, local, request, out);
            }
            code::POP_MESSAGE | code::POP_LITE_MESSAGE => {
                pop::pop(broker, connection, principal, local, request, out);
            }
            code::ACK_MESSAGE | code::BATCH_ACK_MESSAGE | code::CHANGE_MESSAGE_INVISIBLETIME => {
                pop::change_leases(broker, connection, principal, local, request, out);
            }
            _ => self.serve_from_table(connection, principal, local, request, out),
        }
    }

    /// Decodes, authorizes and serves a request through the table in `routes.rs`.
    #[inline]
    fn serve_from_table(
        &self,
        connection: &Arc<Connection>,
        principal: &Principal,
        local: &mut RemotingConnectionState,
        request: &RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let context = &self.broker_context;
        let broker = &context.state;

        // Slow down an ordinary user whose requests write to the audit log too fast.
        if let Some(user) = principal.ordinary_user()
            && let Some(delay) =
                access::audit_delay(broker, user, routes::needs(request.header.code))
        {
            return connection.defer_request(delay);
        }

        if request.header.code == code::UNREGISTER_CLIENT
            && !local.forwarder.has_room_to_unregister()
        {
            return connection.defer_request(BACKPRESSURE_PAUSE);
        }

        let command = match self.decode(principal, request) {
            Ok(command) => command,
            Err(error) => return error.write_send(broker, request, out),
        };

        namespace::warn_if_ignored(context, connection, request);
        dispatch(context, connection, principal, request, command, out);

        // If this client's requests are forwarded to the master, the master must also learn when
        // the client registers or unregisters.
        match request.header.code {
            code::HEART_BEAT => local.forwarder.renew(broker, connection),
            code::UNREGISTER_CLIENT => {
                local.forwarder.unregister(broker, principal, request);
            }
            _ => {}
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
            ThrottledSends::queue_or_serve(self, connection, local, request, out);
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

/// The minimum number of bytes that is reserved for a request while it is served, even if its frame
/// is shorter.
const MIN_REQUEST_WEIGHT: usize = 2 * 1024;
/// The memory that an ext field takes in a decoded request, in addition to its name and value.
const EXT_FIELD_BYTES: usize = 128;
/// A response of up to this size is always sent, because refusing it would save little memory.
const SHORT_RESPONSE_BYTES: usize = 1024;
/// How long a connection pauses when there is no memory for its next request.
const BACKPRESSURE_PAUSE: Duration = Duration::from_millis(5);

fn is_send(request_code: i32) -> bool {
    matches!(
        request_code,
        code::SEND_MESSAGE | code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE
    )
}

/// Whether a request has a body that may be decoded as JSON, which is true of every body except a
/// message body.
#[inline]
fn may_have_json_body(request: &RemotingRequestView<'_>) -> bool {
    let request_code = request.header.code;
    !request.body.is_empty()
        && !is_send(request_code)
        && !matches!(
            request_code,
            code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2
        )
}

/// Serves a decoded request with the handler for the request's code. Depending on its kind, the
/// handler runs on the connection's task, on a thread that may block, or on a new task.
///
/// `command` is the decoded form of `request`. An immediate response is written to `out`.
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
        let unsupported = RemotingCommand::not_supported(request.header.code).reply_to(request);
        return respond_inline(&unsupported, out);
    };
    if let Err(error) = route.check_master_only(broker) {
        return error.write(request, out);
    }

    // If the request changes metadata, `ack_level` says how safely the change must be stored before
    // the response is sent.
    let ack_level = metadata_ack_level(broker, route);

    // `strip_namespace` removes the client's namespace from the names in a response.
    let strip_namespace = namespace::response_translator(request);

    let sender = (connection, principal);
    match route.handler {
        RequestCodeHandler::Inline(serve) => {
            let response = strip_namespace(serve(broker, &command));
            let reply = reply_to(request, within_budget(connection, route, response));
            respond_after_metadata(broker, sender, request, reply, ack_level, out);
        }
        RequestCodeHandler::InlineWithConnection(serve) => {
            let response = strip_namespace(serve(broker, connection, principal, &command));
            let reply = reply_to(request, response);
            respond_after_metadata(broker, sender, request, reply, ack_level, out);
        }
        RequestCodeHandler::Blocking(serve) => {
            let state = Arc::clone(broker);
            serve_blocking(context, sender, route, request, command, out, move |r| {
                strip_namespace(serve(&state, r))
            });
        }
        // Such a handler runs inline unless it may need the disk. The next arm handles that case.
        RequestCodeHandler::InlineUnlessCold(serve)
            if !consumer_manage::may_read_offsets_from_disk(broker, &command) =>
        {
            let response = strip_namespace(serve(broker, principal, &command));
            respond_inline(&reply_to(request, response), out);
        }
        RequestCodeHandler::BlockingWithPrincipal(serve)
        | RequestCodeHandler::InlineUnlessCold(serve) => {
            let state = Arc::clone(broker);
            let principal = principal.clone();
            serve_blocking(context, sender, route, request, command, out, move |r| {
                strip_namespace(serve(&state, &principal, r))
            });
        }
        RequestCodeHandler::BlockingWithConnectionId(serve) => {
            // Register the connection, so that the broker can send notifications over it.
            broker.clients.connections.insert(connection);
            let state = Arc::clone(broker);
            let principal = principal.clone();
            let connection_id = connection.id();
            serve_blocking(context, sender, route, request, command, out, move |r| {
                strip_namespace(serve(&state, connection_id, &principal, r))
            });
        }
        RequestCodeHandler::BlockingWithContext(serve) => {
            let owned_context = Arc::clone(context);
            serve_blocking(context, sender, route, request, command, out, move |r| {
                strip_namespace(serve(&owned_context, r))
            });
        }
        RequestCodeHandler::OnOwnTask(serve_async) => {
            let Some(reservation) = reserve_memory(context, principal, route, request, &command)
            else {
                return busy().write(request, out);
            };

            let state = Arc::clone(broker);
            let client_connection = Arc::clone(connection);
            let time_share = principal.memory(broker).time_share;

            // A reply message (in request-reply messaging) may be forwarded to another master. That
            // master may require a user even while this broker does not. So for a reply message,
            // find the user who signed the request.
            let principal = match command.code {
                code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2 => {
                    access::forwarding_principal(broker, connection, principal, request)
                }
                _ => principal.clone(),
            };
            let reply_key = request.reply_key();

            broker.event_loop.spawn_in_share(time_share, async move {
                let serving = forbid_blocking(serve_async(state, principal, command));
                let response = strip_namespace(serving.await);
                drop(reservation);
                let result = within_budget(&client_connection, route, response);
                client_connection.send(&reply_to(&reply_key, result));
            });
        }
    }
}

/// Returns how durably a request's changes to metadata, such as topics and groups, must be stored
/// before the response is sent. Returns `None` if the response does not have to wait.
fn metadata_ack_level(
    broker: &BrokerState,
    route: &RequestDispatchEntry,
) -> Option<MetadataAckLevel> {
    if !route.waits_for_durable_metadata {
        None
    } else if route.master_only {
        Some(MetadataAckLevel::Durable(broker.log_end()))
    } else {
        // Only a heartbeat gets here, and a heartbeat must not wait for a slave. If the topics and
        // groups that it has created are lost, the next heartbeat creates them again.
        Some(MetadataAckLevel::Appended)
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

/// Sends `reply`, the reply to a request that may have changed metadata such as topics or groups.
///
/// Changes are *published* once they are stored as safely as `level` demands and the name servers
/// know them. If `level` is set, a successful `reply` waits until the changes are published. Every
/// other reply is sent immediately.
fn respond_after_metadata(
    broker: &Arc<BrokerState>,
    (connection, principal): (&Arc<Connection>, &Principal),
    request: &RemotingRequestView<'_>,
    reply: RemotingCommand,
    level: Option<MetadataAckLevel>,
    out: &mut BytesMut,
) {
    let level = match level {
        Some(level) if reply.code == response_code::SUCCESS => level,
        _ => return respond_inline(&reply, out),
    };

    // Only the `Durable` level waits for a flush and for replication. At the other level, the
    // changes may be published already.
    let must_be_durable = matches!(level, MetadataAckLevel::Durable(_));
    if !must_be_durable && broker.is_metadata_published() {
        return respond_inline(&reply, out);
    }

    let reply_key = request.reply_key();
    let user = principal.user_name().cloned();
    let time_share = principal.memory(broker).time_share;
    let state = Arc::clone(broker);
    let connection = Arc::clone(connection);
    broker.event_loop.spawn_in_share(time_share, async move {
        // If publishing fails, the client gets an error only if the changes had to be durable.
        // Otherwise it still gets the successful reply.
        match state.publish_metadata_for(user.as_ref(), level).await {
            Err(error) if must_be_durable => {
                connection.send(&reply_to(&reply_key, Err(error.into())))
            }
            _ => connection.send(&reply),
        };
    });
}

/// Serves a request on a thread that may block. Responds with a "busy" error if there is no memory
/// for the request, or if the thread pool rejects the request.
///
/// A request that sends a message back (CONSUMER_SEND_MSG_BACK) first waits for its user's quota,
/// and is never refused because of that quota.
fn serve_blocking(
    context: &BrokerContext,
    (connection, principal): (&Arc<Connection>, &Principal),
    route: &'static RequestDispatchEntry,
    request: &RemotingRequestView<'_>,
    command: RemotingCommand,
    out: &mut BytesMut,
    serve: impl FnOnce(&RemotingCommand) -> RequestHandlerResult + Send + 'static,
) {
    let broker = &context.state;
    let waits_for_quota =
        command.code == code::CONSUMER_SEND_MSG_BACK && retry_quota(principal).is_some();
    let refusal_policy = RefusalPolicy::of_connection(broker, connection, request);
    let mut refuse_as_busy = || {
        let refusal = reply_to(request, Err(busy()));
        if refusal_policy.sends(&refusal) {
            respond_inline(&refusal, out);
        }
    };

    let Some(reservation) = reserve_memory(context, principal, route, request, &command) else {
        // If the request is a send-back, earlier send-backs that wait for the quota may be holding
        // the memory. So retry the request later instead of refusing it. Do this only for a small
        // request: a genuine send-back is small, and a large request might never fit.
        let is_small = request.body.is_empty() && request.frame_len <= SMALL_BYTES;
        if waits_for_quota && is_small {
            return connection.defer_request(BACKPRESSURE_PAUSE);
        }
        return refuse_as_busy();
    };

    // Only a send-back that waits for a quota gets a key. `job` takes `command`, so build the key
    // first.
    let send_back_key =
        waits_for_quota.then(|| SendBackKey::new(connection.id(), principal.user_name(), &command));

    // `job` serves the request and sends the reply. It runs on a pool thread.
    let client_connection = Arc::clone(connection);
    let job = move || {
        let response = within_budget(&client_connection, route, serve(&command));
        drop(reservation);
        let reply = reply_to(&command, response);
        if refusal_policy.sends(&reply) {
            client_connection.send(&reply);
        }
    };

    // A request that does not wait for a quota goes straight to a thread pool.
    let Some(send_back_key) = send_back_key else {
        let pool = if route.is_table_scan {
            &broker.pools.table_scans
        } else {
            &broker.pools.admin_requests
        };
        if !pool.run_for(principal.user_name(), job) {
            refuse_as_busy();
        }
        return;
    };

    // This is a send-back that must wait for its user's quota. If it is refused later, `out` is no
    // longer available, so `refuse` responds on the connection.
    let refused_connection = Arc::clone(connection);
    let reply_key = request.reply_key();
    let refuse = move || {
        let refusal = reply_to(&reply_key, Err(busy()));
        if refusal_policy.sends(&refusal) {
            refused_connection.send(&refusal);
        }
    };
    let send_back = WaitingSendBack {
        serve: Box::new(job),
        refuse: Box::new(refuse),
    };
    serve_within_retry_quota(context, connection, principal, send_back_key, send_back);
}

/// Serves a send-back once its user's quota allows it. If the request repeats a send-back that is
/// still waiting, the new request replaces the waiting one, which is refused.
fn serve_within_retry_quota(
    context: &BrokerContext,
    connection: &Arc<Connection>,
    principal: &Principal,
    key: SendBackKey,
    send_back: WaitingSendBack,
) {
    // If this send-back replaces a waiting one, the earlier request's task will serve it, so no new
    // task is needed.
    if let Some(replaced) = context.waiting_send_backs.insert(key.clone(), send_back) {
        return (replaced.refuse)();
    }

    let waiting_send_backs = context.waiting_send_backs.clone();
    let broker = Arc::clone(&context.state);
    let connection = Arc::clone(connection);
    let principal = principal.clone();
    let event_loop = &context.state.event_loop;
    event_loop.spawn_in_share(principal.memory(&broker).time_share, async move {
        let turn = wait_for_retry_quota(&broker, &principal, || connection.is_open()).await;
        let Some(WaitingSendBack { serve, refuse }) = waiting_send_backs.take(&key) else {
            return;
        };

        // If the connection has closed, the consumer gets no response and so keeps the message to
        // retry it itself. The broker then need not store a copy for the retry.
        if !connection.is_open() {
            return;
        }

        // The job holds `turn`, so that the next send-back waits until this one is served.
        let pool = &broker.pools.admin_requests;
        if !pool.run_with_permit(principal.user_name(), turn, serve) {
            refuse();
        }
    });
}

/// Reserves memory for a request that is not served on its connection's task. Returns `None` if
/// there is no room.
///
/// Such a request may wait for a long time, so it may fill the request pool only up to half of its
/// limit. If there is no room in that half, the request may fill the overflow pool up to half of
/// its limit. Requests of administrators and other brokers may use all of the overflow pool. A user
/// who is not an administrator is also limited to its share of the memory.
///
/// Release the memory before sending the response. Otherwise the client's next request may arrive
/// first, and find no room.
fn reserve_memory(
    context: &BrokerContext,
    principal: &Principal,
    route: &RequestDispatchEntry,
    request: &RemotingRequestView<'_>,
    command: &RemotingCommand,
) -> Option<(MemoryReservation, DecodeReservation)> {
    let ext_field_bytes = EXT_FIELD_BYTES * command.ext_fields.len();
    let weight = (request.frame_len + ext_field_bytes).max(MIN_REQUEST_WEIGHT);

    // The handler decodes the body, and may keep the decoded form while it waits.
    let decoded_bytes = if may_have_json_body(request) {
        json::decoding_bytes(request.body)
    } else {
        0
    };

    let memory = principal.memory(&context.state);
    let frame_memory = memory.requests.try_reserve_spare(weight).or_else(|| {
        if route.may_use_reserve() {
            memory.request_overflow.try_reserve(weight)
        } else {
            memory.request_overflow.try_reserve_spare(weight)
        }
    })?;

    let decoded_memory = memory.try_reserve_decoded(decoded_bytes)?;
    Some((frame_memory, decoded_memory))
}

/// Replaces a long response with a "busy" error if there is no memory for it. Only requests that
/// can safely be repeated have long responses.
fn within_budget(
    connection: &Connection,
    route: &RequestDispatchEntry,
    response: RequestHandlerResult,
) -> RequestHandlerResult {
    let response = response?;
    let bytes = response.payload_bytes();
    if bytes <= SHORT_RESPONSE_BYTES || route.may_use_reserve() {
        return Ok(response);
    }

    // A connection may have up to `SMALL_BYTES` of unsent output without using the budget.
    let is_free = bytes + connection.unsent_bytes() <= SMALL_BYTES;

    // The reservation only tests whether there is room, and is released at once. The connection
    // reserves the memory for the response when it sends the response.
    let has_room = || connection.memory().responses.try_reserve(bytes).is_some();
    if is_free || has_room() {
        Ok(response)
    } else {
        Err(busy())
    }
}
