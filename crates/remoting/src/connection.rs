//! A connection: the task that owns the socket, and the handle that other threads use.
//!
//! The task reads into a reused buffer, passes every complete frame of a read to the service, and
//! writes all responses with one call. If the peer sends more requests than the task can handle in
//! one time slice, the task lets other connections run before it continues. An expensive
//! frame waits for a long turn on the event loop; see [`TimeShareCell::try_long_turn`].
//!
//! Other threads can also send frames. If the task is asleep and has no unsent output, the sending
//! thread writes its frame directly to the socket. Otherwise the frame goes into the outbox, a
//! queue that the task empties. The frame also goes there if the socket accepts only a part of it.
//! Adding a frame to the outbox wakes the task.
//!
//! Input and output are charged to the process's [`memory::MemoryBudget`]. The task stops reading
//! while it waits for memory for a long frame. It also stops reading while the peer leaves too much
//! output unread, unless the connection forwards requests to another server. If a connection holds
//! memory that other connections are waiting for, it is closed when its peer makes no progress. A
//! connection uses only its user's share of the budget; see [`Connection::memory`].

mod input;
mod output;
mod service;
mod time_slice;

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use memory::{ConnectionLimit, MemoryBudget, MemoryPool, SMALL_BYTES, SlowPeerDetector};
use protocol::command::{OwnedCorrelationFields, RequestCorrelationFields};
use protocol::frame::{MAX_BODY, split_frame};
use protocol::namespace::Namespace;
use protocol::{
    DecodeError, RemotingCommand, RemotingHeaderCache, RemotingHeaderView, SerializeType,
};
use runtime::event_loop::{self, TimeShare, TimeShareCell};
use runtime::net::TcpStream;
use runtime::net::{OwnedReadHalf, OwnedWriteHalf};
use runtime::sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::io::poll_read_buf;
use tokio_util::sync::CancellationToken;

use self::input::ConnectionReadBuffer;
use self::output::ConnectionWriteQueue;
pub use self::service::{RemotingService, ServerConfig};
use self::time_slice::{LONG_TURN_BYTES, TimeSlice, is_expensive_body};
use crate::log_throttle::LogThrottle;
use crate::signature::Credentials;
use crate::tls::{self, MaybeTlsStream};

/// A buffer with a larger capacity than this is freed as soon as it is empty.
const MAX_RETAINED_BUFFER: usize = 1024 * 1024;

/// How often a connection frees its empty buffers and checks that its peer makes progress. The
/// connection does so only while it holds memory from the memory budget.
const MEMORY_REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The largest length field that plausibly comes from a remoting peer. If a peer speaks a text
/// protocol instead, its first four bytes usually decode to a larger value.
const MAX_PLAUSIBLE_FRAME: usize = 1 << 30;

/// The maximum total size of one user's requests that have been relayed to a connection and are
/// still unanswered. A single larger request is allowed if the user has no other such request.
const MAX_RELAYED_BYTES: usize = 1024 * 1024;

/// A relayed request counts as at least this size, which limits the number of small requests.
const MIN_RELAYED_BYTES: usize = 4 * 1024;

/// Limits the memory that short relayed responses can take, since they are read without waiting for
/// memory. While a connection's [output is overdrawn](Connection::is_output_overdrawn), the sizes
/// of these responses are added up, and the connection is closed if the sum exceeds this limit. A
/// peer that is only busy reading a long response does not reach the limit.
const MAX_OVERDRAFT_BYTES: usize = 64 * 1024;

/// The maximum total size of the [notices](Connection::notify) that wait for one congested
/// connection. That is enough for the rebalance notices of about 200 consumer groups.
const MAX_POSTPONED_NOTICE_BYTES: usize = 32 * 1024;

/// A marker value for `Connection::request_deferral_us`. It means that the service is handling a
/// request that was deferred earlier.
const RESUMED: u64 = u64::MAX;

/// Why a call to [`Connection::invoke`] got no response.
#[derive(Debug, thiserror::Error)]
pub enum InvokeError {
    /// No connection to this address could be opened.
    #[error("no connection to {0}: {1}")]
    Connect(String, std::io::Error),
    /// The connection to this address closed; the request may have been processed.
    #[error("connection to {0} closed before the answer came")]
    Closed(String),
    /// This address did not respond in time; the request may still be processed.
    #[error("{0} did not answer within {1:?}")]
    Timeout(String, Duration),
    /// The request does not fit into a frame. The fields are the peer's address and the length of
    /// the request body in bytes.
    #[error(
        "the request to {0} has {1} bytes, but a frame can have only {MAX_BODY}: send it in several requests"
    )]
    TooLong(String, usize),
}

/// The output that other threads have queued for the connection's task.
struct ConnectionOutbox {
    frames: ConnectionWriteQueue,
    /// The number of unsent bytes in the write queue of the connection's task, as the task last
    /// reported it. These bytes count toward the outbox limits.
    write_queue_unsent_bytes: usize,
    /// The waker of the connection's task. It is `Some` only while the task is asleep and has not
    /// been woken yet.
    waker: Option<Waker>,
    /// The writing half of the socket, which other threads can write to directly. `None` if the
    /// socket is not shared with other threads, or if the connection has ended.
    socket: Option<Arc<OwnedWriteHalf>>,
    /// Whether the first frame in `frames` is partly sent. If so, the rest of that frame must be
    /// sent before anything else.
    is_first_frame_partly_sent: bool,
    /// Whether another thread has written to the socket since the connection's task last checked.
    was_written_by_other_thread: bool,
    /// Whether a caller waits for [`Connection::outbox_drained`].
    has_drain_waiter: bool,
    /// The frames of the [notices](Connection::notify) that wait until the connection is no longer
    /// congested.
    postponed_notices: BTreeSet<Box<[u8]>>,
    /// The total size of `postponed_notices`.
    postponed_notice_bytes: usize,
}

impl ConnectionOutbox {
    fn new(pool: &MemoryPool) -> Self {
        Self {
            frames: ConnectionWriteQueue::new(pool),
            write_queue_unsent_bytes: 0,
            waker: None,
            socket: None,
            is_first_frame_partly_sent: false,
            was_written_by_other_thread: false,
            has_drain_waiter: false,
            postponed_notices: BTreeSet::new(),
            postponed_notice_bytes: 0,
        }
    }

    /// Keeps the frame of a notice for later, unless an equal frame is waiting or there is no room.
    fn postpone_notice(&mut self, frame: &[u8]) {
        let total_bytes = self.postponed_notice_bytes + frame.len();
        if total_bytes <= MAX_POSTPONED_NOTICE_BYTES && self.postponed_notices.insert(frame.into())
        {
            self.postponed_notice_bytes = total_bytes;
        }
    }

    /// Adds the postponed notices to `frames`.
    #[cold]
    fn queue_postponed_notices(&mut self) {
        for frame in std::mem::take(&mut self.postponed_notices) {
            self.frames.tail.extend_from_slice(&frame);
        }
        self.frames.update_charge();
        self.postponed_notice_bytes = 0;
    }

    /// Writes as much of `frames` as the socket accepts without blocking, and returns the number of
    /// bytes written. To avoid interleaving frames, this method writes only if the connection's
    /// task is asleep and all earlier output has been sent.
    fn send_now(&mut self, frames: &[u8]) -> usize {
        if self.waker.is_none() || self.write_queue_unsent_bytes > 0 || !self.frames.is_empty() {
            return 0;
        }
        // A write error is ignored here, because the connection's task will get the same error and
        // handle it.
        let sent = match &self.socket {
            Some(socket) => socket.try_write(frames).unwrap_or(0),
            None => 0,
        };
        self.was_written_by_other_thread |= sent > 0;
        self.is_first_frame_partly_sent = sent > 0 && sent < frames.len();
        sent
    }

    /// Returns whether other threads have used the connection, which restarts the idle timeout.
    /// That is the case if one of them has written to the socket since the last call. It is also
    /// the case if the outbox has frames and no earlier output waits in the task's write queue.
    fn take_activity(&mut self) -> bool {
        std::mem::take(&mut self.was_written_by_other_thread)
            || self.write_queue_unsent_bytes == 0 && !self.frames.is_empty()
    }
}

/// State that all connections of a server or client share.
#[derive(Debug, Default)]
pub(crate) struct SharedConnectionState {
    /// Whether the connections must close. The flag is set before the `stop` token is cancelled. A
    /// woken task checks the flag, which is cheaper than checking the token.
    stopping: AtomicBool,
    stop: CancellationToken,
    /// Throttles the log lines about oversized frames.
    oversized_frame_log_throttle: Mutex<LogThrottle>,
    /// Limits log lines about refused connections.
    refusal_log_throttle: Mutex<LogThrottle>,
}

impl SharedConnectionState {
    /// Waits for [`SharedConnectionState::stop`].
    pub(crate) async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    pub(crate) fn log_refusal(&self, peer: SocketAddr, limit: ConnectionLimit) {
        let reason = limit.to_string();
        let mut throttle = self.refusal_log_throttle.lock();
        if throttle.record_failure(Instant::now(), &reason) {
            tracing::warn!(%peer, "refused a connection: {reason}");
        }
    }

