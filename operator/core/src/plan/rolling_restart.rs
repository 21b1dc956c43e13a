//! Decides which pods restart now: classifies each pod, and then chooses.
//!
//! Order of a rolling restart:
//! 1. Pods that are outdated and not ready: they serve nobody, and the new settings may repair
//!    them. But if a pod of the same kind is unhealthy *with* the new settings, no other pod
//!    restarts, so that a bad change stops at one pod. Brokers also wait for healthy name servers:
//!    without one they are unready, yet still serve.
//! 2. Name servers, then one broker group after the other. Within a group: brokers that are behind,
//!    then slaves and followers from the highest ordinal down, and the master last. An elected
//!    leader is last even if it is not ready.
//!
//! A ready pod restarts only when it is its turn. If it does not answer the operator, it may still
//! serve clients. A broker is healthy when it is registered and has caught up with its master; so a
//! master restarts only when others have all its messages. Invariant: no restart leaves a dledger
//! group without a majority of members that are up and caught up. With failover, a master hands
//! over before it restarts; only while failover is turned on or off do several brokers of a group
//! restart together.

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

pub(super) struct RollingRestartPlan {
    /// At most one pod of each StatefulSet.
    pub(super) restarts: Vec<PodRestart>,
    pub(super) outdated: Vec<OutdatedPod>,
    pub(super) waiting: Waits,
}

/// What a rolling restart has to do with one pod.
enum PodRestartState {
    /// It is missing or stopping.
    Away,
    /// Kubernetes has not seen the last change of its StatefulSet.
    RevisionPending,
    UpToDate,
    /// It has to restart, and the gate does not allow that now.
    Blocked(PodRestart, StepBlocker),
    /// A user wants it to restart without the other checks.
    Forced(PodRestart),
    /// It restarts when it is its turn.
    Due(PodRestart),
    /// It is due, but ignored, and other pods come first.
    Deferred,
}

struct ClassifiedPod<'a> {
    wanted: DesiredPod,
    pod: Option<&'a ObservedPod>,
    group: Option<&'a ObservedBrokerGroup>,
    /// A pod that is ignored counts as healthy.
    unhealthy: Option<UnhealthyPod>,
    is_master: bool,
    state: PodRestartState,
}

impl ClassifiedPod<'_> {
    fn is_broker(&self) -> bool {
        self.wanted.component == ClusterComponent::Broker
    }

    fn availability(&self) -> Option<PodAvailability> {
        Some(self.unhealthy.as_ref()?.availability)
    }

    /// Its restart, if that is due and the pod serves nobody.
    fn repair(&self) -> Option<&PodRestart> {
        match (&self.state, self.availability()) {
            (PodRestartState::Due(restart), Some(PodAvailability::Nothing)) => Some(restart),
            _ => None,
        }
    }

    /// Its restart, if that is due and the pod works. One that does not answer is neither: it may
    /// still serve clients, and the state of its group is unknown.
    fn regular_restart(&self) -> Option<&PodRestart> {
        match (&self.state, self.availability()) {
            (PodRestartState::Due(restart), None | Some(PodAvailability::Behind)) => Some(restart),
            _ => None,
        }
    }

    /// Whether it restarts after all others. Its successor is not ignored, and would hold them back.
    fn restarts_last(&self) -> bool {
        self.pod
            .is_some_and(|pod| pod.ignored && !pod.ready && pod.restart.is_none())
    }

    /// A step that has begun. Nothing restarts until it is done.
    fn unfinished_step(&self) -> Option<String> {
        match self.state {
            PodRestartState::Away => Some(self.unhealthy.as_ref()?.why.clone()),
            PodRestartState::RevisionPending => {
                Some(revision_pending_message(&self.wanted.stateful_set))
            }
            _ => None,
        }
    }

    /// Why pods that work have to wait for this one. A broker that is behind serves nobody, so if
    /// it has to restart anyway, pods before it need not wait.
    fn delays_others(&self) -> Option<&String> {
        let unhealthy = self.unhealthy.as_ref()?;
        let delays = match self.state {
            PodRestartState::Away | PodRestartState::RevisionPending => false,
            PodRestartState::UpToDate => true,
            _ => unhealthy.availability != PodAvailability::Behind,
        };
        delays.then_some(&unhealthy.why)
    }

    /// The same for name servers. A broker without a controller may be waiting for their restart.
    fn delays_name_servers(&self) -> bool {
        let status = self.pod.and_then(ObservedPod::failover_status);
        self.delays_others().is_some() && status.is_none_or(|own| own.has_controller)
    }
}

