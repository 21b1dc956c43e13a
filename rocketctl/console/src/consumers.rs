//! The lag, consumption rates and failures of all consumer groups, for the overview page and the
//! health check.

use std::collections::BTreeMap;

use admin::{
    ConsumerGroupTrend, ConsumerPace, DeadLetterSummary, MIN_LAG, consumer_lag, is_system_group,
};
use futures::future::{join, join_all};
use protocol::body::ConsumeStats;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use serde::Serialize;

use crate::cache::{CacheReader, now_ms};

/// If a consumer group has consumed a retried message within this time, the group may be failing.
const RECENT_RETRY_MS: i64 = 60_000;

/// The status of all consumer groups. The sums are `None` if a broker has not responded.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerOverview {
    /// All groups except system groups, the most urgent first.
    pub(crate) groups: Vec<ConsumerGroupStatus>,
    pub(crate) lag: Option<i64>,
    pub(crate) dead_letters: Option<i64>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupStatus {
    pub(crate) name: String,
    pub(crate) lag: Option<i64>,
    /// The part of the lag that is in retry topics.
    pub(crate) retry_lag: Option<i64>,
    pub(crate) dead_letters: Option<DeadLetterSummary>,
    #[serde(flatten)]
    pub(crate) trend: ConsumerGroupTrend,
    /// Whether the group retries many messages, or has a new dead letter.
    pub(crate) is_failing: bool,
    /// Whether the group has a large lag or recent retries, and more samples of its offsets are
    /// needed to tell whether it keeps up.
    pub(crate) needs_more_samples: bool,
}

impl ConsumerGroupStatus {
    /// Builds the status of the consumer group `name`.
    ///
    /// `stats` has the group's statistics from each broker, each paired with the time of the
    /// broker's response. It is `None` if a broker has not responded. The fields `lag` and
    /// `retry_lag` are then `None`, too.
    fn new(
        name: &str,
        stats: Option<&[(i64, &ConsumeStats)]>,
        trend: ConsumerGroupTrend,
        dead_letters: Option<DeadLetterSummary>,
        now_ms: i64,
    ) -> Self {
        let broker_stats = || stats.into_iter().flatten().map(|(_, stats)| *stats);
        let (retry_queues, regular_queues): (Vec<_>, Vec<_>) = broker_stats()
            .flat_map(|stats| stats.offset_table.iter())
            .partition(|(queue, _)| queue.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX));

        // A large lag or a recent retry may indicate a problem. Whether there really is a problem
        // depends on the group's *pace*: whether the group keeps up with its producers. Measuring
        // the pace takes several samples of the offsets. So `needs_more_samples` is set if the
        // group may have a problem and its pace is still unknown.
        let regular_lag: i64 = regular_queues
            .iter()
            .map(|(_, offsets)| offsets.lag())
            .sum();
        let has_recent_retry = retry_queues
            .iter()
            .any(|(_, offsets)| now_ms - offsets.last_timestamp < RECENT_RETRY_MS);
        let may_have_problem = regular_lag >= MIN_LAG || has_recent_retry;

        Self {
            name: name.to_owned(),
            lag: stats.map(|_| broker_stats().map(consumer_lag).sum()),
            retry_lag: stats.map(|_| retry_queues.iter().map(|(_, offsets)| offsets.lag()).sum()),
            dead_letters,
            trend,
            is_failing: trend.is_failing(dead_letters, now_ms),
            needs_more_samples: may_have_problem && trend.pace == ConsumerPace::Unknown,
        }
    }

    /// A sort key that is larger for more urgent groups. Groups that are behind or failing are the
    /// most urgent. Ties are decided by the lag, and then by the number of dead letters.
    fn urgency(&self) -> (bool, Option<i64>, Option<i64>) {
        let is_behind = matches!(self.trend.pace, ConsumerPace::Slow | ConsumerPace::Stalled);
        let dead_letters = self.dead_letters.map(|dead| dead.count);
        (is_behind || self.is_failing, self.lag, dead_letters)
    }
}

/// Collects the status of all consumer groups. Each call also adds a sample of every group's
/// offsets to that group's history, from which its trend is computed.
pub(crate) async fn overview(cache: &CacheReader) -> ConsumerOverview {
    let Ok(masters) = cache.masters().await else {
        return ConsumerOverview::default();
    };
    let requests = masters
        .iter()
        .map(|(_, address)| cache.all_progress(address, masters.len()));
    let (responses, dead_letters) = join(join_all(requests), cache.all_dead_letters()).await;
    let have_all_responded = responses.iter().all(|response| response.value.is_some());

    // For each group, collect its statistics from all masters. Pair the statistics with the time at
    // which their master responded.
    let mut stats_by_group: BTreeMap<&str, Vec<(i64, &ConsumeStats)>> = BTreeMap::new();
    for response in &responses {
        let Some(progress) = response.value.as_deref() else {
            continue;
        };
        for (group, stats) in progress.consume_stats_list.iter().flatten() {
            let timed_stats = stats.iter().map(|stats| (response.fetched_at_ms, stats));
            stats_by_group.entry(group).or_default().extend(timed_stats);
        }
    }

    // Also list the groups that have dead letters but no offsets.
    for group in dead_letters.iter().flat_map(BTreeMap::keys) {
        stats_by_group.entry(group).or_default();
    }
    stats_by_group.retain(|group, _| !is_system_group(group));

    // Build the status of each group, and put the most urgent groups first.
    let now_ms = now_ms();
    let mut groups = Vec::new();
    for (name, stats) in &stats_by_group {
        // If a master has not responded, the statistics are partial, so lag and trend are unknown.
        // Otherwise `with_history` adds the statistics to the group's history as a new sample.
        let stats = have_all_responded.then_some(stats.as_slice());
        let trend = stats.map(|stats| cache.with_history(name, stats, |history| history.trend()));

        let group_dead_letters = dead_letters
            .as_ref()
            .and_then(|by_group| dead_letters_of(by_group, name));
        groups.push(ConsumerGroupStatus::new(
            name,
            stats,
            trend.unwrap_or_default(),
            group_dead_letters,
            now_ms,
        ));
    }
    groups.sort_by_key(|group| std::cmp::Reverse(group.urgency()));

    ConsumerOverview {
        lag: have_all_responded.then(|| groups.iter().filter_map(|group| group.lag).sum()),
        dead_letters: if dead_letters.is_some() {
            // The total is unknown if the count of any group is unknown.
            groups
                .iter()
                .map(|group| Some(group.dead_letters?.count))
                .sum()
        } else {
            None
        },
        groups,
    }
}

/// Returns the dead letters of `group`, or `None` if their number is unknown.
fn dead_letters_of(
    by_group: &BTreeMap<String, Option<DeadLetterSummary>>,
    group: &str,
) -> Option<DeadLetterSummary> {
    match by_group.get(group) {
        Some(summary) => *summary,
        // The group has no dead-letter topic, and so has zero dead letters.
        None => Some(DeadLetterSummary::default()),
    }
}
