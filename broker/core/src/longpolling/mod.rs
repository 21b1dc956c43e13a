//! Holds the pulls that found no message, until a message arrives (upstream
//! `PullRequestHoldService`).
//!
//! Waiting pulls are stored by queue. When a batch of messages is dispatched, only the pulls whose
//! filter may match are woken. When a connection closes, its pulls are removed.
//!
//! A *poll* is a pull or pop request. Clients choose how many polls wait and how expensive their
//! filters are, but the threads that call this module also serve producers. So each call does a
//! bounded amount of work:
//!
//! - The thread that writes the log compares new messages with the filters of the polls, until it
//!   has spent [`ARRIVAL_STEPS`] steps. It wakes the remaining polls without a comparison, and each
//!   of them applies its filter when it reads the queue. An unnecessary wake-up is harmless,
//!   because a read skips the messages that do not match.
//! - If many pulls are woken, another thread answers them; see [`WokenPullQueue`].
//! - A single *maintenance task* does all other large jobs, such as expiring pulls. It works in
//!   *slices* of at most [`SLICE_POLLS`] polls, and lets other tasks run in between; see
//!   [`PullRequestHoldService::wait_for_maintenance`].
//!
//! Invariant: a pull does not miss a message that arrives after the pull has found the queue empty,
//! but before the pull starts to wait. The pull is added to the waiting pulls under a lock, and the
//! end of its queue is read again under the same lock. The thread that wakes pulls takes this lock
//! after the end of the queue has advanced.

mod pops;
mod slots;
#[cfg(test)]
mod tests;
mod timeouts;
mod woken;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::time::Duration;

use foldhash::HashMap;
use memory::{LongPollReservation, MemoryBudget};
use protocol::SerializeType;
use protocol::command::OwnedCorrelationFields;
use protocol::namespace::Namespace;
use remoting::Connection;
use runtime::sync::Mutex;
use store::{
    COPIED_BYTES_PER_STEP, ConsumeQueue, DispatchedMessage, GetMessageRequest, MessageStore,
    StepBudget,
};
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::pops::{SuspendedPopCriteria, SuspendedPopGuard};
pub use self::slots::PollSlot;
use self::slots::PollSlots;
use self::timeouts::PopTimeoutCalendar;
pub use self::woken::{WokenPullDrain, WokenPullQueue, WokenPulls};
use crate::filter::SubscriptionFilter;
use crate::forks::{ConsumerIdentity, UncrossedFork};
use crate::metadata::topic::Topic;
use crate::quota::{LongPollQuotaPermits, QuotaExceeded, QuotaLimiter, RequestQuotaLimiters};

/// The amount that a waiting pop adds to [`PullRequestHoldService::suspended_count`]. A waiting
/// pull adds 1. So the upper 32 bits of the counter hold the number of pops, and the lower 32 bits
/// hold the number of pulls. Sharing one counter lets the dispatching thread see with a single
/// atomic load that no request is waiting.
const POP_COUNT_UNIT: usize = 1 << 32;

/// The indexes of the waiting pulls are compacted when they have too many stale entries. The limit
/// is this constant plus the number of waiting pulls.
const MAX_STALE_ENTRIES: usize = 1024;

/// Limits the work that the log-writing thread does for one batch of new messages. The unit is the
/// step of a [`StepBudget`]. Pulls, pop requests and lite topics each get a budget of this size.
/// This many steps take a few milliseconds at most.
pub const ARRIVAL_STEPS: usize = 1 << 20;
/// The cost of comparing a poll with a message, in steps. Evaluating a property filter costs extra.
pub(crate) const VISIT_STEPS: usize = 16;
/// The cost of waking the task of a pop request, in steps.
pub(crate) const WAKE_STEPS: usize = 512;
/// The maximum number of polls that are answered, woken or removed in one go on a thread that also
/// serves producers.
pub const SLICE_POLLS: usize = 64;

/// Identifies a queue by its memory address. The address cannot be reused while a pull has a
/// reference to the queue.
type QueueKey = usize;

/// A fork (a point at which the log lost its tail) that the consumer of a pull has not crossed yet.
pub struct ForkAhead {
    /// The consumer that sent the pull.
    pub consumer: ConsumerIdentity,
    /// The oldest fork that the consumer has not crossed.
    pub fork: UncrossedFork,
    /// The offset at which the consumer continues if its own offset is past the fork.
    pub resume_offset: i64,
}

