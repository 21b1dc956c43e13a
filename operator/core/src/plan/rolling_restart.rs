//! Decides which pods restart now. It first classifies each pod, and then chooses the pods to
//! restart.
//!
//! Order of a rolling restart:
//! 1. Pods that are outdated and not ready. They serve no client, and the new settings may repair
//!    them. Such a pod waits in two cases. First, it waits while another pod of its kind (broker or
//!    name server) is unhealthy *with* the new settings, so that a bad change affects only one pod.
//!    Second, a broker waits until the name servers are healthy, because it may be unready only for
//!    lack of a name server, and may still serve clients.
//! 2. Name servers, then one broker group after the other. Within a group, brokers that lag behind
//!    come first, then slaves and followers from the highest ordinal down, and the master last. An
//!    elected leader is last even if it is not ready.
//!
//! A ready pod never restarts out of this order, because it may serve clients even if it does not
//! respond to the operator. A broker counts as healthy when it is registered and has caught up with
//! its master. So a master restarts only when the other brokers of its group have all its messages.
//! With failover, a master hands over its role before it restarts. Several brokers of a group
//! restart together only while failover is being turned on or off.
//!
//! Invariant: no restart leaves a dledger group without a majority of members that are up and
//! caught up.

use super::gate::{GatedStep, SafetyGate, StepBlocker, StepRisk};
use super::group::ObservedBrokerGroup;
use super::parallel_restart::{self, RestartCanaryStatus, RestartCandidate};
use super::{
    DesiredPod, ObservedCluster, ObservedPod, OutdatedPod, PodAvailability, PodRestart,
    PodRestartUrgency, UnhealthyPod, WaitReason, Waits, check_healthy, desired_pods,
    is_surplus_member, outdated, pools, revision_pending_message, stale_address, target_revision,
};
use crate::api::BrokerStatusRole;
use crate::build::{ClusterComponent, DesiredKubeObjects, configured_role};
use crate::validate::ValidatedClusterSpec;

/// The next step of a rolling restart.
pub(super) struct RollingRestartPlan {
    /// The pods to restart now, at most one of each StatefulSet.
    pub(super) restarts: Vec<PodRestart>,
    pub(super) outdated: Vec<OutdatedPod>,
    pub(super) waiting: Waits,
}

/// The state of one pod in a rolling restart.
enum PodRestartState {
    /// The pod is missing or stopping.
    Away,
    /// Kubernetes has not yet processed the last change of the pod's StatefulSet.
    RevisionPending,
    UpToDate,
    /// The pod has to restart, but the safety rules in `gate` do not allow that now.
    Blocked(PodRestart, StepBlocker),
    /// A user has requested that the pod restart without the usual checks.
    Forced(PodRestart),
    /// The pod has to restart, and will do so when its turn comes.
    Due(PodRestart),
    /// The pod has to restart, but other pods restart first, because this pod is marked as ignored.
    Deferred,
}

/// A pod that should exist, with its health and its state in the rolling restart.
struct ClassifiedPod<'a> {
    desired: DesiredPod,
    pod: Option<&'a ObservedPod>,
    group: Option<&'a ObservedBrokerGroup>,
    /// Why the pod is unhealthy, or `None` if it is healthy. A pod that is marked as ignored counts
    /// as healthy.
    unhealthy: Option<UnhealthyPod>,
    is_master: bool,
    state: PodRestartState,
}

