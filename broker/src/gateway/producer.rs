//! The gRPC calls of producers: sending messages, ending a transaction and recalling a message.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::Topic;
use broker_core::node::role::ReplicaRole;
use broker_core::quota::MAX_DELAY;
use config::broker::BrokerConfig;
use grpc::code;
use grpc::message::*;
use memory::{MemoryReservation, SMALL_BYTES};
use prost::Message as _;
use protocol::header::{
    EndTransactionRequestHeader, RecallMessageRequestHeader, RecallMessageResponseHeader,
};
use protocol::lite;
use protocol::message::{property, sys_flag};
use protocol::placement::OrderTopicQueueCounts;
use protocol::send::SendHeader;
use protocol::{EscapedHeaderText, RemotingCommand, request_code, response_code};
use smallvec::SmallVec;
use store::AppendResult;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::messages::{self, TransactionId, ValidatedGrpcMessage, failed};
use super::session::GrpcSession;
use super::{GrpcCaller, GrpcGateway, owner, system_topic, topic_not_found, topic_of};
use crate::append::group_commit::DurabilityRequirement;
use crate::append::half_message::TransactionDecision;
use crate::authorization::Principal;
use crate::blocking::run_uncancellable;
use crate::cold_queues;
use crate::forward::{ForwardPolicy, MasterLink, is_serving_master};
use crate::request_error::{RequestError, busy};
use crate::send::backlog_shares::{MAX_PACING_WAIT, PACING_PAUSE, must_wait_for_replication};
use crate::send::light_queue_limit::LightQueueCounter;
use crate::send::put::{
    MAX_BATCH_KEYS, MessageAppender, ProducerHandle, ProducerSendRequest, PutMessageBuffers,
    wait_for_new_topic,
};
use crate::send::quotas::{
    MAX_THROTTLED_BYTES, SendNotAppendedReason, SendThrottleMode, refuse_waiting_send,
};
use crate::send::recall::{RecallRequest, recall};
use crate::transaction::end_transaction::{EndTransactionRequest, end_from_disk, end_in_memory};

/// How long the rejection of a send is held back while the master hands over its role. Clients
/// retry a rejected send immediately, and only twice. Without the delay, they would run out of
/// attempts before there is a new master.
const HANDOVER_WAIT: Duration = Duration::from_millis(500);

thread_local! {
    /// Buffers that are reused between messages: the buffers for appending a message, and a buffer
    /// for its encoded properties.
    static BUFFERS: RefCell<(PutMessageBuffers, Vec<u8>)> = RefCell::default();
}

/// A message that was appended but is not durable yet. Its entry in the response must wait until
/// the message is durable.
struct PendingSend {
    response_entry_index: usize,
    durability: DurabilityRequirement,
    /// The response code of the send. It is `SUCCESS`, or an error code for a send that fails
    /// although its message is stored. That happens, for example, if no slave has the message.
    response_code: i32,
    bytes: usize,
    /// The message's topic, if the name servers may not know that topic yet.
    unregistered_topic: Option<Arc<Topic>>,
}

impl PendingSend {
    /// Waits until the message is durable. Fails if the wait fails, or if `response_code` reports a
    /// problem, such as an unavailable slave.
    async fn wait_until_durable(
        mut self,
        broker: &Arc<BrokerState>,
        received_at: Instant,
    ) -> Result<(), RequestError> {
        // The name servers may not know the topic yet, for example because this send has created
        // it. The topic's record in the log must then become durable too, so extend the wait to the
        // end of that record.
        if let Some(topic) = &self.unregistered_topic {
            match Box::pin(wait_for_new_topic(broker, topic)).await {
                Some(topic_record_end) => {
                    self.durability.end_phy_offset =
                        self.durability.end_phy_offset.max(topic_record_end)
                }
                // The topic could not be logged, so a crash could lose it.
                None => self.response_code = response_code::FLUSH_DISK_TIMEOUT,
            }
        }

        self.durability
            .wait(broker, self.bytes, received_at)
            .await?;
        if self.response_code != response_code::SUCCESS {
            let no_remark = "";
            return Err(RequestError::new(self.response_code, no_remark));
        }
        Ok(())
    }
}

/// The outcome of appending the messages of one call.
struct AppendedBatch {
    /// One response entry for each message.
    entries: Vec<SendResultEntry>,
    /// The messages that were appended.
    pending: SmallVec<PendingSend, 1>,
    /// Whether a message was rejected because the master is handing over its role.
    is_handing_over: bool,
}

impl AppendedBatch {
    #[inline]
    fn with_capacity(message_count: usize) -> Self {
        Self {
            entries: Vec::with_capacity(message_count),
            pending: SmallVec::new(),
            is_handing_over: false,
        }
    }
}