/// A validated pull, with everything that is needed to retry it later.
pub struct ValidatedPullRequest {
    /// The opaque of the request.
    pub opaque: i32,
    /// The header format of the request.
    pub serialize_type: SerializeType,
    /// The namespace that is removed from the records of the response.
    pub namespace: Option<Namespace>,
    /// The consumer group.
    pub group: Box<str>,
    /// The topic of the queue.
    pub topic: Arc<Topic>,
    /// The queue to read.
    pub queue: Arc<ConsumeQueue>,
    /// The first offset to read.
    pub queue_offset: i64,
    /// Whether the consumer has committed an offset beyond the end of the queue. If so, the
    /// consumer has read messages that the log has since lost.
    pub has_committed_past_queue_end: bool,
    /// Set if the log has a fork that the consumer has not crossed.
    pub fork: Option<Box<ForkAhead>>,
    /// Maximum number of messages in one response.
    pub max_message_count: u32,
    /// Maximum number of bytes in one response.
    pub max_bytes: usize,
    /// The filter of the subscription.
    pub filter: SubscriptionFilter,
    /// The reservation that charges the filter's memory to the memory budget.
    pub filter_memory: LongPollReservation,
    /// How long the pull may wait for a message.
    pub suspend_timeout: Option<Duration>,
    /// The broker ids that the response may suggest for the next pull, as
    /// `(id for a slow consumer, default id)`.
    pub suggested_broker_ids: (i64, i64),
    /// The consumer's user, if access control is on.
    pub user: Option<Arc<str>>,
    /// The share of the memory budget that the consumer's user has, if any.
    pub user_memory: Option<Arc<MemoryBudget>>,
    /// The quota of the consumer's user.
    pub user_quota: Option<Arc<QuotaLimiter>>,
    /// The quota of the consumer group.
    pub group_quota: Option<Arc<QuotaLimiter>>,
    /// The permits that count this pull toward the quotas for waiting polls. `None` until the pull
    /// is first suspended.
    pub quota_permits: Option<LongPollQuotaPermits>,
}

impl ValidatedPullRequest {
    /// The quotas of the pull's user, topic and group.
    pub fn quotas(&self) -> RequestQuotaLimiters<'_> {
        self.topic
            .quotas(self.user_quota.as_ref())
            .with_group(self.group_quota.as_ref())
    }

    /// Counts the pull as a waiting poll in its [quotas](Self::quotas). The pull stays counted
    /// until this request is dropped.
    pub fn admit_waiting(&mut self) -> Result<(), QuotaExceeded> {
        if self.quota_permits.is_none() {
            self.quota_permits = Some(self.quotas().admit_waiting_poll()?);
        }
        Ok(())
    }

    /// Whether a new message may match this pull.
    fn may_match(
        &self,
        store: &MessageStore,
        arrival: &DispatchedMessage,
        budget: &StepBudget,
    ) -> bool {
        self.queue_offset <= arrival.queue_offset
            && store.matches_arrival(arrival, &self.filter.as_filter(), budget)
    }

    /// Advances the pull's offset past a new message, if that is the next message that the pull
    /// would read.
    fn skip(&mut self, arrival: &DispatchedMessage) {
        let is_next_message = self.queue_offset == arrival.queue_offset;
        self.queue_offset += i64::from(is_next_message);
    }

    /// The fields that the response copies from the request.
    pub fn reply_key(&self) -> OwnedCorrelationFields {
        OwnedCorrelationFields {
            opaque: self.opaque,
            serialize_type: self.serialize_type,
            oneway: false,
        }
    }

    /// The store request that reads the messages for this pull.
    pub fn request(&self) -> GetMessageRequest<'_> {
        GetMessageRequest {
            topic: self.topic.name(),
            queue_id: self.queue.queue_id(),
            offset: self.queue_offset,
            max_count: self.max_message_count,
            max_bytes: self.max_bytes,
            filter: self.filter.as_filter(),
        }
    }
}

/// A waiting pull.
pub struct SuspendedPull {
    /// The connection for the response.
    pub connection: Arc<Connection>,
    /// The pull.
    pub request: ValidatedPullRequest,
    deadline: Instant,
    id: u64,
    /// Counts the pull toward `maxLongPolls` until it has been retried.
    _slot: PollSlot,
}

type SuspendedPullsById = BTreeMap<u64, Box<SuspendedPull>>;

