//! The sidecar that backs up a broker's store, and the init container that fills an empty one from
//! a backup. They need nothing of the broker but its volume.

use k8s_openapi::api::core::v1::{
    ConfigMap, ConfigMapVolumeSource, Container, ContainerPort, EnvFromSource,
    ResourceRequirements, SecretEnvSource, Volume, VolumeMount,
};

use super::pod::{container_security, pod_name, requests};
use super::{BACKUP_PORT, CLAIM, DATA_DIR, STORE_DIR, meta, names};
use crate::api::ClusterMode;
use crate::names::{BACKUP, RESTORE};
use crate::validate::ValidatedClusterSpec;

/// Where the init container has [`restore_config_map`].
const RESTORED_DIR: &str = "/etc/restored";
const RESTORED_KEY: &str = "done";
/// The key with the number of broker groups that begin with a backup.
pub const GROUPS_KEY: &str = "groups";
/// Name of the sidecar's port.
const PORT_NAME: &str = "backup";

pub(super) fn sidecar(cluster: &ValidatedClusterSpec) -> Option<Container> {
    let (image, spec) = cluster.broker.backup.as_ref()?;
    let mut args = vec![
        "create".to_owned(),
        format!("--store={STORE_DIR}"),
        format!("--to={}/{}/$(POD_NAME)", spec.to, cluster.namespace),
        format!("--every={}", spec.every),
        format!("--listen=0.0.0.0:{BACKUP_PORT}"),
        "--last".to_owned(),
    ];
    args.extend(spec.keep.iter().map(|keep| format!("--keep={keep}")));
    let (secret, resources) = (spec.secret_name.as_deref(), spec.resources.as_ref());
    let mut container = container(cluster, BACKUP, image, args, secret, resources);
    container.ports = Some(vec![ContainerPort {
        name: Some(PORT_NAME.to_owned()),
        container_port: BACKUP_PORT,
        protocol: Some("TCP".to_owned()),
        ..ContainerPort::default()
    }]);
    let secret = super::security::operator_secret_env(cluster);
    container.env.get_or_insert_default().extend(secret);
    let mounts = container.volume_mounts.iter_mut().flatten();
    mounts.for_each(|mount| mount.read_only = Some(true));
    Some(container)
}

pub(super) fn init_container(cluster: &ValidatedClusterSpec) -> Option<Container> {
    let (image, spec) = cluster.broker.restore.as_ref()?;
    let namespace = spec.namespace.as_ref().unwrap_or(&cluster.namespace);
    let mut args = vec![
        "restore-pod".to_owned(),
        format!("--from={}/{namespace}", spec.from),
        format!(
            "--cluster={}",
            spec.cluster.as_ref().unwrap_or(&cluster.name)
        ),
        "--pod=$(POD_NAME)".to_owned(),
        format!("--to={STORE_DIR}"),
    ];
    args.push(format!("--unless={RESTORED_DIR}/{RESTORED_KEY}"));
    if cluster.mode == ClusterMode::DLedger {
        args.push("--dledger".to_owned());
    }
    args.extend(spec.at.iter().map(|at| format!("--at={at}")));
    args.extend(spec.backup.iter().map(|name| format!("--name={name}")));
    let resources = cluster
        .broker
        .backup
        .as_ref()
        .and_then(|(_, backup)| backup.resources.as_ref());
    let secret = spec.secret_name.as_deref();
    let mut container = container(cluster, RESTORE, image, args, secret, resources);
    // It runs at each start of the pod, also when nothing is left to restore and the Secret is
    // gone.
    for source in container.env_from.iter_mut().flatten() {
        if let Some(secret) = &mut source.secret_ref {
            secret.optional = Some(true);
        }
    }
    container
        .volume_mounts
        .get_or_insert_default()
        .push(VolumeMount {
            name: RESTORE.to_owned(),
            mount_path: RESTORED_DIR.to_owned(),
            read_only: Some(true),
            ..VolumeMount::default()
        });
    Some(container)
}

/// The ConfigMap that tells the init containers how many groups begin with a backup, and later that
/// the cluster has begun. If the volume of a master is lost then, its slaves have newer messages
/// than the backup. The pod template must not change for this, or all brokers would restart.
pub(super) fn restore_config_map(cluster: &ValidatedClusterSpec) -> Option<ConfigMap> {
    cluster.broker.restore.as_ref()?;
    let done = (RESTORED_KEY.to_owned(), String::new());
    let groups = (GROUPS_KEY.to_owned(), cluster.broker.groups.to_string());
    let data = [groups].into_iter();
    Some(ConfigMap {
        metadata: meta(
            cluster,
            names::restore_config_map(&cluster.name),
            None,
            None,
        ),
        data: Some(
            data.chain(cluster.broker.restored.then_some(done))
                .collect(),
        ),
        ..ConfigMap::default()
    })
}

/// The volume with this ConfigMap.
pub(super) fn volume(cluster: &ValidatedClusterSpec) -> Option<Volume> {
    cluster.broker.restore.as_ref().map(|_| Volume {
        name: RESTORE.to_owned(),
        config_map: Some(ConfigMapVolumeSource {
            name: names::restore_config_map(&cluster.name),
            optional: Some(true),
            ..ConfigMapVolumeSource::default()
        }),
        ..Volume::default()
    })
}

fn container(
    cluster: &ValidatedClusterSpec,
    name: &str,
    image: &str,
    args: Vec<String>,
    secret_name: Option<&str>,
    resources: Option<&ResourceRequirements>,
) -> Container {
    let secret = |name: &str| EnvFromSource {
        secret_ref: Some(SecretEnvSource {
            name: name.to_owned(),
            optional: None,
        }),
        ..EnvFromSource::default()
    };
    Container {
        name: name.to_owned(),
        image: Some(image.to_owned()),
        image_pull_policy: Some(cluster.pull_policy.as_str().to_owned()),
        args: Some(["backup".to_owned()].into_iter().chain(args).collect()),
        env: Some(vec![pod_name()]),
        env_from: secret_name.map(|name| vec![secret(name)]),
        resources: Some(
            resources
                .cloned()
                .unwrap_or_else(|| requests("20m", "64Mi")),
        ),
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        security_context: Some(container_security()),
        volume_mounts: Some(vec![VolumeMount {
            name: CLAIM.to_owned(),
            mount_path: DATA_DIR.to_owned(),
            ..VolumeMount::default()
        }]),
        ..Container::default()
    }
}
