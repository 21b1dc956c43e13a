//! TLS, configured with the settings of Apache's servers. One port serves both TLS and plaintext
//! connections, and tells them apart by their first byte.
//!
//! [`TlsContext`] holds the certificates of a process. It reloads them when their files change,
//! without closing open connections. [`MaybeTlsStream`] is a connection that may be encrypted.

mod certificates;
mod encrypted_key;
mod settings;
mod stream;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use runtime::net::TcpStream;
use runtime::sync::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector, rustls};
use tokio_util::sync::CancellationToken;

pub use self::certificates::verify_mutual;
pub use self::settings::{ClientAuth, TlsCertificateSettings, TlsMode, TlsSettings, TlsSetupError};
use self::stream::TcpStreamUnderTls;
pub use self::stream::{AutoFlushTlsStream, MaybeTlsStream};
use crate::fingerprint::FileFingerprint;

/// The first byte of a TLS connection. No valid remoting frame begins with this byte. A frame
/// begins with its length, and a length with this first byte would be at least 369 MB.
pub(crate) const HANDSHAKE: u8 = 0x16;
/// The time limit for a TLS handshake. It is the same as in upstream.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the certificate files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const SECONDS_PER_DAY: i64 = 86_400;
/// Rejected connections from one address are logged at most once in this interval.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// The maximum number of addresses that are logged within one [`REJECTION_LOG_INTERVAL`].
const MAX_LOGGED_ADDRESSES: usize = 100;

/// The rustls configuration of the server or the client side, together with the expiry time of its
/// certificate.
struct LoadedTlsConfig<T> {
    config: Arc<T>,
    /// When the certificate expires, in seconds since 1970. `None` if no certificate was loaded
    /// from a file.
    certificate_expiry_unix_secs: Option<i64>,
    /// Checks whether a connecting peer is another server, which is the case if its certificate is
    /// valid for a server. It is set only in a server configuration that verifies client
    /// certificates.
    peer_server_cert_verifier: Option<Arc<rustls::client::WebPkiServerVerifier>>,
}

impl<T> LoadedTlsConfig<T> {
    /// Fails if this configuration would replace a valid certificate with an expired one.
    fn check_expiry(
        &self,
        old: &Self,
        files: &TlsCertificateSettings,
    ) -> Result<(), TlsSetupError> {
        let now = unix_seconds();
        let is_expired = |expires: Option<i64>| expires.is_some_and(|expiry| expiry <= now);
        if is_expired(self.certificate_expiry_unix_secs)
            && !is_expired(old.certificate_expiry_unix_secs)
        {
            return Err(TlsSetupError::Unusable {
                path: files.certificate.clone().unwrap_or_default(),
                reason: "the certificate has expired".to_owned(),
            });
        }
        Ok(())
    }
}

/// A client's certificate, private key and CA certificate, each as PEM text.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientTlsPemBundle {
    /// The certificate chain in PEM format, leaf first.
    pub certificate: String,
    /// The certificate's private key in PEM format.
    pub key: String,
    /// The CA certificate that servers are verified against. If it is `None`, every server is
    /// accepted.
    pub ca_certificate: Option<String>,
}

/// When the first certificate in a PEM text expires, in seconds since 1970.
pub fn expires(certificate: &str) -> Option<i64> {
    certificates::expiry_of_pem(certificate)
}

/// A connection that the TLS settings do not allow, or whose handshake failed.
#[derive(Debug)]
pub struct RejectedTlsConnection {
    reason: io::Error,
    /// The socket of the rejected connection, if the client does not use TLS. The server can still
    /// use this socket to tell the client why the connection was rejected.
    pub(crate) plaintext_stream: Option<TcpStream>,
}

impl From<io::Error> for RejectedTlsConnection {
    fn from(reason: io::Error) -> Self {
        Self {
            reason,
            plaintext_stream: None,
        }
    }
}

/// For each IP address, the time at which a rejected connection from that address was last logged.
#[derive(Default)]
struct TlsRejectionLogThrottle(HashMap<IpAddr, Instant>);

