//! Builds every Kubernetes object of a cluster from a [`ValidatedClusterSpec`] alone. The same
//! input gives the same objects, byte for byte.
//!
//! Four fields of an existing StatefulSet cannot be changed, so they are fixed here:
//! `podManagementPolicy: Parallel`, the service name, the selector labels, and the name `data` of
//! the volume claim. With `updateStrategy: OnDelete`, [`crate::plan`] decides the order of
//! restarts.
//!
//! Invariants: no object's name contains a role, because roles move between brokers. A broker's
//! advertised address is the ClusterIP of its own Service, so it survives restarts.

mod backup;
pub(crate) mod config;
pub(crate) mod console;
pub(crate) mod disruption_budget;
pub(crate) mod failover;
mod image_check;
mod listeners;
mod migration;
mod network_policy;
mod pod;
pub(crate) mod security;
mod stateful_set;

use std::collections::{BTreeMap, BTreeSet};

pub use ::config::properties::{DYNAMIC_MARK, config_hash};
pub use backup::{GROUPS_KEY, MEMBERS_KEY};
pub use config::{
    PERM_READ_ONLY, PERMISSION, broker_conf, broker_dynamic, name_server_conf, raft_address,
    write_properties,
};
pub(crate) use config::{allows_writes, with_dynamic_part};
pub use failover::{
    CONTROLLER_ADDRESSES, CONTROLLER_PEERS, ENABLE_CONTROLLER, ENABLE_CONTROLLER_MODE,
};
pub use image_check::IMAGE_CHECK;
pub(crate) use image_check::{build_start_check_pod, image_check_pod};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, Service, ServiceAccount, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
pub use listeners::listeners_of;
pub use security::{enforces_auth, password_rotation_of, requires_client_certificates, tls_of};
pub(crate) use stateful_set::retention;

use crate::api::{BrokerStatusRole, ClusterMode, GROUP, VERSION};
use crate::names;
pub use crate::names::{BACKUP, RESTORE, TLS_VOLUMES};
use crate::record::{AppliedPodSettings, StatefulSetRecord, StatefulSetRecords, config_hashes};
use crate::validate::{BrokerPool, ValidatedClusterSpec};

/// Port of the name servers.
pub const NAME_SERVER_PORT: i32 = 9876;
/// Port of the failover controller, which runs inside the name servers if failover is enabled.
pub const CONTROLLER_PORT: i32 = 9879;
/// Main port of a broker.
pub const BROKER_PORT: i32 = 10911;
/// The VIP port of a broker, which serves all requests except pulls.
pub const BROKER_VIP_PORT: i32 = 10909;
/// The port of a broker for gRPC clients. The difference between this port and the main port must
/// be the same on all brokers, because clients rely on that.
pub const BROKER_GRPC_PORT: i32 = 8081;
/// Port for replication to slaves.
pub const BROKER_HA_PORT: i32 = 10912;
/// Port for the other members of a dledger group.
pub const BROKER_RAFT_PORT: i32 = 40911;
/// Port of the console.
pub const CONSOLE_PORT: i32 = 8090;
/// Port for probes and metrics of a name server.
pub const NAME_SERVER_HTTP_PORT: i32 = 9877;
/// Port for probes and metrics of a broker.
pub const BROKER_HTTP_PORT: i32 = 10913;
/// Port of the backup sidecar, for its metrics and for on-demand backups.
pub const BACKUP_PORT: i32 = 10914;

