//! Removes expired lite topics, together with their consumer offsets and leases (upstream
//! `AbstractLiteLifecycleManager`). A lite topic expires if it receives no message for the
//! expiration time that its parent topic sets.
//!
//! The removal of a lite topic's queue is written to the log, so all replicas remove the same
//! queues. Subscriptions to the lite topic are kept.

use std::collections::HashSet;
use std::time::Duration;

use broker_core::BrokerState;
use protocol::lite;
use store::{PendingLightQueueRemoval, PutError};

/// One step of the expiry search scans at most this many pages of light queues.
const PAGES_PER_STEP: usize = 128;
/// One step of the expiry search stops scanning once it has found this many expired queues.
const REMOVALS_PER_STEP: usize = 8192;

/// The state of a master's search for expired lite topics.
#[derive(Default)]
pub(crate) struct LiteTopicExpiryScanner {
    /// The time at which this master began to serve consumers, on the monotonic clock.
    serving_consumers_since: Option<Duration>,
    /// The time at which the last search began, on the monotonic clock.
    last_scan_at: Option<Duration>,
    /// The parent topics that the current search has not finished scanning, each with the position
    /// at which its scan continues.
    scan_cursors: Vec<(String, usize)>,
    /// The queue removals that have been appended to the log, but are not finished. The removed
    /// queues may still have consumer offsets and leases.
    removals: Vec<PendingLightQueueRemoval>,
    /// The epoch that the broker's `pending_send_acks` table had when `removals` were appended to
    /// the log. If the epoch has changed since then, the log may have lost those removals.
    pending_ack_table_epoch: u64,
}

impl LiteTopicExpiryScanner {
    /// Runs one step of the expiry search. First finishes the queue removals whose log records are
    /// confirmed. Then scans a limited number of queues for expired ones. Never waits for the log.
    pub(crate) fn step(&mut self, broker: &BrokerState) {
        let ack_epoch = broker.pending_send_acks.epoch();
        if !broker.state_log.is_writer() || ack_epoch != self.pending_ack_table_epoch {
            // This broker is not the master, or the log may have lost the pending removals. Start
            // over, and forget these removals. They are never finished, so the consumer offsets of
            // their queues are not deleted.
            *self = Self {
                pending_ack_table_epoch: ack_epoch,
                ..Self::default()
            };
            return;
        }
        let result = self
            .finish_removals(broker)
            .and_then(|()| self.remove_expired_queues(broker));
        if let Err(error) = result {
            tracing::debug!(%error, "expired lite topics are removed later");
        }
    }

    /// Finishes the removal of expired lite queues. `self.removals` lists the removal records that
    /// were appended to the log. Once the log has confirmed all these records, this function
    /// deletes the consumer offsets and the pop leases of the removed queues.
    fn finish_removals(&mut self, broker: &BrokerState) -> Result<(), PutError> {
        let store = &broker.store;
        let is_confirmed =
            |last: &PendingLightQueueRemoval| last.removal_end_phy_offset <= store.confirm_offset();

        // Removals are confirmed in order, so it is enough to check the last one.
        if !self.removals.last().is_some_and(is_confirmed) {
            return Ok(());
        }

        let names = self
            .removals
            .iter()
            .flat_map(PendingLightQueueRemoval::names);

        // A new message may have recreated a queue since its removal. Such a queue keeps its
        // offsets and leases.
        let removed_queues: Vec<&str> = names.filter(|q| store.light_queue(q).is_none()).collect();
        let removed_set: HashSet<&str> = removed_queues.iter().copied().collect();

        // `forget_lite_queues` deletes the offsets. Remove the leases before that call, because a
        // remaining lease could commit an offset again. Remove them once more afterwards, because a
        // pop just before the call could have created a new lease from an old offset.
        remove_leases(broker, &removed_set);
        broker.state_log.forget_lite_queues(&removed_queues)?;
        remove_leases(broker, &removed_set);

        for removal in &self.removals {
            store.finish_removal(removal);
        }
        tracing::debug!(count = removed_queues.len(), "lite topics have expired");
        self.removals.clear();
        Ok(())
    }

