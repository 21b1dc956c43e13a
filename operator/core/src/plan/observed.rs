//! The input of a plan: the objects and pods of a cluster, and the reports of its servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use config::listeners::ExternalListener;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use protocol::body::UnreadMessages;
use protocol::controller::{BrokerGroupFailoverStatus, ReplicaFailoverStatus};
use serde::{Deserialize, Serialize};

use super::group::MAX_LAG_BYTES;
use super::image_check::ObservedImageCheck;
use super::scaling::BrokerMetadataInventory;
use crate::build::{ClusterComponent, LABEL_COMPONENT, LABEL_GROUP};
use crate::names;
use crate::record::{
    AppliedVersion, ClaimRecord, StatefulSetRecord, StatefulSetRecords, TopicPlacements,
};
use crate::validate::{PasswordRotation, ValidatedClusterSpec, ValidatedTlsSpec};

/// The state of a cluster, as the operator has observed it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedCluster {
    /// The time at which the cluster was observed.
    pub now: Timestamp,
    /// The addresses of each listener, by listener name.
    pub listeners: BTreeMap<String, ListenerAddresses>,
    /// StatefulSets of this cluster, including those that are no longer wanted.
    pub stateful_sets: Vec<StatefulSet>,
    /// The state that the last plan has recorded for each StatefulSet. A record is included even if
    /// somebody has deleted its StatefulSet.
    pub records: StatefulSetRecords,
    /// For each ordered topic, the broker groups on which the topic controller has placed it. A
    /// group that starts with an empty volume does not have these topics until they are recreated.
    pub topic_placements: TopicPlacements,
    pub pods: Vec<ObservedPod>,
    /// The pods that check images, by name.
    pub image_checks: BTreeMap<String, ObservedImageCheck>,
    /// The console, if its Deployment exists.
    pub console: Option<ObservedConsole>,
    /// During a migration, the source master of each broker group, by group number. An `Err` says
    /// why the source master is not known.
    pub sources: BTreeMap<i32, Result<super::migration::ObservedSourceBroker, String>>,
    /// ClusterIP of the name servers' client Service.
    pub name_server_ip: Option<String>,
    /// ClusterIP of each broker's Service, by pod.
    pub broker_ips: BTreeMap<String, String>,
    /// The existing volume claims by pod name, including those of pods that should no longer exist.
    pub claims: BTreeMap<String, ObservedClaim>,
    /// Why the TLS Secret that the spec names cannot be used. While this is set, the servers keep
    /// the TLS settings that were last applied. It matters only for a Secret that no server uses
    /// yet.
    pub unusable_tls_secret: Option<String>,
    /// The configuration files in each ConfigMap.
    pub config_files: BTreeMap<String, BTreeMap<String, String>>,
    /// Whether it is this cluster's turn to receive an operator update. An operator update consists
    /// of the changes that a new version of the operator makes to a cluster.
    pub may_apply_update: bool,
    /// Whether the status says that a rolling restart is in progress.
    pub is_rolling: bool,
    /// For each pod that cannot be created or does not start, the last Kubernetes event about it.
    /// The key is the pod's name.
    pub events: BTreeMap<String, String>,
}

impl ObservedCluster {
    pub fn pod(&self, name: &str) -> Option<&ObservedPod> {
        self.pods.iter().find(|pod| pod.name == name)
    }

    /// Returns the pods to which a change of settings must be applied.
    ///
    /// A pod is left out if it is marked as ignored and is stuck terminating, for example on a lost
    /// node. The replacement of such a pod will be created with the latest settings anyway.
    pub(super) fn staying_pods(&self) -> impl Iterator<Item = &ObservedPod> + Clone {
        self.pods
            .iter()
            .filter(|pod| !(pod.ignored && pod.terminating))
    }

    /// Returns a name server pod that can reach the leader of the failover controller, together
    /// with the leader's report on the broker groups.
    pub fn controller(&self) -> Option<(&ObservedPod, &[BrokerGroupFailoverStatus])> {
        let mut pods = self.pods.iter();
        pods.find_map(|pod| Some((pod, pod.server.as_ref()?.controller.as_deref()?)))
    }

    pub(super) fn stateful_set(&self, name: &str) -> Option<&StatefulSet> {
        self.stateful_sets
            .iter()
            .find(|set| set.metadata.name.as_deref() == Some(name))
    }

