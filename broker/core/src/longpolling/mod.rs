//! Holds the pulls that found no message, until a message arrives (upstream
//! `PullRequestHoldService`).
//!
//! Waiting pulls are stored by queue. When a batch of messages is dispatched, each queue of the
//! batch is looked up once, and only pulls with a matching tag are woken. A single task handles the
//! pulls that time out. When a connection closes, its pulls are removed.
//!
//! Invariant: a pull does not miss a message that arrives after the pull has found the queue empty,
//! but before the pull starts to wait. The pull is added to the waiting pulls under a lock, and the
//! end of its queue is read again under the same lock. The thread that wakes pulls takes this lock
//! after the end of the queue has advanced.

mod pops;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::time::Duration;

use foldhash::HashMap;
use memory::LongPollReservation;
use protocol::SerializeType;
use protocol::command::OwnedCorrelationFields;
use protocol::namespace::Namespace;
use remoting::Connection;
use runtime::sync::Mutex;
use store::{ConsumeQueue, DispatchedMessage, GetMessageRequest, MessageStore};
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::pops::{SuspendedPopCriteria, SuspendedPopGuard};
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

/// Identifies a queue by its memory address. The address cannot be reused while a pull has a
/// reference to the queue.
type QueueKey = usize;

/// A fork of the log that the consumer of a pull has not crossed.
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
}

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
    pulls_by_queue: HashMap<QueueKey, VecDeque<SuspendedPull>>,
    indexes: SuspendedPullIndexes,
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
    /// The number of waiting pulls and pops, packed into one value; see [`POP_COUNT_UNIT`].
    suspended_count: AtomicUsize,
    earlier_deadline_added: Notify,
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

    /// Suspends a pull until a matching message arrives or `deadline` passes. Returns `None` if the
    /// pull was suspended.
    ///
    /// If the pull's queue has received new messages since it was read, or if the connection has
    /// closed, the pull is not suspended. The request is then handed back as `Some(request)`.
    pub fn hold(
        &self,
        connection: &Arc<Connection>,
        request: ValidatedPullRequest,
        deadline: Instant,
    ) -> Option<ValidatedPullRequest> {
        let mut table = self.table.lock();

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
        table.insert(SuspendedPull {
            connection: Arc::clone(connection),
            request,
            deadline,
            id,
        });
        drop(table);

        // The task that expires pulls sleeps until the earliest deadline that it knows. Wake that
        // task if this pull's deadline is earlier.
        if is_earliest_deadline {
            self.earlier_deadline_added.notify_one();
        }
        None
    }

    /// Removes and returns the suspended pulls that match one of the newly arrived messages. Also
    /// wakes the waiting pops that match.
    ///
    /// A pull that keeps waiting advances its offset past the messages that do not match. So it
    /// need not scan those messages when a matching one finally arrives.
    pub fn take_matching(
        &self,
        store: &MessageStore,
        arrivals: &[DispatchedMessage],
    ) -> Vec<SuspendedPull> {
        let mut woken_pulls = Vec::new();

        // No pull may miss `arrivals` while another thread is suspending it in `hold`. This fence
        // pairs with the fence in `hold`, so one of two things is true. Either the count below
        // includes that pull, or `hold` sees the queues' max offsets, which already include
        // `arrivals`.
        fence(Ordering::SeqCst);
        let suspended_count = self.suspended_count.load(Ordering::Relaxed);
        if suspended_count == 0 {
            return woken_pulls;
        }

        // The count packs two numbers. A waiting pull adds 1, and a waiting pop adds the much
        // larger `POP_COUNT_UNIT`.
        let has_waiting_pops = suspended_count >= POP_COUNT_UNIT;
        if has_waiting_pops {
            self.wake_pops_for_messages(store, arrivals);
        }

        let mut table = self.table.lock();
        for arrival in arrivals {
            let queue = queue_key(&arrival.queue);
            let Some(pulls) = table.pulls_by_queue.get_mut(&queue) else {
                continue;
            };

            // Take each pull from the front, and put it back at the end if it keeps waiting. This
            // keeps the waiting pulls in their order.
            for _ in 0..pulls.len() {
                let Some(mut pull) = pulls.pop_front() else {
                    break;
                };
                let request = &mut pull.request;
                if request.queue_offset <= arrival.queue_offset
                    && store.matches_arrival(arrival, &request.filter.as_filter())
                {
                    woken_pulls.push(pull);
                } else {
                    // If this message is the next one that the pull would read, skip it.
                    let is_next_message = request.queue_offset == arrival.queue_offset;
                    request.queue_offset += i64::from(is_next_message);
                    pulls.push_back(pull);
                }
            }
        }

        self.suspended_count
            .fetch_sub(woken_pulls.len(), Ordering::Relaxed);
        woken_pulls
    }

    /// Removes and returns all pulls that wait for this queue. Called when the queue's offsets are
    /// reset or its topic is deleted.
    pub fn take_pulls_of_queue(&self, queue: &Arc<ConsumeQueue>) -> Vec<SuspendedPull> {
        let mut table = self.table.lock();
        let pulls = Vec::from(
            table
                .pulls_by_queue
                .remove(&queue_key(queue))
                .unwrap_or_default(),
        );
        self.suspended_count
            .fetch_sub(pulls.len(), Ordering::Relaxed);
        pulls
    }

    /// Removes and returns all waiting pulls. Called when this broker is no longer the master.
    pub fn take_all(&self) -> Vec<SuspendedPull> {
        let mut table = self.table.lock();
        let pulls: Vec<SuspendedPull> = table
            .pulls_by_queue
            .drain()
            .flat_map(|(_, suspended)| suspended)
            .collect();
        table.compact();
        self.suspended_count
            .fetch_sub(pulls.len(), Ordering::Relaxed);
        pulls
    }

    /// Takes the pulls that have timed out.
    pub fn take_expired(&self, now: Instant) -> Vec<SuspendedPull> {
        let mut expired = Vec::new();
        let mut table = self.table.lock();
        // Stale entries are removed too, so that the timer task does not wait for their deadlines.
        while let Some(&Reverse((deadline, pull))) = table.indexes.deadlines.peek()
            && (deadline <= now || table.position(pull).is_none())
        {
            table.indexes.deadlines.pop();
            expired.extend(table.take(pull));
        }
        self.suspended_count
            .fetch_sub(expired.len(), Ordering::Relaxed);
        expired
    }

    /// Removes the pulls of a closed connection.
    pub fn remove_connection(&self, connection: u64) {
        if self.is_empty() {
            return;
        }

        let mut table = self.table.lock();
        let pull_keys = table
            .indexes
            .pulls_by_connection_id
            .remove(&connection)
            .unwrap_or_default();
        let removed_count = pull_keys
            .into_iter()
            .filter_map(|pull| table.take(pull))
            .count();
        self.suspended_count
            .fetch_sub(removed_count, Ordering::Relaxed);
    }

    /// Waits until the next deadline, or until a pull with an earlier deadline is added.
    pub async fn wait_for_deadline(&self) {
        let next_deadline = self.table.lock().next_deadline();
        match next_deadline {
            None => self.earlier_deadline_added.notified().await,
            Some(deadline) => {
                tokio::select! {
                    () = tokio::time::sleep_until(deadline) => {}
                    () = self.earlier_deadline_added.notified() => {}
                }
            }
        }
    }
}

