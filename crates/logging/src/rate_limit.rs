//! Limits how many lines each log statement writes per second.

use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The maximum number of lines that one log statement writes per second.
pub(crate) const MAX_LINES_PER_SECOND: usize = 200;

/// Formats events with `inner`, but drops those that exceed their statement's rate. The statement's
/// next line reports the number of dropped lines in the field `left_out`.
///
/// Audit events are never dropped. Neither are debug and trace events, because whoever has enabled
/// them wants all of them.
pub(crate) struct RateLimitedFormat<F, C> {
    inner: F,
    clock: C,
    limiters: Mutex<HashMap<Identifier, RateLimiter>>,
}

/// Admits a limited number of log lines per second, and counts the others.
pub struct RateLimiter {
    max_lines_per_second: usize,
    window_start: Instant,
    written_count: usize,
    dropped_count: usize,
}

impl RateLimiter {
    /// Creates a limiter whose first second begins at `now`.
    pub fn new(max_lines_per_second: usize, now: Instant) -> Self {
        Self {
            max_lines_per_second,
            window_start: now,
            written_count: 0,
            dropped_count: 0,
        }
    }

    /// Counts a line. Returns `None` if the line must be dropped. Otherwise returns the number of
    /// lines that were dropped since the last written line.
    pub fn admit(&mut self, now: Instant) -> Option<usize> {
        if now.saturating_duration_since(self.window_start) >= Duration::from_secs(1) {
            self.window_start = now;
            self.written_count = 0;
        }

        if self.written_count == self.max_lines_per_second {
            self.dropped_count += 1;
            return None;
        }
        self.written_count += 1;
        Some(std::mem::take(&mut self.dropped_count))
    }
}

impl<F, C: Fn() -> Instant> RateLimitedFormat<F, C> {
    pub(crate) fn new(inner: F, clock: C) -> Self {
        Self {
            inner,
            clock,
            limiters: Mutex::default(),
        }
    }

    /// Like [`RateLimiter::admit`], for the statement that has produced `event`.
    fn admit(&self, event: &Event<'_>) -> Option<usize> {
        let metadata = event.metadata();
        let is_verbose = *metadata.level() >= Level::DEBUG;
        if is_verbose || metadata.name() == crate::AUDIT {
            return Some(0);
        }

        let now = (self.clock)();
        let mut limiters = self.limiters.lock();
        let limiter = limiters
            .entry(metadata.callsite())
            .or_insert_with(|| RateLimiter::new(MAX_LINES_PER_SECOND, now));
        limiter.admit(now)
    }
}

impl<S, N, F, C> FormatEvent<S, N> for RateLimitedFormat<F, C>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
    C: Fn() -> Instant,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        match self.admit(event) {
            None => Ok(()),
            Some(0) => self.inner.format_event(context, writer, event),
            Some(dropped_count) => {
                let mut line = String::new();
                self.inner
                    .format_event(context, Writer::new(&mut line), event)?;
                writeln!(writer, "{} left_out={dropped_count}", line.trim_end())
            }
        }
    }
}
