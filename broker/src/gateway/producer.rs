//! The calls of producers: send, end a transaction, recall.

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
use protocol::message::sys_flag;
use protocol::placement::OrderTopicQueueCounts;
use protocol::send::SendHeader;
use protocol::{EscapedHeaderText, RemotingCommand, request_code, response_code};
use smallvec::SmallVec;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::messages::{self, TransactionId, ValidatedGrpcMessage, failed};
use super::session::GrpcSession;
use super::{GrpcCaller, GrpcGateway, owner, system_topic, topic_not_found, topic_of};
use crate::append::group_commit::ResponseDurabilityRequirement;
use crate::append::half_message::TransactionDecision;
use crate::authorization::Principal;
use crate::blocking::run_blocking;
use crate::forward::{ForwardToMasterPolicy, MasterForwardingConnection, is_serving_master};
use crate::request_error::{RequestError, busy};
use crate::send::put::{
    MessageAppender, ProducerSendRequest, PutMessageBuffers, TransactionOrRecallHandle,
    wait_for_new_topic,
};
use crate::send::quotas::{
    MAX_THROTTLED_BYTES, SendNotAppendedReason, SendThrottleMode, refuse_waiting_send,
};
use crate::send::recall::{RecallRequest, recall};
use crate::transaction::end_transaction::{EndTransactionRequest, end_from_disk, end_in_memory};

/// Longest delay of a refusal while the master hands over. Clients repeat a send at once, and
/// only twice.
const HANDOVER_WAIT: Duration = Duration::from_millis(500);

thread_local! {
    /// Reused for the next message: those of the appender, and the properties as text.
    static BUFFERS: RefCell<(PutMessageBuffers, Vec<u8>)> = RefCell::default();
}

/// A message that is appended, and what its entry in the response waits for.
struct GrpcSendAwaitingDurability {
    response_entry_index: usize,
    durability: ResponseDurabilityRequirement,
    /// Success, or that no slave has the message.
    response_code: i32,
    bytes: usize,
    /// Set if the name servers may not know the topic yet.
    unregistered_topic: Option<Arc<Topic>>,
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
    /// Holds later sends back until this one is appended, see [`GrpcSession::throttle_queue`].
    turn: Option<OwnedMutexGuard<()>>,
    deadline: Instant,
    is_charged: bool,
}

impl GrpcSendThrottle {
    /// For the first message that is appended.
    fn mode(&self) -> SendThrottleMode {
        if self.is_charged {
            return SendThrottleMode::Resumed;
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        let waited_ms = MAX_DELAY.saturating_sub(left).as_millis() as u16;
        SendThrottleMode::Deferred { waited_ms }
    }
}

/// The bytes of a call, which count towards a limit of its session until it ends.
struct InFlightBytesGuard<'a>(&'a AtomicUsize, usize);

impl<'a> InFlightBytesGuard<'a> {
    fn count(total: &'a AtomicUsize, bytes: usize) -> Self {
        total.fetch_add(bytes, Ordering::Relaxed);
        Self(total, bytes)
    }
}

impl Drop for InFlightBytesGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl GrpcGateway {
    /// Returns an entry for each message.
    pub(super) async fn send(
        &self,
        caller: &GrpcCaller,
        request: SendMessageRequest,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let session = &self.session(caller)?;
        let messages = request.messages;
        if messages.len() != 1 {
            check_batch(&messages)?;
        }
        match self.placed_topic(&messages) {
            None => {
                self.send_to_own_group(caller, session, None, messages)
                    .await
            }
            Some(topic) => Box::pin(self.send_to_owners(caller, session, topic, messages)).await,
        }
    }

    /// `queues` are those of all groups, if they decide about the queue.
    pub(super) async fn send_to_own_group(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let topic = messages.first().and_then(|first| first.topic.as_ref());
        let queue = topic.and_then(|topic| session.throttle_queue(&caller.principal, &topic.name));
        if let Some(queue) = queue {
            return Box::pin(self.send_throttled(&queue, caller, session, queues, messages)).await;
        }
        let stored = self.store(caller, session, queues, messages, None).await;
        stored.map_err(Status::from)
    }

