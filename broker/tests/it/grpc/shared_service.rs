//! Behavior that remoting and gRPC have in common, because one typed service implements both.

use std::collections::BTreeMap;

use broker_core::replication::replicas::{InSyncReplicaPolicy, SlaveReplica};
use config::broker::{BrokerRole, FlushDiskType};
use config::key::RedactedString;
use harness::{apply, send_request, simulated_test};
use protocol::message::{MessageId, MessageRecordView, properties, push_property, records};

use super::*;

/// The parts of a message that an application sets and reads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ApplicationMessage {
    id: String,
    body: Vec<u8>,
    kind: i32,
    tag: Option<String>,
    keys: Vec<String>,
    group: Option<String>,
    user_properties: BTreeMap<String, String>,
    born_ms: i64,
    delivery_ms: Option<i64>,
}

impl ApplicationMessage {
    fn generate(rng: &mut fastrand::Rng, number: usize, now_ms: i64) -> Self {
        let word = |rng: &mut fastrand::Rng| -> String {
            let letters = ['a', 'Z', '7', '-', '"', '\\', '=', 'é', '订'];
            (0..rng.usize(1..9))
                .map(|_| rng.choice(letters).unwrap())
                .collect()
        };
        use message_type::{DELAY, FIFO, NORMAL, TRANSACTION};
        let kind = [NORMAL, FIFO, DELAY, TRANSACTION][number % 4];

        // Some bodies are longer than a chunk of a response.
        let length = rng.choice([1, 100, 3_000, 70_000]).unwrap();
        Self {
            id: format!("01{number:04}"),
            body: (0..length).map(|_| rng.u8(..)).collect(),
            kind,
            tag: rng.bool().then(|| word(rng)),
            keys: (0..rng.usize(..3)).map(|_| word(rng)).collect(),
            group: (kind == FIFO).then(|| word(rng)),
            user_properties: (0..rng.usize(..4))
                .map(|_| (word(rng), word(rng)))
                .collect(),
            born_ms: now_ms - rng.i64(0..100_000),
            delivery_ms: (kind == DELAY).then(|| now_ms + rng.i64(60_000..120_000)),
        }
    }

    async fn send_with_grpc(&self, client: &GrpcTestClient, topic: &str) {
        let message = Message {
            topic: Some(Resource::named(topic)),
            user_properties: self.user_properties.clone(),
            system_properties: Some(SystemProperties {
                message_id: self.id.clone(),
                message_type: self.kind,
                tag: self.tag.clone(),
                keys: self.keys.clone(),
                message_group: self.group.clone(),
                born_timestamp: Some(Timestamp::of_millis(self.born_ms)),
                delivery_timestamp: self.delivery_ms.map(Timestamp::of_millis),
                ..SystemProperties::default()
            }),
            body: self.body.clone().into(),
        };
        let messages = vec![message];
        let sent: SendMessageResponse = client
            .call("SendMessage", SendMessageRequest { messages })
            .await;
        assert_eq!(sent.status, Some(Status::ok()));

        if self.kind == message_type::TRANSACTION {
            let request = EndTransactionRequest {
                topic: Some(Resource::named(topic)),
                transaction_id: sent.entries[0].transaction_id.clone(),
                resolution: resolution::COMMIT,
                ..EndTransactionRequest::default()
            };
            let ended: EndTransactionResponse = client.call("EndTransaction", request).await;
            assert_eq!(ended.status, Some(Status::ok()));
        }
    }

