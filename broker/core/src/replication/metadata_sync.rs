//! The state of a slave's copies of its master's metadata, for requests and registrations.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use remoting::Connection;
use runtime::sync::Mutex;
use store::DispatchedMessage;
use tokio::sync::Notify;

use crate::metadata::topic::{TopicTable, needs_settings};

/// Limit of unknown topics that are noted. Others are found in the next round.
const MAX_UNKNOWN_TOPICS: usize = 1_024;

/// The state of a slave's copies.
#[derive(Default)]
pub struct MetadataSyncState {
    /// Topics in the log that this broker does not know.
    pub unknown_topics: Mutex<HashSet<Box<str>>>,
    /// Notifies that there may be unknown topics.
    pub sync_requested: Notify,
    /// The connection of the master's last response.
    master_connection: Mutex<Option<Arc<Connection>>>,
    is_master_responding: AtomicBool,
    is_initial_sync: AtomicBool,
    /// The oldest file of the log, while retention waits for the master to copy what waits in it.
    pub retention_blocked_range: Mutex<Option<Range<u64>>>,
    /// The master needs nothing below this position any more.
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
    /// Called for new messages in the log, on the thread that dispatches them.
    pub fn on_messages_arrived(&self, topics: &TopicTable, arrivals: &[DispatchedMessage]) {
        let mut last: Option<&str> = None;
        for arrival in arrivals {
            let topic = arrival.queue.topic();
            if last == Some(topic) {
                continue;
            }
            last = Some(topic);
            if topics.get(topic).is_none() && needs_settings(topic) {
                let mut unknown = self.unknown_topics.lock();
                if unknown.len() < MAX_UNKNOWN_TOPICS && unknown.insert(topic.into()) {
                    self.sync_requested.notify_one();
                }
            }
        }
    }

    /// Whether this copy has not caught up since it started or was emptied, so that its offsets may
    /// be far older than those that clients have seen.
    pub fn is_initial_copy(&self) -> bool {
        self.is_initial_sync.load(Ordering::Acquire)
    }

    /// See [`Self::is_initial_copy`].
    pub fn set_filling(&self, is_filling: bool) {
        self.is_initial_sync.store(is_filling, Ordering::Release);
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
