//! Pulls that found no message and wait for one (upstream `PullRequestHoldService`).
//!
//! Waiting pulls are stored by queue. When a batch of messages is dispatched, each of its queues is
//! looked up once, and only pulls with a matching tag are woken. One task ends waits that have
//! timed out. When a connection closes, its pulls are removed.
//!
//! Invariant: no message is missed between the read that found nothing and the wait. A pull is
//! added under a lock, and the end of its queue is read again under the same lock. A wake-up takes
//! this lock after the end of the queue has moved.

mod pops;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::time::Duration;

use memory::LongPollMemoryReservation;
use protocol::SerializeType;
use protocol::command::OwnedRequestCorrelationFields;
use remoting::Connection;
use runtime::sync::Mutex;
use smallvec::SmallVec;
use store::{ConsumeQueue, DispatchedMessage, GetMessageRequest, MessageStore};
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::pops::{SuspendedPopCriteria, SuspendedPopGuard};
use crate::filter::SubscriptionFilter;
use crate::metadata::topic::Topic;
use crate::quota::{LongPollQuotaPermits, QuotaExceeded, QuotaLimiter, UserAndTopicQuotaLimiters};

/// A waiting pop in [`PullRequestHoldService::suspended_count`]; pulls count one. So the thread
/// that has new messages reads only one number to see that nobody waits.
const POP_COUNT_UNIT: usize = 1 << 32;

/// Identifies a queue by its address. The address is valid while a pull has a reference to the
/// queue.
type ConsumeQueuePointerKey = usize;

/// A checked pull with everything that is needed to run it again later.
pub struct ValidatedPullRequest {
    /// The opaque of the request.
    pub opaque: i32,
    /// The header format of the request.
    pub serialize_type: SerializeType,
    /// The consumer group.
    pub group: Box<str>,
    /// The topic of the queue.
    pub topic: Arc<Topic>,
    /// The queue to read.
    pub queue: Arc<ConsumeQueue>,
    /// The first offset to read.
    pub queue_offset: i64,
    /// The consumer has committed an offset beyond the end of the queue, so it has read messages
    /// that the log lost.
    pub has_committed_past_queue_end: bool,
    /// Most messages of one response.
    pub max_message_count: u32,
    /// Most bytes of one response.
    pub max_bytes: usize,
    /// The filter of the subscription.
    pub filter: SubscriptionFilter,
    /// Counts the filter in the memory budget.
    pub filter_memory: LongPollMemoryReservation,
    /// How long it may wait for a message.
    pub suspend_timeout: Option<Duration>,
    /// Broker ids that the response suggests for the next pull:
    /// `(if the consumer is slow, otherwise)`.
    pub suggested_broker_ids: (i64, i64),
    /// The quota of the consumer's user.
    pub user_quota: Option<Arc<QuotaLimiter>>,
    /// Set from its first wait on.
    pub quota_permits: Option<LongPollQuotaPermits>,
}

impl ValidatedPullRequest {
    /// The quotas of its user and its topic.
    pub fn quotas(&self) -> UserAndTopicQuotaLimiters<'_> {
        self.topic.quotas(self.user_quota.as_ref())
    }

    /// Counts it as a waiting poll in these quotas, until it is dropped.
    pub fn admit_waiting(&mut self) -> Result<(), QuotaExceeded> {
        if self.quota_permits.is_none() {
            self.quota_permits = Some(self.quotas().admit_waiting_poll()?);
        }
        Ok(())
    }

    /// What the response repeats from the request.
    pub fn reply_key(&self) -> OwnedRequestCorrelationFields {
        OwnedRequestCorrelationFields {
            opaque: self.opaque,
            serialize_type: self.serialize_type,
            oneway: false,
        }
    }

    /// The request to the store.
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

#[derive(Default)]
struct SuspendedPullTable {
    next_id: u64,
    /// Looked up for each new message. Clients do not choose the keys, so a fast hash is safe.
    pulls_by_queue:
        HashMap<ConsumeQueuePointerKey, Vec<SuspendedPull>, foldhash::fast::RandomState>,
    deadlines: BTreeMap<(Instant, u64), ConsumeQueuePointerKey>,
    pulls_by_connection_id: HashMap<u64, SmallVec<[(u64, ConsumeQueuePointerKey); 4]>>,
}

/// All waiting pulls.
#[derive(Default)]
pub struct PullRequestHoldService {
    table: Mutex<SuspendedPullTable>,
    pops: pops::SuspendedPopTableMutex,
    /// Waiting pulls and pops, see [`POP_COUNT_UNIT`].
    suspended_count: AtomicUsize,
    earlier_deadline_added: Notify,
}

