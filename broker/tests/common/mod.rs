//! Helpers for tests with brokers in processes of their own: the processes, and senders whose
//! acknowledgements are checked.

pub(crate) mod load;
pub(crate) mod process;

use std::time::{Duration, Instant};

/// Limit of every wait; long enough for a busy machine.
pub(crate) const LIMIT: Duration = Duration::from_secs(120);

/// A random generator (xorshift) that decides the faults and their times.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        // The first numbers of small seeds would be similar.
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }
}

/// A number from the environment, for manual runs.
pub(crate) fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number")),
    )
}

/// Waits until `so` returns true. `what` is part of the error message.
pub(crate) async fn until(what: &str, mut so: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + LIMIT;
    while !so().await {
        assert!(Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
