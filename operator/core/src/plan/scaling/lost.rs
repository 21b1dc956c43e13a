//! Decides when an entry of `lostBrokerGroups` allows removing a group with unread messages.
//!
//! An entry applies to a single outage of one group. The entry becomes stale if the group is
//! created, or has a working master, while the entry is in the spec. A group is removed only if two
//! conditions hold: its entry is not stale, and its master has been absent for longer than a
//! restart takes. The group's record stores whether the entry is stale, and since when the master
//! has been absent.

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::build::DesiredKubeObjects;
use crate::names;
use crate::plan::{ObservedCluster, ObservedPod, ReplicationStatus};
use crate::record::MasterAbsence;
use crate::validate::ValidatedClusterSpec;

/// How long a master must be absent before its group can be removed as lost.
pub(in crate::plan) const MIN_ABSENCE_SECONDS: i64 = 300;

/// The state of a group's entry in `lostBrokerGroups`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::plan) enum LostBrokerGroupEntry {
    Missing,
    Stale,
    Current,
}

/// The pods that are, or may be, the master of a group. Ready pods count, because they may serve
/// clients even if they do not respond to the operator. A pod that has reported an inventory also
/// counts, because only masters report inventories.
fn possible_masters(observed: &ObservedCluster, group: i32) -> impl Iterator<Item = &ObservedPod> {
    observed
        .pods
        .iter()
        .filter(move |pod| names::group_of(&pod.name) == Some(group))
        .filter(|pod| match &pod.server {
            Some(server) if server.inventory.is_some() => true,
            Some(server) => {
                pod.ready && !matches!(server.replication, ReplicationStatus::Slave { .. })
            }
            None => pod.ready,
        })
}

/// Returns whether `lostBrokerGroups` lists a group, and whether that entry is stale.
pub(in crate::plan) fn entry(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> LostBrokerGroupEntry {
    let name = cluster.broker.name(group);
    if !cluster.broker.scale_in.lost_broker_groups.contains(&name) {
        return LostBrokerGroupEntry::Missing;
    }

    let is_stale = observed
        .group_record(&cluster.name, group)
        .is_none_or(|record| record.has_stale_lost_entry)
        || possible_masters(observed, group).any(|pod| pod.server.is_some());
    if is_stale {
        LostBrokerGroupEntry::Stale
    } else {
        LostBrokerGroupEntry::Current
    }
}

/// Returns the time since which a group has had no master, or `None` if the group may have a
/// master.
pub(in crate::plan) fn absent_since(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<Timestamp> {
    if possible_masters(observed, group).next().is_some() {
        return None;
    }
    Some(recorded_absence(cluster, observed, group).unwrap_or(observed.now))
}

/// Returns the recorded time since which a group's master has been absent. The time is valid only
/// if the StatefulSet's uid and the spec's generation have not changed since it was recorded.
fn recorded_absence(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<Timestamp> {
    let set = observed.stateful_set(&names::broker_group(&cluster.name, group))?;
    let record = observed.group_record(&cluster.name, group)?;
    let absence = record.master_absence.as_ref()?;

    let is_current = set.metadata.uid.as_ref() == Some(&absence.stateful_set_uid)
        && cluster.generation == absence.generation;
    if !is_current {
        return None;
    }
    Timestamp::from_second(absence.since).ok()
}

/// Stores in each group's record whether the group's entry in `lostBrokerGroups` is stale. For a
/// group that is being removed, also records since when its master has been absent.
pub(in crate::plan) fn record(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    objects: &mut DesiredKubeObjects,
) {
    for group in cluster.broker.group_numbers() {
        let name = names::broker_group(&cluster.name, group);
        let Some(record) = objects.records.get_mut(&name) else {
            continue;
        };

        record.has_stale_lost_entry =
            entry(cluster, observed, group) == LostBrokerGroupEntry::Stale;

        if !cluster.broker.desired_groups.contains(&group)
            && !cluster.hibernated
            && let Some(since) = absent_since(cluster, observed, group)
            && let Some(uid) = observed.stateful_set(&name).and_then(|live| live.uid())
        {
            record.master_absence = Some(MasterAbsence {
                since: since.as_second(),
                stateful_set_uid: uid,
                generation: cluster.generation,
            });
        }
    }
}

/// Returns advice for the user about a group without a master, or `None` if the user has already
/// declared the group lost.
pub(in crate::plan) fn remedy(entry: LostBrokerGroupEntry, name: &str) -> Option<String> {
    const FIELD: &str = "spec.broker.scaleIn.lostBrokerGroups";
    let action = match entry {
        LostBrokerGroupEntry::Missing => format!("name {name} in {FIELD}"),
        LostBrokerGroupEntry::Stale => format!(
            "remove {name} from {FIELD} and add it again, because the entry is older than this loss"
        ),
        LostBrokerGroupEntry::Current => return None,
    };
    Some(format!(
        "start the master again; if it is gone for good, {action}: then the group is removed, and consumers lose what they have not read there"
    ))
}
