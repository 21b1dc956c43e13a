//! The addresses that clients outside of the Kubernetes cluster use. Name servers tell them to
//! everybody who asks through their second port, and the brokers' own addresses to all others.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;

use crate::api::ExternalAccessType;
use crate::build::{
    BROKER_GRPC_EXTERNAL_PORT, BROKER_GRPC_PORT, BROKER_PORT, ClusterComponent,
    NAME_SERVER_EXTERNAL_PORT, NAME_SERVER_PORT,
};
use crate::names;
use crate::plan::{ExternalAddresses, ObservedCluster, ObservedPod, desired_pods};
use crate::ports::{external_ports, host_port};
use crate::validate::ValidatedClusterSpec;

/// Finds the addresses in what Kubernetes reports of Services and pods.
pub fn addresses(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    services: &[Service],
) -> ExternalAddresses {
    let Some(access) = &cluster.access else {
        return ExternalAddresses::default();
    };
    let ingress = |service: &str| {
        let name = names::external(service);
        let found = services
            .iter()
            .find(|s| s.metadata.name.as_deref() == Some(&name))?;
        let balancer = found.status.as_ref()?.load_balancer.as_ref()?;
        let first = balancer.ingress.as_ref()?.first()?;
        first.ip.clone().or_else(|| first.hostname.clone())
    };
    // A port that Kubernetes has refused leads to somebody else's Service.
    let specs = services.iter().filter_map(|service| service.spec.as_ref());
    let ports = specs.flat_map(|spec| spec.ports.iter().flatten());
    let node_ports: BTreeSet<i32> = ports.filter_map(|port| port.node_port).collect();
    let is_allocated = |port: i32| node_ports.contains(&port);
    let node = |pod: &str| observed.pod(pod).and_then(|pod| pod.node_ip.clone());
    let host = |pod: &str| access.host.clone().or_else(|| node(pod));
    let mut found = ExternalAddresses::default();
    let mut servers = Vec::new();
    for wanted in desired_pods(cluster) {
        let pod = &wanted.pod;
        let is_broker = wanted.component == ClusterComponent::Broker;
        let numbered = access.first_port.map(|first| {
            if is_broker {
                let ports = external_ports(first, wanted.group, wanted.ordinal);
                (ports.main, ports.grpc)
            } else {
                (first, first)
            }
        });
        let standard = Some((BROKER_PORT, BROKER_GRPC_PORT));
        let name_server = |port| Some((port, port));
        let address = match (access.r#type, is_broker) {
            (ExternalAccessType::NodePort, _) => {
                host(pod).zip(numbered.filter(|(port, _)| is_allocated(*port)))
            }
            (ExternalAccessType::HostPort, true) => {
                node(pod).zip(Some((BROKER_PORT, BROKER_GRPC_EXTERNAL_PORT)))
            }
            (ExternalAccessType::HostPort, false) => {
                node(pod).zip(name_server(NAME_SERVER_EXTERNAL_PORT))
            }
            (ExternalAccessType::LoadBalancer, true) => ingress(pod).zip(standard),
            (ExternalAccessType::LoadBalancer, false) => {
                ingress(&names::name_server(&cluster.name)).zip(name_server(NAME_SERVER_PORT))
            }
            (ExternalAccessType::ClusterIP, _) if access.host.is_some() => {
                access.host.clone().zip(numbered)
            }
            (ExternalAccessType::ClusterIP, true) => {
                observed.broker_ips.get(pod).cloned().zip(standard)
            }
            (ExternalAccessType::ClusterIP, false) => observed
                .name_server_ip
                .clone()
                .zip(name_server(NAME_SERVER_PORT)),
        };
        let Some((host, (port, grpc))) = address else {
            found.missing.get_or_insert_with(|| {
                format!("{pod} has no address for clients outside of the Kubernetes cluster yet")
            });
            continue;
        };
        let address = host_port(&host, port);
        if is_broker {
            found.brokers.insert(pod.clone(), address);
            found.grpc.insert(pod.clone(), host_port(&host, grpc));
        } else if !servers.contains(&address) {
            servers.push(address);
        }
    }
    let is_open = |port: &i32| access.r#type != ExternalAccessType::NodePort || is_allocated(*port);
    if let Some(port) = access.grpc_bootstrap_port.filter(is_open) {
        let balancer = || ingress(&names::grpc_bootstrap(&cluster.name));
        let host = access.host.clone().or_else(balancer);
        found.grpc_bootstrap = host.map(|host| host_port(&host, port));
    }
    found.name_servers = Some(servers.join(";")).filter(|list| !list.is_empty());
    found
}

