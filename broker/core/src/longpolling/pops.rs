//! Pop requests that found no messages, and are suspended until a message arrives.
//!
//! Unlike a pull, a waiting pop has no offset, so a wake-up only tells the pop to retry. A pop
//! registers as waiting before it looks for messages, so that it misses no message. Each message
//! wakes one consumer of each group.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use runtime::sync::Mutex;
use store::{DispatchedMessage, MessageStore};
use tokio::sync::Notify;

use super::{POP_COUNT_UNIT, PullRequestHoldService};
use crate::filter::SubscriptionFilter;

/// Limit of waiting pops for one group and topic (upstream `popPollingSize`).
const MAX_POPS_PER_GROUP: usize = 1_024;
/// Limit of all waiting pops (upstream `maxPopPollingSize`).
const MAX_POPS_TOTAL: usize = 100_000;

/// What a pop waits for.
#[derive(Clone, Debug)]
pub struct SuspendedPopCriteria {
    /// The consumer group.
    pub group: Box<str>,
    /// The topic.
    pub topic: Box<str>,
    /// The queue; `None` for any.
    pub queue_id: Option<i32>,
    /// The filter of the subscription.
    pub filter: SubscriptionFilter,
    /// The id of the consumer's connection, or 0 if the consumer has no connection.
    pub connection_id: u64,
}

#[derive(Debug)]
struct SuspendedPop {
    id: u64,
    criteria: SuspendedPopCriteria,
    is_woken: AtomicBool,
    woken: Notify,
}

impl SuspendedPop {
    fn wake(&self) {
        self.is_woken.store(true, Ordering::Release);
        self.woken.notify_one();
    }
}

type SuspendedPopsById = BTreeMap<u64, Arc<SuspendedPop>>;

#[derive(Debug, Default)]
pub(super) struct SharedPopTable(Mutex<SuspendedPopTable>);

#[derive(Debug, Default)]
struct SuspendedPopTable {
    next_id: u64,
    count: usize,
    /// The waiting pops, by topic and then by group.
    pops_by_topic_and_group: HashMap<Box<str>, HashMap<Box<str>, SuspendedPopsById>>,
}

impl SuspendedPopTable {
    fn remove(&mut self, pop: &SuspendedPop) -> bool {
        let SuspendedPopCriteria { topic, group, .. } = &pop.criteria;
        let Some(groups) = self.pops_by_topic_and_group.get_mut(topic) else {
            return false;
        };
        let Some(group_pops) = groups.get_mut(group) else {
            return false;
        };

        let was_present = group_pops.remove(&pop.id).is_some();
        if group_pops.is_empty() {
            groups.remove(group);
        }
        if groups.is_empty() {
            self.pops_by_topic_and_group.remove(topic);
        }
        self.count -= usize::from(was_present);
        was_present
    }

    /// Removes and wakes the group's oldest pop that `is_match` accepts. Returns `None` if there is
    /// no such pop.
    fn wake_first(
        &mut self,
        topic: &str,
        group: &str,
        mut is_match: impl FnMut(&SuspendedPopCriteria) -> bool,
    ) -> Option<()> {
        let group_pops = self.pops_by_topic_and_group.get(topic)?.get(group)?;
        let pop = Arc::clone(group_pops.values().find(|pop| is_match(&pop.criteria))?);
        self.remove(&pop);
        pop.wake();
        Some(())
    }
}

/// The guard of a pop that is registered as waiting. If the pop is woken and the guard is then
/// dropped without a call to `consume_wakeup`, the wake-up is passed on to the next waiting pop of
/// the same consumer group.
pub struct SuspendedPopGuard<'a> {
    service: &'a PullRequestHoldService,
    pop: Arc<SuspendedPop>,
}

impl SuspendedPopGuard<'_> {
    /// Waits until there may be something for this pop.
    pub async fn woken(&self) {
        self.pop.woken.notified().await;
    }

    /// Unregisters the pop without passing its wake-up on to another pop. Call this before retrying
    /// the pop.
    pub fn consume_wakeup(self) {
        self.pop.is_woken.store(false, Ordering::Release);
    }
}

impl Drop for SuspendedPopGuard<'_> {
    fn drop(&mut self) {
        let was_present = self.service.pops.0.lock().remove(&self.pop);
        if was_present {
            self.service
                .suspended_count
                .fetch_sub(POP_COUNT_UNIT, Ordering::Relaxed);
        }
        if self.pop.is_woken.load(Ordering::Acquire) {
            let SuspendedPopCriteria { topic, group, .. } = &self.pop.criteria;
            self.service.wake_pop(topic, group);
        }
    }
}

impl PullRequestHoldService {
    /// Registers a pop request that will wait for messages. Returns `None` if too many pops are
    /// already waiting.
    ///
    /// The caller must look for messages *after* this call, and only then wait on the returned
    /// guard. That way, each new message is either found by the caller or wakes the caller up.
    pub fn register_pop(&self, criteria: SuspendedPopCriteria) -> Option<SuspendedPopGuard<'_>> {
        let mut table = self.pops.0.lock();
        let is_group_full = table
            .pops_by_topic_and_group
            .get(&criteria.topic)
            .and_then(|groups| groups.get(&criteria.group))
            .is_some_and(|pops| pops.len() >= MAX_POPS_PER_GROUP);
        if table.count >= MAX_POPS_TOTAL || is_group_full {
            return None;
        }

