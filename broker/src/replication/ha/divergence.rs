//! Finds the position at which the logs of two brokers of a group begin to differ.
//!
//! Each message in the log contains its own position, its time and its producer's key. So if two
//! logs are equal in the last bytes before a position, they are equal in everything before it. This
//! allows a binary search for the end of the last common message: first over the beginnings of the
//! files, then over the messages of one file.

use std::sync::Arc;

use broker_core::BrokerState;
use remoting::RemotingClient;
use runtime::task::spawn_blocking;
use store::MessageStore;

use super::error::ReplicationError;
use super::peer::{self, MAX_RANGE_BYTES, PeerBrokerReplicationInfo};

/// Bytes that are compared: at the end of the part that both logs have, and at the beginning of
/// each file.
const WINDOW: u64 = 64 << 10;
const HEAD: u64 = 4 << 10;

/// Result of comparing this broker's log with another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitLogComparison {
    /// The logs are equal as far as both go.
    Same,
    /// The logs are equal up to this position, the end of a message, and differ after it.
    Until(u64),
    /// The logs have nothing in common, or one of them has already deleted the common part.
    Nothing,
}

/// The other broker, which is asked for checksums of its log.
pub(super) struct PeerCommitLogChecksumClient<'a> {
    pub(super) client: &'a RemotingClient,
    pub(super) address: &'a str,
}

/// Compares this broker's log with the log that `info` describes.
pub(super) async fn compare(
    store: &Arc<MessageStore>,
    other: &PeerCommitLogChecksumClient<'_>,
    info: &PeerBrokerReplicationInfo,
) -> Result<CommitLogComparison, ReplicationError> {
    let low = store.min_phy_offset().max(info.min_phy_offset);
    let high = store.written_offset().min(info.written_offset);
    if high <= low {
        return Ok(CommitLogComparison::Nothing);
    }
    // The end of a file may be filled with zeros, which are equal in any two logs. So the compared
    // range must contain part of a message.
    let size = store.segment_size();
    let mut window = WINDOW;
    loop {
        let from = high.saturating_sub(window).max(low);
        if !is_zero(store, from, high).await? {
            if same(store, other, (from, high)).await? {
                return Ok(CommitLogComparison::Same);
            }
            break;
        }
        if from == low || window >= MAX_RANGE_BYTES {
            break;
        }
        window *= 2;
    }
    // The last file whose first bytes are equal.
    let heads: Vec<(u64, u64)> = (low / size..high.div_ceil(size))
        .map(|n| (n * size, (n * size + HEAD).min(high)))
        .collect();
    let (from, to) = match last_same(store, other, &heads).await? {
        Some(file) => (heads[file].0, (heads[file].0 + size).min(high)),
        // The first file differs in its first bytes, but a few messages before the difference may
        // be equal.
        None => heads[0],
    };
    let reader = Arc::clone(store);
    let places = spawn_blocking(move || reader.record_ranges(from, to)).await??;
    // The first bytes of a message contain the checksum of its body.
    let beginnings: Vec<(u64, u64)> = places
        .iter()
        .map(|&(begin, end)| (begin, end.min(begin + WINDOW)))
        .collect();
    let until = match last_same(store, other, &beginnings).await? {
        // A blank record fills the rest of its file.
        Some(last) => match places.get(last + 1) {
            Some((next, _)) => *next,
            None if places[last].1 - places[last].0 == BLANK => to,
            None => places[last].1,
        },
        None => from,
    };
    Ok(match until {
        until if until >= high => CommitLogComparison::Same,
        until if until > low => CommitLogComparison::Until(until),
        _ => CommitLogComparison::Nothing,
    })
}

/// Bytes of the header of a blank record.
const BLANK: u64 = 8;

/// The beginning of the first file that is missing here and that the other broker has. The log must
/// be copied again from there.
pub(super) async fn missing_here(
    store: &Arc<MessageStore>,
    other: &PeerCommitLogChecksumClient<'_>,
    info: &PeerBrokerReplicationInfo,
) -> Result<Option<u64>, ReplicationError> {
    let Some(from) = store.first_missing() else {
        return Ok(None);
    };
    let to = (from + HEAD).min(info.written_offset);
    if from < info.min_phy_offset || to <= from || same(store, other, (from, to)).await? {
        return Ok(None);
    }
    Ok(Some(from))
}

