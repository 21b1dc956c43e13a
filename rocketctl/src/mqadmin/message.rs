//! Commands for stored messages.

use std::collections::BTreeMap;

use admin::{
    MessageExt, MessageKeyKind, MessageKeyQuery, read_queues, route_brokers, select_broker_addr,
    track_type,
};
use anyhow::{Context, Result, bail};
use protocol::body::{ConsumeType, MessageQueue, TopicRouteData};
use protocol::header::PullMessageResponseHeader;
use protocol::message::property;
use protocol::trace::{TRACE_TOPIC, TraceType};
use serde_json::{Value, json};

use super::consumer::{connection_if_online, running_info};
use super::java::{self, ResultTable, TableLayout};
use super::produce::RoundRobinProducer;
use super::topic::groups_of;
use super::{CommandContext, CommandSpec, ROUTE_TOPIC, TOPIC, broker, flag, required, value};
use crate::admin::message::value as as_json;
use crate::message::shown_body;

const BEGIN: super::OptionSpec = value(
    'b',
    "beginTimestamp",
    "Only what was stored since, in milliseconds or as yyyy-MM-dd#HH:mm:ss:SSS",
);
const END: super::OptionSpec = value(
    'e',
    "endTimestamp",
    "Only what was stored before, in the same forms",
);
const TAGS: super::OptionSpec = value('s', "subExpression", "Only these tags, TagA || TagB");
const CHARSET: super::OptionSpec = value('c', "charsetName", "UTF-8, the only one there is");
/// The number of messages per pull request.
const BATCH: i32 = 32;
/// The maximum number of messages that a query by unique id returns. Several messages can have the
/// same unique id, because a retry keeps the id of the original message.
const MAX_MESSAGES_PER_ID: i32 = 32;

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "queryMsgById",
        "Messages by id, and who has consumed them",
        &[
            TOPIC,
            required('i', "msgId", "Ids of either kind, parted by ','"),
            value(
                'g',
                "consumerGroup",
                "With -d: hand it to a member of this group again",
            ),
            value('d', "clientId", "That member"),
            value('s', "sendMessage", "true: send it once more"),
            value(
                'u',
                "unitName",
                "Without effect: messages go where the topic is",
            ),
            value('f', "bodyFormat", "UTF-8: with the body as text"),
            ROUTE_TOPIC,
        ],
        |call| Box::pin(query_by_id(call)),
    ),
    CommandSpec::query(
        "queryMsgByKey",
        "Messages by key",
        &[
            TOPIC,
            required('k', "msgKey", "One of its keys"),
            BEGIN,
            END,
            value('m', "maxNum", "At most so many (default: 64)"),
            ROUTE_TOPIC,
            value(
                'p',
                "keyType",
                "K for a key, T for a tag. Lists the newest first, with index keys",
            ),
            value(
                'l',
                "lastKey",
                "The last index key of a broker's page: its next page",
            ),
        ],
        |call| Box::pin(query_by_key(call)),
    ),
    CommandSpec::query(
        "queryMsgByUniqueKey",
        "A message by the id that its producer gave it, and who has consumed it",
        &[
            required('i', "msgId", "Its id"),
            value(
                'g',
                "consumerGroup",
                "With -d: hand it to a member of this group again",
            ),
            value('d', "clientId", "That member"),
            TOPIC,
            flag('a', "showAll", "Every message of this id: a retry keeps it"),
            ROUTE_TOPIC,
        ],
        |call| Box::pin(query_by_unique_key(call)),
    ),
    CommandSpec::query(
        "queryMsgByOffset",
        "The message at a place in a queue, and who has consumed it",
        &[
            TOPIC,
            required('b', "brokerName", "Broker name"),
            required('i', "queueId", "Queue"),
            required('o', "offset", "Offset"),
            value('f', "bodyFormat", "UTF-8: with the body as text"),
        ],
        |call| Box::pin(query_by_offset(call)),
    ),
    CommandSpec::query(
        "queryMsgTraceById",
        "What producers and consumers reported of a message",
        &[
            required('i', "msgId", "The id that its producer gave it"),
            value(
                't',
                "traceTopic",
                "Where the reports are (default: RMQ_SYS_TRACE_TOPIC)",
            ),
            BEGIN,
            END,
            value('c', "maxNum", "At most so many reports (default: 64)"),
        ],
        |call| Box::pin(query_trace(call)),
    ),
    CommandSpec::query(
        "printMsg",
        "Every message of a topic",
        &[
            TOPIC,
            CHARSET,
            TAGS,
            BEGIN,
            END,
            value('d', "printBody", "false: without the bodies"),
            value('l', "lmqParentTopic", "Another topic, whose route is taken"),
        ],
        |call| Box::pin(print_topic(call)),
    ),
    CommandSpec::query(
        "printMsgByQueue",
        "Every message of a queue",
        &[
            TOPIC,
            required('a', "brokerName", "Broker name"),
            required('i', "queueId", "Queue"),
            CHARSET,
            TAGS,
            BEGIN,
            END,
            value('p', "print", "true: show the messages"),
            value('d', "printBody", "true: with their bodies"),
            value('f', "calculate", "true: count them by tag"),
        ],
        |call| Box::pin(print_queue(call)),
    ),
    CommandSpec::action(
        "consumeMessage",
        "Messages of a topic, from the oldest on; no group's offsets change",
        &[
            TOPIC,
            value('b', "brokerName", "Only this broker"),
            value('i', "queueId", "Only this queue of that broker"),
            value('o', "offset", "From this offset of that queue on"),
            value('g', "consumerGroup", "Pull as this group"),
            value('s', "beginTimestamp", "Only what was stored since"),
            value('e', "endTimestamp", "Only what was stored before"),
            value('c', "MessageNumber", "At most so many (default: 128)"),
        ],
        |call| Box::pin(consume(call)),
    ),
    CommandSpec::query(
        "queryCq",
        "Entries of a queue, as the broker keeps them",
        &[
            TOPIC,
            required('q', "queue", "Queue"),
            required('i', "index", "From this offset on"),
            value('c', "count", "So many (default: 10)"),
            value(
                'b',
                "broker",
                "Broker address, host:port (default: a master of the topic)",
            ),
            value(
                'g',
                "consumer",
                "With this group's subscription, and whether it takes each message",
            ),
        ],
        |call| Box::pin(query_consume_queue_entries(call)),
    ),
];

