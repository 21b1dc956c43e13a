//! Decides which config values to set in which running brokers. This covers only the keys that take
//! effect without a restart.

use std::collections::BTreeMap;

use super::failover::changes_mode;
use super::gate::{GatedStep, SafetyGate};
use super::{BrokerConfigUpdate, ObservedCluster, PodRestart, desired_pods};
use crate::build::{
    ClusterComponent, DesiredKubeObjects, PERMISSION, allows_writes, broker_dynamic,
};
use crate::keys;
use crate::validate::ValidatedClusterSpec;

/// Compares the spec's *dynamic* config, which brokers accept without a restart, with the values in
/// the running brokers. Returns one update for each broker that responds and whose values differ
/// from the spec.
///
/// If a key is not in the spec, there are two cases:
/// - The key was *removed* from the spec. It is reset to its default once.
/// - The key was never in the spec. It belongs to the user, and is not touched.
///
/// To tell these cases apart, the operator stores a *record* with each group's StatefulSet. The
/// record lists the keys that the operator has set. `observed` has the current records, and
/// `objects` has the next records. This function adds a removed key to the next record
/// (`keep_recorded`) as long as a broker may still have the key's old value.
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

        // Ignore the report of a broker that is stopping, or that is about to restart to turn
        // failover on or off. Such a broker gets no config update, like one that does not respond.
        let server_report = observed
            .pod(&desired.pod)
            .filter(|pod| !pod.terminating && !changes_mode(cluster, &desired, pod))
            .and_then(|pod| pod.server.as_ref());
        let Some(server_report) = server_report else {
            // The broker may still have the old values of the removed keys. Keep these keys in the
            // record, so that they are reset later.
            keep_recorded(objects, &desired.stateful_set, removed_keys);
            continue;
        };

        let differs_from_running = |key: &str, value: &str| {
            let running_value = server_report.values.get(key);
            running_value.is_some_and(|running| !keys::values_equal(key, value, running))
        };
        let mut changes = BTreeMap::new();

        // Reset the removed keys. Each stays in the record until the broker reports its default.
        for key in removed_keys {
            let Some(definition) = keys::broker_key(key) else {
                continue;
            };
            let default = definition.default_value();
            if differs_from_running(key, &default) {
                changes.insert(key.clone(), default);
                keep_recorded(objects, &desired.stateful_set, [key]);
            }
        }

        // Set the keys that are in the spec.
        for (key, value) in &desired_values {
            if differs_from_running(key, value) {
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

/// Keeps `removed_keys` among the dynamic config keys that the operator records for a StatefulSet.
/// The spec no longer has these keys, but a running broker may still have their old values.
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

/// Removes from `updates` the fences that the safety gate does not allow yet. A *fence* is a config
/// change that stops a broker from accepting messages. Returns the reason why the first of the
/// removed fences has to wait.
pub(super) fn hold_fences(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
    updates: &mut Vec<BrokerConfigUpdate>,
) -> Option<String> {
    let gate = SafetyGate::new(cluster, observed);
    let mut waiting = None;
    for update in updates.iter_mut() {
        let stops_writes = !allows_writes(update.changes.get(PERMISSION));
        if stops_writes && let Err(blocker) = gate.check(GatedStep::Fence(&update.pod, restarts)) {
            update.changes.remove(PERMISSION);
            waiting.get_or_insert(blocker.why);
        }
    }

    // Drop the updates that contained only a fence.
    updates.retain(|update| !update.changes.is_empty());
    waiting
}
