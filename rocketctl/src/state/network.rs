//! Addresses for pods. On Linux all of 127.0.0.0/8 is local, so each cluster gets a /24 network,
//! and each pod an address in it with the standard ports. On systems with a single loopback address
//! (macOS) each pod gets ports of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

/// Highest last octet of a pod's address. On a single address there are fewer pods, because the
/// ports run out.
const LAST_HOST: u8 = 254;
/// Place of the first name server. Brokers begin later, so that additional name servers get places
/// next to the first.
pub(crate) const FIRST_NAME_SERVER: u8 = 1;
pub(crate) const FIRST_BROKER: u8 = 11;
/// Ports of a broker: clients, VIP channel port, replication, probes, elections.
const BROKER_PORTS: [u16; 5] = [10_911, 10_909, 10_912, 10_913, 40_911];
/// Ports of clusters on a single address: each cluster gets a block, and each pod ten ports of it.
const FIRST_PORT: u16 = 20_000;
const PORTS_PER_CLUSTER: u16 = 1_000;
const PORTS_PER_POD: u16 = 10;

/// The network of a cluster. It is stored on disk, because message ids contain addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum LocalClusterLoopbackNetwork {
    /// 127.second.third.0/24.
    Own { second: u8, third: u8 },
    /// 127.0.0.1 with ports from this one on.
    Shared { first_port: u16 },
}

/// The place of each pod in the network, which never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LocalPodAddressAllocator {
    pub(crate) network: LocalClusterLoopbackNetwork,
    #[serde(rename = "places")]
    pub(crate) network_slots: BTreeMap<String, u8>,
}

impl LocalPodAddressAllocator {
    pub(crate) fn new(network: LocalClusterLoopbackNetwork) -> Self {
        Self {
            network,
            network_slots: BTreeMap::new(),
        }
    }

    /// The place of a pod. A new pod gets the first free one from `first` on.
    pub(crate) fn assign_slot(&mut self, pod: &str, first: u8) -> Result<u8> {
        if let Some(place) = self.network_slots.get(pod) {
            return Ok(*place);
        }
        let last = match self.network {
            LocalClusterLoopbackNetwork::Own { .. } => LAST_HOST,
            LocalClusterLoopbackNetwork::Shared { .. } => (PORTS_PER_CLUSTER / PORTS_PER_POD) as u8,
        };
        let taken: BTreeSet<u8> = self.network_slots.values().copied().collect();
        let Some(free) = (first..=last).find(|place| !taken.contains(place)) else {
            bail!("there is no free address for {pod}: a local cluster has {last} addresses");
        };
        self.network_slots.insert(pod.to_owned(), free);
        Ok(free)
    }

