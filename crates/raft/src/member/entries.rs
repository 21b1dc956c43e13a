//! Entries of the log: the leader proposes them, and every member writes them.

use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::{APPEND_BYTES, RaftCommitWatermark, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog};
use crate::gate::RaftProposalRejection;
use crate::message::{MAX_ENTRIES, RaftSnapshotMetadata};
use crate::storage::to_entry;

/// The entries, frames and snapshot that were received in a Raft message, and are not yet in the
/// log.
pub(super) struct ReceivedRaftEntries<'a> {
    pub(super) entries: &'a [RaftEntryDescriptor],
    pub(super) frames: &'a [u8],
    pub(super) snapshot: Option<&'a RaftSnapshotMetadata>,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Takes the frames that the send path appended, and proposes them.
    pub fn propose_pending(&mut self) -> Result<(), RaftMemberError> {
        if self.leadership.is_none() {
            return Ok(());
        }
        self.propose_frames()?;
        self.run_follow_ups()
    }

    /// Proposes the frames that are waiting in the gate. The *gate* gives each frame its term and
    /// index when the send path appends the frame to the log.
    ///
    /// The frames are proposed in batches that each fill about one Raft message, so that the Raft
    /// library never holds more than one batch in memory.
    ///
    /// If a batch cannot be proposed, that batch and all later frames are truncated from the log.
    pub(super) fn propose_frames(&mut self) -> Result<(), RaftMemberError> {
        let mut frames = std::mem::take(&mut self.sequenced_entries_buffer);
        self.gate.take(&mut frames);

        let mut unproposed_frames = &frames[..];
        while let Some(first_frame) = unproposed_frames.first() {
            let (batch, later_frames) = unproposed_frames.split_at(batch_len(unproposed_frames));
            let mut proposal = Message::default();
            proposal.set_msg_type(MessageType::MsgPropose);
            proposal.from = self.id;
            proposal.set_entries(batch.iter().map(to_entry).collect::<Vec<_>>().into());

            // Propose the batch only if the Raft library would assign the same term and index that
            // the gate has assigned.
            let leads_term = self
                .leadership
                .is_some_and(|leadership| leadership.term == first_frame.term);
            let is_accepted = leads_term
                && self.raw_node.raft.raft_log.last_index() + 1 == first_frame.index
                && self.raw_node.raft.step(proposal).is_ok();
            if !is_accepted {
                // Raft indices must have no gaps, so no later frame can become an entry either.
                // Close the gate while this batch and the later frames are truncated.
                self.gate.close(RaftProposalRejection::Paused);
                self.drop_frames(unproposed_frames)?;

                let may_reopen_gate = self.leadership.is_some()
                    && self.has_enabled_proposals
                    && self.leader_transfer.is_none();
                if may_reopen_gate {
                    self.open_gate();
                }
                break;
            }

            self.entries_being_proposed.extend(batch);
            let received_entries = None;
            self.advance(received_entries)?;
            unproposed_frames = later_frames;
        }

        // Keep the buffer's allocation for the next call.
        frames.clear();
        self.sequenced_entries_buffer = frames;
        Ok(())
    }

    /// Truncates from the log the frames that were assigned an index but will not become entries.
    /// These are `frames`, and all frames that still wait in the proposal gate. The gate must be
    /// closed.
    pub(super) fn drop_frames(
        &mut self,
        frames: &[RaftEntryDescriptor],
    ) -> Result<(), RaftMemberError> {
        let mut waiting_frames = Vec::new();
        self.gate.take(&mut waiting_frames);

        // The log can truncate only frames that it has adopted as entries, so let it adopt these
        // frames first.
        let log = &mut self.raw_node.mut_store().log;
        let mut first_dropped = None;
        for frame in frames.iter().chain(&waiting_frames) {
            if frame.index == log.last_index() + 1 {
                log.adopt(frame)?;
                first_dropped.get_or_insert(*frame);
            }
        }

        if let Some(first_dropped) = first_dropped {
            log.truncate_from(first_dropped.index)?;
            self.report_truncation(first_dropped.phy_offset);
        }
        Ok(())
    }

    pub(super) fn report_truncation(&mut self, position: u64) {
        let lowest_position = self
            .pending_actions
            .truncated_phy_offset
            .unwrap_or(u64::MAX)
            .min(position);
        self.pending_actions.truncated_phy_offset = Some(lowest_position);
    }

    /// Writes new Raft entries to the log. They replace any existing entries from `first_index` on.
    ///
    /// The bytes of each entry are its *frame*. On the leader, the frames are already in the log.
    /// On a follower, the frames are in `received`.
    pub(super) fn write_entries(
        &mut self,
        first_index: u64,
        entries: &[Entry],
        received: Option<ReceivedRaftEntries<'_>>,
    ) -> Result<(), RaftMemberError> {
        if first_index <= self.log().last_index() {
            self.truncate_replaced_entries(first_index)?;
        }
        if self.leadership.is_some() {
            return self.write_as_leader(entries);
        }

        // A follower appends the received frames. It skips the entries before `first_index`,
        // because its log already has them.
        let received = received.ok_or(RaftMemberError::State(
            "raft accepted entries that were not received",
        ))?;
        let store = self.raw_node.mut_store();
        let mut rest = received.frames;
        for descriptor in received.entries {
            let (frame, later_frames) = rest.split_at(descriptor.frame_len as usize);
            rest = later_frames;
            if descriptor.index < first_index {
                continue;
            }
            store.log.append(descriptor, frame)?;
            if descriptor.kind == RaftEntryKind::Change {
                store.unapplied_conf_change_indices.insert(descriptor.index);
            }
        }

        debug_assert_eq!(
            entries.last().map(|entry| entry.index),
            Some(store.log.last_index())
        );
        Ok(())
    }

    /// Truncates the log from `first_index` on, and forgets everything that refers to the removed
    /// entries.
    fn truncate_replaced_entries(&mut self, first_index: u64) -> Result<(), RaftMemberError> {
        let store = self.raw_node.mut_store();
        let first_replaced = store
            .log
            .entry(first_index)
            .ok_or(RaftMemberError::State("a replaced entry cannot be read"))?;
        store.log.truncate_from(first_index)?;

        store.unapplied_conf_change_indices.split_off(&first_index);
        for ready in &mut self.unpersisted_readies {
            ready.last_index = ready.last_index.min(first_index - 1);
        }
        self.acks_awaiting_persist
            .retain(|ack| ack.index < first_index);
        self.report_truncation(first_replaced.phy_offset);
        Ok(())
    }

    /// Writes the leader's new Raft entries to its log.
    ///
    /// Most entries were proposed for a frame that the send path has already appended. Such a frame
    /// is only *adopted* as the next entry of the Raft log. For any other entry, a new frame is
    /// appended.
    #[inline]
    fn write_as_leader(&mut self, entries: &[Entry]) -> Result<(), RaftMemberError> {
        let store = self.raw_node.mut_store();
        for entry in entries {
            if let Some(frame) = self.entries_being_proposed.pop_front() {
                if frame.index != entry.index || frame.term != entry.term {
                    return Err(RaftMemberError::State(
                        "an entry does not match the frame that was proposed for it",
                    ));
                }
                store.log.adopt(&frame)?;
                continue;
            }

            // This entry was not proposed for a frame, so it is a membership change or an empty
            // entry. Append a frame for it.
            match self.pending_change.take() {
                Some(change) if entry.get_entry_type() == EntryType::EntryConfChange => {
                    store.log.append_own(
                        entry.index,
                        entry.term,
                        RaftEntryKind::Change,
                        &change.encode(),
                    )?;
                    store.unapplied_conf_change_indices.insert(entry.index);
                }
                _ => {
                    store
                        .log
                        .append_own(entry.index, entry.term, RaftEntryKind::Empty, &[])?;
                }
            }
        }
        Ok(())
    }
}

/// Returns how many frames from the start of `frames` fit into one message. The result is at least
/// one.
#[inline]
fn batch_len(frames: &[RaftEntryDescriptor]) -> usize {
    let mut bytes = 0;
    frames
        .iter()
        .take(MAX_ENTRIES)
        .take_while(|frame| {
            bytes += u64::from(frame.frame_len);
            bytes <= APPEND_BYTES
        })
        .count()
        .max(1)
}

/// Returns where the committed part of the log ends, or `None` if the entry at the index
/// `committed` cannot be read.
pub(super) fn watermark(log: &impl RaftEntryLog, committed: u64) -> Option<RaftCommitWatermark> {
    let base_offset_if_compacted = || {
        let base = log.base();
        (committed <= base.index).then_some(base.phy_offset)
    };
    let end_phy_offset = base_offset_if_compacted()
        .or_else(|| log.entry(committed).map(|entry| entry.end()))
        // Retention may have deleted the entry since the first check, so check again.
        .or_else(base_offset_if_compacted)?;
    Some(RaftCommitWatermark {
        index: committed,
        end_phy_offset,
    })
}
