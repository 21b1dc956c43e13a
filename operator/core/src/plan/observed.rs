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

/// What the operator has observed of a cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedCluster {
    /// When it was observed.
    pub now: Timestamp,
    /// The addresses of each listener, by its name.
    pub listeners: BTreeMap<String, ListenerAddresses>,
    /// StatefulSets of this cluster, including those that are no longer wanted.
    pub stateful_sets: Vec<StatefulSet>,
    /// What the last plan has recorded, also about StatefulSets that somebody has deleted.
    pub records: StatefulSetRecords,
    /// Where the controller of topics has placed the ordered ones. A group with an empty volume
    /// lacks them for a moment.
    pub topic_placements: TopicPlacements,
    pub pods: Vec<ObservedPod>,
    /// The pods that check images, by name.
    pub image_checks: BTreeMap<String, ObservedImageCheck>,
    /// The console, if its Deployment exists.
    pub console: Option<ObservedConsole>,
    /// While the cluster moves in: the old master of each group, or why it is not known.
    pub sources: BTreeMap<i32, Result<super::migration::ObservedSourceBroker, String>>,
    /// ClusterIP of the name servers' client Service.
    pub name_server_ip: Option<String>,
    /// ClusterIP of each broker's Service, by pod.
    pub broker_ips: BTreeMap<String, String>,
    /// The existing volume claims by pod, also if the pod is not wanted.
    pub claims: BTreeMap<String, ObservedClaim>,
    /// Why the TLS Secret of the spec cannot be used, if no server has it yet.
    pub unusable_tls_secret: Option<String>,
    /// The configuration files in each ConfigMap.
    pub config_files: BTreeMap<String, BTreeMap<String, String>>,
    /// It is the cluster's turn to take over what this version of the operator changes.
    pub takes_update: bool,
    /// A rolling restart goes on, as the status says.
    pub rolls: bool,
    /// The last event of Kubernetes about a pod that is not created or does not start, by pod.
    pub events: BTreeMap<String, String>,
}

impl ObservedCluster {
    pub fn pod(&self, name: &str) -> Option<&ObservedPod> {
        self.pods.iter().find(|pod| pod.name == name)
    }

    /// The pods that a change has to reach. One that is ignored and does not end, as on a lost node,
    /// is left out: its successor gets the settings of its time.
    pub(super) fn staying_pods(&self) -> impl Iterator<Item = &ObservedPod> + Clone {
        self.pods
            .iter()
            .filter(|pod| !(pod.ignored && pod.terminating))
    }

    /// The pod of a name server that reaches the controller's leader, with the leader's report.
    pub fn controller(&self) -> Option<(&ObservedPod, &[BrokerGroupFailoverStatus])> {
        let mut pods = self.pods.iter();
        pods.find_map(|pod| Some((pod, pod.server.as_ref()?.controller.as_deref()?)))
    }

    pub(super) fn stateful_set(&self, name: &str) -> Option<&StatefulSet> {
        self.stateful_sets
            .iter()
            .find(|set| set.metadata.name.as_deref() == Some(name))
    }

    /// The record of a broker group.
    pub(super) fn group_record(&self, cluster: &str, group: i32) -> Option<&StatefulSetRecord> {
        self.records.get(&names::broker_group(cluster, group))
    }

    /// The version with which a StatefulSet without a record starts: that of another broker group,
    /// or else the one on the kept volumes.
    pub(super) fn inherited_version(
        &self,
        cluster: &ValidatedClusterSpec,
        stateful_set: &str,
    ) -> Option<AppliedVersion> {
        let name_servers = names::name_server(&cluster.name);
        let is_broker = stateful_set != name_servers;
        let other = self.records.iter().find(|(name, _)| **name != name_servers);
        if let Some((_, other)) = other.filter(|_| is_broker) {
            return Some(other.applied.version());
        }
        let [of_name_servers, of_brokers] = self.kept_claim_record()?.versions;
        Some(if is_broker {
            of_brokers.for_spec(&cluster.asked.broker)
        } else {
            of_name_servers.for_spec(&cluster.asked.name_server)
        })
    }

    /// What any kept claim says about the whole cluster.
    pub(super) fn kept_claim_record(&self) -> Option<ClaimRecord> {
        self.claims.values().find_map(ObservedClaim::kept_record)
    }

