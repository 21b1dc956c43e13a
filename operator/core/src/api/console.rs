//! The console that the operator runs for a cluster.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::pod::PodOverrides;
use super::secret_reference::SecretReference;

/// Web pages that show the cluster. If nobody has to sign in, whoever reaches them can read all
/// messages.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleSpec {
    /// Lets the pages change the cluster, for example create topics and reset offsets. By default
    /// they only show it.
    #[serde(default)]
    pub allow_changes: bool,
    /// Whether everybody has to sign in with a user of the brokers, whose permissions then decide
    /// what the pages show and change. Default: true if `security.authentication` is enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sign_in: Option<bool>,
    /// A proxy at which people sign in, for example with OpenID Connect. The console then acts as
    /// the user of the brokers with the same name. Default: people sign in at the console itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<AuthProxySpec>,
    /// An Ingress, through which browsers outside of the Kubernetes cluster reach the console.
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub ingress: Option<ConsoleIngressSpec>,
    /// Resource requests and limits of the console. Default: requests of 10m and 32Mi, and a memory
    /// limit of 256Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Settings of the pod.
    #[serde(default)]
    pub pod: PodOverrides,
}

/// A proxy that says who has signed in.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AuthProxySpec {
    /// The header with the name of the user, such as `X-Forwarded-User`. The proxy must remove what
    /// clients send in it.
    #[schemars(length(min = 1, max = 100), regex(pattern = r"^[A-Za-z0-9-]+$"))]
    pub user_header: String,
    /// Addresses and networks of the proxy, such as `10.0.0.0/8`. The header counts only from
    /// there. Default: the console's own pod, for a proxy in `pod.sidecars`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 50)))]
    pub addresses: Vec<String>,
}

/// An Ingress, through which browsers outside of the Kubernetes cluster reach the console.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[x_kube(
    validation = Rule::new(r"!has(self.host) || self.host.matches('^([*][.])?[a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*$')").field_path(".host")
        .message("host is a DNS name such as mq.example.org, in lower-case letters and without a port"),
    validation = Rule::new(r"!has(self.host) || !self.host.matches('^[0-9.]+$')").field_path(".host")
        .message("host is a DNS name, not an IP address"),
    validation = Rule::new(r"!has(self.path) || self.path.matches('^/([a-zA-Z0-9._~-]+/?)*$')").field_path(".path")
        .message("path is a plain path such as /console"),
)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleIngressSpec {
    /// DNS name of the console. Default: every name that leads to the ingress controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub host: Option<String>,
    /// Path of the console. No rewriting is needed.
    #[serde(default = "root")]
    #[schemars(length(min = 1, max = 253))]
    pub path: String,
    /// Class of the ingress controller. Default: the cluster's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
    )]
    pub class_name: Option<String>,
    /// Secret with the certificate, for https.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_secret_ref: Option<SecretReference>,
    /// Annotations of the Ingress, for example for a sign-in at the ingress controller.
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

/// The console, while the spec has one.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct ConsoleStatus {
    /// Whether the console can be opened.
    pub ready: bool,
    /// The address within the Kubernetes cluster.
    pub address: String,
    /// The address of the Ingress, if it has a host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_address: Option<String>,
}
