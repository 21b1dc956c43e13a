//! The NetworkPolicy of a cluster's pods.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    BACKUP_PORT, BROKER_GRPC_PORT, BROKER_HTTP_PORT, BROKER_PORT, BROKER_VIP_PORT, CONSOLE_PORT,
    NAME_SERVER_HTTP_PORT, NAME_SERVER_PORT, listeners, meta, names, selector,
};
use crate::validate::ValidatedClusterSpec;

/// The label with which Kubernetes marks every namespace.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
const DNS_PORT: i32 = 53;
/// A policy sees the port behind a Service, and the DNS pods of OpenShift listen on this one.
const OPENSHIFT_DNS_PORT: i32 = 5353;

/// Admits clients, the other pods of the cluster, the operator, and readers of metrics. Probes come
/// from the node, which every policy admits.
pub(super) fn build(cluster: &ValidatedClusterSpec) -> Option<NetworkPolicy> {
    let spec = cluster.network_policy.as_ref()?;
    let pods = selector(&cluster.name, None, None);
    let members = NetworkPolicyPeer {
        pod_selector: Some(matching(pods.clone())),
        ..NetworkPolicyPeer::default()
    };
    let namespace = (
        NAMESPACE_NAME.to_owned(),
        cluster.operator_namespace.clone(),
    );
    let operator = NetworkPolicyPeer {
        namespace_selector: Some(matching(BTreeMap::from([namespace]))),
        ..NetworkPolicyPeer::default()
    };
    let mut client_ports = vec![
        NAME_SERVER_PORT,
        BROKER_PORT,
        BROKER_VIP_PORT,
        BROKER_GRPC_PORT,
    ];
    client_ports.extend(listeners::admitted_ports(cluster));
    let mut metrics_ports = vec![NAME_SERVER_HTTP_PORT, BROKER_HTTP_PORT];
    if cluster.broker.backup.is_some() {
        metrics_ports.push(BACKUP_PORT);
    }
    // No peer means everybody.
    let admit = |peers: &[NetworkPolicyPeer], also: &[NetworkPolicyPeer], open: &[i32]| {
        NetworkPolicyIngressRule {
            from: (!peers.is_empty()).then(|| [peers, also].concat()),
            ports: Some(ports("TCP", open)),
        }
    };
    let operator = [operator];
    let mut ingress = vec![
        NetworkPolicyIngressRule {
            from: Some(vec![members.clone()]),
            ports: None,
        },
        admit(&spec.clients, &operator, &client_ports),
        admit(&spec.metrics_clients, &operator, &metrics_ports),
    ];
    if cluster.console.is_some() {
        ingress.push(match spec.console_clients.as_slice() {
            [] => admit(&spec.clients, &operator, &[CONSOLE_PORT]),
            peers => admit(peers, &[], &[CONSOLE_PORT]),
        });
    }
    let egress = spec.egress.as_ref().map(|egress| {
        let dns = ["UDP", "TCP"].map(|protocol| ports(protocol, &[DNS_PORT, OPENSHIFT_DNS_PORT]));
        let own = [
            NetworkPolicyEgressRule {
                to: Some(vec![members]),
                ports: None,
            },
            // The DNS server may be a pod, or a cache on the node.
            NetworkPolicyEgressRule {
                to: None,
                ports: Some(dns.concat()),
            },
        ];
        [&own, egress.additional_rules.as_slice()].concat()
    });
    let mut policy_types = vec!["Ingress".to_owned()];
    policy_types.extend(egress.as_ref().map(|_| "Egress".to_owned()));
    Some(NetworkPolicy {
        metadata: meta(cluster, names::network_policy(&cluster.name), None, None),
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(matching(pods)),
            policy_types: Some(policy_types),
            ingress: Some(ingress),
            egress,
        }),
    })
}

fn matching(labels: BTreeMap<String, String>) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels),
        ..LabelSelector::default()
    }
}

fn ports(protocol: &str, ports: &[i32]) -> Vec<NetworkPolicyPort> {
    let port = |port: &i32| NetworkPolicyPort {
        port: Some(IntOrString::Int(*port)),
        protocol: Some(protocol.to_owned()),
        end_port: None,
    };
    ports.iter().map(port).collect()
}
