//! Checks a spec completely and fills in defaults, so that later steps only get valid input.
//!
//! This module also repeats the validation rules of the CRD. The API server cannot be relied on to
//! enforce them: the laptop runner has no API server, and a Kubernetes cluster may have an old CRD.

mod failover;
mod listeners;
pub(crate) mod memory;
mod migration;
mod pools;
mod security;
pub(crate) mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, LocalObjectReference, ResourceRequirements};
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::failover::{FailoverSettings, FailoverStage};
pub use self::migration::{MigrationSettings, MigrationStage};
pub use self::pools::{BrokerPool, PoolPodSettings};
pub use self::security::{PasswordRotation, SecuritySettings, ValidatedTlsSpec};
use crate::api::{
    AntiAffinity, AuthProxySpec, BackupSpec, ClusterMode, ClusterUpdatesSpec, ConfigProperties,
    ConsoleIngressSpec, ConsoleSpec, DisruptionBudgetSpec, DurationRange, DurationSpec,
    ListenerSpec, MAX_NAME_LENGTH, MAX_NAME_SERVERS, MAX_REPLICAS_PER_GROUP, MaintenanceWindow,
    NetworkPolicySpec, PodOverrides, PullPolicy, RenewalSpec, RestoreSpec, RocketCluster,
    RocketClusterSpec, ScaleInSpec, SecurityEnforcementMode, StorageSpec, ZoneSpread,
};
use crate::keys;
use crate::names::{self, BACKUP, RESTORE, TLS_VOLUMES};
use crate::spec_hash::SpecHash;
use crate::upgrade_queue::time_zone;

/// The defaults with which the operator (or the laptop runner) was installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorDefaults {
    /// Images are `<repository>/mqnamesrv:<tag>`, `<repository>/mqbroker:<tag>` and
    /// `<repository>/rocketctl:<tag>`.
    pub repository: String,
    /// The tag of the default images. It is also the version of the operator, because all images of
    /// a release have the same tag.
    pub tag: String,
    pub pull_policy: PullPolicy,
    /// The default image pull secrets. They are used for pods whose spec names no pull secrets.
    pub image_pull_secrets: Vec<String>,
    /// User and group of the processes; `None` lets the platform choose.
    pub user_id: Option<i64>,
    /// The namespace in which the operator runs. A cluster's NetworkPolicy admits the operator from
    /// this namespace.
    pub operator_namespace: String,
}

/// The default user id and group id of the processes in the pods. Any number except 0 works.
pub const USER_ID: i64 = 10_001;

impl Default for OperatorDefaults {
    fn default() -> Self {
        Self {
            repository: "rocketcluster".to_owned(),
            tag: env!("CARGO_PKG_VERSION").to_owned(),
            pull_policy: PullPolicy::IfNotPresent,
            image_pull_secrets: Vec::new(),
            user_id: Some(USER_ID),
            operator_namespace: "default".to_owned(),
        }
    }
}

/// A RocketCluster that passed all checks.
#[derive(Clone, Debug, PartialEq)]
pub struct ValidatedClusterSpec {
    pub name: String,
    pub namespace: String,
    /// The uid of the RocketCluster. It is `None` if there is no API server, and the generated
    /// objects then have no owner reference.
    pub uid: Option<String>,
    pub generation: Option<i64>,
    /// The fingerprint of the whole spec, without `paused`.
    pub spec_hash: String,
    pub mode: ClusterMode,
    /// `brokerClusterName`.
    pub cluster_name: String,
    pub name_server: ValidatedNameServerSpec,
    pub broker: ValidatedBrokerSpec,
    pub console: Option<ValidatedConsoleSpec>,
    pub security: SecuritySettings,
    pub failover: FailoverSettings,
    pub pull_policy: PullPolicy,
    pub paused: bool,
    pub hibernated: bool,
    /// Additional labels of all objects.
    pub labels: BTreeMap<String, String>,
    pub network_policy: Option<NetworkPolicySpec>,
    /// The listeners, sorted by name.
    pub listeners: Vec<ListenerSpec>,
    pub operator_namespace: String,
    /// Fingerprints of the pod settings that the user has written in the spec, without defaults.
    pub pod_spec_hashes: SpecHash,
    /// Version of this operator.
    pub operator_version: String,
    /// Whether a new image is rolled out to the servers without being checked first.
    pub skip_image_check: bool,
    /// The state of the current rollout. Only [`crate::plan`] sets this.
    pub rollout: RolloutFindings,
}

/// The plan's findings about the change that is being rolled out to the pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolloutFindings {
    /// A description of what the pending check of a new image is waiting for. `None` if no image
    /// check is pending.
    pub image_check: Option<String>,
    /// The broker groups that passed a send check earlier in this rolling restart but fail it now,
    /// by group number.
    pub send_failures: BTreeMap<i32, SendCheckFailure>,
    /// The uids of the pods whose failure caused their settings to be rolled back.
    pub failed_pods: BTreeSet<String>,
    /// Whether a rollback is in effect: pods get the last settings that worked, instead of the
    /// settings in the spec.
    pub is_rolled_back: bool,
    /// After a rollback: whether the failed pod settings differ from the last good settings in
    /// anything besides their images. If so, updating the operator does not fix the failure.
    pub has_bad_settings: bool,
}

/// A failed send check: a test message could not be sent through a broker group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SendCheckFailure {
    pub why: String,
    /// Whether the brokers' pod settings in the spec have changed since the group last passed the
    /// send check. If so, a restart with the new settings may repair the group.
    pub has_other_spec: bool,
}

