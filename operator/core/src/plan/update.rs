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
    without_master_spread,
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
    for set in &mut objects.stateful_sets {
        postpone_master_spread(set, observed);
    }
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

/// A preference for the scheduler does nothing for pods that have their nodes. So an older
/// StatefulSet gets it only with the next change of its template.
fn postpone_master_spread(set: &mut StatefulSet, observed: &ObservedCluster) -> Option<()> {
    let live = observed.stateful_set(set.metadata.name.as_ref()?)?;
    let noted = annotation(live, ANNOTATION_TEMPLATE)?;
    if annotation(set, ANNOTATION_TEMPLATE) == Some(noted) {
        return None;
    }
    let template = &mut set.spec.as_mut()?.template;
    let older = without_master_spread(template)?;
    if serde_json::from_str::<PodTemplateSpec>(noted).ok()? == older {
        *template = older;
        let annotations = set.metadata.annotations.as_mut()?;
        annotations.insert(ANNOTATION_TEMPLATE.to_owned(), noted.to_owned());
    }
    Some(())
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
    // The first versions of the operator wrote no notes. Then the template stays as it is.
    let template = match annotation(live, ANNOTATION_TEMPLATE) {
        Some(text) => serde_json::from_str(text).ok()?,
        None => live.spec.as_ref()?.template.clone(),
    };
    let there = live_files?;
    // If somebody edited a file, its old content is lost, so this update cannot wait.
    let noted = annotation(live, ANNOTATION_FILES)
        .into_iter()
        .flat_map(|list| list.split(','));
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{cluster, healthy};

    #[test]
    fn masters_are_spread_from_the_next_change_of_their_template_on() {
        let template = |set: &StatefulSet| set.spec.clone().unwrap().template;
        let before = cluster(json!({"mode": "2m-2s-async"}));
        let mut observed = healthy(&before);
        for set in &mut observed.stateful_sets[1..] {
            let older = without_master_spread(&template(set)).unwrap();
            assert_ne!(older, template(set));
            let text = serde_json::to_string(&older).unwrap();
            (set.metadata.annotations.as_mut().unwrap())
                .insert(ANNOTATION_TEMPLATE.to_owned(), text);
            set.spec.as_mut().unwrap().template = older;
        }
        observed.takes_update = true;
        let (objects, _) = build_effective(&before, &observed);
        assert_eq!(
            template(&objects.stateful_sets[1]),
            template(&observed.stateful_sets[1])
        );
        let after = cluster(json!({"mode": "2m-2s-async", "image": {"tag": "2"}}));
        assert_eq!(build_effective(&after, &observed).0, build(&after));
    }
}
