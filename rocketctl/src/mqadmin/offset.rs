//! Commands for the offsets of consumer groups.

use admin::{OffsetResetTarget, route_brokers, select_broker_addr};
use anyhow::{Context, Result, bail};
use serde_json::json;

use super::consumer::consume_stats;
use super::java::{self, ResultTable, TableLayout};
use super::{CommandContext, CommandSpec, ROUTE_TOPIC, TOPIC, required, value};

const GROUP: super::OptionSpec = required('g', "group", "Consumer group");
const FORCE: super::OptionSpec = value(
    'f',
    "force",
    "false: only back, unless brokers have useServerSideResetOffset (the default)",
);

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "resetOffsetByTime",
        "Lets a consumer group go on from a time",
        &[
            GROUP,
            TOPIC,
            required(
                's',
                "timestamp",
                "now, milliseconds since 1970, or yyyy-MM-dd#HH:mm:ss:SSS",
            ),
            FORCE,
            ROUTE_TOPIC,
            value('b', "broker", "Only on this broker, host:port"),
            value('q', "queue", "Only this queue of that broker"),
            value(
                'o',
                "offset",
                "From this offset of that queue, whatever its time",
            ),
        ],
        |call| Box::pin(reset_by_time(call)),
    ),
    CommandSpec::query(
        "skipAccumulatedMessage",
        "Lets a consumer group go on with what comes next",
        &[GROUP, TOPIC, FORCE, ROUTE_TOPIC],
        |call| Box::pin(skip(call)),
    ),
    CommandSpec::action(
        "cloneGroupOffset",
        "Gives a consumer group the offsets of another",
        &[
            required('s', "srcGroup", "The group that has them"),
            required('d', "destGroup", "The group that gets them"),
            TOPIC,
            value(
                'o',
                "offline",
                "The group or the topic is offline (not needed)",
            ),
        ],
        |call| Box::pin(copy(call)),
    ),
];

/// The layout of the output table for an offset reset that the brokers performed.
const BROKER_RESET: TableLayout = TableLayout {
    heading_format: "%-40s  %-40s  %-40s",
    row_format: "%-40.32s  %-40d  %-40d",
    columns: &[
        ("#brokerName", "brokerName"),
        ("#queueId", "queueId"),
        ("#offset", "offset"),
    ],
};

/// The layout of the output table for an offset reset that this tool performed itself. `$last` is
/// the title of the last column.
///
/// Older brokers can reset only consumer groups that are online. For an offline group, this tool
/// calculates the offsets and commits them.
macro_rules! offline_layout {
    ($last:literal) => {
        TableLayout {
            heading_format: "%-20s  %-20s  %-20s  %-20s  %-20s  %-20s",
            row_format: "%-20.32s  %-20d  %-20d  %-20d  %-20d  %-20d",
            columns: &[
                ("#brokerName", "brokerName"),
                ("#queueId", "queueId"),
                ("#brokerOffset", "brokerOffset"),
                ("#consumerOffset", "consumerOffset"),
                ("#timestampOffset", "timestampOffset"),
                ($last, "offset"),
            ],
        }
    };
}

/// The table of `resetOffsetByTime` for an offline group.
const RESET: TableLayout = offline_layout!("#resetOffset");
/// The table of `skipAccumulatedMessage` for an offline group.
const SKIPPED: TableLayout = offline_layout!("#rollbackOffset");

/// The party that has performed an offset reset.
enum ResetPerformer {
    Brokers,
    AdminClient,
}

/// Resets the offsets of a group to `target`. Returns the table of new offsets, and who performed
/// the reset.
///
/// Older brokers do not reset an offline group, so the admin client commits the offsets itself. If
/// the admin client has reset all queues, the table uses `offline_layout`, which also shows the old
/// offsets. Otherwise the table uses the layout [`BROKER_RESET`].
async fn reset(
    call: &CommandContext,
    target: OffsetResetTarget,
    offline_layout: &'static TableLayout,
) -> Result<(ResultTable, ResetPerformer)> {
    let group = call.require("group");
    let topic = call.require("topic");
    let force = call.parse_bool("force").unwrap_or(true);

    // Despite its name, `--cluster` takes a topic. If the option is given, the brokers are taken
    // from the route of that topic.
    let route_topic = call.get("cluster").unwrap_or(topic);
    let mut route = call.admin.require_route(route_topic).await?;

    if let Some(selected_address) = selected_broker_address(call) {
        let addresses = route_brokers(&route);
        route
            .broker_datas
            .retain(|broker| addresses.get(&broker.broker_name) == Some(selected_address));
    }
    if route.broker_datas.is_empty() {
        bail!("no broker with the topic {topic} can be asked");
    }

    let outcomes_by_broker = call
        .admin
        .reset_offsets(&route, group, topic, target, force)
        .await;
    let mut queue_resets = Vec::new();
    for (_, outcome) in outcomes_by_broker {
        queue_resets.extend(outcome?);
    }

    // Only a queue that the admin client reset itself has `offline_old_and_target_offsets`.
    let is_reset_by_client = !queue_resets.is_empty()
        && queue_resets
            .iter()
            .all(|reset| reset.offline_old_and_target_offsets.is_some());
    let (layout, performer) = if is_reset_by_client {
        (offline_layout, ResetPerformer::AdminClient)
    } else {
        (&BROKER_RESET, ResetPerformer::Brokers)
    };

    let mut listing = ResultTable::new(layout);
    for reset in queue_resets {
        let broker_name = json!(reset.queue.broker_name);
        let queue_id = json!(reset.queue.queue_id);
        match reset.offline_old_and_target_offsets {
            Some((old, target_offset)) if is_reset_by_client => listing.row([
                broker_name,
                queue_id,
                json!(old.broker_offset),
                json!(old.consumer_offset),
                json!(target_offset),
                json!(reset.new_consumer_offset),
            ]),
            _ => listing.row([broker_name, queue_id, json!(reset.new_consumer_offset)]),
        }
    }
    Ok((listing, performer))
}

