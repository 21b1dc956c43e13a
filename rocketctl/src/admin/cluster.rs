//! The commands `cluster list` and `cluster failover`.

use admin::{AdminClient, AdminError, BrokerRuntimeInfo};
use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use protocol::constants::MASTER_ID;
use serde::Serialize;

use super::failover;
use crate::client::{admin, block_on, local_pod_at};
use crate::output::{OutputFormat, TextTable, or_dash, print};

#[derive(Subcommand, Debug)]
pub(crate) enum ClusterCommand {
    /// Show all clusters with their brokers, addresses and load
    List(ClusterListArgs),
    /// Show the master, the in-sync members and the last election of each broker group that elects
    /// its master
    Failover(ClusterListArgs),
}

#[derive(Args, Debug)]
pub(crate) struct ClusterListArgs {
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

impl ClusterListArgs {
    pub(crate) fn new(output: OutputFormat) -> Self {
        Self { output }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ClusterListBrokerRow {
    cluster: String,
    broker_name: String,
    broker_id: i64,
    pod: Option<String>,
    address: String,
    version: Option<String>,
    in_tps: Option<f64>,
    out_tps: Option<f64>,
    /// The used fraction of the disk, from 0 to 1.
    disk_ratio: Option<f64>,
    active: bool,
    /// The error, if the request to the broker has failed. In that case, the row contains only the
    /// data from the name server.
    #[serde(skip)]
    failure: Option<AdminError>,
}

pub(crate) async fn run(name_servers: &str, command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::List(args) => {
            let admin = admin(name_servers);
            let brokers = broker_rows(&admin).await?;
            args.output.show(&brokers, || table(&brokers).print())?;
            if args.output == OutputFormat::Table {
                print(&failover::summary(&admin).await);
            }

            let failures: Vec<_> = brokers
                .iter()
                .filter_map(|row| row.failure.as_ref())
                .map(ToString::to_string)
                .collect();
            ensure!(failures.is_empty(), "{}", failures.join("; "));
            Ok(())
        }
        ClusterCommand::Failover(args) => failover::show(&admin(name_servers), args.output).await,
    }
}

/// Prints the broker list from synchronous code, for `rocketctl up`.
pub(crate) fn print_list(name_servers: &str) -> Result<()> {
    // Run on another thread, because the supervisor's runtime uses the current thread, and a
    // runtime cannot block inside another runtime.
    std::thread::scope(|scope| {
        let thread_result = scope
            .spawn(|| {
                block_on(async { Ok(table(&broker_rows(&admin(name_servers)).await?).text()) })
            })
            .join();
        let text = thread_result.map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        tell!("{}", text.trim_end());
        Ok(())
    })
}

/// Returns a row for every registered broker, with the statistics that the broker reports. A broker
/// that cannot be queried still gets a row, which holds the error.
async fn broker_rows(admin: &AdminClient) -> Result<Vec<ClusterListBrokerRow>> {
    let cluster_info = admin.cluster_info().await?;

    let mut rows = Vec::new();
    for (cluster, broker_names) in &cluster_info.cluster_addr_table {
        let groups = broker_names
            .iter()
            .filter_map(|name| cluster_info.broker_addr_table.get(name));
        for group in groups {
            for (id, address) in &group.broker_addrs {
                let (stats, failure) = match admin.broker_runtime_info(address).await {
                    Ok(stats) => (stats, None),
                    Err(error) => (BrokerRuntimeInfo::default(), Some(error)),
                };

                // If a broker does not report whether it acts as a master, show it as active as
                // long as it has returned any statistics.
                let active = stats
                    .is_acting_as_master
                    .unwrap_or(!stats.raw_table.is_empty());

                rows.push(ClusterListBrokerRow {
                    cluster: cluster.clone(),
                    broker_name: group.broker_name.clone(),
                    broker_id: *id,
                    pod: stats.pod_name().or_else(|| local_pod_at(address)),
                    address: address.clone(),
                    version: stats.version_desc,
                    in_tps: stats.put_tps,
                    out_tps: stats.get_tps,
                    disk_ratio: stats.commit_log_disk_ratio,
                    active,
                    failure,
                });
            }
        }
    }

    Ok(rows)
}

fn table(brokers: &[ClusterListBrokerRow]) -> TextTable {
    let mut table = TextTable::new([
        "CLUSTER", "BROKER", "POD", "ADDRESS", "ROLE", "IN/S", "OUT/S", "DISK",
    ]);

    for broker in brokers {
        let role = if broker.broker_id == MASTER_ID {
            "master"
        } else {
            "slave"
        };
        table.row([
            broker.cluster.clone(),
            broker.broker_name.clone(),
            or_dash(broker.pod.as_ref()),
            broker.address.clone(),
            role.to_owned(),
            or_dash(broker.in_tps.map(|tps| format!("{tps:.1}"))),
            or_dash(broker.out_tps.map(|tps| format!("{tps:.1}"))),
            or_dash(
                broker
                    .disk_ratio
                    .map(|ratio| format!("{:.0}%", ratio * 100.0)),
            ),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_broker_is_listed_without_figures() {
        let row = ClusterListBrokerRow {
            cluster: "c".to_owned(),
            broker_name: "b".to_owned(),
            broker_id: 0,
            pod: None,
            address: "b:1".to_owned(),
            version: None,
            in_tps: None,
            out_tps: None,
            disk_ratio: None,
            active: false,
            failure: None,
        };
        let text = table(&[row]).text();
        let cells = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(cells.ends_with("c b - b:1 master - - -"), "{text}");
    }
}