impl TlsRejectionLogThrottle {
    /// Returns whether a rejected connection from `address` should be logged now. If so, records
    /// `now` as the time of the last log entry.
    fn is_due(&mut self, address: IpAddr, now: Instant) -> bool {
        if self.0.len() >= MAX_LOGGED_ADDRESSES {
            self.0
                .retain(|_, logged_at| now.duration_since(*logged_at) < REJECTION_LOG_INTERVAL);
        }

        let is_due = match self.0.get(&address) {
            Some(logged_at) => now.duration_since(*logged_at) >= REJECTION_LOG_INTERVAL,
            None => self.0.len() < MAX_LOGGED_ADDRESSES,
        };
        if is_due {
            self.0.insert(address, now);
        }
        is_due
    }
}

/// The TLS settings and certificates of one process.
pub struct TlsContext {
    settings: TlsSettings,
    server: Option<RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
    /// The server configuration for peers, that is, slaves and members of a replica group. Set only
    /// if peers must present a certificate.
    server_config_for_peers: Option<RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
    client: Option<RwLock<LoadedTlsConfig<rustls::ClientConfig>>>,
    /// The fingerprints that the certificate files had when they were last read.
    loaded_files: Mutex<Vec<FileFingerprint>>,
    rejected_connections: AtomicU64,
    rejection_log_throttle: Mutex<TlsRejectionLogThrottle>,
}

impl std::fmt::Debug for TlsContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.settings.fmt(f)
    }
}

impl TlsContext {
    /// Creates the context of a server, which accepts connections and may connect to other servers.
    ///
    /// # Errors
    ///
    /// If a required certificate, key or authority is missing or unusable.
    pub fn for_server(settings: TlsSettings) -> Result<Arc<Self>, TlsSetupError> {
        let accepts_tls = settings.mode != TlsMode::Disabled;
        Self::load(settings, accepts_tls).map(Arc::new)
    }

    /// Creates the context of a program that only opens connections. It needs none of the server's
    /// files.
    ///
    /// # Errors
    ///
    /// If a required certificate, key or authority is missing or unusable.
    pub fn for_client(settings: TlsSettings) -> Result<Arc<Self>, TlsSetupError> {
        Self::load(settings, false).map(Arc::new)
    }

    /// Creates a context without certificates: no connection is encrypted, and TLS connections are
    /// rejected.
    pub fn disabled() -> Arc<Self> {
        Arc::new(Self::without_files(None))
    }

    /// Creates the context of a program that only opens connections and has its certificate in
    /// memory.
    ///
    /// # Errors
    ///
    /// If a required certificate, key or authority is missing or unusable.
    pub fn from_pem(bundle: &ClientTlsPemBundle) -> Result<Arc<Self>, TlsSetupError> {
        let client = certificates::client_from_pem(bundle)?;
        Ok(Arc::new(Self::without_files(Some(client))))
    }

    fn without_files(client: Option<LoadedTlsConfig<rustls::ClientConfig>>) -> Self {
        Self {
            settings: TlsSettings {
                mode: TlsMode::Disabled,
                ..TlsSettings::default()
            },
            server: None,
            server_config_for_peers: None,
            client: client.map(RwLock::new),
            loaded_files: Mutex::default(),
            rejected_connections: AtomicU64::new(0),
            rejection_log_throttle: Mutex::default(),
        }
    }

    /// Creates a context from the certificate files that `settings` names. `accepts_tls` says
    /// whether this program accepts TLS connections, and therefore needs a server configuration.
    fn load(settings: TlsSettings, accepts_tls: bool) -> Result<Self, TlsSetupError> {
        // A later reload detects changed files by their fingerprints. Take the fingerprints before
        // reading the files, so that a change during the read is detected too.
        let fingerprints = file_fingerprints(&settings);

        let server = if accepts_tls {
            Some(RwLock::new(certificates::server(&settings)?))
        } else {
            None
        };
        let server_config_for_peers = if accepts_tls && settings.requires_cert_from_servers {
            Some(RwLock::new(certificates::server_for_peers(&settings)?))
        } else {
            None
        };
        let client = if settings.connects_with_tls {
            Some(RwLock::new(certificates::client(&settings)?))
        } else {
            None
        };

        Ok(Self {
            settings,
            server,
            server_config_for_peers,
            client,
            loaded_files: Mutex::new(fingerprints),
            rejected_connections: AtomicU64::new(0),
            rejection_log_throttle: Mutex::default(),
        })
    }