    /// Closes all connections, including those that are opened later.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.stop.cancel();
    }
}

/// The two halves of a TCP socket. The writing half is shared with the connection's handle.
pub(crate) struct TcpSocketHalves {
    read: OwnedReadHalf,
    write: Arc<OwnedWriteHalf>,
}

impl TcpSocketHalves {
    pub(crate) fn new(stream: TcpStream, connection: &Connection) -> Self {
        let (read, write) = stream.into_split();
        let write = Arc::new(write);
        connection.outbox.lock().socket = Some(Arc::clone(&write));
        Self { read, write }
    }
}

impl AsyncRead for TcpSocketHalves {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.read).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TcpSocketHalves {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.write.poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The handle of a connection. Frames are sent in the order in which they are passed to the handle.
/// Frames that are passed after the connection has closed are dropped.
pub struct Connection {
    id: u64,
    peer: SocketAddr,
    local: SocketAddr,
    outbox_backpressure_bytes: usize,
    outbox_hard_limit_bytes: usize,
    whole_memory: MemoryBudget,
    /// The share of the memory budget that belongs to the peer's IP address. `None` if peers need
    /// not authenticate.
    address_memory: Option<Arc<MemoryBudget>>,
    /// See [`Connection::set_user_memory`].
    user_memory: OnceLock<Arc<MemoryBudget>>,
    /// See [`Connection::set_time_share_cell`].
    time_share: OnceLock<TimeShareCell>,
    /// The lock that lets only one large response be queued at a time; see
    /// [`Connection::response_turn`].
    large_response_lock: Arc<tokio::sync::Mutex<()>>,
    /// A semaphore for each user who is relaying requests. It tracks how much of
    /// [`MAX_RELAYED_BYTES`] that user has left.
    relay_windows: Mutex<Vec<(Box<str>, Weak<Semaphore>)>>,
    /// Notified when the connection is no longer congested, or has closed.
    outbox_drained: Notify,
    shared: Arc<SharedConnectionState>,
    open: AtomicBool,
    outbox: Mutex<ConnectionOutbox>,
    in_flight_request_bytes: AtomicUsize,
    /// The bytes that count toward [`MAX_OVERDRAFT_BYTES`].
    overdraft_bytes: AtomicUsize,
    /// The deferral state of the request that the service is handling. Only the connection's task
    /// uses this field. The value is one of:
    /// - 0, if the request is not deferred;
    /// - the delay in microseconds, if the service has just called [`Connection::defer_request`];
    /// - [`RESUMED`], if the request was deferred earlier and is now being handled again.
    request_deferral_us: AtomicU64,
    /// The signal from the last call of [`Connection::defer_request_until`].
    resume_signal: Mutex<Option<oneshot::Receiver<()>>>,
    next_opaque: AtomicI32,
    pending_responses: Mutex<HashMap<i32, oneshot::Sender<RemotingCommand>>>,
    /// The credentials that sign the requests sent on this connection.
    credentials: Option<Arc<Credentials>>,
    has_peer_certificate: AtomicBool,
    is_peer_identified: AtomicBool,
    namespace: OnceLock<Namespace>,
    /// See [`Connection::restrict_first_request`].
    first_request_filter: OnceLock<FirstRequestFilter>,
}

/// The condition under which a connection may use a slot that is reserved for other servers.
#[derive(Clone, Copy)]
pub(crate) struct FirstRequestFilter {
    /// Whether the connection may begin with a request that has this code.
    pub(crate) is_admitted: fn(i32) -> bool,
    /// The limit that kept the connection from getting an ordinary slot.
    pub(crate) limit: ConnectionLimit,
}

/// The right to queue the next large response of a connection. Drop it once the response is queued.
#[must_use]
pub struct LargeResponsePermit {
    _guard: OwnedMutexGuard<()>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("id", &self.id)
            .field("peer", &self.peer)
            .field("open", &self.is_open())
            .finish_non_exhaustive()
    }
}

impl Connection {
    /// Creates the state of an open connection between the addresses `local` and `peer`.
    pub(crate) fn new(
        peer: SocketAddr,
        local: SocketAddr,
        config: &ServerConfig,
        shared: Arc<SharedConnectionState>,
        credentials: Option<Arc<Credentials>>,
    ) -> Arc<Self> {
        let address_memory = config
            .requires_authentication
            .then(|| config.memory.for_address(peer.ip()));

        Arc::new(Self {
            id: Self::next_id(),
            peer,
            local,
            outbox_backpressure_bytes: config.outbox_backpressure_bytes,
            outbox_hard_limit_bytes: config.outbox_hard_limit_bytes,
            whole_memory: config.memory.clone(),
            address_memory,
            user_memory: OnceLock::new(),
            time_share: OnceLock::new(),
            large_response_lock: Arc::default(),
            relay_windows: Mutex::default(),
            outbox_drained: Notify::new(),
            shared,
            open: AtomicBool::new(true),
            outbox: Mutex::new(ConnectionOutbox::new(&config.memory.responses)),
            in_flight_request_bytes: AtomicUsize::new(0),
            overdraft_bytes: AtomicUsize::new(0),
            request_deferral_us: AtomicU64::new(0),
            resume_signal: Mutex::default(),
            next_opaque: AtomicI32::new(0),
            pending_responses: Mutex::default(),
            credentials,
            has_peer_certificate: AtomicBool::new(false),
            is_peer_identified: AtomicBool::new(false),
            namespace: OnceLock::new(),
            first_request_filter: OnceLock::new(),
        })
    }

    /// Allocates an id for a connection, or for another kind of client channel that is kept in the
    /// same tables as connections.
    pub fn next_id() -> u64 {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        NEXT_ID.fetch_add(1, Ordering::Relaxed)
    }

    /// Sets a filter for the first request of the connection. If `filter` rejects the code of that
    /// request, the connection is closed.
    pub(crate) fn restrict_first_request(&self, filter: FirstRequestFilter) {
        self.first_request_filter.get_or_init(|| filter);
    }

    /// Whether the connection occupies one of the few slots that are reserved for other servers.
    pub fn uses_reserved_slot(&self) -> bool {
        self.first_request_filter.get().is_some()
    }

    pub(crate) fn set_peer_certified(&self, certified: bool) {
        self.has_peer_certificate
            .store(certified, Ordering::Relaxed);
        if certified {
            self.set_identified();
        }
    }

    /// Records that the peer has authenticated. From now on, the connection is not closed to make
    /// room for a new connection. The peer's requests also no longer share a memory pool with the
    /// requests of unauthenticated peers.
    #[inline]
    pub fn set_identified(&self) {
        if !self.is_identified() {
            self.is_peer_identified.store(true, Ordering::Relaxed);
            self.update_time_share();
        }
    }

    /// Sets the cell that tells the event loop to which time share the connection's task is
    /// charged. The connection updates the cell when its peer authenticates.
    pub(crate) fn set_time_share_cell(&self, cell: TimeShareCell) {
        self.time_share.get_or_init(|| cell);
    }

    /// Charges the time that the connection's task runs to the peer's user from now on. If the
    /// authenticated peer has no user's share (another server, for example), the task's time is no
    /// longer limited.
    #[cold]
    fn update_time_share(&self) {
        if let Some(cell) = self.time_share.get() {
            let user_memory = self.user_memory.get();
            cell.set(user_memory.map_or(TimeShare::UNLIMITED, |memory| memory.time_share));
        }
    }

    /// Whether the connection's task may handle an expensive frame now. If not, it must yield first.
    #[cold]
    fn try_long_turn(&self) -> bool {
        let cell = self.time_share.get();
        cell.is_none_or(TimeShareCell::try_long_turn)
    }

    /// Waits until [`Self::try_long_turn`] succeeds.
    async fn long_turn(&self) {
        if let Some(cell) = self.time_share.get() {
            cell.long_turn().await;
        }
    }

    /// Whether the connection is safe from being closed to make room for a new connection.
    #[inline]
    pub fn is_identified(&self) -> bool {
        self.is_peer_identified.load(Ordering::Relaxed)
    }

    /// Charges the connection's memory, and its time on the event loop, to a user's share from now
    /// on. Only the first call takes effect.
    #[inline]
    pub fn set_user_memory(&self, memory: &Arc<MemoryBudget>) {
        if self.user_memory.get().is_none() {
            self.user_memory.get_or_init(|| Arc::clone(memory));
            self.update_time_share();
        }
    }

    /// Returns the budget to which the connection's memory is charged.
    ///
    /// If peers must authenticate, a connection starts with the share of its IP address, and moves
    /// to the share of its user after authentication. The whole budget is used if peers need not
    /// authenticate, or if the peer is identified but has no share, like another server.
    #[inline]
    pub fn memory(&self) -> &MemoryBudget {
        match &self.address_memory {
            None => &self.whole_memory,
            Some(address_memory) => match self.user_memory.get() {
                Some(user_memory) => user_memory,
                None if self.is_identified() => &self.whole_memory,
                None => address_memory,
            },
        }
    }

