//! Checks a new image before any StatefulSet gets it: a separate pod pulls and runs the image.
//!
//! Until all check pods have succeeded, the old settings stay in use:
//! - A StatefulSet with pods keeps its recorded template.
//! - A StatefulSet without pods keeps only its recorded images.
//! - A new group gets the images of the other groups.
//! - A recreated cluster gets the images that are recorded on its volumes.
//!
//! So no server pod gets an unchecked image, no matter why the pod is created.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;

use super::update::build_effective;
use super::{ObservedCluster, RefusalReason, RejectedSpecChange};
use crate::build::{DesiredKubeObjects, image_check_pod};
use crate::names;
use crate::record::{AppliedPodSettings, StatefulSetRecord};
use crate::validate::ValidatedClusterSpec;

/// A pod that checks an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedImageCheck {
    pub uid: String,
    /// The result of the check, or `None` while the pod is starting.
    pub outcome: Option<Result<(), String>>,
}

/// The image checks that must pass before a spec change is applied.
#[derive(Default)]
pub(super) struct ImageCheckPlan {
    pub(super) pods: Vec<Pod>,
    /// The settings that StatefulSets keep until the checks have passed, by StatefulSet name.
    held: BTreeMap<String, AppliedPodSettings>,
    pub(super) waiting: Option<String>,
    pub(super) refusal: Option<RejectedSpecChange>,
}

/// Returns the refusal to report if Kubernetes rejects a start check pod. The operator creates such
/// a pod after a rollback, to check whether the cause of the rollback is gone.
pub fn start_check_refused(pod: &Pod, why: &str) -> RejectedSpecChange {
    RejectedSpecChange {
        reason: RefusalReason::RolledBack,
        message: format!(
            "the pod {} cannot check whether the cause is gone: {why}",
            pod.name_any()
        ),
    }
}

/// Returns the refusal to report when the pod of an image check fails or cannot start.
pub fn image_check_failed(pod: &Pod, why: &str) -> RejectedSpecChange {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let images = Vec::from_iter(containers.filter_map(|c| c.image.as_deref())).join(" and ");
    RejectedSpecChange {
        reason: RefusalReason::ImageCheckFailed,
        message: format!(
            "no server gets {images}, because the pod {} cannot check it: {why}. Remedy: correct spec.image or imagePullSecrets; deleting that pod repeats the check, and spec.updates.skipImageCheck skips it",
            pod.name_any()
        ),
    }
}

/// Protects running pods from an image that does not start. A new image is first tried in a
/// separate *check pod*, and the StatefulSets keep their old settings until all checks have passed.
///
/// Returns the check pods to run and the StatefulSets to hold back. If a check has failed, the plan
/// also refuses the spec change.
///
/// `has_worked_before` says whether an image is known to work. Such an image needs no check.
pub(super) fn decide(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    has_worked_before: impl Fn(&str) -> bool,
) -> ImageCheckPlan {
    let mut plan = ImageCheckPlan::default();
    if cluster.skip_image_check || has_desired_images(cluster, observed) {
        return plan;
    }

    // `objects` is what the operator would apply without the checks. `objects.records` has the pod
    // settings of each StatefulSet.
    let (mut objects, _) = build_effective(cluster, observed);

    // Find the StatefulSets whose new images need a check. Collect their check pods, and hold them
    // back on their old settings.
    let mut check_pods = Vec::new();
    for stateful_set in objects.stateful_sets {
        let set_name = stateful_set.name_any();
        let Some(new_settings) = objects
            .records
            .remove(&set_name)
            .map(|record| record.applied)
        else {
            continue;
        };
        let Some(old_settings) = settings_to_hold(cluster, observed, &set_name, &new_settings)
        else {
            continue;
        };

        if needs_check(&old_settings, &new_settings, &has_worked_before) {
            // StatefulSets that need an identical check pod share it. So there is one pod for the
            // name servers, and one for each set of brokers that have the same scheduling settings.
            let pod = image_check_pod(cluster, &stateful_set);
            if !check_pods.contains(&pod) {
                check_pods.push(pod);
            }
            plan.held.insert(set_name, old_settings);
        }
    }

    // A hibernated cluster runs no check pods, so it keeps its old images.
    if cluster.hibernated {
        return plan;
    }

    // Wait for every check that has not passed, whether it has failed or is still running.
    for pod in &check_pods {
        let check = observed.image_checks.get(&pod.name_any());
        match check.and_then(|check| check.outcome.as_ref()) {
            Some(Ok(())) => continue,
            Some(Err(why)) => {
                plan.refusal
                    .get_or_insert_with(|| image_check_failed(pod, why));
            }
            // The check has not finished yet.
            None => {}
        }
        let waiting = format!("the pod {} checks the new image", pod.name_any());
        plan.waiting.get_or_insert(waiting);
    }
    plan.pods = check_pods;

    // The StatefulSets get their new images together, once every check has passed.
    if plan.waiting.is_none() {
        plan.held.clear();
    }
    plan
}

