//! The operator's process: logging, probes, signals, leader election, controllers.

use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use kube::core::NamespaceResourceScope;
use kube::{Api, Client, Config, Resource};
use operator_core::api::{
    RocketBackup, RocketCluster, RocketConsumerGroup, RocketTopic, RocketUser,
};
use operator_executor::metadata::RemotingMetadataAdmin;
use operator_executor::{RemotingClusterAdmin, backup_agent};
use remoting::http::HealthProbeFailure;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, fmt};

use crate::config::{LogFormat, OperatorRunArgs};
use crate::controller::context::ReconcileContext;
use crate::controller::{self, backups, topics};
use crate::lease::{self, LeaderElector};
use crate::metrics::OperatorMetrics;
use crate::traces::TracerGuard;

/// How often free memory is returned to the operating system. Returning it takes a few
/// milliseconds.
const MEMORY_TRIM_INTERVAL: Duration = Duration::from_secs(30);

/// The read timeout of requests to the API server. If the API server's node is lost, a request
/// without a timeout would block its reconcile forever. The timeout must be longer than the
/// duration of a watch. The API server ends each watch after 290 s.
const API_READ_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the operator until it receives SIGTERM or SIGINT.
pub fn run(args: OperatorRunArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .context("cannot start threads")?;
    let _runtime_guard = runtime.enter();
    let _tracer = init_tracing(args.log_format);
    runtime.block_on(serve(args))
}

/// Installs the global subscriber for logs and traces. Traces are exported as long as the returned
/// guard lives.
fn init_tracing(log_format: LogFormat) -> Option<TracerGuard> {
    let (tracer, tracer_error) = match TracerGuard::init() {
        Ok(tracer) => (tracer, None),
        Err(error) => (None, Some(error)),
    };

    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let log_layer = match log_format {
        LogFormat::Json => fmt::layer().json().with_filter(filter).boxed(),
        LogFormat::Text => fmt::layer()
            .with_ansi(std::io::stdout().is_terminal())
            .with_filter(filter)
            .boxed(),
    };
    tracing_subscriber::registry()
        .with(log_layer)
        .with(tracer.as_ref().map(TracerGuard::layer))
        .init();

    // Keep running even if traces cannot be exported, because managing the clusters is more
    // important than tracing.
    if let Some(error) = tracer_error {
        tracing::error!("no traces: {error:#}");
    }
    tracer
}

/// Spawns a task that cancels `shutdown` on SIGTERM or SIGINT. The task ends once `shutdown` is
/// cancelled.
fn spawn_signal_handler(shutdown: CancellationToken) -> std::io::Result<JoinHandle<()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            () = shutdown.cancelled() => {}
        }
        tracing::info!("stopping");
        shutdown.cancel();
    }))
}

/// Serves the probes and metrics, and runs the controllers whenever this replica is the leader.
async fn serve(args: OperatorRunArgs) -> anyhow::Result<()> {
    let shutdown = CancellationToken::new();
    let signal_handler = spawn_signal_handler(shutdown.clone())?;

    // Serve the probes before connecting to Kubernetes. The probes report the operator as started
    // only after `check_crds` has verified that it can list its resources.
    let metrics = Arc::new(OperatorMetrics::default());
    let health = Arc::new(OperatorHealth {
        metrics: metrics.clone(),
        started: AtomicBool::new(false),
    });
    let _http = remoting::http::serve(args.http_address, health.clone())
        .with_context(|| format!("cannot listen on {}", args.http_address))?;

    tokio::spawn(trim_memory());
    let client = kubernetes_client().await?;
    check_crds(&client, &args).await?;
    health.started.store(true, Ordering::Relaxed);

    let context = ReconcileContext::new(
        client.clone(),
        args.defaults(),
        Arc::new(RemotingClusterAdmin::default()),
        metrics.clone(),
        Some(args.pod_name.clone()),
        args.namespaces(),
    );
    let context = Arc::new(context.with_concurrency(args.concurrency));
    let namespaces = args.namespaces();
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        namespaces = (!namespaces.is_empty()).then(|| namespaces.join(",")),
        images = args.image_repository,
        tag = args.image_tag,
        "serving RocketClusters"
    );

    // Prepare the three controllers: for clusters, for topics, and for backups. `run_controllers`
    // runs them for one term of leadership, which ends when `term` is cancelled.
    let topics_context = Arc::new(topics::MetadataReconcileContext {
        context: context.clone(),
        brokers: Arc::new(RemotingMetadataAdmin::default()),
    });
    let backups_context = Arc::new(backups::BackupReconcileContext {
        context: context.clone(),
        agents: Arc::new(backup_agent::HttpBackupAgentClient),
    });
    let run_controllers = async |term: CancellationToken| {
        metrics.set_leader(true);
        let concurrency = args.concurrency;
        futures::future::join3(
            controller::run(context.clone(), &namespaces, term.clone()),
            topics::run(
                topics_context.clone(),
                &namespaces,
                concurrency,
                term.clone(),
            ),
            backups::run(backups_context.clone(), &namespaces, concurrency, term),
        )
        .await;
        metrics.set_leader(false);
    };

    // After losing the Lease, this replica competes for it again, because the API server may only
    // have been slow.
    loop {
        let elector = LeaderElector::new(
            client.clone(),
            &args.pod_namespace,
            &args.lease_name,
            &args.pod_name,
        );
        let is_lease_lost = elector.lead(shutdown.clone(), &run_controllers).await;
        if !is_lease_lost {
            break; // The operator is shutting down.
        }
        metrics.set_leader(false);
    }

    shutdown.cancel();
    signal_handler.await.context("signal handler")
}

