//! Changes some settings of a topic, and leaves the other settings on each broker unchanged.

use std::collections::BTreeMap;

use futures::future::{join_all, try_join_all};
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig};
use protocol::constants::ORDER_TOPIC_CONFIG;
use protocol::response_code::REQUEST_CODE_NOT_SUPPORTED;

use crate::client::AdminClient;
use crate::error::{AdminError, Result};
use crate::topic::{OrderConfUpdateMode, TopicChangeResultsByServer, attribute_changes};

/// The settings that a user wants to change in a topic. The default value changes nothing.
#[derive(Clone, Debug, Default)]
pub struct TopicConfigPatch {
    /// The number of queues that consumers read.
    pub read_queues: Option<i32>,
    /// The number of queues that producers write to.
    pub write_queues: Option<i32>,
    /// If true, the patch never reduces the number of read queues of an existing topic. The
    /// messages in all current queues then remain consumable.
    pub never_shrinks_read_queues: bool,
    /// [`PERM_READ`], [`PERM_WRITE`] or both. The other permission bits are kept.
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
    /// The topic's current config, or `None` if the patch creates the topic on this broker.
    pub before: Option<TopicConfig>,
    after: TopicConfig,
    /// Whether applying this change also writes the broker's entry in the topic's `orderConf`.
    writes_order_conf: bool,
}

impl TopicConfigPatch {
    fn is_only_perm(&self) -> bool {
        self.perm.is_some()
            && self.read_queues.or(self.write_queues).is_none()
            && !self.order
            && self.attributes.is_empty()
    }

    /// Computes the effect of the patch on the broker at `address`.
    ///
    /// `before` is the topic's config on that broker. If it is `None`, the broker lacks the topic,
    /// and the patch is applied to `template`. `has_order_conf` says whether the name servers have
    /// an `orderConf` for the topic, which makes it an ordered topic.
    fn diff_for_broker(
        &self,
        address: &str,
        before: Option<TopicConfig>,
        template: &TopicConfig,
        has_order_conf: bool,
    ) -> BrokerTopicConfigDiff {
        let mut after = before.as_ref().unwrap_or(template).clone();
        after.write_queue_nums = self.write_queues.unwrap_or(after.write_queue_nums);
        after.read_queue_nums = match (self.read_queues, &before) {
            (Some(requested), Some(old)) if self.never_shrinks_read_queues => {
                requested.max(old.read_queue_nums)
            }
            (Some(requested), _) => requested,
            (None, Some(old)) => old.read_queue_nums,
            // A new topic must be readable in every queue that producers write to.
            (None, None) => after.read_queue_nums.max(after.write_queue_nums),
        };

        // The patch replaces only the read and write bits of the permission.
        if let Some(perm) = self.perm {
            after.perm = (after.perm & !(PERM_READ | PERM_WRITE)) | perm;
        }
        after.order |= self.order || has_order_conf;
        after.attributes.extend(self.attributes.clone());

        // The topic's `orderConf` has an entry for each broker, which holds the broker's number of
        // write queues. For an ordered topic, write this entry if the patch turns ordering on, sets
        // the number of write queues, or creates the topic on this broker.
        let writes_order_conf =
            after.order && (self.order || self.write_queues.is_some() || before.is_none());
        BrokerTopicConfigDiff {
            address: address.to_owned(),
            writes_order_conf,
            before,
            after,
        }
    }
}

