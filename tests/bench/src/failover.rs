//! The failover benchmarks. They measure how long Apache's Java clients wait when their master is
//! killed or stopped. The clients use their default settings. The benchmarks also measure the
//! overhead of elections while nothing fails.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::compare::{BenchContext, BenchResultRow, ComparedBenchMetric, median};
use super::scenarios::{ASYNC, make_topic, sends};
use super::servers::{BenchCluster, BenchDeploymentMode, BrokerImplementation};

const TOPIC: &str = "failover";
const QUEUES: u32 = 4;
/// The default of the clients' `pollNameServerInterval`.
const ROUTE_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Time for the clients to act on a new route.
const ROUTE_SETTLE_TIME: Duration = Duration::from_secs(1);
/// The time between the end of a master's process and its restart.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The time limit for the clients to resume sending and consuming. If they take longer, the
/// measurement fails.
const LIMIT: Duration = Duration::from_secs(180);
/// A master and a slave in sync mode. The master continues alone if the slave fails
/// (`dataDurability: Preferred`).
const SYNC_PAIR: BenchDeploymentMode = BenchDeploymentMode::Controller { sync: true };

/// A line that `java/DefaultClients.java` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientEvent {
    Started,
    Sent,
    Failed,
    Consumed { queue: u32 },
}

impl ClientEvent {
    fn parse(line: &str) -> Option<Self> {
        Some(match line {
            "started" => Self::Started,
            "sent" => Self::Sent,
            "failed" => Self::Failed,
            _ => Self::Consumed {
                queue: line.strip_prefix("consumed ")?.parse().ok()?,
            },
        })
    }

    fn of_all_queues() -> impl Iterator<Item = Self> {
        (0..QUEUES).map(|queue| Self::Consumed { queue })
    }
}

/// The Java process that runs the producer and the consumer.
struct JavaClients {
    process: Child,
    lines: Receiver<(Instant, ClientEvent)>,
    history: Vec<(Instant, ClientEvent)>,
}

impl JavaClients {
    fn start(bench: &BenchContext<'_>, servers: &BenchCluster) -> Result<Self> {
        let mut command = servers.default_clients(&bench.upstream.cache)?;
        let mut process = command.arg(TOPIC).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().context("the clients' output")?;
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            let lines = BufReader::new(output).lines().map_while(Result::ok);
            lines
                .filter_map(|line| ClientEvent::parse(&line))
                .try_for_each(|event| sender.send((Instant::now(), event)))
        });
        Ok(Self {
            process,
            lines,
            history: Vec::new(),
        })
    }

    /// Waits until each of the `missing` events has happened after `since`. Returns the time of the
    /// last one.
    fn wait_for(&mut self, mut missing: Vec<ClientEvent>, since: Instant) -> Result<Instant> {
        loop {
            let left = (since + LIMIT).saturating_duration_since(Instant::now());
            let (time, event) = self
                .lines
                .recv_timeout(left)
                .with_context(|| format!("the clients do not report {missing:?}"))?;
            ensure!(
                time < since + LIMIT,
                "the clients do not report {missing:?}"
            );
            self.history.push((time, event));
            missing.retain(|awaited| time < since || *awaited != event);
            if missing.is_empty() {
                return Ok(time);
            }
        }
    }

    /// Waits until the clients have polled their route again, and have sent and consumed messages
    /// with the new route. `started` is the time of their first poll.
    fn wait_for_next_route(&mut self, started: Instant) -> Result<()> {
        let polled = next_time(started, Instant::now()) + ROUTE_SETTLE_TIME;
        let all = ClientEvent::of_all_queues().chain([ClientEvent::Sent]);
        self.wait_for(all.collect(), polled).map(drop)
    }
}

