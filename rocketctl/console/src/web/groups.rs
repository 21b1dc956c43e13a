//! The pages about consumer groups.

use std::collections::{BTreeMap, BTreeSet};

use admin::{AdminClient, AdminError, is_system_group, select_broker_addr};
use axum::extract::Path;
use axum::response::Response;
use futures::future::join_all;
use protocol::body::{ConsumerConnection, MessageQueue, TopicRouteData};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::response_code::CONSUMER_NOT_ONLINE;
use serde::Serialize;

use super::check_name;
use super::locale::DisplayLocale;
use super::mutation::{MutationOutcome, MutationRequest, MutationResultsPage};
use super::request_context::{PageError, RequestContext};
use super::topics::{encoded, route};
use crate::cache::{CacheReader, DETAIL_TTL, LIST_TTL, MissingBrokers, now_ms};
use crate::pages::{diagnosis, groups};

/// Members that are asked about themselves.
const MAX_QUERIED_CONSUMERS: usize = 32;
/// Topics whose newest messages are compared with what the group wants.
const MAX_COMPARED: usize = 4;

pub(super) async fn list(visit: RequestContext) -> Response {
    let look = visit.cluster.reader();
    let (names, missing) = match look.groups().await {
        Ok(found) => found,
        Err(why) => return PageError::offline(&why).show(&visit),
    };
    let all = !visit.get("all").is_empty();
    let names = names
        .into_iter()
        .filter(|name| all || !is_system_group(name));
    let paged = visit.paginate(names);
    let masters = look.masters().await.unwrap_or_default();
    let rows = paged.names.iter().map(async |name| {
        let progress = join_all(
            masters
                .iter()
                .map(|(_, address)| look.progress(address, name, LIST_TTL)),
        );
        let members = join_all(
            masters
                .iter()
                .map(|(_, address)| look.members(address, name, LIST_TTL)),
        );
        let (progress, members) = futures::join!(progress, members);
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
        groups::GroupRow {
            name: name.clone(),
            members: clients,
            lag: groups::lag(&progress.iter().collect::<Vec<_>>()),
        }
    });
    let page = groups::GroupListPage {
        groups: join_all(rows).await,
        missing,
        paged,
    };
    visit.show("groups.html", &page)
}

async fn page(look: &CacheReader, name: &str) -> Result<groups::GroupDetailPage, PageError> {
    check_name(name)?;
    let masters = look
        .masters()
        .await
        .map_err(|why| PageError::offline(&why))?;
    let each = masters.iter().map(async |(_, address)| {
        futures::join!(
            look.progress(address, name, DETAIL_TTL),
            look.members(address, name, DETAIL_TTL),
            look.group_config(address, name),
        )
    });
    let responses = join_all(each).await;
    let each = masters.iter().zip(&responses);
    let missing = MissingBrokers::of(each.map(|((broker, _), (progress, ..))| (broker, progress)));
    let configs: Vec<_> = masters
        .iter()
        .zip(&responses)
        .filter_map(|((broker, _), (.., config))| {
            Some((broker, config.value.as_deref()?.as_ref()?))
        })
        .collect();
    let progress: Vec<_> = responses.iter().map(|(progress, ..)| progress).collect();
    let mut queues = groups::queues(progress.iter().copied());
    if configs.is_empty() && queues.is_empty() && missing.silent.is_empty() {
        return Err(PageError::not_found(format!(
            "No broker has the consumer group {name}."
        )));
    }

    // Where each client is connected, and what the group subscribes to.
    let connections: Vec<(&String, &ConsumerConnection)> = masters
        .iter()
        .zip(&responses)
        .filter_map(|((_, address), (_, members, _))| {
            Some((address, members.value.as_deref()?.as_ref()?))
        })
        .collect();
    let known = responses
        .iter()
        .any(|(_, members, _)| members.value.is_some());
    let mut clients: BTreeMap<&String, &String> = BTreeMap::new();
    for (address, connection) in &connections {
        for client in &connection.connection_set {
            clients.entry(&client.client_id).or_insert(address);
        }
    }
    let reports = clients
        .iter()
        .take(MAX_QUERIED_CONSUMERS)
        .map(async |(client, address)| {
            let report = look
                .consumer_running_info(address, name, client)
                .await
                .value;
            ((*client).clone(), report.map(|report| (*report).clone()))
        });
    let subscriptions: BTreeMap<_, _> = connections
        .iter()
        .flat_map(|(_, connection)| connection.subscription_table.clone())
        .collect();
    let newest = subscriptions
        .values()
        .filter(|wanted| {
            !wanted.tags_set.is_empty() && !wanted.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX)
        })
        .take(MAX_COMPARED)
        .map(async |wanted| {
            (
                wanted.topic.clone(),
                newest_tags(look, &wanted.topic, &queues).await,
            )
        });
    let (reports, newest) = futures::join!(join_all(reports), join_all(newest));
    let mut reports: BTreeMap<_, _> = reports.into_iter().collect();
    for client in clients.keys() {
        reports.entry((*client).clone()).or_insert(None);
    }
    groups::assign(&mut queues, &reports);

    let first = connections.iter().map(|(_, connection)| *connection).next();
    let disabled: Vec<String> = configs
        .iter()
        .filter(|(_, config)| !config.consume_enable)
        .map(|(broker, _)| (*broker).clone())
        .collect();
    let subscriptions: Vec<_> = subscriptions.into_values().collect();
    let findings = diagnosis::findings(&diagnosis::DiagnosisInput {
        now_ms: now_ms(),
        model: first.map(|connection| connection.message_model),
        members: known.then_some(&reports),
        disabled: &disabled,
        silent: &missing.unreachable(),
        queues: &queues,
        subscriptions: &subscriptions,
        newest_tags: &newest.into_iter().collect(),
    });
    let lag = groups::lag(&progress);
    let connections: Vec<_> = connections
        .iter()
        .map(|(_, connection)| *connection)
        .collect();
    Ok(groups::GroupDetailPage {
        name: name.to_owned(),
        trend: look.trend(name.to_owned(), lag.lag),
        lag,
        findings,
        members: known.then(|| groups::members(&connections, &reports)),
        reports_missing: reports.values().any(Option::is_none),
        model: first.map(|connection| connection.message_model.to_string()),
        consume_type: first.map(|connection| connection.consume_type.to_string()),
        subscriptions,
        queues,
        settings: configs.first().map(|(_, config)| (*config).clone()),
        missing,
    })
}

