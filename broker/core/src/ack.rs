//! Holds back the responses to send requests until their messages are durable enough. Each response
//! is queued with the log position at which its message ends. Each [`SendAckLevel`] has a
//! watermark, which is the position up to which the log is as durable as that level requires. A
//! response is sent once the watermark of its level reaches the end of its message. If several
//! responses of a connection become ready together, the connection is woken only once.
//!
//! [`store::CommitLogOffsetWaiters`] explains why no queued response can be missed.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use protocol::send::{SendResponse, SendResponseTemplate, encode_send_response};
use protocol::{RemotingCommand, SerializeType, response_code};
use remoting::Connection;
use runtime::sync::Mutex;
use store::{CommitLogOffsetWaiters, CommitLogWatermarks};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::node::metrics::BrokerMetrics;

/// When more than this many bytes are unflushed, even responses that need no flush are delayed.
/// This backpressure slows producers to the speed of the disk before the store starts rejecting
/// messages (at `store::StoreConfig::max_unflushed_bytes`, which is twice this value).
const BACKPRESSURE_UNFLUSHED_BYTES: u64 = 128 << 20;

/// The remark for a message that is stored locally but acknowledged by too few slaves.
const NOT_REPLICATED: &str =
    "the message is stored, but too few slaves have acknowledged it within slaveTimeout";

/// The remark for a send that was still waiting when the group lost its master.
const COMMIT_UNKNOWN_REMARK: &str =
    "the group is changing its leader: it is not known whether the message is stored";

/// How durable a message must be before the broker acknowledges it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendAckLevel {
    /// The message is in the page cache and in its queue, so it is visible to consumers.
    Confirmed,
    /// The message is confirmed and flushed to disk.
    Flushed,
    /// The message is confirmed, and enough slaves have it.
    Replicated,
    /// The message is flushed to disk, and enough slaves have it.
    FlushedReplicated,
    /// The message is in the page cache, and enough slaves have it. Unlike with `Replicated`, the
    /// message may not be visible to consumers yet.
    ///
    /// An elected asynchronous master uses this level. While that master holds a lease, the whole
    /// log counts as replicated, so the response does not wait for any slave.
    Written,
}

impl SendAckLevel {
    /// Levels that do not depend on slaves.
    const LOCAL: [Self; 2] = [Self::Confirmed, Self::Flushed];
    /// Levels that depend on slaves.
    const REPLICATED: [Self; 3] = [Self::Replicated, Self::FlushedReplicated, Self::Written];

    /// Returns the log position up to which messages are as durable as this level requires.
    /// `replicated` is the position up to which enough slaves have replicated the log.
    pub fn durable_offset(self, marks: &CommitLogWatermarks, replicated: u64) -> u64 {
        let backpressure_limit = marks.flushed.saturating_add(BACKPRESSURE_UNFLUSHED_BYTES);
        let confirmed = marks.confirm.min(backpressure_limit);
        match self {
            Self::Confirmed => confirmed,
            Self::Flushed => marks.confirm.min(marks.flushed),
            Self::Replicated => confirmed.min(replicated),
            Self::FlushedReplicated => marks.confirm.min(marks.flushed).min(replicated),
            Self::Written => marks.written.min(backpressure_limit).min(replicated),
        }
    }
}

/// The content of a response, besides its response code.
#[derive(Debug, PartialEq, Eq)]
pub enum SendAckPayload {
    /// The message id and queue offset of one message.
    Message,
    /// The result of a batch. Contains the log positions of all messages except the first.
    Batch(Box<[u64]>),
    /// The result of a half message. Contains its transaction id.
    HalfMessage(Box<str>),
    /// The result of sending a timer message that is not due yet. Contains the handle with which
    /// the producer can recall the message.
    TimerMessage(Box<str>),
    /// The response has no content. This variant answers requests that end a transaction or
    /// acknowledge messages.
    Done,
    /// A complete, encoded response to a request other than a send.
    Frame(Box<Bytes>),
    /// No response is sent to a client. Instead, the response code and the remark are passed to a
    /// task that waits for its records to become durable.
    Notifier(Arc<DurabilityWaiter>),
}

/// Delivers the outcome to a task that waits for its records to become durable.
#[derive(Debug, Default)]
pub struct DurabilityWaiter {
    outcome: OnceLock<(i32, Option<String>)>,
    notify: Notify,
}

impl PartialEq for DurabilityWaiter {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for DurabilityWaiter {}

impl DurabilityWaiter {
    /// Wakes the waiting task, and passes it this response code and remark. If the code is
    /// `SYSTEM_ERROR` and there is no remark, the outcome is unknown, and the task gets a remark
    /// that says so.
    pub fn complete(&self, code: i32, remark: Option<&str>) {
        let remark =
            remark.or((code == response_code::SYSTEM_ERROR).then_some(COMMIT_UNKNOWN_REMARK));
        let _ = self.outcome.set((code, remark.map(str::to_owned)));
        self.notify.notify_one();
    }

