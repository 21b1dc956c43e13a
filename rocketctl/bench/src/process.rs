//! CPU time and memory of processes, from `/proc`.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};

/// User plus system CPU time of `pid` in seconds (resolution: one clock tick, 10 ms).
pub fn cpu_seconds(pid: u32) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid}"))?;
    parse_cpu_ticks(&text)
        .map(|ticks| ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
        .context("unreadable /proc stat line")
}

/// Sums the user and system time in a line of `/proc/<pid>/stat` (fields 14 and 15). The command
/// name in that line may contain spaces and parentheses, so only the text after the name is split
/// into fields.
fn parse_cpu_ticks(stat: &str) -> Option<u64> {
    let after_name = &stat[stat.rfind(')')? + 1..];
    let mut fields = after_name.split_ascii_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Returns the resident memory of the process `pid`, and the anonymous part of that memory. Both
/// are in bytes.
pub fn memory(pid: u32) -> Result<(u64, u64)> {
    let text = fs::read_to_string(format!("/proc/{pid}/status"))
        .with_context(|| format!("process {pid}"))?;
    let field = |name: &str| {
        text.lines()
            .find_map(|l| l.strip_prefix(name))
            .and_then(|v| v.trim().trim_end_matches(" kB").trim().parse::<u64>().ok())
            .map(|kib| kib * 1024)
    };
    Ok((
        field("VmRSS:").context("no VmRSS")?,
        field("RssAnon:").context("no RssAnon")?,
    ))
}

/// Finds the process that listens on `address`, or on the same port of the wildcard address.
/// Returns `None` if there is no such process, or if the current user may not inspect it.
pub fn listener_of(address: SocketAddr) -> Option<u32> {
    let mut inodes = Vec::new();
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        inodes.extend(
            fs::read_to_string(table)
                .unwrap_or_default()
                .lines()
                .skip(1)
                .filter_map(|line| listening_inode(line, address)),
        );
    }

    fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .find(|pid| owns_any_socket(*pid, &inodes))
}

/// Whether the process `pid` has an open socket whose inode is in `inodes`.
fn owns_any_socket(pid: u32, inodes: &[u64]) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    descriptors
        .flatten()
        .filter_map(|descriptor| socket_inode(&descriptor))
        .any(|inode| inodes.contains(&inode))
}

/// The inode of the socket that an entry of `/proc/<pid>/fd` links to, if it is a socket.
fn socket_inode(descriptor: &fs::DirEntry) -> Option<u64> {
    let target = fs::read_link(descriptor.path()).ok()?;
    target
        .to_str()?
        .strip_prefix("socket:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}

/// Parses a line of `/proc/net/tcp`. If the line describes a socket that listens (state 0A) on
/// `target`, returns that socket's inode. The kernel prints an IPv4 address as a number in the
/// machine's byte order.
fn listening_inode(line: &str, target: SocketAddr) -> Option<u64> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let (address, port) = fields.get(1)?.rsplit_once(':')?;
    let is_wildcard = address.bytes().all(|b| b == b'0');
    let is_same_address = match target.ip() {
        IpAddr::V4(ip) => u32::from_str_radix(address, 16) == Ok(u32::from_ne_bytes(ip.octets())),
        // IPv6 sockets are distinguished by the port only.
        IpAddr::V6(_) => address.len() == 32,
    };
    let listens_on_port =
        u16::from_str_radix(port, 16).ok()? == target.port() && *fields.get(3)? == "0A";
    if listens_on_port && (is_wildcard || is_same_address) {
        fields.get(9)?.parse().ok()
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_a_name_with_spaces_and_brackets() {
        let line = "42 (a (b) c) S 1 42 42 0 -1 4194560 5 0 0 0 17 25 0 0 20 0 9 0 100 1 1";
        assert_eq!(parse_cpu_ticks(line), Some(42));
        assert_eq!(parse_cpu_ticks("nonsense"), None);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_has_memory_and_a_listener() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let me = std::process::id();
        assert_eq!(listener_of(socket.local_addr().unwrap()), Some(me));
        let (all, anonymous) = memory(me).unwrap();
        assert!(all >= anonymous && anonymous > 0);
        assert!(cpu_seconds(me).unwrap() >= 0.0);
    }
}
