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

    /// Resends a copy of a dead letter or a retry, as the producer group `producer`. Returns the
    /// queue that the copy was sent to, and the broker's result.
    ///
    /// The copy goes to the retry topic of `only_group`. If that is `None`, it goes to the original
    /// topic, where every group receives it. The dead letter itself is not deleted.
    ///
    /// # Errors
    ///
    /// [`AdminError::NotResendable`] if the message has no original topic or a corrupted body, and
    /// [`AdminError::TopicNotFound`] or [`AdminError::NoWritableQueue`] if the target topic cannot
    /// be written to.
    pub async fn resend(
        &self,
        producer: &str,
        message: &MessageExt,
        only_group: Option<&str>,
    ) -> Result<(MessageQueue, SendResult)> {
        let origin = message
            .properties
            .get(property::RETRY_TOPIC)
            .ok_or(AdminError::NotResendable("it names no original topic"))?;
        let target = match only_group {
            Some(group) => format!("{RETRY_GROUP_TOPIC_PREFIX}{group}"),
            None => origin.clone(),
        };

        // Choose the queue by the message's offset, which spreads resent messages over the queues.
        let queues = publish_queues(&self.require_route(&target).await?, &target);
        let queue_index = usize::try_from(message.queue_offset).unwrap_or(0) % queues.len().max(1);
        let (queue, address) = queues
            .get(queue_index)
            .ok_or(AdminError::NoWritableQueue(target))?;

        // The new message is not flagged as compressed, so it needs the decompressed body.
        let body = message
            .content(MAX_CONTENT)
            .map_err(|_| AdminError::NotResendable("its body cannot be decompressed"))?;
        let origin_for_retry_topic = only_group.and(Some(origin.as_str()));
        let properties = resend_properties(message, origin_for_retry_topic);
        let send_result = send_to(self, producer, queue, address, &properties, &body).await?;
        Ok((queue.clone(), send_result))
    }
}

/// Encodes the properties for a resent copy of `message`.
///
/// Properties that a producer or consumer set are kept. The properties that the broker added to the
/// failed message are dropped, because they would delay the copy or carry over its failure count.
/// `WAIT` is always set, so that the broker responds only once the copy is stored.
///
/// `origin` is the original topic. It is given only for a copy that goes to a retry topic, whose
/// consumers need it to restore the message's topic.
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
