//! Messages that a group failed to consume: retries and dead letters.

use std::collections::BTreeSet;

use admin::{Message, publish_queues, send_to};
use axum::extract::Path;
use axum::response::Response;
use futures::future::join_all;
use protocol::message::{property, push_property};
use serde::Serialize;

use super::change::{Change, Outcome, Results};
use super::check_name;
use super::messages::{find, read};
use super::topics::{PRODUCER, encoded, route, stats};
use super::visit::{Problem, Visit};
use crate::answers::{LIST, Look};
use crate::pages::messages::{Found, MAX_CONTENT};
use crate::pages::{DEAD, Paged, RETRY, topics};

/// Messages that are sent again at once.
const MAX_SENT: usize = 500;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct List {
    #[serde(flatten)]
    paged: Paged,
    groups: Vec<Row>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    group: String,
    /// `None` if the group has no such topic.
    dead: Option<topics::Sums>,
    retries: Option<topics::Sums>,
}

async fn sums(look: &Look, names: &BTreeSet<String>, topic: String) -> Option<topics::Sums> {
    names.get(&topic)?;
    let route = look.route(&topic).await.value?;
    let route = route.as_ref().as_ref()?;
    let stats = stats(look, route, &topic, LIST).await;
    Some(topics::sums(
        route.queue_datas.iter().map(|data| &data.broker_name),
        &stats,
    ))
}

pub(super) async fn list(visit: Visit) -> Response {
    let look = visit.cluster.look();
    let known = look.topics().await;
    let Some(names) = known.value else {
        return Problem::offline(&known.failure.unwrap_or_default()).show(&visit);
    };
    // Each group has a topic for retries; it is interesting only if something has failed.
    let groups = |kind: &'static str| {
        names
            .iter()
            .filter_map(move |name| name.strip_prefix(kind).map(str::to_owned))
    };
    let all = !visit.get("all").is_empty();
    let groups: BTreeSet<String> = groups(DEAD).chain(groups(RETRY).filter(|_| all)).collect();
    let paged = visit.cut(groups.into_iter());
    let rows = paged.names.iter().map(async |group| {
        let (dead, retries) = futures::join!(
            sums(&look, &names, format!("{DEAD}{group}")),
            sums(&look, &names, format!("{RETRY}{group}"))
        );
        Row {
            group: group.clone(),
            dead,
            retries,
        }
    });
    let groups = join_all(rows).await;
    visit.show("letters.html", &List { paged, groups })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Page {
    group: String,
    kind: &'static str,
    topic: String,
    #[serde(flatten)]
    found: Found,
}

pub(super) async fn one(Path(group): Path<String>, visit: Visit) -> Response {
    let (kind, prefix) = match visit.get("kind") {
        "retries" => ("retries", RETRY),
        _ => ("dead", DEAD),
    };
    let topic = format!("{prefix}{group}");
    let look = visit.cluster.look();
    let found = match route(&look, &topic).await {
        Ok(route) => find(&visit, &route, &topic).await,
        // Nothing has failed yet.
        Err(_) if check_name(&group).is_ok() && look.masters().await.is_ok() => Ok(Found {
            end: "complete",
            ..Found::default()
        }),
        Err(problem) => Err(problem),
    };
    match found {
        Ok(found) => visit.show(
            "dead.html",
            &Page {
                group,
                kind,
                topic,
                found,
            },
        ),
        Err(problem) => problem.show(&visit),
    }
}

