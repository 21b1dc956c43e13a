//! The commands `user create`, `list`, `delete` and `import`, for the users of 5.3.

use std::collections::BTreeMap;
use std::io::{BufRead as _, IsTerminal as _};

use admin::{AdminClient, TOOLS_GROUP, is_valid_name};
use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use protocol::body::{AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo};
use protocol::wording::plural;
use serde_json::json;

use super::names::{address_of, name_at};
use crate::client::{admin, broker_admin};
use crate::global_args::GlobalArgs;
use crate::output::{OutputFormat, TextTable};

#[derive(Subcommand, Debug)]
pub(crate) enum UserCommand {
    /// Create a user on every master of a cluster. The password comes from --password-file or from
    /// standard input
    Create(UserCreateArgs),
    /// List users and their permissions
    List(UserListArgs),
    /// Delete a user with all permissions
    Delete(UserDeleteArgs),
    /// Copy users and permissions from a broker, for example of Apache RocketMQ 5.3
    Import(UserImportArgs),
}

/// Which brokers get the change. Slaves copy it from their masters.
#[derive(Args, Debug)]
pub(crate) struct TargetBrokerArgs {
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    /// Only this broker: its pod, as in `status`, or host:port
    #[arg(short = 'b', long, value_name = "BROKER", conflicts_with = "cluster")]
    broker: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UserCreateArgs {
    /// User name, which clients use as access key
    user: String,
    /// File with the password, without other lines
    #[arg(long, value_name = "FILE")]
    password_file: Option<std::path::PathBuf>,
    /// The user may do everything
    #[arg(long = "super")]
    is_super: bool,
    /// Topics to which the user may send; a name may end with *
    #[arg(long = "publish", value_name = "TOPIC", value_delimiter = ',')]
    publish: Vec<String>,
    /// Topics and consumer groups with which the user may consume, topic:group; names may end
    /// with *
    #[arg(long = "consume", value_name = "TOPIC:GROUP", value_delimiter = ',')]
    consume: Vec<String>,
    #[command(flatten)]
    target: TargetBrokerArgs,
}

#[derive(Args, Debug)]
pub(crate) struct UserListArgs {
    #[command(flatten)]
    target: TargetBrokerArgs,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct UserDeleteArgs {
    /// User name, which clients use as access key
    user: String,
    #[command(flatten)]
    target: TargetBrokerArgs,
}

#[derive(Args, Debug)]
pub(crate) struct UserImportArgs {
    /// The broker that has the users, host:port
    #[arg(long, value_name = "ADDR")]
    from: String,
    #[command(flatten)]
    target: TargetBrokerArgs,
}

/// The masters that get a change, or that are asked.
pub(super) async fn masters(
    global: &GlobalArgs,
    target: &TargetBrokerArgs,
) -> Result<(AdminClient, Vec<String>)> {
    if let Some(broker) = &target.broker {
        let address = address_of(global, broker).await?;
        return Ok((broker_admin(&address), vec![address]));
    }
    let admin = admin(&global.name_servers()?);
    let masters = admin.masters(target.cluster.as_deref()).await?;
    if masters.is_empty() {
        bail!("no master is registered")
    } else {
        Ok((admin, masters.into_values().collect()))
    }
}

pub(crate) async fn run(global: &GlobalArgs, command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Create(args) => create(global, args).await,
        UserCommand::List(args) => list(global, args).await,
        UserCommand::Delete(args) => {
            let (admin, masters) = masters(global, &args.target).await?;
            let mut is_known = false;
            for master in masters {
                // Brokers accept the deletion of a user whom they do not know.
                if admin.user(&master, &args.user).await?.is_none() {
                    continue;
                }
                is_known = true;
                admin.delete_user(&master, &args.user).await?;
                say!(
                    "deleted the user {} on {}",
                    args.user,
                    name_at(&admin, &master).await
                );
            }
            if is_known {
                Ok(())
            } else {
                bail!("there is no user {}", args.user)
            }
        }
        UserCommand::Import(args) => import(global, args).await,
    }
}

/// There is no option for the password itself, because others could read it in the list of
/// processes.
fn password(args: &UserCreateArgs) -> Result<String> {
    let text = match &args.password_file {
        Some(path) => std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?,
        None => {
            let input = std::io::stdin();
            if input.is_terminal() {
                eprint!("Password of {}: ", args.user);
            }
            let mut line = String::new();
            input.lock().read_line(&mut line)?;
            line
        }
    };
    match text.trim_end_matches(['\r', '\n']) {
        "" => bail!("the password is empty"),
        text => Ok(text.to_owned()),
    }
}

/// The name of a topic or group in an option, without spaces around it. It may end with `*`.
fn resource<'a>(option: &str, text: &'a str) -> Result<&'a str> {
    let name = text.trim();
    if name == "*" || is_valid_name(name.strip_suffix('*').unwrap_or(name)) {
        Ok(name)
    } else {
        bail!("{option}: {name:?} is not the name of a topic or consumer group")
    }
}

