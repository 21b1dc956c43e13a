//! Waiting for a condition.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::Instant;

/// The timeout of every wait. It is so long that only a failing test reaches it, even on a busy
/// machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// What a condition returns. `true`, `Some` and `Ok` end the wait.
pub trait PollOutcome {
    type Value;

    /// Returns `Ok` with the value if the condition holds. Otherwise returns `Err` with the text to
    /// report if the wait times out.
    fn into_result(self) -> Result<Self::Value, impl Display>;
}

impl PollOutcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), impl Display> {
        self.then_some(()).ok_or("false")
    }
}

impl<T> PollOutcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, impl Display> {
        self.ok_or("None")
    }
}

impl<T, E: Display> PollOutcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, impl Display> {
        self
    }
}

/// Polls `condition` until it holds, and returns its value. Panics after [`TIMEOUT`].
pub async fn eventually<O: PollOutcome>(
    what: &str,
    mut condition: impl AsyncFnMut() -> O,
) -> O::Value {
    let start = Instant::now();
    loop {
        let pause = match condition().await.into_result() {
            Ok(value) => return value,
            Err(last) => next_pause(start, what, &last),
        };
        tokio::time::sleep(pause).await;
    }
}

/// [`eventually`] for tests without a runtime.
pub fn eventually_blocking<O: PollOutcome>(
    what: &str,
    mut condition: impl FnMut() -> O,
) -> O::Value {
    let start = Instant::now();
    loop {
        match condition().into_result() {
            Ok(value) => return value,
            Err(last) => runtime::thread::sleep(next_pause(start, what, &last)),
        }
    }
}

/// Returns the pause before the next poll. The pause grows with the time already waited, so that
/// polling during a long wait takes little CPU time from the servers.
fn next_pause(start: Instant, what: &str, last: &dyn Display) -> Duration {
    let waited = start.elapsed();
    assert!(waited < TIMEOUT, "timed out: {what}; last result: {last}");
    (waited / 32).clamp(Duration::from_millis(2), Duration::from_millis(50))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_returns_the_first_value() {
        let mut results = [None, None, Some(3), Some(4)].into_iter();
        assert_eq!(eventually("a value", async || results.next()?).await, 3);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out: a leader; last result: no quorum")]
    async fn a_timeout_reports_the_last_error() {
        eventually("a leader", async || Err::<(), _>("no quorum")).await;
    }
}
