//! GET_BROKER_RUNTIME_INFO (28): the statistics that `clusterList`, `brokerStatus` and the
//! dashboard show.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_core::node::metrics::LatencyHistogram;
use protocol::body::KVTable;
use protocol::health::HEALTH_REPORT_FIELD;
use protocol::{RemotingCommand, VERSION};
use store::StoreStats;

use super::handler::{RequestHandlerResult, ok_json};
use crate::context::BrokerContext;
use crate::health;

/// Name of the version in [`VERSION`], as tools print it.
const VERSION_DESC: &str = "V4_9_8";
/// Upstream reports the capacities of its thread pool queues. This broker has no such queues and
/// reports upstream's defaults.
const CAPACITIES: [(&str, &str); 6] = [
    ("sendThreadPoolQueueCapacity", "10000"),
    ("pullThreadPoolQueueCapacity", "100000"),
    ("litePullThreadPoolQueueCapacity", "100000"),
    ("queryThreadPoolQueueCapacity", "20000"),
    ("ackThreadPoolQueueCapacity", "100000"),
    ("EndTransactionThreadPoolQueueCapacity", "100000"),
];
/// The keys of statistics for upstream components that this broker does not have. Tools expect
/// these keys, so each is reported with the value 0.
const ZEROS: [&str; 15] = [
    "dispatchMaxBuffer",
    "pageCacheLockTimeMills",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "litePullThreadPoolQueueSize",
    "litePullThreadPoolQueueHeadWaitTimeMills",
    "queryThreadPoolQueueSize",
    "queryThreadPoolQueueHeadWaitTimeMills",
    "ackThreadPoolQueueSize",
    "ackThreadPoolQueueHeadWaitTimeMills",
    "EndTransactionQueueSize",
    "timerCongestNum",
    "sendThreadPoolQueueSize",
    "pullThreadPoolQueueSize",
    "startAcceptSendRequestTimeStamp",
];
/// Upstream's value when it has no pool of transient buffers.
const NO_TRANSIENT_POOL: &str = "2147483647";

pub(crate) fn get_broker_runtime_info(
    context: &Arc<BrokerContext>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let report = serde_json::json!(health::report(context)).to_string();
    let table = collect_statistics(context);
    Ok(ok_json(&KVTable { table })?.with_ext(HEALTH_REPORT_FIELD, report))
}

/// The statistics, by the keys that tools read.
#[derive(Default)]
struct RuntimeTable(BTreeMap<String, String>);

impl RuntimeTable {
    fn put(&mut self, key: &str, value: impl ToString) {
        self.0.insert(key.to_owned(), value.to_string());
    }
}

/// Collects the statistics that the broker returns for `GET_BROKER_RUNTIME_INFO`.
fn collect_statistics(context: &BrokerContext) -> BTreeMap<String, String> {
    let broker = &context.state;
    let store_stats = broker.store.stats();
    let mut table = RuntimeTable::default();

    // Tools expect some keys about parts of the upstream broker that this broker does not have.
    // Report fixed values for those keys.
    for key in ZEROS {
        table.put(key, "0");
    }
    for (key, capacity) in CAPACITIES {
        table.put(key, capacity);
    }

    let (lag_seconds, lag_messages) = broker.timers.delivery_lag();
    table.put("timerReadBehind", lag_seconds);
    table.put("timerOffsetBehind", lag_messages);
    table.put("timerEnqueueTps", "0.0");
    table.put("timerDequeueTps", "0.0");

    table.put("bootTimestamp", store_stats.boot_timestamp);
    add_broker_status(&mut table, context);
    add_traffic(&mut table, broker);
    add_storage(&mut table, broker, &store_stats);

    // For each delay level, report the offset up to which its messages have been delivered, and the
    // end offset of its queue.
    for (level, delivered_offset, max_offset) in broker.schedule.progress() {
        table.put(
            &format!("scheduleMessageOffset_{level}"),
            format!("{delivered_offset},{max_offset}"),
        );
    }
    table.0
}

