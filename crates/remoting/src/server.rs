//! The server side: accepts and limits connections, and waits for their tasks at shutdown.

use std::borrow::Borrow;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::BytesMut;
use memory::{ConnectionLimit, ConnectionSlot, ConnectionTaskSet};
use protocol::{RemotingCommand, response_code};
use runtime::event_loop::{TimeShare, TimeShareCell};
use runtime::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

pub use crate::connection::{Connection, RemotingRequestView, RemotingService, ServerConfig};
use crate::connection::{FirstRequestFilter, SharedConnectionState};
use crate::http;
use crate::listen::canonical;
use crate::tls::{MaybeTlsStream, RejectedTlsConnection};

/// Pause after a failed accept. If there are no free file descriptors, trying again at once would
/// not help.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How many connections of a port are reserved for other servers; see
/// [`ServerConfig::is_server_request`].
const MAX_RESERVED_CONNECTIONS: usize = 64;

/// Accepts connections and serves each in its own task, until `shutdown` is cancelled. Then closes
/// the open connections and waits for their tasks.
///
/// # Errors
///
/// None at present: a failed `accept` is retried.
pub async fn serve<S: RemotingService>(
    listener: TcpListener,
    config: ServerConfig,
    service: Arc<S>,
    shutdown: CancellationToken,
) -> io::Result<()> {
    serve_on(listener, config, service, shutdown).await;
    Ok(())
}

/// Like [`serve`], but also accepts a borrowed listener, which stays open for a later server.
pub async fn serve_on<S: RemotingService>(
    listener: impl Borrow<TcpListener>,
    config: ServerConfig,
    service: Arc<S>,
    shutdown: CancellationToken,
) {
    let config = Arc::new(config);
    let shared = Arc::new(SharedConnectionState::default());

    // Clients are limited by `max_connections` and by their share of the process's file
    // descriptors. A few more connections are reserved for other servers, so that servers can still
    // connect when clients have reached a limit. `admit` chooses the set for each new connection.
    let client_ports = &config.memory.client_ports;
    let mut clients = ConnectionTaskSet::for_clients(config.max_connections, client_ports);
    let mut reserved_for_servers = ConnectionTaskSet::for_servers(MAX_RESERVED_CONNECTIONS);

    loop {
        // Admitting the last connection may have evicted an older connection. Let the evicted
        // connection close its socket before accepting another.
        clients.let_evicted_close().await;
        reserved_for_servers.let_evicted_close().await;

        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(()) = clients.join_next() => {}
            Some(()) = reserved_for_servers.join_next() => {}
            accepted = listener.borrow().accept() => match accepted {
                Ok((stream, peer)) => match admit(&mut clients, &mut reserved_for_servers, &config) {
                    Ok(admission) => {
                        spawn_connection(admission, stream, peer, &config, &shared, &service);
                    }
                    Err(limit) => shared.log_refusal(canonical(peer), limit),
                },
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::select! {
                        () = shutdown.cancelled() => break,
                        () = tokio::time::sleep(ACCEPT_BACKOFF) => {}
                    }
                }
            },
        }
    }

    // Stop accepting, tell the open connections to close, and wait for them.
    drop(listener);
    shared.stop();
    for mut tasks in [clients, reserved_for_servers] {
        while tasks.join_next().await.is_some() {}
    }
}

/// Spawns the task that serves an admitted connection.
fn spawn_connection<S: RemotingService>(
    admission: Admission<'_>,
    mut stream: TcpStream,
    peer: SocketAddr,
    config: &Arc<ServerConfig>,
    shared: &Arc<SharedConnectionState>,
    service: &Arc<S>,
) {
    let Admission {
        tasks,
        slot,
        first_request_filter,
    } = admission;

    // A peer is *identified* once it has authenticated. If the server requires no authentication,
    // any request identifies the peer. When the task set is full, it evicts a connection whose peer
    // is not identified. To find such a connection, it calls the `is_identified` closure of each
    // task. The `Connection` does not exist yet, so the task will store it in `connection_cell` for
    // the closure to read.
    let connection_cell = Arc::new(OnceLock::<Weak<Connection>>::new());
    let is_identified = {
        let connection_cell = Arc::clone(&connection_cell);
        move || {
            connection_cell
                .get()
                .and_then(Weak::upgrade)
                .is_some_and(|connection| connection.is_identified())
        }
    };

    // The event loop divides its time among *time shares*. The task starts in the share of the
    // unidentified peers. The connection gets the same cell, so that it can change the share later.
    let time_share = TimeShareCell::new(TimeShare::UNIDENTIFIED);
    let task = {
        let time_share = time_share.clone();
        let config = Arc::clone(config);
        let service = Arc::clone(service);
        let shared = Arc::clone(shared);
        async move {
            // Keep this connection's slot in the connection limit until the task ends.
            let _slot = slot;
            let Some(connection) = open(&mut stream, peer, &config, &shared).await else {
                return;
            };
            if let Some(filter) = first_request_filter {
                connection.restrict_first_request(filter);
            }
            connection.set_time_share_cell(time_share);
            connection_cell.get_or_init(|| Arc::downgrade(&connection));
            serve_tcp(stream, &connection, &config, &shared, &*service).await;
        }
    };
    let running = config.event_loop.run(time_share, task);
    tasks.spawn(peer.ip(), is_identified, running);
}

