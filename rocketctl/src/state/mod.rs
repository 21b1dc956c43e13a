//! The files of a local cluster. The cluster's supervisor uses these files to share its state with
//! the other `rocketctl` commands.
//!
//! The directory `<data>/<namespace>/<name>/` contains:
//!
//! - `cluster.yaml`: the desired cluster
//! - `addresses.json`: the network and the address of each pod
//! - `state.json`: the running pods
//! - `groups.json`: the broker groups that exist
//! - `lock`: held by the supervisor while it runs, so that a dead supervisor is detected
//! - `hosts` and `logs/`
//! - a directory for each pod, with its configuration and data

pub(crate) mod network;
pub(crate) mod secrets;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use operator_core::validate::{BrokerGroupCloseReason, FailoverSettings, MigrationSettings};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::network::{LoopbackNetwork, PodAddressAllocator};
use self::secrets::LocalCredentialPaths;

/// The environment variable that holds the supervisor's process id. It is set for the process of
/// every pod. A process with this variable exits when its supervisor does, and `mqshutdown` does
/// not stop such a process.
pub(crate) const SUPERVISED: &str = "ROCKETCTL_SUPERVISED";
/// The subdirectory of the data directory that holds one directory for each S3 bucket. No namespace
/// can have this name.
pub(crate) const BUCKETS: &str = ".buckets";

/// The data directory, which contains the directories of all local clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalClustersRootDir(PathBuf);

