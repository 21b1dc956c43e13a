//! The Secrets of a local cluster. Each Secret is a directory with one file for each key, as in a
//! pod that mounts the Secret. Other users of this computer cannot read the files.
//!
//! The Secrets have the same names and content as the Secrets that the operator creates. They are
//! kept until the cluster's data is deleted. A Secret in the cluster's manifest takes precedence
//! over a stored Secret.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use k8s_openapi::api::core::v1::Secret;
use operator_core::names;
use operator_core::security::{self, SecretData};
use operator_core::validate::{SecuritySettings, ValidatedClusterSpec};
use remoting::tls::ClientTlsPemBundle;
use remoting::{ClientConfig, Credentials, TlsContext};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The content of Secrets, keyed by Secret name. Never format this map with `Debug`, because the
/// content must not appear in a log.
pub(crate) type KubeSecretsByName = BTreeMap<String, SecretData>;

/// The directory of a Secret. `cluster` is the directory of the cluster.
pub(crate) fn secret_dir(cluster: &Path, secret: &str) -> PathBuf {
    cluster.join("secrets").join(secret)
}

/// Why a Secret in a manifest is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseSecretError {
    /// The Secret cannot be parsed. The parser's error is omitted, because it would reveal a value
    /// from the Secret.
    #[error("expected text in stringData, and base64 in data; write numbers in quotes")]
    Malformed,
    #[error("{0:?} is not the name of a Secret or of a key in it")]
    InvalidName(String),
}

/// Parses a Secret from a cluster's manifest. Returns its name and its content.
pub(crate) fn parse_secret(object: Value) -> Result<(String, SecretData), ParseSecretError> {
    let secret: Secret = serde_json::from_value(object).map_err(|_| ParseSecretError::Malformed)?;
    let name = secret.metadata.name.unwrap_or_default();
    let encoded = secret
        .data
        .into_iter()
        .flatten()
        .map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned()));
    let plain = secret.string_data.into_iter().flatten();
    let data: SecretData = encoded.chain(plain).collect();

    // The name and the keys become file names, so they must be safe to use in a path.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_invalid =
        |name: &&String| name.is_empty() || name.starts_with('.') || !name.chars().all(is_allowed);
    match std::iter::once(&name).chain(data.keys()).find(is_invalid) {
        Some(invalid_name) => Err(ParseSecretError::InvalidName(invalid_name.clone())),
        None => Ok((name, data)),
    }
}

/// Reads, creates and stores the Secrets of one local cluster.
struct LocalSecretStore<'a> {
    cluster_dir: &'a Path,
    from_manifest: &'a KubeSecretsByName,
    resolved_secrets: KubeSecretsByName,
    /// If false, this is a dry run that writes nothing.
    writes_files: bool,
}

