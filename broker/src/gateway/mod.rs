//! Serves gRPC clients (5.x): translates their calls into the requests of remoting clients, which
//! the broker then serves as usual. [`session`] is the connection of a client, [`messages`] and
//! [`route`] translate.

mod messages;
mod route;
mod session;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::pop::PopQueueId;
use broker_core::pop::handle::ReceiptHandle;
use broker_core::pop::queue::{MAX_BATCH, PopBatchId};
use broker_core::pop::record::PopLeaseRecordWriter;
use futures::channel::mpsc;
use futures::future::join_all;
use futures::{SinkExt, StreamExt};
use grpc::message::*;
use grpc::{GrpcCallContext, GrpcError, GrpcRequestStream, GrpcServerLimits, code};
use parking_lot::Mutex;
use protocol::header::{
    AckMessageRequestHeader, ChangeInvisibleTimeRequestHeader, ChangeInvisibleTimeResponseHeader,
    ConsumerSendMsgBackRequestHeader, EndTransactionRequestHeader, PopMessageRequestHeader,
    RecallMessageRequestHeader, RecallMessageResponseHeader, SendMessageResponseHeader,
};
use protocol::message::{MessageRecordView, sys_flag};
use protocol::{RemotingCommand, request_code};
use remoting::signature::SigningKey;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use self::messages::TransactionId;
use self::route::GrpcEndpointMapping;
use self::session::{DISCONNECTED_LEASE_MS, GrpcSession, LEASE_MS};
use crate::messaging::leases::{self, LeasedMessageRef};
use crate::processor::{self, RequestDispatcher};

/// Longest request: 32 messages of 4 MiB, as in upstream.
const REQUEST_BYTES: usize = 130 << 20;
/// Calls of a connection at the same time.
const MAX_CONCURRENT_CALLS: u32 = 10_000;
/// How long calls may go on after a shutdown was requested.
const LINGER: Duration = Duration::from_secs(1);
/// Interval in which the leases of push consumers are looked at.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Time from a pop of a push consumer until the log names it as the holder. The response must have
/// left by then: if the broker fails before, the next master would renew the leases for hours,
/// for a client that never got the messages. Most messages are acknowledged sooner anyway.
const HOLDER_RECORD_DELAY: Duration = Duration::from_millis(50);
/// Limit for a call whose client did not say how long it waits.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time that a consumer waits for messages in one call.
const MAX_POLL: Duration = Duration::from_secs(20);
/// The response of a poll must be on its way this long before the client gives up.
const POLL_MARGIN: Duration = Duration::from_millis(500);
/// Limits for the time that a consumer has for a message, in ms.
const INVISIBLE_MS: std::ops::RangeInclusive<i64> = 10_000..=12 * 3_600_000;
/// Commands that may wait for a client.
const MAX_QUEUED_COMMANDS: usize = 1_024;
/// How long an acknowledgement waits until the leases have been read from the log.
const LEASE_LOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Where a new group begins: at the last message.
const FROM_LAST: i32 = 1;

/// What all sessions share.
pub(crate) struct GrpcGateway {
    broker: Arc<BrokerState>,
    door: Arc<RequestDispatcher>,
    way: GrpcEndpointMapping,
    local: SocketAddr,
    most_sessions: usize,
    sessions: Mutex<HashMap<String, Arc<GrpcSession>>>,
}

/// Serves gRPC clients until `stop` is cancelled. `is_outside`: they cannot reach the brokers' own
/// addresses.
pub(crate) async fn serve(
    door: Arc<RequestDispatcher>,
    listener: TcpListener,
    is_outside: bool,
    stop: CancellationToken,
) {
    let broker = Arc::clone(&door.context.state);
    let remoting = broker.node.listen_address();
    let local = listener.local_addr().unwrap_or(remoting);
    let raw = &broker.node.settings.raw;
    let connections = usize::try_from(raw.max_connections).unwrap_or(1);
    let gateway = Arc::new(GrpcGateway {
        way: GrpcEndpointMapping {
            distance: i32::from(raw.grpc_server_port) - i32::from(remoting.port()),
            is_outside,
        },
        local,
        most_sessions: connections,
        sessions: Mutex::default(),
        broker,
        door,
    });
    let limits = GrpcServerLimits {
        connections,
        requests: MAX_CONCURRENT_CALLS,
        request_bytes: REQUEST_BYTES,
        linger: LINGER,
    };
    let tls = Arc::clone(&gateway.broker.node.tls);
    let accept = move |stream| {
        let tls = Arc::clone(&tls);
        async move { tls.accept_or_log(stream).await.ok() }
    };
    let serving = grpc::serve(listener, accept, limits, Arc::clone(&gateway), stop.clone());
    let renewing = async {
        while tokio::time::timeout(RENEW_INTERVAL, stop.cancelled())
            .await
            .is_err()
        {
            gateway.renew();
        }
        for session in gateway.sessions.lock().values() {
            session.record_holder(&gateway.broker, usize::MAX);
            session.close();
        }
    };
    tokio::join!(serving, renewing);
}

