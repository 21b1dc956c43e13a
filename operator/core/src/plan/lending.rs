//! Lends the Service of a broker that is down to the other brokers of its group, if the group
//! elects its master. This helps because stock clients keep an address for up to 30 s, and every
//! member forwards requests to the master.
//!
//! A lent Service selects all ready pods of the group. So it stays usable without the operator,
//! whichever pod fails or returns next. The exception is a pod that does not respond while
//! Kubernetes still considers it ready: its Service selects only the master.
//!
//! A connection stays with the pod that it has reached, even after the Service is given back.
//!
//! Invariant: brokers and the observer reach members at their pod IPs, so they never mistake one
//! member for another.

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
    // Until they restart for failover, brokers reach each other through their Services, which
    // therefore must not be lent.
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

/// Whether a pod does not respond although Kubernetes considers it ready. Its node may be lost,
/// which Kubernetes needs about 40 s to notice.
fn is_silent(pod: &ObservedPod) -> bool {
    pod.ready && !pod.terminating && pod.server.is_none()
}

/// Lends the Services of each broker that is down or about to restart to the other brokers of its
/// group, so that clients that use the broker's address reach one of them. This changes the
/// Services' selectors in the plan. Local clusters have no Services to lend.
pub fn lend_services(plan: &mut ReconcilePlan, observed: &ObservedCluster) {
    let restarting_pods = Vec::from_iter(plan.restarts().iter().map(|restart| restart.pod.clone()));
    let serving_pod = |name: &str| {
        observed.pod(name).filter(|pod| {
            !pod.terminating && pod.server.is_some() && !restarting_pods.contains(&pod.name)
        })
    };

    for group in lending_groups(&plan.cluster, observed) {
        let pod_names = || group.brokers.iter().map(|broker| &broker.pod);

        // Lending helps only if a ready broker is left to receive the connections.
        if !pod_names().any(|name| serving_pod(name).is_some_and(|pod| pod.ready)) {
            continue;
        }

        for absent_pod in pod_names().filter(|name| serving_pod(name).is_none()) {
            // Normally the lent Services select all ready pods of the group, which a `target` of
            // `None` stands for. A silent pod does not respond, but Kubernetes still considers it
            // ready, so it would be selected too. The Services of a silent pod therefore select
            // only the master.
            let target = if observed.pod(absent_pod).is_some_and(is_silent) {
                let Some(master) = &group.master else {
                    continue;
                };
                Some(master.as_str())
            } else {
                None
            };
            redirect_services(&plan.cluster, &mut plan.objects, absent_pod, target);
        }
    }
}

/// Changes the selectors of all Services of `pod`, so that they select the pod `target`. If
/// `target` is `None`, they select all ready pods of `pod`'s broker group.
fn redirect_services(
    cluster: &ValidatedClusterSpec,
    objects: &mut DesiredKubeObjects,
    pod: &str,
    target: Option<&str>,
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
        if let Some(target) = target {
            selector.insert(LABEL_POD_NAME.to_owned(), target.to_owned());
        } else {
            // Without the pod name, the selector matches the whole group.
            selector.remove(LABEL_POD_NAME);

            // Only ready pods may receive the connections.
            spec.publish_not_ready_addresses = None;
        }
    }
}

/// The brokers of one group to poll for an election until the next reconcile. No Kubernetes object
/// changes when a node is lost, so only the members can report an election in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionWatch {
    pub candidates: Vec<ElectionCandidate>,
    /// The Services to point at the winner of the election.
    pub services: Vec<String>,
}

/// A broker that may become master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionCandidate {
    pub pod: String,
    pub ip: String,
    /// The member that must respond at `ip`. Another pod may get that IP at any time.
    pub identity: MemberIdentity,
}

/// How a member identifies itself, in a group that elects its master.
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

/// Returns a broker as a candidate of an election, if it has an IP and reports its identity.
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

/// Returns a watch for each group that has both candidates and Services to point at the winner.
pub fn election_watches(plan: &ReconcilePlan, observed: &ObservedCluster) -> Vec<ElectionWatch> {
    let watch_of = |group: ObservedBrokerGroup| {
        let pods = group.brokers.iter().filter_map(|b| observed.pod(&b.pod));

        // The Services of the master and of silent pods go to the winner. The other pods are the
        // candidates. A Service has the name of its pod.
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
        (!watch.candidates.is_empty() && !watch.services.is_empty()).then_some(watch)
    };

    let groups = lending_groups(&plan.cluster, observed);
    groups.filter_map(watch_of).collect()
}
