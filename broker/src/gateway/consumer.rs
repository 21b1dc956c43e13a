//! The gRPC calls of consumers: receiving messages, acknowledging them, changing their invisible
//! time, and moving them to the dead-letter topic.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::pop::handle::ReceiptHandle;
use broker_core::pop::queue::{MAX_BATCH, PopBatchId};
use broker_core::pop::record::PopLeaseRecordEncoder;
use grpc::code;
use grpc::message::*;
use protocol::header::{
    AckMessageRequestHeader, ChangeInvisibleTimeRequestHeader, ChangeInvisibleTimeResponseHeader,
    PopLiteMessageRequestHeader, PopMessageRequestHeader,
};
use protocol::{RemotingCommand, request_code};
use tokio::time::Instant;

use super::delivery::ReceiveMessageStream;
use super::retry_policy::{MAX_INVISIBLE_MS, ordered_batch_size};
use super::session::{GrpcSession, LEASE_MS};
use super::trace::is_ok;
use super::{GrpcCaller, GrpcGateway, filter_of, group_of};
use crate::append::group_commit::DurabilityRequirement;
use crate::authorization::Authorized;
use crate::blocking::run_with_permit;
use crate::forward::{ForwardPolicy, MasterLink};
use crate::pop::consume_request::ConsumeAuthorizationRequest;
use crate::pop::leases::{self, InvisibleTimeChange, PopAckOutcome, PoppedMessageId};
use crate::pop::pop_request::{self, PopOptions};
use crate::pop::send_back::{SendBackRequest, send_back, wait_for_retry_quota};
use crate::pop::{self, EmptyPopReason, PopAttemptOutcome, PopResult, ValidatedPopRequest};
use crate::request_error::RequestError;

/// Longest time that a consumer waits for messages in one call.
pub(super) const MAX_POLL: Duration = Duration::from_secs(20);
/// The response to a poll must be sent this long before the client's timeout.
const POLL_MARGIN: Duration = Duration::from_millis(500);
/// The allowed range of the invisible time, in ms. This is how long a consumer may take to process
/// a message.
const INVISIBLE_MS: RangeInclusive<i64> = 10_000..=MAX_INVISIBLE_MS;
/// Limit on the acknowledgements that one call has in flight to the master.
const MAX_FORWARDED_ACKS: usize = MAX_BATCH;
/// The maximum number of messages that one call acknowledges.
const MAX_ACK_ENTRIES: usize = 10_000;

/// Returns how long a receive call waits for messages, if the client asks for `requested_ms` and
/// abandons the call after `timeout`.
pub(super) fn poll_time(requested_ms: Option<i64>, timeout: Option<Duration>) -> Duration {
    let poll = requested_ms
        .and_then(|millis| u64::try_from(millis).ok())
        .map_or(MAX_POLL, Duration::from_millis)
        .min(MAX_POLL);
    timeout.map_or(poll, |timeout| {
        poll.min(timeout.saturating_sub(POLL_MARGIN))
    })
}

/// Holds the messages that were leased for a receive call. If the call ends without delivering the
/// messages, dropping this guard makes them available again soon.
struct UndeliveredPopGuard<'a> {
    broker: &'a BrokerState,
    request: &'a ValidatedPopRequest,
    popped: Option<PopResult>,
}

impl Drop for UndeliveredPopGuard<'_> {
    fn drop(&mut self) {
        if let Some(popped) = &self.popped {
            pop::release_undelivered(self.broker, self.request, popped);
        }
    }
}

fn invalid_handle(text: &str) -> Status {
    Status::new(code::INVALID_RECEIPT_HANDLE, text)
}

fn foreign_handle() -> Status {
    invalid_handle("the receipt handle is from another broker")
}

/// Returns the status for a receipt handle whose lease has ended. Another consumer may have the
/// message by now.
fn expired_handle() -> Status {
    invalid_handle("the receipt handle has expired, or the message is acknowledged")
}

pub(super) fn no_message() -> Status {
    Status::new(code::MESSAGE_NOT_FOUND, "NO_MESSAGE_IN_QUEUE")
}