type GrpcSendError = SendNotAppendedReason<Status>;

impl From<Status> for GrpcSendError {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

impl From<GrpcSendError> for Status {
    fn from(error: GrpcSendError) -> Self {
        match error {
            GrpcSendError::Refused(status) => status,
            GrpcSendError::Deferred(_) => busy().into(),
        }
    }
}

/// The state of a call that may have to wait for a quota.
struct GrpcSendThrottle {
    /// The guard of [`GrpcSession::throttle_queue`]. While the guard is held, the client's later
    /// sends to the same topic wait. The guard is released when this send has been appended or
    /// forwarded.
    queue_guard: Option<OwnedMutexGuard<()>>,
    deadline: Instant,
    /// Whether the quota has already been charged for this call.
    is_charged: bool,
}

impl GrpcSendThrottle {
    /// Lets the client's next send to the same topic proceed.
    #[inline]
    fn unblock_next_send(&mut self) {
        drop(self.queue_guard.take());
    }

    /// Returns the throttle mode to use when appending the first message of the call.
    fn mode(&self) -> SendThrottleMode {
        if self.is_charged {
            return SendThrottleMode::Resumed;
        }
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        let waited_ms = MAX_DELAY.saturating_sub(remaining).as_millis() as u16;
        SendThrottleMode::Deferred { waited_ms }
    }
}

/// A guard that counts the bytes of a call towards a limit of the client's session. The bytes stop
/// counting when the guard is dropped.
struct InFlightBytesGuard<'a> {
    total: &'a AtomicUsize,
    bytes: usize,
}

impl<'a> InFlightBytesGuard<'a> {
    fn count(total: &'a AtomicUsize, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self { total, bytes }
    }
}

impl Drop for InFlightBytesGuard<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl GrpcGateway {
    /// Stores the messages of a request, and returns one result entry for each message. Each
    /// message is stored either in this broker group, or in the other group that owns the message's
    /// queue.
    pub(super) async fn send(
        &self,
        caller: &GrpcCaller,
        request: SendMessageRequest,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let session = &self.session(caller)?;
        let messages = request.messages;
        if messages.len() != 1 {
            check_batch(&messages)?;
            check_light_queue_count(&messages)?;
            check_key_count(&messages)?;
            let max_body_bytes = max_body_bytes(&self.broker.node.config());
            messages::check_compressed_total(&messages, max_body_bytes)?;
        }
        match self.order_routed_topic(&messages) {
            None => {
                self.send_to_own_group(caller, session, None, messages)
                    .await
            }
            Some(topic) => Box::pin(self.send_to_owners(caller, session, topic, messages)).await,
        }
    }

    /// Stores messages in this broker's group, subject to quotas. If the messages are routed by
    /// their order keys, `queues` has the topic's queue counts on all broker groups.
    pub(super) async fn send_to_own_group(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let topic = messages.first().and_then(|first| first.topic.as_ref());
        let throttle_queue =
            topic.and_then(|topic| session.throttle_queue(&caller.principal, &topic.name));
        if let Some(throttle_queue) = throttle_queue {
            return Box::pin(self.send_throttled(
                &throttle_queue,
                caller,
                session,
                queues,
                messages,
            ))
            .await;
        }
        let stored = self
            .append_or_forward(caller, session, queues, messages, None)
            .await;
        stored.map_err(Status::from)
    }

    /// Like [`Self::append_or_forward`], but first waits until the send quota admits the messages.
    /// A call that is cancelled while it waits stores nothing.
    ///
    /// `throttle_queue` is the lock that keeps the client's sends to this topic in order.
    async fn send_throttled(
        &self,
        throttle_queue: &Arc<tokio::sync::Mutex<()>>,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        order_queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        // Wait for at most two thirds of the client's timeout, so that the client does not cancel
        // the call. The call is charged to the quota before it waits, so a cancellation would waste
        // that charge.
        let max_wait = caller.call.timeout().map(|timeout| timeout / 3 * 2);
        let deadline = Instant::now() + max_wait.unwrap_or(MAX_DELAY).min(MAX_DELAY);
        let refuse = || {
            let topic = messages.first().and_then(|first| first.topic.as_ref());
            let topic_name = topic.map_or("", |topic| &*topic.name);
            refuse_waiting_send(&self.broker, Some(&caller.principal), topic_name)
        };
        let reserve_memory = || Self::reserve_for_throttling(session, &messages).ok_or_else(refuse);

        // Wait for the client's earlier sends to the topic. Memory for the messages is reserved
        // only if the call has to wait.
        let mut waiting_memory = None;
        let queue_guard = if let Ok(queue_guard) = Arc::clone(throttle_queue).try_lock_owned() {
            queue_guard
        } else {
            waiting_memory = Some(reserve_memory()?);
            let queue_guard =
                tokio::time::timeout_at(deadline, Arc::clone(throttle_queue).lock_owned()).await;
            queue_guard.map_err(|_| refuse())?
        };

        let mut throttle = GrpcSendThrottle {
            queue_guard: Some(queue_guard),
            deadline,
            is_charged: false,
        };

        // `Deferred` means that the quota was charged but nothing was appended. Sleep for the
        // delay, and then try again, without charging the quota a second time.
        loop {
            let result = self.append_or_forward(
                caller,
                session,
                order_queues,
                messages.clone(),
                Some(&mut throttle),
            );
            let delay = match result.await {
                Err(GrpcSendError::Deferred(delay)) => delay,
                result => return result.map_err(Status::from),
            };

            if waiting_memory.is_none() {
                waiting_memory = Some(reserve_memory()?);
            }
            throttle.is_charged = true;
            tokio::time::sleep(delay).await;
        }
    }

