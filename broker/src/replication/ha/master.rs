//! The master's side of replication: one task for each slave, on the replication thread.
//!
//! The newest part of the log is copied from memory. Older parts are read by a thread that may
//! block, no faster than `haCatchUpBytesPerSecond`, so that a slave that catches up leaves enough
//! of the disk to clients.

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
use controller::in_sync::{SlaveReplicationConnectionId, SyncStateSetTracker};
use memory::ConnectionTaskSet;
use remoting::listen::canonical;
use remoting::tls::MaybeTlsStream;
use runtime::net::{TcpListener, TcpStream};
use runtime::sync::Mutex;
use smallvec::SmallVec;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};

use super::failover::ControllerModeFailoverService;
use super::protocol::{
    HEADER_BYTES, HaStreamStartPosition, ReplicaHandshake, SlaveOffsetReportReader, encode_confirm,
    encode_header, encode_ping,
};
use super::replicas::{InSyncReplicaPolicy, SlaveReplica};
use super::{HaContext, HaService, TICK};

/// Limit of connections; a further one replaces the oldest that is not a slave yet, or is closed.
const MAX_SLAVES: usize = 64;
/// Limit of bytes that are written to the socket at once, read from memory and from disk.
const WRITE_FROM_MEMORY: usize = 256 << 10;
const WRITE_FROM_DISK: usize = 1 << 20;
/// Reads from disk may exceed the rate for this long before they pause.
const BURST: Duration = Duration::from_millis(50);
/// Interval in which a master without slaves checks whether it has one now.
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
    #[error("the slave reports what it has not been sent")]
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
    /// Counts this many bytes. Returns the time until which the caller must pause, if it must.
    fn take(&mut self, bytes: u64, rate: u64, now: Instant) -> Option<Instant> {
        if rate == 0 {
            return None;
        }
        let cost = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let paid = self.next_read_at.map_or(now, |paid| paid.max(now)) + cost;
        self.next_read_at = Some(paid);
        (paid > now + BURST).then_some(paid)
    }
}

/// Limit in bytes per second for a slave that is `behind` bytes behind, while the log grows by
/// `growth` bytes per second; 0 means no limit. A slave that is in sync has no limit. The limit is
/// at least twice the growth, so that every slave catches up.
fn catch_up_rate(config: &BrokerConfig, behind: u64, growth: u64) -> u64 {
    let bytes = |value: i64| u64::try_from(value).unwrap_or(0);
    match bytes(config.ha_catch_up_bytes_per_second) {
        0 => 0,
        _ if behind <= bytes(config.ha_max_gap_not_in_sync) => 0,
        rate => rate.max(growth.saturating_mul(2)),
    }
}