    /// What the kept claims of a broker group say, if the group has no record.
    pub(super) fn claim_record(&self, stateful_set: &str) -> Option<ClaimRecord> {
        if self.records.contains_key(stateful_set) {
            return None;
        }
        self.claims_of(stateful_set)
            .find_map(|(_, claim)| claim.kept_record())
    }

    /// The recorded number of pods of a StatefulSet, whatever it was scaled to since.
    fn replicas_of(&self, stateful_set: &str) -> Option<i32> {
        Some(self.records.get(stateful_set)?.replicas)
    }

    /// The same, or what its pods and claims need if the record is lost.
    pub(super) fn running_size(&self, stateful_set: &str) -> Option<i32> {
        self.replicas_of(stateful_set).or_else(|| {
            let pods = self
                .pods
                .iter()
                .filter(|pod| names::is_pod_of(&pod.name, stateful_set));
            let of_pods = pods.filter_map(|pod| Some(names::ordinal_of(&pod.name)? + 1));
            let of_claims = self.claim_record(stateful_set).map(|own| own.replicas);
            of_pods.chain(of_claims).max()
        })
    }

    /// The size from which a StatefulSet goes towards `wanted`. Without a record, fewer replicas
    /// than it has pods would end them all at once.
    pub(super) fn size_before_resize(&self, stateful_set: &str, wanted: i32) -> Option<i32> {
        let surplus = || {
            self.running_size(stateful_set)
                .filter(|size| *size > wanted)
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

    /// The same with those that are being deleted.
    pub(super) fn all_claims_of<'a>(
        &'a self,
        stateful_set: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
        let set = stateful_set.to_owned();
        let from = self.claims.range(format!("{set}-")..format!("{set}."));
        from.filter(move |(pod, _)| names::is_pod_of(pod, &set))
    }

    /// The same with only those deleted claims that their pods keep.
    pub(super) fn remaining_claims_of<'a>(
        &'a self,
        stateful_set: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ObservedClaim)> + use<'a> {
        self.all_claims_of(stateful_set)
            .filter(|(pod, claim)| !claim.is_terminating() || self.claim_holder(pod).is_some())
    }

    /// Whether this pod has a claim that has never had a volume.
    pub(super) fn has_unbound_claim(&self, pod: &str) -> bool {
        self.claims
            .get(pod)
            .is_some_and(|claim| claim.volume.is_none())
    }

    /// The pod with the name of its PersistentVolume, if its claim is being deleted and waits only
    /// for the end of this pod. Kubernetes does not wait for a pod without a node.
    pub(super) fn claim_holder(&self, pod: &str) -> Option<(&ObservedPod, &str)> {
        let claim = self.claims.get(pod).filter(|c| c.is_terminating())?;
        let pod = self
            .pod(pod)
            .filter(|pod| !pod.terminating && pod.is_scheduled());
        pod.zip(claim.volume.as_deref())
    }

    /// Whether a broker has started on the volume of this pod since it was last released.
    pub(super) fn has_used_volume(&self, pod: &str) -> bool {
        self.claims.get(pod).is_some_and(|claim| {
            ClaimRecord::exists(&claim.metadata)
                || self.pod(pod).is_some_and(ObservedPod::is_scheduled)
        })
    }

    /// Numbers of the broker groups that exist. A StatefulSet that is being made again is missing
    /// for a moment, while its pods run.
    pub fn groups(&self) -> impl Iterator<Item = i32> {
        let of_sets = self.stateful_sets.iter().filter_map(|set| {
            let labels = set.metadata.labels.as_ref()?;
            (labels.get(LABEL_COMPONENT)? == ClusterComponent::Broker.as_str())
                .then(|| labels.get(LABEL_GROUP)?.parse().ok())
                .flatten()
        });
        let pods = self.pods.iter().filter(|pod| !pod.terminating);
        let of_pods = pods.filter_map(|pod| names::group_of(&pod.name));
        let all: BTreeSet<i32> = of_sets.chain(of_pods).collect();
        all.into_iter()
    }
}

