//! The current roles of brokers (master or slave according to the name servers, leader or follower
//! according to the DLedger members themselves), and how far each replica lags.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::{AdminClient, ReplicaRoleInfo, apply_dledger_status, master_slave_roles};
use futures::future::join_all;
use remoting::{ClientConfig, RemotingClient};

/// The timeout of each request. A broker that takes longer is shown without its report.
const TIMEOUT: Duration = Duration::from_secs(1);

fn admin(name_servers: &str) -> AdminClient {
    let config = ClientConfig {
        connect_timeout: TIMEOUT,
        ..crate::client::client(name_servers)
    };
    AdminClient::new(RemotingClient::new(config), name_servers).with_timeout(TIMEOUT)
}

/// The roles of all registered brokers and of the DLedger `members`, by address.
pub(crate) async fn broker_roles(
    name_servers: &str,
    members: &[&str],
) -> BTreeMap<String, ReplicaRoleInfo> {
    let admin = &admin(name_servers);
    // The table is empty if no name server responds.
    let table = admin.cluster_info().await.unwrap_or_default();
    let addresses: Vec<&String> = table
        .broker_addr_table
        .values()
        .flat_map(|data| data.broker_addrs.values())
        .collect();

    // Ask the registered brokers where their logs end, which gives the lag, and the DLedger members
    // for their roles. Brokers that do not answer are skipped.
    let max_offsets = join_all(addresses.into_iter().map(async |address| {
        let stats = admin.broker_runtime_info(address).await.ok()?;
        let max_offset = u64::try_from(stats.commit_log_max_offset?).ok()?;
        Some((address.clone(), max_offset))
    }));
    let statuses = join_all(members.iter().map(async |address| {
        let status = admin.dledger_status(address).await.ok()?;
        Some(((*address).to_owned(), status))
    }));

    let (max_offsets, statuses) = futures::join!(max_offsets, statuses);
    let mut roles = master_slave_roles(&table, &max_offsets.into_iter().flatten().collect());
    apply_dledger_status(&mut roles, &statuses.into_iter().flatten().collect());
    roles
}
