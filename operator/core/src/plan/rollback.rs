//! Returns pods that cannot run with new settings to the last good ones (`docs/bad-changes.md`).
//!
//! A rollback is a plan for another spec: image, keys, resources and pod settings are those with
//! which all pods of the component were last healthy, and everything else is as the user asks. So
//! it passes the same gate as any change. The [`RolloutRecord`] says that a rollback is in effect
//! before the first object changes, and it ends with the next generation of the spec.
//!
//! If the server was never started, the spec may be right, and its Secret or its quota late. Then a
//! pod of its own finds out when the cause is gone, and the spec is tried once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use serde_json::json;

use super::{
    DesiredPod, ObservedCluster, ObservedPod, RefusalReason, RejectedSpecChange,
    RollingRestartPlan, desired_pods, is_surplus_member, send_check, target_revision,
};
use crate::build::{
    ClusterComponent, DesiredKubeObjects, LABEL_COMPONENT, build, config_hash, start_check_pod,
};
use crate::record::{
    AppliedPodSettings, AppliedVersion, ComponentRolloutRecord, RevertiblePool, RevertibleSettings,
    Rollback, RolloutRecord,
};
use crate::spec_hash::fingerprint;
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::{PoolPodSettings, ValidatedClusterSpec};
use crate::{keys, names};

/// Larger settings are not recorded. All annotations of an object together may have 256 KiB.
const MAX_SETTINGS_BYTES: usize = 48 * 1024;
/// A pod may wait this long for a node or a volume; an autoscaler needs minutes to add a node.
const START_DEADLINE_SECONDS: i64 = 300;
/// A healthy group may fail its send check for this long.
const SEND_DEADLINE_SECONDS: i64 = 60;
/// Reasons of Kubernetes that say nothing about whether a container can run: the pod has no node,
/// or its node has refused or stopped it. `OutOf` begins several reasons.
const NOT_CRASHES: [&str; 10] = [
    "Unschedulable",
    "SchedulingGated",
    "Evicted",
    "Preempting",
    "Terminated",
    "NodeShutdown",
    "NodeAffinity",
    "OutOf",
    "UnexpectedAdmissionError",
    "Failed",
];
/// Reasons of Kubernetes for an image that a node does not get.
const PULL_FAILURES: [&str; 3] = ["ErrImage", "ImagePullBackOff", "RegistryUnavailable"];
/// The reason of Kubernetes for a container whose Secret or ConfigMap is missing.
const CONFIG_ERROR: &str = "CreateContainerConfigError";
/// Parts of the names of keys about users, permissions and TLS, in lower case.
const SECURITY_KEYS: [&str; 3] = ["auth", "acl", "tls"];
/// The same for keys that decide how files are laid out.
const STORE_FORMAT_KEYS: [&str; 2] = ["mappedfilesize", "timerprecision"];

const COMPONENTS: [ClusterComponent; 2] = [ClusterComponent::NameServer, ClusterComponent::Broker];

