//! Finds out what each consumer group has done with one message.
//!
//! A group's committed offset advances past a message even if the group has failed to consume it.
//! The offset alone therefore does not prove that the message was consumed. The message counts as
//! consumed only if, in addition, it has no copy among the group's retries and dead letters.

use std::collections::{BTreeMap, BTreeSet};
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

/// The maximum number of groups that are looked up for one message.
const MAX_GROUPS: usize = 50;
/// The number of groups that are looked up concurrently.
const CONCURRENT_GROUPS: usize = 8;
/// The maximum number of retries or dead letters that one query returns. This is the default of
/// `defaultQueryMaxNum`.
const MAX_COPIES: u8 = 32;
/// The timeout of a query for dead letters. It is short because some of the brokers may be down.
const DEAD_LETTER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a group has done with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum MessageConsumptionState {
    /// No consumer has fetched the message.
    Waiting,
    /// A consumer has fetched the message, but the committed offset has not passed it.
    InFlight,
    /// The committed offset has passed the message, and consuming the message did not fail.
    Consumed,
    /// Consumption has failed, and a retry is pending.
    Retrying,
    /// Consuming the message failed at first, but a retry has since been consumed.
    ConsumedAfterRetry,
    /// The group has given up on the message.
    DeadLetter,
    /// The group does not subscribe to the tag of the message.
    Filtered,
    /// The committed offset has passed the message, but it is unknown whether the message failed or
    /// was filtered out.
    Committed,
    /// The group is in broadcasting mode, so its members store their offsets themselves.
    Broadcasting,
    /// The broker does not report the group's offset for the message.
    Unknown,
}

impl MessageConsumptionState {
    /// All states, listed so that their texts can be translated.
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
    /// How many times consuming the message had failed when this copy was stored.
    pub reconsume_times: i32,
}

/// The outcome of one message in one consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MessageConsumption {
    /// The name of the group.
    pub group: String,
    /// What the group has done with the message.
    pub state: MessageConsumptionState,
    /// The state in English, from [`MessageConsumptionState::text`].
    pub text: &'static str,
    /// The newest retry or dead letter, if the message has failed.
    pub copy: Option<MessageCopyLocation>,
}

/// The retries and dead letters of one message and one group, with the names of their brokers.
struct FailedCopies {
    copies: Vec<(String, MessageExt)>,
    /// Whether the search was exhaustive, so that no other copies exist.
    is_complete: bool,
}

/// Whether `copy` really is a retry or dead letter of `message`. The two have the same unique key,
/// but that is no proof: a message that was forwarded to another topic can have the same key too.
///
/// This function therefore compares topics. A copy names its original topic in the property
/// `RETRY_TOPIC`, possibly without the namespace. If `message` is itself a retry, the `RETRY_TOPIC`
/// properties of the two are compared.
fn has_same_origin(copy: &MessageExt, message: &MessageExt) -> bool {
    let original_topic = |m: &MessageExt| m.properties.get(property::RETRY_TOPIC).cloned();
    original_topic(copy).is_none_or(|copy_origin| {
        let without_namespace = message.topic.rsplit('%').next();
        message.topic == copy_origin
            || without_namespace == Some(&copy_origin)
            || original_topic(message) == Some(copy_origin)
    })
}

/// Whether the group's subscription filters the message out. Returns `None` for an SQL92 filter,
/// which is not evaluated here.
fn is_filtered(message: &MessageExt, members: Option<&ConsumerConnection>) -> Option<bool> {
    let Some(subscription) = members.and_then(|m| m.subscription_table.get(&message.topic)) else {
        return Some(false);
    };
    if subscription.expression_type == "SQL92" {
        return None;
    }

    let tags = &subscription.tags_set;
    let tag = message.properties.get(property::TAGS);
    Some(!tags.is_empty() && !tags.contains("*") && !tag.is_some_and(|tag| tags.contains(tag)))
}

/// Returns the newest retry or dead letter of `message`, with the name of the broker that holds
/// this copy. `broker_name` is the broker that stores the message itself.
fn newest_copy<'a>(
    broker_name: &str,
    message: &MessageExt,
    failed: &'a FailedCopies,
) -> Option<&'a (String, MessageExt)> {
    let store_order = |m: &MessageExt| (m.store_timestamp, m.physical_offset);
    failed
        .copies
        .iter()
        .filter(|(_, copy)| has_same_origin(copy, message))
        // A retry or dead letter is stored after the message. So on the message's own broker, skip
        // the message itself and all earlier records.
        .filter(|(holder, copy)| holder != broker_name || store_order(copy) > store_order(message))
        .max_by_key(|(_, copy)| store_order(copy))
}

