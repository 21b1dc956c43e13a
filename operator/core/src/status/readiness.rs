//! Computes the conditions `Ready`, `Reconciling` and `Stalled`, which tell scripts and deployment
//! tools whether a change is done. These tools report a failure as soon as they see `Stalled`. So
//! the operator never sets `Stalled` merely because it has been waiting for a long time.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

use super::availability::NO_WRITABLE_BROKER;
use super::{
    ConditionUpdate, HIBERNATED, LONG_WAIT_SECONDS, PAUSED, READY, ROLLING, STALLED,
    elapsed_seconds, find_condition, is_in_grace_period, list, plural, reconciling, scale_in,
};
use crate::api::{ClusterWaitStatus, MigrationStep, RocketClusterStatus};
use crate::build::{ClusterComponent, PERMISSION, allows_writes};
use crate::plan::group::ObservedBrokerGroup;
use crate::plan::{
    DesiredPod, ObservedCluster, ObservedPod, ReconcilePlan, RefusalReason, RejectedSpecChange,
    parallel_restart,
};

const NAME_SERVERS_NOT_READY: &str = "NameServersNotReady";
const BROKERS_NOT_REGISTERED: &str = "BrokersNotRegistered";

/// Whether a `Ready` condition reports an outage, that is, servers that are unavailable for a
/// reason other than a planned restart.
pub fn is_outage(ready: &Condition) -> bool {
    [NAME_SERVERS_NOT_READY, BROKERS_NOT_REGISTERED].contains(&ready.reason.as_str())
}

/// The input from which the conditions `Ready`, `Reconciling` and `Stalled` are computed.
pub(super) struct ReadinessInput<'a> {
    pub plan: &'a ReconcilePlan,
    pub observed: &'a ObservedCluster,
    pub groups: &'a [ObservedBrokerGroup],
    /// The unhealthy pods, each with the reason.
    pub unhealthy_pods: &'a [(&'a DesiredPod, String)],
    pub waiting: &'a [ClusterWaitStatus],
    pub console: Option<&'a ClusterWaitStatus>,
    pub progressing: &'a ConditionUpdate,
    pub scale_in_problem: Option<&'a (&'static str, String)>,
    /// Whether a rolling restart is in progress.
    pub in_rolling_restart: bool,
    pub previous: Option<&'a RocketClusterStatus>,
    pub now: &'a Time,
}

pub(super) struct ReadinessVerdict {
    pub ready: ConditionUpdate,
    /// The condition `Stalled` or `Reconciling`; `None` if the cluster is ready.
    pub stalled_or_reconciling: Option<ConditionUpdate>,
    pub applied_spec_hash: Option<String>,
}

fn not_ready(reason: &str, message: impl Into<String>) -> ConditionUpdate {
    ConditionUpdate::new(READY, false, reason, message)
}

