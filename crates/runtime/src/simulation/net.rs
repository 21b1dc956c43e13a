//! Wraps `turmoil` sockets as descriptors of a simulated process. TCP handshakes run as tasks of
//! the simulated host, so they continue while the process is paused.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, Sleep, sleep_until};
use turmoil::net::{TcpListener, TcpStream};

use super::process::{ProcessSocket, ProcessState};
use super::scheduler::{block_on, current_process};

/// When bandwidth is limited, one write accepts at most as many bytes as can be transmitted in this
/// many milliseconds.
const SEGMENT_MS: usize = 10;

#[derive(Debug)]
struct HandshakeTask(AbortHandle);

impl ProcessSocket for HandshakeTask {
    fn close(&self) {
        self.0.abort();
    }
}

impl Drop for HandshakeTask {
    fn drop(&mut self) {
        self.close();
    }
}

#[derive(Debug)]
pub(crate) struct SimulatedListener {
    address: SocketAddr,
    backlog: Mutex<mpsc::UnboundedReceiver<(SimulatedStream, SocketAddr)>>,
    _handshakes: Arc<HandshakeTask>,
}

impl SimulatedListener {
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        if address.is_ipv6() {
            return Err(ErrorKind::Unsupported.into());
        }
        let listener = block_on(TcpListener::bind(address))?;
        let address = listener.local_addr()?;
        let process = current_process();
        let (accepted, backlog) = mpsc::unbounded_channel();
        let handshakes = tokio::spawn(async move {
            while let Ok((stream, peer)) = listener.accept().await {
                process.backlog_len.fetch_add(1, Ordering::Relaxed);
                let _ = accepted.send((SimulatedStream::open(&process, stream), peer));
            }
        });
        Ok(Self {
            address,
            backlog: Mutex::new(backlog),
            _handshakes: current_process().open(HandshakeTask(handshakes.abort_handle())),
        })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    pub(crate) async fn accept(&self) -> io::Result<(SimulatedStream, SocketAddr)> {
        poll_fn(|cx| {
            // As in a real kernel, a connection that gets no descriptor stays in the backlog.
            let mut backlog = self.backlog.lock();
            if !backlog.is_empty() {
                current_process().require_free_descriptor()?;
            }

            let connection = ready!(backlog.poll_recv(cx)).ok_or(ErrorKind::NotConnected)?;
            current_process()
                .backlog_len
                .fetch_sub(1, Ordering::Relaxed);
            Poll::Ready(Ok(connection))
        })
        .await
    }
}

impl ProcessSocket for Mutex<Option<TcpStream>> {
    fn close(&self) {
        *self.lock() = None;
    }

    fn disconnect(&self, peer: IpAddr) {
        if let Some(stream) = &mut *self.lock()
            && stream.peer_addr().is_ok_and(|address| address.ip() == peer)
        {
            let _ = Pin::new(stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }
}

/// A simulated TCP stream. The connection is closed when the last clone of the stream is dropped.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedStream {
    socket: Arc<Mutex<Option<TcpStream>>>,
    process: Arc<ProcessState>,
    /// With limited bandwidth, a timer that runs until the last write has been transmitted.
    transmission: Arc<Mutex<Option<Pin<Box<Sleep>>>>>,
}

impl SimulatedStream {
    fn open(process: &Arc<ProcessState>, stream: TcpStream) -> Self {
        Self {
            socket: process.open(Mutex::new(Some(stream))),
            process: Arc::clone(process),
            transmission: Arc::default(),
        }
    }

    fn bandwidth(&self) -> Option<usize> {
        let peer = self.peer_addr().ok()?.ip();
        self.process.bandwidths.lock().get(&peer).copied()
    }

    pub(crate) async fn connect(target: SocketAddr) -> io::Result<Self> {
        let process = current_process();
        process.require_free_descriptor()?;
        if process.rejected_peers.lock().contains(&target.ip()) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        let target = *process.redirects.lock().get(&target).unwrap_or(&target);
        let handshake = tokio::spawn(async move {
            // Keep only the kind of the error, because turmoil's error text is just the address.
            let socket = TcpStream::connect(target)
                .await
                .map_err(|error| error.kind())?;
            Ok(Self::open(&process, socket))
        });
        let _handshake = current_process().open(HandshakeTask(handshake.abort_handle()));
        handshake.await?
    }

    fn socket(&self) -> io::Result<MappedMutexGuard<'_, TcpStream>> {
        MutexGuard::try_map(self.socket.lock(), Option::as_mut)
            .map_err(|_| ErrorKind::NotConnected.into())
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket()?.local_addr()
    }

    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket()?.peer_addr()
    }

    pub(crate) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.socket()?.poll_peek(cx, &mut ReadBuf::new(buffer))).await
    }

    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        if self.bandwidth().is_some() {
            return Err(ErrorKind::WouldBlock.into());
        }
        self.socket()?.try_write(bytes)
    }

    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.socket()?).poll_read(cx, buffer)
    }

    pub(crate) fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Some(bytes_per_ms) = self.bandwidth() else {
            return Pin::new(&mut *self.socket()?).poll_write(cx, bytes);
        };
        let mut transmission = self.transmission.lock();
        if let Some(last) = &mut *transmission {
            ready!(last.as_mut().poll(cx));
        }
        let segment = &bytes[..bytes.len().min(SEGMENT_MS * bytes_per_ms)];
        let written = ready!(Pin::new(&mut *self.socket()?).poll_write(cx, segment))?;
        let time = Duration::from_millis((written / bytes_per_ms) as u64);
        *transmission = Some(Box::pin(sleep_until(Instant::now() + time)));
        Poll::Ready(Ok(written))
    }

    pub(crate) fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
        self.poll_write(cx, &parts.concat())
    }

    pub(crate) fn poll_shutdown(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.socket()?).poll_shutdown(cx)
    }
}
