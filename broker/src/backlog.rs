//! Counts a consumer group's backlog: the messages of a queue that the group has yet to receive.
//! Messages that the group's tag filter excludes are not counted (upstream
//! `ConsumerLagCalculator.calculateMessageCount`).
//!
//! Metrics and statistics use this count. A scale-in does not rely on it, because a group may
//! change its subscription and then receive the excluded messages.

use std::cell::Cell;
use std::ops::Range;

use broker_core::BrokerState;
use broker_core::client::{FilteredRunEnd, FilteredRunKey};
use broker_core::filter::SubscriptionFilter;
use store::{MessageFilter, ReadError};

/// The maximum number of ConsumeQueue entries that are read to count one backlog, like upstream's
/// `maxConsumeQueueScan`.
const MAX_ENTRIES_PER_BACKLOG: i64 = 20_000;
/// The maximum number of ConsumeQueue entries that are read for a whole metrics scrape or request.
/// This many entries take 20 MB.
const MAX_ENTRIES: i64 = 1_000_000;
/// Limits the scan for one backlog to a fraction of the remaining [`MAX_ENTRIES`] budget: with 50,
/// to one fiftieth. This leaves part of the budget for the other backlogs.
const REMAINDER_DIVISOR: i64 = 50;
/// The scan for a backlog may read this many ConsumeQueue entries even if the shared budget is used
/// up. Reading so few entries takes no longer than reading a single one.
const MIN_ENTRIES_PER_BACKLOG: i64 = 64;

/// The messages in a range of queue offsets that match a group's filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// No matching message lies before this offset.
    pub(crate) first_offset: i64,
    /// The number of matching messages. If the range is too long for one scan, the number is an
    /// estimate. The next scan then skips the non-matching messages that this scan found at the
    /// start of the range. So repeated scans eventually reach the first matching message.
    pub(crate) message_count: i64,
}

impl Backlog {
    pub(crate) fn first_matching_offset(self) -> Option<i64> {
        (self.message_count > 0).then_some(self.first_offset)
    }
}

/// Counts backlogs, and bounds the total work for one scrape or request.
pub(crate) struct BacklogScanner<'a> {
    broker: &'a BrokerState,
    remaining_entries: Cell<i64>,
}

impl<'a> BacklogScanner<'a> {
    pub(crate) fn new(broker: &'a BrokerState) -> Self {
        Self {
            broker,
            remaining_entries: Cell::new(MAX_ENTRIES),
        }
    }

    /// Returns the tag filter of a group's connected members. If the group has no members or uses
    /// SQL92, the filter matches all messages.
    pub(crate) fn filter(&self, group: &str, topic: &str) -> SubscriptionFilter {
        let members = self.broker.clients.consumers.group(group);
        let subscription = members.and_then(|members| members.subscription(topic));
        subscription
            .and_then(|data| crate::pull::subscription::tag_filter(self.broker, &data))
            .unwrap_or(SubscriptionFilter::All)
    }

