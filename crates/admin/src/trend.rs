//! Derives trends from samples of a consumer group's offsets: the group's rates, and whether it
//! keeps up with its producers.
//!
//! "Consumed" always means that the message's offset is committed. Brokers also count the messages
//! that they deliver, but that count is not used. A client prefetches thousands of messages, so the
//! delivery rate would hide a slow consumer.

use std::collections::VecDeque;
use std::time::Duration;

use protocol::body::{ConsumeStats, MessageQueue, TopicStatsTable};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use serde::Serialize;

/// The interval at which clients commit their offsets. A sample may not yet reflect the messages
/// that clients have consumed within this interval.
pub const COMMIT_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time that samples must span to determine a [`ConsumerPace`]. Even if a consumer
/// keeps up, it may take two commit intervals until a message's offset is committed.
pub const MIN_PACE_WINDOW: Duration = Duration::from_secs(12);
/// The minimum time between two samples. A sample that arrives sooner is dropped.
const MIN_SAMPLE_SPACING_MS: i64 = 2_000;
/// The window over which rates are averaged, if the samples reach back that far.
const RATE_WINDOW_MS: i64 = 30_000;
/// The maximum age of a sample in the history. The two newest samples are kept regardless of their
/// age, because computing a rate needs two samples.
const MAX_WINDOW_MS: i64 = 120_000;
/// The minimum lag, in messages, at which a group is reported as slow or stalled.
pub const MIN_LAG: i64 = 10;
/// A consumer group counts as failing if its ratio of retried to consumed messages reaches this
/// value, and it has at least [`MIN_RETRIES`] retries.
const FAILING_RETRY_RATIO: f64 = 0.1;
const MIN_RETRIES: i64 = 3;
/// How long a group is reported as failing after its last dead letter.
const RECENT_DEAD_LETTER_MS: i64 = 600_000;

/// Whether a group keeps up with its producers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum ConsumerPace {
    /// There are not enough samples to decide yet.
    #[default]
    Unknown,
    /// The group's lag is small or short-lived.
    KeepingUp,
    /// The group lags behind, but its lag is shrinking.
    CatchingUp,
    /// The group lags behind, and consumes less than its producers send.
    Slow,
    /// The group lags behind, and consumes nothing. It may have no members.
    Stalled,
}

/// The rates of a consumer group, in messages per second. The rates are `None` until there are two
/// samples. They are also `None` for groups of lite consumers, because brokers do not list the
/// offsets of such groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsumerGroupTrend {
    /// The rate at which messages arrive in the group's topics.
    pub produced_per_second: Option<f64>,
    /// The rate at which the group commits the offsets of messages.
    pub consumed_per_second: Option<f64>,
    /// The rate at which failed messages arrive in the group's retry topics.
    pub retried_per_second: Option<f64>,
    /// Whether the group keeps up with its producers.
    pub pace: ConsumerPace,
    /// Whether a considerable share of the group's messages is retried.
    pub retries_often: bool,
}

impl ConsumerGroupTrend {
    /// Whether the group retries many messages, or has a new dead letter.
    pub fn is_failing(&self, dead_letters: Option<DeadLetterSummary>, now_ms: i64) -> bool {
        self.retries_often || dead_letters.is_some_and(|dead| dead.is_recent(now_ms))
    }
}

/// The dead letters of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DeadLetterSummary {
    /// The number of stored dead letters.
    pub count: i64,
    /// When the newest dead letter was stored, in milliseconds since the epoch.
    pub newest_ms: Option<i64>,
}

impl DeadLetterSummary {
    /// Sums up the statistics of a dead-letter topic on all its brokers.
    pub fn of<'a>(stats: impl IntoIterator<Item = &'a TopicStatsTable>) -> Self {
        let mut sum = Self::default();
        for queue in stats.into_iter().flat_map(|s| s.offset_table.values()) {
            if queue.max_offset > queue.min_offset {
                sum.count += queue.max_offset - queue.min_offset;
                sum.newest_ms = sum.newest_ms.max(Some(queue.last_update_timestamp));
            }
        }
        sum
    }

    /// Whether a dead letter was added in the last ten minutes.
    pub fn is_recent(&self, now_ms: i64) -> bool {
        self.newest_ms
            .is_some_and(|newest_ms| now_ms - newest_ms < RECENT_DEAD_LETTER_MS)
    }
}

