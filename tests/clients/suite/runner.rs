//! Selects, schedules and reports the tests. Rust's standard test runner is not used, because it
//! can neither start long tests first nor run a test alone.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::{LazyLock, mpsc};
use std::time::Instant;
use std::{fs, thread};

use clap::Parser;

use crate::context::{Outcome, SharedCluster, TestContext};
use crate::settings::{Implementation, SETTINGS, run_directory};
use crate::{compatibility, migration, mqadmin, setup};

/// The number of concurrent tests per core. A test spends about half of its time waiting. With more
/// concurrent tests, JVMs that are still loading classes would exceed the fixed timeouts of mqadmin
/// and rocketmq-streams.
const TESTS_PER_CORE: usize = 2;
/// The name of the test that runs last and compares the results of the run with the documentation.
const COMPATIBILITY_TEST: &str = "compatibility";

#[derive(Parser)]
struct Arguments {
    /// The tests to run; `go` also selects `go::default-timeouts`. The default is all.
    names: Vec<String>,
    /// Only print the names of the tests.
    #[arg(long)]
    list: bool,
    /// Also print the checks that have passed.
    #[arg(long, alias = "nocapture")]
    show_output: bool,
    /// How many tests run at once. The default depends on the number of cores.
    #[arg(long)]
    test_threads: Option<NonZero<usize>>,
}

/// When a test runs. Tests start in the order of the variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Schedule {
    /// The test takes minutes, so it starts first. Otherwise it would still be running after all
    /// other tests have finished.
    First,
    Normal,
    /// The test saturates the shared cluster, so it waits for the normal tests.
    Saturating,
    /// The test has short timeouts, so no other test runs at the same time.
    Alone,
}

impl Schedule {
    fn waits_for(self, running: Self) -> bool {
        matches!(
            (self, running),
            (Self::Alone, _) | (Self::Saturating, Self::Normal)
        )
    }
}

pub(crate) struct Test {
    name: String,
    packages: BTreeSet<String>,
    needs_our_servers: bool,
    schedule: Schedule,
    body: Box<dyn Fn(&TestContext) + Sync>,
}

impl Test {
    pub(crate) fn new(
        name: impl Into<String>,
        body: impl Fn(&TestContext) + Sync + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            packages: BTreeSet::new(),
            needs_our_servers: false,
            schedule: Schedule::Normal,
            body: Box::new(body),
        }
    }

    /// Declares which of the packages that `install.sh` installs are needed by this test.
    pub(crate) fn needs<const N: usize>(mut self, packages: [&str; N]) -> Self {
        self.packages.extend(packages.map(str::to_owned));
        self
    }

    /// Skips the test when it would run against Apache's servers (`SERVERS=java`).
    pub(crate) fn only_ours(mut self) -> Self {
        self.needs_our_servers = true;
        self
    }

    pub(crate) fn schedule(mut self, schedule: Schedule) -> Self {
        self.schedule = schedule;
        self
    }

    fn has_name(&self, name: &str) -> bool {
        self.name == name || self.name.split("::").next() == Some(name)
    }

    fn is_selected(&self, names: &[String]) -> bool {
        (names.is_empty() || names.iter().any(|name| self.has_name(name)))
            && (!self.needs_our_servers || SETTINGS.servers == Implementation::Ours)
            && (self.schedule != Schedule::Alone || SETTINGS.scenarios.is_none())
    }
}

