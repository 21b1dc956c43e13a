//! The bodies of our own requests in controller mode. In this mode, name servers elect the master
//! of each broker group (`docs/adr/0010-failover.md`). All bodies are JSON. Upstream's brokers and
//! controllers do not know these requests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub mod account;
pub mod admin;

/// A field of CONTROLLER_ELECT_MASTER (1002) that upstream does not know: `true` lets the
/// controller elect a member that may lack acknowledged messages.
pub const ACCEPT_LOSS: &str = "acceptLoss";

/// A field of CONTROLLER_MEMBER_HEARTBEAT that a member sets if it cannot reach the controller's
/// leader directly. The value is the leader's id in `controllerDLegerPeers`. If the name server
/// that receives the heartbeat is a follower of this leader, it forwards the heartbeat to the
/// leader.
pub const FORWARD_TO: &str = "forwardTo";

/// The id of a member in its group, counted from 1. While the member is a slave, this id is also
/// its `brokerId`.
pub type ReplicaId = u64;

/// `electionTimeoutMs`: how long a master or leader may be silent before another one is elected.
/// In JSON it is a number of ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ElectionTimeout(u32);

impl Default for ElectionTimeout {
    fn default() -> Self {
        Self(2_000)
    }
}

impl ElectionTimeout {
    /// A timeout of this many ms.
    pub const fn from_millis(ms: u32) -> Self {
        Self(ms)
    }

    /// The timeout as a [`Duration`].
    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.0 as u64)
    }

    /// The lease duration of the controller's leader. The leader responds to heartbeats only if a
    /// majority has confirmed its leadership within this time.
    pub fn leader_lease(self) -> Duration {
        self.duration() / 4
    }

    /// The lease duration of an asynchronous master. The lease begins when the master sends a
    /// heartbeat that the controller then confirms. During the lease, the master may acknowledge
    /// messages without waiting for its slaves.
    ///
    /// A deposed controller leader may still confirm heartbeats until its own
    /// [`Self::leader_lease`] ends. The master's lease is therefore shortened by the duration of a
    /// leader lease. That way, the master's lease expires before the next controller leader can
    /// elect another master.
    pub fn master_lease(self) -> Duration {
        self.duration() - self.leader_lease()
    }
}

/// The addresses of a member's main port, as `host:port`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaAddresses {
    /// The address that is registered with the name servers. Its host is `brokerIP1`.
    pub for_clients: String,
    /// The address that other brokers use. Its host is `brokerIP2`.
    pub for_brokers: String,
    /// The address of the replication port. Its host is `brokerIP2`.
    pub replication: String,
    /// The name of the member's pod, or empty if the member does not run in a pod.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pod: String,
}

impl ReplicaAddresses {
    /// The display name of the member with this id: its pod's name, or else a text such as
    /// `member 2`.
    pub fn member_name(&self, id: ReplicaId) -> String {
        match self.pod.as_str() {
            "" => format!("member {id}"),
            pod => pod.escape_debug().to_string(),
        }
    }
}

/// Why a group got its current master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ElectionReason {
    /// The group was new to the controller. The election was held once all members had reported
    /// their logs.
    Created,
    /// The master stopped responding.
    MasterLost,
    /// The master's process was restarted.
    MasterRestarted,
    /// An administrator or the operator asked for the change.
    Requested,
    /// The master gave up its role, because it is stopping or because its disk is full or hangs.
    MasterResigned,
    /// Every in-sync member may have lost data, so the one with the longest log was elected.
    LongestLog,
    /// An administrator accepted the loss of messages.
    Forced,
}

impl ElectionReason {
    /// Whether an election for this reason guarantees that the new master has every acknowledged
    /// message.
    pub fn is_clean(self) -> bool {
        !matches!(self, Self::Created | Self::LongestLog | Self::Forced)
    }
}

impl fmt::Display for ElectionReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The election that began an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MasterElectionRecord {
    /// Why the election was held.
    pub reason: ElectionReason,
    /// The master before the election, if any.
    pub previous_master: Option<ReplicaId>,
    /// The time of the election on the controller's clock, in ms since 1970.
    pub time_ms: i64,
}

/// The state of a broker group that the name servers have agreed on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BrokerGroupState {
    /// `brokerClusterName`.
    pub cluster: String,
    /// `brokerName`.
    #[serde(rename = "group")]
    pub broker_name: String,
    /// Grows with every change of this state.
    pub version: u64,
    /// Identifies the group's log. A log that was restored or recreated has a different id.
    pub log_id: u64,
    /// Grows with every election.
    pub epoch: u64,
    /// The master of this epoch. The field stays set even if the master is down: see
    /// [`BrokerGroupFailoverStatus::problem`].
    pub master: ReplicaId,
    /// The [`ReplicaHeartbeat::session`] that the master had when it was elected. After a restart,
    /// the master has a different session, and must be elected again in a new epoch.
    pub master_session: u64,
    /// The election timeout that is configured on the master. The controller and the slaves use
    /// this value too. So the master's lease is safe even if the members are configured with
    /// different timeouts.
    pub election_timeout: ElectionTimeout,
    /// The in-sync set. It consists of the master and of the slaves that must confirm a message to
    /// the master. Only these members can be elected.
    pub in_sync: BTreeSet<ReplicaId>,
    /// The in-sync members that were down or untrusted at the time of the election. These members
    /// stay in `in_sync` until the new master has begun its epoch and has proposed an in-sync set
    /// without them. So if the new master fails before that proposal, one of these members can
    /// still be elected.
    #[serde(rename = "leaving")]
    pub leaving_in_sync: BTreeSet<ReplicaId>,
    /// All members.
    pub members: BTreeMap<ReplicaId, ReplicaAddresses>,
    /// The election that began this epoch.
    pub election: MasterElectionRecord,
}

