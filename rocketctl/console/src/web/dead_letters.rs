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
use super::mutation::{ChangeForm, ChangeResultsPage, TargetOutcome};
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use super::topics::{ConsoleSendError, PRODUCER, encoded, route, send_outcome, stats};
use crate::cache::{CacheReader, LIST_TTL};
use crate::pages::messages::MessageSearchResults;
use crate::pages::{Pagination, topics};

/// The maximum number of messages that one request may resend.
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

/// The totals of `topic`. Returns `None` if it is not among `names`, which are all existing topics,
/// or if its route is not available.
async fn sums(
    cache: &CacheReader,
    names: &BTreeSet<String>,
    topic: String,
) -> Option<topics::TopicTotals> {
    if !names.contains(&topic) {
        return None;
    }

    let route = cache.route(&topic).await.value?;
    let route = route.as_ref().as_ref()?;
    let stats = stats(cache, route, &topic, LIST_TTL).await;
    Some(topics::sums(
        route.queue_datas.iter().map(|data| &data.broker_name),
        &stats,
    ))
}

/// The page that lists consumer groups with the totals of their dead-letter and retry topics.
pub(super) async fn list(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let names = match cache.topics().await.require() {
        Ok(names) => names,
        Err(error) => return ConsolePageError::offline(error).show(&visit),
    };

    // By default, list only the groups with a dead-letter topic. The parameter `all` adds those
    // with a retry topic, which every group has.
    let groups_with_topic = |prefix: &'static str| {
        names
            .iter()
            .filter_map(move |name| name.strip_prefix(prefix).map(str::to_owned))
    };
    let mut group_names: BTreeSet<String> = groups_with_topic(DLQ_GROUP_TOPIC_PREFIX).collect();
    let shows_all = !visit.get("all").is_empty();
    if shows_all {
        group_names.extend(groups_with_topic(RETRY_GROUP_TOPIC_PREFIX));
    }

    let paged = visit.paginate(group_names.into_iter());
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

/// The page that searches the dead letters of a group, or its retries with `kind=retries`.
pub(super) async fn detail(Path(group): Path<String>, visit: ConsoleRequestContext) -> Response {
    let (kind, prefix) = match visit.get("kind") {
        "retries" => ("retries", RETRY_GROUP_TOPIC_PREFIX),
        _ => ("dead", DLQ_GROUP_TOPIC_PREFIX),
    };
    let topic = format!("{prefix}{group}");

    let cache = visit.cluster.reader();
    let search_result = match route(&cache, &topic).await {
        Ok(route) => find(&visit, &route, &topic).await,
        // The topic has no route. If the name servers answer, the group's name is valid and brokers
        // are registered, the topic just does not exist, because no message of this group has
        // failed yet. Show an empty result instead of an error.
        Err(problem)
            if problem.status() != StatusCode::SERVICE_UNAVAILABLE
                && check_name(&group).is_ok()
                && cache.masters().await.is_ok() =>
        {
            Ok(MessageSearchResults::default())
        }
        Err(problem) => Err(problem),
    };

    match search_result {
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

/// Sends the selected messages again, and shows the outcome for each. With `target=topic` they go
/// to their original topic, and so to all groups; otherwise only to this group.
///
/// Each form field `message` gives the place of one message as `topic/broker/queue/offset`.
pub(super) async fn resend(Path(group): Path<String>, change: ChangeForm) -> Response {
    let mut places: Vec<&str> = change.all("message").collect();
    if places.is_empty() || places.len() > MAX_SENT {
        return ConsolePageError::bad_request(format!("Choose 1 to {MAX_SENT} messages."))
            .show(&change.context);
    }
    if let Err(problem) = check_name(&group) {
        return problem.show(&change.context);
    }

    let to_all_groups = change.get("target") == "topic";
    let cache = change.reader();

    // The form lists the messages newest first. Sort them by queue and offset, and resend them one
    // by one, so that they keep their original order.
    let sort_key = |text: &str| {
        let (queue, offset) = text.rsplit_once('/')?;
        Some((queue.to_owned(), offset.parse::<i64>().ok()?))
    };
    places.sort_by_key(|text| sort_key(text));
    let mut results = Vec::new();
    for place in places {
        let result = resend_one(&change.context, &cache, &group, place, to_all_groups).await;
        results.push(TargetOutcome::new(place, result));
    }

    let back_link = format!("/letters/{}", encoded(&group));
    change.results(&ChangeResultsPage::new(
        "Resend", &group, back_link, results,
    ))
}

/// Resends the message at `place`, which is `topic/broker/queue/offset`: to its original topic if
/// `to_all_groups` is set, and otherwise only to `group`. Returns a description of where it was
/// stored.
async fn resend_one(
    visit: &ConsoleRequestContext,
    cache: &CacheReader,
    group: &str,
    place: &str,
    to_all_groups: bool,
) -> Result<String, ConsoleSendError> {
    let parts: Vec<&str> = place.split('/').collect();
    let [topic, broker, queue, offset] = parts[..] else {
        return Err(ConsoleSendError::InvalidPlace);
    };
    let invalid_number = |_| ConsoleSendError::InvalidPlace;
    let position = (
        topic.to_owned(),
        broker.to_owned(),
        queue.parse().map_err(invalid_number)?,
        offset.parse().map_err(invalid_number)?,
    );

    let (_, message) = read(visit, cache, &position).await?;
    let (queue, sent) = visit
        .cluster
        .admin()
        .resend(PRODUCER, &message, (!to_all_groups).then_some(group))
        .await?;

    let target = &queue.topic;
    let detail = format!(
        "{} → {target} {} {}, offset {}",
        sent.status, queue.broker_name, sent.header.queue_id, sent.header.queue_offset
    );
    send_outcome(&sent, detail)
}