impl GrpcGateway {
    /// Serves a gRPC consumer's receive call by popping messages in one of three places:
    /// - On the master of `other_broker_group`, if that is set. It is set only for lite topics,
    ///   which a consumer collects from all broker groups.
    /// - On the master of this broker's own group, if the master is another broker. Calls of push
    ///   consumers that consume in order are never forwarded there.
    /// - On this broker, in all other cases.
    pub(super) async fn receive_at(
        &self,
        caller: &GrpcCaller,
        request: ReceiveMessageRequest,
        other_broker_group: Option<&str>,
    ) -> Result<ReceiveMessageStream, Status> {
        let broker = &self.broker;
        let received_at = Instant::now();
        let session = self.session(caller)?;
        let queue = request.message_queue.unwrap_or_default();
        let subject = self.authorize_consumer(
            caller,
            request_code::POP_MESSAGE,
            request.group,
            queue.topic,
        )?;

        // A received message is leased to its consumer, and is invisible to other consumers until
        // the lease expires. A push consumer asks the broker to renew its leases. A simple consumer
        // chooses the invisible time itself.
        let is_push = request.auto_renew;
        let invisible_ms = if is_push {
            LEASE_MS
        } else {
            request.invisible_duration.unwrap_or_default().millis()
        };
        if !INVISIBLE_MS.contains(&invisible_ms) {
            return Err(Status::new(
                code::ILLEGAL_INVISIBLE_TIME,
                "the invisible duration must lie between 10 seconds and 12 hours",
            ));
        }

        // If the call changes the client's subscriptions, register the new subscriptions as a
        // heartbeat would.
        let filter = filter_of(request.filter_expression.as_ref());
        if let Some(membership) = session.missing_membership((&subject, filter), is_push) {
            Box::pin(session.heartbeat(&caller.principal, Some(membership))).await?;
        }

        // Lite topics are always consumed in order.
        let is_lite =
            self.consumes_lite_topics(&subject.group, &subject.topic) || session.is_lite_consumer();
        let is_ordered_group = self.is_ordered(&subject.group);
        let is_ordered = is_lite || is_ordered_group;
        let is_ordered_push = is_ordered && is_push;

        // Some push clients break the order within a batch, so their batches are limited.
        let max_batch = if is_ordered_group && is_push {
            ordered_batch_size(caller.call.language())
        } else {
            MAX_BATCH
        };

        // Choose the queue to pop from. A call always names one queue, but only an ordered push
        // consumer of a normal (not lite) topic pops from that queue, because it polls all its
        // queues at once. Every other call pops from any queue of the topic. Otherwise one empty
        // queue would hold up a simple consumer, which polls its queues one after the other.
        let any_queue = -1;
        let pops_named_queue = is_ordered_push && !is_lite;
        let options = PopOptions {
            queue_id: if pops_named_queue {
                queue.id
            } else {
                any_queue
            },
            max_count: request.batch_size.min(max_batch as i32),
            invisible_ms,
            filter_type_and_expression: filter,
            new_group_starts_from_last: true,
            order_attempt_id: is_ordered.then(|| request.attempt_id.unwrap_or_default().into()),
            connection_id: session.id(),
            lite_client_id: is_lite.then(|| caller.call.client_id()),
            quota_permits: &session.quota_permits,
        };

        let requested_ms = request.long_polling_timeout.map(|time| time.millis());
        let poll_duration = poll_time(requested_ms, caller.call.timeout());

        // Forward the call if it is meant for another broker group.
        if let Some(broker_group) = other_broker_group {
            let link = Box::pin(session.other_master_connections.get(
                broker,
                &subject.topic,
                broker_group,
            ))
            .await?;
            return Box::pin(self.receive_from_master(
                broker_group,
                &link,
                &subject,
                options,
                poll_duration,
            ))
            .await;
        }

        // Forward the call if this broker is not the master.
        //
        // Do not forward the call of an ordered push consumer, because nobody would renew the
        // leases of a forwarded call. When a lease expires, the queue's next message can overtake
        // the leased message. Such a consumer finds the master itself when it next queries its
        // queue assignment.
        if !is_ordered_push
            && let Some(link) = self.master_link(&session, ForwardPolicy::Always).await?
        {
            let poll_duration = poll_duration.saturating_sub(received_at.elapsed());
            let own_broker_group = broker.node.name();
            return Box::pin(self.receive_from_master(
                own_broker_group,
                &link,
                &subject,
                options,
                poll_duration,
            ))
            .await;
        }

        // The call is not forwarded, so pop on this broker.
        let pop_request = Arc::new(pop_request::validate(
            broker,
            &broker.node.config(),
            &subject,
            options,
        )?);
        self.receive_here(&session, &pop_request, is_push, received_at, poll_duration)
            .await
    }

