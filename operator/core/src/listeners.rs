//! The addresses that the clients of each listener use.
//!
//! A client that connects through a port of a listener gets that listener's addresses from the name
//! servers and brokers. All other clients get the brokers' internal addresses.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use protocol::constants::external_address_key;

use crate::api::{ListenerSpec, ListenerType};
use crate::build::{BROKER_GRPC_PORT, BROKER_PORT, ClusterComponent, NAME_SERVER_PORT};
use crate::names;
use crate::plan::{DesiredPod, ListenerAddresses, ObservedCluster, ObservedPod, desired_pods};
use crate::ports::{host_port, numbered_ports};
use crate::validate::ValidatedClusterSpec;

/// Resolves the addresses of each listener from the observed Services and pods.
pub fn addresses(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    services: &[Service],
) -> BTreeMap<String, ListenerAddresses> {
    let services_by_name: BTreeMap<&str, &Service> = services
        .iter()
        .filter_map(|service| Some((service.metadata.name.as_deref()?, service)))
        .collect();

    let resolve = |listener: &ListenerSpec| {
        let resolver = AddressResolver {
            listener,
            observed,
            services: &services_by_name,
        };
        (listener.name.clone(), resolver.addresses(cluster))
    };
    cluster.listeners.iter().map(resolve).collect()
}

/// Resolves the addresses of one listener.
struct AddressResolver<'a> {
    listener: &'a ListenerSpec,
    observed: &'a ObservedCluster,
    services: &'a BTreeMap<&'a str, &'a Service>,
}