impl ValidatedClusterSpec {
    /// Whether any broker of this group may become its master.
    pub fn elects_master(&self, group: i32) -> bool {
        self.mode == ClusterMode::DLedger
            || matches!(self.failover.stage(group), FailoverStage::On(_))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct ValidatedNameServerSpec {
    pub replicas: i32,
    pub image: String,
    pub config: BTreeMap<String, String>,
    pub disruption_budget: DisruptionBudgetSpec,
    pub storage: StorageSpec,
    pub resources: Option<ResourceRequirements>,
    pub pod: PodOverrides,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ValidatedBrokerSpec {
    /// The pool of each broker group, keyed by group number. [`crate::plan`] adds the groups that
    /// still exist although the spec no longer has them.
    pub groups: BTreeMap<i32, Arc<BrokerPool>>,
    /// The numbers of the groups that the spec has.
    pub desired_groups: BTreeSet<i32>,
    /// The group numbers of the pool whose size is set by `spec.broker.groups`. `None` if every
    /// pool sets its own number of groups.
    pub scaled_groups: Option<std::ops::Range<i32>>,
    /// The pools of the spec, including those without groups.
    pub pools: Vec<Arc<BrokerPool>>,
    /// The pods whose volumes are being replaced, because the volumes do not have the storage class
    /// of the pod's pool. Only [`crate::plan`] sets this.
    pub replaced_volumes: BTreeSet<String>,
    /// The number of brokers per group that the spec requests. [`Self::replicas`] returns the
    /// number that a group should have now.
    pub replicas_per_group: i32,
    /// The current size of each group that has not reached [`Self::replicas_per_group`] yet. Only
    /// [`crate::plan`] sets this.
    pub interim_group_sizes: BTreeMap<i32, i32>,
    /// Groups that accept no new messages, with the reason. Only [`crate::plan`] sets this.
    pub closed: BTreeMap<i32, BrokerGroupCloseReason>,
    /// The groups that have lost all their volumes, and so lack topics that the other groups have.
    /// Only [`crate::plan`] sets this.
    pub emptied: BTreeSet<i32>,
    pub scale_in: ScaleInSpec,
    /// The ordered topics that may be extended to new broker groups, even though that moves message
    /// keys to other queues.
    pub rebalance_topics: BTreeSet<String>,
    /// The prefix of generated group names. A group gets a generated name if `names` has no entry
    /// for it; see [`Self::name`].
    pub name_prefix: String,
    names: Vec<String>,
    pub migration: Option<MigrationSettings>,
    /// Pods that accept no new messages.
    pub fenced: BTreeSet<String>,
    pub disruption_budget: DisruptionBudgetSpec,
    pub image: String,
    /// The image that makes and restores backups.
    pub tools_image: String,
    pub config: BTreeMap<String, String>,
    /// The value of `shutdownDrainMs`. The termination grace period of the broker pods is derived
    /// from it.
    pub shutdown_drain_ms: u32,
    pub storage: StorageSpec,
    pub backup: Option<BackupSpec>,
    /// The backup from which the brokers are restored before their first start.
    pub restore: Option<RestoreSpec>,
    /// Whether the brokers have already started from the backup in [`Self::restore`]. From then on,
    /// no volume may be restored from that backup.
    pub restored: bool,
    pub resources: Option<ResourceRequirements>,
    pub pod: PodOverrides,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ValidatedConsoleSpec {
    /// Whether users may change the cluster through the console.
    pub allow_changes: bool,
    /// Whether the console requires a sign-in with the name and password of a broker user.
    pub sign_in: bool,
    /// An authenticating proxy in front of the console. Users sign in at this proxy instead of at
    /// the console.
    pub proxy: Option<AuthProxySpec>,
    pub ingress: Option<ConsoleIngressSpec>,
    pub resources: Option<ResourceRequirements>,
    pub pod: PodOverrides,
}

/// Why a whole group accepts no new messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerGroupCloseReason {
    /// The group has never accepted messages, and does not have all topics and consumer groups yet.
    New,
    /// The group is joining the cluster, and starts accepting messages once it has all topics and
    /// consumer groups. Unlike a `New` group, it may have unread messages on its volumes.
    Joining,
    /// The group will be removed.
    Leaving,
}

impl ValidatedBrokerSpec {
    /// Whether [`Self::restore`] comes from `backup.restoreWhenEmpty` instead of
    /// `bootstrap.restore`.
    pub fn restores_when_empty(&self) -> bool {
        self.backup
            .as_ref()
            .is_some_and(|backup| backup.restore_when_empty)
    }

    /// The number of brokers that a group should have now.
    pub fn replicas(&self, group: i32) -> i32 {
        self.interim_group_sizes
            .get(&group)
            .copied()
            .unwrap_or(self.replicas_per_group)
    }
}

/// One mistake in a spec.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpecFieldError {
    /// The path of the field, for example `spec.broker.config.brokerName`.
    pub path: String,
    pub message: String,
}

impl fmt::Display for SpecFieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.message)
    }
}

/// All mistakes in a RocketCluster; never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidSpec(pub Vec<SpecFieldError>);

impl fmt::Display for InvalidSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            problem.fmt(f)?;
        }
        Ok(())
    }
}

impl std::error::Error for InvalidSpec {}

/// The broker config key that names the preferred leader of a dledger group.
pub(crate) const PREFERRED_LEADER: &str = "preferredLeaderId";
/// `shutdownDrainMs` if the spec does not set it.
const DEFAULT_SHUTDOWN_DRAIN_MS: u32 = 2_000;
/// The largest `shutdownDrainMs` that the broker accepts.
const MAX_SHUTDOWN_DRAIN_MS: u32 = 600_000;
/// The maximum length of a value in `config`. The limit is needed because all config files of a
/// group share one ConfigMap, which can hold at most 1 MiB.
const MAX_VALUE_BYTES: usize = 4_096;
/// Longest key in `config`.
const MAX_KEY_BYTES: usize = 128;

// The owners of the reserved config keys. Error messages insert these texts after "belongs to".
const IDENTITY: &str = "the operator, which gives every broker its identity";
const MODE: &str = "spec.mode";
const FAILOVER: &str = "spec.broker.failover";
const NETWORK: &str = "the operator, whose Services and probes depend on it";
const STORAGE: &str = "spec.broker.storage and the operator, which mounts the volume";
const DISCOVERY: &str = "the operator, which gives every broker the name servers of this cluster";

/// The keys of broker.conf that users cannot set in `config`. Each key is paired with a description
/// of what sets it instead.
const BROKER_OWNED: &[(&str, &str)] = &[
    ("brokerClusterName", "spec.clusterName"),
    ("brokerName", "spec.broker.namePrefix"),
    ("brokerId", IDENTITY),
    ("brokerRole", MODE),
    ("brokerIP1", IDENTITY),
    ("brokerIP2", IDENTITY),
    ("advertisedHost", IDENTITY),
    ("haMasterAddress", MODE),
    ("enableDLegerCommitLog", MODE),
    ("dLegerGroup", MODE),
    ("dLegerPeers", MODE),
    ("dLegerSelfId", MODE),
    ("duplicationEnable", MODE),
    ("enableControllerMode", FAILOVER),
    ("controllerAddr", FAILOVER),
    ("namesrvAddr", DISCOVERY),
    ("fetchNamesrvAddrByAddressServer", DISCOVERY),
    ("fetchNameSrvAddrByDnsLookup", DISCOVERY),
    ("rmqAddressServerDomain", DISCOVERY),
    ("rmqAddressServerSubGroup", DISCOVERY),
    ("listenPort", NETWORK),
    ("fastListenPort", NETWORK),
    ("haListenPort", NETWORK),
    ("bindAddress", NETWORK),
    ("httpPort", NETWORK),
    ("backupSidecarPort", NETWORK),
    ("grpcServerPort", NETWORK),
    ("externalListeners", "spec.listeners"),
    ("storePathRootDir", STORAGE),
    ("storePathCommitLog", STORAGE),
    ("storePathConsumeQueue", STORAGE),
    ("storePathIndex", STORAGE),
    ("storePathDLedgerCommitLog", STORAGE),
    ("storePathEpochFile", STORAGE),
    ("storeCheckpoint", STORAGE),
    ("abortFile", STORAGE),
    ("readOnlyCommitLogStorePaths", STORAGE),
    ("rocketmqHome", STORAGE),
    ("brokerConfigPath", STORAGE),
];