/// Returns the value of a message property. If the property is missing, returns the text `null`,
/// which is what Java prints.
fn property_or_null<'a>(message: &'a MessageExt, name: &str) -> &'a str {
    message.properties.get(name).map_or("null", String::as_str)
}

/// Determines whether a consumer group has consumed a message (upstream: `messageTrackDetail`).
///
/// Returns the name of a value of upstream's `TrackType` enum, and an error description. The
/// description is set only if the group is offline or cannot be queried.
async fn track(
    call: &CommandContext,
    route: &TopicRouteData,
    message: &MessageExt,
    group: &str,
) -> (&'static str, Option<String>) {
    let members = match connection_if_online(call, group).await {
        Ok(Some(members)) => members,
        Ok(None) => {
            let reason = format!("CODE:206 DESC:the consumer group[{group}] not online");
            return ("NOT_ONLINE", Some(reason));
        }
        Err(error) => return ("UNKNOWN", Some(format!("{error:#}"))),
    };

    // Like upstream, report a pull consumer as `PULL` without checking its offsets.
    if members.consume_type == ConsumeType::ConsumeActively {
        return ("PULL", None);
    }

    let stats = match super::consumer::consume_stats(call, group, Some(&message.topic)).await {
        Ok(stats) => stats,
        Err(error) => return ("UNKNOWN", Some(format!("{error:#}"))),
    };

    // `track_type` compares the message's offset with the group's offset in the same queue. A queue
    // is identified by a broker name and a queue id, but the message has only its broker's address
    // (`store_host`). So look up the broker names with that address.
    let store_host = message.store_host.to_string();
    let broker_names: Vec<&str> = route
        .broker_datas
        .iter()
        .filter(|broker| {
            broker
                .broker_addrs
                .values()
                .any(|address| *address == store_host)
        })
        .map(|broker| broker.broker_name.as_str())
        .collect();
    (track_type(message, &broker_names, &members, &stats), None)
}

/// Options that select the optional lines in the output for a message.
struct MessagePrintOptions {
    /// Whether the offset message id is printed. It is false for `queryMsgByUniqueKey`.
    prints_offset_msg_id: bool,
    prints_body: bool,
}

/// Prints the details of each message, including its consumption state in every group that consumes
/// the message's topic.
async fn show(
    call: &CommandContext,
    route: &TopicRouteData,
    messages: &[MessageExt],
    options: MessagePrintOptions,
) -> Result<()> {
    let mut values = Vec::new();
    for message in messages {
        let mut tracks = Vec::new();
        for group in groups_of(call, route, &message.topic).await? {
            let (kind, reason) = track(call, route, message, &group).await;
            tracks
                .push(json!({"consumerGroup": group, "trackType": kind, "exceptionDesc": reason}));
        }
        let mut value = as_json(message);
        value["tracks"] = tracks.into();
        values.push(value);
    }

    call.output.show(&values, || {
        for (message, value) in messages.iter().zip(&values) {
            options.print(
                message,
                value["tracks"].as_array().map_or(&[], Vec::as_slice),
            );
        }
    })
}