/// Adds the broker's uptime, version, role, readiness and open transactions.
fn add_broker_status(table: &mut RuntimeTable, context: &BrokerContext) {
    let broker = &context.state;
    let now = broker.node.clock.monotonic();
    table.put(
        "runtime",
        runtime_text(now.saturating_sub(broker.node.booted_at)),
    );

    // These keys name the upstream release whose features this broker serves.
    table.put("brokerVersion", VERSION);
    table.put("brokerVersionDesc", VERSION_DESC);

    // Upstream does not have the keys `podName` and `rocketClusterVersion`.
    if let Some(pod) = broker_core::node::settings::own_pod() {
        table.put("podName", pod);
    }
    table.put("rocketClusterVersion", env!("CARGO_PKG_VERSION"));

    let is_active = broker.node.is_master() || broker.acting_master.is_acting();
    table.put("brokerActive", is_active);

    // Upstream does not have the key `notReady`. Its value is the reason that `/readyz` gives, for
    // tools that cannot reach the HTTP port.
    if let Err(reason) = context.ready() {
        table.put("notReady", reason);
    }

    if let Some(group) = context.dledger.get() {
        for (key, text) in group.runtime_rows() {
            table.put(key, text);
        }
    }

    // Upstream does not have the key `openTransactions`. Tools cannot compute this number
    // themselves, because the offsets of the half-message topic give only an upper bound.
    let half_topic_end_offset = broker.store.max_offset(TRANS_HALF_TOPIC, 0);
    table.put(
        "openTransactions",
        broker.half_messages.count(half_topic_end_offset),
    );
}

/// Adds the rates, totals and latencies of storing and reading messages.
fn add_traffic(table: &mut RuntimeTable, broker: &BrokerState) {
    let stats = &broker.node.stats;
    table.put("putTps", stats.put_tps());
    table.put("getFoundTps", stats.get_found_tps());
    table.put("getMissTps", stats.get_miss_tps());
    table.put("getTotalTps", stats.get_total_tps());
    // 5.x tools read the first spelling; 4.9 tools read the second and fail without it.
    table.put("getTransferredTps", stats.get_transferred_tps());
    table.put("getTransferedTps", stats.get_transferred_tps());

    let put_count = stats.put_total();
    let put_bytes = stats.put_size_total();
    let average_size = if put_count > 0 {
        put_bytes as f64 / put_count as f64
    } else {
        0.0
    };
    table.put("putMessageTimesTotal", put_count);
    table.put("putMessageSizeTotal", put_bytes);
    table.put("putMessageAverageSize", format!("{average_size:?}"));

    let failures_by_status = broker.node.metrics.failed_sends.by_status();
    let failure_count: u64 = failures_by_status.map(|(_, count)| count).sum();
    table.put("putMessageFailedTimes", failure_count);

    let latency = &broker.node.metrics.put_latency;
    table.put("putMessageEntireTimeMax", latency.max_ms());
    table.put("putMessageDistributeTime", put_time_distribution(latency));
    table.put("putLatency99", format!("{:.2}", latency.quantile_ms(0.99)));
    table.put(
        "putLatency999",
        format!("{:.2}", latency.quantile_ms(0.999)),
    );
    table.put("getMessageEntireTimeMax", stats.get_time_max_ms());

    // Report the message totals at three times: at the start of yesterday, at the start of today,
    // and now. Tools subtract these totals to get the traffic of yesterday and of today.
    let totals = stats.midnight_totals();
    table.put(
        "msgPutTotalYesterdayMorning",
        totals.put_total_yesterday_morning,
    );
    table.put("msgPutTotalTodayMorning", totals.put_total_today_morning);
    table.put("msgPutTotalTodayNow", put_count);
    table.put(
        "msgGetTotalYesterdayMorning",
        totals.get_total_yesterday_morning,
    );
    table.put("msgGetTotalTodayMorning", totals.get_total_today_morning);
    table.put("msgGetTotalTodayNow", stats.get_total());
}

