//! How a broker group learns the [`OrderTopicQueueCounts`] of its topics.
//!
//! The name servers know only the broker groups that are up. So each broker group keeps its own
//! list of a topic's queues on all groups, in an attribute of the topic. The group's master updates
//! this list in *sync rounds*, in which it queries the other masters
//! (`docs/adr/0013-owner-queues.md`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use protocol::body::TopicConfig;
use protocol::constants::{ORDER_PLACEMENT, PLACEMENT_CLUSTER};
use protocol::placement::{ORDER_QUEUES, OrderTopicQueueCounts, is_placed};
use store::PutError;
use tokio::sync::{Notify, watch};

use super::{Topic, TopicConfigManager};
use crate::metadata::changes::MetadataChange;

/// The topic attribute that holds the name of the broker group that wrote the attribute
/// [`ORDER_QUEUES`]. The name is recorded because it can change. It defaults to the host name, so a
/// broker may restart with the same store under a different name.
pub const ORDER_WRITER: &str = "order.writer";

fn message_type(config: &TopicConfig) -> &str {
    config
        .attributes
        .get("message.type")
        .map_or("", |kind| kind)
}

/// Sets the placement attributes of a topic that is being created or changed. `before` and `after`
/// are the topic's old and new settings, and `checks_types` is the value of
/// `enableTopicMessageTypeCheck`.
///
/// If the change makes the topic accept message groups from gRPC clients, the topic's placement
/// defaults to [`PLACEMENT_CLUSTER`]. A topic that already accepted message groups keeps its
/// placement, so that existing message groups stay in their queues.
///
/// The topic's queue list (`ORDER_QUEUES`) is discarded if the topic is not spread over broker
/// groups. The list is also discarded if the topic is new. A new topic may have been copied from
/// another cluster, and its list would then contain broker groups that never respond.
pub fn set_default_placement(
    before: Option<&TopicConfig>,
    after: &mut TopicConfig,
    checks_types: bool,
) {
    let accepts_message_groups =
        |config: &TopicConfig| !checks_types || matches!(message_type(config), "FIFO" | "MIXED");
    if accepts_message_groups(after) && !before.is_some_and(accepts_message_groups) {
        let placement = after.attributes.entry(ORDER_PLACEMENT.to_owned());
        placement.or_insert_with(|| PLACEMENT_CLUSTER.to_owned());
    }
    if before.is_none() || !is_placed(after) {
        after.attributes.remove(ORDER_QUEUES);
        after.attributes.remove(ORDER_WRITER);
    }
}

/// Copies the broker-only attributes of a topic from its old settings (`before`) to its new
/// settings (`after`). A request must not change these attributes, because they decide where
/// messages go.
pub fn keep_order_queues(before: &TopicConfig, after: &mut TopicConfig) {
    for key in [ORDER_QUEUES, ORDER_WRITER] {
        match before.attributes.get(key) {
            Some(value) => after.attributes.insert(key.to_owned(), value.clone()),
            None => after.attributes.remove(key),
        };
    }
}

/// The queue layout of a [`Topic`] whose message groups are spread over all broker groups.
pub struct OrderTopicQueueLayout {
    /// The queue counts of all broker groups. `None` until a sync round has reached all registered
    /// masters.
    pub queue_counts: Option<OrderTopicQueueCounts>,
    /// The number of the sync round that was requested when the first message was sent to this
    /// topic. The result of an earlier round cannot be trusted. Tools create or change a topic on
    /// one broker group after another, so an earlier round may have seen the change on only some of
    /// the groups.
    pub first_sync_round: OnceLock<u64>,
}

impl OrderTopicQueueLayout {
    pub(super) fn new(config: &TopicConfig, previous: Option<&Topic>) -> Option<Box<Self>> {
        if !is_placed(config) {
            return None;
        }

        // Keep `first_sync_round` only if the number of writable queues is unchanged. Otherwise the
        // next send must request a new sync round.
        let first_sync_round = previous
            .filter(|topic| topic.config.writable_queues() == config.writable_queues())
            .and_then(|topic| topic.order_queue_layout.as_ref())
            .map(|layout| layout.first_sync_round.clone())
            .unwrap_or_default();
        Some(Box::new(Self {
            queue_counts: OrderTopicQueueCounts::of(config),
            first_sync_round,
        }))
    }
}

impl Topic {
    /// Returns the broker name that this broker had when it wrote [`ORDER_QUEUES`], if that name
    /// differs from the current `broker_name`.
    pub fn former_order_writer(&self, broker_name: &str) -> Option<&str> {
        let writer = self.config.attributes.get(ORDER_WRITER)?;
        (writer != broker_name).then_some(writer.as_str())
    }
}

/// Keeps track of which sync rounds have been requested and which have finished. Rounds run one
/// after another, and are numbered from 1.
#[derive(Default)]
pub struct LayoutSyncTracker {
    round_requested: Notify,
    must_notify_other_masters: AtomicBool,
    last_started_round: AtomicU64,
    last_finished_round: watch::Sender<u64>,
}

impl LayoutSyncTracker {
    /// Requests a round that begins after this call, and returns its number.
    pub fn request(&self) -> u64 {
        let number = self.last_started_round.load(Ordering::SeqCst) + 1;
        self.round_requested.notify_one();
        number
    }

