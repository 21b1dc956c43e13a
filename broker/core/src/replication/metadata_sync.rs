//! The state of a slave's copies of its master's metadata, for requests and registrations.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use remoting::Connection;
use runtime::sync::Mutex;
use store::MessageArrival;
use tokio::sync::Notify;

use crate::metadata::topic::{TopicTable, needs_settings};

/// Limit of unknown topics that are noted. Others are found in the next round.
const MAX_UNKNOWN_TOPICS: usize = 1_024;

/// The state of a slave's copies.
#[derive(Default)]
pub struct MetadataSyncState {
    /// Topics in the log that this broker does not know.
    pub unknown: Mutex<HashSet<Box<str>>>,
    /// Notifies that there may be unknown topics.
    pub wanted: Notify,
    /// The connection of the master's last response.
    connection: Mutex<Option<Arc<Connection>>>,
    answers: AtomicBool,
    is_filling: AtomicBool,
    /// The oldest file of the log, while retention waits for the master to copy what waits in it.
    pub blocked_file: Mutex<Option<Range<u64>>>,
    /// The master needs nothing below this position any more.
    pub released_until: AtomicU64,
    /// When all metadata was last copied, in ms since 1970; 0 for never.
    copied_ms: AtomicI64,
}

impl std::fmt::Debug for MetadataSyncState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Copies")
            .field("answers", &self.answers)
            .field("copied_ms", &self.copied_ms)
            .finish_non_exhaustive()
    }
}

impl MetadataSyncState {
    /// Called for new messages in the log, on the thread that dispatches them.
    pub fn on_messages_arrived(&self, topics: &TopicTable, arrivals: &[MessageArrival]) {
        let mut last: Option<&str> = None;
        for arrival in arrivals {
            let topic = arrival.queue.topic();
            if last == Some(topic) {
                continue;
            }
            last = Some(topic);
            if topics.get(topic).is_none() && needs_settings(topic) {
                let mut unknown = self.unknown.lock();
                if unknown.len() < MAX_UNKNOWN_TOPICS && unknown.insert(topic.into()) {
                    self.wanted.notify_one();
                }
            }
        }
    }

    /// Whether this copy has not caught up since it started or was emptied, so that its offsets may
    /// be far older than those that clients have seen.
    pub fn is_filling(&self) -> bool {
        self.is_filling.load(Ordering::Acquire)
    }

    /// See [`Self::is_filling`].
    pub fn set_filling(&self, is_filling: bool) {
        self.is_filling.store(is_filling, Ordering::Release);
    }

    /// Whether the master has answered the last request and the connection is still open.
    pub fn is_master_reachable(&self) -> bool {
        self.answers.load(Ordering::Acquire)
            && self.connection.lock().as_ref().is_some_and(|c| c.is_open())
    }

    /// When all metadata was last copied, in ms since 1970; 0 for never.
    pub fn last_sync_ms(&self) -> i64 {
        self.copied_ms.load(Ordering::Acquire)
    }

    /// Notes the connection on which the master has answered; `None` if it did not answer.
    pub fn set_master_connection(&self, connection: Option<Arc<Connection>>) {
        self.answers.store(connection.is_some(), Ordering::Release);
        *self.connection.lock() = connection;
    }

    /// Notes that all metadata was copied at this time, in ms since 1970.
    pub fn record_sync(&self, now_ms: i64) {
        self.copied_ms.store(now_ms, Ordering::Release);
    }
}
