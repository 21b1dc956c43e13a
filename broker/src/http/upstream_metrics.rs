//! Metrics with the names and labels of RocketMQ 5.x (upstream `BrokerMetricsManager`,
//! `DefaultStoreMetricsManager`). A unit, such as `bytes`, is appended to the name, as in the
//! output of upstream's Prometheus exporter.
//!
//! They are derived from counters that the broker keeps anyway, so they add no work to the send
//! path. docs/monitoring.md lists the differences from upstream.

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

/// Every Java client is a member of this producer group, even one that only consumes.
const CLIENT_INNER_PRODUCER_GROUP: &str = "CLIENT_INNER_PRODUCER";

pub(super) fn add(page: &mut MetricsPage, broker: &BrokerState) {
    let mut limit = MetricCardinalityLimit::new(broker);

    add_broker(page, broker);
    add_inbound_traffic(page, broker, &mut limit);
    add_outbound_traffic(page, broker, &mut limit);
    add_producer_connections(page, broker);
    add_consumer_connections(page, broker, &mut limit);
    add_storage(page, broker);
    quotas::add(
        page,
        &limit.truncate_series("quotas", quotas::series(broker)),
    );

    // A slave has the same consumer groups and messages as its master. Only the master, or a slave
    // that acts for it, reports these metrics. Otherwise a sum over all brokers would count
    // everything twice.
    if broker.node.is_master() || broker.acting_master.is_acting() {
        add_backlogs(page, broker, &mut limit);
        add_dead_letters(page, broker, &mut limit);
        add_delayed_messages(page, broker, &mut limit);
    }

    page.gauges(
        "rocketmq_broker_series_left_out",
        "series that were omitted from this response because of metricsOtelCardinalityLimit",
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
        let max_series = broker.node.config().metrics_otel_cardinality_limit;
        Self {
            max_series: usize::try_from(max_series).unwrap_or(usize::MAX),
            omitted_series_counts: Vec::new(),
        }
    }

    /// Truncates `rows` to the limit, and records the number of omitted rows under the label
    /// `kind`. The first rows are kept, so that each scrape has the same series.
    fn truncate_series<T>(&mut self, kind: &str, mut rows: Vec<T>) -> Vec<T> {
        let left_out = rows.len().saturating_sub(self.max_series);
        self.omitted_series_counts
            .push((vec![("kind", kind.to_owned())], left_out));
        rows.truncate(self.max_series);
        rows
    }
}

/// Adds the metrics of the broker as a whole: its waiting requests, its permission, and its numbers
/// of topics and consumer groups.
fn add_broker(page: &mut MetricsPage, broker: &BrokerState) {
    let waiting_by_processor = [
        ("send", broker.pending_send_acks.waiting()),
        ("pull", broker.pools.cold_reads.tasks()),
        ("admin", broker.pools.admin_requests.tasks()),
    ];
    page.gauges(
        "rocketmq_processor_watermark",
        "waiting requests: send requests wait for the log, pull requests for the disk, and admin requests for a thread",
        waiting_by_processor
            .map(|(processor, tasks)| (vec![("processor", processor.to_owned())], tasks))
            .into(),
    );

    page.gauge(
        "rocketmq_broker_permission",
        "permission bits of the whole broker: 2 for write, 4 for read, 6 for both",
        broker.node.config().broker_permission,
    );
    page.gauge(
        "rocketmq_topic_number",
        "topics, including system topics",
        broker.metadata.topics.table().len(),
    );
    page.gauge(
        "rocketmq_consumer_group_number",
        "consumer groups",
        broker.metadata.groups.names().len(),
    );
}

/// The value of the `is_system` label.
fn is_system_label(broker: &BrokerState, topic: &str, group: &str) -> String {
    (broker.metadata.topics.is_system_topic(topic) || is_system_group(group)).to_string()
}

