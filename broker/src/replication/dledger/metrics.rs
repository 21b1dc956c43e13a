//! The rows that describe the dledger group in `/metrics` and in the broker's runtime information.

use protocol::body::{DLedgerMember, DLedgerState};
use remoting::metrics::MetricsPage;

use super::service::DLedgerHandle;

impl DLedgerHandle {
    /// Appends the Raft metrics of this dledger member to `page`.
    pub(crate) fn write_metrics(&self, page: &mut MetricsPage) {
        let report = self.report();

        // The state gauge has one row for each state: 1 for the current state, and 0 for the
        // others.
        let states = [
            DLedgerState::Follower,
            DLedgerState::Candidate,
            DLedgerState::Leader,
            DLedgerState::Learner,
            DLedgerState::Removed,
        ];
        let state_rows = states.map(|state| {
            let name = state.to_string().to_lowercase();
            (vec![("state", name)], i64::from(state == report.state))
        });
        page.gauges(
            "rocketmq_dledger_state",
            "1 for the current role of this member",
            state_rows.into(),
        );

        for (name, help, value) in [
            (
                "term",
                "the latest term that this member knows",
                report.term,
            ),
            (
                "last_index",
                "last entry of this member's log",
                report.last_index,
            ),
            (
                "commit_index",
                "last entry that is known to be committed",
                report.commit_index,
            ),
            (
                "applied_index",
                "last entry that is applied",
                report.applied_index,
            ),
        ] {
            page.gauge(&format!("rocketmq_dledger_{name}"), help, value);
        }
        page.flag(
            "rocketmq_dledger_has_leader",
            "1 while this member knows the leader",
            !report.leader_id.is_empty(),
        );

        // Only the leader knows the progress of the other members. On any other member, the
        // per-member gauges have no rows.
        let members = match report.state {
            DLedgerState::Leader => report.members,
            _ => Vec::new(),
        };
        write_member_metrics(page, &members);
    }

    /// Rows of the runtime information that only members of a dledger group have.
    pub(crate) fn runtime_rows(&self) -> [(&'static str, String); 5] {
        let report = self.report();
        [
            ("dLegerSelfId", report.self_id),
            ("dLegerState", report.state.to_string()),
            ("dLegerLeaderId", report.leader_id),
            ("dLegerTerm", report.term.to_string()),
            ("dLegerCommitIndex", report.commit_index.to_string()),
        ]
    }
}

/// Appends the gauges that have one row for each member of the group.
fn write_member_metrics(page: &mut MetricsPage, members: &[DLedgerMember]) {
    type ValueOf = fn(&DLedgerMember) -> i64;
    let gauges: [(&str, &str, ValueOf); 5] = [
        (
            "member_lag_bytes",
            "bytes of the leader's log that a member does not have yet",
            |member| member.lag_bytes,
        ),
        (
            "member_active",
            "1 when the leader got a message of the member within an election time-out",
            |member| i64::from(member.recently_active),
        ),
        ("member_voter", "1 for voters, 0 for learners", |member| {
            i64::from(member.voter)
        }),
        (
            "member_recovered",
            "1 when the member may vote and acknowledge",
            // `sure` is false while the member might lack entries that it has acknowledged.
            |member| i64::from(member.sure),
        ),
        (
            "member_may_lead",
            "1 when the leadership may be transferred to the member",
            |member| i64::from(member.may_lead),
        ),
    ];

    for (name, help, value_of) in gauges {
        let rows = members
            .iter()
            .map(|member| (vec![("member", member.id.clone())], value_of(member)));
        page.gauges(&format!("rocketmq_dledger_{name}"), help, rows.collect());
    }
}
