//! Whole clusters on simulated time (`docs/adr/0016-simulated-threads.md`).
//!
//! Name servers and brokers are started as in production, and clients know only their ports. A seed
//! chooses a [`topology`] and the episodes of a [`history`]. An episode injects overlapping
//! [`faults`] while a [`workload`] and some [`applications`] run. It then repairs the faults, and
//! ends with an [`audit`] of the [`ledger`].
//!
//! `SIMULATION_SEEDS=from..to` selects other seeds. `RUST_LOG` filters the servers' logs.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod applications;
mod audit;
mod client;
mod cluster;
mod corrupted_histories;
mod corruption;
mod demanding;
mod disk_faults;
mod faults;
mod file_faults;
mod generator;
mod grpc_client;
mod history;
mod ledger;
mod locks;
mod lost_tail;
mod retention;
mod scenarios;
mod session;
mod topology;
mod workload;

use std::ops::Range;

use harness::simulation::{run_seeds, selected_seeds};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The seeds that run by default. `./test.sh system` runs 400 more seeds.
const SEEDS: Range<u64> = 0..100;

#[test]
fn every_history_of_a_cluster_keeps_its_promises() {
    run_seeds(selected_seeds(SEEDS), history::run);
}

#[cfg(target_os = "linux")]
#[test]
fn a_seed_of_a_cluster_replays_exactly() {
    harness::simulation::replay_seeds(selected_seeds(0..2), history::run);
}

#[test]
fn every_history_with_demanding_clients_keeps_its_promises() {
    run_seeds(selected_seeds(demanding::SEEDS), demanding::run);
}

#[test]
fn a_replica_with_a_smaller_disk_frees_space_but_keeps_delayed_messages() {
    run_seeds(selected_seeds(0..2), retention::run);
}

#[test]
fn an_empty_member_gets_the_topics_of_expired_files() {
    run_seeds(selected_seeds(0..2), retention::refill_after_expiry);
}