/// Adds the messages and bytes that were stored, by topic.
fn add_inbound_traffic(
    page: &mut MetricsPage,
    broker: &BrokerState,
    limit: &mut MetricCardinalityLimit,
) {
    let stats = &broker.node.stats;
    let labels = |topic: &str| {
        let declared_type = broker
            .metadata
            .topics
            .get(topic)
            .and_then(|topic| topic.config.attributes.get("message.type").cloned());
        let message_type = declared_type.map_or_else(
            || "normal".to_owned(),
            |message_type| message_type.to_lowercase(),
        );
        let no_group = "";
        vec![
            ("topic", topic.to_owned()),
            ("message_type", message_type),
            ("is_system", is_system_label(broker, topic, no_group)),
        ]
    };

    let message_counts = limit.truncate_series("topics", stats.sums(TOPIC_PUT_NUMS));
    let byte_rows = message_counts
        .iter()
        .map(|(topic, _)| (labels(topic), stats.sum(TOPIC_PUT_SIZE, topic)))
        .collect();
    let message_rows = message_counts
        .iter()
        .map(|(topic, count)| (labels(topic), *count))
        .collect();

    page.counters(
        "rocketmq_messages_in",
        "messages stored; message_type is the type that the topic declares",
        message_rows,
    );
    page.counters(
        "rocketmq_throughput_in",
        "bytes of messages stored",
        byte_rows,
    );
}

/// Adds the messages and bytes that were delivered, by topic and consumer group.
fn add_outbound_traffic(
    page: &mut MetricsPage,
    broker: &BrokerState,
    limit: &mut MetricCardinalityLimit,
) {
    let stats = &broker.node.stats;

    // The statistics have keys of the form `topic@group`.
    let labels = |key: &str| {
        let (topic, group) = key.split_once('@').unwrap_or((key, ""));
        let is_retry = [RETRY_GROUP_TOPIC_PREFIX, DLQ_GROUP_TOPIC_PREFIX]
            .iter()
            .any(|prefix| topic.starts_with(prefix));
        vec![
            ("topic", topic.to_owned()),
            ("consumer_group", group.to_owned()),
            ("is_retry", is_retry.to_string()),
            ("is_system", is_system_label(broker, topic, group)),
        ]
    };

    let message_counts = limit.truncate_series("groups of topics", stats.sums(GROUP_GET_NUMS));
    let byte_rows = message_counts
        .iter()
        .map(|(key, _)| (labels(key), stats.sum(GROUP_GET_SIZE, key)))
        .collect();
    let message_rows = message_counts
        .iter()
        .map(|(key, count)| (labels(key), *count))
        .collect();

    page.counters(
        "rocketmq_messages_out",
        "messages delivered to consumers",
        message_rows,
    );
    page.counters(
        "rocketmq_throughput_out",
        "bytes of messages delivered to consumers",
        byte_rows,
    );
}

/// Counts the clients that have the same labels.
fn count_by_labels(clients: impl Iterator<Item = MetricLabels>) -> Vec<(MetricLabels, i64)> {
    let mut counts = BTreeMap::new();
    for labels in clients {
        *counts.entry(labels).or_insert(0) += 1;
    }
    counts.into_iter().collect()
}

fn client_labels(info: &ClientChannelInfo) -> MetricLabels {
    vec![
        ("language", info.language.name().to_lowercase()),
        ("version", version_name(info.version).to_lowercase()),
        ("protocol_type", "remoting".to_owned()),
    ]
}

