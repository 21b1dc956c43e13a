//! Probes and metrics over HTTP.
//!
//! The HTTP server has its own thread and runtime, so that `/livez` responds in time even if the
//! broker's threads are busy or its disk hangs. [`HealthCheck`] provides the content of the
//! responses. Of its methods, only [`HealthCheck::metrics`] may block. Other HTTP servers can use
//! [`serve_requests`] to get the same limits on connections and request headers.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::uri::Authority;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime::net::{TcpListener, TcpStream};
use runtime::thread::JoinHandle;
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::listen;
use crate::metrics_pages::{MetricsBody, MetricsPages};

/// Limit of open connections. Probes and a metrics collector need only a few. A new connection
/// beyond the limit replaces an old one, so that a probe never waits.
const MAX_CONNECTIONS: usize = 64;

/// A client that has not sent its request within this time is disconnected.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The size limit for the request line and the headers together. It leaves room for the cookies of
/// sign-in proxies, which take several kilobytes.
const MAX_HEADER_BYTES: usize = 64 * 1024;

/// Pause after a failed accept, for example when the process has no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long shutdown waits for a metrics collection that is in progress. A hanging disk must not
/// keep the process alive.
const METRICS_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The paths that this server serves. They are listed in the warning that is logged if the server's
/// port is unavailable.
const SERVED_PATHS: &str = "/livez, /readyz, /startupz and /metrics";

/// The port that is assumed if a `Host` header contains no port.
const DEFAULT_HTTP_PORT: u16 = 80;

/// Content type of all responses but the metrics.
const PLAIN: &str = "text/plain; charset=utf-8";

/// Content type of the metrics.
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Why a health probe fails. The server responds to the probe with status 503, and with this reason
/// as the body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HealthProbeFailure(String);

impl HealthProbeFailure {
    /// Creates a failure that shows `reason`.
    pub fn new(reason: impl std::fmt::Display) -> Self {
        Self(reason.to_string())
    }
}

/// Reports the health and the metrics of a process to the HTTP server.
pub trait HealthCheck: Send + Sync + 'static {
    /// The liveness probe.
    ///
    /// # Errors
    ///
    /// The reason why the process should be restarted.
    fn live(&self) -> Result<(), HealthProbeFailure>;
    /// The readiness probe.
    ///
    /// # Errors
    ///
    /// The reason why the process should get no traffic.
    fn ready(&self) -> Result<(), HealthProbeFailure>;
    /// The startup probe.
    ///
    /// # Errors
    ///
    /// The reason why startup is not complete.
    fn started(&self) -> Result<(), HealthProbeFailure>;
    /// Returns the metrics in OpenMetrics format. This may block: it runs on a separate thread, and
    /// calls never overlap.
    fn metrics(&self) -> String;
}

/// Answers `GET /readyz` on a port that normally serves the remoting protocol.
pub trait ReadinessProbe: std::fmt::Debug + Send + Sync + 'static {
    /// The readiness probe. `endpoint` is the `host:port` to which `client` has connected. It comes
    /// from the HTTP `Host` header, which has no equivalent in remoting requests.
    ///
    /// # Errors
    ///
    /// The reason why the process should get no traffic.
    fn ready(&self, client: IpAddr, endpoint: Option<String>) -> Result<(), HealthProbeFailure>;
}

/// Serves one request of `client`, and closes the connection.
pub(crate) async fn serve_readiness(stream: TcpStream, client: IpAddr, probe: &dyn ReadinessProbe) {
    let respond = |request: Request<Incoming>| {
        let response = if request.uri().path() == "/readyz" {
            probe_response(probe.ready(client, endpoint(&request)))
        } else {
            not_found()
        };
        std::future::ready(Ok::<_, Infallible>(response))
    };

    let connection = connection_builder()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service_fn(respond));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "HTTP connection ended");
    }
}

