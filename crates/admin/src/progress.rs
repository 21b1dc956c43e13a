//! Reads the progress of consumer groups: their offsets and their lag.

use std::collections::BTreeSet;

use futures::future::join_all;
use protocol::body::*;
use protocol::response_code;
use serde::Serialize;
use tokio::time::Instant;

use crate::client::AdminClient;
use crate::error::{AdminError, Result};
use crate::names::{consumer_lag, is_system_group};
use crate::produce::now_ms;
use crate::trend::{COMMIT_INTERVAL, ConsumerGroupHistory};

/// The maximum number of topics per group for which a broker is asked how long the group's messages
/// have been waiting. Each topic needs a separate request.
const MAX_TIMED_TOPICS: usize = 8;

/// What one broker knows of a consumer group.
#[derive(Debug, Default)]
pub struct BrokerConsumeProgress {
    /// The offsets of each queue.
    pub stats: ConsumeStats,
    /// For how long the next message of a queue has been waiting, in milliseconds.
    pub lag_ms: MessageQueueMap<i64>,
}

/// The progress of a consumer group in one queue.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct QueueProgressRow {
    /// Topic, broker and number of the queue.
    #[serde(flatten)]
    pub queue: MessageQueue,
    /// The offset that the group has committed.
    pub consumer_offset: i64,
    /// The end of the queue.
    pub broker_offset: i64,
    /// Messages that are not consumed yet.
    pub lag: i64,
    /// The length of this queue's bar in a bar chart of the group's lags, as a percentage. Only
    /// callers that draw such a chart set this field.
    pub lag_percent: u32,
    /// The age of the oldest message that is not consumed yet.
    pub lag_ms: Option<i64>,
    /// When the last consumed message was stored.
    pub last_consumed_ms: Option<i64>,
    /// Whether the committed offset has moved recently, or `None` if there is no earlier sample.
    pub moved: Option<bool>,
    /// The client that reads the queue.
    pub member: Option<String>,
}

impl BrokerConsumeProgress {
    /// A row for each queue.
    pub fn rows(&self) -> impl Iterator<Item = QueueProgressRow> {
        self.stats
            .offset_table
            .iter()
            .map(|(queue, offsets)| QueueProgressRow {
                queue: queue.clone(),
                consumer_offset: offsets.consumer_offset,
                broker_offset: offsets.broker_offset,
                lag: offsets.lag(),
                lag_ms: match offsets.lag() {
                    0 => Some(0),
                    _ => self.lag_ms.get(queue).copied(),
                },
                last_consumed_ms: Some(offsets.last_timestamp).filter(|timestamp| *timestamp > 0),
                ..QueueProgressRow::default()
            })
    }
}

/// One row in a list of consumer groups.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsumerGroupSummary {
    /// The name of the group.
    pub group: String,
    /// The number of connected consumers.
    pub members: usize,
    /// The group's consumption rate in messages per second, as measured by its committed offsets.
    /// `None` if the rate is unknown.
    pub consumed_per_second: Option<f64>,
    /// Messages that are not consumed yet.
    pub lag: i64,
}

/// Maps the errors for an unknown group or topic to `None`.
fn if_known(response: Result<ConsumeStats>) -> Result<Option<ConsumeStats>> {
    use response_code::{CONSUMER_NOT_ONLINE, SUBSCRIPTION_GROUP_NOT_EXIST, TOPIC_NOT_EXIST};
    match response.as_ref().err().and_then(AdminError::code) {
        Some(CONSUMER_NOT_ONLINE | SUBSCRIPTION_GROUP_NOT_EXIST | TOPIC_NOT_EXIST) => Ok(None),
        _ => response.map(Some),
    }
}

