//! The pages about consumer groups.

use std::collections::BTreeSet;

use admin::{
    AdminError, BrokerConsumeProgress, ConsumerGroupHistory, ConsumerGroupSnapshot,
    OffsetResetPreviewRow, OffsetResetTarget, is_system_group, require_masters,
};
use axum::extract::Path;
use axum::response::Response;
use futures::future::join_all;
use protocol::body::{ConsumerConnection, SubscriptionGroupConfig};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use serde::Serialize;

use super::check_name;
use super::locale::DisplayLocale;
use super::mutation::{ChangeForm, ChangeResultsPage, TargetOutcome};
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use super::topics::{encoded, route};
use crate::cache::{CacheReader, CachedAdminResponse, DETAIL_TTL, LIST_TTL};
use crate::pages::groups;

/// Adds the offsets that the masters report for a consumer group to the group's history, and
/// returns that history.
///
/// `progress` has one response for each master. If any response has no value, the totals would be
/// incomplete. In that case nothing is recorded, and an empty history is returned.
fn record_history(
    cache: &CacheReader,
    group: &str,
    progress: &[&CachedAdminResponse<BrokerConsumeProgress>],
) -> ConsumerGroupHistory {
    let reports: Option<Vec<_>> = progress
        .iter()
        .map(|response| Some((response.fetched_at_ms, &response.value.as_ref()?.stats)))
        .collect();
    let history = reports.map(|reports| cache.with_history(group, &reports, Clone::clone));
    history.unwrap_or_default()
}

/// Serves one page of the list of consumer groups. System groups are listed only if the query
/// parameter `all` is set.
pub(super) async fn list(context: ConsoleRequestContext) -> Response {
    let cache = context.cluster.reader();
    let (names, unresponsive_brokers) = match cache.groups().await {
        Ok(listing) => listing,
        Err(error) => return ConsolePageError::offline(error).show(&context),
    };

    let shows_all = !context.get("all").is_empty();
    let names = names
        .into_iter()
        .filter(|name| shows_all || !is_system_group(name));
    let paged = context.paginate(names);

    let masters = cache.masters().await.unwrap_or_default();
    let rows = paged
        .names
        .iter()
        .map(|name| group_row(&cache, &masters, name));

    let page = groups::ConsumerGroupListPage {
        groups: join_all(rows).await,
        missing: unresponsive_brokers,
        paged,
    };
    context.show("groups.html", &page)
}

/// Builds the row of the consumer group `name` from the responses of all `masters`, which are
/// pairs of a broker name and an address.
async fn group_row(
    cache: &CacheReader,
    masters: &[(String, String)],
    name: &str,
) -> groups::ConsumerGroupRow {
    let progress_requests = join_all(
        masters
            .iter()
            .map(|(_, address)| cache.progress(address, name, LIST_TTL)),
    );
    let member_requests = join_all(
        masters
            .iter()
            .map(|(_, address)| cache.members(address, name, LIST_TTL)),
    );
    let (progress_responses, member_responses, dead_letters) =
        futures::join!(progress_requests, member_requests, cache.dead_letters(name));

    let progress: Vec<_> = progress_responses.iter().collect();
    let rates = record_history(cache, name, &progress).trend();
    groups::ConsumerGroupRow {
        name: name.to_owned(),
        members: count_distinct_clients(&member_responses),
        is_failing: rates.is_failing(dead_letters, crate::cache::now_ms()),
        lag: groups::lag(&progress, rates),
        rates,
    }
}

/// Counts the clients in the responses of all masters. A client that is connected to several
/// masters counts once. Returns `None` unless every master has responded.
fn count_distinct_clients(
    responses: &[CachedAdminResponse<Option<ConsumerConnection>>],
) -> Option<usize> {
    let mut client_ids = BTreeSet::new();
    for response in responses {
        if let Some(connections) = response.value.as_deref()? {
            client_ids.extend(
                connections
                    .connection_set
                    .iter()
                    .map(|client| &client.client_id),
            );
        }
    }
    Some(client_ids.len())
}