    /// Reserves memory for messages that wait for a quota. Returns `None` if there is no room.
    ///
    /// A throttled client must not slow down other clients. So this uses only spare memory, and at
    /// most [`MAX_THROTTLED_BYTES`] for each client. A client's first waiting call may exceed that
    /// limit.
    fn reserve_for_throttling<'a>(
        session: &'a GrpcSession,
        messages: &[Message],
    ) -> Option<(InFlightBytesGuard<'a>, MemoryReservation)> {
        let encoded_bytes = encoded_len(messages);
        let bytes = size_of_val(messages) + encoded_bytes;
        let earlier_bytes = session.throttled_bytes.load(Ordering::Relaxed);
        if earlier_bytes > 0 && earlier_bytes + bytes > MAX_THROTTLED_BYTES {
            return None;
        }

        let requests = &session.memory().requests;
        let memory = requests.try_reserve_spare(uncounted_bytes(messages, encoded_bytes))?;
        let bytes_guard = InFlightBytesGuard::count(&session.throttled_bytes, bytes);
        Some((bytes_guard, memory))
    }

    /// Appends the messages, or forwards them to this group's master, and waits until they are
    /// durable. Returns one response entry for each message.
    ///
    /// An *ordered* message is one with an order key. It belongs to one broker group, and that
    /// group is chosen from the topic's queue counts in all groups. `order_queues` has the counts
    /// by which the messages were routed to this group. It is `None` if the messages were not
    /// routed that way.
    ///
    /// `throttle` is set if the call may have to wait for a quota.
    async fn append_or_forward(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        order_queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
        throttle: Option<&mut GrpcSendThrottle>,
    ) -> Result<Vec<SendResultEntry>, GrpcSendError> {
        let broker = &self.broker;
        let received_at = Instant::now();

        // A broker that is not the master may have to wait until there is one. It reserves memory
        // for the messages that it holds during the wait.
        let may_wait_for_master = !is_serving_master(broker);
        let _memory = may_wait_for_master
            .then(|| Self::reserve_for_wait(session, &messages))
            .transpose()?;

        // Wait for a master if necessary. `link` is `None` if this broker is the master.
        let link = self.master_link(session, ForwardPolicy::Always).await?;

        // A master may have to wait too, before its store can take the messages.
        let must_wait_for_store =
            link.is_none() && self.must_wait_for_store(&caller.principal, session, &messages);
        if must_wait_for_store {
            Box::pin(self.wait_for_store(&caller.principal, session, &messages)).await?;
        }

        // While the call waited, this broker may have learned new queue counts, so ordered messages
        // may now belong to another group. In that case fail the call, so that the client's retry
        // is routed again.
        let may_wait_locally = throttle.is_some() || must_wait_for_store;
        let may_have_waited = may_wait_for_master || may_wait_locally;
        if may_have_waited && let Some(topic) = self.order_routed_topic(&messages) {
            let was_routed_without_counts = order_queues.is_none();
            let is_routing_stale = was_routed_without_counts
                || (may_wait_locally && topic.order_queues() != order_queues);
            if is_routing_stale {
                let text = "this broker has only just learned which groups have this topic";
                return Err(Status::new(code::HA_NOT_AVAILABLE, text).into());
            }
        }

        if let Some(link) = link {
            // A forwarded call waits for no quota on this broker, so the client's next send may
            // proceed.
            if let Some(throttle) = throttle {
                throttle.unblock_next_send();
            }
            let sending = self.send_all_to_master(&link, session, caller, order_queues, messages);
            return Ok(Box::pin(sending).await);
        }

        // This broker is the master, so it appends the messages itself. `first_throttle_mode` says
        // how the quota applies to the first message. Without a `throttle`, the call has not waited
        // for the quota so far.
        let first_throttle_mode = throttle.as_deref().map_or(
            SendThrottleMode::Deferred { waited_ms: 0 },
            GrpcSendThrottle::mode,
        );
        let mut batch = AppendedBatch::with_capacity(messages.len());
        self.append_all(
            caller,
            session,
            order_queues,
            messages,
            first_throttle_mode,
            &mut batch,
        )?;

        // The messages now have their place in the log, so the client's next send cannot overtake
        // them.
        if let Some(throttle) = throttle {
            throttle.unblock_next_send();
        }

        // Write the log, and wait for each message to become durable. Meanwhile, the messages count
        // toward the session's bytes in flight.
        let bytes = batch.pending.iter().map(|send| send.bytes).sum();
        let _in_flight = InFlightBytesGuard::count(&session.in_flight_bytes, bytes);
        self.group_commit.write().await;
        for send in batch.pending {
            // The response entry already reports success, and is replaced only if the send fails.
            let entry_index = send.response_entry_index;
            if let Err(error) = send.wait_until_durable(broker, received_at).await {
                broker.node.metrics.failed_sends.record(error.code);
                batch.entries[entry_index] = failed(error.into());
            }
        }

        // Some messages may have been rejected because this master is handing over to another
        // broker. Delay the response until this broker is no longer the master, so that the
        // client's immediate retry can be forwarded to the new master.
        if batch.is_handing_over && broker.node.elects_master() {
            Box::pin(wait_for_handover(broker)).await;
        }
        Ok(batch.entries)
    }

    /// Returns true if the call must wait before its messages are appended. There are three
    /// reasons:
    /// - The topic of `messages` has [cold queues](crate::cold_queues).
    /// - The user [must wait for replication](must_wait_for_replication).
    /// - An earlier send request of the client is still waiting for one of these two reasons.
    #[inline]
    fn must_wait_for_store(
        &self,
        principal: &Principal,
        session: &GrpcSession,
        messages: &[Message],
    ) -> bool {
        let topics = self.broker.metadata.topics.table();
        let topic = topic_of_first(messages).and_then(|name| topics.get(name));
        topic.is_some_and(|topic| !topic.cold_queue_ids(&self.broker.store).is_empty())
            || self.must_wait_for_replication(principal)
            || session.send_order_lock.try_lock().is_err()
    }

    #[inline]
    fn must_wait_for_replication(&self, principal: &Principal) -> bool {
        principal.user_name().is_some()
            && must_wait_for_replication(&self.broker, &self.broker.node.config(), principal)
    }

    /// Loads the cold queues of the topic of `messages`, and waits for replication if the user has
    /// to. Before that, waits for the client's earlier send requests, so that the requests stay in
    /// order.
    ///
    /// Fails if there is no memory to hold the messages during the wait, or if the user is still
    /// ahead of replication after [`MAX_PACING_WAIT`].
    async fn wait_for_store(
        &self,
        principal: &Principal,
        session: &GrpcSession,
        messages: &[Message],
    ) -> Result<(), RequestError> {
        let _memory = Self::reserve_for_wait(session, messages)?;
        let pacing_deadline = Instant::now() + MAX_PACING_WAIT;
        let _order_guard = session.send_order_lock.lock().await;

        let topics = &self.broker.metadata.topics;
        if let Some(topic) = topic_of_first(messages).and_then(|name| topics.get(name)) {
            cold_queues::load_topic(&self.broker, principal.user_name(), &topic).await;
        }

        while self.must_wait_for_replication(principal) {
            if Instant::now() >= pacing_deadline {
                return Err(busy());
            }
            tokio::time::sleep(PACING_PAUSE).await;
        }
        Ok(())
    }

    /// Appends each message, and adds its outcome to `batch`. A rejected message fails only its own
    /// response entry.
    ///
    /// The call may have to wait for a send quota. The first appended message decides this for the
    /// whole call, and `first_throttle_mode` says how the quota applies to that message. If a wait
    /// is needed, this function returns `Deferred`, and no message has been appended.
    #[inline]
    fn append_all(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        order_queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
        first_throttle_mode: SendThrottleMode,
        batch: &mut AppendedBatch,
    ) -> Result<(), GrpcSendError> {
        let broker = &self.broker;
        let principal = &caller.principal;
        let appender = MessageAppender {
            broker,
            config: &broker.node.config(),
            topics: &broker.metadata.topics.table(),
        };
        appender.pace_long_turn();

        for message in messages {
            let index = batch.entries.len();

            // `batch.pending` lists the messages that were appended so far. Once the quota has
            // admitted one message, the other messages follow without a delay.
            let mode = if batch.pending.is_empty() {
                first_throttle_mode
            } else {
                SendThrottleMode::RestOfBatch
            };
            match append(
                &appender,
                session,
                principal,
                order_queues,
                message,
                index,
                mode,
            ) {
                Ok((entry, pending)) => {
                    batch.entries.push(entry);
                    batch.pending.push(pending);
                }
                Err(deferred @ GrpcSendError::Deferred(_)) => return Err(deferred),
                Err(GrpcSendError::Refused(status)) => {
                    // Note whether the message was rejected because this master is handing over its
                    // role. The caller then delays its response.
                    batch.is_handing_over |= is_due_to_handover(broker, &status);
                    batch.entries.push(failed(status));
                }
            }
        }
        Ok(())
    }

    /// Reserves memory for messages that wait for another broker.
    #[cold]
    pub(super) fn reserve_for_wait(
        session: &GrpcSession,
        messages: &[Message],
    ) -> Result<MemoryReservation, RequestError> {
        let requests = &session.memory().requests;
        let encoded_bytes = encoded_len(messages);
        let bytes = uncounted_bytes(messages, encoded_bytes);
        let counted_bytes = size_of_val(messages) + encoded_bytes - bytes;
        requests
            .try_reserve_more(bytes, counted_bytes)
            .ok_or_else(busy)
    }

    /// Forwards messages to the master over `link`, without waiting for each response before the
    /// next message is sent. Returns one response entry for each message.
    pub(super) async fn send_all_to_master(
        &self,
        link: &Arc<MasterLink>,
        session: &Arc<GrpcSession>,
        caller: &GrpcCaller,
        order_queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Vec<SendResultEntry> {
        let principal = &self.signer(caller);
        let mut entries = Vec::with_capacity(messages.len());
        let mut pending_responses = VecDeque::new();
        let mut messages = messages.into_iter();

        loop {
            // Forwarding a message makes a copy of it. While the link is congested, keep only one
            // message in flight, to limit the memory for these copies. Otherwise send all messages
            // at once.
            while (pending_responses.is_empty() || !link.is_congested())
                && let Some(message) = messages.next()
            {
                pending_responses.push_back(self.send_to_master(
                    link,
                    session,
                    principal,
                    order_queues,
                    message,
                ));
            }

            let Some(oldest_response) = pending_responses.pop_front() else {
                return entries;
            };
            entries.push(match oldest_response {
                Ok(response) => response.await.unwrap_or_else(failed),
                Err(status) => failed(status),
            });
        }
    }

    /// Commits or rolls back a transaction, and waits until the decision is durable.
    pub(super) async fn end(
        &self,
        caller: &GrpcCaller,
        request: grpc::message::EndTransactionRequest,
    ) -> Result<EndTransactionResponse, Status> {
        let broker = &self.broker;
        let received_at = Instant::now();
        let session = self.session(caller)?;
        let topic = self.user_topic(request.topic)?;
        let id = TransactionId::parse(&request.transaction_id).ok_or_else(|| {
            Status::new(
                code::INVALID_TRANSACTION_ID,
                "this is no id of a transaction",
            )
        })?;

        // A gRPC client has no producer group, so the name of the topic serves as the group name.
        let end_request = caller.principal.authorize(EndTransactionRequest {
            producer_group: topic.clone(),
            topic: Some(topic),
            phy_offset: id.phy_offset,
            queue_offset: id.queue_offset,
            decision: match request.resolution {
                resolution::COMMIT => TransactionDecision::Commit,
                resolution::ROLLBACK => TransactionDecision::Rollback,
                _ => TransactionDecision::Unknown,
            },
        })?;

        // Unless this broker is the master, forward the decision.
        if let Some(link) = self.master_link(&session, ForwardPolicy::Always).await? {
            let command = end_transaction_command(&end_request);
            self.ask_master(&link, &caller.principal, command).await?;
            return Ok(EndTransactionResponse::default());
        }

        // If the half message is in memory, end the transaction right here. Otherwise
        // `end_in_memory` returns `None`, and the transaction is ended on a thread that may read
        // from disk.
        let durability_if_in_memory = {
            let appender = MessageAppender {
                broker,
                config: &broker.node.config(),
                topics: &broker.metadata.topics.table(),
            };
            end_in_memory(&appender, &end_request)?
        };
        let durability = match durability_if_in_memory {
            Some(durability) => durability,
            None => {
                let pool = &broker.pools.admin_requests;
                run_uncancellable(pool, broker, caller.principal.user_name(), move |broker| {
                    end_from_disk(broker, &end_request)
                })
                .await?
            }
        };

        // Write the decision to the log, and wait until it is durable. Unlike a send, this call
        // holds no message bytes while it waits.
        self.group_commit.write().await;
        let message_bytes = 0;
        durability.wait(broker, message_bytes, received_at).await?;
        Ok(EndTransactionResponse::default())
    }

    /// Cancels a delayed message that has not been delivered yet.
    pub(super) async fn recall(
        &self,
        caller: &GrpcCaller,
        request: RecallMessageRequest,
    ) -> Result<RecallMessageResponse, Status> {
        let session = self.session(caller)?;
        let topic = self.user_topic(request.topic)?;

        // A gRPC client has no producer group, so the name of the topic serves as the group name.
        let request = caller.principal.authorize(RecallRequest {
            producer_group: topic.clone(),
            topic,
            handle: request.recall_handle,
            is_forwarded: false,
        })?;

        // The topic must be one that accepts delayed messages.
        if let Some(topic) = self.broker.metadata.topics.get(&request.topic) {
            check_type(&self.broker.node.config(), &topic, message_type::DELAY)?;
        }

        // If there is no link to a master, this broker is the master and recalls the message
        // itself. Otherwise it forwards the request over the link.
        let message_id = match self.master_link(&session, ForwardPolicy::Always).await? {
            None => recall(&self.broker, request).await?,
            Some(link) => {
                let header = RecallMessageRequestHeader::from(&*request);
                let command =
                    RemotingCommand::request(request_code::RECALL_MESSAGE).with_header(&header);
                let response = self.ask_master(&link, &caller.principal, command).await?;
                let recalled = response.header::<RecallMessageResponseHeader>();
                recalled.map_err(RequestError::from)?.msg_id
            }
        };

        Ok(RecallMessageResponse {
            message_id,
            ..RecallMessageResponse::default()
        })
    }
}

