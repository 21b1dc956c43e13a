//! Statistics of the broker. VIEW_BROKER_STATS_DATA (315) reports them by topic and by group, and
//! GET_BROKER_RUNTIME_INFO (28) reports the totals.
//!
//! Request handlers only update atomic counters. They reach the counters through handles
//! ([`TopicStats`], [`ConsumerGroupGetStats`]) that are looked up once. Every second, `tick` stores
//! samples of the counters, from which the rates are computed.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use protocol::body::{BrokerStatsData, BrokerStatsItem};
use runtime::sync::{Mutex, RwLock};

pub const TOPIC_PUT_NUMS: &str = "TOPIC_PUT_NUMS";
pub const TOPIC_PUT_SIZE: &str = "TOPIC_PUT_SIZE";
pub const GROUP_GET_NUMS: &str = "GROUP_GET_NUMS";
pub const GROUP_GET_SIZE: &str = "GROUP_GET_SIZE";
pub const SNDBCK_PUT_NUMS: &str = "SNDBCK_PUT_NUMS";
pub const BROKER_PUT_NUMS: &str = "BROKER_PUT_NUMS";
pub const BROKER_GET_NUMS: &str = "BROKER_GET_NUMS";

/// The sampling of the minute window, in steps of 10 s. The hour window uses steps of 10 min, and
/// the day window steps of 1 h, as in upstream's `StatsItem`.
const MINUTE: StatsSamplingConfig = StatsSamplingConfig {
    sample_interval_ms: 10_000,
    sample_count: 7,
};
const HOUR: StatsSamplingConfig = StatsSamplingConfig {
    sample_interval_ms: 600_000,
    sample_count: 7,
};
const DAY: StatsSamplingConfig = StatsSamplingConfig {
    sample_interval_ms: 3_600_000,
    sample_count: 25,
};

/// One sample per second, for rates over up to ten minutes (upstream
/// `StoreStatsService.MAX_RECORDS_OF_SAMPLING`).
const TOTAL_SAMPLES: usize = 601;

/// A statistics item is deleted when it has not changed for this long. Upstream's
/// `autoDeleteUnusedStats` also uses a window of one day.
const UNUSED_AFTER_MS: i64 = 24 * 3_600_000;

/// The maximum number of pairs of topic and consumer group that have their own statistics. The
/// messages of further pairs count only in the broker's totals.
const MAX_GROUP_ITEMS: usize = 50_000;

struct StatsSamplingConfig {
    sample_interval_ms: i64,
    sample_count: usize,
}

/// A running sum and the number of additions to it, with samples from which rates are computed.
#[derive(Debug, Default)]
pub struct StatsItem {
    value: AtomicU64,
    times: AtomicU64,
    history: Mutex<StatsHistory>,
}

#[derive(Debug, Default)]
struct StatsHistory {
    minute_samples: VecDeque<StatsSample>,
    hour_samples: VecDeque<StatsSample>,
    day_samples: VecDeque<StatsSample>,
    began_at_ms: i64,
    changed_at_ms: i64,
    last_value: u64,
}

#[derive(Debug, Clone, Copy)]
struct StatsSample {
    at_ms: i64,
    value: u64,
    times: u64,
}

impl StatsItem {
    pub fn add(&self, value: u64, times: u64) {
        self.value.fetch_add(value, Relaxed);
        self.times.fetch_add(times, Relaxed);
    }

    pub fn value(&self) -> u64 {
        self.value.load(Relaxed)
    }

