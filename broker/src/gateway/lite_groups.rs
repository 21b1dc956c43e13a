//! Serves consumers of lite topics. Such a consumer may expect a single broker to stand for the
//! whole cluster, as a proxy does. Most clients send their subscriptions only to the endpoint that
//! they were given. Simple consumers receive messages only from the first broker of the route.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_core::metadata::topic::Topic;
use broker_core::pop::handle::ReceiptHandle;
use futures::future::join_all;
use grpc::message::{ReceiveMessageRequest, Status};
use grpc::{GrpcCallContext, code};
use prost::Message as _;
use protocol::constants::MASTER_ID;
use protocol::lite::{
    LiteSubscriptionAction, LiteSubscriptionChange, LiteSubscriptionCtlRequestBody,
};
use protocol::{RemotingCommand, request_code};
use tokio::time::{Instant, timeout};

use super::consumer::{no_message, poll_time};
use super::delivery::ReceiveMessageStream;
use super::session::GrpcSession;
use super::{GrpcCaller, GrpcGateway, topic_not_found};
use crate::forward::{FORWARD_TIMEOUT, ForwardPolicy, MasterLink, forwarded_request};
use crate::request_error::{RequestError, no_memory_for_poll};

/// How long to wait for an optional broker group to apply a subscription change. A group is
/// optional if the change succeeds even when that group fails to apply it. A group that misses the
/// change catches up within 30 s, when the client next sends its complete set of subscriptions.
const OPTIONAL_WAIT: Duration = Duration::from_secs(1);
/// How long a simple consumer's receive call pauses after it has found no message in any broker
/// group. The call cannot long-poll all groups at once, because every group would then lease
/// messages to the consumer.
const RECEIVE_PAUSE: Duration = Duration::from_millis(100);
/// The first version of the Java client that is known to send its lite topic subscriptions to every
/// broker.
const JAVA_SUBSCRIBES_EVERYWHERE: [u32; 3] = [5, 2, 2];

fn subscribes_everywhere(call: &GrpcCallContext) -> bool {
    let version = call
        .version()
        .split('.')
        .map_while(|n| n.parse::<u32>().ok());
    call.language() == "JAVA" && version.ge(JAVA_SUBSCRIBES_EVERYWHERE)
}

impl GrpcGateway {
    /// Returns the names of the other broker groups that host `topic` and currently have a master.
    async fn other_groups(&self, topic: &str) -> BTreeSet<String> {
        let route = self.broker.routes.topic_route(topic).await;
        let groups = route.iter().flat_map(|route| &route.broker_datas);
        groups
            .filter(|group| group.broker_addrs.contains_key(&MASTER_ID))
            .map(|group| group.broker_name.clone())
            .filter(|name| name != self.broker.node.name())
            .collect()
    }

    /// Applies an authorized change of a client's lite topic subscriptions in all broker groups.
    ///
    /// Each lite topic has an *owner*, the group that receives its new messages. The other groups
    /// need the change too, because a former owner may still have unread messages.
    ///
    /// The change is applied in three steps:
    /// 1. In the *required* groups. If one of them rejects the change, this call fails.
    /// 2. In this broker's group.
    /// 3. In all remaining groups, which are *optional*: their failures are ignored.
    ///
    /// For a new subscription, the owner is required. A subscription can evict another client from
    /// the lite topic. Asking the owner first ensures that no other group evicts a client for a
    /// subscription that the owner then rejects.
    pub(super) async fn change_lite_subscriptions_everywhere(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        change: LiteSubscriptionChange,
    ) -> Result<(), Status> {
        let parent = self.broker.metadata.topics.get(&change.topic);
        let has_parent_topic = parent.is_some();

        // Some clients send the change to every broker themselves. For such a client, apply the
        // change only in this broker group, and do not forward it to the others.
        if has_parent_topic && subscribes_everywhere(&caller.call) {
            return self
                .change_lite_subscriptions(caller, session, change)
                .await;
        }

        // Find the other groups that must accept the change.
        let required_groups: BTreeSet<String> = match parent {
            // This group does not have the parent topic, which can happen because the client's
            // endpoint may lead to any broker. All groups that have the topic are required.
            None => self.other_groups(&change.topic).await,
            Some(parent) if change.action == LiteSubscriptionAction::PartialAdd => {
                self.other_owners(parent, &change.lite_topic_set).await?
            }
            Some(_) => BTreeSet::new(),
        };
        if !has_parent_topic && required_groups.is_empty() {
            return Err(topic_not_found(&change.topic));
        }

        // Build the request for the other groups. `apply_in` sends it to the master of one group.
        let topic = &change.topic.clone();
        let principal = &self.signer(caller);
        let body = LiteSubscriptionCtlRequestBody {
            subscription_set: vec![change.clone()],
        };
        let request = &forwarded_request(
            &RemotingCommand::request(request_code::LITE_SUBSCRIPTION_CTL).json_body(&body),
        );

        let user_memory = caller.principal.user_memory(&self.broker);
        let links = &self.master_connections.of_user(user_memory);
        let apply_in = |group: String| async move {
            let link = links.get(&self.broker, topic, &group).await?;
            self.ask_master(&link, principal, request.clone())
                .await
                .map(drop)
        };

        // Steps 1 and 2: the required groups, and then this broker's group if it has the parent
        // topic.
        for outcome in join_all(required_groups.iter().cloned().map(apply_in)).await {
            outcome?;
        }
        if has_parent_topic {
            self.change_lite_subscriptions(caller, session, change)
                .await?;
        }

        // Step 3: the optional groups.
        let try_apply_in = |group: String| async move {
            let outcome = timeout(OPTIONAL_WAIT, apply_in(group.clone())).await;
            if let Ok(Err(RequestError { remark, .. })) = outcome {
                tracing::debug!(group, remark, "a group has not changed subscriptions");
            }
        };
        let optional_groups = &self.other_groups(topic).await - &required_groups;
        join_all(optional_groups.into_iter().map(try_apply_in)).await;
        Ok(())
    }

