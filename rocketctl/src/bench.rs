//! The command `rocketctl bench`: puts load on any RocketMQ broker and measures it.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bench::load::{self, BenchLoadReport, BenchWorkload, BenchWorkloadKind};
use bench::process;
use clap::{Args, Subcommand};
use protocol::wording::plural;

#[derive(Subcommand, Debug)]
pub(crate) enum BenchCommand {
    /// Measure the throughput and latency of sending messages
    Send {
        #[command(flatten)]
        common: CommonBenchArgs,
        /// Size of each message body in bytes
        #[arg(long, default_value_t = 1024)]
        body: usize,
    },
    /// Measure the throughput and latency of pulling messages. Send some messages first
    Pull {
        #[command(flatten)]
        common: CommonBenchArgs,
        /// Maximum number of messages in one response
        #[arg(long, default_value_t = 32)]
        count: u32,
    },
}

#[derive(Args, Debug, Clone)]
pub(crate) struct CommonBenchArgs {
    /// The broker, as host:port or as a pod of the running local cluster; no name server is used
    /// (default: the first broker of the local cluster, or else 127.0.0.1:10911)
    #[arg(long)]
    broker: Option<String>,
    /// Number of connections
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// Number of requests in flight on each connection
    #[arg(long, default_value_t = 1)]
    window: usize,
    /// Topic name
    #[arg(long, default_value = "RocketctlBench")]
    topic: String,
    /// Number of queues that the connections use
    #[arg(long, default_value_t = 4)]
    queues: u32,
    /// Rotate through the queues, one message at a time. By default, each connection uses one queue
    #[arg(long)]
    around: bool,
    /// Total number of requests per second (default: send the next request as soon as a response
    /// arrives)
    #[arg(long)]
    rate: Option<f64>,
    /// Length of the measurement in seconds
    #[arg(long, default_value_t = 10.0)]
    duration: f64,
    /// Seconds of load before the measurement starts
    #[arg(long, default_value_t = 2.0)]
    warmup: f64,
    /// Process id of the broker, for measuring its CPU time (default: the local process that
    /// listens on the broker's port)
    #[arg(long)]
    pid: Option<u32>,
    /// Output format
    #[arg(short, long, value_parser = ["table", "json"], default_value = "table")]
    output: String,
}

// Upper limits for the command-line options. They protect the machine that generates the load.
const MAX_CONNECTIONS: usize = 10_000;
const MAX_IN_FLIGHT: usize = 200_000;
const MAX_SECONDS: f64 = 3_600.0;
const MAX_QUEUES: u32 = 65_535;

impl CommonBenchArgs {
    /// Checks that the options are within their limits.
    fn validate(&self) -> Result<()> {
        ensure!(
            (1..=MAX_CONNECTIONS).contains(&self.connections),
            "--connections must be from 1 to {MAX_CONNECTIONS}"
        );
        ensure!(
            self.window >= 1 && self.connections * self.window <= MAX_IN_FLIGHT,
            "--window: connections × window must be from 1 to {MAX_IN_FLIGHT}"
        );
        ensure!(
            (1..=MAX_QUEUES).contains(&self.queues),
            "--queues must be from 1 to {MAX_QUEUES}"
        );
        ensure!(
            self.rate.is_none_or(|r| r >= 1.0),
            "--rate must be at least 1 request per second"
        );
        ensure!(
            (0.1..=MAX_SECONDS).contains(&self.duration)
                && (0.0..=MAX_SECONDS).contains(&self.warmup),
            "--duration must be from 0.1 to {MAX_SECONDS} seconds, and --warmup from 0 to {MAX_SECONDS}"
        );
        Ok(())
    }

