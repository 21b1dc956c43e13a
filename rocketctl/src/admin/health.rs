//! `rocketctl health`: prints the findings of the cluster's health check, and sets an exit code for
//! scripts.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use health::{ClusterHealth, Severity};

use crate::client::{admin, local_pod_at};
use crate::output::{Colour, OutputFormat, coloured, sanitize};
use crate::time_args::duration;

/// The exit code when the health is unknown, because an option is invalid or the command itself has
/// failed.
pub(crate) const EXIT_UNKNOWN: u8 = 3;

#[derive(Args, Debug)]
#[command(
    after_long_help = "Exit code: 0 if healthy, 1 with warnings, 2 with a critical finding, 3 if the check itself has failed."
)]
pub(crate) struct HealthArgs {
    /// The longest time to observe lagging consumer groups, to see whether they keep up
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "25s")]
    sample: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// Checks the cluster, prints the result, and returns the exit code.
pub(crate) async fn run(name_servers: &str, args: &HealthArgs) -> Result<i32> {
    let health = console::check_health(admin(name_servers), args.sample, local_pod_at).await;
    args.output.show(&health, || print(&health))?;
    anyhow::ensure!(
        health.is_complete || health.severity.is_some(),
        "the health is unknown: some servers have not responded in time"
    );

    // These are the exit codes of Nagios plugins.
    Ok(match health.severity {
        None => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Critical) => 2,
    })
}

fn label(severity: Option<Severity>) -> String {
    match severity {
        None => coloured("Healthy", Colour::Green),
        Some(Severity::Warning) => coloured("Warning", Colour::Yellow),
        Some(Severity::Critical) => coloured("Critical", Colour::Red),
    }
}

/// Prints the overall status and the server counts, and then each finding with its impact and
/// remedy.
fn print(health: &ClusterHealth) {
    let name_servers = health.name_servers;
    let brokers = health.brokers;

    say!("Status:        {}", label(health.severity));
    say!(
        "Name servers:  {} of {} online",
        name_servers.online,
        name_servers.expected
    );

    // The list of brokers comes from the name servers, so the list is unknown if no name server
    // responds.
    if name_servers.online == 0 {
        say!("Brokers:       unknown");
    } else {
        say!(
            "Brokers:       {} of {} online",
            brokers.online,
            brokers.expected
        );
    }

    for finding in &health.findings {
        let description = &finding.description;
        say!();
        say!(
            "{}: {}",
            label(Some(description.severity)),
            sanitize(&finding.message)
        );
        say!("  Impact: {}", description.impact);
        say!("  Remedy: {}", description.remedy);
    }
}
