//! If pods cannot run with new settings, this module rolls them back to the last good settings
//! (`docs/bad-changes.md`).
//!
//! A rollback is planned like a normal change, but from a modified spec. The modified spec has the
//! image, config keys, resources and pod settings with which all pods of the component were last
//! healthy. All other fields come from the user's spec. A rollback therefore passes the same safety
//! checks as any change. The [`RolloutRecord`] notes the rollback before the first object changes.
//! The rollback ends with the next generation of the spec.
//!
//! If the server in a failed pod never started, the spec may be correct. The pod may only have been
//! waiting for a Secret or for quota. In that case a separate pod, the *start check*, detects when
//! this cause is gone. The user's spec is then tried once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use serde_json::json;

use super::{
    DesiredPod, ObservedCluster, ObservedPod, RefusalReason, RejectedSpecChange,
    RollingRestartPlan, desired_pods, is_surplus_member, send_check, target_revision,
};
use crate::api::PodOverrides;
use crate::build::{
    ClusterComponent, DesiredKubeObjects, LABEL_COMPONENT, build, build_start_check_pod,
    config_hash,
};
use crate::record::{
    AppliedPodSettings, AppliedVersion, ComponentRolloutRecord, RevertiblePool, RevertibleSettings,
    Rollback, RolloutRecord,
};
use crate::spec_hash::fingerprint;
use crate::upgrade_queue::PendingUpgrade;
use crate::validate::{PoolPodSettings, ValidatedClusterSpec};
use crate::{keys, names};

/// The maximum size of the last good settings in the rollout record. Larger settings are not
/// recorded, because the record is an annotation, and Kubernetes limits the annotations of an
/// object to 256 KiB in total.
const MAX_SETTINGS_BYTES: usize = 48 * 1024;
/// How long a pod may wait for a node or a volume before it counts as failed. An autoscaler needs
/// minutes to add a node.
const START_DEADLINE_SECONDS: i64 = 300;
/// The grace period for a broker group whose pods are healthy, but which fails its send check. A
/// send check sends a test message through the group.
const SEND_DEADLINE_SECONDS: i64 = 60;
/// The reasons in a Kubernetes pod status that say that the pod has no node, or that its node has
/// rejected or stopped it. Such a pod has not crashed. `OutOf` is the prefix of several reasons.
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
/// The Kubernetes reasons for an image that a node cannot pull.
const PULL_FAILURES: [&str; 3] = ["ErrImage", "ImagePullBackOff", "RegistryUnavailable"];
/// The Kubernetes reason for a container whose Secret or ConfigMap is missing.
const CONFIG_ERROR: &str = "CreateContainerConfigError";
/// Lower-case substrings that identify the config keys for users, permissions and TLS.
const SECURITY_KEYS: [&str; 3] = ["auth", "acl", "tls"];
/// Lower-case substrings that identify the config keys which determine the layout of the store's
/// files.
const STORE_FORMAT_KEYS: [&str; 2] = ["mappedfilesize", "timerprecision"];

const COMPONENTS: [ClusterComponent; 2] = [ClusterComponent::NameServer, ClusterComponent::Broker];

impl RevertibleSettings {
    /// Extracts from a cluster's spec the settings of `component` that a rollback can restore.
    fn of(cluster: &ValidatedClusterSpec, component: ClusterComponent) -> Self {
        if component != ClusterComponent::Broker {
            let server = &cluster.name_server;
            return Self {
                image: server.image.clone(),
                tools_image: None,
                config: server.config.clone(),
                shutdown_drain_ms: None,
                resources: server.resources.clone(),
                pod: server.pod.clone(),
                pools: Vec::new(),
                irreversible: irreversible_fingerprints(
                    cluster,
                    component,
                    &server.config,
                    &server.pod,
                ),
            };
        }

        // Leave out the dynamic keys. They are changed in running brokers, and are not rolled back.
        let broker = &cluster.broker;
        let mut config = broker.config.clone();
        config.retain(|key, _| !keys::is_dynamic(key));
        let irreversible = irreversible_fingerprints(cluster, component, &config, &broker.pod);
        Self {
            image: broker.image.clone(),
            tools_image: Some(broker.tools_image.clone()),
            config,
            shutdown_drain_ms: Some(broker.shutdown_drain_ms),
            resources: broker.resources.clone(),
            pod: broker.pod.clone(),
            pools: revertible_pools(cluster),
            irreversible,
        }
    }

