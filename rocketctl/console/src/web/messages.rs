//! The pages about messages.

use std::collections::BTreeMap;
use std::convert::Infallible;

use admin::{
    MAX_CONTENT, MessageExt, MessageKeyKind, MessageKeyQuery, MessageSearchCriteria,
    RunningMessageSearch, select_broker_addr,
};
use axum::body::Body;
use axum::extract::Path;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use futures::future;
use futures::stream::{self, StreamExt};
use protocol::body::{MessageQueue, TopicRouteData};
use protocol::constants::DLQ_GROUP_TOPIC_PREFIX;
use protocol::trace::{TRACE_TOPIC, TraceRecord, TraceType};
use serde::Serialize;

use super::mutation::ClusterChangeFormRequest;
use super::request_context::{ConsolePageError, ConsoleRequestContext, internal_error};
use super::topics::route;
use crate::cache::{AdminResponseCacheReader, ClusterUnavailable, SEARCHES};
use crate::pages::messages::{
    self, LIMITS, MAX_DISPLAY_BYTES, MessageSearchResults, STREAMING_LIMITS,
};

/// Fields of the form that a kept search has. A relative time such as -1h stays relative.
const SEARCH_FIELDS: [&str; 6] = ["topic", "id", "tag", "text", "from", "to"];
/// Longest name of a kept search, in characters.
const MAX_NAME: usize = 64;
/// Most trace messages that the page of a message reads, and most records that it shows.
const MAX_TRACE_MESSAGES: i32 = 64;
const MAX_TRACE_RECORDS: usize = 256;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct MessageSearchPage {
    topic: String,
    /// Whether something was searched for.
    done: bool,
    /// Whether the messages are sent as they are found.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    streams: bool,
    /// Searches that somebody has kept: names, and the parameters of this page.
    kept: BTreeMap<String, String>,
    #[serde(flatten)]
    found: MessageSearchResults,
}

/// Reads the newest messages as the parameters of the page say.
pub(super) async fn find(
    visit: &ConsoleRequestContext,
    route: &TopicRouteData,
    topic: &str,
) -> Result<MessageSearchResults, ConsolePageError> {
    let wanted = search_criteria(visit)?;
    let admin = visit.cluster.admin();
    let search =
        RunningMessageSearch::begin(admin, route, topic, wanted, LIMITS, messages::row).await;
    Ok(search.finish(admin).await)
}

fn search_criteria(
    visit: &ConsoleRequestContext,
) -> Result<MessageSearchCriteria, ConsolePageError> {
    let time = |name: &str, otherwise: i64| match visit.get(name) {
        "" => Ok(otherwise),
        text => visit
            .locale()
            .parse(text)
            .ok_or_else(ConsolePageError::no_time),
    };
    Ok(MessageSearchCriteria {
        tag: visit.get("tag").to_owned(),
        body_or_property_text: visit.get("text").to_owned(),
        from_ms: time("from", 0)?,
        to_ms: visit
            .number("before")
            .map_or_else(|| time("to", i64::MAX), Ok)?,
        already_read_count_at_to_ms: visit.number("skip").unwrap_or(0),
    })
}

pub(super) async fn search(visit: ConsoleRequestContext) -> Response {
    let topic = visit.get("topic").to_owned();
    let kept = visit.cluster.reader().saved_searches().await.value;
    let kept = kept.map(|kept| BTreeMap::clone(&kept)).unwrap_or_default();
    if topic.is_empty() {
        let page = MessageSearchPage {
            kept,
            ..MessageSearchPage::default()
        };
        return visit.show("messages.html", &page);
    }
    let route = match route(&visit.cluster.reader(), &topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&visit),
    };
    let found = match visit.get("id") {
        "" if !visit.is_json() => {
            return match search_criteria(&visit) {
                Ok(wanted) => {
                    let page = MessageSearchPage {
                        streams: true,
                        done: true,
                        topic,
                        kept,
                        found: MessageSearchResults::default(),
                    };
                    stream_results(visit, &route, page, wanted)
                }
                Err(problem) => problem.show(&visit),
            };
        }
        "" => find(&visit, &route, &topic).await,
        id => Ok(visit
            .cluster
            .admin()
            .look_up(&route, &topic, id, LIMITS.max_matches, messages::row)
            .await),
    };
    match found {
        Ok(found) => visit.show(
            "messages.html",
            &MessageSearchPage {
                topic,
                done: true,
                kept,
                found,
                streams: false,
            },
        ),
        Err(problem) => problem.show(&visit),
    }
}

