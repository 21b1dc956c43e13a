//! Clocks for blocking code. Unlike `tokio::time`, these clocks keep running while a test has
//! paused tokio's clock, because blocked threads wait in real time.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[cfg(feature = "simulation")]
use crate::simulation::scheduler::is_simulated;

/// The monotonic clock, for the deadline of a blocking wait.
#[inline]
pub fn now() -> Instant {
    #[cfg(feature = "simulation")]
    return crate::simulation::scheduler::now();
    #[cfg(not(feature = "simulation"))]
    Instant::now()
}

/// The monotonic clock, as the time since a fixed moment.
#[inline]
pub fn uptime() -> Duration {
    static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return turmoil::elapsed();
    }
    STARTED.elapsed()
}

/// The wall clock, in milliseconds since 1970.
#[inline]
pub fn unix_ms() -> i64 {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return turmoil::since_epoch().map_or(0, |time| time.as_millis() as i64);
    }
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    since_epoch.map_or(0, |time| time.as_millis() as i64)
}
