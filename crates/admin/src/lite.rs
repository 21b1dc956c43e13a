//! Lite topics on one broker (RocketMQ 5.5).
//!
//! A broker refuses these requests if the parent topic is not of the type `LITE`, or if the
//! consumer group is not bound to that topic.

use std::cmp::Reverse;

use protocol::body::*;
use protocol::header::*;
use protocol::{RemotingCommand, lite, request_code};
use serde::Serialize;

use crate::client::{AdminClient, request};
use crate::error::{AdminError, Result};

/// A consumer group's lag in its lite topics, that is, the messages that the group has not
/// acknowledged. The summary combines the reports of all brokers that have responded.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LiteTopicLagSummary {
    /// The topic to which the group is bound.
    pub parent_topic: String,
    /// The number of unacknowledged messages.
    pub total_lag_count: i64,
    /// The age of the oldest unacknowledged message, in milliseconds.
    pub lag_ms: i64,
    /// The lite topics with the highest lag on each broker, in descending order of lag.
    pub lag_count_top_k: Vec<LiteLagInfo>,
}

impl LiteTopicLagSummary {
    /// Sums up the brokers' statistics. Returns `None` if no broker reports a lag in lite topics.
    /// Apache's brokers never report such a lag.
    pub(crate) fn of(parent: &str, brokers: &[ConsumeStats]) -> Option<Self> {
        let rows = brokers.iter().flat_map(|stats| &stats.lite_lag_top_k);
        Some(Self {
            parent_topic: parent.to_owned(),
            total_lag_count: brokers.iter().filter_map(|stats| stats.lite_lag).sum(),
            lag_ms: brokers.iter().filter_map(|stats| stats.lite_lag_ms).max()?,
            lag_count_top_k: rank_by_count(rows),
        })
    }
}

impl AdminClient {
    /// Counts of all lite topics and subscriptions.
    pub async fn broker_lite_info(&self, broker: &str) -> Result<GetBrokerLiteInfoResponseBody> {
        let request = RemotingCommand::request(request_code::GET_BROKER_LITE_INFO);
        self.json(broker, request).await
    }

    /// Returns information about a parent topic: how many lite topics it has, when they expire, and
    /// which groups are bound to the parent.
    pub async fn parent_topic_info(
        &self,
        broker: &str,
        topic: &str,
    ) -> Result<GetParentTopicInfoResponseBody> {
        let header = GetParentTopicInfoRequestHeader {
            topic: topic.to_owned(),
        };
        let request = request(request_code::GET_PARENT_TOPIC_INFO, &header);
        self.json(broker, request).await
    }

    /// The offsets and subscribers of a lite topic.
    pub async fn lite_topic_info(
        &self,
        broker: &str,
        parent: &str,
        lite_topic: &str,
    ) -> Result<GetLiteTopicInfoResponseBody> {
        let header = GetLiteTopicInfoRequestHeader {
            parent_topic: parent.to_owned(),
            lite_topic: lite_topic.to_owned(),
        };
        let request = request(request_code::GET_LITE_TOPIC_INFO, &header);
        self.json(broker, request).await
    }