impl ClassifiedPod<'_> {
    fn is_broker(&self) -> bool {
        self.desired.component == ClusterComponent::Broker
    }

    fn availability(&self) -> Option<PodAvailability> {
        Some(self.unhealthy.as_ref()?.availability)
    }

    /// If the pod has to restart, returns an `OutdatedPod` with the pod's name and the reason for
    /// the restart.
    fn as_outdated(&self) -> Option<OutdatedPod> {
        match &self.state {
            PodRestartState::Blocked(restart, _)
            | PodRestartState::Forced(restart)
            | PodRestartState::Due(restart) => Some(OutdatedPod {
                pod: restart.pod.clone(),
                why: restart.why.clone(),
            }),
            _ => None,
        }
    }

    /// Returns the pod's restart if the restart is due and the pod serves no client. Such a restart
    /// may repair the pod.
    fn repair_restart(&self) -> Option<&PodRestart> {
        match (&self.state, self.availability()) {
            (PodRestartState::Due(restart), Some(PodAvailability::NotServing)) => Some(restart),
            _ => None,
        }
    }

    /// Returns the pod's restart if the restart is due and the pod is working.
    ///
    /// If a ready pod does not respond to the operator, both this function and
    /// [`Self::repair_restart`] return `None`. Such a pod may still serve clients, and the state of
    /// its group is unknown.
    fn regular_restart(&self) -> Option<&PodRestart> {
        match (&self.state, self.availability()) {
            (PodRestartState::Due(restart), None | Some(PodAvailability::Lagging)) => Some(restart),
            _ => None,
        }
    }

    /// Whether the pod restarts after all other pods. This applies to a pod that is marked as
    /// ignored and is not ready. A restart replaces the pod with a new pod that lacks the mark. If
    /// the new pod were not ready either, it would block the other restarts.
    fn restarts_last(&self) -> bool {
        self.pod
            .is_some_and(|pod| pod.ignored && !pod.ready && pod.restart.is_none())
    }

    /// Describes what is still in progress for this pod: either the pod is missing or stopping, or
    /// Kubernetes has not yet processed a change of its StatefulSet. No other pod restarts while
    /// such a step is in progress.
    fn unfinished_step(&self) -> Option<String> {
        match self.state {
            PodRestartState::Away => Some(self.unhealthy.as_ref()?.why.clone()),
            PodRestartState::RevisionPending => {
                Some(revision_pending_message(&self.desired.stateful_set))
            }
            _ => None,
        }
    }

    /// If this pod is unhealthy and the restarts of working pods have to wait for it, returns the
    /// reason.
    ///
    /// Returns `None` in the states `Away` and `RevisionPending`, which [`Self::unfinished_step`]
    /// reports instead. Also returns `None` for a broker that lags behind and has to restart
    /// anyway. Such a broker serves no client, so the other pods need not wait for it.
    fn reason_to_delay_others(&self) -> Option<&String> {
        let unhealthy = self.unhealthy.as_ref()?;
        let delays = match self.state {
            PodRestartState::Away | PodRestartState::RevisionPending => false,
            PodRestartState::UpToDate => true,
            _ => unhealthy.availability != PodAvailability::Lagging,
        };
        delays.then_some(&unhealthy.why)
    }

    /// Whether restarts of name servers have to wait for this pod. They do not wait for a broker
    /// that cannot reach the controller, because that broker may itself be waiting for the name
    /// servers to restart.
    fn delays_name_servers(&self) -> bool {
        let status = self.pod.and_then(ObservedPod::failover_status);
        self.reason_to_delay_others().is_some()
            && status.is_none_or(|status_report| status_report.has_controller)
    }
}

/// Returns all pods that take part in a rolling restart, in restart order. Also returns the
/// observed state of each broker group.
fn restart_order(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> (Vec<DesiredPod>, Vec<ObservedBrokerGroup>) {
    let groups: Vec<ObservedBrokerGroup> = cluster
        .broker
        .groups
        .keys()
        .map(|group| ObservedBrokerGroup::observe(cluster, observed, *group))
        .collect();

    // Leave out the *surplus* brokers, which are about to be removed from their groups.
    //
    // The exception is a surplus broker that advertises a stale address, because it stays unhealthy
    // until it restarts. Without a restart, it could cause a deadlock. Its group does not shrink
    // until failover has been turned off, and turning failover off waits until all brokers of the
    // group are healthy.
    let has_stale_address = |desired: &DesiredPod| {
        observed
            .pod(&desired.pod)
            .is_some_and(|pod| stale_address(observed, pod).is_some())
    };
    let mut pods: Vec<DesiredPod> = desired_pods(cluster)
        .into_iter()
        .filter(|desired| !is_surplus_member(cluster, &desired.pod) || has_stale_address(desired))
        .collect();

    // Name servers come first, then one group after the other. Within a group, lagging brokers come
    // first and the master last (`false` sorts before `true`). `desired_pods` lists the highest
    // ordinal first, and the stable sort keeps that order among equal keys.
    pods.sort_by_cached_key(|desired| {
        let group = group_of(&groups, desired);
        let is_master = group.is_some_and(|group| group.master.as_ref() == Some(&desired.pod));
        let is_lagging = check_healthy(observed, desired, group)
            .is_err_and(|unhealthy| unhealthy.availability == PodAvailability::Lagging);
        (desired.component, desired.group, is_master, !is_lagging)
    });
    (pods, groups)
}

/// Returns the group of a broker, or `None` for a name server.
fn group_of<'a>(
    groups: &'a [ObservedBrokerGroup],
    desired: &DesiredPod,
) -> Option<&'a ObservedBrokerGroup> {
    if desired.component != ClusterComponent::Broker {
        return None;
    }
    groups.iter().find(|group| group.group == desired.group)
}

