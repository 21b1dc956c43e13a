//! The health reports of our servers. Apache RocketMQ has no such reports. They are sent as extra
//! header fields in standard responses, so other tools ignore them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Field in the response to GET_BROKER_RUNTIME_INFO: a [`BrokerHealthReport`] as JSON.
pub const HEALTH_REPORT_FIELD: &str = "healthReport";
/// Field in the response to GET_BROKER_CLUSTER_INFO that lists the missing broker groups, separated
/// by `;`. A group is missing if it used to accept messages and no longer has a registered broker.
/// The field is absent if no group is missing.
pub const MISSING_BROKER_GROUPS_FIELD: &str = "missingBrokerGroups";
/// Field in the response to GET_BROKER_CLUSTER_INFO with the corrupted file that the name server's
/// controller has replaced at its start. The field is absent if there was none.
pub const REPAIRED_FILE_FIELD: &str = "repairedFile";

/// The problems that a name server reports together with its cluster information.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NameServerHealthReport {
    /// See [`MISSING_BROKER_GROUPS_FIELD`].
    pub missing_groups: Vec<String>,
    /// See [`REPAIRED_FILE_FIELD`].
    pub repaired_file: Option<String>,
}

/// The replicas of a broker group. Each number includes the master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaCounts {
    /// The size of the group.
    pub expected: usize,
    /// How many replicas must be in sync for a send to succeed.
    pub required: usize,
    /// How many replicas are in sync.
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

    /// Raises `expected` to `brokers`, the number of the group's brokers that are registered with
    /// the name servers. The group size that the master reports can be too low, because the master
    /// does not count slaves that have never connected.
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

/// A quota that is used up, so that requests are delayed or refused. It belongs to a user, a topic
/// or a consumer group.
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

/// A broker's report on its own health and that of its group. The broker's metrics report the same
/// values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BrokerHealthReport {
    /// Whether the broker is the master of its group.
    pub is_master: bool,
    /// Whether the group elects its master.
    pub elects_master: bool,
    /// The group's replica counts. Only a master knows `in_sync`; other members report 0.
    pub replicas: ReplicaCounts,
    /// True if the broker gets no responses from the controller. No new master can be elected while
    /// that is the case. Applies only in controller mode.
    pub lacks_controller: bool,
    /// If this member is not a master and does not follow a master, the reason and how to fix it.
    /// Applies only in controller mode.
    pub election_problem: Option<String>,
    /// Why the store accepts no messages.
    pub not_writable_reason: Option<String>,
    /// The first commit log file with a corrupted range that has awaited repair for more than a few
    /// seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_awaiting_repair: Option<String>,
    /// A description of the latest corrupted range that the broker has given up as lost. Only
    /// ranges that were given up since the broker started are considered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_loss: Option<String>,
    /// The latest corrupted file or directory that the broker has repaired, rebuilt or replaced
    /// since it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_repaired_file: Option<String>,
    /// The statuses with which send requests have failed in the last half minute. Each status maps
    /// to the number of such failures since the broker started. Client errors are omitted.
    pub recent_send_failures: BTreeMap<String, u64>,
    /// The quotas that are limiting requests now, or have done so in the last half minute. The list
    /// may be incomplete.
    pub exhausted_quotas: Vec<ExhaustedQuota>,
    /// The number of name servers whose addresses the broker knows.
    pub known_name_servers: usize,
    /// The number of name servers that accepted the broker's last registration.
    pub registered_name_servers: usize,
    /// The port on the broker's host at which `GET /health` reports whether backups succeed.
    pub backup_sidecar_port: Option<u16>,
}
