//! Commands for lite topics. Their output is that of Apache's `mqadmin` 5.5.

use std::collections::BTreeMap;
use std::fmt::Display;

use admin::{merge_lite_lag, route_brokers};
use anyhow::{Context as _, Result};
use protocol::body::{GetLiteGroupInfoResponseBody, LiteLagInfo};
use protocol::header::GetLiteClientInfoRequestHeader;
use serde_json::{Value, json};

use super::{BROKER, CommandContext, CommandSpec, OptionSpec, flag, java, required, value};
use crate::output::sanitize;

const PARENT: OptionSpec = required('p', "parentTopic", "Name of the parent topic");
const GROUP: OptionSpec = required('g', "group", "Consumer group");
/// The number of lite topics that `getLiteGroupInfo` lists for each broker, unless `--topK` is
/// given.
const DEFAULT_TOP_K: i32 = 20;

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "getBrokerLiteInfo",
        "Counts of lite topics and subscriptions on brokers",
        &[
            BROKER,
            value('c', "cluster", "Every master of this cluster"),
            flag('d', "showDetail", "Also the parent topics and their groups"),
        ],
        |call| Box::pin(show_brokers(call)),
    )
    .one_of(&["brokerAddr", "cluster"]),
    CommandSpec::query(
        "getParentTopicInfo",
        "The number of a topic's lite topics, their expiration, and its groups",
        &[PARENT],
        |call| Box::pin(show_parent_topic(call)),
    ),
    CommandSpec::query(
        "getLiteTopicInfo",
        "The broker, offsets and subscribers of a lite topic",
        &[
            PARENT,
            required('l', "liteTopic", "Name of the lite topic"),
            flag('s', "showClientId", "Also the ids of the subscribers"),
        ],
        |call| Box::pin(show_lite_topic(call)),
    ),
    CommandSpec::query(
        "getLiteClientInfo",
        "The subscriptions of a lite consumer",
        &[
            PARENT,
            GROUP,
            required('c', "clientId", "Client id"),
            flag('s', "showDetail", "Also the names of its lite topics"),
        ],
        |call| Box::pin(show_client(call)),
    ),
    CommandSpec::query(
        "getLiteGroupInfo",
        "The lag of a group of lite consumers",
        &[
            PARENT,
            GROUP,
            value('l', "liteTopic", "Only in this lite topic"),
            value('k', "topK", "Lite topics of each broker (default: 20)"),
        ],
        |call| Box::pin(show_group(call)),
    ),
    CommandSpec::action(
        "triggerLiteDispatch",
        "Makes brokers look at all subscriptions of a group for messages",
        &[
            PARENT,
            GROUP,
            value('c', "clientId", "Only those of this client"),
            value('b', "brokerName", "Only on this broker"),
        ],
        |call| Box::pin(dispatch(call)),
    ),
];

/// Calls `ask` with the address of each broker of the parent topic. Returns the responses by broker
/// name.
async fn ask_each<T>(
    call: &CommandContext,
    ask: impl AsyncFn(&str) -> admin::Result<T>,
) -> Result<BTreeMap<String, T>> {
    let route = call.admin.require_route(call.require(PARENT.long)).await?;
    let mut responses = BTreeMap::new();
    for (broker, address) in route_brokers(&route) {
        let response = ask(&address).await.with_context(|| broker.clone())?;
        responses.insert(broker, response);
    }
    Ok(responses)
}

/// Prints a line of a table. `cells` is a JSON array.
fn print_row(format: &str, cells: &Value) {
    say!(
        "{}",
        java::format(format, cells.as_array().map_or(&[], |cells| cells))
    );
}

/// Prints the heading of a table. `titles` are separated by `|`.
fn print_heading(format: &str, titles: &str) {
    print_row(format, &titles.split('|').collect());
}

/// Formats a timestamp as local time, or returns `placeholder` if the timestamp is not set.
fn time_or(ms: i64, placeholder: &str) -> String {
    if ms > 0 {
        java::time(ms)
    } else {
        placeholder.to_owned()
    }
}

/// Formats `items` like Java's `AbstractCollection.toString`.
fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("[{}]", items.join(", "))
}

