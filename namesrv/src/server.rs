//! A running name server. One process may contain several, on different addresses or ports.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::namesrv::NamesrvConfig;
use memory::MemoryBudget;
use remoting::http::{self, HealthCheck, HealthProbeFailure};
use remoting::listen;
use remoting::proxy_protocol::InvalidTrustedProxyAddress;
use remoting::server::{ServerConfig, serve};
use remoting::tls::{self, TlsContext};
use runtime::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::controller::{
    ControllerRequestProcessor, ControllerServer, ControllerSettings, ControllerStartError,
    InvalidControllerConfigKey,
};
use crate::external::{BrokerAddressByClientIpFn, NamesrvListenerAudience};
use crate::kv_config::{self, KvConfigManager};
use crate::processor::{MAX_PENDING_WRITE_BYTES, NamesrvRequestProcessor};
use crate::state::NamesrvState;

/// Why the name server did not start, as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum NamesrvStartError {
    #[error("bindAddress: expected an IP address, found `{0}`")]
    BindAddress(String),
    #[error("proxyProtocolTrustedAddresses: {0}")]
    TrustedProxies(#[from] InvalidTrustedProxyAddress),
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
    ControllerKey(#[from] InvalidControllerConfigKey),
    #[error(transparent)]
    Controller(#[from] ControllerStartError),
}

pub struct NameServer {
    address: SocketAddr,
    health: Arc<NamesrvHealthCheck>,
    http: Option<http::HealthAndMetricsHttpServer>,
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
        let missing = state.routes.read().missing_broker_groups().into_iter();
        page.gauges(
            "rocketmq_namesrv_group_missing",
            "1 for a broker group that took messages, and of which no broker is registered any more",
            missing.map(|name| (vec![("broker_name", name)], 1_i64)).collect(),
        );
        if let Some(controller) = &self.controller {
            controller.add_metrics(&mut page);
        }
        page.text()
    }
}

impl NameServer {
    /// Starts a name server; it listens when this returns. Port 0 takes a free port, see
    /// [`NameServer::address`].
    pub async fn start(config: NamesrvConfig) -> Result<Self, NamesrvStartError> {
        Self::start_as(config, true, None)
    }

    /// Starts the name server of a single broker behind a port mapping. `port` also
    /// serves all requests, and its responses have the address that `published` returns.
    pub async fn start_published(
        config: NamesrvConfig,
        port: u16,
        published: BrokerAddressByClientIpFn,
    ) -> Result<Self, NamesrvStartError> {
        Self::start_as(config, true, Some((port, published)))
    }

    /// Starts only the controller, like upstream's `mqcontroller`. [`NameServer::address`] is that
    /// of its port.
    pub async fn start_controller(mut config: NamesrvConfig) -> Result<Self, NamesrvStartError> {
        config.enable_controller_in_namesrv = true;
        config.external_listeners.0.clear();
        Self::start_as(config, false, None)
    }

    fn start_as(
        config: NamesrvConfig,
        serves_routes: bool,
        published: Option<(u16, BrokerAddressByClientIpFn)>,
    ) -> Result<Self, NamesrvStartError> {
        runtime::descriptors::raise_limit();

        let ip: IpAddr = config
            .bind_address
            .parse()
            .map_err(|_| NamesrvStartError::BindAddress(config.bind_address.clone()))?;
        let controller_settings = ControllerSettings::read(&config)?;
        let file = (!config.tls_config_file.is_empty()).then(|| Path::new(&config.tls_config_file));
        let (settings, warnings) = tls::TlsSettings::read(file, &config.tls_options)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let tls = TlsContext::for_server(settings)?;
        let http_port = config.http_port;
        let http_port_by_default = config.http_port_by_default;
        let defaults = ServerConfig::default();
        let server = ServerConfig {
            memory: memory::cgroup::memory_limit().map_or(defaults.memory, MemoryBudget::within),
            requires_authentication: tls.checks_peers(),
            max_connections: usize::try_from(config.max_connections).unwrap_or(usize::MAX),
            // Producers and consumers ask only for routes.
            is_server_request: Some(|code| code != protocol::request_code::GET_ROUTEINFO_BY_TOPIC),
            idle_timeout: Duration::from_secs(config.server_channel_max_idle_time_seconds.max(1)),
            tls: Some(Arc::clone(&tls)),
            proxy_protocol: Some(config.proxy_protocol_trusted_addresses.parse()?),
            ..defaults
        };
        let kv = KvConfigManager::load(&config.kv_config_path)?;
        let address = SocketAddr::new(ip, config.listen_port);
        let main = serves_routes.then(|| bind(address, "listenPort"));
        let (listener, bound) = main.transpose()?.unzip();
        let mut listeners =
            Vec::from_iter(listener.map(|own| (own, NamesrvListenerAudience::Internal, None)));
        if let Some((port, published)) = published.filter(|(port, _)| *port != 0) {
            let (own, _) = bind(SocketAddr::new(ip, port), "listenPort")?;
            listeners.push((own, NamesrvListenerAudience::Published(published), None));
        }
        for external in config
            .external_listeners
            .0
            .iter()
            .filter(|own| own.port != 0)
        {
            let (own, _) = bind(SocketAddr::new(ip, external.port), "externalListeners")?;
            let audience = NamesrvListenerAudience::External(external.name.clone());
            listeners.push((own, audience, external.requires_tls));
        }
        let shutdown = CancellationToken::new();
        let stop_on_error = shutdown.clone().drop_guard();
        let controller = match controller_settings {
            None => None,
            Some(mut settings) => {
                let address = SocketAddr::new(ip, settings.port);
                let (listener, address) = bind(address, "controllerDLegerPeers")?;
                settings.set_port(address.port());
                let started = ControllerServer::start(settings, listener, &server, &tls, &shutdown);
                Some((address, started?))
            }
        };

        let (state, waiting) = NamesrvState::new(config, kv, Arc::clone(&tls));
        let health = Arc::new(NamesrvHealthCheck {
            state: state.clone(),
            controller: controller
                .as_ref()
                .map(|(_, server)| Arc::clone(&server.processor)),
        });
        let http = match http_port {
            0 => None,
            port if http_port_by_default => {
                http::serve_on_default_port(SocketAddr::new(ip, port), health.clone())
            }
            port => {
                let address = SocketAddr::new(ip, port);
                let started = http::serve(address, health.clone());
                Some(started.map_err(|source| NamesrvStartError::Listen {
                    address,
                    purpose: "httpPort",
                    source,
                })?)
            }
        };
        let in_hand = Arc::new(Semaphore::new(MAX_PENDING_WRITE_BYTES));
        let accept = |(listener, audience, requires_tls)| {
            let processor = Arc::new(NamesrvRequestProcessor {
                pending_file_write_byte_permits: in_hand.clone(),
                state: state.clone(),
                listener_exposure: audience,
                controller: health.controller.clone(),
            });
            let server = ServerConfig {
                requires_tls,
                ..server.clone()
            };
            let token = shutdown.clone();
            runtime::task::spawn(async move {
                if let Err(e) = serve(listener, server, processor, token).await {
                    tracing::error!("the listener failed: {e}");
                }
            })
        };
        let address = bound
            .or(controller.as_ref().map(|c| c.0))
            .unwrap_or(address);
        let mut tasks = Vec::from_iter(listeners.into_iter().map(accept));
        tasks.push(runtime::task::spawn(
            state.clone().run_unregistrations(waiting, shutdown.clone()),
        ));
        tasks.push(runtime::task::spawn(state.run_scan(shutdown.clone())));
        tasks.push(runtime::task::spawn(tls.watch(shutdown.clone())));
        Ok(Self {
            shutdown: stop_on_error.disarm(),
            controller,
            address,
            health,
            http,
            tasks,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address of the controller's port; `None` without `enableControllerInNamesrv`. With a
    /// single entry in `controllerDLegerPeers`, port 0 takes a free port.
    pub fn controller_address(&self) -> Option<SocketAddr> {
        self.controller.as_ref().map(|(address, _)| *address)
    }

    /// Address of `/livez`, `/readyz` and `/metrics`; `None` if they are off.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http
            .as_ref()
            .map(http::HealthAndMetricsHttpServer::address)
    }

    /// The result of `/livez`. Unlike `/readyz` it does not wait for brokers, which may be started
    /// only when it succeeds.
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

fn bind(
    address: SocketAddr,
    purpose: &'static str,
) -> Result<(TcpListener, SocketAddr), NamesrvStartError> {
    let failed = |source| NamesrvStartError::Listen {
        address,
        purpose,
        source,
    };
    let (listener, address) = listen::bind(address).map_err(failed)?;
    Ok((listener.register().map_err(failed)?, address))
}
