//! Turns failover on and off in a running cluster, and decides when a master hands its role over to
//! another broker.
//!
//! The operator tracks its progress in the record that it keeps for each StatefulSet. Each step
//! begins only when all pods are healthy and have their current settings, so only one group is
//! interrupted at a time.
//!
//! To turn failover on, the name servers first start hosting the controller. Then all brokers of a
//! group restart together. The group's first election waits for all its brokers, and picks the
//! broker with the longest log.
//!
//! To turn failover off, the first broker of a group becomes the master, and the other brokers
//! restart as its slaves. Once none of the slaves can be elected any more, the first broker gets
//! its fixed role. If the first broker has lost the master role by then, the group returns to
//! failover instead. As the last step, the name servers stop hosting the controller.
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

/// Returns the value of `key` in the config file of a pod. The operator applies the config files of
/// a StatefulSet before it updates its record of that StatefulSet. So a config file may be newer
/// than the record.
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

/// Whether the StatefulSet `set` exists, or has left config files or retained claims behind.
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
/// StatefulSet, or else from the retained volume claims. If the recorded stage is missing or `Off`,
/// the stage is derived from the config files, because they may be newer than the record.
pub(super) fn recorded_stage(observed: &ObservedCluster, set: &str) -> FailoverStage {
    let has_failover_config =
        |ordinal| file_value(observed, set, ordinal, ENABLE_CONTROLLER_MODE).is_some();
    let stage_in_record = observed
        .records
        .get(set)
        .map(|r| r.failover_stage)
        .or_else(|| Some(observed.claim_record(set)?.failover_stage));

    // In the stage `On`, all brokers are configured for failover. In the stage `Leaving`, only the
    // first broker is. So the config files of the first two brokers are enough to tell the stages
    // apart.
    match stage_in_record.filter(|stage| *stage != FailoverStage::Off) {
        Some(stage) => stage,
        None if has_failover_config(1) => FailoverStage::On(DataDurability::Required),
        None if has_failover_config(0) => FailoverStage::Leaving,
        None => FailoverStage::Off,
    }
}