    /// Waits for the outcome: a response code and a remark.
    pub async fn outcome(&self) -> (i32, Option<String>) {
        loop {
            if let Some(outcome) = self.outcome.get() {
                return outcome.clone();
            }
            self.notify.notified().await;
        }
    }
}

/// A send response that has not been sent yet.
#[derive(Debug)]
pub struct SendAck {
    /// The request's `opaque` id, which the response echoes.
    pub opaque: i32,
    /// The header format of the request.
    pub serialize_type: SerializeType,
    /// The response code to send once the message is durable enough. It is `SUCCESS`, the code that
    /// reports an unavailable slave, or `SYSTEM_ERROR` if the outcome has become unknown.
    pub response_code: i32,
    /// The id of the message's queue.
    pub queue_id: i32,
    /// Offset of the (first) message in its queue.
    pub queue_offset: i64,
    /// Position of the (first) message in the log.
    pub phy_offset: u64,
    /// The content of the response.
    pub payload: SendAckPayload,
    /// The log position at which the last message ends.
    pub end_phy_offset: u64,
    /// The bytes that count as in flight until the response is sent. For a send, this is the size of
    /// the request.
    pub request_bytes: usize,
    /// When the request was read.
    pub received_at: Instant,
    /// The value of [`PendingSendAckTable::epoch`] before the message was appended.
    pub ack_epoch_at_append: u64,
}

impl SendAck {
    /// Records in the metrics that this response was sent with `code` after `latency`.
    #[inline]
    pub fn record(&self, metrics: &BrokerMetrics, code: i32, latency: Duration) {
        use SendAckPayload::{Batch, HalfMessage, Message, TimerMessage};

        metrics.put_latency.record(latency);

        // Only failed sends are counted as errors. A failure with the payload `Notifier` is not
        // counted here, because the notified task records its own failures.
        if code != response_code::SUCCESS
            && matches!(
                self.payload,
                Message | Batch(_) | HalfMessage(_) | TimerMessage(_)
            )
        {
            metrics.failed_sends.record(code);
        }
    }

    /// Creates a `SendAck` that notifies a waiting task instead of responding to a client. The task
    /// has appended records in `ack_epoch`, and these records end at `end_phy_offset`.
    pub fn with_notifier(
        notifier: Arc<DurabilityWaiter>,
        (end_phy_offset, ack_epoch): (u64, u64),
        request_bytes: usize,
        received_at: Instant,
    ) -> Self {
        Self {
            opaque: 0,
            serialize_type: SerializeType::Json,
            response_code: response_code::SUCCESS,
            queue_id: 0,
            queue_offset: 0,
            phy_offset: 0,
            payload: SendAckPayload::Notifier(notifier),
            end_phy_offset,
            request_bytes,
            received_at,
            ack_epoch_at_append: ack_epoch,
        }
    }
}

/// The response to a send, and the durability level that the message must reach before the response
/// is sent.
#[derive(Debug)]
pub struct PendingSendAck {
    /// The level that the message must reach before the response is sent.
    pub level: SendAckLevel,
    /// The response.
    pub ack: SendAck,
}

#[derive(Debug)]
struct SendAckWithConnection {
    /// The connection on which the response is sent. It is `None` if a task is waiting instead of a
    /// client; see [`SendAckPayload::Notifier`].
    connection: Option<Arc<Connection>>,
    ack: SendAck,
}

impl SendAckWithConnection {
    fn connection_id(&self) -> Option<u64> {
        self.connection.as_deref().map(Connection::id)
    }
}

/// Encodes send responses. It caches the parts that all responses have in common.
#[derive(Debug)]
pub struct SendResponseEncoder {
    /// The prefix of every message id: the store host and port in upper-case hexadecimal.
    msg_id_prefix: String,
    region: String,
    trace_on: bool,
    success_template: SendResponseTemplate,
}

impl SendResponseEncoder {
    /// Creates an encoder for messages stored on `store_host`.
    pub fn new(store_host: SocketAddr, region: &str, trace_on: bool) -> Self {
        let mut msg_id_prefix = String::new();
        let mut push_hex = |bytes: &[u8]| {
            for byte in bytes {
                msg_id_prefix.push_str(&format!("{byte:02X}"));
            }
        };
        match store_host.ip() {
            IpAddr::V4(ip) => push_hex(&ip.octets()),
            IpAddr::V6(ip) => push_hex(&ip.octets()),
        }
        push_hex(&u32::from(store_host.port()).to_be_bytes());

        Self {
            success_template: SendResponseTemplate::new(&msg_id_prefix, region, trace_on),
            msg_id_prefix,
            region: region.to_owned(),
            trace_on,
        }
    }

    /// Appends to `ids` the id of the message at `phy_offset`.
    fn push_id(&self, ids: &mut String, phy_offset: u64) {
        const HEX: &[u8; 16] = b"0123456789ABCDEF";
        ids.push_str(&self.msg_id_prefix);
        for shift in (0..16).rev() {
            ids.push(char::from(HEX[(phy_offset >> (shift * 4)) as usize & 15]));
        }
    }

