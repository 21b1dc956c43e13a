//! The commands `topic create`, `list`, `describe`, `route` and `delete`.

use std::collections::{BTreeMap, BTreeSet};

use admin::{
    AdminClient, AdminError, MAX_NAME_LENGTH, TopicConfigPatch, consumer_lag, is_system_group,
    is_system_topic, is_valid_name, perm_text, route_brokers,
};
use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig, TopicRouteData};
use protocol::constants::MASTER_ID;
use serde::Serialize;

use super::names::{address_of, name_at};
use crate::client::admin;
use crate::confirm::{ConfirmArgs, MessageLossToConfirm};
use crate::global_args::GlobalArgs;
use crate::output::{OutputFormat, TextTable, sanitize, time};

/// The number of queues of a new topic on each broker, unless it is given.
const DEFAULT_QUEUES: i32 = 8;
/// Limit of the routes that `list` asks for at the same time.
const CONCURRENT_ROUTES: usize = 32;

#[derive(Subcommand, Debug)]
pub(crate) enum TopicCommand {
    /// Create or change a topic on every master of a cluster. Options that are not given keep
    /// their values
    Create(TopicCreateArgs),
    /// List all topics with their queues and brokers
    List(TopicListArgs),
    /// Show the settings of a topic, the messages in each queue, and the groups that consume it
    Describe(TopicRouteArgs),
    /// Show the masters and slaves to which the name servers send the clients of a topic
    Route(TopicRouteArgs),
    /// Delete a topic and its messages from brokers and name servers
    Delete(TopicDeleteArgs),
}

#[derive(Args, Debug)]
pub(crate) struct TopicCreateArgs {
    /// Topic name
    topic: String,
    /// Number of queues on each broker (for a new topic: 8)
    #[arg(short = 'q', long)]
    queues: Option<u16>,
    /// Number of queues that consumers read, if not the same as --queues
    #[arg(long, value_name = "QUEUES")]
    read_queues: Option<u16>,
    /// Number of queues that producers write to, if not the same as --queues
    #[arg(long, value_name = "QUEUES")]
    write_queues: Option<u16>,
    /// Permission of clients: r, w or rw (for a new topic: rw)
    #[arg(short = 'p', long, value_parser = ["r", "w", "rw"])]
    perm: Option<String>,
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    /// Only on this broker: its pod, as in `status`, or host:port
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
            let found = match &args.cluster {
                Some(cluster) => {
                    // Name servers answer with an empty list for a cluster that they do not know.
                    admin.masters(Some(cluster)).await?;
                    admin.topics_by_cluster(cluster).await?
                }
                None => admin.topic_list().await?,
            };
            let info = admin.cluster_info().await?;
            let made_by_brokers = |topic: &str| {
                info.cluster_addr_table.contains_key(topic)
                    || info.broker_addr_table.contains_key(topic)
                    || is_system_topic(topic)
            };
            let topics = found.topic_list.into_iter();
            let topics = topics.filter(|t| args.all || !made_by_brokers(t));
            list(&admin, topics.collect(), args.output).await
        }
        TopicCommand::Route(args) => {
            let route = admin.require_route(&args.topic).await?;
            args.output.show(&route, || {
                let mut table = TextTable::new([
                    "BROKER",
                    "CLUSTER",
                    "READ QUEUES",
                    "WRITE QUEUES",
                    "PERM",
                    "MASTER",
                    "SLAVES",
                ]);
                for queue in &route.queue_datas {
                    let broker = route
                        .broker_datas
                        .iter()
                        .find(|b| b.broker_name == queue.broker_name);
                    let addrs = broker.map(|b| b.broker_addrs.clone()).unwrap_or_default();
                    let slaves: Vec<String> = addrs
                        .iter()
                        .filter(|(id, _)| **id != MASTER_ID)
                        .map(|(_, a)| a.clone())
                        .collect();
                    table.row([
                        queue.broker_name.clone(),
                        broker.map(|b| b.cluster.clone()).unwrap_or_default(),
                        queue.read_queue_nums.to_string(),
                        queue.write_queue_nums.to_string(),
                        perm_text(queue.perm),
                        addrs
                            .get(&MASTER_ID)
                            .cloned()
                            .unwrap_or_else(|| "none".to_owned()),
                        slaves.join(" "),
                    ]);
                }
                table.print();
            })
        }
        TopicCommand::Delete(args) => delete(&admin, &args).await,
    }
}

