//! Limits how long the calls of one connection run before other connections get their turn.
//!
//! The calls run in the task of their connection, and thousands of them can be ready at once. Each
//! poll of that task is one *time slice*. A call that is ready after the slice has ended waits for
//! the next slice.
//!
//! Reading has a limit of its own, because HTTP/2 handles frames such as `PING` and `SETTINGS`
//! without starting a call. Busy calls therefore never keep a connection from reading. A single
//! read cannot be interrupted, so the number of [control frames](crate::control_frames) in it is
//! limited.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use runtime::sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;
use tokio::time::Instant;

use crate::control_frames::{ControlFrameCounter, MAX_CONTROL_FRAMES_PER_READ};

/// How long a connection may run calls without a pause. The slice is long enough for the
/// acknowledgements of a batch of messages, so that they share one write to the log.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// The number of bytes that a connection may receive between two checks of the clock.
const BYTES_PER_CLOCK_READ: usize = 4 * 1024;
/// The cooperative budget of a tokio task.
const COOP_BUDGET: usize = 128;

#[derive(Clone, Copy)]
enum SliceState {
    /// The thread is not polling a connection.
    Inactive,
    Unused,
    /// The first step of the slice has begun, but the clock has not been read yet. Most slices have
    /// only one step, and so never need the clock.
    Unmeasured,
    EndsAt(Instant),
    Over,
}

