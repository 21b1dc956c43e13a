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
    /// Their groups may be missing.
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

/// How far a group is behind; `None` if a broker has not answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupLagSummary {
    pub(crate) lag: Option<i64>,
    /// For how long the message that has waited longest has been waiting.
    pub(crate) lag_ms: Option<i64>,
    /// Change of the lag per second.
    pub(crate) lag_change: Option<f64>,
    /// Time until the lag is gone, if it goes on shrinking like this.
    pub(crate) gone_in_ms: Option<i64>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerGroupDetailPage {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) lag: ConsumerGroupLagSummary,
    /// Times in milliseconds, and lags.
    pub(crate) trend: Vec<(i64, i64)>,
    #[serde(flatten)]
    pub(crate) group: ConsumerGroupDescription,
}

/// The queues of a group. `progress`: of each broker.
pub(crate) fn queues<'a>(
    progress: impl Iterator<Item = &'a CachedAdminResponse<BrokerConsumeProgress>>,
) -> Vec<QueueProgressRow> {
    let mut queues: Vec<QueueProgressRow> = progress
        .filter_map(|known| known.value.as_deref())
        .flat_map(BrokerConsumeProgress::rows)
        .collect();
    queues.sort_by(|a, b| a.queue.cmp(&b.queue));
    let most = queues.iter().map(|queue| queue.lag).max().unwrap_or(0);
    for queue in &mut queues {
        queue.lag_percent = percent(queue.lag as f64, (most as f64).max(SMALL_BACKLOG));
    }
    queues
}

/// Sums over all brokers. `progress`: of each broker.
pub(crate) fn lag(
    progress: &[&CachedAdminResponse<BrokerConsumeProgress>],
    rates: ConsumerGroupTrend,
) -> ConsumerGroupLagSummary {
    let Some(now) = progress
        .iter()
        .map(|known| known.value.as_deref())
        .collect::<Option<Vec<&BrokerConsumeProgress>>>()
    else {
        return ConsumerGroupLagSummary::default();
    };
    let queues = queues(progress.iter().copied());
    let behind = |progress: &BrokerConsumeProgress| admin::consumer_lag(&progress.stats);
    let lag: i64 = now.iter().copied().map(behind).sum();
    let of_lite_topics = now.iter().filter_map(|now| now.stats.lite_lag_ms).map(Some);
    let waits = queues
        .iter()
        .map(|queue| queue.lag_ms)
        .chain(of_lite_topics);
    let waits: Option<Vec<i64>> = waits.collect();
    let of_queues = rates.produced_per_second.zip(rates.consumed_per_second);
    // Lite topics have no rates, only a lag.
    let of_lite_topics = progress.iter().zip(&now).map(|(known, now)| {
        let (at, before) = known.previous_time_and_value.as_ref()?;
        let seconds = (known.fetched_at_ms - at) as f64 / 1000.0;
        let change = now.stats.lite_lag? - before.stats.lite_lag?;
        (seconds >= 0.5).then(|| change as f64 / seconds)
    });
    let lag_change = of_queues
        .map(|(produced, consumed)| produced - consumed)
        .or_else(|| of_lite_topics.sum());
    ConsumerGroupLagSummary {
        lag: Some(lag),
        lag_ms: waits.map(|waits| waits.into_iter().max().unwrap_or(0)),
        lag_change,
        gone_in_ms: lag_change
            .filter(|change| *change < 0.0 && lag > 0)
            .map(|change| (lag as f64 / -change * 1000.0) as i64),
    }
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
        // One broker is silent: the sum is unknown.
        assert_eq!(
            lag(&[&known, &CachedAdminResponse::default()], rates),
            ConsumerGroupLagSummary::default()
        );
    }
}
