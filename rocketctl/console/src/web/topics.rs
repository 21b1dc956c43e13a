//! The pages about topics.

use std::collections::BTreeMap;

use admin::{
    AdminClient, AdminError, BrokerTopicConfigDiff, SendResult, TopicChangeResultsByServer,
    TopicConfigPatch, publish_queues, route_brokers, select_broker_addr, send_to, unique_id,
};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use futures::future::join_all;
use protocol::body::{
    MessageQueue, PERM_READ, PERM_WRITE, QueueData, TopicConfig, TopicRouteData, TopicStatsTable,
};
use protocol::message::{property, push_property};
use serde::Serialize;

use super::mutation::{ChangeForm, ChangeResultsPage, TargetOutcome};
use super::request_context::{ConsolePageError, ConsoleRequestContext};
use super::{check_name, lite};
use crate::cache::{CacheReader, CachedAdminResponse, DETAIL_TTL, LIST_TTL};
use crate::pages::{TopicKind, topics};

/// The producer group of test messages.
pub(super) const PRODUCER: &str = "console_producer";
const DEFAULT_QUEUES: i32 = 8;
const MAX_QUEUES: i32 = 1024;

/// Fetches the statistics of a topic, by broker name. Cached responses are reused for `ttl`.
pub(super) async fn stats(
    cache: &CacheReader,
    route: &TopicRouteData,
    topic: &str,
    ttl: std::time::Duration,
) -> BTreeMap<String, CachedAdminResponse<TopicStatsTable>> {
    let requests = route.queue_datas.iter().map(async |data| {
        let response = match select_broker_addr(route, &data.broker_name) {
            Some(address) => cache.topic_stats(&address, topic, ttl).await,
            None => CachedAdminResponse::default(),
        };
        (data.broker_name.clone(), response)
    });
    join_all(requests).await.into_iter().collect()
}

/// Serves one page of the list of topics. The query parameter `kind` selects which kind of topics
/// is shown; the default is the normal topics.
pub(super) async fn list(visit: ConsoleRequestContext) -> Response {
    let cache = visit.cluster.reader();
    let (topic_list, cluster_info) = futures::join!(cache.topics(), cache.cluster_info());
    let all_names = match topic_list.require() {
        Ok(names) => names,
        Err(why) => return ConsolePageError::offline(why).show(&visit),
    };

    let selected_kind = match visit.get("kind") {
        "retry" => "retry",
        "deadLetters" => "deadLetters",
        "system" => "system",
        _ => "normal",
    };

    // Brokers create one topic with the name of their cluster, and one with their own name. These
    // count as system topics.
    let is_named_after_cluster_or_broker = |name: &String| {
        cluster_info.value.as_ref().is_some_and(|info| {
            info.cluster_addr_table.contains_key(name) || info.broker_addr_table.contains_key(name)
        })
    };

    // List only the topics of the selected kind.
    let has_selected_kind = |name: &&String| {
        let topic_kind = match TopicKind::of(name) {
            TopicKind::Normal if is_named_after_cluster_or_broker(name) => "system",
            TopicKind::Normal => "normal",
            TopicKind::Retry => "retry",
            TopicKind::DeadLetters => "deadLetters",
            TopicKind::System => "system",
        };
        topic_kind == selected_kind
    };
    let paged = visit.paginate(all_names.iter().filter(has_selected_kind).cloned());

    let rows = paged.names.iter().map(|name| topic_row(&cache, name));
    let page = topics::TopicListPage {
        topics: join_all(rows).await,
        kind: selected_kind,
        paged,
    };
    visit.show("topics.html", &page)
}

/// Builds a topic's row in the topic list. The row's figures are unknown if the topic's route is
/// not available.
async fn topic_row(cache: &CacheReader, name: &str) -> topics::TopicRow {
    let route_response = cache.route(name).await.value;
    let mut row = topics::TopicRow {
        name: name.to_owned(),
        kind: TopicKind::of(name),
        queues: None,
        sums: topics::TopicTotals::default(),
    };

    if let Some(Some(route)) = route_response.as_deref() {
        let stats = stats(cache, route, name, LIST_TTL).await;
        let brokers = || route.queue_datas.iter();
        let queues = brokers().map(|data| usize::try_from(data.write_queue_nums).unwrap_or(0));
        row.queues = Some(queues.sum());
        row.sums = topics::sums(brokers().map(|data| &data.broker_name), &stats);
    }
    row
}

