//! What each consumer group has done with one message.
//!
//! A group commits its offset behind a message that has failed, too. So the offset means "consumed"
//! only if the message has no copy among the group's retries and dead letters.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all, join3};
use futures::stream::{self, StreamExt as _};
use protocol::body::{ConsumeStats, ConsumerConnection, MessageModel, MessageQueue};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use protocol::message::property;
use serde::Serialize;

use crate::client::AdminClient;
use crate::error::{AdminError, Result};
use crate::message::{MessageExt, MessageKeyKind, MessageKeyQuery};
use crate::names::{SCHEDULE_TOPIC, route_brokers};

/// Groups that are looked up for one message, and how many of them at the same time.
const MAX_GROUPS: usize = 50;
const CONCURRENT_GROUPS: usize = 8;
/// Copies that one query returns: the default of `defaultQueryMaxNum`.
const MAX_COPIES: u8 = 32;
/// Limit of a query for dead letters, which also goes to brokers that may be down.
const DEAD_LETTER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a group has done with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum MessageConsumptionState {
    /// No consumer has fetched it.
    Waiting,
    /// A consumer has fetched it, but the committed offset has not passed it.
    InFlight,
    /// The committed offset has passed it, and it has not failed.
    Consumed,
    /// It has failed, and a retry is still to be consumed.
    Retrying,
    /// It has failed, and a retry was consumed.
    ConsumedAfterRetry,
    /// The group has given up on it.
    DeadLetter,
    /// The group does not subscribe to its tag.
    Filtered,
    /// The committed offset has passed it. Whether it has failed or was filtered is not known.
    Committed,
    /// The members keep their offsets themselves.
    Broadcasting,
    /// The broker does not tell.
    Unknown,
}

impl MessageConsumptionState {
    /// All states, for translations.
    pub const ALL: [Self; 10] = [
        Self::Waiting,
        Self::InFlight,
        Self::Consumed,
        Self::Retrying,
        Self::ConsumedAfterRetry,
        Self::DeadLetter,
        Self::Filtered,
        Self::Committed,
        Self::Broadcasting,
        Self::Unknown,
    ];

    /// The state in English.
    pub fn text(self) -> &'static str {
        match self {
            Self::Waiting => "not yet",
            Self::InFlight => "delivered, not committed",
            Self::Consumed => "consumed",
            Self::Retrying => "being retried",
            Self::ConsumedAfterRetry => "consumed after a retry",
            Self::DeadLetter => "dead letter",
            Self::Filtered => "filtered out",
            Self::Committed => "offset committed, outcome unknown",
            Self::Broadcasting => "broadcasting",
            Self::Unknown => "unknown",
        }
    }
}

/// Where a retry or a dead letter is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MessageCopyLocation {
    /// The retry, schedule or dead-letter topic.
    pub topic: String,
    /// The name of the broker group.
    pub broker: String,
    /// The number of the queue on its broker.
    pub queue_id: i32,
    /// The position in the queue.
    pub queue_offset: i64,
    /// How often the message had failed by then.
    pub reconsume_times: i32,
}

/// One group and one message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MessageConsumption {
    /// The name of the group.
    pub group: String,
    /// What it has done with the message.
    pub state: MessageConsumptionState,
    /// [`MessageConsumptionState::text`].
    pub text: &'static str,
    /// The newest retry or dead letter, if the message has failed.
    pub copy: Option<MessageCopyLocation>,
}

/// The retries and dead letters of one message and one group, with the names of their brokers.
struct FailedCopies {
    found: Vec<(String, MessageExt)>,
    /// Whether there can be no others.
    is_complete: bool,
}

/// Whether a copy with the same unique key stems from this message, and not from one that was
/// forwarded to another topic. Clients may leave the namespace out of the original topic.
fn has_same_origin(copy: &MessageExt, message: &MessageExt) -> bool {
    let named = |m: &MessageExt| m.properties.get(property::RETRY_TOPIC).cloned();
    named(copy).is_none_or(|origin| {
        let topic = message.topic.rsplit('%').next();
        message.topic == origin || topic == Some(&origin) || named(message) == Some(origin)
    })
}

