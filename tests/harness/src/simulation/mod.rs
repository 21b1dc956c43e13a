//! Tests on simulated time (`docs/adr/0016-simulated-threads.md`).

mod log;
mod runner;
mod server;

use std::net::Ipv4Addr;
use std::time::{Duration, UNIX_EPOCH};

use runtime::simulation::Host;
use runtime::task::Handle;

#[cfg(target_os = "linux")]
pub use self::runner::replay_seeds;
pub use self::runner::{run_seeds, step, tolerate_failures};
pub use self::server::SimulatedServer;
pub use seeds::{replay_assignment, selected_seeds};

/// The Unix time at which a simulation starts. Real files have later timestamps, so no file expires
/// during a simulation unless a test makes it expire.
const EPOCH: Duration = Duration::from_secs(1_000_000_000);
/// The number of unread writes that a connection buffers before its sender has to wait.
const TCP_CAPACITY: usize = 4_096;
const LOOPBACK_LATENCY: Duration = Duration::from_millis(2);
/// The limit of a test's simulated time. Only a test that hangs reaches it.
const TEST_LIMIT: Duration = Duration::from_secs(600);

/// Creates a simulation without hosts, in which a network message takes about one `tick` to arrive.
pub fn new(seed: u64, tick: Duration) -> turmoil::Sim<'static> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(UNIX_EPOCH + EPOCH)
        .tick_duration(tick)
        .max_message_latency(Duration::ZERO)
        .tcp_capacity(TCP_CAPACITY)
        .enable_random_order()
        .build()
}

/// Runs `test` as a process of one simulated machine. See
/// [`simulated_test`](crate::simulated_test).
pub fn run_on_one_host(seed: u64, test: fn() -> std::pin::Pin<Box<dyn Future<Output = ()>>>) {
    let mut sim = new(seed, LOOPBACK_LATENCY);
    let process = Host::new(&mut sim, Ipv4Addr::new(10, 0, 0, 1).into()).start_process();
    let test = process.spawn(async move {
        // Start at a random point within a second, because timer messages are due at whole seconds.
        tokio::time::sleep(Duration::from_millis(fastrand::u64(..1_000))).await;
        Handle::current().block_on(test());
    });
    while !test.is_finished() {
        assert!(sim.elapsed() < TEST_LIMIT, "the test does not end");
        step(&mut sim);
    }
}

/// An alternative to `#[tokio::test]`, written as `#[apply(simulated_test!)]`. The test, and the
/// servers that it starts on loopback, run deterministically on simulated time. The test must take
/// its tasks, sockets and wall clock from `runtime`. Set `SIMULATION_SEEDS=from..to` to try other
/// schedules.
#[macro_export]
macro_rules! simulated_test {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        #[test]
        fn $name() {
            $crate::simulation::run_seeds($crate::simulation::selected_seeds(0..1), |seed| {
                $crate::simulation::run_on_one_host(seed, || Box::pin(async $body));
            });
        }
    };
}
