//! Delayed messages that are due are delivered in batches. If the end of a batch is missing from
//! the log, this module finds out which messages of that batch were already delivered.
//!
//! Outside of a dledger group, an append is not atomic. A power failure or the loss of a master can
//! cut off the log between two records of one batch. So a batch begins with an *intent* record,
//! which lists the positions of the due messages. Copies of these messages follow, and the last
//! record stores the delivery progress. If that last record is missing, the next master skips the
//! messages whose copies are in the log.

use protocol::message::MessageRecordView;
use store::{MessageStore, ReadError};

/// The first record of a batch of due messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeliveryIntent {
    pub(super) phy_offset: u64,
    /// The log positions of the original delayed messages. Their copies follow this record in the
    /// same order.
    pub(super) source_phy_offsets: Vec<u64>,
}

impl DeliveryIntent {
    /// Finds out how much of a batch of due delayed messages was delivered. A power failure or the
    /// loss of a master may have cut off the batch in the log.
    ///
    /// Delivering a delayed message (the *source*) appends a copy of the message to the log. A
    /// batch begins with an *intent* record, `self`, which lists the sources. The copies follow
    /// directly, in the order of their sources, and have the same store timestamp as the intent
    /// record.
    ///
    /// Returns the prefix of [`Self::source_phy_offsets`] whose copies are in the log. The prefix
    /// is empty if the intent record is missing.
    pub(super) fn delivered_sources(&self, store: &MessageStore) -> Result<&[u64], ReadError> {
        let Some(intent) = store.record_at_known_position(self.phy_offset)? else {
            return Ok(&[]);
        };
        let Ok(intent_timestamp) = MessageRecordView::parse(&intent).map(|r| r.store_timestamp)
        else {
            return Ok(&[]);
        };

        let mut copy_position = self.phy_offset + intent.len() as u64;
        let mut delivered_count = 0;
        for source_position in &self.source_phy_offsets {
            let mut copy = store.record_at_known_position(copy_position)?;
            if copy.is_none() {
                // The rest of the segment may be padding, so look at the start of the next segment.
                copy_position = copy_position.next_multiple_of(store.segment_size());
                copy = store.record_at_known_position(copy_position)?;
            }

            let (Some(copy), Some(source)) =
                (copy, store.record_at_known_position(*source_position)?)
            else {
                break;
            };
            copy_position += copy.len() as u64;

            // The record in `copy` may be an unrelated message: the batch may have been cut off
            // here, and a later append may have filled the position.
            if !is_copy_of(&copy, &source, intent_timestamp) {
                break;
            }
            delivered_count += 1;
        }
        Ok(&self.source_phy_offsets[..delivered_count])
    }
}

/// Whether the record `copy` was stored at `appended_ms` and has the same message as `source`.
fn is_copy_of(copy: &[u8], source: &[u8], appended_ms: i64) -> bool {
    let (Ok(copy), Ok(source)) = (
        MessageRecordView::parse(copy),
        MessageRecordView::parse(source),
    ) else {
        return false;
    };
    copy.store_timestamp == appended_ms
        && copy.born_timestamp == source.born_timestamp
        && copy.born_host == source.born_host
        && copy.body == source.body
}
