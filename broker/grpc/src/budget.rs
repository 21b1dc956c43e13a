//! Charges the memory that a connection's gRPC calls use to the process's memory budget.
//!
//! If a request message does not arrive in one piece, memory for its full length is reserved before
//! the rest is read. The memory for its decoded form is reserved before it is decoded. A long
//! response counts against the budget until it is written. While a peer holds memory that other
//! peers are waiting for, that peer must keep making progress. The same rule applies on the
//! remoting ports.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame};
use memory::{
    DecodeReservation, MemoryBudget, MemoryPool, MemoryReservation, STALL_TIMEOUT, SlowPeerDetector,
};
use runtime::event_loop::{TimeShare, TimeShareCell};
use runtime::sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, Sleep, sleep};

use crate::open_calls::OpenCalls;

/// A value, such as a user's permit, that a connection holds until it ends. The value marks the
/// connection as protected from eviction.
pub type GrpcConnectionProtection = Box<dyn Send + Sync>;

/// The HTTP/2 flow-control window of one call: the bytes a client may send before they are read.
pub(crate) const CALL_WINDOW: u32 = 128 << 10;
/// The HTTP/2 flow-control window that all calls of a connection share.
pub(crate) const CONNECTION_WINDOW: u32 = 4 << 20;
/// The maximum number of calls on one connection that may wait for memory. Each waiting call can
/// fill its [`CALL_WINDOW`] with unread data. With this limit, the waiting calls together fill at
/// most three quarters of the connection's window. The last quarter stays free for the calls that
/// already have their memory.
const MAX_WAITING_CALLS: u32 = CONNECTION_WINDOW / CALL_WINDOW / 4 * 3;
/// A request whose decoded form is larger than this needs a long turn on the event loop. That is
/// the size of about a thousand messages, not counting their bodies.
pub(crate) const LONG_TURN_BYTES: usize = 2 << 20;
/// Interval in which the progress of a peer is checked.
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// A long message is handed to HTTP/2 in slices of this size. HTTP/2 asks for the next slice only
/// when it can send more, so the slices show how fast the peer reads.
const SLICE_BYTES: usize = 128 << 10;
/// How long a response pauses while its memory pool is over its limit.
const OVERDRAFT_PAUSE: Duration = Duration::from_millis(20);

/// The memory accounting that all calls of one connection share.
pub(crate) struct ConnectionBudget {
    whole_memory: MemoryBudget,
    /// The share of the memory budget that all unauthenticated connections use together.
    stranger_memory: Arc<MemoryBudget>,
    /// The share of the memory budget to which this connection is charged. It is the share of the
    /// first caller on the connection who has one.
    pub(crate) user_memory: OnceLock<Arc<MemoryBudget>>,
    /// Size limit for one request message.
    pub(crate) max_request_bytes: usize,
    waiting_call_permits: Semaphore,
    /// The responses that hold memory. Entries of finished responses are removed lazily.
    monitored_responses: Mutex<Vec<(Weak<SentBytesCounter>, SlowPeerDetector)>>,
    has_monitored_responses: AtomicBool,
    pub(crate) open_calls: Arc<OpenCalls>,
    /// Whether any call of the connection has passed authentication.
    is_authenticated: AtomicBool,
    /// The share of the event loop's time to which the connection's task is charged.
    pub(crate) time_share: TimeShareCell,
    /// Set once the connection may no longer be evicted.
    pub(crate) protection: OnceLock<GrpcConnectionProtection>,
}

/// Counts the bytes of a response that were handed to HTTP/2 since the last progress review.
type SentBytesCounter = AtomicUsize;

impl ConnectionBudget {
    pub(crate) fn new(memory: MemoryBudget, max_request_bytes: usize) -> Self {
        Self {
            // Charge all unauthenticated connections to the share of one placeholder address.
            // Together they can then take only that share, which leaves most of the pool to other
            // kinds of requests.
            stranger_memory: memory.for_address(Ipv4Addr::UNSPECIFIED.into()),
            whole_memory: memory,
            user_memory: OnceLock::new(),
            max_request_bytes,
            waiting_call_permits: Semaphore::new(MAX_WAITING_CALLS as usize),
            monitored_responses: Mutex::default(),
            has_monitored_responses: AtomicBool::new(false),
            open_calls: Arc::default(),
            is_authenticated: AtomicBool::new(false),
            time_share: TimeShareCell::new(TimeShare::UNIDENTIFIED),
            protection: OnceLock::new(),
        }
    }