/// The connection slot that was granted to a new connection, and the set of tasks to which that
/// slot belongs.
struct Admission<'a> {
    tasks: &'a mut ConnectionTaskSet,
    slot: ConnectionSlot,
    /// The filter for the connection's first request. It is set only if the slot is reserved for
    /// other servers. The connection is then kept only if its first request shows that the peer is
    /// a server.
    first_request_filter: Option<FirstRequestFilter>,
}

/// Finds a slot for a new connection. If no slot is free, returns the limit that was reached.
///
/// If clients have reached a limit, the connection gets a slot that is reserved for other servers.
/// The connection's first request must then show that the peer is a server.
fn admit<'a>(
    clients: &'a mut ConnectionTaskSet,
    reserved: &'a mut ConnectionTaskSet,
    config: &ServerConfig,
) -> Result<Admission<'a>, ConnectionLimit> {
    match clients.make_room() {
        Ok(slot) => Ok(Admission {
            tasks: clients,
            slot,
            first_request_filter: None,
        }),
        Err(limit) => {
            let is_admitted = config.is_server_request.ok_or(limit)?;
            let slot = reserved.make_room().or(Err(limit))?;
            Ok(Admission {
                tasks: reserved,
                slot,
                first_request_filter: Some(FirstRequestFilter { is_admitted, limit }),
            })
        }
    }
}

/// A service for clients that connect without TLS. It rejects every request with an explanation. If
/// the connection were just closed, the client could not tell why.
struct RejectPlaintextService;

impl RemotingService for RejectPlaintextService {
    type ConnectionState = ();

    fn request(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let remark = "this port accepts only connections with TLS. Java clients use it with -Dtls.enable=true, rocketctl with --tls";
        let refusal = RemotingCommand::error(response_code::SYSTEM_ERROR, remark);
        refusal.reply_to(&request).encode(out);
    }
}

/// Determines the client's address, from the PROXY header if enabled, and creates the `Connection`.
/// Returns `None` if the connection has failed or the server is stopping.
async fn open(
    stream: &mut TcpStream,
    peer: SocketAddr,
    config: &ServerConfig,
    shared: &Arc<SharedConnectionState>,
) -> Option<Arc<Connection>> {
    let local = canonical(stream.local_addr().ok()?);
    let client = match &config.proxy_protocol {
        None => canonical(peer),
        Some(proxies) => tokio::select! {
            () = shared.stopped() => return None,
            client = tokio::time::timeout(config.idle_timeout, proxies.client_address(stream, peer)) => client.ok()??,
        },
    };

    Some(Connection::new(
        client,
        local,
        config,
        Arc::clone(shared),
        None,
    ))
}

/// Serves a connection until it closes: as an HTTP readiness probe, or as remoting with or without
/// TLS.
async fn serve_tcp<S: RemotingService>(
    stream: TcpStream,
    connection: &Arc<Connection>,
    config: &ServerConfig,
    shared: &SharedConnectionState,
    service: &S,
) {
    if let Err(error) = stream.set_nodelay(true).and(stream.limit_unsent_bytes()) {
        tracing::debug!(peer = %connection.peer(), %error, "cannot set the socket's options");
    }

    // If this port also serves readiness probes, peek at the first byte to tell a probe from a
    // remoting client. Give up on a peer that sends nothing within the idle timeout.
    if let Some(probe) = &config.readiness {
        let mut first_byte = [0];
        tokio::select! {
            () = shared.stopped() => return,
            peeked = tokio::time::timeout(config.idle_timeout, stream.peek(&mut first_byte)) => if peeked.is_err() { return },
        }

        // `G` begins an HTTP `GET`. It cannot begin a remoting frame: a frame starts with its
        // length, and a length with this first byte would be far too large.
        if first_byte == *b"G" {
            let serving = http::serve_readiness(stream, connection.peer().ip(), &**probe);
            tokio::select! {
                () = shared.stopped() => {}
                () = Box::pin(serving) => {}
            }
            return;
        }
    }

    // Perform the TLS handshake if the client begins one. A plaintext client on a port that
    // requires TLS stays connected, but gets only error responses that explain the problem.
    let stream = match &config.tls {
        None => MaybeTlsStream::Plain(stream),
        Some(tls) => tokio::select! {
            () = shared.stopped() => return,
            accepted = tokio::time::timeout(config.idle_timeout, tls.accept_or_log(stream, config.requires_tls)) => match accepted {
                Ok(Ok(stream)) => stream,
                Ok(Err(RejectedTlsConnection { plaintext_stream: Some(stream), .. })) => {
                    let refusing = crate::connection::run_over(connection, MaybeTlsStream::Plain(stream), config, &RejectPlaintextService);
                    return Box::pin(refusing).await;
                }
                // The handshake has failed or timed out.
                Ok(Err(_)) | Err(_) => return,
            },
        },
    };

    connection.set_peer_certified(stream.is_certified());
    crate::connection::run_over(connection, stream, config, service).await;
}
