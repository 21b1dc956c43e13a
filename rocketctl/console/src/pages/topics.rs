//! Topics and their queues.

use std::collections::BTreeMap;

use admin::UnresponsiveBrokers;
use protocol::body::{MessageQueue, TopicConfig, TopicStatsTable};
use serde::Serialize;

use super::lite::LiteParentTopicSummary;
use super::{Pagination, TopicKind, rate};
use crate::cache::{CachedAdminResponse, missing_brokers};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TopicListPage {
    #[serde(flatten)]
    pub(crate) paged: Pagination,
    pub(crate) kind: &'static str,
    pub(crate) topics: Vec<TopicRow>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TopicRow {
    pub(crate) name: String,
    pub(crate) kind: TopicKind,
    /// `None` if the route is not known.
    pub(crate) queues: Option<usize>,
    #[serde(flatten)]
    pub(crate) sums: TopicTotals,
}

/// Sums over all queues; `None` if a broker has not answered.
#[derive(Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TopicTotals {
    pub(crate) messages: Option<i64>,
    pub(crate) in_per_second: Option<f64>,
    pub(crate) last_message_ms: Option<i64>,
    #[serde(flatten)]
    pub(crate) missing: UnresponsiveBrokers,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TopicDetailPage {
    pub(crate) name: String,
    pub(crate) kind: TopicKind,
    #[serde(flatten)]
    pub(crate) sums: TopicTotals,
    pub(crate) brokers: Vec<TopicBrokerRow>,
    pub(crate) queues: Vec<TopicQueueRow>,
    pub(crate) groups: Vec<String>,
    pub(crate) knows_all_groups: bool,
    /// The group whose backlog is shown.
    pub(crate) group: Option<String>,
    /// A queue that gets far more than the others.
    pub(crate) hot: Option<String>,
    /// Topic has a name like a retry topic or one of the brokers' own, which nobody should send to
    /// by hand.
    pub(crate) sendable: bool,
    /// `None` unless the topic is a parent of lite topics.
    pub(crate) lite: Option<LiteParentTopicSummary>,
}

/// The settings of a topic on one broker.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TopicBrokerRow {
    pub(crate) broker: String,
    pub(crate) address: Option<String>,
    pub(crate) read_queues: i32,
    pub(crate) write_queues: i32,
    pub(crate) perm: String,
    /// `None` if the broker has not answered.
    pub(crate) config: Option<TopicConfig>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct TopicQueueRow {
    pub(crate) broker: String,
    pub(crate) id: i32,
    pub(crate) min_offset: i64,
    pub(crate) max_offset: i64,
    pub(crate) last_message_ms: Option<i64>,
    pub(crate) in_per_second: Option<f64>,
    pub(crate) backlog: Option<i64>,
    /// Length of the bars, in percent of the longest.
    pub(crate) rate_percent: u32,
    pub(crate) stored_percent: u32,
    pub(crate) backlog_percent: u32,
}

/// A queue is hot if it gets this many times the average of all, and at least some messages a
/// second.
const HOT: f64 = 3.0;
const HOT_RATE: f64 = 1.0;

/// The queues of a topic. `stats`: by broker name. `behind`: the backlog of the chosen group.
pub(crate) fn queues(
    stats: &BTreeMap<String, CachedAdminResponse<TopicStatsTable>>,
    behind: &BTreeMap<MessageQueue, i64>,
) -> Vec<TopicQueueRow> {
    let mut queues = Vec::new();
    for known in stats.values() {
        let Some(now) = &known.value else { continue };
        for (queue, offsets) in now.offset_table.iter() {
            let earlier = known
                .previous_time_and_value
                .as_ref()
                .and_then(|(at, table)| {
                    let offsets = table.offset_table.get(queue)?;
                    Some((*at, offsets.max_offset))
                });
            queues.push(TopicQueueRow {
                broker: queue.broker_name.clone(),
                id: queue.queue_id,
                min_offset: offsets.min_offset,
                max_offset: offsets.max_offset,
                last_message_ms: Some(offsets.last_update_timestamp).filter(|at| *at > 0),
                in_per_second: earlier
                    .and_then(|before| rate(before, (known.fetched_at_ms, offsets.max_offset))),
                backlog: behind.get(queue).copied(),
                ..TopicQueueRow::default()
            });
        }
    }
    let stored = |q: &TopicQueueRow| (q.max_offset - q.min_offset) as f64;
    let most =
        |figure: &dyn Fn(&TopicQueueRow) -> f64| queues.iter().map(figure).fold(0.0, f64::max);
    let rates = most(&|q| q.in_per_second.unwrap_or(0.0));
    let backlogs = most(&|q| q.backlog.unwrap_or(0) as f64).max(SMALL_BACKLOG);
    let stores = most(&stored);
    for queue in &mut queues {
        queue.rate_percent = percent(queue.in_per_second.unwrap_or(0.0), rates);
        queue.stored_percent = percent(stored(queue), stores);
        queue.backlog_percent = percent(queue.backlog.unwrap_or(0) as f64, backlogs);
    }
    queues
}

/// A backlog below this never fills its bar, because every running group is some messages behind.
pub(crate) const SMALL_BACKLOG: f64 = 100.0;

/// Small values still get a visible bar.
pub(crate) fn percent(value: f64, most: f64) -> u32 {
    if value <= 0.0 || most <= 0.0 {
        return 0;
    }
    (value / most * 100.0).clamp(1.0, 100.0).round() as u32
}

pub(crate) fn hot(queues: &[TopicQueueRow]) -> Option<String> {
    let rates: Option<Vec<f64>> = queues.iter().map(|queue| queue.in_per_second).collect();
    let rates = rates.filter(|rates| rates.len() > 1)?;
    let average = rates.iter().sum::<f64>() / rates.len() as f64;
    let (queue, rate) = queues
        .iter()
        .zip(rates)
        .max_by(|a, b| a.1.total_cmp(&b.1))?;
    (rate >= HOT_RATE && rate > average * HOT).then(|| format!("{} {}", queue.broker, queue.id))
}

/// `asked`: the brokers of the topic's route.
pub(crate) fn sums<'a>(
    asked: impl Iterator<Item = &'a String>,
    stats: &BTreeMap<String, CachedAdminResponse<TopicStatsTable>>,
) -> TopicTotals {
    let none = CachedAdminResponse::default();
    let missing = missing_brokers(asked.map(|broker| (broker, stats.get(broker).unwrap_or(&none))));
    let queues = queues(stats, &BTreeMap::new());
    let complete = missing.silent.is_empty();
    TopicTotals {
        messages: complete.then(|| queues.iter().map(|q| q.max_offset - q.min_offset).sum()),
        in_per_second: complete
            .then(|| queues.iter().map(|q| q.in_per_second).sum())
            .flatten(),
        last_message_ms: queues.iter().filter_map(|q| q.last_message_ms).max(),
        missing,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use protocol::body::TopicOffset;

    use super::*;

    fn table(ends: &[i64]) -> Arc<TopicStatsTable> {
        let offsets = ends.iter().enumerate().map(|(id, end)| {
            let offset = TopicOffset {
                max_offset: *end,
                ..TopicOffset::default()
            };
            (
                MessageQueue::new("T", "a", i32::try_from(id).unwrap()),
                offset,
            )
        });
        Arc::new(TopicStatsTable {
            offset_table: offsets.collect(),
            ..TopicStatsTable::default()
        })
    }

    #[test]
    fn a_hot_queue_is_named_and_silent_brokers_make_sums_unknown() {
        let known = CachedAdminResponse {
            value: Some(table(&[10, 10, 10, 1_000])),
            fetched_at_ms: 12_000,
            previous_time_and_value: Some((2_000, table(&[0, 0, 0, 0]))),
            ..CachedAdminResponse::default()
        };
        let stats = BTreeMap::from([("a".to_owned(), known)]);
        let queues = queues(
            &stats,
            &BTreeMap::from([(MessageQueue::new("T", "a", 1), 7)]),
        );
        assert_eq!(queues[3].in_per_second, Some(99.0 + 1.0));
        assert_eq!((queues[3].rate_percent, queues[0].rate_percent), (100, 1));
        assert_eq!((queues[1].backlog, queues[0].backlog), (Some(7), None));
        assert_eq!(hot(&queues).as_deref(), Some("a 3"));

        let [a, b] = ["a".to_owned(), "b".to_owned()];
        assert_eq!(sums([&a].into_iter(), &stats).messages, Some(1_030));
        let partly = sums([&a, &b].into_iter(), &stats);
        assert_eq!((partly.messages, partly.missing.silent), (None, vec![b]));
    }
}
