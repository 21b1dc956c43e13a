//! Tests that change a running broker's addresses without using a configuration file.

use admin::AdminClient;
use harness::{TestCluster, eventually, name_server, send_request};
use protocol::{RemotingCommand, request_code};

async fn update(cluster: &TestCluster, line: String) {
    let request = RemotingCommand::request(request_code::UPDATE_BROKER_CONFIG).with_body(line);
    let response = cluster.invoke_broker(request).await;
    assert!(response.is_success(), "{:?}", response.remark);
}

async fn master(admin: &AdminClient) -> Option<String> {
    let mut groups = admin.cluster_info().await.unwrap().broker_addr_table;
    groups.remove("broker-a")?.broker_addrs.remove(&0)
}

/// Sends the same config updates as the Testcontainers class that is commonly used for RocketMQ.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_published_address_is_registered_and_the_broker_listens_where_it_did() {
    let cluster = TestCluster::start().await;
    let node = &cluster.broker.state.node;
    let for_slaves = node.ha_address();
    for line in [
        "brokerIP1=localhost",
        "listenPort=32768",
        "brokerPermission=6",
    ] {
        update(&cluster, line.to_owned()).await;
    }
    eventually("the published address", async || {
        master(&cluster.admin).await.as_deref() == Some("localhost:32768")
    })
    .await;
    let sent = cluster
        .invoke_broker(send_request("T", 0, 1, "", b"x"))
        .await;
    assert!(sent.is_success());
    let shown = cluster
        .invoke_broker(RemotingCommand::request(request_code::GET_BROKER_CONFIG))
        .await;
    assert!(String::from_utf8_lossy(&shown.body).contains("\nbrokerIP1=localhost\n"));

    assert_eq!(node.ha_address(), for_slaves);
    update(&cluster, "brokerIP2=inner".to_owned()).await;
    assert_eq!(node.ha_address(), for_slaves.replace("127.0.0.1", "inner"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_joins_a_new_name_server_and_leaves_one_that_is_no_longer_listed() {
    // Make the periodic lookup of the name servers so rare that only the config change can trigger
    // a lookup during the test.
    let cluster =
        TestCluster::start_with(|config| config.namesrv_resolve_interval_ms = 600_000).await;
    let directory = tempfile::tempdir().unwrap();
    let second = name_server(directory.path()).await;
    let old = cluster.name_server.address();
    let new = second.address();
    let at_new = harness::admin_client_on(cluster.client.clone(), new.to_string());

    update(&cluster, format!("namesrvAddr={old};{new}")).await;
    eventually("the new one", async || master(&at_new).await).await;
    assert!(master(&cluster.admin).await.is_some());

    update(&cluster, format!("namesrvAddr={new}")).await;
    eventually("the old one is left", async || {
        master(&cluster.admin).await.is_none()
    })
    .await;
    let route = cluster.broker.state.routes.topic_route("TBW102").await;
    assert!(route.is_some(), "routes come from the new one");
    cluster.stop().await;
    second.shutdown().await;
}
