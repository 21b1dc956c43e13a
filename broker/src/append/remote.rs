//! Builds the requests with which a broker stores a message on the master of another broker group.

use broker_core::delay::delivery::EscapeMessage;
use broker_core::metadata::topic::perm;
use protocol::body::{QueueData, TopicRouteData};
use protocol::constants::MASTER_ID;
use protocol::header::SendMessageRequestHeaderV2;
use protocol::message::{property, sys_flag};
use protocol::{RemotingCommand, request_code};

/// The master of another broker group that accepts writes to a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EscapeDestination {
    pub(crate) broker_name: String,
    pub(crate) address: String,
    queue_count: i32,
}

/// Returns the masters of other broker groups that accept writes to the topic of `route`.
///
/// The list is sorted by broker name, but starts at the first name after `own_name` and wraps
/// around: group `b` gets `[c, d, a]`. That way, groups that have lost their masters do not all
/// pick the same destination.
pub(crate) fn destinations(route: &TopicRouteData, own_name: &str) -> Vec<EscapeDestination> {
    let mut masters: Vec<EscapeDestination> = route
        .queue_datas
        .iter()
        .filter(|queues| queues.broker_name != own_name)
        .filter_map(|queues| writable_master(route, queues))
        .collect();

    masters.sort_by(|a, b| a.broker_name.cmp(&b.broker_name));
    let first_after_own = masters.partition_point(|master| master.broker_name.as_str() < own_name);
    masters.rotate_left(first_after_own);
    masters
}

/// Returns the master of the broker group that hosts `queues`, or `None` if the queues are not
/// writable or the group has no master.
fn writable_master(route: &TopicRouteData, queues: &QueueData) -> Option<EscapeDestination> {
    let is_writable = perm::is_writable(queues.perm) && queues.write_queue_nums > 0;
    if !is_writable {
        return None;
    }

    let group = route
        .broker_datas
        .iter()
        .find(|group| group.broker_name == queues.broker_name)?;
    Some(EscapeDestination {
        broker_name: queues.broker_name.clone(),
        address: group.broker_addrs.get(&MASTER_ID)?.clone(),
        queue_count: queues.write_queue_nums,
    })
}

/// Builds the request that sends `message` to another broker, the `destination`. All messages from
/// one local queue go to the same queue of the destination.
///
/// `default_group` is used as the producer group if the message has no `PGROUP` property.
pub(crate) fn request(
    message: &EscapeMessage<'_>,
    destination: &EscapeDestination,
    default_group: &str,
    max_reconsume_times: Option<i32>,
) -> RemotingCommand {
    let record = &message.record;
    let group = record
        .property(property::PGROUP)
        .and_then(|group| std::str::from_utf8(group).ok())
        .unwrap_or(default_group);
    let transaction_flag = if message.is_half_message {
        sys_flag::TRANSACTION_PREPARED
    } else {
        0
    };

    let header = SendMessageRequestHeaderV2 {
        producer_group: group.to_owned(),
        topic: message.topic.to_owned(),
        default_topic: String::new(),
        default_topic_queue_nums: destination.queue_count,
        queue_id: message.queue_id.rem_euclid(destination.queue_count),
        sys_flag: (record.sys_flag & !sys_flag::TRANSACTION_MASK) | transaction_flag,
        born_timestamp: record.born_timestamp,
        flag: record.flag,
        properties: Some(String::from_utf8_lossy(&message.properties).into_owned()),
        reconsume_times: Some(record.reconsume_times),
        unit_mode: Some(false),
        max_reconsume_times,
        batch: Some(false),
        broker_name: Some(destination.broker_name.clone()),
    };

    RemotingCommand::request(request_code::SEND_MESSAGE_V2)
        .for_physical_queue()
        .with_header(&header)
        .with_body(record.body.to_vec())
}

#[cfg(test)]
mod tests {
    use protocol::body::BrokerData;

    use super::*;

    #[test]
    fn destinations_are_the_writable_masters_of_other_groups() {
        let mut route = TopicRouteData::default();
        for (name, perm, ids) in [
            ("d", 6, &[0, 1][..]),
            ("a", 6, &[0]),
            ("own", 4, &[0, 1]),
            ("c", 6, &[1]),
            ("b", 4, &[0]),
            ("z", 6, &[0]),
        ] {
            route.queue_datas.push(QueueData {
                broker_name: name.to_owned(),
                perm,
                write_queue_nums: 4,
                ..QueueData::default()
            });
            route.broker_datas.push(BrokerData {
                broker_name: name.to_owned(),
                broker_addrs: ids.iter().map(|id| (*id, format!("{name}{id}"))).collect(),
                ..BrokerData::default()
            });
        }

        let found = destinations(&route, "own");
        let addresses: Vec<_> = found.iter().map(|one| &*one.address).collect();
        assert_eq!(addresses, ["z0", "a0", "d0"]);
    }
}