    /// The pool for the frames that the peer sends.
    #[inline]
    fn request_pool(&self) -> &MemoryPool {
        let is_admitted = self.address_memory.is_none()
            || self.is_identified()
            || self.user_memory.get().is_some();
        if is_admitted {
            &self.memory().requests
        } else {
            &self.memory().pre_admission_requests
        }
    }

    /// Sets the peer's namespace. The namespace is stripped from topic and group names in the
    /// requests that are sent to the peer. Only the first call takes effect.
    pub fn set_namespace(&self, namespace: &Namespace) {
        self.namespace.get_or_init(|| namespace.clone());
    }

    /// Whether the peer has presented a verified TLS certificate that is valid for a server. See
    /// [`crate::tls::MaybeTlsStream::is_certified`].
    pub fn is_certified(&self) -> bool {
        self.has_peer_certificate.load(Ordering::Relaxed)
    }

    /// A handle without a socket, for tests of request handlers. Sent frames stay in the outbox.
    pub fn detached(peer: SocketAddr, local: SocketAddr) -> Arc<Self> {
        Self::new(peer, local, &ServerConfig::default(), Arc::default(), None)
    }

    /// Takes the frames that were sent through a [`Connection::detached`] handle.
    pub fn take_sent(&self) -> BytesMut {
        self.outbox.lock().frames.take()
    }

    /// Wakes `waker` when the next frame is sent through a [`Connection::detached`] handle.
    pub fn wake_when_sent(&self, waker: &Waker) {
        self.outbox.lock().waker = Some(waker.clone());
    }

    /// The id of the connection, which is unique in this process and never reused.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The socket address of the other end.
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// The socket address of this end.
    pub fn local(&self) -> SocketAddr {
        self.local
    }

