//! Keeps what a new version of the operator would change, until it is the cluster's turn.
//!
//! The record of a StatefulSet says what its pod template and configuration were made from. If the
//! new version builds something else although the user asks for the same, the old template and
//! files stay. A change of the spec brings the new ones along if the pods restart for it anyway,
//! unless it reverts one that has not worked. A change that reaches only some groups, or one after
//! the other, brings no new images, so that all groups have the same version.

use std::borrow::Cow;
use std::collections::BTreeMap;

use kube::ResourceExt as _;

use super::ObservedCluster;
use crate::build::{DesiredKubeObjects, build, config_hash, with_dynamic_part};
use crate::names;
use crate::record::{AppliedPodSettings, AppliedVersion, StatefulSetRecord, config_hashes};
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::ValidatedClusterSpec;

/// Stays the same with changes of the spec that restart no pod, such as slaves for a master. A
/// field that the user sets to the new version's default is a change for the old one.
pub(super) fn fingerprint(cluster: &ValidatedClusterSpec, built: &AppliedPodSettings) -> String {
    // Types of k8s-openapi always serialize.
    let template = serde_json::to_string(&built.template).unwrap_or_default();
    let first_file = built.config_hashes.first().map_or("", String::as_str);
    config_hash(format!("{template} {first_file} {}", cluster.asked.overrides).as_bytes())
}

/// All objects as they should be now, and the update that waits, if there is one.
pub(super) fn build_effective(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> (DesiredKubeObjects, Option<PendingUpgrade>) {
    let mut objects = build(cluster);
    let mut update = None;
    if observed.takes_update {
        return (objects, None);
    }
    let sets = objects.stateful_sets.iter_mut();
    for (set, map) in sets.zip(&mut objects.config_maps) {
        let name = set.name_any();
        let Some(built) = objects.records.get_mut(&name) else {
            continue;
        };
        let with_version = |version: &AppliedVersion| {
            Cow::Owned(StatefulSetRecord {
                applied: built.applied.clone().with_images_of(version),
                ..StatefulSetRecord::default()
            })
        };
        let live = if let Some(own) = observed.records.get(&name) {
            let is_partial = own.applied.spec_hash == built.applied.spec_hash
                && !own.applied.has_same_spec(&built.applied);
            match reverted_version(cluster, observed, &name, &built.applied) {
                Some(good) => with_version(good),
                None if is_partial => with_version(&own.applied.version()),
                None => Cow::Borrowed(own),
            }
        } else if let Some(version) = observed.inherited_version(cluster, &name) {
            with_version(&version)
        } else {
            continue;
        };
        let new_files = map.data.get_or_insert_default();
        let files = pinned_files(new_files, &live, observed.config_files.get(&name));
        let hashes = config_hashes(Some(&files));
        let new = &built.applied;
        let old = &live.applied;
        if new.template == old.template && new.config_hashes == hashes {
            continue;
        }
        let pending = Some(fingerprint(cluster, new));
        if !new.has_same_spec(old) && live.pending_update != pending {
            continue;
        }
        set.spec.get_or_insert_default().template = old.template.clone();
        *new_files = files;
        built.pending_update = pending;
        built.applied = AppliedPodSettings {
            spec_hash: new.spec_hash.clone(),
            pool_settings: new.pool_settings.clone(),
            stages: new.stages.clone(),
            config_hashes: hashes,
            ..old.clone()
        };
        update.get_or_insert_with(|| PendingUpgrade {
            from: Some(old.operator_version.clone()),
            to: cluster.operator_version.clone(),
            waits: None,
        });
    }
    (objects, update)
}

/// The last good version of a StatefulSet, if the spec has just returned to what it was then, and
/// no server has run with another image since.
fn reverted_version<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    stateful_set: &str,
    built: &AppliedPodSettings,
) -> Option<&'a AppliedVersion> {
    let name_servers = names::name_server(&cluster.name);
    let components = &observed.records.get(&name_servers)?.rollout.components;
    let is_broker = stateful_set != name_servers;
    let rollout = &components[usize::from(is_broker)];
    let good = rollout.last_good_version.as_ref()?;
    let live = observed.records.get(stateful_set)?;
    // The record is one reconcile behind.
    let runs_other_image = || {
        let mut servers = observed.pods.iter().filter(|pod| pod.server.is_some());
        live.applied.image() != good.image.as_deref()
            && servers.any(|pod| {
                names::group_of(&pod.name).is_some() == is_broker && pod.image != good.image
            })
    };
    let is_reverted = built.spec_hash == good.spec_hash
        && built.spec_hash != live.applied.spec_hash
        // Otherwise the pods have never got the change.
        && live.pending_update != Some(fingerprint(cluster, built));
    (is_reverted && !rollout.has_run_other_image && !runs_other_image()).then_some(good)
}

/// Gives the console the image of the brokers' tools, or else the version of the name servers. Both
/// may wait for an update or a check.
pub(super) fn pin_console(cluster: &ValidatedClusterSpec, objects: &mut DesiredKubeObjects) {
    let with_tools = objects.records.values().find(|own| own.applied.has_tools());
    let name_servers = objects.records.get(&names::name_server(&cluster.name));
    let Some(record) = with_tools.or(name_servers) else {
        return;
    };
    let deployments = objects.deployments.iter_mut();
    for pod in deployments.filter_map(|own| own.spec.as_mut()?.template.spec.as_mut()) {
        if let Some(console) = pod.containers.first_mut() {
            console.image = Some(record.applied.tools_image.clone());
        }
    }
}

/// The existing files, with the keys of the new ones that running brokers take. If somebody has
/// edited or deleted them, their content is lost, and only the template can stay.
fn pinned_files(
    new: &BTreeMap<String, String>,
    live: &StatefulSetRecord,
    existing: Option<&BTreeMap<String, String>>,
) -> BTreeMap<String, String> {
    let mut hashes = live
        .applied
        .config_hashes
        .iter()
        .zip(config_hashes(existing));
    let existing = existing.filter(|_| hashes.all(|(recorded, actual)| *recorded == actual));
    let pinned = |(name, text): (&String, &String)| {
        let old = existing.and_then(|files| files.get(name));
        let text = old.map_or_else(|| text.clone(), |old| with_dynamic_part(old, text));
        (name.clone(), text)
    };
    new.iter().map(pinned).collect()
}

/// The version whose pod settings a cluster has; an older one as long as any pod has its settings.
pub fn settings_version(plan: &super::ReconcilePlan) -> Option<String> {
    let own = &plan.cluster.operator_version;
    let mut versions = plan
        .objects
        .records
        .values()
        .map(|r| &r.applied.operator_version);
    let version = versions.find(|version| *version != own).unwrap_or(own);
    Some(version.clone()).filter(|version| !version.is_empty())
}
