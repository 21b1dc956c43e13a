//! Consumers of lite topics that take one broker for the whole cluster, as they can with a proxy.
//! Most clients send their subscriptions only to the endpoint that they were given, and simple
//! consumers receive only from the first broker of the route.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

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
use crate::forward::{
    FORWARD_TIMEOUT, ForwardToMasterPolicy, MasterForwardingConnection, forwarded_request,
};
use crate::request_error::{RequestError, no_memory_for_poll};

/// How long a change of subscriptions waits for a group that need not confirm it. One that misses
/// it gets the client's next complete set, within 30 s.
const OPTIONAL_WAIT: Duration = Duration::from_secs(1);
/// Pause of a simple consumer's receive after no group had a message. It cannot wait at all groups
/// at once, because each would lease messages to it.
const RECEIVE_PAUSE: Duration = Duration::from_millis(100);
/// The first version of Java's client that is known to subscribe at every broker.
const JAVA_SUBSCRIBES_EVERYWHERE: [u32; 3] = [5, 2, 2];

fn subscribes_everywhere(call: &GrpcCallContext) -> bool {
    let version = call
        .version()
        .split('.')
        .map_while(|n| n.parse::<u32>().ok());
    call.language() == "JAVA" && version.ge(JAVA_SUBSCRIBES_EVERYWHERE)
}

impl GrpcGateway {
    /// The other broker groups that have this topic and a master.
    async fn other_groups(&self, topic: &str) -> BTreeSet<String> {
        let route = self.broker.routes.topic_route(topic).await;
        let groups = route.iter().flat_map(|route| &route.broker_datas);
        groups
            .filter(|group| group.broker_addrs.contains_key(&MASTER_ID))
            .map(|group| group.broker_name.clone())
            .filter(|name| name != self.broker.node.name())
            .collect()
    }

    /// Carries out an authorized change in all groups, because a lite topic can have unread
    /// messages at a former owner. A new subscription fails unless its owner has it. The owner
    /// comes first, so that a subscription that fails evicts nobody in the other groups.
    pub(super) async fn change_lite_subscriptions_everywhere(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        change: LiteSubscriptionChange,
    ) -> Result<(), Status> {
        let parent = self.broker.metadata.topics.get(&change.topic);
        let has_parent = parent.is_some();
        if has_parent && subscribes_everywhere(&caller.call) {
            return self
                .change_lite_subscriptions(caller, session, change)
                .await;
        }
        let required: BTreeSet<String> = match parent {
            // The client's endpoint can lead to any broker.
            None => self.other_groups(&change.topic).await,
            Some(parent) if change.action == LiteSubscriptionAction::PartialAdd => {
                let parent = self.after_first_round(parent).await?;
                let names = change.lite_topic_set.iter();
                names
                    .filter_map(|name| Some(parent.order_queues()?.owner(name)?.0.to_owned()))
                    .filter(|owner| owner != self.broker.node.name())
                    .collect()
            }
            Some(_) => BTreeSet::new(),
        };
        if !has_parent && required.is_empty() {
            return Err(topic_not_found(&change.topic));
        }
        let topic = change.topic.clone();
        let principal = self.signer(caller);
        let body = LiteSubscriptionCtlRequestBody {
            subscription_set: vec![change.clone()],
        };
        let request = RemotingCommand::request(request_code::LITE_SUBSCRIPTION_CTL);
        let request = forwarded_request(&request.json_body(&body));
        let topic = &topic;
        let principal = &principal;
        let request = &request;
        let ask = |group: String| async move {
            let link = self
                .master_connections
                .get(&self.broker, topic, &group)
                .await?;
            let asking = self.ask_master(&link, principal, request.clone());
            asking.await.map(drop)
        };
        for outcome in join_all(required.iter().cloned().map(ask)).await {
            outcome?;
        }
        if has_parent {
            self.change_lite_subscriptions(caller, session, change)
                .await?;
        }
        let tell = |group: String| async move {
            let outcome = timeout(OPTIONAL_WAIT, ask(group.clone())).await;
            if let Ok(Err(RequestError { remark, .. })) = outcome {
                tracing::debug!(group, remark, "a group has not changed subscriptions");
            }
        };
        let optional = &self.other_groups(topic).await - &required;
        join_all(optional.into_iter().map(tell)).await;
        Ok(())
    }

    /// Receives for any consumer. A simple one of lite topics asks all groups in turn.
    pub(super) async fn receive(
        &self,
        caller: &GrpcCaller,
        mut request: ReceiveMessageRequest,
    ) -> Result<ReceiveMessageStream, Status> {
        if let Some(queue) = &mut request.message_queue {
            (queue.broker, queue.accept_message_types) = (None, Vec::new());
        }
        // A request that goes to another broker is copied once.
        let bytes = 2 * request.encoded_len() + caller.call.excess_bytes();
        let memory = self.broker.node.memory.reserve_for_poll(bytes);
        let _memory = memory.ok_or_else(no_memory_for_poll)?;
        let session = caller.session.as_ref().filter(|_| !request.auto_renew);
        match session.filter(|s| s.is_lite_consumer() && s.is_simple_consumer()) {
            Some(session) => Box::pin(self.receive_in_turn(caller, session, request)).await,
            None => self.receive_at(caller, request, None).await,
        }
    }

    async fn receive_in_turn(
        &self,
        caller: &GrpcCaller,
        session: &GrpcSession,
        mut request: ReceiveMessageRequest,
    ) -> Result<ReceiveMessageStream, Status> {
        let asked = request
            .long_polling_timeout
            .as_ref()
            .map(|time| time.millis());
        let until = Instant::now() + poll_time(asked, caller.call.timeout());
        let queue = request.message_queue.as_ref();
        let topic = self.user_topic(queue.and_then(|queue| queue.topic.clone()))?;
        let others = self.other_groups(&topic).await;
        if others.is_empty() {
            return self.receive_at(caller, request, None).await;
        }
        let mut groups: Vec<Option<&str>> = vec![None];
        groups.extend(others.iter().map(|name| Some(name.as_str())));
        let first = session
            .receive_round_robin_counter
            .fetch_add(1, Ordering::Relaxed)
            % groups.len();
        groups.rotate_left(first);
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
                // A group that is away does not hold up the others.
                let goes_on = [code::MESSAGE_NOT_FOUND, code::HA_NOT_AVAILABLE];
                if !received.as_ref().is_err_and(|e| goes_on.contains(&e.code)) {
                    return received;
                }
            }
            if Instant::now() + RECEIVE_PAUSE >= until || !session.is_open() {
                return Err(no_message());
            }
            tokio::time::sleep(RECEIVE_PAUSE).await;
        }
    }

    /// The link to the master that has leased this message, or `None` if this broker has.
    pub(super) async fn lease_link(
        &self,
        session: &Arc<GrpcSession>,
        topic: &str,
        handle: &ReceiptHandle,
    ) -> Result<Option<Arc<MasterForwardingConnection>>, RequestError> {
        let group = &*handle.broker_name;
        if group == self.broker.node.name() {
            self.master_link(session, ForwardToMasterPolicy::AlsoWithFixedRoles)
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
