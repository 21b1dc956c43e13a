//! Limits how many timer messages one ordinary user can schedule for the same time.
//!
//! Timer messages are delivered in the order of their due times. Without a limit, a user could send
//! messages for days that are all due in one second, and so delay the timers of all other users.
//! The limit applies to windows of several seconds, because a backlog also delays the next slots.
//!
//! The timer index keeps one *period* of due times in memory. If the process has a memory limit, a
//! second rule therefore limits the memory that a user's messages of one period will need.
//!
//! Messages with a delay level are limited by a separate [`TimerShares`]. They need no memory while
//! they wait, so only the first rule applies to them.
//!
//! The log does not record the user, so each broker counts only the messages that it has accepted
//! since its start.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use runtime::sync::Mutex;
use store::TIMER_PERIOD_MS;

use super::schedule::DelayLevels;

/// Due times are grouped into *windows* of this length.
const WINDOW_MS: i64 = 30_000;
/// The maximum total size of one user's messages that are due in one window.
const MAX_BYTES_PER_WINDOW: u64 = 4 << 30;
/// A message counts as at least this size, which limits the number of small messages.
const MIN_MESSAGE_BYTES: u64 = 1 << 10;
/// The maximum number of windows that are tracked for each user, enough for more than five days.
/// Beyond that number, the windows furthest in the future are dropped, so the user's messages in
/// them are not limited.
const MAX_WINDOWS: usize = 1 << 14;
/// The memory that the timer index needs for a message while the message's period is loaded,
/// including the spare capacity of the index's lists.
const LOADED_ENTRY_BYTES: usize = 17;
/// The additional memory for each message of the due time that is being delivered.
const DUE_ENTRY_BYTES: usize = 32;
/// Like [`DUE_ENTRY_BYTES`], for a recall. A recall also needs up to 64 bytes in the list of records
/// to read, 16 for its location, and 59 in the growing set of recalled keys.
const DUE_RECALL_BYTES: usize = DUE_ENTRY_BYTES + 64 + 16 + 59;

/// A record for the timer topic or the schedule topic.
#[derive(Clone, Copy, Debug)]
pub struct ScheduledRecord {
    /// The due time, in ms since 1970.
    pub due_ms: i64,
    /// The size of the body and the properties.
    pub bytes: usize,
    /// Whether the record recalls a message. Recalls have an extra allowance, so that a user who
    /// has filled a window can still cancel its messages.
    pub is_recall: bool,
}

impl ScheduledRecord {
    /// Describes a message whose size is `bytes`, and that is stored at `now_ms` and requests
    /// `delay_level`. Returns `None` if that level does not delay the message.
    pub fn with_delay_level(
        levels: &DelayLevels,
        delay_level: i32,
        bytes: usize,
        now_ms: i64,
    ) -> Option<Self> {
        let level = levels.level(delay_level)?;
        Some(Self {
            due_ms: now_ms.saturating_add(levels.delay_ms(level)),
            bytes,
            is_recall: false,
        })
    }
}

/// Counts each user's timer messages by their due times; see the module documentation.
pub struct TimerShares(Mutex<TimerUsage>);

struct TimerUsage {
    bytes_per_window: u64,
    /// The most memory that one user's messages of one period may need.
    memory_cap: usize,
    /// For each user who has ever scheduled a message, maps a window's number to the user's
    /// messages that are due in that window.
    windows_by_user: HashMap<Arc<str>, BTreeMap<i64, WindowUsage>>,
}

/// The messages of one user that are due in one window.
#[derive(Default)]
struct WindowUsage {
    bytes: u64,
    message_count: usize,
    /// The additional memory that these messages need while they are being delivered.
    delivery_memory: usize,
}

/// Estimates the most memory that the timer index will need for the messages in `windows`, during
/// the period that contains `due_ms`. Messages of past windows have been delivered.
fn period_memory(windows: &BTreeMap<i64, WindowUsage>, due_ms: i64, now_ms: i64) -> usize {
    let period_start_ms = due_ms - due_ms % TIMER_PERIOD_MS;
    let first_window = period_start_ms.max(now_ms) / WINDOW_MS;
    let last_window = period_start_ms.saturating_add(TIMER_PERIOD_MS - 1) / WINDOW_MS;

    let mut total_count = 0;
    let mut delivery_memory = 0;
    for (_, window) in windows.range(first_window.min(last_window)..=last_window) {
        total_count += window.message_count;
        delivery_memory = window.delivery_memory.max(delivery_memory);
    }
    total_count * LOADED_ENTRY_BYTES + delivery_memory
}

impl Default for TimerShares {
    fn default() -> Self {
        Self(Mutex::new(TimerUsage {
            bytes_per_window: MAX_BYTES_PER_WINDOW,
            memory_cap: usize::MAX,
            windows_by_user: HashMap::new(),
        }))
    }
}

impl TimerShares {
    /// Replaces the limit, so that a test can reach it.
    pub fn set_bytes_per_window(&self, bytes: u64) {
        self.0.lock().bytes_per_window = bytes;
    }

    /// Limits the memory that one user's messages of one period may need.
    pub(crate) fn set_memory_cap(&self, bytes: usize) {
        self.0.lock().memory_cap = bytes;
    }

    /// Whether `user` may add `record`. The limit on a window protects other users' timers from
    /// delays, so it applies only once a second user has scheduled messages. The limit on memory
    /// always applies.
    pub fn has_room(&self, user: &str, record: ScheduledRecord, now_ms: i64) -> bool {
        let usage = self.0.lock();
        let Some(windows) = usage.windows_by_user.get(user) else {
            return true;
        };
        let share_count: u8 = if record.is_recall { 2 } else { 1 };

        if usage.memory_cap != usize::MAX {
            let memory = period_memory(windows, record.due_ms, now_ms);
            if memory / usize::from(share_count) >= usage.memory_cap {
                return false;
            }
        }

        let window = windows.get(&(record.due_ms / WINDOW_MS));
        let used_bytes = window.map_or(0, |window| window.bytes);
        let is_only_user = usage.windows_by_user.len() == 1;
        is_only_user || used_bytes < u64::from(share_count) * usage.bytes_per_window
    }

    /// Counts a record that `user` has stored, and forgets the user's windows that have passed.
    pub fn count(&self, user: &Arc<str>, record: ScheduledRecord, now_ms: i64) {
        let mut usage = self.0.lock();
        let windows = usage.windows_by_user.entry(Arc::clone(user)).or_default();
        while let Some(oldest) = windows.first_entry()
            && *oldest.key() < now_ms / WINDOW_MS
        {
            oldest.remove();
        }

        let window = windows.entry(record.due_ms / WINDOW_MS).or_default();
        window.bytes += MIN_MESSAGE_BYTES.max(record.bytes as u64);
        window.message_count += 1;
        window.delivery_memory += if record.is_recall {
            DUE_RECALL_BYTES
        } else {
            DUE_ENTRY_BYTES
        };
        if windows.len() > MAX_WINDOWS {
            windows.pop_last();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recall_counts_with_the_memory_for_finding_its_message() {
        let accepted_count = |is_recall| {
            let shares = TimerShares::default();
            shares.set_memory_cap(48 << 10);
            let user = Arc::from("user");
            let record = ScheduledRecord {
                due_ms: WINDOW_MS,
                bytes: 1,
                is_recall,
            };

            let mut count = 0;
            while shares.has_room(&user, record, 0) {
                shares.count(&user, record, 0);
                count += 1;
            }
            count
        };

        assert_eq!(accepted_count(false), 1_004);
        assert_eq!(accepted_count(true), 523);
    }
}
