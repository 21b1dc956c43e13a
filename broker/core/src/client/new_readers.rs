//! Consumer groups that have just begun to read a topic, for `honorConsumeFromWhere`.
//!
//! A new group queries its offsets queue by queue. It may commit an offset for the first queue
//! before it queries the last queue. Without the table in this module, that commit would make the
//! group no longer look new. The broker would then assume that the last queue was added after the
//! group began to read.

use std::collections::HashMap;
use std::time::Duration;

use runtime::sync::Mutex;

/// How long an entry stays in the table of new readers. Stock consumers commit an offset for each
/// of their queues well within this time.
const LIFETIME: Duration = Duration::from_secs(120);
/// The capacity of the table of new readers. If a group does not fit, it may read old messages that
/// it could have skipped, but it never misses a message.
const MAX_ENTRIES: usize = 10_000;

/// The point at which a consumer group began to read a topic. The group may skip to the end of a
/// queue only if the queue already had messages at that point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReaderStart {
    /// The time at which the group began to read, in milliseconds since 1970. It may be long before
    /// the group's first request.
    pub time_ms: i64,
    /// The end of the commit log at the group's first request.
    pub phy_offset: u64,
}

impl ReaderStart {
    /// Whether the group began to read before the record with the given store timestamp and log
    /// position was stored.
    pub fn precedes(self, store_timestamp: i64, phy_offset: u64) -> bool {
        self.time_ms < store_timestamp || self.phy_offset <= phy_offset
    }
}

/// Records when each consumer group began to read each topic. Only recent starts are kept. The
/// `now` parameters of the methods come from [`store::Clock::monotonic`].
#[derive(Debug, Default)]
pub struct NewReaderTable(Mutex<HashMap<(String, String), NewReader>>);

#[derive(Debug)]
struct NewReader {
    start: ReaderStart,
    expires_at: Duration,
}

impl NewReaderTable {
    /// Records that a group begins to read a topic, unless an unexpired entry already exists.
    pub fn insert(&self, group: &str, topic: &str, start: ReaderStart, now: Duration) {
        let mut readers = self.0.lock();
        if readers.len() >= MAX_ENTRIES {
            readers.retain(|_, reader| now < reader.expires_at);
        }

        let key = (group.to_owned(), topic.to_owned());
        let is_known = readers
            .get(&key)
            .is_some_and(|reader| now < reader.expires_at);
        if !is_known && readers.len() < MAX_ENTRIES {
            let expires_at = now + LIFETIME;
            readers.insert(key, NewReader { start, expires_at });
        }
    }

    /// Returns when the group began to read the topic, or `None` if the group did not begin
    /// recently.
    pub fn get(&self, group: &str, topic: &str, now: Duration) -> Option<ReaderStart> {
        let readers = self.0.lock();
        let reader = readers.get(&(group.to_owned(), topic.to_owned()))?;
        (now < reader.expires_at).then_some(reader.start)
    }
}