/// Returns why a pod has to restart, or `None` if it need not.
fn restart_reason(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &ObservedCluster,
    pod: &ObservedPod,
    revision: &str,
) -> Option<String> {
    // If this pod's failure has caused a rollback, restart the pod now. The container would also
    // read the restored config file at its next automatic restart, but Kubernetes delays that
    // restart with a growing crash back-off.
    if pod.failure_reason.is_some() && cluster.rollout.failed_pods.contains(&pod.uid) {
        return Some("it returns to the last good settings".to_owned());
    }

    outdated(objects, pod, revision).or_else(|| {
        let why = if pod.restart.is_some() {
            "a user asked for it"
        } else if stale_address(observed, pod).is_some() {
            "its Service has a new address"
        } else if observed.claims.get(&pod.name)?.needs_remount {
            "its file system grows only when it is mounted again"
        } else {
            return None;
        };
        Some(why.to_owned())
    })
}

/// Decides whether a pod has to restart, and whether `gate`, which holds the safety rules, allows
/// the restart now.
fn restart_state(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &ObservedCluster,
    gate: &SafetyGate<'_>,
    desired: &DesiredPod,
) -> PodRestartState {
    let Some(pod) = observed.pod(&desired.pod).filter(|pod| !pod.terminating) else {
        return PodRestartState::Away;
    };
    let Some(revision) = target_revision(observed.stateful_set(&desired.stateful_set)) else {
        return PodRestartState::RevisionPending;
    };

    // A pod restarts either to get a new volume, or for an ordinary reason such as changed
    // settings. `why` is the reason to report. `volume_verdict` is an error if the restart has to
    // wait because of the volume.
    let ordinary_reason = restart_reason(cluster, objects, observed, pod, &revision);
    let (why, volume_verdict) = if pools::should_replace_volume(cluster, pod) {
        let replacement_verdict = gate.check(GatedStep::ReplaceVolume(desired, pod));
        match ordinary_reason {
            // The volume cannot be replaced yet, but the pod also has an ordinary reason to
            // restart, and is not ready. Restart the pod with its old volume, because that may
            // repair the pod and its group.
            Some(why) if replacement_verdict.is_err() && !pod.ready => (why, Ok(())),
            // Otherwise the restart waits until the gate allows the replacement.
            _ => (pools::RESTART_REASON.to_owned(), replacement_verdict),
        }
    } else if let Some(why) = ordinary_reason {
        (why, Ok(()))
    } else {
        return PodRestartState::UpToDate;
    };

    let is_forced = pod.restart == Some(PodRestartUrgency::Now);
    let restart = PodRestart {
        pod: pod.name.clone(),
        evict: pod.ready && !is_forced,
        uid: pod.uid.clone(),
        why,
        stateful_set: desired.stateful_set.clone(),
        revision,
    };

    // Every restart needs the `StopPod` check and the verdict on the volume. The `RestartBroker`
    // check is skipped if a user forces the restart.
    let mut verdict = gate.check(GatedStep::StopPod(desired)).and(volume_verdict);
    if !is_forced && desired.component == ClusterComponent::Broker {
        verdict = verdict.and_then(|()| gate.check(GatedStep::RestartBroker(desired, pod)));
    }
    match verdict {
        Err(blocker) => PodRestartState::Blocked(restart, blocker),
        Ok(()) if is_forced => PodRestartState::Forced(restart),
        Ok(()) => PodRestartState::Due(restart),
    }
}