const NAMESRV_STORAGE: &str = "spec.nameServer.storage and the operator, which mounts the volume";

/// The keys of namesrv.conf that users cannot set in `config`. Each key is paired with a
/// description of what sets it instead.
const NAME_SERVER_OWNED: &[(&str, &str)] = &[
    ("listenPort", NETWORK),
    ("bindAddress", NETWORK),
    ("httpPort", NETWORK),
    ("externalListeners", "spec.listeners"),
    ("kvConfigPath", NAMESRV_STORAGE),
    ("configStorePath", NAMESRV_STORAGE),
    ("rocketmqHome", NAMESRV_STORAGE),
    ("enableControllerInNamesrv", FAILOVER),
];

/// Checks a RocketCluster and fills in defaults. All mistakes are reported together.
pub fn validate(
    cluster: &RocketCluster,
    defaults: &OperatorDefaults,
) -> Result<ValidatedClusterSpec, InvalidSpec> {
    let mut problems = SpecFieldErrors::default();
    let spec = &cluster.spec;
    let mode = spec.mode;

    // `name` is the name of the Kubernetes resource.
    let name = cluster.metadata.name.clone().unwrap_or_default();
    check_name(&name, &mut problems);

    // `cluster_name` is the name of the cluster in RocketMQ.
    let cluster_name = spec.cluster_name.clone().unwrap_or_else(|| name.clone());
    check_rocketmq_name("spec.clusterName", &cluster_name, &mut problems);

    // Check the number of name servers. With failover, the name servers also act as the controller,
    // so their number defaults to the first of `CONTROLLER_COUNTS`.
    let name_server_count = match (spec.name_server.replicas, &spec.broker.failover) {
        (Some(replicas), _) => replicas,
        (None, Some(_)) => failover::CONTROLLER_COUNTS[0],
        (None, None) => mode.default_name_servers(),
    };
    failover::check(spec, name_server_count, &mut problems);
    problems.range(
        "spec.nameServer.replicas",
        name_server_count,
        MAX_NAME_SERVERS,
    );

    // Check the broker groups. `groups` maps each group number to the group's pool. `scaled_groups`
    // are the groups whose count is set by `spec.broker.groups`.
    let pools::PoolLayout {
        pools,
        groups,
        scaled_groups,
    } = pools::check(cluster, &mut problems);
    let desired_groups = BTreeSet::from_iter(groups.keys().copied());
    let replicas_per_group = check_replicas(spec, &mut problems);
    migration::check(spec, &desired_groups, &mut problems);
    check_rocketmq_name(
        "spec.broker.namePrefix",
        &spec.broker.name_prefix,
        &mut problems,
    );

    // Check the settings for the servers' configuration files.
    let name_server_config = check_config(
        "spec.nameServer.config",
        &spec.name_server.config,
        NAME_SERVER_OWNED,
        &mut problems,
    );
    let mut broker_config = check_broker_config(spec, replicas_per_group, &mut problems);
    let shutdown_drain_ms = take_shutdown_drain_ms(&mut broker_config, &mut problems);

    // Check the rest: pods, update windows, networking, tenants, labels, fencing and security.
    check_workloads(spec, &mut problems);
    check_windows(&spec.updates, &mut problems);
    let last_group = desired_groups.last().copied().unwrap_or(0);
    let listeners = listeners::check(&name, spec, last_group, replicas_per_group, &mut problems);
    check_egress(spec, &mut problems);
    for (index, conflict) in tenants::conflicts(cluster) {
        problems.add(format!("spec.tenants[{index}]"), conflict);
    }
    for key in spec.labels.keys().filter(|key| is_operator_label(key)) {
        problems.add("spec.labels", format!("{key} belongs to the operator"));
    }
    check_fenced(&name, spec, &mut problems);
    let security = SecuritySettings::from_spec(&name, spec.security.as_ref());
    check_security(&name, spec, &security, &mut problems);

    problems.into_result()?;

    // The spec is valid. Fill in the defaults. The fields that start empty, such as `closed` and
    // `rollout`, are set later by the plan.
    let image = spec.image.clone().unwrap_or_default();
    let repository = image
        .repository
        .as_deref()
        .unwrap_or(&defaults.repository)
        .trim_end_matches('/');
    let tag = image.tag.unwrap_or_else(|| defaults.tag.clone());
    let digests = image.digests.unwrap_or_default();
    let image_reference = |image_name: &str, digest: Option<String>| match digest {
        Some(digest) => format!("{repository}/{image_name}:{tag}@{digest}"),
        None => format!("{repository}/{image_name}:{tag}"),
    };

    Ok(ValidatedClusterSpec {
        name,
        namespace: cluster
            .metadata
            .namespace
            .clone()
            .unwrap_or_else(|| "default".to_owned()),
        uid: cluster.metadata.uid.clone(),
        generation: cluster.metadata.generation,
        spec_hash: crate::spec_hash::of_whole_spec(spec),
        mode,
        cluster_name,
        name_server: ValidatedNameServerSpec {
            replicas: name_server_count,
            image: image_reference("mqnamesrv", digests.name_server),
            config: name_server_config,
            disruption_budget: spec.name_server.disruption_budget.unwrap_or_default(),
            storage: spec.name_server.storage.clone(),
            resources: spec.name_server.resources.clone(),
            pod: with_defaults(&spec.name_server.pod, defaults),
        },
        broker: ValidatedBrokerSpec {
            groups,
            desired_groups,
            scaled_groups,
            pools,
            replaced_volumes: BTreeSet::new(),
            replicas_per_group,
            interim_group_sizes: BTreeMap::new(),
            closed: BTreeMap::new(),
            emptied: BTreeSet::new(),
            scale_in: spec.broker.scale_in.clone(),
            rebalance_topics: spec.broker.rebalance_topics.iter().cloned().collect(),
            name_prefix: spec.broker.name_prefix.clone(),
            names: spec.broker.names.clone(),
            migration: spec.migration().cloned().map(|spec| MigrationSettings {
                spec,
                stages: BTreeMap::new(),
            }),
            fenced: spec.broker.fenced.iter().cloned().collect(),
            disruption_budget: spec.broker.disruption_budget.unwrap_or_default(),
            image: image_reference("mqbroker", digests.broker),
            tools_image: image_reference("rocketctl", digests.tools),
            config: broker_config,
            shutdown_drain_ms,
            storage: spec.broker.storage.clone(),
            backup: spec.broker.backup.clone(),
            restore: spec
                .restore()
                .cloned()
                .or_else(|| spec.broker.backup.as_ref()?.own_backups()),
            restored: cluster
                .status
                .as_ref()
                .is_some_and(|status| status.restored),
            resources: spec.broker.resources.clone(),
            pod: with_defaults(&spec.broker.pod, defaults),
        },
        console: spec
            .console
            .as_ref()
            .map(|console| validated_console(console, &security, defaults)),
        security,
        failover: FailoverSettings::from_spec(spec, name_server_count),
        pull_policy: image.pull_policy.unwrap_or(defaults.pull_policy),
        paused: spec.paused,
        labels: spec.labels.clone(),
        network_policy: spec.network_policy.clone(),
        listeners,
        operator_namespace: defaults.operator_namespace.clone(),
        hibernated: spec.hibernated,
        pod_spec_hashes: SpecHash::from_spec(spec),
        operator_version: defaults.tag.clone(),
        skip_image_check: spec.updates.skip_image_check,
        rollout: RolloutFindings::default(),
    })
}

