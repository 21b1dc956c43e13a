//! Tests how the console shows a group with failover, and how it shows the trace of a message.

use std::net::SocketAddr;

use harness::{RecordingClient, TestCluster, eventually};
use namesrv::{NameServer, NamesrvConfig};
use protocol::trace::{TraceRecord, TraceType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

async fn start_console(rig: &TestCluster) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let settings = ::console::ConsoleSettings::default();
    let stop = std::future::pending();
    tokio::spawn(::console::serve(
        listener.into(),
        rig.admin.clone(),
        settings,
        stop,
    ));
    address
}

/// Waits until the page at `path` has all these texts.
async fn await_texts(console: SocketAddr, path: &str, language: &str, texts: &[&str]) {
    eventually(texts[0], async || {
        let mut stream = TcpStream::connect(console).await.unwrap();
        let request = format!(
            "GET {path} HTTP/1.1\r\nhost: {console}\r\naccept-language: {language}\r\nconnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut page = String::new();
        stream.read_to_string(&mut page).await.unwrap();
        texts.iter().all(|text| page.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_with_failover_shows_its_epoch_and_its_last_election() {
    let directory = tempfile::tempdir().unwrap();
    let controller = NameServer::start(NamesrvConfig {
        enable_controller_in_namesrv: true,
        controller_d_leger_peers: "n0-127.0.0.1:0".to_owned(),
        controller_d_leger_self_id: "n0".to_owned(),
        ..harness::name_server_config(directory.path())
    });
    let controller = controller.await.unwrap();
    let rig = TestCluster::start_with(|config| {
        config.enable_controller_mode = true;
        config.controller_addr = controller.controller_address().unwrap().to_string();
    })
    .await;
    let address = start_console(&rig).await;

    let texts = ["epoch 1", "first election", "<small>in sync"];
    await_texts(address, "/", "en", &texts).await;
    await_texts(address, "/", "zh-CN", &["首次选举"]).await;
    controller.shutdown().await;
    await_texts(address, "/", "en", &["no failover is possible"]).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_of_a_message_shows_its_trace() {
    let rig = TestCluster::start_with(|config| {
        config.trace_topic_enable = true;
        config.msg_trace_topic_name = "traces".to_owned();
    })
    .await;
    let client = RecordingClient::of(&rig.broker);
    client.create_topic("T", 1).await;
    client
        .produce("T", 0, "order", "UNIQ_KEY\u{1}ID\u{2}")
        .await;
    let steps = [
        (TraceType::Pub, "ID", "shop", true),
        (TraceType::SubBefore, "ID", "billing", false),
        (TraceType::SubAfter, "ID", "billing", false),
    ];

    let body = steps.map(|(trace_type, id, group, success)| {
        let record = TraceRecord {
            trace_type,
            msg_id: id.to_owned(),
            group: group.to_owned(),
            success,
            cost_ms: 42,
            ..TraceRecord::default()
        };
        record.encode()
    });
    client
        .produce("traces", 0, &body.concat(), "KEYS\u{1}ID\u{2}")
        .await;

    let texts = [
        ">sent</span> 42 ms",
        ">received</span>",
        ">failed</span> 42 ms",
        "billing <code>127.0.0.1</code>",
    ];
    await_texts(
        start_console(&rig).await,
        "/messages/T/broker-a/0/0",
        "en",
        &texts,
    )
    .await;
    rig.stop().await;
}
