//! Adds the servers' reports to the observed state of a cluster's pods.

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

/// Asks all running servers for their reports, and stores them in `observed`. This includes the old
/// masters of a migration, and the test messages that a rolling restart requires.
pub async fn observe(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    // The plan may postpone stopping servers that the spec removes or hibernates. Do the same in a
    // copy of the spec, so that those servers are still queried.
    let mut cluster = cluster.clone();
    postpone_stops(&mut cluster, observed);

    // Request only the optional details that scaling needs now.
    let required = required_reports(&cluster, observed);
    let mut request = InspectServersRequest {
        inventory: required.inventory,
        users: required.users,
        readers: required.readers,
        unread: required.unread.map(|group| cluster.broker.name(group)),
        ..InspectServersRequest::default()
    };

    let mut full_cluster = with_existing_brokers(&cluster, observed);
    // Restore each group's migration stage. An error can be ignored here, because the plan reports
    // it.
    let _ = migration::recall(&mut full_cluster, observed);

    // Read the old masters of a migration before our brokers. In the other order, an old master's
    // log could grow between the two reads, and a broker that has caught up would seem to lag.
    observe_sources(servers, &full_cluster, observed).await;

    add_targets(&mut request, &cluster, &full_cluster, observed);
    let mut reports = servers.inspect(request).await;
    for pod in &mut observed.pods {
        pod.server = reports.remove(&pod.name);
    }

    check_sends(servers, &cluster, observed).await;
}

/// Adds every running name server and broker to `request`. `full_cluster` is `cluster` extended by
/// [`with_existing_brokers`].
fn add_targets(
    request: &mut InspectServersRequest,
    cluster: &ValidatedClusterSpec,
    full_cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) {
    let replication_query = match cluster.mode {
        ClusterMode::DLedger => ReplicationQuery::Members,
        // A single master may still have slaves that are being removed.
        _ => ReplicationQuery::Slaves,
    };

    for desired in desired_pods(full_cluster) {
        // Only a pod that has an IP and is not terminating can be queried.
        let pod = observed.pod(&desired.pod).filter(|pod| !pod.terminating);
        let Some(ip) = pod.and_then(|pod| pod.ip.as_deref()) else {
            continue;
        };
        let port = pod.and_then(|pod| pod.port);

        match desired.component {
            ClusterComponent::Console => {}
            ClusterComponent::NameServer => {
                request.name_servers.push(NameServerToInspect {
                    address: host_port(ip, port.unwrap_or(NAME_SERVER_PORT)),
                    pod: desired.pod,
                });
            }
            ClusterComponent::Broker => request.brokers.push(BrokerToInspect {
                address: host_port(ip, port.unwrap_or(BROKER_PORT)),
                broker_name: cluster.broker.name(desired.group),
                replication_query,
                advertised_host: names::service_host(&desired.pod, &cluster.namespace),
                registered_address: observed
                    .broker_ips
                    .get(&desired.pod)
                    .map(|ip| host_port(ip, port.unwrap_or(BROKER_PORT))),
                agent: cluster
                    .broker
                    .backup
                    .as_ref()
                    .map(|_| host_port(ip, BACKUP_PORT)),
                pod: desired.pod,
            }),
        }
    }
}

/// Sends a test message through each master for which the plan requires it, and adds the outcome to
/// that master's report.
async fn check_sends(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    // Only a broker that reports being the master can accept the test message.
    let candidates = required_send_checks(cluster, observed).into_iter();
    let checks = Vec::from_iter(candidates.filter_map(|(group, pod)| {
        if !is_master(&pod.server.as_ref()?.replication) {
            return None;
        }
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

/// During a migration, inspects the masters of the Apache cluster from which this cluster takes
/// over.
async fn observe_sources(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let Some(migration) = &cluster.broker.migration else {
        return;
    };

    // The successor is the group's first broker, as long as it replicates from the old master.
    let successor = |group: i32| {
        let pod = observed.pod(&names::broker_pod(&cluster.name, group, 0))?;
        let address = host_port(pod.ip.as_ref()?, pod.port.unwrap_or(BROKER_PORT));
        cluster.broker.follows_source(group).then_some(address)
    };
    let groups = cluster.broker.group_numbers();
    let targets = Vec::from_iter(groups.iter().map(|&group| SourceToInspect {
        name_servers: migration.spec.name_servers.join(";"),
        cluster_name: cluster.cluster_name.clone(),
        broker_name: cluster.broker.name(group),
        successor: successor(group),
    }));

    let reports = join_all(targets.iter().map(|target| servers.inspect_source(target))).await;
    observed.sources = groups.into_iter().zip(reports).collect();
}

/// Returns `cluster` extended by all groups, brokers and controller members that still exist
/// although the spec no longer contains them. The plan may still need them.
pub fn with_existing_brokers(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> ValidatedClusterSpec {
    let mut full_cluster = cluster.clone();

    // Every member of the controller runs in a name server.
    if let Some(controllers) = recorded_controllers(&cluster.name, observed) {
        full_cluster.name_server.replicas = full_cluster.name_server.replicas.max(controllers);
    }

    // Add the groups that still exist.
    for group in observed
        .groups()
        .filter(|group| *group < operator_core::api::MAX_GROUPS)
    {
        full_cluster.broker.add_group(group);
    }

    // If a group has more pods than the spec asks for, `staged` overrides its size.
    for group in full_cluster.broker.group_numbers() {
        let highest_ordinal = (0..operator_core::api::MAX_REPLICAS_PER_GROUP)
            .filter(|ordinal| {
                let pod = names::broker_pod(&cluster.name, group, *ordinal);
                observed.pod(&pod).is_some()
            })
            .max();
        let size = highest_ordinal.map_or(0, |ordinal| ordinal + 1);
        if size > full_cluster.broker.replicas_per_group {
            full_cluster.broker.staged.insert(group, size);
        }
    }
    full_cluster
}
