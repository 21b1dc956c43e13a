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
    /// Send messages and measure.
    Send {
        #[command(flatten)]
        common: CommonBenchArgs,
        /// Size of each body in bytes.
        #[arg(long, default_value_t = 1024)]
        body: usize,
    },
    /// Pull existing messages (send some first) and measure.
    Pull {
        #[command(flatten)]
        common: CommonBenchArgs,
        /// Most messages in one answer.
        #[arg(long, default_value_t = 32)]
        count: u32,
    },
}

#[derive(Args, Debug, Clone)]
pub(crate) struct CommonBenchArgs {
    /// The broker: host:port, or a pod of the running local cluster. No name server is asked.
    /// Default: the first broker of that cluster, else 127.0.0.1:10911.
    #[arg(long)]
    broker: Option<String>,
    /// Number of connections
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// Requests in flight on each connection.
    #[arg(long, default_value_t = 1)]
    window: usize,
    /// Topic name
    #[arg(long, default_value = "RocketctlBench")]
    topic: String,
    /// Number of queues that the connections use.
    #[arg(long, default_value_t = 4)]
    queues: u32,
    /// Send each message to the next queue; without it, each connection uses one queue.
    #[arg(long)]
    around: bool,
    /// Send this many requests per second in all. Default: send the next request when a response
    /// arrives.
    #[arg(long)]
    rate: Option<f64>,
    /// Length of the measurement in seconds.
    #[arg(long, default_value_t = 10.0)]
    duration: f64,
    /// Seconds of load before the measurement begins.
    #[arg(long, default_value_t = 2.0)]
    warmup: f64,
    /// Process id of the broker, to measure its CPU time. Default: the local process that listens
    /// on its port.
    #[arg(long)]
    pid: Option<u32>,
    /// Output format
    #[arg(short, long, value_parser = ["table", "json"], default_value = "table")]
    output: String,
}

/// Limits that protect the machine.
const MAX_CONNECTIONS: usize = 10_000;
const MAX_IN_FLIGHT: usize = 200_000;
const MAX_SECONDS: f64 = 3_600.0;
const MAX_QUEUES: u32 = 65_535;

impl CommonBenchArgs {
    fn load(&self, kind: BenchWorkloadKind, local_broker: Option<String>) -> Result<BenchWorkload> {
        ensure!(
            (1..=MAX_CONNECTIONS).contains(&self.connections),
            "--connections: 1 to {MAX_CONNECTIONS}"
        );
        ensure!(
            self.window >= 1 && self.connections * self.window <= MAX_IN_FLIGHT,
            "--window: connections × window from 1 to {MAX_IN_FLIGHT}"
        );
        ensure!(
            (1..=MAX_QUEUES).contains(&self.queues),
            "--queues: 1 to {MAX_QUEUES}"
        );
        ensure!(
            self.rate.is_none_or(|r| r >= 1.0),
            "--rate: at least 1 a second"
        );
        ensure!(
            (0.1..=MAX_SECONDS).contains(&self.duration)
                && (0.0..=MAX_SECONDS).contains(&self.warmup),
            "--duration, --warmup: up to {MAX_SECONDS} seconds"
        );
        let given = self.broker.clone().filter(|broker| broker.contains(':'));
        let address = given.or(local_broker).or_else(|| self.broker.clone());
        let broker = resolve(address.as_deref().unwrap_or("127.0.0.1:10911"))?;
        Ok(BenchWorkload {
            kind,
            topic: self.topic.clone(),
            queues: self.queues,
            rotates_queues: self.around,
            requests_per_second: self.rate,
            warmup: Duration::from_secs_f64(self.warmup),
            duration: Duration::from_secs_f64(self.duration),
            broker_pids: self
                .pid
                .or_else(|| {
                    broker
                        .ip()
                        .is_loopback()
                        .then(|| process::listener_of(broker))
                        .flatten()
                })
                .into_iter()
                .collect(),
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

/// `local_broker` is a broker of the running local cluster, if there is one.
impl BenchCommand {
    /// The value of `--broker`.
    pub(crate) fn broker(&self) -> Option<&str> {
        let (Self::Send { common, .. } | Self::Pull { common, .. }) = self;
        common.broker.as_deref()
    }
}

pub(crate) fn run(command: &BenchCommand, local_broker: Option<String>) -> Result<()> {
    let (common, kind) = match command {
        BenchCommand::Send { common, body } => {
            (common, BenchWorkloadKind::Send { body_size: *body })
        }
        BenchCommand::Pull { common, count } => (common, BenchWorkloadKind::Pull { count: *count }),
    };
    let report = load::run(&common.load(kind, local_broker)?)?;
    if common.output == "json" {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print_report(&report);
    }
    ensure!(
        report.messages > 0,
        "no message went through; first failure: {}",
        report.first_failure.as_deref().unwrap_or("none")
    );
    ensure!(
        report.failures == 0,
        "{} failed",
        plural(report.failures, "request")
    );
    Ok(())
}

fn print_report(r: &BenchLoadReport) {
    println!(
        "{:>18} × {} in flight, {:.1} s: {}, {}",
        plural(r.connections, "connection"),
        r.window,
        r.seconds,
        plural(r.messages, "message"),
        plural(r.failures, "failure")
    );
    println!("{:>14.0} messages/s", r.messages_per_second);
    println!(
        "{:>14.3} ms p50   {:.3} ms p99   {:.3} ms p99.9   {:.3} ms max",
        r.p50_ms, r.p99_ms, r.p999_ms, r.max_ms
    );
    match r.broker_cpu_us_per_message {
        Some(us) => println!("{us:>14.2} µs of broker CPU per message"),
        None => println!(
            "             ? µs of broker CPU per message (its process is not visible from here)"
        ),
    }
    println!(
        "{:>14.2} cores used by this generator{}",
        r.client_cores,
        if r.void {
            "   INVALID: the load generator was the bottleneck"
        } else {
            ""
        }
    );
    if let Some(late) = r.lateness_p99_ms {
        println!("{late:>14.3} ms p99 that this generator sent later than it should");
    }
    if let Some(failure) = &r.first_failure {
        println!("first failure: {failure}");
    }
}