    /// Takes a sample of this item's counters. The item has three windows of samples (minute, hour,
    /// day), and each window stores the sample only if its sample interval has passed.
    ///
    /// Returns whether the item is in use, which means that its value has changed within the last
    /// day.
    fn store_samples(&self, now_ms: i64) -> bool {
        let sample = StatsSample {
            at_ms: now_ms,
            value: self.value.load(Relaxed),
            times: self.times.load(Relaxed),
        };

        let mut history = self.history.lock();

        // Track when sampling began and when the value last changed. Both times are 0 before the
        // first call.
        if history.began_at_ms == 0 {
            history.began_at_ms = now_ms;
        }
        if sample.value != history.last_value || history.changed_at_ms == 0 {
            history.last_value = sample.value;
            history.changed_at_ms = now_ms;
        }

        let StatsHistory {
            minute_samples,
            hour_samples,
            day_samples,
            began_at_ms,
            changed_at_ms,
            ..
        } = &mut *history;
        MINUTE.push(minute_samples, sample);

        // The hour and day windows get their first sample only after a full sample interval. While
        // such a window is empty, admin tools fall back to the next shorter window. With an earlier
        // sample, the tools would show only the first few seconds of traffic until the next sample
        // is due.
        for (samples, window) in [(hour_samples, HOUR), (day_samples, DAY)] {
            if now_ms - *began_at_ms >= window.sample_interval_ms {
                window.push(samples, sample);
            }
        }

        now_ms - *changed_at_ms < UNUSED_AFTER_MS
    }

    /// Returns the sum, the rate per second and the average per addition. All three cover the
    /// period from the first to the last of the samples that `window` selects.
    fn rate(
        &self,
        window: impl FnOnce(&StatsHistory) -> &VecDeque<StatsSample>,
    ) -> BrokerStatsItem {
        let history = self.history.lock();
        let samples = window(&history);
        let (Some(first), Some(last)) = (samples.front(), samples.back()) else {
            return BrokerStatsItem::default();
        };

        let sum = last.value.wrapping_sub(first.value);
        let times = last.times.wrapping_sub(first.times);
        let elapsed_ms = last.at_ms - first.at_ms;
        BrokerStatsItem {
            sum: sum as i64,
            tps: if elapsed_ms > 0 {
                sum as f64 * 1000.0 / elapsed_ms as f64
            } else {
                0.0
            },
            avgpt: if times > 0 {
                sum as f64 / times as f64
            } else {
                0.0
            },
        }
    }

    /// Rate over the last minute.
    pub fn tps(&self) -> f64 {
        self.rate(|history| &history.minute_samples).tps
    }

    pub fn data(&self) -> BrokerStatsData {
        BrokerStatsData {
            stats_minute: self.rate(|history| &history.minute_samples),
            stats_hour: self.rate(|history| &history.hour_samples),
            stats_day: self.rate(|history| &history.day_samples),
        }
    }
}

impl StatsSamplingConfig {
    /// Adds the sample `now` to `list` if a sampling interval has passed since the last sample.
    ///
    /// If `list` is empty, it first gets a sample with the value zero, dated one interval earlier.
    /// That way the rate includes the earliest values, as in upstream.
    fn push(&self, list: &mut VecDeque<StatsSample>, now: StatsSample) {
        match list.back() {
            Some(last) if now.at_ms - last.at_ms < self.sample_interval_ms => return,
            Some(_) => {}
            None => list.push_back(StatsSample {
                at_ms: now.at_ms - self.sample_interval_ms,
                value: 0,
                times: 0,
            }),
        }
        list.push_back(now);
        if list.len() > self.sample_count {
            list.pop_front();
        }
    }
}

/// A handle to the counters of messages that are sent to a topic.
#[derive(Debug, Default, Clone)]
pub struct TopicStats {
    put_nums: Arc<StatsItem>,
    put_size: Arc<StatsItem>,
}

/// A handle to the counters of messages that a group consumes from a topic.
#[derive(Debug, Default, Clone)]
pub struct ConsumerGroupGetStats {
    get_nums: Arc<StatsItem>,
    get_size: Arc<StatsItem>,
}

impl ConsumerGroupGetStats {
    /// Whether this is the last handle to counters that were removed together with their group.
    pub(crate) fn is_orphaned(&self) -> bool {
        Arc::strong_count(&self.get_nums) == 1
    }
}

type StatsItemsByKey = HashMap<Box<str>, Arc<StatsItem>>;

#[derive(Debug)]
pub struct BrokerStatsManager {
    items: RwLock<HashMap<&'static str, StatsItemsByKey>>,
    broker_put: Arc<StatsItem>,
    broker_get: Arc<StatsItem>,
    totals: BrokerMessageTotals,
    totals_snapshots: Mutex<VecDeque<MessageTotalsSnapshot>>,
    midnight_totals: Mutex<MidnightMessageTotals>,
    items_sampled_at_ms: AtomicI64,
    /// The time of the last reset of [`Self::idle_ms`]. Idle time before this time is not counted.
    idle_since_ms: AtomicI64,
}

