//! The settings and the status of a migration, in which a new cluster replicates from running
//! masters of Apache RocketMQ and then takes over from them.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};

/// A migration from Apache RocketMQ. Each broker group starts as slaves of the Apache master that
/// has the same broker name.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(validation = MigrationSpec::DRAIN_PERIOD.rule("drainPeriod"))]
#[serde(rename_all = "camelCase")]
pub struct MigrationSpec {
    /// The addresses of all name servers of the old cluster, each as host:port. The new brokers
    /// also register with these name servers. The operator must be able to resolve the host names
    /// from its own namespace.
    #[schemars(
        length(min = 1, max = 16),
        inner(
            length(max = 260),
            regex(pattern = r"^[a-zA-Z0-9][a-zA-Z0-9._-]*:[0-9]{1,5}$")
        )
    )]
    pub name_servers: Vec<String>,
    /// The names of the broker groups that should take over from their old masters. The groups take
    /// over one at a time: the operator makes the old master reject new messages, and promotes the
    /// new master once it has copied all messages. If you remove a name before the promotion, the
    /// old master accepts messages again. Add a name only after its group has been created in this
    /// cluster. A name that was already listed when the group was created has no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 999), inner(length(min = 1, max = 127)))]
    pub take_over: Vec<String>,
    /// How long an old master still accepts messages after it was removed from the routes, so that
    /// producers can switch to other groups. The maximum is 240s. Default: 35s, because clients
    /// refresh their routes every 30 seconds; 0s if there is only one group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_period: Option<DurationSpec>,
}

impl MigrationSpec {
    pub(crate) const DRAIN_PERIOD: DurationRange = DurationRange {
        min: DurationSpec::from_secs(0),
        max: Some(DurationSpec::from_secs(240)),
    };
}

/// The migration progress of one broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct MigrationStatus {
    /// The broker name of the group.
    pub name: String,
    /// The current step of the group's migration.
    pub step: MigrationStep,
    /// Describes what the step is waiting for.
    pub message: String,
}

/// A step in the migration of a broker group.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationStep {
    /// The new brokers are still copying the old master's log.
    Copying,
    /// The new brokers have caught up with the old master and can take over.
    InSync,
    /// The old master is being closed to new messages, or the new master is starting.
    TakingOver,
    /// The first of the new brokers is the master.
    TakenOver,
}
