//! The parts of an HTTP/2 server that `h2` leaves to its user: settings, keepalive, and sending a
//! response body under flow control.
//!
//! `hyper` has these parts, too. But it opens a call's flow-control window whenever the call reads,
//! which rules out [reading ahead](crate::read_ahead).

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use http_body::Body;
use runtime::sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::budget::{CALL_WINDOW, CONNECTION_WINDOW};
use crate::time_slice::{self, SlicedStream};

/// An idle connection is pinged after this time.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// How long the peer has to respond to a keepalive ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Size limit for the headers of one call, after decompression.
const MAX_HEADER_LIST_BYTES: u32 = 16 << 10;

/// Exchanges settings with a client that may have `max_calls` concurrent calls.
///
/// Returns the connection, and a future that completes when the client has not answered a keepalive
/// ping. Poll both together.
pub(crate) async fn handshake<IO, Data>(
    stream: IO,
    max_calls: u32,
) -> Result<(Connection<SlicedStream<IO>, Data>, impl Future<Output = ()>), h2::Error>
where
    IO: AsyncRead + AsyncWrite + Unpin,
    Data: Buf,
{
    let sliced_stream = SlicedStream::new(stream);
    let last_read_at = sliced_stream.last_read_at();
    let mut pending_handshake = Builder::new()
        .max_concurrent_streams(max_calls)
        .max_header_list_size(MAX_HEADER_LIST_BYTES)
        .initial_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .handshake(sliced_stream);

    let mut connection = poll_fn(|cx| {
        time_slice::begin();
        let poll = Pin::new(&mut pending_handshake).poll(cx);
        time_slice::end(cx);
        poll
    })
    .await?;

    // Only the first call of `ping_pong` returns a handle.
    let pings = connection.ping_pong().ok_or(Reason::INTERNAL_ERROR)?;
    Ok((connection, keep_alive(pings, last_read_at)))
}

/// Pings the peer whenever it has been idle for [`KEEP_ALIVE`], until it does not answer.
async fn keep_alive(mut pings: PingPong, last_read_at: Arc<Mutex<Instant>>) {
    loop {
        let ping_at = *last_read_at.lock() + KEEP_ALIVE;
        if Instant::now() < ping_at {
            tokio::time::sleep_until(ping_at).await;
            continue;
        }

        let pong = tokio::time::timeout(KEEP_ALIVE_TIMEOUT, pings.ping(Ping::opaque())).await;
        if !matches!(pong, Ok(Ok(_))) {
            return;
        }
    }
}

/// Takes the next `DATA` frame of a request, or returns `None` at the end of the request. The frame
/// occupies the flow-control window until its length is passed to [`release`].
#[inline]
pub(crate) fn next_data(
    body: &mut RecvStream,
) -> impl Future<Output = Option<Result<Bytes, h2::Error>>> {
    poll_fn(|cx| match ready!(body.poll_data(cx)) {
        Some(result) => Poll::Ready(Some(result)),
        // gRPC requests have no trailers. Take them anyway, so that they do not stay in memory.
        None => body.poll_trailers(cx).map(|result| result.err().map(Err)),
    })
}

/// Allows the client to send `bytes` more bytes of a request.
#[inline]
pub(crate) fn release(body: &mut RecvStream, bytes: usize) {
    let result = body.flow_control().release_capacity(bytes);
    debug_assert!(result.is_ok(), "more bytes were released than received");
}

/// Sends a response. Each data frame waits until the client's flow-control window has room for at
/// least one byte. Only then is the next frame of the body produced.
///
/// # Errors
///
/// Fails if the client cancels the call, or if the connection closes.
pub(crate) async fn send_response<B>(
    responder: &mut SendResponse<B::Data>,
    response: http::Response<B>,
) -> Result<(), h2::Error>
where
    B: Body<Error = Infallible> + Unpin,
{
    let (head, mut body) = response.into_parts();
    let has_only_headers = body.is_end_stream();
    let mut stream =
        responder.send_response(http::Response::from_parts(head, ()), has_only_headers)?;
    if has_only_headers {
        return Ok(());
    }

    loop {
        let next_frame = poll_fn(|cx| {
            poll_cancellation(&mut stream, cx)?;
            Pin::new(&mut body).poll_frame(cx).map(Ok::<_, h2::Error>)
        });
        let Some(Ok(frame)) = next_frame.await? else {
            // The body has failed, or has ended without trailers. Both are errors, because every
            // gRPC response must end with trailers.
            return Err(Reason::INTERNAL_ERROR.into());
        };

        match frame.into_data() {
            Ok(data) => {
                // Room for one byte is enough, because `h2` buffers the rest of the frame.
                stream.reserve_capacity(1);
                poll_fn(|cx| poll_window(&mut stream, cx)).await?;
                stream.send_data(data, false)?;
            }
            Err(trailers_frame) => {
                let trailers = trailers_frame.into_trailers();
                // Trailers are not subject to flow control, so give back any reserved room.
                stream.reserve_capacity(0);
                return stream.send_trailers(trailers.map_err(|_| Reason::INTERNAL_ERROR)?);
            }
        }
    }
}

