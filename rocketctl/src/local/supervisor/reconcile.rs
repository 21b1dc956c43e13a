//! Runs the operator's cycle of observing, planning and executing, with local processes in place of
//! Kubernetes.
//!
//! As long as the servers respond, the operator's own planner makes all decisions. This file does
//! what the API server and the StatefulSet controller would do.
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

use super::Supervisor;
use crate::local::plan::{self as local_plan, LocalPodProgramKind, LocalPodSpec};
use crate::manifest::ClusterManifest;
use crate::state::secrets::{self, KubeSecretsByName, LocalCredentialPaths};
use crate::state::{LocalClusterPhase, LocalPodPhase, LocalPodState};

/// The time until the next reconcile, unless a pod changes first.
const REQUEUE_INTERVAL: Duration = Duration::from_millis(250);
/// If a ready server returns no status report for this long, the supervisor assumes that the server
/// rejects its requests.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The fixed revision name that is reported for every StatefulSet, and for each pod that needs no
/// restart.
const CURRENT_REVISION: &str = "current";

/// One step of a change to users or TLS. These settings are rolled out in steps, so that the
/// servers can reach each other at all times.
struct SecurityStep {
    settings: SecuritySettings,
    secrets: KubeSecretsByName,
    admin: Arc<dyn ClusterAdmin>,
}

/// Whether the server of every ready pod has reported its status.
fn have_ready_pods_reported(observed: &ObservedCluster) -> bool {
    observed
        .pods
        .iter()
        .filter(|pod| pod.ready)
        .all(|pod| pod.server.is_some())
}

/// Hides the existing StatefulSets and the planner's records of them, so that the planner treats
/// the cluster as new. The planner then yields the final objects at once, and plans no restarts.
fn present_as_new_cluster(observed: &mut ObservedCluster) {
    observed.stateful_sets.clear();
    observed.records.clear();
}

/// Whether the reconcile may proceed based on health probes alone, without the servers' status
/// reports. Servers refuse to report if their access control was configured by hand.
///
/// Probes suffice only if all of these hold: no broker group elects its master, no migration is in
/// progress, no group is being removed, and all pods are ready.
fn probes_suffice(cluster: &ValidatedClusterSpec, observed: &ObservedCluster) -> bool {
    let has_elections = cluster.mode == ClusterMode::DLedger
        || cluster.failover.is_wanted()
        || recorded_controllers(&cluster.name, observed).is_some();
    let is_migrating = cluster.broker.migration.is_some();
    let keeps_all_groups = observed
        .groups()
        .all(|group| cluster.broker.desired_groups.contains(&group));
    let are_all_ready = observed.pods.iter().all(|p| p.ready && !p.terminating);

    !has_elections && !is_migrating && keeps_all_groups && are_all_ready
}

/// Returns true if the plan has no remaining actions and is not waiting for anything.
fn is_finished(plan: &ReconcilePlan) -> bool {
    plan.is_converged()
        && plan.config_updates.is_empty()
        && plan.cluster.broker.interim_group_sizes.is_empty()
        && plan.cluster.failover.is_settled()
}

/// If the removal of a broker group cannot continue without the user, returns a description of the
/// problem and its remedy.
fn scale_in_problem(plan: &ReconcilePlan) -> Option<String> {
    let group = plan.scaling.scale_in.as_ref()?;
    let is_stuck = group
        .backlog
        .as_ref()
        .is_some_and(ScaleInBlockingBacklog::is_stuck);
    let remedy = match group.remedy.as_deref() {
        Some(remedy) if group.is_refused => remedy,
        _ if is_stuck => SCALE_IN_REMEDY,
        _ => return None,
    };
    Some(format!("{}: {remedy}", removal(group)))
}

impl Supervisor {
    /// Reconciles until the cluster matches the manifest, and then applies the manifest's topics,
    /// consumer groups and users. Fails if the planner refuses the change or has rolled it back.
    pub(super) async fn apply(&mut self, manifest: &ClusterManifest) -> Result<()> {
        let is_first_manifest = self.applied_resource.is_none();
        self.applied_resource = Some(manifest.resource.clone());

        // Pausing, hibernation and the image check do not apply to a local cluster.
        let cluster = ValidatedClusterSpec {
            paused: false,
            hibernated: false,
            skip_image_check: true,
            ..manifest.cluster.clone()
        };

        // The supervisor has just started, so restore the broker groups of its previous run.
        if is_first_manifest {
            self.restore_groups(&cluster)?;
        }

        // An earlier call of this function may have been cancelled before it removed the pods that
        // are no longer desired.
        self.remove_surplus_pods().await;

        let mut security_step = self.begin_security_step(manifest, &self.observe_pods())?;
        let final_plan = self
            .converge(manifest, &cluster, &mut security_step, is_first_manifest)
            .await?;
        self.apply_metadata(manifest, &security_step).await?;

        // `converge` also succeeds if the change was rolled back. Report a rollback to the user as
        // an error.
        if let Some(refusal) = final_plan
            .refusals
            .iter()
            .find(|r| r.reason == RefusalReason::RolledBack)
        {
            bail!("{}", refusal.message);
        }
        self.status_store
            .change(|s| s.phase = LocalClusterPhase::Running);
        Ok(())
    }