/// All pods that take part in a rolling restart, in order, and the state of the groups.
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
    // Failover is turned off before a group shrinks, and only while all its brokers are healthy.
    let needs_new_address = |wanted: &DesiredPod| {
        observed
            .pod(&wanted.pod)
            .is_some_and(|pod| stale_address(observed, pod).is_some())
    };
    let mut pods: Vec<DesiredPod> = desired_pods(cluster)
        .into_iter()
        .filter(|w| !is_surplus_member(cluster, &w.pod) || needs_new_address(w))
        .collect();
    // A stable sort, so that the rest of the order is kept: name servers, then group by group.
    pods.sort_by_cached_key(|w| {
        let group = group_of(&groups, w);
        let master = group.and_then(|group| group.master.as_ref());
        let is_behind = check_healthy(observed, w, group)
            .is_err_and(|u| u.availability == PodAvailability::Behind);
        (
            w.component,
            w.group,
            w.component == ClusterComponent::Broker && master == Some(&w.pod),
            !is_behind,
        )
    });
    (pods, groups)
}

fn group_of<'a>(
    groups: &'a [ObservedBrokerGroup],
    wanted: &DesiredPod,
) -> Option<&'a ObservedBrokerGroup> {
    (wanted.component == ClusterComponent::Broker)
        .then(|| groups.iter().find(|group| group.group == wanted.group))
        .flatten()
}

