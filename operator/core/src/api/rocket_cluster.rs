//! `RocketCluster`: the name servers and brokers of one cluster.
//!
//! The API server checks the bounds and CEL rules in this file, and each rule has its own message.
//! [`crate::validate`] checks what CEL cannot, such as the keys of `config`, and reports its errors
//! in a condition.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::ResourceRequirements;
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::backup::{BackupSpec, RestoreSpec};
use super::bootstrap::BootstrapSpec;
use super::console::ConsoleSpec;
use super::disruption_budget::DisruptionBudgetSpec;
use super::failover::FailoverSpec;
use super::listener::{ListenerSpec, MAX_LISTENERS};
use super::migration::MigrationSpec;
use super::network_policy::NetworkPolicySpec;
use super::pod::PodOverrides;
use super::pool::{BrokerPoolSpec, MAX_POOLS};
use super::scaling::ScaleInSpec;
use super::security::SecuritySpec;
use super::status::RocketClusterStatus;
use super::tenants::{MAX_TENANTS, TenantSpec};
use super::updates::ClusterUpdatesSpec;

/// The maximum number of broker groups. It keeps the group numbers in object names to three digits.
pub const MAX_GROUPS: i32 = 999;
/// The maximum number of brokers in one group.
pub const MAX_REPLICAS_PER_GROUP: i32 = 9;
/// The maximum number of name servers. Every broker registers with each of them.
pub const MAX_NAME_SERVERS: i32 = 9;
/// The maximum length of `metadata.name`. At this length, the longest StatefulSet name,
/// `<name>-broker-999`, has 52 characters. Kubernetes appends a revision hash of up to 11
/// characters and stores the result in a label, which is limited to 63 characters.
pub const MAX_NAME_LENGTH: usize = 41;

