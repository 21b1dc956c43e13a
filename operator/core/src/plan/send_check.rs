//! The *send check*: during a rolling restart, the operator sends a test message through each
//! broker group and reads it back.
//!
//! If a group has passed this check earlier and then fails it, the rolling restart stops. A group
//! that has never passed the check does not stop the rolling restart, because the change that is
//! being rolled out may repair that group.

use std::collections::BTreeMap;

use super::{ObservedCluster, ObservedPod, target_revision};
use crate::build::{PERMISSION, allows_writes, config_hash};
use crate::names;
use crate::record::RolloutRecord;
use crate::validate::{SendCheckFailure, ValidatedClusterSpec};

/// All broker pods, each with the number of its group.
fn brokers(observed: &ObservedCluster) -> impl Iterator<Item = (i32, &ObservedPod)> {
    observed
        .pods
        .iter()
        .filter_map(|pod| Some((names::group_of(&pod.name)?, pod)))
}

/// Returns the broker pods that are candidates for a send check, each with the number of its group.
/// The candidates include slaves, although the test message is later sent only to masters.
///
/// A *send check* sends a test message through a broker group, so that a rolling restart can stop
/// if the restart has broken the group.
///
/// The list is empty unless a rolling restart is in progress. The list is also empty while the
/// restart is waiting for a pod to become ready. A restart does not wait for an `ignored` pod, and
/// such a pod is never a candidate.
pub fn required_send_checks<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
) -> Vec<(i32, &'a ObservedPod)> {
    // During a migration, the logs must stay comparable with those of the old masters, so no test
    // message may be added.
    if cluster.paused || cluster.broker.migration.is_some() {
        return Vec::new();
    }

    // Wait until all brokers are ready, except for those that are ignored or about to be removed.
    let is_scaled_away = |(group, pod): (i32, &ObservedPod)| {
        let is_group_kept = cluster.broker.desired_groups.contains(&group);
        let is_surplus_replica = names::ordinal_of(&pod.name)
            .is_some_and(|ordinal| ordinal >= cluster.broker.replicas_per_group);
        !is_group_kept || is_surplus_replica
    };
    let kept_brokers = || brokers(observed).filter(|broker| !is_scaled_away(*broker));
    let waits_for_pod = kept_brokers().any(|(_, pod)| !pod.ready && !pod.ignored);
    if waits_for_pod {
        return Vec::new();
    }

    let is_rolling = has_unfinished_rollout(cluster, observed)
        || kept_brokers().any(|(group, pod)| is_outdated(cluster, observed, group, pod));
    if !is_rolling {
        return Vec::new();
    }

    // A broker that is fenced or read-only would reject the test message.
    let is_writable = |pod: &ObservedPod| {
        pod.server
            .as_ref()
            .is_some_and(|server| allows_writes(server.values.get(PERMISSION)))
    };
    kept_brokers()
        .filter(|(_, pod)| !pod.ignored && is_writable(pod))
        .collect()
}

/// Whether the rollout record lists any groups that have passed a send check. That list is not
/// cleared until the rolling restart ends, so this function can still return true after the last
/// pod has restarted.
fn has_unfinished_rollout(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> bool {
    observed
        .records
        .get(&names::name_server(&cluster.name))
        .is_some_and(|record| !record.rollout.passed.is_empty())
}

/// Whether a broker has to restart, either because a restart was requested, or because its pod
/// template or configuration file has changed.
fn is_outdated(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: i32,
    pod: &ObservedPod,
) -> bool {
    let stateful_set = names::broker_group(&cluster.name, group);
    let has_old_revision = target_revision(observed.stateful_set(&stateful_set))
        .is_some_and(|target| pod.revision != Some(target));

    let file = observed
        .config_files
        .get(&stateful_set)
        .and_then(|files| files.get(&format!("{}.conf", pod.name)));
    let running_hash = pod
        .server
        .as_ref()
        .and_then(|server| server.config_hash.as_ref());
    let has_old_config = || {
        file.zip(running_hash)
            .is_some_and(|(file, hash)| config_hash(file.as_bytes()) != *hash)
    };

    pod.restart.is_some() || has_old_revision || has_old_config()
}

/// The results of this reconcile's send checks, each with its group and pod.
fn results(
    observed: &ObservedCluster,
) -> impl Iterator<Item = (i32, &ObservedPod, &Result<(), String>)> {
    brokers(observed)
        .filter_map(|(group, pod)| Some((group, pod, pod.server.as_ref()?.send_check.as_ref()?)))
}

/// The groups that have passed the send check in this reconcile.
pub(super) fn passed(observed: &ObservedCluster) -> impl Iterator<Item = i32> {
    results(observed).filter_map(|(group, _, result)| result.is_ok().then_some(group))
}

/// The groups that have passed the send check earlier in this rolling restart, and fail it now.
pub(super) fn failures(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    record: &RolloutRecord,
) -> BTreeMap<i32, SendCheckFailure> {
    let failure = |(group, pod, result): (i32, &ObservedPod, &Result<(), String>)| {
        let passed_spec_hash = record.passed.get(&group)?;
        let error = result.as_ref().err()?;
        let failure = SendCheckFailure {
            why: format!("{} no longer passes the send check: {error}", pod.name),
            has_other_spec: *passed_spec_hash != cluster.pod_spec_hashes.broker,
        };
        Some((group, failure))
    };
    results(observed).filter_map(failure).collect()
}

/// The status message for a rolling restart that is blocked because a group fails the send check.
pub(super) fn waiting(cluster: &ValidatedClusterSpec) -> Option<String> {
    let (_, failure) = cluster.rollout.send_failures.first_key_value()?;
    Some(format!(
        "{}; to continue the rolling restart anyway, annotate this pod with rocketcluster.io/ignore=true",
        failure.why
    ))
}
