//! Assigns a new record its offsets in light queues (upstream `LmqDispatch`).

use std::collections::HashMap;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::commit_log::lmq::{
    NAMED, NAMES, OFFSETS, REMOVED, SEPARATOR, light_queues, may_be_in_light_queues,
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
    /// The number of names in the property [`NAMES`], including names that do not belong to a light
    /// queue.
    listed_queue_name_count: usize,
    pub(crate) queues: SmallVec<[LmqDispatchTarget; 1]>,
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
    /// Plans the dispatch of a record to the light queues that its properties name. Returns `None`
    /// if the record enters no light queue. Fails if the record would raise the number of light
    /// queues above `max_light_queues`. A limit of `usize::MAX` means no limit.
    ///
    /// One append may contain a batch of records. `batch_counts` then holds, for each queue, the
    /// number of earlier records in the batch, and this function increments these numbers.
    /// `batch_counts` is `None` for a single record.
    pub(crate) fn from_properties(
        queues: &ConsumeQueueStore,
        max_light_queues: usize,
        topic: &str,
        properties: &[u8],
        mut batch_counts: Option<&mut BatchRecordCounts>,
    ) -> Result<Option<Box<Self>>, PutError> {
        // Rule out most records with a byte search for the property that names the light queues.
        if NAMED.find(properties).is_none() || !may_be_in_light_queues(topic) {
            return Ok(None);
        }
        let Some(queue_names) = record::property(properties, NAMES) else {
            return Ok(None);
        };

        let properties_without_offsets = without_offsets(properties);

        let mut targets = SmallVec::new();
        let mut new_queue_count = 0;
        for (name_index, name) in
            light_queues(&queue_names).filter(|(_, name)| queues.light_queue_index.owns(name))
        {
            let queue = queues.light_queue_index.get(name);

            // A queue that has never been assigned an offset is created by this record.
            if max_light_queues != usize::MAX && queue.end_offset() == 0 {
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

    /// Allocates the record's offset in `queue`, which is one of its light queues. The caller must
    /// hold the append lock.
    pub(crate) fn take_offset(&self, queue: &ConsumeQueue) -> i64 {
        if self.is_queue_removal {
            REMOVED
        } else {
            queue.take_offset()
        }
    }

    /// Adds the property [`OFFSETS`] to the record's properties. That property lists the record's
    /// offset in each queue that the property [`NAMES`] lists, in the same order. A record that
    /// removes its queues needs no offsets.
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
        let mut targets = self.queues.iter().peekable();
        for name_index in 0..self.listed_queue_name_count {
            if name_index > 0 {
                out.push(SEPARATOR as u8);
            }
            // Upstream expects a number for each name, so write 0 for a name that is no light queue.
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