    /// Serves a receive call from this broker's own queues. If `renews_leases` is set, the session
    /// goes on renewing the leases of the received messages.
    #[inline]
    async fn receive_here(
        &self,
        session: &Arc<GrpcSession>,
        pop_request: &Arc<ValidatedPopRequest>,
        renews_leases: bool,
        received_at: Instant,
        poll_duration: Duration,
    ) -> Result<ReceiveMessageStream, Status> {
        let broker = &self.broker;
        let popped = self
            .pop_here(session, pop_request, received_at, poll_duration)
            .await?;

        // Popping has leased the messages to the consumer. Respond only once the records of these
        // leases are written and durable. If the call ends earlier, the guard releases the leases.
        let durability = popped.durability;
        let mut undelivered_guard = UndeliveredPopGuard {
            broker,
            request: pop_request,
            popped: Some(popped),
        };
        self.group_commit.write().await;
        let in_flight_bytes = 0;
        durability
            .wait(broker, in_flight_bytes, Instant::now())
            .await?;
        if !session.is_open() {
            return Err(no_message());
        }

        // Taking the messages out of the guard keeps their leases.
        let delivered = undelivered_guard.popped.take().ok_or_else(no_message)?;
        if renews_leases {
            session.track_leases(pop_request, &delivered);
        }
        Ok(ReceiveMessageStream::new(broker, pop_request, delivered))
    }

    /// Pops messages from this broker. If there are no messages, waits for some until
    /// `poll_duration` has passed since `received_at`.
    #[inline]
    async fn pop_here(
        &self,
        session: &GrpcSession,
        request: &Arc<ValidatedPopRequest>,
        received_at: Instant,
        poll_duration: Duration,
    ) -> Result<PopResult, Status> {
        let broker = &self.broker;

        // Try once without waiting, which often saves the allocation of the long poll. If the
        // attempt finds no messages, give up only if the caller does not want to wait and the
        // broker has loaded its leases. The long poll handles all remaining outcomes, such as
        // messages that must be read from disk.
        match pop::attempt(broker, request) {
            PopAttemptOutcome::Popped(popped) => return Ok(*popped),
            PopAttemptOutcome::Refused(refused) => return Err(refused.into()),
            PopAttemptOutcome::NoMessages
                if poll_duration.is_zero() && broker.pop_leases.is_loaded() =>
            {
                return Err(no_message());
            }
            _ => {}
        }

        let long_poll = Box::pin(pop::pop(
            broker,
            request,
            received_at + poll_duration,
            || session.is_open(),
        ));
        long_poll.await.map_err(|reason| match reason {
            EmptyPopReason::Refused(refused) => refused.into(),
            EmptyPopReason::NoMessages => no_message(),
            EmptyPopReason::TooManyWaiting => {
                let text = "too many consumers are waiting for messages";
                Status::new(code::TOO_MANY_REQUESTS, text)
            }
        })
    }

    /// Forwards a receive call as a remoting pop request over `link`, which leads to the master of
    /// `broker_group`. The master waits for messages for up to `poll_duration`.
    async fn receive_from_master(
        &self,
        broker_group: &str,
        link: &Arc<MasterLink>,
        subject: &Authorized<ConsumeAuthorizationRequest<'_>>,
        options: PopOptions<'_>,
        poll_duration: Duration,
    ) -> Result<ReceiveMessageStream, Status> {
        let (filter_type, filter_expression) = options.filter_type_and_expression;
        let header = PopMessageRequestHeader {
            consumer_group: subject.group.to_string(),
            topic: subject.topic.to_string(),
            queue_id: options.queue_id,
            max_msg_nums: options.max_count,
            invisible_time: options.invisible_ms,
            poll_time: i64::try_from(poll_duration.as_millis()).unwrap_or(0),
            init_mode: options.new_group_starts_from_last.into(),
            exp_type: Some(filter_type.to_owned()),
            exp: Some(filter_expression.to_owned()),
            order: Some(options.order_attempt_id.is_some()),
            attempt_id: options.order_attempt_id.map(String::from),
            ..PopMessageRequestHeader::default()
        };

        // A pop from lite topics has its own request code, and its header takes only some of the
        // fields of `header`.
        let request = match options.lite_client_id {
            None => RemotingCommand::request(request_code::POP_MESSAGE).with_header(&header),
            Some(client_id) => {
                let header = PopLiteMessageRequestHeader {
                    client_id: client_id.to_owned(),
                    consumer_group: header.consumer_group,
                    topic: header.topic,
                    max_msg_num: header.max_msg_nums,
                    invisible_time: header.invisible_time,
                    poll_time: header.poll_time,
                    born_time: 0,
                    attempt_id: header.attempt_id,
                };
                RemotingCommand::request(request_code::POP_LITE_MESSAGE).with_header(&header)
            }
        };

        // If no response arrives, report that there is no message, so that the client simply polls
        // again.
        let outcome = link.send(&self.broker, subject.principal(), request).await;
        let response = outcome.map_err(|_| no_message())?;
        let response = RequestError::check(response)?;

        let is_lite = options.lite_client_id.is_some();
        let stream = ReceiveMessageStream::of_response(
            &self.broker,
            broker_group,
            &subject.topic,
            is_lite,
            &response,
        );
        stream.ok_or_else(|| {
            let text = "the response of the master cannot be read";
            Status::new(code::INTERNAL_SERVER_ERROR, text)
        })
    }

