//! Limits how much consumer groups read from the old part of the log (`coldDataFlowControlEnable`).
//! Such reads come from disk, and too many of them would slow down sends and all other consumers.
//!
//! Upstream: `ColdDataCgCtrService`.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use runtime::sync::Mutex;
use serde_json::json;

use crate::shared_limit::SharedLimit;

/// The length of an accounting period. All byte counts are reset when a period ends.
const PERIOD: Duration = Duration::from_secs(5);
/// A group is forgotten after this long without a cold read.
const IDLE_GROUP_TTL: Duration = Duration::from_secs(60);
/// The maximum number of groups with their own threshold.
const MAX_THRESHOLDS: usize = 10_000;
/// The maximum number of pulls that may wait because their group has exceeded its limit.
const MAX_THROTTLED_PULLS: usize = 10_000;

/// How many bytes may be read from the old part of the log in 5 s.
#[derive(Clone, Copy, Debug)]
pub struct ColdReadLimits {
    /// The limit for each group that has no threshold of its own (`cgColdReadThreshold`).
    pub group_bytes: i64,
    /// The limit for all groups together (`globalColdReadThreshold`).
    pub global_bytes: i64,
}

/// Counts the bytes that each consumer group reads from the old part of the log, and decides when a
/// group must be throttled.
#[derive(Debug)]
pub struct ColdReadLimiter {
    table: Mutex<ColdReadAccountingTable>,
    /// Bounds the number of throttled pulls: each holds one permit while it waits.
    pub waiting_pull_permits: SharedLimit,
}

impl Default for ColdReadLimiter {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            waiting_pull_permits: SharedLimit::new(MAX_THROTTLED_PULLS),
        }
    }
}

#[derive(Debug, Default)]
struct ColdReadAccountingTable {
    /// When the current period began, on the monotonic clock.
    period_started_at: Duration,
    /// Bytes that all groups have read in this period.
    global_bytes_in_period: i64,
    groups: HashMap<Box<str>, ConsumerGroupColdReadStats>,
    /// Per-group thresholds. They are kept only until the broker stops, as in upstream.
    group_thresholds: BTreeMap<Box<str>, i64>,
}

#[derive(Debug, Default)]
struct ConsumerGroupColdReadStats {
    /// The bytes that the group has read in the current period.
    bytes_in_period: i64,
    last_read_at: Duration,
    last_read_ms: i64,
    first_read_ms: i64,
}

impl ColdReadAccountingTable {
    /// Starts a new period if the current one has ended.
    fn roll_period(&mut self, now: Duration) {
        if now.saturating_sub(self.period_started_at) < PERIOD {
            return;
        }
        self.period_started_at = now;
        self.global_bytes_in_period = 0;
        self.groups.retain(|_, group| {
            group.bytes_in_period = 0;
            now.saturating_sub(group.last_read_at) < IDLE_GROUP_TTL
        });
    }
}

impl ColdReadLimiter {
    /// Counts bytes that a group has read from the old part of the log. `now` is the monotonic
    /// time, and `now_ms` the wall-clock time.
    pub fn add(&self, group: &str, bytes: usize, now: Duration, now_ms: i64) {
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
        let mut table = self.table.lock();
        table.roll_period(now);
        table.global_bytes_in_period = table.global_bytes_in_period.saturating_add(bytes);

        let stats = match table.groups.get_mut(group) {
            Some(stats) => stats,
            None => table
                .groups
                .entry(group.into())
                .or_insert(ConsumerGroupColdReadStats {
                    first_read_ms: now_ms,
                    ..ConsumerGroupColdReadStats::default()
                }),
        };
        stats.bytes_in_period = stats.bytes_in_period.saturating_add(bytes);
        stats.last_read_at = now;
        stats.last_read_ms = now_ms;
    }

    /// Whether a group must delay its next read. A group that has made no cold read in the current
    /// period is never throttled.
    pub fn is_over_limit(&self, group: &str, limits: ColdReadLimits, now: Duration) -> bool {
        let mut table = self.table.lock();
        table.roll_period(now);

        let Some(stats) = table
            .groups
            .get(group)
            .filter(|stats| stats.bytes_in_period > 0)
        else {
            return false;
        };

        let threshold = table.group_thresholds.get(group).copied();
        stats.bytes_in_period >= threshold.unwrap_or(limits.group_bytes)
            || table.global_bytes_in_period >= limits.global_bytes
    }