/// The cluster to which an object belongs. The operator's watches select objects by this label.
pub const LABEL_CLUSTER: &str = "rocketcluster.io/cluster";
/// The broker group to which an object belongs.
pub const LABEL_GROUP: &str = "rocketcluster.io/group";
/// The listener to which a Service belongs.
pub const LABEL_LISTENER: &str = "rocketcluster.io/listener";
/// The label that repeats the type of a listener's Service, so that watches that read only metadata
/// can see the type. This label is always set together with [`LABEL_LISTENER`].
pub const LABEL_LISTENER_TYPE: &str = "rocketcluster.io/listener-type";
/// The kind of pod to which an object belongs: `namesrv`, `broker` or `console`.
pub const LABEL_COMPONENT: &str = "rocketcluster.io/component";
/// The label in which Kubernetes stores the name of a StatefulSet's pod.
pub const LABEL_POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
/// The label in which Kubernetes stores the zone of a node. Newer versions of Kubernetes copy the
/// label to the node's pods.
pub const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
/// Marks the objects that the operator may delete when the spec no longer requires them.
pub const LABEL_MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// Value of [`LABEL_MANAGED_BY`].
pub const MANAGED_BY: &str = "rocketcluster-operator";
/// The annotation with the hash of a ConfigMap's content. It is for information only: the operator
/// does not read it, but compares the hashes that the running processes report.
pub const ANNOTATION_CONFIG_HASH: &str = "rocketcluster.io/config-hash";

/// Marks a volume claim that may be deleted, because its broker group was drained, was given up, or
/// never accepted messages.
pub const ANNOTATION_RELEASED: &str = "rocketcluster.io/released";
/// The annotation that records which storage class the spec requested when a volume claim was
/// created. The value is empty for the default class. The claim's actual class may differ, because
/// Kubernetes or a restore may have chosen another class.
pub const ANNOTATION_STORAGE_CLASS: &str = "rocketcluster.io/storage-class";
/// Requests the restart of a pod. With `in-turn`, the pod restarts when the checks of a rolling
/// restart allow it. With `now`, the checks are skipped.
pub const ANNOTATION_RESTART: &str = "rocketcluster.io/restart";
/// Marks a pod that rolling restarts do not wait for.
pub const ANNOTATION_IGNORE: &str = "rocketcluster.io/ignore";
/// Requests the rebuild of a broker pod. With `true`, the broker gets an empty volume and copies
/// all data from its master or leader.
pub const ANNOTATION_REBUILD: &str = "rocketcluster.io/rebuild";
/// A value for [`ANNOTATION_REBUILD`] that forces the rebuild. An unreachable volume is then
/// discarded even if no master has a copy of its messages.
pub const REBUILD_ACCEPT_LOSS: &str = "accept-loss";

/// Path of the configuration files in a pod.
pub const CONFIG_DIR: &str = "/etc/rocketmq";
/// Path of the volume in a pod.
pub const DATA_DIR: &str = "/data";
/// Path of a broker's store in a pod.
pub const STORE_DIR: &str = "/data/store";
/// Name of the claim template.
pub const CLAIM: &str = "data";

/// The kind of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterComponent {
    NameServer,
    Broker,
    Console,
}

impl ClusterComponent {
    /// The value of [`LABEL_COMPONENT`].
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NameServer => "namesrv",
            Self::Broker => "broker",
            Self::Console => "console",
        }
    }
}

/// All objects of a cluster, in the order in which they are applied.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DesiredKubeObjects {
    pub service_accounts: Vec<ServiceAccount>,
    pub config_maps: Vec<ConfigMap>,
    pub services: Vec<Service>,
    pub pod_disruption_budgets: Vec<PodDisruptionBudget>,
    pub network_policies: Vec<NetworkPolicy>,
    /// The StatefulSets. They are applied after the objects in the preceding fields, because their
    /// pods need those objects.
    pub stateful_sets: Vec<StatefulSet>,
    /// The console's Deployment. The console's objects come last, so that a problem with them does
    /// not block other changes.
    pub deployments: Vec<Deployment>,
    pub ingresses: Vec<Ingress>,
    /// The operator's record of each StatefulSet. [`crate::plan`] also stores each record in the
    /// StatefulSet itself and in the StatefulSet's ConfigMap. The next reconcile reads the record
    /// from there.
    pub records: StatefulSetRecords,
}

