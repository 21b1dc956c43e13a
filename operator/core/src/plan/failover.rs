//! Turns failover on and off in a running cluster, and decides when a master hands its role over to
//! another broker.
//!
//! The records of the StatefulSets track the progress. Each step begins only when all pods are
//! healthy and have their current settings, so only one group is interrupted at a time.
//!
//! To turn failover on, the name servers first start hosting the controller. Then all brokers of a
//! group restart together. The group's first election waits for all its brokers, and picks the
//! broker with the longest log.
//!
//! To turn failover off, the first broker of a group becomes the master, and the others restart as
//! its slaves. Once none of the others can be elected any more, the first broker gets its fixed
//! role, provided that it is still the master. If it is not, the group returns to failover. As the
//! last step, the name servers stop hosting the controller.
//!
//! Invariant: a fixed master never runs at the same time as an elected master, and it has every
//! message of the last elected master.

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

/// Returns the value of `key` in the config file of a pod. Config files are applied before the
/// record of their StatefulSet, so they may be newer than the record.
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

/// Whether a StatefulSet, its config files or its retained claims exist.
fn exists(observed: &ObservedCluster, set: &str) -> bool {
    observed.stateful_set(set).is_some()
        || observed.config_files.contains_key(set)
        || observed.claim_record(set).is_some()
}

/// The number of name servers that are configured to host the controller.
pub fn recorded_controllers(cluster: &str, observed: &ObservedCluster) -> Option<i32> {
    let set = names::name_server(cluster);
    let count_in_file = || {
        let peers = file_value(observed, &set, 0, CONTROLLER_PEERS)?;
        peers.split(';').count().try_into().ok()
    };
    let recorded_count = match observed.records.get(&set) {
        Some(record) => record.controllers,
        None => observed
            .claims
            .values()
            .find_map(|claim| claim.kept_record()?.controllers),
    };

    recorded_count
        .or_else(count_in_file)
        .filter(|count| (1..=crate::api::MAX_NAME_SERVERS).contains(count))
}

/// Returns the failover stage of a broker group. The stage is read from the record of the group's
/// StatefulSet, or else from the retained volume claims. If no stage other than `Off` is recorded
/// there, the config files decide, because they may be newer.
pub(super) fn recorded_stage(observed: &ObservedCluster, set: &str) -> FailoverStage {
    let has_failover_config =
        |ordinal| file_value(observed, set, ordinal, ENABLE_CONTROLLER_MODE).is_some();
    let stage_in_record = observed
        .records
        .get(set)
        .map(|r| r.failover_stage)
        .or_else(|| Some(observed.claim_record(set)?.failover_stage));

    // `On` configures all brokers for failover, and `Leaving` only the first one. So the files of
    // the first two brokers tell the stages apart.
    match stage_in_record.filter(|stage| *stage != FailoverStage::Off) {
        Some(stage) => stage,
        None if has_failover_config(1) => FailoverStage::On(DataDurability::Required),
        None if has_failover_config(0) => FailoverStage::Leaving,
        None => FailoverStage::Off,
    }
}

