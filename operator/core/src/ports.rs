//! Port numbers of listeners, and `host:port` addresses.

use crate::api::{ListenerSpec, PORTS_PER_BROKER};

/// The ports of one broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokerPorts {
    pub main: i32,
    /// The VIP channel port. Clients find it by subtracting two from the main port.
    pub fast: i32,
    pub grpc: i32,
}

impl BrokerPorts {
    /// Assigns three consecutive port numbers, starting at `first`.
    const fn starting_at(first: i32) -> Self {
        Self {
            fast: first,
            grpc: first + 1,
            main: first + 2,
        }
    }
}

/// The first port of the first listener in a container.
const FIRST_CONTAINER_PORT: i32 = 20_900;

/// The container ports of the listener at this position in the list of listeners. Name servers use
/// only the main port.
///
/// Positions change when listeners are added or removed, so Services refer to these ports by name.
pub fn container_ports(position: i32) -> BrokerPorts {
    BrokerPorts::starting_at(FIRST_CONTAINER_PORT + position * PORTS_PER_BROKER)
}

/// Returns the ports at which clients reach a broker through this listener. The port `firstPort`
/// belongs to the name servers, and the brokers' ports follow it. A broker's ports depend only on
/// the broker's group and ordinal, so the ports stay the same when the cluster grows.
///
/// Returns `None` without `firstPort`, or if `portsPerGroup` has no room for this broker.
pub fn numbered_ports(listener: &ListenerSpec, group: i32, ordinal: i32) -> Option<BrokerPorts> {
    let offset_in_group = ordinal * PORTS_PER_BROKER;
    let first = listener.first_port? + 1 + group * listener.ports_per_group + offset_in_group;
    (offset_in_group + PORTS_PER_BROKER <= listener.ports_per_group)
        .then(|| BrokerPorts::starting_at(first))
}

/// Formats an IP and a port as an address, such as `10.0.0.1:80` or `[::1]:80`.
pub fn host_port(ip: &str, port: i32) -> String {
    if ip.contains(':') {
        format!("[{ip}]:{port}")
    } else {
        format!("{ip}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn brokers_use_each_port_after_the_first_one_once() {
        for ports_per_group in [3, 9, 27] {
            let listener = json!({"name": "a", "type": "NodePort", "firstPort": 30_000, "portsPerGroup": ports_per_group});
            let listener = serde_json::from_value(listener).unwrap();
            let mut used = Vec::new();
            for (group, ordinal) in (0..4).flat_map(|group| (0..9).map(move |o| (group, o))) {
                if let Some(ports) = numbered_ports(&listener, group, ordinal) {
                    assert_eq!(ports.main - ports.fast, 2);
                    used.extend([ports.fast, ports.grpc, ports.main]);
                }
            }
            assert_eq!(used, Vec::from_iter(30_001..=30_000 + 4 * ports_per_group));
        }
    }
}
