//! Durations and points in time on the command line.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp};

/// Parses a positive duration such as `30s` or `7d`. A day is 24 hours.
pub(crate) fn duration(text: &str) -> Result<Duration> {
    let invalid_duration =
        || format!("`{text}` is not a duration: expected for example 30s, 5m, 12h or 7d");
    let span: Span = text.parse().with_context(invalid_duration)?;
    let signed_duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .with_context(invalid_duration)?;
    let duration = Duration::try_from(signed_duration).with_context(invalid_duration)?;
    if duration.is_zero() {
        bail!(invalid_duration());
    }
    Ok(duration)
}

/// Parses a point in time, which is local time unless it has a UTC offset.
pub(crate) fn at(text: &str) -> Result<Timestamp> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }

    let invalid_time = || {
        format!(
            "`{text}` is not a time: expected 2026-01-31T12:00:00Z, or '2026-01-31 12:00:00' in local time"
        )
    };
    let local: DateTime = text.parse().with_context(invalid_time)?;
    Ok(local
        .to_zoned_datetime(TimeZone::system())
        .with_context(invalid_time)?
        .timestamp())
}

pub(crate) fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

/// The time `period` ago, in milliseconds since 1970.
pub(crate) fn timestamp_ms_ago(period: Duration) -> i64 {
    now_ms().saturating_sub(i64::try_from(period.as_millis()).unwrap_or(i64::MAX))
}
