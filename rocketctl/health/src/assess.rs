//! From an observation to findings.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use protocol::health::{BrokerHealthReport, ReplicaCounts};
use serde::Serialize;

use crate::finding::{Finding, Reason, Severity};
use crate::observation::{
    BrokerGroupObservation, BrokerObservation, ClusterObservation, ProbeResult,
};

/// The threshold of the alert `RocketMQDiskNearlyFull`.
const NEARLY_FULL_DISK_RATIO: f64 = 0.8;

/// The result of [`assess`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterHealth {
    /// That of the worst finding; `None` without any.
    pub severity: Option<Severity>,
    /// Whether every request to a server has ended. Otherwise findings may be missing.
    pub is_complete: bool,
    /// The name servers in the client's list.
    pub name_servers: ServerCounts,
    /// A missing group counts as one broker.
    pub brokers: ServerCounts,
    /// The worst first.
    pub findings: Vec<Finding>,
}

/// How many servers there should be, and how many of them respond.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerCounts {
    /// Also those that are not registered any more.
    pub expected: usize,
    /// Those that respond.
    pub online: usize,
}

/// Judges a cluster. A server whose response is pending causes no finding.
pub fn assess(cluster: &ClusterObservation) -> ClusterHealth {
    let probes = || {
        cluster
            .name_servers
            .iter()
            .map(|server| &server.missing_broker_groups)
    };
    let brokers = || cluster.broker_groups.iter().flat_map(|g| &g.brokers);
    let unresponsive = Vec::from_iter(
        cluster
            .name_servers
            .iter()
            .filter(|server| server.missing_broker_groups == ProbeResult::Unresponsive),
    );
    let missing_groups = BTreeSet::from_iter(
        probes()
            .filter_map(ProbeResult::ok)
            .flatten()
            .filter(|name| !cluster.broker_groups.iter().any(|g| g.name == **name)),
    );
    let is_complete = probes().all(|probe| *probe != ProbeResult::Pending)
        && brokers().all(|broker| broker.state != ProbeResult::Pending);

    let mut findings = Vec::new();
    if unresponsive.len() == cluster.name_servers.len() {
        findings.push(Finding::new(Reason::NoNameServer, &[]));
    } else {
        for server in &unresponsive {
            findings.push(Finding::new(Reason::NameServerDown, &[&server.name]));
        }
        if is_complete && cluster.broker_groups.is_empty() && missing_groups.is_empty() {
            findings.push(Finding::new(Reason::NoBroker, &[]));
        }
    }
    for name in &missing_groups {
        findings.push(Finding::new(Reason::BrokerGroupMissing, &[name]));
    }
    for group in &cluster.broker_groups {
        findings.extend(assess_group(group, unresponsive.is_empty()));
    }
    for group in &cluster.consumer_groups {
        if group.is_falling_behind {
            let reason = Reason::ConsumerFallingBehind;
            findings.push(Finding::new(reason, &[&group.name, &group.lag]));
        }
        if group.is_failing {
            findings.push(Finding::new(Reason::ConsumerFailing, &[&group.name]));
        }
    }
    findings.sort_by_key(|finding| Reverse(finding.description.severity));

    let expected_brokers: usize = cluster.broker_groups.iter().map(expected_size).sum();
    ClusterHealth {
        severity: findings.first().map(|worst| worst.description.severity),
        is_complete,
        name_servers: ServerCounts {
            expected: cluster.name_servers.len(),
            online: probes().filter(|probe| probe.has_responded()).count(),
        },
        brokers: ServerCounts {
            expected: expected_brokers + missing_groups.len(),
            online: brokers().filter(|b| b.state.has_responded()).count(),
        },
        findings,
    }
}

fn report(broker: &BrokerObservation) -> Option<&BrokerHealthReport> {
    broker.state.ok()?.report.as_ref()
}

/// The broker that clients send to, unless it is known not to serve them.
fn master(group: &BrokerGroupObservation) -> Option<&BrokerObservation> {
    group.brokers.iter().find(|broker| {
        broker.is_registered_as_master
            && broker.state != ProbeResult::Unresponsive
            && report(broker).is_none_or(|report| report.is_master)
    })
}

