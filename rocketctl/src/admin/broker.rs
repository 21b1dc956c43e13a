//! The commands `broker status` and `broker config`.

use std::collections::BTreeMap;

use admin::AdminClient;
use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};

use super::failover;
use crate::client::{admin, broker_admin};
use crate::global_args::GlobalArgs;
use crate::output::OutputFormat;

#[derive(Subcommand, Debug)]
pub(crate) enum BrokerCommand {
    /// Show a broker's counters and load
    Status(BrokerStatusArgs),
    /// Show a broker's current configuration, or change it with KEY=VALUE
    Config(BrokerConfigArgs),
}

#[derive(Args, Debug)]
pub(crate) struct BrokerStatusArgs {
    #[command(flatten)]
    which: BrokerSelector,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct BrokerConfigArgs {
    #[command(flatten)]
    which: BrokerSelector,
    /// Change these keys in the running broker
    #[arg(value_name = "KEY=VALUE")]
    changes: Vec<String>,
    /// Show only keys that contain this text
    #[arg(short = 'k', long, value_name = "TEXT")]
    key: Option<String>,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
struct BrokerSelector {
    /// Broker address, host:port (default: every master)
    #[arg(short = 'b', long = "broker", value_name = "ADDR")]
    address: Option<String>,
    /// Broker name, as in `cluster list`
    #[arg(long, value_name = "NAME", conflicts_with = "address")]
    name: Option<String>,
}

impl BrokerSelector {
    async fn addresses(&self, admin: &AdminClient) -> Result<Vec<String>> {
        if let Some(address) = &self.address {
            return Ok(vec![address.clone()]);
        }
        let masters = admin.masters(None).await?;
        let Some(name) = &self.name else {
            return Ok(masters.into_values().collect());
        };
        let found = masters.get(name).cloned();
        let known: Vec<&str> = masters.keys().map(String::as_str).collect();
        Ok(vec![found.with_context(|| {
            format!("there is no broker {name}; there is {}", known.join(", "))
        })?])
    }

    /// With an address no name server is needed.
    fn admin(&self, global: &GlobalArgs) -> Result<AdminClient> {
        match &self.address {
            Some(address) => Ok(broker_admin(address)),
            None => Ok(admin(&global.name_servers()?)),
        }
    }
}

pub(crate) async fn run(global: &GlobalArgs, command: BrokerCommand) -> Result<()> {
    match command {
        BrokerCommand::Status(args) => {
            let admin = args.which.admin(global)?;
            let mut all = BTreeMap::new();
            for address in args.which.addresses(&admin).await? {
                let mut stats = admin.broker_runtime_info(&address).await?.raw;
                // Other brokers refuse the request.
                if let Ok(status) = admin.failover_status(&address).await {
                    stats.extend(failover::member_values(&status));
                }
                all.insert(address, stats);
            }
            args.output.show(&all, || show(&all, None))
        }
        BrokerCommand::Config(args) => {
            let admin = args.which.admin(global)?;
            let addresses = args.which.addresses(&admin).await?;
            if !args.changes.is_empty() {
                let changes = args
                    .changes
                    .iter()
                    .map(|c| parse_key_value(c))
                    .collect::<Result<BTreeMap<_, _>>>()?;
                for address in addresses {
                    let remark = admin.update_broker_config(&address, &changes).await?;
                    say!(
                        "update broker config success, {address}{}",
                        remark.map(|r| format!(" ({r})")).unwrap_or_default()
                    );
                }
                return Ok(());
            }
            let mut all = BTreeMap::new();
            for address in addresses {
                let values = admin.broker_config(&address).await?.values;
                all.insert(address, values);
            }
            args.output.show(&all, || show(&all, args.key.as_deref()))
        }
    }
}

fn parse_key_value(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok((key.trim().to_owned(), value.trim().to_owned()))
        }
        _ => bail!("`{text}`: expected KEY=VALUE"),
    }
}

fn show(all: &BTreeMap<String, BTreeMap<String, String>>, only: Option<&str>) {
    for (address, values) in all {
        say!("============{address}============");
        for (key, value) in values
            .iter()
            .filter(|(k, _)| only.is_none_or(|o| k.to_lowercase().contains(&o.to_lowercase())))
        {
            say!("{key:<40} = {value}");
        }
    }
}
