//! Requests to brokers and name servers about topics, consumer groups and users.

mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use admin::{AdminClient, AdminError, attribute_patch};
use async_trait::async_trait;
use futures::future::{join_all, try_join_all};
use operator_core::topics::{
    self, BrokerGroupMetadata, BrokerMetadataEntry, BrokerMetadataTable, DesiredMetadata,
    MetadataChangeFailure, MetadataChangeFailures, MetadataResourceKind, PlannedMetadataChange,
};
use protocol::body::{
    CreateTopicListRequestBody, DataVersion, SubscriptionGroupConfig, SubscriptionGroupList,
    TopicConfig,
};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::client::{ClientConfig, RemotingClient};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::AdminRequestError;

/// The maximum number of topics or consumer groups in one request. The limit is low enough that a
/// broker creates all of them well before the request times out.
const BATCH_SIZE: usize = 1_000;
/// The maximum number of topics, consumer groups or users that are read by name, with one
/// concurrent request for each. If more are needed, the broker's whole table is read instead.
const MAX_SINGLE_READS: usize = 64;

/// A client for the topics, consumer groups and users of a cluster. Tests substitute their own
/// implementation.
#[async_trait]
pub trait MetadataAdmin: Send + Sync + 'static {
    /// Returns a copy of this admin that sends its requests through `client`. Use it for brokers
    /// that require authentication or TLS.
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn MetadataAdmin>;

    /// Returns the version of the broker's table, which changes whenever a row does. Returns `None`
    /// if the table has no version.
    async fn version(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
    ) -> Result<Option<DataVersion>, AdminRequestError>;

    /// Returns the broker's rows with these names.
    async fn table(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        names: &BTreeSet<String>,
    ) -> Result<BrokerMetadataTable, AdminRequestError>;

    /// Returns how many queues the topic must keep so that no message is lost: all queues up to and
    /// including the last one that has messages.
    async fn queues_in_use(&self, broker: &str, topic: &str) -> Result<i32, AdminRequestError>;

    /// Applies changes of one kind. For topics and consumer groups, the broker applies all or none.
    async fn change(
        &self,
        broker: &str,
        changes: &[PlannedMetadataChange],
    ) -> Result<(), MetadataChangeFailure>;

    /// Deletes a topic, consumer group or user from a broker, with everything that belongs to it.
    async fn delete(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError>;

    /// Deletes from the name servers the routes of a topic or consumer group. Call this after all
    /// brokers of `cluster` have deleted the topic or group. `name_servers` is a list such as
    /// `host:port;host2:port`.
    async fn delete_routes(
        &self,
        name_servers: &str,
        cluster: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError>;
}

/// The version of one table in each master.
#[derive(Debug, PartialEq, Eq)]
pub struct MetadataTableVersions(Vec<DataVersion>);

/// Asks all available masters for the version of their table of `kind`. Returns `None` if any of
/// these masters fails or reports no version.
///
/// `masters` maps each broker group to the address of its master, or to the reason why the group
/// has no master.
pub async fn versions(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    masters: &BTreeMap<&str, Result<&str, String>>,
) -> Option<MetadataTableVersions> {
    let mut requests = Vec::new();
    for master in masters.values().flatten() {
        requests.push(admin.version(master, kind));
    }
    let table_versions: Option<Vec<_>> = try_join_all(requests).await.ok()?.into_iter().collect();
    table_versions.map(MetadataTableVersions)
}

/// Reads the metadata rows with `names` from the master of the broker group `group`. `declared` is
/// the metadata that the user wants. If a declared topic has fewer queues than the master's row,
/// the function also reads how many queues of that topic are still in use.
///
/// `master` is the address of the master, or the reason why the group has no master.
pub async fn read_group(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    group: &str,
    master: &Result<&str, String>,
    declared: &[DesiredMetadata],
    names: &BTreeSet<String>,
) -> BrokerGroupMetadata {
    let table = match master {
        Ok(address) => admin
            .table(address, kind, names)
            .await
            .map_err(|error| format!("{group} did not answer: {error}")),
        Err(why) => Err(why.clone()),
    };

    let mut queues_in_use = BTreeMap::new();
    if let (MetadataResourceKind::Topic, Ok(address), Ok(table)) = (kind, master, &table) {
        for topic in topics::shrinking(declared, table) {
            // If the request fails, the topic gets no entry in `queues_in_use`. The planner then
            // keeps all queues of that topic.
            if let Ok(queues) = admin.queues_in_use(address, &topic).await {
                queues_in_use.insert(topic, queues);
            }
        }
    }

    BrokerGroupMetadata {
        queues_in_use,
        ..BrokerGroupMetadata::new(group, table)
    }
}

/// Applies `changes` to one broker in batches, and returns the changes that failed.
///
/// If the broker refuses a batch, the batch is bisected until the offending change is found. Any
/// other failure, such as a lost connection, is fatal: the remaining batches fail without being
/// sent.
async fn apply_to_broker(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    namespace: &str,
    broker: &str,
    changes: Vec<PlannedMetadataChange>,
) -> MetadataChangeFailures {
    let mut failures = MetadataChangeFailures::new();
    let mut fatal_failure: Option<MetadataChangeFailure> = None;

    // The broker cannot write several users atomically, so each user is a batch of its own.
    let batch_size = match kind {
        MetadataResourceKind::User => 1,
        MetadataResourceKind::Topic | MetadataResourceKind::ConsumerGroup => BATCH_SIZE,
    };

    // The batches form a stack, with the next one at the end.
    let mut batches: Vec<&[PlannedMetadataChange]> = changes.chunks(batch_size).rev().collect();
    while let Some(batch) = batches.pop() {
        let result = match &fatal_failure {
            Some(failure) => Err(failure.clone()),
            None => admin.change(broker, batch).await,
        };

        match result {
            Ok(()) => {
                for change in batch {
                    tracing::info!(
                        namespace,
                        broker = change.broker,
                        kind = kind.noun(),
                        name = change.name,
                        new = change.before.is_none(),
                        "changed the metadata of a broker"
                    );
                }
            }
            Err(failure) if failure.refused && batch.len() > 1 => {
                // Retry both halves. The first half goes on top of the stack.
                let (first, second) = batch.split_at(batch.len() / 2);
                batches.extend([second, first]);
            }
            Err(failure) if failure.refused => {
                // The broker has refused a batch with a single change, so that change is the cause.
                record_failure(&mut failures, batch, &failure);
            }
            Err(failure) => {
                record_failure(&mut failures, batch, &failure);
                fatal_failure = Some(failure);
            }
        }
    }
    failures
}

/// Records that every change in `batch` has failed with `failure`.
fn record_failure(
    failures: &mut MetadataChangeFailures,
    batch: &[PlannedMetadataChange],
    failure: &MetadataChangeFailure,
) {
    for change in batch {
        failures.insert(
            (change.broker.clone(), change.name.clone()),
            failure.clone(),
        );
    }
}

/// Applies the changes of a plan to all available masters concurrently, and returns the changes
/// that failed. Groups without a master are skipped.
pub async fn apply_changes(
    admin: &dyn MetadataAdmin,
    kind: MetadataResourceKind,
    namespace: &str,
    masters: &BTreeMap<&str, Result<&str, String>>,
    changes: &[PlannedMetadataChange],
) -> MetadataChangeFailures {
    let by_broker = masters.iter().filter_map(|(name, master)| {
        let master = master.as_ref().ok()?;
        let broker_changes = changes
            .iter()
            .filter(|c| c.broker == *name)
            .cloned()
            .collect();
        Some(apply_to_broker(
            admin,
            kind,
            namespace,
            master,
            broker_changes,
        ))
    });
    join_all(by_broker).await.into_iter().flatten().collect()
}

/// A [`MetadataAdmin`] that uses RocketMQ's remoting protocol.
pub struct RemotingMetadataAdmin {
    admin: AdminClient,
}

impl Default for RemotingMetadataAdmin {
    fn default() -> Self {
        Self {
            admin: AdminClient::new(RemotingClient::new(ClientConfig::default()), ""),
        }
    }
}

/// Returns the broker topics to delete for a resource: for a topic, the topic itself; for a
/// consumer group, its retry and dead-letter topics; and for a user, none.
fn owned_topics(kind: MetadataResourceKind, name: &str) -> Vec<String> {
    match kind {
        MetadataResourceKind::Topic => vec![name.to_owned()],
        MetadataResourceKind::ConsumerGroup => [RETRY_GROUP_TOPIC_PREFIX, DLQ_GROUP_TOPIC_PREFIX]
            .map(|prefix| format!("{prefix}{name}"))
            .to_vec(),
        MetadataResourceKind::User => Vec::new(),
    }
}

/// Keeps the rows with these names, and converts each of them with `entry`.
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
    /// Sends a request, and parses the body of the response as JSON.
    async fn json<T: DeserializeOwned>(
        &self,
        broker: &str,
        request: RemotingCommand,
    ) -> admin::Result<T> {
        let response = self.admin.call(broker, request).await?;
        json::from_slice(&response.body).map_err(|source| AdminError::Body {
            address: broker.to_owned(),
            source,
        })
    }

    /// Reads one topic or consumer group. Returns `None` if the broker does not have it.
    async fn row(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        name: &str,
    ) -> admin::Result<Option<BrokerMetadataEntry>> {
        if kind == MetadataResourceKind::Topic {
            let topic = self.admin.topic_config(broker, name).await?;
            return Ok(topic.map(BrokerMetadataEntry::Topic));
        }

        let request = RemotingCommand::request(request_code::GET_SUBSCRIPTIONGROUP_CONFIG)
            .with_ext(protocol::constants::AUTO_CREATE_FIELD, "false")
            .with_ext("group", name);
        match self.json(broker, request).await {
            Err(error) if error.code() == Some(response_code::SUBSCRIPTION_GROUP_NOT_EXIST) => {
                Ok(None)
            }
            response => Ok(Some(BrokerMetadataEntry::ConsumerGroup(response?))),
        }
    }

    /// Applies `changes` to a broker. Each user is written separately. All topics go into one
    /// request, and so do all consumer groups.
    async fn write(&self, broker: &str, changes: &[PlannedMetadataChange]) -> admin::Result<()> {
        let mut topic_config_list = Vec::new();
        let mut group_config_list = Vec::new();
        for change in changes {
            let before = change.before.as_ref();

            // A broker expects attributes as a patch (`+key`, `-key`) against its current
            // attributes.
            let no_attributes = BTreeMap::new();
            let old_attributes = before.and_then(BrokerMetadataEntry::attributes);
            let patch_attributes =
                |new| attribute_patch(old_attributes.unwrap_or(&no_attributes), new);

            match &change.after {
                BrokerMetadataEntry::Topic(topic) => topic_config_list.push(TopicConfig {
                    attributes: patch_attributes(&topic.attributes),
                    ..topic.clone()
                }),
                BrokerMetadataEntry::ConsumerGroup(group) => {
                    group_config_list.push(SubscriptionGroupConfig {
                        attributes: patch_attributes(&group.attributes),
                        ..group.clone()
                    });
                }
                BrokerMetadataEntry::User(user) => {
                    let before = before.and_then(BrokerMetadataEntry::as_user);
                    users::write(&self.admin, broker, before, user).await?;
                }
            }
        }

        if !topic_config_list.is_empty() {
            let list = CreateTopicListRequestBody { topic_config_list };
            self.admin.create_topics(broker, &list).await?;
        }
        if !group_config_list.is_empty() {
            let list = SubscriptionGroupList { group_config_list };
            self.admin.create_subscription_groups(broker, &list).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl MetadataAdmin for RemotingMetadataAdmin {
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn MetadataAdmin> {
        Arc::new(Self {
            admin: AdminClient::new(client.clone(), ""),
        })
    }

    /// Reads the version from the first page of the broker's table. The user table has no version.
    async fn version(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
    ) -> Result<Option<DataVersion>, AdminRequestError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct TablePage {
            data_version: Option<DataVersion>,
        }

        // Request the table's first page, with only one row. Every page carries the version of the
        // whole table.
        let (code, start_field, limit_field) = match kind {
            MetadataResourceKind::Topic => (
                request_code::GET_ALL_TOPIC_CONFIG,
                "topicSeq",
                "maxTopicNum",
            ),
            MetadataResourceKind::ConsumerGroup => (
                request_code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
                "groupSeq",
                "maxGroupNum",
            ),
            MetadataResourceKind::User => return Ok(None),
        };

        let first_row_request = RemotingCommand::request(code)
            .with_ext(start_field, "0")
            .with_ext(limit_field, "1");
        Ok(self
            .json::<TablePage>(broker, first_row_request)
            .await?
            .data_version)
    }

    /// Reads the rows with `names` from the broker's table of `kind`, omitting unknown names.
    async fn table(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
        names: &BTreeSet<String>,
    ) -> Result<BrokerMetadataTable, AdminRequestError> {
        Ok(match kind {
            MetadataResourceKind::User => users::read(&self.admin, broker, names).await?,
            _ if names.len() <= MAX_SINGLE_READS => {
                // For a few names, one request each is cheaper than reading the whole table.
                let requests = names.iter().map(|name| self.row(broker, kind, name));
                let rows = try_join_all(requests).await?;
                names
                    .iter()
                    .zip(rows)
                    .filter_map(|(name, row)| Some((name.clone(), row?)))
                    .collect()
            }
            MetadataResourceKind::Topic => {
                let topics = self.admin.topic_configs(broker).await?;
                select(topics.topic_config_table, names, BrokerMetadataEntry::Topic)
            }
            MetadataResourceKind::ConsumerGroup => {
                let groups = self.admin.subscription_groups(broker).await?;
                select(
                    groups.subscription_group_table,
                    names,
                    BrokerMetadataEntry::ConsumerGroup,
                )
            }
        })
    }

    async fn queues_in_use(&self, broker: &str, topic: &str) -> Result<i32, AdminRequestError> {
        let stats = self.admin.topic_stats(broker, topic).await?;
        let nonempty_queues = stats
            .offset_table
            .iter()
            .filter(|(_, offsets)| offsets.max_offset > offsets.min_offset);
        Ok(nonempty_queues
            .map(|(queue, _)| queue.queue_id + 1)
            .max()
            .unwrap_or(0))
    }

    async fn change(
        &self,
        broker: &str,
        changes: &[PlannedMetadataChange],
    ) -> Result<(), MetadataChangeFailure> {
        let result = self.write(broker, changes).await;

        // Mark a failure as `refused` only if the broker objects to the changes themselves. A retry
        // of such changes cannot succeed.
        result.map_err(|error| match error {
            AdminError::Refused { code, remark, .. } => MetadataChangeFailure {
                refused: match code {
                    response_code::INVALID_PARAMETER | response_code::SYSTEM_ERROR => true,
                    // Brokers use `NO_PERMISSION` to reject an invalid user or permission.
                    response_code::NO_PERMISSION => {
                        changes.iter().any(|c| c.after.as_user().is_some())
                    }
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
            // A topic needs no request here, because the loop over `owned_topics` below deletes it.
            MetadataResourceKind::Topic => {}
            MetadataResourceKind::ConsumerGroup => {
                let clean_offset = true;
                self.admin
                    .delete_subscription_group(broker, name, clean_offset)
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
