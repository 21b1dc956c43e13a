//! Finds messages on all brokers of a topic: in the index, or by reading its queues backwards.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use protocol::body::*;
use protocol::message::{MessageId, property};
use serde::Serialize;

use crate::client::AdminClient;
use crate::error::{Result, UnresponsiveBrokers};
use crate::message::{MAX_CONTENT, MessageExt, MessageKeyKind, MessageKeyQuery};
use crate::names::{route_brokers, route_queues, select_broker_addr};

/// The interval between two progress reports of a search.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of messages per pull request.
const BATCH: i64 = 32;

/// The total number of messages that a search reads in its first round of requests, across all
/// queues.
const FIRST_READ_TOTAL: i64 = 512;

/// The limits at which a search stops early.
#[derive(Clone, Copy, Debug)]
pub struct MessageSearchLimits {
    /// The maximum number of matching messages.
    pub max_matches: usize,
    /// The maximum number of messages to read.
    pub max_scanned: usize,
    /// The maximum duration of the search.
    pub timeout: Duration,
}

/// Why a search has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum MessageSearchEndReason {
    /// There are no more messages.
    #[default]
    Complete,
    /// There are no more messages on the brokers that responded, but some brokers did not respond.
    Silent,
    /// [`MessageSearchLimits::max_matches`] is reached.
    Full,
    /// [`MessageSearchLimits::max_scanned`] is reached.
    Limit,
    /// [`MessageSearchLimits::timeout`] has expired.
    Time,
    /// The index has returned as many messages as the query allowed, so more messages may match.
    Most,
}

/// What a search looks for.
#[derive(Clone, Debug, Default)]
pub struct MessageSearchCriteria {
    /// The tag of the messages; empty for any.
    pub tag: String,
    /// A part of the body, or a property as `name=value`.
    pub body_or_property_text: String,
    /// The earliest store time, inclusive, in milliseconds.
    pub from_ms: i64,
    /// The latest store time, inclusive, in milliseconds.
    pub to_ms: i64,
    /// The number of messages with a store time of exactly `to_ms` that the search skips. When a
    /// search is resumed, these messages have already been read.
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
    /// The matching messages, newest first.
    pub messages: Vec<T>,
    /// The number of messages that were read.
    pub read: usize,
    /// Why the search ended.
    pub end: MessageSearchEndReason,
    /// Where to resume the search: the `to_ms` and the `already_read_count_at_to_ms` of the next
    /// [`MessageSearchCriteria`].
    pub next: Option<(i64, usize)>,
    /// The brokers that did not respond. Their messages may be missing from the results.
    #[serde(flatten)]
    pub missing: UnresponsiveBrokers,
}

/// Reads one queue from its end to its beginning.
struct ReverseQueueCursor {
    broker_address: String,
    queue: MessageQueue,
    min_offset: i64,
    /// The exclusive end of the offsets that have not been read yet.
    unread_end_offset: i64,
    /// The messages that have been read but not yet examined, oldest first.
    buffered: Vec<MessageExt>,
}

impl ReverseQueueCursor {
    /// Opens a cursor that reads `queue` backwards, within the time range of `criteria`. Fills the
    /// cursor's buffer with the newest `batch_size` messages of that range.
    async fn new(
        admin: &AdminClient,
        address: &str,
        queue: &MessageQueue,
        criteria: &MessageSearchCriteria,
        batch_size: i64,
    ) -> Result<Self> {
        let topic = &queue.topic;
        let queue_id = queue.queue_id;

        // Convert the time range to offsets. `from_ms` 0 and `to_ms` `i64::MAX` mean "no limit".
        let oldest_offset = admin.min_offset(address, topic, queue_id).await?;
        let min_offset = match criteria.from_ms {
            0 => oldest_offset,
            from_ms => admin
                .search_offset(address, topic, queue_id, from_ms)
                .await?
                .max(oldest_offset),
        };
        let unread_end_offset = match criteria.to_ms {
            i64::MAX => admin.max_offset(address, topic, queue_id).await?,
            // `to_ms` is inclusive, so the range ends at the first later message.
            to_ms => {
                admin
                    .search_offset(address, topic, queue_id, to_ms + 1)
                    .await?
            }
        };

        let mut cursor = Self {
            broker_address: address.to_owned(),
            queue: queue.clone(),
            min_offset,
            unread_end_offset,
            buffered: Vec::new(),
        };
        cursor.fill(admin, batch_size).await?;
        Ok(cursor)
    }

