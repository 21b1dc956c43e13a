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

/// Asks all running servers for their reports, and stores the reports in `observed`.
///
/// During a migration, this also inspects the masters of the Apache cluster that is being replaced.
/// During a rolling restart, it also sends test messages through the masters.
pub async fn observe(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    // Some servers have to keep running for now, although the spec removes or hibernates them.
    // `postpone_stops` puts these servers back into a copy of the spec, so that they are still
    // queried.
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

    // Also query the *surplus* servers, which still exist although the spec no longer has them.
    let mut cluster_with_surplus = with_existing_brokers(&cluster, observed);

    // Store each group's migration stage in `cluster_with_surplus`. `restore_progress` fails if the
    // spec is not acceptable for the migration. Ignore that error, because the planner makes the
    // same check and reports it.
    let _ = migration::restore_progress(&mut cluster_with_surplus, observed);

    // Inspect the Apache masters before this cluster's brokers. In the opposite order, an Apache
    // master's log could grow in between, and a broker that has caught up would seem to lag.
    observe_sources(servers, &cluster_with_surplus, observed).await;

    add_running_servers(&mut request, &cluster, &cluster_with_surplus, observed);
    let mut reports = servers.inspect(request).await;
    for pod in &mut observed.pods {
        pod.server = reports.remove(&pod.name);
    }

    send_test_messages(servers, &cluster, observed).await;
}

/// Adds every running name server and broker to `request`. `cluster_with_surplus` is the result of
/// [`with_existing_brokers`]: it also has the servers that the spec no longer contains.
fn add_running_servers(
    request: &mut InspectServersRequest,
    cluster: &ValidatedClusterSpec,
    cluster_with_surplus: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) {
    let replication_query = match cluster.mode {
        ClusterMode::DLedger => ReplicationQuery::Members,
        // Ask masters about their slaves even if the spec's mode has no slaves. After a change of
        // the mode, a master may still have slaves that are being removed.
        _ => ReplicationQuery::Slaves,
    };

    for desired_pod in desired_pods(cluster_with_surplus) {
        // Only a pod that has an IP and is not terminating can be queried.
        let pod = observed
            .pod(&desired_pod.pod)
            .filter(|pod| !pod.terminating);
        let Some(ip) = pod.and_then(|pod| pod.ip.as_deref()) else {
            continue;
        };
        let port = pod.and_then(|pod| pod.port);

        match desired_pod.component {
            ClusterComponent::Console => {}
            ClusterComponent::NameServer => {
                request.name_servers.push(NameServerToInspect {
                    address: host_port(ip, port.unwrap_or(NAME_SERVER_PORT)),
                    pod: desired_pod.pod,
                });
            }
            ClusterComponent::Broker => request.brokers.push(BrokerToInspect {
                address: host_port(ip, port.unwrap_or(BROKER_PORT)),
                broker_name: cluster.broker.name(desired_pod.group),
                replication_query,
                advertised_host: names::service_host(&desired_pod.pod, &cluster.namespace),
                registered_address: observed
                    .broker_ips
                    .get(&desired_pod.pod)
                    .map(|service_ip| host_port(service_ip, port.unwrap_or(BROKER_PORT))),
                // The backup agent is a sidecar, which exists only if backups are configured.
                agent: cluster
                    .broker
                    .backup
                    .is_some()
                    .then(|| host_port(ip, BACKUP_PORT)),
                pod: desired_pod.pod,
            }),
        }
    }
}

/// Sends a test message through each master that the plan needs to check during a rolling restart,
/// and records in the master's report whether the message got through.
async fn send_test_messages(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let mut checks = Vec::new();
    for (group, pod) in required_send_checks(cluster, observed) {
        let (Some(server), Some(ip)) = (&pod.server, &pod.ip) else {
            continue;
        };
        // Only a broker that reports being the master can accept the test message.
        if !is_master(&server.replication) {
            continue;
        }

        let address = host_port(ip, pod.port.unwrap_or(BROKER_PORT));
        let pod_name = pod.name.clone();
        let broker_name = cluster.broker.name(group);
        checks.push(async move {
            let result = servers.check_send(&address, &broker_name).await;
            (pod_name, result.map_err(|error| error.to_string()))
        });
    }

    let mut results_by_pod: BTreeMap<_, _> = stream::iter(checks)
        .buffer_unordered(IN_FLIGHT)
        .collect()
        .await;
    for pod in &mut observed.pods {
        if let Some(server) = &mut pod.server {
            server.send_check = results_by_pod.remove(&pod.name);
        }
    }
}

/// During a migration, inspects the masters of the Apache cluster that this cluster replaces.
async fn observe_sources(
    servers: &dyn ClusterAdmin,
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) {
    let Some(migration) = &cluster.broker.migration else {
        return;
    };

    // Returns the address of the *successor* of a group's Apache master. The successor is the first
    // broker of our corresponding group, as long as that broker replicates from the Apache master.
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

/// Returns a copy of `cluster`, extended by the groups, brokers and name servers that still exist
/// although the spec no longer contains them. The operator may still need the reports of these
/// servers for its plan.
pub fn with_existing_brokers(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> ValidatedClusterSpec {
    let mut full_cluster = cluster.clone();

    // The controller, which elects the masters, has one member in each name server. If the operator
    // has recorded more members than the spec has name servers, the extra name servers still exist.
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

    // A group may have more pods than the spec asks for. Record its actual size in
    // `interim_group_sizes`, which overrides `replicas_per_group` for that group.
    for group in full_cluster.broker.group_numbers() {
        let highest_ordinal = (0..operator_core::api::MAX_REPLICAS_PER_GROUP)
            .filter(|ordinal| {
                let pod = names::broker_pod(&cluster.name, group, *ordinal);
                observed.pod(&pod).is_some()
            })
            .max();
        let actual_size = highest_ordinal.map_or(0, |ordinal| ordinal + 1);
        if actual_size > full_cluster.broker.replicas_per_group {
            full_cluster
                .broker
                .interim_group_sizes
                .insert(group, actual_size);
        }
    }
    full_cluster
}