    /// Rolls a component back: replaces its settings in `cluster` with `self`, the last good
    /// settings.
    fn restore(self, cluster: &mut ValidatedClusterSpec, component: ClusterComponent) {
        // A rollback changes the pods, so it must change the hash of the spec too. Otherwise the
        // operator would mistake the rollback for a change from a new operator version, and would
        // delay it until this cluster's turn in the upgrade queue.
        let mark_rolled_back = |spec_hash: &mut String| {
            *spec_hash = config_hash(format!("{spec_hash} back").as_bytes())
        };

        if component == ClusterComponent::NameServer {
            mark_rolled_back(&mut cluster.pod_spec_hashes.name_server);
            let server = &mut cluster.name_server;
            server.image = self.image;
            server.config = self.config;
            server.resources = self.resources;
            server.pod = self.pod;
            return;
        }

        mark_rolled_back(&mut cluster.pod_spec_hashes.broker);
        let broker = &mut cluster.broker;

        // Restore each broker group's pod settings. If `self` knows neither the group nor its pool,
        // the group keeps the settings from the spec.
        for (group, pool) in &mut broker.groups {
            if let Some(settings) = self.pool_settings(*group, &pool.name) {
                Arc::make_mut(pool).pod_settings.clone_from(settings);
            }
        }

        broker.image = self.image;
        if let Some(image) = self.tools_image {
            broker.tools_image = image;
        }

        // Dynamic keys can be changed in a running broker, and are not rolled back. Keep them from
        // the spec, and take all other keys from `self`.
        broker.config.retain(|key, _| keys::is_dynamic(key));
        broker.config.extend(self.config);
        broker.shutdown_drain_ms = self.shutdown_drain_ms.unwrap_or(broker.shutdown_drain_ms);
        broker.resources = self.resources;
        broker.pod = self.pod;
    }

    /// Returns the pod settings that `self` has for a broker group. If `self` does not know the
    /// group, returns the settings of `pool`, to which the group now belongs. Returns `None` if
    /// `self` knows neither the group nor the pool.
    fn pool_settings(&self, group: i32, pool: &str) -> Option<&PoolPodSettings> {
        let by_group = self
            .pools
            .iter()
            .find(|entry| entry.groups.contains(&group));
        let matching_entry =
            by_group.or_else(|| self.pools.iter().find(|entry| entry.name == pool));
        matching_entry.map(|entry| &entry.settings)
    }

    /// Returns the first group whose pool settings differ in `new`, with its old and its new pool
    /// settings.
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

    /// Returns these settings with the images that the pods actually get. While an operator update
    /// waits, the pods keep an older default image.
    fn with_applied_images(&self, applied: &AppliedPodSettings) -> Self {
        Self {
            image: applied.image().unwrap_or(&self.image).to_owned(),
            tools_image: self
                .tools_image
                .as_ref()
                .map(|_| applied.tools_image.clone()),
            ..self.clone()
        }
    }

    /// Returns these settings with the overrides of a pool applied.
    fn in_pool(&self, pool: &PoolPodSettings) -> Self {
        Self {
            resources: pool.resources.clone().or_else(|| self.resources.clone()),
            pod: pool.placement.applied_to(&self.pod),
            ..self.clone()
        }
    }

    /// Checks whether a rollback from the `new` settings to `self`, the last good settings, is
    /// forbidden. If so, returns the name of the setting that forbids it, such as "security", for
    /// use in status messages. Returns `None` if the rollback is allowed.
    ///
    /// `has_run_other_image` says whether a server has already run with an image other than
    /// `self.image`.
    fn irreversible_change<'a>(&self, new: &'a Self, has_run_other_image: bool) -> Option<&'a str> {
        // First compare the fingerprints of the settings that are never rolled back.
        let changed_category = new
            .irreversible
            .iter()
            .find(|(category, hash)| self.irreversible.get(*category) != Some(hash));
        if let Some((category, _)) = changed_category {
            return Some(category);
        }

        // A broker group cannot return to its old pool if its new pool has another storage class.
        // The nodes of the old pool may be unable to attach volumes of the new class.
        let has_group_with_new_class = |old_pool: &RevertiblePool| {
            new.pools.iter().any(|new_pool| {
                let shares_group = !old_pool.groups.is_disjoint(&new_pool.groups);
                shares_group && old_pool.storage_class_name != new_pool.storage_class_name
            })
        };
        if self.pools.iter().any(has_group_with_new_class) {
            return Some("the storage class");
        }

        // Refuse the rollback if the failed change has removed or altered a volume or an
        // environment variable. The old one may have held a revoked credential, which a rollback
        // must not bring back. This does not apply to `emptyDir` volumes, or to variables with
        // literal values.
        let mut old_volumes = self
            .pod
            .volumes
            .iter()
            .filter(|volume| volume.empty_dir.is_none());
        let mut old_variables = self.pod.env.iter().filter(|env| env.value_from.is_some());
        if old_volumes.any(|volume| !new.pod.volumes.contains(volume))
            || old_variables.any(|env| !new.pod.env.contains(env))
        {
            return Some("security");
        }

        // A server that has run with the new image may have written data that the old image cannot
        // read.
        (has_run_other_image && self.image != new.image).then_some("store format")
    }
}

