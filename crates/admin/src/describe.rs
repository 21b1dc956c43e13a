//! The description of a consumer group: its members, its queues and the diagnosis.

use std::collections::BTreeMap;

use futures::future::{join, join_all, join3};
use protocol::body::*;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::lite::LiteGroupAttributes;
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
use crate::progress::{BrokerConsumeProgress, QueueProgressRow};
use crate::trend::{ConsumerGroupHistory, ConsumerGroupTrend, ConsumerPace, DeadLetterSummary};

/// The maximum number of members that are asked for their running info.
const MAX_QUERIED_CONSUMERS: usize = 32;

/// The maximum number of topics whose newest messages are compared with the subscribed tags.
const MAX_SAMPLED_TOPICS: usize = 4;

/// The number of messages in a queue whose tags are sampled.
const SAMPLED_MESSAGES: i32 = 32;

/// What the masters report about a consumer group. The maps are keyed by broker name.
#[derive(Debug, Default)]
pub struct ConsumerGroupSnapshot {
    /// The addresses of all masters.
    pub master_address_by_broker: BTreeMap<String, String>,
    /// The progress in all queues.
    pub queue_progress: Vec<QueueProgressRow>,
    /// The consumption statistics from each broker that has responded. These statistics are used to
    /// compute the lag in lite topics.
    pub stats: Vec<ConsumeStats>,
    /// The group's settings on each broker that has the group.
    pub config_by_broker: BTreeMap<String, SubscriptionGroupConfig>,
    /// The group's connected members, as listed by each broker that has responded.
    pub connections_by_broker: BTreeMap<String, Option<ConsumerConnection>>,
    /// The samples of the group's offsets that have been taken so far, including the sample from
    /// this snapshot. Empty if a broker has not responded.
    pub history: ConsumerGroupHistory,
    /// The group's dead letters, or `None` if a broker has not reported them.
    pub dead_letters: Option<DeadLetterSummary>,
    /// The brokers that did not report the group's progress or settings.
    pub unresponsive_brokers: UnresponsiveBrokers,
}

/// A consumer group as the console and the command line show it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsumerGroupDescription {
    /// The reasons why the group consumes nothing, or only some of its messages.
    pub findings: Vec<ConsumerDiagnosisFinding>,
    /// The connected members, or `None` if no broker has responded.
    pub members: Option<Vec<ConnectedConsumerRow>>,
    /// Whether some members did not report which queues they read.
    pub reports_missing: bool,
    /// Whether messages are waiting or failing, and more offset samples are needed to find out why.
    #[serde(skip)]
    pub needs_more_samples: bool,
    /// The group's rates, and whether it keeps up with its producers.
    #[serde(flatten)]
    pub rates: ConsumerGroupTrend,
    /// The group's dead letters, or `None` if a broker has not reported them.
    pub dead_letters: Option<DeadLetterSummary>,
    /// `CLUSTERING` or `BROADCASTING`.
    pub model: Option<String>,
    /// Whether the members push, pull or pop.
    pub consume_type: Option<String>,
    /// The subscriptions, one for each topic.
    pub subscriptions: Vec<SubscriptionData>,
    /// The progress in all queues.
    pub queues: Vec<QueueProgressRow>,
    /// The lag in lite topics, or `None` if this is not a group of lite consumers.
    pub lite: Option<LiteTopicLagSummary>,
    /// The group's settings on the first broker that has the group, in the order of broker names.
    pub settings: Option<SubscriptionGroupConfig>,
    /// The brokers that did not report the group's queues or settings.
    #[serde(flatten)]
    pub missing: UnresponsiveBrokers,
}

/// A connected consumer.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectedConsumerRow {
    /// The id that the client has chosen.
    pub client_id: String,
    /// The address that the client connects from.
    pub address: String,
    /// The language of the client library.
    pub language: String,
    /// The version of the client library.
    pub version: String,
    /// The number of queues that the client reads, or `None` if it does not report them.
    pub queues: Option<usize>,
}

impl ConnectedConsumerRow {
    fn new(client: &Connection, report: Option<&ConsumerRunningInfo>) -> Self {
        Self {
            client_id: client.client_id.clone(),
            address: client_address(&client.client_addr).to_owned(),
            language: client.language.name().to_owned(),
            version: version_name(client.version),
            queues: report.map(|info| info.mq_table.len()),
        }
    }
}