impl MessagePrintOptions {
    /// Prints the fields of a message, followed by its `tracks`. Each track is a JSON object that
    /// says whether one consumer group has consumed the message.
    ///
    /// Also writes the message's body to a file, and prints that file's path.
    fn print(&self, message: &MessageExt, tracks: &[Value]) {
        let bracketed = |name| format!("[{}]", property_or_null(message, name));
        let rows = [
            ("OffsetID:", message.msg_id.clone()),
            ("Topic:", message.topic.clone()),
            ("Tags:", bracketed(property::TAGS)),
            ("Keys:", bracketed(property::KEYS)),
            ("Queue ID:", message.queue_id.to_string()),
            ("Queue Offset:", message.queue_offset.to_string()),
            ("CommitLog Offset:", message.physical_offset.to_string()),
            ("Reconsume Times:", message.reconsume_times.to_string()),
            ("Born Timestamp:", java::time(message.born_timestamp)),
            ("Store Timestamp:", java::time(message.store_timestamp)),
            ("Born Host:", message.born_host.to_string()),
            ("Store Host:", message.store_host.to_string()),
            ("System Flag:", message.sys_flag.to_string()),
            ("Properties:", java::map(&message.properties)),
        ];

        // Skip the first row, "OffsetID", unless the offset id is to be printed.
        let skipped_rows = usize::from(!self.prints_offset_msg_id);
        for (name, value) in rows.iter().skip(skipped_rows) {
            say!("{name:<20} {value}");
        }

        match write_body_file(message) {
            Ok(path) => say!("{:<20} {path}", "Message Body Path:"),
            Err(error) => eprintln!("mqadmin: {error:#}"),
        }
        if self.prints_body {
            say!(
                "{:<20} {}",
                "Message Body:",
                shown_body(message, usize::MAX)
            );
        }

        say!("\n");
        if tracks.is_empty() {
            say!("WARN: No Consumer");
        }
        for track in tracks {
            let field_text = |name| java::format("%s", std::slice::from_ref(&track[name]));
            say!(
                "MessageTrack [consumerGroup={}, trackType={}, exceptionDesc={}]",
                field_text("consumerGroup"),
                field_text("trackType"),
                field_text("exceptionDesc")
            );
        }
    }
}

/// Writes the message body to a file, and returns the file's path. The path is the same as with
/// Apache's tool, because scripts may read the file.
fn write_body_file(message: &MessageExt) -> Result<String> {
    const BODY_DIR: &str = "/tmp/rocketmq/msgbodys";
    // The id is untrusted and becomes part of a path, so keep only letters and digits.
    let id: String = message
        .unique_id()
        .chars()
        .filter(char::is_ascii_alphanumeric)
        .collect();
    let path = format!("{BODY_DIR}/{id}");
    std::fs::create_dir_all(BODY_DIR)
        .and_then(|()| std::fs::write(&path, &message.body))
        .with_context(|| format!("cannot write {path}"))?;
    Ok(path)
}

/// Whether the user has asked for the message body by passing `--bodyFormat`. Fails if the option
/// names a charset other than UTF-8.
fn wants_body(call: &CommandContext) -> Result<bool> {
    require_utf8(call.get("bodyFormat"))?;
    Ok(call.get("bodyFormat").is_some())
}

fn require_utf8(charset: Option<&str>) -> Result<()> {
    match charset {
        Some(other)
            if !other.eq_ignore_ascii_case("utf-8") && !other.eq_ignore_ascii_case("utf8") =>
        {
            bail!("charset {other}: only UTF-8 can be shown")
        }
        _ => Ok(()),
    }
}

/// Fetches the route of `topic`. If the user has passed `--cluster`, which not all commands define,
/// that option's value is used as the topic name instead.
async fn route_for(call: &CommandContext, topic: &str) -> Result<TopicRouteData> {
    let route_topic_option = call.matches.try_get_one::<String>("cluster").ok().flatten();
    let route_topic = route_topic_option.map_or(topic, |name| name.trim());
    Ok(call.admin.require_route(route_topic).await?)
}

async fn query_by_id(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let route = route_for(&call, topic).await?;
    let prints_body = wants_body(&call)?;

    let mut messages = Vec::new();
    for id in call
        .require("msgId")
        .split(',')
        .map(str::trim)
        .filter(|id| !id.is_empty())
    {
        let message = call.admin.find_message(&route, topic, id).await?;
        messages.push(message.with_context(|| format!("{topic} has no message with the id {id}"))?);
    }

    if let (Some(group), Some(client)) = (call.get("consumerGroup"), call.get("clientId")) {
        return consume_directly(&call, &route, &messages, group, client).await;
    }
    if call.parse_bool("sendMessage") == Some(true) {
        return resend(&call, &messages).await;
    }

    let options = MessagePrintOptions {
        prints_offset_msg_id: true,
        prints_body,
    };
    show(&call, &route, &messages, options).await
}

/// Sends stored messages to their topics again, and prints each result.
async fn resend(call: &CommandContext, messages: &[MessageExt]) -> Result<()> {
    let mut producer = RoundRobinProducer::new(call.admin.clone(), "ReSendMsgById");
    for message in messages {
        let (queue, id, result) = producer.resend(message).await?;
        say!(
            "prepare resend msg. originalMsgId={} SendResult [sendStatus={}, msgId={id}, offsetMsgId={}, messageQueue={}, queueOffset={}]",
            message.unique_id(),
            result.status,
            result.header.msg_id,
            java::queue(&queue),
            result.header.queue_offset
        );
    }
    Ok(())
}

