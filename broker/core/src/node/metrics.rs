//! Counters that only `/metrics` shows.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use remoting::metrics::RequestsByCodeCounter;

/// Upper bounds of the latency histogram in microseconds; one more bucket has all higher values.
/// They include the bounds of upstream's classes (request 28, `putMessageDistributeTime`).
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

    /// The longest duration.
    pub fn max_ms(&self) -> u64 {
        self.max_us.load(Ordering::Relaxed) / 1000
    }

    /// Number of values above `from` and at most `to` microseconds. Both must be bounds of buckets.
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

    /// An upper bound, in milliseconds, for the given share of all values; 0 without values.
    pub fn quantile_ms(&self, share: f64) -> f64 {
        let total = self.count_between(0, u64::MAX) as f64;
        let mut seen = 0;
        for (bound, count) in LATENCY_BOUNDS_US.iter().zip(&self.buckets) {
            seen += count.load(Ordering::Relaxed);
            if total > 0.0 && seen as f64 >= total * share {
                return *bound as f64 / 1000.0;
            }
        }
        self.max_ms() as f64
    }

    /// Upper bounds in seconds with the number of values up to each and above the one before, and
    /// the sum in seconds.
    pub fn buckets(&self) -> (Vec<(f64, u64)>, f64) {
        let bounds = LATENCY_BOUNDS_US.iter().map(|us| *us as f64 / 1e6);
        let counts = self.buckets.iter().map(|n| n.load(Ordering::Relaxed));
        let buckets = bounds.chain([f64::INFINITY]).zip(counts).collect();
        (buckets, self.sum_us.load(Ordering::Relaxed) as f64 / 1e6)
    }
}

/// Counters that only `/metrics` shows.
#[derive(Debug, Default)]
pub struct BrokerMetrics {
    /// Time from reading a send to its response.
    pub put_latency: LatencyHistogram,
    /// Transactions that were committed.
    pub committed_transactions: AtomicU64,
    /// Transactions that were rolled back.
    pub rolled_back_transactions: AtomicU64,
    /// Requests besides those that move messages: a count by code would slow these down.
    pub requests: RequestsByCodeCounter,
}
