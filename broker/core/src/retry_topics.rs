//! Determines which consumer group owns a retry topic.
//!
//! The name alone is ambiguous (upstream `KeyBuilder`). `%RETRY%a_b_c` can be the retry topic of:
//!
//! - the group `a_b_c`, for pulls,
//! - the group `a`, for pops from the topic `b_c`,
//! - the group `a_b`, for pops from the topic `c`.
//!
//! A group that pops owns a retry topic if the group has a committed offset in that topic. The
//! group gets this offset before its first retry is stored. If the name could also belong to
//! another group, retries go to the topic `%RETRY%a+b_c` instead. That name is unambiguous, because
//! group and topic names contain no `+`. With these rules, ownership needs no additional stored
//! state, and Apache's brokers reach the same result.

use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;

use crate::metadata::topic::MAX_RETRY_TOPIC_BYTES;
use crate::pop::PopSourceTopicKind;
use crate::state::BrokerMetadata;

/// The consumers whose messages a retry topic holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryTopicOwner<'a> {
    /// The consumer group.
    pub group: &'a str,
    /// The topic from which the group pops; `None` for the retry topic of pulls.
    pub pop_topic: Option<&'a str>,
}

/// Every way to split a retry topic's name, without its `%RETRY%` prefix, into a group and a topic.
///
/// A name that is too long for any topic yields nothing. This bounds the work for a name that comes
/// from a request, because callers do a lookup for each result.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    let valid_name = if name.len() <= MAX_RETRY_TOPIC_BYTES {
        name
    } else {
        ""
    };
    valid_name
        .match_indices('_')
        .map(|(index, _)| (&name[..index], &name[index + 1..]))
}

impl BrokerMetadata {
    /// Returns the owner of a retry topic, or `None` for other topics. The metadata may not
    /// identify an owner. In that case, `requesting_group` counts as the owner if `topic` is a
    /// possible name for one of that group's retry topics.
    pub fn retry_topic_owner<'a>(
        &self,
        topic: &'a str,
        requesting_group: Option<&str>,
    ) -> Option<RetryTopicOwner<'a>> {
        let name = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX)?;
        let pop_owner = name
            .split_once('+')
            .or_else(|| self.ambiguous_pop_owner(topic, name, requesting_group));
        Some(RetryTopicOwner {
            group: pop_owner.map_or(name, |(group, _)| group),
            pop_topic: pop_owner.map(|(_, pop_topic)| pop_topic),
        })
    }

    /// Finds the owner of a pop retry topic whose name is ambiguous. Returns the consumer group and
    /// the topic from which that group pops. `name` is the retry topic's name without the prefix,
    /// and contains no `+`. Returns `None` if the topic counts as a retry topic for pulls.
    fn ambiguous_pop_owner<'a>(
        &self,
        topic: &'a str,
        name: &'a str,
        requesting_group: Option<&str>,
    ) -> Option<(&'a str, &'a str)> {
        let requester = splits(name).find(|(group, _)| Some(*group) == requesting_group);

        // In a store that Apache's broker has written, several groups may share a retry topic.
        // Prefer the requesting group if it is one of them.
        if requester.is_some_and(|(group, _)| self.offsets.query(group, topic, 0).is_some()) {
            return requester;
        }

        let is_pull_retry_topic =
            self.groups.find(name).is_some() || self.offsets.query(name, topic, 0).is_some();
        if is_pull_retry_topic {
            return None;
        }

        // Choose any group that has an offset in the topic. If there is none, choose the requesting
        // group, provided that the name can be split into that group and a topic.
        self.pop_owners_with_offset(topic).next().or(requester)
    }

    /// Whether a retry topic holds the pop retries of a group other than `group`.
    pub fn is_retry_topic_of_other(&self, topic: &str, group: &str) -> bool {
        self.pop_owners_with_offset(topic)
            .any(|(other, _)| other != group)
    }

    /// Whether a group may read this retry topic for its pops.
    pub fn owns_pop_retry_topic(&self, topic: &str, group: &str) -> bool {
        self.offsets.query(group, topic, 0).is_some()
            || self
                .retry_topic_owner(topic, Some(group))
                .is_some_and(|owner| owner.group == group)
    }

    /// Chooses the form of the retry topic in which new retries are stored when `group` pops from
    /// the topic `popped`. Normally the form is `%RETRY%group_topic`, which all clients know. If
    /// that name could also belong to another group, `%RETRY%group+topic` is used instead.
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

    /// Returns the groups that have an offset in a pop retry topic, each with the original topic
    /// from which the group pops.
    fn pop_owners_with_offset<'a>(
        &self,
        topic: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        let name = topic.strip_prefix(RETRY_GROUP_TOPIC_PREFIX);
        let candidates = splits(name.unwrap_or_default());
        self.offsets
            .filter_paired_with(topic, candidates, |(group, _)| group)
            .into_iter()
            .filter(move |(group, _)| self.offsets.query(group, topic, 0).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_no_topic_can_have_is_not_split() {
        let longest_name = "_".repeat(MAX_RETRY_TOPIC_BYTES);
        assert_eq!(splits(&longest_name).count(), MAX_RETRY_TOPIC_BYTES);
        assert_eq!(splits(&format!("{longest_name}_")).count(), 0);
    }
}