impl ConsumerGroupSnapshot {
    /// Records what the master of the broker group `broker` has reported about the consumer group.
    fn add_responses(
        &mut self,
        broker: &str,
        progress: Result<BrokerConsumeProgress>,
        members: Result<Option<ConsumerConnection>>,
        config: Result<Option<SubscriptionGroupConfig>>,
    ) {
        // An error with a response code means that the broker has refused the request. An error
        // without a code means that the broker has not responded.
        let is_refusal = |error: &crate::AdminError| error.code().is_some();

        // An ACL may allow reading the progress but not the config, so a refused config request is
        // normal. The broker is therefore listed as failed only if the progress request has failed,
        // or if the config request got no response.
        let is_config_unanswered = config.as_ref().is_err_and(|error| !is_refusal(error));
        match progress {
            Ok(progress) => {
                if is_config_unanswered {
                    self.unresponsive_brokers.add_unreachable(broker);
                }
                self.queue_progress.extend(progress.rows());
                self.stats.push(progress.stats);
            }
            Err(error) => self.unresponsive_brokers.add(broker, is_refusal(&error)),
        }

        if let Ok(members) = members {
            self.connections_by_broker
                .insert(broker.to_owned(), members);
        }
        if let Ok(Some(config)) = config {
            self.config_by_broker.insert(broker.to_owned(), config);
        }
    }

    /// Describes the group of this snapshot. To diagnose the group, it queries the group's members
    /// and samples the tags of the newest messages. Returns `None` if no broker has the group.
    ///
    /// `fetch_report` fetches the report of a member, given a broker address and a client id.
    /// `fetch_newest_tags` fetches the tags of the newest messages, given a broker address and a
    /// queue. Both functions may answer from a cache, and yield `None` on failure.
    pub async fn describe<R, T>(
        mut self,
        fetch_report: impl Fn(String, String) -> R,
        fetch_newest_tags: impl Fn(String, MessageQueue) -> T,
    ) -> Option<ConsumerGroupDescription>
    where
        R: Future<Output = Option<ConsumerRunningInfo>>,
        T: Future<Output = Option<Vec<String>>>,
    {
        // A broker without a usable response may have the group. So the group is known to be absent
        // only if all brokers have responded.
        let is_group_absent = self.config_by_broker.is_empty()
            && self.queue_progress.is_empty()
            && self.unresponsive_brokers.is_empty();
        if is_group_absent {
            return None;
        }

        self.queue_progress.sort_by(|a, b| a.queue.cmp(&b.queue));
        let member_by_client_id = self.connected_clients();
        let subscriptions = self.subscriptions();

        // Query the members and sample the tags concurrently.
        let report_requests = join_all(
            member_by_client_id
                .values()
                .take(MAX_QUERIED_CONSUMERS)
                .map(|&(address, client)| fetch_report(address.clone(), client.client_id.clone())),
        );
        let (sampled_topics, tag_requests): (Vec<_>, Vec<_>) = subscriptions
            .iter()
            .filter_map(|subscription| self.queue_to_sample(subscription))
            .take(MAX_SAMPLED_TOPICS)
            .map(|(address, queue)| (queue.topic.clone(), fetch_newest_tags(address, queue)))
            .unzip();
        let (mut reports, sampled_tags) = join(report_requests, join_all(tag_requests)).await;

        // Members beyond `MAX_QUERIED_CONSUMERS` were not queried, so they get no report.
        reports.resize(member_by_client_id.len(), None);
        let member_rows = member_by_client_id
            .values()
            .zip(&reports)
            .map(|((_, client), report)| ConnectedConsumerRow::new(client, report.as_ref()))
            .collect();
        let report_by_client: BTreeMap<_, _> = member_by_client_id
            .into_keys()
            .cloned()
            .zip(reports)
            .collect();
        let tags_by_topic: BTreeMap<_, _> = sampled_topics
            .into_iter()
            .zip(sampled_tags.into_iter().map(Option::unwrap_or_default))
            .collect();

        self.annotate_queues(&report_by_client);
        Some(self.into_description(
            member_rows,
            &report_by_client,
            subscriptions,
            &tags_by_topic,
        ))
    }

