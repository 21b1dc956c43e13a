//! The name of a broker in commands and in their output: that of its pod, as `status` shows it, or
//! its address if it has no pod.

use std::time::Duration;

use admin::AdminClient;
use anyhow::{Result, bail};
use futures::future::join_all;
use protocol::constants::MASTER_ID;
use protocol::wording::and_list;

use crate::client::{admin, local_pod_at};
use crate::global_args::GlobalArgs;

/// Limit for a server that is only asked what it is.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The name of the broker at this address. It is the address if the broker does not tell its pod.
pub(crate) async fn name_at(admin: &AdminClient, address: &str) -> String {
    if let Some(pod) = local_pod_at(address) {
        return pod;
    }
    let impatient = admin.clone().with_timeout(PROBE_TIMEOUT);
    let info = impatient.broker_runtime_info(address).await;
    let pod = info.ok().and_then(|info| info.pod_name());
    pod.unwrap_or_else(|| address.to_owned())
}

/// Whether the user means this pod: by its name, or by the end of it such as `broker-0-1`.
pub(crate) fn is_called(pod: &str, wanted: &str) -> bool {
    let rest = pod.strip_suffix(wanted);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('-'))
}

/// A broker that the name servers know.
pub(crate) struct RegisteredBroker {
    pub(crate) name: String,
    pub(crate) group: String,
    pub(crate) address: String,
    is_master: bool,
}

/// The broker with this name, or the master of the broker group with this name.
pub(crate) async fn find(admin: &AdminClient, wanted: &str) -> Result<RegisteredBroker> {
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
    select(brokers.await, wanted)
}

fn select(brokers: Vec<RegisteredBroker>, wanted: &str) -> Result<RegisteredBroker> {
    let is_group = brokers.iter().any(|broker| broker.group == wanted);
    let (mut found, others): (Vec<_>, Vec<_>) = brokers.into_iter().partition(|broker| {
        if is_group {
            broker.group == wanted && broker.is_master
        } else {
            broker.address == wanted || is_called(&broker.name, wanted)
        }
    });
    let names = |brokers: &[RegisteredBroker]| and_list(brokers.iter().map(|b| &b.name));
    match found.len() {
        1 => Ok(found.remove(0)),
        0 if is_group => bail!("{wanted} has no master"),
        0 if others.is_empty() => bail!("no broker is registered"),
        0 => bail!(
            "there is no broker {wanted}; the name servers know {}",
            names(&others)
        ),
        _ => bail!("{wanted} is the end of several names: {}", names(&found)),
    }
}

/// The address for the value of `--broker`. Only a name that is not of a local pod needs a name
/// server.
pub(crate) async fn address_of(global: &GlobalArgs, wanted: &str) -> Result<String> {
    if wanted.contains(':') {
        return Ok(wanted.to_owned());
    }
    let name_servers = global.name_servers()?;
    // This finds a broker also while it is not registered.
    if let Some(address) = crate::client::local_broker_named(&name_servers, wanted) {
        return Ok(address);
    }
    Ok(find(&admin(&name_servers), wanted).await?.address)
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
                "1 is the end of several names: demo-broker-0-1 and demo-broker-1-1",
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
