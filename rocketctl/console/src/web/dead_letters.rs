//! Messages that a group failed to consume: retries and dead letters.

use std::collections::BTreeSet;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use futures::future::join_all;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use serde::Serialize;

use super::check_name;
use super::messages::{find, read};
use super::mutation::{ClusterChangeFormRequest, ClusterChangeResultsPage, PerTargetChangeOutcome};
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use super::topics::{ConsoleSendError, PRODUCER, encoded, route, send_outcome, stats};
use crate::cache::{AdminResponseCacheReader, LIST_TTL};
use crate::pages::messages::MessageSearchResults;
use crate::pages::{Pagination, topics};

/// Messages that are sent again at once.
const MAX_SENT: usize = 500;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeadLetterListPage {
    #[serde(flatten)]
    paged: Pagination,
    groups: Vec<DeadLetterQueueRow>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeadLetterQueueRow {
    group: String,
    /// `None` if the group has no such topic.
    dead: Option<topics::TopicTotals>,
    retries: Option<topics::TopicTotals>,
}

async fn sums(
    cache: &AdminResponseCacheReader,
    names: &BTreeSet<String>,
    topic: String,
) -> Option<topics::TopicTotals> {
    names.get(&topic)?;
    let route = cache.route(&topic).await.value?;
    let route = route.as_ref().as_ref()?;
    let stats = stats(cache, route, &topic, LIST_TTL).await;
    Some(topics::sums(
        route.queue_datas.iter().map(|data| &data.broker_name),
        &stats,
    ))
}

pub(super) async fn list(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let known = cache.topics().await;
    let names = match known.require() {
        Ok(names) => names,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };
    // Each group has a topic for retries; it is interesting only if something has failed.
    let groups = |kind: &'static str| {
        names
            .iter()
            .filter_map(move |name| name.strip_prefix(kind).map(str::to_owned))
    };
    let all = !visit.get("all").is_empty();
    let groups: BTreeSet<String> = groups(DLQ_GROUP_TOPIC_PREFIX)
        .chain(groups(RETRY_GROUP_TOPIC_PREFIX).filter(|_| all))
        .collect();
    let paged = visit.paginate(groups.into_iter());
    let rows = paged.names.iter().map(async |group| {
        let (dead, retries) = futures::join!(
            sums(&cache, &names, format!("{DLQ_GROUP_TOPIC_PREFIX}{group}")),
            sums(&cache, &names, format!("{RETRY_GROUP_TOPIC_PREFIX}{group}"))
        );
        DeadLetterQueueRow {
            group: group.clone(),
            dead,
            retries,
        }
    });
    let groups = join_all(rows).await;
    visit.show("letters.html", &DeadLetterListPage { paged, groups })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeadLetterDetailPage {
    group: String,
    kind: &'static str,
    topic: String,
    #[serde(flatten)]
    found: MessageSearchResults,
}

pub(super) async fn detail(Path(group): Path<String>, visit: ConsoleRequestContext) -> Response {
    let (kind, prefix) = match visit.get("kind") {
        "retries" => ("retries", RETRY_GROUP_TOPIC_PREFIX),
        _ => ("dead", DLQ_GROUP_TOPIC_PREFIX),
    };
    let topic = format!("{prefix}{group}");
    let cache = visit.cluster.reader();
    let found = match route(&cache, &topic).await {
        Ok(route) => find(&visit, &route, &topic).await,
        // Nothing has failed yet.
        Err(problem)
            if problem.status() != StatusCode::SERVICE_UNAVAILABLE
                && check_name(&group).is_ok()
                && cache.masters().await.is_ok() =>
        {
            Ok(MessageSearchResults::default())
        }
        Err(problem) => Err(problem),
    };
    match found {
        Ok(found) => visit.show(
            "dead.html",
            &DeadLetterDetailPage {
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
pub(super) async fn resend(
    Path(group): Path<String>,
    change: ClusterChangeFormRequest,
) -> Response {
    let mut chosen: Vec<&str> = change.all("message").collect();
    if chosen.is_empty() || chosen.len() > MAX_SENT {
        return ConsolePageError::bad_request(format!("Choose 1 to {MAX_SENT} messages."))
            .show(&change.context);
    }
    if let Err(problem) = check_name(&group) {
        return problem.show(&change.context);
    }
    let for_all = change.get("target") == "topic";
    let cache = change.reader();
    // One after the other, so that they keep their order. The page has the newest first.
    let place = |text: &str| {
        let (queue, offset) = text.rsplit_once('/')?;
        Some((queue.to_owned(), offset.parse::<i64>().ok()?))
    };
    chosen.sort_by_key(|text| place(text));
    let mut results = Vec::new();
    for place in chosen {
        let sent = resend_one(&change.context, &cache, &group, place, for_all).await;
        results.push(PerTargetChangeOutcome::new(place, sent));
    }
    let back = format!("/letters/{}", encoded(&group));
    change.results(&ClusterChangeResultsPage::new(
        "Resend", &group, back, results,
    ))
}

/// `place`: topic, broker, queue and offset, separated by slashes.
async fn resend_one(
    visit: &ConsoleRequestContext,
    cache: &AdminResponseCacheReader,
    group: &str,
    place: &str,
    for_all: bool,
) -> Result<String, ConsoleSendError> {
    let parts: Vec<&str> = place.split('/').collect();
    let [topic, broker, queue, offset] = parts[..] else {
        return Err(ConsoleSendError::InvalidPlace);
    };
    let number = |_| ConsoleSendError::InvalidPlace;
    let place = (
        topic.to_owned(),
        broker.to_owned(),
        queue.parse().map_err(number)?,
        offset.parse().map_err(number)?,
    );
    let (_, message) = read(visit, cache, &place).await?;
    let (queue, sent) = visit
        .cluster
        .admin()
        .resend(PRODUCER, &message, (!for_all).then_some(group))
        .await?;
    let target = &queue.topic;
    let detail = format!(
        "{} → {target} {} {}, offset {}",
        sent.status, queue.broker_name, sent.header.queue_id, sent.header.queue_offset
    );
    send_outcome(&sent, detail)
}