fn is_filtered(message: &MessageExt, members: Option<&ConsumerConnection>) -> Option<bool> {
    let Some(wanted) = members.and_then(|m| m.subscription_table.get(&message.topic)) else {
        return Some(false);
    };
    if wanted.expression_type == "SQL92" {
        return None;
    }
    let tags = &wanted.tags_set;
    let tag = message.properties.get(property::TAGS);
    Some(!tags.is_empty() && !tags.contains("*") && !tag.is_some_and(|tag| tags.contains(tag)))
}

/// `stats` must be older than `copies`: a copy is stored before the offset passes its message.
fn decide(
    (broker, message): (&str, &MessageExt),
    members: Option<&ConsumerConnection>,
    stats: Option<&ConsumeStats>,
    copies: &FailedCopies,
) -> (MessageConsumptionState, Option<MessageCopyLocation>) {
    use MessageConsumptionState as State;

    let offsets = |m: &MessageExt| {
        let queue = MessageQueue::new(&m.topic, broker, m.queue_id);
        stats?.offset_table.get(&queue)
    };
    let is_committed =
        |m: &MessageExt| offsets(m).is_some_and(|at| at.consumer_offset > m.queue_offset);
    let order = |m: &MessageExt| (m.store_timestamp, m.physical_offset);
    let newest = copies
        .found
        .iter()
        .filter(|(_, copy)| has_same_origin(copy, message))
        .filter(|(holder, copy)| holder != broker || order(copy) > order(message))
        .max_by_key(|(_, copy)| order(copy));
    if let Some((holder, copy)) = newest {
        let state = if copy.topic.starts_with(DLQ_GROUP_TOPIC_PREFIX) {
            State::DeadLetter
        } else if !is_committed(copy) {
            State::Retrying
        } else if copies.is_complete {
            State::ConsumedAfterRetry
        } else {
            State::Committed
        };
        let location = MessageCopyLocation {
            topic: copy.topic.clone(),
            broker: holder.clone(),
            queue_id: copy.queue_id,
            queue_offset: copy.queue_offset,
            reconsume_times: copy.reconsume_times,
        };
        return (state, Some(location));
    }
    let is_fetched = |pulled: i64| pulled > message.queue_offset;
    let state = if members.is_some_and(|m| m.message_model == MessageModel::Broadcasting) {
        State::Broadcasting
    } else if stats.is_none_or(|stats| stats.lite_lag.is_some()) {
        State::Unknown
    } else if is_filtered(message, members) == Some(true) {
        State::Filtered
    } else if is_committed(message) {
        if copies.is_complete && is_filtered(message, members).is_some() {
            State::Consumed
        } else {
            State::Committed
        }
    } else if message.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
        State::Retrying
    } else if offsets(message).is_some_and(|at| at.pull_offset.is_some_and(is_fetched)) {
        State::InFlight
    } else {
        State::Waiting
    };
    (state, None)
}

impl AdminClient {
    /// What the first 50 groups of its topic have done with a message. `broker` is the name of the
    /// broker group that stores it, and `address` that of its master. It fails only if the groups
    /// cannot be listed; what else is missing makes a state less definite.
    pub async fn message_consumption(
        &self,
        broker: &str,
        address: &str,
        message: &MessageExt,
    ) -> Result<Vec<MessageConsumption>> {
        let (groups, itself) = join(
            self.topic_consume_by_who(address, &message.topic),
            self.copies_in(address, &message.topic, message),
        )
        .await;
        // Without a unique key or an index, no query finds the copies either.
        let is_indexed = itself.is_ok_and(|found| !found.is_empty());
        let of_group = |group: String| async move {
            let (stats, members) = join(
                self.consume_stats(address, &group, None),
                self.consumer_connection(address, &group),
            )
            .await;
            let stats = stats.ok();
            let members = members.ok().flatten();
            let place = (broker, address);
            let mut copies = self
                .failed_copies(place, &group, message, stats.as_ref())
                .await;
            copies.is_complete &= is_indexed;
            let (state, copy) =
                decide((broker, message), members.as_ref(), stats.as_ref(), &copies);
            MessageConsumption {
                group,
                state,
                text: state.text(),
                copy,
            }
        };
        let groups: Vec<String> = groups?.group_list.into_iter().take(MAX_GROUPS).collect();
        let rows = stream::iter(groups).map(of_group);
        Ok(rows.buffered(CONCURRENT_GROUPS).collect().await)
    }