    /// Returns the state that the operator has recorded for the StatefulSet of a broker group.
    pub(super) fn group_record(&self, cluster: &str, group: i32) -> Option<&StatefulSetRecord> {
        self.records.get(&names::broker_group(cluster, group))
    }

    /// Returns the images and the operator version for a StatefulSet that has no record yet. A
    /// broker group inherits them from another group, if there is one. Otherwise, they come from
    /// the `ClaimRecord` on the retained volume claims.
    pub(super) fn inherited_version(
        &self,
        cluster: &ValidatedClusterSpec,
        stateful_set: &str,
    ) -> Option<AppliedVersion> {
        let name_servers = names::name_server(&cluster.name);
        let is_broker = stateful_set != name_servers;
        let other_group = self.records.iter().find(|(name, _)| **name != name_servers);
        if is_broker && let Some((_, record)) = other_group {
            return Some(record.applied.version());
        }

        let [name_server_versions, broker_versions] = self.kept_claim_record()?.versions;
        Some(if is_broker {
            broker_versions.for_spec(&cluster.pod_spec_hashes.broker)
        } else {
            name_server_versions.for_spec(&cluster.pod_spec_hashes.name_server)
        })
    }

    /// Returns the `ClaimRecord` of an arbitrary retained volume claim. The claim may belong to any
    /// broker group, so use the result only for facts that apply to the whole cluster.
    pub(super) fn kept_claim_record(&self) -> Option<ClaimRecord> {
        self.claims.values().find_map(ObservedClaim::kept_record)
    }

    /// Returns the `ClaimRecord` that is stored on the retained volume claims of a broker group.
    /// Returns `None` if the group still has a `StatefulSetRecord`.
    pub(super) fn claim_record(&self, stateful_set: &str) -> Option<ClaimRecord> {
        if self.records.contains_key(stateful_set) {
            return None;
        }
        self.claims_of(stateful_set)
            .find_map(|(_, claim)| claim.kept_record())
    }

    /// Returns the number of pods that the operator has recorded for a StatefulSet. The number does
    /// not change if somebody else scales the StatefulSet.
    fn replicas_of(&self, stateful_set: &str) -> Option<i32> {
        Some(self.records.get(stateful_set)?.replicas)
    }

    /// The recorded number of pods of a StatefulSet. If the record is lost, the size is derived
    /// from the existing pods and the retained claims.
    pub(super) fn running_size(&self, stateful_set: &str) -> Option<i32> {
        self.replicas_of(stateful_set).or_else(|| {
            let pods = self
                .pods
                .iter()
                .filter(|pod| names::is_pod_of(&pod.name, stateful_set));
            let pod_sizes = pods.filter_map(|pod| Some(names::ordinal_of(&pod.name)? + 1));
            let claim_size = self
                .claim_record(stateful_set)
                .map(|record| record.replicas);
            pod_sizes.chain(claim_size).max()
        })
    }

    /// Returns the size from which a StatefulSet is resized to `desired_size`. This is normally its
    /// recorded size. Returns `None` if the StatefulSet can be set to `desired_size` immediately.
    ///
    /// If the StatefulSet's record is lost, the current size is derived from the existing pods and
    /// claims. Without this fallback, the surplus pods would all be stopped at once. The derived
    /// size is used only if it exceeds `desired_size`.
    pub(super) fn size_before_resize(&self, stateful_set: &str, desired_size: i32) -> Option<i32> {
        let surplus = || {
            self.running_size(stateful_set)
                .filter(|size| *size > desired_size)
        };
        self.replicas_of(stateful_set).or_else(surplus)
    }

