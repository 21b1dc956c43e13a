//! The command `consumer progress`.

use admin::{AdminClient, GroupSummary, consumer_lag};
use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use protocol::body::{ConsumeStats, MessageQueue};
use serde_json::{Value, json};

use crate::client::admin;
use crate::output::{OutputFormat, TextTable, time};

#[derive(Subcommand, Debug)]
pub(crate) enum ConsumerCommand {
    /// Show the offsets of a group for each queue; without --group the totals of all groups
    Progress(ConsumerProgressArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ConsumerProgressArgs {
    #[arg(short = 'g', long)]
    group: Option<String>,
    #[arg(short = 't', long, requires = "group")]
    topic: Option<String>,
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub(crate) async fn run(name_servers: &str, command: ConsumerCommand) -> Result<()> {
    let admin = admin(name_servers);
    let ConsumerCommand::Progress(args) = command;
    match &args.group {
        Some(group) => show_group(&admin, group, &args).await,
        None => show_all_groups(&admin, args.output).await,
    }
}

async fn show_group(admin: &AdminClient, group: &str, args: &ConsumerProgressArgs) -> Result<()> {
    let Some(stats) = admin.group_stats(group, args.topic.as_deref()).await? else {
        bail!("no broker knows the group {group}")
    };
    let rows: Vec<(&MessageQueue, Value)> = stats
        .offset_table
        .iter()
        .map(|(queue, o)| {
            let row = json!({
                "topic": queue.topic, "brokerName": queue.broker_name, "queueId": queue.queue_id,
                "brokerOffset": o.broker_offset, "consumerOffset": o.consumer_offset,
                "diff": o.broker_offset - o.consumer_offset, "lastTimestamp": o.last_timestamp,
            });
            (queue, row)
        })
        .collect();
    let json = json!({"group": group, "consumeTps": stats.consume_tps, "diffTotal": consumer_lag(&stats), "queues": rows.iter().map(|(_, r)| r).collect::<Vec<_>>()});
    args.output.show(&json, || {
        let mut table = TextTable::new([
            "#Topic",
            "#Broker Name",
            "#QID",
            "#Broker Offset",
            "#Consumer Offset",
            "#Diff",
            "#LastTime",
        ]);
        for (queue, o) in stats.offset_table.iter() {
            table.row([
                queue.topic.clone(),
                queue.broker_name.clone(),
                queue.queue_id.to_string(),
                o.broker_offset.to_string(),
                o.consumer_offset.to_string(),
                (o.broker_offset - o.consumer_offset).to_string(),
                time(o.last_timestamp),
            ]);
        }
        table.print();
        say!(
            "\nConsume TPS: {:.2}\nConsume Diff Total: {}",
            stats.consume_tps,
            consumer_lag(&stats)
        );
    })
}

async fn show_all_groups(admin: &AdminClient, output: OutputFormat) -> Result<()> {
    let groups = admin.group_summaries().await?;
    let json: Vec<Value> = groups
        .iter()
        .map(|g| {
            json!({
                "group": g.group, "count": g.members, "consumeTps": g.consume_tps,
                "diffTotal": g.lag,
            })
        })
        .collect();
    output.show(&json, || {
        print_groups(["#Group", "#Count", "#TPS", "#Diff Total"], &groups)
    })
}

fn print_groups(header: [&str; 4], groups: &[GroupSummary]) {
    let mut table = TextTable::new(header);
    for row in groups {
        let members = match row.members {
            0 => "OFFLINE".to_owned(),
            count => count.to_string(),
        };
        let tps = format!("{:.2}", row.consume_tps);
        table.row([row.group.clone(), members, tps, row.lag.to_string()]);
    }
    table.print();
}
