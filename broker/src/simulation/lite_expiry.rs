//! Simulates the expiry of lite topics. An expiry takes two steps. The first step removes the
//! queues, and the second step removes the queues' offsets and leases. Any other operation can run
//! between the two steps.

use store::MessageStore;

use super::history::History;
use super::model::{Event, LITE_GROUPS, LITE_QUEUES, Name};
use super::process::BackgroundStep;

/// The value of the attribute `lite.topic.expiration` of the parent topic.
const EXPIRATION_MS: i64 = 60_000;

impl History {
    /// Advances the time until the lite topics are due to expire, and runs the expiry. Sometimes
    /// one lite topic receives another message just before the expiry runs.
    pub(super) fn let_lite_topics_age(&mut self) {
        self.environment.time.advance(EXPIRATION_MS + 1);
        if self.one_in(3) {
            self.send_lite();
        }
        self.expire_lite_topics();
    }

    pub(super) fn expire_lite_topics(&mut self) {
        let store = self.store();
        let begin = self.log_end();
        let before = LITE_QUEUES.map(|q| (q, store.light_queue(q), store.cached_end_offset(q, 0)));
        let master = self.master.as_mut().unwrap();
        master.step(BackgroundStep::LiteExpiry);
        for (queue, info, end) in before {
            match (info, self.store().light_queue(queue)) {
                (Some(info), None) => {
                    let age = self.now_ms() - info.last_store_timestamp;
                    assert!(age > EXPIRATION_MS, "{queue} expires after {age} ms");
                    let has_leases = self.master().state.pop_leases.is_loaded();
                    assert!(has_leases, "{queue} expires while the leases are read");
                    self.record(begin, Event::Expired(queue));
                }
                (None, _) if end > Some(0) => {
                    let next = self.store().cached_end_offset(queue, 0);
                    let left = (next, self.highest_offset(queue));
                    assert_eq!(left, (Some(0), None), "{queue} is not forgotten");
                }
                _ => {}
            }
        }

        self.end_step(begin);
    }

    /// Runs the second step of a lite topic expiry, if that step is pending. This never starts a
    /// new expiry, so it suits the final rounds of a simulated history.
    pub(super) fn finish_expiry(&mut self) {
        let is_due = |store: &MessageStore, queue| {
            store.light_queue(queue).is_none() && store.cached_end_offset(queue, 0) > Some(0)
        };
        while LITE_QUEUES.into_iter().any(|q| is_due(self.store(), q)) {
            self.expire_lite_topics();
        }
    }

    /// Kills the master between the two steps of a lite topic expiry. Then sends at most a few
    /// messages to the next master, and kills that master too.
    pub(super) fn interrupt_expiry(&mut self) {
        self.load_leases();
        self.step_master(BackgroundStep::StateLog);
        self.let_lite_topics_age();
        if self.rng.bool() {
            self.catch_up();
            self.promote_slave();
        }
        self.kill_master();
        for _ in 0..self.rng.usize(..4) {
            self.send_lite();
        }
        self.kill_master();
    }

    /// Returns whether the expired `queue` has received a new message. If so, records an
    /// `Event::Continued` for the step that began at the log position `begin`.
    pub(super) fn observe_continuation(&mut self, begin: u64, queue: Name) -> bool {
        let first = self.store().min_offset(queue, 0);
        let has_message = first < self.store().max_offset(queue, 0);
        if has_message {
            let highest = self.highest_offset(queue);
            assert!(highest <= Some(first), "{highest:?} skips {queue} {first}");
            self.record(begin, Event::Continued(queue, first));
        }
        has_message
    }

    fn highest_offset(&self, queue: Name) -> Option<i64> {
        let offsets = &self.master().state.metadata.offsets;
        let of_group = |group: &Name| offsets.query(group, queue, 0);
        LITE_GROUPS.iter().filter_map(of_group).max()
    }
}
