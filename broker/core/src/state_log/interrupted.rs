//! Finds out which due messages a batch has already delivered, when the end of that batch is
//! missing from the log.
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
    /// Returns the prefix of [`Self::source_phy_offsets`] whose messages were delivered. Delivering
    /// a waiting message (the *source*) appends a copy of it to the log.
    ///
    /// The copies of a batch directly follow the batch's intent record, in the order of their
    /// sources. They have the same store timestamp as the intent record. The prefix is empty if the
    /// intent record is missing.
    pub(super) fn delivered(&self, store: &MessageStore) -> Result<&[u64], ReadError> {
        let Some(intent) = store.record_at_known(self.phy_offset)? else {
            return Ok(&[]);
        };
        let Ok(intent_timestamp) = MessageRecordView::parse(&intent).map(|r| r.store_timestamp)
        else {
            return Ok(&[]);
        };

        let mut copy_position = self.phy_offset + intent.len() as u64;
        let mut delivered_count = 0;
        for source_position in &self.source_phy_offsets {
            let mut copy = store.record_at_known(copy_position)?;
            if copy.is_none() {
                // The rest of the segment may be padding, so look at the start of the next segment.
                copy_position = copy_position.next_multiple_of(store.segment_size());
                copy = store.record_at_known(copy_position)?;
            }

            let (Some(copy), Some(source)) = (copy, store.record_at_known(*source_position)?)
            else {
                break;
            };
            copy_position += copy.len() as u64;

            // The record is not necessarily a copy: the batch may have been cut off here, and an
            // earlier master may have appended other messages after the cut.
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
