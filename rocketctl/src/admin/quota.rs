//! The commands `quota set`, `list` and `delete`.

use std::cell::Cell;

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use operator_core::validate::size_bytes;
use protocol::body::UserInfo;
use protocol::quota::{Quota, QuotaKind};
use serde_json::json;

use super::names::name_at;
use super::user::{TargetBrokerArgs, masters, warn_if_users_are_unused};
use crate::global_args::GlobalArgs;
use crate::output::{OutputFormat, TextTable};

#[derive(Subcommand, Debug)]
pub(crate) enum QuotaCommand {
    /// Set limits for a user, a topic or a consumer group. Each broker enforces them separately.
    /// Limits that you omit are unchanged, and 0 removes a limit
    Set(QuotaSetArgs),
    /// List all limits
    List(QuotaListArgs),
    /// Remove all limits of a user, a topic or a consumer group
    Delete(QuotaOwnerArgs),
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum QuotaScope {
    User,
    Topic,
    Group,
}

impl QuotaScope {
    fn noun(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Topic => "topic",
            Self::Group => "group",
        }
    }
}

#[derive(Args, Debug)]
pub(crate) struct QuotaOwnerArgs {
    /// What the quota applies to
    #[arg(value_enum)]
    scope: QuotaScope,
    /// Name of the user, topic or group
    #[arg(id = "owner", value_name = "NAME")]
    name: String,
    #[command(flatten)]
    target: TargetBrokerArgs,
}

