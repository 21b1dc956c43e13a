//! Recalls a message that is not due yet (upstream `RecallMessageProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::delay::timer_shares::ScheduledRecord;
use broker_core::metadata::topic::{Topic, perm};
use broker_core::state::DurabilityWaitError;
use config::broker::BrokerConfig;
use protocol::header::{RecallMessageRequestHeader, RecallMessageResponseHeader};
use protocol::message::push_property;
use protocol::{RemotingCommand, request_code, response_code};
use smallvec::SmallVec;
use store::TIMER_DEL_UNIQKEY;

use super::quotas::wait_for_send_quota;
use super::waiting_shares::{check_timer_share, count_timer_share};
use crate::append::delivery_time::{DeliveryTimeLimits, RecallHandle};
use crate::append::inner::{BrokerProducedMessage, put_message};
use crate::authorization::{AccessControlledRequest, AclResources, Authorized, publish_resource};
use crate::blocking::run_blocking;
use crate::forward::{forward, master_of};
use crate::request_error::RequestError;

/// Tag of the record that recalls a message.
const RECALL_TAG: &str = "_RECALL_TAG_";

pub(crate) struct RecallRequest {
    pub(crate) topic: String,
    /// The recall handle from the send response.
    pub(crate) handle: String,
    pub(crate) producer_group: String,
    /// Whether the request comes from another broker, in which case it is not forwarded again.
    pub(crate) is_forwarded: bool,
}

impl AccessControlledRequest for RecallRequest {
    fn code(&self) -> i32 {
        request_code::RECALL_MESSAGE
    }

    fn resources(&self) -> AclResources<'_> {
        SmallVec::inline([publish_resource(&self.topic)])
    }
}

impl From<&RecallRequest> for RecallMessageRequestHeader {
    fn from(request: &RecallRequest) -> Self {
        Self {
            producer_group: Some(request.producer_group.clone()),
            topic: request.topic.clone(),
            recall_handle: request.handle.clone(),
        }
    }
}

/// Recalls a message and returns its id. gRPC clients send the request to any broker, which
/// forwards it to the broker that has the message.
pub(crate) async fn recall(
    broker: &Arc<BrokerState>,
    request: Authorized<RecallRequest>,
) -> Result<String, RequestError> {
    let Some(address) = owning_master(broker, &request).await else {
        wait_for_quota(broker, &request).await?;
        let principal = request.principal().clone();
        return run_blocking(broker, &principal, move |broker| {
            recall_here(broker, &request)
        })
        .await;
    };

    let header = RecallMessageRequestHeader::from(&*request);
    let command = RemotingCommand::request(request_code::RECALL_MESSAGE).with_header(&header);
    let result = forward(broker, &address, request.principal(), &command).await;
    let response = result.map_err(|error| {
        RequestError::system_error(format!("recall failed, {address} does not answer: {error}"))
    })?;
    let recalled: RecallMessageResponseHeader = RequestError::check(response)?.header()?;
    Ok(recalled.msg_id)
}

/// Charges the recall record to the quotas like a message, and waits until they allow it. A request
/// without a valid topic and handle stores nothing, so it is not charged.
async fn wait_for_quota(
    broker: &BrokerState,
    request: &Authorized<RecallRequest>,
) -> Result<(), RequestError> {
    let Some(topic) = broker.metadata.topics.get(&request.topic) else {
        return Ok(());
    };
    let Some(handle) = RecallHandle::decode(&request.handle) else {
        return Ok(());
    };

    let bytes = recall_properties(request, &handle).len();
    drop(handle);
    wait_for_send_quota(broker, request.principal(), &topic, bytes).await
}

/// Returns the address of the master to which the request must be forwarded. Returns `None` if this
/// broker handles the request itself. It does so if it stores the message, if the request was
/// already forwarded, if the handle is invalid, or if the master is unknown.
async fn owning_master(broker: &BrokerState, request: &RecallRequest) -> Option<String> {
    let handle = RecallHandle::decode(&request.handle)?;
    if handle.broker_name == broker.node.name() || request.is_forwarded {
        return None;
    }
    master_of(broker, &handle.topic, &handle.broker_name).await
}