    /// False once the connection has been closed.
    pub fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// The total size of this connection's requests that are still waiting for their responses, as
    /// reported through [`Connection::begin_waiting`].
    pub fn in_flight(&self) -> usize {
        self.in_flight_request_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that are waiting to be sent to the peer.
    pub fn unsent_bytes(&self) -> usize {
        let outbox = self.outbox.lock();
        outbox.frames.len() + outbox.write_queue_unsent_bytes
    }

    /// Whether `unsent` bytes of pending output are enough to require backpressure. Under
    /// backpressure, the peer must read some output before more is produced.
    #[inline]
    fn needs_backpressure(&self, unsent: usize) -> bool {
        unsent > SMALL_BYTES
            && (unsent > self.outbox_backpressure_bytes
                || self.memory().responses.is_under_pressure())
    }

    /// Whether so much output is unsent that no more should be queued until the peer has read some
    /// of it.
    pub fn is_congested(&self) -> bool {
        self.needs_backpressure(self.unsent_bytes())
    }

    /// Whether the connection is [congested](Self::is_congested), and its pool for responses is
    /// also far beyond its limit. In that state, even short frames must be limited.
    pub fn is_output_overdrawn(&self) -> bool {
        self.memory().responses.is_overdrawn() && self.is_congested()
    }

    /// Like [`Connection::response_turn`], but returns `None` instead of waiting.
    pub fn try_response_turn(&self) -> Option<LargeResponsePermit> {
        let _guard = Arc::clone(&self.large_response_lock)
            .try_lock_owned()
            .ok()?;
        (!self.is_congested()).then_some(LargeResponsePermit { _guard })
    }

    /// Waits until the caller may queue a large response. The wait ends when earlier large
    /// responses are queued and the connection is not congested. Waiting limits one peer to a small
    /// part of the memory budget. Returns `None` if the connection closes.
    pub async fn response_turn(&self) -> Option<LargeResponsePermit> {
        let _guard = Arc::clone(&self.large_response_lock).lock_owned().await;
        while self.is_open() {
            {
                let mut outbox = self.outbox.lock();
                outbox.has_drain_waiter =
                    self.needs_backpressure(outbox.frames.len() + outbox.write_queue_unsent_bytes);
                if !outbox.has_drain_waiter {
                    return Some(LargeResponsePermit { _guard });
                }
            }
            self.outbox_drained.notified().await;
        }
        None
    }

    /// Adds `bytes` to [`Connection::in_flight`]. Call this with the size of a request that cannot
    /// be answered right away.
    pub fn begin_waiting(&self, bytes: usize) {
        self.in_flight_request_bytes
            .fetch_add(bytes, Ordering::Relaxed);
    }

    /// Subtracts `bytes` from [`Connection::in_flight`]. This undoes a call of
    /// [`Connection::begin_waiting`].
    pub fn end_waiting(&self, bytes: usize) {
        self.in_flight_request_bytes
            .fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Defers the current request, so that the service gets it again after `delay`. A service calls
    /// this in [`RemotingService::request`] instead of responding.
    ///
    /// During the delay, the connection reads nothing, so later requests keep their order and the
    /// peer is slowed down. Output is still written.
    pub fn defer_request(&self, delay: Duration) {
        let delay_us = delay.as_micros().clamp(1, u128::from(RESUMED - 1));
        self.request_deferral_us
            .store(delay_us as u64, Ordering::Relaxed);
        *self.resume_signal.lock() = None;
    }

    /// Like [`Connection::defer_request`], but the delay ends early when the sender of `signal`
    /// sends or is dropped.
    pub fn defer_request_until(&self, signal: oneshot::Receiver<()>, max_delay: Duration) {
        self.defer_request(max_delay);
        *self.resume_signal.lock() = Some(signal);
    }

    /// Takes the signal that [`Connection::defer_request_until`] has set.
    pub fn take_resume_signal(&self) -> Option<oneshot::Receiver<()>> {
        self.resume_signal.lock().take()
    }

    /// Whether the request that the service is handling was deferred earlier.
    pub fn is_resumed(&self) -> bool {
        self.request_deferral_us.load(Ordering::Relaxed) == RESUMED
    }

    /// Clears the deferral that [`Connection::defer_request`] has set, and returns its delay. A
    /// service calls this if it retries the request itself.
    #[inline]
    pub fn take_deferral(&self) -> Option<Duration> {
        let delay_us = self.request_deferral_us.load(Ordering::Relaxed);
        if delay_us == 0 {
            return None;
        }
        self.request_deferral_us.store(0, Ordering::Relaxed);
        (delay_us != RESUMED).then(|| Duration::from_micros(delay_us))
    }

    /// Closes the connection. Output in the outbox may be lost.
    pub fn close(&self) {
        self.open.store(false, Ordering::Release);
        let waker = self.outbox.lock().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Sends or queues a frame. Returns false if the connection is closed. Responses to oneway
    /// requests are dropped.
    pub fn send(&self, command: &RemotingCommand) -> bool {
        if command.is_oneway_response() {
            return self.is_open();
        }
        let mut frame = BytesMut::new();
        command.encode(&mut frame);
        self.send_encoded(&frame)
    }

    /// Sends or queues frames that are already encoded with their length fields.
    pub fn send_encoded(&self, frames: &[u8]) -> bool {
        if !self.is_open() {
            return false;
        }
        let mut outbox = self.outbox.lock();
        let sent = outbox.send_now(frames);
        let rest = &frames[sent..];
        if rest.is_empty() {
            return true;
        }
        outbox.frames.tail.extend_from_slice(rest);
        outbox.frames.update_charge();
        self.wake_task(outbox)
    }

    /// Queues a frame without copying its body, which must already be charged to the memory budget
    /// (see [`memory::MemoryReservation::attach`]). `head` is the part of the frame before the
    /// body.
    pub fn send_with_body(&self, head: &[u8], body: Bytes) -> bool {
        let mut outbox = self.outbox.lock();
        if !self.is_open() {
            return false;
        }
        outbox.frames.tail.extend_from_slice(head);
        outbox.frames.push(body);
        self.wake_task(outbox)
    }

    /// Like [`Connection::send`], but forwards a response that was received on another connection.
    /// That other connection must have a [`ServerConfig::forwarded_response_pool`].
    ///
    /// A long response body is queued without being copied, because its memory was reserved from
    /// that pool when the body was read.
    ///
    /// Short responses have no such reservation, so they could pile up without limit. This
    /// connection is therefore closed if too many of them arrive while its [output is
    /// overdrawn](Self::is_output_overdrawn).
    pub fn relay(&self, response: RemotingCommand) -> bool {
        if response.body.len() <= SMALL_BYTES
            || response.is_oneway_response()
            || response.is_too_long()
        {
            self.count_overdraft(response.payload_bytes());
            return self.send(&response);
        }
        let mut head = BytesMut::new();
        response.encode_head(&mut head);
        self.send_with_body(&head, response.body)
    }

    /// Counts a short relayed response toward [`MAX_OVERDRAFT_BYTES`], and closes the connection if
    /// that limit is exceeded. The count is reset if the output is not overdrawn.
    fn count_overdraft(&self, bytes: usize) {
        if !self.is_output_overdrawn() {
            self.overdraft_bytes.store(0, Ordering::Relaxed);
            return;
        }

        let earlier_bytes = self.overdraft_bytes.fetch_add(bytes, Ordering::Relaxed);
        if earlier_bytes + bytes > MAX_OVERDRAFT_BYTES && self.is_open() {
            self.memory().responses.count_eviction();
            self.close();
        }
    }

    /// Wakes the connection's task after frames were queued. If the outbox exceeds its hard limit,
    /// closes the connection and returns false.
    fn wake_task(&self, mut outbox: runtime::sync::MutexGuard<'_, ConnectionOutbox>) -> bool {
        let waker = outbox.waker.take();
        let is_overfull =
            outbox.frames.len() + outbox.write_queue_unsent_bytes > self.outbox_hard_limit_bytes;
        // If the connection is closed, its task may never empty the outbox again. Drop the frames
        // here, because otherwise their memory would stay allocated.
        if is_overfull || !self.is_open() {
            outbox.frames.clear();
        }
        drop(outbox);

        if is_overfull {
            tracing::debug!(peer = %self.peer, "closed a connection whose peer does not read its answers");
            self.open.store(false, Ordering::Release);
        }
        if let Some(waker) = waker {
            waker.wake();
        }
        !is_overfull
    }

    /// Sends a *notice*: a short oneway request that says nothing new if it is repeated, and whose
    /// content the peer also learns by polling.
    ///
    /// While the connection is [congested](Self::is_congested), notices are postponed, and equal
    /// ones are merged. Notices beyond `MAX_POSTPONED_NOTICE_BYTES` are dropped. So the events
    /// that cause notices cannot make the output of a slow peer grow.
    pub fn notify(&self, command: RemotingCommand) {
        let mut command = command.oneway();
        self.prepare_request(&mut command);
        // No response refers to the id, and without it equal notices have equal frames.
        command.opaque = 0;
        let frame = command.to_frame();

        let mut outbox = self.outbox.lock();
        if self.needs_backpressure(outbox.frames.len() + outbox.write_queue_unsent_bytes) {
            outbox.postpone_notice(&frame);
        } else {
            drop(outbox);
            self.send_encoded(&frame);
        }
    }

    /// Sends a oneway request, to which the peer does not respond. The request is queued even if
    /// there is no memory for it, so the caller must limit the unsent output. See also
    /// [`Connection::notify`].
    pub fn oneway(&self, command: RemotingCommand) -> bool {
        let mut command = command.oneway();
        self.prepare_request(&mut command);
        self.send(&command)
    }

    /// Sends a request and waits for its response. The connection assigns the request's `opaque`
    /// id.
    ///
    /// # Errors
    ///
    /// If no response arrives; see [`InvokeError`]. A response with an error code is `Ok`.
    pub async fn invoke(
        &self,
        mut command: RemotingCommand,
        timeout: Duration,
    ) -> Result<RemotingCommand, InvokeError> {
        let pending_response = self.register_pending(&mut command)?;
        if !self.send(&command) {
            return Err(InvokeError::Closed(self.peer.to_string()));
        }
        drop(command);
        pending_response.response(timeout).await
    }

    /// Like [`Connection::invoke`], for a request that is sent on behalf of another client. The
    /// request first waits until the peer has read its earlier output, and until the memory budget
    /// has room. So the other client can neither overfill the outbox nor overdraw the budget.
    ///
    /// `sender` is the other client's user, if known. With a sender, the request also waits while
    /// that user has too many unanswered requests on this connection. One user's backlog therefore
    /// stays outside the outbox, where it delays neither responses to the peer nor other users'
    /// requests.
    ///
    /// # Errors
    ///
    /// The same as those of [`Connection::invoke`]. `timeout` includes the wait.
    pub async fn invoke_with_backpressure(
        &self,
        sender: Option<&str>,
        mut command: RemotingCommand,
        timeout: Duration,
    ) -> Result<RemotingCommand, InvokeError> {
        let deadline = Instant::now() + timeout;
        let bytes = command.payload_bytes();

        // Wait until the sender has few enough unanswered requests. The permit is held until the
        // response arrives.
        let wait_for_window = self.relay_permit(sender, bytes);
        let Ok(_relay_permit) = tokio::time::timeout_at(deadline, wait_for_window).await else {
            return Err(InvokeError::Timeout(self.peer.to_string(), timeout));
        };

        // Wait for the turn to queue output, and for memory. A small request skips this wait unless
        // the connection is congested.
        let wait_for_room = async {
            if bytes <= SMALL_BYTES && !self.is_congested() {
                return None;
            }
            let turn = self.response_turn().await?;
            Some((turn, self.memory().responses.reserve(bytes).await))
        };
        let Ok(room) = tokio::time::timeout_at(deadline, wait_for_room).await else {
            return Err(InvokeError::Timeout(self.peer.to_string(), timeout));
        };

        let pending_response = self.register_pending(&mut command)?;
        if !self.send(&command) {
            return Err(InvokeError::Closed(self.peer.to_string()));
        }

        // From here on, the outbox accounts for whatever is still unsent.
        drop((command, room));
        let remaining_time = deadline.saturating_duration_since(Instant::now());
        pending_response.response(remaining_time).await
    }

    /// Waits until a request of `bytes` fits into the [`MAX_RELAYED_BYTES`] of `sender`. Returns
    /// `None` at once if there is no sender.
    async fn relay_permit(
        &self,
        sender: Option<&str>,
        bytes: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let window = self.relay_window(sender?);
        let counted_bytes = bytes.clamp(MIN_RELAYED_BYTES, MAX_RELAYED_BYTES);
        window.acquire_many_owned(counted_bytes as u32).await.ok()
    }

    /// Returns the semaphore that limits the relayed requests of `sender`. The semaphore exists
    /// only while a request holds or awaits one of its permits.
    fn relay_window(&self, sender: &str) -> Arc<Semaphore> {
        let mut windows = self.relay_windows.lock();
        let entry = windows.iter().find(|(user, _)| &**user == sender);
        if let Some(window) = entry.and_then(|(_, window)| window.upgrade()) {
            return window;
        }

        windows.retain(|(_, window)| window.strong_count() > 0);
        let window = Arc::new(Semaphore::new(MAX_RELAYED_BYTES));
        windows.push((sender.into(), Arc::downgrade(&window)));
        window
    }

    /// Prepares a request and registers it as waiting for a response.
    ///
    /// The caller must then send the request. If the connection is closed, the caller must not wait
    /// for the response. When a connection closes, it fails only the requests that are already
    /// registered, so a request that is registered later would wait until its timeout.
    fn register_pending(
        &self,
        command: &mut RemotingCommand,
    ) -> Result<PendingResponse<'_>, InvokeError> {
        if command.is_too_long() {
            return Err(InvokeError::TooLong(
                self.peer.to_string(),
                command.body.len(),
            ));
        }

        let (sender, receiver) = oneshot::channel();
        self.prepare_request(command);
        self.pending_responses.lock().insert(command.opaque, sender);
        Ok(PendingResponse {
            connection: self,
            opaque: command.opaque,
            receiver,
        })
    }

    fn prepare_request(&self, request: &mut RemotingCommand) {
        request.opaque = self.next_opaque();
        if let Some(namespace) = self.namespace.get() {
            namespace.strip_request(request);
        }
        if let Some(credentials) = &self.credentials {
            credentials.sign(request);
        }
    }

    fn next_opaque(&self) -> i32 {
        self.next_opaque.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether a caller is waiting for the response with this `opaque`.
    fn awaits_response(&self, opaque: i32) -> bool {
        self.pending_responses.lock().contains_key(&opaque)
    }

    /// Delivers a response to the caller that is waiting for it.
    pub(crate) fn complete(&self, response: RemotingCommand) {
        let waiter = self.pending_responses.lock().remove(&response.opaque);

        // The caller may have stopped waiting meanwhile.
        if let Some(waiter) = waiter {
            let _ = waiter.send(response);
        }
    }

    pub(crate) fn fail_pending(&self) {
        self.pending_responses.lock().clear();
    }
}

/// A response that a caller is waiting for. Dropping this value removes the request's entry from
/// `Connection::pending_responses`, so that requests that time out do not accumulate there.
struct PendingResponse<'a> {
    connection: &'a Connection,
    opaque: i32,
    receiver: oneshot::Receiver<RemotingCommand>,
}

impl PendingResponse<'_> {
    async fn response(mut self, timeout: Duration) -> Result<RemotingCommand, InvokeError> {
        let peer = || self.connection.peer.to_string();
        match tokio::time::timeout(timeout, &mut self.receiver).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(InvokeError::Closed(peer())),
            Err(_) => Err(InvokeError::Timeout(peer(), timeout)),
        }
    }
}

impl Drop for PendingResponse<'_> {
    fn drop(&mut self) {
        self.connection
            .pending_responses
            .lock()
            .remove(&self.opaque);
    }
}

/// A request that borrows from the read buffer.
#[derive(Clone, Copy, Debug)]
pub struct RemotingRequestView<'a> {
    /// The validated header with its ext fields.
    pub header: RemotingHeaderView<'a>,
    /// The bytes after the header; may be empty.
    pub body: &'a [u8],
    /// Header format of the request, which the response uses too.
    pub serialize_type: SerializeType,
    /// Length of the frame, including the length field.
    pub frame_len: usize,
    /// When the last bytes of the request were read.
    pub received: Instant,
    /// The client's namespace and the original request. This field is set if a service has added
    /// the client's namespace to the topic and group names in `header` and `body`.
    pub namespaced: Option<&'a NamespacedRequest<'a>>,
}

