//! Maps a message group or a lite topic to one of the write queues of all broker groups.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::body::TopicConfig;
use crate::constants::{ORDER_PLACEMENT, PLACEMENT_CLUSTER};
use crate::lite;
use crate::message::java_string_hash;

/// The topic attribute in which brokers store the topic's [`OrderTopicQueueCounts`].
pub const ORDER_QUEUES: &str = "order.queues";

/// Maps a key to a queue index below `queue_count` (Guava's `Hashing.consistentHash` over Java's
/// string hash). The mapping must never change, or the order of a key's messages would be lost.
pub fn queue_of_key(key: &str, queue_count: i32) -> i32 {
    let mut state = i64::from(java_string_hash(key)).cast_unsigned();
    let mut queue = 0;
    loop {
        state = state
            .wrapping_mul(2_862_933_555_777_941_757)
            .wrapping_add(1);
        let step = ((state >> 33) as i32).wrapping_add(1);
        let next = (f64::from(queue + 1) / (f64::from(step) / f64::from(1_u32 << 31))) as i32;
        if !(0..queue_count).contains(&next) {
            return queue;
        }
        queue = next;
    }
}

/// Whether the topic maps each key to one fixed queue, chosen from the queues of all broker groups.
/// This is always true for a topic that is the parent of lite topics.
pub fn is_placed(config: &TopicConfig) -> bool {
    let placement = config.attributes.get(ORDER_PLACEMENT);
    placement.is_some_and(|value| value == PLACEMENT_CLUSTER) || lite::is_parent(&config.attributes)
}

/// The write queue count of one broker group, with the revision of that count. The type is ordered
/// by revision first, so a newer value compares greater than an older one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct VersionedWriteQueueCount {
    revision: u64,
    write_queue_nums: i32,
}

/// The number of a topic's write queues in each broker group. The text form lists the name, queue
/// count and revision of each group: `broker-a:4:1;broker-b:8:2`. A group that has left keeps an
/// entry with the count 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderTopicQueueCounts(BTreeMap<String, VersionedWriteQueueCount>);

impl OrderTopicQueueCounts {
    /// Reads the counts from a topic's [`ORDER_QUEUES`] attribute.
    pub fn of(config: &TopicConfig) -> Option<Self> {
        config.attributes.get(ORDER_QUEUES)?.parse().ok()
    }

    /// Returns the broker group and the queue id to which `key` maps, or `None` if the topic has no
    /// write queue. For the mapping, the queues are ordered by broker name and id (upstream
    /// `SendMessageQueueSelector`, `MessageQueueSelector`).
    pub fn owner(&self, key: &str) -> Option<(&str, i32)> {
        let queue_counts = self.0.values().map(|entry| entry.write_queue_nums);
        let mut index = queue_of_key(key, queue_counts.fold(0, i32::saturating_add));
        for (group, entry) in &self.0 {
            if index < entry.write_queue_nums {
                return Some((group, index));
            }
            index -= entry.write_queue_nums;
        }
        None
    }

    /// Sets the queue count of a group, and increments its revision if the count has changed.
    pub fn set(&mut self, group: &str, write_queue_nums: i32) {
        if self.queues_of(group) != write_queue_nums {
            let entry = self.0.entry(group.to_owned()).or_default();
            let revision = entry.revision.saturating_add(1);
            *entry = VersionedWriteQueueCount {
                revision,
                write_queue_nums,
            };
        }
    }

    /// The number of a group's queues.
    pub fn queues_of(&self, group: &str) -> i32 {
        self.0.get(group).map_or(0, |entry| entry.write_queue_nums)
    }

    /// Merges the responses of other broker groups. Each response holds the queue counts that its
    /// group knows, or `None` if that group does not map this topic's keys to fixed queues.
    ///
    /// A group that has responded is authoritative for its own count. For a group that has not
    /// responded, the newest known entry is kept. If the user has declared such a group lost
    /// (`lost_groups`), its count is set to 0 instead.
    pub fn merge(&mut self, responses: &[(&str, Option<Self>)], lost_groups: &[&str]) {
        // Keep the newest entry that any response has for each group.
        let reported_counts = responses.iter().filter_map(|(_, counts)| counts.as_ref());
        for (group, entry) in reported_counts.flat_map(|counts| &counts.0) {
            let local_entry = self.0.entry(group.clone()).or_default();
            *local_entry = (*local_entry).max(*entry);
        }

        // Set the queue count of each group that the user has declared lost to 0. Skip a group that
        // has responded, because it evidently still exists.
        for group in lost_groups {
            if responses.iter().all(|(name, _)| name != group) {
                self.set(group, 0);
            }
        }

        // Each broker group that has responded is authoritative for its own queue count.
        for (group, counts) in responses {
            self.set(
                group,
                counts.as_ref().map_or(0, |counts| counts.queues_of(group)),
            );
        }
    }
}

impl fmt::Display for OrderTopicQueueCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (group, entry)) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { ";" };
            write!(
                f,
                "{separator}{group}:{}:{}",
                entry.write_queue_nums, entry.revision
            )?;
        }
        Ok(())
    }
}

/// The text is not a valid [`OrderTopicQueueCounts`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{ORDER_QUEUES} must have the form broker-a:4:1;broker-b:4:1")]
pub struct ParseQueueCountsError;

impl FromStr for OrderTopicQueueCounts {
    type Err = ParseQueueCountsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse_entry = |entry_text: &str| {
            let mut parts = entry_text.rsplitn(3, ':');
            let revision = parts.next()?.parse().ok()?;
            let write_queue_nums = parts.next()?.parse().ok().filter(|n: &i32| *n >= 0)?;
            let entry = VersionedWriteQueueCount {
                revision,
                write_queue_nums,
            };
            Some((parts.next()?.to_owned(), entry))
        };

        let entries: Option<_> = text.split_terminator(';').map(parse_entry).collect();
        entries.map(Self).ok_or(ParseQueueCountsError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> OrderTopicQueueCounts {
        text.parse().unwrap()
    }

    #[test]
    fn a_key_stays_in_the_queue_where_upstream_puts_it() {
        // Broker names are sorted as strings, so broker-10 comes before broker-2.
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
    fn queue_counts_round_trip_through_text() {
        for text in ["", "a:4:1", "a:0:7;b:c:8:2"] {
            assert_eq!(list(text).to_string(), text);
        }
        for wrong in ["a", "a:4", "a:-1:1", "a:4:1;;"] {
            assert_eq!(
                wrong.parse::<OrderTopicQueueCounts>(),
                Err(ParseQueueCountsError)
            );
        }
    }

    #[test]
    fn only_a_group_itself_or_the_user_changes_its_queue_count() {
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
}
