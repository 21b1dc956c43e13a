//! Counts the instructions and system calls per message. Unlike timings, these counts hardly change
//! on a busy machine, so they can be checked in CI.

use std::cell::Cell;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bench::load::{self, BenchWorkload, BenchWorkloadKind};
use clap::{Args, ValueEnum};

use super::compare::{BenchContext, BenchResultRow};
use super::pubsub;
use super::scenarios::{self, installed, run_until};
use super::servers::BenchCluster;

#[derive(Args, Debug)]
pub(crate) struct BenchCostCheckArgs {
    /// What to count. Default: everything.
    #[arg(value_enum)]
    counts: Vec<PerMessageCostMetric>,
    /// Directory for the store of the broker. Default: a temporary directory.
    #[arg(long)]
    pub(super) work_dir: Option<PathBuf>,
    /// Directory in which the profiles of callgrind are kept, for `callgrind_annotate`.
    #[arg(long)]
    profiles: Option<PathBuf>,
}

/// A cost per message that is counted in the broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum PerMessageCostMetric {
    /// User instructions of a send.
    Send,
    /// User instructions of a pulled message that is in the memory of the broker.
    Pull,
    /// User instructions of a pulled message that is read from a file.
    PullFromFile,
    /// User instructions of a message that an SQL92 expression with three terms does not match.
    Filter,
    /// How many per cent more instructions a send needs while 10,000 pulls wait at other queues.
    Waiting,
    /// User instructions of a gRPC send.
    GrpcSend,
    /// User instructions of a message that is received and acknowledged with gRPC, with 32 messages
    /// per call.
    GrpcReceive,
    /// User instructions of a message that is received with gRPC and acknowledged by a call of its
    /// own, as stock clients do.
    GrpcAck,
    /// System calls of a send.
    Calls,
    /// Wake-ups of another thread for each send of a single connection.
    HandOffs,
    /// System calls of a send with its deliveries to two waiting consumers and their next pulls.
    DeliveryCalls,
}

impl PerMessageCostMetric {
    /// Returns the highest value of this metric that passes the check. The threshold is a few per
    /// cent above the usual measurement.
    fn threshold(self) -> f64 {
        match self {
            Self::Send => 11_000.0,
            Self::Pull => 820.0,
            Self::PullFromFile => 2_600.0,
            Self::Filter => 1_200.0,
            Self::Waiting => 5.0,
            Self::GrpcSend => 70_000.0,
            Self::GrpcReceive => 23_000.0,
            Self::GrpcAck => 86_000.0,
            Self::Calls => 4.0,
            // No hand-off between threads is expected. The margin allows for threads that wake up
            // periodically.
            Self::HandOffs => 0.02,
            // The number of system calls varies, because the scheduler decides whether a second
            // thread is woken to answer the two waiting pulls.
            Self::DeliveryCalls => 11.0,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::Send => "user instructions per send, 64x1, 1 KiB (callgrind)",
            Self::Pull => "user instructions per pulled message, 1 KiB, 32 a call (callgrind)",
            Self::PullFromFile => {
                "user instructions per pulled message that is read from a file (callgrind)"
            }
            Self::Filter => {
                "user instructions per message that an SQL92 filter looks at (callgrind)"
            }
            Self::Waiting => "% more instructions per send while 10,000 pulls wait (callgrind)",
            Self::GrpcSend => "user instructions per gRPC send, 64x1, 1 KiB (callgrind)",
            Self::GrpcReceive => {
                "user instructions per gRPC message received and acknowledged, 32 a call (callgrind)"
            }
            Self::GrpcAck => "the same with one call for each acknowledgement (callgrind)",
            Self::Calls => "system calls per send, 64x1 (strace)",
            Self::HandOffs => "thread hand-offs per send, 1x1 (futex calls)",
            Self::DeliveryCalls => {
                "system calls per send with two deliveries, one at a time (strace)"
            }
        }
    }

