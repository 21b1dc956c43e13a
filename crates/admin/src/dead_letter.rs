//! Counts and resends messages that a group has failed to consume.

use futures::future::try_join_all;
use protocol::body::*;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::{property, push_property};

use crate::client::AdminClient;
use crate::error::{AdminError, Result};
use crate::message::{MAX_CONTENT, MessageExt};
use crate::names::route_brokers;
use crate::produce::{SendResult, publish_queues, send_to};
use crate::trend::DeadLetterSummary;

impl AdminClient {
    /// The dead letters of a group on all brokers.
    pub(crate) async fn dead_letter_summary(&self, group: &str) -> Result<DeadLetterSummary> {
        let topic = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
        let brokers = route_brokers(&self.topic_route(&topic).await?.unwrap_or_default());
        let stats = brokers
            .values()
            .map(|address| self.topic_stats(address, &topic));
        Ok(DeadLetterSummary::of(&try_join_all(stats).await?))
    }

    /// Sends a copy of a dead letter or of a retry message, on behalf of `producer_group`. Returns
    /// the queue that the copy was sent to, and the broker's result.
    ///
    /// If `only_group` names a consumer group, the copy goes to that group's retry topic. Otherwise
    /// the copy goes to the original topic, where every group receives it. `message` itself is not
    /// deleted.
    ///
    /// # Errors
    ///
    /// [`AdminError::NotResendable`] if the message has no original topic or a corrupted body, and
    /// [`AdminError::TopicNotFound`] or [`AdminError::NoWritableQueue`] if the target topic cannot
    /// be written to.
    pub async fn resend(
        &self,
        producer_group: &str,
        message: &MessageExt,
        only_group: Option<&str>,
    ) -> Result<(MessageQueue, SendResult)> {
        let original_topic = message
            .properties
            .get(property::RETRY_TOPIC)
            .ok_or(AdminError::NotResendable("it names no original topic"))?;
        let target_topic = match only_group {
            Some(group) => format!("{RETRY_GROUP_TOPIC_PREFIX}{group}"),
            None => original_topic.clone(),
        };

        // Choose the queue by the message's offset, which spreads resent messages over the queues.
        let queues = publish_queues(&self.require_route(&target_topic).await?, &target_topic);
        let queue_index = usize::try_from(message.queue_offset).unwrap_or(0) % queues.len().max(1);
        let (queue, address) = queues
            .get(queue_index)
            .ok_or(AdminError::NoWritableQueue(target_topic))?;

        // The copy is not flagged as compressed, so it needs the decompressed body.
        let body = message
            .content(MAX_CONTENT)
            .map_err(|_| AdminError::NotResendable("its body cannot be decompressed"))?;

        // The consumers of a retry topic restore the original topic from a property of the copy.
        let topic_to_restore = only_group.and(Some(original_topic.as_str()));
        let properties = resend_properties(message, topic_to_restore);
        let send_result = send_to(self, producer_group, queue, address, &properties, &body).await?;
        Ok((queue.clone(), send_result))
    }
}

/// Encodes the properties for a resent copy of `message`.
///
/// Properties that a producer or consumer has set are kept. The properties that the broker added to
/// the failed message are dropped, because they would delay the copy or make it inherit the failure
/// count. `WAIT` is always set, so that the broker responds only once the copy is stored.
///
/// `origin` is the message's original topic. It is given only if the copy goes to a retry topic.
/// Consumers of the retry topic need `origin` to restore the message's topic.
fn resend_properties(message: &MessageExt, origin: Option<&str>) -> Vec<u8> {
    const RETRY_PROPERTIES: [&str; 9] = [
        property::RETRY_TOPIC,
        property::RECONSUME_TIME,
        property::MAX_RECONSUME_TIMES,
        property::DELAY,
        property::REAL_TOPIC,
        property::REAL_QID,
        property::ORIGIN_MESSAGE_ID,
        property::DLQ_ORIGIN_TOPIC,
        property::DLQ_ORIGIN_MESSAGE_ID,
    ];

    let mut properties = Vec::new();
    let kept_properties = message
        .properties
        .iter()
        .filter(|(name, _)| !RETRY_PROPERTIES.contains(&name.as_str()) && *name != property::WAIT);
    for (name, value) in kept_properties {
        push_property(&mut properties, name, value.as_bytes());
    }

    if let Some(origin) = origin {
        push_property(&mut properties, property::RETRY_TOPIC, origin.as_bytes());
    }
    push_property(&mut properties, property::WAIT, b"true");
    properties
}
