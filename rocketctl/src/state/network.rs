//! Assigns addresses to the pods of local clusters. On Linux, all of 127.0.0.0/8 is local. So each
//! cluster gets a /24 network, and each pod gets an address in that network and uses the standard
//! ports. On systems with a single loopback address (macOS), each pod gets its own ports instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

/// The highest value of the last octet of a pod's address. In a cluster with its own /24 network,
/// that octet is the pod's slot number, so this is also the highest slot.
const LAST_HOST: u8 = 254;
/// The slot of the first name server. A slot is the number that determines a pod's address or
/// ports. Brokers begin at a higher slot, so that all name servers get consecutive slots.
pub(crate) const FIRST_NAME_SERVER: u8 = 1;
/// The slot of the first broker.
pub(crate) const FIRST_BROKER: u8 = 11;
/// The ports of a broker, in this order: clients, VIP channel, replication, probes, elections.
const BROKER_PORTS: [u16; 5] = [10_911, 10_909, 10_912, 10_913, 40_911];
/// The first port for clusters that share a single address. Each cluster gets a block of ports, and
/// each pod gets ten ports of that block.
const FIRST_PORT: u16 = 20_000;
const PORTS_PER_CLUSTER: u16 = 1_000;
const PORTS_PER_POD: u16 = 10;

/// The loopback network of a cluster. It is stored on disk and reused, because message ids contain
/// the addresses of brokers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(crate) enum LoopbackNetwork {
    /// 127.second.third.0/24.
    Own { second: u8, third: u8 },
    /// 127.0.0.1, with the block of ports that begins at `first_port`.
    Shared { first_port: u16 },
}

/// Assigns each pod a slot in the cluster's network. The slot determines the pod's address or its
/// ports, and never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodAddressAllocator {
    pub(crate) network: LoopbackNetwork,
    #[serde(rename = "places")]
    pub(crate) network_slots: BTreeMap<String, u8>,
}

impl PodAddressAllocator {
    pub(crate) fn new(network: LoopbackNetwork) -> Self {
        Self {
            network,
            network_slots: BTreeMap::new(),
        }
    }

    /// Returns the slot of a pod. A new pod gets the lowest free slot that is at least `first`.
    pub(crate) fn assign_slot(&mut self, pod: &str, first: u8) -> Result<u8> {
        if let Some(slot) = self.network_slots.get(pod) {
            return Ok(*slot);
        }

        let last_slot = match self.network {
            LoopbackNetwork::Own { .. } => LAST_HOST,
            LoopbackNetwork::Shared { .. } => (PORTS_PER_CLUSTER / PORTS_PER_POD) as u8,
        };
        let used_slots: BTreeSet<u8> = self.network_slots.values().copied().collect();
        let Some(free_slot) = (first..=last_slot).find(|slot| !used_slots.contains(slot)) else {
            bail!("there is no free address for {pod}: a local cluster has {last_slot} addresses");
        };

        self.network_slots.insert(pod.to_owned(), free_slot);
        Ok(free_slot)
    }

