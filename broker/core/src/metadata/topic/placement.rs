//! The queue of a message group or a lite topic, among the write queues of all broker groups.
//!
//! The name servers know only the groups that are up. So each group keeps the list of all queues in
//! an attribute of the topic, and its master corrects it in rounds, in which it asks the other
//! masters (`docs/adr/0013-owner-queues.md`).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use protocol::body::TopicConfig;
use protocol::constants::{ORDER_PLACEMENT, PLACEMENT_CLUSTER};
use protocol::lite;
use protocol::message::java_string_hash;
use tokio::sync::{Notify, watch};

use super::{Topic, TopicConfigManager};
use crate::metadata::committer::{MetadataChangeBatch, MetadataCommitError};

/// The attribute of a topic with its [`OrderQueues`]. Brokers write it.
pub const ORDER_QUEUES: &str = "order.queues";
/// The attribute with the name of the broker group that has written [`ORDER_QUEUES`]. The default
/// name is that of the host, so a store can come back under another one.
pub const ORDER_WRITER: &str = "order.writer";

/// The index of a key's queue among this many (Guava `Hashing.consistentHash` over Java's hash). It
/// must never change, or the order of a key's messages would be lost.
pub fn queue_of_key(key: &str, queues: i32) -> i32 {
    let mut state = i64::from(java_string_hash(key)).cast_unsigned();
    let mut queue = 0;
    loop {
        state = state
            .wrapping_mul(2_862_933_555_777_941_757)
            .wrapping_add(1);
        let step = ((state >> 33) as i32).wrapping_add(1);
        let next = f64::from(queue + 1) / (f64::from(step) / f64::from(1_u32 << 31));
        let next = next as i32;
        if !(0..queues).contains(&next) {
            return queue;
        }
        queue = next;
    }
}

fn message_type(config: &TopicConfig) -> &str {
    config
        .attributes
        .get("message.type")
        .map_or("", |kind| kind)
}

/// Makes [`PLACEMENT_CLUSTER`] the default of a topic that cannot have had message groups from gRPC
/// clients before this change. `checks_types` is `enableTopicMessageTypeCheck`.
///
/// A new topic takes no list along: it may be a copy from another cluster, whose groups would never
/// answer.
pub fn set_default_placement(
    before: Option<&TopicConfig>,
    after: &mut TopicConfig,
    checks_types: bool,
) {
    let takes_groups =
        |config: &TopicConfig| !checks_types || matches!(message_type(config), "FIFO" | "MIXED");
    if takes_groups(after) && !before.is_some_and(takes_groups) {
        let placement = after.attributes.entry(ORDER_PLACEMENT.to_owned());
        placement.or_insert_with(|| PLACEMENT_CLUSTER.to_owned());
    }
    if before.is_none() || !is_placed(after) {
        after.attributes.remove(ORDER_QUEUES);
        after.attributes.remove(ORDER_WRITER);
    }
}

/// Whether the queues of all broker groups count. For a parent of lite topics they always do.
pub(super) fn is_placed(config: &TopicConfig) -> bool {
    let placement = config.attributes.get(ORDER_PLACEMENT);
    placement.is_some_and(|value| value == PLACEMENT_CLUSTER) || lite::is_parent(&config.attributes)
}

/// What is known about one broker group. The greater of two entries is the newer one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct OrderQueuesEntry {
    revision: u64,
    queues: i32,
}

/// The number of a topic's write queues in each broker group. As text, it has name, number and
/// revision of each: `broker-a:4:1;broker-b:8:2`. A group that has left stays with the number 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderQueues(BTreeMap<String, OrderQueuesEntry>);

impl OrderQueues {
    /// The broker group and the queue id of a key; `None` if there is no queue. Queues are ordered
    /// by broker name and id (upstream `SendMessageQueueSelector`, `MessageQueueSelector`).
    pub fn owner(&self, key: &str) -> Option<(&str, i32)> {
        let all = self.0.values().map(|entry| entry.queues);
        let mut index = queue_of_key(key, all.fold(0, i32::saturating_add));
        for (group, entry) in &self.0 {
            if index < entry.queues {
                return Some((group, index));
            }
            index -= entry.queues;
        }
        None
    }

    /// Notes how many queues a group has now.
    pub fn set(&mut self, group: &str, queues: i32) {
        if self.queues_of(group) != queues {
            let entry = self.0.entry(group.to_owned()).or_default();
            let revision = entry.revision.saturating_add(1);
            *entry = OrderQueuesEntry { revision, queues };
        }
    }

    /// The number of a group's queues.
    pub fn queues_of(&self, group: &str) -> i32 {
        self.0.get(group).map_or(0, |entry| entry.queues)
    }

