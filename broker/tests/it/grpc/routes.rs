//! The broker endpoints in the routes that gRPC clients get.

use harness::TestCluster;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_list_each_broker_with_its_own_grpc_port() {
    let ports = [free_port(), free_port()];
    let cluster = TestCluster::start_with(|config| config.grpc_server_port = ports[0]).await;
    let directory = tempfile::tempdir().unwrap();
    let other = start_broker(BrokerConfig {
        broker_name: "broker-b".to_owned(),
        grpc_server_port: ports[1],
        ..harness::broker_config(&cluster.name_server, directory.path())
    })
    .await;

    cluster.wait_until_registered("broker-b").await;
    for address in [
        cluster.broker_address(),
        other.state.node.listen_address().to_string(),
    ] {
        cluster
            .admin
            .create_topic(&address, &TopicConfig::new("T", 1, 6))
            .await
            .unwrap();
    }

    let expected = ports.map(|port| format!("127.0.0.1:{port}"));
    for port in ports {
        let client = GrpcTestClient::connect(port, "client").await;
        let found = eventually("both brokers", async || {
            endpoints(&client, "T")
                .await
                .ok()
                .filter(|found| found.len() == 2)
        })
        .await;
        assert_eq!(found, expected);
    }

    other.shutdown().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_behind_a_published_port_can_advertise_the_endpoint_of_the_request() {
    let longest_host = "h".repeat(255);
    let invalid_host = "h".repeat(256);
    for (is_set, host, addresses, is_used) in [
        (true, "mq.example.org", 1, true),
        (true, "mq.example.org", 2, false),
        (false, "mq.example.org", 1, false),
        (true, &longest_host, 1, true),
        (true, &invalid_host, 1, false),
    ] {
        let port = free_port();
        let rig = TestBroker::start_with(|config| {
            config.grpc_server_port = port;
            config.use_endpoint_port_from_request = is_set;
        })
        .await;
        rig.admin.create_topic("T", 1).await;

        let published = Some(Endpoints {
            scheme: scheme::DOMAIN_NAME,
            addresses: vec![
                Address {
                    host: host.to_owned(),
                    port: 30_005
                };
                addresses
            ],
        });

        let client = GrpcTestClient::connect(port, "client").await;
        let topic = Some(Resource::named("T"));
        let request = QueryRouteRequest {
            topic: topic.clone(),
            endpoints: published.clone(),
        };
        let mut route: QueryRouteResponse = client.call("QueryRoute", request).await;
        let request = QueryAssignmentRequest {
            topic,
            group: Some(Resource::named("G")),
            endpoints: published.clone(),
        };
        let mut assigned: QueryAssignmentResponse = client.call("QueryAssignment", request).await;

        for queue in [
            route.message_queues.remove(0),
            assigned.assignments.remove(0).message_queue.unwrap(),
        ] {
            assert_eq!(
                queue.broker.unwrap().endpoints == published,
                is_used,
                "{is_set} {addresses}"
            );
        }

        rig.stop().await;
    }
}
