//! The calls of producers: send, end a transaction, recall.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::Topic;
use broker_core::node::role::ReplicaRole;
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
use crate::send::quotas::{SendNotAppendedReason, SendThrottleMode};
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
    /// How long a quota delays the response.
    quota_delay: Duration,
    /// Set if the name servers may not know the topic yet.
    unregistered_topic: Option<Arc<Topic>>,
}

/// The bytes of a call, which count towards `maxInFlightBytesPerConnection` until it ends.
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
        let (session, messages) = (&self.session(caller)?, request.messages);
        if messages.len() != 1 {
            check_batch(&messages)?;
        }
        match self.placed_topic(&messages) {
            None => (self.send_to_own_group(caller, session, None, messages)).await,
            Some(topic) => Box::pin(self.send_to_owners(caller, session, topic, messages)).await,
        }
    }

    /// Appends all messages, and then waits for them. `queues` are those of all groups, if they
    /// decide about the queue.
    pub(super) async fn send_to_own_group(
        &self,
        caller: &GrpcCaller,
        session: &Arc<GrpcSession>,
        queues: Option<&OrderTopicQueueCounts>,
        messages: Vec<Message>,
    ) -> Result<Vec<SendResultEntry>, Status> {
        let (broker, received) = (&self.broker, Instant::now());
        let may_wait = !is_serving_master(broker);
        let _memory = may_wait
            .then(|| self.reserve_for_wait(&messages))
            .transpose()?;
        let link = self
            .master_link(session, ForwardToMasterPolicy::Always)
            .await?;
        if may_wait && queues.is_none() && self.placed_topic(&messages).is_some() {
            let text = "this broker has only just learned which groups have this topic";
            return Err(Status::new(code::HA_NOT_AVAILABLE, text));
        }
        if let Some(link) = link {
            let sending = self.send_all_to_master(&link, session, caller, queues, messages);
            return Ok(Box::pin(sending).await);
        }
        let mut entries = Vec::with_capacity(messages.len());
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
                    !pending.is_empty(),
                ) {
                    Ok((entry, appended)) => {
                        entries.push(entry);
                        pending.push(appended);
                    }
                    Err(status) => {
                        is_handing_over |= status.code == code::HA_NOT_AVAILABLE
                            && broker.store.writable().is_ok()
                            && broker.replicas.has_enough_in_sync()
                            && !broker.clients.forwarding.is_last_master();
                        entries.push(failed(status));
                    }
                }
            }
        }
        let bytes = pending.iter().map(|send| send.bytes).sum();
        let _in_flight = InFlightBytesGuard::count(&session.in_flight_bytes, bytes);
        self.group_commit.write().await;
        let mut delay = Duration::ZERO;
        for mut send in pending {
            delay = delay.max(send.quota_delay);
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
        if !delay.is_zero() {
            Box::pin(tokio::time::sleep_until(received + delay)).await;
        }
        if is_handing_over && broker.node.elects_master() {
            let mut roles = broker.node.role.subscribe();
            let replaced = roles.wait_for(|role| role.role != ReplicaRole::Master);
            let _ = Box::pin(tokio::time::timeout(HANDOVER_WAIT, replaced)).await;
        }
        Ok(entries)
    }

    /// Counts messages that wait for another broker. Long requests are counted since they were
    /// read.
    #[cold]
    pub(super) fn reserve_for_wait(
        &self,
        messages: &[Message],
    ) -> Result<MemoryReservation, RequestError> {
        let encoded: usize = messages.iter().map(Message::encoded_len).sum();
        let uncounted = if encoded <= SMALL_BYTES { encoded } else { 0 };
        let requests = &self.broker.node.memory.requests;
        (requests.try_reserve(size_of_val(messages) + uncounted)).ok_or_else(busy)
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
        let (broker, received) = (&self.broker, Instant::now());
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
    let (name, kind) = (topic.name(), attribute.unwrap_or("NORMAL"));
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

/// Checks a message and appends it. `entry` is its index in the request, and `is_rest_of_batch`
/// says that an earlier message of the request was appended.
fn append(
    appender: &MessageAppender<'_>,
    session: &Arc<GrpcSession>,
    principal: &Principal,
    queues: Option<&OrderTopicQueueCounts>,
    mut message: Message,
    entry: usize,
    is_rest_of_batch: bool,
) -> Result<(SendResultEntry, GrpcSendAwaitingDurability), Status> {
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
            throttle_mode: if is_rest_of_batch {
                SendThrottleMode::RestOfBatch
            } else {
                SendThrottleMode::DelayedResponse
            },
        })?;
        if session.add_publication(principal, &name) {
            // Otherwise nobody could be asked for a transaction until the next heartbeat.
            session.register(principal)?;
        }
        let ack_epoch = broker.pending_send_acks.epoch();
        let stored = appender.put(buffers, &request).map_err(|rejection| {
            broker.node.metrics.failed_sends.record(match &rejection {
                SendNotAppendedReason::Refused(refused) => refused.code,
                SendNotAppendedReason::Deferred(_) => response_code::SYSTEM_BUSY,
            });
            match rejection {
                _ if broker.metadata.topics.is_system_topic(&name) => system_topic(),
                SendNotAppendedReason::Refused(refused) => refused.into(),
                SendNotAppendedReason::Deferred(_) => busy().into(),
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
            quota_delay: stored.quota_delay,
            bytes: sent.body.len() + properties.len(),
            unregistered_topic: (!stored.was_topic_known_to_namesrv)
                .then(|| Arc::clone(&stored.topic)),
        };
        Ok((result, pending))
    })
}