        let id = table.next_id;
        table.next_id += 1;
        table.count += 1;
        let pop = Arc::new(SuspendedPop {
            id,
            criteria,
            is_woken: AtomicBool::new(false),
            woken: Notify::new(),
        });

        let SuspendedPopCriteria { topic, group, .. } = &pop.criteria;
        let groups = table
            .pops_by_topic_and_group
            .entry(topic.clone())
            .or_default();
        let group_pops = groups.entry(group.clone()).or_default();
        group_pops.insert(id, Arc::clone(&pop));
        drop(table);

        // `suspended_count` packs two counts into one integer: the waiting pulls in its lower half,
        // and the waiting pops in its upper half.
        self.suspended_count
            .fetch_add(POP_COUNT_UNIT, Ordering::Relaxed);
        // This fence pairs with the fence in `take_matching`, which runs when messages arrive.
        // Either `take_matching` sees the increased count, or the caller sees the new messages when
        // it looks for them.
        fence(Ordering::SeqCst);
        Some(SuspendedPopGuard { service: self, pop })
    }

    /// Number of pops that wait for this group, topic and queue, including those that accept any
    /// queue. A negative `queue_id` selects all queues.
    pub fn waiting_pop_count(&self, group: &str, topic: &str, queue_id: i32) -> usize {
        let table = self.pops.0.lock();
        let group_pops = table
            .pops_by_topic_and_group
            .get(topic)
            .and_then(|groups| groups.get(group));
        let accepts_queue = |pop: &&Arc<SuspendedPop>| {
            let queue = pop.criteria.queue_id;
            queue_id < 0 || queue.is_none_or(|queue| queue == queue_id)
        };
        group_pops.map_or(0, |pops| pops.values().filter(accepts_queue).count())
    }

    /// Wakes waiting pops of a consumer group, because messages may be available now. One pop is
    /// woken per queue. Once a pop that accepts any queue has been woken, no further pops are
    /// woken, because that pop checks all queues.
    pub fn wake_pop(&self, topic: &str, group: &str) {
        let mut table = self.pops.0.lock();

        // The queue of each woken pop; `None` stands for any queue.
        let mut covered_queues = BTreeSet::new();
        while !covered_queues.contains(&None) {
            // `insert` returns true only for a new queue, so this wakes the oldest pop whose queue
            // is not covered yet.
            let woken_pop = table.wake_first(topic, group, |criteria| {
                covered_queues.insert(criteria.queue_id)
            });
            if woken_pop.is_none() {
                break;
            }
        }
        drop(table);

        self.subtract_woken_pops(covered_queues.len());
    }

    /// Wakes all pops that arrived on a connection that has closed, so that they stop waiting.
    pub fn wake_pops_of_connection(&self, connection: u64) {
        self.wake_pops_if(|criteria| criteria.connection_id == connection);
    }

    /// Wakes all pops, because this broker is no longer the master.
    pub fn wake_all_pops(&self) {
        self.wake_pops_if(|_| true);
    }

    fn wake_pops_if(&self, is_selected: impl Fn(&SuspendedPopCriteria) -> bool) {
        if self.suspended_count.load(Ordering::Relaxed) < POP_COUNT_UNIT {
            return;
        }

        let mut table = self.pops.0.lock();
        let selected_pops: Vec<Arc<SuspendedPop>> = table
            .pops_by_topic_and_group
            .values()
            .flat_map(HashMap::values)
            .flat_map(BTreeMap::values)
            .filter(|pop| is_selected(&pop.criteria))
            .cloned()
            .collect();

        for pop in &selected_pops {
            table.remove(pop);
            // This wake-up is not for a message, so `is_woken` stays false and the wake-up is not
            // passed on to another pop.
            pop.woken.notify_one();
        }
        drop(table);

        self.subtract_woken_pops(selected_pops.len());
    }

    /// Subtracts pops that were removed from the table from `suspended_count`.
    fn subtract_woken_pops(&self, pop_count: usize) {
        if pop_count > 0 {
            self.suspended_count
                .fetch_sub(pop_count * POP_COUNT_UNIT, Ordering::Relaxed);
        }
    }

    /// For each message, wakes one pop per consumer group. Only a pop whose queue and filter match
    /// the message is woken.
    pub(super) fn wake_pops_for_messages(
        &self,
        store: &MessageStore,
        arrivals: &[DispatchedMessage],
    ) {
        let mut table = self.pops.0.lock();
        let mut woken_count = 0;
        for arrival in arrivals {
            let topic = arrival.queue.topic();
            let Some(groups) = table.pops_by_topic_and_group.get(topic) else {
                continue;
            };
            let group_names: Vec<Box<str>> = groups.keys().cloned().collect();
            let matches_message = |criteria: &SuspendedPopCriteria| {
                let queue = criteria.queue_id;
                queue.is_none_or(|queue| queue == arrival.queue.queue_id())
                    && store.matches_arrival(arrival, &criteria.filter.as_filter())
            };
            for group in group_names {
                let woken_pop = table.wake_first(topic, &group, matches_message);
                woken_count += usize::from(woken_pop.is_some());
            }
        }
        drop(table);

        self.subtract_woken_pops(woken_count);
    }
}