/// Whether a message was rejected because the master is handing over its role. A handover has no
/// status code of its own, but shares `HA_NOT_AVAILABLE` with other causes. So this function rules
/// out those causes: a store that is not writable, too few replicas in sync, and a shutdown without
/// a successor.
fn is_due_to_handover(broker: &BrokerState, rejection: &Status) -> bool {
    rejection.code == code::HA_NOT_AVAILABLE
        && broker.store.writable().is_ok()
        && broker.replicas.has_enough_in_sync()
        && !broker.clients.forwarding.has_no_successor()
}

/// The remoting request that forwards the end of a transaction to the master.
fn end_transaction_command(ending: &EndTransactionRequest) -> RemotingCommand {
    let header = EndTransactionRequestHeader {
        topic: ending.topic.clone(),
        producer_group: ending.producer_group.clone(),
        tran_state_table_offset: ending.queue_offset,
        commit_log_offset: ending.phy_offset,
        commit_or_rollback: match ending.decision {
            TransactionDecision::Commit => sys_flag::TRANSACTION_COMMIT,
            TransactionDecision::Rollback => sys_flag::TRANSACTION_ROLLBACK,
            TransactionDecision::Unknown => 0,
        },
        ..EndTransactionRequestHeader::default()
    };
    RemotingCommand::request(request_code::END_TRANSACTION).with_header(&header)
}

