//! Builds the status that the user sees. The status consists of conditions, totals and rows. Each
//! condition has a reason and a message (`docs/status.md`).
//!
//! `Available` says whether clients can send and consume. `Ready` says whether the cluster matches
//! its spec. `Progressing` says whether the operator is changing the cluster. `Degraded` says
//! whether the cluster needs the user's attention. Exactly one of `Ready`, `Reconciling` and
//! `Stalled` is true.
//!
//! A condition keeps its transition time as long as its `status` field stays the same. No field or
//! message contains a number that changes with traffic. So the status of an unchanged cluster does
//! not change.
//!
//! The status stores the start time of every wait. A wait that takes too long always makes the
//! cluster `Degraded`.

mod availability;
mod backups;
mod bounds;
mod console;
mod failover;
mod readiness;
mod remedies;
mod scale_in;
mod survival;

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use protocol::wording::plural;

pub use self::failover::new_elections;
pub use self::readiness::is_outage;
use self::remedies::with_remedy;
pub use self::scale_in::{REMEDY as SCALE_IN_REMEDY, message as removal};
pub use self::survival::{SURVIVES_NODE_LOSS, SURVIVES_ZONE_LOSS};
use crate::api::{
    BrokerGroupStatus, BrokerStatus, BrokerStatusRole, ClusterWaitStatus, GrpcEndpointStatus,
    ListenerStatus, MAX_STATUS_ROWS, NameServerPodStatus, NameServersStatus, PodPlacement,
    RocketClusterStatus, ScaleInStatus,
};
use crate::build::{
    BROKER_GRPC_PORT, BROKER_PORT, ClusterComponent, LABEL_CLUSTER, LABEL_COMPONENT, LABEL_GROUP,
    NAME_SERVER_PORT, configured_role,
};
use crate::names;
use crate::plan::group::{ObservedBrokerGroup, ObservedRaftGroup};
use crate::plan::{
    DesiredPod, DisruptivePlanStep, ObservedCluster, ObservedPod, PlannedMembershipChange,
    ReconcilePlan, RefusalReason, UnhealthyPod, WaitReason, check_healthy, desired_pods,
    settings_version, stranded_remedy, volume_size,
};
use crate::ports::host_port;
use crate::text::{MAX_LISTED_PODS, list};
pub use crate::upgrade_queue::UPDATE_PENDING;
use crate::upgrade_queue::{UPDATING, WAITS_FOR_TURN};
use crate::validate::{BrokerGroupCloseReason, ValidatedClusterSpec};

/// The cluster matches its spec.
pub const READY: &str = "Ready";
/// Clients can send and consume.
pub const AVAILABLE: &str = "Available";
/// The operator is still changing the cluster.
pub const PROGRESSING: &str = "Progressing";
/// The user has to do something.
pub const DEGRADED: &str = "Degraded";

/// The spec gives less security than it appears to. This condition exists only while it is true.
pub const SECURITY_WARNING: &str = "SecurityWarning";

/// The object is not ready, but may become ready without user action. This condition and
/// [`STALLED`] are for tools such as Flux and `helm --wait`, and exist only while they are true.
pub(crate) const RECONCILING: &str = "Reconciling";
/// The object makes no progress until the user does something.
pub const STALLED: &str = "Stalled";

/// Reason of a condition: `spec.paused` is true.
pub const PAUSED: &str = "Paused";
/// Reason of a condition: `spec.hibernated` is true.
pub const HIBERNATED: &str = "Hibernated";

/// The maximum length of a message. The API server accepts 32768 characters.
const MAX_MESSAGE_CHARS: usize = 2_000;
/// If the operator has been waiting for something for this long, the cluster becomes `Degraded`.
pub const LONG_WAIT_SECONDS: i64 = 300;
/// How long a wait may last before the cluster becomes `Degraded`, if Kubernetes reports why it
/// cannot create a pod. The limit is shorter than [`LONG_WAIT_SECONDS`], because such a problem
/// rarely resolves itself. But a missing service account or volume may still be created a moment
/// later.
const REFUSED_WAIT_SECONDS: i64 = 30;
/// How long a wait may last before the cluster becomes `Degraded`, if Kubernetes reports why an
/// existing pod does not start, or reports that the pod's node is lost. The limit is shorter than
/// [`LONG_WAIT_SECONDS`], but leaves time for a volume to be detached from the node on which the
/// pod ran before.
const NOT_STARTED_WAIT_SECONDS: i64 = 60;
/// How long a member of a dledger group must be missing before the status warns that the group
/// cannot lose another member. The delay avoids a false warning at the end of a planned restart,
/// when the leader may not have heard from all members yet.
const MISSING_WAIT_SECONDS: i64 = 60;
/// The grace period before the cluster becomes `Stalled` because of a missing or unusable Secret,
/// or because the API server rejects an object as invalid.
const STALLED_GRACE_SECONDS: i64 = 120;
/// Reason of a condition: the spec of the cluster is refused as a whole.
pub const INVALID_SPEC: &str = "InvalidSpec";
/// Reason of a condition: the API server rejects a Kubernetes object as invalid, and the servers
/// need that object.
pub const OBJECT_INVALID: &str = "ObjectInvalid";
/// Reason of a condition: a step takes too long. Deployments use the same reason.
pub const DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";

/// A condition without its transition time and generation.
pub(crate) struct ConditionUpdate {
    kind: &'static str,
    status: bool,
    reason: String,
    message: String,
}

impl ConditionUpdate {
    /// Makes the condition true, and adds a cause to it. The first cause determines the condition's
    /// reason.
    fn add_cause(&mut self, reason: &str, message: String) {
        if self.status {
            self.message = format!("{}; {message}", self.message);
        } else {
            *self = Self::new(self.kind, true, reason, message);
        }
    }

    pub(crate) fn new(
        kind: &'static str,
        is_true: bool,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            status: is_true,
            reason: reason.into(),
            message: message.into(),
        }
    }
}

/// Returns the `Reconciling` condition that is reported while `Ready` is false. Returns `None` if
/// `ready` is true.
pub(crate) fn reconciling(ready: &ConditionUpdate) -> Option<ConditionUpdate> {
    (!ready.status).then(|| ConditionUpdate::new(RECONCILING, true, &ready.reason, &ready.message))
}