    /// [`Self::message_consumption`] on the broker that has the message at its position.
    ///
    /// # Errors
    ///
    /// [`AdminError::TopicNotFound`] if no broker of its topic has it.
    pub async fn consumption_of(&self, message: &MessageExt) -> Result<Vec<MessageConsumption>> {
        let route = self.require_route(&message.topic).await?;
        let host = message.store_host.to_string();
        let mut brokers = Vec::from_iter(route_brokers(&route));
        // The address in the message is out of date after a failover or a move.
        brokers.sort_by_key(|(_, address)| *address != host);
        for (broker, address) in &brokers {
            let there = self.view_message(address, message.physical_offset).await;
            if there.is_ok_and(|there| there.is_some_and(|there| there.msg_id == message.msg_id)) {
                return self.message_consumption(broker, address, message).await;
            }
        }
        Err(AdminError::TopicNotFound(message.topic.clone()))
    }

    /// The messages of a topic with the same unique key that are not older than `message`.
    async fn copies_in(
        &self,
        address: &str,
        topic: &str,
        message: &MessageExt,
    ) -> Result<Vec<MessageExt>> {
        let kind = MessageKeyKind::UniqueKey;
        let id = message.unique_id();
        let query = MessageKeyQuery::new(topic, kind, id, MAX_COPIES.into());
        let mut found = self.query_message(address, &query).await?;
        found.retain(|copy| copy.store_timestamp >= message.store_timestamp);
        Ok(found)
    }

