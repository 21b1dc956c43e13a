//! Decides whether a slave acts for its master. The rule reads no clock and does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

/// How long a returning master may take to register after it has asked this slave to stop acting
/// for it. If the master has not registered by then, it is considered gone again.
const MASTER_RETURN_GRACE: Duration = Duration::from_secs(30);

/// The addresses of the broker group's registered members, keyed by broker id.
pub(super) type MemberAddresses = BTreeMap<i64, String>;

/// A snapshot of a slave's knowledge about its master. All times come from the monotonic clock.
#[derive(Clone, Debug)]
pub(super) struct SlaveView {
    pub(super) now: Duration,
    pub(super) broker_id: i64,
    /// Whether both `enableSlaveActingMaster` and `enableRemoteEscape` are set.
    pub(super) is_acting_master_enabled: bool,
    /// Whether a name server reports a master, or a master has responded on an open connection.
    pub(super) has_master: bool,
    /// The time at which a returning master asked this slave to stop acting for it.
    pub(super) master_returned_at: Option<Duration>,
    /// How long the master must be gone before a slave acts for it
    /// (`brokerNotActiveTimeoutMillis`).
    pub(super) master_absence_timeout: Duration,
}

/// Whether a slave begins or stops acting for its master.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ActingMasterDecision {
    /// Begin to act for the master. Contains the members of the group.
    Begin(MemberAddresses),
    /// Stop acting.
    End,
    /// Change nothing.
    NoChange,
}

/// Remembers how long the master has been gone, and whether this slave acts for it.
#[derive(Debug, Default)]
pub(super) struct MasterAbsenceTracker {
    absent_since: Option<Duration>,
    is_acting_master: bool,
}

impl MasterAbsenceTracker {
    /// Decides whether this slave begins or stops acting for its master. The slave acts if the
    /// master has been absent for `master_absence_timeout`, and the slave has the smallest id among
    /// the group's members that are registered with the name servers.
    ///
    /// `fetch_members` asks the name servers for the members of the broker group, and returns
    /// `None` if no name server answers. It is called only after the timeout has passed.
    pub(super) fn step(
        &mut self,
        view: &SlaveView,
        fetch_members: impl FnOnce() -> Option<MemberAddresses>,
    ) -> ActingMasterDecision {
        // When a master returns, it asks this slave to stop acting, and only then registers with
        // the name servers. To cover that gap, the master counts as present for a grace period
        // after its request.
        let is_master_returning = view
            .master_returned_at
            .is_some_and(|returned_at| view.now.saturating_sub(returned_at) < MASTER_RETURN_GRACE);
        if !view.is_acting_master_enabled || view.has_master || is_master_returning {
            self.absent_since = None;
            return self.stop_acting();
        }

        let absent_since = *self.absent_since.get_or_insert(view.now);
        if view.now.saturating_sub(absent_since) < view.master_absence_timeout {
            return ActingMasterDecision::NoChange;
        }

        match fetch_members() {
            // No name server answers. This slave itself may be cut off from the network, so it
            // cannot tell whether it should act.
            None => ActingMasterDecision::NoChange,
            // Only the registered member with the smallest id may act as master, and this slave is
            // not that member.
            Some(members) if members.keys().next() != Some(&view.broker_id) => self.stop_acting(),
            Some(_) if self.is_acting_master => ActingMasterDecision::NoChange,
            Some(members) => {
                self.is_acting_master = true;
                ActingMasterDecision::Begin(members)
            }
        }
    }

