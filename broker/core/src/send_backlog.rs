//! Gives each user a share of the limits on messages that wait to become durable.
//!
//! Normally such a backlog is far below its limit, and nothing is counted by user. Counting begins
//! when the backlog has reached [`PACING_BYTES`], or an eighth of its limit if that is less. The
//! bytes below that mark are treated as those of other users, so one user can take a little more
//! than [`user_share`] of the whole limit.

use std::collections::HashMap;
use std::sync::Arc;

use runtime::sync::Mutex;
use store::{AppendResult, MAX_UNDISPATCHED, MessageStore};

use crate::ack::SendAckLevel;
use crate::fair_share::user_share;

/// The maximum number of bytes that a dledger leader may have appended but not yet committed. At
/// this limit, new messages are rejected with SYSTEM_BUSY.
pub const MAX_UNCOMMITTED_BYTES: u64 = 128 * 1024 * 1024;

/// Once a user has this many counted bytes that are not replicated yet, the user's further messages
/// must wait. The log is replicated in order, so one user's unreplicated bytes delay the messages
/// of all other users.
pub const PACING_BYTES: usize = 4 * 1024 * 1024;

/// A [`SendRun`] takes no more messages once its size reaches the backlog's limit divided by this
/// number. This bounds the number of runs. It also bounds how much a user's bytes are
/// overestimated, because a run counts in full until its last message is durable.
const RUNS_PER_LIMIT: usize = 32;
/// A [`SendRun`] also ends at this size. A run counts in full until its last message is durable, so
/// it must be small compared with [`PACING_BYTES`].
const RUN_BYTES: usize = PACING_BYTES / 8;

/// The current size of a backlog of all users together, and its limit.
#[derive(Clone, Copy, Debug)]
pub struct BacklogSize {
    /// The bytes that are waiting.
    pub bytes: usize,
    /// The size at which all sends are rejected.
    pub limit: usize,
}

impl BacklogSize {
    /// Whether the backlog is large enough that new messages must be counted by user.
    #[inline]
    pub fn is_counted(self) -> bool {
        self.bytes > (self.limit / 8).min(PACING_BYTES)
    }
}

/// One or more messages of one user that wait for the same level of durability.
#[derive(Clone, Copy, Debug)]
pub struct SendRun {
    /// How durable the messages must become.
    pub level: SendAckLevel,
    /// The log position at which the last message ends.
    pub end_phy_offset: u64,
    /// The number of bytes that the messages add to the backlog.
    pub bytes: usize,
}

/// The messages that each user has in one backlog.
#[derive(Debug, Default)]
pub struct BacklogShares(Mutex<HashMap<Arc<str>, Vec<SendRun>>>);

impl BacklogShares {
    /// Whether `user` may add another message to the backlog. `durable_offset` returns the log
    /// position up to which messages have reached a level.
    pub fn has_room(
        &self,
        user: &str,
        size: BacklogSize,
        durable_offset: impl Fn(SendAckLevel) -> u64,
    ) -> bool {
        let user_bytes = self.user_bytes(user, size, durable_offset);
        user_bytes <= user_share(size.limit, size.bytes - user_bytes)
    }

    /// The counted bytes that `user` has in the backlog. The arguments are those of
    /// [`Self::has_room`].
    pub fn user_bytes(
        &self,
        user: &str,
        size: BacklogSize,
        durable_offset: impl Fn(SendAckLevel) -> u64,
    ) -> usize {
        let mut runs_by_user = self.0.lock();
        let Some(runs) = runs_by_user.get_mut(user) else {
            return 0;
        };
        runs.retain(|run| run.end_phy_offset > durable_offset(run.level));

        // The runs can add up to more than the whole backlog, so cap their sum. The reason is that
        // a run counts until it is durable, but a timeout or a failover removes messages from the
        // backlog earlier.
        let run_bytes: usize = runs.iter().map(|run| run.bytes).sum();
        run_bytes.min(size.bytes)
    }

    /// Counts a message that `user` has added to the backlog.
    pub fn add(&self, user: &Arc<str>, size: BacklogSize, message: SendRun) {
        let mut runs_by_user = self.0.lock();
        let runs = runs_by_user.entry(Arc::clone(user)).or_default();
        match runs.iter_mut().rfind(|run| run.level == message.level) {
            Some(run) if run.bytes < (size.limit / RUNS_PER_LIMIT).min(RUN_BYTES) => {
                run.end_phy_offset = run.end_phy_offset.max(message.end_phy_offset);
                run.bytes += message.bytes;
            }
            _ => runs.push(message),
        }
    }
}

