//! The export commands. They write a cluster's configuration, its topics and groups, or its traffic
//! metrics to a file.

use std::collections::{BTreeMap, BTreeSet};

use admin::{BrokerRuntimeInfo, is_system_group, is_system_topic};
use anyhow::{Context, Result, bail};
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::version_name;
use serde_json::{Value, json};

use super::topic::is_retry_or_dlq;
use super::{CommandContext, CommandSpec, flag, java, required, value};

const EXPORT_DIR: super::OptionSpec = value(
    'f',
    "filePath",
    "Directory of the file (default: /tmp/rocketmq/export)",
);
const CLUSTER: super::OptionSpec = required('c', "clusterName", "Cluster");

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::action(
        "exportMetadata",
        "Writes topics and consumer groups into a JSON file",
        &[
            value(
                'c',
                "clusterName",
                "Those of a cluster, their queues added up",
            ),
            value(
                'b',
                "brokerAddr",
                "Those of a broker, host:port; with -t or -g",
            ),
            EXPORT_DIR,
            flag('t', "topic", "Only topics"),
            flag('g', "subscriptionGroup", "Only consumer groups"),
            flag('s', "specialTopic", "With retry topics and dead letters"),
        ],
        |call| Box::pin(export_metadata(call)),
    )
    .one_of(&["clusterName", "brokerAddr"]),
    CommandSpec::action(
        "exportConfigs",
        "Writes what matters of the masters' configuration into a JSON file",
        &[CLUSTER, EXPORT_DIR],
        |call| Box::pin(export_configs(call)),
    ),
    CommandSpec::action(
        "exportMetrics",
        "Writes the load of the masters and their clients into a JSON file",
        &[CLUSTER, EXPORT_DIR],
        |call| Box::pin(export_metrics(call)),
    ),
];

/// Writes `value` to `<name>.json` in the export directory.
fn write(call: &CommandContext, name: &str, value: &Value) -> Result<()> {
    let directory = call.get("filePath").unwrap_or("/tmp/rocketmq/export");
    let path = format!("{directory}/{name}.json");
    std::fs::create_dir_all(directory)
        .and_then(|()| std::fs::write(&path, format!("{value:#}\n")))
        .with_context(|| format!("cannot write {path}"))?;
    say!("export {path} success");
    Ok(())
}

/// The topics that users have created on a broker, optionally with retry and dead-letter topics.
async fn user_topics(
    call: &CommandContext,
    address: &str,
    includes_retry_and_dlq: bool,
) -> Result<BTreeMap<String, TopicConfig>> {
    let mut configs = call.admin.topic_configs(address).await?.topic_config_table;
    let info = call.admin.cluster_info().await?;
    configs.retain(|name, _| {
        let is_cluster_or_broker_name =
            info.cluster_addr_table.contains_key(name) || info.broker_addr_table.contains_key(name);
        !is_cluster_or_broker_name
            && !is_system_topic(name)
            && (includes_retry_and_dlq || !is_retry_or_dlq(name))
    });
    Ok(configs)
}

/// The consumer groups of a broker, without the system groups.
async fn user_groups(
    call: &CommandContext,
    address: &str,
) -> Result<BTreeMap<String, SubscriptionGroupConfig>> {
    let mut configs = call
        .admin
        .subscription_groups(address)
        .await?
        .subscription_group_table;
    configs.retain(|name, _| !is_system_group(name));
    Ok(configs)
}

/// `exportMetadata`: writes the topics and consumer groups of one broker, or of a whole cluster, to
/// a JSON file.
async fn export_metadata(call: CommandContext) -> Result<()> {
    let includes_retry_and_dlq = call.has("specialTopic");
    let has_topic_option = call.has("topic");
    let has_group_option = call.has("subscriptionGroup");

    // The export of a single broker contains either its topics or its groups, never both.
    if let Some(address) = call.get("brokerAddr") {
        return match (has_topic_option, has_group_option) {
            (true, _) => {
                let table = user_topics(&call, address, includes_retry_and_dlq).await?;
                write(&call, "topic", &json!({"topicConfigTable": table}))
            }
            (_, true) => {
                let table = user_groups(&call, address).await?;
                write(
                    &call,
                    "subscriptionGroup",
                    &json!({"subscriptionGroupTable": table}),
                )
            }
            _ => bail!("--brokerAddr needs --topic or --subscriptionGroup"),
        };
    }

    let (all_topics, all_groups) = merged_cluster_metadata(&call, includes_retry_and_dlq).await?;

    // `--topic` or `--subscriptionGroup` alone selects one table. With neither option, or with
    // both, the document has both tables.
    let includes_topics = has_topic_option || !has_group_option;
    let includes_groups = has_group_option || !has_topic_option;
    let mut document = json!({"exportTime": java::parse_time("now")?});
    if includes_topics {
        document["topicConfigTable"] = json!(all_topics);
    }
    if includes_groups {
        document["subscriptionGroupTable"] = json!(all_groups);
    }

    let file_name = match (has_topic_option, has_group_option) {
        (true, _) => "topic",
        (_, true) => "subscriptionGroup",
        _ => "metadata",
    };
    write(&call, file_name, &document)
}

