//! Request-reply messaging: a consumer's reply (324, 325) is pushed directly to the requesting
//! producer (326). See upstream `ReplyMessageProcessor`.
//!
//! A producer is known only to the masters that have received its heartbeat. In upstream, any other
//! master rejects the reply, and the consumer has to try one master after another. Here, a master
//! that does not know the producer forwards the reply to the other masters.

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
use crate::blocking::run_blocking;
use crate::cold_queues::load_topic;
use crate::forward::{FORWARD_TIMEOUT, FORWARDED};
use crate::send::put::{AppendedMessage, MessageAppender, ProducerSendRequest, PutMessageBuffers};
use crate::send::quotas::{SendThrottleMode, wait_for_send_quota};

/// The timeout for pushing a reply to the producer, as in upstream.
const PUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the broker holds a reply whose producer is unknown. A producer that has just started
/// sends its first heartbeat within this time, and so becomes known. Upstream rejects a reply that
/// arrives before that heartbeat.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The start of upstream's remark for a reply that could not be pushed to the producer. Clients log
/// this remark.
const PUSH_FAILED: &str = "push reply message";
/// The end of upstream's remark if the producer is unknown.
const NOT_FOUND: &str = " not found.";

/// SEND_REPLY_MESSAGE (324, 325): pushes a consumer's reply to the producer that waits for it. With
/// `storeReplyMessageEnable`, the reply is also stored in its topic.
pub(crate) async fn send_reply_message(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let header = read_header(&request)?;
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
    let Some(producer_client_id) =
        find_property(properties.as_bytes(), property::MESSAGE_REPLY_TO_CLIENT)
            .map(|value| String::from_utf8_lossy(value).into_owned())
    else {
        return Err(RequestError::system_error(
            "the reply has no property REPLY_TO_CLIENT, which names the producer that asked",
        ));
    };

    // The *first master* is the one that has received the reply from the consumer. Only that master
    // charges the reply to the quotas and stores it. A client could forge the `FORWARDED` field, so
    // the field counts only if `may_be_forwarded` trusts the sender.
    let is_forwarded = request.ext(FORWARDED).is_some();
    let is_first_master = !(is_forwarded && principal.may_be_forwarded());
    if is_first_master {
        // Charge every pushed field whose length the sender controls.
        let name_bytes = header.producer_group.len() + header.default_topic.len();
        let bytes = request.body.len() + properties.len() + name_bytes;
        wait_for_send_quota(&broker, &principal, &topic, bytes).await?;
    }

    // Push the reply to the producer. The reply must be stored even if the push fails, so
    // `push_result` is checked only at the end.
    let push_result = deliver(
        &broker,
        &principal,
        &header,
        &producer_client_id,
        &request,
        is_forwarded,
    )
    .await;

    // The message id stays "0" unless the reply is stored here.
    let mut response_header = SendMessageResponseHeader {
        msg_id: "0".to_owned(),
        queue_id: header.queue_id,
        ..SendMessageResponseHeader::default()
    };

    // Store the reply. A failure to store it does not fail the request.
    if broker.node.config().store_reply_message_enable && is_first_master {
        load_topic(&broker, principal.user_name(), &topic).await;

        let sender = principal.clone();
        let store =
            move |broker: &Arc<BrokerState>| Ok(store_reply(broker, &sender, &header, &request));
        let store_result = run_blocking(&broker, &principal, store).await;
        if let Ok(Some((message_id, queue_offset))) = store_result {
            response_header.msg_id = message_id.to_string();
            response_header.queue_offset = queue_offset;
        }
    }

    push_result?;
    let config = broker.node.config();
    Ok(RemotingCommand::response(response_code::SUCCESS)
        .with_header(&response_header)
        .with_ext("MSG_REGION", &config.region_id)
        .with_ext("TRACE_ON", config.trace_on.to_string()))
}

/// Decodes the header of either version of the request.
fn read_header(request: &RemotingCommand) -> Result<SendMessageRequestHeader, RequestError> {
    if request.code == request_code::SEND_REPLY_MESSAGE {
        return Ok(request.header()?);
    }
    let short_header: SendMessageRequestHeaderV2 = request.header()?;
    Ok(SendMessageRequestHeader {
        producer_group: short_header.producer_group,
        topic: short_header.topic,
        default_topic: short_header.default_topic,
        default_topic_queue_nums: short_header.default_topic_queue_nums,
        queue_id: short_header.queue_id,
        sys_flag: short_header.sys_flag,
        born_timestamp: short_header.born_timestamp,
        flag: short_header.flag,
        properties: short_header.properties,
        reconsume_times: short_header.reconsume_times,
        unit_mode: short_header.unit_mode,
        max_reconsume_times: short_header.max_reconsume_times,
        batch: short_header.batch,
        broker_name: short_header.broker_name,
    })
}

