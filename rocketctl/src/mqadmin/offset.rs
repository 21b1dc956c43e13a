//! Commands for the offsets of consumer groups.

use admin::{OffsetResetTarget, route_brokers, select_broker_addr};
use anyhow::{Context, Result, bail};
use serde_json::json;

use super::consumer::consume_stats;
use super::java::{self, MqadminTable, MqadminTableLayout};
use super::{MqadminCommand, MqadminCommandContext, ROUTE_OF, TOPIC, required, value};

const GROUP: super::MqadminOptionSpec = required('g', "group", "Consumer group");
const FORCE: super::MqadminOptionSpec = value(
    'f',
    "force",
    "false: only back, unless brokers have useServerSideResetOffset (the default)",
);

pub(super) const COMMANDS: &[MqadminCommand] = &[
    MqadminCommand::query(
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
            ROUTE_OF,
            value('b', "broker", "Only on this broker, host:port"),
            value('q', "queue", "Only this queue of that broker"),
            value(
                'o',
                "offset",
                "From this offset of that queue, whatever its time",
            ),
        ],
        |call| Box::pin(by_time(call)),
    ),
    MqadminCommand::query(
        "skipAccumulatedMessage",
        "Lets a consumer group go on with what comes next",
        &[GROUP, TOPIC, FORCE, ROUTE_OF],
        |call| Box::pin(skip(call)),
    ),
    MqadminCommand::action(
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

/// The offsets that the broker has set.
const BROKER_RESET: MqadminTableLayout = MqadminTableLayout {
    heading_format: "%-40s  %-40s  %-40s",
    row_format: "%-40.32s  %-40d  %-40d",
    columns: &[
        ("#brokerName", "brokerName"),
        ("#queueId", "queueId"),
        ("#offset", "offset"),
    ],
};

macro_rules! written {
    ($last:literal) => {
        MqadminTableLayout {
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

/// Older brokers reset only groups that are online. For other groups the tool calculates and
/// commits the offsets.
const RESET: MqadminTableLayout = written!("#resetOffset");
const SKIPPED: MqadminTableLayout = written!("#rollbackOffset");

/// Resets the offsets of a group. The flag is true if the broker did it, and false if this tool had
/// to.
async fn reset(
    call: &MqadminCommandContext,
    target: OffsetResetTarget,
    written: &'static MqadminTableLayout,
) -> Result<(MqadminTable, bool)> {
    let group = call.require("group");
    let topic = call.require("topic");
    let force = call.parse_bool("force").unwrap_or(true);
    let routed = call.get("cluster").unwrap_or(topic);
    let mut route = call.admin.require_route(routed).await?;
    if let Ok(Some(only)) = call.matches.try_get_one::<String>("broker") {
        let addresses = route_brokers(&route);
        route
            .broker_datas
            .retain(|broker| addresses.get(&broker.broker_name) == Some(only));
    }
    if route.broker_datas.is_empty() {
        bail!("no broker with the topic {topic} can be asked");
    }
    let mut queues = Vec::new();
    for (_, outcome) in call
        .admin
        .reset_offsets(&route, group, topic, target, force)
        .await
    {
        queues.extend(outcome?);
    }
    let by_broker = queues.is_empty()
        || queues
            .iter()
            .any(|reset| reset.offline_old_and_target_offsets.is_none());
    let mut listing = MqadminTable::new(if by_broker { &BROKER_RESET } else { written });
    for reset in queues {
        let name = json!(reset.queue.broker_name);
        let id = json!(reset.queue.queue_id);
        match reset.offline_old_and_target_offsets.filter(|_| !by_broker) {
            Some((before, wanted)) => listing.row([
                name,
                id,
                json!(before.broker_offset),
                json!(before.consumer_offset),
                json!(wanted),
                json!(reset.new_consumer_offset),
            ]),
            None => listing.row([name, id, json!(reset.new_consumer_offset)]),
        }
    }
    Ok((listing, by_broker))
}

async fn by_time(call: MqadminCommandContext) -> Result<()> {
    let group = call.require("group");
    let topic = call.require("topic");
    let text = call.require("timestamp");
    let time = java::parse_time(text)?;
    let force = call.parse_bool("force").unwrap_or(true);
    if let Some(queue_id) = call.number::<i32>("queue")? {
        let broker = call
            .get("broker")
            .context("--queue names a queue of one broker: give --broker, too")?;
        let offset = match call.number("offset")? {
            Some(offset) => offset,
            None => {
                call.admin
                    .search_offset(broker, topic, queue_id, time)
                    .await?
            }
        };
        call.admin
            .reset_queue_offset(broker, group, topic, queue_id, offset)
            .await?;
        let json = json!({"broker": broker, "queueId": queue_id, "offset": offset});
        return call.output.show(&json, || {
            say!("start reset consumer offset by specified, group[{group}], topic[{topic}], queueId[{queue_id}], broker[{broker}], timestamp(string)[{text}], timestamp(long)[{time}]");
            say!("reset consumer offset to {offset}");
        });
    }
    if call.get("offset").is_some() {
        bail!("--offset is one of a single queue: give --broker and --queue, too");
    }
    let target = match time {
        -1 => OffsetResetTarget::End,
        ms => OffsetResetTarget::Time(ms),
    };
    let (listing, is_reset_by_broker) = reset(&call, target, &RESET).await?;
    call.output.show(&listing.json(), || {
        let (begin, name) = if is_reset_by_broker { ("start reset", "group") } else { ("reset", "consumerGroup") };
        let comma = if is_reset_by_broker { "," } else { "" };
        say!("{begin} consumer offset by specified{comma} {name}[{group}], topic[{topic}], force[{force}], timestamp(string)[{text}], timestamp(long)[{time}]");
        crate::output::print(&listing.text());
    })
}

async fn skip(call: MqadminCommandContext) -> Result<()> {
    let (listing, _) = reset(&call, OffsetResetTarget::End, &SKIPPED).await?;
    call.show(&listing)
}

async fn copy(call: MqadminCommandContext) -> Result<()> {
    let from = call.require("srcGroup");
    let to = call.require("destGroup");
    let topic = call.require("topic");
    let has_consumed = call.admin.require_route(&format!("%RETRY%{from}")).await;
    has_consumed.with_context(|| format!("no consumer has ever been in the group {from}"))?;
    let route = call.admin.require_route(topic).await?;
    let stats = consume_stats(&call, from, Some(topic)).await?;
    let known: Vec<_> = stats
        .offset_table
        .iter()
        .filter(|(_, o)| o.consumer_offset >= 0)
        .collect();
    if known.is_empty() {
        anyhow::bail!("the consumer group {from} has no offsets for the topic {topic}");
    }
    for (queue, offsets) in known {
        let address = select_broker_addr(&route, &queue.broker_name)
            .context("the route has changed: try again")?;
        call.admin
            .update_consumer_offset(&address, to, topic, queue.queue_id, offsets.consumer_offset)
            .await?;
    }
    say!("clone group offset success. srcGroup[{from}], destGroup=[{to}], topic[{topic}]");
    Ok(())
}
