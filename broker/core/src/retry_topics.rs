//! Who owns a retry topic.
//!
//! Its name does not tell: `%RETRY%a_b_c` is that of the group `a_b_c` for pulls, and those of `a`
//! for pops of `b_c` and of `a_b` for pops of `c` (upstream `KeyBuilder`). A group that pops owns
//! it if it has a committed offset there, which it gets before its first retry is stored. Retries
//! whose name could be another group's go to the topic with the second form, `%RETRY%a+b_c`, which
//! is unique because names have no `+`. So nothing new is stored, and Apache's brokers agree.

use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use crate::pop::PopSourceTopicKind;
use crate::state::BrokerMetadata;

/// The consumers whose messages a retry topic holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryTopicOwner<'a> {
    /// Their group.
    pub group: &'a str,
    /// The topic from which they pop; `None` for the retry topic of pulls.
    pub pop_topic: Option<&'a str>,
}

/// The groups and topics that give this name, which is without its prefix.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('_')
        .map(|(at, _)| (&name[..at], &name[at + 1..]))
}

impl BrokerMetadata {
    /// The owner of a retry topic; `None` for other topics. If the tables name no owner, it is the
    /// group that asks, if the name fits it.
    pub fn retry_topic_owner<'a>(
        &self,
        topic: &'a str,
        asking: Option<&str>,
    ) -> Option<RetryTopicOwner<'a>> {
        let name = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX)?;
        let is_asking = |(group, _): &(&str, &str)| Some(*group) == asking;
        let popping = name.split_once('+').or_else(|| {
            // Groups in a store of Apache's broker may share a topic.
            let claims = || self.claims(topic);
            let own = claims().find(is_asking);
            let is_of_pulls =
                || self.groups.find(name).is_some() || self.offsets.query(name, topic, 0).is_some();
            if own.is_some() || is_of_pulls() {
                return own;
            }
            claims().next().or_else(|| splits(name).find(is_asking))
        });
        Some(RetryTopicOwner {
            group: popping.map_or(name, |(group, _)| group),
            pop_topic: popping.map(|(_, popped)| popped),
        })
    }

    /// Whether a retry topic holds messages of a group that pops, other than this one.
    pub fn is_retry_topic_of_other(&self, topic: &str, group: &str) -> bool {
        self.claims(topic).any(|(other, _)| other != group)
    }

    /// Whether a group may read this retry topic for its pops.
    pub fn owns_pop_retry_topic(&self, topic: &str, group: &str) -> bool {
        self.offsets.query(group, topic, 0).is_some()
            || self
                .retry_topic_owner(topic, Some(group))
                .is_some_and(|owner| owner.group == group)
    }

    /// The form of the retry topic for new retries of a group's pops: the first one, which all
    /// clients know, unless its name could be another group's.
    pub fn pop_retry_kind(&self, group: &str, popped: &str) -> PopSourceTopicKind {
        let topic = PopSourceTopicKind::Retry.topic(group, popped);
        let name = &topic[RETRY_GROUP_TOPIC_PREFIX.len()..];
        let is_rival = |(other, popped): (&str, &str)| {
            other != group && self.groups.find(other).is_some() && self.topics.get(popped).is_some()
        };
        if self.groups.find(name).is_some()
            || splits(name).any(is_rival)
            || self.is_retry_topic_of_other(&topic, group)
        {
            PopSourceTopicKind::RetryV2
        } else {
            PopSourceTopicKind::Retry
        }
    }

    /// The groups that have an offset in a retry topic for pops, with the topics that they pop.
    fn claims<'a>(&self, topic: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let name = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX);
        splits(name.unwrap_or_default())
            .filter(move |(group, _)| self.offsets.query(group, topic, 0).is_some())
    }
}
