//! Commands that send messages.

use std::collections::BTreeMap;
use std::time::Instant;

use admin::{AdminClient, MessageExt, SendResult, select_broker_addr, send_to, unique_id};
use anyhow::{Context, Result, bail};
use protocol::body::MessageQueue;
use protocol::message::{property, push_property};
use serde_json::json;

use super::java::{self, ResultTable, TableLayout};
use super::{CommandContext, CommandSpec, TOPIC, required, value};
use crate::message::writable_queues;

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "sendMessage",
        "Sends a message",
        &[
            TOPIC,
            required('p', "body", "Its text"),
            value('k', "key", "Keys to find it by, parted by blanks"),
            value('c', "tags", "Its tag"),
            value('b', "broker", "Only to this broker, by name"),
            value('i', "qid", "Only to this queue of that broker"),
            value('m', "msgTraceEnable", "true: leave a trace of it, too"),
        ],
        |call| Box::pin(send(call)),
    ),
    CommandSpec::action(
        "sendMsgStatus",
        "Sends messages to one broker and shows how long each takes",
        &[
            required(
                'b',
                "brokerName",
                "Broker name; its topic of the same name is used",
            ),
            value('s', "messageSize", "Bytes of each (default: 128)"),
            value('c', "count", "Messages (default: 50)"),
        ],
        |call| Box::pin(measure_broker(call)),
    ),
    CommandSpec::action(
        "checkMsgSendRT",
        "Sends messages to each queue of a topic in turn and shows how long each takes",
        &[
            TOPIC,
            value('a', "amount", "Messages (default: 100)"),
            value('s', "size", "Bytes of each (default: 128)"),
        ],
        |call| Box::pin(measure_round_trips(call)),
    ),
];

/// A dummy message body of `size` bytes.
pub(super) fn filled(size: usize) -> Vec<u8> {
    vec![b'a'; size]
}

/// Sends messages to the queues of a topic in turn.
pub(super) struct RoundRobinProducer {
    admin: AdminClient,
    producer_group: &'static str,
    queues_by_topic: BTreeMap<String, Vec<(MessageQueue, String)>>,
    sent_count: u64,
}

impl RoundRobinProducer {
    pub(super) fn new(admin: AdminClient, producer_group: &'static str) -> Self {
        Self {
            admin,
            producer_group,
            queues_by_topic: BTreeMap::new(),
            sent_count: 0,
        }
    }

    /// Sends a message to the topic's next queue. Returns that queue, the message's unique id and
    /// the broker's response.
    pub(super) async fn send(
        &mut self,
        topic: &str,
        body: &[u8],
    ) -> Result<(MessageQueue, String, SendResult)> {
        if !self.queues_by_topic.contains_key(topic) {
            let queues = writable_queues(&self.admin, topic).await?;
            self.queues_by_topic.insert(topic.to_owned(), queues);
        }

        let queues = &self.queues_by_topic[topic];
        let queue_index = usize::try_from(self.sent_count).unwrap_or(0) % queues.len();
        let (queue, address) = queues[queue_index].clone();
        let (id, result) = self.send_to(&queue, &address, &[], body).await?;
        Ok((queue, id, result))
    }

    /// Sends a copy of a stored message, with the same properties. The queues of the message's
    /// topic are used in turn. Returns the chosen queue, the message's unique id and the broker's
    /// response.
    pub(super) async fn resend(
        &mut self,
        message: &MessageExt,
    ) -> Result<(MessageQueue, String, SendResult)> {
        let queues = writable_queues(&self.admin, &message.topic).await?;
        let queue_index = usize::try_from(self.sent_count).unwrap_or(0) % queues.len();
        let (queue, address) = &queues[queue_index];

        let mut properties = Vec::new();
        for (name, value) in &message.properties {
            push_property(&mut properties, name, value.as_bytes());
        }
        let result = send_to(
            &self.admin,
            self.producer_group,
            queue,
            address,
            &properties,
            &message.body,
        )
        .await?;
        self.sent_count += 1;

        // The copy has the same unique id as the original. If the original has none, return its
        // `msg_id`, which is derived from its log offset.
        let id = message
            .properties
            .get("UNIQ_KEY")
            .unwrap_or(&message.msg_id);
        Ok((queue.clone(), id.clone(), result))
    }

    /// Sends a new message to the given queue. Entries of `optional_properties` without a value are
    /// left out. Returns the unique id of the message and the broker's response.
    async fn send_to(
        &mut self,
        queue: &MessageQueue,
        address: &str,
        optional_properties: &[(&str, Option<&str>)],
        body: &[u8],
    ) -> Result<(String, SendResult)> {
        let id = unique_id(self.sent_count);
        self.sent_count += 1;

        let mut properties = Vec::new();
        for (name, value) in optional_properties {
            if let Some(value) = value {
                push_property(&mut properties, name, value.as_bytes());
            }
        }
        push_property(&mut properties, "UNIQ_KEY", id.as_bytes());
        push_property(&mut properties, property::WAIT, b"true");

        let result = send_to(
            &self.admin,
            self.producer_group,
            queue,
            address,
            &properties,
            body,
        )
        .await?;
        Ok((id, result))
    }
}