    /// Encodes the response for `ack`, with `code` and `remark`, and appends the response to `out`.
    /// An ack stands for a response that has waited until the records of its request were stored.
    /// Usually that request is a send. `ids` is a scratch buffer for the message ids.
    ///
    /// If the payload of `ack` is a [`SendAckPayload::Notifier`], nothing is appended. Instead, the
    /// task that waits on the notifier receives `code` and `remark`.
    pub fn write(
        &self,
        out: &mut BytesMut,
        ack: &SendAck,
        code: i32,
        remark: Option<&str>,
        ids: &mut String,
    ) {
        // A `SYSTEM_ERROR` without a remark means that the outcome of the send is unknown.
        let remark = match code {
            response_code::SYSTEM_ERROR => remark.or(Some(COMMIT_UNKNOWN_REMARK)),
            _ => remark,
        };

        // Fast path: the successful send of a single message only fills in a template.
        let is_plain_success = code == response_code::SUCCESS
            && ack.serialize_type == SerializeType::Json
            && ack.payload == SendAckPayload::Message
            && remark.is_none();
        if is_plain_success {
            let SendAck {
                opaque,
                phy_offset,
                queue_id,
                queue_offset,
                ..
            } = *ack;
            return self
                .success_template
                .encode(out, opaque, phy_offset, queue_id, queue_offset);
        }

        // Handle the payloads that need no encoding. A `Frame` holds an already encoded success
        // response, so it can be used only if `code` is `SUCCESS`. With any other code, a `Frame`
        // falls through and gets an empty response.
        match &ack.payload {
            SendAckPayload::Frame(frame) if code == response_code::SUCCESS => {
                return out.extend_from_slice(frame);
            }
            SendAckPayload::Notifier(notifier) => return notifier.complete(code, remark),
            _ => {}
        }

        // Encode all other responses here. The response to a send has the comma-separated ids of
        // its messages, so collect them in `ids`.
        ids.clear();
        self.push_id(ids, ack.phy_offset);
        let mut transaction_id = None;
        let mut recall_handle = None;
        match &ack.payload {
            SendAckPayload::Message => {}
            SendAckPayload::Batch(other_offsets) => {
                ids.reserve(other_offsets.len() * (ids.len() + 1));
                for offset in other_offsets {
                    ids.push(',');
                    self.push_id(ids, *offset);
                }
            }
            SendAckPayload::HalfMessage(id) => transaction_id = Some(&**id),
            SendAckPayload::TimerMessage(handle) => recall_handle = Some(&**handle),
            // Any other request gets an empty response, with only the code and the remark.
            SendAckPayload::Done | SendAckPayload::Frame(_) | SendAckPayload::Notifier(_) => {
                let empty_response = RemotingCommand {
                    opaque: ack.opaque,
                    serialize_type: ack.serialize_type,
                    remark: remark.map(str::to_owned),
                    ..RemotingCommand::response(code)
                };
                return empty_response.encode(out);
            }
        }

        encode_send_response(
            out,
            &SendResponse {
                opaque: ack.opaque,
                serialize_type: ack.serialize_type,
                code,
                remark,
                msg_id: ids,
                queue_id: ack.queue_id,
                queue_offset: ack.queue_offset,
                transaction_id,
                recall_handle,
                region: &self.region,
                trace_on: self.trace_on,
            },
        );
    }
}

/// A snapshot of the log's watermarks at the end of an [ack epoch](PendingSendAckTable::epoch).
#[derive(Debug)]
struct EndedEpoch {
    epoch: u64,
    watermarks: CommitLogWatermarks,
    replicated_offset: u64,
}

impl EndedEpoch {
    /// Whether the records of `ack` were committed in this epoch, as durably as `level` requires.
    ///
    /// Returns false for a request that wrote no records (`ack.end_phy_offset` is 0). Such a
    /// request may have been answered from stale state, and no committed record proves otherwise.
    fn has_committed(&self, level: SendAckLevel, ack: &SendAck) -> bool {
        let reached = level.durable_offset(&self.watermarks, self.replicated_offset);
        let committed_offset = reached.min(self.watermarks.confirm);
        ack.ack_epoch_at_append == self.epoch
            && (1..=committed_offset).contains(&ack.end_phy_offset)
    }
}

/// All send responses that are waiting for the log, in one queue per [`SendAckLevel`].
#[derive(Debug)]
pub struct PendingSendAckTable {
    awaiting_confirm: CommitLogOffsetWaiters<SendAckWithConnection>,
    awaiting_flush: CommitLogOffsetWaiters<SendAckWithConnection>,
    awaiting_replication: CommitLogOffsetWaiters<SendAckWithConnection>,
    awaiting_flush_and_replication: CommitLogOffsetWaiters<SendAckWithConnection>,
    awaiting_page_cache_write: CommitLogOffsetWaiters<SendAckWithConnection>,
    /// Whether any send has ever waited for a slave. While this flag is false, the queues of the
    /// replicated levels are empty and can be skipped. [`Self::enqueue`] sets the flag before
    /// re-reading the watermarks, so that no response is missed.
    has_waited_for_slave: AtomicBool,
    /// The response code and remark for a send that the slaves did not acknowledge in time.
    slave_timeout_response: (i32, &'static str),
    in_flight_bytes: AtomicI64,
    ack_epoch: AtomicU64,
    /// The watermarks of the ack epoch that ended last. They are kept until this broker becomes
    /// master again. This mutex is also held while `ack_epoch` is incremented.
    last_ended_epoch: Mutex<Option<EndedEpoch>>,
    encoder: ArcSwap<SendResponseEncoder>,
    metrics: Arc<BrokerMetrics>,
}

impl PendingSendAckTable {
    /// Creates an empty table.
    pub fn new(encoder: SendResponseEncoder, metrics: Arc<BrokerMetrics>) -> Self {
        Self {
            awaiting_confirm: CommitLogOffsetWaiters::default(),
            awaiting_flush: CommitLogOffsetWaiters::default(),
            awaiting_replication: CommitLogOffsetWaiters::default(),
            awaiting_flush_and_replication: CommitLogOffsetWaiters::default(),
            awaiting_page_cache_write: CommitLogOffsetWaiters::default(),
            has_waited_for_slave: AtomicBool::new(false),
            slave_timeout_response: (response_code::FLUSH_SLAVE_TIMEOUT, NOT_REPLICATED),
            in_flight_bytes: AtomicI64::new(0),
            ack_epoch: AtomicU64::new(0),
            last_ended_epoch: Mutex::default(),
            encoder: ArcSwap::from_pointee(encoder),
            metrics,
        }
    }

