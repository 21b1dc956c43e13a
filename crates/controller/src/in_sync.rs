//! A master's view of its slaves in one epoch: which slaves it waits for, and which changes to the
//! in-sync set it proposes.
//!
//! The master waits for the acknowledgement of every member that the controller could elect. So the
//! master starts waiting for a joining slave before it proposes adding that slave to the in-sync
//! set. Likewise, it keeps waiting for a leaving slave until the controller has committed the
//! removal.
//!
//! This rule fences a deposed master without relying on a clock. The deposed master still waits for
//! acknowledgements from the member that has replaced it. That member no longer sends any, so the
//! deposed master cannot confirm new messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::controller::{ElectionTimeout, ReplicaId};

/// A slave outside the in-sync set begins to join the set once its lag is at most this long. The
/// master then starts waiting for that slave's acknowledgements. Some lag must be allowed, because
/// under load a slave never has the whole log.
const MAX_JOIN_LAG: Duration = Duration::from_millis(500);

/// One replication connection of a slave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlaveConnectionId {
    /// The slave.
    pub replica_id: ReplicaId,
    connection_serial: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct SlaveProgress {
    /// How many connections the slave has opened in this epoch. This number identifies the slave's
    /// current connection.
    connection_serial: u64,
    is_connection_closed: bool,
    is_joining_sync_state_set: bool,
    acked_offset: u64,
    /// The latest time at which the slave is known to have been caught up. The slave has everything
    /// that was in the master's log at this time.
    caught_up_at: Option<Duration>,
    /// The value that `caught_up_at` takes once the slave reaches `catch_up_target_offset`.
    catch_up_target_time: Duration,
    /// The end of the master's log at `catch_up_target_time`.
    catch_up_target_offset: u64,
    /// The time at which the master sent the most recent heartbeat that the slave has confirmed.
    lease_confirmed_at: Option<Duration>,
}

impl SlaveProgress {
    /// Whether the slave is connected, and was last caught up with the master less than `lag` ago.
    fn lags_less_than(&self, lag: Duration, now: Duration) -> bool {
        let is_recent = |at| now.saturating_sub(at) < lag;
        !self.is_connection_closed && self.caught_up_at.is_some_and(is_recent)
    }
}

/// The limits on what a master may deliver to consumers and acknowledge to producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MasterWatermarks {
    /// The offset up to which every member that could be elected master has the log. The value is
    /// `u64::MAX` if no member other than the current master could be elected. Consumers see no
    /// messages past this offset.
    pub confirm_offset: u64,
    /// The offset up to which the required minimum number of replicas has the log. It is the lowest
    /// offset that any electable slave has acknowledged, or 0 if too few members are in sync. A
    /// message is acknowledged to its producer only when both this offset and `confirm_offset`
    /// cover the message.
    pub min_replicas_acked_offset: u64,
    /// Whether enough members are in sync to accept sends.
    pub has_enough_in_sync_replicas: bool,
    /// The end of the master's lease. As long as this process runs, no other master can be elected
    /// before this time. `None` until the first heartbeat is confirmed.
    pub master_lease_until: Option<Duration>,
}

