//! Which broker groups have an ordered topic.
//!
//! If the number of a topic's queues changes, its keys map to different queues. So an ordered topic
//! must not be created on a group that was added later, but must be recreated on a group that has
//! lost its volume. The two cases look the same, because the group simply lacks the topic. To tell
//! them apart, a topic's groups are recorded before the topic is created on them.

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

    // Forget groups and topics that are gone.
    placements.retain(|name, groups| {
        groups.retain(|group| brokers.iter().any(|broker| broker.name == *group));
        // Keep the placement of a topic that has no RocketTopic object, as long as some group may
        // have the topic. After a restore, the object may still be created.
        let is_wanted = owners.contains_key(name.as_str()) || may_exist(brokers, name);
        is_wanted && !groups.is_empty()
    });

    for owner in owners.into_values().filter(|owner| !owner.is_placeholder) {
        let may_move = rebalanced.contains(&owner.name);
        place_topic(placements, owner, brokers, may_move);
    }
}

/// Decides on which broker groups an ordered topic belongs. Does nothing for a topic that is not
/// ordered. The result is stored in `placements`, and in the `placed_topics` or `excluded_topics`
/// of each of the `brokers`.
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
    let entries = Vec::from_iter(brokers.iter().filter_map(|broker| broker.row(name)));
    let recorded_groups = placements.remove(name);

    // Producers may already have mapped message keys to the topic's queues in two cases. Either a
    // group has the topic as an ordered topic, or the topic has a recorded placement but all groups
    // have lost the topic.
    let has_mapped_keys = entries.iter().copied().any(is_ordered)
        || (entries.is_empty() && recorded_groups.is_some());
    let will_be_ordered = || {
        is_ordered(
            &declaration
                .patch
                .apply(name, entries.first().copied(), None),
        )
    };
    if !has_mapped_keys && !will_be_ordered() {
        return;
    }

    // A new or rebalanced topic goes to all groups, but only when all groups answer. A new topic
    // also waits until the list of groups is up to date, because the topic cannot be extended to
    // further groups later.
    let is_new = !has_mapped_keys && recorded_groups.is_none();
    let goes_to_all_groups = is_rebalanced || is_new;
    let all_answer = brokers.iter().all(|broker| broker.table.is_ok());
    let is_placed_everywhere_now =
        goes_to_all_groups && all_answer && (is_rebalanced || !is_group_list_outdated(brokers));

    // Update `topic_groups`: add each group that has the topic or gets it now. If the topic is
    // rebalanced, drop the groups that are being removed from the cluster.
    let mut topic_groups = recorded_groups.unwrap_or_default();
    for broker in brokers {
        if is_rebalanced && broker.is_leaving {
            topic_groups.remove(&broker.name);
        } else if broker.row(name).is_some() || (is_placed_everywhere_now && !broker.is_leaving) {
            topic_groups.insert(broker.name.clone());
        }

        // Mark the topic as placed on this group or as excluded from it. A topic that is still
        // waiting to go to all groups gets neither mark on a group that lacks it.
        if topic_groups.contains(&broker.name) {
            broker.placed_topics.insert(name.to_owned());
        } else if !goes_to_all_groups {
            broker.excluded_topics.insert(name.to_owned());
        }
    }

    if !topic_groups.is_empty() {
        placements.insert(name.to_owned(), topic_groups);
    }
}

/// Whether any broker group may have a metadata entry with this name. A group that cannot be
/// queried is assumed to have the entry.
pub(super) fn may_exist(brokers: &[BrokerGroupMetadata], name: &str) -> bool {
    brokers
        .iter()
        .any(|broker| broker.table.is_err() || broker.row(name).is_some())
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
/// A group that does not respond may already have the topic. Creating the topic on other groups
/// would then add queues, and move keys to different queues. A new topic also waits until all
/// groups of the spec are known, because an ordered topic stays on the groups on which it is first
/// created.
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

/// Returns an ordered topic's entry on a group that already has the topic, as a template for
/// creating the topic on another group. If the topic existed before its RocketTopic object, it may
/// have settings that the object does not specify, such as the number of queues.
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