impl LocalSecretStore<'_> {
    /// Returns a Secret from the manifest, or from disk if the manifest does not have it. Returns
    /// `None` if the Secret is in neither place.
    fn read(&self, name: &str) -> Result<Option<SecretData>> {
        if let Some(provided) = self.from_manifest.get(name) {
            return Ok(Some(provided.clone()));
        }

        let directory = secret_dir(self.cluster_dir, name);
        let entries = match std::fs::read_dir(&directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
        };

        let mut data = SecretData::new();
        for entry in entries {
            let path = entry?.path();
            let key = path.file_name().unwrap_or_default().to_string_lossy();
            // Skip temporary files that an interrupted write has left.
            if !key.ends_with(".tmp") {
                let text = std::fs::read_to_string(&path)
                    .with_context(|| format!("cannot read {}", path.display()))?;
                data.insert(key.into_owned(), text);
            }
        }
        Ok(Some(data).filter(|data| !data.is_empty()))
    }

    fn write(&self, name: &str, data: &SecretData) -> Result<()> {
        let directory = secret_dir(self.cluster_dir, name);
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .with_context(|| format!("cannot create the directory {}", directory.display()))?;

        for (key, text) in data {
            let path = directory.join(key);
            if std::fs::read_to_string(&path).is_ok_and(|stored| stored == *text) {
                continue;
            }
            super::replace(&path, text.as_bytes())
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }

    /// Returns the content of a Secret, and stores that content. If the Secret does not exist yet,
    /// `make` is called to create the content.
    fn ensure(
        &mut self,
        name: &str,
        make: impl FnOnce() -> Result<SecretData>,
    ) -> Result<SecretData> {
        let data = match self.read(name)? {
            Some(data) => data,
            None => make()?,
        };
        self.store_secret(name, data)
    }

    /// Adds a Secret to `resolved_secrets`, and writes it to disk unless this is a dry run. Returns
    /// `data`.
    fn store_secret(&mut self, name: &str, data: SecretData) -> Result<SecretData> {
        if self.writes_files {
            self.write(name, &data)?;
        }
        self.resolved_secrets.insert(name.to_owned(), data.clone());
        Ok(data)
    }

    /// Returns the Secret of a user, and creates it with a random password if it does not exist.
    fn ensure_user(&mut self, secret: &str, name: &str) -> Result<SecretData> {
        self.ensure(secret, || Ok(security::user(name, random()?)))
    }

    /// Validates and stores a TLS Secret that the user has provided. `now` is in seconds since
    /// 1970.
    fn import_certificate(
        &mut self,
        cluster: &ValidatedClusterSpec,
        secret_name: &str,
        now: i64,
    ) -> Result<()> {
        let data = self.read(secret_name)?.with_context(|| {
            format!("spec.security.tls names the Secret {secret_name}: it must be in the same file")
        })?;
        security::check_certificate(&data).map_err(|why| unusable(secret_name, &why))?;

        // A cluster changes its certificate in several steps, and this function runs for each step.
        // In the last step, the servers verify their peers and trust a single CA. Verify the
        // certificate against its CA only in that step, because the earlier steps still use the old
        // Secret, whose certificate may have expired.
        //
        // A bad new certificate is still caught early, because the last step is tried as a dry run
        // before the change begins.
        let is_last_step = cluster
            .security
            .tls
            .as_ref()
            .is_some_and(|tls| tls.extra_ca.is_none() && tls.verifies_peers);
        if is_last_step {
            let pem = ClientTlsPemBundle {
                certificate: data[security::CERTIFICATE].clone(),
                key: data[security::PRIVATE_KEY].clone(),
                ca_certificate: data.get(security::CA_CERTIFICATE).cloned(),
            };
            remoting::tls::verify_mutual(&pem, now)
                .map_err(|error| unusable(secret_name, &error))?;
        }

        self.store_secret(secret_name, data).map(drop)
    }

    /// Issues the servers' certificate from the cluster's own CA, if the certificate is missing or
    /// due for renewal.
    fn ensure_certificate(
        &mut self,
        cluster: &ValidatedClusterSpec,
        name: &str,
        now: i64,
    ) -> Result<()> {
        let ca_secret = names::ca_secret(&cluster.name);
        let authority = self.ensure(&ca_secret, || {
            Ok(security::generate_ca(&cluster.name, now)?)
        })?;
        let issue = || Ok(security::issue_certificate(cluster, &authority, now)?);
        let data = self.ensure(name, issue)?;

        let expiry = data
            .get(security::CERTIFICATE)
            .and_then(|text| remoting::tls::expires(text));
        match expiry {
            Some(expires_at) if !security::needs_renewal(expires_at, now) => Ok(()),
            _ => self.store_secret(name, issue()?).map(drop),
        }
    }

    /// Creates the missing user Secrets, and validates all of them: those of the administrator, of
    /// the brokers, and of `users`. `users` maps Secret names to user names.
    fn ensure_users(
        &mut self,
        cluster: &ValidatedClusterSpec,
        users: &BTreeMap<String, String>,
    ) -> Result<()> {
        let validate_secret = |name: &str, data: &SecretData| {
            security::check_user(data).map_err(|why| unusable(name, &why))
        };

        let admin_secret = names::admin_secret(&cluster.name);
        let admin = self.ensure_user(&admin_secret, security::ADMIN)?;
        validate_secret(&admin_secret, &admin)?;

        // The brokers authenticate to each other as an internal user. A password rotation replaces
        // that user by one of a new *generation*. During the rotation, the brokers sign with one
        // generation and also accept a second one, so both need a Secret.
        let rotation = cluster.security.password_rotation;
        for generation in [Some(rotation.signs_with), rotation.also_accepts]
            .into_iter()
            .flatten()
        {
            let name = names::internal_secret(&cluster.name, generation);
            let broker_user = self.ensure_user(&name, &names::internal_username(generation))?;
            validate_secret(&name, &broker_user)?;

            // The brokers' Secret also holds configuration values with credentials, such as the
            // administrator's.
            self.store_secret(&name, security::broker_secret_data(&broker_user, &admin))?;
        }

        for (secret, user) in users {
            let data = self.ensure_user(secret, user)?;
            security::check_user_named(user, &data).map_err(|why| unusable(secret, &why))?;
        }
        Ok(())
    }

    /// Returns all Secrets that the servers of the cluster need, creating those that are missing.
    fn resolve_all(
        mut self,
        cluster: &ValidatedClusterSpec,
        users: &BTreeMap<String, String>,
        now: i64,
    ) -> Result<KubeSecretsByName> {
        if cluster.security.authentication.is_some() {
            self.ensure_users(cluster, users)?;
        }

        if let Some(tls) = &cluster.security.tls {
            let generated_secret = names::tls_secret(&cluster.name);
            for secret in std::iter::once(&tls.secret).chain(&tls.extra_ca) {
                if *secret == generated_secret {
                    self.ensure_certificate(cluster, secret, now)?;
                } else {
                    self.import_certificate(cluster, secret, now)?;
                }
            }
        }
        Ok(self.resolved_secrets)
    }
}