impl BrokerGroupState {
    /// See [`ReplicaAddresses::member_name`].
    pub fn member_name(&self, id: ReplicaId) -> String {
        let unknown = ReplicaAddresses::default();
        self.members.get(&id).unwrap_or(&unknown).member_name(id)
    }

    /// The names of the members in the in-sync set, as a list such as `a, b and c`.
    pub fn in_sync_names(&self) -> String {
        crate::wording::and_list(self.in_sync.iter().map(|id| self.member_name(*id)))
    }
}

/// The activity of a member in the epoch [`ReplicaHeartbeat::seen_epoch`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaActivityInEpoch {
    /// The member is not following a master, and does not report that a master has failed.
    #[default]
    Waiting,
    /// The member replicates the master's log.
    Following,
    /// The master's port refuses connections.
    MasterRefused,
    /// The member has not heard from the master for an election timeout.
    MasterSilent,
    /// The member is the master, or about to serve as such.
    Leading,
    /// The member was elected master, but has resigned. It will acknowledge no more messages in
    /// this epoch.
    Resigned,
}

/// The body of CONTROLLER_MEMBER_HEARTBEAT.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaHeartbeat {
    /// `brokerClusterName`.
    pub cluster: String,
    /// `brokerName`.
    #[serde(rename = "group")]
    pub broker_name: String,
    /// The member's id, or 0 to ask the controller for one.
    pub id: ReplicaId,
    /// A random number that is chosen anew each time the member's process starts.
    pub session: u64,
    /// A counter that increases with each heartbeat of a session.
    pub sequence: u64,
    /// Where the member listens.
    pub addresses: ReplicaAddresses,
    /// How many members the group has, as far as this member knows.
    pub replicas: usize,
    /// The member's own election timeout, which applies to the whole group while this member is
    /// master.
    pub election_timeout: ElectionTimeout,
    /// The id of the member's log; `None` if its store has never been part of one of our groups.
    pub log_id: Option<u64>,
    /// The epoch at the end of the member's log; 0 if there is none.
    pub last_epoch: u64,
    /// The end of the member's log in bytes; 0 if the log is empty.
    #[serde(rename = "end")]
    pub max_phy_offset: u64,
    /// Whether the member is certain that its log still contains everything that it has
    /// acknowledged. After a power cut or a start with an empty volume, this is false until the
    /// member has caught up.
    pub is_trusted: bool,
    /// Whether the member could serve as master. This is false while the member is stopping, while
    /// its disk is full or hangs, and while it is not registered with any name server.
    pub may_lead: bool,
    /// The highest epoch that the member knows of.
    pub seen_epoch: u64,
    /// The newest [`BrokerGroupState::version`] that the member has seen.
    #[serde(rename = "seenVersion")]
    pub seen_state_version: u64,
    /// The member's activity in `seen_epoch`.
    pub activity: ReplicaActivityInEpoch,
    /// The new in-sync set that the master proposes. The proposal applies to the version of the
    /// group state that `seen_state_version` names. Only a master sets this field.
    #[serde(rename = "proposal")]
    pub proposed_in_sync: Option<BTreeSet<ReplicaId>>,
}

/// The response to CONTROLLER_MEMBER_HEARTBEAT.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaHeartbeatResponse {
    /// The id of the member.
    pub id: ReplicaId,
    /// The group's state; `None` until all members of a new group have reported.
    pub state: Option<BrokerGroupState>,
    /// If set, the master should resign so that the member with this id can be elected.
    pub successor: Option<ReplicaId>,
    /// Whether an in-sync slave may soon be able to take over from the master. If so, a master that
    /// is stopping should wait for the handover.
    pub has_candidate: bool,
    /// Whether the master has been out of contact with the controller for so long that the slaves
    /// should treat the master as failed.
    pub is_master_cut_off: bool,
    /// Why the group has no master, and the remedy.
    pub problem: Option<String>,
}

/// A member as the controller's leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaLiveness {
    /// Whether the member's heartbeats are arriving.
    pub is_alive: bool,
    /// The member's last heartbeat.
    pub report: ReplicaHeartbeat,
}

/// A group as the controller's leader sees it. The response to CONTROLLER_GROUP_STATUS is a list of
/// these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BrokerGroupFailoverStatus {
    /// `brokerClusterName`.
    pub cluster: String,
    /// `brokerName`.
    #[serde(rename = "group")]
    pub broker_name: String,
    /// The group's state; `None` until all members of a new group have reported.
    pub state: Option<BrokerGroupState>,
    /// The members that have reported to this leader.
    pub members: BTreeMap<ReplicaId, ReplicaLiveness>,
    /// Why the group has no master, and the remedy.
    pub problem: Option<String>,
}

/// A broker's response to FAILOVER_STATUS: the broker's own view of its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaFailoverStatus {
    /// The heartbeat that the broker sends to the controller.
    pub report: ReplicaHeartbeat,
    /// The newest group state that the broker has seen.
    pub state: Option<BrokerGroupState>,
    /// Whether the broker serves as master.
    pub is_master: bool,
    /// Whether the controller has answered within the timeout. If it has not, no new master can be
    /// elected.
    pub has_controller: bool,
    /// On a master: whether it refuses sends, because too few members are in sync.
    pub refuses_sends: bool,
    /// If the broker is neither the master nor a slave that follows a master: the reason, and the
    /// remedy.
    pub problem: Option<String>,
}
