//! Offsets of queues and consumer groups, and their reset.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use protocol::body::*;
use protocol::header::*;
use protocol::{LanguageCode, request_code, response_code};
use serde::Serialize;

use crate::client::{AdminClient, request};
use crate::error::Result;
use crate::names::{route_brokers, route_queues};

/// The position that a group's offsets are reset to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetResetTarget {
    /// The oldest stored message.
    Start,
    /// The end of the queue, so that only new messages are consumed.
    End,
    /// The first message at or after this time in milliseconds.
    Time(i64),
}

/// What a reset would do to one queue.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OffsetResetPreviewRow {
    /// The name of the broker group.
    pub broker: String,
    /// The number of the queue on its broker.
    pub queue_id: i32,
    /// The committed offset before the reset, or `None` if the group has none yet.
    pub current: Option<i64>,
    /// The offset after the reset.
    pub new: i64,
    /// The number of messages that the group will skip.
    pub skipped: i64,
    /// The number of messages that will be redelivered to the group.
    pub repeated: i64,
}

impl OffsetResetPreviewRow {
    /// Creates the preview row for resetting `queue` from the offset `current` to `new`. `oldest`
    /// is the offset of the oldest stored message.
    fn new(queue: MessageQueue, oldest: i64, current: Option<i64>, new: i64) -> Self {
        let change = new - current.unwrap_or(oldest).max(oldest);
        Self {
            broker: queue.broker_name,
            queue_id: queue.queue_id,
            current,
            new,
            skipped: change.max(0),
            repeated: (-change).max(0),
        }
    }
}

/// What a reset has done to one queue.
#[derive(Debug)]
pub struct QueueOffsetResetResult {
    /// Topic, broker and number of the queue.
    pub queue: MessageQueue,
    /// The group's offset now.
    pub new_consumer_offset: i64,
    /// The queue's offsets before the reset, and the target offset. Older brokers cannot reset an
    /// offline group, so this client then commits the new offsets itself. The field is set only in
    /// that case.
    pub offline_old_and_target_offsets: Option<(OffsetWrapper, i64)>,
}

impl AdminClient {
    /// What [`AdminClient::reset_offsets`] would do to each readable queue.
    pub async fn preview_reset(
        &self,
        route: &TopicRouteData,
        group: &str,
        topic: &str,
        target: OffsetResetTarget,
    ) -> Result<Vec<OffsetResetPreviewRow>> {
        let queues = route_queues(route, topic, |data| data.read_queue_nums);
        try_join_all(queues.into_iter().map(|(queue, address)| async move {
            let new = self.target_offset(&address, &queue, target).await?;
            let current = self
                .consumer_offset(&address, group, topic, queue.queue_id)
                .await?;
            let oldest = self.min_offset(&address, topic, queue.queue_id).await?;
            Ok(OffsetResetPreviewRow::new(
                queue,
                oldest.min(new),
                current,
                new,
            ))
        }))
        .await
    }

    /// Resets a consumer group's offsets on the brokers of `route`, whether or not the group is
    /// online. Without `force`, offsets only move backwards. Returns the outcome by broker name.
    pub async fn reset_offsets(
        &self,
        route: &TopicRouteData,
        group: &str,
        topic: &str,
        target: OffsetResetTarget,
        force: bool,
    ) -> BTreeMap<String, Result<Vec<QueueOffsetResetResult>>> {
        // The request carries the target as a timestamp, in which 0 means the start of a queue and
        // −1 means the end.
        let timestamp = match target {
            OffsetResetTarget::Start => 0,
            OffsetResetTarget::End => -1,
            OffsetResetTarget::Time(ms) => ms,
        };
        let to_result = |(queue, offset)| QueueOffsetResetResult {
            queue,
            new_consumer_offset: offset,
            offline_old_and_target_offsets: None,
        };

        let mut outcomes = BTreeMap::new();
        for (broker_name, address) in route_brokers(route) {
            let outcome = match self
                .reset_offset(&address, group, topic, timestamp, force)
                .await
            {
                // Older brokers reset only groups that are online. For an offline group, this
                // client commits the new offsets itself.
                Err(error) if error.code() == Some(response_code::CONSUMER_NOT_ONLINE) => {
                    self.reset_offline(&address, group, topic, target, force)
                        .await
                }
                other => other.map(|offsets| offsets.0.into_iter().map(to_result).collect()),
            };
            outcomes.insert(broker_name, outcome);
        }
        outcomes
    }

