//! The description of a consumer group: its members, its queues and the diagnosis.

use std::collections::BTreeMap;

use futures::future::{join, join_all, join3};
use protocol::body::*;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::lite::LiteConsumerGroupAttributes;
use protocol::message::property;
use protocol::version_name;
use serde::Serialize;

use crate::client::AdminClient;
use crate::diagnosis::{
    ConsumerDiagnosisFinding, ConsumerDiagnosisInput, findings, has_recent_retries, longest_wait_ms,
};
use crate::error::{Result, UnresponsiveBrokers};
use crate::lite::LiteTopicLagSummary;
use crate::message::MessageExt;
use crate::names::client_address;
use crate::produce::now_ms;
use crate::progress::QueueProgressRow;
use crate::trend::{ConsumerGroupHistory, ConsumerGroupTrend, ConsumerPace, DeadLetterSummary};

/// Members that are asked about themselves.
const MAX_QUERIED_CONSUMERS: usize = 32;

/// Topics whose newest messages are compared with what the group wants.
const MAX_COMPARED: usize = 4;

/// Messages of a queue whose tags are compared.
const SAMPLED_MESSAGES: i32 = 32;

/// What the masters report about a group. Maps are by broker name.
#[derive(Debug, Default)]
pub struct ConsumerGroupBrokerReports {
    /// The addresses of all masters.
    pub master_address_by_broker: BTreeMap<String, String>,
    /// The progress in all queues.
    pub queue_progress: Vec<QueueProgressRow>,
    /// The statistics of each broker that has responded, for the lag in lite topics.
    pub stats: Vec<ConsumeStats>,
    /// The group's settings, where it exists.
    pub config_by_broker: BTreeMap<String, SubscriptionGroupConfig>,
    /// The members on each broker that has responded.
    pub connections_by_broker: BTreeMap<String, Option<ConsumerConnection>>,
    /// The samples of the offsets so far, with the current one. Empty if a broker is missing.
    pub history: ConsumerGroupHistory,
    /// `None` if a broker has not told.
    pub dead_letters: Option<DeadLetterSummary>,
    /// Brokers that have not reported the progress or the settings.
    pub unresponsive_brokers: UnresponsiveBrokers,
}

/// A consumer group as the console and the command line show it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsumerGroupDescription {
    /// Why the group does not consume, or not everything.
    pub findings: Vec<ConsumerDiagnosisFinding>,
    /// `None` if no broker has responded.
    pub members: Option<Vec<ConnectedConsumerRow>>,
    /// Some members do not report which queues they read.
    pub reports_missing: bool,
    /// Messages wait or fail, and only further samples can tell why.
    #[serde(skip)]
    pub needs_more_samples: bool,
    /// Its rates, and whether it keeps up.
    #[serde(flatten)]
    pub rates: ConsumerGroupTrend,
    /// `None` if a broker has not told.
    pub dead_letters: Option<DeadLetterSummary>,
    /// `CLUSTERING` or `BROADCASTING`.
    pub model: Option<String>,
    /// Whether the members push, pull or pop.
    pub consume_type: Option<String>,
    /// One for each topic.
    pub subscriptions: Vec<SubscriptionData>,
    /// The progress in all queues.
    pub queues: Vec<QueueProgressRow>,
    /// `None` unless it is a group of lite consumers.
    pub lite: Option<LiteTopicLagSummary>,
    /// The settings on the first broker.
    pub settings: Option<SubscriptionGroupConfig>,
    /// Brokers whose queues or settings are missing.
    #[serde(flatten)]
    pub missing: UnresponsiveBrokers,
}

/// A connected consumer.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectedConsumerRow {
    /// The id that the client has chosen.
    pub client_id: String,
    /// The address from which it is connected.
    pub address: String,
    /// The language of its client library.
    pub language: String,
    /// The version of its client library.
    pub version: String,
    /// `None` if it does not say.
    pub queues: Option<usize>,
}

