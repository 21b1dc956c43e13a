//! Removes lite topics that have got no message for the time that their parent allows
//! (upstream `AbstractLiteLifecycleManager`), with their consumer offsets and leases.
//!
//! A record of the log removes the queues, so all copies agree. Subscriptions stay.

use std::collections::HashSet;
use std::time::Duration;

use broker_core::BrokerState;
use protocol::lite;
use store::{PendingLightQueueRemoval, PutError};

/// One step ends after this many pages, or when this many queues have expired.
const PAGES_PER_STEP: usize = 128;
const REMOVALS_PER_STEP: usize = 8192;

/// The state of a master's search for expired lite topics.
#[derive(Default)]
pub(crate) struct LiteTopicExpiryScanner {
    /// Since when this master has served consumers, on the monotonic clock.
    serving_consumers_since: Option<Duration>,
    /// When the last search began, on the monotonic clock.
    last_scan_at: Option<Duration>,
    /// The parents that this search has not finished, each with its cursor.
    scan_cursors_by_parent_topic: Vec<(String, usize)>,
    /// Records that are appended, and whose queues may still have offsets and leases.
    removals: Vec<PendingLightQueueRemoval>,
    /// When they were appended.
    pending_ack_table_epoch: u64,
}

impl LiteTopicExpiryScanner {
    /// Does a limited part of the work, and never waits for the log.
    pub(crate) fn step(&mut self, broker: &BrokerState) {
        let ack_epoch = broker.pending_send_acks.epoch();
        if !broker.state_log.is_writer() || ack_epoch != self.pending_ack_table_epoch {
            // Queues whose removal is not finished continue with their old offsets.
            *self = Self {
                pending_ack_table_epoch: ack_epoch,
                ..Self::default()
            };
            return;
        }
        let result = self.finish(broker).and_then(|()| self.search(broker));
        if let Err(error) = result {
            tracing::debug!(%error, "expired lite topics are removed later");
        }
    }

    fn finish(&mut self, broker: &BrokerState) -> Result<(), PutError> {
        let store = &broker.store;
        let is_confirmed =
            |last: &PendingLightQueueRemoval| last.removal_end_phy_offset <= store.confirm_offset();
        if !self.removals.last().is_some_and(is_confirmed) {
            return Ok(());
        }
        let names = self
            .removals
            .iter()
            .flat_map(PendingLightQueueRemoval::names);
        // A queue that has got a message since goes on with its old offsets.
        let gone: Vec<&str> = names.filter(|q| store.light_queue(q).is_none()).collect();
        let set: HashSet<&str> = gone.iter().copied().collect();
        // Leases commit offsets, and a pop in between makes leases from an offset.
        let remove_leases = || {
            let mut ended = Vec::new();
            broker.pop_leases.remove_queues(|group, queue, _| {
                let is_gone = set.contains(queue);
                ended.extend(is_gone.then(|| (queue.to_owned(), group.to_owned())));
                is_gone
            });
            // A message that has just arrived may wait for the end of such a lease.
            for (queue, group) in ended {
                broker.wake_consumers(&queue, &group);
            }
        };
        remove_leases();
        broker.state_log.forget_lite_queues(&gone)?;
        remove_leases();
        for removal in &self.removals {
            store.finish_removal(removal);
        }
        tracing::debug!(count = gone.len(), "lite topics have expired");
        self.removals.clear();
        Ok(())
    }

    fn search(&mut self, broker: &BrokerState) -> Result<(), PutError> {
        // Each removal would make a new master begin again to read the leases, and all pops wait.
        if !self.removals.is_empty() || !broker.pop_leases.is_loaded() {
            return Ok(());
        }
        let config = broker.node.config();
        let clock = &broker.node.clock;
        let since = *self
            .serving_consumers_since
            .get_or_insert_with(|| clock.monotonic());
        let min_ttl = Duration::from_millis(config.min_lite_ttl.unsigned_abs());
        // After an outage or a restore, all may look expired before a consumer could read them.
        if clock.monotonic().saturating_sub(since) < min_ttl {
            return Ok(());
        }
        let interval = Duration::from_millis(config.lite_ttl_check_interval.unsigned_abs());
        let is_due = |last: Duration| clock.monotonic().saturating_sub(last) >= interval;
        if self.scan_cursors_by_parent_topic.is_empty() && self.last_scan_at.is_none_or(is_due) {
            self.last_scan_at = Some(clock.monotonic());
            let parents = broker.store.light_queue_parents().into_iter();
            self.scan_cursors_by_parent_topic = parents.map(|parent| (parent, 0)).collect();
        }
        let mut expired = Vec::new();
        for _ in 0..PAGES_PER_STEP {
            let Some((parent, cursor)) = self.scan_cursors_by_parent_topic.pop() else {
                break;
            };
            let topic = broker.metadata.topics.get(&parent);
            let Some(time) = topic.and_then(|t| lite::expiration(&t.config.attributes)) else {
                continue;
            };
            let time = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
            let oldest = clock.now_ms().saturating_sub(time.max(config.min_lite_ttl));
            let (page, next) = broker.store.light_queue_page(&parent, cursor);
            expired.extend(page.into_iter().filter_map(|(queue, info)| {
                let is_quiet = info.next_append_offset == info.max_offset;
                (is_quiet && info.last_store_timestamp < oldest).then_some((queue, info.max_offset))
            }));
            self.scan_cursors_by_parent_topic
                .extend(next.map(|next| (parent, next)));
            if expired.len() >= REMOVALS_PER_STEP {
                break;
            }
        }
        // After a refusal, the next search finds the rest again.
        let mut rest = &expired[..];
        while !rest.is_empty() {
            let removal = broker.state_log.remove_lite_queues(rest)?;
            rest = &rest[removal.names().count()..];
            self.removals.push(removal);
        }
        Ok(())
    }
}
