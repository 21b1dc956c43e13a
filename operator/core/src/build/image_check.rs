//! Test pods that verify a change before it reaches the servers. They check that an image can be
//! pulled and run on the servers' nodes, and that the servers' pods would be able to start.

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    Affinity, Container, EnvVar, Pod, PodSpec, PodTemplateSpec, SecretVolumeSource, Volume,
    VolumeMount,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::pod::{self, container_security};
use super::{LABEL_COMPONENT, LABEL_GROUP, config_hash, meta, names};
use crate::api::PodOverrides;
use crate::record::{RevertibleSettings, is_tool};
use crate::validate::ValidatedClusterSpec;

/// The value of [`LABEL_COMPONENT`] for the test pods, and the prefix of their container names. No
/// Service or PodDisruptionBudget selects these pods.
pub const IMAGE_CHECK: &str = "image-check";
const MEMORY_LIMIT_MIB: u64 = 128;

/// Builds a pod that tests the images of a StatefulSet by running the server and the backup tool
/// with `--version`.
///
/// The test pod has the same placement and permissions as the StatefulSet's pods. The name of the
/// test pod contains a hash of the pod's content.
pub(crate) fn image_check_pod(cluster: &ValidatedClusterSpec, set: &StatefulSet) -> Pod {
    let template = set.spec.clone().unwrap_or_default().template;
    check_pod(cluster, &template, image_check_spec(cluster, &template))
}

/// Builds a test pod that finds out whether servers could start with the `desired` settings. Like
/// the server pods of `template`, the test pod starts only if the user's Secrets and ConfigMaps
/// exist and a node has enough room.
///
/// `last_good` holds the last settings that are known to work. The test pod starts no server: it
/// only runs the `last_good` image with `--version`. The test pod gets the server's resources,
/// placement or priority only if `desired` changes that setting.
pub(crate) fn build_start_check_pod(
    cluster: &ValidatedClusterSpec,
    template: &PodTemplateSpec,
    desired: &RevertibleSettings,
    last_good: &RevertibleSettings,
) -> Pod {
    let server_pod = template.spec.clone().unwrap_or_default();
    let volumes = start_check_volumes(&server_pod, &desired.pod, &last_good.pod);
    let resources_changed = desired.resources != last_good.resources;

    // Start from the spec of the pod that tests images, and keep only its first container. Make
    // that container refer to all of the user's Secrets and ConfigMaps, so that it cannot start
    // while one is missing.
    let mut spec = image_check_spec(cluster, template);
    spec.containers.truncate(1);
    if let Some((container, server_container)) = spec
        .containers
        .first_mut()
        .zip(server_pod.containers.first())
    {
        container.image = Some(last_good.image.clone());
        copy_env_references(container, &desired.pod);
        container.volume_mounts = Some(volumes.iter().map(start_check_mount).collect());
        if resources_changed {
            container.resources.clone_from(&server_container.resources);
        }
    }
    spec.volumes = Some(volumes);

    // If the spec changes the placement, give the test pod the server's placement. If the spec
    // changes the priority but neither placement nor resources, give the test pod the server's
    // priority.
    let priority_changed = desired.pod.priority_class_name != last_good.pod.priority_class_name;
    if !has_same_placement(&desired.pod, &last_good.pod) {
        spec.affinity = server_pod.affinity;
        spec.topology_spread_constraints = server_pod.topology_spread_constraints;
    } else if priority_changed && !resources_changed {
        // In this branch the test pod keeps its small default resources. With both a higher
        // priority and the server's resources, it could preempt the servers.
        spec.priority_class_name = server_pod.priority_class_name;
    }

    check_pod(cluster, template, spec)
}

/// Returns the volumes of the test pod that checks whether servers could start with the `desired`
/// settings. The volumes keep that pod from starting until the user's Secrets and ConfigMaps exist.
/// `last_good` holds the last settings that are known to work.
fn start_check_volumes(
    server_pod: &PodSpec,
    desired: &PodOverrides,
    last_good: &PodOverrides,
) -> Vec<Volume> {
    // Copy the volumes that the user has added to the server pod. Leave out PersistentVolumeClaims,
    // because a claim may allow only one pod to mount it.
    let is_shareable_user_volume = |volume: &&Volume| {
        volume.persistent_volume_claim.is_none()
            && desired
                .volumes
                .iter()
                .any(|user_volume| user_volume.name == volume.name)
    };
    let user_volumes = server_pod
        .volumes
        .iter()
        .flatten()
        .filter(is_shareable_user_volume)
        .cloned();

    // The test must also fail if a new image pull Secret is missing. A missing pull Secret does not
    // keep a pod from starting, but a missing Secret volume does. So add a volume for each pull
    // Secret that `last_good` does not have.
    let pull_secret_volumes = desired
        .image_pull_secrets
        .iter()
        .filter(|secret| !last_good.image_pull_secrets.contains(secret))
        .enumerate()
        .map(|(index, secret)| Volume {
            name: format!("{IMAGE_CHECK}-{index}"),
            secret: Some(SecretVolumeSource {
                secret_name: Some(secret.name.clone()),
                ..SecretVolumeSource::default()
            }),
            ..Volume::default()
        });

    user_volumes.chain(pull_secret_volumes).collect()
}

