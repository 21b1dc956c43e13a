//! The environment variables and volumes that pods need for users, permissions and TLS. Passwords
//! and keys come from Secrets only.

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

/// The environment variables that make a broker reject requests that are not authenticated or not
/// authorized.
const ENFORCE_AUTH_ENV: [&str; 2] = [
    "ROCKETMQ_AUTHENTICATION_ENABLED",
    "ROCKETMQ_AUTHORIZATION_ENABLED",
];

/// The environment variable that holds the credentials that a server uses to sign its requests.
const ENV_SIGNING_CREDENTIALS: &str = "ROCKETMQ_INNER_CLIENT_AUTHENTICATION_CREDENTIALS";
/// The variable with a second set of credentials that a server accepts during a password renewal.
const ENV_ACCEPTED_CREDENTIALS: &str = "ROCKETMQ_OTHER_INNER_CLIENT_AUTHENTICATION_CREDENTIALS";

/// Returns the TLS settings for a pod, or `None` if it needs no certificates.
///
/// Servers need certificates whenever TLS is configured. The console needs certificates in two
/// cases:
///
/// - The servers reject plaintext connections.
/// - The servers verify their peers, and the console is allowed to change the cluster.
fn tls(cluster: &ValidatedClusterSpec, component: ClusterComponent) -> Option<&ValidatedTlsSpec> {
    let tls = cluster.security.tls.as_ref()?;
    let console_needs_tls =
        tls.enforces() || (tls.verifies_peers && console_allows_changes(cluster));
    (component != ClusterComponent::Console || console_needs_tls).then_some(tls)
}

/// Returns whether the console is allowed to change the cluster. Such a console needs a client
/// certificate if the name servers verify their peers, because those name servers accept changes
/// only from clients with a certificate.
fn console_allows_changes(cluster: &ValidatedClusterSpec) -> bool {
    cluster
        .console
        .as_ref()
        .is_some_and(|console| console.allow_changes)
}

