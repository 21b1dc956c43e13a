//! Forwards or holds the requests of a remoting client while this broker is not the master. The
//! rules are in [`crate::forward`].

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::node::role::ReplicaRole;
use bytes::BytesMut;
use memory::{MemoryBudget, MemoryReservation, SMALL_BYTES};
use protocol::header::{ChangeInvisibleTimeResponseHeader, PopMessageResponseHeader};
use protocol::message::pull_sys_flag;
use protocol::pull::PullHeader;
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;

use super::handler::RequestError;
use super::routes::RequestDispatchEntry;
use super::send_back::RefusalPolicy;
use super::{
    BACKPRESSURE_PAUSE, MIN_REQUEST_WEIGHT, access, is_send, namespace, pop, respond_inline,
};
use crate::authorization::Principal;
use crate::forward::{
    ClientForwarder, FLAG_FORWARDED, ForwardDecision, ForwardPolicy, ForwardedRequestOrigin,
    MASTER_TERM, MasterLink, MasterRequestHandler, is_poll,
};
use crate::pull::subscription;
use crate::request_error::busy;

/// How long this broker waits for a client to respond to a request that it relays from the master.
/// The master uses the same timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

impl ForwardedRequestOrigin for Arc<Connection> {
    fn id(&self) -> u64 {
        Connection::id(self)
    }

    fn memory(&self) -> &MemoryBudget {
        Connection::memory(self)
    }

    fn request_handler(&self) -> MasterRequestHandler {
        let client = Arc::clone(self);
        Box::new(move |master, request| {
            let is_notice = matches!(
                request.code,
                code::NOTIFY_CONSUMER_IDS_CHANGED | code::NOTIFY_UNSUBSCRIBE_LITE
            );
            if is_notice {
                client.notify(request);
            } else if client.is_congested() {
                // The client's connection is congested, so reject the master's request. That is
                // safe for a transaction check, because the master repeats the check later.
                master.send(&RemotingCommand::from(busy()).reply_to(&request));
            } else if request.is_oneway() {
                client.oneway(request);
            } else {
                let client = Arc::clone(&client);
                let master = Arc::clone(master);
                runtime::task::spawn(async move {
                    if let Ok(response) = client.invoke(request.clone(), CLIENT_TIMEOUT).await {
                        master.send(&response.reply_to(&request));
                    }
                });
            }
        })
    }
}

/// The outcome of [`intercept`] for a request.
pub(super) enum Interception {
    /// This broker must serve the request.
    ServeLocally,
    /// The request was forwarded, deferred or rejected, so there is nothing left to do.
    Handled,
    /// The request is a oneway send, which must be set aside and retried after this delay.
    RetryOnewaySendAfter(Duration),
}

/// Handles a request on a broker that may not be the master. The request is forwarded to the
/// master, held for another attempt, refused, or left for this broker to serve. A refusal is
/// written to `out`.
///
/// The result tells the caller what remains to be done with the request.
#[cold]
pub(super) fn intercept(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    forwarder: &mut ClientForwarder,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) -> Interception {
    let Some(policy) = policy(broker, request) else {
        return Interception::ServeLocally;
    };

    // A request that another broker has forwarded carries the term in which the sender believes
    // this broker to be the master.
    let header = &request.header;
    let sender_term = if header.flag & FLAG_FORWARDED != 0 {
        header.ext_get(MASTER_TERM).and_then(|t| t.parse().ok())
    } else {
        None
    };
    let mut decision = forwarder.decide(broker, connection, policy, sender_term);

    // Check the client's permission before forwarding a change of a pop lease, such as an
    // acknowledgement. An Apache master would check only the permissions of this broker, not those
    // of the client. Lease changes are the only requests with the policy `AlsoWithFixedRoles`, so
    // that policy identifies them.
    let is_lease_change = policy == ForwardPolicy::AlsoWithFixedRoles;
    if is_lease_change
        && matches!(decision, ForwardDecision::Forward(_))
        && let Err(error) = pop::authorize_lease_change(broker, principal, request)
    {
        decision = ForwardDecision::Refuse(error);
    }

    // Each arm either returns, or yields the error with which the request is refused.
    // `defer_request` pauses the connection and retries the request later.
    let error = match decision {
        ForwardDecision::Local => return Interception::ServeLocally,
        ForwardDecision::Hold(delay) => {
            connection.defer_request(delay);
            return Interception::Handled;
        }
        ForwardDecision::Refuse(error) => {
            // A producer would not notice the refusal of a oneway send, so retry such a send for as
            // long as `hold_oneway_send` allows. Have the caller retry only this send, instead of
            // calling `defer_request`. Pausing the whole connection would delay the refusals of the
            // client's other requests.
            if header.is_oneway()
                && is_send(header.code)
                && let Some(delay) = forwarder.hold_oneway_send()
            {
                return Interception::RetryOnewaySendAfter(delay);
            }
            error
        }
        ForwardDecision::Forward(link) => {
            match forward_or_defer(broker, connection, principal, &link, request) {
                Ok(()) => return Interception::Handled,
                Err(error) => error,
            }
        }
    };

    // Send the refusal. `RefusalPolicy` suppresses only certain refusals of send-backs, which a
    // client could mistake for a success.
    let refusal = refusal(broker, header.code, error);
    if RefusalPolicy::of_connection(broker, connection, request).sends(&refusal) {
        respond_inline(&refusal.reply_to(request), out);
    }
    Interception::Handled
}