const SENT: TableLayout = TableLayout {
    heading_format: "%-32s  %-4s  %-20s    %s",
    row_format: "%-32s  %-4s  %-20s    %s",
    columns: &[
        ("#Broker Name", "brokerName"),
        ("#QID", "queueId"),
        ("#Send Result", "status"),
        ("#MsgId", "msgId"),
    ],
};

/// `sendMessage`: sends one message and prints the result.
async fn send(call: CommandContext) -> Result<()> {
    let topic = call.require("topic");
    let broker_name = call.get("broker");
    let queue_id: Option<i32> = call.number("qid")?;
    if queue_id.is_some() && broker_name.is_none() {
        bail!("--qid requires --broker");
    }
    if call.parse_bool("msgTraceEnable") == Some(true) {
        bail!("this tool does not write message traces: omit --msgTraceEnable");
    }

    let (queue, address) = choose_queue(&call, topic, broker_name, queue_id).await?;
    let properties = [
        (property::KEYS, call.get("key")),
        (property::TAGS, call.get("tags")),
    ];
    let mut producer = RoundRobinProducer::new(call.admin.clone(), "rocketctl_producer");
    let body = call.require("body").as_bytes();
    let (unique_id, result) = producer
        .send_to(&queue, &address, &properties, body)
        .await?;

    let mut table = ResultTable::new(&SENT);
    table.row([
        json!(queue.broker_name),
        json!(result.header.queue_id),
        json!(result.status),
        json!(unique_id),
    ]);
    call.show(&table)
}

/// The queue to which `sendMessage` sends, and the address of its broker.
async fn choose_queue(
    call: &CommandContext,
    topic: &str,
    broker: Option<&str>,
    queue_id: Option<i32>,
) -> Result<(MessageQueue, String)> {
    // If the user names a queue, use it without checking that it is writable.
    if let (Some(name), Some(id)) = (broker, queue_id) {
        let route = call.admin.require_route(topic).await?;
        let address = select_broker_addr(&route, name)
            .with_context(|| format!("{topic} has no queue on a broker {name}"))?;
        return Ok((MessageQueue::new(topic, name, id), address));
    }

    let mut queues = writable_queues(&call.admin, topic).await?;
    queues.retain(|(queue, _)| broker.is_none_or(|name| name == queue.broker_name));

    // Derive the queue from the current time, so that consecutive calls use different queues.
    let now_ms = usize::try_from(java::parse_time("now")?).unwrap_or(0);
    let queue_index = now_ms % queues.len().max(1);
    queues.into_iter().nth(queue_index).with_context(|| {
        format!(
            "{topic} has no writable queue on {}",
            broker.unwrap_or_default()
        )
    })
}

async fn measure_broker(call: CommandContext) -> Result<()> {
    let topic = call.require("brokerName");
    let body = filled(call.number("messageSize")?.unwrap_or(128));
    let mut producer = RoundRobinProducer::new(call.admin.clone(), "PID_SMSC");

    // Sending the first message also opens the connection, so the time of that send is not shown.
    producer.send(topic, &filled(16)).await?;
    for _ in 0..call.number("count")?.unwrap_or(50_u32) {
        let started_at = Instant::now();
        let (queue, id, SendResult { status, header }) = producer.send(topic, &body).await?;
        say!(
            "rt={}ms, SendResult=SendResult [sendStatus={status}, msgId={id}, offsetMsgId={}, messageQueue={}, queueOffset={}, recallHandle=null]",
            started_at.elapsed().as_millis(),
            header.msg_id,
            java::queue(&queue),
            header.queue_offset,
        );
    }
    Ok(())
}

/// `checkMsgSendRT`: sends messages to the queues of a topic in turn. Prints the round-trip time of
/// each message, and then the average.
async fn measure_round_trips(call: CommandContext) -> Result<()> {
    const COLUMNS: &str = "%-32s  %-4s  %-20s    %s";
    let topic = call.require("topic");
    let message_count = call.number("amount")?.unwrap_or(100_u32);
    let body_size = call.number("size")?.unwrap_or(128);
    let body = filled(body_size);
    let queues = writable_queues(&call.admin, topic).await?;
    let mut producer = RoundRobinProducer::new(call.admin.clone(), "rocketctl_checkMsgSendRT");

    let titles = ["#Broker Name", "#QID", "#Send Result", "#RT"].map(|title| json!(title));
    say!("{}", java::format(COLUMNS, &titles));

    let mut total_ms = 0.0;
    for (index, (queue, address)) in (0..message_count).zip(queues.iter().cycle()) {
        let started_at = Instant::now();
        let no_properties = &[];
        let result = producer.send_to(queue, address, no_properties, &body).await;
        let elapsed = started_at.elapsed();
        // The first message is left out of the average, because it also opens the connection.
        if index > 0 {
            total_ms += elapsed.as_secs_f64() * 1000.0;
        }

        let cells = [
            json!(queue.broker_name),
            json!(queue.queue_id),
            json!(result.is_ok()),
            json!(u64::try_from(elapsed.as_millis())?),
        ];
        say!("{}", java::format(COLUMNS, &cells));
        if let Err(error) = result {
            eprintln!("mqadmin: {error:#}");
        }
    }

    let averaged_count = message_count.saturating_sub(1).max(1);
    say!("Avg RT: {:.2}", total_ms / f64::from(averaged_count));
    Ok(())
}
