//! Commands for name servers.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde_json::json;

use super::{CommandContext, CommandSpec, java, required};

const NAMESPACE: super::OptionSpec = required('s', "namespace", "Namespace");
const KEY: super::OptionSpec = required('k', "key", "Key");
const BROKER_NAME: super::OptionSpec =
    required('b', "brokerName", "Broker name, as clusterList shows it");

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::action(
        "updateKvConfig",
        "Writes a pair of the name servers' key-value table",
        &[NAMESPACE, KEY, required('v', "value", "Its value")],
        |call| Box::pin(put(call)),
    ),
    CommandSpec::action(
        "deleteKvConfig",
        "Deletes a pair of the name servers' key-value table",
        &[NAMESPACE, KEY],
        |call| Box::pin(delete(call)),
    ),
    CommandSpec::action(
        "wipeWritePerm",
        "Sends producers away from a broker, on every name server",
        &[BROKER_NAME],
        |call| Box::pin(set_write_perm(call, false)),
    ),
    CommandSpec::action(
        "addWritePerm",
        "Lets producers come back to a broker, on every name server",
        &[BROKER_NAME],
        |call| Box::pin(set_write_perm(call, true)),
    ),
    CommandSpec::query(
        "getNamesrvConfig",
        "The configuration of every name server",
        &[],
        |call| Box::pin(show_config(call)),
    ),
    CommandSpec::action(
        "updateNamesrvConfig",
        "Changes a key of every name server while it runs",
        &[KEY, required('v', "value", "Its value")],
        |call| Box::pin(update(call)),
    ),
];

async fn put(call: CommandContext) -> Result<()> {
    call.admin
        .put_kv(
            call.require("namespace"),
            call.require("key"),
            call.require("value"),
        )
        .await?;
    say!("create or update kv config to namespace success.");
    Ok(())
}

async fn delete(call: CommandContext) -> Result<()> {
    call.admin
        .delete_kv(call.require("namespace"), call.require("key"))
        .await?;
    say!("delete kv config from namespace success.");
    Ok(())
}

/// The addresses of all name servers.
async fn name_servers(call: &CommandContext) -> Result<Vec<String>> {
    let addresses = call.admin.name_server_addresses().await?;
    Ok(addresses.iter().map(ToString::to_string).collect())
}

async fn set_write_perm(call: CommandContext, is_writable: bool) -> Result<()> {
    let broker = call.require("brokerName");
    let verb = if is_writable { "add" } else { "wipe" };
    let mut failure_count = 0;

    for address in name_servers(&call).await? {
        let result = if is_writable {
            call.admin.add_write_perm_on(&address, broker).await
        } else {
            call.admin.wipe_write_perm_on(&address, broker).await
        };

        let action = format!("{verb} write perm of broker[{broker}] in name server[{address}]");
        match result {
            Ok(topic_count) => say!("{action} OK, {topic_count}"),
            Err(error) => {
                say!("{action} Failed");
                eprintln!("mqadmin: {error}");
                failure_count += 1;
            }
        }
    }

    if failure_count > 0 {
        bail!("{failure_count} name servers did not do it");
    }
    Ok(())
}

async fn show_config(call: CommandContext) -> Result<()> {
    let mut configs = BTreeMap::new();
    for address in name_servers(&call).await? {
        let values = call.admin.name_server_config(&address).await?;
        configs.insert(address, values);
    }

    call.output.show(&configs, || {
        for (address, values) in &configs {
            say!("============{address}============");
            for (key, value) in values {
                say!(
                    "{}",
                    java::format("%-50s=  %s", &[json!(key), json!(value)])
                );
            }
        }
    })
}

async fn update(call: CommandContext) -> Result<()> {
    let key = call.require("key");
    let value = call.require("value");
    let changes = BTreeMap::from([(key.to_owned(), value.to_owned())]);
    let addresses = name_servers(&call).await?;
    for address in &addresses {
        call.admin
            .update_name_server_config(address, &changes)
            .await?;
    }
    say!(
        "update name server config success![{}]\n{key} : {value}",
        addresses.join(", ")
    );
    Ok(())
}
