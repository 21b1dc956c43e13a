//! Commands for controller mode.

use std::collections::BTreeMap;

use admin::AdminClient;
use anyhow::{Context as _, Result, bail};
use protocol::body::BrokerData;
use protocol::controller::admin::{
    CleanControllerBrokerDataRequestHeader, ElectMasterRequestHeader,
};
use protocol::{RemotingCommand, request_code};
use serde::{Deserialize, Serialize};

use super::{
    CommandContext, CommandSpec, OptionKind, OptionSpec, flag, opt, repeat, required, value,
};

pub(super) const CONTROLLER: OptionSpec = required(
    'a',
    "controllerAddress",
    "A name server with the controller, host:port",
);
const GROUP: OptionSpec = opt(
    None,
    "brokerName",
    OptionKind::Required,
    "Broker name, also as -bn",
);
const SHOWN_GROUP: OptionSpec = value('b', "brokerName", "Broker name");
const SHOWN_CLUSTER: OptionSpec = value('c', "clusterName", "Every broker of this cluster");
const INTERVAL: OptionSpec = value('i', "interval", "Repeat after this many seconds");

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec::query(
        "getControllerMetaData",
        "The leader and the name servers of the controller",
        &[CONTROLLER],
        |call| Box::pin(show_metadata(call)),
    ),
    CommandSpec::query(
        "getSyncStateSet",
        "The master of a group, and which members are in sync",
        &[CONTROLLER, SHOWN_GROUP, SHOWN_CLUSTER, INTERVAL],
        |call| {
            Box::pin(async move {
                repeat(call.number("interval")?, async || {
                    show_sync_state(&call).await
                })
                .await
            })
        },
    )
    .one_of(&["brokerName", "clusterName"]),
    CommandSpec::query(
        "getBrokerEpoch",
        "Where each epoch begins in the logs of brokers",
        &[SHOWN_GROUP, SHOWN_CLUSTER, INTERVAL],
        |call| {
            Box::pin(async move {
                repeat(call.number("interval")?, async || show_epochs(&call).await).await
            })
        },
    )
    .one_of(&["brokerName", "clusterName"]),
    CommandSpec::action(
        "electMaster",
        "Makes a member that is in sync the master of its group",
        &[
            CONTROLLER,
            required(
                'b',
                "brokerId",
                "The member's id, as getSyncStateSet shows it",
            ),
            GROUP,
            required('c', "clusterName", "Cluster name"),
        ],
        |call| Box::pin(elect_master(call)),
    ),
    CommandSpec::action(
        "cleanBrokerMetadata",
        "Makes the controller forget stopped members, or a stopped group",
        &[
            CONTROLLER,
            value(
                'b',
                "brokerControllerIdsToClean",
                "Member ids, such as 1;2 (default: the whole group)",
            ),
            GROUP,
            value('c', "clusterName", "Cluster name"),
            flag(
                'l',
                "cleanLivingBroker",
                "Without effect: running members are never forgotten",
            ),
        ],
        |call| Box::pin(clean(call)),
    ),
];

/// Creates an admin client for the name servers whose addresses are given in `--controllerAddress`.
fn controller(call: &CommandContext) -> AdminClient {
    AdminClient::new(call.admin.client().clone(), call.require(CONTROLLER.long))
}

/// Formats an optional value as Java does, with `null` for `None`.
fn or_null(value: Option<&impl ToString>) -> String {
    value.map_or_else(|| "null".to_owned(), ToString::to_string)
}

async fn show_metadata(call: CommandContext) -> Result<()> {
    let address = call
        .require(CONTROLLER.long)
        .split(';')
        .next()
        .unwrap_or_default();
    let metadata = call.admin.controller_metadata(address).await?;

    call.output.show(&metadata, || {
        say!("\n#ControllerGroup\t{}", metadata.group);
        say!(
            "#ControllerLeaderId\t{}",
            or_null(metadata.controller_leader_id.as_ref())
        );
        say!(
            "#ControllerLeaderAddress\t{}",
            or_null(metadata.controller_leader_address.as_ref())
        );
        for peer in metadata.peers.split_terminator(';') {
            say!("#Peer:\t{peer}");
        }
    })
}

/// The registered broker groups that `--brokerName` or `--clusterName` selects. Fails if there are
/// none.
async fn selected_groups(call: &CommandContext) -> Result<Vec<BrokerData>> {
    let info = call.admin.cluster_info().await?;
    let broker_name = call.get("brokerName");
    let cluster = call.require("clusterName");

    let groups: Vec<_> = info
        .broker_addr_table
        .into_values()
        .filter(|group| match broker_name {
            Some(name) => group.broker_name == name,
            None => group.cluster == cluster,
        })
        .collect();
    if groups.is_empty() {
        bail!(
            "no broker of {} is registered",
            broker_name.unwrap_or(cluster)
        );
    }
    Ok(groups)
}