/// Chooses a pod that serves no client and that a restart may repair, and returns its restart.
/// Returns `None` if there is no such pod, or if the pod has to wait. `pods` must be in restart
/// order.
///
/// The candidates are tried in this order, which puts the least harmful restart first:
/// 1. A pod whose server cannot run. Restarting it interrupts nothing.
/// 2. A pod whose server runs while a sidecar fails.
/// 3. A pod that has no failure but is not ready or not reachable.
///
/// In cases 2 and 3 the server may still be running, so `may_restart_out_of_turn` must allow the
/// restart. In case 3, a working broker of the same group may have to restart first. The result is
/// then the restart of that broker.
fn next_repair<'a>(pods: &'a [ClassifiedPod<'_>]) -> Option<&'a PodRestart> {
    let first_repairable = |has_symptom: fn(&ObservedPod) -> bool| {
        pods.iter()
            .find(|entry| entry.repair_restart().is_some() && entry.pod.is_some_and(has_symptom))
    };

    // Kubernetes reports a failure, and the server does not respond.
    let cannot_run = |pod: &ObservedPod| pod.failure_reason.is_some() && pod.server.is_none();
    if let Some(candidate) = first_repairable(cannot_run) {
        return candidate.repair_restart();
    }

    // Kubernetes reports a failure although the server responds, so another container fails.
    let has_failing_sidecar =
        |pod: &ObservedPod| pod.failure_reason.is_some() && pod.server.is_some();
    if let Some(candidate) = first_repairable(has_failing_sidecar)
        && may_restart_out_of_turn(pods, candidate)
    {
        return candidate.repair_restart();
    }

    // Kubernetes reports no failure, so the server is only not ready or not reachable.
    let has_no_failure = |pod: &ObservedPod| pod.failure_reason.is_none();
    let candidate = first_repairable(has_no_failure)?;
    if !may_restart_out_of_turn(pods, candidate) {
        return None;
    }

    // In a group that elects its master, an unready candidate may not skip ahead, because the
    // master must restart last. So if a working broker precedes the candidate in the restart order
    // and is due to restart, restart that broker instead.
    if is_bound_to_restart_order(candidate)
        && let Some(restart) = preceding_restart_in_group(pods, candidate)
    {
        return Some(restart);
    }
    candidate.repair_restart()
}

/// Whether a pod must keep its place in its group's restart order, even if it is not ready. An
/// elected master must always restart last in its group.
fn is_bound_to_restart_order(pod: &ClassifiedPod<'_>) -> bool {
    pod.group.is_some_and(|group| {
        let has_dledger_leader = group.raft.is_some();
        let is_failover_master = group.failover.is_some() && pod.is_master;
        has_dledger_leader || is_failover_master
    })
}

/// Finds a working broker that is due to restart and comes before `candidate` in the restart order
/// of their group. Returns the restart of the first such broker.
fn preceding_restart_in_group<'a>(
    pods: &'a [ClassifiedPod<'_>],
    candidate: &ClassifiedPod<'_>,
) -> Option<&'a PodRestart> {
    pods.iter()
        .take_while(|entry| entry.desired != candidate.desired)
        .filter(|entry| entry.desired.stateful_set == candidate.desired.stateful_set)
        .find_map(ClassifiedPod::regular_restart)
}

