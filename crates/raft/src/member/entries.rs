//! Entries of the log: the leader proposes them, and every member writes them.

use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use super::{APPEND_BYTES, RaftCommitWatermark, RaftMember, RaftMemberError};
use crate::entry::{HardStateStore, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog};
use crate::gate::RaftProposalRejection;
use crate::message::{MAX_ENTRIES, RaftSnapshotMetadata};
use crate::storage::to_entry;

/// The entries, frames and snapshot of a message that are not yet in the log.
pub(super) struct ReceivedRaftEntries<'a> {
    pub(super) entries: &'a [RaftEntryDescriptor],
    pub(super) frames: &'a [u8],
    pub(super) snapshot: Option<&'a RaftSnapshotMetadata>,
}

impl<L: RaftEntryLog, F: HardStateStore> RaftMember<L, F> {
    /// Takes the frames that the send path appended, and proposes them.
    pub fn propose_pending(&mut self) -> Result<(), RaftMemberError> {
        if self.leader_term_and_first_index.is_none() {
            return Ok(());
        }
        self.propose_frames()?;
        self.follow_up()
    }

    /// Proposes the frames that got an index, in batches of about one message each, so that the
    /// library holds no more than that.
    pub(super) fn propose_frames(&mut self) -> Result<(), RaftMemberError> {
        let mut frames = std::mem::take(&mut self.sequenced_entries_buffer);
        self.proposal_sequencer.take(&mut frames);
        let mut rest = &frames[..];
        while let Some(first) = rest.first() {
            let mut bytes = 0;
            let fit = rest
                .iter()
                .take(MAX_ENTRIES)
                .take_while(|d| {
                    bytes += u64::from(d.frame_len);
                    bytes <= APPEND_BYTES
                })
                .count()
                .max(1);
            let (piece, behind) = rest.split_at(fit);
            let leads = self
                .leader_term_and_first_index
                .is_some_and(|(term, _)| term == first.term);
            let mut proposal = Message::default();
            proposal.set_msg_type(MessageType::MsgPropose);
            proposal.from = self.id;
            proposal.set_entries(piece.iter().map(to_entry).collect::<Vec<_>>().into());
            if !leads
                || self.raw_node.raft.raft_log.last_index() + 1 != first.index
                || self.raw_node.raft.step(proposal).is_err()
            {
                // The library refused. These frames and all frames behind them never become
                // entries.
                self.proposal_sequencer.close(RaftProposalRejection::Paused);
                self.drop_frames(rest)?;
                if self.leader_term_and_first_index.is_some()
                    && self.has_enabled_proposals
                    && self.leader_transfer.is_none()
                {
                    self.open_gate();
                }
                break;
            }
            self.entries_being_proposed.extend(piece);
            self.advance(None)?;
            rest = behind;
        }
        frames.clear();
        self.sequenced_entries_buffer = frames;
        Ok(())
    }

    /// Cuts frames that got an index and will not become entries off the log. The gate is closed.
    pub(super) fn drop_frames(
        &mut self,
        first: &[RaftEntryDescriptor],
    ) -> Result<(), RaftMemberError> {
        let mut behind = Vec::new();
        self.proposal_sequencer.take(&mut behind);
        let log = &mut self.raw_node.mut_store().log;
        let mut from = None;
        for frame in first.iter().chain(&behind) {
            if frame.index == log.last_index() + 1 {
                log.adopt(frame)?;
                from.get_or_insert(*frame);
            }
        }
        if let Some(from) = from {
            log.truncate_from(from.index)?;
            self.report_truncation(from.phy_offset);
        }
        Ok(())
    }

    pub(super) fn report_truncation(&mut self, position: u64) {
        let cut = self
            .pending_actions
            .truncated_phy_offset
            .unwrap_or(u64::MAX)
            .min(position);
        self.pending_actions.truncated_phy_offset = Some(cut);
    }

    /// Writes new entries. On the leader their frames are in the log already; on a follower they
    /// came with the message.
    pub(super) fn write(
        &mut self,
        first: u64,
        entries: &[Entry],
        staged: Option<ReceivedRaftEntries<'_>>,
    ) -> Result<(), RaftMemberError> {
        let store = self.raw_node.mut_store();
        if first <= store.log.last_index() {
            let cut = store.log.entry(first);
            let cut = cut.ok_or(RaftMemberError::State("a replaced entry cannot be read"))?;
            store.log.truncate_from(first)?;
            store.unapplied_conf_change_indices.split_off(&first);
            for record in &mut self.unpersisted_ready_and_last_index {
                record.1 = record.1.min(first - 1);
            }
            self.acks_awaiting_persist.retain(|m| m.index < first);
            self.report_truncation(cut.phy_offset);
        }
        let store = self.raw_node.mut_store();
        if self.leader_term_and_first_index.is_some() {
            for entry in entries {
                let own = |log: &mut L, kind, payload: &[u8]| {
                    log.append_own(entry.index, entry.term, kind, payload)
                };
                match self.entries_being_proposed.pop_front() {
                    Some(frame) if frame.index == entry.index && frame.term == entry.term => {
                        store.log.adopt(&frame)?;
                    }
                    Some(_) => {
                        return Err(RaftMemberError::State("an entry is not the frame it was"));
                    }
                    None => match self.pending_change.take() {
                        Some(change) if entry.get_entry_type() == EntryType::EntryConfChange => {
                            own(&mut store.log, RaftEntryKind::Change, &change.encode())?;
                            store.unapplied_conf_change_indices.insert(entry.index);
                        }
                        _ => {
                            own(&mut store.log, RaftEntryKind::Empty, &[])?;
                        }
                    },
                }
            }
            return Ok(());
        }
        let staged = staged.ok_or(RaftMemberError::State("entries came from nowhere"))?;
        let mut rest = staged.frames;
        for d in staged.entries {
            let (frame, behind) = rest.split_at(d.frame_len as usize);
            rest = behind;
            if d.index < first {
                continue;
            }
            store.log.append(d, frame)?;
            if d.kind == RaftEntryKind::Change {
                store.unapplied_conf_change_indices.insert(d.index);
            }
        }
        debug_assert_eq!(
            entries.last().map(|e| e.index),
            Some(store.log.last_index())
        );
        Ok(())
    }
}

/// Where the committed part of the log ends; `None` if its last entry cannot be read.
pub(super) fn watermark(log: &impl RaftEntryLog, committed: u64) -> Option<RaftCommitWatermark> {
    let at_base = || {
        let base = log.base();
        (committed <= base.index).then_some(base.phy_offset)
    };
    let end_phy_offset = at_base()
        .or_else(|| log.entry(committed).map(|d| d.end()))
        // Retention may have just deleted the entry.
        .or_else(at_base)?;
    Some(RaftCommitWatermark {
        index: committed,
        end_phy_offset,
    })
}
