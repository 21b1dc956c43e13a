//! Decides when an entry of `lostBrokerGroups` allows removing a group with unread messages.
//!
//! An entry is about one loss of one group. It is stale if the group was created, or had a working
//! master, while the entry was in the spec. The master must also have been absent for longer than
//! a restart takes. Annotations of the group's StatefulSet keep both facts.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use crate::build::{DesiredKubeObjects, LABEL_GROUP};
use crate::names;
use crate::plan::{ObservedCluster, ObservedPod, ReplicationStatus};
use crate::validate::ValidatedClusterSpec;

/// How long a master must be absent before its group can be given up.
pub(in crate::plan) const MIN_ABSENCE_SECONDS: i64 = 300;
/// `SCOPE/TIME`: since when a group that is to be removed has had no master; see [`scope`].
const ANNOTATION_ABSENT_SINCE: &str = "rocketcluster.io/master-absent-since";
/// Present while the group's entry in `lostBrokerGroups` is stale.
const ANNOTATION_STALE_ENTRY: &str = "rocketcluster.io/stale-lost-entry";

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
        .stateful_set(&names::broker_group(&cluster.name, group))
        .is_none_or(|set| set.annotations().contains_key(ANNOTATION_STALE_ENTRY))
        || possible_masters(observed, group).any(|pod| pod.server.is_some());
    if is_stale {
        LostBrokerGroupEntry::Stale
    } else {
        LostBrokerGroupEntry::Current
    }
}

/// What a recorded absence is valid for. With the uid, a restored copy does not count. With the
/// generation, neither does one from before a pause, during which the master may have been back.
fn scope(cluster: &ValidatedClusterSpec, set: &StatefulSet) -> Option<String> {
    Some(format!(
        "{}@{}",
        set.uid()?,
        cluster.generation.unwrap_or(0)
    ))
}

/// Since when a group has had no master; `None` if it may have one.
pub(in crate::plan) fn absent_since(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
) -> Option<Timestamp> {
    let recorded = || {
        let set = observed.stateful_set(&names::broker_group(&cluster.name, group))?;
        let (recorded_scope, time) = set
            .annotations()
            .get(ANNOTATION_ABSENT_SINCE)?
            .split_once('/')?;
        time.parse()
            .ok()
            .filter(|_| scope(cluster, set).as_deref() == Some(recorded_scope))
    };
    possible_masters(observed, group)
        .next()
        .is_none()
        .then(|| recorded().unwrap_or(observed.now))
}

/// Adds the annotations for the next reconcile. `wanted` is the number of groups in the spec.
pub(in crate::plan) fn annotate(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    wanted: i32,
    objects: &mut DesiredKubeObjects,
) {
    for set in &mut objects.stateful_sets {
        let name = set.name_any();
        let Some(group) = set
            .labels()
            .get(LABEL_GROUP)
            .and_then(|text| text.parse().ok())
        else {
            continue;
        };
        if entry(cluster, observed, group) == LostBrokerGroupEntry::Stale {
            set.annotations_mut()
                .insert(ANNOTATION_STALE_ENTRY.to_owned(), "true".to_owned());
        }
        if group >= wanted
            && !cluster.hibernated
            && let Some(since) = absent_since(cluster, observed, group)
            && let Some(scope) = observed
                .stateful_set(&name)
                .and_then(|live| scope(cluster, live))
        {
            set.annotations_mut().insert(
                ANNOTATION_ABSENT_SINCE.to_owned(),
                format!("{scope}/{since}"),
            );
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
