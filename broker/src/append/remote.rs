//! Builds the requests with which a broker stores a message on the master of another broker group.

use broker_core::delay::delivery::EscapeMessage;
use broker_core::metadata::topic::perm;
use protocol::body::TopicRouteData;
use protocol::constants::MASTER_ID;
use protocol::header::SendMessageRequestHeaderV2;
use protocol::message::{property, sys_flag};
use protocol::{RemotingCommand, request_code};

/// A master that takes messages of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteEscapeDestination {
    pub(crate) broker_name: String,
    pub(crate) address: String,
    queue_count: i32,
}

/// The masters of other groups that take messages of the topic. They are in the order of their
/// names and begin with the first one behind this group, so that several groups without a master
/// choose different ones.
pub(crate) fn destinations(route: &TopicRouteData, own_name: &str) -> Vec<RemoteEscapeDestination> {
    let mut found: Vec<RemoteEscapeDestination> = route
        .queue_datas
        .iter()
        .filter(|queues| queues.broker_name != own_name)
        .filter(|queues| perm::is_writable(queues.perm) && queues.write_queue_nums > 0)
        .filter_map(|queues| {
            let mut groups = route.broker_datas.iter();
            let group = groups.find(|group| group.broker_name == queues.broker_name)?;
            Some(RemoteEscapeDestination {
                broker_name: queues.broker_name.clone(),
                address: group.broker_addrs.get(&MASTER_ID)?.clone(),
                queue_count: queues.write_queue_nums,
            })
        })
        .collect();
    found.sort_by(|a, b| a.broker_name.cmp(&b.broker_name));
    let behind = found.partition_point(|one| *one.broker_name < *own_name);
    found.rotate_left(behind);
    found
}

/// The send of this message to a master. Messages of one queue stay together.
pub(crate) fn request(
    message: &EscapeMessage<'_>,
    to: &RemoteEscapeDestination,
    inner_group: &str,
    max_reconsume_times: Option<i32>,
) -> RemotingCommand {
    let record = &message.record;
    let group = record
        .property(property::PGROUP)
        .and_then(|group| std::str::from_utf8(group).ok())
        .unwrap_or(inner_group);
    let transaction = if message.is_half_message {
        sys_flag::TRANSACTION_PREPARED
    } else {
        0
    };
    let header = SendMessageRequestHeaderV2 {
        producer_group: group.to_owned(),
        topic: message.topic.to_owned(),
        default_topic: String::new(),
        default_topic_queue_nums: to.queue_count,
        queue_id: message.queue_id.rem_euclid(to.queue_count),
        sys_flag: record.sys_flag & !sys_flag::TRANSACTION_MASK | transaction,
        born_timestamp: record.born_timestamp,
        flag: record.flag,
        properties: Some(String::from_utf8_lossy(&message.properties).into_owned()),
        reconsume_times: Some(record.reconsume_times),
        unit_mode: Some(false),
        max_reconsume_times,
        batch: Some(false),
        broker_name: Some(to.broker_name.clone()),
    };
    RemotingCommand::request(request_code::SEND_MESSAGE_V2)
        .for_physical_queue()
        .with_header(&header)
        .with_body(record.body.to_vec())
}

#[cfg(test)]
mod tests {
    use protocol::body::{BrokerData, QueueData};

    use super::*;

    #[test]
    fn messages_go_to_masters_of_other_groups_that_take_them() {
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