/// Checks `spec.broker.config` by itself, and against the mode, the size of the groups and the
/// brokers' memory. Returns its entries as text.
fn check_broker_config(
    spec: &RocketClusterSpec,
    replicas_per_group: i32,
    problems: &mut SpecFieldErrors,
) -> BTreeMap<String, String> {
    let config = check_config(
        "spec.broker.config",
        &spec.broker.config,
        BROKER_OWNED,
        problems,
    );
    for (key, value) in &config {
        if let Some(problem) = keys::value_error(key, value) {
            problems.add(format!("spec.broker.config.{key}"), problem);
        }
    }

    check_replication_keys(spec.mode, replicas_per_group, &config, problems);
    memory::check(&spec.broker, &config, problems);
    config
}

/// Fills in the defaults of `spec.console`.
fn validated_console(
    console: &ConsoleSpec,
    security: &SecuritySettings,
    defaults: &OperatorDefaults,
) -> ValidatedConsoleSpec {
    let enforces_users = security.authentication == Some(SecurityEnforcementMode::Enforcing);
    ValidatedConsoleSpec {
        allow_changes: console.allow_changes,
        sign_in: console.sign_in.unwrap_or(enforces_users),
        proxy: console.proxy.clone(),
        ingress: console.ingress.clone(),
        resources: console.resources.clone(),
        pod: with_defaults(&console.pod, defaults),
    }
}

/// Checks that the number of brokers in a group fits the cluster's mode. Returns that number, which
/// is the mode's default if the spec sets none.
fn check_replicas(spec: &RocketClusterSpec, problems: &mut SpecFieldErrors) -> i32 {
    let mode = spec.mode;
    let replicas = spec
        .broker
        .replicas_per_group
        .unwrap_or_else(|| mode.default_replicas_per_group());
    problems.range(
        "spec.broker.replicasPerGroup",
        replicas,
        MAX_REPLICAS_PER_GROUP,
    );

    let replicas_fit = match mode {
        ClusterMode::SingleMaster | ClusterMode::MultiMaster => replicas == 1,
        ClusterMode::MasterSlaveAsync | ClusterMode::MasterSlaveSync => replicas >= 2,
        ClusterMode::DLedger => replicas >= 3 && replicas % 2 == 1,
    };
    if !replicas_fit {
        let allowed = match mode {
            ClusterMode::SingleMaster | ClusterMode::MultiMaster => "one broker in a group",
            ClusterMode::MasterSlaveAsync | ClusterMode::MasterSlaveSync => {
                "two or more brokers in a group"
            }
            ClusterMode::DLedger => "an odd number of brokers in a group, 3 or more",
        };
        problems.add(
            "spec.broker.replicasPerGroup",
            format!("mode {mode} has {allowed}, not {replicas}"),
        );
    }

    replicas
}

/// Removes `shutdownDrainMs` from the user's config keys, and returns its value. The key is removed
/// because the `build` module always writes it.
fn take_shutdown_drain_ms(
    config: &mut BTreeMap<String, String>,
    problems: &mut SpecFieldErrors,
) -> u32 {
    let Some(text) = config.remove("shutdownDrainMs") else {
        return DEFAULT_SHUTDOWN_DRAIN_MS;
    };
    if let Ok(ms @ ..=MAX_SHUTDOWN_DRAIN_MS) = text.trim().parse() {
        return ms;
    }

    problems.add(
        "spec.broker.config.shutdownDrainMs",
        format!("\"{text}\" is not a number of milliseconds from 0 to {MAX_SHUTDOWN_DRAIN_MS}"),
    );
    DEFAULT_SHUTDOWN_DRAIN_MS
}

/// Checks the storage sizes, disruption budgets and pod overrides of the name servers and brokers.
/// Also checks the settings for backups, for a restore and for the console.
fn check_workloads(spec: &RocketClusterSpec, problems: &mut SpecFieldErrors) {
    check_size(
        "spec.nameServer.storage",
        &spec.name_server.storage.size,
        problems,
    );
    check_size("spec.broker.storage", &spec.broker.storage.size, problems);

    for (component, budget) in [
        ("nameServer", spec.name_server.disruption_budget),
        ("broker", spec.broker.disruption_budget),
    ] {
        if let Some(limit) = budget.and_then(|budget| budget.max_unavailable) {
            let path = format!("spec.{component}.disruptionBudget.maxUnavailable");
            problems.range(&path, limit, DisruptionBudgetSpec::MAX_UNAVAILABLE);
        }
    }

    for (path, pod) in [
        ("spec.nameServer.pod", &spec.name_server.pod),
        ("spec.broker.pod", &spec.broker.pod),
    ] {
        check_pod(path, pod, problems);
        check_env(path, pod, problems);
    }

    if let Some(backup) = &spec.broker.backup {
        check_backup(backup, spec, problems);
    }
    if let Some(restore) = spec.restore() {
        check_restore(restore, &spec.broker.pod, problems);
    }
    if let Some(console) = &spec.console {
        check_console(console, problems);
    }
}

