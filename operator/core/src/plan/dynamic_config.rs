//! Keys that can be changed in running brokers: decides which broker gets which values.

use std::collections::{BTreeMap, BTreeSet};

use super::failover::changes_mode;
use super::gate::{GatedStep, SafetyGate};
use super::{BrokerConfigUpdate, ObservedCluster, PodRestart, desired_pods};
use crate::build::{
    ANNOTATION_DYNAMIC_KEYS, ClusterComponent, DesiredKubeObjects, PERMISSION, allows_writes,
    broker_dynamic, dynamic_keys, set_dynamic_keys,
};
use crate::keys;
use crate::validate::ValidatedClusterSpec;

/// The values to set, for the brokers that answer. A key that was removed from the spec is set to
/// its default once. Keys that were never in the spec belong to the user and are not touched.
///
/// The group's ConfigMap lists the keys that were set, until they are set back. So this also works
/// after a restart of the operator.
pub(super) fn configure(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    observed: &ObservedCluster,
) -> Vec<BrokerConfigUpdate> {
    let mut updates = Vec::new();
    let mut still_given: BTreeMap<i32, BTreeSet<String>> = BTreeMap::new();
    for place in desired_pods(cluster) {
        if place.component != ClusterComponent::Broker {
            continue;
        }
        let wanted = broker_dynamic(cluster, &place.pod);
        let none = BTreeSet::new();
        let given = observed
            .dynamic_keys
            .get(&place.stateful_set)
            .unwrap_or(&none);
        let dropped = given.iter().filter(|key| !wanted.contains_key(*key));
        let reported = observed
            .pod(&place.pod)
            .filter(|pod| !pod.terminating && !changes_mode(cluster, &place, pod))
            .and_then(|pod| pod.server.as_ref());
        let Some(report) = reported else {
            // It may still have the value that it was given.
            still_given
                .entry(place.group)
                .or_default()
                .extend(dropped.cloned());
            continue;
        };
        let mut changes = BTreeMap::new();
        let mut compare = |key: &str, value: &str| -> bool {
            let differs = report
                .values
                .get(key)
                .is_some_and(|running| !keys::values_equal(key, value, running));
            if differs {
                changes.insert(key.to_owned(), value.to_owned());
            }
            differs
        };
        for key in dropped {
            if let Some(known) = keys::broker_key(key)
                && compare(key, &known.default_value())
            {
                still_given
                    .entry(place.group)
                    .or_default()
                    .insert(key.clone());
            }
        }
        for (key, value) in &wanted {
            compare(key, value);
        }
        if !changes.is_empty() {
            updates.push(BrokerConfigUpdate {
                pod: place.pod,
                changes,
            });
        }
    }
    for (group, keys) in still_given.into_iter().filter(|(_, keys)| !keys.is_empty()) {
        let name = crate::names::broker_group(&cluster.name, group);
        let map = objects
            .config_maps
            .iter_mut()
            .find(|map| map.metadata.name.as_deref() == Some(&name));
        if let Some(map) = map {
            let all: BTreeSet<String> = dynamic_keys(cluster, group)
                .into_iter()
                .chain(keys)
                .collect();
            set_dynamic_keys(map, all.into_iter());
        }
    }
    updates
}

/// Takes the changes that end a broker's sends out of `updates` while they have to wait, and says
/// what the first one waits for.
pub(super) fn hold_fences(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
    updates: &mut Vec<BrokerConfigUpdate>,
) -> Option<String> {
    let gate = SafetyGate::new(cluster, observed);
    let mut waiting = None;
    updates.retain_mut(|update| {
        if !allows_writes(update.changes.get(PERMISSION))
            && let Err(blocker) = gate.check(GatedStep::Fence(&update.pod, restarts))
        {
            update.changes.remove(PERMISSION);
            waiting.get_or_insert(blocker.why);
        }
        !update.changes.is_empty()
    });
    waiting
}

/// The keys that are listed in a ConfigMap.
pub fn recorded_keys(annotations: Option<&BTreeMap<String, String>>) -> BTreeSet<String> {
    annotations
        .and_then(|all| all.get(ANNOTATION_DYNAMIC_KEYS))
        .into_iter()
        .flat_map(|list| list.split(','))
        .map(str::to_owned)
        .collect()
}
