//! Light queues (`%LMQ%…`), which rocketmq-mqtt uses. A record is in the queue of its topic, and
//! can also be in any number of light queues.
//!
//! A record names its light queues in the property INNER_MULTI_DISPATCH. The store adds the
//! property INNER_MULTI_QUEUE_OFFSET, which lists the record's offset in each of these queues, in
//! the same order. So light queues can be rebuilt from the log like all other queues. The removal
//! of light queues is logged too: a state record of the broker lists the removed queues.

use std::collections::HashSet;
use std::sync::LazyLock;

use memchr::memmem::Finder;

use crate::commit_log::record;
use crate::commit_log::record::{MAX_TOPIC, SCHEDULE_TOPIC, StoredRecord};

/// The prefix of the names of light queues. A light queue is stored as queue 0 of a topic with the
/// same name.
pub const LIGHT_QUEUE_PREFIX: &str = "%LMQ%";
/// The name prefix of the light queues that belong to lite topics. These queues work even if light
/// queues are disabled in the configuration.
pub(crate) const LITE_QUEUE_PREFIX: &str = "%LMQ%$";
/// If a message belongs to a lite topic, its encoded properties begin with these bytes. So the
/// store recognizes such a message by this prefix, and need not search the properties of every
/// message.
pub(crate) const LITE_PROPERTIES_PREFIX: &[u8] = b"INNER_MULTI_DISPATCH\x01%LMQ%$";
pub(crate) const NAMES: &str = "INNER_MULTI_DISPATCH";
pub(crate) const OFFSETS: &str = "INNER_MULTI_QUEUE_OFFSET";
/// The topic of the records that hold the broker's state. Clients cannot send to this topic.
pub const STATE_TOPIC: &str = "rmq_sys_state";
/// The name of a property of [`STATE_TOPIC`] records. The property lists the light queues that the
/// record removes.
pub(crate) const REMOVED_NAMES: &str = "REMOVED_LIGHT_QUEUES";
/// A special value for a record's offset in a light queue. It means that the record removes that
/// queue.
pub(crate) const REMOVED: i64 = -1;
/// Separates the names in [`NAMES`], and the offsets in [`OFFSETS`].
pub(crate) const SEPARATOR: char = ',';
/// Prefixes of the topics whose records are never added to light queues, even if a record names
/// light queues. The records of these topics are either not due for delivery yet, or are being
/// redelivered to a single group.
const EXCLUDED_TOPIC_PREFIXES: &[&str] = &[
    "%RETRY%",
    "rmq_sys_",
    "RMQ_SYS_",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    SCHEDULE_TOPIC,
];

/// Finds the property [`NAMES`] in encoded properties.
pub(crate) static NAMES_FINDER: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new(b"INNER_MULTI_DISPATCH\x01"));

/// Whether `topic` is a valid name for a light queue. As in upstream, the name may not contain a
/// slash. It may not contain NUL bytes either.
pub fn is_light_queue(topic: &str) -> bool {
    topic.len() > LIGHT_QUEUE_PREFIX.len()
        && topic.len() <= MAX_TOPIC
        && topic.starts_with(LIGHT_QUEUE_PREFIX)
        && memchr::memchr2(b'/', 0, topic.as_bytes()).is_none()
}

/// Splits the name of a light queue, `%LMQ%$parent$name`, into the parent topic and the lite topic.
/// Other crates use `protocol::lite::parse_queue_name`. A test in `broker-core` checks that the two
/// functions agree.
pub(crate) fn split_lite_queue(queue: &str) -> Option<(&str, &str)> {
    let (parent, name) = queue.strip_prefix(LITE_QUEUE_PREFIX)?.split_once('$')?;
    (!parent.is_empty() && !name.is_empty()).then_some((parent, name))
}

/// Returns the light queues that `names` lists, without duplicates. `names` is a value of the
/// property INNER_MULTI_DISPATCH. Each queue is returned with its index in the list.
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

    if NAMES_FINDER.find(record.properties).is_none()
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