/// The tags of the newest messages in the queue with the most recent ones that the group knows.
async fn newest_tags(
    look: &CacheReader,
    topic: &str,
    queues: &[groups::QueueProgressRow],
) -> Vec<String> {
    let of_topic = queues.iter().filter(|queue| queue.queue.topic == topic);
    let Some(queue) = of_topic.max_by_key(|queue| queue.broker_offset) else {
        return Vec::new();
    };
    let masters = look.masters().await.unwrap_or_default();
    let master = masters
        .iter()
        .find(|(broker, _)| *broker == queue.queue.broker_name);
    let Some((_, address)) = master else {
        return Vec::new();
    };
    let known = look.newest_tags(address, &queue.queue).await;
    known.value.map(|tags| (*tags).clone()).unwrap_or_default()
}

pub(super) async fn detail(Path(name): Path<String>, visit: RequestContext) -> Response {
    match page(&visit.cluster.reader(), &name).await {
        Ok(page) => visit.show("group.html", &page),
        Err(problem) => problem.show(&visit),
    }
}

/// The place to which a group is reset.
#[derive(Clone, Copy, Debug, PartialEq)]
enum OffsetResetTarget {
    Start,
    End,
    Time(i64),
}

impl OffsetResetTarget {
    fn read(text: &str, reader: &DisplayLocale) -> Option<Self> {
        match text {
            "start" => Some(Self::Start),
            "end" => Some(Self::End),
            time => reader.parse(time).filter(|ms| *ms >= 0).map(Self::Time),
        }
    }

