//! The console's view of a group with failover.

use std::net::SocketAddr;

use harness::{TestCluster, eventually};
use namesrv::{NameServer, NamesrvConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Waits until the page of the cluster has all these texts.
async fn await_texts(console: SocketAddr, language: &str, texts: &[&str]) {
    eventually(texts[0], async || {
        let mut stream = TcpStream::connect(console).await.unwrap();
        let request = format!(
            "GET / HTTP/1.1\r\nhost: {console}\r\naccept-language: {language}\r\nconnection: close\r\n\r\n"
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

    let texts = ["epoch 1", "first election", "<small>in sync"];
    await_texts(address, "en", &texts).await;
    await_texts(address, "zh-CN", &["首次选举"]).await;
    controller.shutdown().await;
    await_texts(address, "en", &["no failover is possible"]).await;
    rig.stop().await;
}
