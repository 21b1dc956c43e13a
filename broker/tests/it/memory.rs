//! Tests of the broker's memory budget. The tests send large messages to many consumers, and use
//! peers that tie up the broker's memory.

use std::sync::Arc;

use ::memory::{MemoryPool, SMALL_BYTES};
use broker_core::filter::MAX_TAG_EXPRESSION_BYTES;
use harness::{RecordingClient, TestBroker, eventually, pull_request, request, send_request};
use protocol::message::records;
use protocol::{RemotingCommand, request_code as code, response_code};
use store::ConfirmMode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

use crate::admin::support::{consumer, producer};
use crate::pops::{pop, pop_request};
use crate::support::metric;

const MESSAGE: usize = 2 << 20;

/// Starts a broker that has the topic T and a memory budget of 3 MiB for responses.
async fn rig() -> TestBroker {
    let rig = TestBroker::start_with(|config| {
        config.memory_budget_bytes = 8 << 20;
        config.enable_property_filter = true;
        config.mapped_file_size_commit_log = 32 << 20;
    });
    let rig = rig.await;
    rig.admin.create_topic("T", 1).await;
    rig
}

fn responses(rig: &TestBroker) -> &MemoryPool {
    &rig.broker.state.node.memory.responses
}

async fn produce(rig: &TestBroker, body: &[u8]) {
    let sent = rig.admin.send(send_request("T", 0, 1, "", body)).await;
    assert_eq!(sent.code, response_code::SUCCESS, "{:?}", sent.remark);
}

fn pull(group: &str, offset: i64) -> RemotingCommand {
    pull_request(group, "T", 0, offset, "*", 60_000)
}

fn bodies(response: &RemotingCommand) -> Vec<Vec<u8>> {
    assert_eq!(response.code, 0, "{:?}", response.remark);
    let body = records(&response.body).map(|record| record.unwrap().body.to_vec());
    body.collect()
}

/// Opens a connection with small socket buffers, which accepts little data until the test reads
/// from it.
pub(crate) async fn slow_peer(rig: &TestBroker) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(32 << 10).unwrap();
    // Limit the segment size. With the large packets of the loopback interface, the kernel would
    // accept a whole response at once.
    socket2::SockRef::from(&socket).set_tcp_mss(1460).unwrap();
    let address = rig.broker.state.node.listen_address();
    socket.connect(address).await.unwrap()
}