    /// Returns the workload that the options describe.
    ///
    /// `local_broker` is the address that the caller has looked up in the local cluster, if any. It
    /// belongs to the broker that `--broker` names, or to the first broker if that option is
    /// absent.
    fn workload(
        &self,
        kind: BenchWorkloadKind,
        local_broker: Option<String>,
    ) -> Result<BenchWorkload> {
        self.validate()?;

        let address = match self.broker.as_deref() {
            None => local_broker.as_deref().unwrap_or("127.0.0.1:10911"),
            Some(host_and_port) if host_and_port.contains(':') => host_and_port,
            // If the local cluster has no such pod, pass the pod's name on, so that `resolve`
            // reports the error.
            Some(pod_name) => local_broker.as_deref().unwrap_or(pod_name),
        };
        let broker = resolve(address)?;

        // The broker's CPU time can be measured only if its process runs on this machine.
        let broker_pid = match self.pid {
            Some(pid) => Some(pid),
            None if broker.ip().is_loopback() => process::listener_of(broker),
            None => None,
        };

        // `BenchWorkload::sends` only supplies defaults for the fields that are not set here, so it
        // suits every `kind` of workload.
        Ok(BenchWorkload {
            kind,
            topic: self.topic.clone(),
            queues: self.queues,
            rotates_queues: self.around,
            requests_per_second: self.rate,
            warmup: Duration::from_secs_f64(self.warmup),
            duration: Duration::from_secs_f64(self.duration),
            broker_pids: broker_pid.into_iter().collect(),
            ..BenchWorkload::sends(broker, self.connections, self.window)
        })
    }
}

fn resolve(address: &str) -> Result<SocketAddr> {
    address
        .to_socket_addrs()
        .with_context(|| {
            format!("--broker {address}: expected host:port, or a pod of the local cluster")
        })?
        .next()
        .with_context(|| format!("no address for {address}"))
}

impl BenchCommand {
    /// Returns the value of `--broker`.
    pub(crate) fn broker(&self) -> Option<&str> {
        let (Self::Send { common, .. } | Self::Pull { common, .. }) = self;
        common.broker.as_deref()
    }
}

/// Runs a benchmark and prints its report. `local_broker` is the address of a broker of the running
/// local cluster, if there is one.
pub(crate) fn run(command: &BenchCommand, local_broker: Option<String>) -> Result<()> {
    let (common, kind) = match command {
        BenchCommand::Send { common, body } => {
            (common, BenchWorkloadKind::Send { body_size: *body })
        }
        BenchCommand::Pull { common, count } => (common, BenchWorkloadKind::Pull { count: *count }),
    };

    let report = load::run(&common.workload(kind, local_broker)?)?;
    if common.output == "json" {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print_report(&report);
    }

    ensure!(
        report.messages > 0,
        "no message was sent or received; first failure: {}",
        report.first_failure.as_deref().unwrap_or("none")
    );
    ensure!(
        report.failures == 0,
        "{} failed",
        plural(report.failures, "request")
    );
    Ok(())
}

/// Prints the throughput, the latencies and the CPU usage of a benchmark.
fn print_report(report: &BenchLoadReport) {
    println!(
        "{:>18} × {} in flight, {:.1} s: {}, {}",
        plural(report.connections, "connection"),
        report.window,
        report.seconds,
        plural(report.messages, "message"),
        plural(report.failures, "failure")
    );

    println!("{:>14.0} messages/s", report.messages_per_second);
    println!(
        "{:>14.3} ms p50   {:.3} ms p99   {:.3} ms p99.9   {:.3} ms max",
        report.p50_ms, report.p99_ms, report.p999_ms, report.max_ms
    );

    match report.broker_cpu_us_per_message {
        Some(cpu_us) => println!("{cpu_us:>14.2} µs of broker CPU per message"),
        None => println!(
            "             ? µs of broker CPU per message (its process is not visible from here)"
        ),
    }

    let bottleneck_warning = if report.void {
        "   INVALID: the load generator was the bottleneck"
    } else {
        ""
    };
    println!(
        "{:>14.2} cores used by this generator{}",
        report.client_cores, bottleneck_warning
    );

    if let Some(lateness_ms) = report.lateness_p99_ms {
        println!("{lateness_ms:>14.3} ms p99 delay of this generator behind its send schedule");
    }
    if let Some(failure) = &report.first_failure {
        println!("first failure: {failure}");
    }
}