impl DesiredKubeObjects {
    /// Returns the configuration file with which a pod should run.
    pub fn config_of(&self, pod: &str) -> Option<&str> {
        let key = format!("{pod}.conf");
        self.config_maps
            .iter()
            .find_map(|map| map.data.as_ref()?.get(&key))
            .map(String::as_str)
    }

    /// Writes the records into the StatefulSets and their ConfigMaps.
    pub(crate) fn write_records(&mut self) {
        for (set, files) in self.stateful_sets.iter_mut().zip(&mut self.config_maps) {
            if let Some(record) = self.records.get(&set.name_any()) {
                record.write(set, files);
            }
        }
    }
}

/// Builds all objects of a cluster.
pub fn build(cluster: &ValidatedClusterSpec) -> DesiredKubeObjects {
    // A pod is *given up* if it is missing and is not expected to return. This function does not
    // know the state of the pods, so it tells the disruption budgets that no pod is given up.
    let is_pod_given_up = |_pod: &str| false;

    // Begin with the objects of the name servers and of the cluster as a whole.
    let mut objects = DesiredKubeObjects {
        service_accounts: service_accounts(cluster),
        config_maps: vec![name_server_config_map(cluster)],
        services: vec![
            name_server_service(cluster),
            name_server_nodes_service(cluster),
            grpc_bootstrap_service(cluster),
        ],
        pod_disruption_budgets: disruption_budget::build(cluster, is_pod_given_up),
        network_policies: network_policy::build(cluster).into_iter().collect(),
        stateful_sets: vec![stateful_set::name_server(cluster)],
        deployments: Vec::new(),
        ingresses: Vec::new(),
        records: StatefulSetRecords::new(),
    };

    // Each broker group has a ConfigMap, a headless Service, a Service per broker, and a
    // StatefulSet.
    for group in cluster.broker.group_numbers() {
        objects.config_maps.push(broker_config_map(cluster, group));
        objects.services.push(broker_group_service(cluster, group));
        for ordinal in 0..cluster.broker.replicas(group) {
            objects
                .services
                .push(broker_service(cluster, group, ordinal));
        }
        objects
            .stateful_sets
            .push(stateful_set::broker(cluster, group));
    }

    // So far, each ConfigMap has the same index as its StatefulSet, and the loop that builds the
    // records relies on that. The restore ConfigMap has no StatefulSet, so it must come last.
    objects
        .config_maps
        .extend(backup::restore_config_map(cluster));

    for listener in &cluster.listeners {
        objects
            .services
            .extend(listeners::services(cluster, listener));
    }

    console::add(cluster, &mut objects);

    // Record the settings from which each StatefulSet and its ConfigMap were generated.
    for (set, config_map) in objects.stateful_sets.iter().zip(&objects.config_maps) {
        objects
            .records
            .insert(set.name_any(), record(cluster, set, config_map));
    }

    objects
}

/// Builds the record of the settings from which a StatefulSet and its ConfigMap were generated.
fn record(
    cluster: &ValidatedClusterSpec,
    set: &StatefulSet,
    config_map: &ConfigMap,
) -> StatefulSetRecord {
    // A StatefulSet without a group label is that of the name servers.
    let group = set
        .labels()
        .get(LABEL_GROUP)
        .and_then(|group| group.parse().ok());
    let spec_hash = match group {
        None => &cluster.pod_spec_hashes.name_server,
        Some(_) => &cluster.pod_spec_hashes.broker,
    };

    // Turning on failover and migrating from Apache RocketMQ both proceed in stages. A new stage
    // changes the pods although the spec stays the same, so the stages are recorded too.
    let stages = [
        failover::stage(cluster, group),
        migration::stage(cluster, group),
    ];
    let pool = group.map(|group| BrokerPool::clone(&cluster.broker.pool(group)));

    let applied = AppliedPodSettings {
        operator_version: cluster.operator_version.clone(),
        spec_hash: spec_hash.clone(),
        stages: stages.into_iter().flatten().collect(),
        pool_settings: pool
            .as_ref()
            .map(|pool| pool.pod_settings.clone())
            .unwrap_or_default(),
        template: set
            .spec
            .as_ref()
            .map(|spec| spec.template.clone())
            .unwrap_or_default(),
        tools_image: cluster.broker.tools_image.clone(),
        config_hashes: config_hashes(config_map.data.as_ref()),
    };

    let broker = &cluster.broker;
    match group {
        None => StatefulSetRecord {
            replicas: cluster.name_server.replicas,
            applied,
            controllers: cluster.failover.controllers,
            ..StatefulSetRecord::default()
        },
        Some(group) => StatefulSetRecord {
            replicas: broker.replicas(group),
            applied,
            pool,
            dynamic_keys: dynamic_keys(cluster, group),
            close_reason: broker.closed.get(&group).copied(),
            failover_stage: cluster.failover.stage(group),
            migration_stage: broker
                .migration
                .as_ref()
                .map(|migration| migration.stages.get(&group).cloned().unwrap_or_default()),
            ..StatefulSetRecord::default()
        },
    }
}

