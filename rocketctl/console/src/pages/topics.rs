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
    /// The number of queues, or `None` if the topic's route is not known.
    pub(crate) queues: Option<usize>,
    #[serde(flatten)]
    pub(crate) sums: TopicTotals,
}

/// Sums over all queues of a topic. A sum is `None` if a broker has not answered.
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
    /// The broker name and queue id of the *hot* queue, if there is one. A queue is hot if it
    /// receives far more messages than the others.
    pub(crate) hot: Option<String>,
    /// Whether users may send test messages to the topic from the console. Retry topics and the
    /// brokers' own topics are not meant for that.
    pub(crate) sendable: bool,
    /// A summary of the topic's lite topics, or `None` if the topic is not a parent of lite topics.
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
    /// The topic's configuration on this broker, or `None` if the broker has not answered.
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
    /// The length of the bar that shows this queue's message rate, as a percentage of the longest
    /// such bar.
    pub(crate) rate_percent: u32,
    /// The length of the bar that shows this queue's stored messages, as a percentage of the
    /// longest such bar.
    pub(crate) stored_percent: u32,
    /// The length of the bar that shows this queue's backlog, as a percentage of the longest such
    /// bar.
    pub(crate) backlog_percent: u32,
}

/// To count as hot, a queue must receive more than this many times the average rate of the topic's
/// queues.
const HOT_FACTOR: f64 = 3.0;
/// To count as hot, a queue must receive at least this many messages per second.
const MIN_HOT_RATE: f64 = 1.0;

/// Builds one table row for each queue of a topic.
///
/// `stats` has each broker's response, keyed by broker name. `backlog_by_queue` has the backlog of
/// the consumer group that the user has selected.
pub(crate) fn queue_rows(
    stats: &BTreeMap<String, CachedAdminResponse<TopicStatsTable>>,
    backlog_by_queue: &BTreeMap<MessageQueue, i64>,
) -> Vec<TopicQueueRow> {
    let mut queues = Vec::new();
    for response in stats.values() {
        let Some(current) = &response.value else {
            continue;
        };
        for (queue, offsets) in current.offset_table.iter() {
            // The incoming rate is the growth of the queue's max offset since the previous
            // response.
            let previous_sample = response
                .previous_sample
                .as_ref()
                .and_then(|(time_ms, table)| {
                    let offsets = table.offset_table.get(queue)?;
                    Some((*time_ms, offsets.max_offset))
                });
            queues.push(TopicQueueRow {
                broker: queue.broker_name.clone(),
                id: queue.queue_id,
                min_offset: offsets.min_offset,
                max_offset: offsets.max_offset,
                last_message_ms: Some(offsets.last_update_timestamp).filter(|time_ms| *time_ms > 0),
                in_per_second: previous_sample
                    .and_then(|before| rate(before, (response.fetched_at_ms, offsets.max_offset))),
                backlog: backlog_by_queue.get(queue).copied(),
                ..TopicQueueRow::default()
            });
        }
    }

    set_bar_lengths(&mut queues);
    queues
}

/// Sets the three bars of each row: the incoming rate, the stored messages and the backlog. Each
/// kind of bar is scaled to its largest value among the queues.
fn set_bar_lengths(queues: &mut [TopicQueueRow]) {
    let in_rate = |row: &TopicQueueRow| row.in_per_second.unwrap_or(0.0);
    let stored = |row: &TopicQueueRow| (row.max_offset - row.min_offset) as f64;
    let backlog = |row: &TopicQueueRow| row.backlog.unwrap_or(0) as f64;

    let max_rate = queues.iter().map(in_rate).fold(0.0, f64::max);
    let max_stored = queues.iter().map(stored).fold(0.0, f64::max);
    // A small backlog must not fill its bar.
    let max_backlog = queues.iter().map(backlog).fold(SMALL_BACKLOG, f64::max);

    for queue in queues {
        queue.rate_percent = percent(in_rate(queue), max_rate);
        queue.stored_percent = percent(stored(queue), max_stored);
        queue.backlog_percent = percent(backlog(queue), max_backlog);
    }
}

/// The minimum scale of the backlog bars: a backlog of fewer messages than this never fills its
/// bar. Every running consumer group is a few messages behind, which should not look alarming.
pub(crate) const SMALL_BACKLOG: f64 = 100.0;

/// The length of a bar, in percent of `max`. A small positive value still gets a visible bar.
pub(crate) fn percent(value: f64, max: f64) -> u32 {
    if value <= 0.0 || max <= 0.0 {
        return 0;
    }
    (value / max * 100.0).clamp(1.0, 100.0).round() as u32
}

/// The broker and id of the busiest queue, if it is hot (see [`HOT_FACTOR`]). Returns `None` if the
/// rate of any queue is unknown.
pub(crate) fn hot_queue(queues: &[TopicQueueRow]) -> Option<String> {
    let rates: Option<Vec<f64>> = queues.iter().map(|queue| queue.in_per_second).collect();
    let rates = rates.filter(|rates| rates.len() > 1)?;
    let average = rates.iter().sum::<f64>() / rates.len() as f64;
    let (queue, rate) = queues
        .iter()
        .zip(rates)
        .max_by(|a, b| a.1.total_cmp(&b.1))?;
    (rate >= MIN_HOT_RATE && rate > average * HOT_FACTOR)
        .then(|| format!("{} {}", queue.broker, queue.id))
}

/// Sums the queues of a topic. `route_brokers` are the names of the brokers in the topic's route.
pub(crate) fn sums<'a>(
    route_brokers: impl Iterator<Item = &'a String>,
    stats: &BTreeMap<String, CachedAdminResponse<TopicStatsTable>>,
) -> TopicTotals {
    let no_response = CachedAdminResponse::default();
    let missing = missing_brokers(
        route_brokers.map(|broker| (broker, stats.get(broker).unwrap_or(&no_response))),
    );
    let queues = queue_rows(stats, &BTreeMap::new());
    let is_complete = missing.silent.is_empty();
    TopicTotals {
        messages: is_complete.then(|| queues.iter().map(|q| q.max_offset - q.min_offset).sum()),
        in_per_second: is_complete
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
            previous_sample: Some((2_000, table(&[0, 0, 0, 0]))),
            ..CachedAdminResponse::default()
        };
        let stats = BTreeMap::from([("a".to_owned(), known)]);
        let queues = queue_rows(
            &stats,
            &BTreeMap::from([(MessageQueue::new("T", "a", 1), 7)]),
        );
        assert_eq!(queues[3].in_per_second, Some(99.0 + 1.0));
        assert_eq!((queues[3].rate_percent, queues[0].rate_percent), (100, 1));
        assert_eq!((queues[1].backlog, queues[0].backlog), (Some(7), None));
        assert_eq!(hot_queue(&queues).as_deref(), Some("a 3"));

        let [a, b] = ["a".to_owned(), "b".to_owned()];
        assert_eq!(sums([&a].into_iter(), &stats).messages, Some(1_030));
        let partly = sums([&a, &b].into_iter(), &stats);
        assert_eq!((partly.messages, partly.missing.silent), (None, vec![b]));
    }
}