/// Returns a fingerprint for each category of settings that is never rolled back. The map's keys
/// are the names that status messages use for these categories.
///
/// `config` and `pod` are the settings of `component`.
fn irreversible_fingerprints(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
    config: &BTreeMap<String, String>,
    pod: &PodOverrides,
) -> BTreeMap<String, String> {
    // An environment variable also counts as a security setting if its value contains one of the
    // `SECURITY_KEYS`. For example, `JAVA_OPT` may contain options for TLS or permissions.
    let security_variables = Vec::from_iter(pod.env.iter().filter(|env| {
        let value = env.value.as_deref().unwrap_or_default().to_lowercase();
        SECURITY_KEYS.iter().any(|part| value.contains(part))
    }));
    let security = json!({
        "settings": cluster.security.fingerprint_fields(),
        "config": config_with_keys_containing(config, &SECURITY_KEYS),
        "env": security_variables,
        "serviceAccountName": pod.service_account_name,
    });

    let is_broker = component == ClusterComponent::Broker;
    let membership = json!({
        "mode": is_broker.then_some(cluster.mode),
        "hasFailover": cluster.failover.is_wanted(),
        "migration": cluster.broker.migration.as_ref().map(|migration| &migration.spec),
    });
    let store_format = json!({"config": config_with_keys_containing(config, &STORE_FORMAT_KEYS)});

    BTreeMap::from([
        ("security".to_owned(), fingerprint(&security)),
        ("membership".to_owned(), fingerprint(&membership)),
        ("store format".to_owned(), fingerprint(&store_format)),
    ])
}

/// Returns the entries of `config` whose keys, in lower case, contain one of the `substrings`.
fn config_with_keys_containing<'a>(
    config: &'a BTreeMap<String, String>,
    substrings: &[&str],
) -> BTreeMap<&'a String, &'a String> {
    let mut entries = BTreeMap::new();
    for (key, value) in config {
        let lower_case_key = key.to_lowercase();
        if substrings.iter().any(|part| lower_case_key.contains(part)) {
            entries.insert(key, value);
        }
    }
    entries
}

/// Returns the pools of all broker groups. Consecutive groups with the same pool share one entry.
fn revertible_pools(cluster: &ValidatedClusterSpec) -> Vec<RevertiblePool> {
    let mut pools: Vec<RevertiblePool> = Vec::new();
    for (group, pool) in &cluster.broker.groups {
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
    pools
}

/// A pod that does not work.
struct PodFailure<'a> {
    name: String,
    pod: Option<&'a ObservedPod>,
    why: String,
    /// How long the pod may take to recover, in seconds.
    grace_seconds: i64,
    /// Whether the server never started, for example for lack of a Secret, of quota or of a node.
    has_external_cause: bool,
}

impl PodFailure<'_> {
    /// Whether the pod fails because its node cannot pull an image.
    fn is_pull_failure(&self) -> bool {
        let failure_reason = self.pod.and_then(|pod| pod.failure_reason.as_deref());
        failure_reason.is_some_and(|failure_reason| {
            PULL_FAILURES
                .iter()
                .any(|reason| failure_reason.starts_with(reason))
        })
    }
}

/// Checks during one reconcile whether a change of the pods has caused failures. Also starts and
/// ends rollbacks.
pub(super) struct RolloutGuard {
    record: RolloutRecord,
    /// A fingerprint of the RocketCluster and its generation. A rollback is valid only while this
    /// fingerprint stays the same. Local clusters have no generation, so this fingerprint also
    /// covers the hashes of the spec.
    scope: String,
    /// See [`Rollback::images`].
    images: String,
    /// The settings of the spec, in the order of [`COMPONENTS`].
    desired: [RevertibleSettings; 2],
    /// The fingerprint of the brokers' spec. It is recorded for each group that passes its send
    /// check, which sends a test message through the group.
    broker_spec_hash: String,
    /// The start check pods. Such a pod succeeds once the cause of the rollback is gone.
    start_checks: Vec<Pod>,
}