/// The message totals since the broker started, which are reported in its runtime information.
#[derive(Debug, Default)]
pub struct BrokerMessageTotals {
    put_times: AtomicU64,
    put_size: AtomicU64,
    get_found: AtomicU64,
    get_miss: AtomicU64,
    get_transferred: AtomicU64,
    get_time_max_ms: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default)]
struct MessageTotalsSnapshot {
    at_ms: i64,
    put_times: u64,
    get_found: u64,
    get_miss: u64,
    get_transferred: u64,
}

/// The message totals as they were at the last two midnights (upstream `BrokerStats`).
#[derive(Debug, Clone, Copy, Default)]
pub struct MidnightMessageTotals {
    day: i64,
    pub put_total_yesterday_morning: u64,
    pub put_total_today_morning: u64,
    pub get_total_yesterday_morning: u64,
    pub get_total_today_morning: u64,
}

/// Rates over 10, 60 and 600 s.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct TpsRates(pub [f64; 3]);

impl std::fmt::Display for TpsRates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [ten, minute, ten_minutes] = self.0;
        write!(f, "{ten:?} {minute:?} {ten_minutes:?}")
    }
}

impl BrokerStatsManager {
    /// Creates empty statistics. `cluster` is the key of the broker-wide items, as in upstream.
    pub fn new(cluster: &str) -> Self {
        let manager = Self {
            items: RwLock::default(),
            broker_put: Arc::default(),
            broker_get: Arc::default(),
            totals: BrokerMessageTotals::default(),
            totals_snapshots: Mutex::default(),
            midnight_totals: Mutex::default(),
            items_sampled_at_ms: AtomicI64::new(0),
            idle_since_ms: AtomicI64::new(0),
        };

        {
            let mut items = manager.items.write();
            items
                .entry(BROKER_PUT_NUMS)
                .or_default()
                .insert(cluster.into(), Arc::clone(&manager.broker_put));
            items
                .entry(BROKER_GET_NUMS)
                .or_default()
                .insert(cluster.into(), Arc::clone(&manager.broker_get));
        }

        manager
    }

    /// Returns the handle to a topic's counters. From this call on, VIEW_BROKER_STATS_DATA (315)
    /// shows these counters. Callers should look up the handle once and keep it.
    pub fn topic(&self, topic: &str) -> TopicStats {
        TopicStats {
            put_nums: self.item_or_insert(TOPIC_PUT_NUMS, topic),
            put_size: self.item_or_insert(TOPIC_PUT_SIZE, topic),
        }
    }

    /// Returns the handle to the counters of a group on a topic. Look it up once and keep it.
    /// Returns `None` if too many other pairs of topic and group have counters.
    pub fn group(&self, topic: &str, group: &str) -> Option<ConsumerGroupGetStats> {
        let key = format!("{topic}@{group}");
        Some(ConsumerGroupGetStats {
            get_nums: self.group_item(GROUP_GET_NUMS, &key)?,
            get_size: self.item_or_insert(GROUP_GET_SIZE, &key),
        })
    }

    /// Counts the messages that one request has stored.
    pub fn put(&self, topic: &TopicStats, messages: u64, bytes: u64) {
        topic.put_nums.add(messages, 1);
        topic.put_size.add(bytes, 1);
        self.broker_put.add(messages, 1);
        self.totals.put_times.fetch_add(messages, Relaxed);
        self.totals.put_size.fetch_add(bytes, Relaxed);
    }

    /// Counts the messages in a response to a pull.
    pub fn record_get(&self, group: &ConsumerGroupGetStats, messages: u64, bytes: u64) {
        group.get_nums.add(messages, 1);
        group.get_size.add(bytes, 1);
        self.broker_get.add(messages, 1);
        self.totals.get_found.fetch_add(1, Relaxed);
        self.totals.get_transferred.fetch_add(messages, Relaxed);
    }

    /// Counts a pull that found no message.
    pub fn record_empty_pull(&self) {
        self.totals.get_miss.fetch_add(1, Relaxed);
    }

