//! A table with the state of each half message: open, finished or moved. The table needs two bits
//! of memory for each message.
//!
//! A transaction starts with a half message in the half queue. Op messages in another queue say
//! which half messages are finished. When a broker becomes master, it loads this table from the two
//! queues ([`HalfMessageTableLoader`]), and updates it from then on. The table quickly answers
//! whether a half message is finished, and which ones are open. For old half messages, only the op
//! queue has the answer ([`FinishHalfMessageOutcome::TooOld`]).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use runtime::sync::{Condvar, Mutex};

use crate::service::ServiceWakeupSignal;

/// The table keeps the states of this many half messages before the first open one.
const RETAINED_STATES: i64 = 1 << 20;
/// The table knows every commit and rollback of this many half messages before the first open one.
/// The table also keeps older states ([`RETAINED_STATES`]), but uses them only to look up the
/// original of a copied half message.
const AUTHORITATIVE_STATES: i64 = RETAINED_STATES / 2;
/// A half message is *distant* if it lies more than this many messages before the end of the half
/// queue. The table may drop the state of a distant message while it still has the states of that
/// message's copies.
const DISTANT_MESSAGE_GAP: i64 = RETAINED_STATES / 4;
/// Maximum number of [`HalfMessageTableInner::half_op_checkpoints`]. When the list is full, a new
/// checkpoint replaces the newest one. Losing a checkpoint is harmless: the consumer offset in the
/// op queue only advances later.
const MAX_CHECKPOINTS: usize = 1_024;
const STATES_PER_WORD: i64 = 32;
/// A mask with the lower bit of each two-bit state in a word.
const LOW_BITS: u64 = u64::MAX / 3;

/// The state of a half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HalfMessageState {
    /// As far as the table knows, the producer has neither committed nor rolled back the message.
    Open = 0,
    /// Committed or rolled back.
    Finished = 1,
    /// The message was copied to the end of the half queue or to TRANS_CHECK_MAX_TIME_TOPIC. The
    /// producer can still commit it.
    Moved = 2,
}

/// The states of half messages, by their offset in the half queue. A message that the bitmap does
/// not cover counts as open.
#[derive(Debug, Default)]
struct HalfMessageStateBitmap {
    /// Offset of the first state, a multiple of [`STATES_PER_WORD`].
    first_offset: i64,
    /// The highest end of the half queue that is known. The table never grows beyond it.
    half_queue_max_offset: i64,
    /// Two bits for each message, with the value of its [`HalfMessageState`].
    words: VecDeque<u64>,
    /// For half messages from this offset on, the table knows every commit and rollback. If such a
    /// message is a copy, this includes the decision about its original.
    all_decisions_known_from_offset: i64,
    /// The offsets of finished half messages that were [distant](DISTANT_MESSAGE_GAP) and may have
    /// copies. This map remembers that these messages are finished, even after their bits are
    /// dropped from `words`.
    ///
    /// The value for a message is [`Self::half_queue_max_offset`] at the time when the message was
    /// finished. All copies of the message lie below that value.
    old_finished_half_offsets: BTreeMap<i64, i64>,
}

impl HalfMessageStateBitmap {
    fn new(complete_from_offset: i64, half_queue_end: i64) -> Self {
        let offset = (complete_from_offset - RETAINED_STATES).max(0);
        Self {
            first_offset: offset - offset % STATES_PER_WORD,
            half_queue_max_offset: half_queue_end,
            all_decisions_known_from_offset: complete_from_offset,
            ..Self::default()
        }
    }

    /// The index of the word that holds the state of this offset, and the shift within that word.
    /// Returns `None` for an offset before the table.
    fn bit_position(&self, offset: i64) -> Option<(usize, u32)> {
        let index = offset
            .checked_sub(self.first_offset)
            .filter(|index| *index >= 0)?;
        let shift = u32::try_from(index % STATES_PER_WORD * 2).ok()?;
        Some((usize::try_from(index / STATES_PER_WORD).ok()?, shift))
    }

    fn get(&self, offset: i64) -> HalfMessageState {
        let bits = self
            .bit_position(offset)
            .and_then(|(word, shift)| Some(self.words.get(word)? >> shift & 3));
        match bits {
            Some(1) => HalfMessageState::Finished,
            _ if self.old_finished_half_offsets.contains_key(&offset) => HalfMessageState::Finished,
            Some(2) => HalfMessageState::Moved,
            _ => HalfMessageState::Open,
        }
    }

