//! The NetworkPolicy of a cluster's pods.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{
    NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    NetworkPolicySpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    BACKUP_PORT, BROKER_GRPC_EXTERNAL_PORT, BROKER_GRPC_PORT, BROKER_HTTP_PORT, BROKER_PORT,
    BROKER_VIP_PORT, CONSOLE_PORT, NAME_SERVER_EXTERNAL_PORT, NAME_SERVER_HTTP_PORT,
    NAME_SERVER_PORT, meta, names, selector,
};
use crate::validate::ValidatedClusterSpec;

/// The label with which Kubernetes marks every namespace.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// Admits clients, the other pods of the cluster, the operator, and readers of metrics. Probes come
/// from the node, which every policy admits.
pub(super) fn build(cluster: &ValidatedClusterSpec) -> Option<NetworkPolicy> {
    if !cluster.network_policy.enabled {
        return None;
    }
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
    if cluster.access.is_some() {
        client_ports.extend([NAME_SERVER_EXTERNAL_PORT, BROKER_GRPC_EXTERNAL_PORT]);
    }
    if cluster.console.is_some() {
        client_ports.push(CONSOLE_PORT);
    }
    let mut metrics_ports = vec![NAME_SERVER_HTTP_PORT, BROKER_HTTP_PORT];
    if cluster.broker.backup.is_some() {
        metrics_ports.push(BACKUP_PORT);
    }
    // No peer means everybody.
    let clients = match cluster.network_policy.clients.as_slice() {
        [] => None,
        some => Some([some, &[operator]].concat()),
    };
    Some(NetworkPolicy {
        metadata: meta(cluster, names::network_policy(&cluster.name), None, None),
        spec: Some(NetworkPolicySpec {
            pod_selector: Some(matching(pods)),
            policy_types: Some(vec!["Ingress".to_owned()]),
            ingress: Some(vec![
                NetworkPolicyIngressRule {
                    from: Some(vec![members]),
                    ports: None,
                },
                NetworkPolicyIngressRule {
                    from: clients,
                    ports: Some(ports(&client_ports)),
                },
                NetworkPolicyIngressRule {
                    from: None,
                    ports: Some(ports(&metrics_ports)),
                },
            ]),
            egress: None,
        }),
    })
}

fn matching(labels: BTreeMap<String, String>) -> LabelSelector {
    LabelSelector {
        match_labels: Some(labels),
        ..LabelSelector::default()
    }
}

fn ports(ports: &[i32]) -> Vec<NetworkPolicyPort> {
    let port = |port: &i32| NetworkPolicyPort {
        port: Some(IntOrString::Int(*port)),
        protocol: Some("TCP".to_owned()),
        end_port: None,
    };
    ports.iter().map(port).collect()
}
