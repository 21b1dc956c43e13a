//! Tracks the connected producers and consumers of each group, and their connections.
//!
//! [`ProducerManager`] and [`ConsumerManager`] are tables keyed by connection id. The two managers
//! never send anything. Instead, their functions return the ids of the connections to notify, and
//! [`ClientConnectionTable`] maps these ids to connections. The managers can therefore be tested
//! without a network and with any clock.

mod consumer;
mod filtered_runs;
mod forced_rebalance;
mod forwarding;
mod ledger;
mod new_readers;
mod producer;
pub mod rebalance_lock;
mod routes;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

pub use consumer::{ConsumerGroup, ConsumerManager, ConsumerRegistrationOutcome};
pub use filtered_runs::{FilteredRunCache, FilteredRunEnd, FilteredRunKey};
pub use forced_rebalance::ForcedRebalanceTable;
pub use forwarding::{ForwardedRequestGuard, RequestForwardingState};
pub use ledger::{ClientRegistrationMemoryTracker, ConnectionRegistrationItem};
pub use new_readers::{NewReaderTable, ReaderStart};
pub use producer::ProducerManager;
use protocol::LanguageCode;
use remoting::Connection;
pub use routes::TopicRouteCache;
use runtime::sync::{Mutex, RwLock};

/// A client on one connection, as described by its last heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientChannelInfo {
    pub connection_id: u64,
    pub peer: SocketAddr,
    pub client_id: Arc<str>,
    /// The user who signed the heartbeat.
    pub user: Option<Arc<str>>,
    pub language: LanguageCode,
    pub version: i32,
    /// The time of the client's last heartbeat, on the monotonic clock.
    pub last_heartbeat_at: Duration,
}

impl ClientChannelInfo {
    /// Whether the last heartbeat was before `oldest`.
    pub(crate) fn is_expired(&self, oldest: Duration) -> bool {
        self.last_heartbeat_at < oldest
    }
}

/// A gRPC client, which has a session instead of a remoting connection.
pub trait GrpcClientSession: Send + Sync {
    /// Asks the producer for the transaction state of a half message. `record` holds the message
    /// with its real topic restored. The offsets in `record` still refer to the half queue. Returns
    /// false if the request cannot be sent.
    fn check_transaction(&self, record: &[u8]) -> bool;

    /// Whether a transaction check for a message of `message_bytes` can be queued now. Returns
    /// false, for example, if at least `max_unsent_bytes` of earlier checks are still unread by the
    /// client.
    fn has_room_for_check(&self, message_bytes: usize, max_unsent_bytes: usize) -> bool;

    /// Notifies the consumer, if it is reachable, that another consumer has taken over
    /// `lite_topic`.
    fn notify_unsubscribe_lite(&self, lite_topic: String);

    /// Ends the session.
    fn close(&self);
}

/// The names of the consumer groups whose members have yet to be notified of a change.
#[derive(Default)]
pub struct GroupsToNotify(Mutex<BTreeSet<String>>);

impl GroupsToNotify {
    /// Adds `groups`. Returns true if no group was waiting before, in which case the caller must
    /// arrange a call of [`Self::take`].
    pub fn add(&self, groups: Vec<String>) -> bool {
        let mut waiting_groups = self.0.lock();
        let was_empty = waiting_groups.is_empty();
        waiting_groups.extend(groups);
        was_empty
    }

    /// Removes and returns all groups. Notify their members *after* this call, so that a later
    /// change causes another notification.
    pub fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.0.lock())
    }
}

/// The open remoting connections and gRPC sessions that have sent a heartbeat. Connections and
/// sessions share one id space, because both take their ids from [`Connection::next_id`].
#[derive(Default)]
pub struct ClientConnectionTable {
    remoting_connections: RwLock<HashMap<u64, Arc<Connection>>>,
    grpc_sessions: RwLock<HashMap<u64, Weak<dyn GrpcClientSession>>>,
}

impl ClientConnectionTable {
    pub fn insert(&self, connection: &Arc<Connection>) {
        if !self
            .remoting_connections
            .read()
            .contains_key(&connection.id())
        {
            self.remoting_connections
                .write()
                .insert(connection.id(), Arc::clone(connection));
        }
    }

    pub fn insert_session(&self, id: u64, session: Weak<dyn GrpcClientSession>) {
        self.grpc_sessions.write().insert(id, session);
    }

    pub fn get(&self, id: u64) -> Option<Arc<Connection>> {
        self.remoting_connections.read().get(&id).cloned()
    }

    pub fn session(&self, id: u64) -> Option<Arc<dyn GrpcClientSession>> {
        self.grpc_sessions.read().get(&id)?.upgrade()
    }

    /// Closes a connection or a session.
    pub fn close(&self, id: u64) {
        if let Some(connection) = self.get(id) {
            connection.close();
        } else if let Some(session) = self.session(id) {
            session.close();
        }
    }

    pub fn remove(&self, id: u64) {
        if self.remoting_connections.write().remove(&id).is_none() {
            self.grpc_sessions.write().remove(&id);
        }
    }

    pub fn len(&self) -> usize {
        self.remoting_connections.read().len() + self.grpc_sessions.read().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
