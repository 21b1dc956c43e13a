//! Reads certificates and keys, and decides whether the certificate of a peer is valid.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error as RustlsError,
    InconsistentKeys, RootCertStore, ServerConfig, SignatureScheme,
};

use super::settings::{ClientAuth, TlsCertificateSettings, TlsSettings, TlsSetupError};
use super::{ClientTlsPemBundle, LoadedTlsConfig, encrypted_key};

#[expect(deprecated, reason = "ring has no post-quantum key exchange")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// A provider with only the cipher suites that `tls.protocols` and `tls.ciphers` permit.
fn restricted_provider(settings: &TlsSettings) -> Result<Arc<CryptoProvider>, TlsSetupError> {
    let permits =
        |list: &[String], name: &str| list.is_empty() || list.iter().any(|item| item == name);
    let mut provider = Arc::unwrap_or_clone(provider());

    let mut supported_suites = Vec::new();
    provider.cipher_suites.retain(|suite| {
        let version = suite.tls13().map_or("TLSv1.2", |_| "TLSv1.3");
        let name = suite
            .suite()
            .as_str()
            .unwrap_or_default()
            .replace("TLS13_", "TLS_");
        let is_permitted =
            permits(&settings.protocols, version) && permits(&settings.ciphers, &name);
        supported_suites.push(name);
        is_permitted
    });

    if provider.cipher_suites.is_empty() {
        return Err(TlsSetupError::NoCipherSuite(supported_suites.join(", ")));
    }
    Ok(Arc::new(provider))
}

/// Loads the server configuration for ports that clients connect to.
pub(super) fn server(
    settings: &TlsSettings,
) -> Result<LoadedTlsConfig<ServerConfig>, TlsSetupError> {
    match settings.client_auth {
        // Other servers connect to this port too, and are recognized by their certificates. So ask
        // every peer for a certificate and verify it, but admit clients that have none.
        ClientAuth::None | ClientAuth::Optional if settings.requires_cert_from_servers => {
            load_server_config(settings, ClientAuth::Optional, true)
        }
        client_auth => load_server_config(
            settings,
            client_auth,
            settings.server.verifies_peer || settings.requires_cert_from_servers,
        ),
    }
}

/// Loads the server configuration for connections from slaves and from members of a replica group.
/// All these peers must present a certificate.
pub(super) fn server_for_peers(
    settings: &TlsSettings,
) -> Result<LoadedTlsConfig<ServerConfig>, TlsSetupError> {
    load_server_config(settings, ClientAuth::Require, true)
}

/// Loads the TLS configuration of a server. `client_auth` says whether clients are asked for a
/// certificate. If `verifies_clients` is set, client certificates are verified. Otherwise any
/// client certificate is accepted.
fn load_server_config(
    settings: &TlsSettings,
    client_auth: ClientAuth,
    verifies_clients: bool,
) -> Result<LoadedTlsConfig<ServerConfig>, TlsSetupError> {
    let provider = restricted_provider(settings)?;

    let (identity, expiry_unix_secs) = if settings.test_mode {
        (self_signed_certificate(&provider)?, None)
    } else {
        let identity = load_identity(&settings.server, &SERVER_SETTING_NAMES, &provider)?.ok_or(
            TlsSetupError::Missing(
                SERVER_SETTING_NAMES.certificate,
                "tls.test.mode.enable=false",
            ),
        )?;
        let expiry_unix_secs = identity.cert.first().and_then(|leaf| not_after(leaf));
        (identity, expiry_unix_secs)
    };

    // Choose how to treat client certificates: ask for none, verify them, or accept any.
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?;
    let (builder, peer_server_verifier) = if client_auth == ClientAuth::None {
        (builder.with_no_client_auth(), None)
    } else if verifies_clients {
        // `verifiers.servers` later tells whether a connecting peer is another server.
        let verifiers = peer_verifiers(&settings.server, client_auth, provider)?;
        (
            builder.with_client_cert_verifier(verifiers.clients),
            Some(verifiers.servers),
        )
    } else {
        let accept_any = Arc::new(NoCertVerification {
            schemes: schemes(&provider),
            client_auth_mandatory: client_auth == ClientAuth::Require,
        });
        (builder.with_client_cert_verifier(accept_any), None)
    };

    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    // gRPC clients require ALPN to select HTTP/2. Remoting clients do not use ALPN.
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(LoadedTlsConfig {
        config: Arc::new(config),
        certificate_expiry_unix_secs: expiry_unix_secs,
        peer_server_cert_verifier: peer_server_verifier,
    })
}