    /// If the buffer is empty, refills it with the next older messages: up to `batch_size` messages
    /// just below `unread_end_offset`.
    async fn fill(&mut self, admin: &AdminClient, batch_size: i64) -> Result<()> {
        while self.buffered.is_empty() && self.unread_end_offset > self.min_offset {
            let batch_start = (self.unread_end_offset - batch_size).max(self.min_offset);
            let mut offset = batch_start;

            // Pulls read only forwards, so read from `batch_start` up to `unread_end_offset`. This
            // can take several pulls, because a response may have fewer messages than were
            // requested.
            while offset < self.unread_end_offset {
                let max_count = i32::try_from(self.unread_end_offset - offset).unwrap_or(i32::MAX);
                let (messages, header) = admin
                    .pull(
                        &self.broker_address,
                        &self.queue.topic,
                        self.queue.queue_id,
                        offset,
                        max_count,
                    )
                    .await?;
                offset = match messages.last() {
                    Some(last) => last.queue_offset + 1,
                    // There is a gap, for example because messages have expired. Skip it.
                    None if header.next_begin_offset > offset => header.next_begin_offset,
                    // The broker has nothing more in this range.
                    None => self.unread_end_offset,
                };
                self.buffered.extend(messages);
            }

            // After a gap, a pull can return messages at or beyond `unread_end_offset`. Drop them,
            // because they were already read or lie outside the cursor's range.
            self.buffered
                .retain(|message| message.queue_offset < self.unread_end_offset);
            self.unread_end_offset = batch_start;
        }
        Ok(())
    }

    /// Returns the sort key of the cursor's next message. Newer messages have greater keys. The
    /// queue and the offset break ties, so that the order is the same in every search.
    fn next_message_key(&self) -> Option<(i64, &MessageQueue, i64)> {
        let head = self.buffered.last()?;
        Some((head.store_timestamp, &self.queue, head.queue_offset))
    }
}

/// The position that a search has reached: a store time and a message count. The count is needed
/// because several messages may have the same store time.
struct SearchPosition {
    /// The store time of the message that was read last.
    store_ms: i64,
    /// How many messages with that store time have been read.
    read_count: usize,
}

impl SearchPosition {
    /// Moves past one message with this store time.
    fn advance(&mut self, store_ms: i64) {
        if store_ms != self.store_ms {
            self.store_ms = store_ms;
            self.read_count = 0;
        }
        self.read_count += 1;
    }
}

/// A search for the newest messages of a topic. Dropping it cancels the search.
pub struct RunningMessageSearch<T> {
    criteria: MessageSearchCriteria,
    limits: MessageSearchLimits,
    to_row: fn(&str, &MessageExt) -> T,
    started_at: Instant,
    cursors: Vec<ReverseQueueCursor>,
    position: SearchPosition,
    /// The results so far.
    pub results: MessageSearchResults<T>,
}

impl<T: Default> RunningMessageSearch<T> {
    /// Starts a search by opening a cursor at the end of each queue. If a cursor cannot be opened,
    /// its broker is listed in `missing` in the results.
    ///
    /// `to_row` converts a broker name and a matching message to the row that is kept in the
    /// results.
    pub async fn begin(
        admin: &AdminClient,
        route: &TopicRouteData,
        topic: &str,
        criteria: MessageSearchCriteria,
        limits: MessageSearchLimits,
        to_row: fn(&str, &MessageExt) -> T,
    ) -> Self {
        // Include the queues beyond `read_queue_nums`. Consumers no longer read them, but they may
        // still have messages.
        let queues = route_queues(route, topic, |q| q.read_queue_nums.max(q.write_queue_nums));
        let started_at = Instant::now();

        // Limit the total number of messages that the cursors read at first, so that the search
        // starts quickly even in a topic with many queues.
        let queue_count = i64::try_from(queues.len().max(1)).unwrap_or(1);
        let min_batch_size = 4;
        let batch_size = (FIRST_READ_TOTAL / queue_count).clamp(min_batch_size, BATCH);

        let pending_cursors = queues.iter().map(|(queue, address)| {
            ReverseQueueCursor::new(admin, address, queue, &criteria, batch_size)
        });
        let mut results = MessageSearchResults::default();
        let mut cursors = Vec::new();
        for ((queue, _), cursor) in queues.iter().zip(join_all(pending_cursors).await) {
            match cursor {
                Ok(cursor) => cursors.push(cursor),
                Err(error) => {
                    let was_refused = error.code().is_some();
                    results.missing.add(&queue.broker_name, was_refused);
                }
            }
        }

        Self {
            position: SearchPosition {
                store_ms: criteria.to_ms,
                read_count: 0,
            },
            criteria,
            limits,
            to_row,
            started_at,
            cursors,
            results,
        }
    }

