//! Changes running brokers: sets keys that take effect at once, changes the members of dledger
//! groups, and creates topics and consumer groups on brokers that need them because groups come or
//! go.

use kube::ResourceExt;
use kube::runtime::events::EventType;
use operator_core::access;
use operator_core::api::RocketCluster;
use operator_core::build::{BROKER_PORT, NAME_SERVER_PORT, names};
use operator_core::plan::scaling::ScalingPlan;
use operator_core::plan::{BrokerConfigUpdate, MembershipStep, ObservedCluster, RejectedChange};
use operator_core::status::host_port;
use operator_core::validate::ValidatedCluster;

use super::reference;
use super::snapshot::ClusterSnapshot;
use crate::context::ReconcileContext;

fn address(observed: &ObservedCluster, pod: &str) -> Option<String> {
    let ip = observed.pod(pod)?.ip.as_ref()?;
    Some(host_port(ip, BROKER_PORT))
}

/// Asks a leader to change the members of its group. The error is a sentence. The next reconcile
/// sees whether the change was made.
pub(super) async fn change_members(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    step: &MembershipStep,
    seen: &ClusterSnapshot,
) -> Result<(), String> {
    let Some(leader) = address(&seen.observed, &step.leader) else {
        return Err(format!("{} has no address", step.leader));
    };
    if let Err(said) = seen.servers.change_members(&leader, &step.change).await {
        return Err(format!(
            "{} has not changed the members yet ({}): {said}",
            step.leader, step.change
        ));
    }
    let note = format!("{} {}: {}", step.group, step.change, step.why);
    tracing::info!(namespace = cluster.namespace(), note, "members change");
    let about = reference(cluster);
    context
        .record_event(&about, EventType::Normal, "ChangingMembers", "Scale", &note)
        .await;
    Ok(())
}

/// Carries out the steps towards another number of groups. The error is a sentence. The next
/// reconcile sees what was done.
pub(super) async fn scale(
    cluster: &RocketCluster,
    scaling: &ScalingPlan,
    seen: &ClusterSnapshot,
) -> Result<(), String> {
    for copy in &scaling.copies {
        let (Some(from), Some(to)) = (
            address(&seen.observed, &copy.from),
            address(&seen.observed, &copy.to),
        ) else {
            continue;
        };
        let copied = seen.servers.copy_metadata(&from, &to, copy).await;
        copied.map_err(|said| {
            let (to, from) = (&copy.to, &copy.from);
            format!("{to} does not have the topics of {from} yet: {said}")
        })?;
        let (topics, groups) = (copy.topics.len(), copy.consumer_groups.len());
        let (from, to) = (&copy.from, &copy.to);
        tracing::info!(
            namespace = cluster.namespace(),
            from,
            to,
            topics,
            groups,
            "tables copied"
        );
    }
    if scaling.orders.is_empty() {
        return Ok(());
    }
    let name = format!("{}-", names::name_server(&cluster.name_any()));
    let pods = seen.observed.pods.iter();
    let name_servers: Vec<String> = pods
        .filter(|pod| pod.name.starts_with(&name))
        .filter_map(|pod| Some(host_port(pod.ip.as_ref()?, NAME_SERVER_PORT)))
        .collect();
    let set = seen
        .servers
        .set_order_topics(&name_servers, &scaling.orders)
        .await;
    set.map_err(|said| {
        format!("the name servers do not take the new queues of order topics: {said}")
    })
}

/// Tells the name servers the addresses for clients outside of the Kubernetes cluster. Returns what
/// is not there yet, as a sentence.
pub(super) async fn publish_external_addresses(
    cluster: &ValidatedCluster,
    seen: &ClusterSnapshot,
) -> Option<String> {
    cluster.access.as_ref()?;
    let table = access::address_mapping(&seen.observed);
    let mut missing = seen.observed.external.missing.clone();
    for (pod, ip) in access::name_servers(cluster, &seen.observed) {
        let server = host_port(ip, NAME_SERVER_PORT);
        if let Err(said) = seen
            .servers
            .publish_external_addresses(&server, &table)
            .await
        {
            missing.get_or_insert_with(|| {
                format!(
                    "{} does not take the addresses for clients outside: {said}",
                    pod.name
                )
            });
        }
    }
    missing
}

/// Sets keys in brokers. If a broker refuses one, the others still get theirs; the refusals are
/// returned.
pub(super) async fn configure(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    told: &[BrokerConfigUpdate],
    seen: &ClusterSnapshot,
) -> Vec<RejectedChange> {
    let mut refusals = Vec::new();
    for BrokerConfigUpdate { pod, changes } in told {
        let Some(broker) = address(&seen.observed, pod) else {
            continue;
        };
        let pairs: Vec<String> = changes.iter().map(|(k, v)| format!("{k}={v}")).collect();
        let pairs = pairs.join(", ");
        match seen.servers.configure(&broker, changes).await {
            Ok(()) => {
                tracing::info!(namespace = cluster.namespace(), pod, pairs, "configured");
                let note = format!("{pod} runs with {pairs}, without a restart");
                let about = reference(cluster);
                context
                    .record_event(
                        &about,
                        EventType::Normal,
                        "ConfigChanged",
                        "Configure",
                        &note,
                    )
                    .await;
            }
            Err(said) => refusals.push(RejectedChange {
                reason: "ConfigRefused",
                message: format!("spec.broker.config: {pod} does not take {pairs}: {said}"),
            }),
        }
    }
    refusals
}
