//! The content of the Secrets with passwords and certificates.

pub mod authority;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use protocol::controller::account;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use serde_json::json;

use crate::api::{ListenerSpec, RocketClusterStatus};
use crate::names;
use crate::validate::ValidatedClusterSpec;

/// The content of a Secret, by key. It must never be logged.
pub type SecretData = BTreeMap<String, String>;

/// The key of the username in a user's Secret, as in the Secret type `kubernetes.io/basic-auth`.
pub const USERNAME: &str = "username";
pub const PASSWORD: &str = "password";
/// The key of the certificate in a TLS Secret, as cert-manager writes it.
pub const CERTIFICATE: &str = "tls.crt";
pub const PRIVATE_KEY: &str = "tls.key";
pub const CA_CERTIFICATE: &str = "ca.crt";
/// A key in the servers' TLS Secret. Its value lists the listener hosts that the certificate
/// covers, one per line.
const LISTENER_HOSTS: &str = "listener-hosts";
/// The key in the brokers' Secret that holds the initial user. Like the other keys of that Secret,
/// it has the same name as the corresponding key in `broker.conf`.
pub const INITIAL_USER: &str = "initAuthenticationUser";
pub const BROKERS_USER: &str = "innerClientAuthenticationCredentials";
/// The key in the brokers' Secret that holds the controller's account. The name servers get this
/// account and no other.
pub const CONTROLLER_USER: &str = "controllerCredentials";
/// The key that marks a Secret as a service binding (servicebinding.io).
pub const BINDING_TYPE: &str = "type";

/// The value of a key; empty if it is absent.
fn value<'a>(data: &'a SecretData, key: &str) -> &'a str {
    data.get(key).map_or("", String::as_str)
}

/// The name of a cluster's first user. If that user's Secret already exists, the name in the Secret
/// is used instead.
pub const ADMIN: &str = "admin";

/// The number of random bytes in a password.
pub const RANDOM_BYTES: usize = 16;

/// The Secret of a new user.
pub fn user(name: &str, random: [u8; RANDOM_BYTES]) -> SecretData {
    let password: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    [(USERNAME, name.to_owned()), (PASSWORD, password)]
        .map(|(key, value)| (key.to_owned(), value))
        .into()
}

/// Returns the entries of a user's Secret that tell an application how to reach the cluster. The
/// keys `type`, `provider`, `host` and `port` come from the Service Binding Specification for
/// Kubernetes 1.1.
pub fn binding(status: Option<&RocketClusterStatus>) -> SecretData {
    let name_server = status.and_then(|status| Some(&*status.name_servers.as_ref()?.address));
    let grpc = status.and_then(|status| Some(&*status.grpc.as_ref()?.address));
    let (host, port) = name_server
        .and_then(|address| address.rsplit_once(':'))
        .unzip();
    [
        (BINDING_TYPE, Some("rocketmq")),
        ("provider", Some("rocketcluster")),
        ("host", host),
        ("port", port),
        ("name-server-address", name_server),
        ("grpc-address", grpc),
    ]
    .into_iter()
    .filter_map(|(key, text)| Some((key.to_owned(), text?.to_owned())))
    .collect()
}

/// Concatenates the certificates of these PEM bundles, without duplicates. Returns `None` if there
/// are none.
pub fn merge_bundles(bundles: impl Iterator<Item = String>) -> Option<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let mut merged = String::new();
    for bundle in bundles {
        for block in bundle.split_inclusive(END).map(str::trim) {
            if block.ends_with(END) && !merged.contains(block) {
                merged.extend([block, "\n"]);
            }
        }
    }
    Some(merged).filter(|merged| !merged.is_empty())
}

/// The content of the brokers' Secret: the brokers' own user, and the values of the configuration
/// keys that hold credentials.
pub fn broker_secret_data(brokers_user: &SecretData, admin: &SecretData) -> SecretData {
    let mut data = brokers_user.clone();

    let initial_user = json!({
        "username": value(admin, USERNAME),
        "password": value(admin, PASSWORD),
    });
    data.insert(INITIAL_USER.to_owned(), initial_user.to_string());

    // The controller's account is derived from the brokers' user.
    let brokers = (
        value(brokers_user, USERNAME).to_owned(),
        value(brokers_user, PASSWORD).to_owned(),
    );
    let controller = account::derive(&brokers.0, &brokers.1);
    for (key, (name, secret)) in [(BROKERS_USER, brokers), (CONTROLLER_USER, controller)] {
        let credentials = json!({"accessKey": name, "secretKey": secret});
        data.insert(key.to_owned(), credentials.to_string());
    }

    data
}

