//! Tells a broker group which consumer groups read its topics.
//!
//! A broker knows about an offline consumer group only from that group's stored offsets. The broker
//! has no such offsets if the consumers ran only while the broker was removed, was down, or lacked
//! the topic. The broker would then not count the group's messages as unread, and the consumers
//! might later start at the end of the broker's queues.

use std::collections::BTreeSet;

use super::{BrokerMetadataInventory, MasterInventories, PlannedMetadataCopy};
use crate::validate::ValidatedClusterSpec;

impl BrokerMetadataInventory {
    /// Returns the consumer groups that have offsets for a topic. Offsets can remain after their
    /// group has been deleted, so deleted groups are filtered out.
    pub(super) fn readers_of(&self, topic: &str) -> impl Iterator<Item = &String> {
        let groups = self.readers.get(topic).into_iter().flatten();
        groups.filter(|group| self.consumer_groups.contains(*group))
    }
}

/// Plans which consumer offsets must be copied to the master `to` from the other masters, which are
/// listed in `others`.
///
/// A *reader* of a topic is a consumer group with offsets in that topic. A reader is *missing* if
/// `to` has the topic, but only other masters have the group's offsets. The offsets of a missing
/// reader are copied from the first master in `others` that has them.
///
/// `inventory` lists the metadata of `to`. The `ignored_groups` are never copied.
pub(super) fn missing_readers<'a>(
    to: &str,
    inventory: &BrokerMetadataInventory,
    others: impl Iterator<Item = (&'a String, &'a BrokerMetadataInventory)>,
    ignored_groups: &[String],
) -> Vec<PlannedMetadataCopy> {
    // The `(topic, consumer group)` pairs that `to` knows, or that a planned copy will bring.
    let mut covered_readers = BTreeSet::new();
    for topic in inventory.readers.keys() {
        covered_readers.extend(inventory.readers_of(topic).map(|group| (topic, group)));
    }

    // Leave out a topic that has no queues on `to`. Leave out a static topic too, because its offsets
    // belong to logical queues, and scaling neither adds nor removes those.
    let topics_with_queues = inventory
        .topics
        .iter()
        .filter(|(_, summary)| !summary.lacks_queues && summary.logical_queues.is_none())
        .map(|(topic, _)| topic);

    let mut copies = Vec::new();
    for (from, other_inventory) in others {
        let mut copy = PlannedMetadataCopy {
            from: from.clone(),
            to: to.to_owned(),
            ..PlannedMetadataCopy::default()
        };
        for topic in topics_with_queues.clone() {
            for group in other_inventory.readers_of(topic) {
                if ignored_groups.contains(group) || covered_readers.contains(&(topic, group)) {
                    continue;
                }
                covered_readers.insert((topic, group));
                let groups = copy.readers.entry(topic.clone()).or_default();
                groups.insert(group.clone());

                // If `to` lacks the consumer group itself, copy the group as well.
                if !inventory.consumer_groups.contains(group) {
                    copy.consumer_groups.insert(group.clone());
                }
            }
        }

        if !copy.readers.is_empty() {
            copies.push(copy);
        }
    }
    copies
}

/// Plans metadata copies to a broker group that is being removed. The copies tell the broker group
/// about all consumer groups that read its topics. Until these copies are made, the broker group's
/// count of unread messages is incomplete.
pub(in crate::plan) fn missing_readers_of_group(
    cluster: &ValidatedClusterSpec,
    masters: &MasterInventories,
    group: i32,
) -> Vec<PlannedMetadataCopy> {
    let Some((to, inventory)) = masters.get(&group) else {
        return Vec::new();
    };

    let others = masters.values().map(|(pod, other)| (pod, other.as_ref()));
    let ignored_groups = &cluster.broker.scale_in.ignored_consumer_groups;
    missing_readers(to, inventory, others, ignored_groups)
}
