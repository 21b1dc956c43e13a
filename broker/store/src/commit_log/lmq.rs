//! Light queues (`%LMQ%…`), which rocketmq-mqtt uses. A record is in the queue of its topic, and
//! can also be in any number of light queues.
//!
//! A record names its light queues in the property INNER_MULTI_DISPATCH. The store adds the
//! record's offsets in them, in the same order, as INNER_MULTI_QUEUE_OFFSET. So light queues can be
//! rebuilt from the log like all other queues. A record of the broker's state can remove light
//! queues in the same way.

use std::collections::HashSet;
use std::sync::LazyLock;

use memchr::memmem::Finder;

use crate::commit_log::record;
use crate::commit_log::record::{MAX_TOPIC, SCHEDULE_TOPIC, StoredRecord};

/// Prefix of the names of light queues. Each light queue is queue 0 of the topic with its name.
pub const LIGHT_QUEUE_PREFIX: &str = "%LMQ%";
/// Prefix of the light queues that belong to lite topics. No configuration key is needed to enable
/// them.
pub(crate) const LITE_QUEUE_PREFIX: &str = "%LMQ%$";
/// How the properties of a message for a lite topic start. Comparing this prefix avoids searching
/// the properties of all other messages.
pub(crate) const LITE_PROPERTIES_PREFIX: &[u8] = b"INNER_MULTI_DISPATCH\x01%LMQ%$";
pub(crate) const NAMES: &str = "INNER_MULTI_DISPATCH";
pub(crate) const OFFSETS: &str = "INNER_MULTI_QUEUE_OFFSET";
/// The topic of the records with the broker's state. No client can send to it.
pub const STATE_TOPIC: &str = "rmq_sys_state";
/// The property of a [`STATE_TOPIC`] record that lists the light queues that the record removes.
pub(crate) const REMOVED_NAMES: &str = "REMOVED_LIGHT_QUEUES";
/// Stands in for a record's offset in a light queue, and means that the record removes that queue.
pub(crate) const REMOVED: i64 = -1;
/// Separates the names in [`NAMES`], and the offsets in [`OFFSETS`].
pub(crate) const SEPARATOR: char = ',';
/// Prefixes of the topics whose records enter no light queue, although they may name some: these
/// records are not delivered yet, or are redelivered to one group.
const EXCLUDED_TOPIC_PREFIXES: &[&str] = &[
    "%RETRY%",
    "rmq_sys_",
    "RMQ_SYS_",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    SCHEDULE_TOPIC,
];

/// Finds the property [`NAMES`] in encoded properties.
pub(crate) static NAMED: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new(b"INNER_MULTI_DISPATCH\x01"));

/// Whether `topic` is a valid name for a light queue. As in upstream, it may contain anything but a
/// slash. NUL bytes are rejected too.
pub fn is_light_queue(topic: &str) -> bool {
    topic.len() > LIGHT_QUEUE_PREFIX.len()
        && topic.len() <= MAX_TOPIC
        && topic.starts_with(LIGHT_QUEUE_PREFIX)
        && memchr::memchr2(b'/', 0, topic.as_bytes()).is_none()
}

/// Parent topic and lite topic of a light queue named `%LMQ%$parent$name`. Other crates use
/// `protocol::lite::parse_queue_name`; a test in `broker-core` checks that both agree.
pub(crate) fn split_lite_queue(queue: &str) -> Option<(&str, &str)> {
    let (parent, name) = queue.strip_prefix(LITE_QUEUE_PREFIX)?.split_once('$')?;
    (!parent.is_empty() && !name.is_empty()).then_some((parent, name))
}

/// The light queues in a value of INNER_MULTI_DISPATCH, without duplicates, each with its index in
/// the list.
pub fn light_queues(names: &str) -> impl Iterator<Item = (usize, &str)> {
    // A single name has no duplicates, so it needs no set.
    let mut earlier_names = names.contains(SEPARATOR).then(HashSet::new);
    names.split(SEPARATOR).enumerate().filter(move |(_, name)| {
        is_light_queue(name)
            && earlier_names
                .as_mut()
                .is_none_or(|earlier_names| earlier_names.insert(*name))
    })
}

pub(crate) fn may_be_in_light_queues(topic: &str) -> bool {
    !EXCLUDED_TOPIC_PREFIXES
        .iter()
        .any(|prefix| topic.starts_with(prefix))
}

/// The light queues that contain this record, each with the record's offset in it. For a record
/// that removes light queues, returns those queues with the offset [`REMOVED`].
pub(crate) fn lmq_offsets(record: &StoredRecord<'_>) -> Vec<(String, i64)> {
    if record.topic == STATE_TOPIC {
        let names = record.property(REMOVED_NAMES).unwrap_or_default();
        let removed = light_queues(&names).map(|(_, name)| (name.to_owned(), REMOVED));
        return removed.collect();
    }

    if NAMED.find(record.properties).is_none()
        || !may_be_in_light_queues(record.topic)
        || !record::enters_queue(record.sys_flag)
    {
        return Vec::new();
    }

    // The two properties are parallel lists: the nth offset belongs to the nth name.
    let (Some(names), Some(offset_list)) = (record.property(NAMES), record.property(OFFSETS))
    else {
        return Vec::new();
    };
    let offsets: Vec<Option<i64>> = offset_list
        .split(SEPARATOR)
        .map(|offset| offset.parse().ok().filter(|offset| *offset >= 0))
        .collect();
    light_queues(&names)
        .filter_map(|(index, name)| Some((name.to_owned(), (*offsets.get(index)?)?)))
        .collect()
}
