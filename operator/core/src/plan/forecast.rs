//! Predicts what a spec change will do to a cluster. The cluster is assumed to match its old spec.
//!
//! The forecast says which pods are created, removed and restarted. It also lists the topics whose
//! message keys move to other queues. `kubectl rocket plan` prints the forecast.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;

use super::gate::may_accept_messages;
use super::{desired_pods, pools, update};
use crate::build::{DYNAMIC_MARK, build};
use crate::names;
use crate::record::{AppliedPodSettings, StatefulSetRecord};
use crate::validate::ValidatedClusterSpec;

/// The effects of a spec change on pods and topics. Changes of other objects are not included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpecChangeForecast {
    pub created: Vec<String>,
    pub removed: Vec<String>,
    /// The pods that restart at least once, with the reasons.
    pub restarts: BTreeMap<String, Vec<String>>,
    /// The pods that get new config values without a restart, with the changed keys.
    pub reconfigured: BTreeMap<String, Vec<String>>,
    /// The broker groups that cannot move to their new pool. The move would replace a group's
    /// volumes, and that is impossible if the group's master cannot hand over its role.
    pub refused_groups: Vec<String>,
    /// The ordered and compacted topics in which message keys will map to different queues.
    pub key_moves: Vec<String>,
    /// The ordered and compacted topics that block the removal of a broker group. A topic stops
    /// blocking once the user lists it in `rebalanceTopics`.
    pub blocking_topics: Vec<String>,
}

/// Predicts what changing a cluster's spec from `old` to `new` does to its pods and ordered topics.
/// Both specs must have been validated with the same defaults.
///
/// `live` holds the cluster's existing StatefulSets. `ordered_topics` maps each ordered or
/// compacted topic to the number of broker groups that host it. A topic is assumed to be on the
/// groups with the lowest numbers.
pub fn forecast(
    old: &ValidatedClusterSpec,
    new: &ValidatedClusterSpec,
    live: &[StatefulSet],
    ordered_topics: &BTreeMap<String, i32>,
) -> SpecChangeForecast {
    let mut forecast = SpecChangeForecast::default();
    if new.paused {
        return forecast;
    }

    // Both maps lead from a pod's name to the name of its StatefulSet.
    let mut pods_to_remove = stateful_sets_by_pod(old);
    let new_pods = stateful_sets_by_pod(new);

    // The operator refuses some changes of the storage class. `effective_spec` is the new spec
    // without those changes.
    let mut effective_spec = new.clone();
    let sets_changing_class = forecast_class_changes(old, &mut effective_spec, &mut forecast);
    let old_objects = build(old);
    let new_objects = build(&effective_spec);
    let live_records =
        StatefulSetRecord::read_all(live.iter().map(|stateful_set| &stateful_set.metadata));

    // A pod that only the new spec has is created. A pod that both specs have is taken out of
    // `pods_to_remove`, so that only the removed pods are left there after the loop.
    for (pod, stateful_set) in new_pods {
        if pods_to_remove.remove(&pod).is_none() {
            forecast.created.push(pod);
            continue;
        }

        // The pod stays. It restarts if a static config key changes.
        let old_config = old_objects.config_of(&pod).unwrap_or_default();
        let new_config = new_objects.config_of(&pod).unwrap_or_default();

        let changed = changed_keys(old_config, new_config);
        let mut restart_reasons = changed.needing_restart;

        // It also restarts if its pod template or its storage class changes.
        let old_settings = old_objects
            .records
            .get(&stateful_set)
            .map(|record| &record.applied);
        let new_settings = new_objects
            .records
            .get(&stateful_set)
            .map(|record| &record.applied);
        let old_template = old_settings.map(|settings| &settings.template);
        let new_template = new_settings.map(|settings| &settings.template);
        if old_template != new_template {
            restart_reasons.push("pod settings".to_owned());
        }
        if sets_changing_class.contains(&stateful_set) {
            restart_reasons.push("another storage class".to_owned());
        }

        // The change may also trigger an update that the operator has held back.
        if let Some(live_record) = live_records.get(&stateful_set)
            && let Some(new_settings) = new_settings
            && triggers_pending_update(
                live_record,
                old,
                old_settings,
                &effective_spec,
                new_settings,
            )
        {
            restart_reasons.push("the pending update of the operator".to_owned());
        }

        // A pod that does not restart gets its changed dynamic keys while it runs.
        if !restart_reasons.is_empty() {
            forecast.restarts.insert(pod, restart_reasons);
        } else if !changed.dynamic.is_empty() {
            forecast.reconfigured.insert(pod, changed.dynamic);
        }
    }
    forecast.removed = pods_to_remove.into_keys().collect();

    if !effective_spec.hibernated {
        forecast_key_moves(old, &effective_spec, ordered_topics, &mut forecast);
    }
    forecast
}