/// A RocketMQ-compatible cluster: name servers and groups of brokers.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[kube(
    group = "rocketcluster.io",
    version = "v1beta1",
    kind = "RocketCluster",
    plural = "rocketclusters",
    shortname = "rocket",
    namespaced,
    doc = "A RocketMQ-compatible cluster, which consists of name servers and broker groups.",
    status = "RocketClusterStatus",
    derive = "PartialEq",
    cel,
    scale(
        spec_replicas_path = ".spec.broker.groups",
        status_replicas_path = ".status.groups",
        label_selector_path = ".status.selector"
    ),
    printcolumn(name = "Mode", type_ = "string", json_path = ".spec.mode"),
    printcolumn(name = "Available", type_ = "string", json_path = ".status.conditions[?(@.type==\"Available\")].status", description = "clients can send and consume"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status", description = "the cluster matches its spec"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Brokers", type_ = "integer", json_path = ".status.readyBrokers", description = "brokers that are ready and registered"),
    printcolumn(name = "Desired", type_ = "integer", json_path = ".status.desiredBrokers", description = "brokers that should run"),
    printcolumn(name = "Up-to-date", type_ = "integer", json_path = ".status.upToDateBrokers", priority = 1, description = "brokers that have the requested settings"),
    printcolumn(name = "In-sync", type_ = "integer", json_path = ".status.inSyncBrokers", priority = 1, description = "brokers that have caught up with their master"),
    printcolumn(name = "NameServers", type_ = "integer", json_path = ".status.nameServers.ready", priority = 1, description = "name servers that are ready"),
    printcolumn(name = "Address", type_ = "string", json_path = ".status.nameServers.address", priority = 1, description = "name-server address for clients"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("size(self.metadata.name) <= 41").message("metadata.name may have at most 41 characters, because the names of other objects are derived from it"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name is used in Service names, so it must consist of lower-case letters, digits and '-', beginning with a letter"),
    validation = Rule::new("!has(self.spec.broker) || !has(self.spec.broker.storage) || !has(oldSelf.spec.broker) || !has(oldSelf.spec.broker.storage) || self.spec.broker.storage.size == oldSelf.spec.broker.storage.size || quantity(self.spec.broker.storage.size).compareTo(quantity(has(self.status) && has(self.status.brokerVolumeSize) ? self.status.brokerVolumeSize : oldSelf.spec.broker.storage.size)) >= 0")
        .message("spec.broker.storage.size: a volume cannot shrink"),
    validation = Rule::new("!has(self.spec.nameServer) || !has(self.spec.nameServer.storage) || !has(oldSelf.spec.nameServer) || !has(oldSelf.spec.nameServer.storage) || self.spec.nameServer.storage.size == oldSelf.spec.nameServer.storage.size || quantity(self.spec.nameServer.storage.size).compareTo(quantity(has(self.status) && has(self.status.nameServerVolumeSize) ? self.status.nameServerVolumeSize : oldSelf.spec.nameServer.storage.size)) >= 0")
        .message("spec.nameServer.storage.size: a volume cannot shrink"),
    validation = Rule::new("(has(self.spec.clusterName) ? self.spec.clusterName : self.metadata.name) == (has(oldSelf.spec.clusterName) ? oldSelf.spec.clusterName : oldSelf.metadata.name)")
        .message("spec.clusterName cannot be changed: clients, tools and the brokers' stores identify the cluster by this name"),
    // A migration that was removed before it finished may be added again.
    validation = Rule::new("!has(self.spec.bootstrap) || !has(self.spec.bootstrap.migration) || (has(oldSelf.spec.bootstrap) && has(oldSelf.spec.bootstrap.migration)) || (has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.reason == 'MigrationNotFinished'))")
        .message("spec.bootstrap.migration can be set only on a new cluster, because existing data is never overwritten: create another RocketCluster"),
)]
#[x_kube(
    validation = Rule::new("(self.mode == 'dledger') == (oldSelf.mode == 'dledger')").field_path(".mode")
        .message("the mode cannot be changed to or from dledger, because the log formats differ: create a second cluster and migrate to it"),
    validation = Rule::new("self.mode != 'single-master' || !has(self.broker) || !has(self.broker.groups) || self.broker.groups == 1")
        .message("single-master has one broker group; use mode multi-master for more"),
    validation = Rule::new("!(self.mode in ['single-master', 'multi-master']) || !has(self.broker) || !has(self.broker.replicasPerGroup) || self.broker.replicasPerGroup == 1")
        .message("single-master and multi-master have one broker in a group; to add slaves, use mode 2m-2s-async or 2m-2s-sync"),
    validation = Rule::new("!(self.mode in ['2m-2s-async', '2m-2s-sync']) || !has(self.broker) || !has(self.broker.replicasPerGroup) || self.broker.replicasPerGroup >= 2")
        .message("2m-2s-async and 2m-2s-sync need a slave: replicasPerGroup of 2 or more"),
    validation = Rule::new("self.mode != 'dledger' || !has(self.broker) || !has(self.broker.replicasPerGroup) || (self.broker.replicasPerGroup >= 3 && self.broker.replicasPerGroup % 2 == 1)")
        .message("a dledger group elects by majority: replicasPerGroup must be odd, 3 or more"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || self.mode in ['2m-2s-async', '2m-2s-sync']")
        .message("spec.broker.failover promotes a slave, so it needs mode 2m-2s-async or 2m-2s-sync; a dledger group elects its master without it"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || !has(self.broker.failover.dataDurability) || self.mode == '2m-2s-sync'")
        .message("spec.broker.failover.dataDurability applies only to mode 2m-2s-sync, in which the master waits for a slave: remove it, or change the mode"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || (has(self.nameServer) && has(self.nameServer.replicas) ? self.nameServer.replicas : 3) in [3, 5]")
        .message("with spec.broker.failover, a majority of the name servers elects the masters, and a majority must remain if one name server fails: set nameServer.replicas to 3 or 5"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || !has(oldSelf.broker) || !has(oldSelf.broker.failover) || (has(self.nameServer) && has(self.nameServer.replicas) ? self.nameServer.replicas : 3) == (has(oldSelf.nameServer) && has(oldSelf.nameServer.replicas) ? oldSelf.nameServer.replicas : 3)")
        .message("nameServer.replicas cannot be changed while the name servers elect the masters: remove spec.broker.failover first, and add it again afterwards"),
    validation = Rule::new("!has(self.listeners) || self.listeners.all(l, !has(l.tls)) || has(self.security) && has(self.security.tls)")
        .message("tls of a listener needs spec.security.tls, which provides the certificate; set its mode to Permissive if clients inside Kubernetes should not need TLS"),
    validation = Rule::new("!has(self.bootstrap) || !has(self.bootstrap.restore) || (has(oldSelf.bootstrap) && has(oldSelf.bootstrap.restore))")
        .message("spec.bootstrap.restore can be set only on a new cluster, because existing data is never overwritten: create another RocketCluster"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketClusterSpec {
    /// The deployment mode, which determines whether and how brokers replicate messages. In a
    /// mode's name, 2m-2s stands for two masters and two slaves. That is only the default size, and
    /// a cluster can be larger.
    pub mode: ClusterMode,
    /// The name of the cluster in RocketMQ (`brokerClusterName`). It cannot be changed. Default:
    /// `metadata.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub cluster_name: Option<String>,
    /// Settings for the name servers.
    #[serde(default)]
    pub name_server: NameServerSpec,
    /// Settings for the brokers.
    #[serde(default)]
    pub broker: BrokerSpec,
    /// The source of a new cluster's initial data: a backup or a running Apache RocketMQ cluster.
    /// You cannot add this field to an existing cluster. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<BootstrapSpec>,
    /// The container images of the name servers, the brokers and the console. Default: the images
    /// that were configured when the operator was installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageSpec>,
    /// Additional labels for all Kubernetes objects of the cluster, for example for cost allocation
    /// or backup tools. A change causes a rolling restart. The operator reserves all labels with
    /// the prefix `rocketcluster.io/`. Under `app.kubernetes.io/`, it reserves `name`, `instance`,
    /// `component` and `managed-by`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub labels: BTreeMap<String, String>,
    /// Additional entry points to the name servers and brokers, for example for clients outside the
    /// Kubernetes cluster. Adding or removing a listener causes a rolling restart. The Services for
    /// clients inside the Kubernetes cluster always exist, with or without listeners. Default:
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = MAX_LISTENERS),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    #[x_kube(validation = Rule::new("size(self.filter(l, l.type == 'HostPort')) <= 1")
        .message("only one listener can have type HostPort, because it occupies the standard ports of the nodes"))]
    pub listeners: Vec<ListenerSpec>,
    /// Deploys the web console. Set `console: {}` to use the default settings. Without sign-in (see
    /// `signIn` and `proxy`), anyone who can reach the console can read all messages. Default: no
    /// console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub console: Option<ConsoleSpec>,
    /// Settings for authentication, permissions and TLS. Default: anyone who can reach the servers
    /// has full access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<SecuritySpec>,
    /// Other namespaces whose topics, consumer groups and users may refer to this cluster. Removing
    /// a tenant revokes its users, but does not delete any messages. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = MAX_TENANTS),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["namespace"])
    )]
    #[x_kube(validation = Rule::new("self.all(a, self.exists_one(b, b.prefix.startsWith(a.prefix)))")
        .message("a tenant's prefix must not begin with the prefix of another tenant"))]
    pub tenants: Vec<TenantSpec>,
    /// Creates a NetworkPolicy that allows connections only from clients, the other pods of the
    /// cluster, the operator, and metrics scrapers. Set `networkPolicy: {}` to use the default
    /// settings. Default: no NetworkPolicy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub network_policy: Option<NetworkPolicySpec>,
    /// If true, the operator makes no changes to the cluster.
    #[serde(default)]
    pub paused: bool,
    /// If true, all pods are stopped. The volumes and addresses are kept, regardless of
    /// `storage.whenScaled`.
    #[serde(default)]
    pub hibernated: bool,
    /// Controls when this cluster adopts the pod settings and default images of a new operator
    /// version. These settings do not delay your own changes to the cluster's spec.
    #[serde(default)]
    pub updates: ClusterUpdatesSpec,
}

