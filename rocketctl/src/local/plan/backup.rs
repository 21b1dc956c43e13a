//! Runs the restore init container and the backup sidecar as local processes.
//!
//! Like each volume, each S3 bucket is replaced by a local directory. Otherwise, a local run of a
//! production manifest would restore the production cluster's messages, and then write into the
//! production backups.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Container, PodSpec};
use operator_core::build::{BACKUP_PORT, DesiredKubeObjects, RESTORE};

use super::{PlacedPod, environment, expand, localize_argument, pod_spec};
use crate::state::BUCKETS;
use crate::state::network::PodAddressAllocator;
use crate::state::secrets::KubeSecretsByName;

/// The index of the backup sidecar's port within the block of ports that each pod gets. The
/// broker's ports come first in that block.
const PORT_INDEX: usize = 6;

/// A `rocketctl` process that replaces a pod's init container or sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HelperContainerSpec {
    pub(crate) args: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) files: BTreeMap<PathBuf, String>,
    pub(crate) directories: Vec<PathBuf>,
}

/// Whether `container` is the operator's own container with this name, rather than one that the
/// user added.
pub(super) fn is_ours(container: &Container, name: &str) -> bool {
    let image = container.image.as_deref().unwrap_or_default();
    container.name == name && image.contains("/rocketctl:")
}

pub(super) fn sidecar_port(addresses: &PodAddressAllocator, pod: &PlacedPod<'_>) -> Result<u16> {
    let in_kubernetes = u16::try_from(BACKUP_PORT)?;
    Ok(addresses.port(pod.address_slot, PORT_INDEX, in_kubernetes))
}

/// Plans the helper containers of one pod. The fields are arguments of [`super::make_pod`].
pub(super) struct HelperPlanner<'a> {
    pub(super) pod: &'a PlacedPod<'a>,
    pub(super) all_pods: &'a [PlacedPod<'a>],
    pub(super) objects: &'a DesiredKubeObjects,
    pub(super) secrets: &'a KubeSecretsByName,
    pub(super) addresses: &'a PodAddressAllocator,
    pub(super) directory: &'a Path,
}

impl HelperPlanner<'_> {
    fn sidecar_address(&self, pod: &PlacedPod<'_>) -> Result<String> {
        Ok(SocketAddr::new(pod.ip, sidecar_port(self.addresses, pod)?).to_string())
    }

    /// Plans the local process that stands in for the pod's container `name`. Returns `None` if the
    /// operator has put no such container into the pod.
    ///
    /// The process gets the container's environment and arguments. In the arguments, S3 buckets,
    /// the listen address and mounted paths are replaced by local equivalents.
    pub(super) fn plan(&self, name: &str) -> Result<Option<HelperContainerSpec>> {
        let spec = pod_spec(self.pod)?;
        let mut containers = spec
            .init_containers
            .iter()
            .flatten()
            .chain(&spec.containers);
        let Some(container) = containers.find(|container| is_ours(container, name)) else {
            return Ok(None);
        };

        // Map each of the container's mount paths to a directory of this pod.
        let pod_directory = self.directory.join(&self.pod.name);
        let mounts: BTreeMap<String, PathBuf> = container
            .volume_mounts
            .iter()
            .flatten()
            .map(|mount| (mount.mount_path.clone(), pod_directory.join(&mount.name)))
            .collect();

        let variables = container.env.as_deref().unwrap_or_default();
        let mut process = HelperContainerSpec {
            env: environment(self.pod, variables, self.secrets),
            ..HelperContainerSpec::default()
        };

        // Local directories stand in for S3 buckets. All clusters share these directories, which
        // are under the data root. `self.directory` is `DATA_ROOT/NAMESPACE/NAME`.
        let data_root = self
            .directory
            .ancestors()
            .nth(2)
            .context("no data directory")?;

        for argument in container.args.iter().flatten() {
            // Substitute the `$(VARIABLE)` references, as Kubernetes does.
            let argument = expand(argument, &process.env);

            // Replace a bucket, the listen address or a mounted path by its local equivalent.
            let local_argument = if let Some((option, bucket_path)) = argument.split_once("=s3://")
            {
                let bucket = data_root.join(BUCKETS).join(bucket_path);
                process.directories.push(bucket.clone());
                format!("{option}={}", bucket.display())
            } else if argument.starts_with("--listen=") {
                format!("--listen={}", self.sidecar_address(self.pod)?)
            } else {
                localize_argument(&argument, &mounts)
            };
            process.args.push(local_argument);
        }

        if name == RESTORE {
            self.add_restore_inputs(&mut process, spec)?;
        }
        Ok(Some(process))
    }

    /// Gives the restore process its inputs: the files of its ConfigMap, and the sidecar addresses
    /// of the other members of the broker group. Only the member with ordinal 0 contacts the
    /// others, so the list of addresses starts at ordinal 1.
    fn add_restore_inputs(&self, local: &mut HelperContainerSpec, spec: &PodSpec) -> Result<()> {
        let group = self
            .all_pods
            .iter()
            .filter(|p| std::ptr::eq(p.stateful_set, self.pod.stateful_set));
        for member in group.skip(1) {
            let address = self.sidecar_address(member)?;
            local.args.push(format!("--members={address}"));
        }

        let volume = spec.volumes.iter().flatten().find(|v| v.name == RESTORE);
        let config_map_name = volume.and_then(|volume| Some(&volume.config_map.as_ref()?.name));
        let data = self
            .objects
            .config_maps
            .iter()
            .find(|m| m.metadata.name.as_ref() == config_map_name)
            .and_then(|m| m.data.as_ref());

        let restore_directory = self.directory.join(&self.pod.name).join(RESTORE);
        local.files = data
            .into_iter()
            .flatten()
            .map(|(key, text)| (restore_directory.join(key), text.clone()))
            .collect();
        Ok(())
    }
}