fn topic_of_first(messages: &[Message]) -> Option<&str> {
    Some(&messages.first()?.topic.as_ref()?.name)
}

fn encoded_len(messages: &[Message]) -> usize {
    messages.iter().map(Message::encoded_len).sum()
}

/// Returns how many bytes of these messages are not yet charged to the memory budget. If the
/// request is large, its `encoded_bytes` are excluded, because they were charged when the request
/// was read.
fn uncounted_bytes(messages: &[Message], encoded_bytes: usize) -> usize {
    let is_counted = encoded_bytes > SMALL_BYTES;
    size_of_val(messages) + if is_counted { 0 } else { encoded_bytes }
}

/// Checks that a request has at least one message, and that all its messages have the same topic.
fn check_batch(messages: &[Message]) -> Result<(), Status> {
    fn topic_name(message: &Message) -> Option<&str> {
        message.topic.as_ref().map(|topic| &*topic.name)
    }
    let text = match messages.split_first() {
        None => "the request has no message",
        Some((first, rest))
            if rest
                .iter()
                .any(|other| topic_name(other) != topic_name(first)) =>
        {
            "the messages of a request must have the same topic"
        }
        Some(_) => return Ok(()),
    };
    Err(Status::new(code::MESSAGE_CORRUPTED, text))
}

