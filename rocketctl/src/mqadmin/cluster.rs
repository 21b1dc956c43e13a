//! Commands for clusters.

use std::collections::BTreeMap;
use std::time::Instant;

use admin::BrokerRuntimeInfo;
use anyhow::{Result, bail};
use futures::future::join_all;
use protocol::body::ClusterInfo;
use serde_json::json;

use super::java::{self, MqadminTable, MqadminTableLayout};
use super::produce::{MqadminProducer, filled};
use super::{MqadminCommand, MqadminCommandContext, flag, repeat, value};

pub(super) const COMMANDS: &[MqadminCommand] = &[
    MqadminCommand::query(
        "clusterList",
        "Every cluster, broker and address, with its load",
        &[
            flag('m', "moreStats", "Messages of yesterday and today instead"),
            value('i', "interval", "Show it again after so many seconds"),
            value('c', "clusterName", "Only this cluster"),
        ],
        |call| Box::pin(list(call)),
    ),
    MqadminCommand::action(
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
        |call| Box::pin(round_trips(call)),
    ),
];

const LOAD: MqadminTableLayout = MqadminTableLayout {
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

const TOTALS: MqadminTableLayout = MqadminTableLayout {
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

/// The response of a broker to request 28.
struct BrokerRuntimeStats(BTreeMap<String, String>);

impl BrokerRuntimeStats {
    fn text(&self, key: &str, otherwise: &str) -> String {
        self.0.get(key).cloned().unwrap_or(otherwise.to_owned())
    }

    /// The first number of a value. Rates have three: for 10 seconds, one minute and ten minutes.
    fn number(&self, key: &str) -> f64 {
        self.0
            .get(key)
            .and_then(|v| v.split_whitespace().next())
            .and_then(|number| number.parse().ok())
            .unwrap_or(0.0)
    }

    fn load(&self, tps: &str, pools: &[&str]) -> String {
        let pools: Vec<String> = pools
            .iter()
            .map(|pool| {
                let size = self.text(&format!("{pool}ThreadPoolQueueSize"), "N");
                let wait = self.text(&format!("{pool}ThreadPoolQueueHeadWaitTimeMills"), "N");
                format!("{size},{wait}ms")
            })
            .collect();
        format!("{:9.2}({})", self.number(tps), pools.join("|"))
    }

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

/// Cluster, broker name, id and address of every broker of one cluster, or of all.
fn members(info: &ClusterInfo, only: Option<&str>) -> Result<Vec<(String, String, i64, String)>> {
    if let Some(name) = only
        && !info.cluster_addr_table.contains_key(name)
    {
        let known: Vec<&str> = info.cluster_addr_table.keys().map(String::as_str).collect();
        bail!("there is no cluster {name}; there is {}", known.join(", "));
    }
    let mut members = Vec::new();
    for (cluster, names) in &info.cluster_addr_table {
        for data in names
            .iter()
            .filter_map(|name| info.broker_addr_table.get(name))
        {
            if only.is_none_or(|only| only == cluster) {
                members.extend(data.broker_addrs.iter().map(|(id, address)| {
                    (
                        cluster.clone(),
                        data.broker_name.clone(),
                        *id,
                        address.clone(),
                    )
                }));
            }
        }
    }
    Ok(members)
}

async fn list(call: MqadminCommandContext) -> Result<()> {
    repeat(call.number("interval")?, async || {
        let info = call.admin.cluster_info().await?;
        let members = members(&info, call.get("clusterName"))?;
        let asked = members
            .iter()
            .map(|(.., address)| call.admin.broker_runtime_info(address));
        let responses = join_all(asked).await;
        let nobody_answered = !responses.is_empty() && responses.iter().all(Result::is_err);
        let more = call.has("moreStats");
        let mut listing = MqadminTable::new(if more { &TOTALS } else { &LOAD });
        let now = java::parse_time("now")?;
        for ((cluster, name, id, address), response) in members.into_iter().zip(responses) {
            let info = response.unwrap_or_else(|error| {
                eprintln!("mqadmin: {error}");
                BrokerRuntimeInfo::default()
            });
            if more {
                listing.row([
                    json!(cluster),
                    json!(name),
                    json!(info.put_counts.yesterday.unwrap_or(0)),
                    json!(info.get_counts.yesterday.unwrap_or(0)),
                    json!(info.put_counts.today.unwrap_or(0)),
                    json!(info.get_counts.today.unwrap_or(0)),
                ]);
                continue;
            }
            let stats = BrokerRuntimeStats(info.raw_table);
            let age_ms = info.earliest_message_timestamp.map_or(0, |at| now - at);
            listing.row([
                json!(cluster),
                json!(name),
                json!(id),
                json!(address),
                json!(info.version_desc.unwrap_or_default()),
                json!(stats.load("putTps", &["send"])),
                json!(stats.load("getTransferredTps", &["pull", "ack"])),
                json!(stats.timer()),
                json!(stats.text("pageCacheLockTimeMills", "")),
                json!(format!("{:.2}", age_ms as f64 / 3_600_000.0)),
                json!(format!("{:.4}", info.commit_log_disk_ratio.unwrap_or(0.0))),
                json!(info.is_acting_as_master == Some(true)),
            ]);
        }
        call.show(&listing)?;
        if nobody_answered {
            bail!("no broker has told its load")
        } else {
            Ok(())
        }
    })
    .await
}

async fn round_trips(call: MqadminCommandContext) -> Result<()> {
    let amount = call.number("amount")?.unwrap_or(100_u32);
    let size = call.number("size")?.unwrap_or(128);
    let log = call.parse_bool("print").unwrap_or(false);
    let room = call.get("machine").unwrap_or("noname");
    if !log {
        let titles = [
            "#Cluster Name",
            "#Broker Name",
            "#RT",
            "#successCount",
            "#failCount",
        ];
        say!(
            "{}",
            java::format("%-24s  %-24s  %-4s  %-8s  %-8s", &titles.map(|t| json!(t)))
        );
    }
    let every = call.number("interval")?.unwrap_or(10);
    let mut producer = MqadminProducer::new(call.admin.clone(), "rocketctl_clusterRT");
    repeat(Some(every), async || {
        let info = call.admin.cluster_info().await?;
        let mut members = members(&info, call.get("cluster"))?;
        members.dedup_by(|a, b| a.1 == b.1);
        for (cluster, name, ..) in members {
            let mut failed = 0;
            let mut spent = 0.0;
            for number in 0..amount {
                let began = Instant::now();
                // Every broker has a topic with the same name as the broker.
                failed += u32::from(producer.send(&name, &filled(size)).await.is_err());
                // The time of the first message includes opening the connection.
                spent += if number == 0 {
                    0.0
                } else {
                    began.elapsed().as_secs_f64() * 1000.0
                };
            }
            let mean = spent / f64::from(amount.saturating_sub(1).max(1));
            if log {
                let at = java::seconds(java::parse_time("now")?);
                say!("{at}|{room}|{cluster}|{name}|{mean:.0}");
            } else {
                let cells = [
                    json!(cluster),
                    json!(name),
                    json!(mean),
                    json!(amount - failed),
                    json!(failed),
                ];
                say!(
                    "{}",
                    java::format("%-24s  %-24s  %-8.2f  %-16s  %-16s", &cells)
                );
            }
        }
        Ok(())
    })
    .await
}
