//! The NetworkPolicy that the operator makes for a cluster.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use k8s_openapi::api::networking::v1::{NetworkPolicyEgressRule, NetworkPolicyPeer};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// A NetworkPolicy for the pods. Other connections to them are then refused.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicySpec {
    /// Who may connect as a client, as in a NetworkPolicy. Default: everybody.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub clients: Vec<NetworkPolicyPeer>,
    /// Who may connect to the console. Default: the same as clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub console_clients: Vec<NetworkPolicyPeer>,
    /// Who may connect to the ports for metrics and to the backup sidecars. Default: everybody.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub metrics_clients: Vec<NetworkPolicyPeer>,
    /// Limits the pods' own connections to DNS and to each other; `egress: {}` is enough. A
    /// namespace that denies egress by default needs it. Default: the policy says nothing about
    /// egress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub egress: Option<NetworkPolicyEgressSpec>,
}

/// Where the pods may connect.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct NetworkPolicyEgressSpec {
    /// Egress rules as in a NetworkPolicy, for example for the object store with the backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub additional_rules: Vec<NetworkPolicyEgressRule>,
}
