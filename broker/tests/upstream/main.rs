//! Tests of our broker together with Apache's broker. Our broker runs as a slave of Apache's
//! broker, and vice versa. A running cluster is migrated with the commands of `docs/migration.md`.
//! The tests also record the decisions that Apache's broker makes about users and permissions.
//!
//! `cargo test --workspace --test clients replication` runs these tests, and downloads the jars of
//! Apache's servers. `UPSTREAM_SERVERS` is a directory with `servers-4.9.7/lib` and
//! `servers-5.3.3/lib`, and with `java-4.9.8/lib` for mqadmin.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)] // a panic is how a scenario fails; its lines are read by a script

mod cluster;
mod controller_mode;
mod migration;
mod mixed_replication;
mod pops;
mod requests;
mod users;

use std::num::NonZero;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::cluster::MixedCluster;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() {
    tokio::task::LocalSet::new().run_until(run()).await;
}

async fn run() {
    let Some(jars) = std::env::var_os("UPSTREAM_SERVERS").map(PathBuf::from) else {
        println!(
            "UPSTREAM_SERVERS is not set: run cargo test --workspace --test clients replication"
        );
        std::process::exit(2);
    };
    let only = std::env::args().nth(1).unwrap_or_default();
    let jars = Arc::new(jars);

    // Each scenario runs one or two JVMs, so the number of cores limits how many run at the same
    // time.
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let turns = Rc::new(Semaphore::new(cores));
    let in_turn = |scenario: Pin<Box<dyn Future<Output = String>>>| {
        let turns = Rc::clone(&turns);
        tokio::task::spawn_local(async move {
            let _turn = turns.acquire().await;
            scenario.await
        })
    };
    let mut scenarios = Vec::new();
    let mut number = 0;
    let mut scene = |name: &str| {
        number += 1;
        name.contains(&only)
            .then(|| MixedCluster::new(name, number, &jars))
    };

    // The longest scenario starts first.
    if let Some(scene) = scene("a 5.3.3 group in controller mode is taken over and given back") {
        scenarios.push((
            scene.name.clone(),
            in_turn(Box::pin(controller_mode::taken_over(scene))),
        ));
    }

    if let Some(scene) = scene("a 5.3.3 group in controller mode moves in and back under load") {
        scenarios.push((
            scene.name.clone(),
            in_turn(Box::pin(controller_mode::moved_under_load(scene))),
        ));
    }

    for version in ["4.9.7", "5.3.3"] {
        if let Some(scene) = scene(&format!("our slave follows a {version} master")) {
            scenarios.push((
                scene.name.clone(),
                in_turn(Box::pin(mixed_replication::ours_follows(scene, version))),
            ));
        }
        if let Some(scene) = scene(&format!("a {version} slave follows our master")) {
            scenarios.push((
                scene.name.clone(),
                in_turn(Box::pin(mixed_replication::ours_leads(scene, version))),
            ));
        }
    }

    if let Some(scene) = scene("a 4.9.7 cluster moves with no downtime, as documented") {
        scenarios.push((
            scene.name.clone(),
            in_turn(Box::pin(migration::as_documented(scene))),
        ));
    }

    if let Some(scene) = scene("ours and a 5.3.3 broker take over messages that were popped") {
        scenarios.push((
            scene.name.clone(),
            in_turn(Box::pin(pops::taken_over(scene))),
        ));
    }

    if let Some(scene) = scene("users of 5.3.3 may do what was recorded, and come to our broker") {
        scenarios.push((
            scene.name.clone(),
            // This scenario does not count towards the limit on concurrent scenarios, because it
            // mostly waits on requests that never get a response.
            tokio::task::spawn_local(users::recorded(scene)),
        ));
    }

    let mut passed = 0;
    let mut failed = 0;
    for (name, scenario) in scenarios {
        match scenario.await {
            Ok(said) => {
                passed += 1;
                println!("PASS {name}: {said}");
            }
            Err(_) => {
                failed += 1;
                println!("FAIL {name}");
            }
        }
    }

    println!("{passed} passed, {failed} failed");
    std::process::exit(i32::from(failed > 0));
}