/// Returns the `host:port` in the request's `Host` header.
fn endpoint(request: &Request<Incoming>) -> Option<String> {
    let authority = Authority::try_from(request.headers().get(HOST)?.as_bytes()).ok()?;
    let port = authority.port_u16().unwrap_or(DEFAULT_HTTP_PORT);
    Some(format!("{}:{port}", authority.host()))
}

fn connection_builder() -> hyper::server::conn::http1::Builder {
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES);
    builder
}

/// A running HTTP server. Dropping it stops it.
#[derive(Debug)]
pub struct HealthServer {
    address: SocketAddr,
    shutdown: CancellationToken,
    thread: Option<JoinHandle>,
}

impl HealthServer {
    /// The address on which the server listens. If port 0 was requested, this contains the port
    /// that was assigned.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for HealthServer {
    fn drop(&mut self) {
        self.shutdown.cancel();
        if let Some(thread) = self.thread.take() {
            // The join does not block for long, because the thread ends at its next await. An error
            // from the join can be ignored: it means a panic, which the panic hook has already
            // reported.
            let _ = thread.join();
        }
    }
}

/// Binds `address`, and serves probes and metrics on a new thread until the returned server is
/// dropped.
///
/// # Errors
///
/// If the address cannot be bound or the thread cannot be started.
pub fn serve(address: SocketAddr, health: Arc<dyn HealthCheck>) -> io::Result<HealthServer> {
    let (listener, address) = listen::bind(address)?;
    start(listener, address, health, false)
}

/// Like [`serve`], for a default port that the user has not configured.
///
/// Apache RocketMQ's servers open no such port, so our default port must not get in the way of
/// other programs. If the port is in use, this function returns `None`. If another of our servers
/// is explicitly configured with this port, now or later, this server closes the port so that the
/// other server can bind it.
pub fn serve_on_default_port(
    address: SocketAddr,
    health: Arc<dyn HealthCheck>,
) -> Option<HealthServer> {
    listen::bind_if_free(address)
    .and_then(|(listener, address)| start(listener, address, health, true))
        .inspect_err(|error| {
            tracing::warn!(
                "{SERVED_PATHS} are not available, because port {} cannot be used ({error}). Set httpPort to another port, or to 0 to disable them",
                address.port()
            );
        })
        .ok()
}

/// Starts the server's thread. If `is_releasable` is set, another server on this machine may ask
/// this server to release the port.
fn start(
    listener: runtime::net::UnregisteredTcpListener,
    address: SocketAddr,
    health: Arc<dyn HealthCheck>,
    is_releasable: bool,
) -> io::Result<HealthServer> {
    let runtime = runtime::task::current_thread_runtime()?;
    let shutdown = CancellationToken::new();
    let thread_shutdown = shutdown.clone();

    let thread = runtime::thread::spawn("http", move || {
        runtime.block_on(async {
            let port_release = is_releasable.then(PortRelease::default);
            if let Err(error) = accept_loop(listener, health, thread_shutdown, port_release).await {
                tracing::error!(%error, "HTTP server failed");
            }
        });
        runtime.shutdown_timeout(METRICS_SHUTDOWN_TIMEOUT);
    })?;

    Ok(HealthServer {
        address,
        shutdown,
        thread: Some(thread),
    })
}

/// Handles requests to release a default port.
#[derive(Clone, Default)]
struct PortRelease {
    release_requested: CancellationToken,
    port_closed: CancellationToken,
}

impl PortRelease {
    /// Asks the accept loop to close the port, and responds once it is closed.
    async fn close_port_and_respond(&self) -> Response<Full<Bytes>> {
        self.release_requested.cancel();
        self.port_closed.cancelled().await;
        Response::new(Full::default())
    }
}

