//! The TLS settings, with upstream's names (`TlsSystemConfig`). They come from a separate file and
//! from JVM-style `-D` options.

use std::path::{Path, PathBuf};

use config::key::RedactedString;
use config::properties::{self, Properties, PropertiesParseError};

/// The settings file that is read if none is specified. Apache's servers use the same default.
const DEFAULT_FILE: &str = "/etc/rocketmq/tls.properties";
/// The option that specifies the settings file.
const FILE_KEY: &str = "tls.config.file";

/// The settings that enable security checks. Each pair is a key, and the value of that key that
/// enables the check. If the settings file enables a check, no `-D` option can disable it. This
/// matches upstream, where the file overrides the options for these keys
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
    /// Only plaintext connections.
    Disabled,
    /// Both plaintext and TLS connections.
    #[default]
    Permissive,
    /// Only TLS connections.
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

/// The certificate files of the server or the client side.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsCertificateSettings {
    /// The certificate's private key in PEM format.
    pub key: Option<PathBuf>,
    /// The password of the private key, if it is encrypted.
    pub key_password: RedactedString,
    /// The certificate chain in PEM format, leaf first.
    pub certificate: Option<PathBuf>,
    /// The file with the CA certificates against which the other side's certificate is verified.
    pub trusted_ca_file: Option<PathBuf>,
    /// Additional CA certificates to trust while one CA replaces another. This setting is specific
    /// to RocketCluster.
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
    /// Whether connections to other servers use TLS.
    pub connects_with_tls: bool,
    /// Whether the server generates a self-signed certificate for testing. No client can verify
    /// such a certificate.
    pub test_mode: bool,
    /// Whether clients need a certificate (`tls.server.need.client.auth`).
    pub client_auth: ClientAuth,
    /// Whether other servers must present a certificate, even if clients do not have to. The other
    /// servers are slaves, members of a replica group, and brokers that register with a name
    /// server. This setting is specific to RocketCluster.
    pub requires_cert_from_servers: bool,
    /// The permitted TLS versions, such as `TLSv1.3`. An empty list permits both 1.2 and 1.3.
    pub protocols: Vec<String>,
    /// The permitted cipher suites, by their IANA names. An empty list permits all suites that
    /// rustls supports.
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
    /// A setting has an invalid value.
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
    /// A required key is not set. The first field is the missing key. The second field is the
    /// setting that requires this key.
    #[error("{0} is not set, but {1} needs it")]
    Missing(&'static str, &'static str),
    /// None of the configured cipher suites is usable; the text lists the supported ones.
    #[error(
        "tls.protocols and tls.ciphers leave no cipher suite: TLSv1.2 and TLSv1.3 are supported, with {0}"
    )]
    NoCipherSuite(String),
    /// The private key cannot be decrypted. This error contains neither the password nor the
    /// private key.
    #[error(
        "{path} is encrypted: {password} is missing or wrong, or the key is not in PKCS #8 with PBES2 or PBE-SHA1-RC4-128. This command decrypts other schemes: openssl pkcs8 -provider legacy -provider default -in {path} -out plain.key (OpenSSL 1.1: without the two -provider options). Then set {key}=plain.key, and let only the server's user read that file"
    )]
    Encrypted {
        /// The file with the encrypted private key.
        path: PathBuf,
        /// The setting that names the file.
        key: &'static str,
        /// The name of the setting for the private key's password.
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

/// A setting that has not been parsed yet, together with its source.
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

    /// Parses a boolean, and rejects any text that is not a valid boolean. Java instead reads
    /// everything but `true` as false. With Java's rule, a typo would silently disable a security
    /// check.
    fn parse_bool(&self) -> Result<bool, TlsSetupError> {
        match self.value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" => Ok(false),
            _ => Err(self.invalid_value("true or false")),
        }
    }

    fn parse_mode(&self) -> Result<TlsMode, TlsSetupError> {
        match self.value.to_ascii_lowercase().as_str() {
            "disabled" => Ok(TlsMode::Disabled),
            "permissive" => Ok(TlsMode::Permissive),
            "enforcing" => Ok(TlsMode::Enforcing),
            _ => Err(self.invalid_value("disabled, permissive or enforcing")),
        }
    }

    fn parse_client_auth(&self) -> Result<ClientAuth, TlsSetupError> {
        match self.value.to_ascii_lowercase().as_str() {
            "none" => Ok(ClientAuth::None),
            "optional" => Ok(ClientAuth::Optional),
            "require" => Ok(ClientAuth::Require),
            _ => Err(self.invalid_value("none, optional or require")),
        }
    }

    /// The warning for an unknown key, with a similar known key if there is one.
    fn unknown_key_warning(&self) -> String {
        let Self { key, origin, .. } = self;
        match properties::suggest_key(key, KEYS) {
            Some(suggestion) => {
                format!("{origin}: {key}: unknown key, ignored; did you mean {suggestion}?")
            }
            None => format!("{origin}: {key}: unknown key, ignored"),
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

/// Reads the settings in `file`. If `file` is `None`, reads the default file, provided that it
/// exists.
fn read_settings_file(file: Option<&Path>) -> Result<Vec<RawTlsSetting>, TlsSetupError> {
    let path = file.unwrap_or(Path::new(DEFAULT_FILE));
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if file.is_none() && error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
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
    let raw_settings = properties.iter().map(|property| RawTlsSetting {
        key: property.key.clone(),
        value: property.value.trim().to_owned(),
        origin: format!("{}:{}", path.display(), property.line),
    });
    Ok(raw_settings.collect())
}

/// Returns the keys of the [`CHECKS`] that `file_settings` enables.
fn enabled_checks(file_settings: &[RawTlsSetting]) -> Vec<&'static str> {
    CHECKS
        .iter()
        .filter(|(key, enabling_value)| {
            file_settings
                .iter()
                .rfind(|setting| setting.key == *key)
                .is_some_and(|setting| setting.value.eq_ignore_ascii_case(enabling_value))
        })
        .map(|(key, _)| *key)
        .collect()
}

impl TlsSettings {
    /// Reads the settings from `file` and `options` (system properties), and returns them with
    /// warnings for the user.
    ///
    /// Options override the file, but cannot disable a security check that the file enables. If no
    /// file is specified, upstream's default file is read if it exists.
    ///
    /// # Errors
    ///
    /// If the file is unreadable or malformed, or a setting is invalid.
    pub fn read(
        file: Option<&Path>,
        options: &[(String, String)],
    ) -> Result<(Self, Vec<String>), TlsSetupError> {
        let file_option = options
            .iter()
            .rfind(|(key, _)| key == FILE_KEY)
            .map(|(_, value)| Path::new(value));
        let mut raw_settings = read_settings_file(file_option.or(file))?;

        // Append the options after the file's settings, because later settings override earlier
        // ones. If the file has enabled a security check, skip any option with the same key.
        let protected_keys = enabled_checks(&raw_settings);
        for (key, value) in options {
            if !protected_keys.iter().any(|protected| key == protected) {
                raw_settings.push(RawTlsSetting {
                    key: key.clone(),
                    value: value.trim().to_owned(),
                    origin: "option -D".to_owned(),
                });
            }
        }

        Self::parse(&raw_settings)
    }

    /// Applies the raw settings in order and fills in the defaults. Returns the settings, together
    /// with warnings about unknown keys and contradictory values.
    fn parse(raw_settings: &[RawTlsSetting]) -> Result<(Self, Vec<String>), TlsSetupError> {
        let mut settings = Self::default();
        let mut warnings = Vec::new();

        // The defaults of the next three settings depend on other settings, so they are filled in
        // after the loop.
        let mut connects_with_tls = None;
        let mut test_mode = None;
        let mut client_auth = None;

        for raw in raw_settings {
            match raw.key.as_str() {
                "tls.server.mode" => settings.mode = raw.parse_mode()?,
                "tls.enable" => connects_with_tls = Some(raw.parse_bool()?),
                "tls.server.authPeers" => settings.requires_cert_from_servers = raw.parse_bool()?,
                "tls.test.mode.enable" => test_mode = Some(raw.parse_bool()?),
                "tls.server.need.client.auth" => client_auth = Some(raw.parse_client_auth()?),
                "tls.server.keyPath" => settings.server.key = raw.path(),
                "tls.server.certPath" => settings.server.certificate = raw.path(),
                "tls.server.trustCertPath" => settings.server.trusted_ca_file = raw.path(),
                "tls.server.authClient" => settings.server.verifies_peer = raw.parse_bool()?,
                "tls.client.keyPath" => settings.client.key = raw.path(),
                "tls.client.certPath" => settings.client.certificate = raw.path(),
                "tls.client.trustCertPath" => settings.client.trusted_ca_file = raw.path(),
                "tls.client.authServer" => settings.client.verifies_peer = raw.parse_bool()?,
                "tls.extraTrustCertPath" => {
                    settings.server.extra_trusted_ca_file = raw.path();
                    settings.client.extra_trusted_ca_file = raw.path();
                }
                "tls.server.keyPassword" => settings.server.key_password.0.clone_from(&raw.value),
                "tls.client.keyPassword" => settings.client.key_password.0.clone_from(&raw.value),
                // This key only names the settings file, and is not a setting itself.
                FILE_KEY => {}
                "tls.protocols" => settings.protocols = raw.list(),
                "tls.ciphers" => settings.ciphers = raw.list(),
                _ => warnings.push(raw.unknown_key_warning()),
            }
        }

        if settings.requires_cert_from_servers && settings.mode == TlsMode::Disabled {
            return Err(TlsSetupError::Missing(
                "tls.server.mode=permissive or enforcing",
                "tls.server.authPeers=true",
            ));
        }

        // By default, a server that accepts only TLS also connects with TLS, as in upstream's
        // `BrokerStartup`.
        settings.connects_with_tls =
            connects_with_tls.unwrap_or(settings.mode == TlsMode::Enforcing);

        // In test mode, the server generates its own certificate. Test mode is the default only if
        // no certificate files are configured. (In upstream, it is always the default.)
        let has_certificate_files =
            settings.server.key.is_some() || settings.server.certificate.is_some();
        settings.test_mode = test_mode.unwrap_or(!has_certificate_files);

        // By default, a server that verifies client certificates also requires them.
        let default_client_auth = if settings.server.verifies_peer {
            ClientAuth::Require
        } else {
            ClientAuth::None
        };
        settings.client_auth = client_auth.unwrap_or(default_client_auth);

        // Asking for certificates and verifying them are separate settings. Warn if only one is on.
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

    /// The paths of all certificate and key files that these settings use.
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
    fn the_file_from_upstreams_guide_is_accepted() {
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
    fn configured_certificates_are_used_and_verified_clients_need_a_certificate() {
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
    fn invalid_values_name_their_origin_and_unknown_keys_get_a_suggestion() {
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
    fn a_configured_check_takes_effect_or_is_an_error() {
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
