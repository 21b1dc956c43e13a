//! The commands `broker status` and `broker config`.

use std::collections::BTreeMap;

use admin::{AdminClient, masters, require_masters};
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use config::broker::find_key;
use protocol::body::PERM_READ;
use protocol::wording::and_list;

use super::failover;
use super::names::{address_of, name_at};
use crate::client::{admin, broker_admin};
use crate::confirm::{ConfirmArgs, MessageLossToConfirm};
use crate::global_args::GlobalArgs;
use crate::output::{OutputFormat, TextTable, sanitize};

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
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Show only keys that contain this text
    #[arg(short = 'k', long, value_name = "TEXT")]
    key: Option<String>,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
struct BrokerSelector {
    /// One broker: its pod, as in `status`, or host:port (default: every master)
    #[arg(short = 'b', long = "broker", value_name = "BROKER")]
    address: Option<String>,
    /// The master of this broker group, as in `cluster list`
    #[arg(long, value_name = "NAME", conflicts_with = "address")]
    name: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BrokerCommandReadOrChange {
    Read,
    Change,
}

impl BrokerSelector {
    /// A slave stands in for an absent master, except for a change.
    async fn addresses(
        &self,
        admin: &AdminClient,
        access: BrokerCommandReadOrChange,
    ) -> Result<Vec<String>> {
        if let Some(address) = &self.address {
            return Ok(vec![address.clone()]);
        }
        let mut groups = admin.cluster_info().await?.broker_addr_table;
        let known = Vec::from_iter(masters(&groups).into_keys());
        ensure!(!known.is_empty(), "no master is registered");
        if let Some(name) = &self.name {
            ensure!(
                known.contains(name),
                "there is no broker {name}; the name servers know {}",
                and_list(&known)
            );
            groups.retain(|group, _| group == name);
        }
        if access == BrokerCommandReadOrChange::Change {
            require_masters(groups.values())?;
        }
        Ok(masters(&groups).into_values().collect())
    }

