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
use super::java::{self, MqadminTable, MqadminTableLayout};
use super::produce::MqadminProducer;
use super::topic::groups_of;
use super::{
    MqadminCommand, MqadminCommandContext, ROUTE_OF, TOPIC, broker, flag, required, value,
};
use crate::admin::message::value as as_json;
use crate::message::shown_body;

const BEGIN: super::MqadminOptionSpec = value(
    'b',
    "beginTimestamp",
    "Only what was stored since, in milliseconds or as yyyy-MM-dd#HH:mm:ss:SSS",
);
const END: super::MqadminOptionSpec = value(
    'e',
    "endTimestamp",
    "Only what was stored before, in the same forms",
);
const TAGS: super::MqadminOptionSpec = value('s', "subExpression", "Only these tags, TagA || TagB");
const CHARSET: super::MqadminOptionSpec = value('c', "charsetName", "UTF-8, the only one there is");
/// The number of messages per pull request.
const BATCH: i32 = 32;
/// Several messages can have the same unique id, because retries keep it.
const MAX_MESSAGES_PER_ID: i32 = 32;

pub(super) const COMMANDS: &[MqadminCommand] = &[
    MqadminCommand::query(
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
            ROUTE_OF,
        ],
        |call| Box::pin(by_id(call)),
    ),
    MqadminCommand::query(
        "queryMsgByKey",
        "Messages by key",
        &[
            TOPIC,
            required('k', "msgKey", "One of its keys"),
            BEGIN,
            END,
            value('m', "maxNum", "At most so many (default: 64)"),
            ROUTE_OF,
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
        |call| Box::pin(by_key(call)),
    ),
    MqadminCommand::query(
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
            ROUTE_OF,
        ],
        |call| Box::pin(by_unique_key(call)),
    ),
    MqadminCommand::query(
        "queryMsgByOffset",
        "The message at a place in a queue, and who has consumed it",
        &[
            TOPIC,
            required('b', "brokerName", "Broker name"),
            required('i', "queueId", "Queue"),
            required('o', "offset", "Offset"),
            value('f', "bodyFormat", "UTF-8: with the body as text"),
        ],
        |call| Box::pin(by_offset(call)),
    ),
    MqadminCommand::query(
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
        |call| Box::pin(trace(call)),
    ),
    MqadminCommand::query(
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
        |call| Box::pin(print(call)),
    ),
    MqadminCommand::query(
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
    MqadminCommand::action(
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
    MqadminCommand::query(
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
        |call| Box::pin(entries(call)),
    ),
];

fn named<'a>(message: &'a MessageExt, name: &str) -> &'a str {
    message.properties.get(name).map_or("null", String::as_str)
}

/// The state of a message for one group, and the reason if the state is unknown (upstream:
/// `messageTrackDetail`).
async fn track(
    call: &MqadminCommandContext,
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
    if members.consume_type == ConsumeType::ConsumeActively {
        return ("PULL", None);
    }
    let stats = match super::consumer::consume_stats(call, group, Some(&message.topic)).await {
        Ok(stats) => stats,
        Err(error) => return ("UNKNOWN", Some(format!("{error:#}"))),
    };
    // Every broker has a queue with this number. `store_host` identifies the broker.
    let store = message.store_host.to_string();
    let names = route
        .broker_datas
        .iter()
        .filter(|b| b.broker_addrs.values().any(|address| *address == store));
    let brokers: Vec<&str> = names.map(|broker| broker.broker_name.as_str()).collect();
    (track_type(message, &brokers, &members, &stats), None)
}

/// The optional lines when a message is printed.
struct MessagePrintOptions {
    /// `queryMsgByUniqueKey` does not print the offset id.
    prints_offset_msg_id: bool,
    prints_body: bool,
}