/// Keeps the search of this page for all users under a name, or forgets the one with this name.
pub(super) async fn save_search(change: ClusterChangeFormRequest) -> Response {
    let name = change.get("name");
    if name.is_empty() || name.chars().count() > MAX_NAME || name.chars().any(char::is_control) {
        let why = "A name has 1 to 64 characters.";
        return ConsolePageError::bad_request(why).show(&change.context);
    }
    let admin = change.context.cluster.admin();
    let query: BTreeMap<_, _> = SEARCH_FIELDS
        .iter()
        .map(|field| (*field, change.get(field)))
        .filter(|(_, value)| !value.is_empty())
        .collect();
    let done = if query.contains_key("topic") {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&query)
            .finish();
        admin.put_kv(SEARCHES, name, &query).await
    } else {
        admin.delete_kv(SEARCHES, name).await
    };
    change.context.cluster.invalidate("");
    match done {
        Ok(()) => change.context.redirect(change.get("back")),
        Err(error) => ConsolePageError::offline(ClusterUnavailable::RequestFailed(error.into()))
            .show(&change.context),
    }
}

/// Sends the page while the search goes on: its beginning, then the messages as they are found with
/// the number of those that were read, and its end. When the browser stops loading, the search is
/// dropped.
fn stream_results(
    context: ConsoleRequestContext,
    route: &TopicRouteData,
    page: MessageSearchPage,
    criteria: MessageSearchCriteria,
) -> Response {
    let begin = match context.render("messages.html", &page) {
        Ok(text) => text.split(MORE).next().unwrap_or_default().to_owned(),
        Err(error) => return internal_error(&error),
    };
    let headers = context.headers();
    let running = StreamingMessageSearch {
        route: route.clone(),
        criteria,
        search: None,
        streamed_message_count: 0,
        page,
        context,
    };
    let parts = stream::unfold(Some(running), async |state| Some(state?.next().await));
    let parts = stream::once(future::ready(begin)).chain(parts);
    let body = Body::from_stream(parts.map(Ok::<_, Infallible>));
    (headers, body).into_response()
}

/// Where the messages go in the page.
const MORE: &str = "<!-- more -->";

/// A search whose page is being sent.
struct StreamingMessageSearch {
    context: ConsoleRequestContext,
    page: MessageSearchPage,
    route: TopicRouteData,
    criteria: MessageSearchCriteria,
    search: Option<RunningMessageSearch<messages::MessageRow>>,
    streamed_message_count: usize,
}

/// What was found since the last part of the page.
#[derive(Serialize)]
struct MessageSearchPageChunk<'a> {
    messages: &'a [messages::MessageRow],
    read: usize,
    ends: bool,
}