/// Converts a count to the integer type of the Kubernetes API.
pub(crate) fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// The condition of this type in a status.
fn find_condition<'a>(
    status: Option<&'a RocketClusterStatus>,
    kind: &str,
) -> Option<&'a Condition> {
    status?.conditions.iter().find(|c| c.type_ == kind)
}

/// Takes a broker's explanation of why it is not ready, and removes the number of bytes by which
/// the broker lags.
pub fn without_lag(reason: String) -> String {
    match reason.split_once(" bytes behind") {
        Some((before, after)) => {
            let before = before.trim_end_matches(|c: char| c.is_ascii_digit());
            format!("{before}too far behind{after}")
        }
        None => reason,
    }
}

/// Builds the status of a cluster after its plan was carried out. The `previous` status supplies
/// the time at which each condition last changed, and the time at which each wait began.
pub fn status(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let cluster = &plan.cluster;
    let all_pods = desired_pods(cluster);
    let groups: Vec<ObservedBrokerGroup> = cluster
        .broker
        .groups
        .keys()
        .map(|group| ObservedBrokerGroup::observe(cluster, observed, *group))
        .collect();

    // Each unhealthy pod, with the reason why it is unhealthy.
    let unhealthy: Vec<(&DesiredPod, String)> = all_pods
        .iter()
        .filter_map(|pod| Some((pod, check_pod_health(observed, pod, &groups).err()?.why)))
        .collect();

    // List what the cluster waits for, and compute the condition `Progressing`.
    let mut waiting = wait_rows(plan, observed, &unhealthy, previous, now);
    let in_rolling_restart = is_rolling(plan, previous);
    let scale_in = scale_in::scale_in_status(plan, previous, now);
    let progressing = progressing_condition(plan, scale_in.as_ref(), in_rolling_restart);

    // Compute the readiness verdict. It consists of the condition `Ready` and, if needed, either
    // `Reconciling` or `Stalled`.
    let scale_in_problem = scale_in::degraded_reason(plan, scale_in.as_ref(), now);
    let console_wait = console::wait_row(cluster, observed, previous, now);
    let readiness_verdict = readiness::ReadinessInput {
        plan,
        observed,
        groups: &groups,
        unhealthy_pods: &unhealthy,
        waiting: &waiting,
        console: console_wait.as_ref(),
        progressing: &progressing,
        scale_in_problem: scale_in_problem.as_ref(),
        in_rolling_restart,
        previous,
        now,
    }
    .verdict();
    waiting.extend(console_wait);

    // Compute the condition `Degraded`. During a rolling restart, each group is expected to lack
    // one member for a while, so the groups' quorums are not checked then.
    let groups_to_check: &[ObservedBrokerGroup] = if in_rolling_restart { &[] } else { &groups };
    let mut degraded =
        degraded_condition(plan, observed, &all_pods, groups_to_check, &waiting, now);

    // Add further causes to `Degraded`: the removal of a group, backups, and failover groups.
    let restore_drill = backups::restore_drill(cluster, observed, previous);
    let cluster_problems = [
        scale_in_problem,
        backups::overdue_problem(observed),
        backups::failed_drill_problem(restore_drill.as_ref()),
    ];
    let group_problems = groups
        .iter()
        .filter_map(|group| {
            failover::degraded_reason(cluster, group, &waiting, in_rolling_restart, now)
        })
        .take(MAX_LISTED_PODS);
    for (reason, message) in cluster_problems.into_iter().flatten().chain(group_problems) {
        degraded.add_cause(reason, message);
    }

    // Build the rows of `status.brokers`. They show which brokers are ready, and so whether a
    // restore from a backup has finished.
    let all_broker_rows = broker_rows(plan, observed, &all_pods, &groups, &unhealthy);
    let is_restored = backups::has_started_from_backup(cluster, &all_broker_rows, previous);
    let restored_at = backups::restored_at(cluster, observed, is_restored, previous, now);

    // The remaining conditions.
    let available = availability::available_condition(plan, observed, &all_pods, &groups);
    let update_pending_condition = update_pending(plan, previous);
    let mut condition_updates = vec![
        readiness_verdict.ready,
        available,
        progressing,
        degraded,
        update_pending_condition,
    ];
    condition_updates.extend(readiness_verdict.stalled_or_reconciling);
    condition_updates.extend(security_warning(cluster, restored_at.as_ref(), now));

    // Assemble the status, including the totals of the brokers.
    let generation = cluster.generation;
    let count_brokers = |predicate: fn(&&BrokerStatus) -> bool| {
        count(all_broker_rows.iter().filter(predicate).count())
    };
    let is_replicated = groups.iter().any(|group| group.brokers.len() > 1);
    let mut status = RocketClusterStatus {
        observed_generation: generation,
        applied_spec_hash: readiness_verdict.applied_spec_hash,
        operator_version: Some(cluster.operator_version.clone()),
        version: settings_version(plan),
        conditions: conditions(condition_updates, generation, previous, now),
        name_servers: Some(name_servers_status(cluster, observed)),
        grpc: Some(grpc_status(cluster)),
        listeners: listener_statuses(observed),
        restored: is_restored,
        restored_at,
        restore_drill,
        console: console::console_status(cluster, observed),
        waiting,
        scale_in,
        migration: plan.migration.rows.clone(),
        overrides: overrides(cluster, observed),
        broker_volume_size: volume_size(observed, sets_with_cluster_wide_volume_size(cluster)),
        name_server_volume_size: volume_size(observed, [names::name_server(&cluster.name)]),
        broker_groups: groups
            .iter()
            .zip(all_broker_rows.chunk_by(|a, b| a.name == b.name))
            .map(|(group, brokers)| group_status(cluster, group, brokers))
            .collect(),
        groups: scaled_groups(cluster),
        selector: Some(scale_selector(cluster)),
        desired_brokers: Some(count(all_broker_rows.len())),
        ready_brokers: Some(count_brokers(|row| row.ready)),
        up_to_date_brokers: Some(count_brokers(|row| row.up_to_date)),
        in_sync_brokers: is_replicated.then(|| count_brokers(|row| row.in_sync == Some(true))),
        brokers: all_broker_rows,
    };

    // The survival conditions say whether the cluster survives the loss of a node or of a zone.
    // They are derived from all broker rows, so compute them before the list of rows is truncated
    // to its maximum length.
    let survival_conditions = survival::conditions(cluster, &status, previous, now);
    status.conditions.extend(survival_conditions);
    bounds::truncate_brokers(&mut status);
    bounds::truncate_migration(&mut status.migration);
    status
}