    /// Waits for a quota before it appends, so a call that is cancelled meanwhile stores nothing.
    async fn send_throttled(
        &self,
        queue: &Arc<tokio::sync::Mutex<()>>,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        // A send that is charged and then cancelled would use up the quota for nothing.
        let in_time = caller.call.timeout().map(|timeout| timeout / 3 * 2);
        let deadline = Instant::now() + in_time.unwrap_or(MAX_DELAY).min(MAX_DELAY);
        let refuse = || {
            let topic = messages.first().and_then(|first| first.topic.as_ref());
            let topic_name = topic.map_or("", |topic| &*topic.name);
            refuse_waiting_send(&self.broker, Some(&caller.principal), topic_name)
        };
        let reserve = || {
            self.reserve_for_throttling(session, &messages)
                .ok_or_else(refuse)
        };

        let mut memory = None;
        let turn = if let Ok(turn) = Arc::clone(queue).try_lock_owned() {
            turn
        } else {
            memory = Some(reserve()?);
            let turn = tokio::time::timeout_at(deadline, Arc::clone(queue).lock_owned()).await;
            turn.map_err(|_| refuse())?
        };

        let mut throttle = GrpcSendThrottle {
            turn: Some(turn),
            deadline,
            is_charged: false,
        };
        loop {
            let stored = self.store(
                caller,
                session,
                queues,
                messages.clone(),
                Some(&mut throttle),
            );
            let delay = match stored.await {
                Err(GrpcSendError::Deferred(delay)) => delay,
                stored => return stored.map_err(Status::from),
            };
            if memory.is_none() {
                memory = Some(reserve()?);
            }
            throttle.is_charged = true;
            tokio::time::sleep(delay).await;
        }
    }

