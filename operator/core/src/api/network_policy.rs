//! The NetworkPolicy that the operator creates for a cluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use k8s_openapi::api::networking::v1::{NetworkPolicyEgressRule, NetworkPolicyPeer};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// A NetworkPolicy for the cluster's pods. Connections that it does not allow are blocked.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicySpec {
    /// The peers that may connect as clients, in the format of a NetworkPolicy's `from` list.
    /// Default: all peers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub clients: Vec<NetworkPolicyPeer>,
    /// The peers that may connect to the console. Default: the same peers as in `clients`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub console_clients: Vec<NetworkPolicyPeer>,
    /// The peers that may connect to the metrics ports and to the backup sidecars. Default: all
    /// peers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub metrics_clients: Vec<NetworkPolicyPeer>,
    /// Restricts outgoing connections, so that the pods can reach only DNS and the other pods of
    /// the cluster. Set `egress: {}` to enable this restriction. You need this field in a namespace
    /// that denies egress by default. Default: the policy does not cover egress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub egress: Option<NetworkPolicyEgressSpec>,
}

/// The destinations to which the pods may connect.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicyEgressSpec {
    /// Additional egress rules in the format of a NetworkPolicy, for example to reach the object
    /// store that holds the backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub additional_rules: Vec<NetworkPolicyEgressRule>,
}