/// The last of these ranges that is equal in both logs. If a range is equal, all ranges before it
/// are equal, too.
async fn last_same(
    store: &Arc<MessageStore>,
    other: &PeerCommitLogChecksumClient<'_>,
    ranges: &[(u64, u64)],
) -> Result<Option<usize>, ReplicationError> {
    let mut low = 0;
    let mut high = ranges.len();
    while low < high {
        let middle = (low + high) / 2;
        if same(store, other, ranges[middle]).await? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low.checked_sub(1))
}

async fn same(
    store: &Arc<MessageStore>,
    other: &PeerCommitLogChecksumClient<'_>,
    (from, to): (u64, u64),
) -> Result<bool, ReplicationError> {
    let theirs = peer::fetch_checksums(other.client, other.address, vec![(from, to)]).await?;
    let reader = Arc::clone(store);
    let ours = spawn_blocking(move || peer::checksum(&reader, from, to)).await?;
    match (ours, &theirs[..]) {
        (Some(ours), [Some(theirs)]) => Ok(ours == *theirs),
        // Retention may have deleted a file meanwhile, which says nothing about its content.
        _ => Err(ReplicationError::LogChanged),
    }
}

async fn is_zero(store: &Arc<MessageStore>, from: u64, to: u64) -> Result<bool, ReplicationError> {
    let store = Arc::clone(store);
    spawn_blocking(move || {
        let mut at = from;
        let mut bytes = Vec::new();
        while at < to {
            bytes.clear();
            match store.read_range(at, (to - at) as usize, &mut bytes)? {
                0 => return Err(ReplicationError::LogChanged),
                n => at += n as u64,
            }
            if bytes.iter().any(|b| *b != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    })
    .await?
}

pub(super) fn is_empty(store: &MessageStore) -> bool {
    store.written_offset() == store.min_phy_offset()
}

/// How the log of a slave relates to this one. Progress in another log would skip messages here.
pub(super) enum SlaveLogComparisonResult {
    /// One of Apache's brokers, which cannot be asked for its log.
    Stock,
    Matching(Box<PeerBrokerReplicationInfo>),
    Diverged,
    /// The slave has described its log, but the comparison has failed.
    Unknown(ReplicationError),
}

/// Fails unless a broker of this group answers at this address.
pub(super) async fn compare_with_slave(
    broker: &BrokerState,
    client: &RemotingClient,
    address: &str,
) -> Result<SlaveLogComparisonResult, ReplicationError> {
    let Some(info) = peer::fetch_peer_info(client, address).await? else {
        return Ok(SlaveLogComparisonResult::Stock);
    };
    // The address of a slave that is gone may belong to another broker by now.
    info.check_group(broker, address)?;
    let diverged = has_diverged(&broker.store, client, address, &info).await;
    Ok(match diverged {
        Ok(false) => SlaveLogComparisonResult::Matching(Box::new(info)),
        Ok(true) => SlaveLogComparisonResult::Diverged,
        Err(error) => SlaveLogComparisonResult::Unknown(error),
    })
}

/// Whether both logs have records, and neither is known to continue the other.
async fn has_diverged(
    store: &Arc<MessageStore>,
    client: &RemotingClient,
    address: &str,
    info: &PeerBrokerReplicationInfo,
) -> Result<bool, ReplicationError> {
    if is_empty(store) || info.is_empty() {
        return Ok(false);
    }
    let remote = info.segment_size;
    let local = store.segment_size();
    if remote != local {
        return Err(ReplicationError::RaftPeerSegmentSizeMismatch {
            address: address.to_owned(),
            remote,
            local,
        });
    }
    let comparison = compare(
        store,
        &PeerCommitLogChecksumClient { client, address },
        info,
    )
    .await?;
    Ok(comparison != CommitLogComparison::Same)
}
