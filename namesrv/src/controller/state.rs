//! What the Raft thread and the tasks of requests share.

use std::collections::BTreeMap;
use std::time::Duration;

use protocol::controller::{BrokerGroupFailoverStatus, ElectionReason};
use remoting::metrics::MetricsPage;
use runtime::sync::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::leadership::ControllerLeaderState;

/// Each has a series from the start, so that its first election is an increase.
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
pub(super) struct ControllerLeadershipState {
    pub(super) term: u64,
    /// The Raft id of the leader that this name server follows.
    pub(super) followed_leader_id: Option<u64>,
    /// Set while this name server leads and has applied all earlier terms.
    pub(super) leadership: Option<ControllerLeaderState>,
    /// The elections of masters that this process has committed, by reason.
    pub(super) master_elections_by_reason: BTreeMap<String, u64>,
}

impl ControllerLeadershipState {
    /// The leadership, while a majority confirms it.
    pub(super) fn confirmed(&self, now: Duration) -> Option<&ControllerLeaderState> {
        self.leadership.as_ref().filter(|own| own.has_lease(now))
    }
}

pub(super) struct SharedControllerLeadershipState {
    /// Never held during I/O, so a slow disk delays only the groups that are changing.
    pub(super) state: Mutex<ControllerLeadershipState>,
    /// Notified after each round of the Raft thread, so at least once in a tick.
    pub(super) raft_loop_iteration_ended: Notify,
    started: Instant,
}

impl SharedControllerLeadershipState {
    pub(super) fn new() -> Self {
        let state = ControllerLeadershipState {
            master_elections_by_reason: ELECTION_REASONS.map(|r| (r.to_string(), 0)).into(),
            ..ControllerLeadershipState::default()
        };
        Self {
            state: Mutex::new(state),
            raft_loop_iteration_ended: Notify::new(),
            started: Instant::now(),
        }
    }

    /// The monotonic clock of all decisions.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn add_metrics(&self, page: &mut MetricsPage) {
        let state = self.state.lock();
        let now = self.now();
        let own = state.confirmed(now);
        page.flag(
            "rocketmq_controller_is_leader",
            "1 on the name server that leads the controller",
            own.is_some(),
        );
        page.flag(
            "rocketmq_controller_has_leader",
            "1 if this name server leads the controller or follows its leader",
            own.is_some() || state.followed_leader_id.is_some(),
        );
        page.gauge(
            "rocketmq_controller_term",
            "Raft term of the controller",
            state.term,
        );
        let groups = own.map_or_else(Vec::new, |own| {
            own.master_elector.status(&own.committed_table, now)
        });
        // A group of which nothing runs may have been removed on purpose.
        let is_running =
            |group: &&BrokerGroupFailoverStatus| group.members.values().any(|m| m.is_alive);
        let row = |group: &BrokerGroupFailoverStatus| {
            let labels = vec![("broker_name", label(&group.broker_name))];
            (labels, i64::from(group.problem.is_some()))
        };
        page.gauges(
            "rocketmq_controller_group_without_master",
            "on the leader, for each group with a running member: 1 if it has no master",
            groups.iter().filter(is_running).map(row).collect(),
        );
        let elections = state.master_elections_by_reason.iter();
        page.counters(
            "rocketmq_controller_elections",
            "masters that this name server has elected as leader, by reason",
            elections
                .map(|(reason, count)| (vec![("reason", reason.clone())], *count))
                .collect(),
        );
    }
}

/// A name from the network as the value of a label, which the encoder does not escape.
fn label(name: &str) -> String {
    name.replace(|c: char| c == '"' || c == '\\' || c.is_control(), "_")
}
