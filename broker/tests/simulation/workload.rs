//! Chooses random operations for the simulated clients.

use std::sync::Arc;

use fastrand::Rng;
use tokio::task::JoinHandle;

use crate::client::{Clients, Target};
use crate::cluster::Cluster;
use crate::ledger::{ORDERED_TOPIC, QUEUES, ResourceKind, THROTTLED_TOPIC, TOPIC};
use crate::topology::ServerId;

pub(crate) const QUOTA_PER_SECOND: usize = 4;
const DELAYS: [&str; 2] = ["DELAY\u{1}1\u{2}", "TIMER_DELAY_SEC\u{1}1\u{2}"];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Send,
    /// Sends more messages than the quota allows in two seconds.
    SendBurst,
    SendThrottled,
    SendRouted,
    SendOverGrpc(&'static str),
    ReceiveOverGrpc,
    SendDeferred(&'static str),
    Transact {
        commits: bool,
    },
    Pull,
    Pop,
    CommitOffset,
    CommitFirstOffset,
    QueryOffsets,
    QueryRoute,
    LockQueue,
    LockAndUnlock,
    /// Keeps renewing a queue lock, and never finishes.
    KeepLock,
    CheckLocks,
    SendUnauthorized,
    /// Sends messages that become due at the same time.
    SendDeferredBurst,
    Administer(ResourceKind),
    Promote,
}

const WEIGHTS: [(Operation, usize); 26] = [
    (Operation::Send, 30),
    (Operation::SendBurst, 1),
    (Operation::SendThrottled, 3),
    (Operation::SendRouted, 5),
    (Operation::SendOverGrpc(TOPIC), 2),
    (Operation::SendOverGrpc(ORDERED_TOPIC), 3),
    (Operation::ReceiveOverGrpc, 2),
    (Operation::SendDeferred(DELAYS[0]), 2),
    (Operation::SendDeferred(DELAYS[1]), 2),
    (Operation::Transact { commits: true }, 3),
    (Operation::Transact { commits: false }, 1),
    (Operation::Pull, 12),
    (Operation::Pop, 5),
    (Operation::CommitOffset, 4),
    (Operation::CommitFirstOffset, 4),
    (Operation::Administer(ResourceKind::RequestMode), 1),
    (Operation::QueryOffsets, 8),
    (Operation::QueryRoute, 10),
    (Operation::LockQueue, 3),
    (Operation::LockAndUnlock, 2),
    (Operation::SendUnauthorized, 2),
    (Operation::SendDeferredBurst, 1),
    (Operation::Administer(ResourceKind::Topic), 3),
    (Operation::Administer(ResourceKind::ConsumerGroup), 1),
    (Operation::Administer(ResourceKind::User), 2),
    (Operation::Administer(ResourceKind::ConsumerOffset), 1),
];

pub(crate) struct Workload {
    pub(crate) clients: Arc<Clients>,
    pub(crate) operations: usize,
    running: Vec<JoinHandle<()>>,
}

impl Workload {
    pub(crate) fn new(clients: Clients) -> Self {
        Self {
            clients: Arc::new(clients),
            operations: 0,
            running: Vec::new(),
        }
    }

    pub(crate) fn is_idle(&mut self) -> bool {
        self.running.retain(|task| !task.is_finished());
        self.running.is_empty()
    }

    /// Detaches the operation that was started last, so that nothing waits for it.
    pub(crate) fn detach_last(&mut self) -> Option<JoinHandle<()>> {
        self.running.pop()
    }

    /// Starts a random operation at one of these brokers.
    pub(crate) fn draw(&mut self, cluster: &Cluster, brokers: &[ServerId], rng: &mut Rng) {
        let total: usize = WEIGHTS.iter().map(|(_, weight)| weight).sum();
        let mut all = WEIGHTS
            .iter()
            .flat_map(|(one, weight)| std::iter::repeat_n(*one, *weight));
        let operation = all.nth(rng.usize(..total)).unwrap();
        let Some(&(mut broker)) = rng.choice(brokers) else {
            return;
        };

        if !cluster.topology.mode.elects_master() {
            match operation {
                // Skip lock operations, because with fixed roles, queue locks are not replicated
                // through the log.
                Operation::LockQueue | Operation::LockAndUnlock => return,
                Operation::Pull | Operation::CommitOffset | Operation::QueryOffsets => {}
                // Tools send this request to a slave while the route has no master.
                Operation::Administer(ResourceKind::ConsumerOffset) => {}
                // Send all other operations to the master. With fixed roles, a slave has never been
                // the master, so no client would send these operations to a slave.
                _ => broker = ServerId::Broker(broker.group().unwrap(), 0),
            }
        }

        self.start(cluster, broker, operation);
    }

    pub(crate) fn start(&mut self, cluster: &Cluster, broker: ServerId, operation: Operation) {
        self.operations += 1;
        let target = Target {
            group: broker.group().unwrap(),
            address: cluster.address(broker),
        };
        let name = format!("name-{}", self.operations);
        let task = run(Arc::clone(&self.clients), target, operation, name);
        self.spawn(cluster, task);
    }

    /// Runs a client task like an operation, so that it finishes before the next audit.
    pub(crate) fn spawn(
        &mut self,
        cluster: &Cluster,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        self.running.push(cluster.clients.spawn(task));
    }
}

async fn run(clients: Arc<Clients>, target: Target, operation: Operation, name: String) {
    let name_server = fastrand::choice(clients.topology.name_servers()).unwrap();
    let send_throttled = || clients.send_pipelined(&target, (THROTTLED_TOPIC, 1));
    match operation {
        Operation::Send => drop(clients.send_pipelined(&target, (TOPIC, 1)).await),
        Operation::SendBurst => {
            futures::future::join_all((0..3 * QUOTA_PER_SECOND).map(|_| send_throttled())).await;
        }
        Operation::SendThrottled => drop(send_throttled().await),
        Operation::SendRouted => clients.send_routed(name_server).await,
        Operation::SendOverGrpc(topic) => clients.send_over_grpc(&target, topic).await,
        Operation::ReceiveOverGrpc => clients.receive_over_grpc(&target).await,
        Operation::SendDeferred(when) => drop(clients.send_deferred(&target, when).await),
        Operation::Transact { commits } => clients.transact(&target, commits).await,
        Operation::Pull => clients.pull(&target, QUEUES[fastrand::usize(..2)]).await,
        Operation::Pop => clients.pop(&target).await,
        Operation::CommitOffset => clients.commit_offset(&target).await,
        Operation::CommitFirstOffset => clients.commit_first_offset(&target, name).await,
        Operation::QueryOffsets => clients.query_offsets(&target).await,
        Operation::QueryRoute => drop(clients.masters(name_server).await),
        Operation::LockQueue => clients.lock_queue(&target, name).await,
        Operation::LockAndUnlock => clients.lock_and_unlock(&target, name).await,
        Operation::KeepLock => clients.keep_lock(&target, name).await,
        Operation::CheckLocks => clients.check_locks(&target).await,
        Operation::SendUnauthorized => clients.send_unauthorized(&target).await,
        Operation::SendDeferredBurst => {
            let when = fastrand::choice(DELAYS).unwrap();
            futures::future::join_all((0..6).map(|_| clients.send_deferred(&target, when))).await;
        }
        Operation::Administer(kind) => clients.administer(&target, kind, name).await,
        Operation::Promote => {
            let result = clients
                .promote(&target)
                .await
                .map_err(|why| why.to_string());
            tracing::info!("promotion of {}: {result:?}", target.address);
        }
    }
}
