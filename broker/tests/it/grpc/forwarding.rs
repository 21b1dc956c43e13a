//! Tests of requests that a group member forwards to its master while access control is enabled.

use broker::Broker;
use harness::{apply, free_ports, send_request, simulated_test, spawn_broker};

use super::shared_service::{PERMISSIONS, with_accounts};
use super::*;

/// Starts a dledger group, and returns its master and its follower. Both brokers have all users.
async fn group(directories: &[tempfile::TempDir; 2]) -> [Arc<Broker>; 2] {
    let ports = free_ports(2);
    let mut members = Vec::new();
    for (at, directory) in directories.iter().enumerate() {
        let config = BrokerConfig {
            broker_ip1: "127.0.0.1".to_owned(),
            enable_dleger_commit_log: true,
            d_leger_group: "group".to_owned(),
            d_leger_peers: format!("n0-127.0.0.1:{};n1-127.0.0.1:{}", ports[0], ports[1]),
            d_leger_self_id: format!("n{at}"),
            preferred_leader_id: "n0".to_owned(),
            authentication_enabled: true,
            authorization_enabled: true,
            migrate_auth_from_v1_enabled: true,
            transaction_check_interval: 100,
            transaction_time_out: 0,
            transaction_check_max: 1_000_000,
            ..with_accounts(directory.path(), PERMISSIONS)
        };
        members.push(spawn_broker(config).await);
    }

    eventually("a master, and users", async || {
        let has_users = |b: &Arc<Broker>| b.state.metadata.users.find("somebody").is_some();
        members[0].state.node.is_master() && members.iter().all(has_users)
    })
    .await;
    members.try_into().unwrap()
}

#[apply(simulated_test!)]
async fn a_follower_forwards_both_protocols_with_the_permissions_of_the_client() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [master, follower] = group(&directories).await;
    let administrator = accounts::client(&follower, "administrator", "secret-2");
    let somebody = accounts::client(&follower, "somebody", "secret-1");
    let own = accounts::create("own").with_ext("attributes", "+message.type=MIXED");
    eventually("the topic", async || {
        administrator.call(own.clone()).await.is_success()
            && follower.state.metadata.topics.get("own").is_some()
    })
    .await;

    let send = |topic| send_request(topic, 0, 1, "", b"remoting");
    assert_eq!(
        somebody.call(send("other")).await.code,
        response_code::NO_PERMISSION
    );
    let refused = somebody.call(accounts::create("made")).await;
    assert_eq!(refused.code, response_code::NO_PERMISSION);
    // Only super users may set quotas. The forwarded request is signed by a super user, but that
    // must not give the client a super user's rights.
    let acl = r#"{"subject":"User:somebody","policies":[{"entries":[{"resource":"Topic:made","actions":["Create"],"decision":"Allow"}]}]}"#;
    let grant = RemotingCommand::request(request_code::AUTH_UPDATE_ACL)
        .with_ext("subject", "User:somebody")
        .with_body(acl);
    let granted = administrator.call(grant).await;
    assert!(granted.is_success(), "{granted:?}");
    assert!(somebody.call(accounts::create("made")).await.is_success());
    let limited = accounts::create("made").with_ext("attributes", "+quota.connections=5");
    let refused = somebody.call(limited.clone()).await;
    assert_eq!(refused.code, response_code::NO_PERMISSION, "{refused:?}");
    assert!(administrator.call(limited).await.is_success());

    let port = follower.state.node.settings.raw_config.grpc_server_port;
    let client = GrpcTestClient::connect(port, "client")
        .await
        .signed_as("somebody");
    let (_reports, mut commands, _) = client.start(producer("own")).await;
    let sent = client
        .send("own", "plain", SystemProperties::default())
        .await;
    assert_eq!((sent.status.unwrap().code, sent.offset), (code::OK, 0));
    let half = || SystemProperties {
        message_type: message_type::TRANSACTION,
        ..SystemProperties::default()
    };
    client.send("own", "asked", half()).await;
    let asked = loop {
        let command = commands.message().await.unwrap().unwrap();
        if let Some(question) = command.recover_orphaned_transaction_command {
            break question.transaction_id;
        }
    };
    let committed = client.send("own", "committed", half()).await.transaction_id;
    for transaction_id in [asked, committed] {
        let request = EndTransactionRequest {
            topic: Some(Resource::named("own")),
            transaction_id,
            resolution: resolution::COMMIT,
            ..EndTransactionRequest::default()
        };
        let response: EndTransactionResponse = client.call("EndTransaction", request).await;
        assert_eq!(response.status, Some(Status::ok()));
    }
    let got = client.receive(poll("G", "own")).await.unwrap();
    let bodies: Vec<&[u8]> = got.iter().map(|message| &*message.body).collect();
    assert_eq!(bodies, [&b"plain"[..], b"asked", b"committed"]);
    for message in &got {
        assert_eq!(attempt(message), 1);
        assert_eq!(client.acknowledge("G", "own", message).await, code::OK);
    }
    assert_eq!(master.state.metadata.offsets.query("G", "own", 0), Some(3));
    assert!(somebody.call(send("own")).await.is_success());
    follower.shutdown().await;
    master.shutdown().await;
}