    fn measure(self, bench: &BenchContext<'_>, profiles: Option<&Path>) -> Result<f64> {
        let profile = profiles.map(|dir| dir.join(format!("{self:?}.callgrind")));
        let instructions = |conf, before: BenchSetupFn, measured: BenchWorkloadFn| {
            instructions(bench, conf, before, measured, profile.as_deref())
        };
        match self {
            Self::Send => instructions(CONF, warm, measured_sends),
            Self::Filter => instructions(FILTER, fill_filtered, measured_filter),
            Self::Waiting => {
                let with = instructions(NO_RETENTION, warm_with_pulls, measured_single_sends)?;
                let without = instructions(NO_RETENTION, warm_with_queues, measured_single_sends)?;
                Ok(100.0 * (with / without - 1.0))
            }
            Self::Pull => instructions(CONF, fill, measured_pulls),
            Self::PullFromFile => instructions(SMALL_MEMORY, fill, measured_pulls),
            Self::GrpcSend => instructions(CONF, warm, measured_grpc_sends),
            Self::GrpcReceive => instructions(CONF, fill, |servers| measured_receives(servers, 32)),
            Self::GrpcAck => instructions(CONF, fill, |servers| measured_receives(servers, 1)),
            Self::Calls => Ok(traced(bench, |_| Ok(None), measured_sends)?.0),
            Self::HandOffs => Ok(traced(bench, |_| Ok(None), measured_single_sends)?.1),
            Self::DeliveryCalls => Ok(traced(bench, subscribed_topics, measured_deliveries)?.0),
        }
    }
}

/// A function that puts load on the broker and returns the number of messages.
type BenchWorkloadFn = fn(&BenchCluster) -> Result<u64>;
/// A function that creates topics, files and buffers beforehand, so that this work is not counted.
/// It may return a connection that must stay open.
type BenchSetupFn = fn(&BenchCluster) -> Result<Option<TcpStream>>;

const CONF: &str = "flushDiskType=ASYNC_FLUSH\nworkerThreads=2\n";
/// Settings that leave so little memory for recent messages that most pulls read from files.
const SMALL_MEMORY: &str =
    "flushDiskType=ASYNC_FLUSH\nworkerThreads=2\ntailRingBytes=1048576\nmaxMessageSize=65536\n";
/// Settings that keep retention from running. A retention pass visits every queue. It would run
/// during some measurements but not during others, and so distort the counts.
const NO_RETENTION: &str =
    "flushDiskType=ASYNC_FLUSH\nworkerThreads=2\ncleanResourceInterval=3600000\n";
const FILTER: &str = "flushDiskType=ASYNC_FLUSH\nworkerThreads=2\nenablePropertyFilter=true\n";
/// The number of long polls that are suspended while sends are counted.
const WAITING: u32 = 10_000;
/// How long the suspended long polls would wait for a message.
const WAIT: Duration = Duration::from_secs(3_600);
/// The maximum number of times that a count is measured. The count is reported as too high only if
/// every measurement is too high. Repeating is safe, because noise can only increase a count. The
/// noise comes from the broker's other work, and from the varying number of responses that share a
/// write.
const TRIES: usize = 3;
/// The number of messages to pull. With [`CONF`], all of them are still in the broker's memory.
const TO_PULL: u64 = 8_000;
const WARM_UP_MESSAGES: u64 = 1_000;
/// The number of sends in a measurement. The number is fixed, so that the cost of opening the
/// connections has the same share in the result on slow and fast machines.
const MEASURED_SENDS: u64 = 10_000;
const MEASURED_PULLS: u64 = 100_000;
/// The number of gRPC messages in a measurement. It must be lower than [`TO_PULL`], the number of
/// stored messages, because a consumer group can receive each message only once.
const MEASURED_GRPC_MESSAGES: u64 = 6_000;
/// How long a tracer may take to write its result.
const TRACE_OUTPUT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn measure(bench: &BenchContext<'_>) -> Result<Vec<BenchResultRow>> {
    let counts = PerMessageCostMetric::value_variants().iter();
    let line = |count: &PerMessageCostMetric| {
        let value = count.measure(bench, None)?;
        Ok(BenchResultRow::at_most(
            count.description(),
            value,
            "",
            count.threshold(),
        ))
    };
    tools()?;
    counts.map(line).collect()
}

fn tools() -> Result<()> {
    for program in ["valgrind", "callgrind_control", "strace"] {
        ensure!(installed(program), "{program} is not here");
    }
    Ok(())
}

fn sends(servers: &BenchCluster, connections: usize, messages: u64) -> Result<u64> {
    let load = BenchWorkload::sends(servers.broker, connections, 1);
    run_until(&load, messages)
}

fn warm(servers: &BenchCluster) -> Result<Option<TcpStream>> {
    sends(servers, 64, WARM_UP_MESSAGES)?;
    Ok(None)
}

