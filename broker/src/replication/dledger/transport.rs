//! TCP connections between the members of a dledger group, on the ports of `dLegerPeers`. Each
//! member opens two connections to every other member. One carries log entries, and the other
//! carries heartbeats, votes and responses, so that these never queue behind entries.
//!
//! A connection begins with a greeting (`handshake`). Each message that follows consists of its
//! length (4 bytes), the length of its frames (4 bytes), the message ([`RaftPeerMessage::encode`])
//! and its frames. An invalid or oversized message closes the connection. Messages may get lost,
//! which Raft tolerates.
//!
//! The transport's tasks run on the group's thread whenever that thread waits. A message is
//! therefore read, handled and answered without waking another thread.
//!
//! Each member has a receive budget, which limits the bytes that were received from the member but
//! are not handled yet. While that budget is used up, nothing more is read from the member's
//! connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use broker_core::node::settings::display_name;
use broker_raft::message::{MAX_ENCODED, MAX_FRAMES, RaftPeerMessage};
use remoting::keepalive::set_dead_peer_timeout;
use remoting::listen::canonical;
use remoting::tls::MaybeTlsStream;
use remoting::{HostResolver, LogThrottle, TlsContext};
use runtime::net::{TcpListener, TcpStream};
use runtime::sync::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::handshake::{self, RaftChannelKind, RaftPeerHandshakeError};
pub use super::handshake::{RaftHandshakeMemberInfo, RaftPeerSegmentSizeMismatch};

/// How long opening a connection may take before it is retried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection that sends no greeting within this time is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The read timeout in the middle of a message. If no further bytes of a partly received message
/// arrive for this long, the connection is closed.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// If a member accepts no data for this long, the connection to that member is closed and opened
/// again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// If a member has been unreachable for this long, that fact is logged.
const ABSENT_AFTER: Duration = Duration::from_secs(5);
/// Pause between two attempts to connect.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The maximum number of bytes that may wait to be sent on the connection that carries log entries
/// to a member. Further messages are dropped.
const ENTRY_OUTBOX_BYTES: usize = 64 * 1024 * 1024;
/// The maximum number of bytes that wait to be sent on a member's control connection.
const CONTROL_OUTBOX_BYTES: usize = 1024 * 1024;
/// The receive budget, in bytes, of the connection that carries a member's log entries. A message
/// that is larger than the budget takes the whole budget.
const ENTRY_RECEIVE_BYTES: usize = 8 * 1024 * 1024;
/// The receive budget of a member's control connection, in bytes.
const CONTROL_RECEIVE_BYTES: usize = 1024 * 1024;
/// When a message is charged to the receive budget, this many bytes are added to its size.
const MESSAGE_OVERHEAD_BYTES: usize = 512;
/// The maximum number of connections that have not sent a greeting yet. At this limit, the oldest
/// of them is closed to make room for a new connection.
const MAX_PENDING_HANDSHAKES: usize = 16;
/// The maximum number of connections from peers whose ids this member does not know (yet). At this
/// limit, the oldest of them is closed to make room for a new connection.
const MAX_UNKNOWN_PEERS: usize = 8;
/// Size of the read buffer of each connection.
const READ_BUFFER: usize = 256 * 1024;
/// Small queued messages are combined into one write of up to this many bytes.
const WRITE_BYTES: usize = 64 * 1024;
/// The initial size of the buffer into which a message is encoded, not counting the message's
/// frames. Most messages fit into this size.
const ENVELOPE_BYTES: usize = 512;
/// At most one warning about refused connections is logged in this time.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Receives the messages and events of the transport. Its methods run in the transport's tasks, so
/// they must not block.
pub trait RaftTransportEventHandler: Send + Sync + 'static {
    /// Called when a message has arrived. The message counts against its sender's receive budget
    /// until `delivery` is dropped.
    fn on_message(&self, delivery: InboundRaftMessage);
    /// Called when a connection to or from the member `id` was lost, and no newer connection has
    /// replaced it.
    fn on_peer_lost(&self, id: u64);
    /// Called when a member has sent its greeting. Returning an error refuses the connection.
    fn on_handshake(
        &self,
        caller: &RaftHandshakeMemberInfo,
    ) -> Result<(), RaftPeerSegmentSizeMismatch>;
    /// Called when a task of the transport has panicked. From then on, members may be unreachable.
    fn on_failure(&self);
}

/// A received message with the frames of its entries. It is charged to its sender's receive budget
/// while it exists.
pub struct InboundRaftMessage {
    /// The message.
    pub message: RaftPeerMessage,
    /// The frames of the message's log entries, one after the other.
    pub entry_bytes: Vec<u8>,
    _budget_permit: OwnedSemaphorePermit,
}

/// Encodes `message` after an 8-byte prefix, which holds the length of the message and the length
/// of its frames (4 bytes each). The returned buffer has spare capacity for the frames.
#[inline]
fn encode_without_frames(message: &RaftPeerMessage, frames_len: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(ENVELOPE_BYTES + usize::try_from(frames_len).unwrap_or(0));
    bytes.resize(8, 0);
    message.encode(&mut bytes);
    let message_len = (bytes.len() - 8) as u32;
    bytes[..4].copy_from_slice(&message_len.to_be_bytes());
    bytes[4..8].copy_from_slice(&(frames_len as u32).to_be_bytes());
    bytes
}

/// Messages that wait to be sent on one connection.
struct RaftPeerOutbox {
    max_bytes: usize,
    queue: Mutex<OutboxQueue>,
    not_empty: Notify,
}

#[derive(Default)]
struct OutboxQueue {
    messages: VecDeque<Vec<u8>>,
    /// The size of the queued messages, and of those that are being written.
    total_bytes: usize,
}

impl RaftPeerOutbox {
    fn new(channel: RaftChannelKind) -> Self {
        Self {
            max_bytes: match channel {
                RaftChannelKind::Control => CONTROL_OUTBOX_BYTES,
                RaftChannelKind::Entries => ENTRY_OUTBOX_BYTES,
            },
            queue: Mutex::default(),
            not_empty: Notify::new(),
        }
    }

