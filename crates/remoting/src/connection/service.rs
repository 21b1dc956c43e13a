//! The trait that handles the requests of a connection, and the limits of a connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use memory::{MemoryBudget, MemoryPool};
use protocol::MAX_FRAME;
use runtime::event_loop::EventLoop;
use tokio::time::Instant;

use super::{Connection, RemotingRequestView};
use crate::http::ReadinessProbe;
use crate::proxy_protocol::TrustedProxies;
use crate::tls::TlsContext;

/// The default memory budget of a server. Its request pool holds five frames of the maximum length.
const DEFAULT_BUDGET_BYTES: usize = 256 << 20;

/// Limits of a server or a client.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Largest value of a frame's length field; a longer frame closes its connection. Default: 16
    /// MiB, upstream's limit.
    pub max_frame_bytes: usize,
    /// The maximum number of open connections. At this limit, a new connection replaces the oldest
    /// connection whose peer has not identified itself. If all peers have identified themselves,
    /// the new connection is closed at once. Default: 10,000.
    pub max_connections: usize,
    /// Recognizes the request codes that other servers or administrators send. When clients have
    /// used up their share of file descriptors, a few extra connections are still accepted. An
    /// extra connection stays open only if its first request has such a code. Default: no extra
    /// connections are accepted.
    pub is_server_request: Option<fn(i32) -> bool>,
    /// A connection is closed if no byte was transferred for this long, or if a frame is still
    /// incomplete after this time. Default: 120 s, as upstream.
    pub idle_timeout: Duration,
    /// The memory for requests and unsent output, which all ports of a process share. Default: a
    /// separate budget of 256 MiB.
    pub memory: MemoryBudget,
    /// The event loop that runs the accepted connections. All ports of a process share it. Default:
    /// a separate event loop.
    pub event_loop: EventLoop,
    /// The memory pool for responses that are forwarded with [`Connection::relay`]. A long response
    /// is read only once memory for it has been reserved from this pool. The response body then
    /// holds that reservation. Default: none.
    pub forwarded_response_pool: Option<MemoryPool>,
    /// Whether a peer counts as identified only after it has presented a certificate, or after
    /// [`Connection::set_identified`] is called. If false, a peer counts as identified after any
    /// request. Default: false.
    pub requires_authentication: bool,
    /// When a connection has more unsent output than this, the server stops reading from it.
    /// Default: 1 MiB.
    pub outbox_backpressure_bytes: usize,
    /// The amount of unsent output above which the connection is closed. Default: 64 MiB.
    pub outbox_hard_limit_bytes: usize,
    /// How long queued output is still written after a shutdown was requested. Default: 1 s.
    pub shutdown_linger: Duration,
    /// Certificates, if connections with TLS are accepted. Default: none.
    pub tls: Option<Arc<TlsContext>>,
    /// Whether this port refuses connections without TLS. Default: as `tls.server.mode` says.
    pub requires_tls: Option<bool>,
    /// Set if connections may begin with a header of the PROXY protocol. Default: none.
    pub proxy_protocol: Option<TrustedProxies>,
    /// Set if the port also answers `GET /readyz`. Default: none.
    pub readiness: Option<Arc<dyn ReadinessProbe>>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            max_frame_bytes: MAX_FRAME,
            max_connections: 10_000,
            is_server_request: None,
            idle_timeout: Duration::from_secs(120),
            memory: MemoryBudget::new(DEFAULT_BUDGET_BYTES),
            event_loop: EventLoop::default(),
            forwarded_response_pool: None,
            requires_authentication: false,
            outbox_backpressure_bytes: 1024 * 1024,
            outbox_hard_limit_bytes: 64 * 1024 * 1024,
            shutdown_linger: Duration::from_secs(1),
            tls: None,
            requires_tls: None,
            proxy_protocol: None,
            readiness: None,
        }
    }
}

/// Handles the requests of a server. All calls for one connection are made in order, by that
/// connection's task.
pub trait RemotingService: Send + Sync + 'static {
    /// State of a connection, owned by its task.
    type ConnectionState: Default + Send;

    /// Called once for each connection, before its first request.
    fn opened(&self, _connection: &Arc<Connection>) {}

    /// Handles one request. Either append the encoded response to `out`, or send it later with
    /// [`Connection::send`]. For oneway requests the output is dropped. This method must be quick
    /// and must not block.
    ///
    /// Incoming responses are not passed to this method. They complete the matching
    /// [`Connection::invoke`] call.
    fn request(
        &self,
        connection: &Arc<Connection>,
        local: &mut Self::ConnectionState,
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    );

    /// Called once after the last complete frame of a read, for work that concerns all frames of
    /// that read.
    fn batch_end(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut Self::ConnectionState,
        _out: &mut BytesMut,
    ) {
    }

    /// Returns the time at which [`Self::on_timer`] is due, or `None` if the service has no
    /// requests set aside. Called after each [`Self::batch_end`].
    fn timer(&self, _local: &Self::ConnectionState) -> Option<Instant> {
        None
    }

    /// Called when the time that [`Self::timer`] returned has come. This method may write
    /// responses, as [`Self::request`] does, and [`Self::batch_end`] is called after it. As long as
    /// a timer is set, this method is called even after [`Self::closed`], until the server stops.
    fn on_timer(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut Self::ConnectionState,
        _out: &mut BytesMut,
    ) {
    }

    /// Called once when a connection has ended, to release what belongs to it.
    fn closed(&self, _connection: &Arc<Connection>, _local: &mut Self::ConnectionState) {}
}
