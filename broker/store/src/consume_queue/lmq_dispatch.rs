//! Assigns a new record its offsets in light queues (upstream `LmqDispatch`).

use std::collections::HashMap;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::commit_log::lmq::{
    NAMES, NAMES_FINDER, OFFSETS, REMOVED, SEPARATOR, light_queues, may_be_in_light_queues,
};
use crate::commit_log::record;
use crate::commit_log::record::MAX_PROPERTIES;
use crate::consume_queue::{ConsumeQueue, ConsumeQueueStore};
use crate::error::PutError;

/// Maps the name of a light queue to the number of records in one append that go to that queue.
pub(crate) type BatchRecordCounts = HashMap<Box<str>, i64>;

/// The light queues of a record that is being appended.
pub(crate) struct RecordLmqDispatchPlan {
    /// The record's properties. [`RecordLmqDispatchPlan::assign_offsets`] adds the offsets.
    pub(crate) properties: Vec<u8>,
    /// Length of [`Self::properties`] without the offsets.
    properties_len_without_offsets: usize,
    /// The number of names in the property [`NAMES`]. The count includes names that are not names
    /// of light queues.
    listed_queue_name_count: usize,
    pub(crate) queues: SmallVec<LmqDispatchTarget, 1>,
    /// Whether the record removes the queues in [`Self::queues`], instead of being added to them.
    pub(crate) is_queue_removal: bool,
}

pub(crate) struct LmqDispatchTarget {
    index_in_dispatch_property: usize,
    pub(crate) queue: Arc<ConsumeQueue>,
    /// The number of earlier records in the same append that also go to this queue.
    earlier_records_in_batch: i64,
}

impl RecordLmqDispatchPlan {
    /// Looks up the light queues that a record enters. Returns `None` if there are none.
    ///
    /// A *light queue* is a queue that a record enters in addition to the queue of its topic. The
    /// record lists the names of its light queues in the property `NAMES`.
    ///
    /// Fails if the record would raise the number of light queues above `max_light_queues`. A limit
    /// of `usize::MAX` means no limit.
    ///
    /// A record's offset in a queue depends on how many earlier records of the same batch enter
    /// that queue. `batch_counts` holds this number for each queue, and this function adds the
    /// record to it. `batch_counts` is `None` for a record that is appended alone.
    pub(crate) fn from_properties(
        queues: &ConsumeQueueStore,
        max_light_queues: usize,
        topic: &str,
        properties: &[u8],
        mut batch_counts: Option<&mut BatchRecordCounts>,
    ) -> Result<Option<Box<Self>>, PutError> {
        // Rule out most records with a byte search for the property that names the light queues.
        if NAMES_FINDER.find(properties).is_none() || !may_be_in_light_queues(topic) {
            return Ok(None);
        }
        let Some(queue_names) = record::property(properties, NAMES) else {
            return Ok(None);
        };

        // A message that is stored a second time may still have the property with its old offsets
        // in the light queues. Remove that property, because the record gets new offsets.
        let properties_without_offsets = without_offsets(properties);

        let mut targets = SmallVec::new();
        let mut new_queue_count = 0;
        for (name_index, name) in
            light_queues(&queue_names).filter(|(_, name)| queues.light_queue_index.owns(name))
        {
            let queue = queues.light_queue_index.get(name);

            // A queue whose end offset is 0 has never had a record, so this record creates it.
            let is_limited = max_light_queues != usize::MAX;
            if is_limited && queue.end_offset() == 0 {
                new_queue_count += 1;
                if queues.light_queue_index.count() + new_queue_count > max_light_queues {
                    return Err(PutError::TooManyLightQueues(max_light_queues));
                }
            }

            let mut earlier_in_batch = 0;
            if let Some(counts) = batch_counts.as_mut() {
                let count = counts.entry(name.into()).or_default();
                earlier_in_batch = *count;
                *count += 1;
            }
            targets.push(LmqDispatchTarget {
                index_in_dispatch_property: name_index,
                queue,
                earlier_records_in_batch: earlier_in_batch,
            });
        }
        if targets.is_empty() {
            return Ok(None);
        }

        let separator_count = memchr::memchr_iter(SEPARATOR as u8, queue_names.as_bytes()).count();
        Ok(Some(Box::new(Self {
            properties_len_without_offsets: properties_without_offsets.len(),
            properties: properties_without_offsets,
            listed_queue_name_count: separator_count + 1,
            queues: targets,
            is_queue_removal: false,
        })))
    }

