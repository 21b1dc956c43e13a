//! What the user sees: conditions with a reason and a message, totals, and rows (`docs/status.md`).
//!
//! `Available` says whether clients can send and consume, `Ready` whether the cluster is as its
//! spec says, `Progressing` whether the operator is changing it, and `Degraded` whether the user
//! should look at it. Exactly one of `Ready`, `Reconciling` and `Stalled` is true.
//!
//! A condition keeps its time as long as its status stays the same, and no field or message has a
//! number that moves with traffic. So the status of an unchanged cluster does not change.
//!
//! The status stores the start of every wait. A wait that takes too long always becomes `Degraded`.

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

/// The cluster is as its spec says.
pub const READY: &str = "Ready";
/// Clients can send and consume.
pub const AVAILABLE: &str = "Available";
/// The operator is still changing the cluster.
pub const PROGRESSING: &str = "Progressing";
/// The user has to do something.
pub const DEGRADED: &str = "Degraded";

/// The spec protects less than it seems to. This condition exists only while it is true.
pub const SECURITY_WARNING: &str = "SecurityWarning";

/// The object is not ready, and may become ready without a person. This condition and the next are
/// for tools such as Flux and `helm --wait`, and exist only while they are true.
pub(crate) const RECONCILING: &str = "Reconciling";
/// Nothing goes on until the user does something.
pub const STALLED: &str = "Stalled";

/// Reason of a condition: `spec.paused` is true.
pub const PAUSED: &str = "Paused";
/// Reason of a condition: `spec.hibernated` is true.
pub const HIBERNATED: &str = "Hibernated";

/// Longest message. The API server accepts 32768 characters.
const MAX_MESSAGE_CHARS: usize = 2_000;
/// A longer wait becomes `Degraded`.
pub const LONG_WAIT_SECONDS: i64 = 300;
/// The same if Kubernetes reports a reason why a pod is not created. This rarely resolves itself,
/// but an account or a volume may be created a moment later.
const REFUSED_WAIT_SECONDS: i64 = 30;
/// The same if Kubernetes reports why an existing pod does not start, or that its node is lost. A
/// volume may need a moment until its old node lets it go.
const NOT_STARTED_WAIT_SECONDS: i64 = 60;
/// A member of a dledger group must be missing for this long until the status says that its group
/// can spare no other. At the end of a planned restart, a leader may not have heard from everybody
/// yet.
const MISSING_WAIT_SECONDS: i64 = 60;
/// A Secret that is missing or wrong, or an object that is invalid, for so long makes the cluster
/// `Stalled`.
const STALLED_GRACE_SECONDS: i64 = 120;
/// Reason of a condition: the spec of the cluster is refused as a whole.
pub const INVALID_SPEC: &str = "InvalidSpec";
/// Reason of a condition: the API server refuses an object that servers need as invalid.
pub const OBJECT_INVALID: &str = "ObjectInvalid";
/// Reason of a condition: a step takes too long. Deployments use the same reason.
pub const DEADLINE_EXCEEDED: &str = "ProgressDeadlineExceeded";

/// A condition without its time.
pub(crate) struct ConditionUpdate {
    kind: &'static str,
    status: bool,
    reason: String,
    message: String,
}

impl ConditionUpdate {
    /// Makes the condition true. The first cause determines its reason.
    fn add_cause(&mut self, reason: &str, message: String) {
        if self.status {
            self.message = format!("{}; {message}", self.message);
        } else {
            *self = Self::new(self.kind, true, reason, message);
        }
    }

    pub(crate) fn new(
        kind: &'static str,
        truth: bool,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            status: truth,
            reason: reason.into(),
            message: message.into(),
        }
    }
}

/// `Reconciling`, if this condition `Ready` is false.
pub(crate) fn reconciling(ready: &ConditionUpdate) -> Option<ConditionUpdate> {
    (!ready.status).then(|| ConditionUpdate::new(RECONCILING, true, &ready.reason, &ready.message))
}

/// A number as the API has it.
pub(crate) fn count(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

fn find<'a>(status: Option<&'a RocketClusterStatus>, kind: &str) -> Option<&'a Condition> {
    status?.conditions.iter().find(|c| c.type_ == kind)
}