/// Returns the fixed role of a broker, or `None` if its group elects the master.
///
/// The first broker of a group is the master, unless the group is being migrated and still follows
/// its old master.
pub fn configured_role(
    cluster: &ValidatedClusterSpec,
    group: i32,
    ordinal: i32,
) -> Option<BrokerStatusRole> {
    match (cluster.mode, ordinal) {
        _ if cluster.failover.applies_to(group, ordinal) => None,
        (ClusterMode::DLedger, _) => None,
        (_, 0) if !cluster.broker.follows_source(group) => Some(BrokerStatusRole::Master),
        _ => Some(BrokerStatusRole::Slave),
    }
}

/// Returns the name and number of the port on which the brokers of a group replicate.
pub(crate) fn replication_port(mode: ClusterMode) -> (&'static str, i32) {
    match mode {
        ClusterMode::DLedger => ("raft", BROKER_RAFT_PORT),
        _ => ("ha", BROKER_HA_PORT),
    }
}

/// Returns the name and number of the controller's port, if the name servers host a controller.
fn controller_port(cluster: &ValidatedClusterSpec) -> Option<(&'static str, i32)> {
    cluster
        .failover
        .controllers
        .map(|_| ("controller", CONTROLLER_PORT))
}

/// Returns the labels of an object: the user's labels, and those that identify its cluster and
/// purpose.
pub fn labels(
    cluster: &ValidatedClusterSpec,
    component: Option<ClusterComponent>,
    group: Option<i32>,
) -> BTreeMap<String, String> {
    let mut labels = cluster.labels.clone();
    labels.extend(selector(&cluster.name, component, group));

    labels.insert(
        "app.kubernetes.io/name".to_owned(),
        "rocketcluster".to_owned(),
    );
    labels.insert(
        "app.kubernetes.io/instance".to_owned(),
        cluster.name.clone(),
    );
    labels.insert(LABEL_MANAGED_BY.to_owned(), MANAGED_BY.to_owned());
    if let Some(component) = component {
        labels.insert(
            "app.kubernetes.io/component".to_owned(),
            component.as_str().to_owned(),
        );
    }

    labels
}

/// Returns the labels by which pods are selected. These labels can never change, because they are
/// part of every StatefulSet's selector.
pub fn selector(
    cluster: &str,
    component: Option<ClusterComponent>,
    group: Option<i32>,
) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::from([(LABEL_CLUSTER.to_owned(), cluster.to_owned())]);
    if let Some(component) = component {
        labels.insert(LABEL_COMPONENT.to_owned(), component.as_str().to_owned());
    }
    if let Some(group) = group {
        labels.insert(LABEL_GROUP.to_owned(), group.to_string());
    }
    labels
}

