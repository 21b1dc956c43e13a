//! Deletes topics and consumer groups, on the master.
//!
//! An election can roll back a deletion. The queues of a deleted topic are therefore kept until the
//! log record of the deletion is confirmed. Until then, the queues accept no messages, and the
//! topic cannot be created again.

use std::collections::BTreeMap;

use protocol::lite::parse_queue_name;
use store::{AppendPriority, PutError, StoreError};

use super::record::StateLogRow;
use super::{StateLog, StateLogInner};

/// A deleted topic that still has its queues.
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
    /// Deletes a topic with its consumer offsets, request modes and delayed messages, and appends a
    /// record of the deletion to the state log. The topic's queues are removed later, by
    /// [`Self::remove_deleted_queues`].
    ///
    /// `end_consumption` is called after requests have stopped finding the topic, and before the
    /// deletion record is appended.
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

        // Remove the topic from the topic table, so that requests no longer find it. Until the
        // deletion record is in the log, snapshots of the metadata must still include the topic. So
        // keep the topic's configuration in `topic_deletions_to_append`.
        let mut inner = self.inner.lock();
        self.prepare_deletion(&mut inner)?;
        let config = metadata.topics.table().get(topic).map(|t| t.config.clone());
        metadata.topics.delete(topic)?;
        inner.topic_deletions_to_append.extend(config);
        drop(inner);

        end_consumption();

        let mut inner = self.inner.lock();
        // Block the queues first, so that no message of the deleted topic follows the deletion
        // record in the log.
        self.store.set_topic_blocked(topic, true);

        // Append the deletion record. If that fails, `record_position` is `None`, and the deletion
        // is deferred to the next snapshot.
        let row = StateLogRow::TopicDeleted {
            topic: topic.to_owned(),
            // The deletion takes effect at the position of its own record.
            position: None,
        };
        let record_position = self.write_or_defer(&mut inner, row);
        inner
            .topic_deletions_to_append
            .retain(|t| t.topic_name != topic);

        if record_position.is_none() && !self.is_writer() {
            // This broker has meanwhile lost the master role or its master lease, so it will write
            // no snapshot that records the deletion. Undo the deletion.
            self.unblock(topic);
            self.discard_unlogged();
            return Err(PutError::NotLeader);
        }

        if metadata.topics.table().get(topic).is_some() {
            // This broker has meanwhile lost and regained the master role. In doing so, it has
            // restored the topic from the log. Remove the topic again; a configuration of `None`
            // means deleted.
            let deletion = BTreeMap::from([(topic.to_owned(), None)]);
            metadata.topics.apply_logged(deletion);
        }

        // Forget the topic's offsets and request modes now. The queues are removed once the
        // deletion is durable. A deferred deletion has no record yet, so it takes effect at the
        // current end of the log.
        let log_end = self.store.appended_offset();
        let deletion = PendingTopicDeletion {
            topic: topic.to_owned(),
            deletion_phy_offset: record_position.unwrap_or(log_end),
            record_end_phy_offset: record_position.map(|_| log_end),
        };
        self.forget_topic(topic, deletion.deletion_phy_offset);
        inner.metadata_end_phy_offset = Some(log_end);
        inner.pending_deletions.push(deletion);
        Ok(())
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

        // Log the deletion. `write_rows` always appends the pending changes to groups, so it needs
        // no further rows here. If the write fails, the next snapshot logs the deletion.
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
        self.finish_deletions(&mut self.inner.lock())
    }

    /// Finishes each pending topic deletion whose record in the state log is flushed and confirmed,
    /// by removing the topic's queues. A deletion stays pending if its record is not durable yet,
    /// or if the removal fails. Returns the last error of a removal.
    pub(super) fn finish_deletions(&self, inner: &mut StateLogInner) -> Result<(), StoreError> {
        // The deletion record must be flushed as well as confirmed. After a power failure, only
        // that record tells this broker that the queues were removed on purpose.
        let durable_position = self.store.flushed_offset().min(self.store.confirm_offset());

        // Check that this broker is still the writer of the state log, and do so after reading the
        // two offsets. Under a new master, the offsets could cover other records that the new
        // master has written at the same positions.
        if !self.is_writer() {
            return Ok(());
        }

        // Keep (`true`) the deletions that stay pending.
        let mut result = Ok(());
        inner.pending_deletions.retain(|deletion| {
            let is_durable = deletion
                .record_end_phy_offset
                .is_some_and(|end| end <= durable_position);
            if !is_durable {
                self.store.request_flush();
                return true;
            }

            self.note_deleted_queues(deletion.deletion_phy_offset);
            if let Err(error) = self.store.delete_topic(&deletion.topic) {
                result = Err(error);
                return true;
            }
            self.unblock(&deletion.topic);
            false
        });
        result
    }

    /// Drops the topic deletions that were still pending when this broker stopped writing the state
    /// log, and unblocks their topics. Such a deletion takes effect only if its record survives in
    /// the log.
    pub(super) fn abandon_deletions(&self, inner: &mut StateLogInner) {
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