/// Whether changing the spec from `old` to `new` makes the operator apply the pending update of the
/// StatefulSet with `live_record`. `old_settings` and `new_settings` are the pod settings that the
/// two specs yield for that StatefulSet.
///
/// A newer operator version may build other pod settings from the same spec. The operator holds
/// that update back until it is this cluster's turn, unless a spec change restarts the pods anyway.
fn triggers_pending_update(
    live_record: &StatefulSetRecord,
    old: &ValidatedClusterSpec,
    old_settings: Option<&AppliedPodSettings>,
    new: &ValidatedClusterSpec,
    new_settings: &AppliedPodSettings,
) -> bool {
    if live_record.pending_update.is_none() {
        return false;
    }

    let differs_from_live_spec = live_record.applied.spec_hash != new_settings.spec_hash;
    let old_fingerprint = old_settings.map(|settings| update::fingerprint(old, settings));
    let new_fingerprint = update::fingerprint(new, new_settings);
    let changes_pod_settings = old_fingerprint != Some(new_fingerprint);
    differs_from_live_spec && changes_pod_settings
}

/// Returns the name of the StatefulSet of each pod that a cluster should have.
fn stateful_sets_by_pod(cluster: &ValidatedClusterSpec) -> BTreeMap<String, String> {
    desired_pods(cluster)
        .into_iter()
        .map(|desired| (desired.pod, desired.stateful_set))
        .collect()
}

/// Returns the StatefulSets that move to another storage class.
///
/// If a group cannot move, this function restores the group's old pool in `new`, and adds the group
/// to the refused groups of `forecast`.
fn forecast_class_changes(
    old: &ValidatedClusterSpec,
    new: &mut ValidatedClusterSpec,
    forecast: &mut SpecChangeForecast,
) -> BTreeSet<String> {
    let mut moving_sets = BTreeSet::new();
    for (group, old_pool) in &old.broker.groups {
        let new_pool = new.broker.groups.get(group);
        if new_pool.is_none_or(|pool| pool.storage_class_name == old_pool.storage_class_name) {
            continue;
        }

        if pools::remedy_for_handover(new).is_some() {
            forecast.refused_groups.push(old.broker.name(*group));
            new.broker.groups.insert(*group, old_pool.clone());
        } else {
            moving_sets.insert(names::broker_group(&new.name, *group));
        }
    }
    moving_sets
}

/// Predicts how the change from the spec `old` to the spec `new` affects the ordered topics, and
/// adds each affected topic to one of two lists in `forecast`:
/// - `blocking_topics`, if the topic prevents the removal of a broker group;
/// - `key_moves`, if some of the topic's message keys will map to other queues.
///
/// `ordered_topics` maps each topic to the number of broker groups that host it.
fn forecast_key_moves(
    old: &ValidatedClusterSpec,
    new: &ValidatedClusterSpec,
    ordered_topics: &BTreeMap<String, i32>,
    forecast: &mut SpecChangeForecast,
) {
    let writable_groups = |cluster: &ValidatedClusterSpec, groups: &BTreeSet<i32>| -> Vec<i32> {
        groups
            .iter()
            .copied()
            .filter(|group| may_accept_messages(cluster, *group))
            .collect()
    };
    let desired_groups = &new.broker.desired_groups;

    for (topic, &group_count) in ordered_topics {
        // Only the number of the topic's groups is known, so assume the groups with the lowest
        // numbers.
        let old_groups: BTreeSet<i32> = old
            .broker
            .groups
            .keys()
            .copied()
            .take(usize::try_from(group_count).unwrap_or(0))
            .collect();

        // A topic that the user lists in `rebalanceTopics` spreads over all groups of the new spec.
        // Any other topic stays where it is.
        let is_rebalanced = new.broker.rebalance_topics.contains(topic);
        let new_groups = if is_rebalanced {
            desired_groups
        } else {
            &old_groups
        };

        if !new_groups.is_subset(desired_groups) {
            // The topic stays on a group that the new spec removes.
            forecast.blocking_topics.push(topic.clone());
        } else if writable_groups(old, &old_groups) != writable_groups(new, new_groups) {
            // Producers choose a key's queue from the writable queues, so any change of the
            // writable groups moves keys.
            forecast.key_moves.push(topic.clone());
        }
    }
}

struct ChangedConfigKeys {
    needing_restart: Vec<String>,
    /// The changed keys that a running broker can apply without a restart.
    dynamic: Vec<String>,
}

/// Returns the keys whose values differ between two config files.
fn changed_keys(old_file: &str, new_file: &str) -> ChangedConfigKeys {
    // In a config file, the dynamic keys follow the line `DYNAMIC_MARK`.
    fn sections(file: &str) -> [BTreeSet<&str>; 2] {
        let mut lines = file.lines();
        let static_lines = lines.by_ref().take_while(|line| *line != DYNAMIC_MARK);
        [static_lines.collect(), lines.collect()]
    }

    fn differing_keys<'a>(
        old_lines: &BTreeSet<&'a str>,
        new_lines: &BTreeSet<&'a str>,
    ) -> Vec<String> {
        let lines = old_lines.symmetric_difference(new_lines);
        let keys = lines.filter_map(|line| Some(line.split_once('=')?.0.to_owned()));
        BTreeSet::from_iter(keys).into_iter().collect()
    }

    let [old_static, old_dynamic] = sections(old_file);
    let [new_static, new_dynamic] = sections(new_file);
    ChangedConfigKeys {
        needing_restart: differing_keys(&old_static, &new_static),
        dynamic: differing_keys(&old_dynamic, &new_dynamic),
    }
}
