//! Limits the number of connections of a port.

use std::collections::VecDeque;
use std::fmt;

use runtime::descriptors::{self, ClientPermit};
use tokio::task::{AbortHandle, JoinError, JoinSet};

/// A port with fewer connections than this may use the reserved file descriptors. This guarantees
/// each port a few connections, even if the clients of other ports have used up all other
/// descriptors.
const GUARANTEED_CONNECTIONS: usize = 8;

/// The tasks that serve a port's connections.
///
/// When a limit is reached, room for a new connection is made by closing an old one. The connection
/// that is closed is the oldest one whose peer has not identified itself. So unidentified peers
/// cannot lock out other peers.
pub struct ConnectionTaskSet {
    tasks: JoinSet<()>,
    max_connections: usize,
    /// Whether each connection needs a [`ClientPermit`].
    is_for_clients: bool,
    /// The tasks whose peers were unidentified when last checked, oldest first. Since that check,
    /// some of the tasks may have ended, and some of the peers may have identified themselves.
    unidentified_peer_tasks: VecDeque<(AbortHandle, IsPeerIdentifiedFn)>,
    /// Whether a task was aborted since the last [`Self::let_evicted_close`].
    has_replaced_task: bool,
}

type IsPeerIdentifiedFn = Box<dyn Fn() -> bool + Send>;

/// A slot that permits one connection. The connection's task must hold the slot as long as the
/// socket is open.
#[derive(Debug)]
#[must_use]
pub struct ConnectionSlot {
    _permit: Option<ClientPermit>,
}

/// The limit that caused a connection to be rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionLimit {
    /// The maximum number of connections on the port.
    Port,
    /// The share of the process's file descriptors that clients may have.
    OpenFiles,
}

impl fmt::Display for ConnectionLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Port => "the port has too many connections",
            Self::OpenFiles => {
                "the limit on open files allows no more clients; raise it (ulimit -Hn)"
            }
        })
    }
}

impl ConnectionTaskSet {
    /// Creates an empty set for at most `limit` client connections. The effective limit is lower if
    /// the process has too few file descriptors.
    pub fn for_clients(limit: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            max_connections: limit,
            is_for_clients: true,
            unidentified_peer_tasks: VecDeque::new(),
            has_replaced_task: false,
        }
    }

    /// Creates an empty set for at most `limit` connections from other servers. These connections
    /// use the reserved file descriptors, which clients cannot use up.
    pub fn for_servers(limit: usize) -> Self {
        Self {
            is_for_clients: false,
            ..Self::for_clients(descriptors::reserved_connections(limit))
        }
    }

    /// Finds room for a new connection, if necessary by closing an unidentified peer's connection.
    ///
    /// # Errors
    ///
    /// Returns the limit that was reached, if no existing connection can be closed to make room.
    pub fn make_room(&mut self) -> Result<ConnectionSlot, ConnectionLimit> {
        let is_port_full = self.tasks.len() >= self.max_connections;
        if is_port_full && !self.replace_unidentified() {
            return Err(ConnectionLimit::Port);
        }
        if !self.is_for_clients {
            return Ok(ConnectionSlot { _permit: None });
        }

        // If no permit is free, borrow one from the reserve in two cases:
        // - The port has only a few connections.
        // - The new connection replaces an old one, which returns its own permit a moment later. If
        //   the port is full, the code above has already made that replacement.
        let mut permit = ClientPermit::acquire();
        if permit.is_none() {
            let is_guaranteed = self.tasks.len() < GUARANTEED_CONNECTIONS;
            if is_port_full || is_guaranteed || self.replace_unidentified() {
                permit = ClientPermit::acquire_from_reserve();
            }
        }
        match permit {
            Some(_) => Ok(ConnectionSlot { _permit: permit }),
            None => Err(ConnectionLimit::OpenFiles),
        }
    }

    /// Aborts the oldest task of an unidentified peer. Returns false if there is none.
    fn replace_unidentified(&mut self) -> bool {
        while let Some(entry) = self.unidentified_peer_tasks.pop_front() {
            if is_replaceable(&entry) {
                entry.0.abort();
                self.has_replaced_task = true;
                return true;
            }
        }
        false
    }

    /// Spawns the task of a new connection. The task must own the slot from [`Self::make_room`].
    pub fn spawn(
        &mut self,
        is_identified: impl Fn() -> bool + Send + 'static,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        // Prune the queue once most of its entries belong to tasks that have ended.
        if self.unidentified_peer_tasks.len() > 2 * self.tasks.len() {
            self.unidentified_peer_tasks.retain(is_replaceable);
        }
        let task = runtime::task::spawn_in(&mut self.tasks, task);
        self.unidentified_peer_tasks
            .push_back((task, Box::new(is_identified)));
    }

    /// If a task was aborted to make room, gives that task a chance to close its socket. Call this
    /// before the next `accept`. Otherwise a burst of connections would hold more descriptors than
    /// the limit allows.
    pub async fn let_evicted_close(&mut self) {
        if std::mem::take(&mut self.has_replaced_task) {
            tokio::task::yield_now().await;
        }
    }

    /// Waits until a task ends. Returns `None` if there are no tasks, and an error if the task
    /// panicked.
    pub async fn join_next(&mut self) -> Option<Result<(), JoinError>> {
        Some(match self.tasks.join_next().await? {
            Err(error) if error.is_cancelled() => Ok(()),
            ended => ended,
        })
    }
}

fn is_replaceable((task, is_identified): &(AbortHandle, IsPeerIdentifiedFn)) -> bool {
    !task.is_finished() && !is_identified()
}
