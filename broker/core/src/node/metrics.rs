//! Counters that only `/metrics` shows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use protocol::response_code;
use remoting::metrics::RequestsByCodeCounter;
use runtime::sync::Mutex;
use tokio::time::Instant;

/// The upper bounds of the latency buckets, in microseconds. One extra bucket holds all higher
/// values. The list includes the bounds of upstream's buckets (`putMessageDistributeTime` in
/// request 28).
const LATENCY_BOUNDS_US: [u64; 19] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000, 2_000_000, 3_000_000, 4_000_000, 5_000_000, 10_000_000,
];

/// A histogram of durations. Recording a value costs one atomic addition.
#[derive(Debug, Default)]
pub struct LatencyHistogram {
    buckets: [AtomicU64; LATENCY_BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
    max_us: AtomicU64,
}

impl LatencyHistogram {
    /// Counts one value.
    pub fn record(&self, value: Duration) {
        let us = u64::try_from(value.as_micros()).unwrap_or(u64::MAX);
        let bucket = LATENCY_BOUNDS_US
            .iter()
            .position(|bound| us <= *bound)
            .unwrap_or(LATENCY_BOUNDS_US.len());
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
        if us > self.max_us.load(Ordering::Relaxed) {
            self.max_us.fetch_max(us, Ordering::Relaxed);
        }
    }

    /// The longest recorded duration, in milliseconds.
    pub fn max_ms(&self) -> u64 {
        self.max_us.load(Ordering::Relaxed) / 1000
    }

    /// Returns the number of recorded durations that are greater than `from` and at most `to`, in
    /// microseconds. Both `from` and `to` must be bucket bounds.
    pub fn count_between(&self, from: u64, to: u64) -> u64 {
        LATENCY_BOUNDS_US
            .iter()
            .copied()
            .chain([u64::MAX])
            .zip(&self.buckets)
            .filter(|(bound, _)| *bound > from && *bound <= to)
            .map(|(_, count)| count.load(Ordering::Relaxed))
            .sum()
    }

    /// Returns an upper bound for a quantile of the recorded durations, in milliseconds. `share`
    /// selects the quantile, from 0 to 1. Returns 0 if no values were recorded.
    pub fn quantile_ms(&self, share: f64) -> f64 {
        let total = self.count_between(0, u64::MAX) as f64;
        let mut cumulative_count = 0;
        for (bound, count) in LATENCY_BOUNDS_US.iter().zip(&self.buckets) {
            cumulative_count += count.load(Ordering::Relaxed);
            if total > 0.0 && cumulative_count as f64 >= total * share {
                return *bound as f64 / 1000.0;
            }
        }
        self.max_ms() as f64
    }

    /// Returns the buckets, and the sum of all values in seconds. Each bucket is a pair of its
    /// upper bound in seconds and its count. The counts are not cumulative.
    pub fn buckets(&self) -> (Vec<(f64, u64)>, f64) {
        let bounds = LATENCY_BOUNDS_US.iter().map(|us| *us as f64 / 1e6);
        let counts = self.buckets.iter().map(|n| n.load(Ordering::Relaxed));
        let buckets = bounds.chain([f64::INFINITY]).zip(counts).collect();
        (buckets, self.sum_us.load(Ordering::Relaxed) as f64 / 1e6)
    }
}

/// The response codes that mean that a send was valid but failed on the broker. Sends that fail
/// with any other code are counted under `OTHER`.
const BROKER_FAILURES: [i32; 6] = [
    response_code::FLUSH_DISK_TIMEOUT,
    response_code::FLUSH_SLAVE_TIMEOUT,
    response_code::SERVICE_NOT_AVAILABLE,
    response_code::SLAVE_NOT_AVAILABLE,
    response_code::SYSTEM_BUSY,
    response_code::SYSTEM_ERROR,
];

/// Counts the sends whose status was not `SEND_OK`.
#[derive(Debug, Default)]
pub struct FailedSendCounter(Mutex<[FailedSendCount; BROKER_FAILURES.len() + 1]>);

#[derive(Clone, Copy, Debug, Default)]
struct FailedSendCount {
    total: u64,
    last_at: Option<Instant>,
}

impl FailedSendCounter {
    /// Counts a send with this response code.
    #[cold]
    pub fn record(&self, code: i32) {
        let index = BROKER_FAILURES.iter().position(|failure| *failure == code);
        let count = &mut self.0.lock()[index.unwrap_or(BROKER_FAILURES.len())];
        count.total += 1;
        count.last_at = Some(Instant::now());
    }

    /// Returns the number of failed sends since startup, for each status. Statuses with a count of
    /// 0 are included. Otherwise Prometheus would not see the first failure with such a status as
    /// an increase.
    pub fn by_status(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        let statuses = BROKER_FAILURES.map(response_code::name).into_iter();
        let totals = self.0.lock().map(|count| count.total);
        statuses.chain(["OTHER"]).zip(totals)
    }

    /// Returns each status with which a send has failed within the last `window`, except for
    /// `OTHER`. Each status maps to its total number of failures since startup, not only to the
    /// number within `window`.
    pub fn recent(&self, window: Duration) -> BTreeMap<String, u64> {
        let counts = *self.0.lock();
        BROKER_FAILURES
            .into_iter()
            .zip(counts)
            .filter(|(_, count)| count.last_at.is_some_and(|at| at.elapsed() <= window))
            .map(|(code, count)| (response_code::name(code).to_owned(), count.total))
            .collect()
    }
}

/// Counters that only `/metrics` shows.
#[derive(Debug, Default)]
pub struct BrokerMetrics {
    /// Time from reading a send request to responding to it.
    pub put_latency: LatencyHistogram,
    /// Sends that were rejected, or stored with a status other than `SEND_OK`.
    pub failed_sends: FailedSendCounter,
    /// Transactions that were committed.
    pub committed_transactions: AtomicU64,
    /// Transactions that were rolled back.
    pub rolled_back_transactions: AtomicU64,
    /// The number of requests for each request code. Requests that transfer messages are not
    /// counted, because counting would slow them down.
    pub requests: RequestsByCodeCounter,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_send_leaves_the_recent_window_but_stays_in_the_total() {
        let counter = FailedSendCounter::default();
        let window = Duration::from_secs(30);
        counter.record(response_code::SLAVE_NOT_AVAILABLE);
        counter.record(response_code::MESSAGE_ILLEGAL);
        let recent = Vec::from_iter(counter.recent(window));
        assert_eq!(recent, [("SLAVE_NOT_AVAILABLE".to_owned(), 1)]);
        tokio::time::advance(2 * window).await;
        assert!(counter.recent(window).is_empty());
        let counted = Vec::from_iter(counter.by_status().filter(|(_, count)| *count > 0));
        assert_eq!(counted, [("SLAVE_NOT_AVAILABLE", 1), ("OTHER", 1)]);
    }
}