    /// Returns the other broker groups that own any of `lite_topics`, which are lite topics of
    /// `parent`.
    async fn other_owners(
        &self,
        parent: Arc<Topic>,
        lite_topics: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, Status> {
        // The owners are known once the queue counts of all groups have been fetched.
        let parent = self.with_fetched_queue_counts(parent).await?;
        let owners = lite_topics.iter().filter_map(|lite_topic| {
            let (owner, _queue_id) = parent.order_queues()?.owner(lite_topic)?;
            Some(owner.to_owned())
        });
        Ok(owners
            .filter(|owner| owner != self.broker.node.name())
            .collect())
    }

    /// Serves a receive call of any consumer. For a simple consumer of lite topics, this method
    /// asks all broker groups in turn.
    pub(super) async fn receive(
        &self,
        caller: &GrpcCaller,
        mut request: ReceiveMessageRequest,
    ) -> Result<ReceiveMessageStream, Status> {
        // Free the fields that are not needed, because the request may be kept for a long poll.
        if let Some(queue) = &mut request.message_queue {
            queue.broker = None;
            queue.accept_message_types = Vec::new();
        }

        // Count the waiting request in the memory budget. Reserve twice its size, because a request
        // that goes to another broker is copied once.
        let bytes = 2 * request.encoded_len() + caller.call.excess_bytes();
        let memory = caller
            .principal
            .memory(&self.broker)
            .reserve_for_poll(bytes);
        let _memory = memory.ok_or_else(no_memory_for_poll)?;

        let lite_simple_session = caller.session.as_ref().filter(|session| {
            !request.auto_renew && session.is_lite_consumer() && session.is_simple_consumer()
        });
        match lite_simple_session {
            Some(session) => Box::pin(self.receive_in_turn(caller, session, request)).await,
            None => self.receive_at(caller, request, None).await,
        }
    }

    /// Receives the messages of lite topics, which may be spread over several broker groups. Asks
    /// this broker's group and the other groups, one after the other. Repeats that until a group
    /// has messages or the call's long-polling time is over.
    async fn receive_in_turn(
        &self,
        caller: &GrpcCaller,
        session: &GrpcSession,
        mut request: ReceiveMessageRequest,
    ) -> Result<ReceiveMessageStream, Status> {
        let requested_ms = request
            .long_polling_timeout
            .as_ref()
            .map(|time| time.millis());
        let deadline = Instant::now() + poll_time(requested_ms, caller.call.timeout());

        let queue = request.message_queue.as_ref();
        let topic = self.user_topic(queue.and_then(|queue| queue.topic.clone()))?;
        let other_groups = self.other_groups(&topic).await;
        if other_groups.is_empty() {
            return self.receive_at(caller, request, None).await;
        }

        // In `groups`, `None` stands for this broker's group. Each call of a session starts with a
        // different group than the previous call, so that a busy group cannot starve the others.
        let mut groups: Vec<Option<&str>> = vec![None];
        groups.extend(other_groups.iter().map(|name| Some(name.as_str())));
        let first_index = session
            .receive_round_robin_counter
            .fetch_add(1, Ordering::Relaxed)
            % groups.len();
        groups.rotate_left(first_index);

        // Ask each group without waiting. The loop itself does the long polling.
        request.long_polling_timeout = Some(Duration::ZERO.into());
        loop {
            for &group in &groups {
                let receiving = self.receive_at(caller, request.clone(), group);
                let received = match group {
                    None => receiving.await,
                    Some(_) => timeout(FORWARD_TIMEOUT, receiving)
                        .await
                        .unwrap_or_else(|_| Err(no_message())),
                };

                // If the group just asked has no messages or is unavailable, try the next group.
                // Any other result ends the call.
                let should_try_next = received.as_ref().is_err_and(|status| {
                    matches!(
                        status.code,
                        code::MESSAGE_NOT_FOUND | code::HA_NOT_AVAILABLE
                    )
                });
                if !should_try_next {
                    return received;
                }
            }

            if Instant::now() + RECEIVE_PAUSE >= deadline || !session.is_open() {
                return Err(no_message());
            }
            tokio::time::sleep(RECEIVE_PAUSE).await;
        }
    }

    /// Returns the link to the master that issued the receipt handle `handle`, and therefore holds
    /// the message's lease. Returns `None` if that master is this broker.
    pub(super) async fn link_to_lease_owner(
        &self,
        session: &Arc<GrpcSession>,
        topic: &str,
        handle: &ReceiptHandle,
    ) -> Result<Option<Arc<MasterLink>>, RequestError> {
        let group = &*handle.broker_name;
        if group == self.broker.node.name() {
            self.master_link(session, ForwardPolicy::AlsoWithFixedRoles)
                .await
        } else {
            let link = Box::pin(
                session
                    .other_master_connections
                    .get(&self.broker, topic, group),
            );
            link.await.map(Some)
        }
    }
}