impl LocalClustersRootDir {
    /// Uses `--data-dir`, or else `rocketcluster` in the XDG data directory.
    pub(crate) fn new(data_dir: Option<PathBuf>) -> Result<Self> {
        if let Some(path) = data_dir {
            return Ok(Self(std::path::absolute(path)?));
        }
        if let Some(xdg_data_home) = std::env::var_os("XDG_DATA_HOME")
            .map(PathBuf::from)
            .filter(|p| p.is_absolute())
        {
            return Ok(Self(xdg_data_home.join("rocketcluster")));
        }
        let home = std::env::var_os("HOME").context(
            "neither XDG_DATA_HOME nor HOME is set; set the data directory with --data-dir",
        )?;
        Ok(Self(PathBuf::from(home).join(".local/share/rocketcluster")))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn cluster(&self, namespace: &str, name: &str) -> LocalClusterDir {
        LocalClusterDir {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            path: self.0.join(namespace).join(name),
        }
    }

    /// All clusters that were started and not deleted.
    pub(crate) fn clusters(&self) -> Result<Vec<LocalClusterDir>> {
        let mut clusters = Vec::new();
        let cannot_read = |path: &Path| format!("cannot read {}", path.display());
        for namespace in subdirectories(&self.0).with_context(|| cannot_read(&self.0))? {
            let path = self.0.join(&namespace);
            let names = match subdirectories(&path) {
                // Skip a directory that belongs to someone else, such as `lost+found` on a mounted
                // volume.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => continue,
                names => names.with_context(|| cannot_read(&path))?,
            };
            for name in names {
                let directory = self.cluster(&namespace, &name);
                if directory.manifest().exists() {
                    clusters.push(directory);
                }
            }
        }
        Ok(clusters)
    }

    /// The networks of all clusters, running or not.
    pub(crate) fn networks(&self) -> Result<BTreeSet<LoopbackNetwork>> {
        let mut networks = BTreeSet::new();
        for cluster in self.clusters()? {
            let addresses = cluster.addresses().with_context(|| {
                let title = cluster.title();
                format!(
                    "cannot tell which addresses {title} uses: repair its file, or delete its data"
                )
            })?;
            networks.extend(addresses.map(|addresses| addresses.network));
        }
        Ok(networks)
    }
}

/// The names of the directories in `path`; none if `path` does not exist.
fn subdirectories(path: &Path) -> io::Result<BTreeSet<String>> {
    let entries = match std::fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?,
    };
    let mut names = BTreeSet::new();
    for entry in entries {
        let entry = entry?;
        if entry.path().is_dir() {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

/// The directory of one local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalClusterDir {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) path: PathBuf,
}

/// The file lock that the supervisor of a cluster holds while it runs.
pub(crate) struct SupervisorLock(
    #[expect(dead_code, reason = "the lock lasts as long as the file is open")] File,
);

impl LocalClusterDir {
    pub(crate) fn manifest(&self) -> PathBuf {
        self.path.join("cluster.yaml")
    }

    pub(crate) fn logs(&self) -> PathBuf {
        self.path.join("logs")
    }

    /// The name as the user writes it: `namespace/name`, or only `name` in the default namespace.
    pub(crate) fn title(&self) -> String {
        if self.namespace == "default" {
            self.name.clone()
        } else {
            format!("{}/{}", self.namespace, self.name)
        }
    }

    /// Takes the supervisor's lock. Returns `None` if another process holds it.
    pub(crate) fn lock(&self) -> Result<Option<SupervisorLock>> {
        let path = self.path.join("lock");
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .with_context(|| format!("cannot open {}", path.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(SupervisorLock(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(e)) => {
                Err(e).with_context(|| format!("cannot lock {}", path.display()))
            }
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.path.join("lock").exists() && matches!(self.lock(), Ok(None))
    }

    /// The last state that the supervisor wrote; `None` if there is none yet, or if it cannot be
    /// read.
    pub(crate) fn state(&self) -> Option<LocalClusterState> {
        serde_json::from_slice(&std::fs::read(self.path.join("state.json")).ok()?).ok()
    }

    pub(crate) fn write_state(&self, state: &LocalClusterState) -> Result<()> {
        self.replace("state.json", &serde_json::to_vec_pretty(state)?)
    }

    /// Returns the existing broker groups by number, or `None` if they have not been stored yet. A
    /// group's value is the reason why the group is closed to new messages, or `None` if it is
    /// open.
    pub(crate) fn groups(&self) -> Result<Option<BTreeMap<i32, Option<BrokerGroupCloseReason>>>> {
        self.read_json("groups.json")
    }

    pub(crate) fn write_groups(
        &self,
        groups: &BTreeMap<i32, Option<BrokerGroupCloseReason>>,
    ) -> Result<()> {
        self.replace("groups.json", &serde_json::to_vec(groups)?)
    }

    /// The failover settings that were in effect when the cluster last ran.
    pub(crate) fn failover(&self) -> Result<FailoverSettings> {
        Ok(self.read_json("failover.json")?.unwrap_or_default())
    }

    pub(crate) fn write_failover(&self, failover: &FailoverSettings) -> Result<()> {
        self.replace("failover.json", &serde_json::to_vec(failover)?)
    }

    /// The progress of the cluster's migration from Apache RocketMQ.
    pub(crate) fn migration(&self) -> Result<Option<MigrationSettings>> {
        Ok(self.read_json("migration.json")?.flatten())
    }

    pub(crate) fn write_migration(&self, migration: Option<&MigrationSettings>) -> Result<()> {
        self.replace("migration.json", &serde_json::to_vec(&migration)?)
    }

    pub(crate) fn addresses(&self) -> Result<Option<PodAddressAllocator>> {
        self.read_json("addresses.json")
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = self.path.join(name);
        match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map(Some)
                .with_context(|| format!("{} is damaged", path.display())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    pub(crate) fn write_addresses(&self, addresses: &PodAddressAllocator) -> Result<()> {
        self.replace("addresses.json", &serde_json::to_vec_pretty(addresses)?)
    }

    /// Atomically replaces a file of this cluster: a reader sees either the old or the new content.
    pub(crate) fn replace(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let path = self.path.join(name);
        replace(&path, bytes).with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Atomically replaces a file. The new file may contain a password, so only its owner can read it.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }

    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".tmp");
    let temporary = path.with_file_name(name);

    let mut file = File::options()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(bytes)?;
    drop(file);

    std::fs::rename(&temporary, path)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LocalClusterPhase {
    Starting,
    Running,
    Updating,
    Stopping,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LocalPodPhase {
    /// Not started yet.
    Pending,
    /// Running, but not ready yet.
    Starting,
    Ready,
    /// The pod was ready, but now fails its readiness probe.
    NotReady,
    /// Crashed; it will be restarted after a pause.
    BackOff,
    Stopping,
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LocalPodState {
    pub(crate) name: String,
    pub(crate) program: String,
    /// The role according to the broker's configuration file. In a dledger group, only the brokers
    /// know the current role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) configured_role: Option<ConfiguredBrokerRole>,
    pub(crate) address: String,
    /// The address for gRPC clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) grpc: Option<String>,
    pub(crate) phase: LocalPodPhase,
    /// Whether the pod responds to probes, even if it is not ready.
    pub(crate) live: bool,
    /// Why the pod is not ready, or why it crashed last.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pid: Option<u32>,
    pub(crate) restarts: u32,
    /// A counter that increases with each restart that applies new settings.
    pub(crate) revision: u64,
    /// The start time of the pod, in milliseconds since 1970.
    #[serde(rename = "since")]
    pub(crate) started_ms: i64,
    /// How long the pod took from its start to become ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ready_after_ms: Option<u64>,
    pub(crate) log: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LocalClusterState {
    pub(crate) namespace: String,
    pub(crate) name: String,
    #[serde(rename = "supervisor")]
    pub(crate) supervisor_pid: u32,
    pub(crate) phase: LocalClusterPhase,
    /// A counter that increases with each step of applying a manifest, and when a manifest is
    /// rejected. After `up` has submitted a manifest, it waits for a state with a higher revision.
    pub(crate) revision: u64,
    /// Why the last manifest could not be applied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) problem: String,
    /// A description of the condition that the supervisor is waiting for before its next step.
    #[serde(rename = "waiting", default, skip_serializing_if = "Option::is_none")]
    pub(crate) waiting_for: Option<String>,
    /// The progress of the removal of a broker group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scale_in: Option<String>,
    pub(crate) name_servers: Vec<String>,
    /// The paths of the credentials that commands use to connect to the servers, if the cluster has
    /// users or TLS.
    #[serde(default, skip_serializing_if = "LocalCredentialPaths::is_open")]
    pub(crate) access: LocalCredentialPaths,
    #[serde(rename = "data")]
    pub(crate) data_dir: PathBuf,
    pub(crate) pods: Vec<LocalPodState>,
}

impl LocalClusterState {
    /// The number of ready pods.
    pub(crate) fn ready(&self) -> usize {
        self.pods
            .iter()
            .filter(|p| p.phase == LocalPodPhase::Ready)
            .count()
    }
}

/// Returns the credentials for `servers` (`host:port` separated by `;`), if these servers belong to
/// a running local cluster with users or TLS.
pub(crate) fn access_to(
    root: &LocalClustersRootDir,
    servers: &str,
) -> Result<Option<LocalCredentialPaths>> {
    let access = running_with(root, servers)?.map(|state| state.access);
    Ok(access.filter(|access| !access.is_open()))
}

/// The running cluster that has one of these servers (`host:port` separated by `;`).
pub(crate) fn running_with(
    root: &LocalClustersRootDir,
    servers: &str,
) -> Result<Option<LocalClusterState>> {
    let is_listed = |address: &String| servers.split(';').any(|server| server.trim() == address);
    for cluster in root.clusters()? {
        if let Some(state) = cluster.state()
            && cluster.is_running()
        {
            let has_listed_pod = state.pods.iter().any(|pod| is_listed(&pod.address));
            if has_listed_pod || state.name_servers.iter().any(is_listed) {
                return Ok(Some(state));
            }
        }
    }
    Ok(None)
}

/// Returns the running cluster that a command applies to: the cluster with this name, or the only
/// running cluster if no name is given.
pub(crate) fn running(
    root: &LocalClustersRootDir,
    name: Option<&str>,
) -> Result<(LocalClusterDir, LocalClusterState)> {
    let mut clusters = root.clusters()?;
    clusters.retain(LocalClusterDir::is_running);
    let directory = select(clusters, name, "running")?;
    let state = directory
        .state()
        .with_context(|| format!("{} is just starting; try again", directory.title()))?;
    Ok((directory, state))
}

/// Selects the cluster called `name` from `candidates`, or the only candidate if no name is given.
///
/// `condition` describes the candidates in error messages, for example "running".
pub(crate) fn select(
    mut candidates: Vec<LocalClusterDir>,
    name: Option<&str>,
    condition: &str,
) -> Result<LocalClusterDir> {
    if let Some(name) = name {
        let has_name =
            |c: &LocalClusterDir| c.name == name || format!("{}/{}", c.namespace, c.name) == name;
        candidates.retain(has_name);
        if candidates.is_empty() {
            bail!("no local cluster {name} is {condition}; `rocketctl status` lists them all");
        }
    }

    match candidates.len() {
        0 => bail!("no local cluster is {condition}; `rocketctl up -f FILE` starts one"),
        1 => Ok(candidates.remove(0)),
        _ => {
            let names: Vec<String> = candidates.iter().map(LocalClusterDir::title).collect();
            bail!(
                "several local clusters are {condition} ({}): select one with --local NAME",
                names.join(", ")
            )
        }
    }
}

/// The role of a broker according to its configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ConfiguredBrokerRole {
    Master,
    Slave,
    /// The broker is a member of a dledger group, so an election determines its role.
    Elected,
}

/// Returns the name servers of the running local cluster. A command uses them if `-n` is not given.
pub(crate) fn local_name_servers(
    root: &LocalClustersRootDir,
    cluster: Option<&str>,
) -> Result<String> {
    Ok(running(root, cluster)?.1.name_servers.join(";"))
}

/// Returns the address of a broker of the running local cluster: the broker in `pod`, or the first
/// broker if no pod is given.
pub(crate) fn local_broker(
    root: &LocalClustersRootDir,
    cluster: Option<&str>,
    pod: Option<&str>,
) -> Result<String> {
    let mut pods = running(root, cluster)?.1.pods.into_iter();
    let broker = pods.find(|p| p.program == "mqbroker" && pod.is_none_or(|pod| p.name == pod));
    Ok(broker.context("the local cluster has no broker")?.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_shows_whether_the_supervisor_is_running() {
        let root = LocalClustersRootDir(tempfile::tempdir().unwrap().keep());
        let directory = root.cluster("default", "demo");
        assert!(!directory.is_running());
        directory.replace("cluster.yaml", b"x").unwrap();
        let lock = directory.lock().unwrap();
        assert!(lock.is_some());
        assert!(directory.is_running());
        assert_eq!(root.clusters().unwrap(), vec![directory.clone()]);
        drop(lock);
        assert!(!directory.is_running());
        std::fs::remove_dir_all(root.path()).unwrap();
        assert_eq!(root.clusters().unwrap(), []);
        std::fs::write(root.path(), b"not a directory").unwrap();
        assert!(root.clusters().is_err());
        std::fs::remove_file(root.path()).unwrap();
    }

    #[test]
    fn a_command_selects_the_only_cluster_or_the_named_one() {
        let root = LocalClustersRootDir(PathBuf::from("/x"));
        let a = root.cluster("default", "a");
        let b = root.cluster("shop", "b");
        let all = || vec![a.clone(), b.clone()];
        assert_eq!(select(vec![a.clone()], None, "running").unwrap(), a);
        assert_eq!(select(all(), Some("b"), "running").unwrap(), b);
        assert_eq!(select(all(), Some("shop/b"), "running").unwrap(), b);
        assert_eq!(
            select(all(), None, "running").unwrap_err().to_string(),
            "several local clusters are running (a, shop/b): select one with --local NAME"
        );
        assert!(
            select(vec![], None, "running")
                .unwrap_err()
                .to_string()
                .contains("rocketctl up -f FILE")
        );
        assert!(
            select(all(), Some("c"), "running")
                .unwrap_err()
                .to_string()
                .contains("no local cluster c is running")
        );
    }
}