/// Verifiers for the certificates that connecting peers present.
struct PeerVerifiers {
    /// Decides whether a peer may connect.
    clients: Arc<dyn ClientCertVerifier>,
    /// Decides whether a peer is another server.
    servers: Arc<WebPkiServerVerifier>,
}

/// Builds the verifiers for connecting peers from the server's trusted CA files.
fn peer_verifiers(
    files: &TlsCertificateSettings,
    client_auth: ClientAuth,
    provider: Arc<CryptoProvider>,
) -> Result<PeerVerifiers, TlsSetupError> {
    let ca_path = files
        .trusted_ca_file
        .as_ref()
        .ok_or(TlsSetupError::Missing(
            SERVER_SETTING_NAMES.trusted_ca,
            "tls.server.authClient=true or tls.server.authPeers=true",
        ))?;
    let roots = roots(ca_path, files.extra_trusted_ca_file.as_ref())?;

    let servers =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(|error| unusable(ca_path, error))?;

    let mut builder = WebPkiClientVerifier::builder_with_provider(roots, provider);
    if client_auth != ClientAuth::Require {
        builder = builder.allow_unauthenticated();
    }
    let clients = builder.build().map_err(|error| unusable(ca_path, error))?;

    Ok(PeerVerifiers { clients, servers })
}

/// Whether the certificate chain of a connecting peer would also be valid as a server's chain.
/// Returns false if the certificate's extended key usage allows only client authentication.
pub(super) fn is_server_certificate(
    verifier: Arc<WebPkiServerVerifier>,
    chain: &[CertificateDer<'_>],
) -> bool {
    let any_name = Ipv4Addr::LOCALHOST.into();
    chain.split_first().is_some_and(|(leaf, intermediates)| {
        SkipHostnameVerification(verifier)
            .verify_server_cert(leaf, intermediates, &any_name, &[], UnixTime::now())
            .is_ok()
    })
}

/// Loads the client configuration, for outgoing connections.
pub(super) fn client(
    settings: &TlsSettings,
) -> Result<LoadedTlsConfig<ClientConfig>, TlsSetupError> {
    let identity = load_identity(&settings.client, &CLIENT_SETTING_NAMES, &provider())?;

    let trust = if settings.client.verifies_peer {
        let path = settings
            .client
            .trusted_ca_file
            .as_ref()
            .ok_or(TlsSetupError::Missing(
                CLIENT_SETTING_NAMES.trusted_ca,
                "tls.client.authServer=true",
            ))?;
        Some((
            roots(path, settings.client.extra_trusted_ca_file.as_ref())?,
            path.as_path(),
        ))
    } else {
        None
    };

    build_client_config(restricted_provider(settings)?, identity, trust)
}

/// Like [`client`], but from PEM texts in memory.
pub(super) fn client_from_pem(
    bundle: &ClientTlsPemBundle,
) -> Result<LoadedTlsConfig<ClientConfig>, TlsSetupError> {
    // No files are read. These paths only identify the PEM texts in error messages.
    let certificate_path = Path::new("tls.crt");
    let key_path = Path::new("tls.key");
    let chain = parse_certificates(certificate_path, bundle.certificate.as_bytes())?;
    let key_text = bundle.key.as_bytes();
    let identity = parse_identity(
        chain,
        certificate_path,
        key_text,
        "",
        key_path,
        &CLIENT_SETTING_NAMES,
        &provider(),
    )?;

    let trust = match &bundle.ca_certificate {
        Some(text) => {
            let path = Path::new("ca.crt");
            Some((parse_roots(path, text.as_bytes())?, path))
        }
        None => None,
    };
    build_client_config(provider(), Some(identity), trust)
}

/// Checks that two servers would accept each other if both used the certificate, key and CA in
/// `bundle`. Servers connect to each other, so the certificate must be valid both for a TLS server
/// and for a TLS client. `now` is the time of the check, in seconds since 1970.
///
/// # Errors
///
/// If the bundle is unusable, or if the certificate is not valid for both roles at `now`.
pub fn verify_mutual(bundle: &ClientTlsPemBundle, now: i64) -> Result<(), TlsSetupError> {
    // Check that the bundle can be loaded at all, and that the key belongs to the certificate.
    client_from_pem(bundle)?;

    // These paths only name the parts of the bundle in error messages.
    let certificate_path = Path::new("tls.crt");
    let ca_path = Path::new("ca.crt");
    let chain = parse_certificates(certificate_path, bundle.certificate.as_bytes())?;
    let ca_text = bundle.ca_certificate.as_deref().unwrap_or_default();
    let roots = parse_roots(ca_path, ca_text.as_bytes())?;

    let server_verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider())
            .build()
            .map_err(|error| unusable(ca_path, error))?;
    let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .build()
        .map_err(|error| unusable(ca_path, error))?;

    // The chain is never empty, and begins with the leaf certificate.
    let leaf = &chain[0];
    let intermediates = &chain[1..];
    let no_ocsp_response: &[u8] = &[];
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now.try_into().unwrap_or(0)));

    // Verify the certificate in both roles. The host name is a placeholder, because names are not
    // checked.
    SkipHostnameVerification(server_verifier)
        .verify_server_cert(
            leaf,
            intermediates,
            &Ipv4Addr::LOCALHOST.into(),
            no_ocsp_response,
            now,
        )
        .and_then(|_| client_verifier.verify_client_cert(leaf, intermediates, now))
        .map(drop)
        .map_err(|error| match error {
            // The text of these two errors contains the current time, so replace it with a fixed
            // text. The operator quotes the text in a resource's status, and the status must not
            // change at every check.
            RustlsError::InvalidCertificate(
                CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYetContext { .. },
            ) => unusable(certificate_path, "it has expired or is not valid yet"),
            error => unusable(
                certificate_path,
                format!("ca.crt must sign it for server and client authentication: {error}"),
            ),
        })
}

