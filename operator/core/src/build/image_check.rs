//! The pods that prove that an image can be pulled and run where the servers run, and that the
//! servers' pods could start.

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

/// The value of [`LABEL_COMPONENT`] of these pods, and the beginning of their containers' names. No
/// Service and no budget selects them.
pub const IMAGE_CHECK: &str = "image-check";
const MEMORY_LIMIT_MIB: u64 = 128;

/// A pod with the placement and the permissions of a StatefulSet's pods. It lets the server and the
/// program for backups print their versions. Its name changes with everything in it.
pub(crate) fn image_check_pod(cluster: &ValidatedClusterSpec, set: &StatefulSet) -> Pod {
    let template = set.spec.clone().unwrap_or_default().template;
    check_pod(cluster, &template, image_check_spec(cluster, &template))
}

/// A pod that runs only when Kubernetes has what the pods of `template` need: the Secrets and
/// ConfigMaps of the `wanted` settings, and room. It has the `good` image, and starts no server.
pub(crate) fn start_check_pod(
    cluster: &ValidatedClusterSpec,
    template: &PodTemplateSpec,
    wanted: &RevertibleSettings,
    good: &RevertibleSettings,
) -> Pod {
    let like = template.spec.clone().unwrap_or_default();
    let is_referred = |env: &&EnvVar| {
        env.value_from
            .as_ref()
            .is_some_and(|from| from.secret_key_ref.is_some() || from.config_map_key_ref.is_some())
    };
    // A claim may admit only one pod.
    let is_shared = |volume: &Volume| {
        volume.persistent_volume_claim.is_none()
            && wanted.pod.volumes.iter().any(|own| own.name == volume.name)
    };
    let mut volumes = Vec::from_iter(like.volumes.into_iter().flatten().filter(is_shared));
    // A pod waits for the Secret of a volume, but not for one to pull images.
    let mut pull_secrets = wanted.pod.image_pull_secrets.clone();
    pull_secrets.retain(|secret| !good.pod.image_pull_secrets.contains(secret));
    volumes.extend(
        pull_secrets
            .into_iter()
            .enumerate()
            .map(|(index, secret)| Volume {
                name: format!("{IMAGE_CHECK}-{index}"),
                secret: Some(SecretVolumeSource {
                    secret_name: Some(secret.name),
                    ..SecretVolumeSource::default()
                }),
                ..Volume::default()
            }),
    );
    let mounts = volumes.iter().map(|volume| VolumeMount {
        name: volume.name.clone(),
        mount_path: format!("/{IMAGE_CHECK}/{}", volume.name),
        ..VolumeMount::default()
    });
    let mut spec = image_check_spec(cluster, template);
    spec.containers.truncate(1);
    if let Some((container, server)) = spec.containers.first_mut().zip(like.containers.first()) {
        container.image = Some(good.image.clone());
        let others = || {
            wanted
                .pod
                .init_containers
                .iter()
                .chain(&wanted.pod.sidecars)
        };
        let variables = others().flat_map(|other| other.env.iter().flatten());
        let variables = wanted.pod.env.iter().chain(variables).filter(is_referred);
        container.env = Some(variables.cloned().collect());
        container.env_from = Some(
            others()
                .flat_map(|c| c.env_from.clone())
                .flatten()
                .collect(),
        );
        container.volume_mounts = Some(mounts.collect());
        if wanted.resources != good.resources {
            container.resources.clone_from(&server.resources);
        }
    }
    spec.volumes = Some(volumes);
    let placement = |pod: &PodOverrides| {
        let spread = (pod.zone_spread, pod.topology_spread_constraints.clone());
        (pod.affinity.clone(), pod.anti_affinity, spread)
    };
    if placement(&wanted.pod) != placement(&good.pod) {
        spec.affinity = like.affinity;
        spec.topology_spread_constraints = like.topology_spread_constraints;
    } else if wanted.resources == good.resources
        && wanted.pod.priority_class_name != good.pod.priority_class_name
    {
        // A pod that also needs more room could preempt the servers.
        spec.priority_class_name = like.priority_class_name;
    }
    check_pod(cluster, template, spec)
}

fn image_check_spec(cluster: &ValidatedClusterSpec, template: &PodTemplateSpec) -> PodSpec {
    let like = template.spec.clone().unwrap_or_default();
    let mut others = like
        .containers
        .iter()
        .chain(like.init_containers.iter().flatten());
    let tools = others.find(|container| is_tool(container, &cluster.broker.tools_image));
    let mut resources = pod::resources(None, "10m", "32Mi", MEMORY_LIMIT_MIB);
    // Users cannot set the resources of this pod, and their ResourceQuota may want a CPU limit.
    let limits = resources.limits.get_or_insert_default();
    limits.insert("cpu".to_owned(), Quantity("500m".to_owned()));
    let containers = like
        .containers
        .first()
        .into_iter()
        .chain(tools)
        .map(|own| Container {
            name: format!("{IMAGE_CHECK}-{}", own.name),
            image: own.image.clone(),
            image_pull_policy: own.image_pull_policy.clone(),
            args: Some(vec!["--version".to_owned()]),
            resources: Some(resources.clone()),
            security_context: Some(container_security()),
            termination_message_policy: own.termination_message_policy.clone(),
            ..Container::default()
        });
    PodSpec {
        containers: containers.collect(),
        restart_policy: Some("Never".to_owned()),
        termination_grace_period_seconds: Some(1),
        affinity: like
            .affinity
            .and_then(|all| all.node_affinity)
            .map(|nodes| Affinity {
                node_affinity: Some(nodes),
                ..Affinity::default()
            }),
        node_selector: like.node_selector,
        tolerations: like.tolerations,
        image_pull_secrets: like.image_pull_secrets,
        service_account_name: like.service_account_name,
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        security_context: like.security_context,
        ..PodSpec::default()
    }
}

fn check_pod(cluster: &ValidatedClusterSpec, template: &PodTemplateSpec, spec: PodSpec) -> Pod {
    let given = template.metadata.clone().unwrap_or_default();
    let mut labels = given.labels.unwrap_or_default();
    labels.remove(LABEL_GROUP);
    for name in [LABEL_COMPONENT, "app.kubernetes.io/component"] {
        labels.insert(name.to_owned(), IMAGE_CHECK.to_owned());
    }
    // Types of k8s-openapi always serialize.
    let content = serde_json::to_vec(&(&spec, &labels, &given.annotations)).unwrap_or_default();
    let name = names::image_check(&cluster.name, &config_hash(&content));
    Pod {
        metadata: ObjectMeta {
            labels: Some(labels),
            annotations: given.annotations,
            ..meta(cluster, name, None, None)
        },
        spec: Some(spec),
        status: None,
    }
}
