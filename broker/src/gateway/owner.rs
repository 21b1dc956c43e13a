//! Routes each message group and each lite topic to the broker group that owns it. The broker
//! cannot leave this routing to the clients. Clients choose a broker at random, or by hash
//! functions that differ between programming languages.
//!
//! The owning broker group receives the message in a remoting send request with an explicit queue
//! id. The owner never routes the message again, so forwarding cannot loop.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_core::metadata::topic::Topic;
use grpc::code;
use grpc::message::{Message, SendResultEntry, Status, message_type};
use protocol::placement::OrderTopicQueueCounts;
use protocol::request_code;

use super::messages::failed;
use super::session::GrpcSession;
use super::{GrpcCaller, GrpcGateway, topic_not_found};
use crate::authorization::{AccessControlledRequest, AclResources, publish_resource};

/// A request for permission to send to the named topic.
struct PublishAclRequest<'a>(&'a str);

impl AccessControlledRequest for PublishAclRequest<'_> {
    fn code(&self) -> i32 {
        request_code::SEND_MESSAGE_V2
    }

    fn resources(&self) -> AclResources<'_> {
        smallvec::SmallVec::inline([publish_resource(self.0)])
    }
}

/// Returns the order key, which determines the queue of a message. The key is the message's lite
/// topic if it has one, and otherwise its message group.
///
/// A transactional message has no order key, so it is never routed to another broker group. The
/// reason is that the client ends the transaction at the broker to which it sent the message.
fn order_key(message: &Message) -> Option<&str> {
    let system = message.system_properties.as_ref()?;
    let keys = [&system.lite_topic, &system.message_group];
    let key = keys.into_iter().flatten().find(|key| !key.is_empty())?;
    (system.message_type != message_type::TRANSACTION).then_some(key.as_str())
}

/// Returns the id of the message's queue within the broker group that owns the message. Returns
/// `None` if the message is not routed by an order key, or if no queue is writable.
#[inline]
pub(super) fn queue_id(queues: Option<&OrderTopicQueueCounts>, message: &Message) -> Option<i32> {
    Some(queues?.owner(order_key(message)?)?.1)
}

impl GrpcGateway {
    /// Returns the topic of these messages if one of them may belong to another broker group, and
    /// `None` otherwise. A message may belong to another group if it has an order key and the topic
    /// has a queue layout for ordered messages.
    #[inline]
    pub(super) fn order_routed_topic(&self, messages: &[Message]) -> Option<Arc<Topic>> {
        let keyed_message = messages
            .iter()
            .find(|message| order_key(message).is_some())?;
        let table = self.broker.metadata.topics.table();
        let topic = table.get(&keyed_message.topic.as_ref()?.name)?;
        topic
            .order_queue_layout
            .is_some()
            .then(|| Arc::clone(topic))
    }

    /// Sends each message to its owner, which is the broker group that holds the queue for the
    /// message's order key. Returns one result entry for each message, in the order of the request.
    pub(super) async fn send_to_owners(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        topic: Arc<Topic>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let message_count = messages.len();

        // Authorize the send, and wait until the topic's queue counts have been fetched from all
        // broker groups. The owners are computed from these counts.
        let authorize_and_wait = async {
            caller
                .principal
                .authorize(PublishAclRequest(topic.name()))?;
            self.with_fetched_queue_counts(topic).await
        };
        let topic = match authorize_and_wait.await {
            Ok(topic) => topic,
            Err(status) => return Ok(vec![failed(status); message_count]),
        };

        let Some(queue_counts) = topic.order_queues() else {
            let text = "not all broker groups have told their queues of this topic yet";
            return Ok(vec![
                failed(Status::new(code::HA_NOT_AVAILABLE, text));
                message_count
            ]);
        };

        // Partition the messages by owner, and remember their indexes in the request. A message
        // without an order key stays in this broker's own group. The owner is `None` if no group
        // has a writable queue.
        let own_group = self.broker.node.name();
        let mut batches: BTreeMap<Option<&str>, (Vec<usize>, Vec<Message>)> = BTreeMap::new();
        for (index, message) in messages.into_iter().enumerate() {
            let owner = match order_key(&message) {
                Some(key) => queue_counts.owner(key).map(|(group, _)| group),
                None => Some(own_group),
            };
            let (indexes, batch) = batches.entry(owner).or_default();
            indexes.push(index);
            batch.push(message);
        }

        // Send one batch to each owner, and put the batch's results at the remembered indexes.
        let mut entries = vec![SendResultEntry::default(); message_count];
        for (owner, (indexes, batch)) in batches {
            let result = match owner {
                None => Err(Status::new(code::FORBIDDEN, "no queue can be written")),
                Some(owner) if owner == own_group => {
                    self.send_to_own_group(caller, session, Some(queue_counts), batch)
                        .await
                }
                Some(owner) => {
                    self.send_to_other_group(
                        caller,
                        session,
                        topic.name(),
                        owner,
                        queue_counts,
                        batch,
                    )
                    .await
                }
            };

            let batch_entries = result.unwrap_or_else(|status| vec![failed(status); indexes.len()]);
            for (index, entry) in indexes.into_iter().zip(batch_entries) {
                entries[index] = entry;
            }
        }
        Ok(entries)
    }

    /// Forwards messages to the master of the broker group `owner`.
    async fn send_to_other_group(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        topic: &str,
        owner: &str,
        queues: &OrderTopicQueueCounts,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let _memory = Self::reserve_for_wait(session, &messages)?;
        let link = session
            .other_master_connections
            .get(&self.broker, topic, owner)
            .await?;
        let sending = self.send_all_to_master(&link, session, caller, Some(queues), messages);
        Ok(sending.await)
    }

    /// Waits until the topic's queue counts have been fetched from the other broker groups, and
    /// returns the updated topic.
    ///
    /// [`crate::placement`] fetches the counts in rounds. The first call of this function for a
    /// topic requests a round, and all calls for that topic wait for this round. As long as the
    /// counts are still unknown, each later call requests another round.
    pub(super) async fn with_fetched_queue_counts(
        &self,
        topic: Arc<Topic>,
    ) -> Result<Arc<Topic>, Status> {
        let topics = &self.broker.metadata.topics;
        let rounds = &topics.order_layout_sync_tracker;
        if let Some(layout) = &topic.order_queue_layout {
            let first_round = *layout.first_sync_round.get_or_init(|| rounds.request());
            let round = match layout.queue_counts {
                Some(_) => first_round,
                None => rounds.request(),
            };
            rounds.wait(round).await;
        }
        topics
            .get(topic.name())
            .ok_or_else(|| topic_not_found(topic.name()))
    }
}