/// If the spec has an egress policy and uses backups, checks that the policy has a rule for
/// reaching the object store. Only the user can write that rule, because the address of the object
/// store is in a Secret.
fn check_egress(spec: &RocketClusterSpec, problems: &mut SpecFieldErrors) {
    let egress = spec
        .network_policy
        .as_ref()
        .and_then(|policy| policy.egress.as_ref());
    let uses_object_store = spec.broker.backup.is_some() || spec.restore().is_some();
    if uses_object_store && egress.is_some_and(|egress| egress.additional_rules.is_empty()) {
        problems.add(
            "spec.networkPolicy.egress.additionalRules",
            "backup and restore need a rule that lets the pods reach the object store",
        );
    }
}

/// Checks that each name in `spec.broker.fenced` has the form of a broker pod's name.
///
/// Only the plan checks whether the pod exists. The spec alone cannot tell, because a user may
/// fence a pod that is being removed and is no longer in the spec.
fn check_fenced(name: &str, spec: &RocketClusterSpec, problems: &mut SpecFieldErrors) {
    for pod in &spec.broker.fenced {
        let prefix = format!("{name}-broker-");
        let place = names::group_of(pod).zip(names::ordinal_of(pod));
        let is_broker_pod =
            place.is_some_and(|(group, ordinal)| *pod == names::broker_pod(name, group, ordinal));
        if !is_broker_pod {
            problems.add(
                "spec.broker.fenced",
                format!("there is no broker pod \"{pod}\"; they are named {prefix}0-0 and so on"),
            );
        }
    }
}

/// Checks that the replication keys in the broker's `config` fit the cluster's mode and the number
/// of `replicas` in a group. These keys set the number of required copies, and the preferred
/// leader.
fn check_replication_keys(
    mode: ClusterMode,
    replicas: i32,
    config: &BTreeMap<String, String>,
    problems: &mut SpecFieldErrors,
) {
    if mode == ClusterMode::MasterSlaveSync {
        for key in ["inSyncReplicas", "minInSyncReplicas"] {
            let required_copies = config.get(key).and_then(|text| text.trim().parse().ok());
            if required_copies.is_some_and(|copies: i64| copies > i64::from(replicas)) {
                problems.add(
                    format!("spec.broker.config.{key}"),
                    format!("asks for more copies than the {replicas} brokers of a group can hold: no send would ever be acknowledged"),
                );
            }
        }
    }

    if let Some(leader_id) = config
        .get(PREFERRED_LEADER)
        .filter(|leader_id| !leader_id.is_empty())
    {
        if mode != ClusterMode::DLedger {
            problems.add(
                format!("spec.broker.config.{PREFERRED_LEADER}"),
                format!("applies only to mode dledger, not to {mode}"),
            );
        } else if !(0..replicas).any(|ordinal| names::member_id(ordinal) == *leader_id) {
            problems.add(
                format!("spec.broker.config.{PREFERRED_LEADER}"),
                format!(
                    "there is no member \"{leader_id}\": the members of a group are n0 to {}",
                    names::member_id(replicas - 1)
                ),
            );
        }
    }
}

#[derive(Default)]
struct SpecFieldErrors(Vec<SpecFieldError>);

impl SpecFieldErrors {
    fn add(&mut self, path: impl Into<String>, sentence: impl Into<String>) {
        self.0.push(SpecFieldError {
            path: path.into(),
            message: sentence.into(),
        });
    }

    /// Adds an error unless `value` is from 1 to `max`.
    fn range(&mut self, path: &str, value: i32, max: i32) {
        if !(1..=max).contains(&value) {
            self.add(path, format!("must be from 1 to {max}, not {value}"));
        }
    }

    /// Adds an error if `value` is set and outside of `range`.
    fn duration(&mut self, path: &str, value: Option<DurationSpec>, range: DurationRange) {
        if let Some(value) = value.filter(|value| !range.contains(*value)) {
            self.add(path, format!("must be {range}, not {value}"));
        }
    }

    /// Adds an error for each of `keys` that appears in `config`. These keys are reserved, because
    /// the spec field `owner` sets them.
    fn owned_keys(&mut self, path: &str, config: &ConfigProperties, keys: &[&str], owner: &str) {
        let is_set = |key: &&&str| config.0.keys().any(|name| name.eq_ignore_ascii_case(key));
        for key in keys.iter().filter(is_set) {
            let sentence = format!("{key} belongs to {owner}; remove it from config");
            self.add(format!("{path}.{key}"), sentence);
        }
    }

    fn into_result(self) -> Result<(), InvalidSpec> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(InvalidSpec(self.0))
        }
    }
}

fn check_name(name: &str, problems: &mut SpecFieldErrors) {
    if name.is_empty() {
        problems.add("metadata.name", "is missing");
        return;
    }

    if name.len() > MAX_NAME_LENGTH {
        problems.add(
            "metadata.name",
            format!("may have at most {MAX_NAME_LENGTH} characters, so that the names of all objects made from it fit; this one has {}", name.len()),
        );
    }

    let starts_with_letter = name.starts_with(|c: char| c.is_ascii_lowercase());
    let has_valid_characters = name
        .chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    if !starts_with_letter || !has_valid_characters || name.ends_with('-') {
        problems.add("metadata.name", "becomes the name of Services: lower-case letters, digits and '-', beginning with a letter");
    }
}

/// Checks a cluster name or broker name against upstream's rule for topic names. The rule applies
/// because brokers create a topic named after each cluster and each broker group.
fn check_rocketmq_name(path: &str, name: &str, problems: &mut SpecFieldErrors) {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '%' | '|' | '_' | '-');
    if name.is_empty() || name.len() > 127 || !name.chars().all(allowed) {
        problems.add(
            path,
            "must consist of 1 to 127 letters, digits and % | _ -, because it is also the name of a topic",
        );
    }
}

