//! Holds back the changes that a new operator version would make to a cluster's pods, until it is
//! that cluster's turn to be updated.
//!
//! For each StatefulSet, the operator keeps a record of what the pod template and the configuration
//! files were built from. If the new operator version builds a different template or different
//! files from the same spec, the StatefulSet keeps the old ones.
//!
//! If a spec change restarts the pods anyway, the new template and files are applied together with
//! that change, unless the change is of one of these kinds:
//! - It reverts a failed change.
//! - It is a partial change, which reaches only some broker groups, or one group after the other. A
//!   partial change applies no new images, so that all groups keep the same version.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kube::ResourceExt as _;

use super::{ObservedCluster, ObservedPod};
use crate::build::{DesiredKubeObjects, build, config_hash, with_dynamic_part};
use crate::names;
use crate::record::{AppliedPodSettings, AppliedVersion, StatefulSetRecord, config_hashes};
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::ValidatedClusterSpec;

/// A fingerprint of the settings that a pending update would give the pods.
///
/// Spec changes that restart no pod, such as adding slaves to a master, leave the fingerprint
/// unchanged.
///
/// The fingerprint also covers the user's overrides, because not every override is visible in
/// `built`. For example, the user may set a field to the value that the new operator version uses
/// by default. That leaves `built` unchanged, but it does change the pods that still have the old
/// version's default.
pub(super) fn fingerprint(cluster: &ValidatedClusterSpec, built: &AppliedPodSettings) -> String {
    // Types of k8s-openapi always serialize.
    let template = serde_json::to_string(&built.template).unwrap_or_default();
    let first_file = built.config_hashes.first().map_or("", String::as_str);
    config_hash(
        format!(
            "{template} {first_file} {}",
            cluster.pod_spec_hashes.overrides
        )
        .as_bytes(),
    )
}

/// Builds all Kubernetes objects as they should be now.
///
/// A new operator version may build other pod settings from the same spec. Such a change is an
/// *operator update*, and clusters receive it in turns. Until this cluster's turn, the update is
/// *held back*: each StatefulSet keeps its old pod template and configuration files. The second
/// result describes the held-back update, if there is one.
pub(super) fn build_effective(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> (DesiredKubeObjects, Option<PendingUpgrade>) {
    let mut objects = build(cluster);
    let is_this_clusters_turn = observed.may_apply_update;
    if is_this_clusters_turn {
        return (objects, None);
    }

    // The ConfigMap of each StatefulSet has the same index as the StatefulSet.
    let mut held_back_update = None;
    let sets = objects.stateful_sets.iter_mut();
    for (set, config_map) in sets.zip(&mut objects.config_maps) {
        let name = set.name_any();
        let Some(record) = objects.records.get_mut(&name) else {
            continue;
        };

        // A *record* stores the pod settings of a StatefulSet. `record` has the settings that were
        // just built. `kept_record` has the settings that the StatefulSet keeps while the update is
        // held back.
        let Some(kept_record) = pinned_record(cluster, observed, &name, &record.applied) else {
            continue;
        };

        // If this operator builds what the pods already have, there is nothing to hold back.
        let built_files = config_map.data.get_or_insert_default();
        let kept_files = pinned_files(built_files, &kept_record, observed.config_files.get(&name));
        let kept_hashes = config_hashes(Some(&kept_files));
        let built_settings = &record.applied;
        let kept_settings = &kept_record.applied;
        let is_unchanged = built_settings.template == kept_settings.template
            && built_settings.config_hashes == kept_hashes;
        if is_unchanged {
            continue;
        }

        // If a spec change restarts the pods anyway, apply the operator update together with that
        // change.
        //
        // Not every spec change restarts pods: adding slaves, for example, leaves the built
        // settings as they were. To detect that, compare the fingerprint of these settings with the
        // one that an earlier plan has stored in `pending_update`.
        let built_fingerprint = Some(fingerprint(cluster, built_settings));
        let has_spec_changed = !built_settings.has_same_spec(kept_settings);
        let have_built_settings_changed = kept_record.pending_update != built_fingerprint;
        let restarts_anyway = has_spec_changed && have_built_settings_changed;
        if restarts_anyway {
            continue;
        }

        // Keep the old template and files, and record that the update is pending. The record still
        // gets the current `spec_hash`, `pool_settings` and `stages`, so that the next plan does
        // not see the same spec change again.
        set.spec.get_or_insert_default().template = kept_settings.template.clone();
        *built_files = kept_files;
        record.pending_update = built_fingerprint;
        record.applied = AppliedPodSettings {
            spec_hash: built_settings.spec_hash.clone(),
            pool_settings: built_settings.pool_settings.clone(),
            stages: built_settings.stages.clone(),
            config_hashes: kept_hashes,
            ..kept_settings.clone()
        };
        held_back_update.get_or_insert_with(|| PendingUpgrade {
            from: Some(kept_settings.operator_version.clone()),
            to: cluster.operator_version.clone(),
            blocker: None,
        });
    }

    (objects, held_back_update)
}

/// Returns the record of the settings that a StatefulSet keeps while its update is held back.
/// Normally this is the StatefulSet's live record. In three cases, the result instead combines the
/// `built` settings with the images of an older version: a failed change was reverted, a change
/// reaches only some broker groups, or the StatefulSet is new.
///
/// Returns `None` if the StatefulSet is new and has no older version to inherit.
fn pinned_record<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    stateful_set: &str,
    built: &AppliedPodSettings,
) -> Option<Cow<'a, StatefulSetRecord>> {
    let with_images_of = |version: &AppliedVersion| StatefulSetRecord {
        applied: built.clone().with_images_of(version),
        ..StatefulSetRecord::default()
    };
    let Some(live) = observed.records.get(stateful_set) else {
        let version = observed.inherited_version(cluster, stateful_set)?;
        return Some(Cow::Owned(with_images_of(&version)));
    };

    // A partial change alters only `pool_settings` or `stages`, so it does not reach all broker
    // groups at once. Such a change applies no new images, so that all groups keep the same
    // version.
    let is_partial_change =
        live.applied.spec_hash == built.spec_hash && !live.applied.has_same_spec(built);
    Some(
        match reverted_version(cluster, observed, stateful_set, built) {
            Some(last_good) => Cow::Owned(with_images_of(last_good)),
            None if is_partial_change => Cow::Owned(with_images_of(&live.applied.version())),
            None => Cow::Borrowed(live),
        },
    )
}