impl ConsumerGroupBrokerReports {
    /// Completes the snapshot and diagnoses the group; `None` if no broker has it. Both functions
    /// get the address of a broker, and the first one a client id. They may use a cache.
    pub async fn describe<R, T>(
        mut self,
        running_info: impl Fn(String, String) -> R,
        newest_tags: impl Fn(String, MessageQueue) -> T,
    ) -> Option<ConsumerGroupDescription>
    where
        R: Future<Output = Option<ConsumerRunningInfo>>,
        T: Future<Output = Option<Vec<String>>>,
    {
        if self.config_by_broker.is_empty()
            && self.queue_progress.is_empty()
            && self.unresponsive_brokers.silent.is_empty()
        {
            return None;
        }
        self.queue_progress.sort_by(|a, b| a.queue.cmp(&b.queue));
        let mut clients = BTreeMap::new();
        let mut subscriptions = BTreeMap::new();
        for (broker, address) in &self.master_address_by_broker {
            if let Some(Some(connection)) = self.connections_by_broker.get(broker) {
                subscriptions.extend(connection.subscription_table.clone());
                for client in &connection.connection_set {
                    clients
                        .entry(&client.client_id)
                        .or_insert((address, client));
                }
            }
        }
        let subscriptions: Vec<_> = subscriptions.into_values().collect();
        let reports = join_all(
            clients
                .values()
                .take(MAX_QUERIED_CONSUMERS)
                .map(|&(address, client)| running_info(address.clone(), client.client_id.clone())),
        );
        let (topics, tags): (Vec<_>, Vec<_>) = subscriptions
            .iter()
            .filter_map(|subscription| self.queue_to_sample(subscription))
            .take(MAX_COMPARED)
            .map(|(address, queue)| (queue.topic.clone(), newest_tags(address, queue)))
            .unzip();
        let (mut reports, tags) = join(reports, join_all(tags)).await;
        reports.resize(clients.len(), None);
        let members = clients
            .values()
            .zip(&reports)
            .map(|((_, client), report)| ConnectedConsumerRow {
                client_id: client.client_id.clone(),
                address: client_address(&client.client_addr).to_owned(),
                language: client.language.name().to_owned(),
                version: version_name(client.version),
                queues: report.as_ref().map(|info| info.mq_table.len()),
            })
            .collect();
        let reports: BTreeMap<_, _> = clients.into_keys().cloned().zip(reports).collect();
        for row in &mut self.queue_progress {
            row.moved = self.history.has_moved(&row.queue);
            row.member = reports.iter().find_map(|(client, report)| {
                let reads = report.as_ref()?.mq_table.contains_key(&row.queue);
                reads.then(|| client.clone())
            });
        }
        let settings = self.config_by_broker.values().next().cloned();
        let mut configs = self.config_by_broker.values();
        let bound = configs.find_map(|config| LiteConsumerGroupAttributes::of(&config.attributes));
        let lite = bound.and_then(|bound| LiteTopicLagSummary::of(bound.parent_topic, &self.stats));
        self.config_by_broker
            .retain(|_, config| !config.consume_enable);
        let first = self.connections_by_broker.values().flatten().next();
        let responded = !self.connections_by_broker.is_empty();
        let tags = tags.into_iter().map(Option::unwrap_or_default);
        let now_ms = now_ms();
        let rates = self.history.trend();
        let reports_failures = reports
            .values()
            .flatten()
            .flat_map(|info| info.status_table.values())
            .any(|status| status.consume_failed_tps > 0.0);
        let is_suspect = reports_failures
            || longest_wait_ms(&self.queue_progress).is_some()
            || has_recent_retries(&self.queue_progress, now_ms);
        Some(ConsumerGroupDescription {
            needs_more_samples: is_suspect
                && rates.pace == ConsumerPace::Unknown
                && !reports.is_empty()
                && lite.is_none()
                && self.unresponsive_brokers.silent.is_empty(),
            rates,
            dead_letters: self.dead_letters,
            findings: findings(&ConsumerDiagnosisInput {
                now_ms,
                trend: rates,
                dead_letters: self.dead_letters.unwrap_or_default(),
                model: first.map(|connection| connection.message_model),
                running_info_by_client: responded.then_some(&reports),
                consume_disabled_brokers: &Vec::from_iter(self.config_by_broker.into_keys()),
                unresponsive_brokers: &self.unresponsive_brokers.unreachable(),
                queues: &self.queue_progress,
                subscriptions: &subscriptions,
                newest_tags_by_topic: &topics.into_iter().zip(tags).collect(),
            }),
            members: responded.then_some(members),
            reports_missing: reports.values().any(Option::is_none),
            model: first.map(|connection| connection.message_model.to_string()),
            consume_type: first.map(|connection| connection.consume_type.to_string()),
            subscriptions,
            queues: self.queue_progress,
            lite,
            settings,
            missing: self.unresponsive_brokers,
        })
    }

