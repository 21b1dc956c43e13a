//! Which broker groups have an ordered topic.
//!
//! With more or fewer queues, a key goes to another queue. So such a topic must stay off a group
//! that came later, and must return to one that has lost its volume. The brokers cannot tell these
//! two apart, so the groups are recorded, before the topic is created on them.

use super::{BrokerGroupMetadata, BrokerMetadataEntry, DesiredMetadata, owners};
use crate::plan::scaling::TopicSummary;
use crate::record::TopicPlacements;

/// Brings `placements` up to date, and tells each broker group which ordered topics belong there.
/// `brokers` are all groups, with their rows for `declarations` and `placements`. `rebalanced` are
/// the topics that the user wants on all groups.
pub fn place_ordered_topics(
    placements: &mut TopicPlacements,
    declarations: &[DesiredMetadata],
    brokers: &mut [BrokerGroupMetadata],
    rebalanced: &[String],
) {
    let owners = owners(declarations);
    let all_answer = brokers.iter().all(|broker| broker.table.is_ok());
    placements.retain(|name, groups| {
        groups.retain(|group| brokers.iter().any(|broker| broker.name == *group));
        // After a restore, the object may still arrive.
        let is_wanted = owners.contains_key(name.as_str()) || may_exist(brokers, name);
        is_wanted && !groups.is_empty()
    });
    for (name, owner) in owners
        .into_iter()
        .filter(|(_, owner)| !owner.is_placeholder)
    {
        let rows = Vec::from_iter(brokers.iter().filter_map(|broker| broker.row(name)));
        let recorded = placements.remove(name);
        let has_keys =
            rows.iter().copied().any(is_ordered) || rows.is_empty() && recorded.is_some();
        if !has_keys && !is_ordered(&owner.patch.apply(name, rows.first().copied(), None)) {
            continue;
        }
        let may_move = rebalanced.iter().any(|topic| topic == name);
        let spreads = may_move || !has_keys && recorded.is_none();
        let is_decided = all_answer && (may_move || !is_outdated(brokers));
        let mut groups = recorded.unwrap_or_default();
        for broker in &mut *brokers {
            if may_move && broker.leaves {
                groups.remove(&broker.name);
            } else if broker.row(name).is_some() || spreads && is_decided && !broker.leaves {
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
}

/// Whether a group has this name, or cannot be asked.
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

/// Whether the creation of an ordered topic has to wait. A group that does not answer may have it
/// already, and then other queues would move its keys. A new one also waits until the groups of the
/// spec are known, because it stays on those that it gets first.
pub(super) fn awaits_all_groups(
    declaration: &DesiredMetadata,
    brokers: &[BrokerGroupMetadata],
) -> bool {
    let name = &declaration.name;
    let some_are_away = brokers.iter().any(|broker| broker.table.is_err());
    if brokers.iter().any(|broker| broker.placed.contains(name)) {
        return some_are_away;
    }
    (some_are_away || is_outdated(brokers))
        && is_ordered(&declaration.patch.apply(name, None, None))
}

/// An ordered topic as another group has it. An adopted topic has settings that its object lacks,
/// such as the number of its queues.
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
