//! The observed state of a cluster, which is the input of the health model.

use protocol::health::BrokerHealthReport;

/// The outcome of a request to a server.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum ProbeResult<T> {
    /// The request is still in flight.
    #[default]
    Pending,
    /// The server is stopped, frozen or unreachable.
    Unresponsive,
    /// The server has responded with an error, for example because the user lacks a permission.
    Refused(String),
    /// The server's response.
    Ok(T),
}

impl<T> ProbeResult<T> {
    pub(crate) fn ok(&self) -> Option<&T> {
        match self {
            Self::Ok(value) => Some(value),
            _ => None,
        }
    }

    pub(crate) fn has_responded(&self) -> bool {
        matches!(self, Self::Ok(_) | Self::Refused(_))
    }
}

/// Everything that was observed of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterObservation {
    /// The name servers. The list is empty if their host names cannot be resolved.
    pub name_servers: Vec<NameServerObservation>,
    /// The groups that have a registered broker.
    pub broker_groups: Vec<BrokerGroupObservation>,
    /// The consumer groups that were sampled.
    pub consumer_groups: Vec<ConsumerGroupObservation>,
}

/// One name server.
#[derive(Clone, Debug)]
pub struct NameServerObservation {
    /// The name of the name server's pod, or `host:port` if it has no pod.
    pub name: String,
    /// The broker groups that this name server reports as no longer registered.
    pub missing_broker_groups: ProbeResult<Vec<String>>,
    /// The corrupted file that the name server's controller has replaced at its start.
    pub repaired_file: Option<String>,
}

/// The registered brokers with one `brokerName`.
#[derive(Clone, Debug)]
pub struct BrokerGroupObservation {
    /// The `brokerName` of the group.
    pub name: String,
    /// The registered brokers of the group. There is at least one.
    pub brokers: Vec<BrokerObservation>,
}

/// One registered broker.
#[derive(Clone, Debug, Default)]
pub struct BrokerObservation {
    /// The name of the broker's pod, or `host:port` if it has no pod.
    pub name: String,
    /// Whether the broker is registered as the master, so that producers send to it.
    pub is_registered_as_master: bool,
    /// The state that the broker reports.
    pub state: ProbeResult<BrokerState>,
    /// The error that keeps the broker's sidecar from making backups, if any.
    pub backup_error: Option<String>,
}

/// The state that a broker reports about itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BrokerState {
    /// The broker's health report; `None` for an Apache RocketMQ broker.
    pub report: Option<BrokerHealthReport>,
    /// Whether the broker is a member of a `dledger` group.
    pub is_raft_member: bool,
    /// The used fraction of the CommitLog's disk, from 0 to 1.
    pub disk_ratio: Option<f64>,
}

/// The result of diagnosing one consumer group.
#[derive(Clone, Debug, Default)]
pub struct ConsumerGroupObservation {
    /// The name of the group.
    pub name: String,
    /// The number of messages past the group's committed offsets.
    pub lag: i64,
    /// Whether the group's lag grows steadily.
    pub is_falling_behind: bool,
    /// Whether the group retries many messages, or fails to consume messages.
    pub is_failing: bool,
}
