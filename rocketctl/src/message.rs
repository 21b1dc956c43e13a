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
use crate::confirm::{ConfirmArgs, MessageLoss};
use crate::output::{OutputFormat, sanitize, time};
use crate::time_args::{duration, now_ms};

/// How long the broker may hold a pull request while the queue has no new message.
const LONG_POLL_TIME: Duration = Duration::from_secs(15);
const PULL_TIMEOUT: Duration = Duration::from_secs(30);
const PULL_BATCH: i32 = 32;
/// The pause after a failed pull.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const REBALANCE_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of messages that wait to be printed.
const EVENT_CAPACITY: usize = 256;
/// The maximum size of a decompressed body that is shown.
const MAX_INFLATED_BYTES: u64 = 16 * 1024 * 1024;

#[derive(Args, Debug)]
pub(crate) struct SendArgs {
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// Message body (default: each line of standard input is sent as a message)
    #[arg(long, visible_alias = "message", short = 'm', conflicts_with = "file")]
    body: Option<String>,
    /// Send the contents of this file as the message body
    #[arg(short = 'f', long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Tag of the message, by which consumers can filter
    #[arg(long)]
    tag: Option<String>,
    /// Keys of the message, separated by spaces
    #[arg(short = 'k', long)]
    key: Option<String>,
    /// Delay delivery by a duration such as 90s or 2h (not supported by Apache RocketMQ 4), or by a
    /// delay level from 1 (1 s) to 18 (2 h)
    #[arg(long, value_name = "DURATION|LEVEL", value_parser = delay_property)]
    delay: Option<(&'static str, String)>,
    /// Message group for ordered delivery: all messages with this key go to the same queue
    #[arg(long, value_name = "KEY", conflicts_with = "delay")]
    message_group: Option<String>,
    /// Send to this lite topic within --topic, which must be of type LITE
    #[arg(long, value_name = "NAME", conflicts_with_all = ["delay", "message_group"])]
    lite_topic: Option<String>,
    /// Additional message property; may be repeated
    #[arg(short = 'p', long = "property", value_name = "NAME=VALUE")]
    properties: Vec<String>,
    /// Number of times to send each message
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
    /// Consume as a member of this consumer group, sharing the queues with its other members and
    /// committing its offsets
    #[arg(short = 'g', long)]
    group: Option<String>,
    /// Show only messages with these tags, written as `a || b`
    #[arg(long, default_value = "*")]
    tags: String,
    /// Start at the oldest stored message instead of showing only new ones. A consumer group with
    /// stored offsets always continues from them
    #[arg(long)]
    from_first: bool,
    /// Stop after this many messages
    #[arg(short = 'c', long)]
    count: Option<u64>,
    /// Keep waiting for new messages at the end of the queues. This is the default, except when
    /// --from-first is given without --count
    #[arg(short = 'F', long)]
    follow: bool,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// How often the topic's route is refreshed, as in other clients.
const ROUTE_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Parses a value of `--delay` into the name and the value of the message property that requests
/// the delay.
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
        // The topic does not exist yet, so use the route of the template topic. A broker on that
        // route creates the topic when it receives the first message.
        None => admin.topic_route(AUTO_CREATE_TOPIC_KEY_TOPIC).await?.with_context(|| {
            format!("no broker has the topic {topic}, and brokers do not create topics automatically; create it with `rocketctl topic create {topic}`")
        })?,
    };

    let mut queues = publish_queues(&route, topic);
    queues.sort();
    if queues.is_empty() {
        bail!("there is no master with a writable queue for {topic}");
    }
    Ok(queues)
}

