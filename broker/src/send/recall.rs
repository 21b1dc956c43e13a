//! Recalls a message that is not due yet (upstream `RecallMessageProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::perm;
use broker_core::state::DurabilityWaitError;
use protocol::header::{RecallMessageRequestHeader, RecallMessageResponseHeader};
use protocol::message::push_property;
use protocol::{RemotingCommand, request_code, response_code};
use smallvec::smallvec;
use store::TIMER_DEL_UNIQKEY;

use crate::append::delivery_time::{RecallHandle, TimerDeliveryTimeLimits};
use crate::append::inner::{BrokerProducedMessage, put_message};
use crate::authorization::{AccessControlledRequest, AclResources, Authorized, published};
use crate::blocking::run_blocking;
use crate::forward::{forward, master_of};
use crate::request_error::RequestError;

/// Tag of the record that recalls a message.
const RECALL_TAG: &str = "_RECALL_TAG_";

pub(crate) struct RecallRequest {
    pub(crate) topic: String,
    /// From the response to the send.
    pub(crate) handle: String,
    pub(crate) producer_group: String,
    /// It comes from another broker, and goes no further.
    pub(crate) is_forwarded: bool,
}

impl AccessControlledRequest for RecallRequest {
    fn code(&self) -> i32 {
        request_code::RECALL_MESSAGE
    }

    fn resources(&self) -> AclResources<'_> {
        smallvec![published(&self.topic)]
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

/// Returns the id of the recalled message. gRPC clients send the request to any broker, which
/// forwards it to the one that has the message.
pub(crate) async fn recall(
    broker: &Arc<BrokerState>,
    request: Authorized<RecallRequest>,
) -> Result<String, RequestError> {
    let Some(address) = owner(broker, &request).await else {
        return run_blocking(broker, move |broker| recall_here(broker, &request)).await;
    };
    let header = RecallMessageRequestHeader::from(&*request);
    let command = RemotingCommand::request(request_code::RECALL_MESSAGE).with_header(&header);
    let response = forward(broker, &address, request.principal(), &command).await;
    let response = response.map_err(|error| {
        RequestError::system_error(format!("recall failed, {address} does not answer: {error}"))
    })?;
    let recalled: RecallMessageResponseHeader = RequestError::check(response)?.header()?;
    Ok(recalled.msg_id)
}

/// The address of the master that has the message, if it is another one.
async fn owner(broker: &BrokerState, request: &RecallRequest) -> Option<String> {
    let handle = RecallHandle::decode(&request.handle)?;
    if handle.broker_name == broker.node.name() || request.is_forwarded {
        return None;
    }
    master_of(broker, &handle.topic, &handle.broker_name).await
}

fn recall_here(broker: &Arc<BrokerState>, request: &RecallRequest) -> Result<String, RequestError> {
    let refuse =
        |code, remark: &str| Err(RequestError::new(code, format!("recall failed, {remark}")));
    let config = broker.node.config();
    if !config.recall_message_enable {
        return refuse(
            response_code::NO_PERMISSION,
            "operation is forbidden (recallMessageEnable=false)",
        );
    }
    if !broker.node.is_master() {
        let code = response_code::SLAVE_NOT_AVAILABLE;
        return refuse(code, "broker service not available");
    }
    let now = broker.node.clock.now_ms();
    if now < config.start_accept_send_request_time_stamp
        || !perm::is_writable(config.broker_permission)
        || broker.accepts_sends().is_err()
    {
        let code = response_code::SERVICE_NOT_AVAILABLE;
        return refuse(code, "broker service not available");
    }
    let topic = &*request.topic;
    let topics = &broker.metadata.topics;
    let Some(known) = topics.get(topic) else {
        let code = response_code::TOPIC_NOT_EXIST;
        return refuse(code, &format!("the topic[{topic}] not exist"));
    };
    let illegal = |remark| refuse(response_code::ILLEGAL_OPERATION, remark);
    let Some(handle) = RecallHandle::decode(&request.handle) else {
        return Err(RequestError::new(
            response_code::ILLEGAL_OPERATION,
            "recall handle is invalid",
        ));
    };
    let group = &*request.producer_group;
    if group.contains(char::is_control) {
        return illegal("producer group invalid");
    }
    if handle.topic != topic || !known.accepts_client_sends {
        return illegal("topic not match");
    }
    if handle.broker_name != broker.node.name() {
        return illegal("broker service not available");
    }
    let rules = TimerDeliveryTimeLimits::new(broker, &config);
    if !(1..rules.max_delay_ms).contains(&(handle.delivery_timestamp_ms - now)) {
        return illegal("timestamp invalid");
    }
    if !broker.timers.settings().enabled {
        return refuse(response_code::SYSTEM_ERROR, "timerWheelEnable is false");
    }
    let mut properties = Vec::new();
    for (name, value) in [
        ("TAGS", RECALL_TAG),
        (TIMER_DEL_UNIQKEY, &format!("{topic}+{}", handle.unique_key)),
        ("UNIQ_KEY", &handle.unique_key),
        (
            "TIMER_DELIVER_MS",
            &handle.delivery_timestamp_ms.to_string(),
        ),
        ("PGROUP", group),
    ] {
        if !value.is_empty() {
            push_property(&mut properties, name, value.as_bytes());
        }
    }
    let properties = String::from_utf8_lossy(&properties);
    // The new record has the time of the message, so both are in the same slot, and the message is
    // not delivered.
    let epoch = broker.pending_send_acks.epoch();
    let stored = put_message(
        broker,
        &BrokerProducedMessage {
            topic: &known,
            queue_id: 0,
            flag: 0,
            sys_flag: 0,
            born_timestamp: now,
            born_host: broker.node.store_host(),
            reconsume_times: 0,
            prepared_transaction_offset: 0,
            body: b"0",
            properties: &properties,
            delay_level: 0,
        },
    );
    let safe = stored
        .map_err(DurabilityWaitError::from)
        .and_then(|stored| broker.wait_durable(stored.end_phy_offset, epoch));
    match safe {
        Ok(response_code::SUCCESS) => Ok(handle.unique_key),
        Ok(code) => refuse(code, "it is stored, but no slave has it"),
        Err(error) => refuse(
            response_code::SYSTEM_ERROR,
            &format!("execute error: {error}"),
        ),
    }
}