    /// Whether connections to other servers are encrypted.
    pub fn encrypts_outbound(&self) -> bool {
        self.client.is_some()
    }

    /// The client configuration, for a program that encrypts its connections itself. Returns `None`
    /// if outgoing connections do not use TLS.
    pub fn client_config(&self) -> Option<Arc<rustls::ClientConfig>> {
        let client = self.client.as_ref()?;
        Some(Arc::clone(&client.read().config))
    }

    /// Whether connections without TLS are refused.
    pub fn is_enforcing(&self) -> bool {
        self.settings.mode == TlsMode::Enforcing
    }

    /// Whether other servers must present a certificate when they connect, even if ordinary clients
    /// need none.
    pub fn checks_peers(&self) -> bool {
        self.server_config_for_peers.is_some()
    }

    /// Whether this server verifies other servers, on incoming and on outgoing connections.
    pub fn is_mutual(&self) -> bool {
        let TlsSettings {
            server,
            client,
            client_auth,
            ..
        } = &self.settings;

        let verifies_all_clients =
            self.is_enforcing() && server.verifies_peer && *client_auth == ClientAuth::Require;
        let verifies_incoming = self.checks_peers() || verifies_all_clients;
        let verifies_outgoing = self.encrypts_outbound() && client.verifies_peer;
        verifies_incoming && verifies_outgoing
    }

    /// The earliest expiry of the certificates that were loaded from files, in seconds since 1970.
    pub fn expires(&self) -> Option<i64> {
        let server = self
            .server
            .as_ref()
            .and_then(|s| s.read().certificate_expiry_unix_secs);
        let client = self
            .client
            .as_ref()
            .and_then(|c| c.read().certificate_expiry_unix_secs);
        server.into_iter().chain(client).min()
    }

    /// The number of rejected connections. This counts failed handshakes, and plaintext connections
    /// while TLS is required.
    pub fn rejected_count(&self) -> u64 {
        self.rejected_connections.load(Ordering::Relaxed)
    }

    /// Reloads the certificate files if they have changed, and returns whether they were reloaded.
    /// If the new files cannot be used, the previous certificates stay in use. This function
    /// blocks.
    ///
    /// # Errors
    ///
    /// If the changed files are unreadable, unusable or fail the expiry check.
    pub fn refresh(&self) -> Result<bool, TlsSetupError> {
        let fingerprints = file_fingerprints(&self.settings);
        {
            let mut loaded_files = self.loaded_files.lock();
            if *loaded_files == fingerprints {
                return Ok(false);
            }
            *loaded_files = fingerprints;
        }

        let result = self.reload();
        if let Err(error) = &result
            && runtime::descriptors::is_shortage(error)
        {
            // The process ran out of file descriptors, so the files themselves may be valid. Forget
            // their fingerprints, so that the next call tries again.
            self.loaded_files.lock().clear();
        }
        result.map(|()| true)
    }

    /// Reads the certificate and key files again, and builds new TLS configurations from them.
    /// Replaces the current configurations only if every new one is usable.
    ///
    /// A context has up to three configurations: for accepting clients (`server`), for accepting
    /// other servers (`peers`), and for connecting (`client`).
    fn reload(&self) -> Result<(), TlsSetupError> {
        // Each configuration is stored in a lock, its *slot*. Pair each existing slot with a newly
        // loaded configuration, but replace nothing yet.
        let server = self
            .server
            .as_ref()
            .map(|slot| certificates::server(&self.settings).map(|config| (slot, config)));
        let peers = self.server_config_for_peers.as_ref().map(|slot| {
            certificates::server_for_peers(&self.settings).map(|config| (slot, config))
        });
        let client = self
            .client
            .as_ref()
            .map(|slot| certificates::client(&self.settings).map(|config| (slot, config)));

        let new_server = server.transpose()?;
        let new_peers = peers.transpose()?;
        let new_client = client.transpose()?;

        // Never replace a valid certificate with an expired one. Peers (other servers) are shown
        // the same certificate as clients, so `new_peers` needs no check of its own.
        if let Some((slot, config)) = &new_server {
            config.check_expiry(&slot.read(), &self.settings.server)?;
        }
        if let Some((slot, config)) = &new_client {
            config.check_expiry(&slot.read(), &self.settings.client)?;
        }

        // Everything is usable, so install the new configurations.
        for (slot, config) in new_server.into_iter().chain(new_peers) {
            *slot.write() = config;
        }
        if let Some((slot, config)) = new_client {
            *slot.write() = config;
        }
        Ok(())
    }

