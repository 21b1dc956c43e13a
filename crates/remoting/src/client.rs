//! The client side of the remoting protocol. A client has one connection for each address. The
//! client opens a connection on first use, and reopens a connection that has closed.
//!
//! An address consists of a host name and a port. The host name is resolved again for each new
//! connection, so the client can find a server whose IP address has changed. Requests that the
//! server sends to the client are passed to a handler.

use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use protocol::{RemotingCommand, SerializeType};
use runtime::net::TcpStream;
use runtime::sync::{Mutex, RwLock};
use tokio_util::task::TaskTracker;

use crate::connection::{Connection, InvokeError, RemotingRequestView, SharedConnectionState};
use crate::keepalive::set_dead_peer_timeout;
use crate::resolver::HostResolver;
use crate::server::{RemotingService, ServerConfig};
use crate::signature::Credentials;
use crate::tls::{MaybeTlsStream, TlsContext};

/// The longest frame that the client reads. The limit is high because Apache brokers send a whole
/// table in one frame, even if the frame is too long for Apache's own clients.
const MAX_RESPONSE_BYTES: usize = 128 * 1024 * 1024;

/// Settings that apply to all connections of a [`RemotingClient`].
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The limits on frames, idle time and output that apply to each connection.
    pub connection_limits: ServerConfig,
    /// The timeout for opening a connection, including name resolution. Default: 3 s, as upstream.
    pub connect_timeout: Duration,
    /// See [`set_dead_peer_timeout`]. Default: 20 s, as gRPC's keepalive timeout.
    pub dead_peer_timeout: Duration,
    /// Format of request headers. Default: JSON.
    pub serialize_type: SerializeType,
    /// Resolves the host names of the addresses that the client connects to.
    pub resolver: HostResolver,
    /// The local IP address from which connections are opened. Tests and local clusters use this
    /// setting to give each node its own address.
    pub source_ip: Option<std::net::IpAddr>,
    /// The TLS settings, which decide whether connections are encrypted. Default: none.
    pub tls: Option<Arc<TlsContext>>,
    /// The user who signs all requests. Default: none.
    pub credentials: Option<Arc<Credentials>>,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            connection_limits: ServerConfig {
                max_frame_bytes: MAX_RESPONSE_BYTES,
                memory: memory::MemoryBudget::unlimited(),
                ..ServerConfig::default()
            },
            connect_timeout: Duration::from_secs(3),
            dead_peer_timeout: Duration::from_secs(20),
            serialize_type: SerializeType::Json,
            resolver: HostResolver::from_env(),
            source_ip: None,
            tls: None,
            credentials: None,
        }
    }
}

/// Handles a request from the server. The response that the handler returns is sent, unless the
/// request is oneway. The handler runs on the connection's task and must not block. If a response
/// takes long to produce, the handler can send that response later with [`Connection::send`].
pub type ServerPushRequestHandler =
    Arc<dyn Fn(&Arc<Connection>, RemotingCommand) -> Option<RemotingCommand> + Send + Sync>;

/// Answers the requests of a client that has no sockets, see [`RemotingClient::in_process`].
pub type InProcessRequestHandler = Box<
    dyn Fn(
            RemotingCommand,
        ) -> Pin<Box<dyn Future<Output = Result<RemotingCommand, InvokeError>> + Send>>
        + Send
        + Sync,
>;

/// A client of the remoting protocol. It is cheap to clone, and clones share their connections.
/// Dropping the last clone closes the connections.
#[derive(Clone)]
pub struct RemotingClient {
    inner: Arc<RemotingClientInner>,
}

struct RemotingClientInner {
    config: Arc<ClientConfig>,
    /// The connection slot of each address. Each slot has an async lock, which prevents concurrent
    /// callers from opening two connections to the same address.
    connection_by_address: Mutex<HashMap<String, Arc<CachedConnectionSlot>>>,
    server_push_service: Arc<ServerPushRequestService>,
    shared: Arc<SharedConnectionState>,
    tasks: TaskTracker,
    in_process_transport: Option<InProcessRequestHandler>,
}

