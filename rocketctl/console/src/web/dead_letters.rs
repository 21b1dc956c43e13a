//! Messages that a group failed to consume: retries and dead letters.

use std::collections::BTreeSet;

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use futures::future::join_all;
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use serde::Serialize;

use super::check_name;
use super::messages::{read, scan_topic};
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
    /// The totals of the group's dead-letter topic; `None` if the group has no such topic.
    dead: Option<topics::TopicTotals>,
    retries: Option<topics::TopicTotals>,
}

/// Returns the totals of `topic`. `names` lists all existing topics. Returns `None` if `topic` is
/// not in that list, or if its route is not available.
async fn topic_totals(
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

/// Shows the page that lists the consumer groups, each with the totals of its dead-letter topic and
/// of its retry topic.
pub(super) async fn list(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let topic_names = match cache.topics().await.require() {
        Ok(names) => names,
        Err(error) => return ConsolePageError::offline(error).show(&visit),
    };

    // By default, list only the groups that have a dead-letter topic. The query parameter `all`
    // lists all groups. Every group has a retry topic, so find the groups through those topics.
    let groups_with_topic = |prefix: &'static str| {
        topic_names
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
            topic_totals(
                &cache,
                &topic_names,
                format!("{DLQ_GROUP_TOPIC_PREFIX}{group}")
            ),
            topic_totals(
                &cache,
                &topic_names,
                format!("{RETRY_GROUP_TOPIC_PREFIX}{group}")
            )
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

/// Shows the page that searches the dead-letter topic of a consumer group. With the query parameter
/// `kind=retries`, the page searches the group's retry topic instead.
pub(super) async fn detail(Path(group): Path<String>, visit: ConsoleRequestContext) -> Response {
    let (kind, prefix) = match visit.get("kind") {
        "retries" => ("retries", RETRY_GROUP_TOPIC_PREFIX),
        _ => ("dead", DLQ_GROUP_TOPIC_PREFIX),
    };
    let topic = format!("{prefix}{group}");

    let cache = visit.cluster.reader();
    let search_result = match route(&cache, &topic).await {
        Ok(route) => scan_topic(&visit, &route, &topic).await,
        Err(problem) => {
            // The route lookup has failed, which may or may not mean that the topic is absent.
            // Conclude that it is absent only after ruling out the other causes: name servers that
            // do not answer, an invalid group name, and a cluster without registered brokers.
            let is_topic_absent = problem.status() != StatusCode::SERVICE_UNAVAILABLE
                && check_name(&group).is_ok()
                && cache.masters().await.is_ok();

            // An absent topic is not an error. It means that no message of the group has failed
            // yet.
            if is_topic_absent {
                Ok(MessageSearchResults::default())
            } else {
                Err(problem)
            }
        }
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

/// Resends the messages that are selected in the form, and shows the outcome for each message.
///
/// With the form field `target=topic`, each message goes to the topic to which it was first sent,
/// so all consumer groups receive it again. Otherwise only the consumer group `group` receives it.
///
/// Each form field `message` gives the place of one message as `topic/broker/queue/offset`.
pub(super) async fn resend(Path(group): Path<String>, form: ChangeForm) -> Response {
    let mut places: Vec<&str> = form.all("message").collect();
    if places.is_empty() || places.len() > MAX_SENT {
        return ConsolePageError::bad_request(format!("Choose 1 to {MAX_SENT} messages."))
            .show(&form.context);
    }
    if let Err(problem) = check_name(&group) {
        return problem.show(&form.context);
    }

    let to_all_groups = form.get("target") == "topic";
    let cache = form.reader();

    // The form lists the messages newest first. To preserve the order in which they were stored,
    // sort them by queue and offset, and resend them one by one.
    let queue_and_offset = |place: &str| {
        let (queue, offset) = place.rsplit_once('/')?;
        Some((queue.to_owned(), offset.parse::<i64>().ok()?))
    };
    places.sort_by_key(|place| queue_and_offset(place));
    let mut results = Vec::new();
    for place in places {
        let result = resend_one(&form.context, &cache, &group, place, to_all_groups).await;
        results.push(TargetOutcome::new(place, result));
    }

    let back_link = format!("/letters/{}", encoded(&group));
    form.results(&ChangeResultsPage::new(
        "Resend", &group, back_link, results,
    ))
}

/// Resends the message at `place`, which has the form `topic/broker/queue/offset`. If
/// `to_all_groups` is set, the message goes to the topic to which it was first sent. Otherwise only
/// the consumer group `group` receives it. Returns a description of where the resent message was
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
    let parsed_place = (
        topic.to_owned(),
        broker.to_owned(),
        queue.parse().map_err(invalid_number)?,
        offset.parse().map_err(invalid_number)?,
    );

    let (_route, message) = read(visit, cache, &parsed_place).await?;
    let only_group = (!to_all_groups).then_some(group);
    let (target_queue, sent) = visit
        .cluster
        .admin()
        .resend(PRODUCER, &message, only_group)
        .await?;

    let target = &target_queue.topic;
    let detail = format!(
        "{} → {target} {} {}, offset {}",
        sent.status, target_queue.broker_name, sent.header.queue_id, sent.header.queue_offset
    );
    send_outcome(&sent, detail)
}