impl RolloutGuard {
    /// Creates the *guard*, the object that rolls a component back to its last good settings if
    /// pods fail with newer settings. The guard's state comes from the *rollout record*, which
    /// earlier reconciles have stored.
    ///
    /// This function also ends the rollbacks that no longer apply. For each rollback that remains,
    /// it replaces the component's settings in `cluster` with the last good settings.
    pub(super) fn restore_progress(
        cluster: &mut ValidatedClusterSpec,
        observed: &ObservedCluster,
    ) -> Self {
        // The rollout record is stored with the name servers' StatefulSet. A recreated cluster has
        // only the part of the record that its retained volume claims have kept.
        let record = match observed.records.get(&names::name_server(&cluster.name)) {
            Some(name_servers) => name_servers.rollout.clone(),
            None => rollout_record_from_claims(observed),
        };

        // A rollback applies only as long as the images and the spec are those that have failed. To
        // detect a change, compute the current fingerprints: `images` for the images, and `scope`
        // for the spec.
        let desired = COMPONENTS.map(|component| RevertibleSettings::of(cluster, component));
        let [name_server, broker] = &desired;
        let images = config_hash(format!("{} {}", name_server.image, broker.image).as_bytes());
        let scope = fingerprint(&json!({
            "uid": cluster.uid,
            "generation": cluster.generation,
            "nameServerSpec": cluster.pod_spec_hashes.name_server,
            "brokerSpec": cluster.pod_spec_hashes.broker,
            "overrides": cluster.pod_spec_hashes.overrides,
        }));
        let mut guard = Self {
            record,
            scope,
            images,
            desired,
            broker_spec_hash: String::new(),
            start_checks: Vec::new(),
        };

        guard.end_superseded_rollbacks(observed);
        guard.retry_if_cause_is_gone(cluster, observed);
        guard.apply_rollbacks(cluster);

        // Evaluate the send checks, which send a test message through each broker group. This must
        // come after `apply_rollbacks`, because it uses the hash of the brokers' spec, and a
        // rollback changes that hash. The hash is saved only now for the same reason.
        cluster.rollout.send_failures = send_check::failures(cluster, observed, &guard.record);
        guard
            .broker_spec_hash
            .clone_from(&cluster.pod_spec_hashes.broker);
        guard
    }

    /// Ends each rollback that is superseded.
    ///
    /// A *rollback* keeps a component on its last good settings, because newer settings have
    /// failed. The rollback is *superseded* when there is something new to try: either the spec has
    /// changed, or a new operator version brings other images than those that failed.
    fn end_superseded_rollbacks(&mut self, observed: &ObservedCluster) {
        let components = self.record.components.iter_mut().zip(COMPONENTS);
        for ((record, component), desired) in components.zip(&self.desired) {
            let Some(rollback) = &record.rollback else {
                continue;
            };

            // `scope` is a fingerprint of the spec. If the images have changed but the spec has
            // not, the images come from a new operator version.
            let has_new_spec = rollback.scope != self.scope;
            let has_new_images = rollback.images != self.images;

            // Such images must wait for this cluster's turn to update (`may_apply_update`), unless
            // the desired settings are the last good settings, with which the pods already run.
            let desires_last_good = record
                .last_good
                .as_ref()
                .is_some_and(|good| good.is_same_as(desired));
            let may_update = observed.may_apply_update || desires_last_good;

            let is_superseded = has_new_spec || (has_new_images && may_update);
            if !is_superseded {
                continue;
            }
            record.rollback = None;

            // A pod may still be crashing from the superseded settings. That crash would be blamed
            // on the new settings, and start another rollback at once. Prevent this by forgetting
            // the last good settings, because no rollback can start without them.
            let mut pods = observed
                .pods
                .iter()
                .filter(|pod| belongs_to(component, pod));
            if pods.any(crashes) {
                record.last_good = None;
            }
        }

        // The operator may retry a failed spec once. `retried_scope` holds the fingerprint of the
        // spec that has used up its retry. Clear that field if the spec has changed since.
        self.record
            .retried_scope
            .take_if(|scope| *scope != self.scope);
    }

    /// If all start checks have passed, ends all rollbacks, so that the user's spec is tried once
    /// more. Otherwise stores the start check pods that must run in `self.start_checks`.
    fn retry_if_cause_is_gone(
        &mut self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
    ) {
        let checks = start_checks(cluster, &self.record, &self.desired).unwrap_or_default();
        let has_passed = |pod: &Pod| {
            let check = observed.image_checks.get(&pod.name_any());
            check.is_some_and(|check| check.outcome == Some(Ok(())))
        };
        if checks.is_empty() || !checks.iter().all(has_passed) {
            self.start_checks = checks;
            return;
        }

        self.record.retried_scope = Some(self.scope.clone());
        for record in &mut self.record.components {
            record.rollback = None;
        }
    }

    /// Gives `cluster` the last good settings of each component that is rolled back.
    fn apply_rollbacks(&self, cluster: &mut ValidatedClusterSpec) {
        let components = self.record.components.iter().zip(COMPONENTS);
        for ((record, component), desired) in components.zip(&self.desired) {
            let (Some(good), Some(rollback)) = (&record.last_good, &record.rollback) else {
                continue;
            };

            let findings = &mut cluster.rollout;
            findings.failed_pods.extend(rollback.uid.clone());
            findings.is_rolled_back = true;
            findings.has_bad_settings |= !good.differs_only_in_images(desired);
            good.clone().restore(cluster, component);
        }
    }

