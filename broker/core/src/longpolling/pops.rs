//! Pop requests that found no messages, and are suspended until a message arrives.
//!
//! Unlike a pull, a waiting pop has no offset, so a wake-up only tells the pop to retry. A pop
//! registers as waiting before it looks for messages, so that it misses no message. Each message
//! wakes one consumer of each group.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use runtime::sync::Mutex;
use smallvec::SmallVec;
use store::{DispatchedMessage, MessageStore, StepBudget};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::slots::{PollSlot, PollSlots};
use super::{
    ARRIVAL_STEPS, POP_COUNT_UNIT, PullRequestHoldService, SLICE_POLLS, VISIT_STEPS, WAKE_STEPS,
};
use crate::filter::SubscriptionFilter;

/// Limit of waiting pops for one group and topic (upstream `popPollingSize`).
const MAX_POPS_PER_GROUP: usize = 1_024;
/// Limit of all waiting pops (upstream `maxPopPollingSize`). Each user gets a share of it.
pub(super) const MAX_POPS_TOTAL: usize = 100_000;

/// Describes the messages for which a pop request waits.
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
    /// The consumer's user, if access control is enabled.
    pub user: Option<Arc<str>>,
}

/// The value of [`SuspendedPop::pass_on_below_id`] if there is no wake-up to pass on.
const NO_WAKEUP: u64 = 0;

#[derive(Debug)]
struct SuspendedPop {
    id: u64,
    criteria: SuspendedPopCriteria,
    /// If this request is woken but does not use the wake-up, it passes the wake-up on to a request
    /// with an id below this value. Those requests were already waiting when the original wake-up
    /// happened. A request that has registered since then looks for messages itself. Without this
    /// limit, two requests could wake each other forever.
    pass_on_below_id: AtomicU64,
    woken: Notify,
}

type SuspendedPopsById = BTreeMap<u64, Arc<SuspendedPop>>;
type SuspendedPopsByGroup = BTreeMap<Box<str>, SuspendedPopsById>;
/// Pop requests that must all be woken. Because each of them gets its own wake-up, none has to pass
/// a wake-up on.
type PopWakeupList = Box<dyn Iterator<Item = Arc<SuspendedPop>> + Send>;

#[derive(Default)]
pub(super) struct SharedPopTable(Mutex<SuspendedPopTable>);

#[derive(Default)]
struct SuspendedPopTable {
    next_id: u64,
    slots: PollSlots,
    /// The waiting pops, by topic and then by group.
    pops_by_topic_and_group: HashMap<Box<str>, SuspendedPopsByGroup>,
    /// The pop requests of each connection. A request stays in this index until its guard is
    /// dropped. Clients do not choose the keys, so the map can use a fast hash function.
    pops_by_connection_id: foldhash::HashMap<u64, SuspendedPopsById>,
    /// The pop requests that the maintenance task still has to wake. The task wakes one slice from
    /// each list in turn.
    pending_wakeups: VecDeque<PopWakeupList>,
}

fn pops_of_groups(groups: SuspendedPopsByGroup) -> impl Iterator<Item = Arc<SuspendedPop>> {
    groups.into_values().flat_map(BTreeMap::into_values)
}

/// Selects, from each group, the oldest pop request whose queue and filter may match a message.
/// Returns `None` if `budget` has too few steps left to select and wake these requests.
fn select_for_message(
    groups: &SuspendedPopsByGroup,
    store: &MessageStore,
    arrival: &DispatchedMessage,
    budget: &StepBudget,
) -> Option<SmallVec<Arc<SuspendedPop>, 4>> {
    let mut selected_pops = SmallVec::new();
    for group_pops in groups.values() {
        for pop in group_pops.values() {
            if !budget.spend(VISIT_STEPS) {
                return None;
            }

            let SuspendedPopCriteria {
                queue_id, filter, ..
            } = &pop.criteria;
            if queue_id.is_none_or(|id| id == arrival.queue.queue_id())
                && store.matches_arrival(arrival, &filter.as_filter(), budget)
            {
                selected_pops.push(Arc::clone(pop));
                break;
            }
        }
    }
    budget
        .spend(selected_pops.len() * WAKE_STEPS)
        .then_some(selected_pops)
}

impl SuspendedPopTable {
    /// Removes a pop request from the waiting requests of its topic and group, if it is still among
    /// them.
    fn remove(&mut self, pop: &SuspendedPop) {
        let SuspendedPopCriteria { topic, group, .. } = &pop.criteria;
        let Some(groups) = self.pops_by_topic_and_group.get_mut(topic) else {
            return;
        };
        let Some(group_pops) = groups.get_mut(group) else {
            return;
        };

        group_pops.remove(&pop.id);
        if group_pops.is_empty() {
            groups.remove(group);
        }
        if groups.is_empty() {
            self.pops_by_topic_and_group.remove(topic);
        }
    }