    /// Records the duration of a read from the store. Only the maximum is kept.
    pub fn record_get_time(&self, millis: u64) {
        self.totals.get_time_max_ms.fetch_max(millis, Relaxed);
    }

    /// Counts a message that a consumer sent back with CONSUMER_SEND_MSG_BACK (36).
    pub fn record_send_back(&self, topic: &str, group: &str) {
        if let Some(item) = self.group_item(SNDBCK_PUT_NUMS, &format!("{topic}@{group}")) {
            item.add(1, 1);
        }
    }

    /// The consumption rate of a group on a topic over the last minute, for GET_CONSUME_STATS
    /// (208).
    pub fn group_tps(&self, topic: &str, group: &str) -> f64 {
        self.find_item(GROUP_GET_NUMS, &format!("{topic}@{group}"))
            .map_or(0.0, |item| item.tps())
    }

    /// The send rate of a topic over the last minute, for GET_TOPIC_STATS_INFO (202).
    pub fn topic_tps(&self, topic: &str) -> f64 {
        self.find_item(TOPIC_PUT_NUMS, topic)
            .map_or(0.0, |item| item.tps())
    }

    /// The response to VIEW_BROKER_STATS_DATA (315); `None` if there is no such item.
    pub fn data(&self, name: &str, key: &str) -> Option<BrokerStatsData> {
        self.find_item(name, key).map(|item| item.data())
    }

    /// The sums of all items with this name, ordered by their keys.
    pub fn sums(&self, name: &str) -> Vec<(Box<str>, u64)> {
        let items = self.items.read();
        let keys = items.get(name).into_iter().flatten();
        let mut sums: Vec<_> = keys.map(|(key, i)| (key.clone(), i.value())).collect();
        drop(items);
        sums.sort_unstable();
        sums
    }

    /// The sum of one item; 0 if there is no such item.
    pub fn sum(&self, name: &str, key: &str) -> u64 {
        self.find_item(name, key).map_or(0, |item| item.value())
    }

    pub fn remove_topic(&self, topic: &str) {
        let mut items = self.items.write();
        for name in [TOPIC_PUT_NUMS, TOPIC_PUT_SIZE] {
            if let Some(keys) = items.get_mut(name) {
                keys.remove(topic);
            }
        }

        for name in [GROUP_GET_NUMS, GROUP_GET_SIZE, SNDBCK_PUT_NUMS] {
            if let Some(keys) = items.get_mut(name) {
                keys.retain(|key, _| {
                    key.split_once('@')
                        .is_none_or(|(item_topic, _)| item_topic != topic)
                });
            }
        }
    }

    pub fn remove_group(&self, group: &str) {
        let mut items = self.items.write();
        for name in [GROUP_GET_NUMS, GROUP_GET_SIZE, SNDBCK_PUT_NUMS] {
            if let Some(keys) = items.get_mut(name) {
                keys.retain(|key, _| {
                    key.split_once('@')
                        .is_none_or(|(_, item_group)| item_group != group)
                });
            }
        }
    }

    /// Samples the counters, and deletes unused ones. Call this once a second with the time of the
    /// monotonic clock. `day` is the number of the current day in local time.
    ///
    /// There are two kinds of counters. The *totals* count for the whole broker. An *item* counts
    /// one statistic for one key, such as a topic. An item keeps its samples in three windows: a
    /// minute, an hour and a day.
    pub fn tick(&self, now: Duration, day: i64) {
        let now_ms = i64::try_from(now.as_millis()).unwrap_or(i64::MAX);
        self.sample_totals(now_ms);
        self.roll_over_at_midnight(day);

        // The totals are sampled on every tick. The items are sampled only at the interval of the
        // minute window, which is the shortest.
        if now_ms - self.items_sampled_at_ms.load(Relaxed) < MINUTE.sample_interval_ms {
            return;
        }
        self.items_sampled_at_ms.store(now_ms, Relaxed);

        // Clone the items' `Arc`s, so that the table is not locked while the items are sampled.
        let items_to_sample: Vec<(&'static str, Box<str>, Arc<StatsItem>)> = {
            let items = self.items.read();
            items
                .iter()
                .flat_map(|(stats_name, items_by_key)| {
                    items_by_key
                        .iter()
                        .map(|(stats_key, item)| (*stats_name, stats_key.clone(), Arc::clone(item)))
                })
                .collect()
        };

        for (stats_name, stats_key, item) in items_to_sample {
            let is_used = item.store_samples(now_ms);
            // An item is unused if its value has not changed for a day. Delete such an item only if
            // no other code holds an `Arc` to it, because updates through that `Arc` would be lost.
            // The table holds one `Arc`, and this loop holds a second.
            if !is_used && Arc::strong_count(&item) == 2 {
                self.items
                    .write()
                    .get_mut(stats_name)
                    .and_then(|items_by_key| items_by_key.remove(&stats_key));
            }
        }
    }