    async fn failed_copies(
        &self,
        (broker, address): (&str, &str),
        group: &str,
        message: &MessageExt,
        stats: Option<&ConsumeStats>,
    ) -> FailedCopies {
        let for_pulls = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
        let dead_letters = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");
        // Groups that pop have a retry topic for each of their topics.
        let read = stats.into_iter().flat_map(|s| s.offset_table.keys());
        let mut retry_topics: BTreeSet<String> = read.map(|queue| queue.topic.clone()).collect();
        retry_topics.retain(|topic| topic.starts_with(RETRY_GROUP_TOPIC_PREFIX));
        retry_topics.insert(for_pulls.clone());
        let mut retries = Vec::new();
        for topic in &retry_topics {
            retries.push(self.copies_in(address, topic, message));
        }
        let (retries, scheduled, route) = join3(
            join_all(retries),
            self.copies_in(address, SCHEDULE_TOPIC, message),
            self.topic_route(&dead_letters),
        )
        .await;

        let mut is_complete = route.is_ok();
        let scheduled = scheduled.map(|mut found| {
            // The retries of all groups wait in this topic, so a full page may lack ours.
            is_complete &= found.len() < MAX_COPIES.into();
            found.retain(|copy| copy.properties.get(property::REAL_TOPIC) == Some(&for_pulls));
            found
        });
        let local = retries.into_iter().chain([scheduled]);
        let mut responses: Vec<_> = local.map(|found| (broker.to_owned(), found)).collect();
        // Ordered consumers send a dead letter to any broker. A new topic may have no route yet.
        let route = route.ok().flatten().unwrap_or_default();
        let mut holders = route_brokers(&route);
        holders.insert(broker.to_owned(), address.to_owned());
        let impatient = self.clone().with_timeout(DEAD_LETTER_TIMEOUT);
        let mut dead = Vec::new();
        for address in holders.values() {
            dead.push(impatient.copies_in(address, &dead_letters, message));
        }
        let dead = join_all(dead).await;
        responses.extend(holders.into_keys().zip(dead));

        let mut found = Vec::new();
        for (holder, response) in responses {
            is_complete &= response.is_ok();
            let copies = response.unwrap_or_default().into_iter();
            found.extend(copies.map(|copy| (holder.clone(), copy)));
        }
        FailedCopies { found, is_complete }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddr;

    use protocol::body::{OffsetWrapper, SubscriptionData};

    use super::MessageConsumptionState::*;
    use super::*;

    const RETRIES: &str = "%RETRY%g";

    /// A message of `T` or its copy, at offset 5 of its queue.
    fn stored(topic: &str, time: i64) -> MessageExt {
        let host = SocketAddr::from(([127, 0, 0, 1], 1));
        let origin = (property::RETRY_TOPIC.to_owned(), "T".to_owned());
        MessageExt {
            topic: topic.to_owned(),
            queue_id: 0,
            queue_offset: 5,
            physical_offset: time,
            msg_id: String::new(),
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: host,
            store_timestamp: time,
            store_host: host,
            reconsume_times: 0,
            body_crc: 0,
            size: 0,
            body: Vec::new(),
            properties: BTreeMap::from_iter((topic != "T").then_some(origin)),
        }
    }

    /// `offsets`: topic, committed and fetched offset. `copies`: their topics, the oldest first.
    fn state_of(
        topic: &str,
        members: Option<&ConsumerConnection>,
        offsets: &[(&str, i64, i64)],
        copies: &[&str],
        is_complete: bool,
    ) -> MessageConsumptionState {
        let rows = offsets.iter().map(|(topic, committed, fetched)| {
            let offsets = OffsetWrapper {
                consumer_offset: *committed,
                pull_offset: Some(*fetched),
                ..OffsetWrapper::default()
            };
            (MessageQueue::new(*topic, "a", 0), offsets)
        });
        let stats = ConsumeStats {
            offset_table: rows.collect(),
            ..ConsumeStats::default()
        };
        let found = copies.iter().zip(1..);
        let found = found.map(|(topic, time)| ("a".to_owned(), stored(topic, time)));
        let copies = FailedCopies {
            found: found.collect(),
            is_complete,
        };
        decide(("a", &stored(topic, 0)), members, Some(&stats), &copies).0
    }

    #[test]
    fn a_message_that_has_failed_is_not_consumed() {
        let state = |offsets: &[_], copies: &[_]| state_of("T", None, offsets, copies, true);
        assert_eq!(state(&[("T", 5, 5)], &[]), Waiting);
        assert_eq!(state(&[("T", 5, 6)], &[]), InFlight);
        assert_eq!(state(&[("T", 6, 6)], &[]), Consumed);
        let pending = [("T", 6, 6), (RETRIES, 5, 6)];
        let done = [("T", 6, 6), (RETRIES, 6, 6)];
        assert_eq!(state(&done, &[SCHEDULE_TOPIC]), Retrying);
        assert_eq!(state(&pending, &[SCHEDULE_TOPIC, RETRIES]), Retrying);
        assert_eq!(state(&done, &[SCHEDULE_TOPIC, RETRIES]), ConsumedAfterRetry);
        assert_eq!(state(&done, &[RETRIES, SCHEDULE_TOPIC]), Retrying);
        assert_eq!(state(&done, &[RETRIES, "%DLQ%g"]), DeadLetter);

        // An earlier message that is not acknowledged holds the offset of a group that pops.
        assert_eq!(state(&[("T", 0, 9)], &["%DLQ%g"]), DeadLetter);
        // The page of a retry itself.
        assert_eq!(state_of(RETRIES, None, &pending, &[], true), Retrying);
        assert_eq!(
            state_of(RETRIES, None, &done, &["%DLQ%g"], true),
            DeadLetter
        );
    }

    #[test]
    fn what_cannot_be_checked_is_not_called_consumed() {
        let done = [("T", 6, 6), (RETRIES, 6, 6)];
        assert_eq!(state_of("T", None, &done, &[], false), Committed);
        assert_eq!(state_of("T", None, &done, &[RETRIES], false), Committed);
        for (kind, expected) in [("SQL92", Committed), ("TAG", Filtered)] {
            let wanted = SubscriptionData {
                expression_type: kind.to_owned(),
                tags_set: BTreeSet::from(["other".to_owned()]),
                ..SubscriptionData::default()
            };
            let members = ConsumerConnection {
                subscription_table: BTreeMap::from([("T".to_owned(), wanted)]),
                message_model: MessageModel::Clustering,
                ..ConsumerConnection::default()
            };
            assert_eq!(state_of("T", Some(&members), &done, &[], true), expected);
        }
    }
}
