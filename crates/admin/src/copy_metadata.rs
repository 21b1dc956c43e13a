//! Copies topics and consumer groups from one broker to another.

use std::collections::{BTreeMap, BTreeSet};

use protocol::body::{
    CreateTopicListRequestBody, DataVersion, SubscriptionGroupList, TopicConfig,
    TopicConfigSerializeWrapper,
};

use super::{AdminClient, Result, attribute_patch};

/// Prefixes of topics that brokers create themselves when they need them.
const AUTO_CREATED_PREFIXES: [&str; 4] =
    ["%RETRY%", "%DLQ%", "rmq_sys_", "TRANS_CHECK_MAX_TIME_TOPIC"];

impl AdminClient {
    /// Returns the topics of a broker, except those that the broker created itself. Returns `None`
    /// if the broker's topic table still has the version `known_version`.
    pub async fn changed_user_topics(
        &self,
        broker: &str,
        known_version: Option<DataVersion>,
    ) -> Result<Option<TopicConfigSerializeWrapper>> {
        let Some(mut table) = self.changed_topic_configs(broker, known_version).await? else {
            return Ok(None);
        };
        let system = self.system_topics(broker).await?.topic_list;
        table
            .topic_config_table
            .retain(|name, _| is_user_topic(name, &system));
        Ok(Some(table))
    }

    /// Copies topics with their settings from one broker to another. A topic that already exists on
    /// the target ends up with at least as many queues as on the source.
    pub async fn copy_topics(&self, from: &str, to: &str, topics: &BTreeSet<String>) -> Result<()> {
        if topics.is_empty() {
            return Ok(());
        }

        let source = self.topic_configs(from).await?.topic_config_table;
        let existing = self.topic_configs(to).await?.topic_config_table;
        let configs = topics
            .iter()
            .filter_map(|name| Some(merge_topic_config(source.get(name)?, existing.get(name))));

        let list = CreateTopicListRequestBody {
            topic_config_list: configs.collect(),
        };
        self.create_topics(to, &list).await
    }

    /// Copies the consumer groups named in `group_names`, with their settings, from one broker to
    /// another. A group that the source broker lacks is skipped.
    pub async fn copy_subscription_groups(
        &self,
        source_broker: &str,
        target_broker: &str,
        group_names: &BTreeSet<String>,
    ) -> Result<()> {
        if group_names.is_empty() {
            return Ok(());
        }

        let mut source_groups = self
            .subscription_groups(source_broker)
            .await?
            .subscription_group_table;

        // The request expects attributes as a patch. A patch against an empty map adds each
        // attribute.
        let configs = group_names.iter().filter_map(|name| {
            let mut group = source_groups.remove(name)?;
            group.attributes = attribute_patch(&BTreeMap::new(), &group.attributes);
            Some(group)
        });

        let list = SubscriptionGroupList {
            group_config_list: configs.collect(),
        };
        self.create_subscription_groups(target_broker, &list).await
    }
}

fn is_user_topic(topic: &str, system: &BTreeSet<String>) -> bool {
    let has_prefix = |prefix: &&str| {
        let start = topic.get(..prefix.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };
    !system.contains(topic) && !AUTO_CREATED_PREFIXES.iter().any(has_prefix)
}

/// Returns the topic config to send to the target broker when a topic is copied. If the topic
/// already exists on the target, the topic keeps its settings, but gains any queues and permissions
/// that it lacks. The attributes are expressed as changes, because the request expects that form.
fn merge_topic_config(source: &TopicConfig, existing: Option<&TopicConfig>) -> TopicConfig {
    let Some(existing) = existing else {
        return TopicConfig {
            attributes: attribute_patch(&BTreeMap::new(), &source.attributes),
            ..source.clone()
        };
    };
    TopicConfig {
        perm: existing.perm | source.perm,
        read_queue_nums: existing.read_queue_nums.max(source.read_queue_nums),
        write_queue_nums: existing.write_queue_nums.max(source.write_queue_nums),
        attributes: BTreeMap::new(),
        ..existing.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_gets_the_larger_number_of_queues_and_keeps_its_other_settings() {
        let eight = TopicConfig::new("t", 8, 6);
        assert_eq!(merge_topic_config(&eight, None), eight);
        let mut there = TopicConfig::new("t", 4, 4);
        there.topic_sys_flag = 1;
        let now = merge_topic_config(&eight, Some(&there));
        assert_eq!(
            (now.write_queue_nums, now.perm, now.topic_sys_flag),
            (8, 6, 1)
        );
        assert_eq!(
            merge_topic_config(&TopicConfig::new("t", 2, 6), Some(&eight)),
            eight
        );
    }

    #[test]
    fn system_and_auto_created_topics_are_not_user_topics() {
        let system = BTreeSet::from(["broker-0".to_owned()]);
        for (name, expected) in [
            ("orders", true),
            ("broker-0", false),
            ("%RETRY%billing", false),
            ("%DLQ%billing", false),
            ("RMQ_SYS_TRANS_HALF_TOPIC", false),
            ("größe", true),
        ] {
            assert_eq!(is_user_topic(name, &system), expected, "{name}");
        }
    }
}