    /// Sets the state of a message. The bits are left unchanged if the offset is before the table
    /// or past the end of the half queue.
    fn set(&mut self, offset: i64, half_state: HalfMessageState) {
        // The bits of a distant message may be dropped while its copies are still in the table. So
        // record separately that such a message is finished.
        if half_state != HalfMessageState::Finished {
            self.old_finished_half_offsets.remove(&offset);
        } else if self.half_queue_max_offset - offset > DISTANT_MESSAGE_GAP
            && self.may_have_copies(offset)
        {
            self.old_finished_half_offsets
                .insert(offset, self.half_queue_max_offset);
        }

        if offset >= self.half_queue_max_offset {
            return;
        }
        let Some((word, shift)) = self.bit_position(offset) else {
            return;
        };

        if word >= self.words.len() {
            self.words.resize(word + 1, 0);
        }
        self.words[word] = self.words[word] & !(3 << shift) | (half_state as u64) << shift;
    }

    /// Whether the half message may have copies: it is marked as moved, or it is so old that the
    /// table cannot tell.
    #[inline]
    fn may_have_copies(&self, offset: i64) -> bool {
        offset < self.all_decisions_known_from_offset || self.get(offset) == HalfMessageState::Moved
    }

    /// The first open message in `from..end`.
    fn next_open(&self, mut from: i64, end: i64) -> Option<i64> {
        while from < end {
            let Some((word_index, shift)) = self.bit_position(from) else {
                return Some(from);
            };
            let Some(word) = self.words.get(word_index) else {
                return Some(from);
            };

            // A message is open if both of its bits are 0.
            let open_bits = !(word | word >> 1) & LOW_BITS & (u64::MAX << shift);
            let word_start = from - i64::from(shift / 2);
            if open_bits != 0 {
                let offset = word_start + i64::from(open_bits.trailing_zeros() / 2);
                return (offset < end).then_some(offset);
            }
            from = word_start + STATES_PER_WORD;
        }
        None
    }

    fn forget_before(&mut self, offset: i64) {
        while self.first_offset + STATES_PER_WORD <= offset && self.words.pop_front().is_some() {
            self.first_offset += STATES_PER_WORD;
        }
        self.old_finished_half_offsets
            .retain(|_, end| *end >= offset);
    }
}

/// Builds the table of half message states while the half queue and the op queue are being read.
#[derive(Debug)]
pub struct HalfMessageTableLoader {
    start_offsets: TransactionConsumerOffsets,
    half_states: HalfMessageStateBitmap,
}

impl HalfMessageTableLoader {
    /// Starts loading at `begin`, the stored consumer offsets of the half queue and the op queue.
    /// All half messages below `begin.half` are finished or abandoned. `end` is the end of the half
    /// queue.
    ///
    /// The caller must then apply every op message that was appended to the log after the half
    /// message at `begin.half`.
    pub fn new(begin: TransactionConsumerOffsets, end: i64) -> Self {
        Self {
            start_offsets: begin,
            half_states: HalfMessageStateBitmap::new(begin.half, end),
        }
    }

    /// Applies the state that an op message gives to the half message at `offset`. Call this in the
    /// order of the op queue.
    pub fn apply_op(&mut self, offset: i64, half_state: HalfMessageState) {
        // Never overwrite the state `Finished`. If a commit races with a transaction check, the
        // check's "moved" op message can come after the commit's op message.
        if self.half_states.get(offset) != HalfMessageState::Finished {
            self.half_states.set(offset, half_state);
        }
    }

    /// Marks the open half messages in `range` as finished, and returns their offsets. Call this
    /// after all op messages have been applied.
    ///
    /// These messages have *escaped*: a slave has sent them to another master. Finishing them keeps
    /// a late commit on this broker from delivering them a second time.
    pub fn finish_escaped(&mut self, range: Range<i64>) -> Vec<i64> {
        let end = range.end.min(self.half_states.half_queue_max_offset);
        let mut next = range.start.max(self.half_states.first_offset);
        let mut finished = Vec::new();
        while let Some(offset) = self.half_states.next_open(next, end) {
            self.half_states.set(offset, HalfMessageState::Finished);
            finished.push(offset);
            next = offset + 1;
        }
        finished
    }
}

/// The offsets that identify a half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HalfMessageOffsets {
    /// Offset of this message in the half queue.
    pub queue_offset: i64,
    /// The offset of the original message if this is a copy, and otherwise equal to `queue_offset`.
    pub original_queue_offset: i64,
}

