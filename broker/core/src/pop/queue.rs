//! The leases of one queue as plain data: no clock, no lock, no file.
//!
//! The functions that decide take `&self` and return a [`PopLeaseChange`]. The caller stores it in
//! the log and passes it to [`QueuePopLeases::apply`], which is also how a new master restores the
//! leases.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;

/// Most messages in a batch, as in upstream. Each has one bit in [`LeasedPopBatch::unacked_bits`].
pub const MAX_BATCH: usize = 32;
/// Limit of entries in [`QueuePopLeases::unconfirmed_revives`]. Further ones are joined with the
/// last one.
const MAX_MOVED: usize = 16;

/// Identifies a batch within its queue. The consumer sends both numbers with each acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PopBatchId {
    /// Queue offset of the first message.
    pub start_offset: i64,
    /// When the batch was handed out, in ms since 1970.
    pub pop_time: i64,
}

/// Identifies a consumer whose leases the broker renews for as long as it is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PopAutoRenewConsumerId(pub NonZeroU64);

/// Messages that were handed out together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeasedPopBatch {
    /// Nobody else gets the messages before this time, in ms since 1970.
    pub invisible_until_ms: i64,
    /// A bit for each message that is not acknowledged.
    pub unacked_bits: u32,
    /// The distances of the messages from the first one. Empty if they follow each other.
    pub offset_diffs: Box<[u32]>,
    /// Set if the queue is consumed in order.
    pub ordered_pop_info: Option<Box<OrderedPopBatchInfo>>,
    /// Set if the broker renews the lease for this consumer.
    pub auto_renew_consumer: Option<PopAutoRenewConsumerId>,
    /// The consumer has put the messages off, so their next delivery counts as the same attempt.
    pub skips_reconsume_increment: bool,
}

/// What a batch of an ordered queue has in addition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderedPopBatchInfo {
    /// Chosen by the consumer. It repeats the id if it did not get the response.
    pub attempt_id: Box<str>,
    /// How many times each message was handed out before. Empty if never.
    pub reconsume_times: Box<[u16]>,
}

impl LeasedPopBatch {
    /// A batch with these messages, whose offsets must ascend. Returns `None` if there are none or
    /// too many.
    pub fn new(
        offsets: &[i64],
        invisible_until_ms: i64,
        order: Option<OrderedPopBatchInfo>,
    ) -> Option<Self> {
        let first = *offsets.first()?;
        let distances: Result<Box<[u32]>, _> = offsets
            .iter()
            .map(|offset| u32::try_from(offset - first))
            .collect();
        let distances = distances.ok()?;
        let unacked_bits = match offsets.len() {
            MAX_BATCH => u32::MAX,
            count if count < MAX_BATCH => (1 << count) - 1,
            _ => return None,
        };
        let follow = (0..).zip(&distances).all(|(at, distance)| at == *distance);
        Some(Self {
            invisible_until_ms,
            unacked_bits,
            offset_diffs: if follow { Box::default() } else { distances },
            ordered_pop_info: order.map(Box::new),
            auto_renew_consumer: None,
            skips_reconsume_increment: false,
        })
    }

    fn offset(&self, start: i64, bit: usize) -> i64 {
        let distance = self.offset_diffs.get(bit).copied();
        start + distance.map_or(bit as i64, i64::from)
    }

    /// The messages that are not acknowledged, each with its bit.
    pub fn messages(&self, start: i64) -> impl Iterator<Item = (usize, i64)> {
        (0..MAX_BATCH)
            .filter(|bit| self.unacked_bits & 1 << bit != 0)
            .map(move |bit| (bit, self.offset(start, bit)))
    }

    fn first(&self, start: i64) -> i64 {
        self.offset(start, self.unacked_bits.trailing_zeros() as usize)
    }

    fn bit(&self, start: i64, offset: i64) -> Option<usize> {
        let mut messages = self.messages(start);
        messages.find_map(|(bit, at)| (at == offset).then_some(bit))
    }

    fn repeats(&self, bit: usize) -> u16 {
        let order = self.ordered_pop_info.as_deref();
        order
            .and_then(|order| order.reconsume_times.get(bit))
            .copied()
            .unwrap_or(0)
    }
}