/// Checks a `config` section, and returns its valid entries as text. `owned` lists the keys that
/// users cannot set, each with a description of what sets it instead.
fn check_config(
    path: &str,
    config: &ConfigProperties,
    owned: &[(&str, &str)],
    problems: &mut SpecFieldErrors,
) -> BTreeMap<String, String> {
    let mut properties = BTreeMap::new();
    for (key, value) in &config.0 {
        match check_property_key(key, owned).and_then(|()| property_text(value)) {
            Ok(Some(text)) => {
                properties.insert(key.clone(), text);
            }
            Ok(None) => {}
            Err(sentence) => problems.add(format!("{path}.{key}"), sentence),
        }
    }
    properties
}

/// Checks that a key is well-formed and not among the `owned` keys.
fn check_property_key(key: &str, owned: &[(&str, &str)]) -> Result<(), String> {
    let has_valid_characters = key
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'));
    if key.is_empty() || key.len() > MAX_KEY_BYTES || !has_valid_characters {
        return Err("is not a valid property name".to_owned());
    }

    // Ignore letter case, so that a reserved key is rejected with the same error even if it is
    // written in the wrong case.
    match owned
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(key))
    {
        Some((name, owner)) => Err(format!("{name} belongs to {owner}; remove it from config")),
        None => Ok(()),
    }
}

/// The text of a value in a properties file; `None` if the property is to be left out.
fn property_text(value: &Value) -> Result<Option<String>, String> {
    const NOT_SCALAR: &str = "must be a string, a number or a boolean";
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number_text(number),
        // A template produces null for a field that it leaves empty, so omit the property.
        Value::Null => return Ok(None),
        Value::Array(_) => {
            return Err(format!(
                "{NOT_SCALAR}; write several values as one string, as in the file: \"04;16\""
            ));
        }
        Value::Object(_) => return Err(NOT_SCALAR.to_owned()),
    };

    if text.len() > MAX_VALUE_BYTES || text.contains('\0') {
        return Err(format!(
            "must have at most {MAX_VALUE_BYTES} bytes, and no zero byte"
        ));
    }
    Ok(Some(text))
}

/// Formats a number without an exponent, because no reader of a properties file understands one.
fn number_text(number: &serde_json::Number) -> String {
    match number.as_f64() {
        Some(float) if number.is_f64() => float.to_string(),
        _ => number.to_string(),
    }
}

/// The binary and decimal suffixes of a Kubernetes quantity, each with its base and exponent.
const UNITS: [(&str, u32, u32); 12] = [
    ("Ki", 2, 10),
    ("Mi", 2, 20),
    ("Gi", 2, 30),
    ("Ti", 2, 40),
    ("Pi", 2, 50),
    ("Ei", 2, 60),
    ("k", 10, 3),
    ("M", 10, 6),
    ("G", 10, 9),
    ("T", 10, 12),
    ("P", 10, 15),
    ("E", 10, 18),
];

/// The bytes of a size such as `20Gi` or `1.5G`, rounded up; `None` if it is not a size.
pub fn size_bytes(text: &str) -> Option<u128> {
    let (number, factor) = UNITS
        .iter()
        .find_map(|(suffix, base, exponent)| {
            text.strip_suffix(suffix)
                .map(|n| (n, u128::from(*base).pow(*exponent)))
        })
        .unwrap_or((text, 1));

    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_number = |digits: &str, max_len: usize| {
        (1..=max_len).contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_digit())
    };
    if !is_number(whole, 15) || !is_number(fraction, 3) {
        return None;
    }

    // Calculate with integers: "1.5" becomes 15 with a scale of 10.
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let scaled_number = whole
        .parse::<u128>()
        .ok()?
        .checked_mul(scale)?
        .checked_add(fraction.parse().ok()?)?;
    Some(scaled_number.checked_mul(factor)?.div_ceil(scale))
}

fn check_size(path: &str, size: &str, problems: &mut SpecFieldErrors) {
    match size_bytes(size) {
        None => problems.add(
            format!("{path}.size"),
            format!("\"{size}\" is not a size such as 20Gi"),
        ),
        Some(0) => problems.add(format!("{path}.size"), "a volume needs a size above 0"),
        Some(_) => {}
    }
}

/// Rejects any user-defined container that is called `name`. The name is reserved for the container
/// that the spec field `field` adds to the brokers' pods.
fn check_container_name(
    name: &str,
    field: &str,
    pod: &PodOverrides,
    problems: &mut SpecFieldErrors,
) {
    for (list, _) in additional_containers(pod).filter(|(_, container)| container.name == name) {
        let sentence = format!("with spec.{field}, the name {name} belongs to the operator");
        problems.add(format!("spec.broker.pod.{list}"), sentence);
    }
}

/// Returns the containers that the user adds to a pod, each with the name of the spec field that
/// lists it.
fn additional_containers(pod: &PodOverrides) -> impl Iterator<Item = (&'static str, &Container)> {
    let sidecars = pod.sidecars.iter().map(|c| ("sidecars", c));
    sidecars.chain(pod.init_containers.iter().map(|c| ("initContainers", c)))
}

/// Rejects any user-defined volume that has a reserved name. The names are reserved for the volumes
/// that the spec field `field` adds to the brokers' pods.
fn check_volume_names(
    names: [&str; 2],
    field: &str,
    pod: &PodOverrides,
    problems: &mut SpecFieldErrors,
) {
    let is_taken = |name: &&str| pod.volumes.iter().any(|volume| volume.name == *name);
    for name in names.into_iter().filter(is_taken) {
        let sentence = format!("with spec.{field}, the name {name} belongs to the operator");
        problems.add("spec.broker.pod.volumes", sentence);
    }
}

/// Checks the brokers' backup settings: the durations, the container and volume names that backups
/// reserve, and `restoreWhenEmpty`.
fn check_backup(backup: &BackupSpec, spec: &RocketClusterSpec, problems: &mut SpecFieldErrors) {
    for (field, value) in [
        ("every", Some(backup.every)),
        ("keep", backup.keep),
        (
            "drill.every",
            backup.drill.as_ref().map(|drill| drill.every),
        ),
    ] {
        let path = format!("spec.broker.backup.{field}");
        problems.duration(&path, value, DurationRange::POSITIVE);
    }

    let pod = &spec.broker.pod;
    check_container_name(BACKUP, "broker.backup", pod, problems);
    let volumes = [names::BACKUP_SECRET_VOLUME, names::DRILL_VOLUME];
    check_volume_names(volumes, "broker.backup", pod, problems);

    // If `restoreWhenEmpty` is set, `own_backups` returns a restore from the cluster's own backups.
    // `spec.restore()` returns the restore in `spec.bootstrap.restore`. A cluster can have only one
    // of the two.
    match (backup.own_backups(), spec.restore()) {
        (Some(_), Some(_)) => problems.add(
            "spec.broker.backup.restoreWhenEmpty",
            "spec.bootstrap.restore names another backup: let the cluster start from that backup first, and then replace spec.bootstrap.restore with this field",
        ),
        (Some(own_backups), None) => check_restore(&own_backups, pod, problems),
        (None, _) => {}
    }
}

