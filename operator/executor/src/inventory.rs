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
pub(super) struct MetadataInventoryCache(Mutex<HashMap<String, CachedInventory>>);

/// An inventory, and the versions of the broker's tables from which it was built.
#[derive(Clone, Default)]
struct CachedInventory {
    topics_version: DataVersion,
    groups_version: DataVersion,
    inventory: Arc<BrokerMetadataInventory>,
}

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
        let topics_version = cached.as_ref().map(|cached| cached.topics_version);
        let groups_version = cached.as_ref().map(|cached| cached.groups_version);

        // Each of these requests returns `None` if the table still has the cached version.
        let changed_topics = admin
            .changed_user_topics(broker, topics_version)
            .await
            .ok()?;
        let changed_groups = admin
            .changed_subscription_groups(broker, groups_version)
            .await
            .ok()?;
        if changed_topics.is_none()
            && changed_groups.is_none()
            && let Some(cached) = cached
        {
            return Some(cached.inventory);
        }

        // Replace the parts of the inventory whose tables have changed.
        let mut updated = cached.unwrap_or_default();
        let inventory = Arc::make_mut(&mut updated.inventory);
        if let Some(table) = changed_topics {
            updated.topics_version = table.data_version;
            inventory.topics = table
                .topic_config_table
                .into_iter()
                .map(|(name, config)| (name, TopicSummary::from(&config)))
                .collect();
        }
        if let Some(table) = changed_groups {
            updated.groups_version = table.data_version;
            inventory.consumer_groups = table.subscription_group_table.into_keys().collect();
        }

        // Cache the result. A full cache is simply cleared, and later calls refill it.
        let inventory = Arc::clone(&updated.inventory);
        let mut entries = self.0.lock().ok()?;
        if entries.len() >= MAX_CACHE_ENTRIES {
            entries.clear();
        }
        entries.insert(broker.to_owned(), updated);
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
