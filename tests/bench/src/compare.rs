//! The command `bench compare`. It runs Apache RocketMQ (upstream) and our broker alternately (A B
//! A B …) under the same load, and prints the medians of the paired ratios. Some rows measure only
//! our broker and have absolute targets ("bars").

use std::cell::RefCell;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bench::load::{self, BenchLoadReport, BenchWorkload};
use clap::{Args, ValueEnum};

use super::cost::{self, BenchCostCheckArgs};
use super::servers::{self, BenchCluster, BenchDeploymentMode, BrokerImplementation};
use super::servers::{Upstream, VERSION_4, VERSION_5};
use super::summary::{BenchScenarioResult, DeliveryTime, SavedBenchResults, ThroughputRatio};
use super::{failover, lite, pubsub, scenarios};

#[derive(Args, Debug)]
pub(crate) struct BenchCompareArgs {
    /// What to measure; `all` measures every row except those that need an earlier build.
    #[arg(
        long,
        value_enum,
        default_value = "send,start,memory",
        value_delimiter = ','
    )]
    rows: Vec<BenchScenario>,
    /// The version of Apache RocketMQ to compare with. Rows that need a feature of 5.x always use
    /// 5.5.0.
    #[arg(long, default_value = VERSION_4, value_parser = [VERSION_4, VERSION_5], conflicts_with = "write")]
    upstream: String,
    /// Number of pairs of runs for each load.
    #[arg(long, default_value_t = 5)]
    pub(super) pairs: usize,
    /// Duration of each run, in seconds. For loads with waiting consumers it is rounded up to a
    /// multiple of 10.
    #[arg(long, default_value_t = 5.0)]
    pub(super) duration: f64,
    /// Maximum time to warm up upstream before a measurement, in seconds. It keeps getting faster
    /// until the JIT has compiled the hot code.
    #[arg(long, default_value_t = 180.0)]
    pub(super) warmup: f64,
    /// Loads of the row `send`: connections × requests in flight, separated by commas.
    #[arg(long, default_value = "16x1,64x1,16x32", value_delimiter = ',')]
    pub(super) loads: Vec<String>,
    /// Number of messages of the row `backlog`, 100 B each; each needs 300 bytes on disk. Also the
    /// number of messages of 1 KiB that are popped in the rows `grpc` and `pop`.
    #[arg(long, default_value_t = 1_000_000)]
    pub(super) backlog: u64,
    /// In the row `first-second`, the first second is compared with this many seconds after it.
    #[arg(long, default_value_t = 60.0)]
    pub(super) minute: f64,
    /// Number of master changes in the rows `failover`, `switchover` and `dledger-failover`. Each
    /// takes 30 to 60 s.
    #[arg(long, default_value_t = 10)]
    pub(super) events: usize,
    /// A directory on a slow device, for the row `throttled`.
    #[arg(long)]
    pub(super) throttled_dir: Option<PathBuf>,
    /// Write the results into this Markdown file, between the marks of each row, and update its
    /// summary and its chart.
    #[arg(long)]
    write: Option<PathBuf>,
    /// Directory for the servers' stores (15 GB at most by default). Default: a temporary
    /// directory.
    #[arg(long)]
    work_dir: Option<PathBuf>,
}

