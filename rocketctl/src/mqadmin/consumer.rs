//! Commands for consumer groups, consumers and producers.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::{consumer_lag, select_broker_addr};
use anyhow::{Context, Result, bail};
use protocol::body::{
    Connection, ConsumeStats, ConsumeType, ConsumerConnection, ConsumerRunningInfo, MessageModel,
    MessageQueue, SetMessageRequestModeRequestBody, SubscriptionGroupConfig, SubscriptionGroupList,
};
use protocol::{LanguageCode, version_name};
use serde_json::{Value, json};

use super::java::{self, MqadminTable, MqadminTableLayout};
use super::topic::read_list;
use super::{
    BROKER, CLUSTER, MqadminCommand, MqadminCommandContext, MqadminOptionKind, ROUTE_OF, flag, opt,
    repeat, required, value,
};

const GROUP: super::MqadminOptionSpec = required('g', "consumerGroup", "Consumer group");
const GROUP_NAME: super::MqadminOptionSpec = required('g', "groupName", "Consumer group");

pub(super) const COMMANDS: &[MqadminCommand] = &[
    MqadminCommand::action(
        "updateSubGroup",
        "Creates a consumer group, or changes it",
        &[
            BROKER,
            CLUSTER,
            GROUP_NAME,
            value('s', "consumeEnable", "false: nobody consumes as this group"),
            value(
                'm',
                "consumeFromMinEnable",
                "true: it may begin with the first message",
            ),
            value('d', "consumeBroadcastEnable", "true: it may broadcast"),
            value('o', "consumeMessageOrderly", "true: it consumes in order"),
            value('q', "retryQueueNums", "Queues of its retry topic"),
            value(
                'r',
                "retryMaxTimes",
                "Retries before a message goes to the dead letters",
            ),
            value('p', "groupRetryPolicy", "When it retries, in JSON"),
            value('i', "brokerId", "Which replica it reads from"),
            value(
                'w',
                "whichBrokerWhenConsumeSlowly",
                "Which replica it reads old messages from",
            ),
            value(
                'a',
                "notifyConsumerIdsChanged",
                "false: members are not told of each other",
            ),
            opt(
                None,
                "attributes",
                MqadminOptionKind::Value,
                "Changes of attributes, +a=b,-c",
            ),
        ],
        |call| Box::pin(update(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    MqadminCommand::action(
        "updateSubGroupList",
        "Creates or changes the consumer groups of a file",
        &[
            BROKER,
            CLUSTER,
            required(
                'f',
                "filename",
                "A JSON array of objects with groupName, retryMaxTimes …",
            ),
        ],
        |call| Box::pin(update_list(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    MqadminCommand::action(
        "setConsumeMode",
        "Whether a group pulls or pops a topic, for 5.x clients that let the broker assign queues",
        &[
            BROKER,
            CLUSTER,
            required('t', "topicName", "Topic name"),
            GROUP_NAME,
            required('m', "mode", "PULL or POP"),
            value(
                'q',
                "popShareQueueNum",
                "With POP: each consumer also gets the queues of this many others; 0: all queues",
            ),
        ],
        |call| Box::pin(set_mode(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    MqadminCommand::action(
        "deleteSubGroup",
        "Deletes a consumer group",
        &[
            BROKER,
            CLUSTER,
            GROUP_NAME,
            value('r', "removeOffset", "true: with its offsets"),
        ],
        |call| Box::pin(delete(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    MqadminCommand::query(
        "getConsumerConfig",
        "The settings of a consumer group on each broker",
        &[GROUP_NAME],
        |call| Box::pin(config(call)),
    ),
    MqadminCommand::query(
        "consumerProgress",
        "How far a consumer group has come, queue by queue; without -g, all groups",
        &[
            value('g', "groupName", "Consumer group"),
            value('t', "topicName", "Only this topic"),
            value(
                's',
                "showClientIP",
                "true: with the member that reads each queue",
            ),
            ROUTE_OF,
        ],
        |call| Box::pin(progress(call)),
    ),
    MqadminCommand::action(
        "consumerStatus",
        "What the members of a consumer group tell of themselves, each in a file",
        &[
            GROUP,
            value('i', "clientId", "Only this member, on the screen"),
            BROKER,
            flag('s', "jstack", "With the stacks of its threads"),
        ],
        |call| Box::pin(status(call)),
    ),
    MqadminCommand::query(
        "consumerConnection",
        "The members of a consumer group and what they subscribe to",
        &[GROUP, BROKER],
        |call| Box::pin(consumers(call)),
    ),
    MqadminCommand::query(
        "producerConnection",
        "The members of a producer group",
        &[
            required('g', "producerGroup", "Producer group"),
            super::TOPIC,
        ],
        |call| Box::pin(producers(call)),
    ),
    MqadminCommand::query(
        "producer",
        "Every producer of a broker",
        &[required('b', "broker", "Broker address, host:port")],
        |call| Box::pin(all_producers(call)),
    ),
    MqadminCommand::action(
        "startMonitoring",
        "Names the groups that are behind, again and again",
        &[],
        |call| Box::pin(monitor(call)),
    ),
];

/// The fields of a group in the order of upstream's `SubscriptionGroupConfig`.
fn group_fields(group: &SubscriptionGroupConfig) -> [(&'static str, Value); 15] {
    let attributes = java::map(&group.attributes);
    [
        ("groupName", json!(group.group_name)),
        ("consumeEnable", json!(group.consume_enable)),
        ("consumeFromMinEnable", json!(group.consume_from_min_enable)),
        (
            "consumeBroadcastEnable",
            json!(group.consume_broadcast_enable),
        ),
        (
            "consumeMessageOrderly",
            json!(group.consume_message_orderly),
        ),
        ("retryQueueNums", json!(group.retry_queue_nums)),
        ("retryMaxTimes", json!(group.retry_max_times)),
        (
            "groupRetryPolicy",
            json!(retry_policy(&group.group_retry_policy)),
        ),
        ("brokerId", json!(group.broker_id)),
        (
            "whichBrokerWhenConsumeSlowly",
            json!(group.which_broker_when_consume_slowly),
        ),
        (
            "notifyConsumerIdsChangedEnable",
            json!(group.notify_consumer_ids_changed_enable),
        ),
        ("groupSysFlag", json!(group.group_sys_flag)),
        ("consumeTimeoutMinute", json!(group.consume_timeout_minute)),
        (
            "subscriptionDataSet",
            group.subscription_data_set.clone().unwrap_or_default(),
        ),
        ("attributes", json!(attributes)),
    ]
}

fn retry_policy(policy: &Value) -> String {
    let part = |name: &str, title: &str| match policy.get(name).and_then(Value::as_object) {
        Some(members) => format!("{title}{}", java::map(members).replace(',', ", ")),
        None => "null".to_owned(),
    };
    format!(
        "GroupRetryPolicy{{type={}, exponentialRetryPolicy={}, customizedRetryPolicy={}}}",
        policy
            .get("type")
            .and_then(Value::as_str)
            .unwrap_or("CUSTOMIZED"),
        part("exponentialRetryPolicy", "ExponentialRetryPolicy"),
        part("customizedRetryPolicy", "CustomizedRetryPolicy"),
    )
}

async fn update(call: MqadminCommandContext) -> Result<()> {
    let defaults = SubscriptionGroupConfig::new(call.require("groupName"));
    let mut group = SubscriptionGroupConfig {
        consume_broadcast_enable: call.parse_bool("consumeBroadcastEnable").unwrap_or(false),
        consume_from_min_enable: call.parse_bool("consumeFromMinEnable").unwrap_or(false),
        consume_enable: call
            .parse_bool("consumeEnable")
            .unwrap_or(defaults.consume_enable),
        consume_message_orderly: call.parse_bool("consumeMessageOrderly").unwrap_or(false),
        retry_queue_nums: call
            .number("retryQueueNums")?
            .unwrap_or(defaults.retry_queue_nums),
        retry_max_times: call
            .number("retryMaxTimes")?
            .unwrap_or(defaults.retry_max_times),
        broker_id: call.number("brokerId")?.unwrap_or(defaults.broker_id),
        which_broker_when_consume_slowly: call
            .number("whichBrokerWhenConsumeSlowly")?
            .unwrap_or(defaults.which_broker_when_consume_slowly),
        notify_consumer_ids_changed_enable: call
            .parse_bool("notifyConsumerIdsChanged")
            .unwrap_or(true),
        ..defaults
    };
    if let Some(policy) = call.get("groupRetryPolicy") {
        group.group_retry_policy = serde_json::from_str(policy)
            .with_context(|| format!("--groupRetryPolicy {policy}: expected a JSON object"))?;
    }
    for change in call
        .get("attributes")
        .iter()
        .flat_map(|changes| changes.split(','))
    {
        let (name, value) = change.split_once('=').unwrap_or((change, ""));
        group.attributes.insert(name.to_owned(), value.to_owned());
    }
    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin
            .create_subscription_group(&address, &group)
            .await?;
        say!("create subscription group to {address} success.");
    }
    say!(
        "SubscriptionGroupConfig{}",
        java::map(group_fields(&group).map(|(name, value)| (name, java::format("%s", &[value]))))
    );
    Ok(())
}

async fn set_mode(call: MqadminCommandContext) -> Result<()> {
    let mode = SetMessageRequestModeRequestBody {
        topic: call.require("topicName").to_owned(),
        consumer_group: call.require("groupName").to_owned(),
        mode: call.require("mode").to_owned(),
        pop_share_queue_num: call.number("popShareQueueNum")?.unwrap_or(0),
    };
    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin.set_request_mode(&address, &mode).await?;
        say!("set consume mode to {address} success.");
    }
    let SetMessageRequestModeRequestBody {
        topic,
        consumer_group: group,
        mode,
        pop_share_queue_num: share,
    } = mode;
    say!("topic[{topic}] group[{group}] consume mode[{mode}] popShareQueueNum[{share}]");
    Ok(())
}

async fn update_list(call: MqadminCommandContext) -> Result<()> {
    let groups = SubscriptionGroupList {
        group_config_list: read_list(call.require("filename"))?,
    };
    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin
            .create_subscription_groups(&address, &groups)
            .await?;
        say!("submit batch of group config to {address} success, please check the result later.");
    }
    Ok(())
}

async fn delete(call: MqadminCommandContext) -> Result<()> {
    let group = call.require("groupName");
    let offsets = call.parse_bool("removeOffset").unwrap_or(false);
    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin
            .delete_subscription_group(&address, group, offsets)
            .await?;
        match call
            .get("clusterName")
            .filter(|_| call.get("brokerAddr").is_none())
        {
            Some(cluster) => say!(
                "delete subscription group [{group}] from broker [{address}] in cluster [{cluster}] success."
            ),
            None => say!("delete subscription group [{group}] from broker [{address}] success."),
        }
    }
    if let (None, Some(cluster)) = (call.get("brokerAddr"), call.get("clusterName")) {
        let masters = call.admin.masters(Some(cluster)).await?;
        for kind in ["%RETRY%", "%DLQ%"] {
            call.admin
                .delete_topic(masters.values(), &format!("{kind}{group}"), Some(cluster))
                .await
                .into_result()?;
        }
    }
    Ok(())
}

async fn config(call: MqadminCommandContext) -> Result<()> {
    let group = call.require("groupName");
    let info = call.admin.cluster_info().await?;
    let mut found = BTreeMap::new();
    for (name, broker) in &info.broker_addr_table {
        let address = broker
            .broker_addrs
            .values()
            .next()
            .context("a broker without an address")?;
        if let Some(config) = call.admin.subscription_group(address, group).await? {
            found.insert((broker.cluster.clone(), name.clone()), config);
        }
    }
    if found.is_empty() {
        bail!("no broker has the consumer group {group}");
    }
    let json: Vec<Value> = found
        .iter()
        .map(|((cluster, broker), config)| json!({"clusterName": cluster, "brokerName": broker, "config": config}))
        .collect();
    call.output.show(&json, || {
        for ((cluster, broker), config) in &found {
            let line = "=".repeat(29);
            say!("{line}{cluster}:{broker}{line}");
            for (name, value) in group_fields(config) {
                let value = if value.is_null() { json!("") } else { value };
                say!("{}", java::format("%-40s=  %s", &[json!(name), value]));
            }
        }
    })
}

const QUEUES: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-64s  %-32s  %-4s  %-20s  %-20s  %-20s %-20s%s",
    row_format: "%-64.64s  %-32.32s  %-4d  %-20d  %-20d  %-20d %-20d %s",
    columns: &[
        ("#Topic", "topic"),
        ("#Broker Name", "brokerName"),
        ("#QID", "queueId"),
        ("#Broker Offset", "brokerOffset"),
        ("#Consumer Offset", "consumerOffset"),
        ("#Diff", "diff"),
        ("#Inflight", "inflight"),
        ("#LastTime", "lastTime"),
    ],
};

const QUEUES_WITH_CLIENTS: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-64s  %-32s  %-4s  %-20s  %-20s  %-20s %-20s %-20s%s",
    row_format: "%-64.64s  %-32.32s  %-4d  %-20d  %-20d  %-20s %-20d %-20d %s",
    columns: &[
        ("#Topic", "topic"),
        ("#Broker Name", "brokerName"),
        ("#QID", "queueId"),
        ("#Broker Offset", "brokerOffset"),
        ("#Consumer Offset", "consumerOffset"),
        ("#Client IP", "clientIp"),
        ("#Diff", "diff"),
        ("#Inflight", "inflight"),
        ("#LastTime", "lastTime"),
    ],
};

const GROUPS: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-64s  %-6s  %-24s %-5s  %-14s  %-7s  %s",
    row_format: "%-64.64s  %-6d  %-24s %-5s  %-14s  %-7d  %d",
    columns: &[
        ("#Group", "group"),
        ("#Count", "count"),
        ("#Version", "version"),
        ("#Type", "type"),
        ("#Model", "model"),
        ("#TPS", "consumeTps"),
        ("#Diff Total", "diffTotal"),
    ],
};

/// The offsets of a group. This is an error if no broker knows the group.
pub(super) async fn consume_stats(
    call: &MqadminCommandContext,
    group: &str,
    topic: Option<&str>,
) -> Result<ConsumeStats> {
    let found = call.admin.group_stats(group, topic).await?;
    let found = found.with_context(|| format!("no broker knows the consumer group {group}"))?;
    if found.offset_table.is_empty() {
        let connection = connection(call, group).await;
        let connection = connection
            .with_context(|| format!("the consumer group {group} has no such offsets"))?;
        if connection.message_model == MessageModel::Broadcasting {
            bail!("the consumers of {group} broadcast, so they store their offsets themselves");
        }
    }
    Ok(found)
}

async fn progress(call: MqadminCommandContext) -> Result<()> {
    let Some(group) = call.get("groupName") else {
        return groups(call).await;
    };
    let stats = consume_stats(&call, group, call.get("topicName")).await?;
    let with_clients = call.parse_bool("showClientIP") == Some(true);
    let readers = if with_clients {
        queue_owners(&call, group).await?
    } else {
        BTreeMap::new()
    };
    let mut listing = MqadminTable::new(if with_clients {
        &QUEUES_WITH_CLIENTS
    } else {
        &QUEUES
    });
    let mut diffs = 0;
    let mut inflights = 0;
    for (queue, offsets) in stats.offset_table.iter() {
        let diff =
            offsets.broker_offset - offsets.consumer_offset - offsets.filtered_count.unwrap_or(0);
        let pulled = offsets.pull_offset.unwrap_or_default() - offsets.consumer_offset;
        let inflight = offsets.filtered_count.map_or(pulled, |_| pulled.min(diff));
        diffs += diff;
        inflights += inflight;
        let last = match offsets.last_timestamp {
            0 => "N/A".to_owned(),
            at => java::seconds(at),
        };
        let topic = json!(queue.topic);
        let name = json!(queue.broker_name);
        let id = json!(queue.queue_id);
        let broker = json!(offsets.broker_offset);
        let consumer = json!(offsets.consumer_offset);
        if with_clients {
            let client = readers.get(queue).map_or("N/A", String::as_str);
            listing.row([
                topic,
                name,
                id,
                broker,
                consumer,
                json!(client),
                json!(diff),
                json!(inflight),
                json!(last),
            ]);
        } else {
            listing.row([
                topic,
                name,
                id,
                broker,
                consumer,
                json!(diff),
                json!(inflight),
                json!(last),
            ]);
        }
    }
    let json = json!({"group": group, "consumeTps": stats.consume_tps, "diffTotal": diffs, "inflightTotal": inflights, "queues": listing.json()});
    call.output.show(&json, || {
        crate::output::print(&listing.text());
        say!("\nConsume TPS: {:.2}", stats.consume_tps);
        say!("Consume Diff Total: {diffs}");
        say!("Consume Inflight Total: {inflights}");
    })
}

/// The address of the consumer of each queue.
async fn queue_owners(
    call: &MqadminCommandContext,
    group: &str,
) -> Result<BTreeMap<MessageQueue, String>> {
    let mut readers = BTreeMap::new();
    // A group that is offline has no consumers.
    let Some(connection) = connection_if_online(call, group).await? else {
        return Ok(readers);
    };
    for member in connection.connection_set {
        let info = running_info(call, group, &member.client_id, false).await?;
        let address = member.client_id.split('@').next().unwrap_or_default();
        readers.extend(
            info.mq_table
                .0
                .into_keys()
                .map(|queue| (queue, address.to_owned())),
        );
    }
    Ok(readers)
}

async fn groups(call: MqadminCommandContext) -> Result<()> {
    let mut listing = MqadminTable::new(&GROUPS);
    for topic in call.admin.topic_list().await?.topic_list {
        let Some(group) = topic.strip_prefix("%RETRY%") else {
            continue;
        };
        let stats = call
            .admin
            .group_stats(group, None)
            .await?
            .unwrap_or_default();
        let connection = connection_if_online(&call, group).await?;
        let mut kind = "";
        let mut model = "";
        let mut version = "OFFLINE".to_owned();
        if let Some(connection) = &connection {
            kind = if connection.consume_type == ConsumeType::ConsumeActively {
                "PULL"
            } else {
                "PUSH"
            };
            if connection.consume_type == ConsumeType::ConsumePassively {
                model = connection.message_model.as_str();
            }
            version = version_name(
                connection
                    .connection_set
                    .iter()
                    .map(|c| c.version)
                    .min()
                    .unwrap_or_default(),
            );
        }
        listing.row([
            json!(group),
            json!(connection.map_or(0, |c| c.connection_set.len())),
            json!(version),
            json!(kind),
            json!(model),
            json!(stats.consume_tps as i64),
            json!(consumer_lag(&stats)),
        ]);
    }
    call.show(&listing)
}

/// Like [`connection_if_online`], for commands that need a consumer.
pub(super) async fn connection(
    call: &MqadminCommandContext,
    group: &str,
) -> Result<ConsumerConnection> {
    let found = connection_if_online(call, group).await?;
    found.with_context(|| format!("the consumer group {group} is offline, or no broker knows it"))
}

/// The connected consumers of a group; `None` if it is offline or no broker knows it. One broker is
/// enough, because every consumer is connected to all brokers that have the group's retry topic.
pub(super) async fn connection_if_online(
    call: &MqadminCommandContext,
    group: &str,
) -> Result<Option<ConsumerConnection>> {
    let brokers = match call.matches.try_get_one::<String>("brokerAddr") {
        Ok(Some(address)) => vec![address.trim().to_owned()],
        _ => {
            let Some(retries) = call.admin.topic_route(&format!("%RETRY%{group}")).await? else {
                return Ok(None);
            };
            retries
                .broker_datas
                .iter()
                .map(|broker| &broker.broker_name)
                .filter_map(|name| select_broker_addr(&retries, name))
                .collect()
        }
    };
    for address in brokers {
        if let Some(found) = call.admin.consumer_connection(&address, group).await?
            && !found.connection_set.is_empty()
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// The report of a consumer about itself. Any broker that the consumer is connected to can forward
/// the request.
pub(super) async fn running_info(
    call: &MqadminCommandContext,
    group: &str,
    client: &str,
    jstack: bool,
) -> Result<ConsumerRunningInfo> {
    let retries = call.admin.require_route(&format!("%RETRY%{group}")).await?;
    let mut failure = None;
    for broker in &retries.broker_datas {
        let Some(address) = select_broker_addr(&retries, &broker.broker_name) else {
            continue;
        };
        match call
            .admin
            .consumer_running_info(&address, group, client, jstack)
            .await
        {
            Ok(info) => return Ok(info),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.map_or_else(|| anyhow::anyhow!("no broker knows {client}"), Into::into))
}

fn report(info: &ConsumerRunningInfo) -> String {
    let mut text = "#Consumer Properties#\n".to_owned();
    for (name, value) in &info.properties {
        text += &format!("{name:<40}: {value}\n");
    }
    text += "\n\n#Consumer Subscription#\n";
    for (number, subscription) in info.subscription_set.iter().enumerate() {
        text += &format!(
            "{:03} Topic: {:<40} ClassFilter: {:<8} SubExpression: {}\n",
            number + 1,
            subscription.topic,
            subscription.class_filter_mode,
            subscription.sub_string
        );
    }
    let queue = |queue: &MessageQueue, width: usize, last: &str| {
        format!(
            "{:<width$}  {:<32}  {:<4}  {last}\n",
            queue.topic, queue.broker_name, queue.queue_id
        )
    };
    let heading = |width: usize, last: &str| {
        format!(
            "{:<width$}  {:<32}  {:<4}  {last:<20}\n",
            "#Topic", "#Broker Name", "#QID"
        )
    };
    text += &format!("\n\n#Consumer Offset#\n{}", heading(64, "#Consumer Offset"));
    for (key, state) in info.mq_table.iter() {
        text += &queue(key, 32, &format!("{:<20}", state.commit_offset));
    }
    text += &format!(
        "\n\n#Consumer MQ Detail#\n{}",
        heading(64, "#ProcessQueueInfo")
    );
    for (key, s) in info.mq_table.iter() {
        let at = |ms| compact_local_time(ms);
        let state = format!(
            "ProcessQueueInfo [commitOffset={}, cachedMsgMinOffset={}, cachedMsgMaxOffset={}, cachedMsgCount={}, cachedMsgSizeInMiB={}, transactionMsgMinOffset={}, transactionMsgMaxOffset={}, transactionMsgCount={}, locked={}, tryUnlockTimes={}, lastLockTimestamp={}, droped={}, lastPullTimestamp={}, lastConsumeTimestamp={}]",
            s.commit_offset,
            s.cached_msg_min_offset,
            s.cached_msg_max_offset,
            s.cached_msg_count,
            s.cached_msg_size_in_mib,
            s.transaction_msg_min_offset,
            s.transaction_msg_max_offset,
            s.transaction_msg_count,
            s.locked,
            s.try_unlock_times,
            at(s.last_lock_timestamp),
            s.droped,
            at(s.last_pull_timestamp),
            at(s.last_consume_timestamp),
        );
        text += &queue(key, 64, &state);
    }
    text += &format!(
        "\n\n#Consumer Pop Detail#\n{}",
        heading(32, "#ProcessQueueInfo")
    );
    for (key, s) in info.mq_pop_table.iter().flat_map(|table| table.iter()) {
        let state = format!(
            "PopProcessQueueInfo [waitAckCount:{}, droped:{}, lastPopTimestamp:{}]",
            s.wait_ack_count, s.droped, s.last_pop_timestamp
        );
        text += &queue(key, 32, &state);
    }
    let titles = [
        "#Topic",
        "#Pull RT",
        "#Pull TPS",
        "#Consume RT",
        "#ConsumeOK TPS",
        "#ConsumeFailed TPS",
        "#ConsumeFailedMsgsInHour",
    ];
    text += "\n\n#Consumer RT&TPS#\n";
    text += &java::format(
        "%-64s  %14s %14s %14s %14s %18s %25s\n",
        &titles.map(|title| json!(title)),
    );
    for (topic, s) in &info.status_table {
        let cells = [
            json!(topic),
            json!(s.pull_rt),
            json!(s.pull_tps),
            json!(s.consume_rt),
            json!(s.consume_ok_tps),
            json!(s.consume_failed_tps),
            json!(s.consume_failed_msgs),
        ];
        text += &java::format("%-32s  %14.2f %14.2f %14.2f %14.2f %18.2f %25d\n", &cells);
    }
    if let Some(own) = &info.user_consumer_info {
        text += "\n\n#User Consume Info#\n";
        for (name, value) in own {
            text += &format!("{name:<40}: {value}\n");
        }
    }
    if let Some(stacks) = &info.jstack {
        text += &format!("\n\n#Consumer jstack#\n{stacks}");
    }
    text
}

/// Upstream's `UtilAll.timeMillisToHumanString`: the time without separators.
fn compact_local_time(ms: i64) -> String {
    java::time(ms)
        .chars()
        .filter(char::is_ascii_digit)
        .collect()
}

fn property<'a>(info: &'a ConsumerRunningInfo, name: &str) -> &'a str {
    info.properties.get(name).map_or("", String::as_str)
}

/// The queues that a consumer cannot continue with, one line for each (upstream:
/// `ConsumerRunningInfo.analyzeProcessQueue`).
fn blocked_queues(client: &str, info: &ConsumerRunningInfo, now_ms: i64) -> Vec<String> {
    const LONG_MS: i64 = 60_000;
    if property(info, "PROP_CONSUME_TYPE") != "CONSUME_PASSIVELY" {
        return Vec::new();
    }
    let in_order = property(info, "PROP_CONSUMEORDERLY") == "true";
    let lines = info.mq_table.iter().filter_map(|(queue, state)| {
        let queue = java::queue(queue);
        let since = |at| now_ms - at;
        if in_order && !state.locked {
            return Some(format!(
                "{client} {queue} can't lock for a while, {}ms",
                since(state.last_lock_timestamp)
            ));
        }
        if in_order {
            let failed = state.droped && state.try_unlock_times > 0;
            return failed.then(|| {
                format!(
                    "{client} {queue} unlock {} times, still failed",
                    state.try_unlock_times
                )
            });
        }
        let idle = since(state.last_consume_timestamp);
        (idle > LONG_MS && state.cached_msg_count > 0)
            .then(|| format!("{client} {queue} can't consume for a while, maybe blocked, {idle}ms"))
    });
    lines.collect()
}

async fn status(call: MqadminCommandContext) -> Result<()> {
    let group = call.require("consumerGroup");
    let jstack = call.has("jstack");
    if let Some(client) = call.get("clientId") {
        crate::output::print(&report(&running_info(&call, group, client, jstack).await?));
        return Ok(());
    }
    const COLUMNS: &str = "%-10s %-40s %-20s %s";
    let now = java::parse_time("now")?;
    let connection = connection(&call, group).await?;
    let titles = [
        "#Index",
        "#ClientId",
        "#Version",
        "#ConsumerRunningInfoFile",
    ];
    say!(
        "{}",
        java::format(COLUMNS, &titles.map(|title| json!(title)))
    );
    let mut infos = BTreeMap::new();
    for member in &connection.connection_set {
        let info = match running_info(&call, group, &member.client_id, jstack).await {
            Ok(info) => info,
            Err(error) => {
                eprintln!("mqadmin: {}: {error:#}", member.client_id);
                continue;
            }
        };
        let file = format!("{now}/{}", member.client_id);
        std::fs::create_dir_all(now.to_string())
            .and_then(|()| std::fs::write(&file, report(&info)))
            .with_context(|| format!("cannot write {file}"))?;
        infos.insert(member.client_id.clone(), info);
        let version = version_name(member.version);
        say!(
            "{}",
            java::format(
                COLUMNS,
                &[
                    json!(infos.len()),
                    json!(member.client_id),
                    json!(version),
                    json!(file)
                ]
            )
        );
    }
    let Some(first) = infos.values().next() else {
        return Ok(());
    };
    let wanted = |info: &ConsumerRunningInfo| -> BTreeMap<String, String> {
        info.subscription_set
            .iter()
            .map(|s| (s.topic.clone(), s.sub_string.clone()))
            .collect()
    };
    if infos.values().any(|info| wanted(info) != wanted(first)) {
        say!("\n\nWARN: Different subscription in the same group of consumer!!!");
        return Ok(());
    }
    say!("\n\nSame subscription in the same group of consumer");
    say!("\n\nRebalance OK");
    infos
        .iter()
        .flat_map(|(client, info)| blocked_queues(client, info, now))
        .for_each(|line| say!("{line}"));
    Ok(())
}

const CONSUMERS: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-36s %-22s %-10s %s",
    row_format: "%-36s %-22s %-10s %s",
    columns: &[
        ("#ClientId", "clientId"),
        ("#ClientAddr", "clientAddr"),
        ("#Language", "language"),
        ("#Version", "version"),
    ],
};

fn client(member: &Connection) -> [Value; 4] {
    [
        json!(member.client_id),
        json!(member.client_addr),
        json!(language(member.language)),
        json!(version_name(member.version)),
    ]
}

fn language(language: LanguageCode) -> Value {
    json!(language)
}

async fn consumers(call: MqadminCommandContext) -> Result<()> {
    let found = connection(&call, call.require("consumerGroup")).await?;
    let mut listing = MqadminTable::new(&CONSUMERS);
    found
        .connection_set
        .iter()
        .for_each(|member| listing.row(client(member)));
    call.output.show(&found, || {
        crate::output::print(&listing.text());
        say!("\nBelow is subscription:\n{:<20} #SubExpression", "#Topic");
        for subscription in found.subscription_table.values() {
            say!("{:<20} {}", subscription.topic, subscription.sub_string);
        }
        say!();
        say!("ConsumeType: {}", found.consume_type);
        say!("MessageModel: {}", found.message_model);
        say!("ConsumeFromWhere: {}", found.consume_from_where);
    })
}

const PRODUCERS: MqadminTableLayout = MqadminTableLayout {
    heading_format: "",
    row_format: "%04d  %-32s %-22s %-8s %s",
    columns: &[
        ("", "number"),
        ("", "clientId"),
        ("", "clientAddr"),
        ("", "language"),
        ("", "version"),
    ],
};

async fn producers(call: MqadminCommandContext) -> Result<()> {
    let group = call.require("producerGroup");
    let topic = call.require("topic");
    let route = call.admin.require_route(topic).await?;
    let mut listing = MqadminTable::new(&PRODUCERS);
    // A new producer may not be connected to every broker yet.
    for address in route
        .broker_datas
        .iter()
        .filter_map(|b| select_broker_addr(&route, &b.broker_name))
    {
        let found = match call.admin.producer_connection(&address, group).await {
            Ok(found) if !found.connection_set.is_empty() => found,
            Err(error) if error.code().is_none() => return Err(error.into()),
            // A broker that does not know the group answers with an error.
            _ => continue,
        };
        for (index, member) in found.connection_set.iter().enumerate() {
            let [id, address, language, version] = client(member);
            listing.row([json!(index + 1), id, address, language, version]);
        }
        return call.show(&listing);
    }
    bail!("no producer of the group {group} is connected to a broker of {topic}")
}

async fn all_producers(call: MqadminCommandContext) -> Result<()> {
    let found = call.admin.producers(call.require("broker")).await?;
    call.output.show(&found, || {
        for (group, members) in &found.data {
            if members.is_empty() {
                say!("producer group ({group}) instances are empty");
            }
            for p in members {
                say!(
                    "producer group ({group}) instance : clientId={},remoteIP={}, language={}, version={}, lastUpdateTimestamp={}",
                    p.client_id,
                    p.remote_ip,
                    java::format("%s", &[language(p.language)]),
                    p.version,
                    p.last_update_timestamp
                );
            }
        }
    })
}

/// Apache's tool writes the same information to its log file.
async fn monitor(call: MqadminCommandContext) -> Result<()> {
    const INTERVAL: Duration = Duration::from_secs(60);
    repeat(Some(INTERVAL.as_secs()), async || {
        for topic in call.admin.topic_list().await?.topic_list {
            let Some(group) = topic.strip_prefix("%RETRY%") else {
                continue;
            };
            let behind = consumer_lag(
                &call
                    .admin
                    .group_stats(group, None)
                    .await?
                    .unwrap_or_default(),
            );
            if behind > 0 {
                let at = java::seconds(java::parse_time("now")?);
                say!("{at} {group} has {behind} messages to consume");
            }
        }
        Ok(())
    })
    .await
}
