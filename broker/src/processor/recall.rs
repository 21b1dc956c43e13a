//! RECALL_MESSAGE (370): recalls a message that is not due yet (upstream `RecallMessageProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::perm;
use broker_core::state::DurabilityError;
use protocol::message::push_property;
use protocol::{RemotingCommand, response_code};
use store::TIMER_DEL_UNIQKEY;

use super::handler::{ExtFieldAccess, RequestError, RequestHandlerResult, ok};
use super::reply::{FORWARD_TIMEOUT, FORWARDED, forwarded_request};
use crate::messaging::inner::{InnerMessage, put_message};
use crate::messaging::timers::{DeliveryTimeLimits, RecallHandle};

/// Tag of the record that recalls a message.
const RECALL_TAG: &str = "_RECALL_TAG_";

/// Clients that speak gRPC send the request to any broker. It passes on what another one has to
/// recall.
pub(crate) async fn recall_message(
    broker: Arc<BrokerState>,
    request: RemotingCommand,
) -> RequestHandlerResult {
    if let Some(address) = owner(&broker, &request).await {
        let passed = forwarded_request(&request);
        let response = broker.masters.invoke(&address, passed, FORWARD_TIMEOUT);
        return response.await.map_err(|error| {
            RequestError::system_error(format!("recall failed, {address} does not answer: {error}"))
        });
    }
    let recalled = tokio::task::spawn_blocking(move || recall(&broker, &request));
    let failed =
        |error| RequestError::system_error(format!("recall failed, execute error: {error}"));
    recalled.await.map_err(failed)?
}

/// The address of the master that has the message, if it is another one.
async fn owner(broker: &BrokerState, request: &RemotingCommand) -> Option<String> {
    let handle = RecallHandle::decode(request.ext("recallHandle")?)?;
    if handle.broker_name == broker.node.name() || request.ext(FORWARDED).is_some() {
        return None;
    }
    let route = broker.routes.topic_route(&handle.topic).await?;
    let owner = route
        .broker_datas
        .iter()
        .find(|data| data.broker_name == handle.broker_name)?;
    owner.broker_addrs.get(&0).cloned()
}

fn recall(broker: &Arc<BrokerState>, request: &RemotingCommand) -> RequestHandlerResult {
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
    let topic = request.text("topic")?;
    let topics = &broker.metadata.topics;
    let Some(known) = topics.get(topic) else {
        let code = response_code::TOPIC_NOT_EXIST;
        return refuse(code, &format!("the topic[{topic}] not exist"));
    };
    let illegal = |remark| refuse(response_code::ILLEGAL_OPERATION, remark);
    let Some(handle) = RecallHandle::decode(request.text_or_blank("recallHandle")) else {
        return Err(RequestError::new(
            response_code::ILLEGAL_OPERATION,
            "recall handle is invalid",
        ));
    };
    let group = request.text_or_blank("producerGroup");
    if group.contains(char::is_control) {
        return illegal("producer group invalid");
    }
    if handle.topic != topic || !known.may_be_sent_to {
        return illegal("topic not match");
    }
    if handle.broker_name != broker.node.name() {
        return illegal("broker service not available");
    }
    let rules = DeliveryTimeLimits::new(broker, &config);
    if !(1..rules.max_delay_ms).contains(&(handle.deliver_ms - now)) {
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
        ("TIMER_DELIVER_MS", &handle.deliver_ms.to_string()),
        ("PGROUP", group),
    ] {
        if !value.is_empty() {
            push_property(&mut properties, name, value.as_bytes());
        }
    }
    let properties = String::from_utf8_lossy(&properties);
    // The new record has the time of the message, so both are in the same slot, and the message is
    // not delivered.
    let era = broker.acks.epoch();
    let stored = put_message(
        broker,
        &InnerMessage {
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
        .map_err(DurabilityError::from)
        .and_then(|stored| broker.wait_durable(stored.end, era));
    match safe {
        Ok(response_code::SUCCESS) => Ok(ok()?
            .with_ext("msgId", handle.unique_key)
            .with_ext("MSG_REGION", config.region_id.as_str())),
        Ok(code) => refuse(code, "it is stored, but no slave has it"),
        Err(error) => refuse(
            response_code::SYSTEM_ERROR,
            &format!("execute error: {error}"),
        ),
    }
}