/// Determines what a consumer group has done with a message. If the group has failed to consume the
/// message, also returns the location of its newest copy (a retry or a dead letter).
///
/// `broker_name` is the broker that stores the message. `members` are the group's connections and
/// `stats` are its offsets on that broker; each is `None` if the broker has not reported it.
///
/// The caller must read `stats` before it searches for `failed_copies`. Otherwise a message that
/// fails between the two reads would look consumed: committed, and without a copy. The required
/// order rules that out, because the broker stores the copy before it commits the failed message's
/// offset.
fn consumption_state(
    broker_name: &str,
    message: &MessageExt,
    members: Option<&ConsumerConnection>,
    stats: Option<&ConsumeStats>,
    failed_copies: &FailedCopies,
) -> (MessageConsumptionState, Option<MessageCopyLocation>) {
    use MessageConsumptionState as State;

    let queue_offsets = |m: &MessageExt| {
        let queue = MessageQueue::new(&m.topic, broker_name, m.queue_id);
        stats?.offset_table.get(&queue)
    };
    let is_committed = |m: &MessageExt| {
        queue_offsets(m).is_some_and(|offsets| offsets.consumer_offset > m.queue_offset)
    };

    // If the message has failed, its newest copy determines the state.
    if let Some((copy_broker, copy)) = newest_copy(broker_name, message, failed_copies) {
        let state = if copy.topic.starts_with(DLQ_GROUP_TOPIC_PREFIX) {
            State::DeadLetter
        } else if !is_committed(copy) {
            State::Retrying
        } else if failed_copies.is_complete {
            State::ConsumedAfterRetry
        } else {
            // A consumer commits a retry even if the retry fails. A failure leaves another copy,
            // but the incomplete search may have missed that copy. So the outcome is unknown.
            State::Committed
        };
        let location = MessageCopyLocation {
            topic: copy.topic.clone(),
            broker: copy_broker.clone(),
            queue_id: copy.queue_id,
            queue_offset: copy.queue_offset,
            reconsume_times: copy.reconsume_times,
        };
        return (state, Some(location));
    }

    // No copy was found, so the state follows from the subscription and from the offsets in the
    // message's own queue. The first condition that applies decides.
    let is_fetched = queue_offsets(message)
        .and_then(|offsets| offsets.pull_offset)
        .is_some_and(|pull_offset| pull_offset > message.queue_offset);
    let has_queue_offsets = stats.is_some_and(|stats| stats.lite_lag.is_none());
    let state = if members.is_some_and(|m| m.message_model == MessageModel::Broadcasting) {
        State::Broadcasting
    } else if !has_queue_offsets {
        // The broker has not reported the offsets, or the group reads lite topics, whose offsets
        // are not listed.
        State::Unknown
    } else if is_filtered(message, members) == Some(true) {
        State::Filtered
    } else if is_committed(message) {
        // The committed offset also moves past messages that have failed or were filtered out. So
        // the message counts as `Consumed` only if both cases can be ruled out, and otherwise
        // merely as `Committed`.
        // - A failure is ruled out if the search for copies was complete.
        // - Filtering is ruled out if `is_filtered` has a result. It has none for an SQL92 filter,
        //   which is not evaluated here.
        let is_filter_known = is_filtered(message, members).is_some();
        if failed_copies.is_complete && is_filter_known {
            State::Consumed
        } else {
            State::Committed
        }
    } else if message.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
        // The message is itself a retry.
        State::Retrying
    } else if is_fetched {
        State::InFlight
    } else {
        State::Waiting
    };
    (state, None)
}

