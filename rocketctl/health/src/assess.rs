//! Derives findings from the observation of a cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use protocol::health::{BrokerHealthReport, ReplicaCounts};
use serde::Serialize;

use crate::finding::{Finding, Reason, Severity};
use crate::observation::{
    BrokerGroupObservation, BrokerObservation, ClusterObservation, ConsumerGroupObservation,
    ProbeResult,
};

/// The disk usage ratio at which a disk counts as nearly full. The alert `RocketMQDiskNearlyFull`
/// has the same threshold.
const NEARLY_FULL_DISK_RATIO: f64 = 0.8;

/// The result of [`assess`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterHealth {
    /// The severity of the worst finding; `None` if there are no findings.
    pub severity: Option<Severity>,
    /// Whether every request to a server has finished. If not, findings may be missing.
    pub is_complete: bool,
    /// How many of the name servers in the client's address list respond.
    pub name_servers: ServerCounts,
    /// How many of the expected brokers respond. A missing broker group counts as one expected
    /// broker.
    pub brokers: ServerCounts,
    /// The findings, with the most severe first.
    pub findings: Vec<Finding>,
}

/// How many servers there should be, and how many of them respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerCounts {
    /// The number of servers that should exist, including those that are no longer registered.
    pub expected: usize,
    /// The number of servers that respond.
    pub online: usize,
}

/// Assesses the health of a cluster. A server whose response is still pending causes no finding.
pub fn assess(cluster: &ClusterObservation) -> ClusterHealth {
    // The probe of a name server asks which broker groups are no longer registered. Its result also
    // shows whether the name server is up.
    let name_server_probes = || {
        cluster
            .name_servers
            .iter()
            .map(|server| &server.missing_broker_groups)
    };
    let brokers = || cluster.broker_groups.iter().flat_map(|g| &g.brokers);

    let missing_groups = missing_broker_groups(cluster);
    let is_complete = name_server_probes().all(|probe| *probe != ProbeResult::Pending)
        && brokers().all(|broker| broker.state != ProbeResult::Pending);

    // Report the name servers first. If no name server is known, or all of them are down, report a
    // single finding instead of one for each server.
    let down_name_servers = Vec::from_iter(
        cluster
            .name_servers
            .iter()
            .filter(|server| server.missing_broker_groups == ProbeResult::Unresponsive),
    );
    let mut findings = Vec::new();
    if down_name_servers.len() == cluster.name_servers.len() {
        findings.push(Finding::new(Reason::NoNameServer, &[]));
    } else {
        for server in &down_name_servers {
            findings.push(Finding::new(Reason::NameServerDown, &[&server.name]));
        }

        // Report a cluster without brokers only when no response is pending any more.
        let has_no_brokers = cluster.broker_groups.is_empty() && missing_groups.is_empty();
        if is_complete && has_no_brokers {
            findings.push(Finding::new(Reason::NoBroker, &[]));
        }
    }

    for server in &cluster.name_servers {
        if let Some(file) = &server.repaired_file {
            let reason = Reason::ControllerFileRepaired;
            findings.push(Finding::new(reason, &[&server.name, file]));
        }
    }

    // Then report the broker groups and the consumer groups.
    for name in &missing_groups {
        findings.push(Finding::new(Reason::BrokerGroupMissing, &[name]));
    }
    let all_name_servers_respond = down_name_servers.is_empty();
    for group in &cluster.broker_groups {
        findings.extend(assess_group(group, all_name_servers_respond));
    }
    findings.extend(
        cluster
            .consumer_groups
            .iter()
            .flat_map(assess_consumer_group),
    );

    // Put the most severe finding first.
    findings.sort_by_key(|finding| Reverse(finding.description.severity));

    // The size of a missing group is unknown, so that group counts as one expected broker.
    let expected_brokers: usize = cluster.broker_groups.iter().map(expected_size).sum();
    ClusterHealth {
        severity: findings.first().map(|worst| worst.description.severity),
        is_complete,
        name_servers: ServerCounts {
            expected: cluster.name_servers.len(),
            online: name_server_probes()
                .filter(|probe| probe.has_responded())
                .count(),
        },
        brokers: ServerCounts {
            expected: expected_brokers + missing_groups.len(),
            online: brokers().filter(|b| b.state.has_responded()).count(),
        },
        findings,
    }
}