    /// Returns the pending operator update that would end a rollback. Such an update exists if this
    /// operator version would use different images from the ones that caused the rollback.
    pub(super) fn pending_update(&self, cluster: &ValidatedClusterSpec) -> Option<PendingUpgrade> {
        let mut rollbacks = self
            .record
            .components
            .iter()
            .flat_map(|component| &component.rollback);
        rollbacks
            .any(|rollback| rollback.images != self.images)
            .then(|| PendingUpgrade {
                from: None,
                to: cluster.operator_version.clone(),
                blocker: None,
            })
    }

    /// The last good versions of the name servers and of the brokers, to which a rollback can
    /// return.
    pub(super) fn last_good_versions(&self) -> [Option<AppliedVersion>; 2] {
        self.record.components.each_ref().map(|component| {
            if component.has_run_other_image {
                None
            } else {
                component.last_good_version.clone()
            }
        })
    }

    /// Whether this image belongs to the last good settings of the name servers or of the brokers.
    pub(super) fn is_good(&self, image: &str) -> bool {
        let mut good_settings = self
            .record
            .components
            .iter()
            .flat_map(|component| &component.last_good);
        good_settings.any(|settings| {
            settings.image == image || settings.tools_image.as_deref() == Some(image)
        })
    }

    /// Judges each component's current settings by the state of its pods. Records the settings as
    /// good if they work, and starts a rollback to the last good settings if they fail.
    ///
    /// Returns the refusals to show to the user: one for each rollback, and one for each failure
    /// that cannot be rolled back.
    pub(super) fn review(
        &mut self,
        cluster: &ValidatedClusterSpec,
        observed: &ObservedCluster,
        objects: &DesiredKubeObjects,
        roll: &RollingRestartPlan,
    ) -> Vec<RejectedSpecChange> {
        // A *send check* sends a test message through a broker group. For each group that has
        // passed the check, record the hash of the current spec. If the group later fails the check
        // while the hash is different, the change of the spec is to blame.
        let passed_groups =
            send_check::passed(observed).map(|group| (group, self.broker_spec_hash.clone()));
        self.record.passed.extend(passed_groups);

        // Choose the advice for the refusals. A *start check* is a test pod that detects when a
        // server could start with the failed settings after all. If start checks are running, the
        // user may also remove the cause instead of changing the spec.
        let remedy = if self.start_checks.is_empty() {
            "correct the spec; each change of it is tried once"
        } else {
            "correct the spec, or remove the cause; the spec is tried again when it changes, or when a pod with its settings can start beside the servers"
        };

        // The name servers are reviewed first, and then the brokers.
        let mut refusals = Vec::new();
        let mut name_server_rollback: Option<Rollback> = None;
        let components = self.record.components.iter_mut().zip(COMPONENTS);
        for ((record, component), desired) in components.zip(&self.desired) {
            let state = ComponentState {
                cluster,
                observed,
                roll,
                component,
            };

            // Judge the pods only once Kubernetes has the planned settings. Before that, the state
            // of the pods says nothing about these settings.
            if let Some(applied) = state.applied_settings(objects) {
                // The passed send checks matter only during a rolling restart, which is over once
                // the brokers have the current settings and the cluster works (`is_settled`).
                if component == ClusterComponent::Broker && state.is_settled() {
                    self.record.passed.clear();
                }

                let current = desired.with_applied_images(applied);

                // If the name servers are rolled back, roll the brokers back too, instead of trying
                // the brokers' part of the same change. `name_server_rollback` is still `None`
                // while the name servers are reviewed, so this affects only the brokers.
                if record.rollback.is_none() && record.can_roll_back(&current) {
                    record.rollback.clone_from(&name_server_rollback);
                }

                // Unless the component is now rolled back, judge its settings.
                if record.rollback.is_none() {
                    refusals.extend(record.record_good_or_roll_back(
                        &state,
                        current,
                        applied,
                        &self.scope,
                        &self.images,
                    ));
                }
            } else {
                // The pods cannot be judged yet, so none is suspected of failing.
                record.suspect = None;
            }

            // Report the rollback that is in effect, whether it is new or not.
            if let Some(rollback) = &record.rollback {
                refusals.push(RejectedSpecChange {
                    reason: RefusalReason::RolledBack,
                    message: format!(
                        "the {} return to their last good settings, because {}. Remedy: {remedy}",
                        state.noun(),
                        rollback.why
                    ),
                });
            }
            if component == ClusterComponent::NameServer {
                name_server_rollback.clone_from(&record.rollback);
            }
        }
        refusals
    }

