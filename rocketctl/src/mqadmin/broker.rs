//! Commands for brokers: statistics, configuration, replication and clean-up.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::consumer_lag;
use anyhow::{Result, bail};
use protocol::body::HARuntimeInfo;
use protocol::constants::MASTER_ID;
use protocol::{RemotingCommand, request_code};
use serde_json::{Value, json};

use super::java::{self, ResultTable, TableLayout};
use super::topic::{groups_of, is_retry_or_dlq};
use super::{BROKER, CLUSTER, CommandContext, CommandSpec, flag, repeat, required, value};

const ANY_CLUSTER: super::OptionSpec = value(
    'c',
    "cluster",
    "Every master of this cluster (default: of all)",
);

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "brokerStatus",
        "What a broker counts and measures",
        &[
            BROKER,
            value('c', "clusterName", "Every broker of this cluster"),
        ],
        |call| Box::pin(show_status(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::query(
        "getBrokerConfig",
        "The configuration that a broker runs with",
        &[
            BROKER,
            value('c', "clusterName", "Every broker of this cluster"),
        ],
        |call| Box::pin(show_config(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "updateBrokerConfig",
        "Changes a key of a broker while it runs",
        &[
            BROKER,
            CLUSTER,
            value('a', "updateAllBroker", "With -c: slaves, too"),
            required('k', "key", "Key"),
            required('v', "value", "Its value"),
        ],
        |call| Box::pin(update(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "cleanExpiredCQ",
        "Deletes queue files whose messages are gone",
        &[BROKER, ANY_CLUSTER],
        |call| Box::pin(clean(call, CleanupTarget::ConsumeQueues)),
    ),
    CommandSpec::action(
        "cleanUnusedTopic",
        "Deletes queue files of topics that are gone",
        &[BROKER, ANY_CLUSTER],
        |call| Box::pin(clean(call, CleanupTarget::Topics)),
    ),
    CommandSpec::action(
        "deleteExpiredCommitLog",
        "Deletes log files that are older than they have to be, now",
        &[BROKER, ANY_CLUSTER],
        |call| Box::pin(clean(call, CleanupTarget::CommitLog)),
    ),
    CommandSpec::query(
        "brokerConsumeStats",
        "How far every consumer group of a broker has come",
        &[
            required('b', "brokerAddr", "Broker address, host:port"),
            value(
                't',
                "timeoutMillis",
                "Longest wait for the answer (default: 50000)",
            ),
            value('l', "level", "Only queues that are so many messages behind"),
            value('o', "order", "true: only ordered topics"),
        ],
        |call| Box::pin(show_consume_stats(call)),
    ),
    CommandSpec::query(
        "statsAll",
        "Messages in and out of every topic",
        &[
            flag('a', "activeTopic", "Only topics with messages of today"),
            value('t', "topic", "Only this topic"),
        ],
        |call| Box::pin(show_topic_stats(call)),
    ),
    CommandSpec::query(
        "haStatus",
        "How far the slaves of a master are",
        &[
            BROKER,
            CLUSTER,
            value('i', "interval", "Show it again after so many seconds"),
        ],
        |call| Box::pin(show_replication(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::query(
        "getColdDataFlowCtrInfo",
        "How much each group reads from the old part of the log, and how much it may",
        &[BROKER, CLUSTER],
        |call| Box::pin(show_cold_reads(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "updateColdDataFlowCtrGroupConfig",
        "Sets how much a group may read from the old part of the log",
        &[
            BROKER,
            CLUSTER,
            required('g', "consumerGroup", "Group"),
            required('v', "threshold", "Bytes in 5 s"),
        ],
        |call| Box::pin(set_cold_reads(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "removeColdDataFlowCtrGroupConfig",
        "Gives a group the common limit again",
        &[BROKER, CLUSTER, required('g', "consumerGroup", "Group")],
        |call| Box::pin(remove_cold_reads(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "setCommitLogReadAheadMode",
        "Whether the system reads ahead in log files",
        &[
            BROKER,
            CLUSTER,
            required('m', "commitLogReadAheadMode", "0: it does; 1: it does not"),
        ],
        |call| Box::pin(set_read_ahead(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
];

/// The replica groups of a cluster: for each, the address of its master (if it has one) and the
/// addresses of its slaves.
async fn replica_groups(
    call: &CommandContext,
    cluster: &str,
) -> Result<Vec<(Option<String>, Vec<String>)>> {
    // The result is not needed. This call only makes the command fail if the cluster does not
    // exist.
    call.admin.masters(Some(cluster)).await?;

    let info = call.admin.cluster_info().await?;
    let brokers = info
        .broker_addr_table
        .into_values()
        .filter(|broker| broker.cluster == cluster);
    Ok(brokers
        .map(|mut broker| {
            let master = broker.broker_addrs.remove(&MASTER_ID);
            (master, broker.broker_addrs.into_values().collect())
        })
        .collect())
}

async fn show_status(call: CommandContext) -> Result<()> {
    let mut stats_by_broker = BTreeMap::new();
    if let Some(address) = call.get("brokerAddr") {
        stats_by_broker.insert(
            address.to_owned(),
            call.admin.broker_runtime_info(address).await?.raw_table,
        );
    } else {
        for (master, slaves) in replica_groups(&call, call.require("clusterName")).await? {
            for address in master.into_iter().chain(slaves) {
                let stats = call.admin.broker_runtime_info(&address).await?.raw_table;
                stats_by_broker.insert(address, stats);
            }
        }
    }

    call.output.show(&stats_by_broker, || {
        for (address, stats) in &stats_by_broker {
            for (key, value) in stats {
                match call.get("brokerAddr") {
                    Some(_) => say!("{key:<32}: {value}"),
                    None => say!("{address:<24} {key:<32}: {value}"),
                }
            }
        }
    })
}

/// The brokers that `--brokerAddr` or `--clusterName` selects, as (title, address). The title is
/// the heading that Apache's tool prints for the broker.
async fn titled_brokers(call: &CommandContext) -> Result<Vec<(String, String)>> {
    if let Some(address) = call.get("brokerAddr") {
        return Ok(vec![(address.to_owned(), address.to_owned())]);
    }

    let mut brokers = Vec::new();
    for (master, slaves) in replica_groups(call, call.require("clusterName")).await? {
        if let Some(address) = &master {
            brokers.push((format!("Master: {address}"), address.clone()));
        }
        let master_label = master.as_deref().unwrap_or("NO_MASTER");
        for slave in slaves {
            let title = format!("My Master: {master_label}=====Slave: {slave}");
            brokers.push((title, slave));
        }
    }
    Ok(brokers)
}

async fn show_config(call: CommandContext) -> Result<()> {
    let mut configs = Vec::new();
    for (title, address) in titled_brokers(&call).await? {
        let values = call.admin.broker_config(&address).await?.values;
        configs.push((title, address, values));
    }

    let json: BTreeMap<_, _> = configs
        .iter()
        .map(|(_, address, values)| (address, values))
        .collect();
    call.output.show(&json, || {
        for (title, _, values) in &configs {
            say!("============{title}============");
            for (key, value) in values {
                say!("{key:<50}=  {value}");
            }
            say!();
        }
    })
}

/// `updateBrokerConfig`: sets one configuration key on the masters that `--brokerAddr` or
/// `--clusterName` selects. With both `--clusterName` and `--updateAllBroker`, it sets the key on
/// the slaves too.
async fn update(call: CommandContext) -> Result<()> {
    let changes = BTreeMap::from([(
        call.require("key").to_owned(),
        call.require("value").to_owned(),
    )]);
    let includes_slaves = call.get("updateAllBroker").is_some();
    let addresses = match call.get("clusterName") {
        Some(cluster) if includes_slaves => replica_groups(&call, cluster)
            .await?
            .into_iter()
            .flat_map(|(master, slaves)| master.into_iter().chain(slaves))
            .collect(),
        _ => call.masters("brokerAddr", "clusterName").await?,
    };

    for address in addresses {
        let remark = call.admin.update_broker_config(&address, &changes).await?;
        say!("update broker config success, {address}");
        // A remark may say, for example, that the key was changed in memory only.
        if let Some(remark) = remark
            && !remark.is_empty()
        {
            eprintln!("{remark}");
        }
    }
    Ok(())
}

async fn show_cold_reads(call: CommandContext) -> Result<()> {
    let mut reports = Vec::new();
    for (title, address) in titled_brokers(&call).await? {
        let request = RemotingCommand::request(request_code::GET_COLD_DATA_FLOW_CTR_INFO);
        let response = call.admin.call(&address, request).await?;
        let mut info: Value = serde_json::from_slice(&response.body)?;
        format_cold_read_times(&mut info);
        reports.push((title, address, info));
    }

    let json: BTreeMap<_, _> = reports
        .iter()
        .map(|(_, address, info)| (address, info))
        .collect();
    call.output.show(&json, || {
        for (title, _, info) in &reports {
            say!(" ============{title}============");
            say!("{info:#}");
        }
    })
}

/// Replaces the timestamps of each group in a cold-read report by formatted local times, under the
/// keys that Apache's tool prints.
fn format_cold_read_times(report: &mut Value) {
    let Some(groups) = report["runtimeTable"].as_object_mut() else {
        return;
    };
    for group in groups.values_mut().filter_map(Value::as_object_mut) {
        for (ms_key, text_key) in [
            ("lastColdReadTimeMills", "lastColdReadTimeFormat"),
            ("createTimeMills", "createTimeFormat"),
        ] {
            if let Some(ms) = group.remove(ms_key).and_then(|value| value.as_i64()) {
                group.insert(text_key.to_owned(), java::seconds(ms).into());
            }
        }
    }
}

async fn set_cold_reads(call: CommandContext) -> Result<()> {
    let threshold: i64 = call.number("threshold")?.unwrap_or(0);
    let group = call.require("consumerGroup");
    for address in call.masters("brokerAddr", "clusterName").await? {
        let body = format!("{group}={threshold}\n");
        let request = RemotingCommand::request(request_code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG);
        call.admin.call(&address, request.with_body(body)).await?;
        say!("updateColdDataFlowCtrGroupConfig success, {address}");
    }
    Ok(())
}

async fn remove_cold_reads(call: CommandContext) -> Result<()> {
    let group = call.require("consumerGroup");
    for address in call.masters("brokerAddr", "clusterName").await? {
        let request = RemotingCommand::request(request_code::REMOVE_COLD_DATA_FLOW_CTR_CONFIG)
            .with_body(group.to_owned());
        call.admin.call(&address, request).await?;
        say!("remove broker cold read threshold success, {address}");
    }
    Ok(())
}

async fn set_read_ahead(call: CommandContext) -> Result<()> {
    let mode = call.require("commitLogReadAheadMode");
    if !matches!(mode, "0" | "1") {
        bail!("--commitLogReadAheadMode {mode}: expected 0 (read ahead) or 1 (do not)");
    }

    for (title, address) in titled_brokers(&call).await? {
        let request = RemotingCommand::request(request_code::SET_COMMITLOG_READ_MODE)
            .with_ext("READ_AHEAD_MODE", mode);
        let response = call.admin.call(&address, request).await?;
        say!(" ============{title}============");
        say!(
            "commitLog set readAhead mode rstStr{}",
            response.remark.unwrap_or_default()
        );
    }
    Ok(())
}

#[derive(Clone, Copy)]
enum CleanupTarget {
    ConsumeQueues,
    Topics,
    CommitLog,
}

async fn clean(call: CommandContext, target: CleanupTarget) -> Result<()> {
    let addresses = match call.get("brokerAddr") {
        Some(address) => vec![address.to_owned()],
        None => call
            .admin
            .masters(call.get("cluster"))
            .await?
            .into_values()
            .collect(),
    };

    for address in addresses {
        match target {
            CleanupTarget::ConsumeQueues => {
                call.admin.clean_expired_consume_queue(&address).await?
            }
            CleanupTarget::Topics => call.admin.clean_unused_topic(&address).await?,
            CleanupTarget::CommitLog => call.admin.delete_expired_commit_log(&address).await?,
        }
    }

    say!("success");
    Ok(())
}

const PROGRESS: TableLayout = TableLayout {
    heading_format: "%-64s  %-64s  %-32s  %-4s  %-20s  %-20s  %-20s  %s",
    row_format: "%-64.64s  %-64s  %-32.32s  %-4d  %-20d  %-20d  %-20d  %s",
    columns: &[
        ("#Topic", "topic"),
        ("#Group", "group"),
        ("#Broker Name", "brokerName"),
        ("#QID", "queueId"),
        ("#Broker Offset", "brokerOffset"),
        ("#Consumer Offset", "consumerOffset"),
        ("#Diff", "diff"),
        ("#LastTime", "lastTime"),
    ],
};

/// `brokerConsumeStats`: prints the progress of every consumer group in each queue of one broker.
async fn show_consume_stats(call: CommandContext) -> Result<()> {
    let min_lag: i64 = call.number("level")?.unwrap_or(0);
    let timeout = Duration::from_millis(call.number("timeoutMillis")?.unwrap_or(50_000));
    let admin = call.admin.clone().with_timeout(timeout);
    let only_ordered = call.parse_bool("order").unwrap_or(false);
    let report = admin
        .broker_consume_stats(call.require("brokerAddr"), only_ordered)
        .await?;

    let mut listing = ResultTable::new(&PROGRESS);
    for (group, stats) in report.consume_stats_list.iter().flatten() {
        for (queue, offsets) in stats.iter().flat_map(|stats| stats.offset_table.iter()) {
            // Messages that the group's tag filter excludes are not part of its lag.
            let lag = offsets.broker_offset
                - offsets.consumer_offset
                - offsets.filtered_count.unwrap_or(0);
            // `last_timestamp` is the store time of the last consumed message, if there is one.
            let has_consumed = offsets.last_timestamp > 0;
            if lag < min_lag || !has_consumed {
                continue;
            }

            listing.row([
                json!(queue.topic),
                json!(group),
                json!(queue.broker_name),
                json!(queue.queue_id),
                json!(offsets.broker_offset),
                json!(offsets.consumer_offset),
                json!(lag),
                json!(java::seconds(offsets.last_timestamp)),
            ]);
        }
    }

    let json = json!({"diffTotal": report.total_diff, "queues": listing.json()});
    call.output.show(&json, || {
        crate::output::print(&listing.text());
        say!("\nDiff Total: {}", report.total_diff);
    })
}

const RATES: TableLayout = TableLayout {
    heading_format: "%-64s  %-64s %12s %11s %11s %14s %14s",
    row_format: "%-64.64s  %-64.64s %12s %11.2f %11.2f %14s %14s",
    columns: &[
        ("#Topic", "topic"),
        ("#Consumer Group", "consumerGroup"),
        ("#Accumulation", "accumulation"),
        ("#InTPS", "inTps"),
        ("#OutTPS", "outTps"),
        ("#InMsg24Hour", "inMsg24Hour"),
        ("#OutMsg24Hour", "outMsg24Hour"),
    ],
};

/// Sums the statistic `stats_name` for `stats_key` over `masters`. Returns the messages per second
/// and the number of messages in the last day. A master that fails is reported on standard error
/// and skipped.
async fn sum_traffic(
    call: &CommandContext,
    masters: &[String],
    stats_name: &str,
    stats_key: &str,
) -> (f64, i64) {
    let mut tps = 0.0;
    let mut day_count = 0;
    for address in masters {
        let stats = match call
            .admin
            .broker_stats(address, stats_name, stats_key)
            .await
        {
            Ok(stats) => stats,
            Err(error) => {
                eprintln!("mqadmin: {error}");
                continue;
            }
        };

        tps += stats.stats_minute.tps;

        // Use the longest period whose sum is not zero, because a recently started broker has no
        // sum for the day yet.
        let sums = [&stats.stats_day, &stats.stats_hour, &stats.stats_minute].map(|item| item.sum);
        day_count += sums.into_iter().find(|sum| *sum != 0).unwrap_or(0);
    }
    (tps, day_count)
}

async fn show_topic_stats(call: CommandContext) -> Result<()> {
    let selected_topic = call.get("topic");
    let topics = call.admin.topic_list().await?.topic_list;
    if let Some(name) = selected_topic
        && !topics.contains(name)
    {
        bail!("no broker has the topic {name}");
    }

    let mut listing = ResultTable::new(&RATES);
    for topic in &topics {
        let is_selected = selected_topic.is_none_or(|name| name == topic.as_str());
        if is_selected && !is_retry_or_dlq(topic) {
            add_topic_rows(&call, topic, &mut listing).await?;
        }
    }
    call.show(&listing)
}

/// Adds the `statsAll` rows of a topic: one for each consumer group, or a single row if the topic
/// has no consumers. With `--activeTopic`, rows without any traffic in the last day are left out. A
/// topic that no longer exists gets no rows.
async fn add_topic_rows(
    call: &CommandContext,
    topic: &str,
    listing: &mut ResultTable,
) -> Result<()> {
    let only_active = call.has("activeTopic");
    let Some(route) = call.admin.topic_route(topic).await? else {
        return Ok(());
    };
    let masters: Vec<String> = route
        .broker_datas
        .iter()
        .filter_map(|broker| broker.broker_addrs.get(&MASTER_ID).cloned())
        .collect();
    let (in_tps, in_day_count) = sum_traffic(call, &masters, "TOPIC_PUT_NUMS", topic).await;

    // A topic without consumer groups gets a single row with placeholders.
    let groups = groups_of(call, &route, topic).await?;
    let shows_topic = !only_active || in_day_count > 0;
    if groups.is_empty() && shows_topic {
        let no_group = "";
        let no_lag = 0;
        let no_out_tps = "";
        listing.row([
            json!(topic),
            json!(no_group),
            json!(no_lag),
            json!(in_tps),
            json!(no_out_tps),
            json!(in_day_count),
            json!("NO_CONSUMER"),
        ]);
    }

    for group in groups {
        let stats_key = format!("{topic}@{group}");
        let (out_tps, out_day_count) =
            sum_traffic(call, &masters, "GROUP_GET_NUMS", &stats_key).await;
        let has_traffic = in_day_count > 0 || out_day_count > 0;
        if only_active && !has_traffic {
            continue;
        }

        let stats = call.admin.group_stats(&group, Some(topic)).await?;
        let lag = consumer_lag(&stats.unwrap_or_default());
        listing.row([
            json!(topic),
            json!(group),
            json!(lag),
            json!(in_tps),
            json!(out_tps),
            json!(in_day_count),
            json!(out_day_count),
        ]);
    }
    Ok(())
}

const SLAVES: TableLayout = TableLayout {
    heading_format: "%-32s  %-16s %16s %16s %16s %16s",
    row_format: "%-32s  %-16d %16d %16.2f %16s %16d",
    columns: &[
        ("#SlaveAddr", "slaveAddr"),
        ("#SlaveAckOffset", "slaveAckOffset"),
        ("#Diff", "diff"),
        ("#TransferSpeed(KB/s)", "kilobytesPerSecond"),
        ("#Status", "status"),
        ("#TransferFromWhere", "transferFromWhere"),
    ],
};

fn show_master(address: &str, info: &HARuntimeInfo) {
    say!("\n#MasterAddr\t{address}");
    say!(
        "#MasterCommitLogMaxOffset\t{}",
        info.master_commit_log_max_offset
    );
    say!("#SlaveNum\t{}", info.ha_connection_info.len());
    say!("#InSyncSlaveNum\t{}", info.in_sync_slave_nums);

    let mut listing = ResultTable::new(&SLAVES);
    for slave in &info.ha_connection_info {
        listing.row([
            json!(slave.addr),
            json!(slave.slave_ack_offset),
            json!(slave.diff),
            json!(slave.transferred_byte_in_second as f64 / 1024.0),
            json!(if slave.in_sync { "OK" } else { "Fall Behind" }),
            json!(slave.transfer_from_where),
        ]);
    }
    crate::output::print(&listing.text());
}

fn show_slave(info: &HARuntimeInfo) {
    let slave = &info.ha_client_runtime_info;
    say!(
        "\n#MasterAddr\t{}",
        java::format("%s", &[json!(slave.master_addr)])
    );
    say!("#CommitLogMaxOffset\t{}", slave.max_offset);
    say!(
        "#TransferSpeed(KB/s)\t{:.2}",
        slave.transferred_byte_in_second as f64 / 1024.0
    );
    say!("#LastReadTime\t{}", java::time(slave.last_read_timestamp));
    say!("#LastWriteTime\t{}", java::time(slave.last_write_timestamp));
    say!("#MasterFlushOffset\t{}", slave.master_flush_offset);
}

async fn show_replication(call: CommandContext) -> Result<()> {
    repeat(call.number("interval")?, async || {
        let mut info_by_broker = BTreeMap::new();
        for address in call.masters("brokerAddr", "clusterName").await? {
            let info = call.admin.ha_status(&address).await?;
            info_by_broker.insert(address, info);
        }

        let json: BTreeMap<&String, Value> = info_by_broker
            .iter()
            .map(|(address, info)| (address, json!(info)))
            .collect();
        call.output.show(&json, || {
            for (address, info) in &info_by_broker {
                if info.master {
                    show_master(address, info)
                } else {
                    show_slave(info)
                }
            }
        })
    })
    .await
}

/// The address of a master that has the topic.
pub(super) async fn master_of(call: &CommandContext, topic: &str) -> Result<String> {
    let route = call.admin.require_route(topic).await?;
    let masters = route
        .broker_datas
        .iter()
        .filter_map(|b| b.broker_addrs.get(&MASTER_ID).cloned());
    match masters.min() {
        Some(address) => Ok(address),
        None => bail!("no broker with the topic {topic} has a master now"),
    }
}
