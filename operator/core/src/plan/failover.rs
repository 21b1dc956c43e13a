//! Turns failover on and off in a running cluster, and decides when a master hands over.
//!
//! The records of the StatefulSets say how far this has come. Each step begins only when all pods
//! are healthy and have their current settings, so only one group is interrupted at a time.
//!
//! On: the name servers get the controller. Then all brokers of a group restart together. Their
//! first election waits for all of them, and takes the longest log.
//!
//! Off: the first broker of a group becomes its master, and the others restart as its slaves. Only
//! if it is still the master when none of them can be elected any more, it gets its fixed role,
//! too. Otherwise the group goes back. Invariant: a fixed master never runs beside an elected one,
//! and it has every message of the last one. The name servers come last.

use protocol::controller::ReplicaFailoverStatus;

use super::gate::{GatedStep, SafetyGate};
use super::group::{ObservedBrokerGroup, ObservedReplica};
use super::update::build_effective;
use super::{
    DesiredPod, ObservedCluster, ObservedPod, PlannedMembershipChange, PlannedMembershipStep,
    PodRestart, RefusalReason, RejectedSpecChange, check_healthy, desired_pods,
    plan_rolling_restart, target_revision,
};
use crate::api::DataDurability;
use crate::build::{CONTROLLER_PEERS, ClusterComponent, ENABLE_CONTROLLER_MODE};
use crate::names;
use crate::validate::{FailoverStage, ValidatedClusterSpec};

/// A value in the file of a pod. Files are applied before the record of their StatefulSet.
pub(super) fn file_value<'a>(
    observed: &'a ObservedCluster,
    set: &str,
    ordinal: i32,
    key: &str,
) -> Option<&'a str> {
    let files = observed.config_files.get(set)?;
    let mut lines = files.get(&format!("{set}-{ordinal}.conf"))?.lines();
    lines.find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

fn exists(observed: &ObservedCluster, set: &str) -> bool {
    observed.stateful_set(set).is_some()
        || observed.config_files.contains_key(set)
        || observed.claim_record(set).is_some()
}

/// The number of name servers that are configured to host the controller.
pub fn recorded_controllers(cluster: &str, observed: &ObservedCluster) -> Option<i32> {
    let set = names::name_server(cluster);
    let in_file = || {
        let peers = file_value(observed, &set, 0, CONTROLLER_PEERS)?;
        peers.split(';').count().try_into().ok()
    };
    let recorded = match observed.records.get(&set) {
        Some(record) => record.controllers,
        None => observed
            .claims
            .values()
            .find_map(|claim| claim.kept_record()?.controllers),
    };
    recorded
        .or_else(in_file)
        .filter(|count| (1..=crate::api::MAX_NAME_SERVERS).contains(count))
}

pub(super) fn recorded_stage(observed: &ObservedCluster, set: &str) -> FailoverStage {
    let is_on = |ordinal| file_value(observed, set, ordinal, ENABLE_CONTROLLER_MODE).is_some();
    let recorded = observed
        .records
        .get(set)
        .map(|r| r.failover_stage)
        .or_else(|| Some(observed.claim_record(set)?.failover_stage));
    match recorded.filter(|stage| *stage != FailoverStage::Off) {
        Some(stage) => stage,
        None if is_on(1) => FailoverStage::On(DataDurability::Required),
        None if is_on(0) => FailoverStage::Leaving,
        None => FailoverStage::Off,
    }
}

