//! The commands `dead-letter list` and `dead-letter resend`.

use std::collections::BTreeSet;
use std::time::Duration;

use admin::{
    AdminClient, MessageExt, MessageSearchCriteria, MessageSearchLimits, RunningMessageSearch,
    SendResult,
};
use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand};
use protocol::body::{MessageQueue, TopicRouteData};
use protocol::constants::DLQ_GROUP_TOPIC_PREFIX;
use protocol::message::property;
use protocol::wording::plural;
use serde::Serialize;

use super::consumer::{note_covered_brokers, require_group};
use crate::client::admin;
use crate::message::shown_body;
use crate::output::{OutputFormat, TextTable, sanitize, time};

#[derive(Subcommand, Debug)]
pub(crate) enum DeadLetterCommand {
    /// List the dead letters of a consumer group, newest first
    List {
        /// Consumer group
        group: String,
        /// Show at most this many messages
        #[arg(long, default_value_t = 50)]
        max: usize,
        /// Output format
        #[arg(short = 'o', long, value_enum, default_value_t)]
        output: OutputFormat,
    },
    /// Send copies of dead letters back to their consumer group. The originals remain until they
    /// expire
    Resend(DeadLetterResendArgs),
}

#[derive(Args, Debug)]
pub(crate) struct DeadLetterResendArgs {
    /// Consumer group
    group: String,
    /// Ids of the messages to resend, as shown by `dead-letter list`
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<String>,
    /// Resend all dead letters of the group
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    /// Send the messages to their original topic instead, so that every group receives them again
    #[arg(long)]
    to_topic: bool,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct DeadLetterRow {
    id: String,
    #[serde(flatten)]
    queue: MessageQueue,
    queue_offset: i64,
    store_timestamp: i64,
    original_topic: Option<String>,
    reconsume_times: i32,
    preview: String,
}

fn dead_letter_row(broker: &str, message: &MessageExt) -> DeadLetterRow {
    DeadLetterRow {
        id: message.unique_id().to_owned(),
        queue: MessageQueue::new(&message.topic, broker, message.queue_id),
        queue_offset: message.queue_offset,
        store_timestamp: message.store_timestamp,
        original_topic: message.properties.get(property::RETRY_TOPIC).cloned(),
        reconsume_times: message.reconsume_times,
        preview: shown_body(message, 60),
    }
}

/// Returns the route of a group's dead-letter topic, and up to `max` of the newest messages in that
/// topic, newest first. The route and the list are empty if the group exists but has never had a
/// dead letter.
///
/// Fails if a broker of the route cannot be read.
async fn newest_dead_letters(
    admin: &AdminClient,
    group: &str,
    max: usize,
) -> Result<(TopicRouteData, Vec<DeadLetterRow>)> {
    let topic = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
    // The topic does not exist until the group has its first dead letter.
    let Some(route) = admin.topic_route(&topic).await? else {
        require_group(admin, group).await?;
        return Ok(Default::default());
    };
    note_covered_brokers(&route);

    // Match every message, and limit only the number of results.
    let criteria = MessageSearchCriteria {
        to_ms: i64::MAX,
        ..MessageSearchCriteria::default()
    };
    let limits = MessageSearchLimits {
        max_matches: max,
        max_scanned: usize::MAX,
        timeout: Duration::MAX,
    };
    let search =
        RunningMessageSearch::begin(admin, &route, &topic, criteria, limits, dead_letter_row).await;
    let results = search.finish(admin).await;

    let silent_brokers = results.missing.silent.join(", ");
    ensure!(
        silent_brokers.is_empty(),
        "cannot read {topic} on {silent_brokers}"
    );
    if results.next.is_some() {
        eprintln!("there are more dead letters than --max {max}");
    }
    Ok((route, results.messages))
}

pub(crate) async fn run(name_servers: &str, command: DeadLetterCommand) -> Result<()> {
    let admin = admin(name_servers);
    match command {
        DeadLetterCommand::Resend(args) => resend(&admin, &args).await,
        DeadLetterCommand::List { group, max, output } => {
            let (_, rows) = newest_dead_letters(&admin, &group, max).await?;
            output.show(&rows, || {
                let mut table = TextTable::new(["ID", "STORED", "TOPIC", "ATTEMPTS", "BODY"]);
                for row in &rows {
                    let cells = [
                        row.id.as_str(),
                        &time(row.store_timestamp),
                        row.original_topic.as_deref().unwrap_or("-"),
                        &row.reconsume_times.to_string(),
                        &row.preview,
                    ];
                    table.row(cells.map(|cell| sanitize(cell).into_owned()));
                }
                table.print();
            })
        }
    }
}

/// Runs `dead-letter resend`. Tries to resend every selected message, and fails at the end if the
/// broker has not acknowledged all of them.
async fn resend(admin: &AdminClient, args: &DeadLetterResendArgs) -> Result<()> {
    let group = args.group.as_str();
    let (route, mut dead_letters) = newest_dead_letters(admin, group, usize::MAX).await?;

    dead_letters.retain(|dead_letter| args.all || args.ids.contains(&dead_letter.id));

    // A message that was resent and failed again is stored twice with the same id. Keep only its
    // newest copy, which comes first in the list.
    let mut selected_ids = BTreeSet::new();
    dead_letters.retain(|dead_letter| selected_ids.insert(dead_letter.id.clone()));

    for id in &args.ids {
        ensure!(selected_ids.contains(id), "{group} has no dead letter {id}");
    }

    // The dead letters are ordered newest first. Resend the oldest one first.
    let mut failure_count = 0;
    for dead_letter in dead_letters.iter().rev() {
        let id = sanitize(&dead_letter.id);
        match resend_one(admin, args, &route, dead_letter).await {
            Ok((queue, send_result)) => {
                failure_count += usize::from(!send_result.is_acknowledged());
                say!("{}  {id}  {}", send_result.status, queue.topic);
            }
            Err(error) => {
                failure_count += 1;
                eprintln!("{id}: {error:#}");
            }
        }
    }

    ensure!(
        failure_count == 0,
        "{failure_count} of {} were not resent, or not acknowledged",
        dead_letters.len()
    );
    say!(
        "resent {} of {group}",
        plural(dead_letters.len(), "dead letter")
    );
    Ok(())
}

/// Reads one dead letter and sends a copy of it. Returns the copy's queue and the broker's
/// response.
async fn resend_one(
    admin: &AdminClient,
    args: &DeadLetterResendArgs,
    route: &TopicRouteData,
    row: &DeadLetterRow,
) -> Result<(MessageQueue, SendResult)> {
    let message = admin
        .message_at(route, &row.queue, row.queue_offset)
        .await?
        .context("it has expired")?;

    let only_group = (!args.to_topic).then_some(args.group.as_str());
    Ok(admin
        .resend("rocketctl_producer", &message, only_group)
        .await?)
}
