//! Connected producers and consumers by group, and their connections.
//!
//! The two managers are tables with connection ids as keys. They never send anything: their
//! functions return *whom to notify*, and [`ClientConnectionTable`] finds the connections for the
//! ids. So they can be tested without a network and with any clock.

mod consumer;
mod producer;
pub mod rebalance_lock;
mod routes;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use consumer::{ConsumerGroup, ConsumerManager, ConsumerRegistrationOutcome};
use parking_lot::RwLock;
pub use producer::ProducerManager;
use protocol::LanguageCode;
use remoting::Connection;
pub use routes::TopicRouteCache;

/// A client on one connection, as described by its last heartbeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientChannelInfo {
    pub connection: u64,
    pub peer: SocketAddr,
    pub client_id: Arc<str>,
    pub language: LanguageCode,
    pub version: i32,
    /// Time of its last heartbeat, on the monotonic clock.
    pub last_update: Duration,
}

impl ClientChannelInfo {
    /// Whether the last heartbeat was before `oldest`.
    pub(crate) fn is_expired(&self, oldest: Duration) -> bool {
        self.last_update < oldest
    }
}

/// The open connections that have sent a heartbeat.
#[derive(Debug, Default)]
pub struct ClientConnectionTable {
    open: RwLock<HashMap<u64, Arc<Connection>>>,
}

impl ClientConnectionTable {
    pub fn insert(&self, connection: &Arc<Connection>) {
        if !self.open.read().contains_key(&connection.id()) {
            self.open
                .write()
                .insert(connection.id(), Arc::clone(connection));
        }
    }

    pub fn get(&self, id: u64) -> Option<Arc<Connection>> {
        self.open.read().get(&id).cloned()
    }

    pub fn remove(&self, id: u64) {
        self.open.write().remove(&id);
    }

    pub fn len(&self) -> usize {
        self.open.read().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}
