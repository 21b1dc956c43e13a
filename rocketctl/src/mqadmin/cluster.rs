//! Commands for clusters.

use std::collections::BTreeMap;
use std::time::Instant;

use admin::BrokerRuntimeInfo;
use anyhow::{Result, bail};
use futures::future::join_all;
use protocol::body::ClusterInfo;
use serde_json::{Value, json};

use super::java::{self, ResultTable, TableLayout};
use super::produce::{RoundRobinProducer, filled};
use super::{CommandContext, CommandSpec, flag, repeat, value};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "clusterList",
        "Every cluster, broker and address, with its load",
        &[
            flag('m', "moreStats", "Messages of yesterday and today instead"),
            value('i', "interval", "Show it again after so many seconds"),
            value('c', "clusterName", "Only this cluster"),
        ],
        |call| Box::pin(list(call)),
    ),
    CommandSpec::action(
        "clusterRT",
        "Sends messages to every broker, again and again, and shows how long that takes",
        &[
            value('a', "amount", "Messages a round (default: 100)"),
            value('s', "size", "Bytes of each (default: 128)"),
            value('c', "cluster", "Only this cluster"),
            value('p', "print", "true: lines for a log, without a heading"),
            value(
                'm',
                "machine",
                "Where this runs, for those lines (default: noname)",
            ),
            value('i', "interval", "Seconds between two rounds (default: 10)"),
        ],
        |call| Box::pin(measure_round_trips(call)),
    ),
];

const LOAD: TableLayout = TableLayout {
    heading_format: "%-22s  %-22s  %-4s  %-22s %-16s  %16s  %30s  %-22s  %-11s  %-12s  %-8s  %-10s",
    row_format: "%-22s  %-22s  %-4s  %-22s %-16s  %16s  %30s  %-22s  %11s  %-12s  %-8s  %10s",
    columns: &[
        ("#Cluster Name", "clusterName"),
        ("#Broker Name", "brokerName"),
        ("#BID", "brokerId"),
        ("#Addr", "address"),
        ("#Version", "version"),
        ("#InTPS(LOAD)", "in"),
        ("#OutTPS(LOAD)", "out"),
        ("#Timer(Progress)", "timer"),
        ("#PCWait(ms)", "pageCacheLockTimeMills"),
        ("#Hour", "hours"),
        ("#SPACE", "diskRatio"),
        ("#ACTIVATED", "active"),
    ],
};

const TOTALS: TableLayout = TableLayout {
    heading_format: "%-16s  %-32s %14s %14s %14s %14s",
    row_format: "%-16s  %-32s %14d %14d %14d %14d",
    columns: &[
        ("#Cluster Name", "clusterName"),
        ("#Broker Name", "brokerName"),
        ("#InTotalYest", "inYesterday"),
        ("#OutTotalYest", "outYesterday"),
        ("#InTotalToday", "inToday"),
        ("#OutTotalToday", "outToday"),
    ],
};

/// A broker's response to GET_BROKER_RUNTIME_INFO (28).
struct BrokerRuntimeStats(BTreeMap<String, String>);

impl BrokerRuntimeStats {
    fn text(&self, key: &str, default: &str) -> String {
        self.0.get(key).cloned().unwrap_or(default.to_owned())
    }

    /// Returns the first number in the value of `key`, or 0 if there is none. A value can have
    /// several numbers: a rate has the averages over 10 seconds, one minute and ten minutes.
    fn number(&self, key: &str) -> f64 {
        self.0
            .get(key)
            .and_then(|v| v.split_whitespace().next())
            .and_then(|number| number.parse().ok())
            .unwrap_or(0.0)
    }

    /// A cell of a `(LOAD)` column: the rate under `tps_key`, followed by the queue size and the
    /// wait time of each thread pool in `pools`.
    fn load(&self, tps_key: &str, pools: &[&str]) -> String {
        let pool_loads: Vec<String> = pools
            .iter()
            .map(|pool| {
                let size = self.text(&format!("{pool}ThreadPoolQueueSize"), "N");
                let wait = self.text(&format!("{pool}ThreadPoolQueueHeadWaitTimeMills"), "N");
                format!("{size},{wait}ms")
            })
            .collect();
        format!("{:9.2}({})", self.number(tps_key), pool_loads.join("|"))
    }

