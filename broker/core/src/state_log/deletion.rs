//! Deletes topics and consumer groups, on the master.
//!
//! An election can roll a deletion back. So the queues of a topic are kept until the record of its
//! deletion is confirmed. Meanwhile they accept no messages, and the topic cannot be created again.

use std::collections::BTreeMap;

use protocol::lite::parse_queue_name;
use store::{AppendPriority, PutError, StoreError};

use super::record::StateLogRow;
use super::{StateLog, StateLogInner};

/// A deleted topic that still has its queues.
pub(super) struct PendingTopicDeletion {
    topic: String,
    deletion_phy_offset: u64,
    /// The end of the deletion's record in the log; `None` while the deletion is deferred to the
    /// next snapshot.
    pub(super) record_end_phy_offset: Option<u64>,
}

impl StateLogInner {
    /// Whether this topic or light queue is deleted, although the store still has it.
    pub(super) fn is_being_deleted(&self, name: &str) -> bool {
        self.pending_deletions.iter().any(|deletion| {
            deletion.topic == parse_queue_name(name).map_or(name, |(parent, _)| parent)
        })
    }
}

impl StateLog {
    /// Deletes a topic with its offsets, request modes and waiting messages. `end_consumption` runs
    /// when requests no longer find the topic, and before the record is appended. The queues are
    /// removed later, by [`Self::remove_deleted_queues`].
    ///
    /// # Errors
    ///
    /// If this broker is not the writer, or the log has no room. The topic is not deleted then.
    pub(crate) fn delete_topic(
        &self,
        topic: &str,
        end_consumption: impl FnOnce(),
    ) -> Result<(), PutError> {
        let metadata = self.metadata.get().ok_or(PutError::NotLeader)?;
        // Load the topic's queues, because `set_topic_blocked` below affects only loaded queues. An
        // error is ignored: a queue that cannot be loaded accepts no messages anyway.
        let _ = self.store.load_queues([topic]);

        // Remove the topic from the table, so that requests no longer find it. Until the deletion
        // is in the log, snapshots must still include the topic, so keep its configuration for
        // them.
        let mut inner = self.inner.lock();
        self.prepare_deletion(&mut inner)?;
        let config = metadata.topics.table().get(topic).map(|t| t.config.clone());
        metadata.topics.delete(topic)?;
        inner.topic_deletions_to_append.extend(config);
        drop(inner);

        end_consumption();

        let mut inner = self.inner.lock();
        // Block the queues first, so that no message of the old topic follows the deletion's
        // record. If the record cannot be appended, its position is `None` and the next snapshot
        // has to log the deletion.
        self.store.set_topic_blocked(topic, true);
        let row = StateLogRow::TopicDeleted {
            topic: topic.to_owned(),
            position: None,
        };
        let record_position = self.write_or_defer(&mut inner, row);
        inner
            .topic_deletions_to_append
            .retain(|t| t.topic_name != topic);

        if record_position.is_none() && !self.is_writer() {
            // This broker has lost the master role or its lease meanwhile, so no snapshot will
            // record the deletion.
            self.unblock(topic);
            self.discard_unlogged();
            return Err(PutError::NotLeader);
        }

        if metadata.topics.table().get(topic).is_some() {
            // This broker has lost and regained the master role meanwhile, which has restored the
            // topic from the log. Remove the topic again.
            let deletion = BTreeMap::from([(topic.to_owned(), None)]);
            metadata.topics.apply_logged(deletion);
        }

        // Forget the topic's offsets and request modes now, and its queues once the deletion is
        // durable. A deferred deletion has no record yet, so it takes effect at the current end of
        // the log.
        let end = self.store.appended_offset();
        let deletion = PendingTopicDeletion {
            topic: topic.to_owned(),
            deletion_phy_offset: record_position.unwrap_or(end),
            record_end_phy_offset: record_position.map(|_| end),
        };
        self.forget_topic(topic, deletion.deletion_phy_offset);
        inner.metadata_end_phy_offset = Some(end);
        inner.pending_deletions.push(deletion);
        Ok(())
    }

    /// Deletes a consumer group and its request modes, and its offsets if `deletes_offsets` is set.
    ///
    /// # Errors
    ///
    /// As [`Self::delete_topic`].
    pub(crate) fn delete_group(&self, group: &str, deletes_offsets: bool) -> Result<(), PutError> {
        let metadata = self.metadata.get().ok_or(PutError::NotLeader)?;
        let mut inner = self.inner.lock();
        self.prepare_deletion(&mut inner)?;
        metadata.groups.delete(group, deletes_offsets)?;

        // `write_rows` appends the pending changes of groups, even without further rows. If it
        // fails, the next snapshot logs the deletion.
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

    /// Removes the queues of each pending deletion whose record is flushed and confirmed. The other
    /// deletions stay pending, as do those that fail. Returns the last error.
    pub(super) fn finish_deletions(&self, inner: &mut StateLogInner) -> Result<(), StoreError> {
        // A deletion must be flushed as well as confirmed: after a power failure, only its record
        // tells a former master that the queues are gone.
        let durable_position = self.store.flushed_offset().min(self.store.confirm_offset());

        // Check the role after reading the watermarks. If this broker were no longer the writer,
        // they could refer to records that the next master has written at the same positions.
        if !self.is_writer() {
            return Ok(());
        }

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

    /// Drops the pending deletions of a former writer. They take effect only if their records
    /// survive in the log.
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