/// The waiting pulls and their indexes.
///
/// Removing a pull does not update the indexes, so a delivery has to touch only the list of pulls
/// for one queue. The stale index entries are removed later by [`SuspendedPullTable::compact`].
#[derive(Default)]
struct SuspendedPullTable {
    next_id: u64,
    /// The pulls of each queue, sorted by id. A list that becomes empty is kept, because the
    /// queue's consumers will pull again at once. Clients do not choose the keys, so they cannot
    /// provoke hash collisions, and the map can use a fast hash function.
    pulls_by_queue: HashMap<QueueKey, SuspendedPullsById>,
    indexes: SuspendedPullIndexes,
    slots: PollSlots,
    /// The pulls of closed connections that have not been removed yet, in one list per connection.
    abandoned_pulls: Vec<Vec<SuspendedPullKey>>,
}

#[derive(Default)]
struct SuspendedPullIndexes {
    deadlines: BinaryHeap<Reverse<(Instant, SuspendedPullKey)>>,
    pulls_by_connection_id: HashMap<u64, Vec<SuspendedPullKey>>,
    /// The number of pulls that were indexed since the last compaction, including removed ones.
    insert_count: usize,
}

/// The id of a pull, and its queue.
type SuspendedPullKey = (u64, QueueKey);

/// All waiting pulls.
#[derive(Default)]
pub struct PullRequestHoldService {
    table: Mutex<SuspendedPullTable>,
    pops: pops::SharedPopTable,
    pop_timeouts: PopTimeoutCalendar,
    /// The number of waiting pulls and pops, packed into one value; see [`POP_COUNT_UNIT`].
    suspended_count: AtomicUsize,
    maintenance_requested: Notify,
    /// The woken pulls that wait for the thread that answers them.
    pub woken_pulls: WokenPullQueue,
}

fn queue_key(queue: &Arc<ConsumeQueue>) -> QueueKey {
    Arc::as_ptr(queue) as usize
}

impl PullRequestHoldService {
    /// Number of waiting pulls.
    pub fn len(&self) -> usize {
        self.suspended_count.load(Ordering::Relaxed) % POP_COUNT_UNIT
    }

    /// Whether no pull is waiting.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Counts a pull that waits for a quota as a waiting pull. Returns `None` if there is no room,
    /// by the same limits as in [`Self::hold`].
    pub fn take_pull_slot(
        &self,
        user: Option<&Arc<str>>,
        max_pulls: usize,
        user_cap: usize,
    ) -> Option<PollSlot> {
        self.table.lock().slots.take(user, max_pulls, user_cap)
    }

    /// Suspends a pull until a matching message arrives or `deadline` passes. Returns `None` if the
    /// pull was suspended.
    ///
    /// Hands the request back instead in any of these cases:
    /// - The pull's queue has received new messages since it was read.
    /// - The connection has closed.
    /// - `max_pulls` pulls are already waiting.
    /// - The pull's user has used up its share of `max_pulls`. That share is at most `user_cap`.
    pub fn hold(
        &self,
        connection: &Arc<Connection>,
        request: ValidatedPullRequest,
        deadline: Instant,
        max_pulls: usize,
        user_cap: usize,
    ) -> Option<ValidatedPullRequest> {
        let mut table = self.table.lock();
        let Some(slot) = table.slots.take(request.user.as_ref(), max_pulls, user_cap) else {
            return Some(request);
        };

        // Count the pull before checking the queue, so that no message is missed. If a message
        // arrives after the check, the thread that dispatches the message sees the count. That
        // thread then waits for the table's lock, and finds the pull.
        self.suspended_count.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if request.queue.max_offset() > request.queue_offset || !connection.is_open() {
            self.suspended_count.fetch_sub(1, Ordering::Relaxed);
            return Some(request);
        }

        // Removing a pull leaves a stale entry in the table's indexes. So `insert_count` is the
        // number of waiting pulls, `self.len()`, plus the number of stale entries. Compact the
        // indexes once the stale entries outnumber the waiting pulls by more than
        // `MAX_STALE_ENTRIES`.
        if table.indexes.insert_count > 2 * self.len() + MAX_STALE_ENTRIES {
            table.compact();
        }

        let is_earliest_deadline = table.next_deadline().is_none_or(|next| deadline < next);
        let id = table.next_id;
        table.next_id += 1;
        table.insert(Box::new(SuspendedPull {
            connection: Arc::clone(connection),
            request,
            deadline,
            id,
            _slot: slot,
        }));
        drop(table);

        // The maintenance task sleeps until the earliest deadline that it knows. Wake that task if
        // this pull's deadline is earlier.
        if is_earliest_deadline {
            self.request_maintenance();
        }
        None
    }