impl Drop for RemotingClientInner {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

#[derive(Default)]
struct CachedConnectionSlot {
    connection: tokio::sync::Mutex<Option<Arc<Connection>>>,
}

#[derive(Default)]
struct ServerPushRequestService {
    handler: RwLock<Option<ServerPushRequestHandler>>,
}

impl RemotingService for ServerPushRequestService {
    type ConnectionState = ();

    fn request(
        &self,
        connection: &Arc<Connection>,
        _local: &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let handler = self.handler.read().clone();
        let response = match handler {
            Some(handler) => handler(connection, request.to_command()),
            None => Some(RemotingCommand::not_supported(request.header.code)),
        };
        if let Some(response) = response {
            response.reply_to(&request).encode(out);
        }
    }
}

impl Default for RemotingClient {
    fn default() -> Self {
        Self::new(ClientConfig::default())
    }
}

impl RemotingClient {
    /// Creates a client; connections are opened on first use.
    pub fn new(config: ClientConfig) -> Self {
        Self::with_transport(config, None)
    }

    /// Creates a client for simulations. It opens no connections, and passes each request of
    /// [`Self::invoke`] to `transport`, ignoring the address and the timeout.
    pub fn in_process(transport: InProcessRequestHandler) -> Self {
        Self::with_transport(ClientConfig::default(), Some(transport))
    }

    fn with_transport(config: ClientConfig, transport: Option<InProcessRequestHandler>) -> Self {
        Self {
            inner: Arc::new(RemotingClientInner {
                config: Arc::new(config),
                connection_by_address: Mutex::default(),
                server_push_service: Arc::default(),
                shared: Arc::default(),
                tasks: TaskTracker::new(),
                in_process_transport: transport,
            }),
        }
    }

    /// Returns a new client that has the same settings, but signs its requests with `credentials`.
    /// The new client does not share this client's connections.
    #[must_use]
    pub fn signed_as(&self, credentials: Option<Arc<Credentials>>) -> Self {
        Self::new(ClientConfig {
            credentials,
            ..ClientConfig::clone(&self.inner.config)
        })
    }

    /// Sets the handler for requests from servers.
    pub fn set_handler(
        &self,
        handler: impl Fn(&Arc<Connection>, RemotingCommand) -> Option<RemotingCommand>
        + Send
        + Sync
        + 'static,
    ) {
        *self.inner.server_push_service.handler.write() = Some(Arc::new(handler));
    }

    /// Returns the resolver that this client uses for host names.
    pub fn resolver(&self) -> &HostResolver {
        &self.inner.config.resolver
    }

    /// Whether this client has credentials with which it signs its requests.
    pub fn signs(&self) -> bool {
        self.inner.config.credentials.is_some()
    }

    /// Whether this client signs its requests as `user`.
    pub fn signs_as(&self, user: &str) -> bool {
        let credentials = self.inner.config.credentials.as_ref();
        credentials.is_some_and(|credentials| credentials.access_key == user)
    }

    /// Sends a request to `address` (`host:port`) and waits for the response. The timeout includes
    /// the time for opening a connection.
    ///
    /// # Errors
    ///
    /// If connecting fails, or as [`Connection::invoke`].
    pub async fn invoke(
        &self,
        address: &str,
        mut command: RemotingCommand,
        timeout: Duration,
    ) -> Result<RemotingCommand, InvokeError> {
        command.serialize_type = self.inner.config.serialize_type;
        if let Some(transport) = &self.inner.in_process_transport {
            return transport(command).await;
        }
        let call = async {
            let connection = self.connection(address).await?;
            connection.invoke(command, timeout).await
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(result) => result,
            Err(_) => Err(InvokeError::Timeout(address.to_owned(), timeout)),
        }
    }

    /// Like [`Self::invoke`], but a timeout closes the connection, as with upstream's
    /// `clientCloseSocketIfTimeout`. This is for callers that cannot wait for
    /// [`ClientConfig::dead_peer_timeout`] to detect a dead connection.
    ///
    /// Closing the connection makes all other requests on it fail. Later requests use a new
    /// connection, so the server may process them before the request that timed out.
    ///
    /// # Errors
    ///
    /// As [`Self::invoke`].
    pub async fn invoke_or_disconnect(
        &self,
        address: &str,
        command: RemotingCommand,
        timeout: Duration,
    ) -> Result<RemotingCommand, InvokeError> {
        let result = self.invoke(address, command, timeout).await;
        if matches!(result, Err(InvokeError::Timeout(..))) {
            self.disconnect(address);
        }
        result
    }