async fn show(
    call: &MqadminCommandContext,
    route: &TopicRouteData,
    found: &[MessageExt],
    details: MessagePrintOptions,
) -> Result<()> {
    let mut values = Vec::new();
    for message in found {
        let mut tracks = Vec::new();
        for group in groups_of(call, route, &message.topic).await? {
            let (kind, why) = track(call, route, message, &group).await;
            tracks.push(json!({"consumerGroup": group, "trackType": kind, "exceptionDesc": why}));
        }
        let mut value = as_json(message);
        value["tracks"] = tracks.into();
        values.push(value);
    }
    call.output.show(&values, || {
        for (message, value) in found.iter().zip(&values) {
            details.print(
                message,
                value["tracks"].as_array().map_or(&[], Vec::as_slice),
            );
        }
    })
}

impl MessagePrintOptions {
    fn print(&self, m: &MessageExt, tracks: &[Value]) {
        let bracketed = |name| format!("[{}]", named(m, name));
        let rows = [
            ("OffsetID:", m.msg_id.clone()),
            ("Topic:", m.topic.clone()),
            ("Tags:", bracketed(property::TAGS)),
            ("Keys:", bracketed(property::KEYS)),
            ("Queue ID:", m.queue_id.to_string()),
            ("Queue Offset:", m.queue_offset.to_string()),
            ("CommitLog Offset:", m.physical_offset.to_string()),
            ("Reconsume Times:", m.reconsume_times.to_string()),
            ("Born Timestamp:", java::time(m.born_timestamp)),
            ("Store Timestamp:", java::time(m.store_timestamp)),
            ("Born Host:", m.born_host.to_string()),
            ("Store Host:", m.store_host.to_string()),
            ("System Flag:", m.sys_flag.to_string()),
            ("Properties:", java::map(&m.properties)),
        ];
        for (name, value) in rows.iter().skip(usize::from(!self.prints_offset_msg_id)) {
            say!("{name:<20} {value}");
        }
        match body_file(m) {
            Ok(path) => say!("{:<20} {path}", "Message Body Path:"),
            Err(error) => eprintln!("mqadmin: {error:#}"),
        }
        if self.prints_body {
            say!("{:<20} {}", "Message Body:", shown_body(m, usize::MAX));
        }
        say!("\n");
        if tracks.is_empty() {
            say!("WARN: No Consumer");
        }
        for track in tracks {
            let text = |name| java::format("%s", std::slice::from_ref(&track[name]));
            say!(
                "MessageTrack [consumerGroup={}, trackType={}, exceptionDesc={}]",
                text("consumerGroup"),
                text("trackType"),
                text("exceptionDesc")
            );
        }
    }
}