/// A scenario, which produces one block of results. Its name also appears in the marks of the
/// Markdown file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum BenchScenario {
    /// 1,000 to 10,000 sends a second to 50 topics, on which two consumer groups wait: CPU per
    /// send, and delivery latency.
    Pubsub,
    /// The load of `pubsub`, compared with a minimal server that does only the reads and writes
    /// that no broker can avoid.
    PubsubFloor,
    /// The load of `pubsub` with gRPC clients, compared with Apache's proxy and broker 5.5.0 in one
    /// process.
    PubsubGrpc,
    /// The load of `pubsub-grpc`, compared with our earlier build in ROCKETCLUSTER_EARLIER_BIN.
    EarlierGrpc,
    /// The load of `pubsub` in a dledger group and in controller mode, compared with our earlier
    /// build in ROCKETCLUSTER_EARLIER_BIN.
    EarlierReplicated,
    /// The load of `send`, compared with our earlier build in ROCKETCLUSTER_EARLIER_BIN.
    EarlierSend,
    /// The row `pubsub-floor` with gRPC clients.
    FloorGrpc,
    /// The row `pubsub-floor` with two replicas, and with one.
    FloorReplicated,
    /// p99 of sends on 64 connections, at 80 % of the rate that upstream sustains.
    TailLatency,
    /// Closed-loop sends with ASYNC_FLUSH (each response triggers the next send): TPS, broker CPU
    /// per message, p50, p99.
    Send,
    /// Open-loop sends at 5,000 a second, regardless of the responses: p50, p99.
    Open,
    /// TPS with SYNC_FLUSH at 1x1, 16x1, 64x1.
    SyncFlush,
    /// Transactions: CPU per committed message, and messages per second.
    Transactions,
    /// CPU per message of pulls with 32 messages from memory.
    Pull,
    /// One consumer with an SQL92 expression that one in a thousand messages matches.
    Filter,
    /// Delayed messages: a million that are pending, and a hundred thousand that become due at the
    /// same time.
    Timers,
    /// Memory, idle and with 100 connections.
    Memory,
    /// Sends that are signed, with the accounts of `plain_acl.yml`.
    Signed,
    /// Sends over TLS 1.3; upstream encrypts with OpenSSL.
    Tls,
    /// Start, reload and memory with 10,000 users that have 100,000 permissions, for both kinds of
    /// access control.
    Access,
    /// The console with 50 brokers and 5,000 topics: page load times, its memory, and the load that
    /// it puts on the brokers.
    Console,
    /// Startup time: from process start to registration with an empty store, and from
    /// `rocketctl up` until the cluster is ready.
    Start,
    /// Time from kill -9 to the next registration, with a million messages and with ten thousand
    /// queues.
    Restart,
    /// CPU per message when messages go round-robin to 4 or to 10,000 queues.
    Queues,
    /// gRPC clients, compared with Apache's proxy and broker 5.5.0 in one process: sends, and
    /// receives of 32 messages with their acknowledgements.
    Grpc,
    /// Pops and acknowledgements as in the row `grpc`, but over remoting.
    Pop,
    /// A million popped messages that are not acknowledged; an idle broker with a port for gRPC.
    Leases,
    /// A million lite topics: memory, files, and the time from kill -9 to the next registration.
    LiteTopics,
    /// 100,000 lite topics with 1,000 consumers: memory and CPU, compared with Apache 5.5.0.
    LiteConsumers,
    /// Sends to 100,000 lite topics, compared with our ordinary sends.
    LiteSends,
    /// Time to change one topic among 10,000, compared with one among ten.
    TopicChange,
    /// How much slower sends get while a consumer reads a backlog from its beginning.
    Backlog,
    /// Latency of sends under ASYNC_FLUSH while every fdatasync takes 200 ms (strace).
    Stall,
    /// Latency of sends under ASYNC_FLUSH on a slow device (--throttled-dir).
    Throttled,
    /// TPS of the first second after a start, compared with the time after it.
    FirstSecond,
    /// User instructions, system calls and thread switches per message (valgrind, strace).
    Cost,
    /// SYNC_MASTER with a slave, compared with upstream's, and with our own ASYNC_MASTER.
    SyncMaster,
    /// A dledger group of three.
    Dledger,
    /// How long Java clients with default settings wait after kill -9 of their master, in
    /// controller mode; compared with Apache 5.5.0.
    Failover,
    /// How long Java clients with default settings wait when our master is stopped with SIGTERM.
    Switchover,
    /// How long Java clients with default settings wait after kill -9 of the leader of our dledger
    /// group.
    DledgerFailover,
    /// Sends to our pair in controller mode, compared with our pair with fixed roles.
    FailoverThroughput,
    All,
}

impl BenchScenario {
    fn all() -> impl Iterator<Item = Self> {
        use BenchScenario::{All, EarlierGrpc, EarlierReplicated, EarlierSend};
        let rows = Self::value_variants().iter().copied();
        rows.filter(|row| !matches!(row, All | EarlierGrpc | EarlierReplicated | EarlierSend))
    }
}

/// The name of the summary section in the Markdown file. The section's start and end markers
/// contain this name.
const SUMMARY: &str = "summary";
/// Marks a row that was measured while upstream's broker was still warming up.
const NOT_WARM: &str = " †";

/// Seconds at the beginning of each run that are not measured.
const SHORT_WARMUP: f64 = 1.0;

/// The interval in seconds at which our broker syncs its queues and index under light load. Loads
/// with subscribers are measured for a multiple of this interval, so that the result includes the
/// cost of the syncs.
const SYNC_PERIOD: f64 = 10.0;

/// The duration of each run while upstream warms up, in seconds.
pub(super) const WARMING_RUN: f64 = 3.0;
/// The window size for detecting the end of the warm-up. The latest `WARM_RUNS` runs are compared
/// with the `WARM_RUNS` runs before them.
const WARM_RUNS: usize = 4;
/// Upstream's broker counts as warm once its CPU time per message falls by no more than this
/// fraction from one window of runs to the next.
const WARMUP_TOLERANCE: f64 = 0.02;

/// The fraction of the disk that must be free to compare brokers. Upstream's broker deletes files
/// above 75 % usage.
const MIN_FREE_DISK: f64 = 0.25;
/// The fraction of the disk that must be free for `bench check`. Our broker rejects sends above 90
/// % usage.
const MIN_FREE_DISK_FOR_CHECK: f64 = 0.12;