/// Whether `candidate` may restart ahead of its turn. `candidate` is an unhealthy pod whose server
/// may still be running.
fn may_restart_out_of_turn(pods: &[ClassifiedPod<'_>], candidate: &ClassifiedPod<'_>) -> bool {
    // If the name servers are unhealthy, a broker may be unready for that reason alone, and may
    // still serve clients.
    let are_name_servers_healthy = pods
        .iter()
        .all(|entry| entry.is_broker() || entry.unhealthy.is_none());
    if candidate.is_broker() && !are_name_servers_healthy {
        return false;
    }

    // If a pod is already unhealthy with the new settings, restarting more pods of the same kind
    // (broker or name server) would spread the problem.
    let mut same_kind = pods
        .iter()
        .filter(|entry| entry.is_broker() == candidate.is_broker());
    !same_kind
        .any(|entry| matches!(entry.state, PodRestartState::UpToDate) && entry.unhealthy.is_some())
}

/// Returns the restarts of working brokers that happen now: at most one for each group, and
/// possibly for several groups in parallel.
///
/// This function collects the inputs of `parallel_restart::choose`: the next broker of each group,
/// and the roles (master or slave) in which the new settings have proven to work.
fn next_brokers(
    cluster: &ValidatedClusterSpec,
    gate: &SafetyGate<'_>,
    pods: &[ClassifiedPod<'_>],
) -> Vec<PodRestart> {
    let mut candidates: Vec<RestartCandidate> = Vec::new();
    let mut canaries = RestartCanaryStatus::default();
    for broker in pods.iter().filter(|entry| entry.is_broker()) {
        // Each group has at most one candidate: its first broker whose restart is due. The pods are
        // sorted by group. So if this broker's group already has a candidate, it is the last entry
        // of the list.
        let group = broker.desired.group;
        let group_has_candidate = candidates.last().is_some_and(|last| last.group == group);
        if !group_has_candidate && let Some(restart) = broker.regular_restart() {
            candidates.push(RestartCandidate {
                group,
                is_master: broker.is_master,
                restart: restart.clone(),
            });
        }

        // A healthy broker that already runs with the new settings is a canary: it proves that
        // these settings work for its role, master or slave. A pod that the user has marked as
        // ignored always counts as healthy, so it proves nothing.
        let proves_new_settings = matches!(broker.state, PodRestartState::UpToDate)
            && broker.unhealthy.is_none()
            && broker.pod.is_some_and(|pod| !pod.ignored);
        if proves_new_settings {
            canaries.master |= broker.is_master;
            canaries.slave |= !broker.is_master;
        }
    }

    if candidates.is_empty() {
        return Vec::new();
    }
    parallel_restart::choose(cluster, gate, candidates, canaries)
}

/// Decides which pods restart now, and what the other outdated pods wait for.
pub(super) fn plan_rolling_restart(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &ObservedCluster,
) -> RollingRestartPlan {
    let gate = SafetyGate::new(cluster, observed);
    let (order, groups) = restart_order(cluster, observed);
    let mut pods: Vec<ClassifiedPod<'_>> = order
        .into_iter()
        .map(|desired| classify(cluster, objects, observed, &gate, &groups, desired))
        .collect();

    // List the outdated pods before `defer_ignored_pods` runs. A deferred pod is still outdated,
    // but its state `Deferred` would keep it off this list.
    let outdated: Vec<OutdatedPod> = pods.iter().filter_map(ClassifiedPod::as_outdated).collect();
    defer_ignored_pods(&mut pods);

    let unfinished_step = pods.iter().find_map(ClassifiedPod::unfinished_step);
    let (restarts, delay) =
        choose_restarts(cluster, &gate, &pods, &outdated, unfinished_step.is_some());

    let waiting = explain_wait(&pods, &restarts, unfinished_step, delay);
    RollingRestartPlan {
        restarts,
        outdated,
        waiting,
    }
}

/// Returns the restarts that happen now. Also returns why working pods may not restart yet, if
/// anything delays them.
///
/// The order of priority is: a restart that a user forces, the repair of a pod that serves no
/// client, a name server, and brokers. Only a forced restart may happen while an earlier step is
/// unfinished, for example while a pod is still missing.
fn choose_restarts(
    cluster: &ValidatedClusterSpec,
    gate: &SafetyGate<'_>,
    pods: &[ClassifiedPod<'_>],
    outdated: &[OutdatedPod],
    has_unfinished_step: bool,
) -> (Vec<PodRestart>, Option<String>) {
    // An unhealthy pod delays the restarts of working pods.
    let delay = pods
        .iter()
        .find_map(ClassifiedPod::reason_to_delay_others)
        .cloned();

    let forced_restart = pods.iter().find_map(|entry| match &entry.state {
        PodRestartState::Forced(restart) => Some(restart),
        _ => None,
    });
    if let Some(restart) = forced_restart {
        return (vec![restart.clone()], delay);
    }
    if has_unfinished_step {
        return (Vec::new(), delay);
    }
    if let Some(repair) = next_repair(pods) {
        return (vec![repair.clone()], delay);
    }

    // A name server does not wait for every unhealthy pod, so `delay` does not apply to it.
    // `next_name_server` checks for the pods that it does wait for. The gate's safety rules can
    // still delay the restart.
    if let Some(restart) = next_name_server(pods) {
        return match gate.check(GatedStep::RestartNameServer(outdated)) {
            Ok(()) => (vec![restart.clone()], None),
            Err(blocker) => (Vec::new(), Some(blocker.why)),
        };
    }

    if delay.is_some() {
        return (Vec::new(), delay);
    }
    (next_brokers(cluster, gate, pods), None)
}

/// Determines the health of the pod that `desired` describes, whether it is a master, and whether
/// it has to restart and may do so. `gate` holds the safety rules for restarts.
fn classify<'a>(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &'a ObservedCluster,
    gate: &SafetyGate<'_>,
    groups: &'a [ObservedBrokerGroup],
    desired: DesiredPod,
) -> ClassifiedPod<'a> {
    let pod = observed.pod(&desired.pod);
    let group = group_of(groups, &desired);

    // A user can mark a pod as ignored. A rolling restart does not wait for such a pod, so the pod
    // counts as healthy.
    let unhealthy = if pod.is_some_and(|pod| pod.ignored) {
        None
    } else {
        check_healthy(observed, &desired, group).err()
    };

    // With fixed roles, the configured master counts as the master even while it is not ready.
    let fixed_role = configured_role(cluster, desired.group, desired.ordinal);
    let is_master = group.is_some_and(|group| group.master.as_ref() == Some(&desired.pod))
        || fixed_role == Some(BrokerStatusRole::Master);

    let state = restart_state(cluster, objects, observed, gate, &desired);
    ClassifiedPod {
        desired,
        pod,
        group,
        unhealthy,
        is_master,
        state,
    }
}

/// Defers the restarts of the pods that [restart last](ClassifiedPod::restarts_last), as long as
/// another pod has to restart.
fn defer_ignored_pods(pods: &mut [ClassifiedPod<'_>]) {
    // An ignored pod normally lets other pods restart first. But it does not wait for a restart
    // that is blocked by a missing quorum, because restarting the ignored pod may be the only way
    // for the group to regain that quorum.
    let comes_first = |entry: &ClassifiedPod<'_>| match &entry.state {
        PodRestartState::Due(_) => !entry.restarts_last(),
        PodRestartState::Blocked(_, blocker) => {
            !entry.restarts_last() && blocker.risk != StepRisk::Quorum
        }
        _ => false,
    };
    if !pods.iter().any(comes_first) {
        return;
    }

    for entry in pods {
        if entry.restarts_last() && matches!(entry.state, PodRestartState::Due(_)) {
            entry.state = PodRestartState::Deferred;
        }
    }
}

/// Returns the restart of the next working name server. Returns `None` if that restart has to wait
/// for an unhealthy pod.
fn next_name_server<'a>(pods: &'a [ClassifiedPod<'_>]) -> Option<&'a PodRestart> {
    if pods.iter().any(ClassifiedPod::delays_name_servers) {
        return None;
    }
    pods.iter()
        .filter(|entry| !entry.is_broker())
        .find_map(ClassifiedPod::regular_restart)
}

/// Returns the most important thing that the rolling restart waits for.
///
/// - `restarts` are the restarts that happen now.
/// - `unfinished_step` describes an earlier step that has not finished, such as a pod that is still
///   missing.
/// - `delay` says why working pods may not restart yet.
///
/// A *blocker* is the reason why a safety rule forbids the restart of a pod. If `restarts` is empty
/// and a blocker protects a quorum, the message consists of `unfinished_step`, if any, followed by
/// that blocker. Otherwise the message is `unfinished_step`, or else `delay`, or else the first
/// blocker that does not concern a quorum.
fn explain_wait(
    pods: &[ClassifiedPod<'_>],
    restarts: &[PodRestart],
    unfinished_step: Option<String>,
    delay: Option<String>,
) -> Waits {
    let (quorum_blockers, other_blockers): (Vec<&StepBlocker>, Vec<&StepBlocker>) = pods
        .iter()
        .filter_map(|entry| match &entry.state {
            PodRestartState::Blocked(_, blocker) => Some(blocker),
            _ => None,
        })
        .partition(|blocker| blocker.risk == StepRisk::Quorum);

    if restarts.is_empty()
        && let Some(quorum_blocker) = quorum_blockers.first()
    {
        let (reason, message) = match unfinished_step {
            // The unfinished step may take long, for example if a pod stays missing. So append the
            // blocker's message, which says how many members of the quorum are left.
            Some(step) => (
                WaitReason::PodsNotReady,
                format!("{step}; {}", quorum_blocker.why),
            ),
            None => (WaitReason::QuorumAtRisk, quorum_blocker.why.clone()),
        };
        return Waits::from_iter([(reason, Some(message))]);
    }

    let other_blocker = other_blockers.first().map(|blocker| blocker.why.clone());
    let message = unfinished_step.or(delay).or(other_blocker);
    Waits::from_iter([(WaitReason::PodsNotReady, message)])
}
