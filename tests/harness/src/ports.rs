//! Ports for servers that cannot listen on port 0.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

use crate::environment::is_simulated;

/// The range from which ports are chosen. The range lies below the ephemeral ports, so that no
/// outgoing connection can take the ports of a broker that is restarting. It lies above the first
/// two port blocks of `rocketctl up --single-address`, because those ports may be free now but
/// needed later.
const PORTS: std::ops::Range<u16> = 22_000..32_000;
/// The number of ports that are set aside for one broker. A broker needs its main port, the VIP
/// channel port (main port - 2), and the port after the main port.
const PORTS_PER_BROKER: u16 = 5;

/// Returns free ports whose neighbours are free too. No other test gets them while this process
/// runs.
pub fn free_ports(count: usize) -> Vec<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(PORTS.start + 2);
    let next = || NEXT.fetch_add(PORTS_PER_BROKER, Ordering::Relaxed);
    std::iter::repeat_with(next)
        .inspect(|port| assert!(PORTS.contains(port), "no port is free"))
        .filter(|port| is_simulated() || reserve(*port))
        .take(count)
        .collect()
}

/// Tries to reserve a port. Binding the UDP port with the same number serves as a lock against
/// other test programs.
fn reserve(port: u16) -> bool {
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let lock = UdpSocket::bind((Ipv4Addr::LOCALHOST, port));
    lock.map(std::mem::forget).is_ok() && (port - 2..=port + 1).all(is_free)
}

/// Returns a single free port; see [`free_ports`].
pub fn free_port() -> u16 {
    free_ports(1)[0]
}
