//! Requests to brokers and name servers about topics and consumer groups.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use admin::{AdminClient, AdminError, GROUP_TOPIC_PREFIXES};
use futures::future::BoxFuture;
use operator_core::topics::{ChangeFailure, MetadataChange, MetadataKind, MetadataTable};
use protocol::body::DataVersion;
use protocol::response_code;
use remoting::client::{ClientConfig, RemotingClient};

/// Requests to brokers and name servers; tests replace this trait. Errors are sentences.
pub trait MetadataAdmin: Send + Sync + 'static {
    /// The same with another client, for brokers that want a user or TLS.
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn MetadataAdmin>;

    /// What the broker has under these names.
    fn table<'a>(
        &'a self,
        broker: &'a str,
        kind: MetadataKind,
        names: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<MetadataTable, String>>;

    /// The number of the topic's queues up to the last one that has messages.
    fn queues_in_use<'a>(
        &'a self,
        broker: &'a str,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<i32, String>>;

    fn change<'a>(
        &'a self,
        broker: &'a str,
        kind: MetadataKind,
        change: &'a MetadataChange,
    ) -> BoxFuture<'a, Result<(), ChangeFailure>>;

    /// Deletes it with everything that belongs to it.
    fn delete<'a>(
        &'a self,
        broker: &'a str,
        kind: MetadataKind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Deletes the routes of what was deleted in all brokers of a cluster. `name_servers` is a list
    /// such as `host:port;host2:port`.
    fn delete_routes<'a>(
        &'a self,
        name_servers: &'a str,
        cluster: &'a str,
        kind: MetadataKind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>>;
}

/// The tables of at most this many brokers are remembered.
const MAX_CACHE_ENTRIES: usize = 10_000;

/// The implementation over RocketMQ's protocol.
pub struct RemotingMetadataAdmin {
    admin: AdminClient,
    /// The last response of each broker. A broker can say in a few bytes that its table has not
    /// changed.
    known: Arc<Mutex<HashMap<(String, MetadataKind), CachedMetadata>>>,
}

struct CachedMetadata {
    version: DataVersion,
    names: BTreeSet<String>,
    table: MetadataTable,
}

impl Default for RemotingMetadataAdmin {
    fn default() -> Self {
        Self {
            admin: AdminClient::new(RemotingClient::new(ClientConfig::default()), ""),
            known: Arc::default(),
        }
    }
}

fn table_of(kind: MetadataKind) -> admin::MetadataKind {
    match kind {
        MetadataKind::Topic => admin::MetadataKind::Topics,
        MetadataKind::ConsumerGroup => admin::MetadataKind::ConsumerGroups,
        MetadataKind::User => admin::MetadataKind::Users,
    }
}

impl RemotingMetadataAdmin {
    fn cached(
        &self,
        key: &(String, MetadataKind),
        names: &BTreeSet<String>,
    ) -> Option<(DataVersion, MetadataTable)> {
        let known = self.known.lock().ok()?;
        let last = known.get(key).filter(|last| last.names == *names)?;
        Some((last.version, last.table.clone()))
    }
}

impl MetadataAdmin for RemotingMetadataAdmin {
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn MetadataAdmin> {
        Arc::new(Self {
            admin: AdminClient::new(client.clone(), ""),
            known: Arc::clone(&self.known),
        })
    }

    fn table<'a>(
        &'a self,
        broker: &'a str,
        kind: MetadataKind,
        names: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<MetadataTable, String>> {
        Box::pin(async move {
            let key = (broker.to_owned(), kind);
            let last = self.cached(&key, names);
            let version = last.as_ref().map(|(version, _)| *version);
            let response = self
                .admin
                .settings(broker, table_of(kind), version, |name| names.contains(name))
                .await
                .map_err(|error| error.to_string())?;
            let Some((version, table)) = response else {
                return Ok(last.map(|(_, table)| table).unwrap_or_default());
            };
            if kind == MetadataKind::User {
                // Passwords are not kept, and this table has no version.
                return Ok(table);
            }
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
        })
    }

    fn queues_in_use<'a>(
        &'a self,
        broker: &'a str,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<i32, String>> {
        Box::pin(async move {
            let stats = self.admin.topic_stats(broker, topic).await;
            let stats = stats.map_err(|error| error.to_string())?;
            let filled = stats
                .offset_table
                .iter()
                .filter(|(_, offsets)| offsets.max_offset > offsets.min_offset);
            Ok(filled
                .map(|(queue, _)| queue.queue_id + 1)
                .max()
                .unwrap_or(0))
        })
    }

    fn change<'a>(
        &'a self,
        broker: &'a str,
        kind: MetadataKind,
        change: &'a MetadataChange,
    ) -> BoxFuture<'a, Result<(), ChangeFailure>> {
        Box::pin(async move {
            let (name, before) = (&change.name, change.before.as_ref());
            let done = self
                .admin
                .set_settings(broker, table_of(kind), name, before, &change.after)
                .await;
            done.map_err(|error| match error {
                AdminError::Refused { code, remark, .. } => ChangeFailure {
                    refused: match code {
                        response_code::INVALID_PARAMETER | response_code::SYSTEM_ERROR => true,
                        // So brokers answer to users and permissions that cannot be.
                        response_code::NO_PERMISSION => kind == MetadataKind::User,
                        _ => false,
                    },
                    why: remark,
                },
                other => ChangeFailure {
                    refused: false,
                    why: other.to_string(),
                },
            })
        })
    }

    fn delete<'a>(
        &'a self,
        broker: &'a str,
        kind: MetadataKind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let deleted = self.admin.delete_settings(broker, table_of(kind), name);
            deleted.await.map_err(|error| error.to_string())
        })
    }

    fn delete_routes<'a>(
        &'a self,
        name_servers: &'a str,
        cluster: &'a str,
        kind: MetadataKind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let admin = AdminClient::new(self.admin.client().clone(), name_servers);
            let topics = match kind {
                MetadataKind::Topic => vec![name.to_owned()],
                MetadataKind::ConsumerGroup => GROUP_TOPIC_PREFIXES
                    .map(|of| format!("{of}{name}"))
                    .to_vec(),
                MetadataKind::User => Vec::new(),
            };
            for topic in topics {
                let deleted = admin.delete_topic_in_name_servers(&topic, Some(cluster));
                deleted.await.map_err(|error| error.to_string())?;
            }
            Ok(())
        })
    }
}