/// A change of a queue's leases, as it is stored in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PopLeaseChange {
    /// Everything before is void: the offset was reset, or a complete list of the leases follows.
    Restarted {
        /// The next message to hand out.
        next: i64,
    },
    /// Messages were handed out.
    Leased {
        /// The batch.
        id: PopBatchId,
        /// Its messages.
        batch: LeasedPopBatch,
        /// The next message to hand out.
        next: i64,
    },
    /// Messages were acknowledged, or copied to another topic.
    Released {
        /// Their batch.
        id: PopBatchId,
        /// Their bits.
        messages: u32,
    },
}

/// What an ordered queue has for a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderedPopDecision {
    /// The messages from this offset on.
    Next(i64),
    /// Messages that were handed out before, with the number of times.
    Again(Vec<(i64, u16)>),
    /// Nothing, because another consumer has messages of the queue.
    Taken,
}

/// Messages whose lease has ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpiredPopLeases {
    /// The messages of queues without an order, by batch.
    pub batches: Vec<(PopBatchId, Vec<i64>)>,
    /// Messages of an ordered queue are available again.
    pub unblocks_ordered_queue: bool,
}

/// The leases of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueuePopLeases {
    /// The first message that was never handed out.
    next_pop_offset: i64,
    batches: BTreeMap<PopBatchId, LeasedPopBatch>,
    /// The batches by the end of their leases. Those of ordered queues are removed when the lease
    /// has ended.
    batches_by_expiry: BTreeSet<(i64, PopBatchId)>,
    /// Messages that were copied to another topic while the copies are not safe: end of the copies
    /// in the log, and the lowest offset.
    unconfirmed_revives: VecDeque<(u64, i64)>,
}

impl QueuePopLeases {
    /// A queue without leases.
    pub fn new(next_pop_offset: i64) -> Self {
        Self {
            next_pop_offset,
            ..Self::default()
        }
    }

    /// The next message to hand out.
    pub fn next_pop_offset(&self) -> i64 {
        self.next_pop_offset
    }

    /// Number of batches that are not completely acknowledged.
    pub fn batches(&self) -> usize {
        self.batches.len()
    }

    /// Whether copies of messages are not safe yet, see [`Self::moved`].
    pub fn has_moved(&self) -> bool {
        !self.unconfirmed_revives.is_empty()
    }

    /// Whether no message is on lease, and all copies are safe.
    pub fn is_idle(&self) -> bool {
        self.batches.is_empty() && self.unconfirmed_revives.is_empty()
    }

    /// Number of messages on lease.
    pub fn messages(&self) -> u64 {
        self.batches
            .values()
            .map(|batch| u64::from(batch.unacked_bits.count_ones()))
            .sum()
    }

    /// All messages before this offset are acknowledged, or safe in another topic. This is the
    /// offset to commit.
    pub fn committable_offset(&self) -> i64 {
        let mut floor = self.next_pop_offset;
        for (id, batch) in &self.batches {
            if id.start_offset >= floor {
                break;
            }
            floor = floor.min(batch.first(id.start_offset));
        }
        self.unconfirmed_revives
            .iter()
            .map(|(_, lowest)| *lowest)
            .fold(floor, i64::min)
    }

    /// Whether the message was handed out and is not on lease any more.
    pub fn has_ended(&self, offset: i64) -> bool {
        let mut batches = self.batches.iter();
        offset < self.next_pop_offset
            && !batches.any(|(id, batch)| batch.bit(id.start_offset, offset).is_some())
    }

    /// When the next lease ends.
    pub fn next_expiry(&self) -> Option<i64> {
        self.batches_by_expiry.first().map(|(until, _)| *until)
    }

    /// Hands out messages. `next` is the offset behind the last one that was looked at.
    pub fn lease(
        &self,
        offsets: &[i64],
        next: i64,
        (pop_time, until): (i64, i64),
        order: Option<OrderedPopBatchInfo>,
    ) -> Option<PopLeaseChange> {
        let start = *offsets.first()?;
        Some(PopLeaseChange::Leased {
            id: self.free_id(start, pop_time),
            batch: LeasedPopBatch::new(offsets, until, order)?,
            next: next.max(self.next_pop_offset),
        })
    }

