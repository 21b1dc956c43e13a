//! Keys that can be changed in running brokers: decides which broker gets which values.

use std::collections::{BTreeMap, BTreeSet};

use super::failover::changes_mode;
use super::gate::{GatedStep, SafetyGate};
use super::{BrokerConfigUpdate, ObservedCluster, PodRestart, desired_pods};
use crate::build::{
    ClusterComponent, DesiredKubeObjects, PERMISSION, allows_writes, broker_dynamic,
};
use crate::keys;
use crate::validate::ValidatedClusterSpec;

/// The values to set, for the brokers that answer. A key that was removed from the spec is set to
/// its default once. Keys that were never in the spec belong to the user and are not touched.
///
/// The group's record lists the keys that were set, until they are set back. So this also works
/// after a restart of the operator.
pub(super) fn configure(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    observed: &ObservedCluster,
) -> Vec<BrokerConfigUpdate> {
    let mut updates = Vec::new();
    let mut still_given: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for place in desired_pods(cluster) {
        if place.component != ClusterComponent::Broker {
            continue;
        }
        let wanted = broker_dynamic(cluster, &place.pod);
        let record = observed.records.get(&place.stateful_set);
        let given = record.into_iter().flat_map(|record| &record.dynamic_keys);
        let dropped = given.filter(|key| !wanted.contains_key(*key));
        let reported = observed
            .pod(&place.pod)
            .filter(|pod| !pod.terminating && !changes_mode(cluster, &place, pod))
            .and_then(|pod| pod.server.as_ref());
        let Some(report) = reported else {
            // It may still have the value that it was given.
            still_given
                .entry(place.stateful_set.clone())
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
                    .entry(place.stateful_set.clone())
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
    for (name, keys) in still_given {
        if let Some(record) = objects.records.get_mut(&name) {
            record.dynamic_keys.extend(keys);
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