impl AdminClient {
    /// The offsets of a group on all masters; `None` if no broker knows the group.
    pub async fn group_stats(
        &self,
        group: &str,
        topic: Option<&str>,
    ) -> Result<Option<ConsumeStats>> {
        let mut sum: Option<ConsumeStats> = None;
        for address in self.masters(None).await?.values() {
            if let Some(stats) = if_known(self.consume_stats(address, group, topic).await)? {
                let sum = sum.get_or_insert_default();
                sum.consume_tps += stats.consume_tps;
                if let Some(lag) = stats.lite_lag {
                    *sum.lite_lag.get_or_insert(0) += lag;
                }
                sum.lite_lag_ms = sum.lite_lag_ms.max(stats.lite_lag_ms);
                sum.offset_table.extend(stats.offset_table);
            }
        }
        Ok(sum)
    }

    /// Lists the consumer groups of all masters, except system groups. If any group is active, the
    /// call lasts at least [`COMMIT_INTERVAL`], because the consumption rate is computed from two
    /// samples that far apart.
    pub async fn group_summaries(&self) -> Result<Vec<ConsumerGroupSummary>> {
        let masters = self.masters(None).await?;
        let mut groups = BTreeSet::new();
        for address in masters.values() {
            let table = self.subscription_groups(address).await?;
            groups.extend(table.subscription_group_table.into_keys());
        }

        // Summarize each group, with a consumption rate of zero for now. For an active group, also
        // take a first sample of its offsets, and remember where its summary is in `summaries`.
        let mut summaries = Vec::new();
        let mut active_groups = Vec::new();
        for group in groups.into_iter().filter(|group| !is_system_group(group)) {
            let mut members = BTreeSet::new();
            for address in masters.values() {
                if let Some(connection) = self.consumer_connection(address, &group).await? {
                    members.extend(connection.connection_set.into_iter().map(|c| c.client_id));
                }
            }

            let stats = self.group_stats(&group, None).await?.unwrap_or_default();
            let is_active = !members.is_empty() || stats.consume_tps > 0.0;
            if is_active {
                let mut history = ConsumerGroupHistory::default();
                history.record([(now_ms(), &stats)]);
                let next_sample_at = Instant::now() + COMMIT_INTERVAL;
                active_groups.push((summaries.len(), next_sample_at, history));
            }
            summaries.push(ConsumerGroupSummary {
                group,
                members: members.len(),
                consumed_per_second: Some(0.0),
                lag: consumer_lag(&stats),
            });
        }

        // Take a second sample of each active group, and fill in its rate.
        for (summary_index, next_sample_at, mut history) in active_groups {
            tokio::time::sleep_until(next_sample_at).await;
            let summary = &mut summaries[summary_index];
            let stats = self
                .group_stats(&summary.group, None)
                .await?
                .unwrap_or_default();
            history.record([(now_ms(), &stats)]);
            summary.consumed_per_second = history.trend().consumed_per_second;
            summary.lag = consumer_lag(&stats);
        }
        Ok(summaries)
    }

    /// Returns the offsets of a group on one broker, and how long the next message of each lagging
    /// queue has been waiting.
    ///
    /// The waiting times are requested for at most `MAX_TIMED_TOPICS` topics. If the request for
    /// a topic fails, that topic has no waiting times. An unknown group has no offsets.
    pub async fn consume_progress(
        &self,
        broker: &str,
        group: &str,
    ) -> Result<BrokerConsumeProgress> {
        let stats = if_known(self.consume_stats(broker, group, None).await)?.unwrap_or_default();

        let lagging_topics: BTreeSet<&String> = stats
            .offset_table
            .iter()
            .filter(|(_, offsets)| offsets.lag() > 0)
            .map(|(queue, _)| &queue.topic)
            .collect();
        let span_requests = lagging_topics
            .into_iter()
            .take(MAX_TIMED_TOPICS)
            .map(|topic| self.consume_time_span(broker, group, topic));

        let now = now_ms();
        let lag_ms = join_all(span_requests)
            .await
            .into_iter()
            .filter_map(|response| response.ok())
            .flatten()
            // `delay_time` is the current time minus the store time of the next message. If that
            // message has already been deleted, brokers use −1 as its store time, so `delay_time`
            // exceeds `now`. Ignore such a value.
            .filter(|span| (0..now).contains(&span.delay_time))
            .map(|span| (span.message_queue, span.delay_time))
            .collect();
        Ok(BrokerConsumeProgress { stats, lag_ms })
    }
}