impl StreamingMessageSearch {
    /// The next part of the page, and the search if it goes on.
    async fn next(mut self) -> (String, Option<Self>) {
        let admin = self.context.cluster.admin();
        let ends = match &mut self.search {
            Some(search) => !search.advance(admin).await,
            None => {
                let wanted = self.criteria.clone();
                let begun = RunningMessageSearch::begin(
                    admin,
                    &self.route,
                    &self.page.topic,
                    wanted,
                    STREAMING_LIMITS,
                    messages::row,
                );
                self.search = Some(begun.await);
                false
            }
        };
        let found = self.search.as_ref().map(|search| &search.results);
        let messages = found.map_or(&[][..], |found| &found.messages);
        let news = MessageSearchPageChunk {
            messages: messages
                .get(self.streamed_message_count..)
                .unwrap_or_default(),
            read: found.map_or(0, |found| found.read),
            ends,
        };
        let mut part = self.context.render("found.html", &news);
        self.streamed_message_count = messages.len();
        if ends {
            self.page.found = self
                .search
                .take()
                .map(|search| search.results)
                .unwrap_or_default();
            let whole = self.context.render("messages.html", &self.page);
            part = part.and_then(|part| {
                let whole = whole?;
                Ok(part + whole.split(MORE).nth(1).unwrap_or_default())
            });
        }
        match part {
            Ok(part) => (part, (!ends).then_some(self)),
            Err(error) => {
                tracing::error!("a page cannot be shown to its end: {error:?}");
                (String::new(), None)
            }
        }
    }
}

type MessageDetailPathParams = Path<(String, String, i32, i64)>;

/// The message at a place in a queue.
pub(super) async fn read(
    visit: &ConsoleRequestContext,
    cache: &AdminResponseCacheReader,
    (topic, broker, queue, offset): &(String, String, i32, i64),
) -> Result<(TopicRouteData, MessageExt), ConsolePageError> {
    let route = route(cache, topic).await?;
    let message = visit.cluster.admin().message_at(&route, &MessageQueue::new(topic, broker, *queue), *offset).await.map_err(ConsolePageError::bad_gateway)?.ok_or_else(|| {
        ConsolePageError::not_found(
            "There is no such message. It may be deleted, as it was older than the retention time.",
        )
    })?;
    Ok((route, message))
}

/// See [`messages::MessageDetailPage::trace`]. `broker` is the address of the message's broker.
async fn trace(
    visit: &ConsoleRequestContext,
    cache: &AdminResponseCacheReader,
    broker: &str,
    id: &str,
) -> Option<Vec<TraceRecord>> {
    let config = cache.broker_config(broker).await.value;
    let named = config.as_ref().and_then(|all| all.get("msgTraceTopicName"));
    let topic = named.map_or(TRACE_TOPIC, String::as_str);
    let route = cache.route(topic).await.value?;
    let Some(route) = &*route else {
        return Some(Vec::new());
    };
    let query = MessageKeyQuery::new(topic, MessageKeyKind::Key, id, MAX_TRACE_MESSAGES);
    let mut records = Vec::new();
    for message in visit
        .cluster
        .admin()
        .query_topic(route, &query)
        .await
        .ok()?
    {
        for mut record in message.trace_records(id) {
            record.time_ms.get_or_insert(message.born_timestamp);
            records.push(record);
        }
        records.truncate(MAX_TRACE_RECORDS);
    }
    records.sort_by_key(|record| (record.time_ms, record.trace_type != TraceType::Pub));
    Some(records)
}

pub(super) async fn detail(
    Path(place): MessageDetailPathParams,
    visit: ConsoleRequestContext,
) -> Response {
    let cache = visit.cluster.reader();
    let (route, message) = match read(&visit, &cache, &place).await {
        Ok(found) => found,
        Err(problem) => return problem.show(&visit),
    };
    let broker = &place.1;
    let address = select_broker_addr(&route, broker).unwrap_or_default();
    let admin = visit.cluster.admin();
    let groups = admin.message_consumption(broker, &address, &message);
    let trace = trace(&visit, &cache, &address, message.unique_id());
    let (groups, trace) = future::join(groups, trace).await;
    let page = messages::MessageDetailPage {
        groups: groups.ok(),
        trace,
        dead_letter_of: message
            .topic
            .strip_prefix(DLQ_GROUP_TOPIC_PREFIX)
            .map(str::to_owned),
        row: messages::row(broker, &message),
        offset_id: message.msg_id.clone(),
        physical_offset: message.physical_offset,
        born_ms: message.born_timestamp,
        born_host: message.born_host.to_string(),
        store_host: message.store_host.to_string(),
        body: messages::body(&message, visit.get("form"), MAX_DISPLAY_BYTES),
        properties: message.properties,
    };
    visit.show("message.html", &page)
}

