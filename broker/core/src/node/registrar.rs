//! The interface between the broker and the thread that registers it with the name servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use protocol::body::TopicConfig;
use runtime::sync::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

/// Longest delay of a response that waits for the registration of a new topic.
const REGISTRATION_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to the registration thread.
pub enum NamesrvRegistrarCommand {
    /// These topics have changed. The number counts such requests.
    Topics(Vec<String>, u64),
    /// A send has created this topic. Create it on every other master of the cluster, too.
    Spread(TopicConfig),
    /// Register everything now.
    All,
    /// Unregister from every name server, and end the thread.
    Stop(oneshot::Sender<()>),
}

/// Requests registrations. It is cheap to clone and never blocks.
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

/// What other threads may know about registrations.
#[derive(Debug, Default)]
pub struct NamesrvRegistrationState {
    /// Number of name servers that accepted the last registration.
    pub registered_server_count: AtomicUsize,
    /// Number of name servers whose address is known.
    pub known_server_count: AtomicUsize,
    /// Whether a name server has ever accepted a registration.
    pub has_ever_registered: AtomicBool,
    /// Number of topic changes that were sent to the thread.
    pub requested_topic_change_count: AtomicU64,
    /// Number of topic changes that every registered name server has.
    pub registered_topic_change_count: AtomicU64,
    /// Notifies when `registered_topic_change_count` has changed.
    pub topic_changes_registered: Notify,
    /// Tells a former master that stops to wait no longer for its successor.
    pub shutdown_grace_period_ended: Notify,
    /// The last error, while there is one.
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

    /// The last error, while there is one.
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }
}

/// The data for the registration thread, before it is started.
pub struct NamesrvRegistrationWorkerInputs {
    /// Requests to the thread.
    pub commands: mpsc::UnboundedReceiver<NamesrvRegistrarCommand>,
    /// The state that the thread updates.
    pub state: Arc<NamesrvRegistrationState>,
}

impl NamesrvRegistrar {
    /// Creates the handle, and the data for the thread.
    pub fn new() -> (Self, NamesrvRegistrationWorkerInputs) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let state = Arc::new(NamesrvRegistrationState::default());
        (
            Self {
                commands: sender,
                state: Arc::clone(&state),
            },
            NamesrvRegistrationWorkerInputs {
                commands: receiver,
                state,
            },
        )
    }

    /// Reports that these topics are new or have changed. They are registered at once.
    pub fn topics_changed(&self, topics: Vec<String>) {
        let number = self
            .state
            .requested_topic_change_count
            .fetch_add(1, Ordering::AcqRel)
            + 1;
        let _ = self
            .commands
            .send(NamesrvRegistrarCommand::Topics(topics, number));
    }

    /// Whether every registered name server has all topic changes so far.
    pub fn is_up_to_date(&self) -> bool {
        self.state
            .registered_topic_change_count
            .load(Ordering::Acquire)
            >= self
                .state
                .requested_topic_change_count
                .load(Ordering::Acquire)
    }

    /// Waits until every registered name server has all topic changes so far, but only for a
    /// limited time. A client that gets a success asks the name servers next.
    pub async fn wait_up_to_date(&self) {
        let wanted = self
            .state
            .requested_topic_change_count
            .load(Ordering::Acquire);
        let settled = async {
            loop {
                let moved = self.state.topic_changes_registered.notified();
                if self
                    .state
                    .registered_topic_change_count
                    .load(Ordering::Acquire)
                    >= wanted
                {
                    return;
                }
                moved.await;
            }
        };
        let _ = tokio::time::timeout(REGISTRATION_WAIT_TIMEOUT, settled).await;
    }

    /// Waits until a name server has accepted a registration, and the others have, too, unless
    /// there is an error.
    pub async fn wait_registered(&self) {
        loop {
            let moved = self.state.topic_changes_registered.notified();
            let registered = self.state.registered_servers();
            if registered > 0
                && (registered == self.state.known_servers() || self.state.last_error().is_some())
            {
                return;
            }
            moved.await;
        }
    }

    /// Reports that a send has created this topic. It is then created on every other master of the
    /// cluster, too.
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
        let (done, wait) = oneshot::channel();
        if self
            .commands
            .send(NamesrvRegistrarCommand::Stop(done))
            .is_ok()
        {
            let _ = wait.await;
        }
    }
}