/// Makes the push consumer `client_id` consume each message immediately, and prints the results.
/// Each message is delivered by the broker that stores it. The consumer group's offsets do not
/// change.
async fn consume_directly(
    call: &CommandContext,
    route: &TopicRouteData,
    messages: &[MessageExt],
    group: &str,
    client_id: &str,
) -> Result<()> {
    let with_thread_stacks = false;
    let info = running_info(call, group, client_id, with_thread_stacks).await?;
    let is_push_consumer = info
        .properties
        .get("PROP_CONSUME_TYPE")
        .is_some_and(|kind| kind == "CONSUME_PASSIVELY");
    if !is_push_consumer {
        bail!("{client_id} is no push consumer: only those can be handed a message");
    }

    for message in messages {
        // Find the broker group that stored the message. Send the request to that group's current
        // master if there is one.
        let store_host = message.store_host.to_string();
        let broker = route
            .broker_datas
            .iter()
            .find(|broker| broker.broker_addrs.values().any(|a| *a == store_host))
            .with_context(|| format!("{store_host}, which stored the message, is not there"))?;
        let address = select_broker_addr(route, &broker.broker_name).unwrap_or(store_host);
        let result = call
            .admin
            .consume_directly(&address, group, client_id, message, &broker.broker_name)
            .await?;

        let text_or_null = |value: &Option<String>| value.clone().unwrap_or("null".to_owned());
        say!(
            "ConsumeMessageDirectlyResult [order={}, autoCommit={}, consumeResult={}, remark={}, spentTimeMills={}]",
            result.order,
            result.auto_commit,
            text_or_null(&result.consume_result),
            text_or_null(&result.remark),
            result.spent_time_mills
        );
    }
    Ok(())
}

const KEYS: TableLayout = TableLayout {
    heading_format: "%-50s %4s %40s",
    row_format: "%-50s %4d %40d",
    columns: &[
        ("#Message ID", "msgId"),
        ("#QID", "queueId"),
        ("#Offset", "queueOffset"),
    ],
};

/// The [`KEYS`] table as Apache's tool prints it since 5.4, with an extra column for the index key.
/// A user passes the index key to `--lastKey` to continue a paged query.
const INDEX_KEYS: TableLayout = TableLayout {
    heading_format: "%-50s %4s %40s %s",
    row_format: "%-50s %4d %40d %s",
    columns: &[
        ("#Message ID", "msgId"),
        ("#QID", "queueId"),
        ("#Offset", "queueOffset"),
        ("#IndexKey", "indexKey"),
    ],
};

/// `queryMsgByKey`: lists the messages that have the key `--msgKey`. With `--keyType T`, the value
/// of `--msgKey` is a tag instead.
async fn query_by_key(call: CommandContext) -> Result<()> {
    const HOUR_MS: i64 = 3_600_000;
    let topic = call.require("topic");
    let key = call.require("msgKey");
    let route = route_for(&call, topic).await?;

    let key_type = call.get("keyType").unwrap_or("K");
    let (kind, kind_name) = match key_type {
        "K" => (MessageKeyKind::Key, "key"),
        "T" => (MessageKeyKind::Tag, "tag"),
        other => bail!("--keyType is K for a key or T for a tag, not {other}"),
    };
    let begin = call.time("beginTimestamp")?;
    let end = call.time("endTimestamp")?;
    let max_count = call.number("maxNum")?.unwrap_or(64);
    let query = MessageKeyQuery {
        store_time_range_ms: (begin.unwrap_or(0), end.unwrap_or(i64::MAX)),
        previous_page_last_key: call.get("lastKey"),
        ..MessageKeyQuery::new(topic, kind, key, max_count)
    };

    // With `--keyType` or `--lastKey`, the results come in pages. The table then has an extra
    // column with each message's *index key*, which marks the message's place in the results.
    let is_paged = call.get("keyType").is_some() || query.previous_page_last_key.is_some();
    let mut messages = if is_paged {
        query_pages(&call, &route, &query).await?
    } else {
        call.admin.query_topic(&route, &query).await?
    };
    retain_in_time_range(&call, &mut messages)?;
    if messages.is_empty() {
        bail!("{topic} has no message with the {kind_name} {key}");
    }

    let mut table = ResultTable::new(if is_paged { &INDEX_KEYS } else { &KEYS });
    for message in &messages {
        let id = message.unique_id();
        let physical_offset = message.physical_offset;
        let queue_id = json!(message.queue_id);
        let queue_offset = json!(message.queue_offset);
        if is_paged {
            // The user passes the last row's index key as `--lastKey` to get the next page. The
            // index key has upstream's format, which begins with the store time rounded down to the
            // hour.
            let hour_start_ms = message.store_timestamp / HOUR_MS * HOUR_MS;
            let index_key =
                format!("{hour_start_ms}@{topic}@{key_type}@{key}@{id}@{physical_offset}");
            table.row([json!(id), queue_id, queue_offset, json!(index_key)]);
        } else {
            table.row([json!(id), queue_id, queue_offset]);
        }
    }

    let json_messages: Vec<Value> = messages.iter().map(as_json).collect();
    call.output
        .show(&json_messages, || crate::output::print(&table.text()))
}