    pub(crate) fn ip(&self, place: u8) -> IpAddr {
        match self.network {
            LocalClusterLoopbackNetwork::Own { second, third } => {
                Ipv4Addr::new(127, second, third, place).into()
            }
            LocalClusterLoopbackNetwork::Shared { .. } => Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// The port on which a pod really listens, for the `index`th port of its container.
    pub(crate) fn port(&self, place: u8, index: usize, standard: u16) -> u16 {
        match self.network {
            LocalClusterLoopbackNetwork::Own { .. } => standard,
            LocalClusterLoopbackNetwork::Shared { first_port } => {
                first_port
                    + u16::from(place - 1) * PORTS_PER_POD
                    + u16::try_from(index).unwrap_or(0)
            }
        }
    }
}

/// Whether this system has more than one loopback address.
pub(crate) fn has_loopback_range() -> bool {
    TcpListener::bind((Ipv4Addr::new(127, 0, 0, 2), 0)).is_ok()
}

/// Finds a network that no other cluster has and where nothing listens. With the same `seed` the
/// networks are tried in the same order.
pub(crate) fn choose(
    seed: &str,
    taken: &BTreeSet<LocalClusterLoopbackNetwork>,
    many: bool,
    free: impl Fn(SocketAddr) -> bool,
) -> Result<LocalClusterLoopbackNetwork> {
    let clear = |network: &LocalClusterLoopbackNetwork| {
        let probes: Vec<(u8, u16)> = match network {
            LocalClusterLoopbackNetwork::Own { .. } => {
                [(FIRST_NAME_SERVER, 9876), (FIRST_NAME_SERVER, 9877)]
                    .into_iter()
                    .chain(BROKER_PORTS.map(|port| (FIRST_BROKER, port)))
                    .collect()
            }
            LocalClusterLoopbackNetwork::Shared { first_port } => vec![
                (FIRST_NAME_SERVER, *first_port),
                (FIRST_NAME_SERVER, first_port + 100),
            ],
        };
        let addresses = LocalPodAddressAllocator::new(*network);
        !taken.contains(network)
            && probes
                .iter()
                .all(|(place, port)| free(SocketAddr::new(addresses.ip(*place), *port)))
    };
    if many {
        // FNV-1a: clusters begin at different networks, but each cluster always at the same.
        let hash = seed.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
        // 127.0 is used by many programs, and 127.255 contains the broadcast address.
        const NETWORKS: u32 = 254 * 256;
        let networks = (0..NETWORKS).map(|step| hash.wrapping_add(step) % NETWORKS);
        let own = networks
            .map(|index| LocalClusterLoopbackNetwork::Own {
                second: (1 + index / 256) as u8,
                third: (index % 256) as u8,
            })
            .find(clear);
        if let Some(network) = own {
            return Ok(network);
        }
        // A program listens on a standard port at every address, for example a RocketMQ that runs
        // already.
    }
    let blocks = (FIRST_PORT..u16::MAX - PORTS_PER_CLUSTER).step_by(usize::from(PORTS_PER_CLUSTER));
    match blocks
        .map(|first_port| LocalClusterLoopbackNetwork::Shared { first_port })
        .find(clear)
    {
        Some(network) => Ok(network),
        None => bail!("no block of {PORTS_PER_CLUSTER} ports is free on 127.0.0.1"),
    }
}

pub(crate) fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_stable_and_keep_apart() {
        let first = choose("default/demo", &BTreeSet::new(), true, |_| true).unwrap();
        assert_eq!(
            first,
            choose("default/demo", &BTreeSet::new(), true, |_| true).unwrap()
        );
        let second = choose("default/demo", &BTreeSet::from([first]), true, |_| true).unwrap();
        assert_ne!(first, second);
        let LocalClusterLoopbackNetwork::Own { second: octet, .. } = first else {
            panic!("{first:?}")
        };
        assert!((1..=254).contains(&octet));
        assert!(choose("x", &BTreeSet::new(), true, |_| false).is_err());
    }

    /// Later versions read this file, and message ids contain the addresses that follow from it.
    #[test]
    fn stored_addresses_keep_their_names() {
        for stored in [
            r#"{"network":{"own":{"second":1,"third":2}},"places":{"demo-broker-0-0":3}}"#,
            r#"{"network":{"shared":{"firstPort":20000}},"places":{}}"#,
        ] {
            let addresses: LocalPodAddressAllocator = serde_json::from_str(stored).unwrap();
            assert_eq!(serde_json::to_string(&addresses).unwrap(), stored);
        }
    }

    #[test]
    fn a_single_address_is_shared_by_ports() {
        let taken = BTreeSet::from([LocalClusterLoopbackNetwork::Shared { first_port: 20_000 }]);
        let network = choose("x", &taken, false, |a| a.port() != 21_000).unwrap();
        assert_eq!(
            network,
            LocalClusterLoopbackNetwork::Shared { first_port: 22_000 }
        );
        let addresses = LocalPodAddressAllocator::new(network);
        assert_eq!(addresses.ip(3), IpAddr::from(Ipv4Addr::LOCALHOST));
        assert_eq!(addresses.port(1, 0, 9876), 22_000);
        assert_eq!(addresses.port(3, 2, 10_912), 22_022);
    }

    #[test]
    fn a_standard_port_taken_at_every_address_leads_to_ports_of_our_own() {
        let network = choose("x", &BTreeSet::new(), true, |a| a.port() != 9876).unwrap();
        assert_eq!(
            network,
            LocalClusterLoopbackNetwork::Shared { first_port: 20_000 }
        );
    }

    #[test]
    fn a_pod_keeps_its_place() {
        let mut addresses = LocalPodAddressAllocator::new(LocalClusterLoopbackNetwork::Own {
            second: 9,
            third: 8,
        });
        assert_eq!(addresses.assign_slot("n-0", FIRST_NAME_SERVER).unwrap(), 1);
        assert_eq!(
            addresses.assign_slot("b-0", FIRST_BROKER).unwrap(),
            FIRST_BROKER
        );
        assert_eq!(addresses.assign_slot("n-1", FIRST_NAME_SERVER).unwrap(), 2);
        assert_eq!(
            addresses.assign_slot("b-0", FIRST_BROKER).unwrap(),
            FIRST_BROKER
        );
        assert_eq!(addresses.ip(2).to_string(), "127.9.8.2");
        assert_eq!(addresses.port(2, 1, 9877), 9877);

        for n in 0..251 {
            addresses.assign_slot(&format!("p-{n}"), 1).unwrap();
        }
        assert!(addresses.assign_slot("one too many", 1).is_err());
    }
}
