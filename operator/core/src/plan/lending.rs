//! *Lends* the Service of a broker that is down to the other brokers of its group: the Service then
//! routes to those brokers. This is done only in groups that elect their master. Stock clients keep
//! using a broker's address for up to 30 s. Lending keeps that address working, because every
//! member forwards requests to the master.
//!
//! A lent Service selects all ready pods of the group. So the Service stays usable without help
//! from the operator, whichever pod fails or returns next. There is one exception: if a pod does
//! not respond while Kubernetes still considers it ready, that pod's Service selects only the
//! master.
//!
//! An established connection stays with the pod that accepted it, even after the Service selects
//! its own pod again.
//!
//! Invariant: brokers and the operator's observer connect to members by pod IP, not through the
//! Services. So a lent Service never makes them mistake one member for another.

use protocol::controller::ReplicaId;

use super::group::ObservedBrokerGroup;
use super::{ObservedCluster, ObservedPod, ReconcilePlan, ReplicationStatus};
use crate::build::{DesiredKubeObjects, LABEL_POD_NAME};
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// The groups whose Services may be lent.
fn lending_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> impl Iterator<Item = ObservedBrokerGroup> {
    // Brokers switch to pod IPs only when they restart with failover enabled. Until then, they
    // reach each other through their Services, so those Services must not be lent.
    let uses_pod_ips = |group: &ObservedBrokerGroup| {
        let pods = group.brokers.iter().filter_map(|b| observed.pod(&b.pod));
        pods.filter_map(|pod| pod.server.as_ref())
            .all(|server| server.uses_pod_ip)
    };

    cluster
        .broker
        .groups
        .keys()
        .copied()
        .filter(|group| cluster.elects_master(*group) && !cluster.hibernated)
        .map(|group| ObservedBrokerGroup::observe(cluster, observed, group))
        .filter(uses_pod_ips)
}

/// Whether a pod does not respond although Kubernetes considers it ready. The pod's node may be
/// lost. Kubernetes needs about 40 s to notice a lost node.
fn is_silent(pod: &ObservedPod) -> bool {
    pod.ready && !pod.terminating && pod.server.is_none()
}

/// Keeps the address of a broker working while the broker is down or about to restart.
///
/// Each broker has its own Services, and clients keep using them for a while. So this function
/// *lends* these Services to the other brokers of the group, by changing their selectors in `plan`.
/// A local cluster (one without Kubernetes) has no Services to lend.
pub fn lend_services(plan: &mut ReconcilePlan, observed: &ObservedCluster) {
    let restarting_pods = Vec::from_iter(plan.restarts().iter().map(|restart| restart.pod.clone()));
    let is_serving = |pod: &ObservedPod| {
        let has_responded = pod.server.is_some();
        has_responded && !pod.terminating && !restarting_pods.contains(&pod.name)
    };
    let serving_pod = |name: &str| observed.pod(name).filter(|pod| is_serving(pod));

    for group in lending_groups(&plan.cluster, observed) {
        let pod_names = || group.brokers.iter().map(|broker| &broker.pod);

        // Lending helps only if a ready broker is left to receive the connections.
        if !pod_names().any(|name| serving_pod(name).is_some_and(|pod| pod.ready)) {
            continue;
        }

        for absent_pod in pod_names().filter(|name| serving_pod(name).is_none()) {
            // Normally the lent Services select all ready pods of the group. But the absent pod may
            // be *silent*: it does not respond, yet Kubernetes still considers it ready. Selecting
            // all ready pods would include a silent pod, so in that case select only the master.
            let target = if observed.pod(absent_pod).is_some_and(is_silent) {
                let Some(master) = &group.master else {
                    continue;
                };
                ServiceTarget::Pod(master)
            } else {
                ServiceTarget::ReadyPodsOfGroup
            };
            redirect_services(&plan.cluster, &mut plan.objects, absent_pod, target);
        }
    }
}

/// The pods that a lent Service selects.
#[derive(Clone, Copy)]
enum ServiceTarget<'a> {
    /// The pod with this name.
    Pod(&'a str),
    ReadyPodsOfGroup,
}