    /// Returns the plan for a record that removes the given light queues. `properties` are the
    /// record's properties.
    pub(crate) fn removal(
        properties: &[u8],
        queues: impl Iterator<Item = Arc<ConsumeQueue>>,
    ) -> Box<Self> {
        let target = |queue| LmqDispatchTarget {
            index_in_dispatch_property: 0,
            queue,
            earlier_records_in_batch: 0,
        };
        Box::new(Self {
            properties: properties.to_vec(),
            properties_len_without_offsets: properties.len(),
            listed_queue_name_count: 0,
            queues: queues.map(target).collect(),
            is_queue_removal: true,
        })
    }

    /// Allocates an offset for the record in `queue`, which is one of the record's light queues.
    /// The caller must hold the append lock.
    pub(crate) fn take_offset(&self, queue: &ConsumeQueue) -> i64 {
        if self.is_queue_removal {
            REMOVED
        } else {
            queue.take_offset()
        }
    }

    /// Adds the property [`OFFSETS`] to a record that enters light queues.
    ///
    /// The record lists the names of these queues in its property [`NAMES`]. The new property lists
    /// the record's offset in each of these queues, in the same order. A special kind of record
    /// removes the listed queues instead of entering them. Such a record needs no offsets.
    ///
    /// The caller must hold the append lock.
    pub(crate) fn assign_offsets(&mut self) -> Result<(), PutError> {
        const END_OF_NAME: u8 = 1;
        const END_OF_VALUE: u8 = 2;

        if self.queues.iter().any(|target| target.queue.is_deleted()) {
            return Err(PutError::Busy("a light queue is being deleted"));
        }
        if self.is_queue_removal {
            return Ok(());
        }

        // An earlier attempt to append the record may have added offsets already. Replace them.
        let out = &mut self.properties;
        out.truncate(self.properties_len_without_offsets);
        out.extend_from_slice(OFFSETS.as_bytes());
        out.push(END_OF_NAME);

        // Write one offset for each name in `NAMES`. Some of the names may not be light queues, and
        // `targets` has no entry for these names.
        let mut targets = self.queues.iter().peekable();
        for name_index in 0..self.listed_queue_name_count {
            if name_index > 0 {
                out.push(SEPARATOR as u8);
            }
            // Upstream expects an offset for every name, so write 0 for a name that has no entry in
            // `targets`.
            let target = targets.next_if(|target| target.index_in_dispatch_property == name_index);
            let offset = target.map_or(0, |target| {
                target.queue.end_offset() + target.earlier_records_in_batch
            });
            out.extend_from_slice(itoa::Buffer::new().format(offset).as_bytes());
        }
        out.push(END_OF_VALUE);

        if out.len() <= MAX_PROPERTIES {
            Ok(())
        } else {
            Err(PutError::PropertiesTooLong(out.len()))
        }
    }
}

/// Copies `properties`, leaving out the property [`OFFSETS`]. A message that is stored a second
/// time may still carry its old offsets, which must be replaced.
#[inline]
fn without_offsets(properties: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(properties.len() + 64);
    let mut start = 0;
    for end in memchr::memchr_iter(2, properties).chain([properties.len()]) {
        let entry = &properties[start..end];
        if !entry.is_empty() && !record::is_property(entry, OFFSETS) {
            copy.extend_from_slice(entry);
            copy.push(2);
        }
        start = end + 1;
    }
    copy
}
