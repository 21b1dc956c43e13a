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

/// The default memory budget of a server. With this budget, the memory pool for requests holds five
/// frames of the maximum length.
const DEFAULT_BUDGET_BYTES: usize = 256 << 20;

/// Limits of a server or a client.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Largest value of a frame's length field; a longer frame closes its connection. Default: 16
    /// MiB, upstream's limit.
    pub max_frame_bytes: usize,
    /// The maximum number of open connections. At this limit, a new connection replaces an old
    /// connection whose peer has not identified itself. If all peers have identified themselves,
    /// the new connection is closed at once. Default: 10,000.
    pub max_connections: usize,
    /// A function that returns whether a request code is one that other servers or administrators
    /// send. When clients have reached `max_connections` or used up their share of file
    /// descriptors, the server still accepts a few extra connections. An extra connection stays
    /// open only if its first request has such a code. Default: no extra connections are accepted.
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
    /// The memory pool for responses that a connection reads in order to forward them to a client
    /// with [`Connection::relay`]. Default: none.
    ///
    /// The connection reads a long response only after reserving memory for it from this pool. The
    /// response body then holds that reservation. Such a connection also keeps reading however much
    /// of its own output is unsent, because its peer may be waiting for it to read.
    pub forwarded_response_pool: Option<MemoryPool>,
    /// Whether peers must authenticate in order to count as identified. If true, a peer is
    /// identified once it has presented a certificate, or once [`Connection::set_identified`] is
    /// called. If false, a peer is identified after any request. Default: false.
    pub requires_authentication: bool,
    /// When a connection has more unsent output than this, the server stops reading from it.
    /// Default: 1 MiB.
    pub outbox_backpressure_bytes: usize,
    /// The amount of unsent output above which the connection is closed. Default: 64 MiB.
    pub outbox_hard_limit_bytes: usize,
    /// How long a connection continues to write its queued output after a shutdown was requested.
    /// Default: 1 s.
    pub shutdown_linger: Duration,
    /// Certificates, if connections with TLS are accepted. Default: none.
    pub tls: Option<Arc<TlsContext>>,
    /// Whether this port refuses connections without TLS. Default: as `tls.server.mode` says.
    pub requires_tls: Option<bool>,
    /// If set, any connection may begin with a PROXY protocol header. The address in the header is
    /// used only if the connection comes from one of these proxies. Default: none.
    pub proxy_protocol: Option<TrustedProxies>,
    /// The probe with which this port also answers `GET /readyz`. Default: none.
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

    /// Called once after all complete frames from one socket read have been handled. Use it for
    /// work that concerns all of those frames.
    fn batch_end(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut Self::ConnectionState,
        _out: &mut BytesMut,
    ) {
    }

    /// Whether the connection is protected from being closed to make room for a new one. This is
    /// asked after the peer has sent a request, and only on a server that requires no
    /// authentication. If the result is true, the peer counts as identified from then on.
    fn may_keep_slot(&self, _connection: &Connection, _local: &Self::ConnectionState) -> bool {
        true
    }

    /// Returns the time at which [`Self::on_timer`] must be called, or `None` if the service has
    /// not postponed any requests. This method is called after each [`Self::batch_end`].
    fn timer(&self, _local: &Self::ConnectionState) -> Option<Instant> {
        None
    }

    /// Called when the time that [`Self::timer`] returned has come. This method may write
    /// responses, as [`Self::request`] does. [`Self::batch_end`] is called afterwards.
    ///
    /// This method is called even after [`Self::closed`], so that the service can finish the
    /// requests that it has postponed. The calls end when no timer is set or the server stops.
    fn on_timer(
        &self,
        _connection: &Arc<Connection>,
        _local: &mut Self::ConnectionState,
        _out: &mut BytesMut,
    ) {
    }

    /// Called once when a connection has ended, so that the service can release that connection's
    /// resources.
    fn closed(&self, _connection: &Arc<Connection>, _local: &mut Self::ConnectionState) {}
}
