//! The current role of the broker in its group. With fixed roles, the configuration sets the role
//! once (master or slave). In a dledger group and in controller mode, elections change it. Only
//! [`crate::leadership`] writes the role.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use config::broker::{BrokerConfig, BrokerRole};
use tokio::sync::watch;

use crate::service::ServiceWakeupSignal;

/// How the master of a broker group is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationMode {
    /// The configuration fixes the roles (`brokerRole`).
    Fixed,
    /// The controller in the name servers elects the master (`enableControllerMode`).
    Controller,
    /// The brokers elect the master among themselves, with Raft (`enableDLegerCommitLog`).
    DLedger,
}

impl ReplicationMode {
    pub fn of(config: &BrokerConfig) -> Self {
        if config.enable_dleger_commit_log {
            Self::DLedger
        } else if config.enable_controller_mode {
            Self::Controller
        } else {
            Self::Fixed
        }
    }

    pub fn elects_master(self) -> bool {
        self != Self::Fixed
    }
}

/// The role of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ReplicaRole {
    /// Accepts sends. The other brokers of its group replicate its log.
    Master = 0,
    /// Replicates a master's log and rejects sends.
    Slave = 1,
    /// The role has not been decided yet, and the broker is not registered.
    Undecided = 2,
}

impl ReplicaRole {
    /// Returns the name of the role, as it appears in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Master => "master",
            Self::Slave => "slave",
            Self::Undecided => "undecided",
        }
    }
}

/// The addresses of a slave's master. Each address is `None` until the slave learns it from a name
/// server or from an election.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MasterAddress {
    /// `host:port` of the master's main port, from which a slave copies metadata.
    pub address: Option<String>,
    /// `host:port` of the master's replication port.
    pub ha_address: Option<String>,
}

/// A broker's role, together with its broker id, its master's addresses and the term. These values
/// are always replaced together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleState {
    /// Master, slave, or undecided.
    pub role: ReplicaRole,
    /// The broker id with which the broker registers at the name servers: 0 for a master, and 1 or
    /// higher for a slave. It is -1 while the role is undecided.
    pub broker_id: i64,
    /// The addresses of a slave's master.
    pub master: MasterAddress,
    /// The term or epoch of the last election; 0 without elections.
    pub term: u64,
}

impl RoleState {
    /// The role according to the configuration.
    pub fn configured(config: &BrokerConfig) -> Self {
        if ReplicationMode::of(config).elects_master() {
            return Self {
                role: ReplicaRole::Undecided,
                broker_id: -1,
                master: MasterAddress::default(),
                term: 1,
            };
        }

        let role = match config.broker_role {
            BrokerRole::Slave => ReplicaRole::Slave,
            BrokerRole::AsyncMaster | BrokerRole::SyncMaster => ReplicaRole::Master,
        };
        Self {
            role,
            broker_id: match role {
                ReplicaRole::Slave => config.broker_id,
                _ => 0,
            },
            master: MasterAddress::default(),
            term: 0,
        }
    }

    /// Gives up the role, leaving it [`ReplicaRole::Undecided`].
    pub fn withdraw(&mut self) {
        self.role = ReplicaRole::Undecided;
        self.broker_id = -1;
    }
}

/// Holds the broker's current role, and notifies subscribers when the role changes.
#[derive(Debug)]
pub struct ReplicaRoleWatch {
    current: watch::Sender<Arc<RoleState>>,
    /// A copy of [`RoleState::role`], so that every request can read it without a
    /// lock.
    role: AtomicU8,
    signal: Arc<ServiceWakeupSignal>,
}

impl ReplicaRoleWatch {
    /// Creates the watch with an initial role.
    pub fn new(initial_role: RoleState) -> Self {
        Self {
            role: AtomicU8::new(initial_role.role as u8),
            current: watch::Sender::new(Arc::new(initial_role)),
            signal: Arc::default(),
        }
    }

    /// Returns the current role, together with the broker id, the master's addresses and the term.
    pub fn current(&self) -> Arc<RoleState> {
        Arc::clone(&self.current.borrow())
    }

    /// Returns only the current role. Unlike `current`, this method takes no lock.
    pub fn role(&self) -> ReplicaRole {
        match self.role.load(Ordering::Acquire) {
            0 => ReplicaRole::Master,
            1 => ReplicaRole::Slave,
            _ => ReplicaRole::Undecided,
        }
    }

    /// Applies `change` to the role state under the lock. Subscribers are notified if the state has
    /// changed.
    pub(crate) fn update(&self, change: impl FnOnce(&mut RoleState)) {
        self.current.send_if_modified(|current| {
            let mut next = RoleState::clone(current);
            change(&mut next);
            let is_changed = **current != next;
            if is_changed {
                self.role.store(next.role as u8, Ordering::Release);
                *current = Arc::new(next);
                self.signal.wake();
            }
            is_changed
        });
    }

    /// Returns the wake-up signal that fires on every role change.
    pub fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }

    /// Returns a receiver that is notified of every role change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<RoleState>> {
        self.current.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_is_published() {
        let slave = RoleState {
            role: ReplicaRole::Slave,
            broker_id: 1,
            master: MasterAddress::default(),
            term: 0,
        };
        let holder = ReplicaRoleWatch::new(slave.clone());
        let mut receiver = holder.subscribe();

        holder.update(|now| *now = slave);
        assert!(!receiver.has_changed().unwrap());
        holder.update(|now| now.master.ha_address = Some("10.0.0.1:10912".into()));
        assert!(receiver.has_changed().unwrap());
        assert_eq!(
            receiver.borrow_and_update().master.ha_address.as_deref(),
            Some("10.0.0.1:10912")
        );
        assert_eq!(holder.role(), ReplicaRole::Slave);

        holder.update(|now| now.role = ReplicaRole::Undecided);
        assert_eq!(holder.role(), ReplicaRole::Undecided);
    }
}