/// Forwards a request over `link`. If the link is congested or memory is short, pauses the
/// connection instead (`defer_request`), so that the request is retried later. Both cases return
/// `Ok`.
///
/// Fails as busy if memory is short and the request cannot wait for memory.
fn forward_or_defer(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    link: &Arc<MasterLink>,
    request: &RemotingRequestView<'_>,
) -> Result<(), RequestError> {
    if link.is_congested() {
        connection.defer_request(BACKPRESSURE_PAUSE);
        return Ok(());
    }

    if request.header.is_oneway() {
        let principal = access::forwarding_principal(broker, connection, principal, request);
        if !link.try_send_oneway(broker, &principal, request) {
            connection.defer_request(BACKPRESSURE_PAUSE);
        }
        return Ok(());
    }

    let bytes_to_reserve = request.frame_len.max(MIN_REQUEST_WEIGHT);
    if let Some(memory) = reserve(connection, bytes_to_reserve) {
        forward(broker, connection, principal, link, request, memory);
        return Ok(());
    }

    // No memory could be reserved. If the connection has other requests in flight, they will free
    // memory when they finish, so retry later. If it has none, refuse the request. A pull or pop
    // never waits for memory, so refuse it in either case.
    if connection.in_flight() > 0 && !is_poll(request.header.code) {
        connection.defer_request(BACKPRESSURE_PAUSE);
        return Ok(());
    }
    Err(busy())
}

/// Reserves memory for a request that is forwarded or throttled.
///
/// Such a request may wait for a long time, so it normally takes only spare memory. Memory is spare
/// while the pool stays at most half full. A large send may never fit into the spare memory. It may
/// therefore take any free memory, provided that its connection has no request in flight.
pub(super) fn reserve(connection: &Connection, bytes: usize) -> Option<MemoryReservation> {
    let pool = &connection.memory().requests;
    let is_lone_large_request = bytes > SMALL_BYTES && connection.in_flight() == 0;
    match pool.try_reserve_spare(bytes) {
        // The request already holds `bytes` of the pool for the connection's read buffer, until it
        // has been copied. Pass that amount as well, so that a user's share does not count the
        // request twice.
        None if is_lone_large_request => pool.try_reserve_more(bytes, bytes),
        reservation => reservation,
    }
}

/// Returns the policy for forwarding a request to the master, or `None` if the request is always
/// served locally.
fn policy(broker: &BrokerState, request: &RemotingRequestView<'_>) -> Option<ForwardPolicy> {
    match request.header.code {
        code::SEND_MESSAGE
        | code::SEND_MESSAGE_V2
        | code::SEND_BATCH_MESSAGE
        | code::END_TRANSACTION
        | code::POP_MESSAGE
        | code::POP_LITE_MESSAGE => Some(ForwardPolicy::Always),
        code::ACK_MESSAGE | code::BATCH_ACK_MESSAGE | code::CHANGE_MESSAGE_INVISIBLETIME => {
            Some(ForwardPolicy::AlsoWithFixedRoles)
        }
        code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => pull_policy(broker, request),
        other => RequestDispatchEntry::of(other)?.forward,
    }
}