/// Returns the broker groups that a name server reports as missing, and of which no broker is
/// registered. `cluster.broker_groups` lists the groups that have a registered broker.
fn missing_broker_groups(cluster: &ClusterObservation) -> BTreeSet<&String> {
    let is_registered = |name: &String| cluster.broker_groups.iter().any(|g| g.name == *name);
    cluster
        .name_servers
        .iter()
        .filter_map(|server| server.missing_broker_groups.ok())
        .flatten()
        .filter(|name| !is_registered(name))
        .collect()
}

fn assess_consumer_group(group: &ConsumerGroupObservation) -> Vec<Finding> {
    let mut findings = Vec::new();
    if group.is_falling_behind {
        let reason = Reason::ConsumerFallingBehind;
        findings.push(Finding::new(reason, &[&group.name, &group.lag]));
    }
    if group.is_failing {
        findings.push(Finding::new(Reason::ConsumerFailing, &[&group.name]));
    }
    findings
}

/// Returns the broker's health report, if it has responded with one.
fn health_report_of(broker: &BrokerObservation) -> Option<&BrokerHealthReport> {
    broker.state.ok()?.report.as_ref()
}

/// Returns the group's registered master, unless it is unresponsive or reports that it is not the
/// master.
fn working_master(group: &BrokerGroupObservation) -> Option<&BrokerObservation> {
    group.brokers.iter().find(|broker| {
        broker.is_registered_as_master
            && broker.state != ProbeResult::Unresponsive
            && health_report_of(broker).is_none_or(|report| report.is_master)
    })
}

/// Returns the number of brokers that the group should have.
fn expected_size(group: &BrokerGroupObservation) -> usize {
    let reports = || group.brokers.iter().filter_map(health_report_of);
    let reported_size = match working_master(group) {
        Some(master) => health_report_of(master).map(|report| report.replicas.expected),
        None => reports().map(|report| report.replicas.expected).max(),
    };

    // With fixed roles, only one particular broker can be the master. If no master is registered,
    // that broker is missing, so expect one more broker than are registered. With elections, the
    // lack of a master implies no missing broker, because any member may become the master.
    let has_registered_master = group.brokers.iter().any(|b| b.is_registered_as_master);
    let elects_master = reports().any(|report| report.elects_master);
    let lacks_fixed_master = !has_registered_master && !elects_master;
    let min_size = group.brokers.len() + usize::from(lacks_fixed_master);

    min_size.max(reported_size.unwrap_or(0))
}

/// Returns the findings about a broker group: its replication, its controller, each of its brokers,
/// its quotas, and failed sends.
fn assess_group(group: &BrokerGroupObservation, all_name_servers_respond: bool) -> Vec<Finding> {
    let group_name = &group.name;
    let reports = || group.brokers.iter().filter_map(health_report_of);

    // Only the master knows which replicas are in sync. If the master has sent no health report,
    // replication is not assessed.
    let replication_finding = match working_master(group) {
        Some(master) => health_report_of(master).and_then(|report| {
            assess_replicas(
                group_name,
                report.replicas.with_registered(group.brokers.len()),
            )
        }),
        None => Some(explain_no_master(group)),
    };
    let mut findings = Vec::from_iter(replication_finding);

    let has_reports = reports().next().is_some();
    if has_reports && reports().all(|report| report.lacks_controller) {
        findings.push(Finding::new(Reason::NoController, &[group_name]));
    }

    for broker in &group.brokers {
        findings.extend(assess_broker(group_name, broker, all_name_servers_respond));
    }

    // Report each exhausted quota once, even if several brokers of the group list it.
    for quota in reports().flat_map(|report| &report.exhausted_quotas) {
        let finding = Finding::new(
            Reason::QuotaExhausted,
            &[
                &quota.scope,
                &quota.name,
                &quota.limit,
                &quota.quota,
                group_name,
            ],
        );
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }

    // Assess failed sends last, because one of the findings above may explain them.
    let send_failure_finding = assess_send_failures(group, &findings);
    findings.extend(send_failure_finding);
    findings
}

/// Returns a finding if sends to the group have recently failed, unless one of `other_findings`
/// explains the failures.
fn assess_send_failures(
    group: &BrokerGroupObservation,
    other_findings: &[Finding],
) -> Option<Finding> {
    let are_failures_explained = other_findings.iter().any(|finding| match finding.reason {
        Reason::QuotaExhausted => true,
        // A corrupted log does not explain failed sends. It is critical for consumers, but the
        // broker still accepts messages.
        Reason::CommitLogCorrupted => false,
        _ => finding.description.severity == Severity::Critical,
    });

    let failure_statuses: BTreeSet<_> = group
        .brokers
        .iter()
        .filter_map(health_report_of)
        .flat_map(|report| report.recent_send_failures.keys().cloned())
        .collect();
    let status_list = Vec::from_iter(failure_statuses).join(", ");
    if are_failures_explained || status_list.is_empty() {
        return None;
    }
    Some(Finding::new(
        Reason::SendsFailing,
        &[&group.name, &status_list],
    ))
}