/// Builds the metadata of an object. The RocketCluster is its owner, so Kubernetes deletes the
/// object together with the cluster.
fn meta(
    cluster: &ValidatedClusterSpec,
    name: String,
    component: Option<ClusterComponent>,
    group: Option<i32>,
) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(cluster.namespace.clone()),
        labels: Some(labels(cluster, component, group)),
        owner_references: cluster.uid.as_ref().map(|uid| {
            vec![OwnerReference {
                api_version: format!("{GROUP}/{VERSION}"),
                kind: "RocketCluster".to_owned(),
                name: cluster.name.clone(),
                uid: uid.clone(),
                controller: Some(true),
                // `blockOwnerDeletion` would require the permission to set finalizers on
                // RocketClusters. It is not needed, because the deletion of a cluster does not have
                // to wait for any of these objects.
                block_owner_deletion: None,
            }]
        }),
        ..ObjectMeta::default()
    }
}

/// Returns the service account that the operator creates, or nothing if the user has named an
/// account for every kind of pod.
fn service_accounts(cluster: &ValidatedClusterSpec) -> Vec<ServiceAccount> {
    let console = cluster.console.as_ref().map(|console| &console.pod);
    let mut pods = [&cluster.broker.pod, &cluster.name_server.pod]
        .into_iter()
        .chain(console);
    if pods.all(|pod| pod.service_account_name.is_some()) {
        return Vec::new();
    }

    vec![ServiceAccount {
        metadata: meta(cluster, names::service_account(&cluster.name), None, None),
        automount_service_account_token: Some(false),
        ..ServiceAccount::default()
    }]
}

fn config_map(
    cluster: &ValidatedClusterSpec,
    name: String,
    component: ClusterComponent,
    group: Option<i32>,
    data: BTreeMap<String, String>,
) -> ConfigMap {
    let content: String = data
        .iter()
        .flat_map(|(file, text)| [file.as_str(), "\n", text.as_str()])
        .collect();
    let mut metadata = meta(cluster, name, Some(component), group);
    metadata.annotations = Some(BTreeMap::from([(
        ANNOTATION_CONFIG_HASH.to_owned(),
        config_hash(content.as_bytes()),
    )]));

    ConfigMap {
        metadata,
        data: Some(data),
        ..ConfigMap::default()
    }
}

fn name_server_config_map(cluster: &ValidatedClusterSpec) -> ConfigMap {
    let files = (0..cluster.name_server.replicas)
        .map(|ordinal| {
            (
                format!("{}.conf", names::name_server_pod(&cluster.name, ordinal)),
                name_server_conf(cluster, ordinal),
            )
        })
        .collect();
    config_map(
        cluster,
        names::name_server(&cluster.name),
        ClusterComponent::NameServer,
        None,
        files,
    )
}

fn broker_config_map(cluster: &ValidatedClusterSpec, group: i32) -> ConfigMap {
    let files = (0..cluster.broker.replicas(group))
        .map(|ordinal| {
            (
                format!("{}.conf", names::broker_pod(&cluster.name, group, ordinal)),
                broker_conf(cluster, group, ordinal),
            )
        })
        .collect();
    config_map(
        cluster,
        names::broker_group(&cluster.name, group),
        ClusterComponent::Broker,
        Some(group),
        files,
    )
}

/// Returns the names of the dynamic config keys that the operator sets in the running brokers of a
/// group. A dynamic key takes effect without a restart.
fn dynamic_keys(cluster: &ValidatedClusterSpec, group: i32) -> BTreeSet<String> {
    let pods = 0..cluster.broker.replicas(group);
    pods.map(|ordinal| names::broker_pod(&cluster.name, group, ordinal))
        .flat_map(|pod| broker_dynamic(cluster, &pod).into_keys())
        .collect()
}

fn ports(ports: &[(&str, i32)]) -> Vec<ServicePort> {
    ports
        .iter()
        .map(|(name, port)| ServicePort {
            name: Some((*name).to_owned()),
            port: *port,
            protocol: Some("TCP".to_owned()),
            target_port: Some(IntOrString::Int(*port)),
            ..ServicePort::default()
        })
        .collect()
}

