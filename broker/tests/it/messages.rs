//! Requests of clients to a broker, and the broker's registration with a name server.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig, BrokerSettings};
use harness::{
    TIMEOUT, apply, eventually, free_port, name_server, name_server_config, simulated_test,
    small_config,
};
use namesrv::{NameServer, NamesrvConfig};
use protocol::body::{ConsumerData, HeartbeatData, ProducerData, SubscriptionData, TopicRouteData};
use protocol::message::{self, BatchMessage, MessageId, MessageRecordView};
use protocol::{RemotingCommand, SerializeType, json, request_code, response_code};
use remoting::RemotingClient;

use crate::support::{TestClient, metric};

fn config(directory: &Path, name: &str, namesrv: Option<&NameServer>) -> BrokerConfig {
    BrokerConfig {
        broker_name: name.to_owned(),
        namesrv_addr: namesrv.map(|n| n.address().to_string()).unwrap_or_default(),
        mapped_file_size_commit_log: 4 << 20,
        ..small_config(&directory.join(name))
    }
}

/// Starts a broker. If a name server is configured, waits until the broker has registered.
async fn start(config: BrokerConfig) -> Arc<Broker> {
    let registers = !config.namesrv_addr.is_empty();
    let broker = harness::start_broker(config).await;
    if registers {
        eventually("registered", async || broker.ready().is_ok()).await;
    }
    broker
}

impl TestClient {
    async fn send(&self, topic: &str, properties: &str, body: &[u8]) -> RemotingCommand {
        self.call(send(topic, properties, body)).await
    }

    async fn pull(
        &self,
        topic: &str,
        queue: i32,
        offset: i64,
        expression: &str,
        suspend_ms: u64,
    ) -> RemotingCommand {
        self.call(pull(topic, queue, offset, expression, suspend_ms))
            .await
    }
}

fn properties(pairs: &[(&str, &str)]) -> String {
    pairs
        .iter()
        .map(|(name, value)| format!("{name}\u{1}{value}\u{2}"))
        .collect()
}

fn send(topic: &str, properties: &str, body: &[u8]) -> RemotingCommand {
    harness::send_request(topic, 0, 4, properties, body)
}

fn pull(
    topic: &str,
    queue: i32,
    offset: i64,
    expression: &str,
    suspend_ms: u64,
) -> RemotingCommand {
    harness::pull_request("consumers", topic, queue, offset, expression, suspend_ms)
}

fn bodies(response: &RemotingCommand) -> Vec<String> {
    message::records(&response.body)
        .map(|r| String::from_utf8_lossy(r.unwrap().body).into_owned())
        .collect()
}

