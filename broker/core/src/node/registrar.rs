//! The interface between the broker and the thread that registers it with the name servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use protocol::body::TopicConfig;
use runtime::sync::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

/// Maximum time for which a response waits for the registration of a new topic.
const REGISTRATION_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the registration thread.
pub enum NamesrvRegistrarCommand {
    /// Register these changed topics. The `u64` is the sequence number of this change.
    Topics(Vec<String>, u64),
    /// Create this topic on every other master of the cluster. A producer's send has just created
    /// the topic automatically on this broker.
    Spread(TopicConfig),
    /// Register everything now.
    All,
    /// Unregister from every name server, and end the thread.
    Stop(oneshot::Sender<()>),
}

/// A handle for asking the registration thread to register the broker with the name servers. The
/// handle is cheap to clone, and requesting a registration never blocks.
#[derive(Clone)]
pub struct NamesrvRegistrar {
    commands: mpsc::UnboundedSender<NamesrvRegistrarCommand>,
    state: Arc<NamesrvRegistrationState>,
}

impl std::fmt::Debug for NamesrvRegistrar {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NamesrvRegistrar")
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

/// The registration status that the registration thread shares with other threads.
#[derive(Debug, Default)]
pub struct NamesrvRegistrationState {
    /// Number of name servers that accepted the last registration.
    pub registered_server_count: AtomicUsize,
    /// Number of name servers whose address is known.
    pub known_server_count: AtomicUsize,
    /// Whether a name server has ever accepted a registration.
    pub has_ever_registered: AtomicBool,
    /// The number of topic changes that were sent to the registration thread.
    pub requested_topic_change_count: AtomicU64,
    /// Number of topic changes that have reached every name server with which the broker is
    /// registered.
    pub registered_topic_change_count: AtomicU64,
    /// Notifies when `registered_topic_change_count` has changed.
    pub topic_changes_registered: Notify,
    /// Notified when the grace period of a shutdown has ended. A former master that is shutting
    /// down then stops waiting for the new master to register.
    pub shutdown_grace_period_ended: Notify,
    /// The error of the last registration, or `None` if it succeeded.
    pub last_error: Mutex<Option<String>>,
}

impl NamesrvRegistrationState {
    /// Number of name servers that accepted the last registration.
    pub fn registered_servers(&self) -> usize {
        self.registered_server_count.load(Ordering::Acquire)
    }

    /// Number of name servers whose address is known.
    pub fn known_servers(&self) -> usize {
        self.known_server_count.load(Ordering::Acquire)
    }

    /// Whether a name server has ever accepted a registration.
    pub fn ever_registered(&self) -> bool {
        self.has_ever_registered.load(Ordering::Acquire)
    }

    /// The error of the last registration, or `None` if it succeeded.
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }
}

/// The inputs with which the registration thread is started.
pub struct RegistrarInputs {
    /// The receiver of the commands for the registration thread.
    pub commands: mpsc::UnboundedReceiver<NamesrvRegistrarCommand>,
    /// The registration status, which the registration thread updates.
    pub state: Arc<NamesrvRegistrationState>,
}

impl NamesrvRegistrar {
    /// Creates the handle, and the inputs for the registration thread.
    pub fn new() -> (Self, RegistrarInputs) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let state = Arc::new(NamesrvRegistrationState::default());
        (
            Self {
                commands: sender,
                state: Arc::clone(&state),
            },
            RegistrarInputs {
                commands: receiver,
                state,
            },
        )
    }

    /// Reports that these topics are new or have changed. They are registered at once.
    pub fn topics_changed(&self, topics: Vec<String>) {
        let sequence_number = self
            .state
            .requested_topic_change_count
            .fetch_add(1, Ordering::AcqRel)
            + 1;
        let _ = self
            .commands
            .send(NamesrvRegistrarCommand::Topics(topics, sequence_number));
    }

    /// Whether all topic changes so far have reached every name server with which the broker is
    /// registered.
    pub fn is_up_to_date(&self) -> bool {
        let state = &self.state;
        let registered_count = state.registered_topic_change_count.load(Ordering::Acquire);
        let requested_count = state.requested_topic_change_count.load(Ordering::Acquire);
        registered_count >= requested_count
    }

    /// Waits, for a limited time, until all topic changes so far have reached every name server
    /// with which the broker is registered. Call this before responding to a topic change, because
    /// the client's next step is to query the name servers for the topic.
    pub async fn wait_up_to_date(&self) {
        let state = &self.state;
        let requested_count = state.requested_topic_change_count.load(Ordering::Acquire);
        let registration = async {
            loop {
                // Subscribe before checking, so that no notification is missed.
                let notified = state.topic_changes_registered.notified();
                if state.registered_topic_change_count.load(Ordering::Acquire) >= requested_count {
                    return;
                }
                notified.await;
            }
        };
        let _ = tokio::time::timeout(REGISTRATION_WAIT_TIMEOUT, registration).await;
    }

    /// Waits until all known name servers have accepted a registration. The wait also ends when at
    /// least one name server has accepted the registration, and registering with another has
    /// failed.
    pub async fn wait_registered(&self) {
        loop {
            let notified = self.state.topic_changes_registered.notified();
            let registered_count = self.state.registered_servers();
            if registered_count > 0
                && (registered_count == self.state.known_servers()
                    || self.state.last_error().is_some())
            {
                return;
            }
            notified.await;
        }
    }

    /// Reports that this topic was created automatically because a producer sent a message to it.
    /// The registration thread then creates the topic on every other master of the cluster.
    pub fn created_by_send(&self, topic: TopicConfig) {
        let _ = self.commands.send(NamesrvRegistrarCommand::Spread(topic));
    }

    /// Requests a complete registration now.
    pub fn register_all(&self) {
        let _ = self.commands.send(NamesrvRegistrarCommand::All);
    }

    /// The state of registrations.
    pub fn state(&self) -> &Arc<NamesrvRegistrationState> {
        &self.state
    }

    /// Unregisters from every name server and ends the thread. Later requests are ignored.
    pub async fn stop(&self) {
        let (stopped_sender, stopped_receiver) = oneshot::channel();
        if self
            .commands
            .send(NamesrvRegistrarCommand::Stop(stopped_sender))
            .is_ok()
        {
            let _ = stopped_receiver.await;
        }
    }
}
