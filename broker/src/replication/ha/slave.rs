//! The slave's side of replication: it finds its master, compares the two logs, and copies the
//! master's log.

use std::collections::VecDeque;
use std::io;
use std::mem::discriminant;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broker_core::node::role::{ReplicaRole, ReplicaRoleAndMasterInfo};
use remoting::LogThrottle;
use remoting::tls::MaybeTlsStream;
use runtime::net::TcpStream;
use runtime::task::spawn_blocking;
use store::{MessageStore, PutError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::divergence::{self, CommitLogComparison, PeerCommitLogChecksumClient};
use super::error::ReplicationError;
use super::peer::{self, PeerBrokerReplicationInfo};
use super::protocol::{HaStreamEvent, HaStreamStartPosition, HaTransferStreamDecoder};
use super::{HaContext, TICK};

/// First pause before a new attempt to reach the master; each further pause is twice as long.
/// Upstream waits 5 s. We begin earlier, because a synchronous master answers SLAVE_NOT_AVAILABLE
/// until its slave is back.
const FIRST_RETRY: Duration = Duration::from_millis(100);
const LAST_RETRY: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval in which a slave asks for the end of its master's log, to know how far it is behind.
const MASTER_END_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Size of the read buffer.
pub(super) const READ_BUFFER_BYTES: usize = 256 << 10;
/// Limit of the wait for a write or flush before a connection is opened.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before the next attempt when the store accepts nothing.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Addresses of the master.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MasterEndpoints {
    address: Option<String>,
    ha_address: Option<String>,
}

impl MasterEndpoints {
    fn of(node: &HaContext, role: &ReplicaRoleAndMasterInfo) -> Option<Self> {
        if role.role != ReplicaRole::Slave {
            return None;
        }
        let configured = &node.broker.node.settings.raw_config.ha_master_address;
        let ha_address = if configured.is_empty() {
            role.master.ha_address.clone()
        } else {
            Some(configured.clone())
        };
        let address = role.master.address.clone();
        (address.is_some() || ha_address.is_some()).then_some(Self {
            address,
            ha_address,
        })
    }

    /// Whether a stream that began with `other` may continue. It may if a name server currently
    /// does not know the master.
    fn agrees_with(&self, other: &Self) -> bool {
        let agree = |a: &Option<String>, b: &Option<String>| match (a, b) {
            (Some(a), Some(b)) => a == b,
            _ => true,
        };
        agree(&self.address, &other.address) && agree(&self.ha_address, &other.ha_address)
    }
}

/// Follows the master for as long as this broker is a slave.
pub(super) async fn run(node: &HaContext) {
    let broker = &node.broker;
    let mut role = broker.node.role.subscribe();
    let mut retry = FIRST_RETRY;
    let mut log_throttle = LogThrottle::for_starting_peer(Instant::now());
    loop {
        let target = MasterEndpoints::of(node, &role.borrow_and_update());
        let Some(target) = target else {
            broker
                .ha_client
                .set_disconnected(ReplicationError::MainAddressUnknown.to_string());
            if role.changed().await.is_err() {
                return;
            }
            continue;
        };
        let had = broker.store.appended_offset();
        let begun = Instant::now();
        let ended = {
            let mut follow = pin!(follow(node, &target));
            loop {
                tokio::select! {
                    ended = follow.as_mut() => break Some(ended),
                    changed = role.changed() => {
                        if changed.is_err() {
                            return;
                        }
                        let now = MasterEndpoints::of(node, &role.borrow_and_update());
                        if !now.is_some_and(|now| now.agrees_with(&target)) {
                            break None;
                        }
                    }
                }
            }
        };
        let Some(ended) = ended else {
            broker
                .ha_client
                .set_disconnected("the master has another address now".to_owned());
            continue;
        };
        let reason = ended
            .err()
            .unwrap_or(ReplicationError::ClosedByMaster)
            .to_string();
        if log_throttle.record_failure(Instant::now(), &reason) {
            tracing::warn!(
                master = target.ha_address.as_deref().or(target.address.as_deref()),
                reason,
                "not following the master"
            );
        }
        broker.ha_client.set_disconnected(reason);
        // If the connection worked or lasted long, the master is up: the next attempt comes soon.
        if broker.store.appended_offset() > had || begun.elapsed() > LAST_RETRY {
            retry = FIRST_RETRY;
            log_throttle.record_success(Instant::now());
        }
        let _ = timeout(retry, role.changed()).await;
        retry = (retry * 2).min(LAST_RETRY);
    }
}