impl AddressResolver<'_> {
    /// Returns the Service through which this listener exposes the internal Service `name`.
    fn service(&self, name: &str) -> Option<&Service> {
        let name = names::listener_service(name, &self.listener.name);
        self.services.get(name.as_str()).copied()
    }

    /// Returns the host at which clients reach a server through this listener. Returns `None` until
    /// Kubernetes has set up the route to the server.
    ///
    /// `service_name` names the server's internal Service, and `port` is the port to which the
    /// clients connect. A host from the spec takes precedence over the address that Kubernetes
    /// assigns. For node ports and host ports, the assigned address is the IP of the node on which
    /// `pod` runs.
    fn host(
        &self,
        service_name: &str,
        is_name_server: bool,
        pod: Option<&str>,
        port: i32,
    ) -> Option<String> {
        let listener = self.listener;
        let configured_host = listener.host_of(service_name, is_name_server);
        let node_ip = || self.observed.pod(pod?)?.node_ip.clone();

        let listener_service = self.service(service_name);

        match listener.r#type {
            // A pod that was created before this listener was added opens the listener's ports only
            // when it restarts. Until then, these ports of its node may belong to another listener.
            ListenerType::HostPort => {
                let observed_pod = pod.and_then(|pod| self.observed.pod(pod));
                if observed_pod.is_some_and(|pod| pod.listener(&listener.name).is_none()) {
                    return None;
                }
                configured_host.or_else(node_ip)
            }
            // Wait until the Service really has the node port. If Kubernetes has rejected the port,
            // the port may belong to some other Service.
            ListenerType::NodePort => {
                let mut ports = listener_service?.spec.as_ref()?.ports.iter().flatten();
                if !ports.any(|service_port| service_port.node_port == Some(port)) {
                    return None;
                }
                configured_host.or_else(node_ip)
            }
            ListenerType::LoadBalancer => {
                let balancer = listener_service?.status.as_ref()?.load_balancer.as_ref()?;
                let ingress = balancer.ingress.as_ref()?.first()?;
                configured_host.or_else(|| ingress.ip.clone().or_else(|| ingress.hostname.clone()))
            }
            ListenerType::ClusterIP => {
                configured_host.or(listener_service?.spec.as_ref()?.cluster_ip.clone())
            }
        }
    }

    /// Resolves the addresses at which clients reach the name servers and brokers through this
    /// listener, and notes which addresses are still missing.
    fn addresses(&self, cluster: &ValidatedClusterSpec) -> ListenerAddresses {
        let listener = self.listener;
        let mut addresses = ListenerAddresses::default();
        let mut name_servers = Vec::new();

        for desired in desired_pods(cluster) {
            if desired.component == ClusterComponent::Broker {
                self.add_broker(&desired, &mut addresses);
                continue;
            }
            match self.name_server_address(&desired) {
                Some(address) if name_servers.contains(&address) => {}
                Some(address) => name_servers.push(address),
                None => self.note_missing(&desired.pod, &mut addresses),
            }
        }

        addresses.grpc_bootstrap = listener.grpc_bootstrap_port.and_then(|port| {
            let service_name = names::grpc_bootstrap(&cluster.name);
            let is_name_server = false;
            let host = self.host(&service_name, is_name_server, None, port)?;
            Some(host_port(&host, port))
        });
        addresses.name_servers = (!name_servers.is_empty()).then(|| name_servers.join(";"));
        addresses
    }

    /// The address of a name server. The name servers share a Service that is named after their
    /// StatefulSet.
    fn name_server_address(&self, desired: &DesiredPod) -> Option<String> {
        let port = self.listener.first_port.unwrap_or(NAME_SERVER_PORT);
        let is_name_server = true;
        let host = self.host(
            &desired.stateful_set,
            is_name_server,
            Some(&desired.pod),
            port,
        )?;
        Some(host_port(&host, port))
    }

    /// Adds to `addresses` the remoting and gRPC addresses at which this listener exposes a broker,
    /// or notes that they are missing.
    fn add_broker(&self, desired: &DesiredPod, addresses: &mut ListenerAddresses) {
        let pod = &desired.pod;

        // Without `firstPort`, every broker has the standard ports. With it, each broker has its
        // own ports in a range that begins there.
        let (port, grpc_port) = if self.listener.first_port.is_none() {
            (BROKER_PORT, BROKER_GRPC_PORT)
        } else if let Some(ports) = numbered_ports(self.listener, desired.group, desired.ordinal) {
            (ports.main, ports.grpc)
        } else {
            // The listener's port range has no room for this broker, which happens only to a
            // broker that is being removed.
            return;
        };

        // Each broker has a Service that is named after its pod.
        let service_name = pod;
        let is_name_server = false;
        let Some(host) = self.host(service_name, is_name_server, Some(pod), port) else {
            self.note_missing(pod, addresses);

            // If the broker's Service exists, it is merely not up to date, so clients can still use
            // the address that was published earlier. Marking the broker as pending keeps that
            // address published.
            if self.service(pod).is_some() {
                addresses.pending.insert(pod.clone());
            }
            return;
        };

        addresses
            .brokers
            .insert(pod.clone(), host_port(&host, port));
        addresses
            .grpc
            .insert(pod.clone(), host_port(&host, grpc_port));
    }

    /// Notes that `pod` has no address yet. Only the first such pod is reported.
    fn note_missing(&self, pod: &str, addresses: &mut ListenerAddresses) {
        let listener_name = &self.listener.name;
        let describe = || format!("{pod} has no address of the listener {listener_name} yet");
        addresses.missing.get_or_insert_with(describe);
    }
}

/// Returns the address table for the name servers. For each listener, the table maps a broker's
/// registered address to the address that clients use. Brokers also look up the gRPC addresses in
/// this table.
///
/// A value of `None` tells the caller to keep the entry that the name servers already have. The
/// brokers in [`ListenerAddresses::pending`] get this value.
pub fn address_mapping(observed: &ObservedCluster) -> BTreeMap<String, Option<String>> {
    let mut table = BTreeMap::new();
    for (listener, addresses) in &observed.listeners {
        for (port, address_by_pod) in [
            (BROKER_PORT, &addresses.brokers),
            (BROKER_GRPC_PORT, &addresses.grpc),
        ] {
            for pod in address_by_pod.keys().chain(&addresses.pending) {
                let Some(ip) = observed.broker_ips.get(pod) else {
                    continue;
                };
                let key = external_address_key(listener, &host_port(ip, port));
                table.insert(key, address_by_pod.get(pod).cloned());
            }
        }
    }
    table
}

