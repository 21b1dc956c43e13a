//! Deletes topics and consumer groups, on the master.
//!
//! An election can roll back a deletion. The queues of a deleted topic are therefore kept until the
//! log record of the deletion is confirmed. Until then, the queues accept no messages, and the
//! topic cannot be created again.

use std::collections::BTreeMap;

use protocol::lite::parse_queue_name;
use runtime::sync::MutexGuard;
use store::{AppendPriority, PutError, StoreError};

use super::record::StateLogRow;
use super::{StateLog, StateLogInner};

/// A deleted topic that still has its queues.
#[derive(Clone, PartialEq)]
pub(super) struct PendingTopicDeletion {
    topic: String,
    deletion_phy_offset: u64,
    /// The log position at which the record of this deletion ends. It is `None` while the deletion
    /// has no record yet, because logging it was deferred to the next snapshot.
    pub(super) record_end_phy_offset: Option<u64>,
}

impl StateLogInner {
    /// Whether the topic or light queue `name` has been deleted, but its queues have not yet been
    /// removed from the store.
    pub(super) fn is_being_deleted(&self, name: &str) -> bool {
        self.pending_deletions.iter().any(|deletion| {
            deletion.topic == parse_queue_name(name).map_or(name, |(parent, _)| parent)
        })
    }
}

impl StateLog {
    /// Deletes a topic with its consumer offsets, request modes and delayed messages.
    ///
    /// The master replicates its metadata through the *state log*, which is a part of the commit
    /// log. The master is called the *writer* of the state log. This function appends a *deletion
    /// record* there.
    ///
    /// An election can still roll back the deletion record. So the topic's queues are only
    /// *blocked* for now, which makes them refuse new messages. [`Self::remove_deleted_queues`]
    /// removes the queues later.
    ///
    /// The callback `end_consumption` discards the state of the topic's consumers. It is called
    /// after requests have stopped finding the topic, and before the deletion record is appended.
    /// `self.inner` is unlocked during the callback, so this broker's role may change meanwhile.
    ///
    /// # Errors
    ///
    /// If this broker is not the writer of the state log, or the log has no room. The topic is not
    /// deleted then.
    pub(crate) fn delete_topic(
        &self,
        topic: &str,
        end_consumption: impl FnOnce(),
    ) -> Result<(), PutError> {
        let metadata = self.metadata.get().ok_or(PutError::NotLeader)?;
        // Load the topic's queues, because `set_topic_blocked` below affects only loaded queues. An
        // error is ignored: a queue that cannot be loaded accepts no messages anyway.
        let _ = self.store.load_queues([topic]);

        // Remove the topic from the topic table, so that requests no longer find it. But the state
        // log also gets *snapshots* of all metadata, and a snapshot must include the topic until
        // the deletion record is in the log. So keep the topic's configuration in
        // `configs_awaiting_deletion_record`.
        let mut inner = self.inner.lock();
        self.prepare_deletion(&mut inner)?;
        let config = metadata.topics.table().get(topic).map(|t| t.config.clone());
        metadata.topics.delete(topic)?;
        inner.configs_awaiting_deletion_record.extend(config);
        drop(inner);

        end_consumption();

        let mut inner = self.inner.lock();
        let record_position = self.block_and_log_deletion(&mut inner, topic);

        // If the record could not be appended, the deletion is *deferred* to the next snapshot.
        let is_deferred = record_position.is_none();
        if is_deferred && !self.is_writer() {
            // `prepare_deletion` has checked that this broker was the writer. Since then, the
            // broker has lost the master role, or its lease on that role has expired. So no
            // snapshot will record the deletion. Undo the deletion: unblock the queues, and have
            // the topic table restored from the log.
            self.unblock(topic);
            self.discard_unlogged();
            return Err(PutError::NotLeader);
        }

        if metadata.topics.table().get(topic).is_some() {
            // The topic is back in the table. That happens if this broker has lost and regained the
            // master role during `end_consumption`, because the table is then restored from the
            // log. Remove the topic again; a configuration of `None` means deleted.
            let deletion = BTreeMap::from([(topic.to_owned(), None)]);
            metadata.topics.apply_logged(deletion);
        }

        self.begin_pending_deletion(&mut inner, topic, record_position);
        Ok(())
    }

    /// Blocks the queues of `topic`, and appends its deletion record. Returns the log position of
    /// the record, or `None` if it cannot be appended and the next snapshot has to record the
    /// deletion.
    fn block_and_log_deletion(&self, inner: &mut StateLogInner, topic: &str) -> Option<u64> {
        // Block the queues first, so that no message of the deleted topic follows the deletion
        // record in the log.
        self.store.set_topic_blocked(topic, true);

        let row = StateLogRow::TopicDeleted {
            topic: topic.to_owned(),
            // `None` means that the deletion takes effect at the position of this record.
            position: None,
        };
        let record_position = self.write_or_defer(inner, row);

        // Later snapshots must no longer include the topic.
        inner
            .configs_awaiting_deletion_record
            .retain(|t| t.topic_name != topic);
        record_position
    }

