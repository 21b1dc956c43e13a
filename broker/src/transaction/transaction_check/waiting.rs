//! Remembers why open half messages wait, so that a round of checks can skip them without reading
//! them from the log.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

/// The maximum number of half messages that are remembered. Any further half messages are read from
/// the log in every round.
const MAX_REMEMBERED: usize = 1 << 20;
/// [`WaitingHalfMessages::following_allowance`] is the total size of the waiting half messages,
/// divided by this value. Every half message is more than twice this size, so each waiting message
/// adds at least two to the allowance.
const WAITING_BYTES_PER_FOLLOWING_MESSAGE: u64 = 64;

/// Why a half message is not checked yet.
#[derive(Clone, Copy)]
pub(super) enum WaitReason {
    /// The producer has asked not to be checked before this time, in milliseconds since 1970.
    Immune { until_ms: i64 },
    /// All producers that could be asked are busy. `producers` is a hash of the producer group and
    /// the topic, which together determine these producers.
    Busy { producers: u64 },
}

struct WaitingHalfMessage {
    phy_offset: u64,
    size: usize,
    reason: WaitReason,
}

/// The half messages that waited in the previous round or wait in the current round, by their
/// offsets in the half queue. A message that a round does not visit is forgotten, so finished
/// transactions leave nothing behind.
#[derive(Default)]
pub(super) struct WaitingHalfMessages {
    previous_round: HashMap<i64, WaitingHalfMessage>,
    current_round: HashMap<i64, WaitingHalfMessage>,
    /// The total size of the messages that waited in the previous round, remembered or not.
    previous_round_bytes: u64,
    /// The total size of the messages that wait in the current round, remembered or not.
    current_round_bytes: u64,
    /// The producers that the current round has found busy.
    busy_producers: HashSet<u64>,
    hasher: RandomState,
}

impl WaitingHalfMessages {
    /// Starts a round, and forgets which producers were busy. The round therefore reads the first
    /// message of each group that was busy, and finds out whether the group is still busy.
    pub(super) fn begin_round(&mut self) {
        self.previous_round = std::mem::take(&mut self.current_round);
        self.previous_round_bytes = std::mem::take(&mut self.current_round_bytes);
        self.busy_producers.clear();
    }

    /// Returns the amount by which to raise the limit on the half messages that may follow a
    /// waiting message. A waiting message with more followers than the limit is copied to the end
    /// of the queue.
    ///
    /// A fixed limit would not work. With enough waiting messages, the copies of some would push
    /// the others over the limit in every round. So the allowance grows with the total size of the
    /// waiting messages, and is always larger than their number. Only new transactions can then use
    /// up the allowance, and these write more to the log than the copying does.
    pub(super) fn following_allowance(&self) -> i64 {
        (self.previous_round_bytes / WAITING_BYTES_PER_FOLLOWING_MESSAGE).cast_signed()
    }

    /// Adds `size` to the total size of the messages that wait in the current round. Does not
    /// remember the message itself.
    pub(super) fn count_bytes(&mut self, size: usize) {
        self.current_round_bytes += size as u64;
    }

    /// Carries the message at `offset` over to the current round, and returns its position in the
    /// log. Returns `None` if the message did not wait in the previous round, or no longer has a
    /// reason to wait.
    pub(super) fn renew(&mut self, offset: i64, now_ms: i64) -> Option<u64> {
        let WaitingHalfMessage {
            phy_offset,
            size,
            reason,
        } = self.previous_round.remove(&offset)?;
        let still_waits = match reason {
            WaitReason::Immune { until_ms } => now_ms < until_ms,
            WaitReason::Busy { producers } => self.busy_producers.contains(&producers),
        };
        if !still_waits {
            return None;
        }

        self.insert(offset, phy_offset, size, reason);
        Some(phy_offset)
    }

    /// Records that the producers of this group and topic are busy in the current round. Returns
    /// the reason for which their messages wait.
    pub(super) fn mark_busy(&mut self, producer_group: &str, topic: &str) -> WaitReason {
        let producers = self.hasher.hash_one((producer_group, topic));
        if self.busy_producers.len() < MAX_REMEMBERED {
            self.busy_producers.insert(producers);
        }
        WaitReason::Busy { producers }
    }

    /// Records that the message at `offset` waits in the current round.
    pub(super) fn insert(&mut self, offset: i64, phy_offset: u64, size: usize, reason: WaitReason) {
        self.count_bytes(size);
        if self.current_round.len() < MAX_REMEMBERED {
            let message = WaitingHalfMessage {
                phy_offset,
                size,
                reason,
            };
            self.current_round.insert(offset, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_messages_do_not_push_each_other_to_the_end_of_the_queue() {
        const COUNT: i64 = 100;
        const SIZE: usize = 128;
        let mut waiting = WaitingHalfMessages::default();
        for offset in 0..COUNT {
            waiting.insert(offset, 0, SIZE, WaitReason::Immune { until_ms: 10 });
        }

        // As many other messages of that size may follow, for as long as the messages wait.
        for now_ms in [8, 9, 10] {
            waiting.begin_round();
            assert_eq!(waiting.following_allowance(), 2 * COUNT);
            for offset in 0..COUNT {
                waiting.renew(offset, now_ms);
            }
        }
        waiting.begin_round();
        assert_eq!(waiting.following_allowance(), 0);
    }
}
