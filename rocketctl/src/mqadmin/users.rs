//! Commands for users and their permissions, as in the `mqadmin` of RocketMQ 5.3.

use anyhow::{Result, bail};
use protocol::body::{AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo};
use serde_json::json;

use super::accounts::brokers;
use super::java::{ResultTable, TableLayout};
use super::{BROKER, CLUSTER, CommandContext, CommandSpec, OptionSpec, required, value};

/// The `-c` option of commands that make changes. The option selects slaves as well as masters,
/// because each Apache slave stores its own list of users.
const EVERY_BROKER: OptionSpec = value('c', "clusterName", "Every broker of this cluster");
const USER: OptionSpec = required('u', "username", "Name of the user");
const TYPE: OptionSpec = value('t', "userType", "Super, or Normal (the default)");
const SUBJECT: OptionSpec = required('s', "subject", "User:name");
const FROM: OptionSpec = required(
    'f',
    "fromBroker",
    "Broker from which they are copied, host:port",
);
const TO: OptionSpec = required('t', "toBroker", "Broker that gets them, host:port");
const PERMISSIONS: &[OptionSpec] = &[
    BROKER,
    EVERY_BROKER,
    SUBJECT,
    required(
        'r',
        "resources",
        "Topic:name, Group:name, Cluster:name or *, separated by commas; a name may end with *",
    ),
    required(
        'a',
        "actions",
        "All, Pub, Sub, Create, Update, Delete, Get, List, separated by commas",
    ),
    required('d', "decision", "Allow or Deny"),
    value(
        'i',
        "sourceIp",
        "Addresses and networks from which it counts, separated by commas",
    ),
];
const ONE_OF: &[&str] = &["brokerAddr", "clusterName"];

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::action(
        "createUser",
        "Creates a user",
        &[
            BROKER,
            EVERY_BROKER,
            USER,
            required('p', "password", "The user's password"),
            TYPE,
        ],
        |call| Box::pin(create_user(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::action(
        "updateUser",
        "Changes password, type or status of a user",
        &[
            BROKER,
            EVERY_BROKER,
            USER,
            value('p', "password", "New password"),
            TYPE,
            value('s', "userStatus", "enable or disable"),
        ],
        |call| Box::pin(update_user(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::action(
        "deleteUser",
        "Deletes a user with all permissions",
        &[BROKER, EVERY_BROKER, USER],
        |call| Box::pin(delete_user(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::query(
        "getUser",
        "Shows a user",
        &[BROKER, CLUSTER, USER],
        |call| Box::pin(get_user(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::query(
        "listUser",
        "Shows all users",
        &[
            BROKER,
            CLUSTER,
            value('f', "filter", "Only users with this text in their name"),
        ],
        |call| Box::pin(list_users(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::action(
        "copyUser",
        "Copies users from one broker to another",
        &[
            FROM,
            TO,
            value('u', "usernames", "Only these, separated by commas"),
        ],
        |call| Box::pin(copy_users(call)),
    ),
    CommandSpec::action(
        "createAcl",
        "Gives a user a permission",
        PERMISSIONS,
        |call| Box::pin(grant(call, "create")),
    )
    .one_of(ONE_OF),
    CommandSpec::action(
        "updateAcl",
        "Changes a permission of a user",
        PERMISSIONS,
        |call| Box::pin(grant(call, "update")),
    )
    .one_of(ONE_OF),
    CommandSpec::action(
        "deleteAcl",
        "Deletes permissions of a user",
        &[
            BROKER,
            EVERY_BROKER,
            SUBJECT,
            value('r', "resources", "Only that for this resource"),
        ],
        |call| Box::pin(revoke(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::query(
        "getAcl",
        "Shows the permissions of a user",
        &[BROKER, CLUSTER, SUBJECT],
        |call| Box::pin(get_acl(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::query(
        "listAcl",
        "Shows the permissions of all users",
        &[
            BROKER,
            CLUSTER,
            value('s', "subject", "Only subjects with this text"),
            value('r', "resource", "Only resources with this text"),
        ],
        |call| Box::pin(list_acls(call)),
    )
    .one_of(ONE_OF),
    CommandSpec::action(
        "copyAcl",
        "Copies permissions from one broker to another",
        &[
            FROM,
            TO,
            value(
                's',
                "subjects",
                "Only those of these subjects, separated by commas",
            ),
        ],
        |call| Box::pin(copy_acls(call)),
    ),
];

const USERS: TableLayout = TableLayout {
    heading_format: "%-16s  %-22s  %-22s  %-22s",
    row_format: "%-16s  %-22s  %-22s  %-22s",
    columns: &[
        ("#UserName", "username"),
        ("#Password", "password"),
        ("#UserType", "userType"),
        ("#UserStatus", "userStatus"),
    ],
};

const ACLS: TableLayout = TableLayout {
    heading_format: "%-16s  %-10s  %-22s  %-20s  %-24s  %-10s",
    row_format: "%-16s  %-10s  %-22s  %-20s  %-24s  %-10s",
    columns: &[
        ("#Subject", "subject"),
        ("#PolicyType", "policyType"),
        ("#Resource", "resource"),
        ("#Actions", "actions"),
        ("#SourceIp", "sourceIps"),
        ("#Decision", "decision"),
    ],
};

/// Splits a comma-separated option value, dropping blanks and empty items.
fn split_list(text: Option<&str>) -> Vec<String> {
    text.unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .map(str::to_owned)
        .collect()
}

fn user_from_options(call: &CommandContext) -> UserInfo {
    let text = |name: &str| call.get(name).map(str::to_owned);
    UserInfo {
        username: call.require("username").to_owned(),
        password: text("password"),
        user_type: text("userType"),
        ..UserInfo::default()
    }
}

async fn create_user(call: CommandContext) -> Result<()> {
    for broker in brokers(&call).await? {
        call.admin
            .create_user(&broker, &user_from_options(&call))
            .await?;
        say!("create user to {broker} success.");
    }
    Ok(())
}

async fn update_user(call: CommandContext) -> Result<()> {
    let info = UserInfo {
        user_status: call.get("userStatus").map(str::to_owned),
        ..user_from_options(&call)
    };
    if info.password.is_none() && info.user_type.is_none() && info.user_status.is_none() {
        bail!("expected --password, --userType or --userStatus");
    }
    for broker in brokers(&call).await? {
        call.admin.update_user(&broker, &info).await?;
        say!("update user to {broker} success.");
    }
    Ok(())
}

async fn delete_user(call: CommandContext) -> Result<()> {
    for broker in brokers(&call).await? {
        call.admin
            .delete_user(&broker, call.require("username"))
            .await?;
        say!("delete user to {broker} success.");
    }
    Ok(())
}

/// Returns the address given with `--brokerAddr`. Without that option, returns the address of one
/// master of the cluster given with `--clusterName`.
async fn one_master(call: &CommandContext) -> Result<String> {
    let mut masters = call.masters("brokerAddr", "clusterName").await?;
    Ok(masters.swap_remove(0))
}

fn show_users(call: &CommandContext, users: impl IntoIterator<Item = UserInfo>) -> Result<()> {
    let mut listing = ResultTable::new(&USERS);
    for user in users {
        listing.row([
            json!(user.username),
            json!(user.password),
            json!(user.user_type),
            json!(user.user_status),
        ]);
    }
    call.show(&listing)
}

async fn get_user(call: CommandContext) -> Result<()> {
    let broker = one_master(&call).await?;
    let user = call.admin.user(&broker, call.require("username")).await?;
    show_users(&call, user)
}

async fn list_users(call: CommandContext) -> Result<()> {
    let broker = one_master(&call).await?;
    let filter = call.get("filter").unwrap_or_default();
    let users = call.admin.users(&broker, filter).await?;
    show_users(&call, users)
}

async fn copy_users(call: CommandContext) -> Result<()> {
    let from = call.require("fromBroker");
    let to = call.require("toBroker");
    let usernames = split_list(call.get("usernames"));
    let mut users = call.admin.users(from, "").await?;
    users.retain(|user| usernames.is_empty() || usernames.contains(&user.username));
    for user in users {
        call.admin.copy_user(to, &user).await?;
        say!(
            "copy user of {} from {from} to {to} success.",
            user.username
        );
    }
    Ok(())
}

async fn grant(call: CommandContext, verb: &str) -> Result<()> {
    let entry = |resource| PolicyEntryInfo {
        resource,
        actions: split_list(call.get("actions")),
        decision: call.require("decision").to_owned(),
        source_ips: split_list(call.get("sourceIp")),
    };
    let entries = split_list(call.get("resources")).into_iter().map(entry);
    let acl = AclInfo {
        subject: Some(call.require("subject").to_owned()),
        policies: vec![PolicyInfo {
            entries: entries.collect(),
            policy_type: None,
        }],
    };

    for broker in brokers(&call).await? {
        call.admin.grant(&broker, &acl).await?;
        say!("{verb} acl to {broker} success.");
    }
    Ok(())
}

async fn revoke(call: CommandContext) -> Result<()> {
    for broker in brokers(&call).await? {
        let subject = call.require("subject");
        let resource = call.get("resources");
        call.admin.revoke(&broker, subject, resource).await?;
        say!("delete acl to {broker} success.");
    }
    Ok(())
}

fn show_acls(call: &CommandContext, acls: impl IntoIterator<Item = AclInfo>) -> Result<()> {
    let mut listing = ResultTable::new(&ACLS);
    for acl in acls {
        for policy in acl.policies {
            for entry in policy.entries {
                let source_ips = if entry.source_ips.is_empty() {
                    json!(null)
                } else {
                    json!(format!("[{}]", entry.source_ips.join(", ")))
                };
                listing.row([
                    json!(acl.subject),
                    json!(policy.policy_type),
                    json!(entry.resource),
                    json!(format!("[{}]", entry.actions.join(", "))),
                    source_ips,
                    json!(entry.decision),
                ]);
            }
        }
    }
    call.show(&listing)
}

async fn get_acl(call: CommandContext) -> Result<()> {
    let broker = one_master(&call).await?;
    let acl = call.admin.acl(&broker, call.require("subject")).await?;
    show_acls(&call, acl)
}

async fn list_acls(call: CommandContext) -> Result<()> {
    let broker = one_master(&call).await?;
    let filter = |name: &str| call.get(name).unwrap_or_default();
    let acls = call
        .admin
        .acls(&broker, filter("subject"), filter("resource"))
        .await?;
    show_acls(&call, acls)
}

async fn copy_acls(call: CommandContext) -> Result<()> {
    let from = call.require("fromBroker");
    let to = call.require("toBroker");
    let subjects = split_list(call.get("subjects"));
    for acl in call.admin.acls(from, "", "").await? {
        let subject = acl.subject.clone().unwrap_or_default();
        if subjects.is_empty() || subjects.contains(&subject) {
            call.admin.grant(to, &acl).await?;
            say!("copy acl of {subject} from {from} to {to} success.");
        }
    }
    Ok(())
}