/// A volume claim.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedClaim {
    pub metadata: ObjectMeta,
    /// The larger of its request and its capacity, such as `20Gi`.
    pub size: String,
    /// Its volume has grown, and the file system does not follow while the pod runs.
    pub needs_remount: bool,
    /// The name of its PersistentVolume, once it is bound.
    pub volume: Option<String>,
    pub storage_class_name: Option<String>,
}

impl ObservedClaim {
    /// Whether it is being deleted.
    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }
}

/// What Kubernetes reports about the console.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedConsole {
    /// One of its pods can be reached.
    pub available: bool,
    /// Its Deployment is still replacing pods, or Kubernetes has not seen its last change.
    pub is_rolling: bool,
    /// Why its newest pod is not created or does not run.
    pub trouble: Option<String>,
}

/// A pod, with the report of the process in it if it answered.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedPod {
    pub name: String,
    pub uid: String,
    pub ip: Option<String>,
    /// Its remoting port, if that is not the standard one: local pods may share an IP.
    pub port: Option<i32>,
    /// The node on which it runs.
    pub node: Option<String>,
    /// The zone of its node, if that is known.
    pub zone: Option<String>,
    /// IP of its node.
    pub node_ip: Option<String>,
    /// Revision of the pod template from which it was created.
    pub revision: Option<String>,
    /// The image of its server.
    pub image: Option<String>,
    pub ready: bool,
    /// When `ready` last changed, if that is known.
    pub ready_changed: Option<Timestamp>,
    pub terminating: bool,
    /// Why it does not run: for example an image that cannot be pulled, no suitable node, or a
    /// container that crashes.
    pub trouble: Option<String>,
    /// A user wants this pod to be restarted.
    pub restart: Option<PodRestartUrgency>,
    /// Rolling restarts do not wait for this pod.
    pub ignored: bool,
    /// A user wants this broker to get an empty volume and to copy everything again.
    pub rebuild: bool,
    /// The user wants that even if no master has its messages.
    pub accepts_loss: bool,
    /// The certificates that it was made with.
    pub tls: Option<ValidatedTlsSpec>,
    /// The listeners that it was made with.
    pub listeners: Vec<ExternalListener>,
    /// Whether its broker refuses requests without a user.
    pub enforces_users: bool,
    /// Whether its server refuses TLS clients without a certificate.
    pub requires_client_certificates: bool,
    /// As whom its broker signs its requests.
    pub signs: Option<PasswordRotation>,
    /// The report of its process; `None` if it did not answer.
    pub server: Option<ObservedServerStatus>,
}

/// How versions of the scheduler say that a pod cannot get to its volume. It has no code for that.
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

    /// Its entry for this listener, if it has the ports of one with that name.
    pub fn listener(&self, name: &str) -> Option<&ExternalListener> {
        self.listeners.iter().find(|own| own.name == name)
    }

    /// It gets no node, because its volume is on one that is gone or takes no pod.
    pub fn is_stranded(&self) -> bool {
        let trouble = self.trouble.as_deref().unwrap_or_default();
        self.node.is_none()
            && VOLUME_OUT_OF_REACH
                .iter()
                .any(|text| trouble.contains(text))
    }

    /// The report of its broker, if that runs in controller mode.
    pub fn failover_status(&self) -> Option<&ReplicaFailoverStatus> {
        match &self.server.as_ref()?.replication {
            ReplicationStatus::Failover(status) => Some(status),
            _ => None,
        }
    }

    /// Whether its broker runs in controller mode; `None` if it does not say.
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
    /// When the checks of a rolling restart allow it.
    InTurn,
    /// At once, unless its volume would go with it.
    Now,
}

