//! Limits how many lines each log statement writes per second, and how many bytes all statements
//! write together.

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
/// The period to which [`MAX_TOTAL_BYTES`] and [`GUARANTEED_BYTES`] apply.
pub(crate) const VOLUME_PERIOD: Duration = Duration::from_secs(10);
/// The limit on the bytes that all log statements together write in one [`VOLUME_PERIOD`]. Once it
/// is reached, a statement may write only if it has not yet used its [`GUARANTEED_BYTES`].
pub(crate) const MAX_TOTAL_BYTES: usize = 320 << 10;
/// Each statement may write this many bytes per period, even after [`MAX_TOTAL_BYTES`] is reached.
/// So a flood of lines cannot hide rare errors or role changes.
pub(crate) const GUARANTEED_BYTES: usize = 2 << 10;

/// Formats events with `inner`, but drops those that exceed their statement's rate or the total
/// volume. The statement's next line reports the number of dropped lines in the field `left_out`.
///
/// Audit events are never dropped. Neither are debug and trace events, because whoever has enabled
/// them wants all of them.
pub(crate) struct RateLimitedFormat<F, C> {
    inner: F,
    clock: C,
    usage: Mutex<Usage>,
}

/// The recent output of the log statements, measured against the limits.
struct Usage {
    period_start: Instant,
    /// The bytes that all log statements together have written in the current `VOLUME_PERIOD`.
    total_bytes: usize,
    statements: HashMap<Identifier, StatementUsage>,
}

struct StatementUsage {
    limiter: RateLimiter,
    /// The bytes that this log statement has written in the current `VOLUME_PERIOD`.
    bytes: usize,
}

impl Usage {
    /// Like [`RateLimiter::admit`], for a line of the statement `callsite`.
    fn admit(&mut self, callsite: Identifier, now: Instant) -> Option<usize> {
        if now.saturating_duration_since(self.period_start) >= VOLUME_PERIOD {
            self.period_start = now;
            self.total_bytes = 0;
            for statement in self.statements.values_mut() {
                statement.bytes = 0;
            }
        }

        let statement = self
            .statements
            .entry(callsite)
            .or_insert_with(|| StatementUsage {
                limiter: RateLimiter::new(MAX_LINES_PER_SECOND, now),
                bytes: 0,
            });
        if self.total_bytes >= MAX_TOTAL_BYTES && statement.bytes >= GUARANTEED_BYTES {
            statement.limiter.dropped_count += 1;
            return None;
        }
        statement.limiter.admit(now)
    }

    /// Counts the bytes of a line that was admitted.
    fn record(&mut self, callsite: &Identifier, bytes: usize) {
        self.total_bytes += bytes;
        if let Some(statement) = self.statements.get_mut(callsite) {
            statement.bytes += bytes;
        }
    }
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
        let usage = Usage {
            period_start: clock(),
            total_bytes: 0,
            statements: HashMap::new(),
        };
        Self {
            inner,
            clock,
            usage: Mutex::new(usage),
        }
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
        let metadata = event.metadata();
        let is_verbose = *metadata.level() >= Level::DEBUG;
        if is_verbose || metadata.name() == crate::AUDIT {
            return self.inner.format_event(context, writer, event);
        }

        let now = (self.clock)();
        let admission = self.usage.lock().admit(metadata.callsite(), now);
        let Some(dropped_count) = admission else {
            return Ok(());
        };

        // Format the line without holding the lock, because formatting a value may itself log.
        let mut line = String::new();
        self.inner
            .format_event(context, Writer::new(&mut line), event)?;
        if dropped_count > 0 {
            line = format!("{} left_out={dropped_count}\n", line.trim_end());
        }

        self.usage.lock().record(&metadata.callsite(), line.len());
        writer.write_str(&line)
    }
}