/// Responses that say in a field whether the call has succeeded.
trait GrpcResponseWithStatus: Default {
    fn with(self, status: Status) -> Self;
}

macro_rules! answers {
    ($($name:ident)*) => {
        $(impl GrpcResponseWithStatus for $name {
            fn with(mut self, status: Status) -> Self {
                self.status = Some(status);
                self
            }
        })*
    };
}

answers! {
    QueryRouteResponse QueryAssignmentResponse HeartbeatResponse NotifyClientTerminationResponse ChangeInvisibleDurationResponse
    ForwardMessageToDeadLetterQueueResponse EndTransactionResponse RecallMessageResponse
}

fn answer<A: GrpcResponseWithStatus>(result: Result<A, Status>) -> A {
    match result {
        Ok(answer) => answer.with(Status::ok()),
        Err(status) => A::default().with(status),
    }
}

/// The status of a call with several outcomes.
fn combined_status<'a>(mut all: impl Iterator<Item = &'a Option<Status>>) -> Status {
    let Some(Some(first)) = all.next() else {
        return Status::new(code::BAD_REQUEST, "the request is empty");
    };
    if all.all(|other| other.as_ref().is_some_and(|other| other.code == first.code)) {
        first.clone()
    } else {
        Status::new(code::MULTIPLE_RESULTS, "see the entries")
    }
}

fn topic_of(resource: Option<Resource>) -> Result<String, Status> {
    let name = resource.unwrap_or_default().name;
    match broker_core::metadata::topic::validate_name(&name) {
        Ok(()) => Ok(name),
        Err(error) => Err(Status::new(code::ILLEGAL_TOPIC, error)),
    }
}

fn group_of(resource: Option<Resource>) -> Result<String, Status> {
    let name = resource.unwrap_or_default().name;
    if name.trim().is_empty() {
        Err(Status::new(
            code::ILLEGAL_CONSUMER_GROUP,
            "the name of the consumer group is empty",
        ))
    } else {
        Ok(name)
    }
}

/// The filter of a subscription: its type in remoting, and the expression.
fn filter_of(filter: Option<&FilterExpression>) -> (&'static str, &str) {
    match filter {
        Some(expression) if expression.kind == filter::SQL => ("SQL92", &expression.expression),
        Some(expression) if !expression.expression.is_empty() => ("TAG", &expression.expression),
        _ => ("TAG", "*"),
    }
}

/// The acknowledgement of one message.
struct PopAckTarget {
    group: String,
    topic: String,
    handle: ReceiptHandle,
}

impl PopAckTarget {
    fn claim(&self) -> LeasedMessageRef<'_> {
        LeasedMessageRef {
            group: &self.group,
            topic: &self.topic,
            queue: self.handle.queue,
            batch: self.handle.batch,
            offset: self.handle.offset,
        }
    }

    /// The topic in which the message is stored.
    fn stored(&self) -> String {
        let source = self.handle.queue.source;
        source.topic(&self.group, &self.topic).into_owned()
    }

    fn acknowledgement(&self) -> RemotingCommand {
        RemotingCommand::request(request_code::ACK_MESSAGE).with_header(&AckMessageRequestHeader {
            consumer_group: self.group.clone(),
            topic: self.stored(),
            queue_id: self.handle.queue.id,
            extra_info: self.handle.to_string(),
            offset: self.handle.offset,
        })
    }
}

impl GrpcGateway {
    /// Refuses requests without a valid account, if access control is on.
    fn authenticate(&self, from: &GrpcCallContext) -> Result<(), Status> {
        let Some(guard) = &self.door.authorizer else {
            return Ok(());
        };
        let signed = &from.signed;
        let is_signed =
            |secret: &SigningKey| secret.has_signed(signed.text.as_bytes(), &signed.signature);
        processor::refuse_unsigned(guard, from.peer, &signed.access_key, is_signed)
            .map_err(|denied| Status::new(code::UNAUTHORIZED, denied.to_string()))
    }

