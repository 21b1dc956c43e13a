//! Requests to brokers and name servers about topics and consumer groups.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use admin::{Admin, Error, TOPICS_OF_A_GROUP};
use futures::future::BoxFuture;
use operator_core::topics::{Change, Failure, Kind, Table};
use protocol::body::DataVersion;
use protocol::response_code;
use remoting::client::{ClientConfig, RemotingClient};

/// Requests to brokers and name servers; tests replace this trait. Errors are sentences.
pub trait Brokers: Send + Sync + 'static {
    /// The same with another client, for brokers that want a user or TLS.
    fn through(&self, client: &RemotingClient) -> Arc<dyn Brokers>;

    /// What the broker has under these names.
    fn table<'a>(
        &'a self,
        broker: &'a str,
        kind: Kind,
        names: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<Table, String>>;

    /// The number of the topic's queues up to the last one that has messages.
    fn queues_in_use<'a>(
        &'a self,
        broker: &'a str,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<i32, String>>;

    fn change<'a>(
        &'a self,
        broker: &'a str,
        kind: Kind,
        change: &'a Change,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Deletes it with everything that belongs to it.
    fn delete<'a>(
        &'a self,
        broker: &'a str,
        kind: Kind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Deletes the routes of what was deleted in all brokers of a cluster. `name_servers` is a list such as
    /// `host:port;host2:port`.
    fn forget<'a>(
        &'a self,
        name_servers: &'a str,
        cluster: &'a str,
        kind: Kind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>>;
}

/// The tables of at most this many brokers are remembered.
const MAX_KNOWN: usize = 10_000;

/// The implementation over RocketMQ's protocol.
pub struct Wire {
    admin: Admin,
    /// The last answer of each broker. A broker can say in a few bytes that its table has not changed.
    known: Arc<Mutex<HashMap<(String, Kind), Known>>>,
}

struct Known {
    version: DataVersion,
    names: BTreeSet<String>,
    table: Table,
}

impl Default for Wire {
    fn default() -> Self {
        Self {
            admin: Admin::new(RemotingClient::new(ClientConfig::default()), ""),
            known: Arc::default(),
        }
    }
}

fn table_of(kind: Kind) -> admin::Table {
    match kind {
        Kind::Topic => admin::Table::Topics,
        Kind::ConsumerGroup => admin::Table::ConsumerGroups,
        Kind::User => admin::Table::Users,
    }
}

impl Wire {
    fn known(
        &self,
        key: &(String, Kind),
        names: &BTreeSet<String>,
    ) -> Option<(DataVersion, Table)> {
        let known = self.known.lock().ok()?;
        let last = known.get(key).filter(|last| last.names == *names)?;
        Some((last.version, last.table.clone()))
    }
}

impl Brokers for Wire {
    fn through(&self, client: &RemotingClient) -> Arc<dyn Brokers> {
        Arc::new(Self {
            admin: Admin::new(client.clone(), ""),
            known: Arc::clone(&self.known),
        })
    }

    fn table<'a>(
        &'a self,
        broker: &'a str,
        kind: Kind,
        names: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, Result<Table, String>> {
        Box::pin(async move {
            let key = (broker.to_owned(), kind);
            let last = self.known(&key, names);
            let version = last.as_ref().map(|(version, _)| *version);
            let answer = self
                .admin
                .settings(broker, table_of(kind), version, |name| names.contains(name))
                .await
                .map_err(|error| error.to_string())?;
            let Some((version, table)) = answer else {
                return Ok(last.map(|(_, table)| table).unwrap_or_default());
            };
            if kind == Kind::User {
                // Passwords are not kept, and this table has no version.
                return Ok(table);
            }
            if let Ok(mut known) = self.known.lock() {
                if known.len() >= MAX_KNOWN {
                    known.clear();
                }
                let (names, table) = (names.clone(), table.clone());
                known.insert(
                    key,
                    Known {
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
            let filled = stats.offset_table.iter();
            let filled = filled.filter(|(_, offsets)| offsets.max_offset > offsets.min_offset);
            Ok(filled
                .map(|(queue, _)| queue.queue_id + 1)
                .max()
                .unwrap_or(0))
        })
    }

    fn change<'a>(
        &'a self,
        broker: &'a str,
        kind: Kind,
        change: &'a Change,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let (name, before) = (&change.name, change.before.as_ref());
            let done = self
                .admin
                .set_settings(broker, table_of(kind), name, before, &change.after)
                .await;
            done.map_err(|error| match error {
                Error::Refused { code, remark, .. } => Failure {
                    refused: match code {
                        response_code::INVALID_PARAMETER | response_code::SYSTEM_ERROR => true,
                        // So brokers answer to users and permissions that cannot be.
                        response_code::NO_PERMISSION => kind == Kind::User,
                        _ => false,
                    },
                    why: remark,
                },
                other => Failure {
                    refused: false,
                    why: other.to_string(),
                },
            })
        })
    }

    fn delete<'a>(
        &'a self,
        broker: &'a str,
        kind: Kind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let deleted = self.admin.delete_settings(broker, table_of(kind), name);
            deleted.await.map_err(|error| error.to_string())
        })
    }

    fn forget<'a>(
        &'a self,
        name_servers: &'a str,
        cluster: &'a str,
        kind: Kind,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let admin = Admin::new(self.admin.client().clone(), name_servers);
            let topics = match kind {
                Kind::Topic => vec![name.to_owned()],
                Kind::ConsumerGroup => TOPICS_OF_A_GROUP.map(|of| format!("{of}{name}")).to_vec(),
                Kind::User => Vec::new(),
            };
            for topic in topics {
                let deleted = admin.delete_topic_in_name_servers(&topic, Some(cluster));
                deleted.await.map_err(|error| error.to_string())?;
            }
            Ok(())
        })
    }
}