/// Writes the body to the same file as Apache's tool, because scripts may read it.
fn body_file(message: &MessageExt) -> Result<String> {
    const BODY_DIR: &str = "/tmp/rocketmq/msgbodys";
    // The id comes from the network and becomes a part of the path.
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

fn wants_body(call: &MqadminCommandContext) -> Result<bool> {
    utf8(call.get("bodyFormat"))?;
    Ok(call.get("bodyFormat").is_some())
}

fn utf8(charset: Option<&str>) -> Result<()> {
    match charset {
        Some(other)
            if !other.eq_ignore_ascii_case("utf-8") && !other.eq_ignore_ascii_case("utf8") =>
        {
            bail!("charset {other}: only UTF-8 can be shown")
        }
        _ => Ok(()),
    }
}

/// The route of the topic, or of the topic that `--cluster` names instead.
async fn route_for(call: &MqadminCommandContext, topic: &str) -> Result<TopicRouteData> {
    let other = call.matches.try_get_one::<String>("cluster").ok().flatten();
    let routed = other.map_or(topic, |other| other.trim());
    Ok(call.admin.require_route(routed).await?)
}

async fn by_id(call: MqadminCommandContext) -> Result<()> {
    let topic = call.require("topic");
    let route = route_for(&call, topic).await?;
    let body = wants_body(&call)?;
    let mut found = Vec::new();
    for id in call
        .require("msgId")
        .split(',')
        .map(str::trim)
        .filter(|id| !id.is_empty())
    {
        let message = call.admin.find_message(&route, topic, id).await?;
        found.push(message.with_context(|| format!("{topic} has no message with the id {id}"))?);
    }
    if let (Some(group), Some(client)) = (call.get("consumerGroup"), call.get("clientId")) {
        return consume_directly(&call, &route, &found, group, client).await;
    }
    if call.parse_bool("sendMessage") == Some(true) {
        let mut producer = MqadminProducer::new(call.admin.clone(), "ReSendMsgById");
        for message in &found {
            let (queue, id, sent) = producer.resend(message).await?;
            say!(
                "prepare resend msg. originalMsgId={} SendResult [sendStatus={}, msgId={id}, offsetMsgId={}, messageQueue={}, queueOffset={}]",
                message.unique_id(),
                sent.status,
                sent.header.msg_id,
                java::queue(&queue),
                sent.header.queue_offset
            );
        }
        return Ok(());
    }
    let details = MessagePrintOptions {
        prints_offset_msg_id: true,
        prints_body: body,
    };
    show(&call, &route, &found, details).await
}

/// Sends stored messages to one consumer, which consumes them at once. The offsets of the group do
/// not change.
async fn consume_directly(
    call: &MqadminCommandContext,
    route: &TopicRouteData,
    found: &[MessageExt],
    group: &str,
    client: &str,
) -> Result<()> {
    let info = running_info(call, group, client, false).await?;
    if info
        .properties
        .get("PROP_CONSUME_TYPE")
        .is_none_or(|kind| kind != "CONSUME_PASSIVELY")
    {
        bail!("{client} is no push consumer: only those can be handed a message");
    }
    for message in found {
        let host = message.store_host.to_string();
        let data = route
            .broker_datas
            .iter()
            .find(|broker| broker.broker_addrs.values().any(|a| *a == host));
        let data =
            data.with_context(|| format!("{host}, which stored the message, is not there"))?;
        let address = select_broker_addr(route, &data.broker_name).unwrap_or(host);
        let result = call
            .admin
            .consume_directly(&address, group, client, message, &data.broker_name)
            .await?;
        let text = |value: &Option<String>| value.clone().unwrap_or("null".to_owned());
        say!(
            "ConsumeMessageDirectlyResult [order={}, autoCommit={}, consumeResult={}, remark={}, spentTimeMills={}]",
            result.order,
            result.auto_commit,
            text(&result.consume_result),
            text(&result.remark),
            result.spent_time_mills
        );
    }
    Ok(())
}

const KEYS: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-50s %4s %40s",
    row_format: "%-50s %4d %40d",
    columns: &[
        ("#Message ID", "msgId"),
        ("#QID", "queueId"),
        ("#Offset", "queueOffset"),
    ],
};

/// The same in 5.4 and newer, with the key from which a search goes on.
const INDEX_KEYS: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-50s %4s %40s %s",
    row_format: "%-50s %4d %40d %s",
    columns: &[
        ("#Message ID", "msgId"),
        ("#QID", "queueId"),
        ("#Offset", "queueOffset"),
        ("#IndexKey", "indexKey"),
    ],
};