    async fn send_with_remoting(&self, rig: &TestBroker, topic: &str) {
        let is_half = self.kind == message_type::TRANSACTION;
        let own = [
            ("UNIQ_KEY", Some(self.id.clone())),
            ("TAGS", self.tag.clone()),
            ("KEYS", Some(self.keys.join(" "))),
            ("__SHARDINGKEY", self.group.clone()),
            (
                "TIMER_DELIVER_MS",
                self.delivery_ms.map(|time| time.to_string()),
            ),
            ("TRAN_MSG", is_half.then(|| "true".to_owned())),
            ("PGROUP", is_half.then(|| "producers".to_owned())),
        ];

        let mut text = Vec::new();
        for (name, value) in &self.user_properties {
            push_property(&mut text, name, value.as_bytes());
        }
        for (name, value) in own {
            push_property(&mut text, name, value.unwrap_or_default().as_bytes());
        }
        let request = send_request(topic, 0, 1, &String::from_utf8(text).unwrap(), &self.body);
        let sent = rig
            .admin
            .send(request.with_ext("g", self.born_ms.to_string()))
            .await;
        assert_eq!(sent.code, response_code::SUCCESS, "{:?}", sent.remark);

        if is_half {
            let position = MessageId::parse(sent.ext("msgId").unwrap())
                .unwrap()
                .phy_offset;
            let fields = [
                ("producerGroup", "producers"),
                ("tranStateTableOffset", sent.ext("queueOffset").unwrap()),
                ("commitLogOffset", &position.to_string()),
                ("commitOrRollback", "8"),
            ];
            rig.admin.ok(request_code::END_TRANSACTION, &fields).await;
        }
    }

    fn of_grpc(message: Message) -> Self {
        let system = message.system_properties.unwrap();
        Self {
            id: system.message_id,
            body: message.body.to_vec(),
            kind: system.message_type,
            tag: system.tag,
            keys: system.keys,
            group: system.message_group,
            user_properties: message.user_properties,
            born_ms: system.born_timestamp.unwrap().millis(),
            delivery_ms: system.delivery_timestamp.map(|time| time.millis()),
        }
    }

    /// Determines the message type in the same way as upstream's
    /// `TopicMessageType.parseFromMessageProperty`.
    fn of_record(record: MessageRecordView<'_>) -> Self {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let own = |name| record.property(name).map(text);
        let is_of_users = |name: &str| {
            !name.contains('_') && !["TAGS", "KEYS", "CLUSTER", "PGROUP"].contains(&name)
        };
        let all = properties(record.properties).map(|(name, value)| (text(name), text(value)));

        Self {
            id: own("UNIQ_KEY").unwrap(),
            body: record.body.to_vec(),
            kind: match () {
                () if own("TRAN_MSG").is_some() => message_type::TRANSACTION,
                () if own("TIMER_DELIVER_MS").is_some() => message_type::DELAY,
                () if own("__SHARDINGKEY").is_some() => message_type::FIFO,
                () => message_type::NORMAL,
            },
            tag: own("TAGS"),
            keys: own("KEYS")
                .iter()
                .flat_map(|keys| keys.split(' '))
                .map(str::to_owned)
                .collect(),
            group: own("__SHARDINGKEY"),
            user_properties: all.filter(|(name, _)| is_of_users(name)).collect(),
            born_ms: record.born_timestamp,
            delivery_ms: own("TIMER_DELIVER_MS").map(|time| time.parse().unwrap()),
        }
    }
}

