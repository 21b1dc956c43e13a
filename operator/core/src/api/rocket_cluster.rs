//! `RocketCluster`: the name servers and brokers of one cluster.
//!
//! Bounds and CEL rules here are checked by the API server, each with its own message.
//! [`crate::validate`] checks what CEL cannot (the keys of `config`); its messages appear in a
//! condition.

// KubeSchema derives the schema from a copy of each struct inside a function.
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

/// The most broker groups. It limits the digits of a group's number in names.
pub const MAX_GROUPS: i32 = 999;
/// The most brokers in one group.
pub const MAX_REPLICAS_PER_GROUP: i32 = 9;
/// The most name servers. Every broker registers with each of them.
pub const MAX_NAME_SERVERS: i32 = 9;
/// The longest `metadata.name`. With it `<name>-broker-999` has 52 characters. Kubernetes appends a
/// revision hash to a StatefulSet's name and stores both in a label, which may have 63.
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
    doc = "A RocketMQ-compatible cluster: name servers and groups of brokers.",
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
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].status", description = "the cluster is as its spec says"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.conditions[?(@.type==\"Ready\")].reason"),
    printcolumn(name = "Brokers", type_ = "integer", json_path = ".status.readyBrokers", description = "brokers that are ready and registered"),
    printcolumn(name = "Desired", type_ = "integer", json_path = ".status.desiredBrokers", description = "brokers that should run"),
    printcolumn(name = "Up-to-date", type_ = "integer", json_path = ".status.upToDateBrokers", priority = 1, description = "brokers that have the requested settings"),
    printcolumn(name = "In-sync", type_ = "integer", json_path = ".status.inSyncBrokers", priority = 1, description = "brokers that have everything their master has"),
    printcolumn(name = "NameServers", type_ = "integer", json_path = ".status.nameServers.ready", priority = 1, description = "name servers that are ready"),
    printcolumn(name = "Address", type_ = "string", json_path = ".status.nameServers.address", priority = 1, description = "name-server address for clients"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("size(self.metadata.name) <= 41").message("metadata.name may have at most 41 characters, so that the names of all objects made from it fit"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name becomes the name of Services: lower-case letters, digits and '-', beginning with a letter"),
    validation = Rule::new("!has(self.spec.broker) || !has(self.spec.broker.storage) || !has(oldSelf.spec.broker) || !has(oldSelf.spec.broker.storage) || self.spec.broker.storage.size == oldSelf.spec.broker.storage.size || quantity(self.spec.broker.storage.size).compareTo(quantity(has(self.status) && has(self.status.brokerVolumeSize) ? self.status.brokerVolumeSize : oldSelf.spec.broker.storage.size)) >= 0")
        .message("spec.broker.storage.size: a volume cannot shrink"),
    validation = Rule::new("!has(self.spec.nameServer) || !has(self.spec.nameServer.storage) || !has(oldSelf.spec.nameServer) || !has(oldSelf.spec.nameServer.storage) || self.spec.nameServer.storage.size == oldSelf.spec.nameServer.storage.size || quantity(self.spec.nameServer.storage.size).compareTo(quantity(has(self.status) && has(self.status.nameServerVolumeSize) ? self.status.nameServerVolumeSize : oldSelf.spec.nameServer.storage.size)) >= 0")
        .message("spec.nameServer.storage.size: a volume cannot shrink"),
    validation = Rule::new("(has(self.spec.clusterName) ? self.spec.clusterName : self.metadata.name) == (has(oldSelf.spec.clusterName) ? oldSelf.spec.clusterName : oldSelf.metadata.name)")
        .message("spec.clusterName cannot be changed: clients, tools and the brokers' stores know the cluster by it"),
    // One that was removed too early can be put back.
    validation = Rule::new("!has(self.spec.bootstrap) || !has(self.spec.bootstrap.migration) || (has(oldSelf.spec.bootstrap) && has(oldSelf.spec.bootstrap.migration)) || (has(oldSelf.status) && has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(c, c.reason == 'MigrationNotFinished'))")
        .message("spec.bootstrap.migration is for a new cluster, because existing data is never replaced: create another RocketCluster"),
)]
#[x_kube(
    validation = Rule::new("(self.mode == 'dledger') == (oldSelf.mode == 'dledger')").field_path(".mode")
        .message("to and from dledger there is no change in place, because the log formats differ: make a second cluster and migrate"),
    validation = Rule::new("self.mode != 'single-master' || !has(self.broker) || !has(self.broker.groups) || self.broker.groups == 1")
        .message("single-master has one broker group; use mode multi-master for more"),
    validation = Rule::new("!(self.mode in ['single-master', 'multi-master']) || !has(self.broker) || !has(self.broker.replicasPerGroup) || self.broker.replicasPerGroup == 1")
        .message("single-master and multi-master have one broker in a group; slaves come with 2m-2s-async and 2m-2s-sync"),
    validation = Rule::new("!(self.mode in ['2m-2s-async', '2m-2s-sync']) || !has(self.broker) || !has(self.broker.replicasPerGroup) || self.broker.replicasPerGroup >= 2")
        .message("2m-2s-async and 2m-2s-sync need a slave: replicasPerGroup of 2 or more"),
    validation = Rule::new("self.mode != 'dledger' || !has(self.broker) || !has(self.broker.replicasPerGroup) || (self.broker.replicasPerGroup >= 3 && self.broker.replicasPerGroup % 2 == 1)")
        .message("a dledger group elects by majority: replicasPerGroup must be odd, 3 or more"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || self.mode in ['2m-2s-async', '2m-2s-sync']")
        .message("spec.broker.failover promotes a slave, so it needs mode 2m-2s-async or 2m-2s-sync; a dledger group elects its master without it"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || !has(self.broker.failover.dataDurability) || self.mode == '2m-2s-sync'")
        .message("spec.broker.failover.dataDurability is for mode 2m-2s-sync, in which sends wait for a slave: remove it, or change the mode"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || (has(self.nameServer) && has(self.nameServer.replicas) ? self.nameServer.replicas : 3) in [3, 5]")
        .message("with spec.broker.failover a majority of the name servers elects the masters, and it must survive the loss of one: set nameServer.replicas to 3 or 5"),
    validation = Rule::new("!has(self.broker) || !has(self.broker.failover) || !has(oldSelf.broker) || !has(oldSelf.broker.failover) || (has(self.nameServer) && has(self.nameServer.replicas) ? self.nameServer.replicas : 3) == (has(oldSelf.nameServer) && has(oldSelf.nameServer.replicas) ? oldSelf.nameServer.replicas : 3)")
        .message("nameServer.replicas cannot be changed while the name servers elect the masters: remove spec.broker.failover first, and add it again afterwards"),
    validation = Rule::new("!has(self.listeners) || self.listeners.all(l, !has(l.tls)) || has(self.security) && has(self.security.tls)")
        .message("tls of a listener needs spec.security.tls, which has the certificate; with mode Permissive there, clients inside need no TLS"),
    validation = Rule::new("!has(self.bootstrap) || !has(self.bootstrap.restore) || (has(oldSelf.bootstrap) && has(oldSelf.bootstrap.restore))")
        .message("spec.bootstrap.restore is for a new cluster, because existing data is never replaced: create another RocketCluster"),
)]
#[serde(rename_all = "camelCase")]
pub struct RocketClusterSpec {
    /// How the brokers work together. The numbers in a mode's name are its default size, not a
    /// limit.
    pub mode: ClusterMode,
    /// The name of the cluster in RocketMQ (brokerClusterName). Default: metadata.name. Cannot be
    /// changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub cluster_name: Option<String>,
    /// The name servers.
    #[serde(default)]
    pub name_server: NameServerSpec,
    /// The brokers.
    #[serde(default)]
    pub broker: BrokerSpec,
    /// The data with which a new cluster begins. It cannot be added later. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<BootstrapSpec>,
    /// The images of name servers, brokers and console. Default: the images that the operator was
    /// installed with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageSpec>,
    /// Additional labels of all objects of the cluster, for example for costs or backups. A change
    /// restarts the pods one by one. Those under rocketcluster.io/, and name, instance, component
    /// and managed-by under app.kubernetes.io/, belong to the operator.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub labels: BTreeMap<String, String>,
    /// More ways to the name servers and brokers, for example from outside of the Kubernetes
    /// cluster. Adding or removing one restarts the pods one by one. Default: only the Services for
    /// clients inside, which are always there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = MAX_LISTENERS),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    #[x_kube(validation = Rule::new("size(self.filter(l, l.type == 'HostPort')) <= 1")
        .message("only one listener can have the standard ports of the nodes (HostPort)"))]
    pub listeners: Vec<ListenerSpec>,
    /// Web pages that show the cluster; `console: {}` is enough. Default: none. Without
    /// sign-in (`signIn`, `proxy`), whoever reaches them can read all messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub console: Option<ConsoleSpec>,
    /// Users, permissions and TLS. Default: whoever reaches the servers may do everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security: Option<SecuritySpec>,
    /// Other namespaces whose topics, consumer groups and users may refer to this cluster. Removing
    /// one revokes its users, and deletes no messages. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = MAX_TENANTS),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["namespace"])
    )]
    #[x_kube(validation = Rule::new("self.all(a, self.exists_one(b, b.prefix.startsWith(a.prefix)))")
        .message("no prefix of a tenant may begin with that of another one"))]
    pub tenants: Vec<TenantSpec>,
    /// A NetworkPolicy that admits only clients, the other pods of the cluster, the operator, and
    /// readers of metrics; `networkPolicy: {}` is enough. Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub network_policy: Option<NetworkPolicySpec>,
    /// While this is true, the operator changes nothing.
    #[serde(default)]
    pub paused: bool,
    /// While this is true, no pod runs. Volumes and addresses stay, whatever storage.whenScaled
    /// says.
    #[serde(default)]
    pub hibernated: bool,
    /// When this cluster takes over what a new version of the operator changes: pod settings and
    /// default images. Changes of this spec are carried out at once.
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

