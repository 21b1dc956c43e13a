//! TCP, as in `tokio::net`. All errors are those of the operating system.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use socket2::{Domain, SockRef, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, tcp};

#[cfg(feature = "simulation")]
use crate::simulation::net::{SimulatedListener, SimulatedStream};
#[cfg(feature = "simulation")]
use crate::simulation::scheduler::is_simulated;

/// Limit of connections that wait to be accepted.
const BACKLOG: i32 = 1024;

#[derive(Debug)]
enum Listener<T> {
    Native(T),
    #[cfg(feature = "simulation")]
    Simulated(SimulatedListener),
}

#[derive(Debug)]
enum Stream<T> {
    Native(T),
    #[cfg(feature = "simulation")]
    Simulated(SimulatedStream),
}

/// Makes the same call on the inner socket, whether that socket is native or simulated.
macro_rules! delegate {
    ($kind:ident, $value:expr, $socket:ident => $call:expr) => {
        match $value {
            $kind::Native($socket) => $call,
            #[cfg(feature = "simulation")]
            $kind::Simulated($socket) => $call,
        }
    };
}

/// A listening socket that is not registered with a runtime yet.
#[derive(Debug)]
pub struct UnregisteredTcpListener(Listener<std::net::TcpListener>);

impl UnregisteredTcpListener {
    /// Listens on this address. `[::]` includes IPv4.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if is_simulated() {
            return Ok(Self(Listener::Simulated(SimulatedListener::bind(address)?)));
        }

        let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // Let a restarted server bind the port although its old connections are still in TIME_WAIT.
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        Ok(Self(Listener::Native(socket.into())))
    }

    /// The address, with the real port if port 0 was requested.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        delegate!(Listener, &self.0, listener => listener.local_addr())
    }

    /// Registers the socket with the caller's runtime.
    pub fn register(self) -> io::Result<TcpListener> {
        Ok(TcpListener(match self.0 {
            Listener::Native(listener) => Listener::Native(listener.try_into()?),
            #[cfg(feature = "simulation")]
            Listener::Simulated(listener) => Listener::Simulated(listener),
        }))
    }
}

/// A listening socket.
#[derive(Debug)]
pub struct TcpListener(Listener<tokio::net::TcpListener>);

impl From<tokio::net::TcpListener> for TcpListener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self(Listener::Native(listener))
    }
}

impl TcpListener {
    /// The next connection and the address of its peer. Cancel safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        delegate!(Listener, &self.0, listener => {
            let (stream, peer) = listener.accept().await?;
            Ok((stream.into(), peer))
        })
    }

    /// The address, with the real port if port 0 was requested.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        delegate!(Listener, &self.0, listener => listener.local_addr())
    }
}

/// See [`TcpStream::limit_unsent_bytes`]. Bytes that are sent but not yet acknowledged do not
/// count, so this limit does not slow down a connection with a long round-trip time.
#[cfg(target_os = "linux")]
const MAX_UNSENT_KERNEL_BYTES: u32 = 64 << 10;

/// A connection.
#[derive(Debug)]
pub struct TcpStream(Stream<tokio::net::TcpStream>);

impl From<tokio::net::TcpStream> for TcpStream {
    fn from(stream: tokio::net::TcpStream) -> Self {
        Self(Stream::Native(stream))
    }
}

#[cfg(feature = "simulation")]
impl From<SimulatedStream> for TcpStream {
    fn from(stream: SimulatedStream) -> Self {
        Self(Stream::Simulated(stream))
    }
}

impl TcpStream {
    /// Connects to `target`.
    pub async fn connect(target: SocketAddr) -> io::Result<Self> {
        Self::connect_from(None, target).await
    }

    /// Connects to `target` from the local address `source`. If `source` belongs to a different
    /// address family than `target`, it is ignored.
    pub async fn connect_from(source: Option<IpAddr>, target: SocketAddr) -> io::Result<Self> {
        #[cfg(feature = "simulation")]
        if is_simulated() {
            return SimulatedStream::connect(target).await.map(Self::from);
        }

        let socket = match target {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if let Some(source) = source.filter(|source| source.is_ipv4() == target.is_ipv4()) {
            socket.bind(SocketAddr::new(source, 0))?;
        }
        socket.connect(target).await.map(Self::from)
    }

    /// The address of this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        delegate!(Stream, &self.0, stream => stream.local_addr())
    }

