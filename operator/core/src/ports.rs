//! Port numbers for external access, and `host:port` addresses.

use crate::api::MAX_REPLICAS_PER_GROUP;

/// The ports of one broker for clients outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalPorts {
    pub main: i32,
    /// Clients find it by subtracting two from the main port.
    pub fast: i32,
    pub grpc: i32,
}

/// The ports of a broker, counted from the first port of the cluster, which belongs to the name
/// servers. They depend only on the broker's numbers, so they stay when a cluster grows. Two
/// brokers share six ports in a row.
pub fn external_ports(first: i32, group: i32, ordinal: i32) -> ExternalPorts {
    let index = group * MAX_REPLICAS_PER_GROUP + ordinal;
    let fast = first + 1 + index / 2 * 6 + index % 2;
    ExternalPorts {
        main: fast + 2,
        fast,
        grpc: fast + 4,
    }
}

/// `10.0.0.1:80` or `[::1]:80`.
pub fn host_port(ip: &str, port: i32) -> String {
    if ip.contains(':') {
        format!("[{ip}]:{port}")
    } else {
        format!("{ip}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_used_twice_and_the_fast_port_is_two_below() {
        let mut used = std::collections::BTreeSet::from([30_000]);
        for group in 0..20 {
            for ordinal in 0..MAX_REPLICAS_PER_GROUP {
                let ExternalPorts { main, fast, grpc } = external_ports(30_000, group, ordinal);
                assert_eq!(main - fast, 2);
                let is_free = [main, fast, grpc].map(|port| used.insert(port));
                assert_eq!(is_free, [true; 3], "{group} {ordinal}");
            }
        }
        assert_eq!(
            external_ports(30_000, 0, 0),
            ExternalPorts {
                main: 30_003,
                fast: 30_001,
                grpc: 30_005
            }
        );
    }
}
