//! The commands `message view` and `message query`.

use admin::{MessageConsumption, MessageExt, MessageKeyKind, MessageKeyQuery};
use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use protocol::message::MessageId;
use serde_json::{Value, json};

use crate::client::{admin, local_pod_at};
use crate::message::shown_body;
use crate::output::{OutputFormat, TextTable, or_dash, sanitize, time};

#[derive(Subcommand, Debug)]
pub(crate) enum MessageCommand {
    /// Show a message by its id: an offset id, or with --topic the unique id that producers print
    View(MessageViewArgs),
    /// Find messages by key
    Query(MessageQueryArgs),
}

#[derive(Args, Debug)]
pub(crate) struct MessageViewArgs {
    /// Message id
    id: String,
    /// The topic; needed for a unique id
    #[arg(short = 't', long)]
    topic: Option<String>,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct MessageQueryArgs {
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// One of the keys of the messages
    #[arg(short = 'k', long)]
    key: String,
    /// Show at most this many messages
    #[arg(long, default_value_t = 64)]
    max: i32,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub(crate) async fn run(name_servers: &str, command: MessageCommand) -> Result<()> {
    let admin = admin(name_servers);
    match command {
        MessageCommand::View(args) => {
            let found = match &args.topic {
                Some(topic) => {
                    let route = admin.require_route(topic).await?;
                    admin.find_message(&route, topic, &args.id).await?
                }
                None => {
                    let id = MessageId::parse(&args.id).with_context(|| {
                        format!(
                            "`{}` is not an offset id; if it is a unique id, add --topic",
                            args.id
                        )
                    })?;
                    admin
                        .view_message(&id.host.to_string(), id.phy_offset)
                        .await?
                }
            };
            let Some(message) = found else {
                bail!("no message has the id {}", args.id)
            };
            // Whoever may read a message need not be allowed to see the groups.
            let groups = admin.consumption_of(&message).await.ok();
            let mut json = value(&message);
            json["groups"] = json!(groups);
            args.output.show(&json, || {
                print(&message);
                print_consumption(groups.as_deref().unwrap_or_default());
            })
        }
        MessageCommand::Query(args) => {
            let route = admin.require_route(&args.topic).await?;
            let found = admin
                .query_topic(
                    &route,
                    &MessageKeyQuery::new(&args.topic, MessageKeyKind::Key, &args.key, args.max),
                )
                .await?;
            let values: Vec<Value> = found.iter().map(value).collect();
            args.output.show(&values, || {
                let mut table =
                    TextTable::new(["ID", "BROKER", "QUEUE", "OFFSET", "STORED", "BODY"]);
                for m in &found {
                    let unique = m.properties.get("UNIQ_KEY").unwrap_or(&m.msg_id).clone();
                    let host = m.store_host.to_string();
                    let group = route
                        .broker_datas
                        .iter()
                        .find(|group| group.broker_addrs.values().any(|at| *at == host));
                    table.row([
                        unique,
                        group.map_or(host, |group| group.broker_name.clone()),
                        m.queue_id.to_string(),
                        m.queue_offset.to_string(),
                        time(m.store_timestamp),
                        sanitize(&shown_body(m, 60)).into_owned(),
                    ]);
                }
                table.print();
            })
        }
    }
}

pub(crate) fn value(m: &MessageExt) -> Value {
    json!({
        "offsetId": m.msg_id,
        "uniqueId": m.properties.get("UNIQ_KEY"),
        "topic": m.topic,
        "queueId": m.queue_id,
        "queueOffset": m.queue_offset,
        "commitLogOffset": m.physical_offset,
        "bornTimestamp": m.born_timestamp,
        "bornHost": m.born_host,
        "storeTimestamp": m.store_timestamp,
        "storeHost": m.store_host,
        "reconsumeTimes": m.reconsume_times,
        "sysFlag": m.sys_flag,
        "flag": m.flag,
        "properties": m.properties,
        "body": shown_body(m, usize::MAX),
    })
}

fn print_consumption(groups: &[MessageConsumption]) {
    if groups.is_empty() {
        return;
    }
    let mut table = TextTable::new(["GROUP", "STATE", "FAILURES"]);
    for row in groups {
        let failures = or_dash(row.copy.as_ref().map(|copy| copy.reconsume_times));
        table.row([row.group.clone(), row.text.to_owned(), failures]);
    }
    say!("");
    table.print();
}

fn print(m: &MessageExt) {
    let property = |name: &str| m.properties.get(name).cloned().unwrap_or_default();
    let host = m.store_host.to_string();
    let broker = local_pod_at(&host).unwrap_or(host);
    let rows = [
        ("Id:", m.unique_id().to_owned()),
        ("Offset id:", m.msg_id.clone()),
        ("Topic:", m.topic.clone()),
        ("Tag:", property("TAGS")),
        ("Keys:", property("KEYS")),
        ("Queue:", m.queue_id.to_string()),
        ("Offset:", m.queue_offset.to_string()),
        ("Log offset:", m.physical_offset.to_string()),
        ("Attempts:", m.reconsume_times.to_string()),
        (
            "Sent:",
            format!("{} by {}", time(m.born_timestamp), m.born_host),
        ),
        (
            "Stored:",
            format!("{} on {broker}", time(m.store_timestamp)),
        ),
        ("Properties:", json!(m.properties).to_string()),
        ("Body:", shown_body(m, usize::MAX)),
    ];
    for (name, value) in rows {
        say!("{name:<12} {}", sanitize(&value));
    }
}
