//! Commands for the accounts in `plain_acl.yml`, as in the `mqadmin` of RocketMQ 4.9.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use protocol::body::DataVersion;
use protocol::{RemotingCommand, json as wire, request_code};
use serde_json::json;

use super::java::{self, ResultTable, TableLayout};
use super::{BROKER, CommandContext, CommandSpec, OptionSpec, required, value};

/// The `-c` option. It selects slaves as well as masters, because each broker has its own ACL
/// files.
const CLUSTER: OptionSpec = value('c', "clusterName", "Every broker of this cluster");
const ACCOUNT: OptionSpec = required('a', "accessKey", "Name of the account");

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::action(
        "updateAclConfig",
        "Creates an account, or changes it",
        &[
            BROKER,
            CLUSTER,
            ACCOUNT,
            required('s', "secretKey", "Its secret"),
            value(
                'w',
                "whiteRemoteAddress",
                "Addresses from which it need not sign",
            ),
            value(
                'i',
                "defaultTopicPerm",
                "DENY, PUB, SUB or PUB|SUB for topics that are not listed",
            ),
            value(
                'u',
                "defaultGroupPerm",
                "DENY or SUB for groups that are not listed",
            ),
            value('t', "topicPerms", "topicA=DENY,topicD=SUB"),
            value('g', "groupPerms", "groupA=DENY,groupD=SUB"),
            value('m', "admin", "true: an administrator"),
        ],
        |call| Box::pin(update(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "deleteAclConfig",
        "Deletes an account",
        &[BROKER, CLUSTER, ACCOUNT],
        |call| Box::pin(delete(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::action(
        "updateGlobalWhiteAddr",
        "Sets the addresses that need no account",
        &[
            BROKER,
            CLUSTER,
            required('g', "globalWhiteRemoteAddresses", "10.10.103.*,192.168.0.*"),
            value(
                'p',
                "aclFileFullPath",
                "The file that has them (default: plain_acl.yml)",
            ),
        ],
        |call| Box::pin(update_white_list(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
    CommandSpec::query(
        "clusterAclConfigVersion",
        "The versions of the files with accounts",
        &[BROKER, CLUSTER],
        |call| Box::pin(show_versions(call)),
    )
    .one_of(&["brokerAddr", "clusterName"]),
];

const VERSIONS: TableLayout = TableLayout {
    heading_format: "%-16s  %-22s  %-22s  %-20s  %-22s  %-22s",
    row_format: "%-16s  %-22s  %-22s  %-20s  %-22s  %-22s",
    columns: &[
        ("#Cluster Name", "clusterName"),
        ("#Broker Name", "brokerName"),
        ("#Broker Addr", "brokerAddr"),
        ("#AclFilePath", "file"),
        ("#AclConfigVersionNum", "version"),
        ("#AclLastUpdateTime", "updated"),
    ],
};

/// Returns the address given with `--brokerAddr`, or else the addresses of all brokers in the
/// cluster `--clusterName`.
pub(super) async fn brokers(call: &CommandContext) -> Result<Vec<String>> {
    if let Some(address) = call.get("brokerAddr") {
        return Ok(vec![address.to_owned()]);
    }

    let cluster = call.require("clusterName");
    let info = call.admin.cluster_info().await?;
    let addresses: Vec<String> = info
        .broker_addr_table
        .values()
        .filter(|broker| broker.cluster == cluster)
        .flat_map(|broker| broker.broker_addrs.values().cloned())
        .collect();
    if addresses.is_empty() {
        bail!("cluster {cluster} has no broker now");
    }
    Ok(addresses)
}

/// Sends a request to each selected broker, and prints `<action> to <address> success.` for each.
/// Stops at the first failure.
async fn for_each_broker(
    call: &CommandContext,
    request: RemotingCommand,
    action: &str,
) -> Result<()> {
    for address in brokers(call).await? {
        call.admin.call(&address, request.clone()).await?;
        say!("{action} to {address} success.");
    }
    Ok(())
}

async fn update(call: CommandContext) -> Result<()> {
    let list = |name: &str| {
        call.get(name)
            .map(|text| text.split(',').map(str::trim))
            .map(Iterator::collect::<Vec<_>>)
    };
    let account = json!({
        "accessKey": call.require("accessKey"),
        "secretKey": call.require("secretKey"),
        "whiteRemoteAddress": call.get("whiteRemoteAddress"),
        "admin": call.parse_bool("admin").unwrap_or(false),
        "defaultTopicPerm": call.get("defaultTopicPerm"),
        "defaultGroupPerm": call.get("defaultGroupPerm"),
        "topicPerms": list("topicPerms"),
        "groupPerms": list("groupPerms"),
    });

    let request = RemotingCommand::request(request_code::UPDATE_AND_CREATE_ACL_CONFIG)
        .with_body(account.to_string());
    for_each_broker(&call, request, "create or update plain access config").await
}

async fn delete(call: CommandContext) -> Result<()> {
    let key = call.require("accessKey");
    let request =
        RemotingCommand::request(request_code::DELETE_ACL_CONFIG).with_ext("accessKey", key);
    for_each_broker(&call, request, "delete plain access config account").await?;
    say!("account's accesskey is:{key}");
    Ok(())
}

async fn update_white_list(call: CommandContext) -> Result<()> {
    let mut request = RemotingCommand::request(request_code::UPDATE_GLOBAL_WHITE_ADDRS_CONFIG)
        .with_ext(
            "globalWhiteAddrs",
            call.require("globalWhiteRemoteAddresses"),
        );
    if let Some(path) = call.get("aclFileFullPath") {
        request = request.with_ext("aclFileFullPath", path);
    }
    for_each_broker(&call, request, "update global white remote addresses").await
}

async fn show_versions(call: CommandContext) -> Result<()> {
    let mut listing = ResultTable::new(&VERSIONS);
    for address in brokers(&call).await? {
        let request = RemotingCommand::request(request_code::GET_BROKER_CLUSTER_ACL_INFO);
        let response = call.admin.call(&address, request).await?;
        let versions_json = response.ext("allAclFileVersion").unwrap_or("{}");
        let file_versions: BTreeMap<String, DataVersion> =
            wire::from_slice(versions_json.as_bytes())?;

        let text = |name: &str| json!(response.ext(name).unwrap_or_default());
        for (file, version) in file_versions {
            listing.row([
                text("clusterName"),
                text("brokerName"),
                text("brokerAddr"),
                json!(file),
                json!(version.counter.to_string()),
                json!(java::seconds(version.timestamp).replace(' ', "#")),
            ]);
        }
    }

    call.show(&listing)
}
