//! Decides when an entry of `lostBrokerGroups` allows removing a group with unread messages.
//!
//! An entry is about one loss of one group. It is stale if the group was created, or had a working
//! master, while the entry was in the spec. The master must also have been absent for longer than
//! a restart takes. The group's record keeps both facts.

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::build::DesiredKubeObjects;
use crate::names;
use crate::plan::{ObservedCluster, ObservedPod, ReplicationStatus};
use crate::record::MasterAbsence;
use crate::validate::ValidatedClusterSpec;

/// How long a master must be absent before its group can be given up.
pub(in crate::plan) const MIN_ABSENCE_SECONDS: i64 = 300;

/// The entry of a group in `lostBrokerGroups`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::plan) enum LostBrokerGroupEntry {
    Missing,
    Stale,
    Current,
}

/// The pods that are the master of a group, or may be. A ready pod may serve clients although it
/// does not respond to the operator.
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

/// Since when a group has had no master; `None` if it may have one.
pub(in crate::plan) fn absent_since(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<Timestamp> {
    let recorded = || {
        let set = observed.stateful_set(&names::broker_group(&cluster.name, group))?;
        let absence = observed
            .group_record(&cluster.name, group)?
            .master_absence
            .as_ref()?;
        let is_current = set.metadata.uid.as_ref() == Some(&absence.stateful_set_uid)
            && cluster.generation == absence.generation;
        Timestamp::from_second(absence.since)
            .ok()
            .filter(|_| is_current)
    };
    possible_masters(observed, group)
        .next()
        .is_none()
        .then(|| recorded().unwrap_or(observed.now))
}

/// Records both facts for the next reconcile.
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

/// What the user can do about a group without a master.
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