async fn kubernetes_client() -> anyhow::Result<Client> {
    let client = async { anyhow::Ok(client_with_read_timeout(Config::infer().await?)?) };
    client.await.context("cannot connect to the Kubernetes API")
}

fn client_with_read_timeout(mut config: Config) -> kube::Result<Client> {
    config.read_timeout = Some(API_READ_TIMEOUT);
    config.reset_reader_on_write = true;
    Client::try_from(config)
}

/// Periodically returns free memory to the operating system. Changing hundreds of clusters at once
/// needs much memory. Afterwards most of that memory is free, but glibc does not release it by
/// itself.
async fn trim_memory() {
    let mut tick = tokio::time::interval(MEMORY_TRIM_INTERVAL);
    loop {
        tick.tick().await;
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        // SAFETY: `malloc_trim` locks the allocator like any allocation, and touches only unused
        // memory.
        unsafe {
            libc::malloc_trim(0);
        }
    }
}

/// Checks an installation of the operator: the API server must serve the CRDs, and one operator
/// replica must be the leader.
pub fn check_installation(args: OperatorRunArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("cannot start threads")?;
    runtime.block_on(async {
        let client = kubernetes_client().await?;
        check_crds(&client, &args).await?;
        let leader = lease::leader(client, &args.pod_namespace, &args.lease_name).await?;
        println!("RocketClusters can be read, and {leader} leads");
        Ok(())
    })
}

/// Checks that every CRD is installed and that the operator may list its objects. Without this
/// check at startup, a missing CRD or permission would show only as watches that fail repeatedly.
async fn check_crds(client: &Client, args: &OperatorRunArgs) -> anyhow::Result<()> {
    check_crd_served::<RocketCluster>(client, args).await?;
    check_crd_served::<RocketTopic>(client, args).await?;
    check_crd_served::<RocketConsumerGroup>(client, args).await?;
    check_crd_served::<RocketBackup>(client, args).await?;
    check_crd_served::<RocketUser>(client, args).await
}

async fn check_crd_served<K>(client: &Client, args: &OperatorRunArgs) -> anyhow::Result<()>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + std::fmt::Debug,
{
    let one_item = kube::api::ListParams::default().limit(1);
    let api: Api<kube::core::PartialObjectMeta<K>> = match args.namespaces().first() {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };
    api.list(&one_item).await.map(drop).with_context(|| {
        format!("cannot list {}s: is the definition installed (value crds.install of the chart, or kubectl apply --server-side -f crds/), and may this account read it?", K::kind(&()))
    })
}

struct OperatorHealth {
    metrics: Arc<OperatorMetrics>,
    started: AtomicBool,
}

impl remoting::http::HealthCheck for OperatorHealth {
    fn live(&self) -> Result<(), HealthProbeFailure> {
        Ok(())
    }

    // Reports readiness regardless of leadership, so a standby replica that waits for the Lease is
    // ready too.
    fn ready(&self) -> Result<(), HealthProbeFailure> {
        self.started()
    }

    fn started(&self) -> Result<(), HealthProbeFailure> {
        if self.started.load(Ordering::Relaxed) {
            Ok(())
        } else {
            Err(HealthProbeFailure::new(
                "not connected to the Kubernetes API yet",
            ))
        }
    }

    fn metrics(&self) -> String {
        self.metrics.text()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_request_to_a_silent_api_server_fails() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = client_with_read_timeout(Config::new(url.parse().unwrap())).unwrap();
        let request = tokio::spawn(async move { client.apiserver_version().await });
        let (mut server, _) = listener.accept().await.unwrap();
        server.read_u8().await.unwrap();
        tokio::time::pause();
        let ended = tokio::time::timeout(2 * API_READ_TIMEOUT, request).await;
        ended.expect("it still waits").unwrap().unwrap_err();
    }
}