    /// Tells the table whether the broker's group elects its master.
    ///
    /// An elected master may already have been replaced by another broker, and its unreplicated
    /// messages may then be truncated. An elected master must therefore not respond with
    /// `FLUSH_SLAVE_TIMEOUT`, because clients treat that code as "stored".
    #[must_use]
    pub fn with_elections(mut self, is_elected: bool) -> Self {
        if is_elected {
            self.slave_timeout_response = (response_code::SYSTEM_ERROR, COMMIT_UNKNOWN_REMARK);
        }
        self
    }

    /// The current response encoder.
    pub fn encoder(&self) -> arc_swap::Guard<Arc<SendResponseEncoder>> {
        self.encoder.load()
    }

    /// Replaces the response encoder after `regionId` or `traceOn` has changed.
    pub fn set_encoder(&self, encoder: SendResponseEncoder) {
        self.encoder.store(Arc::new(encoder));
    }

    /// The total size of the send requests that still await a response.
    pub fn bytes_in_flight(&self) -> i64 {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }

    /// Number of waiting responses.
    pub fn waiting(&self) -> usize {
        SendAckLevel::LOCAL
            .into_iter()
            .chain(SendAckLevel::REPLICATED)
            .map(|level| self.queue(level).len())
            .sum()
    }

    /// Queues the response until the watermark of `level` reaches the end of the message. The
    /// closure `watermark` returns the current watermark. If the watermark has already reached the
    /// end of the message, the response is returned instead, and the caller must send it.
    pub fn queue_unless_ready(
        &self,
        level: SendAckLevel,
        connection: &Arc<Connection>,
        ack: SendAck,
        watermark: impl Fn() -> u64,
    ) -> Option<SendAck> {
        let bytes = ack.request_bytes;
        connection.begin_waiting(bytes);
        let ready_ack = self.enqueue(level, Some(Arc::clone(connection)), ack, watermark)?;
        connection.end_waiting(bytes);
        Some(ready_ack)
    }

    /// Like [`Self::queue_unless_ready`], but for a response without a connection. Such a response
    /// comes from [`SendAck::with_notifier`].
    pub fn queue_detached_unless_ready(
        &self,
        level: SendAckLevel,
        ack: SendAck,
        watermark: impl Fn() -> u64,
    ) -> Option<SendAck> {
        self.enqueue(level, None, ack, watermark)
    }