/// Restores the recorded progress of failover in `cluster`:
/// - the stage of each group;
/// - whether any broker still sends unsigned requests;
/// - the number of name servers that host the controller.
///
/// Returns a refusal if the spec changes the number of name servers while failover is still
/// requested. Otherwise returns `None`.
pub(super) fn recall(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<RejectedSpecChange> {
    let controller_count = recorded_controllers(&cluster.name, observed);
    let is_new_cluster = !exists(observed, &names::name_server(&cluster.name));
    let failover = &mut cluster.failover;

    for group in cluster.broker.group_numbers() {
        let stateful_set = names::broker_group(&cluster.name, group);
        let stage = match recorded_stage(observed, &stateful_set) {
            // The group has failover, and the spec asks for it. At most the data durability
            // differs, and running brokers can change that. So go straight to the wanted stage.
            FailoverStage::On(_) | FailoverStage::Leaving if failover.is_wanted() => {
                failover.wanted
            }
            // A new group skips the rollout and starts in the wanted stage. That requires name
            // servers that are new too, or that already host the controller.
            _ if !exists(observed, &stateful_set)
                && (is_new_cluster || controller_count.is_some()) =>
            {
                failover.wanted
            }
            stage => stage,
        };
        failover.set_stage(group, stage);
    }

    // Only broker pods belong to a group. A broker without `password_rotation` has no password with
    // which to sign its requests.
    let is_unsigned_broker =
        |pod: &ObservedPod| names::group_of(&pod.name).is_some() && pod.password_rotation.is_none();
    failover.has_unsigned_brokers = cluster.security.authentication.is_some()
        && observed.staying_pods().any(is_unsigned_broker);

    // The number of name servers is fixed for as long as they host the controller, so the recorded
    // number overrides the spec.
    // Without a recorded number, the name servers host no controller and nothing is refused.
    let recorded_count = controller_count?;
    let requested_count = cluster.name_server.replicas;
    failover.controllers = Some(recorded_count);
    cluster.name_server.replicas = recorded_count;
    (failover.is_wanted() && requested_count != recorded_count).then(|| RejectedSpecChange {
        reason: RefusalReason::NameServerChangeRefused,
        message: format!(
            "{recorded_count} name servers elect the masters, but the spec asks for {requested_count}: remove spec.broker.failover, wait until that is done, and add it again"
        ),
    })
}

/// The next step in turning failover on or off. This plan does not contain the groups' new failover
/// stages, because [`advance`] stores those directly in the cluster's spec.
#[derive(Default)]
pub(super) struct FailoverRolloutPlan {
    pub(super) step: Option<PlannedMembershipStep>,
    pub(super) waiting: Option<String>,
}

/// Takes the next step in turning failover on or off, and stores the new stage in `cluster`.
///
/// One call advances one broker group. Once no group uses failover any more, a last call removes
/// the controller from the name servers.
///
/// Until the rollout has finished, the returned plan has a status message that says what is
/// happening, or what the rollout waits for.
pub(super) fn advance(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> FailoverRolloutPlan {
    if cluster.failover.is_settled() {
        return FailoverRolloutPlan::default();
    }

    // `staged` holds the groups that have not reached the requested stage. Prefer a group that is
    // halfway through turning failover off (`Leaving`), so that it finishes before another group
    // begins.
    let staged = &cluster.failover.staged;
    let next_group = staged
        .iter()
        .find(|(_, stage)| **stage == FailoverStage::Leaving)
        .or(staged.first_key_value())
        .map(|(group_number, stage)| (*group_number, *stage));

    // `change_text` completes the status message, as in "failover is being turned on in broker-0".
    // `outcome` is `Ok` if the rollout has advanced, and otherwise holds the reason for waiting.
    let mut membership_step = None;
    let (change_text, outcome) = match next_group {
        Some((group_number, stage)) => {
            let group = ObservedBrokerGroup::observe(cluster, observed, group_number);
            let (direction, next_stage) = match stage {
                FailoverStage::Off => ("on", turn_on(cluster, observed, &group)),
                FailoverStage::On(_) => (
                    "off",
                    turn_off(cluster, observed, &group, &mut membership_step),
                ),
                FailoverStage::Leaving => ("off", finish_leaving(observed, &group)),
            };
            debug_assert!(
                next_stage != Ok(FailoverStage::Off) || !has_seen_election(observed, &group, stage),
                "group {group_number} gets a fixed master beside an elected one"
            );
            let outcome = next_stage.map(|stage| cluster.failover.set_stage(group_number, stage));
            (format!("{direction} in {}", group.name), outcome)
        }
        // No group is left to advance. The rollout is unfinished only because the name servers
        // still host the unused controller, so remove it.
        None => {
            let outcome = check_controller_unused(cluster, observed);
            if outcome.is_ok() {
                cluster.failover.controllers = None;
            }
            ("off in the name servers".to_owned(), outcome)
        }
    };

    let waiting = Some(match outcome {
        Ok(()) => format!("failover is being turned {change_text}"),
        Err(why) => format!("failover is not turned {change_text} yet: {why}"),
    });
    FailoverRolloutPlan {
        step: membership_step,
        waiting,
    }
}

/// Whether a broker of the group has seen an election, so that the group cannot use fixed roles. If
/// `stage` is `Leaving`, only the slaves are checked. Otherwise only the first broker is checked.
fn has_seen_election(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    stage: FailoverStage,
) -> bool {
    group
        .brokers
        .iter()
        .filter(|broker| (broker.ordinal > 0) == (stage == FailoverStage::Leaving))
        .filter_map(|broker| observed.pod(&broker.pod)?.failover_status())
        .any(|member| member.state.is_some())
}

/// Checks that no broker needs the controller any more.
///
/// If all brokers report fixed roles, the name servers need not be healthy: an unhealthy name
/// server may be the reason why the user removed failover.
fn check_controller_unused(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Result<(), String> {
    let pods = desired_pods(cluster).into_iter();
    let mut brokers = pods.filter(|pod| pod.component == ClusterComponent::Broker);
    let runs_failover = |name: &str| observed.pod(name).and_then(ObservedPod::runs_failover);
    if brokers.all(|broker| runs_failover(&broker.pod) == Some(false)) {
        return Ok(());
    }
    check_settled(cluster, observed)
}

/// Checks that all pods are healthy and have their current settings.
fn check_settled(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Result<(), String> {
    let (objects, _) = build_effective(cluster, observed);
    let roll = plan_rolling_restart(cluster, &objects, observed);

    if let Some(why) = roll.waiting.message() {
        return Err(why.to_owned());
    }
    match roll.outdated.first() {
        Some(outdated) => Err(format!("{} is to be restarted", outdated.pod)),
        None => Ok(()),
    }
}

/// Checks that all brokers of a group may be stopped together.
///
/// All pods of the cluster must be healthy and have their current settings. Every broker of the
/// group must have caught up. This applies even to a broker that the user has marked as ignored for
/// rolling restarts.
fn check_caught_up(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Result<(), String> {
    let set = names::broker_group(&cluster.name, group.group);
    let may_stop = SafetyGate::new(cluster, observed).check(GatedStep::StopPods(&set));
    may_stop.map_err(|blocker| blocker.why)?;
    check_settled(cluster, observed)?;

    desired_pods(cluster)
        .iter()
        .filter(|pod| pod.component == ClusterComponent::Broker && pod.group == group.group)
        .try_for_each(|pod| check_healthy(observed, pod, Some(group)))
        .map_err(|unhealthy| unhealthy.why)
}

/// Turns failover on for a group that has fixed roles. Returns the group's new failover stage, or
/// the reason why the group must wait.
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
    // The controller must not have any state for this group. An in-sync set from an earlier
    // election would not show which brokers have the messages that were sent since then.
    if controller
        .iter()
        .any(|row| row.broker_name == group.name && row.state.is_some())
    {
        return Err("the controller has not forgotten its last election".to_owned());
    }

    Ok(cluster.failover.wanted)
}

const NO_CONTROLLER: &str = "the name servers have not elected a leader of their controller";

/// Returns the next stage of a group that is turning failover off, or the reason why the group must
/// wait.
///
/// Without failover, the group's first broker is its fixed master. If another broker is the master
/// now, this function sets `promotion_step` to the promotion of the first broker.
fn turn_off(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    promotion_step: &mut Option<PlannedMembershipStep>,
) -> Result<FailoverStage, String> {
    // The user may remove failover before the first election. The first broker then still has every
    // message, so the group can return to fixed roles at once.
    if precedes_first_election(observed, group) {
        return Ok(FailoverStage::Off);
    }

    check_caught_up(cluster, observed, group)?;
    if observed.controller().is_none() {
        return Err(NO_CONTROLLER.to_owned());
    }

    // The first broker will be the fixed master, so it has to be the elected master before the
    // slaves get their fixed roles.
    let first_broker = names::broker_pod(&cluster.name, group.group, 0);
    if group.master.as_ref() == Some(&first_broker) {
        return Ok(FailoverStage::Leaving);
    }
    *promotion_step = promotion(
        observed,
        group,
        &first_broker,
        "failover is being turned off",
    );
    Err(format!("{first_broker} is not the master"))
}

/// Whether a group has not elected a master yet, as far as its brokers and the controller know.
fn precedes_first_election(observed: &ObservedCluster, group: &ObservedBrokerGroup) -> bool {
    let is_unelected =
        |member: &ReplicaFailoverStatus| member.state.is_none() && member.report.log_id.is_none();
    let has_seen_no_election = |broker: &ObservedReplica| {
        observed.pod(&broker.pod).is_some_and(|pod| {
            pod.runs_failover() == Some(false) || pod.failover_status().is_some_and(is_unelected)
        })
    };

    // The first election may be waiting for a broker that never comes back. So if the controller
    // knows of no election, only the first broker has to confirm that it has seen none. Otherwise
    // all brokers have to confirm that.
    let controller_knows_no_election = observed.controller().is_some_and(|(_, rows)| {
        rows.iter()
            .all(|row| row.broker_name != group.name || row.state.is_none())
    });
    if controller_knows_no_election {
        group.brokers.first().is_none_or(has_seen_no_election)
    } else {
        group.brokers.iter().all(has_seen_no_election)
    }
}

/// Continues turning failover off for a group whose slaves are getting their fixed roles. Returns
/// the group's next failover stage, or the reason why the group must wait.
fn finish_leaving(
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
) -> Result<FailoverStage, String> {
    let Some((first_broker, slaves)) = group.brokers.split_first() else {
        return Ok(FailoverStage::Off);
    };
    let runs_failover = |pod: &str| observed.pod(pod).and_then(ObservedPod::runs_failover);

    // If the first broker has lost the master role, the group returns to failover. But if it does
    // not respond and no other master is known, it may still have that role, so wait.
    let is_master = group.master.as_ref() == Some(&first_broker.pod);
    if !is_master && group.master.is_none() && runs_failover(&first_broker.pod).is_none() {
        return Err(format!("{} does not answer", first_broker.pod));
    }
    if !is_master {
        return Ok(FailoverStage::On(DataDurability::Required));
    }

    // The first broker gets its fixed role last, when no slave can be elected any more.
    match slaves
        .iter()
        .find(|slave| runs_failover(&slave.pod) != Some(false))
    {
        Some(slave) => Err(format!("{} does not run as a slave", slave.pod)),
        None => Ok(FailoverStage::Off),
    }
}

/// Whether a broker runs with a fixed role although it should be in controller mode, or vice versa.
pub(super) fn changes_mode(
    cluster: &ValidatedClusterSpec,
    desired: &DesiredPod,
    pod: &ObservedPod,
) -> bool {
    let needs_failover = cluster.failover.applies_to(desired.group, desired.ordinal);
    desired.component == ClusterComponent::Broker && pod.runs_failover() == Some(!needs_failover)
}

/// Returns the restarts of the brokers that enter or leave controller mode.
///
/// These brokers cannot become healthy without each other. So they all restart at once, and their
/// pods are deleted rather than evicted.
pub(super) fn mode_restarts(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Vec<PodRestart> {
    let gate = SafetyGate::new(cluster, observed);
    let restart_of = |desired: DesiredPod| {
        let pod = observed.pod(&desired.pod)?;
        if pod.terminating || !changes_mode(cluster, &desired, pod) {
            return None;
        }
        gate.check(GatedStep::ChangeMode(&desired)).ok()?;

        let is_on = cluster.failover.applies_to(desired.group, desired.ordinal);
        Some(PodRestart {
            evict: false,
            uid: pod.uid.clone(),
            why: format!("failover is turned {}", if is_on { "on" } else { "off" }),
            revision: target_revision(observed.stateful_set(&desired.stateful_set))?,
            pod: desired.pod,
            stateful_set: desired.stateful_set,
        })
    };

    let pods = desired_pods(cluster).into_iter();
    pods.filter_map(restart_of).collect()
}

/// Returns the step that asks the controller to make `pod` the master of its group.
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

/// Returns a broker that can become the next master: a ready slave or follower that is in sync, is
/// not fenced, and is not about to be removed.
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

/// Returns the step in which the master of a group hands over to its [`successor`], if it has one.
pub(super) fn switchover(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    why: &str,
) -> Option<PlannedMembershipStep> {
    let successor = successor(cluster, observed, group)?;
    promotion(observed, group, &successor.pod, why)
}

/// Returns the switchover that has to precede `restarts`, if one of them evicts a master that has a
/// [`successor`].
pub(super) fn switchover_before(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    restarts: &[PodRestart],
) -> Option<PlannedMembershipStep> {
    restarts.iter().filter(|r| r.evict).find_map(|restart| {
        let group = ObservedBrokerGroup::observe(cluster, observed, names::group_of(&restart.pod)?);
        if group.master.as_ref() != Some(&restart.pod) {
            return None;
        }
        let why = format!("{} is to be restarted", restart.pod);
        switchover(cluster, observed, &group, &why)
    })
}

/// Returns the step that makes the controller forget a broker group. A group is forgotten after it
/// has been removed from the cluster, or after it has returned to fixed roles.
pub(super) fn forget_unused(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<PlannedMembershipStep> {
    let (name_server, controller) = observed.controller()?;
    let is_unused = |name: &str| {
        cluster.broker.group_named(name).is_some_and(|group| {
            !cluster.broker.groups.contains_key(&group)
                || cluster.failover.stage(group) == FailoverStage::Off
        })
    };

    // Look for an unused group of this cluster for which the controller still has state. The
    // controller must not see any of the group's members as alive.
    let row = controller.iter().find(|row| {
        row.cluster == cluster.cluster_name
            && row.state.is_some()
            && !row.members.values().any(|member| member.is_alive)
            && is_unused(&row.broker_name)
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
    fn the_controller_requires_authentication_once_all_brokers_sign() {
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
        assert_eq!(
            (before.0, after.0),
            (None, Some(secured.security.password_rotation))
        );
        assert_ne!(before.1, after.1, "the step would wait for an update");
    }
}
