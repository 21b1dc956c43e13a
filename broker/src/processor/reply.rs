//! Request-reply: a consumer's reply (324, 325) goes straight to the producer that asked (326)
//! (upstream `ReplyMessageProcessor`).
//!
//! A producer is known only to the masters that it has sent a heartbeat to. Upstream refuses the
//! reply elsewhere, and the consumer has to find the right master by trying; here the master passes
//! it on to the others.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use broker_core::BrokerState;
use broker_core::metadata::topic::perm;
use broker_core::quota::ConnectionQuotaPermits;
use protocol::header::{
    ReplyMessageRequestHeader, SendMessageRequestHeader, SendMessageRequestHeaderV2,
    SendMessageResponseHeader,
};
use protocol::message::{MessageId, find_property, property, set_property};
use protocol::send::SendHeader;
use protocol::{EscapedHeaderText, RemotingCommand, request_code, response_code};
use remoting::Connection;
use tokio::time::Instant;

use super::handler::{RequestError, RequestHandlerResult};
use crate::authorization::Principal;
use crate::forward::{FORWARD_TIMEOUT, FORWARDED};
use crate::send::put::{AppendedMessage, MessageAppender, ProducerSendRequest, PutMessageBuffers};
use crate::send::quotas::SendThrottleMode;

/// Upstream's patience with the producer.
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// A producer that has just started sends its first heartbeat within this time. Upstream refuses a
/// reply that is faster.
const HEARTBEAT_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Upstream's remarks, which clients log.
const PUSH_FAILED: &str = "push reply message";
const NOT_FOUND: &str = " not found.";

/// SEND_REPLY_MESSAGE (324, 325).
pub(crate) async fn send_reply_message(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let header = header(&request)?;
    broker.accepts_sends()?;
    let Some(topic) = broker.metadata.topics.get(&header.topic) else {
        return Err(RequestError::topic_absent(&header.topic));
    };
    if !topic.accepts_client_sends || !perm::is_writable(topic.config.perm) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            format!("the topic[{}] sending message is forbidden", header.topic),
        ));
    }
    let properties = header.properties.clone().unwrap_or_default();
    let Some(client_id) = find_property(properties.as_bytes(), property::MESSAGE_REPLY_TO_CLIENT)
        .map(|id| String::from_utf8_lossy(id).into_owned())
    else {
        return Err(RequestError::system_error(
            "the reply has no property REPLY_TO_CLIENT, which names the producer that asked",
        ));
    };
    let passed_on = request.ext(FORWARDED).is_some();
    let pushed = deliver(
        &broker, &principal, &header, &client_id, &request, passed_on,
    )
    .await;
    let mut response = SendMessageResponseHeader {
        msg_id: "0".to_owned(),
        queue_id: header.queue_id,
        ..SendMessageResponseHeader::default()
    };
    // The master that passes a reply on stores it, and counts it in the quotas.
    let is_stored = passed_on && principal.may_be_forwarded();
    if broker.node.config().store_reply_message_enable && !is_stored {
        let state = Arc::clone(&broker);
        let stored =
            runtime::task::spawn_blocking(move || store(&state, &principal, &header, &request));
        if let Ok(Some((id, queue_offset, delay))) = stored.await {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            response.msg_id = id.to_string();
            response.queue_offset = queue_offset;
        }
    }
    pushed?;
    let config = broker.node.config();
    Ok(RemotingCommand::response(response_code::SUCCESS)
        .with_header(&response)
        .with_ext("MSG_REGION", &config.region_id)
        .with_ext("TRACE_ON", config.trace_on.to_string()))
}

fn header(request: &RemotingCommand) -> Result<SendMessageRequestHeader, RequestError> {
    if request.code == request_code::SEND_REPLY_MESSAGE {
        return Ok(request.header()?);
    }
    let short: SendMessageRequestHeaderV2 = request.header()?;
    Ok(SendMessageRequestHeader {
        producer_group: short.producer_group,
        topic: short.topic,
        default_topic: short.default_topic,
        default_topic_queue_nums: short.default_topic_queue_nums,
        queue_id: short.queue_id,
        sys_flag: short.sys_flag,
        born_timestamp: short.born_timestamp,
        flag: short.flag,
        properties: short.properties,
        reconsume_times: short.reconsume_times,
        unit_mode: short.unit_mode,
        max_reconsume_times: short.max_reconsume_times,
        batch: short.batch,
        broker_name: short.broker_name,
    })
}