fn check_restore(restore: &RestoreSpec, pod: &PodOverrides, problems: &mut SpecFieldErrors) {
    check_container_name(RESTORE, "bootstrap.restore", pod, problems);
    check_volume_names(
        [RESTORE, names::RESTORE_SECRET_VOLUME],
        "bootstrap.restore",
        pod,
        problems,
    );

    if let Some(at) = &restore.at
        && at.parse::<Timestamp>().is_err()
    {
        let sentence = format!("{at} is not a valid time; use the format 2026-01-31T12:00:00Z");
        problems.add("spec.bootstrap.restore.at", sentence);
    }
}

/// Keys of broker.conf that `spec.security.authentication` sets.
pub const AUTHENTICATION_KEYS: [&str; 6] = [
    "authenticationEnabled",
    "authorizationEnabled",
    "initAuthenticationUser",
    "innerClientAuthenticationCredentials",
    "otherInnerClientAuthenticationCredentials",
    "aclEnable",
];
/// The keys of broker.conf and namesrv.conf that `spec.security.tls` sets.
pub const TLS_KEYS: [&str; 2] = ["tlsConfigFile", "useTLS"];

/// Checks `spec.security`. If it configures access control or TLS, `config` must not contain the
/// keys for that feature.
fn check_security(
    name: &str,
    spec: &RocketClusterSpec,
    security: &SecuritySettings,
    problems: &mut SpecFieldErrors,
) {
    let overlap = spec
        .security
        .as_ref()
        .and_then(|security| security.ca_renewal?.overlap);
    problems.duration(
        "spec.security.caRenewal.overlap",
        overlap,
        RenewalSpec::OVERLAP,
    );

    if security.authentication.is_some() {
        problems.owned_keys(
            "spec.broker.config",
            &spec.broker.config,
            &AUTHENTICATION_KEYS,
            "spec.security.authentication",
        );
    }
    if security.tls.is_some() {
        check_tls(name, spec, problems);
    }
}

/// Rejects the configuration keys, the Secret name and the volume names that the operator reserves
/// for TLS. `resource_name` is the name of the RocketCluster.
fn check_tls(resource_name: &str, spec: &RocketClusterSpec, problems: &mut SpecFieldErrors) {
    for (path, config) in [
        ("spec.broker.config", &spec.broker.config),
        ("spec.nameServer.config", &spec.name_server.config),
    ] {
        problems.owned_keys(path, config, &TLS_KEYS, "spec.security.tls");
    }

    let tls_spec = spec
        .security
        .as_ref()
        .and_then(|security| security.tls.as_ref());
    if let Some(secret_name) = tls_spec.and_then(|tls| Some(&tls.secret_ref.as_ref()?.name))
        && *secret_name == names::tls_secret(resource_name)
    {
        let sentence =
            format!("{secret_name} belongs to the operator; choose another name for your Secret");
        problems.add("spec.security.tls.secretRef", sentence);
    }

    let console_pod = spec.console.as_ref().map(|console| &console.pod);
    for (path, pod) in [
        ("spec.broker.pod", Some(&spec.broker.pod)),
        ("spec.nameServer.pod", Some(&spec.name_server.pod)),
        ("spec.console.pod", console_pod),
    ] {
        let mut volumes = pod.into_iter().flat_map(|pod| &pod.volumes);
        if let Some(volume) = volumes.find(|volume| TLS_VOLUMES.contains(&volume.name.as_str())) {
            let sentence = format!(
                "with spec.security.tls, the name {} belongs to the operator",
                volume.name
            );
            problems.add(format!("{path}.volumes"), sentence);
        }
    }
}

fn check_windows(updates: &ClusterUpdatesSpec, problems: &mut SpecFieldErrors) {
    for (index, window) in updates.maintenance_windows.iter().enumerate() {
        let path = format!("spec.updates.maintenanceWindows[{index}]");
        problems.duration(
            &format!("{path}.duration"),
            Some(window.duration),
            MaintenanceWindow::DURATION,
        );
        if let Some(zone) = &window.time_zone
            && time_zone(Some(zone)).is_none()
        {
            let sentence =
                format!("there is no time zone \"{zone}\"; use a name such as Europe/Berlin");
            problems.add(format!("{path}.timeZone"), sentence);
        }
    }
}

fn check_console(console: &ConsoleSpec, problems: &mut SpecFieldErrors) {
    check_pod("spec.console.pod", &console.pod, problems);
    if console.pod.anti_affinity != AntiAffinity::default() {
        problems.add(
            "spec.console.pod.antiAffinity",
            "the console has only one pod",
        );
    }
    if console.pod.zone_spread != ZoneSpread::default() {
        problems.add(
            "spec.console.pod.zoneSpread",
            "the console has only one pod",
        );
    }

    if let Some(proxy) = &console.proxy {
        check_console_proxy(proxy, problems);
        if console.sign_in == Some(false) {
            problems.add(
                "spec.console.signIn",
                "is false, but a proxy signs everybody in; remove one of the two fields",
            );
        }
    }

    if let Some(ingress) = &console.ingress {
        check_console_ingress(ingress, problems);
    }
}

fn check_console_proxy(proxy: &AuthProxySpec, problems: &mut SpecFieldErrors) {
    let is_token_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if proxy.user_header.is_empty() || !proxy.user_header.chars().all(is_token_char) {
        problems.add(
            "spec.console.proxy.userHeader",
            "must be the name of a header such as X-Forwarded-User",
        );
    }

    for address in &proxy.addresses {
        if address.parse::<IpNet>().is_err() && address.parse::<IpAddr>().is_err() {
            problems.add(
                "spec.console.proxy.addresses",
                format!("{address:?} is not an address such as 10.0.0.1 or 10.0.0.0/8"),
            );
        }
    }
}