    /// Repeats observing, planning and executing until nothing is left to do, and returns the last
    /// plan. Fails if the planner puts all changes on hold.
    ///
    /// `cluster` is the manifest's spec, adapted to running locally. `is_first_manifest` says
    /// whether this is the first manifest since the supervisor started.
    ///
    /// Changes to users or TLS are rolled out in steps. `security_step` holds the settings, Secrets
    /// and admin client of the current step. This function replaces it when the next step begins.
    async fn converge(
        &mut self,
        manifest: &ClusterManifest,
        cluster: &ValidatedClusterSpec,
        security_step: &mut SecurityStep,
        is_first_manifest: bool,
    ) -> Result<ReconcilePlan> {
        let mut last_complete_reports_at = Instant::now();
        loop {
            // Subscribe before observing, so that the wait at the end of the loop misses no change.
            let mut pod_changes = self.status_store.subscribe();

            // Observe the pods. Their state may show that the next security step is due.
            let mut observed = self.observe_pods();
            if effective_security(cluster, &observed) != security_step.settings {
                *security_step = self.begin_security_step(manifest, &observed)?;
            }

            // Add the servers' status reports to the observation.
            observe(&*security_step.admin, cluster, &mut observed).await;
            self.make_reports_match_kubernetes(&mut observed);

            // Normally every ready server reports its status. If a server keeps refusing to report,
            // the planner would wait forever. After `REPORT_TIMEOUT`, therefore, rely on the pods'
            // health probes alone, if that is safe.
            if have_ready_pods_reported(&observed) {
                last_complete_reports_at = Instant::now();
            }
            let relies_on_probes = last_complete_reports_at.elapsed() > REPORT_TIMEOUT
                && probes_suffice(cluster, &observed);
            if relies_on_probes {
                present_as_new_cluster(&mut observed);
            }

            let mut plan = plan(cluster, &observed);
            if plan.is_on_hold
                && let Some(refusal) = plan.refusals.first()
            {
                bail!(refusal.message.clone());
            }

            // Apply the plan's Kubernetes objects to the local pods. If that changes anything, plan
            // again. The rest of this plan is then outdated, because it was based on the previous
            // objects.
            if self.apply_objects(&plan, &security_step.secrets).await? {
                continue;
            }

            // Execute the rest of the plan: its requests to the servers, and its restarts.
            self.localize_added_member_address(&mut plan);
            let execution_report = execute(&*security_step.admin, &plan, &observed).await;
            for restart in plan.restarts() {
                self.restart(&restart.pod);
            }

            // When relying on probes, the planner sees a new cluster and plans no restarts. So
            // restart the outdated pods here, one at a time.
            if relies_on_probes && let Some(pod) = self.next_outdated(cluster, &observed) {
                self.restart(&pod);
                continue;
            }

            // `plan.waiting` lists the conditions that must hold before the plan counts as
            // finished. Ignore them when relying on probes, and also at the initial start once all
            // pods are ready.
            let is_initial_start_complete =
                is_first_manifest && observed.pods.iter().all(|p| p.ready && !p.terminating);
            if relies_on_probes || is_initial_start_complete {
                plan.waiting = Waits::default();
            }
            self.report_progress(&plan, execution_report);

            // If work remains, start over when a pod changes, or after `REQUEUE_INTERVAL`.
            if is_finished(&plan) {
                return Ok(plan);
            }
            let _ = tokio::time::timeout(REQUEUE_INTERVAL, pod_changes.changed()).await;
        }
    }

    fn restart(&mut self, name: &str) {
        if let Some(pod) = self.desired_pod(name).cloned()
            && let Some(handle) = self.pods.get_mut(name)
        {
            handle.restart(&pod);
        }
    }