/// Fetches one page of results from each broker of the route. Each page is sorted newest first.
async fn query_pages(
    call: &CommandContext,
    route: &TopicRouteData,
    query: &MessageKeyQuery<'_>,
) -> Result<Vec<MessageExt>> {
    let mut messages = Vec::new();
    for address in route_brokers(route).values() {
        let mut page = call.admin.query_message(address, query).await?;
        page.sort_by_key(|message| std::cmp::Reverse(message.physical_offset));
        messages.extend(page);
    }
    Ok(messages)
}

fn retain_in_time_range(call: &CommandContext, messages: &mut Vec<MessageExt>) -> Result<()> {
    let begin = call.time("beginTimestamp")?;
    let end = call.time("endTimestamp")?;
    messages.retain(|m| {
        begin.is_none_or(|ms| m.store_timestamp >= ms)
            && end.is_none_or(|ms| m.store_timestamp <= ms)
    });
    Ok(())
}

async fn query_by_unique_key(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let id = call.require("msgId");
    let route = route_for(&call, topic).await?;

    let query = MessageKeyQuery::new(topic, MessageKeyKind::UniqueKey, id, MAX_MESSAGES_PER_ID);
    let mut messages = call.admin.query_topic(&route, &query).await?;
    if messages.is_empty() {
        bail!("{topic} has no message with the unique id {id}");
    }
    if !call.has("showAll") {
        messages.truncate(1);
    }

    if let (Some(group), Some(client)) = (call.get("consumerGroup"), call.get("clientId")) {
        return consume_directly(&call, &route, &messages[..1], group, client).await;
    }

    let options = MessagePrintOptions {
        prints_offset_msg_id: false,
        prints_body: false,
    };
    show(&call, &route, &messages, options).await
}

async fn query_by_offset(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let broker_name = call.require("brokerName");
    let route = call.admin.require_route(topic).await?;
    let queue_id: i32 = call.require_number("queueId")?;
    let offset: i64 = call.require_number("offset")?;

    let address = select_broker_addr(&route, broker_name)
        .with_context(|| format!("{topic} has no queue on a broker {broker_name}"))?;
    let (messages, _) = call
        .admin
        .pull(&address, topic, queue_id, offset, 1)
        .await?;
    if messages.is_empty() {
        bail!("queue {queue_id} of {topic} on {broker_name} has no message at offset {offset}");
    }

    let options = MessagePrintOptions {
        prints_offset_msg_id: true,
        prints_body: wants_body(&call)?,
    };
    show(&call, &route, &messages, options).await
}

const TRACE: &str = "%-10s %-20s %-20s %-20s %-10s %-10s";

/// `queryMsgTraceById`: prints the trace records of a message. The producers' records come first,
/// followed by the records of each consumer group.
async fn query_trace(call: CommandContext) -> Result<()> {
    let topic = call.get("traceTopic").unwrap_or(TRACE_TOPIC);
    let id = call.require("msgId");
    let route = call.admin.require_route(topic).await?;
    let max_count = call.number("maxNum")?.unwrap_or(64);

    // Clients store their trace records in messages of the trace topic. The keys of such a message
    // are the ids of the traced messages, so search for `id` as a key.
    let query = MessageKeyQuery::new(topic, MessageKeyKind::Key, id, max_count);
    let mut trace_messages = call.admin.query_topic(&route, &query).await?;
    retain_in_time_range(&call, &mut trace_messages)?;

    // Turn the records into rows. The consumers' rows are collected by group.
    let mut producer_rows = Vec::new();
    let mut consumer_rows_by_group: BTreeMap<String, Vec<TraceRow>> = BTreeMap::new();
    for message in &trace_messages {
        for record in message.trace_records(id) {
            let kind = match record.trace_type {
                TraceType::Pub => "Pub",
                // A consumption is traced before and after it runs. Only the second record has the
                // result, so the first gets no row.
                TraceType::SubBefore => continue,
                TraceType::SubAfter => "Sub",
            };
            let row = [
                json!(kind),
                json!(record.group),
                json!(record.client_host),
                json!(record.time_ms.map(java::seconds)),
                json!(format!("{}ms", record.cost_ms)),
                json!(if record.success { "success" } else { "failed" }),
            ];
            if record.trace_type == TraceType::Pub {
                producer_rows.push(row)
            } else {
                consumer_rows_by_group
                    .entry(record.group)
                    .or_default()
                    .push(row)
            }
        }
    }

    let json: Vec<Value> = producer_rows
        .iter()
        .chain(consumer_rows_by_group.values().flatten())
        .map(trace_row_json)
        .collect();
    call.output.show(&json, || {
        print_trace(&producer_rows, &consumer_rows_by_group)
    })
}

