//! Changes some settings of a topic, and keeps the others as each broker has them.

use std::collections::BTreeMap;

use futures::future::{join_all, try_join_all};
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig};
use protocol::constants::ORDER_TOPIC_CONFIG;
use protocol::response_code::REQUEST_CODE_NOT_SUPPORTED;

use crate::client::AdminClient;
use crate::error::{AdminError, Result};
use crate::topic::{OrderConfUpdateMode, TopicChangeResultsByServer, attribute_changes};

/// The settings of a topic that a user has given. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct TopicConfigPatch {
    /// The number of queues that consumers read.
    pub read_queues: Option<i32>,
    /// The number of queues that producers write to.
    pub write_queues: Option<i32>,
    /// An existing topic gets no fewer read queues, so its messages can still be consumed.
    pub never_shrinks_read_queues: bool,
    /// [`PERM_READ`], [`PERM_WRITE`] or both. Other bits of the permission stay.
    pub perm: Option<i32>,
    /// Marks the topic as ordered.
    pub order: bool,
    /// Attributes to set.
    pub attributes: BTreeMap<String, String>,
}

/// What a [`TopicConfigPatch`] does on one broker.
#[derive(Clone, Debug)]
pub struct BrokerTopicConfigDiff {
    /// The broker's address.
    pub address: String,
    /// `None` if the topic is created.
    pub before: Option<TopicConfig>,
    after: TopicConfig,
    /// Whether the broker's entry in the topic's `orderConf` is written.
    writes_order_conf: bool,
}

impl TopicConfigPatch {
    fn is_only_perm(&self) -> bool {
        self.perm.is_some()
            && self.read_queues.or(self.write_queues).is_none()
            && !self.order
            && self.attributes.is_empty()
    }

    /// A broker that lacks the topic begins with `template`.
    fn change(
        &self,
        address: &str,
        before: Option<TopicConfig>,
        template: &TopicConfig,
        has_order_conf: bool,
    ) -> BrokerTopicConfigDiff {
        let mut after = before.as_ref().unwrap_or(template).clone();
        after.write_queue_nums = self.write_queues.unwrap_or(after.write_queue_nums);
        after.read_queue_nums = match (self.read_queues, &before) {
            (Some(given), Some(old)) if self.never_shrinks_read_queues => {
                given.max(old.read_queue_nums)
            }
            (Some(given), _) => given,
            (None, Some(old)) => old.read_queue_nums,
            (None, None) => after.read_queue_nums.max(after.write_queue_nums),
        };
        if let Some(perm) = self.perm {
            after.perm = (after.perm & !(PERM_READ | PERM_WRITE)) | perm;
        }
        after.order |= self.order || has_order_conf;
        after.attributes.extend(self.attributes.clone());
        BrokerTopicConfigDiff {
            address: address.to_owned(),
            writes_order_conf: after.order
                && (self.order || self.write_queues.is_some() || before.is_none()),
            before,
            after,
        }
    }
}

impl BrokerTopicConfigDiff {
    /// Why consumers could no longer read some messages after this change, if so.
    pub fn hiding_reason(&self) -> Option<String> {
        let none = TopicConfig::new("", 0, 0);
        let after = &self.after;
        let before = self.before.as_ref().unwrap_or(&none);
        let read = after.read_queue_nums;
        let write = after.write_queue_nums;
        if before.perm & !after.perm & PERM_READ != 0 {
            Some("the topic loses its read permission".to_owned())
        } else if read < before.read_queue_nums {
            let all = before.read_queue_nums;
            Some(format!("consumers read only {read} of its {all} queues"))
        } else if write > read.max(before.write_queue_nums) {
            Some(format!(
                "producers write to {write} queues, but consumers read only {read}"
            ))
        } else {
            None
        }
    }
}

impl AdminClient {
    /// The settings of a topic on each of these brokers; `None` only where a broker says that it
    /// does not have the topic. Unlike [`AdminClient::topic_config`], it works with RocketMQ 4.
    pub async fn topic_on_each(
        &self,
        brokers: &[String],
        topic: &str,
    ) -> Result<Vec<Option<TopicConfig>>> {
        try_join_all(brokers.iter().map(|broker| async move {
            match self.topic_config(broker, topic).await {
                Err(error) if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) => {
                    let mut all = self.topic_configs(broker).await?;
                    Ok(all.topic_config_table.remove(topic))
                }
                found => found,
            }
        }))
        .await
    }

    /// What a patch would do on each of these masters. Nothing is changed. A master that lacks the
    /// topic begins with the settings of the first one that has it, or else with `default`, which
    /// also names the topic. A change of the permission alone creates the topic on no further master.
    pub async fn plan_topic_patch(
        &self,
        masters: &[String],
        default: &TopicConfig,
        patch: &TopicConfigPatch,
    ) -> Result<Vec<BrokerTopicConfigDiff>> {
        let present = self.topic_on_each(masters, &default.topic_name).await?;
        let template = present.iter().flatten().next().unwrap_or(default).clone();
        let is_new = present.iter().all(Option::is_none);
        let creates = !patch.is_only_perm() || is_new;
        let changes_write_queues =
            patch.write_queues.is_some() || creates && present.contains(&None);
        // A broker's flag follows `orderConf` with a delay. It decides only without a name server.
        let has_order_conf = !is_new
            && changes_write_queues
            && match self.get_kv(ORDER_TOPIC_CONFIG, &default.topic_name).await {
                Err(AdminError::NoNameServer) => false,
                order_conf => order_conf?.is_some(),
            };
        let change = |(address, before): (&String, _)| {
            patch.change(address, before, &template, has_order_conf)
        };
        let affected = masters.iter().zip(present);
        let affected = affected.filter(|(_, before)| creates || before.is_some());
        Ok(affected.map(change).collect())
    }

    /// Makes the changes of [`AdminClient::plan_topic_patch`]. A broker that is down keeps its
    /// entry in the `orderConf` of an ordered topic, or keys would move to other queues.
    pub async fn apply_topic_changes(
        &self,
        changes: &[BrokerTopicConfigDiff],
    ) -> TopicChangeResultsByServer<String> {
        let brokers = join_all(changes.iter().map(|change| async move {
            let none = BTreeMap::new();
            let before = change.before.as_ref().map_or(&none, |old| &old.attributes);
            let attributes = attribute_changes(before, &change.after.attributes);
            self.change_topic(&change.address, &change.after, attributes.as_deref())
                .await
        }))
        .await;
        let mut ordered = Vec::new();
        for change in changes.iter().filter(|change| change.writes_order_conf) {
            ordered.push((change.address.as_str(), &change.after));
        }
        self.finish_topic_change(brokers, &ordered, OrderConfUpdateMode::Merge)
            .await
    }
}