/// Builds the name servers' Service for clients. Its name never changes.
fn name_server_service(cluster: &ValidatedClusterSpec) -> Service {
    Service {
        metadata: meta(
            cluster,
            names::name_server(&cluster.name),
            Some(ClusterComponent::NameServer),
            None,
        ),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(selector(
                &cluster.name,
                Some(ClusterComponent::NameServer),
                None,
            )),
            ports: Some(ports(&[("remoting", NAME_SERVER_PORT)])),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Builds the headless Service through which brokers find all name servers. It includes name
/// servers that are not ready, because a new name server becomes ready only after brokers have
/// registered with it.
fn name_server_nodes_service(cluster: &ValidatedClusterSpec) -> Service {
    let mut named_ports = vec![
        ("remoting", NAME_SERVER_PORT),
        ("http", NAME_SERVER_HTTP_PORT),
    ];
    named_ports.extend(controller_port(cluster));

    Service {
        metadata: meta(
            cluster,
            names::name_server_nodes(&cluster.name),
            Some(ClusterComponent::NameServer),
            None,
        ),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(selector(
                &cluster.name,
                Some(ClusterComponent::NameServer),
                None,
            )),
            ports: Some(ports(&named_ports)),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Builds the Service that gRPC clients contact first. Any ready broker can give them the routes.
fn grpc_bootstrap_service(cluster: &ValidatedClusterSpec) -> Service {
    let brokers = Some(ClusterComponent::Broker);
    Service {
        metadata: meta(cluster, names::grpc_bootstrap(&cluster.name), brokers, None),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(selector(&cluster.name, brokers, None)),
            ports: Some(ports(&[("grpc", BROKER_GRPC_PORT)])),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Builds the headless Service of a broker group, which gives the group's pods DNS names for
/// replication.
///
/// The Service lists every port to which other pods connect by pod IP, because a service mesh
/// routes only the ports that a Service lists.
fn broker_group_service(cluster: &ValidatedClusterSpec, group: i32) -> Service {
    let mut named_ports = vec![
        ("remoting", BROKER_PORT),
        replication_port(cluster.mode),
        ("http", BROKER_HTTP_PORT),
    ];
    if cluster.broker.backup.is_some() {
        named_ports.push(("backup", BACKUP_PORT));
    }

    Service {
        metadata: meta(
            cluster,
            names::broker_group(&cluster.name, group),
            Some(ClusterComponent::Broker),
            Some(group),
        ),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            cluster_ip: Some("None".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(selector(
                &cluster.name,
                Some(ClusterComponent::Broker),
                Some(group),
            )),
            ports: Some(ports(&named_ports)),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Builds the Service of one broker. Its ClusterIP is the broker's address, which stays the same
/// when the pod restarts or moves.
///
/// The Service includes the pod even while it is not ready, because clients need this specific
/// broker, and a broker that is stopping still serves pulls.
fn broker_service(cluster: &ValidatedClusterSpec, group: i32, ordinal: i32) -> Service {
    let mut named_ports = vec![
        ("remoting", BROKER_PORT),
        ("fast", BROKER_VIP_PORT),
        ("grpc", BROKER_GRPC_PORT),
    ];
    // Name servers announce a master's replication port together with this Service's address.
    // Apache RocketMQ slaves connect there, so the Service must expose that port.
    if cluster.mode != ClusterMode::DLedger {
        named_ports.push(("ha", BROKER_HA_PORT));
    }

    let pod = names::broker_pod(&cluster.name, group, ordinal);
    let mut pod_selector = selector(&cluster.name, Some(ClusterComponent::Broker), Some(group));
    pod_selector.insert(LABEL_POD_NAME.to_owned(), pod.clone());

    Service {
        metadata: meta(cluster, pod, Some(ClusterComponent::Broker), Some(group)),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            publish_not_ready_addresses: Some(true),
            selector: Some(pod_selector),
            ports: Some(ports(&named_ports)),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

#[cfg(test)]
mod tests;
