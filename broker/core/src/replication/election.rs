//! The state of a broker in controller mode, for probes, metrics and requests.

use std::time::Duration;

use config::broker::{BrokerConfig, BrokerRole};
use controller::member::ReplicaStateMachine;
use remoting::InvokeError;
use runtime::sync::{Mutex, MutexGuard};

/// Whether a send in controller mode waits for all in-sync slaves. One way to enable this is to set
/// `brokerRole` to `SYNC_MASTER`. Upstream differs here: it ignores `brokerRole` in controller
/// mode.
pub fn is_synchronous(config: &BrokerConfig) -> bool {
    config.broker_role == BrokerRole::SyncMaster
        || config.all_ack_in_sync_state_set
        || config.in_sync_replicas > 1
}

/// How many members, including the master, must be in sync for the master to accept sends in
/// controller mode.
pub fn required_replicas(config: &BrokerConfig) -> usize {
    let is_adaptive = config.enable_auto_in_sync_replicas || config.all_ack_in_sync_state_set;
    let configured_replicas = if is_adaptive {
        1
    } else {
        config.in_sync_replicas
    };
    usize::try_from(configured_replicas.max(config.min_in_sync_replicas)).unwrap_or(1)
}

/// Why the controller has not accepted a heartbeat.
#[derive(Debug, thiserror::Error)]
pub enum ControllerHeartbeatError {
    #[error(transparent)]
    Invoke(#[from] InvokeError),
    #[error("the name servers have no leader: a majority of them must run")]
    NoLeader,
    #[error(
        "{address} is not a controller of RocketCluster: controllerAddr must have the ports in controllerDLegerPeers of our name servers"
    )]
    NotController { address: String },
    #[error("{address} refuses the heartbeat: {remark}")]
    Refused { address: String, remark: String },
    #[error("cannot read the response of {address}: {error}")]
    Body {
        address: String,
        error: serde_json::Error,
    },
}

/// The state of a broker in controller mode: its failover state machine, and the result of its
/// heartbeats to the controller.
#[derive(Debug)]
pub struct ControllerModeState {
    failover_state_machine: Mutex<ReplicaStateMachine>,
    heartbeat_status: Mutex<HeartbeatStatus>,
}

#[derive(Debug, Default)]
struct HeartbeatStatus {
    answered_at: Option<Duration>,
    error: Option<ControllerHeartbeatError>,
}

impl ControllerModeState {
    /// Creates the state of a member that has not sent a heartbeat yet.
    pub fn new(member: ReplicaStateMachine) -> Self {
        Self {
            failover_state_machine: Mutex::new(member),
            heartbeat_status: Mutex::default(),
        }
    }

    /// Locks the failover state machine. Only the replication thread changes it.
    pub fn replica(&self) -> MutexGuard<'_, ReplicaStateMachine> {
        self.failover_state_machine.lock()
    }

    /// Records the result of a heartbeat: the time of the response on the monotonic clock, or the
    /// error.
    pub fn set_controller_contact(&self, result: Result<Duration, ControllerHeartbeatError>) {
        let mut contact = self.heartbeat_status.lock();
        contact.answered_at = result.as_ref().ok().copied().or(contact.answered_at);
        contact.error = result.err();
    }

    /// Returns the reason why the controller has not answered recently, or `None` if it has
    /// answered.
    pub fn controller_error(&self, now: Duration) -> Option<String> {
        let timeout = self.replica().election_timeout().duration();
        let contact = self.heartbeat_status.lock();
        let is_recent = |answered_at| now.saturating_sub(answered_at) < timeout;
        if contact.answered_at.is_some_and(is_recent) {
            return None;
        }

        Some(match &contact.error {
            Some(error) => format!("the controller does not answer: {error}"),
            None => "the controller does not answer: no response yet".to_owned(),
        })
    }
}
