//! Finds messages on all brokers of a topic: in the index, or by reading its queues backwards.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use protocol::body::*;
use protocol::message::{MessageId, property};
use serde::Serialize;

use crate::client::AdminClient;
use crate::error::{AdminError, Result, UnresponsiveBrokers};
use crate::message::{MAX_CONTENT, MessageExt, MessageKeyKind, MessageKeyQuery};
use crate::names::{route_brokers, route_queues, select_broker_addr};

/// Time between two reports of how far a search is.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Messages of one request, and of the first requests to all queues.
const BATCH: i64 = 32;

const FIRST_READ: i64 = 512;

/// When a search stops early.
#[derive(Clone, Copy, Debug)]
pub struct MessageSearchLimits {
    /// Matching messages.
    pub max_matches: usize,
    /// Messages that are read.
    pub max_scanned: usize,
    /// Duration of the search.
    pub timeout: Duration,
}

/// Why a search has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum MessageSearchEndReason {
    /// There are no more messages.
    #[default]
    Complete,
    /// There are no more on the brokers that respond.
    Silent,
    /// [`MessageSearchLimits::max_matches`] is reached.
    Full,
    /// [`MessageSearchLimits::max_scanned`] is reached.
    Limit,
    /// [`MessageSearchLimits::timeout`] is over.
    Time,
    /// The index has returned as many as were requested.
    Most,
}

/// What a search looks for.
#[derive(Clone, Debug, Default)]
pub struct MessageSearchCriteria {
    /// The tag of the messages; empty for any.
    pub tag: String,
    /// A part of the body, or a property as `name=value`.
    pub body_or_property_text: String,
    /// The first millisecond that counts.
    pub from_ms: i64,
    /// The last millisecond that counts.
    pub to_ms: i64,
    /// Messages of that last millisecond that an earlier part of the search has read.
    pub already_read_count_at_to_ms: usize,
}

impl MessageSearchCriteria {
    fn matches(&self, message: &MessageExt) -> bool {
        let get = |name: &str| message.properties.get(name).map(String::as_str);
        if !self.tag.is_empty() && get(property::TAGS) != Some(&self.tag) {
            return false;
        }
        if self.body_or_property_text.is_empty() {
            return true;
        }
        if let Some((name, value)) = self.body_or_property_text.split_once('=')
            && get(name) == Some(value)
        {
            return true;
        }
        let content = message.content(MAX_CONTENT).unwrap_or_default();
        let text = self.body_or_property_text.as_bytes();
        content.windows(text.len()).any(|part| part == text)
    }
}

/// What a search has found.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MessageSearchResults<T> {
    /// The newest come first.
    pub messages: Vec<T>,
    /// Messages that were read.
    pub read: usize,
    /// Why the search ended.
    pub end: MessageSearchEndReason,
    /// Where the search goes on: the last millisecond that counts, and messages of it to skip.
    pub next: Option<(i64, usize)>,
    /// Brokers whose messages may be missing.
    #[serde(flatten)]
    pub missing: UnresponsiveBrokers,
}

/// Reads one queue from its end to its beginning.
struct ReverseQueueCursor {
    broker_address: String,
    queue: MessageQueue,
    min_offset: i64,
    /// The offset after the next message that is not read yet.
    unread_end_offset: i64,
    /// The oldest comes first.
    buffered: Vec<MessageExt>,
}

impl ReverseQueueCursor {
    async fn new(
        admin: &AdminClient,
        address: &str,
        queue: &MessageQueue,
        wanted: &MessageSearchCriteria,
        batch: i64,
    ) -> Result<Self> {
        let topic = &queue.topic;
        let id = queue.queue_id;
        let first = admin.min_offset(address, topic, id).await?;
        let min_offset = match wanted.from_ms {
            0 => first,
            from => admin
                .search_offset(address, topic, id, from)
                .await?
                .max(first),
        };
        let unread_end_offset = match wanted.to_ms {
            i64::MAX => admin.max_offset(address, topic, id).await?,
            to => admin.search_offset(address, topic, id, to + 1).await?,
        };
        let mut cursor = Self {
            broker_address: address.to_owned(),
            queue: queue.clone(),
            min_offset,
            unread_end_offset,
            buffered: Vec::new(),
        };
        cursor.fill(admin, batch).await?;
        Ok(cursor)
    }

