//! Sends each message group and each lite topic to the broker group that owns it. Clients choose a
//! broker by hashes that differ by language, or at random.
//!
//! The owner gets a remoting send with a queue id. It never chooses again, so nothing circles.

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
use crate::authorization::{AccessControlledRequest, AclResources, published};

/// A client sends to this topic.
struct PublishAuthorizationRequest<'a>(&'a str);

impl AccessControlledRequest for PublishAuthorizationRequest<'_> {
    fn code(&self) -> i32 {
        request_code::SEND_MESSAGE_V2
    }

    fn resources(&self) -> AclResources<'_> {
        smallvec::smallvec![published(self.0)]
    }
}

/// The name that decides about the queue of a message. A half message has none, because its client
/// ends the transaction at the broker to which it has sent it.
fn order_key(message: &Message) -> Option<&str> {
    let system = message.system_properties.as_ref()?;
    let keys = [&system.lite_topic, &system.message_group];
    let key = keys.into_iter().flatten().find(|key| !key.is_empty())?;
    (system.message_type != message_type::TRANSACTION).then_some(key.as_str())
}

/// The queue of a message in the group that owns it.
#[inline]
pub(super) fn queue_id(queues: Option<&OrderTopicQueueCounts>, message: &Message) -> Option<i32> {
    Some(queues?.owner(order_key(message)?)?.1)
}

impl GrpcGateway {
    /// The topic of these messages, if one of them may belong to another broker group.
    #[inline]
    pub(super) fn placed_topic(&self, messages: &[Message]) -> Option<Arc<Topic>> {
        let keyed = messages.iter().find(|one| order_key(one).is_some())?;
        let table = self.broker.metadata.topics.table();
        let topic = table.get(&keyed.topic.as_ref()?.name)?;
        topic
            .order_queue_layout
            .is_some()
            .then(|| Arc::clone(topic))
    }

    /// Returns an entry for each message.
    pub(super) async fn send_to_owners(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        topic: Arc<Topic>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let count = messages.len();
        let prepared = async {
            caller
                .principal
                .authorize(PublishAuthorizationRequest(topic.name()))?;
            self.after_first_round(topic).await
        };
        let topic = match prepared.await {
            Ok(topic) => topic,
            Err(status) => return Ok(vec![failed(status); count]),
        };
        let Some(queues) = topic.order_queues() else {
            let text = "not all broker groups have told their queues of this topic yet";
            return Ok(vec![
                failed(Status::new(code::HA_NOT_AVAILABLE, text));
                count
            ]);
        };
        let own = self.broker.node.name();
        let mut parts: BTreeMap<Option<&str>, (Vec<usize>, Vec<Message>)> = BTreeMap::new();
        for (at, message) in messages.into_iter().enumerate() {
            let owner = order_key(&message).map_or(Some(own), |key| Some(queues.owner(key)?.0));
            let (places, part) = parts.entry(owner).or_default();
            places.push(at);
            part.push(message);
        }
        let mut entries = vec![SendResultEntry::default(); count];
        for (owner, (places, part)) in parts {
            let sent = match owner {
                None => Err(Status::new(code::FORBIDDEN, "no queue can be written")),
                Some(owner) if owner == own => {
                    self.send_to_own_group(caller, session, Some(queues), part)
                        .await
                }
                Some(owner) => {
                    let sending = async {
                        let _memory = self.reserve_for_wait(&part)?;
                        let link = session
                            .other_master_connections
                            .get(&self.broker, topic.name(), owner)
                            .await?;
                        let all =
                            self.send_all_to_master(&link, session, caller, Some(queues), part);
                        Ok(all.await)
                    };
                    sending.await
                }
            };
            let sent = sent.unwrap_or_else(|status| vec![failed(status); places.len()]);
            for (at, entry) in places.into_iter().zip(sent) {
                entries[at] = entry;
            }
        }
        Ok(entries)
    }

    /// The topic as it is after the round for its first use.
    pub(super) async fn after_first_round(&self, topic: Arc<Topic>) -> Result<Arc<Topic>, Status> {
        let topics = &self.broker.metadata.topics;
        let rounds = &topics.order_layout_sync_tracker;
        if let Some(placement) = &topic.order_queue_layout {
            let first = *placement.first_sync_round.get_or_init(|| rounds.request());
            let round = match placement.queue_counts {
                Some(_) => first,
                None => rounds.request(),
            };
            rounds.wait(round).await;
        }
        topics
            .get(topic.name())
            .ok_or_else(|| topic_not_found(topic.name()))
    }
}