    /// Whether a message of this size would exceed the limit. An empty outbox accepts any message.
    fn lacks_room_for(&self, message_bytes: usize) -> bool {
        let queue = self.queue.lock();
        queue.total_bytes + message_bytes > self.max_bytes && !queue.messages.is_empty()
    }

    fn push(&self, message: Vec<u8>) {
        let mut queue = self.queue.lock();
        queue.total_bytes += message.len();
        queue.messages.push_back(message);
        drop(queue);
        self.not_empty.notify_one();
    }

    /// Takes the bytes for one write: one message, or several small ones.
    fn pop(&self) -> Option<Vec<u8>> {
        let mut queue = self.queue.lock();
        let mut bytes = queue.messages.pop_front()?;
        while let Some(next) = queue.messages.front()
            && bytes.len() + next.len() <= WRITE_BYTES
        {
            bytes.extend_from_slice(next);
            queue.messages.pop_front();
        }
        Some(bytes)
    }

    /// Frees the room of `bytes` bytes that [`Self::pop`] has returned. Call this once they have
    /// been sent or dropped.
    fn sent(&self, bytes: usize) {
        let mut queue = self.queue.lock();
        queue.total_bytes = queue.total_bytes.saturating_sub(bytes);
    }

    fn clear(&self) {
        *self.queue.lock() = OutboxQueue::default();
    }
}

/// The outgoing connections to one member.
struct OutboundPeer {
    address: String,
    outboxes: [Arc<RaftPeerOutbox>; RaftChannelKind::ALL.len()],
    stop: CancellationToken,
}

/// The connections between this member and the others.
pub struct RaftPeerTransport {
    runtime: runtime::task::Handle,
    identity: RaftHandshakeMemberInfo,
    resolver: HostResolver,
    tls: Arc<TlsContext>,
    handler: Arc<dyn RaftTransportEventHandler>,
    peers: Mutex<BTreeMap<u64, OutboundPeer>>,
    inbound: Arc<Mutex<InboundRaftConnections>>,
}

impl RaftPeerTransport {
    /// Starts to accept connections from the other members. The transport's tasks run on `runtime`:
    /// they make progress only while the caller blocks on `runtime`, and they end when `runtime` is
    /// dropped.
    pub fn start(
        runtime: &runtime::task::Runtime,
        identity: RaftHandshakeMemberInfo,
        listener: runtime::net::UnregisteredTcpListener,
        handler: Arc<dyn RaftTransportEventHandler>,
        tls: Arc<TlsContext>,
    ) -> io::Result<Self> {
        let runtime_handle = runtime.handle().clone();
        let listener = {
            let _runtime_guard = runtime.enter();
            listener.register()?
        };

        let inbound_connections = Arc::<Mutex<InboundRaftConnections>>::default();
        let acceptor = Arc::new(RaftConnectionAcceptor {
            identity: identity.clone(),
            handler: Arc::clone(&handler),
            inbound: Arc::clone(&inbound_connections),
            warning_throttle: WarningThrottle::default(),
            tls: Arc::clone(&tls),
        });
        let accept_task = runtime_handle.spawn(accept(listener, acceptor));
        runtime_handle.spawn(report_panic(accept_task, Arc::clone(&handler)));

        Ok(Self {
            runtime: runtime_handle,
            identity,
            resolver: HostResolver::from_env(),
            tls,
            handler,
            peers: Mutex::default(),
            inbound: inbound_connections,
        })
    }

    /// Sets the members to which the transport keeps connections, and disconnects from all others.
    /// `addresses` maps each member's id to its `host:port`. This member's own id is skipped.
    pub fn set_peers(&self, addresses: &BTreeMap<u64, String>) {
        self.inbound
            .lock()
            .set_known_peers(addresses.keys().copied().collect());

        let mut peers = self.peers.lock();
        peers.retain(|id, peer| {
            let is_unchanged = addresses.get(id) == Some(&peer.address);
            if !is_unchanged {
                peer.stop.cancel();
            }
            is_unchanged
        });

        for (&id, address) in addresses {
            if id != self.identity.id {
                peers
                    .entry(id)
                    .or_insert_with(|| self.start_peer(id, address));
            }
        }
    }

    /// Starts the tasks that keep the outgoing connections to the member `id` open. Each channel
    /// has its own task and its own outbox. The tasks end when the `stop` token of the returned
    /// peer is cancelled.
    fn start_peer(&self, id: u64, address: &str) -> OutboundPeer {
        let stop = CancellationToken::new();
        let outboxes =
            RaftChannelKind::ALL.map(|channel| self.start_channel(id, address, channel, &stop));

        OutboundPeer {
            address: address.to_owned(),
            outboxes,
            stop,
        }
    }

    /// Starts the task that keeps one channel to the member `id` connected, until `stop` is
    /// cancelled. Returns the outbox of that channel.
    fn start_channel(
        &self,
        id: u64,
        address: &str,
        channel: RaftChannelKind,
        stop: &CancellationToken,
    ) -> Arc<RaftPeerOutbox> {
        let outbox = Arc::new(RaftPeerOutbox::new(channel));
        let connector = PeerConnector {
            id,
            name: display_name(self.identity.id, id),
            address: address.to_owned(),
            channel,
            greeting: handshake::encode(&self.identity, channel),
            resolver: self.resolver.clone(),
            tls: Arc::clone(&self.tls),
            outbox: Arc::clone(&outbox),
            handler: Arc::clone(&self.handler),
        };

        let stop = stop.clone();
        let task = self.runtime.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = connector.run() => {}
            }
        });
        let handler = Arc::clone(&self.handler);
        self.runtime.spawn(report_panic(task, handler));
        outbox
    }

    /// Queues a message for the member `message.to`, without waiting. A queued message may still
    /// get lost.
    ///
    /// The log entries of a message are sent as frames after the encoded message. `append_frames`
    /// must read these frames from the log and append them to the buffer that it is given.
    ///
    /// Returns `Ok(true)` if the message was queued. Returns `Ok(false)` if it was dropped, because
    /// the member is unknown or the member's outbox is full. Fails only if `append_frames` fails.
    pub fn send(
        &self,
        message: &RaftPeerMessage,
        append_frames: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<bool> {
        let outbox = {
            let peers = self.peers.lock();
            match peers.get(&message.to) {
                Some(peer) => {
                    Arc::clone(&peer.outboxes[RaftChannelKind::of(message.kind) as usize])
                }
                None => return Ok(false),
            }
        };

        let frames_len = message.frames_len();
        let mut bytes = encode_without_frames(message, frames_len);

        // Check for room before the frames are read from the log, so that an unreachable member
        // causes no reads.
        if outbox.lacks_room_for(bytes.len() + frames_len as usize) {
            return Ok(false);
        }
        append_frames(&mut bytes)?;
        outbox.push(bytes);
        Ok(true)
    }
}

