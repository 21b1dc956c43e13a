//! The server side: accepts and counts connections, and waits for their tasks at the end.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::connection::Shared;
pub use crate::connection::{Connection, Request};
use crate::listen::canonical;
use crate::tls::{Refused, Stream, Tls};
use protocol::{MAX_FRAME, RemotingCommand, response_code};

/// Pause after a failed accept. If there are no free file descriptors, trying again at once would not help.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Limits of a server or a client.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Largest value of a frame's length field; a longer frame closes its connection. Default: 16 MiB, upstream's
    /// limit.
    pub max_frame: usize,
    /// Limit of open connections; further ones are closed at once. Default: 10,000.
    pub max_connections: usize,
    /// A connection is closed if no byte was transferred for this long, or if a frame is still incomplete after this
    /// time. Default: 120 s, as upstream.
    pub idle: Duration,
    /// Limit of one server's memory for incomplete long frames. A connection that needs more is closed. Default: 256
    /// MiB, which is enough for sixteen of the longest frames.
    pub max_incomplete: usize,
    /// If there is more unsent output, the task stops reading from the connection. Default: 1 MiB.
    pub outbox_limit: usize,
    /// If there is more unsent output, the connection is closed. Default: 64 MiB.
    pub outbox_hard_limit: usize,
    /// How long queued output is still written after a shutdown was requested. Default: 1 s.
    pub linger: Duration,
    /// Certificates, if connections with TLS are accepted. Default: none.
    pub tls: Option<Arc<Tls>>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            max_frame: MAX_FRAME,
            max_connections: 10_000,
            idle: Duration::from_secs(120),
            max_incomplete: 256 * 1024 * 1024,
            outbox_limit: 1024 * 1024,
            outbox_hard_limit: 64 * 1024 * 1024,
            linger: Duration::from_secs(1),
            tls: None,
        }
    }
}

/// Handles the requests of a server. All calls for one connection come from its own task, in order.
pub trait Service: Send + Sync + 'static {
    /// State of a connection, owned by its task.
    type Local: Default + Send;

    fn opened(&self, _connection: &Arc<Connection>) {}

    /// Handles one request. (Responses complete [`Connection::invoke`] instead.) The encoded answer is appended to
    /// `out`, or sent later with [`Connection::send`]. This must be short and must not block. For oneway requests the
    /// output is dropped.
    fn request(
        &self,
        connection: &Arc<Connection>,
        local: &mut Self::Local,
        request: Request<'_>,
        out: &mut BytesMut,
    );

    /// Called once after the last complete frame of a read, for work that concerns all of them.
    fn batch_end(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut Self::Local,
        _out: &mut BytesMut,
    ) {
    }

    fn closed(&self, _connection: &Arc<Connection>, _local: &mut Self::Local) {}
}

/// Serves until `shutdown`. Then it accepts no more connections, closes the open ones and waits for their tasks.
pub async fn serve<S: Service>(
    listener: TcpListener,
    config: ServerConfig,
    service: Arc<S>,
    shutdown: CancellationToken,
) -> io::Result<()> {
    let config = Arc::new(config);
    let shared = Arc::new(Shared::default());
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            Some(ended) = tasks.join_next() => note_end(ended),
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    if tasks.len() >= config.max_connections {
                        tracing::warn!(peer = %canonical(peer), limit = config.max_connections, "too many connections, closed");
                        continue;
                    }
                    let (config, service, shared) = (Arc::clone(&config), Arc::clone(&service), Arc::clone(&shared));
                    tasks.spawn(async move {
                        serve_tcp(stream, &config, shared, &*service).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::select! {
                        () = shutdown.cancelled() => break,
                        () = tokio::time::sleep(ACCEPT_PAUSE) => {}
                    }
                }
            },
        }
    }
    drop(listener);
    shared.stop();
    while let Some(ended) = tasks.join_next().await {
        note_end(ended);
    }
    Ok(())
}

fn note_end(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended {
        tracing::error!(%error, "a connection's task failed");
    }
}

/// Tells a client without TLS why it gets no other answer. If the connection were closed instead, the client could not know.
struct TlsRequired;

impl Service for TlsRequired {
    type Local = ();

    fn request(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut (),
        request: Request<'_>,
        out: &mut BytesMut,
    ) {
        let remark = "this server accepts only connections with TLS (tls.server.mode=enforcing). Java clients use it with -Dtls.enable=true, rocketctl with --tls";
        let refusal = RemotingCommand::error(response_code::SYSTEM_ERROR, remark);
        refusal.reply_to(&request).encode(out);
    }
}

async fn serve_tcp<S: Service>(
    stream: TcpStream,
    config: &ServerConfig,
    shared: Arc<Shared>,
    service: &S,
) {
    // The peer may have disconnected already.
    let (Ok(peer), Ok(local)) = (stream.peer_addr(), stream.local_addr()) else {
        return;
    };
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%peer, %error, "TCP_NODELAY not set");
    }
    let stream = match &config.tls {
        None => Stream::Plain(stream),
        Some(tls) => tokio::select! {
            () = shared.stopped() => return,
            accepted = tokio::time::timeout(config.idle, tls.accept_or_tell(stream)) => match accepted {
                Ok(Ok(stream)) => stream,
                Ok(Err(Refused { plain: Some(stream), .. })) => {
                    let connection = Connection::new(canonical(peer), canonical(local), config, shared, None);
                    let told = crate::connection::run_over(&connection, Stream::Plain(stream), config, &TlsRequired);
                    return Box::pin(told).await;
                }
                Ok(Err(_)) | Err(_) => return,
            },
        },
    };
    let connection = Connection::new(canonical(peer), canonical(local), config, shared, None);
    connection.certify(stream.is_certified());
    crate::connection::run_over(&connection, stream, config, service).await;
}