/// Selects the queue for the message group `key` from `queues`, which must not be empty.
///
/// A topic may have a *placement*, which is a setting that maps each message group to a fixed
/// queue. The result is then the same queue that brokers choose for gRPC clients. If the topic has
/// no placement, or its settings cannot be queried, the result is the queue that upstream's
/// `SelectMessageQueueByHash` chooses.
async fn message_group_queue(
    admin: &AdminClient,
    queues: &[(MessageQueue, String)],
    key: &str,
) -> Result<MessageQueue> {
    match admin.order_queues(queues, is_placed).await {
        Ok(Some(order_queues)) => {
            let (broker, queue_id) = order_queues
                .owner(key)
                .context("the topic has no writable queue")?;
            let (any_queue, _) = &queues[0];
            return Ok(MessageQueue::new(&any_queue.topic, broker, queue_id));
        }
        // The topic has no placement.
        Ok(None) => {}
        Err(error) => match error.code() {
            // RocketMQ 4 does not support the query for the topic's settings.
            Some(response_code::REQUEST_CODE_NOT_SUPPORTED) => {}
            // The user lacks the permission to read the topic's settings, but may still be allowed
            // to send to the topic.
            Some(response_code::NO_PERMISSION) => {
                eprintln!(
                    "warning: gRPC clients may use another queue for this message group: {error}"
                );
            }
            _ => return Err(error.into()),
        },
    }

    // Without a known placement, select the queue by the hash of the key.
    let index = java_string_hash(key).unsigned_abs() as usize % queues.len();
    Ok(queues[index].0.clone())
}

/// Runs the `send` command. The command fails at the first message that cannot be sent.
///
/// A message is *unacknowledged* if a broker stores it with a status other than `SEND_OK`. After
/// such a message, the command sends the remaining messages and fails at the end.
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

    // All messages of a message group or of a lite topic must go to one queue to stay in order.
    let mut pinned_queue = None;
    if let Some(key) = &args.message_group {
        pinned_queue = Some(message_group_queue(&admin, &queues, key).await?);
    }
    if let Some(name) = &args.lite_topic {
        let queue = admin.lite_topic_queue(&queues, name).await?;
        let (queue, _) = queue.with_context(|| {
            format!("the broker of the lite topic {name} is not accepting messages")
        })?;
        pinned_queue = Some(queue.clone());
        extra_properties.insert(LITE_TOPIC_PROPERTY.to_owned(), name.clone());
    }

    // The clock serves as an arbitrary index of the first queue.
    let mut producer = CliProducer {
        pinned_queue,
        first_queue_index: usize::try_from(now_ms()).unwrap_or(0),
        admin,
        args,
        queues_with_master_address: queues,
        extra_properties,
        sent_count: 0,
        unacknowledged_by_status: BTreeMap::new(),
        route_fetched_at: Instant::now(),
    };

    // `--quiet` prints only the number of acknowledged messages. Print that number even if sending
    // has failed partway, and return the error afterwards.
    let result = producer.send_all().await;
    let unacknowledged: u64 = producer.unacknowledged_by_status.values().sum();
    if args.quiet {
        say!("{}", producer.sent_count - unacknowledged);
    }
    result?;

    ensure!(
        unacknowledged == 0,
        "{unacknowledged} of {} can be lost, because the broker stored but did not acknowledge them: {}",
        protocol::wording::plural(producer.sent_count, "message"),
        Vec::from_iter(producer.unacknowledged_by_status.into_keys()).join(", ")
    );
    Ok(())
}

struct CliProducer<'a> {
    admin: AdminClient,
    args: &'a SendArgs,
    queues_with_master_address: Vec<(MessageQueue, String)>,
    /// The queue that `--message-group` or `--lite-topic` has selected. The producer keeps using
    /// this queue when the route changes, to preserve the order of the messages.
    pinned_queue: Option<MessageQueue>,
    /// The index of the queue that gets the first message. It is taken modulo the number of queues.
    first_queue_index: usize,
    extra_properties: BTreeMap<String, String>,
    sent_count: u64,
    /// The number of unacknowledged messages, by send status. A message is unacknowledged if its
    /// status is not `SEND_OK`. The broker has stored these messages anyway, so resending them
    /// would create duplicates.
    unacknowledged_by_status: BTreeMap<&'static str, u64>,
    route_fetched_at: Instant,
}

