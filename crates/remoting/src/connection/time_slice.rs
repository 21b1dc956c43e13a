//! Limits how long a connection handles frames before other connections get their turn.

use std::time::Duration;

use protocol::request_code::{SEND_MESSAGE, SEND_MESSAGE_V2};
use tokio::time::Instant;

/// How long a connection may handle frames without a pause.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(2);
/// A request that sends a single message is so cheap that the clock is read only once for this many
/// of them.
const SENDS_PER_CLOCK_READ: u32 = 16;

/// The time for which a connection's task has been running since it last waited. The default value
/// is a slice that has not begun.
#[derive(Default)]
pub(super) struct TimeSlice {
    started_at: Option<Instant>,
    /// The work since the last [`Self::update`]. The unit is one request that sends a single
    /// message.
    unmeasured_work: u32,
    is_over: bool,
}

impl TimeSlice {
    /// Whether the connection must let other connections run before it handles another frame.
    #[inline]
    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    /// Reports the current time. The first call begins the slice.
    #[inline]
    pub(super) fn update(&mut self, now: Instant) {
        match self.started_at {
            Some(started_at) => self.is_over = now >= started_at + TIME_SLICE,
            None => self.started_at = Some(now),
        }
        self.unmeasured_work = 0;
    }

    /// Records that a request with this code has been handled.
    #[inline]
    pub(super) fn count_request(&mut self, code: i32) {
        self.unmeasured_work += match code {
            SEND_MESSAGE | SEND_MESSAGE_V2 => 1,
            _ => SENDS_PER_CLOCK_READ,
        };
    }

    /// Reads the clock, unless only a few cheap send requests have been handled since it was last
    /// read.
    #[inline]
    pub(super) fn measure(&mut self) {
        if self.unmeasured_work >= SENDS_PER_CLOCK_READ {
            self.update(Instant::now());
        }
    }
}