/// Returns the route of a topic, or an error page that explains why there is none.
pub(super) async fn route(
    cache: &CacheReader,
    topic: &str,
) -> Result<TopicRouteData, ConsolePageError> {
    check_name(topic)?;
    let response = cache.route(topic).await;
    let route = response.require().map_err(ConsolePageError::offline)?;
    Option::clone(&route)
        .ok_or_else(|| ConsolePageError::not_found(format!("No broker has the topic {topic}.")))
}

/// Builds the row of one broker on a topic's page.
async fn broker_row(
    cache: &CacheReader,
    route: &TopicRouteData,
    topic: &str,
    data: &QueueData,
) -> topics::TopicBrokerRow {
    let address = select_broker_addr(route, &data.broker_name);
    let config = match &address {
        Some(address) => cache.topic_config(address, topic).await.value,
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
}

/// Returns the lag of a consumer group in each of its queues on these brokers.
async fn lag_by_queue(
    cache: &CacheReader,
    brokers: &[topics::TopicBrokerRow],
    group: &str,
) -> BTreeMap<MessageQueue, i64> {
    let addresses = brokers.iter().filter_map(|broker| broker.address.as_ref());
    let requests = addresses.map(|address| cache.progress(address, group, DETAIL_TTL));
    let responses = join_all(requests).await;

    let mut lags = BTreeMap::new();
    for progress in responses
        .iter()
        .filter_map(|response| response.value.as_ref())
    {
        for (queue, offsets) in progress.stats.offset_table.iter() {
            lags.insert(queue.clone(), offsets.lag());
        }
    }
    lags
}

/// Collects the data of a topic's page: its brokers, its queues, and the groups that consume it.
async fn detail_page(
    visit: &ConsoleRequestContext,
    cache: &CacheReader,
    name: &str,
) -> Result<topics::TopicDetailPage, ConsolePageError> {
    let route = route(cache, name).await?;
    let broker_rows = route
        .queue_datas
        .iter()
        .map(|data| broker_row(cache, &route, name, data));
    let (stats, brokers, (mut groups, knows_all_groups)) = futures::join!(
        stats(cache, &route, name, DETAIL_TTL),
        join_all(broker_rows),
        cache.groups_of(name)
    );

    // The table of queues shows the lag of one consumer group: the group in the query parameter
    // `group`, or else the first group.
    let selected_group = match visit.get("group") {
        "" => groups.first().cloned(),
        selected => groups.get(selected).cloned(),
    };
    let lags = match &selected_group {
        Some(selected_group) => lag_by_queue(cache, &brokers, selected_group).await,
        None => BTreeMap::new(),
    };
    let queues = topics::queue_rows(&stats, &lags);

    // If this topic is the parent of lite topics, also list the groups that consume those lite
    // topics.
    let lite = lite::parent(cache, name, &brokers, visit.get("lite")).await;
    groups.extend(lite.iter().flat_map(|lite| lite.groups.clone()));

    let kind = TopicKind::of(name);
    Ok(topics::TopicDetailPage {
        name: name.to_owned(),
        kind,
        sums: topics::sums(
            route.queue_datas.iter().map(|data| &data.broker_name),
            &stats,
        ),
        hot: topics::hot_queue(&queues),
        brokers,
        queues,
        groups: groups.into_iter().collect(),
        knows_all_groups,
        group: selected_group,
        sendable: kind == TopicKind::Normal,
        lite,
    })
}

pub(super) async fn detail(Path(name): Path<String>, visit: ConsoleRequestContext) -> Response {
    match detail_page(&visit, &visit.cluster.reader(), &name).await {
        Ok(page) => visit.show("topic.html", &page),
        Err(problem) => problem.show(&visit),
    }
}

/// The page that shows what deleting a topic would destroy.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DeleteTopicPreview {
    #[serde(flatten)]
    topic: topics::TopicDetailPage,
    /// The number of messages that each group has not consumed yet; `None` if it is unknown.
    unconsumed: Vec<(String, Option<i64>)>,
}

/// Serves the confirmation page for deleting a topic. For each consumer group of the topic, the
/// page shows the number of messages that the group has not consumed yet.
pub(super) async fn preview_delete(
    Path(name): Path<String>,
    visit: ConsoleRequestContext,
) -> Response {
    let cache = visit.cluster.reader();
    let topic = match detail_page(&visit, &cache, &name).await {
        Ok(topic) => topic,
        Err(problem) => return problem.show(&visit),
    };

    let group_lags = topic.groups.iter().map(async |group| {
        let lag = lag_in_topic(&cache, &topic.brokers, group, &name).await;
        (group.clone(), lag)
    });
    let unconsumed = join_all(group_lags).await;

    visit.show("delete.html", &DeleteTopicPreview { topic, unconsumed })
}