    /// Holds back `ack`, the response to a send, until the sent message is as durable as `level`
    /// demands. `watermark` returns the log position up to which the log is that durable. Returns
    /// `None` if `ack` was queued.
    ///
    /// In two cases, `ack` is not queued but returned, for the caller to send at once:
    /// - The watermark has already reached the end of the message.
    /// - The [epoch](Self::epoch) in which the message was appended has ended. An epoch ends when
    ///   recent messages may be lost, for example because this broker has lost the master role. The
    ///   returned ack may then say "outcome unknown".
    fn enqueue(
        &self,
        level: SendAckLevel,
        connection: Option<Arc<Connection>>,
        ack: SendAck,
        watermark: impl Fn() -> u64,
    ) -> Option<SendAck> {
        // The queues of acks that wait for slaves are skipped until this flag is set. So set the
        // flag before queuing such an ack.
        if SendAckLevel::REPLICATED.contains(&level) {
            self.has_waited_for_slave.store(true, Ordering::SeqCst);
        }

        let end = ack.end_phy_offset;
        let bytes = ack.request_bytes;
        let epoch = ack.ack_epoch_at_append;
        let entry = SendAckWithConnection { connection, ack };

        // `in_flight_bytes` is the total size of the requests whose acks are queued. Add this
        // request's bytes before queuing, because once the entry is queued, another thread may send
        // the ack and subtract the bytes at any time.
        self.in_flight_bytes
            .fetch_add(to_i64(bytes), Ordering::Relaxed);

        // Once the epoch has ended, the log may be truncated and refilled with other messages. The
        // watermark then says nothing about this message, so the ack must not wait for it.
        // `u64::MAX` makes `wait` return the ack at once.
        let effective_watermark = || {
            if self.epoch() == epoch {
                watermark()
            } else {
                u64::MAX
            }
        };
        let Some(ready_entry) = self.queue(level).wait(end, entry, effective_watermark) else {
            // The ack is queued, so its bytes stay counted.
            return None;
        };

        // The ack was not queued after all, so take its bytes out of the count again.
        self.in_flight_bytes
            .fetch_sub(to_i64(bytes), Ordering::Relaxed);
        Some(self.mark_unknown_if_epoch_ended(level, ready_entry.ack))
    }

    /// Sends every waiting response whose message has reached the required durability level.
    pub fn release(&self, marks: &CommitLogWatermarks, replicated: u64) {
        for level in SendAckLevel::LOCAL {
            self.release_queue(level, level.durable_offset(marks, replicated));
        }
        self.release_replicated(marks, replicated);
    }

    /// Like [`Self::release`], but only for responses that wait for slaves. Called after a slave
    /// has reported its offset.
    pub fn release_replicated(&self, marks: &CommitLogWatermarks, replicated: u64) {
        if !self.has_waited_for_slave.load(Ordering::SeqCst) {
            return;
        }
        for level in SendAckLevel::REPLICATED {
            self.release_queue(level, level.durable_offset(marks, replicated));
        }
    }

    fn release_queue(&self, level: SendAckLevel, reached: u64) {
        let ready = self.queue(level).release(reached);
        if !ready.is_empty() {
            self.respond(ready, None);
        }
    }

    /// Fails all waiting sends, because the log has failed.
    pub fn fail_all(&self, remark: &str) {
        self.fail_all_with(response_code::SYSTEM_ERROR, remark);
    }

    /// Returns the current ack epoch. The epoch is a counter that is incremented whenever the
    /// broker can no longer know whether the messages of the waiting sends will stay in the log.
    pub fn epoch(&self) -> u64 {
        self.ack_epoch.load(Ordering::Acquire)
    }

    /// Ends the current ack epoch and begins the next.
    ///
    /// A waiting send succeeds if its message has reached the required level, according to
    /// `watermarks` and `replicated_offset`. The other waiting sends fail with "outcome unknown",
    /// because the group's log may lose their messages.
    ///
    /// Some sends may have appended their message without having queued their response yet. So
    /// `watermarks` and `replicated_offset` are saved, and [`Self::mark_unknown_if_epoch_ended`]
    /// later applies the same rule to these sends.
    ///
    /// Call this before the messages of the waiting sends can be overwritten in the log.
    pub fn begin_epoch(&self, watermarks: CommitLogWatermarks, replicated_offset: u64) {
        let mut ended_epoch = self.last_ended_epoch.lock();
        *ended_epoch = Some(EndedEpoch {
            epoch: self.ack_epoch.fetch_add(1, Ordering::AcqRel),
            watermarks,
            replicated_offset,
        });
        drop(ended_epoch);

        self.release(&watermarks, replicated_offset);
        self.fail_all(COMMIT_UNKNOWN_REMARK);
    }

    /// Discards the saved watermarks of the last ack epoch, so that every send from an earlier
    /// epoch gets the response "outcome unknown". Call this before the broker becomes master again,
    /// because the broker's log may have been truncated since that epoch ended.
    pub fn forget_ended_epoch(&self) {
        *self.last_ended_epoch.lock() = None;
    }

    /// Replaces `ack` with an "outcome unknown" response if the ack epoch ended before the message
    /// was committed. Otherwise returns `ack` unchanged.
    pub fn mark_unknown_if_epoch_ended(&self, level: SendAckLevel, ack: SendAck) -> SendAck {
        let was_committed = || {
            let ended_epoch = self.last_ended_epoch.lock();
            ended_epoch
                .as_ref()
                .is_some_and(|ended| ended.has_committed(level, &ack))
        };
        if ack.ack_epoch_at_append == self.epoch() || was_committed() {
            return ack;
        }
        SendAck {
            response_code: response_code::SYSTEM_ERROR,
            ..ack
        }
    }

    /// Fails all waiting sends with `code` and `remark`.
    pub fn fail_all_with(&self, code: i32, remark: &str) {
        for level in SendAckLevel::LOCAL
            .into_iter()
            .chain(SendAckLevel::REPLICATED)
        {
            let entries = self.take(level, |_| true);
            self.respond(entries, Some((code, remark)));
        }
    }

