//! The commands `topic create`, `list`, `route` and `delete`.

use admin::{MAX_NAME_LENGTH, OrderConfUpdate, is_system_topic, is_valid_name, perm_text};
use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig};
use protocol::constants::MASTER_ID;

use crate::client::admin;
use crate::output::{OutputFormat, TextTable};

#[derive(Subcommand, Debug)]
pub(crate) enum TopicCommand {
    /// Create or change a topic on every master of a cluster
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
    /// Number of queues on each broker
    #[arg(short = 'q', long, default_value_t = 8)]
    queues: u16,
    /// Number of queues that consumers read, if not the same as --queues
    #[arg(long, value_name = "QUEUES")]
    read_queues: Option<u16>,
    /// Number of queues that producers write to, if not the same as --queues
    #[arg(long, value_name = "QUEUES")]
    write_queues: Option<u16>,
    /// Permission of clients: r, w or rw
    #[arg(short = 'p', long, default_value = "rw", value_parser = ["r", "w", "rw"])]
    perm: String,
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    /// Only on the broker with this address, host:port
    #[arg(short = 'b', long, value_name = "ADDR", conflicts_with = "cluster")]
    broker: Option<String>,
    /// Keep the order of messages when brokers are added or removed
    #[arg(long)]
    order: bool,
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
}

pub(crate) async fn run(name_servers: &str, command: TopicCommand) -> Result<()> {
    let admin = admin(name_servers);
    match command {
        TopicCommand::Create(args) => {
            check_name(&args.topic)?;
            let masters: Vec<String> = match &args.broker {
                Some(address) => vec![address.clone()],
                None => admin
                    .masters(args.cluster.as_deref())
                    .await?
                    .into_values()
                    .collect(),
            };
            if masters.is_empty() {
                bail!("no master is registered on which the topic could be created");
            }
            let perm = args
                .perm
                .chars()
                .map(|c| if c == 'r' { PERM_READ } else { PERM_WRITE })
                .sum();
            let config = TopicConfig {
                order: args.order,
                read_queue_nums: args.read_queues.unwrap_or(args.queues).into(),
                write_queue_nums: args.write_queues.unwrap_or(args.queues).into(),
                ..TopicConfig::new(&args.topic, i32::from(args.queues), perm)
            };
            // A broker that is down keeps its entry, or keys would move to other queues.
            let report = admin
                .apply_topic(&masters, &config, None, OrderConfUpdate::Merge)
                .await;
            for (address, result) in masters.iter().zip(&report.brokers) {
                if result.is_ok() {
                    say!("create topic to {address} success.");
                }
            }
            report.into_result()?;
            Ok(())
        }
        TopicCommand::List(args) => {
            let found = match &args.cluster {
                Some(cluster) => admin.topics_by_cluster(cluster).await?,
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
        TopicCommand::Delete(args) => {
            let masters = admin.masters(args.cluster.as_deref()).await?;
            admin
                .delete_topic(masters.values(), &args.topic, args.cluster.as_deref())
                .await
                .into_result()
                .context("some servers may still have the topic; repeat the command")?;
            say!("delete topic [{}] success.", args.topic);
            Ok(())
        }
    }
}

pub(crate) fn check_name(topic: &str) -> Result<()> {
    ensure!(
        is_valid_name(topic),
        "`{topic}` is not a topic name: 1 to {MAX_NAME_LENGTH} letters, digits, '-', '_', '%' or '|'"
    );
    Ok(())
}
