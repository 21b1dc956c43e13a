//! Which broker groups have an ordered topic.
//!
//! With more or fewer queues, a key maps to another queue. So an ordered topic must stay off a
//! group that was added later, and must return to a group that has lost its volume. The brokers
//! cannot distinguish these two cases, so the topic's groups are recorded before it is created on
//! them.

use super::{BrokerGroupMetadata, BrokerMetadataEntry, DesiredMetadata, owners};
use crate::plan::scaling::TopicSummary;
use crate::record::TopicPlacements;

/// Brings `placements` up to date, and marks for each broker group which ordered topics belong on
/// it.
///
/// `brokers` are all groups, with their rows for `declarations` and `placements`. `rebalanced` are
/// the topics that the user wants on all groups.
pub fn place_ordered_topics(
    placements: &mut TopicPlacements,
    declarations: &[DesiredMetadata],
    brokers: &mut [BrokerGroupMetadata],
    rebalanced: &[String],
) {
    let owners = owners(declarations);

    // Forget groups and topics that are gone.
    placements.retain(|name, groups| {
        groups.retain(|group| brokers.iter().any(|broker| broker.name == *group));
        // After a restore, the object may still arrive.
        let is_wanted = owners.contains_key(name.as_str()) || may_exist(brokers, name);
        is_wanted && !groups.is_empty()
    });

    for owner in owners.into_values().filter(|owner| !owner.is_placeholder) {
        let may_move = rebalanced.contains(&owner.name);
        place_topic(placements, owner, brokers, may_move);
    }
}

/// Decides and records which groups have one topic, if the topic is ordered. `may_move` says
/// whether the user accepts that its keys move to other queues.
fn place_topic(
    placements: &mut TopicPlacements,
    owner: &DesiredMetadata,
    brokers: &mut [BrokerGroupMetadata],
    may_move: bool,
) {
    let name = owner.name.as_str();
    let rows = Vec::from_iter(brokers.iter().filter_map(|broker| broker.row(name)));
    let recorded = placements.remove(name);

    // Producers may already have mapped keys to queues, even if no group has the topic now.
    let has_keys = rows.iter().copied().any(is_ordered) || (rows.is_empty() && recorded.is_some());
    if !has_keys && !is_ordered(&owner.patch.apply(name, rows.first().copied(), None)) {
        return;
    }

    // A new or rebalanced topic goes to all groups, but only once they are known.
    let is_new = !has_keys && recorded.is_none();
    let spreads = may_move || is_new;
    let all_answer = brokers.iter().all(|broker| broker.table.is_ok());
    let spreads_now = spreads && all_answer && (may_move || !is_outdated(brokers));

    let mut groups = recorded.unwrap_or_default();
    for broker in brokers {
        if may_move && broker.leaves {
            groups.remove(&broker.name);
        } else if broker.row(name).is_some() || (spreads_now && !broker.leaves) {
            groups.insert(broker.name.clone());
        }

        if groups.contains(&broker.name) {
            broker.placed.insert(name.to_owned());
        } else if !spreads {
            broker.without.insert(name.to_owned());
        }
    }

    if !groups.is_empty() {
        placements.insert(name.to_owned(), groups);
    }
}

/// Whether any group has an entry with this name, or cannot be queried.
pub(super) fn may_exist(brokers: &[BrokerGroupMetadata], name: &str) -> bool {
    brokers
        .iter()
        .any(|broker| broker.table.is_err() || broker.row(name).is_some())
}

fn is_outdated(brokers: &[BrokerGroupMetadata]) -> bool {
    brokers.iter().any(|broker| broker.is_outdated)
}

fn is_ordered(row: &BrokerMetadataEntry) -> bool {
    row.as_topic()
        .is_some_and(|topic| TopicSummary::from(topic).ordered)
}

/// Whether the creation of an ordered topic has to wait.
///
/// A group that does not answer may already have the topic, and then additional queues would move
/// its keys. A new topic also waits until the groups of the spec are known, because it stays on the
/// groups on which it is first created.
pub(super) fn awaits_all_groups(
    declaration: &DesiredMetadata,
    brokers: &[BrokerGroupMetadata],
) -> bool {
    let name = &declaration.name;
    let some_are_unreachable = brokers.iter().any(|broker| broker.table.is_err());
    if brokers.iter().any(|broker| broker.placed.contains(name)) {
        return some_are_unreachable;
    }
    (some_are_unreachable || is_outdated(brokers))
        && is_ordered(&declaration.patch.apply(name, None, None))
}

/// Another group's entry for an ordered topic, as the base for creating the topic on a further
/// group. An adopted topic has settings that its object lacks, such as the number of its queues.
pub(super) fn template<'a>(
    brokers: &'a [BrokerGroupMetadata],
    name: &str,
) -> Option<&'a BrokerMetadataEntry> {
    let is_static = |row: &BrokerMetadataEntry| {
        row.as_topic()
            .is_some_and(|topic| topic.mapping_detail.is_some())
    };
    let mut rows = brokers.iter().filter_map(|broker| broker.row(name));
    rows.find(|row| is_ordered(row) && !is_static(row))
}
