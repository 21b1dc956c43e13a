//! GET_BROKER_RUNTIME_INFO (28): the statistics that `clusterList`, `brokerStatus` and the
//! dashboard show.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_core::node::metrics::LatencyHistogram;
use protocol::body::KVTable;
use protocol::health::HEALTH_REPORT_FIELD;
use protocol::{RemotingCommand, VERSION};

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
/// Statistics of upstream parts that this broker does not have. Tools expect the keys, so they are
/// reported as 0.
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
    let table = table(context);
    Ok(ok_json(&KVTable { table })?.with_ext(HEALTH_REPORT_FIELD, report))
}

fn table(context: &BrokerContext) -> BTreeMap<String, String> {
    let broker = &context.state;
    let mut table = BTreeMap::new();
    let mut put = |key: &str, value: String| {
        table.insert(key.to_owned(), value);
    };
    let stats = &broker.node.stats;
    let store = &broker.store;
    let store_stats = broker.store.stats();
    for key in ZEROS {
        put(key, "0".to_owned());
    }
    for (key, capacity) in CAPACITIES {
        put(key, capacity.to_owned());
    }
    let (seconds, messages) = broker.timers.delivery_lag();
    put("timerReadBehind", seconds.to_string());
    put("timerOffsetBehind", messages.to_string());
    put("timerEnqueueTps", "0.0".to_owned());
    put("timerDequeueTps", "0.0".to_owned());

    put("bootTimestamp", store_stats.boot_timestamp.to_string());
    put(
        "runtime",
        runtime_text(
            broker
                .node
                .clock
                .monotonic()
                .saturating_sub(broker.node.booted_at),
        ),
    );
    put("brokerVersion", VERSION.to_string());
    put("brokerVersionDesc", VERSION_DESC.to_owned());
    if let Some(pod) = broker_core::node::settings::own_pod() {
        put("podName", pod);
    }
    // Our own key. The two above name the upstream release whose features are served.
    put("rocketClusterVersion", env!("CARGO_PKG_VERSION").to_owned());
    let is_active = broker.node.is_master() || broker.acting_master.is_acting();
    put("brokerActive", is_active.to_string());

    // Our own key: the text of `/readyz`, for tools that cannot reach the HTTP port.
    if let Err(reason) = context.ready() {
        put("notReady", reason.to_string());
    }
    if let Some(group) = context.dledger.get() {
        for (key, text) in group.runtime_rows() {
            put(key, text);
        }
    }

    // Our own key. The offsets of the half topic give only an upper bound.
    let half_end = store.max_offset(TRANS_HALF_TOPIC, 0);
    put(
        "openTransactions",
        broker.half_messages.count(half_end).to_string(),
    );

    put("putTps", stats.put_tps().to_string());
    put("getFoundTps", stats.get_found_tps().to_string());
    put("getMissTps", stats.get_miss_tps().to_string());
    put("getTotalTps", stats.get_total_tps().to_string());
    // 5.x tools read the first spelling; 4.9 tools read the second and fail without it.
    put("getTransferredTps", stats.get_transferred_tps().to_string());
    put("getTransferedTps", stats.get_transferred_tps().to_string());

    let times = stats.put_total();
    let bytes = stats.put_size_total();
    put("putMessageTimesTotal", times.to_string());
    put("putMessageSizeTotal", bytes.to_string());
    put(
        "putMessageAverageSize",
        format!(
            "{:?}",
            if times > 0 {
                bytes as f64 / times as f64
            } else {
                0.0
            }
        ),
    );
    let failed_sends = broker.node.metrics.failed_sends.by_status();
    let failed_sends: u64 = failed_sends.map(|(_, count)| count).sum();
    put("putMessageFailedTimes", failed_sends.to_string());
    let latency = &broker.node.metrics.put_latency;
    put("putMessageEntireTimeMax", latency.max_ms().to_string());
    put("putMessageDistributeTime", put_time_distribution(latency));
    put("putLatency99", format!("{:.2}", latency.quantile_ms(0.99)));
    put(
        "putLatency999",
        format!("{:.2}", latency.quantile_ms(0.999)),
    );
    put(
        "getMessageEntireTimeMax",
        stats.get_time_max_ms().to_string(),
    );

    let midnight_totals = stats.midnight_totals();
    put(
        "msgPutTotalYesterdayMorning",
        midnight_totals.put_total_yesterday_morning.to_string(),
    );
    put(
        "msgPutTotalTodayMorning",
        midnight_totals.put_total_today_morning.to_string(),
    );
    put("msgPutTotalTodayNow", times.to_string());
    put(
        "msgGetTotalYesterdayMorning",
        midnight_totals.get_total_yesterday_morning.to_string(),
    );
    put(
        "msgGetTotalTodayMorning",
        midnight_totals.get_total_today_morning.to_string(),
    );
    put("msgGetTotalTodayNow", stats.get_total().to_string());

    let commit_log_ratio = format!("{:.2}", store_stats.commit_log_disk_ratio);
    put(
        &format!(
            "commitLogDiskRatio_{}",
            broker.node.settings.commit_log_dir().display()
        ),
        commit_log_ratio.clone(),
    );
    put("commitLogDiskRatio", commit_log_ratio);
    put(
        "consumeQueueDiskRatio",
        format!("{:.2}", store_stats.consume_queue_disk_ratio),
    );
    put(
        "commitLogDirCapacity",
        format!(
            "Total : {}, Free : {}.",
            byte_text(store_stats.disk_total_bytes),
            byte_text(store_stats.disk_free_bytes)
        ),
    );
    let min = store.min_phy_offset();
    let max = store.confirm_offset();
    put(
        "commitLogMinOffset",
        if max == 0 {
            "-1".to_owned()
        } else {
            min.to_string()
        },
    );
    put("commitLogMaxOffset", max.to_string());
    // The other figures matter most when the disk fails, so only this one is left out.
    if let Ok(time) = store.earliest_message_time() {
        put("earliestMessageTimeStamp", time.to_string());
    }
    put(
        "dispatchBehindBytes",
        store_stats.dispatch_behind_bytes.to_string(),
    );
    put(
        "remainTransientStoreBufferNumbs",
        NO_TRANSIENT_POOL.to_owned(),
    );
    put("remainHowManyDataToCommit", byte_text(0));
    put(
        "remainHowManyDataToFlush",
        byte_text(store_stats.unflushed_bytes),
    );

    for (level, delivered, max) in broker.schedule.progress() {
        put(
            &format!("scheduleMessageOffset_{level}"),
            format!("{delivered},{max}"),
        );
    }
    table
}

/// Upstream's classes for the duration of a put, with their upper limits in microseconds
/// (`PUT_MESSAGE_ENTIRE_TIME_MAX_DESC`). Upstream measures in milliseconds, so its first class is
/// "below one".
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

/// `[ 0 days, 1 hours, 2 minutes, 3 seconds ]`.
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

/// `0 B`, `252.0 GiB` (upstream `UtilAll.humanReadableByteCount` with binary units).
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
    fn texts_as_upstream_writes_them() {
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