/// Whether the records show that the name servers and all brokers already have the images of the
/// spec.
fn has_desired_images(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> bool {
    let desired_images = [
        cluster.name_server.image.as_str(),
        &cluster.broker.image,
        &cluster.broker.tools_image,
    ];
    let needs_tools = cluster.broker.backup.is_some() || cluster.broker.restore.is_some();
    let name_servers = names::name_server(&cluster.name);

    let is_current = |(name, record): (&String, &StatefulSetRecord)| {
        let applied = &record.applied;
        let mut images = applied.image().into_iter().chain([&*applied.tools_image]);
        let lacks_tools = needs_tools && *name != name_servers && !applied.has_tools();
        images.all(|image| desired_images.contains(&image)) && !lacks_tools
    };

    // The name servers and at least one broker group must have a record.
    let has_records = observed.records.contains_key(&name_servers) && observed.records.len() > 1;
    has_records && observed.records.iter().all(is_current)
}

/// Returns the settings that a StatefulSet keeps while its new images are checked, or `None` if
/// there are no earlier images to keep.
fn settings_to_hold(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    stateful_set: &str,
    new_settings: &AppliedPodSettings,
) -> Option<AppliedPodSettings> {
    let has_pods = observed
        .pods
        .iter()
        .any(|pod| names::is_pod_of(&pod.name, stateful_set));
    let old_version = match observed.records.get(stateful_set) {
        Some(record) if has_pods => return Some(record.applied.clone()),
        Some(record) => record.applied.version(),
        None => observed.inherited_version(cluster, stateful_set)?,
    };

    // A StatefulSet without pods has nothing to restart. So the rest of the change can be applied
    // now, and only the images are held back.
    Some(new_settings.clone().with_images_of(&old_version))
}

/// Whether the change from `old` to `new` needs an image check. A check is needed if the change
/// adds backup or restore containers, or uses an image that is not yet known to work.
fn needs_check(
    old: &AppliedPodSettings,
    new: &AppliedPodSettings,
    is_good: impl Fn(&str) -> bool,
) -> bool {
    let is_unproven =
        |old_image: &str, new_image: &str| new_image != old_image && !is_good(new_image);

    let has_unproven_server = old
        .image()
        .zip(new.image())
        .is_some_and(|(old_image, new_image)| is_unproven(old_image, new_image));
    let has_unproven_tools =
        new.has_tools() && (!old.has_tools() || is_unproven(&old.tools_image, &new.tools_image));
    has_unproven_server || has_unproven_tools
}

impl ImageCheckPlan {
    /// Restores the held pod template of each StatefulSet that waits for an image check, and
    /// updates the StatefulSet's record to match that template.
    pub(super) fn hold_templates(
        &self,
        observed: &ObservedCluster,
        objects: &mut DesiredKubeObjects,
    ) {
        for set in &mut objects.stateful_sets {
            let name = set.name_any();
            if let Some((held, record)) = self.held.get(&name).zip(objects.records.get_mut(&name)) {
                set.spec.get_or_insert_default().template = held.template.clone();
                record.applied = held.clone();

                // If the StatefulSet is already running with the held settings, keep any operator
                // update that is pending in its record. That update must still be pending if the
                // user reverts the spec change.
                let unchanged_record = observed
                    .records
                    .get(&name)
                    .filter(|live_record| live_record.applied == *held);
                record.pending_update =
                    unchanged_record.and_then(|live_record| live_record.pending_update.clone());
            }
        }
    }
}