/// Sends messages again: to their topic, or only to this group.
pub(super) async fn resend(Path(group): Path<String>, change: Change) -> Response {
    let mut chosen: Vec<&str> = change.all("message").collect();
    if chosen.is_empty() || chosen.len() > MAX_SENT {
        return Problem::bad_request(format!("Choose 1 to {MAX_SENT} messages."))
            .show(&change.visit);
    }
    if let Err(problem) = check_name(&group) {
        return problem.show(&change.visit);
    }
    let for_all = change.get("target") == "topic";
    let look = change.visit.cluster.look();
    // One after the other, so that they keep their order. The page has the newest first.
    let place = |text: &str| {
        let (queue, offset) = text.rsplit_once('/').unwrap_or_default();
        (queue.to_owned(), offset.parse::<i64>().unwrap_or_default())
    };
    chosen.sort_by_key(|text| place(text));
    let mut results = Vec::new();
    for place in chosen {
        let sent = again(&change.visit, &look, &group, place, for_all).await;
        results.push(Outcome::new(place, sent));
    }
    let back = format!("/letters/{}", encoded(&group));
    change.results(&Results::new("Send again", &group, back, results))
}

/// `place`: topic, broker, queue and offset, separated by slashes.
async fn again(
    visit: &Visit,
    look: &Look,
    group: &str,
    place: &str,
    for_all: bool,
) -> Result<String, String> {
    let parts: Vec<&str> = place.split('/').collect();
    let [topic, broker, queue, offset] = parts[..] else {
        return Err("This is no place of a message.".to_owned());
    };
    let number = |_| "This is no place of a message.".to_owned();
    let place = (
        topic.to_owned(),
        broker.to_owned(),
        queue.parse().map_err(number)?,
        offset.parse().map_err(number)?,
    );
    let (_, message) = read(visit, look, &place)
        .await
        .map_err(|problem| problem.to_string())?;
    let origin = message.properties.get(property::RETRY_TOPIC).cloned();
    let origin = origin.ok_or("The message does not say which topic it came from.")?;
    let target = if for_all {
        origin.clone()
    } else {
        format!("{RETRY}{group}")
    };
    let to = route(look, &target)
        .await
        .map_err(|problem| problem.to_string())?;
    let queues = publish_queues(&to, &target);
    let turn = usize::try_from(message.queue_offset).unwrap_or(0) % queues.len().max(1);
    let (queue, address) = queues
        .get(turn)
        .ok_or("No master has a writable queue for the target.")?;
    // The new message is not marked as compressed.
    let body = message
        .content(MAX_CONTENT)
        .map_err(|_| "The body cannot be decompressed.")?;
    let properties = properties(&message, (!for_all).then_some(origin.as_str()));
    let sent = send_to(
        visit.cluster.admin(),
        PRODUCER,
        queue,
        address,
        &properties,
        &body,
    )
    .await;
    let sent = sent.map_err(|error| error.to_string())?;
    Ok(format!(
        "{} → {target} {} {}, offset {}",
        sent.status, queue.broker_name, sent.stored.queue_id, sent.stored.queue_offset
    ))
}

/// The properties that a producer or a consumer has set. Those that the broker had added for the failed message would
/// delay the new one or count its failures. `origin`: consumers take the topic from there if the message comes from a
/// retry topic.
fn properties(message: &Message, origin: Option<&str>) -> Vec<u8> {
    const OF_FAILURES: [&str; 9] = [
        property::RETRY_TOPIC,
        property::RECONSUME_TIME,
        property::MAX_RECONSUME_TIMES,
        property::DELAY,
        property::REAL_TOPIC,
        property::REAL_QID,
        property::ORIGIN_MESSAGE_ID,
        property::DLQ_ORIGIN_TOPIC,
        property::DLQ_ORIGIN_MESSAGE_ID,
    ];
    let mut properties = Vec::new();
    let kept = message
        .properties
        .iter()
        .filter(|(name, _)| !OF_FAILURES.contains(&name.as_str()) && *name != property::WAIT);
    for (name, value) in kept {
        push_property(&mut properties, name, value.as_bytes());
    }
    if let Some(origin) = origin {
        push_property(&mut properties, property::RETRY_TOPIC, origin.as_bytes());
    }
    push_property(&mut properties, property::WAIT, b"true");
    properties
}