    fn remove_from_connection(&mut self, pop: &SuspendedPop) {
        let connection_id = pop.criteria.connection_id;
        let Some(pops) = self.pops_by_connection_id.get_mut(&connection_id) else {
            return;
        };
        pops.remove(&pop.id);
        if pops.is_empty() {
            self.pops_by_connection_id.remove(&connection_id);
        }
    }

    /// Removes and wakes a pop request. For the second argument, see
    /// [`SuspendedPop::pass_on_below_id`].
    fn wake(&mut self, pop: &SuspendedPop, pass_on_below_id: u64) {
        self.remove(pop);
        pop.pass_on_below_id
            .fetch_max(pass_on_below_id, Ordering::Release);
        pop.woken.notify_one();
    }

    /// Wakes one pop request of a group for each queue, as [`PullRequestHoldService::wake_pop`]
    /// describes. Considers only the requests with an id below `end_id`.
    fn wake_group(&mut self, topic: &str, group: &str, end_id: u64) {
        let groups = self.pops_by_topic_and_group.get(topic);
        let Some(group_pops) = groups.and_then(|groups| groups.get(group)) else {
            return;
        };

        // Select the oldest request for each queue. A request whose `queue_id` is `None` checks all
        // queues, so no further request is needed after it.
        let mut covered_queues = BTreeSet::new();
        let mut selected_pops: SmallVec<_, 4> = SmallVec::new();
        for (_, pop) in group_pops.range(..end_id) {
            if covered_queues.insert(pop.criteria.queue_id) {
                selected_pops.push(Arc::clone(pop));
            }
            if pop.criteria.queue_id.is_none() {
                break;
            }
        }

        for pop in selected_pops {
            self.wake(&pop, end_id);
        }
    }
}

/// The guard of a pop that is registered as waiting. If the pop is woken and the guard is then
/// dropped without a call to `consume_wakeup`, the wake-up is passed on to the next waiting pop of
/// the same consumer group.
pub struct SuspendedPopGuard<'a> {
    service: &'a PullRequestHoldService,
    pop: Arc<SuspendedPop>,
    _slot: PollSlot,
}

impl SuspendedPopGuard<'_> {
    /// Waits until there may be something for this pop.
    pub async fn woken(&self) {
        self.pop.woken.notified().await;
    }

    /// Waits for a wake-up and returns true, or returns false once `deadline` has passed. If very
    /// many pop requests have the same deadline, some of them time out a little later.
    pub async fn woken_before(&self, deadline: Instant) -> bool {
        let timeout = self.service.pop_timeouts.schedule(deadline);
        let wakeup = tokio::time::timeout_at(timeout.deadline, self.woken()).await;
        wakeup.is_ok()
    }

    /// Unregisters the pop without passing its wake-up on to another pop. Call this before retrying
    /// the pop.
    pub fn consume_wakeup(self) {
        self.pop
            .pass_on_below_id
            .store(NO_WAKEUP, Ordering::Release);
    }
}

impl Drop for SuspendedPopGuard<'_> {
    fn drop(&mut self) {
        let mut table = self.service.pops.0.lock();
        table.remove(&self.pop);
        table.remove_from_connection(&self.pop);
        self.service
            .suspended_count
            .fetch_sub(POP_COUNT_UNIT, Ordering::Relaxed);

        let pass_on_below_id = self.pop.pass_on_below_id.load(Ordering::Acquire);
        if pass_on_below_id != NO_WAKEUP {
            let SuspendedPopCriteria { topic, group, .. } = &self.pop.criteria;
            table.wake_group(topic, group, pass_on_below_id);
        }
    }
}

impl PullRequestHoldService {
    /// Counts a pop that waits for a quota as a waiting pop. Returns `None` if too many pops are
    /// waiting in total, or if `user` has used up its share, which is at most `user_cap`.
    pub fn take_pop_slot(&self, user: Option<&Arc<str>>, user_cap: usize) -> Option<PollSlot> {
        let mut table = self.pops.0.lock();
        table.slots.take(user, MAX_POPS_TOTAL, user_cap)
    }

    /// Registers a pop request that will wait for messages. Returns `None` if too many pops are
    /// already waiting, in the group or in total. Also returns `None` if the request's user has
    /// used up its share of the total. That share is at most `user_cap`.
    ///
    /// The caller must look for messages *after* this call, and only then wait on the returned
    /// guard. That way, each new message is either found by the caller or wakes the caller up.
    pub fn register_pop(
        &self,
        criteria: SuspendedPopCriteria,
        user_cap: usize,
    ) -> Option<SuspendedPopGuard<'_>> {
        let mut table = self.pops.0.lock();
        let is_group_full = table
            .pops_by_topic_and_group
            .get(&criteria.topic)
            .and_then(|groups| groups.get(&criteria.group))
            .is_some_and(|pops| pops.len() >= MAX_POPS_PER_GROUP);
        if is_group_full {
            return None;
        }
        let slot = table
            .slots
            .take(criteria.user.as_ref(), MAX_POPS_TOTAL, user_cap)?;