    fn session(&self, from: &GrpcCallContext) -> Result<Arc<GrpcSession>, Status> {
        self.authenticate(from)?;
        if from.client_id.is_empty() {
            return Err(Status::new(
                code::CLIENT_ID_REQUIRED,
                "the header x-mq-client-id is missing",
            ));
        }
        let mut sessions = self.sessions.lock();
        if let Some(session) = sessions.get(&from.client_id)
            && session.belongs_to(from)
        {
            return Ok(Arc::clone(session));
        }
        if sessions.len() >= self.most_sessions {
            return Err(Status::new(
                code::TOO_MANY_REQUESTS,
                "the broker has too many clients",
            ));
        }
        let session = Arc::new(GrpcSession::open(&self.door, from, self.local));
        if let Some(before) = sessions.insert(from.client_id.clone(), Arc::clone(&session)) {
            before.close();
            before.renew(&self.broker);
        }
        Ok(session)
    }

    fn renew(&self) {
        let all: Vec<Arc<GrpcSession>> = self.sessions.lock().values().cloned().collect();
        for session in &all {
            session.check_idle();
            session.renew(&self.broker);
        }
        self.sessions.lock().retain(|_, session| session.is_open());
    }

    async fn queues(&self, topic: &str) -> Result<Vec<MessageQueue>, Status> {
        route::queues(&self.broker, self.way, topic).await
    }

    fn is_ordered(&self, group: &str) -> bool {
        let config = self.broker.metadata.groups.find(group);
        config.is_some_and(|config| config.consume_message_orderly)
    }

    async fn send(
        &self,
        session: &GrpcSession,
        patience: Duration,
        mut message: Message,
    ) -> Result<SendResultEntry, Status> {
        let name = topic_of(message.topic.take())?;
        let Some(topic) = self.broker.metadata.topics.get(&name) else {
            return Err(Status::new(
                code::TOPIC_NOT_FOUND,
                format!("the topic {name} does not exist: create it first"),
            ));
        };
        let config = self.broker.node.config();
        let most = usize::try_from(config.max_message_size).unwrap_or(0);
        let sent = messages::validate_message(&name, message, most)?;
        let attribute = topic.config.attributes.get("message.type");
        if !messages::accepted_message_types(attribute.map(String::as_str)).contains(&sent.kind) {
            return Err(Status::new(
                code::MESSAGE_PROPERTY_CONFLICT_WITH_TYPE,
                format!(
                    "the topic {name} takes only messages of the type {}",
                    attribute.map_or("NORMAL", String::as_str)
                ),
            ));
        }
        let is_half = sent.kind == message_type::TRANSACTION;
        if session.add_publication(&name) && is_half {
            // Otherwise nobody could be asked for the transaction until the next heartbeat.
            session.heartbeat().await?;
        }
        let queues = topic.config.write_queue_nums;
        let group = sent.group.as_deref();
        let queue = group.map_or(-1, |group| messages::queue_of_group(group, queues));
        let flags = if is_half {
            sys_flag::TRANSACTION_PREPARED
        } else {
            0
        };
        let born = match sent.born_timestamp {
            0 => self.broker.node.clock.now_ms(),
            time => time,
        };
        // Only the fields that the broker reads, because serializing the whole header was a tenth
        // of the cost of a send.
        let request = RemotingCommand::request(request_code::SEND_MESSAGE_V2)
            .with_ext("a", &*name)
            .with_ext("b", &*name)
            .with_ext("e", queue.to_string())
            .with_ext("f", flags.to_string())
            .with_ext("g", born.to_string())
            .with_ext("i", sent.properties)
            .with_body(sent.body);
        let response = session.invoke(request, patience).await?;
        let stored: SendMessageResponseHeader = response.header().map_err(unreadable)?;
        let transaction =
            TransactionId::of_send(&stored.msg_id, stored.queue_offset, &sent.message_id);
        let transaction = transaction.filter(|_| is_half);
        Ok(SendResultEntry {
            status: Some(Status::ok()),
            transaction_id: transaction.map_or_else(String::new, |id| id.to_string()),
            message_id: sent.message_id,
            offset: stored.queue_offset,
            recall_handle: stored.recall_handle.unwrap_or_default(),
        })
    }