pub(crate) fn random() -> Result<[u8; security::RANDOM_BYTES]> {
    let mut bytes = [0; security::RANDOM_BYTES];
    getrandom::fill(&mut bytes).map_err(|error| anyhow!("cannot make a password: {error}"))?;
    Ok(bytes)
}

fn unusable(name: &str, why: &dyn std::fmt::Display) -> anyhow::Error {
    anyhow!("Secret {name} cannot be used: {why}")
}

/// Returns the Secrets with which the servers of a cluster start. Creates those that are missing,
/// and renews certificates.
///
/// `manifest_secrets` are the Secrets in the cluster's manifest, `users` maps Secret names to user
/// names, and `now` is in seconds since 1970. If `should_write` is false, this is a dry run: no
/// file is changed, but invalid Secrets are still rejected.
pub(crate) fn prepare(
    directory: &Path,
    cluster: &ValidatedClusterSpec,
    manifest_secrets: &KubeSecretsByName,
    users: &BTreeMap<String, String>,
    now: i64,
    should_write: bool,
) -> Result<KubeSecretsByName> {
    let store = LocalSecretStore {
        cluster_dir: directory,
        from_manifest: manifest_secrets,
        resolved_secrets: manifest_secrets.clone(),
        writes_files: should_write,
    };
    store.resolve_all(cluster, users, now)
}

/// Returns the names of all Secrets that hold a user's credentials: the Secrets in `users`, the
/// administrator's Secret, and the brokers' Secret.
pub(crate) fn user_secret_names(
    cluster: &ValidatedClusterSpec,
    users: &BTreeMap<String, String>,
) -> BTreeSet<String> {
    let rotation = cluster.security.password_rotation;
    [Some(rotation.signs_with), rotation.also_accepts]
        .into_iter()
        .flatten()
        .map(|generation| names::internal_secret(&cluster.name, generation))
        .chain([names::admin_secret(&cluster.name)])
        .chain(users.keys().cloned())
        .collect()
}

