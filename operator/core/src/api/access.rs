//! Access for clients outside of the Kubernetes cluster.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How clients outside of the Kubernetes cluster reach name servers and brokers. Clients inside are
/// not affected.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("self.type != 'NodePort' || has(self.firstPort)").field_path(".firstPort")
        .message("NodePort needs firstPort: the first of the node ports that this cluster may use"),
    validation = Rule::new("!has(self.host) || (self.type in ['NodePort', 'ClusterIP'] && has(self.firstPort))").field_path(".host")
        .message("host goes with NodePort or ClusterIP, and with firstPort; the other types find the addresses themselves"),
    validation = Rule::new("!has(self.externalTrafficPolicy) || self.type in ['NodePort', 'LoadBalancer']").field_path(".externalTrafficPolicy")
        .message("externalTrafficPolicy goes with NodePort or LoadBalancer"),
    validation = Rule::new("!has(self.ipFamilyPolicy) || self.type in ['NodePort', 'LoadBalancer']").field_path(".ipFamilyPolicy")
        .message("ipFamilyPolicy goes with NodePort or LoadBalancer"),
    validation = Rule::new("!has(self.grpcBootstrapPort) || has(self.host) || self.type == 'LoadBalancer'").field_path(".grpcBootstrapPort")
        .message("grpcBootstrapPort goes with host or LoadBalancer; otherwise the status lists the IPs of several brokers"),
)]
#[serde(rename_all = "camelCase")]
pub struct ExternalAccessSpec {
    /// NodePort: through ports of the nodes. LoadBalancer: each broker gets one, and the name
    /// servers one together. HostPort: through the standard ports of the nodes on which the pods
    /// run. ClusterIP: through the addresses of the Services, if your network routes them, or
    /// through a proxy of yours, if host is set.
    pub r#type: ExternalAccessType,
    /// A name or IP that leads to all nodes, or to your proxy. Default for NodePort: the node of
    /// each pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = r"^[a-zA-Z0-9.:-]+$"))]
    pub host: Option<String>,
    /// The first port that clients use. It belongs to the name servers, and each broker group has
    /// the next 27.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65500))]
    pub first_port: Option<i32>,
    /// Annotations of the Services, for example for load balancers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
    /// Class of the load balancers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub load_balancer_class: Option<String>,
    /// Clients that the load balancers admit, such as 203.0.113.0/24. Default: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 50)))]
    pub load_balancer_source_ranges: Vec<String>,
    /// As in a Service. With Local, brokers see the IPs of clients, and only the node of a pod
    /// leads to it. Default: Cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<ExternalTrafficPolicy>,
    /// As in a Service. Default: SingleStack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<IpFamilyPolicy>,
    /// A port of host, or of one more load balancer, that leads to any ready broker. Clients that
    /// speak gRPC find all brokers from there. Default: none; they get the IPs of several brokers,
    /// or the name of the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub grpc_bootstrap_port: Option<i32>,
}

/// `externalTrafficPolicy` of a Service.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExternalTrafficPolicy {
    Cluster,
    Local,
}

impl ExternalTrafficPolicy {
    /// The value for a Service.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "Cluster",
            Self::Local => "Local",
        }
    }
}

/// `ipFamilyPolicy` of a Service.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpFamilyPolicy {
    SingleStack,
    PreferDualStack,
    RequireDualStack,
}

impl IpFamilyPolicy {
    /// The value for a Service.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SingleStack => "SingleStack",
            Self::PreferDualStack => "PreferDualStack",
            Self::RequireDualStack => "RequireDualStack",
        }
    }
}

/// How clients outside of the Kubernetes cluster reach the pods.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExternalAccessType {
    NodePort,
    LoadBalancer,
    HostPort,
    ClusterIP,
}
