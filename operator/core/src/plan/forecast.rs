//! Predicts what a change of the spec will do to a cluster that currently matches its old spec.
//!
//! The forecast says which pods are created, removed and restarted, and in which topics the message
//! keys move to other queues. `kubectl rocket plan` prints it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;

use super::gate::may_accept_messages;
use super::{desired_pods, pools, update};
use crate::build::{DYNAMIC_MARK, build};
use crate::names;
use crate::record::StatefulSetRecord;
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
    /// The groups that cannot move to their new pool. Their volumes cannot be replaced, because
    /// their master cannot hand over its role.
    pub refused_groups: Vec<String>,
    /// The ordered and compacted topics in which message keys will map to different queues.
    pub key_moves: Vec<String>,
    /// The ordered and compacted topics that block the removal of a group until they are listed in
    /// `rebalanceTopics`.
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

    let mut old_pods = stateful_sets_by_pod(old);
    let new_pods = stateful_sets_by_pod(new);

    // The operator refuses some changes of the storage class. `effective_spec` is the new spec
    // without those changes.
    let mut effective_spec = new.clone();
    let sets_changing_class = forecast_class_changes(old, &mut effective_spec, &mut forecast);
    let old_objects = build(old);
    let new_objects = build(&effective_spec);
    let live_records =
        StatefulSetRecord::read_all(live.iter().map(|stateful_set| &stateful_set.metadata));

    // The loop removes from `old_pods` every pod that also exists in the new spec. The pods that
    // are left at the end are those that the change deletes.
    for (pod, stateful_set) in new_pods {
        if old_pods.remove(&pod).is_none() {
            forecast.created.push(pod);
            continue;
        }

        let old_config = old_objects.config_of(&pod).unwrap_or_default();
        let new_config = new_objects.config_of(&pod).unwrap_or_default();

        // Each changed key that cannot be set in a running broker is a reason for a restart.
        let [mut restart_reasons, dynamic_keys] = changed_keys(old_config, new_config);

        let old_settings = old_objects
            .records
            .get(&stateful_set)
            .map(|record| &record.applied);
        let new_settings = new_objects
            .records
            .get(&stateful_set)
            .map(|record| &record.applied);
        if old_settings.map(|applied| &applied.template)
            != new_settings.map(|applied| &applied.template)
        {
            restart_reasons.push("pod settings".to_owned());
        }
        if sets_changing_class.contains(&stateful_set) {
            restart_reasons.push("another storage class".to_owned());
        }

        // After an upgrade of the operator, new pod settings may be pending for this StatefulSet.
        // That pending update is applied at once if the user's change affects the pods anyway. This
        // is the case if the new spec differs from the applied spec (`spec_hash`), and gives other
        // pod settings than the old spec (`fingerprint`).
        if let (Some(live_record), Some(new_settings)) =
            (live_records.get(&stateful_set), new_settings)
            && live_record.pending_update.is_some()
            && live_record.applied.spec_hash != new_settings.spec_hash
            && old_settings.map(|applied| update::fingerprint(old, applied))
                != Some(update::fingerprint(&effective_spec, new_settings))
        {
            restart_reasons.push("the pending update of the operator".to_owned());
        }

        if !restart_reasons.is_empty() {
            forecast.restarts.insert(pod, restart_reasons);
        } else if !dynamic_keys.is_empty() {
            forecast.reconfigured.insert(pod, dynamic_keys);
        }
    }
    forecast.removed = old_pods.into_keys().collect();

    if !effective_spec.hibernated {
        forecast_key_moves(old, &effective_spec, ordered_topics, &mut forecast);
    }
    forecast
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

        if pools::obstacle(new).is_some() {
            forecast.refused_groups.push(old.broker.name(*group));
            new.broker.groups.insert(*group, old_pool.clone());
        } else {
            moving_sets.insert(names::broker_group(&new.name, *group));
        }
    }
    moving_sets
}

/// Adds two lists of ordered topics to `forecast`: the topics whose message keys move to other
/// queues, and the topics that block the removal of a broker group.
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
        // The topic is assumed to be on the groups with the lowest numbers. It stays on these
        // groups unless the user lists it in `rebalanceTopics`. A listed topic spreads over all
        // groups of the new spec.
        let old_groups: BTreeSet<i32> = old
            .broker
            .groups
            .keys()
            .copied()
            .take(usize::try_from(group_count).unwrap_or(0))
            .collect();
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
            // Producers choose a key's queue from the writable queues, so any change of the writable
            // groups moves keys.
            forecast.key_moves.push(topic.clone());
        }
    }
}

/// Returns the keys whose values differ between two config files: first the keys that need a
/// restart, then the keys that can be set in running brokers.
fn changed_keys(old_file: &str, new_file: &str) -> [Vec<String>; 2] {
    // In a config file, the dynamic keys follow the line `DYNAMIC_MARK`.
    fn sections(file: &str) -> [BTreeSet<&str>; 2] {
        let mut lines = file.lines();
        let static_lines = lines.by_ref().take_while(|line| *line != DYNAMIC_MARK);
        [static_lines.collect(), lines.collect()]
    }

    let old_sections = sections(old_file);
    let new_sections = sections(new_file);
    [0, 1].map(|section| {
        let lines = old_sections[section].symmetric_difference(&new_sections[section]);
        let keys = lines.filter_map(|line| Some(line.split_once('=')?.0.to_owned()));
        BTreeSet::from_iter(keys).into_iter().collect()
    })
}
