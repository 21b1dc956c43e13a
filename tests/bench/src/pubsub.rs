//! The benchmark rows in which applications send to many topics at a steady rate, while consumers
//! wait in long polls.

use std::time::Duration;

use anyhow::Result;
use bench::load::{self, BenchSubscribers, BenchWorkload};

use super::compare::{BenchContext, BenchResultRow, ComparedBenchMetric};
use super::scenarios::{ASYNC, make_group, make_topic, sends};
use super::servers::{BenchCluster, BenchDeploymentMode, BrokerImplementation};

const SUBSCRIBERS: BenchSubscribers = BenchSubscribers {
    topics: 50,
    consumer_groups: 2,
    connections: 8,
};
pub(super) const REMOTING: [(&str, BenchDeploymentMode); 1] =
    [("remoting", BenchDeploymentMode::Alone)];
pub(super) const GRPC: [(&str, BenchDeploymentMode); 1] = [("gRPC", BenchDeploymentMode::Grpc)];
pub(super) const REPLICATED: [(&str, BenchDeploymentMode); 2] = [
    ("dledger", BenchDeploymentMode::Dledger),
    (
        "2m-2s-sync with failover",
        BenchDeploymentMode::Controller { sync: true },
    ),
];
/// The offered rates, in sends a second.
const RATES: [u32; 2] = [3_000, 10_000];
const CHART_RATES: [u32; 4] = [1_000, 3_000, 6_000, 10_000];
/// The offered rates for gRPC, in sends a second. At the higher rate, the load generator needs most
/// of a core.
const GRPC_RATES: [u32; 2] = [1_000, 3_000];
/// The target for the benchmarks with replicas: our broker may use at most 0.7 times as much CPU
/// time as the earlier build of our broker that it is compared with.
const LEAST_RATIO_WITH_REPLICAS: f64 = 1.0 / 0.7;
/// The target for the comparison with the floor server, which is a minimal server that does only
/// the work that any broker must do. Our broker may cost at most 25% more than that server.
const LEAST_RATIO_TO_FLOOR: f64 = 1.0 / 1.25;

/// Returns the load of the `pubsub` rows. Without a `rate`, one message is in flight at a time.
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

fn start(
    bench: &BenchContext<'_>,
    side: BrokerImplementation,
    mode: BenchDeploymentMode,
) -> Result<BenchCluster> {
    let servers = bench.start(side, mode, ASYNC)?;
    make_topics(&servers)?;
    if mode == BenchDeploymentMode::Grpc {
        let load = workload(&servers, None);
        for group in SUBSCRIBERS.group_names(&load) {
            for topic in SUBSCRIBERS.topic_names(&load) {
                make_group(&servers, &group, &topic, load.queues)?;
            }
        }
    }
    Ok(servers)
}

/// Compares our broker with `other`. `bars` holds the targets for the CPU time and for the median
/// delivery latency.
fn compare(
    bench: &BenchContext<'_>,
    (other, mode): (&BenchCluster, BenchDeploymentMode),
    label: &str,
    bars: [Option<f64>; 2],
) -> Result<Vec<BenchResultRow>> {
    let ours = start(bench, BrokerImplementation::Ours, mode)?;
    let is_grpc = mode == BenchDeploymentMode::Grpc;
    let mut lines = Vec::new();
    let rates: &[u32] = match other.side {
        _ if is_grpc => &GRPC_RATES,
        BrokerImplementation::Original => &CHART_RATES,
        _ => &RATES,
    };
    let load = |servers: &BenchCluster, rate| BenchWorkload {
        grpc: is_grpc.then(|| servers.grpc()),
        ..workload(servers, Some(rate))
    };

    if other.side == BrokerImplementation::Original {
        // Warm up the JVM explicitly. At a fixed send rate, the JIT compiler of a cold JVM uses all
        // spare CPU time. The CPU time per message then stays constant, so a cold JVM would be
        // mistaken for a warm one.
        load::run(&BenchWorkload {
            duration: Duration::from_secs_f64(bench.args.warmup),
            ..load(other, rates[0])
        })?;
    }

    for &rate in rates {
        lines.extend(bench.pairs(
            &format!("{label}, {rate}/s"),
            [other, &ours],
            &|servers| load(servers, rate),
            &ComparedBenchMetric::of_deliveries(rate, bars),
        )?);
    }

    Ok(lines)
}

pub(super) fn against_floor(
    bench: &BenchContext<'_>,
    modes: &[(&str, BenchDeploymentMode)],
) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for &(label, mode) in modes {
        let floor = BenchCluster::floor(&bench.dir.join("floor"), mode)?;
        let bar = Some(LEAST_RATIO_TO_FLOOR);
        let bars = [bar, bar.filter(|_| mode == BenchDeploymentMode::Alone)];
        lines.extend(compare(
            bench,
            (&floor, mode),
            &format!("floor, {label}"),
            bars,
        )?);
    }
    Ok(lines)
}

pub(super) fn against_upstream(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mode = BenchDeploymentMode::Alone;
    let original = start(bench, BrokerImplementation::Original, mode)?;
    compare(bench, (&original, mode), "remoting", [None; 2])
}

pub(super) fn grpc(
    bench: &BenchContext<'_>,
    side: BrokerImplementation,
    cpu_bar: f64,
) -> Result<Vec<BenchResultRow>> {
    let mode = BenchDeploymentMode::Grpc;
    let other = start(bench, side, mode)?;
    let label = match side {
        BrokerImplementation::Original => "gRPC",
        _ => "earlier build, gRPC",
    };
    compare(bench, (&other, mode), label, [Some(cpu_bar), None])
}

pub(super) fn replicated(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for (label, mode) in REPLICATED {
        let earlier = start(bench, BrokerImplementation::EarlierBuild, mode)?;
        let bars = [Some(LEAST_RATIO_WITH_REPLICAS), None];
        lines.extend(compare(
            bench,
            (&earlier, mode),
            &format!("earlier build, {label}"),
            bars,
        )?);
    }
    Ok(lines)
}
