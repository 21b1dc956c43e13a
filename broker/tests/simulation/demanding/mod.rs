//! Histories in which clients do what is allowed but unusual, on brokers with small [`limits`].
//! Each submodule except `limits` is one such *behavior*. The ordinary workload runs at the same
//! time, and each behavior ends with an audit of the ledger.
//!
//! These histories have their own seeds, so a new behavior does not change the general histories.

mod crowd;
mod frozen;
mod largest;
pub(crate) mod limits;
mod oneway;
mod send_back;

use std::ops::Range;
use std::sync::Arc;

use anyhow::ensure;
use fastrand::Rng;
use futures::FutureExt as _;
use tokio::task::JoinHandle;

use crate::audit::settled_master;
use crate::client::{Clients, Target};
use crate::faults::Fault;
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::topology::{ServerId, Topology};

/// The seeds that run by default. Any twelve consecutive seeds cover every mode.
pub(crate) const SEEDS: Range<u64> = 0..12;
/// The interval at which a history checks whether a client has finished.
const POLL_INTERVAL_MS: u64 = 100;

type Behavior = fn(&mut History, Stage, &mut Rng);

const BEHAVIORS: [(&str, Behavior); 5] = [
    ("oneway", oneway::run),
    ("largest", largest::run),
    ("frozen", frozen::run),
    ("send-back", send_back::run),
    ("crowd", crowd::run),
];

/// The brokers with which the clients of one behavior work. All of them are in broker group 0.
struct Stage {
    clients: Arc<Clients>,
    /// The name of the behavior's own topic.
    topic: &'static str,
    master_id: ServerId,
    master: Target,
    entry_id: ServerId,
    /// The broker to which the clients send their requests, because their route names it. If the
    /// group elects its master, the route may be stale, so that this broker has to forward their
    /// requests.
    entry: Target,
}

pub(crate) fn run(seed: u64) {
    let rng = &mut Rng::with_seed(seed);
    let topology = Topology {
        limits_seed: Some(rng.u64(..)),
        expires_files: false,
        ..Topology::draw(seed, rng)
    };
    let mut history = History::start(topology, rng.u64(..));

    let mut behaviors = BEHAVIORS;
    rng.shuffle(&mut behaviors);
    for (topic, behavior) in behaviors {
        let former_master = history.master(0);
        if topology.mode.elects_master() && rng.bool() {
            change_master(&mut history, rng);
        }

        let master_id = history.master(0);
        let target = |id| Target {
            group: 0,
            address: history.cluster.address(id),
        };
        let stage = Stage {
            clients: Arc::clone(&history.workload.clients),
            topic,
            master_id,
            master: target(master_id),
            entry_id: former_master,
            entry: target(former_master),
        };
        tracing::info!("{topic} at {former_master:?}, with the master {master_id:?}");

        let clients = Arc::clone(&stage.clients);
        let address = stage.master.address.clone();
        let creation = async move { clients.create_topic(&address, topic, "").await };
        assert!(history.cluster.block_on(creation));

        behavior(&mut history, stage, rng);
        history.settle();
    }
}

/// Promotes another member of broker group 0, and waits until the group has settled.
fn change_master(history: &mut History, rng: &mut Rng) {
    let mut candidates = history.cluster.topology.members(0);
    candidates.retain(|id| *id != history.master(0));
    let successor = rng.choice(candidates).unwrap();
    history.apply(&Fault::Promote(successor));

    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        let master = settled_master(&clients, 0, &groups[0]).await?;
        let expected = &groups[0][usize::from(successor.ordinal())];
        ensure!(master == *expected, "{master} is still the master");
        Ok(())
    });
}

/// Runs the ordinary workload until `task` has finished, and returns the task's result.
fn finish<T>(history: &mut History, task: JoinHandle<T>) -> T {
    while !task.is_finished() {
        history.apply(&Fault::WaitMs(POLL_INTERVAL_MS));
    }
    task.now_or_never().unwrap().unwrap()
}

/// Runs `client` beside the ordinary workload, and returns its result.
fn run_client<T: Send + 'static>(
    history: &mut History,
    client: impl Future<Output = T> + Send + 'static,
) -> T {
    let task = history.cluster.clients.spawn(client);
    finish(history, task)
}
