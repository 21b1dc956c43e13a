//! Accepts connections and calls the [`MessagingService`].

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::stream::FuturesUnordered;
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

use crate::budget::{CALL_WINDOW, CONNECTION_WINDOW, ConnectionBudget};
use crate::service::{GrpcAuthenticationError, GrpcCallContext, MessagingService};
use crate::time_slice::{self, SlicedCall, SlicedStream};
use crate::wire::{self, GrpcError, GrpcRequestStream, GrpcResponseBody};

const SERVICE: &str = "/apache.rocketmq.v2.MessagingService/";
/// Size limit for a `ReceiveMessage` request, whose only long field is its filter.
const MAX_RECEIVE_REQUEST_BYTES: usize = 256 << 10;
/// Size limit for requests other than `SendMessage` and `ReceiveMessage`. The longest of them is an
/// acknowledgement of many messages.
const MAX_OTHER_REQUEST_BYTES: usize = 4 << 20;
/// Pause after a failed accept. If there are no free file descriptors, trying again at once would
/// not help.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// An idle connection is pinged after this time.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// How long the peer has to respond to a keep-alive ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// Limits of a server.
#[derive(Clone, Debug)]
pub struct GrpcServerLimits {
    /// Limit on open connections. At the limit, a new connection replaces an old connection that is
    /// not [protected](MessagingService::protect_connection). If there is no such connection, the
    /// new one is closed at once.
    pub max_connections: usize,
    /// Limit on the concurrent requests of one connection. Further requests wait.
    pub max_requests_per_connection: u32,
    /// Size limit for a request, in bytes.
    pub max_request_bytes: usize,
    /// How long requests may go on after a shutdown was requested.
    pub shutdown_grace_period: Duration,
    /// Memory for requests and unsent responses.
    pub memory: MemoryBudget,
    /// The event loop that runs the connections and their calls.
    pub event_loop: EventLoop,
}

/// Serves connections until `stop` is cancelled.
///
/// `accept` prepares each new connection, for example by wrapping it in TLS. It gets the socket and
/// the address of the direct peer. It returns `None` to reject the connection. Otherwise it returns
/// the stream to serve and the client's address, which differs from the peer's address if the peer
/// is a proxy.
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
    let client_ports = &limits.memory.client_ports;
    let mut connections = ConnectionTaskSet::for_clients(limits.max_connections, client_ports);
    let shutdown = ShutdownSignal::default();

    loop {
        // At the connection limit, `make_room` below evicts an old connection in favor of the new
        // one. If the previous iteration has evicted a connection, let that connection close its
        // socket before the next one is accepted.
        connections.let_evicted_close().await;
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let (stream, peer) = match accepted {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a gRPC connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };

        // Only a connection that is not protected can be evicted.
        let slot = match connections.make_room() {
            Ok(slot) => slot,
            Err(limit) => {
                tracing::warn!(%peer, "refused a gRPC connection: {limit}");
                continue;
            }
        };

        let _ = stream.set_nodelay(true);
        let handshake = accept(stream, peer);
        let budget = Arc::new(ConnectionBudget::new(
            limits.memory.clone(),
            limits.max_request_bytes,
        ));

        // `connections` keeps this closure, so that later calls of `make_room` can tell whether
        // this connection may be evicted.
        let weak_budget = Arc::downgrade(&budget);
        let is_protected = move || {
            weak_budget
                .upgrade()
                .is_some_and(|budget| budget.protection.get().is_some())
        };

        // The connection's task completes the handshake, and then serves the connection. It
        // occupies `slot` until it ends.
        let service = Arc::clone(&service);
        let shutdown = shutdown.clone();
        let max_requests = limits.max_requests_per_connection;
        let time_share = budget.time_share.clone();
        let task = async move {
            let _slot = slot;
            let handshake_result = tokio::select! {
                () = shutdown.token.cancelled() => return,
                handshake_result = tokio::time::timeout(KEEP_ALIVE, handshake) => handshake_result,
            };
            if let Ok(Some((stream, client))) = handshake_result {
                serve_connection(stream, client, max_requests, budget, service, shutdown).await;
            }
        };
        let task = runtime::blocking::forbid_blocking(task);
        let running = limits.event_loop.run(time_share, task);
        connections.spawn(peer.ip(), is_protected, running);
    }

    // Stop accepting, and give the calls in flight the grace period to finish.
    drop(listener);
    shutdown.is_triggered.store(true, Ordering::Release);
    shutdown.token.cancel();
    let all_closed = async { while connections.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(limits.shutdown_grace_period, all_closed).await;
}