fn key(queue: &Arc<ConsumeQueue>) -> ConsumeQueuePointerKey {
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

    /// Lets a pull wait until its deadline. Returns it if its queue has new messages meanwhile.
    pub fn hold(
        &self,
        connection: &Arc<Connection>,
        request: ValidatedPullRequest,
        deadline: Instant,
    ) -> Option<ValidatedPullRequest> {
        let mut table = self.table.lock();
        // The pull is counted before the queue is checked. If a message arrives after the check,
        // its thread sees the count and waits for the lock.
        self.suspended_count.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if request.queue.max_offset() > request.queue_offset || !connection.is_open() {
            self.suspended_count.fetch_sub(1, Ordering::Relaxed);
            return Some(request);
        }
        let id = table.next_id;
        table.next_id += 1;
        let queue = key(&request.queue);
        let first = table
            .deadlines
            .first_key_value()
            .is_none_or(|((at, _), _)| deadline < *at);
        table.deadlines.insert((deadline, id), queue);
        table
            .pulls_by_connection_id
            .entry(connection.id())
            .or_default()
            .push((id, queue));
        table
            .pulls_by_queue
            .entry(queue)
            .or_default()
            .push(SuspendedPull {
                connection: Arc::clone(connection),
                request,
                deadline,
                id,
            });
        drop(table);
        if first {
            self.earlier_deadline_added.notify_one();
        }
        None
    }

    /// Takes the pulls for which a batch has new messages. Those that wait on see the others as
    /// read: when one comes for them at last, they need not look through all before it.
    pub fn arrived(
        &self,
        store: &MessageStore,
        arrivals: &[DispatchedMessage],
    ) -> Vec<SuspendedPull> {
        let mut woken = Vec::new();
        // This comes after the queues have moved; the counterpart is in `hold`.
        fence(Ordering::SeqCst);
        let count = self.suspended_count.load(Ordering::Relaxed);
        if count == 0 {
            return woken;
        }
        if count >= POP_COUNT_UNIT {
            self.wake_pops(store, arrivals);
        }
        let mut table = self.table.lock();
        for arrival in arrivals {
            let queue = key(&arrival.queue);
            let Some(waiting) = table.pulls_by_queue.get_mut(&queue) else {
                continue;
            };
            let before = woken.len();
            let mut at = 0;
            while at < waiting.len() {
                let job = &mut waiting[at].request;
                if job.queue_offset <= arrival.queue_offset
                    && store.matches_arrival(arrival, &job.filter.as_filter())
                {
                    woken.push(waiting.swap_remove(at));
                } else {
                    job.queue_offset += i64::from(job.queue_offset == arrival.queue_offset);
                    at += 1;
                }
            }
            if waiting.is_empty() {
                table.pulls_by_queue.remove(&queue);
            }
            for suspended in &woken[before..] {
                table.forget(suspended);
            }
        }
        self.suspended_count
            .fetch_sub(woken.len(), Ordering::Relaxed);
        woken
    }

    /// Takes all pulls that wait for this queue, because its offsets were reset or its topic was
    /// deleted.
    pub fn wake_queue(&self, queue: &Arc<ConsumeQueue>) -> Vec<SuspendedPull> {
        let mut table = self.table.lock();
        let woken = table.pulls_by_queue.remove(&key(queue)).unwrap_or_default();
        for suspended in &woken {
            table.forget(suspended);
        }
        self.suspended_count
            .fetch_sub(woken.len(), Ordering::Relaxed);
        woken
    }

    /// Takes all pulls, because this broker is no longer the master.
    pub fn take_all(&self) -> Vec<SuspendedPull> {
        let mut table = self.table.lock();
        let woken: Vec<SuspendedPull> = table
            .pulls_by_queue
            .drain()
            .flat_map(|(_, suspended)| suspended)
            .collect();
        table.deadlines.clear();
        table.pulls_by_connection_id.clear();
        self.suspended_count
            .fetch_sub(woken.len(), Ordering::Relaxed);
        woken
    }

    /// Takes the pulls that have timed out.
    pub fn expired(&self, now: Instant) -> Vec<SuspendedPull> {
        let mut expired = Vec::new();
        let mut table = self.table.lock();
        while let Some((&(at, id), &queue)) = table.deadlines.first_key_value() {
            if at > now {
                break;
            }
            table.deadlines.remove(&(at, id));
            if let Some(suspended) = table.take(queue, id) {
                table.forget(&suspended);
                expired.push(suspended);
            }
        }
        self.suspended_count
            .fetch_sub(expired.len(), Ordering::Relaxed);
        expired
    }

    /// Removes the pulls of a closed connection.
    pub fn closed(&self, connection: u64) {
        if self.is_empty() {
            return;
        }
        let mut table = self.table.lock();
        let suspended = table
            .pulls_by_connection_id
            .remove(&connection)
            .unwrap_or_default();
        let mut dropped = 0;
        for (id, queue) in suspended {
            if let Some(suspended) = table.take(queue, id) {
                table.deadlines.remove(&(suspended.deadline, id));
                dropped += 1;
            }
        }
        self.suspended_count.fetch_sub(dropped, Ordering::Relaxed);
    }

    /// Waits until the next deadline, or less.
    pub async fn next_deadline(&self) {
        let first = self
            .table
            .lock()
            .deadlines
            .first_key_value()
            .map(|((at, _), _)| *at);
        match first {
            None => self.earlier_deadline_added.notified().await,
            Some(at) => {
                tokio::select! {
                    () = tokio::time::sleep_until(at) => {}
                    () = self.earlier_deadline_added.notified() => {}
                }
            }
        }
    }
}

impl SuspendedPullTable {
    fn take(&mut self, queue: ConsumeQueuePointerKey, id: u64) -> Option<SuspendedPull> {
        let waiting = self.pulls_by_queue.get_mut(&queue)?;
        let at = waiting.iter().position(|h| h.id == id)?;
        let suspended = waiting.swap_remove(at);
        if waiting.is_empty() {
            self.pulls_by_queue.remove(&queue);
        }
        Some(suspended)
    }

    /// Removes a pull from the other indexes.
    fn forget(&mut self, suspended: &SuspendedPull) {
        self.deadlines.remove(&(suspended.deadline, suspended.id));
        let connection = suspended.connection.id();
        if let Some(ids) = self.pulls_by_connection_id.get_mut(&connection) {
            ids.retain(|(id, _)| *id != suspended.id);
            if ids.is_empty() {
                self.pulls_by_connection_id.remove(&connection);
            }
        }
    }
}
