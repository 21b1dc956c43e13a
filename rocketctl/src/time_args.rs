//! Durations and points in time on the command line.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp};

pub(crate) fn duration(text: &str) -> Result<Duration> {
    let rule = || format!("`{text}` is no duration: expected for example 30s, 5m, 12h or 7d");
    let span: Span = text.parse().with_context(rule)?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let duration = Duration::try_from(duration.with_context(rule)?).with_context(rule)?;
    if duration.is_zero() {
        bail!(rule());
    }
    Ok(duration)
}

pub(crate) fn at(text: &str) -> Result<Timestamp> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    let rule = || {
        format!(
            "`{text}` is no time: expected 2026-01-31T12:00:00Z, or '2026-01-31 12:00:00' in local time"
        )
    };
    let local: DateTime = text.parse().with_context(rule)?;
    Ok(local
        .to_zoned(TimeZone::system())
        .with_context(rule)?
        .timestamp())
}

pub(crate) fn now_ms() -> i64 {
    Timestamp::now().as_millisecond()
}

pub(crate) fn before(period: Duration) -> i64 {
    now_ms().saturating_sub(i64::try_from(period.as_millis()).unwrap_or(i64::MAX))
}
