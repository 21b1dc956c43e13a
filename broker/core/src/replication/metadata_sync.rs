//! Tracks how far a slave has copied its master's metadata. Request handlers and the broker's
//! registration use this state.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use remoting::Connection;
use runtime::sync::Mutex;
use store::DispatchedMessage;
use tokio::sync::Notify;

use crate::metadata::topic::{TopicTable, needs_settings};

/// The maximum number of topics in `unknown_topics`. Further unknown topics are not recorded, but
/// the next metadata sync still finds them.
const MAX_UNKNOWN_TOPICS: usize = 1_024;

/// The state of a slave's synchronization of metadata from its master.
#[derive(Default)]
pub struct MetadataSyncState {
    /// The topics that have messages in the log but are missing from this broker's topic table.
    pub unknown_topics: Mutex<HashSet<Box<str>>>,
    /// Notified to request a metadata sync when there may be unknown topics.
    pub sync_requested: Notify,
    /// The connection on which the master last responded.
    master_connection: Mutex<Option<Arc<Connection>>>,
    is_master_responding: AtomicBool,
    is_initial_sync: AtomicBool,
    /// The position range of the oldest log file, if retention may not delete that file yet. Such a
    /// file still contains messages that wait for delivery. The slave must keep the file until the
    /// master has copied these messages.
    pub retention_blocked_range: Mutex<Option<Range<u64>>>,
    /// The master has confirmed that it no longer needs the log below this position.
    pub deletable_below_phy_offset: AtomicU64,
    /// When all metadata was last copied, in ms since 1970; 0 for never.
    last_sync_ms: AtomicI64,
}

impl std::fmt::Debug for MetadataSyncState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MetadataSyncState")
            .field("is_master_responding", &self.is_master_responding)
            .field("last_sync_ms", &self.last_sync_ms)
            .finish_non_exhaustive()
    }
}

impl MetadataSyncState {
    /// Requests a metadata sync if new messages belong to unknown topics. Called on the thread that
    /// dispatches the messages.
    pub fn on_messages_arrived(&self, topics: &TopicTable, arrivals: &[DispatchedMessage]) {
        let mut previous_topic: Option<&str> = None;
        for arrival in arrivals {
            let topic = arrival.queue.topic();
            if previous_topic == Some(topic) {
                continue;
            }
            previous_topic = Some(topic);

            if topics.get(topic).is_none() && needs_settings(topic) {
                let mut unknown_topics = self.unknown_topics.lock();
                if unknown_topics.len() < MAX_UNKNOWN_TOPICS && unknown_topics.insert(topic.into())
                {
                    self.sync_requested.notify_one();
                }
            }
        }
    }

    /// Whether this replica is still making its initial copy. This is the case if the replica has
    /// not caught up with the master since the replica started, or since its log was emptied.
    /// During the initial copy, the replica's offsets may be far older than the offsets that
    /// clients have seen.
    pub fn is_initial_copy(&self) -> bool {
        self.is_initial_sync.load(Ordering::Acquire)
    }

    /// Sets whether this replica is still making its [initial copy](Self::is_initial_copy).
    pub fn set_initial_copy(&self, is_initial_copy: bool) {
        self.is_initial_sync
            .store(is_initial_copy, Ordering::Release);
    }

    /// Whether the master has answered the last request and the connection is still open.
    pub fn is_master_reachable(&self) -> bool {
        self.is_master_responding.load(Ordering::Acquire)
            && self
                .master_connection
                .lock()
                .as_ref()
                .is_some_and(|c| c.is_open())
    }

    /// When all metadata was last copied, in ms since 1970; 0 for never.
    pub fn last_sync_ms(&self) -> i64 {
        self.last_sync_ms.load(Ordering::Acquire)
    }

    /// Notes the connection on which the master has answered; `None` if it did not answer.
    pub fn set_master_connection(&self, connection: Option<Arc<Connection>>) {
        self.is_master_responding
            .store(connection.is_some(), Ordering::Release);
        *self.master_connection.lock() = connection;
    }

    /// Notes that all metadata was copied at this time, in ms since 1970.
    pub fn record_sync(&self, now_ms: i64) {
        self.last_sync_ms.store(now_ms, Ordering::Release);
    }
}
