//! Limits the number of connections of a port.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use runtime::descriptors::{self, ClientPermit};
use runtime::sync::Mutex;
use tokio::task::{AbortHandle, JoinError, JoinSet};

/// A port with fewer connections than this may use the reserved file descriptors. This guarantees
/// each port a few connections, even if the clients of other ports have used up all other
/// descriptors.
const GUARANTEED_CONNECTIONS: usize = 8;
/// The connection to evict is chosen among this many of the oldest candidates.
const EVICTION_WINDOW: usize = 16;
/// The maximum number of client connections whose peers have not identified themselves, on all ports
/// together. Each of them can hold about 100 KiB of an unfinished TLS handshake or HTTP/2 header
/// block, which the memory budget does not include.
pub const MAX_UNIDENTIFIED: usize = 2_048;
/// The part of the memory limit that is budgeted for each client, on a server whose ordinary
/// clients never identify themselves. The maximum number of such clients is the memory limit
/// divided by this number. A connection holds about 100 KiB, so these clients take at most half of
/// the limit.
const MEMORY_LIMIT_PER_ANONYMOUS_CLIENT: u64 = 200 << 10;

/// The tasks that serve a port's connections.
///
/// When a limit is reached, room for a new connection is made by closing an old one. The connection
/// that is closed is one of the oldest whose peer has not identified itself. So unidentified peers
/// cannot lock out other peers.
pub struct ConnectionTaskSet {
    tasks: JoinSet<()>,
    max_connections: usize,
    /// Set if the connections are those of clients, each of which needs a [`ClientPermit`].
    client_ports: Option<ClientPorts>,
    eviction_queue: Arc<Mutex<EvictionQueue>>,
    /// Whether a task was aborted since the last [`Self::let_evicted_close`].
    has_replaced_task: bool,
}

/// The ports on which a process serves clients. These ports share the process's file descriptors.
/// So if the descriptors run out, a new connection can evict a connection of any of these ports.
#[derive(Clone, Debug, Default)]
pub struct ClientPorts {
    queues: Arc<Mutex<Vec<Weak<Mutex<EvictionQueue>>>>>,
    /// If set, this replaces [`MAX_UNIDENTIFIED`].
    max_anonymous_clients: Option<usize>,
}

impl ClientPorts {
    /// Raises the limit on unidentified peers to the number that fits into `memory_limit` bytes. If
    /// `memory_limit` is `None`, their number is unlimited. This is for a server whose ordinary
    /// clients never identify themselves. Call this before the first port is added.
    pub fn allow_anonymous_clients(&mut self, memory_limit: Option<u64>) {
        let capacity = memory_limit
            .and_then(|bytes| usize::try_from(bytes / MEMORY_LIMIT_PER_ANONYMOUS_CLIENT).ok())
            .unwrap_or(usize::MAX);
        self.max_anonymous_clients = Some(capacity.max(MAX_UNIDENTIFIED));
    }

    fn eviction_queues(&self) -> Vec<Arc<Mutex<EvictionQueue>>> {
        self.queues
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Whether the connections of unidentified peers, on all ports together, have reached their
    /// limit.
    fn is_at_unidentified_limit(&self) -> bool {
        let limit = self.max_anonymous_clients.unwrap_or(MAX_UNIDENTIFIED);
        let queues = self.eviction_queues();
        let candidate_count = || -> usize { queues.iter().map(|queue| queue.lock().0.len()).sum() };
        if candidate_count() < limit {
            return false;
        }

        // The queues may contain outdated entries, so prune them and count again.
        for queue in &queues {
            queue.lock().0.retain(EvictionCandidate::is_evictable);
        }
        candidate_count() >= limit
    }

    /// Evicts a connection of the port with the most candidates. Returns false if there is none.
    fn evict(&self) -> bool {
        let queues = self.eviction_queues();
        let longest = queues.iter().max_by_key(|queue| {
            let mut queue = queue.lock();
            queue.refresh_window();
            queue.0.len()
        });
        longest.is_some_and(|queue| queue.lock().evict())
    }
}

/// The connections whose peers were unidentified when last checked, oldest first. Since that check,
/// some of the connections may have ended, and some of the peers may have identified themselves.
#[derive(Default)]
struct EvictionQueue(VecDeque<EvictionCandidate>);

struct EvictionCandidate {
    task: AbortHandle,
    peer: IpAddr,
    is_identified: Box<dyn Fn() -> bool + Send>,
}

impl EvictionCandidate {
    fn is_evictable(&self) -> bool {
        !self.task.is_finished() && !(self.is_identified)()
    }
}

impl EvictionQueue {
    /// Removes outdated entries until the first [`EVICTION_WINDOW`] entries are all evictable.
    /// Returns the number of entries in that window.
    fn refresh_window(&mut self) -> usize {
        let mut window_len = 0;
        while window_len < EVICTION_WINDOW
            && let Some(candidate) = self.0.get(window_len)
        {
            if candidate.is_evictable() {
                window_len += 1;
            } else {
                self.0.remove(window_len);
            }
        }
        window_len
    }