/// The offsets of one queue at one point in time.
#[derive(Clone, Copy, Debug)]
struct QueueSample {
    at_ms: i64,
    end: i64,
    delivered: i64,
    committed: i64,
}

/// Recent samples of the offsets of one group.
#[derive(Clone, Debug, Default)]
pub struct ConsumerGroupHistory {
    queues: Vec<MessageQueue>,
    /// The samples, oldest first. Each sample has one entry for each element of `queues`.
    samples: VecDeque<Vec<QueueSample>>,
}

/// How the offsets changed between two samples, summed over a set of queues.
#[derive(Default)]
struct OffsetChange {
    lag_before: i64,
    lag_after: i64,
    produced: i64,
    consumed: i64,
    produced_per_second: f64,
    consumed_per_second: f64,
}

impl OffsetChange {
    /// Whether the group is behind: at the end of the window, it has not yet consumed the backlog
    /// that it had at the start of the window, and its lag is at least [`MIN_LAG`].
    ///
    /// Only that old backlog has to be consumed. So a burst of new messages within the window does
    /// not make the group count as behind, and neither does the lag that builds up between two
    /// commits.
    fn is_behind(&self) -> bool {
        self.consumed < self.lag_before && self.lag_after >= MIN_LAG
    }

    /// Whether the group's lag has grown during the window, and is large. The lag is large if it
    /// exceeds the number of messages that are produced during one commit interval.
    fn has_large_growing_lag(&self) -> bool {
        let produced_per_commit = self.produced_per_second * COMMIT_INTERVAL.as_secs_f64();
        let is_large = self.lag_after > produced_per_commit as i64 + MIN_LAG;
        let has_grown = self.lag_after > self.lag_before + MIN_LAG;
        is_large && has_grown
    }
}

/// Returns the time between two samples, in milliseconds. Brokers respond at different times, so
/// each queue in a sample has its own timestamp. The result is the smallest time difference among
/// the queues.
fn span_ms(before: &[QueueSample], after: &[QueueSample]) -> i64 {
    let spans = before.iter().zip(after).map(|(a, b)| b.at_ms - a.at_ms);
    spans.min().unwrap_or(0)
}

fn is_retry(queue: &MessageQueue) -> bool {
    queue.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
}

