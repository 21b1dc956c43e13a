//! The current roles of brokers, and how far each replica lags. The name servers report whether a
//! broker is a master or a slave. DLedger members report themselves whether they are the leader or
//! a follower.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::{AdminClient, ReplicaRoleInfo, apply_dledger_status, master_slave_roles};
use futures::future::join_all;
use remoting::{ClientConfig, RemotingClient};

/// The timeout of each request. If a broker takes longer to respond, it is shown without the
/// details that it would have reported.
const TIMEOUT: Duration = Duration::from_secs(1);

fn admin(name_servers: &str) -> AdminClient {
    let config = ClientConfig {
        connect_timeout: TIMEOUT,
        ..crate::client::client_config(name_servers)
    };
    AdminClient::new(RemotingClient::new(config), name_servers).with_timeout(TIMEOUT)
}

/// Returns the roles of all registered brokers and of the DLedger members at `member_addresses`.
/// The result is keyed by address.
pub(crate) async fn broker_roles(
    name_servers: &str,
    member_addresses: &[&str],
) -> BTreeMap<String, ReplicaRoleInfo> {
    let admin = &admin(name_servers);
    // The cluster info is empty if no name server responds.
    let cluster_info = admin.cluster_info().await.unwrap_or_default();
    let registered_addresses: Vec<&String> = cluster_info
        .broker_addr_table
        .values()
        .flat_map(|data| data.broker_addrs.values())
        .collect();

    // Ask the registered brokers where their logs end, to compute how far each slave lags. A broker
    // that does not answer is skipped.
    let max_offsets = join_all(registered_addresses.into_iter().map(async |address| {
        let stats = admin.broker_runtime_info(address).await.ok()?;
        let max_offset = u64::try_from(stats.commit_log_max_offset?).ok()?;
        Some((address.clone(), max_offset))
    }));

    // Ask the DLedger members for their roles. A member that does not answer is skipped, too.
    let statuses = join_all(member_addresses.iter().map(async |address| {
        let status = admin.dledger_status(address).await.ok()?;
        Some(((*address).to_owned(), status))
    }));

    let (max_offsets, statuses) = futures::join!(max_offsets, statuses);
    let max_offset_by_address = max_offsets.into_iter().flatten().collect();
    let status_by_address = statuses.into_iter().flatten().collect();
    let mut roles = master_slave_roles(&cluster_info, &max_offset_by_address);
    apply_dledger_status(&mut roles, &status_by_address);
    roles
}
