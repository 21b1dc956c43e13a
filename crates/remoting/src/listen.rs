//! Opens listening sockets for IPv4 and IPv6. Also lets a server release its default port when
//! another server on the same machine needs that port.
//!
//! `0.0.0.0` means every address of the machine, including IPv6, as for a Java server.
//!
//! Sometimes a server listens on a port that was not configured, but is only its default. If
//! another of our servers is explicitly configured to use that port, the first server releases the
//! port on request. See [`crate::http::serve_on_default_port`].

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

pub use runtime::net::{TcpListener, UnregisteredTcpListener};

/// How long to wait for another server to release its default port. That server handles the port on
/// a dedicated thread, so it normally responds immediately.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between attempts to bind a port that was released.
const REBIND_INTERVAL: Duration = Duration::from_millis(10);

/// The HTTP method of the request to release a port. The method is non-standard, so that no web
/// page can make a browser send the request.
pub(crate) const RELEASE: &str = "RELEASE";

/// Opens a non-blocking listening socket, and returns the socket and its address. If port 0 was
/// requested, the returned address has the port that the system chose.
///
/// If another of our servers occupies the port only because it is that server's default port, that
/// server is asked to release the port.
///
/// # Errors
///
/// If the address is in use or cannot be bound for another reason.
pub fn bind(address: SocketAddr) -> io::Result<(UnregisteredTcpListener, SocketAddr)> {
    match bind_if_free(address) {
        Err(error) if error.kind() == ErrorKind::AddrInUse && request_release(address) => {
            // The other server has closed its socket. But if that server is spawning a child
            // process right now, the child may briefly hold a copy of the socket. So retry for a
            // while.
            let deadline = runtime::time::now() + PORT_RELEASE_TIMEOUT;
            loop {
                match bind_if_free(address) {
                    Err(_) if runtime::time::now() < deadline => {
                        runtime::thread::sleep(REBIND_INTERVAL)
                    }
                    bound => return bound,
                }
            }
        }
        bound => bound,
    }
}

/// Like [`bind`], but does not ask another server to release the port.
pub(crate) fn bind_if_free(
    address: SocketAddr,
) -> io::Result<(UnregisteredTcpListener, SocketAddr)> {
    let port = address.port();

    // For a wildcard address, prefer a dual-stack socket, and fall back to IPv4.
    let listener = if address.ip().is_unspecified() {
        match UnregisteredTcpListener::bind((Ipv6Addr::UNSPECIFIED, port).into()) {
            Err(error) if !is_port_unavailable(&error) => {
                tracing::debug!(%error, "no IPv6 on this machine");
                UnregisteredTcpListener::bind((Ipv4Addr::UNSPECIFIED, port).into())
            }
            opened => opened,
        }
    } else {
        UnregisteredTcpListener::bind(address)
    }?;

    let port = listener.local_addr()?.port();
    Ok((listener, SocketAddr::new(address.ip(), port)))
}

/// Whether binding failed because of a problem with the port, and not because IPv6 is unavailable.
/// If the port is the problem, falling back to IPv4 would not help.
fn is_port_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AddrInUse | ErrorKind::PermissionDenied
    )
}

/// Converts an IPv4-mapped address (`::ffff:a.b.c.d`), as a dual-stack socket reports it, to plain
/// IPv4.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Asks the server at `address` to release its default port. Returns whether it did.
fn request_release(address: SocketAddr) -> bool {
    let send_request = |ip: IpAddr| -> io::Result<bool> {
        let server = SocketAddr::new(ip, address.port());
        let mut stream = TcpStream::connect_timeout(&server, PORT_RELEASE_TIMEOUT)?;
        stream.set_read_timeout(Some(PORT_RELEASE_TIMEOUT))?;
        write!(
            stream,
            "{RELEASE} / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
        )?;
        let mut status = [0; 12];
        stream.read_exact(&mut status)?;
        Ok(status == *b"HTTP/1.1 200")
    };

    if address.port() == 0 {
        return false;
    }
    let ip = match address.ip() {
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    send_request(ip).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_wildcard_address_is_dual_stack_and_ipv4_clients_keep_ipv4_addresses() {
        for every in ["0.0.0.0:0", "[::]:0"] {
            let (listener, address) = bind(every.parse().unwrap()).unwrap();
            let listener = listener.register().unwrap();
            assert_eq!(
                address.ip().to_string(),
                every[..every.len() - 2].trim_matches(['[', ']'])
            );
            let port = address.port();
            let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
            let (_, peer) = listener.accept().await.unwrap();
            assert_eq!(canonical(peer), client.local_addr().unwrap());
            // This needs a machine with IPv6.
            if std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
                let client = TcpStream::connect((Ipv6Addr::LOCALHOST, port)).unwrap();
                let (_, peer) = listener.accept().await.unwrap();
                assert_eq!(canonical(peer), client.local_addr().unwrap());
            }
        }
    }

    #[test]
    fn binding_a_port_in_use_fails() {
        let (_taken, address) = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let every = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
        for wanted in [address, every] {
            let error = bind_if_free(wanted).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::AddrInUse, "{wanted}");
        }
    }
}