impl SuspendedPullTable {
    fn insert(&mut self, pull: SuspendedPull) {
        let queue = queue_key(&pull.request.queue);
        self.indexes.insert(&pull, queue);
        self.pulls_by_queue
            .entry(queue)
            .or_default()
            .push_back(pull);
    }

    /// The earliest deadline in the index. The deadline may belong to a pull that has already been
    /// removed.
    fn next_deadline(&self) -> Option<Instant> {
        self.indexes
            .deadlines
            .peek()
            .map(|Reverse((deadline, _))| *deadline)
    }

    fn position(&self, (id, queue): SuspendedPullKey) -> Option<usize> {
        let waiting = self.pulls_by_queue.get(&queue)?;
        waiting.binary_search_by_key(&id, |pull| pull.id).ok()
    }

    fn take(&mut self, pull: SuspendedPullKey) -> Option<SuspendedPull> {
        let index = self.position(pull)?;
        self.pulls_by_queue.get_mut(&pull.1)?.remove(index)
    }

    /// Rebuilds the indexes from the waiting pulls, which drops the stale entries.
    fn compact(&mut self) {
        self.indexes = SuspendedPullIndexes::default();
        self.pulls_by_queue.retain(|_, waiting| !waiting.is_empty());
        for (&queue, waiting) in &self.pulls_by_queue {
            for pull in waiting {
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