thread_local! {
    /// The time slice of the connection that this thread is polling.
    static SLICE: Cell<SliceState> = const { Cell::new(SliceState::Inactive) };
    /// The bytes that the connection has read in this slice since the clock was last read.
    static UNMEASURED_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The time at which the connection must stop reading. `None` until the connection has read
    /// enough bytes for the first check of the clock.
    static READING_ENDS_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Begins a time slice. Call this at the start of each poll of a connection's task.
#[inline]
pub(crate) fn begin() {
    SLICE.set(SliceState::Unused);
    UNMEASURED_BYTES.set(0);
    READING_ENDS_AT.set(None);
}

/// Ends a time slice. Call this last in each poll of a connection's task.
///
/// If the slice has run out, a postponed call wakes the connection's task again at once. But other
/// connections become ready only when tokio polls their sockets. So in that case, this function
/// uses up the task's cooperative budget, which makes the event loop yield to tokio.
#[inline]
pub(crate) fn end(cx: &mut Context<'_>) {
    if !matches!(SLICE.replace(SliceState::Inactive), SliceState::Over) {
        return;
    }
    for _ in 0..COOP_BUDGET {
        match coop::poll_proceed(cx) {
            Poll::Ready(budget_unit) => budget_unit.made_progress(),
            Poll::Pending => break,
        }
    }
}

/// Returns whether the time slice allows another step of a call, such as building a response chunk.
/// If not, the call is polled again in a later slice.
#[inline]
pub(crate) fn poll_proceed(cx: &mut Context<'_>) -> Poll<()> {
    match SLICE.get() {
        SliceState::Inactive => {}
        SliceState::Unused => SLICE.set(SliceState::Unmeasured),
        SliceState::Unmeasured => SLICE.set(SliceState::EndsAt(Instant::now() + TIME_SLICE)),
        SliceState::EndsAt(deadline) if Instant::now() < deadline => {}
        SliceState::EndsAt(_) | SliceState::Over => {
            SLICE.set(SliceState::Over);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
    }
    Poll::Ready(())
}

/// Runs the calls that are ready, in order, until the time slice is over.
pub(crate) fn run_calls(calls: &mut FuturesUnordered<SlicedCall>, cx: &mut Context<'_>) {
    while !matches!(SLICE.get(), SliceState::Over) {
        if !matches!(calls.poll_next_unpin(cx), Poll::Ready(Some(()))) {
            return;
        }
    }
    cx.waker().wake_by_ref();
}

/// A call whose polls count toward the time slice of its connection.
pub(crate) struct SlicedCall(pub(crate) BoxFuture<'static, ()>);

impl Future for SlicedCall {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // If the slice is over, `poll_proceed` wakes this call, which makes `FuturesUnordered`
        // return early. Ignore the result, and poll the call anyway. The wake-up moves the call to
        // the end of the queue of ready calls. If the call did not run now, later `SendMessage`
        // calls of the connection would overtake it.
        let _ = poll_proceed(cx);
        self.0.as_mut().poll(cx)
    }
}

/// The stream of a connection, which pauses reading when the time slice is over.
pub(crate) struct SlicedStream<IO> {
    stream: IO,
    control_frames: ControlFrameCounter,
    last_read_at: Arc<Mutex<Instant>>,
}

impl<IO> SlicedStream<IO> {
    pub(crate) fn new(stream: IO) -> Self {
        Self {
            stream,
            control_frames: ControlFrameCounter::new(),
            last_read_at: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// The time of the latest read, which this stream keeps up to date.
    pub(crate) fn last_read_at(&self) -> Arc<Mutex<Instant>> {
        Arc::clone(&self.last_read_at)
    }
}

/// Accounts for a read that has `frame_count` control frames. An error closes the connection.
#[cold]
fn admit_control_frames(frame_count: usize) -> io::Result<()> {
    if frame_count > MAX_CONTROL_FRAMES_PER_READ {
        return Err(io::Error::other(
            "too many SETTINGS or GOAWAY frames at once",
        ));
    }

    // Control frames can be expensive even if the read was short. So make the next read check the
    // clock, by pretending that many bytes were read.
    UNMEASURED_BYTES.set(BYTES_PER_CLOCK_READ);
    Ok(())
}

/// Returns whether the time slice allows more reading. If not, the slice is over, and the
/// connection is polled again in a later slice.
fn poll_continue_reading(cx: &mut Context<'_>) -> Poll<()> {
    let now = Instant::now();
    let deadline = READING_ENDS_AT.get().unwrap_or(now + TIME_SLICE);
    if now >= deadline {
        SLICE.set(SliceState::Over);
        cx.waker().wake_by_ref();
        return Poll::Pending;
    }

    READING_ENDS_AT.set(Some(deadline));
    UNMEASURED_BYTES.set(0);
    Poll::Ready(())
}

impl<IO: AsyncRead + Unpin> AsyncRead for SlicedStream<IO> {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if UNMEASURED_BYTES.get() >= BYTES_PER_CLOCK_READ {
            ready!(poll_continue_reading(cx));
        }

        let earlier_bytes = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        *self.last_read_at.lock() = Instant::now();

        let input = &buffer.filled()[earlier_bytes..];
        UNMEASURED_BYTES.set(UNMEASURED_BYTES.get() + input.len());

        let frame_count = self.control_frames.count(input);
        if self.control_frames.has_too_much_filler() {
            return Poll::Ready(Err(io::Error::other(
                "too much padding, or too many unknown frames",
            )));
        }

        match frame_count {
            0 => Poll::Ready(Ok(())),
            _ => Poll::Ready(admit_control_frames(frame_count)),
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for SlicedStream<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use futures::FutureExt;
    use http_body_util::BodyExt;
    use runtime::event_loop::EventLoop;
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::control_frames::tests::{EMPTY_SETTINGS, PREFACE};
    use crate::wire::{GrpcResponseBody, GrpcResponseChunk};

    #[tokio::test(start_paused = true)]
    async fn input_that_is_slow_to_handle_is_read_in_several_slices() {
        let input = vec![0_u8; 10 * BYTES_PER_CLOCK_READ];
        let mut stream = SlicedStream::new(input.as_slice());
        let mut buffer = [0; BYTES_PER_CLOCK_READ];

        for _ in 0..3 {
            begin();
            let mut read_count = 0;
            while let Some(Ok(1..)) = stream.read(&mut buffer).now_or_never() {
                let _ = tokio::time::advance(TIME_SLICE).now_or_never();
                read_count += 1;
            }
            assert_eq!(read_count, 2);

            // HTTP/2 tries again after each new call.
            assert!(stream.read(&mut buffer).now_or_never().is_none());
            end(&mut Context::from_waker(std::task::Waker::noop()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_slice_is_checked_after_each_read_with_a_control_frame() {
        let input = [PREFACE, &EMPTY_SETTINGS.repeat(5)].concat();
        let mut stream = SlicedStream::new(input.as_slice());
        stream.read_exact(&mut [0; PREFACE.len()]).await.unwrap();

        begin();
        let mut buffer = [0; EMPTY_SETTINGS.len()];
        let mut read_count = 0;
        while let Some(Ok(1..)) = stream.read(&mut buffer).now_or_never() {
            let _ = tokio::time::advance(TIME_SLICE).now_or_never();
            read_count += 1;
        }
        end(&mut Context::from_waker(std::task::Waker::noop()));

        assert_eq!(read_count, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_control_frames_of_one_read_are_limited() {
        for frame_count in [MAX_CONTROL_FRAMES_PER_READ, MAX_CONTROL_FRAMES_PER_READ + 1] {
            let input = [PREFACE, &EMPTY_SETTINGS.repeat(frame_count)].concat();
            let mut stream = SlicedStream::new(input.as_slice());

            begin();
            let result = stream.read(&mut [0; BYTES_PER_CLOCK_READ]).await;
            end(&mut Context::from_waker(std::task::Waker::noop()));

            assert_eq!(result.is_ok(), frame_count <= MAX_CONTROL_FRAMES_PER_READ);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_chunks_of_a_response_are_built_in_several_slices() {
        let slow_chunks = (0..10).map(|_| {
            let _ = tokio::time::advance(TIME_SLICE).now_or_never();
            GrpcResponseChunk::default()
        });
        let mut body = GrpcResponseBody::Chunks(Box::new(slow_chunks));

        for _ in 0..3 {
            begin();
            let frames = std::iter::from_fn(|| body.frame().now_or_never().flatten());
            assert_eq!(frames.count(), 2);
            end(&mut Context::from_waker(std::task::Waker::noop()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_slow_calls_of_a_connection_run_in_order_and_other_tasks_run_between_them() {
        const CALLS: usize = 50;
        let finished_count = Arc::new(AtomicUsize::new(0));
        let slow_call = |index| {
            let finished_count = Arc::clone(&finished_count);
            SlicedCall(Box::pin(async move {
                // The first poll of this future advances the clock.
                let _ = tokio::time::advance(TIME_SLICE).now_or_never();

                // A call that runs out of order is not counted, so it fails the test.
                let _ = finished_count.compare_exchange(index, index + 1, Relaxed, Relaxed);
            }))
        };
        let mut calls: FuturesUnordered<_> = (0..CALLS).map(slow_call).collect();
        let connection = std::future::poll_fn(move |cx| {
            begin();
            run_calls(&mut calls, cx);
            end(cx);
            if calls.is_empty() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        let event_loop = EventLoop::default();
        event_loop.spawn(connection);

        // This task is not on the event loop, so it runs only when the loop yields to tokio.
        let mut previous_count = 0;
        for _ in 0..10 * CALLS {
            tokio::task::yield_now().await;
            let count = finished_count.load(Relaxed);
            assert!(count - previous_count <= 8, "{previous_count} to {count}");
            previous_count = count;
        }
        assert_eq!(previous_count, CALLS);
    }
}
