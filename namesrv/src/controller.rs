//! The controller in the name server (`enableControllerInNamesrv`). The name servers of
//! `controllerDLegerPeers` replicate the table of broker groups with Raft, and their leader elects
//! masters as the crate `controller` decides. Routes do not depend on any of this.
//!
//! A request stages a change in `leadership`. The thread in `raft` writes all staged changes to
//! `log` as one entry, and `requests` responds when that is committed. A heartbeat that changes
//! nothing is answered from memory.

mod leadership;
pub(crate) mod log;
mod raft;
mod requests;
mod settings;
mod state;
pub(crate) mod transport;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use remoting::metrics::MetricsPage;
use remoting::server::{ServerConfig, serve};
use remoting::{ClientConfig, RemotingClient, TlsContext};
use runtime::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::raft::ControllerRaftDriver;
use self::requests::ControllerRemotingService;
pub(crate) use self::requests::{ControllerRequestProcessor, is_admin_request};
pub(crate) use self::settings::ControllerSettings;
pub use self::settings::InvalidControllerConfigKey;
use self::state::SharedControllerLeadershipState;
use self::transport::{ControllerRaftThreadEvent, MAX_QUEUED_MESSAGES, RaftPeerSender};

/// Fewer name servers have no majority when one of them is lost.
const MIN_FAULT_TOLERANT_PEERS: usize = 3;

/// Why the controller cannot start from its directory.
#[derive(Debug, thiserror::Error)]
#[error("controllerStorePath: {directory}: {reason}")]
pub struct ControllerStartError {
    directory: PathBuf,
    reason: String,
}

/// The running controller of one name server.
pub(crate) struct ControllerServer {
    pub(crate) processor: Arc<ControllerRequestProcessor>,
    raft_client: RemotingClient,
    thread: runtime::thread::JoinHandle,
}

impl ControllerServer {
    /// Serves `listener` until `shutdown`.
    pub(crate) fn start(
        settings: ControllerSettings,
        listener: TcpListener,
        server: &ServerConfig,
        tls: &Arc<TlsContext>,
        shutdown: &CancellationToken,
    ) -> Result<Self, ControllerStartError> {
        if settings.peers.len() < MIN_FAULT_TOLERANT_PEERS {
            tracing::warn!(
                "controllerDLegerPeers has fewer than three name servers: while one of them is down, no master can be elected"
            );
        }
        let settings = Arc::new(settings);
        let shared = Arc::new(SharedControllerLeadershipState::new());
        let failed = |reason: String| ControllerStartError {
            directory: settings.directory.clone(),
            reason,
        };
        let client = RemotingClient::new(ClientConfig {
            tls: Some(Arc::clone(tls)),
            ..ClientConfig::default()
        });
        let raft_client =
            client.signed_as(settings.authorized_accounts.first().cloned().map(Arc::new));
        let (events, received) = runtime::sync::mpsc::channel();
        let processor = Arc::new(ControllerRequestProcessor::new(
            Arc::clone(&settings),
            Arc::clone(&shared),
            events.clone(),
            Arc::clone(tls),
            client,
            shutdown.clone(),
        ));
        let mut outboxes = BTreeMap::new();
        for (&id, peer) in settings
            .peers
            .iter()
            .filter(|(id, _)| **id != settings.raft_id)
        {
            let (outbox, bodies) = mpsc::channel(MAX_QUEUED_MESSAGES);
            outboxes.insert(id, outbox);
            let sender = RaftPeerSender {
                peer_raft_id: id,
                peer: peer.clone(),
                controller_identity: settings.identity(),
                client: raft_client.clone(),
                raft_thread_events: events.clone(),
            };
            let sending = shutdown
                .clone()
                .run_until_cancelled_owned(sender.run(bodies));
            runtime::task::spawn_tracked(&processor.tasks, sending);
        }
        let raft = ControllerRaftDriver::open(Arc::clone(&settings), shared, outboxes)
            .map_err(|error| failed(error.to_string()))?;
        let thread = runtime::thread::spawn("controller", move || raft.run(&received))
            .map_err(|error| failed(format!("cannot start a thread: {error}")))?;
        let server = ServerConfig {
            requires_authentication: server.requires_authentication
                || !settings.authorized_accounts.is_empty(),
            proxy_protocol: None,
            ..server.clone()
        };
        let service = Arc::new(ControllerRemotingService(Arc::clone(&processor)));
        let serving = serve(listener, server, service, shutdown.clone());
        runtime::task::spawn_tracked(&processor.tasks, async move {
            if let Err(error) = serving.await {
                tracing::error!("the controller's listener failed: {error}");
            }
        });
        Ok(Self {
            processor,
            raft_client,
            thread,
        })
    }

    /// Waits for everything to end, after the token of `start` was cancelled. The other name
    /// servers see the connections close, and elect a leader at once.
    pub(crate) async fn join(self) {
        let _ = self
            .processor
            .raft_thread_events
            .send(ControllerRaftThreadEvent::Stop);
        self.processor.tasks.close();
        self.processor.tasks.wait().await;
        self.raft_client.shutdown().await;
        self.processor.forwarding_client.shutdown().await;
        let joined = runtime::task::spawn_blocking(move || self.thread.join()).await;
        if !matches!(joined, Ok(Ok(()))) {
            tracing::error!("the controller's thread has failed");
        }
    }
}

impl ControllerRequestProcessor {
    /// False after a panic of the Raft thread.
    pub(crate) fn is_running(&self) -> bool {
        self.raft_thread_events
            .send(ControllerRaftThreadEvent::Wake)
            .is_ok()
    }

    pub(crate) fn add_metrics(&self, page: &mut MetricsPage) {
        self.shared.add_metrics(page);
        page.counter(
            "rocketmq_controller_requests_refused",
            "requests that were refused, because they lacked the account or a certificate",
            self.refused_requests(),
        );
    }
}
