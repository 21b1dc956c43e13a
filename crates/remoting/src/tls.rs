//! TLS with the settings of Apache's servers. One port serves connections with and without it: the
//! first byte of a connection decides.
//!
//! [`TlsContext`] has the certificates of a process. It reads them again when their files change;
//! open connections stay open. [`MaybeTlsStream`] is a connection that may be encrypted.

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

/// First byte of a TLS connection. No valid frame begins with it, because its length would be 369
/// MB.
pub(crate) const HANDSHAKE: u8 = 0x16;
/// A handshake that takes longer fails, as in upstream.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval in which the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const SECONDS_PER_DAY: i64 = 86_400;
/// The log names an address that is refused again after this time, and at most so many in that
/// time.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_mins(1);
const MAX_LOGGED_ADDRESSES: usize = 100;

/// The configuration of one side, and when its certificate expires.
struct LoadedTlsConfig<T> {
    config: Arc<T>,
    /// Seconds since 1970; `None` without a certificate from a file.
    certificate_expiry_unix_secs: Option<i64>,
    /// On a side that accepts connections and verifies certificates: recognizes those of servers.
    peer_server_cert_verifier: Option<Arc<rustls::client::WebPkiServerVerifier>>,
}

impl<T> LoadedTlsConfig<T> {
    /// Refuses an expired certificate in place of one that is still valid.
    fn check_expiry(
        &self,
        old: &Self,
        files: &TlsCertificateSettings,
    ) -> Result<(), TlsSetupError> {
        let now = unix_seconds();
        let is_over = |expires: Option<i64>| expires.is_some_and(|at| at <= now);
        if is_over(self.certificate_expiry_unix_secs) && !is_over(old.certificate_expiry_unix_secs)
        {
            return Err(TlsSetupError::Unusable {
                path: files.certificate.clone().unwrap_or_default(),
                reason: "the certificate has expired".to_owned(),
            });
        }
        Ok(())
    }
}

/// The certificate, key and authority of a client as texts in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientTlsPemBundle {
    /// The certificate chain in PEM format, leaf first.
    pub certificate: String,
    /// The certificate's private key in PEM format.
    pub key: String,
    /// The authority of the servers. Without it every server is accepted.
    pub ca_certificate: Option<String>,
}

/// When the first certificate in a PEM text expires, in seconds since 1970.
pub fn expires(certificate: &str) -> Option<i64> {
    certificates::expires_in(certificate)
}

/// A connection that was refused.
#[derive(Debug)]
pub struct RejectedTlsConnection {
    reason: io::Error,
    /// The connection, if it does not use TLS. Its client can still be told so.
    pub(crate) plaintext_stream: Option<TcpStream>,
}

impl From<io::Error> for RejectedTlsConnection {
    fn from(reason: io::Error) -> Self {
        let plain = None;
        Self {
            reason,
            plaintext_stream: plain,
        }
    }
}

/// When the log has last named an address that was refused.
#[derive(Default)]
struct TlsRejectionLogThrottle(HashMap<IpAddr, Instant>);

impl TlsRejectionLogThrottle {
    fn is_due(&mut self, address: IpAddr, now: Instant) -> bool {
        if self.0.len() >= MAX_LOGGED_ADDRESSES {
            self.0
                .retain(|_, logged_at| now.duration_since(*logged_at) < REJECTION_LOG_INTERVAL);
        }
        match self.0.get(&address) {
            Some(logged_at) => now.duration_since(*logged_at) >= REJECTION_LOG_INTERVAL,
            None => self.0.len() < MAX_LOGGED_ADDRESSES,
        }
        .then(|| self.0.insert(address, now))
        .is_some()
    }
}

/// TLS of one process.
pub struct TlsContext {
    settings: TlsSettings,
    server: Option<RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
    /// For slaves and members of a group, if they need a certificate.
    server_config_for_replicas: Option<RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
    client: Option<RwLock<LoadedTlsConfig<rustls::ClientConfig>>>,
    loaded_files: Mutex<Vec<FileFingerprint>>,
    failed_handshakes: AtomicU64,
    rejection_log_throttle: Mutex<TlsRejectionLogThrottle>,
}

impl std::fmt::Debug for TlsContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.settings.fmt(f)
    }
}

impl TlsContext {
    /// For a server: it accepts connections, and may open some to other servers.
    ///
    /// # Errors
    ///
    /// If a required certificate, key or authority is missing or unusable.
    pub fn for_server(settings: TlsSettings) -> Result<Arc<Self>, TlsSetupError> {
        let accepts = settings.mode != TlsMode::Disabled;
        Self::load(settings, accepts).map(Arc::new)
    }

