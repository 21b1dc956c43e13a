//! Users, permissions and TLS of a cluster.

// The `KubeSchema` derive copies each struct into a function, where `pub` is unreachable.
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
    /// Enables users and permissions. Set `authentication: {}` to use the default settings. The
    /// first user has all permissions, and is stored in the Secret NAME-rocketmq-admin, where NAME
    /// is the name of the RocketCluster. Default: every client has full access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub authentication: Option<AuthenticationSpec>,
    /// Enables TLS for clients and between the servers. Set `tls: {}` to use the default settings.
    /// Default: the servers accept both plaintext and TLS, but clients cannot verify the servers'
    /// certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-kubernetes-map-type" = "atomic"))]
    pub tls: Option<TlsSpec>,
    // The two renewal fields are not part of `authentication` and `tls`, because those objects are
    // atomic. Patching a renewal inside one would take the whole object from its field manager.
    /// Renews the password with which the brokers authenticate to each other. This field applies
    /// only if `authentication` is set. A renewal causes rolling restarts, and is transparent to
    /// clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub brokers_password_renewal: Option<BrokersPasswordRenewalSpec>,
    /// Renews the operator's own certificate authority (CA). This field applies only if `tls` is
    /// set. A renewal also starts automatically one year before the CA expires. No pods are
    /// restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_renewal: Option<RenewalSpec>,
}

/// Users and permissions.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct AuthenticationSpec {
    /// With Enforcing (the default), brokers reject requests that are not authenticated or that
    /// lack the required permission. With Permissive, users are created, but brokers do not reject
    /// such requests yet.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
}

/// TLS for clients and between the servers.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
#[serde(rename_all = "camelCase")]
pub struct TlsSpec {
    /// With Enforcing (the default), servers reject clients that do not use TLS. With Permissive,
    /// they accept clients with and without TLS, which helps while you move clients to TLS. In both
    /// modes, the servers verify each other's certificates.
    #[serde(default)]
    pub mode: SecurityEnforcementMode,
    /// A Secret with the keys tls.crt, tls.key and ca.crt, in the format that cert-manager writes.
    /// Default: the operator issues certificates from its own CA and stores them in the Secret
    /// NAME-rocketmq-tls, where NAME is the name of the RocketCluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretReference>,
    /// If true, clients must present a certificate from the CA that issued the servers'
    /// certificate. This takes effect only in mode Enforcing.
    #[serde(default)]
    pub require_client_certificates: bool,
}

/// The highest `generation` of a [`RenewalSpec`].
pub const MAX_RENEWAL_GENERATION: i32 = 1_000;

/// The renewal of the brokers' password. The old password stays valid until all brokers have
/// restarted.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct BrokersPasswordRenewalSpec {
    /// Increase this number to start a renewal. If you set an earlier number, the brokers return to
    /// the password of that generation.
    #[serde(default = "first_generation")]
    #[schemars(range(min = 1, max = MAX_RENEWAL_GENERATION))]
    pub generation: i32,
}

impl SecuritySpec {
    /// Returns the generation of the brokers' password.
    pub(crate) fn brokers_password(&self) -> i32 {
        match self.brokers_password_renewal {
            Some(renewal) if self.authentication.is_some() => renewal.generation,
            _ => first_generation(),
        }
    }
}

/// The renewal of a credential.
#[derive(KubeSchema, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[x_kube(validation = RenewalSpec::OVERLAP.rule("overlap"))]
#[serde(rename_all = "camelCase")]
pub struct RenewalSpec {
    /// Increase this number to start a renewal.
    #[serde(default = "first_generation")]
    #[schemars(range(min = 1, max = MAX_RENEWAL_GENERATION))]
    pub generation: i32,
    /// How long clients have to switch to the new credential. The maximum is 90d. With 0s, the old
    /// credential is revoked without a grace period. A CA renewal waits this long twice: before it
    /// starts to use the new CA, and before it stops trusting the old CA. Default: 7d for a
    /// password, 30d for a CA.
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
            generation: first_generation(),
            overlap: None,
        }
    }
}

/// Whether a security feature is optional for clients or required.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SecurityEnforcementMode {
    Permissive,
    #[default]
    Enforcing,
}

fn first_generation() -> i32 {
    1
}