/// Delivers a consumer's reply to the producer that sent the request, whether that producer is
/// connected to this master or to another.
///
/// If no master knows the producer, this retries for [`FIRST_HEARTBEAT_TIMEOUT`], because the
/// producer may have just started.
///
/// `is_forwarded` means that another master has forwarded the reply to this broker. That master
/// does the searching and retrying, so this broker checks only its own connections, and only once.
async fn deliver(
    broker: &BrokerState,
    principal: &Principal,
    header: &SendMessageRequestHeader,
    producer_client_id: &str,
    request: &RemotingCommand,
    is_forwarded: bool,
) -> Result<(), RequestError> {
    let deadline = Instant::now() + FIRST_HEARTBEAT_TIMEOUT;
    loop {
        let clients = &broker.clients;
        let connection_id = clients.producers.connection_of_client(producer_client_id);
        if let Some(connection) = connection_id.and_then(|id| clients.connections.get(id)) {
            return push(
                broker,
                &connection,
                principal,
                header,
                producer_client_id,
                request,
            )
            .await;
        }
        if is_forwarded {
            break;
        }

        if let Some(push_result) = forward(broker, principal, request).await {
            return push_result;
        }
        if Instant::now() >= deadline {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    Err(RequestError::system_error(format!(
        "{PUSH_FAILED} fail, channel of <{producer_client_id}>{NOT_FOUND}"
    )))
}

/// Pushes a consumer's reply to a producer that is connected to this broker, and waits for the
/// producer's response. `connection` and `client_id` are those of the producer.
async fn push(
    broker: &BrokerState,
    connection: &Connection,
    consumer: &Principal,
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

    let push_request = RemotingCommand::request(request_code::PUSH_REPLY_MESSAGE_TO_CLIENT)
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
            born_host: consumer.address().to_string(),
            store_host: broker.node.store_host().to_string(),
            store_timestamp: now,
        })
        .with_body(request.body.clone());

    match connection
        .invoke_with_backpressure(consumer.ordinary_user(), push_request, PUSH_TIMEOUT)
        .await
    {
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

/// The result of forwarding a reply to another master.
enum ForwardOutcome {
    Pushed,
    PushFailed(RequestError),
    /// The master does not know the producer, or rejected the request.
    NotAttempted,
}

impl ForwardOutcome {
    /// Classifies a master's response. An unknown producer and a failed push have the same response
    /// code, and differ only in the remark (upstream `ReplyMessageProcessor.pushReplyMessage`).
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

/// Forwards a consumer's reply to the other masters of the reply's topic, one at a time, until it
/// reaches a master that the requesting producer is connected to.
///
/// Returns the result of that master's push to the producer, or `None` if no such master was found.
async fn forward(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
) -> Option<Result<(), RequestError>> {
    let header = read_header(request).ok()?;
    let name_servers = broker.node.config().namesrv_addr.clone();
    let admin =
        AdminClient::new(broker.namesrv_client.clone(), name_servers).with_timeout(FORWARD_TIMEOUT);
    let Ok(Some(route)) = admin.topic_route(&header.topic).await else {
        return None;
    };

    for other_group in route
        .broker_datas
        .iter()
        .filter(|data| data.broker_name != *broker.node.name())
    {
        // The master has the broker id 0.
        let Some(address) = other_group.broker_addrs.get(&0) else {
            continue;
        };
        let Ok(response) = crate::forward::forward(broker, address, principal, request).await
        else {
            continue;
        };

        match ForwardOutcome::decode(response) {
            ForwardOutcome::Pushed => return Some(Ok(())),
            ForwardOutcome::PushFailed(error) => return Some(Err(error)),
            ForwardOutcome::NotAttempted => {}
        }
    }
    None
}

/// Stores a consumer's reply in the reply's topic, blocking the thread. A failure to store the
/// reply does not affect its push to the producer.
///
/// Returns the message id and the queue offset. Returns `None` if the reply was rejected, or not
/// written to the log in time.
fn store_reply(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    reply_header: &SendMessageRequestHeader,
    request: &RemotingCommand,
) -> Option<(MessageId, i64)> {
    // Translate the reply to an ordinary send. The caller has already waited for the send quota, so
    // the throttle mode is `Resumed`.
    let mut header = SendHeader::default();
    header.topic = reply_header.topic.as_str().into();
    header.queue_id = reply_header.queue_id;
    header.sys_flag = reply_header.sys_flag;
    header.born_timestamp = reply_header.born_timestamp;
    header.flag = reply_header.flag;
    header.reconsume_times = reply_header.reconsume_times.unwrap_or(0);
    header.properties = EscapedHeaderText::plain(reply_header.properties.as_deref()?.as_bytes());

    let send_request = ProducerSendRequest {
        request_code: request.code,
        header: &header,
        body: &request.body,
        is_batch: false,
        uses_max_reconsume_times: false,
        in_flight_bytes: 0,
        connection_in_flight_bytes: 0,
        quota_permits: &ConnectionQuotaPermits::default(),
        throttle_mode: SendThrottleMode::Resumed,
    };

    let appender = MessageAppender {
        broker,
        config: &broker.node.config(),
        topics: &broker.metadata.topics.table(),
    };

    // The *ack epoch* is a counter that rises whenever the outcome of pending appends becomes
    // unknown. `wait_written` fails if the counter has risen since this read, so the read must
    // precede the append.
    let ack_epoch = broker.pending_send_acks.epoch();
    let authorized = principal.authorize(send_request).ok()?;

    let put_result = appender.put(&mut PutMessageBuffers::default(), &authorized);
    let AppendedMessage { appended, .. } = put_result
        .inspect_err(|why| {
            tracing::debug!(topic = reply_header.topic, ?why, "a reply was not stored")
        })
        .ok()?;

    // Start writing the log, and wait until it contains the reply.
    broker.store.drive();
    let message_id = MessageId {
        host: broker.node.store_host(),
        phy_offset: i64::try_from(appended.phy_offset).ok()?,
    };
    broker
        .wait_written(appended.end_phy_offset, ack_epoch)
        .then_some((message_id, appended.queue_offset))
}