    /// Reloads the certificates whenever their files change, until `stop` is cancelled.
    pub async fn watch(self: Arc<Self>, stop: CancellationToken) {
        if self.loaded_files.lock().is_empty() {
            return;
        }

        self.warn_of_expiry();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RELOAD_INTERVAL) => {}
            }

            let tls = Arc::clone(&self);
            match runtime::task::spawn_blocking(move || tls.refresh()).await {
                Ok(Ok(true)) => {
                    tracing::info!("the certificates were read again");
                    self.warn_of_expiry();
                }
                Ok(Ok(false)) => {}
                Ok(Err(error)) => {
                    tracing::error!("{error}; the previous certificates stay in use");
                }
                Err(error) => tracing::error!(%error, "the certificates could not be checked"),
            }
        }
    }

    fn warn_of_expiry(&self) {
        const EXPIRY_WARNING_PERIOD: i64 = 14 * SECONDS_PER_DAY;
        match self.expires().map(|expiry| expiry - unix_seconds()) {
            Some(seconds_left) if seconds_left <= 0 => {
                tracing::error!("a TLS certificate has expired")
            }
            Some(seconds_left) if seconds_left <= EXPIRY_WARNING_PERIOD => {
                tracing::warn!(
                    "a TLS certificate expires in {}",
                    protocol::wording::plural(seconds_left / SECONDS_PER_DAY, "day")
                );
            }
            _ => {}
        }
    }

    /// Waits for the first byte of a new connection, and performs the handshake if the client uses
    /// TLS. `server` is the configuration for the handshake, or `None` if TLS is disabled.
    async fn accept(
        &self,
        stream: TcpStream,
        server: Option<&RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
        requires_tls: Option<bool>,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let mut first_byte = [0];
        if stream.peek(&mut first_byte).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }

        let accepted = if first_byte == [HANDSHAKE] {
            self.accept_encrypted(stream, server).await
        } else {
            self.accept_plaintext(stream, server, requires_tls)
        };
        if accepted.is_err() {
            self.rejected_connections.fetch_add(1, Ordering::Relaxed);
        }
        accepted
    }

    /// Accepts a connection without TLS, unless a setting requires TLS.
    fn accept_plaintext(
        &self,
        stream: TcpStream,
        server: Option<&RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
        requires_tls: Option<bool>,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let required_by = if server.is_some_and(|server| self.is_for_peers(server)) {
            "tls.server.authPeers=true"
        } else if requires_tls == Some(true) {
            "its listener"
        } else if requires_tls.is_none() && self.is_enforcing() {
            "tls.server.mode=enforcing"
        } else {
            return Ok(MaybeTlsStream::Plain(stream));
        };

        Err(RejectedTlsConnection {
            reason: io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("it does not use TLS, which {required_by} requires"),
            ),
            plaintext_stream: Some(stream),
        })
    }

    /// Performs the TLS handshake. If `server` is the separate configuration for slaves and members
    /// of a replica group, also checks that the peer has a valid server certificate.
    async fn accept_encrypted(
        &self,
        stream: TcpStream,
        server: Option<&RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let Some(server) = server else {
            let reason = "it uses TLS, which tls.server.mode=disabled refuses";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason).into());
        };

        let tls_stream = Self::handshake(stream, server).await?;
        if self.is_for_peers(server) && !tls_stream.is_certified() {
            let reason = "its certificate is only for clients, and tls.server.authPeers=true requires one for servers";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason).into());
        }
        Ok(tls_stream)
    }

    async fn handshake(
        stream: TcpStream,
        server: &RwLock<LoadedTlsConfig<rustls::ServerConfig>>,
    ) -> io::Result<MaybeTlsStream> {
        let (config, server_verifier) = {
            let loaded = server.read();
            (
                Arc::clone(&loaded.config),
                loaded.peer_server_cert_verifier.clone(),
            )
        };

        // The handshake's future is large. Box it, so that it does not enlarge the task of every
        // plaintext connection.
        let handshake = Box::pin(TlsAcceptor::from(config).accept(TcpStreamUnderTls(stream)));
        let stream = with_handshake_timeout(handshake).await?;

        // The peer is certified if it has presented a trusted certificate that is valid for a
        // server.
        let is_certified = server_verifier
            .zip(stream.get_ref().1.peer_certificates())
            .is_some_and(|(server_verifier, chain)| {
                certificates::is_server_certificate(server_verifier, chain)
            });
        let stream = AutoFlushTlsStream::new(stream.into(), is_certified);
        Ok(MaybeTlsStream::Tls(Box::new(stream)))
    }

    /// Whether `server` is the configuration for slaves and members of a replica group.
    fn is_for_peers(&self, server: &RwLock<LoadedTlsConfig<rustls::ServerConfig>>) -> bool {
        let peers = self.server_config_for_peers.as_ref();
        peers.is_some_and(|peers| std::ptr::eq(peers, server))
    }

    /// Accepts a new client connection, and logs the reason if the connection is rejected. If
    /// `requires_tls` is `Some`, its value decides whether plaintext connections are rejected,
    /// regardless of `tls.server.mode`.
    ///
    /// # Errors
    ///
    /// If the TLS mode does not allow the connection, or the handshake fails.
    pub async fn accept_or_log(
        &self,
        stream: TcpStream,
        requires_tls: Option<bool>,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        self.accept_with_or_log(stream, self.server.as_ref(), requires_tls)
            .await
    }

    /// Like [`Self::accept_or_log`], but for a connection from a slave or from a member of the
    /// replica group. Such peers may need a certificate even if other clients do not.
    ///
    /// # Errors
    ///
    /// If the TLS mode does not allow the connection, or the handshake fails.
    pub async fn accept_peer_or_log(
        &self,
        stream: TcpStream,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let server = self
            .server_config_for_peers
            .as_ref()
            .or(self.server.as_ref());
        self.accept_with_or_log(stream, server, None).await
    }

    async fn accept_with_or_log(
        &self,
        stream: TcpStream,
        server: Option<&RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
        requires_tls: Option<bool>,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let peer = stream.peer_addr()?;
        let accepted = self.accept(stream, server, requires_tls).await;

        // The probes of load balancers connect and send nothing, which is not worth logging.
        if let Err(refused) = &accepted
            && refused.reason.kind() != io::ErrorKind::UnexpectedEof
        {
            let peer = crate::listen::canonical(peer);
            if self
                .rejection_log_throttle
                .lock()
                .is_due(peer.ip(), Instant::now())
            {
                tracing::warn!(%peer, "a connection was refused: {}", refused.reason);
            }
        }
        accepted
    }

    /// Encrypts a new connection to `address` (`host:port`), if this process connects with TLS.
    ///
    /// # Errors
    ///
    /// If the TLS handshake fails.
    pub async fn connect(&self, address: &str, stream: TcpStream) -> io::Result<MaybeTlsStream> {
        let Some(client) = &self.client else {
            return Ok(MaybeTlsStream::Plain(stream));
        };

        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .or_else(|_| stream.peer_addr().map(|peer| peer.ip().into()))?;

        let config = Arc::clone(&client.read().config);
        let handshake =
            Box::pin(TlsConnector::from(config).connect(name, TcpStreamUnderTls(stream)));
        let stream = with_handshake_timeout(handshake)
            .await
            .map_err(|error| io::Error::new(error.kind(), format!("TLS: {error}")))?;
        Ok(MaybeTlsStream::Tls(Box::new(AutoFlushTlsStream::new(
            stream.into(),
            false,
        ))))
    }
}

#[expect(clippy::disallowed_methods, reason = "rustls reads the same clock")]
fn unix_seconds() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| i64::try_from(now.as_secs()).unwrap_or(i64::MAX))
}

async fn with_handshake_timeout<T>(
    handshake: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(result) => result,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

fn file_fingerprints(settings: &TlsSettings) -> Vec<FileFingerprint> {
    settings.paths().map(FileFingerprint::of).collect()
}

#[cfg(test)]
mod tests;
