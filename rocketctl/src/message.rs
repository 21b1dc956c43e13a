//! The commands `send` and `consume`: a small producer and consumer for trying a cluster and for
//! looking into a topic.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::{
    AdminClient, AdminError, MessageExt, SendResult, TOOLS_GROUP, publish_queues, read_queues,
    send_to, unique_id,
};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use protocol::body::{
    ConsumeFromWhere, ConsumeType, ConsumerData, GetConsumerListByGroupResponseBody, HeartbeatData,
    MessageModel, MessageQueue, SubscriptionData,
};
use protocol::compression::DecompressError;
use protocol::constants::AUTO_CREATE_TOPIC_KEY_TOPIC;
use protocol::header::{
    GetConsumerListByGroupRequestHeader, PullMessageRequestHeader, PullMessageResponseHeader,
    UnregisterClientRequestHeader,
};
use protocol::lite::LITE_TOPIC_PROPERTY;
use protocol::message::{java_string_hash, property, pull_sys_flag, push_property, records};
use protocol::placement::is_placed;
use protocol::{RemotingCommand, request_code, response_code};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::client::admin;
use crate::confirm::{ConfirmArgs, MessageLossToConfirm};
use crate::output::{OutputFormat, sanitize, time};
use crate::time_args::{duration, now_ms};

const SUSPEND: Duration = Duration::from_secs(15);
const PULL_TIMEOUT: Duration = Duration::from_secs(30);
const PULL_BATCH: i32 = 32;
/// Pause after a failed pull or an unknown topic.
const RETRY: Duration = Duration::from_millis(500);
const REBALANCE: Duration = Duration::from_secs(5);
/// Limit of messages that wait to be printed.
const BUFFER: usize = 256;
/// Longer decompressed bodies are not shown.
const MAX_INFLATED: u64 = 16 * 1024 * 1024;

