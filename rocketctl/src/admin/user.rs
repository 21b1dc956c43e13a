//! The commands `user create`, `list`, `delete` and `import`, for the users of RocketMQ 5.3's
//! access control.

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
    /// Create a user on every master of a cluster. The password is read from --password-file, or
    /// else from standard input
    Create(UserCreateArgs),
    /// List users and their permissions
    List(UserListArgs),
    /// Delete a user and the user's permissions
    Delete(UserDeleteArgs),
    /// Copy users and their permissions from another broker, for example an Apache RocketMQ 5.3
    /// broker
    Import(UserImportArgs),
}

/// Selects the brokers that a command applies to. Slaves copy changes from their masters.
#[derive(Args, Debug)]
pub(crate) struct TargetBrokerArgs {
    /// Only the brokers of this cluster (default: all clusters)
    #[arg(short = 'c', long)]
    cluster: Option<String>,
    /// Only this broker, given by its pod name as shown by `status`, or by host:port
    #[arg(short = 'b', long, value_name = "BROKER", conflicts_with = "cluster")]
    broker: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct UserCreateArgs {
    /// User name, which clients use as their access key
    user: String,
    /// Read the password from this file, which must contain nothing else
    #[arg(long, value_name = "FILE")]
    password_file: Option<std::path::PathBuf>,
    /// Create a super user, who has all permissions
    #[arg(long = "super")]
    is_super: bool,
    /// Topics that the user may send to, separated by commas. A name may end with the wildcard *
    #[arg(long = "publish", value_name = "TOPIC", value_delimiter = ',')]
    publish: Vec<String>,
    /// Topics that the user may consume, each with its consumer group, separated by commas. A name
    /// may end with the wildcard *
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
    /// User name, which clients use as their access key
    user: String,
    #[command(flatten)]
    target: TargetBrokerArgs,
}

#[derive(Args, Debug)]
pub(crate) struct UserImportArgs {
    /// Address of the broker to copy the users from, as host:port
    #[arg(long, value_name = "ADDR")]
    from: String,
    #[command(flatten)]
    target: TargetBrokerArgs,
}

/// Returns a client, and the addresses of the masters that `target` selects.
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
        bail!("no master is registered");
    }
    Ok((admin, masters.into_values().collect()))
}

pub(crate) async fn run(global: &GlobalArgs, command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Create(args) => create(global, args).await,
        UserCommand::List(args) => list(global, args).await,
        UserCommand::Delete(args) => delete(global, args).await,
        UserCommand::Import(args) => import(global, args).await,
    }
}

async fn delete(global: &GlobalArgs, args: UserDeleteArgs) -> Result<()> {
    let (admin, masters) = masters(global, &args.target).await?;

    let mut user_exists = false;
    for master in masters {
        // Check that the user exists, because brokers accept the deletion of an unknown user.
        if admin.user(&master, &args.user).await?.is_none() {
            continue;
        }
        user_exists = true;

        admin.delete_user(&master, &args.user).await?;
        say!(
            "deleted the user {} on {}",
            args.user,
            name_at(&admin, &master).await
        );
    }

    if !user_exists {
        bail!("there is no user {}", args.user);
    }
    Ok(())
}

/// Reads the password from the password file or from standard input. No command-line option takes
/// the password itself, because other users could read it in the process list.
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

/// Trims and validates the topic or group name in the value of `option`. The name may end with `*`.
fn parse_resource_name<'a>(option: &str, text: &'a str) -> Result<&'a str> {
    let name = text.trim();
    if name == "*" || is_valid_name(name.strip_suffix('*').unwrap_or(name)) {
        Ok(name)
    } else {
        bail!("{option}: {name:?} is not the name of a topic or consumer group")
    }
}

