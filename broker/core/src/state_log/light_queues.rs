//! Light queues in the state log: their ends and offsets in snapshots, and their removal.

use protocol::lite::parse_queue_name;
use store::{PendingLightQueueRemoval, PutError};

use super::record::{
    self, OffsetsByLightQueueName, StateLogRecordEncoder, StateLogRecordKind, StateLogRow,
};
use super::{StateLog, StateLogInner};

/// Limit of the names in one record of a removal. They are a property, which has 32 KiB at most.
const MAX_REMOVED_BYTES: usize = 16 * 1024;

impl StateLog {
    /// Adds the idle offsets and the ends of all light queues to a snapshot.
    pub(super) fn snapshot_light_queues(
        &self,
        inner: &StateLogInner,
        out: &mut StateLogRecordEncoder,
    ) {
        self.offsets.visit_idle(|group, page| {
            out.extend(OffsetsByLightQueueName::chunks(&page).map(|offsets| {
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
                out.extend(OffsetsByLightQueueName::chunks(&ends).map(StateLogRow::LightQueueEnds));
            }
        }
    }

    /// Appends the removal of the first of these lite queues: as many as fit into one record. Each
    /// comes with the offset at which it ends. When the record is confirmed, call
    /// [`Self::forget_lite_queues`].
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
        let fitting = queues.iter().take_while(|(queue, _)| {
            bytes += queue.len() + 1;
            bytes <= limit.max(queue.len() + 1)
        });
        let queues = &queues[..fitting.count()];
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        let removal = self.with_record(StateLogRecordKind::Changes, record::NO_ROWS, |record| {
            self.store.append_removal(record, queues)
        });
        self.store.drive();
        removal
    }

    /// On a new master: lets a lite queue without messages continue at a consumer's offset.
    ///
    /// The former master may have removed the queue, but not yet its offsets. Setting these back
    /// would reach the log later than the next messages, and after another crash they would skip
    /// those. The queue expires again, and its offsets with it.
    pub(crate) fn continue_lite_queue(&self, queue: &str, offset: i64) {
        // A client can commit any number, but no queue has had more messages than the log bytes.
        let is_possible =
            u64::try_from(offset).is_ok_and(|n| 0 < n && n <= self.store.appended_offset());
        if is_possible
            && parse_queue_name(queue).is_some()
            && let Err(error) = self.store.set_light_queue_end(queue, offset)
        {
            tracing::error!(queue, %error, "the index of the light queues cannot be written");
        }
    }

    /// Removes the consumer offsets of removed queues, and logs that. Only afterwards may their
    /// offsets begin at 0 again, so that no prefix of the log has a new message and an old offset.
    ///
    /// # Errors
    ///
    /// As [`Self::flush`]. Call it again later.
    pub fn forget_lite_queues(&self, gone: &[&str]) -> Result<(), PutError> {
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        self.offsets.remove_lite_queues(gone);
        self.write_changes(&mut inner)?;
        // Otherwise the ends in the last snapshot would bring the queues back, without messages.
        let ends = Vec::from_iter(gone.iter().map(|queue| (queue, 0)));
        let rows = OffsetsByLightQueueName::chunks(&ends).map(StateLogRow::LightQueueEnds);
        self.write_rows(&mut inner, rows.collect()).map(drop)
    }
}
