//! Frames messages in the bodies of HTTP/2 requests and responses, as "gRPC over HTTP2" defines it.
//! Each message is prefixed with a compression flag byte and its length. The outcome of a call is
//! in the trailers of its response.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{Stream, StreamExt};
use h2::RecvStream;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::{Body, Frame};
use memory::{DecodeReservation, MemoryReservation, SMALL_BYTES, STALL_TIMEOUT, SlowPeerDetector};
use prost::Message;
use runtime::event_loop::{EventLoop, TimeShare, TimeShareCell};

use crate::budget::{AccountedBody, ConnectionBudget, LONG_TURN_BYTES, REVIEW_INTERVAL};
use crate::layout::{self, DecodeError, GrpcRequest, MAX_DECODED_BYTES};
use crate::message::{HeartbeatResponse, Status, TelemetryCommand, shorten_explanation};
use crate::open_calls::{CALL_BYTES, CallCharge, ChargedBody};
use crate::read_ahead::{ReadAhead, WindowMemory};
use crate::{http2, time_slice};

/// A stream of telemetry commands that the broker sends to a client.
pub type TelemetryCommandStream =
    Pin<Box<dyn Stream<Item = Result<TelemetryCommand, GrpcError>> + Send>>;

/// Length of a message's prefix: the compression flag and the message length.
const PREFIX_BYTES: usize = 5;
/// Target size of a response chunk. Further messages are encoded only after the chunk has been
/// handed to HTTP/2.
const CHUNK_BYTES: usize = 64 * 1024;

/// An error that fails a whole call, with a gRPC status other than OK. Most errors are instead
/// reported inside the response message, see [`crate::code`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrpcError {
    /// A gRPC status code.
    code: u8,
    message: String,
}

impl GrpcError {
    fn new(code: u8, text: impl Into<String>) -> Self {
        let message = shorten_explanation(text.into());
        Self { code, message }
    }

    pub fn invalid_argument(text: impl Into<String>) -> Self {
        Self::new(3, text)
    }

    pub fn resource_exhausted(text: impl Into<String>) -> Self {
        Self::new(8, text)
    }

    pub(crate) fn unimplemented(text: impl Into<String>) -> Self {
        Self::new(12, text)
    }

    fn internal(text: impl Into<String>) -> Self {
        Self::new(13, text)
    }

    /// Adds `grpc-status` and the percent-encoded `grpc-message` to `headers`.
    fn write_to(&self, headers: &mut HeaderMap) {
        headers.insert("grpc-status", HeaderValue::from(u16::from(self.code)));

        let mut text = String::new();
        for byte in self.message.bytes() {
            match byte {
                b' '..=b'~' if byte != b'%' => text.push(char::from(byte)),
                // Writing to a String cannot fail.
                _ => drop(write!(text, "%{byte:02X}")),
            }
        }
        if let Ok(text) = HeaderValue::try_from(text) {
            headers.insert("grpc-message", text);
        }
    }
}

impl From<DecodeError> for GrpcError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Malformed(error) => Self::internal(error.to_string()),
            DecodeError::TooLarge => Self::resource_exhausted(format!(
                "the request is too large: decoding it would take more than {MAX_DECODED_BYTES} bytes of memory"
            )),
        }
    }
}

pub(crate) fn no_memory() -> GrpcError {
    GrpcError::resource_exhausted("no memory for this request now")
}

/// The messages of a request.
pub struct GrpcRequestStream {
    body: RecvStream,
    /// Received bytes that have not been decoded yet.
    buffer: BytesMut,
    /// Input that comes after `buffer` and before the rest of `body`.
    read_ahead: Option<Box<ReadAhead>>,
    budget: Arc<ConnectionBudget>,
    /// The memory reservation for the latest message. Memory is reserved only for a message that
    /// does not arrive in one piece.
    memory: Option<MemoryReservation>,
    /// The memory reservation for the decoded form of the latest message.
    decoded_memory: DecodeReservation,
    /// Whether the stream has had a message that needs a long turn on the event loop.
    pub(crate) is_expensive: bool,
    /// Size limit for one message.
    max_message_bytes: usize,
    /// The memory by which the call's headers exceed those of a stock client.
    excess_header_bytes: usize,
    /// The connection's charge for this call. It covers the call itself, its headers, and any
    /// received bytes that `memory` does not cover.
    charge: CallCharge,
    /// The cell of the task that reads this stream, unless that is the connection's task.
    reader_share: Option<TimeShareCell>,
}

