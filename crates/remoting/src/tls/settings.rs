//! The settings of TLS with upstream's names (`TlsSystemConfig`). People have them in a file of
//! their own, and as options of the JVM.

use std::path::{Path, PathBuf};

use config::key::RedactedString;
use config::properties::{self, Properties, PropertiesParseError};

/// The file that is read if no other one is named, as for Apache's servers.
const DEFAULT_FILE: &str = "/etc/rocketmq/tls.properties";
/// The option that names another one.
const FILE_KEY: &str = "tls.config.file";

/// Checks that no option turns off if the file has them. In upstream the file wins for these keys
/// (`TlsHelper.extractTlsConfigFromFile`).
const CHECKS: [(&str, &str); 4] = [
    ("tls.test.mode.enable", "false"),
    ("tls.server.need.client.auth", "require"),
    ("tls.server.authClient", "true"),
    ("tls.client.authServer", "true"),
];
const KEYS: [&str; 19] = [
    "tls.ciphers",
    "tls.protocols",
    "tls.server.mode",
    "tls.enable",
    "tls.test.mode.enable",
    "tls.server.need.client.auth",
    "tls.server.keyPath",
    "tls.server.certPath",
    "tls.server.authClient",
    "tls.server.authPeers",
    "tls.server.trustCertPath",
    "tls.client.keyPath",
    "tls.client.keyPassword",
    "tls.client.certPath",
    "tls.client.authServer",
    "tls.client.trustCertPath",
    "tls.extraTrustCertPath",
    FILE_KEY,
    "tls.server.keyPassword",
];

/// Which connections a server accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// Only those without TLS.
    Disabled,
    /// Both kinds.
    #[default]
    Permissive,
    /// Only those with TLS.
    Enforcing,
}

/// Whether a server asks clients for a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// No certificate is requested.
    #[default]
    None,
    /// A client without a certificate may connect.
    Optional,
    /// The handshake fails without a trusted certificate.
    Require,
}

/// The files of one side.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsCertificateSettings {
    /// The certificate's private key in PEM format.
    pub key: Option<PathBuf>,
    /// The password of that key, if it is encrypted.
    pub key_password: RedactedString,
    /// The certificate chain in PEM format, leaf first.
    pub certificate: Option<PathBuf>,
    /// Certificates of the authorities that sign certificates of the other side.
    pub trusted_ca_file: Option<PathBuf>,
    /// More of them, while one authority replaces another (RocketCluster's own key).
    pub extra_trusted_ca_file: Option<PathBuf>,
    /// Whether certificates of the other side are checked.
    pub verifies_peer: bool,
}

impl TlsCertificateSettings {
    fn paths(&self) -> impl Iterator<Item = &Path> {
        [
            &self.key,
            &self.certificate,
            &self.trusted_ca_file,
            &self.extra_trusted_ca_file,
        ]
        .into_iter()
        .flatten()
        .map(PathBuf::as_path)
    }
}

/// The settings of TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Whether the server accepts plain text, TLS or both (`tls.server.mode`).
    pub mode: TlsMode,
    /// Connections to other servers use TLS.
    pub connects_with_tls: bool,
    /// A server makes a certificate of its own, which no client can check.
    pub test_mode: bool,
    /// Whether clients need a certificate (`tls.server.need.client.auth`).
    pub client_auth: ClientAuth,
    /// Whether other servers need a certificate, even if clients need none: slaves, members of a
    /// group, and brokers that register with a name server (RocketCluster's own key).
    pub requires_cert_from_servers: bool,
    /// The permitted versions, such as `TLSv1.3`. Empty for both 1.2 and 1.3.
    pub protocols: Vec<String>,
    /// The permitted cipher suites by their IANA names. Empty for all that rustls has.
    pub ciphers: Vec<String>,
    /// Files for accepted connections (`tls.server.*`).
    pub server: TlsCertificateSettings,
    /// Files for outgoing connections (`tls.client.*`).
    pub client: TlsCertificateSettings,
}