    /// Pops messages. If the client has gone meanwhile, they are free soon.
    async fn receive(
        self: &Arc<Self>,
        from: GrpcCallContext,
        request: ReceiveMessageRequest,
    ) -> Result<Vec<Message>, Status> {
        let session = self.session(&from)?;
        let group = group_of(request.group)?;
        let queue = request.message_queue.unwrap_or_default();
        let topic = topic_of(queue.topic)?;
        let (kind, expression) = filter_of(request.filter_expression.as_ref());
        let is_push = request.auto_renew;
        let asked = request.invisible_duration.map(|time| time.millis());
        let invisible = match asked {
            Some(time) if !is_push => time,
            _ => LEASE_MS,
        };
        if !INVISIBLE_MS.contains(&invisible) {
            return Err(Status::new(
                code::ILLEGAL_INVISIBLE_TIME,
                "the invisible duration must lie between 10 seconds and 12 hours",
            ));
        }
        let is_new = session.add_subscription(&group, &topic, (kind, expression), is_push);
        if is_new {
            session.heartbeat().await?;
        }
        let asked = request
            .long_polling_timeout
            .map(|time| time.millis())
            .and_then(|time| u64::try_from(time).ok());
        let poll = asked.map_or(MAX_POLL, Duration::from_millis).min(MAX_POLL);
        let left = from.timeout.unwrap_or(MAX_POLL + POLL_MARGIN);
        let poll = poll.min(left.saturating_sub(POLL_MARGIN));
        let is_ordered = self.is_ordered(&group);
        let most = i32::try_from(MAX_BATCH).unwrap_or(1);
        let header = PopMessageRequestHeader {
            consumer_group: group.clone(),
            topic: topic.clone(),
            // A push consumer polls all its queues at once, a simple one only one after the other.
            queue_id: if is_ordered && is_push { queue.id } else { -1 },
            max_msg_nums: request.batch_size.clamp(1, most),
            invisible_time: invisible,
            poll_time: i64::try_from(poll.as_millis()).unwrap_or(0),
            born_time: 0,
            init_mode: FROM_LAST,
            exp_type: Some(kind.to_owned()),
            exp: Some(expression.to_owned()),
            order: Some(is_ordered),
            attempt_id: request.attempt_id.filter(|_| is_ordered),
        };
        let command = RemotingCommand::request(request_code::POP_MESSAGE).with_header(&header);
        let (tell, told) = oneshot::channel();
        let gateway = Arc::clone(self);
        // The call ends when the client goes, but the broker must know what becomes of the
        // messages.
        tokio::spawn(async move {
            let response = session.invoke(command, poll + DEFAULT_CALL_TIMEOUT).await;
            let (messages, batches) = match response {
                Ok(response) => {
                    let (messages, batches) = gateway.popped(&header, &response);
                    (Ok(messages), batches)
                }
                Err(status) => (Err(status), BTreeMap::new()),
            };
            let is_gone = tell.send(messages).is_err();
            if is_gone {
                gateway.give_back(&header, &batches);
            } else if is_push && !batches.is_empty() {
                let count = batches.len();
                for (queue, batch) in batches {
                    session.track_leases(&header.consumer_group, &header.topic, queue, batch);
                }
                tokio::time::sleep(HOLDER_RECORD_DELAY).await;
                session.record_holder(&gateway.broker, count);
            }
        });
        told.await.unwrap_or_else(|_| {
            let text = "the broker is shutting down";
            Err(Status::new(code::INTERNAL_SERVER_ERROR, text))
        })
    }

    /// The messages of a response, and the batch from each queue.
    fn popped(
        &self,
        header: &PopMessageRequestHeader,
        response: &RemotingCommand,
    ) -> (Vec<Message>, BTreeMap<PopQueueId, PopBatchId>) {
        let mut batches = BTreeMap::new();
        let mut all = Vec::new();
        for popped in messages::popped(response, self.broker.node.name()) {
            batches.insert(popped.handle.queue, popped.handle.batch);
            let mut message = messages::to_grpc_message(&popped.record);
            message.topic = Some(Resource::named(&*header.topic));
            let system = message.system_properties.get_or_insert_default();
            system.receipt_handle = Some(popped.handle.to_string());
            system.delivery_attempt = Some(popped.repeats.saturating_add(1));
            system.invisible_duration = Some(messages::duration(header.invisible_time));
            all.push(message);
        }
        (all, batches)
    }

    fn give_back(
        &self,
        header: &PopMessageRequestHeader,
        batches: &BTreeMap<PopQueueId, PopBatchId>,
    ) {
        let (group, topic) = (&header.consumer_group, &header.topic);
        let mut writer = PopLeaseRecordWriter::default();
        for (queue, batch) in batches {
            let place = (*queue, *batch);
            leases::renew(
                &self.broker,
                group,
                topic,
                place,
                DISCONNECTED_LEASE_MS,
                None,
                &mut writer,
            );
        }
        match leases::store(&self.broker, &mut writer) {
            Ok(_) => self.broker.store.drive(),
            Err(error) => {
                tracing::debug!(%error, "messages of a consumer that has gone stay on lease")
            }
        }
    }

