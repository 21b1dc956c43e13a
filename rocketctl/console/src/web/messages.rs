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

use super::mutation::ChangeForm;
use super::request_context::{ConsolePageError, ConsoleRequestContext, internal_error};
use super::topics::route;
use crate::cache::{CacheReader, ClusterUnavailable, SEARCHES_NAMESPACE};
use crate::pages::messages::{
    self, LIMITS, MAX_DISPLAY_BYTES, MessageSearchResults, STREAMING_LIMITS,
};

/// The form fields that a saved search stores. A relative time such as `-1h` stays relative.
const SEARCH_FIELDS: [&str; 6] = ["topic", "id", "tag", "text", "from", "to"];
/// The maximum length of the name of a saved search, in characters.
const MAX_NAME: usize = 64;
/// The maximum number of trace messages that a message's page reads.
const MAX_TRACE_MESSAGES: i32 = 64;
/// The maximum number of trace records that a message's page shows.
const MAX_TRACE_RECORDS: usize = 256;

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct MessageSearchPage {
    topic: String,
    /// Whether a search was run, as opposed to showing only the empty form.
    done: bool,
    /// Whether the messages are streamed to the browser as they are found.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    streams: bool,
    /// The saved searches. Maps the name of each search to the query string that runs it on this
    /// page.
    kept: BTreeMap<String, String>,
    #[serde(flatten)]
    found: MessageSearchResults,
}

/// Finds the newest messages that match the query parameters of the request.
pub(super) async fn scan_topic(
    visit: &ConsoleRequestContext,
    route: &TopicRouteData,
    topic: &str,
) -> Result<MessageSearchResults, ConsolePageError> {
    let criteria = search_criteria(visit)?;
    let admin = visit.cluster.admin();
    let search =
        RunningMessageSearch::begin(admin, route, topic, criteria, LIMITS, messages::row).await;
    Ok(search.finish(admin).await)
}

/// Reads the search criteria from the query parameters. Fails if a time cannot be parsed.
fn search_criteria(
    visit: &ConsoleRequestContext,
) -> Result<MessageSearchCriteria, ConsolePageError> {
    let time_param = |name: &str, default_ms: i64| match visit.get(name) {
        "" => Ok(default_ms),
        text => visit
            .locale()
            .parse(text)
            .ok_or_else(ConsolePageError::invalid_time),
    };
    let from_ms = time_param("from", 0)?;

    // The link "Load older messages" continues a search by adding the parameters `before` and
    // `skip`. If `before` is present, it replaces the end of the time range.
    let to_ms = match visit.number("before") {
        Some(before_ms) => before_ms,
        None => time_param("to", i64::MAX)?,
    };

    Ok(MessageSearchCriteria {
        tag: visit.get("tag").to_owned(),
        body_or_property_text: visit.get("text").to_owned(),
        from_ms,
        to_ms,
        already_read_count_at_to_ms: visit.number("skip").unwrap_or(0),
    })
}

/// Serves the message search page.
///
/// The query parameters select what the page shows. Without `topic`, it shows only the search form.
/// With `topic` and `id`, it shows the messages with that message id or key. With `topic` but no
/// `id`, it scans the topic for messages that match the other parameters.
pub(super) async fn search(request: ConsoleRequestContext) -> Response {
    let topic = request.get("topic").to_owned();

    // The template lists the saved searches, which it calls `kept`.
    let saved_searches = request.cluster.reader().saved_searches().await.value;
    let mut page = MessageSearchPage {
        kept: saved_searches.as_deref().cloned().unwrap_or_default(),
        ..MessageSearchPage::default()
    };
    if topic.is_empty() {
        return request.show("messages.html", &page);
    }

    let route = match route(&request.cluster.reader(), &topic).await {
        Ok(route) => route,
        Err(problem) => return problem.show(&request),
    };

    // `done` tells the template that a search was made.
    page.topic = topic;
    page.done = true;

    let id_or_key = request.get("id");
    if !id_or_key.is_empty() {
        let admin = request.cluster.admin();
        page.found = admin
            .look_up(
                &route,
                &page.topic,
                id_or_key,
                LIMITS.max_matches,
                messages::row,
            )
            .await;
        return request.show("messages.html", &page);
    }

    // The scan may take a long time. A client that asks for JSON gets all results at once, when the
    // scan has ended.
    if request.is_json() {
        page.found = match scan_topic(&request, &route, &page.topic).await {
            Ok(results) => results,
            Err(problem) => return problem.show(&request),
        };
        return request.show("messages.html", &page);
    }

    // A browser gets the results as they are found.
    page.streams = true;
    match search_criteria(&request) {
        Ok(criteria) => stream_results(request, &route, page, criteria),
        Err(problem) => problem.show(&request),
    }
}

