//! Topics, consumer groups and users as brokers store them, and the patches with which custom
//! resources change them.

use std::collections::BTreeMap;

use protocol::body::{PolicyEntryInfo, SubscriptionGroupConfig, TopicConfig, UserInfo};
use protocol::constants::ORDER_PLACEMENT;
use protocol::lite;
use protocol::quota::Quota;

use crate::api::{LiteConsumerSpec, LiteSubscriptionModel};
use crate::plan::scaling::{CLEANUP_POLICY, MESSAGE_TYPE};

/// The default cleanup policy, which applies if a topic's attributes do not set one.
pub(super) const DELETE: &str = "DELETE";
/// The number of queues of a new topic if its custom resource does not set one. mqadmin has the
/// same default.
pub(super) const NEW_TOPIC_QUEUES: i32 = 8;

/// A topic, consumer group or user in a broker.
#[derive(Clone, Debug, PartialEq)]
pub enum BrokerMetadataEntry {
    Topic(TopicConfig),
    ConsumerGroup(SubscriptionGroupConfig),
    User(UserAccount),
}

impl BrokerMetadataEntry {
    pub fn as_topic(&self) -> Option<&TopicConfig> {
        match self {
            Self::Topic(topic) => Some(topic),
            _ => None,
        }
    }

    /// The attributes of a topic or consumer group.
    pub fn attributes(&self) -> Option<&BTreeMap<String, String>> {
        match self {
            Self::Topic(topic) => Some(&topic.attributes),
            Self::ConsumerGroup(group) => Some(&group.attributes),
            Self::User(_) => None,
        }
    }

    pub fn as_user(&self) -> Option<&UserAccount> {
        match self {
            Self::User(user) => Some(user),
            _ => None,
        }
    }
}

/// A user with its permissions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UserAccount {
    pub info: UserInfo,
    /// The user's permissions, sorted by resource.
    pub permissions: Vec<PolicyEntryInfo>,
    /// Whether the user also has permissions of the policy type `Default`, which a RocketUser
    /// cannot declare.
    pub has_default_policy: bool,
}

/// The fields of a topic, consumer group or user that a custom resource sets. A field that is
/// `None` keeps its current value on the broker.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum MetadataPatch {
    Topic(TopicPatch),
    ConsumerGroup(ConsumerGroupPatch),
    User(UserPatch),
}

impl MetadataPatch {
    /// The entry that a broker should have, given its current entry `before`.
    ///
    /// For a topic, `queues_in_use` counts the queues from the first queue up to and including the
    /// last queue that has messages.
    pub(super) fn apply(
        &self,
        name: &str,
        before: Option<&BrokerMetadataEntry>,
        queues_in_use: Option<i32>,
    ) -> BrokerMetadataEntry {
        match self {
            Self::Topic(patch) => {
                let before = before.and_then(BrokerMetadataEntry::as_topic);
                BrokerMetadataEntry::Topic(patch.apply(name, before, queues_in_use))
            }
            Self::ConsumerGroup(patch) => {
                BrokerMetadataEntry::ConsumerGroup(patch.apply(match before {
                    Some(BrokerMetadataEntry::ConsumerGroup(group)) => group.clone(),
                    _ => SubscriptionGroupConfig::new(name),
                }))
            }
            Self::User(patch) => BrokerMetadataEntry::User(
                patch.apply(name, before.and_then(BrokerMetadataEntry::as_user)),
            ),
        }
    }

    /// The number of queues, if the patch sets it.
    pub(super) fn queues(&self) -> Option<i32> {
        match self {
            Self::Topic(patch) => patch.queues,
            _ => None,
        }
    }