    /// Aborts the task of an unidentified peer. Returns false if there is none.
    ///
    /// Only the oldest [`EVICTION_WINDOW`] candidates are considered. The address with the most
    /// connections among them loses its oldest connection. A host that keeps opening connections
    /// thus evicts its own, and other hosts have time to authenticate.
    fn evict(&mut self) -> bool {
        let window_len = self.refresh_window();
        let connections_from = |peer: IpAddr| {
            let window = self.0.range(..window_len);
            window.filter(|candidate| candidate.peer == peer).count()
        };
        let index = (0..window_len).min_by_key(|i| Reverse(connections_from(self.0[*i].peer)));

        let Some(candidate) = index.and_then(|index| self.0.remove(index)) else {
            return false;
        };
        candidate.task.abort();
        true
    }
}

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
    /// Creates an empty set for at most `limit` client connections, and adds it to `ports`. The
    /// effective limit is lower if the process has too few file descriptors.
    pub fn for_clients(limit: usize, ports: &ClientPorts) -> Self {
        let set = Self::new(limit, Some(ports.clone()));
        ports
            .queues
            .lock()
            .push(Arc::downgrade(&set.eviction_queue));
        set
    }

    /// Creates an empty set for at most `limit` connections from other servers. These connections
    /// use the reserved file descriptors, which clients cannot use up.
    pub fn for_servers(limit: usize) -> Self {
        Self::new(descriptors::reserved_connections(limit), None)
    }

    fn new(max_connections: usize, client_ports: Option<ClientPorts>) -> Self {
        Self {
            tasks: JoinSet::new(),
            max_connections,
            client_ports,
            eviction_queue: Arc::default(),
            has_replaced_task: false,
        }
    }

    /// Finds room for a new connection, if necessary by closing an unidentified peer's connection.
    ///
    /// # Errors
    ///
    /// Returns the limit that was reached, if no existing connection can be closed to make room.
    pub fn make_room(&mut self) -> Result<ConnectionSlot, ConnectionLimit> {
        // During a burst of connections, the caller may not have joined the tasks that have ended.
        while self.tasks.len() >= self.max_connections
            && let Some(ended) = self.tasks.try_join_next()
        {
            log_panic(ended);
        }

        // If the port is full, the new connection must replace one of this port's connections.
        let is_port_full = self.tasks.len() >= self.max_connections;
        if is_port_full {
            if !self.eviction_queue.lock().evict() {
                return Err(ConnectionLimit::Port);
            }
            self.has_replaced_task = true;
        }

        // The remaining limits apply only to clients, and count all client ports together.
        let Some(client_ports) = &self.client_ports else {
            return Ok(ConnectionSlot { _permit: None });
        };

        if client_ports.is_at_unidentified_limit() {
            self.has_replaced_task |= client_ports.evict();
        }

        // The connection needs a permit for its file descriptor. If the clients' permits are used
        // up, borrow one from the reserve in two cases:
        // - This port has fewer than `GUARANTEED_CONNECTIONS`.
        // - An old connection is evicted for the new one, and so returns its permit a moment later.
        //   If the port is full, the code above has already evicted a connection.
        let mut permit = ClientPermit::acquire();
        if permit.is_none() {
            let is_guaranteed = self.tasks.len() < GUARANTEED_CONNECTIONS;
            let has_evicted = is_port_full || (!is_guaranteed && client_ports.evict());
            self.has_replaced_task |= has_evicted;
            if is_guaranteed || has_evicted {
                permit = ClientPermit::acquire_from_reserve();
            }
        }
        match permit {
            Some(_) => Ok(ConnectionSlot { _permit: permit }),
            None => Err(ConnectionLimit::OpenFiles),
        }
    }

    /// Spawns the task of a new connection. The task must own the slot from [`Self::make_room`].
    pub fn spawn(
        &mut self,
        peer: IpAddr,
        is_identified: impl Fn() -> bool + Send + 'static,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = runtime::task::spawn_in(&mut self.tasks, task);

        // Prune the queue once most of its entries belong to tasks that have ended.
        let candidates = &mut self.eviction_queue.lock().0;
        if candidates.len() > 2 * self.tasks.len() {
            candidates.retain(EvictionCandidate::is_evictable);
        }
        candidates.push_back(EvictionCandidate {
            task,
            peer,
            is_identified: Box::new(is_identified),
        });
    }