/// The original form of a request, before the client's namespace was added to its topic and group
/// names.
#[derive(Debug)]
pub struct NamespacedRequest<'a> {
    /// The client's namespace, which must be removed from the names in the response.
    pub namespace: Namespace,
    /// The request that the client has signed.
    pub as_sent: RemotingRequestView<'a>,
}

impl<'a> RemotingRequestView<'a> {
    /// The namespace with which the request's names were qualified.
    #[inline]
    pub fn namespace(&self) -> Option<&'a Namespace> {
        self.namespaced.map(|request| &request.namespace)
    }

    /// The request as the client has sent and signed it.
    pub fn as_sent(&self) -> &Self {
        self.namespaced.map_or(self, |request| &request.as_sent)
    }

    /// Returns an owned copy of the request, for work that continues after the request handler has
    /// returned.
    pub fn to_command(&self) -> RemotingCommand {
        RemotingCommand::from_view(
            &self.header,
            self.serialize_type,
            Bytes::copy_from_slice(self.body),
        )
    }

    /// Returns the fields that are needed to respond after the read buffer is released.
    pub fn reply_key(&self) -> OwnedCorrelationFields {
        OwnedCorrelationFields {
            opaque: self.header.opaque,
            serialize_type: self.serialize_type,
            oneway: self.header.is_oneway(),
        }
    }
}

impl RequestCorrelationFields for RemotingRequestView<'_> {
    fn opaque(&self) -> i32 {
        self.header.opaque
    }

    fn serialize_type(&self) -> SerializeType {
        self.serialize_type
    }

    fn is_oneway(&self) -> bool {
        self.header.is_oneway()
    }
}

/// What [`ConnectionTask::dispatch_frame`] did with a frame in the read buffer.
enum FrameOutcome {
    /// The frame is expensive, and stays in the buffer until the task has a long turn.
    NeedsLongTurn,
    /// The frame was handled, and its bytes must now be consumed from the buffer.
    Handled { frame_len: usize },
    /// The frame has not arrived completely yet.
    Incomplete,
    /// The service has deferred the request, which therefore stays in the buffer.
    Deferred,
    /// The whole read buffer was handed over as the body of a received response, so no bytes are
    /// left to consume.
    BufferHandedOver,
}

/// The events that wake the connection's task.
enum WakeEvent {
    Received(usize),
    Sent(usize),
    /// There are frames in the outbox, or the connection was closed.
    Outbox,
    /// The read buffer has grown to fit a long frame.
    Grown,
    Timer,
    /// The signal for which a deferred request waits has arrived.
    Resumed,
    /// The task has used up its time slice.
    TimeSliceOver,
    Shutdown,
    Failed(std::io::Error),
    EndOfStream,
}

/// Runs a connection with or without TLS until it ends.
pub(crate) async fn run_over<S: RemotingService>(
    connection: &Arc<Connection>,
    stream: MaybeTlsStream,
    config: &ServerConfig,
    service: &S,
) {
    match stream {
        MaybeTlsStream::Plain(stream) => {
            let socket = TcpSocketHalves::new(stream, connection);
            run(connection, socket, config, service).await;
        }
        // With TLS, only the connection's task can encrypt output, so the socket is not shared with
        // the connection's handle.
        MaybeTlsStream::Tls(mut encrypted) => {
            Box::pin(run(connection, &mut *encrypted, config, service)).await;
            encrypted.close(config.shutdown_linger).await;
        }
    }
}

/// Runs a connection until it ends. The peer, the service, an error, the idle timeout or
/// [`SharedConnectionState::stop`] can end it. After a stop, queued output is still written for at
/// most [`ServerConfig::shutdown_linger`].
///
/// If the service still has a timer set when the connection ends, this function returns only after
/// the service's timers have run.
pub(crate) async fn run<S: RemotingService, IO: AsyncRead + AsyncWrite + Unpin>(
    connection: &Arc<Connection>,
    io: IO,
    config: &ServerConfig,
    service: &S,
) {
    service.opened(connection);

    // The guard holds the service's state for this connection. When it is dropped, it tells the
    // service that the connection has closed.
    let mut close_guard = ConnectionCloseGuard {
        connection,
        service,
        state: S::ConnectionState::default(),
    };

    let mut task = ConnectionTask {
        connection,
        io,
        config,
        service,
        header_cache: RemotingHeaderCache::default(),
        input: ConnectionReadBuffer::new(config.forwarded_response_pool.clone()),
        output: ConnectionWriteQueue::new(&config.memory.responses),
        stall_detector: SlowPeerDetector::default(),
        next_memory_check_at: None,
        last_active_at: Instant::now(),
        partial_frame_since: None,
        are_first_bytes_checked: false,
        has_undispatched_frames: false,
        time_slice: TimeSlice::default(),
        request_deferred_until: None,
        resume_signal: None,
        service_timer: None,
        is_service_timer_expensive: false,
        drain_deadline: None,
        registered_waker: None,
    };

    let close_reason = task.run(&mut close_guard.state).await;

    if let ConnectionCloseReason::Decode(DecodeError::TooLong(length)) = close_reason {
        warn_of_oversized_frame(connection, config, length);
    }
    tracing::debug!(peer = %connection.peer, reason = %close_reason, "connection ended");

    // A timer that is still set means that the service has postponed some requests. These must be
    // finished although the connection has ended. So close the socket (by dropping `task`) and
    // notify the service (by dropping `close_guard`), but keep the service's state for running its
    // timers.
    if task.service_timer.is_some() {
        let is_expensive = task.is_service_timer_expensive;
        drop(task);
        let state = std::mem::take(&mut close_guard.state);
        drop(close_guard);
        Box::pin(run_timers(connection, service, state, is_expensive)).await;
    }
}

/// Logs a throttled warning that the peer has sent a frame of `length` bytes, which exceeds the
/// limit. Logs nothing if the length is so large that the peer probably speaks another protocol.
fn warn_of_oversized_frame(connection: &Connection, config: &ServerConfig, length: usize) {
    if length >= MAX_PLAUSIBLE_FRAME {
        return;
    }

    let mut throttle = connection.shared.oversized_frame_log_throttle.lock();
    // `record_failure` takes a reason, and logs sooner when that reason changes. Here the reason is
    // always the same, so an empty one is passed.
    let no_reason = "";
    if throttle.record_failure(Instant::now(), no_reason) {
        tracing::warn!(
            "{} sent a frame of {length} bytes, but the limit is {}: the connection is closed. An Apache broker with very many topics needs enableSplitRegistration=true",
            connection.peer,
            config.max_frame_bytes
        );
    }
}

/// Keeps running the service's timer after the connection has closed, so that the service can
/// finish the requests that it has postponed. If `is_expensive` is set, each run is a long turn.
async fn run_timers<S: RemotingService>(
    connection: &Arc<Connection>,
    service: &S,
    mut state: S::ConnectionState,
    is_expensive: bool,
) {
    let mut due_at = Some(Instant::now());
    while let Some(deadline) = due_at {
        tokio::select! {
            biased;
            () = connection.shared.stopped() => return,
            () = sleep_until(deadline) => {}
        }
        if is_expensive {
            connection.long_turn().await;
        }

        let discarded = &mut BytesMut::new();
        service.on_timer(connection, &mut state, discarded);
        service.batch_end(connection, &mut state, discarded);
        due_at = service.timer(&state);
    }
}

/// Cleans up at the end of the connection, even if a request handler panics.
struct ConnectionCloseGuard<'a, S: RemotingService> {
    connection: &'a Arc<Connection>,
    service: &'a S,
    state: S::ConnectionState,
}

impl<S: RemotingService> Drop for ConnectionCloseGuard<'_, S> {
    fn drop(&mut self) {
        self.connection.open.store(false, Ordering::Release);
        self.connection.fail_pending();
        *self.connection.outbox.lock() = ConnectionOutbox::new(&self.connection.memory().responses);
        self.connection.outbox_drained.notify_one();
        self.service.closed(self.connection, &mut self.state);
    }
}

/// Why a connection ended, for the log.
enum ConnectionCloseReason {
    Peer,
    Closed,
    Idle,
    SlowFrame,
    Shutdown,
    Tls,
    Stalled,
    Decode(DecodeError),
    Io(std::io::Error),
}

impl fmt::Display for ConnectionCloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConnectionCloseReason::Peer => f.write_str("closed by peer"),
            ConnectionCloseReason::Closed => f.write_str("closed here"),
            ConnectionCloseReason::Idle => f.write_str("idle"),
            ConnectionCloseReason::SlowFrame => f.write_str("a frame was not completed in time"),
            ConnectionCloseReason::Shutdown => f.write_str("shutdown"),
            ConnectionCloseReason::Tls => f.write_str("TLS handshake, and TLS is not enabled"),
            ConnectionCloseReason::Stalled => {
                f.write_str("it held memory for which others wait, and made no progress")
            }
            ConnectionCloseReason::Decode(error) => write!(f, "malformed frame: {error}"),
            ConnectionCloseReason::Io(error) => write!(f, "{error}"),
        }
    }
}