/// Tells all connections to shut down.
///
/// The signal consists of a flag and a cancellation token. Reading the flag is cheaper than polling
/// the token. So a connection polls the token once to register its waker, and polls it again only
/// when the flag is set.
#[derive(Clone, Default)]
struct ShutdownSignal {
    is_triggered: Arc<AtomicBool>,
    token: CancellationToken,
}

/// Collects the newly started calls of one connection. The calls then run in the connection's own
/// task instead of being spawned. Most calls wait only briefly, so spawning a task would cost more
/// than the call itself.
#[derive(Clone, Default)]
struct InlineExecutor(Arc<Mutex<Vec<SlicedCall>>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for InlineExecutor {
    fn execute(&self, call: F) {
        self.0.lock().push(SlicedCall(Box::pin(call)));
    }
}

/// Serves one HTTP/2 connection and its calls, until the connection closes.
///
/// A connection is *stalled* if its peer has stopped reading a response while the server's memory
/// for responses is exhausted. A stalled connection is closed early, to free its memory.
///
/// The calls do not get tasks of their own. Hyper puts each new call into the list `new_calls`, and
/// this function polls the calls together with the connection.
async fn serve_connection<
    S: MessagingService,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
>(
    stream: IO,
    peer: SocketAddr,
    max_requests: u32,
    budget: Arc<ConnectionBudget>,
    service: Arc<S>,
    shutdown: ShutdownSignal,
) {
    let shared_peer = Arc::new(peer);
    let shared_budget = Arc::clone(&budget);
    let handler = service_fn(move |request| {
        let budget = Arc::clone(&shared_budget);
        let service = Arc::clone(&service);
        let peer = Arc::clone(&shared_peer);
        async move {
            let response = handle_call(service, peer, &budget, request)
                .await
                .unwrap_or_else(|failure| GrpcResponseBody::failed(&failure));

            Ok::<_, Infallible>(wire::charge_response(&budget, response))
        }
    });

    // Configure the HTTP/2 connection.
    let new_calls = InlineExecutor::default();
    let mut builder = http2::Builder::new(new_calls.clone());
    builder
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(max_requests)
        .initial_stream_window_size(CALL_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    let connection = builder.serve_connection(TokioIo::new(SlicedStream::new(stream)), handler);
    tokio::pin!(connection);

    let shutdown_requested = shutdown.token.cancelled();
    tokio::pin!(shutdown_requested);
    let mut has_polled_token = false;
    let mut is_shutting_down = false;
    let mut calls = FuturesUnordered::new();
    let mut stall_check_timer = None;
    let mut grace_timer = None;
    let driver = std::future::poll_fn(|cx| {
        time_slice::begin();

        // On shutdown, accept no new calls, but let the running calls finish.
        //
        // A shutdown sets the flag `is_triggered` and cancels the token. Reading the flag is
        // cheaper than polling the token. So poll the token once to register the waker, and after
        // that only when the flag is set.
        let should_poll_token = !has_polled_token || shutdown.is_triggered.load(Ordering::Acquire);
        has_polled_token = true;
        if should_poll_token && !is_shutting_down && shutdown_requested.as_mut().poll(cx).is_ready()
        {
            is_shutting_down = true;
            connection.as_mut().graceful_shutdown();
        }

        // Poll the running calls first, so that the connection can send their responses in this
        // same poll.
        time_slice::run_calls(&mut calls, cx);
        let connection_poll = connection.as_mut().poll(cx);

        // The connection has written what it can, so the remaining calls wait for the client.
        if connection_poll.is_pending()
            && budget.poll_out_of_memory(cx, &mut grace_timer).is_ready()
        {
            tracing::debug!(%peer, "closed a gRPC connection that leaves too many calls open");
            return Poll::Ready(Ok(()));
        }

        // Start the calls that the connection has just received.
        let has_new_calls = connection_poll.is_pending() && !new_calls.0.lock().is_empty();
        if has_new_calls {
            calls.extend(new_calls.0.lock().drain(..));
            time_slice::run_calls(&mut calls, cx);
        }

        // Close the connection if it is stalled.
        let is_stalled = connection_poll.is_pending()
            && budget.poll_stalled(cx, &mut stall_check_timer).is_ready();
        time_slice::end(cx);
        if is_stalled {
            tracing::debug!(%peer, "closed a gRPC connection that does not take its responses");
            return Poll::Ready(Ok(()));
        }

        connection_poll
    });

    if let Err(error) = driver.await {
        tracing::debug!(%peer, %error, "a gRPC connection ended");
    }
}

/// Responds to a call that has failed authentication, after the delay that the error asks for.
async fn refuse(
    method: &str,
    mut messages: GrpcRequestStream,
    GrpcAuthenticationError { status, delay }: GrpcAuthenticationError,
) -> Result<wire::GrpcHttpResponse, GrpcError> {
    // Discard the request's data in both branches below. Unread data would take up the connection's
    // flow-control window during the delay.
    //
    // A telemetry request is a stream that does not end, so its data is discarded only until the
    // delay is over. The `pending` future enforces the full delay even if the client ends its
    // request early.
    if method == "Telemetry" {
        if !delay.is_zero() {
            let discarding = async {
                messages.discard().await;
                messages
                    .read_ahead_during(std::future::pending::<()>())
                    .await;
            };
            let _ = tokio::time::timeout(delay, discarding).await;
        }
        return Err(GrpcError::invalid_argument(status.message));
    }

    messages.discard().await;
    if !delay.is_zero() {
        messages.read_ahead_during(tokio::time::sleep(delay)).await;
    }
    Ok(GrpcResponseBody::status(status))
}

/// Serves one call: authenticates the caller, reads the request, and passes it to the method of
/// `service` that the path names.
async fn handle_call<S: MessagingService>(
    service: Arc<S>,
    peer: Arc<SocketAddr>,
    budget: &Arc<ConnectionBudget>,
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

    // When `request_stream` reads the request, it reserves memory for it. The reservation lasts
    // until `request_stream` is dropped, which is usually at the end of the call.
    let call = GrpcCallContext::new(head.headers, peer);
    let mut request_stream =
        GrpcRequestStream::new(body, Arc::clone(budget), max_bytes, call.excess_bytes());

    let caller = match service.authenticate(call) {
        Ok(caller) => caller,
        Err(_) if !budget.admits_call() => return Err(wire::no_memory()),
        Err(authentication_error) => {
            return Box::pin(refuse(method, request_stream, authentication_error)).await;
        }
    };
    if budget.protection.get().is_none()
        && let Some(protection) = service.protect_connection(&caller)
    {
        budget.protection.get_or_init(|| protection);
    }
    if budget.user_memory.get().is_none()
        && let Some(memory) = service.user_memory(&caller)
    {
        budget.user_memory.get_or_init(|| memory);
    }

    budget.set_authenticated();
    if !budget.admits_call() {
        return Err(wire::no_memory());
    }

    /// Dispatches on the gRPC method. Each argument pairs the name of a method that has a single
    /// response with the function of `service` that serves the method.
    ///
    /// The future of `handle_call` is as large as the largest future in this `match`, and every
    /// call allocates and moves it. To keep it small, the futures of all methods are boxed, except
    /// that of `SendMessage`, the most frequent method.
    macro_rules! serve {
        ($($name:literal $method:ident,)*) => {
            match method {
                "SendMessage" => GrpcResponseBody::single(&service.send_message(caller, request_stream.single().await?).await),
                $($name => GrpcResponseBody::single(&Box::pin(service.$method(caller, request_stream.single().await?)).await),)*
                "ReceiveMessage" => {
                    let request = request_stream.single().await?;
                    // A long poll must not hold request memory that senders may need.
                    drop(request_stream);
                    let received = Box::pin(service.receive_message(caller, request)).await;
                    received.map_or_else(GrpcResponseBody::status, GrpcResponseBody::chunks)
                }
                "Telemetry" => GrpcResponseBody::commands(Box::pin(service.telemetry(caller, request_stream)).await?),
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
