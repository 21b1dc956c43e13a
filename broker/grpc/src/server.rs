//! Accepts connections and calls the [`MessagingService`].

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use memory::{ConnectionTaskSet, MemoryBudget};
use runtime::event_loop::EventLoop;
use runtime::net::{TcpListener, TcpStream};
use runtime::sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use crate::budget::{CALL_WINDOW, CONNECTION_WINDOW, GrpcConnectionMemoryBudget};
use crate::service::{GrpcAuthenticationError, GrpcCallContext, MessagingService};
use crate::wire::{self, GrpcError, GrpcRequestStream, GrpcResponseBody};

const SERVICE: &str = "/apache.rocketmq.v2.MessagingService/";
/// Limits for requests without messages. A receive has a filter, and the longest of the others is
/// an acknowledgement of many messages.
const MAX_RECEIVE_REQUEST_BYTES: usize = 256 << 10;
const MAX_OTHER_REQUEST_BYTES: usize = 4 << 20;
/// Pause after a failed accept. If there are no free file descriptors, trying again at once would
/// not help.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// An idle connection is asked for a sign of life after this time, and must answer within the
/// second.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Limits of a server.
#[derive(Clone, Debug)]
pub struct GrpcServerLimits {
    /// Open connections; a further one replaces the oldest without an authenticated call, or is
    /// closed at once.
    pub max_connections: usize,
    /// Requests of a connection at the same time; others wait.
    pub max_requests_per_connection: u32,
    /// Bytes of a request.
    pub max_request_bytes: usize,
    /// How long requests may go on after a shutdown was requested.
    pub shutdown_grace_period: Duration,
    /// Memory for requests and unsent responses.
    pub memory: MemoryBudget,
    /// Runs the connections with their calls.
    pub event_loop: EventLoop,
}

/// Serves connections until `stop` is cancelled. `accept` may encrypt a new connection, or refuse
/// it. It gets the peer's address, and returns that of the client.
pub async fn serve<S, A, F, IO>(
    listener: TcpListener,
    accept: A,
    limits: GrpcServerLimits,
    service: Arc<S>,
    stop: CancellationToken,
) where
    S: MessagingService,
    A: Fn(TcpStream, SocketAddr) -> F,
    F: Future<Output = Option<(IO, SocketAddr)>> + Send + 'static,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut connections = ConnectionTaskSet::for_clients(limits.max_connections);
    let end = ShutdownSignal::default();
    loop {
        connections.let_replaced_close().await;
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, peer)) => {
                let slot = match connections.make_room() {
                    Ok(slot) => slot,
                    Err(limit) => {
                        tracing::warn!(%peer, "refused a gRPC connection: {limit}");
                        continue;
                    }
                };

                let _ = stream.set_nodelay(true);
                let service = Arc::clone(&service);
                let end = end.clone();
                let accepted = accept(stream, peer);
                let budget = Arc::new(GrpcConnectionMemoryBudget::new(
                    limits.memory.clone(),
                    limits.max_request_bytes,
                ));
                let known = Arc::downgrade(&budget);
                let requests = limits.max_requests_per_connection;
                let is_identified = move || {
                    known
                        .upgrade()
                        .is_some_and(|known| known.is_authenticated.load(Ordering::Relaxed))
                };
                let task = async move {
                    let _slot = slot;
                    let accepted = tokio::select! {
                        () = end.token.cancelled() => return,
                        accepted = tokio::time::timeout(KEEP_ALIVE, accepted) => accepted,
                    };
                    if let Ok(Some((stream, client))) = accepted {
                        connection(stream, client, requests, budget, service, end).await;
                    }
                };
                connections.spawn(is_identified, limits.event_loop.run(task));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a gRPC connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    drop(listener);
    end.is_triggered.store(true, Ordering::Release);
    end.token.cancel();
    let all = async { while connections.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(limits.shutdown_grace_period, all).await;
}

/// The end of all connections. Reading the flag is cheaper than asking the token, which a
/// connection does only once before.
#[derive(Clone, Default)]
struct ShutdownSignal {
    is_triggered: Arc<AtomicBool>,
    token: CancellationToken,
}

/// Calls of one connection that have just begun. They run in the connection's own task: most of
/// them wait only a moment, and a task for each would cost more than the call.
#[derive(Clone, Default)]
struct InlineGrpcCallExecutor(Arc<Mutex<Vec<BoxFuture<'static, ()>>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for InlineGrpcCallExecutor {
    fn execute(&self, call: F) {
        self.0.lock().push(Box::pin(call));
    }
}

async fn connection<S: MessagingService, IO: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: IO,
    peer: SocketAddr,
    requests: u32,
    budget: Arc<GrpcConnectionMemoryBudget>,
    service: Arc<S>,
    end: ShutdownSignal,
) {
    let shared_peer = Arc::new(peer);
    let shared_budget = Arc::clone(&budget);
    let response = service_fn(move |request| {
        let budget = Arc::clone(&shared_budget);
        let service = Arc::clone(&service);
        let peer = Arc::clone(&shared_peer);
        async move {
            let response = handle_call(service, peer, &budget, request).await;
            let response = response.unwrap_or_else(|failure| GrpcResponseBody::failed(&failure));
            Ok::<_, Infallible>(response.map(|body| budget.count(body.may_be_long(), body)))
        }
    });
    let begun = InlineGrpcCallExecutor::default();
    let mut builder = http2::Builder::new(begun.clone());
    builder
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(requests)
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    let connection = builder.serve_connection(TokioIo::new(stream), response);
    tokio::pin!(connection);
    let stopped = end.token.cancelled();
    tokio::pin!(stopped);
    let mut is_known = false;
    let mut is_stopped = false;
    let mut calls = FuturesUnordered::new();
    let mut review = None;
    let ended = std::future::poll_fn(|cx| {
        let asks = !is_known || end.is_triggered.load(Ordering::Acquire);
        is_known = true;
        if asks && !is_stopped && stopped.as_mut().poll(cx).is_ready() {
            is_stopped = true;
            connection.as_mut().graceful_shutdown();
        }
        // The calls that waited come first, so that the connection finds their responses.
        while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
        let ended = connection.as_mut().poll(cx);
        if ended.is_pending() && !begun.0.lock().is_empty() {
            calls.extend(begun.0.lock().drain(..));
            while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
        }
        if ended.is_pending() && budget.poll_stalled(cx, &mut review).is_ready() {
            tracing::debug!(%peer, "closed a gRPC connection that does not take its responses");
            return Poll::Ready(Ok(()));
        }
        ended
    });
    let ended = ended.await;
    if let Err(error) = ended {
        tracing::debug!(%peer, %error, "a gRPC connection ended");
    }
}