/// What answers at the master's main address.
enum MasterSoftwareKind {
    RocketCluster(Box<PeerBrokerReplicationInfo>),
    Apache,
    /// Nothing listens at the default port, and there is no name server to tell another one.
    Unknown,
}

/// One connection, from the comparison of the logs to its end.
async fn follow(node: &HaContext, target: &MasterEndpoints) -> Result<(), ReplicationError> {
    wait_persisted(node).await?;
    let main = find_main_address(node, target).await?;
    let (master, _) = prepare_stream(node, target, &main).await?;
    let info = match &master {
        MasterSoftwareKind::RocketCluster(info) => Some(info),
        MasterSoftwareKind::Apache | MasterSoftwareKind::Unknown => None,
    };
    let address = target
        .ha_address
        .as_ref()
        .or(info.map(|info| &info.ha_address))
        .ok_or(ReplicationError::HaAddressUnknown)?;
    let native = info.is_some();
    let mut stream = connect(node, address, native).await?;
    // The master may have restarted with another log since the comparison. From now on, that would
    // end the connection.
    let (current, start) = prepare_stream(node, target, &main).await?;
    if discriminant(&current) != discriminant(&master) {
        return Err(ReplicationError::MasterReplaced);
    }
    record_connection(node, address, native);
    let main = (!matches!(master, MasterSoftwareKind::Unknown)).then_some(main.as_str());
    tokio::select! {
        ended = copy(node, &mut stream, start, None) => ended,
        () = watch_end(node, main, native) => Ok(()),
    }
}

/// The master's main address as a name server or the master has told it, or else the default.
async fn find_main_address(
    node: &HaContext,
    target: &MasterEndpoints,
) -> Result<String, ReplicationError> {
    let ha_client = &node.broker.ha_client;
    if target.address.is_some() {
        ha_client.update(|ha_client| ha_client.announced_master_address = None);
    }
    let announced = ha_client.status().announced_master_address;
    match target.address.as_ref().or(announced.as_ref()) {
        Some(reported) => Ok(peer::main_address(&node.client, &node.broker, reported).await),
        None => target
            .ha_address
            .as_deref()
            .and_then(default_main_address)
            .ok_or(ReplicationError::MainAddressUnknown),
    }
}

/// By default, a broker's main port is one below its replication port.
pub(super) fn default_main_address(ha_address: &str) -> Option<String> {
    let (host, port) = ha_address.rsplit_once(':')?;
    Some(format!(
        "{host}:{}",
        port.parse::<u16>().ok()?.checked_sub(1)?
    ))
}

/// Finds out what kind of master this is, and prepares this log for its stream.
async fn prepare_stream(
    node: &HaContext,
    target: &MasterEndpoints,
    main: &str,
) -> Result<(MasterSoftwareKind, HaStreamStartPosition), ReplicationError> {
    let broker = &node.broker;
    let prepared = match peer::fetch_master_info(&node.client, broker, main).await {
        Ok(Some(info)) => {
            check_ha_master_address(node, main, &info).await?;
            let start = align_with_master(node, main, &info).await?;
            (MasterSoftwareKind::RocketCluster(Box::new(info)), start)
        }
        Ok(None) => (
            MasterSoftwareKind::Apache,
            align_with_upstream(node, main).await?,
        ),
        Err(error)
            if error.is_connection_refused()
                && target.address.is_none()
                && broker.node.config().namesrv_addr.is_empty() =>
        {
            let start = match broker.store.appended_offset() {
                0 => HaStreamStartPosition::LastFile,
                end => HaStreamStartPosition::At(end),
            };
            (MasterSoftwareKind::Unknown, start)
        }
        Err(error) => return Err(error.into()),
    };
    broker
        .ha_client
        .update(|ha_client| ha_client.is_master_log_unrelated = Some(false));
    Ok(prepared)
}