    /// Returns the cleanup policy of an existing topic, if the patch asks for a different policy.
    pub(super) fn conflicting_cleanup_policy(
        &self,
        before: Option<&BrokerMetadataEntry>,
    ) -> Option<String> {
        let (Self::Topic(patch), BrokerMetadataEntry::Topic(topic)) = (self, before?) else {
            return None;
        };
        let policy = topic.attributes.get(CLEANUP_POLICY);
        let current = policy.map_or(DELETE, String::as_str).to_uppercase();
        (current != patch.cleanup_policy?).then_some(current)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct TopicPatch {
    pub(super) queues: Option<i32>,
    pub(super) perm: Option<i32>,
    pub(super) message_type: Option<&'static str>,
    pub(super) order_placement: Option<&'static str>,
    pub(super) cleanup_policy: Option<&'static str>,
    pub(super) lite_expiration_minutes: Option<i64>,
    pub(super) quota: Option<Quota>,
    /// Whether the topic must not be created, because its cleanup policy is not allowed.
    pub(super) forbids_creation: bool,
}

impl TopicPatch {
    /// Applies this patch to the topic `name`, and returns the configuration that a broker should
    /// have. `before` is the topic's current configuration on that broker, or `None` for a new
    /// topic.
    ///
    /// `queues_in_use` counts the queues from queue 0 up to the last queue that has messages. If
    /// that number is unknown, no read queue is removed.
    fn apply(
        &self,
        name: &str,
        before: Option<&TopicConfig>,
        queues_in_use: Option<i32>,
    ) -> TopicConfig {
        let new_topic = || TopicConfig::new(name, NEW_TOPIC_QUEUES, TopicConfig::default().perm);
        let mut topic = before.cloned().unwrap_or_else(new_topic);
        topic.perm = self.perm.unwrap_or(topic.perm);

        if let Some(queues) = self.queues {
            // When the topic shrinks, keep the read queues that may still have messages, so that
            // consumers can read them.
            let current_read_queues = before.map_or(0, |before| before.read_queue_nums);
            let read_queues_to_keep = queues_in_use
                .unwrap_or(current_read_queues)
                .min(current_read_queues);
            topic.read_queue_nums = read_queues_to_keep.max(queues);
            topic.write_queue_nums = queues;
        }

        // Set the attributes. The cleanup policy is set only for a new topic, because brokers
        // cannot change it later.
        let cleanup_policy = if before.is_none() {
            self.cleanup_policy
        } else {
            None
        };
        for (key, value) in [
            (MESSAGE_TYPE, self.message_type),
            (ORDER_PLACEMENT, self.order_placement),
            (CLEANUP_POLICY, cleanup_policy),
        ] {
            if let Some(value) = value {
                topic.attributes.insert(key.to_owned(), value.to_owned());
            }
        }
        if let Some(minutes) = self.lite_expiration_minutes {
            let key = lite::EXPIRATION.to_owned();
            topic.attributes.insert(key, minutes.to_string());
        }
        if let Some(quota) = self.quota {
            quota.write_attributes(&mut topic.attributes);
        }

        topic
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ConsumerGroupPatch {
    pub(super) enabled: Option<bool>,
    pub(super) broadcasting: Option<bool>,
    pub(super) ordered: Option<bool>,
    pub(super) max_retries: Option<i32>,
    pub(super) retry_queues: Option<i32>,
    pub(super) lite: Option<LiteConsumerSpec>,
    pub(super) quota: Option<Quota>,
}

impl ConsumerGroupPatch {
    fn apply(&self, mut group: SubscriptionGroupConfig) -> SubscriptionGroupConfig {
        for (key, value) in self.lite.iter().flat_map(lite_attributes) {
            match value {
                Some(value) => group.attributes.insert(key.to_owned(), value),
                None => group.attributes.remove(key),
            };
        }
        if let Some(quota) = self.quota {
            quota.write_attributes(&mut group.attributes);
        }

        SubscriptionGroupConfig {
            consume_enable: self.enabled.unwrap_or(group.consume_enable),
            consume_broadcast_enable: self.broadcasting.unwrap_or(group.consume_broadcast_enable),
            consume_message_orderly: self.ordered.unwrap_or(group.consume_message_orderly),
            retry_max_times: self.max_retries.unwrap_or(group.retry_max_times),
            retry_queue_nums: self.retry_queues.unwrap_or(group.retry_queue_nums),
            ..group
        }
    }
}

/// The group attributes that `spec.lite` sets. An attribute whose value is `None` is removed.
fn lite_attributes(spec: &LiteConsumerSpec) -> [(&'static str, Option<String>); 6] {
    let flag = |is_set: bool| is_set.then(|| true.to_string());
    let model = spec.model.map(|model| match model {
        LiteSubscriptionModel::Shared => lite::SHARED,
        LiteSubscriptionModel::Exclusive => lite::EXCLUSIVE,
    });
    let quota = spec.max_subscriptions_per_client;

    [
        (lite::BIND_TOPIC, Some(spec.topic.clone())),
        (lite::SUB_MODEL, model.map(str::to_owned)),
        (lite::WILDCARD, flag(spec.wildcard)),
        (lite::CLIENT_QUOTA, quota.map(|n| n.to_string())),
        (lite::RESET_OFFSET_EXCLUSIVE, flag(spec.reset_on_takeover)),
        (
            lite::RESET_OFFSET_UNSUBSCRIBE,
            flag(spec.reset_on_unsubscribe),
        ),
    ]
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct UserPatch {
    pub(super) password: Option<String>,
    pub(super) super_user: bool,
    pub(super) permissions: Option<Vec<PolicyEntryInfo>>,
    pub(super) quota: Option<Quota>,
}

impl UserPatch {
    fn apply(&self, name: &str, before: Option<&UserAccount>) -> UserAccount {
        let mut user = before.cloned().unwrap_or_default();
        user.info = UserInfo {
            username: name.to_owned(),
            password: self.password.clone().or(user.info.password),
            // Brokers report an empty quota as `None`. Do the same, so that the entries compare
            // equal.
            quota: self.quota.or(user.info.quota).filter(|q| !q.is_empty()),
            user_type: Some(if self.super_user { "Super" } else { "Normal" }.to_owned()),
            user_status: Some("enable".to_owned()),
        };

        if let Some(permissions) = &self.permissions {
            user.permissions.clone_from(permissions);
            user.has_default_policy = false;
        }
        user
    }
}