    /// Continues the scan for expired lite queues. Then starts to remove the queues found, by
    /// appending *removal records* to the log. These records stay in `self.removals` until
    /// `finish_removals` completes the removal.
    fn remove_expired_queues(&mut self, broker: &BrokerState) -> Result<(), PutError> {
        // Wait until the previous removals are finished. On a new master, also wait until the pop
        // leases are loaded: each removal would restart the loading, which holds up all pops.
        if !self.removals.is_empty() || !broker.pop_leases.is_loaded() {
            return Ok(());
        }

        let config = broker.node.config();
        let clock = &broker.node.clock;
        let serving_since = *self
            .serving_consumers_since
            .get_or_insert_with(|| clock.monotonic());
        let min_ttl = Duration::from_millis(config.min_lite_ttl.unsigned_abs());

        // After an outage or a restore, all queues may look expired. So give consumers `min_ttl` to
        // read the queues before any queue is removed.
        if clock.monotonic().saturating_sub(serving_since) < min_ttl {
            return Ok(());
        }

        // Begin a new scan if the last one is finished and the interval has passed. A scan has one
        // cursor for each parent topic that it has not finished.
        let interval = Duration::from_millis(config.lite_ttl_check_interval.unsigned_abs());
        let is_due = |last: Duration| clock.monotonic().saturating_sub(last) >= interval;
        if self.scan_cursors.is_empty() && self.last_scan_at.is_none_or(is_due) {
            self.last_scan_at = Some(clock.monotonic());
            let parents = broker.store.light_queue_parents().into_iter();
            self.scan_cursors = parents.map(|parent| (parent, 0)).collect();
        }

        let expired = self.scan_next_pages(broker, config.min_lite_ttl);

        // Each removal record lists as many queues as fit into it. If the log rejects a record, the
        // next scan finds the remaining queues again.
        let mut rest = &expired[..];
        while !rest.is_empty() {
            let removal = broker.state_log.remove_lite_queues(rest)?;
            rest = &rest[removal.names().count()..];
            self.removals.push(removal);
        }
        Ok(())
    }

    /// Continues the scan of the lite queues for a limited number of pages. Returns the name and
    /// the maximum offset of each expired queue.
    ///
    /// `self.scan_cursors` holds the parent topics that remain to be scanned, each with the
    /// position of its next page. A queue expires once its last message is older than both the
    /// parent topic's expiration time and `min_ttl_ms`.
    fn scan_next_pages(&mut self, broker: &BrokerState, min_ttl_ms: i64) -> Vec<(String, i64)> {
        let clock = &broker.node.clock;
        let mut expired = Vec::new();
        for _ in 0..PAGES_PER_STEP {
            let Some((parent, cursor)) = self.scan_cursors.pop() else {
                break;
            };
            let topic = broker.metadata.topics.get(&parent);
            let Some(expiration) =
                topic.and_then(|topic| lite::expiration(&topic.config.attributes))
            else {
                continue;
            };
            let expiration_ms = i64::try_from(expiration.as_millis()).unwrap_or(i64::MAX);
            let cutoff_ms = clock.now_ms().saturating_sub(expiration_ms.max(min_ttl_ms));

            let (page, next_cursor) = broker.store.light_queue_page(&parent, cursor);
            expired.extend(page.into_iter().filter_map(|(queue, info)| {
                let has_pending_appends = info.next_append_offset != info.max_offset;
                let is_expired = !has_pending_appends && info.last_store_timestamp < cutoff_ms;
                is_expired.then_some((queue, info.max_offset))
            }));

            if let Some(next_cursor) = next_cursor {
                self.scan_cursors.push((parent, next_cursor));
            }
            if expired.len() >= REMOVALS_PER_STEP {
                break;
            }
        }
        expired
    }
}

/// Removes the pop leases of all groups in `queues`.
fn remove_leases(broker: &BrokerState, queues: &HashSet<&str>) {
    let mut ended_leases = Vec::new();
    broker.pop_leases.remove_queues(|group, queue, _| {
        let is_removed = queues.contains(queue);
        if is_removed {
            ended_leases.push((queue.to_owned(), group.to_owned()));
        }
        is_removed
    });

    // One of the removed leases may have been blocking the delivery of a new message. So wake the
    // consumers of each queue that had a lease.
    for (queue, group) in ended_leases {
        broker.wake_consumers(&queue, &group);
    }
}