impl Drop for JavaClients {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the earliest time at or after `now` that lies a whole number of route poll intervals
/// after `first`.
fn next_time(first: Instant, now: Instant) -> Instant {
    let mut time = first;
    while time < now {
        time += ROUTE_POLL_INTERVAL;
    }
    time
}

/// The interruptions that the clients observed during one change of the master.
#[derive(Debug, PartialEq)]
struct ClientGaps {
    /// The longest time without an acknowledged send, in seconds.
    producer: f64,
    /// The longest time for which any one queue delivered no message, in seconds.
    consumer: f64,
    failed_sends: usize,
}

impl ClientGaps {
    /// Computes the longest gaps in `history`, considering only gaps that end after `since`.
    fn of(history: &[(Instant, ClientEvent)], since: Instant) -> Self {
        let times = |kind: ClientEvent| {
            let of_kind = history.iter().filter(move |(_, event)| *event == kind);
            of_kind.map(|(time, _)| *time)
        };
        let longest_gap = |kind| {
            let gaps = times(kind).zip(times(kind).skip(1));
            let gaps = gaps.filter(|(_, end)| *end >= since);
            longest(gaps.map(|(begin, end)| (end - begin).as_secs_f64()))
        };
        Self {
            producer: longest_gap(ClientEvent::Sent),
            consumer: longest(ClientEvent::of_all_queues().map(longest_gap)),
            failed_sends: times(ClientEvent::Failed).filter(|t| *t >= since).count(),
        }
    }
}

fn longest(seconds: impl Iterator<Item = f64>) -> f64 {
    seconds.fold(0.0, f64::max)
}

/// The median and the longest interruption that the clients observed, in seconds. The values cover
/// all master changes that were measured for one broker implementation.
struct FailoverResult {
    producer_median: f64,
    producer_longest: f64,
    consumer_median: f64,
    consumer_longest: f64,
    failed_sends: f64,
}

/// Repeatedly sends this signal to the current master, and restarts that broker each time.
fn change_masters(
    bench: &BenchContext<'_>,
    side: BrokerImplementation,
    mode: BenchDeploymentMode,
    signal: Signal,
) -> Result<FailoverResult> {
    let mut servers = bench.start(side, mode, ASYNC)?;
    make_topic(&servers, TOPIC, QUEUES)?;
    let launched = Instant::now();
    let mut clients = JavaClients::start(bench, &servers)?;
    let started = clients.wait_for(vec![ClientEvent::Started], launched)?;
    clients.wait_for_next_route(started)?;
    let count = u32::try_from(bench.args.events)?;
    let mut all = Vec::new();

    for n in 0..count {
        // How long the clients are interrupted may depend on the time until their next route poll.
        // So spread the master changes evenly over the poll interval.
        let phase = ROUTE_POLL_INTERVAL * (2 * n + 1) / (2 * count);
        let now = Instant::now();
        thread::sleep(next_time(started + phase, now) - now);
        let epoch = servers.wait_for_election(0)?;
        let since = Instant::now();
        servers.restart_master(signal, RESTART_DELAY)?;
        servers.wait_for_election(epoch + 1)?;
        clients.wait_for_next_route(started)?;
        let gaps = ClientGaps::of(&clients.history, since);
        eprintln!(
            "{side:?}, event {} of {count}: producer {:.2} s, consumer {:.2} s, {} failed sends",
            n + 1,
            gaps.producer,
            gaps.consumer,
            gaps.failed_sends
        );
        all.push(gaps);
    }

    let producer = || all.iter().map(|gaps| gaps.producer);
    let consumer = || all.iter().map(|gaps| gaps.consumer);
    Ok(FailoverResult {
        producer_median: median(producer()),
        producer_longest: longest(producer()),
        consumer_median: median(consumer()),
        consumer_longest: longest(consumer()),
        failed_sends: all.iter().map(|gaps| gaps.failed_sends as f64).sum(),
    })
}

/// Returns the rows of the result table for `kill -9`, including Apache's figures if there are any.
fn kill_rows(
    events: usize,
    ours: &FailoverResult,
    apache: Option<&FailoverResult>,
) -> Vec<BenchResultRow> {
    let row = |what: &str, value: fn(&FailoverResult) -> f64, bar: Option<f64>| {
        let what = format!("kill -9: {what} of {events}");
        let row = match bar {
            Some(bar) => BenchResultRow::at_most(what, value(ours), "s", bar),
            None => BenchResultRow::reported(what, value(ours), "s"),
        };
        match apache {
            Some(apache) => row.upstream(value(apache), "s", value(apache) / value(ours)),
            None => row,
        }
    };
    let mut producer_median = row("producer's gap, median", |r| r.producer_median, None);

    if let Some(apache) = apache {
        producer_median.bar = "≥ 5×".to_owned();
        producer_median.met = Some(ours.producer_median * 5.0 <= apache.producer_median);
    }
    vec![
        producer_median,
        row("producer's gap, longest", |r| r.producer_longest, Some(3.5)),
        row("consumer's gap, median", |r| r.consumer_median, None),
        row("consumer's gap, longest", |r| r.consumer_longest, Some(5.0)),
    ]
}

pub(super) fn controller(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let measure = |side| change_masters(bench, side, SYNC_PAIR, Signal::KILL);
    let ours = measure(BrokerImplementation::Ours)?;
    let apache = measure(BrokerImplementation::Original)?;
    Ok(kill_rows(bench.args.events, &ours, Some(&apache)))
}

pub(super) fn dledger(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mode = BenchDeploymentMode::Dledger;
    let ours = change_masters(bench, BrokerImplementation::Ours, mode, Signal::KILL)?;
    Ok(kill_rows(bench.args.events, &ours, None))
}

pub(super) fn switchover(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let ours = change_masters(bench, BrokerImplementation::Ours, SYNC_PAIR, Signal::TERM)?;
    let what = |what: &str| format!("SIGTERM: {what} of {}", bench.args.events);
    Ok(vec![
        BenchResultRow::at_most(what("failed sends, sum"), ours.failed_sends, "sends", 0.0),
        BenchResultRow::reported(what("producer's gap, median"), ours.producer_median, "s"),
        BenchResultRow::reported(what("producer's gap, longest"), ours.producer_longest, "s"),
        BenchResultRow::reported(what("consumer's gap, median"), ours.consumer_median, "s"),
        BenchResultRow::at_most(
            what("consumer's gap, longest"),
            ours.consumer_longest,
            "s",
            2.0,
        ),
    ])
}

pub(super) fn throughput(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let mut lines = Vec::new();
    for (sync, name) in [(true, "sync"), (false, "async")] {
        let mode = BenchDeploymentMode::Slave { sync };
        let fixed = bench.start(BrokerImplementation::Baseline, mode, ASYNC)?;

        // In sync mode, require two in-sync replicas. Otherwise the master could gain speed by
        // dropping its slave from the in-sync set.
        let keys = format!("{ASYNC}minInSyncReplicas={}\n", 1 + u8::from(sync));
        let mode = BenchDeploymentMode::Controller { sync };
        let mut elected = bench.start(BrokerImplementation::Ours, mode, &keys)?;
        let epoch = elected.wait_for_election(0)?;
        for (connections, window) in [(64, 1), (16, 32)] {
            lines.extend(bench.pairs(
                &format!("{name} pair, failover against fixed roles {connections}x{window}"),
                [&fixed, &elected],
                &|servers| sends(servers, connections, window),
                &[ComparedBenchMetric::tps(0.97)],
            )?);
        }

        ensure!(
            elected.wait_for_election(0)? == epoch,
            "the master changed under load"
        );
    }

    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_include_a_single_stalled_queue_but_not_earlier_outages() {
        let begin = Instant::now();
        let at = |second| begin + Duration::from_secs(second);
        let history = [
            (0, "sent"),
            (1, "failed"),
            (20, "sent"),
            (20, "consumed 0"),
            (20, "consumed 1"),
            (22, "failed"),
            (23, "sent"),
            (24, "consumed 0"),
            (27, "consumed 1"),
        ]
        .map(|(second, line)| (at(second), ClientEvent::parse(line).unwrap()));

        let expected = ClientGaps {
            producer: 3.0,
            consumer: 7.0,
            failed_sends: 1,
        };
        assert_eq!(ClientGaps::of(&history, at(21)), expected);
    }
}
