//! What users, permissions and TLS add to the pods. Passwords and keys come from Secrets only.

use k8s_openapi::api::core::v1::{
    EnvVar, EnvVarSource, KeyToPath, PodSpec, SecretKeySelector, SecretVolumeSource, Volume,
    VolumeMount,
};

use super::{ClusterComponent, names};
use crate::api::SecurityEnforcementMode;
use crate::names::{EXTRA_CA_VOLUME, TLS_VOLUME};
use crate::security::{
    BROKERS_USER, CA_CERTIFICATE, CERTIFICATE, CONTROLLER_USER, INITIAL_USER, PASSWORD,
    PRIVATE_KEY, USERNAME,
};
use crate::validate::{PasswordRotation, ValidatedClusterSpec, ValidatedTlsSpec};

/// Paths of the volumes with certificates in a pod.
const TLS_DIR: &str = "/etc/rocketmq-tls";
const EXTRA_CA_DIRECTORY: &str = "/etc/rocketmq-extra-ca";
const ENFORCING: &str = "-Dtls.server.mode=enforcing";
const PERMISSIVE: &str = "-Dtls.server.mode=permissive";
const VERIFY_CLIENTS: &str = "-Dtls.server.authClient=true";
const VERIFY_PEERS: &str = "-Dtls.server.authPeers=true";

/// With these variables, a broker refuses requests without a user or without the permission.
const ENFORCE_AUTH_ENV: [&str; 2] = [
    "ROCKETMQ_AUTHENTICATION_ENABLED",
    "ROCKETMQ_AUTHORIZATION_ENABLED",
];

/// The variables with the user as which a broker signs, and with another one that it knows.
const ENV_SIGNING_CREDENTIALS: &str = "ROCKETMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS";
const ENV_ACCEPTED_CREDENTIALS: &str = "ROCKETMQ_OTHER_INNER_CLIENT_AUTHENTICATION_CREDENTIALS";

/// The certificates that a pod gets. A read-only console needs none while servers also accept
/// connections without TLS.
fn tls(cluster: &ValidatedClusterSpec, component: ClusterComponent) -> Option<&ValidatedTlsSpec> {
    let tls = cluster.security.tls.as_ref();
    tls.filter(|tls| {
        component != ClusterComponent::Console
            || tls.enforces()
            || tls.checks && console_allows_changes(cluster)
    })
}

/// Name servers that check their peers accept changes only from clients with a certificate.
fn console_allows_changes(cluster: &ValidatedClusterSpec) -> bool {
    cluster
        .console
        .as_ref()
        .is_some_and(|console| console.allow_changes)
}

/// The options of a server.
pub(super) fn arguments(cluster: &ValidatedClusterSpec) -> Vec<String> {
    let Some(tls) = &cluster.security.tls else {
        return Vec::new();
    };
    let file = |key: &str, name: &str| format!("-Dtls.{key}={TLS_DIR}/{name}");
    let mut arguments = vec![
        if tls.enforces() {
            ENFORCING
        } else {
            PERMISSIVE
        }
        .to_owned(),
        file("server.certPath", CERTIFICATE),
        file("server.keyPath", PRIVATE_KEY),
        "-Dtls.enable=true".to_owned(),
        file("client.certPath", CERTIFICATE),
        file("client.keyPath", PRIVATE_KEY),
    ];
    if tls.checks {
        arguments.extend([
            file("server.trustCertPath", CA_CERTIFICATE),
            VERIFY_PEERS.to_owned(),
            file("client.trustCertPath", CA_CERTIFICATE),
            "-Dtls.client.authServer=true".to_owned(),
        ]);
    }
    if tls.extra_ca.is_some() {
        arguments.push(format!(
            "-Dtls.extraTrustCertPath={EXTRA_CA_DIRECTORY}/{CA_CERTIFICATE}"
        ));
    }
    if tls.enforces() && cluster.security.requires_client_certificates {
        arguments.push(VERIFY_CLIENTS.to_owned());
    }
    arguments
}

/// Whether the name servers host a controller that asks for an account.
pub(super) fn controller_signs(cluster: &ValidatedClusterSpec) -> bool {
    cluster.security.authentication.is_some()
        && cluster.failover.controllers.is_some()
        && !cluster.failover.has_unsigned_brokers
}