struct ConnectionTask<'c, S: RemotingService, IO> {
    connection: &'c Arc<Connection>,
    io: IO,
    config: &'c ServerConfig,
    service: &'c S,
    header_cache: RemotingHeaderCache,
    input: ConnectionReadBuffer,
    output: ConnectionWriteQueue,
    stall_detector: SlowPeerDetector,
    /// When [`ConnectionTask::review_memory`] must run next. `None` if the connection holds no
    /// memory.
    next_memory_check_at: Option<Instant>,
    /// When bytes were last transferred in either direction.
    last_active_at: Instant,
    /// When the first bytes of the incomplete frame in the buffer arrived.
    partial_frame_since: Option<Instant>,
    /// Whether the first bytes of the connection have passed [`ConnectionTask::check_first_bytes`].
    are_first_bytes_checked: bool,
    /// Whether complete frames are waiting in the read buffer. Frames wait if there is too much
    /// unsent output, if the time slice is over, or if the first frame is a deferred request.
    has_undispatched_frames: bool,
    time_slice: TimeSlice,
    /// When the deferred request is passed to the service again. See [`Connection::defer_request`].
    request_deferred_until: Option<Instant>,
    /// The signal that ends the deferral early. See [`Connection::defer_request_until`].
    resume_signal: Option<oneshot::Receiver<()>>,
    /// The last result of [`RemotingService::timer`].
    service_timer: Option<Instant>,
    /// Whether the service's timer was set after a long turn, and has stayed set. The service may
    /// then have postponed an expensive request, so the timer must run in a long turn too.
    is_service_timer_expensive: bool,
    /// During a shutdown, the time at which the task stops writing its remaining output. `None`
    /// before a shutdown.
    drain_deadline: Option<Instant>,
    /// The waker that is registered with the timer and with the stop signal. These two futures are
    /// polled again only if they have fired or if the task's waker has changed.
    registered_waker: Option<Waker>,
}

impl<'c, S: RemotingService, IO: AsyncRead + AsyncWrite + Unpin> ConnectionTask<'c, S, IO> {
    /// Handles events until the connection ends, and returns the reason. `service_state` is the
    /// state that the service keeps for this connection.
    ///
    /// A single timer covers all deadlines. It is not reset after each read or write, so it may
    /// fire early, in which case [`Self::on_deadline`] finds nothing due.
    async fn run(&mut self, service_state: &mut S::ConnectionState) -> ConnectionCloseReason {
        let shared = Arc::clone(&self.connection.shared);
        let mut timer = pin!(sleep_until(self.deadline()));
        let mut stop_signal = pin!(shared.stop.cancelled());

        loop {
            // Pick up the output that other threads have queued in the connection's outbox.
            let output_holds_memory = self.collect_outbox();

            // A stalled peer must not hold shared memory forever. So while any buffer is charged to
            // the memory budget, keep a review of that memory scheduled.
            let holds_memory = output_holds_memory || self.input.holds_memory();
            if holds_memory && self.next_memory_check_at.is_none() {
                self.next_memory_check_at = Some(Instant::now() + MEMORY_REVIEW_INTERVAL);
                self.reset_timer(timer.as_mut());
            }

            if !self.connection.is_open() {
                return ConnectionCloseReason::Closed;
            }

            // `drain_deadline` is set during a shutdown, which ends once all output is written.
            if self.drain_deadline.is_some() && self.output.is_empty() {
                return ConnectionCloseReason::Shutdown;
            }

            // The service may have set a deadline that the timer does not reflect yet.
            let has_service_deadline =
                self.request_deferred_until.is_some() || self.service_timer.is_some();
            if has_service_deadline && timer.deadline() != self.deadline() {
                self.reset_timer(timer.as_mut());
            }

            let event = std::future::poll_fn(|cx| {
                self.poll_event(cx, timer.as_mut(), stop_signal.as_mut())
            })
            .await;
            match event {
                WakeEvent::Sent(count) => {
                    if let Err(reason) = self.on_sent(count, service_state) {
                        return reason;
                    }
                }
                WakeEvent::Received(count) => {
                    if let Err(reason) = self.on_received(count, service_state) {
                        return reason;
                    }
                }
                // The next iteration collects the outbox, or reads into the grown buffer.
                WakeEvent::Outbox | WakeEvent::Grown => {}
                event @ (WakeEvent::Timer | WakeEvent::Resumed) => {
                    // The resume signal makes the deferred request due now, as if its delay had
                    // ended.
                    if matches!(event, WakeEvent::Resumed) {
                        self.request_deferred_until = Some(Instant::now());
                    }
                    if self.is_service_timer_expensive {
                        self.connection.long_turn().await;
                    }
                    if let Err(reason) = self.on_deadline(service_state) {
                        return reason;
                    }
                    self.reset_timer(timer.as_mut());
                }
                WakeEvent::TimeSliceOver => {
                    // tokio polls the sockets before it wakes this task again, so the requests that
                    // have arrived on other connections are served first.
                    tokio::task::yield_now().await;
                    self.time_slice = TimeSlice::default();
                    self.last_active_at = Instant::now();
                    if let Err(reason) = self.dispatch_frames(service_state) {
                        return reason;
                    }
                }
                WakeEvent::Shutdown => {
                    // Stop reading, and keep writing until the output is empty or the deadline
                    // passes.
                    let drain_deadline = Instant::now() + self.config.shutdown_linger;
                    self.drain_deadline = Some(drain_deadline);
                    timer.as_mut().reset(drain_deadline);

                    // `poll_event` does not poll a pending timer while `registered_waker` is set.
                    // The timer has changed and must be polled again, so clear that field.
                    self.registered_waker = None;
                }
                WakeEvent::EndOfStream => return ConnectionCloseReason::Peer,
                WakeEvent::Failed(error) => return ConnectionCloseReason::Io(error),
            }
        }
    }

    /// Removes `count` bytes from the output after they were written to the socket. If the output
    /// has shrunk to half of the backpressure limit, also dispatches the received frames that
    /// backpressure has held back.
    #[inline]
    fn on_sent(
        &mut self,
        count: usize,
        local: &mut S::ConnectionState,
    ) -> Result<(), ConnectionCloseReason> {
        self.output.advance(count);
        self.last_active_at = Instant::now();
        self.stall_detector.transferred(count);

        let can_dispatch = self.has_undispatched_frames
            && self.request_deferred_until.is_none()
            && !self.output_pauses_input(2 * self.output.len());
        if can_dispatch {
            self.dispatch_frames(local)?;
        }
        Ok(())
    }

    /// Whether the connection must stop reading, because the peer has left too much output
    /// (`unsent` bytes) unread.
    ///
    /// A connection that forwards requests to another server never stops for this reason. That
    /// server may read no more requests until this side has read its responses. If this side
    /// stopped reading too, each side would wait for the other.
    #[inline]
    fn output_pauses_input(&self, unsent: usize) -> bool {
        self.connection.needs_backpressure(unsent) && self.config.forwarded_response_pool.is_none()
    }

    /// Handles a read of `count` bytes, by dispatching the frames that are now complete.
    #[inline]
    fn on_received(
        &mut self,
        count: usize,
        local: &mut S::ConnectionState,
    ) -> Result<(), ConnectionCloseReason> {
        self.last_active_at = Instant::now();
        self.stall_detector.transferred(count);
        // Run the service's timer here if it is due. While the socket keeps delivering data, the
        // task never gets to poll the timer that normally triggers this.
        self.run_service_timer(self.last_active_at, local);

        if !self.are_first_bytes_checked {
            self.are_first_bytes_checked = self.check_first_bytes()?;
        }
        self.dispatch_frames(local)
    }

    /// Runs the work that is due when the timer fires, and enforces the connection's timeouts.
    fn on_deadline(&mut self, local: &mut S::ConnectionState) -> Result<(), ConnectionCloseReason> {
        let now = Instant::now();
        if self.connection.outbox.lock().take_activity() {
            self.last_active_at = now;
        }
        if self.drain_deadline.is_some_and(|deadline| deadline <= now) {
            return Err(ConnectionCloseReason::Shutdown);
        }

        self.run_service_timer(now, local);
        if self.request_deferred_until.is_some() {
            self.resume(now, local)?;
        }

        if self
            .frame_deadline()
            .is_some_and(|deadline| deadline <= now)
        {
            return Err(ConnectionCloseReason::SlowFrame);
        }
        if self.last_active_at + self.config.idle_timeout <= now {
            return Err(ConnectionCloseReason::Idle);
        }
        self.review_memory(now)
    }

    /// Sets `timer` to [`Self::deadline`], and makes sure that the timer is polled again.
    #[inline]
    fn reset_timer(&mut self, timer: Pin<&mut tokio::time::Sleep>) {
        timer.reset(self.deadline());
        self.registered_waker = None;
    }

    /// Returns the time by which the incomplete frame in the buffer must have arrived in full, or
    /// `None` if there is no such frame.
    ///
    /// There is also no deadline while earlier frames wait to be dispatched. This side has then
    /// stopped reading, so the delay is not the peer's fault.
    fn frame_deadline(&self) -> Option<Instant> {
        if self.has_undispatched_frames {
            return None;
        }
        Some(self.partial_frame_since? + self.config.idle_timeout)
    }