/// The table that name servers need: the address with which a broker registers, and the one for
/// clients outside. Brokers read there where the gRPC ports are.
pub fn address_mapping(observed: &ObservedCluster) -> BTreeMap<String, String> {
    let external = &observed.external;
    let main = external.brokers.iter().map(|found| (BROKER_PORT, found));
    let grpc = external.grpc.iter().map(|found| (BROKER_GRPC_PORT, found));
    main.chain(grpc)
        .filter_map(|(port, (pod, external))| {
            let own = observed.broker_ips.get(pod)?;
            Some((host_port(own, port), external.clone()))
        })
        .collect()
}

/// The name servers that can be told: pod and IP.
pub fn name_servers<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
) -> Vec<(&'a ObservedPod, &'a str)> {
    desired_pods(cluster)
        .into_iter()
        .filter(|wanted| wanted.component == ClusterComponent::NameServer)
        .filter_map(|wanted| {
            let pod = observed.pod(&wanted.pod)?;
            pod.server.as_ref()?;
            Some((pod, pod.ip.as_deref()?))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::build::build;
    use crate::fixtures::{cluster, healthy};

    fn found(access: Value) -> ExternalAddresses {
        let cluster =
            cluster(json!({"mode": "2m-2s-async", "broker": {"groups": 1}, "access": access}));
        let mut observed = healthy(&cluster);
        for (at, pod) in observed.pods.iter_mut().enumerate() {
            pod.node_ip = Some(format!("192.0.2.{at}"));
        }
        let mut services = build(&cluster).services;
        for (at, service) in services.iter_mut().enumerate() {
            let status = json!({"loadBalancer": {"ingress": [{"ip": format!("203.0.113.{at}")}]}});
            service.status = serde_json::from_value(status).unwrap();
        }
        addresses(&cluster, &observed, &services)
    }

    #[test]
    fn each_kind_of_access_has_its_addresses() {
        let master = |access: Value| {
            let found = found(access);
            let [main, grpc] =
                [&found.brokers, &found.grpc].map(|of| of["demo-broker-0-0"].clone());
            (main, grpc)
        };
        let by_node = found(json!({"type": "NodePort", "firstPort": 30000}));
        assert!(by_node.brokers["demo-broker-0-0"].starts_with("192.0.2."));
        assert!(by_node.brokers["demo-broker-0-0"].ends_with(":30003"));
        assert!(by_node.brokers["demo-broker-0-1"].ends_with(":30004"));
        let entry = by_node.grpc_endpoints().unwrap();
        let ends = entry
            .split(';')
            .map(|address| address.rsplit_once(':').unwrap().1);
        assert_eq!(ends.collect::<Vec<_>>(), ["30005", "30006"]);
        assert_eq!(by_node.name_servers.unwrap().matches(":30000").count(), 2);
        assert_eq!(by_node.missing, None);
        for (access, expected) in [
            (
                json!({"type": "NodePort", "firstPort": 30000, "host": "mq.example.org"}),
                ("mq.example.org:30003", "mq.example.org:30005"),
            ),
            (
                json!({"type": "ClusterIP", "firstPort": 9000, "host": "mq.example.org"}),
                ("mq.example.org:9003", "mq.example.org:9005"),
            ),
            (
                json!({"type": "ClusterIP"}),
                ("10.96.0.10:10911", "10.96.0.10:8081"),
            ),
        ] {
            let (main, grpc) = master(access.clone());
            assert_eq!((&*main, &*grpc), expected, "{access}");
        }
        let named = json!({"type": "NodePort", "firstPort": 30000, "host": "mq.example.org"});
        assert_eq!(
            found(named).grpc_endpoints().as_deref(),
            Some("mq.example.org:30005")
        );
        let (main, grpc) = master(json!({"type": "LoadBalancer"}));
        assert!(main.starts_with("203.0.113.") && grpc.ends_with(":8081"));
        let (main, grpc) = master(json!({"type": "HostPort"}));
        assert!(main.ends_with(":10911") && grpc.ends_with(":8082"));
    }

    #[test]
    fn the_bootstrap_port_replaces_the_first_broker_for_grpc_clients() {
        let by_name = json!({"type": "NodePort", "firstPort": 30001, "host": "mq.example.org", "grpcBootstrapPort": 30000});
        let address = found(by_name).grpc_endpoints().unwrap();
        assert_eq!(address, "mq.example.org:30000");
        let balanced = found(json!({"type": "LoadBalancer", "grpcBootstrapPort": 443}));
        let address = balanced.grpc_endpoints().unwrap();
        assert!(address.starts_with("203.0.113.") && address.ends_with(":443"));
    }

    #[test]
    fn a_load_balancer_without_an_address_is_waited_for() {
        let cluster = cluster(json!({"mode": "single-master", "access": {"type": "LoadBalancer"}}));
        let found = addresses(&cluster, &healthy(&cluster), &build(&cluster).services);
        assert!(found.brokers.is_empty());
        assert!(
            found
                .missing
                .unwrap()
                .contains("has no address for clients outside")
        );
    }
}