/// `getBrokerLiteInfo`: prints the counts of lite topics and subscriptions on each selected master.
async fn show_brokers(call: CommandContext) -> Result<()> {
    const ROW: &str = "%-30s %-17s %-10s %-14s %-20s %-17s %-15s %-18s %-15s";
    let mut responses = BTreeMap::new();
    for address in call.masters(BROKER.long, "cluster").await? {
        let info = call.admin.broker_lite_info(&address).await?;
        responses.insert(address, info);
    }

    call.output.show(&responses, || {
        print_heading(
            ROW,
            "#Broker|#Store Type|#Max LMQ|#Current LMQ|#SubscriptionCount|#OrderInfoCount|\
             #CQTableSize|#OffsetTableSize|#eventMapSize",
        );

        for (address, info) in &responses {
            let cells = json!([
                address,
                info.store_type,
                info.max_lmq_num,
                info.current_lmq_num,
                info.lite_subscription_count,
                info.order_info_count,
                info.cq_table_size,
                info.offset_table_size,
                info.event_map_size,
            ]);
            print_row(ROW, &cells);

            if call.has("showDetail") {
                say!("Topic Meta: {}", json!(info.topic_meta));
                say!("Group Meta: {}\n", json!(info.group_meta));
            }
        }
    })
}

async fn show_parent_topic(call: CommandContext) -> Result<()> {
    const ROW: &str = "%-50.40s %-8s %-14s %-14s %-100s ";
    let topic = call.require(PARENT.long);
    let ask = async |address: &str| call.admin.parent_topic_info(address, topic).await;
    let responses = ask_each(&call, ask).await?;

    call.output.show(&responses, || {
        say!("Parent Topic Info: [{topic}]");
        print_heading(ROW, "#Broker Name|#TTL|#Lite Count|#LMQ NUM|#GROUPS");
        for (broker, info) in &responses {
            let groups = list(&info.groups);
            let cells = json!([
                broker,
                info.ttl,
                info.lite_topic_count,
                info.lmq_num,
                groups
            ]);
            print_row(ROW, &cells);
        }
    })
}

/// `getLiteTopicInfo`: prints the offsets and subscribers of a lite topic on each broker of its
/// parent topic.
async fn show_lite_topic(call: CommandContext) -> Result<()> {
    const ROW: &str = "%-50.40s %-14s %-14s %-30s %-12s %-18s ";
    let parent_topic = call.require(PARENT.long);
    let lite_topic = call.require("liteTopic");
    let ask = async |address: &str| {
        call.admin
            .lite_topic_info(address, parent_topic, lite_topic)
            .await
    };
    let responses = ask_each(&call, ask).await?;

    call.output.show(&responses, || {
        let queue = protocol::lite::queue_name(parent_topic, lite_topic);
        say!("Lite Topic Info: [{parent_topic}] [{lite_topic}] [{queue}]");
        print_heading(
            ROW,
            "#Broker Name|#MinOffset|#MaxOffset|#LastUpdate|#Sharding|#SubClientCount",
        );

        for (broker, info) in &responses {
            let cells = json!([
                broker,
                info.topic_offset.min_offset,
                info.topic_offset.max_offset,
                time_or(info.topic_offset.last_update_timestamp, "-"),
                info.sharding_to_broker,
                info.subscriber.len(),
            ]);
            print_row(ROW, &cells);

            if call.has("showClientId") {
                let clients = info
                    .subscriber
                    .iter()
                    .map(|client| format!("{}@{}", client.client_id, client.group));
                say!("{}", sanitize(&list(clients)));
            }
        }
    })
}

/// `getLiteClientInfo`: prints the subscriptions of a lite consumer on each broker of the parent
/// topic.
async fn show_client(call: CommandContext) -> Result<()> {
    const ROW: &str = "%-30s %-20s %-30s %-30s ";
    let header = GetLiteClientInfoRequestHeader {
        parent_topic: call.require(PARENT.long).to_owned(),
        group: call.require(GROUP.long).to_owned(),
        client_id: call.require("clientId").to_owned(),
        max_count: None,
    };
    let ask = async |address: &str| call.admin.lite_client_info(address, &header).await;
    let responses = ask_each(&call, ask).await?;

    call.output.show(&responses, || {
        let topic = &header.parent_topic;
        let group = &header.group;
        let client = &header.client_id;
        say!("Lite Client Info: [{topic}] [{group}] [{client}]");
        print_heading(
            ROW,
            "#Broker|#LiteTopicCount|#LastAccessTime|#LastConsumeTime",
        );

        for (broker, info) in &responses {
            // A broker that does not know the client reports a count of -1.
            let count = info.lite_topic_count;
            let is_client_known = count >= 0;
            let count_cell = if count > 0 {
                json!(count)
            } else {
                json!("N/A")
            };
            let cells = json!([
                broker,
                count_cell,
                time_or(info.last_access_time, "N/A"),
                time_or(info.last_consume_time, "N/A"),
            ]);
            print_row(ROW, &cells);

            if call.has("showDetail") && is_client_known {
                say!("Lite Topics: {}\n", list(&info.lite_topic_set));
            }
        }
    })
}

