//! Users, permissions and TLS of a cluster.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Users, permissions and TLS.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct SecuritySpec {
    /// Users and permissions; `authentication: {}` is enough. The Secret NAME-rocketmq-admin has
    /// the first user, who may do everything. Default: everybody may do everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication: Option<AuthenticationSpec>,
    /// TLS for clients and between the servers; `tls: {}` is enough. Default: servers also accept
    /// TLS, with certificates that nobody can check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,
}

/// Users and permissions.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AuthenticationSpec {
    /// Enforcing (the default): brokers refuse requests without a user or without the permission.
    /// Permissive: users exist, and nothing is refused yet.
    #[serde(default = "enforcing")]
    pub mode: SecurityEnforcementMode,
    /// With another number, the brokers get a new password for their requests to each other.
    /// Clients notice nothing. Take one that you have not used yet.
    #[serde(default = "first")]
    #[schemars(range(min = 1))]
    pub brokers_password: i32,
}

/// TLS for clients and between the servers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct TlsSpec {
    /// Permissive (the default): clients may connect with and without TLS. Enforcing: only with
    /// TLS. The servers check each other's certificates in both.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
    /// A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. Default: the operator
    /// makes certificates with an authority of its own, in the Secret NAME-rocketmq-tls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$")
    )]
    pub secret_name: Option<String>,
    /// Whether clients also need a certificate of the same authority. This takes effect with mode
    /// Enforcing.
    #[serde(default)]
    pub require_client_certificates: bool,
    /// The renewal of the operator's own authority. It also begins by itself, a year before the
    /// authority expires. No pod restarts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_renewal: Option<RenewalSpec>,
}

/// The highest `generation` of a [`RenewalSpec`].
pub const MAX_RENEWAL_GENERATION: i32 = 1_000;

/// The renewal of a credential.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct RenewalSpec {
    /// A higher number than before begins a renewal.
    #[serde(default = "first")]
    #[schemars(range(min = 1, max = MAX_RENEWAL_GENERATION))]
    pub generation: i32,
    /// The time that clients get to take over what is new. 0 revokes the old credential. Default:
    /// 7 days for a password; 30 days for each of the two waits of an authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 7_776_000))]
    pub overlap_seconds: Option<i32>,
}

impl Default for RenewalSpec {
    fn default() -> Self {
        Self {
            generation: first(),
            overlap_seconds: None,
        }
    }
}

/// Whether something is only possible, or required.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecurityEnforcementMode {
    #[default]
    Permissive,
    Enforcing,
}

fn first() -> i32 {
    1
}

fn enforcing() -> SecurityEnforcementMode {
    SecurityEnforcementMode::Enforcing
}