/// Accepts and serves HTTP connections until `shutdown` is cancelled, or until the port is
/// released.
///
/// `port_release` is set if the port was chosen by default instead of being configured. Another
/// server on this machine can then ask for the port, by sending a request with the HTTP method
/// [`listen::RELEASE`].
async fn accept_loop(
    listener: runtime::net::UnregisteredTcpListener,
    health: Arc<dyn HealthCheck>,
    shutdown: CancellationToken,
    port_release: Option<PortRelease>,
) -> io::Result<()> {
    let listener = listener.register()?;
    let port = listener.local_addr()?.port();
    let max_connections = runtime::descriptors::reserved_connections(MAX_CONNECTIONS);
    let mut connections = HttpConnectionSet::new(max_connections);

    // Only one request at a time may render the metrics.
    let metrics_pages = Arc::new(Mutex::new(MetricsPages::default()));

    // If the port cannot be released (`port_release` is `None`), use a token that is never
    // cancelled.
    let release_requested = port_release
        .as_ref()
        .map(|release| release.release_requested.clone())
        .unwrap_or_default();

    loop {
        let (stream, peer) = tokio::select! {
            biased;
            () = shutdown.cancelled() => return Ok(()),
            () = release_requested.cancelled() => break,
            accepted = connections.accept(&listener) => accepted,
        };

        // Only a program on this machine can need the port, so a remote peer may not ask for its
        // release.
        let is_local = stream
            .local_addr()
            .is_ok_and(|local| local.ip() == peer.ip());
        let permitted_release = if is_local { port_release.clone() } else { None };

        let health = Arc::clone(&health);
        let metrics_pages = Arc::clone(&metrics_pages);
        connections.spawn(stream, peer, move |request| {
            let permitted_release = permitted_release.clone();
            let health = Arc::clone(&health);
            let metrics_pages = Arc::clone(&metrics_pages);
            async move { Ok(route(&request, permitted_release, health, metrics_pages).await) }
        });
    }

    // The release was requested. Close the port before telling the requesting server that the port
    // is free.
    drop(listener);
    tracing::warn!(
        "{SERVED_PATHS} are no longer available: another server on this machine is configured to use port {port}. Set httpPort to another port"
    );
    if let Some(release) = port_release {
        release.port_closed.cancel();
    }

    // Let the open connections finish, including the one that requested the release.
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = async { while connections.tasks.join_next().await.is_some() {} } => {}
    }
    Ok(())
}

/// Releases the port if `request` asks for that and the client is permitted to do so. Passes any
/// other request to [`handle_request`].
async fn route(
    request: &Request<Incoming>,
    permitted_release: Option<PortRelease>,
    health: Arc<dyn HealthCheck>,
    metrics_pages: Arc<Mutex<MetricsPages>>,
) -> Response<Either<Full<Bytes>, MetricsBody>> {
    let asks_for_port = request.method().as_str() == listen::RELEASE;
    match permitted_release {
        Some(port_release) if asks_for_port => port_release
            .close_port_and_respond()
            .await
            .map(Either::Left),
        _ => handle_request(request, health, metrics_pages).await,
    }
}

/// Serves HTTP/1 until the future is dropped, which closes all connections.
///
/// The server limits the size of the request headers, and the time that a client may take to send
/// them. `respond` must itself limit the size of any body that it reads. If `max_connections` are
/// already open when a new connection arrives, the server picks the host with the most connections,
/// and closes that host's oldest connection.
pub async fn serve_requests<F, B>(
    listener: TcpListener,
    max_connections: usize,
    respond: impl Fn(Request<Incoming>, SocketAddr) -> F + Clone + Send + 'static,
) -> Infallible
where
    F: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
    B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    let mut connections = HttpConnectionSet::new(max_connections);
    loop {
        let (stream, peer) = connections.accept(&listener).await;
        let respond = respond.clone();
        connections.spawn(stream, peer, move |request| respond(request, peer));
    }
}

/// The open connections of one port.
struct HttpConnectionSet {
    max_connections: usize,
    tasks: JoinSet<()>,
    /// The peer's address and the task of each connection, oldest first.
    open_connections: Vec<(IpAddr, AbortHandle)>,
}

