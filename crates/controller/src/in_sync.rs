//! A master's view of its slaves in one epoch: for whom it waits, and what it proposes.
//!
//! The master waits for every member that the controller could elect. So it waits for a joining
//! slave before it proposes it, and for a leaving one until the controller has committed that. This
//! fences a former master without a clock: its successor does not acknowledge to it any more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::controller::{ElectionTimeout, ReplicaId};

/// The master begins to wait for a slave that is at most this far behind. Under load no slave ever
/// has the whole log.
const MAX_JOIN_LAG: Duration = Duration::from_millis(500);

/// One replication connection of a slave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlaveReplicationConnectionId {
    /// The slave.
    pub replica_id: ReplicaId,
    connection_serial: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct SlaveProgress {
    /// Number of its connections in this epoch.
    connection_serial: u64,
    is_connection_closed: bool,
    is_joining_sync_state_set: bool,
    acked_offset: u64,
    /// The slave has all that the master had at this time.
    caught_up_at: Option<Duration>,
    /// A later time, and the end of the master's log then.
    catch_up_target_time_and_offset: (Duration, u64),
    /// When the last heartbeat was sent that it has confirmed.
    lease_confirmed_at: Option<Duration>,
}

impl SlaveProgress {
    fn is_within(&self, lag: Duration, now: Duration) -> bool {
        let is_recent = |at| now.saturating_sub(at) < lag;
        !self.is_connection_closed && self.caught_up_at.is_some_and(is_recent)
    }
}

/// What a master may show and acknowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MasterAckAndReadLimits {
    /// Every member that could be elected has the log up to here; `u64::MAX` if the master is the
    /// only one. Consumers see nothing behind it.
    pub confirm_offset: u64,
    /// The same, if these members are at least as many as required; else 0. A send needs both.
    pub min_replicas_acked_offset: u64,
    /// Whether enough members are in sync to accept sends.
    pub has_enough_in_sync_replicas: bool,
    /// No other master can be elected before this time, unless this process ends.
    pub master_lease_until: Option<Duration>,
}

/// See the description of this module. All times are on the master's monotonic clock.
#[derive(Clone, Debug)]
pub struct SyncStateSetTracker {
    master: ReplicaId,
    /// A slave leaves the in-sync set when it is this far behind.
    election_timeout: ElectionTimeout,
    committed_set: BTreeSet<ReplicaId>,
    /// Counts as both committed and refused until the group's state has a new version.
    proposed_set: Option<BTreeSet<ReplicaId>>,
    slaves: BTreeMap<ReplicaId, SlaveProgress>,
    /// Never decreases. It is out of date while the master waits for nobody.
    confirm_offset: u64,
    lease_confirmed_by_controller_at: Option<Duration>,
}

impl SyncStateSetTracker {
    pub(crate) fn new(
        master: ReplicaId,
        in_sync: &BTreeSet<ReplicaId>,
        election_timeout: ElectionTimeout,
        now: Duration,
    ) -> Self {
        let awaited = SlaveProgress {
            caught_up_at: Some(now),
            ..SlaveProgress::default()
        };
        let slaves = in_sync.iter().filter(|id| **id != master);
        Self {
            master,
            election_timeout,
            committed_set: in_sync.clone(),
            proposed_set: None,
            slaves: slaves.map(|id| (*id, awaited)).collect(),
            confirm_offset: 0,
            lease_confirmed_by_controller_at: None,
        }
    }

    /// Lets the next proposal leave this slave out, unless it connects first.
    pub(crate) fn give_up(&mut self, member: ReplicaId) {
        self.slaves.insert(member, SlaveProgress::default());
    }

    pub(crate) fn proposed_set(&self) -> Option<&BTreeSet<ReplicaId>> {
        self.proposed_set.as_ref()
    }

    /// Takes the in-sync set of a new version of the group's state.
    pub(crate) fn set_committed(&mut self, in_sync: &BTreeSet<ReplicaId>) {
        (self.committed_set, self.proposed_set) = (in_sync.clone(), None);
        for id in in_sync.iter().filter(|id| **id != self.master) {
            self.slaves
                .entry(*id)
                .or_default()
                .is_joining_sync_state_set = false;
        }
    }

    pub(crate) fn renew_lease(&mut self, sent_at: Duration) {
        self.lease_confirmed_by_controller_at =
            self.lease_confirmed_by_controller_at.max(Some(sent_at));
    }

    /// Notes a new connection of a slave, which replaces its former one. Its log is a beginning of
    /// the master's, which ends at `end`.
    pub fn connect(
        &mut self,
        replica_id: ReplicaId,
        position: u64,
        end: u64,
        now: Duration,
    ) -> SlaveReplicationConnectionId {
        let slave = self.slaves.entry(replica_id).or_default();
        slave.connection_serial += 1;
        (
            slave.is_connection_closed,
            slave.catch_up_target_time_and_offset,
        ) = (false, (now, end));
        let serial = slave.connection_serial;
        let connection = SlaveReplicationConnectionId {
            replica_id,
            connection_serial: serial,
        };
        self.report(connection, position, end, now);
        connection
    }

    fn slave(&mut self, connection: SlaveReplicationConnectionId) -> Option<&mut SlaveProgress> {
        let slave = self.slaves.get_mut(&connection.replica_id)?;
        (slave.connection_serial == connection.connection_serial).then_some(slave)
    }

    /// Notes that a slave has the log up to `position`. Returns false if its connection was
    /// replaced.
    pub fn report(
        &mut self,
        connection: SlaveReplicationConnectionId,
        position: u64,
        end: u64,
        now: Duration,
    ) -> bool {
        let Some(slave) = self.slave(connection) else {
            return false;
        };
        slave.acked_offset = position;
        if position >= slave.catch_up_target_time_and_offset.1 {
            let reached = if position >= end {
                now
            } else {
                slave.catch_up_target_time_and_offset.0
            };
            (slave.caught_up_at, slave.catch_up_target_time_and_offset) =
                (Some(reached), (now, end));
        }
        true
    }