/// A broker's reason for not being ready, without the number of bytes by which it is behind.
pub fn without_lag(reason: String) -> String {
    match reason.split_once(" bytes behind") {
        Some((before, after)) => {
            let before = before.trim_end_matches(|c: char| c.is_ascii_digit());
            format!("{before}too far behind{after}")
        }
        None => reason,
    }
}

/// The status after a plan was carried out.
pub fn status(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let cluster = &plan.cluster;
    let wanted = desired_pods(cluster);
    let groups: Vec<ObservedBrokerGroup> = cluster
        .broker
        .groups
        .keys()
        .map(|group| ObservedBrokerGroup::observe(cluster, observed, *group))
        .collect();
    let unwell: Vec<(&DesiredPod, String)> = wanted
        .iter()
        .filter_map(|w| Some((w, healthy(observed, w, &groups).err()?.why)))
        .collect();
    let unwell_pods = BTreeSet::from_iter(unwell.iter().map(|(w, _)| &w.pod));
    let mut waiting = waits(plan, observed, &unwell, previous, now);

    let rolls = is_rolling(plan, previous);
    let scale_in = scale_in::scale_in_status(plan, previous, now);
    let progressing = progressing_condition(plan, scale_in.as_ref(), rolls);
    let scale_in_problem = scale_in::degraded_reason(plan, scale_in.as_ref(), now);
    let console_wait = console::wait(cluster, observed, previous, now);
    let verdict = readiness::ReadinessInput {
        plan,
        observed,
        groups: &groups,
        unwell: &unwell,
        waiting: &waiting,
        console: console_wait.as_ref(),
        progressing: &progressing,
        scale_in_problem: scale_in_problem.as_ref(),
        rolls,
        previous,
        now,
    }
    .verdict();

    waiting.extend(console_wait);
    // A planned restart takes the one member that a group can spare.
    let to_spare: &[ObservedBrokerGroup] = if rolls { &[] } else { &groups };
    let mut degraded = degraded_condition(plan, observed, &wanted, to_spare, &waiting, now);
    let restore_drill = backups::restore_drill(cluster, observed, previous);
    let others = [
        scale_in_problem,
        backups::overdue(observed),
        backups::failed_drill(restore_drill.as_ref()),
    ];
    let of_groups = groups
        .iter()
        .filter_map(|group| failover::degraded_reason(cluster, group, &waiting, rolls, now));
    let of_groups = of_groups.take(MAX_LISTED_PODS);
    for (reason, message) in others.into_iter().flatten().chain(of_groups) {
        degraded.add_cause(reason, message);
    }

    let available = availability::available_condition(plan, observed, &wanted, &groups);
    let pending = update_pending(plan, previous);
    let mut says = vec![verdict.ready, available, progressing, degraded, pending];
    says.extend(verdict.why_not);

    let generation = cluster.generation;
    let mut rows: Vec<BrokerStatus> = wanted
        .iter()
        .filter(|w| w.component == ClusterComponent::Broker)
        .map(|w| broker_status(plan, observed, w, &groups, !unwell_pods.contains(&w.pod)))
        .collect();
    rows.sort_by_cached_key(|row| natural_sort_key(&row.pod));

    let restored = backups::has_begun(cluster, &rows, previous);
    let restored_at = backups::restored_at(cluster, observed, restored, previous, now);
    let mut warning = ConditionUpdate::new(SECURITY_WARNING, false, "", "");
    if let Some(message) = backups::revived_credentials(cluster, restored_at.as_ref(), now) {
        warning.add_cause("RestoredCredentials", message);
    }
    if let Some(message) = cluster.security.warning() {
        warning.add_cause("UsersWithoutTls", message.to_owned());
    }
    says.extend(warning.status.then_some(warning));

    let brokers_with = |is_it: fn(&&BrokerStatus) -> bool| count(rows.iter().filter(is_it).count());
    let has_copies = groups.iter().any(|group| group.brokers.len() > 1);
    let with_shared_size = cluster
        .broker
        .groups
        .iter()
        .filter(|(_, pool)| pool.size.is_none())
        .map(|(group, _)| names::broker_group(&cluster.name, *group));
    let mut status = RocketClusterStatus {
        observed_generation: generation,
        applied_spec_hash: verdict.applied_spec_hash,
        operator_version: Some(cluster.operator_version.clone()),
        version: settings_version(plan),
        conditions: conditions(says, generation, previous, now),
        name_servers: Some(name_servers_status(cluster, observed)),
        grpc: Some(grpc_status(cluster)),
        listeners: Vec::from_iter(observed.listeners.iter().map(|(name, own)| ListenerStatus {
            name: name.clone(),
            name_servers: own.name_servers.clone(),
            grpc: own.grpc_endpoints(),
        })),
        restored,
        restored_at,
        restore_drill,
        console: console::console_status(cluster, observed),
        waiting,
        scale_in,
        migration: plan.migration.rows.clone(),
        overrides: overrides(cluster, observed),
        broker_volume_size: volume_size(observed, with_shared_size),
        name_server_volume_size: volume_size(observed, [names::name_server(&cluster.name)]),
        broker_groups: groups
            .iter()
            .zip(rows.chunk_by(|a, b| a.name == b.name))
            .map(|(group, brokers)| group_status(cluster, group, brokers))
            .collect(),
        groups: scaled_groups(cluster),
        selector: Some(scale_selector(cluster)),
        desired_brokers: Some(count(rows.len())),
        ready_brokers: Some(brokers_with(|row| row.ready)),
        up_to_date_brokers: Some(brokers_with(|row| row.up_to_date)),
        in_sync_brokers: has_copies.then(|| brokers_with(|row| row.in_sync == Some(true))),
        brokers: rows,
    };
    // These conditions need all rows.
    let survives = survival::conditions(cluster, &status, previous, now);
    status.conditions.extend(survives);
    bounds::truncate_brokers(&mut status);
    bounds::truncate_migration(&mut status.migration);
    status
}