    /// Takes in what other groups have answered: each its own list, or `None` if it does not place
    /// this topic. A group decides about its own number. Of one that has not answered, the newest
    /// entry stays, unless the user has declared it `lost`.
    pub fn merge(&mut self, answers: &[(&str, Option<Self>)], lost: &[&str]) {
        let lists = answers.iter().filter_map(|(_, list)| list.as_ref());
        for (group, entry) in lists.flat_map(|list| &list.0) {
            let known = self.0.entry(group.clone()).or_default();
            *known = (*known).max(*entry);
        }
        for group in lost {
            if answers.iter().all(|(name, _)| name != group) {
                self.set(group, 0);
            }
        }
        for (group, list) in answers {
            self.set(group, list.as_ref().map_or(0, |list| list.queues_of(group)));
        }
    }
}

impl fmt::Display for OrderQueues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (group, entry)) in self.0.iter().enumerate() {
            let separator = if at == 0 { "" } else { ";" };
            write!(f, "{separator}{group}:{}:{}", entry.queues, entry.revision)?;
        }
        Ok(())
    }
}

/// A text that is no [`OrderQueues`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{ORDER_QUEUES} must have the form broker-a:4:1;broker-b:4:1")]
pub struct ParseOrderQueuesError;

impl FromStr for OrderQueues {
    type Err = ParseOrderQueuesError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let entry = |text: &str| {
            let mut parts = text.rsplitn(3, ':');
            let revision = parts.next()?.parse().ok()?;
            let queues = parts.next()?.parse().ok().filter(|n: &i32| *n >= 0)?;
            let entry = OrderQueuesEntry { revision, queues };
            Some((parts.next()?.to_owned(), entry))
        };
        let entries: Option<_> = text.split_terminator(';').map(entry).collect();
        entries.map(Self).ok_or(ParseOrderQueuesError)
    }
}

/// The part of a [`Topic`] whose keys are spread over all broker groups.
pub struct TopicPlacement {
    /// `None` until the first round that has reached all registered masters.
    pub queues: Option<OrderQueues>,
    /// The round that the first send has asked for. Tools create or change a topic on one group
    /// after the other, so an earlier round may have seen only some of that.
    pub first_round: OnceLock<u64>,
}

impl TopicPlacement {
    pub(super) fn new(config: &TopicConfig, before: Option<&Topic>) -> Option<Box<Self>> {
        let first_round = || {
            let same = before.filter(|t| t.config.writable_queues() == config.writable_queues());
            Some(same?.placement.as_ref()?.first_round.clone())
        };
        is_placed(config).then(|| {
            let queues = config.attributes.get(ORDER_QUEUES);
            Box::new(Self {
                queues: queues.and_then(|text| text.parse().ok()),
                first_round: first_round().unwrap_or_default(),
            })
        })
    }
}

/// Starts and counts the rounds. They run one after the other, and are numbered from 1.
#[derive(Default)]
pub struct PlacementRounds {
    wanted: Notify,
    must_announce: AtomicBool,
    begun: AtomicU64,
    finished: watch::Sender<u64>,
}

impl PlacementRounds {
    /// Asks for a round that begins after this call, and returns its number.
    pub fn request(&self) -> u64 {
        let number = self.begun.load(Ordering::SeqCst) + 1;
        self.wanted.notify_one();
        number
    }

    /// Asks for a round that makes the other masters begin one, because this group has changed.
    pub fn announce(&self) {
        self.must_announce.store(true, Ordering::SeqCst);
        self.request();
    }

    /// Waits until a round is asked for.
    pub async fn requested(&self) {
        self.wanted.notified().await;
    }

    /// Begins a round. Returns whether it has something to announce.
    pub fn begin(&self) -> bool {
        self.begun.fetch_add(1, Ordering::SeqCst);
        self.must_announce.swap(false, Ordering::SeqCst)
    }

    /// Ends the current round, whatever its outcome.
    pub fn finish(&self) {
        let current = self.begun.load(Ordering::SeqCst);
        self.finished.send_replace(current);
    }

    /// Ends all waits, because no round will follow.
    pub fn close(&self) {
        self.finished.send_replace(u64::MAX);
    }

    /// Waits for the end of this round.
    pub async fn wait(&self, round: u64) {
        if *self.finished.borrow() < round {
            let mut finished = self.finished.subscribe();
            // The sender is a part of `self`.
            let _ = finished.wait_for(|finished| *finished >= round).await;
        }
    }
}

impl TopicConfigManager {
    /// Whether a topic has a [`TopicPlacement`].
    pub fn has_placed_topics(&self) -> bool {
        self.table().iter().any(|topic| topic.placement.is_some())
    }

    /// Tells the other masters about a change of this broker that may concern all its queues.
    pub fn announce_placement(&self) {
        if self.has_placed_topics() {
            self.placement_rounds.announce();
        }
    }

