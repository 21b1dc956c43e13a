//! Accepts connections and calls the [`MessagingService`].

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use h2::RecvStream;
use h2::server::SendResponse;
use memory::{ConnectionTaskSet, MemoryBudget};
use runtime::event_loop::EventLoop;
use runtime::net::{TcpListener, TcpStream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use crate::budget::ConnectionBudget;
use crate::http2::{self, KEEP_ALIVE};
use crate::open_calls::ChargedData;
use crate::service::{GrpcAuthenticationError, GrpcCallContext, MessagingService};
use crate::time_slice::{self, SlicedCall};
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

        // Reserve a slot for the connection. This fails if a limit is reached and no connection can
        // be evicted. A protected connection is never evicted.
        let slot = match connections.make_room() {
            Ok(slot) => slot,
            Err(limit) => {
                tracing::warn!(%peer, "refused a gRPC connection: {limit}");
                continue;
            }
        };

        let _ = stream.set_nodelay(true);
        let _ = stream.limit_unsent_bytes();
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

/// Serves one HTTP/2 connection and its calls, until the connection closes.
///
/// A connection is *stalled* if its peer has stopped reading a response while the server's memory
/// for responses is exhausted. A stalled connection is closed early, to free its memory.
///
/// The calls do not get tasks of their own, but are polled together with the connection. Most calls
/// wait only briefly, so spawning a task would cost more than the call itself.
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
    let mut shutdown_requested = pin!(shutdown.token.cancelled());
    let handshake = Box::pin(http2::handshake(stream, max_requests));
    let handshake_result = tokio::select! {
        biased;
        handshake_result = tokio::time::timeout(KEEP_ALIVE, handshake) => handshake_result,
        () = &mut shutdown_requested => return,
    };
    let Ok(Ok((mut connection, keep_alive))) = handshake_result else {
        tracing::debug!(%peer, "a gRPC client did not complete the HTTP/2 handshake");
        return;
    };

    let shared_peer = Arc::new(peer);
    let mut peer_is_dead = pin!(keep_alive);
    let mut has_polled_token = false;
    let mut is_shutting_down = false;
    let mut calls = FuturesUnordered::new();
    let mut stall_check_timer = None;
    let mut grace_timer = None;

    // `driver` polls the connection and its calls until the connection closes. Each poll is one
    // time slice, which limits how long this connection keeps the thread from the others.
    let driver = poll_fn(|cx| {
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
            connection.graceful_shutdown();
        }

        // Poll the running calls first, so that the connection can send their responses in this
        // same poll.
        time_slice::run_calls(&mut calls, cx);

        // Poll the connection, which sends those responses and receives new calls. The result is
        // `Pending` as long as the connection stays open.
        let mut has_new_calls = false;
        let connection_poll = loop {
            match connection.poll_accept(cx) {
                Poll::Ready(Some(Ok((request, responder)))) => {
                    let service = Arc::clone(&service);
                    let peer = Arc::clone(&shared_peer);
                    let call = serve_call(service, peer, Arc::clone(&budget), request, responder);
                    calls.push(SlicedCall(Box::pin(call)));
                    has_new_calls = true;
                }
                Poll::Ready(Some(Err(error))) => break Poll::Ready(Err(error)),
                Poll::Ready(None) => break Poll::Ready(Ok(())),
                Poll::Pending => break Poll::Pending,
            }
        };
        let is_open = connection_poll.is_pending();

        if peer_is_dead.as_mut().poll(cx).is_ready() {
            tracing::debug!(%peer, "closed a gRPC connection that does not answer pings");
            time_slice::end(cx);
            return Poll::Ready(Ok(()));
        }

        // Close the connection if there is no memory for its open calls. Check this only now that
        // the connection has written all it can, so that the calls which are still charged are
        // those that wait for the client.
        if is_open && budget.poll_out_of_memory(cx, &mut grace_timer).is_ready() {
            tracing::debug!(%peer, "closed a gRPC connection that leaves too many calls open");
            time_slice::end(cx);
            return Poll::Ready(Ok(()));
        }

        // Start the calls that the connection has just received.
        if has_new_calls && is_open {
            time_slice::run_calls(&mut calls, cx);
        }

        // Close the connection if it is stalled.
        let is_stalled = is_open && budget.poll_stalled(cx, &mut stall_check_timer).is_ready();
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

/// Serves one call and sends its response. The work ends early if the client cancels the call.
async fn serve_call<S: MessagingService>(
    service: Arc<S>,
    peer: Arc<SocketAddr>,
    budget: Arc<ConnectionBudget>,
    request: http::Request<RecvStream>,
    mut responder: SendResponse<ChargedData>,
) {
    // The handler is dropped at the end of this block. That releases the request's memory before
    // the response is sent.
    let response = {
        let mut handler = pin!(handle_call(service, peer, &budget, request));
        let result_unless_cancelled = poll_fn(|cx| match handler.as_mut().poll(cx) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending => responder.poll_reset(cx).map(|_| None),
        });
        match result_unless_cancelled.await {
            Some(Ok(response)) => response,
            Some(Err(failure)) => GrpcResponseBody::failed(&failure),
            None => return,
        }
    };

    let charged_response = wire::charge_response(&budget, response);
    // An error only means that the client no longer wants the response.
    let _ = http2::send_response(&mut responder, charged_response).await;
}

/// Responds to a call that has failed authentication, after the delay that the error asks for.
///
/// The request's data is discarded, because unread data would take up the connection's flow-control
/// window during the delay.
async fn refuse(
    method: &str,
    mut messages: GrpcRequestStream,
    GrpcAuthenticationError { status, delay }: GrpcAuthenticationError,
) -> Result<wire::GrpcHttpResponse, GrpcError> {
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

    // Unlike a telemetry stream, any other request has an end. So discard the whole request, and
    // then wait for the delay.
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
    request: http::Request<RecvStream>,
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
        // `refuse` keeps the call open for a while, which needs memory too.
        Err(_) if !budget.admits_call() => return Err(wire::no_memory()),
        Err(authentication_error) => {
            return Box::pin(refuse(method, request_stream, authentication_error)).await;
        }
    };

    // The first caller who qualifies protects the connection from eviction. Likewise, the
    // connection is charged to the first caller who has a share of the memory budget.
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

    // Authentication changes the pool to which the connection's open calls are charged, so record
    // it before checking for room.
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
                "SendMessage" => {
                    let request = request_stream.single().await?;
                    let serving = pin!(service.send_message(caller, request));
                    GrpcResponseBody::single(&budget.serve(request_stream.is_expensive, serving).await)
                }
                $($name => {
                    let request = request_stream.single().await?;
                    let serving = Box::pin(service.$method(caller, request));
                    GrpcResponseBody::single(&budget.serve(request_stream.is_expensive, serving).await)
                })*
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