fn add_producer_connections(page: &mut MetricsPage, broker: &BrokerState) {
    let producers = broker.clients.producers.all();
    page.gauges(
        "rocketmq_producer_connections",
        "producer connections, counted once for each producer group that uses them",
        count_by_labels(producers.values().flatten().map(client_labels)),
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
}

/// Adds the number of consumer connections, by group and by kind of client.
fn add_consumer_connections(
    page: &mut MetricsPage,
    broker: &BrokerState,
    limit: &mut MetricCardinalityLimit,
) {
    let groups = broker.clients.consumers.all();

    // Build one set of labels for each connection. Connections with equal labels are counted
    // together below.
    let labels_of_connections = groups.iter().flat_map(|(group, members)| {
        let mode = match members.consume_type() {
            ConsumeType::ConsumeActively => "pull",
            ConsumeType::ConsumePassively => "push",
            ConsumeType::ConsumePop => "pop",
            _ => "unknown",
        };
        let group_labels = [
            ("consumer_group", group.clone()),
            ("consume_mode", mode.to_owned()),
            ("is_system", is_system_group(group).to_string()),
        ];
        members.members().into_iter().map(move |member| {
            group_labels
                .iter()
                .cloned()
                .chain(client_labels(&member))
                .collect()
        })
    });

    page.gauges(
        "rocketmq_consumer_connections",
        "consumer connections",
        limit.truncate_series("consumers", count_by_labels(labels_of_connections)),
    );
}

/// Builds the rows of one backlog metric. A backlog for which `value` returns `None` is left out.
fn backlog_rows(
    broker: &BrokerState,
    backlogs: &[ConsumerLag],
    value: fn(&ConsumerLag) -> Option<i64>,
) -> Vec<(MetricLabels, i64)> {
    let to_row = |backlog: &ConsumerLag| {
        let labels = vec![
            ("consumer_group", backlog.group.clone()),
            ("topic", backlog.topic.clone()),
            ("is_retry", backlog.is_retry_topic.to_string()),
            (
                "is_system",
                is_system_label(broker, &backlog.topic, &backlog.group),
            ),
        ];
        Some((labels, value(backlog)?))
    };
    backlogs.iter().filter_map(to_row).collect()
}

/// Adds the backlog of each consumer group in each topic that it reads. May read from disk.
fn add_backlogs(page: &mut MetricsPage, broker: &BrokerState, limit: &mut MetricCardinalityLimit) {
    let group_topic_pairs = limit.truncate_series("backlogs", lag::pairs(broker));
    let backlogs = lag::backlogs(broker, group_topic_pairs);

    let rows_of = |value: fn(&ConsumerLag) -> Option<i64>| backlog_rows(broker, &backlogs, value);

    page.gauges(
        "rocketmq_consumer_lag_messages",
        "messages that a group has not acknowledged",
        rows_of(|backlog| Some(backlog.ready_message_count + backlog.in_flight_message_count)),
    );
    page.gauges(
        "rocketmq_consumer_lag_latency_milliseconds",
        "age of the oldest message that a group has not acknowledged; 0 if there is none",
        rows_of(|backlog| backlog.oldest_unacked_age_ms),
    );

    page.gauges(
        "rocketmq_consumer_committed_offset",
        "sum of the offsets that a group has committed; its rate of change is the consumption rate",
        rows_of(|backlog| backlog.committed_offset_sum),
    );

    page.gauges(
        "rocketmq_consumer_ready_messages",
        "messages that have not been delivered to a group yet",
        rows_of(|backlog| Some(backlog.ready_message_count)),
    );
    page.gauges(
        "rocketmq_consumer_queueing_latency_milliseconds",
        "age of the oldest message that has not been delivered to a group yet; 0 if there is none",
        rows_of(|backlog| backlog.oldest_unread_age_ms),
    );

    page.gauges(
        "rocketmq_consumer_inflight_messages",
        "messages that were delivered to a group but are not acknowledged yet",
        rows_of(|backlog| Some(backlog.in_flight_message_count)),
    );
}

fn add_dead_letters(
    page: &mut MetricsPage,
    broker: &BrokerState,
    limit: &mut MetricCardinalityLimit,
) {
    // Report 0 for a group without dead letters. Otherwise the series would begin at 1, and the
    // group's first dead letter would not show up as an increase.
    let groups = limit.truncate_series("groups", broker.metadata.groups.names());
    let rows = groups.into_iter().map(|group| {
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
        "messages that ran out of retries and were moved to the dead-letter queue",
        rows.collect(),
    );
}

/// Adds the metrics of the store: the used disk space, how far flushing and dispatching are behind,
/// and the age of the oldest message.
fn add_storage(page: &mut MetricsPage, broker: &BrokerState) {
    let stats = broker.store.stats();
    let labels = || {
        vec![
            ("storage_type", "local".to_owned()),
            ("storage_medium", "disk".to_owned()),
        ]
    };
    let to_i64 = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);

    for (name, help, value) in [
        (
            "rocketmq_storage_size_bytes",
            "used bytes of the disk that holds the log, including files of other programs",
            to_i64(stats.disk_total_bytes.saturating_sub(stats.disk_free_bytes)),
        ),
        (
            "rocketmq_storage_flush_behind_bytes",
            "bytes written to the log but not yet flushed to disk",
            to_i64(stats.unflushed_bytes),
        ),
        (
            "rocketmq_storage_dispatch_behind_bytes",
            "bytes written to the log but not yet dispatched to their queues",
            to_i64(stats.dispatch_behind_bytes),
        ),
    ] {
        page.gauges(name, help, vec![(labels(), value)]);
    }

    // The age is left out if the log has no message, or if the oldest one cannot be read.
    let oldest_store_time_ms = broker
        .store
        .earliest_message_time()
        .ok()
        .filter(|time_ms| *time_ms > 0);
    let age_row = oldest_store_time_ms
        .map(|time_ms| (labels(), (broker.node.clock.now_ms() - time_ms).max(0)));
    page.gauges(
        "rocketmq_storage_message_reserve_time_milliseconds",
        "age of the oldest message",
        age_row.into_iter().collect(),
    );
}

/// Adds the metrics of timer messages and of messages with a delay level.
fn add_delayed_messages(
    page: &mut MetricsPage,
    broker: &BrokerState,
    limit: &mut MetricCardinalityLimit,
) {
    let (timer_lag_seconds, unindexed_count) = broker.timers.delivery_lag();
    page.gauge(
        "rocketmq_timer_enqueue_lag",
        "timer messages that are not indexed yet",
        unindexed_count,
    );
    page.gauge(
        "rocketmq_timer_dequeue_latency_milliseconds",
        "how long the earliest waiting timer message is overdue",
        timer_lag_seconds * 1000,
    );

    let topics = broker.metadata.topics.table();
    let timer_rows = broker
        .timers
        .waiting(topics.iter().map(|topic| topic.name()))
        .unwrap_or_default()
        .into_iter()
        .map(|(topic, count)| (vec![("topic", topic.to_owned())], count));
    page.gauges(
        "rocketmq_timing_messages",
        "timer messages that are waiting for their delivery time",
        limit.truncate_series("topics with timers", timer_rows.collect()),
    );

    // `max_lag_seconds` becomes the largest lag of the timers and of all levels. It is unknown
    // (`None`), and is not reported, if the lag of any level is unknown.
    let mut max_lag_seconds = Some(timer_lag_seconds);
    let mut level_rows = Vec::new();
    let now = broker.node.clock.now_ms();
    for backlog in broker.schedule.waiting() {
        let level = backlog.level;
        level_rows.push((vec![("level", level.to_string())], backlog.message_count));

        // A level's lag is the time by which its next message is overdue.
        let next_store_time = broker.store.store_time_at(
            SCHEDULE_TOPIC,
            queue_of_level(level),
            backlog.next_queue_offset,
        );
        match next_store_time {
            Ok(Some(store_time_ms)) => {
                let due_ms = store_time_ms + broker.schedule.levels().delay_ms(level);
                let level_lag_seconds = (now - due_ms) / 1000;
                max_lag_seconds = max_lag_seconds.map(|lag| lag.max(level_lag_seconds));
            }
            Ok(None) => {} // The level has no next message.
            Err(_) => max_lag_seconds = None,
        }
    }

    page.gauges(
        "rocketmq_broker_delayed_messages",
        "messages that are waiting for the delay of their delay level to pass",
        level_rows,
    );
    if let Some(lag_seconds) = max_lag_seconds {
        page.gauge(
            "rocketmq_broker_delivery_late_seconds",
            "how far the delivery of delayed and timer messages is behind schedule",
            lag_seconds,
        );
    }
}
