//! The sidecar that backs up a broker's store, and the init container that restores an empty store
//! from a backup. Both need only the broker's volume, not the broker process.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ConfigMap, ConfigMapVolumeSource, Container, ContainerPort, EmptyDirVolumeSource,
    EnvFromSource, EnvVar, EphemeralVolumeSource, PersistentVolumeClaimTemplate,
    ResourceRequirements, SecretEnvSource, SecretVolumeSource, Volume, VolumeMount,
};

use super::pod::{self, container_security, pod_name};
use super::stateful_set::claim_spec;
use super::{BACKUP_PORT, CLAIM, DATA_DIR, STORE_DIR, meta, names};
use crate::api::{ClusterMode, RestoreDrillSpec, SecretReference};
use crate::names::{BACKUP, BACKUP_SECRET_VOLUME, DRILL_VOLUME, RESTORE, RESTORE_SECRET_VOLUME};
use crate::validate::ValidatedClusterSpec;

/// Where the init container mounts [`restore_config_map`].
const RESTORED_DIR: &str = "/etc/restored";
/// A key of the restore ConfigMap. If the key is present, the restore is done.
const RESTORED_KEY: &str = "done";
/// The key of the restore ConfigMap that lists the numbers of the broker groups, separated by
/// commas.
pub const GROUPS_KEY: &str = "groups";
/// The key of the restore ConfigMap that lists the member count of each group in [`GROUPS_KEY`].
pub const MEMBERS_KEY: &str = "members";
/// Where the sidecar and the init container mount the Secret for the object store.
const SECRET_DIR: &str = "/etc/s3";
const SECRET_DIR_VARIABLE: &str = "ROCKETCTL_S3_DIR";
/// The directory into which a restore drill writes the restored store.
const DRILL_DIR: &str = "/drill";
/// Name of the sidecar's port.
const PORT_NAME: &str = "backup";
/// The sidecar's default memory limit. It is twice the memory that is needed to transfer a large
/// log.
const MEMORY_LIMIT_MIB: u64 = 512;
/// The sidecar's default memory limit if restore drills are enabled. It is higher because a drill
/// also runs a broker in the sidecar's container.
const DRILL_MEMORY_LIMIT_MIB: u64 = 1_024;

/// Returns the backup sidecar, or `None` if backups are not configured.
pub(super) fn sidecar(cluster: &ValidatedClusterSpec) -> Option<Container> {
    let backup = cluster.broker.backup.as_ref()?;

    // These are the arguments of `rocketctl backup`. With `--last`, the sidecar makes a final
    // backup after the broker has stopped.
    let mut args = vec![
        "create".to_owned(),
        format!("--store={STORE_DIR}"),
        format!("--to={}/{}/$(POD_NAME)", backup.to, cluster.namespace),
        format!("--every={}", backup.every),
        format!("--listen=0.0.0.0:{BACKUP_PORT}"),
        "--last".to_owned(),
    ];
    args.extend(backup.keep.iter().map(|keep| format!("--keep={keep}")));
    if let Some(drill) = &backup.drill {
        args.push(format!("--drill-every={}", drill.every));
        args.push(format!("--drill-dir={DRILL_DIR}"));
    }

    let credentials = backup.secret_ref.as_ref().map(|secret| ObjectStoreSecret {
        name: &secret.name,
        volume: BACKUP_SECRET_VOLUME,
    });
    let mut container = backup_tool_container(cluster, BACKUP, args, credentials);
    container.ports = Some(vec![ContainerPort {
        name: Some(PORT_NAME.to_owned()),
        container_port: BACKUP_PORT,
        protocol: Some("TCP".to_owned()),
        ..ContainerPort::default()
    }]);

    // The operator signs its requests for on-demand backups. The sidecar needs the operator's
    // signing secret to verify them.
    let operator_secret = super::security::operator_secret_env(cluster);
    container
        .env
        .get_or_insert_default()
        .extend(operator_secret);

    // Mount the volumes read-only, so that the sidecar cannot damage the store.
    let mounts = container.volume_mounts.get_or_insert_default();
    for volume_mount in mounts.iter_mut() {
        volume_mount.read_only = Some(true);
    }

    // The volume of the restore drill is writable, because the sidecar restores a backup into it as
    // a test.
    if backup.drill.is_some() {
        mounts.push(writable_mount(DRILL_VOLUME, DRILL_DIR));
    }

    Some(container)
}

