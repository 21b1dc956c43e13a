//! Brokers: their roles, load, disks and replication.

use std::collections::BTreeMap;

use admin::{ReplicaRoleInfo, apply_dledger_status, master_slave_roles};
use protocol::body::{BrokerData, ClusterInfo};
use protocol::controller::{ElectionReason, ReplicaFailoverStatus};
use protocol::health::{BrokerHealthReport, ReplicaCounts};
use serde::Serialize;

use super::servers::NameServerRow;
use crate::cache::{BrokerStatusReport, CachedAdminResponse};
use crate::consumers::ConsumerOverview;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterPage {
    pub(crate) groups: Vec<BrokerGroupRow>,
    /// The number of registered brokers.
    pub(crate) brokers: usize,
    /// The number of registered brokers that respond.
    pub(crate) answering: usize,
    /// Incoming messages per second on all masters. `None` if a master has not responded.
    pub(crate) in_per_second: Option<f64>,
    /// Outgoing messages per second on all masters. `None` if a master has not responded.
    pub(crate) out_per_second: Option<f64>,
    pub(crate) name_servers: Vec<NameServerRow>,
    pub(crate) health: health::ClusterHealth,
    /// The consumer overview, limited to the most urgent groups.
    pub(crate) consumers: ConsumerOverview,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerDetailPage {
    pub(crate) cluster: String,
    /// The name of the broker's group.
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) broker: ClusterPageBrokerRow,
    /// The other members of the broker's group.
    pub(crate) peers: Vec<ClusterPageBrokerRow>,
    pub(crate) not_ready_reason: Option<String>,
    pub(crate) health: Option<BrokerHealthReport>,
    /// The broker's configuration without secrets, or `None` if the broker has not provided it.
    pub(crate) config: Option<BTreeMap<String, String>>,
    pub(crate) statistics: Option<BTreeMap<String, String>>,
}

/// The table row for one broker group, which consists of the brokers with the same `brokerName`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerGroupRow {
    pub(crate) cluster: String,
    pub(crate) name: String,
    pub(crate) has_master: bool,
    /// The group's replica counts. They include the master, as the counts in the health findings
    /// do. `None` if the group has a single broker, or if the counts are unknown.
    pub(crate) replicas: Option<ReplicaCounts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failover: Option<BrokerGroupFailoverRow>,
    pub(crate) brokers: Vec<ClusterPageBrokerRow>,
}

/// The failover state of a group in controller mode. It is taken from the member that reports the
/// newest state.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BrokerGroupFailoverRow {
    epoch: u64,
    /// The addresses of the in-sync set, including the master.
    in_sync_set: Vec<String>,
    members: usize,
    last_election_ms: i64,
    last_election_reason: &'static str,
    /// Whether any member reaches the controller.
    has_controller: bool,
    refuses_sends: bool,
    /// Why the group has no master, and the remedy.
    problem: Option<String>,
}

impl BrokerGroupFailoverRow {
    /// Builds the row from the statuses of a group's members. Returns `None` if no member has a
    /// failover state.
    fn of(members: &[&ReplicaFailoverStatus]) -> Option<Self> {
        let states = members.iter().filter_map(|member| member.state.as_ref());
        let state = states.max_by_key(|state| state.version)?;
        let in_sync = state.in_sync.iter().filter_map(|id| state.members.get(id));
        let master = members
            .iter()
            .find(|member| member.is_master && member.report.id == state.master);
        let problem = if master.is_none() {
            members.iter().find_map(|member| member.problem.clone())
        } else {
            None
        };

        Some(Self {
            epoch: state.epoch,
            in_sync_set: in_sync
                .map(|addresses| addresses.for_clients.clone())
                .collect(),
            members: state.members.len(),
            last_election_ms: state.election.time_ms,
            last_election_reason: reason_text(state.election.reason),
            has_controller: members.iter().any(|member| member.has_controller),
            refuses_sends: master.is_some_and(|master| master.refuses_sends),
            problem,
        })
    }
}