/// Brings the reply to the producer that asked, wherever it is connected.
async fn deliver(
    broker: &BrokerState,
    principal: &Principal,
    header: &SendMessageRequestHeader,
    client_id: &str,
    request: &RemotingCommand,
    passed_on: bool,
) -> Result<(), RequestError> {
    let from = principal.address();
    let give_up = Instant::now() + HEARTBEAT_WITHIN;
    loop {
        let clients = &broker.clients;
        let connection = clients.producers.connection_of_client(client_id);
        if let Some(connection) = connection.and_then(|id| clients.connections.get(id)) {
            return push(broker, &connection, from, header, client_id, request).await;
        }
        if !passed_on && let Some(pushed) = forward(broker, principal, request).await {
            return pushed;
        }
        if passed_on || Instant::now() >= give_up {
            return Err(RequestError::system_error(format!(
                "{PUSH_FAILED} fail, channel of <{client_id}>{NOT_FOUND}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Gives the reply to a producer that is connected to this broker.
async fn push(
    broker: &BrokerState,
    connection: &Connection,
    from: SocketAddr,
    header: &SendMessageRequestHeader,
    client_id: &str,
    request: &RemotingCommand,
) -> Result<(), RequestError> {
    let now = broker.node.clock.now_ms();
    let mut properties = header.properties.clone().unwrap_or_default().into_bytes();
    set_property(
        &mut properties,
        property::PUSH_REPLY_TIME,
        now.to_string().as_bytes(),
    );
    let push = RemotingCommand::request(request_code::PUSH_REPLY_MESSAGE_TO_CLIENT)
        .with_header(&ReplyMessageRequestHeader {
            producer_group: header.producer_group.clone(),
            topic: header.topic.clone(),
            default_topic: header.default_topic.clone(),
            default_topic_queue_nums: header.default_topic_queue_nums,
            queue_id: header.queue_id,
            sys_flag: header.sys_flag,
            born_timestamp: header.born_timestamp,
            flag: header.flag,
            properties: Some(String::from_utf8_lossy(&properties).into_owned()),
            reconsume_times: header.reconsume_times,
            unit_mode: header.unit_mode,
            born_host: from.to_string(),
            store_host: broker.node.store_host().to_string(),
            store_timestamp: now,
        })
        .with_body(request.body.clone());
    match connection.invoke(push, PUSH_TIMEOUT).await {
        Ok(response) if response.is_success() => Ok(()),
        Ok(response) => Err(RequestError::system_error(format!(
            "{PUSH_FAILED} to {client_id} fail: {}",
            response.remark.unwrap_or_default()
        ))),
        Err(error) => Err(RequestError::system_error(format!(
            "{PUSH_FAILED} to {client_id} fail: {error}"
        ))),
    }
}

/// What another master has done with a reply.
enum ReplyMessageForwardOutcome {
    Pushed,
    PushFailed(RequestError),
    /// It does not know the producer, or has refused the request.
    NotAttempted,
}

impl ReplyMessageForwardOutcome {
    /// An unknown producer and a failed push differ only in the remark (upstream
    /// `ReplyMessageProcessor.pushReplyMessage`).
    fn decode(response: RemotingCommand) -> Self {
        if response.is_success() {
            return Self::Pushed;
        }
        match response.remark {
            Some(remark) if remark.starts_with(PUSH_FAILED) && !remark.ends_with(NOT_FOUND) => {
                Self::PushFailed(RequestError::system_error(remark))
            }
            _ => Self::NotAttempted,
        }
    }
}

/// Asks the other masters of the topic, one after the other, until one of them knows the producer.
/// Returns its result.
async fn forward(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
) -> Option<Result<(), RequestError>> {
    let header = header(request).ok()?;
    let name_servers = broker.node.config().namesrv_addr.clone();
    let admin =
        AdminClient::new(broker.namesrv_client.clone(), name_servers).with_timeout(FORWARD_TIMEOUT);
    let route = admin.topic_route(&header.topic).await.ok()??;
    for master in route
        .broker_datas
        .iter()
        .filter(|data| data.broker_name != *broker.node.name())
    {
        let Some(address) = master.broker_addrs.get(&0) else {
            continue;
        };
        let Ok(response) = crate::forward::forward(broker, address, principal, request).await
        else {
            continue;
        };
        match ReplyMessageForwardOutcome::decode(response) {
            ReplyMessageForwardOutcome::Pushed => return Some(Ok(())),
            ReplyMessageForwardOutcome::PushFailed(error) => return Some(Err(error)),
            ReplyMessageForwardOutcome::NotAttempted => {}
        }
    }
    None
}

/// Sends the reply to its topic. It has reached its producer, or not: a failure here changes
/// nothing about that. Blocks.
///
/// Returns its id, its queue offset, and how long a quota delays the response.
fn store(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    reply: &SendMessageRequestHeader,
    request: &RemotingCommand,
) -> Option<(MessageId, i64, Duration)> {
    let mut header = SendHeader::default();
    header.topic = reply.topic.as_str().into();
    header.queue_id = reply.queue_id;
    header.sys_flag = reply.sys_flag;
    header.born_timestamp = reply.born_timestamp;
    header.flag = reply.flag;
    header.reconsume_times = reply.reconsume_times.unwrap_or(0);
    header.properties = EscapedHeaderText::plain(reply.properties.as_deref()?.as_bytes());
    let sent = ProducerSendRequest {
        request_code: request.code,
        header: &header,
        body: &request.body,
        is_batch: false,
        uses_max_reconsume_times: false,
        connection_in_flight_bytes: 0,
        quota_permits: &ConnectionQuotaPermits::default(),
        throttle_mode: SendThrottleMode::DelayedResponse,
    };
    let appender = MessageAppender {
        broker,
        config: &broker.node.config(),
        topics: &broker.metadata.topics.table(),
    };
    let epoch = broker.pending_send_acks.epoch();
    let sent = principal.authorize(sent).ok()?;
    let stored = appender.put(&mut PutMessageBuffers::default(), &sent);
    let AppendedMessage {
        appended,
        quota_delay,
        ..
    } = stored
        .inspect_err(|why| tracing::debug!(topic = reply.topic, ?why, "a reply was not stored"))
        .ok()?;
    broker.store.drive();
    let id = MessageId {
        host: broker.node.store_host(),
        phy_offset: i64::try_from(appended.phy_offset).ok()?,
    };
    broker
        .wait_written(appended.end_phy_offset, epoch)
        .then_some((id, appended.queue_offset, quota_delay))
}