/// Adds the disk usage, the range of the commit log, and the store's backlogs.
fn add_storage(table: &mut RuntimeTable, broker: &BrokerState, store_stats: &StoreStats) {
    let commit_log_dir = broker.node.settings.commit_log_dir();
    let commit_log_ratio = format!("{:.2}", store_stats.commit_log_disk_ratio);
    table.put(
        &format!("commitLogDiskRatio_{}", commit_log_dir.display()),
        commit_log_ratio.as_str(),
    );
    table.put("commitLogDiskRatio", commit_log_ratio);
    table.put(
        "consumeQueueDiskRatio",
        format!("{:.2}", store_stats.consume_queue_disk_ratio),
    );

    let total_space = byte_text(store_stats.disk_total_bytes);
    let free_space = byte_text(store_stats.disk_free_bytes);
    table.put(
        "commitLogDirCapacity",
        format!("Total : {total_space}, Free : {free_space}."),
    );

    let min_offset = broker.store.min_phy_offset();
    let max_offset = broker.store.confirm_offset();

    // An empty log is reported with the minimum offset -1.
    if max_offset == 0 {
        table.put("commitLogMinOffset", "-1");
    } else {
        table.put("commitLogMinOffset", min_offset);
    }
    table.put("commitLogMaxOffset", max_offset);

    // If the log cannot be read, omit `earliestMessageTimeStamp` instead of failing the request.
    // The other statistics are needed most when the disk is failing.
    if let Ok(time) = broker.store.earliest_message_time() {
        table.put("earliestMessageTimeStamp", time);
    }

    table.put("dispatchBehindBytes", store_stats.dispatch_behind_bytes);
    table.put("remainTransientStoreBufferNumbs", NO_TRANSIENT_POOL);
    table.put("remainHowManyDataToCommit", byte_text(0));
    table.put(
        "remainHowManyDataToFlush",
        byte_text(store_stats.unflushed_bytes),
    );
}

/// Upstream's histogram buckets for the duration of a put (`PUT_MESSAGE_ENTIRE_TIME_MAX_DESC`),
/// each with its upper limit in microseconds. Upstream measures whole milliseconds, so its first
/// bucket means "below 1 ms".
const PUT_TIME_CLASSES: [(&str, u64); 13] = [
    ("[<=0ms]", 1_000),
    ("[0~10ms]", 10_000),
    ("[10~50ms]", 50_000),
    ("[50~100ms]", 100_000),
    ("[100~200ms]", 200_000),
    ("[200~500ms]", 500_000),
    ("[500ms~1s]", 1_000_000),
    ("[1~2s]", 2_000_000),
    ("[2~3s]", 3_000_000),
    ("[3~4s]", 4_000_000),
    ("[4~5s]", 5_000_000),
    ("[5~10s]", 10_000_000),
    ("[10s~]", u64::MAX),
];

fn put_time_distribution(latency: &LatencyHistogram) -> String {
    let mut out = String::new();
    let mut from = 0;
    for (name, to) in PUT_TIME_CLASSES {
        let _ = write!(out, "{name}:{} ", latency.count_between(from, to));
        from = to;
    }
    out
}

/// Formats an uptime as `[ 0 days, 1 hours, 2 minutes, 3 seconds ]`.
fn runtime_text(time: Duration) -> String {
    let seconds = time.as_secs();
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    format!(
        "[ {days} days, {hours} hours, {minutes} minutes, {} seconds ]",
        seconds % 60
    )
}

/// Formats a size as `0 B` or `252.0 GiB` (upstream `UtilAll.humanReadableByteCount` with binary
/// units).
fn byte_text(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1} {}", UNITS[unit])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn put_times_fall_into_their_classes() {
        let latency = LatencyHistogram::default();
        for _ in 0..98 {
            latency.record(Duration::from_micros(300));
        }
        latency.record(Duration::from_millis(7));
        latency.record(Duration::from_secs(20));
        let text = put_time_distribution(&latency);
        assert!(
            text.starts_with("[<=0ms]:98 [0~10ms]:1 [10~50ms]:0 "),
            "{text}"
        );
        assert!(text.ends_with("[10s~]:1 "), "{text}");
        assert_eq!(
            (latency.quantile_ms(0.99), latency.max_ms()),
            (10.0, 20_000)
        );
    }

    #[test]
    fn uptime_and_sizes_are_formatted_as_upstream_does() {
        assert_eq!(
            runtime_text(Duration::from_millis(167_400)),
            "[ 0 days, 0 hours, 2 minutes, 47 seconds ]"
        );
        assert_eq!(
            runtime_text(Duration::from_secs(90_061)),
            "[ 1 days, 1 hours, 1 minutes, 1 seconds ]"
        );
        assert_eq!(byte_text(0), "0 B");
        assert_eq!(byte_text(252 << 30), "252.0 GiB");
        assert_eq!(byte_text(1536), "1.5 KiB");
    }
}
