//! The metrics of quotas: one series for each limit of a user, a topic or a consumer group.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_core::BrokerState;
use broker_core::quota::{QuotaCounters, QuotaLimiter};
use protocol::quota::QuotaKind;
use remoting::metrics::{MetricLabels, MetricsPage};

/// The metric series for one quota limit of a user, a topic or a consumer group.
pub(super) struct QuotaMetricSeries {
    labels: MetricLabels,
    limiter: Arc<QuotaLimiter>,
    kind: QuotaKind,
    limit: u64,
}

/// Returns one series for each quota limit: first for users, then for topics, then for groups.
/// Within each scope, the series are sorted by name.
pub(super) fn series(broker: &BrokerState) -> Vec<QuotaMetricSeries> {
    let mut series = Vec::new();
    for (name, limiter) in broker.metadata.quotas() {
        series.extend(
            limiter
                .quota()
                .limits()
                .map(|(kind, limit)| QuotaMetricSeries {
                    labels: vec![
                        ("scope", limiter.scope().name().to_owned()),
                        ("name", name.clone()),
                        ("quota", kind.name().to_owned()),
                    ],
                    limiter: Arc::clone(&limiter),
                    kind,
                    limit: limit.get(),
                }),
        );
    }
    series
}

/// Adds the metrics of the quotas to `page`: the limit and the usage of each quota, and the
/// requests that it has delayed or refused.
pub(super) fn add(page: &mut MetricsPage, all_series: &[QuotaMetricSeries]) {
    // A concurrency limit caps the number of simultaneous connections or waiting polls. All other
    // quotas are rate limits. Only a rate limit delays requests.
    let (concurrency_limits, rate_limits): (Vec<_>, Vec<_>) =
        all_series.iter().partition(|series| {
            matches!(
                series.kind,
                QuotaKind::Connections | QuotaKind::WaitingPolls
            )
        });

    let limits = all_series
        .iter()
        .map(|series| (series.labels.clone(), series.limit as f64));
    page.gauges(
        "rocketmq_quota_limit",
        "configured quota of a user, a topic or a consumer group on this broker",
        limits.collect(),
    );

    page.counters(
        "rocketmq_quota_charged",
        "messages or bytes that were charged to a rate limit",
        read_counter(rate_limits.iter().copied(), |counters| &counters.usage),
    );
    page.gauges(
        "rocketmq_quota_in_use",
        "connections or waiting polls that currently count towards a quota",
        read_counter(concurrency_limits, |counters| &counters.usage),
    );

    page.counters(
        "rocketmq_quota_delayed_requests",
        "requests that were delayed by a rate limit",
        read_counter(rate_limits.iter().copied(), |counters| {
            &counters.delayed_count
        }),
    );
    let delays_us = read_counter(rate_limits, |counters| &counters.total_delay_us).into_iter();
    page.counters(
        "rocketmq_quota_delay_seconds",
        "total time for which rate limits have delayed requests",
        delays_us
            .map(|(labels, micros)| (labels, micros as f64 / 1e6))
            .collect(),
    );

    page.counters(
        "rocketmq_quota_refused_requests",
        "requests that were rejected because of a quota",
        read_counter(all_series, |counters| &counters.refused_count),
    );
}

fn read_counter<'a>(
    all_series: impl IntoIterator<Item = &'a QuotaMetricSeries>,
    counter: fn(&QuotaCounters) -> &AtomicU64,
) -> Vec<(MetricLabels, u64)> {
    let row = |series: &QuotaMetricSeries| {
        let counter = counter(series.limiter.counters(series.kind));
        (series.labels.clone(), counter.load(Ordering::Relaxed))
    };
    all_series.into_iter().map(row).collect()
}