impl RocketClusterSpec {
    pub(crate) fn restore(&self) -> Option<&RestoreSpec> {
        self.bootstrap.as_ref()?.restore.as_ref()
    }

    pub(crate) fn migration(&self) -> Option<&MigrationSpec> {
        self.bootstrap.as_ref()?.migration.as_ref()
    }
}

/// Whether and how the brokers replicate messages.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterMode {
    /// One broker.
    #[serde(rename = "single-master")]
    SingleMaster,
    /// Several brokers that share the load. Each message is stored on only one broker.
    #[serde(rename = "multi-master")]
    MultiMaster,
    /// Masters with slaves. A master acknowledges a message without waiting for a slave.
    #[serde(rename = "2m-2s-async")]
    MasterSlaveAsync,
    /// Masters with slaves. A master acknowledges a message once a slave has it.
    #[serde(rename = "2m-2s-sync")]
    MasterSlaveSync,
    /// Groups that elect their master.
    #[serde(rename = "dledger")]
    DLedger,
}

impl ClusterMode {
    /// Returns the number of groups to use if the spec does not set one.
    pub fn default_groups(self) -> i32 {
        match self {
            Self::SingleMaster | Self::DLedger => 1,
            Self::MultiMaster | Self::MasterSlaveAsync | Self::MasterSlaveSync => 2,
        }
    }

