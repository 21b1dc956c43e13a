//! Metrics with the names and labels of RocketMQ 5.x (upstream `BrokerMetricsManager`,
//! `DefaultStoreMetricsManager`), as its Prometheus exporter prints them: with the unit at the end
//! of the name.
//!
//! They are made of counters that the broker has anyway, so a send does no more work for them.
//! docs/monitoring.md lists what differs.

use std::collections::{BTreeMap, BTreeSet};

use broker_core::BrokerState;
use broker_core::client::ClientChannelInfo;
use broker_core::delay::schedule::queue_of_level;
use broker_core::metadata::subscription::is_system_group;
use broker_core::metadata::topic::SCHEDULE_TOPIC;
use broker_core::node::stats::{GROUP_GET_NUMS, GROUP_GET_SIZE, TOPIC_PUT_NUMS, TOPIC_PUT_SIZE};
use protocol::body::ConsumeType;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::version_name;
use remoting::metrics::{MetricLabels, MetricsPage};

use super::lag::{self, ConsumerLag};
use super::quotas;

/// Every Java client is a member of this producer group, also one that only consumes.
const CLIENT_INNER_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

pub(super) fn add(page: &mut MetricsPage, broker: &BrokerState) {
    let mut limit = MetricCardinalityLimit::new(broker);
    broker_itself(page, broker);
    traffic(page, broker, &mut limit);
    connections(page, broker, &mut limit);
    storage(page, broker);
    quotas::add(page, &limit.cut("quotas", quotas::series(broker)));
    // Each slave has the same groups, so sums over all brokers would count them twice.
    if broker.node.is_master() || broker.acting_master.is_acting() {
        consumers(page, broker, &mut limit);
        delayed(page, broker, &mut limit);
    }
    page.gauges(
        "rocketmq_broker_series_left_out",
        "series that are missing here because of metricsOtelCardinalityLimit",
        limit.omitted_series_counts,
    );
}

/// Keeps the response small on a broker with very many topics or groups.
struct MetricCardinalityLimit {
    max_series: usize,
    omitted_series_counts: Vec<(MetricLabels, usize)>,
}

impl MetricCardinalityLimit {
    fn new(broker: &BrokerState) -> Self {
        let most = broker.node.config().metrics_otel_cardinality_limit;
        Self {
            max_series: usize::try_from(most).unwrap_or(usize::MAX),
            omitted_series_counts: Vec::new(),
        }
    }

    /// Keeps the first rows, so that these are the same ones each time.
    fn cut<T>(&mut self, kind: &str, mut rows: Vec<T>) -> Vec<T> {
        let left_out = rows.len().saturating_sub(self.max_series);
        self.omitted_series_counts
            .push((vec![("kind", kind.to_owned())], left_out));
        rows.truncate(self.max_series);
        rows
    }
}

fn broker_itself(page: &mut MetricsPage, broker: &BrokerState) {
    let waiting = [
        ("send", broker.pending_send_acks.waiting()),
        ("pull", broker.pools.cold_reads.tasks()),
        ("admin", broker.pools.admin_requests.tasks()),
    ];
    page.gauges(
        "rocketmq_processor_watermark",
        "requests that are waiting: sends for the log, pulls for the disk, administrative requests for a thread",
        waiting
            .map(|(name, tasks)| (vec![("processor", name.to_owned())], tasks))
            .into(),
    );
    page.gauge(
        "rocketmq_broker_permission",
        "permission of the whole broker: 2 write + 4 read",
        broker.node.config().broker_permission,
    );
    page.gauge(
        "rocketmq_topic_number",
        "topics, with system topics",
        broker.metadata.topics.table().len(),
    );
    page.gauge(
        "rocketmq_consumer_group_number",
        "consumer groups",
        broker.metadata.groups.names().len(),
    );
}

fn is_system(broker: &BrokerState, topic: &str, group: &str) -> String {
    (broker.metadata.topics.is_system_topic(topic) || is_system_group(group)).to_string()
}

