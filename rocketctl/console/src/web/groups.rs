//! The pages about consumer groups.

use std::collections::{BTreeMap, BTreeSet};

use admin::{Admin, Error, is_system_group, reachable};
use axum::extract::Path;
use axum::response::Response;
use futures::future::join_all;
use protocol::body::{ConsumerConnection, MessageQueue, TopicRouteData};
use protocol::response_code::CONSUMER_NOT_ONLINE;
use serde::Serialize;

use super::change::{Change, Outcome, Results};
use super::check_name;
use super::text::Reader;
use super::topics::{encoded, route};
use super::visit::{Problem, Visit};
use crate::answers::{CLOSE, LIST, Look, Missing, now_ms};
use crate::pages::{RETRY, groups, reasons};

/// Members that are asked about themselves.
const MAX_ASKED: usize = 32;
/// Topics whose newest messages are compared with what the group wants.
const MAX_COMPARED: usize = 4;

pub(super) async fn list(visit: Visit) -> Response {
    let look = visit.cluster.look();
    let (names, missing) = match look.groups().await {
        Ok(found) => found,
        Err(why) => return Problem::offline(&why).show(&visit),
    };
    let all = !visit.get("all").is_empty();
    let names = names
        .into_iter()
        .filter(|name| all || !is_system_group(name));
    let paged = visit.cut(names);
    let masters = look.masters().await.unwrap_or_default();
    let rows = paged.names.iter().map(async |name| {
        let progress = join_all(
            masters
                .iter()
                .map(|(_, address)| look.progress(address, name, LIST)),
        );
        let members = join_all(
            masters
                .iter()
                .map(|(_, address)| look.members(address, name, LIST)),
        );
        let (progress, members) = futures::join!(progress, members);
        let connections: Option<Vec<_>> =
            members.iter().map(|known| known.value.as_deref()).collect();
        let clients = connections.map(|connections| {
            let clients = connections
                .into_iter()
                .flatten()
                .flat_map(|c| &c.connection_set);
            clients
                .map(|client| &client.client_id)
                .collect::<BTreeSet<_>>()
                .len()
        });
        groups::Row {
            name: name.clone(),
            members: clients,
            lag: groups::lag(&progress.iter().collect::<Vec<_>>()),
        }
    });
    let page = groups::List {
        groups: join_all(rows).await,
        missing,
        paged,
    };
    visit.show("groups.html", &page)
}