    /// Adds the rollout record to `objects`, and returns the start check pods, which detect whether
    /// the cause of a rollback is gone. No start check pods are returned until the servers run,
    /// because these pods might take resources that the servers need.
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

/// Returns the rollout record of a recreated cluster. The record has only the last good versions,
/// which are read from the cluster's retained volume claims.
fn rollout_record_from_claims(observed: &ObservedCluster) -> RolloutRecord {
    let mut record = RolloutRecord::default();
    if let Some(claim_record) = observed.kept_claim_record() {
        for (component, versions) in record.components.iter_mut().zip(claim_record.versions) {
            component.last_good_version = versions.last_good;
        }
    }
    record
}

/// Returns one start check pod for each component that is rolled back, or `None` if the spec is not
/// to be tried again. `cluster` must still have the `desired` settings.
fn start_checks(
    cluster: &ValidatedClusterSpec,
    record: &RolloutRecord,
    desired: &[RevertibleSettings; 2],
) -> Option<Vec<Pod>> {
    // The spec is retried only once, because a check cannot detect every cause, and each failed
    // attempt stops a server for minutes.
    if cluster.skip_image_check || record.retried_scope.is_some() {
        return None;
    }

    let mut pods = Vec::new();
    for (component, settings) in record.components.iter().zip(desired) {
        let (Some(rollback), Some(good)) = (&component.rollback, &component.last_good) else {
            continue;
        };
        if !rollback.has_external_cause {
            return None;
        }
        pods.push(plan_start_check(cluster, good, settings)?);
    }
    Some(pods)
}

/// Returns a test pod that shows whether a server could start with the `desired` settings now.
///
/// The servers have failed to start with `desired`, and were rolled back to the `good` settings.
/// The test is worthwhile because the cause may have been temporary, such as a missing Secret.
///
/// For brokers, the test pod is modeled on one broker group. A group takes some settings from its
/// *pool*, so the model is the first group whose pool settings differ between `good` and `desired`.
/// If there is no such group, the model is the first group of the first pool.
fn plan_start_check(
    cluster: &ValidatedClusterSpec,
    good: &RevertibleSettings,
    desired: &RevertibleSettings,
) -> Option<Pod> {
    // Choose the broker group on which to model the pod, with its good and desired pool settings.
    let model_group = if let Some((group, [good_pool, desired_pool])) = good.changed_group(desired)
    {
        Some((group, good_pool, desired_pool))
    } else if let Some(pool) = desired.pools.first()
        && let Some(&first_group) = pool.groups.first()
    {
        Some((first_group, &pool.settings, &pool.settings))
    } else {
        None
    };

    let (stateful_set_name, good_settings, desired_settings) = match model_group {
        Some((group, good_pool, desired_pool)) => (
            names::broker_group(&cluster.name, group),
            good.in_pool(good_pool),
            desired.in_pool(desired_pool),
        ),
        // Settings without any pool are those of the name servers.
        None => (
            names::name_server(&cluster.name),
            good.clone(),
            desired.clone(),
        ),
    };

    // Derive the test pod from the pod template that the operator builds for that StatefulSet.
    let record = build(cluster).records.remove(&stateful_set_name)?;
    let template = record.applied.template;
    Some(build_start_check_pod(
        cluster,
        &template,
        &desired_settings,
        &good_settings,
    ))
}

impl ComponentRolloutRecord {
    /// Whether a rollback is possible. This requires last good settings that differ from `current`,
    /// and a return to those settings must be allowed.
    fn can_roll_back(&self, current: &RevertibleSettings) -> bool {
        self.last_good.as_ref().is_some_and(|good| {
            !good.is_same_as(current)
                && good
                    .irreversible_change(current, self.has_run_other_image)
                    .is_none()
        })
    }

    /// Judges the `current` settings of a component by the state of its pods. If the component has
    /// *settled*, that is, its pods run with these settings and are healthy, records the settings
    /// as good. If a pod fails because of these settings, starts a rollback to the last good
    /// settings.
    ///
    /// Returns a refusal if a pod fails but the change must not be rolled back. Returns `None` in
    /// all other cases, even if a rollback was started.
    ///
    /// `applied` holds the pod settings and images that Kubernetes has for the component. `scope`
    /// is the fingerprint of the current spec, and `images` that of the current images. A new
    /// [`Rollback`] records both fingerprints.
    fn record_good_or_roll_back(
        &mut self,
        state: &ComponentState<'_>,
        current: RevertibleSettings,
        applied: &AppliedPodSettings,
        scope: &str,
        images: &str,
    ) -> Option<RejectedSpecChange> {
        // `self.suspect` remembers across reconciles which pod is failing, and since when. It is
        // set again below if a failing pod is still being given time to recover.
        let previous_suspect = self.suspect.take();
        if state.is_settled() {
            self.record_as_good(current, applied);
            return None;
        }

        // If no version has ever worked, there is nothing to roll back to.
        let pods = state.pods();
        let good_version = self.last_good_version.as_ref()?;

        // Record whether a server is already running with an image other than the last good one.
        // Such a server may have written to its store, which rules out a rollback of the image.
        let has_other_image = good_version.image.as_deref() != applied.image();
        if has_other_image && state.has_responding_updated_pod(&pods) {
            self.has_run_other_image = true;
        }

        // A rollback needs settings to return to, and a pod that fails.
        let good = self.last_good.as_ref()?;
        let may_affect_scheduling = good.resources != current.resources
            || good.pod != current.pod
            || good.changed_group(&current).is_some();
        let failure = state.most_urgent_failure(&pods, may_affect_scheduling)?;

        // If the image cannot be pulled, a rollback helps only if it changes the image or the pod
        // settings, which include the pull secrets.
        let is_pull_failure = failure.is_pull_failure();
        if is_pull_failure && good.image == current.image && good.pod == current.pod {
            return None;
        }

        // A rollback cannot help if the pod already has the last good settings. If it crashes with
        // them, they are no longer known to work. Forget them, so that no later change is rolled
        // back to settings that crash.
        if good.is_same_as(&current) {
            if failure.pod.is_some_and(crashes) {
                self.last_good = None;
            }
            return None;
        }

        // Give the pod `grace_seconds` to recover, counted from when it was first seen failing.
        let now = state.observed.now.as_second();
        let failing_since = match previous_suspect {
            Some((name, since)) if name == failure.name => since,
            _ => now,
        };
        if failure.grace_seconds > 0 {
            self.suspect = Some((failure.name.clone(), failing_since));
        }
        if now - failing_since < failure.grace_seconds {
            return None;
        }

        self.roll_back_or_refuse(failure, &current, scope, images)
    }