    /// As brokers understand it.
    fn timestamp(self) -> i64 {
        match self {
            Self::Start => 0,
            Self::End => -1,
            Self::Time(ms) => ms,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ResetPreviewPage {
    group: String,
    /// Topics that the group consumes.
    topics: Vec<String>,
    topic: String,
    to: String,
    /// The time that `to` means.
    to_ms: Option<i64>,
    steps: Vec<groups::OffsetResetRow>,
    skipped: i64,
    repeated: i64,
    online: bool,
}

/// The offsets of all queues of a topic at a place.
async fn targets(
    admin: &AdminClient,
    route: &TopicRouteData,
    topic: &str,
    place: OffsetResetTarget,
) -> Result<BTreeMap<MessageQueue, i64>, AdminError> {
    let mut targets = BTreeMap::new();
    for data in &route.queue_datas {
        let Some(address) = select_broker_addr(route, &data.broker_name) else {
            continue;
        };
        let stats = admin.topic_stats(&address, topic).await?;
        let queues = stats
            .offset_table
            .iter()
            .filter(|(queue, _)| queue.queue_id < data.read_queue_nums);
        let found = join_all(queues.map(async |(queue, offsets)| {
            let offset = match place {
                OffsetResetTarget::Start => offsets.min_offset,
                OffsetResetTarget::End => offsets.max_offset,
                OffsetResetTarget::Time(ms) => {
                    admin
                        .search_offset(&address, topic, queue.queue_id, ms)
                        .await?
                }
            };
            Ok((queue.clone(), offset))
        }));
        targets.extend(
            found
                .await
                .into_iter()
                .collect::<Result<Vec<_>, AdminError>>()?,
        );
    }
    Ok(targets)
}

/// The offsets that the group has now.
async fn current(
    admin: &AdminClient,
    group: &str,
    targets: &BTreeMap<MessageQueue, i64>,
    route: &TopicRouteData,
) -> Result<BTreeMap<MessageQueue, i64>, AdminError> {
    let asked = targets.keys().map(async |queue| {
        let Some(address) = select_broker_addr(route, &queue.broker_name) else {
            return Ok(None);
        };
        let offset = admin
            .consumer_offset(&address, group, &queue.topic, queue.queue_id)
            .await?;
        Ok(offset.map(|offset| (queue.clone(), offset)))
    });
    let found: Result<Vec<_>, AdminError> = join_all(asked).await.into_iter().collect();
    Ok(found?.into_iter().flatten().collect())
}

pub(super) async fn preview_reset(Path(group): Path<String>, visit: RequestContext) -> Response {
    let look = visit.cluster.reader();
    let known = match page(&look, &group).await {
        Ok(known) => known,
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
    let mut preview = ResetPreviewPage {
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
    let Some(place) = OffsetResetTarget::read(to, visit.locale()) else {
        return PageError::no_time().show(&visit);
    };
    // A relative time must not move between the preview and the reset.
    if let OffsetResetTarget::Time(ms) = place {
        preview.to = ms.to_string();
        preview.to_ms = Some(ms);
    }
    let route = match route(&look, &topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&visit),
    };
    let admin = visit.cluster.admin();
    let steps = async {
        let targets = targets(admin, &route, &topic, place).await?;
        let current = current(admin, &group, &targets, &route).await?;
        Ok::<_, AdminError>(groups::preview(&targets, &current))
    };
    match steps.await {
        Ok(steps) => {
            preview.skipped = steps.iter().map(|step| step.skipped).sum();
            preview.repeated = steps.iter().map(|step| step.repeated).sum();
            preview.steps = steps;
            visit.show("reset.html", &preview)
        }
        Err(error) => {
            PageError::new(axum::http::StatusCode::BAD_GATEWAY, error.to_string()).show(&visit)
        }
    }
}

pub(super) async fn reset(Path(group): Path<String>, change: MutationRequest) -> Response {
    let (topic, visit) = (change.get("topic"), &change.visit);
    let Some(place) = OffsetResetTarget::read(change.get("to"), visit.locale()) else {
        return PageError::no_time().show(visit);
    };
    let look = visit.cluster.reader();
    let route = match check_name(&group) {
        Ok(()) => route(&look, topic).await,
        Err(problem) => Err(problem),
    };
    let route = match route {
        Ok(route) => route,
        Err(problem) => return problem.show(visit),
    };
    let admin = visit.cluster.admin();
    let mut results = Vec::new();
    for data in &route.queue_datas {
        let Some(address) = select_broker_addr(&route, &data.broker_name) else {
            continue;
        };
        let reset = admin
            .reset_offset(&address, &group, topic, place.timestamp(), true)
            .await;
        let reset = match reset {
            // Older brokers reset only groups that are online.
            Err(error) if error.code() == Some(CONSUMER_NOT_ONLINE) => {
                write(admin, &route, &data.broker_name, &group, topic, place).await
            }
            other => other.map(|offsets| offsets.0),
        };
        match reset {
            Ok(offsets) => results.extend(offsets.into_iter().map(|(queue, offset)| {
                let target = format!("{} {}", queue.broker_name, queue.queue_id);
                MutationOutcome::new(target, Ok::<_, AdminError>(offset.to_string()))
            })),
            Err(error) => results.push(MutationOutcome::new(&data.broker_name, Err(error))),
        }
    }
    visit.cluster.invalidate(&group);
    change.results(&MutationResultsPage::new(
        "Reset offsets",
        &group,
        format!("/groups/{}", encoded(&group)),
        results,
    ))
}

/// Writes the offsets of a group that is offline.
async fn write(
    admin: &AdminClient,
    route: &TopicRouteData,
    broker: &str,
    group: &str,
    topic: &str,
    place: OffsetResetTarget,
) -> Result<BTreeMap<MessageQueue, i64>, AdminError> {
    let mut only = route.clone();
    only.queue_datas.retain(|data| data.broker_name == broker);
    let targets = targets(admin, &only, topic, place).await?;
    for (queue, offset) in &targets {
        if let Some(address) = select_broker_addr(route, broker) {
            admin
                .update_consumer_offset(&address, group, topic, queue.queue_id, *offset)
                .await?;
        }
    }
    Ok(targets)
}