    /// Returns the number of brokers per group to use if the spec does not set one.
    pub fn default_replicas_per_group(self) -> i32 {
        match self {
            Self::SingleMaster | Self::MultiMaster => 1,
            Self::MasterSlaveAsync | Self::MasterSlaveSync => 2,
            Self::DLedger => 3,
        }
    }

    /// Returns the number of name servers to use if the spec does not set one.
    pub fn default_name_servers(self) -> i32 {
        if self == Self::SingleMaster { 1 } else { 2 }
    }
}

impl fmt::Display for ClusterMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SingleMaster => "single-master",
            Self::MultiMaster => "multi-master",
            Self::MasterSlaveAsync => "2m-2s-async",
            Self::MasterSlaveSync => "2m-2s-sync",
            Self::DLedger => "dledger",
        })
    }
}

/// Settings for a property file (`broker.conf` or `namesrv.conf`), under the key names of Apache
/// RocketMQ. Values are strings, numbers or booleans.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(transparent)]
pub struct ConfigProperties(pub BTreeMap<String, serde_json::Value>);

/// The maximum number of keys in `config`.
const MAX_CONFIG_KEYS: u32 = 256;

impl JsonSchema for ConfigProperties {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Properties".into()
    }

    // The values have no type in the schema, because a structural schema cannot express "text,
    // number or boolean". `validate` checks them.
    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "maxProperties": MAX_CONFIG_KEYS,
            "additionalProperties": { "x-kubernetes-preserve-unknown-fields": true },
        })
    }
}

/// Settings for the name servers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NameServerSpec {
    /// The number of name servers. Changing it does not restart the brokers. Default: 1 in mode
    /// single-master, 3 with `broker.failover`, and 2 otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 9))]
    pub replicas: Option<i32>,
    /// Settings for namesrv.conf. The keys have the same names as in Apache RocketMQ.
    #[serde(default)]
    pub config: ConfigProperties,
    /// The volume on which each name server stores its key-value configuration.
    #[serde(default = "StorageSpec::name_server")]
    pub storage: StorageSpec,
    /// The PodDisruptionBudget of the name servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption_budget: Option<DisruptionBudgetSpec>,
    /// Resource requests and limits of each name server. Default: requests of 50m CPU and 32Mi
    /// memory, and a memory limit of 512Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Settings for the name server pods.
    #[serde(default)]
    pub pod: PodOverrides,
}