fn expected_size(group: &BrokerGroupObservation) -> usize {
    let size = match master(group) {
        Some(master) => report(master).map(|report| report.replicas.expected),
        None => group
            .brokers
            .iter()
            .filter_map(report)
            .map(|report| report.replicas.expected)
            .max(),
    };
    let lacks_master = !group.brokers.iter().any(|b| b.is_registered_as_master)
        && !group
            .brokers
            .iter()
            .filter_map(report)
            .any(|report| report.elects_master);
    (group.brokers.len() + usize::from(lacks_master)).max(size.unwrap_or(0))
}

fn assess_group(group: &BrokerGroupObservation, all_name_servers_respond: bool) -> Vec<Finding> {
    let name = &group.name;
    let reports = || group.brokers.iter().filter_map(report);
    let mut findings = Vec::from_iter(match master(group) {
        Some(master) => report(master).and_then(|report| {
            assess_replicas(name, report.replicas.with_registered(group.brokers.len()))
        }),
        None => Some(explain_no_master(group)),
    });
    if reports().next().is_some() && reports().all(|report| report.lacks_controller) {
        findings.push(Finding::new(Reason::NoController, &[name]));
    }
    for broker in &group.brokers {
        findings.extend(assess_broker(name, broker, all_name_servers_respond));
    }
    for quota in reports().flat_map(|report| &report.exhausted_quotas) {
        let finding = Finding::new(
            Reason::QuotaExhausted,
            &[&quota.scope, &quota.name, &quota.limit, &quota.quota, name],
        );
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }
    let is_explained = findings.iter().any(|finding| {
        finding.description.severity == Severity::Critical
            || finding.reason == Reason::QuotaExhausted
    });
    let statuses = reports().flat_map(|report| report.recent_send_failures.keys().cloned());
    let statuses = Vec::from_iter(BTreeSet::from_iter(statuses)).join(", ");
    if !is_explained && !statuses.is_empty() {
        findings.push(Finding::new(Reason::SendsFailing, &[name, &statuses]));
    }
    findings
}

fn assess_replicas(group: &str, counts: ReplicaCounts) -> Option<Finding> {
    let ReplicaCounts {
        expected,
        required,
        in_sync,
    } = &counts;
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

fn explain_no_master(group: &BrokerGroupObservation) -> Finding {
    let states = || group.brokers.iter().filter_map(|broker| broker.state.ok());
    let of_raft = states()
        .filter(|state| state.is_raft_member)
        .find_map(|state| Some(state.report.as_ref()?.replicas));
    let running = group
        .brokers
        .iter()
        .filter(|broker| broker.state != ProbeResult::Unresponsive)
        .count();
    let problem = states().find_map(|state| state.report.as_ref()?.election_problem.as_ref());
    match (of_raft, problem) {
        (Some(counts), _) if running < counts.required => Finding::new(
            Reason::NoMajority,
            &[&group.name, &counts.required, &counts.expected, &running],
        ),
        (_, Some(problem)) => Finding::new(Reason::CannotElectMaster, &[&group.name, problem]),
        _ => Finding::new(Reason::NoMaster, &[&group.name]),
    }
}

fn assess_broker(
    group: &str,
    broker: &BrokerObservation,
    all_name_servers_respond: bool,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |reason, details: &[&dyn ToString]| {
        let subject: [&dyn ToString; 2] = [&broker.name, &group];
        findings.push(Finding::new(reason, &[&subject[..], details].concat()));
    };
    match &broker.state {
        ProbeResult::Pending => {}
        ProbeResult::Unresponsive => add(Reason::BrokerDown, &[]),
        ProbeResult::Refused(why) => add(Reason::BrokerStateUnknown, &[why]),
        ProbeResult::Ok(state) => {
            let report = state.report.as_ref();
            if let Some(why) = report.and_then(|report| report.not_writable_reason.as_ref()) {
                add(Reason::StoreNotWritable, &[why]);
            } else if let Some(ratio) = state.disk_ratio.filter(|r| *r > NEARLY_FULL_DISK_RATIO) {
                add(Reason::DiskNearlyFull, &[&(ratio * 100.0).round()]);
            }
            if let Some(report) = report.filter(|_| all_name_servers_respond)
                && report.registered_name_servers < report.known_name_servers
            {
                add(
                    Reason::NotRegistered,
                    &[&report.registered_name_servers, &report.known_name_servers],
                );
            }
        }
    }
    if let Some(error) = &broker.backup_error {
        add(Reason::BackupFailing, &[error]);
    }
    findings
}

#[cfg(test)]
mod tests;