    /// Acknowledges messages, and returns a result for each entry of the request.
    pub(super) async fn acknowledge(
        &self,
        caller: &GrpcCaller,
        request: AckMessageRequest,
    ) -> Result<Vec<AckMessageResultEntry>, Status> {
        super::check_list_len("entries", request.entries.len(), MAX_ACK_ENTRIES)?;
        let session = self.session(caller)?;
        let subject = self.authorize_consumer(
            caller,
            request_code::ACK_MESSAGE,
            request.group,
            request.topic,
        )?;

        // Build the result entries. An entry with an invalid receipt handle gets its error status
        // at once. An entry with a valid handle has no status yet, and its handle is collected in
        // `handles`.
        let mut handles = Vec::with_capacity(request.entries.len());
        let mut results = Vec::with_capacity(request.entries.len());
        for entry in request.entries {
            let status = match self.parse_handle(&entry.receipt_handle) {
                Ok(handle) => {
                    handles.push(handle);
                    None
                }
                Err(status) => Some(status),
            };
            results.push(AckMessageResultEntry {
                status,
                message_id: entry.message_id,
                receipt_handle: entry.receipt_handle,
            });
        }

        // Acknowledge each message at the broker group that has leased it. Consecutive handles of
        // the same broker group are acknowledged together.
        let mut statuses = Vec::with_capacity(handles.len());
        for group_handles in handles.chunk_by(|a, b| a.broker_name == b.broker_name) {
            let group_statuses = match self
                .link_to_lease_owner(&session, &subject.topic, &group_handles[0])
                .await?
            {
                None => self.acknowledge_here(&subject, group_handles).await?,
                Some(link) => {
                    Box::pin(self.acknowledge_at_master(&link, &subject, group_handles)).await
                }
            };
            statuses.extend(group_statuses);
        }

        // `statuses` has one status for each valid handle, in order. Fill them into the entries
        // that have no status yet.
        let valid_entries = results.iter_mut().filter(|entry| entry.status.is_none());
        for (entry, outcome) in valid_entries.zip(statuses) {
            entry.status = Some(outcome);
        }

        if let Some(tracer) = self.tracer(caller) {
            for entry in results.iter().filter(|entry| is_ok(&entry.status)) {
                let is_success = true;
                tracer.consumed(
                    &subject.group,
                    &entry.message_id,
                    &entry.receipt_handle,
                    is_success,
                );
            }
        }
        Ok(results)
    }

    /// Acknowledges messages that this broker has leased, and returns a status for each handle.
    async fn acknowledge_here(
        &self,
        subject: &Authorized<ConsumeAuthorizationRequest<'_>>,
        handles: &[ReceiptHandle],
    ) -> Result<Vec<Status>, Status> {
        let broker = &self.broker;
        pop_request::require_master(broker)?;
        leases::wait_until_loaded(broker).await;

        let mut encoder = PopLeaseRecordEncoder::default();
        let now = broker.node.clock.now_ms();
        let mut statuses = Vec::with_capacity(handles.len());

        // `acknowledge_all` calls this once for each handle, in order. So the number of statuses so
        // far is the index of the current handle.
        let mut record_outcome = |outcome| {
            let handle = &handles[statuses.len()];
            statuses.push(ack_status(outcome, handle, now));
        };

        // `acknowledge_all` takes the messages of only one lite topic, so split the handles
        // wherever the lite topic changes.
        for topic_handles in handles.chunk_by(|a, b| a.lite_topic == b.lite_topic) {
            let messages: Vec<PoppedMessageId> = topic_handles.iter().map(Into::into).collect();
            let lite_topic = topic_handles[0].lite_topic.as_deref();
            leases::acknowledge_all(
                broker,
                subject,
                lite_topic,
                &messages,
                &mut encoder,
                &mut record_outcome,
            );
        }

        self.store_leases(&mut encoder).await?;
        Ok(statuses)
    }

