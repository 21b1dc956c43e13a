//! A deterministic simulation of a broker group, checked against a reference model.
//!
//! A simulated broker runs the real state, request dispatcher, services and store, but has no
//! sockets and no background threads. A seed chooses the replication mode, and then a sequence of
//! operations. An operation is a request, a step of background work, a transfer of some bytes to
//! the slave, or a fault. At the end the faults stop, and all pending work must complete. The same
//! seed always gives the same history.
//!
//! * [`machine`]: the time.
//! * [`process`]: a running broker.
//! * [`link`]: replication between two brokers.
//! * [`model`]: what the group must contain, for each prefix of its log.
//! * [`history`]: the table of operations, and the loop that draws from it.
//! * [`producers`], [`consumers`], [`lite`], [`lite_expiry`], [`admin`], [`faults`]: the
//!   operations.
//! * [`checks`]: comparisons of a broker with the model, and the end of a history.
//!
//! `SIMULATION_SEEDS=from..to` selects other seeds.

mod admin;
mod checks;
mod client_state;
mod connection;
mod consumers;
mod faults;
mod history;
mod link;
mod lite;
mod lite_expiry;
mod machine;
mod master_startup;
mod model;
mod process;
mod producers;
mod read_errors;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use runtime::sync::Mutex;

use self::history::History;

/// The seeds that run by default. `./test.sh system` runs the seeds after this range, up to 2,000.
const SEEDS: Range<u64> = 0..600;
/// No further seeds are tried after this many have failed.
const MAX_FAILURES: usize = 20;

/// Runs one history. Returns its trace and, if it has failed, the reason.
fn run(seed: u64) -> (Vec<String>, Option<String>) {
    let mut history = History::new(seed);
    let failure = catch_unwind(AssertUnwindSafe(|| history.run())).err();
    let reason = failure.map(|panic| match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => panic.downcast_ref::<&str>().unwrap_or(&"?").to_string(),
    });
    (std::mem::take(&mut history.trace), reason)
}

#[test]
fn every_history_keeps_the_promises_of_its_mode() {
    let seeds = Mutex::new(harness::simulation::selected_seeds(SEEDS));
    let failures = Mutex::new(BTreeMap::new());
    let next_seed = || {
        let goes_on = failures.lock().len() < MAX_FAILURES;
        seeds.lock().next().filter(|_| goes_on)
    };
    let work = || {
        while let Some(seed) = next_seed() {
            if let (trace, Some(reason)) = run(seed) {
                failures.lock().insert(seed, (trace, reason));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });

    let failures = failures.into_inner();
    let Some((seed, (trace, _))) = failures.first_key_value() else {
        return;
    };
    println!("The history of seed {seed}:\n{}", trace.join("\n"));
    for (seed, (_, reason)) in &failures {
        println!("seed {seed}: {}", reason.replace('\n', " "));
    }
    let assignment = harness::simulation::replay_assignment(*seed);

    panic!("replay with {assignment} cargo test -p broker --lib every_history");
}

/// Runs seeds that once revealed bugs, and that lie outside the range of seeds that CI runs. Adding
/// an operation to the simulation changes the history of every seed, so these seeds must then be
/// replaced.
#[test]
fn regression_seeds_of_the_simulation_pass() {
    for (seed, fault) in [
        (
            2_779,
            "a master with the tables of its acting slave forgets lite subscriptions",
        ),
        (
            32_617,
            "an empty master takes progress that its slave has cut off",
        ),
        (
            34_753,
            "an empty master takes the tables of a slave that has just restarted",
        ),
    ] {
        assert_eq!(run(seed).1, None, "{fault}");
    }
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..24 {
        let (first, _) = run(seed);
        let (second, _) = run(seed);
        let difference = first.iter().zip(&second).find(|(a, b)| a != b);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
    }
}
