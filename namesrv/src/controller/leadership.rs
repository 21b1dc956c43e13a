//! The state of the controller's leader during one term. The state is plain data and reads no
//! clock: callers pass in the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use controller::election::Controller;
use controller::table::{BrokerGroupStateTable, GroupStateChange};
use protocol::controller::{BrokerGroupState, ElectionTimeout};

/// The maximum size of the broker group table as JSON. A log entry holds the whole table, and must
/// fit into a frame. One group takes about 600 bytes.
const MAX_TABLE_BYTES: usize = 4 * 1024 * 1024;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the controller's table is full: remove old groups with `mqadmin cleanBrokerMetadata`")]
pub(super) struct TableFullError;

/// A table that has been appended to the log but is not committed yet.
struct TableProposal {
    raft_index: u64,
    table: BrokerGroupStateTable,
    changed_groups: BTreeSet<String>,
}

pub(super) struct ControllerLeaderState {
    pub(super) term: u64,
    pub(super) master_elector: Controller,
    /// The committed table.
    pub(super) committed_table: BrokerGroupStateTable,
    leader_since: Duration,
    election_timeout: ElectionTimeout,
    /// The changes for the next log entry, by the name of the broker group.
    staged_changes_by_broker_name: BTreeMap<String, GroupStateChange>,
    uncommitted_proposal: Option<TableProposal>,
    /// The size of all rows as JSON, with staged and proposed changes.
    table_json_bytes: usize,
    /// The number of followers that, together with the leader, form a majority.
    followers_needed_for_quorum: usize,
    /// For each follower, the send time of the newest heartbeat that it has acknowledged.
    heartbeat_acked_at_by_follower: BTreeMap<u64, Duration>,
}

fn row_bytes(row: &BrokerGroupState) -> usize {
    serde_json::to_vec(row).map_or(0, |json| json.len())
}

impl ControllerLeaderState {
    /// Creates the state of a new leader. `table` must reflect all entries of earlier terms.
    pub(super) fn new(
        term: u64,
        table: BrokerGroupStateTable,
        voters: usize,
        election_timeout: ElectionTimeout,
        now: Duration,
    ) -> Self {
        Self {
            term,
            master_elector: Controller::new(now),
            table_json_bytes: table.rows().map(row_bytes).sum(),
            committed_table: table,
            leader_since: now,
            election_timeout,
            staged_changes_by_broker_name: BTreeMap::new(),
            uncommitted_proposal: None,
            followers_needed_for_quorum: voters / 2,
            heartbeat_acked_at_by_follower: BTreeMap::new(),
        }
    }

    /// Records that `follower` acknowledged a heartbeat that was sent at `sent_at`. This proves
    /// that the follower was still in this term at that time.
    pub(super) fn confirm(&mut self, follower: u64, sent_at: Duration) {
        let confirmed = self
            .heartbeat_acked_at_by_follower
            .entry(follower)
            .or_default();
        *confirmed = sent_at.max(*confirmed);
    }

    /// Whether this leader holds its *lease*, which means that a majority has confirmed this leader
    /// within the last lease duration. The lease does not rule out a newer leader. It guarantees
    /// only that any newer leader was elected less than one lease duration ago.
    pub(super) fn has_lease(&self, now: Duration) -> bool {
        self.is_confirmed_within(self.election_timeout.leader_lease(), now)
    }

    /// Whether this leader may extend the lease of the master of `group`.
    ///
    /// This is like [`Self::has_lease`], but the lease duration is derived from the election
    /// timeout of `group`, which may be shorter than that of the name servers. The group's timeout
    /// is used because a new leader waits only that long before it replaces the group's master.
    pub(super) fn has_lease_for(&self, group: &str, now: Duration) -> bool {
        let is_recent = |row: &BrokerGroupState| {
            self.is_confirmed_within(row.election_timeout.leader_lease(), now)
        };
        self.committed_table.get(group).is_none_or(is_recent)
    }

    /// Whether a majority has acknowledged a heartbeat that was sent less than `lease` ago.
    fn is_confirmed_within(&self, lease: Duration, now: Duration) -> bool {
        let recent = self
            .heartbeat_acked_at_by_follower
            .values()
            .filter(|sent_at| now < **sent_at + lease);
        recent.count() >= self.followers_needed_for_quorum
    }

    /// Whether the leader has lost contact with the majority: it has no lease, although it has been
    /// the leader for long enough to obtain one.
    pub(super) fn is_cut_off(&self, now: Duration) -> bool {
        !self.has_lease(now) && now >= self.leader_since + self.election_timeout.leader_lease()
    }

    /// Whether `group` has a change that is staged or proposed, but not committed yet.
    pub(super) fn is_changing(&self, group: &str) -> bool {
        let is_proposed = |proposal: &TableProposal| proposal.changed_groups.contains(group);
        self.staged_changes_by_broker_name.contains_key(group)
            || self.uncommitted_proposal.as_ref().is_some_and(is_proposed)
    }

    /// Stages a change for the next log entry. Fails if the change would grow the table beyond
    /// [`MAX_TABLE_BYTES`]. The caller must have checked that [`Self::is_changing`] is false for
    /// the group.
    pub(super) fn stage(&mut self, change: GroupStateChange) -> Result<(), TableFullError> {
        debug_assert!(!self.is_changing(&change.broker_name));

        let old_row_bytes = self
            .committed_table
            .get(&change.broker_name)
            .map_or(0, row_bytes);
        let new_row_bytes = change.state.as_ref().map_or(0, row_bytes);
        let table_bytes = self.table_json_bytes + new_row_bytes - old_row_bytes;
        if new_row_bytes > old_row_bytes && table_bytes > MAX_TABLE_BYTES {
            return Err(TableFullError);
        }

        self.table_json_bytes = table_bytes;
        self.staged_changes_by_broker_name
            .insert(change.broker_name.clone(), change);
        Ok(())
    }