fn warm_with_pulls(servers: &BenchCluster) -> Result<Option<TcpStream>> {
    warm(servers)?;
    scenarios::make_topic(servers, "Waiting", WAITING)?;
    load::start_long_polls(servers.broker, "Waiting", WAITING, WAIT).map(Some)
}

/// Creates the same queues as [`warm_with_pulls`], but without the suspended pulls. This is the
/// baseline for measuring what suspended pulls add to the cost of a send. The baseline needs the
/// same queues, because the periodic work on queues also adds to that cost, especially on a slow
/// machine.
fn warm_with_queues(servers: &BenchCluster) -> Result<Option<TcpStream>> {
    drop(warm_with_pulls(servers)?);
    warm(servers)
}

fn measured_sends(servers: &BenchCluster) -> Result<u64> {
    sends(servers, 64, MEASURED_SENDS)
}

/// Sends one message at a time, over a single connection. With many connections, the scheduler
/// would determine how many sends share a write. The resulting noise would be larger than the
/// difference in cost that is to be measured.
fn measured_single_sends(servers: &BenchCluster) -> Result<u64> {
    sends(servers, 1, MEASURED_SENDS)
}

/// Creates the topics for the benchmark row `pubsub`, and the files of nearly all their queues.
fn subscribed_topics(servers: &BenchCluster) -> Result<Option<TcpStream>> {
    pubsub::make_topics(servers)?;
    run_until(&pubsub::workload(servers, None), 2 * WARM_UP_MESSAGES)?;
    Ok(None)
}

fn measured_deliveries(servers: &BenchCluster) -> Result<u64> {
    run_until(&pubsub::workload(servers, None), MEASURED_SENDS)
}

/// Sends the messages to be pulled, and pulls some of them so that all lazily created state exists.
fn fill(servers: &BenchCluster) -> Result<Option<TcpStream>> {
    run_until(&BenchWorkload::sends(servers.broker, 4, 4), TO_PULL)?;
    pulls(BenchWorkload::sends(servers.broker, 4, 1), TO_PULL)?;
    Ok(None)
}

fn fill_filtered(servers: &BenchCluster) -> Result<Option<TcpStream>> {
    let load = scenarios::filtered(BenchWorkload::sends(servers.broker, 4, 4));
    run_until(&load, TO_PULL)?;
    filtered_pulls(servers, TO_PULL)?;
    Ok(None)
}

fn pulls(load: BenchWorkload, messages: u64) -> Result<u64> {
    let kind = BenchWorkloadKind::Pull { count: 32 };
    run_until(&BenchWorkload { kind, ..load }, messages)
}

fn filtered_pulls(servers: &BenchCluster, messages: u64) -> Result<u64> {
    let load = BenchWorkload::sends(servers.broker, 4, 1);
    pulls(scenarios::filtering(load), messages)
}

fn measured_grpc_sends(servers: &BenchCluster) -> Result<u64> {
    let load = BenchWorkload {
        grpc: Some(servers.grpc()),
        ..BenchWorkload::sends(servers.broker, 64, 1)
    };
    run_until(&load, MEASURED_GRPC_MESSAGES)
}

fn measured_receives(servers: &BenchCluster, acks_per_call: usize) -> Result<u64> {
    let load = BenchWorkload {
        kind: BenchWorkloadKind::Pop {
            count: 32,
            acknowledge: true,
        },
        grpc: Some(servers.grpc()),
        acks_per_call,
        ..BenchWorkload::sends(servers.broker, 4, 1)
    };
    scenarios::make_group(servers, &load.consumer_group, &load.topic, load.queues)?;
    run_until(&load, MEASURED_GRPC_MESSAGES)
}

fn measured_pulls(servers: &BenchCluster) -> Result<u64> {
    pulls(BenchWorkload::sends(servers.broker, 4, 1), MEASURED_PULLS)
}

fn measured_filter(servers: &BenchCluster) -> Result<u64> {
    filtered_pulls(servers, MEASURED_PULLS)
}

