//! The leases of one queue as plain data: no clock, no lock, no file.
//!
//! The functions that make decisions take `&self` and return a [`PopLeaseChange`]. The caller
//! stores the change in the log and passes it to [`QueuePopLeases::apply`]. A new master restores
//! the leases by applying the logged changes in the same way.
//!
//! A queue can have millions of batches, so no request may visit them all. Batches are sorted by
//! their first offset, and only a few of them overlap:
//!
//! - New messages form a batch that begins after all earlier messages.
//! - A message whose lease is extended forms a batch of its own.
//! - An ordered pop redelivers only the [`MAX_BATCH`] oldest messages on lease. So there are at most
//!   that many ordered batches, and they are among the first batches of the queue.
//!
//! A request therefore has to search only [`SEARCHED_BATCHES`] adjacent batches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;

/// Maximum number of messages in a batch, as in upstream. Each has one bit in
/// [`LeasedPopBatch::unacked_bits`].
pub const MAX_BATCH: usize = 32;
/// How many batches a search for a message's batch has to visit. Only these other batches can begin
/// between the start of that batch and the message:
///
/// - Batches that hold the other messages of the same batch.
/// - Batches of ordered redeliveries.
/// - One batch from which a redelivery has taken messages.
pub const SEARCHED_BATCHES: usize = 2 * MAX_BATCH + 2;
/// The maximum number of entries in [`QueuePopLeases::unconfirmed_revives`]. At this limit, a new
/// entry is merged into the last one.
const MAX_UNCONFIRMED_REVIVES: usize = 16;

/// Identifies a popped batch within its queue. The consumer sends the values of both fields with
/// each acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PopBatchId {
    /// Queue offset of the first message.
    pub start_offset: i64,
    /// When the batch was handed out, in ms since 1970.
    pub pop_time: i64,
}

/// Identifies a consumer whose leases the broker renews automatically while the consumer is
/// connected. This consumer is called the *holder* of those leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PopAutoRenewConsumerId(pub NonZeroU64);

/// Messages that were handed out together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeasedPopBatch {
    /// The messages are invisible to other consumers until this time, in ms since 1970.
    pub invisible_until_ms: i64,
    /// A bit for each message that is not acknowledged.
    pub unacked_bits: u32,
    /// The queue offset of each message, relative to the offset of the batch's first message. Empty
    /// if the offsets are consecutive.
    pub offset_diffs: Box<[u32]>,
    /// Set if the queue is consumed in order.
    pub ordered_pop_info: Option<Box<OrderedPopBatchInfo>>,
    /// Set if the broker renews the lease for this consumer.
    pub auto_renew_consumer: Option<PopAutoRenewConsumerId>,
    /// Whether the consumer has suspended the messages of this batch. If so, their next delivery
    /// does not count as a new attempt.
    pub skips_reconsume_increment: bool,
}

/// The additional state of a batch in a queue that is consumed in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OrderedPopBatchInfo {
    /// The id of the pop attempt, chosen by the consumer. A consumer that did not get the response
    /// retries with the same id.
    pub attempt_id: Box<str>,
    /// How many times each message was handed out before. Empty if all messages of the batch are
    /// handed out for the first time.
    pub reconsume_times: Box<[u16]>,
}