/// Returns the policy entries that `--publish` and `--consume` grant, with one entry for each
/// resource.
fn permissions(args: &UserCreateArgs) -> Result<Vec<PolicyEntryInfo>> {
    /// Consumers need `Get` to query the minimum and maximum offsets of a queue.
    const CONSUMER_ACTIONS: [&str; 2] = ["Sub", "Get"];
    let allow_entry = |resource, actions: &[&str]| PolicyEntryInfo {
        actions: actions.iter().map(|action| (*action).to_owned()).collect(),
        decision: "Allow".to_owned(),
        resource,
        source_ips: Vec::new(),
    };

    let mut entries: Vec<PolicyEntryInfo> = Vec::new();
    for value in &args.publish {
        let topic = parse_resource_name("--publish", value)?;
        entries.push(allow_entry(format!("Topic:{topic}"), &["Pub"]));
    }

    for value in &args.consume {
        let (topic_text, group_text) = value
            .split_once(':')
            .with_context(|| format!("--consume {value}: expected topic:group"))?;
        let topic = parse_resource_name("--consume", topic_text)?;
        let group = parse_resource_name("--consume", group_text)?;

        // The topic may have an entry already, from `--publish` or from an earlier `--consume`.
        let topic_resource = format!("Topic:{topic}");
        match entries
            .iter_mut()
            .find(|entry| entry.resource == topic_resource)
        {
            Some(publish_entry) if publish_entry.actions == ["Pub"] => {
                publish_entry
                    .actions
                    .extend(CONSUMER_ACTIONS.map(str::to_owned));
            }
            // An earlier `--consume` has already granted the consumer actions.
            Some(_) => {}
            None => entries.push(allow_entry(topic_resource, &CONSUMER_ACTIONS)),
        }

        // Allow the consumer group, and also `TOOLS_GROUP`, which the tools and the console use to
        // read messages.
        for (group_name, actions) in [(group, &CONSUMER_ACTIONS[..]), (TOOLS_GROUP, &["Sub"])] {
            let group_resource = format!("Group:{group_name}");
            if !entries.iter().any(|entry| entry.resource == group_resource) {
                entries.push(allow_entry(group_resource, actions));
            }
        }
    }

    Ok(entries)
}

/// Returns `new_entries`, each merged with the user's existing entry for the same resource.
///
/// The broker replaces an existing entry by a new entry for the same resource, so the existing
/// actions and source addresses would be lost. To prevent that, the merged entry contains them too.
/// Fails if an existing entry denies access to the resource.
fn merge_permissions(
    existing_acl: Option<AclInfo>,
    new_entries: &[PolicyEntryInfo],
) -> Result<Vec<PolicyEntryInfo>> {
    let mut merged_entries = new_entries.to_vec();

    // Skip the user's default policy. New entries go into the custom policy, so they can only
    // replace entries of that policy.
    let policies = existing_acl.into_iter().flat_map(|acl| acl.policies);
    let custom_policies =
        policies.filter(|policy| policy.policy_type.as_deref() != Some("Default"));

    for mut existing_entry in custom_policies.flat_map(|policy| policy.entries) {
        let Some(new_entry) = merged_entries
            .iter_mut()
            .find(|e| e.resource == existing_entry.resource)
        else {
            continue;
        };

        // New entries always allow access, so an entry with another decision is a denial.
        if existing_entry.decision != new_entry.decision {
            bail!(
                "the user exists and is denied {}: remove that with `mqadmin deleteAcl` first",
                existing_entry.resource
            );
        }

        // The merged entry is the existing entry, plus the new actions that it lacks.
        new_entry
            .actions
            .retain(|action| !existing_entry.actions.contains(action));
        existing_entry.actions.append(&mut new_entry.actions);
        *new_entry = existing_entry;
    }

    Ok(merged_entries)
}