/// Builds the TLS configuration of a client. If `identity` is set, the client presents that
/// certificate to servers.
///
/// `trust` holds the CA certificates against which servers are verified, and the path of their file
/// for error messages. If `trust` is `None`, every server is accepted.
fn build_client_config(
    provider: Arc<CryptoProvider>,
    identity: Option<CertifiedKey>,
    trust: Option<(Arc<RootCertStore>, &Path)>,
) -> Result<LoadedTlsConfig<ClientConfig>, TlsSetupError> {
    let verifier: Arc<dyn ServerCertVerifier> = match trust {
        Some((roots, path)) => {
            let chain_verifier =
                WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider))
                    .build()
                    .map_err(|error| unusable(path, error))?;
            Arc::new(SkipHostnameVerification(chain_verifier))
        }
        None => Arc::new(NoCertVerification {
            schemes: schemes(&provider),
            client_auth_mandatory: false,
        }),
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let leaf = identity.as_ref().and_then(|identity| identity.cert.first());
    let expiry_unix_secs = leaf.and_then(|leaf| not_after(leaf));
    let config = match identity {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        None => builder.with_no_client_auth(),
    };
    Ok(LoadedTlsConfig {
        config: Arc::new(config),
        certificate_expiry_unix_secs: expiry_unix_secs,
        peer_server_cert_verifier: None,
    })
}

/// When the first certificate in a PEM text expires, in seconds since 1970.
pub(super) fn expiry_of_pem(text: &str) -> Option<i64> {
    let first = CertificateDer::from_pem_slice(text.as_bytes()).ok()?;
    not_after(&first)
}

/// The names of the server's or the client's settings, for error messages.
struct TlsSettingNames {
    key: &'static str,
    password: &'static str,
    certificate: &'static str,
    trusted_ca: &'static str,
}

const SERVER_SETTING_NAMES: TlsSettingNames = TlsSettingNames {
    key: "tls.server.keyPath",
    password: "tls.server.keyPassword",
    certificate: "tls.server.certPath",
    trusted_ca: "tls.server.trustCertPath",
};
const CLIENT_SETTING_NAMES: TlsSettingNames = TlsSettingNames {
    key: "tls.client.keyPath",
    password: "tls.client.keyPassword",
    certificate: "tls.client.certPath",
    trusted_ca: "tls.client.trustCertPath",
};

fn unusable(path: &Path, reason: impl std::fmt::Display) -> TlsSetupError {
    TlsSetupError::Unusable {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

fn read(path: &PathBuf) -> Result<Vec<u8>, TlsSetupError> {
    std::fs::read(path).map_err(|source| TlsSetupError::Read {
        path: path.clone(),
        source,
    })
}

fn certificates(path: &PathBuf) -> Result<Vec<CertificateDer<'static>>, TlsSetupError> {
    parse_certificates(path, &read(path)?)
}

/// Parses one or more PEM certificates. `path` is used only in error messages.
fn parse_certificates(
    path: &Path,
    text: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsSetupError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    match parsed {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err(unusable(path, "expected a certificate in PEM format")),
        Err(error) => Err(unusable(path, error)),
    }
}

fn roots(path: &PathBuf, extra: Option<&PathBuf>) -> Result<Arc<RootCertStore>, TlsSetupError> {
    let mut store = RootCertStore::empty();
    for path in std::iter::once(path).chain(extra) {
        store
            .roots
            .extend_from_slice(&parse_roots(path, &read(path)?)?.roots);
    }
    Ok(Arc::new(store))
}

fn parse_roots(path: &Path, text: &[u8]) -> Result<Arc<RootCertStore>, TlsSetupError> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(path, text)? {
        roots
            .add(certificate)
            .map_err(|error| unusable(path, error))?;
    }
    Ok(Arc::new(roots))
}

