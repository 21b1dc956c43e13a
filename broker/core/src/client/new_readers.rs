//! Consumer groups that have just begun to read a topic, for `honorConsumeFromWhere`.
//!
//! A new group asks for its offsets queue by queue, and may commit the first before it asks for the
//! last. Without this table, the last would look like a queue that was added later.

use std::collections::HashMap;
use std::time::Duration;

use runtime::sync::Mutex;

/// Stock consumers commit an offset for each of their queues well within this time.
const LIFETIME: Duration = Duration::from_secs(120);
/// A group that is not noted may read a queue from its start, but skips nothing.
const MAX_ENTRIES: usize = 10_000;

/// When a group began to read a topic. It may skip only a queue that had messages then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReaderStart {
    /// Milliseconds since 1970. It may be long before the group's first request.
    pub time_ms: i64,
    /// The end of the commit log at the group's first request.
    pub phy_offset: u64,
}

impl ReaderStart {
    /// Whether the record with this store timestamp and position was stored after the start.
    pub fn precedes(self, store_timestamp: i64, phy_offset: u64) -> bool {
        self.time_ms < store_timestamp || self.phy_offset <= phy_offset
    }
}

/// `now` is [`store::Clock::monotonic`].
#[derive(Debug, Default)]
pub struct NewReaderTable(Mutex<HashMap<(String, String), NewReader>>);

#[derive(Debug)]
struct NewReader {
    start: ReaderStart,
    expires_at: Duration,
}

impl NewReaderTable {
    /// Notes that a group begins to read a topic, unless that is known.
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

    /// The group's start, if its first request was a moment ago.
    pub fn get(&self, group: &str, topic: &str, now: Duration) -> Option<ReaderStart> {
        let readers = self.0.lock();
        let reader = readers.get(&(group.to_owned(), topic.to_owned()))?;
        (now < reader.expires_at).then_some(reader.start)
    }
}