/// Stores in `cluster` how far earlier reconciles have come in turning failover on or off. That
/// progress consists of:
/// - the failover stage of each group;
/// - whether any broker still sends unsigned requests;
/// - the number of name servers that host the controller. The controller elects the masters.
///
/// Returns a refusal if the spec changes the number of name servers while failover is still
/// requested. Otherwise returns `None`.
pub(super) fn restore_progress(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> Option<RejectedSpecChange> {
    let controller_count = recorded_controllers(&cluster.name, observed);
    restore_group_stages(cluster, observed, controller_count.is_some());
    let failover = &mut cluster.failover;

    // A pod is a broker if its name has a group number. `password_rotation` names the password with
    // which a broker signs its requests, so a broker without it sends unsigned requests.
    let is_unsigned_broker =
        |pod: &ObservedPod| names::group_of(&pod.name).is_some() && pod.password_rotation.is_none();
    failover.has_unsigned_brokers = cluster.security.authentication.is_some()
        && observed.staying_pods().any(is_unsigned_broker);

    let Some(recorded_count) = controller_count else {
        // The name servers host no controller, so their number may change.
        return None;
    };

    // The number of name servers is fixed for as long as they host the controller, so the recorded
    // number overrides the spec.
    let requested_count = cluster.name_server.replicas;
    failover.controllers = Some(recorded_count);
    cluster.name_server.replicas = recorded_count;
    let is_change_refused = failover.is_wanted() && requested_count != recorded_count;
    is_change_refused.then(|| RejectedSpecChange {
        reason: RefusalReason::NameServerChangeRefused,
        message: format!(
            "{recorded_count} name servers elect the masters, but the spec asks for {requested_count}: remove spec.broker.failover, wait until that is done, and add it again"
        ),
    })
}

/// Sets the failover stage of each broker group in `cluster`. The *stage* says which brokers of the
/// group are configured for failover. A group normally keeps the stage that an earlier reconcile
/// has recorded, because only a step-by-step rollout may move it to the stage that the spec wants.
/// In two cases, however, a group gets the wanted stage at once.
///
/// `has_controller` says whether the name servers already host the controller, which elects the
/// masters.
fn restore_group_stages(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    has_controller: bool,
) {
    let is_new_cluster = !exists(observed, &names::name_server(&cluster.name));
    let failover = &mut cluster.failover;

    for group in cluster.broker.group_numbers() {
        let stateful_set = names::broker_group(&cluster.name, group);
        let recorded = recorded_stage(observed, &stateful_set);

        // Case 1: the group already has failover, and the spec still asks for it. The only setting
        // that the spec can then change is the data durability. Running brokers can change that
        // setting, so it needs no rollout.
        let keeps_failover = recorded != FailoverStage::Off && failover.is_wanted();

        // Case 2: the group is new, and can start with a controller. That requires name servers
        // that are new too, or that already host the controller.
        let is_new_group = !exists(observed, &stateful_set);
        let starts_in_wanted_stage = is_new_group && (is_new_cluster || has_controller);

        let stage = if keeps_failover || starts_in_wanted_stage {
            failover.wanted
        } else {
            recorded
        };
        failover.set_stage(group, stage);
    }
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

    // Prefer a group that is halfway through turning failover off (`Leaving`), so that it finishes
    // before another group begins.
    let unfinished_groups = &cluster.failover.staged;
    let next_group = unfinished_groups
        .iter()
        .find(|(_, stage)| **stage == FailoverStage::Leaving)
        .or(unfinished_groups.first_key_value())
        .map(|(group_number, stage)| (*group_number, *stage));

    match next_group {
        Some((group_number, stage)) => advance_group(cluster, observed, group_number, stage),
        None => remove_unused_controller(cluster, observed),
    }
}

/// Moves a group to its next stage in turning failover on or off, and stores that stage in
/// `cluster`. If the group must wait, its stage stays the same. Returns a status message, and the
/// promotion of a broker to master if the group needs one first.
///
/// The caller passes only a group whose current `stage` is not the desired one. So a group that is
/// `Off` is being turned on, and a group that is `On` is being turned off. `Leaving` is the stage
/// between `On` and `Off`.
fn advance_group(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
    group_number: i32,
    stage: FailoverStage,
) -> FailoverRolloutPlan {
    let group = ObservedBrokerGroup::observe(cluster, observed, group_number);
    let mut promotion_step = None;

    // `next_stage` is an error if the group must wait. The error gives the reason.
    let (on_or_off, next_stage) = match stage {
        FailoverStage::Off => ("on", turn_on(cluster, observed, &group)),
        FailoverStage::On(_) => (
            "off",
            turn_off(cluster, observed, &group, &mut promotion_step),
        ),
        FailoverStage::Leaving => ("off", finish_leaving(observed, &group)),
    };

    // Once a group has elected a master, it must not go straight back to fixed roles.
    debug_assert!(
        next_stage != Ok(FailoverStage::Off) || !has_seen_election(observed, &group, stage),
        "group {group_number} gets a fixed master beside an elected one"
    );

    if let Ok(next_stage) = &next_stage {
        cluster.failover.set_stage(group_number, *next_stage);
    }
    let change_text = format!("{on_or_off} in {}", group.name);
    FailoverRolloutPlan {
        step: promotion_step,
        waiting: Some(rollout_message(&change_text, next_stage.err())),
    }
}

/// Removes the controller from the name servers, unless it is still in use. This is the last step
/// in turning failover off.
fn remove_unused_controller(
    cluster: &mut ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> FailoverRolloutPlan {
    let wait_reason = check_controller_unused(cluster, observed).err();
    if wait_reason.is_none() {
        cluster.failover.controllers = None;
    }
    FailoverRolloutPlan {
        step: None,
        waiting: Some(rollout_message("off in the name servers", wait_reason)),
    }
}

/// Builds the status message of the rollout. `change_text` says how failover is being turned, for
/// example "on in broker-0".
fn rollout_message(change_text: &str, wait_reason: Option<String>) -> String {
    match wait_reason {
        None => format!("failover is being turned {change_text}"),
        Some(why) => format!("failover is not turned {change_text} yet: {why}"),
    }
}

/// Whether a broker reports an election, which means that the group must not go from `stage`
/// straight to fixed roles. In the stage `Leaving`, only the slaves are checked, because the first
/// broker is still the elected master. In the other stages, only the first broker is checked.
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
    if cluster
        .broker
        .interim_group_sizes
        .contains_key(&group.group)
    {
        return Err("its size is changing".to_owned());
    }

    let Some((_, controller)) = observed.controller() else {
        return Err(NO_CONTROLLER.to_owned());
    };
    // The controller must first forget any earlier election of this group. The in-sync set of that
    // election is stale: it does not show which brokers have the messages that were sent while the
    // group had fixed roles.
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
/// wait. The stages are `On`, then `Leaving` (only the master is still configured for failover),
/// then `Off`.
///
/// Without failover, the group's first broker is its fixed master. If another broker is the master
/// now, the group must wait. This function then also sets `promotion_step` to a step that asks the
/// controller to make the first broker the master.
fn turn_off(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    group: &ObservedBrokerGroup,
    promotion_step: &mut Option<PlannedMembershipStep>,
) -> Result<FailoverStage, String> {
    // If the user removes failover before the group's first election, the first broker still has
    // every message. The group can then return to fixed roles at once.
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

    // Decide which brokers must confirm that they have seen no election. If the controller reports
    // that there was none, the first broker's confirmation is enough. The others are not asked,
    // because one of them may be down for good, and may be the reason why the first election never
    // happened. Otherwise every broker must confirm.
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

    // Wait if no master is known and the first broker does not respond, because the first broker
    // may still be the master.
    let has_responded = runs_failover(&first_broker.pod).is_some();
    if group.master.is_none() && !has_responded {
        return Err(format!("{} does not answer", first_broker.pod));
    }

    // If the first broker has lost the master role, turn failover on again.
    let is_master = group.master.as_ref() == Some(&first_broker.pod);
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

/// Checks whether one of the `restarts` evicts a master that has a [`successor`]. If so, returns
/// the switchover that must happen before the restarts.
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