impl GrpcRequestStream {
    pub(crate) fn new(
        body: RecvStream,
        budget: Arc<ConnectionBudget>,
        max_bytes: usize,
        excess_header_bytes: usize,
    ) -> Self {
        Self {
            body,
            excess_header_bytes,
            charge: budget.open_calls.charge(CALL_BYTES + excess_header_bytes),
            max_message_bytes: max_bytes,
            buffer: BytesMut::new(),
            read_ahead: None,
            budget,
            memory: None,
            decoded_memory: DecodeReservation::default(),
            is_expensive: false,
            reader_share: None,
        }
    }

    /// Passes this stream to `read`, and runs the resulting future as a task of `share`. Use only
    /// this method to move the stream out of its connection's task, because the stream must know
    /// for which task it requests long turns.
    pub fn spawn_reader<F: Future<Output = ()> + Send + 'static>(
        mut self,
        event_loop: &EventLoop,
        share: TimeShare,
        read: impl FnOnce(Self) -> F,
    ) {
        if share == TimeShare::UNLIMITED {
            runtime::task::spawn(read(self));
        } else {
            let cell = TimeShareCell::new(share);
            self.reader_share = Some(cell.clone());
            runtime::task::spawn(event_loop.run(cell, read(self)));
        }
    }

    /// Returns the next message, or `None` at the end of the request. Releases the memory that was
    /// reserved for the previous message.
    pub async fn next<M: GrpcRequest>(&mut self) -> Result<Option<M>, GrpcError> {
        self.release_memory();
        match self.next_encoded().await? {
            Some(encoded) => self.decode(encoded).await.map(Some),
            None => Ok(None),
        }
    }

    /// Releases the memory that was reserved for the latest message. Call this once the message has
    /// been dropped, before waiting for the client.
    pub fn release_memory(&mut self) {
        self.memory = None;
        self.decoded_memory = DecodeReservation::default();
    }

    /// Runs `work` to its end, and meanwhile keeps reading the request. Use this for every wait
    /// between two messages, because input that stays in HTTP/2 is not charged to the budget.
    ///
    /// If there is no room for the input, it is discarded, and [`Self::next`] fails once it needs
    /// the discarded input.
    pub async fn read_ahead_during<F: Future>(&mut self, work: F) -> F::Output {
        self.read_ahead_with(WindowMemory::Unreserved, work).await
    }

    async fn read_ahead_with<F: Future>(
        &mut self,
        window_memory: WindowMemory,
        work: F,
    ) -> F::Output {
        // `reading` is polled only if `work` has to wait, so the read-ahead buffer is not allocated
        // otherwise.
        let reading = async {
            self.read_ahead
                .get_or_insert_with(|| Box::new(ReadAhead::new(&self.budget)))
                .fill(&mut self.body, &self.budget, window_memory)
                .await;
        };

        let mut work = std::pin::pin!(work);
        tokio::select! {
            biased;
            output = &mut work => output,
            () = reading => work.await,
        }
    }

    /// Reserves memory for the decoded form of a message, and decodes the message.
    async fn decode<M: GrpcRequest>(&mut self, encoded: Bytes) -> Result<M, GrpcError> {
        let decoded_bytes = layout::decoded_bytes::<M>(&encoded)?;
        if decoded_bytes > SMALL_BYTES {
            let reservation = Box::pin(self.reserve_decoded(decoded_bytes)).await;
            self.decoded_memory = reservation.ok_or_else(no_memory)?;
        }
        Ok(M::decode(encoded).map_err(DecodeError::Malformed)?)
    }

    async fn reserve_decoded(&mut self, bytes: usize) -> Option<DecodeReservation> {
        self.is_expensive |= bytes > LONG_TURN_BYTES;

        let budget = Arc::clone(&self.budget);
        let reader_share = self.reader_share.clone();
        let task_share = reader_share.as_ref().unwrap_or(&budget.time_share);
        self.read_ahead_during(budget.reserve_decoded(bytes, task_share))
            .await
    }

    /// Returns the next message without decoding it, or `None` at the end of the request.
    async fn next_encoded(&mut self) -> Result<Option<Bytes>, GrpcError> {
        loop {
            if let Some(message) = take_message(&mut self.buffer, self.max_message_bytes)? {
                if self.memory.is_some() {
                    // The decoded message shares the buffer's large allocation. Move the remaining
                    // bytes to a new buffer, so that the allocation is freed together with the
                    // message.
                    self.buffer = BytesMut::from(&self.buffer[..]);
                }
                return Ok(Some(message));
            }

            // The next message is incomplete. If its prefix has arrived, its length is known, so
            // read the rest of the message. Otherwise read one more HTTP/2 frame.
            if let Some([_, length @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() {
                let length = PREFIX_BYTES + u32::from_be_bytes(*length) as usize;
                Box::pin(self.read_rest_of_message(length)).await?;
            } else if !self.read_frame().await? {
                return Ok(None);
            }
        }
    }

    /// Appends a frame to the buffer. Returns false at the end of the request.
    async fn read_frame(&mut self) -> Result<bool, GrpcError> {
        if self.read_ahead.is_some() && self.append_read_ahead()? {
            return Ok(true);
        }

        match http2::next_data(&mut self.body).await {
            Some(Ok(data)) => {
                http2::release(&mut self.body, data.len());
                self.append(&data);
                Ok(true)
            }
            Some(Err(error)) => Err(GrpcError::internal(error.to_string())),
            None if self.buffer.is_empty() => Ok(false),
            None => Err(GrpcError::internal("the request ends within a message")),
        }
    }

    /// Appends a part of the input that was read ahead to the buffer. Returns false if none is
    /// left.
    #[cold]
    fn append_read_ahead(&mut self) -> Result<bool, GrpcError> {
        self.read_ahead.take_if(|read_ahead| read_ahead.is_empty());
        let Some(read_ahead) = self.read_ahead.as_deref_mut() else {
            return Ok(false);
        };

        let data = read_ahead.take(&mut self.body).ok_or_else(no_memory)?;
        self.append(&data);
        Ok(true)
    }

    #[inline]
    fn append(&mut self, data: &[u8]) {
        // Until a message's prefix has arrived, no memory is reserved for the message, so add its
        // bytes to the call's charge. After that, the buffer grows only with reserved memory.
        let is_unreserved = self.buffer.len() < PREFIX_BYTES;
        self.buffer.extend_from_slice(data);
        if is_unreserved {
            let unreserved_bytes = self.buffer.len().min(SMALL_BYTES);
            self.charge
                .resize(CALL_BYTES + self.excess_header_bytes + unreserved_bytes);
        }
    }

    /// Reserves memory for a partly received message, and reads until the buffer has `length`
    /// bytes. `length` includes the message's gRPC length prefix.
    ///
    /// Fails if too many calls are already waiting for memory. Also fails if the sender stalls
    /// while other calls need the reserved memory.
    async fn read_rest_of_message(&mut self, length: usize) -> Result<(), GrpcError> {
        let budget = Arc::clone(&self.budget);
        let reservation = self
            .read_ahead_with(WindowMemory::Reserved, budget.reserve_request(length))
            .await;
        let Some(memory) = reservation else {
            self.discard().await;
            return Err(no_memory());
        };

        // The reservation covers the whole buffer, so the call's own charge no longer includes it.
        self.charge.resize(CALL_BYTES + self.excess_header_bytes);
        self.buffer.reserve(length - self.buffer.len());

        let mut progress = SlowPeerDetector::default();
        while self.buffer.len() < length {
            // The timeout is not an error. It only ends the wait, so that the check below also
            // notices a sender that sends nothing.
            let previous_len = self.buffer.len();
            if let Ok(read) = tokio::time::timeout(REVIEW_INTERVAL, self.read_frame()).await {
                read?;
            }
            progress.transferred(self.buffer.len() - previous_len);

            // Evict a stalled sender only if other calls need its memory.
            let is_incomplete = self.buffer.len() < length;
            if progress.is_stalled(is_incomplete, tokio::time::Instant::now())
                && memory.pool().is_exhausted()
            {
                memory.pool().count_eviction();
                return Err(no_memory());
            }
        }

        self.memory = Some(memory);
        Ok(())
    }

    /// Reads the rest of the request and drops it, but gives up after `max_request_bytes` or
    /// [`STALL_TIMEOUT`]. Call this before an early response: some clients mistake a response that
    /// arrives before the end of their request for a connection failure.
    pub(crate) async fn discard(&mut self) {
        if let Some(read_ahead) = &mut self.read_ahead {
            read_ahead.discard(&mut self.body);
        }

        let mut remaining_bytes = self.budget.max_request_bytes;
        let deadline = tokio::time::Instant::now() + STALL_TIMEOUT;
        while let Ok(Some(Ok(data))) =
            tokio::time::timeout_at(deadline, http2::next_data(&mut self.body)).await
        {
            http2::release(&mut self.body, data.len());
            let Some(rest) = remaining_bytes.checked_sub(data.len()) else {
                return;
            };
            remaining_bytes = rest;
        }
    }

    /// Reads a request that must consist of exactly one message. The message is decoded only when
    /// the request has ended, so that a client cannot make the server hold the larger decoded form
    /// by leaving the request open.
    pub(crate) async fn single<M: GrpcRequest>(&mut self) -> Result<M, GrpcError> {
        let encoded = self
            .next_encoded()
            .await?
            .ok_or_else(|| GrpcError::internal("the request has no message"))?;

        // Wait for the end of the request. Any further byte would belong to a second message. If
        // the call holds reserved memory, the wait has a deadline, so that a client cannot hold
        // that memory forever.
        let deadline = self
            .memory
            .is_some()
            .then(|| tokio::time::Instant::now() + STALL_TIMEOUT);
        while self.buffer.is_empty() {
            let has_more = if let Some(deadline) = deadline {
                let timed_read =
                    Box::pin(tokio::time::timeout_at(deadline, self.read_frame())).await;
                timed_read.map_err(|_| {
                    GrpcError::internal("the request does not end behind its message")
                })?
            } else {
                self.read_frame().await
            };
            if !has_more? {
                // The empty buffer still shares the message's allocation, and would keep it alive
                // until the call ends. Replace the buffer.
                self.buffer = BytesMut::new();

                // The call no longer waits for the client, so only its excess header bytes stay
                // charged.
                self.charge.resize(self.excess_header_bytes);
                return self.decode(encoded).await;
            }
        }

        Err(GrpcError::internal("the request has several messages"))
    }
}

/// Removes the first message from `buffer` and returns it. Returns `None` if it is incomplete.
pub(crate) fn take_message(
    buffer: &mut BytesMut,
    max_bytes: usize,
) -> Result<Option<Bytes>, GrpcError> {
    let Some([compressed, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    if *compressed != 0 {
        let text = "compressed requests are not served; the body of a message may be compressed";
        return Err(GrpcError::unimplemented(text));
    }

    let length = u32::from_be_bytes(*length) as usize;
    if length > max_bytes {
        let text = format!("a request may have {max_bytes} bytes, but this one has {length}");
        return Err(GrpcError::resource_exhausted(text));
    }

    if buffer.len() < PREFIX_BYTES + length {
        return Ok(None);
    }
    buffer.advance(PREFIX_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

/// Appends `message` to `out`, with its prefix.
fn put_message(message: &impl Message, out: &mut BytesMut) {
    let length = message.encoded_len();
    out.reserve(PREFIX_BYTES + length);
    out.put_u8(0);
    // The length fits into a `u32`, because no response is longer than one stored message.
    out.put_u32(length as u32);
    message.encode_raw(out);
}

/// Encoded messages of a response that are handed to HTTP/2 together.
#[derive(Debug, Default)]
pub struct GrpcResponseChunk(BytesMut);

/// The chunks of a response.
pub type GrpcResponseChunkStream = Box<dyn Iterator<Item = GrpcResponseChunk> + Send>;

impl GrpcResponseChunk {
    /// Creates an empty chunk for a response that has about `bytes` bytes left to send.
    pub fn for_remaining(bytes: usize) -> Self {
        Self(BytesMut::with_capacity(
            bytes.min(CHUNK_BYTES + CHUNK_BYTES / 8),
        ))
    }

    /// Appends a message.
    pub fn push(&mut self, message: &impl Message) {
        put_message(message, &mut self.0);
    }

    /// Whether further messages belong in the next chunk.
    pub fn is_full(&self) -> bool {
        self.0.len() >= CHUNK_BYTES
    }
}

/// The body of a response.
pub(crate) enum GrpcResponseBody {
    /// A response of one encoded message, or `None` once that message has been sent.
    Single(Option<Bytes>),
    /// The response to `ReceiveMessage`.
    Chunks(GrpcResponseChunkStream),
    /// The response to `Telemetry`.
    Commands(TelemetryCommandStream),
    /// Nothing is left to send, not even trailers.
    Ended,
}

pub(crate) type GrpcHttpResponse = http::Response<GrpcResponseBody>;

/// Charges a response to the budget until the peer has read it.
///
/// A long unary response is already encoded, so it cannot wait for memory. It is charged at once,
/// or replaced with an error if the pool is overdrawn.
#[inline]
pub(crate) fn charge_response(
    budget: &ConnectionBudget,
    mut response: GrpcHttpResponse,
) -> http::Response<ChargedBody<AccountedBody<GrpcResponseBody>>> {
    let mut may_be_long = response.body().may_be_long();
    let is_unary = matches!(response.body(), GrpcResponseBody::Single(_));
    if may_be_long && is_unary && budget.are_responses_overdrawn() {
        response = GrpcResponseBody::failed(&no_memory());
        may_be_long = false;
    }

    let mut accounted_response = response.map(|body| budget.account_for(may_be_long, body));
    accounted_response
        .body_mut()
        .charge_only_message(|body| match body {
            GrpcResponseBody::Single(message) => message.take(),
            _ => None,
        });
    budget
        .open_calls
        .charge_response(accounted_response, may_be_long)
}

impl GrpcResponseBody {
    pub(crate) fn single(message: &impl Message) -> GrpcHttpResponse {
        let mut bytes = BytesMut::new();
        put_message(message, &mut bytes);
        Self::Single(Some(bytes.freeze())).response()
    }

    /// Builds a response whose message has only a status. This response is valid for any gRPC
    /// method, because the status is the first field of every response type.
    pub(crate) fn status(status: Status) -> GrpcHttpResponse {
        let status = Some(status);
        Self::single(&HeartbeatResponse { status })
    }

    pub(crate) fn chunks(chunks: GrpcResponseChunkStream) -> GrpcHttpResponse {
        Self::Chunks(chunks).response()
    }

    pub(crate) fn commands(commands: TelemetryCommandStream) -> GrpcHttpResponse {
        Self::Commands(commands).response()
    }

    pub(crate) fn failed(failure: &GrpcError) -> GrpcHttpResponse {
        let mut response = Self::Ended.response();
        failure.write_to(response.headers_mut());
        response
    }

    /// Whether this response may be so long that it has to be counted in the memory budget.
    pub(crate) fn may_be_long(&self) -> bool {
        match self {
            Self::Single(Some(message)) => message.len() > SMALL_BYTES,
            Self::Chunks(_) => true,
            Self::Single(None) | Self::Commands(_) | Self::Ended => false,
        }
    }

    fn response(self) -> GrpcHttpResponse {
        let mut response = GrpcHttpResponse::new(self);
        let kind = HeaderValue::from_static("application/grpc");
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response
    }
}

impl Body for GrpcResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    /// Returns the response's data frames, and then one frame of trailers with the gRPC status.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut trailers = HeaderMap::new();
        let next_data = match &mut *self {
            Self::Single(message) => message.take(),
            Self::Chunks(chunks) => {
                ready!(time_slice::poll_proceed(cx));
                chunks.next().map(|chunk| chunk.0.freeze())
            }
            Self::Commands(commands) => match ready!(commands.poll_next_unpin(cx)) {
                Some(Ok(command)) => {
                    let mut data = BytesMut::new();
                    put_message(&command, &mut data);
                    Some(data.freeze())
                }
                Some(Err(failure)) => {
                    failure.write_to(&mut trailers);
                    None
                }
                None => None,
            },
            Self::Ended => return Poll::Ready(None),
        };

        let frame = match next_data {
            Some(data) => Frame::data(data),
            None => {
                *self = Self::Ended;

                // Unless a failure was written to the trailers above, the status is 0, which is OK.
                if trailers.is_empty() {
                    trailers.insert("grpc-status", HeaderValue::from_static("0"));
                }
                Frame::trailers(trailers)
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Ended)
    }
}

#[cfg(test)]
mod tests {
    use memory::MemoryBudget;

    use super::*;
    use crate::budget::CALL_WINDOW;
    use crate::http2::tests::{TestConnection, run_until_idle};

    #[test]
    fn a_call_that_waits_for_memory_holds_at_most_its_window_and_loses_no_input() {
        const MESSAGE_BYTES: usize = 200;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let memory = MemoryBudget::new(8 << 20);
        let others = memory.requests.charge(3 << 20);
        let budget = Arc::new(ConnectionBudget::new(memory, usize::MAX));

        let mut connection = runtime.block_on(TestConnection::open());
        let mut waiting_call = runtime.block_on(connection.start_call());
        let mut busy_call = runtime.block_on(connection.start_call());
        let mut request = GrpcRequestStream::new(waiting_call.body, budget, MESSAGE_BYTES, 0);
        let mut message = Box::pin(request.next_encoded());
        let prefix = Bytes::from_static(&[0, 0, 0, 0, MESSAGE_BYTES as u8]);
        waiting_call.sender.send_data(prefix, false).unwrap();

        // The message arrives in pieces, between the input of another call.
        let transfer = async {
            for byte in 0..MESSAGE_BYTES as u8 {
                let other_input = vec![0; SMALL_BYTES].into();
                busy_call.sender.send_data(other_input, false).unwrap();
                let piece = vec![byte].into();
                waiting_call.sender.send_data(piece, false).unwrap();

                let other_data = busy_call.body.data().await.unwrap().unwrap();
                http2::release(&mut busy_call.body, other_data.len());
                assert!(run_until_idle(&mut message).await.is_none());
            }
        };
        let allocations = allocation_counter::measure(|| runtime.block_on(transfer));
        let retained_bytes = allocations.bytes_current;
        assert!(retained_bytes < CALL_WINDOW.into(), "{retained_bytes}");

        drop(others);
        let expected: Bytes = (0..MESSAGE_BYTES as u8).collect();
        assert_eq!(runtime.block_on(message), Ok(Some(expected)));
    }

    #[tokio::test]
    async fn a_reader_with_its_own_task_gets_a_long_turn_for_an_expensive_message() {
        use crate::message::{Publishing, Resource, Settings};

        let command = TelemetryCommand {
            settings: Some(Settings {
                publishing: Some(Publishing {
                    topics: vec![Resource::default(); 20_000],
                    ..Publishing::default()
                }),
                ..Settings::default()
            }),
            ..TelemetryCommand::default()
        };
        let mut encoded = BytesMut::new();
        put_message(&command, &mut encoded);

        let mut connection = TestConnection::open().await;
        let mut call = connection.start_call().await;
        call.sender.send_data(encoded.freeze(), false).unwrap();

        let budget = ConnectionBudget::new(MemoryBudget::new(64 << 20), usize::MAX);
        let request = GrpcRequestStream::new(call.body, Arc::new(budget), usize::MAX, 0);
        let (sender, has_long_turn) = tokio::sync::oneshot::channel();
        let read = |mut request: GrpcRequestStream| async move {
            request.next::<TelemetryCommand>().await.unwrap().unwrap();
            sender.send(runtime::event_loop::is_long_turn()).unwrap();
        };
        request.spawn_reader(&EventLoop::default(), TimeShare::unique(), read);

        let outcome = tokio::time::timeout(std::time::Duration::from_secs(30), has_long_turn);
        assert_eq!(outcome.await, Ok(Ok(true)));
    }

    #[test]
    fn a_message_is_taken_when_it_is_complete() {
        let mut written = BytesMut::new();
        put_message(&Status::new(7, "text"), &mut written);
        let mut buffer = BytesMut::new();
        let most = written.len() - PREFIX_BYTES;
        for byte in &written {
            assert_eq!(take_message(&mut buffer, most), Ok(None));
            buffer.put_u8(*byte);
        }
        buffer.put_u8(1);
        let message = take_message(&mut buffer, most).unwrap().unwrap();
        assert_eq!(Status::decode(message), Ok(Status::new(7, "text")));
        assert_eq!(take_message(&mut buffer, most), Ok(None));
        buffer.put_u32(0);
        assert_eq!(take_message(&mut buffer, most).unwrap_err().code, 12);
        assert_eq!(take_message(&mut written, most - 1).unwrap_err().code, 8);
    }

    #[test]
    fn the_explanation_of_an_error_is_cut() {
        use crate::message::MAX_EXPLANATION_BYTES;

        let text = "\u{20ac}".repeat(MAX_EXPLANATION_BYTES);
        let status = Status::new(7, text.as_str());
        for message in [status.message, GrpcError::internal(text.as_str()).message] {
            assert_eq!(message, text[..MAX_EXPLANATION_BYTES / 3 * 3]);
            assert!(message.capacity() <= MAX_EXPLANATION_BYTES);
        }
    }

    #[test]
    fn any_error_message_is_encoded_as_a_valid_header() {
        let mut headers = HeaderMap::new();
        GrpcError::internal("100 % \u{e9}\n").write_to(&mut headers);
        assert_eq!(headers["grpc-status"], "13");
        assert_eq!(headers["grpc-message"], "100 %25 %C3%A9%0A");
    }
}