    /// Times out each send that was received at or before `deadline` and still waits for slaves to
    /// acknowledge its message. The response code is `FLUSH_SLAVE_TIMEOUT`, except on an elected
    /// master (see [`Self::with_elections`]).
    pub fn expire_replicated(&self, deadline: Instant, replicated: u64) {
        if !self.has_waited_for_slave.load(Ordering::SeqCst) {
            return;
        }
        for level in SendAckLevel::REPLICATED {
            let expired = self.take(level, |w| {
                w.ack.received_at <= deadline && w.ack.end_phy_offset > replicated
            });
            self.respond(expired, Some(self.slave_timeout_response));
        }
    }

    /// Times out all sends that still wait for slaves. Call this when no slave will report its
    /// offset any more. The messages of these sends are stored locally, and possibly on a slave.
    pub fn time_out_waits_for_slaves(&self) {
        for level in SendAckLevel::REPLICATED {
            let entries = self.take(level, |_| true);
            self.respond(entries, Some(self.slave_timeout_response));
        }
    }

    /// Sends the responses that are held back only by disk backpressure, if their requests were
    /// received by `deadline`. This is safe because the ack levels of these responses do not
    /// promise a flush.
    pub fn release_held(&self, confirm: u64, replicated: u64, deadline: Instant) {
        for (level, reached) in [
            (SendAckLevel::Confirmed, confirm),
            (SendAckLevel::Replicated, confirm.min(replicated)),
            (SendAckLevel::Written, confirm.min(replicated)),
        ] {
            let ready = self.take(level, |w| {
                w.ack.received_at <= deadline && w.ack.end_phy_offset <= reached
            });
            self.respond(ready, None);
        }
    }

    /// Times out the sends that were received by `deadline` and still wait for a flush.
    ///
    /// Clients treat `FLUSH_DISK_TIMEOUT` as "stored", so an elected master uses that code only for
    /// messages that end at or before the log position `replicated`. Later messages may still be
    /// truncated, so they fail with "outcome unknown".
    pub fn expire(&self, deadline: Instant, replicated: u64) {
        // The table does not store whether the master is elected, so derive that from
        // `slave_timeout_response`. Only `with_elections` changes the code in that field.
        let is_elected = self.slave_timeout_response.0 != response_code::FLUSH_SLAVE_TIMEOUT;
        for level in [SendAckLevel::Flushed, SendAckLevel::FlushedReplicated] {
            let may_be_truncated =
                |w: &SendAckWithConnection| is_elected && w.ack.end_phy_offset > replicated;

            let unreplicated = self.take(level, |w| {
                w.ack.received_at <= deadline && may_be_truncated(w)
            });
            self.respond(unreplicated, Some(self.slave_timeout_response));

            let unflushed = self.take(level, |w| {
                w.ack.received_at <= deadline && !may_be_truncated(w)
            });
            self.respond(
                unflushed,
                Some((
                    response_code::FLUSH_DISK_TIMEOUT,
                    "the message is written but its flush takes longer than syncFlushTimeout",
                )),
            );
        }
    }

    /// Removes and returns the responses of `level` that match `predicate`.
    fn take(
        &self,
        level: SendAckLevel,
        predicate: impl Fn(&SendAckWithConnection) -> bool,
    ) -> Vec<SendAckWithConnection> {
        self.queue(level).take(|_, entry| predicate(entry))
    }

    /// Sends the responses in `entries`, with one write per connection. If `failure` is given, its
    /// code and remark replace each response's own code.
    fn respond(&self, mut entries: Vec<SendAckWithConnection>, failure: Option<(i32, &str)>) {
        let bytes: usize = entries.iter().map(|w| w.ack.request_bytes).sum();
        self.in_flight_bytes
            .fetch_sub(to_i64(bytes), Ordering::Relaxed);

        entries.sort_by_key(SendAckWithConnection::connection_id);
        let encoder = self.encoder();
        let mut out = BytesMut::new();
        let mut ids = String::new();

        for group in entries.chunk_by(|a, b| a.connection_id() == b.connection_id()) {
            out.clear();
            for SendAckWithConnection { ack, .. } in group {
                let (code, remark) = match failure {
                    Some((code, remark)) => (code, Some(remark)),
                    None => (ack.response_code, None),
                };
                encoder.write(&mut out, ack, code, remark, &mut ids);
                ack.record(&self.metrics, code, ack.received_at.elapsed());
            }

            if let Some(connection) = &group[0].connection {
                connection.end_waiting(group.iter().map(|w| w.ack.request_bytes).sum());
                connection.send_encoded(&out);
            }
        }
    }

