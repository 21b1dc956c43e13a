//! The topics and consumer groups of each master.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use admin::AdminClient;
use operator_core::plan::scaling::{BrokerMetadataInventory, TopicSummary};
use protocol::body::DataVersion;

/// Maximum number of cached inventories. When it is reached, the whole cache is cleared.
const MAX_CACHE_ENTRIES: usize = 1_000;

/// The last inventory read from each broker, with the versions of its tables, so that unchanged
/// tables are not read again.
#[derive(Default)]
pub(super) struct MetadataInventoryCache(
    Mutex<HashMap<String, (MetadataVersions, Arc<BrokerMetadataInventory>)>>,
);

/// The versions of a broker's topic table and of its consumer group table.
type MetadataVersions = (DataVersion, DataVersion);

impl MetadataInventoryCache {
    /// Returns the current inventory of a broker, which lists its topics and consumer groups.
    /// Returns `None` if the broker does not respond. The broker's topic table and group table are
    /// each transferred only if they have changed since the last call.
    pub(super) async fn fetch(
        &self,
        admin: &AdminClient,
        broker: &str,
    ) -> Option<Arc<BrokerMetadataInventory>> {
        let cached = self.0.lock().ok()?.get(broker).cloned();
        let cached_versions = cached.as_ref().map(|(versions, _)| *versions);
        let (topics_version, groups_version) = cached_versions.unzip();

        // Each of these requests returns `None` if the table still has the cached version.
        let changed_topics = admin.user_topics(broker, topics_version).await.ok()?;
        let changed_groups = admin
            .changed_subscription_groups(broker, groups_version)
            .await
            .ok()?;

        let mut inventory = match (&cached, &changed_topics, &changed_groups) {
            (Some((_, previous)), None, None) => return Some(Arc::clone(previous)),
            (Some((_, previous)), ..) => BrokerMetadataInventory::clone(previous),
            (None, ..) => BrokerMetadataInventory::default(),
        };

        // Replace the parts of the inventory whose tables have changed.
        let (mut new_topics_version, mut new_groups_version) = cached_versions.unwrap_or_default();
        if let Some(table) = changed_topics {
            new_topics_version = table.data_version;
            inventory.topics = table
                .topic_config_table
                .into_iter()
                .map(|(name, config)| (name, TopicSummary::from(&config)))
                .collect();
        }
        if let Some(table) = changed_groups {
            new_groups_version = table.data_version;
            inventory.consumer_groups = table.subscription_group_table.into_keys().collect();
        }

        let versions = (new_topics_version, new_groups_version);
        let inventory = Arc::new(inventory);
        let mut entries = self.0.lock().ok()?;
        if entries.len() >= MAX_CACHE_ENTRIES {
            entries.clear();
        }
        entries.insert(broker.to_owned(), (versions, Arc::clone(&inventory)));
        Some(inventory)
    }
}

/// Adds a broker's users to its inventory, if the cluster has users. Returns `None` if the broker
/// does not respond.
pub(super) async fn add_users(
    mut inventory: Arc<BrokerMetadataInventory>,
    admin: &AdminClient,
    broker: &str,
) -> Option<Arc<BrokerMetadataInventory>> {
    // The admin client signs its requests if and only if the cluster has users.
    if admin.client().signs() {
        let users = admin.users(broker, "").await.ok()?.into_iter();
        Arc::make_mut(&mut inventory).users = users
            .map(|user| {
                let has_password = user.password.as_deref() != Some("");
                (user.username, has_password)
            })
            .collect();
    }
    Some(inventory)
}

#[cfg(test)]
mod tests {
    use protocol::body::TopicConfig;

    use super::*;

    #[test]
    fn topic_summary_keeps_the_relevant_settings() {
        let mut fifo = TopicConfig::new("t", 4, 6);
        let plain = TopicSummary {
            write_queues: 4,
            lacks_queues: false,
            ordered: false,
            logical_queues: None,
        };
        assert_eq!(TopicSummary::from(&fifo), plain);
        let kind = ("message.type".to_owned(), "FIFO".to_owned());
        fifo.attributes.extend([kind]);
        assert!(TopicSummary::from(&fifo).ordered);
        assert_eq!(
            TopicSummary::from(&TopicConfig::new("t", 4, 4)).write_queues,
            0
        );
    }
}