fn reason_text(reason: ElectionReason) -> &'static str {
    match reason {
        ElectionReason::Created => "first election",
        ElectionReason::MasterLost => "the master was lost",
        ElectionReason::MasterRestarted => "the master was restarted",
        ElectionReason::Requested => "switchover on request",
        ElectionReason::MasterResigned => "the master handed over",
        ElectionReason::LongestLog => "longest log after a possible loss",
        ElectionReason::Forced => "forced, with a possible loss",
    }
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterPageBrokerRow {
    pub(crate) id: i64,
    pub(crate) address: String,
    #[serde(flatten)]
    pub(crate) standing: ReplicaRoleInfo,
    pub(crate) version: Option<String>,
    pub(crate) in_per_second: Option<f64>,
    pub(crate) out_per_second: Option<f64>,
    /// Incoming messages since midnight, or since the broker's start if that was later.
    pub(crate) in_today: Option<i64>,
    pub(crate) out_today: Option<i64>,
    /// The used fraction of the CommitLog's disk, from 0 to 1.
    pub(crate) disk_ratio: Option<f64>,
    pub(crate) log_bytes: Option<i64>,
    pub(crate) oldest_message_ms: Option<i64>,
    pub(crate) started_ms: Option<i64>,
    pub(crate) failure: Option<String>,
    /// Whether the broker has answered.
    pub(crate) answers: bool,
}

/// Builds the row of one broker. If the broker has not answered the status request, the row shows
/// only the broker's id, address and role, and why the request failed.
fn broker_row(
    id: i64,
    address: &str,
    standing: ReplicaRoleInfo,
    response: &CachedAdminResponse<BrokerStatusReport>,
) -> ClusterPageBrokerRow {
    let Some(report) = &response.value else {
        return ClusterPageBrokerRow {
            id,
            address: address.to_owned(),
            standing,
            failure: response.failure.as_ref().map(ToString::to_string),
            ..ClusterPageBrokerRow::default()
        };
    };

    let runtime = &report.runtime;
    ClusterPageBrokerRow {
        id,
        address: address.to_owned(),
        standing,
        version: runtime.product_version(),
        in_per_second: runtime.put_tps,
        out_per_second: runtime.get_tps,
        in_today: runtime.put_counts.today,
        out_today: runtime.get_counts.today,
        disk_ratio: runtime.commit_log_disk_ratio,
        log_bytes: runtime
            .commit_log_max_offset
            .zip(runtime.commit_log_min_offset)
            .map(|(max, min)| max - min.max(0)),
        oldest_message_ms: runtime
            .earliest_message_timestamp
            .filter(|time_ms| *time_ms > 0),
        started_ms: runtime.boot_timestamp,
        failure: None,
        answers: true,
    }
}

/// Builds the cluster page. `reports` has the status of each broker, by address.
pub(crate) fn page(
    table: &ClusterInfo,
    reports: &BTreeMap<String, CachedAdminResponse<BrokerStatusReport>>,
) -> ClusterPage {
    let roles = replica_roles(table, reports);

    let mut page = ClusterPage::default();
    for (name, group) in &table.broker_addr_table {
        let row = group_row(name, group, &roles, reports);
        page.brokers += row.brokers.len();
        page.answering += row.brokers.iter().filter(|broker| broker.answers).count();
        page.groups.push(row);
    }
    page.groups
        .sort_by(|a, b| (&a.cluster, &a.name).cmp(&(&b.cluster, &b.name)));

    // Sums a rate over the masters. The sum is `None` if the rate of any master is unknown.
    let sum_over_masters = |rate_of: fn(&ClusterPageBrokerRow) -> Option<f64>| {
        page.groups
            .iter()
            .map(|group| &group.brokers)
            .filter_map(|brokers| {
                brokers
                    .iter()
                    .find(|broker| broker.id == protocol::constants::MASTER_ID)
            })
            .map(rate_of)
            .sum()
    };
    // If no broker is registered, leave the rates unknown instead of showing zero. Unregistered
    // brokers may still be serving clients that know their addresses.
    if !page.groups.is_empty() {
        page.in_per_second = sum_over_masters(|broker| broker.in_per_second);
        page.out_per_second = sum_over_masters(|broker| broker.out_per_second);
    }
    page
}

/// The role and the replication lag of each broker, by address.
fn replica_roles(
    table: &ClusterInfo,
    reports: &BTreeMap<String, CachedAdminResponse<BrokerStatusReport>>,
) -> BTreeMap<String, ReplicaRoleInfo> {
    let report_of = |address: &String| reports.get(address)?.value.as_ref();
    let addresses = || {
        table
            .broker_addr_table
            .values()
            .flat_map(|group| group.broker_addrs.values())
    };

    let log_ends = addresses().filter_map(|address| {
        let end = u64::try_from(report_of(address)?.runtime.commit_log_max_offset?).ok()?;
        Some((address.clone(), end))
    });
    let dledger_statuses = addresses()
        .filter_map(|address| Some((address.clone(), report_of(address)?.dledger.clone()?)))
        .collect();

    let mut roles = master_slave_roles(table, &log_ends.collect());
    apply_dledger_status(&mut roles, &dledger_statuses);
    roles
}

