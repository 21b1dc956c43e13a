//! Removes lite topics that have received no message within their parent topic's expiration time
//! (upstream `AbstractLiteLifecycleManager`), together with their consumer offsets and leases.
//!
//! The queues are removed by a log record, so all replicas agree. Subscriptions are kept.

use std::collections::HashSet;
use std::time::Duration;

use broker_core::BrokerState;
use protocol::lite;
use store::{PendingLightQueueRemoval, PutError};

/// Maximum number of pages of queues that one step scans.
const PAGES_PER_STEP: usize = 128;
/// One step of the expiry search stops scanning once it has found this many expired queues.
const REMOVALS_PER_STEP: usize = 8192;

/// The state of a master's search for expired lite topics.
#[derive(Default)]
pub(crate) struct LiteTopicExpiryScanner {
    /// The time at which this master began to serve consumers, on the monotonic clock.
    serving_consumers_since: Option<Duration>,
    /// When the last search began, on the monotonic clock.
    last_scan_at: Option<Duration>,
    /// The parent topics that the current search has not finished, each with its cursor.
    scan_cursors: Vec<(String, usize)>,
    /// The queue removals that have been appended to the log, but are not finished. The removed
    /// queues may still have consumer offsets and leases.
    removals: Vec<PendingLightQueueRemoval>,
    /// The epoch of `pending_send_acks` in which `removals` were appended. If the epoch changes,
    /// the log may have lost those removals.
    pending_ack_table_epoch: u64,
}

impl LiteTopicExpiryScanner {
    /// Finishes the removals that the log has confirmed, and scans a limited number of queues to
    /// find expired ones. Never waits for the log.
    pub(crate) fn step(&mut self, broker: &BrokerState) {
        let ack_epoch = broker.pending_send_acks.epoch();
        if !broker.state_log.is_writer() || ack_epoch != self.pending_ack_table_epoch {
            // This broker is not the master, or the log may have lost the pending removals, so
            // start over. The pending removals are not finished, so the consumer offsets of their
            // queues are not deleted.
            *self = Self {
                pending_ack_table_epoch: ack_epoch,
                ..Self::default()
            };
            return;
        }
        let result = self
            .finish_removals(broker)
            .and_then(|()| self.search(broker));
        if let Err(error) = result {
            tracing::debug!(%error, "expired lite topics are removed later");
        }
    }

    /// Once the log has confirmed the pending removal records, deletes the consumer offsets and the
    /// pop leases of the removed queues.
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

        // Remove the leases twice. The first pass precedes the removal of the offsets, because a
        // remaining lease could commit an offset again. The second pass follows it, because a pop
        // between the two steps could create a new lease from an old offset.
        let remove_leases = || {
            let mut ended_leases = Vec::new();
            broker.pop_leases.remove_queues(|group, queue, _| {
                let is_removed = removed_set.contains(queue);
                if is_removed {
                    ended_leases.push((queue.to_owned(), group.to_owned()));
                }
                is_removed
            });

            // A lease that has now ended may have blocked a newly arrived message, so wake the
            // consumers of its queue.
            for (queue, group) in ended_leases {
                broker.wake_consumers(&queue, &group);
            }
        };
        remove_leases();
        broker.state_log.forget_lite_queues(&removed_queues)?;
        remove_leases();

        for removal in &self.removals {
            store.finish_removal(removal);
        }
        tracing::debug!(count = removed_queues.len(), "lite topics have expired");
        self.removals.clear();
        Ok(())
    }

    /// Continues the scan for expired lite queues, and appends records to the log that remove the
    /// queues found.
    fn search(&mut self, broker: &BrokerState) -> Result<(), PutError> {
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

        // Begin a new scan if the last one is finished and the interval has passed.
        let interval = Duration::from_millis(config.lite_ttl_check_interval.unsigned_abs());
        let is_due = |last: Duration| clock.monotonic().saturating_sub(last) >= interval;
        if self.scan_cursors.is_empty() && self.last_scan_at.is_none_or(is_due) {
            self.last_scan_at = Some(clock.monotonic());
            let parents = broker.store.light_queue_parents().into_iter();
            self.scan_cursors = parents.map(|parent| (parent, 0)).collect();
        }

        // Scan the queues of each parent topic one page at a time. If a parent topic has more
        // pages, it goes back into `scan_cursors` with the cursor of its next page.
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
            let cutoff_ms = clock
                .now_ms()
                .saturating_sub(expiration_ms.max(config.min_lite_ttl));

            let (page, next_cursor) = broker.store.light_queue_page(&parent, cursor);
            expired.extend(page.into_iter().filter_map(|(queue, info)| {
                let has_pending_appends = info.next_append_offset != info.max_offset;
                let is_expired = !has_pending_appends && info.last_store_timestamp < cutoff_ms;
                is_expired.then_some((queue, info.max_offset))
            }));
            self.scan_cursors
                .extend(next_cursor.map(|next_cursor| (parent, next_cursor)));
            if expired.len() >= REMOVALS_PER_STEP {
                break;
            }
        }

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
}