    /// The claims of a StatefulSet that are not being deleted, with the names of their pods.
    pub(super) fn claims_of<'a>(
        &'a self,
        stateful_set: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
        self.all_claims_of(stateful_set)
            .filter(|(_, claim)| !claim.is_terminating())
    }

    /// All claims of a StatefulSet, including those that are being deleted, with the names of their
    /// pods.
    pub(super) fn all_claims_of<'a>(
        &'a self,
        stateful_set: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
        let set = stateful_set.to_owned();

        // `.` follows `-` in ASCII, so this range holds all names that begin with `{set}-`.
        let candidates = self.claims.range(format!("{set}-")..format!("{set}."));
        candidates.filter(move |(pod, _)| names::is_pod_of(pod, &set))
    }

    /// The claims of a StatefulSet that continue to exist for now, with the names of their pods.
    /// This includes a claim whose deletion is blocked because its pod still uses it.
    pub(super) fn remaining_claims_of<'a>(
        &'a self,
        stateful_set: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
        self.all_claims_of(stateful_set).filter(|(pod, claim)| {
            !claim.is_terminating() || self.holder_of_terminating_claim(pod).is_some()
        })
    }

    /// Whether this pod has a claim that has never had a volume.
    pub(super) fn has_unbound_claim(&self, pod: &str) -> bool {
        self.claims
            .get(pod)
            .is_some_and(|claim| claim.volume.is_none())
    }

    /// If the claim of `pod` is being deleted, and only that pod keeps the claim alive, returns the
    /// pod and the name of its PersistentVolume. A pod without a node does not keep a claim alive.
    pub(super) fn holder_of_terminating_claim(&self, pod: &str) -> Option<(&ObservedPod, &str)> {
        let claim = self.claims.get(pod).filter(|c| c.is_terminating())?;
        let pod = self
            .pod(pod)
            .filter(|pod| !pod.terminating && pod.is_scheduled());
        pod.zip(claim.volume.as_deref())
    }

    /// Whether a broker has started on this pod's volume. If the volume is left from a broker group
    /// that was removed, only starts after that removal count.
    pub(super) fn has_used_volume(&self, pod: &str) -> bool {
        self.claims.get(pod).is_some_and(|claim| {
            ClaimRecord::exists(&claim.metadata)
                || self.pod(pod).is_some_and(ObservedPod::is_scheduled)
        })
    }

    /// Returns the numbers of the broker groups that have a StatefulSet or pods. Pods count too,
    /// because a StatefulSet that is being recreated is missing for a moment while its pods keep
    /// running.
    pub fn groups(&self) -> impl Iterator<Item = i32> {
        let set_groups = self.stateful_sets.iter().filter_map(|set| {
            let labels = set.metadata.labels.as_ref()?;
            (labels.get(LABEL_COMPONENT)? == ClusterComponent::Broker.as_str())
                .then(|| labels.get(LABEL_GROUP)?.parse().ok())
                .flatten()
        });

        let pods = self.pods.iter().filter(|pod| !pod.terminating);
        let pod_groups = pods.filter_map(|pod| names::group_of(&pod.name));

        let groups: BTreeSet<i32> = set_groups.chain(pod_groups).collect();
        groups.into_iter()
    }
}

/// A volume claim.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedClaim {
    pub metadata: ObjectMeta,
    /// The larger of the claim's requested size and its actual capacity, such as `20Gi`.
    pub size: String,
    /// Whether the volume has been expanded, but its file system will not grow until the pod
    /// restarts.
    pub needs_remount: bool,
    /// The name of the claim's PersistentVolume, once the claim is bound.
    pub volume: Option<String>,
    pub storage_class_name: Option<String>,
}

impl ObservedClaim {
    /// Whether the claim is being deleted.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }
}

/// The state of the console, as Kubernetes reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedConsole {
    /// Whether at least one console pod is available.
    pub available: bool,
    /// Whether the console's Deployment is still replacing pods, or Kubernetes has not yet
    /// processed the last change to the Deployment.
    pub is_rolling: bool,
    /// Why the console's newest pod cannot be created or does not run.
    pub failure_reason: Option<String>,
}

/// An observed pod. It includes the report of the pod's server process, if that process has
/// responded.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedPod {
    pub name: String,
    pub uid: String,
    pub ip: Option<String>,
    /// The pod's remoting port, if it is not the standard port. Local pods need other ports because
    /// they may share an IP address.
    pub port: Option<i32>,
    /// The node on which the pod runs.
    pub node: Option<String>,
    /// The zone of the pod's node, if known.
    pub zone: Option<String>,
    /// The IP address of the pod's node.
    pub node_ip: Option<String>,
    /// The revision of the template from which the pod was created.
    pub revision: Option<String>,
    /// The image of the pod's server container.
    pub image: Option<String>,
    pub ready: bool,
    /// The time at which `ready` last changed, if that is known.
    pub ready_changed: Option<Timestamp>,
    pub terminating: bool,
    /// Why Kubernetes cannot run the pod or one of its containers: for example an image that cannot
    /// be pulled, no suitable node, or a container that crashes. If only a sidecar fails, the
    /// server may still respond.
    pub failure_reason: Option<String>,
    /// How urgently a user wants this pod to be restarted, if at all.
    pub restart: Option<PodRestartUrgency>,
    /// Whether the pod is ignored, which means that rolling restarts do not wait for it.
    pub ignored: bool,
    /// Whether a user has requested a rebuild of this broker. A rebuilt broker gets an empty volume
    /// and replicates all data again.
    pub rebuild: bool,
    /// Whether the user allows this broker to be rebuilt even if that loses messages, because no
    /// master has a copy of them.
    pub accepts_loss: bool,
    /// The TLS settings with which the pod was created.
    pub tls: Option<ValidatedTlsSpec>,
    /// The listeners with which the pod was created.
    pub listeners: Vec<ExternalListener>,
    /// Whether the pod's broker rejects unauthenticated requests.
    pub enforces_users: bool,
    /// Whether the pod's server refuses TLS clients that have no certificate.
    pub requires_client_certificates: bool,
    /// The password with which the pod's broker signs its own requests, and the second password
    /// that the broker also accepts.
    pub password_rotation: Option<PasswordRotation>,
    /// The report of the pod's server process, or `None` if the process did not respond.
    pub server: Option<ObservedServerStatus>,
}