impl RevertibleSettings {
    fn of(cluster: &ValidatedClusterSpec, component: ClusterComponent) -> Self {
        let is_broker = component == ClusterComponent::Broker;
        let broker = &cluster.broker;
        let server = &cluster.name_server;
        let (image, config, resources, pod) = if is_broker {
            (
                &broker.image,
                &broker.config,
                &broker.resources,
                &broker.pod,
            )
        } else {
            (
                &server.image,
                &server.config,
                &server.resources,
                &server.pod,
            )
        };
        let mut config = config.clone();
        config.retain(|key, _| !(is_broker && keys::is_dynamic(key)));
        let keys_like = |parts: &[&str]| {
            let is_like = |key: &str| parts.iter().any(|part| key.to_lowercase().contains(part));
            BTreeMap::from_iter(config.iter().filter(|(key, _)| is_like(key)))
        };
        // A variable such as `JAVA_OPT` may have options for TLS or permissions.
        let variables = Vec::from_iter(pod.env.iter().filter(|env| {
            let value = env.value.as_deref().unwrap_or_default().to_lowercase();
            SECURITY_KEYS.iter().any(|part| value.contains(part))
        }));
        let security = json!({
            "settings": cluster.security.fingerprint_fields(),
            "config": keys_like(&SECURITY_KEYS),
            "env": variables,
            "serviceAccountName": pod.service_account_name,
        });
        let membership = json!({
            "mode": is_broker.then_some(cluster.mode),
            "hasFailover": cluster.failover.is_wanted(),
            "migration": broker.migration.as_ref().map(|migration| &migration.spec),
        });
        let store_format = json!({"config": keys_like(&STORE_FORMAT_KEYS)});
        let irreversible = [
            ("security", security),
            ("membership", membership),
            ("store format", store_format),
        ];

        let mut pools: Vec<RevertiblePool> = Vec::new();
        for (group, pool) in broker.groups.iter().filter(|_| is_broker) {
            match pools.last_mut() {
                Some(last)
                    if last.name == pool.name
                        && last.settings == pool.pod_settings
                        && last.storage_class_name == pool.storage_class_name =>
                {
                    last.groups.insert(*group);
                }
                _ => pools.push(RevertiblePool {
                    name: pool.name.clone(),
                    groups: BTreeSet::from([*group]),
                    settings: pool.pod_settings.clone(),
                    storage_class_name: pool.storage_class_name.clone(),
                }),
            }
        }
        Self {
            pools,
            image: image.clone(),
            tools_image: is_broker.then(|| broker.tools_image.clone()),
            shutdown_drain_ms: is_broker.then_some(broker.shutdown_drain_ms),
            resources: resources.clone(),
            pod: pod.clone(),
            irreversible: irreversible
                .into_iter()
                .map(|(name, fields)| (name.to_owned(), fingerprint(&fields)))
                .collect(),
            config,
        }
    }

    fn restore(self, cluster: &mut ValidatedClusterSpec, component: ClusterComponent) {
        // Without a fingerprint of its own, it would wait like a new version of the operator.
        let mark = |asked: &mut String| *asked = config_hash(format!("{asked} back").as_bytes());
        if component == ClusterComponent::NameServer {
            mark(&mut cluster.asked.name_server);
            let server = &mut cluster.name_server;
            (server.image, server.config) = (self.image, self.config);
            (server.resources, server.pod) = (self.resources, self.pod);
            return;
        }
        mark(&mut cluster.asked.broker);
        let broker = &mut cluster.broker;
        for (group, pool) in &mut broker.groups {
            if let Some(settings) = self.pool_settings(*group, &pool.name) {
                Arc::make_mut(pool).pod_settings.clone_from(settings);
            }
        }
        if let Some(image) = self.tools_image {
            broker.tools_image = image;
        }
        broker.config.retain(|key, _| keys::is_dynamic(key));
        broker.config.extend(self.config);
        broker.shutdown_drain_ms = self.shutdown_drain_ms.unwrap_or(broker.shutdown_drain_ms);
        (broker.image, broker.resources, broker.pod) = (self.image, self.resources, self.pod);
    }

    /// The settings of a group, or else of the pool that has it now; `None` if both are new.
    fn pool_settings(&self, group: i32, pool: &str) -> Option<&PoolPodSettings> {
        let by_group = self.pools.iter().find(|own| own.groups.contains(&group));
        let found = by_group.or_else(|| self.pools.iter().find(|own| own.name == pool));
        found.map(|own| &own.settings)
    }