impl LeasedPopBatch {
    /// Creates a batch of the messages at these offsets, which must be ascending.
    ///
    /// Returns `None` if there are no offsets, if there are more than [`MAX_BATCH`], or if an
    /// offset's difference from the first offset does not fit into 32 bits.
    pub fn new(
        offsets: &[i64],
        invisible_until_ms: i64,
        order: Option<OrderedPopBatchInfo>,
    ) -> Option<Self> {
        let first_offset = *offsets.first()?;
        let offset_diffs: Box<[u32]> = offsets
            .iter()
            .map(|offset| u32::try_from(offset - first_offset).ok())
            .collect::<Option<_>>()?;
        let is_consecutive = (0..).zip(&offset_diffs).all(|(index, diff)| index == *diff);

        // Set one bit for each message. A full batch is a special case, because `1 << 32` would
        // overflow.
        let unacked_bits = match offsets.len() {
            MAX_BATCH => u32::MAX,
            count if count < MAX_BATCH => (1 << count) - 1,
            _ => return None,
        };

        Some(Self {
            invisible_until_ms,
            unacked_bits,
            // Consecutive offsets follow from the first offset, so their differences are not stored.
            offset_diffs: if is_consecutive {
                Box::default()
            } else {
                offset_diffs
            },
            ordered_pop_info: order.map(Box::new),
            auto_renew_consumer: None,
            skips_reconsume_increment: false,
        })
    }

    /// Returns the queue offset of the message at index `bit` of this batch. `start` is the queue
    /// offset at which the batch begins.
    fn offset_of_bit(&self, start: i64, bit: usize) -> i64 {
        let distance = self.offset_diffs.get(bit).copied();
        start + distance.map_or(bit as i64, i64::from)
    }

    /// Returns the bit index and the queue offset of each unacknowledged message. `start` is the
    /// queue offset at which the batch begins.
    pub fn unacked_messages(&self, start: i64) -> impl Iterator<Item = (usize, i64)> {
        (0..MAX_BATCH)
            .filter(|bit| self.unacked_bits & 1 << bit != 0)
            .map(move |bit| (bit, self.offset_of_bit(start, bit)))
    }

    /// The queue offset of the first unacknowledged message.
    fn first_unacked_offset(&self, start: i64) -> i64 {
        self.offset_of_bit(start, self.unacked_bits.trailing_zeros() as usize)
    }

    /// Returns the bit index of the message at the queue offset `offset`. Returns `None` if the
    /// message is already acknowledged, or does not belong to this batch.
    fn bit_of_offset(&self, start: i64, offset: i64) -> Option<usize> {
        let distance = u32::try_from(offset.checked_sub(start)?).ok()?;
        let bit = if self.offset_diffs.is_empty() {
            distance as usize
        } else {
            self.offset_diffs.binary_search(&distance).ok()?
        };
        (bit < MAX_BATCH && self.unacked_bits & 1 << bit != 0).then_some(bit)
    }

    /// How many times the message with this bit has been redelivered. Always 0 for a batch that is
    /// not consumed in order.
    fn redelivery_count(&self, bit: usize) -> u16 {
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
    /// All earlier changes to the queue's leases are void. Either the consumer offset was reset, or
    /// a complete list of the leases follows in the log.
    Restarted {
        /// The queue offset of the next message to hand out.
        next: i64,
    },
    /// Messages were handed out.
    Leased {
        /// The id of the batch.
        id: PopBatchId,
        /// The messages of the batch and the terms of their lease.
        batch: LeasedPopBatch,
        /// The queue offset of the next message to hand out.
        next: i64,
    },
    /// Messages were acknowledged, or copied to another topic.
    Released {
        /// The batch that contains the messages.
        id: PopBatchId,
        /// The bits of the messages in [`LeasedPopBatch::unacked_bits`].
        messages: u32,
    },
}

/// The messages that an ordered queue can deliver to a consumer next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderedPopDecision {
    /// Deliver new messages, starting at this offset.
    Next(i64),
    /// Messages to redeliver, each as its offset and its number of redeliveries.
    Redeliver(Vec<(i64, u16)>),
    /// No message can be delivered, because another consumer holds a lease on messages of the
    /// queue.
    Blocked,
}

/// Messages whose lease has expired.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpiredPopLeases {
    /// The queue offsets of the messages whose lease has expired, by batch. Batches that are
    /// consumed in order are left out.
    pub batches: Vec<(PopBatchId, Vec<i64>)>,
    /// Whether a lease on an ordered queue has expired, so that its messages are available again.
    pub unblocks_ordered_queue: bool,
}

