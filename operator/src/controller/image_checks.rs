//! Starts, reads and deletes the pods that check new images.

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use operator_core::build::{IMAGE_CHECK, LABEL_COMPONENT};
use operator_core::plan::{
    ObservedCluster, ObservedImageCheck, ReconcilePlan, RejectedSpecChange, image_check_failed,
    start_check_refused,
};

use super::snapshot::failure_reason;
use super::volumes::remove;
use crate::controller::context::ReconcileContext;
use crate::error::{Error, KubeResultExt, is_conflict};

pub(super) fn is_image_check(pod: &Pod) -> bool {
    pod.labels()
        .get(LABEL_COMPONENT)
        .is_some_and(|component| component == IMAGE_CHECK)
}

/// Returns the state of an *image check*, which is a pod that tests an image or settings before a
/// rollout. The `outcome` in the result is `None` while the check is still running.
///
/// Only the containers that the operator has defined are considered, because a service mesh may
/// inject a sidecar that never terminates.
pub(super) fn observe(pod: &Pod) -> ObservedImageCheck {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten());

    // `terminations` has one entry for each of the operator's containers. An entry is `None` until
    // its container has terminated.
    let terminations: Vec<_> = statuses
        .filter(|container| container.name.starts_with(IMAGE_CHECK))
        .map(|container| container.state.as_ref()?.terminated.as_ref())
        .collect();

    let failed_termination = terminations
        .iter()
        .flatten()
        .find(|termination| termination.exit_code != 0);
    let have_all_terminated = !terminations.is_empty() && terminations.iter().all(Option::is_some);

    let outcome = if let Some(termination) = failed_termination {
        let message = termination
            .message
            .as_deref()
            .or(termination.reason.as_deref())
            .unwrap_or_default();
        Some(Err(format!(
            "exit code {}: {}",
            termination.exit_code,
            message.trim()
        )))
    } else if have_all_terminated {
        Some(Ok(()))
    } else {
        // The check also fails if its pod cannot start, for example because the image cannot be
        // pulled.
        failure_reason(pod).map(Err)
    };

    ObservedImageCheck {
        uid: pod.uid().unwrap_or_default(),
        outcome,
    }
}

/// Creates the image checks that the plan lists, and deletes all others. An *image check* is a pod
/// that tests an image or settings before they are rolled out to the servers.
///
/// If Kubernetes permanently refuses to create a pod, stops and returns that refusal. Returns
/// `None` if no pod was refused.
pub(super) async fn reconcile(
    context: &ReconcileContext,
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
) -> Result<Option<RejectedSpecChange>, Error> {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), &plan.cluster.namespace);
    for (name, check) in &observed.image_checks {
        if plan.image_checks.iter().all(|pod| pod.name_any() != *name) {
            remove(&api, name, Some(check.uid.clone())).await?;
        }
    }

    for pod in &plan.image_checks {
        if observed.image_checks.contains_key(&pod.name_any()) {
            continue;
        }

        // A conflict means that the pod exists already.
        let creation_result = match api.create(&PostParams::default(), pod).await {
            Err(error) if is_conflict(&error) => Ok(()),
            other => other.map(drop),
        };
        match creation_result.during(|| "create it".to_owned()) {
            Err(error) if error.is_permanent() => {
                // Choose the refusal that matches the pod's purpose. If `rollout.image_check` is
                // set, the pod tests a new image. Otherwise the pod is a *start check*: the
                // operator has rolled back some settings, and the pod tests whether those settings
                // work now.
                let build_refusal = match plan.cluster.rollout.image_check {
                    Some(_) => image_check_failed,
                    None => start_check_refused,
                };
                return Ok(Some(build_refusal(pod, &error.to_string())));
            }
            other => other?,
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn an_image_check_passes_when_our_containers_exit_successfully() {
        let outcome = |states: &[(&str, Value)]| {
            let statuses = Vec::from_iter(states.iter().map(|(name, state)| {
                json!({"name": name, "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state})
            }));
            let pod = json!({"metadata": {}, "status": {"containerStatuses": statuses}});
            observe(&serde_json::from_value(pod).unwrap()).outcome
        };
        let ended = |code: i32| {
            (
                "image-check-broker",
                json!({"terminated": {"exitCode": code, "message": "exec format error\n"}}),
            )
        };
        let runs = |name| (name, json!({"running": {}}));
        assert_eq!(outcome(&[]), None);
        assert_eq!(outcome(&[ended(0), runs("image-check-backup")]), None);
        assert_eq!(outcome(&[ended(0), runs("mesh")]), Some(Ok(())));
        assert_eq!(
            outcome(&[ended(255)]),
            Some(Err("exit code 255: exec format error".to_owned()))
        );
    }
}