/// One pod of each group that `spec.broker.groups` counts. A HorizontalPodAutoscaler takes the
/// number of selected pods for the current scale.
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

/// The groups of the pool that `spec.broker.groups` counts, up to the last one that has opened. A
/// spec without that field keeps them.
fn scaled_groups(cluster: &ValidatedClusterSpec) -> Option<i32> {
    let broker = &cluster.broker;
    let wanted = broker.scaled_groups.as_ref()?;
    let own = broker
        .groups
        .range(wanted.start..)
        .zip(wanted.start..)
        .map_while(|((group, pool), expected)| {
            let is_surplus =
                pool.first_group == wanted.start && !broker.desired_groups.contains(group);
            (*group == expected && (wanted.contains(group) || is_surplus)).then_some(group)
        });
    let opened = own.filter(|group| broker.closed.get(group) != Some(&BrokerGroupCloseReason::New));
    Some(opened.last().map_or(0, |group| group + 1 - wanted.start))
}

fn progressing_condition(
    plan: &ReconcilePlan,
    scale_in: Option<&ScaleInStatus>,
    rolls: bool,
) -> ConditionUpdate {
    let cluster = &plan.cluster;
    if cluster.paused {
        ConditionUpdate::new(
            PROGRESSING,
            false,
            PAUSED,
            "spec.paused is true: the operator changes nothing",
        )
    } else if cluster.hibernated && plan.waiting.is_empty() {
        let message = "spec.hibernated is true: no pod runs, and all volumes stay";
        ConditionUpdate::new(PROGRESSING, false, HIBERNATED, message)
    } else if let Some(DisruptivePlanStep::Rebuild(rebuild)) = &plan.disruption {
        let message = format!("restarting {}: {}", rebuild.pod, rebuild.why);
        ConditionUpdate::new(PROGRESSING, true, ROLLING, message)
    } else if let [restart, others @ ..] = plan.restarts() {
        ConditionUpdate::new(
            PROGRESSING,
            true,
            ROLLING,
            format!(
                "restarting {}{} ({}), {} to go",
                restart.pod,
                match others.len() {
                    0 => String::new(),
                    count
                        if others
                            .iter()
                            .all(|o| o.stateful_set == restart.stateful_set) =>
                    {
                        format!(" and {} of its group", plural(count, "broker"))
                    }
                    others => format!(" and {} of other groups", plural(others, "broker")),
                },
                restart.why,
                plan.outdated.len()
            ),
        )
    } else if let Some(step) = plan.member_step() {
        let is_part_of_roll =
            rolls && matches!(step.change, PlannedMembershipChange::Promote { .. });
        ConditionUpdate::new(
            PROGRESSING,
            true,
            if is_part_of_roll {
                ROLLING
            } else {
                "ChangingMembers"
            },
            format!("{} {}: {}", step.group, step.change, step.why),
        )
    } else if plan.waiting.contains(WaitReason::QuorumAtRisk) {
        let waiting = plan.waiting.message().unwrap_or_default();
        ConditionUpdate::new(
            PROGRESSING,
            true,
            WaitReason::QuorumAtRisk.as_str(),
            waiting,
        )
    } else if !plan.outdated.is_empty() {
        let waiting = plan.waiting.message().unwrap_or("the next look");
        ConditionUpdate::new(
            PROGRESSING,
            true,
            ROLLING,
            format!(
                "{} to restart; waiting: {waiting}",
                plural(plan.outdated.len(), "pod")
            ),
        )
    } else if let (Some(row), None) = (scale_in, plan.waiting.message()) {
        ConditionUpdate::new(PROGRESSING, true, scale_in::SCALING_IN, row.message.clone())
    } else if let Some((reason, waiting)) = plan.waiting.first() {
        let reason = if rolls { ROLLING } else { reason.as_str() };
        ConditionUpdate::new(PROGRESSING, true, reason, waiting)
    } else {
        ConditionUpdate::new(
            PROGRESSING,
            false,
            "UpToDate",
            "everything runs as requested",
        )
    }
}

