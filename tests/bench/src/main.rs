//! A tool for work on this repository. It compares our broker with Apache RocketMQ under the same
//! load, and counts what a message costs.
//!
//! The speed of machines changes, so times are never part of a test. Only the median of ratios of
//! runs that directly follow each other is worth quoting.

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
        // One line is enough: the backtrace that `main` would print hides the cause in a log.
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

/// Measures the release build of our servers in the directory of this program, or in
/// ROCKETCLUSTER_BIN.
#[cfg(target_os = "linux")]
#[derive(clap::Parser, Debug)]
#[command(name = "bench", max_term_width = 120)]
enum Cli {
    /// Compare our broker with Apache 4.9.7 under the same load, and print the medians of the
    /// paired ratios. Needs JDK 17 and Maven.
    Compare(compare::BenchCompareArgs),
    /// Count the instructions, system calls and thread switches of a message, and fail if they are
    /// above their bars. Needs valgrind and strace.
    Check(cost::BenchCostCheckArgs),
    /// The server with which the rows of floors compare ours.
    #[command(hide = true)]
    Floor(floor::FloorArgs),
}
