//! The operator's observe → plan → execute, with processes in place of Kubernetes.
//!
//! The decisions are the operator's, as long as the servers answer. This file does what the API
//! server and the StatefulSet controller would do.
//!
//! A newer manifest may cancel a reconcile at any `await`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::apps::v1::StatefulSetStatus;
use operator_core::api::ClusterMode;
use operator_core::build::build;
use operator_core::plan::scaling::ScaleInBlockingBacklog;
use operator_core::plan::{
    DisruptivePlanStep, ObservedCluster, ObservedPod, PlannedMembershipChange, ReconcilePlan,
    RefusalReason, Waits, desired_pods, effective_security, plan, recorded_controllers,
};
use operator_core::status::{SCALE_IN_REMEDY, removal};
use operator_core::validate::{SecuritySettings, ValidatedClusterSpec};
use operator_executor::{
    ClusterAdmin, PlanExecutionReport, RemotingClusterAdmin, execute, observe,
};
use remoting::RemotingClient;

use super::LocalClusterSupervisor;
use crate::local::plan::{self as local_plan, LocalPodProgramKind, LocalPodSpec};
use crate::manifest::ClusterManifest;
use crate::state::secrets::{self, KubeSecretsByName, LocalClusterCredentialPaths};
use crate::state::{LocalClusterPhase, LocalPodPhase, LocalPodState};

/// Time until the next reconcile, unless a pod changes before.
const REQUEUE_INTERVAL: Duration = Duration::from_millis(250);
/// A ready server that gives no report for this long is taken to refuse the supervisor.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The revision of every StatefulSet, and of the pods that need no restart.
const CURRENT_REVISION: &str = "current";

/// Users and TLS change in steps, so that the servers reach each other at any time.
struct AuthAndTlsRolloutStep {
    settings: SecuritySettings,
    secrets: KubeSecretsByName,
    admin: Arc<dyn ClusterAdmin>,
}