    /// The first group that has other settings of its pool in `new`: these, and the new ones.
    fn changed_group<'a>(&'a self, new: &'a Self) -> Option<(i32, [&'a PoolPodSettings; 2])> {
        let mut groups = new
            .pools
            .iter()
            .flat_map(|pool| pool.groups.iter().map(move |g| (*g, pool)));
        groups.find_map(|(group, pool)| {
            let old = self.pool_settings(group, &pool.name)?;
            (*old != pool.settings).then_some((group, [old, &pool.settings]))
        })
    }

    /// Whether a rollback from `new` to these settings would change nothing.
    fn is_same_as(&self, new: &Self) -> bool {
        let pools = new.pools.clone();
        self.changed_group(new).is_none()
            && Self {
                pools,
                ..self.clone()
            } == *new
    }

    fn differs_only_in_images(&self, new: &Self) -> bool {
        self.is_same_as(&Self {
            image: self.image.clone(),
            tools_image: self.tools_image.clone(),
            ..new.clone()
        })
    }

    /// These settings as the pods of a pool have them.
    fn in_pool(&self, pool: &PoolPodSettings) -> Self {
        Self {
            resources: pool.resources.clone().or_else(|| self.resources.clone()),
            pod: pool.placement.applied_to(&self.pod),
            ..self.clone()
        }
    }

    /// What the step from `self` to `new` has changed that must not be undone.
    fn irreversible_change<'a>(&self, new: &'a Self, has_run_other_image: bool) -> Option<&'a str> {
        let mut parts = new.irreversible.iter();
        if let Some((name, _)) =
            parts.find(|(name, hash)| self.irreversible.get(*name) != Some(hash))
        {
            return Some(name);
        }
        // The former nodes may not reach volumes of the new class.
        let has_moved = |old: &RevertiblePool| {
            new.pools.iter().any(|new| {
                old.storage_class_name != new.storage_class_name
                    && !old.groups.is_disjoint(&new.groups)
            })
        };
        if self.pools.iter().any(has_moved) {
            return Some("the storage class");
        }
        // Whatever the pods no longer get may be a credential that was revoked.
        let mut volumes = self
            .pod
            .volumes
            .iter()
            .filter(|volume| volume.empty_dir.is_none());
        let mut variables = self.pod.env.iter().filter(|env| env.value_from.is_some());
        if volumes.any(|volume| !new.pod.volumes.contains(volume))
            || variables.any(|env| !new.pod.env.contains(env))
        {
            return Some("security");
        }
        (has_run_other_image && self.image != new.image).then_some("store format")
    }
}

/// A pod that does not work.
struct PodFailure<'a> {
    name: String,
    pod: Option<&'a ObservedPod>,
    why: String,
    /// How long it may take to recover, in seconds.
    deadline: i64,
    has_external_cause: bool,
}

/// Follows a change of the pods through one plan.
pub(super) struct RolloutGuard {
    record: RolloutRecord,
    /// What a rollback is valid for: this object and generation. Local clusters have no
    /// generation, so the spec's fingerprints count, too.
    scope: String,
    /// See [`Rollback::images`].
    images: String,
    /// The settings of the spec, in the order of [`COMPONENTS`].
    wanted: [RevertibleSettings; 2],
    /// The fingerprint with which a send check is recorded.
    brokers_spec: String,
    /// The pods that end well when the cause of the rollback is gone.
    start_checks: Vec<Pod>,
}

