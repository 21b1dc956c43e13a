//! The metrics in `/metrics` that have RocketCluster's own names. Those with Apache's names are in
//! [`upstream_metrics`].
//!
//! The counters on the send path are plain atomics. All other values are read during a scrape.

use std::sync::atomic::Ordering;

use broker_core::BrokerState;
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

    // Upstream puts these three labels on every metric.
    let mut page = MetricsPage::new(vec![
        ("cluster", settings.raw_config.broker_cluster_name.clone()),
        ("node_type", "broker".to_owned()),
        ("node_id", settings.raw_config.broker_name.clone()),
    ]);

    add_identity(&mut page, broker);
    add_traffic(&mut page, broker);
    add_load(&mut page, broker);
    add_transactions(&mut page, broker);
    add_status(&mut page, broker);
    add_security(&mut page, broker);
    add_store(&mut page, broker);
    add_corruption(&mut page, broker);
    add_replicas(&mut page, context);
    match context.dledger.get() {
        Some(group) => group.write_metrics(&mut page),
        None => ha::write_metrics(&mut page, broker),
    }
    upstream_metrics::add(&mut page, broker);
    add_process(&mut page, broker.node.boot_timestamp);

    page.text()
}

fn add_identity(page: &mut MetricsPage, broker: &BrokerState) {
    let identity = vec![
        ("id", broker.node.role.current().broker_id.to_string()),
        ("address", broker.node.address()),
        ("config_hash", broker.node.settings.config_file_hash.clone()),
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
    ];
    page.gauges(
        "rocketmq_broker_info",
        "identity of this broker, and the hash of the configuration file with which it started",
        vec![(identity, 1)],
    );
}

/// Adds the traffic metrics to `page`: the totals of messages and requests, and the latency of
/// sends.
fn add_traffic(page: &mut MetricsPage, broker: &BrokerState) {
    let stats = &broker.node.stats;
    let metrics = &broker.node.metrics;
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

    let failed_send_rows = metrics
        .failed_sends
        .by_status()
        .map(|(status, count)| (vec![("status", status.to_owned())], count));
    page.counters(
        "rocketmq_broker_put_failed",
        "send requests that did not get SEND_OK, by status; OTHER stands for client errors",
        failed_send_rows.collect(),
    );

    page.requests(
        "rocketmq_broker_requests",
        "requests received, by code, except those that send, pull, pop or acknowledge messages",
        &metrics.requests,
    );
    page.counter(
        "rocketmq_broker_get_messages",
        "messages delivered to consumers",
        stats.get_total(),
    );

    let (buckets, latency_sum) = metrics.put_latency.buckets();
    page.histogram(
        "rocketmq_broker_put_latency_seconds",
        "time from reading a send request to responding to it",
        buckets,
        latency_sum,
    );
}

/// Adds the connections, the waiting requests and the memory budget.
fn add_load(page: &mut MetricsPage, broker: &BrokerState) {
    page.gauge(
        "rocketmq_broker_connections",
        "open connections",
        broker.node.open_connections(),
    );
    page.gauge(
        "rocketmq_broker_long_polls",
        "long polls that are waiting for messages",
        broker.suspended_polls.len(),
    );

    page.gauge(
        "rocketmq_broker_waiting_sends",
        "send requests that are waiting for the log to be written, flushed or replicated",
        broker.pending_send_acks.waiting(),
    );
    page.gauge(
        "rocketmq_broker_in_flight_bytes",
        "bytes of the send requests that are waiting for the log to be written, flushed or replicated",
        broker.pending_send_acks.bytes_in_flight(),
    );

    page.memory("rocketmq_broker", &broker.node.memory);
}

fn add_transactions(page: &mut MetricsPage, broker: &BrokerState) {
    let metrics = &broker.node.metrics;
    page.counter(
        "rocketmq_commit_messages",
        "transactions that were committed",
        metrics.committed_transactions.load(Ordering::Relaxed),
    );
    page.counter(
        "rocketmq_rollback_messages",
        "transactions that were rolled back",
        metrics.rolled_back_transactions.load(Ordering::Relaxed),
    );

    let half_topic_end = broker.store.max_offset(TRANS_HALF_TOPIC, 0);
    page.gauge(
        "rocketmq_half_messages",
        "half messages that are neither committed nor rolled back yet; 0 on a slave",
        broker.half_messages.count(half_topic_end),
    );
}