/// Settings for the brokers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("self.namePrefix == oldSelf.namePrefix").field_path(".namePrefix").message("spec.broker.namePrefix cannot be changed: topics, offsets and clients know brokers by their names"),
    validation = Rule::new("has(self.names) == has(oldSelf.names) && (!has(self.names) || self.names == oldSelf.names)").message("spec.broker.names cannot be changed: topics, offsets and clients know brokers by their names"),
    validation = Rule::new("!has(self.pools) || size(self.pools) == 0 || size(self.pools.filter(p, !has(p.groups))) == (has(self.groups) ? 1 : 0)")
        .message("spec.broker.groups, which kubectl scale sets, is the size of the pool that omits its own groups field: leave groups out of exactly one pool, or out of spec.broker"),
    validation = Rule::new("!has(self.pools) || self.pools.all(a, self.pools.all(b, a.name == b.name || a.firstGroup > b.firstGroup || (has(b.groups) && b.groups == 0) || a.firstGroup + (has(a.groups) ? a.groups : has(self.groups) ? self.groups : 0) <= b.firstGroup))")
        .message("two pools would have the same broker group: the ranges of group numbers, which start at each pool's firstGroup, must not overlap"),
)]
#[serde(rename_all = "camelCase")]
pub struct BrokerSpec {
    /// The number of broker groups (broker names). You must set this field to use an autoscaler. If
    /// you define pools, this number applies only to the one pool that omits its own `groups`
    /// field. Default: 1 in mode single-master; otherwise the number of existing groups (at least 1
    /// in mode dledger, and at least 2 in the other modes).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 999))]
    pub groups: Option<i32>,
    /// Pools are sets of broker groups with their own resources, storage and placement. A group
    /// that belongs to no pool is drained and removed. Default: one pool that contains all groups,
    /// numbered from 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = MAX_POOLS),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    pub pools: Vec<BrokerPoolSpec>,
    /// Settings for the removal of broker groups that the spec no longer includes. A group is
    /// normally removed only after its messages have been consumed. The lists in this object define
    /// the exceptions.
    #[serde(default)]
    pub scale_in: ScaleInSpec,
    /// The ordered topics that also get queues on new broker groups. By default, an ordered topic
    /// stays on its current groups, because adding queues moves keys to different queues. Messages
    /// with the same key can then briefly arrive out of order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 127)))]
    pub rebalance_topics: Vec<String>,
    /// The number of brokers in each group: a master and its slaves, or the members of a dledger
    /// group. It must be 1 in the modes single-master and multi-master, and an odd number in mode
    /// dledger. Default: 1 in single-master and multi-master, 2 in the modes with slaves, and 3 in
    /// dledger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 9))]
    pub replicas_per_group: Option<i32>,
    /// Enables automatic failover in the modes 2m-2s-async and 2m-2s-sync: when a master fails, the
    /// name servers promote one of its slaves. Set `failover: {}` to use the default settings.
    /// Failover requires 3 or 5 name servers. Enabling or disabling it briefly interrupts the
    /// broker groups, one at a time. Default: the first broker of each group is always the master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub failover: Option<FailoverSpec>,
    /// The names of broker pods that should not accept new messages, for example because of a
    /// failing disk. Consumers can still read from these brokers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub fenced: Vec<String>,
    /// The prefix of the broker names. The brokers of group N are named `<namePrefix>-N`. The
    /// prefix cannot be changed.
    #[serde(default = "default_name_prefix")]
    #[schemars(length(min = 1, max = 100), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub name_prefix: String,
    /// Explicit broker names to use instead of `<namePrefix>-N`, in the order of the group numbers,
    /// starting with 0. For example, you can keep the names of a cluster from which you migrate.
    /// The list cannot be changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        inner(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))
    )]
    pub names: Vec<String>,
    /// Settings for broker.conf. The keys have the same names as in Apache RocketMQ.
    #[serde(default)]
    pub config: ConfigProperties,
    /// The volume on which each broker stores its data.
    #[serde(default = "StorageSpec::broker")]
    pub storage: StorageSpec,
    /// Enables continuous backups to S3. A sidecar in each broker pod creates them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// The PodDisruptionBudgets of the brokers. Each broker group has its own budget if every group
    /// can lose any one broker and still accept messages. Otherwise, each budget covers two or
    /// three groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption_budget: Option<DisruptionBudgetSpec>,
    /// Resource requests and limits of each broker. Default: requests of 100m CPU and 128Mi memory;
    /// the memory limit is the largest of three values: 1Gi, four times `config.memoryBudgetBytes`,
    /// and four times `config.tailRingBytes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Settings for the broker pods.
    #[serde(default)]
    pub pod: PodOverrides,
}

impl Default for BrokerSpec {
    fn default() -> Self {
        Self {
            groups: None,
            pools: Vec::new(),
            scale_in: ScaleInSpec::default(),
            rebalance_topics: Vec::new(),
            replicas_per_group: None,
            failover: None,
            fenced: Vec::new(),
            name_prefix: default_name_prefix(),
            names: Vec::new(),
            config: ConfigProperties::default(),
            storage: StorageSpec::broker(),
            backup: None,
            disruption_budget: None,
            resources: None,
            pod: PodOverrides::default(),
        }
    }
}

impl BrokerSpec {
    /// Returns the `brokerName` of a group.
    pub fn group_name(&self, group: i32) -> String {
        crate::names::group_name(&self.names, &self.name_prefix, group)
    }

    /// Returns the pools. If the spec has none, returns a single unnamed pool that contains all
    /// groups.
    pub(crate) fn pools_or_default(&self) -> Vec<BrokerPoolSpec> {
        match self.pools.as_slice() {
            [] => vec![BrokerPoolSpec::default()],
            pools => pools.to_vec(),
        }
    }