/// Settings and directories of a run.
pub(super) struct BenchContext<'a> {
    pub(super) args: &'a BenchCompareArgs,
    pub(super) dir: PathBuf,
    /// The fraction of the disk that must be free.
    least_free: f64,
    pub(super) upstream: Upstream,
    /// How long upstream was warmed up for each load; this is printed with the table.
    warmed: RefCell<Vec<String>>,
}

/// A line of the result table.
#[derive(Debug)]
pub(super) struct BenchResultRow {
    pub(super) what: String,
    pub(super) original: String,
    pub(super) ours: String,
    pub(super) better: String,
    pub(super) range: String,
    pub(super) bar: String,
    pub(super) met: Option<bool>,
    /// Set if the row compares our throughput with upstream's.
    pub(super) throughput: Option<ThroughputRatio>,
    /// Set if the row compares our delivery latency with upstream's.
    pub(super) delivery: Option<DeliveryTime>,
}

impl BenchResultRow {
    /// An absolute result of our broker that must not be above `bar`.
    pub(super) fn at_most(what: impl Into<String>, ours: f64, unit: &str, bar: f64) -> Self {
        BenchResultRow {
            what: what.into(),
            original: "–".into(),
            ours: format!("{} {unit}", format_number(ours)),
            better: "–".into(),
            range: String::new(),
            bar: format!("≤ {bar} {unit}"),
            met: Some(ours <= bar),
            throughput: None,
            delivery: None,
        }
    }

    /// An absolute result of our broker that is only reported and has no target.
    pub(super) fn reported(what: impl Into<String>, ours: f64, unit: &str) -> Self {
        BenchResultRow {
            bar: "–".into(),
            met: None,
            ..Self::at_most(what, ours, unit, f64::MAX)
        }
    }

    pub(super) fn upstream(self, value: f64, unit: &str, better: f64) -> Self {
        BenchResultRow {
            original: format!("{} {unit}", format_number(value)),
            better: format!("{better:.2}×"),
            ..self
        }
    }
}