/// Changes the selectors of all Services of the broker `pod`, so that they lead to `target`
/// instead. A broker has one Service with the name of its pod, and one for each external listener.
fn redirect_services(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    pod: &str,
    target: ServiceTarget<'_>,
) {
    let mut service_names = vec![pod.to_owned()];
    for listener in &cluster.listeners {
        service_names.push(names::listener_service(pod, &listener.name));
    }

    let specs = objects
        .services
        .iter_mut()
        .filter(|service| {
            service
                .metadata
                .name
                .as_ref()
                .is_some_and(|name| service_names.contains(name))
        })
        .filter_map(|service| service.spec.as_mut());
    for spec in specs {
        let selector = spec.selector.get_or_insert_default();
        match target {
            ServiceTarget::Pod(name) => {
                selector.insert(LABEL_POD_NAME.to_owned(), name.to_owned());
            }
            ServiceTarget::ReadyPodsOfGroup => {
                // Without the pod name, the selector matches the whole group. Of those pods, only
                // the ready ones may get connections.
                selector.remove(LABEL_POD_NAME);
                spec.publish_not_ready_addresses = None;
            }
        }
    }
}

/// The brokers of one group that the operator polls between two reconciles. The polls tell the
/// operator whether the group has elected a new master. They are needed because no Kubernetes
/// object changes at the moment when a node is lost. Only the brokers themselves can report the
/// resulting election in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionWatch {
    pub candidates: Vec<ElectionCandidate>,
    /// The Services that must be redirected to the winner of the election.
    pub services: Vec<String>,
}

/// A broker that may become master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionCandidate {
    pub pod: String,
    pub ip: String,
    /// The identity that the broker at `ip` must report. It is checked because another pod may get
    /// that IP at any time.
    pub identity: MemberIdentity,
}

/// How a member identifies itself, in a group that elects its master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberIdentity {
    /// The identity of a dledger member: its `dLegerGroup` and `dLegerSelfId`.
    DLedger { group: String, id: String },
    /// The identity of a member in controller mode: its `brokerClusterName`, its `brokerName`, and
    /// its id in the controller.
    Failover {
        cluster: String,
        broker_name: String,
        id: ReplicaId,
    },
}

/// Describes a broker as an election candidate. Returns `None` if the broker has no IP or does not
/// report its identity.
fn candidate(
    cluster: &ValidatedClusterSpec,
    group: &ObservedBrokerGroup,
    pod: &ObservedPod,
) -> Option<ElectionCandidate> {
    let identity = match &pod.server.as_ref()?.replication {
        ReplicationStatus::Member(_) => MemberIdentity::DLedger {
            group: group.name.clone(),
            id: names::member_id(names::ordinal_of(&pod.name)?),
        },
        ReplicationStatus::Failover(status) => MemberIdentity::Failover {
            cluster: cluster.cluster_name.clone(),
            broker_name: group.name.clone(),
            id: status.report.id,
        },
        _ => return None,
    };

    Some(ElectionCandidate {
        pod: pod.name.clone(),
        ip: pod.ip.clone()?,
        identity,
    })
}

/// Returns an `ElectionWatch` for each group that has at least one candidate, and at least one
/// Service that would be redirected to the winner of an election.
pub fn election_watches(plan: &ReconcilePlan, observed: &ObservedCluster) -> Vec<ElectionWatch> {
    let mut watches = Vec::new();
    for group in lending_groups(&plan.cluster, observed) {
        let pods = group.brokers.iter().filter_map(|b| observed.pod(&b.pod));

        // The Services of the current master and of the unresponsive pods will be redirected to the
        // winner of the election. Each Service has the same name as its pod. The other pods are the
        // candidates.
        let (replaceable_pods, other_pods): (Vec<_>, Vec<_>) =
            pods.partition(|pod| is_silent(pod) || group.master.as_ref() == Some(&pod.name));
        let candidates = other_pods
            .into_iter()
            .filter_map(|pod| candidate(&plan.cluster, &group, pod));

        let watch = ElectionWatch {
            candidates: candidates.collect(),
            services: replaceable_pods
                .into_iter()
                .map(|pod| pod.name.clone())
                .collect(),
        };
        if !watch.candidates.is_empty() && !watch.services.is_empty() {
            watches.push(watch);
        }
    }
    watches
}
