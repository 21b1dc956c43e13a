//! Consumers that popped nothing and wait for a message.
//!
//! Unlike a pull, a waiting pop has no offset. It is only told to try again, and it registers
//! before it tries, so that no message is missed. Each message wakes one consumer of each group.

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
    /// The connection of the consumer, or 0.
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
pub(super) struct SuspendedPopTableMutex(Mutex<SuspendedPopTable>);

#[derive(Debug, Default)]
struct SuspendedPopTable {
    next_id: u64,
    count: usize,
    /// By topic, then by group.
    pops_by_topic_and_group: HashMap<Box<str>, HashMap<Box<str>, SuspendedPopsById>>,
}

impl SuspendedPopTable {
    fn remove(&mut self, waiting: &SuspendedPop) -> bool {
        let SuspendedPopCriteria { topic, group, .. } = &waiting.criteria;
        let Some(groups) = self.pops_by_topic_and_group.get_mut(topic) else {
            return false;
        };
        let Some(of_group) = groups.get_mut(group) else {
            return false;
        };
        let removed = of_group.remove(&waiting.id).is_some();
        if of_group.is_empty() {
            groups.remove(group);
        }
        if groups.is_empty() {
            self.pops_by_topic_and_group.remove(topic);
        }
        self.count -= usize::from(removed);
        removed
    }

    /// Wakes the first pop of the group for which this is true.
    fn wake_first(
        &mut self,
        topic: &str,
        group: &str,
        mut is_for: impl FnMut(&SuspendedPopCriteria) -> bool,
    ) -> Option<()> {
        let of_group = self.pops_by_topic_and_group.get(topic)?.get(group)?;
        let first = of_group
            .values()
            .find(|waiting| is_for(&waiting.criteria))?;
        let first = Arc::clone(first);
        self.remove(&first);
        first.wake();
        Some(())
    }
}

/// A registered pop. If it is dropped after it was woken, the next one of its group is woken.
pub struct SuspendedPopGuard<'a> {
    service: &'a PullRequestHoldService,
    pop: Arc<SuspendedPop>,
}

impl SuspendedPopGuard<'_> {
    /// Waits until there may be something for this pop.
    pub async fn woken(&self) {
        self.pop.woken.notified().await;
    }

    /// Call this before another attempt. The wake-up is then used up.
    pub fn consume_wakeup(self) {
        self.pop.is_woken.store(false, Ordering::Release);
    }
}

impl Drop for SuspendedPopGuard<'_> {
    fn drop(&mut self) {
        let removed = self.service.pops.0.lock().remove(&self.pop);
        if removed {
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
    /// Registers a pop. Look for messages after this call, and then wait. Returns `None` if too
    /// many pops are waiting.
    pub fn register_pop(&self, criteria: SuspendedPopCriteria) -> Option<SuspendedPopGuard<'_>> {
        let mut table = self.pops.0.lock();
        let of_group = table
            .pops_by_topic_and_group
            .get(&criteria.topic)
            .and_then(|groups| groups.get(&criteria.group));
        if table.count >= MAX_POPS_TOTAL
            || of_group.is_some_and(|all| all.len() >= MAX_POPS_PER_GROUP)
        {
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
        let of_group = groups.entry(group.clone()).or_default();
        of_group.insert(id, Arc::clone(&pop));
        drop(table);
        self.suspended_count
            .fetch_add(POP_COUNT_UNIT, Ordering::Relaxed);
        // The counterpart is in `arrived`.
        fence(Ordering::SeqCst);
        Some(SuspendedPopGuard { service: self, pop })
    }

    /// Number of pops that wait for this group, topic and queue. A pop that accepts any queue
    /// counts for each.
    pub fn waiting_pops(&self, group: &str, topic: &str, queue_id: i32) -> usize {
        let table = self.pops.0.lock();
        let of_group = table
            .pops_by_topic_and_group
            .get(topic)
            .and_then(|groups| groups.get(group));
        let is_for = |waiting: &&Arc<SuspendedPop>| {
            let queue = waiting.criteria.queue_id;
            queue_id < 0 || queue.is_none_or(|queue| queue == queue_id)
        };
        of_group.map_or(0, |all| all.values().filter(is_for).count())
    }

    /// Wakes a consumer of the group for each queue, because it may find something now. One that
    /// accepts any queue is enough for all.
    pub fn wake_pop(&self, topic: &str, group: &str) {
        let mut table = self.pops.0.lock();
        let mut queues = BTreeSet::new();
        while !queues.contains(&None)
            && table
                .wake_first(topic, group, |wanted| queues.insert(wanted.queue_id))
                .is_some()
        {}
        drop(table);
        self.woke(queues.len());
    }

    /// Wakes all consumers of a closed connection, so that they end.
    pub fn wake_pops_of(&self, connection: u64) {
        self.wake_pops_if(|wanted| wanted.connection_id == connection);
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
        let selected: Vec<Arc<SuspendedPop>> = table
            .pops_by_topic_and_group
            .values()
            .flat_map(HashMap::values)
            .flat_map(BTreeMap::values)
            .filter(|waiting| is_selected(&waiting.criteria))
            .cloned()
            .collect();
        for waiting in &selected {
            table.remove(waiting);
            // This is no wake-up for a message, so it is not passed on.
            waiting.woken.notify_one();
        }
        drop(table);
        self.woke(selected.len());
    }

    fn woke(&self, pops: usize) {
        if pops > 0 {
            self.suspended_count
                .fetch_sub(pops * POP_COUNT_UNIT, Ordering::Relaxed);
        }
    }

    /// Wakes one consumer of each group for each message that it wants.
    pub(super) fn wake_pops(&self, store: &MessageStore, arrivals: &[DispatchedMessage]) {
        let mut table = self.pops.0.lock();
        let mut woken = 0;
        for arrival in arrivals {
            let topic = arrival.queue.topic();
            let Some(groups) = table.pops_by_topic_and_group.get(topic) else {
                continue;
            };
            let names: Vec<Box<str>> = groups.keys().cloned().collect();
            let is_for = |wanted: &SuspendedPopCriteria| {
                let queue = wanted.queue_id;
                queue.is_none_or(|queue| queue == arrival.queue.queue_id())
                    && store.matches_arrival(arrival, &wanted.filter.as_filter())
            };
            for group in names {
                woken += table.wake_first(topic, &group, is_for).iter().count();
            }
        }
        drop(table);
        self.woke(woken);
    }
}