/// Returns the users that were removed from the manifest: their Secret is still on disk, but their
/// RocketUser object is gone. The result maps Secret names to user names. `current_secrets` are the
/// names of the Secrets that are still in use.
pub(crate) fn removed_users(
    cluster: &Path,
    current_secrets: &BTreeSet<String>,
) -> Result<BTreeMap<String, String>> {
    let mut users = BTreeMap::new();
    let secrets_dir = cluster.join("secrets");
    let names = super::subdirectories(&secrets_dir)
        .with_context(|| format!("cannot read {}", secrets_dir.display()))?;

    for name in names.difference(current_secrets) {
        let path = secret_dir(cluster, name).join(security::USERNAME);
        match std::fs::read_to_string(&path) {
            // A Secret without a user name, such as a certificate, does not belong to a user.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            user => {
                let user = user.with_context(|| format!("cannot read {}", path.display()))?;
                users.insert(name.clone(), user);
            }
        }
    }
    Ok(users)
}

/// The paths of the credentials and certificates for a cluster with users or TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LocalCredentialPaths {
    /// The directory with the credentials that brokers and tools use.
    #[serde(rename = "user", default, skip_serializing_if = "Option::is_none")]
    internal_user_dir: Option<PathBuf>,
    /// The directory with the name and password of the initial administrator. People sign in with
    /// these credentials.
    #[serde(rename = "admin", default, skip_serializing_if = "Option::is_none")]
    admin_user_dir: Option<PathBuf>,
    /// The directory with the certificates. It has the layout that `--tls-dir` expects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tls: Option<PathBuf>,
    /// The directory with a second CA certificate. It is set while the servers switch from one CA
    /// to another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    extra_ca: Option<PathBuf>,
    /// Whether the servers' certificates can be verified. This is true if every server has a
    /// certificate from the CA in `tls` or the CA in `extra_ca`.
    #[serde(rename = "checks")]
    verifies_servers: bool,
}

impl LocalCredentialPaths {
    pub(crate) fn new(cluster_directory: &Path, name: &str, settings: &SecuritySettings) -> Self {
        let dir_of = |secret: String| secret_dir(cluster_directory, &secret);
        let internal_user_dir = settings.authentication.map(|_| {
            dir_of(names::internal_secret(
                name,
                settings.password_rotation.signs_with,
            ))
        });
        Self {
            internal_user_dir,
            admin_user_dir: settings
                .authentication
                .map(|_| dir_of(names::admin_secret(name))),
            tls: settings.tls.as_ref().map(|tls| dir_of(tls.secret.clone())),
            extra_ca: settings
                .tls
                .as_ref()
                .and_then(|tls| tls.extra_ca.clone())
                .map(dir_of),
            verifies_servers: settings.tls.as_ref().is_some_and(|tls| tls.verifies_peers),
        }
    }

    /// Whether the cluster has neither users nor TLS.
    pub(crate) fn is_open(&self) -> bool {
        self.internal_user_dir.is_none() && self.tls.is_none()
    }

    /// The name of the initial administrator, and the file with the password.
    pub(crate) fn initial_user(&self) -> Option<(String, PathBuf)> {
        let directory = self.admin_user_dir.as_ref()?;
        let name = std::fs::read_to_string(directory.join(security::USERNAME)).ok()?;
        Some((name, directory.join(security::PASSWORD)))
    }

    /// The file with the CA certificate that signs the servers' certificates.
    pub(crate) fn ca_path(&self) -> Option<PathBuf> {
        Some(self.tls.as_ref()?.join(security::CA_CERTIFICATE))
    }