/// Why TLS cannot be set up, as a sentence for the user.
#[derive(Debug, thiserror::Error)]
pub enum TlsSetupError {
    /// A file could not be opened or read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file at fault.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// The file is not in Java's properties format.
    #[error("{path}: {source}")]
    Syntax {
        /// The configuration file.
        path: PathBuf,
        /// The line and the kind of the syntax error.
        #[source]
        source: PropertiesParseError,
    },
    /// A key does not accept its value.
    #[error("{from}: {key}={value}: expected {expected}")]
    Value {
        /// Where the setting came from.
        from: String,
        /// The key's name as it is written in a file.
        key: String,
        /// The rejected text.
        value: String,
        /// Description of what would have been accepted.
        expected: &'static str,
    },
    /// A key that is not set, and the setting that requires it.
    #[error("{0} is not set, but {1} needs it")]
    Missing(&'static str, &'static str),
    /// None of the configured cipher suites is usable; the text lists the supported ones.
    #[error(
        "tls.protocols and tls.ciphers leave no cipher suite: TLSv1.2 and TLSv1.3 are supported, with {0}"
    )]
    NoCipherSuite(String),
    /// The key cannot be decrypted. Neither the password nor the key is kept.
    #[error(
        "{path} is encrypted: {password} is missing or wrong, or the key is not in PKCS #8 with PBES2 or PBE-SHA1-RC4-128. This command decrypts other schemes: openssl pkcs8 -provider legacy -provider default -in {path} -out plain.key (OpenSSL 1.1: without the two -provider options). Then set {key}=plain.key, and let only the server's user read that file"
    )]
    Encrypted {
        /// The file with the encrypted private key.
        path: PathBuf,
        /// The setting that names the file.
        key: &'static str,
        /// The setting for its password.
        password: &'static str,
    },
    /// A file was read, but its content cannot be used.
    #[error("{path}: {reason}")]
    Unusable {
        /// The file at fault.
        path: PathBuf,
        /// What is wrong with the content.
        reason: String,
    },
    /// The TLS library rejected the configuration.
    #[error("TLS cannot be set up: {0}")]
    Setup(#[from] tokio_rustls::rustls::Error),
}

/// A value, and where it was written.
struct RawTlsSetting {
    key: String,
    value: String,
    origin: String,
}

impl RawTlsSetting {
    fn invalid_value(&self, expected: &'static str) -> TlsSetupError {
        TlsSetupError::Value {
            from: self.origin.clone(),
            key: self.key.clone(),
            value: self.value.clone(),
            expected,
        }
    }

    /// Java reads everything but `true` as false. A mistyped value would then switch a check off.
    fn parse_bool(&self) -> Result<bool, TlsSetupError> {
        match self.value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(self.invalid_value("true or false")),
        }
    }

    fn list(&self) -> Vec<String> {
        self.value
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn path(&self) -> Option<PathBuf> {
        (!self.value.is_empty()).then(|| PathBuf::from(&self.value))
    }
}

impl TlsSettings {
    /// Reads the file, then `options` (system properties). They win, but turn off no check of the
    /// file. Without a file, upstream's default file is read if it exists.
    /// Also returns warnings for the user.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or malformed, or a setting is invalid.
    pub fn read(
        file: Option<&Path>,
        options: &[(String, String)],
    ) -> Result<(Self, Vec<String>), TlsSetupError> {
        let named = options.iter().rfind(|(key, _)| key == FILE_KEY);
        let named = named.map(|(_, value)| Path::new(value)).or(file);
        let path = named.unwrap_or(Path::new(DEFAULT_FILE));
        let text = match std::fs::read(path) {
            Ok(text) => text,
            Err(error) if named.is_none() && error.kind() == std::io::ErrorKind::NotFound => {
                Vec::new()
            }
            Err(source) => {
                return Err(TlsSetupError::Read {
                    path: path.to_owned(),
                    source,
                });
            }
        };
        let properties = Properties::parse(&text).map_err(|source| TlsSetupError::Syntax {
            path: path.to_owned(),
            source,
        })?;
        let mut written: Vec<RawTlsSetting> = properties
            .iter()
            .map(|property| RawTlsSetting {
                key: property.key.clone(),
                value: property.value.trim().to_owned(),
                origin: format!("{}:{}", path.display(), property.line),
            })
            .collect();
        let checks: Vec<&str> = CHECKS
            .iter()
            .filter(|(key, on)| {
                written
                    .iter()
                    .rfind(|line| line.key == *key)
                    .is_some_and(|line| line.value.eq_ignore_ascii_case(on))
            })
            .map(|(key, _)| *key)
            .collect();
        let options = options.iter().filter(|(key, _)| !checks.contains(&&**key));
        written.extend(options.map(|(key, value)| RawTlsSetting {
            key: key.clone(),
            value: value.trim().to_owned(),
            origin: "option -D".to_owned(),
        }));
        Self::of(&written)
    }

