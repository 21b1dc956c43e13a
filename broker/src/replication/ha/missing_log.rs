//! Decides whether a broker may start although its whole log is missing. The broker may start only
//! if it can copy the log from another member of its group.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use broker_core::node::settings::BrokerSettings;
use config::broker::{BrokerConfig, BrokerRole};
use futures::future::join_all;
use protocol::constants::MASTER_ID;
use remoting::{ClientConfig, RemotingClient, TlsContext};

use super::catch_up::registered_members;
use super::peer::fetch_peer_info;
use super::slave::default_main_address;

fn has_elections(config: &BrokerConfig) -> bool {
    config.enable_controller_mode || config.enable_dleger_commit_log
}

/// Whether this broker may copy its log from the member that is registered with `broker_id`. With
/// elections, any member will do. With fixed roles, a slave copies from the master, and a master
/// from a slave.
fn copies_from(config: &BrokerConfig, broker_id: i64) -> bool {
    let is_slave = config.broker_role == BrokerRole::Slave;
    has_elections(config) || is_slave == (broker_id == MASTER_ID)
}

/// Returns a client for the requests that a broker sends before its store is open.
pub(crate) fn startup_client(settings: &BrokerSettings, tls: &Arc<TlsContext>) -> RemotingClient {
    RemotingClient::new(ClientConfig {
        tls: Some(Arc::clone(tls)),
        credentials: settings.inner_client_credentials.clone(),
        ..ClientConfig::default()
    })
}

/// Returns the broker id of each member that a broker can find before its store is open, by
/// address. These are the members that are registered with the name servers, and the master that
/// `haMasterAddress` names.
pub(crate) async fn members_before_start(
    config: &BrokerConfig,
    client: &RemotingClient,
) -> BTreeMap<String, i64> {
    let registered = registered_members(config, client.clone()).await;
    let mut members = registered.unwrap_or_default();
    if let Some(address) = default_main_address(&config.ha_master_address) {
        members.insert(address, MASTER_ID);
    }
    members
}

/// Whether another member of this broker's group responds, and has a log that this broker can copy.
///
/// Call this function before this broker starts listening. Otherwise this broker could answer its
/// own query, and count itself as a source.
pub(crate) async fn has_log_source(settings: &BrokerSettings, tls: &Arc<TlsContext>) -> bool {
    let config = &settings.raw_config;
    let client = startup_client(settings, tls);
    let mut members = members_before_start(config, &client).await;
    members.retain(|_, broker_id| copies_from(config, *broker_id));

    let client = &client;
    let source_checks = members.into_iter().map(async |(address, broker_id)| {
        match fetch_peer_info(client, &address).await {
            Ok(Some(info)) => info.broker_name == config.broker_name && !info.is_empty(),
            // The member is an Apache RocketMQ broker, which does not report whether it has a log.
            // Such a broker can be a source only if it is the master.
            Ok(None) => broker_id == MASTER_ID,
            Err(_) => false,
        }
    });
    let has_source = join_all(source_checks).await.contains(&true);

    client.shutdown().await;
    has_source
}

/// Returns the path of the marker file for a missing log. A master creates the marker when it
/// decides to copy its missing log from a slave, and removes the marker when it starts serving.
///
/// During that time, the master deletes its consume queues. Without the marker, a restart would
/// then find neither a log nor queues, and would mistake the store for a new one.
pub(super) fn marker_path(config: &BrokerConfig) -> PathBuf {
    Path::new(&config.store_path_root_dir).join("log-missing")
}

/// Creates a marker file, so that a master with a fixed role does not serve until it has copied its
/// log back from a slave. Slaves and members of a group with elections need no marker, because they
/// wait for the log anyway. Call this function before the store is opened.
pub(crate) fn require_log_copy(config: &BrokerConfig) -> io::Result<()> {
    if has_elections(config) || config.broker_role == BrokerRole::Slave {
        return Ok(());
    }

    let path = marker_path(config);
    store::create_empty(&store::RealDisk, &path)?;
    store::sync_parent_dir(&store::RealDisk, &path)
}

/// Whether this process or an earlier one has called [`require_log_copy`], and the marker has not
/// been cleared since.
pub(super) fn is_copy_required(config: &BrokerConfig) -> bool {
    marker_path(config).try_exists().unwrap_or(true)
}