    /// Applies the staged changes to a copy of the table, and returns it as the proposal for the
    /// log entry `index`.
    ///
    /// Returns `None` while another proposal is in flight, or if nothing is staged. If
    /// `needs_compaction` is set, the table is proposed even if nothing is staged, because a new
    /// entry lets the log drop the older entries.
    pub(super) fn propose(
        &mut self,
        index: u64,
        needs_compaction: bool,
    ) -> Option<&BrokerGroupStateTable> {
        let needs_entry = needs_compaction || !self.staged_changes_by_broker_name.is_empty();
        if self.uncommitted_proposal.is_some() || !needs_entry {
            return None;
        }

        let mut table = self.committed_table.clone();
        let mut changed_groups = BTreeSet::new();
        for (group, change) in std::mem::take(&mut self.staged_changes_by_broker_name) {
            let is_applied = table.apply(change);
            debug_assert!(is_applied, "a group has one change at a time");
            changed_groups.insert(group);
        }

        let proposal = TableProposal {
            raft_index: index,
            table,
            changed_groups,
        };
        Some(&self.uncommitted_proposal.insert(proposal).table)
    }

    /// Records that the log is committed up to `index`. If the proposal's entry is now committed,
    /// the proposed table becomes the committed table.
    ///
    /// Returns the old and the new state of each group that the proposal changed. The old state is
    /// `None` for a new group. Removed groups are not listed.
    pub(super) fn adopt_proposal_if_committed(
        &mut self,
        index: u64,
    ) -> Vec<(Option<BrokerGroupState>, BrokerGroupState)> {
        let Some(proposal) = self
            .uncommitted_proposal
            .take_if(|proposal| proposal.raft_index <= index)
        else {
            return Vec::new();
        };

        let old_table = std::mem::replace(&mut self.committed_table, proposal.table);
        proposal
            .changed_groups
            .iter()
            .filter_map(|group| self.committed_table.get(group))
            .map(|row| (old_table.get(&row.broker_name).cloned(), row.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use protocol::controller::{ElectionReason, MasterElectionRecord};

    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn leadership(voters: usize, timeout_ms: u32) -> ControllerLeaderState {
        let timeout = ElectionTimeout::from_millis(timeout_ms);
        ControllerLeaderState::new(1, BrokerGroupStateTable::default(), voters, timeout, ms(0))
    }

    fn creation(group: &str, cluster: String) -> GroupStateChange {
        let state = BrokerGroupState {
            leaving_in_sync: Default::default(),
            cluster,
            broker_name: group.to_owned(),
            version: 1,
            log_id: 1,
            epoch: 1,
            master: 1,
            master_session: 1,
            election_timeout: ElectionTimeout::default(),
            in_sync: BTreeSet::new(),
            members: BTreeMap::new(),
            election: MasterElectionRecord {
                reason: ElectionReason::Created,
                previous_master: None,
                time_ms: 0,
            },
        };
        GroupStateChange {
            broker_name: group.to_owned(),
            expected_version: None,
            state: Some(state),
        }
    }

    #[test]
    fn the_lease_starts_at_the_send_time_of_heartbeats_that_a_majority_acknowledged() {
        let mut leader = leadership(5, 2_000);
        leader.confirm(2, ms(300));
        assert!(!leader.has_lease(ms(300)) && !leader.is_cut_off(ms(300)));
        leader.confirm(3, ms(100));
        leader.confirm(3, ms(50));
        assert!(leader.has_lease(ms(599)));
        assert!(leader.is_cut_off(ms(600)));
        assert!(leadership(1, 2_000).has_lease(ms(9_000)));
    }

    #[test]
    fn the_lease_for_a_group_follows_from_the_timeout_of_that_group() {
        let mut leader = leadership(3, 40_000);
        assert!(leader.committed_table.apply(creation("a", String::new())));
        leader.confirm(2, ms(100));
        assert!(leader.has_lease_for("a", ms(599)) && !leader.has_lease_for("a", ms(600)));
        assert!(leader.has_lease(ms(10_099)) && !leader.has_lease(ms(10_100)));
    }

    #[test]
    fn a_group_is_changing_until_its_entry_is_committed() {
        let mut leader = leadership(3, 2_000);
        assert!(leader.propose(5, false).is_none());
        leader.stage(creation("a", String::new())).unwrap();
        assert!(leader.is_changing("a") && !leader.is_changing("b"));
        assert!(leader.propose(5, false).is_some());
        leader.stage(creation("b", String::new())).unwrap();
        assert!(leader.propose(6, true).is_none());
        assert!(leader.adopt_proposal_if_committed(4).is_empty());
        assert!(leader.is_changing("a") && leader.committed_table.get("a").is_none());
        assert_eq!(leader.adopt_proposal_if_committed(5).len(), 1);
        assert!(!leader.is_changing("a") && leader.is_changing("b"));
        assert_eq!(leader.propose(6, false).unwrap().rows().len(), 2);
    }

    #[test]
    fn the_table_is_bounded() {
        let mut leader = leadership(3, 2_000);
        let half = || "x".repeat(MAX_TABLE_BYTES / 2);
        leader.stage(creation("a", half())).unwrap();
        assert_eq!(leader.stage(creation("b", half())), Err(TableFullError));
        assert!(!leader.is_changing("b"));
    }
}