/// Adds the broker's role, the size of its metadata and its registration with the name servers.
fn add_status(page: &mut MetricsPage, broker: &BrokerState) {
    page.flag(
        "rocketmq_broker_acting_master",
        "1 while this slave acts for its absent master and sends due messages to other broker groups",
        broker.acting_master.is_acting(),
    );

    page.gauge(
        "rocketmq_broker_topics",
        "topics on this broker",
        broker.metadata.topics.table().len(),
    );
    page.gauge(
        "rocketmq_broker_lite_subscriptions",
        "subscriptions to lite topics; limited by maxLiteSubscriptionCount",
        broker.lite_subscriptions.len(),
    );

    page.gauge(
        "rocketmq_broker_registered_name_servers",
        "name servers that accepted the last registration",
        broker.node.registrar.state().registered_servers(),
    );
    page.gauge(
        "rocketmq_broker_known_name_servers",
        "name servers whose addresses this broker knows",
        broker.node.registrar.state().known_servers(),
    );
}

/// Adds the metrics of the message store to `page`.
fn add_store(page: &mut MetricsPage, broker: &BrokerState) {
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

    let stats = broker.store.stats();
    page.gauge(
        "rocketmq_store_disk_ratio",
        "used fraction of the disk that holds the log",
        stats.commit_log_disk_ratio,
    );
    page.gauge(
        "rocketmq_store_dispatch_behind_bytes",
        "bytes written to the log but not yet dispatched to their queues",
        stats.dispatch_behind_bytes,
    );
    page.gauge(
        "rocketmq_store_unflushed_bytes",
        "bytes written to the log but not yet flushed to disk",
        stats.unflushed_bytes,
    );
    page.gauge(
        "rocketmq_store_queues",
        "consume queues that are loaded in memory",
        stats.consume_queue_count,
    );

    page.flag(
        "rocketmq_store_writable",
        "1 when the store accepts messages",
        broker.store.writable().is_ok(),
    );
    page.flag(
        "rocketmq_store_poisoned",
        "1 after a write or fdatasync has failed, until the broker is restarted",
        broker.store.poisoned().is_some(),
    );
}

/// Adds the corruption that the store has found since the broker started, and the progress of the
/// scrubber.
fn add_corruption(page: &mut MetricsPage, broker: &BrokerState) {
    let report = broker.store.corruption_report();
    page.gauge(
        "rocketmq_store_ranges_awaiting_repair",
        "corrupted ranges of the log that are neither repaired nor given up yet",
        report.awaiting_repair.len(),
    );
    page.counter(
        "rocketmq_store_repaired_ranges",
        "corrupted ranges of the log that were restored from an intact copy",
        report.repaired_count,
    );
    page.counter(
        "rocketmq_store_lost_ranges",
        "corrupted ranges of the log that were given up because no intact copy was available",
        report.lost_count,
    );

    page.counter(
        "rocketmq_store_rebuilt_queue_entries",
        "corrupted consume queue entries that were rebuilt from the log",
        report.rebuilt_queue_entry_count,
    );
    page.counter(
        "rocketmq_store_rebuilt_indexes",
        "rebuilds of a corrupted key index, timer index or index of the light queues from the log",
        report.rebuilt_index_count,
    );
    page.file(
        "rocketmq_store_repaired_file",
        "1 for the latest corrupted file that was repaired, rebuilt or replaced",
        report.latest_repaired_file.as_deref(),
    );

    page.counter(
        "rocketmq_store_scrubbed_bytes",
        "bytes of the log that were verified in the background",
        report.scrubbed_bytes,
    );
}

/// Adds the replica counts of the broker group. Only a master reports values.
fn add_replicas(page: &mut MetricsPage, context: &BrokerContext) {
    let counts = health::replica_counts(context);
    for (name, help, count) in [
        (
            "rocketmq_broker_expected_replicas",
            "on a master: brokers that its group should have, including the master",
            counts.expected,
        ),
        (
            "rocketmq_broker_required_replicas",
            "on a master: brokers that must be in sync for a send request to succeed, including the master",
            counts.required,
        ),
        (
            "rocketmq_broker_in_sync_replicas",
            "on a master: brokers of its group that are in sync, including the master",
            counts.in_sync,
        ),
    ] {
        // The in-sync count is 0 on every broker except a master, so only a master gets a row.
        let row = (counts.in_sync > 0).then(|| (MetricLabels::new(), count));
        page.gauges(name, help, row.into_iter().collect());
    }
}

