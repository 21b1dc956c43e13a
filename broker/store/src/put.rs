//! Types for appending messages, and for the events that follow.

use std::net::SocketAddr;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::consume_queue::ConsumeQueue;

/// The third field of a ConsumeQueue unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagsCode {
    /// Java's `String.hashCode` of TAGS, sign-extended; 0 without tags.
    Hash(i64),
    /// For SCHEDULE_TOPIC_XXXX: the due time, which is the store timestamp plus this many
    /// milliseconds.
    DelayMs(i64),
}

/// How much of the *reserve* an append may use: the disk space above `diskSpaceWarningLevelRatio`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendPriority {
    /// None of it: new messages.
    Producer,
    /// Half of it: what follows from accepted messages, such as retries, dead letters, commits and
    /// delayed messages that are due. There may be many, which must leave room for the essential
    /// ones.
    FollowUp,
    /// Nearly all of it: records that consumers or retention wait for, such as leases, whatever
    /// moves messages out of the oldest segment, and a master's log.
    Essential,
}

/// A message to append. `properties` and `body` are stored as they are.
#[derive(Clone, Copy)]
pub struct PutMessage<'a> {
    pub queue: &'a Arc<ConsumeQueue>,
    pub flag: i32,
    /// The store sets the bits 0x10 and 0x20, which say whether the two hosts are IPv6 addresses.
    pub sys_flag: i32,
    pub born_timestamp: i64,
    pub born_host: SocketAddr,
    pub store_host: SocketAddr,
    pub reconsume_times: i32,
    pub prepared_transaction_offset: i64,
    pub body: &'a [u8],
    pub properties: &'a [u8],
    pub tags_code: TagsCode,
    /// Value of the property UNIQ_KEY, or empty.
    pub unique_key: &'a str,
    /// Value of the property KEYS: words separated by spaces, or empty.
    pub keys: &'a str,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendedRecord {
    pub phy_offset: u64,
    /// 0 for half messages and rollbacks of transactions, which are in no queue.
    pub queue_offset: i64,
    pub size: u32,
}

/// Result of an append. The messages are written, durable or visible when the corresponding
/// watermark reaches `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendResult {
    /// Position of the first record.
    pub phy_offset: u64,
    /// Queue offset of the first record.
    pub queue_offset: i64,
    pub store_timestamp: i64,
    /// Position after the last record.
    pub end: u64,
    /// One for each message, in the same order.
    pub records: SmallVec<[AppendedRecord; 4]>,
}

/// A record that became visible to consumers.
#[derive(Clone)]
pub struct MessageArrival {
    pub queue: Arc<ConsumeQueue>,
    pub queue_offset: i64,
    pub phy_offset: u64,
    pub size: u32,
    pub tags_code: i64,
    pub store_timestamp: i64,
    /// False for half messages and rollbacks of transactions. They are in the log but in no queue,
    /// and listeners do not get them.
    pub(crate) in_queue: bool,
    pub(crate) key_hashes: SmallVec<[i32; 2]>,
}