/// Formats a number with three significant digits and thousands separators.
fn format_number(value: f64) -> String {
    match value.abs() {
        v if v >= 1000.0 => {
            let digits = format!("{value:.0}");
            let mut out = String::new();
            for (n, digit) in digits.chars().enumerate() {
                if n > 0 && digit.is_ascii_digit() && (digits.len() - n) % 3 == 0 {
                    out.push(',');
                }
                out.push(digit);
            }
            out
        }
        v if v >= 100.0 => format!("{value:.0}"),
        v if v >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// A metric that is compared between the two runs of a pair.
pub(super) struct ComparedBenchMetric {
    what: &'static str,
    unit: &'static str,
    value: fn(&BenchLoadReport) -> f64,
    more_is_better: bool,
    /// The minimum ratio that meets the target, if there is a target.
    bar: Option<f64>,
    /// The position of the metric in the delivery chart: the offered rate in sends per second, and
    /// the percentile. This is set only if the metric is a delivery latency.
    delivery_chart_point: Option<(u32, u8)>,
}

impl ComparedBenchMetric {
    pub(super) fn tps(bar: f64) -> Self {
        ComparedBenchMetric {
            what: "TPS",
            unit: "/s",
            value: |r| r.messages_per_second,
            more_is_better: true,
            bar: Some(bar),
            delivery_chart_point: None,
        }
    }

    pub(super) fn cpu(bar: f64) -> Self {
        ComparedBenchMetric {
            what: "broker CPU per message",
            unit: "µs",
            value: |r| r.broker_cpu_us_per_message.unwrap_or(f64::NAN),
            more_is_better: false,
            bar: Some(bar),
            delivery_chart_point: None,
        }
    }

    pub(super) fn p50() -> Self {
        ComparedBenchMetric {
            what: "p50",
            unit: "ms",
            value: |r| r.p50_ms,
            more_is_better: false,
            bar: None,
            delivery_chart_point: None,
        }
    }

    /// Returns the metrics of a load with subscribers, with the given targets for the CPU time and
    /// for the median latency.
    pub(super) fn of_deliveries(rate: u32, [bar, p50_bar]: [Option<f64>; 2]) -> [Self; 3] {
        [
            ComparedBenchMetric {
                what: "broker CPU per send",
                bar,
                ..Self::cpu(0.0)
            },
            ComparedBenchMetric {
                what: "p50 until delivery",
                value: |r| r.delivery_p50_ms.unwrap_or(f64::NAN),
                bar: p50_bar,
                delivery_chart_point: Some((rate, 50)),
                ..Self::p50()
            },
            ComparedBenchMetric {
                what: "p99 until delivery",
                value: |r| r.delivery_p99_ms.unwrap_or(f64::NAN),
                delivery_chart_point: Some((rate, 99)),
                ..Self::p50()
            },
        ]
    }

    pub(super) fn p99(bar: Option<f64>) -> Self {
        ComparedBenchMetric {
            what: "p99",
            value: |r| r.p99_ms,
            bar,
            ..Self::p50()
        }
    }
}

pub(super) fn run(args: &BenchCompareArgs) -> Result<()> {
    ensure!((1..=50).contains(&args.pairs), "--pairs: 1 to 50");
    ensure!((1..=1_000).contains(&args.events), "--events: 1 to 1,000");
    let rows: Vec<BenchScenario> = if args.rows.contains(&BenchScenario::All) {
        BenchScenario::all().collect()
    } else {
        args.rows.clone()
    };

    if let Some(file) = &args.write {
        let text =
            fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
        find_marks(&text, SUMMARY)?;
        for row in &rows {
            find_marks(&text, &name_of(*row))
                .with_context(|| format!("{} has no place for the row", file.display()))?;
        }
    }

    let name = format!("bench-compare-{}", std::process::id());
    let bench = BenchContext {
        args,
        dir: args
            .work_dir
            .clone()
            .unwrap_or_else(std::env::temp_dir)
            .join(name),
        least_free: MIN_FREE_DISK,
        upstream: Upstream {
            version: args.upstream.clone(),
            cache: cache_dir()?,
        },
        warmed: RefCell::default(),
    };

    let run = describe_run();
    println!("{run}");
    let mut failed = Vec::new();
    for row in rows {
        eprintln!("row {} …", name_of(row));
        fs::create_dir_all(&bench.dir)?;
        let lines = bench.row(row);
        let _ = fs::remove_dir_all(&bench.dir);
        match lines {
            Ok(lines) => {
                let text = bench.render(&lines);
                print!("\n{}:\n{text}", name_of(row));
                if let Some(file) = &args.write {
                    write_between_marks(file, &name_of(row), &text)?;
                    update_summary(file, row, &run, lines)?;
                }
            }
            // If one row cannot be measured on this machine, continue with the others.
            Err(error) => {
                eprintln!("row {}: {error:#}", name_of(row));
                failed.push(name_of(row));
                bench.warmed.take();
            }
        }
    }

    ensure!(failed.is_empty(), "not measured: {}", failed.join(", "));
    Ok(())
}

fn update_summary(
    page: &Path,
    row: BenchScenario,
    run: &str,
    lines: Vec<BenchResultRow>,
) -> Result<()> {
    let mut results = SavedBenchResults::load(page)?;
    results.replace(BenchScenarioResult {
        scenario: name_of(row),
        run: run.to_owned(),
        missed: lines
            .iter()
            .filter(|line| line.met == Some(false))
            .map(|line| line.what.clone())
            .collect(),
        deliveries: lines.iter().filter_map(|line| line.delivery).collect(),
        throughput: lines
            .into_iter()
            .filter_map(|line| line.throughput)
            .collect(),
    });
    results.save(page)?;
    write_between_marks(page, SUMMARY, &results.summary())
}

/// Runs a measurement of our broker alone, in a directory of its own.
pub(super) fn for_check<T>(
    args: &BenchCostCheckArgs,
    measure: impl FnOnce(&BenchContext<'_>) -> Result<T>,
) -> Result<T> {
    let name = format!("bench-check-{}", std::process::id());
    let args = BenchCompareArgs {
        rows: Vec::new(),
        upstream: String::new(),
        pairs: 1,
        duration: 1.0,
        warmup: 1.0,
        loads: Vec::new(),
        backlog: 0,
        minute: 1.0,
        events: 0,
        throttled_dir: None,
        write: None,
        work_dir: args.work_dir.clone(),
    };

    let bench = BenchContext {
        dir: args
            .work_dir
            .clone()
            .unwrap_or_else(std::env::temp_dir)
            .join(name),
        args: &args,
        least_free: MIN_FREE_DISK_FOR_CHECK,
        upstream: Upstream::default(),
        warmed: RefCell::default(),
    };
    fs::create_dir_all(&bench.dir)?;

    let measured = measure(&bench);
    let _ = fs::remove_dir_all(&bench.dir);
    measured
}

fn cache_dir() -> Result<PathBuf> {
    Ok(std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|h| PathBuf::from(h).join(".cache")))
        .context("neither XDG_CACHE_HOME nor HOME is set")?
        .join("rocketcluster"))
}

fn name_of(row: BenchScenario) -> String {
    row.to_possible_value()
        .map_or_else(String::new, |value| value.get_name().to_owned())
}

impl BenchContext<'_> {
    fn row(&self, row: BenchScenario) -> Result<Vec<BenchResultRow>> {
        match row {
            BenchScenario::Pubsub => pubsub::against_upstream(self),
            BenchScenario::PubsubFloor => pubsub::against_floor(self, &pubsub::REMOTING),
            BenchScenario::FloorGrpc => pubsub::against_floor(self, &pubsub::GRPC),
            BenchScenario::FloorReplicated => pubsub::against_floor(self, &pubsub::REPLICATED),
            BenchScenario::PubsubGrpc => pubsub::grpc(self, BrokerImplementation::Original, 5.0),
            BenchScenario::EarlierGrpc => {
                pubsub::grpc(self, BrokerImplementation::EarlierBuild, 2.0)
            }
            BenchScenario::EarlierReplicated => pubsub::replicated(self),
            BenchScenario::EarlierSend => scenarios::send(self, BrokerImplementation::EarlierBuild),
            BenchScenario::TailLatency => scenarios::tail_latency(self),
            BenchScenario::Send => scenarios::send(self, BrokerImplementation::Original),
            BenchScenario::Open => scenarios::open(self),
            BenchScenario::Transactions => scenarios::transactions(self),
            BenchScenario::SyncFlush => scenarios::sync_flush(self),
            BenchScenario::Pull => scenarios::pull(self),
            BenchScenario::Filter => scenarios::filter(self),
            BenchScenario::Timers => scenarios::timers(self),
            BenchScenario::Grpc => scenarios::grpc(self),
            BenchScenario::Pop => scenarios::pop(self),
            BenchScenario::Leases => scenarios::leases(self),
            BenchScenario::LiteTopics => lite::many(self),
            BenchScenario::LiteConsumers => lite::consumers(self),
            BenchScenario::LiteSends => lite::send(self),
            BenchScenario::TopicChange => scenarios::topic_change(self),
            BenchScenario::Memory => scenarios::memory(self),
            BenchScenario::Signed => scenarios::signed(self),
            BenchScenario::Tls => scenarios::tls(self),
            BenchScenario::Access => scenarios::access(self),
            BenchScenario::Console => super::console::measure(self),
            BenchScenario::Start => scenarios::start(self),
            BenchScenario::Restart => scenarios::restart(self),
            BenchScenario::Queues => scenarios::queues(self),
            BenchScenario::Backlog => scenarios::backlog(self),
            BenchScenario::Stall => scenarios::stall(self),
            BenchScenario::Throttled => scenarios::throttled(self),
            BenchScenario::FirstSecond => scenarios::first_second(self),
            BenchScenario::Cost => cost::measure(self),
            BenchScenario::SyncMaster => scenarios::sync_master(self),
            BenchScenario::Dledger => scenarios::dledger(self),
            BenchScenario::Failover => failover::controller(self),
            BenchScenario::Switchover => failover::switchover(self),
            BenchScenario::DledgerFailover => failover::dledger(self),
            BenchScenario::FailoverThroughput => failover::throughput(self),
            BenchScenario::All => bail!("`all` is not a row"),
        }
    }

    pub(super) fn start(
        &self,
        side: BrokerImplementation,
        mode: BenchDeploymentMode,
        extra: &str,
    ) -> Result<BenchCluster> {
        self.check_space()?;
        let dir = self.dir.join(match side {
            BrokerImplementation::Original => "original",
            BrokerImplementation::Baseline | BrokerImplementation::EarlierBuild => "baseline",
            BrokerImplementation::Ours => "ours",
        });
        servers::start(side, mode, &dir, &self.upstream, extra)
    }

    /// Starts only our servers. The broker is run through the wrapper command `wrap`, such as
    /// strace.
    pub(super) fn start_under(&self, wrap: &[String], extra: &str) -> Result<BenchCluster> {
        self.check_space()?;
        let dir = self.dir.join("ours");
        servers::start_under(
            wrap,
            BrokerImplementation::Ours,
            BenchDeploymentMode::Grpc,
            &dir,
            &self.upstream,
            extra,
        )
    }

    /// Starts only our servers, in another directory.
    pub(super) fn start_in(&self, dir: &Path, extra: &str) -> Result<BenchCluster> {
        servers::start(
            BrokerImplementation::Ours,
            BenchDeploymentMode::Alone,
            dir,
            &self.upstream,
            extra,
        )
    }

    /// Fails if the disk is nearly full, because brokers would then reject sends and distort the
    /// result.
    fn check_space(&self) -> Result<()> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let free = disk.f_bavail as f64 / (disk.f_blocks - disk.f_bfree + disk.f_bavail) as f64;
        ensure!(
            free > self.least_free,
            "{}: only {:.0} % of the disk is free, and {:.0} % are needed; see --work-dir",
            self.dir.display(),
            free * 100.0,
            self.least_free * 100.0
        );
        Ok(())
    }

    /// Runs the same load alternately on the two clusters that are compared. `load` returns the
    /// load for one cluster. Each cluster is paused while the other is measured.
    pub(super) fn pairs(
        &self,
        label: &str,
        [original, ours]: [&BenchCluster; 2],
        load: &dyn Fn(&BenchCluster) -> BenchWorkload,
        measures: &[ComparedBenchMetric],
    ) -> Result<Vec<BenchResultRow>> {
        self.prepared_pairs(label, [original, ours], &|_| Ok(()), load, measures)
    }

    /// Like [`Self::pairs`], but calls `prepare` before each run.
    pub(super) fn prepared_pairs(
        &self,
        label: &str,
        [original, ours]: [&BenchCluster; 2],
        prepare: &dyn Fn(&BenchCluster) -> Result<()>,
        load: &dyn Fn(&BenchCluster) -> BenchWorkload,
        measures: &[ComparedBenchMetric],
    ) -> Result<Vec<BenchResultRow>> {
        let measure =
            |servers: &BenchCluster, seconds: f64, warmup: f64| -> Result<BenchLoadReport> {
                // Flush the dirty pages of the previous run, so that this run does not pay for
                // them.
                rustix::fs::sync();
                servers.freeze(false)?;
                prepare(servers)?;
                let report = load::run(&BenchWorkload {
                    warmup: Duration::from_secs_f64(warmup),
                    duration: Duration::from_secs_f64(seconds),
                    ..load(servers)
                });
                servers.freeze(true)?;
                report
            };

        original.freeze(true)?;
        ours.freeze(true)?;
        let upstream_warm = if original.side == BrokerImplementation::Original {
            let (warm, warmed) = self.warm(|| measure(original, WARMING_RUN, 0.0))?;
            eprintln!("{label}: {warmed}");
            self.warmed.borrow_mut().push(format!("{label} {warmed}"));
            Some(warm)
        } else {
            measure(original, SHORT_WARMUP, 0.0)?;
            None
        };

        measure(ours, SHORT_WARMUP, 0.0)?;
        let seconds = match load(ours).subscribers {
            Some(_) => (self.args.duration / SYNC_PERIOD).ceil() * SYNC_PERIOD,
            None => self.args.duration,
        };
        let mut pairs = Vec::new();

        for n in 1..=self.args.pairs {
            let a = measure(original, seconds, SHORT_WARMUP)?;
            let b = measure(ours, seconds, SHORT_WARMUP)?;
            if a.failures > 0 {
                ensure!(
                    upstream_warm.is_some(),
                    "the other side failed: {:?}",
                    a.first_failure
                );
                let failed = format!("{label} had {} failures in pair {n}", a.failures);
                self.warmed.borrow_mut().push(failed);
            }

            eprintln!("{label} pair {n}: {}", describe_pair(&a, &b));
            ensure!(
                b.failures == 0,
                "ours refused {} messages: {:?}",
                b.failures,
                b.first_failure
            );
            pairs.push((a, b));
        }

        original.freeze(false)?;
        ours.freeze(false)?;
        Ok(measures
            .iter()
            .map(|m| m.line(label, upstream_warm, &pairs))
            .collect())
    }

    /// Puts load on upstream's broker until the broker stops getting faster. Returns whether the
    /// broker has warmed up within the time limit, and a text that summarizes the warm-up.
    pub(super) fn warm(&self, run: impl Fn() -> Result<BenchLoadReport>) -> Result<(bool, String)> {
        let mut costs = Vec::new();
        let mut seconds = 0.0;
        loop {
            // Judge the warm-up by the CPU time per message. The throughput would be less reliable,
            // because other programs also use the machine. A run may yield no value, because a cold
            // JVM may complete no message.
            let report = run()?;
            costs.extend(report.broker_cpu_us_per_message);
            seconds += WARMING_RUN;
            if has_stabilized(&costs) {
                return Ok((true, format!("warm after {seconds:.0} s")));
            }
            if seconds >= self.args.warmup {
                ensure!(
                    !costs.is_empty(),
                    "upstream has completed no message in {seconds:.0} s: {:?}",
                    report.first_failure
                );
                return Ok((false, format!("still getting faster after {seconds:.0} s")));
            }
            self.check_space()?;
        }
    }

    fn render(&self, lines: &[BenchResultRow]) -> String {
        let mut t = String::new();
        let warmed = self.warmed.take();
        if !warmed.is_empty() {
            let _ = writeln!(t, "Upstream: {}.\n", warmed.join("; "));
        }
        let _ = writeln!(
            t,
            "| | {} | ours | better by | range | bar | met |\n|---|---|---|---|---|---|---|",
            if lines.iter().any(|line| line.original != "–") {
                "compared with"
            } else {
                "–"
            }
        );

        for line in lines {
            let _ = writeln!(
                t,
                "| {} | {} | {} | {} | {} | {} | {} |",
                line.what,
                line.original,
                line.ours,
                line.better,
                line.range,
                line.bar,
                match line.met {
                    Some(true) => "yes",
                    Some(false) => "**no**",
                    None => "–",
                }
            );
        }

        t
    }
}