fn start_check_mount(volume: &Volume) -> VolumeMount {
    VolumeMount {
        name: volume.name.clone(),
        mount_path: format!("/{IMAGE_CHECK}/{}", volume.name),
        ..VolumeMount::default()
    }
}

/// Copies into `container` the environment variables that refer to Secrets or ConfigMaps. The
/// variables are taken from `pod`, and from its init containers and sidecars.
fn copy_env_references(container: &mut Container, pod: &PodOverrides) {
    let extra_containers = || pod.init_containers.iter().chain(&pod.sidecars);
    let is_reference = |env: &&EnvVar| {
        env.value_from
            .as_ref()
            .is_some_and(|from| from.secret_key_ref.is_some() || from.config_map_key_ref.is_some())
    };

    let extra_env = extra_containers().flat_map(|extra| extra.env.iter().flatten());
    let references = pod.env.iter().chain(extra_env).filter(is_reference);
    container.env = Some(references.cloned().collect());

    let sources = extra_containers().flat_map(|extra| extra.env_from.iter().flatten());
    container.env_from = Some(sources.cloned().collect());
}

/// Returns whether two pods have the same affinity and zone spread settings.
fn has_same_placement(a: &PodOverrides, b: &PodOverrides) -> bool {
    a.affinity == b.affinity
        && a.anti_affinity == b.anti_affinity
        && a.zone_spread == b.zone_spread
        && a.topology_spread_constraints == b.topology_spread_constraints
}

/// Builds the spec of a test pod that runs the server image of `template` with `--version`. If the
/// template uses the tools image for backups, a second container tests that image in the same way.
fn image_check_spec(cluster: &ValidatedClusterSpec, template: &PodTemplateSpec) -> PodSpec {
    let server_pod = template.spec.clone().unwrap_or_default();
    let mut all_containers = server_pod
        .containers
        .iter()
        .chain(server_pod.init_containers.iter().flatten());
    let tools_container =
        all_containers.find(|container| is_tool(container, &cluster.broker.tools_image));

    // Users cannot set the resources of the test pod. It gets a CPU limit, because a ResourceQuota
    // in the namespace may require one.
    let cpu_request = "10m";
    let memory_request = "32Mi";
    let mut resources = pod::resources(None, cpu_request, memory_request, MEMORY_LIMIT_MIB);
    let limits = resources.limits.get_or_insert_default();
    limits.insert("cpu".to_owned(), Quantity("500m".to_owned()));

    let containers = server_pod
        .containers
        .first()
        .into_iter()
        .chain(tools_container)
        .map(|tested_container| Container {
            name: format!("{IMAGE_CHECK}-{}", tested_container.name),
            image: tested_container.image.clone(),
            image_pull_policy: tested_container.image_pull_policy.clone(),
            args: Some(vec!["--version".to_owned()]),
            resources: Some(resources.clone()),
            security_context: Some(container_security()),
            termination_message_policy: tested_container.termination_message_policy.clone(),
            ..Container::default()
        });

    // The test pod runs on the same kind of node and with the same permissions as the servers. So
    // it gets their node affinity. It does not get their other affinity rules, because a pod
    // anti-affinity could rule out every node.
    PodSpec {
        containers: containers.collect(),
        restart_policy: Some("Never".to_owned()),
        termination_grace_period_seconds: Some(1),
        affinity: server_pod
            .affinity
            .and_then(|affinity| affinity.node_affinity)
            .map(|node_affinity| Affinity {
                node_affinity: Some(node_affinity),
                ..Affinity::default()
            }),
        node_selector: server_pod.node_selector,
        tolerations: server_pod.tolerations,
        image_pull_secrets: server_pod.image_pull_secrets,
        service_account_name: server_pod.service_account_name,
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        security_context: server_pod.security_context,
        ..PodSpec::default()
    }
}

/// Builds a test pod from `spec` and the metadata of `template`. The pod's name contains a hash of
/// the pod's content.
fn check_pod(cluster: &ValidatedClusterSpec, template: &PodTemplateSpec, spec: PodSpec) -> Pod {
    // Keep the servers' labels, but change the component label and drop the group label, so that no
    // Service or PodDisruptionBudget selects the test pod.
    let metadata_template = template.metadata.clone().unwrap_or_default();
    let mut labels = metadata_template.labels.unwrap_or_default();
    labels.remove(LABEL_GROUP);
    for name in [LABEL_COMPONENT, "app.kubernetes.io/component"] {
        labels.insert(name.to_owned(), IMAGE_CHECK.to_owned());
    }

    // Serializing the types of k8s-openapi cannot fail.
    let content =
        serde_json::to_vec(&(&spec, &labels, &metadata_template.annotations)).unwrap_or_default();
    let name = names::image_check(&cluster.name, &config_hash(&content));

    Pod {
        metadata: ObjectMeta {
            labels: Some(labels),
            annotations: metadata_template.annotations,
            ..meta(cluster, name, None, None)
        },
        spec: Some(spec),
        status: None,
    }
}