/// Returns the init container that restores the broker's store from a backup, or `None` if the spec
/// names no backup to restore from.
pub(super) fn init_container(cluster: &ValidatedClusterSpec) -> Option<Container> {
    let restore = cluster.broker.restore.as_ref()?;
    let source_namespace = restore.namespace.as_ref().unwrap_or(&cluster.namespace);

    // These are the arguments of `rocketctl backup`.
    let mut args = vec![
        "restore-pod".to_owned(),
        format!("--from={}/{source_namespace}", restore.from),
        format!(
            "--cluster={}",
            restore.cluster.as_ref().unwrap_or(&cluster.name)
        ),
        "--pod=$(POD_NAME)".to_owned(),
        format!("--to={STORE_DIR}"),
    ];

    // `--unless` skips the restore if the given file exists. The file comes from a ConfigMap that
    // is mounted below, and appears once the cluster's initial restore is done.
    args.push(format!("--unless={RESTORED_DIR}/{RESTORED_KEY}"));
    if cluster.mode == ClusterMode::DLedger {
        args.push("--dledger".to_owned());
    }

    // With `--when-empty`, the store is restored despite `--unless` if no member of the broker's
    // group has data.
    if cluster.broker.restores_when_empty() {
        args.push(format!("--when-empty={source_namespace}"));
    }
    args.extend(restore.at.iter().map(|at| format!("--at={at}")));
    args.extend(restore.backup.iter().map(|name| format!("--name={name}")));

    let credentials = restore.secret_ref.as_ref().map(|secret| ObjectStoreSecret {
        name: &secret.name,
        volume: RESTORE_SECRET_VOLUME,
    });
    let mut container = backup_tool_container(cluster, RESTORE, args, credentials);
    let mounts = container.volume_mounts.get_or_insert_default();
    mounts.push(read_only_mount(RESTORE, RESTORED_DIR));
    Some(container)
}

/// Returns the ConfigMap that tells the init containers which broker groups to restore from a
/// backup, and later that the restore is done. Returns `None` if the spec names no backup to
/// restore from.
///
/// The init containers must know that the restore is done. Otherwise a master that later loses its
/// volume would be restored again, although its slaves have newer messages than the backup. The pod
/// template cannot carry this information, because a change to it would restart all brokers.
pub(super) fn restore_config_map(cluster: &ValidatedClusterSpec) -> Option<ConfigMap> {
    let broker = &cluster.broker;
    // Only the presence of `restore` matters here, not its content.
    broker.restore.as_ref()?;

    let group_numbers = Vec::from_iter(broker.groups.keys().map(i32::to_string));
    let mut data = BTreeMap::from([(GROUPS_KEY.to_owned(), group_numbers.join(","))]);

    // With `restoreWhenEmpty`, a group is restored only if none of its members has data. The init
    // container asks each member, so it must know the number of members.
    if broker.restores_when_empty() {
        let member_counts = broker
            .groups
            .keys()
            .map(|group| broker.replicas(*group).to_string());
        data.insert(
            MEMBERS_KEY.to_owned(),
            Vec::from_iter(member_counts).join(","),
        );
    }
    if broker.restored {
        data.insert(RESTORED_KEY.to_owned(), String::new());
    }

    let component = None;
    let group = None;
    let name = names::restore_config_map(&cluster.name);
    Some(ConfigMap {
        metadata: meta(cluster, name, component, group),
        data: Some(data),
        ..ConfigMap::default()
    })
}

/// Returns the volumes that only the sidecar and the init container use.
pub(super) fn volumes(cluster: &ValidatedClusterSpec) -> Vec<Volume> {
    let mut volumes = Vec::new();
    if let Some(restore) = &cluster.broker.restore {
        volumes.push(Volume {
            name: RESTORE.to_owned(),
            config_map: Some(ConfigMapVolumeSource {
                name: names::restore_config_map(&cluster.name),
                optional: Some(true),
                ..ConfigMapVolumeSource::default()
            }),
            ..Volume::default()
        });
        volumes.extend(secret_volume(
            RESTORE_SECRET_VOLUME,
            restore.secret_ref.as_ref(),
        ));
    }

    if let Some(backup) = &cluster.broker.backup {
        volumes.extend(secret_volume(
            BACKUP_SECRET_VOLUME,
            backup.secret_ref.as_ref(),
        ));
        volumes.extend(backup.drill.as_ref().map(drill_volume));
    }

    volumes
}

