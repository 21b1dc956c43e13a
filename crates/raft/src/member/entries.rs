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
    /// Proposes a Raft entry for each frame that the broker's send path has appended to the log.
    pub fn propose_pending(&mut self) -> Result<(), RaftMemberError> {
        if self.leadership.is_none() {
            return Ok(());
        }
        self.propose_frames()?;
        self.run_follow_ups()
    }

    /// Proposes the frames that are waiting in the proposal gate. When the broker's send path
    /// appends a frame to the log, the *gate* assigns the frame a term and an index, and holds the
    /// frame until it is proposed.
    ///
    /// The frames are proposed in batches that each fill about one Raft message, so that the Raft
    /// library never holds more than one batch in memory.
    ///
    /// If a batch cannot be proposed, that batch and all later frames are truncated from the log.
    pub(super) fn propose_frames(&mut self) -> Result<(), RaftMemberError> {
        let mut frames = std::mem::take(&mut self.spare_frame_buffer);
        self.gate.take(&mut frames);

        let mut unproposed_frames = &frames[..];
        while let Some(first_frame) = unproposed_frames.first() {
            let (batch, later_frames) = unproposed_frames.split_at(batch_len(unproposed_frames));
            if !self.try_propose_batch(first_frame, batch) {
                // Raft indices must have no gaps. This batch could not be proposed, so the frames
                // after it cannot become entries either.
                self.drop_frames_with_gate_closed(unproposed_frames)?;
                break;
            }

            self.entries_being_proposed.extend(batch);
            let received_entries = None;
            self.process_ready(received_entries)?;
            unproposed_frames = later_frames;
        }

        // Keep the buffer's allocation for the next call.
        frames.clear();
        self.spare_frame_buffer = frames;
        Ok(())
    }

    /// Proposes `batch`, which begins with `first_frame`. The proposal gate has already assigned a
    /// term and an index to that frame. The batch is proposed only if the Raft library would assign
    /// the same term and index. Returns whether the batch was accepted.
    #[inline]
    fn try_propose_batch(
        &mut self,
        first_frame: &RaftEntryDescriptor,
        batch: &[RaftEntryDescriptor],
    ) -> bool {
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.id;
        proposal.set_entries(batch.iter().map(to_entry).collect::<Vec<_>>().into());

        let leads_term = self
            .leadership
            .is_some_and(|leadership| leadership.term == first_frame.term);
        leads_term
            && self.raw_node.raft.raft_log.last_index() + 1 == first_frame.index
            && self.raw_node.raft.step(proposal).is_ok()
    }

    /// Closes the proposal gate, and truncates `frames` from the log. Then reopens the gate if this
    /// member is still allowed to propose entries.
    fn drop_frames_with_gate_closed(
        &mut self,
        frames: &[RaftEntryDescriptor],
    ) -> Result<(), RaftMemberError> {
        self.gate.close(RaftProposalRejection::Paused);
        self.drop_frames(frames)?;

        let may_reopen_gate = self.leadership.is_some()
            && self.has_enabled_proposals
            && self.leader_transfer.is_none();
        if may_reopen_gate {
            self.open_gate();
        }
        Ok(())
    }

    /// Removes frames from the log that were assigned an index but will not become Raft entries.
    /// This affects `frames`, and also all frames that still wait in the proposal gate. The gate
    /// must be closed.
    pub(super) fn drop_frames(
        &mut self,
        frames: &[RaftEntryDescriptor],
    ) -> Result<(), RaftMemberError> {
        let mut waiting_frames = Vec::new();
        self.gate.take(&mut waiting_frames);

        // The log can truncate only frames that it has adopted as entries. So the frames to be
        // dropped are adopted first.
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

    /// Writes new Raft entries to the log. `first_index` is the index of the first of these
    /// `entries`. Existing entries from that index on are replaced.
    ///
    /// A *frame* is an entry as it is stored in the log. On a follower, `received` holds the frames
    /// that the leader has sent. A leader needs no `received`.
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
    /// In the log, each entry is stored as a *frame*. Most entries hold messages. For such an
    /// entry, the send path has already appended the frame to the log, and the frame's description
    /// is in `entries_being_proposed`. This function only *adopts* that frame, that is, registers
    /// it as the next Raft entry. For any other entry, this function appends a new frame.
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

            // No frame is waiting for this entry, so the entry holds no messages. It is a
            // membership change or an empty entry. Append a frame for it.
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
    let mut count = 0;
    let mut bytes = 0;
    for frame in frames.iter().take(MAX_ENTRIES) {
        bytes += u64::from(frame.frame_len);
        if bytes > APPEND_BYTES {
            break;
        }
        count += 1;
    }
    usize::max(count, 1)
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