/// Returns the retry topics of a group: `pull_retry_topic`, and every retry topic in which the group
/// has offsets. A group that uses pop has a separate retry topic for each topic that it consumes.
fn retry_topics_of_group(pull_retry_topic: &str, stats: Option<&ConsumeStats>) -> BTreeSet<String> {
    let mut retry_topics: BTreeSet<String> = stats
        .into_iter()
        .flat_map(|stats| stats.offset_table.keys())
        .filter(|queue| queue.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
        .map(|queue| queue.topic.clone())
        .collect();
    retry_topics.insert(pull_retry_topic.to_owned());
    retry_topics
}

impl AdminClient {
    /// Returns what each consumer group of a message's topic has done with the message. At most
    /// `MAX_GROUPS` groups are examined.
    ///
    /// `broker_name` is the name of the broker group that stores the message, and `address` is the
    /// address of its master.
    ///
    /// The call fails only if the consumer groups cannot be listed. If any other request fails, the
    /// group's state is reported less precisely, for example as `Committed` instead of `Consumed`.
    pub async fn message_consumption(
        &self,
        broker_name: &str,
        address: &str,
        message: &MessageExt,
    ) -> Result<Vec<MessageConsumption>> {
        let (groups, index_lookup) = join(
            self.topic_consume_by_who(address, &message.topic),
            self.copies_in(address, &message.topic, message),
        )
        .await;

        // Retries and dead letters are found through the broker's message index, so finding none
        // proves nothing unless that index works. `index_lookup` tests the index by looking up the
        // message itself. That lookup finds nothing if, for example, the message has no unique key
        // or the broker has no index. The search for retries and dead letters then counts as
        // incomplete.
        let is_indexed = index_lookup.is_ok_and(|messages| !messages.is_empty());

        let describe_consumption = |group: String| async move {
            let (stats, members) = join(
                self.consume_stats(address, &group, None),
                self.consumer_connection(address, &group),
            )
            .await;
            let stats = stats.ok();
            let members = members.ok().flatten();

            // Search for retries and dead letters only after reading the offsets in `stats`. In the
            // opposite order, a message that fails in between would look consumed.
            let mut failed_copies = self
                .failed_copies(broker_name, address, &group, message, stats.as_ref())
                .await;
            failed_copies.is_complete &= is_indexed;

            let (state, newest_copy_location) = consumption_state(
                broker_name,
                message,
                members.as_ref(),
                stats.as_ref(),
                &failed_copies,
            );
            MessageConsumption {
                group,
                state,
                text: state.text(),
                copy: newest_copy_location,
            }
        };

        let groups: Vec<String> = groups?.group_list.into_iter().take(MAX_GROUPS).collect();
        let rows = stream::iter(groups).map(describe_consumption);
        Ok(rows.buffered(CONCURRENT_GROUPS).collect().await)
    }

    /// Finds the broker that stores a message, and calls [`Self::message_consumption`] there.
    ///
    /// # Errors
    ///
    /// [`AdminError::TopicNotFound`] if none of the topic's brokers has the message.
    pub async fn consumption_of(&self, message: &MessageExt) -> Result<Vec<MessageConsumption>> {
        let route = self.require_route(&message.topic).await?;
        let host = message.store_host.to_string();
        let mut brokers = Vec::from_iter(route_brokers(&route));
        // Try the message's store host first. The other brokers are tried too, because the store
        // host is stale after a failover or after the broker has moved.
        brokers.sort_by_key(|(_, address)| *address != host);

        for (broker, address) in &brokers {
            let lookup = self.view_message(address, message.physical_offset).await;
            if matches!(lookup, Ok(Some(stored)) if stored.msg_id == message.msg_id) {
                return self.message_consumption(broker, address, message).await;
            }
        }
        Err(AdminError::TopicNotFound(message.topic.clone()))
    }

    /// Returns the messages in `topic` that have the same unique key as `message` and are not older
    /// than `message`.
    async fn copies_in(
        &self,
        address: &str,
        topic: &str,
        message: &MessageExt,
    ) -> Result<Vec<MessageExt>> {
        let kind = MessageKeyKind::UniqueKey;
        let id = message.unique_id();
        let query = MessageKeyQuery::new(topic, kind, id, MAX_COPIES.into());
        let mut copies = self.query_message(address, &query).await?;
        copies.retain(|copy| copy.store_timestamp >= message.store_timestamp);
        Ok(copies)
    }

    /// Searches for the copies of `message` that were stored because `group` failed to consume it:
    /// its retries and dead letters. If a query fails, the result is marked as incomplete.
    ///
    /// `broker_name` and `address` identify the broker that stores the message. `stats` are the
    /// group's offsets on that broker, which reveal its retry topics.
    async fn failed_copies(
        &self,
        broker_name: &str,
        address: &str,
        group: &str,
        message: &MessageExt,
        stats: Option<&ConsumeStats>,
    ) -> FailedCopies {
        let pull_retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
        let dead_letter_topic = format!("{DLQ_GROUP_TOPIC_PREFIX}{group}");

        let retry_topics = retry_topics_of_group(&pull_retry_topic, stats);

        // Query the retries, and meanwhile look up the route of the dead-letter topic. Retries stay
        // on the message's broker. They are in a retry topic, or in the schedule topic while they
        // are not due yet.
        let mut retry_queries = Vec::new();
        for topic in &retry_topics {
            retry_queries.push(self.copies_in(address, topic, message));
        }
        let (retries, mut scheduled, dead_letter_route) = join3(
            join_all(retry_queries),
            self.copies_in(address, SCHEDULE_TOPIC, message),
            self.topic_route(&dead_letter_topic),
        )
        .await;

        // Without the route of the dead-letter topic, some of its brokers may be missed.
        let mut is_complete = dead_letter_route.is_ok();

        // The schedule topic holds the retries of all groups.
        if let Ok(copies) = &mut scheduled {
            // If the query has returned the maximum number of copies, this group's copies may have
            // been cut off.
            is_complete &= copies.len() < MAX_COPIES.into();

            // Keep only the copies whose destination (`REAL_TOPIC`) is this group's retry topic.
            copies.retain(|copy| {
                copy.properties.get(property::REAL_TOPIC) == Some(&pull_retry_topic)
            });
        }

        // Pair each response with the name of the broker that has sent it.
        let mut responses: Vec<_> = retries
            .into_iter()
            .chain([scheduled])
            .map(|response| (broker_name.to_owned(), response))
            .collect();

        // Query every broker of the dead-letter topic, because ordered consumers may send a dead
        // letter to any of them. Add the message's own broker, because a new dead-letter topic may
        // have no route yet.
        let mut dead_letter_brokers =
            route_brokers(&dead_letter_route.ok().flatten().unwrap_or_default());
        dead_letter_brokers.insert(broker_name.to_owned(), address.to_owned());
        responses.extend(
            self.query_dead_letters(dead_letter_brokers, &dead_letter_topic, message)
                .await,
        );

        let mut copies = Vec::new();
        for (responding_broker, response) in responses {
            is_complete &= response.is_ok();
            let messages = response.unwrap_or_default().into_iter();
            copies.extend(messages.map(|copy| (responding_broker.clone(), copy)));
        }
        FailedCopies {
            copies,
            is_complete,
        }
    }

    /// Queries the dead-letter topic `topic` on each of `brokers`, which maps broker names to
    /// addresses, for copies of `message`. Returns each broker's name with its response.
    async fn query_dead_letters(
        &self,
        brokers: BTreeMap<String, String>,
        topic: &str,
        message: &MessageExt,
    ) -> Vec<(String, Result<Vec<MessageExt>>)> {
        let short_timeout_client = self.clone().with_timeout(DEAD_LETTER_TIMEOUT);
        let mut queries = Vec::new();
        for address in brokers.values() {
            queries.push(short_timeout_client.copies_in(address, topic, message));
        }
        let responses = join_all(queries).await;
        brokers.into_keys().zip(responses).collect()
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

    /// Returns the test message as it is stored in `topic`, at offset 5 of its queue. If `topic` is
    /// `T`, the result is the original message. For any other topic, the result is a copy of it.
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

    /// Returns the consumption state of the test message. Each item of `offsets` is a topic with
    /// its committed offset and its fetched offset. `copies` lists the topics of the message's
    /// copies, oldest first.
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
        let failed = FailedCopies {
            copies: copies
                .iter()
                .zip(1..)
                .map(|(topic, time)| ("a".to_owned(), stored(topic, time)))
                .collect(),
            is_complete,
        };
        consumption_state("a", &stored(topic, 0), members, Some(&stats), &failed).0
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

        // A message can be a dead letter before the committed offset passes it. In a group that
        // uses pop, an earlier unacknowledged message holds the offset back.
        assert_eq!(state(&[("T", 0, 9)], &["%DLQ%g"]), DeadLetter);
        // In these cases, the message that is looked up is itself a retry.
        assert_eq!(state_of(RETRIES, None, &pending, &[], true), Retrying);
        assert_eq!(
            state_of(RETRIES, None, &done, &["%DLQ%g"], true),
            DeadLetter
        );
    }

    #[test]
    fn an_unverifiable_outcome_is_not_reported_as_consumed() {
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
