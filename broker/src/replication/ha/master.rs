//! The master's side of replication: one task for each slave, on the replication thread.
//!
//! The newest part of the log is copied from memory. Older parts are read from disk by a thread
//! that may block. These reads are limited to `haCatchUpBytesPerSecond`, so that a slave that is
//! catching up leaves enough disk bandwidth for clients.

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use broker_core::node::role::ReplicaRole;
use config::broker::BrokerConfig;
use controller::HEARTBEAT_INTERVAL;
use controller::in_sync::{SlaveConnectionId, SyncStateSetTracker};
use memory::ConnectionTaskSet;
use remoting::listen::canonical;
use remoting::tls::MaybeTlsStream;
use runtime::net::{TcpListener, TcpStream};
use runtime::sync::Mutex;
use smallvec::SmallVec;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

use super::failover::FailoverService;
use super::protocol::{
    HEADER_BYTES, HaStreamStartPosition, ReplicaHandshake, SlaveOffsetReportReader, encode_confirm,
    encode_header, encode_ping,
};
use super::replicas::{InSyncReplicaPolicy, SlaveReplica};
use super::{HaContext, HaService, TICK};

/// Maximum number of replication connections. At the limit, a new connection replaces the oldest
/// connection whose peer has not begun to replicate. If all peers are replicating, the new
/// connection is closed.
const MAX_SLAVES: usize = 64;
/// The maximum number of log bytes per socket write, for data that is read from memory.
const WRITE_FROM_MEMORY: usize = 256 << 10;
/// The maximum number of log bytes per socket write, for data that is read from disk.
const WRITE_FROM_DISK: usize = 1 << 20;
/// How far disk reads may run ahead of their rate limit before they must pause. This allows short
/// bursts.
const BURST: Duration = Duration::from_millis(50);
/// Interval at which a master without slaves checks whether a slave has connected.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// Pause after a failed accept, for example when there are no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Why the master ends its connection to a slave.
#[derive(Debug, thiserror::Error)]
enum HaSlaveDisconnectReason {
    #[error("the epoch has ended")]
    EpochEnded,
    #[error("the slave has opened another connection")]
    Replaced,
    #[error("this master is elected, so its slaves need enableControllerMode=true")]
    ControllerModeRequired,
    #[error("a slave asked for the log, but this broker's role is {}", .0.as_str())]
    WrongRole(ReplicaRole),
    #[error("the slave asks for position {position}, but this log has {oldest} to {written}")]
    StartOutOfRange {
        position: u64,
        oldest: u64,
        written: u64,
    },
    #[error("the slave reports position {position}, but this log ends at {written}")]
    ReportOutOfRange { position: i64, written: u64 },
    #[error("the slave reports a position or ping that it has not been sent")]
    ReportAheadOfStream,
    #[error("nothing heard for {0:?}")]
    IdleTimeout(Duration),
    #[error("a chunk of {0} bytes is too large")]
    ChunkTooLarge(usize),
    #[error("{}", store::error_chain(.0))]
    Store(#[from] store::StoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Limits reads from disk for all slaves together (leaky bucket).
#[derive(Debug, Default)]
pub(super) struct HaDiskReadLimiter {
    next_read_at: Option<Instant>,
}

impl HaDiskReadLimiter {
    /// Accounts for a read of `bytes` under a limit of `rate` bytes per second, where 0 means no
    /// limit. Returns the time until which the caller must pause, or `None` if it may continue.
    fn take(&mut self, bytes: u64, rate: u64, now: Instant) -> Option<Instant> {
        if rate == 0 {
            return None;
        }

        let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let next_read_at = self.next_read_at.map_or(now, |previous| previous.max(now)) + cost;
        self.next_read_at = Some(next_read_at);
        (next_read_at > now + BURST).then_some(next_read_at)
    }
}

/// Returns the catch-up rate limit for a slave, in bytes per second; 0 means no limit. The slave is
/// `lag` bytes behind, and the log grows by `growth` bytes per second.
///
/// A slave that is in sync has no limit. For any other slave, the limit is at least twice `growth`,
/// so that every slave catches up.
fn catch_up_rate(config: &BrokerConfig, lag: u64, growth: u64) -> u64 {
    let bytes = |value: i64| u64::try_from(value).unwrap_or(0);
    match bytes(config.ha_catch_up_bytes_per_second) {
        0 => 0,
        _ if lag <= bytes(config.ha_max_gap_not_in_sync) => 0,
        rate => rate.max(growth.saturating_mul(2)),
    }
}

/// Accepts replication connections until the broker stops, and serves each in its own task.
///
/// At most [`MAX_SLAVES`] connections are open at a time. At that limit, a new connection *evicts*
/// an open connection whose peer has not begun to replicate. If there is no such connection, the
/// new one is refused.
pub(super) async fn accept(context: &HaContext, listener: TcpListener) {
    let mut connection_tasks = ConnectionTaskSet::for_servers(MAX_SLAVES);
    loop {
        // If the previous iteration has evicted a connection, let that connection close its socket
        // before the next one is accepted.
        connection_tasks.let_evicted_close().await;
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    let context = context.clone();
                    let peer = canonical(peer);
                    let Ok(slot) = connection_tasks.make_room() else {
                        tracing::warn!(%peer, "too many slaves");
                        continue;
                    };

                    // Later calls of `make_room` may evict this connection while `is_slave`
                    // returns false. All tasks run on this thread, so the peer cannot begin to
                    // replicate between that check and the eviction.
                    let broker = Arc::clone(&context.broker);
                    let is_slave = move || {
                        broker.replicas.slaves().iter().any(|slave| slave.peer == peer)
                    };
                    connection_tasks.spawn(peer.ip(), is_slave, async move {
                        let _slot = slot;
                        serve(&context, stream, peer).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a slave");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = connection_tasks.join_next() => {}
        }
    }
}

/// Periodically responds to send requests that have waited too long for slaves, checks which slaves
/// are still in sync, and measures the growth of the log.
pub(super) async fn tick_loop(context: &HaContext) {
    let HaContext { broker, ha, .. } = context;
    let mut sampled_offset = broker.store.written_offset();
    let mut sampled_at = Instant::now();

    loop {
        let is_idle =
            broker.pending_send_acks.waiting() == 0 && broker.replicas.slaves().is_empty();
        sleep(if is_idle { IDLE_TICK } else { TICK }).await;

        // Measure how fast the log grows, at most once per `IDLE_TICK`. Disk reads for lagging
        // slaves are rate-limited. That limit must stay above the log's growth rate, or these
        // slaves would never catch up.
        if sampled_at.elapsed() >= IDLE_TICK {
            let log_end = broker.store.written_offset();
            let elapsed_seconds = sampled_at.elapsed().as_secs_f64();
            let growth_per_second = log_end.saturating_sub(sampled_offset) as f64 / elapsed_seconds;
            ha.log_growth_bytes_per_second
                .store(growth_per_second as u64, Ordering::Relaxed);
            sampled_offset = log_end;
            sampled_at = Instant::now();
        }

        if is_idle {
            continue;
        }

        // A silent slave can fall out of sync as the log grows. `release_acks` checks again which
        // slaves are in sync, and releases the responses that no longer need to wait.
        release_acks(context);

        // Time out the send requests that have waited for longer than `slaveTimeout`.
        let timeout =
            Duration::from_millis(u64::try_from(broker.node.config().slave_timeout).unwrap_or(0));
        if let Some(received_before) = Instant::now().checked_sub(timeout) {
            broker
                .pending_send_acks
                .expire_replicated(received_before, broker.replicas.replicated_position());
        }
    }
}

/// Re-evaluates the slaves' progress, and releases the send responses whose messages are now
/// replicated. This is for groups with fixed roles. In controller mode,
/// [`FailoverService::update_slave_tracker`] does this instead.
fn release_acks(context: &HaContext) {
    let broker = &context.broker;
    let policy = InSyncReplicaPolicy::new(&broker.node.config());
    if context.failover().is_some() {
        return;
    }

    if broker
        .replicas
        .evaluate(broker.store.written_offset(), &policy)
    {
        broker.pending_send_acks.release_replicated(
            &broker.store.watermarks(),
            broker.replicas.replicated_position(),
        );
    }
}

/// Serves one replication connection from the TLS handshake until it ends.
async fn serve(context: &HaContext, stream: TcpStream, peer: SocketAddr) {
    let _ = stream.set_nodelay(true);

    // Whether the peer uses TLS is detected from its first bytes. Waiting for them cannot deadlock,
    // because a slave always sends first, even without TLS.
    let idle_timeout = milliseconds(context.broker.node.config().ha_housekeeping_interval);
    let accepted = timeout(
        idle_timeout,
        context.broker.node.tls.accept_peer_or_log(stream),
    )
    .await;
    let Ok(Ok(stream)) = accepted else {
        return;
    };

    // Register the connection, so that `send_new_data` can write to it from other threads.
    let connection = Arc::new(Mutex::new(HaConnection::new(context, stream, peer)));
    {
        let mut connections = context.ha.slave_connections.lock();
        connections.retain(|other| other.strong_count() > 0);
        connections.push(Arc::downgrade(&connection));
    }

    let outcome = run(context, &connection).await;

    // The connection has ended, so responses to producers must no longer wait for this slave.
    let mut slave = connection.lock();
    if let Some(replica) = slave.replica.take() {
        context.broker.replicas.remove(&replica);
        release_acks(context);
    }

    // In controller mode, also tell the tracker of the in-sync set.
    if let Some(failover) = context.failover()
        && let Some(MemberSession {
            epoch,
            connection_id,
        }) = slave.member_session
    {
        failover.update_slave_tracker(epoch, |slaves| slaves.disconnect(connection_id));
        failover.publish_member_state();
    }

    match outcome {
        Ok(()) => tracing::info!(%peer, "the slave closed its connection"),
        // In controller mode, an ended connection does not deserve a warning, because every
        // election ends all connections. A slave that stays away is still noticed, because it drops
        // out of the in-sync set. Both a `member_session` and the reason `EpochEnded` occur only in
        // controller mode.
        Err(reason)
            if slave.member_session.is_some()
                || matches!(reason, HaSlaveDisconnectReason::EpochEnded) =>
        {
            tracing::info!(%peer, %reason, "replication to the slave ended");
        }
        Err(reason) => tracing::warn!(%peer, %reason, "replication to the slave ended"),
    }
}

/// Sends new log data to the slaves that are waiting for it. The data is written directly, without
/// waking the tasks of the slaves' connections. The tasks are woken only if a write cannot complete
/// immediately.
pub(super) fn send_new_data(ha: &HaService) {
    let connections: SmallVec<_, 4> = ha
        .slave_connections
        .lock()
        .iter()
        .filter_map(Weak::upgrade)
        .collect();

    let mut is_all_sent = true;
    for connection in connections {
        is_all_sent &= connection
            .try_lock()
            .is_some_and(|mut slave| slave.try_send());
    }

    if !is_all_sent {
        ha.send_notifier.raise();
    }
}

/// Sends the log to one slave and handles the slave's offset reports, until the connection ends.
async fn run(
    context: &HaContext,
    connection: &Mutex<HaConnection>,
) -> Result<(), HaSlaveDisconnectReason> {
    let mut input = [0; 1024];
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

    // This timer ends a pause of disk reads, which the rate limit imposes. It is awaited only
    // during such a pause.
    let mut disk_pause_end = pin!(sleep_until(Instant::now()));

    loop {
        // If the send buffer is drained and the log has more data, refill the buffer: from memory
        // if the data is still there, and otherwise from disk. After a disk read, further disk
        // reads may have to pause.
        let needs_disk_read = {
            let mut slave = connection.lock();
            slave.is_waiting_for_data = false;
            if slave.needs_refill() {
                let is_filled = slave.fill_from_memory()?;
                !is_filled
            } else {
                false
            }
        };
        if needs_disk_read && let Some(until) = fill_from_disk(context, connection).await? {
            disk_pause_end.as_mut().reset(until);
        }

        // Wait for socket I/O, new log data, the end of a pause of disk reads, or the next tick.
        let (is_waiting_for_data, are_disk_reads_paused, next_offset) = {
            let mut slave = connection.lock();
            slave.is_waiting_for_data = slave.is_ready_for_data();
            let are_disk_reads_paused = slave.disk_reads_paused_until.is_some();
            (
                slave.is_waiting_for_data,
                are_disk_reads_paused,
                slave.next_phy_offset,
            )
        };
        let log_grown = context
            .ha
            .send_notifier
            .wait_for_growth(|| context.broker.store.written_offset() > next_offset);
        let transfer = std::future::poll_fn(|cx| connection.lock().poll_transfer(cx, &mut input));
        tokio::select! {
            outcome = transfer => match (outcome?, context.failover()) {
                (HaSocketIoOutcome::Received(0), _) => return Ok(()),
                (HaSocketIoOutcome::Received(length), Some(failover)) => {
                    connection.lock().handle_member_reports(failover, &input[..length])?;
                }
                (HaSocketIoOutcome::Received(length), None) => {
                    connection.lock().handle_fixed_role_reports(&input[..length])?;
                }
                (HaSocketIoOutcome::Sent, _) => {}
            },
            () = log_grown, if is_waiting_for_data => {}
            () = disk_pause_end.as_mut(), if are_disk_reads_paused => {
                connection.lock().disk_reads_paused_until = None;
            }
            _ = tick.tick() => connection.lock().tick()?,
        }
    }
}

/// Fills the send buffer with chunks of the log that are read from disk. If the rate limit requires
/// a pause before the next disk read, returns the end of that pause.
async fn fill_from_disk(
    context: &HaContext,
    connection: &Mutex<HaConnection>,
) -> Result<Option<Instant>, HaSlaveDisconnectReason> {
    let store = Arc::clone(&context.broker.store);
    let config = context.broker.node.config();

    // Take the buffer out of the connection, because the lock cannot be held during the read.
    let (start_offset, mut cursor, mut buffer) = {
        let mut slave = connection.lock();
        slave.reset_send_buffer();
        (
            slave.next_phy_offset,
            slave.verify_cursor,
            std::mem::take(&mut slave.send_buffer),
        )
    };

    let max_chunk_bytes = batch_size(&config);
    let read_task = runtime::task::spawn_blocking(move || {
        // Send no corrupted bytes, because the slave could neither use nor skip them.
        let end = store
            .written_offset()
            .min(start_offset + WRITE_FROM_DISK as u64);
        let intact_end = store.verify(start_offset..end, &mut cursor)?;
        append_chunks(
            &store,
            start_offset..intact_end,
            max_chunk_bytes,
            &mut buffer,
        )
        .map(|next_offset| (buffer, cursor, next_offset))
    });
    let (buffer, cursor, next_offset) = read_task.await??;

    // Count the bytes that were read against the rate limit. The allowed rate depends on how far
    // this slave lags and on how fast the log grows.
    let lag = context
        .broker
        .store
        .written_offset()
        .saturating_sub(next_offset);
    let log_growth_rate = context
        .ha
        .log_growth_bytes_per_second
        .load(Ordering::Relaxed);
    let allowed_rate = catch_up_rate(&config, lag, log_growth_rate);
    let mut paused_until = context.ha.disk_read_limiter.lock().take(
        next_offset - start_offset,
        allowed_rate,
        Instant::now(),
    );

    // If nothing was read although the slave lags, the next bytes are corrupted. Pause, so that the
    // task does not spin until they are repaired.
    let awaits_repair = next_offset == start_offset && lag > 0;
    if awaits_repair {
        paused_until = Some(Instant::now() + TICK);
    }

    let mut slave = connection.lock();
    slave.verify_cursor = cursor;
    slave.disk_reads_paused_until = paused_until;
    slave.set_send_buffer(buffer, next_offset)?;
    Ok(paused_until)
}

/// The result of one read or write on a slave's socket.
enum HaSocketIoOutcome {
    /// Read this many bytes; 0 means that the slave has closed the connection.
    Received(usize),
    /// Wrote some or all of the send buffer.
    Sent,
}

/// Identifies the stream to a slave in controller mode.
#[derive(Clone, Copy)]
struct MemberSession {
    /// The master epoch in which the stream began. The stream ends with that epoch.
    epoch: u64,
    /// The id by which the tracker of the in-sync set knows this connection.
    connection_id: SlaveConnectionId,
}

/// The master's end of the replication connection to one slave.
///
/// Only [`HaConnection::try_send`] is called from threads other than the replication thread.
pub(super) struct HaConnection {
    ha_context: HaContext,
    stream: MaybeTlsStream,
    peer: SocketAddr,
    /// The master's record of this slave. It is `None` until the slave has sent its first report.
    replica: Option<Arc<SlaveReplica>>,
    reports: SlaveOffsetReportReader,
    /// In controller mode: the handshake reports that have been received so far.
    handshake_reports: Vec<i64>,
    /// In controller mode: set once the handshake is accepted.
    member_session: Option<MemberSession>,
    pinged_at: Option<Instant>,
    next_phy_offset: u64,
    verify_cursor: store::VerifyCursor,
    send_buffer: Vec<u8>,
    /// The number of bytes of `send_buffer` that have already been sent.
    send_buffer_sent_bytes: usize,
    disk_reads_paused_until: Option<Instant>,
    /// Whether the connection's task has sent everything, and is waiting for the log to grow.
    is_waiting_for_data: bool,
    last_read_at: Instant,
    last_write_at: Instant,
    rate_sampled_at: Instant,
    bytes_at_rate_sample: u64,
}

impl HaConnection {
    fn new(context: &HaContext, stream: MaybeTlsStream, peer: SocketAddr) -> Self {
        let now = Instant::now();
        Self {
            ha_context: context.clone(),
            stream,
            peer,
            replica: None,
            reports: SlaveOffsetReportReader::default(),
            handshake_reports: Vec::new(),
            member_session: None,
            pinged_at: None,
            next_phy_offset: 0,
            verify_cursor: store::VerifyCursor::default(),
            send_buffer: Vec::new(),
            send_buffer_sent_bytes: 0,
            disk_reads_paused_until: None,
            is_waiting_for_data: false,
            last_read_at: now,
            last_write_at: now,
            rate_sampled_at: now,
            bytes_at_rate_sample: 0,
        }
    }

    /// Reads the slave's reports if there are any, and otherwise writes unsent data. Reports are
    /// rare, so they cannot starve the writes.
    fn poll_transfer(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut [u8],
    ) -> Poll<io::Result<HaSocketIoOutcome>> {
        let mut read_buffer = ReadBuf::new(input);
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(cx, &mut read_buffer) {
            return Poll::Ready(
                result.map(|()| HaSocketIoOutcome::Received(read_buffer.filled().len())),
            );
        }
        if self.is_send_buffer_drained() {
            return Poll::Pending;
        }
        self.poll_send(cx).map_ok(|()| HaSocketIoOutcome::Sent)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let unsent = &self.send_buffer[self.send_buffer_sent_bytes..];
        self.send_buffer_sent_bytes += ready!(Pin::new(&mut self.stream).poll_write(cx, unsent))?;
        self.last_write_at = Instant::now();
        Poll::Ready(Ok(()))
    }

    /// Sends new data without blocking, if the connection's task is waiting for data. Returns false
    /// if work remains, in which case the caller must wake the task. The task then registers its
    /// own waker and handles any error.
    fn try_send(&mut self) -> bool {
        if !self.is_waiting_for_data {
            return true;
        }

        if self.needs_refill() {
            let cx = &mut Context::from_waker(Waker::noop());
            let is_sent = self.fill_from_memory().is_ok_and(|has_filled| has_filled)
                && matches!(self.poll_send(cx), Poll::Ready(Ok(())))
                && matches!(
                    Pin::new(&mut self.stream).poll_flush(cx),
                    Poll::Ready(Ok(()))
                );
            if !is_sent {
                return false;
            }
        }

        self.is_ready_for_data() && !self.needs_refill()
    }

    /// Whether the stream has begun and can accept more data: the send buffer is drained and disk
    /// reads are not paused.
    fn is_ready_for_data(&self) -> bool {
        self.replica.is_some()
            && self.is_send_buffer_drained()
            && self.disk_reads_paused_until.is_none()
    }

    fn is_send_buffer_drained(&self) -> bool {
        self.send_buffer_sent_bytes == self.send_buffer.len()
    }

    /// Whether the stream can accept more data, and the log has data that is still to be sent.
    fn needs_refill(&self) -> bool {
        self.is_ready_for_data()
            && self.ha_context.broker.store.written_offset() > self.next_phy_offset
    }

    /// Handles `bytes` from a slave, when the roles are fixed by the configuration and not elected.
    /// The bytes contain *reports*, which are integers that name a log position.
    ///
    /// The first report of a connection says where the stream begins (see
    /// [`HaStreamStartPosition::from_report`]). Every later report acknowledges the log up to its
    /// position.
    fn handle_fixed_role_reports(&mut self, bytes: &[u8]) -> Result<(), HaSlaveDisconnectReason> {
        // `bytes` may hold several reports. The first may be the start position, and the last
        // supersedes all earlier acknowledgements, so only these two matter.
        let mut first_report = None;
        let mut last_report = None;
        self.reports.feed(bytes, |report| {
            first_report.get_or_insert(report);
            last_report = Some(report);
        });
        self.last_read_at = Instant::now();
        let (Some(first_report), Some(last_report)) = (first_report, last_report) else {
            return Ok(());
        };

        let now_ms = self.ha_context.broker.node.clock.now_ms();
        let was_streaming = self.replica.is_some();
        let log_end = self.ha_context.broker.store.written_offset();
        let replica = match &self.replica {
            Some(replica) => replica,
            None => self.begin_fixed_role_stream(first_report, log_end)?,
        };

        // If this call has opened the stream, `first_report` was the start position and not an
        // acknowledgement. If that was the only report, it is also `last_report`. So in this case
        // `last_report` counts only if the two differ.
        let has_acknowledgement = was_streaming || last_report != first_report;
        if has_acknowledgement {
            let acked_offset = match u64::try_from(last_report) {
                Ok(position) if position <= log_end => position,
                _ => {
                    return Err(HaSlaveDisconnectReason::ReportOutOfRange {
                        position: last_report,
                        written: log_end,
                    });
                }
            };
            replica.acked_offset.store(acked_offset, Ordering::Release);
        }

        replica.acked_at_ms.store(now_ms, Ordering::Relaxed);
        release_acks(&self.ha_context);
        Ok(())
    }

    /// With fixed roles: begins the stream at the position that the slave's first report asks for,
    /// and registers the slave.
    fn begin_fixed_role_stream(
        &mut self,
        first_report: i64,
        log_end: u64,
    ) -> Result<&Arc<SlaveReplica>, HaSlaveDisconnectReason> {
        let requested_start = HaStreamStartPosition::from_report(first_report);
        self.next_phy_offset = self.start_position(requested_start, log_end)?;

        // The slave's first report is the end of its log, possibly encoded as a bitwise complement.
        // Count the log as replicated only up to that position, even if the stream begins later.
        // For example, the stream to an Apache slave that reports 0 begins at the last file, but
        // that slave has nothing yet.
        let slave_log_end = u64::try_from(first_report).unwrap_or(!first_report as u64);
        Ok(self.add_replica(slave_log_end))
    }

    /// Registers this connection's slave, whose log ends at `position`.
    fn add_replica(&mut self, position: u64) -> &Arc<SlaveReplica> {
        let broker = &self.ha_context.broker;
        let now_ms = broker.node.clock.now_ms();
        let replica = Arc::new(SlaveReplica {
            replica_id: self
                .member_session
                .map(|session| session.connection_id.replica_id),
            ..SlaveReplica::new(self.peer, position, now_ms)
        });

        replica
            .sent_offset
            .store(self.next_phy_offset, Ordering::Relaxed);
        broker.replicas.add(Arc::clone(&replica));

        let end = broker.store.written_offset();
        tracing::info!(peer = %self.peer, from = self.next_phy_offset, end, "a slave follows");
        self.replica.insert(replica)
    }

    /// Handles `bytes` that a slave has sent in controller mode. They contain *reports*, which are
    /// signed integers. See [`Self::handle_fixed_role_reports`] for fixed roles.
    ///
    /// The first [`ReplicaHandshake::REPORTS`] reports of a connection are the handshake. After the
    /// handshake:
    ///
    /// - A non-negative report acknowledges the log up to that position.
    /// - A negative report echoes a *ping*, which is a timestamp (in ms) that this master has sent.
    ///   The report is the bitwise complement of that timestamp.
    fn handle_member_reports(
        &mut self,
        failover: &FailoverService,
        bytes: &[u8],
    ) -> Result<(), HaSlaveDisconnectReason> {
        let mut reported_position = None;
        let mut echoed_ping_time = None;
        self.reports.feed(bytes, |report| {
            if self.handshake_reports.len() < ReplicaHandshake::REPORTS {
                self.handshake_reports.push(report);
            } else if let Ok(position) = u64::try_from(report) {
                reported_position = Some(position);
            } else {
                echoed_ping_time = Some(Duration::from_millis(!report as u64));
            }
        });
        self.last_read_at = Instant::now();

        // Begin the stream once the handshake is complete. Until then, there is nothing else to do.
        if self.member_session.is_none()
            && self.handshake_reports.len() == ReplicaHandshake::REPORTS
        {
            self.accept_member(failover)?;
        }
        let (
            Some(MemberSession {
                epoch,
                connection_id,
            }),
            Some(replica),
        ) = (self.member_session, &self.replica)
        else {
            return Ok(());
        };

        let broker = &self.ha_context.broker;
        let log_end = broker.store.written_offset();
        let now = failover.now();

        // If `bytes` held no acknowledgement, the slave's position is still the previous one.
        let position =
            reported_position.unwrap_or_else(|| replica.acked_offset.load(Ordering::Relaxed));

        // A slave cannot acknowledge data or echo a ping that this master has not sent yet.
        let is_ping_in_future = echoed_ping_time.is_some_and(|sent_at| sent_at > now);
        if position > self.next_phy_offset || is_ping_in_future {
            return Err(HaSlaveDisconnectReason::ReportAheadOfStream);
        }

        replica.acked_offset.store(position, Ordering::Release);
        let now_ms = broker.node.clock.now_ms();
        replica.acked_at_ms.store(now_ms, Ordering::Relaxed);

        // Pass the slave's progress to the tracker of the in-sync set.
        // - An echoed ping may extend this master's *lease*, the time during which no other master
        //   can be elected.
        // - The position may advance the *confirm offset*, up to which all in-sync members have the
        //   log.
        //
        // `tracker.report` returns false if the slave has since opened a newer connection.
        let record_progress = |tracker: &mut SyncStateSetTracker| {
            if let Some(sent_at) = echoed_ping_time {
                tracker.confirm_heartbeat(connection_id, sent_at);
            }
            tracker.report(connection_id, position, log_end, now)
        };
        let (is_newest_connection, _watermarks) = failover
            .update_slave_tracker(epoch, record_progress)
            .ok_or(HaSlaveDisconnectReason::EpochEnded)?;
        if !is_newest_connection {
            return Err(HaSlaveDisconnectReason::Replaced);
        }
        Ok(())
    }

    /// Completes the handshake of a slave in controller mode, and begins its stream at the end of
    /// the slave's log.
    ///
    /// Fails unless all of these hold:
    ///
    /// - The peer is another member of this broker's group.
    /// - This broker is still the master of the epoch that the handshake names.
    /// - This broker's log contains the position at which the slave's log ends.
    fn accept_member(&mut self, failover: &FailoverService) -> Result<(), HaSlaveDisconnectReason> {
        let ReplicaHandshake {
            master_epoch: epoch,
            replica_id,
            max_phy_offset: slave_log_end,
        } = ReplicaHandshake::from_reports(&self.handshake_reports)
            .ok_or(HaSlaveDisconnectReason::ControllerModeRequired)?;
        let master_log_end = self.ha_context.broker.store.written_offset();

        let is_other_member = failover.member().state().is_some_and(|state| {
            state.members.contains_key(&replica_id) && state.master != replica_id
        });
        if !is_other_member {
            // The peer may be a new member that this master does not know yet, because the
            // controller may learn of a member one heartbeat before the master does. That is not a
            // fault, so return `EpochEnded`, which closes the connection without a warning. The
            // slave then tries again.
            return Err(HaSlaveDisconnectReason::EpochEnded);
        }

        self.next_phy_offset = self.check_position(slave_log_end, master_log_end)?;

        // Register the connection with the tracker of the in-sync set. `update_slave_tracker`
        // returns `None` if this broker is no longer the master of `epoch`.
        let now = failover.now();
        let connect = |tracker: &mut SyncStateSetTracker| {
            tracker.connect(replica_id, slave_log_end, master_log_end, now)
        };
        let (connection_id, _watermarks) = failover
            .update_slave_tracker(epoch, connect)
            .ok_or(HaSlaveDisconnectReason::EpochEnded)?;
        self.member_session = Some(MemberSession {
            epoch,
            connection_id,
        });

        self.add_replica(slave_log_end);
        failover.publish_member_state();
        self.queue_heartbeat_if_due();
        Ok(())
    }

    /// In controller mode: fails if this broker is no longer the master of the epoch in which this
    /// connection began.
    fn ensure_epoch_is_current(&self) -> Result<(), HaSlaveDisconnectReason> {
        match (self.ha_context.failover(), self.member_session) {
            (Some(failover), Some(MemberSession { epoch, .. }))
                if failover.member().tracker(epoch).is_none() =>
            {
                Err(HaSlaveDisconnectReason::EpochEnded)
            }
            _ => Ok(()),
        }
    }

    /// With fixed roles: returns the log position at which the stream to this slave begins.
    /// `log_end` is the end of this broker's log. Fails if this broker's role does not allow it to
    /// serve the slave.
    fn start_position(
        &self,
        start: HaStreamStartPosition,
        log_end: u64,
    ) -> Result<u64, HaSlaveDisconnectReason> {
        let store = &self.ha_context.broker.store;
        let role = self.ha_context.broker.node.role.current().role;
        let is_master = role == ReplicaRole::Master;

        match start {
            // Only a RocketCluster slave asks for an exact position, and it has already compared
            // its log with this broker's log. So this broker may serve that slave even without
            // being master. A broker whose role is still undecided must also have begun to accept
            // slaves.
            HaStreamStartPosition::Exactly(position)
                if role != ReplicaRole::Undecided
                    || self.ha_context.broker.node.accepts_slaves() =>
            {
                self.check_position(position, log_end)
            }

            // `At` and `LastFile` are the requests of Apache's protocol. Only a master serves them.
            HaStreamStartPosition::At(position) if is_master => {
                self.check_position(position, log_end)
            }
            HaStreamStartPosition::LastFile if is_master => {
                let last_file_start = log_end - log_end % store.segment_size();
                Ok(last_file_start.max(store.min_phy_offset()))
            }

            // Refuse all other cases. They include `Member`, because a slave in controller mode
            // cannot copy from a broker with a fixed role.
            _ => Err(HaSlaveDisconnectReason::WrongRole(role)),
        }
    }

    fn check_position(&self, position: u64, written: u64) -> Result<u64, HaSlaveDisconnectReason> {
        let oldest = self.ha_context.broker.store.min_phy_offset();
        if (oldest..=written).contains(&position) {
            return Ok(position);
        }
        Err(HaSlaveDisconnectReason::StartOutOfRange {
            position,
            oldest,
            written,
        })
    }

    /// Fills the send buffer with chunks of the log. Returns false if that part of the log is not
    /// in memory.
    fn fill_from_memory(&mut self) -> Result<bool, HaSlaveDisconnectReason> {
        if self.next_phy_offset < self.ha_context.broker.store.oldest_in_memory() {
            return Ok(false);
        }

        self.reset_send_buffer();
        let broker = &self.ha_context.broker;
        let mut buffer = std::mem::take(&mut self.send_buffer);
        let start_offset = self.next_phy_offset;
        let batch = batch_size(&broker.node.config());
        let range = start_offset..start_offset + WRITE_FROM_MEMORY as u64;
        let next_offset = append_chunks(&broker.store, range, batch, &mut buffer)?;
        self.set_send_buffer(buffer, next_offset).map(|()| true)
    }

    /// Empties the send buffer, and starts it with a heartbeat if one is due.
    fn reset_send_buffer(&mut self) {
        self.send_buffer.clear();
        self.send_buffer_sent_bytes = 0;
        self.queue_heartbeat_if_due();
    }

    /// Installs `buffer` as the send buffer. `buffer` holds log data up to `next_offset`.
    fn set_send_buffer(
        &mut self,
        buffer: Vec<u8>,
        next_offset: u64,
    ) -> Result<(), HaSlaveDisconnectReason> {
        // Check the epoch again. If it ended while `buffer` was being filled, this broker may have
        // truncated its log, so the data in `buffer` must not be sent.
        self.ensure_epoch_is_current()?;

        if let Some(replica) = &self.replica {
            replica
                .transferred_bytes
                .fetch_add(next_offset - self.next_phy_offset, Ordering::Relaxed);
            replica.sent_offset.store(next_offset, Ordering::Relaxed);
        }

        self.send_buffer = buffer;
        self.next_phy_offset = next_offset;
        Ok(())
    }

    /// Appends a heartbeat to the send buffer if one is due. As in upstream, a heartbeat is sent
    /// before any log data.
    ///
    /// - In controller mode, the heartbeat has two parts. Every call appends the *confirm offset*,
    ///   up to which all in-sync members have the log. Once per [`HEARTBEAT_INTERVAL`], the call
    ///   also appends a *ping*, a timestamp that the slave echoes.
    /// - With fixed roles, the heartbeat is an empty chunk. It is due when nothing has been written
    ///   for `haSendHeartbeatInterval`.
    fn queue_heartbeat_if_due(&mut self) {
        // In controller mode, once the handshake is done, send the confirm offset and possibly a
        // ping.
        if let Some(failover) = self.ha_context.failover()
            && let Some(MemberSession { epoch, .. }) = self.member_session
        {
            if let Some(confirm_offset) = failover.confirm_offset_for_slaves(epoch) {
                self.send_buffer
                    .extend_from_slice(&encode_confirm(confirm_offset));
            }

            // The timer that triggers heartbeats may fire slightly before the interval has passed.
            // Compare with half of the interval, so that the ping is not skipped in that case.
            let is_ping_due = self
                .pinged_at
                .is_none_or(|pinged_at| pinged_at.elapsed() >= HEARTBEAT_INTERVAL / 2);
            if is_ping_due {
                self.pinged_at = Some(Instant::now());
                let time_ms = failover.now().as_millis() as u64;
                self.send_buffer.extend_from_slice(&encode_ping(time_ms));
            }
            return;
        }

        // With fixed roles, a heartbeat is due when nothing has been written for a while.
        let heartbeat_interval = milliseconds(
            self.ha_context
                .broker
                .node
                .config()
                .ha_send_heartbeat_interval,
        );
        if self.last_write_at.elapsed() >= heartbeat_interval {
            let chunk_len = 0;
            self.send_buffer
                .extend_from_slice(&encode_header(self.next_phy_offset, chunk_len));
        }
    }

    /// Does the periodic work: detects a silent slave, sends heartbeats and samples the throughput.
    fn tick(&mut self) -> Result<(), HaSlaveDisconnectReason> {
        self.ensure_epoch_is_current()?;

        let idle_timeout = milliseconds(
            self.ha_context
                .broker
                .node
                .config()
                .ha_housekeeping_interval,
        );
        if self.last_read_at.elapsed() > idle_timeout {
            return Err(HaSlaveDisconnectReason::IdleTimeout(idle_timeout));
        }

        // `reset_send_buffer` queues a heartbeat if one is due.
        let is_streaming = self.replica.is_some();
        if is_streaming && self.is_send_buffer_drained() {
            self.reset_send_buffer();
        }

        self.sample_throughput();
        Ok(())
    }

    /// Updates the slave's throughput, at most once per second.
    fn sample_throughput(&mut self) {
        let sample_age = self.rate_sampled_at.elapsed();
        if let Some(replica) = &self.replica
            && sample_age >= Duration::from_secs(1)
        {
            let total = replica.transferred_bytes.load(Ordering::Relaxed);
            let rate = (total - self.bytes_at_rate_sample) as f64 / sample_age.as_secs_f64();
            replica
                .bytes_per_second
                .store(rate as u64, Ordering::Relaxed);
            self.bytes_at_rate_sample = total;
            self.rate_sampled_at = Instant::now();
        }
    }
}

fn batch_size(config: &BrokerConfig) -> usize {
    usize::try_from(config.ha_transfer_batch_size).unwrap_or(1024)
}

fn milliseconds(value: i32) -> Duration {
    Duration::from_millis(u64::try_from(value).unwrap_or(0))
}

/// Appends the written part of `range` to `out`, in chunks of at most `max_chunk_bytes` bytes.
/// Returns the position after the last chunk.
fn append_chunks(
    store: &store::MessageStore,
    range: std::ops::Range<u64>,
    max_chunk_bytes: usize,
    out: &mut Vec<u8>,
) -> Result<u64, HaSlaveDisconnectReason> {
    let mut offset = range.start;
    while offset < range.end.min(store.written_offset()) {
        // Reserve room for the header, which is filled in once the size of the chunk is known.
        let header_start = out.len();
        out.resize(header_start + HEADER_BYTES, 0);
        let max_bytes = max_chunk_bytes.min((range.end - offset) as usize);
        let size = store.read_range(offset, max_bytes, out)?;
        let size_field =
            u32::try_from(size).map_err(|_| HaSlaveDisconnectReason::ChunkTooLarge(size))?;
        out[header_start..header_start + HEADER_BYTES]
            .copy_from_slice(&encode_header(offset, size_field));
        offset += size as u64;
    }
    Ok(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_read_rate_limit_is_shared_by_all_slaves() {
        let now = Instant::now();
        let mut budget = HaDiskReadLimiter::default();
        assert_eq!(budget.take(1 << 30, 0, now), None, "no bound");
        assert_eq!(budget.take(1_000, 100_000, now), None, "a burst");
        let until = budget.take(9_000, 100_000, now).unwrap();
        assert_eq!(until - now, Duration::from_millis(100));
        let later = now + Duration::from_secs(5);
        assert_eq!(budget.take(4_000, 100_000, later), None, "nothing is owed");
    }

    #[test]
    fn catch_up_rate_spares_in_sync_slaves_and_exceeds_log_growth() {
        let config = BrokerConfig {
            ha_catch_up_bytes_per_second: 1_000,
            ha_max_gap_not_in_sync: 500,
            ..BrokerConfig::default()
        };
        assert_eq!(catch_up_rate(&config, 500, 0), 0);
        assert_eq!(catch_up_rate(&config, 501, 0), 1_000);
        assert_eq!(catch_up_rate(&config, 501, 700), 1_400);
        let config = BrokerConfig {
            ha_catch_up_bytes_per_second: 0,
            ..config
        };
        assert_eq!(catch_up_rate(&config, 1 << 40, 700), 0);
    }
}