#[apply(simulated_test!)]
async fn generated_messages_arrive_the_same_whichever_protocols_send_and_receive_them() {
    const MESSAGES: usize = 60;
    let clock = Arc::new(AdjustableClock::default());
    let port = free_port();
    let builder = TestBroker::builder().clock(Arc::clone(&clock));
    let rig = builder
        .config(|config| config.grpc_server_port = port)
        .start()
        .await;
    let client = GrpcTestClient::connect(port, "client").await;
    let mut rng = fastrand::Rng::with_seed(15);
    let now_ms = rig.broker.state.node.clock.now_ms();
    let generate = |number| ApplicationMessage::generate(&mut rng, number, now_ms);
    let sent: Vec<_> = (0..MESSAGES).map(generate).collect();
    let topics = ["by-grpc", "by-remoting"];
    for topic in topics {
        let create = accounts::create(topic).with_ext("attributes", "+message.type=MIXED");
        assert!(rig.admin.send(create).await.is_success());
    }

    for message in &sent {
        message.send_with_grpc(&client, topics[0]).await;
        message.send_with_remoting(&rig, topics[1]).await;
    }
    clock.set_forward(Duration::from_mins(3));
    for topic in topics {
        let mut with_grpc = Vec::new();
        let mut with_remoting = Vec::new();
        while with_grpc.len() < MESSAGES {
            let request = ReceiveMessageRequest {
                invisible_duration: seconds(3_600),
                ..poll("G", topic)
            };
            let got = client.receive(request).await.unwrap();
            with_grpc.extend(got.into_iter().map(ApplicationMessage::of_grpc));
        }

        while with_remoting.len() < MESSAGES {
            let fields = [
                ("consumerGroup", "R"),
                ("topic", topic),
                ("queueId", "-1"),
                ("maxMsgNums", "32"),
                ("invisibleTime", "3600000"),
                ("pollTime", "20000"),
                ("bornTime", "0"),
                ("initMode", "0"),
            ];
            let got = rig.admin.ok(request_code::POP_MESSAGE, &fields).await;
            with_remoting.extend(
                records(&got.body).map(|record| ApplicationMessage::of_record(record.unwrap())),
            );
        }

        for (protocol, mut got) in [("gRPC", with_grpc), ("remoting", with_remoting)] {
            got.sort();
            for (mut got, mut sent) in got.into_iter().zip(sent.clone()) {
                let bodies = [&mut got.body, &mut sent.body].map(std::mem::take);
                assert_eq!(got, sent, "{topic}, received with {protocol}");
                assert!(
                    bodies[0] == bodies[1],
                    "{topic}, {protocol}: the body of {}",
                    got.id
                );
            }
        }
    }

    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_grpc_send_is_acknowledged_with_the_durability_of_its_mode() {
    for (role, expected) in [
        (BrokerRole::AsyncMaster, code::OK),
        (BrokerRole::SyncMaster, code::HA_NOT_AVAILABLE),
    ] {
        let port = free_port();
        let builder = TestBroker::builder().config(|config| {
            config.grpc_server_port = port;
            config.flush_disk_type = FlushDiskType::SyncFlush;
            config.sync_flush_timeout = 120_000;
            config.broker_role = role;
        });
        let rig = builder.start().await;
        rig.admin.create_topic("T", 1).await;
        let client = GrpcTestClient::connect(port, "client").await;
        let store = &rig.broker.state.store;
        for offset in 0..20 {
            let sent = client.send("T", "a", SystemProperties::default()).await;
            let flushed = store.watermarks().flushed.cast_signed();
            assert_eq!(sent.status.unwrap().code, expected);
            assert!(store.query_consume_queue("T", 0, offset, 1).unwrap()[0].0 < flushed);
        }
        rig.stop().await;
    }
}

#[apply(simulated_test!)]
async fn sends_that_wait_for_the_slave_are_limited_per_client() {
    let port = free_port();
    let builder = TestBroker::builder().config(|config| {
        config.grpc_server_port = port;
        config.max_in_flight_bytes_per_connection = 65_536;
        config.slave_timeout = 600_000;
        config.shutdown_grace_period_ms = 0;
    });
    let rig = builder.start().await;
    rig.admin.create_topic("T", 1).await;
    let state = &rig.broker.state;
    state.update_config(|config| config.broker_role = BrokerRole::SyncMaster);

    // Add a slave that counts as in sync, but never acknowledges anything.
    let slave = SlaveReplica::new(([127, 0, 0, 1], 1).into(), 0, 0);
    state.replicas.add(Arc::new(slave));
    state
        .replicas
        .evaluate(0, &InSyncReplicaPolicy::new(&state.node.config()));
    let client = GrpcTestClient::connect(port, "client").await;
    let other = GrpcTestClient::connect(port, "other").await;

    // The test client also uses the body as the message id, so a body of 20 kB makes a request of
    // 40 kB.
    let body = "a".repeat(20_000);
    let send = async |client: &GrpcTestClient| {
        let sent = client.send("T", &body, SystemProperties::default()).await;
        sent.status.unwrap().code
    };
    let waiting = async |sends| {
        eventually("sends wait", async || {
            state.pending_send_acks.waiting() == sends
        })
        .await
    };

    let codes = tokio::join!(send(&client), send(&client), async {
        waiting(2).await;
        assert_eq!(send(&client).await, code::TOO_MANY_REQUESTS);
        let timeout = async {
            waiting(3).await;
            state.pending_send_acks.time_out_waits_for_slaves();
        };
        tokio::join!(send(&other), timeout).0
    });
    assert_eq!(
        <[i32; 3]>::from(codes),
        [code::SLAVE_PERSISTENCE_TIMEOUT; 3]
    );
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn each_entry_of_an_acknowledgement_has_its_own_outcome_and_all_are_one_record() {
    let (rig, port) = rig(&Arc::default()).await;
    let client = GrpcTestClient::connect(port, "client").await;
    for body in ["a", "b", "c", "d"] {
        client.send("T", body, SystemProperties::default()).await;
    }
    let mut handles = Vec::new();
    while handles.len() < 4 {
        let got = client.receive(poll("G", "T")).await.unwrap();
        handles.extend(got.iter().map(handle));
    }
    let void = handles[3].replacen(' ', " 1", 1);
    handles.splice(3.., ["garbage".to_owned(), void]);
    handles.swap(1, 3);

    let entry = |receipt_handle| AckMessageEntry {
        receipt_handle,
        ..AckMessageEntry::default()
    };
    let request = AckMessageRequest {
        group: Some(Resource::named("G")),
        topic: Some(Resource::named("T")),
        entries: handles.into_iter().map(entry).collect(),
    };
    let records = || rig.broker.state.store.max_offset(LEASE_TOPIC, 0);
    let before = records();

    // Repeating the request gets the same response, and changes nothing.
    for _ in 0..2 {
        let response: AckMessageResponse = client.call("AckMessage", request.clone()).await;
        assert_eq!(response.status.unwrap().code, code::MULTIPLE_RESULTS);
        let codes = response
            .entries
            .into_iter()
            .map(|entry| entry.status.unwrap().code);
        let ok = code::OK;
        let invalid = code::INVALID_RECEIPT_HANDLE;
        assert_eq!(codes.collect::<Vec<_>>(), [ok, invalid, ok, ok, invalid]);
        assert_eq!(records(), before + 1);
    }

    rig.stop().await;
}

#[apply(simulated_test!)]
async fn the_messages_of_a_push_consumer_whose_connection_has_ended_go_to_another() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let killed = GrpcTestClient::connect(port, "killed").await;
    killed.send("T", "a", SystemProperties::default()).await;
    let push = ReceiveMessageRequest {
        auto_renew: true,
        ..poll("G", "T")
    };
    assert_eq!(killed.receive(push).await.unwrap().len(), 1);

    let began = std::time::Instant::now();
    drop(killed);
    let clients = &rig.broker.state.clients;
    eventually("the client has gone", async || {
        clients.connections.is_empty()
    })
    .await;

    // The broker must have detected the closed connection directly, rather than through the
    // session's idle timeout of two minutes.
    assert!(began.elapsed() < Duration::from_secs(110));
    let other = GrpcTestClient::connect(port, "other").await;
    assert_eq!(&*other.receive(poll("G", "T")).await.unwrap()[0].body, b"a");
    rig.stop().await;
}

pub(super) const PERMISSIONS: &str = "accounts:\n- {accessKey: somebody, secretKey: secret-1, topicPerms: [own=PUB|SUB], groupPerms: [G=SUB]}\n- {accessKey: administrator, secretKey: secret-2, admin: true}\n";

pub(super) fn with_accounts(directory: &std::path::Path, accounts: &str) -> BrokerConfig {
    std::fs::write(directory.join("plain_acl.yml"), accounts).unwrap();
    let credentials = r#"{"accessKey":"administrator","secretKey":"secret-2"}"#;
    BrokerConfig {
        acl_enable: true,
        acl_config_path: directory.to_string_lossy().into_owned(),
        inner_client_authentication_credentials: RedactedString(credentials.to_owned()),
        grpc_server_port: free_port(),
        ..small_config(&directory.join("store"))
    }
}

#[apply(simulated_test!)]
async fn only_a_broker_may_name_a_principal_whose_permissions_then_apply() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(with_accounts(directory.path(), PERMISSIONS)).await;
    let forwarded = |topic| {
        let request = send_request(topic, 0, 1, "", b"body").with_ext("principalUser", "somebody");
        request.with_ext("principalAddress", "10.1.2.3:4")
    };
    let peer = accounts::client(&broker, "administrator", "secret-2");
    let stored = peer.call(forwarded("own")).await;
    let position = MessageId::parse(stored.ext("msgId").unwrap())
        .unwrap()
        .phy_offset;
    let record = broker
        .state
        .store
        .record_at(position.cast_unsigned())
        .unwrap()
        .unwrap();
    assert_eq!(
        MessageRecordView::parse(&record)
            .unwrap()
            .born_host
            .to_string(),
        "10.1.2.3:4"
    );

    let said = peer.call(forwarded("other")).await.remark.unwrap();
    assert_eq!(
        said,
        "accessKey=somebody has no permission: PUB on the topic other"
    );

    let somebody = accounts::client(&broker, "somebody", "secret-1");
    let said = somebody.call(forwarded("own")).await.remark.unwrap();
    assert!(said.contains("only administrators"), "{said}");
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_a_super_user_may_name_a_principal_also_if_the_request_needs_no_user() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(BrokerConfig {
        authentication_enabled: true,
        migrate_auth_from_v1_enabled: true,
        authentication_whitelist: request_code::SEND_MESSAGE_V2.to_string(),
        ..with_accounts(directory.path(), PERMISSIONS)
    })
    .await;

    for (user, secret, expected) in [
        ("administrator", "secret-2", response_code::SUCCESS),
        ("administrator", "wrong", response_code::NO_PERMISSION),
        ("somebody", "secret-1", response_code::NO_PERMISSION),
    ] {
        let request =
            send_request("own", 0, 1, "", b"body").with_ext("principalAddress", "10.1.2.3:4");
        let response = accounts::client(&broker, user, secret).call(request).await;
        assert_eq!(
            response.code, expected,
            "{user} {secret}: {:?}",
            response.remark
        );
    }

    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_slave_forwards_an_acknowledgement_and_the_master_authorizes_its_user() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let names = name_server(directories[2].path()).await;
    let config = |at: usize, accounts| BrokerConfig {
        namesrv_addr: names.address().to_string(),
        broker_ip1: "127.0.0.1".to_owned(),
        broker_id: at as i64,
        broker_role: [BrokerRole::AsyncMaster, BrokerRole::Slave][at],
        ..with_accounts(directories[at].path(), accounts)
    };

    // The slave's permissions allow the consumer group H, but the master's do not.
    let more = PERMISSIONS.replace("G=SUB", "G=SUB, H=SUB");
    let configs = [config(0, PERMISSIONS), config(1, &more)];
    let ports = configs.each_ref().map(|config| config.grpc_server_port);
    let [master, slave] = configs;
    let master = start_broker(master).await;
    let slave = start_broker(slave).await;
    let administrator = accounts::client(&master, "administrator", "secret-2");
    let send = || administrator.call(send_request("own", 0, 1, "", b"body"));
    eventually("the master takes sends", async || send().await.is_success()).await;

    // The signature is the HMAC-SHA1 of the request's date, with the key `secret-1`.
    let signed = "MQv2-HMAC-SHA1 Credential=somebody, SignedHeaders=x-mq-date-time, Signature=63706562701C078B8FB0404526A5E5AD2900167C";
    let connect = async |port| GrpcTestClient {
        signed: Some(("20261223T120000Z", signed.to_owned())),
        ..GrpcTestClient::connect(port, "client").await
    };
    let at_master = connect(ports[0]).await;
    let at_slave = connect(ports[1]).await;
    let got = at_master.receive(poll("G", "own")).await.unwrap();
    let answered = async |group| at_slave.acknowledge(group, "own", &got[0]).await;
    eventually("the master refuses", async || {
        answered("H").await == code::FORBIDDEN
    })
    .await;

    let committed = || master.state.metadata.offsets.query("G", "own", 0);
    assert_eq!(committed(), Some(0));
    assert_eq!(answered("G").await, code::OK);
    assert_eq!(committed(), Some(1));
    slave.shutdown().await;
    master.shutdown().await;
}