impl HttpConnectionSet {
    fn new(limit: usize) -> Self {
        Self {
            max_connections: limit,
            tasks: JoinSet::new(),
            open_connections: Vec::new(),
        }
    }

    async fn accept(&mut self, listener: &TcpListener) -> (TcpStream, SocketAddr) {
        // Yield, so that the most recently accepted connection gets to run before a newer
        // connection can replace it.
        tokio::task::yield_now().await;
        loop {
            tokio::select! {
                biased;
                Some(_) = self.tasks.join_next() => {}
                accepted = listener.accept() => match accepted {
                    Ok(accepted) => return accepted,
                    Err(error) => {
                        tracing::debug!(%error, "accept failed");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }
    }

    fn spawn<F, B>(
        &mut self,
        stream: TcpStream,
        peer: SocketAddr,
        respond: impl Fn(Request<Incoming>) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
        B: Body<Data: Send, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        self.make_room();

        let connection =
            connection_builder().serve_connection(TokioIo::new(stream), service_fn(respond));
        let task = runtime::task::spawn_in(&mut self.tasks, async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "HTTP connection ended");
            }
        });
        self.open_connections.push((peer.ip(), task));
    }

    /// If the limit is reached, closes the oldest connection of the host with the most connections.
    fn make_room(&mut self) {
        let open = &mut self.open_connections;
        open.retain(|(_, task)| !task.is_finished());
        if open.len() < self.max_connections {
            return;
        }

        let connections_of_host =
            |index: &usize| open.iter().filter(|(ip, _)| *ip == open[*index].0).count();
        // Among equal maxima, `max_by_key` returns the last one. Iterate from newest to oldest, so
        // that it returns the oldest connection.
        let oldest = (0..open.len()).rev().max_by_key(connections_of_host);
        if let Some(oldest) = oldest {
            open.remove(oldest).1.abort();
        }
    }
}

/// Collects the metrics on a blocking thread. Returns `None` if the collection panics.
///
/// The lock allows only one collection at a time. The blocking thread holds the guard, rather than
/// the request's task, so collections do not overlap even if the client disconnects.
async fn metrics(
    health: Arc<dyn HealthCheck>,
    metrics_pages: Arc<Mutex<MetricsPages>>,
) -> Option<MetricsBody> {
    let mut pages = metrics_pages.lock_owned().await;
    let collect = move || pages.body(|| health.metrics());
    runtime::task::spawn_blocking(collect).await.ok()
}

async fn handle_request(
    request: &Request<Incoming>,
    health: Arc<dyn HealthCheck>,
    metrics_pages: Arc<Mutex<MetricsPages>>,
) -> Response<Either<Full<Bytes>, MetricsBody>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return text(StatusCode::METHOD_NOT_ALLOWED, String::new()).map(Either::Left);
    }

    let verdict = match request.uri().path() {
        "/livez" => health.live(),
        "/readyz" => health.ready(),
        "/startupz" => health.started(),
        "/metrics" => {
            return match metrics(health, metrics_pages).await {
                Some(body) => response_with(StatusCode::OK, Either::Right(body), OPENMETRICS),
                None => text(StatusCode::INTERNAL_SERVER_ERROR, String::new()).map(Either::Left),
            };
        }
        _ => return not_found().map(Either::Left),
    };
    probe_response(verdict).map(Either::Left)
}

fn text(status: StatusCode, text: String) -> Response<Full<Bytes>> {
    response_with(status, Full::new(Bytes::from(text)), PLAIN)
}

fn response_with<B>(status: StatusCode, body: B, content_type: &'static str) -> Response<B> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn not_found() -> Response<Full<Bytes>> {
    text(StatusCode::NOT_FOUND, "not found\n".to_owned())
}