/// Returns the pod and the IP of each name server that has responded to the operator. These are the
/// name servers to which the operator can send the address table.
pub fn name_servers<'a>(
    cluster: &ValidatedClusterSpec,
    observed: &'a ObservedCluster,
) -> Vec<(&'a ObservedPod, &'a str)> {
    desired_pods(cluster)
        .into_iter()
        .filter(|desired| desired.component == ClusterComponent::NameServer)
        .filter_map(|desired| {
            let pod = observed.pod(&desired.pod)?;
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

    fn listening(mut listener: Value) -> ValidatedClusterSpec {
        listener["name"] = json!("public");
        cluster(json!({"mode": "2m-2s-async", "broker": {"groups": 1}, "listeners": [listener]}))
    }

    fn found(listener: Value) -> ListenerAddresses {
        let cluster = listening(listener);
        let mut observed = healthy(&cluster);
        for pod in &mut observed.pods {
            pod.node_ip = Some(format!("192.0.2.{}", names::ordinal_of(&pod.name).unwrap()));
        }
        let mut services = build(&cluster).services;
        for service in &mut services {
            let status = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}});
            service.status = serde_json::from_value(status).unwrap();
            service.spec.as_mut().unwrap().cluster_ip = Some("10.96.1.1".to_owned());
        }
        addresses(&cluster, &observed, &services)
            .remove("public")
            .unwrap()
    }

    #[test]
    fn each_type_and_host_has_its_addresses() {
        let own = json!([{"pod": "demo-broker-0-1", "host": "b.example.org"}]);
        // Each case expects the addresses of the name servers, of the second broker, and of the
        // gRPC bootstrap Service.
        for (listener, expected) in [
            (
                json!({"type": "NodePort", "firstPort": 30000}),
                "192.0.2.1:30000;192.0.2.0:30000 192.0.2.1:30006 192.0.2.0:30002;192.0.2.1:30005",
            ),
            (
                json!({"type": "NodePort", "firstPort": 30000, "host": "mq"}),
                "mq:30000 mq:30006 mq:30002",
            ),
            (
                json!({"type": "NodePort", "firstPort": 30001, "host": "mq", "grpcBootstrapPort": 30000, "brokers": own}),
                "mq:30001 b.example.org:30007 mq:30000",
            ),
            (
                json!({"type": "ClusterIP", "firstPort": 9000, "host": "mq"}),
                "mq:9000 mq:9006 mq:9002",
            ),
            (
                json!({"type": "ClusterIP", "grpcBootstrapPort": 443}),
                "10.96.1.1:9876 10.96.1.1:10911 10.96.1.1:443",
            ),
            (
                json!({"type": "LoadBalancer", "host": "mq", "grpcBootstrapPort": 443}),
                "mq:9876 203.0.113.1:10911 203.0.113.1:443",
            ),
            (
                json!({"type": "LoadBalancer", "host": "{name}.mq", "grpcBootstrapPort": 443}),
                "demo-namesrv.mq:9876 demo-broker-0-1.mq:10911 demo-grpc.mq:443",
            ),
            (
                json!({"type": "HostPort", "brokers": own}),
                "192.0.2.1:9876;192.0.2.0:9876 b.example.org:10911 192.0.2.0:8081",
            ),
        ] {
            let found = found(listener.clone());
            let broker = &found.brokers["demo-broker-0-1"];
            let grpc = found.grpc_endpoints();
            let all = [
                found.name_servers.clone().unwrap(),
                broker.clone(),
                grpc.unwrap(),
            ];
            assert_eq!(
                (&*all.join(" "), found.missing),
                (expected, None),
                "{listener}"
            );
        }
    }

    #[test]
    fn a_host_port_is_not_published_for_a_pod_that_lacks_its_listener() {
        let cluster = listening(json!({"type": "HostPort", "host": "{name}.mq"}));
        let mut observed = healthy(&cluster);
        observed.pods.last_mut().unwrap().listeners.clear();
        let found = &addresses(&cluster, &observed, &[])["public"];
        assert_eq!(Vec::from_iter(found.brokers.keys()), ["demo-broker-0-1"]);
    }

    #[test]
    fn a_load_balancer_without_an_address_is_waited_for() {
        let cluster = listening(json!({"type": "LoadBalancer", "host": "{name}.mq"}));
        let found = addresses(&cluster, &healthy(&cluster), &build(&cluster).services);
        assert!(found["public"].brokers.is_empty());
        let missing = found["public"].missing.as_ref().unwrap();
        assert!(missing.ends_with("has no address of the listener public yet"));
    }
}