    fn queue(&self, level: SendAckLevel) -> &CommitLogOffsetWaiters<SendAckWithConnection> {
        match level {
            SendAckLevel::Confirmed => &self.awaiting_confirm,
            SendAckLevel::Flushed => &self.awaiting_flush,
            SendAckLevel::Replicated => &self.awaiting_replication,
            SendAckLevel::FlushedReplicated => &self.awaiting_flush_and_replication,
            SendAckLevel::Written => &self.awaiting_page_cache_write,
        }
    }
}

fn to_i64(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> PendingSendAckTable {
        let writer = SendResponseEncoder::new("10.0.0.1:10911".parse().unwrap(), "R", true);
        PendingSendAckTable::new(writer, Arc::default())
    }

    fn connection() -> Arc<Connection> {
        Connection::detached(
            "10.0.0.9:1".parse().unwrap(),
            "10.0.0.1:10911".parse().unwrap(),
        )
    }

    fn answer(opaque: i32, end_phy_offset: u64) -> SendAck {
        SendAck {
            opaque,
            serialize_type: SerializeType::Json,
            response_code: response_code::SUCCESS,
            queue_id: 3,
            queue_offset: 7,
            phy_offset: end_phy_offset - 100,
            payload: SendAckPayload::Message,
            end_phy_offset,
            request_bytes: 100,
            received_at: Instant::now(),
            ack_epoch_at_append: 0,
        }
    }

    fn marks(confirm: u64, flushed: u64) -> CommitLogWatermarks {
        CommitLogWatermarks {
            appended: 1_000,
            written: confirm,
            flushed,
            confirm,
            has_store_failed: false,
        }
    }

    /// The `(opaque, code)` of each response sent on `connection`, in order.
    fn sent(connection: &Connection) -> Vec<(i32, i32)> {
        let frames = connection.take_sent();
        let mut rest = &frames[..];
        let mut responses = Vec::new();
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            let (frame, next) = after.split_at(u32::from_be_bytes(*length) as usize);
            let command = RemotingCommand::decode(frame).unwrap();
            responses.push((command.opaque, command.code));
            rest = next;
        }
        responses
    }

    #[test]
    fn a_slow_disk_delays_responses_until_a_timeout() {
        let table = table();
        let a = connection();
        let end = BACKPRESSURE_UNFLUSHED_BYTES + 1_000;
        let slow = marks(end + 5_000, 0);
        let reached = || SendAckLevel::Confirmed.durable_offset(&slow, 0);
        assert!(
            table
                .queue_unless_ready(SendAckLevel::Confirmed, &a, answer(1, end), reached)
                .is_none()
        );
        table.release(&slow, 0);
        assert_eq!(sent(&a), []);
        table.release(&marks(end + 5_000, 1_000), 0);
        assert_eq!(sent(&a), [(1, response_code::SUCCESS)]);

        assert!(
            table
                .queue_unless_ready(SendAckLevel::Confirmed, &a, answer(2, end), reached)
                .is_none()
        );
        assert!(
            table
                .queue_unless_ready(SendAckLevel::Confirmed, &a, answer(3, end + 9_000), reached)
                .is_none()
        );
        table.release_held(slow.confirm, 0, Instant::now());
        assert_eq!(sent(&a), [(2, response_code::SUCCESS)]);
        assert_eq!(table.waiting(), 1);
    }

    #[test]
    fn responses_are_sent_in_log_order_when_their_level_is_reached() {
        let table = table();
        let a = connection();
        let b = connection();
        for (who, opaque, end) in [(&a, 1, 200), (&b, 2, 100), (&a, 3, 300)] {
            assert!(
                table
                    .queue_unless_ready(SendAckLevel::Confirmed, who, answer(opaque, end), || 0)
                    .is_none()
            );
        }

        assert!(
            table
                .queue_unless_ready(SendAckLevel::Flushed, &a, answer(4, 150), || 0)
                .is_none()
        );
        assert_eq!((table.waiting(), table.bytes_in_flight()), (4, 400));

        table.release(&marks(100, 0), 0);
        assert_eq!((sent(&a), sent(&b)), (vec![], vec![(2, 0)]));
        table.release(&marks(300, 120), 0);
        assert_eq!(sent(&a), [(1, 0), (3, 0)]);
        table.release(&marks(300, 150), 0);
        assert_eq!(sent(&a), [(4, 0)]);
        assert_eq!((table.waiting(), table.bytes_in_flight()), (0, 0));
    }

    #[test]
    fn a_position_reached_meanwhile_is_not_waited_for() {
        let table = table();
        let a = connection();
        let back = table.queue_unless_ready(SendAckLevel::Confirmed, &a, answer(1, 200), || 200);
        assert_eq!(back.map(|a| a.opaque), Some(1));
        assert_eq!((table.waiting(), table.bytes_in_flight()), (0, 0));
    }