/// Checks the console's Ingress: its host, its path, the names of its IngressClass and TLS Secret,
/// and its annotations.
fn check_console_ingress(ingress: &ConsoleIngressSpec, problems: &mut SpecFieldErrors) {
    let mut reject = |field: &str, sentence: &str| {
        problems.add(format!("spec.console.ingress.{field}"), sentence);
    };

    if let Some(host) = &ingress.host {
        let domain = host.strip_prefix("*.").unwrap_or(host);
        if !is_dns_name(domain) {
            reject(
                "host",
                "must be a DNS name such as mq.example.org, in lower-case letters and without a port",
            );
        }
        let is_ip = domain.chars().all(|c| c.is_ascii_digit() || c == '.');
        if is_ip {
            reject("host", "must be a DNS name, not an IP address");
        }
    }

    let path = &ingress.path;
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || "/._~-".contains(c);
    let is_plain_path =
        path.starts_with('/') && !path.contains("//") && path.chars().all(is_path_char);
    if !is_plain_path {
        reject("path", "must be a plain path such as /console");
    }

    let secret_name = ingress
        .tls_secret_ref
        .as_ref()
        .map(|secret_ref| &*secret_ref.name);
    for (field, name) in [
        ("className", ingress.class_name.as_deref()),
        ("tlsSecretRef.name", secret_name),
    ] {
        if name.is_some_and(|name| !is_dns_name(name)) {
            reject(
                field,
                "must be the name of an object: lower-case letters, digits, '-' and '.'",
            );
        }
    }

    for key in ingress.annotations.keys() {
        if is_operator_annotation(key) {
            reject("annotations", &format!("{key} belongs to the operator"));
        }
    }
}

/// Whether Kubernetes accepts a text as a DNS name, and as the name of most objects.
fn is_dns_name(text: &str) -> bool {
    const MAX: usize = 253;
    let is_label = |label: &str| {
        let is_label_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        !label.is_empty()
            && label.chars().all(is_label_char)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    text.len() <= MAX && text.split('.').all(is_label)
}

/// Fills in the user id and the image pull secrets with which the operator was installed.
fn with_defaults(pod: &PodOverrides, defaults: &OperatorDefaults) -> PodOverrides {
    let mut pod = pod.clone();
    pod.user_id = pod.user_id.or(defaults.user_id);
    if pod.image_pull_secrets.is_empty() {
        let names = defaults.image_pull_secrets.iter().cloned();
        pod.image_pull_secrets = names.map(|name| LocalObjectReference { name }).collect();
    }
    pod
}

/// Whether a label belongs to the operator.
fn is_operator_label(key: &str) -> bool {
    let recommended = key.strip_prefix("app.kubernetes.io/");
    matches!(
        recommended,
        Some("name" | "instance" | "component" | "managed-by")
    ) || is_operator_annotation(key)
}

/// Whether the operator reads or writes annotations of this name.
fn is_operator_annotation(key: &str) -> bool {
    let prefix = key.split_once('/').map_or(key, |(prefix, _)| prefix);
    prefix == "rocketcluster.io" || prefix.ends_with(".rocketcluster.io")
}

/// Rejects the environment variables from which servers read their configuration.
fn check_env(path: &str, pod: &PodOverrides, problems: &mut SpecFieldErrors) {
    for env in &pod.env {
        let is_operator_variable = env.name.starts_with("ROCKETMQ_")
            || env.name == "POD_NAME"
            || env.name == "NAMESRV_ADDR";
        if is_operator_variable {
            let sentence = format!(
                "{} belongs to the operator: it would override the rendered configuration; use config",
                env.name
            );
            problems.add(format!("{path}.env"), sentence);
        }
    }
}

/// Checks the pod overrides of a component for contradictions, and for names that are reserved for
/// the operator. `path` is the path of the overrides in the spec.
fn check_pod(path: &str, pod: &PodOverrides, problems: &mut SpecFieldErrors) {
    if pod.affinity.is_some() && pod.anti_affinity != AntiAffinity::default() {
        problems.add(path, "affinity replaces antiAffinity: set only one of them");
    }
    if pod.topology_spread_constraints.is_some() && pod.zone_spread != ZoneSpread::default() {
        problems.add(
            path,
            "topologySpreadConstraints replaces zoneSpread: set only one of them",
        );
    }

    // The user's containers must have unique names, which also differ from the names of the
    // operator's containers.
    let mut taken_names = vec!["broker", "namesrv", "console"];
    for (field, container) in additional_containers(pod) {
        if taken_names.contains(&container.name.as_str()) {
            let sentence = format!("there is another container {}", container.name);
            problems.add(format!("{path}.{field}"), sentence);
        }
        taken_names.push(&container.name);
    }

    for key in pod.labels.keys().filter(|key| is_operator_label(key)) {
        problems.add(
            format!("{path}.labels"),
            format!("{key} belongs to the operator, whose Services select pods by it"),
        );
    }
    for key in pod
        .annotations
        .keys()
        .filter(|key| is_operator_annotation(key))
    {
        problems.add(
            format!("{path}.annotations"),
            format!("{key} belongs to the operator"),
        );
    }

    check_pod_volumes(path, pod, problems);
}

/// Checks the volumes and mounts that the user adds to a pod. They must not use the operator's
/// volume names or directories. Each volume must have exactly one source, and each mount must name
/// an existing volume.
fn check_pod_volumes(path: &str, pod: &PodOverrides, problems: &mut SpecFieldErrors) {
    for volume in &pod.volumes {
        if matches!(volume.name.as_str(), "data" | "config") {
            problems.add(
                format!("{path}.volumes"),
                "the volume names data and config belong to the operator",
            );
        }

        let sources = [
            volume.config_map.is_some(),
            volume.secret.is_some(),
            volume.empty_dir.is_some(),
            volume.persistent_volume_claim.is_some(),
            volume.projected.is_some(),
            volume.csi.is_some(),
        ];
        if sources.iter().filter(|is_set| **is_set).count() != 1 {
            problems.add(
                format!("{path}.volumes"),
                format!("{} needs exactly one source", volume.name),
            );
        }
    }

    for mount in &pod.volume_mounts {
        let is_in_data = std::path::Path::new(&mount.mount_path).starts_with("/data");
        if mount.mount_path.starts_with("/etc/rocketmq") || is_in_data {
            problems.add(
                format!("{path}.volumeMounts"),
                "the directories /etc/rocketmq and /data belong to the operator",
            );
        }
        if !pod.volumes.iter().any(|volume| volume.name == mount.name) {
            problems.add(
                format!("{path}.volumeMounts"),
                format!("there is no volume {}", mount.name),
            );
        }
    }
}

#[cfg(test)]
mod tests;