impl ConsumerGroupHistory {
    /// Adds a sample to the history. `reports` must have one item for **every** master: the time of
    /// the master's response in milliseconds, and the statistics in that response.
    ///
    /// A sample that follows the previous one too closely is ignored. The history restarts if the
    /// set of queues has changed or an offset has moved backwards.
    pub fn record<'a>(&mut self, reports: impl IntoIterator<Item = (i64, &'a ConsumeStats)>) {
        let mut queue_samples = Vec::new();
        for (at_ms, stats) in reports {
            queue_samples.extend(stats.offset_table.iter().map(|(queue, offsets)| {
                let queue_sample = QueueSample {
                    at_ms,
                    end: offsets.broker_offset,
                    delivered: offsets.pull_offset.unwrap_or(offsets.consumer_offset),
                    committed: offsets.consumer_offset,
                };
                (queue, queue_sample)
            }));
        }

        // Sort by queue, so that an index means the same queue in every sample.
        queue_samples.sort_by_key(|(queue, _)| *queue);
        let (queues, sample): (Vec<_>, Vec<_>) = queue_samples.into_iter().unzip();

        // Samples of different sets of queues cannot be compared.
        let has_same_queues = self.queues.iter().eq(queues.iter().copied());
        if !has_same_queues {
            self.queues = queues.into_iter().cloned().collect();
            self.samples.clear();
        }

        if let Some(last) = self.samples.back() {
            if span_ms(last, &sample) < MIN_SAMPLE_SPACING_MS {
                return;
            }
            let mut pairs = last.iter().zip(&sample);
            let has_moved_backwards =
                pairs.any(|(old, new)| new.committed < old.committed || new.end < old.end);
            if has_moved_backwards {
                self.samples.clear();
            }
        }

        // Drop the samples that are older than `MAX_WINDOW_MS`. Always keep one old sample, so that
        // the new sample has something to be compared with.
        while self.samples.len() > 1 && span_ms(&self.samples[0], &sample) > MAX_WINDOW_MS {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Returns all samples before the last one, newest first. Each comes with the time from that
    /// sample to the last one, in milliseconds.
    fn windows(&self) -> impl Iterator<Item = (i64, &[QueueSample])> {
        let last = self.samples.back().map_or(&[][..], Vec::as_slice);
        let earlier = self.samples.iter().rev().skip(1);
        earlier.map(move |before| (span_ms(before, last), before.as_slice()))
    }

    /// Returns the samples that precede the last sample by at least [`MIN_PACE_WINDOW`], newest
    /// first. Each comes with the time from that sample to the last one, in milliseconds.
    fn pace_windows(&self) -> impl Iterator<Item = (i64, &[QueueSample])> {
        self.windows()
            .filter(|(ms, _)| Duration::from_millis(ms.unsigned_abs()) >= MIN_PACE_WINDOW)
    }

    /// Sums up the offset changes from `before` to the last sample, over the queues that
    /// `is_included` selects.
    fn change_since(
        &self,
        before: &[QueueSample],
        is_included: impl Fn(&MessageQueue, &QueueSample, &QueueSample) -> bool,
    ) -> OffsetChange {
        let mut sum = OffsetChange::default();
        let last = self.samples.back().into_iter().flatten();
        for ((queue, old), new) in self.queues.iter().zip(before).zip(last) {
            if is_included(queue, old, new) {
                let seconds = (new.at_ms - old.at_ms) as f64 / 1000.0;
                let produced = new.end - old.end;
                let consumed = new.committed - old.committed;
                sum.lag_before += (old.end - old.committed).max(0);
                sum.lag_after += (new.end - new.committed).max(0);
                sum.produced += produced;
                sum.consumed += consumed;
                sum.produced_per_second += produced as f64 / seconds;
                sum.consumed_per_second += consumed as f64 / seconds;
            }
        }
        sum
    }

    /// Whether the group has committed anything in a queue during the last [`MIN_PACE_WINDOW`].
    /// Returns `None` if the queue is unknown or the samples do not reach back that far.
    pub(crate) fn has_moved(&self, queue: &MessageQueue) -> Option<bool> {
        let index = self.queues.binary_search(queue).ok()?;
        let (_, before) = self.pace_windows().next()?;
        Some(self.samples.back()?[index].committed != before[index].committed)
    }

    /// The rates and the pace at the time of the last sample.
    pub fn trend(&self) -> ConsumerGroupTrend {
        // A *window* is the time from an earlier sample to the last sample. Use the longest window
        // within `RATE_WINDOW_MS`, or the shortest window if all are longer.
        let recent = self.windows().take_while(|(ms, _)| *ms <= RATE_WINDOW_MS);
        let Some((_, before)) = recent.last().or_else(|| self.windows().next()) else {
            return ConsumerGroupTrend::default();
        };

        let regular = self.change_since(before, |queue, _, _| !is_retry(queue));
        let retries = self.change_since(before, |queue, _, _| is_retry(queue));
        ConsumerGroupTrend {
            produced_per_second: Some(regular.produced_per_second),
            consumed_per_second: Some(regular.consumed_per_second),
            retried_per_second: Some(retries.produced_per_second),
            pace: self.pace(),
            retries_often: retries.produced >= MIN_RETRIES
                && retries.produced as f64 >= FAILING_RETRY_RATIO * regular.consumed as f64,
        }
    }

    /// Determines whether the consumer group keeps up with the producers. The result is
    /// [`ConsumerPace::Unknown`] whenever the samples do not prove a pace.
    ///
    /// A *window* is the time from an earlier sample to the newest sample. A group is *behind* in a
    /// window if it has not yet consumed the backlog that it had at the start of that window.
    fn pace(&self) -> ConsumerPace {
        // Judge the pace by the most recent window that lasts at least `MIN_PACE_WINDOW`. Longer
        // windows are consulted only to confirm that the group is slow.
        let Some((_, start_sample)) = self.pace_windows().next() else {
            return ConsumerPace::Unknown;
        };

        // `overall` sums up how the offsets have changed in that window, in all queues except the
        // retry queues.
        let overall = self.change_since(start_sample, |queue, _, _| !is_retry(queue));
        if overall.is_behind() && overall.consumed == 0 {
            return ConsumerPace::Stalled;
        }

        // One unacknowledged message can hold back the committed offset of a whole queue, which
        // would make a fast group look slow. So `flowing` leaves out the queues with a held offset,
        // unless they receive most of the new messages.
        let flowing = self.flowing_change_since(start_sample);
        if !flowing.is_behind() {
            // The group has consumed the backlog that it had at the start of the window. That does
            // not prove that it keeps up: a slow group can do so too, if the window is long or the
            // old backlog was still small. So if the lag is large and growing, report the pace as
            // unknown.
            return if flowing.has_large_growing_lag() {
                ConsumerPace::Unknown
            } else {
                ConsumerPace::KeepingUp
            };
        }

        // The group is behind, so it is either catching up or slow.
        if overall.consumed_per_second > overall.produced_per_second {
            return ConsumerPace::CatchingUp;
        }

        let is_still_falling_behind = flowing.consumed < flowing.produced;
        if self.has_window_that_proves_slowness() && is_still_falling_behind {
            ConsumerPace::Slow
        } else {
            ConsumerPace::Unknown
        }
    }

    /// Whether any window of samples proves that the group consumes more slowly than its producers
    /// send.
    ///
    /// The messages that were consumed during the last `COMMIT_INTERVAL` may not be committed yet.
    /// So even a group that keeps up may appear to reach only a fraction (`committed_share`) of the
    /// producers' rate. Only a rate below that fraction proves slowness.
    ///
    /// The fraction approaches 1 as the window gets longer, so a long window can expose a group
    /// that is only slightly too slow. For this reason, the longer windows are tried as well.
    fn has_window_that_proves_slowness(&self) -> bool {
        self.pace_windows().any(|(window_ms, start_sample)| {
            let change = self.flowing_change_since(start_sample);
            let committed_share = 1.0 - COMMIT_INTERVAL.as_secs_f64() * 1000.0 / window_ms as f64;
            change.is_behind()
                && change.consumed_per_second < change.produced_per_second * committed_share
        })
    }

    /// Sums up the offset changes since `before`, ignoring retries and queues whose offset is held.
    ///
    /// A queue's offset is *held* if messages were delivered but none was committed. A single
    /// unacknowledged message holds the offset, however fast the other messages are consumed. So
    /// such a queue says nothing about the group's speed.
    ///
    /// There is one exception: if most new messages arrive in queues with a held offset, those
    /// queues are included too. In that case, the offsets are probably held by a slow consumer that
    /// has only prefetched the messages.
    fn flowing_change_since(&self, before: &[QueueSample]) -> OffsetChange {
        let overall = self.change_since(before, |queue, _, _| !is_retry(queue));
        let moving = self.change_since(before, |queue, old, new| {
            !is_retry(queue) && (new.committed > old.committed || new.delivered == old.delivered)
        });
        if 2 * moving.produced < overall.produced {
            overall
        } else {
            moving
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::{OffsetWrapper, TopicOffset};

    use super::ConsumerPace::{CatchingUp, KeepingUp, Slow, Stalled, Unknown};
    use super::*;

    /// Builds statistics from one tuple per queue: the topic, the end offset, the delivered offset
    /// and the committed offset.
    fn stats(queues: &[(&str, i64, i64, i64)]) -> ConsumeStats {
        let rows = (0..).zip(queues).map(|(id, (topic, end, pulled, done))| {
            let offsets = OffsetWrapper {
                broker_offset: *end,
                consumer_offset: *done,
                pull_offset: Some(*pulled),
                ..OffsetWrapper::default()
            };
            (MessageQueue::new(*topic, "a", id), offsets)
        });
        ConsumeStats {
            offset_table: rows.collect(),
            ..ConsumeStats::default()
        }
    }

    /// Takes samples for three minutes, and returns the trend after each sample. `at` returns the
    /// statistics for a time in seconds.
    fn trends(every: usize, at: impl Fn(i64) -> ConsumeStats) -> Vec<ConsumerGroupTrend> {
        let mut history = ConsumerGroupHistory::default();
        let sample = |second| {
            history.record([(second * 1000, &at(second))]);
            history.trend()
        };
        (0..180).step_by(every).map(sample).collect()
    }

    /// The paces of a client that fetches everything at once, and commits every five seconds.
    fn paces(
        every: usize,
        phase: i64,
        produced: impl Fn(i64) -> i64,
        consumed: impl Fn(i64) -> i64,
    ) -> Vec<ConsumerPace> {
        let at = |second: i64| {
            let committed_at = (second - (second + phase) % 5).max(0);
            let done = consumed(committed_at).min(produced(committed_at));
            stats(&[("T", produced(second), produced(second), done)])
        };
        trends(every, at).iter().map(|trend| trend.pace).collect()
    }

    fn schedules() -> impl Iterator<Item = (usize, i64)> {
        let intervals = [3, 4, 7, 12, 13, 60].into_iter();
        intervals.flat_map(|every| (0..5).map(move |phase| (every, phase)))
    }

    #[test]
    fn a_consumer_at_half_the_rate_is_slow() {
        for (every, phase) in schedules() {
            let paces = paces(every, phase, |s| 1_024 + 11 * s, |s| 5 * s);
            assert_eq!(paces[0], Unknown);
            let later = &paces[24_usize.div_ceil(every)..];
            assert!(later.iter().all(|pace| *pace == Slow), "{every}: {paces:?}");
        }
    }

    #[test]
    fn a_small_difference_shows_in_a_longer_window() {
        let paces = paces(5, 0, |s| 50_000 + 100 * s, |s| 90 * s);
        assert_eq!((paces[6], paces[12]), (Unknown, Slow));
    }

    #[test]
    fn a_consumer_that_keeps_up_or_catches_up_is_never_slow() {
        type Count = fn(i64) -> i64;
        let cases: [(&str, Count, Count); 6] = [
            ("under load", |s| 50_000 * s, |s| 50_000 * s),
            ("five seconds late", |s| 900 * s, |s| 900 * (s - 5).max(0)),
            ("growing load", |s| 10 * s * s, |s| 10 * s * s),
            ("batches", |s| s / 20 * (s / 20) * 1_000, |_| i64::MAX),
            ("constant lag", |s| 9_000 + 100 * s, |s| 100 * s),
            ("barely catching up", |s| 9_000 + 100 * s, |s| 101 * s),
        ];

        for (name, produced, consumed) in cases {
            for (every, phase) in schedules() {
                let paces = paces(every, phase, produced, consumed);
                let is_bad = paces.contains(&Slow) || paces.contains(&Stalled);
                assert!(!is_bad, "{name}, {every}, {phase}: {paces:?}");
            }
        }

        let burst = paces(
            4,
            0,
            |s| if s < 30 { 0 } else { 100_000 },
            |s| 100 * (s - 30).max(0),
        );
        assert!(!burst.contains(&Slow), "{burst:?}");
        assert_eq!(burst.last(), Some(&CatchingUp));
    }

    #[test]
    fn a_consumer_that_returns_is_catching_up_although_its_lag_has_grown() {
        let paces = paces(5, 0, |s| 100 + 10 * s, |s| 15 * (s - 100).max(0));
        assert_eq!((paces[20], paces[23]), (Stalled, CatchingUp));
    }

    #[test]
    fn one_unacknowledged_message_does_not_make_a_group_slow() {
        let at = |s| stats(&[("T", 50 * s, 50 * s, 0), ("T", 50 * s, 50 * s, 50 * s)]);
        assert_eq!(trends(4, at).last().unwrap().pace, KeepingUp);
    }

    #[test]
    fn a_slow_consumer_that_works_on_one_queue_at_a_time_is_slow() {
        // The consumer takes batches of 32 from 16 queues in turn, and handles 5 of the 16 messages
        // that arrive each second.
        let at = |s: i64| {
            let queue = |id: i64| {
                let done = 5 * s / 512 * 32 + (5 * s % 512 - 32 * id).clamp(0, 32);
                ("T", 200 + s, 200 + s, done)
            };
            stats(&Vec::from_iter((0..16).map(queue)))
        };
        let paces = Vec::from_iter(trends(4, at).iter().map(|trend| trend.pace));
        assert!(paces[3..].iter().all(|pace| *pace == Slow), "{paces:?}");
    }

    #[test]
    fn a_lag_that_has_grown_between_distant_samples_is_not_keeping_up() {
        let paces = paces(60, 0, |s| 170 + 11 * s, |s| 5 * s);
        assert!(!paces.contains(&KeepingUp), "{paces:?}");
    }

    #[test]
    fn a_group_that_is_slow_from_its_start_never_keeps_up() {
        for (every, phase) in schedules() {
            let slow = paces(every, phase, |s| 11 * s, |s| 5 * s);
            assert!(!slow.contains(&KeepingUp), "{every}, {phase}: {slow:?}");
            let fast = paces(every, phase, |s| 11 * s, |s| 11 * s);
            assert_eq!(fast.last(), Some(&KeepingUp), "{every}, {phase}");
        }
    }

    #[test]
    fn retries_are_measured_separately_and_relative_to_consumption() {
        let retrying = |rate: i64| {
            let at = |s| {
                let all = 100 * s;
                let failed = rate * s;
                stats(&[("T", all, all, all), ("%RETRY%g_T", failed, failed, failed)])
            };
            *trends(5, at).last().unwrap()
        };
        let often = ConsumerGroupTrend {
            produced_per_second: Some(100.0),
            consumed_per_second: Some(100.0),
            retried_per_second: Some(20.0),
            pace: KeepingUp,
            retries_often: true,
        };
        assert_eq!(retrying(20), often);
        assert!(!retrying(1).retries_often);
    }

    #[test]
    fn a_reset_or_another_queue_begins_a_new_history() {
        for changed in [
            stats(&[("T", 900, 0, 0)]),
            stats(&[("T", 900, 600, 600), ("U", 900, 0, 0)]),
        ] {
            let mut history = ConsumerGroupHistory::default();
            history.record([(0, &stats(&[("T", 600, 500, 500)]))]);
            history.record([(20_000, &changed)]);
            assert_eq!(history.trend(), ConsumerGroupTrend::default());
        }
    }

    #[test]
    fn only_stored_dead_letters_count() {
        let queue = |min_offset, max_offset, last_update_timestamp| TopicStatsTable {
            offset_table: [(
                MessageQueue::new("%DLQ%g", "a", 0),
                TopicOffset {
                    last_update_timestamp,
                    max_offset,
                    min_offset,
                },
            )]
            .into_iter()
            .collect(),
            ..TopicStatsTable::default()
        };
        let sum = DeadLetterSummary::of(&[queue(2, 5, 1_000), queue(7, 7, 9_000)]);
        assert_eq!((sum.count, sum.newest_ms), (3, Some(1_000)));
        assert!(sum.is_recent(60_000) && !sum.is_recent(700_000));
    }
}