/// Saves the submitted search under the name given in the form. The saved search is visible to all
/// users. If the form has no topic, deletes the saved search with that name instead.
pub(super) async fn save_search(change: ChangeForm) -> Response {
    let name = change.get("name");
    if name.is_empty() || name.chars().count() > MAX_NAME || name.chars().any(char::is_control) {
        let why = "A name has 1 to 64 characters.";
        return ConsolePageError::bad_request(why).show(&change.context);
    }

    let admin = change.context.cluster.admin();
    let fields: BTreeMap<_, _> = SEARCH_FIELDS
        .iter()
        .map(|field| (*field, change.get(field)))
        .filter(|(_, value)| !value.is_empty())
        .collect();
    let result = if fields.contains_key("topic") {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&fields)
            .finish();
        admin.put_kv(SEARCHES_NAMESPACE, name, &query).await
    } else {
        admin.delete_kv(SEARCHES_NAMESPACE, name).await
    };
    change.context.cluster.invalidate("");

    match result {
        Ok(()) => change.context.redirect(change.get("back")),
        Err(error) => ConsolePageError::offline(ClusterUnavailable::RequestFailed(error.into()))
            .show(&change.context),
    }
}

/// Streams the page while the search runs.
///
/// The top of the page is sent first. Then the messages are sent as they are found, along with the
/// number of messages read so far. The rest of the page is sent last. The search is cancelled when
/// the browser stops loading.
fn stream_results(
    context: ConsoleRequestContext,
    route: &TopicRouteData,
    page: MessageSearchPage,
    criteria: MessageSearchCriteria,
) -> Response {
    // Render the page without results, and keep the part before the `MORE` marker.
    let page_top = match context.render("messages.html", &page) {
        Ok(text) => text.split(MORE).next().unwrap_or_default().to_owned(),
        Err(error) => return internal_error(&error),
    };
    let headers = context.headers();

    let search = StreamingMessageSearch {
        route: route.clone(),
        criteria,
        search: None,
        streamed_message_count: 0,
        page,
        context,
    };

    // The state of the stream is the running search. It becomes `None` once the search has produced
    // its last chunk.
    let chunks = stream::unfold(Some(search), async |state| Some(state?.next_chunk().await));
    let whole_page = stream::once(future::ready(page_top)).chain(chunks);
    let body = Body::from_stream(whole_page.map(Ok::<_, Infallible>));
    (headers, body).into_response()
}

/// The marker in `messages.html` at which streamed messages are inserted.
const MORE: &str = "<!-- more -->";

/// A running search whose results are being streamed to the browser.
struct StreamingMessageSearch {
    context: ConsoleRequestContext,
    page: MessageSearchPage,
    route: TopicRouteData,
    criteria: MessageSearchCriteria,
    search: Option<RunningMessageSearch<messages::MessageRow>>,
    streamed_message_count: usize,
}

/// The messages that were found since the previous chunk of the page was sent.
#[derive(Serialize)]
struct MessageSearchPageChunk<'a> {
    messages: &'a [messages::MessageRow],
    read: usize,
    ends: bool,
}