    /// Forwards one acknowledgement for each handle to the master over `link`. Returns one status
    /// for each handle, in the same order.
    async fn acknowledge_at_master(
        &self,
        link: &Arc<MasterLink>,
        subject: &Authorized<ConsumeAuthorizationRequest<'_>>,
        handles: &[ReceiptHandle],
    ) -> Vec<Status> {
        let acknowledge = async |handle: &ReceiptHandle| {
            let header = AckMessageRequestHeader {
                consumer_group: subject.group.to_string(),
                topic: stored_topic(subject, handle),
                queue_id: handle.queue.id,
                extra_info: handle.to_string(),
                offset: handle.queue_offset,
                lite_topic: handle.lite_topic.as_deref().map(str::to_owned),
            };
            let request = RemotingCommand::request(subject.request_code).with_header(&header);
            let response = self.ask_master(link, subject.principal(), request).await;
            response.map_or_else(Status::from, |_| Status::ok())
        };

        // Send the requests in chunks, which limits how many of them are in flight at once.
        let mut statuses = Vec::with_capacity(handles.len());
        for chunk in handles.chunks(MAX_FORWARDED_ACKS) {
            let mut calls = Vec::new();
            for handle in chunk {
                calls.push(acknowledge(handle));
            }
            statuses.extend(futures::future::join_all(calls).await);
        }
        statuses
    }

    /// Changes how long a received message stays invisible. If another broker has leased the
    /// message, the call is forwarded to that broker. The response has the message's new receipt
    /// handle.
    pub(super) async fn change_invisible_time(
        &self,
        caller: &GrpcCaller,
        request: ChangeInvisibleDurationRequest,
    ) -> Result<ChangeInvisibleDurationResponse, Status> {
        let session = self.session(caller)?;
        let subject = self.authorize_consumer(
            caller,
            request_code::CHANGE_MESSAGE_INVISIBLETIME,
            request.group,
            request.topic,
        )?;

        let invisible_ms = request.invisible_duration.unwrap_or_default().millis();
        if !(0..=*INVISIBLE_MS.end()).contains(&invisible_ms) {
            return Err(Status::new(
                code::ILLEGAL_INVISIBLE_TIME,
                "the invisible duration must lie between 0 and 12 hours",
            ));
        }

        let handle = self.parse_handle(&request.receipt_handle)?;
        let new_batch_id = match self
            .link_to_lease_owner(&session, &subject.topic, &handle)
            .await?
        {
            Some(link) => {
                self.change_invisible_time_at_master(
                    &link,
                    &subject,
                    &handle,
                    invisible_ms,
                    request.suspend,
                )
                .await?
            }
            None => {
                let change = InvisibleTimeChange {
                    duration_ms: invisible_ms,
                    keeps_reconsume_times: request.suspend.unwrap_or(false),
                };
                self.change_invisible_time_here(&subject, &handle, change)
                    .await?
            }
        };

        // A push consumer makes this call only after it has failed to consume the message, so trace
        // the call as a failed consumption. A simple consumer may just want more time, so its call
        // is not traced.
        if let Some(tracer) = self.tracer(caller)
            && !session.is_simple_consumer()
        {
            let is_success = false;
            tracer.consumed(
                &subject.group,
                &request.message_id,
                &request.receipt_handle,
                is_success,
            );
        }

        // The new handle differs from the old one only in its batch id and its invisible time.
        let new_handle = ReceiptHandle {
            batch: new_batch_id,
            invisible_ms,
            ..handle
        };
        Ok(ChangeInvisibleDurationResponse {
            receipt_handle: new_handle.to_string(),
            ..ChangeInvisibleDurationResponse::default()
        })
    }