/// Returns the topics and the consumer groups of all masters of the cluster, by name.
///
/// If several masters have the same topic or group, their queue counts are added up. The other
/// settings come from the last of these masters.
async fn merged_cluster_metadata(
    call: &CommandContext,
    includes_retry_and_dlq: bool,
) -> Result<(
    BTreeMap<String, TopicConfig>,
    BTreeMap<String, SubscriptionGroupConfig>,
)> {
    let mut all_topics: BTreeMap<String, TopicConfig> = BTreeMap::new();
    let mut all_groups: BTreeMap<String, SubscriptionGroupConfig> = BTreeMap::new();
    for address in call.admin.masters(call.get("clusterName")).await?.values() {
        for (name, mut topic) in user_topics(call, address, includes_retry_and_dlq).await? {
            if let Some(previous) = all_topics.get(&name) {
                topic.read_queue_nums += previous.read_queue_nums;
                topic.write_queue_nums += previous.write_queue_nums;
            }
            all_topics.insert(name, topic);
        }
        for (name, mut group) in user_groups(call, address).await? {
            if let Some(previous) = all_groups.get(&name) {
                group.retry_queue_nums += previous.retry_queue_nums;
            }
            all_groups.insert(name, group);
        }
    }
    Ok((all_topics, all_groups))
}

/// `exportConfigs`: writes the main settings of each master, and the number of servers in the
/// cluster, to `configs.json`.
async fn export_configs(call: CommandContext) -> Result<()> {
    const EXPORTED_KEYS: [&str; 16] = [
        "brokerClusterName",
        "brokerId",
        "brokerName",
        "brokerRole",
        "fileReservedTime",
        "filterServerNums",
        "flushDiskType",
        "maxMessageSize",
        "messageDelayLevel",
        "msgTraceTopicName",
        "slaveReadEnable",
        "traceOn",
        "traceTopicEnable",
        "useTLS",
        "autoCreateTopicEnable",
        "autoCreateSubscriptionGroup",
    ];

    let cluster = call.get("clusterName");
    let masters = call.admin.masters(cluster).await?;
    let mut configs_by_broker = BTreeMap::new();
    for (broker_name, address) in &masters {
        let mut values = call.admin.broker_config(address).await?.values;
        values.retain(|key, _| EXPORTED_KEYS.contains(&key.as_str()));
        configs_by_broker.insert(broker_name, values);
    }

    let cluster_info = call.admin.cluster_info().await?;
    let broker_groups = cluster_info
        .broker_addr_table
        .values()
        .filter(|group| Some(group.cluster.as_str()) == cluster);
    let broker_count: usize = broker_groups.map(|group| group.broker_addrs.len()).sum();

    let document = json!({
        "brokerConfigs": configs_by_broker,
        "clusterScale": {
            "namesrvSize": call.admin.name_server_addresses().await?.len(),
            "masterBrokerSize": masters.len(),
            "slaveBrokerSize": broker_count - masters.len(),
        },
    });
    write(&call, "configs", &document)
}

