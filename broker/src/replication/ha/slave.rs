//! The slave's side of replication. The slave finds its master, compares its own log with the
//! master's log, and then copies the master's log.

use std::collections::VecDeque;
use std::io;
use std::mem::discriminant;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broker_core::node::role::{ReplicaRole, RoleState};
use remoting::LogThrottle;
use remoting::tls::MaybeTlsStream;
use runtime::net::TcpStream;
use runtime::task::spawn_blocking;
use store::{MessageStore, PutError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::divergence::{self, CommitLogComparison, PeerLogClient};
use super::error::ReplicationError;
use super::peer::{self, PeerReplicationInfo};
use super::protocol::{HaStreamEvent, HaStreamStartPosition, HaTransferStreamDecoder};
use super::{HaContext, TICK};

/// The first pause before a new attempt to reach the master; each further pause is twice as long.
/// Upstream waits 5 s. We retry sooner, because a synchronous master answers SLAVE_NOT_AVAILABLE
/// until its slave is back.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(100);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a slave asks its master for the end of the log. The slave calculates its
/// lag from the answer.
const MASTER_END_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Size of the read buffer.
pub(super) const READ_BUFFER_BYTES: usize = 256 << 10;
/// How long a slave waits for its store to finish a pending write or flush, before it opens a
/// connection to the master.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest pause before the slave tries a busy store again.
const BUSY_PAUSE: Duration = Duration::from_millis(20);

/// Addresses of the master.
#[derive(Clone, Debug, PartialEq, Eq)]
struct MasterEndpoints {
    address: Option<String>,
    ha_address: Option<String>,
}

impl MasterEndpoints {
    /// Returns the endpoints of the master that `role` names. If `haMasterAddress` is set, it
    /// overrides the replication address. Returns `None` if this broker is not a slave, or knows
    /// neither the main address nor the replication address.
    fn of(context: &HaContext, role: &RoleState) -> Option<Self> {
        if role.role != ReplicaRole::Slave {
            return None;
        }
        let configured = &context.broker.node.settings.raw_config.ha_master_address;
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

    /// Whether these endpoints match `other`, so that a replication stream that was opened to
    /// `other` may continue. An address that the name servers currently do not know matches any
    /// address.
    fn agrees_with(&self, other: &Self) -> bool {
        let agree = |a: &Option<String>, b: &Option<String>| match (a, b) {
            (Some(a), Some(b)) => a == b,
            _ => true,
        };
        agree(&self.address, &other.address) && agree(&self.ha_address, &other.ha_address)
    }
}

/// Replicates the master's log whenever this broker is a slave. After a connection ends, reconnects
/// with exponential backoff. Returns when the channel that announces the broker's role is closed.
pub(super) async fn run(context: &HaContext) {
    let broker = &context.broker;
    let mut role_receiver = broker.node.role.subscribe();
    let mut retry_pause = MIN_RETRY_PAUSE;
    let mut log_throttle = LogThrottle::for_starting_peer(Instant::now());

    loop {
        let endpoints = MasterEndpoints::of(context, &role_receiver.borrow_and_update());

        // If this broker is not a slave, or knows no master, wait for the role to change.
        let Some(master_endpoints) = endpoints else {
            broker
                .ha_client
                .set_disconnected(ReplicationError::MainAddressUnknown.to_string());
            if role_receiver.changed().await.is_err() {
                return;
            }
            continue;
        };

        // Follow the master until the connection ends or the master changes.
        let initial_offset = broker.store.appended_offset();
        let started_at = Instant::now();
        let reason =
            match follow_while_same_master(context, &master_endpoints, &mut role_receiver).await {
                FollowingEnd::Disconnected(error) => error.to_string(),
                FollowingEnd::MasterChanged => {
                    broker
                        .ha_client
                        .set_disconnected("the master has another address now".to_owned());
                    continue;
                }
                FollowingEnd::RoleChannelClosed => return,
            };

        if log_throttle.record_failure(Instant::now(), &reason) {
            tracing::warn!(
                master = master_endpoints
                    .ha_address
                    .as_deref()
                    .or(master_endpoints.address.as_deref()),
                reason,
                "not following the master"
            );
        }
        broker.ha_client.set_disconnected(reason);

        // If the connection brought data or lasted long, the master was up, so reset the backoff.
        if broker.store.appended_offset() > initial_offset || started_at.elapsed() > MAX_RETRY_PAUSE
        {
            retry_pause = MIN_RETRY_PAUSE;
            log_throttle.record_success(Instant::now());
        }

        // Pause before reconnecting. A role change ends the pause early.
        let _ = timeout(retry_pause, role_receiver.changed()).await;
        retry_pause = (retry_pause * 2).min(MAX_RETRY_PAUSE);
    }
}

/// Why a slave has stopped following its master.
enum FollowingEnd {
    /// The connection could not be opened, has failed, or was closed by the master.
    Disconnected(ReplicationError),
    /// The master has another address now, or this broker no longer has a master.
    MasterChanged,
    RoleChannelClosed,
}

/// Follows the master at `master_endpoints` until the connection ends or the master changes.
async fn follow_while_same_master(
    context: &HaContext,
    master_endpoints: &MasterEndpoints,
    role_receiver: &mut watch::Receiver<Arc<RoleState>>,
) -> FollowingEnd {
    let mut following = pin!(follow(context, master_endpoints));
    loop {
        tokio::select! {
            result = following.as_mut() => {
                let error = result.err().unwrap_or(ReplicationError::ClosedByMaster);
                return FollowingEnd::Disconnected(error);
            }
            changed = role_receiver.changed() => {
                if changed.is_err() {
                    return FollowingEnd::RoleChannelClosed;
                }
                let current = MasterEndpoints::of(context, &role_receiver.borrow_and_update());
                if !current.is_some_and(|current| current.agrees_with(master_endpoints)) {
                    return FollowingEnd::MasterChanged;
                }
            }
        }
    }
}

/// The software that responds at the master's main address.
enum MasterSoftwareKind {
    RocketCluster(Box<PeerReplicationInfo>),
    Apache,
    /// The software is unknown: nothing listens at the default main port, and there is no name
    /// server to report another port.
    Unknown,
}

/// Runs one replication connection to the master. First *aligns* this slave's log, which means
/// cutting off what the master does not have, so that the master's stream can continue the log.
/// Then connects, and copies the master's log. Returns `Ok` if the master has closed the
/// connection.
///
/// The master has two addresses: its *main address* serves requests, and its `ha_address` serves
/// the stream.
async fn follow(
    context: &HaContext,
    master_endpoints: &MasterEndpoints,
) -> Result<(), ReplicationError> {
    // Finish writing the data of the previous connection. Then align the log before connecting.
    wait_persisted(context).await?;
    let main_address = find_main_address(context, master_endpoints).await?;
    let (master_kind, _) =
        identify_master_and_align_log(context, master_endpoints, &main_address).await?;

    // A RocketCluster master reports its own `ha_address`, which is used if no other is known.
    let rocketcluster_info = match &master_kind {
        MasterSoftwareKind::RocketCluster(rocketcluster_info) => Some(rocketcluster_info),
        MasterSoftwareKind::Apache | MasterSoftwareKind::Unknown => None,
    };
    let ha_address = master_endpoints
        .ha_address
        .as_ref()
        .or(rocketcluster_info.map(|rocketcluster_info| &rocketcluster_info.ha_address))
        .ok_or(ReplicationError::HaAddressUnknown)?;
    let is_rocketcluster = rocketcluster_info.is_some();
    let mut stream = connect(context, ha_address, is_rocketcluster).await?;

    // Align again, because the master may have restarted with another log since the first
    // alignment. Give up if the master now runs another kind of software. A restart after this
    // point needs no check, because it closes the connection.
    let (current_master_kind, start) =
        identify_master_and_align_log(context, master_endpoints, &main_address).await?;
    if discriminant(&current_master_kind) != discriminant(&master_kind) {
        return Err(ReplicationError::MasterReplaced);
    }

    record_connection(context, ha_address, is_rocketcluster);

    // While copying, poll the master's main address for the end of the master's log, to know this
    // slave's lag. The polling never ends by itself. If the master's kind is `Unknown`, nothing has
    // answered on `main_address`, so there is no address to poll.
    let is_main_address_known = !matches!(master_kind, MasterSoftwareKind::Unknown);
    let polled_address = is_main_address_known.then_some(main_address.as_str());
    let copy_until = None;
    tokio::select! {
        result = copy(context, &mut stream, start, copy_until) => result,
        () = poll_master_end(context, polled_address, is_rocketcluster) => Ok(()),
    }
}

/// Returns the master's main address, as reported by a name server or by the master itself. If
/// neither has reported it, the address is derived from the replication address.
async fn find_main_address(
    context: &HaContext,
    target: &MasterEndpoints,
) -> Result<String, ReplicationError> {
    let ha_client = &context.broker.ha_client;
    if target.address.is_some() {
        ha_client.update(|ha_client| ha_client.announced_master_address = None);
    }

    let announced = ha_client.status().announced_master_address;
    match target.address.as_ref().or(announced.as_ref()) {
        Some(reported) => Ok(peer::main_address(&context.client, &context.broker, reported).await),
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

/// Finds out which software the master runs, and *aligns* this slave's log: cuts off the part that
/// the master's replication stream cannot continue. Returns the kind of software, and the position
/// at which the stream must begin.
///
/// `main_address` is the address on which the master serves requests, as opposed to its replication
/// address.
async fn identify_master_and_align_log(
    context: &HaContext,
    master_endpoints: &MasterEndpoints,
    main_address: &str,
) -> Result<(MasterSoftwareKind, HaStreamStartPosition), ReplicationError> {
    let broker = &context.broker;

    // A RocketCluster master answers with its replication info. The answer `None` means that the
    // master is an Apache broker.
    let kind_and_start = match peer::fetch_master_info(&context.client, broker, main_address).await
    {
        Ok(Some(info)) => {
            check_ha_master_address(context, main_address, &info).await?;
            let start = align_with_master(context, main_address, &info).await?;
            (MasterSoftwareKind::RocketCluster(Box::new(info)), start)
        }
        Ok(None) => (
            MasterSoftwareKind::Apache,
            align_with_upstream(context, main_address).await?,
        ),
        // In this case only the master's replication address is known, and `main_address` is a
        // guess that was derived from that address. The guess was wrong, and there is no name
        // server to ask for the right address. So replicate without any checks, as an Apache slave
        // does.
        Err(error)
            if error.is_connection_refused()
                && master_endpoints.address.is_none()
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

    // No check has found the master's log to be unrelated to this slave's log, so record it as
    // related. The task that copies the master's metadata waits for this result, because a master
    // with an unrelated log must not overwrite this slave's metadata.
    mark_master_log_related(context);
    Ok(kind_and_start)
}

/// Records that this slave has accepted the master's log as related to its own log.
fn mark_master_log_related(context: &HaContext) {
    let ha_client = &context.broker.ha_client;
    ha_client.update(|ha_client| ha_client.is_master_log_unrelated = Some(false));
}

/// Records that this slave has refused the master's log as unrelated to its own log.
fn mark_master_log_unrelated(context: &HaContext) {
    let ha_client = &context.broker.ha_client;
    ha_client.update(|ha_client| ha_client.is_master_log_unrelated = Some(true));
}

/// Fails if `haMasterAddress` is known to point to a broker other than `master`. That happens after
/// a manual promotion. Without this check, the slave would compare its log with the log of
/// `master`, but would then copy the other broker's log.
async fn check_ha_master_address(
    context: &HaContext,
    main_address: &str,
    master: &PeerReplicationInfo,
) -> Result<(), ReplicationError> {
    let configured = &context.broker.node.settings.raw_config.ha_master_address;

    // Query the broker that `haMasterAddress` points to, assuming that it uses the default main
    // port. The setting is outdated if the broker that answers has the configured replication port,
    // but is not the master.
    if let Some(address) =
        default_main_address(configured).filter(|address| address != main_address)
        && let Ok(Some(other)) = peer::fetch_peer_info(&context.client, &address).await
        && peer::combine_host_and_port(configured, &other.ha_address).as_ref() == Some(configured)
        && other.address != master.address
    {
        return Err(ReplicationError::HaMasterAddressOutdated {
            configured: configured.clone(),
            master: master.ha_address.clone(),
        });
    }
    Ok(())
}

/// Checks that the given RocketCluster broker is the master of this group, and makes the local log
/// a prefix of the master's log.
async fn align_with_master(
    context: &HaContext,
    main_address: &str,
    info: &PeerReplicationInfo,
) -> Result<HaStreamStartPosition, ReplicationError> {
    let address = main_address.to_owned();
    if info.is_undecided() {
        return Err(ReplicationError::MasterUndecided { address });
    }
    // If the supposed master is itself a slave, the master address is stale. This slave must not
    // truncate its log to match another slave's log.
    if info.is_slave() {
        return Err(ReplicationError::MasterIsSlave { address });
    }
    check_identity(context, main_address, info)?;

    align_by_checksums(context, main_address, info).await?;

    // Overwrite the recorded end of the master's log, even if the new end is lower. The master may
    // have lost the end of its log, or another broker may have become the master.
    context
        .broker
        .ha_client
        .update(|ha_client| ha_client.master_max_offset = Some(info.written_offset));
    Ok(HaStreamStartPosition::Exactly(
        context.broker.store.appended_offset(),
    ))
}

/// Prepares this slave's log for the stream of an upstream (Apache) master. Such a master offers no
/// way to compare the two logs. Returns the position at which the stream must begin.
async fn align_with_upstream(
    context: &HaContext,
    main_address: &str,
) -> Result<HaStreamStartPosition, ReplicationError> {
    let store = &context.broker.store;

    // Check that the master belongs to this slave's broker group, and uses the same segment size.
    let master_broker_name =
        peer::fetch_upstream_config(&context.client, main_address, "brokerName").await?;
    if let Some(broker_name) = master_broker_name.filter(|name| name != context.broker.node.name())
    {
        let address = main_address.to_owned();
        return Err(ReplicationError::UpstreamGroupMismatch {
            address,
            broker_name,
        });
    }
    if let Some(size) = peer::fetch_upstream_segment_size(&context.client, main_address).await? {
        check_segment_size(store, main_address, size)?;
    }

    // If a file is missing in the middle of this slave's log, and the master still has that range,
    // truncate the log at the gap. The stream then copies everything from the gap on.
    if let Some(gap_start) = store.first_missing()
        && let Some((master_start, master_end)) =
            peer::fetch_upstream_range(&context.client, main_address).await?
        && (master_start..master_end).contains(&gap_start)
    {
        truncate_log(context, gap_start).await?;
    }

    // An empty log starts at the master's oldest position. Any other log continues at its own end.
    match store.appended_offset() {
        0 => oldest_upstream_position(context, main_address).await,
        end => Ok(HaStreamStartPosition::At(end)),
    }
}

/// Records and logs that the replication stream from `address` has begun.
pub(super) fn record_connection(context: &HaContext, address: &str, is_rocketcluster: bool) {
    context.broker.ha_client.update(|ha_client| {
        ha_client.master_ha_address = Some(address.to_owned());
        ha_client.is_rocketcluster_master = is_rocketcluster;
        ha_client.connect_count += 1;
        ha_client.connected = true;
        ha_client.disconnect_reason = None;
    });
    let from = context.broker.store.appended_offset();
    tracing::info!(
        master = address,
        native = is_rocketcluster,
        from,
        "following the master"
    );
}

/// Chooses the start position so that an empty slave copies an Apache master's log from the oldest
/// message. An Apache slave would instead begin with the master's last file.
///
/// If the master's log begins at 0, the slave cannot ask for that position, because 0 means "the
/// last file". So the slave asks for position 1, and writes the first byte itself. That byte is the
/// most significant byte of a message's length. It is always 0, because messages are too short to
/// need it.
async fn oldest_upstream_position(
    context: &HaContext,
    main_address: &str,
) -> Result<HaStreamStartPosition, ReplicationError> {
    let store = &context.broker.store;
    match peer::fetch_upstream_range(&context.client, main_address).await? {
        Some((0, end)) if end > 0 => {
            store.append_raw(0, &[0])?;
            store.drive();
            Ok(HaStreamStartPosition::At(1))
        }
        Some((min, end)) if min > 0 && end > min => {
            start_empty_log_at(store, min).await?;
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
    Err(ReplicationError::SegmentSizeMismatch {
        address: address.to_owned(),
        remote,
        local,
    })
}

pub(super) fn check_identity(
    context: &HaContext,
    address: &str,
    info: &PeerReplicationInfo,
) -> Result<(), ReplicationError> {
    info.check_group(&context.broker, address)?;
    check_segment_size(&context.broker.store, address, info.segment_size)
}

/// Opens a replication connection to the master at `address`, trying each of the host's IP
/// addresses in turn.
///
/// `is_rocketcluster` says whether the master is a RocketCluster broker. Only then is TLS used,
/// because the replication port of an Apache broker does not support it.
pub(super) async fn connect(
    context: &HaContext,
    address: &str,
    is_rocketcluster: bool,
) -> Result<MaybeTlsStream, ReplicationError> {
    let connect_error = |error| ReplicationError::Connect {
        address: address.to_owned(),
        error,
    };

    let connect_to_any_ip = async {
        let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for socket_address in context.resolver.lookup(address).await? {
            match TcpStream::connect(socket_address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    };
    let stream = timeout(CONNECT_TIMEOUT, connect_to_any_ip)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
        .map_err(connect_error)?;
    let _ = stream.set_nodelay(true);

    if !is_rocketcluster {
        return Ok(MaybeTlsStream::Plain(stream));
    }
    let tls_result = context.broker.node.tls.connect(address, stream).await;
    tls_result.map_err(connect_error)
}

/// Waits until all data that this slave has received from its master is written to the log. With
/// `haSlaveAckAfterFlush`, also waits until that data is flushed to disk.
pub(super) async fn wait_persisted(context: &HaContext) -> Result<(), ReplicationError> {
    let store = &context.broker.store;
    store.drive();

    // `drive` writes the pending data, unless another thread is already writing. So drive again
    // after each short wait, until nothing is pending.
    let all_written = async {
        while store.written_offset() < store.appended_offset() {
            let is_all_written = || store.written_offset() >= store.appended_offset();
            let _ = timeout(
                BUSY_PAUSE,
                context.ha.growth_notifier.wait_for_growth(is_all_written),
            )
            .await;
            store.drive();
        }
    };
    timeout(DRAIN_TIMEOUT, all_written)
        .await
        .map_err(|_| ReplicationError::WriteTimeout)?;

    let config = &context.broker.node.settings.raw_config;
    if config.ha_slave_ack_after_flush {
        let store_for_task = Arc::clone(store);
        let is_flushed = spawn_blocking(move || {
            store_for_task.wait_flushed(store_for_task.written_offset(), DRAIN_TIMEOUT)
        })
        .await?;
        if !is_flushed {
            return Err(ReplicationError::FlushTimeout);
        }
    }
    Ok(())
}

/// Makes this slave's log a prefix of the master's log, by truncating or emptying the slave's log.
/// `master` describes the master at `address`.
///
/// A slave must not discard what may be the only copy of its messages. So this function fails, and
/// marks the master's log as unrelated to the slave's log, in two cases:
/// - The master's log is empty, but the slave's log is not.
/// - The two logs overlap in position, but have no message in common.
pub(super) async fn align_by_checksums(
    context: &HaContext,
    address: &str,
    master: &PeerReplicationInfo,
) -> Result<(), ReplicationError> {
    let store = &context.broker.store;
    let local_start = store.min_phy_offset();
    let local_end = store.written_offset();

    // If this slave's log is empty, it only has to begin where the master's log begins.
    if local_start == local_end {
        return start_empty_log_at(store, master.min_phy_offset).await;
    }

    // A master with an empty log has probably lost its volume, and this slave's log may be the only
    // copy of the messages.
    if master.is_empty() {
        mark_master_log_unrelated(context);
        return Err(ReplicationError::MasterLogEmpty {
            address: address.to_owned(),
            bytes: local_end - local_start,
        });
    }

    // Find where the two logs begin to differ.
    let master_log = PeerLogClient {
        client: &context.client,
        address,
    };
    let comparison = divergence::compare(store, &master_log, master).await?;

    let logs_overlap = master.min_phy_offset < local_end;
    let has_whole_message = || store.confirm_offset() > local_start;
    let common_end = match comparison {
        // `Same` means that the logs are equal up to the end of the shorter log.
        CommitLogComparison::Same if local_end <= master.written_offset => return Ok(()),
        CommitLogComparison::Same => master.written_offset,
        CommitLogComparison::SameUntil(common_end) => common_end,
        // The logs are unrelated, so refuse to discard this slave's messages.
        CommitLogComparison::NothingInCommon if logs_overlap && has_whole_message() => {
            mark_master_log_unrelated(context);
            return Err(ReplicationError::UnrelatedLogs {
                address: address.to_owned(),
                local: local_start..local_end,
                remote: master.min_phy_offset..master.written_offset,
            });
        }
        // Discarding this slave's log is safe here. If the logs do not overlap, the master has
        // deleted the common files while this slave was offline. Otherwise this slave has not
        // received one whole message yet.
        CommitLogComparison::NothingInCommon => {
            tracing::warn!(
                "this log ({local_start} to {local_end}) has nothing in common with the master's ({} to {}): copying all of it",
                master.min_phy_offset,
                master.written_offset
            );
            discard_log_from(context, local_start).await?;
            return start_empty_log_at(store, master.min_phy_offset).await;
        }
    };

    // Keep the log up to `common_end`, unless the rest records the deletion of a topic that the
    // master still has. This slave can rebuild that topic's queues only by copying the master's
    // whole log. In that case, `kept_end` is `local_start`, so nothing is kept.
    let kept_end = safe_truncation_point(context, address, master, common_end).await?;
    truncate_log(context, kept_end).await?;
    if kept_end == local_start {
        start_empty_log_at(store, master.min_phy_offset).await?;
    }
    Ok(())
}

/// Returns the position up to which this slave keeps its log, given that the log equals the
/// master's log up to `common`. Normally, the result is `common` itself.
///
/// If the slave's log records the deletion of a topic after `common`, the slave keeps nothing. The
/// master still has that topic, and the slave can rebuild the topic's queues only by copying the
/// master's whole log. That fails while the copy of the master at `address` is corrupted.
pub(super) async fn safe_truncation_point(
    context: &HaContext,
    address: &str,
    master: &PeerReplicationInfo,
    common: u64,
) -> Result<u64, ReplicationError> {
    if !context.broker.state_log.has_deleted_queues_from(common) {
        return Ok(common);
    }

    let log_start = context.broker.store.min_phy_offset();
    let master_log = PeerLogClient {
        client: &context.client,
        address,
    };
    divergence::check_intact(&master_log, master, log_start..common).await?;

    tracing::warn!("the master has a topic that was deleted here: copying all of its log");
    Ok(log_start)
}

/// Truncates the log at `position`, in order to copy the rest from the master again. In controller
/// mode, this first checks that truncating is allowed, and keeps a copy of the removed part.
async fn truncate_log(context: &HaContext, position: u64) -> Result<(), ReplicationError> {
    if context
        .failover()
        .is_some_and(|f| !f.member().may_truncate())
    {
        return Err(ReplicationError::TruncationForbidden);
    }

    let end = context.broker.store.written_offset();
    tracing::warn!(
        at = position,
        bytes = end - position,
        "copying again from where this log differs from the master's"
    );
    if let Some(failover) = context.failover() {
        failover.save_copy_before_truncation(position..end).await;
    }
    discard_log_from(context, position).await
}

/// Truncates the store at `position`, and resets the state that depends on the removed part.
async fn discard_log_from(context: &HaContext, position: u64) -> Result<(), ReplicationError> {
    if let Some(failover) = context.failover() {
        failover.mark_log_untrusted().await?;
    }

    let store = Arc::clone(&context.broker.store);
    peer::EscapedMessageOffsets::forget(&context.broker);
    let bytes = store.written_offset() - position;
    let is_emptied = position == store.min_phy_offset();
    if is_emptied && !context.broker.node.config().namesrv_addr.is_empty() {
        context.broker.metadata_sync.set_initial_copy(true);
    }
    context
        .broker
        .ha_client
        .update(|ha_client| ha_client.truncated_bytes += bytes);

    spawn_blocking(move || store.truncate_to(position)).await??;
    if is_emptied {
        context.broker.state_log.forget_deleted_queues();
    }
    Ok(())
}

/// Makes the log of an empty store begin at the given position.
pub(super) async fn start_empty_log_at(
    store: &Arc<MessageStore>,
    position: u64,
) -> Result<(), ReplicationError> {
    if store.written_offset() == position {
        return Ok(());
    }
    let store = Arc::clone(store);
    Ok(spawn_blocking(move || store.start_at(position)).await??)
}

/// Periodically asks the master for the end of its log, so that this slave can calculate its lag.
/// Never returns. Sends no requests if `main_address` is `None`.
pub(super) async fn poll_master_end(
    context: &HaContext,
    main_address: Option<&str>,
    is_rocketcluster: bool,
) {
    let Some(main_address) = main_address else {
        return std::future::pending().await;
    };
    loop {
        let end = if is_rocketcluster {
            peer::fetch_peer_info(&context.client, main_address)
                .await
                .ok()
                .flatten()
                .map(|info| info.written_offset)
        } else {
            peer::fetch_upstream_range(&context.client, main_address)
                .await
                .ok()
                .flatten()
                .map(|(_, end)| end)
        };
        if let Some(end) = end {
            context.broker.ha_client.observe_master_end(end);
        }
        tokio::time::sleep(MASTER_END_POLL_INTERVAL).await;
    }
}

/// Asks the master to stream its log from `start`, and appends the stream to this slave's log.
/// Returns when the master closes the connection, or when this slave's log reaches `until`.
///
/// The slave acknowledges data by reporting the end of its log. It reports whenever that end has
/// advanced, and at least once per heartbeat interval.
///
/// In controller mode, the master also sends two more things:
/// - Its confirm offset, up to which consumers may read. The slave applies this offset.
/// - Pings, which the slave echoes. The master has a *lease*, a time during which no other master
///   can be elected. The lease is extended once all in-sync slaves have echoed a ping.
pub(super) async fn copy(
    context: &HaContext,
    stream: &mut MaybeTlsStream,
    start: HaStreamStartPosition,
    until: Option<u64>,
) -> Result<(), ReplicationError> {
    let broker = &context.broker;
    let store = &broker.store;
    let config = broker.node.config();
    let heartbeat_interval = milliseconds(config.ha_send_heartbeat_interval);
    let idle_timeout = milliseconds(config.ha_housekeeping_interval);
    let acks_after_flush = broker.node.settings.raw_config.ha_slave_ack_after_flush;

    // The position that this slave may acknowledge.
    let ackable_offset = || {
        if acks_after_flush {
            store.flushed_offset().min(store.written_offset())
        } else {
            store.written_offset()
        }
    };

    // The first report tells the master where the stream begins.
    stream.write_all(&start.report()).await?;

    let mut last_read_at = Instant::now();
    let mut last_write_at = Instant::now();
    let mut appender = HaStreamAppender::new(context);

    // `controller_mode` is set only in controller mode. It holds the failover service, and the
    // epoch of the master that sends this stream.
    let controller_mode = match (context.failover(), start) {
        (Some(failover), HaStreamStartPosition::Member(handshake)) => {
            Some((failover, handshake.master_epoch))
        }
        _ => None,
    };

    let mut reported_offset = ackable_offset();
    let mut input = vec![0; READ_BUFFER_BYTES];
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut throughput_meter = ThroughputMeter::default();

    loop {
        if until.is_some_and(|until| store.written_offset() >= until) {
            return Ok(());
        }

        // `log_grown` completes when this slave may acknowledge more than it has reported.
        let has_unreported_data = reported_offset < store.appended_offset();
        let log_grown = context
            .ha
            .growth_notifier
            .wait_for_growth(|| ackable_offset() > reported_offset);

        // Wait for data from the master, for the store to make progress, or for the next tick. Each
        // of these events may set `offset_to_report`, which is sent to the master after the
        // `select!`.
        let mut offset_to_report = None;
        let mut ping_to_echo = None;
        tokio::select! {
            read = stream.read(&mut input) => {
                let length = read?;
                if length == 0 {
                    return Ok(());
                }
                last_read_at = Instant::now();

                // Append the data, and report as much of it as may be acknowledged already.
                let appended_bytes = appender.feed(&input[..length]).await?;
                throughput_meter.count(context, appended_bytes);
                if acks_after_flush {
                    store.request_flush();
                }
                if ackable_offset() > reported_offset {
                    offset_to_report = Some(ackable_offset());
                }

                if let Some((failover, epoch)) = controller_mode {
                    // Record that the master is alive. The result says whether this slave may
                    // extend the master's lease. It may not, for example, once it has told the
                    // controller that the master is lost.
                    let may_extend_lease = failover.member().master_heard(epoch, failover.now());
                    if let Some(time_ms) = appender.unanswered_ping_time_ms.take() {
                        // Always answer a ping with a report, to show that this slave is alive.
                        // Only the echo extends the lease.
                        offset_to_report = Some(ackable_offset());
                        ping_to_echo = may_extend_lease.then_some(time_ms);
                    }
                }
            }
            () = log_grown, if has_unreported_data => {
                if ackable_offset() > reported_offset {
                    offset_to_report = Some(ackable_offset());
                } else {
                    // The appended data is not written or flushed yet, so drive the store.
                    store.drive();
                }
            }
            _ = tick.tick() => {
                if last_read_at.elapsed() > idle_timeout {
                    return Err(ReplicationError::IdleTimeout(idle_timeout));
                }
                if acks_after_flush && has_unreported_data {
                    store.request_flush();
                }
                throughput_meter.tick(context);

                // A report also serves as the heartbeat of an idle slave.
                if last_write_at.elapsed() >= heartbeat_interval {
                    offset_to_report = Some(ackable_offset());
                }
            }
        }

        if let Some(end) = offset_to_report {
            debug_assert!(
                end <= store.written_offset(),
                "a slave reports bytes that it lacks"
            );
            write_report(stream, end, ping_to_echo).await?;

            reported_offset = end;
            last_write_at = Instant::now();
            let now_ms = broker.node.clock.now_ms();
            broker
                .ha_client
                .update(|ha_client| ha_client.last_write_ms = now_ms);
        }

        // Apply the master's confirm offset only after sending the report. Applying the offset
        // fills the consume queues, and the master should not have to wait for that work.
        if let (Some((failover, epoch)), Some(confirm_offset)) =
            (controller_mode, appender.pending_confirm_offset.take())
        {
            failover.apply_master_confirm_offset(epoch, confirm_offset);
        }
    }
}

/// Reports to the master that this slave has the log up to `end`. If `ping_time_ms` is given, the
/// same write also carries the reply to that ping. The reply is the bitwise complement of the
/// ping's timestamp.
async fn write_report(
    stream: &mut MaybeTlsStream,
    end: u64,
    ping_time_ms: Option<u64>,
) -> io::Result<()> {
    match ping_time_ms {
        None => stream.write_all(&end.to_be_bytes()).await,
        Some(time_ms) => {
            let end_and_echo = [end, !time_ms].map(u64::to_be_bytes);
            stream.write_all(end_and_echo.as_flattened()).await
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
    /// Whether any data of this stream has been appended.
    has_appended: bool,
    /// The last [`HaStreamEvent::Confirm`], if it is not handled yet.
    pending_confirm_offset: Option<u64>,
    /// The last [`HaStreamEvent::Ping`], if it is not answered yet.
    unanswered_ping_time_ms: Option<u64>,
}

impl<'a> HaStreamAppender<'a> {
    fn new(context: &'a HaContext) -> Self {
        Self {
            ha_context: context,
            chunks: HaTransferStreamDecoder::default(),
            has_appended: false,
            pending_confirm_offset: None,
            unanswered_ping_time_ms: None,
        }
    }

    /// Handles the bytes of one read from the master. Log data is appended to this slave's log.
    /// Returns how many bytes were appended.
    ///
    /// In controller mode, the master also sends pings and its confirm offset, up to which
    /// consumers may read. The latest of each is stored in `self`, where the caller picks it up.
    ///
    /// Fails if the stream does not continue at the end of this slave's log. As an exception, a log
    /// that ends at 0 accepts any position, because an Apache master streams to such a slave from
    /// the start of the master's last file.
    async fn feed(&mut self, mut input: &[u8]) -> Result<u64, ReplicationError> {
        let store = &self.ha_context.broker.store;
        let ha_client = &self.ha_context.broker.ha_client;
        let mut appended_bytes = 0;

        while let Some(event) = self.chunks.next(&mut input)? {
            match event {
                HaStreamEvent::Confirm(position) => self.pending_confirm_offset = Some(position),
                HaStreamEvent::Ping(time_ms) => self.unanswered_ping_time_ms = Some(time_ms),
                // A heartbeat has no data, and names the position at which the stream continues.
                HaStreamEvent::Heartbeat(position) => {
                    let local_end = store.appended_offset();
                    if local_end != 0 && position != local_end {
                        return Err(ReplicationError::PositionMismatch {
                            position,
                            end: local_end,
                        });
                    }
                    ha_client.observe_master_end(position);
                }
                // A chunk of `size` bytes begins. Its bytes follow as `Data` events.
                HaStreamEvent::Begin { position, size } => {
                    let local_end = store.appended_offset();
                    if local_end == 0 && position != 0 {
                        start_empty_log_at(store, position)
                            .await
                            .map_err(|error| ReplicationError::BeginAtLastFile(Box::new(error)))?;
                    } else if position != local_end {
                        return Err(ReplicationError::PositionMismatch {
                            position,
                            end: local_end,
                        });
                    }
                    ha_client.observe_master_end(position + u64::from(size));
                }
                HaStreamEvent::Data {
                    position, bytes, ..
                } => {
                    // Check that the first data of a connection begins with a record. The check is
                    // possible only if that data begins at the store's confirm offset, which is
                    // always the end of a whole record.
                    let is_first_data = !self.has_appended;
                    self.has_appended = true;
                    if is_first_data
                        && position == store.confirm_offset()
                        && !may_begin_record(bytes, position)
                    {
                        return Err(ReplicationError::NoRecordAt(position));
                    }

                    self.append(position, bytes).await?;
                    appended_bytes += bytes.len() as u64;
                }
            }
        }

        store.drive();
        Ok(appended_bytes)
    }

    /// Appends `bytes` at `position`, and waits for as long as the store is busy.
    async fn append(&self, position: u64, bytes: &[u8]) -> Result<(), ReplicationError> {
        let store = &self.ha_context.broker.store;
        loop {
            match store.append_raw(position, bytes) {
                Ok(_) => return Ok(()),
                Err(PutError::Busy(_)) => {
                    store.drive();
                    let moved = self.ha_context.ha.growth_notifier.wait_for_growth(|| false);
                    let _ = timeout(BUSY_PAUSE, moved).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Whether `bytes` can be the start of a record at `position`. The record may be a message, or the
/// blank record at the end of a file. An Apache master sends data from any requested position. So
/// with such a master, only this check can detect that the master's log is not a continuation of
/// the local log.
fn may_begin_record(bytes: &[u8], position: u64) -> bool {
    const MAGIC_AT: usize = 4;
    const POSITION_AT: usize = 28;
    const RECORDS: [u32; 2] = [0xDAA3_20A7, 0xDAA3_20AB];
    const BLANK: u32 = 0xCBD4_3194;

    let magic = bytes.get(MAGIC_AT..).and_then(|b| b.first_chunk::<4>());
    let stored_position = bytes.get(POSITION_AT..).and_then(|b| b.first_chunk::<8>());
    match magic.map(|magic| u32::from_be_bytes(*magic)) {
        // Nothing can be checked if too few bytes have arrived to read the magic number, or if this
        // is a blank record, which stores no position.
        None | Some(BLANK) => true,
        Some(magic) if RECORDS.contains(&magic) => stored_position
            .is_none_or(|stored_position| u64::from_be_bytes(*stored_position) == position),
        Some(_) => false,
    }
}

/// Counts the received bytes, and periodically publishes the throughput in the HA client's status.
#[derive(Default)]
struct ThroughputMeter {
    bytes: u64,
    /// One sample for each tick of the last second: the tick's time, and the number of bytes
    /// received.
    samples: VecDeque<(Instant, u64)>,
    has_received_since_publish: bool,
}

impl ThroughputMeter {
    fn count(&mut self, context: &HaContext, bytes: u64) {
        self.bytes += bytes;
        self.has_received_since_publish = true;
        if self.samples.is_empty() {
            // This is the first data, so publish the throughput at once instead of at the next
            // tick.
            self.tick(context);
        }
    }

    fn tick(&mut self, context: &HaContext) {
        const SECOND: Duration = Duration::from_secs(1);
        let now = Instant::now();
        let bytes = std::mem::take(&mut self.bytes);
        self.samples.push_back((now, bytes));
        while self
            .samples
            .front()
            .is_some_and(|(sampled_at, _)| now - *sampled_at > SECOND)
        {
            self.samples.pop_front();
        }

        let per_second = self.samples.iter().map(|(_, bytes)| bytes).sum();
        let has_received = std::mem::take(&mut self.has_received_since_publish);
        let now_ms = context.broker.node.clock.now_ms();
        context.broker.ha_client.update(|ha_client| {
            ha_client.received_bytes += bytes;
            ha_client.bytes_per_second = per_second;
            if has_received {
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
    fn record_start_is_recognized_by_magic_and_position() {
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
