//! Finds the newest messages of a topic that have a tag.
//!
//! Upstream puts every tag into the key index, which makes each send dearer. The queues have the
//! hash of the tag already, so they are read backwards instead.

use std::collections::BinaryHeap;
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use protocol::message::{MessageRecordView, property};
use store::{BoundaryType, MessageStore, ReadError};

use crate::append::properties::tags_code;

/// Number of queue entries that are read together.
const UNITS: i64 = 4_096;
/// Most queue entries that one search reads: 200 MB, well within the 9 s that Java's tools wait.
pub(crate) const MAX_UNITS: i64 = 10_000_000;
/// Limit of the bytes of one search's records, as for keys. The first record may be longer.
const MAX_BYTES: usize = 8 << 20;

pub(crate) struct MessageQueryByTag<'a> {
    pub(crate) topic: &'a str,
    pub(crate) tag: &'a str,
    pub(crate) max_count: usize,
    pub(crate) store_time_ms: RangeInclusive<i64>,
    /// Only records before this position of the log count.
    pub(crate) end_phy_offset: u64,
}

/// A queue whose entries are read from its end.
struct TagSearchCursor {
    queue_id: i32,
    unscanned_queue_offsets: Range<i64>,
    /// The unread entries lie before this position of the log.
    end_phy_offset: i64,
}

impl MessageQueryByTag<'_> {
    /// The records, newest first; `None` if none was found within [`MAX_UNITS`] entries, and there
    /// are more. Blocks.
    pub(crate) fn run(&self, store: &MessageStore) -> Result<Option<Vec<Bytes>>, ReadError> {
        let code = tags_code(self.tag);
        let mut cursors = self.cursors(store)?;
        let mut candidates = BinaryHeap::new();
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut read = 0;
        loop {
            cursors.retain(|cursor| !cursor.unscanned_queue_offsets.is_empty());
            let newest = cursors
                .iter_mut()
                .max_by_key(|cursor| cursor.end_phy_offset);
            // No unread entry is newer than these candidates.
            let settled = newest.as_ref().map_or(0, |cursor| cursor.end_phy_offset);
            while let Some(position) = candidates.peek().copied().filter(|at| *at >= settled) {
                candidates.pop();
                let Some(record) = self.read(store, position)? else {
                    continue;
                };
                bytes += record.len();
                if bytes > MAX_BYTES && !found.is_empty() {
                    return Ok(Some(found));
                }
                found.push(record);
                if found.len() >= self.max_count {
                    return Ok(Some(found));
                }
            }
            let Some(cursor) = newest else {
                return Ok(Some(found));
            };
            if read >= MAX_UNITS {
                return Ok((!found.is_empty()).then_some(found));
            }
            let from = (cursor.unscanned_queue_offsets.end - UNITS)
                .max(cursor.unscanned_queue_offsets.start);
            let count = cursor.unscanned_queue_offsets.end - from;
            let wanted = usize::try_from(count).unwrap_or(0);
            let units = store.query_consume_queue(self.topic, cursor.queue_id, from, wanted)?;
            cursor.unscanned_queue_offsets.end = from;
            read += count;
            // Retention may have moved the queue's start, and so the entries, since the last step.
            let known = cursor.end_phy_offset;
            for (position, _, tag) in units.into_iter().filter(|unit| unit.0 < known) {
                // Entries that only fill a gap have the position 0.
                if position > 0 {
                    cursor.end_phy_offset = cursor.end_phy_offset.min(position);
                }
                if tag == code && position.unsigned_abs() < self.end_phy_offset {
                    candidates.push(position);
                }
            }
        }
    }

    fn cursors(&self, store: &MessageStore) -> Result<Vec<TagSearchCursor>, ReadError> {
        let cursor = |queue_id| {
            let offset =
                |time| store.offset_by_time(self.topic, queue_id, time, BoundaryType::Lower);
            Ok(TagSearchCursor {
                queue_id,
                unscanned_queue_offsets: offset(*self.store_time_ms.start())?
                    ..offset(self.store_time_ms.end().saturating_add(1))?,
                end_phy_offset: i64::MAX,
            })
        };
        let queues = store.queues_of(self.topic);
        queues.into_iter().map(cursor).collect()
    }

    /// The record, unless its tag only has the same hash.
    fn read(&self, store: &MessageStore, position: i64) -> Result<Option<Bytes>, ReadError> {
        let bytes = u64::try_from(position).map_or(Ok(None), |at| store.record_at_known(at))?;
        Ok(bytes.filter(|bytes| {
            MessageRecordView::parse(bytes).is_ok_and(|record| {
                record.topic == self.topic.as_bytes()
                    && record.property(property::TAGS) == Some(self.tag.as_bytes())
            })
        }))
    }
}