    pub(crate) fn ip(&self, slot: u8) -> IpAddr {
        match self.network {
            LoopbackNetwork::Own { second, third } => {
                Ipv4Addr::new(127, second, third, slot).into()
            }
            LoopbackNetwork::Shared { .. } => Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// Returns the port that the pod in `slot` uses for its container port number `index`. If the
    /// cluster has its own network, the result is `standard_port`. On a shared address, the result
    /// is one of the ports that are reserved for the slot.
    pub(crate) fn port(&self, slot: u8, index: usize, standard_port: u16) -> u16 {
        match self.network {
            LoopbackNetwork::Own { .. } => standard_port,
            LoopbackNetwork::Shared { first_port } => {
                first_port + u16::from(slot - 1) * PORTS_PER_POD + u16::try_from(index).unwrap_or(0)
            }
        }
    }
}

/// Whether this system has more than one loopback address.
pub(crate) fn has_loopback_range() -> bool {
    TcpListener::bind((Ipv4Addr::new(127, 0, 0, 2), 0)).is_ok()
}

/// Finds a free network for a cluster. The network must not be in `used_networks`. In addition,
/// `can_bind` must accept the addresses that the first name server and the first broker would have
/// in that network.
///
/// `has_many_addresses` is the result of [`has_loopback_range`]. If it is true, a /24 network is
/// preferred. With the same `seed`, the /24 networks are always tried in the same order.
pub(crate) fn choose(
    seed: &str,
    used_networks: &BTreeSet<LoopbackNetwork>,
    has_many_addresses: bool,
    can_bind: impl Fn(SocketAddr) -> bool,
) -> Result<LoopbackNetwork> {
    let is_available = |network: &LoopbackNetwork| {
        !used_networks.contains(network) && probe_addresses(*network).into_iter().all(&can_bind)
    };

    if has_many_addresses && let Some(network) = own_networks(seed).find(is_available) {
        return Ok(network);
    }

    // Fall back to a block of ports on 127.0.0.1. Either the system has a single loopback address,
    // or a program listens on a standard port at every address (for example a RocketMQ that is
    // already running).
    let shared_network = (FIRST_PORT..u16::MAX - PORTS_PER_CLUSTER)
        .step_by(usize::from(PORTS_PER_CLUSTER))
        .map(|first_port| LoopbackNetwork::Shared { first_port })
        .find(is_available);
    match shared_network {
        Some(network) => Ok(network),
        None => bail!("no block of {PORTS_PER_CLUSTER} ports is free on 127.0.0.1"),
    }
}

/// All usable /24 networks, beginning with one that depends only on `seed`.
fn own_networks(seed: &str) -> impl Iterator<Item = LoopbackNetwork> {
    // The second octet ranges from 1 to 254: many programs use 127.0.x.x, and 127.255.x.x contains
    // the broadcast address.
    const NETWORK_COUNT: u32 = 254 * 256;

    // Hash the seed with FNV-1a. Different clusters then begin their search at different networks,
    // and a given cluster always begins at the same network.
    let hash = seed.bytes().fold(0x811c_9dc5_u32, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    });
    (0..NETWORK_COUNT).map(move |step| {
        let index = hash.wrapping_add(step) % NETWORK_COUNT;
        LoopbackNetwork::Own {
            second: (1 + index / 256) as u8,
            third: (index % 256) as u8,
        }
    })
}

/// The addresses that must be free for a network to be chosen: those of its first name server and
/// its first broker.
fn probe_addresses(network: LoopbackNetwork) -> Vec<SocketAddr> {
    let allocator = PodAddressAllocator::new(network);
    let address = |slot: u8, port: u16| SocketAddr::new(allocator.ip(slot), port);
    match network {
        LoopbackNetwork::Own { .. } => {
            let mut addresses = vec![
                address(FIRST_NAME_SERVER, 9876),
                address(FIRST_NAME_SERVER, 9877),
            ];
            addresses.extend(BROKER_PORTS.map(|port| address(FIRST_BROKER, port)));
            addresses
        }
        LoopbackNetwork::Shared { first_port } => vec![
            address(FIRST_NAME_SERVER, first_port),
            address(FIRST_BROKER, first_port + 100),
        ],
    }
}

pub(crate) fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_stable_and_do_not_overlap() {
        let first = choose("default/demo", &BTreeSet::new(), true, |_| true).unwrap();
        assert_eq!(
            first,
            choose("default/demo", &BTreeSet::new(), true, |_| true).unwrap()
        );
        let second = choose("default/demo", &BTreeSet::from([first]), true, |_| true).unwrap();
        assert_ne!(first, second);
        let LoopbackNetwork::Own { second: octet, .. } = first else {
            panic!("{first:?}")
        };
        assert!((1..=254).contains(&octet));
        assert!(choose("x", &BTreeSet::new(), true, |_| false).is_err());
    }

    /// The stored form of the addresses must not change. Later versions of `rocketctl` read it, and
    /// message ids contain the addresses that are derived from it.
    #[test]
    fn stored_addresses_keep_their_names() {
        for stored in [
            r#"{"network":{"own":{"second":1,"third":2}},"places":{"demo-broker-0-0":3}}"#,
            r#"{"network":{"shared":{"firstPort":20000}},"places":{}}"#,
        ] {
            let addresses: PodAddressAllocator = serde_json::from_str(stored).unwrap();
            assert_eq!(serde_json::to_string(&addresses).unwrap(), stored);
        }
    }

    #[test]
    fn a_single_address_is_shared_by_ports() {
        let taken = BTreeSet::from([LoopbackNetwork::Shared { first_port: 20_000 }]);
        let network = choose("x", &taken, false, |a| a.port() != 21_000).unwrap();
        assert_eq!(network, LoopbackNetwork::Shared { first_port: 22_000 });
        let addresses = PodAddressAllocator::new(network);
        assert_eq!(addresses.ip(3), IpAddr::from(Ipv4Addr::LOCALHOST));
        assert_eq!(addresses.port(1, 0, 9876), 22_000);
        assert_eq!(addresses.port(3, 2, 10_912), 22_022);
    }

    #[test]
    fn a_standard_port_taken_at_every_address_leads_to_ports_of_our_own() {
        let network = choose("x", &BTreeSet::new(), true, |a| a.port() != 9876).unwrap();
        assert_eq!(network, LoopbackNetwork::Shared { first_port: 20_000 });
    }

    #[test]
    fn a_pod_keeps_its_slot() {
        let mut addresses = PodAddressAllocator::new(LoopbackNetwork::Own {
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