/// The result of [`HalfMessageTable::finish`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinishHalfMessageOutcome {
    /// The table is not loaded yet.
    NotLoaded,
    /// The half queue has no such message.
    NoSuchMessage,
    /// The transaction was committed or rolled back before.
    AlreadyFinished,
    /// The message is so old that the table does not know whether it is finished. The caller must
    /// search the op queue, and call [`HalfMessageTable::finish_undecided`] if it finds no commit
    /// or rollback there.
    TooOld,
    /// This call has finished the transaction. To undo that, pass the record to
    /// [`HalfMessageTable::undo_finish`].
    Finished(FinishUndoRecord),
}

/// The states that a half message and its original had before a call of
/// [`HalfMessageTable::finish`]. [`HalfMessageTable::undo_finish`] restores these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinishUndoRecord {
    half: HalfMessageOffsets,
    previous_state: HalfMessageState,
    previous_state_of_original: HalfMessageState,
}

/// The end offsets of the half queue, the op queue and the CommitLog. Read `op_queue` before
/// `half_queue`. The op messages below `op_queue` then refer only to half messages below
/// `half_queue`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionQueueEnds {
    pub op_queue: i64,
    pub half_queue: i64,
    pub commit_log: u64,
}

/// The consumer offsets of the group CID_RMQ_SYS_TRANS in the half queue and the op queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionConsumerOffsets {
    pub half: i64,
    pub op: i64,
}

#[derive(Debug, Default)]
struct HalfMessageTableInner {
    is_loaded: bool,
    /// Incremented each time the table is cleared. Contents that were loaded for an earlier
    /// generation are discarded.
    generation: u64,
    /// The first half message that may be open.
    first_unresolved_offset: i64,
    half_states: HalfMessageStateBitmap,
    /// The value of `first_unresolved_offset` at the last call of [`HalfMessageTable::advance`].
    previous_unresolved_offset: i64,
    /// The next consumer offset for the half queue, paired with a log position. The op messages of
    /// all half messages below the offset lie before that position. So the offset may be stored
    /// only once the log is durable up to there.
    pending_offset_commit: Option<(i64, u64)>,
    /// The *checkpoints*, oldest first. Each is a pair `(half, op)` of earlier end offsets of the
    /// half queue and the op queue. All op messages below `op` refer to half messages below `half`.
    half_op_checkpoints: VecDeque<(i64, i64)>,
    committed_offsets: TransactionConsumerOffsets,
    /// Set if retention wants to delete the log before this position. The open half messages in
    /// that part must first be copied to the end of the log.
    expiring_below_phy_offset: Option<u64>,
}

impl HalfMessageTableInner {
    /// Records a *checkpoint*: the current end offsets of the half queue and the op queue. Once the
    /// consumer offset in the half queue has reached `half_end`, the consumer offset in the op
    /// queue may advance to `op_end`.
    ///
    /// If the list of checkpoints is full, the new checkpoint replaces the newest one.
    fn record_checkpoint(&mut self, half_end: i64, op_end: i64) {
        if self.half_op_checkpoints.back() == Some(&(half_end, op_end)) {
            return;
        }
        if self.half_op_checkpoints.len() == MAX_CHECKPOINTS {
            self.half_op_checkpoints.pop_back();
        }
        self.half_op_checkpoints.push_back((half_end, op_end));
    }

    /// Returns how far the consumer offset in the op queue may advance, given that the consumer
    /// offset in the half queue is `half_offset`. Removes the
    /// [checkpoints](Self::record_checkpoint) that `half_offset` has reached.
    fn take_committable_op_offset(&mut self, half_offset: i64) -> i64 {
        let mut op_offset = self.committed_offsets.op;
        while let Some((_, checkpoint_op)) = self
            .half_op_checkpoints
            .pop_front_if(|(checkpoint_half, _)| *checkpoint_half <= half_offset)
        {
            op_offset = checkpoint_op;
        }
        op_offset
    }

    fn is_finished(&self, half: HalfMessageOffsets) -> bool {
        [half.queue_offset, half.original_queue_offset]
            .iter()
            .any(|offset| self.half_states.get(*offset) == HalfMessageState::Finished)
    }

