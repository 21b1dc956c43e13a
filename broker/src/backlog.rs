//! The messages of a queue that a consumer group has yet to get, without those that its tag filter
//! excludes (upstream `ConsumerLagCalculator.calculateMessageCount`). Metrics and statistics ask
//! here. What a scale-in waits for does not, because a subscription can change.

use std::cell::Cell;
use std::ops::Range;

use broker_core::BrokerState;
use broker_core::client::{FilteredRunEnd, FilteredRunKey};
use broker_core::filter::SubscriptionFilter;
use store::{MessageFilter, ReadError};

/// Most ConsumeQueue entries that are read for one backlog, as upstream's `maxConsumeQueueScan`.
const MAX_ENTRIES_PER_BACKLOG: i64 = 20_000;
/// The same for a whole scrape or request: 20 MB.
const MAX_ENTRIES: i64 = 1_000_000;
/// A backlog gets at most this part of what is left of [`MAX_ENTRIES`], so that some is left for
/// all others.
const SHARE_OF_REST: i64 = 50;
/// What a backlog gets in any case. It takes no more time than a single entry.
const MIN_ENTRIES_PER_BACKLOG: i64 = 64;

/// The wanted messages in a range of queue offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// No wanted message lies before this offset.
    pub(crate) first_offset: i64,
    /// Estimated for a long range. Repeated scans reach its first wanted message.
    pub(crate) message_count: i64,
}

impl Backlog {
    pub(crate) fn first_wanted_offset(self) -> Option<i64> {
        (self.message_count > 0).then_some(self.first_offset)
    }
}

/// Bounds the work of one scrape or request.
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

    /// The tags to which the connected members of a group subscribe. Without members, and for
    /// SQL92, all messages count.
    pub(crate) fn filter(&self, group: &str, topic: &str) -> SubscriptionFilter {
        let members = self.broker.clients.consumers.group(group);
        let subscription = members.and_then(|members| members.subscription(topic));
        subscription
            .and_then(|known| crate::pull::subscription::tag_filter(self.broker, &known))
            .unwrap_or(SubscriptionFilter::All)
    }

    /// May read from disk.
    pub(crate) fn scan(
        &self,
        (topic, queue_id): (&str, i32),
        filter: &SubscriptionFilter,
        offsets: Range<i64>,
    ) -> Result<Backlog, ReadError> {
        let (MessageFilter::Tags(hashes), false) = (filter.as_filter(), offsets.is_empty()) else {
            return Ok(Backlog {
                first_offset: offsets.start,
                message_count: (offsets.end - offsets.start).max(0),
            });
        };
        let store = &self.broker.store;
        let start = store
            .min_offset(topic, queue_id)
            .clamp(offsets.start, offsets.end);
        let allowed = (self.remaining_entries.get() / SHARE_OF_REST)
            .clamp(MIN_ENTRIES_PER_BACKLOG, MAX_ENTRIES_PER_BACKLOG);
        let runs = &self.broker.clients.filtered_runs;
        let key = FilteredRunKey::new(topic, queue_id, hashes, start);
        let mut next = start;
        if let Some(run) = runs.get(key) {
            let last = store.query_consume_queue(topic, queue_id, run.queue_offset, 1)?;
            if last.first().is_some_and(|entry| entry.0 == run.phy_offset) {
                next = offsets.end.min(run.queue_offset + 1);
            }
        }
        let count = allowed.min(offsets.end - next);
        self.remaining_entries
            .set(self.remaining_entries.get() - count);
        let entries = store.query_consume_queue(topic, queue_id, next, count as usize)?;
        let is_wanted = entries.iter().map(|(_, _, tag)| hashes.contains(tag));
        let backlog = estimate(next..offsets.end, is_wanted);
        let excluded = &entries[..(backlog.first_offset - next) as usize];
        if let Some(&(phy_offset, ..)) = excluded.last()
            && offsets.end - start > allowed
        {
            let end = FilteredRunEnd {
                queue_offset: backlog.first_offset - 1,
                phy_offset,
            };
            runs.insert(key, end);
        }
        Ok(backlog)
    }
}

/// `is_wanted` has a value for each of the first messages of the range.
fn estimate(offsets: Range<i64>, is_wanted: impl Iterator<Item = bool>) -> Backlog {
    let mut scanned = 0;
    let mut wanted = 0;
    let mut first = None;
    for is_wanted in is_wanted {
        if is_wanted {
            first.get_or_insert(scanned);
            wanted += 1;
        }
        scanned += 1;
    }
    let rest = (offsets.end - offsets.start - scanned).max(0);
    let share = match scanned {
        0 => 1.0,
        _ => wanted as f64 / scanned as f64,
    };
    Backlog {
        first_offset: offsets.start + first.unwrap_or(scanned),
        message_count: wanted + (rest as f64 * share).ceil() as i64,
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
