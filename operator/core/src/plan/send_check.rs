//! During a rolling restart, a message is sent through each broker group and read back.
//!
//! A group that has passed this check and fails it later stops the rolling restart. One that never
//! passed does not, because the change may be its repair.

use std::collections::BTreeMap;

use super::{ObservedCluster, ObservedPod, target_revision};
use crate::build::{PERMISSION, allows_writes, config_hash};
use crate::names;
use crate::record::RolloutRecord;
use crate::validate::{SendCheckFailure, ValidatedClusterSpec};

fn brokers(observed: &ObservedCluster) -> impl Iterator<Item = (i32, &ObservedPod)> {
    observed
        .pods
        .iter()
        .filter_map(|pod| Some((names::group_of(&pod.name)?, pod)))
}

/// The brokers to check now if they are masters, with their groups. There are none outside of a
/// rolling restart, and none while it waits for a pod anyway.
pub fn required_send_checks<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
) -> Vec<(i32, &'a ObservedPod)> {
    let is_outdated = |(group, pod): (i32, &ObservedPod)| {
        let set = names::broker_group(&cluster.name, group);
        let file = observed
            .config_files
            .get(&set)
            .and_then(|all| all.get(&format!("{}.conf", pod.name)));
        let running = pod.server.as_ref().and_then(|s| s.config_hash.as_ref());
        pod.restart.is_some()
            || target_revision(observed.stateful_set(&set))
                .is_some_and(|target| pod.revision != Some(target))
            || file
                .zip(running)
                .is_some_and(|(file, running)| config_hash(file.as_bytes()) != *running)
    };
    let is_removed = |(group, pod): (i32, &ObservedPod)| {
        !cluster.broker.desired_groups.contains(&group)
            || names::ordinal_of(&pod.name) >= Some(cluster.broker.replicas_per_group)
    };
    let name_servers = observed.records.get(&names::name_server(&cluster.name));
    let staying = || brokers(observed).filter(|broker| !is_removed(*broker));
    // While a cluster moves in, its logs must stay comparable with those of the old masters.
    if cluster.paused
        || cluster.broker.migration.is_some()
        || staying().any(|(_, pod)| !pod.ready && !pod.ignored)
        || !staying().any(is_outdated) && name_servers.is_none_or(|r| r.rollout.passed.is_empty())
    {
        return Vec::new();
    }
    let is_open = |pod: &ObservedPod| {
        pod.server
            .as_ref()
            .is_some_and(|s| allows_writes(s.values.get(PERMISSION)))
    };
    staying()
        .filter(|(_, pod)| !pod.ignored && is_open(pod))
        .collect()
}

fn results(
    observed: &ObservedCluster,
) -> impl Iterator<Item = (i32, &ObservedPod, &Result<(), String>)> {
    brokers(observed)
        .filter_map(|(group, pod)| Some((group, pod, pod.server.as_ref()?.send_check.as_ref()?)))
}

/// The groups that have just passed.
pub(super) fn passed(observed: &ObservedCluster) -> impl Iterator<Item = i32> {
    results(observed).filter_map(|(group, _, result)| result.is_ok().then_some(group))
}

/// The groups that have passed before, and fail now.
pub(super) fn failures(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    record: &RolloutRecord,
) -> BTreeMap<i32, SendCheckFailure> {
    let failure = |(group, pod, result): (i32, &ObservedPod, &Result<(), String>)| {
        let spec = record.passed.get(&group)?;
        let error = result.as_ref().err()?;
        let failure = SendCheckFailure {
            why: format!("{} no longer passes the send check: {error}", pod.name),
            has_other_spec: *spec != cluster.asked.broker,
        };
        Some((group, failure))
    };
    results(observed).filter_map(failure).collect()
}

/// What a rolling restart waits for while a group fails.
pub(super) fn waiting(cluster: &ValidatedClusterSpec) -> Option<String> {
    let (_, failure) = cluster.rollout.send_failures.first_key_value()?;
    Some(format!(
        "{}; the annotation rocketcluster.io/ignore=true on this pod lets the rolling restart go on",
        failure.why
    ))
}