impl StreamingMessageSearch {
    /// Advances the search, and returns the next chunk of the page's HTML. Also returns `self` if
    /// more chunks follow.
    ///
    /// The last chunk includes the bottom of the page. If rendering fails, the page ends early.
    async fn next_chunk(mut self) -> (String, Option<Self>) {
        let is_finished = self.advance().await;

        // Render the messages that have not been streamed yet.
        let results = self.search.as_ref().map(|search| &search.results);
        let messages = results.map_or(&[][..], |results| &results.messages);
        let chunk = MessageSearchPageChunk {
            messages: messages
                .get(self.streamed_message_count..)
                .unwrap_or_default(),
            read: results.map_or(0, |results| results.read),
            ends: is_finished,
        };
        let mut rendered = self.context.render("found.html", &chunk);
        self.streamed_message_count = messages.len();

        if is_finished {
            let page_bottom = self.render_page_bottom();
            rendered = rendered.and_then(|html| Ok(html + page_bottom?.as_str()));
        }

        match rendered {
            Ok(html) => (html, (!is_finished).then_some(self)),
            Err(error) => {
                tracing::error!("cannot render the rest of a streamed page: {error:?}");
                (String::new(), None)
            }
        }
    }

    /// Starts the search, or runs its next step. Returns whether the search is finished.
    async fn advance(&mut self) -> bool {
        let admin = self.context.cluster.admin();
        if let Some(search) = &mut self.search {
            return !search.advance(admin).await;
        }

        let search = RunningMessageSearch::begin(
            admin,
            &self.route,
            &self.page.topic,
            self.criteria.clone(),
            STREAMING_LIMITS,
            messages::row,
        )
        .await;
        self.search = Some(search);
        false
    }

    /// Moves the final search results into the page, and renders the part of the page that follows
    /// the [`MORE`] marker.
    fn render_page_bottom(&mut self) -> Result<String, minijinja::Error> {
        self.page.found = self
            .search
            .take()
            .map(|search| search.results)
            .unwrap_or_default();

        let html = self.context.render("messages.html", &self.page)?;
        Ok(html.split(MORE).nth(1).unwrap_or_default().to_owned())
    }
}

/// The topic, broker name, queue id and queue offset in the URL of a message.
type MessageDetailPathParams = Path<(String, String, i32, i64)>;

/// Reads the message at an offset of a queue, and returns it with the route of its topic.
pub(super) async fn read(
    visit: &ConsoleRequestContext,
    cache: &CacheReader,
    (topic, broker, queue, offset): &(String, String, i32, i64),
) -> Result<(TopicRouteData, MessageExt), ConsolePageError> {
    let route = route(cache, topic).await?;
    let message_queue = MessageQueue::new(topic, broker, *queue);
    let admin = visit.cluster.admin();
    let response = admin.message_at(&route, &message_queue, *offset).await;

    let Some(message) = response.map_err(ConsolePageError::bad_gateway)? else {
        return Err(ConsolePageError::not_found(
            "There is no such message. It may be deleted, as it was older than the retention time.",
        ));
    };
    Ok((route, message))
}