/// Adds the responses of the master `broker` about a consumer group to `snapshot`. The master was
/// sent three requests: for the group's `progress`, `members` and `config`. A response has no
/// `value` if the master has refused the request or has not answered.
///
/// `snapshot.queue_progress` must already contain the queues of all masters.
fn add_broker_responses(
    snapshot: &mut ConsumerGroupSnapshot,
    broker: &str,
    progress: &CachedAdminResponse<BrokerConsumeProgress>,
    members: &CachedAdminResponse<Option<ConsumerConnection>>,
    config: &CachedAdminResponse<Option<SubscriptionGroupConfig>>,
) {
    // A group that consumes no queues shows up only in the response to the `config` request. If
    // this master has not answered that request, list the master as unresponsive, even if it has
    // answered the `progress` request. Otherwise the page could wrongly say that the group does not
    // exist.
    let is_config_unanswered = config.value.is_none() && !config.is_refused();
    let is_existence_unknown = snapshot.queue_progress.is_empty() && is_config_unanswered;
    match progress.value.as_deref() {
        Some(_) if is_existence_unknown => snapshot.unresponsive_brokers.add_unreachable(broker),
        Some(progress) => snapshot.stats.push(progress.stats.clone()),
        None => snapshot
            .unresponsive_brokers
            .add(broker, progress.is_refused()),
    }

    if let Some(members) = members.value.as_deref() {
        snapshot
            .connections_by_broker
            .insert(broker.to_owned(), members.clone());
    }

    // The inner `Option` is `None` if the master has responded but does not have the group.
    if let Some(Some(config)) = config.value.as_deref() {
        snapshot
            .config_by_broker
            .insert(broker.to_owned(), config.clone());
    }
}

/// Collects the data of a group's detail page from all masters. Fails with status 404 if no broker
/// has the group.
async fn detail_page(
    cache: &CacheReader,
    name: &str,
) -> Result<groups::ConsumerGroupDetailPage, ConsolePageError> {
    check_name(name)?;
    let masters = cache.masters().await.map_err(ConsolePageError::offline)?;

    // Ask each master for the group's progress, members and config.
    let requests = masters.iter().map(async |(_, address)| {
        futures::join!(
            cache.progress(address, name, DETAIL_TTL),
            cache.members(address, name, DETAIL_TTL),
            cache.group_config(address, name),
        )
    });
    let (responses, dead_letters) = futures::join!(join_all(requests), cache.dead_letters(name));

    // Merge the responses into one snapshot, from which the group is diagnosed.
    let progress: Vec<_> = responses.iter().map(|(progress, ..)| progress).collect();
    let mut snapshot = ConsumerGroupSnapshot {
        queue_progress: groups::queues(progress.iter().copied()),
        history: record_history(cache, name, &progress),
        dead_letters,
        ..ConsumerGroupSnapshot::default()
    };
    for ((broker, address), (progress, members, config)) in masters.into_iter().zip(&responses) {
        add_broker_responses(&mut snapshot, &broker, progress, members, config);
        snapshot.master_address_by_broker.insert(broker, address);
    }

    let group = diagnose(cache, name, snapshot).await.ok_or_else(|| {
        ConsolePageError::not_found(format!("No broker has the consumer group {name}."))
    })?;

    let lag = groups::lag(&progress, group.rates);
    Ok(groups::ConsumerGroupDetailPage {
        name: name.to_owned(),
        trend: cache.record_lag_sample(name.to_owned(), lag.lag),
        lag,
        group,
    })
}

/// Diagnoses and describes the consumer group `name`. Data that the diagnosis needs beyond
/// `snapshot` is fetched through `cache`. Returns `None` if no broker has the group.
async fn diagnose(
    cache: &CacheReader,
    name: &str,
    snapshot: ConsumerGroupSnapshot,
) -> Option<admin::ConsumerGroupDescription> {
    snapshot
        .describe(
            |address, client_id| async move {
                let running_info = cache
                    .consumer_running_info(&address, name, &client_id)
                    .await;
                running_info.value.as_deref().cloned()
            },
            |address, queue| async move {
                let tags = cache.newest_tags(&address, &queue).await;
                tags.value.as_deref().cloned()
            },
        )
        .await
}

pub(super) async fn detail(Path(name): Path<String>, visit: ConsoleRequestContext) -> Response {
    match detail_page(&visit.cluster.reader(), &name).await {
        Ok(page) => visit.show("group.html", &page),
        Err(problem) => problem.show(&visit),
    }
}

