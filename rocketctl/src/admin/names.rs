//! The names by which commands and their output refer to brokers. A broker's name is its pod name,
//! as `status` shows it. A broker without a pod is named by its address.

use std::time::Duration;

use admin::AdminClient;
use anyhow::{Result, bail};
use futures::future::join_all;
use protocol::constants::MASTER_ID;
use protocol::wording::and_list;

use crate::client::{admin, local_pod_at};
use crate::global_args::GlobalArgs;

/// The timeout of a request that only asks a server for its name or mode.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the pod name of the broker at this address, or the address if the broker reports no pod.
pub(crate) async fn name_at(admin: &AdminClient, address: &str) -> String {
    if let Some(pod) = local_pod_at(address) {
        return pod;
    }
    let probe_client = admin.clone().with_timeout(PROBE_TIMEOUT);
    let info = probe_client.broker_runtime_info(address).await;
    let pod = info.ok().and_then(|info| info.pod_name());
    pod.unwrap_or_else(|| address.to_owned())
}

/// Returns whether `name` refers to `pod`: it is the pod's whole name, or a suffix such as
/// `broker-0-1`.
pub(crate) fn is_called(pod: &str, name: &str) -> bool {
    let rest = pod.strip_suffix(name);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('-'))
}

/// A broker that the name servers know.
pub(crate) struct RegisteredBroker {
    pub(crate) name: String,
    pub(crate) group: String,
    pub(crate) address: String,
    is_master: bool,
}

/// Finds the broker with this name, or the master of the broker group with this name.
pub(crate) async fn find(admin: &AdminClient, name: &str) -> Result<RegisteredBroker> {
    let groups = admin.cluster_info().await?.broker_addr_table;
    let replicas = groups.iter().flat_map(|(group, data)| {
        data.broker_addrs
            .iter()
            .map(move |(id, address)| (group, *id, address))
    });

    let brokers = join_all(replicas.map(async |(group, id, address)| RegisteredBroker {
        name: name_at(admin, address).await,
        group: group.clone(),
        address: address.clone(),
        is_master: id == MASTER_ID,
    }));
    select(brokers.await, name)
}

/// Selects the one broker that `name` refers to: the master if `name` is a broker group, and
/// otherwise the broker with that address or pod name.
fn select(brokers: Vec<RegisteredBroker>, name: &str) -> Result<RegisteredBroker> {
    let is_group = brokers.iter().any(|broker| broker.group == name);
    let (mut matches, others): (Vec<_>, Vec<_>) = brokers.into_iter().partition(|broker| {
        if is_group {
            broker.group == name && broker.is_master
        } else {
            broker.address == name || is_called(&broker.name, name)
        }
    });

    let names = |brokers: &[RegisteredBroker]| and_list(brokers.iter().map(|b| &b.name));
    match matches.len() {
        1 => Ok(matches.remove(0)),
        0 if is_group => bail!("{name} has no master"),
        0 if others.is_empty() => bail!("no broker is registered"),
        0 => bail!(
            "there is no broker {name}; the name servers know {}",
            names(&others)
        ),
        _ => bail!(
            "{name} is ambiguous, because it matches several brokers: {}",
            names(&matches)
        ),
    }
}

/// Resolves the value of `--broker` to an address. The name servers are queried only if the value
/// is not the name of a pod in a local cluster.
pub(crate) async fn address_of(global: &GlobalArgs, broker: &str) -> Result<String> {
    if broker.contains(':') {
        return Ok(broker.to_owned());
    }
    let name_servers = global.name_servers()?;
    // Look in the local clusters first. That way, a local broker is found even while it is not
    // registered with a name server.
    if let Some(address) = crate::client::local_broker_named(&name_servers, broker) {
        return Ok(address);
    }
    Ok(find(&admin(&name_servers), broker).await?.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_is_found_by_its_pod_its_address_or_its_group() {
        let brokers = || {
            let pods = [(0, 0, false), (0, 1, true), (1, 1, false)];
            Vec::from(pods.map(|(group, ordinal, is_master)| RegisteredBroker {
                name: format!("demo-broker-{group}-{ordinal}"),
                group: format!("broker-{group}"),
                address: format!("h:{group}{ordinal}"),
                is_master,
            }))
        };

        for (wanted, expected) in [
            ("demo-broker-0-0", "h:00"),
            ("broker-1-1", "h:11"),
            ("h:11", "h:11"),
            ("broker-0", "h:01"),
            ("broker-1", "broker-1 has no master"),
            (
                "1",
                "1 is ambiguous, because it matches several brokers: demo-broker-0-1 and demo-broker-1-1",
            ),
            (
                "oker-0-0",
                "there is no broker oker-0-0; the name servers know demo-broker-0-0, demo-broker-0-1 and demo-broker-1-1",
            ),
        ] {
            let found = select(brokers(), wanted).map_or_else(|e| e.to_string(), |b| b.address);
            assert_eq!(found, expected);
        }
    }
}