    /// For a program that only opens connections. It needs none of the server's files.
    ///
    /// # Errors
    ///
    /// If a required certificate, key or authority is missing or unusable.
    pub fn for_client(settings: TlsSettings) -> Result<Arc<Self>, TlsSetupError> {
        Self::load(settings, false).map(Arc::new)
    }

    /// Without certificates: no connection is encrypted, and those with TLS are refused.
    pub fn disabled() -> Arc<Self> {
        Arc::new(Self::without_files(None))
    }

    /// For a program that only opens connections, and has its certificate in memory.
    ///
    /// # Errors
    ///
    /// If a required certificate, key or authority is missing or unusable.
    pub fn from_pem(texts: &ClientTlsPemBundle) -> Result<Arc<Self>, TlsSetupError> {
        let client = certificates::client_from_pem(texts)?;
        Ok(Arc::new(Self::without_files(Some(client))))
    }

    fn without_files(client: Option<LoadedTlsConfig<rustls::ClientConfig>>) -> Self {
        Self {
            settings: TlsSettings {
                mode: TlsMode::Disabled,
                ..TlsSettings::default()
            },
            server: None,
            server_config_for_replicas: None,
            client: client.map(RwLock::new),
            loaded_files: Mutex::default(),
            failed_handshakes: AtomicU64::new(0),
            rejection_log_throttle: Mutex::default(),
        }
    }

