//! Limits the number of connections of a port.

use std::collections::VecDeque;

use tokio::task::{AbortHandle, JoinError, JoinSet};

/// The tasks of a port's connections. Peers that do not identify themselves cannot keep others out:
/// at the limit, the oldest of them makes room for a new connection.
pub struct ConnectionTaskSet {
    tasks: JoinSet<()>,
    max_connections: usize,
    /// Oldest first. Some of them have ended or identified themselves since.
    unidentified_peer_tasks: VecDeque<(AbortHandle, IsPeerIdentifiedFn)>,
}

type IsPeerIdentifiedFn = Box<dyn Fn() -> bool + Send>;

impl ConnectionTaskSet {
    /// An empty set for at most `limit` connections.
    pub fn new(limit: usize) -> Self {
        Self {
            tasks: JoinSet::new(),
            max_connections: limit,
            unidentified_peer_tasks: VecDeque::new(),
        }
    }

    /// Runs the task of a new connection. Returns false and drops it if there is no room.
    #[must_use]
    pub fn spawn(
        &mut self,
        is_identified: impl Fn() -> bool + Send + 'static,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> bool {
        let is_replaceable = |(task, is_identified): &(AbortHandle, IsPeerIdentifiedFn)| {
            !task.is_finished() && !is_identified()
        };
        if self.tasks.len() >= self.max_connections {
            match std::iter::from_fn(|| self.unidentified_peer_tasks.pop_front())
                .find(is_replaceable)
            {
                Some((oldest, _)) => oldest.abort(),
                None => return false,
            }
        } else if self.unidentified_peer_tasks.len() > 2 * self.tasks.len() {
            self.unidentified_peer_tasks.retain(is_replaceable);
        }
        let task = runtime::task::spawn_in(&mut self.tasks, task);
        self.unidentified_peer_tasks
            .push_back((task, Box::new(is_identified)));
        true
    }

    /// Waits until a task ends; `None` if there is none. The error is that of a panic.
    pub async fn join_next(&mut self) -> Option<Result<(), JoinError>> {
        Some(match self.tasks.join_next().await? {
            Err(error) if error.is_cancelled() => Ok(()),
            ended => ended,
        })
    }
}