    /// Notes that a slave has confirmed the heartbeat that was sent at this time.
    pub fn confirm_heartbeat(
        &mut self,
        connection: SlaveReplicationConnectionId,
        sent_at: Duration,
    ) {
        if let Some(slave) = self.slave(connection) {
            slave.lease_confirmed_at = slave.lease_confirmed_at.max(Some(sent_at));
        }
    }

    /// Notes that a connection has closed.
    pub fn disconnect(&mut self, connection: SlaveReplicationConnectionId) {
        if let Some(slave) = self.slave(connection) {
            slave.is_connection_closed = true;
        }
    }

    fn awaited(&self) -> impl Iterator<Item = &SlaveProgress> + Clone {
        let is_proposed = |id| {
            self.proposed_set
                .as_ref()
                .is_some_and(|set| set.contains(id))
        };
        self.slaves
            .iter()
            .filter(move |(id, s)| {
                s.is_joining_sync_state_set || self.committed_set.contains(id) || is_proposed(*id)
            })
            .map(|(_, slave)| slave)
    }

    /// Decides who joins and leaves. Returns true if there is a new proposal.
    ///
    /// `hold_confirm` is called when the master was alone so far. It must keep what is appended
    /// from now on from being confirmed, and return the end of the log.
    pub fn review(&mut self, now: Duration, hold_confirm: impl FnOnce() -> u64) -> bool {
        let max_lag = self.election_timeout.duration();
        let was_alone = self.awaited().next().is_none();
        for (id, slave) in &mut self.slaves {
            let lag = if slave.is_joining_sync_state_set {
                max_lag
            } else {
                MAX_JOIN_LAG
            };
            slave.is_joining_sync_state_set =
                !self.committed_set.contains(id) && slave.is_within(lag, now);
        }
        if was_alone && self.awaited().next().is_some() {
            self.confirm_offset = self.confirm_offset.max(hold_confirm());
        }
        if self.proposed_set.is_some() {
            return false;
        }
        let is_wanted = |id, slave: &SlaveProgress| {
            let is_member = self.committed_set.contains(id);
            slave.is_within(max_lag, now)
                && (is_member
                    || slave.is_joining_sync_state_set && slave.acked_offset >= self.confirm_offset)
        };
        let wanted = self.slaves.iter().filter(|(id, s)| is_wanted(*id, s));
        let wanted: BTreeSet<_> = wanted.map(|(id, _)| *id).chain([self.master]).collect();
        self.proposed_set = (wanted != self.committed_set).then_some(wanted);
        self.proposed_set.is_some()
    }

    /// Whether an awaited slave is lost, and the lease ended more than an election timeout ago.
    pub(crate) fn is_isolated(&mut self, now: Duration) -> bool {
        let timeout = self.election_timeout.duration();
        let has_lost_slave = self.awaited().any(|slave| !slave.is_within(timeout, now));
        has_lost_slave
            && self
                .marks(1)
                .master_lease_until
                .is_some_and(|end| end + timeout < now)
    }

    /// The current marks. `required` is the least number of in-sync members, with the master.
    pub fn marks(&mut self, required: usize) -> MasterAckAndReadLimits {
        let least = self.awaited().map(|slave| slave.acked_offset).min();
        debug_assert!(
            self.committed_set
                .iter()
                .chain(self.proposed_set.iter().flatten())
                .filter(|id| **id != self.master)
                .all(|id| least.is_some_and(|least| least <= self.slaves[id].acked_offset)),
            "the master waits for every member that could be elected"
        );
        self.confirm_offset = self.confirm_offset.max(least.unwrap_or(0));
        let has_enough_in_sync = 1 + self.awaited().count() >= required;
        let by_slaves = self.awaited().map(|slave| slave.lease_confirmed_at).min();
        let confirmed_at = by_slaves
            .flatten()
            .max(self.lease_confirmed_by_controller_at);
        MasterAckAndReadLimits {
            confirm_offset: least.map_or(u64::MAX, |_| self.confirm_offset),
            min_replicas_acked_offset: if has_enough_in_sync {
                least.unwrap_or(u64::MAX)
            } else {
                0
            },
            has_enough_in_sync_replicas: has_enough_in_sync,
            master_lease_until: confirmed_at.map(|at| at + self.election_timeout.master_lease()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joining_slave_is_awaited_at_once_and_proposed_when_it_has_all_that_was_confirmed() {
        let now = Duration::ZERO;
        let mut tracker =
            SyncStateSetTracker::new(1, &BTreeSet::from([1]), ElectionTimeout::default(), now);
        assert_eq!(tracker.marks(1).confirm_offset, u64::MAX);
        let slave = tracker.connect(2, 100, 100, now);
        // The master has confirmed more on its own meanwhile.
        assert!(!tracker.review(now, || 150));
        assert_eq!(tracker.marks(1).confirm_offset, 150);
        tracker.report(slave, 150, 200, now);
        assert!(tracker.review(now, || unreachable!()));
        assert_eq!(tracker.proposed_set(), Some(&BTreeSet::from([1, 2])));
        // The proposal may be committed, so the master goes on waiting.
        tracker.disconnect(slave);
        tracker.review(now, || unreachable!());
        assert_eq!(tracker.marks(1).confirm_offset, 150);
        tracker.set_committed(&BTreeSet::from([1]));
        assert_eq!(tracker.marks(1).confirm_offset, u64::MAX);
    }
}
