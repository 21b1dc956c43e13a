//! A running name server. One process may contain several, on different addresses or ports.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use config::namesrv::NamesrvConfig;
use memory::MemoryBudget;
use remoting::http::{self, HealthCheck};
use remoting::listen;
use remoting::server::{ServerConfig, serve};
use remoting::tls::{self, TlsContext};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::kv_config::{self, KvConfigManager};
use crate::processor::{MAX_PENDING_WRITE_BYTES, NamesrvRequestProcessor};
use crate::state::NamesrvState;

/// Why the name server did not start, as one line for the user.
#[derive(Debug, thiserror::Error)]
pub enum NamesrvStartError {
    #[error("bindAddress: expected an IP address, found `{0}`")]
    BindAddress(String),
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
}

pub struct NameServer {
    address: SocketAddr,
    status: Arc<NamesrvHealthCheck>,
    http: Option<http::HealthProbeServer>,
    shutdown: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

struct NamesrvHealthCheck(Arc<NamesrvState>);

impl HealthCheck for NamesrvHealthCheck {
    fn live(&self) -> Result<(), String> {
        Ok(())
    }
    fn ready(&self) -> Result<(), String> {
        self.0.ready()
    }
    fn started(&self) -> Result<(), String> {
        Ok(())
    }
    fn metrics(&self) -> String {
        let sizes = self.0.routes.read().sizes();
        self.0
            .metrics
            .text(sizes, &self.0.config.load().config_hash, &self.0.tls)
    }
}

impl NameServer {
    /// Starts a name server; it listens when this returns. Port 0 takes a free port, see
    /// [`NameServer::address`].
    pub async fn start(config: NamesrvConfig) -> Result<Self, NamesrvStartError> {
        let ip: IpAddr = config
            .bind_address
            .parse()
            .map_err(|_| NamesrvStartError::BindAddress(config.bind_address.clone()))?;
        let address = SocketAddr::new(ip, config.listen_port);
        let file = (!config.tls_config_file.is_empty()).then(|| Path::new(&config.tls_config_file));
        let (settings, warnings) = tls::TlsSettings::read(file, &config.tls_options)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let tls = TlsContext::for_server(settings)?;
        let (http_port, http_port_by_default) = (config.http_port, config.http_port_by_default);
        let defaults = ServerConfig::default();
        let server = ServerConfig {
            memory: memory::cgroup::memory_limit().map_or(defaults.memory, MemoryBudget::within),
            authenticates: tls.checks_peers(),
            max_connections: usize::try_from(config.max_connections).unwrap_or(usize::MAX),
            idle: Duration::from_secs(config.server_channel_max_idle_time_seconds.max(1)),
            tls: Some(Arc::clone(&tls)),
            ..defaults
        };
        let kv = KvConfigManager::load(&config.kv_config_path)?;
        let listen_error = |source| NamesrvStartError::Listen {
            address,
            purpose: "listenPort",
            source,
        };
        let (listener, address) = listen::bind(address).map_err(listen_error)?;
        let listener = TcpListener::from_std(listener).map_err(listen_error)?;
        let external = match config.external_listen_port {
            0 => None,
            port => {
                let address = SocketAddr::new(ip, port);
                let listen_error = |source| NamesrvStartError::Listen {
                    address,
                    purpose: "externalListenPort",
                    source,
                };
                let (listener, _) = listen::bind(address).map_err(listen_error)?;
                Some(TcpListener::from_std(listener).map_err(listen_error)?)
            }
        };

        let (state, waiting) = NamesrvState::new(config, kv, Arc::clone(&tls));
        let status = Arc::new(NamesrvHealthCheck(state.clone()));
        let http = match http_port {
            0 => None,
            port if http_port_by_default => {
                http::serve_on_default_port(SocketAddr::new(ip, port), status.clone())
            }
            port => {
                let address = SocketAddr::new(ip, port);
                let started = http::serve(address, status.clone());
                Some(started.map_err(|source| NamesrvStartError::Listen {
                    address,
                    purpose: "httpPort",
                    source,
                })?)
            }
        };
        let shutdown = CancellationToken::new();
        let in_hand = Arc::new(Semaphore::new(MAX_PENDING_WRITE_BYTES));
        let accept = |listener: TcpListener, is_external: bool| {
            let processor = Arc::new(NamesrvRequestProcessor {
                pending_writes: in_hand.clone(),
                state: state.clone(),
                is_external,
            });
            let (server, token) = (server.clone(), shutdown.clone());
            tokio::spawn(async move {
                if let Err(e) = serve(listener, server, processor, token).await {
                    tracing::error!("the listener failed: {e}");
                }
            })
        };
        let mut tasks = vec![accept(listener, false)];
        tasks.extend(external.map(|listener| accept(listener, true)));
        tasks.push(tokio::spawn(
            state.clone().run_unregistrations(waiting, shutdown.clone()),
        ));
        tasks.push(tokio::spawn(state.run_scan(shutdown.clone())));
        tasks.push(tokio::spawn(tls.watch(shutdown.clone())));
        Ok(Self {
            address,
            status,
            http,
            shutdown,
            tasks,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Address of `/livez`, `/readyz` and `/metrics`; `None` if they are off.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(http::HealthProbeServer::address)
    }

    /// The response of `/metrics`.
    pub fn metrics(&self) -> String {
        self.status.metrics()
    }

    /// Closes every connection and waits for every task.
    pub async fn shutdown(self) {
        self.shutdown.cancel();
        for task in self.tasks {
            if let Err(e) = task.await {
                tracing::error!("a task of the name server failed: {e}");
            }
        }
        drop(self.http);
    }
}
