//! Light queues in the state log: their ends and offsets in snapshots, and their removal.

use protocol::lite::parse_queue_name;
use store::{LightQueueRemoval, PutError};

use super::StateLog;
use super::record::{
    self, ITEMS_PER_ROW, LiteQueueRow, StateRecordEncoder, StateRecordKind, StateRow,
};
use crate::metadata::offset::ConsumerOffsetRow;

/// Limit of the names in one record of a removal. They are a property, which has 32 KiB at most.
const MAX_REMOVED_BYTES: usize = 16 * 1024;

/// Rows with the offsets of a group, or else with the ends, of some light queues of one parent.
fn rows(group: Option<&str>, parent: &str, queues: Vec<(String, i64)>) -> Vec<StateRow> {
    if parent.is_empty() {
        // Earlier versions have these queues, too. They would empty one whose end they do not find.
        let row = |(topic, offset)| match group {
            Some(group) => StateRow::Offsets(ConsumerOffsetRow {
                group: group.to_owned(),
                topic,
                queues: vec![(0, Some(offset))],
                resets: Vec::new(),
            }),
            None => StateRow::of_queue_ends(topic, vec![(0, Some(offset))]),
        };
        return queues.into_iter().map(row).collect();
    }
    let row = |queues: &[(String, i64)]| {
        StateRow::of_lite_queues(LiteQueueRow {
            parent: parent.to_owned(),
            group: group.map(str::to_owned),
            queues: queues
                .iter()
                .filter_map(|(queue, offset)| Some((parse_queue_name(queue)?.1.into(), *offset)))
                .collect(),
        })
    };
    queues.chunks(ITEMS_PER_ROW).map(row).collect()
}

fn parent_of(queue: &str) -> &str {
    parse_queue_name(queue).map_or("", |(parent, _)| parent)
}

impl StateLog {
    /// Adds the idle offsets and the ends of all light queues to a snapshot.
    pub(super) fn snapshot_light_queues(&self, out: &mut StateRecordEncoder) {
        self.offsets
            .visit_idle(|group, parent, page| out.extend(rows(Some(group), parent, page)));
        for parent in self.store.light_queue_parents() {
            for page in self.store.light_queue_pages(&parent) {
                let ends = page
                    .into_iter()
                    .filter(|(queue, _)| self.store.is_light_queue(queue))
                    .map(|(queue, info)| (queue, info.end_offset));
                out.extend(rows(None, &parent, ends.collect()));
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
    ) -> Result<LightQueueRemoval, PutError> {
        let (limit, mut bytes) = (MAX_REMOVED_BYTES.min(self.record_limit()), 0);
        let fitting = queues.iter().take_while(|(queue, _)| {
            bytes += queue.len() + 1;
            bytes <= limit.max(queue.len() + 1)
        });
        let queues = &queues[..fitting.count()];
        let mut inner = self.inner.lock();
        self.prepare_append(&mut inner)?;
        let removal = self.with_record(StateRecordKind::Changes, record::NO_ROWS, |record| {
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
        let is_possible = u64::try_from(offset).is_ok_and(|n| 0 < n && n <= self.store.appended());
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
        let ends = gone
            .chunk_by(|a, b| parent_of(a) == parent_of(b))
            .flat_map(|queues| {
                let ends = queues.iter().map(|queue| ((*queue).to_owned(), 0));
                rows(None, parent_of(queues[0]), ends.collect())
            });
        self.write_rows(&mut inner, ends.collect()).map(drop)
    }
}