    /// The budget to which the connection's calls are charged.
    fn memory(&self) -> &MemoryBudget {
        self.user_memory
            .get()
            .map_or(&self.whole_memory, Arc::as_ref)
    }

    /// Records that a call has passed authentication, and charges the connection's time to the
    /// caller's share. That share comes from `user_memory`, so set that field first.
    #[inline]
    pub(crate) fn set_authenticated(&self) {
        self.is_authenticated.store(true, Relaxed);
        self.time_share.set(self.memory().time_share);
    }

    /// Whether there is memory for a new call. The call must already be charged to `open_calls`.
    pub(crate) fn admits_call(&self) -> bool {
        if self.open_calls.is_free() {
            return true;
        }

        // Refuse new calls once the pool is under pressure. That leaves the rest of the pool for
        // the calls that were already admitted.
        let pool = self.open_call_pool();
        !pool.is_under_pressure() && self.open_calls.try_reserve(pool)
    }

    /// Adjusts the memory that is reserved for the open calls. Returns `Ready` when the connection
    /// must be closed, because there is no room for them.
    ///
    /// An authenticated client may only be working through a burst of responses, so it is closed
    /// only if there has been no room for [`STALL_TIMEOUT`]. `grace_timer` keeps that timer between
    /// polls, so always pass the same one.
    pub(crate) fn poll_out_of_memory(
        &self,
        cx: &mut Context<'_>,
        grace_timer: &mut Option<Pin<Box<Sleep>>>,
    ) -> Poll<()> {
        let pool = self.open_call_pool();
        if self.open_calls.try_reserve(pool) {
            *grace_timer = None;
            return Poll::Pending;
        }

        if self.is_authenticated.load(Relaxed) {
            let timer = grace_timer.get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
            ready!(timer.as_mut().poll(cx));
        }
        pool.count_eviction();
        Poll::Ready(())
    }

    fn open_call_pool(&self) -> &MemoryPool {
        if self.is_authenticated.load(Relaxed) {
            &self.memory().long_polls
        } else {
            &self.stranger_memory.pre_admission_requests
        }
    }

    /// Waits for memory for a request message. Returns `None` if the call cannot wait, because too
    /// many calls are already waiting, on this connection or in the whole process.
    pub(crate) async fn reserve_request(&self, bytes: usize) -> Option<MemoryReservation> {
        let requests = &self.memory().requests;
        if let Some(memory) = requests.try_reserve(bytes) {
            return Some(memory);
        }

        let _permit = self.waiting_call_permits.try_acquire().ok()?;
        // While the call waits, it reads up to one window of the client's data ahead, so reserve
        // memory for that window too.
        let _window = self
            .memory()
            .pre_admission_requests
            .try_reserve(CALL_WINDOW as usize)?;
        Some(requests.reserve(bytes).await)
    }

    /// Waits for memory for the decoded form of a request. If the request is expensive, also waits
    /// for a long turn, in which the caller can decode and serve it. Returns `None` if too many
    /// calls of this connection are already waiting for memory.
    ///
    /// `task_share` is the cell of the calling task.
    pub(crate) async fn reserve_decoded(
        &self,
        bytes: usize,
        task_share: &TimeShareCell,
    ) -> Option<DecodeReservation> {
        let memory = match self.memory().try_reserve_decoded(bytes) {
            Some(memory) => memory,
            None => {
                let _permit = self.waiting_call_permits.try_acquire().ok()?;
                self.memory().decoded_requests.reserve(bytes).await.into()
            }
        };

        if bytes > LONG_TURN_BYTES {
            task_share.long_turn().await;
        }
        Some(memory)
    }

    /// Runs `serving`, which serves a decoded request in the connection's task. If the request is
    /// expensive, each poll of `serving` is a long turn. A call can wait at many points, for example
    /// for a master or a quota, and its expensive work may follow any of them.
    #[inline]
    pub(crate) fn serve<F: Future + Unpin>(
        &self,
        is_expensive: bool,
        mut serving: F,
    ) -> impl Future<Output = F::Output> {
        std::future::poll_fn(move |cx| {
            if is_expensive && !self.time_share.try_long_turn() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Pin::new(&mut serving).poll(cx)
        })
    }