    #[test]
    fn a_committed_send_succeeds_even_if_queued_after_its_epoch_ended() {
        use SendAckLevel::{Confirmed, Flushed, Written};
        const UNKNOWN: i32 = response_code::SYSTEM_ERROR;
        let table = table();
        let a = connection();
        for (opaque, end) in [(1, 300), (2, 301)] {
            let back = table.queue_unless_ready(Confirmed, &a, answer(opaque, end), || 0);
            assert!(back.is_none());
        }

        let at_the_end = CommitLogWatermarks {
            written: 400,
            ..marks(300, 200)
        };
        table.begin_epoch(at_the_end, u64::MAX);
        assert_eq!(sent(&a), [(1, 0), (2, UNKNOWN)]);

        let late = |level, end_phy_offset| {
            let late = SendAck {
                end_phy_offset,
                ..answer(3, 100)
            };
            table
                .queue_unless_ready(level, &a, late, || 0)
                .unwrap()
                .response_code
        };
        for (level, last) in [(Confirmed, 300), (Flushed, 200), (Written, 300)] {
            assert_eq!([late(level, last), late(level, last + 1)], [0, UNKNOWN]);
        }
        assert_eq!(late(Confirmed, 0), UNKNOWN, "it has appended nothing");

        table.forget_ended_epoch();
        assert_eq!(late(Confirmed, 100), UNKNOWN);
        table.begin_epoch(at_the_end, u64::MAX);
        assert_eq!(late(Confirmed, 100), UNKNOWN, "two epochs ago");
    }

    #[test]
    fn a_slow_flush_times_out_and_a_failed_log_fails_all_sends() {
        let table = table();
        let a = connection();
        assert!(
            table
                .queue_unless_ready(SendAckLevel::Flushed, &a, answer(1, 200), || 0)
                .is_none()
        );

        table.expire(Instant::now() - Duration::from_secs(1), 0);
        assert_eq!(sent(&a), []);
        table.expire(Instant::now(), 0);
        assert_eq!(sent(&a), [(1, response_code::FLUSH_DISK_TIMEOUT)]);
        assert!(
            table
                .queue_unless_ready(SendAckLevel::Confirmed, &a, answer(2, 200), || 0)
                .is_none()
        );

        table.fail_all("the disk failed");
        assert_eq!(sent(&a), [(2, response_code::SYSTEM_ERROR)]);
        assert_eq!((table.waiting(), table.bytes_in_flight()), (0, 0));
    }

    #[test]
    fn message_ids_are_those_of_upstream() {
        let table = table();
        let mut out = BytesMut::new();
        let batch = SendAck {
            payload: SendAckPayload::Batch(Box::new([0x1234])),
            ..answer(1, 100)
        };
        table
            .encoder()
            .write(&mut out, &batch, 0, None, &mut String::new());
        let command = RemotingCommand::decode(&out[4..]).unwrap();
        assert_eq!(
            command.ext("msgId"),
            Some("0A00000100002A9F0000000000000000,0A00000100002A9F0000000000001234")
        );
        assert_eq!(command.ext("MSG_REGION"), Some("R"));
    }

    #[test]
    fn transaction_responses_match_upstream() {
        let table = table();
        let written = |payload: SendAckPayload, code: i32| {
            let mut out = BytesMut::new();
            let answer = SendAck {
                payload,
                ..answer(1, 100)
            };
            let ids = &mut String::new();
            table.encoder().write(&mut out, &answer, code, None, ids);
            RemotingCommand::decode(&out[4..]).unwrap()
        };
        let half = written(
            SendAckPayload::HalfMessage("U".into()),
            response_code::SUCCESS,
        );
        assert_eq!(half.ext("transactionId"), Some("U"));
        assert_eq!(half.ext("queueOffset"), Some("7"));

        let ended = written(SendAckPayload::Done, response_code::SUCCESS);
        assert_eq!(
            (ended.code, ended.opaque, ended.ext_fields.len()),
            (0, 1, 0)
        );

        let late = written(SendAckPayload::Done, response_code::FLUSH_DISK_TIMEOUT);
        assert_eq!(late.code, response_code::FLUSH_DISK_TIMEOUT);
    }

    #[test]
    fn a_replicated_answer_waits_for_slaves_and_with_sync_flush_for_the_disk_as_well() {
        let table = table();
        let a = connection();
        for (opaque, level) in [
            (1, SendAckLevel::Replicated),
            (2, SendAckLevel::FlushedReplicated),
        ] {
            assert!(
                table
                    .queue_unless_ready(level, &a, answer(opaque, 200), || 0)
                    .is_none()
            );
        }
        table.release(&marks(300, 0), 199);
        assert_eq!(sent(&a), []);
        table.release_replicated(&marks(300, 100), 200);
        assert_eq!(sent(&a), [(1, response_code::SUCCESS)]);
        table.release(&marks(300, 200), 200);
        assert_eq!(sent(&a), [(2, response_code::SUCCESS)]);

        for (opaque, end) in [(3, 200), (4, 300)] {
            let answer = answer(opaque, end);
            assert!(
                table
                    .queue_unless_ready(SendAckLevel::Replicated, &a, answer, || 0)
                    .is_none()
            );
        }
        table.expire_replicated(Instant::now() - Duration::from_secs(1), 200);
        assert_eq!(sent(&a), []);
        table.expire_replicated(Instant::now(), 200);
        assert_eq!(sent(&a), [(4, response_code::FLUSH_SLAVE_TIMEOUT)]);
        table.time_out_waits_for_slaves();
        assert_eq!(sent(&a), [(3, response_code::FLUSH_SLAVE_TIMEOUT)]);
        assert_eq!((table.waiting(), table.bytes_in_flight()), (0, 0));
    }
}