/// Returns the names of the brokers' StatefulSets, except for those whose pool sets its own volume
/// size.
fn sets_with_cluster_wide_volume_size(
    cluster: &ValidatedClusterSpec,
) -> impl Iterator<Item = String> {
    cluster
        .broker
        .groups
        .iter()
        .filter(|(_, pool)| pool.size.is_none())
        .map(|(group, _)| names::broker_group(&cluster.name, *group))
}

/// The rows of `status.brokers`, sorted by group and ordinal.
fn broker_rows(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    desired: &[DesiredPod],
    groups: &[ObservedBrokerGroup],
    unhealthy: &[(&DesiredPod, String)],
) -> Vec<BrokerStatus> {
    let unhealthy_names = BTreeSet::from_iter(unhealthy.iter().map(|(pod, _)| &pod.pod));
    let mut rows: Vec<BrokerStatus> = desired
        .iter()
        .filter(|pod| pod.component == ClusterComponent::Broker)
        .map(|broker| {
            let is_ready = !unhealthy_names.contains(&broker.pod);
            broker_status(plan, observed, broker, groups, is_ready)
        })
        .collect();

    rows.sort_by_cached_key(|row| natural_sort_key(&row.pod));
    rows
}

fn listener_statuses(observed: &ObservedCluster) -> Vec<ListenerStatus> {
    observed
        .listeners
        .iter()
        .map(|(name, listener)| ListenerStatus {
            name: name.clone(),
            name_servers: listener.name_servers.clone(),
            grpc: listener.grpc_endpoints(),
        })
        .collect()
}

/// The condition `SecurityWarning`, if there is something to warn about.
fn security_warning(
    cluster: &ValidatedClusterSpec,
    restored_at: Option<&Time>,
    now: &Time,
) -> Option<ConditionUpdate> {
    let mut warning = ConditionUpdate::new(SECURITY_WARNING, false, "", "");
    if let Some(message) = backups::revived_credentials(cluster, restored_at, now) {
        warning.add_cause("RestoredCredentials", message);
    }
    if let Some(message) = cluster.security.warning() {
        warning.add_cause("UsersWithoutTls", message.to_owned());
    }
    warning.status.then_some(warning)
}

/// Returns a label selector that matches one pod in each of the broker groups that are scaled by
/// `spec.broker.groups`. A HorizontalPodAutoscaler uses the number of matching pods as the current
/// scale.
fn scale_selector(cluster: &ValidatedClusterSpec) -> String {
    let component = ClusterComponent::Broker.as_str();
    let mut selector = format!(
        "{LABEL_CLUSTER}={},{LABEL_COMPONENT}={component},apps.kubernetes.io/pod-index=0",
        cluster.name
    );
    if let Some(groups) = cluster.broker.scaled_groups.clone() {
        let groups = Vec::from_iter(groups.map(|group| group.to_string())).join(",");
        selector.push_str(&[",", LABEL_GROUP, " in (", &groups, ")"].concat());
    }
    selector
}

/// Returns the value of `status.groups`: the number of broker groups in the pool that is sized by
/// `spec.broker.groups`. New groups at the end of the pool are not counted until they have been
/// opened for messages. If the spec omits `spec.broker.groups`, the operator keeps at least this
/// many groups.
fn scaled_groups(cluster: &ValidatedClusterSpec) -> Option<i32> {
    let broker = &cluster.broker;
    let desired = broker.scaled_groups.as_ref()?;

    // The pool's groups have consecutive numbers, so stop at the first gap. Surplus groups, which
    // the spec no longer has, belong to the pool until they are removed.
    let mut group_count = 0;
    for ((group, pool), expected) in broker.groups.range(desired.start..).zip(desired.start..) {
        let is_surplus =
            pool.first_group == desired.start && !broker.desired_groups.contains(group);
        let is_in_pool = desired.contains(group) || is_surplus;
        if *group != expected || !is_in_pool {
            break;
        }

        let has_been_opened = broker.closed.get(group) != Some(&BrokerGroupCloseReason::New);
        if has_been_opened {
            group_count = group + 1 - desired.start;
        }
    }
    Some(group_count)
}

/// Builds the condition `Progressing`, which describes the most important thing that the operator
/// is doing. The cases below are in order of importance.
fn progressing_condition(
    plan: &ReconcilePlan,
    scale_in: Option<&ScaleInStatus>,
    in_rolling_restart: bool,
) -> ConditionUpdate {
    let idle =
        |reason: &str, message: &str| ConditionUpdate::new(PROGRESSING, false, reason, message);
    let busy =
        |reason: &str, message: &str| ConditionUpdate::new(PROGRESSING, true, reason, message);

    // The user has stopped the cluster.
    if plan.cluster.paused {
        return idle(PAUSED, "spec.paused is true: the operator changes nothing");
    }
    if plan.cluster.hibernated && plan.waiting.is_empty() {
        let message = "spec.hibernated is true: no pod runs, and all volumes stay";
        return idle(HIBERNATED, message);
    }

    // This reconcile takes a disruptive step: a rebuild, a restart or a membership change.
    if let Some(DisruptivePlanStep::Rebuild(rebuild)) = &plan.disruption {
        let message = format!("restarting {}: {}", rebuild.pod, rebuild.why);
        return busy(ROLLING, &message);
    }
    if let Some(message) = restart_message(plan) {
        return busy(ROLLING, &message);
    }
    if let Some(step) = plan.member_step() {
        // Before a rolling restart restarts a master, it promotes another member of the group. That
        // promotion is reported as part of the rolling restart.
        let is_part_of_restart =
            in_rolling_restart && matches!(step.change, PlannedMembershipChange::Promote { .. });
        let reason = if is_part_of_restart {
            ROLLING
        } else {
            "ChangingMembers"
        };
        let message = format!("{} {}: {}", step.group, step.change, step.why);
        return busy(reason, &message);
    }

    // The next step has to wait.
    if plan.waiting.contains(WaitReason::QuorumAtRisk) {
        let message = plan.waiting.message().unwrap_or_default();
        return busy(WaitReason::QuorumAtRisk.as_str(), message);
    }
    if !plan.outdated.is_empty() {
        let pods = plural(plan.outdated.len(), "pod");
        let waiting = plan.waiting.message().unwrap_or("the next reconcile");
        return busy(ROLLING, &format!("{pods} to restart; waiting: {waiting}"));
    }
    if let Some((wait_reason, message)) = plan.waiting.first() {
        let reason = if in_rolling_restart {
            ROLLING
        } else {
            wait_reason.as_str()
        };
        return busy(reason, message);
    }

    // No step is pending, but a group that is being removed may still be draining.
    match scale_in {
        Some(scale_in_status) => busy(scale_in::SCALING_IN, &scale_in_status.message),
        None => idle("UpToDate", "everything runs as requested"),
    }
}

