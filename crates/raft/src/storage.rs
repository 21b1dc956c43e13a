//! Presents our log to the Raft library. In our log, each entry is stored as a frame. The library
//! does not get these frames; it gets placeholder data for each entry instead. The length of that
//! data is the entry's *weight*, which is proportional to the size of the frame.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType};
use raft::{Error, GetEntriesContext, RaftState, StorageError};

use super::entry::{HardState, Membership, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog};
use super::message::{APPEND_BYTES, MAX_ENTRIES};

/// One byte of an entry's placeholder data stands for this many bytes of the entry's frame.
const FRAME_BYTES_PER_WEIGHT: u32 = 64;
/// The placeholder data of all entries. It is never read; only its length counts toward the
/// library's limits.
static WEIGHTS: [u8; 64 * 1024] = [0; 64 * 1024];

/// Returns the length of the placeholder data that an entry gets. The library limits entries by the
/// length of their data and never sees their frames, so this length stands in for the frame's size.
fn weight(descriptor: &RaftEntryDescriptor) -> usize {
    match descriptor.kind {
        // These two kinds of entries weigh nothing, to keep the library's total of uncommitted
        // bytes from underflowing. The library creates them itself, and adds their size to the
        // total before they have a frame. At their commit, it subtracts their weight. A weight
        // derived from the frame could exceed what was added.
        RaftEntryKind::Empty | RaftEntryKind::Change => 0,
        RaftEntryKind::Records | RaftEntryKind::Tables => {
            ((descriptor.frame_len / FRAME_BYTES_PER_WEIGHT) as usize + 1).min(WEIGHTS.len())
        }
    }
}

/// Converts a descriptor to an entry of the Raft library. The entry's data is a slice of a static
/// array, so nothing is allocated.
pub(super) fn to_entry(descriptor: &RaftEntryDescriptor) -> Entry {
    Entry {
        entry_type: match descriptor.kind {
            RaftEntryKind::Change => EntryType::EntryConfChange,
            RaftEntryKind::Records | RaftEntryKind::Empty | RaftEntryKind::Tables => {
                EntryType::EntryNormal
            }
        },
        index: descriptor.index,
        term: descriptor.term,
        data: Bytes::from_static(&WEIGHTS[..weight(descriptor)]),
        ..Entry::default()
    }
}

pub(super) fn to_conf_state(conf: &Membership) -> ConfState {
    (conf.voters.iter().copied(), conf.learners.iter().copied()).into()
}

/// Returns the kind of the entry at `index`, which must not exceed the last index. Returns `None`
/// if retention has just deleted the entry.
fn kind_of(log: &impl RaftEntryLog, index: u64) -> io::Result<Option<RaftEntryKind>> {
    match log.entry(index) {
        None if index > log.base().index => Err(io::Error::other(UnreadableRaftEntryError(index))),
        entry => Ok(entry.map(|entry| entry.kind)),
    }
}

/// An entry is in the log, but its descriptor cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("entry {0} cannot be read")]
struct UnreadableRaftEntryError(u64);

/// Our implementation of the library's `Storage`.
pub(super) struct RaftStorage<L> {
    pub(super) log: L,
    pub(super) hard_state: HardState,
    /// Indices of membership changes that are in the log and not applied.
    pub(super) unapplied_conf_change_indices: BTreeSet<u64>,
    /// The index of an entry whose term could not be read, if that has happened since the last call
    /// of [`Self::take_read_error`].
    unreadable_term_index: Cell<Option<u64>>,
}

impl<L: RaftEntryLog> RaftStorage<L> {
    /// Creates the storage for `log`. The entries up to `hard_state.commit` must already be
    /// applied.
    pub(super) fn new(log: L, hard_state: HardState) -> io::Result<Self> {
        let mut membership_indices = BTreeSet::new();
        for index in hard_state.commit + 1..=log.last_index() {
            if kind_of(&log, index)? == Some(RaftEntryKind::Change) {
                membership_indices.insert(index);
            }
        }
        Ok(Self {
            log,
            hard_state,
            unapplied_conf_change_indices: membership_indices,
            unreadable_term_index: Cell::new(None),
        })
    }

