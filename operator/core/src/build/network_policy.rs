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
use crate::api;
use crate::validate::ValidatedClusterSpec;

/// The label that Kubernetes sets on every namespace. Its value is the namespace's name.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
const DNS_PORT: i32 = 53;
/// The port on which OpenShift's DNS pods listen. This port must be allowed explicitly, because a
/// NetworkPolicy applies to a Service's target port, not to the port that clients connect to.
const OPENSHIFT_DNS_PORT: i32 = 5353;

/// Builds the NetworkPolicy, if the spec requests one.
///
/// The policy allows clients, the other pods of the cluster, the operator, and metrics scrapers.
/// Probes need no rule, because they come from the node, which every policy allows.
pub(super) fn build(cluster: &ValidatedClusterSpec) -> Option<NetworkPolicy> {
    let spec = cluster.network_policy.as_ref()?;
    let pods = selector(&cluster.name, None, None);
    let members = NetworkPolicyPeer {
        pod_selector: Some(matching(pods.clone())),
        ..NetworkPolicyPeer::default()
    };

    let ingress = ingress_rules(cluster, spec, members.clone());
    let egress = spec
        .egress
        .as_ref()
        .map(|egress| egress_rules(egress, members));
    let mut policy_types = vec!["Ingress".to_owned()];
    if egress.is_some() {
        policy_types.push("Egress".to_owned());
    }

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

/// Returns the rules for incoming connections. `members` selects the cluster's own pods.
fn ingress_rules(
    cluster: &ValidatedClusterSpec,
    spec: &api::NetworkPolicySpec,
    members: NetworkPolicyPeer,
) -> Vec<NetworkPolicyIngressRule> {
    // The operator's pods are selected by the namespace in which they run.
    let namespace_label = (
        NAMESPACE_NAME.to_owned(),
        cluster.operator_namespace.clone(),
    );
    let operator = [NetworkPolicyPeer {
        namespace_selector: Some(matching(BTreeMap::from([namespace_label]))),
        ..NetworkPolicyPeer::default()
    }];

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

    // The cluster's own pods may connect to all ports. Clients and metrics clients may connect only
    // to their respective ports, and the operator to both sets of ports.
    let mut rules = vec![
        NetworkPolicyIngressRule {
            from: Some(vec![members]),
            ports: None,
        },
        allow(&spec.clients, &operator, &client_ports),
        allow(&spec.metrics_clients, &operator, &metrics_ports),
    ];
    if cluster.console.is_some() {
        // Without `consoleClients`, the console is open to the same peers as the client ports.
        rules.push(match spec.console_clients.as_slice() {
            [] => allow(&spec.clients, &operator, &[CONSOLE_PORT]),
            peers => {
                let no_extra_peers = &[];
                allow(peers, no_extra_peers, &[CONSOLE_PORT])
            }
        });
    }
    rules
}

/// Returns a rule that opens `tcp_ports` to `peers` and `extra_peers`. If `peers` is empty, the
/// rule opens the ports to everyone.
fn allow(
    peers: &[NetworkPolicyPeer],
    extra_peers: &[NetworkPolicyPeer],
    tcp_ports: &[i32],
) -> NetworkPolicyIngressRule {
    NetworkPolicyIngressRule {
        from: (!peers.is_empty()).then(|| [peers, extra_peers].concat()),
        ports: Some(ports("TCP", tcp_ports)),
    }
}

/// Returns the rules for outgoing connections. `members` selects the cluster's own pods.
fn egress_rules(
    spec: &api::NetworkPolicyEgressSpec,
    members: NetworkPolicyPeer,
) -> Vec<NetworkPolicyEgressRule> {
    let dns_ports = ["UDP", "TCP"].map(|protocol| ports(protocol, &[DNS_PORT, OPENSHIFT_DNS_PORT]));
    let mut rules = vec![
        NetworkPolicyEgressRule {
            to: Some(vec![members]),
            ports: None,
        },
        // Any destination is allowed, because the DNS server may be a pod or a cache on the node.
        NetworkPolicyEgressRule {
            to: None,
            ports: Some(dns_ports.concat()),
        },
    ];
    rules.extend_from_slice(&spec.additional_rules);
    rules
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