    fn free_id(&self, start_offset: i64, pop_time: i64) -> PopBatchId {
        let mut id = PopBatchId {
            start_offset,
            pop_time,
        };
        while self.batches.contains_key(&id) {
            id.pop_time += 1;
        }
        id
    }

    /// Acknowledges a message. Returns `None` if it is not on lease in this batch.
    pub fn release(&self, id: PopBatchId, offset: i64) -> Option<PopLeaseChange> {
        let bit = self.batches.get(&id)?.bit(id.start_offset, offset)?;
        Some(PopLeaseChange::Released {
            id,
            messages: 1 << bit,
        })
    }

    /// Changes the end of a message's lease. The message gets a batch of its own, so the old id is
    /// void. Returns `None` if the message is not on lease in this batch.
    pub fn extend(
        &self,
        id: PopBatchId,
        offset: i64,
        (pop_time, until): (i64, i64),
    ) -> Option<(PopBatchId, [PopLeaseChange; 2])> {
        let batch = self.batches.get(&id)?;
        let bit = batch.bit(id.start_offset, offset)?;
        let order = batch
            .ordered_pop_info
            .as_deref()
            .map(|order| OrderedPopBatchInfo {
                attempt_id: order.attempt_id.clone(),
                reconsume_times: Box::new([batch.repeats(bit)]),
            });
        let released = PopLeaseChange::Released {
            id,
            messages: 1 << bit,
        };
        let new = self.free_id(offset, pop_time);
        let leased = PopLeaseChange::Leased {
            id: new,
            batch: LeasedPopBatch::new(&[offset], until, order)?,
            next: self.next_pop_offset,
        };
        Some((new, [released, leased]))
    }

    /// [`Self::extend`], and the next delivery counts as the same attempt.
    pub fn suspend(
        &self,
        id: PopBatchId,
        offset: i64,
        times: (i64, i64),
    ) -> Option<(PopBatchId, [PopLeaseChange; 2])> {
        let (new, mut changes) = self.extend(id, offset, times)?;
        if let [_, PopLeaseChange::Leased { batch, .. }] = &mut changes {
            batch.skips_reconsume_increment = true;
        }
        Some((new, changes))
    }

    /// Whether [`Self::suspend`] has made this batch.
    pub fn is_suspended(&self, id: PopBatchId) -> bool {
        self.batches
            .get(&id)
            .is_some_and(|batch| batch.skips_reconsume_increment)
    }

    /// The batch with this message that was handed out at this time.
    pub fn batch_of(&self, pop_time: i64, offset: i64) -> Option<PopBatchId> {
        let mut batches = self.batches.iter();
        let found = batches.find(|(id, batch)| {
            id.pop_time == pop_time && batch.bit(id.start_offset, offset).is_some()
        });
        found.map(|(id, _)| *id)
    }

    /// Whether a lease has not ended yet.
    pub fn is_taken(&self, now: i64) -> bool {
        self.batches
            .values()
            .any(|batch| batch.invisible_until_ms > now)
    }

    /// Makes [`Self::expired`] report each lease that has not ended yet, also if it has done so
    /// before. Returns when the next one ends.
    pub fn watch_expiry(&mut self, now: i64) -> Option<i64> {
        let open = self
            .batches
            .iter()
            .filter(|(_, batch)| batch.invisible_until_ms > now);
        self.batches_by_expiry
            .extend(open.map(|(id, batch)| (batch.invisible_until_ms, *id)));
        self.next_expiry()
    }

    /// Changes the end of the leases of a whole batch and its holder. The batch keeps its id.
    /// Returns `None` if it is completely acknowledged.
    pub fn renew(
        &self,
        id: PopBatchId,
        invisible_until_ms: i64,
        holder: Option<PopAutoRenewConsumerId>,
    ) -> Option<PopLeaseChange> {
        let batch = self.batches.get(&id)?.clone();
        Some(PopLeaseChange::Leased {
            id,
            batch: LeasedPopBatch {
                invisible_until_ms,
                auto_renew_consumer: holder,
                ..batch
            },
            next: self.next_pop_offset,
        })
    }

