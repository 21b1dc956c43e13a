//! Detection of dead peers by the kernel.
//!
//! When a machine fails, it does not close its connections. By default, Linux keeps retransmitting
//! to that machine for about 15 minutes, and the connection hangs for all that time. Meanwhile, a
//! new connection to the same host name or Service might already reach a new pod.

use std::time::Duration;

use runtime::net::TcpStream;
use socket2::TcpKeepalive;

/// Interval of keepalive probes; the shortest that the kernel accepts.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the connection fail if the peer's machine acknowledges nothing for `timeout` (whole
/// seconds, at least 2). A peer process that is only slow to respond keeps its connection, unless
/// its receive window stays closed for that long.
///
/// TCP keepalive (RFC 1122, 4.2.3.6) covers an idle connection. On Linux, `TCP_USER_TIMEOUT`
/// (`tcp(7)`) covers a connection with unacknowledged data. If an option cannot be set, the failure
/// is only logged.
pub fn set_dead_peer_timeout(stream: &TcpStream, timeout: Duration) {
    let Some(socket) = stream.options() else {
        return;
    };

    // Stay idle for the first half of the timeout, and send probes during the second half.
    let idle = Duration::from_secs(timeout.as_secs() / 2);
    let probes = (timeout - idle).div_duration_f32(PROBE_INTERVAL) as u32;
    let keepalive = TcpKeepalive::new()
        .with_time(idle)
        .with_interval(PROBE_INTERVAL)
        .with_retries(probes);
    if let Err(error) = socket.set_tcp_keepalive(&keepalive) {
        tracing::debug!(%error, "cannot enable TCP keepalive");
    }

    #[cfg(target_os = "linux")]
    if let Err(error) = socket.set_tcp_user_timeout(Some(timeout)) {
        tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use protocol::RemotingCommand;
    use socket2::{SockFilter, SockRef};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;
    use crate::{ClientConfig, InvokeError, RemotingClient};

    /// Classic BPF `ret #0`: the socket drops every packet, and sends no reset.
    const DROP_ALL: SockFilter = SockFilter::new(0x06, 0, 0, 0);
    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

    /// Simulates the loss of the server, either before it acknowledges a request or while the
    /// client waits for the response.
    async fn lose_server(is_request_acknowledged: bool) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let client = RemotingClient::new(ClientConfig {
            dead_peer_timeout: Duration::from_secs(2),
            ..ClientConfig::default()
        });
        let first = client.connection(&address).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let lose = async {
            if is_request_acknowledged {
                server.read_u8().await.unwrap();
            }
            SockRef::from(&server).attach_filter(&[DROP_ALL]).unwrap();
        };
        let call = client.invoke(&address, RemotingCommand::request(0), RESPONSE_TIMEOUT);
        let ((), result) = tokio::join!(lose, call);
        assert!(matches!(result, Err(InvokeError::Closed(_))), "{result:?}");
        assert_ne!(client.connection(&address).await.unwrap().id(), first.id());
    }

    #[tokio::test]
    async fn a_connection_ends_if_a_request_is_not_acknowledged() {
        lose_server(false).await;
    }

    #[tokio::test]
    async fn a_connection_ends_if_the_server_is_lost_during_a_long_poll() {
        lose_server(true).await;
    }
}
