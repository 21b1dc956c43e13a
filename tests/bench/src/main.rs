//! A benchmark tool for developers of this repository. It compares our broker with Apache RocketMQ
//! under the same load, and measures the cost of each message.
//!
//! Machines vary in speed, so timings are never part of a test. Only the median of the ratios
//! between back-to-back runs is worth quoting.

#[cfg(target_os = "linux")]
mod compare;
#[cfg(target_os = "linux")]
mod console;
#[cfg(target_os = "linux")]
mod cost;
#[cfg(target_os = "linux")]
mod failover;
#[cfg(target_os = "linux")]
mod floor;
#[cfg(target_os = "linux")]
mod lite;
#[cfg(target_os = "linux")]
mod pubsub;
#[cfg(target_os = "linux")]
mod scenarios;
#[cfg(target_os = "linux")]
mod servers;
#[cfg(target_os = "linux")]
mod summary;

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    use clap::Parser as _;
    let done = match Cli::parse() {
        Cli::Compare(args) => compare::run(&args),
        Cli::Check(args) => cost::check(&args),
        Cli::Floor(args) => floor::run(&args),
    };
    match done {
        Ok(()) => std::process::ExitCode::SUCCESS,
        // Print the error as a single line. If `main` returned the error, a backtrace would be
        // printed too, and the cause would be hard to find in a log.
        Err(error) => {
            eprintln!("bench: {error:#}");
            std::process::ExitCode::FAILURE
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn main() {
    eprintln!("bench: needs Linux (epoll and /proc)");
    std::process::exit(1);
}

/// Measures the release build of our servers. Their binaries must be in the same directory as this
/// program, or in ROCKETCLUSTER_BIN.
#[cfg(target_os = "linux")]
#[derive(clap::Parser, Debug)]
#[command(name = "bench", max_term_width = 120)]
enum Cli {
    /// Compare our broker with Apache RocketMQ under the same load, and print the medians of the
    /// paired ratios. Needs JDK 25 and Maven.
    Compare(compare::BenchCompareArgs),
    /// Count the instructions, system calls and thread switches per message, and fail if they
    /// exceed their thresholds. Needs valgrind and strace.
    Check(cost::BenchCostCheckArgs),
    /// Run the minimal server with which the `floor` rows compare our broker.
    #[command(hide = true)]
    Floor(floor::FloorArgs),
}
