//! The pages about topics.

use std::collections::{BTreeMap, BTreeSet};

use admin::{
    AdminError, BrokerTopicConfigDiff, SendResult, TopicChangeResultsByServer, TopicConfigPatch,
    publish_queues, route_brokers, select_broker_addr, send_to, unique_id,
};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use futures::future::join_all;
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig, TopicRouteData, TopicStatsTable};
use protocol::message::{property, push_property};
use serde::Serialize;

use super::mutation::{ClusterChangeFormRequest, ClusterChangeResultsPage, PerTargetChangeOutcome};
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use super::{check_name, lite};
use crate::cache::{AdminResponseCacheReader, CachedAdminResponse, DETAIL_TTL, LIST_TTL};
use crate::pages::{TopicKind, topics};

/// The producer group of test messages.
pub(super) const PRODUCER: &str = "console_producer";
const DEFAULT_QUEUES: i32 = 8;
const MAX_QUEUES: i32 = 1024;

/// The statistics of a topic, by broker name.
pub(super) async fn stats(
    cache: &AdminResponseCacheReader,
    route: &TopicRouteData,
    topic: &str,
    fresh: std::time::Duration,
) -> BTreeMap<String, CachedAdminResponse<TopicStatsTable>> {
    let asked = route.queue_datas.iter().map(async |data| {
        let known = match select_broker_addr(route, &data.broker_name) {
            Some(address) => cache.topic_stats(&address, topic, fresh).await,
            None => CachedAdminResponse::default(),
        };
        (data.broker_name.clone(), known)
    });
    join_all(asked).await.into_iter().collect()
}

pub(super) async fn list(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let (known, table) = futures::join!(cache.topics(), cache.cluster_info());
    let names = match known.require() {
        Ok(names) => names,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };
    let kind = match visit.get("kind") {
        "retry" => "retry",
        "deadLetters" => "deadLetters",
        "system" => "system",
        _ => "normal",
    };
    // Each cluster and each broker has a topic with its name.
    let of_brokers = |name: &String| {
        table.value.as_ref().is_some_and(|table| {
            table.cluster_addr_table.contains_key(name)
                || table.broker_addr_table.contains_key(name)
        })
    };
    let is_wanted = |name: &&String| {
        let of_name = match TopicKind::of(name) {
            TopicKind::Normal if of_brokers(name) => "system",
            TopicKind::Normal => "normal",
            TopicKind::Retry => "retry",
            TopicKind::DeadLetters => "deadLetters",
            TopicKind::System => "system",
        };
        of_name == kind
    };
    let names = names.iter().filter(is_wanted).cloned();
    let paged = visit.paginate(names);
    let rows = paged.names.iter().map(async |name| {
        let route = cache.route(name).await.value;
        let mut row = topics::TopicRow {
            name: name.clone(),
            kind: TopicKind::of(name),
            queues: None,
            sums: topics::TopicTotals::default(),
        };
        if let Some(Some(route)) = route.as_deref() {
            let stats = stats(&cache, route, name, LIST_TTL).await;
            let brokers = || route.queue_datas.iter();
            let queues = brokers().map(|data| usize::try_from(data.write_queue_nums).unwrap_or(0));
            row.queues = Some(queues.sum());
            row.sums = topics::sums(brokers().map(|data| &data.broker_name), &stats);
        }
        row
    });
    let page = topics::TopicListPage {
        topics: join_all(rows).await,
        kind,
        paged,
    };
    visit.show("topics.html", &page)
}

/// The route of a topic, or the page that says why there is none.
pub(super) async fn route(
    cache: &AdminResponseCacheReader,
    topic: &str,
) -> Result<TopicRouteData, ConsolePageError> {
    check_name(topic)?;
    let known = cache.route(topic).await;
    let route = known.require().map_err(ConsolePageError::offline)?;
    Option::clone(&route)
        .ok_or_else(|| ConsolePageError::not_found(format!("No broker has the topic {topic}.")))
}