    /// Returns the next outdated pod to restart when only health probes are available. Slaves
    /// restart before their master.
    ///
    /// A pod is outdated if its spec has changed in a way that needs a restart. If a pod returns no
    /// status reports, its dynamic config keys cannot be set at runtime. So a change to those keys
    /// makes such a pod outdated too.
    fn next_outdated(
        &self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
    ) -> Option<String> {
        desired_pods(cluster).into_iter().find_map(|desired| {
            let pod = observed.pod(&desired.pod)?;
            let handle = self.pods.get(&desired.pod)?;
            let needs_restart = pod.revision.is_none();
            let lacks_dynamic_keys = pod.server.is_none() && handle.spec_at_start != handle.pod;
            (needs_restart || lacks_dynamic_keys).then_some(desired.pod)
        })
    }

    /// If the supervisor has run before, reconstructs the Kubernetes objects that the previous run
    /// applied. The objects are derived from that run's broker groups, failover stage and
    /// migration.
    ///
    /// The planner then sees the new manifest as a change to a running cluster. So a newly added
    /// group gets the topics of the other groups, an unfinished removal continues, and failover is
    /// turned on or off in the usual stages.
    fn restore_groups(&mut self, cluster: &ValidatedClusterSpec) -> Result<()> {
        if let Some(groups) = self.directory.groups()? {
            let mut previous = cluster.clone();
            let pools = groups
                .keys()
                .map(|group| (*group, cluster.broker.pool(*group)));
            previous.broker.groups = pools.collect();
            previous.broker.closed = groups
                .into_iter()
                .filter_map(|(group, reason)| Some((group, reason?)))
                .collect();
            previous.failover = self.directory.failover()?;
            previous.broker.migration = self.directory.migration()?;
            self.applied_objects = build(&previous);
        }
        Ok(())
    }

    /// Begins the next security step. Changes to users or TLS are rolled out in such steps, so that
    /// the servers can always reach each other.
    ///
    /// Stores the Secrets that the servers need in this step, and creates an admin client that uses
    /// these Secrets. Also increments the revision in the cluster's status, because `rocketctl up`
    /// waits for a new revision.
    fn begin_security_step(
        &self,
        manifest: &ClusterManifest,
        observed: &ObservedCluster,
    ) -> Result<SecurityStep> {
        // Determine the security settings of this step, and store the Secrets that they need.
        let mut cluster = manifest.cluster.clone();
        cluster.security = effective_security(&cluster, observed);
        let path = &self.directory.path;
        let users = manifest.metadata_objects.user_names_by_secret();
        let now = jiff::Timestamp::now().as_second();
        let should_write = true;
        let secrets =
            secrets::prepare(path, &cluster, &manifest.secrets, &users, now, should_write)?;

        // The admin client uses the credentials and certificates in these Secrets. If the cluster
        // has neither users nor TLS (`is_open`), use the credentials from the command line. Pass no
        // servers to `client_config`, because it would otherwise add the credentials of the local
        // cluster that those servers belong to.
        let access = LocalCredentialPaths::new(path, &cluster.name, &cluster.security);
        let mut client_config = if access.is_open() {
            let no_servers = "";
            crate::client::client_config(no_servers)
        } else {
            operator_executor::client_config()
        };
        access.fill_in_client_config(&mut client_config)?;

        // Publish the step as a new revision, without the problems of the previous revision.
        self.status_store.change(|status| {
            // Revision 0 is the initial start, which keeps the phase `Starting`.
            if status.revision > 0 {
                status.phase = LocalClusterPhase::Updating;
            }
            status.revision += 1;
            status.problem.clear();
            status.scale_in = None;
            status.access = access;
        });

        Ok(SecurityStep {
            settings: cluster.security,
            secrets,
            admin: RemotingClusterAdmin::default().with_client(&RemotingClient::new(client_config)),
        })
    }

    fn desired_pod(&self, name: &str) -> Option<&Arc<LocalPodSpec>> {
        self.desired_pods.iter().find(|pod| pod.name == name)
    }

    /// Builds the observation that Kubernetes would report for the local pods.
    fn observe_pods(&self) -> ObservedCluster {
        let mut stateful_sets = self.applied_objects.stateful_sets.clone();
        for set in &mut stateful_sets {
            set.status = Some(StatefulSetStatus {
                update_revision: Some(CURRENT_REVISION.to_owned()),
                ..StatefulSetStatus::default()
            });
            // Local directories have no size, so there are no volume claims to observe.
            set.spec.get_or_insert_default().volume_claim_templates = None;
        }

        let states = self.status_store.state().pods;
        ObservedCluster {
            now: k8s_openapi::jiff::Timestamp::now(),
            stateful_sets,
            records: self.applied_objects.records.clone(),
            pods: states.iter().filter_map(|p| self.observe_pod(p)).collect(),
            broker_ips: self
                .desired_pods
                .iter()
                .map(|pod| (pod.name.clone(), pod.address.ip().to_string()))
                .collect(),
            may_apply_update: true,
            ..ObservedCluster::default()
        }
    }

