//! The controller in the name server (`enableControllerInNamesrv`). The name servers in
//! `controllerDLegerPeers` use Raft to replicate the table of broker groups. The Raft leader among
//! these name servers elects the masters, by the rules of the `controller` crate. Routing does not
//! depend on the controller.
//!
//! A change to the table passes through three modules. First, a request stages the change in the
//! module `leadership`. Next, the thread in the module `raft` writes all staged changes as one
//! entry to the Raft log in the module `log`. Finally, the handler in the module `requests`
//! responds once that entry is committed. A heartbeat that changes nothing is answered from memory.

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

use bytes::Bytes;
use remoting::metrics::MetricsPage;
use remoting::server::{ServerConfig, serve};
use remoting::{ClientConfig, RemotingClient, TlsContext};
use runtime::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::raft::ControllerRaftDriver;
use self::requests::ControllerService;
pub(crate) use self::requests::{ControllerRequestProcessor, is_admin_request};
pub use self::settings::ControllerConfigError;
pub(crate) use self::settings::ControllerSettings;
use self::state::SharedLeadership;
use self::transport::{MAX_QUEUED_MESSAGES, RaftPeerSender, RaftThreadEvent};

/// The smallest number of name servers for which a majority remains after one name server has
/// failed.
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
    /// Starts the Raft thread, and for each peer a task that sends Raft messages to that peer.
    /// Serves requests on `listener` until `shutdown` is cancelled.
    pub(crate) fn start(
        settings: ControllerSettings,
        listener: TcpListener,
        server_config: &ServerConfig,
        tls: &Arc<TlsContext>,
        shutdown: &CancellationToken,
    ) -> Result<Self, ControllerStartError> {
        if settings.peers.len() < MIN_FAULT_TOLERANT_PEERS {
            tracing::warn!(
                "controllerDLegerPeers has fewer than three name servers: while one of them is down, no master can be elected"
            );
        }

        let settings = Arc::new(settings);
        let leadership = Arc::new(SharedLeadership::new());
        let start_error = |reason: String| ControllerStartError {
            directory: settings.directory.clone(),
            reason,
        };

        // Two clients talk to the other name servers. `forwarding_client` does not sign, because a
        // forwarded request keeps the signature of its original sender. `raft_client` signs Raft
        // messages with this name server's own account.
        let forwarding_client = RemotingClient::new(ClientConfig {
            tls: Some(Arc::clone(tls)),
            ..ClientConfig::default()
        });
        let raft_client = forwarding_client
            .signed_as(settings.authorized_accounts.first().cloned().map(Arc::new));

        let (event_sender, event_receiver) = runtime::sync::mpsc::channel();
        let processor = Arc::new(ControllerRequestProcessor::new(
            Arc::clone(&settings),
            Arc::clone(&leadership),
            event_sender.clone(),
            Arc::clone(tls),
            forwarding_client,
            shutdown.clone(),
        ));

        let outboxes =
            Self::spawn_peer_senders(&settings, &raft_client, &event_sender, &processor, shutdown);

        let raft = ControllerRaftDriver::open(Arc::clone(&settings), leadership, outboxes)
            .map_err(|error| start_error(error.to_string()))?;
        let thread = runtime::thread::spawn("controller", move || raft.run(&event_receiver))
            .map_err(|error| start_error(format!("cannot start a thread: {error}")))?;

        Self::spawn_listener(listener, server_config, &settings, &processor, shutdown);
        Ok(Self {
            processor,
            raft_client,
            thread,
        })
    }

    /// Gives each other name server an *outbox*, a queue of outgoing Raft messages, and spawns a
    /// task that drains it. Returns the outboxes by Raft id, for the Raft thread to fill.
    fn spawn_peer_senders(
        settings: &ControllerSettings,
        raft_client: &RemotingClient,
        event_sender: &runtime::sync::mpsc::Sender<RaftThreadEvent>,
        processor: &ControllerRequestProcessor,
        shutdown: &CancellationToken,
    ) -> BTreeMap<u64, mpsc::Sender<Bytes>> {
        let mut outboxes = BTreeMap::new();
        for (&id, peer) in &settings.peers {
            if id == settings.raft_id {
                continue;
            }

            let (outbox, outbox_receiver) = mpsc::channel(MAX_QUEUED_MESSAGES);
            outboxes.insert(id, outbox);
            let sender = RaftPeerSender {
                peer_raft_id: id,
                peer: peer.clone(),
                controller_identity: settings.identity(),
                client: raft_client.clone(),
                raft_thread_events: event_sender.clone(),
            };
            let sending = shutdown
                .clone()
                .run_until_cancelled_owned(sender.run(outbox_receiver));
            runtime::task::spawn_tracked(&processor.tasks, sending);
        }
        outboxes
    }

    /// Serves the controller's own port until `shutdown` is cancelled.
    fn spawn_listener(
        listener: TcpListener,
        server_config: &ServerConfig,
        settings: &ControllerSettings,
        processor: &Arc<ControllerRequestProcessor>,
        shutdown: &CancellationToken,
    ) {
        let config = ServerConfig {
            requires_authentication: server_config.requires_authentication
                || !settings.authorized_accounts.is_empty(),
            proxy_protocol: None,
            ..server_config.clone()
        };

        let service = Arc::new(ControllerService(Arc::clone(processor)));
        let serving = serve(listener, config, service, shutdown.clone());
        runtime::task::spawn_tracked(&processor.tasks, async move {
            if let Err(error) = serving.await {
                tracing::error!("the controller's listener failed: {error}");
            }
        });
    }

    /// Waits for all tasks and the Raft thread to end. Call it after cancelling the token that was
    /// passed to [`Self::start`]. The other name servers see the connections close, and elect a new
    /// leader immediately.
    pub(crate) async fn join(self) {
        let _ = self
            .processor
            .raft_thread_events
            .send(RaftThreadEvent::Stop);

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
    /// Whether the Raft thread is still running. If the thread has panicked, its event receiver has
    /// been dropped, so sending it an event fails.
    pub(crate) fn is_running(&self) -> bool {
        self.raft_thread_events.send(RaftThreadEvent::Wake).is_ok()
    }

    /// The corrupted file that this controller has replaced at its start.
    pub(crate) fn repaired_file(&self) -> Option<&std::path::Path> {
        self.shared.repaired_file.get().map(AsRef::as_ref)
    }

    pub(crate) fn add_metrics(&self, page: &mut MetricsPage) {
        self.shared.add_metrics(page);
        page.file(
            "rocketmq_controller_repaired_file",
            "1 for the corrupted file that the controller replaced at its start",
            self.repaired_file(),
        );
        page.counter(
            "rocketmq_controller_requests_refused",
            "requests that were rejected because they lacked the required account or certificate",
            self.refused_requests(),
        );
    }
}
