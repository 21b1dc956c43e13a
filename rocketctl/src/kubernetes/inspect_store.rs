//! `kubectl rocket inspect-store`: runs `rocketctl store inspect` on the volume of a stopped
//! broker.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    Container, PersistentVolumeClaimVolumeSource, Pod, PodSpec, Volume, VolumeMount,
};
use operator_core::api::RocketCluster;
use operator_core::build::{CLAIM, DATA_DIR, LABEL_CLUSTER, LABEL_COMPONENT, STORE_DIR};
use operator_core::validate::validate;
use serde_json::{from_value, json};

use super::Kubectl;
use super::changes::operator_defaults;

/// Time limit for pulling the image, attaching the volume and reading one commit log file.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints where a broker's commit log begins and ends, by running a temporary pod that mounts the
/// broker's volume. All brokers of the cluster must be stopped. `pod_suffix` is the name of the
/// broker's pod, or a suffix of that name.
pub(super) fn run(kubectl: &Kubectl, cluster: &RocketCluster, pod_suffix: &str) -> Result<()> {
    let name = cluster.metadata.name.as_deref().unwrap_or_default();
    let selector = format!("{LABEL_CLUSTER}={name},{LABEL_COMPONENT}=broker");
    let running_pods = kubectl.run(&["get", "pods", "-l", &selector, "-o", "name"])?;
    ensure!(
        running_pods.trim().is_empty(),
        "{name} still has running brokers: run `kubectl rocket hibernate {name}`, and wait until its pods are gone"
    );

    // The pods are gone, so get their names from the volume claims, which are called
    // `<CLAIM>-<pod name>`.
    let claims = kubectl.run(&["get", "pvc", "-l", &selector, "-o", "name"])?;
    let prefix = format!("persistentvolumeclaim/{CLAIM}-");
    let pod_names = Vec::from_iter(claims.lines().filter_map(|line| line.strip_prefix(&prefix)));
    let broker_pod = super::find(&pod_names, pod_suffix).with_context(|| {
        let pod_list = pod_names.join(", ");
        format!(
            "{name} has no volume for the broker {pod_suffix}; there are volumes for {pod_list}"
        )
    })?;

    // Model the temporary pod on the broker's StatefulSet. The broker's pod is called
    // `<StatefulSet name>-<ordinal>`.
    let (set_name, _ordinal) = broker_pod.rsplit_once('-').unwrap_or_default();
    let set: StatefulSet = from_value(kubectl.json(&["get", "statefulset", set_name])?)?;
    let defaults = operator_defaults(cluster, std::slice::from_ref(&set));
    let image = validate(cluster, &defaults)?.broker.tools_image;
    let template = set.spec.and_then(|set| set.template.spec);
    let spec = pod_spec(template.unwrap_or_default(), broker_pod, &image);

    run_to_completion(kubectl, &format!("{broker_pod}-inspect"), &image, &spec)
}

/// Runs a temporary pod, prints its output, and deletes the pod. If the pod fails, its output is
/// returned as the error.
fn run_to_completion(kubectl: &Kubectl, pod: &str, image: &str, spec: &PodSpec) -> Result<()> {
    // An earlier run of this command may have been interrupted, and may have left a pod with this
    // name.
    let delete = || kubectl.run(&["delete", "pod", pod, "--ignore-not-found"]);
    delete()?;

    let image_option = format!("--image={image}");
    let overrides = format!("--overrides={}", json!({"apiVersion": "v1", "spec": spec}));
    kubectl.run(&["run", pod, "--restart=Never", &image_option, &overrides])?;
    let has_succeeded = wait_for_end(kubectl, pod)?;
    let output = kubectl.run(&["logs", pod])?;
    delete()?;

    let output = output.trim();
    ensure!(has_succeeded, "{}", output.trim_start_matches("error: "));
    say!("{output}");
    Ok(())
}

/// Waits for the pod to terminate, and returns whether it succeeded.
fn wait_for_end(kubectl: &Kubectl, name: &str) -> Result<bool> {
    let started_at = Instant::now();
    while started_at.elapsed() < TIMEOUT {
        let pod: Pod = from_value(kubectl.json(&["get", "pod", name])?)?;
        match pod.status.and_then(|status| status.phase).as_deref() {
            Some("Succeeded") => return Ok(true),
            Some("Failed") => return Ok(false),
            _ => std::thread::sleep(POLL_INTERVAL),
        }
    }
    bail!(
        "the pod {name} did not finish in time: check it with `kubectl describe pod {name}`, then delete it"
    )
}

/// Builds the spec of a temporary pod that inspects the volume of the broker pod named
/// `broker_pod`. The scheduling constraints, security context and resources are copied from
/// `template`, the broker's pod template.
fn pod_spec(template: PodSpec, broker_pod: &str, image: &str) -> PodSpec {
    let broker_container = template.containers.into_iter().next().unwrap_or_default();
    let args = ["store", "inspect", "--store", STORE_DIR];
    PodSpec {
        containers: vec![Container {
            name: "inspect".to_owned(),
            image: Some(image.to_owned()),
            image_pull_policy: broker_container.image_pull_policy,
            args: Some(args.map(str::to_owned).into()),
            resources: broker_container.resources,
            security_context: broker_container.security_context,
            volume_mounts: Some(vec![VolumeMount {
                name: CLAIM.to_owned(),
                mount_path: DATA_DIR.to_owned(),
                read_only: Some(true),
                ..VolumeMount::default()
            }]),
            ..Container::default()
        }],
        volumes: Some(vec![Volume {
            name: CLAIM.to_owned(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: format!("{CLAIM}-{broker_pod}"),
                read_only: None,
            }),
            ..Volume::default()
        }]),
        node_selector: template.node_selector,
        tolerations: template.tolerations,
        image_pull_secrets: template.image_pull_secrets,
        service_account_name: template.service_account_name,
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        security_context: template.security_context,
        ..PodSpec::default()
    }
}