/// Fails if the client has cancelled the call. Otherwise, a later cancellation wakes the task.
fn poll_cancellation<Data: Buf>(
    stream: &mut SendStream<Data>,
    cx: &mut Context<'_>,
) -> Result<(), h2::Error> {
    match stream.poll_reset(cx)? {
        Poll::Ready(reason) => Err(reason.into()),
        Poll::Pending => Ok(()),
    }
}

/// Returns `Ready` when the stream may send at least one byte.
fn poll_window<Data: Buf>(
    stream: &mut SendStream<Data>,
    cx: &mut Context<'_>,
) -> Poll<Result<(), h2::Error>> {
    while stream.capacity() == 0 {
        ready!(stream.poll_capacity(cx)).ok_or(Reason::STREAM_CLOSED)??;
    }
    Poll::Ready(Ok(()))
}

#[cfg(test)]
pub(crate) mod tests {
    use futures::FutureExt as _;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tokio::io::{AsyncWriteExt as _, duplex};
    use tokio::sync::mpsc;

    use super::*;
    use crate::control_frames::tests::{EMPTY_SETTINGS, PREFACE};

    const PIPE_BYTES: usize = 64 << 10;

    /// A client and a server that are connected in memory.
    pub(crate) struct TestConnection {
        client: h2::client::SendRequest<Bytes>,
        accepted_calls: mpsc::UnboundedReceiver<(http::Request<RecvStream>, SendResponse<Bytes>)>,
    }

    /// Both ends of one call.
    pub(crate) struct TestCall {
        pub(crate) sender: SendStream<Bytes>,
        pub(crate) body: RecvStream,
        responder: SendResponse<Bytes>,
        response: h2::client::ResponseFuture,
    }

    impl TestConnection {
        pub(crate) async fn open() -> Self {
            let (client_stream, server_stream) = duplex(PIPE_BYTES);
            let (call_sender, accepted_calls) = mpsc::unbounded_channel();
            tokio::spawn(async move {
                let (mut connection, keep_alive) = handshake(server_stream, 100).await.unwrap();
                let accepting = poll_fn(|cx| {
                    time_slice::begin();
                    while let Poll::Ready(Some(Ok(call))) = connection.poll_accept(cx) {
                        call_sender.send(call).unwrap();
                    }
                    time_slice::end(cx);
                    Poll::<()>::Pending
                });
                tokio::select! {
                    () = accepting => {}
                    () = keep_alive => {}
                }
            });

            let (client, connection) = h2::client::handshake(client_stream).await.unwrap();
            tokio::spawn(connection);
            Self {
                client,
                accepted_calls,
            }
        }

        pub(crate) async fn start_call(&mut self) -> TestCall {
            let request = http::Request::post("http://broker/").body(()).unwrap();
            let (response, sender) = self.client.send_request(request, false).unwrap();
            let (accepted_request, responder) = self.accepted_calls.recv().await.unwrap();
            TestCall {
                sender,
                body: accepted_request.into_body(),
                responder,
                response,
            }
        }
    }

    /// Polls `work` until all tasks are idle. Requires paused time.
    pub(crate) async fn run_until_idle<F: Future>(work: F) -> Option<F::Output> {
        let idle_time = Duration::from_millis(1);
        tokio::time::timeout(idle_time, work).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_is_disconnected_only_if_it_does_not_answer_pings() {
        let mut answering_connection = TestConnection::open().await;
        tokio::time::sleep(10 * KEEP_ALIVE).await;
        answering_connection.start_call().await;

        let (mut client_stream, server_stream) = duplex(PIPE_BYTES);
        let greeting = [PREFACE, EMPTY_SETTINGS].concat();
        client_stream.write_all(&greeting).await.unwrap();
        let (mut connection, keep_alive) = handshake::<_, Bytes>(server_stream, 1).await.unwrap();

        let started_at = Instant::now();
        tokio::select! {
            _ = connection.accept() => panic!("the connection has ended"),
            () = keep_alive => {}
        }
        assert_eq!(started_at.elapsed(), KEEP_ALIVE + KEEP_ALIVE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_the_window_of_the_client_and_ends_when_it_is_cancelled() {
        // The client's window has room for the start of the second frame, but not of the third.
        const FRAME_BYTES: usize = 40 << 10;
        let mut connection = TestConnection::open().await;
        let mut call = connection.start_call().await;

        let frame_count = std::cell::Cell::new(0);
        let frames = futures::stream::repeat_with(|| {
            frame_count.set(frame_count.get() + 1);
            assert!(frame_count.get() <= 3);
            Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; FRAME_BYTES])))
        });
        let response = http::Response::new(StreamBody::new(frames));
        let mut sending = Box::pin(send_response(&mut call.responder, response));
        assert!(run_until_idle(&mut sending).await.is_none());
        assert_eq!(frame_count.get(), 3);
        assert!((&mut call.response).now_or_never().is_some());

        call.sender.send_reset(Reason::CANCEL);
        assert!(matches!(run_until_idle(sending).await, Some(Err(_))));
    }
}
