//! Finds the position at which the logs of two brokers of a group begin to differ.
//!
//! Each message in the log contains its own position, its timestamp and a key from its producer. So
//! if the last bytes before a position are equal in two logs, then everything before that position
//! is equal too. The end of the last common message can therefore be found by binary search: first
//! over the beginnings of the files, then over the messages of one file.

use std::ops::Range;
use std::sync::Arc;

use broker_core::BrokerState;
use remoting::RemotingClient;
use runtime::task::spawn_blocking;
use store::MessageStore;

use super::error::ReplicationError;
use super::peer::{self, MAX_RANGE_BYTES, PeerReplicationInfo};

/// The number of bytes that are compared at the end of the range where two logs overlap. When a
/// single message is compared, at most this many of its first bytes are used.
const WINDOW_BYTES: u64 = 64 << 10;
/// The number of bytes that are compared at the beginning of each file.
const FILE_HEAD_BYTES: u64 = 4 << 10;

/// Result of comparing this broker's log with another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommitLogComparison {
    /// The two logs are equal up to the end of the shorter one.
    Same,
    /// The logs are equal up to this position, and differ after it. The position is the end of a
    /// message.
    SameUntil(u64),
    /// The logs have nothing in common, or one of them has already deleted the common part.
    NothingInCommon,
}

/// A client that requests checksums of another broker's log, so that the two brokers' logs can be
/// compared.
pub(super) struct PeerLogClient<'a> {
    pub(super) client: &'a RemotingClient,
    pub(super) address: &'a str,
}

/// Compares this broker's log with the log that `info` describes.
pub(super) async fn compare(
    store: &Arc<MessageStore>,
    other: &PeerLogClient<'_>,
    info: &PeerReplicationInfo,
) -> Result<CommitLogComparison, ReplicationError> {
    // Only the range that both logs have can be compared.
    let low = store.min_phy_offset().max(info.min_phy_offset);
    let high = store.written_offset().min(info.written_offset);
    if high <= low {
        return Ok(CommitLogComparison::NothingInCommon);
    }

    if has_same_tail(store, other, low, high).await? {
        return Ok(CommitLogComparison::Same);
    }

    // Find where the logs begin to differ: first the file, and then the record in that file.
    let (from, to) = last_common_file(store, other, low, high).await?;
    let common_end = last_common_record_end(store, other, from, to).await?;
    Ok(if common_end >= high {
        CommitLogComparison::Same
    } else if common_end > low {
        CommitLogComparison::SameUntil(common_end)
    } else {
        CommitLogComparison::NothingInCommon
    })
}

/// Whether the last bytes of `low..high` prove that both logs are equal up to `high`.
///
/// The end of a file may be padded with zeros, and equal padding proves nothing. So the compared
/// range is extended backwards until it contains part of a message.
async fn has_same_tail(
    store: &Arc<MessageStore>,
    other: &PeerLogClient<'_>,
    low: u64,
    high: u64,
) -> Result<bool, ReplicationError> {
    let mut window = WINDOW_BYTES;
    loop {
        let from = high.saturating_sub(window).max(low);
        if !is_zero(store, from, high).await? {
            return is_same_range(store, other, (from, high)).await;
        }
        if from == low || window >= MAX_RANGE_BYTES {
            return Ok(false);
        }
        window *= 2;
    }
}

/// Returns the range in which the two logs begin to differ. This is the range of the last file in
/// `low..high` whose first bytes are equal in both logs.
async fn last_common_file(
    store: &Arc<MessageStore>,
    other: &PeerLogClient<'_>,
    low: u64,
    high: u64,
) -> Result<(u64, u64), ReplicationError> {
    let file_size = store.segment_size();
    let file_heads: Vec<(u64, u64)> = (low / file_size..high.div_ceil(file_size))
        .map(|n| (n * file_size, (n * file_size + FILE_HEAD_BYTES).min(high)))
        .collect();

    Ok(match last_same_range(store, other, &file_heads).await? {
        Some(index) => {
            let (file_start, _) = file_heads[index];
            (file_start, (file_start + file_size).min(high))
        }
        // No file begins with the same bytes in both logs. Return the head of the first file as the
        // range to search, because the head may still begin with a few equal messages.
        None => file_heads[0],
    })
}

/// The end of the last record in `from..to` that is equal in both logs, or `from` if there is none.
/// The range must lie within one file.
async fn last_common_record_end(
    store: &Arc<MessageStore>,
    other: &PeerLogClient<'_>,
    from: u64,
    to: u64,
) -> Result<u64, ReplicationError> {
    let reader = Arc::clone(store);
    let records = spawn_blocking(move || reader.record_ranges(from, to)).await??;

    // It is enough to compare the first bytes of each message, because these bytes include the
    // checksum of the message body.
    let record_heads: Vec<(u64, u64)> = records
        .iter()
        .map(|&(begin, end)| (begin, end.min(begin + WINDOW_BYTES)))
        .collect();
    let Some(index) = last_same_range(store, other, &record_heads).await? else {
        return Ok(from);
    };

    let (begin, end) = records[index];
    Ok(match records.get(index + 1) {
        Some(&(next_begin, _)) => next_begin,
        // The last equal record is a blank record. It fills the rest of its file, so the logs are
        // equal up to `to`.
        None if end - begin == BLANK_HEADER_BYTES => to,
        None => end,
    })
}