fn traffic(page: &mut MetricsPage, broker: &BrokerState, limit: &mut MetricCardinalityLimit) {
    let stats = &broker.node.stats;
    let labels = |topic: &str| {
        let known = broker.metadata.topics.get(topic);
        let declared = known.and_then(|t| t.config.attributes.get("message.type").cloned());
        let kind = declared.map_or_else(|| "normal".to_owned(), |kind| kind.to_lowercase());
        vec![
            ("topic", topic.to_owned()),
            ("message_type", kind),
            ("is_system", is_system(broker, topic, "")),
        ]
    };
    let rows = limit.cut("topics", stats.sums(TOPIC_PUT_NUMS));
    let bytes = rows
        .iter()
        .map(|(topic, _)| (labels(topic), stats.sum(TOPIC_PUT_SIZE, topic)))
        .collect();
    let messages = rows.iter().map(|(topic, n)| (labels(topic), *n)).collect();
    page.counters(
        "rocketmq_messages_in",
        "messages stored; message_type is the type that the topic declares",
        messages,
    );
    page.counters("rocketmq_throughput_in", "bytes of messages stored", bytes);

    let labels = |key: &str| {
        let (topic, group) = key.split_once('@').unwrap_or((key, ""));
        let is_retry = [RETRY_GROUP_TOPIC_PREFIX, DLQ_GROUP_TOPIC_PREFIX]
            .iter()
            .any(|prefix| topic.starts_with(prefix));
        vec![
            ("topic", topic.to_owned()),
            ("consumer_group", group.to_owned()),
            ("is_retry", is_retry.to_string()),
            ("is_system", is_system(broker, topic, group)),
        ]
    };
    let rows = limit.cut("groups of topics", stats.sums(GROUP_GET_NUMS));
    let bytes = rows
        .iter()
        .map(|(key, _)| (labels(key), stats.sum(GROUP_GET_SIZE, key)))
        .collect();
    let messages = rows.iter().map(|(key, n)| (labels(key), *n)).collect();
    page.counters(
        "rocketmq_messages_out",
        "messages given to consumers",
        messages,
    );
    page.counters(
        "rocketmq_throughput_out",
        "bytes of messages given to consumers",
        bytes,
    );
}

/// Counts clients with the same labels.
fn count(clients: impl Iterator<Item = MetricLabels>) -> Vec<(MetricLabels, i64)> {
    let mut counts = BTreeMap::new();
    for labels in clients {
        *counts.entry(labels).or_insert(0) += 1;
    }
    counts.into_iter().collect()
}

fn client(info: &ClientChannelInfo) -> MetricLabels {
    vec![
        ("language", info.language.name().to_lowercase()),
        ("version", version_name(info.version).to_lowercase()),
        ("protocol_type", "remoting".to_owned()),
    ]
}

fn connections(page: &mut MetricsPage, broker: &BrokerState, limit: &mut MetricCardinalityLimit) {
    let producers = broker.clients.producers.all();
    page.gauges(
        "rocketmq_producer_connections",
        "connections of producers, once for each of their groups",
        count(producers.values().flatten().map(client)),
    );
    let clients = producers
        .iter()
        .filter(|(group, _)| **group != CLIENT_INNER_PRODUCER_GROUP)
        .flat_map(|(_, members)| members.iter().map(|info| &info.client_id));
    page.gauge(
        "rocketmq_broker_producers",
        "clients that send to this broker, each counted once",
        BTreeSet::from_iter(clients).len(),
    );
    let groups = broker.clients.consumers.all();
    let consumers = groups.iter().flat_map(|(group, members)| {
        let mode = match members.consume_type() {
            ConsumeType::ConsumeActively => "pull",
            ConsumeType::ConsumePassively => "push",
            ConsumeType::ConsumePop => "pop",
            _ => "unknown",
        };
        let of_group = [
            ("consumer_group", group.clone()),
            ("consume_mode", mode.to_owned()),
            ("is_system", is_system_group(group).to_string()),
        ];
        members
            .members()
            .into_iter()
            .map(move |info| of_group.iter().cloned().chain(client(&info)).collect())
    });
    page.gauges(
        "rocketmq_consumer_connections",
        "connections of consumers",
        limit.cut("consumers", count(consumers)),
    );
}

