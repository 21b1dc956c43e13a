//! The queues of one topic, by broker name. There can be 100,000 topics, and most are on only one
//! or two brokers. A map for each topic would need a kilobyte. So each topic has a sorted list
//! instead, and all lists share the same broker name strings.

use std::sync::Arc;

use protocol::body::QueueData;

/// The queues of a topic on one broker.
#[derive(Clone, Debug)]
pub(super) struct BrokerQueueData {
    pub(super) broker_name: Arc<str>,
    pub(super) read_queue_nums: i32,
    pub(super) write_queue_nums: i32,
    pub(super) perm: i32,
    pub(super) topic_sys_flag: i32,
}

impl From<&BrokerQueueData> for QueueData {
    fn from(queue: &BrokerQueueData) -> Self {
        Self {
            broker_name: queue.broker_name.to_string(),
            perm: queue.perm,
            read_queue_nums: queue.read_queue_nums,
            topic_sys_flag: queue.topic_sys_flag,
            write_queue_nums: queue.write_queue_nums,
        }
    }
}

/// The queues of one topic on all brokers, sorted by broker name and without duplicates.
#[derive(Debug, Default)]
pub(super) struct TopicQueueDataByBroker(Vec<BrokerQueueData>);

impl TopicQueueDataByBroker {
    fn position(&self, broker_name: &str) -> Result<usize, usize> {
        self.0
            .binary_search_by(|queue| (*queue.broker_name).cmp(broker_name))
    }

    pub(super) fn contains(&self, broker_name: &str) -> bool {
        self.position(broker_name).is_ok()
    }

    pub(super) fn get_mut(&mut self, broker_name: &str) -> Option<&mut BrokerQueueData> {
        let index = self.position(broker_name).ok()?;
        self.0.get_mut(index)
    }

    pub(super) fn insert(&mut self, queue: BrokerQueueData) {
        match self.position(&queue.broker_name) {
            Ok(index) => self.0[index] = queue,
            Err(index) => {
                // A topic rarely gets another broker, so reserve no spare capacity.
                self.0.reserve_exact(1);
                self.0.insert(index, queue);
            }
        }
    }

    /// Keeps only the queues of the brokers for which `keep` is true.
    pub(super) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|queue| keep(&queue.broker_name));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &BrokerQueueData> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut BrokerQueueData> {
        self.0.iter_mut()
    }
}