    /// Changes the invisible time of a message that this broker has leased. Returns the batch id
    /// for its new receipt handle.
    async fn change_invisible_time_here(
        &self,
        subject: &Authorized<ConsumeAuthorizationRequest<'_>>,
        handle: &ReceiptHandle,
        change: InvisibleTimeChange,
    ) -> Result<PopBatchId, Status> {
        let broker = &self.broker;
        pop_request::require_master(broker)?;
        leases::wait_until_loaded(broker).await;

        let mut encoder = PopLeaseRecordEncoder::default();
        let lite_topic = handle.lite_topic.as_deref();
        let batch = leases::change_invisible_time(
            broker,
            subject,
            lite_topic,
            handle.into(),
            change,
            &mut encoder,
        )?;
        self.store_leases(&mut encoder).await?;
        batch.ok_or_else(expired_handle)
    }

    /// Forwards a change of a message's invisible time over `link`. Returns the batch id for its
    /// new receipt handle.
    async fn change_invisible_time_at_master(
        &self,
        link: &Arc<MasterLink>,
        subject: &Authorized<ConsumeAuthorizationRequest<'_>>,
        handle: &ReceiptHandle,
        invisible_ms: i64,
        suspend: Option<bool>,
    ) -> Result<PopBatchId, Status> {
        let header = ChangeInvisibleTimeRequestHeader {
            topic: stored_topic(subject, handle),
            consumer_group: subject.group.to_string(),
            queue_id: handle.queue.id,
            extra_info: handle.to_string(),
            offset: handle.queue_offset,
            invisible_time: invisible_ms,
            lite_topic: handle.lite_topic.as_deref().map(str::to_owned),
            suspend,
        };
        let request = RemotingCommand::request(request_code::CHANGE_MESSAGE_INVISIBLETIME)
            .with_header(&header);

        let response = self.ask_master(link, subject.principal(), request).await?;
        let response_header: ChangeInvisibleTimeResponseHeader =
            response.header().map_err(RequestError::from)?;
        Ok(PopBatchId {
            start_offset: handle.queue_offset,
            pop_time: response_header.pop_time,
        })
    }

    /// Copies a message to the dead-letter topic and then acknowledges it. If the broker stops
    /// between the two steps, the message is in the dead-letter topic and also remains
    /// unacknowledged. Only the master that has leased the message serves this call.
    pub(super) async fn move_to_dlq(
        &self,
        caller: &GrpcCaller,
        request: ForwardMessageToDeadLetterQueueRequest,
    ) -> Result<ForwardMessageToDeadLetterQueueResponse, Status> {
        self.session(caller)?;
        let subject = self.authorize_consumer(
            caller,
            request_code::ACK_MESSAGE,
            request.group,
            request.topic,
        )?;

        let handle = self.parse_handle(&request.receipt_handle)?;
        if *handle.broker_name != *self.broker.node.name() {
            return Err(foreign_handle());
        }
        pop_request::require_master(&self.broker)?;
        leases::wait_until_loaded(&self.broker).await;

        let group = subject.group.clone();

        // Wait until the user's quota allows the copy. The wait need not check whether the consumer
        // is still there, because this future is dropped if the client stops waiting.
        let is_consumer_present = || true;
        let turn = wait_for_retry_quota(&self.broker, &caller.principal, is_consumer_present).await;

        // Copy and acknowledge in one blocking task, so that a client that stops waiting cannot
        // separate the two. The task holds `turn`, so that the next send-back waits until it has
        // finished.
        let pool = &self.broker.pools.admin_requests;
        let user = caller.principal.user_name();
        let move_task = run_with_permit(pool, &self.broker, user, turn, move |broker| {
            Self::copy_to_dlq_and_acknowledge(broker, &subject, &handle)
        });

        // Respond only once the acknowledgement is durable.
        let durability = move_task.await?.ok_or_else(expired_handle)?;
        let in_flight_bytes = 0;
        durability
            .wait(&self.broker, in_flight_bytes, Instant::now())
            .await?;
        if let Some(tracer) = self.tracer(caller) {
            let is_success = false;
            tracer.consumed(
                &group,
                &request.message_id,
                &request.receipt_handle,
                is_success,
            );
        }
        Ok(ForwardMessageToDeadLetterQueueResponse::default())
    }