fn ext<'a>(response: &'a RemotingCommand, key: &str) -> &'a str {
    response
        .ext(key)
        .unwrap_or_else(|| panic!("no {key} in {response:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sent_message_is_found_by_queue_by_id_and_by_key() {
    let directory = tempfile::tempdir().unwrap();
    for serialize_type in [SerializeType::Json, SerializeType::RocketMq] {
        let broker = start(config(
            directory.path(),
            &format!("b{}", serialize_type as u8),
            None,
        ))
        .await;
        let client = TestClient::at(broker.state.node.listen_address(), serialize_type);
        let given = properties(&[
            ("KEYS", "one two"),
            ("UNIQ_KEY", "U1"),
            ("TAGS", "TagA"),
            ("colour", "gr\u{fc}n"),
        ]);
        let sent = client.send("T", &given, b"hello").await;
        assert_eq!(
            (sent.code, sent.serialize_type),
            (response_code::SUCCESS, serialize_type),
            "{sent:?}"
        );
        assert_eq!(
            (ext(&sent, "MSG_REGION"), ext(&sent, "TRACE_ON")),
            ("DefaultRegion", "true")
        );
        assert_eq!(
            (ext(&sent, "queueId"), ext(&sent, "queueOffset")),
            ("0", "0")
        );
        let id = MessageId::parse(ext(&sent, "msgId")).unwrap();
        assert_eq!(id.host, broker.state.node.store_host());

        let pulled = client.pull("T", 0, 0, "*", 0).await;
        assert_eq!(
            (pulled.code, pulled.remark.as_deref()),
            (response_code::SUCCESS, Some("FOUND"))
        );
        assert_eq!(
            (
                ext(&pulled, "nextBeginOffset"),
                ext(&pulled, "minOffset"),
                ext(&pulled, "maxOffset")
            ),
            ("1", "0", "1")
        );
        let record = MessageRecordView::parse(&pulled.body).unwrap();
        assert!(record.crc_ok());
        assert_eq!(
            (record.body, record.flag, record.born_timestamp),
            (&b"hello"[..], 7, 1_700_000_000_000)
        );
        assert_eq!(record.message_id(), id);
        for (name, value) in [
            ("colour", "gr\u{fc}n"),
            ("CLUSTER", "test"),
            ("MSG_REGION", "DefaultRegion"),
            ("TRACE_ON", "true"),
            ("UNIQ_KEY", "U1"),
        ] {
            assert_eq!(record.property(name), Some(value.as_bytes()), "{name}");
        }

        let viewed = client
            .call(
                RemotingCommand::request(request_code::VIEW_MESSAGE_BY_ID)
                    .with_ext("offset", id.phy_offset.to_string()),
            )
            .await;
        assert_eq!(viewed.body, pulled.body);
        for (key, unique) in [("one", false), ("two", false), ("U1", true)] {
            let query = RemotingCommand::request(request_code::QUERY_MESSAGE)
                .with_ext("topic", "T")
                .with_ext("key", key)
                .with_ext("maxNum", "32")
                .with_ext("beginTimestamp", "0")
                .with_ext("endTimestamp", i64::MAX.to_string())
                .with_ext("_UNIQUE_KEY_QUERY", unique.to_string());
            let found = client.call(query).await;
            assert_eq!(found.body, pulled.body, "{key}");
        }
        broker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_that_a_send_creates_appears_on_every_master_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let first = start(config(directory.path(), "broker-a", Some(&names))).await;
    let second = start(config(directory.path(), "broker-b", Some(&names))).await;
    let sent = TestClient::of(&first).send("Fresh", "", b"x").await;
    assert_eq!(sent.code, response_code::SUCCESS);
    assert_eq!(
        first
            .state
            .metadata
            .topics
            .get("Fresh")
            .unwrap()
            .config
            .write_queue_nums,
        4,
        "the producer's four queues, not the template's eight"
    );
    assert_eq!(
        first
            .state
            .metadata
            .topics
            .get("Fresh")
            .unwrap()
            .config
            .perm,
        6
    );
    eventually("on the other master", async || {
        second.state.metadata.topics.get("Fresh").is_some()
    })
    .await;

    let route =
        RemotingCommand::request(request_code::GET_ROUTEINFO_BY_TOPIC).with_ext("topic", "Fresh");
    let client = RemotingClient::default();
    let mut brokers = eventually("a route with both brokers", async || {
        let response = client
            .invoke(&names.address().to_string(), route.clone(), TIMEOUT)
            .await
            .unwrap();
        let data: TopicRouteData = json::from_slice(&response.body).ok()?;
        let brokers: Vec<_> = data
            .queue_datas
            .iter()
            .map(|q| (q.broker_name.clone(), q.write_queue_nums))
            .collect();
        (brokers.len() == 2).then_some(brokers)
    })
    .await;
    brokers.sort();
    assert_eq!(
        brokers,
        [("broker-a".to_owned(), 4), ("broker-b".to_owned(), 4)]
    );
    first.shutdown().await;
    second.shutdown().await;
    names.shutdown().await;
}

#[apply(simulated_test!)]
async fn waiting_pulls_end_as_usual_after_many_others_were_answered() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    let gone = TestClient::of(&broker);
    let waiting = |count| {
        let polls = &broker.state.suspended_polls;
        eventually("the pulls wait", async move || polls.len() == count)
    };
    let wait = |from: &TestClient, queue, offset, suspend_ms| {
        let client = from.client.clone();
        let address = from.address.clone();
        let request = pull("T", queue, offset, "*", suspend_ms);
        let limit = Duration::from_mins(2);
        runtime::task::spawn(async move { client.invoke(&address, request, limit).await })
    };

    client.send("T", "", b"first").await;
    let [woken, expired, closed] =
        [(&client, 1), (&client, 2), (&gone, 3)].map(|(from, queue)| wait(from, queue, 0, 100_000));

    // Complete enough pulls to make the broker's table of waiting pulls rebuild its indexes.
    for offset in 1..=12 {
        let answered = Vec::from_iter((0..100).map(|_| wait(&client, 0, offset, 90_000)));
        waiting(103).await;
        client.send("T", "", b"next").await;
        for pull in answered {
            assert_eq!(bodies(&pull.await.unwrap().unwrap()), ["next"]);
        }
    }

    gone.client.disconnect(&gone.address);
    assert!(closed.await.unwrap().is_err());
    waiting(2).await;
    client
        .call(harness::send_request("T", 1, 4, "", b"late"))
        .await;
    assert_eq!(bodies(&woken.await.unwrap().unwrap()), ["late"]);

    let expired = expired.await.unwrap().unwrap();
    assert_eq!(expired.code, response_code::PULL_NOT_FOUND);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pull_is_woken_by_a_matching_message() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    client.send("T", "", b"first").await;
    let waiting = tokio::spawn({
        let client = TestClient::of(&broker);
        async move { client.pull("T", 0, 1, "TagA || TagB", 30_000).await }
    });
    eventually("waiting", async || broker.state.suspended_polls.len() == 1).await;
    client
        .send("T", &properties(&[("TAGS", "TagC")]), b"unwanted")
        .await;
    assert_eq!(
        broker.state.suspended_polls.len(),
        1,
        "another tag wakes nobody"
    );
    client
        .send("T", &properties(&[("TAGS", "TagB")]), b"wanted")
        .await;
    let response = waiting.await.unwrap();
    assert_eq!(bodies(&response), ["wanted"]);
    assert_eq!(ext(&response, "nextBeginOffset"), "3");

    let over = client.pull("T", 0, 3, "*", 30).await;
    assert_eq!(
        (over.code, over.remark.as_deref()),
        (response_code::PULL_NOT_FOUND, Some("OFFSET_OVERFLOW_ONE"))
    );
    assert_eq!(ext(&over, "nextBeginOffset"), "3");

    let gone = TestClient::of(&broker);
    let waiting = tokio::spawn({
        let client = gone.client.clone();
        let address = gone.address.clone();
        async move {
            client
                .invoke(&address, pull("T", 0, 3, "*", 30_000), TIMEOUT)
                .await
        }
    });
    eventually("waiting again", async || {
        broker.state.suspended_polls.len() == 1
    })
    .await;
    gone.client.disconnect(&gone.address);
    eventually("a closed connection takes its pulls along", async || {
        broker.state.suspended_polls.is_empty()
    })
    .await;
    assert!(waiting.await.unwrap().is_err());
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_carry_upstreams_codes() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(BrokerConfig {
        max_message_size: 2_048,
        auto_create_subscription_group: false,
        ..config(directory.path(), "b", None)
    })
    .await;
    let client = TestClient::of(&broker);
    client.send("T", "", b"x").await;
    let big = vec![b'x'; 2_049];

    for (what, command, code) in [
        (
            "body too long",
            send("T", "", &big),
            response_code::MESSAGE_ILLEGAL,
        ),
        (
            "properties too long",
            send("T", &properties(&[("k", &"v".repeat(32_700))]), b"x"),
            response_code::MESSAGE_ILLEGAL,
        ),
        (
            "queue out of range",
            send("T", "", b"x").with_ext("e", "4"),
            response_code::SYSTEM_ERROR,
        ),
        (
            "bad name",
            send("a.b", "", b"x"),
            response_code::SYSTEM_ERROR,
        ),
        (
            "system topic",
            send("SCHEDULE_TOPIC_XXXX", "", b"x"),
            response_code::NO_PERMISSION,
        ),
        (
            "no template",
            send("New", "", b"x").with_ext("c", "nowhere"),
            response_code::TOPIC_NOT_EXIST,
        ),
        (
            "retry topic of no group",
            send("%RETRY%nobody", "", b"x"),
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
        ),
        (
            "half message without its mark",
            send("T", "", b"x").with_ext("f", "4"),
            response_code::MESSAGE_ILLEGAL,
        ),
        (
            "delivery time",
            send("T", &properties(&[("TIMER_DELAY_SEC", "soon")]), b"x"),
            response_code::MESSAGE_ILLEGAL,
        ),
        (
            "unknown group",
            pull("T", 0, 0, "*", 0),
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
        ),
        (
            "unknown topic",
            pull("Nowhere", 0, 0, "*", 0).with_ext("consumerGroup", "TOOLS_CONSUMER"),
            response_code::TOPIC_NOT_EXIST,
        ),
        (
            "no such queue",
            pull("T", 9, 0, "*", 0).with_ext("consumerGroup", "TOOLS_CONSUMER"),
            response_code::SYSTEM_ERROR,
        ),
        (
            "a faulty SQL92 expression",
            pull("T", 0, 0, "a =", 0)
                .with_ext("consumerGroup", "TOOLS_CONSUMER")
                .with_ext("expressionType", "SQL92"),
            response_code::SUBSCRIPTION_PARSE_FAILED,
        ),
        (
            "no tag",
            pull("T", 0, 0, "||", 0).with_ext("consumerGroup", "TOOLS_CONSUMER"),
            response_code::SUBSCRIPTION_PARSE_FAILED,
        ),
        (
            "not subscribed",
            pull("T", 0, 0, "", 0)
                .with_ext("consumerGroup", "TOOLS_CONSUMER")
                .with_ext("sysFlag", "0"),
            response_code::SUBSCRIPTION_NOT_EXIST,
        ),
        (
            "beyond the end",
            pull("T", 0, 5, "*", 0).with_ext("consumerGroup", "TOOLS_CONSUMER"),
            response_code::PULL_OFFSET_MOVED,
        ),
        (
            "unknown code",
            RemotingCommand::request(9_999),
            response_code::REQUEST_CODE_NOT_SUPPORTED,
        ),
        (
            "no header",
            RemotingCommand::request(request_code::SEND_MESSAGE_V2),
            response_code::SYSTEM_ERROR,
        ),
    ] {
        let response = client.call(command).await;
        assert_eq!(response.code, code, "{what}: {response:?}");
        assert!(response.remark.is_some(), "{what} has a reason");
    }

    assert_eq!(
        client.pull("T", 0, 0, "*", 0).await.code,
        response_code::SUBSCRIPTION_GROUP_NOT_EXIST
    );
    assert_eq!(
        broker.state.store.max_offset("T", 0),
        1,
        "nothing refused was stored"
    );
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_passes_its_properties_on_and_may_contain_consumed_messages() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    let batch = |own: &[(&str, &str)], messages: &[&[(&str, &str)]]| {
        let mut body = Vec::new();
        for given in messages.iter().map(|pairs| properties(pairs)) {
            let one = BatchMessage {
                flag: 0,
                body: b"x",
                properties: given.as_bytes(),
            };
            message::push_batch_message(&mut body, &one).unwrap();
        }
        let mut command = send("T", &properties(own), &body).with_ext("m", "true");
        command.code = request_code::SEND_BATCH_MESSAGE;
        command
    };
    let own = [
        ("UNIQ_KEY", "B"),
        ("TAGS", "all"),
        ("DELAY", "3"),
        ("trace", "batch"),
    ];
    let request = batch(
        &own,
        &[
            &[("UNIQ_KEY", "1"), ("trace", "own")],
            &[("UNIQ_KEY", "2"), ("TRAN_MSG", "true"), ("PGROUP", "P")],
            &[
                ("UNIQ_KEY", "3"),
                ("TIMER_DELAY_SEC", "9"),
                ("TIMER_OUT_MS", "1"),
            ],
        ],
    );
    let sent = client.call(request).await;
    assert_eq!(sent.code, response_code::SUCCESS, "{sent:?}");
    let pulled = client.pull("T", 0, 0, "*", 0).await;
    let stored: Vec<String> = message::records(&pulled.body)
        .map(|record| {
            let properties = record.unwrap().properties;
            let values =
                own.map(|(name, _)| message::find_property(properties, name).unwrap_or(b"-"));
            String::from_utf8(values.join(&b' ')).unwrap()
        })
        .collect();
    assert_eq!(stored, ["1 - - own", "2 - - batch", "3 - - batch"]);

    let long = "x".repeat(30_000);
    for refused in [
        batch(&[], &[&[("TIMER_DELAY_SEC", "9")]]),
        batch(&[("long", &long)], &[&[][..]; 200]),
    ] {
        assert_eq!(
            client.call(refused).await.code,
            response_code::MESSAGE_ILLEGAL
        );
    }
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_consecutive_records_with_an_id_each() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    let mut body = Vec::new();
    for n in 0..3 {
        let given = properties(&[
            ("UNIQ_KEY", &format!("U{n}")),
            ("TAGS", if n == 1 { "B" } else { "A" }),
        ]);
        let text = format!("m{n}");
        let one = BatchMessage {
            flag: 0,
            body: text.as_bytes(),
            properties: given.as_bytes(),
        };
        message::push_batch_message(&mut body, &one).unwrap();
    }
    let mut command = send("T", "", &body).with_ext("m", "true");
    command.code = request_code::SEND_BATCH_MESSAGE;
    let sent = client.call(command.clone()).await;
    assert_eq!(sent.code, response_code::SUCCESS, "{sent:?}");
    let ids: Vec<MessageId> = ext(&sent, "msgId")
        .split(',')
        .map(|id| MessageId::parse(id).unwrap())
        .collect();
    let pulled = client.pull("T", 0, 0, "*", 0).await;
    assert_eq!(bodies(&pulled), ["m0", "m1", "m2"]);
    let stored: Vec<MessageId> = message::records(&pulled.body)
        .map(|r| r.unwrap().message_id())
        .collect();
    assert_eq!(stored, ids);
    assert_eq!(bodies(&client.pull("T", 0, 0, "B", 0).await), ["m1"]);

    command.body = command.body.slice(..command.body.len() - 1);
    assert_eq!(
        client.call(command.clone()).await.code,
        response_code::MESSAGE_ILLEGAL,
        "cut short"
    );
    command
        .ext_fields
        .insert("b".to_owned(), "%RETRY%consumers".to_owned());
    assert_eq!(
        client.call(command).await.code,
        response_code::MESSAGE_ILLEGAL
    );
    assert_eq!(broker.state.store.max_offset("T", 0), 3);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delay_level_that_is_not_a_number_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let request = send("T", &properties(&[("DELAY", "10s")]), b"later");
    let response = TestClient::of(&broker).call(request).await;
    assert_eq!(response.code, response_code::MESSAGE_ILLEGAL);
    assert_eq!(broker.state.store.max_offset("T", 0), 0);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_message_arrives_when_it_is_due() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    client.send("T", "", b"now").await;
    let sent = client
        .send("T", &properties(&[("DELAY", "1"), ("TAGS", "A")]), b"later")
        .await;
    assert_eq!(sent.code, response_code::SUCCESS);
    assert_eq!(bodies(&client.pull("T", 0, 0, "*", 0).await), ["now"]);
    let waiting = client.call(pull("SCHEDULE_TOPIC_XXXX", 0, 0, "*", 0)).await;
    let record = MessageRecordView::parse(&waiting.body).unwrap();
    assert_eq!(
        (record.property("REAL_TOPIC"), record.property("REAL_QID")),
        (Some(&b"T"[..]), Some(&b"0"[..]))
    );
    let arrived = client.pull("T", 0, 1, "A", 20_000).await;
    assert_eq!(bodies(&arrived), ["later"]);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_sync_flush_an_acknowledged_message_is_flushed() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(BrokerConfig {
        flush_disk_type: config::broker::FlushDiskType::SyncFlush,
        ..config(directory.path(), "b", None)
    })
    .await;
    let client = TestClient::of(&broker);
    for n in 0..20 {
        let sent = client.send("T", "", format!("{n}").as_bytes()).await;
        assert_eq!(sent.code, response_code::SUCCESS);
        let id = MessageId::parse(ext(&sent, "msgId")).unwrap();
        assert!(broker.state.store.flushed_offset() > u64::try_from(id.phy_offset).unwrap());
    }
    let sent = client
        .send("T", &properties(&[("WAIT", "false")]), b"in a hurry")
        .await;
    assert_eq!(sent.code, response_code::SUCCESS);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_sends_at_once_are_each_answered_and_each_stored_once() {
    const CONNECTIONS: usize = 8;
    const EACH: usize = 200;
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    TestClient::of(&broker).send("T", "", b"first").await;
    let mut senders = tokio::task::JoinSet::new();

    for _ in 0..CONNECTIONS {
        let client = TestClient::of(&broker);
        senders.spawn(async move {
            let client = Arc::new(client);
            let mut calls = tokio::task::JoinSet::new();
            for n in 0..EACH {
                let client = Arc::clone(&client);
                calls.spawn(async move {
                    let sent = client.send("T", "", format!("{n}").as_bytes()).await;
                    assert_eq!(sent.code, response_code::SUCCESS, "{sent:?}");
                    ext(&sent, "queueOffset").parse::<i64>().unwrap()
                });
            }
            calls.join_all().await
        });
    }

    let mut offsets: Vec<i64> = senders.join_all().await.into_iter().flatten().collect();
    offsets.sort_unstable();
    let expect: Vec<i64> = (1..=i64::try_from(CONNECTIONS * EACH).unwrap()).collect();
    assert_eq!(offsets, expect);
    assert_eq!(broker.state.pending_send_acks.waiting(), 0);
    assert_eq!(broker.state.pending_send_acks.bytes_in_flight(), 0);
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_broker_unregisters_at_shutdown_and_keeps_its_state_across_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let broker = start(config(directory.path(), "b", Some(&names))).await;
    let client = TestClient::of(&broker);
    for n in 0..10 {
        client
            .send(
                "T",
                &properties(&[("KEYS", "k")]),
                format!("{n}").as_bytes(),
            )
            .await;
    }
    let heartbeat = HeartbeatData {
        client_id: "c1".to_owned(),
        producer_data_set: vec![ProducerData {
            group_name: "producers".to_owned(),
        }]
        .into_iter()
        .collect(),
        consumer_data_set: vec![ConsumerData {
            group_name: "consumers".to_owned(),
            subscription_data_set: vec![SubscriptionData {
                topic: "T".to_owned(),
                sub_string: "*".to_owned(),
                ..SubscriptionData::default()
            }]
            .into_iter()
            .collect(),
            ..ConsumerData::default()
        }]
        .into_iter()
        .collect(),
        ..HeartbeatData::default()
    };
    let beat = client
        .call(RemotingCommand::request(request_code::HEART_BEAT).json_body(&heartbeat))
        .await;
    assert_eq!(beat.code, response_code::SUCCESS);
    // The pull relies on the subscription that was sent in the heartbeat, and commits offset 4.
    let pulled = client
        .call(
            pull("T", 0, 5, "", 0)
                .with_ext("sysFlag", "1")
                .with_ext("commitOffset", "4"),
        )
        .await;
    assert_eq!(bodies(&pulled), ["5", "6", "7", "8", "9"]);
    broker.shutdown().await;
    let route =
        RemotingCommand::request(request_code::GET_ROUTEINFO_BY_TOPIC).with_ext("topic", "T");
    let gone = client
        .client
        .invoke(&names.address().to_string(), route, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(gone.code, response_code::TOPIC_NOT_EXIST);
    drop(broker);

    let again = start(config(directory.path(), "b", Some(&names))).await;
    let client = TestClient::of(&again);
    assert_eq!(bodies(&client.pull("T", 0, 0, "*", 0).await).len(), 10);
    assert_eq!(
        again.state.metadata.offsets.query("consumers", "T", 0),
        Some(4)
    );
    assert!(
        again
            .state
            .metadata
            .topics
            .get("%RETRY%consumers")
            .is_some()
    );
    let sent = client.send("T", "", b"more").await;
    assert_eq!(ext(&sent, "queueOffset"), "10");
    again.shutdown().await;
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_name_server_gets_a_full_registration() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let port = names.address().port();
    let broker = start(BrokerConfig {
        namesrv_resolve_interval_ms: 100,
        ..config(directory.path(), "b", Some(&names))
    })
    .await;

    names.shutdown().await;
    let sent = TestClient::of(&broker).send("Meanwhile", "", b"x").await;
    assert_eq!(
        sent.code,
        response_code::SUCCESS,
        "sends need no name server"
    );

    eventually("not ready without a name server", async || {
        broker.ready().is_err()
    })
    .await;
    let names = NameServer::start(NamesrvConfig {
        listen_port: port,
        ..name_server_config(directory.path())
    })
    .await
    .unwrap();

    eventually("ready again", async || broker.ready().is_ok()).await;
    let route = RemotingCommand::request(request_code::GET_ROUTEINFO_BY_TOPIC)
        .with_ext("topic", "Meanwhile");
    let response = RemotingClient::default()
        .invoke(&names.address().to_string(), route, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(response.code, response_code::SUCCESS);

    broker.shutdown().await;
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_startup_error_is_reported_in_one_clear_line() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let port = broker.state.node.listen_address().port();
    let taken = BrokerConfig {
        listen_port: port,
        ..config(directory.path(), "other", None)
    };
    let error = Broker::start(BrokerSettings::new(taken).unwrap())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!("cannot listen on 127.0.0.1:{port}")
    );

    let locked = config(directory.path(), "b", None);
    let error = Broker::start(BrokerSettings::new(locked).unwrap())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("in use by another process"),
        "{error}"
    );

    std::fs::write(directory.path().join("file"), "").unwrap();
    let nowhere = config(directory.path(), "file", None);
    let error = Broker::start(BrokerSettings::new(nowhere).unwrap())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("file"), "{error}");
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fast_port_serves_everything_but_pulls() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(BrokerConfig {
        listen_port: free_port(),
        ..config(directory.path(), "b", None)
    })
    .await;
    let address = SocketAddr::new(
        broker.state.node.listen_address().ip(),
        broker.state.node.listen_address().port() - 2,
    );
    let client = TestClient::at(address, SerializeType::Json);
    assert_eq!(
        client.send("T", "", b"x").await.code,
        response_code::SUCCESS
    );
    assert_eq!(
        client.pull("T", 0, 0, "*", 0).await.code,
        response_code::REQUEST_CODE_NOT_SUPPORTED
    );
    assert_eq!(
        bodies(&TestClient::of(&broker).pull("T", 0, 0, "*", 0).await),
        ["x"]
    );
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_evicted_from_memory_are_read_from_disk() {
    const MESSAGES: usize = 600;
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    let body = vec![b'x'; 4_096];
    for _ in 0..MESSAGES {
        assert_eq!(
            client.send("T", "", &body).await.code,
            response_code::SUCCESS
        );
    }

    assert!(
        broker.state.store.written_offset() > 2 * (1 << 20),
        "twice the tail ring, so the first records are on disk only"
    );
    let mut offset = 0;
    let mut seen = 0;

    while seen < MESSAGES {
        let pulled = client.pull("T", 0, offset, "*", 0).await;
        assert_eq!(pulled.code, response_code::SUCCESS, "{:?}", pulled.remark);
        for record in message::records(&pulled.body) {
            let record = record.unwrap();
            assert_eq!(
                (record.queue_offset, record.crc_ok()),
                (i64::try_from(seen).unwrap(), true)
            );
            seen += 1;
        }
        offset = ext(&pulled, "nextBeginOffset").parse().unwrap();
    }

    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_pulls_wait_and_each_is_answered_once() {
    const CONNECTIONS: usize = 20;
    const EACH: usize = 500;
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "b", None)).await;
    let client = TestClient::of(&broker);
    client.send("T", "", b"first").await;
    let mut pulls = tokio::task::JoinSet::new();

    for _ in 0..CONNECTIONS {
        let connection = Arc::new(TestClient::of(&broker));
        for n in 0..EACH {
            let connection = Arc::clone(&connection);
            let queue = i32::try_from(n % 4).unwrap();
            pulls.spawn(async move {
                connection
                    .pull("T", queue, i64::from(queue == 0), "*", 60_000)
                    .await
                    .code
            });
        }
    }

    eventually("all wait", async || {
        broker.state.suspended_polls.len() == CONNECTIONS * EACH
    })
    .await;
    for queue in 0..4 {
        let sent = client
            .call(send("T", "", b"news").with_ext("e", queue.to_string()))
            .await;
        assert_eq!(sent.code, response_code::SUCCESS);
    }

    let codes = pulls.join_all().await;
    assert_eq!(codes, vec![response_code::SUCCESS; CONNECTIONS * EACH]);
    assert!(broker.state.suspended_polls.is_empty());
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_say_why_a_broker_is_not_ready() {
    let directory = tempfile::tempdir().unwrap();
    let alone = start(config(directory.path(), "alone", None)).await;
    assert_eq!(
        alone.ready().unwrap_err().to_string(),
        "namesrvAddr is empty, so no client can find this broker"
    );

    alone.shutdown().await;
    assert!(alone.ready().is_err());
    let lost = BrokerConfig {
        namesrv_addr: format!("127.0.0.1:{}", harness::free_port()),
        ..config(directory.path(), "lost", None)
    };
    let lost = Broker::start(BrokerSettings::new(lost).unwrap())
        .await
        .unwrap();

    eventually("the reason is known", async || {
        lost.ready()
            .unwrap_err()
            .to_string()
            .starts_with("not registered with any name server: ")
    })
    .await;
    lost.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advertised_name_is_resolved_for_routes_and_message_ids() {
    let directory = tempfile::tempdir().unwrap();
    let named = BrokerConfig {
        advertised_host: "localhost".to_owned(),
        ..config(directory.path(), "b", None)
    };
    let broker = start(named).await;
    assert_eq!(
        broker.state.node.address(),
        broker.state.node.listen_address().to_string()
    );
    let sent = TestClient::of(&broker).send("T", "", b"x").await;
    assert_eq!(
        MessageId::parse(ext(&sent, "msgId")).unwrap().host,
        broker.state.node.listen_address()
    );
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_in_broker_ip1_is_announced_and_ids_carry_its_address() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let named = BrokerConfig {
        broker_ip1: "localhost".to_owned(),
        ..config(directory.path(), "b", Some(&names))
    };
    let broker = start(named).await;
    let client = TestClient::of(&broker);
    let sent = client.send("T", "", b"x").await;
    let port = broker.state.node.listen_address().port();
    assert_eq!(broker.state.node.address(), format!("localhost:{port}"));
    assert_eq!(
        broker.state.node.ha_address().split(':').next(),
        Some("localhost")
    );

    let id = MessageId::parse(ext(&sent, "msgId")).unwrap();
    assert_eq!(id.host, broker.state.node.listen_address());
    let brokers = RemotingCommand::request(request_code::GET_BROKER_CLUSTER_INFO);
    let name_server = names.address().to_string();
    let told = client.client.invoke(&name_server, brokers, TIMEOUT).await;
    let told = told.unwrap().body;
    let told = String::from_utf8_lossy(&told);
    assert!(told.contains(&format!("\"localhost:{port}\"")), "{told}");
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_works_over_ipv6_and_ipv4_clients_keep_their_form() {
    // On a machine without IPv6 only the IPv4 part can be tested.
    let has_ipv6 = std::net::TcpListener::bind("[::1]:0").is_ok();
    let own: IpAddr = if has_ipv6 { "::1" } else { "127.0.0.1" }.parse().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let names = NamesrvConfig {
        listen_port: 0,
        http_port: 0,
        kv_config_path: directory.path().join("kvConfig.json"),
        ..NamesrvConfig::default()
    };
    let names = NameServer::start(names).await.unwrap();
    let at = SocketAddr::new(own, names.address().port());
    let broker = start(BrokerConfig {
        namesrv_addr: at.to_string(),
        bind_address: "0.0.0.0".to_owned(),
        broker_ip1: own.to_string(),
        ..config(directory.path(), "b", None)
    })
    .await;
    let port = broker.state.node.listen_address().port();
    assert_eq!(
        broker.state.node.address(),
        SocketAddr::new(own, port).to_string()
    );

    for from in [own, "127.0.0.1".parse().unwrap()] {
        let client = TestClient::at(SocketAddr::new(from, port), SerializeType::Json);
        let sent = client.send("T", "", b"x").await;
        let id = MessageId::parse(ext(&sent, "msgId")).unwrap();
        assert_eq!(id.host, broker.state.node.store_host());
        let admin = harness::admin_client_on(client.client.clone(), at.to_string());
        let found = admin
            .view_message(&broker.state.node.address(), id.phy_offset)
            .await;
        let found = found.unwrap().unwrap();
        assert_eq!(found.born_host.ip(), from);
        assert_eq!(found.store_host, broker.state.node.store_host());
    }

    broker.shutdown().await;
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn order_topics_follow_the_name_servers_table() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let put = RemotingCommand::request(request_code::PUT_KV_CONFIG)
        .with_ext("namespace", "ORDER_TOPIC_CONFIG")
        .with_ext("key", "Ordered")
        .with_ext("value", "b:4");
    let stored = RemotingClient::default()
        .invoke(&names.address().to_string(), put, TIMEOUT)
        .await
        .unwrap();
    assert_eq!(stored.code, response_code::SUCCESS);

    let broker = start(BrokerConfig {
        force_register: false,
        ..config(directory.path(), "b", Some(&names))
    })
    .await;
    TestClient::of(&broker).send("Ordered", "", b"x").await;

    eventually("the flag is set", async || {
        broker
            .state
            .metadata
            .topics
            .get("Ordered")
            .is_some_and(|t| t.config.order)
    })
    .await;

    broker.state.update_config(|c| c.broker_permission = 4);
    let refused = TestClient::of(&broker).send("Ordered", "", b"x").await;
    assert_eq!(
        refused.code,
        response_code::NO_PERMISSION,
        "an ordered topic of a broker that may not be written to"
    );

    broker.shutdown().await;
    names.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_topic_has_a_route_as_soon_as_the_broker_responds() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let broker = start(config(directory.path(), "b", Some(&names))).await;
    let client = TestClient::of(&broker);
    let asking = RemotingClient::default();
    let address = names.address().to_string();
    let found = async |topic: &str| {
        let route =
            RemotingCommand::request(request_code::GET_ROUTEINFO_BY_TOPIC).with_ext("topic", topic);
        asking.invoke(&address, route, TIMEOUT).await.unwrap().code
    };

    for n in 0..20 {
        let topic = format!("Sent{n}");
        assert_eq!(
            client.send(&topic, "", b"x").await.code,
            response_code::SUCCESS
        );
        assert_eq!(found(&topic).await, response_code::SUCCESS, "{topic}");

        let topic = format!("Made{n}");
        let make = RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC)
            .with_ext("topic", topic.as_str())
            .with_ext("defaultTopic", "TBW102")
            .with_ext("readQueueNums", "4")
            .with_ext("writeQueueNums", "4")
            .with_ext("perm", "6")
            .with_ext("topicFilterType", "SINGLE_TAG")
            .with_ext("topicSysFlag", "0")
            .with_ext("order", "false");
        assert_eq!(client.call(make).await.code, response_code::SUCCESS);
        assert_eq!(found(&topic).await, response_code::SUCCESS, "{topic}");

        let group = format!("group{n}");
        let heartbeat = HeartbeatData {
            client_id: "c1".to_owned(),
            consumer_data_set: vec![ConsumerData {
                group_name: group.clone(),
                ..ConsumerData::default()
            }]
            .into_iter()
            .collect(),
            ..HeartbeatData::default()
        };
        let beat = client
            .call(RemotingCommand::request(request_code::HEART_BEAT).json_body(&heartbeat))
            .await;
        assert_eq!(beat.code, response_code::SUCCESS);
        assert_eq!(
            found(&format!("%RETRY%{group}")).await,
            response_code::SUCCESS,
            "{group}"
        );
    }

    broker.shutdown().await;
    names.shutdown().await;
}

async fn get(port: u16, path: &str) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port))
        .await
        .unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: b\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_and_metrics_are_served_over_http() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let port = free_port();
    let broker = start(BrokerConfig {
        http_port: port,
        ..config(directory.path(), "b", Some(&names))
    })
    .await;
    eventually("registered", async || broker.ready().is_ok()).await;
    TestClient::of(&broker).send("T", "", b"x").await;

    for path in ["/livez", "/readyz", "/startupz"] {
        let response = get(port, path).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
    let metrics = get(port, "/metrics").await;
    for name in [
        "rocketmq_broker_put_messages_total",
        "rocketmq_broker_put_latency_seconds_count",
        "rocketmq_broker_registered_name_servers",
        "rocketmq_store_writable",
    ] {
        assert_eq!(metric(&metrics, name, &[]), Some(1.0), "{metrics}");
    }

    assert!(metrics.ends_with("\n# EOF\n"), "{metrics}");
    names.shutdown().await;
    eventually("not ready", async || broker.ready().is_err()).await;
    let response = get(port, "/readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 503")
            && response.contains("not registered with any name server"),
        "{response}"
    );
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_synchronous_master_without_a_slave_responds_slave_not_available() {
    let directory = tempfile::tempdir().unwrap();
    let role = config::broker::BrokerRole::SyncMaster;
    let broker = start(BrokerConfig {
        broker_role: role,
        ..config(directory.path(), "b", None)
    })
    .await;
    let client = TestClient::of(&broker);
    let sent = client.send("T", "", b"stored").await;
    assert_eq!(sent.code, response_code::SLAVE_NOT_AVAILABLE);
    assert_eq!(ext(&sent, "queueOffset"), "0");

    let hurried = client
        .send("T", &properties(&[("WAIT", "false")]), b"too")
        .await;
    assert_eq!(hurried.code, response_code::SUCCESS);
    assert_eq!(
        bodies(&client.pull("T", 0, 0, "*", 0).await),
        ["stored", "too"]
    );
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_priority_overrides_the_queue_that_the_client_chose() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start(config(directory.path(), "broker-a", None)).await;
    let client = TestClient::of(&broker);
    for (priority, queue) in [("1", 1), ("9", 3), ("-5", 0)] {
        let priority = properties(&[("_SYS_MSG_PRIORITY_", priority)]);
        let response = client.send("Urgent", &priority, b"x").await;
        assert_eq!(ext(&response, "queueId"), queue.to_string());
    }
    broker.shutdown().await;
}