/// `getLiteGroupInfo`: prints the total lag of a consumer group. With `--liteTopic`, also prints
/// the group's offsets in that lite topic. Without that option, also prints the lite topics that
/// lag most.
async fn show_group(call: CommandContext) -> Result<()> {
    let topic = call.require(PARENT.long);
    let group = call.require(GROUP.long);
    let lite_topic = call
        .get("liteTopic")
        .filter(|lite_topic| !lite_topic.is_empty());
    let top_k = call.number("topK")?.unwrap_or(DEFAULT_TOP_K);
    let ask = async |address: &str| {
        call.admin
            .lite_group_info(address, group, lite_topic, top_k)
            .await
    };
    let responses = ask_each(&call, ask).await?;

    call.output.show(&responses, || {
        say!("Lite Group Info: [{group}] [{topic}]");
        if lite_topic.is_some() {
            print_offsets(&responses);
        }

        let total = merge_lite_lag(responses.values());
        let now = jiff::Timestamp::now().as_millisecond();

        // The timestamp is negative if no broker reports an unconsumed message. Show an age of zero
        // in that case, and also if a broker's clock is ahead.
        let earliest_ms = match total.earliest_unconsumed_timestamp {
            ms if ms > 0 => ms.min(now),
            _ => now,
        };
        say!("Total Lag Count: {}", total.total_lag_count);
        let age_seconds = (now - earliest_ms) / 1_000;
        say!("Min Unconsumed Timestamp: {earliest_ms} ({age_seconds} s ago)\n");

        if lite_topic.is_none() {
            print_ranking("------TopK by lag count-----", &total.lag_count_top_k);
            print_ranking("\n------TopK by lag time------", &total.lag_timestamp_top_k);
        }
    })
}

fn print_offsets(brokers: &BTreeMap<String, GetLiteGroupInfoResponseBody>) {
    const ROW: &str = "%-50s %-16s %-16s %-16s %-30s";
    print_heading(
        ROW,
        "#Broker Name|#BrokerOffset|#ConsumeOffset|#LagCount|#LastUpdate",
    );
    for (broker, info) in brokers {
        let cells = match &info.lite_topic_offset_wrapper {
            Some(offsets) => json!([
                broker,
                offsets.broker_offset,
                offsets.consumer_offset,
                offsets.lag(),
                time_or(offsets.last_timestamp, "-"),
            ]),
            None => json!([broker, "-", "-", "-", "-"]),
        };
        print_row(ROW, &cells);
    }
}

fn print_ranking(title: &str, rows: &[LiteLagInfo]) {
    const ROW: &str = "%-6s %-40s %-12s %-30s";
    say!("{title}");
    print_heading(ROW, "NO|Lite Topic|Lag Count|UnconsumedTimestamp");
    for (number, row) in (1..).zip(rows) {
        let since = time_or(row.earliest_unconsumed_timestamp, "-");
        print_row(ROW, &json!([number, row.lite_topic, row.lag_count, since]));
    }
}

async fn dispatch(call: CommandContext) -> Result<()> {
    let topic = call.require(PARENT.long);
    let group = call.require(GROUP.long);
    let mut brokers = route_brokers(&call.admin.require_route(topic).await?);
    if let Some(selected_broker) = call.get("brokerName") {
        brokers.retain(|broker, _| broker == selected_broker);
        anyhow::ensure!(
            !brokers.is_empty(),
            "broker {selected_broker} does not have the topic {topic}"
        );
    }

    say!("Group And Topic Info: [{group}] [{topic}]\n");
    for (broker, address) in brokers {
        let client = call.get("clientId");
        call.admin
            .trigger_lite_dispatch(&address, group, client)
            .await
            .with_context(|| broker.clone())?;
        print_row("%-30s %-12s", &json!([broker, "dispatched"]));
    }
    Ok(())
}