async fn page(
    visit: &ConsoleRequestContext,
    cache: &AdminResponseCacheReader,
    name: &str,
) -> Result<topics::TopicDetailPage, ConsolePageError> {
    let route = route(cache, name).await?;
    let configs = join_all(route.queue_datas.iter().map(async |data| {
        let address = select_broker_addr(&route, &data.broker_name);
        let config = match &address {
            Some(address) => cache.topic_config(address, name).await.value,
            None => None,
        };
        topics::TopicBrokerRow {
            broker: data.broker_name.clone(),
            address,
            read_queues: data.read_queue_nums,
            write_queues: data.write_queue_nums,
            perm: admin::perm_text(data.perm),
            config: config.and_then(|config| (*config).clone()),
        }
    }));
    let (stats, configs, (groups, knows_all_groups)) = futures::join!(
        stats(cache, &route, name, DETAIL_TTL),
        configs,
        cache.groups_of(name)
    );
    let group = match visit.get("group") {
        "" => groups.first().cloned(),
        chosen => groups.get(chosen).cloned(),
    };
    let mut behind = BTreeMap::new();
    if let Some(group) = &group {
        let addresses = configs.iter().filter_map(|config| config.address.as_ref());
        let asked = addresses.map(|address| cache.progress(address, group, DETAIL_TTL));
        for progress in join_all(asked)
            .await
            .iter()
            .filter_map(|known| known.value.as_ref())
        {
            let offsets = progress.stats.offset_table.iter();
            behind.extend(offsets.map(|(queue, o)| (queue.clone(), o.lag())));
        }
    }
    let queues = topics::queues(&stats, &behind);
    let kind = TopicKind::of(name);
    let lite = lite::parent(cache, name, &configs, visit.get("lite")).await;
    let bound = lite.iter().flat_map(|lite| lite.groups.clone());
    let groups = BTreeSet::from_iter(groups.into_iter().chain(bound));
    Ok(topics::TopicDetailPage {
        name: name.to_owned(),
        kind,
        sums: topics::sums(
            route.queue_datas.iter().map(|data| &data.broker_name),
            &stats,
        ),
        hot: topics::hot(&queues),
        brokers: configs,
        queues,
        groups: groups.into_iter().collect(),
        knows_all_groups,
        group,
        sendable: kind == TopicKind::Normal,
        lite,
    })
}

pub(super) async fn detail(Path(name): Path<String>, visit: ConsoleRequestContext) -> Response {
    match page(&visit, &visit.cluster.reader(), &name).await {
        Ok(page) => visit.show("topic.html", &page),
        Err(problem) => problem.show(&visit),
    }
}

/// What a deletion destroys.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeleteTopicPreview {
    #[serde(flatten)]
    topic: topics::TopicDetailPage,
    /// Messages that some group has not consumed yet, by group.
    unconsumed: Vec<(String, Option<i64>)>,
}

pub(super) async fn preview_delete(
    Path(name): Path<String>,
    visit: ConsoleRequestContext,
) -> Response {
    let cache = visit.cluster.reader();
    let topic = match page(&visit, &cache, &name).await {
        Ok(topic) => topic,
        Err(problem) => return problem.show(&visit),
    };
    let unconsumed = topic.groups.iter().map(async |group| {
        let addresses = topic
            .brokers
            .iter()
            .filter_map(|broker| broker.address.as_ref());
        let known =
            join_all(addresses.map(|address| cache.progress(address, group, DETAIL_TTL))).await;
        let behind = known.iter().map(|known| {
            let offsets = known.value.as_ref()?.stats.offset_table.iter();
            let of_topic = offsets.filter(|(queue, _)| queue.topic == name);
            Some(of_topic.map(|(_, o)| o.lag()).sum::<i64>())
        });
        (group.clone(), behind.sum())
    });
    let unconsumed = join_all(unconsumed).await;
    visit.show("delete.html", &DeleteTopicPreview { topic, unconsumed })
}

pub(super) async fn delete(Path(name): Path<String>, change: ClusterChangeFormRequest) -> Response {
    if change.get("name") != name {
        return ConsolePageError::bad_request("Type the name of the topic to delete it.")
            .show(&change.context);
    }
    let cache = change.reader();
    let admin = change.context.cluster.admin();
    let masters = match cache.masters().await {
        Ok(masters) => masters,
        Err(why) => return ConsolePageError::offline(why).show(&change.context),
    };
    if let Err(error) = admin.require_topic_masters(&name, None).await {
        return ConsolePageError::bad_gateway(error).show(&change.context);
    }
    let (brokers, addresses): (Vec<_>, Vec<_>) = masters.into_iter().unzip();
    let results = outcomes(brokers, admin.delete_topic(&addresses, &name, None).await);
    change.context.cluster.invalidate(&name);
    change.results(&ClusterChangeResultsPage::new(
        "Delete topic",
        &name,
        "/topics".to_owned(),
        results,
    ))
}