/// `getSyncStateSet`: prints the controller's view of each selected broker group: its master, and
/// which replicas are in sync.
async fn show_sync_state(call: &CommandContext) -> Result<()> {
    let group_names = match call.get("brokerName") {
        Some(name) => vec![name.to_owned()],
        None => selected_groups(call)
            .await?
            .into_iter()
            .map(|group_data| group_data.broker_name)
            .collect(),
    };

    let groups = controller(call)
        .sync_state(&group_names)
        .await?
        .replicas_info_table;
    if groups.is_empty() {
        bail!(
            "the controller has elected no master for {}",
            group_names.join(", ")
        );
    }

    call.output.show(&groups, || {
        for (name, group) in &groups {
            say!("\n#brokerName\t{name}");
            say!("#MasterBrokerId\t{}", or_null(group.master_broker_id.as_ref()));
            say!("#MasterAddr\t{}", or_null(group.master_address.as_ref()));
            say!("#MasterEpoch\t{}", group.master_epoch);
            say!("#SyncStateSetEpoch\t{}", group.sync_state_set_epoch);
            say!("#SyncStateSetNums\t{}", group.in_sync_replicas.len());

            for (title, replicas) in [
                ("InSyncReplica", &group.in_sync_replicas),
                ("NotInSyncReplica", &group.not_in_sync_replicas),
            ] {
                for replica in replicas {
                    say!(
                        "\n{title}:\tReplicaIdentity{{brokerName='{name}', brokerId={}, brokerAddress='{}', alive={}}}",
                        replica.broker_id,
                        replica.broker_address,
                        replica.alive
                    );
                }
            }
        }
    })
}

/// The response to GET_BROKER_EPOCH_CACHE (1007).
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct EpochEntryCache {
    cluster_name: String,
    broker_name: String,
    broker_id: i64,
    epoch_list: Vec<EpochEntry>,
    max_offset: i64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct EpochEntry {
    epoch: i64,
    start_offset: i64,
    end_offset: i64,
}

/// `getBrokerEpoch`: prints the log range of each master epoch, for every member of the selected
/// broker groups.
async fn show_epochs(call: &CommandContext) -> Result<()> {
    let groups = selected_groups(call).await?.into_iter();
    let mut epochs_by_address = BTreeMap::new();
    for address in groups.flat_map(|group_data| group_data.broker_addrs.into_values()) {
        let request = RemotingCommand::request(request_code::GET_BROKER_EPOCH_CACHE);
        let response = call.admin.call(&address, request).await?;
        let mut epochs: EpochEntryCache = response
            .json()
            .with_context(|| format!("response of {address}"))?;

        // The current epoch has no end yet, so show the end of the log.
        if let Some(current_epoch) = epochs.epoch_list.last_mut() {
            current_epoch.end_offset = epochs.max_offset;
        }
        epochs_by_address.insert(address, epochs);
    }

    call.output.show(&epochs_by_address, || {
        for (address, epochs) in &epochs_by_address {
            say!("\n#clusterName\t{}", epochs.cluster_name);
            say!("#brokerName\t{}", epochs.broker_name);
            say!("#brokerAddr\t{address}");
            say!("#brokerId\t{}", epochs.broker_id);
            for entry in &epochs.epoch_list {
                say!(
                    "#Epoch: EpochEntry{{epoch={}, startOffset={}, endOffset={}}}",
                    entry.epoch,
                    entry.start_offset,
                    entry.end_offset
                );
            }
        }
    })
}

async fn elect_master(call: CommandContext) -> Result<()> {
    let fields = ElectMasterRequestHeader {
        cluster_name: call.require("clusterName").to_owned(),
        broker_name: call.require("brokerName").to_owned(),
        broker_id: call.number("brokerId")?,
        accept_loss: false,
    };
    let elected = controller(&call).elect_master(&fields).await?;
    say!("\n#ClusterName\t{}", fields.cluster_name);
    say!("#BrokerName\t{}", fields.broker_name);
    say!("#BrokerMasterAddr\t{}", elected.master_address);
    say!("#MasterEpoch\t{}", elected.master_epoch);
    say!("#SyncStateSetEpoch\t{}", elected.sync_state_set_epoch);
    Ok(())
}

async fn clean(call: CommandContext) -> Result<()> {
    let fields = CleanControllerBrokerDataRequestHeader {
        cluster_name: call.require("clusterName").to_owned(),
        broker_name: call.require("brokerName").to_owned(),
        broker_controller_ids_to_clean: call.require("brokerControllerIdsToClean").to_owned(),
    };
    controller(&call).clean_broker_metadata(&fields).await?;
    say!(
        "clear broker {} metadata from controller success! ",
        fields.broker_name
    );
    Ok(())
}