async fn read_response(peer: &mut TcpStream) -> RemotingCommand {
    let mut frame = vec![0; peer.read_u32().await.unwrap() as usize];
    peer.read_exact(&mut frame).await.unwrap();
    RemotingCommand::decode(&frame).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_of_one_large_message_share_it() {
    const CONSUMERS: usize = 10;
    let rig = rig().await;
    let mut peers = Vec::new();
    for number in 0..CONSUMERS {
        let mut peer = slow_peer(&rig).await;
        let frame = pull(&format!("G{number}"), 0).to_frame();
        peer.write_all(&frame).await.unwrap();
        peers.push(peer);
    }

    let held = &rig.broker.state.suspended_polls;
    eventually("all wait", async || held.len() == CONSUMERS).await;
    produce(&rig, &vec![7; MESSAGE]).await;
    for peer in &peers {
        peer.readable().await.unwrap();
    }
    assert!(responses(&rig).used() < 2 * MESSAGE);
    for peer in &mut peers {
        assert!(bodies(&read_response(peer).await) == [vec![7; MESSAGE]]);
    }

    eventually("all is freed", async || responses(&rig).used() == 0).await;
    assert_eq!(responses(&rig).waits(), 0);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_responses_are_built_only_as_fast_as_the_connection_drains() {
    const MESSAGES: u8 = 8;
    let rig = rig().await;
    let mut frames = Vec::new();
    for number in 0..MESSAGES {
        produce(&rig, &vec![number; MESSAGE]).await;
        frames.extend(pull("G", number.into()).to_frame());
    }
    let mut peer = slow_peer(&rig).await;
    peer.write_all(&frames).await.unwrap();
    let mut got = Vec::new();
    for _ in 0..MESSAGES {
        let body = bodies(&read_response(&mut peer).await).remove(0);
        assert!(body == vec![body[0]; MESSAGE]);
        assert!(responses(&rig).used() < 2 * MESSAGE);
        got.push(body[0]);
    }

    got.sort_unstable();
    assert_eq!(got, Vec::from_iter(0..MESSAGES));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_pressure_batches_are_small_and_large_messages_wait() {
    const SMALL: usize = 32;
    let rig = rig().await;
    for _ in 0..SMALL {
        produce(&rig, &[b'a'; SMALL_BYTES / 8]).await;
    }
    produce(&rig, &vec![b'b'; MESSAGE]).await;
    assert_eq!(bodies(&rig.admin.send(pull("G", 0)).await).len(), SMALL);

    let others = responses(&rig).charge(responses(&rig).limit());
    assert_eq!(bodies(&rig.admin.send(pull("G", 0)).await).len(), 7);
    let mut popped = 0;
    while popped < SMALL {
        let batch = pop(&rig.admin, "P", "32", "60000").await.len();
        assert!((1..=8).contains(&batch), "{batch}");
        popped += batch;
    }
    let client = Arc::new(rig.client());
    let popping: Arc<RecordingClient> = Arc::clone(&client);
    let pulled = tokio::spawn(async move { client.send(pull("G", SMALL as i64)).await });
    let popped = tokio::spawn(async move { pop(&popping, "P", "32", "60000").await });
    eventually("both wait", async || responses(&rig).waiting() == 2).await;
    let metrics = rig.broker.metrics();
    let pool = [r#"pool="responses""#];
    let value = |name| metric(&metrics, &format!("rocketmq_broker_memory_{name}"), &pool);
    assert_eq!(value("budget_bytes"), Some(f64::from(3 << 20)));
    assert!(value("used_bytes") >= value("budget_bytes"));
    assert_eq!(value("waits_total"), Some(2.0));

    drop(others);
    assert!(bodies(&pulled.await.unwrap()) == [vec![b'b'; MESSAGE]]);
    assert_eq!(popped.await.unwrap().len(), 1);
    eventually("all is freed", async || responses(&rig).used() == 0).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrators_are_served_when_clients_have_used_up_their_memory() {
    let rig = rig().await;
    let memory = &rig.broker.state.node.memory;
    let taken = [
        memory.requests.charge(memory.requests.limit()),
        memory.responses.charge(memory.responses.limit()),
        memory
            .request_overflow
            .charge(memory.request_overflow.limit() / 2),
    ];
    let fields = [("topic", "T"), ("queueId", "0"), ("timestamp", "0")];
    let search = request(code::SEARCH_OFFSET_BY_TIMESTAMP, &fields);
    let refused = rig.admin.send(search.clone()).await;
    assert_eq!(refused.code, response_code::SYSTEM_BUSY);

    produce(&rig, b"small").await;
    let delete = [("topic", "T")];
    rig.admin.ok(code::DELETE_TOPIC_IN_BROKER, &delete).await;
    drop(taken);
    assert_eq!(rig.admin.send(search).await.code, response_code::SUCCESS);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_by_key_returns_a_limited_number_of_bytes() {
    let rig = TestBroker::start_with(|config| config.mapped_file_size_commit_log = 32 << 20).await;
    for _ in 0..5 {
        let send = send_request("T", 0, 1, "KEYS\u{1}k\u{2}", &vec![0; MESSAGE]);
        assert_eq!(rig.admin.send(send).await.code, response_code::SUCCESS);
    }
    let fields = [("topic", "T"), ("key", "k"), ("maxNum", "32")];
    let newest = eventually("the last message is in the index", async || {
        let found = rig.admin.call(code::QUERY_MESSAGE, &fields).await;
        let offsets = records(&found.body).map(|record| record.unwrap().queue_offset);
        Some(offsets.collect::<Vec<_>>()).filter(|offsets| offsets.contains(&4))
    });
    assert_eq!(newest.await, [4, 3, 2]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_add_only_a_limited_amount_to_tables() {
    let rig = rig().await;
    let client = rig.client();
    let heartbeat = async |groups: &[String]| {
        let mut data = producer("client", "P");
        for group in groups {
            let memberships = producer("client", group).producer_data_set;
            data.producer_data_set.extend(memberships);
        }
        let body = serde_json::to_vec(&data).unwrap();
        client.with_body(code::HEART_BEAT, body).await.code
    };
    let groups: Vec<String> = (0..4_096).map(|number| format!("{number:01024}")).collect();
    assert_eq!(heartbeat(&groups).await, response_code::SYSTEM_BUSY);
    assert!(
        !rig.broker
            .state
            .clients
            .producers
            .group_online(&groups[4_095])
    );
    assert_eq!(heartbeat(&[]).await, response_code::SUCCESS);

    rig.admin.create_group("G").await;
    for (queue, expected) in [
        ("0", response_code::SUCCESS),
        ("1", response_code::INVALID_PARAMETER),
    ] {
        let fields = [
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", queue),
            ("commitOffset", "0"),
        ];
        let response = client.call(code::UPDATE_CONSUMER_OFFSET, &fields).await;
        assert_eq!(response.code, expected, "{queue}");
    }

    let bits = "/".repeat(10_000);
    let ack = format!(r#"{{"b":"{bits}","c":"G","q":0,"r":"0","t":"T"}}"#);
    let batch = format!(r#"{{"acks":[{}]}}"#, [&*ack; 4].join(","));
    let refused = client.with_body(code::BATCH_ACK_MESSAGE, batch).await;
    assert_eq!(refused.code, response_code::INVALID_PARAMETER);
    rig.stop().await;
}

/// Returns a tag filter of about 5 KB, whose first tag is `first`.
pub(crate) fn many_tags(first: &str) -> String {
    let others = (0..500).map(|number| format!("||tag{number:05}"));
    first.to_owned() + &others.collect::<String>()
}

/// Builds three long-polling requests with this filter: a pull, a pop and a notification. Each
/// request uses a different consumer group.
fn polls(kind: &str, expression: &str) -> [RemotingCommand; 3] {
    let pop = |group| {
        let request = pop_request(group, "T", "1", "60000");
        request
            .with_ext("expType", kind)
            .with_ext("exp", expression)
    };
    let notification = RemotingCommand {
        code: code::NOTIFICATION,
        ..pop("N")
    };
    let pull = pull_request("G", "T", 0, 0, expression, 60_000);
    [
        pull.with_ext("expressionType", kind),
        pop("P"),
        notification,
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tag_expressions_and_attempt_ids_have_a_limit() {
    let rig = rig().await;
    produce(&rig, b"body").await;
    for poll in polls("TAG", &"t".repeat(MAX_TAG_EXPRESSION_BYTES + 1)) {
        let refused = rig.admin.send(poll).await;
        assert_eq!(refused.code, response_code::SUBSCRIPTION_PARSE_FAILED);
    }

    for (bytes, expected) in [
        (256, response_code::INVALID_PARAMETER),
        (255, response_code::SUCCESS),
    ] {
        for poll in polls("TAG", "*").into_iter().skip(1) {
            let poll = poll.with_ext("order", "true");
            let response = rig
                .admin
                .send(poll.with_ext("attemptId", "a".repeat(bytes)));
            assert_eq!(response.await.code, expected);
        }
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_filter_of_waiting_polls_is_charged_once_and_must_fit_the_budget() {
    let sql = "a = 1 OR ".repeat(50) + "TAGS = 'wanted'";
    for (kind, expression) in [("TAG", many_tags("wanted")), ("SQL92", sql)] {
        let rig = rig().await;
        let pool = &rig.broker.state.node.memory.long_polls;
        let held = &rig.broker.state.suspended_polls;
        let mut peer = slow_peer(&rig).await;
        let others = pool.charge(pool.limit());
        for poll in polls(kind, &expression) {
            assert_eq!(rig.admin.send(poll).await.code, response_code::SYSTEM_BUSY);
        }
        drop(others);

        let pops = |group| held.waiting_pop_count(group, "T", 0);
        let mut counted = Vec::new();
        for poll in polls(kind, &expression) {
            peer.write_all(&poll.to_frame()).await.unwrap();
            let waits = async || held.len() + pops("P") + pops("N") > counted.len();
            eventually("it waits", waits).await;
            counted.push(pool.used());
        }
        assert!(counted[0] > expression.len());
        assert_eq!(counted, [counted[0]; 3]);

        let send = send_request("T", 0, 1, "TAGS\u{1}wanted\u{2}", b"body");
        assert!(rig.admin.send(send).await.is_success());
        for _ in &counted {
            assert!(read_response(&mut peer).await.is_success());
        }
        eventually("all is freed", async || pool.used() == 0).await;

        let _others = pool.charge(pool.limit());
        for usual in ["*", "wanted||other"] {
            let pull = pull_request("G", "T", 0, 0, usual, 60_000);
            assert_eq!(bodies(&rig.admin.send(pull).await).len(), 1);
        }
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_request_is_charged_for_its_decoded_fields() {
    const FIELDS: usize = 500;
    let rig = rig().await;
    let [.., mut notification] = polls("TAG", "*");
    let fields = (0..FIELDS).map(|number| (number.to_string(), String::new()));
    notification.ext_fields.extend(fields);
    let mut peer = slow_peer(&rig).await;
    peer.write_all(&notification.to_frame()).await.unwrap();
    let state = &rig.broker.state;
    eventually("it waits", async || {
        state.suspended_polls.waiting_pop_count("N", "T", 0) == 1
    })
    .await;
    assert!(state.node.memory.requests.used() > FIELDS * size_of::<(String, String)>());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_is_kept_during_a_wait_needs_memory_for_its_decoded_form() {
    let rig = rig().await;
    let pool = &rig.broker.state.node.memory.decoded_requests;
    let padded_body = format!(r#"{{"padding":[{}]}}"#, "{},".repeat(1_000));

    let member = rig.client();
    let status = RemotingCommand::response(0).with_body(padded_body.clone());
    member.answers(move |request| {
        let is_status_query = request.code == code::GET_CONSUMER_STATUS_FROM_CLIENT;
        is_status_query.then(|| status.clone())
    });
    member.heartbeat(&consumer("c", "G", &["T"])).await;

    // The first request runs on a task of its own, and the second on a thread. For the third, the
    // large body is a consumer's response.
    let status_fields = [("topic", "T"), ("group", "G")];
    for request in [
        request(code::LOCK_BATCH_MQ, &[]).with_body(padded_body.clone()),
        request(code::DELETE_TOPIC_IN_BROKER_LIST, &[]).with_body(padded_body),
        request(code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS, &status_fields),
    ] {
        let others = pool.charge(pool.limit());
        let refused = rig.admin.send(request.clone()).await;
        assert_eq!(refused.code, response_code::SYSTEM_BUSY, "{}", request.code);

        drop(others);
        let served = rig.admin.send(request).await;
        assert_ne!(served.code, response_code::SYSTEM_BUSY);
        eventually("all is freed", async || pool.used() == 0).await;
    }
    rig.stop().await;
}

#[tokio::test]
async fn a_pop_that_waits_for_the_log_leaves_the_bytes_in_flight_to_sends() {
    let rig = TestBroker::start_with(|config| config.sync_flush_timeout = 600_000).await;
    rig.admin.create_topic("T", 1).await;
    for _ in 0..2 {
        produce(&rig, &[7]).await;
    }
    assert_eq!(pop(&rig.admin, "P", "1", "60000").await.len(), 1);

    let store = &rig.broker.state.store;
    store.set_confirm(ConfirmMode::External);
    store.cap_confirm_at_log_end();
    let mut peer = slow_peer(&rig).await;
    let frame = pop_request("P", "T", "1", "0").to_frame();
    peer.write_all(&frame).await.unwrap();

    let acks = &rig.broker.state.pending_send_acks;
    eventually("the response waits", async || acks.waiting() == 1).await;
    assert_eq!(acks.bytes_in_flight(), 1);

    store.advance_confirm(u64::MAX);
    assert!(bodies(&read_response(&mut peer).await) == [[7]]);
    assert_eq!(acks.bytes_in_flight(), 0);
    rig.stop().await;
}

#[tokio::test]
async fn small_pops_that_wait_for_the_log_are_counted_and_limited() {
    const POPS: usize = 20;
    const BODY: [u8; SMALL_BYTES / 2] = [7; _];
    let rig = TestBroker::start_with(|config| config.sync_flush_timeout = 600_000).await;
    rig.admin.create_topic("T", 1).await;
    for _ in 0..=POPS {
        produce(&rig, &BODY).await;
    }
    assert_eq!(pop(&rig.admin, "P", "1", "60000").await.len(), 1);
    let store = &rig.broker.state.store;
    let pool = responses(&rig);
    store.set_confirm(ConfirmMode::External);
    store.cap_confirm_at_log_end();
    let _others = pool.charge(pool.limit() - 4 * BODY.len());
    let mut peer = slow_peer(&rig).await;
    let frames = pop_request("P", "T", "1", "0").to_frame().repeat(POPS);
    peer.write_all(&frames).await.unwrap();
    let acks = &rig.broker.state.pending_send_acks;
    eventually("responses wait", async || acks.waiting() >= 4).await;
    assert_eq!((acks.waiting(), pool.is_exhausted()), (4, true));

    store.advance_confirm(u64::MAX);
    for _ in 0..POPS {
        assert!(bodies(&read_response(&mut peer).await) == [BODY]);
    }
    rig.stop().await;
}