    /// Fills in what `config` lacks to connect to this cluster: the credentials and the TLS
    /// context. Values that `config` already has are kept.
    pub(crate) fn fill_in_client_config(&self, config: &mut ClientConfig) -> Result<()> {
        let read_file = |directory: &Path, key: &str| {
            let path = directory.join(key);
            std::fs::read_to_string(&path)
                .with_context(|| format!("cannot read {}", path.display()))
        };

        if let (None, Some(directory)) = (&config.credentials, &self.internal_user_dir) {
            config.credentials = Some(
                Credentials {
                    access_key: read_file(directory, security::USERNAME)?,
                    secret_key: read_file(directory, security::PASSWORD)?,
                    security_token: None,
                }
                .into(),
            );
        }

        if let (None, Some(directory)) = (&config.tls, &self.tls) {
            // Trust the current CA and, during a change of CA, also the extra CA.
            let read_trusted_cas = || {
                std::iter::once(directory)
                    .chain(&self.extra_ca)
                    .map(|directory| Ok(read_file(directory, security::CA_CERTIFICATE)? + "\n"))
                    .collect::<Result<String>>()
            };
            config.tls = Some(TlsContext::from_pem(&ClientTlsPemBundle {
                certificate: read_file(directory, security::CERTIFICATE)?,
                key: read_file(directory, security::PRIVATE_KEY)?,
                // `None` turns the verification of servers off.
                ca_certificate: self.verifies_servers.then(read_trusted_cas).transpose()?,
            })?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manifest_secrets_accept_both_encodings_and_reject_paths() {
        let read = |name: &str| {
            let data = json!({"username": "bWU="});
            parse_secret(
                json!({"metadata": {"name": name}, "data": data, "stringData": {"password": "p"}}),
            )
        };
        let (name, data) = read("mine").unwrap_or_default();
        assert_eq!(
            (&*name, &*data["username"], &*data["password"]),
            ("mine", "me", "p")
        );
        for wrong in ["", "..", "../x", "/etc"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        let number =
            parse_secret(json!({"metadata": {"name": "a"}, "stringData": {"password": 4711}}));
        assert!(number.is_err_and(|why| !why.to_string().contains("4711")));
    }

    #[test]
    fn certificates_are_renewed_in_time_and_keep_their_authority() {
        let directory = tempfile::tempdir().unwrap();
        let manifest = "apiVersion: rocketcluster.io/v1beta1\nkind: RocketCluster\nmetadata: {name: demo}\nspec: {mode: single-master, security: {tls: {}}}\n";
        let cluster = crate::manifest::parse(manifest, None).unwrap().cluster;
        let at = |now| {
            prepare(
                directory.path(),
                &cluster,
                &KubeSecretsByName::new(),
                &BTreeMap::new(),
                now,
                true,
            )
            .unwrap()
        };

        const DAY: i64 = 86_400;
        let first = at(0);
        let later = at(200 * DAY);
        let last = at(300 * DAY);
        assert!(first == later && later != last);

        let authority =
            |all: &KubeSecretsByName| all["demo-rocketmq-tls"][security::CA_CERTIFICATE].clone();
        assert_eq!(authority(&first), authority(&last));
    }

    #[test]
    fn a_check_refuses_a_missing_certificate_and_writes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let check = |tls: &str| {
            let manifest = format!(
                "apiVersion: rocketcluster.io/v1beta1\nkind: RocketCluster\nmetadata: {{name: demo}}\nspec: {{mode: single-master, security: {{authentication: {{}}, tls: {tls}}}}}\n"
            );
            let cluster = crate::manifest::parse(&manifest, None).unwrap().cluster;
            let given = KubeSecretsByName::new();
            let users = BTreeMap::new();
            super::prepare(directory.path(), &cluster, &given, &users, 0, false).map(drop)
        };
        check("{}").unwrap();
        let refused = check("{secretRef: {name: my-cert}}")
            .unwrap_err()
            .to_string();
        assert!(refused.contains("my-cert: it must be in the same file"));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_unreadable_secret_is_not_a_missing_one() {
        let directory = tempfile::tempdir().unwrap();
        let store = LocalSecretStore {
            cluster_dir: directory.path(),
            from_manifest: &KubeSecretsByName::new(),
            resolved_secrets: KubeSecretsByName::new(),
            writes_files: false,
        };
        assert!(store.read("mine").unwrap().is_none());
        std::fs::write(directory.path().join("secrets"), "").unwrap();
        assert!(store.read("mine").is_err());
    }
}
