//! Decides on which broker groups each ordered topic belongs.
//!
//! If the number of a topic's queues changes, message keys map to different queues. So an ordered
//! topic must not be created on a broker group that was added after the topic. But the topic must
//! be recreated on a group that has lost its volume. In both cases the group simply lacks the
//! topic. To tell the cases apart, the operator records a topic's groups before it creates the
//! topic on them.

use super::{BrokerGroupMetadata, BrokerMetadataEntry, DesiredMetadata, owners};
use crate::plan::scaling::TopicSummary;
use crate::record::TopicPlacements;

/// Brings `placements` up to date, and marks for each broker group which ordered topics belong on
/// it.
///
/// `brokers` holds all broker groups, each with its metadata rows for the names in `declarations`
/// and `placements`. `rebalanced` lists the topics that the user wants on all groups.
pub fn place_ordered_topics(
    placements: &mut TopicPlacements,
    declarations: &[DesiredMetadata],
    brokers: &mut [BrokerGroupMetadata],
    rebalanced: &[String],
) {
    let owners = owners(declarations);

    // Forget the groups that are gone.
    for groups in placements.values_mut() {
        groups.retain(|group| brokers.iter().any(|broker| broker.name == *group));
    }

    // Forget the topics that are gone.
    placements.retain(|name, groups| {
        // A topic may have no RocketTopic object yet, for example while a restore is still creating
        // the objects. So keep the topic's placement as long as some broker group may have the
        // topic.
        let is_wanted = owners.contains_key(name.as_str()) || may_exist(brokers, name);
        is_wanted && !groups.is_empty()
    });

    for owner in owners.into_values().filter(|owner| !owner.is_placeholder) {
        let may_move = rebalanced.contains(&owner.name);
        place_topic(placements, owner, brokers, may_move);
    }
}

/// Decides on which broker groups an ordered topic belongs. Does nothing for a topic that is not
/// ordered.
///
/// Producers map each message key to one of the topic's queues, and adding a group would move keys
/// to other queues. So an ordered topic stays on the groups on which it was first created. These
/// groups are the topic's *placement*, which is recorded in `placements`.
///
/// Each item of `brokers` stands for one broker group. This function adds the topic to the
/// `placed_topics` of the groups in the placement, and to the `excluded_topics` of the groups that
/// must not get the topic.
///
/// `is_rebalanced` says that the user has asked to rebalance the topic, and so accepts that its
/// message keys move to other queues.
fn place_topic(
    placements: &mut TopicPlacements,
    declaration: &DesiredMetadata,
    brokers: &mut [BrokerGroupMetadata],
    is_rebalanced: bool,
) {
    let name = declaration.name.as_str();
    let existing_configs = Vec::from_iter(brokers.iter().filter_map(|broker| broker.entry(name)));
    let recorded_placement = placements.remove(name);

    // Producers may already have mapped message keys to the topic's queues in two cases:
    // - The topic exists on some group, and is ordered there.
    // - The topic has a recorded placement, but all groups have lost the topic.
    let has_mapped_keys = existing_configs.iter().copied().any(is_ordered)
        || (existing_configs.is_empty() && recorded_placement.is_some());
    let will_be_ordered = || {
        let current_config = existing_configs.first().copied();
        is_ordered(&declaration.patch.apply(name, current_config, None))
    };
    if !has_mapped_keys && !will_be_ordered() {
        return;
    }

    // A new or rebalanced topic should be on all broker groups. It is not placed on them until
    // every group answers the operator. A new topic also waits until `brokers` reflects the
    // cluster's current spec, because the topic cannot be extended to further groups later.
    let is_new = !has_mapped_keys && recorded_placement.is_none();
    let is_meant_for_all_groups = is_rebalanced || is_new;
    let all_answer = brokers.iter().all(|broker| broker.table.is_ok());
    let is_placed_everywhere_now = if is_rebalanced {
        all_answer
    } else {
        is_new && all_answer && !is_group_list_outdated(brokers)
    };

    // Update the placement: add each group that has the topic or gets it now. If the topic is
    // rebalanced, drop the groups that are leaving the cluster.
    let mut placement = recorded_placement.unwrap_or_default();
    for broker in brokers {
        let has_topic = broker.entry(name).is_some();
        let gets_topic_now = is_placed_everywhere_now && !broker.is_leaving;
        if is_rebalanced && broker.is_leaving {
            placement.remove(&broker.name);
        } else if has_topic || gets_topic_now {
            placement.insert(broker.name.clone());
        }

        // Mark the topic as placed on this group, or as excluded from it. A topic that should be on
        // all groups but is not placed yet gets neither mark, because it will be placed later.
        if placement.contains(&broker.name) {
            broker.placed_topics.insert(name.to_owned());
        } else if !is_meant_for_all_groups {
            broker.excluded_topics.insert(name.to_owned());
        }
    }

    if !placement.is_empty() {
        placements.insert(name.to_owned(), placement);
    }
}

/// Whether any broker group may have a metadata entry with this name. A group that cannot be
/// queried is assumed to have the entry.
pub(super) fn may_exist(brokers: &[BrokerGroupMetadata], name: &str) -> bool {
    brokers
        .iter()
        .any(|broker| broker.table.is_err() || broker.entry(name).is_some())
}

fn is_group_list_outdated(brokers: &[BrokerGroupMetadata]) -> bool {
    brokers.iter().any(|broker| broker.is_outdated)
}

fn is_ordered(row: &BrokerMetadataEntry) -> bool {
    row.as_topic()
        .is_some_and(|topic| TopicSummary::from(topic).ordered)
}

/// Whether the creation of an ordered topic has to wait.
///
/// The creation waits while a broker group does not respond, because that group may already have
/// the topic. Creating the topic on other groups would then add queues, and move keys to different
/// queues.
///
/// A new topic also waits until all groups of the spec are known, because an ordered topic stays on
/// the groups on which it is first created.
pub(super) fn awaits_all_groups(
    declaration: &DesiredMetadata,
    brokers: &[BrokerGroupMetadata],
) -> bool {
    let name = &declaration.name;
    let some_are_unreachable = brokers.iter().any(|broker| broker.table.is_err());

    // If the topic is already placed on groups, an outdated list of groups does not matter.
    if brokers
        .iter()
        .any(|broker| broker.placed_topics.contains(name))
    {
        return some_are_unreachable;
    }
    (some_are_unreachable || is_group_list_outdated(brokers))
        && is_ordered(&declaration.patch.apply(name, None, None))
}

/// Returns the metadata entry of an ordered topic from a broker group that already has the topic.
/// The entry is the template for creating the topic on another group.
///
/// The RocketTopic object alone is not enough. A topic that existed before its object may have
/// settings that the object does not specify, such as the number of queues.
pub(super) fn existing_ordered_topic<'a>(
    brokers: &'a [BrokerGroupMetadata],
    name: &str,
) -> Option<&'a BrokerMetadataEntry> {
    let is_static = |row: &BrokerMetadataEntry| {
        row.as_topic()
            .is_some_and(|topic| topic.mapping_detail.is_some())
    };
    let mut rows = brokers.iter().filter_map(|broker| broker.entry(name));
    rows.find(|row| is_ordered(row) && !is_static(row))
}