    /// The address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        delegate!(Stream, &self.0, stream => stream.peer_addr())
    }

    /// The socket's options. A simulated socket has none.
    pub fn options(&self) -> Option<SockRef<'_>> {
        match &self.0 {
            Stream::Native(stream) => Some(stream.into()),
            #[cfg(feature = "simulation")]
            Stream::Simulated(_) => None,
        }
    }

    /// Sets `TCP_NODELAY`.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.options()
            .map_or(Ok(()), |socket| socket.set_tcp_nodelay(nodelay))
    }

    /// Makes writes wait while the kernel holds more than `MAX_UNSENT_KERNEL_BYTES` that it has not
    /// sent yet (`TCP_NOTSENT_LOWAT`). Otherwise, a peer that does not read makes the kernel buffer
    /// several MiB, which count toward the memory limit of the container. Has no effect outside of
    /// Linux.
    pub fn limit_unsent_bytes(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Some(socket) = self.options() {
            socket.set_tcp_notsent_lowat(MAX_UNSENT_KERNEL_BYTES)?;
        }
        Ok(())
    }

    /// Waits for incoming bytes and copies them into `buffer` without consuming them, so that the
    /// next read returns them again.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        delegate!(Stream, &self.0, stream => stream.peek(buffer).await)
    }

    /// Splits the connection into halves with different owners.
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        let (read, write) = match self.0 {
            Stream::Native(stream) => {
                let (read, write) = stream.into_split();
                (Stream::Native(read), Stream::Native(write))
            }
            #[cfg(feature = "simulation")]
            Stream::Simulated(stream) => {
                (Stream::Simulated(stream.clone()), Stream::Simulated(stream))
            }
        };
        (OwnedReadHalf(read), OwnedWriteHalf(write))
    }
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        delegate!(Stream, &mut self.0, stream => Pin::new(stream).poll_read(cx, buffer))
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        delegate!(Stream, &mut self.0, stream => Pin::new(stream).poll_write(cx, bytes))
    }

    #[inline]
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(Stream, &mut self.0, stream => Pin::new(stream).poll_write_vectored(cx, parts))
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(Stream, &mut self.0, stream => Pin::new(stream).poll_shutdown(cx))
    }
}

/// The reading half of a connection.
#[derive(Debug)]
pub struct OwnedReadHalf(Stream<tcp::OwnedReadHalf>);

impl AsyncRead for OwnedReadHalf {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        delegate!(Stream, &mut self.0, half => Pin::new(half).poll_read(cx, buffer))
    }
}

/// The writing half of a connection, which threads can share.
#[derive(Debug)]
pub struct OwnedWriteHalf(Stream<tcp::OwnedWriteHalf>);

impl OwnedWriteHalf {
    /// Writes as many bytes as the socket accepts without blocking. Fails with `WouldBlock` if it
    /// accepts none.
    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        delegate!(Stream, &self.0, half => half.try_write(bytes))
    }

    /// Like [`AsyncWrite::poll_write`]. If several tasks call this, only the last one is woken.
    #[inline]
    pub fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &self.0 {
            Stream::Native(half) => loop {
                ready!(half.as_ref().poll_write_ready(cx))?;
                match half.try_write(bytes) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    written => return Poll::Ready(written),
                }
            },
            #[cfg(feature = "simulation")]
            Stream::Simulated(stream) => stream.poll_write(cx, bytes),
        }
    }
}

/// Resolves `host` with the system's resolver. The simulated network has no host names, so in a
/// simulation `host` must be an IP address to yield a result.
pub async fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        let literal = host.parse().map(|ip| SocketAddr::new(ip, port));
        return Ok(literal.into_iter().collect());
    }
    Ok(tokio::net::lookup_host((host, port)).await?.collect())
}