    fn load(settings: TlsSettings, accepts: bool) -> Result<Self, TlsSetupError> {
        // The stamps come first. A change during the reading is then noticed afterwards.
        let seen = file_fingerprints(&settings);
        let server = if accepts {
            Some(RwLock::new(certificates::server(&settings)?))
        } else {
            None
        };
        let peers = if accepts && settings.requires_cert_from_servers {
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
            server_config_for_replicas: peers,
            client,
            loaded_files: Mutex::new(seen),
            failed_handshakes: AtomicU64::new(0),
            rejection_log_throttle: Mutex::default(),
        })
    }

    /// Whether connections to other servers are encrypted.
    pub fn encrypts_outbound(&self) -> bool {
        self.client.is_some()
    }

    /// For a program that encrypts its connections itself; `None` if they use no TLS.
    pub fn client_config(&self) -> Option<Arc<rustls::ClientConfig>> {
        let client = self.client.as_ref()?;
        Some(Arc::clone(&client.read().config))
    }

    /// Whether connections without TLS are refused.
    pub fn is_enforcing(&self) -> bool {
        self.settings.mode == TlsMode::Enforcing
    }

    /// Whether other servers need a certificate, even if clients need none.
    pub fn checks_peers(&self) -> bool {
        self.server_config_for_replicas.is_some()
    }

    /// Whether this server verifies other servers, on incoming and on outgoing connections.
    pub fn is_mutual(&self) -> bool {
        let TlsSettings {
            server,
            client,
            client_auth,
            ..
        } = &self.settings;
        let verifies_all =
            self.is_enforcing() && server.verifies_peer && *client_auth == ClientAuth::Require;
        (self.checks_peers() || verifies_all) && self.encrypts_outbound() && client.verifies_peer
    }

    /// When the first of the certificates from files expires, in seconds since 1970.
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

    /// Number of connections that were refused: failed handshakes, and connections without TLS if
    /// it is required.
    pub fn rejected_count(&self) -> u64 {
        self.failed_handshakes.load(Ordering::Relaxed)
    }

    /// Reads the files again if they have changed. If they cannot be used, the previous
    /// certificates stay in use. Blocks.
    ///
    /// # Errors
    ///
    /// If the changed files are unreadable, unusable or fail the expiry check.
    pub fn refresh(&self) -> Result<bool, TlsSetupError> {
        let now = file_fingerprints(&self.settings);
        if std::mem::replace(&mut *self.loaded_files.lock(), now.clone()) == now {
            return Ok(false);
        }

        let result = self.reload();
        if let Err(error) = &result
            && runtime::descriptors::is_shortage(error)
        {
            // The files may be valid, so the next call must read them again.
            self.loaded_files.lock().clear();
        }
        result.map(|()| true)
    }

    fn reload(&self) -> Result<(), TlsSetupError> {
        let server = self.server.as_ref();
        let server =
            server.map(|s| Ok::<_, TlsSetupError>((s, certificates::server(&self.settings)?)));
        let peers = self
            .server_config_for_replicas
            .as_ref()
            .map(|p| Ok::<_, TlsSetupError>((p, certificates::server_for_peers(&self.settings)?)));
        let client = self.client.as_ref();
        let client =
            client.map(|c| Ok::<_, TlsSetupError>((c, certificates::client(&self.settings)?)));
        let server = server.transpose()?;
        let peers = peers.transpose()?;
        let client = client.transpose()?;
        if let Some((old, new)) = &server {
            new.check_expiry(&old.read(), &self.settings.server)?;
        }
        if let Some((old, new)) = &client {
            new.check_expiry(&old.read(), &self.settings.client)?;
        }
        for (place, new) in server.into_iter().chain(peers) {
            *place.write() = new;
        }
        if let Some((place, new)) = client {
            *place.write() = new;
        }
        Ok(())
    }

    /// Looks for changed files until `stop`.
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
        match self.expires().map(|at| at - unix_seconds()) {
            Some(left) if left <= 0 => tracing::error!("a TLS certificate has expired"),
            Some(left) if left <= EXPIRY_WARNING_PERIOD => {
                tracing::warn!(
                    "a TLS certificate expires in {}",
                    protocol::wording::plural(left / SECONDS_PER_DAY, "day")
                );
            }
            _ => {}
        }
    }

    /// Waits for the first byte of a new connection, and for the handshake if it is one of TLS.
    async fn accept(
        &self,
        stream: TcpStream,
        server: Option<&RwLock<LoadedTlsConfig<rustls::ServerConfig>>>,
        requires_tls: Option<bool>,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let without_tls = |stream, setting| {
            Err(RejectedTlsConnection {
                reason: io::Error::new(
                    io::ErrorKind::PermissionDenied,
                    format!("it does not use TLS, which {setting} requires"),
                ),
                plaintext_stream: Some(stream),
            })
        };
        let accepted = match (first == [HANDSHAKE], server) {
            (false, Some(server)) if self.is_for_peers(server) => {
                without_tls(stream, "tls.server.authPeers=true")
            }
            (false, _) if requires_tls == Some(true) => without_tls(stream, "its listener"),
            (false, _) if requires_tls.is_none() && self.is_enforcing() => {
                without_tls(stream, "tls.server.mode=enforcing")
            }
            (false, _) => return Ok(MaybeTlsStream::Plain(stream)),
            (true, None) => Err(RejectedTlsConnection::from(io::Error::new(
                io::ErrorKind::Unsupported,
                "it uses TLS, which tls.server.mode=disabled refuses",
            ))),
            (true, Some(server)) => {
                let stream = Self::handshake(stream, server).await;
                stream.map_err(RejectedTlsConnection::from).and_then(|stream| {
                    if self.is_for_peers(server) && !stream.is_certified() {
                        let reason = "its certificate is only for clients, and tls.server.authPeers=true requires one for servers";
                        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason).into());
                    }
                    Ok(stream)
                })
            }
        };
        if accepted.is_err() {
            self.failed_handshakes.fetch_add(1, Ordering::Relaxed);
        }
        accepted
    }

    async fn handshake(
        stream: TcpStream,
        server: &RwLock<LoadedTlsConfig<rustls::ServerConfig>>,
    ) -> io::Result<MaybeTlsStream> {
        let (config, servers) = {
            let loaded = server.read();
            (
                Arc::clone(&loaded.config),
                loaded.peer_server_cert_verifier.clone(),
            )
        };
        // The state of a handshake is large. Connections without one should not pay for it.
        let handshake = Box::pin(TlsAcceptor::from(config).accept(TcpStreamUnderTls(stream)));
        let stream = with_handshake_timeout(handshake).await?;
        let is_certified = servers
            .zip(stream.get_ref().1.peer_certificates())
            .is_some_and(|(servers, chain)| certificates::is_of_server(servers, chain));
        let stream = AutoFlushTlsStream::new(stream.into(), is_certified);
        Ok(MaybeTlsStream::Tls(Box::new(stream)))
    }

    fn is_for_peers(&self, server: &RwLock<LoadedTlsConfig<rustls::ServerConfig>>) -> bool {
        let peers = self.server_config_for_replicas.as_ref();
        peers.is_some_and(|peers| std::ptr::eq(peers, server))
    }

    /// Accepts a new connection of a client. If it is refused, the log says why. `requires_tls`
    /// replaces `tls.server.mode` for connections without TLS.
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

    /// The same for a slave, or a member of the group. It may need a certificate even if other
    /// clients need none.
    ///
    /// # Errors
    ///
    /// If the TLS mode does not allow the connection, or the handshake fails.
    pub async fn accept_peer_or_log(
        &self,
        stream: TcpStream,
    ) -> Result<MaybeTlsStream, RejectedTlsConnection> {
        let server = self
            .server_config_for_replicas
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
        // Probes of load balancers connect and say nothing.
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
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.or_else(|_| stream.peer_addr().map(|peer| peer.ip().into()))?;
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
        Ok(done) => done,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

fn file_fingerprints(settings: &TlsSettings) -> Vec<FileFingerprint> {
    settings.paths().map(FileFingerprint::of).collect()
}

#[cfg(test)]
mod tests;
