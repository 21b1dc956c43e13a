//! The rows `pubsub` and `pubsub-floor`: applications send at a steady rate to many topics, while their consumers wait
//! in long polls.

use anyhow::Result;
use bench::load::{BenchSubscribers, BenchWorkload};

use super::compare::{BenchContext, BenchResultRow, ComparedBenchMetric};
use super::scenarios::{ASYNC, make_topic, sends};
use super::servers::{BenchCluster, BenchDeploymentMode, BrokerImplementation};

const SUBSCRIBERS: BenchSubscribers = BenchSubscribers {
    topics: 50,
    consumer_groups: 2,
    connections: 8,
};
/// Sends a second.
const RATES: [u32; 2] = [3_000, 10_000];
/// We may need a quarter more than the floor.
const LEAST_RATIO_TO_FLOOR: f64 = 1.0 / 1.25;

/// Without a rate, one message is on its way at a time.
pub(super) fn workload(servers: &BenchCluster, rate: Option<u32>) -> BenchWorkload {
    BenchWorkload {
        subscribers: Some(SUBSCRIBERS),
        topic: "PubSub".into(),
        queues: 8,
        requests_per_second: rate.map(f64::from),
        ..sends(servers, 16, 256)
    }
}

pub(super) fn make_topics(servers: &BenchCluster) -> Result<()> {
    let load = workload(servers, None);
    let mut topics = SUBSCRIBERS.topic_names(&load).into_iter();
    topics.try_for_each(|topic| make_topic(servers, &topic, load.queues))
}

fn start(bench: &BenchContext<'_>, side: BrokerImplementation) -> Result<BenchCluster> {
    let servers = bench.start(side, BenchDeploymentMode::Alone, ASYNC)?;
    make_topics(&servers)?;
    Ok(servers)
}

fn compare(
    bench: &BenchContext<'_>,
    other: &BenchCluster,
    name: &str,
    bar: Option<f64>,
) -> Result<Vec<BenchResultRow>> {
    let ours = start(bench, BrokerImplementation::Ours)?;
    let mut lines = Vec::new();
    for rate in RATES {
        lines.extend(bench.pairs(
            &format!("{rate}/s against {name},"),
            [other, &ours],
            &|servers| workload(servers, Some(rate)),
            &ComparedBenchMetric::of_deliveries(bar),
        )?);
    }
    Ok(lines)
}

pub(super) fn against_floor(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let floor = BenchCluster::floor(&bench.dir.join("floor"))?;
    compare(bench, &floor, "the floor", Some(LEAST_RATIO_TO_FLOOR))
}

pub(super) fn against_upstream(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let original = start(bench, BrokerImplementation::Original)?;
    compare(bench, &original, "Apache", None)
}
