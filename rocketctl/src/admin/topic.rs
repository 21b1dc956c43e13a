//! The commands `topic create`, `list`, `route` and `delete`.

use admin::{
    AdminClient, AdminError, MAX_NAME_LENGTH, TopicConfigPatch, is_system_topic, is_valid_name,
    perm_text,
};
use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig};
use protocol::constants::MASTER_ID;

use crate::client::admin;
use crate::confirm::{ConfirmArgs, MessageLossToConfirm};
use crate::output::{OutputFormat, TextTable};

/// The number of queues of a new topic on each broker, unless it is given.
const DEFAULT_QUEUES: i32 = 8;

#[derive(Subcommand, Debug)]
pub(crate) enum TopicCommand {
    /// Create or change a topic on every master of a cluster. Options that are not given keep
    /// their values
    Create(TopicCreateArgs),
    /// List all topics
    List(TopicListArgs),
    /// Show the queues and brokers of a topic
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
    /// Only on the broker with this address, host:port
    #[arg(short = 'b', long, value_name = "ADDR", conflicts_with = "cluster")]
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

pub(crate) async fn run(name_servers: &str, command: TopicCommand) -> Result<()> {
    let admin = admin(name_servers);
    match command {
        TopicCommand::Create(args) => create(&admin, &args).await,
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
            let topics: Vec<String> = found
                .topic_list
                .into_iter()
                .filter(|t| args.all || !made_by_brokers(t))
                .collect();
            args.output
                .show(&topics, || topics.iter().for_each(|t| say!("{t}")))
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
    let hidden: Vec<String> = changes
        .iter()
        .filter_map(|change| Some(format!("on {} {}", change.address, change.hiding_reason()?)))
        .collect();
    if !hidden.is_empty() {
        let effect = format!("this hides messages of {topic}: {}", hidden.join("; "));
        args.confirm
            .confirm(MessageLossToConfirm::Hidden, &effect)?;
    }
    let report = admin.apply_topic_changes(&changes).await;
    for (change, result) in changes.iter().zip(&report.broker_results) {
        if result.is_ok() {
            say!("create topic to {} success.", change.address);
        }
    }
    report.into_result()?;
    Ok(())
}

async fn delete(admin: &AdminClient, args: &TopicDeleteArgs) -> Result<()> {
    let (topic, cluster) = (&args.topic, args.cluster.as_deref());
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
    say!("delete topic [{topic}] success.");
    Ok(())
}

pub(crate) fn check_name(topic: &str) -> Result<()> {
    ensure!(
        is_valid_name(topic),
        "`{topic}` is not a topic name: 1 to {MAX_NAME_LENGTH} letters, digits, '-', '_', '%' or '|'"
    );
    Ok(())
}