async fn page(look: &Look, name: &str) -> Result<groups::Group, Problem> {
    check_name(name)?;
    let masters = look.masters().await.map_err(|why| Problem::offline(&why))?;
    let each = masters.iter().map(async |(_, address)| {
        futures::join!(
            look.progress(address, name, CLOSE),
            look.members(address, name, CLOSE),
            look.group_config(address, name),
        )
    });
    let answers = join_all(each).await;
    let each = masters.iter().zip(&answers);
    let missing = Missing::of(each.map(|((broker, _), (progress, ..))| (broker, progress)));
    let configs: Vec<_> = masters
        .iter()
        .zip(&answers)
        .filter_map(|((broker, _), (.., config))| {
            Some((broker, config.value.as_deref()?.as_ref()?))
        })
        .collect();
    let progress: Vec<_> = answers.iter().map(|(progress, ..)| progress).collect();
    let mut queues = groups::queues(progress.iter().copied());
    if configs.is_empty() && queues.is_empty() && missing.silent.is_empty() {
        return Err(Problem::not_found(format!(
            "No broker has the consumer group {name}."
        )));
    }

    // Where each client is connected, and what the group subscribes to.
    let connections: Vec<(&String, &ConsumerConnection)> = masters
        .iter()
        .zip(&answers)
        .filter_map(|((_, address), (_, members, _))| {
            Some((address, members.value.as_deref()?.as_ref()?))
        })
        .collect();
    let known = answers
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
        .take(MAX_ASKED)
        .map(async |(client, address)| {
            let report = look.running(address, name, client).await.value;
            ((*client).clone(), report.map(|report| (*report).clone()))
        });
    let subscriptions: BTreeMap<_, _> = connections
        .iter()
        .flat_map(|(_, connection)| connection.subscription_table.clone())
        .collect();
    let newest = subscriptions
        .values()
        .filter(|wanted| !wanted.tags_set.is_empty() && !wanted.topic.starts_with(RETRY))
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
    let disabled = configs.iter().filter(|(_, config)| !config.consume_enable);
    let disabled: Vec<String> = disabled.map(|(broker, _)| (*broker).clone()).collect();
    let subscriptions: Vec<_> = subscriptions.into_values().collect();
    let findings = reasons::findings(&reasons::Evidence {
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
    Ok(groups::Group {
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
async fn newest_tags(look: &Look, topic: &str, queues: &[groups::Queue]) -> Vec<String> {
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

pub(super) async fn one(Path(name): Path<String>, visit: Visit) -> Response {
    match page(&visit.cluster.look(), &name).await {
        Ok(page) => visit.show("group.html", &page),
        Err(problem) => problem.show(&visit),
    }
}

/// The place to which a group is reset.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Start,
    End,
    Time(i64),
}

impl Place {
    fn read(text: &str, reader: &Reader) -> Option<Self> {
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
struct Preview {
    group: String,
    /// Topics that the group consumes.
    topics: Vec<String>,
    topic: String,
    to: String,
    /// The time that `to` means.
    to_ms: Option<i64>,
    steps: Vec<groups::Step>,
    skipped: i64,
    repeated: i64,
    online: bool,
}

/// The offsets of all queues of a topic at a place.
async fn targets(
    admin: &Admin,
    route: &TopicRouteData,
    topic: &str,
    place: Place,
) -> Result<BTreeMap<MessageQueue, i64>, Error> {
    let mut targets = BTreeMap::new();
    for data in &route.queue_datas {
        let Some(address) = reachable(route, &data.broker_name) else {
            continue;
        };
        let stats = admin.topic_stats(&address, topic).await?;
        let queues = stats
            .offset_table
            .iter()
            .filter(|(queue, _)| queue.queue_id < data.read_queue_nums);
        let found = join_all(queues.map(async |(queue, offsets)| {
            let offset = match place {
                Place::Start => offsets.min_offset,
                Place::End => offsets.max_offset,
                Place::Time(ms) => {
                    admin
                        .search_offset(&address, topic, queue.queue_id, ms)
                        .await?
                }
            };
            Ok((queue.clone(), offset))
        }));
        targets.extend(found.await.into_iter().collect::<Result<Vec<_>, Error>>()?);
    }
    Ok(targets)
}

/// The offsets that the group has now.
async fn current(
    admin: &Admin,
    group: &str,
    targets: &BTreeMap<MessageQueue, i64>,
    route: &TopicRouteData,
) -> Result<BTreeMap<MessageQueue, i64>, Error> {
    let asked = targets.keys().map(async |queue| {
        let Some(address) = reachable(route, &queue.broker_name) else {
            return Ok(None);
        };
        let offset = admin
            .consumer_offset(&address, group, &queue.topic, queue.queue_id)
            .await?;
        Ok(offset.map(|offset| (queue.clone(), offset)))
    });
    let found: Result<Vec<_>, Error> = join_all(asked).await.into_iter().collect();
    Ok(found?.into_iter().flatten().collect())
}

pub(super) async fn before_reset(Path(group): Path<String>, visit: Visit) -> Response {
    let look = visit.cluster.look();
    let known = match page(&look, &group).await {
        Ok(known) => known,
        Err(problem) => return problem.show(&visit),
    };
    let topics = known.queues.iter().map(|queue| queue.queue.topic.clone());
    let topics: BTreeSet<String> = topics.collect();
    let first = || topics.iter().find(|topic| !topic.starts_with(RETRY));
    let topic = match visit.get("topic") {
        "" => first().cloned().unwrap_or_default(),
        chosen => chosen.to_owned(),
    };
    let to = match visit.get("to") {
        "time" => visit.get("time"),
        to => to,
    };
    let mut preview = Preview {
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
    let Some(place) = Place::read(to, visit.reader()) else {
        return Problem::no_time().show(&visit);
    };
    // A relative time must not move between the preview and the reset.
    if let Place::Time(ms) = place {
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
        Ok::<_, Error>(groups::preview(&targets, &current))
    };
    match steps.await {
        Ok(steps) => {
            preview.skipped = steps.iter().map(|step| step.skipped).sum();
            preview.repeated = steps.iter().map(|step| step.repeated).sum();
            preview.steps = steps;
            visit.show("reset.html", &preview)
        }
        Err(error) => {
            Problem::new(axum::http::StatusCode::BAD_GATEWAY, error.to_string()).show(&visit)
        }
    }
}

pub(super) async fn reset(Path(group): Path<String>, change: Change) -> Response {
    let (topic, visit) = (change.get("topic"), &change.visit);
    let Some(place) = Place::read(change.get("to"), visit.reader()) else {
        return Problem::no_time().show(visit);
    };
    let look = visit.cluster.look();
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
        let Some(address) = reachable(&route, &data.broker_name) else {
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
                Outcome::new(target, Ok::<_, Error>(offset.to_string()))
            })),
            Err(error) => results.push(Outcome::new(&data.broker_name, Err(error))),
        }
    }
    visit.cluster.changed(&group);
    change.results(&Results::new(
        "Reset offsets",
        &group,
        format!("/groups/{}", encoded(&group)),
        results,
    ))
}

/// Writes the offsets of a group that is offline.
async fn write(
    admin: &Admin,
    route: &TopicRouteData,
    broker: &str,
    group: &str,
    topic: &str,
    place: Place,
) -> Result<BTreeMap<MessageQueue, i64>, Error> {
    let mut only = route.clone();
    only.queue_datas.retain(|data| data.broker_name == broker);
    let targets = targets(admin, &only, topic, place).await?;
    for (queue, offset) in &targets {
        if let Some(address) = reachable(route, broker) {
            admin
                .update_consumer_offset(&address, group, topic, queue.queue_id, *offset)
                .await?;
        }
    }
    Ok(targets)
}
