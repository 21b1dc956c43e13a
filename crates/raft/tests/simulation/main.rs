//! A deterministic simulation of a dledger group: the real `RaftMember` with a simulated disk,
//! network and clock.
//!
//! `SIMULATION_SEEDS=0..100000` runs more random histories. `SIMULATION_SEEDS=17..18` runs one
//! history and prints its events. The hand-written test cases use the first seed of the range to
//! order their events.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

mod cases;
mod disk;
mod eligibility;
mod flow_control;
mod measure;
mod votes;
mod world;

use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use world::{SimConfig, Simulation};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of random histories in a normal run.
const SEEDS: u64 = 1000;
/// The default of `electionTimeoutMs`.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);
const ELECTION_TICKS: usize = broker_raft::member::ticks_in(ELECTION_TIMEOUT) as usize;

#[test]
fn random_faults_lose_no_acknowledged_record_and_the_group_recovers() {
    let seeds = seeds::selected_seeds(0..SEEDS);
    let next = AtomicU64::new(seeds.start);
    let failed = Mutex::new(Vec::new());
    let told = Mutex::new(world::SimStats::default());

    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(2, |n| n.get()) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end || !failed.lock().unwrap().is_empty() {
                        break;
                    }
                    let run = || Simulation::new(SimConfig::of(seed), false).run();
                    match std::panic::catch_unwind(AssertUnwindSafe(run)) {
                        Ok(of_this) => told.lock().unwrap().add(&of_this),
                        Err(_) => failed.lock().unwrap().push(seed),
                    }
                }
            });
        }
    });

    let failed = failed.into_inner().unwrap();
    assert!(
        failed.is_empty(),
        "seeds {failed:?} failed; {} prints what happened",
        seeds::replay_assignment(failed[0])
    );

    let told = told.into_inner().unwrap();
    println!("seeds {seeds:?}: {told:?}");
    if seeds.start == 0 && seeds.end >= SEEDS {
        // Check that the histories included enough faults, because a simulation without faults
        // would prove nothing.
        told.assert_rich();
    }
}