/// Describes this benchmark run by the date, the Git commit of the current directory, and the
/// machine.
fn describe_run() -> String {
    let commit = Command::new("git")
        .args(["describe", "--always", "--dirty", "--exclude=*"])
        .output()
        .ok()
        .filter(|output| output.status.success())
        .map_or("unknown".into(), |output| {
            String::from_utf8_lossy(&output.stdout).into_owned()
        });
    format!(
        "{}, commit {}, {} cores, Linux {}, {}",
        jiff::Timestamp::now().strftime("%Y-%m-%d"),
        commit.trim(),
        std::thread::available_parallelism().map_or(0, usize::from),
        fs::read_to_string("/proc/sys/kernel/osrelease")
            .unwrap_or_default()
            .trim(),
        cpu_model(),
    )
}

fn cpu_model() -> String {
    fs::read_to_string("/proc/cpuinfo")
        .unwrap_or_default()
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(": "))
        .map_or_else(
            || "CPU unknown".to_owned(),
            |(_, name)| name.trim().to_owned(),
        )
}

fn describe_pair(a: &BenchLoadReport, b: &BenchLoadReport) -> String {
    let cpu = |r: &BenchLoadReport| r.broker_cpu_us_per_message.unwrap_or(f64::NAN);
    let mut text = format!(
        "{:.0}/s and {:.0}/s; {:.1} and {:.1} µs; p99 {:.2} and {:.2} ms",
        a.messages_per_second,
        b.messages_per_second,
        cpu(a),
        cpu(b),
        a.p99_ms,
        b.p99_ms,
    );

    if a.failures + b.failures > 0 {
        let _ = write!(text, "; failures {} and {}", a.failures, b.failures);
    }
    if b.void {
        let _ = write!(
            text,
            "; the generator used {:.2} cores against ours: ours is at least this fast",
            b.client_cores
        );
    }

    text
}

