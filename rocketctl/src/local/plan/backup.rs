//! The init container and the sidecar for backups as local processes.
//!
//! A directory stands for each bucket, as one stands for each volume. A file from production must
//! not restore production's messages here, and then write into its backups.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Container;
use operator_core::build::{BACKUP_PORT, DesiredKubeObjects, RESTORE};

use super::{LocalPodWithAddress, environment, expand, map_argument, pod_spec};
use crate::state::BUCKETS;
use crate::state::network::LocalPodAddressAllocator;
use crate::state::secrets::KubeSecretsByName;

/// The place of the sidecar's port among those of its pod, behind the broker's.
const PORT_INDEX: usize = 6;

/// A command of `rocketctl` that belongs to a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LocalHelperContainerSpec {
    pub(crate) args: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) files: BTreeMap<PathBuf, String>,
    pub(crate) directories: Vec<PathBuf>,
}

/// Whether this is the operator's container with this name, and not one of the user's.
pub(super) fn is_ours(container: &Container, name: &str) -> bool {
    let image = container.image.as_deref().unwrap_or_default();
    container.name == name && image.contains("/rocketctl:")
}

pub(super) fn sidecar_port(
    addresses: &LocalPodAddressAllocator,
    pod: &LocalPodWithAddress<'_>,
) -> Result<u16> {
    let in_kubernetes = u16::try_from(BACKUP_PORT)?;
    Ok(addresses.port(pod.loopback_address_index, PORT_INDEX, in_kubernetes))
}

/// The arguments of [`super::make_pod`].
pub(super) struct LocalHelperContainerPlanner<'a> {
    pub(super) pod: &'a LocalPodWithAddress<'a>,
    pub(super) all_pods: &'a [LocalPodWithAddress<'a>],
    pub(super) objects: &'a DesiredKubeObjects,
    pub(super) secrets: &'a KubeSecretsByName,
    pub(super) addresses: &'a LocalPodAddressAllocator,
    pub(super) directory: &'a Path,
}

impl LocalHelperContainerPlanner<'_> {
    fn sidecar_address(&self, pod: &LocalPodWithAddress<'_>) -> Result<String> {
        Ok(SocketAddr::new(pod.ip, sidecar_port(self.addresses, pod)?).to_string())
    }

    /// The container with this name, if the pod has it.
    pub(super) fn plan(&self, name: &str) -> Result<Option<LocalHelperContainerSpec>> {
        let spec = pod_spec(self.pod)?;
        let mut all = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        let Some(container) = all.find(|container| is_ours(container, name)) else {
            return Ok(None);
        };
        let own = self.directory.join(&self.pod.name);
        let mounts: BTreeMap<String, PathBuf> = container
            .volume_mounts
            .iter()
            .flatten()
            .map(|mount| (mount.mount_path.clone(), own.join(&mount.name)))
            .collect();
        let variables = container.env.as_deref().unwrap_or_default();
        let mut local = LocalHelperContainerSpec {
            env: environment(self.pod, variables, self.secrets),
            ..LocalHelperContainerSpec::default()
        };
        // The directory of the cluster is in that of its namespace.
        let root = self
            .directory
            .ancestors()
            .nth(2)
            .context("no data directory")?;
        for argument in container.args.iter().flatten() {
            let argument = expand(argument, &local.env);
            local.args.push(match argument.split_once("=s3://") {
                Some((option, rest)) => {
                    let bucket = root.join(BUCKETS).join(rest);
                    let argument = format!("{option}={}", bucket.display());
                    local.directories.push(bucket);
                    argument
                }
                None if argument.starts_with("--listen=") => {
                    format!("--listen={}", self.sidecar_address(self.pod)?)
                }
                None => map_argument(&argument, &mounts),
            });
        }
        if name == RESTORE {
            let group = self
                .all_pods
                .iter()
                .filter(|p| std::ptr::eq(p.stateful_set, self.pod.stateful_set));
            for member in group.skip(1) {
                local
                    .args
                    .push(format!("--members={}", self.sidecar_address(member)?));
            }
            let volume = spec.volumes.iter().flatten().find(|v| v.name == RESTORE);
            let map = volume.and_then(|volume| Some(&volume.config_map.as_ref()?.name));
            let mut maps = self.objects.config_maps.iter();
            let data = maps
                .find(|m| m.metadata.name.as_ref() == map)
                .and_then(|m| m.data.as_ref());
            let file =
                |(key, text): (&String, &String)| (own.join(RESTORE).join(key), text.clone());
            local.files = data.into_iter().flatten().map(file).collect();
        }
        Ok(Some(local))
    }
}