async fn by_key(call: MqadminCommandContext) -> Result<()> {
    const HOUR_MS: i64 = 3_600_000;
    let topic = call.require("topic");
    let key = call.require("msgKey");
    let route = route_for(&call, topic).await?;
    let key_type = call.get("keyType").unwrap_or("K");
    let (kind, what) = match key_type {
        "K" => (MessageKeyKind::Key, "key"),
        "T" => (MessageKeyKind::Tag, "tag"),
        other => bail!("--keyType is K for a key or T for a tag, not {other}"),
    };
    let begin = call.time("beginTimestamp")?;
    let end = call.time("endTimestamp")?;
    let query = MessageKeyQuery {
        store_time_range_ms: (begin.unwrap_or(0), end.unwrap_or(i64::MAX)),
        previous_page_last_key: call.get("lastKey"),
        ..MessageKeyQuery::new(topic, kind, key, call.number("maxNum")?.unwrap_or(64))
    };
    let is_paged = call
        .get("keyType")
        .or(query.previous_page_last_key)
        .is_some();
    let mut found = Vec::new();
    if is_paged {
        for address in route_brokers(&route).values() {
            let mut page = call.admin.query_message(address, &query).await?;
            page.sort_by_key(|message| std::cmp::Reverse(message.physical_offset));
            found.extend(page);
        }
    } else {
        found = call.admin.query_topic(&route, &query).await?;
    }
    retain_in_time_range(&call, &mut found)?;
    if found.is_empty() {
        bail!("{topic} has no message with the {what} {key}");
    }
    let mut listing = MqadminTable::new(if is_paged { &INDEX_KEYS } else { &KEYS });
    for message in &found {
        let id = message.unique_id();
        let position = message.physical_offset;
        let queue = json!(message.queue_id);
        let offset = json!(message.queue_offset);
        if is_paged {
            let hour = message.store_timestamp / HOUR_MS * HOUR_MS;
            let index_key = format!("{hour}@{topic}@{key_type}@{key}@{id}@{position}");
            listing.row([json!(id), queue, offset, json!(index_key)]);
        } else {
            listing.row([json!(id), queue, offset]);
        }
    }
    let values: Vec<Value> = found.iter().map(as_json).collect();
    call.output
        .show(&values, || crate::output::print(&listing.text()))
}

fn retain_in_time_range(call: &MqadminCommandContext, found: &mut Vec<MessageExt>) -> Result<()> {
    let begin = call.time("beginTimestamp")?;
    let end = call.time("endTimestamp")?;
    found.retain(|m| {
        begin.is_none_or(|at| m.store_timestamp >= at)
            && end.is_none_or(|at| m.store_timestamp <= at)
    });
    Ok(())
}

async fn by_unique_key(call: MqadminCommandContext) -> Result<()> {
    let topic = call.require("topic");
    let id = call.require("msgId");
    let route = route_for(&call, topic).await?;
    let mut found = call
        .admin
        .query_topic(
            &route,
            &MessageKeyQuery::new(topic, MessageKeyKind::UniqueKey, id, MAX_MESSAGES_PER_ID),
        )
        .await?;
    if found.is_empty() {
        bail!("{topic} has no message with the unique id {id}");
    }
    if !call.has("showAll") {
        found.truncate(1);
    }
    if let (Some(group), Some(client)) = (call.get("consumerGroup"), call.get("clientId")) {
        return consume_directly(&call, &route, &found[..1], group, client).await;
    }
    let details = MessagePrintOptions {
        prints_offset_msg_id: false,
        prints_body: false,
    };
    show(&call, &route, &found, details).await
}

async fn by_offset(call: MqadminCommandContext) -> Result<()> {
    let topic = call.require("topic");
    let name = call.require("brokerName");
    let route = call.admin.require_route(topic).await?;
    let queue_id: i32 = call.require_number("queueId")?;
    let offset: i64 = call.require_number("offset")?;
    let address = select_broker_addr(&route, name)
        .with_context(|| format!("{topic} has no queue on a broker {name}"))?;
    let (found, _) = call
        .admin
        .pull(&address, topic, queue_id, offset, 1)
        .await?;
    if found.is_empty() {
        bail!("queue {queue_id} of {topic} on {name} has no message at offset {offset}");
    }
    let details = MessagePrintOptions {
        prints_offset_msg_id: true,
        prints_body: wants_body(&call)?,
    };
    show(&call, &route, &found, details).await
}

const TRACE: &str = "%-10s %-20s %-20s %-20s %-10s %-10s";