impl CliProducer<'_> {
    /// Sends the body given with `--body` or `--file`, or else each line of standard input.
    async fn send_all(&mut self) -> Result<()> {
        match (&self.args.body, &self.args.file) {
            (Some(body), _) => self.send_copies(body.as_bytes()).await?,
            (None, Some(file)) => {
                let body = std::fs::read(file)
                    .with_context(|| format!("cannot read {}", file.display()))?;
                self.send_copies(&body).await?;
            }
            (None, None) => {
                if std::io::stdin().is_terminal() {
                    eprintln!("every line that is not empty is a message; press Ctrl-D to finish");
                }
                for line in std::io::stdin().lock().lines() {
                    let line = line?;
                    // Brokers refuse messages without a body.
                    if !line.is_empty() {
                        self.send_copies(line.as_bytes()).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Sends `body` as many times as `--count` says.
    async fn send_copies(&mut self, body: &[u8]) -> Result<()> {
        for _ in 0..self.args.count {
            self.send_one(body).await?;
        }
        Ok(())
    }

    /// Encodes the properties of one message.
    fn message_properties(&self, message_id: &str) -> Vec<u8> {
        let args = self.args;
        let mut properties = Vec::new();
        if let Some((name, value)) = &args.delay {
            push_property(&mut properties, name, value.as_bytes());
        }

        for (name, value) in [
            (property::TAGS, &args.tag),
            (property::KEYS, &args.key),
            (property::SHARDING_KEY, &args.message_group),
        ] {
            if let Some(value) = value {
                push_property(&mut properties, name, value.as_bytes());
            }
        }
        for (name, value) in &self.extra_properties {
            push_property(&mut properties, name, value.as_bytes());
        }

        push_property(&mut properties, "UNIQ_KEY", message_id.as_bytes());
        push_property(&mut properties, property::WAIT, b"true");
        properties
    }

    /// Sends one message and counts it. Prints the result, unless `--quiet` is given.
    async fn send_one(&mut self, body: &[u8]) -> Result<()> {
        let args = self.args;
        let message_id = unique_id(self.sent_count);
        let properties = self.message_properties(&message_id);

        // Use the queues round-robin. `first_queue_index` differs between runs of the command, so
        // that the runs do not all start with the same queue.
        let start_index = self
            .first_queue_index
            .wrapping_add(usize::try_from(self.sent_count).unwrap_or(0));

        let (queue, sent) = self
            .send_with_fresh_route(start_index, &properties, body)
            .await?;

        self.sent_count += 1;
        if !sent.is_acknowledged() {
            *self
                .unacknowledged_by_status
                .entry(sent.status)
                .or_default() += 1;
        }

        if args.quiet {
            return Ok(());
        }

        let SendResult { status, header } = sent;
        let result_json = json!({
            "status": status, "msgId": message_id, "offsetMsgId": header.msg_id,
            "brokerName": queue.broker_name, "queueId": header.queue_id, "queueOffset": header.queue_offset,
        });
        let print_line = || {
            say!(
                "{status}  {message_id}  {}  queue {} offset {}",
                queue.broker_name,
                header.queue_id,
                header.queue_offset
            )
        };
        args.output.show(&result_json, print_line)
    }

    /// Sends a message with [`Self::send_with_failover`]. Refreshes the topic's route if the route
    /// is old, or if the send fails.
    async fn send_with_fresh_route(
        &mut self,
        start_index: usize,
        properties: &[u8],
        body: &[u8],
    ) -> Result<(MessageQueue, SendResult)> {
        // Brokers come and go, and masters change, so refresh the route periodically.
        let mut has_fresh_route = false;
        if self.route_fetched_at.elapsed() >= ROUTE_REFRESH_INTERVAL {
            has_fresh_route = self.refresh_route().await.is_ok();
        }

        let first_result = self.send_with_failover(start_index, properties, body).await;
        if first_result.is_ok() || has_fresh_route {
            return first_result;
        }

        // The send may have failed because the route is outdated. Send once more with a new route.
        if self.refresh_route().await.is_err() {
            return first_result;
        }
        self.send_with_failover(start_index, properties, body).await
    }

    /// Tries to send the message to a few queues in turn, beginning at index `start`, until a
    /// master accepts the message. If the producer is pinned to one queue to keep its messages in
    /// order, only that queue is tried.
    ///
    /// Returns the queue that received the message and the broker's response, or else the error of
    /// the last attempt.
    async fn send_with_failover(
        &self,
        start: usize,
        properties: &[u8],
        body: &[u8],
    ) -> Result<(MessageQueue, SendResult)> {
        let admin = &self.admin;
        let group = &self.args.group;
        let mut last_error = anyhow::anyhow!("nothing was sent");

        let (start, max_attempts) = match &self.pinned_queue {
            Some(pinned) => (self.index_of_pinned_queue(pinned)?, 1),
            // Do not limit the attempts here, because `failover_queues` yields only a few queues.
            None => (start, usize::MAX),
        };

        for (queue, address) in
            failover_queues(&self.queues_with_master_address, start).take(max_attempts)
        {
            match send_to(admin, group, queue, address, properties, body).await {
                Ok(sent) => return Ok((queue.clone(), sent)),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }

    /// Returns the index of `pinned` among the writable queues. Fails if it is not writable.
    fn index_of_pinned_queue(&self, pinned: &MessageQueue) -> Result<usize> {
        self.queues_with_master_address
            .iter()
            .position(|(queue, _)| queue == pinned)
            .with_context(|| {
                format!(
                    "the message group's queue on {} is not writable",
                    pinned.broker_name
                )
            })
    }

    async fn refresh_route(&mut self) -> Result<()> {
        self.queues_with_master_address = writable_queues(&self.admin, &self.args.topic).await?;
        self.route_fetched_at = Instant::now();
        Ok(())
    }
}

/// The queues to try for a message, one for each attempt.
///
/// The search begins at index `start` and picks one queue of each master, so that a retry goes to
/// another master. Further queues are added only if there are fewer masters than attempts.
fn failover_queues(
    queues: &[(MessageQueue, String)],
    start: usize,
) -> impl Iterator<Item = &(MessageQueue, String)> {
    const MAX_ATTEMPTS: usize = 3;
    let in_turn = (0..queues.len()).map(|n| &queues[(start + n) % queues.len()]);
    let mut seen_masters = BTreeSet::new();
    let (first_of_each_master, others): (Vec<_>, Vec<_>) =
        in_turn.partition(|(_, address)| seen_masters.insert(address));
    first_of_each_master
        .into_iter()
        .chain(others)
        .take(MAX_ATTEMPTS)
}

/// The queues that upstream's `AllocateMessageQueueAveragely` assigns to the member `client_id`.
/// All members compute the same distribution.
pub(crate) fn allocate<'a>(
    queues: &'a [MessageQueue],
    members: &BTreeSet<String>,
    client_id: &str,
) -> &'a [MessageQueue] {
    let Some(index) = members.iter().position(|m| m == client_id) else {
        return &[];
    };

    // Each member gets `share` consecutive queues, and the first `remainder` members get one more.
    let share = queues.len() / members.len();
    let remainder = queues.len() % members.len();
    let start = index * share + index.min(remainder);
    &queues[start..start + share + usize::from(index < remainder)]
}

/// Formats a message body for display: decompressed if necessary, and truncated to `max_chars`
/// characters.
pub(crate) fn shown_body(message: &MessageExt, max_chars: usize) -> String {
    let bytes = match message.content(MAX_INFLATED_BYTES) {
        Ok(bytes) => bytes,
        Err(DecompressError::Damaged) => {
            return format!("<{} bytes that cannot be inflated>", message.body.len());
        }
        Err(DecompressError::UnknownType) => {
            return format!("<{} compressed bytes>", message.body.len());
        }
    };
    match std::str::from_utf8(&bytes) {
        Ok(text) if text.chars().count() > max_chars => {
            text.chars().take(max_chars).chain(['…']).collect()
        }
        Ok(text) => text.to_owned(),
        Err(_) => format!("<{} bytes>", bytes.len()),
    }
}

struct CliConsumer {
    admin: AdminClient,
    topic: String,
    group: String,
    /// Whether the user named a consumer group. Only a named group has stored offsets and can have
    /// other members.
    has_explicit_group: bool,
    client_id: String,
    /// The subscription that is sent to brokers: `*`, or tags written as `a || b`.
    expression: String,
    /// The tags in `expression`. An empty set selects all messages.
    tags: BTreeSet<String>,
    starts_from_first_offset: bool,
}

/// An event that a queue's reader task sends to the printing loop.
enum CliConsumerEvent {
    Message(MessageQueue, Box<MessageExt>),
    /// All existing messages of the queue were read.
    End(MessageQueue),
    Failed(MessageQueue, anyhow::Error),
}

/// Runs the `consume` command, which prints the messages of a topic. The command ends after
/// `--count` messages, or on SIGTERM or SIGINT. With `--from-first`, and without `--follow` or
/// `--count`, it also ends once all queues have been read to their end.
pub(crate) async fn consume(name_servers: &str, args: &ConsumeArgs) -> Result<()> {
    let admin = admin(name_servers);

    // An empty set of tags selects all messages.
    let tags: BTreeSet<String> = args
        .tags
        .split("||")
        .map(|t| t.trim().to_owned())
        .filter(|t| !t.is_empty() && t != "*")
        .collect();

    // The group's offsets also move past the messages that the tag filter hides, so the group's
    // other members will never receive those messages. Ask the user to confirm that.
    if let Some(group) = &args.group
        && !tags.is_empty()
    {
        let effect = format!("The group {group} will skip messages with other tags");
        args.confirm.confirm(MessageLoss::Hidden, &effect)?;
    }

    let stop_request = crate::signals::stop_signal()?;

    // Decide where to start in a queue for which the group has no offset. A group with offsets in
    // other queues has consumed this topic before, and would skip messages if it started at the
    // end. Such a group therefore starts at the beginning even without `--from-first`.
    let starts_from_first_offset = if args.from_first {
        true
    } else if let Some(group) = &args.group {
        has_offsets(&admin, group, &args.topic).await?
    } else {
        false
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
        starts_from_first_offset,
    });

    let stops_at_end = args.from_first && !args.follow && args.count.is_none();
    let is_expected_to_end = stops_at_end || args.count.is_some();

    // A missing topic is an error only if the command is expected to end. Otherwise the consumer
    // waits for the topic to be created.
    if is_expected_to_end {
        let route = consumer.admin.require_route(&args.topic).await?;
        ensure!(
            !read_queues(&route, &args.topic).is_empty(),
            "the topic {} has no readable queue",
            args.topic
        );
    }

    let printing = print_messages(&consumer, args, stops_at_end);
    let result = tokio::select! {
        result = printing => result,
        _ = stop_request => Ok(()),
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
            Ok(Some(_)) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

/// The reader tasks of the assigned queues, and how far each queue has been read.
#[derive(Default)]
struct QueueReaders {
    /// The broker address and the reader task of each queue.
    tasks: BTreeMap<MessageQueue, (String, JoinHandle<()>)>,
    /// The queues that have been read to their end at least once.
    ended: BTreeSet<MessageQueue>,
    /// The queues that could not be read, or that were removed from the route. A queue leaves this
    /// set once it has been read to its end.
    failed: BTreeSet<MessageQueue>,
}

impl QueueReaders {
    /// Brings the reader tasks in line with `assigned`, which maps each assigned queue to its
    /// broker's address. Stops the reader of a queue that is no longer assigned or has a new
    /// address, and starts a reader for each queue that has none.
    fn reassign(
        &mut self,
        consumer: &Arc<CliConsumer>,
        assigned: BTreeMap<MessageQueue, String>,
        events: &mpsc::Sender<CliConsumerEvent>,
    ) {
        let outdated_readers = self.tasks.extract_if(.., |queue, (address, _)| {
            assigned.get(queue) != Some(&*address)
        });
        for (queue, (_, task)) in outdated_readers {
            task.abort();

            // In a consumer group, another member takes over the queue. Without a group, nobody
            // reads the rest of the queue, so record the queue as failed unless it was read to its
            // end.
            if !consumer.has_explicit_group && !self.ended.contains(&queue) {
                self.failed.insert(queue);
            }
        }

        for (queue, address) in assigned {
            self.tasks.entry(queue).or_insert_with_key(|queue| {
                let reader = read_until_cancelled(
                    consumer.clone(),
                    queue.clone(),
                    address.clone(),
                    events.clone(),
                );
                (address, tokio::spawn(reader))
            });
        }
    }

    fn mark_ended(&mut self, queue: MessageQueue) {
        self.failed.remove(&queue);
        self.ended.insert(queue);
    }

    fn mark_failed(&mut self, queue: MessageQueue) {
        if !self.ended.contains(&queue) {
            self.failed.insert(queue);
        }
    }

    fn have_all_ended(&self) -> bool {
        self.tasks.keys().all(|queue| self.ended.contains(queue))
    }

    /// Fails if any queue was not read to its end. This can happen even after all current readers
    /// have ended: a queue that was removed from the route has lost its reader, but may still have
    /// unread messages.
    fn ensure_all_were_read(&self) -> Result<()> {
        if let Some(queue) = self.failed.first() {
            bail!("the messages of {} could not be read", queue.broker_name);
        }
        Ok(())
    }
}

/// Prints the messages of the assigned queues, and rebalances periodically. Returns after `--count`
/// messages or, if `stops_at_end` is set, once all queues have been read to their end.
///
/// Each assigned queue has a reader task, which sends its messages and failures to this loop. A
/// denied permission ends the loop. Other failures of a reader are printed, and the reader retries.
async fn print_messages(
    consumer: &Arc<CliConsumer>,
    args: &ConsumeArgs,
    stops_at_end: bool,
) -> Result<()> {
    let (event_sender, mut event_receiver) = mpsc::channel(EVENT_CAPACITY);
    let mut readers = QueueReaders::default();
    let mut rebalance = tokio::time::interval(REBALANCE_INTERVAL);
    let mut printed_count = 0;
    let mut has_explained_wait = false;

    loop {
        tokio::select! {
            // Find out which queues are assigned now, and start or stop their readers.
            _ = rebalance.tick() => match consumer.assigned_queues().await {
                Ok(assigned) => readers.reassign(consumer, assigned, &event_sender),
                Err(e) if is_forbidden(&e) => return Err(forbidden(&args.topic, e)),
                Err(e) => {
                    // Normally, retry the assignment at the next tick. Give up only if the command
                    // should stop at the end of the queues and has not begun to read.
                    let has_no_readers = readers.tasks.is_empty();
                    let has_not_begun = has_no_readers && printed_count == 0;
                    if stops_at_end && has_not_begun {
                        return Err(e);
                    }

                    // Nothing is being read, so tell the user once why the command waits.
                    if has_no_readers && !has_explained_wait {
                        has_explained_wait = true;
                        explain_wait(&consumer.admin, &e).await;
                    }
                    tracing::debug!("{e:#}");
                    continue;
                }
            },

            // Handle the next event of a reader.
            event = event_receiver.recv() => match event {
                Some(CliConsumerEvent::Message(queue, message)) => {
                    print_message(&queue.broker_name, &message, args.output)?;
                    printed_count += 1;

                    // Commit the offset only if the queue is still assigned to this consumer.
                    // Otherwise the commit could overwrite the progress of the queue's new owner.
                    if consumer.has_explicit_group
                        && let Some((address, _)) = readers.tasks.get(&queue)
                    {
                        consumer.commit_offset(address, &queue, message.queue_offset + 1).await?;
                    }

                    if args.count.is_some_and(|count| printed_count >= count) {
                        return Ok(());
                    }
                }
                Some(CliConsumerEvent::End(queue)) => readers.mark_ended(queue),
                Some(CliConsumerEvent::Failed(queue, reason)) => {
                    if is_forbidden(&reason) {
                        return Err(forbidden(&args.topic, reason));
                    }
                    eprintln!("{} queue {}: {reason:#}", queue.broker_name, queue.queue_id);
                    readers.mark_failed(queue);
                }
                None => return Ok(()),
            },
        }

        if stops_at_end && readers.have_all_ended() {
            return readers.ensure_all_were_read();
        }
    }
}

/// Tells the user why the consumer has no queue to read yet.
async fn explain_wait(admin: &AdminClient, error: &anyhow::Error) {
    match admin.cluster_info().await {
        // If no broker is registered, every topic appears to be missing, so report the real cause.
        Ok(cluster_info) if cluster_info.broker_addr_table.is_empty() => {
            eprintln!("waiting: no broker is registered");
        }
        _ => eprintln!("waiting: {error:#}"),
    }
}

/// Whether a broker has denied the user's request for lack of permission. Retrying would not help.
fn is_forbidden(error: &anyhow::Error) -> bool {
    let refusal = error.downcast_ref::<AdminError>();
    refusal.and_then(AdminError::code) == Some(response_code::NO_PERMISSION)
}

fn forbidden(topic: &str, refusal: anyhow::Error) -> anyhow::Error {
    refusal.context(format!("you may not consume {topic}"))
}

/// Prints one consumed message, and flushes the output so that a reader of a pipe sees it at once.
fn print_message(broker: &str, message: &MessageExt, format: OutputFormat) -> Result<()> {
    let body = shown_body(message, usize::MAX); // `usize::MAX` shows the body in full.
    let message_json = json!({
        "topic": message.topic, "brokerName": broker, "queueId": message.queue_id, "queueOffset": message.queue_offset,
        "msgId": message.properties.get("UNIQ_KEY").unwrap_or(&message.msg_id), "offsetMsgId": message.msg_id,
        "bornTimestamp": message.born_timestamp, "storeTimestamp": message.store_timestamp,
        "properties": message.properties, "body": body,
    });

    match format {
        // Print the JSON of each message on a single line, so that programs can read the output
        // line by line.
        OutputFormat::Json => say!("{}", sanitize(&message_json.to_string())),
        OutputFormat::Yaml => {
            say!("---");
            format.print(&message_json)?;
        }
        OutputFormat::Table => {
            let tag_prefix = message
                .properties
                .get(property::TAGS)
                .map(|t| format!("[{t}] "))
                .unwrap_or_default();
            say!(
                "{}  {broker}  queue {} offset {}  {}",
                time(message.store_timestamp),
                message.queue_id,
                message.queue_offset,
                sanitize(&(tag_prefix + &body))
            );
        }
    }
    std::io::stdout().flush()?;
    Ok(())
}

impl CliConsumer {
    /// Returns the queues to read, with the addresses of their brokers. Without a consumer group,
    /// these are all queues of the topic. In a consumer group, they are this member's share, and
    /// the call also sends the heartbeats that keep this member registered.
    async fn assigned_queues(&self) -> Result<BTreeMap<MessageQueue, String>> {
        let route = self.admin.require_route(&self.topic).await?;
        let mut queues = read_queues(&route, &self.topic);
        if !self.has_explicit_group {
            return Ok(queues);
        }

        // Join the group on every broker, and collect the members that each broker knows.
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
            let member_list: GetConsumerListByGroupResponseBody =
                self.admin.call(broker, request).await?.json()?;
            members.extend(member_list.consumer_id_list);
        }

        // Every member divides the same sorted queues among the same sorted members, so the shares
        // do not overlap.
        members.insert(self.client_id.clone());
        let all_queues: Vec<MessageQueue> = queues.keys().cloned().collect();
        let own_share = allocate(&all_queues, &members, &self.client_id);
        queues.retain(|queue, _| own_share.contains(queue));
        Ok(queues)
    }

    /// The heartbeat that registers this client as a push consumer of its group.
    fn heartbeat(&self) -> HeartbeatData {
        let subscription = SubscriptionData {
            topic: self.topic.clone(),
            sub_string: self.expression.clone(),
            tags_set: self.tags.clone(),
            code_set: self.tags.iter().map(|tag| java_string_hash(tag)).collect(),
            expression_type: "TAG".to_owned(),
            sub_version: now_ms(),
            ..SubscriptionData::default()
        };

        let consumer_data = ConsumerData {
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
            consumer_data_set: vec![consumer_data],
            ..HeartbeatData::default()
        }
    }

    /// Unregisters this member from its consumer group, on a best-effort basis.
    async fn leave(&self) {
        let Ok(Some(route)) = self.admin.topic_route(&self.topic).await else {
            return;
        };

        let header = UnregisterClientRequestHeader {
            client_id: self.client_id.clone(),
            consumer_group: Some(self.group.clone()),
            producer_group: None,
        };
        let brokers: BTreeSet<_> = read_queues(&route, &self.topic).into_values().collect();
        for address in brokers {
            let request =
                RemotingCommand::request(request_code::UNREGISTER_CLIENT).with_header(&header);
            if let Err(e) = self.admin.call(&address, request).await {
                // If this fails, the broker removes the member after a timeout.
                tracing::debug!("{e}");
            }
        }
    }

    /// Stores the group's offset in a queue.
    async fn commit_offset(&self, address: &str, queue: &MessageQueue, offset: i64) -> Result<()> {
        self.admin
            .update_consumer_offset(address, &self.group, &queue.topic, queue.queue_id, offset)
            .await?;
        Ok(())
    }

    /// The offset at which reading begins: the group's stored offset if there is one, and otherwise
    /// the beginning or end of the queue.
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
            // Commit the offset now, so that the group resumes here even if this member reads
            // nothing.
            self.commit_offset(address, queue, first).await?;
        }
        Ok(first)
    }

    /// Long-polls a queue from `offset`. Returns the messages, which may be none, and the offset
    /// for the next pull.
    async fn pull(
        &self,
        address: &str,
        queue: &MessageQueue,
        offset: i64,
    ) -> Result<(Vec<MessageExt>, i64)> {
        let header = PullMessageRequestHeader {
            consumer_group: self.group.clone(),
            topic: queue.topic.clone(),
            queue_id: queue.queue_id,
            queue_offset: offset,
            max_msg_nums: PULL_BATCH,
            sys_flag: pull_sys_flag::SUBSCRIPTION | pull_sys_flag::SUSPEND,
            suspend_timeout_millis: i64::try_from(LONG_POLL_TIME.as_millis())?,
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
                let response_header: PullMessageResponseHeader = response.header()?;
                let messages = records(&response.body)
                    .map(|record| Ok(MessageExt::from(&record?)))
                    .collect::<Result<Vec<_>>>()?;
                Ok((messages, response_header.next_begin_offset))
            }
            // These codes are not failures: the response has no messages, but says where to
            // continue.
            response_code::PULL_NOT_FOUND
            | response_code::PULL_RETRY_IMMEDIATELY
            | response_code::PULL_OFFSET_MOVED => {
                let response_header: PullMessageResponseHeader = response.header()?;
                Ok((Vec::new(), response_header.next_begin_offset))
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

/// Reads one queue until the task is cancelled or `events` is closed. Failures are reported as
/// events and retried.
async fn read_until_cancelled(
    consumer: Arc<CliConsumer>,
    queue: MessageQueue,
    address: String,
    events: mpsc::Sender<CliConsumerEvent>,
) {
    let mut offset = None;
    loop {
        match read_batch(&consumer, &queue, &address, offset, &events).await {
            Ok(Some(next_offset)) => offset = Some(next_offset),
            Ok(None) => return,
            Err(error) => {
                let event = CliConsumerEvent::Failed(queue.clone(), error);
                if events.send(event).await.is_err() {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Pulls one batch of messages from `queue`, and sends the messages to `events`. The pull starts at
/// `offset`, or at the consumer's starting point if `offset` is `None`. If the queue has no message
/// there yet, an `End` event is sent before the pull.
///
/// Returns the next offset, or `None` if `events` is closed.
async fn read_batch(
    consumer: &CliConsumer,
    queue: &MessageQueue,
    address: &str,
    offset: Option<i64>,
    events: &mpsc::Sender<CliConsumerEvent>,
) -> Result<Option<i64>> {
    let start_offset = match offset {
        Some(offset) => offset,
        None => consumer.first_offset(address, queue).await?,
    };

    // Report the end of the queue before the long poll, so that a command that reads only existing
    // messages does not wait for new ones.
    let max_offset = consumer
        .admin
        .max_offset(address, &queue.topic, queue.queue_id)
        .await?;
    if start_offset >= max_offset {
        let event = CliConsumerEvent::End(queue.clone());
        if events.send(event).await.is_err() {
            return Ok(None);
        }
    }

    let (messages, next_offset) = consumer.pull(address, queue, start_offset).await?;
    for message in messages {
        // The broker filters only by the hash of the tag, so the client must compare the tag
        // itself.
        let tag = message
            .properties
            .get(property::TAGS)
            .cloned()
            .unwrap_or_default();
        let is_selected = consumer.tags.is_empty() || consumer.tags.contains(&tag);
        if !is_selected {
            continue;
        }

        let event = CliConsumerEvent::Message(queue.clone(), Box::new(message));
        if events.send(event).await.is_err() {
            return Ok(None);
        }
    }
    Ok(Some(next_offset))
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
    fn a_rejected_message_is_retried_on_another_master() {
        let queue = |broker: &str, id| (MessageQueue::new("t", broker, id), broker.to_owned());
        let queues: Vec<_> = ["a", "b"]
            .iter()
            .flat_map(|broker| (0..4).map(|id| queue(broker, id)))
            .collect();
        let tried = |start| -> Vec<_> {
            failover_queues(&queues, start)
                .map(|(q, a)| (a.as_str(), q.queue_id))
                .collect()
        };
        assert_eq!(tried(1), [("a", 1), ("b", 0), ("a", 2)]);
        assert_eq!(tried(7), [("b", 3), ("a", 0), ("a", 1)]);
        assert_eq!(failover_queues(&queues[..1], 5).count(), 1);
    }

    #[test]
    fn unique_ids_are_32_digits_and_differ() {
        assert_eq!(unique_id(1).len(), 32);
        assert_ne!(unique_id(1), unique_id(2));
    }

    #[test]
    fn only_a_permission_error_ends_a_consumer() {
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