#[derive(Args, Debug)]
pub(crate) struct SendArgs {
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// Text to send (default: every line of standard input is a message)
    #[arg(long, visible_alias = "message", short = 'm', conflicts_with = "file")]
    body: Option<String>,
    /// Send the content of a file
    #[arg(short = 'f', long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Tag of the message, by which consumers can filter
    #[arg(long)]
    tag: Option<String>,
    /// Keys of the message, separated by spaces
    #[arg(short = 'k', long)]
    key: Option<String>,
    /// Deliver the message later: a duration such as 90s or 2h (not with Apache RocketMQ 4), or a
    /// delay level from 1 (1 s) to 18 (2 h)
    #[arg(long, value_name = "DURATION|LEVEL", value_parser = delay_property)]
    delay: Option<(&'static str, String)>,
    /// Keep the order of all messages with this key: they go to the same queue
    #[arg(long, value_name = "KEY", conflicts_with = "delay")]
    message_group: Option<String>,
    /// Send to this lite topic of the topic, which must have the type LITE
    #[arg(long, value_name = "NAME", conflicts_with_all = ["delay", "message_group"])]
    lite_topic: Option<String>,
    /// Additional properties
    #[arg(short = 'p', long = "property", value_name = "NAME=VALUE")]
    properties: Vec<String>,
    /// Number of times that the message is sent
    #[arg(short = 'c', long, default_value_t = 1)]
    count: u64,
    /// Producer group
    #[arg(short = 'g', long, default_value = "rocketctl_producer")]
    group: String,
    /// Print only the number of acknowledged messages
    #[arg(short = 'q', long)]
    quiet: bool,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct ConsumeArgs {
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// Consume as a member of this group: the members share the queues, and the group's offsets are
    /// stored
    #[arg(short = 'g', long)]
    group: Option<String>,
    /// Only messages with these tags, as `a || b`
    #[arg(long, default_value = "*")]
    tags: String,
    /// Begin with the oldest stored message (default: only new messages; a group continues at its
    /// stored offsets)
    #[arg(long)]
    from_first: bool,
    /// Stop after this many messages
    #[arg(short = 'c', long)]
    count: Option<u64>,
    /// Wait for more messages at the end of the queues (the default, unless only --from-first is
    /// given)
    #[arg(short = 'F', long)]
    follow: bool,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The queues of a topic are asked for again after this time, as other clients do.
const ROUTE_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The message property for a value of `--delay`.
fn delay_property(text: &str) -> Result<(&'static str, String)> {
    match text.parse::<u64>() {
        Ok(level @ 1..=18) => Ok((property::DELAY, level.to_string())),
        Ok(_) => bail!("delay levels are 1 to 18; a duration needs a unit, as in 90s"),
        Err(_) => Ok((
            property::TIMER_DELAY_MS,
            duration(text)?.as_millis().to_string(),
        )),
    }
}

/// The queues that accept messages for a topic, with the addresses of their masters.
pub(crate) async fn writable_queues(
    admin: &AdminClient,
    topic: &str,
) -> Result<Vec<(MessageQueue, String)>> {
    let route = match admin.topic_route(topic).await? {
        Some(route) => route,
        // The first send creates the topic if brokers allow it.
        None => admin.topic_route(AUTO_CREATE_TOPIC_KEY_TOPIC).await?.with_context(|| {
            format!("no broker has the topic {topic}, and brokers do not create topics automatically: `rocketctl topic create {topic}`")
        })?,
    };
    let mut queues = publish_queues(&route, topic);
    queues.sort();
    if queues.is_empty() {
        bail!("there is no master with a writable queue for {topic}");
    }
    Ok(queues)
}

/// The queue that brokers choose for gRPC clients, if the topic places its message groups.
/// Otherwise that of upstream's `SelectMessageQueueByHash`. `queues` is not empty.
async fn message_group_queue(
    admin: &AdminClient,
    queues: &[(MessageQueue, String)],
    key: &str,
) -> Result<MessageQueue> {
    match admin.order_queues(queues, is_placed).await {
        Ok(Some(all)) => {
            let (broker, id) = all.owner(key).context("no queue can be written")?;
            return Ok(MessageQueue::new(&queues[0].0.topic, broker, id));
        }
        Ok(None) => {}
        Err(error) => match error.code() {
            // RocketMQ 4.
            Some(response_code::REQUEST_CODE_NOT_SUPPORTED) => {}
            // The user may send to the topic, but not read its settings.
            Some(response_code::NO_PERMISSION) => {
                eprintln!(
                    "warning: gRPC clients may use another queue for this message group: {error}"
                );
            }
            _ => return Err(error.into()),
        },
    }
    let index = java_string_hash(key).unsigned_abs() as usize % queues.len();
    Ok(queues[index].0.clone())
}

pub(crate) async fn send(name_servers: &str, args: &SendArgs) -> Result<()> {
    let admin = admin(name_servers);
    let queues = writable_queues(&admin, &args.topic).await?;
    let mut extra_properties = BTreeMap::new();
    for pair in &args.properties {
        let Some((name, value)) = pair.split_once('=').filter(|(n, _)| !n.is_empty()) else {
            bail!("--property {pair}: expected NAME=VALUE")
        };
        extra_properties.insert(name.to_owned(), value.to_owned());
    }

    let mut pinned_queue = None;
    if let Some(key) = &args.message_group {
        pinned_queue = Some(message_group_queue(&admin, &queues, key).await?);
    }
    if let Some(name) = &args.lite_topic {
        let queue = admin.lite_topic_queue(&queues, name).await?;
        let (queue, _) = queue.with_context(|| {
            format!("the broker of the lite topic {name} takes no messages now")
        })?;
        pinned_queue = Some(queue.clone());
        extra_properties.insert(LITE_TOPIC_PROPERTY.to_owned(), name.clone());
    }
    let mut sender = CliProducer {
        pinned_queue,
        first_queue_index: usize::try_from(now_ms()).unwrap_or(0),
        admin,
        args,
        queues_with_master_address: queues,
        extra_properties,
        sent_count: 0,
        not_send_ok_count_by_status: BTreeMap::new(),
        route_fetched_at: Instant::now(),
    };
    let done = sender.send_all().await;
    let failed: u64 = sender.not_send_ok_count_by_status.values().sum();
    if args.quiet {
        say!("{}", sender.sent_count - failed);
    }
    done?;
    ensure!(
        failed == 0,
        "{failed} of {} can be lost, stored but not acknowledged: {}",
        protocol::wording::plural(sender.sent_count, "message"),
        Vec::from_iter(sender.not_send_ok_count_by_status.into_keys()).join(", ")
    );
    Ok(())
}

struct CliProducer<'a> {
    admin: AdminClient,
    args: &'a SendArgs,
    queues_with_master_address: Vec<(MessageQueue, String)>,
    /// The queue of `--message-group` or `--lite-topic`. It stays when the route changes, to keep
    /// the order.
    pinned_queue: Option<MessageQueue>,
    /// Index of the first message's queue, modulo the number of queues.
    first_queue_index: usize,
    extra_properties: BTreeMap<String, String>,
    sent_count: u64,
    /// How many of these have each status other than `SEND_OK`. They are stored, so to send them
    /// again would duplicate them.
    not_send_ok_count_by_status: BTreeMap<&'static str, u64>,
    route_fetched_at: Instant,
}

impl CliProducer<'_> {
    async fn send_all(&mut self) -> Result<()> {
        match (&self.args.body, &self.args.file) {
            (Some(body), _) => self.repeat(body.as_bytes()).await?,
            (None, Some(file)) => {
                let body = std::fs::read(file)
                    .with_context(|| format!("cannot read {}", file.display()))?;
                self.repeat(&body).await?;
            }
            (None, None) => {
                if std::io::stdin().is_terminal() {
                    eprintln!("every line that is not empty is a message; press Ctrl-D to finish");
                }
                for line in std::io::stdin().lock().lines() {
                    let line = line?;
                    // Brokers refuse messages without a body.
                    if !line.is_empty() {
                        self.repeat(line.as_bytes()).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn repeat(&mut self, body: &[u8]) -> Result<()> {
        for _ in 0..self.args.count {
            self.send_one(body).await?;
        }
        Ok(())
    }

    async fn send_one(&mut self, body: &[u8]) -> Result<()> {
        let args = self.args;
        let unique = unique_id(self.sent_count);
        let mut properties = Vec::new();
        if let Some((name, value)) = &args.delay {
            push_property(&mut properties, name, value.as_bytes());
        }
        let known = [
            (property::TAGS, args.tag.as_deref()),
            (property::KEYS, args.key.as_deref()),
            (property::SHARDING_KEY, args.message_group.as_deref()),
        ];
        for (name, value) in known.into_iter().filter_map(|(n, v)| Some((n, v?))) {
            push_property(&mut properties, name, value.as_bytes());
        }
        for (name, value) in &self.extra_properties {
            push_property(&mut properties, name, value.as_bytes());
        }
        push_property(&mut properties, "UNIQ_KEY", unique.as_bytes());
        push_property(&mut properties, property::WAIT, b"true");
        // The queues are used in turn, beginning with a different one for each call. If a broker
        // refuses, the next broker gets the message.
        let start = self
            .first_queue_index
            .wrapping_add(usize::try_from(self.sent_count).unwrap_or(0));
        // Brokers come and go, and masters change.
        let is_new = self.route_fetched_at.elapsed() >= ROUTE_REFRESH_INTERVAL
            && self.refresh_route().await.is_ok();
        let (queue, sent) = match self.send_with_failover(start, &properties, body).await {
            Err(_) if !is_new && self.refresh_route().await.is_ok() => {
                self.send_with_failover(start, &properties, body).await?
            }
            offered => offered?,
        };
        self.sent_count += 1;
        if !sent.is_acknowledged() {
            *self
                .not_send_ok_count_by_status
                .entry(sent.status)
                .or_default() += 1;
        }
        if args.quiet {
            return Ok(());
        }
        let SendResult { status, header } = sent;
        let value = json!({
            "status": status, "msgId": unique, "offsetMsgId": header.msg_id,
            "brokerName": queue.broker_name, "queueId": header.queue_id, "queueOffset": header.queue_offset,
        });
        let line = || {
            say!(
                "{status}  {unique}  {}  queue {} offset {}",
                queue.broker_name,
                header.queue_id,
                header.queue_offset
            )
        };
        args.output.show(&value, line)
    }

    /// Sends a message to the first master that takes it.
    async fn send_with_failover(
        &self,
        start: usize,
        properties: &[u8],
        body: &[u8],
    ) -> Result<(MessageQueue, SendResult)> {
        let admin = &self.admin;
        let group = &self.args.group;
        let mut failure = anyhow::anyhow!("nothing was sent");
        let (start, most) = match &self.pinned_queue {
            Some(pinned) => {
                let index = self
                    .queues_with_master_address
                    .iter()
                    .position(|(queue, _)| queue == pinned);
                let gone = || {
                    format!(
                        "the message group's queue on {} is not writable",
                        pinned.broker_name
                    )
                };
                (index.with_context(gone)?, 1)
            }
            None => (start, usize::MAX),
        };
        for (queue, address) in attempts(&self.queues_with_master_address, start).take(most) {
            match send_to(admin, group, queue, address, properties, body).await {
                Ok(sent) => return Ok((queue.clone(), sent)),
                Err(error) => failure = error.into(),
            }
        }
        Err(failure)
    }

    async fn refresh_route(&mut self) -> Result<()> {
        self.queues_with_master_address = writable_queues(&self.admin, &self.args.topic).await?;
        self.route_fetched_at = Instant::now();
        Ok(())
    }
}

/// The queues for a message, in the order in which they are tried: one of each master, and others
/// only if there are few masters.
fn attempts(
    queues: &[(MessageQueue, String)],
    start: usize,
) -> impl Iterator<Item = &(MessageQueue, String)> {
    const MAX_ATTEMPTS: usize = 3;
    let in_turn = (0..queues.len()).map(|n| &queues[(start + n) % queues.len()]);
    let mut tried = BTreeSet::new();
    let (first, others): (Vec<_>, Vec<_>) = in_turn.partition(|(_, address)| tried.insert(address));
    first.into_iter().chain(others).take(MAX_ATTEMPTS)
}

/// The queues of one member by upstream's `AllocateMessageQueueAveragely`. All members compute the
/// same distribution.
pub(crate) fn allocate<'a>(
    queues: &'a [MessageQueue],
    members: &BTreeSet<String>,
    me: &str,
) -> &'a [MessageQueue] {
    let Some(index) = members.iter().position(|m| m == me) else {
        return &[];
    };
    let each = queues.len() / members.len();
    let rest = queues.len() % members.len();
    let start = index * each + index.min(rest);
    &queues[start..start + each + usize::from(index < rest)]
}

/// The body as text, decompressed if necessary, and cut after some characters.
pub(crate) fn shown_body(message: &MessageExt, letters: usize) -> String {
    let bytes = match message.content(MAX_INFLATED) {
        Ok(bytes) => bytes,
        Err(DecompressError::Damaged) => {
            return format!("<{} bytes that cannot be inflated>", message.body.len());
        }
        Err(DecompressError::UnknownType) => {
            return format!("<{} compressed bytes>", message.body.len());
        }
    };
    match std::str::from_utf8(&bytes) {
        Ok(text) if text.chars().count() > letters => {
            text.chars().take(letters).chain(['…']).collect()
        }
        Ok(text) => text.to_owned(),
        Err(_) => format!("<{} bytes>", bytes.len()),
    }
}

struct CliConsumer {
    admin: AdminClient,
    topic: String,
    group: String,
    /// Whether the user gave a group. Only such a group has stored offsets and other members.
    has_explicit_group: bool,
    client_id: String,
    expression: String,
    tags: BTreeSet<String>,
    starts_from_first_offset: bool,
}

/// A message of a queue's task.
enum CliConsumerEvent {
    Message(MessageQueue, Box<MessageExt>),
    /// All existing messages of the queue were read.
    End(MessageQueue),
    Failed(MessageQueue, anyhow::Error),
}

pub(crate) async fn consume(name_servers: &str, args: &ConsumeArgs) -> Result<()> {
    let admin = admin(name_servers);
    let tags: BTreeSet<String> = args
        .tags
        .split("||")
        .map(|t| t.trim().to_owned())
        .filter(|t| !t.is_empty() && t != "*")
        .collect();
    if let Some(group) = args.group.as_ref().filter(|_| !tags.is_empty()) {
        let effect = format!("The group {group} will skip messages with other tags");
        args.confirm
            .confirm(MessageLossToConfirm::Hidden, &effect)?;
    }
    let stopped = crate::signals::stop_signal()?;
    // What a group has not read in its other queues must not be skipped.
    let from_first = match &args.group {
        Some(group) if !args.from_first => has_offsets(&admin, group, &args.topic).await?,
        _ => args.from_first,
    };
    let consumer = Arc::new(CliConsumer {
        admin,
        topic: args.topic.clone(),
        group: args.group.clone().unwrap_or_else(|| TOOLS_GROUP.to_owned()),
        has_explicit_group: args.group.is_some(),
        client_id: format!("127.0.0.1@{}#{}", std::process::id(), now_ms()),
        expression: if tags.is_empty() {
            "*".to_owned()
        } else {
            args.tags.clone()
        },
        tags,
        starts_from_first_offset: from_first,
    });
    // A topic that does not exist yet may be created later. If the command does not wait for
    // messages, it is a mistake.
    let ends = args.from_first && !args.follow && args.count.is_none();
    if ends || args.count.is_some() {
        let route = consumer.admin.require_route(&args.topic).await?;
        ensure!(
            !read_queues(&route, &args.topic).is_empty(),
            "no queue of {} may be read",
            args.topic
        );
    }
    let printing = print(&consumer, args, ends);
    let result = tokio::select! {
        result = printing => result,
        _ = stopped => Ok(()),
    };
    if consumer.has_explicit_group {
        consumer.leave().await;
    }
    result
}

/// Whether the group has an offset in any queue of the topic.
async fn has_offsets(admin: &AdminClient, group: &str, topic: &str) -> Result<bool> {
    let Some(route) = admin.topic_route(topic).await? else {
        return Ok(false);
    };
    for (queue, address) in read_queues(&route, topic) {
        let offset = admin.consumer_offset(&address, group, topic, queue.queue_id);
        match offset.await.context("cannot read the group's offsets") {
            Ok(None) => {}
            Err(error) if is_forbidden(&error) => return Err(forbidden(topic, error)),
            offset => return offset.map(|_| true),
        }
    }
    Ok(false)
}

async fn print(consumer: &Arc<CliConsumer>, args: &ConsumeArgs, ends: bool) -> Result<()> {
    let (events, mut received) = mpsc::channel(BUFFER);
    let mut readers: BTreeMap<MessageQueue, (String, JoinHandle<()>)> = BTreeMap::new();
    let mut ended: BTreeSet<MessageQueue> = BTreeSet::new();
    // Queues that have failed or left the route, and were not read to their end afterwards.
    let mut failed: BTreeSet<MessageQueue> = BTreeSet::new();
    let mut rebalance = tokio::time::interval(REBALANCE);
    let mut seen = 0;
    let mut has_explained_wait = false;
    loop {
        tokio::select! {
            _ = rebalance.tick() => {
                let mine = match consumer.assigned().await {
                    Ok(mine) => mine,
                    Err(e) if is_forbidden(&e) => return Err(forbidden(&args.topic, e)),
                    Err(e) if readers.is_empty() && seen == 0 && ends => return Err(e),
                    Err(e) => {
                        if readers.is_empty() && !has_explained_wait {
                            has_explained_wait = true;
                            explain_wait(&consumer.admin, &e).await;
                        }
                        tracing::debug!("{e:#}");
                        continue;
                    }
                };
                readers.retain(|queue, (address, reader)| {
                    let keep = mine.get(queue) == Some(address);
                    if !keep {
                        reader.abort();
                        // In a group, another member reads on.
                        if !consumer.has_explicit_group && !ended.contains(queue) {
                            failed.insert(queue.clone());
                        }
                    }
                    keep
                });
                for (queue, address) in mine {
                    readers.entry(queue).or_insert_with_key(|queue| {
                        let reader = read(consumer.clone(), queue.clone(), address.clone(), events.clone());
                        (address, tokio::spawn(reader))
                    });
                }
            }
            event = received.recv() => match event {
                Some(CliConsumerEvent::Message(queue, message)) => {
                    show(&queue.broker_name, &message, args.output)?;
                    seen += 1;
                    if consumer.has_explicit_group
                        && let Some((address, _)) = readers.get(&queue) {
                            consumer.admin.update_consumer_offset(address, &consumer.group, &queue.topic, queue.queue_id, message.queue_offset + 1).await?;
                        }
                    if args.count.is_some_and(|count| seen >= count) {
                        return Ok(());
                    }
                }
                Some(CliConsumerEvent::End(queue)) => {
                    failed.remove(&queue);
                    ended.insert(queue);
                }
                Some(CliConsumerEvent::Failed(_, reason)) if is_forbidden(&reason) => return Err(forbidden(&args.topic, reason)),
                Some(CliConsumerEvent::Failed(queue, reason)) => {
                    eprintln!("{} queue {}: {reason:#}", queue.broker_name, queue.queue_id);
                    if !ended.contains(&queue) {
                        failed.insert(queue);
                    }
                }
                None => return Ok(()),
            },
        }
        if ends && readers.keys().all(|q| ended.contains(q)) {
            if let Some(queue) = failed.first() {
                bail!("the messages of {} could not be read", queue.broker_name);
            }
            return Ok(());
        }
    }
}

async fn explain_wait(admin: &AdminClient, error: &anyhow::Error) {
    match admin.cluster_info().await {
        // Every topic seems to be missing then.
        Ok(known) if known.broker_addr_table.is_empty() => {
            eprintln!("waiting: no broker is registered");
        }
        _ => eprintln!("waiting: {error:#}"),
    }
}

/// Whether a broker refuses the user. To ask again would not help.
fn is_forbidden(error: &anyhow::Error) -> bool {
    let refusal = error.downcast_ref::<AdminError>();
    refusal.and_then(AdminError::code) == Some(response_code::NO_PERMISSION)
}

fn forbidden(topic: &str, refusal: anyhow::Error) -> anyhow::Error {
    refusal.context(format!("you may not consume {topic}"))
}

fn show(broker: &str, message: &MessageExt, format: OutputFormat) -> Result<()> {
    let value = json!({
        "topic": message.topic, "brokerName": broker, "queueId": message.queue_id, "queueOffset": message.queue_offset,
        "msgId": message.properties.get("UNIQ_KEY").unwrap_or(&message.msg_id), "offsetMsgId": message.msg_id,
        "bornTimestamp": message.born_timestamp, "storeTimestamp": message.store_timestamp,
        "properties": message.properties, "body": shown_body(message, usize::MAX),
    });
    match format {
        // One line for each message, so that programs can read the output.
        OutputFormat::Json => say!("{}", sanitize(&value.to_string())),
        OutputFormat::Yaml => {
            say!("---");
            format.print(&value)?;
        }
        OutputFormat::Table => {
            let tag = message
                .properties
                .get(property::TAGS)
                .map(|t| format!("[{t}] "))
                .unwrap_or_default();
            say!(
                "{}  {broker}  queue {} offset {}  {}",
                time(message.store_timestamp),
                message.queue_id,
                message.queue_offset,
                sanitize(&(tag + &shown_body(message, usize::MAX)))
            );
        }
    }
    std::io::stdout().flush()?;
    Ok(())
}

impl CliConsumer {
    /// The queues to read and their brokers: all queues, or those of this member.
    async fn assigned(&self) -> Result<BTreeMap<MessageQueue, String>> {
        let route = self.admin.require_route(&self.topic).await?;
        let mut queues = read_queues(&route, &self.topic);
        if !self.has_explicit_group {
            return Ok(queues);
        }
        let brokers: BTreeSet<String> = queues.values().cloned().collect();
        let mut members = BTreeSet::new();
        for broker in &brokers {
            let heartbeat =
                RemotingCommand::request(request_code::HEART_BEAT).json_body(&self.heartbeat());
            self.admin.call(broker, heartbeat).await?;
            let header = GetConsumerListByGroupRequestHeader {
                consumer_group: self.group.clone(),
            };
            let request = RemotingCommand::request(request_code::GET_CONSUMER_LIST_BY_GROUP)
                .with_header(&header);
            let list: GetConsumerListByGroupResponseBody =
                self.admin.call(broker, request).await?.json()?;
            members.extend(list.consumer_id_list);
        }
        members.insert(self.client_id.clone());
        let all: Vec<MessageQueue> = queues.keys().cloned().collect();
        let mine = allocate(&all, &members, &self.client_id);
        queues.retain(|queue, _| mine.contains(queue));
        Ok(queues)
    }

    fn heartbeat(&self) -> HeartbeatData {
        let subscription = SubscriptionData {
            topic: self.topic.clone(),
            sub_string: self.expression.clone(),
            tags_set: self.tags.clone(),
            code_set: self.tags.iter().map(|t| java_string_hash(t)).collect(),
            expression_type: "TAG".to_owned(),
            sub_version: now_ms(),
            ..SubscriptionData::default()
        };
        let data = ConsumerData {
            group_name: self.group.clone(),
            consume_type: ConsumeType::ConsumePassively,
            message_model: MessageModel::Clustering,
            consume_from_where: if self.starts_from_first_offset {
                ConsumeFromWhere::ConsumeFromFirstOffset
            } else {
                ConsumeFromWhere::ConsumeFromLastOffset
            },
            subscription_data_set: vec![subscription],
            unit_mode: false,
        };
        HeartbeatData {
            client_id: self.client_id.clone(),
            consumer_data_set: vec![data],
            ..HeartbeatData::default()
        }
    }

    async fn leave(&self) {
        let Ok(Some(route)) = self.admin.topic_route(&self.topic).await else {
            return;
        };
        let header = UnregisterClientRequestHeader {
            client_id: self.client_id.clone(),
            consumer_group: Some(self.group.clone()),
            producer_group: None,
        };
        for address in read_queues(&route, &self.topic)
            .into_values()
            .collect::<BTreeSet<_>>()
        {
            let request =
                RemotingCommand::request(request_code::UNREGISTER_CLIENT).with_header(&header);
            if let Err(e) = self.admin.call(&address, request).await {
                // If this fails, the broker removes the member after a timeout.
                tracing::debug!("{e}");
            }
        }
    }

    async fn first_offset(&self, address: &str, queue: &MessageQueue) -> Result<i64> {
        if self.has_explicit_group
            && let Some(stored) = self
                .admin
                .consumer_offset(address, &self.group, &queue.topic, queue.queue_id)
                .await?
        {
            return Ok(stored);
        }
        let first = if self.starts_from_first_offset {
            self.admin
                .min_offset(address, &queue.topic, queue.queue_id)
                .await?
        } else {
            self.admin
                .max_offset(address, &queue.topic, queue.queue_id)
                .await?
        };
        if self.has_explicit_group {
            // Stores the first offset, so that the group begins here even if this member reads no
            // message.
            self.admin
                .update_consumer_offset(address, &self.group, &queue.topic, queue.queue_id, first)
                .await?;
        }
        Ok(first)
    }

    async fn pull(
        &self,
        address: &str,
        queue: &MessageQueue,
        offset: i64,
    ) -> Result<(Vec<MessageExt>, i64, bool)> {
        let header = PullMessageRequestHeader {
            consumer_group: self.group.clone(),
            topic: queue.topic.clone(),
            queue_id: queue.queue_id,
            queue_offset: offset,
            max_msg_nums: PULL_BATCH,
            sys_flag: pull_sys_flag::SUBSCRIPTION | pull_sys_flag::SUSPEND,
            suspend_timeout_millis: i64::try_from(SUSPEND.as_millis())?,
            subscription: Some(self.expression.clone()),
            expression_type: Some("TAG".to_owned()),
            ..PullMessageRequestHeader::default()
        };
        let request = RemotingCommand::request(request_code::PULL_MESSAGE)
            .for_physical_queue()
            .with_header(&header);
        let response = self
            .admin
            .client()
            .invoke(address, request, PULL_TIMEOUT)
            .await?;
        match response.code {
            response_code::SUCCESS => {
                let next: PullMessageResponseHeader = response.header()?;
                let messages = records(&response.body)
                    .map(|r| Ok(MessageExt::from(&r?)))
                    .collect::<Result<Vec<_>>>()?;
                Ok((messages, next.next_begin_offset, false))
            }
            response_code::PULL_NOT_FOUND
            | response_code::PULL_RETRY_IMMEDIATELY
            | response_code::PULL_OFFSET_MOVED => {
                let next: PullMessageResponseHeader = response.header()?;
                Ok((
                    Vec::new(),
                    next.next_begin_offset,
                    next.next_begin_offset >= next.max_offset,
                ))
            }
            code => Err(AdminError::Refused {
                address: address.to_owned(),
                code,
                remark: response.remark.unwrap_or_default(),
            }
            .into()),
        }
    }
}

/// Reads one queue until the task is cancelled.
async fn read(
    consumer: Arc<CliConsumer>,
    queue: MessageQueue,
    address: String,
    events: mpsc::Sender<CliConsumerEvent>,
) {
    let mut offset = None;
    loop {
        let reading = async {
            let from = match offset {
                Some(offset) => offset,
                None => consumer.first_offset(&address, &queue).await?,
            };
            // A command that only reads existing messages does not wait for new ones.
            let max = consumer
                .admin
                .max_offset(&address, &queue.topic, queue.queue_id)
                .await?;
            if from >= max
                && events
                    .send(CliConsumerEvent::End(queue.clone()))
                    .await
                    .is_err()
            {
                return Ok(None);
            }
            let (messages, next, _) = consumer.pull(&address, &queue, from).await?;
            for message in messages {
                // The broker filters only by the hash of the tag, so each client must compare the
                // tag itself.
                let tag = message
                    .properties
                    .get(property::TAGS)
                    .cloned()
                    .unwrap_or_default();
                let wanted = consumer.tags.is_empty() || consumer.tags.contains(&tag);
                if wanted
                    && events
                        .send(CliConsumerEvent::Message(queue.clone(), Box::new(message)))
                        .await
                        .is_err()
                {
                    return Ok(None);
                }
            }
            anyhow::Ok(Some(next))
        };
        match reading.await {
            Ok(Some(next)) => offset = Some(next),
            Ok(None) => return,
            Err(e) => {
                if events
                    .send(CliConsumerEvent::Failed(queue.clone(), e))
                    .await
                    .is_err()
                {
                    return;
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::body::{BrokerData, QueueData, TopicRouteData};

    use super::*;

    #[test]
    fn every_queue_belongs_to_exactly_one_member() {
        let queues: Vec<_> = (0..7).map(|id| MessageQueue::new("T", "b", id)).collect();
        let members: BTreeSet<String> = ["a", "b", "c"].map(str::to_owned).into();
        let shares: Vec<_> = members
            .iter()
            .map(|m| allocate(&queues, &members, m))
            .collect();
        assert_eq!(
            shares.iter().map(|s| s.len()).collect::<Vec<_>>(),
            vec![3, 2, 2]
        );
        assert_eq!(shares.concat(), queues);
        assert!(allocate(&queues, &members, "stranger").is_empty());
    }

    #[test]
    fn only_masters_with_the_write_bit_are_sent_to() {
        let queue = |name: &str, perm| QueueData {
            broker_name: name.to_owned(),
            perm,
            read_queue_nums: 2,
            write_queue_nums: 1,
            topic_sys_flag: 0,
        };
        let broker = |name: &str, id: i64| BrokerData {
            broker_name: name.to_owned(),
            broker_addrs: BTreeMap::from([(id, format!("{name}:{id}"))]),
            ..BrokerData::default()
        };
        let route = TopicRouteData {
            queue_datas: vec![queue("a", 6), queue("b", 4), queue("c", 6)],
            broker_datas: vec![broker("a", 0), broker("b", 0), broker("c", 1)],
            ..TopicRouteData::default()
        };
        let published: Vec<_> = publish_queues(&route, "T")
            .into_iter()
            .map(|(_, a)| a)
            .collect();
        assert_eq!(published, vec!["a:0"]);
        assert_eq!(read_queues(&route, "T").len(), 6);
    }

    #[test]
    fn a_message_that_a_master_does_not_take_goes_to_another_one() {
        let queue = |broker: &str, id| (MessageQueue::new("t", broker, id), broker.to_owned());
        let queues: Vec<_> = ["a", "b"]
            .iter()
            .flat_map(|broker| (0..4).map(|id| queue(broker, id)))
            .collect();
        let tried = |start| -> Vec<_> {
            attempts(&queues, start)
                .map(|(q, a)| (a.as_str(), q.queue_id))
                .collect()
        };
        assert_eq!(tried(1), [("a", 1), ("b", 0), ("a", 2)]);
        assert_eq!(tried(7), [("b", 3), ("a", 0), ("a", 1)]);
        assert_eq!(attempts(&queues[..1], 5).count(), 1);
    }

    #[test]
    fn unique_ids_are_32_digits_and_differ() {
        assert_eq!(unique_id(1).len(), 32);
        assert_ne!(unique_id(1), unique_id(2));
    }

    #[test]
    fn only_a_refusal_by_permission_ends_a_consumer() {
        let refusal = |code| {
            let address = "b:1".to_owned();
            let remark = "no".to_owned();
            anyhow::Error::from(AdminError::Refused {
                address,
                code,
                remark,
            })
        };
        assert!(is_forbidden(&refusal(response_code::NO_PERMISSION)));
        assert!(!is_forbidden(&refusal(response_code::SYSTEM_ERROR)));
        assert!(!is_forbidden(&anyhow::anyhow!("no broker has the topic")));
    }
}