/// Parses the target of an offset reset: `start`, `end`, or a date and time that is not before
/// 1970.
fn reset_target(text: &str, locale: &DisplayLocale) -> Option<OffsetResetTarget> {
    match text {
        "start" => Some(OffsetResetTarget::Start),
        "end" => Some(OffsetResetTarget::End),
        time => locale
            .parse(time)
            .filter(|ms| *ms >= 0)
            .map(OffsetResetTarget::Time),
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct OffsetResetPreviewPage {
    group: String,
    /// Topics that the group consumes.
    topics: Vec<String>,
    topic: String,
    to: String,
    /// The value of `to` in milliseconds since 1970, if it is a time.
    to_ms: Option<i64>,
    steps: Vec<OffsetResetPreviewRow>,
    skipped: i64,
    repeated: i64,
    online: bool,
}

/// Serves the form for resetting a group's offsets. Once the user has chosen a topic and a target
/// position, the page also shows how the reset would move the offset of each queue. This handler
/// changes no offsets.
pub(super) async fn preview_reset(
    Path(group): Path<String>,
    context: ConsoleRequestContext,
) -> Response {
    let cache = context.cluster.reader();
    let description = match detail_page(&cache, &group).await {
        Ok(page) => page.group,
        Err(problem) => return problem.show(&context),
    };

    // The form offers the topics that the group consumes. By default, it selects the first topic
    // that is not a retry topic.
    let topics: BTreeSet<String> = description
        .queues
        .iter()
        .map(|row| row.queue.topic.clone())
        .collect();
    let topic = match context.get("topic") {
        "" => first_non_retry_topic(&topics).cloned().unwrap_or_default(),
        chosen_topic => chosen_topic.to_owned(),
    };
    let target_text = chosen_target_text(&context);

    // Until a topic and a target are chosen, the page shows only the form.
    let mut preview = OffsetResetPreviewPage {
        group: group.clone(),
        topics: topics.into_iter().collect(),
        topic: topic.clone(),
        to: target_text.to_owned(),
        to_ms: None,
        steps: Vec::new(),
        skipped: 0,
        repeated: 0,
        online: description
            .members
            .is_some_and(|members| !members.is_empty()),
    };
    if target_text.is_empty() || topic.is_empty() {
        return context.show("reset.html", &preview);
    }

    let Some(target) = reset_target(target_text, context.locale()) else {
        return ConsolePageError::invalid_time().show(&context);
    };

    // When the user confirms, the page submits `preview.to` as the target of the reset. Store an
    // absolute time there, so that a relative time such as `-2h` means the same instant in the
    // preview and in the reset.
    if let OffsetResetTarget::Time(ms) = target {
        preview.to = ms.to_string();
        preview.to_ms = Some(ms);
    }

    // Compute how the reset would move the offset of each queue.
    let route = match route(&cache, &topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&context),
    };
    let admin = context.cluster.admin();
    match admin
        .preview_reset(&route, &group, topic.as_str(), target)
        .await
    {
        Ok(steps) => {
            preview.skipped = steps.iter().map(|step| step.skipped).sum();
            preview.repeated = steps.iter().map(|step| step.repeated).sum();
            preview.steps = steps;
            context.show("reset.html", &preview)
        }
        Err(error) => ConsolePageError::bad_gateway(error).show(&context),
    }
}

fn first_non_retry_topic(topics: &BTreeSet<String>) -> Option<&String> {
    topics
        .iter()
        .find(|topic| !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
}

/// Returns the target that is chosen in the reset form: `start`, `end` or a time. For a time, the
/// form sends `to=time`, and the time itself is in the field `time`.
fn chosen_target_text(context: &ConsoleRequestContext) -> &str {
    match context.get("to") {
        "time" => context.get("time"),
        target_text => target_text,
    }
}

/// Resets a group's offsets in one topic, and shows the new offset of each queue. The form field
/// `topic` names the topic, and the field `to` gives the position to reset to.
pub(super) async fn reset(Path(group): Path<String>, form: ChangeForm) -> Response {
    let topic = form.get("topic");
    let context = &form.context;
    let Some(reset_position) = reset_target(form.get("to"), context.locale()) else {
        return ConsolePageError::invalid_time().show(context);
    };

    let cache = form.reader();
    if let Err(problem) = check_name(&group) {
        return problem.show(context);
    }
    let route = match route(&cache, topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(context),
    };

    // Every broker group must have a master. A slave would acknowledge the reset, but its master
    // would never learn of the reset.
    if let Err(error) = require_masters(&route.broker_datas) {
        return ConsolePageError::bad_gateway(error).show(context);
    }

    let admin = context.cluster.admin();
    let force = true; // Offsets may move forwards too.
    let outcomes_by_broker = admin
        .reset_offsets(&route, &group, topic, reset_position, force)
        .await;

    // The results page has one row for each queue that was reset, and one for each failed broker.
    let mut results = Vec::new();
    for (broker, outcome) in outcomes_by_broker {
        match outcome {
            Ok(queues) => results.extend(queues.into_iter().map(|reset| {
                let queue_label = format!("{broker} {}", reset.queue.queue_id);
                TargetOutcome::new(
                    queue_label,
                    Ok::<_, AdminError>(reset.new_consumer_offset.to_string()),
                )
            })),
            Err(error) => results.push(TargetOutcome::new(broker, Err(error))),
        }
    }

    context.cluster.invalidate(&group);
    form.results(&ChangeResultsPage::new(
        "Reset offsets",
        &group,
        format!("/groups/{}", encoded(&group)),
        results,
    ))
}