/// Why the content of a Secret cannot be used. The text appears in statuses and events, so it names
/// only keys and never quotes their values.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSecret {
    #[error("it has no {0}")]
    MissingKey(String),
    #[error("its {0} has a line break or another control character, which no client sends")]
    ControlCharacter(String),
    #[error("its username is that of another user")]
    WrongUser,
    #[error("its {0} is not in PEM format; its line breaks may be missing")]
    NotPem(&'static str),
}

/// The username or password under this key, if it is usable.
pub fn credential<'a>(data: &'a SecretData, key: &str) -> Result<&'a str, InvalidSecret> {
    match value(data, key) {
        "" => Err(InvalidSecret::MissingKey(key.to_owned())),
        text if text.contains(char::is_control) => {
            Err(InvalidSecret::ControlCharacter(key.to_owned()))
        }
        text => Ok(text),
    }
}

/// Checks that a Secret has a username and a password with which a client can sign in.
pub fn check_user(data: &SecretData) -> Result<(), InvalidSecret> {
    credential(data, USERNAME)?;
    credential(data, PASSWORD).map(drop)
}

/// Like [`check_user`], but also checks that the Secret belongs to the user with this name.
pub fn check_user_named(username: &str, data: &SecretData) -> Result<(), InvalidSecret> {
    check_user(data)?;
    if data[USERNAME] != username {
        return Err(InvalidSecret::WrongUser);
    }
    Ok(())
}

/// Checks that a Secret has a certificate, a key and a CA that servers can use.
pub fn check_certificate(data: &SecretData) -> Result<(), InvalidSecret> {
    // A PEM header is damaged if anything but `-----` follows its label. Reject such a header
    // before the TLS library sees it. The library's error would quote the whole line, which may
    // contain the private key.
    let is_damaged = |line: &str| {
        let label = line.strip_prefix("-----BEGIN ");
        label.is_some_and(|label| {
            label.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == ' ') != "-----"
        })
    };

    for key in [CERTIFICATE, PRIVATE_KEY, CA_CERTIFICATE] {
        let text = value(data, key);
        if text.is_empty() {
            return Err(InvalidSecret::MissingKey(key.to_owned()));
        }
        if text.lines().map(str::trim_end).any(is_damaged) {
            return Err(InvalidSecret::NotPem(key));
        }
    }

    Ok(())
}

const DAY: u64 = 86_400;
/// How long the operator's own certificate authority (CA) is valid.
const CA_VALIDITY_DAYS: u64 = 3_650;
/// How long a certificate of the servers or of a user is valid.
const CERTIFICATE_DAYS: u64 = 365;
/// A certificate is renewed when it expires in fewer than this many days.
const RENEW_BEFORE_DAYS: i64 = 120;
/// Certificates are backdated by this much, for machines whose clocks are slow.
const CLOCK_SKEW_SECONDS: u64 = 3_600;

/// Whether a certificate that expires at `expires` is due for renewal. Both times are in seconds
/// since 1970.
pub fn needs_renewal(expires: i64, now: i64) -> bool {
    const SECONDS_PER_DAY: i64 = 86_400;
    expires - now < RENEW_BEFORE_DAYS * SECONDS_PER_DAY
}

/// The parameters of a certificate with the common name `name` that is valid for `days` from `now`.
fn parameters(
    name: &str,
    hosts: Vec<String>,
    now: i64,
    days: u64,
) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(hosts)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);

    let now = u64::try_from(now).unwrap_or(0);
    let time_at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    parameters.not_before = time_at(now.saturating_sub(CLOCK_SKEW_SECONDS));
    parameters.not_after = time_at(now + days * DAY);
    Ok(parameters)
}

fn ca_parameters(cluster: &str, now: i64) -> Result<CertificateParams, rcgen::Error> {
    let name = format!("RocketCluster {cluster}");
    let mut parameters = parameters(&name, Vec::new(), now, CA_VALIDITY_DAYS)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}

/// The content of a Secret with this certificate and its private key.
fn pair(certificate: String, key: &KeyPair) -> SecretData {
    [
        (CERTIFICATE.to_owned(), certificate),
        (PRIVATE_KEY.to_owned(), key.serialize_pem()),
    ]
    .into()
}

/// Generates a new certificate authority (CA) for one cluster.
pub fn generate_ca(cluster: &str, now: i64) -> Result<SecretData, rcgen::Error> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = ca_parameters(cluster, now)?.self_signed(&key)?;
    Ok(pair(certificate.pem(), &key))
}

