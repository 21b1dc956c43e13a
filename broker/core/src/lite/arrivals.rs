//! Marks lite topics with new messages as ready, with a bounded amount of work per call. One lite
//! topic can have any number of groups and subscribers.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use store::StepBudget;

use super::{LiteConsumerGroup, LiteGroupsByParentTopic, TableInner, waiting_name};
use crate::longpolling::{PullRequestHoldService, SLICE_POLLS, VISIT_STEPS, WAKE_STEPS};

/// The name of a parent topic, and the name of one of its lite topics.
type LiteTopicName = (Arc<str>, Arc<str>);

/// The lite topics that have new messages, and that are not in all ready lists yet.
#[derive(Debug, Default)]
pub(super) struct DeferredLiteArrivals {
    /// The lite topics whose marking has not begun, oldest first.
    queue: VecDeque<LiteTopicName>,
    /// The entries of `queue`, so that it has no duplicates.
    queued_topics: BTreeSet<LiteTopicName>,
    current: Option<ReadyMarking>,
}

/// The progress of marking one lite topic in all groups of its parent topic.
#[derive(Debug)]
struct ReadyMarking {
    topic: LiteTopicName,
    /// The group that is being marked. It is empty before the first group.
    group: Box<str>,
    /// The group's subscribers that are not marked yet. A client that subscribes later checks the
    /// lite topic anyway.
    client_ids: Vec<Arc<str>>,
}

impl TableInner {
    /// Marks a lite topic as ready in all groups, or defers that if `budget` does not cover it.
    pub(super) fn mark_arrival_ready(
        &mut self,
        parent: &str,
        name: &str,
        budget: &StepBudget,
        suspended_polls: &PullRequestHoldService,
    ) {
        let Some(groups) = self.groups_by_parent_topic.get_mut(parent) else {
            return;
        };

        for (group, members) in groups {
            let list_count = members.subscriber_ids(name).len()
                + usize::from(members.wildcard_ready_topics.is_some());
            if !budget.spend(VISIT_STEPS + list_count * WAKE_STEPS) {
                self.deferred_arrivals.push((parent.into(), name.into()));
                suspended_polls.request_maintenance();
                return;
            }

            let wake =
                |client: &str| suspended_polls.wake_pop(&waiting_name(parent, client), group);
            members.mark_ready(name, wake);
        }
    }

    /// Marks deferred lite topics in at most [`SLICE_POLLS`] ready lists.
    pub(super) fn mark_deferred_slice(&mut self, suspended_polls: &PullRequestHoldService) {
        let deferred = &mut self.deferred_arrivals;
        for _ in 0..SLICE_POLLS {
            let Some(mut marking) = deferred.take_marking() else {
                return;
            };
            if marking.advance(&mut self.groups_by_parent_topic, suspended_polls) {
                deferred.current = Some(marking);
            }
        }
        suspended_polls.request_maintenance();
    }
}

impl DeferredLiteArrivals {
    fn push(&mut self, topic: LiteTopicName) {
        if self.queued_topics.insert(topic.clone()) {
            self.queue.push_back(topic);
        }
    }

    /// Takes the marking that is in progress, or begins the next one.
    fn take_marking(&mut self) -> Option<ReadyMarking> {
        if self.current.is_some() {
            return self.current.take();
        }

        // A message that arrives from now on queues the lite topic again, because a subscriber that
        // is already marked may have checked the lite topic before that message.
        let topic = self.queue.pop_front()?;
        self.queued_topics.remove(&topic);
        Some(ReadyMarking {
            topic,
            group: Box::default(),
            client_ids: Vec::new(),
        })
    }
}

impl ReadyMarking {
    /// Marks the next subscriber, or moves on to the next group. Returns false if no group is left.
    fn advance(
        &mut self,
        groups_by_parent_topic: &mut LiteGroupsByParentTopic,
        suspended_polls: &PullRequestHoldService,
    ) -> bool {
        let (parent, name) = &self.topic;
        let Some(groups) = groups_by_parent_topic.get_mut(&**parent) else {
            return false;
        };

        if let Some(client_id) = self.client_ids.pop() {
            let members = groups.get_mut(&self.group);
            if members.is_some_and(|members| members.mark_subscriber_ready(&client_id, name)) {
                suspended_polls.wake_pop(&waiting_name(parent, &client_id), &self.group);
            }
            return true;
        }

        let later_groups = (Bound::Excluded(&*self.group), Bound::Unbounded);
        let Some((group, members)) = groups.range_mut::<str, _>(later_groups).next() else {
            return false;
        };
        self.group = group.clone();
        self.client_ids = members.subscriber_ids(name).iter().cloned().collect();
        if let Some(wildcard) = &mut members.wildcard_ready_topics
            && wildcard.ready.insert(name)
        {
            suspended_polls.wake_pop(&waiting_name(parent, ""), group);
        }
        true
    }
}

impl LiteConsumerGroup {
    /// Adds a lite topic to a client's ready list, if the client still subscribes to it. Returns
    /// whether it was added.
    fn mark_subscriber_ready(&mut self, client_id: &str, name: &Arc<str>) -> bool {
        self.clients.get_mut(client_id).is_some_and(|client| {
            client.subscribed_topics.contains(name) && client.ready.insert(name)
        })
    }
}