    /// Finds the message of a handle.
    async fn resolve_handle(
        &self,
        group: &str,
        topic: &str,
        handle: &str,
    ) -> Result<PopAckTarget, Status> {
        let invalid = |text: &str| Status::new(code::INVALID_RECEIPT_HANDLE, text);
        let handle: ReceiptHandle = handle
            .parse()
            .map_err(|_| invalid("this is no receipt handle"))?;
        if *handle.broker_name != *self.broker.node.name() {
            return Err(invalid("the receipt handle is from another broker"));
        }
        if self.broker.node.is_master() {
            let known = tokio::time::timeout(LEASE_LOAD_TIMEOUT, self.broker.leases.wait_loaded());
            let _ = known.await;
        }
        Ok(PopAckTarget {
            group: group.to_owned(),
            topic: topic.to_owned(),
            handle,
        })
    }

    /// Refuses an expired handle, because another consumer may have the message by now. Only the
    /// master can tell; others pass requests on to it.
    fn check_held(&self, claimed: &PopAckTarget) -> Result<(), Status> {
        let is_master = self.broker.node.is_master();
        if !is_master || leases::is_held(&self.broker, &claimed.claim()) {
            Ok(())
        } else {
            Err(Status::new(
                code::INVALID_RECEIPT_HANDLE,
                "the receipt handle has expired, or the message is acknowledged",
            ))
        }
    }

    async fn acknowledge(
        &self,
        session: &GrpcSession,
        (group, topic): (&str, &str),
        handle: &str,
    ) -> Result<(), Status> {
        let claimed = self.resolve_handle(group, topic, handle).await?;
        if let Err(expired) = self.check_held(&claimed) {
            // The client repeats an acknowledgement if it got no response to the first one.
            let ends = claimed.handle.batch.pop_time + claimed.handle.invisible_ms;
            let is_repeated = self.broker.node.clock.now_ms() < ends
                && leases::is_acknowledged(&self.broker, &claimed.claim());
            return if is_repeated { Ok(()) } else { Err(expired) };
        }
        let done = session
            .invoke(claimed.acknowledgement(), DEFAULT_CALL_TIMEOUT)
            .await;
        done.map(|_| ())
    }

    async fn change(
        &self,
        from: &GrpcCallContext,
        request: ChangeInvisibleDurationRequest,
    ) -> Result<ChangeInvisibleDurationResponse, Status> {
        let session = self.session(from)?;
        let (group, topic) = (group_of(request.group)?, topic_of(request.topic)?);
        let time = request.invisible_duration.unwrap_or_default().millis();
        if !(0..=*INVISIBLE_MS.end()).contains(&time) {
            return Err(Status::new(
                code::ILLEGAL_INVISIBLE_TIME,
                "the invisible duration must lie between 0 and 12 hours",
            ));
        }
        let claimed = self
            .resolve_handle(&group, &topic, &request.receipt_handle)
            .await?;
        self.check_held(&claimed)?;
        let header = ChangeInvisibleTimeRequestHeader {
            topic: claimed.stored(),
            consumer_group: group,
            queue_id: claimed.handle.queue.id,
            extra_info: claimed.handle.to_string(),
            offset: claimed.handle.offset,
            invisible_time: time,
        };
        let command = RemotingCommand::request(request_code::CHANGE_MESSAGE_INVISIBLETIME);
        let response = session
            .invoke(command.with_header(&header), DEFAULT_CALL_TIMEOUT)
            .await?;
        let new: ChangeInvisibleTimeResponseHeader = response.header().map_err(unreadable)?;
        let handle = ReceiptHandle {
            batch: PopBatchId {
                start: claimed.handle.offset,
                pop_time: new.pop_time,
            },
            invisible_ms: new.invisible_time,
            ..claimed.handle
        };
        Ok(ChangeInvisibleDurationResponse {
            receipt_handle: handle.to_string(),
            ..ChangeInvisibleDurationResponse::default()
        })
    }

