//! Commands that write the configuration, the topics and groups, or the load of a cluster to a
//! file.

use std::collections::{BTreeMap, BTreeSet};

use admin::{is_system_group, is_system_topic};
use anyhow::{Context, Result, bail};
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::version_name;
use serde_json::{Value, json};

use super::topic::is_retry_or_dlq;
use super::{MqadminCommand, MqadminCommandContext, flag, java, required, value};

const EXPORT_DIR: super::MqadminOptionSpec = value(
    'f',
    "filePath",
    "Directory of the file (default: /tmp/rocketmq/export)",
);
const CLUSTER: super::MqadminOptionSpec = required('c', "clusterName", "Cluster");

pub(super) const COMMANDS: &[MqadminCommand] = &[
    MqadminCommand::action(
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
        |call| Box::pin(metadata(call)),
    )
    .one_of(&["clusterName", "brokerAddr"]),
    MqadminCommand::action(
        "exportConfigs",
        "Writes what matters of the masters' configuration into a JSON file",
        &[CLUSTER, EXPORT_DIR],
        |call| Box::pin(configs(call)),
    ),
    MqadminCommand::action(
        "exportMetrics",
        "Writes the load of the masters and their clients into a JSON file",
        &[CLUSTER, EXPORT_DIR],
        |call| Box::pin(metrics(call)),
    ),
];

fn write(call: &MqadminCommandContext, name: &str, value: &Value) -> Result<()> {
    let directory = call.get("filePath").unwrap_or("/tmp/rocketmq/export");
    let path = format!("{directory}/{name}.json");
    std::fs::create_dir_all(directory)
        .and_then(|()| std::fs::write(&path, format!("{value:#}\n")))
        .with_context(|| format!("cannot write {path}"))?;
    say!("export {path} success");
    Ok(())
}

async fn topics(
    call: &MqadminCommandContext,
    address: &str,
    special: bool,
) -> Result<BTreeMap<String, TopicConfig>> {
    let mut found = call.admin.topic_configs(address).await?.topic_config_table;
    let info = call.admin.cluster_info().await?;
    found.retain(|name, _| {
        let of_brokers =
            info.cluster_addr_table.contains_key(name) || info.broker_addr_table.contains_key(name);
        !of_brokers && !is_system_topic(name) && (special || !is_retry_or_dlq(name))
    });
    Ok(found)
}

async fn groups(
    call: &MqadminCommandContext,
    address: &str,
) -> Result<BTreeMap<String, SubscriptionGroupConfig>> {
    let mut found = call
        .admin
        .subscription_groups(address)
        .await?
        .subscription_group_table;
    found.retain(|name, _| !is_system_group(name));
    Ok(found)
}

async fn metadata(call: MqadminCommandContext) -> Result<()> {
    let special = call.has("specialTopic");
    let only_topics = call.has("topic");
    let only_groups = call.has("subscriptionGroup");
    if let Some(address) = call.get("brokerAddr") {
        return match (only_topics, only_groups) {
            (true, _) => {
                let table = topics(&call, address, special).await?;
                write(&call, "topic", &json!({"topicConfigTable": table}))
            }
            (_, true) => {
                let table = groups(&call, address).await?;
                write(
                    &call,
                    "subscriptionGroup",
                    &json!({"subscriptionGroupTable": table}),
                )
            }
            _ => bail!("--brokerAddr needs --topic or --subscriptionGroup"),
        };
    }
    let mut all_topics: BTreeMap<String, TopicConfig> = BTreeMap::new();
    let mut all_groups: BTreeMap<String, SubscriptionGroupConfig> = BTreeMap::new();
    for address in call.admin.masters(call.get("clusterName")).await?.values() {
        for (name, mut topic) in topics(&call, address, special).await? {
            if let Some(before) = all_topics.get(&name) {
                topic.read_queue_nums += before.read_queue_nums;
                topic.write_queue_nums += before.write_queue_nums;
            }
            all_topics.insert(name, topic);
        }
        for (name, mut group) in groups(&call, address).await? {
            group.retry_queue_nums += all_groups
                .get(&name)
                .map_or(0, |before| before.retry_queue_nums);
            all_groups.insert(name, group);
        }
    }
    let mut value = json!({"exportTime": java::parse_time("now")?});
    if only_topics || !only_groups {
        value["topicConfigTable"] = json!(all_topics);
    }
    if only_groups || !only_topics {
        value["subscriptionGroupTable"] = json!(all_groups);
    }
    let name = match (only_topics, only_groups) {
        (true, _) => "topic",
        (_, true) => "subscriptionGroup",
        _ => "metadata",
    };
    write(&call, name, &value)
}

