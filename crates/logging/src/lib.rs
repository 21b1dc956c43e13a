//! The log of the broker and the name server.
//!
//! Many log lines quote text that a client has chosen, and one request can cause many lines. The
//! formatter guards against both, so that individual log statements need not. It escapes and
//! truncates every value. It also limits the output of each statement, and the total output.

#![warn(missing_docs)]

mod fields;
mod rate_limit;

use std::io::IsTerminal;

use tracing::Subscriber;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::util::SubscriberInitExt;

use crate::fields::SanitizedFields;
pub use crate::fields::split_list;
use crate::rate_limit::RateLimitedFormat;
pub use crate::rate_limit::RateLimiter;

/// The name of the events that form the audit log: `tracing::info!(name: logging::AUDIT, ...)`.
/// These events are exempt from the rate limit.
pub const AUDIT: &str = "audit";

/// Sets up logging to standard error, with the filter in `ROCKETMQ_LOG`. Does nothing if the
/// process has already set up logging.
pub fn init() {
    let filter = EnvFilter::try_from_env("ROCKETMQ_LOG").unwrap_or_else(|_| "info".into());
    let has_colors = std::env::var_os("NO_COLOR").is_none() && std::io::stderr().is_terminal();

    let _ = subscriber(filter, has_colors, std::io::stderr, std::time::Instant::now).try_init();
}

fn subscriber(
    filter: EnvFilter,
    has_colors: bool,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    clock: impl Fn() -> std::time::Instant + Send + Sync + 'static,
) -> impl Subscriber + Send + Sync {
    // Set the colors on the format too. The rate limiter formats each line into a buffer, which
    // does not know whether the writer uses colors.
    let format = tracing_subscriber::fmt::format()
        .with_target(false)
        .with_ansi(has_colors);
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(has_colors)
        .fmt_fields(SanitizedFields)
        .event_format(RateLimitedFormat::new(format, clock))
        .finish()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use parking_lot::Mutex;

    use super::*;
    use crate::fields::{MAX_FIELD_BYTES, MAX_MESSAGE_BYTES};
    use crate::rate_limit::{
        GUARANTEED_BYTES, MAX_LINES_PER_SECOND, MAX_TOTAL_BYTES, VOLUME_PERIOD,
    };

    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Output {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// Returns the lines that `log` writes, without their timestamps. `log` may advance the clock.
    fn lines_of(log: impl FnOnce(&Mutex<Instant>)) -> Vec<String> {
        let output = Output::default();
        let now = Arc::new(Mutex::new(Instant::now()));
        let writer = output.clone();
        let clock = Arc::clone(&now);
        let subscriber = subscriber(
            "debug".into(),
            false,
            move || writer.clone(),
            move || *clock.lock(),
        );
        tracing::subscriber::with_default(subscriber, || log(&now));

        let text = String::from_utf8(output.0.lock().clone()).unwrap();
        let without_time = |line: &str| line.split_once(' ').unwrap().1.trim_start().to_owned();
        text.lines().map(without_time).collect()
    }

    #[test]
    fn no_value_can_begin_a_line() {
        let text = "a\nb\r\u{1b}\u{2028}\u{4e2d}";
        let lines = lines_of(|_| tracing::info!(display = %text, count = 1, "got {text}"));

        let escaped = "a\\nb\\r\\u{1b}\\u{2028}\u{4e2d}";
        assert_eq!(
            lines,
            [format!("INFO got {escaped} display={escaped} count=1")]
        );
    }

    #[test]
    fn long_values_are_truncated() {
        let text = "x".repeat(2 * MAX_MESSAGE_BYTES);
        let lines = lines_of(|_| tracing::warn!(long = %text, short = "kept", "{text}"));

        let message = &text[..MAX_MESSAGE_BYTES];
        let field = &text[..MAX_FIELD_BYTES];
        assert_eq!(
            lines,
            [format!("WARN {message}… long={field}… short=\"kept\"")]
        );
    }

    #[test]
    fn a_list_is_split_between_items_so_that_none_is_truncated() {
        assert_eq!(split_list(""), [""]);
        assert_eq!(split_list("a,b"), ["a,b"]);

        let long = "x".repeat(MAX_FIELD_BYTES);
        assert_eq!(split_list(&format!("a,{long},b")), ["a", &long, "b"]);

        let list = vec!["orders"; 1_000].join(",");
        let parts = split_list(&list);
        assert_eq!(parts.join(","), list);
        assert!(parts.iter().all(|part| part.len() < MAX_FIELD_BYTES));
    }

    #[test]
    fn each_statement_is_rate_limited_except_audit_and_debug_lines() {
        let repeated = || tracing::info!("repeated");
        let lines = lines_of(|now| {
            for _ in 0..MAX_LINES_PER_SECOND + 7 {
                repeated();
                tracing::info!(name: AUDIT, "audit");
                tracing::debug!("detail");
            }
            tracing::info!("other");

            *now.lock() += Duration::from_secs(1);
            repeated();
            repeated();
        });

        let count = |text: &str| lines.iter().filter(|line| *line == text).count();
        assert_eq!(count("INFO repeated"), MAX_LINES_PER_SECOND + 1);
        assert_eq!(count("INFO repeated left_out=7"), 1);
        assert_eq!(count("INFO other"), 1);
        assert_eq!(count("INFO audit"), MAX_LINES_PER_SECOND + 7);
        assert_eq!(count("DEBUG detail"), MAX_LINES_PER_SECOND + 7);
    }

    #[test]
    fn a_flood_from_several_statements_is_bounded_and_hides_no_rare_or_audit_line() {
        let text = "x".repeat(GUARANTEED_BYTES);
        let flood = || {
            tracing::info!("flood {text}");
            tracing::warn!("flood {text}");
        };
        let lines = lines_of(|now| {
            for _ in 0..MAX_LINES_PER_SECOND {
                flood();
            }
            for _ in 0..3 {
                tracing::error!("rare");
                tracing::info!(name: AUDIT, "audit {text}");
            }

            *now.lock() += VOLUME_PERIOD;
            flood();
        });

        let count = |part: &str| lines.iter().filter(|line| line.contains(part)).count();
        let flood_count = count("flood") - count("left_out");
        assert!(flood_count <= MAX_TOTAL_BYTES / text.len(), "{flood_count}");
        assert_eq!(
            [count("rare"), count("audit"), count("left_out")],
            [3, 3, 2]
        );
    }
}