    /// Copies a message to the dead-letter topic and acknowledges it. If the broker stops in
    /// between, both topics have it.
    async fn move_to_dlq(
        &self,
        from: &GrpcCallContext,
        request: ForwardMessageToDeadLetterQueueRequest,
    ) -> Result<ForwardMessageToDeadLetterQueueResponse, Status> {
        let session = self.session(from)?;
        let (group, topic) = (group_of(request.group)?, topic_of(request.topic)?);
        let claimed = self
            .resolve_handle(&group, &topic, &request.receipt_handle)
            .await?;
        self.check_held(&claimed)?;
        let (broker, stored) = (Arc::clone(&self.broker), claimed.stored());
        let (queue_id, offset) = (claimed.handle.queue.id, claimed.handle.offset);
        let found = tokio::task::spawn_blocking(move || {
            let bytes = leases::record_at(&broker, &stored, queue_id, offset)?;
            MessageRecordView::parse(&bytes)
                .ok()
                .map(|record| record.physical_offset)
        });
        let Ok(Some(position)) = found.await else {
            return Err(Status::new(
                code::MESSAGE_NOT_FOUND,
                "the message is no longer in the log",
            ));
        };
        let header = ConsumerSendMsgBackRequestHeader {
            offset: position,
            group,
            delay_level: -1,
            origin_msg_id: Some(request.message_id),
            origin_topic: Some(topic),
            unit_mode: None,
            max_reconsume_times: None,
        };
        let command = RemotingCommand::request(request_code::CONSUMER_SEND_MSG_BACK);
        session
            .invoke(command.with_header(&header), DEFAULT_CALL_TIMEOUT)
            .await?;
        session
            .invoke(claimed.acknowledgement(), DEFAULT_CALL_TIMEOUT)
            .await?;
        Ok(ForwardMessageToDeadLetterQueueResponse::default())
    }

    async fn end(
        &self,
        from: &GrpcCallContext,
        request: EndTransactionRequest,
    ) -> Result<EndTransactionResponse, Status> {
        let session = self.session(from)?;
        let topic = topic_of(request.topic)?;
        let id = TransactionId::parse(&request.transaction_id).ok_or_else(|| {
            Status::new(
                code::INVALID_TRANSACTION_ID,
                "this is no id of a transaction",
            )
        })?;
        let header = EndTransactionRequestHeader {
            topic: Some(topic.clone()),
            producer_group: topic,
            tran_state_table_offset: id.queue_offset,
            commit_log_offset: id.log_offset,
            commit_or_rollback: match request.resolution {
                resolution::COMMIT => sys_flag::TRANSACTION_COMMIT,
                resolution::ROLLBACK => sys_flag::TRANSACTION_ROLLBACK,
                _ => 0,
            },
            from_transaction_check: false,
            msg_id: request.message_id,
            transaction_id: Some(id.message_id.into_owned()),
        };
        let command = RemotingCommand::request(request_code::END_TRANSACTION);
        session
            .invoke(command.with_header(&header), DEFAULT_CALL_TIMEOUT)
            .await?;
        Ok(EndTransactionResponse::default())
    }

    async fn recall(
        &self,
        from: &GrpcCallContext,
        request: RecallMessageRequest,
    ) -> Result<RecallMessageResponse, Status> {
        let session = self.session(from)?;
        let topic = topic_of(request.topic)?;
        let header = RecallMessageRequestHeader {
            producer_group: Some(topic.clone()),
            topic,
            recall_handle: request.recall_handle,
        };
        let command = RemotingCommand::request(request_code::RECALL_MESSAGE);
        let response = session
            .invoke(command.with_header(&header), DEFAULT_CALL_TIMEOUT)
            .await?;
        let recalled: RecallMessageResponseHeader = response.header().map_err(unreadable)?;
        Ok(RecallMessageResponse {
            message_id: recalled.msg_id,
            ..RecallMessageResponse::default()
        })
    }

    /// Registers a client with its settings and returns them with the decisions of the broker.
    async fn negotiate_settings(
        &self,
        session: &GrpcSession,
        mut settings: Settings,
    ) -> Result<Settings, GrpcError> {
        let refuse = |status: Status| GrpcError::invalid_argument(status.message);
        if let Some(publishing) = &mut settings.publishing {
            for topic in publishing.topics.clone() {
                session.add_publication(&topic_of(Some(topic)).map_err(refuse)?);
            }
            session.heartbeat().await.map_err(refuse)?;
            publishing.max_body_size = self.broker.node.config().max_message_size;
            publishing.validate_message_type = true;
            settings.backoff_policy = Some(producer_backoff());
        } else if let Some(subscription) = &mut settings.subscription {
            let group = group_of(subscription.group.clone()).map_err(refuse)?;
            let kind = settings.client_type.unwrap_or_default();
            session.join_group(&group, kind);
            for entry in &subscription.subscriptions {
                let topic = topic_of(entry.topic.clone()).map_err(refuse)?;
                let filter = filter_of(entry.expression.as_ref());
                session.add_subscription(
                    &group,
                    &topic,
                    filter,
                    kind == client_type::PUSH_CONSUMER,
                );
            }
            session.heartbeat().await.map_err(refuse)?;
            subscription.fifo = Some(self.is_ordered(&group));
            subscription.receive_batch_size = i32::try_from(MAX_BATCH).ok();
            subscription.long_polling_timeout = Some(MAX_POLL.into());
            settings.backoff_policy = Some(self.consumer_backoff(&group));
        } else {
            return Err(GrpcError::invalid_argument(
                "the settings must have publishing or subscription",
            ));
        }
        settings.metric = Some(Metric::default());
        Ok(settings)
    }