    fn sample_totals(&self, now_ms: i64) {
        let now = MessageTotalsSnapshot {
            at_ms: now_ms,
            put_times: self.totals.put_times.load(Relaxed),
            get_found: self.totals.get_found.load(Relaxed),
            get_miss: self.totals.get_miss.load(Relaxed),
            get_transferred: self.totals.get_transferred.load(Relaxed),
        };
        let mut samples = self.totals_snapshots.lock();
        samples.push_back(now);
        if samples.len() > TOTAL_SAMPLES {
            samples.pop_front();
        }
    }

    /// Records the totals of sent and consumed messages if `day` is a new day.
    fn roll_over_at_midnight(&self, day: i64) {
        let mut midnight_totals = self.midnight_totals.lock();
        // If the clock is set back across midnight, do not start a new day. Do not start one either
        // when the clock then passes the same midnight again.
        let is_clock_set_back = day < midnight_totals.day && midnight_totals.day - day <= 1;
        if is_clock_set_back {
            return;
        }

        if midnight_totals.day != 0 && midnight_totals.day < day {
            midnight_totals.put_total_yesterday_morning = midnight_totals.put_total_today_morning;
            midnight_totals.get_total_yesterday_morning = midnight_totals.get_total_today_morning;
            midnight_totals.put_total_today_morning = self.put_total();
            midnight_totals.get_total_today_morning = self.get_total();
        }
        midnight_totals.day = day;
    }

    /// The rates of `counter` over the last 10, 60 and 600 samples, which are one second apart.
    fn tps(&self, counter: impl Fn(&MessageTotalsSnapshot) -> u64) -> TpsRates {
        let samples = self.totals_snapshots.lock();
        let Some(last) = samples.back() else {
            return TpsRates::default();
        };

        TpsRates([10, 60, 600].map(|seconds| {
            let first = samples
                .iter()
                .rev()
                .nth(seconds)
                .or_else(|| samples.front())
                .unwrap_or(last);
            let elapsed_ms = last.at_ms - first.at_ms;
            if elapsed_ms > 0 {
                (counter(last) - counter(first)) as f64 * 1000.0 / elapsed_ms as f64
            } else {
                0.0
            }
        }))
    }

    pub fn put_tps(&self) -> TpsRates {
        self.tps(|sample| sample.put_times)
    }

    pub fn get_found_tps(&self) -> TpsRates {
        self.tps(|sample| sample.get_found)
    }

    pub fn get_miss_tps(&self) -> TpsRates {
        self.tps(|sample| sample.get_miss)
    }

    pub fn get_total_tps(&self) -> TpsRates {
        self.tps(|sample| sample.get_found + sample.get_miss)
    }

    pub fn get_transferred_tps(&self) -> TpsRates {
        self.tps(|sample| sample.get_transferred)
    }

    /// Returns how long the broker has stored no message, in milliseconds. The result is limited to
    /// the period that the samples cover.
    pub fn idle_ms(&self) -> i64 {
        let samples = self.totals_snapshots.lock();
        let Some(last) = samples
            .back()
            .filter(|last| last.put_times == self.put_total())
        else {
            return 0;
        };

        let oldest_idle_sample = samples
            .iter()
            .rev()
            .take_while(|sample| sample.put_times == last.put_times)
            .last()
            .unwrap_or(last);
        let idle_since_ms = oldest_idle_sample
            .at_ms
            .max(self.idle_since_ms.load(Relaxed));
        (last.at_ms - idle_since_ms).max(0)
    }

