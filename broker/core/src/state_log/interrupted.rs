//! Finds the due messages of a batch whose end is lost.
//!
//! Outside of a dledger group an append is not atomic: a power cut, or the loss of a master, can
//! end the log between two of its records. So a batch begins with a record that lists where its
//! messages have waited, and ends with the progress. The next master skips those that are there.

use protocol::message::MessageRecordView;
use store::{MessageStore, ReadError};

/// The first record of a batch of due messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DelayedDeliveryIntentRecord {
    pub(super) phy_offset: u64,
    /// Where the waiting messages are whose copies follow, in the same order.
    pub(super) source_phy_offsets: Vec<u64>,
}

impl DelayedDeliveryIntentRecord {
    /// Those of the sources whose copies are in the log.
    pub(super) fn delivered(&self, store: &MessageStore) -> Result<&[u64], ReadError> {
        let Some(intent) = store.record_at_known(self.phy_offset)? else {
            return Ok(&[]);
        };
        let Ok(appended_ms) = MessageRecordView::parse(&intent).map(|r| r.store_timestamp) else {
            return Ok(&[]);
        };
        let mut position = self.phy_offset + intent.len() as u64;
        let mut count = 0;
        for source in &self.source_phy_offsets {
            let mut copy = store.record_at_known(position)?;
            if copy.is_none() {
                // The rest of the segment may be padding.
                position = position.next_multiple_of(store.segment_size());
                copy = store.record_at_known(position)?;
            }
            let (Some(copy), Some(source)) = (copy, store.record_at_known(*source)?) else {
                break;
            };
            position += copy.len() as u64;
            // An earlier master may have appended other messages behind the cut.
            let parsed = MessageRecordView::parse(&copy).ok();
            let is_copy = parsed
                .zip(MessageRecordView::parse(&source).ok())
                .is_some_and(|(copy, source)| {
                    copy.store_timestamp == appended_ms
                        && copy.born_timestamp == source.born_timestamp
                        && copy.born_host == source.born_host
                        && copy.body == source.body
                });
            if !is_copy {
                break;
            }
            count += 1;
        }
        Ok(&self.source_phy_offsets[..count])
    }
}
