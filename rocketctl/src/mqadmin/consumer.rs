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

use super::java::{self, ResultTable, TableLayout};
use super::topic::read_list;
use super::{
    BROKER, CLUSTER, CommandContext, CommandSpec, OptionKind, ROUTE_TOPIC, flag, opt, repeat,
    required, value,
};

const GROUP: super::OptionSpec = required('g', "consumerGroup", "Consumer group");
const GROUP_NAME: super::OptionSpec = required('g', "groupName", "Consumer group");

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::action(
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
                OptionKind::Value,
                "Changes of attributes, +a=b,-c",
            ),
        ],
        |call| Box::pin(update(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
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
    CommandSpec::action(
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
    CommandSpec::action(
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
    CommandSpec::query(
        "getConsumerConfig",
        "The settings of a consumer group on each broker",
        &[GROUP_NAME],
        |call| Box::pin(show_config(call)),
    ),
    CommandSpec::query(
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
            ROUTE_TOPIC,
        ],
        |call| Box::pin(show_progress(call)),
    ),
    CommandSpec::action(
        "consumerStatus",
        "What the members of a consumer group tell of themselves, each in a file",
        &[
            GROUP,
            value('i', "clientId", "Only this member, on the screen"),
            BROKER,
            flag('s', "jstack", "With the stacks of its threads"),
        ],
        |call| Box::pin(show_status(call)),
    ),
    CommandSpec::query(
        "consumerConnection",
        "The members of a consumer group and what they subscribe to",
        &[GROUP, BROKER],
        |call| Box::pin(show_consumers(call)),
    ),
    CommandSpec::query(
        "producerConnection",
        "The members of a producer group",
        &[
            required('g', "producerGroup", "Producer group"),
            super::TOPIC,
        ],
        |call| Box::pin(show_producers(call)),
    ),
    CommandSpec::query(
        "producer",
        "Every producer of a broker",
        &[required('b', "broker", "Broker address, host:port")],
        |call| Box::pin(show_all_producers(call)),
    ),
    CommandSpec::action(
        "startMonitoring",
        "Names the groups that are behind, again and again",
        &[],
        |call| Box::pin(monitor(call)),
    ),
];

/// Returns the name and value of each field of a group, in the order of upstream's
/// `SubscriptionGroupConfig`.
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

/// Upstream's `GroupRetryPolicy.toString`.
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

/// `updateSubGroup`: creates or replaces a consumer group on the selected masters, and prints its
/// settings. An omitted option gets its default, not the value that the group had before.
async fn update(call: CommandContext) -> Result<()> {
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

    // `--attributes` lists changes of the form `+name=value` or `-name`. The broker interprets the
    // `+` and `-`, so they stay part of the names. A removal has an empty value.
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

    let fields = group_fields(&group).map(|(name, value)| (name, java::format("%s", &[value])));
    say!("SubscriptionGroupConfig{}", java::map(fields));
    Ok(())
}

async fn set_mode(call: CommandContext) -> Result<()> {
    let request = SetMessageRequestModeRequestBody {
        topic: call.require("topicName").to_owned(),
        consumer_group: call.require("groupName").to_owned(),
        mode: call.require("mode").to_owned(),
        pop_share_queue_num: call.number("popShareQueueNum")?.unwrap_or(0),
    };
    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin.set_request_mode(&address, &request).await?;
        say!("set consume mode to {address} success.");
    }

    say!(
        "topic[{}] group[{}] consume mode[{}] popShareQueueNum[{}]",
        request.topic,
        request.consumer_group,
        request.mode,
        request.pop_share_queue_num
    );

    Ok(())
}

async fn update_list(call: CommandContext) -> Result<()> {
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

/// `deleteSubGroup`: deletes a consumer group from one broker, or from all masters of a cluster.
async fn delete(call: CommandContext) -> Result<()> {
    let group = call.require("groupName");
    let removes_offsets = call.parse_bool("removeOffset").unwrap_or(false);
    // The cluster whose masters are addressed. It is `None` if `--brokerAddr` is given, because
    // that option takes precedence over `--clusterName`.
    let selected_cluster = match call.get("brokerAddr") {
        Some(_) => None,
        None => call.get("clusterName"),
    };

    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin
            .delete_subscription_group(&address, group, removes_offsets)
            .await?;
        match selected_cluster {
            Some(cluster) => say!(
                "delete subscription group [{group}] from broker [{address}] in cluster [{cluster}] success."
            ),
            None => say!("delete subscription group [{group}] from broker [{address}] success."),
        }
    }

    // A group that is deleted from the whole cluster also loses its retry and dead-letter topics.
    if let Some(cluster) = selected_cluster {
        let masters = call.admin.masters(Some(cluster)).await?;
        for prefix in ["%RETRY%", "%DLQ%"] {
            call.admin
                .delete_topic(masters.values(), &format!("{prefix}{group}"), Some(cluster))
                .await
                .into_result()?;
        }
    }
    Ok(())
}

/// `getConsumerConfig`: prints the settings of a consumer group for each broker group that has it.
async fn show_config(call: CommandContext) -> Result<()> {
    let group = call.require("groupName");
    let cluster_info = call.admin.cluster_info().await?;
    let mut configs = BTreeMap::new();
    for (broker_name, broker_group) in &cluster_info.broker_addr_table {
        // Ask the member with the lowest id, which is the master if there is one.
        let address = broker_group
            .broker_addrs
            .values()
            .next()
            .context("a broker without an address")?;
        if let Some(config) = call.admin.subscription_group(address, group).await? {
            configs.insert((broker_group.cluster.clone(), broker_name.clone()), config);
        }
    }

    if configs.is_empty() {
        bail!("no broker has the consumer group {group}");
    }

    let json: Vec<Value> = configs
        .iter()
        .map(|((cluster, broker_name), config)| json!({"clusterName": cluster, "brokerName": broker_name, "config": config}))
        .collect();
    call.output.show(&json, || {
        for ((cluster, broker_name), config) in &configs {
            let separator = "=".repeat(29);
            say!("{separator}{cluster}:{broker_name}{separator}");
            for (name, value) in group_fields(config) {
                let value = if value.is_null() { json!("") } else { value };
                say!("{}", java::format("%-40s=  %s", &[json!(name), value]));
            }
        }
    })
}

const QUEUES: TableLayout = TableLayout {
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

const QUEUES_WITH_CLIENTS: TableLayout = TableLayout {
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

const GROUPS: TableLayout = TableLayout {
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

/// Returns the offsets of a group in `topic`, or in all topics if no topic is given.
///
/// Fails if no broker knows the group. If the group has no offsets, the result is empty only for an
/// online group in clustering mode. An offline group without offsets is an error. So is a
/// broadcasting group, whose consumers store their offsets themselves.
pub(super) async fn consume_stats(
    call: &CommandContext,
    group: &str,
    topic: Option<&str>,
) -> Result<ConsumeStats> {
    let stats = call
        .admin
        .group_stats(group, topic)
        .await?
        .with_context(|| format!("no broker knows the consumer group {group}"))?;
    if stats.offset_table.is_empty() {
        let connection = connection(call, group)
            .await
            .with_context(|| format!("the consumer group {group} has no such offsets"))?;
        if connection.message_model == MessageModel::Broadcasting {
            bail!("the consumers of {group} broadcast, so they store their offsets themselves");
        }
    }
    Ok(stats)
}

/// `consumerProgress`: prints the offsets and the lag of a group in each queue, followed by the
/// totals. Without `--groupName`, it prints a summary of all groups instead.
async fn show_progress(call: CommandContext) -> Result<()> {
    let Some(group) = call.get("groupName") else {
        return show_all_groups(call).await;
    };
    let stats = consume_stats(&call, group, call.get("topicName")).await?;
    let shows_clients = call.parse_bool("showClientIP") == Some(true);
    let (layout, client_by_queue) = if shows_clients {
        (&QUEUES_WITH_CLIENTS, queue_owners(&call, group).await?)
    } else {
        (&QUEUES, BTreeMap::new())
    };

    let mut listing = ResultTable::new(layout);
    let mut total_lag = 0;
    let mut total_inflight = 0;
    for (queue, offsets) in stats.offset_table.iter() {
        // The lag leaves out the messages that the group's tag filter excludes.
        let lag =
            offsets.broker_offset - offsets.consumer_offset - offsets.filtered_count.unwrap_or(0);

        // A message is in flight if it has been pulled but its offset is not committed yet. Unlike
        // the lag, this count includes the messages that the filter excludes. So cap the count at
        // the lag if the broker reports excluded messages.
        let mut inflight = offsets.pull_offset.unwrap_or_default() - offsets.consumer_offset;
        if offsets.filtered_count.is_some() {
            inflight = inflight.min(lag);
        }
        total_lag += lag;
        total_inflight += inflight;

        let last_time = match offsets.last_timestamp {
            0 => "N/A".to_owned(),
            ms => java::seconds(ms),
        };
        let mut cells = vec![
            json!(queue.topic),
            json!(queue.broker_name),
            json!(queue.queue_id),
            json!(offsets.broker_offset),
            json!(offsets.consumer_offset),
        ];
        if shows_clients {
            cells.push(json!(
                client_by_queue.get(queue).map_or("N/A", String::as_str)
            ));
        }
        cells.extend([json!(lag), json!(inflight), json!(last_time)]);
        listing.row(cells);
    }

    let json = json!({
        "group": group,
        "consumeTps": stats.consume_tps,
        "diffTotal": total_lag,
        "inflightTotal": total_inflight,
        "queues": listing.json(),
    });
    call.output.show(&json, || {
        crate::output::print(&listing.text());
        say!("\nConsume TPS: {:.2}", stats.consume_tps);
        say!("Consume Diff Total: {total_lag}");
        say!("Consume Inflight Total: {total_inflight}");
    })
}

/// The IP address of the group member that consumes each queue.
async fn queue_owners(
    call: &CommandContext,
    group: &str,
) -> Result<BTreeMap<MessageQueue, String>> {
    let mut owners = BTreeMap::new();
    // A group that is offline has no consumers.
    let Some(connection) = connection_if_online(call, group).await? else {
        return Ok(owners);
    };

    for member in connection.connection_set {
        let info = running_info(call, group, &member.client_id, false).await?;

        // A client id has the form `<IP address>@<instance name>`.
        let address = member.client_id.split('@').next().unwrap_or_default();
        owners.extend(
            info.mq_table
                .0
                .into_keys()
                .map(|queue| (queue, address.to_owned())),
        );
    }
    Ok(owners)
}

/// `consumerProgress` without `--groupName`: prints one row for each consumer group. The groups are
/// found through their retry topics.
async fn show_all_groups(call: CommandContext) -> Result<()> {
    let mut listing = ResultTable::new(&GROUPS);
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

        let (version, consume_type, message_model) = match &connection {
            Some(connection) => describe_consumers(connection),
            None => ("OFFLINE".to_owned(), "", ""),
        };

        listing.row([
            json!(group),
            json!(connection.map_or(0, |online| online.connection_set.len())),
            json!(version),
            json!(consume_type),
            json!(message_model),
            json!(stats.consume_tps as i64),
            json!(consumer_lag(&stats)),
        ]);
    }
    call.show(&listing)
}

/// Returns the `#Version`, `#Type` and `#Model` columns of an online group. The version is the
/// oldest client version in the group.
fn describe_consumers(connection: &ConsumerConnection) -> (String, &'static str, &'static str) {
    let oldest_version = connection
        .connection_set
        .iter()
        .map(|member| member.version)
        .min()
        .unwrap_or_default();
    let kind = if connection.consume_type == ConsumeType::ConsumeActively {
        "PULL"
    } else {
        "PUSH"
    };
    let model = if connection.consume_type == ConsumeType::ConsumePassively {
        connection.message_model.as_str()
    } else {
        ""
    };
    (version_name(oldest_version), kind, model)
}

/// Like [`connection_if_online`], but fails if the group has no connected consumer.
pub(super) async fn connection(call: &CommandContext, group: &str) -> Result<ConsumerConnection> {
    connection_if_online(call, group)
        .await?
        .with_context(|| format!("the consumer group {group} is offline, or no broker knows it"))
}

/// Returns the connected consumers of a group, or `None` if the group is offline or unknown to the
/// brokers.
///
/// Asks the broker given with `--brokerAddr`, or else the brokers of the group's retry topic. The
/// first response that lists consumers is returned, because every consumer connects to all of those
/// brokers.
pub(super) async fn connection_if_online(
    call: &CommandContext,
    group: &str,
) -> Result<Option<ConsumerConnection>> {
    // Some commands that call this function do not define the option `--brokerAddr`. `call.get`
    // works only for defined options, so use `try_get_one`.
    let brokers = match call.matches.try_get_one::<String>("brokerAddr") {
        Ok(Some(address)) => vec![address.trim().to_owned()],
        _ => {
            let Some(retry_route) = call.admin.topic_route(&format!("%RETRY%{group}")).await?
            else {
                return Ok(None);
            };
            retry_route
                .broker_datas
                .iter()
                .map(|broker| &broker.broker_name)
                .filter_map(|name| select_broker_addr(&retry_route, name))
                .collect()
        }
    };

    for address in brokers {
        if let Some(connection) = call.admin.consumer_connection(&address, group).await?
            && !connection.connection_set.is_empty()
        {
            return Ok(Some(connection));
        }
    }
    Ok(None)
}

/// Fetches the running info of the consumer `client`, including its thread stacks if `jstack` is
/// set. The request has to be forwarded by a broker, so the brokers of the group's retry topic are
/// tried until one succeeds.
pub(super) async fn running_info(
    call: &CommandContext,
    group: &str,
    client: &str,
    jstack: bool,
) -> Result<ConsumerRunningInfo> {
    let retry_route = call.admin.require_route(&format!("%RETRY%{group}")).await?;

    let mut last_error = None;
    for broker in &retry_route.broker_datas {
        let Some(address) = select_broker_addr(&retry_route, &broker.broker_name) else {
            continue;
        };
        match call
            .admin
            .consumer_running_info(&address, group, client, jstack)
            .await
        {
            Ok(info) => return Ok(info),
            Err(error) => last_error = Some(error),
        }
    }

    Err(last_error.map_or_else(|| anyhow::anyhow!("no broker knows {client}"), Into::into))
}

/// Formats a consumer's report as text, like upstream's `ConsumerRunningInfo.formatString`.
fn format_running_info(info: &ConsumerRunningInfo) -> String {
    let mut text = "#Consumer Properties#\n".to_owned();
    for (name, value) in &info.properties {
        text += &format!("{name:<40}: {value}\n");
    }

    text += "\n\n#Consumer Subscription#\n";
    for (index, subscription) in info.subscription_set.iter().enumerate() {
        text += &format!(
            "{:03} Topic: {:<40} ClassFilter: {:<8} SubExpression: {}\n",
            index + 1,
            subscription.topic,
            subscription.class_filter_mode,
            subscription.sub_string
        );
    }

    text += &format_queue_sections(info);
    text += &format_rate_section(info);

    if let Some(user_info) = &info.user_consumer_info {
        text += "\n\n#User Consume Info#\n";
        for (name, value) in user_info {
            text += &format!("{name:<40}: {value}\n");
        }
    }
    if let Some(stacks) = &info.jstack {
        text += &format!("\n\n#Consumer jstack#\n{stacks}");
    }
    text
}

/// Formats the three sections of a consumer's report that have one line for each queue.
///
/// The column widths are copied from upstream, where a heading and its rows do not always have the
/// same `topic_width`.
fn format_queue_sections(info: &ConsumerRunningInfo) -> String {
    let heading = |topic_width: usize, last_title: &str| {
        format!(
            "{:<topic_width$}  {:<32}  {:<4}  {last_title:<20}\n",
            "#Topic", "#Broker Name", "#QID"
        )
    };
    let row = |queue: &MessageQueue, topic_width: usize, last_cell: &str| {
        format!(
            "{:<topic_width$}  {:<32}  {:<4}  {last_cell}\n",
            queue.topic, queue.broker_name, queue.queue_id
        )
    };

    let mut text = "\n\n#Consumer Offset#\n".to_owned();
    text += &heading(64, "#Consumer Offset");
    for (queue, state) in info.mq_table.iter() {
        text += &row(queue, 32, &format!("{:<20}", state.commit_offset));
    }

    text += "\n\n#Consumer MQ Detail#\n";
    text += &heading(64, "#ProcessQueueInfo");
    for (queue, state) in info.mq_table.iter() {
        let details = format!(
            "ProcessQueueInfo [commitOffset={}, cachedMsgMinOffset={}, cachedMsgMaxOffset={}, cachedMsgCount={}, cachedMsgSizeInMiB={}, transactionMsgMinOffset={}, transactionMsgMaxOffset={}, transactionMsgCount={}, locked={}, tryUnlockTimes={}, lastLockTimestamp={}, droped={}, lastPullTimestamp={}, lastConsumeTimestamp={}]",
            state.commit_offset,
            state.cached_msg_min_offset,
            state.cached_msg_max_offset,
            state.cached_msg_count,
            state.cached_msg_size_in_mib,
            state.transaction_msg_min_offset,
            state.transaction_msg_max_offset,
            state.transaction_msg_count,
            state.locked,
            state.try_unlock_times,
            compact_local_time(state.last_lock_timestamp),
            state.droped,
            compact_local_time(state.last_pull_timestamp),
            compact_local_time(state.last_consume_timestamp),
        );
        text += &row(queue, 64, &details);
    }

    text += "\n\n#Consumer Pop Detail#\n";
    text += &heading(32, "#ProcessQueueInfo");
    for (queue, state) in info.mq_pop_table.iter().flat_map(|table| table.iter()) {
        let details = format!(
            "PopProcessQueueInfo [waitAckCount:{}, droped:{}, lastPopTimestamp:{}]",
            state.wait_ack_count, state.droped, state.last_pop_timestamp
        );
        text += &row(queue, 32, &details);
    }
    text
}

/// Formats the section of a consumer's report that shows the response times (RT) and the rates
/// (TPS) of each topic.
fn format_rate_section(info: &ConsumerRunningInfo) -> String {
    let titles = [
        "#Topic",
        "#Pull RT",
        "#Pull TPS",
        "#Consume RT",
        "#ConsumeOK TPS",
        "#ConsumeFailed TPS",
        "#ConsumeFailedMsgsInHour",
    ];
    let mut text = "\n\n#Consumer RT&TPS#\n".to_owned();
    text += &java::format(
        "%-64s  %14s %14s %14s %14s %18s %25s\n",
        &titles.map(|title| json!(title)),
    );

    for (topic, status) in &info.status_table {
        let cells = [
            json!(topic),
            json!(status.pull_rt),
            json!(status.pull_tps),
            json!(status.consume_rt),
            json!(status.consume_ok_tps),
            json!(status.consume_failed_tps),
            json!(status.consume_failed_msgs),
        ];
        text += &java::format("%-32s  %14.2f %14.2f %14.2f %14.2f %18.2f %25d\n", &cells);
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

/// Describes each queue on which a push consumer is stuck, one line per queue (upstream:
/// `ConsumerRunningInfo.analyzeProcessQueue`). For other consumers the result is empty.
fn blocked_queues(client: &str, info: &ConsumerRunningInfo, now_ms: i64) -> Vec<String> {
    const MAX_IDLE_MS: i64 = 60_000;
    let is_push_consumer = property(info, "PROP_CONSUME_TYPE") == "CONSUME_PASSIVELY";
    if !is_push_consumer {
        return Vec::new();
    }

    let is_orderly = property(info, "PROP_CONSUMEORDERLY") == "true";
    let mut lines = Vec::new();
    for (queue, state) in info.mq_table.iter() {
        let queue_name = java::queue(queue);
        if !is_orderly {
            // A concurrent consumer is stuck if it has cached messages, but has not consumed any
            // for a long time.
            let idle_ms = now_ms - state.last_consume_timestamp;
            if idle_ms > MAX_IDLE_MS && state.cached_msg_count > 0 {
                lines.push(format!(
                    "{client} {queue_name} can't consume for a while, maybe blocked, {idle_ms}ms"
                ));
            }
        } else if !state.locked {
            // An orderly consumer cannot consume until it holds the queue's lock.
            let unlocked_ms = now_ms - state.last_lock_timestamp;
            lines.push(format!(
                "{client} {queue_name} can't lock for a while, {unlocked_ms}ms"
            ));
        } else if state.droped && state.try_unlock_times > 0 {
            // The orderly consumer has given up the queue, but cannot release its lock.
            let attempts = state.try_unlock_times;
            lines.push(format!(
                "{client} {queue_name} unlock {attempts} times, still failed"
            ));
        }
    }
    lines
}

/// `consumerStatus`: prints the report of the consumer given with `--clientId`. Without that
/// option, the command writes the report of each member of the group to a file, lists the files,
/// and checks the group for problems.
async fn show_status(call: CommandContext) -> Result<()> {
    const COLUMNS: &str = "%-10s %-40s %-20s %s";
    let group = call.require("consumerGroup");
    let with_stack_traces = call.has("jstack");
    if let Some(client) = call.get("clientId") {
        let info = running_info(&call, group, client, with_stack_traces).await?;
        crate::output::print(&format_running_info(&info));
        return Ok(());
    }

    let now_ms = java::parse_time("now")?;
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

    // Each consumer's report goes to a file, in a directory named after the current time.
    let mut info_by_client = BTreeMap::new();
    for member in &connection.connection_set {
        let info = match running_info(&call, group, &member.client_id, with_stack_traces).await {
            Ok(info) => info,
            Err(error) => {
                eprintln!("mqadmin: {}: {error:#}", member.client_id);
                continue;
            }
        };

        let file = format!("{now_ms}/{}", report_file_name(&member.client_id));
        std::fs::create_dir_all(now_ms.to_string())
            .and_then(|()| std::fs::write(&file, format_running_info(&info)))
            .with_context(|| format!("cannot write {file}"))?;
        info_by_client.insert(member.client_id.clone(), info);

        let cells = [
            json!(info_by_client.len()),
            json!(member.client_id),
            json!(version_name(member.version)),
            json!(file),
        ];
        say!("{}", java::format(COLUMNS, &cells));
    }

    print_group_analysis(&info_by_client, now_ms);
    Ok(())
}

/// Prints whether all consumers of a group have the same subscriptions. If they do, also prints the
/// queues on which consumers are stuck. `infos` is keyed by client id.
fn print_group_analysis(infos: &BTreeMap<String, ConsumerRunningInfo>, now_ms: i64) {
    let Some(first) = infos.values().next() else {
        return;
    };

    let subscriptions = |info: &ConsumerRunningInfo| -> BTreeMap<String, String> {
        info.subscription_set
            .iter()
            .map(|s| (s.topic.clone(), s.sub_string.clone()))
            .collect()
    };
    if infos
        .values()
        .any(|info| subscriptions(info) != subscriptions(first))
    {
        say!("\n\nWARN: Different subscription in the same group of consumer!!!");
        return;
    }

    say!("\n\nSame subscription in the same group of consumer");
    say!("\n\nRebalance OK");
    for (client, info) in infos {
        for line in blocked_queues(client, info, now_ms) {
            say!("{line}");
        }
    }
}

const CONSUMERS: TableLayout = TableLayout {
    heading_format: "%-36s %-22s %-10s %s",
    row_format: "%-36s %-22s %-10s %s",
    columns: &[
        ("#ClientId", "clientId"),
        ("#ClientAddr", "clientAddr"),
        ("#Language", "language"),
        ("#Version", "version"),
    ],
};

fn client_cells(member: &Connection) -> [Value; 4] {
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

async fn show_consumers(call: CommandContext) -> Result<()> {
    let members = connection(&call, call.require("consumerGroup")).await?;
    let mut listing = ResultTable::new(&CONSUMERS);
    for member in &members.connection_set {
        listing.row(client_cells(member));
    }

    call.output.show(&members, || {
        crate::output::print(&listing.text());
        say!("\nBelow is subscription:\n{:<20} #SubExpression", "#Topic");
        for subscription in members.subscription_table.values() {
            say!("{:<20} {}", subscription.topic, subscription.sub_string);
        }
        say!();
        say!("ConsumeType: {}", members.consume_type);
        say!("MessageModel: {}", members.message_model);
        say!("ConsumeFromWhere: {}", members.consume_from_where);
    })
}

const PRODUCERS: TableLayout = TableLayout {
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

/// `producerConnection`: prints the connected members of a producer group.
async fn show_producers(call: CommandContext) -> Result<()> {
    let group = call.require("producerGroup");
    let topic = call.require("topic");
    let route = call.admin.require_route(topic).await?;

    let mut listing = ResultTable::new(&PRODUCERS);
    // Ask the topic's brokers in turn, because a new producer may not be connected to all of them
    // yet. Show the producers of the first broker that has any.
    for address in route
        .broker_datas
        .iter()
        .filter_map(|broker| select_broker_addr(&route, &broker.broker_name))
    {
        let connection = match call.admin.producer_connection(&address, group).await {
            Ok(connection) if !connection.connection_set.is_empty() => connection,
            // An error without a response code means that the broker did not respond.
            Err(error) if error.code().is_none() => return Err(error.into()),
            // This broker has no producer of the group, which it reports as an error or as an empty
            // list.
            _ => continue,
        };

        for (index, member) in connection.connection_set.iter().enumerate() {
            let [client_id, client_address, language, version] = client_cells(member);
            listing.row([
                json!(index + 1),
                client_id,
                client_address,
                language,
                version,
            ]);
        }
        return call.show(&listing);
    }
    bail!("no producer of the group {group} is connected to a broker of {topic}")
}

async fn show_all_producers(call: CommandContext) -> Result<()> {
    let table = call.admin.producers(call.require("broker")).await?;
    call.output.show(&table, || {
        for (group, members) in &table.data {
            if members.is_empty() {
                say!("producer group ({group}) instances are empty");
            }
            for producer in members {
                say!(
                    "producer group ({group}) instance : clientId={},remoteIP={}, language={}, version={}, lastUpdateTimestamp={}",
                    producer.client_id,
                    producer.remote_ip,
                    java::format("%s", &[language(producer.language)]),
                    producer.version,
                    producer.last_update_timestamp
                );
            }
        }
    })
}

/// Once a minute, prints the consumer groups that lag behind. Apache's tool writes the same
/// information to its log file.
async fn monitor(call: CommandContext) -> Result<()> {
    const INTERVAL: Duration = Duration::from_secs(60);
    repeat(Some(INTERVAL.as_secs()), async || {
        for topic in call.admin.topic_list().await?.topic_list {
            let Some(group) = topic.strip_prefix("%RETRY%") else {
                continue;
            };

            let stats = call.admin.group_stats(group, None).await?;
            let lag = consumer_lag(&stats.unwrap_or_default());
            if lag > 0 {
                let time = java::seconds(java::parse_time("now")?);
                say!("{time} {group} has {lag} messages to consume");
            }
        }
        Ok(())
    })
    .await
}

/// Returns the name of the file for a consumer's report. The consumer chooses its own id, so
/// slashes in the id are replaced. Otherwise the id could direct the file into another directory.
fn report_file_name(client_id: &str) -> String {
    client_id.replace('/', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_id_names_a_file_in_the_report_directory() {
        assert_eq!(report_file_name("10.0.0.1@17#2"), "10.0.0.1@17#2");
        assert_eq!(report_file_name("shop/billing"), "shop_billing");
    }
}