/// Whether the next step is safe without reports, which servers refuse if their access control was
/// set up by hand. Removing a group or changing one that elects its master never is.
fn probes_suffice(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> bool {
    cluster.mode != ClusterMode::DLedger
        && !cluster.failover.is_wanted()
        && cluster.broker.migration.is_none()
        && recorded_controllers(&cluster.name, observed).is_none()
        && observed
            .groups()
            .all(|group| cluster.broker.desired_groups.contains(&group))
        && observed.pods.iter().all(|p| p.ready && !p.terminating)
}

impl LocalClusterSupervisor {
    /// Reconciles until the cluster is as the manifest says.
    pub(super) async fn apply(&mut self, manifest: &ClusterManifest) -> Result<()> {
        let is_first = self
            .applied_resource
            .replace(manifest.resource.clone())
            .is_none();
        // These have no effect on this computer.
        let cluster = ValidatedClusterSpec {
            paused: false,
            hibernated: false,
            skip_image_check: true,
            ..manifest.cluster.clone()
        };
        if is_first {
            self.restore_groups(&cluster)?;
        }
        self.remove_surplus_pods().await;
        let mut step = self.begin_step(manifest, &self.observe_pods())?;
        let mut last_answered = Instant::now();
        let refusals = loop {
            let mut pod_changes = self.status_store.subscribe();
            let mut observed = self.observe_pods();
            if effective_security(&cluster, &observed) != step.settings {
                step = self.begin_step(manifest, &observed)?;
            }
            observe(&*step.admin, &cluster, &mut observed).await;
            self.adapt_reports(&mut observed);
            if observed.pods.iter().all(|p| !p.ready || p.server.is_some()) {
                last_answered = Instant::now();
            }
            let probes_only =
                last_answered.elapsed() > REPORT_TIMEOUT && probes_suffice(&cluster, &observed);
            if probes_only {
                // As for a new cluster, the plan then has the final objects and no restarts.
                observed.stateful_sets.clear();
                observed.records.clear();
            }
            let mut plan = plan(&cluster, &observed);
            if let Some(refusal) = plan.refusals.first().filter(|_| plan.held) {
                anyhow::bail!(refusal.message.clone());
            }
            // The plan has compared the pods with the old objects.
            if self.apply_objects(&plan, &step.secrets).await? {
                continue;
            }
            self.adapt_member_address(&mut plan);
            let report = execute(&*step.admin, &plan, &observed).await;
            for restart in plan.restarts() {
                self.restart(&restart.pod);
            }
            if probes_only && let Some(pod) = self.next_outdated(&cluster, &observed) {
                self.restart(&pod);
                continue;
            }
            // A start needs only the probes, too.
            if probes_only || is_first && observed.pods.iter().all(|p| p.ready && !p.terminating) {
                plan.waiting = Waits::default();
            }
            self.report_progress(&plan, report);
            if plan.is_converged()
                && plan.configure.is_empty()
                && plan.cluster.broker.staged.is_empty()
                && plan.cluster.failover.is_settled()
            {
                break plan.refusals;
            }
            let _ = tokio::time::timeout(REQUEUE_INTERVAL, pod_changes.changed()).await;
        };
        self.apply_metadata(manifest, &step).await?;
        if let Some(refusal) = refusals
            .iter()
            .find(|r| r.reason == RefusalReason::RolledBack)
        {
            bail!("{}", refusal.message);
        }
        self.status_store
            .change(|s| s.phase = LocalClusterPhase::Running);
        Ok(())
    }

    fn restart(&mut self, name: &str) {
        if let Some(pod) = self.desired_pod(name).cloned()
            && let Some(handle) = self.pods.get_mut(name)
        {
            handle.restart(&pod);
        }
    }

    /// The next pod to restart, slaves before their master. A broker that does not answer gets
    /// dynamic keys only by a restart.
    fn next_outdated(
        &self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
    ) -> Option<String> {
        desired_pods(cluster).into_iter().find_map(|desired| {
            let pod = observed.pod(&desired.pod)?;
            let handle = self.pods.get(&desired.pod)?;
            let lacks_keys = pod.server.is_none() && handle.spec_at_start != handle.pod;
            (pod.revision.is_none() || lacks_keys).then_some(desired.pod)
        })
    }

    /// Recalls the groups of the last run, so that a group which is added to a stopped cluster gets
    /// the topics, too, and an unfinished removal goes on. Failover is turned on or off only in
    /// a running cluster.
    fn restore_groups(&mut self, cluster: &ValidatedClusterSpec) -> Result<()> {
        if let Some(groups) = self.directory.groups()? {
            let mut last = cluster.clone();
            let pools = groups
                .keys()
                .map(|group| (*group, cluster.broker.pool(*group)));
            last.broker.groups = pools.collect();
            last.broker.closed = groups
                .into_iter()
                .filter_map(|(group, reason)| Some((group, reason?)))
                .collect();
            last.failover = self.directory.failover()?;
            last.broker.migration = self.directory.migration()?;
            self.applied_objects = build(&last);
        }
        Ok(())
    }

    /// Stores the Secrets that the servers need next, and makes a client with them.
    fn begin_step(
        &self,
        manifest: &ClusterManifest,
        observed: &ObservedCluster,
    ) -> Result<AuthAndTlsRolloutStep> {
        let mut cluster = manifest.cluster.clone();
        cluster.security = effective_security(&cluster, observed);
        let path = &self.directory.path;
        let users = manifest.topics_groups_and_users.users();
        let now = jiff::Timestamp::now().as_second();
        let secrets = secrets::prepare(path, &cluster, &manifest.secrets, &users, now, true)?;
        let access = LocalClusterCredentialPaths::new(path, &cluster.name, &cluster.security);
        // Without `spec.security`, the credentials on the command line count.
        let mut config = if access.is_open() {
            crate::client::client("")
        } else {
            operator_executor::client_config()
        };
        access.complete(&mut config)?;
        self.status_store.change(|s| {
            if s.revision > 0 {
                s.phase = LocalClusterPhase::Updating;
            }
            s.revision += 1;
            s.problem.clear();
            s.scale_in = None;
            s.access = access;
        });
        Ok(AuthAndTlsRolloutStep {
            settings: cluster.security,
            secrets,
            admin: RemotingClusterAdmin::default().with_client(&RemotingClient::new(config)),
        })
    }

    fn desired_pod(&self, name: &str) -> Option<&Arc<LocalPodSpec>> {
        self.desired_pods.iter().find(|pod| pod.name == name)
    }

    /// What Kubernetes would report.
    fn observe_pods(&self) -> ObservedCluster {
        let mut stateful_sets = self.applied_objects.stateful_sets.clone();
        for set in &mut stateful_sets {
            set.status = Some(StatefulSetStatus {
                update_revision: Some(CURRENT_REVISION.to_owned()),
                ..StatefulSetStatus::default()
            });
            // Directories have no size.
            set.spec.get_or_insert_default().volume_claim_templates = None;
        }
        let states = self.status_store.state().pods;
        ObservedCluster {
            now: jiff::Timestamp::now(),
            stateful_sets,
            records: self.applied_objects.records.clone(),
            pods: states.iter().filter_map(|p| self.observe_pod(p)).collect(),
            broker_ips: self
                .desired_pods
                .iter()
                .map(|pod| (pod.name.clone(), pod.address.ip().to_string()))
                .collect(),
            takes_update: true,
            ..ObservedCluster::default()
        }
    }

    fn observe_pod(&self, state: &LocalPodState) -> Option<ObservedPod> {
        let handle = self.pods.get(&state.name)?;
        let pod = &handle.pod;
        Some(ObservedPod {
            name: pod.name.clone(),
            uid: format!("{}/{}", pod.name, handle.revision),
            ip: state.live.then(|| pod.address.ip().to_string()),
            port: Some(pod.address.port().into()),
            revision: self
                .desired_pod(&pod.name)?
                .needs_no_restart(pod)
                .then(|| CURRENT_REVISION.to_owned()),
            ready: state.phase == LocalPodPhase::Ready,
            terminating: state.revision != handle.revision,
            trouble: (state.phase == LocalPodPhase::BackOff).then(|| state.message.clone()),
            tls: pod.tls.clone(),
            enforces_users: pod.enforces_users,
            signs: pod.signing_user,
            ..ObservedPod::default()
        })
    }

    /// Corrects what servers report differently than they would in a pod.
    fn adapt_reports(&self, observed: &mut ObservedCluster) {
        // On a single address, a broker learns of a new name server only by a restart. So that
        // restart can wait neither for its registration nor for the name server's readiness.
        let has_old_list = |pod: &LocalPodSpec| {
            self.desired_pod(&pod.name)
                .is_some_and(|new| new.fixed_name_servers() != pod.fixed_name_servers())
        };
        let lists_change = self.pods.values().any(|handle| has_old_list(&handle.pod));
        for pod in &mut observed.pods {
            if let (Some(report), Some(handle)) = (&mut pod.server, self.pods.get(&pod.name)) {
                report.config_hash.clone_from(&handle.pod.config_hash);
                report.registered |= has_old_list(&handle.pod);
                pod.ready |= lists_change && handle.pod.program == LocalPodProgramKind::NameServer;
            }
        }
    }

    /// On a single address, the members of a dledger group do not have the standard port.
    fn adapt_member_address(&self, plan: &mut ReconcilePlan) {
        if let Some(DisruptivePlanStep::ChangeMembers(step)) = &mut plan.disruption
            && let PlannedMembershipChange::Add { id, address } = &mut step.change
            && let Some(leader) = self.desired_pod(&step.leader)
            && let Some(local) = leader.dledger_peers.get(id)
        {
            address.clone_from(local);
        }
    }

    /// Starts and stops pods as the objects say, and restarts none. Returns whether the objects or
    /// the set of pods have changed.
    async fn apply_objects(
        &mut self,
        plan: &ReconcilePlan,
        secrets: &KubeSecretsByName,
    ) -> Result<bool> {
        let directory = &self.directory;
        let broker = &plan.cluster.broker;
        let mut addresses = self.addresses()?;
        let local = local_plan::plan(&plan.objects, secrets, &mut addresses, &directory.path)?;
        let desired: Vec<_> = local.pods.into_iter().map(Arc::new).collect();
        // The last call may have been cancelled before it reached every pod.
        let is_applied = |pod: &Arc<LocalPodSpec>| {
            self.pods
                .get(&pod.name)
                .is_some_and(|handle| handle.pod == *pod || !handle.pod.needs_no_restart(pod))
        };
        if self.applied_objects == plan.objects
            && self.desired_pods == desired
            && desired.iter().all(is_applied)
        {
            return Ok(false);
        }
        let groups = broker
            .groups
            .keys()
            .map(|group| (*group, broker.closed.get(group).copied()));
        directory.write_groups(&BTreeMap::from_iter(groups))?;
        directory.write_failover(&plan.cluster.failover)?;
        directory.write_migration(broker.migration.as_ref())?;
        directory.write_addresses(&addresses)?;
        directory.replace("hosts", local.hosts_file.as_bytes())?;
        let name_servers = local.name_servers.iter().map(ToString::to_string).collect();
        self.status_store.change(|s| s.name_servers = name_servers);
        (self.applied_objects, self.desired_pods) = (plan.objects.clone(), desired.clone());
        self.remove_surplus_pods().await;
        for pod in &desired {
            match self.pods.get_mut(&pod.name) {
                Some(handle) if handle.pod != *pod && handle.pod.needs_no_restart(pod) => {
                    handle.update(pod)
                }
                Some(_) => {}
                None => {
                    self.start(pod);
                    // Brokers register at once if the name servers listen already.
                    if pod.program == LocalPodProgramKind::NameServer {
                        self.status_store.wait_for_pod(&pod.name, |p| p.live).await;
                    }
                }
            }
        }
        Ok(true)
    }

    async fn remove_surplus_pods(&mut self) {
        let mut surplus = Vec::from_iter(self.pods.keys().cloned());
        surplus.retain(|name| self.desired_pod(name).is_none());
        for name in surplus {
            self.remove(&name).await;
        }
    }

    fn report_progress(&self, plan: &ReconcilePlan, report: PlanExecutionReport) {
        let scale_in = plan.scaling.scale_in.as_ref();
        let refusal = plan.refusals.iter().chain(&report.refusals).next();
        let stopped = plan
            .refusals
            .iter()
            .find(|r| r.reason == RefusalReason::RollbackRefused);
        let mut waiting = plan.waiting.clone();
        waiting.merge(report.waiting);
        self.status_store.change(|s| {
            s.waiting_for = refusal
                .map(|refusal| refusal.message.clone())
                .or_else(|| waiting.message().map(str::to_owned));
            s.scale_in = scale_in.map(removal);
            s.problem = scale_in
                .and_then(|group| {
                    let is_stuck = group
                        .left
                        .as_ref()
                        .is_some_and(ScaleInBlockingBacklog::is_stuck);
                    let remedy = group.remedy.as_deref().filter(|_| group.is_refused);
                    let remedy = remedy.or(is_stuck.then_some(SCALE_IN_REMEDY))?;
                    Some(format!("{}: {remedy}", removal(group)))
                })
                .or_else(|| stopped.map(|refusal| refusal.message.clone()))
                .unwrap_or_default();
        });
    }

    /// Lets the brokers have the topics, consumer groups and users of the file.
    async fn apply_metadata(
        &self,
        manifest: &ClusterManifest,
        step: &AuthAndTlsRolloutStep,
    ) -> Result<()> {
        // Without access control brokers have no users, whatever Secrets are in the file.
        let no_secrets = KubeSecretsByName::new();
        let (secrets, gone) = match manifest.cluster.security.authentication {
            Some(_) => {
                let in_use = secrets::user_secret_names(
                    &manifest.cluster,
                    &manifest.topics_groups_and_users.users(),
                );
                let gone = secrets::removed_users(&self.directory.path, &in_use)?;
                (&step.secrets, gone)
            }
            None => (&no_secrets, BTreeMap::new()),
        };
        let name_servers = self.status_store.state().name_servers.join(";");
        let users = gone.values().cloned().collect();
        let topics = &manifest.topics_groups_and_users;
        topics
            .apply(&name_servers, secrets, &manifest.cluster, &users)
            .await?;
        // A user that is created again gets another password.
        for secret in gone.keys() {
            let path = secrets::secret_dir(&self.directory.path, secret);
            std::fs::remove_dir_all(&path)
                .with_context(|| format!("cannot delete {}", path.display()))?;
        }
        Ok(())
    }
}