/// Describes the restarts of this reconcile; `None` if it restarts no pod.
fn restart_message(plan: &ReconcilePlan) -> Option<String> {
    let (first, others) = plan.restarts().split_first()?;
    let is_one_group = others
        .iter()
        .all(|other| other.stateful_set == first.stateful_set);
    let other_brokers = match others.len() {
        0 => String::new(),
        count if is_one_group => format!(" and {} of its group", plural(count, "broker")),
        count => format!(" and {} of other groups", plural(count, "broker")),
    };

    Some(format!(
        "restarting {}{other_brokers} ({}), {} to go",
        first.pod,
        first.why,
        plan.outdated.len()
    ))
}

/// Builds `status.nameServers`: the addresses of the name servers, and the readiness of each pod.
fn name_servers_status(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> NameServersStatus {
    let service_host = names::service_host(&names::name_server(&cluster.name), &cluster.namespace);
    let pod_addresses: Vec<String> = (0..cluster.name_server.replicas)
        .map(|ordinal| {
            let host = names::name_server_pod_host(&cluster.name, &cluster.namespace, ordinal);
            format!("{host}:{NAME_SERVER_PORT}")
        })
        .collect();

    // `desired_pods` lists the highest ordinal first. Reverse it, because the status lists the
    // lowest ordinal first.
    let no_broker_group = None;
    let pods: Vec<NameServerPodStatus> = desired_pods(cluster)
        .into_iter()
        .rev()
        .filter(|desired| desired.component == ClusterComponent::NameServer)
        .map(|desired| NameServerPodStatus {
            ready: check_healthy(observed, &desired, no_broker_group).is_ok(),
            placement: placement(observed.pod(&desired.pod)),
            pod: desired.pod,
        })
        .collect();

    NameServersStatus {
        ready: count(pods.iter().filter(|pod| pod.ready).count()),
        replicas: cluster.name_server.replicas,
        address: format!("{service_host}:{NAME_SERVER_PORT}"),
        cluster_ip_address: observed
            .name_server_ip
            .as_ref()
            .map(|ip| host_port(ip, NAME_SERVER_PORT)),
        http_address: Some(format!("http://{service_host}:{NAME_SERVER_PORT}")),
        nodes: Some(pod_addresses.join(";")),
        pods,
    }
}

fn placement(pod: Option<&ObservedPod>) -> PodPlacement {
    PodPlacement {
        node: pod.and_then(|pod| pod.node.clone()),
        zone: pod.and_then(|pod| pod.zone.clone()),
    }
}

fn grpc_status(cluster: &ValidatedClusterSpec) -> GrpcEndpointStatus {
    let host = names::service_host(&names::grpc_bootstrap(&cluster.name), &cluster.namespace);
    GrpcEndpointStatus {
        address: format!("{host}:{BROKER_GRPC_PORT}"),
    }
}

/// One sentence for each deviation from normal operation that a user has requested.
fn overrides(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Vec<String> {
    let mut sentences = Vec::new();
    if cluster.paused {
        sentences.push("the cluster is paused: the operator changes nothing".to_owned());
    }
    if cluster.hibernated {
        sentences.push("the cluster is hibernated: no pod runs".to_owned());
    }

    let fenced = cluster.broker.fenced.iter();
    sentences.extend(fenced.map(|pod| format!("{pod} is fenced: it takes no new messages")));
    for pod in &observed.pods {
        if pod.restart.is_some() {
            sentences.push(format!("{} is to be restarted", pod.name));
        }
        if pod.rebuild {
            sentences.push(format!("{} is to get an empty volume", pod.name));
        }
        if pod.ignored {
            sentences.push(format!("rolling restarts do not wait for {}", pod.name));
        }
    }

    if sentences.len() > MAX_STATUS_ROWS {
        let left_out = sentences.split_off(MAX_STATUS_ROWS - 1).len();
        sentences.push(format!("and {left_out} more"));
    }
    sentences
}

/// Reason of `Progressing` and `Ready`: pods are restarted one after the other.
const ROLLING: &str = "Rolling";

/// Whether a rolling restart is in progress. While the last pod restarts, no pod is outdated any
/// more, so the plan does not show the rolling restart. In that phase, the answer is taken from the
/// previous status.
fn is_rolling(plan: &ReconcilePlan, previous: Option<&RocketClusterStatus>) -> bool {
    !plan.outdated.is_empty() || (!plan.waiting.is_empty() && reports_rolling(previous))
}

/// Whether a status says that a rolling restart is in progress.
pub fn reports_rolling(status: Option<&RocketClusterStatus>) -> bool {
    status
        .iter()
        .flat_map(|status| &status.conditions)
        .any(|c| c.type_ == PROGRESSING && c.reason == ROLLING)
}

fn elapsed_seconds(wait: &ClusterWaitStatus, now: &Time) -> i64 {
    now.0.as_second() - wait.since.0.as_second()
}

/// Builds the condition `UpdatePending`.
///
/// A new operator version may give the pods other settings. Clusters receive this *update* one
/// after another. The condition is true while this cluster waits for its turn, and then until its
/// pods have the new settings.
fn update_pending(plan: &ReconcilePlan, previous: Option<&RocketClusterStatus>) -> ConditionUpdate {
    let version = &plan.cluster.operator_version;

    // The update of the pods has not begun.
    if let Some(update) = &plan.queued_update {
        let old_version = update.from.as_deref().unwrap_or("an earlier version");
        let (reason, why) = match &update.blocker {
            _ if plan.cluster.paused => (PAUSED, "spec.paused is true"),
            Some(blocker) => (blocker.reason, blocker.message.as_str()),
            None => (WAITS_FOR_TURN, "other clusters come first"),
        };
        let message = format!(
            "the pods keep the settings of operator {old_version} until their update to {version}: {why}"
        );
        return ConditionUpdate::new(UPDATE_PENDING, true, reason, message);
    }

    // The update is not queued, so it is either in progress or over. It begins when the cluster's
    // turn comes (`may_apply_update`), in this reconcile or an earlier one. It lasts until the
    // cluster has converged.
    let mut previous_conditions = previous.iter().flat_map(|status| &status.conditions);
    let was_updating =
        previous_conditions.any(|c| c.type_ == UPDATE_PENDING && c.reason == UPDATING);

    // An update that was rolled back counts as unfinished, so that the next cluster keeps waiting
    // and does not receive the same update.
    let is_rolled_back = plan
        .refusals
        .iter()
        .any(|refusal| refusal.reason == RefusalReason::RolledBack);
    let is_done = plan.is_converged() && !is_rolled_back;
    let has_begun = plan.may_apply_update || was_updating;
    if has_begun && !is_done {
        return updating(version);
    }

    let message = format!("the pods have the settings of operator {version}");
    ConditionUpdate::new(UPDATE_PENDING, false, "UpToDate", message)
}

fn updating(version: &str) -> ConditionUpdate {
    let message = format!("the pods are getting the settings of operator {version}");
    ConditionUpdate::new(UPDATE_PENDING, true, UPDATING, message)
}

/// Whether a status reports that the update to this operator version has begun.
pub fn is_updating_to(status: Option<&RocketClusterStatus>, version: &str) -> bool {
    find_condition(status, UPDATE_PENDING)
        .is_some_and(|pending| pending.message == updating(version).message)
}

/// Returns the last known status, changed to report that the update to this operator version begins
/// now.
pub fn with_update_started(
    previous: Option<&RocketClusterStatus>,
    generation: Option<i64>,
    version: &str,
    now: &Time,
) -> RocketClusterStatus {
    let last_status = previous.cloned().unwrap_or_default();
    let mut status = with_condition(last_status, updating(version), generation, previous, now);
    status.operator_version = Some(version.to_owned());
    status
}

/// The status of a cluster whose spec is rejected: the last known status, with conditions that say
/// why.
pub fn refused(
    operator_version: &str,
    generation: Option<i64>,
    reason: &str,
    message: &str,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let updates = vec![
        ConditionUpdate::new(READY, false, reason, message),
        ConditionUpdate::new(
            PROGRESSING,
            false,
            reason,
            "the running cluster is not changed until the spec is valid",
        ),
        ConditionUpdate::new(DEGRADED, true, reason, message),
        ConditionUpdate::new(STALLED, true, reason, message),
    ];

    let status = RocketClusterStatus {
        observed_generation: generation,
        operator_version: Some(operator_version.to_owned()),
        conditions: conditions(updates, generation, previous, now),
        ..previous.cloned().unwrap_or_default()
    };
    with_unknown_availability(status, generation, previous, now)
}

/// Sets `Available` to `Unknown`. This is for cases in which the operator has not queried the
/// servers, so it cannot tell whether they are serving clients.
fn with_unknown_availability(
    mut status: RocketClusterStatus,
    generation: Option<i64>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let before = previous.map_or(&[][..], |status| &status.conditions);
    set_condition(&mut status, unknown_availability(generation, before, now));
    status
}

fn unknown_availability(generation: Option<i64>, before: &[Condition], now: &Time) -> Condition {
    let message = "the operator has not asked the servers; the condition Ready says why";
    let update = ConditionUpdate::new(AVAILABLE, false, "NotObserved", message);
    unknown_condition(update, generation, before, now)
}

/// Reason of a condition: the operator cannot parse the object.
pub const NOT_READABLE: &str = "NotReadable";

/// Returns the conditions to report when the operator cannot parse an object. The object can be of
/// any kind.
///
/// The result is a copy of `before` in which `Ready` is false and `Stalled` is true. For a cluster,
/// `Degraded` also becomes true, and `Available` becomes `Unknown`.
pub fn unreadable_conditions(
    before: &[Condition],
    generation: Option<i64>,
    message: &str,
    now: &Time,
) -> Vec<Condition> {
    let readiness = [(READY, false), (STALLED, true)].map(|(kind, status)| {
        let update = ConditionUpdate::new(kind, status, NOT_READABLE, message);
        condition(update, generation, before, now)
    });

    // `Reconciling` is removed, because deployment tools would keep waiting while it is there.
    let is_kept = |old: &&Condition| ![READY, STALLED, RECONCILING].contains(&old.type_.as_str());
    let others = before
        .iter()
        .filter(is_kept)
        .map(|old| match old.type_.as_str() {
            DEGRADED => {
                let update = ConditionUpdate::new(DEGRADED, true, NOT_READABLE, message);
                condition(update, generation, before, now)
            }
            AVAILABLE => unknown_availability(generation, before, now),
            _ => old.clone(),
        });

    readiness.into_iter().chain(others).collect()
}

/// A step that failed.
pub struct ReconcileFailure<'a> {
    pub reason: &'a str,
    pub message: &'a str,
    /// Whether every retry will fail as well, until the user does something.
    pub needs_user_action: bool,
}

/// Builds the status after a failed reconcile step. The conditions `Ready` and `Degraded` name the
/// failure, and either `Stalled` or `Reconciling` is true.
///
/// `current` is the status that this reconcile has computed with [`status`], if the reconcile got
/// that far. The new status is based on `current`. Without `current`, it is based on the `previous`
/// status, with `Available` set to `Unknown`.
pub fn failed(
    operator_version: &str,
    current: Option<RocketClusterStatus>,
    generation: Option<i64>,
    failure: &ReconcileFailure<'_>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let ReconcileFailure {
        reason,
        message,
        needs_user_action,
    } = *failure;

    // Remember whether the cluster is already stalled for a reason other than this failure.
    let current_stalled_condition = find_condition(current.as_ref(), STALLED)
        .map(|stalled| ConditionUpdate::new(STALLED, true, &stalled.reason, &stalled.message));

    let mut status = current.unwrap_or_else(|| {
        let last = previous.cloned().unwrap_or_default();
        with_unknown_availability(last, generation, previous, now)
    });

    // The cluster is stalled if only the user can fix the failure. During a grace period this is
    // not reported yet, because another controller, such as cert-manager, may still fix it.
    let is_stalled_by_failure = needs_user_action && !is_in_grace_period(reason, previous, now);
    let stalled_or_reconciling = if is_stalled_by_failure {
        ConditionUpdate::new(STALLED, true, reason, message)
    } else if let Some(stalled) = current_stalled_condition {
        // The cluster is stalled regardless of this failure.
        stalled
    } else {
        // A retry may succeed.
        ConditionUpdate::new(RECONCILING, true, reason, message)
    };

    // Write the three conditions. `Stalled` and `Reconciling` exclude each other, so first remove
    // whichever of them the status has.
    status
        .conditions
        .retain(|c| ![RECONCILING, STALLED].contains(&c.type_.as_str()));
    for update in [
        ConditionUpdate::new(READY, false, reason, message),
        ConditionUpdate::new(DEGRADED, true, reason, message),
        stalled_or_reconciling,
    ] {
        status = with_condition(status, update, generation, previous, now);
    }

    // Deployment tools ignore the conditions unless `observedGeneration` is the current generation.
    status.observed_generation = generation;
    // A spec is reported as applied only if all steps of its plan have succeeded, so keep the
    // previous hash.
    status.applied_spec_hash = previous.and_then(|last| last.applied_spec_hash.clone());

    // Clusters take turns at an operator upgrade. Other clusters must not wait for this failing
    // one.
    give_up_place_in_upgrade_queue(&mut status);

    status.operator_version = Some(operator_version.to_owned());
    status
}

