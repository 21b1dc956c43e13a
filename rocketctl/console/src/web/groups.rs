//! The pages about consumer groups.

use std::collections::BTreeSet;

use admin::{
    AdminError, BrokerConsumeProgress, ConsumerGroupBrokerReports, ConsumerGroupHistory,
    OffsetResetPreviewRow, OffsetResetTarget, is_system_group, require_masters,
};
use axum::extract::Path;
use axum::response::Response;
use futures::future::join_all;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use serde::Serialize;

use super::check_name;
use super::locale::DisplayLocale;
use super::mutation::{ClusterChangeFormRequest, ClusterChangeResultsPage, PerTargetChangeOutcome};
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use super::topics::{encoded, route};
use crate::cache::{AdminResponseCacheReader, CachedAdminResponse, DETAIL_TTL, LIST_TTL};
use crate::pages::groups;

/// The history of a group with these responses of all masters; empty if one is missing.
fn history(
    cache: &AdminResponseCacheReader,
    group: &str,
    progress: &[&CachedAdminResponse<BrokerConsumeProgress>],
) -> ConsumerGroupHistory {
    let reports: Option<Vec<_>> = progress
        .iter()
        .map(|known| Some((known.fetched_at_ms, &known.value.as_ref()?.stats)))
        .collect();
    let history = reports.map(|reports| cache.with_history(group, &reports, Clone::clone));
    history.unwrap_or_default()
}

pub(super) async fn list(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let (names, missing) = match cache.groups().await {
        Ok(found) => found,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };
    let all = !visit.get("all").is_empty();
    let names = names
        .into_iter()
        .filter(|name| all || !is_system_group(name));
    let paged = visit.paginate(names);
    let masters = cache.masters().await.unwrap_or_default();
    let rows = paged.names.iter().map(async |name| {
        let progress = join_all(
            masters
                .iter()
                .map(|(_, address)| cache.progress(address, name, LIST_TTL)),
        );
        let members = join_all(
            masters
                .iter()
                .map(|(_, address)| cache.members(address, name, LIST_TTL)),
        );
        let (progress, members, dead_letters) =
            futures::join!(progress, members, cache.dead_letters(name));
        let connections: Option<Vec<_>> =
            members.iter().map(|known| known.value.as_deref()).collect();
        let clients = connections.map(|connections| {
            connections
                .into_iter()
                .flatten()
                .flat_map(|c| &c.connection_set)
                .map(|client| &client.client_id)
                .collect::<BTreeSet<_>>()
                .len()
        });
        let progress: Vec<_> = progress.iter().collect();
        let rates = history(&cache, name, &progress).trend();
        groups::ConsumerGroupRow {
            name: name.clone(),
            members: clients,
            is_failing: rates.is_failing(dead_letters, crate::cache::now_ms()),
            lag: groups::lag(&progress, rates),
            rates,
        }
    });
    let page = groups::ConsumerGroupListPage {
        groups: join_all(rows).await,
        missing,
        paged,
    };
    visit.show("groups.html", &page)
}

async fn page(
    cache: &AdminResponseCacheReader,
    name: &str,
) -> Result<groups::ConsumerGroupDetailPage, ConsolePageError> {
    check_name(name)?;
    let masters = cache.masters().await.map_err(ConsolePageError::offline)?;
    let each = masters.iter().map(async |(_, address)| {
        futures::join!(
            cache.progress(address, name, DETAIL_TTL),
            cache.members(address, name, DETAIL_TTL),
            cache.group_config(address, name),
        )
    });
    let (responses, dead_letters) = futures::join!(join_all(each), cache.dead_letters(name));
    let progress: Vec<_> = responses.iter().map(|(progress, ..)| progress).collect();
    let mut snapshot = ConsumerGroupBrokerReports {
        queue_progress: groups::queues(progress.iter().copied()),
        history: history(cache, name, &progress),
        dead_letters,
        ..ConsumerGroupBrokerReports::default()
    };
    for ((broker, address), (progress, members, config)) in masters.into_iter().zip(&responses) {
        match progress.value.as_deref() {
            // Without queues, only the settings say whether the group exists.
            Some(_)
                if snapshot.queue_progress.is_empty()
                    && config.value.is_none()
                    && !config.is_refused() =>
            {
                snapshot.unresponsive_brokers.add(&broker, false);
            }
            Some(progress) => snapshot.stats.push(progress.stats.clone()),
            None => snapshot
                .unresponsive_brokers
                .add(&broker, progress.is_refused()),
        }
        if let Some(members) = members.value.as_deref() {
            snapshot
                .connections_by_broker
                .insert(broker.clone(), members.clone());
        }
        if let Some(Some(config)) = config.value.as_deref() {
            snapshot
                .config_by_broker
                .insert(broker.clone(), config.clone());
        }
        snapshot.master_address_by_broker.insert(broker, address);
    }
    let group = snapshot
        .describe(
            |broker, client| async move {
                let report = cache.consumer_running_info(&broker, name, &client).await;
                report.value.as_deref().cloned()
            },
            |broker, queue| async move {
                let tags = cache.newest_tags(&broker, &queue).await;
                tags.value.as_deref().cloned()
            },
        )
        .await
        .ok_or_else(|| {
            ConsolePageError::not_found(format!("No broker has the consumer group {name}."))
        })?;
    let lag = groups::lag(&progress, group.rates);
    Ok(groups::ConsumerGroupDetailPage {
        name: name.to_owned(),
        trend: cache.trend(name.to_owned(), lag.lag),
        lag,
        group,
    })
}

