//! Consumer groups: their members, and how far they are behind.

use admin::{
    BrokerConsumeProgress, ConsumerGroupDescription, ConsumerGroupTrend, QueueProgressRow,
    UnresponsiveBrokers,
};
use serde::Serialize;

use super::Pagination;
use super::topics::{SMALL_BACKLOG, percent};
use crate::cache::CachedAdminResponse;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupListPage {
    #[serde(flatten)]
    pub(crate) paged: Pagination,
    pub(crate) groups: Vec<ConsumerGroupRow>,
    /// The brokers that have not responded. The consumer groups on these brokers may be missing
    /// from the list of groups.
    #[serde(flatten)]
    pub(crate) missing: UnresponsiveBrokers,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupRow {
    pub(crate) name: String,
    pub(crate) members: Option<usize>,
    pub(crate) is_failing: bool,
    #[serde(flatten)]
    pub(crate) lag: ConsumerGroupLagSummary,
    #[serde(flatten)]
    pub(crate) rates: ConsumerGroupTrend,
}

/// How far a consumer group is behind. The fields are `None` if any broker has not answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupLagSummary {
    pub(crate) lag: Option<i64>,
    /// The age of the oldest message that is waiting to be consumed.
    pub(crate) lag_ms: Option<i64>,
    /// Change of the lag per second.
    pub(crate) lag_change: Option<f64>,
    /// The time until the lag reaches zero, in milliseconds, if the lag keeps shrinking at the
    /// current rate.
    pub(crate) gone_in_ms: Option<i64>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupDetailPage {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) lag: ConsumerGroupLagSummary,
    /// The recent history of the lag, as pairs of a time in milliseconds and a lag.
    pub(crate) trend: Vec<(i64, i64)>,
    #[serde(flatten)]
    pub(crate) group: ConsumerGroupDescription,
}

/// Collects the queues of a consumer group from the responses of the brokers.
pub(crate) fn queues<'a>(
    progress: impl Iterator<Item = &'a CachedAdminResponse<BrokerConsumeProgress>>,
) -> Vec<QueueProgressRow> {
    let mut queues: Vec<QueueProgressRow> = progress
        .filter_map(|response| response.value.as_deref())
        .flat_map(BrokerConsumeProgress::rows)
        .collect();
    queues.sort_by(|a, b| a.queue.cmp(&b.queue));

    let max_lag = queues.iter().map(|queue| queue.lag).max().unwrap_or(0);
    for queue in &mut queues {
        queue.lag_percent = percent(queue.lag as f64, (max_lag as f64).max(SMALL_BACKLOG));
    }
    queues
}

/// Summarizes the lag of a consumer group from the responses of all brokers. `rates` has the
/// group's produce and consume rates. All figures are `None` if any broker has not responded.
pub(crate) fn lag(
    progress: &[&CachedAdminResponse<BrokerConsumeProgress>],
    rates: ConsumerGroupTrend,
) -> ConsumerGroupLagSummary {
    let Some(broker_progress) = progress
        .iter()
        .map(|response| response.value.as_deref())
        .collect::<Option<Vec<&BrokerConsumeProgress>>>()
    else {
        return ConsumerGroupLagSummary::default();
    };
    let lag: i64 = broker_progress
        .iter()
        .map(|broker| admin::consumer_lag(&broker.stats))
        .sum();

    // The lag changes by the produce rate minus the consume rate. A group on lite topics has no
    // such rates. For that group, add up how fast the lag has changed on each broker.
    let queue_rates = rates.produced_per_second.zip(rates.consumed_per_second);
    let lag_change_per_second = match queue_rates {
        Some((produced, consumed)) => Some(produced - consumed),
        None => progress
            .iter()
            .copied()
            .map(lite_lag_change_per_second)
            .sum(),
    };

    // The group catches up only if it has a lag and that lag is shrinking.
    let ms_until_caught_up = lag_change_per_second
        .filter(|change| *change < 0.0 && lag > 0)
        .map(|change| (lag as f64 / -change * 1000.0) as i64);

    ConsumerGroupLagSummary {
        lag: Some(lag),
        lag_ms: longest_wait_ms(progress, &broker_progress),
        lag_change: lag_change_per_second,
        gone_in_ms: ms_until_caught_up,
    }
}

/// Returns how long the oldest unconsumed message has waited, over all queues and lite topics.
/// Returns `None` if the wait in any queue is unknown. `broker_progress` must hold the progress
/// that the brokers have reported in `responses`.
fn longest_wait_ms(
    responses: &[&CachedAdminResponse<BrokerConsumeProgress>],
    broker_progress: &[&BrokerConsumeProgress],
) -> Option<i64> {
    let mut waits_ms: Vec<i64> = queues(responses.iter().copied())
        .iter()
        .map(|queue| queue.lag_ms)
        .collect::<Option<_>>()?;
    waits_ms.extend(
        broker_progress
            .iter()
            .filter_map(|broker| broker.stats.lite_lag_ms),
    );
    Some(waits_ms.into_iter().max().unwrap_or(0))
}

/// How fast the lag in lite topics has changed between a broker's last two responses. Returns
/// `None` unless both responses report such a lag, and are at least half a second apart.
fn lite_lag_change_per_second(
    response: &CachedAdminResponse<BrokerConsumeProgress>,
) -> Option<f64> {
    let current = response.value.as_deref()?;
    let (previous_ms, previous) = response.previous_sample.as_ref()?;
    let seconds = (response.fetched_at_ms - previous_ms) as f64 / 1000.0;
    let change = current.stats.lite_lag? - previous.stats.lite_lag?;
    (seconds >= 0.5).then(|| change as f64 / seconds)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use protocol::body::{ConsumeStats, MessageQueue, OffsetWrapper};

    use super::*;

    fn progress(offsets: &[(i64, i64)], wait: Option<i64>) -> Arc<BrokerConsumeProgress> {
        let queue = |id: usize| MessageQueue::new("T", "a", i32::try_from(id).unwrap());
        let table = offsets.iter().enumerate().map(|(id, (consumer, broker))| {
            let offset = OffsetWrapper {
                consumer_offset: *consumer,
                broker_offset: *broker,
                ..OffsetWrapper::default()
            };
            (queue(id), offset)
        });
        Arc::new(BrokerConsumeProgress {
            stats: ConsumeStats {
                offset_table: table.collect(),
                ..ConsumeStats::default()
            },
            lag_ms: wait.into_iter().map(|wait| (queue(0), wait)).collect(),
        })
    }

    #[test]
    fn lag_in_messages_in_time_and_its_trend() {
        let known = CachedAdminResponse {
            value: Some(progress(&[(40, 100), (5, 5)], Some(7_000))),
            fetched_at_ms: 10_000,
            ..CachedAdminResponse::default()
        };
        let rates = ConsumerGroupTrend {
            produced_per_second: Some(2.0),
            consumed_per_second: Some(4.0),
            ..ConsumerGroupTrend::default()
        };
        let found = lag(&[&known], rates);
        assert_eq!((found.lag, found.lag_ms), (Some(60), Some(7_000)));
        assert_eq!(found.lag_change, Some(-2.0));
        assert_eq!(found.gone_in_ms, Some(30_000));

        let queues = queues([&known].into_iter());
        assert_eq!((queues[0].lag_percent, queues[1].lag_percent), (60, 0));
        // If one broker has not responded, the total lag is unknown.
        assert_eq!(
            lag(&[&known, &CachedAdminResponse::default()], rates),
            ConsumerGroupLagSummary::default()
        );
    }
}