/// Fails if the messages of a request are dispatched to too many light queues or lite topics.
fn check_light_queue_count(messages: &[Message]) -> Result<(), RequestError> {
    let mut counter = LightQueueCounter::default();
    for message in messages {
        if let Some(system) = &message.system_properties
            && let Some(lite_topic) = &system.lite_topic
        {
            counter.add(lite_topic)?;
        }
        if let Some(names) = message.user_properties.get(lite::QUEUES_PROPERTY) {
            store::light_queues(names).try_for_each(|(_, queue)| counter.add(queue))?;
        }
    }
    Ok(())
}

/// Fails if the messages of a request have too many keys together. Spaces divide a key into several,
/// and a resent message can have its keys in a user property.
fn check_key_count(messages: &[Message]) -> Result<(), Status> {
    let key_texts = messages.iter().flat_map(|message| {
        let system = message.system_properties.iter();
        let resent_keys = message.user_properties.get(property::KEYS);
        system.flat_map(|system| &system.keys).chain(resent_keys)
    });

    let mut keys = key_texts.flat_map(|text| text.split(char::is_whitespace));
    if keys.nth(MAX_BATCH_KEYS).is_some() {
        return Err(Status::new(
            code::ILLEGAL_MESSAGE_KEY,
            format!(
                "the messages of a request can have at most {MAX_BATCH_KEYS} keys: send smaller batches"
            ),
        ));
    }
    Ok(())
}