/// Fails if `haMasterAddress` is known to lead to another broker than this master, as it does
/// after a promotion by hand. The stream would come from a log that was not compared.
async fn check_ha_master_address(
    node: &HaContext,
    main: &str,
    master: &PeerBrokerReplicationInfo,
) -> Result<(), ReplicationError> {
    let configured = &node.broker.node.settings.raw_config.ha_master_address;
    if let Some(address) = default_main_address(configured).filter(|address| address != main)
        && let Ok(Some(other)) = peer::fetch_peer_info(&node.client, &address).await
        && peer::at_host_of(configured, &other.ha_address).as_ref() == Some(configured)
        && other.address != master.address
    {
        return Err(ReplicationError::HaMasterAddressOutdated {
            configured: configured.clone(),
            master: master.ha_address.clone(),
        });
    }
    Ok(())
}

/// Checks that one of our brokers is the master of this group, and makes this log a beginning of
/// its log.
async fn align_with_master(
    node: &HaContext,
    main: &str,
    info: &PeerBrokerReplicationInfo,
) -> Result<HaStreamStartPosition, ReplicationError> {
    let address = main.to_owned();
    if info.is_undecided() {
        return Err(ReplicationError::MasterUndecided { address });
    }
    // The address is outdated. This slave must not cut its log back to that of another slave.
    if info.is_slave() {
        return Err(ReplicationError::MasterIsSlave { address });
    }
    check_identity(node, main, info)?;
    align(node, main, info).await?;
    // This also applies if the end is lower than before: the master lost the end of its log, or it
    // is another broker.
    node.broker
        .ha_client
        .update(|ha_client| ha_client.master_max_offset = Some(info.written_offset));
    Ok(HaStreamStartPosition::Exactly(
        node.broker.store.appended_offset(),
    ))
}

/// Prepares this log for the stream of a stock master, whose log cannot be compared.
async fn align_with_upstream(
    node: &HaContext,
    main: &str,
) -> Result<HaStreamStartPosition, ReplicationError> {
    let store = &node.broker.store;
    let name = peer::fetch_upstream_config(&node.client, main, "brokerName").await?;
    if let Some(broker_name) = name.filter(|name| name != node.broker.node.name()) {
        let address = main.to_owned();
        return Err(ReplicationError::UpstreamGroupMismatch {
            address,
            broker_name,
        });
    }
    if let Some(size) = peer::fetch_upstream_segment_size(&node.client, main).await? {
        check_segment_size(store, main, size)?;
    }
    if let Some(from) = store.first_missing()
        && let Some((min, end)) = peer::fetch_upstream_range(&node.client, main).await?
        && (min..end).contains(&from)
    {
        truncate_log(node, from).await?;
    }
    match store.appended_offset() {
        0 => oldest_upstream_position(node, main).await,
        end => Ok(HaStreamStartPosition::At(end)),
    }
}

/// Notes that the stream from this address begins.
pub(super) fn record_connection(node: &HaContext, address: &str, native: bool) {
    node.broker.ha_client.update(|ha_client| {
        ha_client.master_ha_address = Some(address.to_owned());
        ha_client.is_rocketcluster_master = native;
        ha_client.connect_count += 1;
        ha_client.connected = true;
        ha_client.disconnect_reason = None;
    });
    let from = node.broker.store.appended_offset();
    tracing::info!(master = address, native, from, "following the master");
}

/// Lets an empty slave of ours begin with a stock master's oldest message; a stock slave begins
/// with the last file. The slave must ask for a position, but position 0 means "the last file". So
/// it asks for position 1 and writes the first byte itself. That byte is always 0: it is the
/// highest byte of a message's length, and no message is that long.
async fn oldest_upstream_position(
    node: &HaContext,
    main: &str,
) -> Result<HaStreamStartPosition, ReplicationError> {
    let store = &node.broker.store;
    match peer::fetch_upstream_range(&node.client, main).await? {
        Some((0, end)) if end > 0 => {
            store.append_raw(0, &[0])?;
            store.drive();
            Ok(HaStreamStartPosition::At(1))
        }
        Some((min, end)) if min > 0 && end > min => {
            begin_at(store, min).await?;
            Ok(HaStreamStartPosition::At(min))
        }
        _ => Ok(HaStreamStartPosition::LastFile),
    }
}

pub(super) fn check_segment_size(
    store: &MessageStore,
    address: &str,
    remote: u64,
) -> Result<(), ReplicationError> {
    let local = store.segment_size();
    if remote == local {
        return Ok(());
    }
    Err(ReplicationError::RaftPeerSegmentSizeMismatch {
        address: address.to_owned(),
        remote,
        local,
    })
}

