//! End-to-end tests on a real Kubernetes, with the Helm chart, the examples, unmodified clients in
//! pods, and failures.
//!
//! `run.sh` builds the images, starts a cluster (or uses the one in `E2E_KUBECONFIG`), loads the
//! images and runs this program. Each scenario has its own namespaces, which enforce the pod
//! security standard "restricted". An argument selects the scenarios whose name contains it. There
//! are no fixed sleeps: every wait checks a condition, has a limit, and reports what it saw last.

mod access;
mod backup;
mod clients;
mod console;
mod credentials;
mod deletions;
mod disaster;
mod failover;
mod helm;
mod kubernetes;
mod maintenance;
mod migration;
mod pools;
mod replicated;
mod resilience;
mod scaling;
mod scenarios;
mod security;
mod spec;
mod stats;
mod tenants;
mod topics;

use std::num::NonZero;
use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use futures::{FutureExt as _, StreamExt as _};
use kubernetes::TestEnvironment;
use scenarios::{SCENARIOS, Scenario};

/// The time limit of a scenario. A wait within a scenario fails on its own if the observed state
/// stops changing. This limit catches the remaining case, in which the state keeps changing
/// forever.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Returns how many scenarios run at the same time, based on the number of cores. Scenarios spend
/// most of their time waiting.
fn concurrency() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get) + 1
}

fn main() -> ExitCode {
    let filters: Vec<String> = std::env::args()
        .skip(1)
        .filter(|a| !a.starts_with('-'))
        .collect();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("no runtime: {e}");
            return ExitCode::FAILURE;
        }
    };

    match runtime.block_on(run(&filters)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("{e:#}");
            ExitCode::FAILURE
        }
    }
}

enum ScenarioOutcome {
    Ok,
    Ignored,
    Failed,
}

async fn run(filters: &[String]) -> Result<bool> {
    let began = Instant::now();
    let chosen: Vec<&Scenario> = SCENARIOS
        .iter()
        .filter(|s| filters.is_empty() || filters.iter().any(|f| s.name.contains(f.as_str())))
        .collect();
    let filtered_out = SCENARIOS.len() - chosen.len();
    println!("\nrunning {} tests", chosen.len());
    let world = TestEnvironment::connect().await.context("the cluster")?;
    world
        .install_operator(&world.tag)
        .await
        .context("installing the operator with helm")?;

    // Scenarios that disturb others run alone at the end.
    let (alone, together): (Vec<_>, Vec<_>) = chosen.into_iter().partition(|s| s.alone);
    let mut outcomes: Vec<ScenarioOutcome> = futures::stream::iter(together)
        .map(|scenario| run_one(&world, scenario))
        .buffer_unordered(concurrency())
        .collect()
        .await;
    for scenario in alone {
        outcomes.push(run_one(&world, scenario).await);
    }

    world
        .stats
        .publish(&world.root, &world.description())
        .context("the table of figures")?;
    let count =
        |wanted: fn(&ScenarioOutcome) -> bool| outcomes.iter().filter(|o| wanted(o)).count();
    let failed = count(|o| matches!(o, ScenarioOutcome::Failed));
    println!(
        "\ntest result: {}. {} passed; {failed} failed; {} ignored; 0 measured; {filtered_out} filtered out; finished in {:.2}s\n",
        if failed == 0 { "ok" } else { "FAILED" },
        count(|o| matches!(o, ScenarioOutcome::Ok)),
        count(|o| matches!(o, ScenarioOutcome::Ignored)),
        began.elapsed().as_secs_f64(),
    );
    Ok(failed == 0)
}

async fn run_one(world: &TestEnvironment, scenario: &Scenario) -> ScenarioOutcome {
    if let Some(reason) = (scenario.unless)(world) {
        println!("test {} ... ignored, {reason}", scenario.name);
        return ScenarioOutcome::Ignored;
    }
    let began = Instant::now();
    let result = tokio::time::timeout(
        SCENARIO_TIMEOUT,
        AssertUnwindSafe(run_scenario(world, scenario)).catch_unwind(),
    )
    .await;

    let result = match result {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => Err(anyhow!(
            "panicked: {}",
            panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("?")
        )),
        Err(_) => Err(anyhow!("not done after {SCENARIO_TIMEOUT:?}")),
    };

    let seconds = began.elapsed().as_secs_f64();
    let outcome = match result {
        Ok(()) => {
            println!("test {} ... ok <{seconds:.1}s>", scenario.name);
            ScenarioOutcome::Ok
        }
        Err(e) => {
            println!(
                "test {} ... FAILED <{seconds:.1}s>\n{e:#}\n{}",
                scenario.name,
                world.diagnosis(scenario.name).await
            );
            ScenarioOutcome::Failed
        }
    };

    world.delete_namespaces(scenario.name).await;
    outcome
}

async fn run_scenario(world: &TestEnvironment, scenario: &Scenario) -> Result<()> {
    let space = world.namespace(scenario.name).await?;
    (scenario.play)(space).await
}
