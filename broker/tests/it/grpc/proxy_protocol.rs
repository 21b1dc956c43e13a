//! Tests of remoting and gRPC clients behind a load balancer that uses the PROXY protocol.

use harness::{RecordingClient, TestCluster};
use protocol::message::records;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::*;

/// Starts a load balancer that forwards one connection to this port, and reports `192.0.2.7` as the
/// client's address.
async fn balancer(port: u16) -> std::net::SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        server
            .write_all(b"PROXY TCP4 192.0.2.7 127.0.0.1 5 6\r\n")
            .await
            .unwrap();
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_port_accepts_proxy_headers_but_uses_only_those_of_trusted_balancers() {
    for (trusted, expected) in [("", "127.0.0.1"), ("127.0.0.0/8", "192.0.2.7")] {
        let grpc_port = free_port();
        let cluster = TestCluster::start_with(|config| {
            config.grpc_server_port = grpc_port;
            config.proxy_protocol_trusted_addresses = trusted.to_owned();
        })
        .await;
        let names = RecordingClient::new(balancer(cluster.name_server.address().port()).await);
        names.ok(request_code::GET_BROKER_CLUSTER_INFO, &[]).await;

        let port = cluster.broker.state.node.listen_address().port();
        let remoting = RecordingClient::new(balancer(port).await);
        remoting.create_topic("T", 1).await;
        remoting.produce("T", 0, "a", "").await;
        let grpc = GrpcTestClient::connect(balancer(grpc_port).await.port(), "client").await;
        let sent = grpc.send("T", "b", SystemProperties::default()).await;
        assert_eq!(sent.status.unwrap().code, code::OK);

        let stored = remoting.until_pulled("G", "T", 0, 0).await;
        let hosts: Vec<String> = records(&stored)
            .map(|record| record.unwrap().born_host.ip().to_string())
            .collect();
        assert_eq!(hosts, [expected; 2]);
        cluster.stop().await;
    }
}
