//! Forwards or holds the requests of a remoting client while this broker is not the master. The
//! rules are in [`crate::forward`].

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::node::role::ReplicaRole;
use bytes::BytesMut;
use memory::{MemoryReservation, SMALL_BYTES};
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
    FLAG_FORWARDED, ForwardToMasterDecision, ForwardToMasterPolicy, ForwardedRequestOrigin,
    MASTER_TERM, MasterForwardingConnection, MasterToClientRequestHandler,
    PerClientMasterForwarder, is_poll,
};
use crate::pull::subscription;
use crate::request_error::busy;

/// How long a client has for a request of the master; as long as the master waits.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

impl ForwardedRequestOrigin for Arc<Connection> {
    fn id(&self) -> u64 {
        Connection::id(self)
    }

    fn request_handler(&self) -> MasterToClientRequestHandler {
        let client = Arc::clone(self);
        Box::new(move |master, request| {
            if client.is_congested() {
                // A transaction is checked again later.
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
    /// This broker has to serve it.
    ServeLocally,
    /// Nothing: it is forwarded, deferred or refused.
    Handled,
    /// It is a oneway send, which must be offered again after this time.
    SetAside(Duration),
}

/// Forwards, holds or refuses a request.
#[cold]
pub(super) fn intercept(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    forwarder: &mut PerClientMasterForwarder,
    request: &RemotingRequestView<'_>,
    out: &mut BytesMut,
) -> Interception {
    let Some(policy) = policy(broker, request) else {
        return Interception::ServeLocally;
    };
    let header = &request.header;
    let sender_term = if header.flag & FLAG_FORWARDED != 0 {
        header.ext_get(MASTER_TERM).and_then(|t| t.parse().ok())
    } else {
        None
    };
    let mut decision = forwarder.decide(broker, connection, policy, sender_term);
    if policy == ForwardToMasterPolicy::AlsoWithFixedRoles
        && matches!(decision, ForwardToMasterDecision::Forward(_))
        && let Err(refused) = pop::authorize_lease_change(broker, principal, request)
    {
        decision = ForwardToMasterDecision::Refuse(refused);
    }
    let refused = match decision {
        ForwardToMasterDecision::Local => return Interception::ServeLocally,
        ForwardToMasterDecision::Hold(delay) => {
            connection.defer_request(delay);
            return Interception::Handled;
        }
        ForwardToMasterDecision::Refuse(refused) => {
            // It waits aside, so that the client's other requests are still refused in time.
            if header.is_oneway()
                && is_send(header.code)
                && let Some(delay) = forwarder.hold_oneway_send()
            {
                return Interception::SetAside(delay);
            }
            refused
        }
        ForwardToMasterDecision::Forward(link) if link.is_congested() => {
            connection.defer_request(BACKPRESSURE_PAUSE);
            return Interception::Handled;
        }
        ForwardToMasterDecision::Forward(link) if header.is_oneway() => {
            let principal = access::signer(broker, connection, principal, request);
            if !link.try_send_oneway(broker, &principal, request) {
                connection.defer_request(BACKPRESSURE_PAUSE);
            }
            return Interception::Handled;
        }
        ForwardToMasterDecision::Forward(link) => {
            let weight = request.frame_len.max(MIN_REQUEST_WEIGHT);
            if let Some(memory) = reserve(broker, connection, weight) {
                forward(broker, connection, principal, &link, request, memory);
                return Interception::Handled;
            }
            if connection.in_flight() > 0 && !is_poll(header.code) {
                connection.defer_request(BACKPRESSURE_PAUSE);
                return Interception::Handled;
            }
            busy()
        }
    };
    let refusal = refusal(broker, header.code, refused);
    if RefusalPolicy::of_connection(broker, connection, request).sends(&refusal) {
        respond_inline(&refusal.reply_to(request), out);
    }
    Interception::Handled
}

/// A request that is forwarded or throttled may wait for long, so it takes only spare memory. A
/// large send, for which that may never be enough, takes any if its connection has none in flight.
pub(super) fn reserve(
    broker: &BrokerState,
    connection: &Connection,
    bytes: usize,
) -> Option<MemoryReservation> {
    let pool = &broker.node.memory.requests;
    let is_single = bytes > SMALL_BYTES && connection.in_flight() == 0;
    pool.try_reserve_spare(bytes)
        .or_else(|| is_single.then(|| pool.try_reserve(bytes)).flatten())
}

fn policy(
    broker: &BrokerState,
    request: &RemotingRequestView<'_>,
) -> Option<ForwardToMasterPolicy> {
    match request.header.code {
        code::SEND_MESSAGE
        | code::SEND_MESSAGE_V2
        | code::SEND_BATCH_MESSAGE
        | code::END_TRANSACTION
        | code::POP_MESSAGE
        | code::POP_LITE_MESSAGE => Some(ForwardToMasterPolicy::Always),
        code::ACK_MESSAGE | code::BATCH_ACK_MESSAGE | code::CHANGE_MESSAGE_INVISIBLETIME => {
            Some(ForwardToMasterPolicy::AlsoWithFixedRoles)
        }
        code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => pull_policy(broker, request),
        other => RequestDispatchEntry::of(other)?.forward,
    }
}

/// A slave that may be read keeps the pulls that are meant for it: those without an offset to
/// commit, which consumers send only to a master, unless they would wait for new messages.
fn pull_policy(
    broker: &BrokerState,
    request: &RemotingRequestView<'_>,
) -> Option<ForwardToMasterPolicy> {
    if !broker.node.elects_master() {
        return None;
    }
    if !broker.node.config().slave_read_enable {
        return Some(ForwardToMasterPolicy::Read);
    }
    let pull = PullHeader::parse(&request.header).ok()?;
    let has = |flag: i32| pull.sys_flag & flag != 0;
    let end = || broker.store.cached_end_offset(&pull.topic, pull.queue_id);
    let is_for_master = has(pull_sys_flag::COMMIT_OFFSET)
        || has(pull_sys_flag::SUSPEND) && end().is_none_or(|end| pull.queue_offset >= end)
        // It serves only pulls of consumers from which it has had a heartbeat.
        || !has(pull_sys_flag::SUBSCRIPTION)
            && broker.clients.consumers.group(&pull.consumer_group).is_none();
    if is_for_master {
        return Some(ForwardToMasterPolicy::IfReachable);
    }
    // Also a slave that is still filling serves the messages that it has.
    (broker.node.role.role() == ReplicaRole::Undecided)
        .then_some(ForwardToMasterPolicy::IfUndecided)
}

fn forward(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    link: &Arc<MasterForwardingConnection>,
    request: &RemotingRequestView<'_>,
    memory: MemoryReservation,
) {
    let mut command = request.to_command();
    let reply = request.reply_key();
    if matches!(command.code, code::PULL_MESSAGE | code::LITE_PULL_MESSAGE)
        && let Ok(pull) = PullHeader::parse(&request.header)
    {
        command = subscription::add_subscription(broker, connection, &pull, command);
    }
    let principal = &access::signer(broker, connection, principal, request);
    let code = command.code;
    let empty = empty_poll_response(&command);
    let in_flight = if is_poll(code) { 0 } else { request.frame_len };
    connection.begin_waiting(in_flight);
    let response = link.send(broker, principal, command);
    let translate = namespace::response_translator(request);
    let refusal_policy = RefusalPolicy::of_connection(broker, connection, request);
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    runtime::task::spawn(async move {
        let _memory = memory;
        let response = match (translate(response.await), empty) {
            (Ok(response), _) | (Err(_), Some(response)) => response,
            (Err(failed), None) => refusal(&broker, code, failed),
        };
        connection.end_waiting(in_flight);
        if refusal_policy.sends(&response) {
            connection.relay(response.reply_to(&reply));
        }
    });
}

/// The response to a pull or a pop after which its consumer asks again at once. After an error it
/// would wait for 3 s.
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

/// Java's clients read some fields before they look at the response code.
fn refusal(broker: &BrokerState, request: i32, refused: RequestError) -> RemotingCommand {
    let response = RemotingCommand::from(refused);
    match request {
        _ if is_send(request) => {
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