    /// The longest queue of a subscription that filters by tag, with its broker's address.
    fn queue_to_sample(&self, wanted: &SubscriptionData) -> Option<(String, MessageQueue)> {
        if wanted.tags_set.is_empty() || wanted.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            return None;
        }
        let row = self
            .queue_progress
            .iter()
            .filter(|row| row.queue.topic == wanted.topic)
            .max_by_key(|row| row.broker_offset)?;
        let address = self.master_address_by_broker.get(&row.queue.broker_name)?;
        Some((address.clone(), row.queue.clone()))
    }
}

impl AdminClient {
    /// Describes a group; `None` if no broker has it. Each call adds a sample to `history`,
    /// which must be that of this group. A broker that fails is reported in the result.
    pub async fn describe_group(
        &self,
        group: &str,
        history: &mut ConsumerGroupHistory,
    ) -> Result<Option<ConsumerGroupDescription>> {
        let mut snapshot = ConsumerGroupBrokerReports {
            master_address_by_broker: self.masters(None).await?,
            ..ConsumerGroupBrokerReports::default()
        };
        let requests = snapshot.master_address_by_broker.values().map(|address| {
            join3(
                self.consume_progress(address, group),
                self.consumer_connection(address, group),
                self.subscription_group(address, group),
            )
        });
        let asked_at_ms = now_ms();
        let (responses, dead_letters) =
            join(join_all(requests), self.dead_letter_summary(group)).await;
        snapshot.dead_letters = dead_letters.ok();
        for (broker, (progress, members, config)) in
            snapshot.master_address_by_broker.keys().zip(responses)
        {
            // A refusal is no failure: an ACL may grant the progress, but not the settings.
            if progress.is_ok() && config.as_ref().is_err_and(|error| error.code().is_none()) {
                snapshot.unresponsive_brokers.add(broker, false);
            }
            match progress {
                Ok(progress) => {
                    snapshot.queue_progress.extend(progress.rows());
                    snapshot.stats.push(progress.stats);
                }
                Err(error) => snapshot
                    .unresponsive_brokers
                    .add(broker, error.code().is_some()),
            }
            if let Ok(members) = members {
                snapshot
                    .connections_by_broker
                    .insert(broker.clone(), members);
            }
            if let Ok(Some(config)) = config {
                snapshot.config_by_broker.insert(broker.clone(), config);
            }
        }
        if snapshot.stats.len() == snapshot.master_address_by_broker.len() {
            history.record(snapshot.stats.iter().map(|stats| (asked_at_ms, stats)));
            snapshot.history = history.clone();
        }
        let description = snapshot.describe(
            |broker, client| async move {
                self.consumer_running_info(&broker, group, &client, false)
                    .await
                    .ok()
            },
            |broker, queue| async move { self.newest_tags(&broker, &queue).await.ok() },
        );
        Ok(description.await)
    }

    /// The tags of the newest messages of a queue; empty for a message without one.
    pub async fn newest_tags(&self, broker: &str, queue: &MessageQueue) -> Result<Vec<String>> {
        let topic = &queue.topic;
        let id = queue.queue_id;
        let from = (self.max_offset(broker, topic, id).await? - i64::from(SAMPLED_MESSAGES)).max(0);
        let (found, _) = self.pull(broker, topic, id, from, SAMPLED_MESSAGES).await?;
        let tag = |mut m: MessageExt| m.properties.remove(property::TAGS).unwrap_or_default();
        Ok(found.into_iter().map(tag).collect())
    }
}