/// Stores in `cluster` how far failover has come. Refuses another number of name servers.
pub(super) fn recall(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<RejectedSpecChange> {
    let recorded = recorded_controllers(&cluster.name, observed);
    let is_new = !exists(observed, &names::name_server(&cluster.name));
    let failover = &mut cluster.failover;
    for group in cluster.broker.group_numbers() {
        let set = names::broker_group(&cluster.name, group);
        let stage = match recorded_stage(observed, &set) {
            // The durability is changed in running brokers.
            FailoverStage::On(_) | FailoverStage::Leaving if failover.is_wanted() => {
                failover.wanted
            }
            _ if !exists(observed, &set) && (is_new || recorded.is_some()) => failover.wanted,
            stage => stage,
        };
        failover.set_stage(group, stage);
    }
    let mut pods = observed.staying_pods();
    failover.has_unsigned_brokers = cluster.security.authentication.is_some()
        && pods.any(|pod| names::group_of(&pod.name).is_some() && pod.signs.is_none());
    let recorded = recorded?;
    let asked = cluster.name_server.replicas;
    failover.controllers = Some(recorded);
    cluster.name_server.replicas = recorded;
    (failover.is_wanted() && asked != recorded).then(|| RejectedSpecChange {
        reason: RefusalReason::NameServerChangeRefused,
        message: format!(
            "{recorded} name servers elect the masters, and {asked} are asked for: remove spec.broker.failover, wait until that is done, and add it again"
        ),
    })
}

/// The next step towards the spec, apart from what is stored in the cluster.
#[derive(Default)]
pub(super) struct FailoverRolloutPlan {
    pub(super) step: Option<PlannedMembershipStep>,
    pub(super) waiting: Option<String>,
}

/// Takes the next step towards what the spec asks for, and stores that in `cluster`.
pub(super) fn advance(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> FailoverRolloutPlan {
    if cluster.failover.is_settled() {
        return FailoverRolloutPlan::default();
    }
    let staged = cluster.failover.staged.clone();
    let is_leaving = |(_, stage): &(&i32, &FailoverStage)| **stage == FailoverStage::Leaving;
    let next = staged.iter().find(is_leaving).or(staged.first_key_value());
    let mut step = None;
    let (what, outcome) = match next {
        None => (
            "off in the name servers".to_owned(),
            check_unused(cluster, observed).map(|()| cluster.failover.controllers = None),
        ),
        Some((&group, &stage)) => {
            let seen = ObservedBrokerGroup::observe(cluster, observed, group);
            let (direction, next) = match stage {
                FailoverStage::Off => ("on", turn_on(cluster, observed, &seen)),
                FailoverStage::On(_) => ("off", turn_off(cluster, observed, &seen, &mut step)),
                FailoverStage::Leaving => ("off", finish_leaving(observed, &seen)),
            };
            debug_assert!(
                next != Ok(FailoverStage::Off)
                    || seen
                        .brokers
                        .iter()
                        .filter(|broker| (broker.ordinal > 0) == (stage == FailoverStage::Leaving))
                        .filter_map(|broker| observed.pod(&broker.pod)?.failover_status())
                        .all(|member| member.state.is_none()),
                "group {group} gets a fixed master beside an elected one"
            );
            let outcome = next.map(|stage| cluster.failover.set_stage(group, stage));
            (format!("{direction} in {}", seen.name), outcome)
        }
    };
    let waiting = Some(match outcome {
        Ok(()) => format!("failover is being turned {what}"),
        Err(why) => format!("failover is not turned {what} yet: {why}"),
    });
    FailoverRolloutPlan { step, waiting }
}

/// Whether no broker needs the controller any more. An unhealthy name server may be the reason why
/// failover was removed.
fn check_unused(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Result<(), String> {
    let pods = desired_pods(cluster).into_iter();
    let mut brokers = pods.filter(|pod| pod.component == ClusterComponent::Broker);
    let runs_failover = |name: &str| observed.pod(name).and_then(ObservedPod::runs_failover);
    if brokers.all(|broker| runs_failover(&broker.pod) == Some(false)) {
        return Ok(());
    }
    check_quiet(cluster, observed)
}

/// Whether all pods are healthy and have their current settings.
fn check_quiet(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Result<(), String> {
    let (objects, _) = build_effective(cluster, observed);
    let roll = plan_rolling_restart(cluster, &objects, observed);
    let outdated = || Some(format!("{} is to be restarted", roll.outdated.first()?.pod));
    let waiting = roll.waiting.message().map(str::to_owned);
    waiting.or_else(outdated).map_or(Ok(()), Err)
}

/// The same, and every broker of this group has caught up, even one that a user lets rolling
/// restarts ignore. They may all be stopped.
fn check_caught_up(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Result<(), String> {
    let set = names::broker_group(&cluster.name, group.group);
    let may_stop = SafetyGate::new(cluster, observed).check(GatedStep::StopPods(&set));
    may_stop.map_err(|blocker| blocker.why)?;
    check_quiet(cluster, observed)?;
    desired_pods(cluster)
        .iter()
        .filter(|pod| pod.component == ClusterComponent::Broker && pod.group == group.group)
        .try_for_each(|pod| check_healthy(observed, pod, Some(group)))
        .map_err(|unhealthy| unhealthy.why)
}

fn turn_on(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Result<FailoverStage, String> {
    check_caught_up(cluster, observed, group)?;
    if cluster.broker.staged.contains_key(&group.group) {
        return Err("its size is changing".to_owned());
    }
    let Some((_, controller)) = observed.controller() else {
        return Err(NO_CONTROLLER.to_owned());
    };
    // Its in-sync set says nothing about what was sent since.
    let mut rows = controller.iter();
    if rows.any(|row| row.broker_name == group.name && row.state.is_some()) {
        return Err("the controller has not forgotten its last election".to_owned());
    }
    Ok(cluster.failover.wanted)
}

const NO_CONTROLLER: &str = "the name servers have not elected a leader of their controller";

fn turn_off(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    step: &mut Option<PlannedMembershipStep>,
) -> Result<FailoverStage, String> {
    // A user may give up before the first election. The first broker then still has everything.
    let is_unelected =
        |member: &ReplicaFailoverStatus| member.state.is_none() && member.report.log_id.is_none();
    let is_untouched = |name: &str| {
        observed.pod(name).is_some_and(|pod| {
            pod.runs_failover() == Some(false) || pod.failover_status().is_some_and(is_unelected)
        })
    };
    // The election may be waiting for a broker that does not come back.
    let has_no_election = observed.controller().is_some_and(|(_, rows)| {
        rows.iter()
            .all(|row| row.broker_name != group.name || row.state.is_none())
    });
    let witnesses = if has_no_election { 1 } else { usize::MAX };
    if group
        .brokers
        .iter()
        .take(witnesses)
        .all(|broker| is_untouched(&broker.pod))
    {
        return Ok(FailoverStage::Off);
    }
    check_caught_up(cluster, observed, group)?;
    if observed.controller().is_none() {
        return Err(NO_CONTROLLER.to_owned());
    }
    let first = names::broker_pod(&cluster.name, group.group, 0);
    if group.master.as_ref() == Some(&first) {
        return Ok(FailoverStage::Leaving);
    }
    *step = promotion(observed, group, &first, "failover is being turned off");
    Err(format!("{first} is not the master"))
}

fn finish_leaving(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Result<FailoverStage, String> {
    let Some((first, slaves)) = group.brokers.split_first() else {
        return Ok(FailoverStage::Off);
    };
    let runs_failover = |pod: &str| observed.pod(pod).and_then(ObservedPod::runs_failover);
    let leads = group.master.as_ref() == Some(&first.pod);
    if !leads && group.master.is_none() && runs_failover(&first.pod).is_none() {
        return Err(format!("{} does not answer", first.pod));
    }
    if !leads {
        return Ok(FailoverStage::On(DataDurability::Required));
    }
    match slaves
        .iter()
        .find(|slave| runs_failover(&slave.pod) != Some(false))
    {
        Some(slave) => Err(format!("{} does not run as a slave", slave.pod)),
        None => Ok(FailoverStage::Off),
    }
}

/// Whether a broker runs with a fixed role although it should be in controller mode, or the
/// reverse.
pub(super) fn changes_mode(
    cluster: &ValidatedClusterSpec,
    wanted: &DesiredPod,
    pod: &ObservedPod,
) -> bool {
    let applies = cluster.failover.applies_to(wanted.group, wanted.ordinal);
    wanted.component == ClusterComponent::Broker && pod.runs_failover() == Some(!applies)
}

/// The brokers that change their mode. They need each other, so none waits until another is
/// healthy, and they are not evicted.
pub(super) fn mode_restarts(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Vec<PodRestart> {
    let gate = SafetyGate::new(cluster, observed);
    let restart = |wanted: DesiredPod| {
        let pod = observed.pod(&wanted.pod)?;
        if pod.terminating || !changes_mode(cluster, &wanted, pod) {
            return None;
        }
        gate.check(GatedStep::ChangeMode(&wanted)).ok()?;
        let is_on = cluster.failover.applies_to(wanted.group, wanted.ordinal);
        Some(PodRestart {
            evict: false,
            uid: pod.uid.clone(),
            why: format!("failover is turned {}", if is_on { "on" } else { "off" }),
            revision: target_revision(observed.stateful_set(&wanted.stateful_set))?,
            pod: wanted.pod,
            stateful_set: wanted.stateful_set,
        })
    };
    let pods = desired_pods(cluster).into_iter();
    pods.filter_map(restart).collect()
}

fn promotion(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    pod: &str,
    why: &str,
) -> Option<PlannedMembershipStep> {
    Some(PlannedMembershipStep {
        group: group.name.clone(),
        leader: observed.controller()?.0.name.clone(),
        change: PlannedMembershipChange::Promote {
            id: observed.pod(pod)?.failover_status()?.report.id,
            pod: pod.to_owned(),
        },
        why: why.to_owned(),
    })
}

/// A healthy slave or follower that stays and takes messages.
pub(super) fn successor<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &'a ObservedBrokerGroup,
) -> Option<&'a ObservedReplica> {
    group.brokers.iter().find(|broker| {
        broker.in_sync == Some(true)
            && group.master.as_ref() != Some(&broker.pod)
            && broker.ordinal < cluster.broker.replicas_per_group
            && !cluster.broker.fenced.contains(&broker.pod)
            && observed.pod(&broker.pod).is_some_and(|pod| pod.ready)
    })
}

/// Lets the master of a group hand over to its [`successor`], if there is one.
pub(super) fn switchover(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    why: &str,
) -> Option<PlannedMembershipStep> {
    let successor = successor(cluster, observed, group)?;
    promotion(observed, group, &successor.pod, why)
}

/// The switchover that comes before these restarts, if a master is among them.
pub(super) fn switchover_before(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
) -> Option<PlannedMembershipStep> {
    restarts.iter().filter(|r| r.evict).find_map(|restart| {
        let group = ObservedBrokerGroup::observe(cluster, observed, names::group_of(&restart.pod)?);
        let why = format!("{} is to be restarted", restart.pod);
        (group.master.as_ref() == Some(&restart.pod))
            .then(|| switchover(cluster, observed, &group, &why))?
    })
}

/// Lets the controller forget a group that was removed or has fixed roles again.
pub(super) fn forget_unused(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<PlannedMembershipStep> {
    let (name_server, controller) = observed.controller()?;
    let is_unused = |name: &str| {
        let group = cluster.broker.group_named(name)?;
        Some(
            !cluster.broker.groups.contains_key(&group)
                || cluster.failover.stage(group) == FailoverStage::Off,
        )
    };
    let row = controller.iter().find(|row| {
        row.cluster == cluster.cluster_name
            && row.state.is_some()
            && !row.members.values().any(|member| member.is_alive)
            && is_unused(&row.broker_name) == Some(true)
    })?;
    Some(PlannedMembershipStep {
        group: row.broker_name.clone(),
        leader: name_server.name.clone(),
        change: PlannedMembershipChange::Forget,
        why: "its master is not elected any more".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::build::password_rotation_of;
    use crate::fixtures::{cluster, healthy};
    use crate::plan::{ObservedPod, plan};

    #[test]
    fn a_name_server_restarts_when_the_last_one_has_joined_the_controller() {
        let cluster = cluster(json!({"mode": "2m-2s-sync", "broker": {"failover": {}}}));
        let mut observed = healthy(&cluster);
        let report = |pod: &mut ObservedPod| pod.server.as_mut().unwrap().controller = Some(vec![]);
        for pod in &mut observed.pods[1..3] {
            pod.revision = None;
            report(pod);
        }
        observed.pods[3..]
            .iter_mut()
            .for_each(|broker| broker.ignored = true);
        let waits = plan(&cluster, &observed);
        assert_eq!(waits.disruption, None);
        assert_eq!(
            waits.waiting.message().unwrap(),
            "demo-namesrv-2 has not joined the controller yet"
        );

        report(&mut observed.pods[0]);
        assert_eq!(
            plan(&cluster, &observed).restarts()[0].pod,
            "demo-namesrv-1"
        );
    }

    #[test]
    fn the_controller_asks_for_a_user_when_all_brokers_sign() {
        let spec = |security: Value| {
            cluster(json!({"mode": "2m-2s-sync", "broker": {"failover": {}}, "security": security}))
        };
        let open = spec(Value::Null);
        let secured = spec(json!({"authentication": {}}));
        let name_servers = |observed| {
            let mut records = plan(&secured, &observed).objects.records;
            let applied = records.remove("demo-namesrv").unwrap().applied;
            let signs = password_rotation_of(&applied.template.spec.unwrap());
            (signs, applied.stages)
        };
        let before = name_servers(healthy(&open));
        let after = name_servers(healthy(&secured));
        assert_eq!((before.0, after.0), (None, Some(secured.security.signs)));
        assert_ne!(before.1, after.1, "the step would wait for an update");
    }
}