    /// Resets the offsets of a consumer group that has no members online, by committing the target
    /// offset for each queue. Without `force`, an offset that would move forwards is left
    /// unchanged.
    async fn reset_offline(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        target: OffsetResetTarget,
        force: bool,
    ) -> Result<Vec<QueueOffsetResetResult>> {
        let mut offsets_by_queue = self
            .consume_stats(broker, group, None)
            .await?
            .offset_table
            .0;
        offsets_by_queue.retain(|queue, _| queue.topic == topic);
        if offsets_by_queue.is_empty() {
            // The group has no offsets for this topic yet, so treat it as being at the start of
            // each queue.
            for (queue, range) in self.topic_stats(broker, topic).await?.offset_table.0 {
                let offsets = offsets_by_queue.entry(queue).or_default();
                offsets.broker_offset = range.max_offset;
                offsets.consumer_offset = range.min_offset;
            }
        }

        let mut results = Vec::new();
        for (queue, old_offsets) in offsets_by_queue {
            let target_offset = self.target_offset(broker, &queue, target).await?;
            let moves_forwards = target_offset > old_offsets.consumer_offset;
            let new_consumer_offset = if moves_forwards && !force {
                old_offsets.consumer_offset
            } else {
                self.update_consumer_offset(broker, group, topic, queue.queue_id, target_offset)
                    .await?;
                target_offset
            };
            results.push(QueueOffsetResetResult {
                queue,
                new_consumer_offset,
                offline_old_and_target_offsets: Some((old_offsets, target_offset)),
            });
        }
        Ok(results)
    }

    async fn target_offset(
        &self,
        broker: &str,
        queue: &MessageQueue,
        target: OffsetResetTarget,
    ) -> Result<i64> {
        let topic = &queue.topic;
        let id = queue.queue_id;
        match target {
            OffsetResetTarget::Start => self.min_offset(broker, topic, id).await,
            OffsetResetTarget::End => self.max_offset(broker, topic, id).await,
            OffsetResetTarget::Time(ms) => self.search_offset(broker, topic, id, ms).await,
        }
    }

    /// The offset that the next message of a queue will get.
    pub async fn max_offset(&self, broker: &str, topic: &str, queue_id: i32) -> Result<i64> {
        let header = GetMaxOffsetRequestHeader {
            topic: topic.to_owned(),
            queue_id,
            committed: None,
        };
        let request = request(request_code::GET_MAX_OFFSET, &header).for_physical_queue();
        let response: GetMaxOffsetResponseHeader = self.header(broker, request).await?;
        Ok(response.offset)
    }

    /// The offset of the oldest message of a queue.
    pub async fn min_offset(&self, broker: &str, topic: &str, queue_id: i32) -> Result<i64> {
        let header = GetMinOffsetRequestHeader {
            topic: topic.to_owned(),
            queue_id,
        };
        let request = request(request_code::GET_MIN_OFFSET, &header).for_physical_queue();
        let response: GetMinOffsetResponseHeader = self.header(broker, request).await?;
        Ok(response.offset)
    }

    /// The offset of the first message that was stored at or after a time.
    pub async fn search_offset(
        &self,
        broker: &str,
        topic: &str,
        queue_id: i32,
        timestamp_ms: i64,
    ) -> Result<i64> {
        let header = SearchOffsetRequestHeader {
            topic: topic.to_owned(),
            queue_id,
            timestamp: timestamp_ms,
            boundary_type: None,
        };
        let request =
            request(request_code::SEARCH_OFFSET_BY_TIMESTAMP, &header).for_physical_queue();
        let response: SearchOffsetResponseHeader = self.header(broker, request).await?;
        Ok(response.offset)
    }