    /// Requests a sync round because this broker group has changed. The round also tells the other
    /// masters to start a sync round of their own.
    pub fn announce(&self) {
        self.must_notify_other_masters.store(true, Ordering::SeqCst);
        self.request();
    }

    /// Waits until a round is requested.
    pub async fn requested(&self) {
        self.round_requested.notified().await;
    }

    /// Begins a round. Returns whether the round must [notify the other masters](Self::announce).
    pub fn begin(&self) -> bool {
        self.last_started_round.fetch_add(1, Ordering::SeqCst);
        self.must_notify_other_masters.swap(false, Ordering::SeqCst)
    }

    /// Ends the current round, whatever its outcome.
    pub fn finish(&self) {
        let current = self.last_started_round.load(Ordering::SeqCst);
        self.last_finished_round.send_replace(current);
    }

    /// Signals that no further sync round will run. Callers that wait for a round, now or later,
    /// return at once.
    pub fn close(&self) {
        self.last_finished_round.send_replace(u64::MAX);
    }

    /// Waits until the sync round with the number `round` has ended.
    pub async fn wait(&self, round: u64) {
        if *self.last_finished_round.borrow() < round {
            let mut finished = self.last_finished_round.subscribe();
            // This cannot fail, because `self` owns the sender.
            let _ = finished.wait_for(|finished| *finished >= round).await;
        }
    }
}

impl TopicConfigManager {
    /// Whether any topic has an [`OrderTopicQueueLayout`].
    pub fn has_order_queue_layouts(&self) -> bool {
        self.table()
            .iter()
            .any(|topic| topic.order_queue_layout.is_some())
    }

    /// Notifies the other masters that this broker has changed in a way that may affect all of its
    /// queues.
    pub fn request_queue_announcement(&self) {
        if self.has_order_queue_layouts() {
            self.order_layout_sync_tracker.announce();
        }
    }

    /// Updates the queue counts of each ordered topic that is spread over all broker groups. The
    /// counts say how many queues the topic has in each group. Returns whether any topic has
    /// changed.
    ///
    /// `new_queue_counts` returns the new counts of a topic, or `None` to leave the topic alone.
    /// The counts are stored in the topic's attribute `ORDER_QUEUES`. The attribute `ORDER_WRITER`
    /// records who has written them: `broker_name`, which is the name of this broker group.
    pub fn update_order_queues(
        &self,
        broker_name: &str,
        new_queue_counts: impl Fn(&Topic, &OrderTopicQueueLayout) -> Option<OrderTopicQueueCounts>,
    ) -> Result<bool, PutError> {
        let _write_guard = self.write_lock.lock();
        let old_table = self.table.load_full();

        let mut changed_topics = Vec::new();
        for topic in old_table.iter() {
            let Some(layout) = topic.order_queue_layout.as_deref() else {
                continue;
            };
            let Some(queues) = new_queue_counts(topic, layout) else {
                continue;
            };

            // Skip unchanged counts. But if this broker group has been renamed since it wrote the
            // counts, write them again, so that `ORDER_WRITER` gets the current name.
            let is_broker_renamed = topic.former_order_writer(broker_name).is_some();
            if !is_broker_renamed && layout.queue_counts.as_ref() == Some(&queues) {
                continue;
            }

            tracing::info!(topic = topic.name(), %queues, "the queues for ordered messages");
            let mut config = topic.config.clone();
            let attributes = &mut config.attributes;
            attributes.insert(ORDER_QUEUES.to_owned(), queues.to_string());
            attributes.insert(ORDER_WRITER.to_owned(), broker_name.to_owned());
            changed_topics.push(Topic::new(config, Some(topic)));
        }
        if changed_topics.is_empty() {
            return Ok(false);
        }

        // Queue the change for the state log first. If queueing fails, the table stays unchanged.
        let configs = changed_topics.iter().map(|topic| topic.config.clone());
        self.changes_pending_state_log
            .push(MetadataChange::Topics(configs.collect()))?;

        let mut topics = old_table.topics.clone();
        for topic in changed_topics {
            topics.put(Arc::new(topic));
        }
        self.publish(&old_table, topics);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_topics_without_earlier_message_groups_are_placed_by_default() {
        let topic = |kind: &str| {
            let mut config = TopicConfig::new("t", 4, 6);
            config.attributes.insert("message.type".into(), kind.into());
            config
        };
        for (before, after, checks_types, expected) in [
            (None, "FIFO", true, true),
            (None, "MIXED", true, true),
            (None, "NORMAL", true, false),
            (None, "NORMAL", false, true),
            (Some("NORMAL"), "FIFO", true, true),
            (Some("NORMAL"), "FIFO", false, false),
            (Some("FIFO"), "FIFO", true, false),
            (Some("FIFO"), "MIXED", true, false),
            (Some("LITE"), "LITE", true, true),
        ] {
            let mut config = topic(after);
            set_default_placement(before.map(topic).as_ref(), &mut config, checks_types);
            assert_eq!(is_placed(&config), expected, "{before:?} {after}");
        }
    }
}
