//! How the state log handles light queues. Snapshots store the end offsets and the consumer offsets
//! of light queues. Light queues are deleted by appending a *removal record*.

use protocol::lite::parse_queue_name;
use store::{PendingLightQueueRemoval, PutError};

use super::record::{
    self, OffsetsByLightQueueName, StateLogRecordEncoder, StateLogRecordKind, StateLogRow,
};
use super::{StateLog, StateLogInner};

/// The maximum total size of the queue names in one removal record. The names are stored in a
/// message property, which is limited to 32 KiB.
const MAX_REMOVED_BYTES: usize = 16 * 1024;

impl StateLog {
    /// Adds the end offsets of all light queues to a snapshot, together with the *idle* consumer
    /// offsets. An idle offset is a consumer offset in a light queue that is stored as a plain
    /// number, without further state.
    pub(super) fn snapshot_light_queues(
        &self,
        inner: &StateLogInner,
        encoder: &mut StateLogRecordEncoder,
    ) {
        self.offsets.visit_idle(|group, page| {
            encoder.extend(OffsetsByLightQueueName::chunks(&page).map(|offsets| {
                let group = group.to_owned();
                StateLogRow::OffsetsByLightQueueName { group, offsets }
            }));
        });

        for parent in self.store.light_queue_parents() {
            for page in self.store.light_queue_pages(&parent) {
                let ends: Vec<_> = page
                    .into_iter()
                    .filter(|(queue, _)| self.store.is_light_queue(queue))
                    .filter(|(queue, _)| !inner.is_being_deleted(queue))
                    .map(|(queue, info)| (queue, info.next_append_offset))
                    .collect();
                encoder.extend(
                    OffsetsByLightQueueName::chunks(&ends).map(StateLogRow::LightQueueEnds),
                );
            }
        }
    }

    /// Appends one record that removes lite queues. It takes as many queues from the start of
    /// `queues` as fit into the record. Each queue is given as its name and its end offset. When
    /// the record is confirmed, call [`Self::forget_lite_queues`].
    ///
    /// # Errors
    ///
    /// As [`store::MessageStore::append_removal`], or if this broker is not the writer.
    pub fn remove_lite_queues(
        &self,
        queues: &[(String, i64)],
    ) -> Result<PendingLightQueueRemoval, PutError> {
        let limit = MAX_REMOVED_BYTES.min(self.record_limit());
        let mut bytes = 0;
        let fitting_queues = queues.iter().take_while(|(queue, _)| {
            bytes += queue.len() + 1;
            bytes <= limit.max(queue.len() + 1)
        });
        let queues = &queues[..fitting_queues.count()];

        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        let removal = self.with_record(StateLogRecordKind::Changes, record::NO_ROWS, |record| {
            self.store.append_removal(record, queues)
        });
        self.store.drive();
        removal
    }

    /// Sets the end of an empty lite queue to a consumer's offset, so that the queue's next message
    /// gets that offset. A new master calls this.
    ///
    /// This is needed if the former master removed the queue, but did not get to remove the queue's
    /// consumer offsets. Resetting those offsets instead would be unsafe, because the reset would
    /// reach the log only after the queue's next messages. If another crash then lost the reset,
    /// consumers would have their old offsets and would skip those messages.
    ///
    /// The queue later expires again, together with its consumer offsets.
    pub(crate) fn continue_lite_queue(&self, queue: &str, offset: i64) {
        // Ignore an impossible offset. A client can commit any number, but a queue cannot have had
        // more messages than the log has had bytes.
        let is_possible =
            u64::try_from(offset).is_ok_and(|n| 0 < n && n <= self.store.appended_offset());
        if is_possible
            && parse_queue_name(queue).is_some()
            && let Err(error) = self.store.set_light_queue_end(queue, offset)
        {
            tracing::error!(queue, %error, "the index of the light queues cannot be written");
        }
    }

    /// Removes the consumer offsets of removed queues, and appends that change to the log. The
    /// queues may restart at offset 0 only after this call. This order ensures that a log that
    /// loses its end never contains a queue's new messages together with the queue's old consumer
    /// offsets.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::flush`]. After an error, call this function again later.
    pub fn forget_lite_queues(&self, removed_queues: &[&str]) -> Result<(), PutError> {
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        self.offsets.remove_lite_queues(removed_queues);
        self.write_changes(&mut inner)?;

        // Log an end offset of 0 for each removed queue. Otherwise the end offsets in the last
        // snapshot would bring the queues back as empty queues.
        let ends = Vec::from_iter(removed_queues.iter().map(|queue| (queue, 0)));
        let rows = OffsetsByLightQueueName::chunks(&ends).map(StateLogRow::LightQueueEnds);
        self.write_rows(&mut inner, rows.collect()).map(drop)
    }
}
