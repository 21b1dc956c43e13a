//! Ports for servers that cannot listen on port 0.

use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ports that the system gives to outgoing connections, so that a restarted broker finds
/// its ports free. Above the first two blocks of `rocketctl up --single-address`, whose ports may
/// be unused now and needed later.
const PORTS: std::ops::Range<u32> = 22_000..32_000;
/// A broker needs its main port, the VIP channel port two below it, and the port above it.
const PORTS_PER_BROKER: u32 = 5;

/// Free ports whose neighbours are free, too. Each port is returned only once in this process.
pub fn free_ports(count: usize) -> Vec<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    // Other test processes begin at other ports.
    let first = std::process::id().wrapping_mul(7_919);
    let next = || {
        let turn = NEXT
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_mul(PORTS_PER_BROKER);
        let within = PORTS.end - PORTS.start - PORTS_PER_BROKER;
        (PORTS.start + first.wrapping_add(turn) % within) as u16 + 2
    };
    std::iter::repeat_with(next)
        .filter(|port| (port - 2..=port + 1).all(free))
        .take(count)
        .collect()
}

/// One of [`free_ports`].
pub fn free_port() -> u16 {
    free_ports(1)[0]
}