    /// Describes a local pod as Kubernetes would, or returns `None` if it is not running or no
    /// longer desired. A pod that needs a restart has no revision, so the planner sees it as
    /// outdated.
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
                .can_update_in_place_to(pod)
                .then(|| CURRENT_REVISION.to_owned()),
            ready: state.phase == LocalPodPhase::Ready,
            terminating: state.revision != handle.revision,
            failure_reason: (state.phase == LocalPodPhase::BackOff).then(|| state.message.clone()),
            tls: pod.tls.clone(),
            enforces_users: pod.enforces_users,
            password_rotation: pod.signing_user,
            ..ObservedPod::default()
        })
    }

    /// Adjusts the parts of the servers' reports that differ from what they would report in
    /// Kubernetes.
    fn make_reports_match_kubernetes(&self, observed: &mut ObservedCluster) {
        // When pods share one address, a broker gets a fixed list of name servers at its start. The
        // list is stale if the name servers have changed since then.
        let has_stale_list = |pod: &LocalPodSpec| {
            self.desired_pod(&pod.name)
                .is_some_and(|new| new.fixed_name_servers() != pod.fixed_name_servers())
        };
        let is_any_list_stale = self.pods.values().any(|handle| has_stale_list(&handle.pod));

        for pod in &mut observed.pods {
            if let (Some(report), Some(handle)) = (&mut pod.server, self.pods.get(&pod.name)) {
                // The server reports the hash of its config file, which contains local paths.
                // Replace it with the hash of the file in the ConfigMap, which is what the planner
                // expects.
                report.config_hash.clone_from(&handle.pod.config_hash);

                // A broker with a stale list must be restarted to get the new list. But the planner
                // restarts a broker only once the broker has registered with all name servers and
                // the new name server is ready. With a stale list, the planner would wait forever.
                // So pretend that both conditions already hold.
                report.registered |= has_stale_list(&handle.pod);
                pod.ready |=
                    is_any_list_stale && handle.pod.program == LocalPodProgramKind::NameServer;
            }
        }
    }

    /// If the plan adds a DLedger member, replaces the member's address in the plan with its local
    /// address. When pods share one address, members do not use the standard port.
    fn localize_added_member_address(&self, plan: &mut ReconcilePlan) {
        if let Some(DisruptivePlanStep::ChangeMembers(step)) = &mut plan.disruption
            && let PlannedMembershipChange::Add { id, address } = &mut step.change
            && let Some(leader) = self.desired_pod(&step.leader)
            && let Some(local) = leader.dledger_peers.get(id)
        {
            address.clone_from(local);
        }
    }

    /// Starts and stops the local pods so that they match the plan's Kubernetes objects. Never
    /// restarts a pod. Returns whether the objects or the pods have changed since the previous
    /// call.
    async fn apply_objects(
        &mut self,
        plan: &ReconcilePlan,
        secrets: &KubeSecretsByName,
    ) -> Result<bool> {
        // Translate the plan's objects into the specs of local pods.
        let directory = &self.directory;
        let broker = &plan.cluster.broker;
        let mut addresses = self.addresses()?;
        let local_cluster =
            local_plan::plan(&plan.objects, secrets, &mut addresses, &directory.path)?;
        let desired_pods: Vec<_> = local_cluster.pods.into_iter().map(Arc::new).collect();

        // Return early if the objects are the same as in the previous call. That call may have been
        // cancelled halfway, so also check that no pod still has to be started or updated.
        if self.applied_objects == plan.objects
            && self.desired_pods == desired_pods
            && !desired_pods
                .iter()
                .any(|pod| self.needs_start_or_update(pod))
        {
            return Ok(false);
        }

        // Save the new groups and addresses to disk before any process is started with them.
        let close_reason_by_group = broker
            .groups
            .keys()
            .map(|group| (*group, broker.closed.get(group).copied()));
        directory.write_groups(&BTreeMap::from_iter(close_reason_by_group))?;
        directory.write_failover(&plan.cluster.failover)?;
        directory.write_migration(broker.migration.as_ref())?;
        directory.write_addresses(&addresses)?;
        directory.replace("hosts", local_cluster.hosts_file.as_bytes())?;

        let name_servers = local_cluster
            .name_servers
            .iter()
            .map(ToString::to_string)
            .collect();
        self.status_store.change(|s| s.name_servers = name_servers);

        // Remember the new desired state, and then bring the processes in line with it.
        self.applied_objects = plan.objects.clone();
        self.desired_pods = desired_pods.clone();
        self.remove_surplus_pods().await;
        self.start_or_update_pods(&desired_pods).await;
        Ok(true)
    }

    /// Returns true if the pod has not been started, or if its spec has changed in a way that needs
    /// no restart. Changes that need a restart are ignored, because restarts are the planner's job.
    fn needs_start_or_update(&self, desired: &Arc<LocalPodSpec>) -> bool {
        let Some(running) = self.pods.get(&desired.name) else {
            return true;
        };
        running.pod != *desired && running.pod.can_update_in_place_to(desired)
    }

    /// Starts the pods that are missing, and updates those whose change needs no restart.
    async fn start_or_update_pods(&mut self, desired: &[Arc<LocalPodSpec>]) {
        for pod in desired {
            match self.pods.get_mut(&pod.name) {
                Some(handle) if handle.pod != *pod && handle.pod.can_update_in_place_to(pod) => {
                    handle.update(pod)
                }
                Some(_) => {}
                None => {
                    self.start(pod);
                    // Wait until a name server listens, so that brokers can register immediately.
                    if pod.program == LocalPodProgramKind::NameServer {
                        self.status_store.wait_for_pod(&pod.name, |p| p.live).await;
                    }
                }
            }
        }
    }

    async fn remove_surplus_pods(&mut self) {
        let mut surplus = Vec::from_iter(self.pods.keys().cloned());
        surplus.retain(|name| self.desired_pod(name).is_none());
        for name in surplus {
            self.remove(&name).await;
        }
    }

    /// Publishes what the reconcile is waiting for, and any problem that needs the user's
    /// attention.
    fn report_progress(&self, plan: &ReconcilePlan, report: PlanExecutionReport) {
        let refusal = plan.refusals.iter().chain(&report.refusals).next();
        let mut waiting = plan.waiting.clone();
        waiting.merge(report.waiting);
        let waiting_for = refusal
            .map(|refusal| refusal.message.clone())
            .or_else(|| waiting.message().map(str::to_owned));

        let refused_rollback = plan
            .refusals
            .iter()
            .find(|r| r.reason == RefusalReason::RollbackRefused);
        let problem = scale_in_problem(plan)
            .or_else(|| refused_rollback.map(|refusal| refusal.message.clone()));

        self.status_store.change(|s| {
            s.waiting_for = waiting_for;
            s.scale_in = plan.scaling.scale_in.as_ref().map(removal);
            s.problem = problem.unwrap_or_default();
        });
    }

    /// Creates or updates the manifest's topics, consumer groups and users on the brokers. Deletes
    /// the users that were removed from the manifest.
    async fn apply_metadata(&self, manifest: &ClusterManifest, step: &SecurityStep) -> Result<()> {
        // With authentication, the Secrets on disk that the manifest no longer needs identify the
        // removed users. Without authentication, the brokers should have no users. Pass no Secrets
        // to `apply` then, because it creates a user only if it gets that user's Secret.
        let no_secrets = KubeSecretsByName::new();
        let (secrets, removed_users_by_secret) = match manifest.cluster.security.authentication {
            Some(_) => {
                let secrets_in_use = secrets::user_secret_names(
                    &manifest.cluster,
                    &manifest.metadata_objects.user_names_by_secret(),
                );
                let removed_users_by_secret =
                    secrets::removed_users(&self.directory.path, &secrets_in_use)?;
                (&step.secrets, removed_users_by_secret)
            }
            None => (&no_secrets, BTreeMap::new()),
        };

        let name_servers = self.status_store.state().name_servers.join(";");
        let removed_user_names = removed_users_by_secret.values().cloned().collect();
        let metadata = &manifest.metadata_objects;
        metadata
            .apply(
                &name_servers,
                secrets,
                &manifest.cluster,
                &removed_user_names,
            )
            .await?;

        // Delete the Secrets of removed users, so that a user that is recreated gets a new
        // password.
        for secret_name in removed_users_by_secret.keys() {
            let path = secrets::secret_dir(&self.directory.path, secret_name);
            std::fs::remove_dir_all(&path)
                .with_context(|| format!("cannot delete {}", path.display()))?;
        }
        Ok(())
    }
}