    /// Counts the messages in `offsets` that match `filter`. If the range is too long for one scan,
    /// the count is extrapolated from its first entries. May read from disk.
    ///
    /// A long range may begin with a *filtered run*: consecutive messages that the filter excludes.
    /// The broker remembers where that run ends, so that the next scan can start after it.
    pub(crate) fn scan(
        &self,
        (topic, queue_id): (&str, i32),
        filter: &SubscriptionFilter,
        offsets: Range<i64>,
    ) -> Result<Backlog, ReadError> {
        // Without a tag filter, every message matches and nothing has to be read.
        let tag_hashes = match filter.as_filter() {
            MessageFilter::Tags(hashes) if !offsets.is_empty() => hashes,
            _ => {
                return Ok(Backlog {
                    first_offset: offsets.start,
                    message_count: (offsets.end - offsets.start).max(0),
                });
            }
        };

        // Start at the first message that still exists.
        let store = &self.broker.store;
        let oldest_stored_offset = store
            .min_offset(topic, queue_id)
            .clamp(offsets.start, offsets.end);

        // All scans of this scanner share a budget of queue entries, so this scan may read only a
        // fraction of the remaining budget.
        let max_entries = (self.remaining_entries.get() / REMAINDER_DIVISOR)
            .clamp(MIN_ENTRIES_PER_BACKLOG, MAX_ENTRIES_PER_BACKLOG);

        // Skip the filtered run, if an earlier scan has found one. `run_end` is the run's last
        // message.
        let filtered_runs = &self.broker.clients.filtered_runs;
        let run_key = FilteredRunKey::new(topic, queue_id, tag_hashes, oldest_stored_offset);
        let scan_start = match filtered_runs.get(run_key) {
            Some(run_end) if self.is_still_valid(&run_end, topic, queue_id)? => {
                offsets.end.min(run_end.queue_offset + 1)
            }
            _ => oldest_stored_offset,
        };

        let entry_count = max_entries.min(offsets.end - scan_start);
        self.remaining_entries
            .set(self.remaining_entries.get() - entry_count);
        let entries =
            store.query_consume_queue(topic, queue_id, scan_start, entry_count as usize)?;
        let is_match_per_entry = entries
            .iter()
            .map(|(_, _, tag)| tag_hashes.binary_search(tag).is_ok());
        let backlog = estimate(scan_start..offsets.end, is_match_per_entry);

        // `backlog.first_offset` is the offset of the first match, or the end of the scanned
        // entries if none matches. The entries before that offset belong to the filtered run.
        // Remember where the run ends, but only if the range is too long for one scan.
        let run_entries = &entries[..(backlog.first_offset - scan_start) as usize];
        let is_too_long_for_one_scan = offsets.end - oldest_stored_offset > max_entries;
        if is_too_long_for_one_scan && let Some(&(phy_offset, ..)) = run_entries.last() {
            let run_end = FilteredRunEnd {
                queue_offset: backlog.first_offset - 1,
                phy_offset,
            };
            filtered_runs.insert(run_key, run_end);
        }
        Ok(backlog)
    }

    /// Whether a cached run of filtered-out messages is still valid. `run_end` is the last queue
    /// entry of the run, and that entry must still point to the same log position. The position
    /// differs if the topic was recreated or the log was truncated.
    fn is_still_valid(
        &self,
        run_end: &FilteredRunEnd,
        topic: &str,
        queue_id: i32,
    ) -> Result<bool, ReadError> {
        let store = &self.broker.store;
        let entries = store.query_consume_queue(topic, queue_id, run_end.queue_offset, 1)?;
        Ok(entries
            .first()
            .is_some_and(|&(phy_offset, ..)| phy_offset == run_end.phy_offset))
    }
}

/// Extrapolates the backlog in `offsets` from a sample. The sample consists of the first messages
/// of the range, and `matches` yields for each of them whether it matches the filter.
fn estimate(offsets: Range<i64>, matches: impl Iterator<Item = bool>) -> Backlog {
    let mut scanned_count = 0;
    let mut match_count = 0;
    let mut first_match = None;
    for is_match in matches {
        if is_match {
            first_match.get_or_insert(scanned_count);
            match_count += 1;
        }
        scanned_count += 1;
    }

    let unscanned_count = (offsets.end - offsets.start - scanned_count).max(0);
    let match_ratio = match scanned_count {
        0 => 1.0,
        _ => match_count as f64 / scanned_count as f64,
    };
    Backlog {
        first_offset: offsets.start + first_match.unwrap_or(scanned_count),
        message_count: match_count + (unscanned_count as f64 * match_ratio).ceil() as i64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_backlog_is_counted_and_a_long_one_is_estimated() {
        let of = |end, sample: &[bool]| {
            let backlog = estimate(100..end, sample.iter().copied());
            (backlog.first_offset, backlog.message_count)
        };
        assert_eq!(of(103, &[false; 3]), (103, 0));
        assert_eq!(of(104, &[false, true, false, true]), (101, 2));
        assert_eq!(of(10_100, &[true; 99]), (100, 10_000));
        assert_eq!(of(10_100, &[false; 9_999]), (10_099, 0));
        assert_eq!(of(150, &[]), (100, 50));
    }
}