/// The cells of one trace record, in the order of the printed columns.
type TraceRow = [Value; 6];

fn trace_row_json(row: &TraceRow) -> Value {
    let names = ["type", "group", "clientHost", "time", "cost", "status"].map(str::to_owned);
    Value::Object(names.into_iter().zip(row.iter().cloned()).collect())
}

/// Prints one table for each producer record, and then one for each consumer group.
fn print_trace(producer_rows: &[TraceRow], consumer_rows: &BTreeMap<String, Vec<TraceRow>>) {
    let print_heading = |group_title: &str, time_title: &str| {
        let titles = [
            "#Type",
            group_title,
            "#ClientHost",
            time_title,
            "#CostTimes",
            "#Status",
        ];
        say!("{}", java::format(TRACE, &titles.map(|title| json!(title))));
    };

    for row in producer_rows {
        print_heading("#ProducerGroup", "#SendTime");
        say!("{}\n", java::format(TRACE, row));
    }
    for rows in consumer_rows.values() {
        print_heading("#ConsumerGroup", "#ConsumerTime");
        for row in rows {
            say!("{}", java::format(TRACE, row));
        }
        say!();
    }
}

/// The part of a queue that a command reads: all of it, or the messages between two times.
struct QueueReadRange {
    queue: MessageQueue,
    broker_address: String,
    /// The offset of the next pull.
    start_offset: i64,
    end_offset: i64,
}

impl QueueReadRange {
    /// Creates the range of offsets to read from `queue` on the broker at `address`.
    ///
    /// The range starts at `--beginTimestamp`, or without that option at the queue's minimum
    /// offset. It ends at `--endTimestamp`, or without that option at the queue's maximum offset.
    async fn new(call: &CommandContext, queue: MessageQueue, address: String) -> Result<Self> {
        let offset_at = |time| {
            call.admin
                .search_offset(&address, &queue.topic, queue.queue_id, time)
        };

        let start_offset = match call.time("beginTimestamp")? {
            Some(time) => offset_at(time).await?,
            None => {
                call.admin
                    .min_offset(&address, &queue.topic, queue.queue_id)
                    .await?
            }
        };
        let end_offset = match call.time("endTimestamp")? {
            Some(time) => offset_at(time).await?,
            None => {
                call.admin
                    .max_offset(&address, &queue.topic, queue.queue_id)
                    .await?
            }
        };

        Ok(Self {
            queue,
            broker_address: address,
            start_offset,
            end_offset,
        })
    }

    /// Pulls up to `max_count` messages and advances `start_offset` past them. Also returns the
    /// name of upstream's `PullStatus`.
    async fn pull(
        &mut self,
        call: &CommandContext,
        max_count: i32,
    ) -> Result<(Vec<MessageExt>, &'static str)> {
        let MessageQueue {
            topic, queue_id, ..
        } = &self.queue;
        let (messages, header) = call
            .admin
            .pull(
                &self.broker_address,
                topic,
                *queue_id,
                self.start_offset,
                max_count,
            )
            .await?;

        let status = pull_status(&messages, self.start_offset, &header);
        self.start_offset = header.next_begin_offset;
        Ok((messages, status))
    }
}

/// The name of upstream's `PullStatus` for the result of a pull at `offset`.
fn pull_status(
    messages: &[MessageExt],
    offset: i64,
    header: &PullMessageResponseHeader,
) -> &'static str {
    if !messages.is_empty() {
        "FOUND"
    } else if offset == header.max_offset {
        "NO_NEW_MSG"
    } else if (header.min_offset..header.max_offset).contains(&offset) {
        "NO_MATCHED_MSG"
    } else {
        "OFFSET_ILLEGAL"
    }
}

/// Whether a message has one of the tags in an expression such as `TagA || TagB`.
fn matches_tags(expression: Option<&str>, message: &MessageExt) -> bool {
    let expression = expression.unwrap_or("*");
    expression == "*"
        || expression
            .split("||")
            .any(|tag| tag.trim() == property_or_null(message, property::TAGS))
}

/// A message on one line, as `printMsg` and `consumeMessage` print it.
fn message_line(message: &MessageExt, broker_name: &str, prints_body: bool) -> String {
    let body = if prints_body {
        shown_body(message, usize::MAX)
    } else {
        "NOT PRINT BODY".to_owned()
    };
    let id = message.unique_id();
    format!(
        "MSGID: {id} {} BODY: {body}",
        java::message(message, broker_name, &message.msg_id)
    )
}

