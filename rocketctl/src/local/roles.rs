//! The current roles of brokers: master or slave according to the name servers, leader or follower
//! according to the members themselves, and how far each is behind.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::{AdminClient, ReplicaRoleInfo, apply_dledger_status, combine};
use futures::future::join_all;
use remoting::{ClientConfig, RemotingClient};

/// Limit for one answer. A broker that takes longer is shown without its report.
const TIMEOUT: Duration = Duration::from_secs(1);

fn admin(name_servers: &str) -> AdminClient {
    let config = ClientConfig {
        connect_timeout: TIMEOUT,
        ..crate::client::client(name_servers)
    };
    AdminClient::new(RemotingClient::new(config), name_servers).with_timeout(TIMEOUT)
}

/// The roles of all registered brokers and of the given dledger members, by address.
pub(crate) async fn broker_roles(
    name_servers: &str,
    members: &[&str],
) -> BTreeMap<String, ReplicaRoleInfo> {
    let admin = &admin(name_servers);
    // Empty if no name server answers.
    let table = admin.cluster_info().await.unwrap_or_default();
    let addresses: Vec<&String> = table
        .broker_addr_table
        .values()
        .flat_map(|data| data.broker_addrs.values())
        .collect();
    let ends = join_all(addresses.into_iter().map(async |address| {
        let stats = admin.broker_runtime_info(address).await.ok()?;
        let end = u64::try_from(stats.commit_log_max_offset?).ok()?;
        Some((address.clone(), end))
    }));
    let statuses = join_all(members.iter().map(async |address| {
        let status = admin.dledger_status(address).await.ok()?;
        Some(((*address).to_owned(), status))
    }));
    let (ends, statuses) = futures::join!(ends, statuses);
    let mut found = combine(&table, &ends.into_iter().flatten().collect());
    apply_dledger_status(&mut found, &statuses.into_iter().flatten().collect());
    found
}