/// How the brokers work together.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterMode {
    /// One broker.
    #[serde(rename = "single-master")]
    SingleMaster,
    /// Several brokers that share the load. Each message is on one of them.
    #[serde(rename = "multi-master")]
    MultiMaster,
    /// Masters with slaves. A send does not wait for the slave.
    #[serde(rename = "2m-2s-async")]
    MasterSlaveAsync,
    /// Masters with slaves. A send waits for the slave.
    #[serde(rename = "2m-2s-sync")]
    MasterSlaveSync,
    /// Groups that elect their master.
    #[serde(rename = "dledger")]
    DLedger,
}

impl ClusterMode {
    /// The number of groups if the spec has none.
    pub fn default_groups(self) -> i32 {
        match self {
            Self::SingleMaster | Self::DLedger => 1,
            Self::MultiMaster | Self::MasterSlaveAsync | Self::MasterSlaveSync => 2,
        }
    }

    /// The number of brokers in a group if the spec has none.
    pub fn default_replicas_per_group(self) -> i32 {
        match self {
            Self::SingleMaster | Self::MultiMaster => 1,
            Self::MasterSlaveAsync | Self::MasterSlaveSync => 2,
            Self::DLedger => 3,
        }
    }

    /// The number of name servers if the spec has none.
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

/// Keys of a property file (`broker.conf`, `namesrv.conf`) with upstream's names. Values are text,
/// numbers or booleans.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(transparent)]
pub struct ConfigProperties(pub BTreeMap<String, serde_json::Value>);

/// The most keys in `config`.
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

/// The name servers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NameServerSpec {
    /// Number of name servers. Default: 1 in single-master, 3 with broker.failover, else 2. Brokers
    /// need no restart after a change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 9))]
    pub replicas: Option<i32>,
    /// Keys of namesrv.conf, with upstream's names.
    #[serde(default)]
    pub config: ConfigProperties,
    /// The volume for the file of the key-value tables.
    #[serde(default = "StorageSpec::name_server")]
    pub storage: StorageSpec,
    /// The PodDisruptionBudget of the name servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption_budget: Option<DisruptionBudgetSpec>,
    /// Resource requests and limits of a name server. Default: requests of 50m and 32Mi, and a
    /// memory limit of 512Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Settings of the pods.
    #[serde(default)]
    pub pod: PodOverrides,
}