pub(super) fn check_identity(
    node: &HaContext,
    address: &str,
    info: &PeerBrokerReplicationInfo,
) -> Result<(), ReplicationError> {
    info.check_group(&node.broker, address)?;
    check_segment_size(&node.broker.store, address, info.segment_size)
}

/// Opens a connection for a stream. Only our own brokers encrypt it.
pub(super) async fn connect(
    node: &HaContext,
    address: &str,
    native: bool,
) -> Result<MaybeTlsStream, ReplicationError> {
    let failed = |error| ReplicationError::Connect {
        address: address.to_owned(),
        error,
    };
    let attempt = async {
        let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for target in node.resolver.lookup(address).await? {
            match TcpStream::connect(target).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            }
        }
        Err(last)
    };
    let stream = timeout(CONNECT_TIMEOUT, attempt)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(failed)?;
    let _ = stream.set_nodelay(true);
    if !native {
        return Ok(MaybeTlsStream::Plain(stream));
    }
    let encrypted = node.broker.node.tls.connect(address, stream).await;
    encrypted.map_err(failed)
}

/// Waits until everything received is written, and also flushed if this slave acknowledges only
/// flushed data.
pub(super) async fn wait_persisted(node: &HaContext) -> Result<(), ReplicationError> {
    let store = &node.broker.store;
    store.drive();
    let written = async {
        while store.written_offset() < store.appended_offset() {
            let ready = || store.written_offset() >= store.appended_offset();
            let _ = timeout(BUSY_PAUSE, node.ha.growth_notifier.moved_unless(ready)).await;
            store.drive();
        }
    };
    timeout(DRAIN_TIMEOUT, written)
        .await
        .map_err(|_| ReplicationError::WriteTimeout)?;
    if node
        .broker
        .node
        .settings
        .raw_config
        .ha_slave_ack_after_flush
    {
        let flushing = Arc::clone(store);
        let flushed =
            spawn_blocking(move || flushing.wait_flushed(flushing.written_offset(), DRAIN_TIMEOUT))
                .await?;
        if !flushed {
            return Err(ReplicationError::FlushTimeout);
        }
    }
    Ok(())
}

/// Makes this log a beginning of the master's log: cuts off what the master does not have, or
/// empties the log.
pub(super) async fn align(
    node: &HaContext,
    address: &str,
    info: &PeerBrokerReplicationInfo,
) -> Result<(), ReplicationError> {
    let store = &node.broker.store;
    let min = store.min_phy_offset();
    let end = store.written_offset();
    if min == end {
        return begin_at(store, info.min_phy_offset).await;
    }
    if info.is_empty() {
        node.broker
            .ha_client
            .update(|ha_client| ha_client.is_master_log_unrelated = Some(true));
        return Err(ReplicationError::MasterLogEmpty {
            address: address.to_owned(),
            bytes: end - min,
        });
    }
    let other = PeerCommitLogChecksumClient {
        client: &node.client,
        address,
    };
    let compared = match divergence::missing_here(store, &other, info).await? {
        Some(from) => CommitLogComparison::Until(from),
        None => divergence::compare(store, &other, info).await?,
    };
    let cut_at = match compared {
        CommitLogComparison::Same if end <= info.written_offset => return Ok(()),
        CommitLogComparison::Same => info.written_offset,
        CommitLogComparison::Until(common) => common,
        // Only a part of one message is here, from a stream that broke. It need not be kept.
        CommitLogComparison::Nothing
            if info.min_phy_offset < end && store.confirm_offset() > min =>
        {
            node.broker
                .ha_client
                .update(|ha_client| ha_client.is_master_log_unrelated = Some(true));
            return Err(ReplicationError::UnrelatedLogs {
                address: address.to_owned(),
                local: min..end,
                remote: info.min_phy_offset..info.written_offset,
            });
        }
        // The master deleted old files while this slave was away, or not even the first message
        // arrived completely.
        CommitLogComparison::Nothing => {
            tracing::warn!(
                "this log ({min} to {end}) has nothing in common with the master's ({} to {}): copying all of it",
                info.min_phy_offset,
                info.written_offset
            );
            cut_log(node, min).await?;
            return begin_at(store, info.min_phy_offset).await;
        }
    };
    let kept = kept_end(node, cut_at);
    truncate_log(node, kept).await?;
    if kept == min {
        begin_at(store, info.min_phy_offset).await?;
    }
    Ok(())
}

