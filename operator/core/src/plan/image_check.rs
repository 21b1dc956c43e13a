//! Proves a new image before any StatefulSet gets it: a pod of its own pulls and runs it.
//!
//! Until all such pods have ended well, the StatefulSets keep their templates. So a pod that is
//! evicted meanwhile does not get the image either.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use kube::ResourceExt as _;

use super::update::build_effective;
use super::{ObservedCluster, RejectedSpecChange};
use crate::build::{
    ANNOTATION_FILES, ANNOTATION_SPEC_HASH, ANNOTATION_TEMPLATE, ANNOTATION_VERSION,
    DesiredKubeObjects, LABEL_GROUP, image_check_pod,
};
use crate::validate::ValidatedClusterSpec;

/// Reason of a condition: a new image cannot be pulled or run.
const IMAGE_CHECK_FAILED: &str = "ImageCheckFailed";

/// A pod that checks an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedImageCheck {
    pub uid: String,
    /// `None` while it is being started.
    pub outcome: Option<Result<(), String>>,
}

/// The checks that a change needs.
#[derive(Default)]
pub(super) struct ImageCheckPlan {
    pub(super) pods: Vec<Pod>,
    /// StatefulSets that keep their templates for now.
    held: BTreeSet<String>,
    pub(super) waiting: Option<String>,
    pub(super) refusal: Option<RejectedSpecChange>,
}

/// Says that the pod of a check does not get as far as it should.
pub fn image_check_failed(pod: &Pod, why: &str) -> RejectedSpecChange {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let images = Vec::from_iter(containers.filter_map(|c| c.image.as_deref())).join(" and ");
    RejectedSpecChange {
        reason: IMAGE_CHECK_FAILED,
        message: format!(
            "no server gets {images}, because the pod {} cannot check it: {why}. Remedy: correct spec.image or imagePullSecrets; deleting that pod repeats the check, and spec.updates.skipImageCheck does without it",
            pod.name_any()
        ),
    }
}

/// The image of a StatefulSet's server.
fn image_of(set: &StatefulSet) -> Option<&str> {
    let pod = set.spec.as_ref()?.template.spec.as_ref()?;
    pod.containers.first()?.image.as_deref()
}

/// `is_good` tells the images that have worked before.
pub(super) fn decide(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    is_good: impl Fn(&str) -> bool,
) -> ImageCheckPlan {
    let mut plan = ImageCheckPlan::default();
    let wanted = [cluster.name_server.image.as_str(), &cluster.broker.image];
    let mut running = observed.stateful_sets.iter().filter_map(image_of);
    // Without a ready pod there is nothing to protect, and the image may be the repair.
    if cluster.skip_image_check
        || running.all(|image| wanted.contains(&image))
        || !observed.pods.iter().any(|pod| pod.ready)
    {
        return plan;
    }
    // One pod for the name servers, and one for all broker groups.
    let mut pods = BTreeMap::new();
    for set in build_effective(cluster, observed).0.stateful_sets {
        let live = observed.stateful_set(&set.name_any());
        let images = image_of(&set).zip(live.and_then(image_of));
        if images.is_some_and(|(new, old)| new != old && !is_good(new)) {
            let is_broker = set.labels().contains_key(LABEL_GROUP);
            pods.entry(is_broker)
                .or_insert_with(|| image_check_pod(cluster, &set));
            plan.held.insert(set.name_any());
        }
    }
    plan.pods = pods.into_values().collect();
    for pod in &plan.pods {
        let check = observed.image_checks.get(&pod.name_any());
        match check.and_then(|check| check.outcome.as_ref()) {
            Some(Ok(())) => continue,
            Some(Err(why)) => drop(
                plan.refusal
                    .get_or_insert_with(|| image_check_failed(pod, why)),
            ),
            None => {}
        }
        let waiting = format!("the pod {} checks the new image", pod.name_any());
        plan.waiting.get_or_insert(waiting);
    }
    if plan.waiting.is_none() {
        plan.held.clear();
    }
    plan
}

impl ImageCheckPlan {
    /// Lets the StatefulSets keep their templates, and the notes of what these were made from.
    pub(super) fn hold_templates(
        &self,
        observed: &ObservedCluster,
        objects: &mut DesiredKubeObjects,
    ) {
        for set in &mut objects.stateful_sets {
            let name = set.name_any();
            let Some(live) = observed
                .stateful_set(&name)
                .filter(|_| self.held.contains(&name))
            else {
                continue;
            };
            let noted = live.annotations().get(ANNOTATION_TEMPLATE);
            let noted = noted.and_then(|text| serde_json::from_str::<PodTemplateSpec>(text).ok());
            if let (Some(spec), Some(live)) = (&mut set.spec, &live.spec) {
                spec.template = noted.unwrap_or_else(|| live.template.clone());
            }
            for note in [
                ANNOTATION_VERSION,
                ANNOTATION_SPEC_HASH,
                ANNOTATION_TEMPLATE,
                ANNOTATION_FILES,
            ] {
                match live.annotations().get(note) {
                    Some(value) => set.annotations_mut().insert(note.to_owned(), value.clone()),
                    None => set.annotations_mut().remove(note),
                };
            }
        }
    }
}