fn probe_response(verdict: Result<(), HealthProbeFailure>) -> Response<Full<Bytes>> {
    match verdict {
        Ok(()) => text(StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    struct StubHealthCheck;

    impl HealthCheck for StubHealthCheck {
        fn live(&self) -> Result<(), HealthProbeFailure> {
            Ok(())
        }
        fn ready(&self) -> Result<(), HealthProbeFailure> {
            Err(HealthProbeFailure::new("not registered yet"))
        }
        fn started(&self) -> Result<(), HealthProbeFailure> {
            Ok(())
        }
        fn metrics(&self) -> String {
            "# EOF\n".to_owned()
        }
    }

    /// Sends a GET request, and returns the status and the body of the response.
    fn get(address: SocketAddr, path: &str) -> (String, String) {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_mins(2)))
            .unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let status = response.split(' ').nth(1).unwrap().to_owned();
        let body = response.split("\r\n\r\n").nth(1).unwrap().to_owned();
        (status, body)
    }

    /// A health check whose `metrics` method blocks, as it would on a hanging disk.
    struct HangingHealthCheck {
        asked: std::sync::mpsc::Sender<()>,
        disk: runtime::sync::Mutex<()>,
    }

    impl HealthCheck for HangingHealthCheck {
        fn live(&self) -> Result<(), HealthProbeFailure> {
            Ok(())
        }
        fn ready(&self) -> Result<(), HealthProbeFailure> {
            Ok(())
        }
        fn started(&self) -> Result<(), HealthProbeFailure> {
            Ok(())
        }
        fn metrics(&self) -> String {
            self.asked.send(()).unwrap();
            drop(self.disk.lock());
            "# EOF\n".to_owned()
        }
    }

    #[test]
    fn probes_are_answered_while_any_number_of_connections_wait_for_metrics() {
        let (asked, heard) = std::sync::mpsc::channel();
        let health = Arc::new(HangingHealthCheck {
            asked,
            disk: runtime::sync::Mutex::new(()),
        });
        let server = serve("127.0.0.1:0".parse().unwrap(), health.clone()).unwrap();
        let address = server.address();
        let hangs = health.disk.lock();
        let scrapers = [(); 2 * MAX_CONNECTIONS].map(|()| {
            let mut stream = std::net::TcpStream::connect(address).unwrap();
            stream
                .write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n")
                .unwrap();
            stream
        });
        let metrics = std::thread::spawn(move || get(address, "/metrics"));

        heard.recv().unwrap();
        assert_eq!(get(address, "/livez").0, "200");
        drop((scrapers, hangs));
        assert_eq!(metrics.join().unwrap().0, "200");
    }

    #[test]
    fn probes_and_metrics_are_answered_and_the_thread_ends_with_its_handle() {
        let server = serve("127.0.0.1:0".parse().unwrap(), Arc::new(StubHealthCheck)).unwrap();
        let get = |path: &str| get(server.address(), path);
        assert_eq!(get("/livez"), ("200".to_owned(), "ok\n".to_owned()));
        assert_eq!(
            get("/readyz"),
            ("503".to_owned(), "not registered yet\n".to_owned())
        );
        assert_eq!(get("/startupz").0, "200");
        assert_eq!(get("/metrics"), ("200".to_owned(), "# EOF\n".to_owned()));
        assert_eq!(get("/").0, "404");
        let address = server.address();
        drop(server);
        assert!(std::net::TcpStream::connect(address).is_err());
    }

    #[test]
    fn a_default_port_is_released_to_a_server_configured_to_use_it() {
        let anywhere = "127.0.0.1:0".parse().unwrap();
        let by_default = serve_on_default_port(anywhere, Arc::new(StubHealthCheck)).unwrap();
        let port = by_default.address();
        assert!(
            serve_on_default_port(port, Arc::new(StubHealthCheck)).is_none(),
            "another default has no better claim"
        );
        let asked = serve(port, Arc::new(StubHealthCheck)).unwrap();
        assert_eq!(asked.address(), port);
        assert!(
            listen::bind(port).is_err(),
            "what somebody asked for stays his"
        );
        drop(by_default);
        assert!(std::net::TcpStream::connect(port).is_ok());
    }
}