    /// Finds the queue that a lite topic belongs to, among the `queues` of its parent topic.
    ///
    /// Each of `queues` is paired with its master's address. The result is `None` if the lite
    /// topic's queue is unavailable or cannot be determined. No other queue is chosen then, because
    /// the lite topic's messages would lose their order.
    ///
    /// # Errors
    ///
    /// Fails if the parent topic is not of the type `LITE`. Choosing the queue needs the number of
    /// queues in every broker group, so the call also fails if a master does not respond and no
    /// other master knows that group's number.
    pub async fn lite_topic_queue<'a>(
        &self,
        queues: &'a [(MessageQueue, String)],
        lite_topic: &str,
    ) -> Result<Option<&'a (MessageQueue, String)>> {
        let Some((first_queue, _)) = queues.first() else {
            return Ok(None);
        };

        // Ask the masters how many queues the parent topic has in each broker group. If only some
        // masters fail, `master_error` holds the last of their errors.
        let (queue_counts, master_error) = self
            .collect_queue_counts(queues, |topic| lite::is_parent(&topic.attributes))
            .await?;
        let Some(queue_counts) = queue_counts else {
            return Err(AdminError::NotLiteParent(first_queue.topic.clone()));
        };

        // The lite topic's queue can be computed only from the queue counts of all broker groups.
        // Normally any master reports all counts. But an Apache master reports only its own, so a
        // count can be missing if a master did not respond.
        let has_all_counts = queues
            .iter()
            .all(|(queue, _)| queue_counts.queues_of(&queue.broker_name) > 0);
        if !has_all_counts {
            return match master_error {
                Some(error) => Err(error),
                None => Ok(None),
            };
        }

        let owning_queue = queue_counts.owner(lite_topic);
        Ok(queues
            .iter()
            .find(|(queue, _)| owning_queue == Some((&queue.broker_name, queue.queue_id))))
    }

    /// The subscriptions of a client.
    pub async fn lite_client_info(
        &self,
        broker: &str,
        header: &GetLiteClientInfoRequestHeader,
    ) -> Result<GetLiteClientInfoResponseBody> {
        let request = request(request_code::GET_LITE_CLIENT_INFO, header);
        self.json(broker, request).await
    }

    /// Returns the lag of a group in one lite topic. If no `lite_topic` is given, returns the
    /// group's total lag, and lists of the `top_k` lite topics with the highest lag.
    pub async fn lite_group_info(
        &self,
        broker: &str,
        group: &str,
        lite_topic: Option<&str>,
        top_k: i32,
    ) -> Result<GetLiteGroupInfoResponseBody> {
        let header = GetLiteGroupInfoRequestHeader {
            group: group.to_owned(),
            lite_topic: lite_topic.map(str::to_owned),
            top_k: Some(top_k),
        };
        let request = request(request_code::GET_LITE_GROUP_INFO, &header);
        self.json(broker, request).await
    }

    /// Makes the broker check all subscriptions of a group, or of one client, for pending messages.
    pub async fn trigger_lite_dispatch(
        &self,
        broker: &str,
        group: &str,
        client_id: Option<&str>,
    ) -> Result<()> {
        let header = TriggerLiteDispatchRequestHeader {
            group: group.to_owned(),
            client_id: client_id.map(str::to_owned),
        };
        let request = request(request_code::TRIGGER_LITE_DISPATCH, &header);
        self.call_unit(broker, request).await
    }
}

/// Collects the lag rows of several brokers, and sorts them with the highest lag first.
fn rank_by_count<'a>(rows: impl Iterator<Item = &'a LiteLagInfo>) -> Vec<LiteLagInfo> {
    let mut rows = Vec::from_iter(rows.cloned());
    rows.sort_by_key(|row| Reverse(row.lag_count));
    rows
}

/// Merges the lag that several brokers report for a group. Each merged top-k list contains the rows
/// of all brokers, and is sorted again. In the result, the names of the group and of the parent
/// topic are empty.
pub fn merge_lite_lag<'a>(
    brokers: impl IntoIterator<Item = &'a GetLiteGroupInfoResponseBody> + Clone,
) -> GetLiteGroupInfoResponseBody {
    let reports = || brokers.clone().into_iter();
    let times = reports().map(|report| report.earliest_unconsumed_timestamp);
    let mut by_time = Vec::from_iter(
        reports()
            .flat_map(|report| &report.lag_timestamp_top_k)
            .cloned(),
    );
    by_time.sort_by_key(|row| row.earliest_unconsumed_timestamp);
    GetLiteGroupInfoResponseBody {
        total_lag_count: reports().map(|report| report.total_lag_count.max(0)).sum(),
        earliest_unconsumed_timestamp: times.filter(|ms| *ms > 0).min().unwrap_or(-1),
        lag_count_top_k: rank_by_count(reports().flat_map(|report| &report.lag_count_top_k)),
        lag_timestamp_top_k: by_time,
        ..GetLiteGroupInfoResponseBody::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_brokers_is_added_and_unknown_values_are_left_out() {
        let broker = |name: &str, lag_count, at| {
            let row = LiteLagInfo {
                lite_topic: name.to_owned(),
                lag_count,
                earliest_unconsumed_timestamp: at,
            };
            let rows = Vec::from_iter((lag_count > 0).then_some(row));
            GetLiteGroupInfoResponseBody {
                total_lag_count: lag_count,
                earliest_unconsumed_timestamp: at,
                lag_count_top_k: rows.clone(),
                lag_timestamp_top_k: rows,
                ..GetLiteGroupInfoResponseBody::default()
            }
        };
        let all = merge_lite_lag(&[broker("a", 2, 10), broker("", -1, -1), broker("b", 5, 20)]);
        assert_eq!(
            (all.total_lag_count, all.earliest_unconsumed_timestamp),
            (7, 10)
        );
        assert_eq!(all.lag_count_top_k[0].lite_topic, "b");
        assert_eq!(all.lag_timestamp_top_k[0].lite_topic, "a");
        assert_eq!(merge_lite_lag(&[]).earliest_unconsumed_timestamp, -1);
    }
}