impl BrokerTopicConfigDiff {
    /// If this change would make some messages unreadable for consumers, returns an explanation of
    /// why.
    pub fn hiding_reason(&self) -> Option<String> {
        let empty_config = TopicConfig::new("", 0, 0);
        let after = &self.after;
        let before = self.before.as_ref().unwrap_or(&empty_config);
        let read = after.read_queue_nums;
        let write = after.write_queue_nums;

        if before.perm & !after.perm & PERM_READ != 0 {
            Some("the topic loses its read permission".to_owned())
        } else if read < before.read_queue_nums {
            let current = before.read_queue_nums;
            Some(format!(
                "consumers read only {read} of its {current} queues"
            ))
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
    /// Returns the config of a topic on each of these brokers. An entry is `None` only if the
    /// broker responds that it does not have the topic. Unlike [`AdminClient::topic_config`], this
    /// also works with RocketMQ 4.
    pub async fn topic_on_each(
        &self,
        brokers: &[String],
        topic: &str,
    ) -> Result<Vec<Option<TopicConfig>>> {
        try_join_all(brokers.iter().map(|broker| async move {
            match self.topic_config(broker, topic).await {
                Err(error) if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) => {
                    let mut table = self.topic_configs(broker).await?;
                    Ok(table.topic_config_table.remove(topic))
                }
                response => response,
            }
        }))
        .await
    }

    /// Computes what a patch would do on each of these masters, without changing anything.
    ///
    /// On a master that lacks the topic, the patch is applied to a template. The template is the
    /// config of the first master that has the topic, or else `default`. The topic's name always
    /// comes from `default`.
    ///
    /// A patch that changes only the permission skips the masters that lack the topic, unless no
    /// master has it.
    pub async fn plan_topic_patch(
        &self,
        masters: &[String],
        default: &TopicConfig,
        patch: &TopicConfigPatch,
    ) -> Result<Vec<BrokerTopicConfigDiff>> {
        let configs = self.topic_on_each(masters, &default.topic_name).await?;
        let template = configs.iter().flatten().next().unwrap_or(default).clone();

        let is_new_topic = configs.iter().all(Option::is_none);
        let creates_where_missing = !patch.is_only_perm() || is_new_topic;
        let creates_on_some_master = creates_where_missing && configs.contains(&None);
        let changes_write_queues = patch.write_queues.is_some() || creates_on_some_master;

        // An ordered topic has an `orderConf` in the name servers, which lists its write queues and
        // must change with them.
        let may_affect_order_conf = !is_new_topic && changes_write_queues;
        let has_order_conf =
            may_affect_order_conf && self.has_order_conf(&default.topic_name).await?;

        let diff_for_master = |(address, before): (&String, _)| {
            patch.diff_for_broker(address, before, &template, has_order_conf)
        };
        let affected_masters = masters
            .iter()
            .zip(configs)
            .filter(|(_, before)| creates_where_missing || before.is_some());
        Ok(affected_masters.map(diff_for_master).collect())
    }

    /// Asks the name servers whether `topic` has an `orderConf`. Their answer is more reliable than
    /// the `order` flag in a broker's topic config, which can be outdated. Returns false if no name
    /// server is configured, so that the caller relies on the `order` flag alone.
    async fn has_order_conf(&self, topic: &str) -> Result<bool> {
        match self.get_kv(ORDER_TOPIC_CONFIG, topic).await {
            Ok(order_conf) => Ok(order_conf.is_some()),
            Err(AdminError::NoNameServer) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Applies the changes from [`AdminClient::plan_topic_patch`].
    ///
    /// If the topic is ordered and one of its brokers is down, that broker keeps its entry in the
    /// topic's `orderConf`. Removing the entry would map the producers' sharding keys to other
    /// queues.
    pub async fn apply_topic_changes(
        &self,
        changes: &[BrokerTopicConfigDiff],
    ) -> TopicChangeResultsByServer<String> {
        let broker_results = join_all(changes.iter().map(|change| async move {
            let no_attributes = BTreeMap::new();
            let before = change
                .before
                .as_ref()
                .map_or(&no_attributes, |old| &old.attributes);
            let attributes = attribute_changes(before, &change.after.attributes);
            self.change_topic(&change.address, &change.after, attributes.as_deref())
                .await
        }))
        .await;

        let mut ordered = Vec::new();
        for change in changes.iter().filter(|change| change.writes_order_conf) {
            ordered.push((change.address.as_str(), &change.after));
        }
        self.finish_topic_change(broker_results, &ordered, OrderConfUpdateMode::Merge)
            .await
    }
}
