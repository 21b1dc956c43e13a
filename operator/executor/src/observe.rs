//! Adds the reports of the servers to what is known of a cluster's pods.

use std::collections::BTreeMap;

use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use operator_core::api::ClusterMode;
use operator_core::build::{BACKUP_PORT, BROKER_PORT, ClusterComponent, NAME_SERVER_PORT};
use operator_core::names;
use operator_core::plan::scaling::required_reports;
use operator_core::plan::{
    ObservedCluster, desired_pods, migration, postpone_stops, recorded_controllers,
    required_send_checks,
};
use operator_core::ports::host_port;
use operator_core::validate::ValidatedClusterSpec;

use crate::cluster_admin::{
    BrokerToInspect, ClusterAdmin, IN_FLIGHT, InspectServersRequest, NameServerToInspect,
    ReplicationQuery, is_master,
};
use crate::migration::SourceToInspect;

/// Asks all running processes for their reports.
pub async fn observe(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    // Servers that the spec stops may have to go on running.
    let mut cluster = cluster.clone();
    postpone_stops(&mut cluster, observed);
    let cluster = &cluster;
    let asks = required_reports(cluster, observed);
    let mut request = InspectServersRequest {
        inventory: asks.inventory,
        users: asks.users,
        readers: asks.readers,
        unread: asks.unread.map(|group| cluster.broker.name(group)),
        ..InspectServersRequest::default()
    };
    let mut all = with_existing_brokers(cluster, observed);
    // The plan reports a refusal.
    let _ = migration::recall(&mut all, observed);
    // They come first: a log that has reached the end of its source's still has it.
    observe_sources(servers, &all, observed).await;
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
                broker_name: cluster.broker.name(wanted.group),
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
    check_sends(servers, cluster, observed).await;
}

/// Adds to the reports of masters whether a message gets through, if the plan needs to know.
async fn check_sends(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let masters = required_send_checks(cluster, observed).into_iter();
    let checks = Vec::from_iter(masters.filter_map(|(group, pod)| {
        pod.server
            .as_ref()
            .filter(|server| is_master(&server.replication))?;
        let address = host_port(pod.ip.as_ref()?, pod.port.unwrap_or(BROKER_PORT));
        let pod = pod.name.clone();
        let group = cluster.broker.name(group);
        Some(async move {
            let result = servers.check_send(&address, &group).await;
            (pod, result.map_err(|error| error.to_string()))
        })
    }));
    let mut results: BTreeMap<_, _> = stream::iter(checks)
        .buffer_unordered(IN_FLIGHT)
        .collect()
        .await;
    for pod in &mut observed.pods {
        if let Some(server) = &mut pod.server {
            server.send_check = results.remove(&pod.name);
        }
    }
}

/// Asks the masters of the cluster from which this one takes over, if there is one.
async fn observe_sources(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let Some(migration) = &cluster.broker.migration else {
        return;
    };
    let successor = |group: i32| {
        let pod = observed.pod(&names::broker_pod(&cluster.name, group, 0))?;
        let address = host_port(pod.ip.as_ref()?, pod.port.unwrap_or(BROKER_PORT));
        cluster.broker.follows_source(group).then_some(address)
    };
    let groups = cluster.broker.group_numbers();
    let targets = groups.iter().map(|&group| SourceToInspect {
        name_servers: migration.spec.name_servers.join(";"),
        cluster_name: cluster.cluster_name.clone(),
        broker_name: cluster.broker.name(group),
        successor: successor(group),
    });
    let targets = Vec::from_iter(targets);
    let reports = join_all(targets.iter().map(|target| servers.inspect_source(target))).await;
    observed.sources = groups.into_iter().zip(reports).collect();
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
    for group in observed
        .groups()
        .filter(|group| *group < operator_core::api::MAX_GROUPS)
    {
        all.broker.add_group(group);
    }
    for group in all.broker.group_numbers() {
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
