//! Client setup: the credentials and TLS settings with which commands connect to servers.

use admin::AdminClient;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use remoting::{ClientConfig, RemotingClient};

use crate::state::{LocalClusterState, LocalClustersRootDir, access_to, running_with};

pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start threads")?
        .block_on(work)
}

/// As whom this process connects to servers.
#[derive(Clone, Default)]
pub(crate) struct CliCredentialSources {
    /// What the user says.
    pub(crate) user_supplied_config: ClientConfig,
    /// The local clusters, whose users and certificates need not be given.
    pub(crate) local_clusters: Option<LocalClustersRootDir>,
    /// Those count even if others are given: the command manages these clusters.
    pub(crate) prefers_local_credentials: bool,
}

static IDENTITY: Mutex<Option<CliCredentialSources>> = Mutex::new(None);

/// Sets how [`client`] connects.
pub(crate) fn connect_as(identity: CliCredentialSources) {
    *IDENTITY.lock() = Some(identity);
}

/// The settings of a new client for these servers, `host:port` separated by `;`.
pub(crate) fn client(servers: &str) -> ClientConfig {
    let identity = IDENTITY.lock().clone().unwrap_or_default();
    let access = identity.local_clusters.and_then(|root| {
        access_to(&root, servers).unwrap_or_else(|error| {
            eprintln!("warning: {error:#}");
            None
        })
    });
    let mut config = identity.user_supplied_config;
    if let Some(access) = access {
        if identity.prefers_local_credentials {
            (config.credentials, config.tls) = (None, None);
        }
        if let Err(error) = access.complete(&mut config) {
            eprintln!("warning: {error:#}");
        }
    }
    config
}

/// The running local cluster to which one of these servers belongs.
pub(crate) fn local_cluster_of(servers: &str) -> Option<LocalClusterState> {
    let root = IDENTITY.lock().as_ref()?.local_clusters.clone()?;
    running_with(&root, servers).ok()?
}

/// The name of the local pod with this address.
pub(crate) fn local_pod_at(address: &str) -> Option<String> {
    let mut pods = local_cluster_of(address)?.pods.into_iter();
    Some(pods.find(|pod| pod.address == address)?.name)
}

/// The address of the broker with exactly this name, if the name servers are of a local cluster.
pub(crate) fn local_broker_named(name_servers: &str, name: &str) -> Option<String> {
    let mut pods = local_cluster_of(name_servers)?.pods.into_iter();
    let pod = pods.find(|pod| pod.name == name && pod.configured_role.is_some())?;
    Some(pod.address)
}

pub(crate) fn admin(name_servers: &str) -> AdminClient {
    AdminClient::new(RemotingClient::new(client(name_servers)), name_servers)
}

/// For requests to one broker, without name servers.
pub(crate) fn broker_admin(broker: &str) -> AdminClient {
    AdminClient::new(RemotingClient::new(client(broker)), "")
}
