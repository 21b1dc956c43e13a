//! Serves the calls of a gRPC client while this broker is not the master. Each call is forwarded to
//! the master as a remoting request. The rules for forwarding are in [`crate::forward`].

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_core::client::GrpcClientSession as _;
use grpc::code;
use grpc::message::{Message, SendResultEntry, Status, message_type};
use memory::MemoryBudget;
use protocol::header::{NotifyUnsubscribeLiteRequestHeader, SendMessageRequestHeader};
use protocol::message::MessageId;
use protocol::placement::OrderTopicQueueCounts;
use protocol::{RemotingCommand, request_code};

use super::messages::TransactionId;
use super::producer::check_message;
use super::session::GrpcSession;
use super::{GrpcGateway, owner, topic_of};
use crate::authorization::Principal;
use crate::forward::{
    ForwardDecision, ForwardPolicy, ForwardedRequestOrigin, MasterLink, MasterRequestHandler,
    is_serving_master,
};
use crate::request_error::RequestError;

impl ForwardedRequestOrigin for Arc<GrpcSession> {
    fn id(&self) -> u64 {
        GrpcSession::id(self)
    }

    fn memory(&self) -> &MemoryBudget {
        GrpcSession::memory(self)
    }

    fn request_handler(&self) -> MasterRequestHandler {
        let session = Arc::downgrade(self);
        Box::new(move |_, request| {
            let Some(session) = session.upgrade() else {
                return;
            };
            if request.code == request_code::CHECK_TRANSACTION_STATE {
                session.check_transaction(&request.body);
            } else if request.code == request_code::NOTIFY_UNSUBSCRIBE_LITE
                && let Ok(header) = request.header::<NotifyUnsubscribeLiteRequestHeader>()
            {
                session.notify_unsubscribe_lite(header.lite_topic);
            }
        })
    }
}

impl GrpcGateway {
    /// Returns the link over which a call must be forwarded to the master, or `None` if this broker
    /// has to serve the call. Waits while the group has no master.
    #[inline]
    pub(super) async fn master_link(
        &self,
        session: &Arc<GrpcSession>,
        policy: ForwardPolicy,
    ) -> Result<Option<Arc<MasterLink>>, RequestError> {
        if is_serving_master(&self.broker)
            && !session.has_forwarded_to_master.load(Ordering::Relaxed)
        {
            return Ok(None);
        }
        Box::pin(self.wait_for_master(session, policy)).await
    }

    async fn wait_for_master(
        &self,
        session: &Arc<GrpcSession>,
        policy: ForwardPolicy,
    ) -> Result<Option<Arc<MasterLink>>, RequestError> {
        loop {
            let decision = {
                let mut forwarder = session.forwarder.lock();
                let decision = forwarder.decide(&self.broker, session, policy, None);
                let has_link = !forwarder.serves_everything_locally(&self.broker);
                session
                    .has_forwarded_to_master
                    .store(has_link, Ordering::Relaxed);
                decision
            };

            match decision {
                ForwardDecision::Local => return Ok(None),
                ForwardDecision::Hold(delay) => tokio::time::sleep(delay).await,
                ForwardDecision::Forward(link) => return Ok(Some(link)),
                ForwardDecision::Refuse(refused) => return Err(refused),
            }
        }
    }

    /// Forwards a request over `link`, and turns an unsuccessful response into an error.
    pub(super) async fn ask_master(
        &self,
        link: &Arc<MasterLink>,
        principal: &Principal,
        request: RemotingCommand,
    ) -> Result<RemotingCommand, RequestError> {
        RequestError::check(link.send(&self.broker, principal, request).await?)
    }

    /// Validates a message and forwards it to the master. The forwarding starts in this function,
    /// not in the returned future, so that the messages of one gRPC call keep their order. The
    /// future only waits for the master's result.
    ///
    /// `queue_counts` is set only for an ordered topic that is spread over several broker groups,
    /// and holds the number of queues in each group. If the message has an order key, that key and
    /// these counts determine the message's queue.
    pub(super) fn send_to_master(
        &self,
        link: &Arc<MasterLink>,
        session: &Arc<GrpcSession>,
        principal: &Principal,
        queue_counts: Option<&OrderTopicQueueCounts>,
        mut message: Message,
    ) -> Result<impl Future<Output = Result<SendResultEntry, Status>> + Send + use<>, Status> {
        let broker = &self.broker;
        let mut properties = Vec::new();
        let topic_name = topic_of(message.topic.take())?;
        let topic = broker.metadata.topics.get(&topic_name);
        let topic = topic.ok_or_else(|| super::topic_not_found(&topic_name))?;

        let config = broker.node.config();
        let order_queue_id = owner::queue_id(queue_counts, &message);
        let checked = check_message(broker, &config, &topic, message, &mut properties)?;

        // When the client first sends to this topic, register the client as a producer of the
        // topic, so that it can get transaction checks.
        if session.add_publication(principal, &topic_name) {
            session.register(principal)?;
        }

        let header = SendMessageRequestHeader {
            producer_group: topic_name.clone(),
            topic: topic_name,
            queue_id: order_queue_id.unwrap_or_else(|| checked.queue_id(&topic)),
            sys_flag: checked.sys_flag(),
            born_timestamp: checked.born_timestamp,
            properties: Some(String::from_utf8_lossy(&properties).into_owned()),
            ..SendMessageRequestHeader::default()
        };
        let request = RemotingCommand::request(request_code::SEND_MESSAGE)
            .for_physical_queue()
            .with_header(&header)
            .with_body(checked.body);

        let response = link.send(broker, principal, request);
        let message_id = checked.message_id;
        let is_half = checked.message_type == message_type::TRANSACTION;
        Ok(async move {
            let response = RequestError::check(response.await?)?;
            send_result_entry(&response, message_id, is_half)
        })
    }
}

/// Converts the master's successful response to a send into the result for a gRPC client.
#[inline]
fn send_result_entry(
    response: &RemotingCommand,
    message_id: String,
    is_half_message: bool,
) -> Result<SendResultEntry, Status> {
    let queue_offset = response
        .ext("queueOffset")
        .and_then(|text| text.parse().ok());
    let offset_id = response.ext("msgId").and_then(MessageId::parse);
    let (Some(offset_id), Some(queue_offset)) = (offset_id, queue_offset) else {
        let text = "the response of the master cannot be read";
        return Err(Status::new(code::INTERNAL_SERVER_ERROR, text));
    };

    let transaction = is_half_message.then(|| TransactionId {
        phy_offset: offset_id.phy_offset,
        queue_offset,
        message_id: message_id.as_str().into(),
    });
    Ok(SendResultEntry {
        status: Some(Status::ok()),
        transaction_id: transaction.map_or_else(String::new, |id| id.to_string()),
        message_id,
        offset: queue_offset,
        recall_handle: response.ext("recallHandle").unwrap_or_default().to_owned(),
    })
}