/// `printMsg`: prints the messages in all queues of a topic, optionally limited by time and by tag.
async fn print_topic(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    require_utf8(call.get("charsetName"))?;
    let prints_body = call.parse_bool("printBody").unwrap_or(true);

    // A light queue has no route of its own, so use the route of its parent topic.
    let route_topic = call.get("lmqParentTopic").unwrap_or(topic);
    let route = call.admin.require_route(route_topic).await?;

    let queues = read_queues(&route, topic);
    if call.output == crate::output::OutputFormat::Table {
        // Text is printed batch by batch.
        for (queue, address) in queues {
            let range = QueueReadRange::new(&call, queue, address).await?;
            say!(
                "minOffset={}, maxOffset={}, {}",
                range.start_offset,
                range.end_offset,
                java::queue(&range.queue)
            );
            for_each_batch(&call, range, |range, messages, status| {
                print_batch(range, messages, status, prints_body);
            })
            .await?;
            say!("{}", "-".repeat(56));
        }
        return Ok(());
    }

    // JSON and YAML are collected, and printed at the end.
    let mut json_messages = Vec::new();
    for (queue, address) in queues {
        let range = QueueReadRange::new(&call, queue, address).await?;
        for_each_batch(&call, range, |_, messages, _| {
            json_messages.extend(messages.iter().map(as_json));
        })
        .await?;
    }
    call.output.print(&json_messages)
}

/// Pulls all of `range`. After each pull, calls `on_batch` with the remaining range, the messages
/// that match `--subExpression`, and the status of the pull.
async fn for_each_batch(
    call: &CommandContext,
    mut range: QueueReadRange,
    mut on_batch: impl FnMut(&QueueReadRange, &[MessageExt], &str),
) -> Result<()> {
    while range.start_offset < range.end_offset {
        let (mut messages, status) = range.pull(call, BATCH).await?;
        messages.retain(|message| matches_tags(call.get("subExpression"), message));
        on_batch(&range, &messages, status);

        // With these statuses, further pulls would find nothing in this queue.
        if matches!(status, "NO_NEW_MSG" | "OFFSET_ILLEGAL") {
            break;
        }
    }
    Ok(())
}

/// Prints the messages of one pull that have passed the tag filter. If there are no such messages,
/// prints the reason.
fn print_batch(range: &QueueReadRange, messages: &[MessageExt], status: &str, prints_body: bool) {
    for message in messages {
        say!(
            "{}",
            message_line(message, &range.queue.broker_name, prints_body)
        );
    }

    if messages.is_empty() {
        let queue = java::queue(&range.queue);
        let offset = range.start_offset;
        // If the status is `FOUND` here, the broker has returned messages, but the tag filter has
        // removed all of them.
        if matches!(status, "FOUND" | "NO_MATCHED_MSG") {
            say!("{queue} no matched msg. status=NO_MATCHED_MSG, offset={offset}");
        } else {
            say!("{queue} print msg finished. status={status}, offset={offset}");
        }
    }
}

/// `printMsgByQueue`: reads the messages of one queue, optionally limited by time and by tag.
///
/// The text output has the messages only with `--print true`, and the number of messages per tag
/// only with `--calculate true`.
async fn print_queue(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let broker_name = call.require("brokerName");
    require_utf8(call.get("charsetName"))?;
    let route = call.admin.require_route(topic).await?;
    let address = select_broker_addr(&route, broker_name)
        .with_context(|| format!("{topic} has no queue on a broker {broker_name}"))?;
    let queue = MessageQueue::new(topic, broker_name, call.require_number("queueId")?);

    // Collect the matching messages of the whole range. Each pull advances `range.start_offset`.
    let mut range = QueueReadRange::new(&call, queue, address).await?;
    let mut messages = Vec::new();
    while range.start_offset < range.end_offset {
        let (mut batch, status) = range.pull(&call, BATCH).await?;
        if status != "FOUND" {
            break;
        }
        batch.retain(|message| matches_tags(call.get("subExpression"), message));
        messages.extend(batch);
    }

    let prints_body = call.parse_bool("printBody").unwrap_or(false);
    let json_messages: Vec<Value> = messages.iter().map(as_json).collect();
    call.output.show(&json_messages, || {
        if call.parse_bool("print") == Some(true) {
            for message in &messages {
                say!("{}", message_line(message, broker_name, prints_body));
            }
        }
        if call.parse_bool("calculate") == Some(true) {
            for (tag, count) in count_by_tag(&messages) {
                say!("Tag: {tag:<30} Count: {count}");
            }
        }
    })
}

/// The number of messages with each tag, most frequent tag first.
fn count_by_tag(messages: &[MessageExt]) -> Vec<(&str, u64)> {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for message in messages {
        if let Some(tag) = message.properties.get(property::TAGS) {
            *counts.entry(tag.as_str()).or_default() += 1;
        }
    }

    let mut ranking: Vec<_> = counts.into_iter().collect();
    ranking.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    ranking
}