    /// If a task was aborted to make room, gives that task a chance to close its socket. Call this
    /// before the next `accept`. Otherwise a burst of connections would hold more descriptors than
    /// the limit allows.
    pub async fn let_evicted_close(&mut self) {
        if std::mem::take(&mut self.has_replaced_task) {
            tokio::task::yield_now().await;
        }
    }

    /// Waits until a task ends, and logs it if the task panicked. Returns `None` if there are no
    /// tasks.
    pub async fn join_next(&mut self) -> Option<()> {
        self.tasks.join_next().await.map(log_panic)
    }
}

fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection's task failed");
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// Opens a connection from `10.0.0.host` whose peer never identifies itself. The returned
    /// sender is closed once the connection has been evicted.
    async fn connect(set: &mut ConnectionTaskSet, host: u8) -> oneshot::Sender<()> {
        let slot = set.make_room().unwrap();
        if std::mem::take(&mut set.has_replaced_task) {
            set.join_next().await;
        }

        let (sender, receiver) = oneshot::channel();
        let task = async move {
            let _slot = slot;
            let _ = receiver.await;
        };
        set.spawn([10, 0, 0, host].into(), || false, task);
        sender
    }

    #[tokio::test]
    async fn a_connection_that_has_ended_takes_no_room() {
        let mut connections = ConnectionTaskSet::for_servers(1);
        for _ in 0..3 {
            let slot = connections.make_room().unwrap();
            let peer = IpAddr::from([127, 0, 0, 1]);
            connections.spawn(peer, || false, async move { drop(slot) });
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_host_that_keeps_connecting_evicts_only_its_own_connections() {
        let mut set = ConnectionTaskSet::for_clients(4, &ClientPorts::default());
        let other_host = connect(&mut set, 1).await;
        let mut connections = Vec::new();
        for _ in 0..10 {
            connections.push(connect(&mut set, 2).await);
        }

        assert!(!other_host.is_closed());
        let evicted = connections.iter().take_while(|sender| sender.is_closed());
        assert_eq!(evicted.count(), 7);
    }

    #[tokio::test]
    async fn unidentified_peers_of_all_ports_share_one_limit() {
        let ports = ClientPorts::default();
        let mut crowded_port = ConnectionTaskSet::for_clients(4 * MAX_UNIDENTIFIED, &ports);
        let mut quiet_port = ConnectionTaskSet::for_clients(4 * MAX_UNIDENTIFIED, &ports);
        let mut connections = vec![connect(&mut quiet_port, 1).await];

        // Identified peers do not count toward the limit.
        for _ in 0..MAX_UNIDENTIFIED {
            crowded_port.spawn([10, 0, 0, 2].into(), || true, std::future::pending());
        }
        for _ in 0..MAX_UNIDENTIFIED + 2 {
            connections.push(connect(&mut crowded_port, 3).await);
        }

        let closed_indexes: Vec<_> = (0..connections.len())
            .filter(|&index| connections[index].is_closed())
            .collect();
        assert_eq!(closed_indexes, [1, 2, 3]);
    }

    #[tokio::test]
    async fn anonymous_clients_can_use_all_connections_where_they_are_allowed() {
        let mut ports = ClientPorts::default();
        ports.allow_anonymous_clients(None);
        let mut set = ConnectionTaskSet::for_clients(4 * MAX_UNIDENTIFIED, &ports);
        let mut connections = Vec::new();
        for _ in 0..MAX_UNIDENTIFIED + 2 {
            connections.push(connect(&mut set, 1).await);
        }

        assert!(!connections.iter().any(oneshot::Sender::is_closed));
    }

    #[tokio::test]
    async fn anonymous_clients_are_evicted_only_beyond_what_fits_into_the_memory_limit() {
        let mut ports = ClientPorts::default();
        ports.allow_anonymous_clients(Some(512 << 20));
        let mut set = ConnectionTaskSet::for_clients(4 * MAX_UNIDENTIFIED, &ports);
        let mut connections = Vec::new();
        for _ in 0..2_630 {
            connections.push(connect(&mut set, 1).await);
        }

        connections.retain(|sender| !sender.is_closed());
        assert_eq!(connections.len(), 2_621);
    }

    #[tokio::test]
    async fn a_shortage_of_descriptors_evicts_from_the_port_with_most_unidentified_peers() {
        let ports = ClientPorts::default();
        let mut crowded_port = ConnectionTaskSet::for_clients(4, &ports);
        let mut quiet_port = ConnectionTaskSet::for_clients(4, &ports);
        let oldest = connect(&mut quiet_port, 1).await;
        let first = connect(&mut crowded_port, 1).await;
        let second = connect(&mut crowded_port, 1).await;

        assert!(ports.evict());
        crowded_port.join_next().await;
        let closed = [oldest, first, second].map(|sender| sender.is_closed());
        assert_eq!(closed, [false, true, false]);
    }
}
