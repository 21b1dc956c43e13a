//! Finds the newest messages with a given tag in a topic.
//!
//! Upstream puts every tag into the key index, which makes each send more expensive. The queue
//! entries already contain the hash of the tag, so this module scans them backwards instead.

use std::collections::BinaryHeap;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use protocol::message::{MessageRecordView, property};
use store::{BoundaryType, MessageStore, ReadError};

use crate::append::properties::tags_code;

/// The number of queue entries (*units*) that are read together.
const BATCH_UNITS: i64 = 4_096;
/// The maximum number of queue entries that one search reads. This many entries take up 200 MB.
/// Reading them takes much less than 9 s, which is the timeout of the Java tools.
pub(crate) const MAX_UNITS: i64 = 10_000_000;
/// The maximum total size of the records that one search returns. A search by key has the same
/// limit. The first record is returned even if it exceeds the limit.
const MAX_BYTES: usize = 8 << 20;

pub(crate) struct MessageQueryByTag<'a> {
    pub(crate) topic: &'a str,
    pub(crate) tag: &'a str,
    pub(crate) max_count: usize,
    pub(crate) store_time_ms: RangeInclusive<i64>,
    /// Only records before this position of the log are returned.
    pub(crate) end_phy_offset: u64,
}

/// The progress of the backward scan of one queue.
struct TagSearchCursor {
    queue_id: i32,
    unscanned_queue_offsets: Range<i64>,
    /// The records of all unscanned entries lie before this position of the log.
    lowest_scanned_position: i64,
}

impl MessageQueryByTag<'_> {
    /// Returns the topic's newest records that have the tag, newest first. The result has at most
    /// `max_count` records. It has at most `MAX_BYTES`, unless its first record alone is larger.
    /// Blocks.
    ///
    /// The search gives up after scanning [`MAX_UNITS`] consume queue entries. It then returns the
    /// records found so far, or `None` if it has found none.
    ///
    /// Each queue is scanned backwards in batches. The queues are merged by log position, because a
    /// newer record has a higher position.
    pub(crate) fn run(&self, store: &MessageStore) -> Result<Option<Vec<Bytes>>, ReadError> {
        let mut cursors = self.cursors(store)?;
        // The *candidates* are the log positions of the scanned entries whose tag hash matches. The
        // heap yields the highest position first.
        let mut candidates = BinaryHeap::new();
        let mut records = Vec::new();
        let mut record_bytes = 0;
        let mut scanned_count = 0;

        loop {
            // Each queue has a cursor. The queue's unscanned records all lie before the cursor's
            // `lowest_scanned_position`. So the cursor with the highest value may have the newest
            // unscanned record.
            cursors.retain(|cursor| !cursor.unscanned_queue_offsets.is_empty());
            let newest_cursor = cursors
                .iter_mut()
                .max_by_key(|cursor| cursor.lowest_scanned_position);

            // Read the candidates that are newer than every unscanned entry. Their place in the
            // result is final, because later batches can find only older records.
            let unscanned_end = newest_cursor
                .as_ref()
                .map_or(0, |cursor| cursor.lowest_scanned_position);
            while let Some(&position) = candidates.peek()
                && position >= unscanned_end
            {
                candidates.pop();
                let Some(record) = self.read(store, position)? else {
                    continue;
                };
                record_bytes += record.len();
                if record_bytes > MAX_BYTES && !records.is_empty() {
                    return Ok(Some(records));
                }
                records.push(record);
                if records.len() >= self.max_count {
                    return Ok(Some(records));
                }
            }

            // Scan another batch, unless all queues are exhausted or the search has reached its
            // limit.
            let Some(cursor) = newest_cursor else {
                return Ok(Some(records));
            };
            if scanned_count >= MAX_UNITS {
                // Give up. `None` tells the caller that a match may still exist further back.
                let has_found_any = !records.is_empty();
                return Ok(has_found_any.then_some(records));
            }
            scanned_count += self.scan_batch(store, cursor, &mut candidates)?;
        }
    }

    /// Scans the next batch of one queue, which is searched backwards. The batch has the newest
    /// [`BATCH_UNITS`] consume queue entries (*units*) that `cursor` has not scanned yet. If an
    /// entry's tag hash matches, adds the log position of its record to `candidates`. Returns the
    /// number of scanned entries.
    fn scan_batch(
        &self,
        store: &MessageStore,
        cursor: &mut TagSearchCursor,
        candidates: &mut BinaryHeap<i64>,
    ) -> Result<i64, ReadError> {
        let unscanned = &mut cursor.unscanned_queue_offsets;
        let first_offset = (unscanned.end - BATCH_UNITS).max(unscanned.start);
        let count = unscanned.end - first_offset;
        let batch_len = usize::try_from(count).unwrap_or(0);
        let units =
            store.verified_queue_entries(self.topic, cursor.queue_id, first_offset, batch_len)?;
        unscanned.end = first_offset;

        let tag_hash = tags_code(self.tag);
        let previous_batch_start = cursor.lowest_scanned_position;
        for (position, _, unit_hash) in units {
            // If retention has deleted the start of the queue, the batch begins later than
            // requested, and may overlap the previous batch. Skip the entries that the previous
            // batch has covered.
            if position >= previous_batch_start {
                continue;
            }

            // Move the cursor back to this entry, unless the position is 0. Position 0 marks an
            // entry that only fills a gap in the queue, and has no record.
            if position > 0 {
                cursor.lowest_scanned_position = cursor.lowest_scanned_position.min(position);
            }

            // The search returns only records before `self.end_phy_offset`.
            if unit_hash == tag_hash && position.unsigned_abs() < self.end_phy_offset {
                candidates.push(position);
            }
        }
        Ok(count)
    }

    /// Returns a cursor for each queue of the topic. Each cursor covers the entries within the time
    /// range of the query.
    fn cursors(&self, store: &MessageStore) -> Result<Vec<TagSearchCursor>, ReadError> {
        let cursor = |queue_id| {
            let offset =
                |time| store.offset_by_time(self.topic, queue_id, time, BoundaryType::Lower);
            Ok(TagSearchCursor {
                queue_id,
                unscanned_queue_offsets: offset(*self.store_time_ms.start())?
                    ..offset(self.store_time_ms.end().saturating_add(1))?,
                lowest_scanned_position: i64::MAX,
            })
        };
        let queues = store.queues_of(self.topic);
        queues.into_iter().map(cursor).collect()
    }

    /// Reads the record at this position of the log. Returns `None` if the record is gone, or if
    /// its tag differs from the wanted tag although their hashes are equal.
    fn read(&self, store: &MessageStore, position: i64) -> Result<Option<Bytes>, ReadError> {
        let bytes =
            u64::try_from(position).map_or(Ok(None), |at| store.record_at_known_position(at))?;
        Ok(bytes.filter(|bytes| {
            MessageRecordView::parse(bytes).is_ok_and(|record| {
                record.topic == self.topic.as_bytes()
                    && record.property(property::TAGS) == Some(self.tag.as_bytes())
            })
        }))
    }
}