/// Accepts slaves until the broker stops.
pub(super) async fn accept(node: &HaContext, listener: TcpListener) {
    let mut slaves = ConnectionTaskSet::for_servers(MAX_SLAVES);
    loop {
        slaves.let_replaced_close().await;
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    let node = node.clone();
                    let peer = canonical(peer);
                    let Ok(slot) = slaves.make_room() else {
                        tracing::warn!(%peer, "too many slaves");
                        continue;
                    };
                    // All tasks run on this thread, so none becomes a slave while it is replaced.
                    let broker = Arc::clone(&node.broker);
                    let is_slave = move || broker.replicas.slaves().iter().any(|slave| slave.peer == peer);
                    slaves.spawn(is_slave, async move {
                        let _slot = slot;
                        serve(&node, stream, peer).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a slave");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(_) = slaves.join_next() => {}
        }
    }
}

/// In regular intervals: answers sends that waited too long for slaves, checks which slaves are
/// still in sync, and measures the growth of the log.
pub(super) async fn tick_loop(node: &HaContext) {
    let HaContext { broker, ha, .. } = node;
    let mut from = broker.store.written_offset();
    let mut since = Instant::now();
    loop {
        let idle = broker.pending_send_acks.waiting() == 0 && broker.replicas.slaves().is_empty();
        sleep(if idle { IDLE_TICK } else { TICK }).await;
        if since.elapsed() >= IDLE_TICK {
            let end = broker.store.written_offset();
            let passed = since.elapsed().as_secs_f64();
            let growth = end.saturating_sub(from) as f64 / passed;
            ha.log_growth_bytes_per_second
                .store(growth as u64, Ordering::Relaxed);
            (from, since) = (end, Instant::now());
        }
        if idle {
            continue;
        }
        release_acks(node);
        let timeout =
            Duration::from_millis(u64::try_from(broker.node.config().slave_timeout).unwrap_or(0));
        if let Some(before) = Instant::now().checked_sub(timeout) {
            broker
                .pending_send_acks
                .expire_replicated(before, broker.replicas.replicated_position());
        }
    }
}

/// Releases the responses that a change can affect: a slave reported its position, connected or
/// disconnected.
fn release_acks(node: &HaContext) {
    let broker = &node.broker;
    let rule = InSyncReplicaPolicy::new(&broker.node.config());
    if node.failover().is_none()
        && broker
            .replicas
            .evaluate(broker.store.written_offset(), &rule)
    {
        broker.pending_send_acks.release_replicated(
            &broker.store.watermarks(),
            broker.replicas.replicated_position(),
        );
    }
}

async fn serve(node: &HaContext, stream: TcpStream, peer: SocketAddr) {
    let _ = stream.set_nodelay(true);
    // A slave begins with its report.
    let silence = milliseconds(node.broker.node.config().ha_housekeeping_interval);
    let accepted = timeout(silence, node.broker.node.tls.accept_peer_or_log(stream)).await;
    let Ok(Ok(stream)) = accepted else {
        return;
    };
    let connection = Arc::new(Mutex::new(HaConnection::new(node, stream, peer)));
    {
        let mut all = node.ha.slave_connections.lock();
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&connection));
    }
    let end = run(node, &connection).await;
    let mut slave = connection.lock();
    if let Some(replica) = slave.replica.take() {
        node.broker.replicas.remove(&replica);
        release_acks(node);
    }
    if let (Some(failover), Some((epoch, connection))) =
        (node.failover(), slave.master_epoch_and_connection_id)
    {
        failover.with_slaves(epoch, |slaves| slaves.disconnect(connection));
        failover.refresh();
    }
    match end {
        Ok(()) => tracing::info!(%peer, "the slave closed its connection"),
        // An election ends all connections, and the in-sync set shows what matters.
        Err(reason)
            if slave.master_epoch_and_connection_id.is_some()
                || matches!(reason, HaSlaveDisconnectReason::EpochEnded) =>
        {
            tracing::info!(%peer, %reason, "replication to the slave ended");
        }
        Err(reason) => tracing::warn!(%peer, %reason, "replication to the slave ended"),
    }
}

/// Sends the end of the log to the slaves that wait for it, without waking their tasks. These do
/// whatever does not succeed at once.
pub(super) fn send_new_data(ha: &HaService) {
    let connections: SmallVec<[_; 4]> = ha
        .slave_connections
        .lock()
        .iter()
        .filter_map(Weak::upgrade)
        .collect();
    let mut is_done = true;
    for connection in connections {
        is_done &= connection
            .try_lock()
            .is_some_and(|mut slave| slave.try_send());
    }
    if !is_done {
        ha.send_notifier.raise();
    }
}

/// Sends the log and handles reports until the connection ends.
async fn run(
    node: &HaContext,
    connection: &Mutex<HaConnection>,
) -> Result<(), HaSlaveDisconnectReason> {
    let mut input = [0; 1024];
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut pause = pin!(sleep_until(Instant::now()));
    loop {
        let has_filled = {
            let mut slave = connection.lock();
            slave.is_waiting_for_data = false;
            !slave.may_fill() || slave.fill_from_memory()?
        };
        if !has_filled && let Some(until) = fill_from_disk(node, connection).await? {
            pause.as_mut().reset(until);
        }
        let (waits, is_paused, next) = {
            let mut slave = connection.lock();
            slave.is_waiting_for_data = slave.is_idle();
            let is_paused = slave.disk_reads_paused_until.is_some();
            (slave.is_waiting_for_data, is_paused, slave.next_phy_offset)
        };
        let moved = node
            .ha
            .send_notifier
            .moved_unless(|| node.broker.store.written_offset() > next);
        let transferred =
            std::future::poll_fn(|cx| connection.lock().poll_transfer(cx, &mut input));
        tokio::select! {
            transferred = transferred => match (transferred?, node.failover()) {
                (HaSocketIoOutcome::Received(0), _) => return Ok(()),
                (HaSocketIoOutcome::Received(n), Some(failover)) => {
                    connection.lock().handle_member_reports(failover, &input[..n])?;
                }
                (HaSocketIoOutcome::Received(n), None) => connection.lock().handle_reports(&input[..n])?,
                (HaSocketIoOutcome::Sent, _) => {}
            },
            () = moved, if waits => {}
            () = pause.as_mut(), if is_paused => connection.lock().disk_reads_paused_until = None,
            _ = tick.tick() => connection.lock().tick()?,
        }
    }
}

