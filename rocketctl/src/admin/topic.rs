//! The commands `topic create`, `list`, `describe`, `route` and `delete`.

use std::collections::{BTreeMap, BTreeSet};

use admin::{
    AdminClient, AdminError, BrokerTopicConfigDiff, MAX_NAME_LENGTH, TopicConfigPatch,
    consumer_lag, is_system_group, is_system_topic, is_valid_name, perm_text, route_brokers,
};
use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig, TopicRouteData};
use protocol::constants::MASTER_ID;
use serde::Serialize;

use super::names::{address_of, name_at};
use crate::client::admin;
use crate::confirm::{ConfirmArgs, MessageLoss};
use crate::global_args::GlobalArgs;
use crate::output::{OutputFormat, TextTable, sanitize, time};

/// The default number of queues of a new topic on each broker.
const DEFAULT_QUEUES: i32 = 8;
/// The maximum number of routes that `list` requests concurrently.
const CONCURRENT_ROUTES: usize = 32;

#[derive(Subcommand, Debug)]
pub(crate) enum TopicCommand {
    /// Create or change a topic on every master of a cluster. Settings that you omit keep their
    /// current values
    Create(TopicCreateArgs),
    /// List all topics with their queues and brokers
    List(TopicListArgs),
    /// Show the settings of a topic, the messages in each queue, and the groups that consume it
    Describe(TopicRouteArgs),
    /// Show the route of a topic: the masters and slaves that the name servers give to its clients
    Route(TopicRouteArgs),
    /// Delete a topic and its messages from brokers and name servers
    Delete(TopicDeleteArgs),
}