/// Returns the lag of `group` in `topic`, summed over `brokers`. Returns `None` if a broker has not
/// responded.
async fn lag_in_topic(
    cache: &CacheReader,
    brokers: &[topics::TopicBrokerRow],
    group: &str,
    topic: &str,
) -> Option<i64> {
    let addresses = brokers.iter().filter_map(|broker| broker.address.as_ref());
    let requests = addresses.map(|address| cache.progress(address, group, DETAIL_TTL));

    let mut lag = 0;
    for response in join_all(requests).await {
        for (queue, offsets) in response.value.as_ref()?.stats.offset_table.iter() {
            if queue.topic == topic {
                lag += offsets.lag();
            }
        }
    }
    Some(lag)
}

/// Deletes a topic from all masters and name servers, if the user has typed its name to confirm.
pub(super) async fn delete(Path(name): Path<String>, change: ChangeForm) -> Response {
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

    change.results(&ChangeResultsPage::new(
        "Delete topic",
        &name,
        "/topics".to_owned(),
        results,
    ))
}

/// Returns a patch with the topic settings that are filled in on the form. An empty field leaves
/// its setting unchanged. Fails if the number of queues is invalid.
fn patch_from_form(change: &ChangeForm) -> Result<TopicConfigPatch, ConsolePageError> {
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

/// Returns the changes that the form would make on `masters`. Reads the current topic settings
/// directly from the masters, because the cache may be stale.
async fn plan(
    change: &ChangeForm,
    name: &str,
    masters: &BTreeMap<String, String>,
) -> Result<Vec<BrokerTopicConfigDiff>, ConsolePageError> {
    let patch = patch_from_form(change)?;
    let addresses = Vec::from_iter(masters.values().cloned());
    let default_config = TopicConfig::new(name, DEFAULT_QUEUES, PERM_READ | PERM_WRITE);
    let admin = change.context.cluster.admin();
    let diffs = admin
        .plan_topic_patch(&addresses, &default_config, &patch)
        .await;
    diffs.map_err(ConsolePageError::bad_gateway)
}

/// Applies planned changes to a topic, and responds with the outcome on each server.
async fn apply(
    change: &ChangeForm,
    title: &'static str,
    name: &str,
    masters: BTreeMap<String, String>,
    changes: &[BrokerTopicConfigDiff],
) -> Response {
    let admin = change.context.cluster.admin();
    let report = admin.apply_topic_changes(changes).await;
    change.context.cluster.invalidate(name);
    change.results(&ChangeResultsPage::new(
        title,
        name,
        format!("/topics/{}", encoded(name)),
        outcomes(masters.into_keys().collect(), report),
    ))
}

/// Creates a topic on all masters. Fails if any of them has the topic already.
pub(super) async fn create(change: ChangeForm) -> Response {
    let name = change.get("name");
    if let Err(problem) = check_name(name) {
        return problem.show(&change.context);
    }

    let masters = match change.reader().masters().await {
        Ok(masters) => BTreeMap::from_iter(masters),
        Err(why) => return ConsolePageError::offline(why).show(&change.context),
    };

    let problem = match plan(&change, name, &masters).await {
        // Refuse an existing topic, because creating it again would silently change its settings.
        Ok(changes) if changes.iter().any(|c| c.before.is_some()) => ConsolePageError::new(
            StatusCode::CONFLICT,
            format!("The topic {name} exists already."),
        ),
        Ok(changes) => return apply(&change, "Create topic", name, masters, &changes).await,
        Err(problem) => problem,
    };
    problem.show(&change.context)
}

/// Changes the settings of a topic on the brokers that have it. A change that hides messages from
/// consumers must be confirmed with the form's `hide` field.
pub(super) async fn change(Path(name): Path<String>, change: ChangeForm) -> Response {
    let masters = match route(&change.reader(), &name).await {
        Ok(route) => route_brokers(&route),
        Err(problem) => return problem.show(&change.context),
    };

    let is_unconfirmed_hiding =
        |c: &BrokerTopicConfigDiff| c.hiding_reason().is_some() && change.get("hide").is_empty();
    let problem = match plan(&change, &name, &masters).await {
        Ok(changes) if changes.iter().any(|c| c.before.is_none()) => {
            ConsolePageError::not_found(format!("A broker no longer has the topic {name}."))
        }
        Ok(changes) if changes.iter().any(is_unconfirmed_hiding) => ConsolePageError::bad_request(
            "Consumers could no longer read this topic. Confirm that in the form.",
        ),
        Ok(changes) => return apply(&change, "Change topic", &name, masters, &changes).await,
        Err(problem) => problem,
    };
    problem.show(&change.context)
}

/// The reason why sending or resending a message has failed.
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

/// Sends the test message that the form describes to the topic `topic`, and shows the outcome.
pub(super) async fn send(Path(topic): Path<String>, form: ChangeForm) -> Response {
    let cache = form.reader();
    let route = match route(&cache, &topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&form.context),
    };

    let queues = publish_queues(&route, &topic);
    let now_ms = u64::try_from(crate::cache::now_ms()).unwrap_or(0);
    let admin = form.context.cluster.admin();

    let (queue, address) = match choose_queue(admin, &queues, form.get("lite"), now_ms).await {
        Ok(destination) => destination,
        Err(why) => return ConsolePageError::bad_request(why.to_string()).show(&form.context),
    };

    let properties = message_properties(&form, now_ms);
    let body = form.get("body").as_bytes();
    let response = send_to(admin, PRODUCER, queue, address, &properties, body).await;

    // Link to the new message, or back to the topic if the request has failed.
    let link = match &response {
        Ok(sent) => format!(
            "/messages/{}/{}/{}/{}",
            encoded(&topic),
            encoded(&queue.broker_name),
            sent.header.queue_id,
            sent.header.queue_offset
        ),
        Err(_) => format!("/topics/{}", encoded(&topic)),
    };

    // The broker's response is a success only if its status acknowledges the message.
    let result = response.map_err(ConsoleSendError::from).and_then(|sent| {
        let detail = format!("{}, offset {}", sent.status, sent.header.queue_offset);
        send_outcome(&sent, detail)
    });
    let target = format!("{} {}", queue.broker_name, queue.queue_id);
    form.results(&ChangeResultsPage::new(
        "Send message",
        &topic,
        link,
        vec![TargetOutcome::new(target, result)],
    ))
}