    fn of(written: &[RawTlsSetting]) -> Result<(Self, Vec<String>), TlsSetupError> {
        let mut settings = Self::default();
        let mut warnings = Vec::new();
        let mut connect = None;
        let mut test_mode = None;
        let mut client_auth = None;
        for value in written {
            match value.key.as_str() {
                "tls.server.mode" => {
                    settings.mode = match value.value.to_ascii_lowercase().as_str() {
                        "disabled" => TlsMode::Disabled,
                        "permissive" => TlsMode::Permissive,
                        "enforcing" => TlsMode::Enforcing,
                        _ => return Err(value.invalid_value("disabled, permissive or enforcing")),
                    }
                }
                "tls.enable" => connect = Some(value.parse_bool()?),
                "tls.server.authPeers" => {
                    settings.requires_cert_from_servers = value.parse_bool()?
                }
                "tls.test.mode.enable" => test_mode = Some(value.parse_bool()?),
                "tls.server.need.client.auth" => {
                    client_auth = Some(match value.value.to_ascii_lowercase().as_str() {
                        "none" => ClientAuth::None,
                        "optional" => ClientAuth::Optional,
                        "require" => ClientAuth::Require,
                        _ => return Err(value.invalid_value("none, optional or require")),
                    });
                }
                "tls.server.keyPath" => settings.server.key = value.path(),
                "tls.server.certPath" => settings.server.certificate = value.path(),
                "tls.server.trustCertPath" => settings.server.trusted_ca_file = value.path(),
                "tls.server.authClient" => settings.server.verifies_peer = value.parse_bool()?,
                "tls.client.keyPath" => settings.client.key = value.path(),
                "tls.client.certPath" => settings.client.certificate = value.path(),
                "tls.client.trustCertPath" => settings.client.trusted_ca_file = value.path(),
                "tls.client.authServer" => settings.client.verifies_peer = value.parse_bool()?,
                "tls.extraTrustCertPath" => {
                    settings.server.extra_trusted_ca_file = value.path();
                    settings.client.extra_trusted_ca_file = value.path();
                }
                "tls.server.keyPassword" => settings.server.key_password.0.clone_from(&value.value),
                "tls.client.keyPassword" => settings.client.key_password.0.clone_from(&value.value),
                FILE_KEY => {}
                "tls.protocols" => settings.protocols = value.list(),
                "tls.ciphers" => settings.ciphers = value.list(),
                key => warnings.push(match properties::suggest_key(key, KEYS) {
                    Some(near) => format!(
                        "{}: {key}: unknown key, ignored; did you mean {near}?",
                        value.origin
                    ),
                    None => format!("{}: {key}: unknown key, ignored", value.origin),
                }),
            }
        }
        if settings.requires_cert_from_servers && settings.mode == TlsMode::Disabled {
            return Err(TlsSetupError::Missing(
                "tls.server.mode=permissive or enforcing",
                "tls.server.authPeers=true",
            ));
        }
        // As upstream's `BrokerStartup`.
        settings.connects_with_tls = connect.unwrap_or(settings.mode == TlsMode::Enforcing);
        // Upstream makes its own certificate unless it is told not to, even if there are others.
        let given = settings.server.key.is_some() || settings.server.certificate.is_some();
        settings.test_mode = test_mode.unwrap_or(!given);
        // Whoever wants clients to be checked wants their certificates.
        let wanted = if settings.server.verifies_peer {
            ClientAuth::Require
        } else {
            ClientAuth::None
        };
        settings.client_auth = client_auth.unwrap_or(wanted);
        if settings.client_auth != ClientAuth::None && !settings.server.verifies_peer {
            warnings.push(
                "clients are asked for a certificate, but every certificate is accepted: set tls.server.authClient=true to check them".to_owned(),
            );
        }
        if settings.client_auth == ClientAuth::None && settings.server.verifies_peer {
            warnings.push(
                "tls.server.authClient=true has no effect with tls.server.need.client.auth=none: set it to require".to_owned(),
            );
        }
        Ok((settings, warnings))
    }