fn consumers(page: &mut MetricsPage, broker: &BrokerState, limit: &mut MetricCardinalityLimit) {
    let pairs = limit.cut("backlogs", lag::pairs(broker));
    let backlogs = lag::backlogs(broker, pairs);
    let rows = |value: fn(&ConsumerLag) -> Option<i64>| {
        let row = |backlog: &ConsumerLag| {
            let labels = vec![
                ("consumer_group", backlog.group.clone()),
                ("topic", backlog.topic.clone()),
                ("is_retry", backlog.is_retry_topic.to_string()),
                (
                    "is_system",
                    is_system(broker, &backlog.topic, &backlog.group),
                ),
            ];
            Some((labels, value(backlog)?))
        };
        backlogs.iter().filter_map(row).collect()
    };
    page.gauges(
        "rocketmq_consumer_lag_messages",
        "messages that a group has not acknowledged",
        rows(|b| Some(b.ready_message_count + b.in_flight_message_count)),
    );
    page.gauges(
        "rocketmq_consumer_lag_latency_milliseconds",
        "age of the first message that a group has not acknowledged; 0 without such a message",
        rows(|b| b.oldest_unacked_age_ms),
    );
    page.gauges(
        "rocketmq_consumer_committed_offset",
        "sum of the offsets that a group has committed; its slope is the rate of consumption",
        rows(|b| b.committed_offset_sum),
    );
    page.gauges(
        "rocketmq_consumer_ready_messages",
        "messages that no consumer of a group has got yet",
        rows(|b| Some(b.ready_message_count)),
    );
    page.gauges(
        "rocketmq_consumer_queueing_latency_milliseconds",
        "age of the first message that no consumer of a group has got yet; 0 without such a message",
        rows(|b| b.oldest_unread_age_ms),
    );
    page.gauges(
        "rocketmq_consumer_inflight_messages",
        "messages that consumers of a group have got, but not acknowledged",
        rows(|b| Some(b.in_flight_message_count)),
    );
    // Groups without dead letters are there with 0. Otherwise nobody would see their first one as
    // an increase.
    let groups = limit.cut("groups", broker.metadata.groups.names());
    let dead = groups.into_iter().map(|group| {
        let topic = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
        let count = broker.node.stats.sum(TOPIC_PUT_NUMS, &topic);
        let is_system = is_system_group(&group).to_string();
        (
            vec![("consumer_group", group), ("is_system", is_system)],
            count,
        )
    });
    page.counters(
        "rocketmq_send_to_dlq_messages",
        "messages that were retried too often and stored as dead letters",
        dead.collect(),
    );
}

fn storage(page: &mut MetricsPage, broker: &BrokerState) {
    let stats = broker.store.stats();
    let labels = || {
        vec![
            ("storage_type", "local".to_owned()),
            ("storage_medium", "disk".to_owned()),
        ]
    };
    let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    for (name, help, value) in [
        (
            "rocketmq_storage_size_bytes",
            "used bytes of the disk with the log, whoever uses them",
            bytes(stats.disk_total_bytes - stats.disk_free_bytes.min(stats.disk_total_bytes)),
        ),
        (
            "rocketmq_storage_flush_behind_bytes",
            "bytes written but not on disk yet",
            bytes(stats.unflushed_bytes),
        ),
        (
            "rocketmq_storage_dispatch_behind_bytes",
            "bytes written but not in their queues yet",
            bytes(stats.dispatch_behind_bytes),
        ),
    ] {
        page.gauges(name, help, vec![(labels(), value)]);
    }
    // Without a message, or if it cannot be read, there is no age.
    let oldest = broker
        .store
        .earliest_message_time()
        .ok()
        .filter(|at| *at > 0);
    let age = oldest.map(|at| (labels(), (broker.node.clock.now_ms() - at).max(0)));
    page.gauges(
        "rocketmq_storage_message_reserve_time_milliseconds",
        "age of the oldest message",
        age.into_iter().collect(),
    );
}

/// Messages that wait for a delay level or for a time of their own.
fn delayed(page: &mut MetricsPage, broker: &BrokerState, limit: &mut MetricCardinalityLimit) {
    let (timer_seconds, unread) = broker.timers.delivery_lag();
    page.gauge(
        "rocketmq_timer_enqueue_lag",
        "messages with a time of their own that are not in the index yet",
        unread,
    );
    page.gauge(
        "rocketmq_timer_dequeue_latency_milliseconds",
        "how late the first waiting message with a time of its own is",
        timer_seconds * 1000,
    );
    let table = broker.metadata.topics.table();
    let waiting = broker
        .timers
        .waiting(table.iter().map(|topic| topic.name()));
    let waiting = waiting
        .unwrap_or_default()
        .into_iter()
        .map(|(topic, count)| (vec![("topic", topic.to_owned())], count));
    page.gauges(
        "rocketmq_timing_messages",
        "messages that wait for a time of their own",
        limit.cut("topics with timers", waiting.collect()),
    );

    let now = broker.node.clock.now_ms();
    // `None` after a failed read.
    let mut latest = Some(timer_seconds);
    let mut levels = Vec::new();
    for waiting in broker.schedule.waiting() {
        let level = waiting.level;
        let queue_id = queue_of_level(waiting.level);
        levels.push((vec![("level", level.to_string())], waiting.message_count));
        let stored =
            broker
                .store
                .store_time_at(SCHEDULE_TOPIC, queue_id, waiting.next_queue_offset);
        match stored {
            Ok(Some(stored)) => {
                let due = stored + broker.schedule.levels().delay_ms(level);
                latest = latest.map(|latest| latest.max((now - due) / 1000));
            }
            Ok(None) => {}
            Err(_) => latest = None,
        }
    }
    page.gauges(
        "rocketmq_broker_delayed_messages",
        "messages that wait for a delay level",
        levels,
    );
    if let Some(latest) = latest {
        page.gauge(
            "rocketmq_broker_delivery_late_seconds",
            "how late the delivery of delayed messages is",
            latest,
        );
    }
}