/// Returns the volume for an object store Secret. The volume marks the Secret as optional, because
/// otherwise a missing Secret would keep the broker from starting.
fn secret_volume(name: &str, secret: Option<&SecretReference>) -> Option<Volume> {
    Some(Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret?.name.clone()),
            optional: Some(true),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    })
}

/// Returns the volume into which drills restore: an ephemeral volume if the spec sets a size, and
/// an `emptyDir` otherwise. The `emptyDir` gets no `sizeLimit`, because Kubernetes would enforce
/// the limit by evicting the broker.
fn drill_volume(drill: &RestoreDrillSpec) -> Volume {
    let ephemeral = drill
        .volume_size
        .as_ref()
        .map(|size| EphemeralVolumeSource {
            volume_claim_template: Some(PersistentVolumeClaimTemplate {
                metadata: None,
                spec: claim_spec(size, drill.storage_class_name.clone()),
            }),
        });
    Volume {
        name: DRILL_VOLUME.to_owned(),
        empty_dir: ephemeral.is_none().then(EmptyDirVolumeSource::default),
        ephemeral,
        ..Volume::default()
    }
}

fn read_only_mount(volume: &str, path: &str) -> VolumeMount {
    VolumeMount {
        read_only: Some(true),
        ..writable_mount(volume, path)
    }
}

fn writable_mount(volume: &str, path: &str) -> VolumeMount {
    VolumeMount {
        name: volume.to_owned(),
        mount_path: path.to_owned(),
        ..VolumeMount::default()
    }
}

/// Returns the resources of the sidecar, which the init container also uses.
fn resources(cluster: &ValidatedClusterSpec) -> ResourceRequirements {
    let backup = cluster.broker.backup.as_ref();
    let limit = match backup.and_then(|backup| backup.drill.as_ref()) {
        Some(_) => DRILL_MEMORY_LIMIT_MIB,
        None => MEMORY_LIMIT_MIB,
    };
    let configured = backup.and_then(|backup| backup.resources.as_ref());
    pod::resources(configured, "20m", "64Mi", limit)
}

/// The Secret with the object store's credentials.
#[derive(Clone, Copy)]
struct ObjectStoreSecret<'a> {
    name: &'a str,
    /// The name of the volume that contains the Secret.
    volume: &'a str,
}

/// Builds a container that runs `rocketctl backup` with `args` on the broker's volume.
fn backup_tool_container(
    cluster: &ValidatedClusterSpec,
    name: &str,
    args: Vec<String>,
    secret: Option<ObjectStoreSecret<'_>>,
) -> Container {
    // The Secret is passed both as files and as environment variables. When the Secret changes
    // later, Kubernetes updates only the files.
    let secret_dir_env = secret.map(|_| EnvVar {
        name: SECRET_DIR_VARIABLE.to_owned(),
        value: Some(SECRET_DIR.to_owned()),
        value_from: None,
    });
    let secret_mount = secret.map(|secret| read_only_mount(secret.volume, SECRET_DIR));

    // The Secret is optional, so that a missing Secret does not keep the pod from becoming ready.
    let env_from_secret = |secret_name: &str| EnvFromSource {
        secret_ref: Some(SecretEnvSource {
            name: secret_name.to_owned(),
            optional: Some(true),
        }),
        ..EnvFromSource::default()
    };

    Container {
        name: name.to_owned(),
        image: Some(cluster.broker.tools_image.clone()),
        image_pull_policy: Some(cluster.pull_policy.as_str().to_owned()),
        args: Some(["backup".to_owned()].into_iter().chain(args).collect()),
        env: Some([pod_name()].into_iter().chain(secret_dir_env).collect()),
        env_from: secret.map(|secret| vec![env_from_secret(secret.name)]),
        resources: Some(resources(cluster)),
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        security_context: Some(container_security()),
        volume_mounts: Some(
            [writable_mount(CLAIM, DATA_DIR)]
                .into_iter()
                .chain(secret_mount)
                .collect(),
        ),
        ..Container::default()
    }
}