    /// Sets the threshold of a group (request code 2001). Returns false if too many groups have
    /// one.
    #[must_use]
    pub fn set_threshold(&self, group: &str, bytes: i64) -> bool {
        let thresholds = &mut self.table.lock().group_thresholds;
        let has_room = thresholds.len() < MAX_THRESHOLDS || thresholds.contains_key(group);
        if has_room {
            thresholds.insert(group.into(), bytes);
        }
        has_room
    }

    /// Removes the threshold of a group (request code 2002).
    pub fn remove_threshold(&self, group: &str) {
        self.table.lock().group_thresholds.remove(group);
    }

    /// Encodes the limits and counters as the JSON response to request code 2003.
    pub fn encode(&self, limits: ColdReadLimits, now: Duration) -> String {
        let mut table = self.table.lock();
        table.roll_period(now);

        let runtime: BTreeMap<&str, serde_json::Value> = table
            .groups
            .iter()
            .map(|(name, group)| {
                let row = json!({
                    "coldAcc": group.bytes_in_period,
                    "createTimeMills": group.first_read_ms,
                    "lastColdReadTimeMills": group.last_read_ms,
                });
                (&**name, row)
            })
            .collect();

        json!({
            "cgColdReadThreshold": limits.group_bytes,
            "configTable": table.group_thresholds,
            "globalAcc": table.global_bytes_in_period,
            "globalColdReadThreshold": limits.global_bytes,
            "runtimeTable": runtime,
        })
        .to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ColdReadLimits = ColdReadLimits {
        group_bytes: 100,
        global_bytes: 250,
    };

    fn at(second: u64) -> Duration {
        Duration::from_secs(1_000 + second)
    }

    #[test]
    fn a_group_over_its_limit_is_throttled_until_the_next_period() {
        let reads = ColdReadLimiter::default();
        assert!(!reads.is_over_limit("A", LIMITS, at(0)));
        reads.add("A", 99, at(0), 0);
        assert!(!reads.is_over_limit("A", LIMITS, at(1)));
        reads.add("A", 1, at(1), 0);
        assert!(reads.is_over_limit("A", LIMITS, at(4)));
        assert!(!reads.is_over_limit("A", LIMITS, at(5)));
        reads.add("A", 1, at(5), 0);
        assert!(!reads.is_over_limit("A", LIMITS, at(6)));
    }

    #[test]
    fn a_group_can_have_its_own_threshold() {
        let reads = ColdReadLimiter::default();
        reads.add("A", 150, at(0), 0);
        assert!(reads.set_threshold("A", 200));
        assert!(!reads.is_over_limit("A", LIMITS, at(0)));
        assert!(reads.set_threshold("A", 150));
        assert!(reads.is_over_limit("A", LIMITS, at(0)));
        reads.remove_threshold("A");
        reads.add("B", 50, at(0), 0);
        assert!(reads.is_over_limit("A", LIMITS, at(0)));
        assert!(!reads.is_over_limit("B", LIMITS, at(0)));
    }

    #[test]
    fn all_groups_together_have_a_limit() {
        let reads = ColdReadLimiter::default();
        for group in ["A", "B", "C"] {
            reads.add(group, 90, at(0), 0);
        }
        assert!(reads.is_over_limit("A", LIMITS, at(1)));
        assert!(
            !reads.is_over_limit("new", LIMITS, at(1)),
            "it has read nothing"
        );
    }

    #[test]
    fn the_table_has_upstreams_names() {
        let reads = ColdReadLimiter::default();
        assert!(reads.set_threshold("B", 7));
        reads.add("A", 90, at(0), 1_700_000_000_000);
        reads.add("A", 9, at(1), 1_700_000_000_900);
        assert_eq!(
            reads.encode(LIMITS, at(2)),
            concat!(
                r#"{"cgColdReadThreshold":100,"configTable":{"B":7},"globalAcc":99,"globalColdReadThreshold":250,"#,
                r#""runtimeTable":{"A":{"coldAcc":99,"createTimeMills":1700000000000,"lastColdReadTimeMills":1700000000900}}}"#,
            )
        );
        let later = reads.encode(LIMITS, at(70));
        assert!(later.contains(r#""runtimeTable":{}"#), "{later}");
    }
}