/// Answers a call whose sender is not accepted.
async fn refuse(
    method: &str,
    mut messages: GrpcRequestStream,
    GrpcAuthenticationError { status, delay }: GrpcAuthenticationError,
) -> Result<wire::GrpcHttpResponse, GrpcError> {
    // Unread data would take up the connection's window during the delay.
    if method == "Telemetry" {
        if !delay.is_zero() {
            let discarding = async {
                messages.discard().await;
                std::future::pending::<()>().await;
            };
            let _ = tokio::time::timeout(delay, discarding).await;
        }
        return Err(GrpcError::invalid_argument(status.message));
    }
    messages.discard().await;
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    Ok(GrpcResponseBody::status(status))
}

/// Serves one call.
async fn handle_call<S: MessagingService>(
    service: Arc<S>,
    peer: Arc<SocketAddr>,
    budget: &Arc<GrpcConnectionMemoryBudget>,
    request: hyper::Request<Incoming>,
) -> Result<wire::GrpcHttpResponse, GrpcError> {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    let method = path.strip_prefix(SERVICE).unwrap_or_default();
    let max_bytes = match method {
        "SendMessage" => budget.max_request_bytes,
        "ReceiveMessage" => MAX_RECEIVE_REQUEST_BYTES,
        _ => MAX_OTHER_REQUEST_BYTES,
    };
    // It keeps the memory of its message until the call ends.
    let mut messages = GrpcRequestStream::new(body, Arc::clone(budget), max_bytes);
    let from = match service.authenticate(GrpcCallContext::new(head.headers, peer)) {
        Ok(from) => from,
        Err(refused) => return Box::pin(refuse(method, messages, refused)).await,
    };
    budget.is_authenticated.store(true, Ordering::Relaxed);
    /// One row for each method with one response. All but the most frequent are boxed, because each
    /// call allocates and moves the state of the largest.
    macro_rules! serve {
        ($($name:literal $method:ident,)*) => {
            match method {
                "SendMessage" => GrpcResponseBody::single(&service.send_message(from, messages.single().await?).await),
                $($name => GrpcResponseBody::single(&Box::pin(service.$method(from, messages.single().await?)).await),)*
                "ReceiveMessage" => {
                    let request = messages.single().await?;
                    // A poll may wait for long, and must not keep others from sending meanwhile.
                    drop(messages);
                    let received = Box::pin(service.receive_message(from, request)).await;
                    received.map_or_else(GrpcResponseBody::status, GrpcResponseBody::chunks)
                }
                "Telemetry" => GrpcResponseBody::commands(Box::pin(service.telemetry(from, messages)).await?),
                _ => return Err(GrpcError::unimplemented(format!("{path} is not served"))),
            }
        };
    }
    Ok(serve! {
        "QueryRoute" query_route,
        "QueryAssignment" query_assignment,
        "Heartbeat" heartbeat,
        "NotifyClientTermination" notify_client_termination,
        "AckMessage" ack_message,
        "ChangeInvisibleDuration" change_invisible_duration,
        "ForwardMessageToDeadLetterQueue" forward_to_dead_letter_queue,
        "EndTransaction" end_transaction,
        "RecallMessage" recall_message,
        "SyncLiteSubscription" sync_lite_subscription,
    })
}
