//! Keeps what a new version of the operator would change, until it is the cluster's turn.
//!
//! Each StatefulSet has notes of what its pod template and configuration were made from. If the new
//! version builds something else although the user asks for the same, the old template and files
//! stay. A change of the spec brings the new ones along if the pods restart for it anyway.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PodTemplateSpec};

use super::ObservedCluster;
use crate::build::{
    ANNOTATION_FILES, ANNOTATION_SPEC_HASH, ANNOTATION_TEMPLATE, ANNOTATION_VERSION,
    DesiredKubeObjects, annotate_origin, build, config_hash, with_dynamic_part,
};
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::ValidatedClusterSpec;

/// On a StatefulSet whose update waits: the [`fingerprint`] of what it would get.
const ANNOTATION_PENDING: &str = "rocketcluster.io/pending-update";

/// Whether a StatefulSet keeps the settings of another version of the operator.
pub(super) fn is_pending(live: &StatefulSet) -> bool {
    annotation(live, ANNOTATION_PENDING).is_some()
}

/// Whether the user asks for something else than `live` was made from.
pub(super) fn is_changed(live: &StatefulSet, built: &StatefulSet) -> bool {
    let asked = annotation(built, ANNOTATION_SPEC_HASH);
    annotation(live, ANNOTATION_SPEC_HASH).is_some_and(|before| Some(before) != asked)
}

/// Stays the same with changes of the spec that restart no pod, such as slaves for a master. A
/// field that the user sets to the new version's default is a change for the old one.
pub(super) fn fingerprint(cluster: &ValidatedClusterSpec, built: &StatefulSet) -> String {
    let template = annotation(built, ANNOTATION_TEMPLATE).unwrap_or_default();
    let files = annotation(built, ANNOTATION_FILES).unwrap_or_default();
    let first_file = files.split(',').next().unwrap_or_default();
    config_hash(format!("{template} {first_file} {}", cluster.asked.overrides).as_bytes())
}

/// All objects as they should be now, and the update that waits, if there is one.
pub(super) fn build_effective(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> (DesiredKubeObjects, Option<PendingUpgrade>) {
    let mut objects = build(cluster);
    let mut update = None;
    // A cluster without pods has nothing to restart.
    if observed.takes_update || cluster.hibernated {
        return (objects, None);
    }
    let sets = objects.stateful_sets.iter_mut();
    for (set, files) in sets.zip(&mut objects.config_maps) {
        let name = set.metadata.name.clone().unwrap_or_default();
        let live = observed.stateful_set(&name);
        let live_files = observed.config_files.get(&name);
        let pending = fingerprint(cluster, set);
        let live = live.filter(|live| {
            !is_changed(live, set) || annotation(live, ANNOTATION_PENDING) == Some(pending.as_str())
        });
        let Some(kept) = live.and_then(|live| pinned_settings(set, files, live, live_files)) else {
            continue;
        };
        if let Some(spec) = &mut set.spec {
            spec.template = kept.template;
        }
        files.data = Some(kept.files);
        annotate_origin(set, files, &kept.asked, &kept.version);
        let annotations = set.metadata.annotations.get_or_insert_default();
        annotations.insert(ANNOTATION_PENDING.to_owned(), pending);
        update.get_or_insert_with(|| PendingUpgrade {
            from: Some(kept.version).filter(|version| !version.is_empty()),
            to: cluster.operator_version.clone(),
            waits: None,
        });
    }
    (objects, update)
}

/// What stays of a StatefulSet and its ConfigMap.
struct PinnedPodSettings {
    template: PodTemplateSpec,
    files: BTreeMap<String, String>,
    asked: String,
    version: String,
}

/// `None` if nothing has to stay: the new version builds the same.
fn pinned_settings(
    built: &StatefulSet,
    files: &ConfigMap,
    live: &StatefulSet,
    live_files: Option<&BTreeMap<String, String>>,
) -> Option<PinnedPodSettings> {
    let asked = annotation(built, ANNOTATION_SPEC_HASH)?;
    let version = annotation(live, ANNOTATION_VERSION).unwrap_or_default();
    let template = serde_json::from_str(annotation(live, ANNOTATION_TEMPLATE)?).ok()?;
    let there = live_files?;
    // If somebody edited a file, its old content is lost, so this update cannot wait.
    let noted = annotation(live, ANNOTATION_FILES)?.split(',');
    let is = there.values().map(|text| config_hash(text.as_bytes()));
    if noted.zip(is).any(|(noted, is)| noted != is) {
        return None;
    }
    let new = files.data.clone().unwrap_or_default();
    let same = built.spec.as_ref()?.template == template
        && new.iter().all(|(name, text)| {
            there
                .get(name)
                .is_none_or(|old| config_hash(old.as_bytes()) == config_hash(text.as_bytes()))
        });
    if same {
        return None;
    }
    let merged = new.into_iter().map(|(name, text)| {
        let old = there.get(&name);
        let text = old.map_or_else(|| text.clone(), |old| with_dynamic_part(old, &text));
        (name, text)
    });
    Some(PinnedPodSettings {
        template,
        files: merged.collect(),
        asked: asked.to_owned(),
        version: version.to_owned(),
    })
}

fn annotation<'a>(set: &'a StatefulSet, name: &str) -> Option<&'a str> {
    let annotations = set.metadata.annotations.as_ref()?;
    annotations.get(name).map(String::as_str)
}

/// The version whose pod settings a cluster has; an older one as long as any pod has its settings.
pub fn settings_version(plan: &super::ReconcilePlan) -> Option<String> {
    let own = plan.cluster.operator_version.as_str();
    let sets = plan.objects.stateful_sets.iter();
    let versions = || {
        sets.clone()
            .filter_map(|set| annotation(set, ANNOTATION_VERSION))
    };
    let older = versions().find(|version| *version != own);
    let version = older.unwrap_or(own);
    Some(version.to_owned()).filter(|version| !version.is_empty())
}