/// Loads the certificate and the private key that a TLS server or client presents. Returns `None`
/// if neither file is configured, and fails if only one of them is.
fn load_identity(
    files: &TlsCertificateSettings,
    setting_names: &TlsSettingNames,
    provider: &CryptoProvider,
) -> Result<Option<CertifiedKey>, TlsSetupError> {
    // `TlsSetupError::Missing` names the missing setting first, and then the setting that requires
    // it.
    let (certificate_path, key_path) = match (&files.certificate, &files.key) {
        (None, None) => return Ok(None),
        (Some(certificate_path), Some(key_path)) => (certificate_path, key_path),
        (None, Some(_)) => {
            return Err(TlsSetupError::Missing(
                setting_names.certificate,
                setting_names.key,
            ));
        }
        (Some(_), None) => {
            return Err(TlsSetupError::Missing(
                setting_names.key,
                setting_names.certificate,
            ));
        }
    };

    let chain = certificates(certificate_path)?;
    let key_text = read(key_path)?;
    parse_identity(
        chain,
        certificate_path,
        &key_text,
        &files.key_password.0,
        key_path,
        setting_names,
        provider,
    )
    .map(Some)
}

/// Parses the private key in `key_text`, and checks that it belongs to the certificate `chain`. The
/// paths and `setting_names` are used only in error messages.
fn parse_identity(
    chain: Vec<CertificateDer<'static>>,
    certificate_path: &Path,
    key_text: &[u8],
    password: &str,
    key_path: &Path,
    setting_names: &TlsSettingNames,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, TlsSetupError> {
    // An encrypted key has the word `ENCRYPTED` in its PEM header: `BEGIN ENCRYPTED PRIVATE KEY`,
    // or `Proc-Type: 4,ENCRYPTED` in an older format.
    let marker = b"ENCRYPTED";
    let is_encrypted = key_text.windows(marker.len()).any(|word| word == marker);
    let key_der = if is_encrypted {
        encrypted_key::decrypt(key_text, password).ok_or_else(|| TlsSetupError::Encrypted {
            path: key_path.to_owned(),
            key: setting_names.key,
            password: setting_names.password,
        })?
    } else {
        PrivateKeyDer::from_pem_slice(key_text)
            .map_err(|_| unusable(key_path, "expected a private key in PEM format"))?
    };

    let signing_key = provider
        .key_provider
        .load_private_key(key_der)
        .map_err(|error| unusable(key_path, error))?;
    let identity = CertifiedKey::new(chain, signing_key);
    match identity.keys_match() {
        Err(RustlsError::InconsistentKeys(InconsistentKeys::KeyMismatch)) => Err(unusable(
            key_path,
            format!(
                "does not belong to the certificate {}",
                certificate_path.display()
            ),
        )),
        // Only a definite mismatch is an error. Other errors are ignored, because rustls cannot
        // compare the keys of X.509 version 1 certificates. Upstream's TLS guide creates such
        // certificates, and clients accept them.
        _ => Ok(identity),
    }
}

/// Generates a self-signed certificate. It provides only encryption, because nobody can verify it.
fn self_signed_certificate(provider: &CryptoProvider) -> Result<CertifiedKey, TlsSetupError> {
    let to_tls_error = |error: rcgen::Error| RustlsError::General(error.to_string());
    // rcgen defaults to P-384, which makes every start and every handshake much slower.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(to_tls_error)?;
    let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])
        .and_then(|parameters| parameters.self_signed(&key))
        .map_err(to_tls_error)?;

    let key_der = PrivatePkcs8KeyDer::from(key.serialize_der());
    let signing_key = provider.key_provider.load_private_key(key_der.into())?;
    Ok(CertifiedKey::new(
        vec![certificate.der().clone()],
        signing_key,
    ))
}

