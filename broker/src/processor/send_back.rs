//! CONSUMER_SEND_MSG_BACK (36): a consumer returns a message that it could not handle. The message
//! goes to the group's retry topic, with a longer delay each time, and finally to the dead-letter
//! topic.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::{SCHEDULE_TOPIC, perm};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::{MessageRecordView, find_property, property};
use protocol::{RemotingCommand, response_code};

use super::handler::{ExtFieldAccess, RequestError, RequestHandlerResult, ok};
use crate::messaging::inner::{self, InnerMessage};
use crate::messaging::retries::retry_properties;

/// From this client version on, the request's own `maxReconsumeTimes` is used (V3_4_9).
const VERSION_WITH_MAX_RECONSUME_TIMES: i32 = 121;
/// Queues of a dead-letter topic (upstream `DLQ_NUMS_PER_GROUP`).
const DLQ_QUEUES: i32 = 1;
/// Delay level of a message's first retry. Each further retry uses the next level.
const FIRST_RETRY_LEVEL: i32 = 3;

/// Reads the record, so it may block.
pub(crate) fn consumer_send_msg_back(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group_name = request.text("group")?;
    let offset = request.number::<i64>("offset")?;
    if !broker.node.is_master() {
        // The consumer then sends the message to its retry topic itself.
        return Err(RequestError::system_error(broker.not_master().1));
    }
    let config = broker.node.config();
    let Some(group) = broker
        .metadata
        .groups
        .find_or_create(group_name, config.auto_create_subscription_group)
    else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("subscription group not exist, {group_name}"),
        ));
    };
    if !perm::is_writable(config.broker_permission) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            format!(
                "the broker[{}] sending message is forbidden",
                broker.node.address()
            ),
        ));
    }
    if group.retry_queue_nums <= 0 {
        return ok();
    }
    let unit = request.flag("unitMode");
    let retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{group_name}");
    let mut target = broker.metadata.topics.create_for_group(
        &retry_topic,
        group.retry_queue_nums,
        perm::READ | perm::WRITE,
        unit,
    )?;
    if !perm::is_writable(target.config.perm) {
        return Err(RequestError::new(
            response_code::NO_PERMISSION,
            format!("the topic[{retry_topic}] sending message is forbidden"),
        ));
    }
    let bytes = u64::try_from(offset)
        .ok()
        .and_then(|offset| broker.store.record_at(offset));
    let record = bytes
        .as_ref()
        .and_then(|bytes| MessageRecordView::parse(bytes).ok());
    let Some(record) = record else {
        return Err(RequestError::system_error(format!(
            "look message by offset failed, {offset}"
        )));
    };

    let max_reconsume_times = if request.version >= VERSION_WITH_MAX_RECONSUME_TIMES {
        request.number_or("maxReconsumeTimes", group.retry_max_times)
    } else {
        group.retry_max_times
    };
    let requested_level = request.number_or("delayLevel", 0);
    let is_dead = record.reconsume_times >= max_reconsume_times || requested_level < 0;
    let delay = match (is_dead, requested_level) {
        (true, _) => 0,
        (false, 0) => FIRST_RETRY_LEVEL.saturating_add(record.reconsume_times),
        (false, level) => level,
    };
    if is_dead {
        let dead_letters = format!("{DLQ_GROUP_TOPIC_PREFIX}{group_name}");
        target = broker.metadata.topics.create_for_group(
            &dead_letters,
            DLQ_QUEUES,
            perm::READ | perm::WRITE,
            unit,
        )?;
    }
    if !target.is_registered() {
        // The topic may be new. Its record must come before its messages, or the broker would not
        // know it after a crash.
        let logged = broker.state_log.flush_metadata();
        logged.map_err(|error| RequestError::system_error(error.to_string()))?;
    }
    let queue_id = random_queue(if is_dead {
        DLQ_QUEUES
    } else {
        group
            .retry_queue_nums
            .min(target.config.write_queue_nums.max(1))
    });

    let properties = retry_properties(&record, delay);
    let message = InnerMessage {
        topic: &target,
        queue_id,
        flag: record.flag,
        sys_flag: record.sys_flag,
        born_timestamp: record.born_timestamp,
        born_host: record.born_host,
        reconsume_times: record.reconsume_times.saturating_add(1),
        prepared_transaction_offset: 0,
        body: record.body,
        properties: &String::from_utf8_lossy(&properties),
        delay_level: delay,
    };
    let era = broker.acks.epoch();
    let appended = inner::put_message(broker, &message).map_err(|error| {
        broker.node.stats.put_failed();
        RequestError::system_error(error.to_string())
    })?;
    // The consumer commits behind the message next, and may do that on a slave.
    broker.wait_durable(appended.end, era)?;
    let stored_under = if delay > 0 {
        SCHEDULE_TOPIC
    } else {
        target.name()
    };
    broker.node.stats.put(
        &broker.node.stats.topic(stored_under),
        1,
        appended.end - appended.phy_offset,
    );
    let original = find_property(&properties, property::RETRY_TOPIC).unwrap_or_default();
    broker
        .node
        .stats
        .sent_back(&String::from_utf8_lossy(original), group_name);
    ok()
}

fn random_queue(queues: i32) -> i32 {
    let nanos = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |now| now.subsec_nanos());
    i32::try_from(nanos / 1000 % u32::try_from(queues.max(1)).unwrap_or(1)).unwrap_or(0)
}