impl RolloutGuard {
    /// Gives `cluster` the last good settings where a rollback is in effect.
    pub(super) fn recall(cluster: &mut ValidatedClusterSpec, observed: &ObservedCluster) -> Self {
        let name_servers = observed.records.get(&names::name_server(&cluster.name));
        let mut record = name_servers.map_or_else(|| kept_rollout(observed), |r| r.rollout.clone());
        let wanted = COMPONENTS.map(|component| RevertibleSettings::of(cluster, component));
        let images = config_hash(format!("{} {}", wanted[0].image, wanted[1].image).as_bytes());
        let scope = fingerprint(&json!({
            "uid": cluster.uid,
            "generation": cluster.generation,
            "nameServerSpec": cluster.asked.name_server,
            "brokerSpec": cluster.asked.broker,
            "overrides": cluster.asked.overrides,
        }));
        for ((own, component), wanted) in record.components.iter_mut().zip(COMPONENTS).zip(&wanted)
        {
            // The images of another operator are an update, which may have to wait.
            let may_update = observed.takes_update
                || own
                    .last_good
                    .as_ref()
                    .is_some_and(|good| good.is_same_as(wanted));
            let ends =
                |old: &mut Rollback| old.scope != scope || old.images != images && may_update;
            let has_ended = own.rollback.take_if(ends).is_some();
            let mut pods = observed.pods.iter().filter(|pod| is_of(component, pod));
            if has_ended && pods.any(crashes) {
                // The new settings may be the repair, and this pod has not tried them yet.
                own.last_good = None;
            }
        }
        record.retried_scope.take_if(|old| *old != scope);
        let mut start_checks = start_checks(cluster, &record, &wanted).unwrap_or_default();
        let has_passed = |pod: &Pod| {
            let check = observed.image_checks.get(&pod.name_any());
            check.is_some_and(|check| check.outcome == Some(Ok(())))
        };
        if !start_checks.is_empty() && start_checks.iter().all(has_passed) {
            start_checks.clear();
            record.retried_scope = Some(scope.clone());
            for own in &mut record.components {
                own.rollback = None;
            }
        }
        for (index, own) in record.components.iter().enumerate() {
            let (Some(good), findings) = (&own.last_good, &mut cluster.rollout) else {
                continue;
            };
            if let Some(rollback) = &own.rollback {
                findings.failed_pods.extend(rollback.uid.clone());
                findings.is_rolled_back = true;
                findings.has_bad_settings |= !good.differs_only_in_images(&wanted[index]);
                good.clone().restore(cluster, COMPONENTS[index]);
            }
        }
        cluster.rollout.send_failures = send_check::failures(cluster, observed, &record);
        Self {
            record,
            scope,
            images,
            wanted,
            brokers_spec: cluster.asked.broker.clone(),
            start_checks,
        }
    }

    /// The update that would end a rollback, if this operator has other images than those that failed.
    pub(super) fn pending_update(&self, cluster: &ValidatedClusterSpec) -> Option<PendingUpgrade> {
        let mut rollbacks = self.record.components.iter().flat_map(|own| &own.rollback);
        rollbacks
            .any(|old| old.images != self.images)
            .then(|| PendingUpgrade {
                from: None,
                to: cluster.operator_version.clone(),
                waits: None,
            })
    }

    /// The versions to which name servers and brokers can return.
    pub(super) fn last_good_versions(&self) -> [Option<AppliedVersion>; 2] {
        self.record.components.each_ref().map(|own| {
            own.last_good_version
                .clone()
                .filter(|_| !own.has_run_other_image)
        })
    }

    /// Whether all pods of a component were healthy with this image.
    pub(super) fn is_good(&self, image: &str) -> bool {
        let mut good = self.record.components.iter().flat_map(|own| &own.last_good);
        good.any(|settings| {
            settings.image == image || settings.tools_image.as_deref() == Some(image)
        })
    }