    /// Marks a half message and its original as finished, unless one of the two is already
    /// finished. `end` is the end of the half queue.
    fn finish(&mut self, half: HalfMessageOffsets, end: i64) -> FinishHalfMessageOutcome {
        if !self.is_loaded {
            return FinishHalfMessageOutcome::NotLoaded;
        }
        if half.queue_offset.max(half.original_queue_offset) >= end {
            return FinishHalfMessageOutcome::NoSuchMessage;
        }

        // Extend the table to the current end of the half queue. Then check whether the transaction
        // is already finished, which is the case if either the message or its original is.
        self.half_states.half_queue_max_offset = self.half_states.half_queue_max_offset.max(end);
        let undo = FinishUndoRecord {
            half,
            previous_state: self.half_states.get(half.queue_offset),
            previous_state_of_original: self.half_states.get(half.original_queue_offset),
        };
        if undo.previous_state == HalfMessageState::Finished
            || undo.previous_state_of_original == HalfMessageState::Finished
        {
            return FinishHalfMessageOutcome::AlreadyFinished;
        }

        self.half_states
            .set(half.queue_offset, HalfMessageState::Finished);
        self.half_states
            .set(half.original_queue_offset, HalfMessageState::Finished);
        FinishHalfMessageOutcome::Finished(undo)
    }

    /// Restores the earlier state of a half message. If the message becomes open again, this also
    /// lowers the upcoming consumer offsets for the half queue, so that none of them skips the
    /// message.
    fn restore_state(&mut self, offset: i64, half_state: HalfMessageState) {
        self.half_states.set(offset, half_state);
        if half_state == HalfMessageState::Open
            && offset >= self.half_states.all_decisions_known_from_offset
        {
            self.first_unresolved_offset = self.first_unresolved_offset.min(offset);
            self.previous_unresolved_offset = self.previous_unresolved_offset.min(offset);
            self.pending_offset_commit = self
                .pending_offset_commit
                .map(|(half, log)| (half.min(offset), log));
        }
    }

    /// Advances [`Self::first_unresolved_offset`] to the first open message, and drops the states
    /// that are no longer needed.
    fn advance_first_unresolved(&mut self, end: i64) {
        let end = end.max(self.first_unresolved_offset);
        self.first_unresolved_offset = self
            .half_states
            .next_open(self.first_unresolved_offset, end)
            .unwrap_or(end);

        self.half_states.all_decisions_known_from_offset = self
            .half_states
            .all_decisions_known_from_offset
            .max(self.first_unresolved_offset - AUTHORITATIVE_STATES);
        self.half_states
            .forget_before(self.first_unresolved_offset - RETAINED_STATES);
    }
}

/// The states of all half messages of this broker.
#[derive(Debug, Default)]
pub struct HalfMessageTable {
    table: Mutex<HalfMessageTableInner>,
    /// Notified when the table has been loaded.
    loaded: Condvar,
    signal: Arc<ServiceWakeupSignal>,
    /// Ranges of half queue offsets that have *escaped*: a slave has sent the open messages in them
    /// to another master while its own master was down.
    ///
    /// A slave keeps the ranges until its master is back. The master then takes over the ranges,
    /// and keeps them until it has recorded them in its log.
    escaped_half_offset_ranges: Mutex<Vec<Range<i64>>>,
}

impl HalfMessageTable {
    /// Clears the table, which must then be loaded again. Call this if the table may miss changes
    /// to the log. Returns the generation to pass to [`Self::replace`].
    pub fn invalidate(&self) -> u64 {
        let mut table = self.table.lock();
        *table = HalfMessageTableInner {
            generation: table.generation + 1,
            ..HalfMessageTableInner::default()
        };
        self.signal.wake();
        table.generation
    }

    /// Installs a table that was loaded from the queues. Returns false if the table was cleared
    /// since `generation`.
    pub fn replace(&self, loader: HalfMessageTableLoader, generation: u64) -> bool {
        let mut table = self.table.lock();
        if table.generation != generation {
            return false;
        }

        *table = HalfMessageTableInner {
            is_loaded: true,
            generation,
            first_unresolved_offset: loader.start_offsets.half,
            previous_unresolved_offset: loader.start_offsets.half,
            committed_offsets: loader.start_offsets,
            half_states: loader.half_states,
            ..HalfMessageTableInner::default()
        };
        self.loaded.notify_all();
        true
    }