/// Returns the value of `--broker`. Unlike `call.get`, this also works for
/// `skipAccumulatedMessage`, which does not define that option.
fn selected_broker_address(call: &CommandContext) -> Option<&String> {
    call.matches.try_get_one("broker").ok().flatten()
}

/// `resetOffsetByTime`: resets a consumer group to the offsets at `--timestamp`. This covers all
/// queues of a topic, or only the queue given with `--queue`.
async fn reset_by_time(call: CommandContext) -> Result<()> {
    let group = call.require("group");
    let topic = call.require("topic");
    let time_text = call.require("timestamp");
    let time_ms = java::parse_time(time_text)?;
    let force = call.parse_bool("force").unwrap_or(true);

    if let Some(queue_id) = call.number::<i32>("queue")? {
        return reset_one_queue(&call, queue_id, time_ms).await;
    }
    if call.get("offset").is_some() {
        bail!("--offset is one of a single queue: give --broker and --queue, too");
    }

    // As in Apache's tool, the timestamp -1 stands for the end of the queues.
    let target = match time_ms {
        -1 => OffsetResetTarget::End,
        ms => OffsetResetTarget::Time(ms),
    };
    let (listing, performer) = reset(&call, target, &RESET).await?;

    // The wording of Apache's tool depends on who performed the reset.
    let (prefix, group_label) = match performer {
        ResetPerformer::Brokers => ("start reset consumer offset by specified,", "group"),
        ResetPerformer::AdminClient => ("reset consumer offset by specified", "consumerGroup"),
    };
    call.output.show(&listing.json(), || {
        say!("{prefix} {group_label}[{group}], topic[{topic}], force[{force}], timestamp(string)[{time_text}], timestamp(long)[{time_ms}]");
        crate::output::print(&listing.text());
    })
}

/// Implements `resetOffsetByTime --queue`. Resets one queue to `--offset` if that option is given,
/// and otherwise to the queue's offset at `time_ms`.
async fn reset_one_queue(call: &CommandContext, queue_id: i32, time_ms: i64) -> Result<()> {
    let group = call.require("group");
    let topic = call.require("topic");
    let time_text = call.require("timestamp");
    let broker = call
        .get("broker")
        .context("--queue names a queue of one broker: give --broker, too")?;

    let offset = match call.number("offset")? {
        Some(offset) => offset,
        None => {
            call.admin
                .search_offset(broker, topic, queue_id, time_ms)
                .await?
        }
    };
    call.admin
        .reset_queue_offset(broker, group, topic, queue_id, offset)
        .await?;

    let json = json!({"broker": broker, "queueId": queue_id, "offset": offset});
    call.output.show(&json, || {
        say!("start reset consumer offset by specified, group[{group}], topic[{topic}], queueId[{queue_id}], broker[{broker}], timestamp(string)[{time_text}], timestamp(long)[{time_ms}]");
        say!("reset consumer offset to {offset}");
    })
}

async fn skip(call: CommandContext) -> Result<()> {
    let (listing, _) = reset(&call, OffsetResetTarget::End, &SKIPPED).await?;
    call.show(&listing)
}

/// `cloneGroupOffset`: copies the committed offsets in one topic from one group to another.
async fn copy(call: CommandContext) -> Result<()> {
    let source_group = call.require("srcGroup");
    let target_group = call.require("destGroup");
    let topic = call.require("topic");

    // A group gets its retry topic when its first consumer connects, so a missing retry topic means
    // that the source group was never used.
    call.admin
        .require_route(&format!("%RETRY%{source_group}"))
        .await
        .with_context(|| format!("no consumer has ever been in the group {source_group}"))?;

    let route = call.admin.require_route(topic).await?;
    let stats = consume_stats(&call, source_group, Some(topic)).await?;

    // A negative offset means that the group has committed nothing in that queue.
    let committed_offsets: Vec<_> = stats
        .offset_table
        .iter()
        .filter(|(_, o)| o.consumer_offset >= 0)
        .collect();
    if committed_offsets.is_empty() {
        anyhow::bail!("the consumer group {source_group} has no offsets for the topic {topic}");
    }

    for (queue, offsets) in committed_offsets {
        let address = select_broker_addr(&route, &queue.broker_name)
            .context("the route has changed: try again")?;
        call.admin
            .update_consumer_offset(
                &address,
                target_group,
                topic,
                queue.queue_id,
                offsets.consumer_offset,
            )
            .await?;
    }
    say!(
        "clone group offset success. srcGroup[{source_group}], destGroup=[{target_group}], topic[{topic}]"
    );
    Ok(())
}