    /// Returns the names of the groups that this spec requests explicitly. If `groups` is not set,
    /// it is taken as 0 instead of the mode's default.
    pub fn explicit_group_names(&self) -> Vec<String> {
        let pools = self.pools_or_default().into_iter();
        let numbers = pools.flat_map(|pool| pool.numbers(self.groups.unwrap_or(0)));
        numbers.map(|group| self.group_name(group)).collect()
    }
}

fn default_name_prefix() -> String {
    "broker".to_owned()
}

/// The settings of a persistent volume claim.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("has(self.storageClassName) == has(oldSelf.storageClassName) && (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)")
        .message("storageClassName cannot be changed, because the volumes already exist: to move brokers to another class, use spec.broker.pools"),
)]
#[serde(rename_all = "camelCase")]
pub struct StorageSpec {
    /// The size of each volume, as a Kubernetes quantity such as 20Gi. Volumes are expanded while
    /// the pods run, and cannot shrink. However, if the storage class rejects an increase, you can
    /// lower the value again.
    #[schemars(
        length(min = 1, max = 24),
        regex(pattern = r"^[0-9]{1,15}(\.[0-9]{1,3})?(Ki|Mi|Gi|Ti|Pi|Ei|k|M|G|T|P|E)?$")
    )]
    pub size: String,
    /// The storage class of the volumes. Default: the default storage class of the Kubernetes
    /// cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
    /// Whether the volumes are kept when the RocketCluster is deleted.
    #[serde(default)]
    pub when_deleted: VolumeRetentionPolicy,
    /// Whether the volumes are kept when scaling down removes brokers or name servers.
    #[serde(default)]
    pub when_scaled: VolumeRetentionPolicy,
}

impl StorageSpec {
    fn with_size(size: &str) -> Self {
        Self {
            size: size.to_owned(),
            storage_class_name: None,
            when_deleted: VolumeRetentionPolicy::default(),
            when_scaled: VolumeRetentionPolicy::default(),
        }
    }

    fn name_server() -> Self {
        Self::with_size("1Gi")
    }

    fn broker() -> Self {
        Self::with_size("20Gi")
    }
}

impl Default for StorageSpec {
    fn default() -> Self {
        Self::name_server()
    }
}

/// Whether volumes are kept when their pods are removed.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum VolumeRetentionPolicy {
    #[default]
    Retain,
    Delete,
}

/// The images: `<repository>/mqnamesrv:<tag>`, `<repository>/mqbroker:<tag>` and, for the console
/// and backups, `<repository>/rocketctl:<tag>`.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ImageSpec {
    /// The registry and path of the images, without the image name. The images are
    /// `<repository>/mqnamesrv`, `<repository>/mqbroker` and `<repository>/rocketctl`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 400),
        regex(pattern = r"^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$")
    )]
    pub repository: Option<String>,
    /// The tag of all images. A change causes a rolling restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 128),
        regex(pattern = r"^[a-zA-Z0-9_][a-zA-Z0-9_.-]*$")
    )]
    pub tag: Option<String>,
    /// Pins images to digests. For a pinned image, the tag is only informational.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digests: Option<ImageDigests>,
    /// The `imagePullPolicy` of the containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_policy: Option<PullPolicy>,
}

const DIGEST_PATTERN: &str = "^sha256:[0-9a-f]{64}$";

/// The digest of each image.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ImageDigests {
    /// The digest of the mqnamesrv image: `sha256:` followed by 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 71), regex(pattern = DIGEST_PATTERN))]
    pub name_server: Option<String>,
    /// The digest of the mqbroker image: `sha256:` followed by 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 71), regex(pattern = DIGEST_PATTERN))]
    pub broker: Option<String>,
    /// The digest of the rocketctl image: `sha256:` followed by 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 71), regex(pattern = DIGEST_PATTERN))]
    pub tools: Option<String>,
}

/// When nodes pull the images.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullPolicy {
    Always,
    IfNotPresent,
    Never,
}

impl PullPolicy {
    /// Returns the value as it is written in a pod spec.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "Always",
            Self::IfNotPresent => "IfNotPresent",
            Self::Never => "Never",
        }
    }
}
