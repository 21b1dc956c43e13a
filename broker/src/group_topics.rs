//! Determines which topics a consumer group reads. Statistics, metrics, tools and the operator all
//! rely on this module.
//!
//! Offsets outlive a subscription, so some of a group's offsets may be stale. The offsets for a
//! topic are considered stale only if all of the following hold:
//!
//! - The group has members online.
//! - All members subscribe only to other topics (upstream `AdminBrokerProcessor`).
//! - No member reads the topic without a subscription.

use std::collections::BTreeSet;

use broker_core::BrokerState;
use broker_core::pop::PopSourceTopicKind;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use crate::pop::lite_lag::bound_parent;

/// A snapshot of the topics that one consumer group is known to read.
pub(crate) struct ConsumerGroupTopics<'a> {
    broker: &'a BrokerState,
    group: &'a str,
    /// The topics that the group's members subscribe to, or read without a subscription.
    consumed_topics: BTreeSet<String>,
    /// Whether the group is known to read no topics other than [`Self::consumed_topics`].
    are_all_topics_known: bool,
    /// The parent topic, if this is a group of lite consumers. Such a group reads the parent's lite
    /// topics, but not the parent's own queues.
    lite_parent_topic: Option<String>,
}

impl<'a> ConsumerGroupTopics<'a> {
    pub(crate) fn of(broker: &'a BrokerState, group: &'a str) -> Self {
        let members = broker.clients.consumers.group(group);
        let mut consumed_topics = broker.metadata.offsets.active_topics(group);
        consumed_topics.extend(
            members
                .iter()
                .flat_map(|members| members.topics_of_members()),
        );
        Self {
            broker,
            group,
            consumed_topics,
            are_all_topics_known: members
                .is_some_and(|members| !members.has_member_without_subscription()),
            lite_parent_topic: bound_parent(broker, group),
        }
    }

    /// Whether the group reads this topic, so that its offsets in the topic's queues are relevant.
    pub(crate) fn reads(&self, topic: &str) -> bool {
        if self.lite_parent_topic.as_deref() == Some(topic) {
            return false;
        }
        let is_consumed = |topic: &str| self.consumed_topics.contains(topic);
        if !self.are_all_topics_known || is_consumed(topic) {
            return true;
        }

        // Retry topics need no subscription: they are read along with their original topic.
        let is_pull_retry_topic = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX) == Some(self.group);
        is_pull_retry_topic
            || popped_topic(self.broker, self.group, topic)
                .is_some_and(|original| is_consumed(original) || store::is_light_queue(original))
    }

    /// The topics that the group reads, and for which it has committed offsets.
    pub(crate) fn committed(&self) -> BTreeSet<String> {
        let mut topics = self.broker.metadata.offsets.topics_of_group(self.group);
        topics.retain(|topic| self.reads(topic));
        topics
    }

    /// Whether the group has a member without a subscription, that is, a consumer that assigns
    /// queues to itself. Such a consumer may read for a long time before it commits an offset.
    pub(crate) fn assigns_queues(&self) -> bool {
        !self.are_all_topics_known && self.broker.clients.consumers.group(self.group).is_some()
    }

    /// The topics that appear in the group's statistics. As in upstream, a subscribed topic appears
    /// after its first commit.
    pub(crate) fn topics_in_statistics(&self) -> BTreeSet<String> {
        if self.assigns_queues() {
            self.all()
        } else {
            self.committed()
        }
    }

    /// All topics that the group is known to read.
    pub(crate) fn all(&self) -> BTreeSet<String> {
        let mut topics = self.committed();
        let consumed = self
            .consumed_topics
            .iter()
            .filter(|topic| self.reads(topic));
        topics.extend(consumed.cloned());
        topics
    }
}

/// Returns the groups that have offsets for this topic, or that have a member which reads the
/// topic.
pub(crate) fn groups_of_topic(broker: &BrokerState, topic: &str) -> BTreeSet<String> {
    let mut online_groups = broker.clients.consumers.all();
    online_groups.retain(|group, members| {
        let is_read_by_group = || ConsumerGroupTopics::of(broker, group).all().contains(topic);
        members.topics_of_members().contains(topic)
            || (members.has_member_without_subscription() && is_read_by_group())
    });

    let mut groups = broker.metadata.offsets.groups_of_topic(topic);
    groups.extend(online_groups.into_keys());
    groups
}

/// If `retry_topic` is one of this group's pop retry topics, returns the original topic. Otherwise
/// returns `None`.
pub(crate) fn popped_topic<'a>(
    broker: &BrokerState,
    group: &str,
    retry_topic: &'a str,
) -> Option<&'a str> {
    [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2]
        .into_iter()
        .filter_map(|source| source.original_topic(group, retry_topic))
        .find(|topic| broker.metadata.topics.get(topic).is_some())
}