/// How much stays of a log that equals the master's up to `common`. Only a new copy fills the
/// queues of a topic whose deletion is cut off.
pub(super) fn kept_end(node: &HaContext, common: u64) -> u64 {
    if !node.broker.state_log.has_deleted_queues_from(common) {
        return common;
    }
    tracing::warn!("the master has a topic that was deleted here: copying all of its log");
    node.broker.store.min_phy_offset()
}

/// Cuts the log at this position, to copy the rest from the master again.
async fn truncate_log(node: &HaContext, at: u64) -> Result<(), ReplicationError> {
    if node.failover().is_some_and(|f| !f.member().may_cut()) {
        return Err(ReplicationError::TruncationForbidden);
    }
    let end = node.broker.store.written_offset();
    tracing::warn!(
        at,
        bytes = end - at,
        "copying again from where this log differs from the master's"
    );
    if let Some(failover) = node.failover() {
        failover.keep_truncated(at..end).await;
    }
    cut_log(node, at).await
}

async fn cut_log(node: &HaContext, at: u64) -> Result<(), ReplicationError> {
    if let Some(failover) = node.failover() {
        failover.distrust().await?;
    }
    let store = Arc::clone(&node.broker.store);
    peer::LocalOffsetsOfEscapedMessages::forget(&node.broker);
    let bytes = store.written_offset() - at;
    let is_emptied = at == store.min_phy_offset();
    if is_emptied && !node.broker.node.config().namesrv_addr.is_empty() {
        node.broker.metadata_sync.set_filling(true);
    }
    node.broker
        .ha_client
        .update(|ha_client| ha_client.truncated_bytes += bytes);
    spawn_blocking(move || store.truncate_to(at)).await??;
    if is_emptied {
        node.broker.state_log.forget_deleted_queues();
    }
    Ok(())
}

/// Lets an empty store begin at this position.
pub(super) async fn begin_at(
    store: &Arc<MessageStore>,
    position: u64,
) -> Result<(), ReplicationError> {
    if store.written_offset() == position {
        return Ok(());
    }
    let store = Arc::clone(store);
    Ok(spawn_blocking(move || store.start_at(position)).await??)
}

/// Asks for the end of the master's log in regular intervals; never returns.
pub(super) async fn watch_end(node: &HaContext, main: Option<&str>, native: bool) {
    let Some(main) = main else {
        return std::future::pending().await;
    };
    loop {
        let end = if native {
            peer::fetch_peer_info(&node.client, main)
                .await
                .ok()
                .flatten()
                .map(|info| info.written_offset)
        } else {
            peer::fetch_upstream_range(&node.client, main)
                .await
                .ok()
                .flatten()
                .map(|(_, end)| end)
        };
        if let Some(end) = end {
            node.broker.ha_client.observe_master_end(end);
        }
        tokio::time::sleep(MASTER_END_POLL_INTERVAL).await;
    }
}