impl ComparedBenchMetric {
    /// Builds the result row of a metric. `upstream_warm` is `None` if our broker is compared with
    /// itself.
    fn line(
        &self,
        label: &str,
        upstream_warm: Option<bool>,
        pairs: &[(BenchLoadReport, BenchLoadReport)],
    ) -> BenchResultRow {
        let better: Vec<f64> = pairs
            .iter()
            .map(|(a, b)| {
                let a = (self.value)(a);
                let b = (self.value)(b);
                if self.more_is_better { b / a } else { a / b }
            })
            .collect();
        let middle = median(better.iter().copied());
        let (low, high) = better
            .iter()
            .fold((f64::MAX, f64::MIN), |(l, h), &x| (l.min(x), h.max(x)));
        let other = median(pairs.iter().map(|pair| (self.value)(&pair.0)));
        let ours = median(pairs.iter().map(|pair| (self.value)(&pair.1)));
        let mark = if upstream_warm == Some(false) {
            NOT_WARM
        } else {
            ""
        };

        BenchResultRow {
            throughput: upstream_warm
                .filter(|_| self.more_is_better)
                .map(|warm| ThroughputRatio {
                    load: label.to_owned(),
                    median: middle,
                    low,
                    high,
                    warm,
                }),
            delivery: upstream_warm
                .filter(|warm| *warm)
                .and(self.delivery_chart_point)
                .map(|(rate, percentile)| DeliveryTime {
                    rate,
                    percentile,
                    upstream_ms: other,
                    ours_ms: ours,
                }),
            what: format!("{label}{mark} {}", self.what),
            original: format!("{} {}", format_number(other), self.unit),
            ours: format!("{} {}", format_number(ours), self.unit),
            better: format!("{middle:.2}×"),
            range: format!("{low:.2}–{high:.2}×"),
            bar: self.bar.map_or("–".into(), |bar| {
                format!("≥ {}×", (bar * 100.0).round() / 100.0)
            }),
            met: self.bar.map(|bar| middle >= bar),
        }
    }
}