fn permissions(args: &UserCreateArgs) -> Result<Vec<PolicyEntryInfo>> {
    /// Consumers also ask where a queue begins and ends.
    const CONSUMER_ACTIONS: [&str; 2] = ["Sub", "Get"];
    let entry = |resource, actions: &[&str]| PolicyEntryInfo {
        actions: actions.iter().map(|action| (*action).to_owned()).collect(),
        decision: "Allow".to_owned(),
        resource,
        source_ips: Vec::new(),
    };
    let mut entries: Vec<PolicyEntryInfo> = Vec::new();
    for topic in &args.publish {
        let topic = resource("--publish", topic)?;
        entries.push(entry(format!("Topic:{topic}"), &["Pub"]));
    }
    for both in &args.consume {
        let (topic, group) = both
            .split_once(':')
            .with_context(|| format!("--consume {both}: expected topic:group"))?;
        let topic = resource("--consume", topic)?;
        let group = resource("--consume", group)?;
        let topic = format!("Topic:{topic}");
        // There is one entry for each resource.
        match entries.iter_mut().find(|entry| entry.resource == topic) {
            Some(entry) if entry.actions == ["Pub"] => {
                entry.actions.extend(CONSUMER_ACTIONS.map(str::to_owned));
            }
            Some(_) => {}
            None => entries.push(entry(topic, &CONSUMER_ACTIONS)),
        }
        // Tools and the console read messages as this group.
        for (group, actions) in [(group, &CONSUMER_ACTIONS[..]), (TOOLS_GROUP, &["Sub"])] {
            let group = format!("Group:{group}");
            if !entries.iter().any(|entry| entry.resource == group) {
                entries.push(entry(group, actions));
            }
        }
    }
    Ok(entries)
}

/// A new entry replaces the user's entry for the same resource, so it takes over that one's actions
/// and addresses.
fn merge_permissions(
    present: Option<AclInfo>,
    new: &[PolicyEntryInfo],
) -> Result<Vec<PolicyEntryInfo>> {
    let mut entries = new.to_vec();
    let policies = present.into_iter().flat_map(|acl| acl.policies);
    let custom = policies.filter(|policy| policy.policy_type.as_deref() != Some("Default"));
    for mut old in custom.flat_map(|policy| policy.entries) {
        let Some(entry) = entries.iter_mut().find(|e| e.resource == old.resource) else {
            continue;
        };
        if old.decision != entry.decision {
            bail!(
                "the user exists and is denied {}: remove that with `mqadmin deleteAcl` first",
                old.resource
            );
        }
        entry.actions.retain(|action| !old.actions.contains(action));
        old.actions.append(&mut entry.actions);
        *entry = old;
    }
    Ok(entries)
}

async fn create(global: &GlobalArgs, args: UserCreateArgs) -> Result<()> {
    if args.user.trim().is_empty() || args.user.trim() != args.user {
        bail!("{:?} is not the name of a user", args.user);
    }
    let entries = permissions(&args)?;
    let info = UserInfo {
        username: args.user.clone(),
        password: Some(password(&args)?),
        user_type: Some(if args.is_super { "Super" } else { "Normal" }.to_owned()),
        ..UserInfo::default()
    };
    let subject = format!("User:{}", args.user);
    let (admin, masters) = masters(global, &args.target).await?;
    for master in masters {
        // Brokers accept a user who exists with the same password and type.
        admin.create_user(&master, &info).await?;
        if !entries.is_empty() {
            let present = admin.acl(&master, &subject).await?;
            let acl = AclInfo {
                subject: Some(subject.clone()),
                policies: vec![PolicyInfo {
                    entries: merge_permissions(present, &entries)?,
                    policy_type: None,
                }],
            };
            admin.grant(&master, &acl).await?;
        }
        say!(
            "created the user {} on {}",
            args.user,
            name_at(&admin, &master).await
        );
        warn_if_users_are_unused(&admin, &master).await;
    }
    Ok(())
}