async fn trace(call: MqadminCommandContext) -> Result<()> {
    let topic = call.get("traceTopic").unwrap_or(TRACE_TOPIC);
    let id = call.require("msgId");
    let route = call.admin.require_route(topic).await?;
    let mut found = call
        .admin
        .query_topic(
            &route,
            &MessageKeyQuery::new(
                topic,
                MessageKeyKind::Key,
                id,
                call.number("maxNum")?.unwrap_or(64),
            ),
        )
        .await?;
    retain_in_time_range(&call, &mut found)?;
    let mut produced = Vec::new();
    let mut consumed: BTreeMap<String, Vec<[Value; 6]>> = BTreeMap::new();
    for message in &found {
        for report in message.trace_records(id) {
            let kind = match report.trace_type {
                TraceType::Pub => "Pub",
                TraceType::SubBefore => continue,
                TraceType::SubAfter => "Sub",
            };
            let row = [
                json!(kind),
                json!(report.group),
                json!(report.client_host),
                json!(report.time_ms.map(java::seconds)),
                json!(format!("{}ms", report.cost_ms)),
                json!(if report.success { "success" } else { "failed" }),
            ];
            if report.trace_type == TraceType::Pub {
                produced.push(row)
            } else {
                consumed.entry(report.group).or_default().push(row)
            }
        }
    }
    let names = ["type", "group", "clientHost", "time", "cost", "status"];
    let object = |row: &[Value; 6]| -> Value {
        let pairs = names
            .iter()
            .map(|name| (*name).to_owned())
            .zip(row.iter().cloned());
        Value::Object(pairs.collect())
    };
    let json: Vec<Value> = produced
        .iter()
        .chain(consumed.values().flatten())
        .map(object)
        .collect();
    call.output.show(&json, || {
        let heading = |group, time| {
            let titles = ["#Type", group, "#ClientHost", time, "#CostTimes", "#Status"];
            say!("{}", java::format(TRACE, &titles.map(|title| json!(title))));
        };
        for row in &produced {
            heading("#ProducerGroup", "#SendTime");
            say!("{}\n", java::format(TRACE, row));
        }
        for rows in consumed.values() {
            heading("#ConsumerGroup", "#ConsumerTime");
            rows.iter()
                .for_each(|row| say!("{}", java::format(TRACE, row)));
            say!();
        }
    })
}

/// The part of a queue that a command reads: all of it, or the messages between two times.
struct QueueReadRange {
    queue: MessageQueue,
    broker_address: String,
    start_offset: i64,
    end_offset: i64,
}

impl QueueReadRange {
    async fn new(
        call: &MqadminCommandContext,
        queue: MessageQueue,
        address: String,
    ) -> Result<Self> {
        let at = |time| {
            call.admin
                .search_offset(&address, &queue.topic, queue.queue_id, time)
        };
        let offset = match call.time("beginTimestamp")? {
            Some(time) => at(time).await?,
            None => {
                call.admin
                    .min_offset(&address, &queue.topic, queue.queue_id)
                    .await?
            }
        };
        let end = match call.time("endTimestamp")? {
            Some(time) => at(time).await?,
            None => {
                call.admin
                    .max_offset(&address, &queue.topic, queue.queue_id)
                    .await?
            }
        };
        Ok(Self {
            queue,
            broker_address: address,
            start_offset: offset,
            end_offset: end,
        })
    }

    async fn pull(
        &mut self,
        call: &MqadminCommandContext,
        most: i32,
    ) -> Result<(Vec<MessageExt>, &'static str)> {
        let MessageQueue {
            topic, queue_id, ..
        } = &self.queue;
        let (found, header) = call
            .admin
            .pull(
                &self.broker_address,
                topic,
                *queue_id,
                self.start_offset,
                most,
            )
            .await?;
        let status = status(&found, self.start_offset, &header);
        self.start_offset = header.next_begin_offset;
        Ok((found, status))
    }
}

/// Upstream's `PullStatus`.
fn status(found: &[MessageExt], offset: i64, header: &PullMessageResponseHeader) -> &'static str {
    if !found.is_empty() {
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
            .any(|tag| tag.trim() == named(message, property::TAGS))
}