/// The variables with users, and for the console also with the place of the certificates.
pub(super) fn environment(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Vec<EnvVar> {
    let own_user = match component {
        ClusterComponent::NameServer => CONTROLLER_USER,
        ClusterComponent::Broker | ClusterComponent::Console => BROKERS_USER,
    };
    // The names follow from those of the keys, as in `config::properties::environment_name`.
    let pairs: &[(&str, &str)] = match (cluster.security.authentication, component) {
        (_, ClusterComponent::NameServer) if controller_signs(cluster) => {
            &[(ENV_SIGNING_CREDENTIALS, CONTROLLER_USER)]
        }
        (None, _) | (_, ClusterComponent::NameServer) => &[],
        // People bring their own users.
        (_, ClusterComponent::Console)
            if cluster
                .console
                .as_ref()
                .is_some_and(|console| console.sign_in && console.proxy.is_none()) =>
        {
            &[]
        }
        (Some(_), ClusterComponent::Broker) => &[
            ("ROCKETMQ_INIT_AUTHENTICATION_USER", INITIAL_USER),
            (ENV_SIGNING_CREDENTIALS, BROKERS_USER),
        ],
        (Some(_), ClusterComponent::Console) => &[
            ("ROCKETMQ_ACCESS_KEY", USERNAME),
            ("ROCKETMQ_SECRET_KEY", PASSWORD),
        ],
    };
    let signs = cluster.security.signs;
    let mut variables: Vec<EnvVar> = pairs
        .iter()
        .map(|(name, key)| from_secret(cluster, signs.with, name, key))
        .collect();
    if let (Some(other), ClusterComponent::Broker | ClusterComponent::NameServer, false) =
        (signs.knows, component, pairs.is_empty())
    {
        variables.push(from_secret(
            cluster,
            other,
            ENV_ACCEPTED_CREDENTIALS,
            own_user,
        ));
    }
    if component == ClusterComponent::Broker
        && cluster.security.authentication == Some(SecurityEnforcementMode::Enforcing)
    {
        variables.extend(ENFORCE_AUTH_ENV.map(|name| EnvVar {
            name: name.to_owned(),
            value: Some("true".to_owned()),
            value_from: None,
        }));
    }
    if component == ClusterComponent::Console
        && let Some(tls) = tls(cluster, component)
    {
        variables.push(EnvVar {
            name: "ROCKETCTL_TLS_DIR".to_owned(),
            value: Some(TLS_DIR.to_owned()),
            value_from: None,
        });
        variables.extend(tls.extra_ca.as_ref().map(|_| EnvVar {
            name: "ROCKETCTL_TLS_EXTRA_CA".to_owned(),
            value: Some(format!("{EXTRA_CA_DIRECTORY}/{CA_CERTIFICATE}")),
            value_from: None,
        }));
    }
    variables
}

/// The secret with which the operator signs its requests to the sidecars for backups.
pub(super) fn operator_secret_env(cluster: &ValidatedClusterSpec) -> Option<EnvVar> {
    let has_users = cluster.security.authentication.is_some();
    has_users.then(|| {
        from_secret(
            cluster,
            cluster.security.signs.with,
            "ROCKETMQ_SECRET_KEY",
            PASSWORD,
        )
    })
}

/// `number` is that of the password, see [`crate::security`].
fn from_secret(cluster: &ValidatedClusterSpec, number: i32, variable: &str, key: &str) -> EnvVar {
    EnvVar {
        name: variable.to_owned(),
        value: None,
        value_from: Some(EnvVarSource {
            secret_key_ref: Some(SecretKeySelector {
                name: names::internal_secret(&cluster.name, number),
                key: key.to_owned(),
                optional: None,
            }),
            ..EnvVarSource::default()
        }),
    }
}

/// The volumes with certificates, each with its mount.
pub(super) fn volumes(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> impl Iterator<Item = (Volume, VolumeMount)> {
    // The console has no business with the servers' key, unless it has to show a certificate
    // itself.
    let only_ca = component == ClusterComponent::Console
        && !cluster.security.requires_client_certificates
        && !console_allows_changes(cluster);
    let tls = tls(cluster, component);
    let own = tls.map(|tls| secret_volume(TLS_VOLUME, TLS_DIR, &tls.secret, only_ca));
    let extra = tls
        .and_then(|tls| tls.extra_ca.as_ref())
        .map(|secret| secret_volume(EXTRA_CA_VOLUME, EXTRA_CA_DIRECTORY, secret, true));
    own.into_iter().chain(extra)
}

fn secret_volume(name: &str, path: &str, secret: &str, only_ca: bool) -> (Volume, VolumeMount) {
    let items = only_ca.then(|| {
        vec![KeyToPath {
            key: CA_CERTIFICATE.to_owned(),
            path: CA_CERTIFICATE.to_owned(),
            mode: None,
        }]
    });
    let volume = Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret.to_owned()),
            items,
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    };
    let mount = VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: Some(true),
        ..VolumeMount::default()
    };
    (volume, mount)
}

/// Whether the broker in this pod refuses requests without a user.
pub fn enforces_auth(pod: &PodSpec) -> bool {
    pod.containers
        .iter()
        .flat_map(|c| c.env.iter().flatten())
        .any(|variable| ENFORCE_AUTH_ENV.contains(&variable.name.as_str()))
}

/// Whether the server in this pod refuses TLS clients without a certificate.
pub fn requires_client_certificates(pod: &PodSpec) -> bool {
    let mut arguments = pod.containers.iter().flat_map(|c| c.args.iter().flatten());
    arguments.any(|argument| argument == VERIFY_CLIENTS)
}

/// As whom the broker in this pod signs its requests.
pub fn password_rotation_of(pod: &PodSpec) -> Option<PasswordRotation> {
    let number = |name: &str| {
        let mut variables = pod.containers.iter().flat_map(|c| c.env.iter().flatten());
        let variable = variables.find(|variable| variable.name == name)?;
        let secret = variable.value_from.as_ref()?.secret_key_ref.as_ref()?;
        names::internal_secret_number(&secret.name)
    };
    Some(PasswordRotation {
        with: number(ENV_SIGNING_CREDENTIALS)?,
        knows: number(ENV_ACCEPTED_CREDENTIALS),
    })
}

/// The certificates with which a server's pod was made.
pub fn tls_of(pod: &PodSpec) -> Option<ValidatedTlsSpec> {
    let secret_of = |name: &str| {
        let volume = pod
            .volumes
            .iter()
            .flatten()
            .find(|volume| volume.name == name)?;
        volume.secret.as_ref()?.secret_name.clone()
    };
    let has = |option: &str| {
        pod.containers
            .iter()
            .flat_map(|c| c.args.iter().flatten())
            .any(|argument| argument == option)
    };
    Some(ValidatedTlsSpec {
        secret: secret_of(TLS_VOLUME)?,
        extra_ca: secret_of(EXTRA_CA_VOLUME),
        checks: has(VERIFY_PEERS),
        mode: if has(ENFORCING) {
            SecurityEnforcementMode::Enforcing
        } else {
            SecurityEnforcementMode::Permissive
        },
    })
}