/// The queue and index entries that wait in memory to be written.
#[derive(Clone, Copy, Debug)]
pub struct DispatchBacklog {
    size: BacklogSize,
    /// The number of entries that have been appended so far, including those that are written.
    appended_entries: u64,
}

impl DispatchBacklog {
    /// The current backlog of `store`.
    #[inline]
    pub fn of(store: &MessageStore) -> Self {
        Self {
            size: BacklogSize {
                bytes: store.undispatched_entries(),
                limit: MAX_UNDISPATCHED,
            },
            appended_entries: store.appended_entries(),
        }
    }

    /// Whether the backlog is large enough that new entries must be counted by user.
    #[inline]
    pub fn is_counted(self) -> bool {
        self.size.is_counted()
    }

    /// Whether a part of the backlog's limit stays free if `entry_count` entries are added.
    pub fn leaves_room_after(self, entry_count: usize) -> bool {
        !self.is_counted() || self.size.bytes + entry_count <= user_share(self.size.limit, 0)
    }
}

/// The entries that each user has in the [`DispatchBacklog`].
///
/// The inner [`BacklogShares`] counts entries instead of bytes, and a position is the number of
/// entries that were appended before it. The store writes entries roughly in the order of their
/// appends, so the backlog is taken to consist of the newest ones.
#[derive(Debug, Default)]
pub struct DispatchShares(BacklogShares);

impl DispatchShares {
    /// Whether `user` may add more entries to the backlog.
    pub fn has_room(&self, user: &str, backlog: DispatchBacklog) -> bool {
        let waiting_entries = backlog.size.bytes as u64;
        let written_entries = backlog.appended_entries.saturating_sub(waiting_entries);
        self.0.has_room(user, backlog.size, |_| written_entries)
    }

    /// Counts the entries of `appended` for `user`. `backlog` is the backlog before that append.
    pub fn add(&self, user: &Arc<str>, backlog: DispatchBacklog, appended: &AppendResult) {
        let records = appended.records.iter();
        let entry_count: usize = records.map(|record| record.entry_count as usize).sum();
        let entries = SendRun {
            // Entries have only one level, so any value will do.
            level: SendAckLevel::Confirmed,
            end_phy_offset: backlog.appended_entries + entry_count as u64,
            bytes: entry_count,
        };
        self.0.add(user, backlog.size, entries);
    }
}

/// The users' shares of the backlogs that have a limit.
#[derive(Debug, Default)]
pub struct SendBacklogs {
    /// The requests that wait for their response. The limit is `maxInFlightBytes`.
    pub in_flight: BacklogShares,
    /// The records that must be replicated before a new message can be acknowledged, including
    /// those of oneway sends and of transaction commits. In a dledger group, the limit is
    /// [`MAX_UNCOMMITTED_BYTES`], or `maxInFlightBytes` if that is lower. A master with slaves
    /// has no limit.
    pub unreplicated: BacklogShares,
    /// The queue and index entries that wait to be written. The limit is [`MAX_UNDISPATCHED`].
    pub undispatched: DispatchShares,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_with_its_share_of_a_backlog_waits_until_its_messages_are_durable() {
        let shares = BacklogShares::default();
        let noisy = Arc::from("noisy");
        let mut size = BacklogSize {
            bytes: 0,
            limit: 3_200,
        };
        while size.bytes < size.limit && shares.has_room(&noisy, size, |_| 0) {
            size.bytes += 1;
            let message = SendRun {
                level: SendAckLevel::Confirmed,
                end_phy_offset: size.bytes as u64,
                bytes: 1,
            };
            if size.is_counted() {
                shares.add(&noisy, size, message);
            }
        }

        assert_eq!(size.bytes, 400 + 2_100 + 1);
        assert!(shares.0.lock()[&noisy].len() <= RUNS_PER_LIMIT);
        assert!(shares.has_room("quiet", size, |_| 0));
        assert!(shares.has_room(&noisy, size, |_| 1_000));
    }
}