fn line(message: &MessageExt, broker_name: &str, body: bool) -> String {
    let body = if body {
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

async fn print(call: MqadminCommandContext) -> Result<()> {
    let topic = call.require("topic");
    utf8(call.get("charsetName"))?;
    let body = call.parse_bool("printBody").unwrap_or(true);
    let route = call
        .admin
        .require_route(call.get("lmqParentTopic").unwrap_or(topic))
        .await?;
    let table = call.output == crate::output::OutputFormat::Table;
    let mut all = Vec::new();
    for (queue, address) in read_queues(&route, topic) {
        let mut range = QueueReadRange::new(&call, queue, address).await?;
        let name = java::queue(&range.queue);
        if table {
            say!(
                "minOffset={}, maxOffset={}, {name}",
                range.start_offset,
                range.end_offset
            );
        }
        while range.start_offset < range.end_offset {
            let (mut found, status) = range.pull(&call, BATCH).await?;
            found.retain(|message| matches_tags(call.get("subExpression"), message));
            if !table {
                all.extend(found.iter().map(as_json));
            } else if found.is_empty() {
                let status = if status == "FOUND" {
                    "NO_MATCHED_MSG"
                } else {
                    status
                };
                let what = if status == "NO_MATCHED_MSG" {
                    "no matched msg"
                } else {
                    "print msg finished"
                };
                say!(
                    "{name} {what}. status={status}, offset={}",
                    range.start_offset
                );
            }
            if table {
                found
                    .iter()
                    .for_each(|message| say!("{}", line(message, &range.queue.broker_name, body)));
            }
            if matches!(status, "NO_NEW_MSG" | "OFFSET_ILLEGAL") {
                break;
            }
        }
        if table {
            say!("{}", "-".repeat(56));
        }
    }
    if table {
        Ok(())
    } else {
        call.output.print(&all)
    }
}

async fn print_queue(call: MqadminCommandContext) -> Result<()> {
    let topic = call.require("topic");
    let name = call.require("brokerName");
    utf8(call.get("charsetName"))?;
    let route = call.admin.require_route(topic).await?;
    let address = select_broker_addr(&route, name)
        .with_context(|| format!("{topic} has no queue on a broker {name}"))?;
    let queue = MessageQueue::new(topic, name, call.require_number("queueId")?);
    let mut range = QueueReadRange::new(&call, queue, address).await?;
    let mut all = Vec::new();
    let mut tags: BTreeMap<String, u64> = BTreeMap::new();
    while range.start_offset < range.end_offset {
        let (mut found, status) = range.pull(&call, BATCH).await?;
        if status != "FOUND" {
            break;
        }
        found.retain(|message| matches_tags(call.get("subExpression"), message));
        for message in &found {
            if let Some(tag) = message.properties.get(property::TAGS) {
                *tags.entry(tag.clone()).or_default() += 1;
            }
        }
        all.extend(found);
    }
    let body = call.parse_bool("printBody").unwrap_or(false);
    let mut tags: Vec<(String, u64)> = tags.into_iter().collect();
    tags.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let values: Vec<Value> = all.iter().map(as_json).collect();
    call.output.show(&values, || {
        if call.parse_bool("print") == Some(true) {
            all.iter()
                .for_each(|message| say!("{}", line(message, name, body)));
        }
        if call.parse_bool("calculate") == Some(true) {
            tags.iter()
                .for_each(|(tag, count)| say!("Tag: {tag:<30} Count: {count}"));
        }
    })
}

async fn consume(call: MqadminCommandContext) -> Result<()> {
    let topic = call.require("topic");
    let name = call.get("brokerName");
    let queue_id: Option<i32> = call.number("queueId")?;
    let offset: Option<i64> = call.number("offset")?;
    let mut left: i64 = call.number("MessageNumber")?.unwrap_or(128);
    if left <= 0 {
        bail!("--MessageNumber {left}: expected 1 or more");
    }
    if queue_id.is_some() && name.is_none() {
        bail!("--queueId names a queue of one broker: give --brokerName, too");
    }
    if offset.is_some() && queue_id.is_none() {
        bail!("--offset is one of a single queue: give --queueId, too");
    }
    let route = call.admin.require_route(topic).await?;
    let chosen: Vec<_> = read_queues(&route, topic)
        .into_iter()
        .filter(|(queue, _)| {
            name.is_none_or(|name| name == queue.broker_name)
                && queue_id.is_none_or(|id| id == queue.queue_id)
        })
        .collect();
    if chosen.is_empty() {
        bail!("{topic} has no such queue");
    }
    for (queue, address) in chosen {
        if left <= 0 {
            break;
        }
        let mut range = QueueReadRange::new(&call, queue, address).await?;
        let queue = java::queue(&range.queue);
        if let Some(offset) = offset {
            if offset > range.end_offset {
                say!("{queue} no matched msg, offset={offset}");
                return Ok(());
            }
            range.start_offset = range.start_offset.max(offset);
        }
        if range.end_offset - range.start_offset > left {
            match queue_id {
                Some(_) => say!("The oldler {left} message will be provided"),
                None => say!(
                    "The older {left} message of the {} queue will be provided",
                    range.queue.queue_id
                ),
            }
            range.end_offset = range.start_offset + left - 1;
        }
        while range.start_offset <= range.end_offset {
            let most = i32::try_from(range.end_offset - range.start_offset + 1)
                .unwrap_or(BATCH)
                .min(BATCH);
            let (found, status) = range.pull(&call, most).await?;
            match status {
                "FOUND" => {
                    left -= i64::try_from(found.len())?;
                    say!("Consume ok");
                    found.iter().for_each(|message| {
                        say!("{}", line(message, &range.queue.broker_name, true))
                    });
                }
                "NO_MATCHED_MSG" => say!(
                    "{queue} no matched msg. status={status}, offset={}",
                    range.start_offset
                ),
                _ => {
                    say!(
                        "{queue} print msg finished. status={status}, offset={}",
                        range.start_offset
                    );
                    break;
                }
            }
        }
    }
    Ok(())
}

async fn entries(call: MqadminCommandContext) -> Result<()> {
    const LINE: &str = "======================================";
    let topic = call.require("topic");
    let address = match call.get("broker") {
        Some(address) => address.to_owned(),
        None => broker::master_of(&call, topic).await?,
    };
    let index: i64 = call.require_number("index")?;
    let queue_id = call.require_number("queue")?;
    let count = call.number("count")?.unwrap_or(10);
    let found = call
        .admin
        .query_consume_queue(
            &address,
            topic,
            queue_id,
            index,
            count,
            call.get("consumer"),
        )
        .await?;
    let subscription = found.subscription_data.as_ref();
    let subscription = subscription.map(serde_json::to_string_pretty).transpose()?;
    call.output.show(&found, || {
        if let Some(subscription) = &subscription {
            say!("Subscription data: \n{subscription}\n{LINE}");
        }
        if let Some(filter) = &found.filter_data {
            say!("Filter data: \n{filter}\n{LINE}");
        }
        say!("Queue data: \nmax: {}, min: {}\n{LINE}", found.max_queue_index, found.min_queue_index);
        for (index, entry) in (index..).zip(found.queue_data.iter().flatten()) {
            let text = |value: &Option<String>| value.clone().unwrap_or("null".to_owned());
            say!("idx: {index}");
            say!(
                "ConsumeQueueData{{physicOffset={}, physicSize={}, tagsCode={}, extendDataJson='{}', bitMap='{}', eval={}, msg='{}'}}\n{LINE}",
                entry.physic_offset,
                entry.physic_size,
                entry.tags_code,
                text(&entry.extend_data_json),
                text(&entry.bit_map),
                entry.eval,
                text(&entry.msg)
            );
        }
    })
}