/// Builds the row of one broker group. `roles` and `reports` are keyed by address.
fn group_row(
    name: &str,
    group: &BrokerData,
    roles: &BTreeMap<String, ReplicaRoleInfo>,
    reports: &BTreeMap<String, CachedAdminResponse<BrokerStatusReport>>,
) -> BrokerGroupRow {
    let report_of = |address: &String| reports.get(address)?.value.as_ref();
    let master_address = group.broker_addrs.get(&protocol::constants::MASTER_ID);
    let master_report = master_address.and_then(report_of);

    let missing_response = CachedAdminResponse::default();
    let mut brokers: Vec<ClusterPageBrokerRow> = group
        .broker_addrs
        .iter()
        .map(|(id, address)| {
            let role_info = roles.get(address).cloned().unwrap_or_default();
            broker_row(
                *id,
                address,
                role_info,
                reports.get(address).unwrap_or(&missing_response),
            )
        })
        .collect();

    // Adjust the roles and lags for display. Only dledger members have a term, so the group uses
    // dledger if any of its brokers has a term.
    let is_dledger = brokers.iter().any(|broker| broker.standing.term.is_some());
    let max_lag = master_report.and_then(|report| max_slave_lag(report, brokers.len()));
    for broker in &mut brokers {
        let role_info = &mut broker.standing;
        if is_dledger {
            role_info.role = dledger_role(role_info);
        } else if let Some(max_lag) = max_lag {
            // A slave's lag is the difference between the log ends that the master and the slave
            // have reported. The two reports were made at different times, so under load the
            // computed lag can be too high. Cap it at the largest lag that the master itself has
            // measured.
            role_info.lag_bytes = role_info.lag_bytes.map(|lag| lag.min(max_lag));
        }
    }

    let failover_statuses: Vec<_> = group
        .broker_addrs
        .values()
        .filter_map(report_of)
        .filter_map(|report| report.failover.as_ref())
        .collect();
    let replicas = master_report.and_then(|report| replica_counts(report, brokers.len()));
    BrokerGroupRow {
        cluster: group.cluster.clone(),
        name: name.to_owned(),
        has_master: master_address.is_some(),
        replicas: replicas.filter(|counts| counts.expected > 1),
        failover: BrokerGroupFailoverRow::of(&failover_statuses),
        brokers,
    }
}

/// Returns the role to show for a member of a dledger group. For a member that has not reported its
/// dledger status, `standing.role` is "master" or "slave". This function translates those roles to
/// "leader" and "follower", the terms that the other members report.
fn dledger_role(standing: &ReplicaRoleInfo) -> &'static str {
    let has_reported_status = standing.term.is_some();
    if has_reported_status {
        standing.role
    } else if standing.role == "master" {
        "leader"
    } else {
        "follower"
    }
}

/// Returns the replica counts of a group, as its master reports them. `registered` is the number of
/// the group's brokers in the route. Returns `None` if the broker that sent the report `master` is
/// no longer the master, or has not reported its replication status.
fn replica_counts(master: &BrokerStatusReport, registered: usize) -> Option<ReplicaCounts> {
    if let Some(health) = &master.runtime.health {
        return health
            .is_master
            .then(|| health.replicas.with_registered(registered));
    }
    // Apache's brokers send no health report, so derive the counts from the master's replication
    // connections.
    let slaves = &master.replication.as_ref()?.ha_connection_info;
    Some(ReplicaCounts {
        expected: registered,
        required: 1,
        in_sync: 1 + slaves.iter().filter(|slave| slave.in_sync).count(),
    })
}