    /// A message that a push consumer could not handle comes again after these times.
    fn consumer_backoff(&self, group: &str) -> RetryPolicy {
        let config = self.broker.metadata.groups.find(group);
        let own = config
            .as_ref()
            .and_then(|config| messages::retry_times(&config.group_retry_policy));
        let next = own
            .unwrap_or_else(|| {
                let levels = self.broker.schedule.levels();
                (1..=levels.max())
                    .map(|level| levels.delay_ms(level))
                    .collect()
            })
            .into_iter()
            .map(messages::duration);
        RetryPolicy {
            max_attempts: config
                .map_or(16, |config| config.retry_max_times)
                .saturating_add(1),
            exponential_backoff: None,
            customized_backoff: Some(CustomizedBackoff {
                next: next.collect(),
            }),
        }
    }
}

/// How producers repeat a send that has failed.
fn producer_backoff() -> RetryPolicy {
    RetryPolicy {
        max_attempts: 3,
        exponential_backoff: Some(ExponentialBackoff {
            initial: Some(messages::duration(10)),
            max: Some(messages::duration(1_000)),
            multiplier: 2.0,
        }),
        customized_backoff: None,
    }
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::new(code::INTERNAL_SERVER_ERROR, error.to_string())
}

/// The service is shared between calls, and some continue when their client has gone.
impl grpc::MessagingService for GrpcGateway {
    async fn query_route(
        &self,
        from: GrpcCallContext,
        request: QueryRouteRequest,
    ) -> QueryRouteResponse {
        let found = async {
            self.authenticate(&from)?;
            let mut message_queues = self.queues(&topic_of(request.topic)?).await?;
            // A simple consumer asks one queue after the other, and would wait at each of an empty
            // broker.
            if self
                .sessions
                .lock()
                .get(&from.client_id)
                .is_some_and(|session| session.is_simple_consumer())
            {
                message_queues = route::assigned(message_queues, false);
            }
            Ok(QueryRouteResponse {
                message_queues,
                ..QueryRouteResponse::default()
            })
        };
        answer(found.await)
    }

    async fn query_assignment(
        &self,
        from: GrpcCallContext,
        request: QueryAssignmentRequest,
    ) -> QueryAssignmentResponse {
        let found = async {
            self.authenticate(&from)?;
            let group = group_of(request.group)?;
            let queues = self.queues(&topic_of(request.topic)?).await?;
            let assigned = route::assigned(queues, self.is_ordered(&group));
            if assigned.is_empty() {
                return Err(Status::new(code::FORBIDDEN, "no queue can be read"));
            }
            let assignment = |queue| Assignment {
                message_queue: Some(queue),
            };
            Ok(QueryAssignmentResponse {
                assignments: assigned.into_iter().map(assignment).collect(),
                ..QueryAssignmentResponse::default()
            })
        };
        answer(found.await)
    }

    async fn heartbeat(
        &self,
        from: GrpcCallContext,
        request: HeartbeatRequest,
    ) -> HeartbeatResponse {
        let done = async {
            let session = self.session(&from)?;
            if let Some(group) = request.group.filter(|group| !group.name.is_empty()) {
                session.join_group(&group.name, request.client_type);
            }
            session.heartbeat().await?;
            Ok(HeartbeatResponse::default())
        };
        answer(done.await)
    }

    async fn notify_client_termination(
        &self,
        from: GrpcCallContext,
        _: NotifyClientTerminationRequest,
    ) -> NotifyClientTerminationResponse {
        let ended = self.authenticate(&from).map(|()| {
            let mut sessions = self.sessions.lock();
            let is_own = |session: &&Arc<GrpcSession>| session.belongs_to(&from);
            if sessions.get(&from.client_id).filter(is_own).is_some()
                && let Some(session) = sessions.remove(&from.client_id)
            {
                drop(sessions);
                session.close();
                // Others get soon what the client has not handled.
                session.renew(&self.broker);
            }
            NotifyClientTerminationResponse::default()
        });
        answer(ended)
    }