/// Fills the output with old chunks. Returns until when the next such read must wait, if it must.
async fn fill_from_disk(
    node: &HaContext,
    connection: &Mutex<HaConnection>,
) -> Result<Option<Instant>, HaSlaveDisconnectReason> {
    let store = Arc::clone(&node.broker.store);
    let config = node.broker.node.config();
    let (from, mut out) = {
        let mut slave = connection.lock();
        slave.begin_output();
        (
            slave.next_phy_offset,
            std::mem::take(&mut slave.send_buffer),
        )
    };
    let batch = batch_size(&config);
    let read = runtime::task::spawn_blocking(move || {
        chunks(&store, from, batch, WRITE_FROM_DISK, &mut out).map(|next| (out, next))
    });
    let (out, next) = read.await??;
    let behind = node.broker.store.written_offset().saturating_sub(next);
    let growth = node.ha.log_growth_bytes_per_second.load(Ordering::Relaxed);
    let rate = catch_up_rate(&config, behind, growth);
    let paused_until = node
        .ha
        .disk_read_limiter
        .lock()
        .take(next - from, rate, Instant::now());
    let mut slave = connection.lock();
    slave.disk_reads_paused_until = paused_until;
    slave.end_output(out, next)?;
    Ok(paused_until)
}

/// What [`HaConnection::poll_transfer`] did.
enum HaSocketIoOutcome {
    Received(usize),
    Sent,
}

/// Only [`HaConnection::try_send`] is called on other threads than that of replication.
pub(super) struct HaConnection {
    ha_context: HaContext,
    stream: MaybeTlsStream,
    peer: SocketAddr,
    /// Set after the slave's first report.
    replica: Option<Arc<SlaveReplica>>,
    reports: SlaveOffsetReportReader,
    /// In controller mode: the reports of the handshake so far, and its result with the epoch.
    partial_handshake_values: Vec<i64>,
    master_epoch_and_connection_id: Option<(u64, SlaveReplicationConnectionId)>,
    pinged_at: Option<Instant>,
    next_phy_offset: u64,
    send_buffer: Vec<u8>,
    /// Number of bytes of `send_buffer` that are sent.
    send_buffer_sent_bytes: usize,
    disk_reads_paused_until: Option<Instant>,
    /// The task has sent everything, and waits for the log to grow.
    is_waiting_for_data: bool,
    last_read_at: Instant,
    last_write_at: Instant,
    rate_sampled_at: Instant,
    bytes_since_rate_sample: u64,
}

impl HaConnection {
    fn new(node: &HaContext, stream: MaybeTlsStream, peer: SocketAddr) -> Self {
        let now = Instant::now();
        Self {
            ha_context: node.clone(),
            stream,
            peer,
            replica: None,
            reports: SlaveOffsetReportReader::default(),
            partial_handshake_values: Vec::new(),
            master_epoch_and_connection_id: None,
            pinged_at: None,
            next_phy_offset: 0,
            send_buffer: Vec::new(),
            send_buffer_sent_bytes: 0,
            disk_reads_paused_until: None,
            is_waiting_for_data: false,
            last_read_at: now,
            last_write_at: now,
            rate_sampled_at: now,
            bytes_since_rate_sample: 0,
        }
    }