        let id = table.next_id;
        table.next_id += 1;
        let pop = Arc::new(SuspendedPop {
            id,
            criteria,
            pass_on_below_id: AtomicU64::new(NO_WAKEUP),
            woken: Notify::new(),
        });

        let SuspendedPopCriteria { topic, group, .. } = &pop.criteria;
        let groups = table
            .pops_by_topic_and_group
            .entry(topic.clone())
            .or_default();
        let group_pops = groups.entry(group.clone()).or_default();
        group_pops.insert(id, Arc::clone(&pop));
        let connection_pops = table
            .pops_by_connection_id
            .entry(pop.criteria.connection_id);
        connection_pops.or_default().insert(id, Arc::clone(&pop));
        drop(table);

        // `suspended_count` packs two counts into one integer: the waiting pulls in its lower half,
        // and the waiting pops in its upper half.
        self.suspended_count
            .fetch_add(POP_COUNT_UNIT, Ordering::Relaxed);
        // This fence pairs with the fence in `take_matching`, which runs when messages arrive.
        // Either `take_matching` sees the increased count, or the caller sees the new messages when
        // it looks for them.
        fence(Ordering::SeqCst);
        Some(SuspendedPopGuard {
            service: self,
            pop,
            _slot: slot,
        })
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
        let end_id = table.next_id;
        table.wake_group(topic, group, end_id);
    }

    /// Wakes all pops that arrived on a connection that has closed, so that they stop waiting. If
    /// there are more than [`SLICE_POLLS`], the maintenance task wakes the rest.
    pub fn wake_pops_of_connection(&self, connection: u64) {
        if self.suspended_count.load(Ordering::Relaxed) < POP_COUNT_UNIT {
            return;
        }

        let mut table = self.pops.0.lock();
        if let Some(pops) = table.pops_by_connection_id.remove(&connection) {
            self.wake_slice_of(&mut table, Box::new(pops.into_values()));
        }
    }

    /// Wakes all pops, because this broker is no longer the master. If there are more than
    /// [`SLICE_POLLS`], the maintenance task wakes the rest.
    pub fn wake_all_pops(&self) {
        let mut table = self.pops.0.lock();
        let topics = std::mem::take(&mut table.pops_by_topic_and_group);
        let pops = topics.into_values().flat_map(pops_of_groups);
        self.wake_slice_of(&mut table, Box::new(pops));
    }

    /// Wakes up to [`SLICE_POLLS`] pop requests from the next list in `pending_wakeups`.
    pub(super) fn wake_pop_slice(&self) {
        let mut table = self.pops.0.lock();
        if let Some(pops) = table.pending_wakeups.pop_front() {
            self.wake_slice_of(&mut table, pops);
        }
    }

    /// Wakes the first [`SLICE_POLLS`] pop requests of a list, and leaves the rest to the
    /// maintenance task.
    fn wake_slice_of(&self, table: &mut SuspendedPopTable, mut pops: PopWakeupList) {
        let mut woken_count = 0;
        for pop in pops.by_ref().take(SLICE_POLLS) {
            table.wake(&pop, NO_WAKEUP);
            woken_count += 1;
        }

        if woken_count == SLICE_POLLS {
            table.pending_wakeups.push_back(pops);
        }
        if !table.pending_wakeups.is_empty() {
            self.request_maintenance();
        }
    }

    /// For each message, wakes one pop per consumer group. Only a pop whose queue and filter may
    /// match the message is woken. If that takes too many steps, the maintenance task wakes all
    /// pops of the message's topic instead.
    pub(super) fn wake_pops_for_messages(
        &self,
        store: &MessageStore,
        arrivals: &[DispatchedMessage],
    ) {
        let budget = StepBudget::new(ARRIVAL_STEPS);
        let mut table = self.pops.0.lock();
        let end_id = table.next_id;

        for arrival in arrivals {
            let topic = arrival.queue.topic();
            let Some(groups) = table.pops_by_topic_and_group.get(topic) else {
                continue;
            };

            if let Some(selected_pops) = select_for_message(groups, store, arrival, &budget) {
                for pop in selected_pops {
                    table.wake(&pop, end_id);
                }
            } else if let Some(groups) = table.pops_by_topic_and_group.remove(topic) {
                table
                    .pending_wakeups
                    .push_back(Box::new(pops_of_groups(groups)));
                self.request_maintenance();
            }
        }
    }
}
