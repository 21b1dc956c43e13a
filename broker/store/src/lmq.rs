//! Light queues (`%LMQ%…`), which rocketmq-mqtt uses: one record is in its own queue and in any number of these.
//!
//! A record names them in the property INNER_MULTI_DISPATCH. The store adds its offsets in them, in the same order, as
//! INNER_MULTI_QUEUE_OFFSET. So they can be rebuilt from the log like all other queues.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use memchr::memmem::Finder;

use crate::consume_queue::{ConsumeQueue, ConsumeQueueStore};
use crate::error::PutError;
use crate::record::{self, MAX_PROPERTIES, MAX_TOPIC, SCHEDULE_TOPIC, StoredRecord};

/// Begin of the names of light queues. Each is queue 0 of a topic with this name.
pub const LIGHT_QUEUE_PREFIX: &str = "%LMQ%";
const NAMES: &str = "INNER_MULTI_DISPATCH";
const OFFSETS: &str = "INNER_MULTI_QUEUE_OFFSET";
/// Between two names, and between two offsets.
const SEPARATOR: char = ',';
/// Begins of topics whose records are in no light queue, although they may name some: these records are not delivered yet,
/// or are delivered again to one group.
const EXCLUDED_TOPIC_PREFIXES: &[&str] = &[
    "%RETRY%",
    "rmq_sys_",
    "RMQ_SYS_",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    SCHEDULE_TOPIC,
];

static NAMED: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new(b"INNER_MULTI_DISPATCH\x01"));

/// Whether this can be the name of a light queue. Like upstream, it may contain anything but a slash.
pub fn is_light_queue(topic: &str) -> bool {
    topic.len() > LIGHT_QUEUE_PREFIX.len()
        && topic.len() <= MAX_TOPIC
        && topic.starts_with(LIGHT_QUEUE_PREFIX)
        && !topic.contains(['/', '\0'])
}

/// The light queues among these names, each once, with its place in the list.
fn light_queues(names: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut seen = HashSet::new();
    names
        .split(SEPARATOR)
        .enumerate()
        .filter(move |(_, name)| is_light_queue(name) && seen.insert(*name))
}

fn may_be_in_light_queues(topic: &str) -> bool {
    !EXCLUDED_TOPIC_PREFIXES
        .iter()
        .any(|begin| topic.starts_with(begin))
}

/// The light queues that contain this record, with its offsets in them.
pub(crate) fn lmq_offsets(record: &StoredRecord<'_>) -> Vec<(String, i64)> {
    if NAMED.find(record.properties).is_none()
        || !may_be_in_light_queues(record.topic)
        || !record::enters_queue(record.sys_flag)
    {
        return Vec::new();
    }
    let (Some(names), Some(offsets)) = (record.property(NAMES), record.property(OFFSETS)) else {
        return Vec::new();
    };
    let offsets: Vec<Option<i64>> = offsets
        .split(SEPARATOR)
        .map(|offset| offset.parse().ok().filter(|offset| *offset >= 0))
        .collect();
    light_queues(&names)
        .filter_map(|(at, name)| Some((name.to_owned(), (*offsets.get(at)?)?)))
        .collect()
}

/// How many records of one append name a light queue, by the queue's name.
pub(crate) type LmqRecordCounts = HashMap<Box<str>, i64>;

/// The light queues of a record that is being appended.
pub(crate) struct LmqDispatch {
    /// The record's properties. [`LmqDispatch::assign_offsets`] adds the offsets.
    pub(crate) properties: Vec<u8>,
    /// Length without the offsets.
    base: usize,
    /// Number of names, including those that name no light queue.
    names: usize,
    pub(crate) queues: Vec<LmqTarget>,
}

pub(crate) struct LmqTarget {
    /// Its place among the names.
    at: usize,
    pub(crate) queue: Arc<ConsumeQueue>,
    /// Number of earlier records of the same append that are in this queue, too.
    before: i64,
}

impl LmqDispatch {
    /// Finds the light queues that the properties name. Creates missing ones, up to `limit` in all.
    pub(crate) fn from_properties(
        queues: &ConsumeQueueStore,
        limit: usize,
        topic: &str,
        properties: &[u8],
        named: &mut LmqRecordCounts,
    ) -> Result<Option<Box<Self>>, PutError> {
        if NAMED.find(properties).is_none() || !may_be_in_light_queues(topic) {
            return Ok(None);
        }
        let Some(names) = record::property(properties, NAMES) else {
            return Ok(None);
        };
        // Offsets of an earlier place of this message are replaced.
        let kept = properties
            .split(|b| *b == 2)
            .filter(|entry| !entry.is_empty() && !record::is_property(entry, OFFSETS));
        let mut own = Vec::with_capacity(properties.len() + 64);
        for entry in kept {
            own.extend_from_slice(entry);
            own.push(2);
        }
        let mut found = Vec::new();
        for (at, name) in light_queues(&names) {
            let queue = match queues.find(name, 0) {
                Ok(Some(queue)) => queue,
                Ok(None) if queues.light_queues() >= limit => {
                    return Err(PutError::TooManyLightQueues(limit));
                }
                _ => queues.get(name, 0).map_err(|error| {
                    tracing::error!(name, %error, "cannot open a light queue");
                    PutError::Busy("a light queue cannot be opened")
                })?,
            };
            let count = named.entry(name.into()).or_default();
            found.push(LmqTarget {
                at,
                queue,
                before: *count,
            });
            *count += 1;
        }
        if found.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::new(Self {
            base: own.len(),
            properties: own,
            names: names.split(SEPARATOR).count(),
            queues: found,
        })))
    }

    /// Adds the offsets that the record will get. Call it under the append lock.
    pub(crate) fn assign_offsets(&mut self) -> Result<(), PutError> {
        let out = &mut self.properties;
        out.truncate(self.base);
        out.extend_from_slice(OFFSETS.as_bytes());
        out.push(1);
        let mut queues = self.queues.iter().peekable();
        for at in 0..self.names {
            if at > 0 {
                out.push(SEPARATOR as u8);
            }
            // Upstream needs a number for each name.
            let offset = queues.next_if(|queue| queue.at == at);
            let offset = offset.map_or(0, |light| light.queue.end_offset() + light.before);
            out.extend_from_slice(offset.to_string().as_bytes());
        }
        out.push(2);
        if out.len() <= MAX_PROPERTIES {
            Ok(())
        } else {
            Err(PutError::PropertiesTooLong(out.len()))
        }
    }
}
