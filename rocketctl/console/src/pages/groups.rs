//! Consumer groups: their members, and how far they are behind.

use std::collections::BTreeMap;

use protocol::body::{
    ConsumerConnection, ConsumerRunningInfo, MessageQueue, SubscriptionData,
    SubscriptionGroupConfig,
};
use protocol::version_name;
use serde::Serialize;

use super::diagnosis::DiagnosisFinding;
use super::topics::{SMALL_BACKLOG, percent};
use super::{Pagination, rate};
use crate::cache::{Cached, ConsumeProgress, MissingBrokers};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupListPage {
    #[serde(flatten)]
    pub(crate) paged: Pagination,
    pub(crate) groups: Vec<GroupRow>,
    /// Their groups may be missing.
    #[serde(flatten)]
    pub(crate) missing: MissingBrokers,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupRow {
    pub(crate) name: String,
    pub(crate) members: Option<usize>,
    #[serde(flatten)]
    pub(crate) lag: ConsumerLag,
}

/// How far a group is behind; `None` if a broker has not answered.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerLag {
    pub(crate) lag: Option<i64>,
    /// For how long the message that has waited longest has been waiting.
    pub(crate) lag_ms: Option<i64>,
    pub(crate) out_per_second: Option<f64>,
    /// Change of the lag per second.
    pub(crate) lag_change: Option<f64>,
    /// Time until the lag is gone, if it goes on shrinking like this.
    pub(crate) gone_in_ms: Option<i64>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupDetailPage {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) lag: ConsumerLag,
    /// Times in milliseconds, and lags.
    pub(crate) trend: Vec<(i64, i64)>,
    pub(crate) findings: Vec<DiagnosisFinding>,
    pub(crate) members: Option<Vec<ConsumerRow>>,
    /// Members that did not say which queues they read.
    pub(crate) reports_missing: bool,
    pub(crate) model: Option<String>,
    pub(crate) consume_type: Option<String>,
    pub(crate) subscriptions: Vec<SubscriptionData>,
    pub(crate) queues: Vec<QueueProgressRow>,
    pub(crate) settings: Option<SubscriptionGroupConfig>,
    #[serde(flatten)]
    pub(crate) missing: MissingBrokers,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConsumerRow {
    pub(crate) client_id: String,
    pub(crate) address: String,
    pub(crate) language: String,
    pub(crate) version: String,
    /// `None` if it does not say.
    pub(crate) queues: Option<usize>,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueProgressRow {
    #[serde(flatten)]
    pub(crate) queue: MessageQueue,
    pub(crate) consumer_offset: i64,
    pub(crate) broker_offset: i64,
    pub(crate) lag: i64,
    pub(crate) lag_percent: u32,
    pub(crate) lag_ms: Option<i64>,
    pub(crate) last_consumed_ms: Option<i64>,
    /// Whether the group has consumed something since the last look.
    pub(crate) moved: Option<bool>,
    pub(crate) member: Option<String>,
}

/// The queues of a group. `progress`: of each broker.
pub(crate) fn queues<'a>(
    progress: impl Iterator<Item = &'a Cached<ConsumeProgress>>,
) -> Vec<QueueProgressRow> {
    let mut queues: Vec<QueueProgressRow> = progress
        .filter_map(|known| Some((known, known.value.as_ref()?)))
        .flat_map(|(known, now)| {
            now.stats.offset_table.iter().map(move |(queue, offsets)| {
                let lag = offsets.lag();
                let before = known
                    .before
                    .as_ref()
                    .and_then(|(_, old)| old.stats.offset_table.get(queue));
                QueueProgressRow {
                    queue: queue.clone(),
                    consumer_offset: offsets.consumer_offset,
                    broker_offset: offsets.broker_offset,
                    lag,
                    lag_percent: 0,
                    lag_ms: if lag == 0 {
                        Some(0)
                    } else {
                        now.waits.get(queue).copied()
                    },
                    last_consumed_ms: Some(offsets.last_timestamp).filter(|at| *at > 0),
                    moved: before.map(|old| old.consumer_offset != offsets.consumer_offset),
                    member: None,
                }
            })
        })
        .collect();
    queues.sort_by(|a, b| a.queue.cmp(&b.queue));
    let most = queues.iter().map(|queue| queue.lag).max().unwrap_or(0);
    for queue in &mut queues {
        queue.lag_percent = percent(queue.lag as f64, (most as f64).max(SMALL_BACKLOG));
    }
    queues
}

/// Sums over all brokers. `progress`: of each broker.
pub(crate) fn lag(progress: &[&Cached<ConsumeProgress>]) -> ConsumerLag {
    let Some(now) = progress
        .iter()
        .map(|known| known.value.as_deref())
        .collect::<Option<Vec<&ConsumeProgress>>>()
    else {
        return ConsumerLag::default();
    };
    let queues = queues(progress.iter().copied());
    let lag: i64 = queues.iter().map(|queue| queue.lag).sum();
    let waits: Option<Vec<i64>> = queues.iter().map(|queue| queue.lag_ms).collect();
    let consumed = |progress: &ConsumeProgress| -> i64 {
        progress
            .stats
            .offset_table
            .values()
            .map(|offset| offset.consumer_offset)
            .sum()
    };
    let behind = |progress: &ConsumeProgress| admin::consumer_lag(&progress.stats);
    let change = |figure: &dyn Fn(&ConsumeProgress) -> i64| -> Option<f64> {
        progress
            .iter()
            .zip(&now)
            .map(|(known, now)| {
                let (at, before) = known.before.as_ref()?;
                // The lag may shrink, so the rate of a counter does not fit.
                let seconds = (known.at_ms - at) as f64 / 1000.0;
                (seconds >= 0.5).then(|| (figure(now) - figure(before)) as f64 / seconds)
            })
            .sum()
    };
    let lag_change = change(&behind);
    let outs = progress.iter().zip(&now).map(|(known, now)| {
        let (at, before) = known.before.as_ref()?;
        rate((*at, consumed(before)), (known.at_ms, consumed(now)))
    });
    ConsumerLag {
        lag: Some(lag),
        lag_ms: waits.map(|waits| waits.into_iter().max().unwrap_or(0)),
        out_per_second: outs.sum(),
        lag_change,
        gone_in_ms: lag_change
            .filter(|change| *change < 0.0 && lag > 0)
            .map(|change| (lag as f64 / -change * 1000.0) as i64),
    }
}

/// The clients that any broker has a connection to, with their own reports.
pub(crate) fn members(
    connections: &[&ConsumerConnection],
    reports: &BTreeMap<String, Option<ConsumerRunningInfo>>,
) -> Vec<ConsumerRow> {
    let clients = connections.iter().flat_map(|c| &c.connection_set);
    let members: BTreeMap<&str, ConsumerRow> = clients
        .map(|client| {
            let report = reports.get(&client.client_id).and_then(Option::as_ref);
            let member = ConsumerRow {
                client_id: client.client_id.clone(),
                address: client.client_addr.clone(),
                language: client.language.name().to_owned(),
                version: version_name(client.version),
                queues: report.map(|info| info.mq_table.len()),
            };
            (client.client_id.as_str(), member)
        })
        .collect();
    members.into_values().collect()
}

/// Writes down who reads which queue.
pub(crate) fn assign(
    queues: &mut [QueueProgressRow],
    reports: &BTreeMap<String, Option<ConsumerRunningInfo>>,
) {
    for queue in queues {
        queue.member = reports
            .iter()
            .find(|(_, info)| {
                let info = info.as_ref();
                info.is_some_and(|info| info.mq_table.contains_key(&queue.queue))
            })
            .map(|(client, _)| client.clone());
    }
}

/// What a reset would do to one queue.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OffsetResetRow {
    pub(crate) broker: String,
    pub(crate) queue_id: i32,
    /// `None` if the group has no offset yet.
    pub(crate) current: Option<i64>,
    pub(crate) new: i64,
    /// Messages that the group will not get.
    pub(crate) skipped: i64,
    /// Messages that the group will get a second time.
    pub(crate) repeated: i64,
}

