//! What the broker tells about itself in `/metrics`, under names of our own.
//!
//! Counters of the send path are plain atomics. All other values are read when somebody asks for
//! the metrics.

use std::sync::atomic::Ordering;

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use remoting::metrics::{MetricLabels, MetricsPage};

use super::upstream_metrics;
use crate::context::BrokerContext;
use crate::health;
use crate::replication::ha;

/// The response of `/metrics`. May read from disk.
pub(super) fn text(context: &BrokerContext) -> String {
    let broker = &context.state;
    let settings = &broker.node.settings;
    // The first three are upstream's, on every metric.
    let mut page = MetricsPage::new(vec![
        ("cluster", settings.raw_config.broker_cluster_name.clone()),
        ("node_type", "broker".to_owned()),
        ("node_id", settings.raw_config.broker_name.clone()),
    ]);
    let identity = vec![
        ("id", broker.node.role.current().broker_id.to_string()),
        ("address", broker.node.address()),
        ("config_hash", settings.config_file_hash.clone()),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    page.gauges(
        "rocketmq_broker_info",
        "identity of this broker, and the hash of the configuration file with which it started",
        vec![(identity, 1)],
    );
    let stats = &broker.node.stats;
    page.counter(
        "rocketmq_broker_put_messages",
        "messages stored",
        stats.put_total(),
    );
    page.counter(
        "rocketmq_broker_put_bytes",
        "bytes of stored messages",
        stats.put_size_total(),
    );
    page.counters(
        "rocketmq_broker_put_failed",
        "sends that did not get SEND_OK, by status; OTHER stands for mistakes of clients",
        broker
            .node
            .metrics
            .failed_sends
            .by_status()
            .map(|(status, count)| (vec![("status", status.to_owned())], count))
            .collect(),
    );
    page.requests(
        "rocketmq_broker_requests",
        "requests received, by code, without those that send, pull, pop or acknowledge messages",
        &broker.node.metrics.requests,
    );
    page.counter(
        "rocketmq_broker_get_messages",
        "messages given to consumers",
        stats.get_total(),
    );
    let (buckets, sum) = broker.node.metrics.put_latency.buckets();
    page.histogram(
        "rocketmq_broker_put_latency_seconds",
        "time from reading a send to its response",
        buckets,
        sum,
    );
    page.gauge(
        "rocketmq_broker_connections",
        "open connections",
        broker.node.open_connections(),
    );
    page.gauge(
        "rocketmq_broker_long_polls",
        "pulls that wait for messages",
        broker.suspended_polls.len(),
    );
    page.gauge(
        "rocketmq_broker_waiting_sends",
        "sends that wait for the log",
        broker.pending_send_acks.waiting(),
    );
    page.gauge(
        "rocketmq_broker_in_flight_bytes",
        "bytes of sends that wait for the log",
        broker.pending_send_acks.bytes_in_flight(),
    );
    page.memory("rocketmq_broker", &broker.node.memory);
    let transactions = &broker.node.metrics;
    for (name, help, count) in [
        (
            "rocketmq_commit_messages",
            "transactions that were committed",
            &transactions.committed_transactions,
        ),
        (
            "rocketmq_rollback_messages",
            "transactions that were rolled back",
            &transactions.rolled_back_transactions,
        ),
    ] {
        page.counter(name, help, count.load(Ordering::Relaxed));
    }
    page.gauge(
        "rocketmq_half_messages",
        "half messages whose producers have not decided; 0 on a slave",
        broker
            .half_messages
            .count(broker.store.max_offset(TRANS_HALF_TOPIC, 0)),
    );
    page.flag(
        "rocketmq_broker_acting_master",
        "1 while this slave sends what is due to other groups, because its master is gone",
        broker.acting_master.is_acting(),
    );
    page.gauge(
        "rocketmq_broker_topics",
        "topics",
        broker.metadata.topics.table().len(),
    );
    page.gauge(
        "rocketmq_broker_lite_subscriptions",
        "subscriptions to lite topics, which maxLiteSubscriptionCount limits",
        broker.lite_subscriptions.len(),
    );
    page.gauge(
        "rocketmq_broker_registered_name_servers",
        "name servers that accepted the last registration",
        broker.node.registrar.state().registered_servers(),
    );
    page.gauge(
        "rocketmq_broker_known_name_servers",
        "name servers known by address",
        broker.node.registrar.state().known_servers(),
    );
    security(&mut page, broker);
    let marks = broker.store.watermarks();
    let positions = [
        ("min", broker.store.min_phy_offset()),
        ("appended", marks.appended),
        ("written", marks.written),
        ("flushed", marks.flushed),
        ("confirmed", marks.confirm),
    ];
    page.gauges(
        "rocketmq_store_position",
        "positions in the log, in bytes",
        positions
            .map(|(name, position)| (vec![("mark", name.to_owned())], position))
            .into(),
    );
    let figures = broker.store.stats();
    page.gauge(
        "rocketmq_store_disk_ratio",
        "share of the disk of the log that is in use",
        figures.commit_log_disk_ratio,
    );
    page.gauge(
        "rocketmq_store_dispatch_behind_bytes",
        "bytes written but not in their queues yet",
        figures.dispatch_behind_bytes,
    );
    page.gauge(
        "rocketmq_store_unflushed_bytes",
        "bytes written but not on disk yet",
        figures.unflushed_bytes,
    );
    page.gauge(
        "rocketmq_store_queues",
        "queues in memory",
        figures.consume_queue_count,
    );
    page.flag(
        "rocketmq_store_writable",
        "1 when the store accepts messages",
        broker.store.writable().is_ok(),
    );
    page.flag(
        "rocketmq_store_poisoned",
        "1 after a failed write or fdatasync, until the restart",
        broker.store.poisoned().is_some(),
    );
    replicas(&mut page, context);
    match context.dledger.get() {
        Some(group) => group.write_metrics(&mut page),
        None => ha::write_metrics(&mut page, broker),
    }
    upstream_metrics::add(&mut page, broker);
    process(&mut page, broker.node.boot_timestamp);
    page.text()
}

/// Only a master reports the replicas of its group.
fn replicas(page: &mut MetricsPage, context: &BrokerContext) {
    let counts = health::replica_counts(context);
    for (name, help, count) in [
        (
            "rocketmq_broker_expected_replicas",
            "on a master: brokers that its group should have, with itself",
            counts.expected,
        ),
        (
            "rocketmq_broker_required_replicas",
            "on a master: brokers that must be in sync for a send to succeed, with itself",
            counts.required,
        ),
        (
            "rocketmq_broker_in_sync_replicas",
            "on a master: brokers of its group that are in sync, with itself",
            counts.in_sync,
        ),
    ] {
        let row = (counts.in_sync > 0).then(|| (MetricLabels::new(), count));
        page.gauges(name, help, row.into_iter().collect());
    }
}

/// TLS and access control.
fn security(page: &mut MetricsPage, broker: &broker_core::BrokerState) {
    let tls = &broker.node.tls;
    page.counter(
        "rocketmq_tls_refused",
        "connections refused: failed TLS handshakes, and connections without TLS if it is required",
        tls.rejected_count(),
    );
    let expires = tls.expires().map(|at| (MetricLabels::new(), at));
    page.gauges(
        "rocketmq_certificate_expiry_timestamp_seconds",
        "when the first TLS certificate expires, in seconds since 1970",
        expires.into_iter().collect(),
    );
    let denials = match &broker.node.acl {
        Some(acl) => Some(&acl.denial_counters),
        None => broker
            .node
            .settings
            .raw_config
            .authentication_enabled
            .then_some(&broker.metadata.users.denial_counters),
    };
    let refused = denials.map_or_else(Vec::new, |refusals| {
        let reasons = [
            ("unsigned", &refusals.unsigned),
            ("signature", &refusals.bad_signature),
            ("permission", &refusals.no_permission),
        ];
        reasons
            .map(|(reason, count)| {
                (
                    vec![("reason", reason.to_owned())],
                    count.load(Ordering::Relaxed),
                )
            })
            .into()
    });
    page.counters(
        "rocketmq_broker_requests_refused",
        "requests refused by access control",
        refused,
    );
    let acl = broker.node.acl.as_ref();
    let outdated = acl.map(|acl| (MetricLabels::new(), i64::from(acl.is_outdated())));
    page.gauges(
        "rocketmq_broker_accounts_outdated",
        "1 while the files with accounts cannot be used, so that earlier accounts are in force",
        outdated.into_iter().collect(),
    );
}

/// Standard metrics of a process, from `/proc`; without values on systems without it.
fn process(page: &mut MetricsPage, boot_timestamp: i64) {
    fn known<V>(value: Option<V>) -> Vec<(MetricLabels, V)> {
        value
            .into_iter()
            .map(|v| (MetricLabels::new(), v))
            .collect()
    }
    page.gauge(
        "process_start_time_seconds",
        "when the process began to serve",
        boot_timestamp as f64 / 1e3,
    );
    let usage = std::fs::read_to_string("/proc/self/statm").ok();
    let pages = usage
        .as_deref()
        .and_then(|s| s.split(' ').nth(1)?.parse::<u64>().ok());
    page.gauges(
        "process_resident_memory_bytes",
        "resident memory",
        known(pages.map(|pages| pages * rustix::param::page_size() as u64)),
    );
    // utime and stime are fields 14 and 15. They are counted from the end of the name, which may
    // contain spaces.
    let stat = std::fs::read_to_string("/proc/self/stat").ok();
    let ticks = stat.as_deref().and_then(|s| {
        let mut fields = s.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
        Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
    });
    page.counters(
        "process_cpu_seconds",
        "CPU time",
        known(ticks.map(|ticks| ticks as f64 / rustix::param::clock_ticks_per_second() as f64)),
    );
    let files = std::fs::read_dir("/proc/self/fd").ok();
    page.gauges(
        "process_open_fds",
        "open files",
        known(files.map(Iterator::count)),
    );
}