    /// Takes only spare memory, and little for each client, so that a quota slows nobody else.
    fn reserve_for_throttling<'a>(
        &self,
        session: &'a GrpcSession,
        messages: &[Message],
    ) -> Option<(InFlightBytesGuard<'a>, MemoryReservation)> {
        let encoded_bytes = encoded_len(messages);
        let bytes = size_of_val(messages) + encoded_bytes;
        let earlier_bytes = session.throttled_bytes.load(Ordering::Relaxed);
        if earlier_bytes > 0 && earlier_bytes + bytes > MAX_THROTTLED_BYTES {
            return None;
        }

        let requests = &self.broker.node.memory.requests;
        let memory = requests.try_reserve_spare(uncounted_bytes(messages, encoded_bytes))?;
        let counted = InFlightBytesGuard::count(&session.throttled_bytes, bytes);
        Some((counted, memory))
    }

    /// Appends or forwards all messages, and then waits for them.
    async fn store(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
        throttle: Option<&mut GrpcSendThrottle>,
    ) -> Result<Vec<SendResultEntry>, GrpcSendError> {
        let broker = &self.broker;
        let received = Instant::now();
        let may_wait = !is_serving_master(broker);
        let _memory = may_wait
            .then(|| self.reserve_for_wait(&messages))
            .transpose()?;
        let link = self
            .master_link(session, ForwardToMasterPolicy::Always)
            .await?;
        let is_outdated = |topic: Arc<Topic>| {
            queues.is_none() || throttle.is_some() && topic.order_queues() != queues
        };
        if (may_wait || throttle.is_some()) && self.placed_topic(&messages).is_some_and(is_outdated)
        {
            let text = "this broker has only just learned which groups have this topic";
            return Err(Status::new(code::HA_NOT_AVAILABLE, text).into());
        }
        if let Some(link) = link {
            drop(throttle.map(|throttle| throttle.turn.take()));
            let sending = self.send_all_to_master(&link, session, caller, queues, messages);
            return Ok(Box::pin(sending).await);
        }
        let mut entries = Vec::with_capacity(messages.len());
        let first_mode = throttle.as_deref().map_or(
            SendThrottleMode::Deferred { waited_ms: 0 },
            GrpcSendThrottle::mode,
        );
        let mut is_handing_over = false;
        let mut pending = SmallVec::<[GrpcSendAwaitingDurability; 1]>::new();
        {
            let appender = MessageAppender {
                broker,
                config: &broker.node.config(),
                topics: &broker.metadata.topics.table(),
            };
            for message in messages {
                match append(
                    &appender,
                    session,
                    &caller.principal,
                    queues,
                    message,
                    entries.len(),
                    if pending.is_empty() {
                        first_mode
                    } else {
                        SendThrottleMode::RestOfBatch
                    },
                ) {
                    Ok((entry, appended)) => {
                        entries.push(entry);
                        pending.push(appended);
                    }
                    Err(deferred @ GrpcSendError::Deferred(_)) => return Err(deferred),
                    Err(GrpcSendError::Refused(status)) => {
                        is_handing_over |= status.code == code::HA_NOT_AVAILABLE
                            && broker.store.writable().is_ok()
                            && broker.replicas.has_enough_in_sync()
                            && !broker.clients.forwarding.is_last_master();
                        entries.push(failed(status));
                    }
                }
            }
        }
        drop(throttle.map(|throttle| throttle.turn.take()));
        let bytes = pending.iter().map(|send| send.bytes).sum();
        let _in_flight = InFlightBytesGuard::count(&session.in_flight_bytes, bytes);
        self.group_commit.write().await;
        for mut send in pending {
            if let Some(topic) = &send.unregistered_topic {
                match Box::pin(wait_for_new_topic(broker, topic)).await {
                    Some(end) => {
                        send.durability.end_phy_offset = send.durability.end_phy_offset.max(end)
                    }
                    None => send.response_code = response_code::FLUSH_DISK_TIMEOUT,
                }
            }
            let error = match send.durability.wait(broker, send.bytes, received).await {
                Ok(()) if send.response_code == response_code::SUCCESS => continue,
                Ok(()) => RequestError::new(send.response_code, ""),
                Err(refused) => refused,
            };
            broker.node.metrics.failed_sends.record(error.code);
            entries[send.response_entry_index] = failed(error.into());
        }
        if is_handing_over && broker.node.elects_master() {
            let mut roles = broker.node.role.subscribe();
            let replaced = roles.wait_for(|role| role.role != ReplicaRole::Master);
            let _ = Box::pin(tokio::time::timeout(HANDOVER_WAIT, replaced)).await;
        }
        Ok(entries)
    }

    /// Counts messages that wait for another broker.
    #[cold]
    pub(super) fn reserve_for_wait(
        &self,
        messages: &[Message],
    ) -> Result<MemoryReservation, RequestError> {
        let requests = &self.broker.node.memory.requests;
        let bytes = uncounted_bytes(messages, encoded_len(messages));
        requests.try_reserve(bytes).ok_or_else(busy)
    }

    pub(super) async fn send_all_to_master(
        &self,
        link: &Arc<MasterForwardingConnection>,
        session: &Arc<GrpcSession>,
        caller: &GrpcCaller,
        queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Vec<SendResultEntry> {
        let principal = &self.signer(caller);
        let mut entries = Vec::with_capacity(messages.len());
        let mut responses = VecDeque::new();
        let mut messages = messages.into_iter();
        loop {
            // One long message at a time is copied for the link.
            while (responses.is_empty() || !link.is_congested())
                && let Some(message) = messages.next()
            {
                responses.push_back(self.send_to_master(link, session, principal, queues, message));
            }
            entries.push(match responses.pop_front() {
                Some(Ok(response)) => response.await.unwrap_or_else(failed),
                Some(Err(status)) => failed(status),
                None => return entries,
            });
        }
    }

    pub(super) async fn end(
        &self,
        caller: &GrpcCaller,
        request: grpc::message::EndTransactionRequest,
    ) -> Result<EndTransactionResponse, Status> {
        let broker = &self.broker;
        let received = Instant::now();
        let session = self.session(caller)?;
        let topic = self.user_topic(request.topic)?;
        let id = TransactionId::parse(&request.transaction_id).ok_or_else(|| {
            Status::new(
                code::INVALID_TRANSACTION_ID,
                "this is no id of a transaction",
            )
        })?;
        let ending = caller.principal.authorize(EndTransactionRequest {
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
        if let Some(link) = self
            .master_link(&session, ForwardToMasterPolicy::Always)
            .await?
        {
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
            let request =
                RemotingCommand::request(request_code::END_TRANSACTION).with_header(&header);
            self.ask_master(&link, &caller.principal, request).await?;
            return Ok(EndTransactionResponse::default());
        }
        let ended = {
            let appender = MessageAppender {
                broker,
                config: &broker.node.config(),
                topics: &broker.metadata.topics.table(),
            };
            end_in_memory(&appender, &ending)?
        };
        let target = match ended {
            Some(target) => target,
            None => run_blocking(broker, move |broker| end_from_disk(broker, &ending)).await?,
        };
        self.group_commit.write().await;
        target.wait(broker, 0, received).await?;
        Ok(EndTransactionResponse::default())
    }

    pub(super) async fn recall(
        &self,
        caller: &GrpcCaller,
        request: RecallMessageRequest,
    ) -> Result<RecallMessageResponse, Status> {
        let session = self.session(caller)?;
        let topic = self.user_topic(request.topic)?;
        let request = caller.principal.authorize(RecallRequest {
            producer_group: topic.clone(),
            topic,
            handle: request.recall_handle,
            is_forwarded: false,
        })?;
        if let Some(topic) = self.broker.metadata.topics.get(&request.topic) {
            check_type(&self.broker.node.config(), &topic, message_type::DELAY)?;
        }
        let message_id = match self
            .master_link(&session, ForwardToMasterPolicy::Always)
            .await?
        {
            None => recall(&self.broker, request).await?,
            Some(link) => {
                let header = RecallMessageRequestHeader::from(&*request);
                let request =
                    RemotingCommand::request(request_code::RECALL_MESSAGE).with_header(&header);
                let response = self.ask_master(&link, &caller.principal, request).await?;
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

fn encoded_len(messages: &[Message]) -> usize {
    messages.iter().map(Message::encoded_len).sum()
}

/// The memory of these messages that the budget does not include yet. Long requests are counted in
/// it since they were read.
fn uncounted_bytes(messages: &[Message], encoded_bytes: usize) -> usize {
    let is_counted = encoded_bytes > SMALL_BYTES;
    size_of_val(messages) + if is_counted { 0 } else { encoded_bytes }
}

/// A request must have messages, and all of one topic.
fn check_batch(messages: &[Message]) -> Result<(), Status> {
    fn name(message: &Message) -> Option<&str> {
        message.topic.as_ref().map(|topic| &*topic.name)
    }
    let text = match messages.split_first() {
        None => "the request has no message",
        Some((first, rest)) if rest.iter().any(|other| name(other) != name(first)) => {
            "the messages of a request must have the same topic"
        }
        Some(_) => return Ok(()),
    };
    Err(Status::new(code::MESSAGE_CORRUPTED, text))
}

/// Fails if the topic does not take messages of this [`message_type`].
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
    let kind = attribute.unwrap_or("NORMAL");
    Err(Status::new(
        code::MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
        format!("the topic {name} takes only messages of the type {kind}"),
    ))
}

/// Checks a message for its topic. Its properties replace the content of `properties`.
#[inline]
pub(super) fn check_message(
    broker: &BrokerState,
    config: &BrokerConfig,
    topic: &Topic,
    message: Message,
    properties: &mut Vec<u8>,
) -> Result<ValidatedGrpcMessage, Status> {
    let max_body = usize::try_from(config.max_message_size).unwrap_or(0);
    let mut sent = messages::validate_message(topic.name(), message, max_body, properties)?;
    if let Some(name) = &sent.lite_topic {
        messages::check_lite_topic(config, name)?;
    }
    check_type(config, topic, sent.message_type)?;
    if sent.born_timestamp == 0 {
        sent.born_timestamp = broker.node.clock.now_ms();
    }
    Ok(sent)
}

/// Checks a message and appends it. `entry` is its index in the request.
fn append(
    appender: &MessageAppender<'_>,
    session: &Arc<GrpcSession>,
    principal: &Principal,
    queues: Option<&OrderTopicQueueCounts>,
    mut message: Message,
    entry: usize,
    throttle_mode: SendThrottleMode,
) -> Result<(SendResultEntry, GrpcSendAwaitingDurability), GrpcSendError> {
    let broker = appender.broker;
    let name = topic_of(message.topic.take())?;
    let queue_id = owner::queue_id(queues, &message);
    let light_queue;
    let topic = match appender.topics.get(&name) {
        Some(topic) => topic,
        None => {
            light_queue = broker.metadata.topics.get(&name);
            light_queue.as_ref().ok_or_else(|| topic_not_found(&name))?
        }
    };
    BUFFERS.with_borrow_mut(|(buffers, properties)| {
        let sent = check_message(broker, appender.config, topic, message, properties)?;
        let is_half = sent.message_type == message_type::TRANSACTION;
        let mut header = SendHeader::default();
        header.topic = name.as_str().into();
        header.queue_id = queue_id.unwrap_or_else(|| sent.queue_id(topic));
        header.properties = EscapedHeaderText::plain(properties);
        header.born_timestamp = sent.born_timestamp;
        header.sys_flag = sent.sys_flag();
        let request = principal.authorize(ProducerSendRequest {
            request_code: request_code::SEND_MESSAGE_V2,
            header: &header,
            body: &sent.body,
            is_batch: false,
            uses_max_reconsume_times: false,
            connection_in_flight_bytes: session.in_flight_bytes.load(Ordering::Relaxed),
            quota_permits: &session.quota_permits,
            throttle_mode,
        })?;
        if session.add_publication(principal, &name) {
            // Otherwise nobody could be asked for a transaction until the next heartbeat.
            session.register(principal)?;
        }
        let ack_epoch = broker.pending_send_acks.epoch();
        let stored = appender.put(buffers, &request);
        let stored = stored.map_err(|rejection| match rejection {
            SendNotAppendedReason::Deferred(delay) => GrpcSendError::Deferred(delay),
            SendNotAppendedReason::Refused(refused) => {
                broker.node.metrics.failed_sends.record(refused.code);
                if broker.metadata.topics.is_system_topic(&name) {
                    system_topic().into()
                } else {
                    refused.into()
                }
            }
        })?;
        drop(request);
        let transaction = is_half.then(|| TransactionId {
            phy_offset: stored.appended.phy_offset.cast_signed(),
            queue_offset: stored.appended.queue_offset,
            message_id: sent.message_id.as_str().into(),
        });
        let result = SendResultEntry {
            status: Some(Status::ok()),
            transaction_id: transaction.map_or_else(String::new, |id| id.to_string()),
            message_id: sent.message_id,
            offset: stored.appended.queue_offset,
            recall_handle: match stored.handle {
                Some(TransactionOrRecallHandle::Recall(handle)) => handle.into(),
                _ => String::new(),
            },
        };
        let pending = GrpcSendAwaitingDurability {
            response_entry_index: entry,
            durability: ResponseDurabilityRequirement {
                ack_level: stored.ack_level,
                end_phy_offset: stored.appended.end_phy_offset,
                pending_ack_table_epoch: ack_epoch,
            },
            response_code: stored.response_code,
            bytes: sent.body.len() + properties.len(),
            unregistered_topic: (!stored.was_topic_known_to_namesrv)
                .then(|| Arc::clone(&stored.topic)),
        };
        Ok((result, pending))
    })
}