/// Removes this cluster from the queue of clusters that wait for an operator upgrade, so that other
/// clusters do not wait for it. A cluster holds its place in that queue through the condition
/// reason `WaitsForTurn`, so this function replaces that reason.
fn give_up_place_in_upgrade_queue(status: &mut RocketClusterStatus) {
    for condition in &mut status.conditions {
        if condition.reason == WAITS_FOR_TURN {
            condition.reason = "NotReady".to_owned();
        }
    }
}

/// Whether it is too early to report `Stalled`, because another controller may still solve the
/// problem. For example, cert-manager may deliver a Secret, or Kubernetes may finish deleting an
/// object with immutable fields.
fn is_in_grace_period(reason: &str, previous: Option<&RocketClusterStatus>, now: &Time) -> bool {
    let degraded = find_condition(previous, DEGRADED).filter(|c| c.status == "True");
    let since = degraded.map_or(now, |c| &c.last_transition_time);
    [RefusalReason::SecretNotUsable.as_str(), OBJECT_INVALID].contains(&reason)
        && now.0.as_second() - since.0.as_second() < STALLED_GRACE_SECONDS
}

fn with_condition(
    mut status: RocketClusterStatus,
    update: ConditionUpdate,
    generation: Option<i64>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let before = previous.map_or(&[][..], |status| &status.conditions);
    set_condition(&mut status, condition(update, generation, before, now));
    status
}

