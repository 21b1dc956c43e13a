//! Opens listening sockets for IPv4 and IPv6, and lets servers on one machine release default ports
//! to each other.
//!
//! `0.0.0.0` means every address of the machine, including IPv6, as for a Java server. If a port is
//! in use by one of our servers only because it is that server's default, a server that is
//! configured to use the port gets it, see [`crate::http::serve_on_default_port`].

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

pub use runtime::net::{TcpListener, UnregisteredTcpListener};

/// Limit for the response of a server that holds a default port. It has a thread only for this, so
/// it answers at once.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between attempts to bind a port that was released.
const REBIND_INTERVAL: Duration = Duration::from_millis(10);

/// The HTTP method of the request to release a port. No web page can make a browser send it.
pub(crate) const RELEASE: &str = "RELEASE";

/// Opens a non-blocking socket. Returns its address with the real port if port 0 was requested.
///
/// # Errors
///
/// If the address is in use or cannot be bound for another reason.
pub fn bind(address: SocketAddr) -> io::Result<(UnregisteredTcpListener, SocketAddr)> {
    match bind_if_free(address) {
        Err(error) if error.kind() == ErrorKind::AddrInUse && is_released(address) => {
            // A child process that the other server is just starting has a copy of its socket.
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

/// The same without asking another server to release the port.
pub(crate) fn bind_if_free(
    address: SocketAddr,
) -> io::Result<(UnregisteredTcpListener, SocketAddr)> {
    let port = address.port();
    let listener = if address.ip().is_unspecified() {
        match UnregisteredTcpListener::bind((Ipv6Addr::UNSPECIFIED, port).into()) {
            Err(error) if !is_refused(&error) => {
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

/// Errors that would also occur with IPv4 only.
fn is_refused(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::AddrInUse | ErrorKind::PermissionDenied
    )
}

/// Converts the address of an IPv4 client. A socket for both families reports it as
/// `::ffff:a.b.c.d`.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Whether another server held the port only by default and has released it.
fn is_released(address: SocketAddr) -> bool {
    let ask = |ip: IpAddr| -> io::Result<bool> {
        let at = SocketAddr::new(ip, address.port());
        let mut stream = TcpStream::connect_timeout(&at, PORT_RELEASE_TIMEOUT)?;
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
    ask(ip).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_address_means_both_families_and_ipv4_clients_keep_their_form() {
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
    fn a_port_that_somebody_uses_is_refused() {
        let (_taken, address) = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let every = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
        for wanted in [address, every] {
            let error = bind_if_free(wanted).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::AddrInUse, "{wanted}");
        }
    }
}