    /// Returns the connected members by client id. Each member comes with the address of the first
    /// broker that lists that member.
    fn connected_clients(&self) -> BTreeMap<&String, (&String, &Connection)> {
        let mut clients = BTreeMap::new();
        for (broker, address) in &self.master_address_by_broker {
            if let Some(Some(connection)) = self.connections_by_broker.get(broker) {
                for client in &connection.connection_set {
                    clients
                        .entry(&client.client_id)
                        .or_insert((address, client));
                }
            }
        }
        clients
    }

    /// Returns the group's subscriptions on all brokers, one for each topic.
    fn subscriptions(&self) -> Vec<SubscriptionData> {
        let mut subscription_by_topic = BTreeMap::new();
        for broker in self.master_address_by_broker.keys() {
            if let Some(Some(connection)) = self.connections_by_broker.get(broker) {
                subscription_by_topic.extend(connection.subscription_table.clone());
            }
        }
        subscription_by_topic.into_values().collect()
    }

    /// Records for each queue whether its offset has moved, and which member reads it.
    fn annotate_queues(
        &mut self,
        report_by_client: &BTreeMap<String, Option<ConsumerRunningInfo>>,
    ) {
        for row in &mut self.queue_progress {
            row.moved = self.history.has_moved(&row.queue);
            row.member = report_by_client.iter().find_map(|(client, report)| {
                let reads_queue = report.as_ref()?.mq_table.contains_key(&row.queue);
                reads_queue.then(|| client.clone())
            });
        }
    }

    /// Returns the lag in lite topics, or `None` if this is not a group of lite consumers.
    fn lite_lag(&self) -> Option<LiteTopicLagSummary> {
        let attributes = self
            .config_by_broker
            .values()
            .find_map(|config| LiteGroupAttributes::of(&config.attributes))?;
        LiteTopicLagSummary::of(attributes.parent_topic, &self.stats)
    }

    /// Whether the group shows signs of trouble: members report failures, messages have been
    /// waiting for a long time, or there were recent retries.
    fn has_symptoms(
        &self,
        report_by_client: &BTreeMap<String, Option<ConsumerRunningInfo>>,
        now_ms: i64,
    ) -> bool {
        let reports_failures = report_by_client
            .values()
            .flatten()
            .flat_map(|info| info.status_table.values())
            .any(|status| status.consume_failed_tps > 0.0);
        reports_failures
            || longest_wait_ms(&self.queue_progress).is_some()
            || has_recent_retries(&self.queue_progress, now_ms)
    }

    /// Diagnoses the group from the reports of its brokers and members, and builds its description.
    ///
    /// `report_by_client` has an entry for every connected member, which is `None` if the member
    /// gave no report. `tags_by_topic` has the tags of the newest messages.
    fn into_description(
        self,
        members: Vec<ConnectedConsumerRow>,
        report_by_client: &BTreeMap<String, Option<ConsumerRunningInfo>>,
        subscriptions: Vec<SubscriptionData>,
        tags_by_topic: &BTreeMap<String, Vec<String>>,
    ) -> ConsumerGroupDescription {
        let now_ms = now_ms();
        let trend = self.history.trend();
        let lite_lag = self.lite_lag();

        // Each broker reports the group's consumer connections, with their message model and
        // consume type. All brokers agree on these two, so the first report supplies them.
        let first_connection = self.connections_by_broker.values().flatten().next();
        let are_members_known = !self.connections_by_broker.is_empty();

        let consume_disabled_brokers: Vec<String> = self
            .config_by_broker
            .iter()
            .filter(|(_, config)| !config.consume_enable)
            .map(|(broker, _)| broker.clone())
            .collect();
        let findings = findings(&ConsumerDiagnosisInput {
            now_ms,
            trend,
            dead_letters: self.dead_letters.unwrap_or_default(),
            model: first_connection.map(|connection| connection.message_model),
            running_info_by_client: are_members_known.then_some(report_by_client),
            consume_disabled_brokers: &consume_disabled_brokers,
            unresponsive_brokers: &self.unresponsive_brokers.unreachable(),
            queues: &self.queue_progress,
            subscriptions: &subscriptions,
            newest_tags_by_topic: tags_by_topic,
        });

        // The *pace* says whether the group keeps up, and is measured from several samples of the
        // group's offsets. The measurement needs connected members and a response from every
        // broker. It is impossible for a group that consumes lite topics, because brokers do not
        // list the offsets of lite topics.
        let can_measure_pace = !report_by_client.is_empty()
            && lite_lag.is_none()
            && self.unresponsive_brokers.is_empty();

        // Ask for more samples if the group shows signs of trouble and its pace is still unknown.
        let needs_more_samples = self.has_symptoms(report_by_client, now_ms)
            && trend.pace == ConsumerPace::Unknown
            && can_measure_pace;

        ConsumerGroupDescription {
            findings,
            members: are_members_known.then_some(members),
            reports_missing: report_by_client.values().any(Option::is_none),
            needs_more_samples,
            rates: trend,
            dead_letters: self.dead_letters,
            model: first_connection.map(|connection| connection.message_model.to_string()),
            consume_type: first_connection.map(|connection| connection.consume_type.to_string()),
            subscriptions,
            queues: self.queue_progress,
            lite: lite_lag,
            settings: self.config_by_broker.into_values().next(),
            missing: self.unresponsive_brokers,
        }
    }