/// Returns the policy for forwarding a pull to the master, or `None` if it is served locally.
///
/// Pulls are forwarded only in a group that elects its master. If `slaveReadEnable` is off, such a
/// group forwards all pulls. If it is on, a slave serves a pull itself, except in three cases:
///
/// - The pull has a commit offset, which consumers send only to a master.
/// - The pull would wait for new messages.
/// - The slave does not know the consumer's subscription.
///
/// A broker whose role is still undecided also forwards the pulls that a slave would serve.
fn pull_policy(broker: &BrokerState, request: &RemotingRequestView<'_>) -> Option<ForwardPolicy> {
    if !broker.node.elects_master() {
        return None;
    }
    if !broker.node.config().slave_read_enable {
        return Some(ForwardPolicy::Read);
    }

    let pull = PullHeader::parse(&request.header).ok()?;
    let has_flag = |flag: i32| pull.sys_flag & flag != 0;
    let would_wait = || {
        if !has_flag(pull_sys_flag::SUSPEND) {
            return false;
        }

        // The end offset of a cold queue is unknown until the queue is loaded, so assume that the
        // pull would wait for new messages.
        let store = &broker.store;
        store.is_queue_cold(&pull.topic, pull.queue_id)
            || store
                .cached_end_offset(&pull.topic, pull.queue_id)
                .is_none_or(|end_offset| pull.queue_offset >= end_offset)
    };
    // A slave knows a consumer's subscription only from the pull itself or from a heartbeat.
    let lacks_subscription = || {
        !has_flag(pull_sys_flag::SUBSCRIPTION)
            && broker
                .clients
                .consumers
                .group(&pull.consumer_group)
                .is_none()
    };
    let is_for_master =
        has_flag(pull_sys_flag::COMMIT_OFFSET) || would_wait() || lacks_subscription();
    if is_for_master {
        return Some(ForwardPolicy::IfReachable);
    }

    // A slave serves the remaining pulls from its own log, even while it is catching up. A broker
    // whose role is still undecided forwards them, because its log may have diverged from the
    // master's.
    (broker.node.role.role() == ReplicaRole::Undecided).then_some(ForwardPolicy::IfUndecided)
}

/// Sends a client's request to the master, and spawns a task that relays the master's response to
/// the client. The task keeps a small part of `memory` until it has relayed the response.
///
/// If forwarding fails, a pull or pop gets an empty response, and any other request an error.
fn forward(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    link: &Arc<MasterLink>,
    request: &RemotingRequestView<'_>,
    mut memory: MemoryReservation,
) {
    let mut command = request.to_command();
    let reply_key = request.reply_key();

    // The master may not have received the consumer's heartbeat, which contains the consumer's
    // subscription. So add the subscription to a pull.
    if matches!(command.code, code::PULL_MESSAGE | code::LITE_PULL_MESSAGE)
        && let Ok(pull) = PullHeader::parse(&request.header)
    {
        command = subscription::add_subscription(broker, connection, &pull, command);
    }

    let principal = &access::forwarding_principal(broker, connection, principal, request);
    let code = command.code;

    // `empty_response` is `None` unless the request is a pull or pop.
    let empty_response = empty_poll_response(&command);

    // `begin_waiting` adds to the size of the connection's unanswered requests. A pull or pop is
    // not counted there, because it may wait for messages for a long time.
    let in_flight_bytes = if is_poll(code) { 0 } else { request.frame_len };
    connection.begin_waiting(in_flight_bytes);
    let master_response = link.send(broker, principal, command);

    // From here on, the link accounts for the memory of the request's unsent bytes. So keep only
    // the minimum reservation.
    memory.resize(MIN_REQUEST_WEIGHT);

    let strip_namespace = namespace::response_translator(request);
    let refusal_policy = RefusalPolicy::of_connection(broker, connection, request);
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    runtime::task::spawn(async move {
        let _memory = memory;
        let response = match strip_namespace(master_response.await) {
            Ok(response) => response,
            Err(error) => empty_response.unwrap_or_else(|| refusal(&broker, code, error)),
        };
        connection.end_waiting(in_flight_bytes);
        if refusal_policy.sends(&response) {
            connection.relay(response.reply_to(&reply_key));
        }
    });
}

/// Returns an empty response to a pull or a pop, which makes the consumer poll again immediately.
/// After an error response, the consumer would wait for 3 s.
fn empty_poll_response(request: &RemotingCommand) -> Option<RemotingCommand> {
    match request.code {
        code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => {
            let offset = request.ext("queueOffset")?.trim().parse::<i64>().ok()?;
            Some(
                RemotingCommand::response(response_code::PULL_RETRY_IMMEDIATELY)
                    .with_ext("nextBeginOffset", offset.to_string())
                    .with_ext("minOffset", "0")
                    .with_ext("maxOffset", offset.to_string())
                    .with_ext("suggestWhichBrokerId", "0"),
            )
        }
        code::POP_MESSAGE | code::POP_LITE_MESSAGE => Some(
            RemotingCommand::response(response_code::POLLING_TIMEOUT)
                .with_header(&PopMessageResponseHeader::default()),
        ),
        _ => None,
    }
}

/// Builds the error response to a request. The response includes the header fields that Java's
/// clients read before they check the response code.
fn refusal(broker: &BrokerState, request_code: i32, error: RequestError) -> RemotingCommand {
    let response = RemotingCommand::from(error);
    match request_code {
        _ if is_send(request_code) => {
            let config = broker.node.config();
            response
                .with_ext("MSG_REGION", &config.region_id)
                .with_ext("TRACE_ON", config.trace_on.to_string())
        }
        code::CHANGE_MESSAGE_INVISIBLETIME => {
            response.with_header(&ChangeInvisibleTimeResponseHeader::default())
        }
        _ => response,
    }
}