/// The brokers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("self.namePrefix == oldSelf.namePrefix").field_path(".namePrefix").message("spec.broker.namePrefix cannot be changed: topics, offsets and clients know brokers by their names"),
    validation = Rule::new("has(self.names) == has(oldSelf.names) && (!has(self.names) || self.names == oldSelf.names)").message("spec.broker.names cannot be changed: topics, offsets and clients know brokers by their names"),
    validation = Rule::new("!has(self.pools) || size(self.pools) == 0 || size(self.pools.filter(p, !has(p.groups))) == (has(self.groups) ? 1 : 0)")
        .message("spec.broker.groups, which kubectl scale sets, is the number of groups of the one pool that has none of its own: leave groups out of exactly one pool, or out of spec.broker"),
    validation = Rule::new("!has(self.pools) || self.pools.all(a, self.pools.all(b, a.name == b.name || a.firstGroup > b.firstGroup || (has(b.groups) && b.groups == 0) || a.firstGroup + (has(a.groups) ? a.groups : has(self.groups) ? self.groups : 0) <= b.firstGroup))")
        .message("two pools would have the same broker group: each has the numbers from its firstGroup on"),
)]
#[serde(rename_all = "camelCase")]
pub struct BrokerSpec {
    /// Number of broker groups (broker names). Default: 1 in single-master; otherwise the groups
    /// that exist, and at least 1 in dledger and 2 in the other modes. An autoscaler needs a number
    /// here. With pools, it is the number of groups of the one pool that has none of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 999))]
    pub groups: Option<i32>,
    /// Broker groups with their own resources, storage and placement. A group that no pool has is
    /// drained and removed. Default: one pool with all groups, numbered from 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = MAX_POOLS),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    pub pools: Vec<BrokerPoolSpec>,
    /// How broker groups are removed when the spec no longer has them.
    #[serde(default)]
    pub scale_in: ScaleInSpec,
    /// Ordered topics that also use broker groups that were added later. Other ordered topics stay
    /// where they are, because with more queues a key goes to another queue, and its messages can
    /// overtake each other for a moment.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 127)))]
    pub rebalance_topics: Vec<String>,
    /// Number of brokers in a group: a master and its slaves, or the members of a dledger group.
    /// Default: 1 in single-master and multi-master (no other value is allowed), 2 with slaves, 3
    /// in dledger (must be odd).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 9))]
    pub replicas_per_group: Option<i32>,
    /// In 2m-2s-async and 2m-2s-sync: the name servers promote a slave when its master is lost;
    /// `failover: {}` is enough. It needs 3 or 5 name servers. Adding or removing it stops one
    /// group after the other for a moment. Default: the first broker of a group is always master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub failover: Option<FailoverSpec>,
    /// Pods of brokers that take no new messages, for example because of a bad disk. Consumers
    /// still read from them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub fenced: Vec<String>,
    /// Prefix of the broker names: the brokers of group N are named `<namePrefix>-N`. Cannot be
    /// changed.
    #[serde(default = "default_name_prefix")]
    #[schemars(length(min = 1, max = 100), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))]
    pub name_prefix: String,
    /// Names of the broker groups 0, 1 and so on instead of `<namePrefix>-N`, for example those of a cluster
    /// that moves in. Cannot be changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        inner(length(min = 1, max = 127), regex(pattern = r"^[%|a-zA-Z0-9_-]+$"))
    )]
    pub names: Vec<String>,
    /// Keys of broker.conf, with upstream's names.
    #[serde(default)]
    pub config: ConfigProperties,
    /// The volume for a broker's store.
    #[serde(default = "StorageSpec::broker")]
    pub storage: StorageSpec,
    /// Continuous backups to S3, by a sidecar of each broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// The PodDisruptionBudgets of the brokers. A group that takes sends without any one of its
    /// brokers has its own; other groups share one in twos or threes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption_budget: Option<DisruptionBudgetSpec>,
    /// Resource requests and limits of a broker. Default: requests of 100m and 128Mi, and a memory
    /// limit of 1Gi, or four times config.memoryBudgetBytes or config.tailRingBytes if that is more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Settings of the pods.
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
    /// `brokerName` of a group.
    pub fn group_name(&self, group: i32) -> String {
        crate::names::group_name(&self.names, &self.name_prefix, group)
    }

    /// The pools; without any, the one that has all groups. It has no name.
    pub(crate) fn pools_or_default(&self) -> Vec<BrokerPoolSpec> {
        match self.pools.as_slice() {
            [] => vec![BrokerPoolSpec::default()],
            pools => pools.to_vec(),
        }
    }

    /// The names of the groups that this spec asks for in so many words.
    pub fn explicit_group_names(&self) -> Vec<String> {
        let pools = self.pools_or_default().into_iter();
        let numbers = pools.flat_map(|pool| pool.numbers(self.groups.unwrap_or(0)));
        numbers.map(|group| self.group_name(group)).collect()
    }
}