    /// Chooses the queue from which tags are sampled for a subscription. This is the longest queue
    /// of the subscribed topic. Returns the broker's address and the queue, or `None` if the
    /// subscription does not filter by tag.
    fn queue_to_sample(&self, subscription: &SubscriptionData) -> Option<(String, MessageQueue)> {
        if subscription.tags_set.is_empty()
            || subscription.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        {
            return None;
        }
        let row = self
            .queue_progress
            .iter()
            .filter(|row| row.queue.topic == subscription.topic)
            .max_by_key(|row| row.broker_offset)?;
        let address = self.master_address_by_broker.get(&row.queue.broker_name)?;
        Some((address.clone(), row.queue.clone()))
    }
}

impl AdminClient {
    /// Describes a consumer group, or returns `None` if no broker has the group. If a request to a
    /// broker fails, the description lists that broker, and the call still succeeds.
    ///
    /// `history` holds earlier samples of this group's offsets. If all brokers report their
    /// offsets, the call adds a new sample to it.
    pub async fn describe_group(
        &self,
        group: &str,
        history: &mut ConsumerGroupHistory,
    ) -> Result<Option<ConsumerGroupDescription>> {
        let any_cluster = None;
        let mut snapshot = ConsumerGroupSnapshot {
            master_address_by_broker: self.masters(any_cluster).await?,
            ..ConsumerGroupSnapshot::default()
        };

        // Query all masters concurrently, and collect their responses in the snapshot.
        let requests = snapshot.master_address_by_broker.values().map(|address| {
            join3(
                self.consume_progress(address, group),
                self.consumer_connection(address, group),
                self.subscription_group(address, group),
            )
        });
        let requested_at_ms = now_ms();
        let (responses, dead_letters) =
            join(join_all(requests), self.dead_letter_summary(group)).await;
        snapshot.dead_letters = dead_letters.ok();

        let brokers = Vec::from_iter(snapshot.master_address_by_broker.keys().cloned());
        for (broker, (progress, members, config)) in brokers.iter().zip(responses) {
            snapshot.add_responses(broker, progress, members, config);
        }

        // A sample is usable only if it covers every broker.
        if snapshot.stats.len() == snapshot.master_address_by_broker.len() {
            history.record(snapshot.stats.iter().map(|stats| (requested_at_ms, stats)));
            snapshot.history = history.clone();
        }

        // Diagnose the group, which needs further requests to its members and queues.
        let with_stack_dump = false;
        let description = snapshot.describe(
            |address, client_id| async move {
                self.consumer_running_info(&address, group, &client_id, with_stack_dump)
                    .await
                    .ok()
            },
            |address, queue| async move { self.newest_tags(&address, &queue).await.ok() },
        );
        Ok(description.await)
    }

    /// Returns the tags of the newest messages in a queue. A message without a tag yields an empty
    /// string.
    pub async fn newest_tags(&self, broker: &str, queue: &MessageQueue) -> Result<Vec<String>> {
        let topic = &queue.topic;
        let queue_id = queue.queue_id;
        let start_offset =
            (self.max_offset(broker, topic, queue_id).await? - i64::from(SAMPLED_MESSAGES)).max(0);
        let (messages, _) = self
            .pull(broker, topic, queue_id, start_offset, SAMPLED_MESSAGES)
            .await?;
        let take_tag = |mut m: MessageExt| m.properties.remove(property::TAGS).unwrap_or_default();
        Ok(messages.into_iter().map(take_tag).collect())
    }
}
