//! Users, permissions and TLS of a cluster.

// KubeSchema derives the schema from a copy of each struct inside a function.
#![expect(unreachable_pub)]

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::duration::{DurationRange, DurationSpec};
use super::secret_reference::SecretReference;

/// Users, permissions and TLS.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct SecuritySpec {
    /// Users and permissions; `authentication: {}` is enough. The Secret NAME-rocketmq-admin has
    /// the first user, who may do everything. Default: everybody may do everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub authentication: Option<AuthenticationSpec>,
    /// TLS for clients and between the servers; `tls: {}` is enough. Default: servers also accept
    /// TLS, with certificates that nobody can check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub tls: Option<TlsSpec>,
    // The renewals are outside of the atomic objects, so that a patch of one does not take the
    // whole object from its field manager.
    /// With `authentication`: the renewal of the password for the brokers' requests to each other.
    /// The pods restart one by one, and clients notice nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub brokers_password_renewal: Option<BrokersPasswordRenewalSpec>,
    /// With `tls`: the renewal of the operator's own authority. It also begins by itself, a year
    /// before the authority expires. No pod restarts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_renewal: Option<RenewalSpec>,
}

/// Users and permissions.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AuthenticationSpec {
    /// Enforcing (the default): brokers refuse requests without a user or without the permission.
    /// Permissive: users exist, and nothing is refused yet.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
}

/// TLS for clients and between the servers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct TlsSpec {
    /// Enforcing (the default): servers refuse clients without TLS. Permissive: they accept both,
    /// for a cluster whose clients do not all use TLS yet. The servers check each other's
    /// certificates in both modes.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
    /// A Secret with tls.crt, tls.key and ca.crt, as cert-manager writes it. Default: the operator
    /// makes certificates with an authority of its own, in the Secret NAME-rocketmq-tls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
    /// Whether clients also need a certificate of the same authority. This takes effect with mode
    /// Enforcing.
    #[serde(default)]
    pub require_client_certificates: bool,
}

/// The highest `generation` of a [`RenewalSpec`].
pub const MAX_RENEWAL_GENERATION: i32 = 1_000;

/// The renewal of the brokers' password. The overlap lasts until all of them have restarted.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokersPasswordRenewalSpec {
    /// A higher number than before begins a renewal. An earlier one returns to its password.
    #[serde(default = "first")]
    #[schemars(range(min = 1, max = MAX_RENEWAL_GENERATION))]
    pub generation: i32,
}

impl SecuritySpec {
    /// The generation of the brokers' password.
    pub(crate) fn brokers_password(&self) -> i32 {
        let renewal = self
            .brokers_password_renewal
            .filter(|_| self.authentication.is_some());
        renewal.map_or(first(), |renewal| renewal.generation)
    }
}

/// The renewal of a credential.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[x_kube(validation = RenewalSpec::OVERLAP.rule("overlap"))]
#[serde(rename_all = "camelCase")]
pub struct RenewalSpec {
    /// A higher number than before begins a renewal.
    #[serde(default = "first")]
    #[schemars(range(min = 1, max = MAX_RENEWAL_GENERATION))]
    pub generation: i32,
    /// The time that clients get to take over what is new; at most 90d. 0s revokes the old
    /// credential. Default: 7d for a password; 30d for each of the two waits of an authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap: Option<DurationSpec>,
}

impl RenewalSpec {
    pub(crate) const OVERLAP: DurationRange = DurationRange {
        min: DurationSpec::from_secs(0),
        max: Some(DurationSpec::from_days(90)),
    };
}

impl Default for RenewalSpec {
    fn default() -> Self {
        Self {
            generation: first(),
            overlap: None,
        }
    }
}

/// Whether something is only possible, or required.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecurityEnforcementMode {
    Permissive,
    #[default]
    Enforcing,
}

fn first() -> i32 {
    1
}