/// Returns whether the CPU time per message has stopped falling over the latest runs.
fn has_stabilized(costs: &[f64]) -> bool {
    let Some((before, last)) = costs
        .last_chunk::<{ 2 * WARM_RUNS }>()
        .map(|runs| runs.split_at(WARM_RUNS))
    else {
        return false;
    };
    let [before, last] = [before, last].map(|runs| median(runs.iter().copied()));
    last >= before * (1.0 - WARMUP_TOLERANCE)
}

/// Parses `16x32`: connections, and requests in flight on each.
pub(super) fn shape(text: &str) -> Result<(usize, usize)> {
    text.split_once(['x', '×'])
        .and_then(|(c, w)| Some((c.parse().ok()?, w.parse().ok()?)))
        .with_context(|| format!("--loads {text}: expected CONNECTIONSxWINDOW, as 16x32"))
}

pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut v: Vec<f64> = values.collect();
    v.sort_by(f64::total_cmp);
    match v.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => v[n / 2],
        n => (v[n / 2 - 1] + v[n / 2]) / 2.0,
    }
}

/// Returns the range of `text` between the start and end markers of `row`.
fn find_marks(text: &str, row: &str) -> Result<std::ops::Range<usize>> {
    let begin = format!("<!-- bench {row}: begin -->\n");
    let end = format!("<!-- bench {row}: end -->");
    let from = text
        .find(&begin)
        .with_context(|| format!("no mark {}", begin.trim()))?
        + begin.len();
    let length = text[from..]
        .find(&end)
        .with_context(|| format!("no mark {end} behind {}", begin.trim()))?;
    Ok(from..from + length)
}