/// Keeps one outgoing connection to a member open.
struct PeerConnector {
    id: u64,
    /// The member's name in log messages.
    name: String,
    address: String,
    channel: RaftChannelKind,
    greeting: Vec<u8>,
    resolver: HostResolver,
    tls: Arc<TlsContext>,
    outbox: Arc<RaftPeerOutbox>,
    handler: Arc<dyn RaftTransportEventHandler>,
}

impl PeerConnector {
    /// Sends the messages of the outbox to the member, and reconnects whenever the connection
    /// breaks.
    async fn run(self) {
        let member = &self.name;
        let address = &self.address;
        let mut log_throttle = LogThrottle::default();
        let mut disconnected_at = Instant::now();

        loop {
            match connect(&self.resolver, &self.tls, address).await {
                Ok(mut stream) => {
                    if let Some(outage) = log_throttle.record_success(Instant::now()) {
                        tracing::info!("connected to {member} again after {} s", outage.as_secs());
                    }
                    set_socket_options(stream.socket());

                    // Drop the messages that were queued while there was no connection, because
                    // they are stale. Then send the greeting, followed by new messages until the
                    // connection breaks.
                    self.outbox.clear();
                    let is_greeting_sent = write(&mut stream, &self.greeting).await;
                    if is_greeting_sent {
                        send_loop(&mut stream, &self.outbox).await;
                    }

                    self.handler.on_peer_lost(self.id);
                    disconnected_at = Instant::now();
                }
                Err(error) => {
                    // Each channel has its own connection to the member. To avoid duplicate
                    // warnings, only the control channel logs the failure. A short absence is not
                    // logged, because the members of a group start one after the other.
                    let should_log = self.channel == RaftChannelKind::Control
                        && disconnected_at.elapsed() >= ABSENT_AFTER;
                    if should_log && log_throttle.record_failure(Instant::now(), &error.to_string())
                    {
                        tracing::warn!(
                            "no connection to {member} of this group at {address}: {error}. Without a majority the group takes no messages; check dLegerPeers, and that the member runs"
                        );
                    }
                }
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Connects to the first address of `name` (`host:port`) that accepts the connection.
async fn connect(
    resolver: &HostResolver,
    tls: &TlsContext,
    name: &str,
) -> io::Result<MaybeTlsStream> {
    let timeout_error = |_| {
        let message = format!("no answer within {CONNECT_TIMEOUT:?}");
        io::Error::new(io::ErrorKind::TimedOut, message)
    };

    let lookup = timeout(CONNECT_TIMEOUT, resolver.resolve(name)).await;
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "it has no address");
    for address in lookup.map_err(timeout_error)?? {
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return tls.connect(name, stream).await,
            Ok(Err(error)) => last_error = error,
            Err(elapsed) => last_error = timeout_error(elapsed),
        }
    }
    Err(last_error)
}

fn set_socket_options(stream: &TcpStream) {
    let _ = stream.set_nodelay(true);
    set_dead_peer_timeout(stream, WRITE_TIMEOUT);
}

/// Sends all bytes; returns false if there was no progress for [`WRITE_TIMEOUT`] or the connection
/// broke.
async fn write(stream: &mut MaybeTlsStream, mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        match timeout(WRITE_TIMEOUT, stream.write(bytes)).await {
            Ok(Ok(n)) if n > 0 => bytes = &bytes[n..],
            _ => return false,
        }
    }
    true
}

/// Sends the messages of the outbox until the connection breaks. The other side never sends on this
/// connection, so a read returns only when the connection is closed.
async fn send_loop(stream: &mut MaybeTlsStream, outbox: &RaftPeerOutbox) {
    let mut read_buffer = [0];
    loop {
        match outbox.pop() {
            Some(bytes) => {
                let is_written = write(stream, &bytes).await;
                outbox.sent(bytes.len());
                if !is_written {
                    return;
                }
            }
            None => {
                tokio::select! {
                    () = outbox.not_empty.notified() => {}
                    _ = stream.read(&mut read_buffer) => return,
                }
            }
        }
    }
}

/// An accepted connection. A later connection has a higher `accept_sequence`.
struct InboundRaftConnection {
    accept_sequence: u64,
    stop: CancellationToken,
}

/// The accepted connections. For each member and channel, only the newest connection is kept. A few
/// connections from peers with unknown ids are kept as well.
#[derive(Default)]
struct InboundRaftConnections {
    last_accept_sequence: u64,
    peer_ids: BTreeSet<u64>,
    /// Connections without a greeting, oldest first.
    awaiting_handshake: VecDeque<InboundRaftConnection>,
    established: BTreeMap<(u64, RaftChannelKind), InboundRaftConnection>,
    /// The receive budget of each member and channel. A budget outlives its connection, because
    /// messages from a closed connection may still be waiting to be handled.
    receive_budgets: BTreeMap<(u64, RaftChannelKind), RaftPeerReceiveBudget>,
}

/// The number of further bytes that may be received from a member. A received message holds permits
/// for its bytes until the message has been handled.
type RaftPeerReceiveBudget = Arc<Semaphore>;
/// The placeholder id of the one receive budget that all peers with unknown ids share.
const UNKNOWN_PEER_ID: u64 = 0;

impl InboundRaftConnections {
    /// Sets the ids of the group's members, and drops the receive budgets of former members.
    fn set_known_peers(&mut self, ids: BTreeSet<u64>) {
        self.receive_budgets
            .retain(|(id, _), _| *id == UNKNOWN_PEER_ID || ids.contains(id));
        self.peer_ids = ids;
    }