    async fn send_message(
        &self,
        from: GrpcCallContext,
        request: SendMessageRequest,
    ) -> SendMessageResponse {
        let session = match self.session(&from) {
            Ok(session) => session,
            Err(status) => {
                return SendMessageResponse {
                    status: Some(status),
                    entries: Vec::new(),
                };
            }
        };
        let patience = from.timeout.unwrap_or(DEFAULT_CALL_TIMEOUT);
        let send = |message| self.send(&session, patience, message);
        let entry = |sent: Result<SendResultEntry, Status>| {
            sent.unwrap_or_else(|status| SendResultEntry {
                status: Some(status),
                ..SendResultEntry::default()
            })
        };
        let sent = join_all(request.messages.into_iter().map(send)).await;
        let entries: Vec<SendResultEntry> = sent.into_iter().map(entry).collect();
        SendMessageResponse {
            status: Some(combined_status(entries.iter().map(|entry| &entry.status))),
            entries,
        }
    }

    async fn receive_message(
        self: Arc<Self>,
        from: GrpcCallContext,
        request: ReceiveMessageRequest,
    ) -> Vec<ReceiveMessageResponse> {
        let status = |status| ReceiveMessageResponse {
            status: Some(status),
            ..ReceiveMessageResponse::default()
        };
        let messages = match self.receive(from, request).await {
            Ok(messages) => messages,
            Err(error) => return vec![status(error)],
        };
        let now = self.broker.node.clock.now_ms();
        let message = |message| ReceiveMessageResponse {
            message: Some(message),
            ..ReceiveMessageResponse::default()
        };
        let end = ReceiveMessageResponse {
            delivery_timestamp: Some(Timestamp::of_millis(now)),
            ..ReceiveMessageResponse::default()
        };
        let begin = status(Status::ok());
        let messages = messages.into_iter().map(message);
        std::iter::once(begin)
            .chain(messages)
            .chain([end])
            .collect()
    }

    async fn ack_message(
        &self,
        from: GrpcCallContext,
        request: AckMessageRequest,
    ) -> AckMessageResponse {
        let checked = self.session(&from).and_then(|session| {
            let (group, topic) = (group_of(request.group)?, topic_of(request.topic)?);
            Ok((session, group, topic))
        });
        let (session, group, topic) = match checked {
            Ok(checked) => checked,
            Err(status) => {
                return AckMessageResponse {
                    status: Some(status),
                    entries: Vec::new(),
                };
            }
        };
        let place = (&*group, &*topic);
        let session = &session;
        let entries = request.entries.into_iter().map(|entry| async move {
            let done = self
                .acknowledge(session, place, &entry.receipt_handle)
                .await;
            AckMessageResultEntry {
                message_id: entry.message_id,
                receipt_handle: entry.receipt_handle,
                status: Some(done.err().unwrap_or_else(Status::ok)),
            }
        });
        let entries = join_all(entries).await;
        AckMessageResponse {
            status: Some(combined_status(entries.iter().map(|entry| &entry.status))),
            entries,
        }
    }

    async fn change_invisible_duration(
        &self,
        from: GrpcCallContext,
        request: ChangeInvisibleDurationRequest,
    ) -> ChangeInvisibleDurationResponse {
        answer(self.change(&from, request).await)
    }

    async fn forward_to_dead_letter_queue(
        &self,
        from: GrpcCallContext,
        request: ForwardMessageToDeadLetterQueueRequest,
    ) -> ForwardMessageToDeadLetterQueueResponse {
        answer(self.move_to_dlq(&from, request).await)
    }

    async fn end_transaction(
        &self,
        from: GrpcCallContext,
        request: EndTransactionRequest,
    ) -> EndTransactionResponse {
        answer(self.end(&from, request).await)
    }

    async fn recall_message(
        &self,
        from: GrpcCallContext,
        request: RecallMessageRequest,
    ) -> RecallMessageResponse {
        answer(self.recall(&from, request).await)
    }

    async fn telemetry(
        self: Arc<Self>,
        from: GrpcCallContext,
        mut reports: GrpcRequestStream,
    ) -> Result<grpc::TelemetryCommandStream, GrpcError> {
        let session = self
            .session(&from)
            .map_err(|status| GrpcError::invalid_argument(status.message))?;
        let (mut commands, stream) = mpsc::channel(MAX_QUEUED_COMMANDS);
        session.attach(commands.clone());
        tokio::spawn(async move {
            while let Ok(Some(report)) = reports.next::<TelemetryCommand>().await {
                // Responses of the client to other commands have no effect here.
                let Some(settings) = report.settings else {
                    continue;
                };
                let settled = self.negotiate_settings(&session, settings).await;
                let is_refused = settled.is_err();
                let command = settled.map(|settings| TelemetryCommand {
                    status: Some(Status::ok()),
                    settings: Some(settings),
                    ..TelemetryCommand::default()
                });
                if commands.send(command).await.is_err() || is_refused {
                    break;
                }
            }
            session.detach(&commands);
        });
        Ok(stream.boxed())
    }
}