    /// Removes and returns the suspended pulls that may match one of the newly arrived messages.
    /// Also wakes the waiting pops that may match. Returns `None` if no poll is waiting.
    ///
    /// A pull that keeps waiting advances its offset past the messages that do not match. So it
    /// need not scan those messages when a matching one finally arrives.
    pub fn take_matching(
        &self,
        store: &MessageStore,
        arrivals: &[DispatchedMessage],
    ) -> Option<WokenPulls> {
        // No pull may miss `arrivals` while another thread is suspending it in `hold`. This fence
        // pairs with the fence in `hold`, so one of two things is true. Either the count below
        // includes that pull, or `hold` sees the queues' max offsets, which already include
        // `arrivals`.
        fence(Ordering::SeqCst);
        let suspended_count = self.suspended_count.load(Ordering::Relaxed);
        if suspended_count == 0 {
            return None;
        }

        // The count packs two numbers. A waiting pull adds 1, and a waiting pop adds the much
        // larger `POP_COUNT_UNIT`.
        let has_waiting_pops = suspended_count >= POP_COUNT_UNIT;
        if has_waiting_pops {
            self.wake_pops_for_messages(store, arrivals);
        }

        // `comparison_budget` limits the comparisons of pulls with messages. This thread responds
        // to woken pulls itself until their responses have used up `response_budget`. Another
        // thread responds to the remaining pulls.
        let comparison_budget = StepBudget::new(ARRIVAL_STEPS);
        let response_budget = StepBudget::new(ARRIVAL_STEPS);
        let mut woken = WokenPulls::default();
        let mut table = self.table.lock();
        for arrival in arrivals {
            let queue = queue_key(&arrival.queue);
            let Some(pulls) = table.pulls_by_queue.get_mut(&queue) else {
                continue;
            };

            // If there are too many pulls to compare, wake all pulls of the queue.
            if !comparison_budget.spend(pulls.len() * VISIT_STEPS) {
                woken.add_list(std::mem::take(pulls));
                continue;
            }

            // Take out the pulls that may match. Each other pull keeps waiting, and skips the
            // message.
            let matching = pulls.extract_if(.., |_, pull| {
                let is_match = pull.request.may_match(store, arrival, &comparison_budget);
                if !is_match {
                    pull.request.skip(arrival);
                }
                is_match
            });
            for (_, pull) in matching {
                let is_cheap = response_budget.spend(arrival.size as usize / COPIED_BYTES_PER_STEP);
                woken.add(pull, is_cheap);
            }
        }

        self.subtract_pulls(woken.count());
        Some(woken)
    }

    /// Removes and returns all pulls that wait for this queue. Called when the queue's offsets are
    /// reset or its topic is deleted.
    pub fn take_pulls_of_queue(&self, queue: &Arc<ConsumeQueue>) -> WokenPulls {
        let mut woken = WokenPulls::default();
        let mut table = self.table.lock();
        if let Some(pulls) = table.pulls_by_queue.remove(&queue_key(queue)) {
            woken.add_list(pulls);
        }
        self.subtract_pulls(woken.count());
        woken
    }

    /// Removes and returns all waiting pulls. Called when this broker is no longer the master.
    pub fn take_all(&self) -> WokenPulls {
        let mut woken = WokenPulls::default();
        let mut table = self.table.lock();
        for (_, pulls) in table.pulls_by_queue.drain() {
            woken.add_list(pulls);
        }
        table.compact();
        self.subtract_pulls(woken.count());
        woken
    }

    /// Removes the pulls of a closed connection. If there are more than [`SLICE_POLLS`], the
    /// maintenance task removes the rest.
    pub fn remove_connection(&self, connection: u64) {
        if self.is_empty() {
            return;
        }

        let mut table = self.table.lock();
        if let Some(pulls) = table.indexes.pulls_by_connection_id.remove(&connection) {
            table.abandoned_pulls.push(pulls);
            self.remove_abandoned_slice(&mut table);
        }
    }