    /// Starts a rollback from the `current` settings, with which a pod has failed and has not
    /// recovered in time. If the change cannot be undone, returns a refusal instead.
    ///
    /// `scope` and `images` are the fingerprints of the current spec and images.
    fn roll_back_or_refuse(
        &mut self,
        failure: PodFailure<'_>,
        current: &RevertibleSettings,
        scope: &str,
        images: &str,
    ) -> Option<RejectedSpecChange> {
        let good = self.last_good.as_ref()?;
        if let Some(setting) = good.irreversible_change(current, self.has_run_other_image) {
            return Some(RejectedSpecChange {
                reason: RefusalReason::RollbackRefused,
                message: format!(
                    "{}. The change stops here, and it is not rolled back because it may concern {setting}. Remedy: remove the cause, or correct the spec",
                    failure.why
                ),
            });
        }

        // Record whether the cause of the failure is outside the server, because the spec is tried
        // again once such a cause is gone. A failed image pull counts as such a cause if the spec
        // has changed the pull secrets, because the new Secret may not exist yet.
        let may_lack_pull_secret = failure.is_pull_failure()
            && good.pod.image_pull_secrets != current.pod.image_pull_secrets;
        self.suspect = None;
        self.rollback = Some(Rollback {
            scope: scope.to_owned(),
            images: images.to_owned(),
            uid: failure.pod.map(|pod| pod.uid.clone()),
            why: failure.why,
            has_external_cause: failure.has_external_cause || may_lack_pull_secret,
        });
        None
    }

    /// Resets the record, and stores `settings` as the last good settings. Settings that are too
    /// large are not stored.
    fn record_as_good(&mut self, settings: RevertibleSettings, applied: &AppliedPodSettings) {
        let fits =
            serde_json::to_string(&settings).is_ok_and(|text| text.len() <= MAX_SETTINGS_BYTES);
        *self = Self {
            last_good: fits.then_some(settings),
            last_good_version: Some(applied.version()),
            ..Self::default()
        };
    }
}

fn belongs_to(component: ClusterComponent, pod: &ObservedPod) -> bool {
    names::group_of(&pod.name).is_some() == (component == ClusterComponent::Broker)
}

/// Whether a pod is scheduled on a node, but its server exits or cannot be started there.
fn crashes(pod: &ObservedPod) -> bool {
    let is_crash = |failure_reason: &String| {
        !NOT_CRASHES
            .iter()
            .any(|reason| failure_reason.starts_with(reason))
    };
    !pod.terminating
        && !pod.ignored
        && pod.server.is_none()
        && pod.failure_reason.as_ref().is_some_and(is_crash)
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

    /// The pods that the component should have, without the brokers that are about to be removed.
    fn pods(&self) -> Vec<DesiredPod> {
        let mut pods = desired_pods(self.cluster);
        pods.retain(|desired| {
            desired.component == self.component && !is_surplus_member(self.cluster, &desired.pod)
        });
        pods
    }

    /// Returns the applied settings of the component's first StatefulSet. Returns `None` until
    /// Kubernetes has the templates and config files of this plan, because until then the state of
    /// the pods says nothing about the planned settings.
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
        let mut first_settings = None;
        for name in sets.map(|set| set.name_any()) {
            self.observed.stateful_set(&name)?;
            let planned = &objects.records.get(&name)?.applied;
            let live = &self.observed.records.get(&name)?.applied;
            if live.template != planned.template || live.config_hashes != planned.config_hashes {
                return None;
            }
            first_settings = first_settings.or(Some(planned));
        }
        first_settings
    }

