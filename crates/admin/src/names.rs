//! Helpers that interpret routes, permissions and the names of topics and groups, so that all tools
//! show them in the same way.

use std::collections::BTreeMap;

use protocol::body::{
    BrokerData, ConsumeStats, MessageQueue, OffsetWrapper, PERM_READ, PERM_WRITE, QueueData,
    TopicRouteData,
};
use protocol::constants::MASTER_ID;

use crate::error::{AdminError, Result};

/// The consumer group that tools use to read messages.
pub const TOOLS_GROUP: &str = "TOOLS_CONSUMER";

/// The topic in which messages with a delay level wait, with one queue for each level. The retries
/// of pull-mode consumers wait here too.
pub const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";

/// Extracts `host:port` from a client address that a broker reports in Java's form, such as
/// `/10.0.0.7:48014`.
pub fn client_address(reported: &str) -> &str {
    reported.rsplit('/').next().unwrap_or(reported)
}

/// Returns the addresses of the masters, by broker name.
///
/// For a broker group without a master, the address of another replica is returned. Such a replica
/// answers read requests. It rejects most changes, but accepts some. Call [`require_masters`]
/// before making a change that a slave would accept.
pub fn masters(brokers: &BTreeMap<String, BrokerData>) -> BTreeMap<String, String> {
    brokers
        .iter()
        .filter_map(|(name, data)| Some((name.clone(), address_of(data)?)))
        .collect()
}

/// Checks that each of these broker groups has a master. Call this before a topic deletion, an
/// offset reset or a config change. A slave would acknowledge such a change, but its master would
/// never learn of it.
///
/// # Errors
///
/// [`AdminError::NoMaster`] with the first group that has no master.
pub fn require_masters<'a>(groups: impl IntoIterator<Item = &'a BrokerData>) -> Result<()> {
    let mut groups = groups.into_iter();
    match groups.find(|group| !group.broker_addrs.contains_key(&MASTER_ID)) {
        Some(group) => Err(AdminError::NoMaster(group.broker_name.clone())),
        None => Ok(()),
    }
}

/// Returns an address of the broker group `broker_name` in `route`: the master's address, or that
/// of any replica if there is no master.
pub fn select_broker_addr(route: &TopicRouteData, broker_name: &str) -> Option<String> {
    let mut brokers = route.broker_datas.iter();
    address_of(brokers.find(|data| data.broker_name == broker_name)?)
}

fn address_of(data: &BrokerData) -> Option<String> {
    data.broker_addrs
        .get(&MASTER_ID)
        .or_else(|| data.broker_addrs.values().next())
        .cloned()
}

/// Whether this is one of the topics that brokers create for themselves at startup.
pub fn is_system_topic(topic: &str) -> bool {
    const NAMES: [&str; 8] = [
        "SELF_TEST_TOPIC",
        "TBW102",
        "BenchmarkTest",
        "OFFSET_MOVED_EVENT",
        SCHEDULE_TOPIC,
        "RMQ_SYS_TRACE_TOPIC",
        "RMQ_SYS_TRANS_HALF_TOPIC",
        "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    ];
    NAMES.contains(&topic)
        || topic == "TRANS_CHECK_MAX_TIME_TOPIC"
        || topic.starts_with("rmq_sys_")
        || topic.ends_with("_REPLY_TOPIC")
}

/// Whether this is one of the groups that brokers and tools create for themselves.
pub fn is_system_group(group: &str) -> bool {
    const NAMES: [&str; 4] = [
        TOOLS_GROUP,
        "FILTERSRV_CONSUMER",
        "SELF_TEST_C_GROUP",
        "SELF_TEST_P_GROUP",
    ];
    NAMES.contains(&group) || group.starts_with("CID_ONS") || group.starts_with("CID_RMQ_SYS_")
}

/// The longest name of a topic or group that brokers accept.
pub const MAX_NAME_LENGTH: usize = 127;

/// Whether brokers accept this name of a topic or group (upstream: `TopicValidator`).
pub fn is_valid_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "%|-_".contains(c);
    !name.is_empty() && name.len() <= MAX_NAME_LENGTH && name.chars().all(allowed)
}

/// Formats permission bits as `rw`, `r-` or `-w`.
pub fn perm_text(perm: i32) -> String {
    let bit = |mask, letter| if perm & mask == 0 { '-' } else { letter };
    [bit(PERM_READ, 'r'), bit(PERM_WRITE, 'w')].iter().collect()
}

/// The number of messages that a group has not consumed yet.
pub fn consumer_lag(stats: &ConsumeStats) -> i64 {
    let in_queues: i64 = stats.offset_table.values().map(OffsetWrapper::lag).sum();
    in_queues + stats.lite_lag.unwrap_or(0)
}

/// Returns one address for each broker name in `route`, chosen as in [`select_broker_addr`].
pub fn route_brokers(route: &TopicRouteData) -> BTreeMap<String, String> {
    route
        .broker_datas
        .iter()
        .filter_map(|data| Some((data.broker_name.clone(), address_of(data)?)))
        .collect()
}

/// Returns queues of each broker in `route`, each with its broker's address. `count` returns how
/// many queues to take from a broker, starting at queue id 0.
pub(crate) fn route_queues(
    route: &TopicRouteData,
    topic: &str,
    count: fn(&QueueData) -> i32,
) -> BTreeMap<MessageQueue, String> {
    let mut queues = BTreeMap::new();
    for data in &route.queue_datas {
        if let Some(address) = select_broker_addr(route, &data.broker_name) {
            let queue = |id| MessageQueue::new(topic, &data.broker_name, id);
            queues.extend((0..count(data)).map(|id| (queue(id), address.clone())));
        }
    }
    queues
}

/// Returns the queues that consumers may read, each with the address of a broker that has it.
pub fn read_queues(route: &TopicRouteData, topic: &str) -> BTreeMap<MessageQueue, String> {
    route_queues(route, topic, |data| match data.perm & PERM_READ {
        0 => 0,
        _ => data.read_queue_nums,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_brokers_accept() {
        assert!(is_valid_name("a-b_C%|9") && is_valid_name(&"x".repeat(127)));
        assert!(!is_valid_name("") && !is_valid_name("a b") && !is_valid_name(&"x".repeat(128)));
    }

    #[test]
    fn permissions_and_system_topics() {
        assert_eq!(
            (
                perm_text(6).as_str(),
                perm_text(4).as_str(),
                perm_text(2).as_str()
            ),
            ("rw", "r-", "-w")
        );
        assert!(
            is_system_topic("rmq_sys_wheel_timer")
                && is_system_topic("demo_REPLY_TOPIC")
                && !is_system_topic("orders")
        );
    }
}