    /// Continues the search for a short time. Returns `false` once the search has ended.
    pub async fn advance(&mut self, admin: &AdminClient) -> bool {
        let started_at = Instant::now();
        loop {
            if let Some(reason) = self.step(admin).await {
                self.record_end(reason);
                return false;
            }
            if started_at.elapsed() >= PROGRESS_INTERVAL {
                return true;
            }
        }
    }

    /// Records in the results why the search has ended, and where it can be resumed.
    fn record_end(&mut self, reason: MessageSearchEndReason) {
        let results = &mut self.results;
        let is_complete = reason == MessageSearchEndReason::Complete;
        results.next = (!is_complete).then_some((self.position.store_ms, self.position.read_count));
        results.end = if is_complete && !results.missing.silent.is_empty() {
            MessageSearchEndReason::Silent
        } else {
            reason
        };
        results.missing.sort_and_dedup();
    }

    /// Runs the search until it ends, and returns the results.
    pub async fn finish(mut self, admin: &AdminClient) -> MessageSearchResults<T> {
        while self.advance(admin).await {}
        self.results
    }

    /// Examines the newest message that has not been examined yet, from whichever queue has it.
    /// Returns `None` if the search continues, and otherwise the reason why it has ended.
    async fn step(&mut self, admin: &AdminClient) -> Option<MessageSearchEndReason> {
        // Find the cursor with the newest buffered message. A buffer is refilled as soon as it runs
        // empty, so an empty buffer means that its queue has been read completely. If all buffers
        // are empty, the search is complete.
        let newest = self
            .cursors
            .iter_mut()
            .max_by(|a, b| a.next_message_key().cmp(&b.next_message_key()));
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

        // Take the message, and refill the buffer if it is empty now. If the refill fails, list the
        // broker as missing, and skip the rest of this queue.
        let message = cursor.buffered.pop()?;
        if cursor.buffered.is_empty()
            && let Err(error) = cursor.fill(admin, BATCH).await
        {
            let was_refused = error.code().is_some();
            self.results
                .missing
                .add(&cursor.queue.broker_name, was_refused);
            cursor.unread_end_offset = cursor.min_offset;
        }

        // If this search resumes an earlier one, it starts at `to_ms`, the store time at which the
        // earlier search stopped. Several messages can have that store time, and the earlier search
        // has already read some of them. `position` counts the messages with the current store
        // time, so that those already read can be skipped.
        self.position.advance(message.store_timestamp);
        let was_read_earlier = self.position.store_ms == self.criteria.to_ms
            && self.position.read_count <= self.criteria.already_read_count_at_to_ms;
        if was_read_earlier {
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
    /// Runs a query on all brokers of a route. Returns the matching messages, oldest first.
    pub async fn query_topic(
        &self,
        route: &TopicRouteData,
        query: &MessageKeyQuery<'_>,
    ) -> Result<Vec<MessageExt>> {
        let mut messages = Vec::new();
        for address in route_brokers(route).values() {
            messages.extend(self.query_message(address, query).await?);
        }
        messages.sort_by_key(|message| message.store_timestamp);
        messages.truncate(usize::try_from(query.max_count).unwrap_or(0));
        Ok(messages)
    }

    /// The message with this unique id or offset id.
    pub async fn find_message(
        &self,
        route: &TopicRouteData,
        topic: &str,
        id: &str,
    ) -> Result<Option<MessageExt>> {
        let query = MessageKeyQuery::new(topic, MessageKeyKind::UniqueKey, id, 1);
        match self.query_topic(route, &query).await?.pop() {
            Some(message) => Ok(Some(message)),
            None => self.find_by_offset_id(route, topic, id).await,
        }
    }

    async fn find_by_offset_id(
        &self,
        route: &TopicRouteData,
        topic: &str,
        id: &str,
    ) -> Result<Option<MessageExt>> {
        let Some(id) = MessageId::parse(id) else {
            return Ok(None);
        };

        // A unique id can be mistaken for an offset id, and then decodes to a random address. So
        // connect to the address only if it belongs to a broker of the route.
        let host = id.host.to_string();
        let has_host = |broker: &BrokerData| broker.broker_addrs.values().any(|a| *a == host);
        if !route.broker_datas.iter().any(has_host) {
            return Ok(None);
        }

        let message = self.view_message(&host, id.phy_offset).await?;
        Ok(message.filter(|message| message.topic == topic))
    }

    /// Finds the messages whose unique id, offset id or key is `id`. Brokers that fail are listed
    /// in `missing` in the results.
    ///
    /// `to_row` converts a broker name and a message to the row that is kept in the results.
    pub async fn look_up<T: Default>(
        &self,
        route: &TopicRouteData,
        topic: &str,
        id: &str,
        max_matches: usize,
        to_row: fn(&str, &MessageExt) -> T,
    ) -> MessageSearchResults<T> {
        let max_count = i32::try_from(max_matches).unwrap_or(i32::MAX);
        let mut lookups = Vec::new();
        for broker in &route.broker_datas {
            lookups.push(self.look_up_on_broker(broker, topic, id, max_count));
        }
        let responses = join_all(lookups).await;

        // Collect the rows in a map whose key sorts them newest first. The key also identifies the
        // message, so a message that was found both by id and by key appears only once.
        let mut results = MessageSearchResults::default();
        let mut rows = BTreeMap::new();
        for (broker, response) in route.broker_datas.iter().zip(responses) {
            let broker_name = &broker.broker_name;
            match response {
                Ok(messages) => rows.extend(messages.iter().map(|message| {
                    let sort_key = (
                        Reverse(message.store_timestamp),
                        broker_name,
                        message.queue_id,
                        message.queue_offset,
                    );
                    (sort_key, to_row(broker_name, message))
                })),
                Err(error) => {
                    let was_refused = error.code().is_some();
                    results.missing.add(broker_name, was_refused);
                }
            }
        }

        results.read = rows.len();
        results.messages = rows.into_values().collect();

        // If the limit was reached, the brokers may have further matches.
        if results.read >= max_matches {
            results.end = MessageSearchEndReason::Most;
        }
        results
    }

    /// Looks `id` up in one broker group: as a unique id, as a key, and as an offset id.
    async fn look_up_on_broker(
        &self,
        broker: &BrokerData,
        topic: &str,
        id: &str,
        max_count: i32,
    ) -> Result<Vec<MessageExt>> {
        let route = TopicRouteData {
            broker_datas: vec![broker.clone()],
            ..TopicRouteData::default()
        };

        let mut messages = Vec::new();
        for kind in [MessageKeyKind::UniqueKey, MessageKeyKind::Key] {
            let query = MessageKeyQuery::new(topic, kind, id, max_count);
            messages.extend(self.query_topic(&route, &query).await?);
        }

        match self.find_by_offset_id(&route, topic, id).await {
            // A broker that has no message at this position responds with an error.
            Err(error) if error.code().is_some() => {}
            message => messages.extend(message?),
        }
        Ok(messages)
    }

    /// Returns the message at an offset of a queue, or `None` if it does not exist or has expired.
    pub async fn message_at(
        &self,
        route: &TopicRouteData,
        queue: &MessageQueue,
        offset: i64,
    ) -> Result<Option<MessageExt>> {
        let Some(address) = select_broker_addr(route, &queue.broker_name) else {
            return Ok(None);
        };
        let (mut messages, _) = self
            .pull(&address, &queue.topic, queue.queue_id, offset, 1)
            .await?;
        Ok(messages
            .pop()
            .filter(|message| message.queue_offset == offset))
    }
}