pub(super) async fn warn_if_users_are_unused(admin: &AdminClient, broker: &str) {
    // Whoever may change users may still not read the configuration.
    if let Ok(config) = admin.broker_config(broker).await
        && let Some(why) = auth_disabled_reason(&config.values)
    {
        let name = name_at(admin, broker).await;
        eprintln!("warning: {name} does not use its users yet: {why}");
    }
}

/// Why a broker does not ask its users for their passwords.
fn auth_disabled_reason(config: &BTreeMap<String, String>) -> Option<&'static str> {
    let is_on = |key: &str| config.get(key).is_some_and(|value| value == "true");
    if is_on("authenticationEnabled") {
        None
    } else if is_on("aclEnable") {
        Some("it has the accounts of plain_acl.yml (aclEnable=true)")
    } else {
        Some("authenticationEnabled is not true")
    }
}

async fn list(global: &GlobalArgs, args: UserListArgs) -> Result<()> {
    let (admin, masters) = masters(global, &args.target).await?;
    let mut all = Vec::new();
    for master in &masters {
        let acls = admin.acls(master, "", "").await?;
        let broker = name_at(&admin, master).await;
        for user in admin.users(master, "").await? {
            let subject = format!("User:{}", user.username);
            let of_user = acls
                .iter()
                .filter(|acl| acl.subject.as_ref() == Some(&subject));
            let policies: Vec<PolicyInfo> = of_user.flat_map(|acl| acl.policies.clone()).collect();
            all.push((broker.clone(), user, policies));
        }
    }
    let rows: Vec<_> = all
        .iter()
        .map(|(broker, user, policies)| {
            json!({"broker": broker, "user": user.username, "type": user.user_type, "status": user.user_status, "policies": policies})
        })
        .collect();
    args.output.show(&rows, || {
        let mut table = TextTable::new(["USER", "TYPE", "STATUS", "PERMISSIONS", "BROKER"]);
        for (broker, user, policies) in &all {
            let entries: Vec<String> = policies
                .iter()
                .flat_map(|policy| &policy.entries)
                .map(|e| format!("{} {} {}", e.decision, e.actions.join(","), e.resource))
                .collect();
            table.row([
                user.username.clone(),
                user.user_type.clone().unwrap_or_default(),
                user.user_status.clone().unwrap_or_default(),
                entries.join("; "),
                broker.clone(),
            ]);
        }
        table.print();
    })
}

async fn import(global: &GlobalArgs, args: UserImportArgs) -> Result<()> {
    let (admin, masters) = masters(global, &args.target).await?;
    for master in masters {
        let (copied, all) = admin.copy_missing_users(&args.from, &master).await?;
        if all == 0 {
            bail!("{} has no users", args.from);
        }
        let kept = all - copied;
        say!(
            "copied {} with permissions to {}, and kept {} that existed there",
            plural(copied, "user"),
            name_at(&admin, &master).await,
            plural(kept, "user")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_that_does_not_use_its_users_is_named_with_the_reason() {
        let config = |keys: &[&str]| {
            keys.iter()
                .map(|key| ((*key).to_owned(), "true".to_owned()))
                .collect()
        };
        assert_eq!(
            auth_disabled_reason(&config(&["authenticationEnabled"])),
            None
        );
        assert!(
            auth_disabled_reason(&config(&["aclEnable"]))
                .unwrap()
                .contains("plain_acl")
        );
        assert!(auth_disabled_reason(&config(&[])).is_some());
    }

    #[test]
    fn names_in_permissions_are_trimmed_and_checked() {
        for (text, name) in [(" b", "b"), ("orders-* ", "orders-*"), ("*", "*")] {
            assert_eq!(resource("--publish", text).unwrap(), name);
        }
        for wrong in ["", " ", "a b", "a*b", "Topic:a"] {
            assert!(resource("--publish", wrong).is_err(), "{wrong}");
        }
    }
}
