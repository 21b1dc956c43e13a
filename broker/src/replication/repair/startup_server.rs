//! Serves [`HA_READ_LOG`] while a dledger member waits for the repair of its own log. Two members
//! with different corrupted records can then repair each other.

use std::sync::{Arc, Weak};

use broker_core::node::settings::BrokerSettings;
use broker_raft::entry::MAX_MEMBERS;
use bytes::BytesMut;
use protocol::{RemotingCommand, response_code};
use remoting::server::{RemotingRequestView, RemotingService, ServerConfig, serve_on};
use remoting::signature::{Credentials, RequestSignatureFields, SigningKey};
use remoting::{Connection, SignInThrottle, TlsContext};
use runtime::net::TcpListener;
use runtime::task::spawn_blocking;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{HA_READ_LOG, RepairableLog, group_name, read_requested_range, refuse};

/// Serves `log` on `listener` until `work` is done, and refuses all other requests. The server no
/// longer uses the log or the listener when this function returns.
pub(super) async fn serve_log_during<L: RepairableLog, T>(
    settings: &BrokerSettings,
    tls: &Arc<TlsContext>,
    listener: &TcpListener,
    log: &Arc<L>,
    work: impl Future<Output = T>,
) -> T {
    let requires_authentication = settings.raw_config.has_access_control();
    let config = ServerConfig {
        requires_authentication,
        tls: Some(Arc::clone(tls)),
        proxy_protocol: Some(settings.trusted_proxies.clone()),
        ..ServerConfig::default()
    };
    let read_permits = Arc::new(Semaphore::new(MAX_MEMBERS));
    let service = Arc::new(StartingMemberService {
        log: Arc::downgrade(log),
        group: group_name(&settings.raw_config),
        requires_authentication,
        credentials: settings.inner_client_credentials.clone(),
        sign_in_throttle: SignInThrottle::default(),
        read_permits: Arc::clone(&read_permits),
    });

    let stop = CancellationToken::new();
    let serving = serve_on(listener, config, service, stop.clone());
    let working = async {
        let result = work.await;
        stop.cancel();
        result
    };
    let ((), result) = futures::future::join(serving, working).await;

    // Wait for the reads in progress, which would keep the store locked.
    let _ = read_permits.acquire_many(MAX_MEMBERS as u32).await;
    result
}

struct StartingMemberService<L> {
    log: Weak<L>,
    /// The result of [`group_name`].
    group: String,
    requires_authentication: bool,
    /// The credentials with which the brokers sign their own requests. No other account is accepted,
    /// because the users are stored in the log that awaits repair.
    credentials: Option<Arc<Credentials>>,
    sign_in_throttle: SignInThrottle,
    /// Each read holds a permit while it uses the log. A member sends one request at a time.
    read_permits: Arc<Semaphore>,
}

impl<L: RepairableLog> StartingMemberService<L> {
    fn is_signed_by_a_broker(&self, request: &RemotingRequestView<'_>) -> bool {
        let Some(credentials) = &self.credentials else {
            return false;
        };
        let mut fields = RequestSignatureFields::read(&request.header, request.body);
        fields.access_key().as_deref() == Some(credentials.access_key.as_str())
            && fields.is_signed_by(&SigningKey::new(&credentials.secret_key))
    }

    /// Reads the log on a thread that may block, and responds from there. Returns false if too many
    /// reads are in progress.
    fn start_read(&self, connection: &Arc<Connection>, request: RemotingCommand) -> bool {
        let Ok(permit) = Arc::clone(&self.read_permits).try_acquire_owned() else {
            return false;
        };

        let connection = Arc::clone(connection);
        let log = Weak::clone(&self.log);
        let group = self.group.clone();
        spawn_blocking(move || {
            let _permit = permit;
            if let Some(log) = log.upgrade() {
                let response = read_requested_range(&*log, &group, &request);
                connection.send(&response.reply_to(&request));
            }
        });
        true
    }
}

impl<L: RepairableLog> RemotingService for StartingMemberService<L> {
    type ConnectionState = ();

    fn request(
        &self,
        connection: &Arc<Connection>,
        _local: &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let refusal = if request.header.code != HA_READ_LOG {
            refuse("this broker is starting, and waits for the repair of its log")
        } else if self.requires_authentication && !self.is_signed_by_a_broker(&request) {
            if !connection.is_resumed() {
                let delay = self.sign_in_throttle.record_failure(Instant::now());
                return connection.defer_request(delay);
            }
            let remark = "a starting broker accepts only innerClientAuthenticationCredentials";
            RemotingCommand::error(response_code::NO_PERMISSION, remark)
        } else {
            connection.set_identified();
            if self.start_read(connection, request.to_command()) {
                return;
            }
            refuse("too many reads of the log are in progress")
        };
        refusal.reply_to(&request).encode(out);
    }
}
