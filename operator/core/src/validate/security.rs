//! The settings for users and TLS with which the servers of a cluster run.

use serde_json::{Value, json};

use crate::api::{SecurityEnforcementMode, SecuritySpec};
use crate::names;

/// The authentication and TLS settings of a cluster's servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecuritySettings {
    /// Whether requests without a user are refused; `None` if the cluster has no users.
    pub authentication: Option<SecurityEnforcementMode>,
    /// The generations of the password with which brokers sign their requests. Only used if the
    /// cluster has users.
    pub password_rotation: PasswordRotation,
    pub tls: Option<ValidatedTlsSpec>,
    /// Whether clients must present a certificate when TLS is enforced.
    pub requires_client_certificates: bool,
}

/// The state of a rotation of the password with which brokers sign their requests to each other. It
/// says which generations (`brokersPasswordRenewal`) of the password are in use. Each generation
/// has its own user, because a user can have only one password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PasswordRotation {
    /// The generation of the password with which the brokers, the console and the operator sign
    /// their requests.
    pub signs_with: i32,
    /// A second generation of the password that brokers also accept during a rotation.
    pub also_accepts: Option<i32>,
}

impl Default for PasswordRotation {
    fn default() -> Self {
        Self::only(1)
    }
}

impl PasswordRotation {
    /// Returns the state in which no rotation is in progress: brokers sign with the password
    /// generation `signs_with`, and accept no other.
    pub(crate) fn only(signs_with: i32) -> Self {
        Self {
            signs_with,
            also_accepts: None,
        }
    }
}

/// The certificates of a server, and how strictly it requires TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedTlsSpec {
    /// The Secret with the server's certificates.
    pub secret: String,
    /// A second Secret whose CA the server also trusts. It is set while the cluster switches from
    /// one certificate Secret to another.
    pub extra_ca: Option<String>,
    /// Whether the server verifies the certificates of the other servers.
    pub verifies_peers: bool,
    /// Whether the server rejects clients without TLS.
    pub mode: SecurityEnforcementMode,
}

impl ValidatedTlsSpec {
    /// Whether clients without TLS are refused.
    pub fn enforces(&self) -> bool {
        self.mode == SecurityEnforcementMode::Enforcing
    }
}

impl SecuritySettings {
    /// Returns the settings as JSON, from which a fingerprint is computed. Fingerprints are stored,
    /// so the JSON keys must never change, even where they differ from the field names.
    ///
    /// The structs are destructured without `..`, so that adding a field causes a compile error
    /// here. The new field then needs a JSON key.
    pub(crate) fn fingerprint_fields(&self) -> Value {
        let Self {
            authentication,
            password_rotation:
                PasswordRotation {
                    signs_with,
                    also_accepts,
                },
            tls,
            requires_client_certificates,
        } = self;
        let tls = tls.as_ref().map(|tls| {
            let ValidatedTlsSpec {
                secret,
                extra_ca,
                verifies_peers,
                mode,
            } = tls;
            json!({
                "secret": secret, "extraCa": extra_ca, "checksPeers": verifies_peers, "mode": mode,
            })
        });

        json!({
            "authentication": authentication,
            "password": {"signsWith": signs_with, "knows": also_accepts},
            "tls": tls,
            "requireClientCertificates": requires_client_certificates,
        })
    }

    pub(crate) fn from_spec(cluster: &str, spec: Option<&SecuritySpec>) -> Self {
        let Some(spec) = spec else {
            return Self::default();
        };

        let tls = spec.tls.as_ref();
        Self {
            authentication: spec
                .authentication
                .as_ref()
                .map(|authentication| authentication.mode),
            password_rotation: PasswordRotation::only(spec.brokers_password()),
            tls: tls.map(|tls| ValidatedTlsSpec {
                secret: tls
                    .secret_ref
                    .clone()
                    .map_or_else(|| names::tls_secret(cluster), |secret| secret.name),
                extra_ca: None,
                verifies_peers: true,
                mode: tls.mode,
            }),
            requires_client_certificates: tls.is_some_and(|tls| tls.require_client_certificates),
        }
    }

    /// A warning, if these settings protect less than they seem to.
    pub fn warning(&self) -> Option<&'static str> {
        (self.authentication.is_some() && self.tls.is_none()).then_some(
            "spec.security.authentication protects little unless servers verify each other with TLS: add spec.security.tls",
        )
    }

    /// Whether the cluster has neither users nor certificates.
    pub fn is_disabled(&self) -> bool {
        self.authentication.is_none() && self.tls.is_none()
    }
}
