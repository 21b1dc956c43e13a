//! `spec.broker.failover`, and the stages in which a cluster turns it on or off.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::SpecFieldErrors;
use crate::api::{ClusterMode, DataDurability, RocketClusterSpec};

/// The allowed numbers of name servers in a cluster with failover; the first is the default.
pub(super) const CONTROLLER_COUNTS: [i32; 2] = [3, 5];

/// The keys of broker.conf that users must not set together with failover. Either the operator sets
/// the key for failover, or the key would contradict the cluster's mode.
const BROKER_KEYS: [&str; 5] = [
    "totalReplicas",
    "minInSyncReplicas",
    "inSyncReplicas",
    "allAckInSyncStateSet",
    "storePathBrokerIdentity",
];
/// The keys of namesrv.conf that users must not set together with failover, because the operator
/// sets them.
const NAME_SERVER_KEYS: [&str; 6] = [
    "controllerDLegerGroup",
    "controllerDLegerPeers",
    "controllerDLegerSelfId",
    "controllerStorePath",
    "innerClientAuthenticationCredentials",
    "otherInnerClientAuthenticationCredentials",
];

/// Which brokers of a group are configured for failover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverStage {
    /// No broker is configured for failover. Each broker has a fixed role, which its ordinal
    /// determines.
    #[default]
    Off,
    /// All brokers of the group are configured for failover.
    On(DataDurability),
    /// Failover is being turned off. Only the first broker, which is the master, is still
    /// configured for it.
    Leaving,
}

/// Which servers are configured for failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FailoverSettings {
    /// The stage that the spec asks for, for all groups.
    pub wanted: FailoverStage,
    /// The current stages of the groups that have not reached [`Self::wanted`] yet. Only
    /// [`crate::plan`] sets this.
    pub staged: BTreeMap<i32, FailoverStage>,
    /// The number of name servers, if they host the controller.
    pub controllers: Option<i32>,
    /// Whether some brokers do not sign their requests yet. If so, the controller must not require
    /// authentication.
    pub has_unsigned_brokers: bool,
}

impl FailoverSettings {
    pub(super) fn from_spec(spec: &RocketClusterSpec, name_servers: i32) -> Self {
        let failover = spec.broker.failover.as_ref();
        Self {
            wanted: failover.map_or(FailoverStage::Off, |failover| {
                FailoverStage::On(failover.data_durability.unwrap_or_default())
            }),
            controllers: failover.map(|_| name_servers),
            ..Self::default()
        }
    }

    /// Whether the spec asks for failover.
    pub fn is_wanted(&self) -> bool {
        self.wanted != FailoverStage::Off
    }

    /// The stage that a group should have now.
    pub fn stage(&self, group: i32) -> FailoverStage {
        self.staged.get(&group).copied().unwrap_or(self.wanted)
    }

    pub(crate) fn set_stage(&mut self, group: i32, stage: FailoverStage) {
        if stage == self.wanted {
            self.staged.remove(&group);
        } else {
            self.staged.insert(group, stage);
        }
    }

    /// Whether this broker should run in controller mode now.
    pub fn applies_to(&self, group: i32, ordinal: i32) -> bool {
        match self.stage(group) {
            FailoverStage::Off => false,
            FailoverStage::On(_) => true,
            FailoverStage::Leaving => ordinal == 0,
        }
    }

    /// Whether all servers are configured as the spec asks.
    pub fn is_settled(&self) -> bool {
        self.staged.is_empty() && self.controllers.is_some() == self.is_wanted()
    }
}

/// If the spec asks for failover, checks that the mode, the number of name servers and the
/// configuration allow it. Adds each violation to `problems`.
pub(super) fn check(
    spec: &RocketClusterSpec,
    name_server_count: i32,
    problems: &mut SpecFieldErrors,
) {
    const PATH: &str = "spec.broker.failover";
    let Some(failover) = &spec.broker.failover else {
        return;
    };

    let mode = spec.mode;
    match mode {
        ClusterMode::MasterSlaveSync => {}
        ClusterMode::MasterSlaveAsync if failover.data_durability.is_none() => {}
        ClusterMode::MasterSlaveAsync => problems.add(
            format!("{PATH}.dataDurability"),
            "is for mode 2m-2s-sync, in which sends wait for a slave: remove it, or change the mode",
        ),
        ClusterMode::DLedger => problems.add(
            PATH,
            "a dledger group elects its master without it: remove it",
        ),
        ClusterMode::SingleMaster | ClusterMode::MultiMaster => problems.add(
            PATH,
            format!("{mode} has no slave to promote: use mode 2m-2s-async or 2m-2s-sync"),
        ),
    }

    if !CONTROLLER_COUNTS.contains(&name_server_count) {
        problems.add(
            "spec.nameServer.replicas",
            format!("with {PATH} a majority of the name servers elects the masters, and it must survive the loss of one: set 3 or 5, not {name_server_count}"),
        );
    }

    // Failover sets some configuration keys itself. Report each of these keys that the user has
    // set.
    problems.owned_keys(
        "spec.broker.config",
        &spec.broker.config,
        &BROKER_KEYS,
        PATH,
    );
    let config = &spec.name_server.config;
    problems.owned_keys("spec.nameServer.config", config, &NAME_SERVER_KEYS, PATH);
}