impl ReadinessInput<'_> {
    /// Computes the verdict on the cluster's readiness, which has three parts:
    /// - the condition `Ready`, whose reason is the first problem that is found;
    /// - the condition `Stalled` if the user has to act, or else `Reconciling` if the cluster is
    ///   not ready;
    /// - the hash of the last spec that was applied completely.
    pub(super) fn verdict(&self) -> ReadinessVerdict {
        let cluster = &self.plan.cluster;
        let stalled = self.stalled_condition();
        let not_ready_for_stall = || {
            let stall = stalled.as_ref()?;
            Some(not_ready(&stall.reason, &stall.message))
        };
        let ready = self
            .not_ready_for_migration()
            .or_else(|| self.not_ready_for_unhealthy_pods())
            .or_else(not_ready_for_stall)
            .or_else(|| self.not_ready_for_unfinished_work())
            .unwrap_or_else(|| self.ready_condition());

        // In a ready cluster, the current spec is applied completely.
        let applied_spec_hash = if ready.status {
            Some(&cluster.spec_hash)
        } else {
            // The hash in the previous status still holds if the spec is unchanged, or if the
            // cluster is paused, because the operator then applies nothing. Otherwise a newer spec
            // is partly applied, so no hash describes the cluster.
            self.applied_spec_hash()
                .filter(|hash| cluster.paused || **hash == cluster.spec_hash)
        };

        ReadinessVerdict {
            stalled_or_reconciling: stalled.or_else(|| reconciling(&ready)),
            applied_spec_hash: applied_spec_hash.cloned(),
            ready,
        }
    }

    fn applied_spec_hash(&self) -> Option<&String> {
        self.previous?.applied_spec_hash.as_ref()
    }

    /// The spec changes that the operator refuses to carry out.
    fn refusals(&self) -> impl Iterator<Item = &RejectedSpecChange> {
        // Leave out refused rebuilds. A rebuild is requested for a single pod, and is not a change
        // of the spec.
        self.plan
            .refusals
            .iter()
            .filter(|refusal| refusal.reason != RefusalReason::RebuildRefused)
    }

    /// Returns the condition `Stalled` if the cluster cannot become ready until the user acts.
    fn stalled_condition(&self) -> Option<ConditionUpdate> {
        let stalled = |reason, message: &str| ConditionUpdate::new(STALLED, true, reason, message);

        // A change that the operator refuses stalls the cluster, unless the refusal may end by
        // itself. That can happen in two cases:
        // - A dledger group would lose its quorum. Its missing member may come back.
        // - A Secret is missing, but its grace period is still running. The Secret may yet arrive.
        let blocking_refusal = self.refusals().find(|refusal| {
            refusal.reason != RefusalReason::QuorumAtRisk
                && !is_in_grace_period(refusal.reason.as_str(), self.previous, self.now)
        });
        if let Some(blocking_refusal) = blocking_refusal {
            return Some(stalled(
                blocking_refusal.reason.as_str(),
                &blocking_refusal.message,
            ));
        }

        // A paused cluster is stalled only if the pause keeps the operator from doing something.
        if self.plan.cluster.paused {
            let message = "the cluster does not match its spec, and the operator changes nothing until spec.paused is false";
            return self
                .would_act_if_unpaused()
                .then(|| stalled(PAUSED, message));
        }

        // Scaling in is blocked: a broker group cannot be removed until the user acts.
        if let Some((scale_in::BLOCKED, message)) = self.scale_in_problem {
            return Some(stalled(scale_in::BLOCKED, message));
        }

        // The spec is applied, but it makes every master reject sends.
        let message = "no master takes messages: all are fenced (spec.broker.fenced) or read-only (brokerPermission)";
        self.applied_spec_blocks_all_sends()
            .then(|| stalled(NO_WRITABLE_BROKER, message))
    }

    /// Whether the operator would have something to do if the cluster were not paused.
    fn would_act_if_unpaused(&self) -> bool {
        let has_unapplied_spec = self.applied_spec_hash() != Some(&self.plan.cluster.spec_hash);
        let is_healthy_but_rejects_sends =
            || self.unhealthy_pods.is_empty() && self.rejects_all_sends();
        has_unapplied_spec
            || !self.plan.outdated.is_empty()
            || self.has_overdue_wait()
            || is_healthy_but_rejects_sends()
    }

    /// Whether the spec is fully applied, and its own settings make every master reject sends.
    fn applied_spec_blocks_all_sends(&self) -> bool {
        let plan = self.plan;
        let is_fully_applied =
            self.unhealthy_pods.is_empty() && plan.is_converged() && plan.config_updates.is_empty();
        let broker = &plan.cluster.broker;
        let spec_forbids_sends =
            !broker.fenced.is_empty() || !allows_writes(broker.config.get(PERMISSION));
        is_fully_applied && spec_forbids_sends && self.rejects_all_sends()
    }

    /// Whether all broker groups reject sends, for a reason other than hibernation or a migration.
    fn rejects_all_sends(&self) -> bool {
        !self.plan.cluster.hibernated
            && !self.follows_source()
            && !self
                .groups
                .iter()
                .any(|g| g.accepts_messages(self.observed))
    }

    /// Whether any broker group still replicates from a master in the source cluster of a
    /// migration.
    fn follows_source(&self) -> bool {
        let broker = &self.plan.cluster.broker;
        broker
            .groups
            .keys()
            .any(|group| broker.follows_source(*group))
    }

    /// Whether the operator has been waiting for anything for `LONG_WAIT_SECONDS` or longer.
    fn has_overdue_wait(&self) -> bool {
        self.waiting
            .iter()
            .any(|wait| elapsed_seconds(wait, self.now) >= LONG_WAIT_SECONDS)
    }

    /// Returns `Ready=False` if broker groups are still copying from their old masters or are
    /// taking over from them.
    fn not_ready_for_migration(&self) -> Option<ConditionUpdate> {
        let sentences: Vec<String> = self
            .plan
            .migration
            .rows
            .iter()
            .filter(|row| matches!(row.step, MigrationStep::Copying | MigrationStep::TakingOver))
            .map(|row| format!("{}: {}", row.name, row.message))
            .collect();
        (!sentences.is_empty()).then(|| not_ready("Migrating", list(&sentences)))
    }

    /// Returns `Ready=False` if any pods are unhealthy.
    fn not_ready_for_unhealthy_pods(&self) -> Option<ConditionUpdate> {
        if self.unhealthy_pods.is_empty() {
            return None;
        }

        let sentences = Vec::from_iter(self.unhealthy_pods.iter().map(|(_, why)| why.clone()));
        let problems = list(&sentences);
        let mut components = self.unhealthy_pods.iter().map(|(pod, _)| pod.component);
        Some(if self.is_planned() {
            not_ready(ROLLING, format!("a rolling restart goes on; {problems}"))
        } else if components.any(|component| component == ClusterComponent::NameServer) {
            not_ready(NAME_SERVERS_NOT_READY, problems)
        } else {
            not_ready(BROKERS_NOT_REGISTERED, problems)
        })
    }

    /// Whether a planned restart explains the unhealthy pods.
    ///
    /// It does not if more pods are down than the operator restarts at once. A pod that is running
    /// but not ready does not count as down, because it may briefly lack a master or a name server
    /// during a restart.
    fn is_planned(&self) -> bool {
        let pods = || {
            self.unhealthy_pods
                .iter()
                .map(|(desired, _)| self.observed.pod(&desired.pod))
        };
        let is_down = |pod: &Option<&ObservedPod>| {
            pod.is_none_or(|pod| pod.terminating || pod.server.is_none())
        };
        let max_unavailable = parallel_restart::max_unavailable_groups(&self.plan.cluster);

        let had_no_outage =
            find_condition(self.previous, READY).is_some_and(|ready| !is_outage(ready));
        let has_failing_pod = pods().flatten().any(|pod| pod.failure_reason.is_some());

        self.in_rolling_restart
            && had_no_outage
            && pods().filter(is_down).count() <= max_unavailable
            && !has_failing_pod
            && !self.has_overdue_wait()
    }

    /// Returns `Ready=False` if the operator still has work to do although all servers are healthy.
    fn not_ready_for_unfinished_work(&self) -> Option<ConditionUpdate> {
        let progressing = self.progressing;
        if progressing.status {
            Some(not_ready(&progressing.reason, &progressing.message))
        } else if let Some(refused) = self.refusals().next() {
            Some(not_ready(refused.reason.as_str(), &refused.message))
        } else if !self.plan.cluster.paused && !self.plan.is_converged() {
            Some(not_ready("Scaling", "broker groups are being changed"))
        } else if !self.plan.config_updates.is_empty()
            && self.applied_spec_hash() != Some(&self.plan.cluster.spec_hash)
        {
            // The brokers were observed before they got the new config keys, and these keys may
            // make them reject sends. So report the new spec as ready only after the brokers have
            // been observed again.
            Some(not_ready(
                "Configuring",
                "new configuration is being applied to running brokers",
            ))
        } else if self.rejects_all_sends() {
            Some(not_ready(
                NO_WRITABLE_BROKER,
                "no master takes messages yet",
            ))
        } else {
            self.console
                .map(|wait| not_ready("ConsoleNotReady", &wait.message))
        }
    }

    /// Returns the condition `Ready=True`.
    fn ready_condition(&self) -> ConditionUpdate {
        let cluster = &self.plan.cluster;
        let (reason, message) = if cluster.hibernated {
            (HIBERNATED, "no pod runs, and all volumes stay".to_owned())
        } else if cluster.paused {
            (
                PAUSED,
                "all servers are ready, and the operator changes nothing".to_owned(),
            )
        } else if self.follows_source() {
            let message = "groups follow their old masters until spec.bootstrap.migration.takeOver names them";
            ("Following", message.to_owned())
        } else {
            let name_servers = usize::try_from(cluster.name_server.replicas).unwrap_or(0);
            let name_servers = plural(name_servers, "name server");
            let brokers: usize = self.groups.iter().map(|group| group.brokers.len()).sum();
            let message =
                format!("{name_servers}, {brokers} of {brokers} brokers registered and ready");
            ("AllRegistered", message)
        };
        ConditionUpdate::new(READY, true, reason, message)
    }
}