    /// Records what is good and what has failed, and says what the user has to know.
    pub(super) fn review(
        &mut self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
        objects: &DesiredKubeObjects,
        roll: &RollingRestartPlan,
    ) -> Vec<RejectedSpecChange> {
        let mut refusals = Vec::new();
        let passed = send_check::passed(observed).map(|group| (group, self.brokers_spec.clone()));
        self.record.passed.extend(passed);
        let remedy = if self.start_checks.is_empty() {
            "correct the spec; each change of it is tried once"
        } else {
            "correct the spec, or remove the cause; the spec is tried again when it changes, or when a pod with its settings can start beside the servers"
        };
        let mut earlier: Option<Rollback> = None;
        let components = self.record.components.iter_mut().zip(COMPONENTS);
        for ((own, component), wanted) in components.zip(&self.wanted) {
            let state = ComponentState {
                cluster,
                observed,
                roll,
                component,
            };
            if let Some(applied) = state.applied_settings(objects) {
                if component == ClusterComponent::Broker && state.is_settled() {
                    self.record.passed.clear();
                }
                // While an update waits, the pods keep an older default image.
                let current = RevertibleSettings {
                    image: applied.image().unwrap_or(&wanted.image).to_owned(),
                    tools_image: wanted
                        .tools_image
                        .as_ref()
                        .map(|_| applied.tools_image.clone()),
                    ..wanted.clone()
                };
                // Brokers do not try their part of a change that has failed in the name servers.
                let is_revertible = |good: &RevertibleSettings| {
                    !good.is_same_as(&current)
                        && good
                            .irreversible_change(&current, own.has_run_other_image)
                            .is_none()
                };
                if own.rollback.is_none() && own.last_good.as_ref().is_some_and(is_revertible) {
                    own.rollback.clone_from(&earlier);
                }
                if own.rollback.is_none() {
                    refusals.extend(own.review(
                        &state,
                        current,
                        applied,
                        [&self.scope, &self.images],
                    ));
                }
            } else {
                own.suspect = None;
            }
            earlier.clone_from(&own.rollback);
            refusals.extend(own.rollback.iter().map(|rollback| RejectedSpecChange {
                reason: RefusalReason::RolledBack,
                message: format!(
                    "the {} return to their last good settings, because {}. Remedy: {remedy}",
                    state.noun(),
                    rollback.why
                ),
            }));
        }
        refusals
    }

    /// Adds the record to the objects, and returns the pods that check whether the cause of a
    /// rollback is gone. These wait until the servers run, because they might take their room.
    pub(super) fn finish(
        self,
        cluster: &ValidatedClusterSpec,
        roll: &RollingRestartPlan,
        objects: &mut DesiredKubeObjects,
    ) -> Vec<Pod> {
        if let Some(name_servers) = objects.records.get_mut(&names::name_server(&cluster.name)) {
            name_servers.rollout = self.record;
        }
        if roll.waiting.is_empty() && roll.outdated.is_empty() {
            self.start_checks
        } else {
            Vec::new()
        }
    }
}

/// What the volumes of a cluster that is applied again tell about its last good versions.
fn kept_rollout(observed: &ObservedCluster) -> RolloutRecord {
    let mut record = RolloutRecord::default();
    let kept = observed.kept_claim_record().into_iter();
    for (own, kept) in record
        .components
        .iter_mut()
        .zip(kept.flat_map(|kept| kept.versions))
    {
        own.last_good_version = kept.last_good;
    }
    record
}

/// One pod for each component that is rolled back; `None` if the spec is not tried again.
/// `cluster` still has the `wanted` settings.
fn start_checks(
    cluster: &ValidatedClusterSpec,
    record: &RolloutRecord,
    wanted: &[RevertibleSettings; 2],
) -> Option<Vec<Pod>> {
    // A check cannot see every cause, and each failed attempt stops a server for minutes.
    if cluster.skip_image_check || record.retried_scope.is_some() {
        return None;
    }
    let mut pods = Vec::new();
    for (own, wanted) in record.components.iter().zip(wanted) {
        let Some((rollback, good)) = own.rollback.as_ref().zip(own.last_good.as_ref()) else {
            continue;
        };
        if !rollback.has_external_cause {
            return None;
        }
        let first = || {
            let pool = wanted.pools.first()?;
            Some((*pool.groups.first()?, [&pool.settings; 2]))
        };
        let (set, good, wanted) = match good.changed_group(wanted).or_else(first) {
            None => (
                names::name_server(&cluster.name),
                good.clone(),
                wanted.clone(),
            ),
            Some((group, [old, new])) => {
                let set = names::broker_group(&cluster.name, group);
                (set, good.in_pool(old), wanted.in_pool(new))
            }
        };
        let template = build(cluster).records.remove(&set)?.applied.template;
        pods.push(start_check_pod(cluster, &template, &wanted, &good));
    }
    Some(pods)
}