    fn stop_acting(&mut self) -> ActingMasterDecision {
        if std::mem::take(&mut self.is_acting_master) {
            ActingMasterDecision::End
        } else {
            ActingMasterDecision::NoChange
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One step of a scenario: the time in seconds, a change to the slave's view, the broker ids
    /// that the name servers return, and the expected decision.
    type ScenarioStep<'a> = (u64, fn(&mut SlaveView), Option<&'a [i64]>, &'a str);

    /// Runs the steps of a scenario for the slave with the id 1.
    fn story(steps: &[ScenarioStep<'_>]) {
        let mut watch = MasterAbsenceTracker::default();
        for (second, change, ids, expected) in steps {
            let mut view = SlaveView {
                now: Duration::from_secs(*second),
                broker_id: 1,
                is_acting_master_enabled: true,
                has_master: false,
                master_returned_at: None,
                master_absence_timeout: Duration::from_secs(10),
            };
            change(&mut view);
            let members = ids.map(|ids| ids.iter().map(|id| (*id, id.to_string())).collect());
            let done = match watch.step(&view, || members) {
                ActingMasterDecision::Begin(_) => "begin",
                ActingMasterDecision::End => "end",
                ActingMasterDecision::NoChange => "",
            };
            assert_eq!(done, *expected, "second {second}");
        }
    }

    fn alone(_: &mut SlaveView) {}

    fn with_master(view: &mut SlaveView) {
        view.has_master = true;
    }

    #[test]
    fn a_slave_acts_while_its_master_is_gone() {
        story(&[
            (0, with_master, Some(&[0, 1]), ""),
            (1, alone, Some(&[1, 2]), ""),
            (10, alone, Some(&[1, 2]), ""),
            (11, alone, Some(&[1, 2]), "begin"),
            (12, alone, Some(&[1, 2]), ""),
            (13, with_master, Some(&[0, 1, 2]), "end"),
            (14, alone, Some(&[1]), ""),
            (24, alone, Some(&[1]), "begin"),
        ]);
    }

    #[test]
    fn only_the_smallest_id_acts() {
        story(&[
            (0, alone, Some(&[0, 1]), ""),
            (10, alone, Some(&[0, 1]), ""),
            (11, alone, Some(&[1, 2]), "begin"),
        ]);
        let mut watch = MasterAbsenceTracker::default();

        let view = |second, broker_id| SlaveView {
            now: Duration::from_secs(second),
            broker_id,
            is_acting_master_enabled: true,
            has_master: false,
            master_returned_at: None,
            master_absence_timeout: Duration::ZERO,
        };

        let ids = |ids: &[i64]| Some(ids.iter().map(|id| (*id, String::new())).collect());
        assert_eq!(
            watch.step(&view(0, 2), || ids(&[1, 2])),
            ActingMasterDecision::NoChange
        );
        assert!(matches!(
            watch.step(&view(1, 2), || ids(&[2, 3])),
            ActingMasterDecision::Begin(_)
        ));
        assert_eq!(
            watch.step(&view(2, 2), || ids(&[1, 2])),
            ActingMasterDecision::End
        );
    }

    #[test]
    fn silent_name_servers_change_nothing() {
        story(&[
            (0, alone, None, ""),
            (20, alone, None, ""),
            (21, alone, Some(&[1]), "begin"),
            (22, alone, None, ""),
            (23, alone, Some(&[0, 1]), "end"),
        ]);
    }

    #[test]
    fn a_returning_master_stops_the_acting_master_before_it_registers() {
        fn returned(view: &mut SlaveView) {
            view.master_returned_at = Some(Duration::from_secs(12));
        }
        story(&[
            (0, alone, Some(&[1]), ""),
            (10, alone, Some(&[1]), "begin"),
            (12, returned, Some(&[1]), "end"),
            (41, returned, Some(&[1]), ""),
            // The master did not register within the grace period.
            (42, returned, Some(&[1]), ""),
            (52, returned, Some(&[1]), "begin"),
        ]);
    }

    #[test]
    fn a_slave_does_not_act_while_acting_master_is_disabled() {
        fn off(view: &mut SlaveView) {
            view.is_acting_master_enabled = false;
        }
        story(&[
            (0, off, Some(&[1]), ""),
            (20, off, Some(&[1]), ""),
            (21, alone, Some(&[1]), ""),
            (31, alone, Some(&[1]), "begin"),
            (32, off, Some(&[1]), "end"),
        ]);
    }
}
