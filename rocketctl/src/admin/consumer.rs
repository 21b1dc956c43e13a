//! The commands `consumer list`, `describe`, `reset` and `progress`.

use std::time::Duration;

use admin::{
    AdminClient, ConsumerGroupDescription, ConsumerGroupHistory, ConsumerGroupSummary,
    LiteTopicLagSummary, OffsetResetPreviewRow, OffsetResetTarget, consumer_lag, require_masters,
};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use protocol::body::TopicRouteData;
use protocol::response_code::NO_PERMISSION;
use serde_json::{Value, json};

use crate::client::admin;
use crate::confirm::{ConfirmArgs, MessageLoss};
use crate::output::{OutputFormat, TextTable, format_duration, or_dash, sanitize, time};
use crate::time_args::{at, duration, timestamp_ms_ago};

#[derive(Subcommand, Debug)]
pub(crate) enum ConsumerCommand {
    /// List consumer groups with their members and their lag
    List {
        /// Output format
        #[arg(short = 'o', long, value_enum, default_value_t)]
        output: OutputFormat,
    },
    /// Show the members and queues of a consumer group, and diagnose problems with its consumption
    Describe {
        /// Consumer group
        group: String,
        /// Output format
        #[arg(short = 'o', long, value_enum, default_value_t)]
        output: OutputFormat,
    },
    /// Reset the offsets of a consumer group. Without --execute, only show what would change
    Reset(ConsumerResetArgs),
    /// Show the offsets of a consumer group in each queue. Without --group, show the totals of all
    /// groups
    Progress(ConsumerProgressArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ConsumerProgressArgs {
    /// Consumer group
    #[arg(short = 'g', long)]
    group: Option<String>,
    /// Show only the queues of this topic
    #[arg(short = 't', long, requires = "group")]
    topic: Option<String>,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct ConsumerResetArgs {
    /// Consumer group
    group: String,
    /// Topic name
    #[arg(short = 't', long)]
    topic: String,
    /// Where to move the offsets: earliest, latest, a time such as 2026-01-31T12:00:00Z, or a
    /// relative time such as -2h
    #[arg(long, value_name = "TARGET", value_parser = reset_target, allow_hyphen_values = true)]
    to: OffsetResetTarget,
    /// Apply the reset instead of only showing it
    #[arg(long)]
    execute: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// How often `describe` samples the offsets while a group has a backlog or failures.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// The maximum number of additional samples. Sampling stops earlier once it is clear whether the
/// group keeps up.
const MAX_SAMPLES: u32 = 10;

fn reset_target(text: &str) -> Result<OffsetResetTarget> {
    let ms = match (text, text.strip_prefix('-')) {
        ("earliest", _) => return Ok(OffsetResetTarget::Start),
        ("latest", _) => return Ok(OffsetResetTarget::End),
        (_, Some(ago)) => timestamp_ms_ago(duration(ago)?),
        _ => at(text).context("expected earliest, latest, a time before now such as -2h, or a time such as 2026-01-31T12:00:00Z")?.as_millisecond(),
    };
    Ok(OffsetResetTarget::Time(ms.max(0)))
}

pub(crate) async fn run(name_servers: &str, command: ConsumerCommand) -> Result<()> {
    let admin = admin(name_servers);
    match command {
        ConsumerCommand::List { output } => {
            let groups = admin.group_summaries().await?;
            output.show(&groups, || print_groups(&groups))
        }
        ConsumerCommand::Describe { group, output } => {
            let description = describe(&admin, &group)
                .await?
                .with_context(|| format!("no broker knows the group {group}"))?;
            output.show(&description, || print_description(&description))?;

            let silent_brokers = description.missing.silent.join(", ");
            ensure!(
                silent_brokers.is_empty(),
                "the description is incomplete: the queues or settings of {silent_brokers} could not be read"
            );
            Ok(())
        }
        ConsumerCommand::Reset(args) => reset(&admin, &args).await,
        ConsumerCommand::Progress(args) => match &args.group {
            Some(group) => show_group(&admin, group, &args).await,
            None => show_all_groups(&admin, args.output).await,
        },
    }
}

/// Describes a group, sampling its offsets for as long as the diagnosis needs, up to
/// [`MAX_SAMPLES`] more times. Returns `None` if no broker knows the group.
async fn describe(admin: &AdminClient, group: &str) -> Result<Option<ConsumerGroupDescription>> {
    let mut history = ConsumerGroupHistory::default();
    let mut description = admin.describe_group(group, &mut history).await?;

    for sample in 0..MAX_SAMPLES {
        let needs_more_samples = description
            .as_ref()
            .is_some_and(|description| description.needs_more_samples);
        if !needs_more_samples {
            break;
        }

        if sample == 0 {
            let limit = format_duration(SAMPLE_INTERVAL * MAX_SAMPLES);
            eprintln!(
                "the group has a backlog or failed messages; measuring its rates for up to {limit}"
            );
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        description = admin.describe_group(group, &mut history).await?;
    }

    Ok(description)
}

/// Prints the queues, members, subscriptions, rates and diagnosis of a group.
fn print_description(group: &ConsumerGroupDescription) {
    let has_only_lite_topics = group.lite.is_some() && group.queues.is_empty();
    if !has_only_lite_topics {
        say!("{}", queue_table(group).text());
    }
    if let Some(lite) = &group.lite {
        print_lite_lag(lite);
    }

    for member in group.members.iter().flatten() {
        let id = sanitize(&member.client_id);
        let address = &member.address;
        say!(
            "Member: {id} at {address} ({} {})",
            member.language,
            member.version
        );
    }
    for subscription in &group.subscriptions {
        say!(
            "Subscription: {} {}",
            subscription.topic,
            sanitize(&subscription.sub_string)
        );
    }

    let rates = group.rates;
    if let Some((produced, consumed)) = rates.produced_per_second.zip(rates.consumed_per_second) {
        say!("Messages a second: {produced:.1} produced, {consumed:.1} consumed");
    }

    print_diagnosis(group);
}

fn queue_table(group: &ConsumerGroupDescription) -> TextTable {
    let mut table = TextTable::new([
        "TOPIC",
        "BROKER",
        "QUEUE",
        "CONSUMER OFFSET",
        "BROKER OFFSET",
        "LAG",
        "LAG TIME",
        "MEMBER",
    ]);

    for row in &group.queues {
        let lag_ms = if row.lag > 0 { row.lag_ms } else { None };
        let lag_time = lag_ms.map(|ms| Duration::from_millis(ms.unsigned_abs()));
        table.row([
            row.queue.topic.clone(),
            row.queue.broker_name.clone(),
            row.queue.queue_id.to_string(),
            row.consumer_offset.to_string(),
            row.broker_offset.to_string(),
            row.lag.to_string(),
            or_dash(lag_time.map(format_duration)),
            or_dash(row.member.as_ref()),
        ]);
    }
    table
}

/// Prints the findings about a group, and notes on what the diagnosis could not cover.
fn print_diagnosis(group: &ConsumerGroupDescription) {
    for finding in &group.findings {
        say!("{:?}: {}", finding.level, sanitize(&finding.to_string()));
    }

    if !group.missing.refused.is_empty() {
        say!("Note: Refused by {}.", group.missing.refused.join(", "));
    } else if group.findings.is_empty() {
        match &group.lite {
            Some(lite) if lite.total_lag_count > 0 => {
                say!("Whether lite consumers keep up is not judged.");
            }
            _ => say!("No problem was found."),
        }
    }

    if group.reports_missing && group.lite.is_none() {
        say!("Note: Some members do not report their queues, so the diagnosis is incomplete.");
    }
}

fn print_lite_lag(lite: &LiteTopicLagSummary) {
    let parent = sanitize(&lite.parent_topic);
    let lag = lite.total_lag_count;
    if lag == 0 {
        say!("Lag in the lite topics of {parent}: 0");
        return;
    }

    let age = format_duration(Duration::from_millis(lite.lag_ms.unsigned_abs()));
    say!("Lag in the lite topics of {parent}: {lag}, lag time {age}. The largest lags are:");
    let mut table = TextTable::new(["LITE TOPIC", "LAG"]);
    for row in &lite.lag_count_top_k {
        table.row([
            sanitize(&row.lite_topic).into_owned(),
            row.lag_count.to_string(),
        ]);
    }
    say!("{}", table.text());
}

/// Checks that at least one master knows the consumer group. If a master refuses the lookup for
/// lack of permission, the existence of the group cannot be checked, and the check passes.
pub(super) async fn require_group(admin: &AdminClient, group: &str) -> Result<()> {
    let mut failure = anyhow!("no broker knows the group {group}");
    for master in admin.masters(None).await?.values() {
        match admin.subscription_group(master, group).await {
            Ok(None) => {}
            Err(error) if error.code() != Some(NO_PERMISSION) => failure = error.into(),
            Ok(Some(_)) | Err(_) => return Ok(()),
        }
    }
    Err(failure)
}

/// Prints the brokers to which a command was applied, so that the user can check that none is
/// missing. The command cannot check this itself, because the name servers forget a broker that is
/// down.
pub(super) fn note_covered_brokers(route: &TopicRouteData) {
    let names: Vec<&str> = route
        .broker_datas
        .iter()
        .map(|data| data.broker_name.as_str())
        .collect();
    eprintln!(
        "note: only the registered brokers were asked ({}); repeat this for a broker that is down",
        names.join(", ")
    );
}

/// Runs `consumer reset`: shows how the group's offset in each queue would move. With `--execute`,
/// it also moves the offsets.
async fn reset(admin: &AdminClient, args: &ConsumerResetArgs) -> Result<()> {
    let group = &args.group;
    let topic = &args.topic;
    let route = admin.require_route(topic).await?;

    // In a broker group without a master, the reset would go to a slave. The slave would
    // acknowledge the reset, but its master would never learn of it.
    if args.execute {
        require_masters(&route.broker_datas)?;
    }
    require_group(admin, group).await?;

    // The preview serves as the output, even with `--execute`. It also shows how many unread
    // messages the group would skip, which the user must confirm.
    let mut queue_resets = admin.preview_reset(&route, group, topic, args.to).await?;
    let mut errors = Vec::new();
    if args.execute {
        let skipped: i64 = queue_resets
            .iter()
            .map(|queue_reset| queue_reset.skipped)
            .sum();
        if skipped > 0 {
            let effect = format!("{group} skips unread messages of {topic} ({skipped} in all)");
            args.confirm.confirm(MessageLoss::Hidden, &effect)?;
        }

        let force = true; // Offsets may move forwards too.
        let outcomes = admin
            .reset_offsets(&route, group, topic, args.to, force)
            .await;

        // Show only the queues whose offsets were reset, so drop the queues of each broker that has
        // failed.
        for (broker, outcome) in outcomes {
            if let Err(error) = outcome {
                queue_resets.retain(|queue_reset| queue_reset.broker != broker);
                errors.push(format!("{broker}: {error}"));
            }
        }
    }

    args.output
        .show(&queue_resets, || print_reset(&queue_resets))?;

    ensure!(
        errors.is_empty(),
        "the reset failed on {}",
        errors.join("; ")
    );

    note_covered_brokers(&route);
    if !args.execute {
        eprintln!("nothing was changed; add --execute to reset the offsets");
    }
    Ok(())
}

fn print_reset(rows: &[OffsetResetPreviewRow]) {
    let mut table = TextTable::new(["BROKER", "QUEUE", "OLD", "NEW", "SKIPPED", "REDELIVERED"]);
    for row in rows {
        table.row([
            row.broker.clone(),
            row.queue_id.to_string(),
            or_dash(row.current),
            row.new.to_string(),
            row.skipped.to_string(),
            row.repeated.to_string(),
        ]);
    }
    table.print();
}

/// Runs `consumer progress` for one group: shows its offsets and its lag in each queue.
async fn show_group(admin: &AdminClient, group: &str, args: &ConsumerProgressArgs) -> Result<()> {
    let Some(stats) = admin.group_stats(group, args.topic.as_deref()).await? else {
        bail!("no broker knows the group {group}")
    };

    // Brokers return an empty table for an unknown group or topic, so check that both exist.
    if stats.offset_table.is_empty() {
        require_group(admin, group).await?;
        if let Some(topic) = &args.topic {
            admin.require_route(topic).await?;
        }
    }

    let mut queue_rows = Vec::new();
    for (queue, offsets) in stats.offset_table.iter() {
        queue_rows.push(json!({
            "topic": queue.topic,
            "brokerName": queue.broker_name,
            "queueId": queue.queue_id,
            "brokerOffset": offsets.broker_offset,
            "consumerOffset": offsets.consumer_offset,
            "diff": offsets.lag(),
            "lastTimestamp": offsets.last_timestamp,
        }));
    }
    let json = json!({"group": group, "diffTotal": consumer_lag(&stats), "queues": queue_rows});

    args.output.show(&json, || {
        let mut table = TextTable::new([
            "TOPIC",
            "BROKER",
            "QUEUE",
            "CONSUMER OFFSET",
            "BROKER OFFSET",
            "LAG",
            "LAST MESSAGE",
        ]);
        for (queue, offsets) in stats.offset_table.iter() {
            table.row([
                queue.topic.clone(),
                queue.broker_name.clone(),
                queue.queue_id.to_string(),
                offsets.consumer_offset.to_string(),
                offsets.broker_offset.to_string(),
                offsets.lag().to_string(),
                time(offsets.last_timestamp),
            ]);
        }
        table.print();
        say!("\nTotal lag: {}", consumer_lag(&stats));
    })
}

async fn show_all_groups(admin: &AdminClient, output: OutputFormat) -> Result<()> {
    let groups = admin.group_summaries().await?;
    let json: Vec<Value> = groups
        .iter()
        .map(|g| {
            json!({
                "group": g.group, "count": g.members, "consumedPerSecond": g.consumed_per_second,
                "diffTotal": g.lag,
            })
        })
        .collect();
    output.show(&json, || print_groups(&groups))
}

fn print_groups(groups: &[ConsumerGroupSummary]) {
    let mut table = TextTable::new(["GROUP", "MEMBERS", "CONSUMED/S", "LAG"]);
    for row in groups {
        let members = row.members.to_string();
        let rate = or_dash(row.consumed_per_second.map(|rate| format!("{rate:.1}")));
        table.row([row.group.clone(), members, rate, row.lag.to_string()]);
    }
    table.print();
}
