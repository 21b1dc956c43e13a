//! Static topics (upstream package `protocol.statictopic`). A static topic has a fixed number of
//! logical queues, and each logical queue is backed by a physical queue on one broker. Java clients
//! of 5.x send the logical queue id in their requests, and the broker translates it to the physical
//! id.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The name of an ext field in requests that address one queue. If its value is `false`, the
/// request's queue id is a physical id, even if the topic is static.
pub const LOGICAL_FIELD: &str = "lo";
/// The maximum number of logical queues of a static topic. The limit is needed because clients and
/// tools build a list of all logical queues.
pub const MAX_LOGICAL_QUEUES: i32 = 65_536;

/// One broker's part of a static topic, as it appears in routes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopicQueueMappingInfo {
    /// The `brokerName` that a master and its slaves share.
    pub bname: String,
    /// Physical queue id by logical queue id.
    pub curr_id_map: BTreeMap<i32, i32>,
    /// Whether the mapping is marked as outdated.
    pub dirty: bool,
    /// The generation of the mapping. If mappings conflict, the one with the highest epoch wins.
    pub epoch: i64,
    /// Scope of the mapping; normally `__global__`.
    pub scope: String,
    /// Full topic name, including any namespace or retry prefix.
    pub topic: String,
    /// Number of logical queues on all brokers.
    pub total_queues: i32,
}

/// The logical queues of a static topic that one broker has.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TopicQueueMappingDetail {
    /// The `brokerName` of this broker.
    pub bname: String,
    /// Generation of the mapping; it grows with each change.
    pub epoch: i64,
    /// The history of each logical queue, by logical queue id. A history lists the physical queues
    /// that have backed the logical queue, and ends with the current physical queue.
    pub hosted_queues: BTreeMap<i32, Vec<LogicQueueMappingItem>>,
    /// The scope of the mapping. Clients use the scope instead of a broker name to identify the
    /// logical queues.
    pub scope: String,
    /// Full topic name, including any namespace.
    pub topic: String,
    /// Number of logical queues on all brokers.
    pub total_queues: i32,
}

impl Default for TopicQueueMappingDetail {
    fn default() -> Self {
        Self {
            bname: String::new(),
            epoch: 0,
            hosted_queues: BTreeMap::new(),
            scope: "__global__".to_owned(),
            topic: String::new(),
            total_queues: 0,
        }
    }
}

/// The part of a logical queue that lies in one physical queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LogicQueueMappingItem {
    /// The broker with the physical queue.
    pub bname: String,
    /// The offset in the physical queue at which this part of the logical queue ends; -1 while the
    /// part is still growing.
    pub end_offset: i64,
    /// How many times the logical queue had been moved before this part began.
    #[serde(rename = "gen")]
    pub generation: i32,
    /// The offset in the logical queue at which this part begins.
    pub logic_offset: i64,
    /// The physical queue.
    pub queue_id: i32,
    /// The offset in the physical queue at which this part of the logical queue begins.
    pub start_offset: i64,
}

impl Default for LogicQueueMappingItem {
    fn default() -> Self {
        Self {
            bname: String::new(),
            end_offset: -1,
            generation: 0,
            logic_offset: 0,
            queue_id: 0,
            start_offset: 0,
        }
    }
}

impl TopicQueueMappingDetail {
    /// Iterates over the queues that this broker currently hosts, as `(logical id, physical id)`.
    pub fn queues(&self) -> impl Iterator<Item = (i32, i32)> {
        self.hosted_queues.iter().filter_map(|(logical, items)| {
            let current = items.last().filter(|item| item.bname == self.bname)?;
            Some((*logical, current.queue_id))
        })
    }

    /// The physical id of a logical queue, if it is on this broker.
    pub fn physical_id(&self, logical: i32) -> Option<i32> {
        let current = self.hosted_queues.get(&logical)?.last()?;
        (current.bname == self.bname).then_some(current.queue_id)
    }

    /// Returns the summary of this mapping that name servers pass on to clients.
    pub fn info(&self) -> TopicQueueMappingInfo {
        TopicQueueMappingInfo {
            bname: self.bname.clone(),
            curr_id_map: self.queues().collect(),
            dirty: false,
            epoch: self.epoch,
            scope: self.scope.clone(),
            topic: self.topic.clone(),
            total_queues: self.total_queues,
        }
    }

    /// Returns the id of the first logical queue that was moved to or from this broker. If there is
    /// none, all logical queues on this broker have the same offsets as their physical queues.
    pub fn remapped_queue(&self) -> Option<i32> {
        let was_never_moved = |items: &[LogicQueueMappingItem]| {
            matches!(items, [only] if only.bname == self.bname
                && (only.logic_offset, only.start_offset) == (0, 0))
        };
        let mut queues = self.hosted_queues.iter();
        queues.find_map(|(logical, items)| (!was_never_moved(items)).then_some(*logical))
    }

    /// Checks that each logical queue has its own physical queue, and that the id of each physical
    /// queue is below `physical_queues`.
    ///
    /// # Errors
    ///
    /// Fails for the first logical queue that has no physical queue of its own. Also fails if the
    /// topic has more than [`MAX_LOGICAL_QUEUES`] logical queues.
    pub fn check_queues(&self, physical_queues: i32) -> Result<(), QueueMappingError> {
        if !(0..=MAX_LOGICAL_QUEUES).contains(&self.total_queues) {
            return Err(QueueMappingError::QueueCount(self.total_queues));
        }

        let mut used_physical_ids = BTreeSet::new();
        for (logical, physical) in self.queues() {
            if !(0..self.total_queues).contains(&logical) {
                return Err(QueueMappingError::LogicalQueueOutOfRange {
                    topic: self.topic.clone(),
                    logical,
                    total_queues: self.total_queues,
                });
            }
            if !(0..physical_queues).contains(&physical) || !used_physical_ids.insert(physical) {
                return Err(QueueMappingError::PhysicalQueueUnavailable {
                    topic: self.topic.clone(),
                    logical,
                    physical,
                });
            }
        }
        Ok(())
    }
}

/// Why the logical queues of a static topic do not fit its physical queues.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueMappingError {
    /// The number of logical queues is out of range.
    #[error("totalQueues must lie between 0 and {MAX_LOGICAL_QUEUES}, not {0}")]
    QueueCount(i32),
    /// The topic has no logical queue with this id.
    #[error("the static topic {topic} has {total_queues} queues, and so no queue {logical}")]
    LogicalQueueOutOfRange {
        /// The static topic.
        topic: String,
        /// The id of the logical queue.
        logical: i32,
        /// The number of logical queues on all brokers.
        total_queues: i32,
    },
    /// The physical queue does not exist, or another logical queue uses it.
    #[error(
        "queue {logical} of the static topic {topic} needs the read and write queue {physical} of this broker for itself"
    )]
    PhysicalQueueUnavailable {
        /// The static topic.
        topic: String,
        /// The id of the logical queue.
        logical: i32,
        /// The id of the physical queue.
        physical: i32,
    },
}