    /// Adds a connection that was just accepted. If too many connections have not sent a greeting
    /// yet, the oldest of them is closed.
    fn register_connection(&mut self) -> InboundRaftConnection {
        self.last_accept_sequence += 1;
        if self.awaiting_handshake.len() >= MAX_PENDING_HANDSHAKES
            && let Some(oldest) = self.awaiting_handshake.pop_front()
        {
            oldest.stop.cancel();
        }

        let accept_sequence = self.last_accept_sequence;
        let stop = CancellationToken::new();
        self.awaiting_handshake.push_back(InboundRaftConnection {
            accept_sequence,
            stop: stop.clone(),
        });
        InboundRaftConnection {
            accept_sequence,
            stop,
        }
    }

    /// Registers a connection whose greeting has arrived. It becomes the current connection of the
    /// member `id` on `channel`. Returns the receive budget, which limits the memory for the
    /// member's messages.
    ///
    /// `accept_sequence` identifies the connection, and is higher for newer connections.
    ///
    /// Returns `None` if the connection must close, which happens in two cases:
    ///
    /// - The connection was evicted from `awaiting_handshake`, because too many were waiting.
    /// - A newer connection of the same member and channel is already established.
    fn complete_handshake(
        &mut self,
        accept_sequence: u64,
        id: u64,
        channel: RaftChannelKind,
    ) -> Option<RaftPeerReceiveBudget> {
        let index = self
            .awaiting_handshake
            .iter()
            .position(|c| c.accept_sequence == accept_sequence)?;
        let connection = self.awaiting_handshake.remove(index)?;

        let member_and_channel = (id, channel);
        let is_superseded = self
            .established
            .get(&member_and_channel)
            .is_some_and(|c| c.accept_sequence > accept_sequence);
        if is_superseded {
            return None;
        }

        // Close the member's previous connection. It may have broken without this broker noticing.
        if let Some(previous) = self.established.remove(&member_and_channel) {
            previous.stop.cancel();
        }

        // A member whose id is not among this broker's peers is admitted too, but the number of
        // such connections is limited.
        let is_known_peer = self.peer_ids.contains(&id);
        if !is_known_peer {
            self.make_room_for_unknown_peer();
        }
        self.established.insert(member_and_channel, connection);

        // All unknown peers share one budget, so that they cannot use unlimited memory.
        let budget_id = if is_known_peer { id } else { UNKNOWN_PEER_ID };
        let budget = self
            .receive_budgets
            .entry((budget_id, channel))
            .or_insert_with(|| Arc::new(Semaphore::new(receive_budget_bytes(channel))));
        Some(Arc::clone(budget))
    }

    /// If there are [`MAX_UNKNOWN_PEERS`] connections from peers with unknown ids, closes the
    /// oldest of them.
    fn make_room_for_unknown_peer(&mut self) {
        let unknown_connections = self
            .established
            .iter()
            .filter(|((id, _), _)| !self.peer_ids.contains(id));
        if unknown_connections.clone().count() < MAX_UNKNOWN_PEERS {
            return;
        }

        let oldest_key = unknown_connections
            .min_by_key(|(_, c)| c.accept_sequence)
            .map(|(key, _)| *key);
        if let Some(oldest) = oldest_key.and_then(|key| self.established.remove(&key)) {
            oldest.stop.cancel();
        }
    }

    /// Removes a connection. Returns the id of its member if this was the member's newest
    /// connection.
    fn remove(&mut self, accept_sequence: u64) -> Option<u64> {
        self.awaiting_handshake
            .retain(|c| c.accept_sequence != accept_sequence);
        let (&key, _) = self
            .established
            .iter()
            .find(|(_, c)| c.accept_sequence == accept_sequence)?;
        self.established.remove(&key);
        Some(key.0)
    }
}

fn receive_budget_bytes(channel: RaftChannelKind) -> usize {
    match channel {
        RaftChannelKind::Control => CONTROL_RECEIVE_BYTES,
        RaftChannelKind::Entries => ENTRY_RECEIVE_BYTES,
    }
}

/// Limits warnings to one per [`WARN_INTERVAL`]. It holds the time of the last warning, and the
/// number of warnings suppressed since then.
#[derive(Default)]
struct WarningThrottle(Mutex<Option<(Instant, u64)>>);

impl WarningThrottle {
    /// If a warning may be logged now, returns the number of warnings that were suppressed since
    /// the last one. Otherwise counts this warning as suppressed.
    fn due(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let now = Instant::now();
        if let Some((logged_at, suppressed_count)) = &mut *state
            && now < *logged_at + WARN_INTERVAL
        {
            *suppressed_count += 1;
            return None;
        }

        let suppressed_count = state.as_ref().map_or(0, |(_, count)| *count);
        *state = Some((now, 0));
        Some(suppressed_count)
    }
}

/// The state that the tasks of all accepted connections share.
struct RaftConnectionAcceptor {
    identity: RaftHandshakeMemberInfo,
    handler: Arc<dyn RaftTransportEventHandler>,
    inbound: Arc<Mutex<InboundRaftConnections>>,
    warning_throttle: WarningThrottle,
    tls: Arc<TlsContext>,
}

impl RaftConnectionAcceptor {
    /// Logs why an incoming connection was closed. The warnings are throttled.
    fn log_rejection(&self, peer: Option<SocketAddr>, reason: &dyn std::error::Error) {
        if let Some(suppressed_count) = self.warning_throttle.due() {
            let peer = peer.map(|p| p.to_string());
            tracing::warn!(
                peer,
                suppressed = suppressed_count,
                "closed a connection to the port of the dledger group: {reason}"
            );
        }
    }
}

/// Accepts connections, and starts a task for each.
async fn accept(listener: TcpListener, acceptor: Arc<RaftConnectionAcceptor>) {
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok((stream, peer)) => (stream, canonical(peer)),
            Err(error) => {
                acceptor.log_rejection(None, &error);
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            }
        };