/// The lag of a master's slowest slave; `None` unless all registered slaves are connected.
fn max_slave_lag(master: &BrokerStatusReport, registered: usize) -> Option<u64> {
    let slaves = &master.replication.as_ref()?.ha_connection_info;
    let lag = slaves.iter().map(|slave| slave.diff).max()?;
    (slaves.len() + 1 >= registered).then(|| u64::try_from(lag).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use protocol::body::{HAConnectionRuntimeInfo, HARuntimeInfo};

    use super::*;

    #[test]
    fn every_reason_of_an_election_has_a_translation() {
        use ElectionReason::*;
        let chinese = include_str!("../../assets/chinese.txt");
        for reason in [
            Created,
            MasterLost,
            MasterRestarted,
            Requested,
            MasterResigned,
            LongestLog,
            Forced,
        ] {
            assert!(
                chinese.lines().any(|line| line == reason_text(reason)),
                "{reason}"
            );
        }
    }

    /// Builds the row of a broker group from `master`, the status report of its master. The group
    /// gets as many slaves as `slaves` says, each with an empty log.
    fn group_of(mut master: BrokerStatusReport, slaves: i64) -> BrokerGroupRow {
        let addresses: BTreeMap<_, _> = (0..=slaves).map(|id| (id, format!("b:{id}"))).collect();
        let table = serde_json::json!({"brokerAddrTable": {"a": {"brokerAddrs": addresses}}});
        master.runtime.commit_log_max_offset = Some(9_000);
        let slave = || {
            let mut report = BrokerStatusReport::default();
            report.runtime.commit_log_max_offset = Some(0);
            report
        };
        let reports = std::iter::once(master).chain(std::iter::repeat_with(slave));
        let responses = reports.map(|report| CachedAdminResponse {
            value: Some(Arc::new(report)),
            ..CachedAdminResponse::default()
        });
        let table = serde_json::from_str(&table.to_string()).unwrap();
        let reports = addresses.into_values().zip(responses).collect();
        page(&table, &reports).groups.remove(0)
    }

    fn master_with_one_connection(lag: i64) -> BrokerStatusReport {
        let connection = HAConnectionRuntimeInfo {
            diff: lag,
            in_sync: true,
            ..HAConnectionRuntimeInfo::default()
        };
        BrokerStatusReport {
            replication: Some(HARuntimeInfo {
                ha_connection_info: vec![connection],
                ..HARuntimeInfo::default()
            }),
            ..BrokerStatusReport::default()
        }
    }

    #[test]
    fn a_frozen_or_stopped_slave_is_counted_as_in_the_health_report() {
        let replicas = ReplicaCounts {
            expected: 2,
            required: 2,
            in_sync: 1,
        };
        for registered_slaves in [1, 0] {
            let mut master = master_with_one_connection(0);
            master.runtime.health = Some(BrokerHealthReport {
                is_master: true,
                replicas,
                ..BrokerHealthReport::default()
            });
            assert_eq!(group_of(master, registered_slaves).replicas, Some(replicas));
        }
        let apache = group_of(master_with_one_connection(0), 2).replicas.unwrap();
        assert_eq!((apache.in_sync, apache.expected), (2, 3));
    }

    #[test]
    fn rates_are_unknown_without_routes() {
        let page = page(&ClusterInfo::default(), &BTreeMap::new());
        assert_eq!((page.in_per_second, page.out_per_second), (None, None));
    }

    #[test]
    fn an_older_response_of_a_slave_is_not_lag() {
        let lag = |slaves| {
            let group = group_of(master_with_one_connection(100), slaves);
            group.brokers[1].standing.lag_bytes
        };
        assert_eq!(lag(1), Some(100));
        assert_eq!(lag(2), Some(9_000), "one slave is not connected");
    }

    #[test]
    fn a_broker_that_does_not_answer_is_unknown_and_not_zero() {
        let table: ClusterInfo = serde_json::from_str(
            r#"{"brokerAddrTable": {"a": {"brokerName": "a", "cluster": "c", "brokerAddrs": {"0": "m:1", "1": "s:1"}},
                "b": {"brokerName": "b", "cluster": "c", "brokerAddrs": {"0": "n:1"}}}}"#,
        )
        .unwrap();
        let values = [
            ("putTps", "12.5 3 1"),
            ("commitLogMaxOffset", "9007199254740993"),
            ("commitLogMinOffset", "0"),
        ];
        let report = BrokerStatusReport {
            runtime: BTreeMap::from(values.map(|(key, value)| (key.to_owned(), value.to_owned())))
                .into(),
            ..BrokerStatusReport::default()
        };
        let known = CachedAdminResponse {
            value: Some(Arc::new(report)),
            ..CachedAdminResponse::default()
        };
        let dead = CachedAdminResponse {
            failure: Some(Arc::new(admin::AdminError::NoNameServer)),
            ..CachedAdminResponse::default()
        };
        let reports = BTreeMap::from([("m:1".to_owned(), known), ("n:1".to_owned(), dead)]);
        let page = page(&table, &reports);
        assert_eq!((page.brokers, page.answering), (3, 1));
        assert_eq!(page.in_per_second, None, "the other master is unknown");

        let master = &page.groups[0].brokers[0];
        assert_eq!(master.in_per_second, Some(12.5));
        assert_eq!(master.log_bytes, Some(9_007_199_254_740_993));
        let silent = &page.groups[1].brokers[0];
        assert_eq!((silent.in_per_second, silent.answers), (None, false));
        assert_eq!(silent.standing.role, "master");
    }
}