/// What a name server or broker reports about itself, and what the name servers report about the
/// broker.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedServerStatus {
    /// Hash of the file with which it started.
    pub config_hash: Option<String>,
    pub version: Option<String>,
    /// Whether every name server lists the broker with its address, and with the id that it was
    /// started with if its role is fixed.
    pub registered: bool,
    /// The IPs that any name server lists for the brokers of its group.
    pub group_ips: BTreeSet<String>,
    /// The broker id in the name servers.
    pub broker_id: Option<i64>,
    /// The reason that it gives for not being ready.
    pub not_ready: Option<String>,
    /// The report of its sidecar for backups; empty without one, or without an answer.
    pub backups: BackupAgentReport,
    /// The current values of its keys, by name.
    pub values: BTreeMap<String, String>,
    pub replication: ReplicationStatus,
    /// The position of the oldest byte in its log.
    pub log_start: i64,
    /// The used part of the volume with its log, from 0 to 1.
    pub disk_ratio: Option<f64>,
    /// The other brokers of its group reach it at the IP of its pod, not through its Service.
    pub uses_pod_ip: bool,
    /// On a master, if it was asked ([`super::scaling::required_reports`]).
    pub inventory: Option<Arc<BrokerMetadataInventory>>,
    /// On a master, if it was asked.
    pub unread: Option<UnreadMessages>,
    /// On a master, if it was checked ([`super::required_send_checks`]): whether a message got
    /// through.
    pub send_check: Option<Result<(), String>>,
    /// The order topics of a name server, if it was asked.
    pub order_topics: BTreeMap<String, String>,
    /// The groups of the controller, on a name server that reaches its leader.
    pub controller: Option<Vec<BrokerGroupFailoverStatus>>,
}

/// What a broker's sidecar says about itself, in response to `GET /backups`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupAgentReport {
    /// Why the store has not been backed up for too long.
    #[serde(rename = "error")]
    pub overdue: Option<String>,
    /// The last drill that has ended.
    pub drill: Option<RestoreDrillResult>,
    /// When the store was filled from a backup, in milliseconds since 1970.
    pub restored_at: Option<i64>,
}

/// How a restore drill has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreDrillResult {
    /// When it ended, in milliseconds since 1970.
    pub time: i64,
    pub duration_ms: i64,
    /// Why it has failed.
    pub error: Option<String>,
}

/// What a broker reports about its role and its group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplicationStatus {
    #[default]
    Unknown,
    /// It accepts sends.
    Master {
        /// The end of its log.
        end: i64,
        slaves: Vec<ObservedSlave>,
    },
    /// It follows a master.
    Slave {
        /// The end of its log.
        end: i64,
    },
    /// It is a member of a dledger group.
    Member(ObservedRaftMember),
    /// It runs in controller mode.
    Failover(Box<ReplicaFailoverStatus>),
}

/// A slave, as its master reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedSlave {
    pub ip: String,
    pub in_sync: bool,
}

/// What a member of a dledger group reports about the group.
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
    /// The leader got a message of it recently.
    pub active: bool,
    /// It may vote and acknowledge: it has everything that it ever acknowledged.
    pub recovered: bool,
}

impl ObservedRaftPeer {
    pub(super) fn caught_up(&self) -> bool {
        self.active && self.recovered && self.lag_bytes <= MAX_LAG_BYTES
    }
}

/// What the clients of one listener use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerAddresses {
    /// `host:port` of each broker that has one, by pod.
    pub brokers: BTreeMap<String, String>,
    /// The same for clients that speak gRPC.
    pub grpc: BTreeMap<String, String>,
    /// Brokers whose Service is not as the spec asks yet. It still leads to them in the former way,
    /// for example because Kubernetes has refused a change.
    pub pending: BTreeSet<String>,
    /// `host:port` that leads gRPC clients to any ready broker, if there is one.
    pub grpc_bootstrap: Option<String>,
    /// `host:port;host:port` of the name servers.
    pub name_servers: Option<String>,
    /// What is still missing, as a sentence.
    pub missing: Option<String>,
}

/// Limit of the brokers in [`ListenerAddresses::grpc_endpoints`].
const MAX_GRPC_ENDPOINTS: usize = 6;

impl ListenerAddresses {
    /// The brokers that clients which speak gRPC ask first; these tell them the others. Java's
    /// clients take several IPs, but only one name.
    pub fn grpc_endpoints(&self) -> Option<String> {
        if self.grpc_bootstrap.is_some() {
            return self.grpc_bootstrap.clone();
        }
        let all = || self.grpc.values().map(String::as_str);
        let ips = all().filter(|address| address.parse::<SocketAddr>().is_ok());
        let ips: Vec<&str> = ips.take(MAX_GRPC_ENDPOINTS).collect();
        if ips.is_empty() {
            all().next().map(str::to_owned)
        } else {
            Some(ips.join(";"))
        }
    }
}