impl ComponentRolloutRecord {
    /// Returns the refusal if a pod fails and nothing may be rolled back.
    fn review(
        &mut self,
        state: &ComponentState<'_>,
        current: RevertibleSettings,
        applied: &AppliedPodSettings,
        [scope, images]: [&str; 2],
    ) -> Option<RejectedSpecChange> {
        let suspect = self.suspect.take();
        if state.is_settled() {
            let text = serde_json::to_string(&current).ok();
            let fits = text.is_some_and(|text| text.len() <= MAX_SETTINGS_BYTES);
            *self = Self {
                last_good: fits.then_some(current),
                last_good_version: Some(applied.version()),
                ..Self::default()
            };
            return None;
        }
        let pods = state.pods();
        let mut changed = pods.iter().filter_map(|wanted| state.current_pod(wanted));
        self.has_run_other_image |= self.last_good_version.as_ref()?.image.as_deref()
            != applied.image()
            && changed.any(|pod| pod.server.is_some());
        let good = self.last_good.as_ref()?;
        let needs_other_room = good.resources != current.resources
            || good.pod != current.pod
            || good.changed_group(&current).is_some();
        let failure = state.failure(&pods, needs_other_room)?;
        let trouble = failure.pod.and_then(|pod| pod.trouble.as_deref());
        let is_pull =
            trouble.is_some_and(|detail| PULL_FAILURES.iter().any(|r| detail.starts_with(r)));
        if is_pull && good.image == current.image && good.pod == current.pod {
            // The last good settings need the same images from the same registry.
            return None;
        }
        if good.is_same_as(&current) {
            // These settings are not good either, so the next ones get all the time they need.
            if failure.pod.is_some_and(crashes) {
                self.last_good = None;
            }
            return None;
        }
        let now = state.observed.now.as_second();
        let since = suspect
            .filter(|(name, _)| *name == failure.name)
            .map_or(now, |(_, since)| since);
        if failure.deadline > 0 {
            self.suspect = Some((failure.name, since));
        }
        if now - since < failure.deadline {
            return None;
        }
        if let Some(what) = good.irreversible_change(&current, self.has_run_other_image) {
            return Some(RejectedSpecChange {
                reason: RefusalReason::RollbackRefused,
                message: format!(
                    "{}. The change stops here, and it is not rolled back because it may concern {what}. Remedy: remove the cause, or correct the spec",
                    failure.why
                ),
            });
        }
        let lacks_pull_secret =
            is_pull && good.pod.image_pull_secrets != current.pod.image_pull_secrets;
        self.suspect = None;
        self.rollback = Some(Rollback {
            scope: scope.to_owned(),
            images: images.to_owned(),
            uid: failure.pod.map(|pod| pod.uid.clone()),
            why: failure.why,
            has_external_cause: failure.has_external_cause || lacks_pull_secret,
        });
        None
    }
}

fn is_of(component: ClusterComponent, pod: &ObservedPod) -> bool {
    names::group_of(&pod.name).is_some() == (component == ClusterComponent::Broker)
}

/// Whether a pod has a node, and its server ends or cannot be started there.
fn crashes(pod: &ObservedPod) -> bool {
    let is_crash = |trouble: &String| !NOT_CRASHES.iter().any(|reason| trouble.starts_with(reason));
    !pod.terminating
        && !pod.ignored
        && pod.server.is_none()
        && pod.trouble.as_ref().is_some_and(is_crash)
}

/// The name servers or the brokers, as a plan sees them.
struct ComponentState<'a> {
    cluster: &'a ValidatedClusterSpec,
    observed: &'a ObservedCluster,
    roll: &'a RollingRestartPlan,
    component: ClusterComponent,
}