    /// Does one slice of each job of the maintenance task: wakes pop requests, removes the pulls of
    /// closed connections, and removes the pulls that have timed out. Returns the pulls that have
    /// timed out. If work remains, [`Self::wait_for_maintenance`] returns at once.
    pub fn maintain(&self, now: Instant) -> Vec<SuspendedPull> {
        self.wake_pop_slice();

        let mut table = self.table.lock();
        self.remove_abandoned_slice(&mut table);

        // Remove the pulls whose deadline has passed. Also drop the deadlines of pulls that are
        // already gone, so that the maintenance task does not wake up for them.
        let mut expired = Vec::new();
        for _ in 0..SLICE_POLLS {
            let Some(pull) = table.pop_due_or_stale_deadline(now) else {
                break;
            };
            expired.extend(table.take(pull));
        }
        self.subtract_pulls(expired.len());
        expired
    }

    /// Waits until the maintenance task should call [`Self::maintain`]: until the next deadline of
    /// a pull, or until other work is added.
    pub async fn wait_for_maintenance(&self) {
        let next_deadline = self.table.lock().next_deadline();
        match next_deadline {
            None => self.maintenance_requested.notified().await,
            Some(deadline) => {
                tokio::select! {
                    () = tokio::time::sleep_until(deadline) => {}
                    () = self.maintenance_requested.notified() => {}
                }
            }
        }
    }

    /// Makes the current or the next call of [`Self::wait_for_maintenance`] return.
    pub(crate) fn request_maintenance(&self) {
        self.maintenance_requested.notify_one();
    }

    /// Removes up to [`SLICE_POLLS`] pulls of the most recently closed connection.
    fn remove_abandoned_slice(&self, table: &mut SuspendedPullTable) {
        let Some(mut pulls) = table.abandoned_pulls.pop() else {
            return;
        };
        let slice = pulls.drain(pulls.len().saturating_sub(SLICE_POLLS)..);
        let removed_count = slice.filter_map(|pull| table.take(pull)).count();
        self.subtract_pulls(removed_count);

        if !pulls.is_empty() {
            table.abandoned_pulls.push(pulls);
        }
        if !table.abandoned_pulls.is_empty() {
            self.request_maintenance();
        }
    }

    /// Subtracts pulls that were removed from the table from `suspended_count`.
    fn subtract_pulls(&self, count: usize) {
        self.suspended_count.fetch_sub(count, Ordering::Relaxed);
    }
}

impl SuspendedPullTable {
    fn insert(&mut self, pull: Box<SuspendedPull>) {
        let queue = queue_key(&pull.request.queue);
        self.indexes.insert(&pull, queue);
        self.pulls_by_queue
            .entry(queue)
            .or_default()
            .insert(pull.id, pull);
    }

    /// The earliest deadline in the index. The deadline may belong to a pull that has already been
    /// removed.
    fn next_deadline(&self) -> Option<Instant> {
        self.indexes
            .deadlines
            .peek()
            .map(|Reverse((deadline, _))| *deadline)
    }

    /// Removes the earliest deadline from the index, if it has passed or if its pull is gone.
    fn pop_due_or_stale_deadline(&mut self, now: Instant) -> Option<SuspendedPullKey> {
        let &Reverse((deadline, (id, queue))) = self.indexes.deadlines.peek()?;
        let pulls = self.pulls_by_queue.get(&queue);
        if deadline > now && pulls.is_some_and(|pulls| pulls.contains_key(&id)) {
            return None;
        }
        self.indexes.deadlines.pop();
        Some((id, queue))
    }

    fn take(&mut self, (id, queue): SuspendedPullKey) -> Option<SuspendedPull> {
        let pull = self.pulls_by_queue.get_mut(&queue)?.remove(&id)?;
        Some(*pull)
    }

    /// Rebuilds the indexes from the waiting pulls, which drops the stale entries.
    fn compact(&mut self) {
        self.indexes = SuspendedPullIndexes::default();
        self.pulls_by_queue.retain(|_, waiting| !waiting.is_empty());
        for (&queue, waiting) in &self.pulls_by_queue {
            for pull in waiting.values() {
                self.indexes.insert(pull, queue);
            }
        }
    }
}

impl SuspendedPullIndexes {
    fn insert(&mut self, pull: &SuspendedPull, queue: QueueKey) {
        self.deadlines
            .push(Reverse((pull.deadline, (pull.id, queue))));
        let connection_pulls = self.pulls_by_connection_id.entry(pull.connection.id());
        connection_pulls.or_default().push((pull.id, queue));
        self.insert_count += 1;
    }
}