    /// The committed offset of a group; `None` if there is none.
    pub async fn consumer_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        queue_id: i32,
    ) -> Result<Option<i64>> {
        let header = QueryConsumerOffsetRequestHeader {
            consumer_group: group.to_owned(),
            topic: topic.to_owned(),
            queue_id,
            set_zero_if_not_found: Some(false),
        };
        let request = request(request_code::QUERY_CONSUMER_OFFSET, &header).for_physical_queue();
        match self
            .header::<QueryConsumerOffsetResponseHeader>(broker, request)
            .await
        {
            Ok(response) => Ok(Some(response.offset)),
            Err(error) if error.code() == Some(response_code::QUERY_NOT_FOUND) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Commits an offset as a consumer would.
    pub async fn update_consumer_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        queue_id: i32,
        commit_offset: i64,
    ) -> Result<()> {
        let header = UpdateConsumerOffsetRequestHeader {
            consumer_group: group.to_owned(),
            topic: topic.to_owned(),
            queue_id,
            commit_offset,
        };
        self.call_unit(
            broker,
            request(request_code::UPDATE_CONSUMER_OFFSET, &header).for_physical_queue(),
        )
        .await
    }

    /// Resets a group's offset in one queue. A consumer of the queue continues from the new offset.
    pub async fn reset_queue_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> Result<()> {
        let header = ResetOffsetRequestHeader {
            topic: topic.to_owned(),
            group: group.to_owned(),
            timestamp: 0,
            is_force: true,
            offset: Some(offset),
            queue_id: Some(queue_id),
        };
        let mut request = request(request_code::INVOKE_BROKER_TO_RESET_OFFSET, &header);
        request.language = LanguageCode::Java;
        self.call_unit(broker, request).await
    }

    /// Returns the following for each queue of a topic on one broker:
    ///
    /// - the times of the queue's first and last message;
    /// - the time of the last message that the group has consumed;
    /// - how long the next unconsumed message has been waiting.
    pub async fn consume_time_span(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
    ) -> Result<Vec<QueueTimeSpan>> {
        let header = QueryConsumeTimeSpanRequestHeader {
            topic: topic.to_owned(),
            group: group.to_owned(),
        };
        Ok(self
            .json::<QueryConsumeTimeSpanBody>(
                broker,
                request(request_code::QUERY_CONSUME_TIME_SPAN, &header),
            )
            .await?
            .consume_time_span_set)
    }

    /// Resets the offsets of a group on one broker to a timestamp. The timestamp −1 means the end
    /// of each queue.
    pub async fn reset_offset(
        &self,
        broker: &str,
        group: &str,
        topic: &str,
        timestamp_ms: i64,
        force: bool,
    ) -> Result<MessageQueueMap<i64>> {
        let header = ResetOffsetRequestHeader {
            topic: topic.to_owned(),
            group: group.to_owned(),
            timestamp: timestamp_ms,
            is_force: force,
            offset: None,
            queue_id: None,
        };
        let mut request = request(request_code::INVOKE_BROKER_TO_RESET_OFFSET, &header);
        // The response is a JSON map whose keys are objects. The broker uses that format only for
        // client languages that can parse such a map, so claim to be a Java client.
        request.language = LanguageCode::Java;
        Ok(self
            .json::<ResetOffsetBody>(broker, request)
            .await?
            .offset_table)
    }

    /// Copies the offsets of one group to another.
    pub async fn clone_group_offset(
        &self,
        broker: &str,
        from: &str,
        to: &str,
        topic: Option<&str>,
        offline: bool,
    ) -> Result<()> {
        let header = CloneGroupOffsetRequestHeader {
            src_group: from.to_owned(),
            dest_group: to.to_owned(),
            topic: topic.map(str::to_owned),
            offline: Some(offline),
        };
        self.call_unit(broker, request(request_code::CLONE_GROUP_OFFSET, &header))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_shows_what_is_skipped_and_repeated() {
        let rows = [Some(4), Some(12), None, Some(1)].map(|current| {
            OffsetResetPreviewRow::new(MessageQueue::new("T", "a", 0), 3, current, 10)
        });
        assert_eq!(
            rows.map(|row| (row.skipped, row.repeated)),
            [(6, 0), (0, 2), (7, 0), (7, 0)]
        );
    }
}
