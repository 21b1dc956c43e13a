//! Users, permissions and TLS: what the servers of a cluster use now, and the content of the
//! Secrets with it.
//!
//! Every step from one setting to the next must leave all servers able to reach each other while
//! some of them already have the new setting. So servers check each other's certificates only when
//! all of them have one, and they trust a new authority before the first of them presents its
//! certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use serde_json::json;

use crate::api::{SecurityMode, SecuritySpec};
use crate::build::{config_hash, names};
use crate::plan::{ObservedCluster, ObservedPod};
use crate::validate::ValidatedCluster;

/// What the servers of a cluster use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecuritySettings {
    /// Whether there are users, and whether requests without one are refused.
    pub authentication: Option<SecurityMode>,
    /// As whom the brokers sign their requests, if there are users.
    pub signs: PasswordRotation,
    pub tls: Option<TlsSettings>,
    /// Clients need a certificate, too, if TLS is enforced.
    pub requires_client_certificates: bool,
}

/// The passwords for requests of brokers to each other, as numbers (`brokersPassword` of the spec).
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
    fn only(with: i32) -> Self {
        Self { with, knows: None }
    }

    /// The next step to this number: first all brokers know both, then they sign with the new one,
    /// then they forget the old one.
    fn step_towards(wanted: i32, pods: &[ObservedPod]) -> Self {
        let of_brokers = || pods.iter().filter_map(|pod| pod.signs);
        let in_use: BTreeSet<i32> = of_brokers().map(|signs| signs.with).collect();
        let all_know = |number| {
            let mut all = of_brokers();
            all.all(|signs| signs.with == number || signs.knows == Some(number))
        };
        let others: Vec<i32> = in_use.iter().copied().filter(|n| *n != wanted).collect();
        match others[..] {
            [] => Self::only(wanted),
            [old] if all_know(wanted) => Self {
                with: wanted,
                knows: Some(old),
            },
            [old] => Self {
                with: old,
                knows: Some(wanted),
            },
            // Another number was wanted before. All brokers know both of these.
            [old, newer, ..] => Self {
                with: newer,
                knows: Some(old),
            },
        }
    }
}

/// The certificates of a server, and what it insists on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    /// The Secret with its certificates.
    pub secret: String,
    /// Another Secret whose authority it trusts, while the cluster moves from one to the other.
    pub extra_ca: Option<String>,
    /// Whether it checks the certificates of the other servers.
    pub checks: bool,
    /// Whether it refuses clients without TLS.
    pub mode: SecurityMode,
}

impl TlsSettings {
    /// Whether clients without TLS are refused.
    pub fn enforces(&self) -> bool {
        self.mode == SecurityMode::Enforcing
    }

    /// Whether the server accepts peers with the certificate of this Secret.
    fn accepts(&self, secret: &str) -> bool {
        !self.checks || self.secret == secret || self.extra_ca.as_deref() == Some(secret)
    }

    /// The step between no TLS and TLS: the server has its certificate, and requires none.
    fn unchecked(&self) -> Self {
        Self {
            secret: self.secret.clone(),
            extra_ca: None,
            checks: false,
            mode: SecurityMode::Permissive,
        }
    }

    /// The next step to `wanted`. Once servers check peers, only a spec without TLS ends that.
    fn step_towards(wanted: Option<&Self>, pods: &[ObservedPod]) -> Option<Self> {
        let running: Vec<&Self> = pods.iter().filter_map(|pod| pod.tls.as_ref()).collect();
        let checking = running.iter().find(|tls| tls.checks);
        let Some(wanted) = wanted else {
            return checking.map(|tls| tls.unchecked());
        };
        let other_secrets: BTreeSet<&String> = running
            .iter()
            .map(|tls| &tls.secret)
            .filter(|secret| **secret != wanted.secret)
            .collect();
        if checking.is_none() && (running.len() < pods.len() || !other_secrets.is_empty()) {
            return Some(wanted.unchecked());
        }
        // First all servers trust both authorities, then they present the new certificate, then
        // they drop the old authority.
        let (secret, extra_ca) = match Vec::from_iter(other_secrets)[..] {
            [] => (&wanted.secret, None),
            [old] if running.iter().all(|tls| tls.accepts(&wanted.secret)) => {
                (&wanted.secret, Some(old))
            }
            [old] => (old, Some(&wanted.secret)),
            // An interrupted change: the servers agree on one of its two Secrets first.
            [first, second, ..] => (first, Some(second)),
        };
        Some(Self {
            secret: secret.clone(),
            extra_ca: extra_ca.cloned(),
            ..wanted.clone()
        })
    }
}

