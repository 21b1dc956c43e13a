//! The settings that failover adds to the configuration files and StatefulSets
//! (`docs/failover.md`).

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

fn owned_pairs<const N: usize>(pairs: [(&str, String); N]) -> Vec<(String, String)> {
    pairs.map(|(key, value)| (key.to_owned(), value)).into()
}

/// Returns the keys of `namesrv.conf` that enable the controller. Returns no keys if the cluster
/// does not use failover.
pub(super) fn name_server_keys(
    cluster: &ValidatedClusterSpec,
    ordinal: i32,
) -> Vec<(String, String)> {
    let Some(count) = cluster.failover.controllers else {
        return Vec::new();
    };

    let peers = (0..)
        .zip(controller_addresses(cluster))
        .map(|(ordinal, address)| format!("{}-{address}", names::member_id(ordinal)));
    owned_pairs([
        (ENABLE_CONTROLLER, "true".to_owned()),
        ("controllerDLegerGroup", cluster.name.clone()),
        (CONTROLLER_PEERS, Vec::from_iter(peers).join(";")),
        ("controllerDLegerSelfId", names::member_id(ordinal)),
        // The store path contains the number of name servers. Failover may be disabled, and later
        // enabled again with a different number of name servers. Those name servers form a new Raft
        // group, which must not continue the old group's log.
        (
            "controllerStorePath",
            format!("{DATA_DIR}/controller-{count}"),
        ),
    ])
}

/// Returns the keys of `broker.conf` that a broker with failover gets instead of the keys for a
/// fixed role.
pub(super) fn broker_keys(cluster: &ValidatedClusterSpec, ordinal: i32) -> Vec<(String, String)> {
    let role = match cluster.mode {
        ClusterMode::MasterSlaveSync => "SYNC_MASTER",
        _ => "ASYNC_MASTER",
    };
    let controllers = Vec::from_iter(controller_addresses(cluster)).join(";");
    owned_pairs([
        // The IDs start at 1, because 0 is reserved for whichever broker is elected master.
        ("brokerId", (ordinal + 1).to_string()),
        ("brokerRole", role.to_owned()),
        (ENABLE_CONTROLLER_MODE, "true".to_owned()),
        (CONTROLLER_ADDRESSES, controllers),
    ])
}

/// Returns the failover keys that can be changed in a running broker. There are none if the broker
/// in `pod` should not run in controller mode.
pub(super) fn broker_dynamic(
    cluster: &ValidatedClusterSpec,
    pod: &str,
) -> BTreeMap<String, String> {
    let position = names::group_of(pod).zip(names::ordinal_of(pod));
    let Some((group, _)) =
        position.filter(|(group, ordinal)| cluster.failover.applies_to(*group, *ordinal))
    else {
        return BTreeMap::new();
    };

    let needs_slave = cluster.mode == ClusterMode::MasterSlaveSync
        && cluster.failover.stage(group) != FailoverStage::On(DataDurability::Preferred);
    let min_in_sync = if needs_slave { 2 } else { 1 };
    BTreeMap::from_iter(owned_pairs([
        ("totalReplicas", cluster.broker.replicas(group).to_string()),
        ("minInSyncReplicas", min_in_sync.to_string()),
    ]))
}

/// Returns a string that identifies the failover stage of a broker group, or of the name servers if
/// `group` is `None`. Returns `None` if these servers do not use failover.
///
/// The string is recorded with the pod settings, so the recorded settings change with each step of
/// turning failover on or off. The operator therefore treats the step as a change that the user
/// requested. Otherwise it could mistake the step for a change from a new operator version, and
/// defer it.
pub(super) fn stage(cluster: &ValidatedClusterSpec, group: Option<i32>) -> Option<String> {
    match group.map(|group| cluster.failover.stage(group)) {
        Some(FailoverStage::Off) => None,
        Some(FailoverStage::On(_)) => Some("failover".to_owned()),
        Some(FailoverStage::Leaving) => Some("failover ends".to_owned()),
        // For the name servers, the stage also includes the password generations that the
        // controller uses. 0 stands for none.
        None => cluster.failover.controllers.map(|count| {
            let (signing_generation, accepted_generation) =
                if security::controller_requires_signatures(cluster) {
                    let rotation = cluster.security.password_rotation;
                    (rotation.signs_with, rotation.also_accepts.unwrap_or(0))
                } else {
                    (0, 0)
                };
            format!("failover {count} {signing_generation} {accepted_generation}")
        }),
    }
}