#[derive(Args, Debug)]
pub(crate) struct TopicCreateArgs {
    /// Topic name
    topic: String,
    /// Number of queues on each broker (default for a new topic: 8)
    #[arg(short = 'q', long)]
    queues: Option<u16>,
    /// Number of queues that consumers read from, if it differs from --queues
    #[arg(long, value_name = "QUEUES")]
    read_queues: Option<u16>,
    /// Number of queues that producers write to, if it differs from --queues
    #[arg(long, value_name = "QUEUES")]
    write_queues: Option<u16>,
    /// What clients may do: read (r), write (w) or both (rw) (default for a new topic: rw)
    #[arg(short = 'p', long, value_parser = ["r", "w", "rw"])]
    perm: Option<String>,
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    /// Only this broker, given by its pod name as shown by `status`, or by host:port
    #[arg(short = 'b', long, value_name = "BROKER", conflicts_with = "cluster")]
    broker: Option<String>,
    /// Keep the order of messages when brokers are added or removed
    #[arg(long)]
    order: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct TopicListArgs {
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    /// Also show topics that brokers create for themselves
    #[arg(short = 'a', long)]
    all: bool,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct TopicRouteArgs {
    /// Topic name
    topic: String,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct TopicDeleteArgs {
    /// Topic name
    topic: String,
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(crate) async fn run(global: &GlobalArgs, command: TopicCommand) -> Result<()> {
    let admin = admin(&global.name_servers()?);
    match command {
        TopicCommand::Create(mut args) => {
            if let Some(broker) = &mut args.broker {
                *broker = address_of(global, broker).await?;
            }
            create(&admin, &args).await
        }
        TopicCommand::Describe(args) => describe(&admin, &args).await,
        TopicCommand::List(args) => {
            let topics = topic_names(&admin, &args).await?;
            list(&admin, topics, args.output).await
        }
        TopicCommand::Route(args) => {
            let route = admin.require_route(&args.topic).await?;
            args.output.show(&route, || print_route(&route))
        }
        TopicCommand::Delete(args) => delete(&admin, &args).await,
    }
}

/// Returns the topics that `topic list` shows.
async fn topic_names(admin: &AdminClient, args: &TopicListArgs) -> Result<Vec<String>> {
    let response = match &args.cluster {
        Some(cluster) => {
            // Check that the cluster exists: name servers return an empty list for an unknown one.
            admin.masters(Some(cluster)).await?;
            admin.topics_by_cluster(cluster).await?
        }
        None => admin.topic_list().await?,
    };

    let info = admin.cluster_info().await?;

    // Brokers create a topic named after each cluster and each broker group, so treat these names
    // as internal topics too.
    let is_internal = |topic: &str| {
        info.cluster_addr_table.contains_key(topic)
            || info.broker_addr_table.contains_key(topic)
            || is_system_topic(topic)
    };
    Ok(response
        .topic_list
        .into_iter()
        .filter(|topic| args.all || !is_internal(topic))
        .collect())
}

/// Prints one row for each broker group of a route, with its queues and the addresses of its
/// brokers.
fn print_route(route: &TopicRouteData) {
    let mut table = TextTable::new([
        "BROKER",
        "CLUSTER",
        "READ QUEUES",
        "WRITE QUEUES",
        "PERM",
        "MASTER",
        "SLAVES",
    ]);

    for queue_data in &route.queue_datas {
        let broker_data = route
            .broker_datas
            .iter()
            .find(|b| b.broker_name == queue_data.broker_name);
        let addresses = broker_data
            .map(|b| b.broker_addrs.clone())
            .unwrap_or_default();
        let master = addresses.get(&MASTER_ID).map_or("none", String::as_str);
        let slaves: Vec<&str> = addresses
            .iter()
            .filter(|(id, _)| **id != MASTER_ID)
            .map(|(_, address)| address.as_str())
            .collect();

        table.row([
            queue_data.broker_name.clone(),
            broker_data.map(|b| b.cluster.clone()).unwrap_or_default(),
            queue_data.read_queue_nums.to_string(),
            queue_data.write_queue_nums.to_string(),
            perm_text(queue_data.perm),
            master.to_owned(),
            slaves.join(" "),
        ]);
    }
    table.print();
}

#[derive(Serialize)]
struct TopicSummary {
    name: String,
    /// The total number of read queues on all brokers.
    queues: i32,
    /// The union of the topic's permissions on all brokers.
    perm: String,
    brokers: BTreeSet<String>,
}

impl TopicSummary {
    fn new(name: String, route: &TopicRouteData) -> Self {
        let queues = &route.queue_datas;
        Self {
            name,
            queues: queues.iter().map(|data| data.read_queue_nums).sum(),
            perm: perm_text(queues.iter().fold(0, |perm, data| perm | data.perm)),
            brokers: queues.iter().map(|data| data.broker_name.clone()).collect(),
        }
    }

    fn brokers_text(&self) -> String {
        Vec::from_iter(self.brokers.iter().map(String::as_str)).join(",")
    }
}

async fn list(admin: &AdminClient, topics: Vec<String>, output: OutputFormat) -> Result<()> {
    let requests = stream::iter(topics).map(async |topic| {
        let route = admin.topic_route(&topic).await?;
        anyhow::Ok(TopicSummary::new(topic, &route.unwrap_or_default()))
    });
    let rows: Vec<_> = requests.buffered(CONCURRENT_ROUTES).try_collect().await?;

    output.show(&rows, || {
        let mut table = TextTable::new(["TOPIC", "QUEUES", "PERM", "BROKERS"]);
        for row in &rows {
            let queues = row.queues.to_string();
            let brokers = row.brokers_text();
            table.row([row.name.clone(), queues, row.perm.clone(), brokers]);
        }
        table.print();
    })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TopicDescription {
    #[serde(flatten)]
    summary: TopicSummary,
    ordered: bool,
    /// The topic's attributes on all brokers, as `key=value`.
    attributes: BTreeSet<String>,
    offsets: Vec<QueueOffsets>,
    lag_by_group: BTreeMap<String, i64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct QueueOffsets {
    broker_name: String,
    queue_id: i32,
    min_offset: i64,
    max_offset: i64,
    /// Store time of the newest message in milliseconds since 1970, or 0.
    last_timestamp: i64,
}

impl TopicDescription {
    /// Adds what one broker reports about the topic: the settings, the queue offsets and the
    /// consumer lags.
    async fn add_broker(&mut self, admin: &AdminClient, address: &str) -> admin::Result<()> {
        let topic = &self.summary.name;
        if let Some(config) = admin.topic_config(address, topic).await? {
            self.ordered |= config.order;
            let attributes = config.attributes.iter();
            self.attributes
                .extend(attributes.map(|(key, value)| format!("{key}={value}")));
        }

        for (queue, offsets) in admin.topic_stats(address, topic).await?.offset_table.iter() {
            self.offsets.push(QueueOffsets {
                broker_name: queue.broker_name.clone(),
                queue_id: queue.queue_id,
                min_offset: offsets.min_offset,
                max_offset: offsets.max_offset,
                last_timestamp: offsets.last_update_timestamp,
            });
        }

        let groups = admin.topic_consume_by_who(address, topic).await?.group_list;
        for group in groups.into_iter().filter(|group| !is_system_group(group)) {
            let stats = admin.consume_stats(address, &group, Some(topic)).await?;
            *self.lag_by_group.entry(group).or_default() += consumer_lag(&stats);
        }
        Ok(())
    }

    /// Prints the topic's settings, the offsets of its queues, and the lag of each group.
    fn print(&self) {
        let message_count = |queue: &QueueOffsets| queue.max_offset - queue.min_offset;

        say!("Topic:       {}", self.summary.name);
        say!("Brokers:     {}", self.summary.brokers_text());
        say!("Permission:  {}", self.summary.perm);
        say!("Ordered:     {}", if self.ordered { "yes" } else { "no" });
        say!(
            "Messages:    {}",
            self.offsets.iter().map(message_count).sum::<i64>()
        );
        for attribute in &self.attributes {
            say!("Attribute:   {}", sanitize(attribute));
        }

        let mut queue_table = TextTable::new([
            "BROKER",
            "QUEUE",
            "MIN OFFSET",
            "MAX OFFSET",
            "MESSAGES",
            "LAST MESSAGE",
        ]);
        for queue in &self.offsets {
            queue_table.row([
                queue.broker_name.clone(),
                queue.queue_id.to_string(),
                queue.min_offset.to_string(),
                queue.max_offset.to_string(),
                message_count(queue).to_string(),
                time(queue.last_timestamp),
            ]);
        }
        say!("\n{}", queue_table.text());

        if self.lag_by_group.is_empty() {
            return say!("No group consumes this topic.");
        }
        let mut lag_table = TextTable::new(["GROUP", "LAG"]);
        for (group, lag) in &self.lag_by_group {
            lag_table.row([group.clone(), lag.to_string()]);
        }
        lag_table.print();
    }
}

async fn describe(admin: &AdminClient, args: &TopicRouteArgs) -> Result<()> {
    let route = admin.require_route(&args.topic).await?;
    let mut topic = TopicDescription {
        summary: TopicSummary::new(args.topic.clone(), &route),
        ordered: false,
        attributes: BTreeSet::new(),
        offsets: Vec::new(),
        lag_by_group: BTreeMap::new(),
    };

    let mut failures = Vec::new();
    for (broker, address) in route_brokers(&route) {
        if let Err(error) = topic.add_broker(admin, &address).await {
            failures.push(format!("{broker}: {error}"));
        }
    }

    args.output.show(&topic, || topic.print())?;
    ensure!(
        failures.is_empty(),
        "the description is incomplete: {}",
        failures.join("; ")
    );
    Ok(())
}

/// Returns the default settings of a new topic.
pub(crate) fn default_config(topic: &str) -> TopicConfig {
    TopicConfig::new(topic, DEFAULT_QUEUES, PERM_READ | PERM_WRITE)
}

/// Runs `topic create` on the selected masters. A master that lacks the topic creates it. A master
/// that already has the topic changes the topic's settings.
async fn create(admin: &AdminClient, args: &TopicCreateArgs) -> Result<()> {
    let topic = &args.topic;
    check_name(topic)?;

    let masters = match &args.broker {
        Some(address) => vec![address.clone()],
        None => Vec::from_iter(admin.masters(args.cluster.as_deref()).await?.into_values()),
    };
    ensure!(
        !masters.is_empty(),
        "no master is registered on which the topic could be created"
    );

    let patch = patch_from_options(args);
    let changes = admin
        .plan_topic_patch(&masters, &default_config(topic), &patch)
        .await
        .with_context(|| format!("cannot read the settings of {topic}, so nothing was changed"))?;

    confirm_if_hiding_messages(admin, args, &changes).await?;

    // Apply the changes. If some brokers fail, first print the brokers that have saved the topic,
    // and only then return the error.
    let report = admin.apply_topic_changes(&changes).await;
    for (change, result) in changes.iter().zip(&report.broker_results) {
        if result.is_ok() {
            say!(
                "saved the topic {topic} on {}",
                name_at(admin, &change.address).await
            );
        }
    }
    report.into_result()?;
    Ok(())
}

/// Returns a patch with only the settings that were given on the command line.
fn patch_from_options(args: &TopicCreateArgs) -> TopicConfigPatch {
    // `--perm` is `r`, `w` or `rw`, and each letter adds one permission bit.
    let perm_bit = |letter| if letter == 'r' { PERM_READ } else { PERM_WRITE };

    TopicConfigPatch {
        read_queues: args.read_queues.or(args.queues).map(i32::from),
        write_queues: args.write_queues.or(args.queues).map(i32::from),
        perm: args
            .perm
            .as_ref()
            .map(|perm| perm.chars().map(perm_bit).sum()),
        order: args.order,
        ..TopicConfigPatch::default()
    }
}

/// Asks for confirmation if any of the `changes` would hide messages from consumers.
async fn confirm_if_hiding_messages(
    admin: &AdminClient,
    args: &TopicCreateArgs,
    changes: &[BrokerTopicConfigDiff],
) -> Result<()> {
    let topic = &args.topic;
    let mut hiding_reasons = Vec::new();
    for change in changes {
        if let Some(reason) = change.hiding_reason() {
            hiding_reasons.push(format!(
                "on {} {reason}",
                name_at(admin, &change.address).await
            ));
        }
    }
    if !hiding_reasons.is_empty() {
        let effect = format!(
            "this hides messages of {topic}: {}",
            hiding_reasons.join("; ")
        );
        args.confirm.confirm(MessageLoss::Hidden, &effect)?;
    }
    Ok(())
}

async fn delete(admin: &AdminClient, args: &TopicDeleteArgs) -> Result<()> {
    let topic = &args.topic;
    let cluster = args.cluster.as_deref();
    let masters = Vec::from_iter(admin.masters(cluster).await?.into_values());
    admin.require_topic_masters(topic, cluster).await?;

    // Check that the topic exists, because brokers accept the deletion of an unknown topic.
    let configs = admin
        .topic_on_each(&masters, topic)
        .await
        .with_context(|| format!("cannot read the settings of {topic}, so nothing was deleted"))?;
    if configs.iter().all(Option::is_none) {
        // No master has the topic, but an earlier deletion may have failed on a name server. Try to
        // remove such a leftover route.
        let _ = admin.delete_topic_in_name_servers(topic, cluster).await;
        return Err(AdminError::TopicNotFound(topic.clone()).into());
    }

    let effect = format!("this deletes the topic {topic} with all its messages");
    args.confirm.confirm(MessageLoss::Deleted, &effect)?;
    admin
        .delete_topic(&masters, topic, cluster)
        .await
        .into_result()
        .context("some servers may still have the topic")?;
    say!("deleted the topic {topic}");
    Ok(())
}

pub(crate) fn check_name(topic: &str) -> Result<()> {
    ensure!(
        is_valid_name(topic),
        "`{topic}` is not a topic name: 1 to {MAX_NAME_LENGTH} letters, digits, '-', '_', '%' or '|'"
    );
    Ok(())
}