    /// A cell of the `#Timer(Progress)` column. In it, the unit `w` stands for 10,000 messages.
    fn timer(&self) -> String {
        format!(
            "{}-{}({:.1}w, {:.1}, {:.1})",
            self.number("timerReadBehind"),
            self.number("timerOffsetBehind"),
            self.number("timerCongestNum") / 10_000.0,
            self.number("timerEnqueueTps"),
            self.number("timerDequeueTps"),
        )
    }
}

/// One broker process of a cluster: a master or a slave.
struct ClusterMember {
    cluster: String,
    broker_name: String,
    broker_id: i64,
    address: String,
}

/// Lists the masters and slaves of `selected_cluster`, or of all clusters if none is selected. The
/// members of one broker group are adjacent in the list. Fails if the selected cluster does not
/// exist.
fn list_members(info: &ClusterInfo, selected_cluster: Option<&str>) -> Result<Vec<ClusterMember>> {
    if let Some(name) = selected_cluster
        && !info.cluster_addr_table.contains_key(name)
    {
        let clusters: Vec<&str> = info.cluster_addr_table.keys().map(String::as_str).collect();
        bail!(
            "there is no cluster {name}; there is {}",
            clusters.join(", ")
        );
    }

    let mut members = Vec::new();
    for (cluster, broker_names) in &info.cluster_addr_table {
        if selected_cluster.is_some_and(|name| name != cluster.as_str()) {
            continue;
        }
        let broker_groups = broker_names
            .iter()
            .filter_map(|name| info.broker_addr_table.get(name));
        for group in broker_groups {
            members.extend(
                group
                    .broker_addrs
                    .iter()
                    .map(|(id, address)| ClusterMember {
                        cluster: cluster.clone(),
                        broker_name: group.broker_name.clone(),
                        broker_id: *id,
                        address: address.clone(),
                    }),
            );
        }
    }
    Ok(members)
}

/// `clusterList`: prints a row for each broker, with the broker's load. With `--moreStats`, the
/// rows show message totals instead. If no broker responds, the command fails after it has printed
/// the table.
async fn list(call: CommandContext) -> Result<()> {
    repeat(call.number("interval")?, async || {
        let cluster_info = call.admin.cluster_info().await?;
        let members = list_members(&cluster_info, call.get("clusterName"))?;
        let requests = members
            .iter()
            .map(|member| call.admin.broker_runtime_info(&member.address));
        let responses = join_all(requests).await;
        let no_broker_responded = !responses.is_empty() && responses.iter().all(Result::is_err);

        let shows_totals = call.has("moreStats");
        let mut listing = ResultTable::new(if shows_totals { &TOTALS } else { &LOAD });
        let now_ms = java::parse_time("now")?;
        for (member, response) in members.iter().zip(responses) {
            // A broker that does not respond still gets a row.
            let info = response.unwrap_or_else(|error| {
                eprintln!("mqadmin: {error}");
                BrokerRuntimeInfo::default()
            });
            if shows_totals {
                listing.row(totals_row(member, &info));
            } else {
                listing.row(load_row(member, info, now_ms));
            }
        }
        call.show(&listing)?;

        if no_broker_responded {
            bail!("no broker has told its load");
        }
        Ok(())
    })
    .await
}

/// A broker's row in the [`TOTALS`] table.
fn totals_row(member: &ClusterMember, info: &BrokerRuntimeInfo) -> [Value; 6] {
    [
        json!(member.cluster),
        json!(member.broker_name),
        json!(info.put_counts.yesterday.unwrap_or(0)),
        json!(info.get_counts.yesterday.unwrap_or(0)),
        json!(info.put_counts.today.unwrap_or(0)),
        json!(info.get_counts.today.unwrap_or(0)),
    ]
}

