//! The server side: accepts and limits connections, and waits for their tasks at shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::BytesMut;
use memory::{ConnectionLimit, ConnectionSlot, ConnectionTaskSet};
use protocol::{RemotingCommand, response_code};
use runtime::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::connection::SharedConnectionState;
pub use crate::connection::{Connection, RemotingRequestView, RemotingService, ServerConfig};
use crate::http;
use crate::listen::canonical;
use crate::tls::{MaybeTlsStream, RejectedTlsConnection};

/// Pause after a failed accept. If there are no free file descriptors, trying again at once would
/// not help.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How many connections of a port are reserved for other servers; see
/// [`ServerConfig::is_server_request`].
const MAX_RESERVED_CONNECTIONS: usize = 64;

/// Serves until `shutdown`. Then it accepts no more connections, closes the open ones and waits for
/// their tasks.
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
    let config = Arc::new(config);
    let shared = Arc::new(SharedConnectionState::default());
    let mut clients = ConnectionTaskSet::for_clients(config.max_connections);
    let mut reserved = ConnectionTaskSet::for_servers(MAX_RESERVED_CONNECTIONS);

    loop {
        clients.let_replaced_close().await;
        reserved.let_replaced_close().await;

        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(ended) = clients.join_next() => log_task_exit(ended),
            Some(ended) = reserved.join_next() => log_task_exit(ended),
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => match admit(&mut clients, &mut reserved, &config) {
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

    drop(listener);
    shared.stop();
    for mut tasks in [clients, reserved] {
        while let Some(ended) = tasks.join_next().await {
            log_task_exit(ended);
        }
    }
    Ok(())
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

    // The task creates the `Connection` later and publishes it in this cell.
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

    let task = {
        let config = Arc::clone(config);
        let service = Arc::clone(service);
        let shared = Arc::clone(shared);
        async move {
            let _slot = slot;
            let Some(connection) = open(&mut stream, peer, &config, &shared).await else {
                return;
            };
            if let Some(filter) = first_request_filter {
                connection.restrict_first_request(filter);
            }
            connection_cell.get_or_init(|| Arc::downgrade(&connection));
            serve_tcp(stream, &connection, &config, &shared, &*service).await;
        }
    };
    tasks.spawn(is_identified, config.event_loop.run(task));
}

/// The slot that a new connection was granted, and the task set that the slot belongs to.
struct Admission<'a> {
    tasks: &'a mut ConnectionTaskSet,
    slot: ConnectionSlot,
    /// Set for a reserved slot: the connection is kept only if its first request shows that it
    /// comes from another server.
    first_request_filter: Option<fn(i32) -> bool>,
}

/// Finds a slot for a new connection. If clients have used up their file descriptors, it gets a
/// reserved slot: the peer may be another server, which only its first request will show.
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
        Err(ConnectionLimit::OpenFiles) if config.is_server_request.is_some() => {
            let slot = reserved.make_room().or(Err(ConnectionLimit::OpenFiles))?;
            Ok(Admission {
                tasks: reserved,
                slot,
                first_request_filter: config.is_server_request,
            })
        }
        Err(limit) => Err(limit),
    }
}

fn log_task_exit(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "a connection's task failed");
    }
}

/// Rejects every request of a client without TLS, with an explanation. If the connection were just
/// closed, the client could not tell why.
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
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(peer = %connection.peer(), %error, "TCP_NODELAY not set");
    }

    // The first byte tells an HTTP readiness probe from a remoting client.
    if let Some(probe) = &config.readiness {
        let mut first_byte = [0];
        tokio::select! {
            () = shared.stopped() => return,
            peeked = tokio::time::timeout(config.idle_timeout, stream.peek(&mut first_byte)) => if peeked.is_err() { return },
        }

        // A remoting frame that began like `GET` would be far too long.
        if first_byte == *b"G" {
            let serving = http::serve_readiness(stream, connection.peer().ip(), &**probe);
            tokio::select! {
                () = shared.stopped() => {}
                () = Box::pin(serving) => {}
            }
            return;
        }
    }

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
                Ok(Err(_)) | Err(_) => return,
            },
        },
    };

    connection.set_peer_certified(stream.is_certified());
    crate::connection::run_over(connection, stream, config, service).await;
}