    /// Stores the list that `next` returns for each topic with a [`TopicPlacement`], if it returns
    /// one. `own` is the name of this broker group. Returns whether a list has changed.
    pub fn update_order_queues(
        &self,
        own: &str,
        next: impl Fn(&Topic, &TopicPlacement) -> Option<OrderQueues>,
    ) -> Result<bool, MetadataCommitError> {
        let _writing = self.writing.lock();
        let before = self.table.load_full();
        let changed = |topic: &Topic| {
            let placement = topic.placement.as_deref()?;
            let queues = next(topic, placement).filter(|q| Some(q) != placement.queues.as_ref())?;
            tracing::info!(topic = topic.name(), %queues, "the queues for ordered messages");
            let mut config = topic.config.clone();
            let attributes = &mut config.attributes;
            attributes.insert(ORDER_QUEUES.to_owned(), queues.to_string());
            attributes.insert(ORDER_WRITER.to_owned(), own.to_owned());
            Some(Topic::new(config, Some(topic)))
        };
        let changed: Vec<Topic> = before.iter().filter_map(|topic| changed(topic)).collect();
        if changed.is_empty() {
            return Ok(false);
        }
        let configs = changed.iter().map(|topic| topic.config.clone());
        self.agreement
            .propose(MetadataChangeBatch::of_topics(configs))?;
        let mut topics = before.topics.clone();
        for topic in changed {
            topics.put(Arc::new(topic));
        }
        self.publish(&before, topics);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> OrderQueues {
        text.parse().unwrap()
    }

    #[test]
    fn a_key_stays_in_the_queue_where_upstream_puts_it() {
        // As texts, broker-10 comes before broker-2.
        let queues = list("broker-2:5:1;broker-10:3:1;broker-0:0:2");
        for (key, index, owner) in [
            ("a", 0, ("broker-10", 0)),
            ("group-0", 1, ("broker-10", 1)),
            ("group-1", 7, ("broker-2", 4)),
            ("group-2", 0, ("broker-10", 0)),
            ("group-3", 6, ("broker-2", 3)),
            ("order-1", 3, ("broker-2", 0)),
            ("order-2", 2, ("broker-10", 2)),
        ] {
            assert_eq!(queue_of_key(key, 8), index, "{key}");
            assert_eq!(queue_of_key(key, 1), 0);
            assert_eq!(queues.owner(key), Some(owner), "{key}");
            assert_eq!(list("a:0:2").owner(key), None);
        }
    }

    #[test]
    fn a_list_is_read_as_it_was_written() {
        for text in ["", "a:4:1", "a:0:7;b:c:8:2"] {
            assert_eq!(list(text).to_string(), text);
        }
        for wrong in ["a", "a:4", "a:-1:1", "a:4:1;;"] {
            assert_eq!(wrong.parse::<OrderQueues>(), Err(ParseOrderQueuesError));
        }
    }

    #[test]
    fn only_a_group_itself_or_the_user_changes_its_number() {
        let merged = |of_b: Option<Option<&str>>, lost: &[&str]| {
            let mut known = list("b:4:1;c:4:2");
            let answers = Vec::from_iter(of_b.map(|text| ("b", text.map(list))));
            known.merge(&answers, lost);
            known.to_string()
        };
        assert_eq!(merged(None, &[]), "b:4:1;c:4:2", "both are away");
        assert_eq!(merged(Some(None), &[]), "b:0:2;c:4:2", "deleted on b");
        let knows_less = Some(Some("b:8:1;c:9:1"));
        assert_eq!(merged(knows_less, &[]), "b:8:1;c:4:2");
        let knows_more = Some(Some("b:4:1;c:0:3;d:2:1"));
        assert_eq!(merged(knows_more, &[]), "b:4:1;c:0:3;d:2:1");
        let restored = Some(Some("b:2:0"));
        assert_eq!(merged(restored, &[]), "b:2:2;c:4:2");
        let same = Some(Some("b:4:1"));
        assert_eq!(merged(same, &["b", "c", "x"]), "b:4:1;c:0:3");
    }

    #[test]
    fn only_topics_without_earlier_message_groups_are_placed_unasked() {
        let topic = |kind: &str| {
            let mut config = TopicConfig::new("t", 4, 6);
            config.attributes.insert("message.type".into(), kind.into());
            config
        };
        for (before, after, checks_types, expected) in [
            (None, "FIFO", true, true),
            (None, "MIXED", true, true),
            (None, "NORMAL", true, false),
            (None, "NORMAL", false, true),
            (Some("NORMAL"), "FIFO", true, true),
            (Some("NORMAL"), "FIFO", false, false),
            (Some("FIFO"), "FIFO", true, false),
            (Some("FIFO"), "MIXED", true, false),
            (Some("LITE"), "LITE", true, true),
        ] {
            let mut config = topic(after);
            set_default_placement(before.map(topic).as_ref(), &mut config, checks_types);
            assert_eq!(is_placed(&config), expected, "{before:?} {after}");
        }
    }
}