pub(super) async fn detail(Path(name): Path<String>, visit: ConsoleRequestContext) -> Response {
    match page(&visit.cluster.reader(), &name).await {
        Ok(page) => visit.show("group.html", &page),
        Err(problem) => problem.show(&visit),
    }
}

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
    /// The time that `to` means.
    to_ms: Option<i64>,
    steps: Vec<OffsetResetPreviewRow>,
    skipped: i64,
    repeated: i64,
    online: bool,
}

pub(super) async fn preview_reset(
    Path(group): Path<String>,
    visit: ConsoleRequestContext,
) -> Response {
    let cache = visit.cluster.reader();
    let known = match page(&cache, &group).await {
        Ok(page) => page.group,
        Err(problem) => return problem.show(&visit),
    };
    let topics: BTreeSet<String> = known
        .queues
        .iter()
        .map(|queue| queue.queue.topic.clone())
        .collect();
    let first = || {
        topics
            .iter()
            .find(|topic| !topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
    };
    let topic = match visit.get("topic") {
        "" => first().cloned().unwrap_or_default(),
        chosen => chosen.to_owned(),
    };
    let to = match visit.get("to") {
        "time" => visit.get("time"),
        to => to,
    };
    let mut preview = OffsetResetPreviewPage {
        group: group.clone(),
        topics: topics.into_iter().collect(),
        topic: topic.clone(),
        to: to.to_owned(),
        to_ms: None,
        steps: Vec::new(),
        skipped: 0,
        repeated: 0,
        online: known.members.is_some_and(|members| !members.is_empty()),
    };
    if to.is_empty() || topic.is_empty() {
        return visit.show("reset.html", &preview);
    }
    let Some(place) = reset_target(to, visit.locale()) else {
        return ConsolePageError::no_time().show(&visit);
    };
    // A relative time must not move between the preview and the reset.
    if let OffsetResetTarget::Time(ms) = place {
        preview.to = ms.to_string();
        preview.to_ms = Some(ms);
    }
    let route = match route(&cache, &topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&visit),
    };
    let admin = visit.cluster.admin();
    match admin
        .preview_reset(&route, &group, topic.as_str(), place)
        .await
    {
        Ok(steps) => {
            preview.skipped = steps.iter().map(|step| step.skipped).sum();
            preview.repeated = steps.iter().map(|step| step.repeated).sum();
            preview.steps = steps;
            visit.show("reset.html", &preview)
        }
        Err(error) => ConsolePageError::bad_gateway(error).show(&visit),
    }
}

pub(super) async fn reset(Path(group): Path<String>, change: ClusterChangeFormRequest) -> Response {
    let topic = change.get("topic");
    let visit = &change.context;
    let Some(place) = reset_target(change.get("to"), visit.locale()) else {
        return ConsolePageError::no_time().show(visit);
    };
    let cache = change.reader();
    let route = match check_name(&group) {
        Ok(()) => route(&cache, topic).await,
        Err(problem) => Err(problem),
    };
    let route = match route {
        Ok(route) => route,
        Err(problem) => return problem.show(visit),
    };
    if let Err(error) = require_masters(&route.broker_datas) {
        return ConsolePageError::bad_gateway(error).show(visit);
    }
    let admin = visit.cluster.admin();
    let mut results = Vec::new();
    for (broker, outcome) in admin
        .reset_offsets(&route, &group, topic, place, true)
        .await
    {
        match outcome {
            Ok(queues) => results.extend(queues.into_iter().map(|reset| {
                let target = format!("{broker} {}", reset.queue.queue_id);
                PerTargetChangeOutcome::new(
                    target,
                    Ok::<_, AdminError>(reset.new_consumer_offset.to_string()),
                )
            })),
            Err(error) => results.push(PerTargetChangeOutcome::new(broker, Err(error))),
        }
    }
    visit.cluster.invalidate(&group);
    change.results(&ClusterChangeResultsPage::new(
        "Reset offsets",
        &group,
        format!("/groups/{}", encoded(&group)),
        results,
    ))
}