    /// Restarts [`Self::idle_ms`] at zero. Call this when the broker's permission changes. Idle
    /// time from before the change does not prove that clients have stopped sending, because the
    /// clients did not know of the change yet.
    pub fn reset_idle_time(&self) {
        let now_ms = self
            .totals_snapshots
            .lock()
            .back()
            .map_or(0, |last| last.at_ms);
        self.idle_since_ms.store(now_ms, Relaxed);
    }

    /// Messages stored since the start.
    pub fn put_total(&self) -> u64 {
        self.totals.put_times.load(Relaxed)
    }

    /// Bytes stored since the start.
    pub fn put_size_total(&self) -> u64 {
        self.totals.put_size.load(Relaxed)
    }

    /// Messages sent to consumers since the start.
    pub fn get_total(&self) -> u64 {
        self.totals.get_transferred.load(Relaxed)
    }

    pub fn get_time_max_ms(&self) -> u64 {
        self.totals.get_time_max_ms.load(Relaxed)
    }

    pub fn midnight_totals(&self) -> MidnightMessageTotals {
        *self.midnight_totals.lock()
    }

    fn find_item(&self, name: &str, key: &str) -> Option<Arc<StatsItem>> {
        self.items.read().get(name)?.get(key).cloned()
    }

    /// Returns the item for a pair of topic and group, and inserts it if it is missing. Returns
    /// `None` if a new item would exceed [`MAX_GROUP_ITEMS`].
    fn group_item(&self, name: &'static str, key: &str) -> Option<Arc<StatsItem>> {
        let item_count = self.items.read().get(name).map_or(0, HashMap::len);
        if item_count >= MAX_GROUP_ITEMS {
            return self.find_item(name, key);
        }
        Some(self.item_or_insert(name, key))
    }