impl<'a> ComponentState<'a> {
    fn noun(&self) -> &'static str {
        match self.component {
            ClusterComponent::Broker => "brokers",
            _ => "name servers",
        }
    }

    fn pods(&self) -> Vec<DesiredPod> {
        let mut pods = desired_pods(self.cluster);
        pods.retain(|wanted| {
            wanted.component == self.component && !is_surplus_member(self.cluster, &wanted.pod)
        });
        pods
    }

    /// The settings of the first StatefulSet, if Kubernetes has the templates and files of this
    /// plan already. Before that, the pods say nothing about them.
    fn applied_settings<'b>(
        &self,
        objects: &'b DesiredKubeObjects,
    ) -> Option<&'b AppliedPodSettings> {
        if self.cluster.rollout.image_check.is_some() {
            return None;
        }
        let sets = objects.stateful_sets.iter().filter(|set| {
            set.labels().get(LABEL_COMPONENT).map(String::as_str) == Some(self.component.as_str())
        });
        let mut first = None;
        for name in sets.map(|set| set.name_any()) {
            self.observed.stateful_set(&name)?;
            let planned = &objects.records.get(&name)?.applied;
            let live = &self.observed.records.get(&name)?.applied;
            if live.template != planned.template || live.config_hashes != planned.config_hashes {
                return None;
            }
            first = first.or(Some(planned));
        }
        first
    }

    fn is_outdated(&self, pod: &str) -> bool {
        self.roll
            .outdated
            .iter()
            .any(|outdated| outdated.pod == pod)
    }

    /// The whole cluster works, and all pods of the component have the current settings. An ignored
    /// pod that was not ready before proves nothing about them, if there are others.
    fn is_settled(&self) -> bool {
        let counts = |wanted: &DesiredPod| {
            self.observed
                .pod(&wanted.pod)
                .is_none_or(|pod| pod.ready || !pod.ignored)
        };
        let is_current = || {
            let mut pods = self.pods();
            if pods.iter().any(counts) {
                pods.retain(counts);
            }
            !pods.iter().any(|wanted| self.is_outdated(&wanted.pod))
        };
        self.roll.waiting.is_empty()
            && self.cluster.rollout.send_failures.is_empty()
            && (self.roll.outdated.is_empty() || is_current())
    }

    /// The pod, unless it is known to have older settings.
    fn current_pod(&self, wanted: &DesiredPod) -> Option<&'a ObservedPod> {
        let revision = target_revision(self.observed.stateful_set(&wanted.stateful_set))?;
        let pod = self.observed.pod(&wanted.pod)?;
        (pod.revision == Some(revision) && !self.is_outdated(&pod.name)).then_some(pod)
    }

    /// The clearest sign that the current settings do not work. A pod that does not even start
    /// counts only if it `needs_other_room` than before.
    fn failure(&self, pods: &[DesiredPod], needs_other_room: bool) -> Option<PodFailure<'a>> {
        let of_pod = |wanted: &DesiredPod| {
            let name = &wanted.pod;
            let pod = self.current_pod(wanted);
            let trouble = pod.and_then(|pod| pod.trouble.as_ref());
            let detail = trouble
                .or(self.observed.events.get(name))
                .map(|detail| format!(": {detail}"));
            let detail = detail.unwrap_or_default();
            let is_pending = self.observed.pod(name).is_none()
                || pod.is_some_and(|pod| pod.ip.is_none() && !pod.terminating && !pod.ignored);
            let sends = self.cluster.rollout.send_failures.get(&wanted.group);
            let sends =
                sends.filter(|_| self.component == ClusterComponent::Broker && pod.is_some());
            let (why, deadline, has_external_cause) = if pod.is_some_and(crashes) {
                (
                    format!("{name} cannot run with the new settings{detail}"),
                    0,
                    trouble.is_some_and(|trouble| trouble.starts_with(CONFIG_ERROR)),
                )
            } else if is_pending && needs_other_room {
                (
                    format!("{name} does not start with the new settings{detail}"),
                    START_DEADLINE_SECONDS,
                    true,
                )
            } else {
                (sends?.why.clone(), SEND_DEADLINE_SECONDS, false)
            };
            Some(PodFailure {
                name: name.clone(),
                pod,
                why,
                deadline,
                has_external_cause,
            })
        };
        pods.iter()
            .filter_map(of_pod)
            .min_by_key(|failure| failure.deadline)
    }
}

#[cfg(test)]
mod tests;
