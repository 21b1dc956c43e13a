//! The settings for users and TLS with which the servers of a cluster run.

use serde_json::{Value, json};

use crate::api::{SecurityEnforcementMode, SecuritySpec};
use crate::names;

/// What the servers of a cluster use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecuritySettings {
    /// Whether there are users, and whether requests without one are refused.
    pub authentication: Option<SecurityEnforcementMode>,
    /// As whom the brokers sign their requests, if there are users.
    pub signs: PasswordRotation,
    pub tls: Option<ValidatedTlsSpec>,
    /// Clients need a certificate, too, if TLS is enforced.
    pub requires_client_certificates: bool,
}

/// The passwords for requests of brokers to each other, as numbers (`brokersPasswordRenewal`).
/// Each number has a user of its own, because a user has only one password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PasswordRotation {
    /// Brokers, console and operator sign with this one.
    pub with: i32,
    /// Brokers know this one, too, while some of them sign with it.
    pub knows: Option<i32>,
}

impl Default for PasswordRotation {
    fn default() -> Self {
        Self::only(1)
    }
}

impl PasswordRotation {
    pub(crate) fn only(with: i32) -> Self {
        Self { with, knows: None }
    }
}

/// The certificates of a server, and what it insists on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedTlsSpec {
    /// The Secret with its certificates.
    pub secret: String,
    /// Another Secret whose authority it trusts, while the cluster moves from one to the other.
    pub extra_ca: Option<String>,
    /// Whether it checks the certificates of the other servers.
    pub checks: bool,
    /// Whether it refuses clients without TLS.
    pub mode: SecurityEnforcementMode,
}

impl ValidatedTlsSpec {
    /// Whether clients without TLS are refused.
    pub fn enforces(&self) -> bool {
        self.mode == SecurityEnforcementMode::Enforcing
    }
}

impl SecuritySettings {
    /// The settings under names that never change, because fingerprints of them are stored. The
    /// patterns have no `..`, so that a new field does not compile until it has a name here.
    pub(crate) fn fingerprint_fields(&self) -> Value {
        let Self {
            authentication,
            signs: PasswordRotation { with, knows },
            tls,
            requires_client_certificates,
        } = self;
        let tls = tls.as_ref().map(|tls| {
            let ValidatedTlsSpec {
                secret,
                extra_ca,
                checks,
                mode,
            } = tls;
            json!({"secret": secret, "extraCa": extra_ca, "checksPeers": checks, "mode": mode})
        });

        json!({
            "authentication": authentication,
            "password": {"signsWith": with, "knows": knows},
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
            authentication: spec.authentication.as_ref().map(|asked| asked.mode),
            signs: PasswordRotation::only(spec.brokers_password()),
            tls: tls.map(|asked| ValidatedTlsSpec {
                secret: asked
                    .secret_ref
                    .clone()
                    .map_or_else(|| names::tls_secret(cluster), |secret| secret.name),
                extra_ca: None,
                checks: true,
                mode: asked.mode,
            }),
            requires_client_certificates: tls
                .is_some_and(|asked| asked.require_client_certificates),
        }
    }

    /// Why these settings protect less than they seem to, if so.
    pub fn warning(&self) -> Option<&'static str> {
        (self.authentication.is_some() && self.tls.is_none()).then_some(
            "spec.security.authentication protects little without TLS with checked peers: add spec.security.tls",
        )
    }

    /// Whether the cluster has neither users nor certificates.
    pub fn is_disabled(&self) -> bool {
        self.authentication.is_none() && self.tls.is_none()
    }
}