    /// Returns when the task's timer must fire next.
    fn deadline(&self) -> Instant {
        let idle_timeout = self.config.idle_timeout;
        let connection_deadline = if let Some(drain_deadline) = self.drain_deadline {
            drain_deadline
        } else if let Some(resume_at) = self.request_deferred_until {
            // The timeouts do not apply while a request is deferred.
            earlier_of(resume_at, self.next_memory_check_at)
        } else {
            let idle_deadline = self.last_active_at + idle_timeout;
            let timeout_deadline = earlier_of(idle_deadline, self.frame_deadline());
            earlier_of(timeout_deadline, self.next_memory_check_at)
        };
        earlier_of(connection_deadline, self.service_timer)
    }

    #[inline]
    fn run_service_timer(&mut self, now: Instant, local: &mut S::ConnectionState) {
        let is_due = self.service_timer.is_some_and(|deadline| deadline <= now);
        if is_due && (!self.is_service_timer_expensive || self.connection.try_long_turn()) {
            self.service
                .on_timer(self.connection, local, &mut self.output.tail);
            self.end_batch(local);
        }
    }

    #[inline]
    fn end_batch(&mut self, local: &mut S::ConnectionState) {
        self.service
            .batch_end(self.connection, local, &mut self.output.tail);
        self.service_timer = self.service.timer(local);
        self.is_service_timer_expensive = self.service_timer.is_some()
            && (self.is_service_timer_expensive || event_loop::is_long_turn());

        // The first request can identify the connection's user, which changes the budget. If so,
        // charge the output to the new pool.
        let response_pool = &self.connection.memory().responses;
        if !self.output.is_charged_to(response_pool) {
            self.output.charge_to(response_pool);
            self.connection
                .outbox
                .lock()
                .frames
                .charge_to(response_pool);
        }
    }

    /// Passes the deferred request to the service again if the request's delay has ended. Whether
    /// or not the delay has ended, restarts the idle timeout and the frame timeout, because the
    /// peer did not cause the delay.
    fn resume(
        &mut self,
        now: Instant,
        local: &mut S::ConnectionState,
    ) -> Result<(), ConnectionCloseReason> {
        self.last_active_at = now;
        self.partial_frame_since = None;
        if self
            .request_deferred_until
            .is_none_or(|resume_at| resume_at > now)
        {
            return Ok(());
        }

        self.request_deferred_until = None;
        self.resume_signal = None;
        self.connection
            .request_deferral_us
            .store(RESUMED, Ordering::Relaxed);
        self.dispatch_frames(local)
    }

    /// Reviews the memory of this connection's buffers, if a review is due. Frees the empty
    /// buffers, and checks the peer's progress.
    ///
    /// The buffers are charged to memory pools that all connections share. A peer that stops
    /// sending or reading keeps that memory from other connections. So this function fails if the
    /// peer has stalled while this connection holds memory of an exhausted pool.
    fn review_memory(&mut self, now: Instant) -> Result<(), ConnectionCloseReason> {
        let is_review_due = self
            .next_memory_check_at
            .is_some_and(|check_at| check_at <= now);
        if !is_review_due {
            return Ok(());
        }
        self.next_memory_check_at = None;

        self.input.release_spare();
        self.output.release_spare();
        self.connection.outbox.lock().frames.release_spare();

        // Find the pools whose memory this connection holds until the peer sends or reads more.
        let response_pool = &self.connection.memory().responses;
        let pools = [
            // The input buffer also counts if it stays filled because the service has deferred a
            // request, and not because the peer is slow.
            self.input.blocked_pool(),
            self.output.holds_memory().then_some(response_pool),
        ];
        let mut held_pools = pools.into_iter().flatten().peekable();

        let holds_memory = held_pools.peek().is_some();
        let is_stalled = self.stall_detector.is_stalled(holds_memory, now);
        if is_stalled && let Some(pool) = held_pools.find(|pool| pool.is_exhausted()) {
            pool.count_eviction();
            return Err(ConnectionCloseReason::Stalled);
        }
        Ok(())
    }

    /// Moves the output that other threads have queued into the task's write queue. Returns whether
    /// the output buffers hold budgeted memory.
    fn collect_outbox(&mut self) -> bool {
        self.output.update_charge();
        let mut outbox = self.connection.outbox.lock();
        // The task is awake, so other threads must not write to the socket themselves.
        outbox.waker = None;

        if outbox.postponed_notice_bytes > 0 {
            let unsent_bytes = outbox.frames.len() + self.output.len();
            if !self.connection.needs_backpressure(unsent_bytes) {
                outbox.queue_postponed_notices();
            }
        }

        if !outbox.frames.is_empty() {
            // Merge the outbox into the task's output. Normally, the frames of the outbox go last.
            // But if another thread has already written a part of the outbox's first frame to the
            // socket, the rest of that frame must follow at once. In that case, the outbox goes
            // first.
            if std::mem::take(&mut outbox.is_first_frame_partly_sent) {
                outbox.frames.append(&mut self.output);
            }
            self.output.append(&mut outbox.frames);
        }

        outbox.write_queue_unsent_bytes = self.output.len();
        if outbox.has_drain_waiter
            && !self
                .connection
                .needs_backpressure(outbox.write_queue_unsent_bytes)
        {
            outbox.has_drain_waiter = false;
            self.connection.outbox_drained.notify_one();
        }

        self.output.holds_memory() || outbox.frames.holds_memory()
    }

