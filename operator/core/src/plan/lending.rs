//! Lends the Service of a broker that is away to the other brokers of its group, if their master is
//! elected. Stock clients keep an address for up to 30 s, and every member forwards to the master.
//!
//! A lent Service selects all ready pods of the group. So it stays usable without the operator,
//! whichever of them fails or returns next. Only while Kubernetes still takes a pod for ready that
//! does not answer, its Service selects the master alone.
//!
//! A connection stays with the pod that it has reached, also when the Service is given back.
//! Invariant: brokers and the observer reach members at the IPs of their pods, so they never take
//! one member for another.

use protocol::controller::ReplicaId;

use super::group::ObservedBrokerGroup;
use super::{ObservedCluster, ObservedPod, ReconcilePlan, ReplicationStatus};
use crate::build::LABEL_POD_NAME;
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// The groups whose Services may be lent.
fn lending_groups(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> impl Iterator<Item = ObservedBrokerGroup> {
    // Until they restart for failover, pods reach each other through their Services.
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

/// The pod's machine may be lost. Kubernetes needs about 40 s to notice that.
fn is_silent(pod: &ObservedPod) -> bool {
    pod.ready && !pod.terminating && pod.server.is_none()
}

/// Changes the selectors of the Services in a plan. Local clusters have no Services to lend.
pub fn lend_services(plan: &mut ReconcilePlan, observed: &ObservedCluster) {
    let restarts = Vec::from_iter(plan.restarts().iter().map(|restart| restart.pod.clone()));
    let running = |name: &str| {
        let pod = observed.pod(name).filter(|pod| !pod.terminating);
        pod.filter(|pod| pod.server.is_some() && !restarts.contains(&pod.name))
    };
    for group in lending_groups(&plan.cluster, observed) {
        let pods = || group.brokers.iter().map(|broker| &broker.pod);
        if !pods().any(|name| running(name).is_some_and(|pod| pod.ready)) {
            continue;
        }
        for away in pods().filter(|name| running(name).is_none()) {
            let only = match (observed.pod(away).is_some_and(is_silent), &group.master) {
                (true, None) => continue,
                (true, Some(master)) => Some(master),
                (false, _) => None,
            };
            let listeners = plan.cluster.listeners.iter();
            let own = listeners.map(|listener| names::listener_service(away, &listener.name));
            let own = Vec::from_iter(own.chain([away.clone()]).map(Some));
            let services = plan.objects.services.iter_mut();
            let services = services.filter(|service| own.contains(&service.metadata.name));
            for spec in services.filter_map(|service| service.spec.as_mut()) {
                let selector = spec.selector.get_or_insert_default();
                if let Some(master) = only {
                    selector.insert(LABEL_POD_NAME.to_owned(), master.clone());
                } else {
                    selector.remove(LABEL_POD_NAME);
                    spec.publish_not_ready_addresses = None;
                }
            }
        }
    }
}

/// What to watch in one group until the next reconcile. No object changes when a machine is lost,
/// so only the members can tell of their election in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionWatch {
    pub candidates: Vec<ElectionCandidate>,
    /// The Services that the one which does gets at once.
    pub services: Vec<String>,
}

/// A broker that may become master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionCandidate {
    pub pod: String,
    pub ip: String,
    /// Who must answer at this IP, which another pod may get at any time.
    pub identity: MemberIdentity,
}

/// How a member of a group that elects its master names itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberIdentity {
    /// `dLegerGroup` and `dLegerSelfId`.
    DLedger { group: String, id: String },
    /// `brokerClusterName`, `brokerName` and the id in the controller.
    Failover {
        cluster: String,
        broker_name: String,
        id: ReplicaId,
    },
}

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

/// The watches of all groups.
pub fn election_watches(plan: &ReconcilePlan, observed: &ObservedCluster) -> Vec<ElectionWatch> {
    let watch = |group: ObservedBrokerGroup| {
        let pods = group.brokers.iter().filter_map(|b| observed.pod(&b.pod));
        let (lent, others): (Vec<_>, Vec<_>) =
            pods.partition(|pod| is_silent(pod) || group.master.as_ref() == Some(&pod.name));
        let candidates = others
            .into_iter()
            .filter_map(|pod| candidate(&plan.cluster, &group, pod));
        let watch = ElectionWatch {
            candidates: candidates.collect(),
            services: lent.into_iter().map(|pod| pod.name.clone()).collect(),
        };
        (!watch.candidates.is_empty() && !watch.services.is_empty()).then_some(watch)
    };
    let groups = lending_groups(&plan.cluster, observed);
    groups.filter_map(watch).collect()
}