/// Fails if the topic does not accept messages of this [`message_type`].
#[inline]
fn check_type(config: &BrokerConfig, topic: &Topic, kind: i32) -> Result<(), Status> {
    let attribute = topic
        .config
        .attributes
        .get("message.type")
        .map(String::as_str);
    if messages::accepted_message_types(attribute).contains(&kind)
        || !config.enable_topic_message_type_check
    {
        return Ok(());
    }

    let name = topic.name();
    let topic_type = attribute.unwrap_or("NORMAL");
    Err(Status::new(
        code::MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
        format!("the topic {name} takes only messages of the type {topic_type}"),
    ))
}

#[inline]
fn max_body_bytes(config: &BrokerConfig) -> usize {
    usize::try_from(config.max_message_size).unwrap_or(0)
}

/// Validates a message for its topic, and replaces the content of `properties` with the message's
/// encoded properties.
#[inline]
pub(super) fn check_message(
    broker: &BrokerState,
    config: &BrokerConfig,
    topic: &Topic,
    message: Message,
    properties: &mut Vec<u8>,
) -> Result<ValidatedGrpcMessage, Status> {
    let max_body_bytes = max_body_bytes(config);
    let mut validated =
        messages::validate_message(topic.name(), message, max_body_bytes, properties)?;
    if let Some(name) = &validated.lite_topic {
        messages::check_lite_topic(config, name)?;
    }
    check_type(config, topic, validated.message_type)?;

    if validated.born_timestamp == 0 {
        validated.born_timestamp = broker.node.clock.now_ms();
    }
    Ok(validated)
}

/// Waits up to [`HANDOVER_WAIT`] until this broker is no longer the master.
async fn wait_for_handover(broker: &BrokerState) {
    let mut roles = broker.node.role.subscribe();
    let demoted = roles.wait_for(|role| role.role != ReplicaRole::Master);
    let _ = tokio::time::timeout(HANDOVER_WAIT, demoted).await;
}

/// Builds the response entry for a message that was appended.
#[inline]
fn success_entry(
    message_id: String,
    message_type: i32,
    appended: &AppendResult,
    handle: Option<ProducerHandle>,
) -> SendResultEntry {
    // The transaction id contains the position of the half message. The client sends the id back
    // when it ends the transaction.
    let is_half_message = message_type == message_type::TRANSACTION;
    let transaction = is_half_message.then(|| TransactionId {
        phy_offset: appended.phy_offset.cast_signed(),
        queue_offset: appended.queue_offset,
        message_id: message_id.as_str().into(),
    });
    SendResultEntry {
        status: Some(Status::ok()),
        transaction_id: transaction.map_or_else(String::new, |id| id.to_string()),
        message_id,
        offset: appended.queue_offset,
        recall_handle: match handle {
            Some(ProducerHandle::Recall(handle)) => handle.into(),
            _ => String::new(),
        },
    }
}

