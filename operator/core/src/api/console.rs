//! The console that the operator runs for a cluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::pod::PodOverrides;
use super::secret_reference::SecretReference;

/// The web console of the cluster. Without sign-in, anyone who can reach the console can read all
/// messages.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleSpec {
    /// Allows changes to the cluster through the console, such as creating topics and resetting
    /// offsets. If false, the console is read-only.
    #[serde(default)]
    pub allow_changes: bool,
    /// Whether people must sign in to the console as a broker user. That user's permissions
    /// determine what they can see and change. Default: true if `security.authentication` is
    /// enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sign_in: Option<bool>,
    /// An authenticating proxy that signs people in, for example with OpenID Connect. The console
    /// then acts as the broker user whose name matches that of the signed-in person. Default:
    /// people sign in at the console itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<AuthProxySpec>,
    /// Creates an Ingress, so that browsers outside the Kubernetes cluster can reach the console.
    /// Default: no Ingress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub ingress: Option<ConsoleIngressSpec>,
    /// Resource requests and limits of the console. Default: requests of 10m CPU and 32Mi memory,
    /// and a memory limit of 256Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Settings for the console's pod.
    #[serde(default)]
    pub pod: PodOverrides,
}

/// An authenticating proxy, which tells the console who has signed in.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AuthProxySpec {
    /// The HTTP header in which the proxy passes the user name, such as `X-Forwarded-User`. The
    /// proxy must discard any value that a client sends in this header.
    #[schemars(length(min = 1, max = 100), regex(pattern = r"^[A-Za-z0-9-]+$"))]
    pub user_header: String,
    /// The IP addresses or networks of the proxy, such as `10.0.0.0/8`. The console trusts the user
    /// header only in requests from these addresses. Default: the console's own pod, which suits a
    /// proxy in `pod.sidecars`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 50)))]
    pub addresses: Vec<String>,
}

/// An Ingress through which browsers outside the Kubernetes cluster reach the console.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new(r"!has(self.host) || self.host.matches('^([*][.])?[a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*$')").field_path(".host")
        .message("host must be a DNS name such as mq.example.org, in lower-case letters and without a port"),
    validation = Rule::new(r"!has(self.host) || !self.host.matches('^[0-9.]+$')").field_path(".host")
        .message("host must be a DNS name, not an IP address"),
    validation = Rule::new(r"!has(self.path) || self.path.matches('^/([a-zA-Z0-9._~-]+/?)*$')").field_path(".path")
        .message("path must be a plain path such as /console"),
)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleIngressSpec {
    /// The DNS name of the console. Default: any host name that points to the ingress controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub host: Option<String>,
    /// The URL path of the console. The ingress controller does not need to rewrite it.
    #[serde(default = "root")]
    #[schemars(length(min = 1, max = 253))]
    pub path: String,
    /// The name of the IngressClass. Default: the default IngressClass of the Kubernetes cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
    )]
    pub class_name: Option<String>,
    /// The Secret that contains the TLS certificate for HTTPS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_secret_ref: Option<SecretReference>,
    /// Annotations for the Ingress, for example to configure sign-in at the ingress controller.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub annotations: BTreeMap<String, String>,
}

impl Default for ConsoleIngressSpec {
    fn default() -> Self {
        Self {
            host: None,
            path: root(),
            class_name: None,
            tls_secret_ref: None,
            annotations: BTreeMap::new(),
        }
    }
}

fn root() -> String {
    "/".to_owned()
}

/// The status of the console. It is present only if the spec enables the console.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleStatus {
    /// Whether the console is ready to serve requests.
    pub ready: bool,
    /// The URL of the console inside the Kubernetes cluster.
    pub address: String,
    /// The URL of the console through its Ingress. It is set only if the Ingress has a host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_address: Option<String>,
}