/// Adds or replaces a condition. An existing condition keeps its position in the list, because a
/// changed order would cause another status write.
fn set_condition(status: &mut RocketClusterStatus, new: Condition) {
    match status.conditions.iter_mut().find(|c| c.type_ == new.type_) {
        Some(old) => *old = new,
        None => status.conditions.push(new),
    }
}

fn conditions(
    updates: Vec<ConditionUpdate>,
    generation: Option<i64>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Vec<Condition> {
    let before = previous.map_or(&[][..], |status| &status.conditions);
    updates
        .into_iter()
        .map(|update| condition(update, generation, before, now))
        .collect()
}

/// Turns an update into the condition that is stored. `before` holds the conditions of the previous
/// status. If the condition's `status` field has not changed since then, the old transition time is
/// kept.
pub(crate) fn condition(
    update: ConditionUpdate,
    generation: Option<i64>,
    before: &[Condition],
    now: &Time,
) -> Condition {
    let status = if update.status { "True" } else { "False" };
    stored_condition(update, status, generation, before, now)
}

/// Like [`condition`], but with the status `Unknown`.
fn unknown_condition(
    update: ConditionUpdate,
    generation: Option<i64>,
    before: &[Condition],
    now: &Time,
) -> Condition {
    stored_condition(update, "Unknown", generation, before, now)
}

fn stored_condition(
    update: ConditionUpdate,
    status: &str,
    generation: Option<i64>,
    before: &[Condition],
    now: &Time,
) -> Condition {
    let unchanged = before
        .iter()
        .find(|c| c.type_ == update.kind && c.status == status);
    Condition {
        type_: update.kind.to_owned(),
        status: status.to_owned(),
        reason: update.reason,
        message: update.message.chars().take(MAX_MESSAGE_CHARS).collect(),
        observed_generation: generation,
        last_transition_time: unchanged
            .map_or_else(|| now.clone(), |c| c.last_transition_time.clone()),
    }
}

/// Checks the health of a pod. For a broker, also checks its state as a member of its group.
fn check_pod_health(
    observed: &ObservedCluster,
    desired: &DesiredPod,
    groups: &[ObservedBrokerGroup],
) -> Result<(), UnhealthyPod> {
    let group = if desired.component == ClusterComponent::Broker {
        groups.iter().find(|group| group.group == desired.group)
    } else {
        None
    };
    check_healthy(observed, desired, group)
}

/// Returns the rows of `status.waiting`. There is one row for each unhealthy pod. If the plan's
/// next step waits for something other than those pods, that step gets a row too. The caller may
/// add one more row for the console.
fn wait_rows(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    unhealthy: &[(&DesiredPod, String)],
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Vec<ClusterWaitStatus> {
    let mut rows: Vec<ClusterWaitStatus> = unhealthy
        .iter()
        .map(|(desired, why)| wait_row(desired.pod.clone(), why, previous, now))
        .collect();
    bounds::truncate_pod_waits(&mut rows, observed);

    // There is no next step if the cluster is paused, or if a refused change has put it on hold.
    let has_next_step = !plan.cluster.paused && !plan.is_on_hold;
    if has_next_step
        && let Some(message) = plan.waiting.message()
        && unhealthy.iter().all(|(_, why)| why != message)
    {
        // Each row of `status.waiting` is identified by its subject, usually a pod name. This wait
        // uses its message as the subject. A changed message means progress, so the wait then gets
        // a new start time.
        let subject = message.chars().take(MAX_MESSAGE_CHARS).collect();
        rows.push(wait_row(subject, message, previous, now));
    }

    rows
}

/// Builds a row of `status.waiting`. If the previous status has a row with the same subject, that
/// row's start time is kept.
fn wait_row(
    subject: String,
    message: &str,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> ClusterWaitStatus {
    let before = previous
        .iter()
        .flat_map(|status| &status.waiting)
        .find(|wait| wait.r#for == subject);
    ClusterWaitStatus {
        since: before.map_or_else(|| now.clone(), |wait| wait.since.clone()),
        message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
        r#for: subject,
    }
}

/// Builds the condition `Degraded`. Its possible causes are, in this order: refused spec changes,
/// unreachable volumes, failing pods, waits that take too long, and quorums at risk. The first
/// cause that applies determines the condition's reason. The message lists all causes that apply.
///
/// Only the quorums of `groups_to_check` are checked.
fn degraded_condition(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    desired: &[DesiredPod],
    groups_to_check: &[ObservedBrokerGroup],
    waiting: &[ClusterWaitStatus],
    now: &Time,
) -> ConditionUpdate {
    let mut reason = plan.refusals.first().map(|refusal| refusal.reason.as_str());
    let mut sentences: Vec<String> = plan.refusals.iter().map(|r| r.message.clone()).collect();

    // Pods that cannot reach their volumes. The remedy contains a command for the user. Put the
    // remedy first, because the end of a long message is truncated.
    if let Some(remedy) = stranded_remedy(&plan.cluster, observed) {
        reason.get_or_insert("VolumesOutOfReach");
        sentences.insert(0, remedy);
    }

    // Pods that Kubernetes cannot run, including the console.
    let failing_pods: Vec<&ObservedPod> = desired
        .iter()
        .filter_map(|pod| observed.pod(&pod.pod))
        .filter(|pod| pod.failure_reason.is_some())
        .collect();
    for pod in &failing_pods {
        reason.get_or_insert("PodsFailing");
        sentences.push(pod_failure_message(observed, pod));
    }
    if let Some(console_failure) = console::failure_reason(&plan.cluster, observed) {
        reason.get_or_insert("PodsFailing");
        sentences.push(console_failure);
    }

    // Waits that take too long. Skip a wait if the pod that it waits for, or its message, is
    // already reported above.
    for wait in waiting {
        let is_reported = failing_pods.iter().any(|pod| pod.name == wait.r#for)
            || sentences.contains(&wait.message);
        if is_reported {
            continue;
        }
        if let Some((cause, sentence)) = overdue_wait(plan, observed, desired, wait, now) {
            reason.get_or_insert(cause);
            sentences.push(sentence);
        }
    }

    // Report the dledger groups that cannot lose another member. Skip this if a refused spec change
    // has already set the reason `QuorumAtRisk`, because the refusal's message explains the risk.
    let is_quorum_reported = reason == Some(RefusalReason::QuorumAtRisk.as_str());
    let has_been_missing_for_long = |pod: &str| {
        waiting
            .iter()
            .any(|wait| wait.r#for == pod && elapsed_seconds(wait, now) >= MISSING_WAIT_SECONDS)
    };
    if !is_quorum_reported
        && let Some(sentence) =
            groups_at_minimum_quorum(plan, groups_to_check, has_been_missing_for_long)
    {
        reason.get_or_insert(RefusalReason::QuorumAtRisk.as_str());
        sentences.push(sentence);
    }

    match reason {
        Some(reason) => ConditionUpdate::new(DEGRADED, true, reason, list(&sentences)),
        None => ConditionUpdate::new(
            DEGRADED,
            false,
            "AsAsked",
            "no change is refused and no pod fails",
        ),
    }
}

/// Describes why a pod fails. The text includes the pod's Kubernetes event and a remedy, if they
/// exist.
fn pod_failure_message(observed: &ObservedCluster, pod: &ObservedPod) -> String {
    let trouble = pod.failure_reason.as_deref().unwrap_or_default();
    // A stranded pod cannot be scheduled on the node that has its volume. The remedy is the same
    // for all stranded pods, so it is reported separately.
    if pod.is_stranded() {
        return format!("{}: {trouble}", pod.name);
    }

    with_remedy(match observed.events.get(&pod.name) {
        Some(event) => format!("{}: {trouble}: {event}", pod.name),
        None => format!("{}: {trouble}", pod.name),
    })
}

/// Decides whether `wait` has lasted too long. If so, returns the reason and the message for the
/// condition `Degraded`. `wait.for` names what the cluster waits for, usually a pod.
fn overdue_wait(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    desired: &[DesiredPod],
    wait: &ClusterWaitStatus,
    now: &Time,
) -> Option<(&'static str, String)> {
    let waited_seconds = elapsed_seconds(wait, now);

    // Any wait is overdue after `LONG_WAIT_SECONDS`. A shorter deadline applies if a Kubernetes
    // event says why the pod is not created, or why the existing pod does not start.
    let is_explained_by_event = observed.events.contains_key(&wait.r#for);
    let (reason, short_deadline_seconds) = match observed.pod(&wait.r#for) {
        None => ("FailedCreate", REFUSED_WAIT_SECONDS),
        Some(_) => ("PodsFailing", NOT_STARTED_WAIT_SECONDS),
    };
    if is_explained_by_event && waited_seconds >= short_deadline_seconds {
        return Some((reason, with_remedy(wait.message.clone())));
    }

    (waited_seconds >= LONG_WAIT_SECONDS).then(|| {
        let message = format!(
            "for more than {} minutes: {}{}",
            LONG_WAIT_SECONDS / 60,
            wait.message,
            long_wait_remedy(plan, observed, desired, &wait.r#for)
        );
        (DEADLINE_EXCEEDED, message)
    })
}

/// Returns advice for the user when the cluster has waited too long for the pod `name`. The caller
/// appends the advice to the message that describes the wait. The advice is empty if that message
/// says enough.
fn long_wait_remedy(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    desired_pods: &[DesiredPod],
    name: &str,
) -> String {
    let Some(desired) = desired_pods.iter().find(|desired| desired.pod == name) else {
        return String::new();
    };

    // If the pod does not exist, its StatefulSet has failed to create it.
    let Some(pod) = observed.pod(name) else {
        return format!(
            "; `kubectl describe statefulset {}` shows the reason",
            desired.stateful_set
        );
    };

    // Kubernetes considers the pod ready, but its server does not answer the operator.
    let is_unreachable = pod.ready && pod.server.is_none() && !pod.terminating;
    if !is_unreachable {
        return String::new();
    }

    // If the pod is waiting for a rolling restart, deleting the pod also unblocks that restart.
    let rolling_restart_note = if plan.outdated.iter().any(|outdated| outdated.pod == name) {
        ", and the rolling restart continues"
    } else {
        ""
    };
    format!(
        "; check whether a NetworkPolicy blocks the operator; if its process hangs, `kubectl delete pod {name}` restarts it{rolling_restart_note}"
    )
}

/// Describes the dledger groups that have a missing member and cannot lose another member.
/// Kubernetes refuses to evict the pods of these groups.
///
/// Returns `None` if there is no such group, or while the operator changes a group's members.
fn groups_at_minimum_quorum(
    plan: &ReconcilePlan,
    groups: &[ObservedBrokerGroup],
    is_missing: impl Fn(&str) -> bool,
) -> Option<String> {
    if plan.member_step().is_some() {
        return None;
    }

    let sentences: Vec<String> = groups
        .iter()
        .filter(|group| group.brokers.iter().any(|broker| is_missing(&broker.pod)))
        .filter_map(|group| {
            let elected = group.raft.as_ref()?;
            let active = elected.active.len();
            let voters = elected.voters.len();
            let needed = ObservedRaftGroup::quorum(voters);
            let is_at_minimum = voters > 1 && active < voters && active <= needed;
            is_at_minimum.then(|| {
                format!(
                    "{active} of the {voters} members of {} are up and caught up, and {needed} are needed: none may be stopped or drained until another is back",
                    group.name
                )
            })
        })
        .collect();

    (!sentences.is_empty()).then(|| list(&sentences))
}

/// The row of `status.brokerGroups` for a group. `brokers` are the group's rows of
/// `status.brokers`.
fn group_status(
    cluster: &ValidatedClusterSpec,
    group: &ObservedBrokerGroup,
    brokers: &[BrokerStatus],
) -> BrokerGroupStatus {
    let master = brokers
        .iter()
        .find(|row| row.role == Some(BrokerStatusRole::Master));

    BrokerGroupStatus {
        name: group.name.clone(),
        pool: Some(cluster.broker.pool(group.group).name.clone()).filter(|name| !name.is_empty()),
        master: master.map(|row| row.pod.clone()),
        master_address: master
            .filter(|row| row.ready)
            .and_then(|row| row.address.clone()),
        replicas: count(brokers.len()),
        ready_replicas: count(brokers.iter().filter(|row| row.ready).count()),
        term: group.raft.as_ref().map(|elected| elected.term),
        epoch: failover::epoch(group),
        in_sync_set: failover::in_sync_set(group),
        last_election: failover::last_election(group),
    }
}

/// Builds the row of `status.brokers` for the broker pod `desired`. The pod may not exist yet.
fn broker_status(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    desired: &DesiredPod,
    groups: &[ObservedBrokerGroup],
    ready: bool,
) -> BrokerStatus {
    let group = groups.iter().find(|group| group.group == desired.group);
    let replica = group.and_then(|group| group.broker(desired.ordinal));
    let is_replicated = group.is_some_and(|group| group.brokers.len() > 1);
    let pod = observed.pod(&desired.pod);
    let server_report = pod.and_then(|pod| pod.server.as_ref());

    // If the spec gives the broker a fixed role, its broker id is known even before the broker
    // reports it.
    let configured_id = configured_role(&plan.cluster, desired.group, desired.ordinal)
        .map(|_| plan.cluster.broker.fixed_id(desired.group, desired.ordinal));

    BrokerStatus {
        name: plan.cluster.broker.name(desired.group),
        pod: desired.pod.clone(),
        role: replica.and_then(|replica| replica.role),
        broker_id: server_report
            .and_then(|server_report| server_report.broker_id)
            .or(configured_id),
        in_sync: if is_replicated {
            replica.and_then(|replica| replica.in_sync)
        } else {
            None
        },
        address: observed
            .broker_ips
            .get(&desired.pod)
            .map(|ip| host_port(ip, BROKER_PORT)),
        listener_addresses: observed
            .listeners
            .iter()
            .filter_map(|(name, listener)| {
                Some((name.clone(), listener.brokers.get(&desired.pod)?.clone()))
            })
            .collect(),
        ready,
        registered: server_report.is_some_and(|server_report| server_report.registered),
        up_to_date: pod.is_some() && !plan.outdated.iter().any(|o| o.pod == desired.pod),
        version: server_report.and_then(|server_report| server_report.version.clone()),
        config_hash: server_report.and_then(|server_report| server_report.config_hash.clone()),
        placement: placement(pod),
    }
}

/// A sort key that puts `x-10` after `x-9`.
fn natural_sort_key(name: &str) -> Vec<(bool, u64, String)> {
    name.split('-')
        .map(|part| match part.parse::<u64>() {
            Ok(number) => (false, number, String::new()),
            Err(_) => (true, 0, part.to_owned()),
        })
        .collect()
}

#[cfg(test)]
mod tests;