    /// Reads the messages before the ones that were read last.
    async fn fill(&mut self, admin: &AdminClient, batch: i64) -> Result<()> {
        while self.buffered.is_empty() && self.unread_end_offset > self.min_offset {
            let begin = (self.unread_end_offset - batch).max(self.min_offset);
            let mut at = begin;
            // A response may have fewer messages than it was asked for.
            while at < self.unread_end_offset {
                let most = i32::try_from(self.unread_end_offset - at).unwrap_or(i32::MAX);
                let (found, head) = admin
                    .pull(
                        &self.broker_address,
                        &self.queue.topic,
                        self.queue.queue_id,
                        at,
                        most,
                    )
                    .await?;
                at = match found.last() {
                    Some(last) => last.queue_offset + 1,
                    None if head.next_begin_offset > at => head.next_begin_offset,
                    None => self.unread_end_offset,
                };
                self.buffered.extend(found);
            }
            self.buffered
                .retain(|message| message.queue_offset < self.unread_end_offset);
            self.unread_end_offset = begin;
        }
        Ok(())
    }

    /// The newest messages come first; of the same millisecond, always in the same order.
    fn rank(&self) -> Option<(i64, &MessageQueue, i64)> {
        let head = self.buffered.last()?;
        Some((head.store_timestamp, &self.queue, head.queue_offset))
    }
}

/// A search for the newest messages of a topic. Whoever drops it, ends it: nothing more is read.
pub struct RunningMessageSearch<T> {
    criteria: MessageSearchCriteria,
    limits: MessageSearchLimits,
    to_row: fn(&str, &MessageExt) -> T,
    started_at: Instant,
    cursors: Vec<ReverseQueueCursor>,
    /// When the message was stored that was read last, and how many of this millisecond were read.
    last_store_ms_and_read_count: (i64, usize),
    /// The results so far.
    pub results: MessageSearchResults<T>,
}

impl<T: Default> RunningMessageSearch<T> {
    /// Looks for the ends of the queues. `row` gets the broker name and a matching message, and
    /// returns what is kept of it.
    pub async fn begin(
        admin: &AdminClient,
        route: &TopicRouteData,
        topic: &str,
        criteria: MessageSearchCriteria,
        limits: MessageSearchLimits,
        row: fn(&str, &MessageExt) -> T,
    ) -> Self {
        // Queues that consumers no longer read may still have messages.
        let queues = route_queues(route, topic, |q| q.read_queue_nums.max(q.write_queue_nums));
        let started_at = Instant::now();
        let batch = (FIRST_READ / i64::try_from(queues.len().max(1)).unwrap_or(1)).clamp(4, BATCH);
        let opened = queues.iter().map(|(queue, address)| {
            ReverseQueueCursor::new(admin, address, queue, &criteria, batch)
        });
        let mut results = MessageSearchResults::default();
        let mut cursors = Vec::new();
        for ((queue, _), cursor) in queues.iter().zip(join_all(opened).await) {
            match cursor {
                Ok(cursor) => cursors.push(cursor),
                Err(error) => results
                    .missing
                    .add(&queue.broker_name, error.code().is_some()),
            }
        }
        Self {
            last_store_ms_and_read_count: (criteria.to_ms, 0),
            criteria,
            limits,
            to_row: row,
            started_at,
            cursors,
            results,
        }
    }

    /// Reads on for a moment. Returns whether the search is not at its end.
    pub async fn advance(&mut self, admin: &AdminClient) -> bool {
        let began = Instant::now();
        loop {
            if let Some(end) = self.step(admin).await {
                let found = &mut self.results;
                let all_answered = found.missing.silent.is_empty();
                found.next = (end != MessageSearchEndReason::Complete)
                    .then_some(self.last_store_ms_and_read_count);
                found.end = match end {
                    MessageSearchEndReason::Complete if !all_answered => {
                        MessageSearchEndReason::Silent
                    }
                    end => end,
                };
                found.missing.sort_and_dedup();
                return false;
            }
            if began.elapsed() >= PROGRESS_INTERVAL {
                return true;
            }
        }
    }

    /// Searches to the end.
    pub async fn finish(mut self, admin: &AdminClient) -> MessageSearchResults<T> {
        while self.advance(admin).await {}
        self.results
    }

    /// Looks at one message. Returns why the search ends, if it does.
    async fn step(&mut self, admin: &AdminClient) -> Option<MessageSearchEndReason> {
        let newest = self
            .cursors
            .iter_mut()
            .max_by(|a, b| a.rank().cmp(&b.rank()));
        let Some(cursor) = newest.filter(|cursor| !cursor.buffered.is_empty()) else {
            return Some(MessageSearchEndReason::Complete);
        };
        if self.results.messages.len() >= self.limits.max_matches {
            return Some(MessageSearchEndReason::Full);
        }
        if self.results.read >= self.limits.max_scanned {
            return Some(MessageSearchEndReason::Limit);
        }
        if self.started_at.elapsed() >= self.limits.timeout {
            return Some(MessageSearchEndReason::Time);
        }
        let message = cursor.buffered.pop()?;
        if cursor.buffered.is_empty()
            && let Err(error) = cursor.fill(admin, BATCH).await
        {
            let missing = &mut self.results.missing;
            missing.add(&cursor.queue.broker_name, error.code().is_some());
            cursor.unread_end_offset = cursor.min_offset;
        }
        if message.store_timestamp != self.last_store_ms_and_read_count.0 {
            self.last_store_ms_and_read_count = (message.store_timestamp, 0);
        }
        self.last_store_ms_and_read_count.1 += 1;
        if self.last_store_ms_and_read_count.0 == self.criteria.to_ms
            && self.last_store_ms_and_read_count.1 <= self.criteria.already_read_count_at_to_ms
        {
            return None;
        }
        self.results.read += 1;
        if self.criteria.matches(&message) {
            let row = (self.to_row)(&cursor.queue.broker_name, &message);
            self.results.messages.push(row);
        }
        None
    }
}