/// The settings that are filled in.
fn settings(change: &ClusterChangeFormRequest) -> Result<TopicConfigPatch, ConsolePageError> {
    let queues = change
        .number::<i32>("queues")
        .filter(|queues| (1..=MAX_QUEUES).contains(queues));
    if queues.is_none() && !change.get("queues").is_empty() {
        return Err(ConsolePageError::bad_request(format!(
            "A topic has 1 to {MAX_QUEUES} queues on each broker."
        )));
    }
    let mut patch = TopicConfigPatch {
        read_queues: queues,
        write_queues: queues,
        never_shrinks_read_queues: true,
        perm: match change.get("perm") {
            "r" => Some(PERM_READ),
            "w" => Some(PERM_WRITE),
            "rw" => Some(PERM_READ | PERM_WRITE),
            _ => None,
        },
        ..TopicConfigPatch::default()
    };
    if let kind @ ("FIFO" | "DELAY" | "TRANSACTION" | "LITE") = change.get("type") {
        patch.attributes = BTreeMap::from([("message.type".to_owned(), kind.to_owned())]);
    }
    Ok(patch)
}

/// What a form would do on these brokers. They are asked, because the cache may be outdated.
async fn plan(
    change: &ClusterChangeFormRequest,
    name: &str,
    masters: &BTreeMap<String, String>,
) -> Result<Vec<BrokerTopicConfigDiff>, ConsolePageError> {
    let patch = settings(change)?;
    let addresses = Vec::from_iter(masters.values().cloned());
    let default = TopicConfig::new(name, DEFAULT_QUEUES, PERM_READ | PERM_WRITE);
    let admin = change.context.cluster.admin();
    let planned = admin.plan_topic_patch(&addresses, &default, &patch).await;
    planned.map_err(ConsolePageError::bad_gateway)
}

async fn apply(
    change: &ClusterChangeFormRequest,
    title: &'static str,
    name: &str,
    masters: BTreeMap<String, String>,
    changes: &[BrokerTopicConfigDiff],
) -> Response {
    let admin = change.context.cluster.admin();
    let report = admin.apply_topic_changes(changes).await;
    change.context.cluster.invalidate(name);
    change.results(&ClusterChangeResultsPage::new(
        title,
        name,
        format!("/topics/{}", encoded(name)),
        outcomes(masters.into_keys().collect(), report),
    ))
}

pub(super) async fn create(change: ClusterChangeFormRequest) -> Response {
    let name = change.get("name");
    if let Err(problem) = check_name(name) {
        return problem.show(&change.context);
    }
    let masters = match change.reader().masters().await {
        Ok(masters) => BTreeMap::from_iter(masters),
        Err(why) => return ConsolePageError::offline(why).show(&change.context),
    };
    let problem = match plan(&change, name, &masters).await {
        // Creating a topic again would change its settings unasked.
        Ok(changes) if changes.iter().any(|c| c.before.is_some()) => ConsolePageError::new(
            StatusCode::CONFLICT,
            format!("The topic {name} exists already."),
        ),
        Ok(changes) => return apply(&change, "Create topic", name, masters, &changes).await,
        Err(problem) => problem,
    };
    problem.show(&change.context)
}

pub(super) async fn change(Path(name): Path<String>, change: ClusterChangeFormRequest) -> Response {
    let masters = match route(&change.reader(), &name).await {
        Ok(route) => route_brokers(&route),
        Err(problem) => return problem.show(&change.context),
    };
    let is_refused =
        |c: &BrokerTopicConfigDiff| c.hiding_reason().is_some() && change.get("hide").is_empty();
    let problem = match plan(&change, &name, &masters).await {
        Ok(changes) if changes.iter().any(|c| c.before.is_none()) => {
            ConsolePageError::not_found(format!("A broker no longer has the topic {name}."))
        }
        Ok(changes) if changes.iter().any(is_refused) => ConsolePageError::bad_request(
            "Consumers could no longer read this topic. Confirm that in the form.",
        ),
        Ok(changes) => return apply(&change, "Change topic", &name, masters, &changes).await,
        Err(problem) => problem,
    };
    problem.show(&change.context)
}