    /// Sends a oneway request, which gets no response. Success means only that the request was
    /// queued.
    ///
    /// # Errors
    ///
    /// If connecting fails or the request cannot be queued.
    pub async fn oneway(
        &self,
        address: &str,
        mut command: RemotingCommand,
    ) -> Result<(), InvokeError> {
        command.serialize_type = self.inner.config.serialize_type;
        let connection = self.connection(address).await?;
        if connection.oneway(command) {
            Ok(())
        } else {
            Err(InvokeError::Closed(address.to_owned()))
        }
    }

    /// The open connection to `address`; opens one if there is none.
    ///
    /// # Errors
    ///
    /// If name resolution, connecting or the TLS handshake fails or times out.
    pub async fn connection(&self, address: &str) -> Result<Arc<Connection>, InvokeError> {
        let slot = Arc::clone(
            self.inner
                .connection_by_address
                .lock()
                .entry(address.to_owned())
                .or_default(),
        );

        let mut connection = slot.connection.lock().await;
        if let Some(open_connection) = connection
            .as_ref()
            .filter(|connection| connection.is_open())
        {
            return Ok(Arc::clone(open_connection));
        }

        let stream = self
            .connect(address)
            .await
            .map_err(|error| InvokeError::Connect(address.to_owned(), error))?;
        let new_connection = self
            .spawn(stream)
            .map_err(|error| InvokeError::Connect(address.to_owned(), error))?;
        *connection = Some(Arc::clone(&new_connection));
        Ok(new_connection)
    }

    /// Tries the IP addresses of `address` until one accepts the connection, and then performs the
    /// TLS handshake if TLS is configured. All of this must finish within the connect timeout.
    async fn connect(&self, address: &str) -> io::Result<MaybeTlsStream> {
        if self.inner.in_process_transport.is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let config = &self.inner.config;

        let attempt = async {
            let mut last_error = None;
            for target in config.resolver.lookup(address).await? {
                match TcpStream::connect_from(config.source_ip, target).await {
                    Ok(stream) => {
                        return match &config.tls {
                            Some(tls) => tls.connect(address, stream).await,
                            None => Ok(MaybeTlsStream::Plain(stream)),
                        };
                    }
                    Err(error) => last_error = Some(error),
                }
            }
            Err(last_error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
        };

        match tokio::time::timeout(config.connect_timeout, attempt).await {
            Ok(result) => result,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Spawns the task that drives a new connection, and returns the handle of the connection.
    fn spawn(&self, stream: MaybeTlsStream) -> io::Result<Arc<Connection>> {
        let socket = stream.socket();
        socket.set_nodelay(true)?;
        if let Err(error) = socket.limit_unsent_bytes() {
            tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
        }
        set_dead_peer_timeout(socket, self.inner.config.dead_peer_timeout);

        let limits = &self.inner.config.connection_limits;
        let connection = Connection::new(
            socket.peer_addr()?,
            socket.local_addr()?,
            limits,
            Arc::clone(&self.inner.shared),
            self.inner.config.credentials.clone(),
        );

        let config = Arc::clone(&self.inner.config);
        let service = Arc::clone(&self.inner.server_push_service);
        let handle = Arc::clone(&connection);
        runtime::task::spawn_tracked(&self.inner.tasks, async move {
            crate::connection::run_over(&handle, stream, &config.connection_limits, &*service)
                .await;
        });
        Ok(connection)
    }

    /// Closes the connection to `address`, if there is one.
    pub fn disconnect(&self, address: &str) {
        let slot = self.inner.connection_by_address.lock().remove(address);
        if let Some(slot) = slot
            && let Ok(connection) = slot.connection.try_lock()
            && let Some(connection) = connection.as_ref()
        {
            connection.close();
        }
    }

    /// Writes queued output, closes every connection and waits for their tasks.
    pub async fn shutdown(&self) {
        self.inner.shared.stop();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }
}