/// Starts a dledger group that has the topic `own`.
async fn group_with_topic(directories: &[tempfile::TempDir; 2]) -> [Arc<Broker>; 2] {
    let members = group(directories).await;
    let administrator = accounts::client(&members[1], "administrator", "secret-2");
    let own = accounts::create("own");
    eventually("the topic", async || {
        administrator.call(own.clone()).await.is_success()
            && members[1].state.metadata.topics.get("own").is_some()
    })
    .await;
    members
}

async fn client_of(member: &Broker) -> GrpcTestClient {
    let port = member.state.node.settings.raw_config.grpc_server_port;
    GrpcTestClient::connect(port, "client")
        .await
        .signed_as("somebody")
}

#[apply(simulated_test!)]
async fn a_small_send_that_waits_for_the_master_needs_memory() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [master, follower] = group_with_topic(&directories).await;
    let client = client_of(&follower).await;
    let pool = &follower.state.node.memory.requests;
    let message = Message {
        topic: Some(Resource::named("own")),
        system_properties: Some(SystemProperties {
            message_id: "01".to_owned(),
            ..SystemProperties::default()
        }),
        body: "body".into(),
        ..Message::default()
    };

    let send = async || {
        let messages = vec![message.clone()];
        let response: SendMessageResponse = client
            .call("SendMessage", SendMessageRequest { messages })
            .await;
        response.status.unwrap().code
    };
    let others = pool.charge(pool.limit());
    assert_eq!(send().await, code::TOO_MANY_REQUESTS);

    drop(others);
    assert_eq!(send().await, code::OK);
    follower.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_forwarded_response_waits_for_its_memory() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [master, follower] = group_with_topic(&directories).await;
    let remoting = accounts::client(&follower, "somebody", "secret-1");
    let client = client_of(&follower).await;
    let body = vec![7; 500_000];
    assert!(
        remoting
            .call(send_request("own", 0, 1, "", &body))
            .await
            .is_success()
    );

    let pool = &follower.state.node.memory.responses;
    let share = follower.state.node.memory.for_user(&"somebody".into());
    let others = pool.charge(pool.limit());
    // A pull with an offset to commit is forwarded to the master.
    let pull = harness::pull_request("G", "own", 0, 0, "*", 60_000).with_ext("sysFlag", "7");
    let (pulled, received, ()) = tokio::join!(
        remoting.call(pull),
        client.receive(poll("G", "own")),
        async {
            eventually("both wait", async || share.responses.waiting() == 2).await;
            drop(others);
        }
    );
    let record = protocol::message::records(&pulled.body).next().unwrap();
    assert!(record.unwrap().body == body);
    assert!(received.unwrap()[0].body == body);
    eventually("all is freed", async || pool.used() == 0).await;
    follower.shutdown().await;
    master.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_links_to_the_master() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [master, follower] = group_with_topic(&directories).await;
    let links = &follower.state.clients.forwarding.master_links;
    links.set_user_cap(1);

    let first_client = accounts::client(&follower, "somebody", "secret-1");
    let second_client = accounts::client(&follower, "somebody", "secret-1");
    let administrator = accounts::client(&follower, "administrator", "secret-2");
    let send = || send_request("own", 0, 1, "", b"body");
    assert!(first_client.call(send()).await.is_success());
    let refused = second_client.call(send()).await;
    assert_eq!(refused.code, response_code::SERVICE_NOT_AVAILABLE);
    assert!(administrator.call(send()).await.is_success());

    drop(first_client);
    let user = "somebody".into();
    eventually("the link closes", async || links.held_by(Some(&user)) == 0).await;
    assert!(second_client.call(send()).await.is_success());
    follower.shutdown().await;
    master.shutdown().await;
}

/// This test needs real sockets, because simulated ones accept a write of any size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_another_master_does_not_read_are_charged_to_their_user() {
    const BODY_BYTES: usize = 2 << 20;
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(with_accounts(directory.path(), PERMISSIONS)).await;
    let silent_master = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent_master.local_addr().unwrap().to_string();
    let memory = &broker.state.node.memory;

    // The kernel takes only a small part of the request.
    let share = memory.for_user(&"somebody".into());
    let client = broker.state.other_masters_client_for(&share);
    let request = send_request("own", 0, 1, "", &vec![7; BODY_BYTES]);
    client.oneway(&address, request).await.unwrap();
    let connection = client.connection(&address).await.unwrap();
    eventually("the rest is charged", async || {
        let unsent_bytes = connection.unsent_bytes();
        (BODY_BYTES / 2..BODY_BYTES).contains(&unsent_bytes)
            && share.requests.used() >= unsent_bytes
    })
    .await;

    // Other users and the broker itself do not wait for that connection.
    for other_memory in [memory, &memory.for_user(&"other".into())] {
        let other_client = broker.state.other_masters_client_for(other_memory);
        let other_connection = other_client.connection(&address).await.unwrap();
        assert_eq!(other_connection.unsent_bytes(), 0);
    }

    drop(silent_master);
    eventually("all is freed", async || share.requests.used() == 0).await;
    broker.shutdown().await;
}
