//! Versions 1 and 2 of the PROXY protocol. With this protocol, a load balancer sends a header with
//! the client's address before the client's first byte.
//!
//! Any connection may begin with such a header. But permissions can depend on the client's address,
//! so the address in the header is used only if the load balancer is trusted.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use ppp::{v1, v2};
use runtime::net::TcpStream;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::timeout;

use crate::listen::canonical;

/// Longest header of version 1, by the specification.
const MAX_V1_BYTES: usize = 107;
/// The length of the fixed part of a version 2 header. The last field of that part gives the length
/// of the rest of the header.
const V2_PREFIX_BYTES: usize = 16;
/// The longest variable part of a version 2 header. Load balancers add a few hundred bytes about
/// TLS or their endpoint.
const MAX_V2_REST_BYTES: usize = 4_096;
/// The maximum number of peeks at a connection that has so far sent only `P` or `PR`. It takes a
/// third byte to tell a version 1 header (`PROXY`) from the HTTP/2 preface (`PRI`).
const MAX_PEEKS: usize = 100;
/// The pause between two peeks at the first bytes of a connection.
const PEEK_INTERVAL: Duration = Duration::from_millis(20);
/// Once the first bytes of a PROXY header have arrived, the rest must arrive within this time. Load
/// balancers send the header in one piece.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The load balancers whose PROXY headers are trusted. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct TrustedProxies(Arc<[IpNet]>);

/// An entry in the list of trusted proxies that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("`{0}` is neither an IP address nor a network such as 10.0.0.0/8")]
pub struct InvalidProxyAddress(String);

impl FromStr for TrustedProxies {
    type Err = InvalidProxyAddress;