        let connection = acceptor.inbound.lock().register_connection();
        let handler = Arc::clone(&acceptor.handler);
        let task = runtime::task::spawn(run_connection(
            stream,
            peer,
            connection,
            Arc::clone(&acceptor),
        ));
        runtime::task::spawn(report_panic(task, handler));

        // Accepting this connection may have evicted an older one. Yield, so that the evicted
        // connection closes before the next `accept` takes another file descriptor.
        tokio::task::yield_now().await;
    }
}

/// Serves an accepted connection until it ends or is replaced, and then reports its end.
async fn run_connection(
    stream: TcpStream,
    peer: SocketAddr,
    connection: InboundRaftConnection,
    acceptor: Arc<RaftConnectionAcceptor>,
) {
    let result = tokio::select! {
        () = connection.stop.cancelled() => Ok(()),
        result = serve_connection(stream, &acceptor, connection.accept_sequence) => result,
    };

    let lost_peer_id = acceptor.inbound.lock().remove(connection.accept_sequence);
    match result {
        Ok(()) => {}
        Err(RaftPeerDisconnectReason::Broken(error)) => {
            tracing::debug!(%peer, %error, "a member's connection ended")
        }
        Err(reason) => acceptor.log_rejection(Some(peer), &reason),
    }
    if let Some(id) = lost_peer_id {
        acceptor.handler.on_peer_lost(id);
    }
}

async fn report_panic(task: JoinHandle<()>, handler: Arc<dyn RaftTransportEventHandler>) {
    if task.await.is_err_and(|error| error.is_panic()) {
        handler.on_failure();
    }
}

/// Why an accepted connection ended.
#[derive(Debug, thiserror::Error)]
enum RaftPeerDisconnectReason {
    #[error(transparent)]
    Broken(#[from] io::Error),
    #[error(transparent)]
    Handshake(#[from] RaftPeerHandshakeError),
    #[error("the member with the id {0} sent an invalid message")]
    InvalidMessage(u64),
}

async fn read_greeting(
    stream: &mut BufReader<MaybeTlsStream>,
) -> Result<(RaftHandshakeMemberInfo, RaftChannelKind), RaftPeerDisconnectReason> {
    let mut head = [0; handshake::HEAD];
    stream.read_exact(&mut head).await?;
    let length = handshake::length(head)?;
    let mut fields = vec![0; length];
    stream.read_exact(&mut fields).await?;
    Ok(handshake::decode(&fields).ok_or(RaftPeerHandshakeError::Incomplete)?)
}

/// Serves a connection from another member: reads and checks the member's greeting, and then
/// receives messages until the connection ends. `accept_sequence` numbers the connections in the
/// order in which they were accepted.
async fn serve_connection(
    stream: TcpStream,
    acceptor: &RaftConnectionAcceptor,
    accept_sequence: u64,
) -> Result<(), RaftPeerDisconnectReason> {
    set_socket_options(&stream);

    // The TLS handshake and the greeting share one timeout. A TLS error is replaced by a generic
    // error here, because `accept_peer_or_log` has already logged it.
    let receive_greeting = async {
        let tls_stream = acceptor
            .tls
            .accept_peer_or_log(stream)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::ConnectionRefused))?;
        let mut stream = BufReader::with_capacity(READ_BUFFER, tls_stream);
        let greeting = read_greeting(&mut stream).await?;
        Ok::<_, RaftPeerDisconnectReason>((stream, greeting))
    };
    let greeting_result = timeout(HANDSHAKE_TIMEOUT, receive_greeting)
        .await
        .map_err(|_| RaftPeerHandshakeError::Timeout)?;
    let (mut stream, greeting) = greeting_result?;
    let (caller, channel) = greeting;

    if caller.dledger_group != acceptor.identity.dledger_group {
        return Err(RaftPeerHandshakeError::WrongGroup(caller.dledger_group).into());
    }
    if caller.id == acceptor.identity.id {
        let address = caller.address;
        return Err(RaftPeerHandshakeError::DuplicateId { address }.into());
    }
    acceptor
        .handler
        .on_handshake(&caller)
        .map_err(RaftPeerHandshakeError::SegmentSize)?;

    // Register the connection. In return it gets a receive budget, which limits the memory for its
    // messages.
    let budget = acceptor
        .inbound
        .lock()
        .complete_handshake(accept_sequence, caller.id, channel);

    // A connection gets no budget in two cases. Either it was evicted because too many connections
    // were waiting for a greeting, or a newer connection has replaced it. Such a connection ends
    // without an error.
    match budget {
        Some(budget) => {
            receive_messages(&mut stream, caller.id, channel, &budget, &*acceptor.handler).await
        }
        None => Ok(()),
    }
}