/// Copies the stream until it ends, or until the log reaches `until`.
pub(super) async fn copy(
    node: &HaContext,
    stream: &mut MaybeTlsStream,
    start: HaStreamStartPosition,
    until: Option<u64>,
) -> Result<(), ReplicationError> {
    let broker = &node.broker;
    let store = &broker.store;
    let config = broker.node.config();
    let heartbeat = milliseconds(config.ha_send_heartbeat_interval);
    let silence = milliseconds(config.ha_housekeeping_interval);
    let after_flush = broker.node.settings.raw_config.ha_slave_ack_after_flush;
    // The position that this slave may acknowledge.
    let has = || {
        if after_flush {
            store.flushed_offset().min(store.written_offset())
        } else {
            store.written_offset()
        }
    };
    stream.write_all(&start.report()).await?;
    let mut heard_at = Instant::now();
    let mut wrote_at = Instant::now();
    let mut copier = HaStreamAppender::new(node);
    let member = match (node.failover(), start) {
        (Some(failover), HaStreamStartPosition::Member(own)) => Some((failover, own.master_epoch)),
        _ => None,
    };
    let mut reported = has();
    let mut input = vec![0; READ_BUFFER_BYTES];
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut meter = HaThroughputMeter::default();
    loop {
        if until.is_some_and(|until| store.written_offset() >= until) {
            return Ok(());
        }
        let behind = reported < store.appended_offset();
        let moved = node.ha.growth_notifier.moved_unless(|| has() > reported);
        let mut say = None;
        let mut echo = None;
        tokio::select! {
            read = stream.read(&mut input) => match read {
                Ok(0) => return Ok(()),
                Ok(n) => {
                    heard_at = Instant::now();
                    let bytes = copier.take(&input[..n]).await?;
                    meter.count(node, bytes);
                    if after_flush {
                        store.request_flush();
                    }
                    if has() > reported {
                        say = Some(has());
                    }
                    if let Some((failover, epoch)) = member {
                        let may_confirm = failover.member().master_heard(epoch, failover.now());
                        if let Some(time_ms) = copier.unanswered_ping_time_ms.take() {
                            // The report shows that this slave is alive, also without an echo.
                            say = Some(has());
                            echo = may_confirm.then_some(!time_ms);
                        }
                    }
                }
                Err(error) => return Err(error.into()),
            },
            () = moved, if behind => {
                if has() > reported {
                    say = Some(has());
                } else {
                    // Another thread is writing or flushing.
                    store.drive();
                }
            }
            _ = tick.tick() => {
                if heard_at.elapsed() > silence {
                    return Err(ReplicationError::IdleTimeout(silence));
                }
                if after_flush && behind {
                    store.request_flush();
                }
                meter.tick(node);
                if wrote_at.elapsed() >= heartbeat {
                    say = Some(has());
                }
            }
        }
        if let Some(end) = say {
            debug_assert!(
                end <= store.written_offset(),
                "a slave reports bytes that it lacks"
            );
            let reports = [end, echo.unwrap_or(0)].map(u64::to_be_bytes);
            let reports = reports[..1 + usize::from(echo.is_some())].as_flattened();
            stream.write_all(reports).await?;
            reported = end;
            wrote_at = Instant::now();
            let now_ms = broker.node.clock.now_ms();
            broker
                .ha_client
                .update(|ha_client| ha_client.last_write_ms = now_ms);
        }
        // This fills the queues, for which the master need not wait.
        if let (Some((failover, epoch)), Some(confirm)) =
            (member, copier.pending_confirm_offset.take())
        {
            failover.master_confirmed(epoch, confirm);
        }
    }
}

fn milliseconds(value: i32) -> Duration {
    Duration::from_millis(u64::try_from(value).unwrap_or(0))
}

/// Appends a master's stream to the store.
struct HaStreamAppender<'a> {
    ha_context: &'a HaContext,
    chunks: HaTransferStreamDecoder,
    /// Data of this stream has been appended.
    has_appended: bool,
    /// The last [`HaStreamEvent::Confirm`] and [`HaStreamEvent::Ping`] that are not handled yet.
    pending_confirm_offset: Option<u64>,
    unanswered_ping_time_ms: Option<u64>,
}

impl<'a> HaStreamAppender<'a> {
    fn new(node: &'a HaContext) -> Self {
        Self {
            ha_context: node,
            chunks: HaTransferStreamDecoder::default(),
            has_appended: false,
            pending_confirm_offset: None,
            unanswered_ping_time_ms: None,
        }
    }

    /// Handles the bytes of one read. Returns how many bytes of the log were among them.
    async fn take(&mut self, mut input: &[u8]) -> Result<u64, ReplicationError> {
        let store = &self.ha_context.broker.store;
        let ha_client = &self.ha_context.broker.ha_client;
        let mut bytes_of_log = 0;
        while let Some(piece) = self.chunks.next(&mut input)? {
            match piece {
                HaStreamEvent::Confirm(position) => self.pending_confirm_offset = Some(position),
                HaStreamEvent::Ping(time_ms) => self.unanswered_ping_time_ms = Some(time_ms),
                HaStreamEvent::Heartbeat(position) => {
                    let end = store.appended_offset();
                    if end != 0 && position != end {
                        return Err(ReplicationError::PositionMismatch { position, end });
                    }
                    ha_client.observe_master_end(position);
                }
                HaStreamEvent::Begin { position, size } => {
                    let end = store.appended_offset();
                    if end == 0 && position != 0 {
                        begin_at(store, position)
                            .await
                            .map_err(|error| ReplicationError::BeginAtLastFile(Box::new(error)))?;
                    } else if position != end {
                        return Err(ReplicationError::PositionMismatch { position, end });
                    }
                    ha_client.observe_master_end(position + u64::from(size));
                }
                HaStreamEvent::Data {
                    position, bytes, ..
                } => {
                    if !std::mem::replace(&mut self.has_appended, true)
                        && position == store.confirm_offset()
                        && !may_begin_record(bytes, position)
                    {
                        return Err(ReplicationError::NoRecordAt(position));
                    }
                    self.append(position, bytes).await?;
                    bytes_of_log += bytes.len() as u64;
                }
            }
        }
        store.drive();
        Ok(bytes_of_log)
    }