    fn from_str(list: &str) -> Result<Self, Self::Err> {
        let parse_network = |entry: &str| {
            let single_address = entry.parse::<IpAddr>().map(IpNet::from);
            single_address
                .or_else(|_| entry.parse())
                .map_err(|_| InvalidProxyAddress(entry.to_owned()))
        };
        let entries = list
            .split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty());
        entries
            .map(parse_network)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

impl TrustedProxies {
    /// Consumes the PROXY header of a new connection from `peer`, if there is one, and returns the
    /// client's address. That is the address in the header if `peer` is trusted, and otherwise
    /// `peer` itself.
    ///
    /// Returns `None` if the header is malformed or takes more than 5 s, or if the connection
    /// fails. There is no timeout for the first bytes.
    pub async fn client_address(
        &self,
        stream: &mut TcpStream,
        peer: SocketAddr,
    ) -> Option<SocketAddr> {
        let peer = canonical(peer);
        let is_trusted = self.0.iter().any(|network| network.contains(&peer.ip()));
        match read_header(stream).await {
            Ok(Some(client)) if is_trusted => Some(canonical(client)),
            Ok(_) => Some(peer),
            Err(error) => {
                tracing::debug!(%peer, %error, "cannot read the beginning of a connection");
                None
            }
        }
    }
}

/// Consumes the PROXY header, if there is one, and returns its source address. Returns `None` if
/// there is no header, or if the header has no address, as in a load balancer's health check.
async fn read_header(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut start = [0; 3];
    for _ in 0..MAX_PEEKS {
        let length = stream.peek(&mut start).await?;
        // Version 1 begins with `PROXY`, and version 2 with a carriage return. Neither can be
        // mistaken for a remoting frame: a frame begins with its length, and these bytes would be a
        // far too large length.
        match &start[..length] {
            b"PRO" => return timeout(HEADER_TIMEOUT, read_v1(stream)).await?,
            [b'\r', ..] => return timeout(HEADER_TIMEOUT, read_v2(stream)).await?,
            b"P" | b"PR" => tokio::time::sleep(PEEK_INTERVAL).await,
            _ => return Ok(None),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

/// Reads a version 1 (text) header and returns its source address, if it has one.
pub(crate) async fn read_v1(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<SocketAddr>> {
    let mut line = Vec::new();
    // Byte by byte, because what follows the line must stay in the socket.
    while !line.ends_with(b"\n") && line.len() < MAX_V1_BYTES {
        line.push(stream.read_u8().await?);
    }
    if !line.is_ascii() {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let header = v1::Header::try_from(&line[..]).map_err(io::Error::other)?;
    Ok(match header.addresses {
        v1::Addresses::Tcp4(addresses) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        v1::Addresses::Tcp6(addresses) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        v1::Addresses::Unknown => None,
    })
}

/// Reads a version 2 (binary) header and returns its source address, if it has one.
pub(crate) async fn read_v2(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<SocketAddr>> {
    let mut prefix = [0; V2_PREFIX_BYTES];
    stream.read_exact(&mut prefix).await?;
    let [.., high, low] = prefix;
    let rest_len = usize::from(u16::from_be_bytes([high, low]));
    if !prefix.starts_with(v2::PROTOCOL_PREFIX) || rest_len > MAX_V2_REST_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut bytes = prefix.to_vec();
    bytes.resize(V2_PREFIX_BYTES + rest_len, 0);
    stream.read_exact(&mut bytes[V2_PREFIX_BYTES..]).await?;

    let header = v2::Header::try_from(&bytes[..]).map_err(io::Error::other)?;
    Ok(match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => {
            Some((addresses.source_address, addresses.source_port).into())
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the client's address if the connection is accepted, and checks that the bytes after
    /// the header are not consumed.
    async fn client(trusted: &str, header: &[u8]) -> Option<String> {
        const REST: &[u8] = b"PRI * HTTP/2.0\r\n";
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut balancer = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let mut stream = TcpStream::from(stream);
        let bytes = [header, REST].concat();
        tokio::spawn(async move {
            for byte in bytes {
                let _ = balancer.write_u8(byte).await;
                tokio::task::yield_now().await;
            }
        });

        let trusted: TrustedProxies = trusted.parse().unwrap();
        let address = trusted.client_address(&mut stream, peer).await?;
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        assert_eq!(rest, REST);

        Some(if address == peer {
            "peer".to_owned()
        } else {
            address.to_string()
        })
    }

    #[tokio::test]
    async fn only_trusted_balancers_name_the_client() {
        let binary = |command: u8| {
            let rest = b"\x11\x00\x10\xC0\x00\x02\x07\x0A\x00\x00\x01\x00\x05\x00\x06\x04\x00\x01x";
            [b"\r\n\r\n\0\r\nQUIT\n", &[command][..], rest].concat()
        };
        for (header, expected) in [
            (&b""[..], Some("peer")),
            (
                b"PROXY TCP4 192.0.2.7 10.0.0.1 5 6\r\n",
                Some("192.0.2.7:5"),
            ),
            (b"PROXY TCP6 fd00::7 fd00::1 5 6\r\n", Some("[fd00::7]:5")),
            (b"PROXY UNKNOWN\r\n", Some("peer")),
            (&binary(0x21), Some("192.0.2.7:5")),
            (&binary(0x20), Some("peer")),
            (&binary(0x31), None),
            (b"PROXY TCP4 nobody\r\n", None),
            (b"PROXY UNKNOWN\r\xC3\xA9\n", None),
            (&b"PROXY ".repeat(20), None),
        ] {
            let found = client("10.0.0.1, 127.0.0.0/8", header).await;
            assert_eq!(found.as_deref(), expected, "{header:?}");
            let found = client("10.0.0.1", header).await;
            assert_eq!(found.as_deref(), expected.map(|_| "peer"), "{header:?}");
        }

        assert!("10.0.0.*".parse::<TrustedProxies>().is_err());
    }

    #[tokio::test]
    async fn an_incomplete_proxy_header_times_out() {
        for beginning in [&b"PROXY TCP4 "[..], b"\r\n\r\n"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let balancer = TcpStream::connect(listener.local_addr().unwrap());
            let mut balancer = balancer.await.unwrap();
            balancer.write_all(beginning).await.unwrap();
            let (stream, peer) = listener.accept().await.unwrap();
            stream.readable().await.unwrap();
            let mut stream = TcpStream::from(stream);
            let trusted = TrustedProxies::default();
            tokio::time::pause();
            let read = trusted.client_address(&mut stream, peer);
            assert_eq!(timeout(HEADER_TIMEOUT * 2, read).await, Ok(None));
            tokio::time::resume();
        }
    }
}
