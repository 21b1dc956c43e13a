//! The commands `message view` and `message query`.

use admin::{AdminClient, MessageConsumption, MessageExt, MessageKeyKind, MessageKeyQuery};
use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use protocol::body::TopicRouteData;
use protocol::message::MessageId;
use serde_json::{Value, json};

use crate::client::{admin, local_pod_at};
use crate::message::shown_body;
use crate::output::{OutputFormat, TextTable, or_dash, sanitize, time};

#[derive(Subcommand, Debug)]
pub(crate) enum MessageCommand {
    /// Show a message by its offset id or, with --topic, by the unique id that producers print
    View(MessageViewArgs),
    /// Find messages by key
    Query(MessageQueryArgs),
}

#[derive(Args, Debug)]
pub(crate) struct MessageViewArgs {
    /// Message id
    id: String,
    /// Topic of the message; required to look up a unique id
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
    /// The message key to search for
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
        MessageCommand::View(args) => view(&admin, &args).await,
        MessageCommand::Query(args) => query(&admin, &args).await,
    }
}

async fn view(admin: &AdminClient, args: &MessageViewArgs) -> Result<()> {
    let Some(message) = find_by_id(admin, args).await? else {
        bail!("no message has the id {}", args.id)
    };

    // Ignore an error here. A user who may read the message may lack the permission to see which
    // consumer groups have consumed it.
    let groups = admin.consumption_of(&message).await.ok();

    let mut json = value(&message);
    json["groups"] = json!(groups);
    args.output.show(&json, || {
        print(&message);
        print_consumption(groups.as_deref().unwrap_or_default());
    })
}

/// Looks up a message by its id. If a topic is given, searches that topic. Otherwise the id must be
/// an offset message id, which contains a broker's address, and the lookup goes to that broker.
async fn find_by_id(admin: &AdminClient, args: &MessageViewArgs) -> Result<Option<MessageExt>> {
    if let Some(topic) = &args.topic {
        let route = admin.require_route(topic).await?;
        return Ok(admin.find_message(&route, topic, &args.id).await?);
    }

    let id = MessageId::parse(&args.id).with_context(|| {
        format!(
            "`{}` is not an offset id; if it is a unique id, add --topic",
            args.id
        )
    })?;
    Ok(admin
        .view_message(&id.host.to_string(), id.phy_offset)
        .await?)
}

async fn query(admin: &AdminClient, args: &MessageQueryArgs) -> Result<()> {
    let route = admin.require_route(&args.topic).await?;
    let key_query = MessageKeyQuery::new(&args.topic, MessageKeyKind::Key, &args.key, args.max);
    let messages = admin.query_topic(&route, &key_query).await?;

    let values: Vec<Value> = messages.iter().map(value).collect();
    args.output
        .show(&values, || print_messages(&messages, &route))
}

fn print_messages(messages: &[MessageExt], route: &TopicRouteData) {
    let mut table = TextTable::new(["ID", "BROKER", "QUEUE", "OFFSET", "STORED", "BODY"]);
    for message in messages {
        let id = message
            .properties
            .get("UNIQ_KEY")
            .unwrap_or(&message.msg_id);
        let host = message.store_host.to_string();
        let group = route
            .broker_datas
            .iter()
            .find(|group| group.broker_addrs.values().any(|address| *address == host));

        table.row([
            id.clone(),
            group.map_or(host, |group| group.broker_name.clone()),
            message.queue_id.to_string(),
            message.queue_offset.to_string(),
            time(message.store_timestamp),
            sanitize(&shown_body(message, 60)).into_owned(),
        ]);
    }
    table.print();
}

/// Returns a message as JSON.
pub(crate) fn value(message: &MessageExt) -> Value {
    json!({
        "offsetId": message.msg_id,
        "uniqueId": message.properties.get("UNIQ_KEY"),
        "topic": message.topic,
        "queueId": message.queue_id,
        "queueOffset": message.queue_offset,
        "commitLogOffset": message.physical_offset,
        "bornTimestamp": message.born_timestamp,
        "bornHost": message.born_host,
        "storeTimestamp": message.store_timestamp,
        "storeHost": message.store_host,
        "reconsumeTimes": message.reconsume_times,
        "sysFlag": message.sys_flag,
        "flag": message.flag,
        "properties": message.properties,
        "body": shown_body(message, usize::MAX),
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

/// Prints the fields of a message, one on each line.
fn print(message: &MessageExt) {
    let property = |name: &str| message.properties.get(name).cloned().unwrap_or_default();

    // If the broker is a pod of a local cluster, show the pod's name instead of its address.
    let store_address = message.store_host.to_string();
    let broker = local_pod_at(&store_address).unwrap_or(store_address);

    let rows = [
        ("Id:", message.unique_id().to_owned()),
        ("Offset id:", message.msg_id.clone()),
        ("Topic:", message.topic.clone()),
        ("Tag:", property("TAGS")),
        ("Keys:", property("KEYS")),
        ("Queue:", message.queue_id.to_string()),
        ("Offset:", message.queue_offset.to_string()),
        ("Log offset:", message.physical_offset.to_string()),
        ("Attempts:", message.reconsume_times.to_string()),
        (
            "Sent:",
            format!("{} by {}", time(message.born_timestamp), message.born_host),
        ),
        (
            "Stored:",
            format!("{} on {broker}", time(message.store_timestamp)),
        ),
        ("Properties:", json!(message.properties).to_string()),
        ("Body:", shown_body(message, usize::MAX)),
    ];

    for (name, value) in rows {
        say!("{name:<12} {}", sanitize(&value));
    }
}
