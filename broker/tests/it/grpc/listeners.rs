//! The TLS mode of a listener, on all three of its ports.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

/// The connection preface that an HTTP/2 client sends first (RFC 9113, section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Whether a client without TLS is served on the main port, the VIP channel port and the gRPC port,
/// in this order.
async fn serves_plain_clients(port: u16, grpc_port: u16) -> [bool; 3] {
    let admin = harness::admin_client(String::new());
    let remoting = async |port: u16| {
        let info = admin
            .broker_runtime_info(&format!("127.0.0.1:{port}"))
            .await;
        info.inspect_err(|e| assert!(e.to_string().contains("with TLS"), "{e}"))
            .is_ok()
    };
    let mut stream = TcpStream::connect(("127.0.0.1", grpc_port)).await.unwrap();
    stream.write_all(PREFACE).await.unwrap();
    let grpc = stream.read_u8().await.is_ok();
    [remoting(port).await, remoting(port - 2).await, grpc]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_listener_has_its_own_tls_mode() {
    for (mode, is_enforcing) in [("permissive", false), ("enforcing", true)] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("tls.properties");
        std::fs::write(&file, format!("tls.server.mode={mode}\n")).unwrap();
        let listeners =
            [("a", Some(true)), ("b", Some(false)), ("c", None)].map(|(name, requires_tls)| {
                ExternalListener {
                    name: name.to_owned(),
                    port: free_port(),
                    grpc_port: free_port(),
                    requires_tls,
                }
            });

        let port = free_port();
        let grpc_port = free_port();
        let broker = start_broker(BrokerConfig {
            listen_port: port,
            grpc_server_port: grpc_port,
            tls_config_file: file.to_string_lossy().into_owned(),
            external_listeners: ExternalListeners(listeners.to_vec()),
            ..small_config(&directory.path().join("store"))
        })
        .await;

        let served = serves_plain_clients(port, grpc_port).await;
        assert_eq!(served, [!is_enforcing; 3], "{mode}");
        for listener in listeners {
            let served = serves_plain_clients(listener.port, listener.grpc_port).await;
            let refuses = listener.requires_tls.unwrap_or(is_enforcing);
            assert_eq!(served, [!refuses; 3], "{mode}: {listener}");
        }

        broker.shutdown().await;
    }
}