/// A broker's row in the [`LOAD`] table.
fn load_row(member: &ClusterMember, info: BrokerRuntimeInfo, now_ms: i64) -> [Value; 12] {
    let stats = BrokerRuntimeStats(info.raw_table);
    let age_ms = info.earliest_message_timestamp.map_or(0, |ms| now_ms - ms);
    [
        json!(member.cluster),
        json!(member.broker_name),
        json!(member.broker_id),
        json!(member.address),
        json!(info.version_desc.unwrap_or_default()),
        json!(stats.load("putTps", &["send"])),
        json!(stats.load("getTransferredTps", &["pull", "ack"])),
        json!(stats.timer()),
        json!(stats.text("pageCacheLockTimeMills", "")),
        json!(format!("{:.2}", age_ms as f64 / 3_600_000.0)),
        json!(format!("{:.4}", info.commit_log_disk_ratio.unwrap_or(0.0))),
        json!(info.is_acting_as_master == Some(true)),
    ]
}

/// `clusterRT`: repeatedly sends test messages to each broker group, and prints their mean
/// round-trip time. With `--print true`, each result is a `|`-separated log line instead of a table
/// row.
async fn measure_round_trips(call: CommandContext) -> Result<()> {
    const HEADING_FORMAT: &str = "%-24s  %-24s  %-4s  %-8s  %-8s";
    const ROW_FORMAT: &str = "%-24s  %-24s  %-8.2f  %-16s  %-16s";
    let message_count = call.number("amount")?.unwrap_or(100_u32);
    let message_bytes = call.number("size")?.unwrap_or(128);
    let prints_log_lines = call.parse_bool("print").unwrap_or(false);
    let machine = call.get("machine").unwrap_or("noname");

    if !prints_log_lines {
        let titles = [
            "#Cluster Name",
            "#Broker Name",
            "#RT",
            "#successCount",
            "#failCount",
        ];
        say!(
            "{}",
            java::format(HEADING_FORMAT, &titles.map(|t| json!(t)))
        );
    }

    let interval_seconds = call.number("interval")?.unwrap_or(10);
    let mut producer = RoundRobinProducer::new(call.admin.clone(), "rocketctl_clusterRT");
    repeat(Some(interval_seconds), async || {
        let info = call.admin.cluster_info().await?;
        let mut members = list_members(&info, call.get("cluster"))?;

        // Keep one member of each broker group, so that each group is measured once. The members of
        // a group are adjacent in the list.
        members.dedup_by(|a, b| a.broker_name == b.broker_name);

        for ClusterMember {
            cluster,
            broker_name,
            ..
        } in members
        {
            // Each broker group has a topic that is named after the group. Messages to that topic
            // reach only this group.
            let (mean_ms, failures) =
                time_sends(&mut producer, &broker_name, message_count, message_bytes).await;
            if prints_log_lines {
                let time = java::seconds(java::parse_time("now")?);
                say!("{time}|{machine}|{cluster}|{broker_name}|{mean_ms:.0}");
            } else {
                let cells = [
                    json!(cluster),
                    json!(broker_name),
                    json!(mean_ms),
                    json!(message_count - failures),
                    json!(failures),
                ];
                say!("{}", java::format(ROW_FORMAT, &cells));
            }
        }
        Ok(())
    })
    .await
}

/// Sends `amount` messages of `size` bytes to a topic. Returns the mean round-trip time in
/// milliseconds and the number of failures.
async fn time_sends(
    producer: &mut RoundRobinProducer,
    topic: &str,
    amount: u32,
    size: usize,
) -> (f64, u32) {
    let mut failures = 0;
    let mut total_ms = 0.0;
    for index in 0..amount {
        let started_at = Instant::now();
        if producer.send(topic, &filled(size)).await.is_err() {
            failures += 1;
        }
        // The first message is left out of the mean, because it also opens the connection.
        if index > 0 {
            total_ms += started_at.elapsed().as_secs_f64() * 1000.0;
        }
    }

    let mean_ms = total_ms / f64::from(amount.saturating_sub(1).max(1));
    (mean_ms, failures)
}