pub(crate) fn run(mut tests: Vec<Test>) -> ExitCode {
    let arguments = Arguments::parse();
    for name in &arguments.names {
        let exists = name == COMPATIBILITY_TEST || tests.iter().any(|test| test.has_name(name));
        assert!(exists, "there is no test {name}; see --list");
    }
    let total = tests.len() + 1;
    tests.retain(|test| test.is_selected(&arguments.names));
    tests.sort_by_key(|test| test.schedule);
    let mut names: Vec<_> = tests.iter().map(|test| test.name.as_str()).collect();
    names.extend(compatibility::applies().then_some(COMPATIBILITY_TEST));
    if arguments.list {
        names.iter().for_each(|name| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }

    let unavailable = prepare(&tests);
    let start = Instant::now();
    println!("\nrunning {} tests", names.len());
    let (runnable, ignored): (Vec<_>, Vec<_>) = tests
        .iter()
        .partition(|test| test.packages.is_disjoint(&unavailable));
    for test in &ignored {
        println!(
            "test {} ... ignored, its client could not be installed",
            test.name
        );
    }
    assert!(
        !runnable.is_empty() || names == [COMPATIBILITY_TEST],
        "nothing ran"
    );
    let mut outcomes = run_concurrently(&runnable, &arguments);
    if compatibility::applies() {
        let outcome = run_one(COMPATIBILITY_TEST, &arguments, || {
            compatibility::check_page(&outcomes);
            Vec::new()
        });
        outcomes.insert(COMPATIBILITY_TEST, outcome);
    }

    let failed = print_failures(&outcomes);
    if run_directory().exists() {
        if failed > 0 || SETTINGS.keep_files {
            println!("\nlogs and stores are in {}", run_directory().display());
        } else {
            fs::remove_dir_all(run_directory()).unwrap();
        }
    }
    println!(
        "\ntest result: {}. {} passed; {failed} failed; {} ignored; 0 measured; {} filtered out; \
         finished in {:.2}s\n",
        if failed == 0 { "ok" } else { "FAILED" },
        outcomes.len() - failed,
        ignored.len(),
        total - names.len(),
        start.elapsed().as_secs_f64(),
    );
    ExitCode::from(u8::from(failed > 0))
}

/// Installs and builds what the tests need. Returns the packages that are unavailable.
fn prepare(tests: &[Test]) -> BTreeSet<String> {
    let has_test = |name| tests.iter().any(|test| test.name == name);
    if !tests.is_empty() && SETTINGS.name_server == Implementation::Ours {
        setup::build_programs(has_test(mqadmin::ROCKETCTL_TEST));
    }
    if has_test(migration::REPLICATION_TEST) {
        LazyLock::force(&setup::UPSTREAM_SUITE);
    }

    // The run directory may be left over from an earlier run that had the same process id.
    if run_directory().exists() {
        fs::remove_dir_all(run_directory()).unwrap();
    }
    let mut packages: BTreeSet<_> = tests
        .iter()
        .flat_map(|test| test.packages.clone())
        .collect();

    if let Implementation::Apache { version } = SETTINGS.servers {
        packages.insert(format!("servers-{version}"));
    }
    setup::install(&packages)
}

fn run_concurrently<'a>(tests: &[&'a Test], arguments: &Arguments) -> BTreeMap<&'a str, Outcome> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let limit = arguments
        .test_threads
        .map_or(TESTS_PER_CORE * cores, NonZero::get);
    let shared = &SharedCluster::default();
    let (sender, finished) = mpsc::channel();
    let mut running = BTreeMap::new();
    let mut outcomes = BTreeMap::new();

    thread::scope(|scope| {
        for test in tests {
            while running.len() >= limit
                || running
                    .values()
                    .any(|other| test.schedule.waits_for(*other))
            {
                let (name, outcome) = finished.recv().unwrap();
                running.remove(name);
                outcomes.insert(name, outcome);
            }
            let name = test.name.as_str();
            let sender = &sender;
            running.insert(name, test.schedule);
            let body = move || TestContext::run(name, shared, &test.body);
            thread::Builder::new()
                .name(name.to_owned())
                .spawn_scoped(scope, move || {
                    sender.send((name, run_one(name, arguments, body)))
                })
                .unwrap();
        }
    });

    outcomes.extend(finished.try_iter());
    if let Some(cluster) = shared.get() {
        cluster.sandbox.stop_servers();
    }
    outcomes
}

/// Runs one test and prints its outcome. `body` returns the checks that have passed.
fn run_one(name: &str, arguments: &Arguments, body: impl FnOnce() -> Vec<String>) -> Outcome {
    let start = Instant::now();
    let result = catch_unwind(AssertUnwindSafe(body));
    let seconds = start.elapsed().as_secs_f64();
    let Ok(checks) = result else {
        println!("test {name} ... FAILED <{seconds:.1}s>");
        return Outcome::Failed;
    };
    if arguments.show_output {
        checks
            .iter()
            .for_each(|check| println!("PASS {name}: {check}"));
    }
    println!("test {name} ... ok <{seconds:.1}s>");
    Outcome::Passed { checks }
}

/// Prints the failed tests, and returns their number.
fn print_failures(outcomes: &BTreeMap<&str, Outcome>) -> usize {
    let failed = outcomes
        .iter()
        .filter(|(_, outcome)| matches!(outcome, Outcome::Failed));
    let names: Vec<_> = failed.map(|(name, _)| *name).collect();
    if !names.is_empty() {
        println!("\nfailures:\n    {}", names.join("\n    "));
    }
    names.len()
}