    /// Notes that a slave has sent the open messages of this range to another master.
    pub fn record_escaped(&self, range: Range<i64>) {
        let mut escaped = self.escaped_half_offset_ranges.lock();
        match escaped.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => escaped.push(range),
        }
    }

    /// The ranges that were passed to [`Self::record_escaped`].
    pub fn escaped_offsets(&self) -> Vec<Range<i64>> {
        self.escaped_half_offset_ranges.lock().clone()
    }

    /// Forgets the ranges that were passed to [`Self::record_escaped`]. Call this once the master
    /// has taken over those ranges.
    pub fn forget_escaped(&self) {
        self.escaped_half_offset_ranges.lock().clear();
    }

    /// Requests that the open messages before this log position be copied to the end of the log, so
    /// that retention can delete the originals.
    pub fn request_release(&self, position: u64) {
        self.table.lock().expiring_below_phy_offset = Some(position);
        self.signal.wake();
    }

    /// Takes the position that was passed to [`Self::request_release`].
    pub fn take_release_request(&self) -> Option<u64> {
        self.table.lock().expiring_below_phy_offset.take()
    }

    /// Whether the table has been loaded from the queues.
    pub fn is_loaded(&self) -> bool {
        self.table.lock().is_loaded
    }

    /// Waits until the table has been loaded. Returns false on timeout.
    pub fn wait_loaded(&self, timeout: Duration) -> bool {
        let mut table = self.table.lock();
        self.loaded
            .wait_while_for(&mut table, |table| !table.is_loaded, timeout);
        table.is_loaded
    }

    /// The signal that is woken when the table is cleared, or when [`Self::request_release`] is
    /// called.
    pub fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }

    /// Finishes a transaction, because its producer has committed it or rolled it back. If several
    /// threads do this at the same time, only one gets [`FinishHalfMessageOutcome::Finished`].
    /// `end` is the end of the half queue.
    pub fn finish(&self, half: HalfMessageOffsets, end: i64) -> FinishHalfMessageOutcome {
        let mut table = self.table.lock();
        if half.queue_offset < table.half_states.all_decisions_known_from_offset
            && !table.is_finished(half)
        {
            return FinishHalfMessageOutcome::TooOld;
        }
        table.finish(half, end)
    }

    /// Like [`Self::finish`], but also accepts a message that is too old for the table. The caller
    /// must have checked that the op queue has no commit or rollback for the message.
    pub fn finish_undecided(&self, half: HalfMessageOffsets, end: i64) -> FinishHalfMessageOutcome {
        self.table.lock().finish(half, end)
    }

    /// Undoes [`Self::finish`], because the commit or rollback could not be stored.
    pub fn undo_finish(&self, undo: FinishUndoRecord) {
        let mut table = self.table.lock();
        table.restore_state(undo.half.queue_offset, undo.previous_state);
        table.restore_state(
            undo.half.original_queue_offset,
            undo.previous_state_of_original,
        );
    }

    /// Whether the transaction of this half message is committed or rolled back. If the message is
    /// a copy, a decision about an earlier copy of the same message counts too.
    pub fn is_finished(&self, half: HalfMessageOffsets) -> bool {
        self.table.lock().is_finished(half)
    }

    /// Marks an open half message as moved. Returns false if it is not open any more.
    /// `end` is the end of the half queue.
    pub fn mark_moved(&self, half: HalfMessageOffsets, end: i64) -> bool {
        let mut table = self.table.lock();
        table.half_states.half_queue_max_offset = table.half_states.half_queue_max_offset.max(end);

        let is_open =
            table.is_loaded && table.half_states.get(half.queue_offset) == HalfMessageState::Open;
        if !is_open {
            return false;
        }

        // A copy is finished as soon as its original is.
        if table.half_states.get(half.original_queue_offset) == HalfMessageState::Finished {
            table
                .half_states
                .set(half.queue_offset, HalfMessageState::Finished);
            return false;
        }

        table
            .half_states
            .set(half.queue_offset, HalfMessageState::Moved);
        true
    }

    /// Undoes [`Self::mark_moved`], unless the producer has committed or rolled back the message in
    /// the meantime.
    pub fn reopen(&self, half: HalfMessageOffsets) {
        let mut table = self.table.lock();
        if table.half_states.get(half.queue_offset) == HalfMessageState::Moved {
            table.restore_state(half.queue_offset, HalfMessageState::Open);
        }
    }

    /// Up to `max_count` open half messages in `from..end`, in order.
    pub fn open_offsets(&self, from: i64, end: i64, max_count: usize) -> Vec<i64> {
        let table = self.table.lock();
        if !table.is_loaded {
            return Vec::new();
        }
        let from = from.max(table.first_unresolved_offset);
        let first = table.half_states.next_open(from, end);
        std::iter::successors(first, |last| table.half_states.next_open(last + 1, end))
            .take(max_count)
            .collect()
    }

    /// Number of open half messages below `end`.
    pub fn count(&self, end: i64) -> u64 {
        let mut table = self.table.lock();
        if !table.is_loaded {
            return 0;
        }
        table.advance_first_unresolved(end);

        // Assume that all messages are open, and subtract those with a nonzero state. In the first
        // word, the mask skips the messages before the first unresolved one.
        let mut open_count = u64::try_from(end - table.first_unresolved_offset).unwrap_or(0);
        let Some((first_word, shift)) = table
            .half_states
            .bit_position(table.first_unresolved_offset)
        else {
            return open_count;
        };
        let mut mask = u64::MAX << shift;
        for word in table.half_states.words.iter().skip(first_word) {
            let closed_bits = (word | word >> 1) & LOW_BITS & mask;
            open_count = open_count.saturating_sub(closed_bits.count_ones().into());
            mask = u64::MAX;
        }
        open_count
    }

    /// Returns new consumer offsets for the half queue and the op queue, or `None` if the offsets
    /// have not changed. Call this periodically. `ends` are the ends of both queues and of the
    /// commit log, read just before the call. `durable_position` is the position up to which the
    /// commit log is durable.
    ///
    /// An op message records that a half message is resolved. The consumer offset in the half queue
    /// may advance to the first unresolved message, but only once the op messages of all earlier
    /// half messages are durable. So an offset passes through three steps, each in a different
    /// call:
    ///
    /// 1. Note the offset of the first unresolved half message.
    /// 2. Make that offset the *pending* offset, and store the current end of the log with it. The
    ///    op messages of all earlier half messages lie before that end.
    /// 3. Return the offset, once the log is durable up to the stored end.
    ///
    /// As a result, each half message below a returned offset has its op message in the log. That
    /// also holds after a power failure, and on a slave that has copied the offsets.
    pub fn advance(
        &self,
        ends: TransactionQueueEnds,
        durable_position: u64,
    ) -> Option<TransactionConsumerOffsets> {
        let mut table = self.table.lock();
        if !table.is_loaded {
            return None;
        }

        // Each call performs all three steps, for different offsets. The steps run in reverse
        // order, so that an offset advances by only one step per call.
        //
        // Step 3: take the pending offset if its op messages are durable by now.
        let durable_commit = table
            .pending_offset_commit
            .take_if(|(_, log_end)| *log_end <= durable_position);

        // Step 2: the offset that the previous call noted becomes pending, unless an earlier offset
        // is still pending.
        if table.pending_offset_commit.is_none() {
            table.pending_offset_commit = Some((table.previous_unresolved_offset, ends.commit_log));
        }

        // Step 1: note the offset of the first unresolved half message.
        table.advance_first_unresolved(ends.half_queue);
        table.previous_unresolved_offset = table.first_unresolved_offset;

        // The op queue's offset is derived from the half queue's offset through *checkpoints*. A
        // checkpoint pairs the current ends of both queues. Once the half queue's offset has
        // reached the first value of a pair, the op queue's offset may advance to the second value.
        table.record_checkpoint(ends.half_queue, ends.op_queue);

        let (half_offset, _) = durable_commit?;
        let op_offset = table.take_committable_op_offset(half_offset);

        let offsets = TransactionConsumerOffsets {
            half: half_offset,
            op: op_offset,
        };
        let has_changed = table.committed_offsets != offsets;
        table.committed_offsets = offsets;
        has_changed.then_some(offsets)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: i64 = 2 * RETAINED_STATES;

    fn half(queue_offset: i64) -> HalfMessageOffsets {
        HalfMessageOffsets {
            queue_offset,
            original_queue_offset: queue_offset,
        }
    }

    fn copy(queue_offset: i64, origin_offset: i64) -> HalfMessageOffsets {
        HalfMessageOffsets {
            queue_offset,
            original_queue_offset: origin_offset,
        }
    }

    fn known(half: i64) -> HalfMessageTable {
        let table = HalfMessageTable::default();
        let generation = table.invalidate();
        assert!(table.replace(
            HalfMessageTableLoader::new(TransactionConsumerOffsets { half, op: 0 }, END),
            generation
        ));
        table
    }

    fn now(finish: FinishHalfMessageOutcome) -> FinishUndoRecord {
        match finish {
            FinishHalfMessageOutcome::Finished(undo) => undo,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn states_are_read_back_across_word_boundaries() {
        let mut half_states = HalfMessageStateBitmap::new(RETAINED_STATES + 70, 264);
        let all = [
            HalfMessageState::Finished,
            HalfMessageState::Open,
            HalfMessageState::Moved,
            HalfMessageState::Moved,
        ];

        for (offset, half_state) in (64..264).zip(all.into_iter().cycle()) {
            half_states.set(offset, half_state);
        }
        for (offset, half_state) in (64..264).zip(all.into_iter().cycle()) {
            assert_eq!(half_states.get(offset), half_state, "{offset}");
        }
        assert_eq!(
            (half_states.get(63), half_states.get(264)),
            (HalfMessageState::Open, HalfMessageState::Open)
        );

        let open: Vec<i64> = std::iter::successors(half_states.next_open(64, 264), |o| {
            half_states.next_open(o + 1, 264)
        })
        .collect();
        assert_eq!(open, (65..264).step_by(4).collect::<Vec<_>>());

        half_states.forget_before(130);
        assert_eq!(
            (half_states.first_offset, half_states.get(131)),
            (128, HalfMessageState::Moved)
        );
    }

    #[test]
    fn a_duplicate_commit_is_detected_and_a_failed_one_is_undone() {
        let table = known(0);
        let undo = now(table.finish(half(0), END));
        assert_eq!(
            table.finish(half(0), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
        assert_eq!(table.open_offsets(0, 2, 9), [1]);
        table.undo_finish(undo);
        assert_eq!(table.open_offsets(0, 2, 9), [0, 1]);
        now(table.finish(half(0), END));
        assert_eq!((table.count(2), table.count(1)), (1, 0));
    }

    #[test]
    fn escaped_half_messages_are_not_committed_again() {
        let table = HalfMessageTable::default();
        // The master died when its committed offset in the half queue was 10. Its slave has since
        // sent the open messages below offset 13 to another master.
        table.record_escaped(10..13);
        let generation = table.invalidate();
        let mut reading =
            HalfMessageTableLoader::new(TransactionConsumerOffsets { half: 13, op: 0 }, END);
        reading.apply_op(11, HalfMessageState::Moved);
        assert_eq!(
            reading.finish_escaped(table.escaped_offsets()[0].clone()),
            [10, 12]
        );
        assert!(table.replace(reading, generation));
        assert_eq!(
            table.finish(half(10), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );

        now(table.finish_undecided(half(11), END));
        assert_eq!(
            table.finish(half(12), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
        assert_eq!(table.open_offsets(0, 15, 9), [13, 14]);
    }

    #[test]
    fn a_commit_takes_effect_although_the_op_of_a_check_follows_it() {
        let table = HalfMessageTable::default();
        let generation = table.invalidate();
        let mut reading = HalfMessageTableLoader::new(TransactionConsumerOffsets::default(), END);
        reading.apply_op(0, HalfMessageState::Finished);
        reading.apply_op(0, HalfMessageState::Moved);
        assert!(table.replace(reading, generation));
        assert_eq!(
            table.finish(copy(1, 0), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
    }

    #[test]
    fn an_answer_for_an_earlier_copy_finishes_the_transaction() {
        let table = known(0);
        assert!(table.mark_moved(half(0), END));
        assert!(table.mark_moved(copy(1, 0), END));
        assert_eq!(table.open_offsets(0, 3, 9), [2]);
        now(table.finish(half(0), END));
        assert!(table.is_finished(copy(2, 0)));
        assert_eq!(
            table.finish(copy(2, 0), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
        assert_eq!(
            table.finish(copy(1, 0), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
        // The transaction is finished, so its copy must not be moved for another transaction check.
        assert!(!table.mark_moved(copy(2, 0), END));
        assert_eq!(table.count(3), 0);
    }

    #[test]
    fn a_moved_half_message_can_still_be_committed_once() {
        let table = known(0);
        assert!(table.mark_moved(half(0), END));
        assert!(table.open_offsets(0, 1, 9).is_empty());
        now(table.finish(half(0), END));
        assert_eq!(
            table.finish(half(0), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
    }

    #[test]
    fn a_copy_that_fails_leaves_the_half_message_open_unless_it_was_decided() {
        let table = known(0);
        for offset in [0, 1] {
            assert!(table.mark_moved(half(offset), END));
        }
        now(table.finish(half(1), END));
        for offset in [0, 1] {
            table.reopen(half(offset));
        }
        assert_eq!(table.open_offsets(0, 2, 9), [0]);
        assert_eq!(
            table.finish(half(1), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
    }

    #[test]
    fn the_table_is_loaded_from_the_op_messages() {
        let table = HalfMessageTable::default();
        assert_eq!(
            table.finish(half(3), END),
            FinishHalfMessageOutcome::NotLoaded
        );

        let late = table.invalidate();
        let generation = table.invalidate();
        let mut reading =
            HalfMessageTableLoader::new(TransactionConsumerOffsets { half: 2, op: 1 }, END);
        for (offset, half_state) in [
            (1, HalfMessageState::Finished),
            (2, HalfMessageState::Moved),
            (4, HalfMessageState::Finished),
            (2, HalfMessageState::Finished),
        ] {
            reading.apply_op(offset, half_state);
        }

        assert!(!table.replace(
            HalfMessageTableLoader::new(TransactionConsumerOffsets::default(), END),
            late
        ));
        assert!(table.replace(reading, generation));
        assert!(table.is_loaded());
        assert_eq!(table.open_offsets(0, 6, 9), [3, 5]);
        assert_eq!(
            table.finish(half(1), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );

        // This message is below the committed offset, and no op message that was read refers to it.
        assert_eq!(table.finish(half(0), END), FinishHalfMessageOutcome::TooOld);

        table.undo_finish(now(table.finish_undecided(half(0), END)));
        assert_eq!(table.open_offsets(0, 6, 9), [3, 5]);
    }

    #[test]
    fn a_decision_about_an_original_outside_of_the_table_applies_to_its_copy() {
        let last = END - 1;
        let table = known(last);
        now(table.finish_undecided(half(0), END));
        assert_eq!(
            table.finish(copy(last, 0), END),
            FinishHalfMessageOutcome::AlreadyFinished
        );
        assert!(!table.mark_moved(copy(last, 0), END));
    }

    #[test]
    fn offsets_are_committed_once_the_op_messages_are_durable() {
        let table = known(0);
        let ends = |op_queue, half_queue, commit_log| TransactionQueueEnds {
            op_queue,
            half_queue,
            commit_log,
        };
        assert_eq!(table.advance(ends(0, 2, 100), 100), None);

        now(table.finish(half(0), END));
        // An offset that one call of `advance` notes is committed only by a later call. The call
        // above noted offset 0, because no message was finished yet. So the next three calls commit
        // nothing.
        assert_eq!(table.advance(ends(1, 2, 200), 100), None);
        assert_eq!(table.advance(ends(1, 2, 300), 150), None);
        assert_eq!(table.advance(ends(1, 2, 300), 300), None);
        assert_eq!(
            table.advance(ends(1, 2, 300), 300),
            Some(TransactionConsumerOffsets { half: 1, op: 0 }),
            "the op queue may name the second one, which is open"
        );

        now(table.finish(half(1), END));
        for _ in 0..2 {
            assert_eq!(table.advance(ends(2, 2, 400), 400), None);
        }
        assert_eq!(
            table.advance(ends(2, 2, 400), 400),
            Some(TransactionConsumerOffsets { half: 2, op: 2 })
        );
    }

    #[test]
    fn the_table_stays_small() {
        let table = known(0);
        let end = RETAINED_STATES + 1_000;
        for offset in (0..end).rev() {
            now(table.finish(half(offset), END));
        }
        assert_eq!(table.count(end), 0);

        let words = table.table.lock().half_states.words.len();
        assert!(
            words as i64 <= RETAINED_STATES / STATES_PER_WORD + 1,
            "{words}"
        );
        assert!(
            table
                .table
                .lock()
                .half_states
                .old_finished_half_offsets
                .is_empty()
        );
        assert_eq!(table.finish(half(0), END), FinishHalfMessageOutcome::TooOld);
    }

    #[test]
    fn the_table_never_grows_beyond_the_half_queue() {
        let mut half_states = HalfMessageStateBitmap::new(0, 64);
        half_states.set(63, HalfMessageState::Finished);
        half_states.set(64, HalfMessageState::Finished);
        assert_eq!(
            (half_states.words.len(), half_states.get(64)),
            (2, HalfMessageState::Open)
        );
        for missing in [half(5), copy(4, 5)] {
            assert_eq!(
                known(0).finish(missing, 5),
                FinishHalfMessageOutcome::NoSuchMessage
            );
        }
    }
}