/// `exportMetrics`: writes the load and the client versions of each master, and the total traffic
/// of the cluster, to `metrics.json`.
async fn export_metrics(call: CommandContext) -> Result<()> {
    let mut reports_by_broker = BTreeMap::new();
    let mut total_rates: BTreeMap<&str, f64> = BTreeMap::new();
    let mut total_day_counts: BTreeMap<&str, i64> = BTreeMap::new();
    for (broker_name, address) in call.admin.masters(call.get("clusterName")).await? {
        let stats = call.admin.broker_runtime_info(&address).await?;
        let traffic = BrokerTraffic::fetch(&call, &address, &stats).await?;
        for (key, rate) in traffic.rates {
            *total_rates.entry(key).or_default() += rate;
        }
        for (key, count) in traffic.day_counts {
            *total_day_counts.entry(key).or_default() += count;
        }

        let groups = user_groups(&call, &address).await?;
        let clients = client_versions(&call, &address, &groups).await?;
        let includes_retry_and_dlq = false;
        let topic_count = user_topics(&call, &address, includes_retry_and_dlq)
            .await?
            .len();

        let stat = |key: &str| stats.raw_table.get(key).cloned();
        let broker_report = json!({
            "runtimeEnv": {"totalMemKBytes": stat("totalMemKBytes")},
            "runtimeQuota": {
                "diskRatio": {
                    "commitLogDiskRatio": stat("commitLogDiskRatio"),
                    "consumeQueueDiskRatio": stat("consumeQueueDiskRatio"),
                },
                "tps": BTreeMap::from(traffic.rates),
                "oneDayNum": BTreeMap::from(traffic.day_counts),
                "messageAverageSize": stat("putMessageAverageSize"),
                "topicSize": topic_count,
                "groupSize": groups.len(),
            },
            "runtimeVersion": {"rocketmqVersion": stat("brokerVersionDesc"), "clientInfo": clients},
        });
        reports_by_broker.insert(broker_name, broker_report);
    }

    let document = json!({
        "evaluateReport": reports_by_broker,
        "totalData": {"totalTps": total_rates, "totalOneDayNum": total_day_counts},
    });
    write(&call, "metrics", &document)
}

/// The message traffic of one broker. Each value is paired with its key in `metrics.json`.
struct BrokerTraffic {
    /// Messages per second.
    rates: [(&'static str, f64); 4],
    /// Messages in one day.
    day_counts: [(&'static str, i64); 4],
}

impl BrokerTraffic {
    /// Collects the traffic of the broker at `address`. The traffic of normal messages is taken
    /// from `stats`. The traffic of transactional and delayed messages is requested from the
    /// broker.
    async fn fetch(
        call: &CommandContext,
        address: &str,
        stats: &BrokerRuntimeInfo,
    ) -> Result<Self> {
        let (transaction_tps, transaction_count) =
            topic_traffic(call, address, "RMQ_SYS_TRANS_HALF_TOPIC").await?;
        let (schedule_tps, schedule_count) =
            topic_traffic(call, address, "SCHEDULE_TOPIC_XXXX").await?;
        let put_count = stats.put_counts.yesterday.unwrap_or_default();
        let get_count = stats.get_counts.yesterday.unwrap_or_default();

        Ok(Self {
            rates: [
                ("normalInTps", stats.put_tps.unwrap_or_default()),
                ("normalOutTps", stats.get_tps.unwrap_or_default()),
                ("transInTps", transaction_tps),
                ("scheduleInTps", schedule_tps),
            ],
            day_counts: [
                ("normalOneDayInNum", put_count),
                ("normalOneDayOutNum", get_count),
                ("transOneDayInNum", transaction_count),
                ("scheduleOneDayInNum", schedule_count),
            ],
        })
    }
}

/// Returns how many messages a broker stores in a topic per second, and how many it has stored
/// there in the last day. Both numbers are zero if the broker has no statistics for the topic.
async fn topic_traffic(call: &CommandContext, address: &str, topic: &str) -> Result<(f64, i64)> {
    let stats = call
        .admin
        .broker_stats(address, "TOPIC_PUT_NUMS", topic)
        .await?;

    // A recently started broker has no daily total yet, so fall back to the hourly total.
    let day_count = stats.stats_day.sum.max(stats.stats_hour.sum);
    Ok((stats.stats_minute.tps, day_count))
}

/// Returns the distinct `language%version` pairs of the consumers in `groups` that are connected to
/// the broker at `address`.
async fn client_versions(
    call: &CommandContext,
    address: &str,
    groups: &BTreeMap<String, SubscriptionGroupConfig>,
) -> Result<BTreeSet<String>> {
    let mut versions = BTreeSet::new();
    for group in groups.keys() {
        let connection = call
            .admin
            .consumer_connection(address, group)
            .await?
            .unwrap_or_default();
        versions.extend(connection.connection_set.iter().map(|member| {
            let language = java::format("%s", &[json!(member.language)]);
            format!("{language}%{}", version_name(member.version))
        }));
    }
    Ok(versions)
}
