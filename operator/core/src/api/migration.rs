//! A new cluster that replicates from running masters of Apache RocketMQ, and takes over from them.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};

/// Each broker group begins as slaves of the Apache master with its name.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = MigrationSpec::DRAIN_PERIOD.rule("drainPeriod"))]
#[serde(rename_all = "camelCase")]
pub struct MigrationSpec {
    /// All name servers of the old cluster, each as host:port. The brokers register with them, too.
    /// The operator must be able to resolve the names from its own namespace.
    #[schemars(
        length(min = 1, max = 16),
        inner(
            length(max = 260),
            regex(pattern = r"^[a-zA-Z0-9][a-zA-Z0-9._-]*:[0-9]{1,5}$")
        )
    )]
    pub name_servers: Vec<String>,
    /// Names of the broker groups that take over from their old masters, one after the other. The
    /// operator makes the old master refuse messages, and promotes the new one when it has all of
    /// them. Until then, removing a name opens the old master again. A name counts only if it
    /// is added after its group was created.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 999), inner(length(min = 1, max = 127)))]
    pub take_over: Vec<String>,
    /// Time between taking an old master out of the routes and its first refused message, so that
    /// producers move to other groups; at most 240s. Default: 35s, because clients ask for routes
    /// every 30 s; 0s if there is only one group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_period: Option<DurationSpec>,
}

impl MigrationSpec {
    pub(crate) const DRAIN_PERIOD: DurationRange = DurationRange {
        min: DurationSpec::from_secs(0),
        max: Some(DurationSpec::from_secs(240)),
    };
}

/// How far one broker group has moved.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// Broker name of the group.
    pub name: String,
    /// What is being done.
    pub step: MigrationStep,
    /// What the step is waiting for.
    pub message: String,
}

/// A step of the move of a broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationStep {
    /// The new brokers do not have the old master's log yet.
    Copying,
    /// They follow it closely, and can take over.
    InSync,
    /// The old master is being closed, or the new one is starting.
    TakingOver,
    /// The first of the new brokers is the master.
    TakenOver,
}