/// Assesses a broker group that has a master. Returns a finding if fewer replicas are in sync than
/// the group needs, or than it should have.
fn assess_replicas(group: &str, counts: ReplicaCounts) -> Option<Finding> {
    let ReplicaCounts {
        expected,
        required,
        in_sync,
    } = &counts;

    // `in_sync` includes the master, so 1 means that no slave is in sync.
    match (counts.is_under_min_in_sync(), in_sync) {
        (true, 1) => Some(Finding::new(Reason::NoSlaveInSync, &[&group])),
        (true, _) => Some(Finding::new(
            Reason::TooFewReplicas,
            &[&group, required, in_sync],
        )),
        (false, _) => counts
            .is_under_replicated()
            .then(|| Finding::new(Reason::UnderReplicated, &[&group, expected, in_sync])),
    }
}

/// Returns the most specific finding for a group that has no working master.
fn explain_no_master(group: &BrokerGroupObservation) -> Finding {
    let states = || group.brokers.iter().filter_map(|broker| broker.state.ok());
    let raft_counts = states()
        .filter(|state| state.is_raft_member)
        .find_map(|state| Some(state.report.as_ref()?.replicas));
    let running_count = group
        .brokers
        .iter()
        .filter(|broker| broker.state != ProbeResult::Unresponsive)
        .count();
    let election_problem =
        states().find_map(|state| state.report.as_ref()?.election_problem.as_ref());

    match (raft_counts, election_problem) {
        (Some(counts), _) if running_count < counts.required => Finding::new(
            Reason::NoMajority,
            &[
                &group.name,
                &counts.required,
                &counts.expected,
                &running_count,
            ],
        ),
        (_, Some(election_problem)) => {
            Finding::new(Reason::CannotElectMaster, &[&group.name, election_problem])
        }
        _ => Finding::new(Reason::NoMaster, &[&group.name]),
    }
}

/// Returns the findings about one broker of the broker group `group`.
fn assess_broker(
    group: &str,
    broker: &BrokerObservation,
    all_name_servers_respond: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();

    // Every finding about a broker starts with the names of the broker and its group.
    let mut add_finding = |reason, details: &[&dyn ToString]| {
        let subject: [&dyn ToString; 2] = [&broker.name, &group];
        findings.push(Finding::new(reason, &[&subject[..], details].concat()));
    };

    match &broker.state {
        ProbeResult::Pending => {}
        ProbeResult::Unresponsive => add_finding(Reason::BrokerDown, &[]),
        ProbeResult::Refused(why) => add_finding(Reason::BrokerStateUnknown, &[why]),
        ProbeResult::Ok(state) => {
            let report = state.report.as_ref();

            // A store that accepts no messages is worse than a nearly full disk, so report only one
            // of the two.
            if let Some(why) = report.and_then(|report| report.not_writable_reason.as_ref()) {
                add_finding(Reason::StoreNotWritable, &[why]);
            } else if let Some(ratio) = state.disk_ratio.filter(|r| *r > NEARLY_FULL_DISK_RATIO) {
                add_finding(Reason::DiskNearlyFull, &[&(ratio * 100.0).round()]);
            }

            if let Some(file) = report.and_then(|report| report.file_awaiting_repair.as_ref()) {
                add_finding(Reason::CommitLogCorrupted, &[file]);
            }
            if let Some(loss) = report.and_then(|report| report.latest_loss.as_ref()) {
                add_finding(Reason::MessagesLost, &[loss]);
            }
            if let Some(file) = report.and_then(|report| report.latest_repaired_file.as_ref()) {
                add_finding(Reason::FileRepaired, &[file]);
            }

            // Report a broker that is not registered with all its name servers. Skip this if a name
            // server is down, because that outage is reported and explains the missing
            // registration.
            if all_name_servers_respond
                && let Some(report) = report
                && report.registered_name_servers < report.known_name_servers
            {
                add_finding(
                    Reason::NotRegistered,
                    &[&report.registered_name_servers, &report.known_name_servers],
                );
            }
        }
    }

    if let Some(error) = &broker.backup_error {
        add_finding(Reason::BackupFailing, &[error]);
    }
    findings
}

#[cfg(test)]
mod tests;
