//! Marks lite topics with new messages as ready, which adds them to their subscribers' ready lists.
//! One lite topic can have any number of groups and subscribers, so each call does only a bounded
//! amount of work. The rest is deferred to the maintenance task of [`crate::longpolling`].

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
    /// The lite topics that wait for their turn to be marked, oldest first.
    queue: VecDeque<LiteTopicName>,
    /// The same lite topics as in `queue`. This set keeps duplicates out of the queue.
    queued_topics: BTreeSet<LiteTopicName>,
    current: Option<ReadyMarking>,
}

/// The progress of marking one lite topic in all groups of its parent topic.
#[derive(Debug)]
struct ReadyMarking {
    topic: LiteTopicName,
    /// The name of the group that is being marked. It is empty until the first group is reached.
    group: Box<str>,
    /// The subscribers in the current group whose ready lists have not been updated yet. A client
    /// that subscribes later can be left out, because a new subscriber checks the lite topic
    /// anyway.
    client_ids: Vec<Arc<str>>,
}

impl TableInner {
    /// Marks a lite topic as ready in all groups. If `budget` runs out first, the lite topic is
    /// queued for [`Self::mark_deferred_slice`].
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

    /// Continues to mark the deferred lite topics as ready. One call updates at most
    /// [`SLICE_POLLS`] ready lists.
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

    /// Removes and returns the progress of the lite topic that is being marked. If there is none,
    /// starts with the next lite topic in the queue.
    fn take_marking(&mut self) -> Option<ReadyMarking> {
        if self.current.is_some() {
            return self.current.take();
        }

        // Take the lite topic out of `queued_topics` now, so that a message that arrives during the
        // marking queues the topic again. A subscriber that is already marked may have checked the
        // topic before that message arrived.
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
    /// Takes one step in marking a lite topic as *ready* (worth checking for messages) for all its
    /// subscribers, group by group. A step either marks the topic for one subscriber of the current
    /// group, or moves on to the next group. Returns false if no group is left.
    fn advance(
        &mut self,
        groups_by_parent_topic: &mut LiteGroupsByParentTopic,
        suspended_polls: &PullRequestHoldService,
    ) -> bool {
        let (parent, name) = &self.topic;
        let Some(groups) = groups_by_parent_topic.get_mut(&**parent) else {
            return false;
        };

        // Mark the topic for the next subscriber, and wake that subscriber's pop.
        if let Some(client_id) = self.client_ids.pop() {
            let members = groups.get_mut(&self.group);
            if members.is_some_and(|members| members.mark_subscriber_ready(&client_id, name)) {
                suspended_polls.wake_pop(&waiting_name(parent, &client_id), &self.group);
            }
            return true;
        }

        // The current group is finished, so start the next one.
        let later_groups = (Bound::Excluded(&*self.group), Bound::Unbounded);
        let Some((group, members)) = groups.range_mut::<str, _>(later_groups).next() else {
            return false;
        };
        self.group = group.clone();
        self.client_ids = members.subscriber_ids(name).iter().cloned().collect();

        // A *wildcard* group consumes all lite topics without subscribing. Its clients share one
        // ready list, and their pops wait under the empty client id.
        if let Some(wildcard) = &mut members.wildcard_ready_topics
            && wildcard.mark_ready(name)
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