    /// What the queue has for a consumer that reads it in order. While messages are on lease, only
    /// the consumer that repeats its last attempt gets them.
    pub fn next_ordered(&self, attempt: &str, now: i64) -> OrderedPopDecision {
        if self.batches.is_empty() {
            return OrderedPopDecision::Next(self.next_pop_offset);
        }
        let is_taken = self.is_taken(now);
        let repeats = |batch: &LeasedPopBatch| {
            let order = batch.ordered_pop_info.as_deref();
            !attempt.is_empty() && order.is_some_and(|order| *order.attempt_id == *attempt)
        };
        if is_taken && !self.batches.values().any(repeats) {
            return OrderedPopDecision::Taken;
        }
        let mut messages: Vec<(i64, u16)> = self
            .batches
            .iter()
            .flat_map(|(id, batch)| {
                let messages = batch.messages(id.start_offset);
                let more = u16::from(!is_taken && !batch.skips_reconsume_increment);
                messages.map(move |(bit, at)| (at, batch.repeats(bit).saturating_add(more)))
            })
            .collect();
        messages.sort_unstable();
        messages.truncate(MAX_BATCH);
        OrderedPopDecision::Again(messages)
    }

    /// Messages of an ordered queue whose last attempt has ended, by batch: they were handed out
    /// again `max_retries` times.
    pub fn exhausted(
        &self,
        now: i64,
        max_retries: i32,
    ) -> impl Iterator<Item = (PopBatchId, Vec<i64>)> {
        self.batches
            .iter()
            .filter(move |(_, batch)| {
                batch.invisible_until_ms <= now && !batch.skips_reconsume_increment
            })
            .filter_map(move |(id, batch)| {
                let offsets: Vec<i64> = batch
                    .messages(id.start_offset)
                    .filter(|(bit, _)| i32::from(batch.repeats(*bit)) >= max_retries)
                    .map(|(_, offset)| offset)
                    .collect();
                (!offsets.is_empty()).then_some((*id, offsets))
            })
    }

    /// Messages whose lease has ended, until about `most` are found.
    pub fn expired(&mut self, now: i64, most: usize) -> ExpiredPopLeases {
        let mut expired = ExpiredPopLeases::default();
        let mut found = 0;
        let mut free = Vec::new();
        for entry in &self.batches_by_expiry {
            let (until, id) = *entry;
            if until > now || found >= most {
                break;
            }
            let Some(batch) = self.batches.get(&id) else {
                continue;
            };
            if batch.ordered_pop_info.is_some() {
                free.push(*entry);
                continue;
            }
            let messages: Vec<i64> = batch.messages(id.start_offset).map(|(_, at)| at).collect();
            found += messages.len();
            expired.batches.push((id, messages));
        }
        expired.unblocks_ordered_queue = !free.is_empty();
        for entry in free {
            self.batches_by_expiry.remove(&entry);
        }
        expired
    }

    /// Notes that messages were copied to another topic. Their offsets count as open until the log
    /// is safe up to `end`, the end of the copies. Without this, a power cut could lose the copies
    /// but not the committed offset.
    pub fn moved(&mut self, lowest: i64, end: u64) {
        let is_full = self.unconfirmed_revives.len() >= MAX_MOVED;
        match self.unconfirmed_revives.back_mut() {
            Some(last) if is_full => {
                *last = (last.0.max(end), last.1.min(lowest));
            }
            _ => self.unconfirmed_revives.push_back((end, lowest)),
        }
    }

    /// Notes that the log is safe up to this position.
    pub fn mark_durable(&mut self, safe: u64) {
        while self
            .unconfirmed_revives
            .pop_front_if(|(end, _)| *end <= safe)
            .is_some()
        {}
    }

    /// Skips messages that no consumer of the group wants.
    pub fn advance(&mut self, next: i64) {
        self.next_pop_offset = self.next_pop_offset.max(next);
    }

    /// Skips everything before this offset, because another consumer of the group has committed it.
    pub fn skip_to(&mut self, offset: i64) {
        let before = self.batches.range(
            ..PopBatchId {
                start_offset: offset,
                pop_time: i64::MIN,
            },
        );
        let done: Vec<(PopBatchId, u32)> = before
            .map(|(id, batch)| {
                let messages = batch
                    .messages(id.start_offset)
                    .filter(|(_, at)| *at < offset);
                (*id, messages.fold(0, |bits, (bit, _)| bits | 1 << bit))
            })
            .collect();
        for (id, messages) in done {
            self.take(id, messages);
        }
        self.unconfirmed_revives
            .retain(|(_, lowest)| *lowest >= offset);
        self.next_pop_offset = self.next_pop_offset.max(offset);
    }