async fn configs(call: MqadminCommandContext) -> Result<()> {
    const KEYS: [&str; 16] = [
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
    let mut configs = BTreeMap::new();
    for (name, address) in &masters {
        let mut values = call.admin.broker_config(address).await?.values;
        values.retain(|key, _| KEYS.contains(&key.as_str()));
        configs.insert(name, values);
    }
    let info = call.admin.cluster_info().await?;
    let brokers = info
        .broker_addr_table
        .values()
        .filter(|broker| Some(broker.cluster.as_str()) == cluster);
    let addresses: usize = brokers.map(|broker| broker.broker_addrs.len()).sum();
    let value = json!({
        "brokerConfigs": configs,
        "clusterScale": {
            "namesrvSize": call.admin.name_server_addresses().await?.len(),
            "masterBrokerSize": masters.len(),
            "slaveBrokerSize": addresses - masters.len(),
        },
    });
    write(&call, "configs", &value)
}

async fn metrics(call: MqadminCommandContext) -> Result<()> {
    let mut report = BTreeMap::new();
    let mut tps: BTreeMap<&str, f64> = BTreeMap::new();
    let mut days: BTreeMap<&str, i64> = BTreeMap::new();
    for (name, address) in call.admin.masters(call.get("clusterName")).await? {
        let stats = call.admin.broker_runtime_info(&address).await?;
        // A broker without transactions or delayed messages has no such statistics.
        let mut special = BTreeMap::new();
        for (kind, topic) in [
            ("trans", "RMQ_SYS_TRANS_HALF_TOPIC"),
            ("schedule", "SCHEDULE_TOPIC_XXXX"),
        ] {
            let found = call
                .admin
                .broker_stats(&address, "TOPIC_PUT_NUMS", topic)
                .await?;
            special.insert(
                kind,
                (
                    found.stats_minute.tps,
                    found.stats_day.sum.max(found.stats_hour.sum),
                ),
            );
        }
        let rates = [
            ("normalInTps", stats.put_tps.unwrap_or_default()),
            ("normalOutTps", stats.get_tps.unwrap_or_default()),
            ("transInTps", special["trans"].0),
            ("scheduleInTps", special["schedule"].0),
        ];
        let counts = [
            (
                "normalOneDayInNum",
                stats.put_counts.yesterday.unwrap_or_default(),
            ),
            (
                "normalOneDayOutNum",
                stats.get_counts.yesterday.unwrap_or_default(),
            ),
            ("transOneDayInNum", special["trans"].1),
            ("scheduleOneDayInNum", special["schedule"].1),
        ];
        for (key, value) in rates {
            *tps.entry(key).or_default() += value;
        }
        for (key, value) in counts {
            *days.entry(key).or_default() += value;
        }
        let groups = groups(&call, &address).await?;
        let mut clients = BTreeSet::new();
        for group in groups.keys() {
            let members = call
                .admin
                .consumer_connection(&address, group)
                .await?
                .unwrap_or_default();
            clients.extend(members.connection_set.iter().map(|member| {
                let language = java::format("%s", &[json!(member.language)]);
                format!("{language}%{}", version_name(member.version))
            }));
        }
        let shown = |key: &str| stats.raw_table.get(key).cloned();
        let value = json!({
            "runtimeEnv": {"totalMemKBytes": shown("totalMemKBytes")},
            "runtimeQuota": {
                "diskRatio": {"commitLogDiskRatio": shown("commitLogDiskRatio"), "consumeQueueDiskRatio": shown("consumeQueueDiskRatio")},
                "tps": BTreeMap::from(rates),
                "oneDayNum": BTreeMap::from(counts),
                "messageAverageSize": shown("putMessageAverageSize"),
                "topicSize": topics(&call, &address, false).await?.len(),
                "groupSize": groups.len(),
            },
            "runtimeVersion": {"rocketmqVersion": shown("brokerVersionDesc"), "clientInfo": clients},
        });
        report.insert(name, value);
    }
    write(
        &call,
        "metrics",
        &json!({"evaluateReport": report, "totalData": {"totalTps": tps, "totalOneDayNum": days}}),
    )
}