#[derive(Serialize)]
struct TopicSummary {
    name: String,
    /// The queues that consumers read, on all brokers together.
    queues: i32,
    /// What at least one broker permits.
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
    let rows = stream::iter(topics).map(async |topic| {
        let route = admin.topic_route(&topic).await?;
        anyhow::Ok(TopicSummary::new(topic, &route.unwrap_or_default()))
    });
    let rows: Vec<_> = rows.buffered(CONCURRENT_ROUTES).try_collect().await?;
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
    /// Each `key=value` that a broker has.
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

    fn print(&self) {
        let count = |queue: &QueueOffsets| queue.max_offset - queue.min_offset;
        say!("Topic:       {}", self.summary.name);
        say!("Brokers:     {}", self.summary.brokers_text());
        say!("Permission:  {}", self.summary.perm);
        say!("Ordered:     {}", if self.ordered { "yes" } else { "no" });
        say!(
            "Messages:    {}",
            self.offsets.iter().map(count).sum::<i64>()
        );
        for attribute in &self.attributes {
            say!("Attribute:   {}", sanitize(attribute));
        }
        let mut table = TextTable::new([
            "BROKER",
            "QUEUE",
            "MIN OFFSET",
            "MAX OFFSET",
            "MESSAGES",
            "LAST MESSAGE",
        ]);
        for queue in &self.offsets {
            table.row([
                queue.broker_name.clone(),
                queue.queue_id.to_string(),
                queue.min_offset.to_string(),
                queue.max_offset.to_string(),
                count(queue).to_string(),
                time(queue.last_timestamp),
            ]);
        }
        say!("\n{}", table.text());
        if self.lag_by_group.is_empty() {
            return say!("No group consumes this topic.");
        }
        let mut table = TextTable::new(["GROUP", "LAG"]);
        for (group, lag) in &self.lag_by_group {
            table.row([group.clone(), lag.to_string()]);
        }
        table.print();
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
        "this is incomplete: {}",
        failures.join("; ")
    );
    Ok(())
}

/// The settings of a new topic.
pub(crate) fn default_config(topic: &str) -> TopicConfig {
    TopicConfig::new(topic, DEFAULT_QUEUES, PERM_READ | PERM_WRITE)
}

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
    let bit = |letter| if letter == 'r' { PERM_READ } else { PERM_WRITE };
    let patch = TopicConfigPatch {
        read_queues: args.read_queues.or(args.queues).map(i32::from),
        write_queues: args.write_queues.or(args.queues).map(i32::from),
        perm: args.perm.as_ref().map(|perm| perm.chars().map(bit).sum()),
        order: args.order,
        ..TopicConfigPatch::default()
    };
    let changes = admin
        .plan_topic_patch(&masters, &default_config(topic), &patch)
        .await
        .with_context(|| format!("cannot read the settings of {topic}, so nothing was changed"))?;
    let mut hidden = Vec::new();
    for change in &changes {
        if let Some(reason) = change.hiding_reason() {
            hidden.push(format!(
                "on {} {reason}",
                name_at(admin, &change.address).await
            ));
        }
    }
    if !hidden.is_empty() {
        let effect = format!("this hides messages of {topic}: {}", hidden.join("; "));
        args.confirm
            .confirm(MessageLossToConfirm::Hidden, &effect)?;
    }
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

async fn delete(admin: &AdminClient, args: &TopicDeleteArgs) -> Result<()> {
    let topic = &args.topic;
    let cluster = args.cluster.as_deref();
    let masters = Vec::from_iter(admin.masters(cluster).await?.into_values());
    admin.require_topic_masters(topic, cluster).await?;
    // Brokers accept the deletion of a topic that they do not have.
    let present = admin
        .topic_on_each(&masters, topic)
        .await
        .with_context(|| format!("cannot read the settings of {topic}, so nothing was deleted"))?;
    if present.iter().all(Option::is_none) {
        // An earlier call may have failed on a name server, which then still has the route.
        let _ = admin.delete_topic_in_name_servers(topic, cluster).await;
        return Err(AdminError::TopicNotFound(topic.clone()).into());
    }
    let effect = format!("this deletes the topic {topic} with all its messages");
    args.confirm
        .confirm(MessageLossToConfirm::Deleted, &effect)?;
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