/// Adds the metrics of TLS and access control to `page`.
fn add_security(page: &mut MetricsPage, broker: &BrokerState) {
    let tls = &broker.node.tls;
    page.counter(
        "rocketmq_tls_refused",
        "connections rejected because the TLS handshake failed, or because TLS is required and was not used",
        tls.rejected_count(),
    );
    let expiry_row = tls.expires().map(|time| (MetricLabels::new(), time));
    page.gauges(
        "rocketmq_certificate_expiry_timestamp_seconds",
        "earliest expiry time of the TLS certificates, as a Unix timestamp",
        expiry_row.into_iter().collect(),
    );

    // A broker that uses ACL account files counts denied requests in `acl`. A broker that uses
    // authentication counts them in its user table. With neither, the metric has no rows.
    let is_authentication_enabled = broker.node.settings.raw_config.authentication_enabled;
    let denials = match &broker.node.acl {
        Some(acl) => Some(&acl.denial_counters),
        None => is_authentication_enabled.then_some(&broker.metadata.users.denial_counters),
    };
    let mut denial_rows = Vec::new();
    if let Some(denials) = denials {
        for (reason, count) in [
            ("unsigned", &denials.unsigned),
            ("signature", &denials.bad_signature),
            ("permission", &denials.no_permission),
        ] {
            denial_rows.push((
                vec![("reason", reason.to_owned())],
                count.load(Ordering::Relaxed),
            ));
        }
    }
    page.counters(
        "rocketmq_broker_requests_refused",
        "requests rejected by access control",
        denial_rows,
    );

    let acl = broker.node.acl.as_ref();
    let outdated_row = acl.map(|acl| (MetricLabels::new(), i64::from(acl.is_outdated())));
    page.gauges(
        "rocketmq_broker_accounts_outdated",
        "1 while the account files cannot be loaded, so that the previously loaded accounts stay in effect",
        outdated_row.into_iter().collect(),
    );
}

/// Adds the standard process metrics to `page`. The metrics that are read from `/proc` have no
/// value on systems without `/proc`.
fn add_process(page: &mut MetricsPage, boot_timestamp: i64) {
    /// The rows of a metric without labels: one row if there is a value, and otherwise none.
    fn optional_row<V>(value: Option<V>) -> Vec<(MetricLabels, V)> {
        value
            .into_iter()
            .map(|v| (MetricLabels::new(), v))
            .collect()
    }

    page.gauge(
        "process_start_time_seconds",
        "time at which the process began to serve, as a Unix timestamp",
        boot_timestamp as f64 / 1e3,
    );

    // The second field of `statm` is the resident size, in pages.
    let statm = std::fs::read_to_string("/proc/self/statm").ok();
    let resident_pages = statm
        .as_deref()
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    page.gauges(
        "process_resident_memory_bytes",
        "resident memory",
        optional_row(resident_pages.map(|pages| pages * rustix::param::page_size() as u64)),
    );

    // The CPU time is the sum of utime and stime, which are fields 14 and 15 of `stat`. Field 2,
    // the process name in parentheses, may contain spaces. So split only the text after the closing
    // parenthesis. That text begins with field 3, so 11 fields precede utime.
    let stat = std::fs::read_to_string("/proc/self/stat").ok();
    let cpu_ticks = stat.as_deref().and_then(|text| {
        let mut fields = text.rsplit_once(')')?.1.split_ascii_whitespace().skip(11);
        Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
    });
    page.counters(
        "process_cpu_seconds",
        "CPU time",
        optional_row(
            cpu_ticks.map(|ticks| ticks as f64 / rustix::param::clock_ticks_per_second() as f64),
        ),
    );

    let open_fds = std::fs::read_dir("/proc/self/fd").ok();
    page.gauges(
        "process_open_fds",
        "open files",
        optional_row(open_fds.map(Iterator::count)),
    );
}