/// Why a message was not sent, or not sent again.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConsoleSendError {
    #[error("No master has a writable queue for this topic.")]
    NoWritableQueue,
    #[error("The broker of the lite topic {0} takes no messages now.")]
    LiteTopicNotWritable(String),
    #[error("This is no place of a message.")]
    InvalidPlace,
    #[error(transparent)]
    Read(#[from] ConsolePageError),
    #[error(transparent)]
    Request(#[from] AdminError),
    #[error("{detail}")]
    NotAcknowledged { detail: String },
}

pub(super) async fn send(Path(name): Path<String>, change: ClusterChangeFormRequest) -> Response {
    let cache = change.reader();
    let route = match route(&cache, &name).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&change.context),
    };
    let queues = publish_queues(&route, &name);
    let now = u64::try_from(crate::cache::now_ms()).unwrap_or(0);
    let chosen = match change.get("lite") {
        "" => queues
            .get(usize::try_from(now).unwrap_or(0) % queues.len().max(1))
            .ok_or(ConsoleSendError::NoWritableQueue),
        name => change
            .context
            .cluster
            .admin()
            .lite_topic_queue(&queues, name)
            .await
            .map_err(ConsoleSendError::from)
            .and_then(|queue| {
                queue.ok_or_else(|| ConsoleSendError::LiteTopicNotWritable(name.to_owned()))
            }),
    };
    let (queue, address) = match chosen {
        Ok(chosen) => chosen,
        Err(why) => return ConsolePageError::bad_request(why.to_string()).show(&change.context),
    };
    let mut properties = Vec::new();
    for (name, value) in [
        (property::TAGS, change.get("tag")),
        (property::KEYS, change.get("keys")),
        (protocol::lite::LITE_TOPIC_PROPERTY, change.get("lite")),
    ] {
        if !value.is_empty() {
            push_property(&mut properties, name, value.as_bytes());
        }
    }
    push_property(
        &mut properties,
        property::UNIQ_KEY,
        unique_id(now).as_bytes(),
    );
    push_property(&mut properties, property::WAIT, b"true");
    let body = change.get("body").as_bytes();
    let sent = send_to(
        change.context.cluster.admin(),
        PRODUCER,
        queue,
        address,
        &properties,
        body,
    )
    .await;
    let mut back = format!("/topics/{}", encoded(&name));
    if let Ok(sent) = &sent {
        back = format!(
            "/messages/{}/{}/{}/{}",
            encoded(&name),
            encoded(&queue.broker_name),
            sent.header.queue_id,
            sent.header.queue_offset
        );
    }
    let result = sent.map_err(ConsoleSendError::from).and_then(|sent| {
        let detail = format!("{}, offset {}", sent.status, sent.header.queue_offset);
        send_outcome(&sent, detail)
    });
    let target = format!("{} {}", queue.broker_name, queue.queue_id);
    change.results(&ClusterChangeResultsPage::new(
        "Send message",
        &name,
        back,
        vec![PerTargetChangeOutcome::new(target, result)],
    ))
}

/// A send that is not acknowledged is shown as a failure.
pub(super) fn send_outcome(sent: &SendResult, detail: String) -> Result<String, ConsoleSendError> {
    if sent.is_acknowledged() {
        Ok(detail)
    } else {
        Err(ConsoleSendError::NotAcknowledged { detail })
    }
}

/// A name as a part of an address.
pub(super) fn encoded(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes())
        .collect::<String>()
        .replace('+', "%20")
}

fn outcomes<T>(
    brokers: Vec<String>,
    report: TopicChangeResultsByServer<T>,
) -> Vec<PerTargetChangeOutcome> {
    let name_servers = report
        .name_server_result
        .map(|result| ("name servers".to_owned(), result.map(drop)));
    brokers
        .into_iter()
        .zip(report.broker_results)
        .chain(name_servers)
        .map(|(server, result)| PerTargetChangeOutcome::new(server, result.map(|()| String::new())))
        .collect()
}