/// Returns the version whose images `stateful_set` must get back because the user has just reverted
/// a spec change. `built` are the pod settings built from the current spec.
///
/// The *last good version* is the last combination of spec and images that is known to work. A
/// change is *reverted* if the current spec is that of the last good version, while the StatefulSet
/// still has another spec.
///
/// Returns `None` if no change was reverted. Also returns `None` if a server has run with another
/// image since the last good version, because the old image may be unable to read that server's
/// data.
fn reverted_version<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    stateful_set: &str,
    built: &AppliedPodSettings,
) -> Option<&'a AppliedVersion> {
    let name_server_set = names::name_server(&cluster.name);
    let is_broker = stateful_set != name_server_set;

    // The operator keeps a record for each StatefulSet. The name servers' record stores the rollout
    // state of the brokers too.
    let [name_server_rollout, broker_rollout] =
        &observed.records.get(&name_server_set)?.rollout.components;
    let rollout = if is_broker {
        broker_rollout
    } else {
        name_server_rollout
    };
    let last_good = rollout.last_good_version.as_ref()?;
    let live_record = observed.records.get(stateful_set)?;

    let is_spec_back_at_last_good =
        built.spec_hash == last_good.spec_hash && built.spec_hash != live_record.applied.spec_hash;
    if !is_spec_back_at_last_good {
        return None;
    }

    // A new operator version may build new pod settings from an unchanged spec. While that update
    // is held back, `pending_update` is the fingerprint of the new settings. If `built` still has
    // this fingerprint, the reverted change never reached the pods, so there is nothing to undo.
    if live_record.pending_update == Some(fingerprint(cluster, built)) {
        return None;
    }

    // Check whether a server has run with another image. The flag `rollout.has_run_other_image`
    // lags by one reconcile, so also check the current pods.
    let runs_other_image = |pod: &ObservedPod| {
        let is_server_running = pod.server.is_some();
        let is_broker_pod = names::group_of(&pod.name).is_some();
        let is_same_component = is_broker_pod == is_broker;
        is_server_running && is_same_component && pod.image != last_good.image
    };
    let has_applied_other_image = live_record.applied.image() != last_good.image.as_deref();
    let has_run_other_image = rollout.has_run_other_image
        || (has_applied_other_image && observed.pods.iter().any(runs_other_image));
    (!has_run_other_image).then_some(last_good)
}

/// Sets the console's image to the tools image that the brokers use for backups. If no broker has
/// tool containers, the tools image in the record of the name servers' StatefulSet is used instead.
/// In both cases, the console may get an older image while an update or an image check is pending.
pub(super) fn pin_console(cluster: &ValidatedClusterSpec, objects: &mut DesiredKubeObjects) {
    let with_tools = objects
        .records
        .values()
        .find(|record| record.applied.has_tools());
    let name_servers = objects.records.get(&names::name_server(&cluster.name));
    let Some(record) = with_tools.or(name_servers) else {
        return;
    };

    let pods = objects
        .deployments
        .iter_mut()
        .filter_map(|deployment| deployment.spec.as_mut()?.template.spec.as_mut());
    for pod in pods {
        if let Some(console) = pod.containers.first_mut() {
            console.image = Some(record.applied.tools_image.clone());
        }
    }
}

/// Returns the existing configuration files, with the values of the dynamic keys taken from the
/// `new` files.
///
/// If the existing files were edited or deleted, their old content is lost. Then the new files are
/// returned, and only the pod template can be held back.
fn pinned_files(
    new: &BTreeMap<String, String>,
    live: &StatefulSetRecord,
    existing: Option<&BTreeMap<String, String>>,
) -> BTreeMap<String, String> {
    let is_intact = live
        .applied
        .config_hashes
        .iter()
        .zip(config_hashes(existing))
        .all(|(recorded, actual)| *recorded == actual);
    let intact_files = if is_intact { existing } else { None };

    let pinned = |(name, text): (&String, &String)| {
        let old = intact_files.and_then(|files| files.get(name));
        let text = old.map_or_else(|| text.clone(), |old| with_dynamic_part(old, text));
        (name.clone(), text)
    };
    new.iter().map(pinned).collect()
}

/// Returns the version of the operator that built the cluster's pod settings, or `None` if that
/// version is unknown. If any StatefulSet still has the settings of an operator version other than
/// the running one, that other version is returned.
pub fn settings_version(plan: &super::ReconcilePlan) -> Option<String> {
    let current = &plan.cluster.operator_version;
    let mut versions = plan
        .objects
        .records
        .values()
        .map(|r| &r.applied.operator_version);
    let version = versions
        .find(|version| *version != current)
        .unwrap_or(current);
    Some(version.clone()).filter(|version| !version.is_empty())
}
