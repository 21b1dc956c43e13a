//! Requests that the broker forwards to one of its consumers: GET_CONSUMER_RUNNING_INFO (307) and
//! CONSUME_MESSAGE_DIRECTLY (309). This module also handles INVOKE_BROKER_TO_GET_CONSUMER_STATUS
//! (223), for which the broker sends GET_CONSUMER_STATUS_FROM_CLIENT (221) to each member of a
//! group.
//!
//! A relayed request contains only the fields that the consumer needs; the rest of the caller's
//! request is not forwarded. The consumer's response is returned with the `opaque` (the request id)
//! of the original request.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::access::AclActionSet;
use broker_core::metadata::topic::MAX_RETRY_TOPIC_BYTES;
use memory::{DecodeReservation, MemoryBudget};
use protocol::body::GetConsumerStatusBody;
use protocol::json::{self, MessageQueueJsonKeyStyle};
use protocol::message::MessageId;
use protocol::{ExtFields, RemotingCommand, request_code, response_code};
use remoting::{Connection, InvokeError};

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, invalid};
use super::reset_offset::VERSION_WITH_RESET;
use crate::authorization::{Authorizer, Principal};
use crate::blocking::{run_blocking, run_on};
use crate::request_error::busy;

/// The first client version that can answer relayed requests (V3_1_8_SNAPSHOT).
const VERSION_WITH_RELAYS: i32 = 62;
/// The timeout for a request that is relayed to a consumer, as in upstream.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the broker waits for each consumer's response to GET_CONSUMER_STATUS_FROM_CLIENT (221).
/// The value is the same as upstream's.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory that is needed to ask one consumer for its status and to wait for the response.
const STATUS_QUERY_BYTES: usize = 2 * 1024;

/// GET_CONSUMER_RUNNING_INFO (307).
pub(crate) async fn get_consumer_running_info(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let relayed = with_fields(&request, &["consumerGroup", "clientId", "jstackEnable"]);
    call_consumer(&broker, &principal, relayed).await
}

/// CONSUME_MESSAGE_DIRECTLY (309): asks a consumer to consume one message. The request contains
/// only the message id. The broker reads the message from the log, and relays the request to the
/// consumer with the message as its body.
pub(crate) async fn consume_message_directly(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    const RELAYED_FIELDS: &[&str] = &[
        "consumerGroup",
        "clientId",
        "msgId",
        "topic",
        "topicSysFlag",
        "groupSysFlag",
    ];
    let message_id = request.text("msgId")?;
    let phy_offset = MessageId::parse(message_id)
        .ok_or_else(|| {
            RequestError::system_error(format!("the message id {message_id} cannot be read"))
        })?
        .phy_offset;

    let group = request.text("consumerGroup")?.to_owned();
    let members = broker.clients.consumers.group(&group);
    let consumer = members.and_then(|members| members.find(request.text_or_blank("clientId")));

    // Read the message on behalf of the request's sender (`principal`), who needs permission to
    // consume it. The result is `None` if no message begins at `phy_offset`.
    let sender = principal.clone();
    let required_permission = (request.code, AclActionSet::SUB);
    let read = move |broker: &Arc<BrokerState>| {
        let group = Some(group.as_str());
        let Some(record) = sender.read_message(broker, required_permission, group, phy_offset)?
        else {
            return Ok(None);
        };

        // The consumer will see the message. So read it once more as the consumer's user, only to
        // check that this user has the permission too.
        if let Some((authorizer, consumer)) = Authorizer::of(broker).zip(consumer) {
            let consumer_principal = Principal::of_client(Some(&authorizer), &consumer);
            consumer_principal.read_message(broker, required_permission, group, phy_offset)?;
        }

        // The record stays in memory until the consumer's connection has room for it.
        let pool = &sender.memory(broker).decoded_requests;
        let reservation = pool.try_reserve(record.len()).ok_or_else(busy)?;
        Ok(Some(reservation.attach(record)))
    };
    let Some(record) = run_blocking(&broker, &principal, read).await? else {
        return Err(RequestError::system_error(format!(
            "can not find message by the offset, {phy_offset}"
        )));
    };

    let relayed = with_fields(&request, RELAYED_FIELDS)
        .with_ext("brokerName", broker.node.name())
        .with_body(record);
    call_consumer(&broker, &principal, relayed).await
}

/// Returns a new request that has the code of `request` and those of its ext fields that are listed
/// in `names`. The new request has no body.
fn with_fields(request: &RemotingCommand, names: &[&str]) -> RemotingCommand {
    RemotingCommand {
        ext_fields: names
            .iter()
            .filter_map(|name| Some(((*name).to_owned(), request.ext(name)?.to_owned())))
            .collect(),
        ..RemotingCommand::request(request.code)
    }
}