    fn item_or_insert(&self, name: &'static str, key: &str) -> Arc<StatsItem> {
        if let Some(item) = self.find_item(name, key) {
            return item;
        }
        Arc::clone(
            self.items
                .write()
                .entry(name)
                .or_default()
                .entry(key.into())
                .or_default(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: i64) -> Duration {
        Duration::from_millis(ms.unsigned_abs())
    }

    const BASE: i64 = 1_700_000_000_000;

    #[test]
    fn hour_and_day_windows_are_empty_until_their_first_interval_has_passed() {
        let stats = BrokerStatsManager::new("C");
        stats.tick(ms(BASE), 1);
        let topic = stats.topic("T");
        stats.put(&topic, 5, 1000);
        stats.tick(ms(BASE + 1_000), 1);
        stats.put(&topic, 50, 1000);
        let data_after = |seconds: i64| {
            stats.tick(ms(BASE + seconds * 1_000), 1);
            let data = stats.data(TOPIC_PUT_NUMS, "T").unwrap();
            [data.stats_minute, data.stats_hour, data.stats_day].map(|window| window.sum)
        };
        assert_eq!(data_after(30), [55, 0, 0]);
        assert_eq!(data_after(700)[1..], [55, 0]);
        assert_eq!(data_after(3_700)[2], 55);
    }

    #[test]
    fn windows_of_a_minute_and_more() {
        let stats = BrokerStatsManager::new("C");
        let topic = stats.topic("T");
        stats.tick(ms(BASE), 1);
        for second in 1..=60 {
            stats.put(&topic, 10, 1000);
            stats.tick(ms(BASE + second * 1000), 1);
        }
        let data = stats.data(TOPIC_PUT_NUMS, "T").unwrap();
        assert_eq!(
            (
                data.stats_minute.sum,
                data.stats_minute.tps,
                data.stats_minute.avgpt
            ),
            (600, 10.0, 10.0)
        );
        assert_eq!(data.stats_hour.sum, 0);
        assert_eq!(
            stats.data(TOPIC_PUT_SIZE, "T").unwrap().stats_minute.sum,
            60_000
        );
        assert_eq!(
            stats.data(BROKER_PUT_NUMS, "C").unwrap().stats_minute.sum,
            600
        );
        assert!(stats.data(TOPIC_PUT_NUMS, "U").is_none());
        assert!(stats.data("NONSENSE", "T").is_none());

        for second in 61..=600 {
            stats.tick(ms(BASE + second * 1000), 1);
        }
        let data = stats.data(TOPIC_PUT_NUMS, "T").unwrap();
        assert_eq!((data.stats_minute.sum, data.stats_hour.sum), (0, 600));

        for minute in 11..=24 * 60 {
            stats.put(&topic, 1, 1);
            stats.tick(ms(BASE + minute * 60_000), 1);
        }
        let data = stats.data(TOPIC_PUT_NUMS, "T").unwrap();
        assert_eq!(data.stats_hour.sum, 60);
        assert_eq!(data.stats_day.sum, 600 + 24 * 60 - 10);
    }

    #[test]
    fn totals_over_ten_seconds_a_minute_and_ten_minutes() {
        let stats = BrokerStatsManager::new("C");
        let topic = stats.topic("T");
        stats.tick(ms(0), 1);
        for second in 1..=120 {
            stats.put(&topic, if second > 110 { 5 } else { 1 }, 1);
            stats.tick(ms(second * 1000), 1);
        }
        assert_eq!(
            stats.put_tps(),
            TpsRates([5.0, 100.0 / 60.0, 160.0 / 120.0])
        );
        assert_eq!(TpsRates([0.0, 1.5, 2.0]).to_string(), "0.0 1.5 2.0");
    }

    #[test]
    fn idle_time_is_measured_from_the_last_message_or_reset() {
        let stats = BrokerStatsManager::new("C");
        let topic = stats.topic("T");
        let tick = |second: i64| stats.tick(ms(second * 1000), 1);
        assert_eq!(stats.idle_ms(), 0);
        (1..=5).for_each(tick);
        assert_eq!(stats.idle_ms(), 4_000);
        stats.put(&topic, 1, 1);
        assert_eq!(stats.idle_ms(), 0);
        (6..=9).for_each(tick);
        assert_eq!(stats.idle_ms(), 3_000);
        stats.reset_idle_time();
        assert_eq!(stats.idle_ms(), 0);
        (10..=11).for_each(tick);
        assert_eq!(stats.idle_ms(), 2_000);
    }

    #[test]
    fn midnight_moves_the_morning_totals() {
        let stats = BrokerStatsManager::new("C");
        let topic = stats.topic("T");
        stats.tick(ms(0), 1);
        stats.put(&topic, 3, 1);
        stats.tick(ms(1000), 2);
        stats.put(&topic, 4, 1);
        stats.tick(ms(2000), 3);
        let midnight_totals = stats.midnight_totals();
        assert_eq!(
            (
                midnight_totals.put_total_yesterday_morning,
                midnight_totals.put_total_today_morning,
                stats.put_total()
            ),
            (3, 7, 7)
        );
    }

    #[test]
    fn a_limited_number_of_pairs_of_topic_and_group_have_statistics() {
        let stats = BrokerStatsManager::new("C");
        for index in 0..=MAX_GROUP_ITEMS {
            let group = index.to_string();
            stats.record_send_back("T", &group);
            assert_eq!(stats.group("T", &group).is_some(), index < MAX_GROUP_ITEMS);
        }
        assert_eq!(stats.items.read()[SNDBCK_PUT_NUMS].len(), MAX_GROUP_ITEMS);

        let handle = stats.group("T", "0").unwrap();
        assert!(!handle.is_orphaned());
        stats.remove_group("0");
        assert!(handle.is_orphaned());
        assert!(stats.group("T", "new").is_some());
    }

    #[test]
    fn idle_items_are_forgotten_unless_a_handle_is_kept() {
        let stats = BrokerStatsManager::new("C");
        let kept = stats.topic("kept");
        stats.topic("dropped");
        stats.tick(ms(BASE), 1);
        stats.tick(ms(BASE + UNUSED_AFTER_MS), 2);
        assert!(stats.data(TOPIC_PUT_NUMS, "dropped").is_none());
        stats.put(&kept, 1, 1);
        assert!(stats.data(TOPIC_PUT_NUMS, "kept").is_some());
        stats.remove_topic("kept");
        assert!(stats.data(TOPIC_PUT_NUMS, "kept").is_none());
    }
}