    fn is_outdated(&self, pod: &str) -> bool {
        self.roll
            .outdated
            .iter()
            .any(|outdated| outdated.pod == pod)
    }

    /// Whether the whole cluster works, and all pods of the component have the current settings.
    ///
    /// A pod that is marked as ignored and is not ready proves nothing about the settings. Such
    /// pods are left out of the check, unless the component has no other pods.
    fn is_settled(&self) -> bool {
        let is_meaningful = |desired: &DesiredPod| {
            self.observed
                .pod(&desired.pod)
                .is_none_or(|pod| pod.ready || !pod.ignored)
        };
        let is_current = || {
            let mut pods = self.pods();
            if pods.iter().any(is_meaningful) {
                pods.retain(is_meaningful);
            }
            !pods.iter().any(|desired| self.is_outdated(&desired.pod))
        };

        self.roll.waiting.is_empty()
            && self.cluster.rollout.send_failures.is_empty()
            && (self.roll.outdated.is_empty() || is_current())
    }

    /// Returns the observed pod if it has the current settings.
    fn current_pod(&self, desired: &DesiredPod) -> Option<&'a ObservedPod> {
        let revision = target_revision(self.observed.stateful_set(&desired.stateful_set))?;
        let pod = self.observed.pod(&desired.pod)?;
        (pod.revision == Some(revision) && !self.is_outdated(&pod.name)).then_some(pod)
    }

    /// Returns the clearest sign that the current settings do not work, which is the failure with
    /// the shortest grace period.
    ///
    /// `may_affect_scheduling` says whether the change of settings could keep a pod from being
    /// scheduled. Only then does a pending pod count as a failure.
    fn most_urgent_failure(
        &self,
        pods: &[DesiredPod],
        may_affect_scheduling: bool,
    ) -> Option<PodFailure<'a>> {
        pods.iter()
            .filter_map(|desired| self.pod_failure(desired, may_affect_scheduling))
            .min_by_key(|failure| failure.grace_seconds)
    }

    /// Whether one of `pods` already has the current settings, and its server responds.
    fn has_responding_updated_pod(&self, pods: &[DesiredPod]) -> bool {
        pods.iter()
            .filter_map(|desired| self.current_pod(desired))
            .any(|pod| pod.server.is_some())
    }

    /// Checks whether a pod fails with the current settings, and returns the failure if so. A pod
    /// fails if it crashes, if it stays pending, or if its broker group fails the *send check*,
    /// which sends a test message through the group.
    ///
    /// `may_affect_scheduling` says whether the change of settings could keep a pod from being
    /// scheduled. Only then does a pending pod count as failing.
    fn pod_failure(
        &self,
        desired: &DesiredPod,
        may_affect_scheduling: bool,
    ) -> Option<PodFailure<'a>> {
        let name = &desired.pod;

        // `pod` is `None` if the pod is missing, or still has older settings.
        let pod = self.current_pod(desired);
        let failure_reason = pod.and_then(|pod| pod.failure_reason.as_ref());
        let detail = failure_reason
            .or(self.observed.events.get(name))
            .map(|detail| format!(": {detail}"))
            .unwrap_or_default();

        if pod.is_some_and(crashes) {
            return Some(PodFailure {
                name: name.clone(),
                pod,
                why: format!("{name} cannot run with the new settings{detail}"),
                // A crashing pod gets no time to recover.
                grace_seconds: 0,
                has_external_cause: failure_reason
                    .is_some_and(|failure_reason| failure_reason.starts_with(CONFIG_ERROR)),
            });
        }

        // A pod is pending if it has not been created yet, or if it has the current settings but no
        // IP address yet. A pod that is terminating or marked as ignored is never considered
        // pending.
        let is_missing = self.observed.pod(name).is_none();
        let waits_for_ip =
            pod.is_some_and(|pod| pod.ip.is_none() && !pod.terminating && !pod.ignored);
        let is_pending = is_missing || waits_for_ip;
        if is_pending && may_affect_scheduling {
            return Some(PodFailure {
                name: name.clone(),
                pod,
                why: format!("{name} does not start with the new settings{detail}"),
                grace_seconds: START_DEADLINE_SECONDS,
                has_external_cause: true,
            });
        }

        // A failed send check is blamed only on a broker that already has the current settings.
        let is_updated_broker = self.component == ClusterComponent::Broker && pod.is_some();
        if !is_updated_broker {
            return None;
        }
        let send_failure = self.cluster.rollout.send_failures.get(&desired.group)?;
        Some(PodFailure {
            name: name.clone(),
            pod,
            why: send_failure.why.clone(),
            grace_seconds: SEND_DEADLINE_SECONDS,
            has_external_cause: false,
        })
    }
}

#[cfg(test)]
mod tests;
