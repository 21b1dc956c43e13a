//! Commands for topics.

use std::collections::{BTreeMap, BTreeSet};

use admin::{OrderConfUpdateMode, read_queues, select_broker_addr};
use anyhow::{Context, Result, bail};
use protocol::body::{
    CreateTopicListRequestBody, MessageQueue, PERM_READ, PERM_WRITE, QueueData, TopicConfig,
    TopicRouteData,
};
use protocol::constants::{MASTER_ID, ORDER_TOPIC_CONFIG};
use serde_json::json;

use super::java::{self, ResultTable, TableLayout};
use super::{
    BROKER, CLUSTER, CommandContext, CommandSpec, ROUTE_TOPIC, TOPIC, flag, required, value,
};
use crate::message::allocate;

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::action(
        "updateTopic",
        "Creates a topic, or changes it",
        &[
            BROKER,
            CLUSTER,
            value('a', "attributes", "Changes of attributes, +a=b,-c"),
            TOPIC,
            value(
                'r',
                "readQueueNums",
                "Queues to read on each broker (default: 8)",
            ),
            value(
                'w',
                "writeQueueNums",
                "Queues to write on each broker (default: 8)",
            ),
            value('p', "perm", "2 write, 4 read, 6 both (default: 6)"),
            value(
                'o',
                "order",
                "true: queues stay as they are when brokers come and go",
            ),
            value('u', "unit", "true: a topic of one unit"),
            value('s', "hasUnitSub", "true: with subscriptions of units"),
        ],
        |call| Box::pin(update(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "updateTopicList",
        "Creates or changes the topics of a file",
        &[
            BROKER,
            CLUSTER,
            required(
                'f',
                "filename",
                "A JSON array of objects with topicName, readQueueNums, writeQueueNums, perm …",
            ),
        ],
        |call| Box::pin(update_list(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "deleteTopic",
        "Deletes a topic from brokers and name servers, with its messages",
        &[TOPIC, required('c', "clusterName", "Its cluster")],
        |call| Box::pin(delete(call)),
    ),
    CommandSpec::action(
        "updateTopicPerm",
        "Changes who may read and write a topic",
        &[
            BROKER,
            CLUSTER,
            TOPIC,
            required('p', "perm", "2 write, 4 read, 6 both"),
        ],
        |call| Box::pin(update_perm(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::query(
        "topicRoute",
        "Where a topic lives: its queues and brokers",
        &[TOPIC, flag('l', "list", "As a table")],
        |call| Box::pin(show_route(call)),
    ),
    CommandSpec::query(
        "topicStatus",
        "First and last offset of each queue, and the time of the last message",
        &[TOPIC, ROUTE_TOPIC],
        |call| Box::pin(show_status(call)),
    ),
    CommandSpec::query(
        "topicClusterList",
        "The clusters that have a topic",
        &[TOPIC],
        |call| Box::pin(show_clusters(call)),
    ),
    CommandSpec::query(
        "topicList",
        "Every topic the name servers know",
        &[flag(
            'c',
            "clusterModel",
            "With cluster and consumer groups",
        )],
        |call| Box::pin(list(call)),
    ),
    CommandSpec::action(
        "allocateMQ",
        "How the queues of a topic would be shared among consumers",
        &[
            TOPIC,
            required('i', "ipList", "The consumers, parted by ','"),
        ],
        |call| Box::pin(allocate_queues(call)),
    ),
    CommandSpec::action(
        "updateOrderConf",
        "Shows or changes how many queues an ordered topic has on which broker",
        &[
            TOPIC,
            value('v', "orderConf", "brokerName:queues;brokerName:queues"),
            required('m', "method", "get, put or delete"),
        ],
        |call| Box::pin(manage_order_conf(call)),
    ),
];

/// `updateTopic`: creates or changes a topic on one broker, or on all masters of a cluster, and
/// prints its settings.
async fn update(call: CommandContext) -> Result<()> {
    const UNIT_FLAG: i32 = 1;
    const UNIT_SUB_FLAG: i32 = 2;
    let masters = call.masters("brokerAddr", "clusterName").await?;
    let flag_bit = |option, bit| {
        if call.parse_bool(option) == Some(true) {
            bit
        } else {
            0
        }
    };
    let topic_config = TopicConfig {
        topic_name: call.require("topic").to_owned(),
        read_queue_nums: call.number("readQueueNums")?.unwrap_or(8),
        write_queue_nums: call.number("writeQueueNums")?.unwrap_or(8),
        perm: call.number("perm")?.unwrap_or(PERM_READ | PERM_WRITE),
        order: call.parse_bool("order") == Some(true),
        topic_sys_flag: flag_bit("unit", UNIT_FLAG) | flag_bit("hasUnitSub", UNIT_SUB_FLAG),
        ..TopicConfig::default()
    };

    let attributes = call.get("attributes");
    let single_broker_address = call.get("brokerAddr");

    // For an ordered topic, `apply_topic` also writes `orderConf` to the name servers and returns
    // it. `orderConf` has one entry per broker, with that broker's queue count. Updating one broker
    // keeps the entries of the other brokers, whereas updating the cluster replaces all entries.
    let (order_conf_mode, scope) = match single_broker_address {
        Some(_) => (OrderConfUpdateMode::Merge, "broker"),
        None => (OrderConfUpdateMode::Replace, "cluster"),
    };
    let order_conf = call
        .admin
        .apply_topic(&masters, &topic_config, attributes, order_conf_mode)
        .await
        .into_result()?;

    // Print in the same order as Apache's `mqadmin`: the "create topic" lines come before the
    // `orderConf` line for a cluster, but after it for a single broker.
    let print_created = |address: &str| say!("create topic to {address} success.");
    if single_broker_address.is_none() {
        masters.iter().for_each(|address| print_created(address));
    }
    if let Some(entries) = order_conf {
        say!("set {scope} orderConf. isOrder=true, orderConf=[{entries}]");
    }
    if let Some(address) = single_broker_address {
        print_created(address);
    }

    say!(
        "{}",
        java::topic(&topic_config, &format_attribute_changes(attributes))
    );
    Ok(())
}

/// Formats the changes in `--attributes` like the entries of a Java map. A change without a value,
/// such as the removal `-key`, becomes `-key=`.
fn format_attribute_changes(attributes: Option<&str>) -> String {
    let changes: Vec<String> = attributes
        .iter()
        .flat_map(|changes| changes.split(','))
        .map(|change| {
            if change.contains('=') {
                change.to_owned()
            } else {
                format!("{change}=")
            }
        })
        .collect();
    changes.join(", ")
}

/// Reads a JSON array of objects from a file. Fields that are missing from an object get their
/// default values.
pub(super) fn read_list<T: serde::de::DeserializeOwned>(file: &str) -> Result<Vec<T>> {
    let text = std::fs::read(file).with_context(|| format!("cannot read {file}"))?;
    let list: Vec<T> = protocol::json::from_slice(&text)
        .with_context(|| format!("{file} is no JSON array of them"))?;
    if list.is_empty() {
        bail!("{file} lists nothing");
    }
    Ok(list)
}

async fn update_list(call: CommandContext) -> Result<()> {
    let topics = CreateTopicListRequestBody {
        topic_config_list: read_list(call.require("filename"))?,
    };
    for address in call.masters("brokerAddr", "clusterName").await? {
        call.admin.create_topics(&address, &topics).await?;
        say!("submit batch of topic config to {address} success, please check the result later.");
    }
    Ok(())
}

async fn delete(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let cluster = call.require("clusterName");
    let masters = call.admin.masters(Some(cluster)).await?;
    call.admin
        .delete_topic(masters.values(), topic, Some(cluster))
        .await
        .into_result()?;
    say!("delete topic [{topic}] from cluster [{cluster}] success.");
    say!("delete topic [{topic}] from NameServer success.");
    Ok(())
}

/// `updateTopicPerm`: changes the permission of a topic on one broker, or on all masters of a
/// cluster that have the topic.
async fn update_perm(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let perm: i32 = call.require_number("perm")?;
    let route = call.admin.require_route(topic).await?;
    let masters = call.masters("brokerAddr", "clusterName").await?;

    if let Some(address) = call.get("brokerAddr") {
        let Some(queue_data) = queues_on_master(&route, address) else {
            bail!("{address} is no master with the topic {topic}");
        };
        if queue_data.perm == perm {
            say!("new perm equals to the old one!");
            return Ok(());
        }

        let config = set_perm_on_master(&call, address, topic, queue_data, perm).await?;
        let no_attributes = "";
        say!("{}.", java::topic(&config, no_attributes));
    } else {
        for address in &masters {
            if let Some(queue_data) = queues_on_master(&route, address) {
                set_perm_on_master(&call, address, topic, queue_data, perm).await?;
            }
        }
    }
    Ok(())
}

/// Returns the queue data that `route` has for the master at `address`. Returns `None` if no master
/// with that address has the topic.
fn queues_on_master<'a>(route: &'a TopicRouteData, address: &str) -> Option<&'a QueueData> {
    let broker = route.broker_datas.iter().find(|data| {
        data.broker_addrs
            .get(&MASTER_ID)
            .is_some_and(|master| master == address)
    })?;
    queues_on(route, &broker.broker_name)
}

/// Changes the permission of `topic` on one master, and prints the change. `queue_data` holds the
/// topic's current settings on that master. Returns the new settings.
async fn set_perm_on_master(
    call: &CommandContext,
    address: &str,
    topic: &str,
    queue_data: &QueueData,
    perm: i32,
) -> Result<TopicConfig> {
    // `create_topic` replaces all settings of the topic, so copy the current ones.
    let config = TopicConfig {
        topic_sys_flag: queue_data.topic_sys_flag,
        write_queue_nums: queue_data.write_queue_nums,
        ..TopicConfig::new(topic, queue_data.read_queue_nums, perm)
    };
    call.admin.create_topic(address, &config).await?;
    say!(
        "update topic perm from {} to {perm} in {address} success.",
        queue_data.perm
    );
    Ok(config)
}

/// The queue counts and the permission that a topic has on one broker.
fn queues_on<'a>(route: &'a TopicRouteData, broker_name: &str) -> Option<&'a QueueData> {
    route
        .queue_datas
        .iter()
        .find(|queues| queues.broker_name == broker_name)
}

const ROUTE: TableLayout = TableLayout {
    heading_format: "%-45s %-32s %-50s %-10s %-11s %-5s",
    row_format: "%-45s %-32s %-50s %-10s %-11s %-5s",
    columns: &[
        ("#ClusterName", "clusterName"),
        ("#BrokerName", "brokerName"),
        ("#BrokerAddrs", "brokerAddrs"),
        ("#ReadQueue", "readQueueNums"),
        ("#WriteQueue", "writeQueueNums"),
        ("#Perm", "perm"),
    ],
};

/// `topicRoute`: prints the route of a topic as JSON or YAML. With `--list`, it prints a table with
/// a row for each broker group and a row of totals.
async fn show_route(call: CommandContext) -> Result<()> {
    let route = call.admin.require_route(call.require("topic")).await?;
    if !call.has("list") {
        return call.output.print(&route);
    }

    // Add a row for each broker group that has queues, and sum the queue counts.
    let mut listing = ResultTable::new(&ROUTE);
    let mut read_total = 0;
    let mut write_total = 0;
    let mut brokers: Vec<_> = route.broker_datas.iter().collect();
    brokers.sort_by_key(|broker| &broker.broker_name);
    for broker in brokers {
        let Some(queue_data) = queues_on(&route, &broker.broker_name) else {
            continue;
        };
        read_total += queue_data.read_queue_nums;
        write_total += queue_data.write_queue_nums;
        listing.row([
            json!(broker.cluster),
            json!(broker.broker_name),
            json!(java::map(&broker.broker_addrs)),
            json!(queue_data.read_queue_nums),
            json!(queue_data.write_queue_nums),
            json!(queue_data.perm),
        ]);
    }

    call.output.show(&listing.json(), || {
        const TABLE_WIDTH: usize = 158;

        crate::output::print(&listing.text());
        say!("{}", "-".repeat(TABLE_WIDTH));

        // In the row of totals, the column for the broker name shows the number of broker groups.
        let broker_names: BTreeSet<&str> = route
            .queue_datas
            .iter()
            .map(|q| q.broker_name.as_str())
            .collect();
        let total_row = [
            json!("Total:"),
            json!(broker_names.len()),
            json!(""),
            json!(read_total),
            json!(write_total),
            json!(""),
        ];
        say!("{}", java::format(ROUTE.row_format, &total_row));
    })
}

const STATUS: TableLayout = TableLayout {
    heading_format: "%-32s  %-4s  %-20s  %-20s    %s",
    row_format: "%-32.32s  %-4d  %-20d  %-20d    %s",
    columns: &[
        ("#Broker Name", "brokerName"),
        ("#QID", "queueId"),
        ("#Min Offset", "minOffset"),
        ("#Max Offset", "maxOffset"),
        ("#Last Updated", "lastUpdated"),
    ],
};

/// `topicStatus`: prints the offset range of each queue of a topic, and the topic's put rate.
async fn show_status(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");

    // Despite its name, `--cluster` takes a topic. If the option is given, the brokers are taken
    // from the route of that topic.
    let route = call
        .admin
        .require_route(call.get("cluster").unwrap_or(topic))
        .await?;

    let mut listing = ResultTable::new(&STATUS);
    let mut put_tps = 0.0;
    let mut broker_names: Vec<&str> = route
        .broker_datas
        .iter()
        .map(|b| b.broker_name.as_str())
        .collect();
    broker_names.sort_unstable();
    for address in broker_names
        .iter()
        .filter_map(|name| select_broker_addr(&route, name))
    {
        let stats = call.admin.topic_stats(&address, topic).await?;
        put_tps += stats.topic_put_tps.unwrap_or_default();

        for (queue, queue_stats) in stats.offset_table.iter() {
            let last_update = match queue_stats.last_update_timestamp {
                0 => String::new(),
                ms => java::time(ms),
            };
            listing.row([
                json!(queue.broker_name),
                json!(queue.queue_id),
                json!(queue_stats.min_offset),
                json!(queue_stats.max_offset),
                json!(last_update),
            ]);
        }
    }

    call.output.show(&listing.json(), || {
        crate::output::print(&listing.text());
        say!("\nTopic Put TPS: {put_tps:?}");
    })
}

/// The clusters that have a topic.
fn clusters_of(route: &TopicRouteData) -> BTreeSet<&str> {
    route
        .broker_datas
        .iter()
        .map(|broker| broker.cluster.as_str())
        .collect()
}

async fn show_clusters(call: CommandContext) -> Result<()> {
    let route = call.admin.require_route(call.require("topic")).await?;
    let names = clusters_of(&route);
    call.output
        .show(&names, || names.iter().for_each(|name| say!("{name}")))
}

const TOPIC_CONSUMERS: TableLayout = TableLayout {
    heading_format: "%-20s  %-48s  %-48s",
    row_format: "%-20.20s  %-64.64s  %-64.64s",
    columns: &[
        ("#Cluster Name", "clusterName"),
        ("#Topic", "topic"),
        ("#Consumer Group", "consumerGroup"),
    ],
};

/// Returns the consumer groups that have consumed a topic, according to one broker in the topic's
/// route. The set is empty if the route has no broker.
pub(super) async fn groups_of(
    call: &CommandContext,
    route: &TopicRouteData,
    topic: &str,
) -> Result<BTreeSet<String>> {
    let broker = route
        .broker_datas
        .iter()
        .find_map(|broker| select_broker_addr(route, &broker.broker_name));
    Ok(match broker {
        Some(address) => {
            call.admin
                .topic_consume_by_who(&address, topic)
                .await?
                .group_list
        }
        None => BTreeSet::new(),
    })
}

/// Whether a topic contains retries or dead letters of a group.
pub(super) fn is_retry_or_dlq(topic: &str) -> bool {
    topic.starts_with("%RETRY%") || topic.starts_with("%DLQ%")
}

async fn list(call: CommandContext) -> Result<()> {
    let topics = call.admin.topic_list().await?.topic_list;
    if !call.has("clusterModel") {
        return call
            .output
            .show(&topics, || topics.iter().for_each(|topic| say!("{topic}")));
    }

    let mut listing = ResultTable::new(&TOPIC_CONSUMERS);
    for topic in topics.iter().filter(|topic| !is_retry_or_dlq(topic)) {
        // A topic that was deleted after it was listed has no route, and gets empty cells.
        let route = call.admin.topic_route(topic).await?.unwrap_or_default();
        let cluster = clusters_of(&route)
            .first()
            .map(|name| (*name).to_owned())
            .unwrap_or_default();

        let mut groups = groups_of(&call, &route, topic).await?;

        // A topic without consumers still gets a row.
        if groups.is_empty() {
            groups.insert(String::new());
        }
        for group in groups {
            listing.row([json!(cluster), json!(topic), json!(group)]);
        }
    }
    call.show(&listing)
}

async fn allocate_queues(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let route = call.admin.require_route(topic).await?;
    let queues: Vec<_> = read_queues(&route, topic).into_keys().collect();
    let members: BTreeSet<String> = call
        .require("ipList")
        .split(',')
        .map(str::to_owned)
        .collect();
    let shares: BTreeMap<&String, &[MessageQueue]> = members
        .iter()
        .map(|member| (member, allocate(&queues, &members, member)))
        .collect();
    say!("{}", json!({"result": shares}));
    Ok(())
}

async fn manage_order_conf(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    match call.require("method") {
        "get" => {
            let order_conf = call
                .admin
                .get_kv(ORDER_TOPIC_CONFIG, topic)
                .await?
                .with_context(|| format!("{topic} has no orderConf"))?;
            say!("get orderConf success. topic=[{topic}], orderConf=[{order_conf}] ");
        }
        "put" => {
            let queues = call
                .get("orderConf")
                .filter(|queues| !queues.is_empty())
                .context("put needs --orderConf brokerName:queues;brokerName:queues")?;
            call.admin.put_kv(ORDER_TOPIC_CONFIG, topic, queues).await?;
            say!("update orderConf success. topic=[{topic}], orderConf=[{queues}]");
        }
        "delete" => {
            call.admin.delete_kv(ORDER_TOPIC_CONFIG, topic).await?;
            say!("delete orderConf success. topic=[{topic}]");
        }
        other => bail!("--method {other}: expected get, put or delete"),
    }
    Ok(())
}
