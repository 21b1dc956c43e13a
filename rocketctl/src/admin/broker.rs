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
use crate::confirm::{ConfirmArgs, MessageLoss};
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
    /// Set these configuration keys on the running broker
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
    /// Select one broker, by its pod name as shown by `status`, or by host:port (default: all
    /// masters)
    #[arg(short = 'b', long = "broker", value_name = "BROKER")]
    address: Option<String>,
    /// Select the master of this broker group, as shown by `cluster list`
    #[arg(long, value_name = "NAME", conflicts_with = "address")]
    name: Option<String>,
}

/// Whether a command only reads from brokers, or changes them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BrokerAccess {
    Read,
    Change,
}

impl BrokerSelector {
    /// Returns the addresses of the selected brokers.
    ///
    /// If a master is missing, a command that only reads uses one of its slaves instead. A command
    /// that makes a change fails.
    async fn addresses(&self, admin: &AdminClient, access: BrokerAccess) -> Result<Vec<String>> {
        if let Some(address) = &self.address {
            return Ok(vec![address.clone()]);
        }

        let mut groups = admin.cluster_info().await?.broker_addr_table;
        let group_names = Vec::from_iter(masters(&groups).into_keys());
        ensure!(!group_names.is_empty(), "no master is registered");
        if let Some(name) = &self.name {
            ensure!(
                group_names.contains(name),
                "there is no broker {name}; the name servers know {}",
                and_list(&group_names)
            );
            groups.retain(|group, _| group == name);
        }

        if access == BrokerAccess::Change {
            require_masters(groups.values())?;
        }
        Ok(masters(&groups).into_values().collect())
    }

    /// Returns an admin client for the selected brokers. If `--broker` names a pod, replaces the
    /// name with the pod's address. With `--broker`, the client needs no name server.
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
        BrokerCommand::Status(args) => run_status(global, args).await,
        BrokerCommand::Config(args) => run_config(global, args).await,
    }
}

async fn run_status(global: &GlobalArgs, mut args: BrokerStatusArgs) -> Result<()> {
    let admin = args.which.admin(global).await?;
    let addresses = args.which.addresses(&admin, BrokerAccess::Read).await?;

    let mut stats_by_address = BTreeMap::new();
    for address in addresses {
        let mut stats = admin.broker_runtime_info(&address).await?.raw_table;

        // The broker also reports the usage of each disk, under a long key. With a single disk,
        // that key only repeats `commitLogDiskRatio`, so leave it out of the table.
        let is_per_disk = |key: &str| key.starts_with("commitLogDiskRatio_");
        let has_single_disk = stats.keys().filter(|key| is_per_disk(key)).count() == 1;
        if args.output == OutputFormat::Table && has_single_disk {
            stats.retain(|key, _| !is_per_disk(key));
        }

        // Add the failover status. Ignore an error, because brokers that are not in controller mode
        // reject this request.
        if let Ok(status) = admin.failover_status(&address).await {
            stats.extend(failover::member_values(&status));
        }
        stats_by_address.insert(address, stats);
    }

    print_values(&admin, &stats_by_address, args.output).await
}

async fn run_config(global: &GlobalArgs, mut args: BrokerConfigArgs) -> Result<()> {
    let admin = args.which.admin(global).await?;
    if !args.changes.is_empty() {
        let addresses = args.which.addresses(&admin, BrokerAccess::Change).await?;
        return change_config(&admin, &addresses, &args).await;
    }

    let addresses = args.which.addresses(&admin, BrokerAccess::Read).await?;
    let key_filter = args.key.as_deref().unwrap_or_default();
    let mut config_by_address = BTreeMap::new();
    for address in addresses {
        let mut values = admin.broker_config(&address).await?.values;
        values.retain(|key, _| key.to_lowercase().contains(&key_filter.to_lowercase()));
        config_by_address.insert(address, values);
    }

    ensure!(
        config_by_address.values().any(|values| !values.is_empty()),
        "no key contains `{key_filter}`"
    );
    print_values(&admin, &config_by_address, args.output).await
}

