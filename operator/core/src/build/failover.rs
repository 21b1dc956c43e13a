//! What failover adds to the files and StatefulSets (`docs/failover.md`).

use std::collections::BTreeMap;

use super::{CONTROLLER_PORT, DATA_DIR, names, security};
use crate::api::{ClusterMode, DataDurability};
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// The key of broker.conf that turns controller mode on.
pub const ENABLE_CONTROLLER_MODE: &str = "enableControllerMode";
/// The key of broker.conf with the controller's addresses.
pub const CONTROLLER_ADDRESSES: &str = "controllerAddr";
/// The key of namesrv.conf with the controller's members, `id-host:port` separated by `;`.
pub const CONTROLLER_PEERS: &str = "controllerDLegerPeers";
/// The key of namesrv.conf that turns the controller on.
pub const ENABLE_CONTROLLER: &str = "enableControllerInNamesrv";

fn controller_addresses(cluster: &ValidatedClusterSpec) -> impl Iterator<Item = String> {
    (0..cluster.failover.controllers.unwrap_or(0)).map(|ordinal| {
        let host = names::name_server_pod_host(&cluster.name, &cluster.namespace, ordinal);
        format!("{host}:{CONTROLLER_PORT}")
    })
}

fn owned<const N: usize>(pairs: [(&str, String); N]) -> Vec<(String, String)> {
    pairs.map(|(key, value)| (key.to_owned(), value)).into()
}

pub(super) fn name_server_keys(
    cluster: &ValidatedClusterSpec,
    ordinal: i32,
) -> Vec<(String, String)> {
    let Some(count) = cluster.failover.controllers else {
        return Vec::new();
    };
    let peers = (0..).zip(controller_addresses(cluster));
    let peers = peers.map(|(ordinal, address)| format!("{}-{address}", names::member_id(ordinal)));
    owned([
        (ENABLE_CONTROLLER, "true".to_owned()),
        ("controllerDLegerGroup", cluster.name.clone()),
        (CONTROLLER_PEERS, Vec::from_iter(peers).join(";")),
        ("controllerDLegerSelfId", names::member_id(ordinal)),
        // Failover may be turned on again with another number of name servers. They are another
        // Raft group, which must not continue the log of the first.
        (
            "controllerStorePath",
            format!("{DATA_DIR}/controller-{count}"),
        ),
    ])
}

/// The keys that take the place of a fixed role.
pub(super) fn broker_keys(cluster: &ValidatedClusterSpec, ordinal: i32) -> Vec<(String, String)> {
    let role = match cluster.mode {
        ClusterMode::MasterSlaveSync => "SYNC_MASTER",
        _ => "ASYNC_MASTER",
    };
    let controllers = Vec::from_iter(controller_addresses(cluster)).join(";");
    owned([
        ("brokerId", (ordinal + 1).to_string()),
        ("brokerRole", role.to_owned()),
        (ENABLE_CONTROLLER_MODE, "true".to_owned()),
        (CONTROLLER_ADDRESSES, controllers),
    ])
}

/// The keys that can be changed in a running broker.
pub(super) fn broker_dynamic(
    cluster: &ValidatedClusterSpec,
    pod: &str,
) -> BTreeMap<String, String> {
    let place = names::group_of(pod).zip(names::ordinal_of(pod));
    let Some((group, _)) = place.filter(|(g, o)| cluster.failover.applies_to(*g, *o)) else {
        return BTreeMap::new();
    };
    let needs_slave = cluster.mode == ClusterMode::MasterSlaveSync
        && cluster.failover.stage(group) != FailoverStage::On(DataDurability::Preferred);
    let copies = if needs_slave { 2 } else { 1 };
    BTreeMap::from_iter(owned([
        ("totalReplicas", cluster.broker.replicas(group).to_string()),
        ("minInSyncReplicas", copies.to_string()),
    ]))
}

/// The stage of a group, or of the name servers. Each step of failover is a change that the user has
/// asked for, so it must not wait like a change that came with a new version of the operator.
pub(super) fn stage(cluster: &ValidatedClusterSpec, group: Option<i32>) -> Option<String> {
    match group.map(|group| cluster.failover.stage(group)) {
        Some(FailoverStage::Off) => None,
        Some(FailoverStage::On(_)) => Some("failover".to_owned()),
        Some(FailoverStage::Leaving) => Some("failover ends".to_owned()),
        None => cluster.failover.controllers.map(|count| {
            let signs = security::controller_signs(cluster).then_some(cluster.security.signs);
            let (with, knows) = signs.map_or((0, 0), |s| (s.with, s.knows.unwrap_or(0)));
            format!("failover {count} {with} {knows}")
        }),
    }
}