/// The phrases with which different versions of the Kubernetes scheduler say that a pod cannot
/// reach its volume. The text must be matched, because the scheduler has no reason code for this
/// case.
const VOLUME_OUT_OF_REACH: [&str; 4] = [
    "volume node affinity conflict",
    "PersistentVolume's node affinity",
    "nodeinfo not found for node name",
    "bound to non-existent persistentvolume",
];

impl ObservedPod {
    pub(super) fn is_scheduled(&self) -> bool {
        self.node.is_some() || self.ip.is_some()
    }

    /// The pod's settings for the listener with this name, if the pod was created with that
    /// listener.
    pub fn listener(&self, name: &str) -> Option<&ExternalListener> {
        self.listeners.iter().find(|listener| listener.name == name)
    }

    /// Whether the pod cannot be scheduled, because its volume is on a node that is gone or accepts
    /// no pods.
    pub fn is_stranded(&self) -> bool {
        let reason = self.failure_reason.as_deref().unwrap_or_default();
        self.node.is_none() && VOLUME_OUT_OF_REACH.iter().any(|text| reason.contains(text))
    }

    /// The failover status that the pod's broker reports, if the broker runs in controller mode.
    pub fn failover_status(&self) -> Option<&ReplicaFailoverStatus> {
        match &self.server.as_ref()?.replication {
            ReplicationStatus::Failover(status) => Some(status),
            _ => None,
        }
    }

    /// Whether the pod's broker runs in controller mode, or `None` if the broker does not report
    /// its mode.
    pub(super) fn runs_failover(&self) -> Option<bool> {
        match self.server.as_ref()?.replication {
            ReplicationStatus::Unknown => None,
            ReplicationStatus::Failover(_) => Some(true),
            _ => Some(false),
        }
    }
}

/// How a user wants a pod to be restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodRestartUrgency {
    /// Restart the pod when the checks of a rolling restart allow it.
    InTurn,
    /// Restart the pod immediately, unless the restart would delete its volume.
    Now,
}

/// The status that a name server or broker reports. For a broker, it also includes the name
/// servers' information about that broker.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedServerStatus {
    /// The hash of the configuration file with which the server started.
    pub config_hash: Option<String>,
    pub version: Option<String>,
    /// Whether every name server lists the broker under the right address. A broker with a fixed
    /// role must also be listed under the id with which it was started.
    pub registered: bool,
    /// The IP addresses that any name server lists for the brokers in this broker's group.
    pub group_ips: BTreeSet<String>,
    /// The id under which the name servers list this broker.
    pub broker_id: Option<i64>,
    /// The reason that the server gives for not being ready.
    pub not_ready: Option<String>,
    /// The report of the broker's backup sidecar. The report is empty if there is no sidecar, or if
    /// the sidecar does not respond.
    pub backups: BackupAgentReport,
    /// The current values of the server's configuration keys, by key.
    pub values: BTreeMap<String, String>,
    pub replication: ReplicationStatus,
    /// The position of the oldest byte in the broker's log.
    pub log_start: i64,
    /// The used fraction, from 0 to 1, of the volume that holds the broker's log.
    pub disk_ratio: Option<f64>,
    /// Whether the other brokers of the group reach this broker at its pod IP rather than through
    /// its Service.
    pub uses_pod_ip: bool,
    /// The topics and consumer groups of a master, if the operator has asked for them (see
    /// [`super::scaling::required_reports`]).
    pub inventory: Option<Arc<BrokerMetadataInventory>>,
    /// The unread messages on a master, if the operator has asked for them.
    pub unread: Option<UnreadMessages>,
    /// The result of sending a test message through this master, if that check was made
    /// ([`super::required_send_checks`]).
    pub send_check: Option<Result<(), String>>,
    /// The ordered-topic configuration that a name server stores, if the operator has asked for it.
    pub order_topics: BTreeMap<String, String>,
    /// The state of each broker group according to the failover controller. Set only for a name
    /// server that can reach the controller's leader.
    pub controller: Option<Vec<BrokerGroupFailoverStatus>>,
}