/// `consumeMessage`: prints up to `--MessageNumber` messages of the selected queues, one queue
/// after the other and oldest first. No group's offsets change.
async fn consume(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let broker_name = call.get("brokerName");
    let queue_id: Option<i32> = call.number("queueId")?;
    let offset: Option<i64> = call.number("offset")?;
    let mut remaining_count: i64 = call.number("MessageNumber")?.unwrap_or(128);

    if remaining_count <= 0 {
        bail!("--MessageNumber {remaining_count}: expected 1 or more");
    }
    if queue_id.is_some() && broker_name.is_none() {
        bail!("--queueId names a queue of one broker: give --brokerName, too");
    }
    if offset.is_some() && queue_id.is_none() {
        bail!("--offset is one of a single queue: give --queueId, too");
    }

    let route = call.admin.require_route(topic).await?;
    let mut queues = read_queues(&route, topic);
    queues.retain(|queue, _| {
        broker_name.is_none_or(|name| name == queue.broker_name)
            && queue_id.is_none_or(|id| id == queue.queue_id)
    });
    if queues.is_empty() {
        bail!("{topic} has no such queue");
    }

    for (queue, address) in queues {
        if remaining_count <= 0 {
            break;
        }

        let mut range = QueueReadRange::new(&call, queue, address).await?;

        // Start at `--offset`. If that offset is past the end of the range, end the command. No
        // other queue is left to read, because `--offset` is allowed only with a single queue.
        if let Some(offset) = offset {
            if offset > range.end_offset {
                say!(
                    "{} no matched msg, offset={offset}",
                    java::queue(&range.queue)
                );
                return Ok(());
            }
            range.start_offset = range.start_offset.max(offset);
        }

        // Shorten the range to the number of messages that may still be printed. The message at
        // `end_offset` is printed too, hence the `- 1`.
        if range.end_offset - range.start_offset > remaining_count {
            match queue_id {
                Some(_) => say!("The oldler {remaining_count} message will be provided"),
                None => say!(
                    "The older {remaining_count} message of the {} queue will be provided",
                    range.queue.queue_id
                ),
            }
            range.end_offset = range.start_offset + remaining_count - 1;
        }

        remaining_count -= print_range_inclusive(&call, range).await?;
    }
    Ok(())
}

/// Prints the messages of `range`, up to and including its `end_offset`. Returns the number of
/// messages.
async fn print_range_inclusive(call: &CommandContext, mut range: QueueReadRange) -> Result<i64> {
    let queue = java::queue(&range.queue);
    let mut message_count = 0;
    while range.start_offset <= range.end_offset {
        let max_count = i32::try_from(range.end_offset - range.start_offset + 1)
            .unwrap_or(BATCH)
            .min(BATCH);
        let (messages, status) = range.pull(call, max_count).await?;

        let offset = range.start_offset;
        match status {
            "FOUND" => {
                message_count += i64::try_from(messages.len())?;
                say!("Consume ok");
                for message in &messages {
                    say!("{}", message_line(message, &range.queue.broker_name, true));
                }
            }
            "NO_MATCHED_MSG" => say!("{queue} no matched msg. status={status}, offset={offset}"),
            _ => {
                say!("{queue} print msg finished. status={status}, offset={offset}");
                break;
            }
        }
    }
    Ok(message_count)
}

/// `queryCq`: prints `--count` entries of a ConsumeQueue, beginning at the queue offset `--index`.
async fn query_consume_queue_entries(call: CommandContext) -> Result<()> {
    const SEPARATOR: &str = "======================================";
    let topic = call.require("topic");
    let address = match call.get("broker") {
        Some(address) => address.to_owned(),
        None => broker::master_of(&call, topic).await?,
    };
    let first_index: i64 = call.require_number("index")?;
    let queue_id = call.require_number("queue")?;
    let count = call.number("count")?.unwrap_or(10);

    let response = call
        .admin
        .query_consume_queue(
            &address,
            topic,
            queue_id,
            first_index,
            count,
            call.get("consumer"),
        )
        .await?;
    let subscription = response
        .subscription_data
        .as_ref()
        .map(serde_json::to_string_pretty)
        .transpose()?;

    call.output.show(&response, || {
        if let Some(subscription) = &subscription {
            say!("Subscription data: \n{subscription}\n{SEPARATOR}");
        }
        if let Some(filter) = &response.filter_data {
            say!("Filter data: \n{filter}\n{SEPARATOR}");
        }

        say!("Queue data: \nmax: {}, min: {}\n{SEPARATOR}", response.max_queue_index, response.min_queue_index);
        for (index, entry) in (first_index..).zip(response.queue_data.iter().flatten()) {
            let text_or_null = |value: &Option<String>| value.clone().unwrap_or("null".to_owned());
            say!("idx: {index}");
            say!(
                "ConsumeQueueData{{physicOffset={}, physicSize={}, tagsCode={}, extendDataJson='{}', bitMap='{}', eval={}, msg='{}'}}\n{SEPARATOR}",
                entry.physic_offset,
                entry.physic_size,
                entry.tags_code,
                text_or_null(&entry.extend_data_json),
                text_or_null(&entry.bit_map),
                entry.eval,
                text_or_null(&entry.msg)
            );
        }
    })
}