fn name_servers_status(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> NameServersStatus {
    let client = names::service_host(&names::name_server(&cluster.name), &cluster.namespace);
    let node_list: Vec<String> = (0..cluster.name_server.replicas)
        .map(|ordinal| {
            let host = names::name_server_pod_host(&cluster.name, &cluster.namespace, ordinal);
            format!("{host}:{NAME_SERVER_PORT}")
        })
        .collect();
    let pods: Vec<NameServerPodStatus> = desired_pods(cluster)
        .into_iter()
        .rev()
        .filter(|wanted| wanted.component == ClusterComponent::NameServer)
        .map(|wanted| NameServerPodStatus {
            ready: check_healthy(observed, &wanted, None).is_ok(),
            placement: placement(observed.pod(&wanted.pod)),
            pod: wanted.pod,
        })
        .collect();
    NameServersStatus {
        ready: count(pods.iter().filter(|pod| pod.ready).count()),
        replicas: cluster.name_server.replicas,
        address: format!("{client}:{NAME_SERVER_PORT}"),
        cluster_ip_address: observed
            .name_server_ip
            .as_ref()
            .map(|ip| host_port(ip, NAME_SERVER_PORT)),
        http_address: Some(format!("http://{client}:{NAME_SERVER_PORT}")),
        nodes: Some(node_list.join(";")),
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

/// What users have asked for that differs from normal operation, a sentence each.
fn overrides(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> Vec<String> {
    let mut all = Vec::new();
    if cluster.paused {
        all.push("the cluster is paused: the operator changes nothing".to_owned());
    }
    if cluster.hibernated {
        all.push("the cluster is hibernated: no pod runs".to_owned());
    }
    let fenced = cluster.broker.fenced.iter();
    all.extend(fenced.map(|pod| format!("{pod} is fenced: it takes no new messages")));
    for pod in &observed.pods {
        if pod.restart.is_some() {
            all.push(format!("{} is to be restarted", pod.name));
        }
        if pod.rebuild {
            all.push(format!("{} is to get an empty volume", pod.name));
        }
        if pod.ignored {
            all.push(format!("rolling restarts do not wait for {}", pod.name));
        }
    }
    if all.len() > MAX_STATUS_ROWS {
        let left_out = all.split_off(MAX_STATUS_ROWS - 1).len();
        all.push(format!("and {left_out} more"));
    }
    all
}

/// Reason of `Progressing` and `Ready`: pods are restarted one after the other.
const ROLLING: &str = "Rolling";

/// Whether a rolling restart goes on. When its last pod is away, no other pod is outdated any more.
fn is_rolling(plan: &ReconcilePlan, previous: Option<&RocketClusterStatus>) -> bool {
    !plan.outdated.is_empty() || !plan.waiting.is_empty() && reports_rolling(previous)
}

/// Whether a status says that a rolling restart goes on.
pub fn reports_rolling(status: Option<&RocketClusterStatus>) -> bool {
    status
        .iter()
        .flat_map(|status| &status.conditions)
        .any(|c| c.type_ == PROGRESSING && c.reason == ROLLING)
}

fn elapsed_seconds(wait: &ClusterWaitStatus, now: &Time) -> i64 {
    now.0.as_second() - wait.since.0.as_second()
}

fn update_pending(plan: &ReconcilePlan, previous: Option<&RocketClusterStatus>) -> ConditionUpdate {
    let own = &plan.cluster.operator_version;
    if let Some(update) = &plan.update {
        let from = update.from.as_deref().unwrap_or("an earlier version");
        let (reason, why) = match &update.waits {
            _ if plan.cluster.paused => (PAUSED, "spec.paused is true"),
            Some(waits) => (waits.reason, waits.message.as_str()),
            None => (WAITS_FOR_TURN, "other clusters come first"),
        };
        let message = format!(
            "the pods keep the settings of operator {from} until their update to {own}: {why}"
        );
        return ConditionUpdate::new(UPDATE_PENDING, true, reason, message);
    }
    let mut before = previous.iter().flat_map(|status| &status.conditions);
    let was_updating = before.any(|c| c.type_ == UPDATE_PENDING && c.reason == UPDATING);
    // An update that was rolled back must not go on with the next cluster.
    let is_done = plan.is_converged()
        && plan
            .refusals
            .iter()
            .all(|r| r.reason != RefusalReason::RolledBack);
    if (plan.takes_update || was_updating) && !is_done {
        return updating(own);
    }
    let message = format!("the pods have the settings of operator {own}");
    ConditionUpdate::new(UPDATE_PENDING, false, "UpToDate", message)
}

fn updating(version: &str) -> ConditionUpdate {
    let message = format!("the pods are getting the settings of operator {version}");
    ConditionUpdate::new(UPDATE_PENDING, true, UPDATING, message)
}

/// Whether the update that a status reports as begun is the one to this version.
pub fn is_updating_to(status: Option<&RocketClusterStatus>, version: &str) -> bool {
    find(status, UPDATE_PENDING).is_some_and(|own| own.message == updating(version).message)
}

/// The last known status, with the note that the update to this version begins now.
pub fn with_update_started(
    previous: Option<&RocketClusterStatus>,
    generation: Option<i64>,
    version: &str,
    now: &Time,
) -> RocketClusterStatus {
    let known = previous.cloned().unwrap_or_default();
    let mut status = with_condition(known, updating(version), generation, previous, now);
    status.operator_version = Some(version.to_owned());
    status
}

/// The status if the spec cannot be used: the last known status with conditions that say so.
pub fn refused(
    operator_version: &str,
    generation: Option<i64>,
    reason: &str,
    message: &str,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let says = vec![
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
        conditions: conditions(says, generation, previous, now),
        ..previous.cloned().unwrap_or_default()
    };
    with_unknown_availability(status, generation, previous, now)
}

/// The operator has not asked the servers, which may well be serving clients.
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
    let says = ConditionUpdate::new(AVAILABLE, false, "NotObserved", message);
    unknown_condition(says, generation, before, now)
}

/// The reason of the conditions of an object that the operator cannot read.
pub const NOT_READABLE: &str = "NotReadable";

/// The conditions of an object of any kind that cannot be read: those in `before`, with a false
/// `Ready` and a true `Stalled`. A cluster also becomes `Degraded`, and nothing is known of whether
/// it is `Available`.
pub fn unreadable_conditions(
    before: &[Condition],
    generation: Option<i64>,
    message: &str,
    now: &Time,
) -> Vec<Condition> {
    let says = [(READY, false), (STALLED, true)].map(|(kind, status)| {
        let says = ConditionUpdate::new(kind, status, NOT_READABLE, message);
        condition(says, generation, before, now)
    });
    // Deployment tools would go on waiting while `Reconciling` is there.
    let stays = |old: &&Condition| ![READY, STALLED, RECONCILING].contains(&old.type_.as_str());
    let others = before
        .iter()
        .filter(stays)
        .map(|old| match old.type_.as_str() {
            DEGRADED => {
                let says = ConditionUpdate::new(DEGRADED, true, NOT_READABLE, message);
                condition(says, generation, before, now)
            }
            AVAILABLE => unknown_availability(generation, before, now),
            _ => old.clone(),
        });
    says.into_iter().chain(others).collect()
}

/// A step that failed.
pub struct ReconcileFailure<'a> {
    pub reason: &'a str,
    pub message: &'a str,
    /// The next attempt fails as well, until the user does something.
    pub only_user: bool,
}

/// A status in which `Ready` and `Degraded` say which step failed. `observed` is the result of
/// [`status`], if the reconcile has come so far.
pub fn failed(
    operator_version: &str,
    observed: Option<RocketClusterStatus>,
    generation: Option<i64>,
    failure: &ReconcileFailure<'_>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let ReconcileFailure {
        reason,
        message,
        only_user,
    } = *failure;
    let was_refused = find(observed.as_ref(), STALLED)
        .map(|stalled| ConditionUpdate::new(STALLED, true, &stalled.reason, &stalled.message));
    let mut status = observed.unwrap_or_else(|| {
        let last = previous.cloned().unwrap_or_default();
        with_unknown_availability(last, generation, previous, now)
    });
    let why_not = if only_user && !is_in_grace_period(reason, previous, now) {
        ConditionUpdate::new(STALLED, true, reason, message)
    } else {
        was_refused.unwrap_or_else(|| ConditionUpdate::new(RECONCILING, true, reason, message))
    };
    status
        .conditions
        .retain(|c| ![RECONCILING, STALLED].contains(&c.type_.as_str()));
    for says in [
        ConditionUpdate::new(READY, false, reason, message),
        ConditionUpdate::new(DEGRADED, true, reason, message),
        why_not,
    ] {
        status = with_condition(status, says, generation, previous, now);
    }
    // Deployment tools ignore the conditions of a generation that was not observed.
    status.observed_generation = generation;
    // The plan counts as applied only if all of its steps have succeeded.
    status.applied_spec_hash = previous.and_then(|last| last.applied_spec_hash.clone());
    // Otherwise other clusters would wait for this one.
    for condition in &mut status.conditions {
        if condition.reason == WAITS_FOR_TURN {
            condition.reason = "NotReady".to_owned();
        }
    }
    status.operator_version = Some(operator_version.to_owned());
    status
}

/// Whether another controller may still solve the problem: cert-manager delivers a Secret, or
/// Kubernetes finishes the deletion of an object whose fields cannot be changed.
fn is_in_grace_period(reason: &str, previous: Option<&RocketClusterStatus>, now: &Time) -> bool {
    let degraded = find(previous, DEGRADED).filter(|c| c.status == "True");
    let since = degraded.map_or(now, |c| &c.last_transition_time);
    [RefusalReason::SecretNotUsable.as_str(), OBJECT_INVALID].contains(&reason)
        && now.0.as_second() - since.0.as_second() < STALLED_GRACE_SECONDS
}

fn with_condition(
    mut status: RocketClusterStatus,
    says: ConditionUpdate,
    generation: Option<i64>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let before = previous.map_or(&[][..], |status| &status.conditions);
    set_condition(&mut status, condition(says, generation, before, now));
    status
}

/// A condition keeps its place, because another order would be another write.
fn set_condition(status: &mut RocketClusterStatus, new: Condition) {
    match status.conditions.iter_mut().find(|c| c.type_ == new.type_) {
        Some(old) => *old = new,
        None => status.conditions.push(new),
    }
}

fn conditions(
    says: Vec<ConditionUpdate>,
    generation: Option<i64>,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Vec<Condition> {
    let before = previous.map_or(&[][..], |status| &status.conditions);
    says.into_iter()
        .map(|say| condition(say, generation, before, now))
        .collect()
}

/// The condition as it is stored. `before` has the conditions of the last status.
pub(crate) fn condition(
    says: ConditionUpdate,
    generation: Option<i64>,
    before: &[Condition],
    now: &Time,
) -> Condition {
    let truth = if says.status { "True" } else { "False" };
    stored_condition(says, truth, generation, before, now)
}

/// The same with the status `Unknown`.
fn unknown_condition(
    says: ConditionUpdate,
    generation: Option<i64>,
    before: &[Condition],
    now: &Time,
) -> Condition {
    stored_condition(says, "Unknown", generation, before, now)
}

fn stored_condition(
    says: ConditionUpdate,
    truth: &str,
    generation: Option<i64>,
    before: &[Condition],
    now: &Time,
) -> Condition {
    let same = before
        .iter()
        .find(|c| c.type_ == says.kind && c.status == truth);
    Condition {
        type_: says.kind.to_owned(),
        status: truth.to_owned(),
        reason: says.reason,
        message: says.message.chars().take(MAX_MESSAGE_CHARS).collect(),
        observed_generation: generation,
        last_transition_time: same.map_or_else(|| now.clone(), |c| c.last_transition_time.clone()),
    }
}

fn healthy(
    observed: &ObservedCluster,
    wanted: &DesiredPod,
    groups: &[ObservedBrokerGroup],
) -> Result<(), UnhealthyPod> {
    let group = (wanted.component == ClusterComponent::Broker)
        .then(|| groups.iter().find(|group| group.group == wanted.group))
        .flatten();
    check_healthy(observed, wanted, group)
}

/// The current waits: pods, and the next step if it waits for something else. A wait that was there
/// before keeps its start. One row is left for the console.
fn waits(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    unwell: &[(&DesiredPod, String)],
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Vec<ClusterWaitStatus> {
    // There is no wait if the cluster is paused or the change was refused.
    let step = plan.waiting.message().filter(|step| {
        !plan.cluster.paused && !plan.held && unwell.iter().all(|(_, why)| why != step)
    });
    // If the message of a step changes, there was progress.
    let step = step.map(|step| {
        let what = step.chars().take(MAX_MESSAGE_CHARS).collect();
        wait(what, step, previous, now)
    });
    let pods = unwell.iter();
    let mut all = Vec::from_iter(pods.map(|(w, why)| wait(w.pod.clone(), why, previous, now)));
    bounds::truncate_pod_waits(&mut all, observed);
    all.extend(step);
    all
}

fn wait(
    what: String,
    message: &str,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> ClusterWaitStatus {
    let before = previous
        .iter()
        .flat_map(|status| &status.waiting)
        .find(|wait| wait.r#for == what);
    ClusterWaitStatus {
        since: before.map_or_else(|| now.clone(), |wait| wait.since.clone()),
        message: message.chars().take(MAX_MESSAGE_CHARS).collect(),
        r#for: what,
    }
}

/// Everything that the user has to know: refused changes, failures, and waits that take too long.
fn degraded_condition(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    wanted: &[DesiredPod],
    groups: &[ObservedBrokerGroup],
    waiting: &[ClusterWaitStatus],
    now: &Time,
) -> ConditionUpdate {
    let mut reason = plan.refusals.first().map(|refusal| refusal.reason.as_str());
    let mut sentences: Vec<String> = plan.refusals.iter().map(|r| r.message.clone()).collect();
    let failing: Vec<&ObservedPod> = wanted
        .iter()
        .filter_map(|w| observed.pod(&w.pod).filter(|pod| pod.trouble.is_some()))
        .collect();
    // First, so that the command is not cut off.
    if let Some(remedy) = stranded_remedy(&plan.cluster, observed) {
        reason.get_or_insert("VolumesOutOfReach");
        sentences.insert(0, remedy);
    }
    if !failing.is_empty() {
        reason.get_or_insert("PodsFailing");
    }
    for pod in &failing {
        let trouble = pod.trouble.as_deref().unwrap_or_default();
        if pod.is_stranded() {
            sentences.push(format!("{}: {trouble}", pod.name));
            continue;
        }
        sentences.push(with_remedy(match observed.events.get(&pod.name) {
            Some(message) => format!("{}: {trouble}: {message}", pod.name),
            None => format!("{}: {trouble}", pod.name),
        }));
    }
    if let Some(trouble) = console::failure_reason(&plan.cluster, observed) {
        reason.get_or_insert("PodsFailing");
        sentences.push(trouble);
    }
    for wait in waiting {
        let pod = observed.pod(&wait.r#for);
        if failing.iter().any(|pod| pod.name == wait.r#for) || sentences.contains(&wait.message) {
            continue;
        }
        let message = observed.events.contains_key(&wait.r#for);
        let known = match pod {
            None => ("FailedCreate", REFUSED_WAIT_SECONDS),
            Some(_) => ("PodsFailing", NOT_STARTED_WAIT_SECONDS),
        };
        if message && elapsed_seconds(wait, now) >= known.1 {
            reason.get_or_insert(known.0);
            sentences.push(with_remedy(wait.message.clone()));
        } else if elapsed_seconds(wait, now) >= LONG_WAIT_SECONDS {
            reason.get_or_insert(DEADLINE_EXCEEDED);
            sentences.push(format!(
                "for more than {} minutes: {}{}",
                LONG_WAIT_SECONDS / 60,
                wait.message,
                remedy(plan, observed, wanted, &wait.r#for)
            ));
        }
    }
    // A refusal with the same reason already has the numbers.
    if reason != Some(RefusalReason::QuorumAtRisk.as_str())
        && let Some(groups) = groups_at_minimum_quorum(plan, groups, |pod| {
            waiting
                .iter()
                .filter(|wait| wait.r#for == pod)
                .any(|wait| elapsed_seconds(wait, now) >= MISSING_WAIT_SECONDS)
        })
    {
        reason.get_or_insert(RefusalReason::QuorumAtRisk.as_str());
        sentences.push(groups);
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

/// What the user can do about a pod that is waited for too long, if the wait itself does not say
/// it.
fn remedy(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    wanted: &[DesiredPod],
    pod: &str,
) -> String {
    let Some(wanted) = wanted.iter().find(|w| w.pod == pod) else {
        return String::new();
    };
    match observed.pod(pod) {
        None => format!(
            "; `kubectl describe statefulset {}` shows the reason",
            wanted.stateful_set
        ),
        Some(seen) if seen.ready && seen.server.is_none() && !seen.terminating => {
            let goes_on = if plan.outdated.iter().any(|o| o.pod == pod) {
                ", and the rolling restart continues"
            } else {
                ""
            };
            format!(
                "; check whether a NetworkPolicy blocks the operator; if its process hangs, `kubectl delete pod {pod}` restarts it{goes_on}"
            )
        }
        Some(_) => String::new(),
    }
}

/// Names dledger groups that cannot lose one more member. Kubernetes refuses to evict their pods.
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
            let elected = group.elected.as_ref()?;
            let there = elected.active.len();
            let all = elected.voters.len();
            let needed = ObservedRaftGroup::quorum(all);
            (all > 1 && there <= needed && there < all).then(|| {
                format!(
                    "{there} of the {all} members of {} are up and caught up, and {needed} are needed: none may be stopped or drained until another is back",
                    group.name
                )
            })
        })
        .collect();
    (!sentences.is_empty()).then(|| list(&sentences))
}

/// `brokers` are the rows of this group.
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
        term: group.elected.as_ref().map(|elected| elected.term),
        epoch: failover::epoch(group),
        in_sync_set: failover::in_sync_set(group),
        last_election: failover::last_election(group),
    }
}

fn broker_status(
    plan: &ReconcilePlan,
    observed: &ObservedCluster,
    wanted: &DesiredPod,
    groups: &[ObservedBrokerGroup],
    ready: bool,
) -> BrokerStatus {
    let group = groups.iter().find(|group| group.group == wanted.group);
    let standing = group.and_then(|group| group.broker(wanted.ordinal));
    let copies = group.is_some_and(|group| group.brokers.len() > 1);
    let pod = observed.pod(&wanted.pod);
    let report = pod.and_then(|pod| pod.server.as_ref());
    let configured_id = configured_role(&plan.cluster, wanted.group, wanted.ordinal)
        .map(|_| plan.cluster.broker.fixed_id(wanted.group, wanted.ordinal));

    BrokerStatus {
        name: plan.cluster.broker.name(wanted.group),
        pod: wanted.pod.clone(),
        role: standing.and_then(|standing| standing.role),
        broker_id: report.and_then(|report| report.broker_id).or(configured_id),
        in_sync: standing.filter(|_| copies).and_then(|s| s.in_sync),
        address: observed
            .broker_ips
            .get(&wanted.pod)
            .map(|ip| host_port(ip, BROKER_PORT)),
        listener_addresses: observed
            .listeners
            .iter()
            .filter_map(|(name, own)| Some((name.clone(), own.brokers.get(&wanted.pod)?.clone())))
            .collect(),
        ready,
        registered: report.is_some_and(|report| report.registered),
        up_to_date: pod.is_some() && !plan.outdated.iter().any(|o| o.pod == wanted.pod),
        version: report.and_then(|report| report.version.clone()),
        config_hash: report.and_then(|report| report.config_hash.clone()),
        placement: placement(pod),
    }
}

/// Sorts `x-10` behind `x-9`.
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
