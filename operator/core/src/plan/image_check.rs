//! Proves a new image before any StatefulSet gets it: a pod of its own pulls and runs it.
//!
//! Until all such pods have ended well, the StatefulSets keep their recorded templates, or only
//! their images if they have no pods. A new group gets the images of the others, and a cluster that
//! is applied again those of its volumes. So no pod gets the image, whyever it is created.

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
    /// `None` while it is being started.
    pub outcome: Option<Result<(), String>>,
}

/// The checks that a change needs.
#[derive(Default)]
pub(super) struct ImageCheckPlan {
    pub(super) pods: Vec<Pod>,
    /// The settings that StatefulSets have for now.
    held: BTreeMap<String, AppliedPodSettings>,
    pub(super) waiting: Option<String>,
    pub(super) refusal: Option<RejectedSpecChange>,
}

/// Says that Kubernetes does not create the pod that could end a rollback.
pub fn start_check_refused(pod: &Pod, why: &str) -> RejectedSpecChange {
    RejectedSpecChange {
        reason: RefusalReason::RolledBack,
        message: format!(
            "the pod {} cannot check whether the cause is gone: {why}",
            pod.name_any()
        ),
    }
}

/// Says that the pod of a check does not get as far as it should.
pub fn image_check_failed(pod: &Pod, why: &str) -> RejectedSpecChange {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let images = Vec::from_iter(containers.filter_map(|c| c.image.as_deref())).join(" and ");
    RejectedSpecChange {
        reason: RefusalReason::ImageCheckFailed,
        message: format!(
            "no server gets {images}, because the pod {} cannot check it: {why}. Remedy: correct spec.image or imagePullSecrets; deleting that pod repeats the check, and spec.updates.skipImageCheck does without it",
            pod.name_any()
        ),
    }
}

/// `is_good` tells the images that have worked before.
pub(super) fn decide(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    is_good: impl Fn(&str) -> bool,
) -> ImageCheckPlan {
    let mut plan = ImageCheckPlan::default();
    let wanted = [
        cluster.name_server.image.as_str(),
        &cluster.broker.image,
        &cluster.broker.tools_image,
    ];
    let needs_tools = cluster.broker.backup.is_some() || cluster.broker.restore.is_some();
    let name_servers = names::name_server(&cluster.name);
    let is_current = |(name, record): (&String, &StatefulSetRecord)| {
        let applied = &record.applied;
        applied
            .image()
            .into_iter()
            .chain([&*applied.tools_image])
            .all(|own| wanted.contains(&own))
            && (!needs_tools || *name == name_servers || applied.has_tools())
    };
    let has_records = observed.records.contains_key(&name_servers) && observed.records.len() > 1;
    if cluster.skip_image_check || has_records && observed.records.iter().all(is_current) {
        return plan;
    }
    // One pod for the name servers, and one for each placement of brokers.
    let mut pods = Vec::new();
    let mut objects = build_effective(cluster, observed).0;
    for set in objects.stateful_sets {
        let name = set.name_any();
        let Some(new) = objects.records.remove(&name).map(|record| record.applied) else {
            continue;
        };
        let own = observed.records.get(&name);
        let version = own.map(|own| own.applied.version());
        let Some(version) = version.or_else(|| observed.inherited_version(cluster, &name)) else {
            continue;
        };
        // Without pods, the rest of the change needs no restart now, and has no steps.
        let has_pods = observed
            .pods
            .iter()
            .any(|pod| names::is_pod_of(&pod.name, &name));
        let old = match own.filter(|_| has_pods) {
            Some(own) => own.applied.clone(),
            None => new.clone().with_images_of(&version),
        };
        let images = [
            new.image().zip(old.image()),
            new.has_tools()
                .then_some((&*new.tools_image, &*old.tools_image)),
        ];
        if new.has_tools() && !old.has_tools()
            || images
                .into_iter()
                .flatten()
                .any(|(new, old)| new != old && !is_good(new))
        {
            let pod = image_check_pod(cluster, &set);
            if !pods.contains(&pod) {
                pods.push(pod);
            }
            plan.held.insert(name, old);
        }
    }
    if cluster.hibernated {
        return plan;
    }
    plan.pods = pods;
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
    /// Lets the StatefulSets keep their templates, and their records what these were made from.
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
                // The change may be reverted, and then the update has to wait as before.
                let unchanged = observed
                    .records
                    .get(&name)
                    .filter(|own| own.applied == *held);
                record.pending_update = unchanged.and_then(|own| own.pending_update.clone());
            }
        }
    }
}