#[derive(Args, Debug)]
#[command(override_usage = "rocketctl quota set [OPTIONS] <SCOPE> <NAME>")]
pub(crate) struct QuotaSetArgs {
    #[command(flatten)]
    owner: QuotaOwnerArgs,
    #[command(flatten)]
    limits: QuotaLimitArgs,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
struct QuotaLimitArgs {
    /// Messages per second that producers may send
    #[arg(long, value_name = "N")]
    messages_in: Option<u64>,
    /// Bytes per second that producers may send, such as 500000 or 10Mi
    #[arg(long, value_name = "SIZE", value_parser = size)]
    bytes_in: Option<u64>,
    /// Messages per second that consumers may receive
    #[arg(long, value_name = "N")]
    messages_out: Option<u64>,
    /// Bytes per second that consumers may receive, such as 500000 or 10Mi
    #[arg(long, value_name = "SIZE", value_parser = size)]
    bytes_out: Option<u64>,
    /// Maximum number of connections that send or consume
    #[arg(long, value_name = "N")]
    connections: Option<u64>,
    /// Maximum number of pull and pop requests that may wait for messages at the same time
    #[arg(long, value_name = "N")]
    waiting_polls: Option<u64>,
}

fn size(text: &str) -> Result<u64> {
    let bytes = size_bytes(text).and_then(|bytes| u64::try_from(bytes).ok());
    bytes.context("expected a size such as 500000, 512Ki, 10Mi or 1G")
}

impl QuotaLimitArgs {
    /// Returns `quota`, updated with the limits that were given on the command line.
    fn apply(&self, mut quota: Quota) -> Quota {
        for (kind, limit) in [
            (QuotaKind::MessagesIn, self.messages_in),
            (QuotaKind::BytesIn, self.bytes_in),
            (QuotaKind::MessagesOut, self.messages_out),
            (QuotaKind::BytesOut, self.bytes_out),
            (QuotaKind::Connections, self.connections),
            (QuotaKind::WaitingPolls, self.waiting_polls),
        ] {
            if let Some(limit) = limit {
                quota = quota.with(kind, limit);
            }
        }
        quota
    }
}

#[derive(Args, Debug)]
pub(crate) struct QuotaListArgs {
    #[command(flatten)]
    target: TargetBrokerArgs,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

pub(crate) async fn run(global: &GlobalArgs, command: QuotaCommand) -> Result<()> {
    match command {
        QuotaCommand::Set(args) => change(global, &args.owner, |q| args.limits.apply(q)).await,
        QuotaCommand::Delete(owner) => {
            let had_quota = Cell::new(false);
            let remove = |before: Quota| {
                had_quota.set(had_quota.get() || !before.is_empty());
                Quota::default()
            };
            change(global, &owner, remove).await?;

            let noun = owner.scope.noun();
            let name = &owner.name;
            ensure!(had_quota.get(), "the {noun} {name} has no quota");
            Ok(())
        }
        QuotaCommand::List(args) => list(global, args).await,
    }
}

/// Applies `change` to the quota of `owner` on each master that has this user, topic or group, and
/// prints the new quota. Fails if no master has the owner.
async fn change(
    global: &GlobalArgs,
    owner: &QuotaOwnerArgs,
    change: impl Fn(Quota) -> Quota,
) -> Result<()> {
    let (admin, masters) = masters(global, &owner.target).await?;
    let noun = owner.scope.noun();
    let name = &owner.name;

    let mut owner_exists = false;
    for master in &masters {
        let new_quota = match owner.scope {
            QuotaScope::User => change_user(&admin, master, name, &change).await?,
            QuotaScope::Topic => change_topic(&admin, master, name, &change).await?,
            QuotaScope::Group => change_group(&admin, master, name, &change).await?,
        };
        if let Some(quota) = new_quota {
            owner_exists = true;
            let broker = name_at(&admin, master).await;
            say!("{noun} {name} on {broker}: {}", describe(quota));
            if matches!(owner.scope, QuotaScope::User) && !quota.is_empty() {
                warn_if_users_are_unused(&admin, master).await;
            }
        }
    }

    ensure!(owner_exists, "there is no {noun} {name}");
    Ok(())
}

/// Changes a user's quota and returns the new one, or `None` if the broker does not have the user.
async fn change_user(
    admin: &AdminClient,
    broker: &str,
    name: &str,
    change: impl Fn(Quota) -> Quota,
) -> Result<Option<Quota>> {
    let read_quota = async || {
        let user = admin.user(broker, name).await?;
        anyhow::Ok(user.map(|user| user.quota.unwrap_or_default()))
    };
    let Some(quota) = read_quota().await?.map(change) else {
        return Ok(None);
    };

    let update = UserInfo {
        username: name.to_owned(),
        quota: Some(quota),
        ..UserInfo::default()
    };
    admin.update_user(broker, &update).await?;

    // Read the quota back, because brokers that do not support quotas ignore the field.
    ensure!(
        read_quota().await? == Some(quota),
        "{broker} does not support quotas"
    );
    Ok(Some(quota))
}

/// Changes a topic's quota and returns the new one, or `None` if the broker does not have the
/// topic.
async fn change_topic(
    admin: &AdminClient,
    broker: &str,
    name: &str,
    change: impl Fn(Quota) -> Quota,
) -> Result<Option<Quota>> {
    let Some(mut topic) = admin.topic_config(broker, name).await? else {
        return Ok(None);
    };

    let before = topic.attributes.clone();
    let quota = change(Quota::of_attributes(&before));
    quota.write_attributes(&mut topic.attributes);

    let changes = admin::attribute_changes(&before, &topic.attributes);
    admin
        .change_topic(broker, &topic, changes.as_deref())
        .await?;
    Ok(Some(quota))
}

/// Changes a group's quota and returns the new one, or `None` if the broker does not have the
/// group.
async fn change_group(
    admin: &AdminClient,
    broker: &str,
    name: &str,
    change: impl Fn(Quota) -> Quota,
) -> Result<Option<Quota>> {
    let Some(mut group) = admin.subscription_group(broker, name).await? else {
        return Ok(None);
    };

    let quota = change(Quota::of_attributes(&group.attributes));
    ensure!(
        !quota.limits().any(|(kind, _)| kind.is_for_sends()),
        "a consumer group does not send messages: use --messages-out or --bytes-out instead"
    );

    // The request carries only the changes to the attributes (`+key`, `-key`). There is no separate
    // update request: the request that creates a group also updates an existing group.
    let mut after = group.attributes.clone();
    quota.write_attributes(&mut after);
    group.attributes = admin::attribute_patch(&group.attributes, &after);
    admin.create_subscription_group(broker, &group).await?;
    Ok(Some(quota))
}

fn describe(quota: Quota) -> String {
    if quota.is_empty() {
        return "no limits".to_owned();
    }
    let limit = |(kind, limit): (QuotaKind, _)| format!("{}={limit}", kind.name());
    quota.limits().map(limit).collect::<Vec<_>>().join(" ")
}

/// Runs `quota list`: shows every user, topic and consumer group that has a quota. Each master has
/// its own quotas, so the list has separate rows for each master.
async fn list(global: &GlobalArgs, args: QuotaListArgs) -> Result<()> {
    let (admin, masters) = masters(global, &args.target).await?;

    // Each entry is `(scope, name, quota, broker)`. The scope says whether `name` is the name of a
    // user, a topic or a group.
    let mut quotas = Vec::new();
    for master in &masters {
        let broker = name_at(&admin, master).await;
        let any_name = "";
        for user in admin.users(master, any_name).await? {
            let quota = user.quota.unwrap_or_default();
            quotas.push((
                QuotaScope::User.noun(),
                user.username,
                quota,
                broker.clone(),
            ));
        }

        for (name, topic) in admin.topic_configs(master).await?.topic_config_table {
            let quota = Quota::of_attributes(&topic.attributes);
            quotas.push((QuotaScope::Topic.noun(), name, quota, broker.clone()));
        }

        let groups = admin.subscription_groups(master).await?;
        for (name, group) in groups.subscription_group_table {
            let quota = Quota::of_attributes(&group.attributes);
            quotas.push((QuotaScope::Group.noun(), name, quota, broker.clone()));
        }
    }
    quotas.retain(|(_, _, quota, _)| !quota.is_empty());

    let json_rows: Vec<_> = quotas
        .iter()
        .map(|(scope, name, quota, broker)| {
            json!({"scope": scope, "name": name, "quota": quota, "broker": broker})
        })
        .collect();
    args.output.show(&json_rows, || {
        let mut table = TextTable::new(["SCOPE", "NAME", "LIMITS", "BROKER"]);
        for (scope, name, quota, broker) in &quotas {
            let scope = (*scope).to_owned();
            let broker = broker.clone();
            table.row([scope, name.clone(), describe(*quota), broker]);
        }
        table.print();
    })
}