    /// Whether unread responses hold so much memory that no long response may be added.
    pub(crate) fn are_responses_overdrawn(&self) -> bool {
        self.memory().responses.is_overdrawn()
    }

    /// Wraps a response body. If `may_be_long` is set, the body's chunks are counted in the memory
    /// budget, and [`Self::poll_stalled`] monitors whether the peer reads them.
    pub(crate) fn account_for<B>(&self, may_be_long: bool, body: B) -> AccountedBody<B> {
        let memory_tracker = may_be_long.then(|| {
            let sent_bytes = Arc::default();
            let mut responses = self.monitored_responses.lock();

            // Remove the entries of finished responses before the list has to grow.
            if responses.len() == responses.capacity() {
                responses.retain(|(response, _)| response.strong_count() > 0);
            }
            responses.push((Arc::downgrade(&sent_bytes), SlowPeerDetector::default()));
            self.has_monitored_responses.store(true, Relaxed);

            ResponseTracker {
                pool: self.memory().responses.clone(),
                sent_bytes,
                chunk_remainder: Bytes::new(),
                backpressure_sleep: None,
                is_fully_charged: false,
            }
        });

        AccountedBody {
            body,
            memory_tracker,
        }
    }

    /// Returns `Ready` when the connection must be closed, because its peer has stopped reading a
    /// response and the memory pool for responses is exhausted.
    ///
    /// While the connection has unfinished responses, this function reviews their progress every
    /// `REVIEW_INTERVAL`. `review_timer` keeps the timer for the next review between polls, so
    /// always pass the same one. Poll this function after polling the connection's calls.
    pub(crate) fn poll_stalled(
        &self,
        cx: &mut Context<'_>,
        review_timer: &mut Option<Pin<Box<Sleep>>>,
    ) -> Poll<()> {
        while self.has_monitored_responses.load(Relaxed) {
            let timer = review_timer.get_or_insert_with(|| Box::pin(sleep(REVIEW_INTERVAL)));
            ready!(timer.as_mut().poll(cx));
            *review_timer = None;

            // Review the progress of each response, and forget the responses that have finished.
            // Each response has a counter of the bytes that it has sent since the last review.
            let now = Instant::now();
            let mut is_stalled = false;
            let mut responses = self.monitored_responses.lock();
            responses.retain_mut(|(weak_sent_bytes, detector)| {
                // A finished response has dropped its counter.
                let Some(sent_bytes) = weak_sent_bytes.upgrade() else {
                    return false;
                };
                detector.transferred(sent_bytes.swap(0, Relaxed));

                // Treat every unfinished response as holding memory.
                let holds_memory = true;
                is_stalled |= detector.is_stalled(holds_memory, now);
                true
            });
            self.has_monitored_responses
                .store(!responses.is_empty(), Relaxed);

            // A stalled peer is tolerated as long as the pool has memory left for other responses.
            if is_stalled && self.memory().responses.is_exhausted() {
                self.memory().responses.count_eviction();
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}

/// A response body whose encoded messages are charged to the memory budget until they are written.
pub(crate) struct AccountedBody<B> {
    body: B,
    memory_tracker: Option<ResponseTracker>,
}

impl<B> AccountedBody<B> {
    /// Charges the only message of a long response now. `take_message` removes that message from
    /// the inner body, or returns `None` if the body is of another kind.
    pub(crate) fn charge_only_message(
        &mut self,
        take_message: impl FnOnce(&mut B) -> Option<Bytes>,
    ) {
        if let Some(tracker) = &mut self.memory_tracker
            && let Some(message) = take_message(&mut self.body)
        {
            tracker.chunk_remainder = tracker.charge_chunk(message);
            tracker.is_fully_charged = true;
        }
    }
}

struct ResponseTracker {
    pool: MemoryPool,
    sent_bytes: Arc<SentBytesCounter>,
    /// The part of the current chunk that has not been handed to HTTP/2 yet.
    chunk_remainder: Bytes,
    backpressure_sleep: Option<Pin<Box<Sleep>>>,
    /// Whether the current chunk is the last one, so that only the trailers follow. If so, the
    /// response no longer pauses while the memory pool is overdrawn. The trailers need no memory,
    /// and a paused response never counts as stalled, even if its peer has stopped reading.
    is_fully_charged: bool,
}

impl ResponseTracker {
    fn poll_until_not_overdrawn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.is_fully_charged && self.pool.is_overdrawn() {
            // The peer is not to blame for this pause. Pretend that it has read enough bytes, so
            // that it does not count as stalled.
            self.sent_bytes.store(memory::MIN_PROGRESS_BYTES, Relaxed);

            let pause = self
                .backpressure_sleep
                .get_or_insert_with(|| Box::pin(sleep(OVERDRAFT_PAUSE)));
            ready!(pause.as_mut().poll(cx));
            self.backpressure_sleep = None;
        }
        Poll::Ready(())
    }

    /// Charges `chunk` to the pool until its last slice is dropped.
    fn charge_chunk(&self, chunk: Bytes) -> Bytes {
        if chunk.is_empty() {
            return chunk;
        }
        self.pool.charge(chunk.len()).attach(MonitoredChunk {
            bytes: chunk,
            _sent_bytes: Arc::clone(&self.sent_bytes),
        })
    }
}

/// A chunk of a response. As long as the chunk exists, the connection keeps checking the response
/// for stalls, even if the response body has already ended.
struct MonitoredChunk {
    bytes: Bytes,
    _sent_bytes: Arc<SentBytesCounter>,
}

impl AsRef<[u8]> for MonitoredChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<B: Body<Data = Bytes, Error = Infallible> + Unpin> Body for AccountedBody<B> {
    type Data = Bytes;
    type Error = Infallible;

    /// Returns the next frame of the response.
    ///
    /// `memory_tracker` charges the response to a shared memory pool. Without a tracker, the frames
    /// of `body` pass through unchanged. With a tracker, each data frame of `body` (a *chunk*) is
    /// handed to HTTP/2 in slices of at most [`SLICE_BYTES`].
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Self {
            body,
            memory_tracker: tracker,
        } = &mut *self;
        let Some(tracker) = tracker else {
            return Pin::new(body).poll_frame(cx);
        };

        if tracker.chunk_remainder.is_empty() {
            // Take the next chunk. Its size is known only after its messages have been
            // decompressed, so its memory cannot be reserved in advance. Instead, the chunk is
            // charged to the memory pool afterwards, which may overdraw the pool. To bound the
            // overdraft, take no chunk while the pool is overdrawn.
            ready!(tracker.poll_until_not_overdrawn(cx));

            let Some(Ok(frame)) = ready!(Pin::new(body).poll_frame(cx)) else {
                return Poll::Ready(None);
            };

            match frame.into_data() {
                Ok(chunk) => tracker.chunk_remainder = tracker.charge_chunk(chunk),
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }

        let slice = if tracker.chunk_remainder.len() > SLICE_BYTES {
            tracker.chunk_remainder.split_to(SLICE_BYTES)
        } else {
            std::mem::take(&mut tracker.chunk_remainder)
        };
        tracker.sent_bytes.fetch_add(slice.len(), Relaxed);
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        let has_remainder = |tracker: &ResponseTracker| !tracker.chunk_remainder.is_empty();
        self.body.is_end_stream() && !self.memory_tracker.as_ref().is_some_and(has_remainder)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt as _;
    use http_body_util::{BodyExt as _, Full};

    use super::*;
    use crate::wire::{GrpcHttpResponse, GrpcResponseBody, charge_response};

    const MIB: usize = 1 << 20;

    /// A budget with 3 MiB each for requests and responses, and 1 MiB for waiting calls.
    fn connection() -> ConnectionBudget {
        ConnectionBudget::new(MemoryBudget::new(8 * MIB), 0)
    }

    #[test]
    fn an_authenticated_connection_uses_the_time_share_of_its_user() {
        let connection = connection();
        assert_eq!(connection.time_share.get(), TimeShare::UNIDENTIFIED);
        connection.set_authenticated();
        assert_eq!(connection.time_share.get(), TimeShare::UNLIMITED);

        let user_memory = connection.whole_memory.for_user(&"user".into());
        let user_share = user_memory.time_share;
        connection.user_memory.get_or_init(|| user_memory);
        connection.set_authenticated();
        assert_eq!(connection.time_share.get(), user_share);
    }

    #[tokio::test]
    async fn only_an_expensive_request_is_decoded_in_a_long_turn() {
        use runtime::event_loop::{EventLoop, is_long_turn};

        let connection = connection();
        let time_share = connection.time_share.clone();
        let task = async move {
            let reserve = |bytes| connection.reserve_decoded(bytes, &connection.time_share);
            drop(reserve(LONG_TURN_BYTES).await.unwrap());
            assert!(!is_long_turn());
            drop(reserve(LONG_TURN_BYTES + 1).await.unwrap());
            assert!(is_long_turn());
        };
        EventLoop::default().run(time_share, task).await;
    }

    fn response(connection: &ConnectionBudget) -> AccountedBody<Full<Bytes>> {
        connection.account_for(true, Full::new(vec![0; 4 * MIB].into()))
    }

    async fn is_closed_within(connection: &ConnectionBudget, time: Duration) -> bool {
        let mut review = None;
        let stalled = poll_fn(|cx| connection.poll_stalled(cx, &mut review));
        tokio::time::timeout(time, stalled).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_keeps_its_connection_and_one_that_stalls_does_not() {
        let connection = connection();
        let pool = &connection.memory().responses;
        let mut slow = response(&connection);
        let mut bytes = 0;
        while !slow.is_end_stream() {
            bytes += slow
                .frame()
                .await
                .unwrap()
                .unwrap()
                .data_ref()
                .unwrap()
                .len();
            assert!(!is_closed_within(&connection, 2 * REVIEW_INTERVAL).await);
        }
        assert_eq!((bytes, pool.used()), (4 * MIB, 0));
        drop(slow);

        let mut stalled = response(&connection);
        assert!(
            !is_closed_within(&connection, 2 * STALL_TIMEOUT).await,
            "nobody waits"
        );
        stalled.frame().await;
        assert!(is_closed_within(&connection, 2 * STALL_TIMEOUT).await);
        assert_eq!((pool.used(), pool.evictions()), (4 * MIB, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_encoded_while_the_pool_is_overdrawn() {
        let connection = connection();
        let others = connection.memory().responses.charge(64 * MIB);
        let mut body = response(&connection);
        assert!(body.frame().now_or_never().is_none());
        drop(others);
        assert!(body.frame().await.is_some());
    }

    #[test]
    fn waiting_calls_are_limited_by_the_memory_for_their_windows() {
        let connection = connection();
        let others = connection.memory().requests.charge(3 * MIB);
        let mut waiting = Vec::new();
        for _ in 0..MIB / CALL_WINDOW as usize {
            let mut call = Box::pin(connection.reserve_request(MIB));
            assert!(call.as_mut().now_or_never().is_none());
            waiting.push(call);
        }
        let refused = connection.reserve_request(MIB).now_or_never();
        assert!(matches!(refused, Some(None)));
        drop(others);
        for call in waiting {
            assert!(matches!(call.now_or_never(), Some(Some(_))));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_unary_response_is_charged_at_once_or_refused() {
        let connection = connection();
        let pool = &connection.memory().responses;
        let respond = |length: usize| {
            let body = GrpcResponseBody::Single(Some(Bytes::from(vec![0; length])));
            charge_response(&connection, GrpcHttpResponse::new(body))
        };
        let long_bytes = memory::SMALL_BYTES + 1;

        let mut admitted_body = respond(long_bytes).into_body();
        assert_eq!(pool.used(), long_bytes);

        let _others = pool.charge(64 * MIB);
        assert_eq!(respond(long_bytes).headers()["grpc-status"], "8");
        assert!(respond(memory::SMALL_BYTES).headers().is_empty());

        // The admitted response does not wait for the pool, neither for its data nor its trailers.
        for is_data in [true, false] {
            let frame = admitted_body.frame().now_or_never().flatten();
            assert_eq!(frame.unwrap().unwrap().is_data(), is_data);
        }
        assert_eq!(pool.used(), 64 * MIB);
    }
}
