//! The health reports of our servers, which Apache RocketMQ does not have. They are fields in the
//! headers of standard responses, so other tools do not see them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Field in the response to GET_BROKER_RUNTIME_INFO: a [`BrokerHealthReport`] as JSON.
pub const HEALTH_REPORT_FIELD: &str = "healthReport";
/// Field in the response to GET_BROKER_CLUSTER_INFO: the names of the broker groups that used to
/// accept messages and no longer have a registered broker, separated by `;`. Absent if there are
/// none.
pub const MISSING_BROKER_GROUPS_FIELD: &str = "missingBrokerGroups";

/// The replicas of a broker group. Each number includes the master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaCounts {
    /// The size of the group.
    pub expected: usize,
    /// How many must be in sync for a send to succeed.
    pub required: usize,
    /// How many are in sync.
    pub in_sync: usize,
}

impl ReplicaCounts {
    /// The counts of a Raft group, which requires a majority of its voters.
    pub fn of_raft(voters: usize, in_sync: usize) -> Self {
        Self {
            expected: voters,
            required: voters / 2 + 1,
            in_sync,
        }
    }

    /// Raises `expected` to the number of brokers that the name servers know in the group. The
    /// master's own count can be too low, because it omits slaves that have never connected.
    pub fn with_registered(self, brokers: usize) -> Self {
        Self {
            expected: self.expected.max(brokers),
            ..self
        }
    }

    /// Whether sends fail for lack of replicas.
    pub fn is_under_min_in_sync(self) -> bool {
        self.in_sync < self.required
    }

    /// Whether the group has fewer replicas than it should.
    pub fn is_under_replicated(self) -> bool {
        self.in_sync < self.expected
    }
}

/// A limit of a user, a topic or a consumer group that delays or refuses requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExhaustedQuota {
    /// `user`, `topic` or `group`.
    pub scope: String,
    /// The name of the user, topic or group that has the limit.
    pub name: String,
    /// The kind of the limit; see [`crate::quota::QuotaKind::name`].
    pub quota: String,
    /// The value of the limit on this broker.
    pub limit: u64,
}

/// What a broker knows about itself and its group. Its metrics have the same values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BrokerHealthReport {
    /// Whether the broker is the master of its group.
    pub is_master: bool,
    /// Whether the group elects its master.
    pub elects_master: bool,
    /// The group's replica counts. Only a master knows `in_sync`; other members report 0.
    pub replicas: ReplicaCounts,
    /// In controller mode: whether no master could be elected now, because the controller does not
    /// answer.
    pub lacks_controller: bool,
    /// In controller mode: why this member neither leads nor follows, and the remedy.
    pub election_problem: Option<String>,
    /// Why the store accepts no messages.
    pub not_writable_reason: Option<String>,
    /// The statuses with which send requests have failed in the last half minute, each with its
    /// count since the broker started. Client errors are omitted.
    pub recent_send_failures: BTreeMap<String, u64>,
    /// Some of the quotas that limit requests now, or did in the last half minute.
    pub exhausted_quotas: Vec<ExhaustedQuota>,
    /// The number of name servers whose addresses the broker knows.
    pub known_name_servers: usize,
    /// The number of name servers that accepted the broker's last registration.
    pub registered_name_servers: usize,
    /// The port on the broker's host at which `GET /health` reports whether backups succeed.
    pub backup_sidecar_port: Option<u16>,
}