/// Chooses the queue for a test message from `queues`, which are paired with their masters'
/// addresses. Unless `lite_topic` is empty, the message must go to that lite topic's queue.
/// Otherwise the clock picks an arbitrary queue.
async fn choose_queue<'a>(
    admin: &AdminClient,
    queues: &'a [(MessageQueue, String)],
    lite_topic: &str,
    now_ms: u64,
) -> Result<&'a (MessageQueue, String), ConsoleSendError> {
    if lite_topic.is_empty() {
        let index = usize::try_from(now_ms).unwrap_or(0) % queues.len().max(1);
        return queues.get(index).ok_or(ConsoleSendError::NoWritableQueue);
    }

    let destination = admin.lite_topic_queue(queues, lite_topic).await?;
    destination.ok_or_else(|| ConsoleSendError::LiteTopicNotWritable(lite_topic.to_owned()))
}

/// Encodes the properties of the test message that the form describes.
fn message_properties(change: &ChangeForm, now_ms: u64) -> Vec<u8> {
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

    let message_id = unique_id(now_ms);
    push_property(&mut properties, property::UNIQ_KEY, message_id.as_bytes());
    push_property(&mut properties, property::WAIT, b"true");
    properties
}

/// Returns `detail` as a success if the broker has acknowledged the message, and as an error
/// otherwise.
pub(super) fn send_outcome(sent: &SendResult, detail: String) -> Result<String, ConsoleSendError> {
    if sent.is_acknowledged() {
        Ok(detail)
    } else {
        Err(ConsoleSendError::NotAcknowledged { detail })
    }
}

/// Percent-encodes a name for use as a segment of a URL path.
pub(super) fn encoded(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes())
        .collect::<String>()
        .replace('+', "%20")
}

/// Lists the outcome of a topic change on each of `brokers`, and then on the name servers.
/// `brokers` must be in the order of the report's `broker_results`.
fn outcomes<T>(brokers: Vec<String>, report: TopicChangeResultsByServer<T>) -> Vec<TargetOutcome> {
    let name_servers = report
        .name_server_result
        .map(|result| ("name servers".to_owned(), result.map(drop)));
    brokers
        .into_iter()
        .zip(report.broker_results)
        .chain(name_servers)
        .map(|(server, result)| TargetOutcome::new(server, result.map(|()| String::new())))
        .collect()
}