/// The leases of one queue.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueuePopLeases {
    /// The queue offset of the first message that was never handed out.
    next_pop_offset: i64,
    batches: BTreeMap<PopBatchId, LeasedPopBatch>,
    /// The batches by the time at which their leases expire. An ordered batch is removed from this
    /// set once its expiry has been reported.
    batches_by_expiry: BTreeSet<(i64, PopBatchId)>,
    /// The revives that are not durable yet. A *revive* copies messages whose lease has expired to
    /// another topic. Each entry has the log position at which the copies end, and the lowest queue
    /// offset of the original messages.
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

    /// The queue offset of the next message to hand out.
    pub fn next_pop_offset(&self) -> i64 {
        self.next_pop_offset
    }

    /// Number of batches that are not completely acknowledged.
    pub fn batch_count(&self) -> usize {
        self.batches.len()
    }

    /// Whether messages were copied to another topic and the copies are not durable yet, see
    /// [`Self::record_revive`].
    pub fn has_unconfirmed_revives(&self) -> bool {
        !self.unconfirmed_revives.is_empty()
    }

    /// Whether no message is on lease, and all copies in other topics are durable.
    pub fn is_idle(&self) -> bool {
        self.batches.is_empty() && self.unconfirmed_revives.is_empty()
    }

    /// Number of messages on lease.
    pub fn message_count(&self) -> u64 {
        self.batches
            .values()
            .map(|batch| u64::from(batch.unacked_bits.count_ones()))
            .sum()
    }

    /// The offset to commit: all messages before it are acknowledged, or durably copied to another
    /// topic.
    pub fn committable_offset(&self) -> i64 {
        let mut committable = self.next_pop_offset;

        // The batches are sorted by their first offset, so the search ends at the first batch that
        // cannot lower the result.
        for (id, batch) in &self.batches {
            if id.start_offset >= committable {
                break;
            }
            committable = committable.min(batch.first_unacked_offset(id.start_offset));
        }
        self.unconfirmed_revives
            .iter()
            .map(|(_, lowest)| *lowest)
            .fold(committable, i64::min)
    }

    /// Whether the message was handed out and is not on lease any more.
    pub fn has_lease_ended(&self, offset: i64) -> bool {
        offset < self.next_pop_offset && self.find_lease(offset).is_none()
    }

    /// Returns the batch in which the message at `offset` is on lease, and the message's bit index.
    fn find_lease(&self, offset: i64) -> Option<(PopBatchId, usize)> {
        let last_candidate = PopBatchId {
            start_offset: offset,
            pop_time: i64::MAX,
        };
        self.batches
            .range(..=last_candidate)
            .rev()
            .take(SEARCHED_BATCHES)
            .find_map(|(id, batch)| Some((*id, batch.bit_of_offset(id.start_offset, offset)?)))
    }

    /// The first batches of the queue, which are all that an ordered pop has to examine. They
    /// include every ordered batch, and hold the [`MAX_BATCH`] oldest messages on lease. A queue
    /// has further batches only if it has also served unordered pops.
    fn first_batches(&self) -> impl Iterator<Item = (&PopBatchId, &LeasedPopBatch)> {
        self.batches.iter().take(SEARCHED_BATCHES)
    }

    /// When the next lease expires, in ms since 1970.
    pub fn next_expiry(&self) -> Option<i64> {
        self.batches_by_expiry.first().map(|(until, _)| *until)
    }

    /// Returns the change that leases the messages at `offsets` from `pop_time` to `until`. `next`
    /// is the offset after the last message that was scanned. Returns `None` if the offsets do not
    /// form a [batch](LeasedPopBatch::new).
    pub fn prepare_lease(
        &self,
        offsets: &[i64],
        next: i64,
        (pop_time, until): (i64, i64),
        order: Option<OrderedPopBatchInfo>,
    ) -> Option<PopLeaseChange> {
        let start = *offsets.first()?;
        Some(PopLeaseChange::Leased {
            id: self.unused_batch_id(start, pop_time),
            batch: LeasedPopBatch::new(offsets, until, order)?,
            next: next.max(self.next_pop_offset),
        })
    }

    /// An unused batch id. The pop time is incremented until the id is unique.
    fn unused_batch_id(&self, start_offset: i64, pop_time: i64) -> PopBatchId {
        let mut id = PopBatchId {
            start_offset,
            pop_time,
        };
        while self.batches.contains_key(&id) {
            id.pop_time += 1;
        }
        id
    }

    /// Returns the change that acknowledges a message, or `None` if the message is not on lease in
    /// this batch.
    pub fn prepare_release(&self, id: PopBatchId, offset: i64) -> Option<PopLeaseChange> {
        let bit = self
            .batches
            .get(&id)?
            .bit_of_offset(id.start_offset, offset)?;
        Some(PopLeaseChange::Released {
            id,
            messages: 1 << bit,
        })
    }

    /// Whether [`Self::extend`] would increase the number of batches. It does so unless the message
    /// is the last unacknowledged one of its batch.
    pub fn would_split(&self, id: PopBatchId, offset: i64) -> bool {
        self.batches.get(&id).is_some_and(|batch| {
            let is_leased = batch.bit_of_offset(id.start_offset, offset).is_some();
            is_leased && batch.unacked_bits.count_ones() > 1
        })
    }

    /// Returns the changes that make the lease of the message at `offset` expire at `until`.
    ///
    /// The message moves from the batch `id` into a new batch of its own, whose id is derived from
    /// `pop_time`. The result holds the new batch id and two changes. The first change releases the
    /// message from the old batch, and the second leases the message in the new batch.
    ///
    /// Returns `None` if the batch `id` holds no lease on the message.
    pub fn extend(
        &self,
        id: PopBatchId,
        offset: i64,
        (pop_time, until): (i64, i64),
    ) -> Option<(PopBatchId, [PopLeaseChange; 2])> {
        let batch = self.batches.get(&id)?;
        let bit_index = batch.bit_of_offset(id.start_offset, offset)?;

        // An ordered message keeps its attempt id and its redelivery count.
        let ordered_pop_info =
            batch
                .ordered_pop_info
                .as_deref()
                .map(|ordered_pop_info| OrderedPopBatchInfo {
                    attempt_id: ordered_pop_info.attempt_id.clone(),
                    reconsume_times: Box::new([batch.redelivery_count(bit_index)]),
                });

        let released = PopLeaseChange::Released {
            id,
            messages: 1 << bit_index,
        };
        let new_id = self.unused_batch_id(offset, pop_time);
        let leased = PopLeaseChange::Leased {
            id: new_id,
            batch: LeasedPopBatch::new(&[offset], until, ordered_pop_info)?,
            next: self.next_pop_offset,
        };
        Some((new_id, [released, leased]))
    }

    /// Like [`Self::extend`], but the message's next delivery does not count as a new attempt.
    pub fn suspend(
        &self,
        id: PopBatchId,
        offset: i64,
        times: (i64, i64),
    ) -> Option<(PopBatchId, [PopLeaseChange; 2])> {
        let (new_id, mut changes) = self.extend(id, offset, times)?;
        if let [_, PopLeaseChange::Leased { batch, .. }] = &mut changes {
            batch.skips_reconsume_increment = true;
        }
        Some((new_id, changes))
    }

    /// Whether this batch is [suspended](Self::suspend), so that its next delivery does not count
    /// as a new attempt.
    pub fn is_suspended(&self, id: PopBatchId) -> bool {
        self.batches
            .get(&id)
            .is_some_and(|batch| batch.skips_reconsume_increment)
    }

    /// Returns the batch that was handed out at `pop_time` and contains the unacknowledged message
    /// at `offset`.
    pub fn batch_of(&self, pop_time: i64, offset: i64) -> Option<PopBatchId> {
        let (id, _) = self.find_lease(offset)?;
        (id.pop_time == pop_time).then_some(id)
    }

    /// Whether ordered pops are blocked, because one of the queue's first batches still has an
    /// unexpired lease.
    pub fn has_unexpired_lease(&self, now: i64) -> bool {
        self.first_batches()
            .any(|(_, batch)| batch.invisible_until_ms > now)
    }

    /// Makes [`Self::collect_expired`] report each unexpired ordered lease when it expires. This is
    /// needed after the clock was set back, because such a lease may already have been reported as
    /// expired. Returns the time at which the next lease expires.
    pub fn rearm_expiry_reports(&mut self, now: i64) -> Option<i64> {
        let unexpired_batches = self
            .batches
            .iter()
            .take(SEARCHED_BATCHES)
            .filter(|(_, batch)| batch.invisible_until_ms > now);
        self.batches_by_expiry
            .extend(unexpired_batches.map(|(id, batch)| (batch.invisible_until_ms, *id)));
        self.next_expiry()
    }

    /// Changes the expiry time of a whole batch, and its `holder`: the consumer for which the
    /// broker renews the lease. The batch keeps its id. Returns `None` if the batch is completely
    /// acknowledged.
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

    /// Decides which messages a consumer that reads in order gets next.
    ///
    /// Popped messages are *leased* to the consumer in batches: until its lease expires, a message
    /// is invisible to other pops. The consumer gets new messages only when all earlier messages
    /// are acknowledged. Unacknowledged messages are redelivered once all their leases have
    /// expired.
    ///
    /// While a lease lasts, the queue is blocked, unless the pop has the same `attempt_id` as the
    /// leased batch. Such a pop comes from a consumer that has missed the response, and gets the
    /// same messages again.
    pub fn next_ordered(&self, attempt_id: &str, now: i64) -> OrderedPopDecision {
        if self.batches.is_empty() {
            return OrderedPopDecision::Next(self.next_pop_offset);
        }

        let has_unexpired_lease = self.has_unexpired_lease(now);
        let is_same_attempt = |(_, batch): (_, &LeasedPopBatch)| {
            let order = batch.ordered_pop_info.as_deref();
            !attempt_id.is_empty() && order.is_some_and(|order| *order.attempt_id == *attempt_id)
        };
        if has_unexpired_lease && !self.first_batches().any(is_same_attempt) {
            return OrderedPopDecision::Blocked;
        }

        // Redeliver the oldest unacknowledged messages, each as `(offset, redelivery count)`.
        let mut messages: Vec<(i64, u16)> = self
            .first_batches()
            .flat_map(|(id, batch)| {
                // The redelivery count grows by one, unless this is a repeated pop (a lease still
                // lasts), or the consumer has asked not to count the batch's next delivery
                // (`skips_reconsume_increment`).
                let counts_as_redelivery = !has_unexpired_lease && !batch.skips_reconsume_increment;
                let increment = u16::from(counts_as_redelivery);

                batch
                    .unacked_messages(id.start_offset)
                    .map(move |(bit_index, offset)| {
                        let redelivery_count = batch.redelivery_count(bit_index);
                        (offset, redelivery_count.saturating_add(increment))
                    })
            })
            .collect();
        messages.sort_unstable();
        messages.truncate(MAX_BATCH);
        OrderedPopDecision::Redeliver(messages)
    }

    /// Returns the offsets of the messages that have used up their delivery attempts in an ordered
    /// queue, by batch. Such a message was redelivered `max_retries` times, and its last lease has
    /// expired.
    pub fn exhausted_messages(
        &self,
        now: i64,
        max_retries: i32,
    ) -> impl Iterator<Item = (PopBatchId, Vec<i64>)> {
        self.first_batches()
            .filter(move |(_, batch)| {
                batch.invisible_until_ms <= now && !batch.skips_reconsume_increment
            })
            .filter_map(move |(id, batch)| {
                let offsets: Vec<i64> = batch
                    .unacked_messages(id.start_offset)
                    .filter(|(bit, _)| i32::from(batch.redelivery_count(*bit)) >= max_retries)
                    .map(|(_, offset)| offset)
                    .collect();
                (!offsets.is_empty()).then_some((*id, offsets))
            })
    }

    /// Collects the messages whose lease has expired, by batch. Stops after the batch that brings
    /// the total to `max_messages`.
    ///
    /// A batch is *ordered* if its consumer reads in order. The messages of such a batch are
    /// redelivered from their original queue and not through the retry topic, so they are not
    /// collected. An expired ordered batch only sets [`ExpiredPopLeases::unblocks_ordered_queue`].
    pub fn collect_expired(&mut self, now: i64, max_messages: usize) -> ExpiredPopLeases {
        let mut expired = ExpiredPopLeases::default();
        let mut message_count = 0;
        let mut expired_ordered_entries = Vec::new();

        for entry in &self.batches_by_expiry {
            let (expires_at, batch_id) = *entry;
            if expires_at > now || message_count >= max_messages {
                break;
            }

            let Some(batch) = self.batches.get(&batch_id) else {
                continue;
            };
            if batch.ordered_pop_info.is_some() {
                expired_ordered_entries.push(*entry);
                continue;
            }

            let unacked_offsets: Vec<i64> = batch
                .unacked_messages(batch_id.start_offset)
                .map(|(_, offset)| offset)
                .collect();
            message_count += unacked_offsets.len();
            expired.batches.push((batch_id, unacked_offsets));
        }

        // An expired ordered batch stays in `batches` until it is redelivered. Remove it only from
        // `batches_by_expiry`, so that the next call does not report the batch again.
        expired.unblocks_ordered_queue = !expired_ordered_entries.is_empty();
        for entry in expired_ordered_entries {
            self.batches_by_expiry.remove(&entry);
        }
        expired
    }

    /// Records that messages from the offset `lowest_offset` on were copied to another topic. Their
    /// offsets are not committed until the log is durable up to `copies_end`. Otherwise a power
    /// failure could lose the copies but keep the committed offset.
    pub fn record_revive(&mut self, lowest_offset: i64, copies_end: u64) {
        let is_full = self.unconfirmed_revives.len() >= MAX_UNCONFIRMED_REVIVES;
        match self.unconfirmed_revives.back_mut() {
            Some((last_end, last_lowest)) if is_full => {
                *last_end = copies_end.max(*last_end);
                *last_lowest = lowest_offset.min(*last_lowest);
            }
            _ => self
                .unconfirmed_revives
                .push_back((copies_end, lowest_offset)),
        }
    }

    /// Records that the log is durable up to this position.
    pub fn mark_durable(&mut self, durable_position: u64) {
        while self
            .unconfirmed_revives
            .pop_front_if(|(end, _)| *end <= durable_position)
            .is_some()
        {}
    }

    /// Advances the next offset to hand out to `next`, past messages that no consumer of the group
    /// wants. Existing leases are kept.
    pub fn advance(&mut self, next: i64) {
        self.next_pop_offset = self.next_pop_offset.max(next);
    }

    /// Skips all messages before `offset`, and removes their leases. Call this when another
    /// consumer of the group has committed `offset`.
    pub fn skip_to(&mut self, offset: i64) {
        let earlier_batches = self.batches.range(
            ..PopBatchId {
                start_offset: offset,
                pop_time: i64::MIN,
            },
        );
        let skipped_messages: Vec<(PopBatchId, u32)> = earlier_batches
            .map(|(id, batch)| {
                let messages = batch
                    .unacked_messages(id.start_offset)
                    .filter(|(_, message_offset)| *message_offset < offset);
                (*id, messages.fold(0, |bits, (bit, _)| bits | 1 << bit))
            })
            .collect();
        for (id, messages) in skipped_messages {
            self.release_bits(id, messages);
        }

        self.unconfirmed_revives
            .retain(|(_, lowest)| *lowest >= offset);
        self.next_pop_offset = self.next_pop_offset.max(offset);
    }

    /// Removes the leases on messages at or after the offset `end`. The queue no longer has these
    /// messages, because the log has lost its tail.
    pub fn truncate(&mut self, end: i64) {
        if self.next_pop_offset <= end {
            return;
        }
        self.next_pop_offset = end;

        let lost_messages: Vec<(PopBatchId, u32)> = self
            .batches
            .iter()
            .map(|(id, batch)| {
                let messages = batch
                    .unacked_messages(id.start_offset)
                    .filter(|(_, offset)| *offset >= end);
                (*id, messages.fold(0, |bits, (bit, _)| bits | 1 << bit))
            })
            .collect();
        for (id, messages) in lost_messages {
            self.release_bits(id, messages);
        }
    }

    /// Extends all automatically renewed leases until at least `until`. Returns the id of each such
    /// batch, together with the consumer that holds it.
    pub fn extend_held_leases(&mut self, until: i64) -> Vec<(PopAutoRenewConsumerId, PopBatchId)> {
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

    /// Whether the queue is consumed in order, judging by its first batch. False if it has no
    /// batch.
    pub fn is_ordered(&self) -> bool {
        let first = self.batches.values().next();
        first.is_some_and(|batch| batch.ordered_pop_info.is_some())
    }

    /// Records that the queue is no longer consumed in order. From now on, a message whose lease
    /// expires goes to the retry topic.
    pub fn forget_order(&mut self) {
        for (id, batch) in self.batches.iter_mut().take(SEARCHED_BATCHES) {
            if batch.ordered_pop_info.take().is_some() {
                self.batches_by_expiry
                    .insert((batch.invisible_until_ms, *id));
            }
        }
    }

    /// The changes that rebuild these leases from an empty state.
    pub fn snapshot_changes(&self) -> impl Iterator<Item = PopLeaseChange> {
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

    /// Applies a change. Parts that do not match the current state, for example a duplicate
    /// acknowledgement, have no effect.
    pub fn apply(&mut self, change: &PopLeaseChange) {
        match change {
            PopLeaseChange::Restarted { next } => *self = Self::new(*next),
            PopLeaseChange::Leased { id, batch, next } => {
                if batch.ordered_pop_info.is_some() {
                    // A message of an ordered queue is redelivered while its previous batch still
                    // exists, so the message has to be removed from the previous batch.
                    for (_, offset) in batch.unacked_messages(id.start_offset) {
                        self.remove_lease(offset);
                    }
                }

                self.next_pop_offset = self.next_pop_offset.max(*next);

                // A renewed lease keeps its batch id, so the new batch replaces the old one. Remove
                // the old batch's expiry time as well.
                if let Some(old_batch) = self.batches.insert(*id, batch.clone()) {
                    self.batches_by_expiry
                        .remove(&(old_batch.invisible_until_ms, *id));
                }
                self.batches_by_expiry
                    .insert((batch.invisible_until_ms, *id));
            }
            PopLeaseChange::Released { id, messages } => self.release_bits(*id, *messages),
        }
    }

    /// Clears these message bits in a batch, and removes the batch when no message is left.
    fn release_bits(&mut self, id: PopBatchId, messages: u32) {
        if let Some(batch) = self.batches.get_mut(&id) {
            batch.unacked_bits &= !messages;
            if batch.unacked_bits == 0 {
                let until = batch.invisible_until_ms;
                self.batches_by_expiry.remove(&(until, id));
                self.batches.remove(&id);
            }
        }
    }

    /// Removes the lease on the message at this offset, for example because the message is no
    /// longer in the log.
    pub fn remove_lease(&mut self, offset: i64) {
        if let Some((id, bit)) = self.find_lease(offset) {
            self.release_bits(id, 1 << bit);
        }
    }
}