/// Sends `request` to the consumer that its fields `consumerGroup` and `clientId` name, and returns
/// the consumer's response. Fails if the consumer uses gRPC, is offline, has too old a version, or
/// does not respond in time.
async fn call_consumer(
    broker: &BrokerState,
    sender: &Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let group = request.text("consumerGroup")?.to_owned();
    let client_id = request.text_or_blank("clientId").to_owned();
    let member = broker
        .clients
        .consumers
        .group(&group)
        .and_then(|members| members.find(&client_id));

    // Only gRPC clients have a session.
    let connections = &broker.clients.connections;
    let is_grpc_client = member
        .as_ref()
        .is_some_and(|member| connections.session(member.connection_id).is_some());
    if is_grpc_client {
        let remark = "clients that speak gRPC do not report this";
        return Err(RequestError::new(
            response_code::REQUEST_CODE_NOT_SUPPORTED,
            remark,
        ));
    }

    let connection = member
        .as_ref()
        .and_then(|member| connections.get(member.connection_id));
    let (Some(member), Some(connection)) = (member, connection) else {
        return Err(RequestError::system_error(format!(
            "The Consumer <{group}> <{client_id}> not online"
        )));
    };
    if member.version < VERSION_WITH_RELAYS {
        return Err(RequestError::system_error(format!(
            "The Consumer <{client_id}> Version <{}> too low to finish, please upgrade it to V3_1_8_SNAPSHOT",
            member.version
        )));
    }

    match connection
        .invoke_with_backpressure(sender.ordinary_user(), request, RELAY_TIMEOUT)
        .await
    {
        // Stock consumers send no ext fields, so none are relayed.
        Ok(response) => Ok(RemotingCommand {
            ext_fields: ExtFields::new(),
            ..response
        }),
        Err(InvokeError::Timeout(..)) => Err(RequestError::new(
            response_code::CONSUME_MSG_TIMEOUT,
            format!(
                "consumer <{group}> <{client_id}> Exception: it did not answer within {} s",
                RELAY_TIMEOUT.as_secs()
            ),
        )),
        Err(error) => Err(RequestError::system_error(format!(
            "invoke consumer <{group}> <{client_id}> Exception: {error}"
        ))),
    }
}

/// INVOKE_BROKER_TO_GET_CONSUMER_STATUS (223): asks the members of a group for their offsets in a
/// topic. Despite its name, the field `clientAddr` holds a client id. If it is set, only that
/// member is asked. Members that do not respond are omitted from the result.
pub(crate) async fn get_consumer_status(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let topic = request.text("topic")?;
    if topic.len() > MAX_RETRY_TOPIC_BYTES {
        return Err(invalid("the name of the topic is too long"));
    }
    let group = request.text("group")?;
    let Some(consumer_group) = broker.clients.consumers.group(group) else {
        return Err(RequestError::system_error(format!(
            "No Any Consumer online in the consumer group: [{group}]"
        )));
    };

    // Select the members to ask. The group may be large, so do that on a thread pool.
    let selected_client_id = request.text_or_blank("clientAddr").to_owned();
    let select_members = move |_: &Arc<BrokerState>| {
        let mut members = consumer_group.members();
        members.retain(|member| {
            selected_client_id.is_empty() || *member.client_id == selected_client_id
        });
        Ok(members)
    };
    let user = principal.user_name();
    let members = run_on(&broker.pools.table_scans, &broker, user, select_members).await?;

    // Reserve the memory for all queries. The query tasks share the reservation, so it is released
    // only after all of them have ended.
    let pool = &principal.memory(&broker).decoded_requests;
    let query_bytes = members.len() * STATUS_QUERY_BYTES;
    let query_memory = Arc::new(pool.try_reserve(query_bytes).ok_or_else(busy)?);

    // Ask the selected members concurrently. In a large group, let other tasks run in between.
    let mut calls = Vec::new();
    for member in members {
        tokio::task::coop::consume_budget().await;
        if member.version < VERSION_WITH_RESET {
            return Err(RequestError::system_error(format!(
                "the client does not support this feature. version={}",
                member.version
            )));
        }
        let Some(connection) = broker.clients.connections.get(member.connection_id) else {
            continue;
        };

        let status_request =
            RemotingCommand::request(request_code::GET_CONSUMER_STATUS_FROM_CLIENT)
                .with_ext("topic", topic)
                .with_ext("group", group);
        let memory = principal.memory(&broker).clone();
        let query_memory = Arc::clone(&query_memory);
        let sender = principal.ordinary_user().map(str::to_owned);
        let query = async move {
            let _query_memory = query_memory;
            query_status(&memory, sender.as_deref(), &connection, status_request).await
        };
        calls.push((member.client_id, runtime::task::spawn(query)));
    }

    // Collect the responses. Their memory stays reserved until the result has been encoded.
    let mut status = GetConsumerStatusBody::default();
    let mut reservations = Vec::new();
    for (client_id, call) in calls {
        if let Ok(result) = call.await
            && let Some((response, reservation)) = result?
        {
            reservations.push(reservation);
            status
                .consumer_table
                .insert(client_id.to_string(), response.message_queue_table);
        }
    }

    let body = json::to_vec(
        &status,
        MessageQueueJsonKeyStyle::for_language(request.language),
    );
    Ok(RemotingCommand::response(response_code::SUCCESS).with_body(body))
}

/// Asks one consumer for its offsets, and returns them with the memory that is reserved for them.
/// Returns `None` if the consumer sends no valid response in time. Fails if there is no memory.
async fn query_status(
    memory: &MemoryBudget,
    sender: Option<&str>,
    connection: &Connection,
    request: RemotingCommand,
) -> Result<Option<(GetConsumerStatusBody, DecodeReservation)>, RequestError> {
    let response = match connection
        .invoke_with_backpressure(sender, request, STATUS_TIMEOUT)
        .await
    {
        Ok(response) if response.is_success() && !response.body.is_empty() => response,
        _ => return Ok(None),
    };

    // The response comes from a client, so it has the same memory limits as a request.
    let decoding_bytes = json::decoding_bytes(&response.body);
    let reservation = memory
        .try_reserve_decoded(decoding_bytes)
        .ok_or_else(busy)?;
    let status = json::from_request(&response.body).inspect_err(|error| {
        tracing::warn!(%error, peer = %connection.peer(), "cannot parse a consumer's response to request 221");
    });
    Ok(status.ok().map(|status| (status, reservation)))
}
