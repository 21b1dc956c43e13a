//! The response to `GET_BROKER_RUNTIME_INFO`, in which all values are text.

use std::collections::BTreeMap;
use std::str::FromStr;

use protocol::health::BrokerHealthReport;

/// The state and the statistics of a broker. A field is `None` if the broker does not report it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BrokerRuntimeInfo {
    /// The Apache RocketMQ version that the broker runs or is compatible with, such as `V4_9_8`.
    pub version_desc: Option<String>,
    /// The version of RocketCluster; `None` for a broker of Apache RocketMQ.
    pub rocket_cluster_version: Option<String>,
    /// Why the broker is not ready. Only our brokers report it.
    pub not_ready_reason: Option<String>,
    /// Whether the broker is a master or acts as one.
    pub is_acting_as_master: Option<bool>,
    /// When the broker started, in milliseconds since the epoch.
    pub boot_timestamp: Option<i64>,
    /// Stored messages per second, over the last ten seconds.
    pub put_tps: Option<f64>,
    /// Delivered messages per second, over the last ten seconds.
    pub get_tps: Option<f64>,
    /// The first offset of the CommitLog; −1 if it is empty.
    pub commit_log_min_offset: Option<i64>,
    /// The end of the CommitLog.
    pub commit_log_max_offset: Option<i64>,
    /// The used part of the CommitLog's disk, from 0 to 1.
    pub commit_log_disk_ratio: Option<f64>,
    /// When the oldest message was stored, in milliseconds since the epoch; −1 if there is no
    /// message.
    pub earliest_message_timestamp: Option<i64>,
    /// The number of transactions that are neither committed nor rolled back. Only our brokers
    /// report it.
    pub open_transactions: Option<i64>,
    /// Stored messages.
    pub put_counts: DailyMessageCounts,
    /// Delivered messages.
    pub get_counts: DailyMessageCounts,
    /// The broker's health report. Apache's brokers do not send one.
    pub health: Option<BrokerHealthReport>,
    /// The whole response, for tools that print it.
    pub raw_table: BTreeMap<String, String>,
}

/// Message counts per day. The counts restart at 0 when the broker starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DailyMessageCounts {
    /// The number of messages between the last two midnights.
    pub yesterday: Option<i64>,
    /// The number of messages since midnight.
    pub today: Option<i64>,
}

impl BrokerRuntimeInfo {
    /// The name of the broker's pod, with control characters escaped. Apache's brokers do not
    /// report it.
    pub fn pod_name(&self) -> Option<String> {
        let pod = self.raw_table.get("podName")?;
        Some(pod.escape_debug().to_string())
    }

    /// The product and its version, such as `RocketCluster 0.1.0` or `RocketMQ 5.3.3`.
    pub fn product_version(&self) -> Option<String> {
        if let Some(version) = &self.rocket_cluster_version {
            return Some(format!("RocketCluster {version}"));
        }
        let version = self.version_desc.as_ref()?.trim_start_matches('V');
        Some(format!("RocketMQ {}", version.replace('_', ".")))
    }
}

/// Parses the first word of the value for `key`. For a rate, that word is the average over ten
/// seconds. It is followed by the averages over one minute and ten minutes.
fn parse<T: FromStr>(raw: &BTreeMap<String, String>, key: &str) -> Option<T> {
    raw.get(key)?.split_whitespace().next()?.parse().ok()
}

impl From<BTreeMap<String, String>> for BrokerRuntimeInfo {
    /// Parses the table of runtime values that a broker reports. A missing or malformed value
    /// becomes `None`.
    fn from(raw: BTreeMap<String, String>) -> Self {
        let text = |key: &str| raw.get(key).cloned();

        // The broker reports running totals at three moments, under keys such as
        // `msgPutTotalTodayMorning`. The count of a day is the difference between the totals at two
        // moments. `operation` is `Put` or `Get`.
        let daily_counts = |operation: &str| {
            let total_at =
                |moment: &str| parse::<i64>(&raw, &format!("msg{operation}Total{moment}"));
            let count_between = |from, to| total_at(to)?.checked_sub(total_at(from)?);
            DailyMessageCounts {
                yesterday: count_between("YesterdayMorning", "TodayMorning"),
                today: count_between("TodayMorning", "TodayNow"),
            }
        };

        Self {
            version_desc: text("brokerVersionDesc"),
            rocket_cluster_version: text("rocketClusterVersion"),
            not_ready_reason: text("notReady"),
            is_acting_as_master: parse(&raw, "brokerActive"),
            boot_timestamp: parse(&raw, "bootTimestamp"),
            put_tps: parse(&raw, "putTps"),
            get_tps: parse(&raw, "getTransferredTps"),
            commit_log_min_offset: parse(&raw, "commitLogMinOffset"),
            commit_log_max_offset: parse(&raw, "commitLogMaxOffset"),
            commit_log_disk_ratio: parse(&raw, "commitLogDiskRatio"),
            earliest_message_timestamp: parse(&raw, "earliestMessageTimeStamp"),
            open_transactions: parse(&raw, "openTransactions"),
            put_counts: daily_counts("Put"),
            get_counts: daily_counts("Get"),
            health: None,
            raw_table: raw,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_and_missing_ones_are_not_zero() {
        let pairs = [
            ("brokerVersionDesc", "V5_3_3"),
            ("putTps", "12.5 3 1"),
            ("msgPutTotalTodayMorning", "3"),
            ("msgPutTotalTodayNow", "10"),
        ];
        let mut raw = BTreeMap::from(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let info = BrokerRuntimeInfo::from(raw.clone());
        assert_eq!((info.put_tps, info.get_tps), (Some(12.5), None));
        assert_eq!(
            (info.put_counts.yesterday, info.put_counts.today),
            (None, Some(7))
        );
        assert_eq!(info.product_version().unwrap(), "RocketMQ 5.3.3");
        raw.insert("rocketClusterVersion".to_owned(), "1.2.3".to_owned());
        let ours = BrokerRuntimeInfo::from(raw);
        assert_eq!(ours.product_version().unwrap(), "RocketCluster 1.2.3");
    }
}
