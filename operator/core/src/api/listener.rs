//! Listeners: ports of name servers and brokers with their own addresses and TLS mode.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::security::SecurityEnforcementMode;

/// The maximum number of listeners in a cluster.
pub const MAX_LISTENERS: usize = 4;
/// The maximum length of a listener's name. The name is appended to Service names, which are
/// limited to 63 characters.
pub const MAX_LISTENER_NAME_LENGTH: usize = 8;
/// The number of ports that a broker needs: the remoting port, the VIP channel port and the gRPC
/// port.
pub const PORTS_PER_BROKER: i32 = 3;
/// A placeholder in `host`. It is replaced by the name of the internal Service that the host leads
/// to: a broker's Service (named after its pod), the name servers' Service, or the gRPC bootstrap
/// Service.
pub(crate) const NAME_PLACEHOLDER: &str = "{name}";
/// A placeholder in annotation values. It stands for the host of the Service.
pub(crate) const HOST_PLACEHOLDER: &str = "{host}";

/// An additional entry point to the name servers and brokers. Clients that connect through a
/// listener receive routes with that listener's addresses.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new("self.name != 'nodes'").field_path(".name")
        .message("the listener name nodes is reserved for the operator"),
    validation = Rule::new("self.type != 'NodePort' || has(self.firstPort)").field_path(".firstPort")
        .message("type NodePort requires firstPort, which is the first node port that this listener may use"),
    validation = Rule::new("!has(self.firstPort) || self.type == 'NodePort' || self.type == 'ClusterIP' && has(self.host)").field_path(".firstPort")
        .message("firstPort requires type NodePort, or type ClusterIP with host set to your proxy"),
    validation = Rule::new("!has(self.externalTrafficPolicy) || self.type in ['NodePort', 'LoadBalancer']").field_path(".externalTrafficPolicy")
        .message("externalTrafficPolicy requires type NodePort or LoadBalancer"),
    validation = Rule::new("!has(self.ipFamilyPolicy) || self.type != 'HostPort'").field_path(".ipFamilyPolicy")
        .message("ipFamilyPolicy applies to Services, and a HostPort listener has no Services"),
    validation = Rule::new("!has(self.grpcBootstrapPort) || self.type in ['LoadBalancer', 'ClusterIP'] || self.type == 'NodePort' && has(self.host)").field_path(".grpcBootstrapPort")
        .message("grpcBootstrapPort requires type LoadBalancer, type ClusterIP, or type NodePort with host; otherwise, use the broker IPs that the status lists"),
)]
#[serde(rename_all = "camelCase")]
pub struct ListenerSpec {
    /// The name of the listener: up to eight lowercase letters and digits. It is appended to the
    /// names of the listener's Services.
    #[schemars(length(min = 1, max = MAX_LISTENER_NAME_LENGTH), regex(pattern = r"^[a-z][a-z0-9]*$"))]
    pub name: String,
    /// How clients reach the pods. With NodePort, they connect to node ports. With LoadBalancer,
    /// each broker gets its own load balancer, and the name servers share one. With HostPort,
    /// clients connect to the standard ports on the nodes where the pods run. With ClusterIP, they
    /// connect to the addresses of Services, or through your own proxy.
    pub r#type: ListenerType,
    /// The TLS mode of this listener. Set `tls: {}` to reject clients that do not use TLS. This
    /// field requires `security.tls`, which provides the certificate. Default: the mode in
    /// `security.tls.mode`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub tls: Option<ListenerTlsSpec>,
    /// The host name or IP address that is advertised to clients. Each broker needs a distinct
    /// address, so brokers use this host only if it contains `{name}` or if you set `firstPort`.
    /// Otherwise, only the name servers use it. An example is `{name}.mq.example.org`. For a
    /// broker, `{name}` is replaced by the pod name (demo-broker-0-0). For the name servers, it is
    /// replaced by the StatefulSet name (demo-namesrv). Default: the address of the node, load
    /// balancer or Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 190),
        regex(pattern = r"^([a-z0-9-]*[{]name[}][a-z0-9-]*\.)?[a-zA-Z0-9.:-]+$")
    )]
    pub host: Option<String>,
    /// The first port of the range to which clients connect. The name servers use this port. The
    /// broker groups use the ports that follow, in the order of their group numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65500))]
    pub first_port: Option<i32>,
    /// The number of ports that are reserved for each broker group if `firstPort` is set. Each
    /// broker needs three ports. Changing this value moves the brokers to different ports.
    #[serde(default = "default_ports_per_group")]
    #[schemars(range(min = 3, max = 27))]
    pub ports_per_group: i32,
    /// Annotations for the listener's Services. In a value, `{host}` is replaced by the advertised
    /// host of the Service. A Service without a host does not get the annotations that contain
    /// `{host}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
    /// Hosts and annotations for individual brokers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 256),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["pod"])
    )]
    pub brokers: Vec<ListenerBrokerSpec>,
    /// The `loadBalancerClass` of the listener's Services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub load_balancer_class: Option<String>,
    /// The client networks that the load balancers accept, such as 203.0.113.0/24. Default: all
    /// addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 50)))]
    pub load_balancer_source_ranges: Vec<String>,
    /// The `externalTrafficPolicy` of the listener's Services. With Local, brokers see the IP
    /// addresses of clients, but a pod is reachable only through the node on which it runs.
    /// Default: Cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_traffic_policy: Option<ExternalTrafficPolicy>,
    /// The `ipFamilyPolicy` of the listener's Services. Default: SingleStack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<IpFamilyPolicy>,
    /// Creates an additional Service on this port, which forwards to any ready broker. gRPC clients
    /// connect to it to discover all brokers. Default: no such Service; gRPC clients use the IP
    /// addresses of several brokers, or the host name of the first broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub grpc_bootstrap_port: Option<i32>,
}

