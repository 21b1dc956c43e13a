//! Headers and bodies of the requests that upstream's `mqadmin` sends to a controller.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ReplicaId;
use crate::body::BrokerMemberGroup;

/// CONTROLLER_ELECT_MASTER (1002).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ElectMasterRequestHeader {
    /// The cluster of the group; may be empty.
    pub cluster_name: String,
    /// The name of the broker group.
    pub broker_name: String,
    /// The member that should become master. If the value is `None` or -1, the controller chooses a
    /// member.
    pub broker_id: Option<i64>,
    /// Whether the controller may elect a member that could lack acknowledged messages. Upstream
    /// does not have this field; see [`super::ACCEPT_LOSS`].
    pub accept_loss: bool,
}

/// The response to CONTROLLER_ELECT_MASTER (1002) and CONTROLLER_GET_REPLICA_INFO (1004).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ElectMasterResponseHeader {
    /// The master's id in its group.
    pub master_broker_id: ReplicaId,
    /// The master's address for clients.
    pub master_address: String,
    /// The group's master epoch ([`super::BrokerGroupState::epoch`]).
    pub master_epoch: u64,
    /// The group's [`super::BrokerGroupState::version`], capped at `i32::MAX`.
    pub sync_state_set_epoch: i32,
    /// A text that describes which messages a forced election may have lost. Upstream does not have
    /// this field.
    pub estimated_loss: Option<String>,
}

/// The body of the response to CONTROLLER_ELECT_MASTER (1002).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ElectMasterResponseBody {
    /// All members of the broker group.
    pub broker_member_group: BrokerMemberGroup,
    /// The members that are in sync.
    pub sync_state_set: BTreeSet<ReplicaId>,
}

/// The body of the response to CONTROLLER_GET_REPLICA_INFO (1004).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SyncStateSet {
    /// The members that are in sync.
    pub sync_state_set: BTreeSet<ReplicaId>,
    /// The version of the group's state, as in [`ElectMasterResponseHeader`].
    pub sync_state_set_epoch: i32,
}

/// The response to CONTROLLER_GET_METADATA_INFO (1005).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GetMetaDataResponseHeader {
    /// The name of the controller's Raft group, from the config key `controllerDLegerGroup`.
    pub group: String,
    /// The leader's id in `controllerDLegerPeers`, if there is a leader.
    pub controller_leader_id: Option<String>,
    /// The leader's address in `controllerDLegerPeers`.
    pub controller_leader_address: Option<String>,
    /// Whether the responding server is the leader.
    pub is_leader: bool,
    /// The controller's servers, as a concatenation of `id:host:port;` entries.
    pub peers: String,
}

/// CLEAN_BROKER_DATA (1011).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CleanControllerBrokerDataRequestHeader {
    /// The cluster of the group; may be empty.
    pub cluster_name: String,
    /// The name of the broker group.
    pub broker_name: String,
    /// The ids of the members to remove, separated by `;`. An empty string selects the whole group.
    pub broker_controller_ids_to_clean: String,
}

/// The body of the response to CONTROLLER_GET_SYNC_STATE_DATA (1006). The request's body is a list
/// of group names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BrokerReplicasInfo {
    /// The groups, keyed by `brokerName`.
    pub replicas_info_table: BTreeMap<String, ReplicasInfo>,
}

/// One group in [`BrokerReplicasInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicasInfo {
    /// `None` while the group has no master.
    pub master_broker_id: Option<ReplicaId>,
    /// The master's address for clients.
    pub master_address: Option<String>,
    /// The group's master epoch ([`super::BrokerGroupState::epoch`]).
    pub master_epoch: u64,
    /// The version of the group's state, as in [`ElectMasterResponseHeader`].
    pub sync_state_set_epoch: i32,
    /// The members that are in sync.
    pub in_sync_replicas: Vec<ReplicaIdentity>,
    /// The members that are not in sync.
    pub not_in_sync_replicas: Vec<ReplicaIdentity>,
}

/// One member in [`ReplicasInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicaIdentity {
    /// The name of the broker group.
    pub broker_name: String,
    /// The member's id in its group.
    pub broker_id: ReplicaId,
    /// The member's address for clients.
    pub broker_address: String,
    /// Whether the member's heartbeats are arriving.
    pub alive: bool,
}
