//! The state that the Raft thread shares with the tasks that serve requests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use protocol::controller::{BrokerGroupFailoverStatus, ElectionReason};
use remoting::metrics::{MetricsPage, label_value};
use runtime::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::leadership::ControllerLeaderState;

/// All reasons for which a master can be elected. The metric series of each reason is initialized
/// to 0, so that even the first election with that reason shows up as an increase.
const ELECTION_REASONS: [ElectionReason; 7] = [
    ElectionReason::Created,
    ElectionReason::MasterLost,
    ElectionReason::MasterRestarted,
    ElectionReason::Requested,
    ElectionReason::MasterResigned,
    ElectionReason::LongestLog,
    ElectionReason::Forced,
];

#[derive(Default)]
pub(super) struct LeadershipState {
    pub(super) term: u64,
    /// The Raft id of the leader that this name server follows.
    pub(super) followed_leader_id: Option<u64>,
    /// The state that only the Raft leader keeps. This field is set while this name server is the
    /// Raft leader and has applied all entries of earlier terms.
    pub(super) leadership: Option<ControllerLeaderState>,
    /// The number of master elections that this process has committed, keyed by reason.
    pub(super) master_elections_by_reason: BTreeMap<String, u64>,
}

impl LeadershipState {
    /// Returns the leader's state if this name server is the Raft leader and its leader lease has
    /// not expired.
    pub(super) fn leader_with_lease(&self, now: Duration) -> Option<&ControllerLeaderState> {
        self.leadership
            .as_ref()
            .filter(|leader| leader.has_lease(now))
    }
}

pub(super) struct SharedLeadership {
    /// This lock is never held during I/O. So a slow disk delays only the requests of broker groups
    /// that are waiting for a change of their state to be committed.
    pub(super) state: Mutex<LeadershipState>,
    /// Notified after each iteration of the Raft thread's loop. That happens at least once per Raft
    /// tick.
    pub(super) raft_loop_iteration_ended: Notify,
    /// The corrupted file because of which this controller has started without its state.
    pub(super) repaired_file: OnceLock<PathBuf>,
    started: Instant,
}

impl SharedLeadership {
    pub(super) fn new() -> Self {
        let state = LeadershipState {
            master_elections_by_reason: ELECTION_REASONS.map(|r| (r.to_string(), 0)).into(),
            ..LeadershipState::default()
        };
        Self {
            state: Mutex::new(state),
            raft_loop_iteration_ended: Notify::new(),
            repaired_file: OnceLock::new(),
            started: Instant::now(),
        }
    }

    /// Returns the current time on the monotonic clock that the controller uses for all its
    /// decisions.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Adds the controller's metrics to `page`. This name server counts as the leader only while it
    /// holds the leader's lease.
    pub(super) fn add_metrics(&self, page: &mut MetricsPage) {
        let state = self.state.lock();
        let now = self.now();
        let leader = state.leader_with_lease(now);

        page.flag(
            "rocketmq_controller_is_leader",
            "1 on the name server that leads the controller",
            leader.is_some(),
        );
        page.flag(
            "rocketmq_controller_has_leader",
            "1 if this name server leads the controller or follows its leader",
            leader.is_some() || state.followed_leader_id.is_some(),
        );
        page.gauge(
            "rocketmq_controller_term",
            "Raft term of the controller",
            state.term,
        );

        // Only the leader knows the status of the broker groups.
        let groups = leader.map_or_else(Vec::new, |leader| {
            leader.master_elector.status(&leader.committed_table, now)
        });

        // Skip the groups without a running member. Such a group may have been removed on purpose,
        // so its lack of a master should not raise an alert.
        let has_running_member =
            |group: &&BrokerGroupFailoverStatus| group.members.values().any(|m| m.is_alive);
        let to_series = |group: &BrokerGroupFailoverStatus| {
            let labels = vec![("broker_name", label_value(&group.broker_name))];
            let has_no_master = group.problem.is_some();
            (labels, i64::from(has_no_master))
        };
        page.gauges(
            "rocketmq_controller_group_without_master",
            "1 if the broker group has no master; reported by the leader, for groups with a running member",
            groups.iter().filter(has_running_member).map(to_series).collect(),
        );

        let elections = state.master_elections_by_reason.iter();
        page.counters(
            "rocketmq_controller_elections",
            "master elections that this name server committed while it led the controller, by reason",
            elections
                .map(|(reason, count)| (vec![("reason", reason.clone())], *count))
                .collect(),
        );
    }
}