/// The response of a broker's backup sidecar to `GET /backups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupAgentReport {
    /// If a backup of the store is overdue, the reason for the delay.
    #[serde(rename = "error")]
    pub overdue: Option<String>,
    /// The result of the last restore drill that has finished.
    pub drill: Option<RestoreDrillResult>,
    /// The time at which the store was filled from a backup, in milliseconds since 1970.
    pub restored_at: Option<i64>,
}

/// The result of a restore drill.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreDrillResult {
    /// The time at which the drill ended, in milliseconds since 1970.
    pub time: i64,
    pub duration_ms: i64,
    /// Why the drill failed, if it did.
    pub error: Option<String>,
}

/// A broker's report on its role and its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplicationStatus {
    #[default]
    Unknown,
    /// The broker is a master with a fixed role.
    Master {
        /// The end position of the master's log.
        end: i64,
        slaves: Vec<ObservedSlave>,
    },
    /// The broker is a slave with a fixed role.
    Slave {
        /// The end position of the slave's log.
        end: i64,
    },
    /// The broker is a member of a dledger group.
    Member(ObservedRaftMember),
    /// The broker runs in controller mode.
    Failover(Box<ReplicaFailoverStatus>),
}

/// A slave, as its master reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedSlave {
    pub ip: String,
    pub in_sync: bool,
}

/// The state of a dledger group, as one of its members reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRaftMember {
    /// `dLegerSelfId`.
    pub id: String,
    pub leads: bool,
    pub term: i64,
    pub peers: Vec<ObservedRaftPeer>,
}

/// Another member of a dledger group, as the leader reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRaftPeer {
    pub id: String,
    pub lag_bytes: i64,
    pub voter: bool,
    /// Whether the leader has heard from this member recently.
    pub active: bool,
    /// Whether the member still has all log entries that it has ever acknowledged. A member may
    /// vote and acknowledge new entries only if this is true.
    pub recovered: bool,
}

impl ObservedRaftPeer {
    pub(super) fn caught_up(&self) -> bool {
        self.active && self.recovered && self.lag_bytes <= MAX_LAG_BYTES
    }
}

/// The addresses that the clients of one listener use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerAddresses {
    /// The remoting address (`host:port`) of each broker that has one, by pod name.
    pub brokers: BTreeMap<String, String>,
    /// The gRPC address (`host:port`) of each broker that has one, by pod name.
    pub grpc: BTreeMap<String, String>,
    /// The brokers whose Service does not match the spec yet, for example because Kubernetes has
    /// rejected a change. Clients still reach these brokers at their former addresses.
    pub pending: BTreeSet<String>,
    /// The bootstrap address (`host:port`), if there is one. It connects gRPC clients to any ready
    /// broker.
    pub grpc_bootstrap: Option<String>,
    /// `host:port;host:port` of the name servers.
    pub name_servers: Option<String>,
    /// If an address of the listener is still missing, a sentence that says which one.
    pub missing: Option<String>,
}

/// The maximum number of brokers in [`ListenerAddresses::grpc_endpoints`].
const MAX_GRPC_ENDPOINTS: usize = 6;

impl ListenerAddresses {
    /// The endpoints that gRPC clients contact first, and from which they learn the other brokers.
    /// The Java client accepts several IPs, but only one host name.
    pub fn grpc_endpoints(&self) -> Option<String> {
        if self.grpc_bootstrap.is_some() {
            return self.grpc_bootstrap.clone();
        }

        let addresses = || self.grpc.values().map(String::as_str);
        let ips: Vec<&str> = addresses()
            .filter(|address| address.parse::<SocketAddr>().is_ok())
            .take(MAX_GRPC_ENDPOINTS)
            .collect();
        if ips.is_empty() {
            addresses().next().map(str::to_owned)
        } else {
            Some(ips.join(";"))
        }
    }
}
