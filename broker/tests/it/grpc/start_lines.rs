//! Tests the command lines from upstream's quick start. Each test runs the broker as a separate
//! process.

use std::process::Stdio;

use harness::{TIMEOUT, free_ports};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::*;

/// Starts `mqbroker`, and waits until `line` appears in its output.
async fn start(home: &std::path::Path, args: &str, port: u16, line: &str) -> Child {
    let mut child = Command::new(env!("CARGO_BIN_EXE_mqbroker"))
        .args(args.split(' '))
        .current_dir(home)
        .env_clear()
        .env("HOME", home)
        .env("ROCKETMQ_BIND_ADDRESS", "127.0.0.1")
        .env("ROCKETMQ_LISTEN_PORT", port.to_string())
        .env("ROCKETMQ_HTTP_PORT", "0")
        .env("ROCKETMQ_MAPPED_FILE_SIZE_COMMIT_LOG", "1048576")
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    let said = async { while !lines.next_line().await.unwrap().unwrap().contains(line) {} };
    tokio::time::timeout(TIMEOUT, said).await.unwrap();
    child
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enable_proxy_serves_grpc_as_the_proxy_config_file_says() {
    let home = tempfile::tempdir().unwrap();
    let names = name_server(home.path()).await;
    let ports = free_ports(2);
    let file = serde_json::json!({"rocketMQClusterName": "DefaultCluster", "grpcServerPort": ports[1], "enableTopicMessageTypeCheck": false});
    std::fs::write(home.path().join("rmq-proxy.json"), file.to_string()).unwrap();
    let args = format!("-n {} --enable-proxy -pc rmq-proxy.json", names.address());
    let mut broker = start(home.path(), &args, ports[0], "startup successfully").await;

    let admin = harness::RecordingClient::new(([127, 0, 0, 1], ports[0]).into());
    let created = async || {
        admin
            .send(harness::send_request("T", 0, 1, "", b"x"))
            .await
            .is_success()
    };
    eventually("a topic without a type", created).await;
    let client = GrpcTestClient::connect(ports[1], "client").await;
    let (_reports, _commands, settings) = client.start(producer("T")).await;
    assert!(!settings.publishing.unwrap().validate_message_type);
    let fifo = SystemProperties {
        message_group: Some("g".to_owned()),
        ..SystemProperties::default()
    };
    assert_eq!(
        client.send("T", "a", fifo).await.status.unwrap().code,
        code::OK
    );
    broker.kill().await.unwrap();
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_boot_success_the_broker_is_registered_and_takes_a_message() {
    let home = tempfile::tempdir().unwrap();
    let names = name_server(home.path()).await;
    let far = harness::proxy::FaultProxy::start([127, 0, 0, 1].into(), names.address())
        .await
        .unwrap();
    far.set_both(harness::proxy::NetworkFaults {
        delay: Duration::from_millis(100),
        ..Default::default()
    });
    let args = format!("-n {}", far.address());
    let port = free_port();
    let mut broker = start(home.path(), &args, port, "boot success").await;

    let admin = harness::admin_client(names.address().to_string());
    assert_eq!(
        admin.cluster_info().await.unwrap().broker_addr_table.len(),
        1
    );
    let send = harness::send_request("T", 0, 1, "", b"x");
    admin
        .call(&format!("127.0.0.1:{port}"), send)
        .await
        .unwrap();
    broker.kill().await.unwrap();
    names.shutdown().await;
}
