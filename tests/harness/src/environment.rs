//! Helpers for a test's own process and its environment variables.

use std::process::Command;

use fastrand::Rng;

/// The default seed. The property tests use the same one, set in `.cargo/config.toml`.
const DEFAULT_SEED: u64 = 4_907;

/// The environment variable that marks a child process of a simulation. Each child process runs the
/// simulation for one seed.
pub(crate) const CHILD_SEED: &str = "SIMULATION_CHILD_SEED";

/// Whether this test runs on simulated time.
pub fn is_simulated() -> bool {
    env_number(CHILD_SEED).is_some()
}

/// A number from the environment, for manual runs.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// Returns a random number generator and prints its seed. The seed is the value of
/// `ROCKETCLUSTER_SEED` if that is set, and a fixed default otherwise.
pub fn seeded_rng() -> Rng {
    let seed = env_number("ROCKETCLUSTER_SEED").unwrap_or(DEFAULT_SEED);
    println!("ROCKETCLUSTER_SEED={seed}");
    Rng::with_seed(seed)
}

/// Runs `body` in a process without other tests. `test` is the full name of the calling test.
pub async fn run_in_child_process(test: &str, body: impl Future<Output = ()>) {
    const IS_CHILD: &str = "ROCKETCLUSTER_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return body.await;
    }
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test])
        .env(IS_CHILD, "1")
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    // The exit code is also 0 if the name matches no test, so check that one test has passed.
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