    /// Returns an error if the term of an entry could not be read since the last call. This check
    /// is needed because the Raft library treats an unreadable term as a term mismatch
    /// (`RaftLog::match_term`).
    pub(super) fn take_read_error(&self) -> io::Result<()> {
        match self.unreadable_term_index.take() {
            Some(index) => Err(io::Error::other(UnreadableRaftEntryError(index))),
            None => Ok(()),
        }
    }

    /// Returns an entry for the library to inspect. Its index, term and type are known even if its
    /// descriptor cannot be read.
    fn entry_for_inspection(&self, index: u64) -> Option<Entry> {
        if let Some(descriptor) = self.log.entry(index) {
            return Some(to_entry(&descriptor));
        }

        let kind = if self.unapplied_conf_change_indices.contains(&index) {
            RaftEntryKind::Change
        } else {
            RaftEntryKind::Records
        };
        Some(to_entry(&RaftEntryDescriptor {
            index,
            term: self.log.term(index)?,
            phy_offset: 0,
            frame_len: 0,
            kind,
        }))
    }
}

impl<L: RaftEntryLog> raft::Storage for RaftStorage<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let mut state = RaftState::default();
        state.hard_state.term = self.hard_state.term;
        state.hard_state.vote = self.hard_state.vote;
        state.hard_state.commit = self.hard_state.commit;
        if let Some((_, conf)) = self.hard_state.conf() {
            state.conf_state = to_conf_state(conf);
        }
        Ok(state)
    }

    /// Returns the entries in `low..high`.
    ///
    /// `context.can_async()` is true if the `raft` library wants to send the entries to another
    /// member. The library then puts the whole result into one message. So the result is limited to
    /// [`MAX_ENTRIES`] entries and about [`APPEND_BYTES`] of frames (the entries' bytes in the
    /// log), but has at least one entry. For any other purpose, the whole range is returned.
    fn entries(
        &self,
        low: u64,
        high: u64,
        _max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.log.base().index {
            return Err(Error::Store(StorageError::Compacted));
        }

        let unavailable = Error::Store(StorageError::LogTemporarilyUnavailable);
        let is_for_sending = context.can_async();
        if !is_for_sending {
            // The library wants to apply or inspect these entries, and expects all of them.
            return (low..high)
                .map(|index| self.entry_for_inspection(index))
                .collect::<Option<_>>()
                .ok_or(unavailable);
        }

        let mut entries = Vec::with_capacity((high - low).min(1024) as usize);
        let mut frame_bytes = 0;
        for index in low..high {
            // If an entry cannot be read, fail. The library then skips this send and tries again
            // later.
            let Some(descriptor) = self.log.entry(index) else {
                return Err(unavailable);
            };
            frame_bytes += u64::from(descriptor.frame_len);
            if !entries.is_empty() && (frame_bytes > APPEND_BYTES || entries.len() == MAX_ENTRIES) {
                break;
            }
            entries.push(to_entry(&descriptor));
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.log.base().index {
            return Err(Error::Store(StorageError::Compacted));
        }
        let term = self.log.term(index);
        // A missing term is a read error only if the entry is still in the log. Look up the start
        // of the log (`base`) again, because retention may have just deleted the entry.
        if term.is_none() && (self.log.base().index..=self.log.last_index()).contains(&index) {
            self.unreadable_term_index.set(Some(index));
        }
        term.ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.base().index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index())
    }

    /// Returns the index, term and configuration at the start of the log. The snapshot has no data,
    /// because the retained entries are replicated normally afterwards.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<raft::eraftpb::Snapshot> {
        let base = self.log.base();
        let conf = match self.hard_state.conf_at(base.index) {
            Some(conf) if base.index > 0 => conf,
            _ => return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable)),
        };

        let mut snapshot = raft::eraftpb::Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = base.index;
        metadata.term = base.term;
        metadata.set_conf_state(to_conf_state(conf));
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_of_the_library_weighs_no_more_than_when_it_was_proposed() {
        for (kind, expected) in [
            (RaftEntryKind::Empty, 0),
            (RaftEntryKind::Change, 0),
            (RaftEntryKind::Records, 11),
        ] {
            let descriptor = RaftEntryDescriptor {
                index: 1,
                term: 1,
                phy_offset: 0,
                frame_len: 10 * FRAME_BYTES_PER_WEIGHT,
                kind,
            };
            assert_eq!(to_entry(&descriptor).data.len(), expected);
        }
    }
}