/// The size of the header of a blank record, in bytes.
const BLANK_HEADER_BYTES: u64 = 8;

/// Makes the other broker verify its copy of `range`, before this broker discards its own copy.
/// Fails if a part of that range is corrupted there. The other broker then repairs that part from
/// this broker's log.
pub(super) async fn check_intact(
    other: &PeerLogClient<'_>,
    info: &PeerReplicationInfo,
    range: Range<u64>,
) -> Result<(), ReplicationError> {
    let start = range.start.max(info.min_phy_offset);
    let end = range.end.min(info.written_offset);
    for from in (start..end).step_by(MAX_RANGE_BYTES as usize) {
        let piece = (from, end.min(from + MAX_RANGE_BYTES));
        let checksums = peer::fetch_checksums(other.client, other.address, vec![piece]).await?;
        if checksums.contains(&None) {
            return Err(ReplicationError::LogChanged);
        }
    }
    Ok(())
}

/// Returns the index of the last range that is equal in both logs. The binary search assumes that
/// if a range is equal, all earlier ranges are equal too.
async fn last_same_range(
    store: &Arc<MessageStore>,
    other: &PeerLogClient<'_>,
    ranges: &[(u64, u64)],
) -> Result<Option<usize>, ReplicationError> {
    let mut low = 0;
    let mut high = ranges.len();
    while low < high {
        let middle = (low + high) / 2;
        if is_same_range(store, other, ranges[middle]).await? {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low.checked_sub(1))
}

/// Whether a range has the same checksum in both logs.
async fn is_same_range(
    store: &Arc<MessageStore>,
    other: &PeerLogClient<'_>,
    (from, to): (u64, u64),
) -> Result<bool, ReplicationError> {
    let peer_checksums =
        peer::fetch_checksums(other.client, other.address, vec![(from, to)]).await?;
    let reader = Arc::clone(store);
    let own_checksum = spawn_blocking(move || peer::checksum(&reader, from, to)).await?;
    match (own_checksum, &peer_checksums[..]) {
        (Some(own_checksum), [Some(peer_checksum)]) => Ok(own_checksum == *peer_checksum),
        // A checksum is missing. Retention may have deleted a file in the meantime, or the range
        // awaits repair. So it is unknown whether the ranges are equal.
        _ => Err(ReplicationError::LogChanged),
    }
}

/// Whether this broker's log contains only zeros in `from..to`.
async fn is_zero(store: &Arc<MessageStore>, from: u64, to: u64) -> Result<bool, ReplicationError> {
    let store = Arc::clone(store);
    spawn_blocking(move || {
        let mut position = from;
        let mut bytes = Vec::new();
        while position < to {
            bytes.clear();
            match store.read_range(position, (to - position) as usize, &mut bytes)? {
                0 => return Err(ReplicationError::LogChanged),
                n => position += n as u64,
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

/// How the log of a slave relates to this broker's log. The result decides whether this broker may
/// copy the slave's progress, such as consumer offsets. Offsets that refer to a different log would
/// make consumers skip messages on this broker.
pub(super) enum SlaveLogComparison {
    /// The slave is an Apache RocketMQ broker, whose log cannot be compared.
    Apache,
    /// One log is a continuation of the other, or one of the logs is empty.
    Matching(Box<PeerReplicationInfo>),
    /// Both logs have records, and neither log is known to be a continuation of the other.
    Diverged,
    /// The slave returned information about its log, but comparing the two logs failed with this
    /// error.
    Unknown(ReplicationError),
}

/// Compares the log of the slave at `address` with this broker's log. Fails unless a broker of this
/// group responds there.
pub(super) async fn compare_with_slave(
    broker: &BrokerState,
    client: &RemotingClient,
    address: &str,
) -> Result<SlaveLogComparison, ReplicationError> {
    let Some(info) = peer::fetch_slave_info(client, broker, address).await? else {
        return Ok(SlaveLogComparison::Apache);
    };
    // Check that the broker at this address belongs to this group. If the slave is gone, a broker
    // of another group may have taken over its address.
    info.check_group(broker, address)?;

    let divergence = has_diverged(&broker.store, client, address, &info).await;
    Ok(match divergence {
        Ok(false) => SlaveLogComparison::Matching(Box::new(info)),
        Ok(true) => SlaveLogComparison::Diverged,
        Err(error) => SlaveLogComparison::Unknown(error),
    })
}

/// Whether the logs have diverged: both have records, and neither is known to be a continuation of
/// the other.
async fn has_diverged(
    store: &Arc<MessageStore>,
    client: &RemotingClient,
    address: &str,
    info: &PeerReplicationInfo,
) -> Result<bool, ReplicationError> {
    if is_empty(store) || info.is_empty() {
        return Ok(false);
    }

    let remote = info.segment_size;
    let local = store.segment_size();
    if remote != local {
        return Err(ReplicationError::SegmentSizeMismatch {
            address: address.to_owned(),
            remote,
            local,
        });
    }

    let comparison = compare(store, &PeerLogClient { client, address }, info).await?;
    Ok(comparison != CommitLogComparison::Same)
}