/// Tracks the progress of a master's slaves in one epoch, and proposes changes to the in-sync set.
/// All times are on the master's monotonic clock.
#[derive(Clone, Debug)]
pub struct SyncStateSetTracker {
    master: ReplicaId,
    /// The election timeout. A slave that lags behind the master by this much time leaves the
    /// in-sync set.
    election_timeout: ElectionTimeout,
    committed_set: BTreeSet<ReplicaId>,
    /// The in-sync set that the master has proposed to the controller. The master learns the
    /// controller's decision from the next version of the group's state. Until then, the master
    /// must allow for both outcomes: the proposal may be committed or rejected.
    proposed_set: Option<BTreeSet<ReplicaId>>,
    slaves: BTreeMap<ReplicaId, SlaveProgress>,
    /// The highest offset confirmed so far. It never decreases. While the master waits for no
    /// slave, this field is not kept up to date.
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
        let initial_progress = SlaveProgress {
            caught_up_at: Some(now),
            ..SlaveProgress::default()
        };
        let slaves = in_sync.iter().filter(|id| **id != master);
        Self {
            master,
            election_timeout,
            committed_set: in_sync.clone(),
            proposed_set: None,
            slaves: slaves.map(|id| (*id, initial_progress)).collect(),
            confirm_offset: 0,
            lease_confirmed_by_controller_at: None,
        }
    }

    /// Stops expecting the slave `member` to connect. The next proposed in-sync set omits that
    /// slave, unless the slave connects before the proposal is made.
    pub(crate) fn give_up(&mut self, member: ReplicaId) {
        self.slaves.insert(member, SlaveProgress::default());
    }

    pub(crate) fn proposed_set(&self) -> Option<&BTreeSet<ReplicaId>> {
        self.proposed_set.as_ref()
    }

    /// Adopts the committed in-sync set from a new version of the group's state, and discards any
    /// pending proposal.
    pub(crate) fn set_committed(&mut self, in_sync: &BTreeSet<ReplicaId>) {
        self.committed_set = in_sync.clone();
        self.proposed_set = None;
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

    /// Records a new connection of a slave, which replaces the slave's previous connection. The
    /// slave's log ends at `position`, and is a prefix of the master's log. The master's log ends
    /// at `end`.
    pub fn connect(
        &mut self,
        replica_id: ReplicaId,
        position: u64,
        end: u64,
        now: Duration,
    ) -> SlaveConnectionId {
        let slave = self.slaves.entry(replica_id).or_default();
        slave.connection_serial += 1;
        slave.is_connection_closed = false;
        slave.catch_up_target_time = now;
        slave.catch_up_target_offset = end;

        let connection = SlaveConnectionId {
            replica_id,
            connection_serial: slave.connection_serial,
        };
        self.report(connection, position, end, now);
        connection
    }

    /// The progress of the slave on `connection`, unless a newer connection has replaced it.
    fn slave(&mut self, connection: SlaveConnectionId) -> Option<&mut SlaveProgress> {
        let slave = self.slaves.get_mut(&connection.replica_id)?;
        (slave.connection_serial == connection.connection_serial).then_some(slave)
    }

    /// Records that a slave has the log up to `position`, while the master's log ends at `end`.
    /// Returns false if the connection has been replaced.
    pub fn report(
        &mut self,
        connection: SlaveConnectionId,
        position: u64,
        end: u64,
        now: Duration,
    ) -> bool {
        let Some(slave) = self.slave(connection) else {
            return false;
        };

        slave.acked_offset = position;

        // Under load, a slave never reaches the current end of the log. Its lag is therefore
        // measured against a target, which is an earlier end of the log. The target advances each
        // time the slave reaches it.
        if position >= slave.catch_up_target_offset {
            let caught_up_at = if position >= end {
                now
            } else {
                slave.catch_up_target_time
            };
            slave.caught_up_at = Some(caught_up_at);
            slave.catch_up_target_time = now;
            slave.catch_up_target_offset = end;
        }
        true
    }

    /// Records that a slave has confirmed the heartbeat that was sent at `sent_at`.
    pub fn confirm_heartbeat(&mut self, connection: SlaveConnectionId, sent_at: Duration) {
        if let Some(slave) = self.slave(connection) {
            slave.lease_confirmed_at = slave.lease_confirmed_at.max(Some(sent_at));
        }
    }

    /// Records that a connection has closed.
    pub fn disconnect(&mut self, connection: SlaveConnectionId) {
        if let Some(slave) = self.slave(connection) {
            slave.is_connection_closed = true;
        }
    }

    /// The slaves whose acknowledgements the master waits for: in sync, proposed or joining.
    fn awaited_slaves(&self) -> impl Iterator<Item = &SlaveProgress> + Clone {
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

    /// Decides which slaves join or leave the in-sync set. If the set has to change, proposes the
    /// new set, unless an earlier proposal is still pending. Returns true if there is a new
    /// proposal.
    ///
    /// The *confirm offset* is the position up to which every electable member has the log. A slave
    /// enters the set in two steps. Once its lag is small, the slave is *joining*: the master waits
    /// for its acknowledgements. Once the slave has also reached the confirm offset, the master
    /// includes the slave in the next proposal.
    ///
    /// A master that waits for no slave is *alone*, and confirms each append at once. When the
    /// master stops being alone, this function calls `cap_confirm_at_log_end`. That callback must
    /// stop later appends from being confirmed at once, and return the end of the log.
    pub fn review(&mut self, now: Duration, cap_confirm_at_log_end: impl FnOnce() -> u64) -> bool {
        let max_lag = self.election_timeout.duration();
        let was_alone = self.is_alone();

        // A slave outside of the set starts joining when its lag is below `MAX_JOIN_LAG`. Once it
        // is joining, the more generous limit `max_lag` applies.
        for (id, slave) in &mut self.slaves {
            let allowed_lag = if slave.is_joining_sync_state_set {
                max_lag
            } else {
                MAX_JOIN_LAG
            };
            slave.is_joining_sync_state_set =
                !self.committed_set.contains(id) && slave.lags_less_than(allowed_lag, now);
        }

        // While the master was alone, its whole log counted as confirmed, but `confirm_offset` was
        // not updated. Raise `confirm_offset` to the end of the log, so that the joining slave must
        // reach that end before it is proposed.
        if was_alone && !self.is_alone() {
            self.confirm_offset = self.confirm_offset.max(cap_confirm_at_log_end());
        }

        // Only one proposal may be pending at a time.
        if self.proposed_set.is_some() {
            return false;
        }

        // The next set consists of the master and the slaves that keep up. Each of these slaves
        // must be a member already, or have finished joining. Propose the next set if it differs
        // from the committed set.
        let belongs_in_set = |id, slave: &SlaveProgress| {
            let is_member = self.committed_set.contains(id);
            let has_finished_joining =
                slave.is_joining_sync_state_set && slave.acked_offset >= self.confirm_offset;
            slave.lags_less_than(max_lag, now) && (is_member || has_finished_joining)
        };
        let next_set: BTreeSet<_> = self
            .slaves
            .iter()
            .filter(|(id, slave)| belongs_in_set(*id, slave))
            .map(|(id, _)| *id)
            .chain([self.master])
            .collect();
        self.proposed_set = (next_set != self.committed_set).then_some(next_set);
        self.proposed_set.is_some()
    }

    /// Whether the master waits for no slave.
    fn is_alone(&self) -> bool {
        self.awaited_slaves().next().is_none()
    }

    /// Whether this master seems to be cut off from its group. Two conditions must both hold.
    /// First, a slave that the master waits for is disconnected, or lags by an election timeout.
    /// Second, the master's lease ended more than an election timeout ago.
    pub(crate) fn is_isolated(&mut self, now: Duration) -> bool {
        let timeout = self.election_timeout.duration();
        let has_lost_slave = self
            .awaited_slaves()
            .any(|slave| !slave.lags_less_than(timeout, now));
        has_lost_slave
            && self
                .update_watermarks(1)
                .master_lease_until
                .is_some_and(|end| end + timeout < now)
    }

    /// Advances the confirm offset, and returns the limits on what the master may deliver and
    /// acknowledge. `min_in_sync` is the required number of in-sync members, including the master.
    ///
    /// A slave is *awaited* if it is in the in-sync set or about to enter that set. The master
    /// waits for the acknowledgements of these slaves. The *confirm offset* is the position up to
    /// which all awaited slaves have acknowledged the log. It never decreases.
    pub fn update_watermarks(&mut self, min_in_sync: usize) -> MasterWatermarks {
        // `min_acked_offset` is `None` if no slave is awaited.
        let min_acked_offset = self.awaited_slaves().map(|slave| slave.acked_offset).min();
        debug_assert!(
            self.awaits_all_electable_slaves(min_acked_offset),
            "the master waits for every member that could be elected"
        );
        self.confirm_offset = self.confirm_offset.max(min_acked_offset.unwrap_or(0));
        let has_enough_in_sync = 1 + self.awaited_slaves().count() >= min_in_sync;

        // The master's *lease* is the time during which no other master can be elected. It is
        // renewed when a heartbeat of the master is confirmed, either by the controller or by all
        // awaited slaves. The more recent renewal counts.
        //
        // A renewal by the slaves needs every awaited slave, so its time is that of the oldest
        // confirmation. `confirmed_by_slaves_at` is `None` if an awaited slave has not confirmed
        // any heartbeat, or if no slave is awaited.
        let confirmed_by_slaves_at = self
            .awaited_slaves()
            .map(|slave| slave.lease_confirmed_at)
            .min()
            .flatten();
        let lease_renewed_at = confirmed_by_slaves_at.max(self.lease_confirmed_by_controller_at);

        // A master that waits for no slave has no limit, which is expressed as `u64::MAX`.
        let (confirm_limit, acked_limit) = match min_acked_offset {
            Some(acked_offset) => (self.confirm_offset, acked_offset),
            None => (u64::MAX, u64::MAX),
        };
        MasterWatermarks {
            confirm_offset: confirm_limit,
            // With too few members in sync, no message may be acknowledged.
            min_replicas_acked_offset: if has_enough_in_sync { acked_limit } else { 0 },
            has_enough_in_sync_replicas: has_enough_in_sync,
            master_lease_until: lease_renewed_at
                .map(|at| at + self.election_timeout.master_lease()),
        }
    }

    /// Checks the invariant that the master waits for every electable slave: each slave in the
    /// committed or the proposed set must have acknowledged at least `min_acked_offset`.
    fn awaits_all_electable_slaves(&self, min_acked_offset: Option<u64>) -> bool {
        self.committed_set
            .iter()
            .chain(self.proposed_set.iter().flatten())
            .filter(|id| **id != self.master)
            .all(|id| min_acked_offset.is_some_and(|offset| offset <= self.slaves[id].acked_offset))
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
        assert_eq!(tracker.update_watermarks(1).confirm_offset, u64::MAX);
        let slave = tracker.connect(2, 100, 100, now);
        // While the slave was connecting, the master confirmed messages up to offset 150 on its
        // own. The slave has only reached offset 100, so it is not proposed for the in-sync set
        // yet.
        assert!(!tracker.review(now, || 150));
        assert_eq!(tracker.update_watermarks(1).confirm_offset, 150);
        tracker.report(slave, 150, 200, now);
        assert!(tracker.review(now, || unreachable!()));
        assert_eq!(tracker.proposed_set(), Some(&BTreeSet::from([1, 2])));
        // The controller may still commit the proposal, so the master keeps waiting for the slave
        // even after it disconnects.
        tracker.disconnect(slave);
        tracker.review(now, || unreachable!());
        assert_eq!(tracker.update_watermarks(1).confirm_offset, 150);
        tracker.set_committed(&BTreeSet::from([1]));
        assert_eq!(tracker.update_watermarks(1).confirm_offset, u64::MAX);
    }

    /// The slave reconnects with a shorter log, for example after a power cut. Its old connection
    /// may still deliver events, which describe a log that the slave no longer has.
    #[test]
    fn events_of_a_replaced_connection_are_ignored() {
        let now = Duration::ZERO;
        let in_sync = BTreeSet::from([1, 2]);
        let mut tracker = SyncStateSetTracker::new(1, &in_sync, ElectionTimeout::default(), now);
        let old_connection = tracker.connect(2, 100, 100, now);
        let new_connection = tracker.connect(2, 100, 200, now);

        // A late acknowledgement confirms no message, and a late heartbeat renews no lease.
        assert!(!tracker.report(old_connection, 200, 200, now));
        tracker.confirm_heartbeat(old_connection, now);
        let watermarks = tracker.update_watermarks(1);
        assert_eq!(watermarks.confirm_offset, 100);
        assert_eq!(watermarks.master_lease_until, None);

        // The slave stays in the in-sync set when its old connection closes.
        tracker.disconnect(old_connection);
        assert!(!tracker.review(now, || unreachable!()));

        assert!(tracker.report(new_connection, 200, 200, now));
        assert_eq!(tracker.update_watermarks(1).confirm_offset, 200);
    }
}