/// The whole body as a file.
pub(super) async fn content(
    Path(place): MessageDetailPathParams,
    visit: ConsoleRequestContext,
) -> Response {
    let message = match read(&visit, &visit.cluster.reader(), &place).await {
        Ok((_, message)) => message,
        Err(problem) => return problem.show(&visit),
    };
    let body = match message.content(MAX_CONTENT) {
        Ok(content) => content.into_owned(),
        // Whoever can read it gets it as it is.
        Err(_) => message.body.clone(),
    };
    let name = format!("attachment; filename=\"message-{}-{}\"", place.2, place.3);
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_DISPOSITION, name),
    ];
    (headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use admin::AdminClient;
    use axum::body::to_bytes;
    use axum::extract::FromRequestParts;
    use axum::http::Request;
    use remoting::{ClientConfig, RemotingClient};

    use super::super::request_context::Templates;
    use super::super::sign_in::ConsoleSessionStore;
    use super::super::{ConsoleAppState, ConsoleSettings};
    use super::*;
    use crate::cache::ClusterAdminResponseCache;
    use crate::pages::pending;

    async fn visit(address: &str) -> ConsoleRequestContext {
        let admin = AdminClient::new(RemotingClient::new(ClientConfig::default()), "");
        let app = Arc::new(ConsoleAppState {
            cluster: Arc::new(ClusterAdminResponseCache::new(admin)),
            settings: ConsoleSettings::default(),
            templates: Templates::new(),
            csrf_token: String::new(),
            is_loopback_only: true,
            sessions: ConsoleSessionStore::default(),
            proxy_users: super::super::proxy::AuthProxyUserCache::default(),
        });
        let request = Request::get(address).body(()).unwrap();
        let Ok(visit) =
            ConsoleRequestContext::from_request_parts(&mut request.into_parts().0, &app).await;
        visit
    }

    #[tokio::test]
    async fn what_is_not_known_is_not_called_absent() {
        let visit = visit("/waiting").await;
        let brokers = [
            ("b-0".to_owned(), Err(false)),
            ("b-1".to_owned(), Err(true)),
        ];
        let page = visit
            .render("waiting.html", &pending::page(&brokers))
            .unwrap();
        assert!(page.contains("No response from b-0."), "{page}");
        assert!(page.contains("Refused by b-1."), "{page}");
        assert!(
            !page.contains("None.") && !page.contains("no timers"),
            "{page}"
        );
        // Both sums, and the transactions of each broker.
        assert_eq!(page.matches(">?</span>").count(), 4, "{page}");
    }

    #[tokio::test]
    async fn a_page_that_is_sent_in_parts_is_whole() {
        let visit = visit("/messages?topic=orders").await;
        let wanted = search_criteria(&visit).unwrap_or_default();
        let route = TopicRouteData::default();
        let page = MessageSearchPage {
            streams: true,
            done: true,
            topic: "orders".to_owned(),
            ..MessageSearchPage::default()
        };
        let response = stream_results(visit, &route, page, wanted);
        let page = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let page = String::from_utf8(page.to_vec()).unwrap();

        let parts = [
            "<!doctype html>",
            concat!("RocketCluster <small>", env!("CARGO_PKG_VERSION")),
            "<tbody>",
            "0 messages were read so far.",
            r#"<tr class="sofar"></tr>"#,
            "</tbody>",
            "0 messages were read. There are no more.",
            "</html>",
        ];
        let places = parts.map(|part| {
            page.find(part)
                .unwrap_or_else(|| panic!("{part} is not in {page}"))
        });
        assert!(places.is_sorted(), "{page}");
    }
}