    /// All files that are in use.
    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        let server = (self.mode != TlsMode::Disabled && !self.test_mode).then_some(&self.server);
        let client = self.connects_with_tls.then_some(&self.client);
        server
            .into_iter()
            .chain(client)
            .flat_map(TlsCertificateSettings::paths)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(
        text: &str,
        options: &[(&str, &str)],
    ) -> Result<(TlsSettings, Vec<String>), TlsSetupError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("tls.properties");
        std::fs::write(&path, text).unwrap();
        let own = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        TlsSettings::read(Some(&path), &options.iter().map(own).collect::<Vec<_>>())
    }

    #[test]
    fn the_file_of_upstreams_guide_is_taken() {
        let text = "tls.test.mode.enable=false\ntls.server.need.client.auth=require\ntls.server.keyPath=/opt/certFiles/server.key\ntls.server.keyPassword=123456\ntls.server.certPath=/opt/certFiles/server.pem\ntls.server.authClient=false\ntls.server.trustCertPath=/opt/certFiles/ca.pem\n";
        let (settings, warnings) = read(text, &[("tls.server.mode", "enforcing")]).unwrap();
        assert_eq!(settings.mode, TlsMode::Enforcing);
        assert!(settings.connects_with_tls, "as upstream with this mode");
        assert!(!settings.test_mode);
        assert_eq!(settings.client_auth, ClientAuth::Require);
        let key = Path::new("/opt/certFiles/server.key");
        assert_eq!(settings.server.key.as_deref(), Some(key));
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].contains("every certificate is accepted"));
    }

    #[test]
    fn certificates_that_are_given_are_used_and_clients_that_are_checked_need_one() {
        let (settings, warnings) = read(
            "tls.server.certPath=a.pem\ntls.server.authClient=true\n",
            &[],
        )
        .unwrap();
        assert!(!settings.test_mode);
        assert_eq!(settings.client_auth, ClientAuth::Require);
        assert!(warnings.is_empty(), "{warnings:?}");
        let (settings, _) = read("", &[]).unwrap();
        assert!(settings.test_mode && !settings.connects_with_tls);
        assert_eq!(settings.mode, TlsMode::Permissive);
    }

    #[test]
    fn a_wrong_value_names_its_place_and_an_unknown_key_its_neighbour() {
        let error = read("\ntls.server.authClient=ture\n", &[]).unwrap_err();
        let error = error.to_string();
        assert!(
            error.ends_with("tls.properties:2: tls.server.authClient=ture: expected true or false"),
            "{error}"
        );
        let error = read("", &[("tls.server.mode", "on")]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "option -D: tls.server.mode=on: expected disabled, permissive or enforcing"
        );
        let (_, warnings) = read("tls.server.certPaht=x\n", &[]).unwrap();
        assert!(warnings[0].ends_with("did you mean tls.server.certPath?"));
        let missing = TlsSettings::read(Some(Path::new("/nowhere/tls.properties")), &[]);
        assert!(matches!(missing, Err(TlsSetupError::Read { .. })));
    }

    #[test]
    fn a_check_that_is_asked_for_takes_effect_or_is_an_error() {
        for (in_file, option) in [("true", "false"), ("false", "true")] {
            let file = format!("tls.server.authClient={in_file}");
            let (settings, _) = read(&file, &[("tls.server.authClient", option)]).unwrap();
            assert!(settings.server.verifies_peer, "{file}");
        }
        let without_tls = read(
            "tls.server.authPeers=true",
            &[("tls.server.mode", "disabled")],
        );
        assert!(matches!(without_tls, Err(TlsSetupError::Missing(..))));
    }
}