/// Reserves ports for three brokers. The default must not depend on the size of the groups, because
/// resizing them would then move the ports.
fn default_ports_per_group() -> i32 {
    3 * PORTS_PER_BROKER
}

impl ListenerSpec {
    pub(crate) fn broker(&self, pod: &str) -> Option<&ListenerBrokerSpec> {
        self.brokers.iter().find(|broker| broker.pod == pod)
    }

    /// Returns the host that the spec configures for the broker pod or the Service called `name`,
    /// or `None` if no configured host applies to it.
    ///
    /// `is_name_server` says whether `name` is the Service of the name servers.
    pub(crate) fn host_of(&self, name: &str, is_name_server: bool) -> Option<String> {
        if let Some(host) = self.broker(name).and_then(|broker| broker.host.clone()) {
            return Some(host);
        }

        // Each broker needs a distinct address. Brokers can therefore use the listener's host only
        // if each has its own ports, or if the host contains the broker's name.
        let host = self.host.as_ref()?;
        let applies =
            is_name_server || self.first_port.is_some() || host.contains(NAME_PLACEHOLDER);
        applies.then(|| host.replace(NAME_PLACEHOLDER, name))
    }

    /// Returns the host names that a certificate must cover for this listener. A host with `{name}`
    /// becomes a wildcard name.
    pub(crate) fn certificate_hosts(&self) -> impl Iterator<Item = String> {
        let shared = self.host.iter().map(|host| match host.split_once('.') {
            Some((first, domain)) if first.contains(NAME_PLACEHOLDER) => format!("*.{domain}"),
            _ => host.clone(),
        });
        shared.chain(self.brokers.iter().filter_map(|broker| broker.host.clone()))
    }
}

/// The TLS settings of one listener.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq)]
pub struct ListenerTlsSpec {
    /// With Enforcing (the default), the listener rejects clients that do not use TLS. With
    /// Permissive, it accepts clients with and without TLS.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
}

/// Settings for one broker that override or extend the settings of the listener.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct ListenerBrokerSpec {
    /// The name of the broker's pod, such as demo-broker-0-0. The pod does not have to exist yet.
    #[schemars(length(min = 1, max = 63))]
    pub pod: String,
    /// The host name or IP address that is advertised to clients for this broker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253), regex(pattern = r"^[a-zA-Z0-9.:-]+$"))]
    pub host: Option<String>,
    /// Additional annotations for this broker's Service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
}

/// Where the clients of a listener connect.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ListenerStatus {
    /// The name of the listener.
    pub name: String,
    /// The name server addresses for remoting clients, separated by `;`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_servers: Option<String>,
    /// The addresses for gRPC clients, separated by `;`.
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
    /// Returns the value as it is written in a Service spec.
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
    /// Returns the value as it is written in a Service spec.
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
