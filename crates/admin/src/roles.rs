//! The current roles of brokers, and how far each broker lags behind its master. Whether a broker
//! is master or slave is read from the name servers. In a dledger group, each member itself reports
//! whether it is leader or follower.

use std::collections::BTreeMap;

use protocol::body::{ClusterInfo, DLedgerState, DLedgerStatus};
use protocol::constants::MASTER_ID;
use serde::Serialize;

/// The current role of a broker in its group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaRoleInfo {
    /// The name of the role: `master` or `slave`. In a dledger group it is the member's state
    /// instead, such as `leader` or `follower`.
    pub role: &'static str,
    /// The broker id in the name servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_id: Option<i64>,
    /// The current election term, in a dledger group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub term: Option<i64>,
    /// How many bytes of the master's log this broker does not have yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,
}

/// Updates the role, the term and the lag of each dledger member in `roles`. The role and the term
/// come from the member's own status. The lag comes from the status of its group's leader. Both
/// maps are keyed by broker address.
pub fn apply_dledger_status(
    roles: &mut BTreeMap<String, ReplicaRoleInfo>,
    statuses: &BTreeMap<String, DLedgerStatus>,
) {
    for (address, status) in statuses {
        // A deposed leader may still report itself as the leader, so use the leader with the
        // highest term.
        let group_statuses = statuses
            .values()
            .filter(|other| other.group == status.group);
        let leader = group_statuses
            .filter(|other| other.state == DLedgerState::Leader)
            .max_by_key(|other| other.term);
        let member_as_seen_by_leader =
            leader.and_then(|l| l.members.iter().find(|m| m.id == status.self_id));

        let info = roles.entry(address.clone()).or_default();
        info.role = match status.state {
            DLedgerState::Leader => "leader",
            DLedgerState::Candidate => "candidate",
            DLedgerState::Learner => "learner",
            DLedgerState::Removed => "removed",
            DLedgerState::Follower => "follower",
            DLedgerState::Unknown => "unknown",
        };
        info.term = Some(status.term);
        info.lag_bytes = if status.state == DLedgerState::Leader {
            None
        } else {
            member_as_seen_by_leader.map(|member| u64::try_from(member.lag_bytes).unwrap_or(0))
        };
    }
}

/// Returns the role and the lag of each broker, by broker address. The roles come from the name
/// servers' `cluster_info`. The lag comes from `log_ends`, which holds the end offset of each
/// broker's log, by broker address.
pub fn master_slave_roles(
    cluster_info: &ClusterInfo,
    log_ends: &BTreeMap<String, u64>,
) -> BTreeMap<String, ReplicaRoleInfo> {
    let mut roles = BTreeMap::new();
    for broker_group in cluster_info.broker_addr_table.values() {
        let master_end = broker_group
            .broker_addrs
            .get(&MASTER_ID)
            .and_then(|address| log_ends.get(address));
        for (id, address) in &broker_group.broker_addrs {
            let is_slave = *id != MASTER_ID;
            let lag_bytes = match (master_end, log_ends.get(address)) {
                // The brokers are queried one after the other, so a slave may seem to be ahead.
                (Some(master_end), Some(end)) if is_slave => Some(master_end.saturating_sub(*end)),
                _ => None,
            };
            roles.insert(
                address.clone(),
                ReplicaRoleInfo {
                    role: if is_slave { "slave" } else { "master" },
                    broker_id: Some(*id),
                    term: None,
                    lag_bytes,
                },
            );
        }
    }
    roles
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_slave_is_the_difference_of_the_log_ends() {
        let table: ClusterInfo = serde_json::from_str(
            r#"{"brokerAddrTable": {"b": {"brokerName": "b", "cluster": "c", "brokerAddrs": {"0": "m:1", "1": "s:1", "2": "t:1"}}}, "clusterAddrTable": {"c": ["b"]}}"#,
        )
        .unwrap();
        let end = |address: &str, end: u64| (address.to_owned(), end);
        let ends = BTreeMap::from([end("m:1", 1_000), end("s:1", 400)]);
        let found = master_slave_roles(&table, &ends);
        let of = |address: &str| (found[address].role, found[address].lag_bytes);
        assert_eq!(of("m:1"), ("master", None));
        assert_eq!(of("s:1"), ("slave", Some(600)));
        assert_eq!(of("t:1"), ("slave", None), "it did not answer");
        let ahead = BTreeMap::from([end("m:1", 1_000), end("s:1", 1_001)]);
        assert_eq!(master_slave_roles(&table, &ahead)["s:1"].lag_bytes, Some(0));
    }

    #[test]
    fn dledger_members_report_their_roles_and_the_leader_their_lag() {
        use protocol::body::DLedgerMember;

        let says = |id: &str, state: DLedgerState, term: i64, lags: &[(&str, i64)]| {
            let status = DLedgerStatus {
                group: "b".to_owned(),
                self_id: id.to_owned(),
                state,
                term,
                members: lags
                    .iter()
                    .map(|(id, lag)| DLedgerMember {
                        id: (*id).to_owned(),
                        lag_bytes: *lag,
                        ..DLedgerMember::default()
                    })
                    .collect(),
                ..DLedgerStatus::default()
            };
            (format!("{id}:1"), status)
        };
        // n0 was leader and has not noticed yet that it was replaced.
        let statuses = BTreeMap::from([
            says("n0", DLedgerState::Leader, 3, &[("n2", 9)]),
            says("n1", DLedgerState::Leader, 4, &[("n0", 5), ("n2", 7)]),
            says("n2", DLedgerState::Follower, 4, &[]),
        ]);
        let mut found = BTreeMap::from([(
            "n1:1".to_owned(),
            ReplicaRoleInfo {
                role: "master",
                broker_id: Some(0),
                ..ReplicaRoleInfo::default()
            },
        )]);
        apply_dledger_status(&mut found, &statuses);
        let of = |address: &str| {
            let standing = &found[address];
            (
                standing.role,
                standing.broker_id,
                standing.term,
                standing.lag_bytes,
            )
        };
        assert_eq!(of("n1:1"), ("leader", Some(0), Some(4), None));
        assert_eq!(of("n2:1"), ("follower", None, Some(4), Some(7)));
        assert_eq!(of("n0:1"), ("leader", None, Some(3), None));
    }
}