/// Recalls a delayed message that this broker has stored, so that it is not delivered. Appends a
/// recall record, and blocks until that record is durable. Returns the id of the recalled message.
fn recall_here(
    broker: &Arc<BrokerState>,
    request: &Authorized<RecallRequest>,
) -> Result<String, RequestError> {
    let config = broker.node.config();
    if !config.recall_message_enable {
        let reason = "operation is forbidden (recallMessageEnable=false)";
        return Err(recall_failed(response_code::NO_PERMISSION, reason));
    }
    if !broker.node.is_master() {
        let code = response_code::SLAVE_NOT_AVAILABLE;
        return Err(recall_failed(code, "broker service not available"));
    }

    let now_ms = broker.node.clock.now_ms();
    let accepts_writes = now_ms >= config.start_accept_send_request_time_stamp
        && perm::is_writable(config.broker_permission)
        && broker.accepts_sends().is_ok();
    if !accepts_writes {
        let code = response_code::SERVICE_NOT_AVAILABLE;
        return Err(recall_failed(code, "broker service not available"));
    }

    let Some(topic) = broker.metadata.topics.get(&request.topic) else {
        let reason = format!("the topic[{}] not exist", request.topic);
        return Err(recall_failed(response_code::TOPIC_NOT_EXIST, &reason));
    };
    let handle = validate_handle(broker, &config, request, &topic, now_ms)?;
    if !broker.timers.settings().enabled {
        return Err(recall_failed(
            response_code::SYSTEM_ERROR,
            "timerWheelEnable is false",
        ));
    }

    // The recall record has the same delivery time as the message, so both land in the same timer
    // slot. When the slot is due, the recall record cancels the message. The body of the recall
    // record is only a placeholder.
    let properties = recall_properties(request, &handle);
    let scheduled = ScheduledRecord {
        due_ms: handle.delivery_timestamp_ms,
        bytes: properties.len(),
        is_recall: true,
    };
    check_timer_share(broker, request.principal(), scheduled)?;

    let ack_epoch = broker.pending_send_acks.epoch();
    let stored = put_message(
        broker,
        &BrokerProducedMessage {
            topic: &topic,
            queue_id: 0,
            flag: 0,
            sys_flag: 0,
            born_timestamp: now_ms,
            born_host: broker.node.store_host(),
            reconsume_times: 0,
            body: b"0",
            properties: &String::from_utf8_lossy(&properties),
            delay_level: 0,
        },
    );

    if stored.is_ok() {
        count_timer_share(broker, request.principal(), scheduled);
    }

    let outcome = stored
        .map_err(DurabilityWaitError::from)
        .and_then(|stored| broker.wait_durable(stored.end_phy_offset, ack_epoch));
    match outcome {
        Ok(response_code::SUCCESS) => Ok(handle.unique_key),
        Ok(code) => Err(recall_failed(code, "it is stored, but no slave has it")),
        Err(error) => Err(recall_failed(
            response_code::SYSTEM_ERROR,
            &format!("execute error: {error}"),
        )),
    }
}

/// Decodes the request's recall handle, which names the message to recall. Checks that the message
/// belongs to the request's topic and to this broker. Also checks that the delivery time lies in
/// the future, but less than the maximum delay ahead.
fn validate_handle(
    broker: &Arc<BrokerState>,
    config: &BrokerConfig,
    request: &RecallRequest,
    topic: &Topic,
    now_ms: i64,
) -> Result<RecallHandle, RequestError> {
    let Some(handle) = RecallHandle::decode(&request.handle) else {
        return Err(RequestError::new(
            response_code::ILLEGAL_OPERATION,
            "recall handle is invalid",
        ));
    };

    let illegal = |reason: &str| recall_failed(response_code::ILLEGAL_OPERATION, reason);
    if request.producer_group.contains(char::is_control) {
        return Err(illegal("producer group invalid"));
    }
    if handle.topic != request.topic || !topic.accepts_client_sends {
        return Err(illegal("topic not match"));
    }
    if handle.broker_name != broker.node.name() {
        return Err(illegal("broker service not available"));
    }

    let limits = DeliveryTimeLimits::new(broker, config);
    let remaining_ms = handle.delivery_timestamp_ms - now_ms;
    if !(1..limits.max_delay_ms).contains(&remaining_ms) {
        return Err(illegal("timestamp invalid"));
    }
    Ok(handle)
}

/// The encoded properties of the record that recalls the message with this handle.
fn recall_properties(request: &RecallRequest, handle: &RecallHandle) -> Vec<u8> {
    let deleted_key = format!("{}+{}", request.topic, handle.unique_key);
    let delivery_time = handle.delivery_timestamp_ms.to_string();

    let mut properties = Vec::new();
    for (name, value) in [
        ("TAGS", RECALL_TAG),
        (TIMER_DEL_UNIQKEY, deleted_key.as_str()),
        ("UNIQ_KEY", handle.unique_key.as_str()),
        ("TIMER_DELIVER_MS", delivery_time.as_str()),
        ("PGROUP", request.producer_group.as_str()),
    ] {
        if !value.is_empty() {
            push_property(&mut properties, name, value.as_bytes());
        }
    }
    properties
}

fn recall_failed(code: i32, reason: &str) -> RequestError {
    RequestError::new(code, format!("recall failed, {reason}"))
}