    /// Copies the message of `handle` to the dead-letter topic, and then acknowledges it. Blocks.
    ///
    /// Returns the durability requirement of the acknowledgement, or `None` if the message is no
    /// longer leased under this handle.
    fn copy_to_dlq_and_acknowledge(
        broker: &Arc<BrokerState>,
        subject: &Authorized<ConsumeAuthorizationRequest<'_>>,
        handle: &ReceiptHandle,
    ) -> Result<Option<DurabilityRequirement>, RequestError> {
        let lite_topic = handle.lite_topic.as_deref();
        let message = PoppedMessageId::from(handle);
        let Some(phy_offset) = leases::position_if_held(broker, subject, lite_topic, message)?
        else {
            return Ok(None);
        };

        // A delay level of -1 sends the message straight to the dead-letter topic.
        let send_back_request = subject.principal().authorize(SendBackRequest {
            group: subject.group.to_string(),
            phy_offset,
            delay_level: -1,
            max_reconsume_times: None,
            unit_mode: false,
        })?;
        send_back(broker, &send_back_request)?;

        let mut encoder = PopLeaseRecordEncoder::default();
        let ignore_outcome = |_| {};
        leases::acknowledge_all(
            broker,
            subject,
            lite_topic,
            &[message],
            &mut encoder,
            ignore_outcome,
        );

        // Append the acknowledgement to the log, and have the store write the appended records.
        let durability = leases::store_for_response(broker, &mut encoder)?;
        broker.store.drive();
        Ok(Some(durability))
    }

    /// Authorizes the group and the topic of a call.
    pub(super) fn authorize_consumer(
        &self,
        caller: &GrpcCaller,
        code: i32,
        group: Option<Resource>,
        topic: Option<Resource>,
    ) -> Result<Authorized<ConsumeAuthorizationRequest<'static>>, Status> {
        let request =
            ConsumeAuthorizationRequest::new(code, group_of(group)?, self.user_topic(topic)?);
        Ok(caller.principal.authorize(request)?)
    }

    /// Parses a receipt handle. A handle from another broker group is accepted only for a lite
    /// topic, because the consumers of a lite topic may receive messages from all broker groups
    /// through this broker.
    fn parse_handle(&self, text: &str) -> Result<ReceiptHandle, Status> {
        let handle: ReceiptHandle = text
            .parse()
            .map_err(|_| invalid_handle("this is no receipt handle"))?;
        if *handle.broker_name == *self.broker.node.name() || handle.lite_topic.is_some() {
            Ok(handle)
        } else {
            Err(foreign_handle())
        }
    }

    /// Appends the encoded lease records to the log, and waits until they are durable.
    async fn store_leases(&self, encoder: &mut PopLeaseRecordEncoder) -> Result<(), RequestError> {
        let durability = leases::store_for_response(&self.broker, encoder)?;
        self.group_commit.write().await;
        durability.wait(&self.broker, 0, Instant::now()).await
    }
}

/// Returns the topic name that a remoting client would use in a request about the message that
/// `handle` refers to.
fn stored_topic(subject: &ConsumeAuthorizationRequest<'_>, handle: &ReceiptHandle) -> String {
    let source = handle.queue.topic_kind;
    source.topic_for_client(&subject.group, &subject.topic)
}

/// Returns the status with which to answer the acknowledgement of `handle`.
#[inline]
fn ack_status(outcome: PopAckOutcome, handle: &ReceiptHandle, now_ms: i64) -> Status {
    let expires_at_ms = handle.batch.pop_time.saturating_add(handle.invisible_ms);
    match outcome {
        PopAckOutcome::Released => Status::ok(),
        // The lease no longer exists, although its expiry time has not been reached. So the message
        // must have been acknowledged already. Report success, because a client repeats an
        // acknowledgement if it got no response.
        PopAckOutcome::AlreadyEnded if now_ms < expires_at_ms => Status::ok(),
        PopAckOutcome::AlreadyEnded | PopAckOutcome::StaleHandle => expired_handle(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poll_ends_before_its_client_gives_up() {
        let seconds = Duration::from_secs;
        for (asked, timeout, expected) in [
            (Some(5_000), Some(seconds(8)), seconds(5)),
            (Some(5_000), Some(seconds(5)), Duration::from_millis(4_500)),
            (Some(5_000), Some(Duration::from_millis(100)), seconds(0)),
            (Some(60_000), None, seconds(20)),
            (None, Some(seconds(3)), Duration::from_millis(2_500)),
            (Some(-1), None, seconds(20)),
        ] {
            assert_eq!(poll_time(asked, timeout), expected, "{asked:?} {timeout:?}");
        }
    }
}