/// Validates and appends one message. Returns the message's response entry, which already reports
/// success. Also returns a [`PendingSend`], which says what must become durable before the entry is
/// sent.
///
/// `entry_index` is the message's index in the request.
///
/// `order_queues` has the number of queues of the topic in each broker group. It is set if these
/// numbers were used to choose the broker group for an ordered message, and then also determines
/// the queue.
fn append(
    appender: &MessageAppender<'_>,
    session: &Arc<GrpcSession>,
    principal: &Principal,
    order_queues: Option<&OrderTopicQueueCounts>,
    mut message: Message,
    entry_index: usize,
    throttle_mode: SendThrottleMode,
) -> Result<(SendResultEntry, PendingSend), GrpcSendError> {
    let broker = appender.broker;
    let topic_name = topic_of(message.topic.take())?;
    let queue_id = owner::queue_id(order_queues, &message);

    // `appender.topics` is a snapshot of the topic table without the light queues (LMQ), so a light
    // queue needs a second lookup.
    let light_queue;
    let topic = match appender.topics.get(&topic_name) {
        Some(topic) => topic,
        None => {
            light_queue = broker.metadata.topics.get(&topic_name);
            light_queue
                .as_ref()
                .ok_or_else(|| topic_not_found(&topic_name))?
        }
    };

    BUFFERS.with_borrow_mut(|(buffers, properties)| {
        // Translate the message to the request that a remoting client would send.
        let validated = check_message(broker, appender.config, topic, message, properties)?;
        let mut header = SendHeader::default();
        header.topic = topic_name.as_str().into();
        header.queue_id = queue_id.unwrap_or_else(|| validated.queue_id(topic));
        header.properties = EscapedHeaderText::plain(properties);
        header.born_timestamp = validated.born_timestamp;
        header.sys_flag = validated.sys_flag();
        let in_flight_bytes = validated.body.len() + properties.len();
        let request = principal.authorize(ProducerSendRequest {
            request_code: request_code::SEND_MESSAGE_V2,
            header: &header,
            body: &validated.body,
            is_batch: false,
            uses_max_reconsume_times: false,
            in_flight_bytes,
            connection_in_flight_bytes: session.in_flight_bytes.load(Ordering::Relaxed),
            quota_permits: &session.quota_permits,
            throttle_mode,
        })?;

        // If the client sends to this topic for the first time, register it as a producer at once.
        // Otherwise the broker could not ask the client about its open transactions until the next
        // heartbeat.
        if session.add_publication(principal, &topic_name) {
            session.register_publication(principal, &topic_name)?;
        }

        // The epoch changes whenever appended messages may have been lost. Read it before the
        // append, so that the wait for durability notices any such loss.
        let ack_epoch = broker.pending_send_acks.epoch();
        let stored = appender
            .put(buffers, &request)
            .map_err(|rejection| record_rejection(broker, &topic_name, rejection))?;
        drop(request);

        let entry = success_entry(
            validated.message_id,
            validated.message_type,
            &stored.appended,
            stored.handle,
        );

        let pending = PendingSend {
            response_entry_index: entry_index,
            durability: DurabilityRequirement {
                ack_level: stored.ack_level,
                end_phy_offset: stored.appended.end_phy_offset,
                pending_ack_table_epoch: ack_epoch,
            },
            response_code: stored.response_code,
            bytes: in_flight_bytes,
            unregistered_topic: (!stored.was_topic_known_to_namesrv)
                .then(|| Arc::clone(&stored.topic)),
        };
        Ok((entry, pending))
    })
}

/// Converts the reason why a message was not appended into an error for the gRPC client. Also
/// counts the send as failed in the metrics, unless the message was only deferred.
#[inline]
fn record_rejection(
    broker: &BrokerState,
    topic: &str,
    rejection: SendNotAppendedReason<RequestError>,
) -> GrpcSendError {
    match rejection {
        SendNotAppendedReason::Deferred(delay) => GrpcSendError::Deferred(delay),
        SendNotAppendedReason::Refused(error) => {
            broker.node.metrics.failed_sends.record(error.code);
            if broker.metadata.topics.is_system_topic(topic) {
                system_topic().into()
            } else {
                error.into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lite_topics_and_light_queues_of_a_call_are_limited() {
        let for_lite_topic = |number: usize| Message {
            system_properties: Some(SystemProperties {
                lite_topic: Some(number.to_string()),
                ..SystemProperties::default()
            }),
            ..Message::default()
        };
        let mut messages: Vec<Message> = (0..4_096).map(for_lite_topic).collect();
        assert!(check_light_queue_count(&messages).is_ok());

        let properties = &mut messages[0].user_properties;
        properties.insert(lite::QUEUES_PROPERTY.to_owned(), "%LMQ%more".to_owned());
        assert!(check_light_queue_count(&messages).is_err());
    }

    #[test]
    fn the_keys_of_a_call_are_limited() {
        let message = Message {
            system_properties: Some(SystemProperties {
                keys: vec!["a b".to_owned(); 512],
                ..SystemProperties::default()
            }),
            ..Message::default()
        };
        let mut messages = vec![message; MAX_BATCH_KEYS / 1_024];
        assert!(check_key_count(&messages).is_ok());

        let properties = &mut messages[0].user_properties;
        properties.insert(property::KEYS.to_owned(), "more".to_owned());
        assert!(check_key_count(&messages).is_err());
    }
}