async fn with_read_timeout<T>(read: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(READ_TIMEOUT, read)
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Reads exactly `length` bytes. Fails if no data arrives for [`READ_TIMEOUT`].
async fn read_bytes(stream: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let mut rest = (&mut *stream).take((length - bytes.len()) as u64);
        if with_read_timeout(rest.read_buf(&mut bytes)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(bytes)
}

/// Reads the messages of the member `id` and passes them to `handler`, until the connection breaks
/// or a message is invalid.
///
/// On the wire, a message is followed by its *frames*, which hold the message's log entries. The
/// parts are, in order:
///
/// 1. the length of the encoded message (4 bytes);
/// 2. the length of the frames (4 bytes);
/// 3. the encoded message;
/// 4. the frames.
///
/// `budget` limits the memory for the member's received messages, with one permit per byte. Parts 3
/// and 4 are read only when the budget has room for them.
async fn receive_messages(
    stream: &mut BufReader<MaybeTlsStream>,
    id: u64,
    channel: RaftChannelKind,
    budget: &RaftPeerReceiveBudget,
    handler: &dyn RaftTransportEventHandler,
) -> Result<(), RaftPeerDisconnectReason> {
    let invalid_message = || RaftPeerDisconnectReason::InvalidMessage(id);
    let max_frames_len = match channel {
        RaftChannelKind::Control => 0,
        RaftChannelKind::Entries => MAX_FRAMES,
    };

    loop {
        // The first read has no timeout, because a member may send nothing for a long time.
        let message_len = stream.read_u32().await? as usize;
        let frames_len = with_read_timeout(stream.read_u32()).await?;
        if message_len > MAX_ENCODED || u64::from(frames_len) > max_frames_len {
            return Err(invalid_message());
        }

        // Wait until the budget has room for the memory that this message will use. The decoded
        // message needs less than twice the size of the encoded one. The charge is capped at the
        // size of the whole budget, because a larger charge would wait forever.
        let memory_bytes = MESSAGE_OVERHEAD_BYTES + 2 * message_len + frames_len as usize;
        let charged_bytes = memory_bytes.min(receive_budget_bytes(channel));
        let permit = Arc::clone(budget)
            .acquire_many_owned(charged_bytes as u32)
            .await
            .map_err(io::Error::other)?;

        // Check the message against what is already known: its sender must be `id`, its frames must
        // be `frames_len` bytes long, and its kind must belong on `channel`.
        let message = RaftPeerMessage::decode(&read_bytes(stream, message_len).await?)
            .filter(|m| m.from == id && m.frames_len() == u64::from(frames_len))
            .filter(|m| RaftChannelKind::of(m.kind) == channel)
            .ok_or_else(invalid_message)?;
        let entry_bytes = read_bytes(stream, frames_len as usize).await?;
        handler.on_message(InboundRaftMessage {
            message,
            entry_bytes,
            _budget_permit: permit,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpStream as StdStream};
    use std::sync::mpsc;

    use broker_raft::entry::{RaftEntryDescriptor, RaftEntryKind};
    use broker_raft::message::RaftPeerMessageType;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    #[derive(Debug, PartialEq, Eq)]
    enum RecordedEvent {
        Message(u64, RaftPeerMessageType),
        Lost(u64),
        Greeted(u64),
        Failed,
    }

    /// A member id that makes the receiver panic when it arrives in a greeting.
    const UNBEARABLE: u64 = 1313;

    /// A handler that reports what it receives. It can be told to keep the entries of one member
    /// forever, so that they use up that member's receive budget.
    struct RecordingHandler {
        events: mpsc::Sender<RecordedEvent>,
        never_done_with: Option<u64>,
        kept: Mutex<Vec<InboundRaftMessage>>,
        refused: Option<u64>,
    }

    impl RaftTransportEventHandler for RecordingHandler {
        fn on_message(&self, delivery: InboundRaftMessage) {
            let m = &delivery.message;
            let _ = self.events.send(RecordedEvent::Message(m.from, m.kind));
            if self.never_done_with == Some(m.from) {
                self.kept.lock().push(delivery);
            }
        }

        fn on_peer_lost(&self, id: u64) {
            let _ = self.events.send(RecordedEvent::Lost(id));
        }

        fn on_handshake(
            &self,
            caller: &RaftHandshakeMemberInfo,
        ) -> Result<(), RaftPeerSegmentSizeMismatch> {
            assert_ne!(caller.id, UNBEARABLE, "a panic that the test wants");
            if self.refused == Some(caller.id) {
                return Err(RaftPeerSegmentSizeMismatch {
                    peer_id: caller.id,
                    peer_segment_bytes: 1,
                    own_segment_bytes: 2,
                });
            }
            let _ = self.events.send(RecordedEvent::Greeted(caller.id));
            Ok(())
        }

        fn on_failure(&self) {
            let _ = self.events.send(RecordedEvent::Failed);
        }
    }

    fn identity(id: u64) -> RaftHandshakeMemberInfo {
        RaftHandshakeMemberInfo {
            id,
            dledger_group: "group".into(),
            address: format!("10.0.0.{id}:10911"),
            segment_size: 1 << 20,
            sync_flush: true,
        }
    }

    struct TestPeer {
        transport: RaftPeerTransport,
        handler: Arc<RecordingHandler>,
        events: mpsc::Receiver<RecordedEvent>,
        port: String,
        stop: CancellationToken,
        thread: Option<std::thread::JoinHandle<()>>,
    }

    impl Drop for TestPeer {
        fn drop(&mut self) {
            self.stop.cancel();
            self.thread.take().unwrap().join().unwrap();
        }
    }

    fn member(id: u64, never_done_with: Option<u64>, refused: Option<u64>) -> TestPeer {
        let listener =
            runtime::net::UnregisteredTcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let port = listener.local_addr().unwrap().to_string();
        let (sender, events) = mpsc::channel();
        let handler = Arc::new(RecordingHandler {
            events: sender,
            never_done_with,
            kept: Mutex::default(),
            refused,
        });
        let receiver: Arc<dyn RaftTransportEventHandler> = Arc::<RecordingHandler>::clone(&handler);
        let runtime = runtime::task::current_thread_runtime().unwrap();
        let tls = TlsContext::disabled();
        let transport =
            RaftPeerTransport::start(&runtime, identity(id), listener, receiver, tls).unwrap();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();

        TestPeer {
            stop,
            thread: Some(std::thread::spawn(move || runtime.block_on(stopped))),
            transport,
            handler,
            events,
            port,
        }
    }

    impl TestPeer {
        /// Adds these members, none of which is running.
        fn knows(self, ids: &[u64]) -> Self {
            let nowhere = |id: &u64| (*id, "127.0.0.1:1".to_owned());
            self.transport.set_peers(&ids.iter().map(nowhere).collect());
            self
        }

        fn next(&self) -> RecordedEvent {
            self.events.recv_timeout(LIMIT).expect("nothing is heard")
        }

        fn hears(&self, what: &RecordedEvent) {
            while self.next() != *what {}
        }
    }

    #[test]
    fn a_panic_in_a_transport_task_is_reported() {
        let one = member(1, None, None).knows(&[UNBEARABLE]);
        greet(&mut open(&one), UNBEARABLE, RaftChannelKind::Control);
        one.hears(&RecordedEvent::Failed);
    }

    fn word(from: u64, to: u64) -> RaftPeerMessage {
        let mut m = RaftPeerMessage::new(RaftPeerMessageType::Heartbeat, from, to);
        m.term = 1;
        m
    }

    fn entries(from: u64, to: u64, bytes: u32) -> RaftPeerMessage {
        let mut m = RaftPeerMessage::new(RaftPeerMessageType::Append, from, to);
        m.term = 1;
        m.entries.push(RaftEntryDescriptor {
            index: 1,
            term: 1,
            phy_offset: 0,
            frame_len: bytes,
            kind: RaftEntryKind::Records,
        });
        m
    }

    fn send(from: &TestPeer, m: &RaftPeerMessage) -> bool {
        let frames = |out: &mut Vec<u8>| {
            out.resize(out.len() + m.frames_len() as usize, 7);
            Ok(())
        };
        from.transport.send(m, frames).unwrap()
    }

    /// Opens a raw connection to `to`, on which the test can act as a member.
    fn open(to: &TestPeer) -> StdStream {
        let stream = StdStream::connect(&to.port).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream
    }

    fn greet(stream: &mut StdStream, id: u64, channel: RaftChannelKind) {
        let bytes = handshake::encode(&identity(id), channel);
        stream.write_all(&bytes).unwrap();
    }

    fn say(stream: &mut StdStream, m: &RaftPeerMessage) {
        let mut bytes = Vec::new();
        m.encode(&mut bytes);
        let mut out = (bytes.len() as u32).to_be_bytes().to_vec();
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&bytes);
        stream.write_all(&out).unwrap();
    }

    /// Waits until the other side has closed the connection.
    fn ends(stream: &mut StdStream) {
        match stream.read(&mut [0; 1]) {
            Ok(0) => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => {}
            other => panic!("the connection lives: {other:?}"),
        }
    }

    #[test]
    fn an_exhausted_receive_budget_does_not_block_other_connections() {
        let one = member(1, Some(2), None);
        let two = member(2, None, None);
        let three = member(3, None, None);
        let all = [&one, &two, &three];
        let ports = (1..).zip(all.map(|m| m.port.clone())).collect();
        for member in all {
            member.transport.set_peers(&ports);
        }

        // Member 2 sends far more than the limits allow, until member 1 accepts nothing more from
        // it.
        let events = || {
            let events = one.handler.kept.lock().len();
            (
                events,
                two.transport.peers.lock()[&1].outboxes[1]
                    .queue
                    .lock()
                    .total_bytes,
            )
        };

        let until = Instant::now() + LIMIT;
        let piece = 1 << 20;
        while events().0 < ENTRY_RECEIVE_BYTES / piece - 1 || events().1 < ENTRY_OUTBOX_BYTES / 2 {
            assert!(Instant::now() < until, "{:?}", events());
            if !send(&two, &entries(2, 1, piece as u32)) {
                std::thread::yield_now();
            }
        }

        // Messages of the third member still arrive, and so do small messages of the second.
        reaches(&three, &word(3, 1), &one);
        reaches(&two, &word(2, 1), &one);

        // The first member can still send to the others, even messages with entries.
        reaches(&one, &entries(1, 3, 100), &three);
        reaches(&one, &word(1, 2), &two);
        let kept: usize = one
            .handler
            .kept
            .lock()
            .iter()
            .map(|d| d.entry_bytes.len())
            .sum();
        assert!(kept <= ENTRY_RECEIVE_BYTES, "{kept}");

        // Messages arrive again once the kept messages are dropped, which frees the receive budget.
        while one.events.try_recv().is_ok() {}
        one.handler.kept.lock().clear();
        one.hears(&RecordedEvent::Message(2, RaftPeerMessageType::Append));
    }

    /// Repeats a message until it arrives, because messages sent before the connection exists are
    /// dropped.
    fn reaches(from: &TestPeer, m: &RaftPeerMessage, to: &TestPeer) {
        let until = Instant::now() + LIMIT;
        let wanted = RecordedEvent::Message(m.from, m.kind);
        loop {
            assert!(Instant::now() < until, "{wanted:?} does not come");
            send(from, m);
            while let Ok(events) = to.events.recv_timeout(Duration::from_millis(10)) {
                if events == wanted {
                    return;
                }
            }
        }
    }

    #[test]
    fn a_newer_connection_replaces_the_older_without_losing_the_peer() {
        let one = member(1, None, None).knows(&[2]);
        let mut older = open(&one);
        let mut newer = open(&one);
        greet(&mut older, 2, RaftChannelKind::Control);
        assert_eq!(one.next(), RecordedEvent::Greeted(2));

        say(&mut older, &word(2, 1));
        assert_eq!(
            one.next(),
            RecordedEvent::Message(2, RaftPeerMessageType::Heartbeat)
        );

        greet(&mut newer, 2, RaftChannelKind::Control);
        assert_eq!(one.next(), RecordedEvent::Greeted(2));
        ends(&mut older);
        say(&mut newer, &word(2, 1));
        assert_eq!(
            one.next(),
            RecordedEvent::Message(2, RaftPeerMessageType::Heartbeat)
        );

        // A member has one connection per channel, so a connection on the entries channel does not
        // replace the member's control connection.
        let mut beside = open(&one);
        greet(&mut beside, 2, RaftChannelKind::Entries);
        assert_eq!(one.next(), RecordedEvent::Greeted(2));
        say(&mut newer, &word(2, 1));
        assert_eq!(
            one.next(),
            RecordedEvent::Message(2, RaftPeerMessageType::Heartbeat)
        );

        drop(newer);
        assert_eq!(one.next(), RecordedEvent::Lost(2));
    }

    #[test]
    fn a_connection_that_greets_late_does_not_take_the_place_of_a_newer_one() {
        let one = member(1, None, None).knows(&[2]);
        let mut older = open(&one);
        let mut newer = open(&one);
        greet(&mut newer, 2, RaftChannelKind::Control);
        assert_eq!(one.next(), RecordedEvent::Greeted(2));
        greet(&mut older, 2, RaftChannelKind::Control);
        ends(&mut older);
        say(&mut newer, &word(2, 1));
        one.hears(&RecordedEvent::Message(2, RaftPeerMessageType::Heartbeat));
        assert!(one.events.try_recv().is_err(), "nobody is lost");
    }

    #[test]
    fn messages_arrive_after_each_of_many_reconnects() {
        let one = member(1, None, None).knows(&[2]);
        let mut held = Vec::new();
        for _ in 0..4 * MAX_PENDING_HANDSHAKES {
            let mut stream = open(&one);
            greet(&mut stream, 2, RaftChannelKind::Control);
            say(&mut stream, &word(2, 1));
            one.hears(&RecordedEvent::Message(2, RaftPeerMessageType::Heartbeat));
            // Keep the connection open, as if the sender's machine had lost power without closing
            // it.
            held.push(stream);
        }
        let newest = held.pop().unwrap();
        for mut stream in held {
            ends(&mut stream);
        }
        assert_eq!(one.transport.inbound.lock().established.len(), 1);
        newest.shutdown(Shutdown::Both).unwrap();
        one.hears(&RecordedEvent::Lost(2));
    }

    #[test]
    fn silent_and_invalid_connections_are_closed() {
        let one = member(1, None, None).knows(&[2]);
        let mut silent: Vec<StdStream> = (0..2 * MAX_PENDING_HANDSHAKES)
            .map(|_| open(&one))
            .collect();
        let first: Vec<StdStream> = silent.drain(..MAX_PENDING_HANDSHAKES).collect();
        for mut stream in first {
            ends(&mut stream);
        }

        // Send only the first byte of a greeting. The timeout applies to the greeting as a whole,
        // even if its single bytes arrive in time.
        let mut slow = silent.pop().unwrap();
        let bytes = handshake::encode(&identity(2), RaftChannelKind::Control);
        slow.write_all(&bytes[..1]).unwrap();
        let http = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".to_vec();
        let garbage = vec![0xff; 1000];
        let mut other_group = identity(2);
        other_group.dledger_group = "another".into();
        let other_group = handshake::encode(&other_group, RaftChannelKind::Control);
        let itself = handshake::encode(&identity(1), RaftChannelKind::Control);
        let mut other_version = bytes.clone();
        other_version[4] += 1;

        let good = handshake::encode(&identity(2), RaftChannelKind::Entries);
        let long = [&good[..], &u32::MAX.to_be_bytes(), &[0; 4]].concat();
        let many = [&good[..], &100_u32.to_be_bytes(), &[0xff; 4]].concat();
        let none = [&good[..], &100_u32.to_be_bytes(), &[0; 4], &[9; 100]].concat();
        for bad in [
            http,
            garbage,
            other_group,
            itself,
            other_version,
            long,
            many,
            none,
        ] {
            let mut stream = open(&one);
            stream.write_all(&bad).unwrap();
            ends(&mut stream);
        }

        ends(&mut slow);
        for mut stream in silent {
            ends(&mut stream);
        }
        let until = Instant::now() + LIMIT;
        while !one.transport.inbound.lock().awaiting_handshake.is_empty() {
            assert!(Instant::now() < until, "their places are not free again");
            std::thread::yield_now();
        }
    }

    #[test]
    fn rejected_peers_are_disconnected_and_unknown_peers_are_limited() {
        let one = member(1, None, Some(3)).knows(&[2, 3]);
        let mut refused = open(&one);
        greet(&mut refused, 3, RaftChannelKind::Control);
        ends(&mut refused);
        let mut known = open(&one);
        greet(&mut known, 2, RaftChannelKind::Control);
        one.hears(&RecordedEvent::Greeted(2));
        let mut strangers = Vec::new();

        for id in 10..10 + 2 * MAX_UNKNOWN_PEERS as u64 {
            let mut stream = open(&one);
            greet(&mut stream, id, RaftChannelKind::Control);
            say(&mut stream, &word(id, 1));
            one.hears(&RecordedEvent::Message(id, RaftPeerMessageType::Heartbeat));
            strangers.push(stream);
        }

        for stream in &mut strangers[..MAX_UNKNOWN_PEERS] {
            ends(stream);
        }
        say(&mut known, &word(2, 1));
        one.hears(&RecordedEvent::Message(2, RaftPeerMessageType::Heartbeat));
        assert_eq!(
            one.transport.inbound.lock().established.len(),
            MAX_UNKNOWN_PEERS + 1
        );
    }

    #[test]
    fn a_dead_peer_is_detected() {
        let one = member(1, None, None);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let stream = runtime
            .block_on(TcpStream::connect(one.port.parse().unwrap()))
            .unwrap();
        set_socket_options(&stream);
        let socket = stream.options().unwrap();
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap().as_secs(), 2);
        #[cfg(target_os = "linux")]
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(WRITE_TIMEOUT));
    }

    #[test]
    fn repeated_warnings_are_throttled() {
        let rarely = WarningThrottle::default();
        assert_eq!(rarely.due(), Some(0));
        assert_eq!(rarely.due(), None);
        assert_eq!(rarely.due(), None);
        let past = rarely
            .0
            .lock()
            .take()
            .map(|(at, n)| (at - WARN_INTERVAL, n));
        *rarely.0.lock() = past;
        assert_eq!(rarely.due(), Some(2));
    }
}
