//! Administrative commands: requests of [`admin`] and their results as tables.

pub(crate) mod broker;
pub(crate) mod cluster;
pub(crate) mod consumer;
pub(crate) mod message;
pub(crate) mod topic;
pub(crate) mod user;

use std::collections::BTreeMap;

pub(crate) use admin::select_broker_addr;
use admin::{AdminClient, masters};
use anyhow::{Context, Result};
use parking_lot::Mutex;
use protocol::body::{ClusterInfo, TopicRouteData};
use remoting::{ClientConfig, RemotingClient};

use crate::local::state::{DataRoot, access_to};

pub(crate) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start threads")?
        .block_on(work)
}

/// As whom this process connects to servers.
#[derive(Clone, Default)]
pub(crate) struct ClientIdentity {
    /// What the user says.
    pub(crate) given: ClientConfig,
    /// The local clusters, whose users and certificates need not be given.
    pub(crate) local: Option<DataRoot>,
    /// Those count even if others are given: the command manages these clusters.
    pub(crate) local_first: bool,
}

static IDENTITY: Mutex<Option<ClientIdentity>> = Mutex::new(None);

/// Sets how [`client`] connects.
pub(crate) fn connect_as(identity: ClientIdentity) {
    *IDENTITY.lock() = Some(identity);
}

/// The settings of a new client for these servers, `host:port` separated by `;`.
pub(crate) fn client(servers: &str) -> ClientConfig {
    let identity = IDENTITY.lock().clone().unwrap_or_default();
    let access = identity.local.and_then(|root| access_to(&root, servers));
    let mut config = identity.given;
    if let Some(access) = access {
        if identity.local_first {
            (config.credentials, config.tls) = (None, None);
        }
        if let Err(error) = access.complete(&mut config) {
            eprintln!("warning: {error:#}");
        }
    }
    config
}

pub(crate) fn admin(name_servers: &str) -> AdminClient {
    AdminClient::new(RemotingClient::new(client(name_servers)), name_servers)
}

/// For requests to one broker, without name servers.
pub(crate) fn broker_admin(broker: &str) -> AdminClient {
    AdminClient::new(RemotingClient::new(client(broker)), "")
}

/// The masters of a cluster, or of all clusters if none is given.
pub(crate) async fn masters_of(
    admin: &AdminClient,
    cluster: Option<&str>,
) -> Result<BTreeMap<String, String>> {
    let info: ClusterInfo = admin.cluster_info().await?;
    if let Some(cluster) = cluster {
        let known: Vec<&str> = info.cluster_addr_table.keys().map(String::as_str).collect();
        let Some(names) = info.cluster_addr_table.get(cluster) else {
            anyhow::bail!(
                "there is no cluster {cluster}; there is {}",
                known.join(", ")
            );
        };
        let mut found = masters(&info.broker_addr_table);
        found.retain(|name, _| names.contains(name));
        return Ok(found);
    }
    Ok(masters(&info.broker_addr_table))
}

/// The route of a topic, or an error if it does not exist.
pub(crate) async fn route(admin: &AdminClient, topic: &str) -> Result<TopicRouteData> {
    admin
        .topic_route(topic)
        .await?
        .with_context(|| format!("no broker has the topic {topic}"))
}