impl SecuritySettings {
    pub(crate) fn from_spec(cluster: &str, spec: Option<&SecuritySpec>) -> Self {
        let Some(spec) = spec else {
            return Self::default();
        };
        let tls = spec.tls.as_ref();
        Self {
            authentication: spec.authentication.as_ref().map(|asked| asked.mode),
            signs: spec
                .authentication
                .as_ref()
                .map_or(PasswordRotation::default(), |asked| {
                    PasswordRotation::only(asked.brokers_password)
                }),
            tls: tls.map(|asked| TlsSettings {
                secret: asked
                    .secret_name
                    .clone()
                    .unwrap_or_else(|| names::tls_secret(cluster)),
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

/// What the servers should use for now, on the way to what the spec asks for.
pub fn effective_settings(
    cluster: &ValidatedCluster,
    observed: &ObservedCluster,
) -> SecuritySettings {
    let wanted = &cluster.security;
    let tls = TlsSettings::step_towards(wanted.tls.as_ref(), &observed.pods);
    // Until no broker refuses requests without a user, all servers and the operator need theirs.
    let enforced = observed.pods.iter().any(|pod| pod.enforces_users);
    let passing = enforced.then_some(SecurityMode::Permissive);
    let last = observed.pods.iter().find_map(|pod| pod.signs);
    let signs = match (wanted.authentication, passing, last) {
        (Some(_), ..) => PasswordRotation::step_towards(wanted.signs.with, &observed.pods),
        (None, Some(_), Some(last)) => PasswordRotation::step_towards(last.with, &observed.pods),
        (None, ..) => wanted.signs,
    };
    SecuritySettings {
        authentication: wanted.authentication.or(passing),
        signs,
        tls,
        ..wanted.clone()
    }
}

/// Lets a cluster have what its servers should use for now.
pub(crate) fn apply_effective_settings(cluster: &mut ValidatedCluster, observed: &ObservedCluster) {
    let now = effective_settings(cluster, observed);
    if now == cluster.security {
        return;
    }
    // Each step is a change that the user has asked for. Without a fingerprint of its own, it would
    // wait like a change that came with a new version of the operator.
    let step = |asked: &str, step: &dyn std::fmt::Debug| {
        config_hash(format!("{asked} {step:?}").as_bytes())
    };
    let asked = &mut cluster.asked;
    if now.tls != cluster.security.tls {
        asked.name_server = step(&asked.name_server, &now.tls);
    }
    asked.broker = step(&asked.broker, &(&now.tls, now.authentication, now.signs));
    cluster.security = now;
}

/// The content of a Secret, by key. It has no `Debug`, so that it gets into no log.
pub type SecretData = BTreeMap<String, String>;

/// Keys of a Secret with a user, as in the type `kubernetes.io/basic-auth`.
pub const USERNAME: &str = "username";
pub const PASSWORD: &str = "password";
/// Keys of a Secret with a certificate, as cert-manager writes it.
pub const CERTIFICATE: &str = "tls.crt";
pub const PRIVATE_KEY: &str = "tls.key";
pub const CA_CERTIFICATE: &str = "ca.crt";
/// Keys of the brokers' Secret, with the names of the keys of `broker.conf` for which they are.
pub const INITIAL_USER: &str = "initAuthenticationUser";
pub const BROKERS_USER: &str = "innerClientAuthenticationCredentials";

/// Name of the first user, unless the Secret was there before.
pub const ADMIN: &str = "admin";
/// Name of the user of brokers, console and operator. `number` is `brokersPassword` of the spec.
pub fn internal_username(number: i32) -> String {
    const INTERNAL: &str = "rocketcluster";
    match number {
        1 => INTERNAL.to_owned(),
        _ => format!("{INTERNAL}-{number}"),
    }
}

/// Random bytes of a password.
pub const RANDOM_BYTES: usize = 16;

/// The Secret of a new user.
pub fn user(name: &str, random: [u8; RANDOM_BYTES]) -> SecretData {
    let password: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    [(USERNAME, name.to_owned()), (PASSWORD, password)]
        .map(|(key, value)| (key.to_owned(), value))
        .into()
}

/// The brokers' Secret: their own user, and the values of their keys.
pub fn broker_secret_data(own: &SecretData, admin: &SecretData) -> SecretData {
    let mut all = own.clone();
    let text = |data: &SecretData, key: &str| data.get(key).cloned().unwrap_or_default();
    let first = json!({"username": text(admin, USERNAME), "password": text(admin, PASSWORD)});
    let inner = json!({"accessKey": text(own, USERNAME), "secretKey": text(own, PASSWORD)});
    all.insert(INITIAL_USER.to_owned(), first.to_string());
    all.insert(BROKERS_USER.to_owned(), inner.to_string());
    all
}

/// Why nobody can sign in with the user in a Secret, if so.
pub fn check_user(data: &SecretData) -> Result<(), String> {
    for key in [USERNAME, PASSWORD] {
        let text = data.get(key).map_or("", String::as_str);
        if text.is_empty() {
            return Err(format!("it has no {key}"));
        }
        if text.contains(char::is_control) {
            return Err(format!(
                "its {key} has a line break or another control character, which no client sends"
            ));
        }
    }
    Ok(())
}

/// The same for the Secret of a user with this name.
pub fn check_user_named(wanted: &str, data: &SecretData) -> Result<(), String> {
    check_user(data)?;
    match &data[USERNAME] {
        name if name == wanted => Ok(()),
        name => Err(format!("its username is {name}, and the user is {wanted}")),
    }
}

/// Why servers cannot use the certificate in a Secret, if so.
pub fn check_certificate(data: &SecretData) -> Result<(), String> {
    match [CERTIFICATE, PRIVATE_KEY, CA_CERTIFICATE]
        .into_iter()
        .find(|key| data.get(*key).is_none_or(String::is_empty))
    {
        Some(key) => Err(format!("it has no {key}")),
        None => Ok(()),
    }
}

const DAY: u64 = 86_400;
/// How long the operator's own authority is valid.
const CA_VALIDITY_DAYS: u64 = 3_650;
/// How long a certificate of the servers is valid.
const CERTIFICATE_DAYS: u64 = 365;
/// A certificate is renewed when it is valid for less than this time.
const RENEW_BEFORE_DAYS: i64 = 120;
/// Certificates are valid from some time ago, for machines whose clocks are late.
const CLOCK_SKEW_SECONDS: u64 = 3_600;

/// Whether a certificate that expires then is to be renewed. All times are seconds since 1970.
pub fn needs_renewal(expires: i64, now: i64) -> bool {
    const SECONDS_PER_DAY: i64 = 86_400;
    expires - now < RENEW_BEFORE_DAYS * SECONDS_PER_DAY
}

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
    let at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    parameters.not_before = at(now.saturating_sub(CLOCK_SKEW_SECONDS));
    parameters.not_after = at(now + days * DAY);
    Ok(parameters)
}

fn ca_parameters(cluster: &str, now: i64) -> Result<CertificateParams, rcgen::Error> {
    let name = format!("RocketCluster {cluster}");
    let mut parameters = parameters(&name, Vec::new(), now, CA_VALIDITY_DAYS)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}

fn pair(certificate: String, key: &KeyPair) -> SecretData {
    [
        (CERTIFICATE.to_owned(), certificate),
        (PRIVATE_KEY.to_owned(), key.serialize_pem()),
    ]
    .into()
}

/// A new authority for one cluster.
pub fn generate_ca(cluster: &str, now: i64) -> Result<SecretData, rcgen::Error> {
    let key = KeyPair::generate()?;
    let made = ca_parameters(cluster, now)?.self_signed(&key)?;
    Ok(pair(made.pem(), &key))
}

/// A new certificate for all servers of a cluster, signed by its authority.
pub fn issue_certificate(
    cluster: &ValidatedCluster,
    authority: &SecretData,
    now: i64,
) -> Result<SecretData, rcgen::Error> {
    let text = |key: &str| authority.get(key).map_or("", String::as_str);
    let (name, namespace) = (&cluster.name, &cluster.namespace);
    let issuer = Issuer::new(
        ca_parameters(name, now)?,
        KeyPair::from_pem(text(PRIVATE_KEY))?,
    );
    let servers = names::name_server(name);
    let hosts = vec![
        servers.clone(),
        format!("{servers}.{namespace}"),
        format!("*.{namespace}.svc"),
        format!("*.{namespace}.svc.cluster.local"),
        "localhost".to_owned(),
    ];
    let mut parameters = parameters(&servers, hosts, now, CERTIFICATE_DAYS)?;
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = KeyPair::generate()?;
    let mut made = pair(parameters.signed_by(&key, &issuer)?.pem(), &key);
    made.insert(CA_CERTIFICATE.to_owned(), text(CERTIFICATE).to_owned());
    Ok(made)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::build::tls_of;
    use crate::fixtures::{cluster, healthy};
    use crate::plan::plan;

    /// Lets all pods restart with what the plan asks for. Returns it.
    fn roll(cluster: &ValidatedCluster, observed: &mut ObservedCluster) -> String {
        let next = plan(cluster, observed).cluster;
        *observed = healthy(&next);
        text(next.security.tls)
    }

    fn text(tls: Option<TlsSettings>) -> String {
        tls.map_or("none".to_owned(), |tls| {
            format!("{} {} {:?}", tls.secret, tls.checks, tls.mode)
        })
    }

    fn with(tls: Value) -> ValidatedCluster {
        cluster(json!({"mode": "2m-2s-async", "security": {"tls": tls}}))
    }

    #[test]
    fn servers_check_certificates_only_when_all_have_them() {
        let (own, enforcing) = ("demo-rocketmq-tls", with(json!({"mode": "Enforcing"})));
        let has = |secret: &str| format!("{secret} false Permissive");
        // A new cluster has no servers that could be in the way.
        let new = plan(&enforcing, &ObservedCluster::default())
            .cluster
            .security
            .tls;
        assert_eq!(text(new), format!("{own} true Enforcing"));

        let plain = cluster(json!({"mode": "2m-2s-async"}));
        let mut observed = healthy(&plain);
        assert_eq!(roll(&enforcing, &mut observed), has(own));
        for _ in 0..2 {
            assert_eq!(
                roll(&enforcing, &mut observed),
                format!("{own} true Enforcing")
            );
        }
        let permissive = with(json!({}));
        assert_eq!(
            roll(&permissive, &mut observed),
            format!("{own} true Permissive")
        );
        assert_eq!(roll(&plain, &mut observed), has(own));
        assert_eq!(roll(&plain, &mut observed), "none");
    }

    /// Restarts at most `limit` outdated pods, one at a time, and returns their number. After each,
    /// all servers must enforce TLS, check their peers and accept each other.
    fn restart_pods(
        cluster: &ValidatedCluster,
        observed: &mut ObservedCluster,
        limit: usize,
    ) -> usize {
        for restarts in 0..limit {
            let set = plan(cluster, observed).objects.stateful_sets.remove(0);
            let next = tls_of(&set.spec.unwrap().template.spec.unwrap());
            let Some(pod) = observed.pods.iter_mut().find(|pod| pod.tls != next) else {
                assert_eq!(next, cluster.security.tls);
                return restarts;
            };
            pod.tls = next;
            let all: Vec<&TlsSettings> = observed
                .pods
                .iter()
                .map(|pod| pod.tls.as_ref().unwrap())
                .collect();
            for tls in &all {
                assert!(tls.checks && tls.enforces(), "{tls:?}");
                assert!(all.iter().all(|peer| tls.accepts(&peer.secret)), "{all:?}");
            }
        }
        limit
    }

    #[test]
    fn no_step_to_another_secret_is_weaker_than_the_spec() {
        let specs = [None, Some("a"), Some("z")]
            .map(|name| with(json!({"mode": "Enforcing", "secretName": name})));
        for (from, to) in [(0, 1), (1, 0), (1, 2)] {
            let mut observed = healthy(&specs[from]);
            let pods = observed.pods.len();
            for _ in 0..3 * pods {
                assert_eq!(restart_pods(&specs[to], &mut observed, 1), 1);
                // The user may go back, or on to a third Secret, at any point.
                for spec in &specs {
                    assert!(restart_pods(spec, &mut observed.clone(), 5 * pods) <= 4 * pods);
                }
            }
            assert_eq!(restart_pods(&specs[to], &mut observed, 1), 0);
        }
    }

    #[test]
    fn servers_keep_checking_as_long_as_the_spec_has_tls() {
        let enforcing = with(json!({"mode": "Enforcing"}));
        let mut observed = healthy(&enforcing);
        observed.pods[0].tls = None;
        assert_eq!(
            effective_settings(&enforcing, &observed),
            enforcing.security
        );
    }

    #[test]
    fn brokers_keep_their_users_until_none_of_them_asks_for_one() {
        let strict = cluster(json!({"mode": "2m-2s-async", "security": {"authentication": {}}}));
        let plain = cluster(json!({"mode": "2m-2s-async"}));
        let mut observed = healthy(&strict);
        for expected in [Some(SecurityMode::Permissive), None, None] {
            let next = plan(&plain, &observed).cluster;
            assert_eq!(next.security.authentication, expected);
            assert_eq!(next.asked.name_server, plain.asked.name_server);
            observed = healthy(&next);
        }
    }

    #[test]
    fn brokers_know_a_new_password_before_one_signs_with_it() {
        let with = |number: i32| {
            let authentication = json!({"brokersPassword": number});
            cluster(json!({"mode": "2m-2s-async", "security": {"authentication": authentication}}))
        };
        let mut observed = healthy(&with(1));
        let mut steps = |wanted: i32| {
            let next = plan(&with(wanted), &observed).cluster;
            observed = healthy(&next);
            let signs = next.security.signs;
            (signs.with, signs.knows)
        };
        assert_eq!(steps(1), (1, None));
        assert_eq!(steps(2), (1, Some(2)));
        assert_eq!(steps(2), (2, Some(1)));
        assert_eq!(steps(2), (2, None));
        // Somebody changes it again before all know the last one.
        assert_eq!(steps(3), (2, Some(3)));
        assert_eq!(
            [steps(4), steps(4), steps(4)],
            [(2, Some(4)), (4, Some(2)), (4, None)]
        );

        // A change that was interrupted in the middle is finished first.
        let signs = |with, knows| ObservedPod {
            signs: Some(PasswordRotation {
                with,
                knows: Some(knows),
            }),
            ..ObservedPod::default()
        };
        let halfway = [signs(1, 2), signs(2, 1)];
        assert_eq!(
            PasswordRotation::step_towards(3, &halfway),
            PasswordRotation {
                with: 2,
                knows: Some(1)
            }
        );
        assert_eq!(
            PasswordRotation::step_towards(1, &halfway),
            PasswordRotation {
                with: 1,
                knows: Some(2)
            }
        );
    }

    #[test]
    fn a_step_does_not_wait_like_an_update_of_the_operator() {
        let enforcing = with(json!({"mode": "Enforcing"}));
        let mut observed = healthy(&cluster(json!({"mode": "2m-2s-async"})));
        roll(&enforcing, &mut observed);
        let last = plan(&enforcing, &observed);
        assert_eq!(last.update, None);
        let args = |set: &k8s_openapi::api::apps::v1::StatefulSet| {
            let pod = set.spec.as_ref().unwrap().template.spec.as_ref().unwrap();
            pod.containers[0].args.clone().unwrap()
        };
        for set in &last.objects.stateful_sets {
            let mode = "-Dtls.server.mode=enforcing".to_owned();
            assert!(args(set).contains(&mode), "{:?}", args(set));
        }
    }

    #[test]
    fn the_brokers_get_both_users() {
        let (admin, own) = (user(ADMIN, [7; 16]), user(&internal_username(1), [8; 16]));
        assert_eq!(admin[PASSWORD], "07".repeat(16));
        let all = broker_secret_data(&own, &admin);
        assert_eq!(
            all[INITIAL_USER],
            format!(r#"{{"password":"{}","username":"admin"}}"#, "07".repeat(16))
        );
        assert!(all[BROKERS_USER].contains(r#""accessKey":"rocketcluster""#));
    }
}