/// Issues a new server certificate that all servers of a cluster share, signed by the cluster's
/// certificate `authority`. Returns the data of the Secret that holds the certificate.
pub fn issue_certificate(
    cluster: &ValidatedClusterSpec,
    authority: &SecretData,
    now: i64,
) -> Result<SecretData, rcgen::Error> {
    let cluster_name = &cluster.name;
    let namespace = &cluster.namespace;

    let name_server_service = names::name_server(cluster_name);
    let mut hosts = vec![
        name_server_service.clone(),
        format!("{name_server_service}.{namespace}"),
        format!("*.{namespace}.svc"),
        format!("*.{namespace}.svc.cluster.local"),
        "localhost".to_owned(),
    ];
    let external_hosts = listener_hosts(cluster);
    hosts.extend(external_hosts.iter().cloned());

    let mut parameters = parameters(&name_server_service, hosts, now, CERTIFICATE_DAYS)?;
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    // Record in the Secret which external hosts of listeners the certificate covers.
    // `covers_listeners` compares this list with the spec, to tell when a new certificate is
    // needed.
    let mut secret = sign(cluster_name, parameters, authority, now)?;
    secret.insert(
        LISTENER_HOSTS.to_owned(),
        Vec::from_iter(external_hosts).join("\n"),
    );
    Ok(secret)
}

fn listener_hosts(cluster: &ValidatedClusterSpec) -> BTreeSet<String> {
    cluster
        .listeners
        .iter()
        .flat_map(ListenerSpec::certificate_hosts)
        .collect()
}

/// Whether the servers' certificate in a Secret was issued for the hosts of all listeners.
pub fn covers_listeners(cluster: &ValidatedClusterSpec, secret: &SecretData) -> bool {
    let issued = value(secret, LISTENER_HOSTS);
    listener_hosts(cluster)
        .iter()
        .all(|host| issued.lines().any(|line| line == host))
}

/// Issues a new client certificate for a user. The certificate cannot be used as a server's
/// certificate, so its holder can neither replicate from a broker nor change a name server's data.
pub fn issue_client_certificate(
    cluster: &str,
    user: &str,
    authority: &SecretData,
    now: i64,
) -> Result<SecretData, rcgen::Error> {
    let parameters = parameters(user, Vec::new(), now, CERTIFICATE_DAYS)?;
    sign(cluster, parameters, authority, now)
}

/// Generates a key and a certificate that `ca` signs. The certificate is valid for client
/// authentication, in addition to the usages in `parameters`.
fn sign(
    cluster: &str,
    mut parameters: CertificateParams,
    ca: &SecretData,
    now: i64,
) -> Result<SecretData, rcgen::Error> {
    let issuer = Issuer::new(
        ca_parameters(cluster, now)?,
        // Discard the parser's error, because it would quote the private key.
        KeyPair::from_pem(value(ca, PRIVATE_KEY))
            .map_err(|_| rcgen::Error::CouldNotParseKeyPair)?,
    );

    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters
        .extended_key_usages
        .push(ExtendedKeyUsagePurpose::ClientAuth);

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut secret = pair(parameters.signed_by(&key, &issuer)?.pem(), &key);
    secret.insert(CA_CERTIFICATE.to_owned(), authority::trust_bundle(ca));
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_quote_nothing_from_a_secret() {
        let wrong_user = check_user_named("billing", &user("hidden", [7; 16]));
        assert!(!wrong_user.unwrap_err().to_string().contains("hidden"));

        let mut ca = generate_ca("demo", 0).unwrap();
        let mut issued = issue_client_certificate("demo", "billing", &ca, 0).unwrap();
        check_certificate(&issued).unwrap();
        issued.insert(
            CERTIFICATE.to_owned(),
            issued[CERTIFICATE].replace('\n', " "),
        );
        let one_line = check_certificate(&issued);
        assert!(matches!(one_line, Err(InvalidSecret::NotPem(CERTIFICATE))));

        let line = ca[PRIVATE_KEY].lines().nth(1).unwrap().to_owned();
        let damaged = ca[PRIVATE_KEY].replace(&line, &format!("{line}\n"));
        ca.insert(PRIVATE_KEY.to_owned(), damaged);
        let error = issue_client_certificate("demo", "billing", &ca, 0).err();
        assert!(!error.unwrap().to_string().contains(&line));
    }

    #[test]
    fn the_brokers_get_both_users() {
        let admin = user(ADMIN, [7; 16]);
        let own = user(&crate::names::internal_username(1), [8; 16]);
        assert_eq!(admin[PASSWORD], "07".repeat(16));
        let all = broker_secret_data(&own, &admin);
        assert_eq!(
            all[INITIAL_USER],
            format!(r#"{{"password":"{}","username":"admin"}}"#, "07".repeat(16))
        );
        assert!(all[BROKERS_USER].contains(r#""accessKey":"rocketcluster""#));
        assert!(all[CONTROLLER_USER].contains("rocketcluster@controller"));
        assert!(!all[CONTROLLER_USER].contains(&own[PASSWORD]));
    }
}
