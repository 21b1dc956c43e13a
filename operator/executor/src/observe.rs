//! Adds the reports of the servers to what is known of a cluster's pods.

use operator_core::api::ClusterMode;
use operator_core::build::{BACKUP_PORT, BROKER_PORT, ClusterComponent, NAME_SERVER_PORT};
use operator_core::names;
use operator_core::plan::scaling::required_reports;
use operator_core::plan::{ObservedCluster, desired_pods, recorded_controllers};
use operator_core::ports::host_port;
use operator_core::validate::ValidatedClusterSpec;

use crate::cluster_admin::{
    BrokerToInspect, ClusterAdmin, InspectServersRequest, NameServerToInspect, ReplicationQuery,
};

/// Asks all running processes for their reports.
pub async fn observe(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let asks = required_reports(cluster, observed);
    let mut request = InspectServersRequest {
        inventory: asks.inventory,
        unread: asks
            .unread
            .map(|group| names::broker_name(&cluster.broker.name_prefix, group)),
        ..InspectServersRequest::default()
    };
    let all = with_existing_brokers(cluster, observed);
    let copies = match cluster.mode {
        ClusterMode::DLedger => ReplicationQuery::Members,
        // A single master may still have slaves that are being removed.
        _ => ReplicationQuery::Slaves,
    };
    for wanted in desired_pods(&all) {
        let pod = observed.pod(&wanted.pod).filter(|pod| !pod.terminating);
        let Some(ip) = pod.and_then(|pod| pod.ip.as_deref()) else {
            continue;
        };
        let port = pod.and_then(|pod| pod.port);
        match wanted.component {
            ClusterComponent::Console => {}
            ClusterComponent::NameServer => {
                request.name_servers.push(NameServerToInspect {
                    address: host_port(ip, port.unwrap_or(NAME_SERVER_PORT)),
                    pod: wanted.pod,
                });
            }
            ClusterComponent::Broker => request.brokers.push(BrokerToInspect {
                address: host_port(ip, port.unwrap_or(BROKER_PORT)),
                broker_name: names::broker_name(&cluster.broker.name_prefix, wanted.group),
                broker_id: (cluster.mode != ClusterMode::DLedger).then_some(wanted.ordinal.into()),
                copies,
                advertised_host: names::service_host(&wanted.pod, &cluster.namespace),
                registered_address: observed
                    .broker_ips
                    .get(&wanted.pod)
                    .map(|ip| host_port(ip, port.unwrap_or(BROKER_PORT))),
                agent: cluster
                    .broker
                    .backup
                    .as_ref()
                    .map(|_| host_port(ip, BACKUP_PORT)),
                pod: wanted.pod,
            }),
        }
    }
    let mut reports = servers.inspect(request).await;
    for pod in &mut observed.pods {
        pod.server = reports.remove(&pod.name);
    }
}

/// The cluster with all existing groups, brokers and members of the controller, also those that
/// the spec no longer contains. The plan may still need them.
pub fn with_existing_brokers(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> ValidatedClusterSpec {
    let mut all = cluster.clone();
    if let Some(controllers) = recorded_controllers(&cluster.name, observed) {
        all.name_server.replicas = all.name_server.replicas.max(controllers);
    }
    let groups = observed.groups().map(|group| group + 1);
    all.broker.groups = groups
        .fold(all.broker.groups, i32::max)
        .min(operator_core::api::MAX_GROUPS);
    for group in 0..all.broker.groups {
        let there = (0..operator_core::api::MAX_REPLICAS_PER_GROUP)
            .filter(|ordinal| {
                let pod = names::broker_pod(&cluster.name, group, *ordinal);
                observed.pod(&pod).is_some()
            })
            .max();
        let size = there.map_or(0, |ordinal| ordinal + 1);
        if size > all.broker.replicas_per_group {
            all.broker.staged.insert(group, size);
        }
    }
    all
}
