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

/// The sources of the credentials and TLS settings with which this process connects to servers.
#[derive(Clone, Default)]
pub(crate) struct CliCredentialSources {
    /// The settings from options, environment variables and files.
    pub(crate) user_supplied_config: ClientConfig,
    /// The directory that holds the local clusters. The credentials and certificates of these
    /// clusters are found automatically.
    pub(crate) local_clusters: Option<LocalClustersRootDir>,
    /// Whether a local cluster's credentials override `user_supplied_config`. This is set for
    /// commands that manage local clusters.
    pub(crate) prefers_local_credentials: bool,
}

static CREDENTIAL_SOURCES: Mutex<Option<CliCredentialSources>> = Mutex::new(None);

/// Sets the sources from which [`client_config`] takes its credentials and TLS settings.
pub(crate) fn set_credential_sources(sources: CliCredentialSources) {
    *CREDENTIAL_SOURCES.lock() = Some(sources);
}

/// Returns the settings for a new client of `servers`, a list of `host:port` separated by `;`.
///
/// If the servers belong to a local cluster, that cluster's credentials and TLS settings fill in
/// whatever the user has not supplied. If `prefers_local_credentials` is set, the cluster's
/// settings replace the user's settings instead.
pub(crate) fn client_config(servers: &str) -> ClientConfig {
    let sources = CREDENTIAL_SOURCES.lock().clone().unwrap_or_default();
    let local_access = sources.local_clusters.and_then(|root| {
        access_to(&root, servers).unwrap_or_else(|error| {
            eprintln!("warning: {error:#}");
            None
        })
    });

    let mut config = sources.user_supplied_config;
    if let Some(local_access) = local_access {
        if sources.prefers_local_credentials {
            config.credentials = None;
            config.tls = None;
        }
        if let Err(error) = local_access.fill_in_client_config(&mut config) {
            eprintln!("warning: {error:#}");
        }
    }
    config
}

/// The running local cluster to which one of these servers belongs.
pub(crate) fn local_cluster_of(servers: &str) -> Option<LocalClusterState> {
    let root = CREDENTIAL_SOURCES.lock().as_ref()?.local_clusters.clone()?;
    running_with(&root, servers).ok()?
}

/// The name of the local pod with this address.
pub(crate) fn local_pod_at(address: &str) -> Option<String> {
    let mut pods = local_cluster_of(address)?.pods.into_iter();
    Some(pods.find(|pod| pod.address == address)?.name)
}

/// The address of the broker with exactly this name, if the name servers belong to a local cluster.
pub(crate) fn local_broker_named(name_servers: &str, name: &str) -> Option<String> {
    let mut pods = local_cluster_of(name_servers)?.pods.into_iter();
    let pod = pods.find(|pod| pod.name == name && pod.configured_role.is_some())?;
    Some(pod.address)
}

pub(crate) fn admin(name_servers: &str) -> AdminClient {
    AdminClient::new(
        RemotingClient::new(client_config(name_servers)),
        name_servers,
    )
}

/// Creates an admin client that talks to a single broker and uses no name servers.
pub(crate) fn broker_admin(broker: &str) -> AdminClient {
    AdminClient::new(RemotingClient::new(client_config(broker)), "")
}