/// Returns the trace records of the message `message_id`, oldest first. `broker_address` is the
/// address of the broker that stores the message.
///
/// The list is empty if the trace topic does not exist. Returns `None` if the trace topic cannot be
/// searched, for example because a server does not respond.
async fn trace(
    request: &ConsoleRequestContext,
    cache: &CacheReader,
    broker_address: &str,
    message_id: &str,
) -> Option<Vec<TraceRecord>> {
    let config = cache.broker_config(broker_address).await.value;
    let configured_topic = config
        .as_ref()
        .and_then(|values| values.get("msgTraceTopicName"));
    let topic = configured_topic.map_or(TRACE_TOPIC, String::as_str);

    // Return `None` if the route lookup has failed. If the lookup succeeds but finds no route, the
    // trace topic does not exist.
    let route_response = cache.route(topic).await.value?;
    let Some(route) = &*route_response else {
        return Some(Vec::new());
    };

    // The keys of a trace message are the ids of the messages that it describes. So search for
    // `message_id` as a key.
    let query = MessageKeyQuery::new(topic, MessageKeyKind::Key, message_id, MAX_TRACE_MESSAGES);
    let admin = request.cluster.admin();
    let trace_messages = admin.query_topic(route, &query).await.ok()?;

    // If a record has no time, use the time at which the producer of the trace message sent it.
    let mut records = Vec::new();
    for message in trace_messages {
        for mut record in message.trace_records(message_id) {
            record.time_ms.get_or_insert(message.born_timestamp);
            records.push(record);
        }
        records.truncate(MAX_TRACE_RECORDS);
    }

    // Sort by time. Among records with the same time, the record of the send (`Pub`) comes first.
    records.sort_by_key(|record| {
        let rank = if record.trace_type == TraceType::Pub {
            0
        } else {
            1
        };
        (record.time_ms, rank)
    });
    Some(records)
}

/// Serves the page of one message: its content, which groups have consumed it, and its trace.
pub(super) async fn detail(
    Path(message_location): MessageDetailPathParams,
    request: ConsoleRequestContext,
) -> Response {
    let cache = request.cluster.reader();
    let (route, message) = match read(&request, &cache, &message_location).await {
        Ok(route_and_message) => route_and_message,
        Err(problem) => return problem.show(&request),
    };

    let (_topic, broker, ..) = &message_location;
    let broker_address = select_broker_addr(&route, broker).unwrap_or_default();
    let admin = request.cluster.admin();
    let (consumption_by_group, trace) = future::join(
        admin.message_consumption(broker, &broker_address, &message),
        trace(&request, &cache, &broker_address, message.unique_id()),
    )
    .await;

    let body_format = request.get("form");
    let page = messages::MessageDetailPage {
        groups: consumption_by_group.ok(),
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
        body: messages::body(&message, body_format, MAX_DISPLAY_BYTES),
        properties: message.properties,
    };
    request.show("message.html", &page)
}

/// Responds with the whole body of a message, as a file to download.
pub(super) async fn content(
    Path(position): MessageDetailPathParams,
    visit: ConsoleRequestContext,
) -> Response {
    let message = match read(&visit, &visit.cluster.reader(), &position).await {
        Ok((_, message)) => message,
        Err(problem) => return problem.show(&visit),
    };

    let body = match message.content(MAX_CONTENT) {
        Ok(content) => content.into_owned(),
        // A body that cannot be decompressed is served as it is stored.
        Err(_) => message.body.clone(),
    };

    let (_, _, queue_id, queue_offset) = &position;
    let disposition = format!(
        "attachment; filename=\"message-{}-{}\"",
        queue_id, queue_offset
    );
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_DISPOSITION, disposition),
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
    use crate::cache::ClusterCache;
    use crate::pages::pending;

    async fn visit(address: &str) -> ConsoleRequestContext {
        let admin = AdminClient::new(RemotingClient::new(ClientConfig::default()), "");
        let app = Arc::new(ConsoleAppState {
            cluster: Arc::new(ClusterCache::new(admin)),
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
    async fn unknown_values_are_not_shown_as_absent() {
        let visit = visit("/waiting").await;
        let brokers = [
            (
                "b-0".to_owned(),
                Err(pending::MissingDataReason::NoResponse),
            ),
            ("b-1".to_owned(), Err(pending::MissingDataReason::Refused)),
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
        // The page shows four unknown values as `?`: the two totals, and the transaction count of
        // each of the two brokers.
        assert_eq!(page.matches(">?</span>").count(), 4, "{page}");
    }

    #[tokio::test]
    async fn a_streamed_page_is_complete_and_in_order() {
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