fn default_name_prefix() -> String {
    "broker".to_owned()
}

/// A volume claim.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("has(self.storageClassName) == has(oldSelf.storageClassName) && (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)")
        .message("storageClassName cannot be changed: the volumes exist already. Brokers can get another class in spec.broker.pools"),
)]
#[serde(rename_all = "camelCase")]
pub struct StorageSpec {
    /// Size, as in Kubernetes (20Gi). Volumes grow while the pods run. They cannot shrink, but a
    /// size that the storage class refuses may be lowered again.
    #[schemars(
        length(min = 1, max = 24),
        regex(pattern = r"^[0-9]{1,15}(\.[0-9]{1,3})?(Ki|Mi|Gi|Ti|Pi|Ei|k|M|G|T|P|E)?$")
    )]
    pub size: String,
    /// Storage class. Default: the cluster's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
    /// Whether the volumes are kept when the RocketCluster is deleted.
    #[serde(default)]
    pub when_deleted: VolumeRetentionPolicy,
    /// Whether the volumes are kept when brokers or name servers are removed by scaling.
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
    /// Registry and path, without the name of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 400),
        regex(pattern = r"^[a-zA-Z0-9][a-zA-Z0-9._:/-]*$")
    )]
    pub repository: Option<String>,
    /// Tag of all images. A change restarts the pods one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 128),
        regex(pattern = r"^[a-zA-Z0-9_][a-zA-Z0-9_.-]*$")
    )]
    pub tag: Option<String>,
    /// Pins images by their digests. The tag of such an image is only a label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digests: Option<ImageDigests>,
    /// When nodes pull the images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pull_policy: Option<PullPolicy>,
}

const DIGEST_PATTERN: &str = "^sha256:[0-9a-f]{64}$";

/// The digest of each image.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ImageDigests {
    /// Digest of mqnamesrv: `sha256:` and 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 71), regex(pattern = DIGEST_PATTERN))]
    pub name_server: Option<String>,
    /// Digest of mqbroker: `sha256:` and 64 hexadecimal digits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 71), regex(pattern = DIGEST_PATTERN))]
    pub broker: Option<String>,
    /// Digest of rocketctl: `sha256:` and 64 hexadecimal digits.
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
    /// The value for a pod spec.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "Always",
            Self::IfNotPresent => "IfNotPresent",
            Self::Never => "Never",
        }
    }
}
