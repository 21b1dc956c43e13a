//! Records a [fork](crate::forks) when the store suspects that the log has lost its tail.

use super::{StateLog, StateLogInner};
use crate::forks::{
    ConsumerIdentity, ForkId, ForkRow, ForkTable, MAX_LIGHT_QUEUES, QueueEnds, QueueReader,
};

impl StateLog {
    /// Returns the table of the log's forks. The table is part of the state that the state log
    /// stores.
    #[inline]
    pub fn forks(&self) -> &ForkTable {
        &self.forks
    }

    /// Records that a consumer has crossed all forks up to `fork`. Does not block.
    pub fn cross_fork(&self, consumer: &ConsumerIdentity, fork: ForkId) {
        let now = self.clock.monotonic();
        self.forks.cross(consumer, fork, now, self.is_writer());

        // Wake the writer of the state log, so that the crossing is logged at once. A replica that
        // does not know that the consumer has crossed the fork would rewind the consumer.
        self.signal.wake();
    }

    /// Records that a consumer group may have committed its offset after reading messages that were
    /// later lost. Such an offset does not prove that the group has crossed a fork. Does not block.
    pub fn distrust_commit(&self, group: QueueReader) {
        self.forks.distrust_commit(group, self.is_writer());
    }

    /// Exempts a consumer group from the forks of a queue, so that the group may use any offset
    /// there. Call this when the group is new to the queue, or when its offset has just been reset.
    /// Does not block.
    pub fn exempt_from_forks(&self, group: &str, topic: &str, queue_id: i32) {
        if !self.forks.is_empty() {
            let reader = QueueReader::of_group(group, topic, queue_id);
            self.forks.exempt(&reader, self.is_writer());
            self.signal.wake();
        }
    }

    /// Applies fork rows that were read from the log. If the rows add a fork, also checks the
    /// offsets that consumers have committed to this slave. An offset beyond the end that its queue
    /// had at the fork is lowered to that end.
    pub(super) fn apply_forks(&self, rows: Vec<ForkRow>, is_snapshot: bool) {
        let newest_before = self.forks.newest();
        self.forks.apply_logged(rows, is_snapshot);
        if self.forks.newest() == newest_before {
            return;
        }

        for commit in self.offsets.unsynced_commits() {
            let end = self.forks.newest_end(&commit.topic, commit.queue_id);
            if let Some(end) = end.filter(|end| *end < commit.offset) {
                self.offsets
                    .commit(&commit.group, &commit.topic, commit.queue_id, end);
            }
        }
    }

    /// Records a *fork* in the state log. A fork is a point at which this log may have lost its
    /// tail. Consumers may already have read the lost messages, and their offsets are then past the
    /// ends of the queues. The fork lists where each queue ends now, so that these consumers can be
    /// rewound.
    ///
    /// Call this before a new master accepts its first message.
    pub(super) fn fork_log(&self, inner: &mut StateLogInner) {
        // The store has a *lost-tail mark*: a log position that signals a possible loss. The mark
        // must stay until the fork is safely in the log. `settle_lost_tail` can clear the mark once
        // any state log record after the mark's position is confirmed. So move the mark to the
        // current end of the log, where no older record can clear it.
        self.store.mark_lost_tail();
        let fork_id = ForkId {
            position: self.store.appended_offset(),
            time_ms: self.clock.now_ms(),
        };

        let (ends, includes_light_queues) = self.queue_ends_for_fork();

        tracing::warn!(
            position = fork_id.position,
            "the log may have lost its tail; consumers that have read past its end will continue with the first new message"
        );
        self.forks.create(fork_id, ends, includes_light_queues);

        // Append the fork to the log. If that is not possible now, a later write appends it.
        if self.must_log_forks()
            && let Err(error) = self.write_changes(inner)
        {
            tracing::warn!(%error, "the fork of the log is appended later");
        }
    }

    /// Returns the current end offsets of the queues, and whether the light queues are included.
    fn queue_ends_for_fork(&self) -> (QueueEnds, bool) {
        // A queue that cannot be read counts as empty. At worst, its consumers then receive
        // duplicates.
        let mut ends = QueueEnds::new();
        for (topic, queue_ids) in self.store.queues() {
            let queue_ends = queue_ids.into_iter().filter_map(|queue_id| {
                let end = self.store.find_queue(&topic, queue_id)?.end_offset();
                (end > 0).then_some((queue_id, end))
            });
            ends.insert(topic.clone(), queue_ends.collect());
        }

        // `store.queues()` has not listed the light queues (LMQ), so add them, unless there are too
        // many.
        //
        // Light queues with a parent topic, called *lite topics*, are left out. They are read with
        // pops, so their consumers keep no offsets that would have to be rewound.
        let no_parent = "";
        let light_queues = self.store.light_queue_pages(no_parent).flatten();
        let light_queues = Vec::from_iter(light_queues.take(MAX_LIGHT_QUEUES + 1));
        let includes_light_queues = light_queues.len() <= MAX_LIGHT_QUEUES;
        if includes_light_queues {
            for (name, queue) in light_queues {
                // A light queue has only the queue id 0.
                ends.insert(name, [(0, queue.max_offset)].into());
            }
        }
        (ends, includes_light_queues)
    }

    /// Whether the fork table has changes that must be appended to the log.
    ///
    /// Returns false while the log is empty, so that a fork alone never causes the log's first
    /// record. This protects against a master's log that was emptied by mistake: a slave keeps its
    /// own copy of the log only as long as the master's log stays empty.
    pub(super) fn must_log_forks(&self) -> bool {
        self.forks.has_unlogged() && self.store.appended_offset() > self.store.min_phy_offset()
    }

    /// Clears the store's mark that the log may have lost its tail, if that mark is no longer
    /// needed. That is the case once a master has confirmed a state record beyond the position of
    /// the suspected loss. Such a record shows that the master either recorded a fork or had the
    /// whole log.
    ///
    /// A slave with a fixed role must not call this, because such a slave may lack the tail at any
    /// time.
    pub fn settle_lost_tail(&self) {
        let _inner = self.inner.lock();
        let Some(log_end) = self.store.lost_tail() else {
            return;
        };
        if self.forks.has_unlogged() {
            return;
        }

        let end_offset = self.end_offset();
        let last_record = self.records(end_offset - 1..end_offset);
        if last_record.is_ok_and(|last| last.iter().any(|record| record.phy_offset >= log_end)) {
            self.store.clear_lost_tail();
        }
    }
}
