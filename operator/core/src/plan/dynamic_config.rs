//! Decides which config values to set in which running brokers, for keys that need no restart.

use std::collections::BTreeMap;

use super::failover::changes_mode;
use super::gate::{GatedStep, SafetyGate};
use super::{BrokerConfigUpdate, ObservedCluster, PodRestart, desired_pods};
use crate::build::{
    ClusterComponent, DesiredKubeObjects, PERMISSION, allows_writes, broker_dynamic,
};
use crate::keys;
use crate::validate::ValidatedClusterSpec;

/// Returns the values to set in the brokers that respond.
///
/// A key that was removed from the spec is reset to its default once. Keys that were never in the
/// spec belong to the user and are not touched.
///
/// The record of a group in `objects` lists each key that was set, until the key has been reset. So
/// the reset also happens after a restart of the operator. This function keeps the removed keys in
/// that record for as long as a broker may have their old values.
pub(super) fn configure(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    observed: &ObservedCluster,
) -> Vec<BrokerConfigUpdate> {
    let mut updates = Vec::new();
    for desired in desired_pods(cluster) {
        if desired.component != ClusterComponent::Broker {
            continue;
        }

        let desired_values = broker_dynamic(cluster, &desired.pod);
        let removed_keys = observed
            .records
            .get(&desired.stateful_set)
            .into_iter()
            .flat_map(|record| &record.dynamic_keys)
            .filter(|key| !desired_values.contains_key(*key));

        // A broker that is stopping, or is about to restart to turn failover on or off, is treated
        // like one that does not respond.
        let server = observed
            .pod(&desired.pod)
            .filter(|pod| !pod.terminating && !changes_mode(cluster, &desired, pod))
            .and_then(|pod| pod.server.as_ref());
        let Some(server) = server else {
            // The broker may still have the old values, so they have to be reset later.
            keep_recorded(objects, &desired.stateful_set, removed_keys);
            continue;
        };

        let differs = |key: &str, value: &str| {
            let running_value = server.values.get(key);
            running_value.is_some_and(|running| !keys::values_equal(key, value, running))
        };
        let mut changes = BTreeMap::new();

        // Reset the removed keys. Each stays in the record until the broker reports its default.
        for key in removed_keys {
            let Some(definition) = keys::broker_key(key) else {
                continue;
            };
            let default = definition.default_value();
            if differs(key, &default) {
                changes.insert(key.clone(), default);
                keep_recorded(objects, &desired.stateful_set, [key]);
            }
        }

        // Set the keys that are in the spec.
        for (key, value) in &desired_values {
            if differs(key, value) {
                changes.insert(key.clone(), value.clone());
            }
        }

        if !changes.is_empty() {
            updates.push(BrokerConfigUpdate {
                pod: desired.pod,
                changes,
            });
        }
    }
    updates
}

/// Keeps keys that the spec no longer has in the record of a StatefulSet, because a broker may
/// still have their old values.
fn keep_recorded<'a>(
    objects: &mut DesiredKubeObjects,
    stateful_set: &str,
    removed_keys: impl IntoIterator<Item = &'a String>,
) {
    if let Some(record) = objects.records.get_mut(stateful_set) {
        record
            .dynamic_keys
            .extend(removed_keys.into_iter().cloned());
    }
}

/// Removes from `updates` each change that would stop a broker from accepting messages, if the gate
/// does not allow that yet. Returns what the first such change waits for.
pub(super) fn hold_fences(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
    updates: &mut Vec<BrokerConfigUpdate>,
) -> Option<String> {
    let gate = SafetyGate::new(cluster, observed);
    let mut waiting = None;
    updates.retain_mut(|update| {
        let stops_writes = !allows_writes(update.changes.get(PERMISSION));
        if stops_writes && let Err(blocker) = gate.check(GatedStep::Fence(&update.pod, restarts)) {
            update.changes.remove(PERMISSION);
            waiting.get_or_insert(blocker.why);
        }
        !update.changes.is_empty()
    });
    waiting
}
