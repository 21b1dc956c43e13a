//! Types for appending messages, and for the events that follow an append.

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

/// How much of the disk *reserve* an append may use. The reserve is the disk space above
/// `diskSpaceWarningLevelRatio`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendPriority {
    /// New messages, which may not use the reserve.
    Producer,
    /// Records that result from accepted messages, such as retries, dead letters, commits and
    /// delayed messages that are due. There can be many such records, so they may use only half of
    /// the reserve. The rest is left for essential records.
    FollowUp,
    /// Records that consumers or retention are waiting for. These are leases, the message copies
    /// that free the oldest segment, and the log data replicated from a master. They may use nearly
    /// all of the reserve.
    Essential,
}

/// A message to append. `properties` and `body` are stored as they are.
#[derive(Clone, Copy)]
pub struct PutMessage<'a> {
    /// The destination, from [`crate::MessageStore::queue`].
    pub queue: &'a Arc<ConsumeQueue>,
    /// Application-defined value that the broker does not interpret.
    pub flag: i32,
    /// The message's system flags. The store itself sets the bits 0x10 and 0x20, which say whether
    /// `born_host` and `store_host` are IPv6 addresses.
    pub sys_flag: i32,
    /// Creation time by the producer's clock, in milliseconds since the epoch.
    pub born_timestamp: i64,
    /// The producer's address as the broker saw it.
    pub born_host: SocketAddr,
    /// Advertised address of the broker that stores the message.
    pub store_host: SocketAddr,
    /// Number of retries so far; 0 for a new message.
    pub reconsume_times: i32,
    /// The payload as the producer sent it.
    pub body: &'a [u8],
    /// Pairs of the form `name 0x01 value`, separated by `0x02`.
    pub properties: &'a [u8],
    /// Determines the last field of the message's ConsumeQueue unit. This is either the tag hash,
    /// or a delay from which the store calculates the due time.
    pub tags_code: TagsCode,
    /// Value of the property UNIQ_KEY, or empty.
    pub unique_key: &'a str,
    /// Value of the property KEYS: words separated by spaces, or empty.
    pub keys: &'a str,
}

/// Where one message of an append was placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendedRecord {
    /// Byte position of the record in the commit log.
    pub phy_offset: u64,
    /// The message's offset in its queue. It is 0 for half messages and rollbacks of transactions,
    /// which are in no queue.
    pub queue_offset: i64,
    /// Length of the whole record in bytes.
    pub size: u32,
    /// The number of entries that the record adds to its queues and to the key index.
    pub entry_count: u32,
}

/// Result of an append. The store has one watermark each for written, durable and visible data. The
/// messages reach each of these states when the state's watermark reaches `end_phy_offset`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendResult {
    /// Position of the first record.
    pub phy_offset: u64,
    /// Queue offset of the first record.
    pub queue_offset: i64,
    /// Time of the append, in milliseconds since the epoch.
    pub store_timestamp: i64,
    /// Position after the last record.
    pub end_phy_offset: u64,
    /// The position of each message, in the order of the request.
    pub records: SmallVec<AppendedRecord, 4>,
}

impl AppendResult {
    /// The total size of the [records](Self::records) in bytes.
    #[inline]
    pub fn record_bytes(&self) -> u64 {
        self.records
            .iter()
            .map(|record| u64::from(record.size))
            .sum()
    }
}

/// A record that became visible to consumers.
#[derive(Clone)]
pub struct DispatchedMessage {
    /// The queue in which the record appeared.
    pub queue: Arc<ConsumeQueue>,
    /// Position in the queue, counted in messages.
    pub queue_offset: i64,
    /// Byte position of the record in the commit log.
    pub phy_offset: u64,
    /// Length of the whole record in bytes.
    pub size: u32,
    /// The last field of the record's ConsumeQueue unit: the tag hash, or the due time of a delayed
    /// message.
    pub tags_code: i64,
    /// Time of the append, in milliseconds since the epoch.
    pub store_timestamp: i64,
    /// False for half messages, rollbacks of transactions and removals of light queues. Such
    /// records are in the log but in no queue, and listeners do not get them.
    pub(crate) in_consume_queue: bool,
    pub(crate) index_key_hashes: SmallVec<i32, 2>,
}