    /// Reads a report, or else writes what is unsent. Reports are few, so they never keep data back.
    fn poll_transfer(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut [u8],
    ) -> Poll<io::Result<HaSocketIoOutcome>> {
        let mut read = ReadBuf::new(input);
        if let Poll::Ready(done) = Pin::new(&mut self.stream).poll_read(cx, &mut read) {
            return Poll::Ready(done.map(|()| HaSocketIoOutcome::Received(read.filled().len())));
        }
        if self.send_buffer_sent_bytes == self.send_buffer.len() {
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

    /// Sends new data if the task waits for it. Returns false if the task has to be woken. It then
    /// registers its own waker, and meets any error itself.
    fn try_send(&mut self) -> bool {
        if !self.is_waiting_for_data {
            return true;
        }
        if self.may_fill() {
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
        self.is_idle() && !self.may_fill()
    }

    /// Whether the stream has begun, and only the end of the log keeps it from going on.
    fn is_idle(&self) -> bool {
        self.replica.is_some()
            && self.send_buffer_sent_bytes == self.send_buffer.len()
            && self.disk_reads_paused_until.is_none()
    }

    fn may_fill(&self) -> bool {
        self.is_idle() && self.ha_context.broker.store.written_offset() > self.next_phy_offset
    }

    /// Handles reports of the slave. The first one says where the stream begins; each says how much
    /// the slave has.
    fn handle_reports(&mut self, bytes: &[u8]) -> Result<(), HaSlaveDisconnectReason> {
        let mut first = None;
        let mut last = None;
        self.reports.feed(bytes, |report| {
            first.get_or_insert(report);
            last = Some(report);
        });
        self.last_read_at = Instant::now();
        let (Some(first), Some(last)) = (first, last) else {
            return Ok(());
        };
        let now_ms = self.ha_context.broker.node.clock.now_ms();
        let begun = self.replica.is_some();
        let written = self.ha_context.broker.store.written_offset();
        let replica = match &self.replica {
            Some(replica) => replica,
            None => {
                self.next_phy_offset =
                    self.begin(HaStreamStartPosition::from_report(first), written)?;
                // A stock slave with an empty log has nothing, wherever its stream begins.
                let has = u64::try_from(first).unwrap_or(!first as u64);
                self.add_replica(has)
            }
        };
        if begun || last != first {
            let Some(acked) = u64::try_from(last).ok().filter(|acked| *acked <= written) else {
                return Err(HaSlaveDisconnectReason::ReportOutOfRange {
                    position: last,
                    written,
                });
            };
            replica.acked_offset.store(acked, Ordering::Release);
        }
        replica.acked_at_ms.store(now_ms, Ordering::Relaxed);
        release_acks(&self.ha_context);
        Ok(())
    }

    fn add_replica(&mut self, position: u64) -> &Arc<SlaveReplica> {
        let broker = &self.ha_context.broker;
        let now_ms = broker.node.clock.now_ms();
        let replica = Arc::new(SlaveReplica {
            replica_id: self
                .master_epoch_and_connection_id
                .map(|(_, connection)| connection.replica_id),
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

    /// [`Self::handle_reports`] in controller mode.
    fn handle_member_reports(
        &mut self,
        failover: &ControllerModeFailoverService,
        bytes: &[u8],
    ) -> Result<(), HaSlaveDisconnectReason> {
        let mut position = None;
        let mut echo = None;
        self.reports
            .feed(bytes, |report| match u64::try_from(report) {
                _ if self.partial_handshake_values.len() < ReplicaHandshake::REPORTS => {
                    self.partial_handshake_values.push(report)
                }
                Ok(reported) => position = Some(reported),
                Err(_) => echo = Some(Duration::from_millis(!report as u64)),
            });
        self.last_read_at = Instant::now();
        if self.master_epoch_and_connection_id.is_none()
            && self.partial_handshake_values.len() == ReplicaHandshake::REPORTS
        {
            self.accept_member(failover)?;
        }
        let (Some((epoch, connection)), Some(replica)) =
            (self.master_epoch_and_connection_id, &self.replica)
        else {
            return Ok(());
        };
        let broker = &self.ha_context.broker;
        let written = broker.store.written_offset();
        let now = failover.now();
        let position = position.unwrap_or_else(|| replica.acked_offset.load(Ordering::Relaxed));
        if position > self.next_phy_offset || echo.is_some_and(|sent_at| sent_at > now) {
            return Err(HaSlaveDisconnectReason::ReportAheadOfStream);
        }
        replica.acked_offset.store(position, Ordering::Release);
        let now_ms = broker.node.clock.now_ms();
        replica.acked_at_ms.store(now_ms, Ordering::Relaxed);
        let report = |slaves: &mut SyncStateSetTracker| {
            if let Some(sent_at) = echo {
                slaves.confirm_heartbeat(connection, sent_at);
            }
            slaves.report(connection, position, written, now)
        };
        let (is_current, _) = failover
            .with_slaves(epoch, report)
            .ok_or(HaSlaveDisconnectReason::EpochEnded)?;
        is_current
            .then_some(())
            .ok_or(HaSlaveDisconnectReason::Replaced)
    }

    fn accept_member(
        &mut self,
        failover: &ControllerModeFailoverService,
    ) -> Result<(), HaSlaveDisconnectReason> {
        let ReplicaHandshake {
            master_epoch: epoch,
            replica_id,
            max_phy_offset,
        } = ReplicaHandshake::from_reports(&self.partial_handshake_values)
            .ok_or(HaSlaveDisconnectReason::ControllerModeRequired)?;
        let written = self.ha_context.broker.store.written_offset();
        let is_slave = failover.member().state().is_some_and(|state| {
            state.members.contains_key(&replica_id) && state.master != replica_id
        });
        if !is_slave {
            // A new member may be known to the controller a heartbeat earlier than here.
            return Err(HaSlaveDisconnectReason::EpochEnded);
        }
        self.next_phy_offset = self.check_position(max_phy_offset, written)?;
        let now = failover.now();
        let connect = |slaves: &mut SyncStateSetTracker| {
            slaves.connect(replica_id, max_phy_offset, written, now)
        };
        let (connection, _) = failover
            .with_slaves(epoch, connect)
            .ok_or(HaSlaveDisconnectReason::EpochEnded)?;
        self.master_epoch_and_connection_id = Some((epoch, connection));
        self.add_replica(max_phy_offset);
        failover.refresh();
        self.heartbeat_if_due();
        Ok(())
    }

    fn check_epoch(&self) -> Result<(), HaSlaveDisconnectReason> {
        match (
            self.ha_context.failover(),
            self.master_epoch_and_connection_id,
        ) {
            (Some(failover), Some((epoch, _))) if failover.member().tracker(epoch).is_none() => {
                Err(HaSlaveDisconnectReason::EpochEnded)
            }
            _ => Ok(()),
        }
    }

    /// The position at which the stream for this slave begins.
    fn begin(
        &self,
        start: HaStreamStartPosition,
        written: u64,
    ) -> Result<u64, HaSlaveDisconnectReason> {
        let store = &self.ha_context.broker.store;
        let role = self.ha_context.broker.node.role.current().role;
        let serves = match start {
            HaStreamStartPosition::Exactly(_) => {
                role != ReplicaRole::Undecided || self.ha_context.broker.node.accepts_slaves()
            }
            HaStreamStartPosition::LastFile | HaStreamStartPosition::At(_) => {
                role == ReplicaRole::Master
            }
            HaStreamStartPosition::Member(_) => false,
        };
        if !serves {
            return Err(HaSlaveDisconnectReason::WrongRole(role));
        }
        match start {
            HaStreamStartPosition::At(position) | HaStreamStartPosition::Exactly(position) => {
                self.check_position(position, written)
            }
            _ => Ok((written - written % store.segment_size()).max(store.min_phy_offset())),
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

    /// Fills the output with chunks. Returns false if they are not in memory.
    fn fill_from_memory(&mut self) -> Result<bool, HaSlaveDisconnectReason> {
        if self.next_phy_offset < self.ha_context.broker.store.oldest_in_memory() {
            return Ok(false);
        }
        self.begin_output();
        let broker = &self.ha_context.broker;
        let mut out = std::mem::take(&mut self.send_buffer);
        let from = self.next_phy_offset;
        let batch = batch_size(&broker.node.config());
        let next = chunks(&broker.store, from, batch, WRITE_FROM_MEMORY, &mut out)?;
        self.end_output(out, next).map(|()| true)
    }

    fn begin_output(&mut self) {
        self.send_buffer.clear();
        self.send_buffer_sent_bytes = 0;
        self.heartbeat_if_due();
    }

    /// Makes `out`, which has the log up to `next`, the output.
    fn end_output(&mut self, out: Vec<u8>, next: u64) -> Result<(), HaSlaveDisconnectReason> {
        // A former master may have cut its log while it was read.
        self.check_epoch()?;
        if let Some(replica) = &self.replica {
            replica
                .transferred_bytes
                .fetch_add(next - self.next_phy_offset, Ordering::Relaxed);
            replica.sent_offset.store(next, Ordering::Relaxed);
        }
        (self.send_buffer, self.next_phy_offset) = (out, next);
        Ok(())
    }

    /// Sends a heartbeat if one is due. This comes before data, as in upstream.
    fn heartbeat_if_due(&mut self) {
        if let (Some(failover), Some((epoch, _))) = (
            self.ha_context.failover(),
            self.master_epoch_and_connection_id,
        ) {
            if let Some(confirm) = failover.confirm_mark(epoch) {
                self.send_buffer.extend_from_slice(&encode_confirm(confirm));
            }
            // Half of the interval, so that a tick that comes a little early sends one, too.
            if self
                .pinged_at
                .is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL / 2)
            {
                self.pinged_at = Some(Instant::now());
                let time_ms = failover.now().as_millis() as u64;
                self.send_buffer.extend_from_slice(&encode_ping(time_ms));
            }
            return;
        }
        let after = milliseconds(
            self.ha_context
                .broker
                .node
                .config()
                .ha_send_heartbeat_interval,
        );
        if self.last_write_at.elapsed() >= after {
            self.send_buffer
                .extend_from_slice(&encode_header(self.next_phy_offset, 0));
        }
    }

    fn tick(&mut self) -> Result<(), HaSlaveDisconnectReason> {
        self.check_epoch()?;
        let limit = milliseconds(
            self.ha_context
                .broker
                .node
                .config()
                .ha_housekeeping_interval,
        );
        if self.last_read_at.elapsed() > limit {
            return Err(HaSlaveDisconnectReason::IdleTimeout(limit));
        }
        if self.replica.is_some() && self.send_buffer_sent_bytes == self.send_buffer.len() {
            self.begin_output();
        }
        let since = self.rate_sampled_at.elapsed();
        if let Some(replica) = &self.replica
            && since >= Duration::from_secs(1)
        {
            let total = replica.transferred_bytes.load(Ordering::Relaxed);
            let rate = (total - self.bytes_since_rate_sample) as f64 / since.as_secs_f64();
            replica
                .bytes_per_second
                .store(rate as u64, Ordering::Relaxed);
            self.bytes_since_rate_sample = total;
            self.rate_sampled_at = Instant::now();
        }
        Ok(())
    }
}

fn batch_size(config: &BrokerConfig) -> usize {
    usize::try_from(config.ha_transfer_batch_size).unwrap_or(1024)
}

fn milliseconds(value: i32) -> Duration {
    Duration::from_millis(u64::try_from(value).unwrap_or(0))
}

/// Appends chunks of at most `batch` bytes from `next` on, up to about `limit` bytes. Returns the
/// position behind them.
fn chunks(
    store: &store::MessageStore,
    mut next: u64,
    batch: usize,
    limit: usize,
    out: &mut Vec<u8>,
) -> Result<u64, HaSlaveDisconnectReason> {
    while out.len() < limit && next < store.written_offset() {
        let header = out.len();
        out.resize(header + HEADER_BYTES, 0);
        let size = store.read_range(next, batch, out)?;
        let size_field =
            u32::try_from(size).map_err(|_| HaSlaveDisconnectReason::ChunkTooLarge(size))?;
        out[header..header + HEADER_BYTES].copy_from_slice(&encode_header(next, size_field));
        next += size as u64;
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_from_disk_keeps_to_the_rate_over_all_slaves() {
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
    fn a_slave_in_sync_is_not_held_back_and_none_so_much_that_it_never_arrives() {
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