/// Returns the command-line options that configure TLS in a server.
pub(super) fn arguments(cluster: &ValidatedClusterSpec) -> Vec<String> {
    let Some(tls) = &cluster.security.tls else {
        return Vec::new();
    };

    // A server presents the same certificate when it accepts a connection and when it connects to
    // another server.
    let file_option = |key: &str, name: &str| format!("-Dtls.{key}={TLS_DIR}/{name}");
    let mode = if tls.enforces() {
        ENFORCING
    } else {
        PERMISSIVE
    };
    let mut arguments = vec![
        mode.to_owned(),
        file_option("server.certPath", CERTIFICATE),
        file_option("server.keyPath", PRIVATE_KEY),
        "-Dtls.enable=true".to_owned(),
        file_option("client.certPath", CERTIFICATE),
        file_option("client.keyPath", PRIVATE_KEY),
    ];

    // Make the servers verify each other, in both directions.
    if tls.verifies_peers {
        arguments.extend([
            file_option("server.trustCertPath", CA_CERTIFICATE),
            VERIFY_PEERS.to_owned(),
            file_option("client.trustCertPath", CA_CERTIFICATE),
            "-Dtls.client.authServer=true".to_owned(),
        ]);
    }

    // While the cluster switches from one CA to another, the servers trust both CAs.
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

/// Returns whether the name servers host a controller that requires signed requests.
pub(super) fn controller_requires_signatures(cluster: &ValidatedClusterSpec) -> bool {
    cluster.security.authentication.is_some()
        && cluster.failover.controllers.is_some()
        && !cluster.failover.has_unsigned_brokers
}

/// Returns the environment variables for authentication. For the console, they also include the
/// paths of the certificates.
pub(super) fn environment(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Vec<EnvVar> {
    let mut variables = credential_variables(cluster, component);

    if component == ClusterComponent::Broker
        && cluster.security.authentication == Some(SecurityEnforcementMode::Enforcing)
    {
        variables.extend(ENFORCE_AUTH_ENV.map(|name| plain_variable(name, "true")));
    }

    if component == ClusterComponent::Console
        && let Some(tls) = tls(cluster, component)
    {
        variables.push(plain_variable("ROCKETCTL_TLS_DIR", TLS_DIR));
        if tls.extra_ca.is_some() {
            let path = format!("{EXTRA_CA_DIRECTORY}/{CA_CERTIFICATE}");
            variables.push(plain_variable("ROCKETCTL_TLS_EXTRA_CA", &path));
        }
    }

    variables
}

/// Returns the environment variables that give a pod of `component` the credentials with which it
/// signs its own requests. The values come from the operator's Secrets. There are no variables if
/// the pod does not sign its requests.
fn credential_variables(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Vec<EnvVar> {
    let has_users = cluster.security.authentication.is_some();
    // If people sign in at the console itself and not at a proxy, the console signs requests with
    // their credentials. It then needs no credentials of its own.
    let console_has_sign_in = cluster
        .console
        .as_ref()
        .is_some_and(|console| console.sign_in && console.proxy.is_none());

    // Each pair is the name of a variable, and the key in the Secret that holds its value. The
    // servers read such variables as configuration (see `config::properties::environment_name`).
    let secret_keys_by_variable: &[(&str, &str)] = match component {
        ClusterComponent::NameServer if controller_requires_signatures(cluster) => {
            &[(ENV_SIGNING_CREDENTIALS, CONTROLLER_USER)]
        }
        ClusterComponent::Broker if has_users => &[
            ("ROCKETMQ_INIT_AUTHENTICATION_USER", INITIAL_USER),
            (ENV_SIGNING_CREDENTIALS, BROKERS_USER),
        ],
        ClusterComponent::Console if has_users && !console_has_sign_in => &[
            ("ROCKETMQ_ACCESS_KEY", USERNAME),
            ("ROCKETMQ_SECRET_KEY", PASSWORD),
        ],
        _ => return Vec::new(),
    };

    // Each rotation of the password creates a new generation, which has its own Secret. Take the
    // values from the generation with which requests are currently signed.
    let rotation = cluster.security.password_rotation;
    let mut variables: Vec<EnvVar> = secret_keys_by_variable
        .iter()
        .map(|(name, key)| from_secret(cluster, rotation.signs_with, name, key))
        .collect();

    // During a rotation, servers also accept the password of a second generation.
    let accepted_secret_key = match component {
        ClusterComponent::NameServer => Some(CONTROLLER_USER),
        ClusterComponent::Broker => Some(BROKERS_USER),
        ClusterComponent::Console => None,
    };
    if let Some((generation, key)) = rotation.also_accepts.zip(accepted_secret_key) {
        variables.push(from_secret(
            cluster,
            generation,
            ENV_ACCEPTED_CREDENTIALS,
            key,
        ));
    }

    variables
}

fn plain_variable(name: &str, value: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value: Some(value.to_owned()),
        value_from: None,
    }
}

/// Returns the environment variable that gives the backup sidecars the operator's secret key. The
/// operator signs its requests to the sidecars with that key.
pub(super) fn operator_secret_env(cluster: &ValidatedClusterSpec) -> Option<EnvVar> {
    let has_users = cluster.security.authentication.is_some();
    has_users.then(|| {
        from_secret(
            cluster,
            cluster.security.password_rotation.signs_with,
            "ROCKETMQ_SECRET_KEY",
            PASSWORD,
        )
    })
}

/// Returns an environment variable whose value comes from `key` in the cluster's internal Secret.
/// Each password generation has its own internal Secret, and `generation` selects one. See
/// [`crate::security`].
fn from_secret(
    cluster: &ValidatedClusterSpec,
    generation: i32,
    variable: &str,
    key: &str,
) -> EnvVar {
    EnvVar {
        name: variable.to_owned(),
        value: None,
        value_from: Some(EnvVarSource {
            secret_key_ref: Some(SecretKeySelector {
                name: names::internal_secret(&cluster.name, generation),
                key: key.to_owned(),
                optional: None,
            }),
            ..EnvVarSource::default()
        }),
    }
}

/// Returns the volumes that contain certificates, each with its mount.
pub(super) fn volumes(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> impl Iterator<Item = (Volume, VolumeMount)> {
    // The console gets the servers' private key only if it has to present a certificate itself.
    let only_ca = component == ClusterComponent::Console
        && !cluster.security.requires_client_certificates
        && !console_allows_changes(cluster);

    let tls = tls(cluster, component);
    let certificates = tls.map(|tls| secret_volume(TLS_VOLUME, TLS_DIR, &tls.secret, only_ca));
    let extra_ca = tls
        .and_then(|tls| tls.extra_ca.as_ref())
        .map(|secret| secret_volume(EXTRA_CA_VOLUME, EXTRA_CA_DIRECTORY, secret, true));
    certificates.into_iter().chain(extra_ca)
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

/// Returns whether the broker in this pod rejects unauthenticated requests.
pub fn enforces_auth(pod: &PodSpec) -> bool {
    pod.containers
        .iter()
        .flat_map(|c| c.env.iter().flatten())
        .any(|variable| ENFORCE_AUTH_ENV.contains(&variable.name.as_str()))
}

/// Returns whether the server in this pod rejects TLS clients without a certificate.
pub fn requires_client_certificates(pod: &PodSpec) -> bool {
    let mut arguments = pod.containers.iter().flat_map(|c| c.args.iter().flatten());
    arguments.any(|argument| argument == VERIFY_CLIENTS)
}

/// Returns the password generations of the server in this pod: the generation that it signs
/// requests with, and the additional generation that it accepts, if any.
pub fn password_rotation_of(pod: &PodSpec) -> Option<PasswordRotation> {
    let generation_in = |name: &str| {
        let mut variables = pod.containers.iter().flat_map(|c| c.env.iter().flatten());
        let variable = variables.find(|variable| variable.name == name)?;
        let secret = variable.value_from.as_ref()?.secret_key_ref.as_ref()?;
        names::internal_secret_number(&secret.name)
    };
    Some(PasswordRotation {
        signs_with: generation_in(ENV_SIGNING_CREDENTIALS)?,
        also_accepts: generation_in(ENV_ACCEPTED_CREDENTIALS),
    })
}

/// Returns the TLS settings with which a server's pod was created.
pub fn tls_of(pod: &PodSpec) -> Option<ValidatedTlsSpec> {
    let secret_of = |name: &str| {
        let volume = pod
            .volumes
            .iter()
            .flatten()
            .find(|volume| volume.name == name)?;
        volume.secret.as_ref()?.secret_name.clone()
    };
    let has_option = |option: &str| {
        pod.containers
            .iter()
            .flat_map(|c| c.args.iter().flatten())
            .any(|argument| argument == option)
    };

    Some(ValidatedTlsSpec {
        secret: secret_of(TLS_VOLUME)?,
        extra_ca: secret_of(EXTRA_CA_VOLUME),
        verifies_peers: has_option(VERIFY_PEERS),
        mode: if has_option(ENFORCING) {
            SecurityEnforcementMode::Enforcing
        } else {
            SecurityEnforcementMode::Permissive
        },
    })
}