/// `targets`: the offset of each queue at the chosen time. `current`: the offsets of the group.
pub(crate) fn preview(
    targets: &BTreeMap<MessageQueue, i64>,
    current: &BTreeMap<MessageQueue, i64>,
) -> Vec<OffsetResetRow> {
    targets
        .iter()
        .map(|(queue, new)| {
            let current = current.get(queue).copied();
            let change = current.map_or(0, |current| new - current);
            OffsetResetRow {
                broker: queue.broker_name.clone(),
                queue_id: queue.queue_id,
                current,
                new: *new,
                skipped: change.max(0),
                repeated: (-change).max(0),
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use protocol::body::{ConsumeStats, OffsetWrapper};

    use super::*;

    fn progress(offsets: &[(i64, i64)], wait: Option<i64>) -> Arc<ConsumeProgress> {
        let queue = |id: usize| MessageQueue::new("T", "a", i32::try_from(id).unwrap());
        let table = offsets.iter().enumerate().map(|(id, (consumer, broker))| {
            let offset = OffsetWrapper {
                consumer_offset: *consumer,
                broker_offset: *broker,
                ..OffsetWrapper::default()
            };
            (queue(id), offset)
        });
        Arc::new(ConsumeProgress {
            stats: ConsumeStats {
                offset_table: table.collect(),
                ..ConsumeStats::default()
            },
            waits: wait.into_iter().map(|wait| (queue(0), wait)).collect(),
        })
    }

    #[test]
    fn lag_in_messages_in_time_and_its_trend() {
        let known = Cached {
            value: Some(progress(&[(40, 100), (5, 5)], Some(7_000))),
            at_ms: 10_000,
            before: Some((0, progress(&[(0, 80), (5, 5)], None))),
            ..Cached::default()
        };
        let found = lag(&[&known]);
        assert_eq!((found.lag, found.lag_ms), (Some(60), Some(7_000)));
        assert_eq!(
            (found.out_per_second, found.lag_change),
            (Some(4.0), Some(-2.0))
        );
        assert_eq!(found.gone_in_ms, Some(30_000));
        let queues = queues([&known].into_iter());
        assert_eq!(
            (queues[0].moved, queues[1].moved),
            (Some(true), Some(false))
        );
        assert_eq!((queues[0].lag_percent, queues[1].lag_percent), (60, 0));
        // One broker is silent: the sum is unknown.
        assert_eq!(lag(&[&known, &Cached::default()]), ConsumerLag::default());
    }

    #[test]
    fn a_reset_shows_what_is_skipped_and_repeated() {
        let queue = |id| MessageQueue::new("T", "a", id);
        let targets = BTreeMap::from([(queue(0), 10), (queue(1), 10), (queue(2), 10)]);
        let current = BTreeMap::from([(queue(0), 4), (queue(1), 12)]);
        let steps: Vec<_> = preview(&targets, &current)
            .iter()
            .map(|step| (step.current, step.skipped, step.repeated))
            .collect();
        assert_eq!(steps, [(Some(4), 6, 0), (Some(12), 0, 2), (None, 0, 0)]);
    }
}