/// Runs `user create`: creates the user on each selected master, and grants the requested
/// permissions. Permissions that the user already has on a master are kept.
async fn create(global: &GlobalArgs, args: UserCreateArgs) -> Result<()> {
    if args.user.trim().is_empty() || args.user.trim() != args.user {
        bail!("{:?} is not the name of a user", args.user);
    }

    let requested_permissions = permissions(&args)?;
    let user_info = UserInfo {
        username: args.user.clone(),
        password: Some(password(&args)?),
        user_type: Some(if args.is_super { "Super" } else { "Normal" }.to_owned()),
        ..UserInfo::default()
    };

    let subject = format!("User:{}", args.user);
    let (admin, masters) = masters(global, &args.target).await?;
    for master in masters {
        // Creating the user succeeds even if it already exists with the same password and type.
        admin.create_user(&master, &user_info).await?;
        if !requested_permissions.is_empty() {
            let existing_acl = admin.acl(&master, &subject).await?;
            let acl = AclInfo {
                subject: Some(subject.clone()),
                policies: vec![PolicyInfo {
                    entries: merge_permissions(existing_acl, &requested_permissions)?,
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

/// Prints a warning if the broker does not authenticate clients. The users that are defined on such
/// a broker have no effect.
pub(super) async fn warn_if_users_are_unused(admin: &AdminClient, broker: &str) {
    // Ignore an error from this request. The caller may be allowed to manage users without being
    // allowed to read the broker's configuration.
    if let Ok(config) = admin.broker_config(broker).await
        && let Some(why) = auth_disabled_reason(&config.values)
    {
        let name = name_at(admin, broker).await;
        eprintln!("warning: {name} does not use its users yet: {why}");
    }
}

/// Returns why a broker does not authenticate its users, or `None` if it does.
fn auth_disabled_reason(config: &BTreeMap<String, String>) -> Option<&'static str> {
    let is_on = |key: &str| config.get(key).is_some_and(|value| value == "true");
    if is_on("authenticationEnabled") {
        None
    } else if is_on("aclEnable") {
        Some("it uses the accounts in plain_acl.yml (aclEnable=true)")
    } else {
        Some("authenticationEnabled is not true")
    }
}

/// Runs `user list`: shows each user with its permissions, once for each master.
async fn list(global: &GlobalArgs, args: UserListArgs) -> Result<()> {
    const NO_FILTER: &str = "";

    let (admin, masters) = masters(global, &args.target).await?;

    // Each entry is `(broker, user, policies)`. The policies come from the ACLs of that user.
    let mut users = Vec::new();
    for master in &masters {
        let acls = admin.acls(master, NO_FILTER, NO_FILTER).await?;
        let broker = name_at(&admin, master).await;
        for user in admin.users(master, NO_FILTER).await? {
            let subject = format!("User:{}", user.username);
            let user_acls = acls
                .iter()
                .filter(|acl| acl.subject.as_ref() == Some(&subject));
            let policies: Vec<PolicyInfo> =
                user_acls.flat_map(|acl| acl.policies.clone()).collect();
            users.push((broker.clone(), user, policies));
        }
    }

    let json_rows: Vec<_> = users
        .iter()
        .map(|(broker, user, policies)| {
            json!({"broker": broker, "user": user.username, "type": user.user_type, "status": user.user_status, "policies": policies})
        })
        .collect();

    args.output.show(&json_rows, || {
        let mut table = TextTable::new(["USER", "TYPE", "STATUS", "PERMISSIONS", "BROKER"]);
        for (broker, user, policies) in &users {
            table.row([
                user.username.clone(),
                user.user_type.clone().unwrap_or_default(),
                user.user_status.clone().unwrap_or_default(),
                permissions_text(policies),
                broker.clone(),
            ]);
        }
        table.print();
    })
}

/// Formats the entries of all `policies` as one line, such as `Allow Pub Topic:orders`.
fn permissions_text(policies: &[PolicyInfo]) -> String {
    let mut permissions = Vec::new();
    for entry in policies.iter().flat_map(|policy| &policy.entries) {
        let actions = entry.actions.join(",");
        permissions.push(format!("{} {actions} {}", entry.decision, entry.resource));
    }
    permissions.join("; ")
}

async fn import(global: &GlobalArgs, args: UserImportArgs) -> Result<()> {
    let (admin, masters) = masters(global, &args.target).await?;
    for master in masters {
        let (copied, total) = admin.copy_missing_users(&args.from, &master).await?;
        if total == 0 {
            bail!("{} has no users", args.from);
        }
        let kept = total - copied;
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
    fn disabled_authentication_is_reported_with_its_reason() {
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
            assert_eq!(parse_resource_name("--publish", text).unwrap(), name);
        }
        for wrong in ["", " ", "a b", "a*b", "Topic:a"] {
            assert!(parse_resource_name("--publish", wrong).is_err(), "{wrong}");
        }
    }
}