/// When a certificate expires, in seconds since 1970.
fn not_after(certificate: &[u8]) -> Option<i64> {
    let encoded = not_after_der(certificate)?;

    // X.509 encodes dates before 2050 as `UTCTime`, and later ones as `GeneralizedTime`.
    if let Ok(time) = yasna::parse_der(&encoded, |reader| reader.read_utctime()) {
        return Some(time.datetime().unix_timestamp());
    }
    let time = yasna::parse_der(&encoded, |reader| reader.read_generalized_time()).ok()?;
    Some(time.datetime().unix_timestamp())
}

/// Extracts the DER encoding of a certificate's `notAfter` field.
///
/// A certificate is a sequence of the signed body, the signature algorithm and the signature (RFC
/// 5280, section 4.1). The body contains the validity, which is a sequence of `notBefore` and
/// `notAfter`.
fn not_after_der(certificate: &[u8]) -> Option<Vec<u8>> {
    yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|outer| {
            let not_after = outer.next().read_sequence(read_not_after)?;
            let _signature_algorithm = outer.next().read_der()?;
            let _signature = outer.next().read_der()?;
            Ok(not_after)
        })
    })
    .ok()
}

fn schemes(provider: &CryptoProvider) -> Vec<SignatureScheme> {
    provider
        .signature_verification_algorithms
        .supported_schemes()
}

/// Reads the signed body of a certificate, and returns the DER encoding of its `notAfter` field.
fn read_not_after(body: &mut yasna::BERReaderSeq<'_, '_>) -> yasna::ASN1Result<Vec<u8>> {
    let version_tag = yasna::Tag::context(0);
    let _version =
        body.read_optional(|reader| reader.read_tagged(version_tag, |v| v.read_i64()))?;
    let _serial_number = body.next().read_der()?;
    let _algorithm = body.next().read_der()?;
    let _issuer = body.next().read_der()?;

    let not_after = body.next().read_sequence(|validity| {
        let _not_before = validity.next().read_der()?;
        validity.next().read_der()
    })?;

    // The parser requires that a sequence is read to its end.
    let _subject = body.next().read_der()?;
    let _subject_public_key = body.next().read_der()?;
    let max_optional_fields = 3;
    for _ in 0..max_optional_fields {
        body.read_optional(|reader| reader.read_der())?;
    }
    Ok(not_after)
}

/// Verifies the chain of a server's certificate, but not the host name in the certificate. Java's
/// clients do the same, because brokers are reached at addresses that change.
#[derive(Debug)]
struct SkipHostnameVerification(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for SkipHostnameVerification {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        let verified =
            self.0
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        match verified {
            // rustls checks the name last, so a wrong name means that all other checks have passed.
            Err(RustlsError::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Accepts every certificate, as Apache's clients and servers do unless they are configured to
/// verify certificates.
#[derive(Debug)]
struct NoCertVerification {
    schemes: Vec<SignatureScheme>,
    client_auth_mandatory: bool,
}

impl ServerCertVerifier for NoCertVerification {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}

impl ClientCertVerifier for NoCertVerification {
    fn client_auth_mandatory(&self) -> bool {
        self.client_auth_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, RustlsError> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_certificate_must_be_valid_for_servers_and_clients() {
        use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let verify = |usages, now| {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(["broker".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(2030, 1, 1);
            params.extended_key_usages = usages;
            let certificate = params.self_signed(&key).unwrap().pem();
            let texts = ClientTlsPemBundle {
                ca_certificate: Some(certificate.clone()),
                certificate,
                key: key.serialize_pem(),
            };
            verify_mutual(&texts, now).map_err(|error| error.to_string())
        };

        let in_2027 = 1_800_000_000;
        let in_2033 = 2_000_000_000;
        verify(vec![ServerAuth, ClientAuth], in_2027).unwrap();
        verify(vec![], in_2027).unwrap();
        verify(vec![ServerAuth], in_2027).unwrap_err();
        verify(vec![ClientAuth], in_2027).unwrap_err();
        assert_eq!(
            verify(vec![], in_2033).unwrap_err(),
            "tls.crt: it has expired or is not valid yet"
        );
    }

    #[test]
    fn the_expiry_of_a_certificate_is_read() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(["broker".to_owned()]).unwrap();
        for (year, seconds) in [(2030, 1_893_456_000), (2060, 2_840_140_800)] {
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let made = params.self_signed(&key).unwrap();
            assert_eq!(not_after(made.der()), Some(seconds), "{year}");
        }
        assert_eq!(not_after(b"no certificate"), None);
    }
}
