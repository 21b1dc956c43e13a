//! Requests to brokers and name servers about topics, consumer groups and users.

mod users;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use admin::{AdminClient, AdminError, attribute_changes};
use async_trait::async_trait;
use futures::future::join_all;
use operator_core::topics::{
    self, BrokerGroupMetadata, BrokerMetadataEntry, BrokerMetadataTable, DesiredMetadata,
    MetadataChangeFailure, MetadataChangeFailures, MetadataResourceKind, PlannedMetadataChange,
};
use protocol::body::DataVersion;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::response_code;
use remoting::client::{ClientConfig, RemotingClient};

use crate::error::AdminRequestError;

/// Requests to brokers and name servers; tests replace this trait.
#[async_trait]
pub trait MetadataAdmin: Send + Sync + 'static {
    /// The same with another client, for brokers that want a user or TLS.
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn MetadataAdmin>;

    /// What the broker has under these names.
    async fn table(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        names: &BTreeSet<String>,
    ) -> Result<BrokerMetadataTable, AdminRequestError>;

    /// The number of the topic's queues up to the last one that has messages.
    async fn queues_in_use(&self, broker: &str, topic: &str) -> Result<i32, AdminRequestError>;

    async fn change(
        &self,
        broker: &str,
        change: &PlannedMetadataChange,
    ) -> Result<(), MetadataChangeFailure>;

    /// Deletes it with everything that belongs to it.
    async fn delete(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError>;

    /// Deletes the routes of what was deleted in all brokers of a cluster. `name_servers` is a list
    /// such as `host:port;host2:port`.
    async fn delete_routes(
        &self,
        name_servers: &str,
        cluster: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError>;
}

/// Reads what a broker group has under `names`. `master` is its address, or why there is none.
pub async fn read_group(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    name: &str,
    master: &Result<&str, String>,
    declared: &[DesiredMetadata],
    names: &BTreeSet<String>,
) -> BrokerGroupMetadata {
    let table = match master {
        Ok(address) => admin
            .table(address, kind, names)
            .await
            .map_err(|error| format!("{name} did not answer: {error}")),
        Err(why) => Err(why.clone()),
    };
    let mut in_use = BTreeMap::new();
    if let (MetadataResourceKind::Topic, Ok(address), Ok(table)) = (kind, master, &table) {
        for topic in topics::shrinking(declared, table) {
            // Without a response, the queues stay.
            if let Ok(queues) = admin.queues_in_use(address, &topic).await {
                in_use.insert(topic, queues);
            }
        }
    }
    BrokerGroupMetadata {
        in_use,
        ..BrokerGroupMetadata::new(name, table)
    }
}

/// Makes the changes of one broker one after the other. After a failure of the connection, the rest
/// would fail as well.
async fn apply_to_broker(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    namespace: &str,
    broker: &str,
    changes: Vec<&PlannedMetadataChange>,
) -> MetadataChangeFailures {
    let mut failures = MetadataChangeFailures::new();
    let mut gone: Option<MetadataChangeFailure> = None;
    for change in changes {
        let result = match &gone {
            Some(failure) => Err(failure.clone()),
            None => admin.change(broker, change).await,
        };
        match result {
            Ok(()) => tracing::info!(
                namespace,
                broker = change.broker,
                kind = kind.noun(),
                name = change.name,
                new = change.before.is_none(),
                "changed"
            ),
            Err(failure) => {
                if !failure.refused {
                    gone = Some(failure.clone());
                }
                failures.insert((change.broker.clone(), change.name.clone()), failure);
            }
        }
    }
    failures
}

/// Makes the changes of a plan on all masters at once.
pub async fn apply_changes(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    namespace: &str,
    masters: &BTreeMap<&str, Result<&str, String>>,
    changes: &[PlannedMetadataChange],
) -> MetadataChangeFailures {
    let by_broker = masters.iter().filter_map(|(name, master)| {
        let master = master.as_ref().ok()?;
        let own = changes.iter().filter(|c| c.broker == *name).collect();
        Some(apply_to_broker(admin, kind, namespace, master, own))
    });
    join_all(by_broker).await.into_iter().flatten().collect()
}

/// The tables of at most this many brokers are remembered.
const MAX_CACHE_ENTRIES: usize = 10_000;

/// The implementation over RocketMQ's protocol.
pub struct RemotingMetadataAdmin {
    admin: AdminClient,
    /// The last response of each broker. A broker can say in a few bytes that its table has not
    /// changed.
    known: Arc<Mutex<HashMap<(String, MetadataResourceKind), CachedMetadata>>>,
}

struct CachedMetadata {
    version: DataVersion,
    names: BTreeSet<String>,
    table: BrokerMetadataTable,
}

impl Default for RemotingMetadataAdmin {
    fn default() -> Self {
        Self {
            admin: AdminClient::new(RemotingClient::new(ClientConfig::default()), ""),
            known: Arc::default(),
        }
    }
}

/// The topics that are deleted with a topic, consumer group or user.
fn owned_topics(kind: MetadataResourceKind, name: &str) -> Vec<String> {
    match kind {
        MetadataResourceKind::Topic => vec![name.to_owned()],
        MetadataResourceKind::ConsumerGroup => [RETRY_GROUP_TOPIC_PREFIX, DLQ_GROUP_TOPIC_PREFIX]
            .map(|prefix| format!("{prefix}{name}"))
            .to_vec(),
        MetadataResourceKind::User => Vec::new(),
    }
}

fn select<T>(
    rows: BTreeMap<String, T>,
    names: &BTreeSet<String>,
    entry: fn(T) -> BrokerMetadataEntry,
) -> BrokerMetadataTable {
    rows.into_iter()
        .filter(|(name, _)| names.contains(name))
        .map(|(name, row)| (name, entry(row)))
        .collect()
}

impl RemotingMetadataAdmin {
    fn cached(
        &self,
        key: &(String, MetadataResourceKind),
        names: &BTreeSet<String>,
    ) -> Option<(DataVersion, BrokerMetadataTable)> {
        let known = self.known.lock().ok()?;
        let last = known.get(key).filter(|last| last.names == *names)?;
        Some((last.version, last.table.clone()))
    }
}

#[async_trait]
impl MetadataAdmin for RemotingMetadataAdmin {
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn MetadataAdmin> {
        Arc::new(Self {
            admin: AdminClient::new(client.clone(), ""),
            known: Arc::clone(&self.known),
        })
    }

    async fn table(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        names: &BTreeSet<String>,
    ) -> Result<BrokerMetadataTable, AdminRequestError> {
        let key = (broker.to_owned(), kind);
        let last = self.cached(&key, names);
        let version = last.as_ref().map(|(version, _)| *version);
        let response = match kind {
            MetadataResourceKind::Topic => self
                .admin
                .changed_topic_configs(broker, version)
                .await?
                .map(|all| {
                    let table = select(all.topic_config_table, names, BrokerMetadataEntry::Topic);
                    (all.data_version, table)
                }),
            MetadataResourceKind::ConsumerGroup => self
                .admin
                .changed_subscription_groups(broker, version)
                .await?
                .map(|all| {
                    let rows = all.subscription_group_table;
                    let table = select(rows, names, BrokerMetadataEntry::ConsumerGroup);
                    (all.data_version, table)
                }),
            // Passwords are not cached, and this table has no version.
            MetadataResourceKind::User => return Ok(users::read(&self.admin, broker, names).await?),
        };
        let Some((version, table)) = response else {
            return Ok(last.map(|(_, table)| table).unwrap_or_default());
        };
        if let Ok(mut known) = self.known.lock() {
            if known.len() >= MAX_CACHE_ENTRIES {
                known.clear();
            }
            let (names, table) = (names.clone(), table.clone());
            known.insert(
                key,
                CachedMetadata {
                    version,
                    names,
                    table,
                },
            );
        }
        Ok(table)
    }

    async fn queues_in_use(&self, broker: &str, topic: &str) -> Result<i32, AdminRequestError> {
        let stats = self.admin.topic_stats(broker, topic).await?;
        let filled = stats
            .offset_table
            .iter()
            .filter(|(_, offsets)| offsets.max_offset > offsets.min_offset);
        Ok(filled
            .map(|(queue, _)| queue.queue_id + 1)
            .max()
            .unwrap_or(0))
    }

    async fn change(
        &self,
        broker: &str,
        change: &PlannedMetadataChange,
    ) -> Result<(), MetadataChangeFailure> {
        let before = change.before.as_ref();
        let done = match &change.after {
            BrokerMetadataEntry::Topic(topic) => {
                let old = before
                    .and_then(BrokerMetadataEntry::as_topic)
                    .cloned()
                    .unwrap_or_default();
                let changes = attribute_changes(&old.attributes, &topic.attributes);
                self.admin
                    .change_topic(broker, topic, changes.as_deref())
                    .await
            }
            BrokerMetadataEntry::ConsumerGroup(group) => {
                let mut group = group.clone();
                // Brokers take changes of attributes here, and keep the others.
                group.attributes.clear();
                self.admin.create_subscription_group(broker, &group).await
            }
            BrokerMetadataEntry::User(user) => {
                let before = before.and_then(BrokerMetadataEntry::as_user);
                users::write(&self.admin, broker, before, user).await
            }
        };
        done.map_err(|error| match error {
            AdminError::Refused { code, remark, .. } => MetadataChangeFailure {
                refused: match code {
                    response_code::INVALID_PARAMETER | response_code::SYSTEM_ERROR => true,
                    // So brokers answer to users and permissions that cannot be.
                    response_code::NO_PERMISSION => change.after.as_user().is_some(),
                    _ => false,
                },
                why: remark,
            },
            other => MetadataChangeFailure {
                refused: false,
                why: other.to_string(),
            },
        })
    }

    async fn delete(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError> {
        match kind {
            MetadataResourceKind::Topic => {}
            MetadataResourceKind::ConsumerGroup => {
                self.admin
                    .delete_subscription_group(broker, name, true)
                    .await?
            }
            MetadataResourceKind::User => self.admin.delete_user(broker, name).await?,
        }
        for topic in owned_topics(kind, name) {
            match self.admin.delete_topic_in_broker(broker, &topic).await {
                Err(error) if error.code() == Some(response_code::TOPIC_NOT_EXIST) => {}
                other => other?,
            }
        }
        Ok(())
    }

    async fn delete_routes(
        &self,
        name_servers: &str,
        cluster: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError> {
        let admin = AdminClient::new(self.admin.client().clone(), name_servers);
        for topic in owned_topics(kind, name) {
            admin
                .delete_topic_in_name_servers(&topic, Some(cluster))
                .await?;
        }
        Ok(())
    }
}