    async fn append(&self, position: u64, bytes: &[u8]) -> Result<(), ReplicationError> {
        let store = &self.ha_context.broker.store;
        loop {
            match store.append_raw(position, bytes) {
                Ok(_) => return Ok(()),
                Err(PutError::Busy(_)) => {
                    store.drive();
                    let moved = self.ha_context.ha.growth_notifier.moved_unless(|| false);
                    let _ = timeout(BUSY_PAUSE, moved).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Whether a message, or the blank record at the end of a file, can begin with these bytes at this
/// position. A stock master sends data from any position, so this is the only check that its log
/// continues this one.
fn may_begin_record(bytes: &[u8], position: u64) -> bool {
    const MAGIC_AT: usize = 4;
    const POSITION_AT: usize = 28;
    const RECORDS: [u32; 2] = [0xDAA3_20A7, 0xDAA3_20AB];
    const BLANK: u32 = 0xCBD4_3194;
    let magic = bytes.get(MAGIC_AT..).and_then(|b| b.first_chunk::<4>());
    let own = bytes.get(POSITION_AT..).and_then(|b| b.first_chunk::<8>());
    match magic.map(|magic| u32::from_be_bytes(*magic)) {
        // The other bytes have not arrived yet.
        None | Some(BLANK) => true,
        Some(magic) if RECORDS.contains(&magic) => {
            own.is_none_or(|own| u64::from_be_bytes(*own) == position)
        }
        Some(_) => false,
    }
}

/// Counts the received bytes and publishes them in the link from time to time.
#[derive(Default)]
struct HaThroughputMeter {
    bytes: u64,
    /// Received bytes of the last seconds.
    samples: VecDeque<(Instant, u64)>,
    has_received_since_publish: bool,
}

impl HaThroughputMeter {
    fn count(&mut self, node: &HaContext, bytes: u64) {
        self.bytes += bytes;
        self.has_received_since_publish = true;
        if self.samples.is_empty() {
            // The first data is published at once.
            self.tick(node);
        }
    }

    fn tick(&mut self, node: &HaContext) {
        const SECOND: Duration = Duration::from_secs(1);
        let now = Instant::now();
        let bytes = std::mem::take(&mut self.bytes);
        self.samples.push_back((now, bytes));
        while self
            .samples
            .front()
            .is_some_and(|(at, _)| now - *at > SECOND)
        {
            self.samples.pop_front();
        }
        let per_second = self.samples.iter().map(|(_, bytes)| bytes).sum();
        let heard = std::mem::take(&mut self.has_received_since_publish);
        let now_ms = node.broker.node.clock.now_ms();
        node.broker.ha_client.update(|ha_client| {
            ha_client.received_bytes += bytes;
            ha_client.bytes_per_second = per_second;
            if heard {
                ha_client.last_read_ms = now_ms;
                ha_client.has_heard_master = true;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_begin_of_a_record_is_known_by_its_magic_and_its_own_position() {
        let mut record = [0u8; 40];
        record[4..8].copy_from_slice(&0xDAA3_20A7u32.to_be_bytes());
        record[28..36].copy_from_slice(&1_000u64.to_be_bytes());
        assert!(may_begin_record(&record, 1_000));
        assert!(!may_begin_record(&record, 1_001));
        assert!(may_begin_record(&record[..20], 1_001), "more is to come");
        assert!(may_begin_record(&record[..3], 1_001));
        record[4] = 0;
        assert!(!may_begin_record(&record, 1_000));
        record[4..8].copy_from_slice(&0xCBD4_3194u32.to_be_bytes());
        assert!(may_begin_record(&record, 1_000));
    }
}