impl AdminClient {
    /// The messages that the brokers of a route find, the oldest first.
    pub async fn query_topic(
        &self,
        route: &TopicRouteData,
        query: &MessageKeyQuery<'_>,
    ) -> Result<Vec<MessageExt>> {
        let mut found = Vec::new();
        for address in route_brokers(route).values() {
            found.extend(self.query_message(address, query).await?);
        }
        found.sort_by_key(|message| message.store_timestamp);
        found.truncate(usize::try_from(query.max_count).unwrap_or(0));
        Ok(found)
    }

    /// The message with this unique id or offset id.
    pub async fn find_message(
        &self,
        route: &TopicRouteData,
        topic: &str,
        id: &str,
    ) -> Result<Option<MessageExt>> {
        match self
            .query_topic(
                route,
                &MessageKeyQuery::new(topic, MessageKeyKind::UniqueKey, id, 1),
            )
            .await?
            .pop()
        {
            None => self.by_offset_id(route, topic, id).await,
            found => Ok(found),
        }
    }

    async fn by_offset_id(
        &self,
        route: &TopicRouteData,
        topic: &str,
        id: &str,
    ) -> Result<Option<MessageExt>> {
        let Some(id) = MessageId::parse(id) else {
            return Ok(None);
        };
        // A unique id can look like an offset id with a random address.
        let host = id.host.to_string();
        let has_host = |broker: &BrokerData| broker.broker_addrs.values().any(|a| *a == host);
        if !route.broker_datas.iter().any(has_host) {
            return Ok(None);
        }
        let found = self.view_message(&host, id.phy_offset).await?;
        Ok(found.filter(|message| message.topic == topic))
    }

    /// The messages with this unique id, offset id or key, from the brokers that respond. `row` is
    /// as in [`RunningMessageSearch::begin`].
    pub async fn look_up<T: Default>(
        &self,
        route: &TopicRouteData,
        topic: &str,
        id: &str,
        most: usize,
        row: fn(&str, &MessageExt) -> T,
    ) -> MessageSearchResults<T> {
        let max = i32::try_from(most).unwrap_or(i32::MAX);
        let responses = join_all(route.broker_datas.iter().map(|broker| async move {
            let only = TopicRouteData {
                broker_datas: vec![broker.clone()],
                ..TopicRouteData::default()
            };
            let mut found = self
                .query_topic(
                    &only,
                    &MessageKeyQuery::new(topic, MessageKeyKind::UniqueKey, id, max),
                )
                .await?;
            found.extend(
                self.query_topic(
                    &only,
                    &MessageKeyQuery::new(topic, MessageKeyKind::Key, id, max),
                )
                .await?,
            );
            match self.by_offset_id(&only, topic, id).await {
                // A broker that has no message at this position responds with an error.
                Err(error) if error.code().is_some() => {}
                message => found.extend(message?),
            }
            Ok::<_, AdminError>(found)
        }))
        .await;
        let mut results = MessageSearchResults::default();
        let mut sorted = BTreeMap::new();
        for (broker, response) in route.broker_datas.iter().zip(responses) {
            let name = &broker.broker_name;
            match response {
                Ok(found) => sorted.extend(found.iter().map(|m| {
                    let rank = (Reverse(m.store_timestamp), name, m.queue_id, m.queue_offset);
                    (rank, row(name, m))
                })),
                Err(error) => results.missing.add(name, error.code().is_some()),
            }
        }
        results.read = sorted.len();
        results.messages = sorted.into_values().collect();
        if results.read >= most {
            results.end = MessageSearchEndReason::Most;
        }
        results
    }

    /// The message at an offset of a queue; `None` if there is none, or no longer.
    pub async fn message_at(
        &self,
        route: &TopicRouteData,
        queue: &MessageQueue,
        offset: i64,
    ) -> Result<Option<MessageExt>> {
        let Some(address) = select_broker_addr(route, &queue.broker_name) else {
            return Ok(None);
        };
        let (mut found, _) = self
            .pull(&address, &queue.topic, queue.queue_id, offset, 1)
            .await?;
        Ok(found.pop().filter(|message| message.queue_offset == offset))
    }
}