    /// Polls for the next event, in this order of priority: writing, reading, the timer, the stop
    /// signal, the signal to resume a deferred request, the end of the time slice and the outbox.
    fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
        timer: Pin<&mut tokio::time::Sleep>,
        stop_signal: Pin<&mut impl Future<Output = ()>>,
    ) -> Poll<WakeEvent> {
        if let Poll::Ready(event) = self.poll_write_output(cx) {
            return Poll::Ready(event);
        }
        if let Poll::Ready(event) = self.poll_read_input(cx) {
            return Poll::Ready(event);
        }
        if let Poll::Ready(event) = self.poll_timer_and_stop_signal(cx, timer, stop_signal) {
            return Poll::Ready(event);
        }
        if let Some(signal) = &mut self.resume_signal
            && Pin::new(signal).poll(cx).is_ready()
        {
            self.resume_signal = None;
            return Poll::Ready(WakeEvent::Resumed);
        }
        if self.time_slice.is_over() {
            return Poll::Ready(WakeEvent::TimeSliceOver);
        }

        // Check the outbox last. A waker in the outbox tells other threads that this task is
        // asleep, so store the waker only when there is nothing left to do.
        let mut outbox = self.connection.outbox.lock();
        if !outbox.frames.is_empty() || !self.connection.is_open() {
            return Poll::Ready(WakeEvent::Outbox);
        }
        match &mut outbox.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            empty => *empty = Some(cx.waker().clone()),
        }

        // The task goes to sleep, so it starts a new time slice when it is woken.
        self.time_slice = TimeSlice::default();
        Poll::Pending
    }

    /// Writes some of the unsent output, if there is any.
    #[inline]
    fn poll_write_output(&mut self, cx: &mut Context<'_>) -> Poll<WakeEvent> {
        if self.output.is_empty() {
            return Poll::Pending;
        }
        match Pin::new(&mut self.io).poll_write(cx, self.output.front()) {
            Poll::Ready(Ok(0)) => Poll::Ready(WakeEvent::EndOfStream),
            Poll::Ready(Ok(count)) => Poll::Ready(WakeEvent::Sent(count)),
            Poll::Ready(Err(error)) => Poll::Ready(WakeEvent::Failed(error)),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Reads into the read buffer, or grows the buffer if it is full.
    #[inline]
    fn poll_read_input(&mut self, cx: &mut Context<'_>) -> Poll<WakeEvent> {
        // Pause reading while frames wait to be dispatched, during a shutdown, and while the peer
        // does not read its responses. Further requests then wait in the socket.
        let is_reading_paused = self.has_undispatched_frames
            || self.drain_deadline.is_some()
            || self.output_pauses_input(self.output.len());
        if is_reading_paused {
            // The buffer need not grow during the pause, so stop waiting for memory.
            self.input.stop_waiting();
            return self.poll_flush_output(cx);
        }

        if self.input.is_full() {
            let pool = self.connection.request_pool();
            return match self.input.poll_grow(cx, pool) {
                Poll::Ready(()) => Poll::Ready(WakeEvent::Grown),
                Poll::Pending => self.poll_flush_output(cx),
            };
        }

        match poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input.bytes) {
            Poll::Ready(Ok(0)) => Poll::Ready(WakeEvent::EndOfStream),
            Poll::Ready(Ok(count)) => Poll::Ready(WakeEvent::Received(count)),
            Poll::Ready(Err(error)) => Poll::Ready(WakeEvent::Failed(error)),
            Poll::Pending => Poll::Pending,
        }
    }

    /// Writes the output that TLS has buffered. This is needed only while reading is paused,
    /// because each read flushes that output too. Returns an event only if the write fails.
    fn poll_flush_output(&mut self, cx: &mut Context<'_>) -> Poll<WakeEvent> {
        match Pin::new(&mut self.io).poll_flush(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(WakeEvent::Failed(error)),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }

    /// Polls the timer, and then the stop signal unless the connection is already shutting down.
    #[inline]
    fn poll_timer_and_stop_signal(
        &mut self,
        cx: &mut Context<'_>,
        timer: Pin<&mut tokio::time::Sleep>,
        stop_signal: Pin<&mut impl Future<Output = ()>>,
    ) -> Poll<WakeEvent> {
        // To save work, the timer and the stop signal are polled only if they have fired, or if the
        // current waker is not registered with them yet.
        let is_waker_registered = self
            .registered_waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(cx.waker()));
        let should_poll_timer = !is_waker_registered || timer.is_elapsed();
        if should_poll_timer && timer.poll(cx).is_ready() {
            return Poll::Ready(WakeEvent::Timer);
        }

        let is_stopping = self.connection.shared.stopping.load(Ordering::Acquire);
        let is_draining = self.drain_deadline.is_some();
        let should_poll_stop_signal = !is_draining && (!is_waker_registered || is_stopping);
        if should_poll_stop_signal && stop_signal.poll(cx).is_ready() {
            return Poll::Ready(WakeEvent::Shutdown);
        }

        // Polling has registered the waker with the timer and the stop signal, so remember the
        // waker. But if tokio's cooperative budget is exhausted, the polls have registered nothing.
        // The waker is then not remembered, and tokio polls this task again.
        if !is_waker_registered && tokio::task::coop::has_budget_remaining() {
            self.registered_waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Checks the first bytes that the peer has sent. Returns `true` if the bytes are acceptable,
    /// and `false` if more bytes are needed to decide.
    ///
    /// Fails if the bytes are the start of a TLS handshake, or if the connection has a
    /// [filter](Connection::restrict_first_request) that rejects the first request.
    #[cold]
    fn check_first_bytes(&self) -> Result<bool, ConnectionCloseReason> {
        if self.input.bytes.first() == Some(&tls::HANDSHAKE) {
            return Err(ConnectionCloseReason::Tls);
        }
        let Some(filter) = self.connection.first_request_filter.get() else {
            return Ok(true);
        };

        // The filter needs the request code, so wait for the whole first frame.
        let Some((length, rest)) = self.input.bytes.split_first_chunk() else {
            return Ok(false);
        };
        let Some(frame) = rest.get(..u32::from_be_bytes(*length) as usize) else {
            return Ok(false);
        };
        let (format, header, _) = split_frame(frame).map_err(ConnectionCloseReason::Decode)?;
        let mut strict_json = Vec::new();
        let header = RemotingHeaderView::parse_dialect(format, header, &mut strict_json);
        if header.is_ok_and(|header| (filter.is_admitted)(header.code)) {
            return Ok(true);
        }

        // Log the refusal as caused by a connection limit. The filter exists only because clients
        // had reached that limit when this connection was accepted.
        let shared = &self.connection.shared;
        shared.log_refusal(self.connection.peer, filter.limit);
        Err(ConnectionCloseReason::Closed)
    }

    /// Handles each complete frame in the read buffer, and then tells the service that this batch
    /// of frames has ended.
    ///
    /// Stops early if there is too much unsent output, if the time slice is over, or if the service
    /// defers a request. The remaining frames then stay in the buffer, and
    /// `has_undispatched_frames` is set.
    fn dispatch_frames(
        &mut self,
        service_state: &mut S::ConnectionState,
    ) -> Result<(), ConnectionCloseReason> {
        let mut consumed_bytes = 0;
        self.has_undispatched_frames = false;
        // Use `last_active_at` instead of reading the clock. Every caller has just set it.
        self.time_slice.update(self.last_active_at);

        let result = loop {
            if self.time_slice.is_over() || self.output_pauses_input(self.output.len()) {
                self.has_undispatched_frames = true;
                break Ok(());
            }
            match self.dispatch_frame(consumed_bytes, service_state) {
                Ok(FrameOutcome::Handled { frame_len }) => {
                    consumed_bytes += frame_len;
                    // Measuring the time slice may read the clock. Skip that if no more input is
                    // waiting, because the task then has nothing to postpone.
                    if consumed_bytes < self.input.bytes.len() {
                        self.time_slice.measure();
                    }
                }
                // Ending the time slice makes the task yield, and dispatch the frame again.
                Ok(FrameOutcome::NeedsLongTurn) => self.time_slice.end(),
                Ok(
                    FrameOutcome::Incomplete
                    | FrameOutcome::Deferred
                    | FrameOutcome::BufferHandedOver,
                ) => break Ok(()),
                Err(error) => break Err(ConnectionCloseReason::Decode(error)),
            }
        };

        if consumed_bytes > 0 {
            self.end_batch(service_state);
            // Without authentication, one complete frame is enough for the peer to count as
            // *identified*, unless the service objects. The connection of an identified peer is not
            // closed to make room for a new connection.
            if !self.config.requires_authentication
                && self.service.may_keep_slot(self.connection, service_state)
            {
                self.connection.set_identified();
            }
            self.input
                .consume(consumed_bytes, self.connection.request_pool());
        }

        // For the frame timeout, record when the incomplete frame in the buffer began to arrive. If
        // frames were just consumed, the remaining bytes belong to a new frame, so the timeout
        // restarts.
        if self.input.bytes.is_empty() {
            self.partial_frame_since = None;
        } else if consumed_bytes > 0 || self.partial_frame_since.is_none() {
            self.partial_frame_since = Some(self.last_active_at);
        }
        result
    }

    /// Handles the frame that starts at `offset` in the read buffer.
    ///
    /// The frame stays in the buffer for the caller to consume, unless it is a response that is
    /// relayed to another peer. Such a response takes the whole buffer with it
    /// (`BufferHandedOver`).
    fn dispatch_frame(
        &mut self,
        offset: usize,
        service_state: &mut S::ConnectionState,
    ) -> Result<FrameOutcome, DecodeError> {
        // A frame is a four-byte length, followed by that many bytes of header and body.
        let Some((length, rest)) = self.input.bytes[offset..].split_first_chunk() else {
            return Ok(FrameOutcome::Incomplete);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if length > self.config.max_frame_bytes {
            return Err(DecodeError::TooLong(length));
        }
        let Some(frame) = rest.get(..length) else {
            return Ok(FrameOutcome::Incomplete);
        };
        let frame_len = 4 + length;

        let (serialize_type, header, body) = split_frame(frame)?;
        if header.len() > LONG_TURN_BYTES && !self.connection.try_long_turn() {
            return Ok(FrameOutcome::NeedsLongTurn);
        }

        let mut json_scratch = Vec::new();
        let header = self
            .header_cache
            .parse(serialize_type, header, &mut json_scratch)?;

        // A response goes to the caller that is waiting for it, not to the service.
        if header.is_response() {
            // Any peer can send a response, even without authentication. So do not decode one that
            // nobody waits for.
            if !self.connection.awaits_response(header.opaque) {
                tracing::debug!(peer = %self.connection.peer, opaque = header.opaque, "got an answer without a waiting request");
                return Ok(FrameOutcome::Handled { frame_len });
            }

            let mut response = RemotingCommand::from_view(&header, serialize_type, Bytes::new());
            if self.input.is_relayed() {
                // This response will be relayed to another peer, and has the buffer to itself. So
                // hand over the buffer instead of copying the body.
                let body_start = frame_len - body.len();
                response.body = self.input.take().slice(body_start..);
                self.connection.complete(response);
                return Ok(FrameOutcome::BufferHandedOver);
            }
            response.body = Bytes::copy_from_slice(body);
            self.connection.complete(response);
            return Ok(FrameOutcome::Handled { frame_len });
        }

        let header_len = frame_len - body.len();
        if is_expensive_body(header.code, header_len, body) && !self.connection.try_long_turn() {
            return Ok(FrameOutcome::NeedsLongTurn);
        }

        let request = RemotingRequestView {
            header,
            body,
            serialize_type,
            frame_len,
            received: self.last_active_at,
            namespaced: None,
        };
        let response_start = self.output.tail.len();
        self.service.request(
            self.connection,
            service_state,
            request,
            &mut self.output.tail,
        );
        self.time_slice.count_request(header.code);
        if header.is_oneway() {
            // A oneway request is never answered, whatever the handler wrote.
            self.output.tail.truncate(response_start);
        }

        // The service may defer a request by a delay. Such a request stays in the buffer, and is
        // dispatched again after that delay.
        if let Some(delay) = self.connection.take_deferral() {
            self.request_deferred_until = Some(Instant::now() + delay);
            self.resume_signal = self.connection.take_resume_signal();
            self.has_undispatched_frames = true;
            return Ok(FrameOutcome::Deferred);
        }
        Ok(FrameOutcome::Handled { frame_len })
    }
}

/// Returns `deadline`, or `other` if that is set and earlier.
#[inline]
fn earlier_of(deadline: Instant, other: Option<Instant>) -> Instant {
    other.map_or(deadline, |other| other.min(deadline))
}

#[cfg(test)]
mod tests;
