//! Listeners: ports of name servers and brokers with their own addresses and TLS mode.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::security::SecurityEnforcementMode;

/// The most listeners of a cluster.
pub const MAX_LISTENERS: usize = 4;
/// The longest name of a listener. It ends the names of Services, which may have 63 characters.
pub const MAX_LISTENER_NAME_LENGTH: usize = 8;
/// The remoting port, the VIP channel port and the gRPC port.
pub const PORTS_PER_BROKER: i32 = 3;
/// In `host`: stands for a broker's pod, or for the Service of the name servers or of gRPC.
pub(crate) const NAME_PLACEHOLDER: &str = "{name}";
/// In the value of an annotation: stands for the host of the Service.
pub(crate) const HOST_PLACEHOLDER: &str = "{host}";

/// One more way to the name servers and brokers. Its clients get routes with its own addresses.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("self.name != 'nodes'").field_path(".name")
        .message("the name nodes belongs to the operator"),
    validation = Rule::new("self.type != 'NodePort' || has(self.firstPort)").field_path(".firstPort")
        .message("NodePort needs firstPort: the first of the node ports that this listener may use"),
    validation = Rule::new("!has(self.firstPort) || self.type == 'NodePort' || self.type == 'ClusterIP' && has(self.host)").field_path(".firstPort")
        .message("firstPort goes with NodePort, or with ClusterIP and the host of your proxy"),
    validation = Rule::new("!has(self.externalTrafficPolicy) || self.type in ['NodePort', 'LoadBalancer']").field_path(".externalTrafficPolicy")
        .message("externalTrafficPolicy goes with NodePort or LoadBalancer"),
    validation = Rule::new("!has(self.ipFamilyPolicy) || self.type != 'HostPort'").field_path(".ipFamilyPolicy")
        .message("ipFamilyPolicy is for Services, and HostPort has none"),
    validation = Rule::new("!has(self.grpcBootstrapPort) || self.type in ['LoadBalancer', 'ClusterIP'] || self.type == 'NodePort' && has(self.host)").field_path(".grpcBootstrapPort")
        .message("grpcBootstrapPort goes with LoadBalancer, ClusterIP, or NodePort and host; otherwise the status lists the IPs of several brokers"),
)]
#[serde(rename_all = "camelCase")]
pub struct ListenerSpec {
    /// Up to eight lower-case letters and digits. The names of its Services end with it.
    #[schemars(length(min = 1, max = MAX_LISTENER_NAME_LENGTH), regex(pattern = r"^[a-z][a-z0-9]*$"))]
    pub name: String,
    /// NodePort: through ports of the nodes. LoadBalancer: each broker gets one, and the name
    /// servers one together. HostPort: through the standard ports of the nodes on which the pods
    /// run. ClusterIP: through the addresses of Services, or through a proxy of yours.
    pub r#type: ListenerType,
    /// Whether this listener refuses clients without TLS; `tls: {}` does. It needs security.tls,
    /// which has the certificate. Default: as security.tls.mode says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub tls: Option<ListenerTlsSpec>,
    /// The name or IP that clients are told. In `{name}.mq.example.org`, each broker puts the name
    /// of its pod, and the name servers that of their StatefulSet. Without `{name}` and without
    /// firstPort, it is only for the name servers. Default: the address of the node, load balancer
    /// or Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 190),
        regex(pattern = r"^([a-z0-9-]*[{]name[}][a-z0-9-]*\.)?[a-zA-Z0-9.:-]+$")
    )]
    pub host: Option<String>,
    /// The first port that clients use. It belongs to the name servers, and the ports of the broker
    /// groups follow in the order of their numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65500))]
    pub first_port: Option<i32>,
    /// With firstPort: the ports that each group number has, three for each broker. A change gives
    /// the brokers other ports.
    #[serde(default = "default_ports_per_group")]
    #[schemars(range(min = 3, max = 27))]
    pub ports_per_group: i32,
    /// Annotations of the Services. In a value, `{host}` stands for the host of the Service; one
    /// that has none does not get this annotation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
    /// Hosts and annotations of single brokers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["pod"])
    )]
    pub brokers: Vec<ListenerBrokerSpec>,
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
    /// The port of one more Service, which leads to any ready broker. Clients that speak gRPC find
    /// all brokers from there. Default: none; they get the IPs of several brokers, or the name of
    /// the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub grpc_bootstrap_port: Option<i32>,
}

/// Room for three brokers. It must not follow the size of the groups, or ports would move with it.
fn default_ports_per_group() -> i32 {
    3 * PORTS_PER_BROKER
}

impl ListenerSpec {
    pub(crate) fn broker(&self, pod: &str) -> Option<&ListenerBrokerSpec> {
        self.brokers.iter().find(|broker| broker.pod == pod)
    }

    /// The host that the spec has for a broker's pod, or for a Service with this name.
    /// `is_name_server`: it is the one of the name servers.
    pub(crate) fn host_of(&self, name: &str, is_name_server: bool) -> Option<String> {
        let is_for_it = |host: &&String| {
            is_name_server || self.first_port.is_some() || host.contains(NAME_PLACEHOLDER)
        };
        let own = self.broker(name).and_then(|broker| broker.host.clone());
        own.or_else(|| {
            Some(
                self.host
                    .as_ref()
                    .filter(is_for_it)?
                    .replace(NAME_PLACEHOLDER, name),
            )
        })
    }

    /// The names that a certificate needs for this listener. A wildcard covers `{name}`.
    pub(crate) fn certificate_hosts(&self) -> impl Iterator<Item = String> {
        let shared = self.host.iter().map(|host| match host.split_once('.') {
            Some((first, domain)) if first.contains(NAME_PLACEHOLDER) => format!("*.{domain}"),
            _ => host.clone(),
        });
        shared.chain(self.brokers.iter().filter_map(|broker| broker.host.clone()))
    }
}

/// TLS of one listener.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub struct ListenerTlsSpec {
    /// Enforcing (the default): clients without TLS are refused. Permissive: both are accepted.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
}

/// What one broker has instead of, or beside, the settings of its listener.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct ListenerBrokerSpec {
    /// The broker's pod, such as demo-broker-0-0. It need not exist yet.
    #[schemars(length(min = 1, max = 63))]
    pub pod: String,
    /// The name or IP that clients are told for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = r"^[a-zA-Z0-9.:-]+$"))]
    pub host: Option<String>,
    /// More annotations of its Service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
}

/// Where the clients of a listener connect.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ListenerStatus {
    /// Name of the listener.
    pub name: String,
    /// The name servers, for remoting clients. Several addresses are separated by `;`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_servers: Option<String>,
    /// For clients that speak gRPC. Several addresses are separated by `;`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc: Option<String>,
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

/// How the clients of a listener reach the pods.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerType {
    NodePort,
    LoadBalancer,
    HostPort,
    ClusterIP,
}