/// Applies the `KEY=VALUE` changes to the brokers at `addresses`. Asks for confirmation first if a
/// change can hide or delete messages.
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

    // Check all brokers before changing any broker, and describe in `effects` each change that can
    // hide or delete messages.
    let mut hides_messages = false;
    let mut effects = Vec::new();
    for address in addresses {
        let current_config = admin.broker_config(address).await?.values;
        let broker_name = name_at(admin, address).await;
        for (key, new_value) in &changes {
            // A broker would accept a change of an unknown key, so reject such a key here. If `key`
            // is an alias, the broker reports the value under the key's main name.
            let old_value = current_config
                .get(key)
                .or_else(|| current_config.get(find_key(key)?.name))
                .with_context(|| format!("{broker_name} has no key {key}; nothing was changed"))?;

            let Some(loss) = message_loss(key, old_value, new_value) else {
                continue;
            };
            hides_messages |= loss == MessageLoss::Hidden;
            let verb = match loss {
                MessageLoss::Hidden => "hides",
                MessageLoss::Deleted => "can delete",
            };
            effects.push(format!(
                "{key}={new_value} instead of {old_value} {verb} messages on {broker_name}"
            ));
        }
    }

    if !effects.is_empty() {
        // Ask only once for all changes. `Hidden` takes precedence over `Deleted`, because only
        // `Hidden` requires `--yes` in a script.
        let strictest_loss = if hides_messages {
            MessageLoss::Hidden
        } else {
            MessageLoss::Deleted
        };
        args.confirm.confirm(strictest_loss, &effects.join("; "))?;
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

/// Returns the way in which stored messages can be hidden or deleted when the config key `key`
/// changes from `old` to `new`. Returns `None` if the change cannot lose any messages.
fn message_loss(key: &str, old: &str, new: &str) -> Option<MessageLoss> {
    let is_on = |value: &str| value.eq_ignore_ascii_case("true");
    let number = |value: &str| value.parse::<i64>().ok();
    let is_lower = number(new)
        .zip(number(old))
        .is_some_and(|(new, old)| new < old);

    // Whether a value of `brokerPermission` lets consumers read. A value that is not a number is
    // assumed to allow reading, and a negative number is treated as 0.
    let is_readable =
        |perm: &str| number(perm).is_none_or(|p| p.max(0) & i64::from(PERM_READ) != 0);

    // For each key, give the kind of loss that it can cause, and the condition under which a change
    // causes that loss.
    let (loss, is_risky_change) = match key {
        "brokerPermission" => (MessageLoss::Hidden, is_readable(old) && !is_readable(new)),
        "storePathRootDir" | "storePathCommitLog" | "storePathDLedgerCommitLog" => {
            (MessageLoss::Hidden, new != old)
        }
        "enableDLegerCommitLog" => (MessageLoss::Hidden, is_on(new) != is_on(old)),
        "timerWheelEnable" | "enableLmq" => (MessageLoss::Hidden, is_on(old) && !is_on(new)),
        "cleanFileForciblyEnable" => (MessageLoss::Deleted, is_on(new) && !is_on(old)),
        // -1 means no limit.
        "maxRepairWaitSeconds" => (
            MessageLoss::Deleted,
            number(new) != Some(-1) && (is_lower || number(old) == Some(-1)),
        ),
        "fileReservedTime"
        | "diskSpaceCleanForciblyRatio"
        | "minLiteTTl"
        | "transactionCheckMax" => (MessageLoss::Deleted, is_lower),
        _ => return None,
    };
    is_risky_change.then_some(loss)
}

fn parse_key_value(text: &str) -> Result<(String, String)> {
    match text.split_once('=') {
        Some((key, value)) if !key.trim().is_empty() => {
            Ok((key.trim().to_owned(), value.trim().to_owned()))
        }
        _ => bail!("`{text}`: expected KEY=VALUE"),
    }
}

/// Prints the keys and values of each broker.
async fn print_values(
    admin: &AdminClient,
    values_by_address: &BTreeMap<String, BTreeMap<String, String>>,
    output: OutputFormat,
) -> Result<()> {
    if output != OutputFormat::Table {
        return output.print(values_by_address);
    }

    let mut table = TextTable::new(["BROKER", "KEY", "VALUE"]);
    for (address, values) in values_by_address {
        let broker = name_at(admin, address).await;
        for (key, value) in values {
            table.row([broker.clone(), key.clone(), sanitize(value).into_owned()]);
        }
    }
    table.print();
    Ok(())
}