    /// With an address no name server is needed.
    async fn admin(&mut self, global: &GlobalArgs) -> Result<AdminClient> {
        match &mut self.address {
            Some(address) => {
                *address = address_of(global, address).await?;
                Ok(broker_admin(address))
            }
            None => Ok(admin(&global.name_servers()?)),
        }
    }
}

pub(crate) async fn run(global: &GlobalArgs, command: BrokerCommand) -> Result<()> {
    match command {
        BrokerCommand::Status(mut args) => {
            let admin = args.which.admin(global).await?;
            let mut all = BTreeMap::new();
            for address in args
                .which
                .addresses(&admin, BrokerCommandReadOrChange::Read)
                .await?
            {
                let mut stats = admin.broker_runtime_info(&address).await?.raw_table;
                // With one disk, this long key only repeats `commitLogDiskRatio`.
                let is_of_disk = |key: &str| key.starts_with("commitLogDiskRatio_");
                if args.output == OutputFormat::Table
                    && stats.keys().filter(|key| is_of_disk(key)).count() == 1
                {
                    stats.retain(|key, _| !is_of_disk(key));
                }
                // Other brokers refuse the request.
                if let Ok(status) = admin.failover_status(&address).await {
                    stats.extend(failover::member_values(&status));
                }
                all.insert(address, stats);
            }
            show(&admin, &all, args.output).await
        }
        BrokerCommand::Config(mut args) => {
            let admin = args.which.admin(global).await?;
            if !args.changes.is_empty() {
                let addresses = args
                    .which
                    .addresses(&admin, BrokerCommandReadOrChange::Change)
                    .await?;
                return change_config(&admin, &addresses, &args).await;
            }
            let wanted = args.key.as_deref().unwrap_or_default();
            let mut all = BTreeMap::new();
            for address in args
                .which
                .addresses(&admin, BrokerCommandReadOrChange::Read)
                .await?
            {
                let mut values = admin.broker_config(&address).await?.values;
                values.retain(|key, _| key.to_lowercase().contains(&wanted.to_lowercase()));
                all.insert(address, values);
            }
            ensure!(
                all.values().any(|values| !values.is_empty()),
                "no key contains `{wanted}`"
            );
            show(&admin, &all, args.output).await
        }
    }
}

async fn change_config(
    admin: &AdminClient,
    addresses: &[String],
    args: &BrokerConfigArgs,
) -> Result<()> {
    let changes = args
        .changes
        .iter()
        .map(|c| parse_key_value(c))
        .collect::<Result<BTreeMap<_, _>>>()?;
    let mut worst = MessageLossToConfirm::Deleted;
    let mut effects = Vec::new();
    for address in addresses {
        let present = admin.broker_config(address).await?.values;
        let broker = name_at(admin, address).await;
        for (key, new) in &changes {
            // Brokers accept a change of a key that they do not have. Some keys have a second name.
            let old = present
                .get(key)
                .or_else(|| present.get(find_key(key)?.name))
                .with_context(|| format!("{broker} has no key {key}; nothing was changed"))?;
            let Some(loss) = message_loss(key, old, new) else {
                continue;
            };
            let verb = match loss {
                MessageLossToConfirm::Hidden => {
                    worst = loss;
                    "hides"
                }
                MessageLossToConfirm::Deleted => "can delete",
            };
            effects.push(format!(
                "{key}={new} instead of {old} {verb} messages on {broker}"
            ));
        }
    }
    if !effects.is_empty() {
        args.confirm.confirm(worst, &effects.join("; "))?;
    }
    for address in addresses {
        let remark = admin.update_broker_config(address, &changes).await?;
        say!(
            "changed {} on {}{}",
            and_list(changes.keys()),
            name_at(admin, address).await,
            remark.map(|r| format!(" ({r})")).unwrap_or_default()
        );
    }
    Ok(())
}

/// What the change of a key does to stored messages.
fn message_loss(key: &str, old: &str, new: &str) -> Option<MessageLossToConfirm> {
    let is_on = |value: &str| value.eq_ignore_ascii_case("true");
    let number = |value: &str| value.parse::<i64>().ok();
    let is_lower = number(new)
        .zip(number(old))
        .is_some_and(|(new, old)| new < old);
    let is_readable =
        |perm: &str| number(perm).is_none_or(|p| p.max(0) & i64::from(PERM_READ) != 0);
    let (loss, applies) = match key {
        "brokerPermission" => (
            MessageLossToConfirm::Hidden,
            is_readable(old) && !is_readable(new),
        ),
        "storePathRootDir" | "storePathCommitLog" | "storePathDLedgerCommitLog" => {
            (MessageLossToConfirm::Hidden, new != old)
        }
        "enableDLegerCommitLog" => (MessageLossToConfirm::Hidden, is_on(new) != is_on(old)),
        "timerWheelEnable" | "enableLmq" => {
            (MessageLossToConfirm::Hidden, is_on(old) && !is_on(new))
        }
        "cleanFileForciblyEnable" => (MessageLossToConfirm::Deleted, is_on(new) && !is_on(old)),
        "fileReservedTime"
        | "diskSpaceCleanForciblyRatio"
        | "minLiteTTl"
        | "transactionCheckMax" => (MessageLossToConfirm::Deleted, is_lower),
        _ => return None,
    };
    applies.then_some(loss)
}

fn parse_key_value(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok((key.trim().to_owned(), value.trim().to_owned()))
        }
        _ => bail!("`{text}`: expected KEY=VALUE"),
    }
}

/// `all` has the keys and values of each address.
async fn show(
    admin: &AdminClient,
    all: &BTreeMap<String, BTreeMap<String, String>>,
    output: OutputFormat,
) -> Result<()> {
    if output != OutputFormat::Table {
        return output.print(all);
    }
    let mut table = TextTable::new(["BROKER", "KEY", "VALUE"]);
    for (address, values) in all {
        let broker = name_at(admin, address).await;
        for (key, value) in values {
            table.row([broker.clone(), key.clone(), sanitize(value).into_owned()]);
        }
    }
    table.print();
    Ok(())
}
