//! A running name server. One process may run several name servers, on different addresses or
//! ports.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::namesrv::NamesrvConfig;
use memory::MemoryBudget;
use remoting::http::{self, HealthCheck, HealthProbeFailure};
use remoting::listen;
use remoting::proxy_protocol::InvalidProxyAddress;
use remoting::server::{ServerConfig, serve};
use remoting::tls::{self, TlsContext};
use runtime::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::controller::{
    ControllerConfigError, ControllerRequestProcessor, ControllerServer, ControllerSettings,
    ControllerStartError,
};
use crate::external::{ListenerAudience, PublishedAddressFn};
use crate::kv_config::{self, KvConfigManager};
use crate::processor::{MAX_PENDING_WRITE_BYTES, NamesrvRequestProcessor};
use crate::state::NamesrvState;

/// Why the name server did not start, as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum NamesrvStartError {
    #[error("bindAddress: expected an IP address, found `{0}`")]
    BindAddress(String),
    #[error("proxyProtocolTrustedAddresses: {0}")]
    TrustedProxies(#[from] InvalidProxyAddress),
    #[error("cannot listen on {address} ({purpose}): {source}")]
    Listen {
        address: SocketAddr,
        purpose: &'static str,
        source: std::io::Error,
    },
    #[error(transparent)]
    Tls(#[from] tls::TlsSetupError),
    #[error(transparent)]
    KvConfig(#[from] kv_config::KvConfigError),
    #[error(transparent)]
    ControllerKey(#[from] ControllerConfigError),
    #[error(transparent)]
    Controller(#[from] ControllerStartError),
}

pub struct NameServer {
    address: SocketAddr,
    health: Arc<NamesrvHealthCheck>,
    http: Option<http::HealthServer>,
    controller: Option<(SocketAddr, ControllerServer)>,
    shutdown: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

struct NamesrvHealthCheck {
    state: Arc<NamesrvState>,
    controller: Option<Arc<ControllerRequestProcessor>>,
}

impl HealthCheck for NamesrvHealthCheck {
    fn live(&self) -> Result<(), HealthProbeFailure> {
        match &self.controller {
            Some(controller) if !controller.is_running() => {
                Err(HealthProbeFailure::new("the controller's thread has ended"))
            }
            _ => Ok(()),
        }
    }

    fn ready(&self) -> Result<(), HealthProbeFailure> {
        self.state.ready()
    }

    fn started(&self) -> Result<(), HealthProbeFailure> {
        Ok(())
    }

    fn metrics(&self) -> String {
        let state = &self.state;
        let sizes = state.routes.read().sizes();
        let mut page = state
            .metrics
            .page(sizes, &state.config.load().config_hash, &state.tls);

        let missing_groups = state.routes.read().missing_broker_groups().into_iter();
        page.gauges(
            "rocketmq_namesrv_group_missing",
            "1 for a broker group that had writable topics but no longer has a registered broker",
            missing_groups
                .map(|name| (vec![("broker_name", name)], 1_i64))
                .collect(),
        );

        if let Some(controller) = &self.controller {
            controller.add_metrics(&mut page);
        }
        page.text()
    }
}

impl NameServer {
    /// Starts a name server, and returns once it is listening. If the configured port is 0, a free
    /// port is chosen; see [`NameServer::address`].
    pub async fn start(config: NamesrvConfig) -> Result<Self, NamesrvStartError> {
        Self::start_as(config, true, None)
    }

    /// Starts a name server for a single broker that clients reach through a port mapping.
    ///
    /// `port` is an additional port that serves all requests. In responses on that port, the
    /// broker's address is replaced by the address that `published` returns for the client.
    pub async fn start_published(
        config: NamesrvConfig,
        port: u16,
        published: PublishedAddressFn,
    ) -> Result<Self, NamesrvStartError> {
        Self::start_as(config, true, Some((port, published)))
    }

    /// Starts only the controller, like upstream's `mqcontroller`. [`NameServer::address`] is then
    /// the address of the controller's port.
    pub async fn start_controller(mut config: NamesrvConfig) -> Result<Self, NamesrvStartError> {
        config.enable_controller_in_namesrv = true;
        config.external_listeners.0.clear();
        Self::start_as(config, false, None)
    }

    /// Binds all ports and starts all tasks. If `serves_routes` is false, only the controller runs.
    ///
    /// `published` is given for a broker behind a port mapping (see [`Self::start_published`]). It
    /// holds an additional port, and a function that returns the broker address to report on that
    /// port.
    fn start_as(
        config: NamesrvConfig,
        serves_routes: bool,
        published: Option<(u16, PublishedAddressFn)>,
    ) -> Result<Self, NamesrvStartError> {
        runtime::descriptors::raise_limit();

        // Validate the configuration, and load the TLS and key-value files, before any port is
        // opened.
        let ip: IpAddr = config
            .bind_address
            .parse()
            .map_err(|_| NamesrvStartError::BindAddress(config.bind_address.clone()))?;
        let controller_settings = ControllerSettings::read(&config)?;
        let tls = load_tls(&config)?;
        let server_config = build_server_config(&config, &tls)?;
        let kv_config = KvConfigManager::load(&config.kv_config_path)?;

        // Bind the ports that serve routes.
        let configured_address = SocketAddr::new(ip, config.listen_port);
        let mut listeners = Vec::new();
        let mut main_address = None;
        if serves_routes {
            let (socket, address) = bind(configured_address, "listenPort")?;
            main_address = Some(address);
            listeners.push(RouteListener {
                socket,
                audience: ListenerAudience::Internal,
                requires_tls: None,
            });
        }
        listeners.extend(bind_additional_listeners(&config, ip, published)?);

        // Start the controller, if it is enabled. If a later step fails, `stop_on_error` is
        // dropped, which cancels `shutdown` and so stops the controller's tasks.
        let shutdown = CancellationToken::new();
        let stop_on_error = shutdown.clone().drop_guard();
        let controller = controller_settings
            .map(|settings| start_controller_server(settings, ip, &server_config, &tls, &shutdown))
            .transpose()?;

        // Create the shared state, and serve probes and metrics.
        let http_address = SocketAddr::new(ip, config.http_port);
        let is_default_http_port = config.http_port_by_default;
        let (state, unregistrations) = NamesrvState::new(config, kv_config, Arc::clone(&tls));
        let health = Arc::new(NamesrvHealthCheck {
            state: state.clone(),
            controller: controller
                .as_ref()
                .map(|(_, server)| Arc::clone(&server.processor)),
        });
        let http = start_http(http_address, is_default_http_port, health.clone())?;

        // Nothing can fail from here on. Serve the ports, and start the background tasks.
        let mut tasks = spawn_listeners(
            listeners,
            &server_config,
            &state,
            health.controller.as_ref(),
            &shutdown,
        );
        tasks.push(runtime::task::spawn(
            state
                .clone()
                .run_unregistrations(unregistrations, shutdown.clone()),
        ));
        tasks.push(runtime::task::spawn(state.run_scan(shutdown.clone())));
        tasks.push(runtime::task::spawn(tls.watch(shutdown.clone())));

        // A standalone controller has no main port, so it reports the controller's address.
        let controller_address = controller.as_ref().map(|(address, _)| *address);
        Ok(Self {
            shutdown: stop_on_error.disarm(),
            controller,
            address: main_address
                .or(controller_address)
                .unwrap_or(configured_address),
            health,
            http,
            tasks,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address of the controller's port, or `None` if `enableControllerInNamesrv` is off. If
    /// `controllerDLegerPeers` has a single entry and its port is 0, a free port is chosen.
    pub fn controller_address(&self) -> Option<SocketAddr> {
        self.controller.as_ref().map(|(address, _)| *address)
    }

    /// Address of `/livez`, `/readyz` and `/metrics`; `None` if they are off.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(http::HealthServer::address)
    }

    /// Returns a function that gives the result of `/livez`, for the container's health check.
    /// Unlike `/readyz`, the function does not require a registered broker. The reason is that some
    /// deployments wait for this check to succeed before they start their brokers.
    pub(crate) fn liveness_probe(&self) -> impl Fn() -> Result<(), HealthProbeFailure> + use<> {
        let health = Arc::clone(&self.health);
        move || health.live()
    }

    /// The response of `/metrics`.
    pub fn metrics(&self) -> String {
        self.health.metrics()
    }

    /// Closes every connection and waits for every task.
    pub async fn shutdown(self) {
        self.shutdown.cancel();
        for task in self.tasks {
            if let Err(e) = task.await {
                tracing::error!("a task of the name server failed: {e}");
            }
        }
        if let Some((_, controller)) = self.controller {
            controller.join().await;
        }
        drop(self.http);
    }
}

/// A bound port that serves routes.
struct RouteListener {
    socket: TcpListener,
    audience: ListenerAudience,
    /// If set, decides whether this port rejects plaintext connections, regardless of
    /// `tls.server.mode`.
    requires_tls: Option<bool>,
}

/// Reads the TLS settings, logs their warnings, and loads the certificates.
fn load_tls(config: &NamesrvConfig) -> Result<Arc<TlsContext>, tls::TlsSetupError> {
    let file = (!config.tls_config_file.is_empty()).then(|| Path::new(&config.tls_config_file));
    let (settings, warnings) = tls::TlsSettings::read(file, &config.tls_options)?;
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    TlsContext::for_server(settings)
}

/// Builds the base connection settings for all ports of the name server.
fn build_server_config(
    config: &NamesrvConfig,
    tls: &Arc<TlsContext>,
) -> Result<ServerConfig, NamesrvStartError> {
    let defaults = ServerConfig::default();
    let memory_limit = memory::cgroup::memory_limit();
    let mut memory = memory_limit.map_or(defaults.memory, MemoryBudget::within);

    // With `checks_peers`, only peers with a certificate count as identified, and the number of
    // other peers is limited. Producers and consumers need no certificate, so raise that limit to
    // as many clients as fit into the memory limit.
    if tls.checks_peers() {
        // If the administrator has changed `max_connections`, respect that choice, and derive no
        // further limit from the memory.
        let has_default_max_connections =
            config.max_connections == NamesrvConfig::default().max_connections;
        let memory_limit_for_clients = if has_default_max_connections {
            memory_limit
        } else {
            None
        };
        memory
            .client_ports
            .allow_anonymous_clients(memory_limit_for_clients);
    }

    Ok(ServerConfig {
        memory,
        requires_authentication: tls.checks_peers(),
        max_connections: usize::try_from(config.max_connections).unwrap_or(usize::MAX),
        // Producers and consumers ask only for routes, so assume that any other request comes from
        // a server or a tool.
        is_server_request: Some(|code| code != protocol::request_code::GET_ROUTEINFO_BY_TOPIC),
        idle_timeout: Duration::from_secs(config.server_channel_max_idle_time_seconds.max(1)),
        tls: Some(Arc::clone(tls)),
        proxy_protocol: Some(config.proxy_protocol_trusted_addresses.parse()?),
        ..defaults
    })
}

/// Binds the ports that serve routes in addition to the main port. A port that is 0 is skipped.
/// There are two kinds:
///
/// - The port for clients behind a port mapping. `published` holds this port, and a function that
///   returns the broker address to report to such a client.
/// - The ports of the setting `externalListeners`.
fn bind_additional_listeners(
    config: &NamesrvConfig,
    ip: IpAddr,
    published: Option<(u16, PublishedAddressFn)>,
) -> Result<Vec<RouteListener>, NamesrvStartError> {
    let mut listeners = Vec::new();

    if let Some((port, broker_address_for_client)) = published
        && port != 0
    {
        let (socket, _) = bind(SocketAddr::new(ip, port), "listenPort")?;
        listeners.push(RouteListener {
            socket,
            audience: ListenerAudience::Published(broker_address_for_client),
            requires_tls: None,
        });
    }

    for external in &config.external_listeners.0 {
        if external.port == 0 {
            continue;
        }
        let (socket, _) = bind(SocketAddr::new(ip, external.port), "externalListeners")?;
        listeners.push(RouteListener {
            socket,
            audience: ListenerAudience::External(external.name.clone()),
            requires_tls: external.requires_tls,
        });
    }
    Ok(listeners)
}

/// Binds the controller's port and starts the controller. Returns the controller and the bound
/// address.
fn start_controller_server(
    mut settings: ControllerSettings,
    ip: IpAddr,
    server_config: &ServerConfig,
    tls: &Arc<TlsContext>,
    shutdown: &CancellationToken,
) -> Result<(SocketAddr, ControllerServer), NamesrvStartError> {
    let (listener, address) = bind(SocketAddr::new(ip, settings.port), "controllerDLegerPeers")?;
    settings.set_port(address.port());
    let controller = ControllerServer::start(settings, listener, server_config, tls, shutdown)?;
    Ok((address, controller))
}

/// Starts the HTTP server for probes and metrics. Returns `None` if the port is set to 0. Also
/// returns `None` if no port is configured and the default port cannot be used.
fn start_http(
    address: SocketAddr,
    is_default_port: bool,
    health: Arc<dyn HealthCheck>,
) -> Result<Option<http::HealthServer>, NamesrvStartError> {
    if address.port() == 0 {
        return Ok(None);
    }
    if is_default_port {
        return Ok(http::serve_on_default_port(address, health));
    }

    let server = http::serve(address, health).map_err(|source| NamesrvStartError::Listen {
        address,
        purpose: "httpPort",
        source,
    })?;
    Ok(Some(server))
}

/// Spawns one task per listener. Each task serves requests until `shutdown` is cancelled.
fn spawn_listeners(
    listeners: Vec<RouteListener>,
    server_config: &ServerConfig,
    state: &Arc<NamesrvState>,
    controller: Option<&Arc<ControllerRequestProcessor>>,
    shutdown: &CancellationToken,
) -> Vec<JoinHandle<()>> {
    // All listeners share one limit on the bytes that wait to be written to files.
    let write_permits = Arc::new(Semaphore::new(MAX_PENDING_WRITE_BYTES));

    let mut tasks = Vec::new();
    for RouteListener {
        socket,
        audience,
        requires_tls,
    } in listeners
    {
        let processor = Arc::new(NamesrvRequestProcessor {
            pending_write_permits: Arc::clone(&write_permits),
            memory: server_config.memory.clone(),
            state: Arc::clone(state),
            listener_audience: audience,
            controller: controller.cloned(),
        });
        let config = ServerConfig {
            requires_tls,
            ..server_config.clone()
        };

        let shutdown = shutdown.clone();
        tasks.push(runtime::task::spawn(async move {
            if let Err(e) = serve(socket, config, processor, shutdown).await {
                tracing::error!("the listener failed: {e}");
            }
        }));
    }
    tasks
}

/// Binds a port. `purpose` is the port's configuration key, which is used in error messages.
fn bind(
    address: SocketAddr,
    purpose: &'static str,
) -> Result<(TcpListener, SocketAddr), NamesrvStartError> {
    let listen_error = |source| NamesrvStartError::Listen {
        address,
        purpose,
        source,
    };
    let (listener, address) = listen::bind(address).map_err(listen_error)?;
    Ok((listener.register().map_err(listen_error)?, address))
}