fn write_between_marks(file: &Path, row: &str, text: &str) -> Result<()> {
    let mut old =
        fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
    old.replace_range(find_marks(&old, row)?, text);
    fs::write(file, old)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::{CHART, DELIVERY_CHART};

    fn page() -> PathBuf {
        PathBuf::from("../../docs/benchmarks.md")
    }

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(median([3.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([4.0, 1.0].into_iter()), 2.5);
    }

    #[test]
    fn the_original_is_warm_when_it_gets_no_faster() {
        let warming = [90.0, 60.0, 40.0, 30.0, 25.0, 22.0, 21.0, 20.0];
        let warm = [20.0, 21.0, 20.0, 19.8, 20.1, 20.0, 19.9, 20.2];
        assert!(!has_stabilized(&warm[1..]));
        assert!(!has_stabilized(&warming));
        assert!(!has_stabilized(&[warming, warm].concat()[..12]));
        assert!(has_stabilized(&[warming, warm].concat()));
    }

    #[test]
    fn figures_have_three_digits_or_their_thousands_apart() {
        for (value, text) in [
            (0.123, "0.12"),
            (12.34, "12.3"),
            (123.4, "123"),
            (1234.0, "1,234"),
            (1_234_567.0, "1,234,567"),
            (123_456.0, "123,456"),
        ] {
            assert_eq!(format_number(value), text);
        }
    }

    #[test]
    fn only_what_lies_between_the_marks_of_a_row_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("p.md");
        let with = |text: &str| {
            format!(
                "before\n<!-- bench send: begin -->\n{text}<!-- bench send: end -->\n<!-- bench open: begin -->\nkept\n<!-- bench open: end -->\n"
            )
        };
        fs::write(&file, with("old\n")).unwrap();
        write_between_marks(&file, "send", "new\n").unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), with("new\n"));
        assert!(write_between_marks(&file, "pull", "new\n").is_err());
    }

    #[test]
    fn the_page_has_all_rows_from_one_run() {
        let text = fs::read_to_string(page()).unwrap();
        let results = SavedBenchResults::load(&page()).unwrap();
        for row in BenchScenario::all().map(name_of) {
            assert!(
                text[find_marks(&text, &row).unwrap()].contains('|'),
                "{row}"
            );
        }
        assert_eq!(results.runs().len(), 1, "{:?}", results.runs());
    }

    #[test]
    fn the_summary_and_the_chart_show_the_saved_results() {
        let page = page();
        let results = SavedBenchResults::load(&page).unwrap();
        if std::env::var_os("UPDATE_DOCS").is_some() {
            results.save(&page).unwrap();
            write_between_marks(&page, SUMMARY, &results.summary()).unwrap();
        }
        let hint = "outdated: run UPDATE_DOCS=1 cargo test -p benchmarks";
        let text = fs::read_to_string(&page).unwrap();
        assert_eq!(
            text[find_marks(&text, SUMMARY).unwrap()],
            results.summary(),
            "{hint}"
        );

        let chart = fs::read_to_string(page.with_file_name(CHART)).unwrap();
        assert_eq!(chart, results.chart(), "{hint}");
        let deliveries = fs::read_to_string(page.with_file_name(DELIVERY_CHART)).unwrap();
        assert_eq!(deliveries, results.delivery_chart(), "{hint}");
        for ratio in results.ratios(false) {
            assert!(!chart.contains(&format!(">{}<", ratio.load)), "{ratio:?}");
        }
    }

    #[test]
    fn the_page_for_users_quotes_ratios_against_a_warm_upstream() {
        let results = SavedBenchResults::load(&page()).unwrap();
        let text = fs::read_to_string(page().with_file_name("performance.md")).unwrap();
        for load in ["send 16x1", "pull of 32, 4x1", "SYNC_MASTER 16x1"] {
            let ratio = results
                .ratios(true)
                .find(|ratio| ratio.load == load)
                .unwrap_or_else(|| panic!("{load} must not be quoted"));
            let cell = format!(
                "**{:.1}×** ({:.1}–{:.1})",
                ratio.median, ratio.low, ratio.high
            );
            assert!(text.contains(&cell), "docs/performance.md lacks {cell}");
        }
    }
}
