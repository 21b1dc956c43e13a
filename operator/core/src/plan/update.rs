//! Holds back the changes that a new operator version would make to a cluster's pods, until it is
//! that cluster's turn to be updated.
//!
//! The record of a StatefulSet says what its pod template and configuration files were built from.
//! If the new operator version builds a different template or different files from the same spec,
//! the StatefulSet keeps the old ones.
//!
//! If a spec change restarts the pods anyway, the new template and files are applied with it. The
//! exception is a spec change that reverts a failed change. Some changes reach only some broker
//! groups, or one group after the other. Such a change applies no new images, so that all groups
//! keep the same version.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kube::ResourceExt as _;

use super::ObservedCluster;
use crate::build::{DesiredKubeObjects, build, config_hash, with_dynamic_part};
use crate::names;
use crate::record::{AppliedPodSettings, AppliedVersion, StatefulSetRecord, config_hashes};
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::ValidatedClusterSpec;

/// A fingerprint of the settings that a pending update would give the pods.
///
/// Spec changes that restart no pod, such as adding slaves to a master, leave the fingerprint
/// unchanged. The user's overrides are part of the fingerprint, because `built` does not reveal all
/// of them. If the user sets a field to the new version's default, `built` stays the same, but the
/// value changes for pods of the old version.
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

/// Builds all Kubernetes objects as they should be now. Also returns the operator update that is
/// held back, if there is one.
///
/// A new operator version may build other pod settings from the same spec. Clusters receive this
/// *operator update* in turns. Until it is this cluster's turn, a StatefulSet that the update would
/// change keeps its old pod template and configuration files.
pub(super) fn build_effective(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> (DesiredKubeObjects, Option<PendingUpgrade>) {
    let mut objects = build(cluster);
    if observed.may_apply_update {
        return (objects, None);
    }

    let mut held_back_update = None;
    let sets = objects.stateful_sets.iter_mut();
    for (set, config_map) in sets.zip(&mut objects.config_maps) {
        let name = set.name_any();
        let Some(built) = objects.records.get_mut(&name) else {
            continue;
        };

        // `pinned` has the settings that the StatefulSet keeps while the update is held back.
        let Some(pinned) = pinned_record(cluster, observed, &name, &built.applied) else {
            continue;
        };

        // If this operator builds what the pods already have, there is nothing to hold back.
        let built_files = config_map.data.get_or_insert_default();
        let kept_files = pinned_files(built_files, &pinned, observed.config_files.get(&name));
        let kept_hashes = config_hashes(Some(&kept_files));
        let new = &built.applied;
        let old = &pinned.applied;
        let is_unchanged = new.template == old.template && new.config_hashes == kept_hashes;
        if is_unchanged {
            continue;
        }

        // If a spec change restarts the pods anyway, apply the update together with that change. A
        // spec change restarts no pod if it leaves the fingerprint of the pending update unchanged.
        let pending_update = Some(fingerprint(cluster, new));
        let has_spec_changed = !new.has_same_spec(old);
        let is_same_update = pinned.pending_update == pending_update;
        if has_spec_changed && !is_same_update {
            continue;
        }

        // Keep the old template and files, and record that the update is pending.
        set.spec.get_or_insert_default().template = old.template.clone();
        *built_files = kept_files;
        built.pending_update = pending_update;
        built.applied = AppliedPodSettings {
            spec_hash: new.spec_hash.clone(),
            pool_settings: new.pool_settings.clone(),
            stages: new.stages.clone(),
            config_hashes: kept_hashes,
            ..old.clone()
        };
        held_back_update.get_or_insert_with(|| PendingUpgrade {
            from: Some(old.operator_version.clone()),
            to: cluster.operator_version.clone(),
            blocker: None,
        });
    }

    (objects, held_back_update)
}

/// Returns the record of the settings that a StatefulSet keeps while its update is held back.
/// Normally this is the StatefulSet's live record. After a revert or a partial change, and for a
/// new StatefulSet, the result instead combines the `built` settings with the images of an older
/// version.
///
/// Returns `None` for a new StatefulSet that inherits no version.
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

/// Detects that the user has just reverted the spec to the last good version of a StatefulSet, and
/// returns that version. `built` are the pod settings built from the current spec.
///
/// Returns `None` if there is no such revert, or if a server has run with another image since the
/// last good version.
fn reverted_version<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    stateful_set: &str,
    built: &AppliedPodSettings,
) -> Option<&'a AppliedVersion> {
    let name_server_set = names::name_server(&cluster.name);
    let is_broker = stateful_set != name_server_set;

    // The name servers' record stores the rollouts of both components.
    let [name_server_rollout, broker_rollout] =
        &observed.records.get(&name_server_set)?.rollout.components;
    let rollout = if is_broker {
        broker_rollout
    } else {
        name_server_rollout
    };
    let last_good = rollout.last_good_version.as_ref()?;
    let live = observed.records.get(stateful_set)?;

    // `rollout.has_run_other_image` lags by one reconcile, so also check the images of this
    // component's running servers.
    let runs_other_image = || {
        let mut servers = observed.pods.iter().filter(|pod| pod.server.is_some());
        live.applied.image() != last_good.image.as_deref()
            && servers.any(|pod| {
                let is_broker_pod = names::group_of(&pod.name).is_some();
                let is_same_component = is_broker_pod == is_broker;
                is_same_component && pod.image != last_good.image
            })
    };

    let is_back_at_last_good =
        built.spec_hash == last_good.spec_hash && built.spec_hash != live.applied.spec_hash;
    // If `built` equals the operator update that is already pending, the user has taken back a
    // change that never reached the pods. Then there is nothing to revert.
    let is_reverted =
        is_back_at_last_good && live.pending_update != Some(fingerprint(cluster, built));
    (is_reverted && !rollout.has_run_other_image && !runs_other_image()).then_some(last_good)
}

/// Sets the console's image to the tools image that the brokers use for backups. If no broker has
/// tool containers, the tools image in the name servers' record is used instead. In both cases, the
/// image may be an older one while an update or an image check is pending.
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

/// Returns the version of the operator that built the cluster's pod settings. As long as any
/// StatefulSet keeps the settings of a version other than the running one, that other version is
/// returned. Returns `None` if the version is unknown.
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