    /// Forgets the offsets and request modes of a deleted topic. Adds the deletion to
    /// `pending_deletions`, so that the queues are removed once the deletion is durable.
    ///
    /// `record_position` is the log position of the deletion record. A deletion that has no record
    /// yet takes effect at the current end of the log.
    fn begin_pending_deletion(
        &self,
        inner: &mut StateLogInner,
        topic: &str,
        record_position: Option<u64>,
    ) {
        let log_end = self.store.appended_offset();
        let deletion = PendingTopicDeletion {
            topic: topic.to_owned(),
            deletion_phy_offset: record_position.unwrap_or(log_end),
            record_end_phy_offset: record_position.map(|_| log_end),
        };
        self.forget_topic(topic, deletion.deletion_phy_offset);
        inner.metadata_end_phy_offset = Some(log_end);
        inner.pending_deletions.push(deletion);
    }

    /// Deletes a consumer group and its request modes. If `deletes_offsets` is set, also deletes
    /// the group's offsets.
    ///
    /// # Errors
    ///
    /// As [`Self::delete_topic`].
    pub(crate) fn delete_group(&self, group: &str, deletes_offsets: bool) -> Result<(), PutError> {
        let metadata = self.metadata.get().ok_or(PutError::NotLeader)?;
        let mut inner = self.inner.lock();
        self.prepare_deletion(&mut inner)?;
        metadata.groups.delete(group, deletes_offsets)?;

        // Log the deletion. `write_rows` always appends the pending changes to consumer groups, and
        // those now include the deletion. So pass no further rows. If the write fails, the next
        // snapshot logs the deletion.
        inner.needs_snapshot |= self.write_rows(&mut inner, Vec::new()).is_err();
        self.forget_group(group, deletes_offsets);
        Ok(())
    }

    fn prepare_deletion(&self, inner: &mut StateLogInner) -> Result<(), PutError> {
        if !self.is_writer() {
            return Err(PutError::NotLeader);
        }
        self.store.check_writable(AppendPriority::Essential, || 0)?;
        self.prepare_append(inner)
    }

    /// Removes the queues of the topics whose deletion is confirmed.
    ///
    /// # Errors
    ///
    /// If queues cannot be removed. The next [`Self::tick`] tries again.
    pub fn remove_deleted_queues(&self) -> Result<(), StoreError> {
        let _finisher = self.deletion_finisher.lock();
        self.finish_deletions()
    }

    /// Removes the queues of deleted topics.
    ///
    /// Deleting a topic appends a *deletion record* to the log, and only blocks the topic's queues,
    /// because an election could still roll that record back. The deletion is then *pending*. This
    /// function finishes each pending deletion whose record has become durable.
    ///
    /// A deletion stays pending if its record is not durable yet, or if removing its queues fails.
    /// If any removal fails, the last error is returned. The caller must hold `deletion_finisher`.
    pub(super) fn finish_deletions(&self) -> Result<(), StoreError> {
        let mut inner = self.inner.lock();

        // A record is *durable* if it is both confirmed and flushed to this broker's disk. The
        // flush is needed because, after a power failure, only the record shows that the queues
        // were removed on purpose.
        let durable_position = self.store.flushed_offset().min(self.store.confirm_offset());

        let mut result = Ok(());
        for deletion in inner.pending_deletions.clone() {
            // Only the master may finish a deletion. If this broker has lost that role, a new
            // master's records may have replaced the deletion records, and `durable_position` would
            // refer to those other records. So check the role, and do so after reading the position.
            if !self.is_writer() {
                break;
            }

            let is_durable = deletion
                .record_end_phy_offset
                .is_some_and(|end| end <= durable_position);
            if !is_durable {
                self.store.request_flush();
            } else if let Err(error) = self.finish_deletion(&mut inner, &deletion) {
                result = Err(error);
            }
        }
        result
    }

    /// Removes the queues of a topic whose deletion is durable, and unblocks the topic. Does nothing
    /// if the deletion has been abandoned.
    ///
    /// The removal takes time for each queue. So it unlocks `inner`, which the delivery of delayed
    /// messages and the first send to a new topic need too.
    fn finish_deletion(
        &self,
        inner: &mut MutexGuard<'_, StateLogInner>,
        deletion: &PendingTopicDeletion,
    ) -> Result<(), StoreError> {
        if !inner.pending_deletions.contains(deletion) {
            return Ok(());
        }

        self.note_deleted_queues(deletion.deletion_phy_offset);
        let removal = self.queue_removal.lock();
        MutexGuard::unlocked(inner, || {
            let result = self.store.delete_topic(&deletion.topic);
            drop(removal);
            result
        })?;

        let deletions = &mut inner.pending_deletions;
        if let Some(index) = deletions.iter().position(|pending| pending == deletion) {
            deletions.remove(index);
            self.unblock(&deletion.topic);
        }
        Ok(())
    }

    /// Drops the topic deletions that were still pending when this broker stopped writing the state
    /// log, and unblocks their topics. Such a deletion takes effect only if its record survives in
    /// the log.
    pub(super) fn abandon_deletions(&self, inner: &mut StateLogInner) {
        // Wait for a running removal, which could otherwise remove the queues of a new topic.
        drop(self.queue_removal.lock());

        for deletion in inner.pending_deletions.drain(..) {
            self.deletion_phy_offset_by_topic
                .write()
                .remove(&deletion.topic);
            self.unblock(&deletion.topic);
        }
    }

    fn unblock(&self, topic: &str) {
        self.store.set_topic_blocked(topic, false);
        if let Some(metadata) = self.metadata.get() {
            metadata.changes_pending_state_log.end_topic_deletion(topic);
        }
    }
}