/// Returns the number of user-space instructions that the broker executes per message of the
/// workload `measured`.
fn instructions(
    bench: &BenchContext<'_>,
    conf: &str,
    before: BenchSetupFn,
    measured: BenchWorkloadFn,
    profile: Option<&Path>,
) -> Result<f64> {
    let out = bench.dir.join("callgrind");
    let wrap = [
        "valgrind".to_owned(),
        "--tool=callgrind".to_owned(),
        "--instr-atstart=no".to_owned(),
        format!("--callgrind-out-file={}", out.display()),
    ];
    let servers = bench.start_under(&wrap, conf)?;

    let count = |on: &str| -> Result<()> {
        let output = Command::new("callgrind_control")
            .args(["-i", on, &servers.broker_pid().to_string()])
            .output()?;
        ensure!(
            output.status.success(),
            "callgrind_control: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    };

    let _open = before(&servers)?;
    count("on")?;
    let messages = measured(&servers)?;
    count("off")?;
    drop(servers);
    let totals = written(&out, |text| {
        let line = text
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("totals: "))?;
        line.split_ascii_whitespace().next()?.parse::<f64>().ok()
    })?;

    if let Some(profile) = profile {
        fs::copy(&out, profile).with_context(|| format!("writing {}", profile.display()))?;
    }
    Ok(totals / messages as f64)
}

/// Returns the number of system calls and the number of futex calls per send. The calls that an
/// idle broker makes in the same time are subtracted. Otherwise periodic work would raise the
/// result on a slower machine.
fn traced(
    bench: &BenchContext<'_>,
    before: BenchSetupFn,
    measured: BenchWorkloadFn,
) -> Result<(f64, f64)> {
    let duration = Cell::new(Duration::ZERO);
    let (all, futex, messages) = calls(bench, before, |servers| {
        let began = Instant::now();
        let messages = measured(servers);
        duration.set(began.elapsed());
        messages
    })?;
    let (all_idle, futex_idle, _) = calls(bench, before, |_| {
        std::thread::sleep(duration.get());
        Ok(0)
    })?;
    let per_send = |calls: f64| calls.max(0.0) / messages as f64;
    Ok((per_send(all - all_idle), per_send(futex - futex_idle)))
}

/// Runs a broker under the workload `load`. Returns the number of system calls and the number of
/// futex calls over the broker's lifetime, and the number of messages in the workload.
fn calls(
    bench: &BenchContext<'_>,
    before: BenchSetupFn,
    load: impl Fn(&BenchCluster) -> Result<u64>,
) -> Result<(f64, f64, u64)> {
    let out = bench.dir.join("strace");
    let _ = fs::remove_file(&out);
    let wrap = ["strace", "-D", "-f", "-c", "-o"]
        .map(str::to_owned)
        .into_iter()
        .chain([out.display().to_string()])
        .collect::<Vec<_>>();
    let servers = bench.start_under(&wrap, CONF)?;
    let _open = before(&servers)?;
    let messages = load(&servers)?;

    drop(servers);
    let calls = |text: &str, name: &str| -> Option<f64> {
        let line = text
            .lines()
            .find(|line| line.split_ascii_whitespace().last() == Some(name))?;
        line.split_ascii_whitespace().nth(3)?.parse().ok()
    };
    let all = written(&out, |text| calls(text, "total"))?;
    let text = fs::read_to_string(&out)?;
    Ok((all, calls(&text, "futex").unwrap_or(0.0), messages))
}

/// Waits until the tracer has written its result to `file`, which it does after the traced program
/// has ended. Returns the result as parsed by `read`.
fn written<T>(file: &Path, read: impl Fn(&str) -> Option<T>) -> Result<T> {
    let end = Instant::now() + TRACE_OUTPUT_TIMEOUT;
    loop {
        let text = fs::read_to_string(file).unwrap_or_default();
        if let Some(found) = read(&text) {
            return Ok(found);
        }
        ensure!(Instant::now() < end, "{} holds no result", file.display());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Fails if one of the counts exceeds its threshold in every attempt.
pub(super) fn check(args: &BenchCostCheckArgs) -> Result<()> {
    tools()?;
    let mut left = match &args.counts[..] {
        [] => PerMessageCostMetric::value_variants().to_vec(),
        some => some.to_vec(),
    };
    for _ in 0..TRIES {
        left = super::compare::for_check(args, |bench| {
            let mut over = Vec::new();
            for count in left {
                let value = count.measure(bench, args.profiles.as_deref())?;
                println!(
                    "{}: {value:.3} (at most {})",
                    count.description(),
                    count.threshold()
                );
                if value > count.threshold() {
                    over.push(count);
                }
            }
            Ok(over)
        })
        .context("measuring what a message costs")?;

        if left.is_empty() {
            return Ok(());
        }
    }

    let over: Vec<&str> = left
        .into_iter()
        .map(PerMessageCostMetric::description)
        .collect();
    bail!("over the bar: {}", over.join(", "))
}