/// Why a pod has to restart, if it has to.
fn restart_reason(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &ObservedCluster,
    pod: &ObservedPod,
    revision: &str,
) -> Option<String> {
    // Its container would read the old file again, but only after a growing pause.
    if pod.trouble.is_some() && cluster.rollout.failed_pods.contains(&pod.uid) {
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

fn restart_state(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &ObservedCluster,
    gate: &SafetyGate<'_>,
    wanted: &DesiredPod,
) -> PodRestartState {
    let Some(pod) = observed.pod(&wanted.pod).filter(|pod| !pod.terminating) else {
        return PodRestartState::Away;
    };
    let Some(revision) = target_revision(observed.stateful_set(&wanted.stateful_set)) else {
        return PodRestartState::RevisionPending;
    };
    let replacement = pools::replaces_volume(cluster, pod)
        .then(|| gate.check(GatedStep::ReplaceVolume(wanted, pod)));
    let (why, may_replace) = match (
        restart_reason(cluster, objects, observed, pod, &revision),
        replacement,
    ) {
        (None, None) => return PodRestartState::UpToDate,
        (Some(why), None) => (why, Ok(())),
        // A restart with its old volume may repair the pod, and the group with it.
        (Some(why), Some(Err(_))) if !pod.ready => (why, Ok(())),
        (_, Some(passed)) => (pools::RESTART_REASON.to_owned(), passed),
    };
    let is_forced = pod.restart == Some(PodRestartUrgency::Now);
    let restart = PodRestart {
        pod: pod.name.clone(),
        evict: pod.ready && !is_forced,
        uid: pod.uid.clone(),
        why,
        stateful_set: wanted.stateful_set.clone(),
        revision,
    };
    let mut passed = gate.check(GatedStep::StopPod(wanted)).and(may_replace);
    if !is_forced && wanted.component == ClusterComponent::Broker {
        passed = passed.and_then(|()| gate.check(GatedStep::RestartBroker(wanted, pod)));
    }
    match passed {
        Err(blocker) => PodRestartState::Blocked(restart, blocker),
        Ok(()) if is_forced => PodRestartState::Forced(restart),
        Ok(()) => PodRestartState::Due(restart),
    }
}

/// The first restart of a pod that serves nobody, the least harmful first: a server that cannot
/// run, then one whose sidecar fails, then one that is not ready.
fn next_repair<'a>(pods: &'a [ClassifiedPod<'_>]) -> Option<&'a PodRestart> {
    let first = |is_kind: fn(&ObservedPod) -> bool| {
        pods.iter()
            .find(|own| own.repair().is_some() && own.pod.is_some_and(is_kind))
    };
    if let Some(broken) = first(|pod| pod.trouble.is_some() && pod.server.is_none()) {
        return broken.repair();
    }
    let name_servers_are_healthy = pods.iter().all(|p| p.is_broker() || p.unhealthy.is_none());
    // If a pod is unhealthy with the new settings, more restarts of its kind would spread that.
    let may_restart = |own: &&ClassifiedPod<'_>| {
        let mut same_kind = pods.iter().filter(|p| p.is_broker() == own.is_broker());
        (!own.is_broker() || name_servers_are_healthy)
            && !same_kind
                .any(|p| matches!(p.state, PodRestartState::UpToDate) && p.unhealthy.is_some())
    };
    if let Some(own) = first(|pod| pod.trouble.is_some()).filter(may_restart) {
        return own.repair();
    }
    let unready = first(|pod| pod.trouble.is_none()).filter(may_restart)?;
    // The leader restarts last, whether it is ready or not.
    let followers_first = unready
        .group
        .is_some_and(|g| g.elected.is_some() || g.failover.is_some() && unready.is_master);
    pods.iter()
        .take_while(|own| followers_first && own.wanted != unready.wanted)
        .filter(|own| own.wanted.stateful_set == unready.wanted.stateful_set)
        .find_map(ClassifiedPod::regular_restart)
        .or(unready.repair())
}

/// The brokers that work and restart now: the next one of a group, or of several groups.
fn next_brokers(
    cluster: &ValidatedClusterSpec,
    gate: &SafetyGate<'_>,
    pods: &[ClassifiedPod<'_>],
) -> Vec<PodRestart> {
    let mut candidates: Vec<RestartCandidate> = Vec::new();
    let mut proven = RestartCanaryStatus::default();
    for own in pods.iter().filter(|own| own.is_broker()) {
        let group = own.wanted.group;
        let is_master = own.is_master;
        if let Some(restart) = own.regular_restart().cloned()
            && candidates.last().is_none_or(|last| last.group != group)
        {
            candidates.push(RestartCandidate {
                group,
                is_master,
                restart,
            });
        }
        if matches!(own.state, PodRestartState::UpToDate)
            && own.unhealthy.is_none()
            && own.pod.is_some_and(|pod| !pod.ignored)
        {
            proven.master |= is_master;
            proven.slave |= !is_master;
        }
    }
    if candidates.is_empty() {
        return Vec::new();
    }
    parallel_restart::choose(cluster, gate, candidates, proven)
}

pub(super) fn plan_rolling_restart(
    cluster: &ValidatedClusterSpec,
    objects: &DesiredKubeObjects,
    observed: &ObservedCluster,
) -> RollingRestartPlan {
    let gate = SafetyGate::new(cluster, observed);
    let (order, groups) = restart_order(cluster, observed);
    let mut pods = Vec::from_iter(order.into_iter().map(|wanted| {
        let pod = observed.pod(&wanted.pod);
        let group = group_of(&groups, &wanted);
        let is_ignored = pod.is_some_and(|pod| pod.ignored);
        let role = configured_role(cluster, wanted.group, wanted.ordinal);
        ClassifiedPod {
            pod,
            group,
            unhealthy: check_healthy(observed, &wanted, group)
                .err()
                .filter(|_| !is_ignored),
            is_master: group.is_some_and(|group| group.master.as_ref() == Some(&wanted.pod))
                || role == Some(BrokerStatusRole::Master),
            state: restart_state(cluster, objects, observed, &gate, &wanted),
            wanted,
        }
    }));
    let outdated = Vec::from_iter(pods.iter().filter_map(|own| match &own.state {
        PodRestartState::Blocked(restart, _)
        | PodRestartState::Forced(restart)
        | PodRestartState::Due(restart) => Some(OutdatedPod {
            pod: restart.pod.clone(),
            why: restart.why.clone(),
        }),
        _ => None,
    }));
    // A group without a spare member may need the restart of its ignored one first.
    let comes_first = |own: &ClassifiedPod<'_>| match &own.state {
        PodRestartState::Due(_) => !own.restarts_last(),
        PodRestartState::Blocked(_, blocker) => {
            !own.restarts_last() && blocker.risk != StepRisk::Quorum
        }
        _ => false,
    };
    if pods.iter().any(comes_first) {
        for own in &mut pods {
            if own.restarts_last() && matches!(own.state, PodRestartState::Due(_)) {
                own.state = PodRestartState::Deferred;
            }
        }
    }
    let forced = pods.iter().find_map(|own| match &own.state {
        PodRestartState::Forced(restart) => Some(restart),
        _ => None,
    });
    let unfinished = pods.iter().find_map(ClassifiedPod::unfinished_step);
    let mut delay = pods.iter().find_map(ClassifiedPod::delays_others).cloned();
    let name_server = pods
        .iter()
        .filter(|own| !own.is_broker())
        .find_map(ClassifiedPod::regular_restart)
        .filter(|_| !pods.iter().any(ClassifiedPod::delays_name_servers));

    let restarts = if forced.is_some() || unfinished.is_some() {
        Vec::from_iter(forced.cloned())
    } else if let Some(repair) = next_repair(&pods) {
        vec![repair.clone()]
    } else if let Some(name_server) = name_server {
        let passed = gate.check(GatedStep::RestartNameServer(&outdated));
        delay = passed.err().map(|blocker| blocker.why);
        Vec::from_iter(delay.is_none().then(|| name_server.clone()))
    } else if delay.is_none() {
        next_brokers(cluster, &gate, &pods)
    } else {
        Vec::new()
    };

    let blocker = |is_quorum: bool| {
        pods.iter().find_map(|own| match &own.state {
            PodRestartState::Blocked(_, blocker)
                if (blocker.risk == StepRisk::Quorum) == is_quorum =>
            {
                Some(blocker.why.clone())
            }
            _ => None,
        })
    };
    let wait = match (unfinished, blocker(true).filter(|_| restarts.is_empty())) {
        // If a pod is missing for long, the message also says how many members are left.
        (Some(step), Some(risk)) => (WaitReason::PodsNotReady, Some(format!("{step}; {risk}"))),
        (None, Some(risk)) => (WaitReason::QuorumAtRisk, Some(risk)),
        (step, None) => (
            WaitReason::PodsNotReady,
            step.or(delay).or_else(|| blocker(false)),
        ),
    };
    RollingRestartPlan {
        restarts,
        outdated,
        waiting: Waits::from_iter([wait]),
    }
}