    /// Removes leases on messages that the queue no longer has, because the log has lost its end.
    pub fn truncate(&mut self, end: i64) {
        if self.next_pop_offset <= end {
            return;
        }
        self.next_pop_offset = end;
        let lost: Vec<(PopBatchId, u32)> = self
            .batches
            .iter()
            .map(|(id, batch)| {
                let messages = batch.messages(id.start_offset).filter(|(_, at)| *at >= end);
                (*id, messages.fold(0, |bits, (bit, _)| bits | 1 << bit))
            })
            .collect();
        for (id, messages) in lost {
            self.take(id, messages);
        }
    }

    /// Lets the leases that have a holder last at least until this time, and returns them.
    pub fn prolong_held(&mut self, until: i64) -> Vec<(PopAutoRenewConsumerId, PopBatchId)> {
        let mut held = Vec::new();
        for (id, batch) in &mut self.batches {
            let Some(holder) = batch.auto_renew_consumer else {
                continue;
            };
            self.batches_by_expiry
                .remove(&(batch.invisible_until_ms, *id));
            batch.invisible_until_ms = batch.invisible_until_ms.max(until);
            self.batches_by_expiry
                .insert((batch.invisible_until_ms, *id));
            held.push((holder, *id));
        }
        held
    }

    /// Whether the queue was last read in order.
    pub fn is_ordered(&self) -> bool {
        let first = self.batches.values().next();
        first.is_some_and(|batch| batch.ordered_pop_info.is_some())
    }

    /// The queue is no longer read in order, so its messages go to the retry topic when their lease
    /// has ended.
    pub fn forget_order(&mut self) {
        for (id, batch) in &mut self.batches {
            if batch.ordered_pop_info.take().is_some() {
                self.batches_by_expiry
                    .insert((batch.invisible_until_ms, *id));
            }
        }
    }

    /// The changes that lead to these leases from nothing.
    pub fn summary(&self) -> impl Iterator<Item = PopLeaseChange> {
        let batches = self
            .batches
            .iter()
            .map(|(id, batch)| PopLeaseChange::Leased {
                id: *id,
                batch: batch.clone(),
                next: self.next_pop_offset,
            });
        std::iter::once(PopLeaseChange::Restarted {
            next: self.next_pop_offset,
        })
        .chain(batches)
    }

    /// Carries out a change. Parts that do not fit, for example an acknowledgement that comes
    /// twice, have no effect.
    pub fn apply(&mut self, change: &PopLeaseChange) {
        match change {
            PopLeaseChange::Restarted { next } => *self = Self::new(*next),
            PopLeaseChange::Leased { id, batch, next } => {
                if batch.ordered_pop_info.is_some() {
                    // A message of an ordered queue is handed out again while its last batch is
                    // still here.
                    for (_, offset) in batch.messages(id.start_offset) {
                        self.lose(offset);
                    }
                }
                self.next_pop_offset = self.next_pop_offset.max(*next);
                if let Some(before) = self.batches.insert(*id, batch.clone()) {
                    self.batches_by_expiry
                        .remove(&(before.invisible_until_ms, *id));
                }
                self.batches_by_expiry
                    .insert((batch.invisible_until_ms, *id));
            }
            PopLeaseChange::Released { id, messages } => self.take(*id, *messages),
        }
    }

    fn take(&mut self, id: PopBatchId, messages: u32) {
        if let Some(batch) = self.batches.get_mut(&id) {
            batch.unacked_bits &= !messages;
            if batch.unacked_bits == 0 {
                let until = batch.invisible_until_ms;
                self.batches_by_expiry.remove(&(until, id));
                self.batches.remove(&id);
            }
        }
    }

    /// Removes the lease on a message that is no longer in the log.
    pub fn lose(&mut self, offset: i64) {
        let found = self.batches.iter().find_map(|(id, batch)| {
            let bit = batch.bit(id.start_offset, offset)?;
            Some((*id, 1 << bit))
        });
        if let Some((id, messages)) = found {
            self.take(id, messages);
        }
    }
}
