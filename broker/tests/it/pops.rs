//! Tests pop consumption (5.x). The tests pop and acknowledge messages in the same way as Java's
//! consumer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker::BrokerConfig;
use broker_core::metadata::topic::LEASE_TOPIC;
use broker_core::pop::batch_limit::PopBatchCounts;
use config::broker::BrokerRole;
use harness::{
    AdjustableClock, RecordingClient, TIMEOUT, TestBroker, apply, eventually, name_server, request,
    simulated_test, small_config, start_broker,
};
use protocol::lite::offset_in_light_queue;
use protocol::message::records;
use protocol::{RemotingCommand, request_code as code, response_code};
use store::{Clock, SystemClock};

use crate::admin::support::{consumer, property};

const MINUTE: Duration = Duration::from_mins(1);
/// A very long poll time, in milliseconds. In a test, such a poll ends only when a message arrives.
const LONG: &str = "60000";
/// The number of messages in each queue in the fairness tests.
const BACKLOG: usize = 100;

/// A popped message, together with the receipt handle that Java's consumer builds from the pop
/// response.
#[derive(Clone, Debug)]
pub(crate) struct PoppedMessage {
    body: String,
    topic: String,
    handle: String,
    queue: String,
    offset: String,
    times: i32,
}

fn lists(text: &str) -> BTreeMap<(String, String), String> {
    let entry = |entry: &str| {
        let mut parts = entry.split(' ').map(str::to_owned);
        let mut next = || parts.next().unwrap();
        ((next(), next()), next())
    };
    text.split(';').map(entry).collect()
}

/// The messages of a response (upstream `MQClientAPIImpl.processPopResponse`).
fn messages(group: &str, response: &RemotingCommand) -> Vec<PoppedMessage> {
    messages_of(group, None, response)
}

fn messages_of(
    group: &str,
    light_queue: Option<&str>,
    response: &RemotingCommand,
) -> Vec<PoppedMessage> {
    if response.code != response_code::SUCCESS {
        assert_eq!(
            response.code,
            response_code::POLLING_TIMEOUT,
            "{:?}",
            response.remark
        );
        return Vec::new();
    }

    let field = |name| response.ext(name).unwrap();
    let starts = lists(field("startOffsetInfo"));
    let offsets = lists(field("msgOffsetInfo"));
    let counts = response
        .ext("orderCountInfo")
        .map(lists)
        .unwrap_or_default();

    records(&response.body)
        .map(|record| {
            let record = record.unwrap();
            let (queue, offset) = match light_queue.filter(|_| record.reconsume_times == 0) {
                Some(name) => (0, offset_in_light_queue(record.properties, name).unwrap()),
                None => (record.queue_id, record.queue_offset),
            };
            let queue = queue.to_string();
            let offset = offset.to_string();

            let handle = property(&record, "POP_CK").unwrap_or_else(|| {
                let of_queue = ("0".to_owned(), queue.clone());
                assert!(offsets[&of_queue].split(',').any(|at| at == offset));
                let time = field("popTime");
                let invisible = field("invisibleTime");
                let start = &starts[&of_queue];
                let revive = field("reviveQid");
                format!("{start} {time} {invisible} {revive} 0 broker-a {queue} {offset}")
            });

            let topic = light_queue.map_or_else(|| record.topic_str().into_owned(), str::to_owned);
            let is_retry = handle.split(' ').nth(4) == Some("1");
            let key = ("0".to_owned(), format!("qo{queue}%{offset}"));
            let repeats = counts.get(&key).map(|count| count.parse().unwrap());
            PoppedMessage {
                body: String::from_utf8(record.body.to_vec()).unwrap(),
                topic: if is_retry {
                    format!("%RETRY%{group}_{topic}")
                } else {
                    topic
                },
                handle,
                queue,
                offset,
                times: repeats.unwrap_or(record.reconsume_times),
            }
        })
        .collect()
}

pub(crate) fn pop_request(group: &str, topic: &str, most: &str, poll: &str) -> RemotingCommand {
    let fields = [
        ("consumerGroup", group),
        ("topic", topic),
        ("queueId", "-1"),
        ("maxMsgNums", most),
        ("invisibleTime", "60000"),
        ("pollTime", poll),
        ("bornTime", "0"),
        ("initMode", "0"),
        ("expType", "TAG"),
        ("exp", "*"),
    ];
    request(code::POP_MESSAGE, &fields)
}

pub(crate) async fn pop(
    client: &RecordingClient,
    group: &str,
    most: &str,
    poll: &str,
) -> Vec<PoppedMessage> {
    let response = client.send(pop_request(group, "T", most, poll)).await;
    messages(group, &response)
}

fn change<'a>(group: &'a str, message: &'a PoppedMessage) -> [(&'a str, &'a str); 5] {
    [
        ("consumerGroup", group),
        ("topic", &message.topic),
        ("queueId", &message.queue),
        ("offset", &message.offset),
        ("extraInfo", &message.handle),
    ]
}

pub(crate) async fn acknowledge(client: &RecordingClient, group: &str, message: &PoppedMessage) {
    client.ok(code::ACK_MESSAGE, &change(group, message)).await;
}

pub(crate) fn bodies(messages: &[PoppedMessage]) -> Vec<&str> {
    let mut bodies: Vec<&str> = messages.iter().map(|m| m.body.as_str()).collect();
    bodies.sort_unstable();
    bodies
}

async fn committed(rig: &TestBroker, group: &str, queue: &str) -> String {
    let fields = [("consumerGroup", group), ("topic", "T"), ("queueId", queue)];
    let response = rig.admin.ok(code::QUERY_CONSUMER_OFFSET, &fields).await;
    response.ext("offset").unwrap().to_owned()
}

async fn rig(clock: &Arc<AdjustableClock>) -> TestBroker {
    let rig = TestBroker::builder().clock(Arc::clone(clock)).start().await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.create_group("G").await;
    rig
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_popped_message_is_redelivered_only_if_it_is_not_acknowledged() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for n in 0..6 {
        rig.admin.produce("T", n % 2, &n.to_string(), "").await;
    }
    let first = pop(&rig.admin, "G", "32", LONG).await;
    assert_eq!(bodies(&first), ["0", "1", "2", "3", "4", "5"]);
    assert!(pop(&rig.admin, "G", "32", "0").await.is_empty());
    let store = &rig.broker.state.store;
    assert_eq!(store.max_offset(LEASE_TOPIC, 0), 1, "one record a pop");
    // Another group has its own leases.
    assert_eq!(pop(&rig.admin, "H", "3", LONG).await.len(), 3);

    for message in first.iter().filter(|m| m.body != "2" && m.body != "5") {
        acknowledge(&rig.admin, "G", message).await;
    }
    assert_eq!(committed(&rig, "G", "0").await, "1");
    // The redelivered messages wake a waiting poll.
    let waiting = rig.client();
    let poll = pop(&waiting, "G", "32", LONG);
    let later = async {
        let held = &rig.broker.state.suspended_polls;
        eventually("the poll waits", async || {
            held.waiting_pop_count("G", "T", -1) == 1
        })
        .await;
        clock.set_forward(MINUTE);
    };
    let (mut again, ()) = tokio::join!(poll, later);
    while again.len() < 2 {
        again.extend(pop(&rig.admin, "G", "32", LONG).await);
    }
    assert_eq!(bodies(&again), ["2", "5"]);
    for message in &again {
        assert_eq!((message.times, &*message.topic), (1, "%RETRY%G_T"));
        acknowledge(&rig.admin, "G", message).await;
    }
    // Acknowledging with the old handles succeeds, but has no effect.
    for message in &first {
        acknowledge(&rig.admin, "G", message).await;
    }
    eventually("the copies to be safe", async || {
        rig.broker.state.pop_leases.signal().wake();
        let offsets = &rig.broker.state.metadata.offsets;
        offsets.query("G", "T", 0) == Some(3) && offsets.query("G", "T", 1) == Some(3)
    })
    .await;
    clock.set_forward(MINUTE);
    assert!(pop(&rig.admin, "G", "32", "0").await.is_empty());
    rig.stop().await;
}

/// A popped message must count as unread until it is acknowledged, because the operator checks for
/// unread messages before it removes a broker group.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_popped_message_is_unread_until_it_is_acknowledged() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for body in ["0", "1"] {
        rig.admin.produce("T", 0, body, "").await;
    }
    eventually("the delayed messages to be known", async || {
        rig.broker.state.timers.undelivered().is_some()
            && rig.broker.state.half_messages.is_loaded()
    })
    .await;
    let unread = async || {
        let told = rig.admin.ok_json(code::GET_UNREAD_MESSAGES, &[]).await;
        told["groups"].clone()
    };
    let one = serde_json::json!([{"group": "G", "messages": 1, "online": false}]);
    let first = pop(&rig.admin, "G", "32", LONG).await;
    acknowledge(&rig.admin, "G", &first[0]).await;

    assert_eq!(unread().await, one);
    // After its lease expires, the message is in the retry topic of this group and topic.
    clock.set_forward(MINUTE);
    eventually("the copy to be safe", async || {
        rig.broker.state.pop_leases.signal().wake();
        rig.broker.state.metadata.offsets.query("G", "T", 0) == Some(2)
    })
    .await;
    assert_eq!(unread().await, one);

    let again = pop(&rig.admin, "G", "32", LONG).await;
    assert_eq!(unread().await, one);
    acknowledge(&rig.admin, "G", &again[0]).await;
    assert_eq!(unread().await, serde_json::json!([]));
    rig.stop().await;
}

/// A client sends an acknowledgement to the broker from which it popped the message. That broker
/// may no longer be the master, because clients learn of a new master late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledgement_reaches_the_master_from_every_broker_of_the_group() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let config = |id: i64, role| BrokerConfig {
        broker_name: "broker-a".to_owned(),
        broker_id: id,
        broker_role: role,
        namesrv_addr: names.address().to_string(),
        ..small_config(&directory.path().join(id.to_string()))
    };
    let master = start_broker(config(0, BrokerRole::AsyncMaster)).await;
    let slave = start_broker(config(1, BrokerRole::Slave)).await;
    let asked = RecordingClient::of(&master);
    let other = RecordingClient::of(&slave);

    asked.create_topic("T", 1).await;
    asked.create_group("G").await;
    asked.produce("T", 0, "a", "").await;
    let popped = pop(&asked, "G", "1", LONG).await;
    let acknowledged = async {
        // Retry the acknowledgement until it succeeds. A slave that has just started has no route
        // to the master yet.
        let fields = change("G", &popped[0]);
        while other.call(code::ACK_MESSAGE, &fields).await.code != response_code::SUCCESS {}
    };
    let acknowledged = tokio::time::timeout(TIMEOUT, acknowledged);
    acknowledged.await.expect("nobody knows the master");
    let offsets = &master.state.metadata.offsets;
    assert_eq!(offsets.query("G", "T", 0), Some(1));

    slave.shutdown().await;
    master.shutdown().await;
}

/// Pops until each queue of `T` has returned a message. The topics in `between` are popped after
/// each pop of `T`.
async fn every_queue_is_served(rig: &TestBroker, queues: usize, between: &[&str]) {
    let mut served = BTreeSet::new();
    for _ in 0..BACKLOG {
        let popped = pop(&rig.admin, "G", "1", LONG).await;
        let first_attempts = popped.into_iter().filter(|message| message.times == 0);
        served.extend(first_attempts.map(|message| message.queue));
        if served.len() == queues {
            return;
        }
        for topic in between {
            rig.admin.send(pop_request("G", topic, "1", "0")).await;
        }
    }
    panic!("only the queues {served:?} were served");
}

async fn rig_with_backlog(clock: &Arc<AdjustableClock>, queues: i32) -> TestBroker {
    let rig = rig(clock).await;
    rig.admin.create_topic("T", queues).await;
    for queue in 0..queues {
        for _ in 0..BACKLOG {
            rig.admin.produce("T", queue, "m", "").await;
        }
    }
    rig
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_that_pops_two_topics_in_turn_gets_messages_of_all_queues() {
    let rig = rig_with_backlog(&Arc::default(), 4).await;
    rig.admin.create_topic("U", 4).await;
    // Pop once as a warm-up. The first pop creates the lease topic, and so needs more than one
    // attempt.
    pop(&rig.admin, "G", "1", LONG).await;
    every_queue_is_served(&rig, 4, &["U"]).await;
    rig.stop().await;
}

/// Each pop starts at a different one of five queues, and one pop in five reads the retry topic
/// first. If the two choices were in step, the retry topic would always take the turn of the same
/// queue, and that queue would starve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_do_not_always_take_the_turn_of_the_same_queue() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig_with_backlog(&clock, 5).await;
    let mut failed = 0;
    while failed < BACKLOG / 2 {
        failed += pop(&rig.admin, "G", "1", LONG).await.len();
    }
    clock.set_forward(MINUTE);
    let store = &rig.broker.state.store;
    let retries = async || store.max_offset("%RETRY%G_T", 0) == failed as i64;
    eventually("the retries are stored", retries).await;
    every_queue_is_served(&rig, 5, &[]).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_survive_a_restart() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for n in 0..4 {
        rig.admin.produce("T", 0, &n.to_string(), "").await;
    }
    let first = pop(&rig.admin, "G", "3", LONG).await;
    acknowledge(&rig.admin, "G", &first[0]).await;
    let directory = rig.stop().await;
    let rig = TestBroker::builder()
        .directory(directory)
        .clock(Arc::clone(&clock))
        .start()
        .await;

    // The consumer keeps its leases, and no message is redelivered.
    acknowledge(&rig.admin, "G", &first[1]).await;
    assert_eq!(bodies(&pop(&rig.admin, "G", "32", LONG).await), ["3"]);
    assert!(pop(&rig.admin, "G", "32", "0").await.is_empty());
    clock.set_forward(MINUTE);
    let mut again = Vec::new();
    while again.len() < 2 {
        again.extend(pop(&rig.admin, "G", "32", LONG).await);
    }
    assert_eq!(bodies(&again), ["2", "3"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_fails_too_often_is_a_dead_letter() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let group = r#"{"groupName":"G","retryMaxTimes":2}"#;
    let changed = rig
        .admin
        .with_body(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, group)
        .await;
    assert_eq!(changed.code, response_code::SUCCESS);

    rig.admin.produce("T", 0, "bad", "TAGS\u{1}a\u{2}").await;
    for times in 0..=2 {
        let found = pop(&rig.admin, "G", "32", LONG).await;
        assert_eq!((bodies(&found), found[0].times), (vec!["bad"], times));
        clock.set_forward(MINUTE);
    }

    let body = rig.admin.until_pulled("H", "%DLQ%G", 0, 0).await;
    let record = records(&body).next().unwrap().unwrap();
    assert_eq!(property(&record, "RETRY_TOPIC").as_deref(), Some("T"));
    assert_eq!(property(&record, "TAGS").as_deref(), Some("a"));
    assert!(property(&record, "1ST_POP_TIME").is_some());
    assert!(pop(&rig.admin, "G", "32", "0").await.is_empty());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_can_be_extended_or_ended_and_only_the_new_handle_is_valid() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for body in ["a", "b"] {
        rig.admin.produce("T", 0, body, "").await;
    }
    let found = pop(&rig.admin, "G", "32", LONG).await;

    let extended = async |message: &PoppedMessage, time: &str| {
        let mut fields = change("G", message).to_vec();
        fields.push(("invisibleTime", time));
        let response = rig
            .admin
            .ok(code::CHANGE_MESSAGE_INVISIBLETIME, &fields)
            .await;
        let field = |name| response.ext(name).unwrap().to_owned();
        let offset = &message.offset;
        let queue = &message.queue;
        let time = field("popTime");
        let invisible = field("invisibleTime");
        let revive = field("reviveQid");
        PoppedMessage {
            handle: format!("{offset} {time} {invisible} {revive} 0 broker-a {queue} {offset}"),
            ..message.clone()
        }
    };
    let longer = extended(&found[0], "600000").await;

    extended(&found[1], "0").await;
    assert_eq!(bodies(&pop(&rig.admin, "G", "32", LONG).await), ["b"]);
    acknowledge(&rig.admin, "G", &found[0]).await;
    assert_eq!(
        committed(&rig, "G", "0").await,
        "0",
        "the old handle is void"
    );

    acknowledge(&rig.admin, "G", &longer).await;
    eventually("both are done", async || {
        rig.broker.state.metadata.offsets.query("G", "T", 0) == Some(2)
    })
    .await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_one_pop_are_acknowledged_together_in_one_record() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for n in 0..40 {
        rig.admin.produce("T", 0, &n.to_string(), "").await;
    }
    let found = pop(&rig.admin, "G", "32", LONG).await;
    assert_eq!(found.len(), 32);

    let time = found[0].handle.split(' ').nth(1).unwrap();
    let records = || rig.broker.state.store.max_offset(LEASE_TOPIC, 0);
    let before = records();
    let body = |bits: &str| {
        format!(
            r#"{{"acks":[{{"b":"{bits}","c":"G","it":60000,"pt":{time},"q":0,"r":"0","rq":0,"so":0,"t":"T"}}],"brokerName":"broker-a"}}"#
        )
    };

    // The bit set acknowledges all messages except the last one.
    let response = rig
        .admin
        .with_body(code::BATCH_ACK_MESSAGE, body("////fw=="))
        .await;
    assert_eq!(
        response.code,
        response_code::SUCCESS,
        "{:?}",
        response.remark
    );
    assert_eq!(
        (records() - before, &*committed(&rig, "G", "0").await),
        (1, "31")
    );
    for (wrong, expected) in [(r#"{"acks":[]}"#.to_owned(), 208), (body("?"), 1)] {
        let response = rig.admin.with_body(code::BATCH_ACK_MESSAGE, wrong).await;
        assert_eq!(response.code, expected);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_group_gets_the_next_messages_after_acknowledging_the_previous_ones() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for n in 0..4 {
        rig.admin.produce("T", 0, &n.to_string(), "").await;
    }
    let response = async |attempt: &str, poll: &str| {
        let request = pop_request("G", "T", "2", poll)
            .with_ext("order", "true")
            .with_ext("attemptId", attempt);
        rig.admin.send(request).await
    };
    let pop = async |attempt: &str, poll: &str| messages("G", &response(attempt, poll).await);
    let first = pop("a", LONG).await;
    assert_eq!(bodies(&first), ["0", "1"]);
    assert!(first[0].handle.contains(" 999 "), "{}", first[0].handle);
    assert!(pop("b", "0").await.is_empty());

    // The consumer repeats the same pop attempt, as if it had not received the response.
    let again = pop("a", LONG).await;
    assert_eq!((bodies(&again), again[0].times), (vec!["0", "1"], 0));
    acknowledge(&rig.admin, "G", &first[1]).await;
    acknowledge(&rig.admin, "G", &again[1]).await;
    assert!(pop("b", "0").await.is_empty(), "the first is not done");

    clock.set_forward(MINUTE);
    let late = response("c", LONG).await;
    let counts = lists(late.ext("orderCountInfo").unwrap());
    assert_eq!(counts[&("0".into(), "0".into())], "0", "that of the queue");
    let late = messages("G", &late);

    // The batch contains the redelivered message, followed by a message that was never delivered
    // before.
    let seen: Vec<_> = late.iter().map(|m| (&*m.body, m.times)).collect();
    assert_eq!(seen, [("0", 1), ("2", 0)]);
    acknowledge(&rig.admin, "G", &late[0]).await;
    assert!(pop("d", "0").await.is_empty(), "it is on lease, too");
    assert_eq!(committed(&rig, "G", "0").await, "2");

    acknowledge(&rig.admin, "G", &late[1]).await;
    assert_eq!(bodies(&pop("d", LONG).await), ["3"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_consumers_share_a_topic_and_none_gets_what_another_has() {
    const CONSUMERS: usize = 8;
    const MESSAGES: usize = 400;
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let mut consumers = tokio::task::JoinSet::new();
    let left = Arc::new(AtomicU64::new(MESSAGES as u64));

    for _ in 0..CONSUMERS {
        let client = rig.client();
        let left = Arc::clone(&left);
        consumers.spawn(async move {
            let mut all = Vec::new();
            while left.load(Ordering::SeqCst) > 0 {
                // Use a short poll time, so that a consumer stops soon when no messages are left.
                for message in pop(&client, "G", "8", "200").await {
                    acknowledge(&client, "G", &message).await;
                    left.fetch_sub(1, Ordering::SeqCst);
                    all.push(message.body);
                }
            }
            all
        });
    }

    for n in 0..MESSAGES {
        rig.admin
            .produce("T", (n % 2) as i32, &n.to_string(), "")
            .await;
    }

    let mut all: Vec<usize> = Vec::new();
    while let Some(found) = consumers.join_next().await {
        all.extend(
            found
                .unwrap()
                .iter()
                .map(|body| body.parse::<usize>().unwrap()),
        );
    }

    all.sort_unstable();
    assert_eq!(all, (0..MESSAGES).collect::<Vec<_>>());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_moves_a_pop_group_and_cancels_its_leases() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    for n in 0..4 {
        rig.admin.produce("T", 0, &n.to_string(), "").await;
    }
    let old = pop(&rig.admin, "G", "3", LONG).await;

    let fields = [
        ("topic", "T"),
        ("group", "G"),
        ("timestamp", "0"),
        ("isForce", "true"),
        ("queueId", "0"),
        ("offset", "1"),
    ];
    rig.admin
        .ok(code::INVOKE_BROKER_TO_RESET_OFFSET, &fields)
        .await;

    assert_eq!(bodies(&pop(&rig.admin, "G", "2", LONG).await), ["1", "2"]);
    acknowledge(&rig.admin, "G", &old[1]).await;
    assert_eq!(committed(&rig, "G", "0").await, "1");

    // Reset the offset again, and restart the broker before any pop. The reset must survive the
    // restart.
    let fields = [
        fields[0],
        fields[1],
        fields[2],
        fields[3],
        fields[4],
        ("offset", "0"),
    ];
    rig.admin
        .ok(code::INVOKE_BROKER_TO_RESET_OFFSET, &fields)
        .await;

    let directory = rig.stop().await;
    let rig = TestBroker::builder()
        .directory(directory)
        .clock(Arc::clone(&clock))
        .start()
        .await;
    assert_eq!(pop(&rig.admin, "G", "32", LONG).await.len(), 4);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_pop_requests_are_rejected_with_the_codes_of_upstream() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    rig.admin.produce("T", 0, "x", "").await;
    let altered = |name: &str, value: &str| pop_request("G", "T", "1", "0").with_ext(name, value);
    for (name, value, expected) in [
        ("maxMsgNums", "33", 29),
        ("queueId", "2", 29),
        ("topic", "none", 17),
        ("exp", "||", 23),
        ("bornTime", "1", 210),
    ] {
        let response = rig.admin.send(altered(name, value)).await;
        assert_eq!(
            response.code, expected,
            "{name}={value}: {:?}",
            response.remark
        );
    }

    let found = pop(&rig.admin, "G", "1", LONG).await.remove(0);
    for (handle, topic, offset, expected) in [
        ("garbage", "T", "0", 1),
        (&*found.handle, "none", "0", 17),
        (&found.handle, "T", "2", 208),
        // A handle of another broker, and a handle that no pop has issued.
        (&found.handle.replace("broker-a", "broker-b"), "T", "0", 0),
        ("0 1 60000 0 0 broker-a 0 0", "T", "0", 0),
    ] {
        let message = PoppedMessage {
            handle: handle.to_owned(),
            topic: topic.to_owned(),
            offset: offset.to_owned(),
            ..found.clone()
        };
        let response = rig
            .admin
            .call(code::ACK_MESSAGE, &change("G", &message))
            .await;
        assert_eq!(response.code, expected, "{handle} {topic} {offset}");
    }

    assert_eq!(committed(&rig, "G", "0").await, "0");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_tell_consumers_whether_there_are_messages_to_pop() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let asked = |code, more: &[(&str, &str)]| {
        let fields = [("consumerGroup", "G"), ("topic", "T"), ("queueId", "0")];
        let all: Vec<_> = fields.iter().chain(more).copied().collect();
        request(code, &all)
    };
    let notification = asked(code::NOTIFICATION, &[("pollTime", LONG), ("bornTime", "0")]);
    let waiting = rig.client();
    let woken = waiting.send(notification.clone());

    let later = async {
        let held = &rig.broker.state.suspended_polls;
        eventually("the request waits", async || {
            held.waiting_pop_count("G", "T", 0) == 1
        })
        .await;
        let response = rig.admin.send(asked(code::POLLING_INFO, &[])).await;
        assert_eq!(response.ext("pollingNum"), Some("1"));
        rig.admin.produce("T", 0, "x", "").await;
    };
    let (response, ()) = tokio::join!(woken, later);
    assert_eq!(response.ext("hasMsg"), Some("true"));

    let peek = asked(code::PEEK_MESSAGE, &[("maxMsgNums", "2")]);
    for _ in 0..2 {
        let response = rig.admin.send(peek.clone()).await;
        assert_eq!((response.code, records(&response.body).count()), (0, 1));
    }
    assert_eq!(pop(&rig.admin, "G", "1", LONG).await.len(), 1);

    let none = asked(code::NOTIFICATION, &[("pollTime", "1"), ("bornTime", "0")]);
    assert_eq!(rig.admin.send(none).await.ext("hasMsg"), Some("false"));
    assert_eq!(
        rig.admin.send(peek).await.code,
        response_code::PULL_NOT_FOUND
    );

    rig.admin.produce("T", 0, "y", "TAGS\u{1}A\u{2}").await;
    for (tag, expected) in [("A", "true"), ("B", "false")] {
        let more = [
            ("pollTime", "1"),
            ("bornTime", "0"),
            ("expType", "TAG"),
            ("exp", tag),
        ];
        let response = rig.admin.send(asked(code::NOTIFICATION, &more)).await;
        assert_eq!(response.ext("hasMsg"), Some(expected), "{tag}");
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_order_of_priorities_is_configurable() {
    for (ascending, expected) in [(true, "2"), (false, "0")] {
        let rig = TestBroker::start_with(|config| config.priority_order_asc = ascending).await;
        let topic = [
            ("topic", "T"),
            ("readQueueNums", "3"),
            ("writeQueueNums", "3"),
            ("attributes", "+message.type=PRIORITY"),
        ];
        rig.admin.ok(code::UPDATE_AND_CREATE_TOPIC, &topic).await;
        for priority in ["0", "1", "2"] {
            let property = format!("_SYS_MSG_PRIORITY_\u{1}{priority}\u{2}");
            rig.admin.produce("T", 0, priority, &property).await;
        }
        assert_eq!(pop(&rig.admin, "G", "1", LONG).await[0].body, expected);
        rig.stop().await;
    }
}

#[apply(simulated_test!)]
async fn retries_keep_their_priority_with_separate_retry_queues() {
    for (is_separate, expected) in [(true, ["2", "1", "0"]), (false, ["0", "1", "2"])] {
        let clock = Arc::new(AdjustableClock::default());
        let builder = || TestBroker::builder().clock(Arc::clone(&clock));
        let rig = builder().start().await;
        let topic = [
            ("topic", "T"),
            ("readQueueNums", "3"),
            ("writeQueueNums", "3"),
            ("attributes", "+message.type=PRIORITY"),
        ];
        rig.admin.ok(code::UPDATE_AND_CREATE_TOPIC, &topic).await;
        let until_retries = async |rig: &TestBroker, count: i64| {
            clock.set_forward(MINUTE);
            let stored = |id| rig.broker.state.store.max_offset("%RETRY%G_T", id);
            eventually("retries", async || (0..3).map(stored).sum::<i64>() == count).await;
        };
        // First create the retry topic with a single queue, before `useSeparateRetryQueue` is set.
        rig.admin.produce("T", 0, "old", "").await;
        pop(&rig.admin, "G", "1", LONG).await;
        until_retries(&rig, 1).await;
        acknowledge(&rig.admin, "G", &pop(&rig.admin, "G", "1", LONG).await[0]).await;
        let key = format!("useSeparateRetryQueue={is_separate}");
        let changed = rig.admin.with_body(code::UPDATE_BROKER_CONFIG, key).await;
        assert!(changed.is_success(), "{changed:?}");
        for priority in ["0", "1", "2"] {
            let property = format!("_SYS_MSG_PRIORITY_\u{1}{priority}\u{2}");
            rig.admin.produce("T", 0, priority, &property).await;
            assert_eq!(pop(&rig.admin, "G", "1", LONG).await[0].body, priority);
        }
        until_retries(&rig, 4).await;

        let rig = builder()
            .directory(rig.stop().await)
            .config(|config| config.use_separate_retry_queue = is_separate)
            .start()
            .await;
        for times in [1, 2] {
            for body in expected {
                let again = &pop(&rig.admin, "G", "1", LONG).await[0];
                assert_eq!((&*again.body, again.times), (body, times));
                if times == 2 {
                    acknowledge(&rig.admin, "G", again).await;
                }
            }
            until_retries(&rig, 7).await;
        }
        assert!(pop(&rig.admin, "G", "32", "5000").await.is_empty());
        rig.stop().await;
    }
}

#[apply(simulated_test!)]
async fn a_light_queue_is_popped_with_leases_retries_and_dead_letters_across_restarts() {
    // The second queue name contains the special characters that occur in MQTT topic filters and
    // client ids.
    for queue in ["%LMQ%shared", "%LMQ%t%+%#@设备"] {
        let clock = Arc::new(AdjustableClock::default());
        let builder = || {
            let builder = TestBroker::builder().clock(Arc::clone(&clock));
            builder
                .config(|config| (config.enable_lmq, config.enable_multi_dispatch) = (true, true))
        };
        let pop = async |client: &RecordingClient, poll| {
            let response = client.send(pop_request("G", queue, "32", poll)).await;
            messages_of("G", Some(queue), &response)
        };
        let rig = builder().start().await;
        rig.admin.create_topic("T", 2).await;
        let group = r#"{"groupName":"G","retryMaxTimes":1}"#;
        let create_group = code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP;
        rig.admin.with_body(create_group, group).await;
        let named = |names: &str| format!("INNER_MULTI_DISPATCH\u{1}{names}\u{2}");
        let both = named(&format!("%LMQ%other,{queue}"));
        rig.admin.produce("T", 1, "x", &named("%LMQ%other")).await;

        // The queue does not exist yet, and its first message wakes the pop.
        let waiting = rig.client();
        let (mut first, ()) = tokio::join!(pop(&waiting, LONG), async {
            let held = &rig.broker.state.suspended_polls;
            eventually("the pop waits", async || {
                held.waiting_pop_count("G", queue, -1) == 1
            })
            .await;
            rig.admin.produce("T", 1, "a", &both).await;
        });
        for body in ["b", "c", "d"] {
            rig.admin.produce("T", 0, body, &both).await;
        }
        first.extend(pop(&rig.admin, LONG).await);
        assert_eq!(bodies(&first), ["a", "b", "c", "d"]);
        acknowledge(&rig.admin, "G", &first[1]).await;
        rig.admin.produce("T", 1, "e", &both).await;

        let rig = builder().directory(rig.stop().await).start().await;
        let from_disk = pop(&rig.admin, LONG).await;
        assert_eq!(bodies(&from_disk), ["e"]);
        for message in [&first[0], &from_disk[0]] {
            acknowledge(&rig.admin, "G", message).await;
        }
        let offsets = &rig.broker.state.metadata.offsets;
        assert_eq!(offsets.query("G", queue, 0), Some(2));
        clock.set_forward(MINUTE);
        let again = pop(&rig.admin, LONG).await;
        assert_eq!((bodies(&again), again[0].times), (vec!["c", "d"], 1));

        let rig = builder().directory(rig.stop().await).start().await;
        acknowledge(&rig.admin, "G", &again[0]).await;
        clock.set_forward(MINUTE);
        assert!(pop(&rig.admin, "5000").await.is_empty());
        let dead = rig.admin.pull("G", "%DLQ%G", 0, 0).await.body;
        let dead: Vec<_> = records(&dead).map(|record| record.unwrap().body).collect();
        assert_eq!(dead, [b"d"]);
        // Retries and dead letters are not dispatched to the light queues of the original message
        // again.
        assert_eq!(rig.broker.state.store.max_offset("%LMQ%other", 0), 6);

        for (group, topic, expected) in [
            ("G", "%LMQ%$chat$a", response_code::NO_PERMISSION),
            ("%LMQ%a@b", queue, response_code::INVALID_PARAMETER),
        ] {
            let refused = rig.admin.send(pop_request(group, topic, "1", "0")).await;
            assert_eq!(refused.code, expected, "{group} {topic}");
        }
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn assignments_follow_the_request_mode_of_the_group() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    rig.admin.heartbeat(&consumer("c", "G", &["T"])).await;
    let assigned = async |topic: &str| {
        let body = format!(
            r#"{{"clientId":"c","consumerGroup":"G","messageModel":"CLUSTERING","strategyName":"AVG","topic":"{topic}"}}"#
        );
        let response = rig.admin.with_body(code::QUERY_ASSIGNMENT, body).await;
        String::from_utf8(response.body.to_vec()).unwrap()
    };
    assert!(assigned("T").await.contains(r#""queueId":1"#));

    let mode = |topic: &str, mode: &str| {
        format!(r#"{{"consumerGroup":"G","mode":"{mode}","popShareQueueNum":0,"topic":"{topic}"}}"#)
    };
    for (topic, word, expected) in [
        ("T", "POP", 0),
        ("%RETRY%G", "POP", 16),
        ("none", "POP", 17),
        ("T", "PUSH", 29),
    ] {
        let set = rig
            .admin
            .with_body(code::SET_MESSAGE_REQUEST_MODE, mode(topic, word))
            .await;
        assert_eq!(set.code, expected, "{topic} {word}");
    }

    let expected = r#"{"messageQueueAssignments":[{"messageQueue":{"topic":"T","brokerName":"broker-a","queueId":-1},"mode":"POP"}]}"#;
    assert_eq!(assigned("T").await, expected);
    assert!(assigned("%RETRY%G").await.contains(r#""mode":"PULL""#));
    assert_eq!(assigned("none").await, "{}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mode_of_a_new_group_can_be_set_if_groups_are_created_automatically() {
    for (auto_create, expected) in [
        (true, 0),
        (false, response_code::SUBSCRIPTION_GROUP_NOT_EXIST),
    ] {
        let rig =
            TestBroker::start_with(|config| config.auto_create_subscription_group = auto_create)
                .await;
        rig.admin.create_topic("T", 1).await;
        let mode = r#"{"consumerGroup":"new","mode":"POP","popShareQueueNum":8,"topic":"T"}"#;
        let set = rig
            .admin
            .with_body(code::SET_MESSAGE_REQUEST_MODE, mode)
            .await;
        let exists = rig.broker.state.metadata.groups.find("new").is_some();
        assert_eq!((set.code, exists), (expected, auto_create));
        rig.stop().await;
    }
}

struct StoppedClock(i64);

impl Clock for StoppedClock {
    fn now_ms(&self) -> i64 {
        self.0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attempt_that_is_repeated_within_a_millisecond_gets_a_valid_handle() {
    let clock = Arc::new(StoppedClock(SystemClock.now_ms()));
    let rig = TestBroker::builder().clock(clock).start().await;
    let broker = &rig.broker;
    let client = rig.client();
    client.create_topic("T", 1).await;
    client.create_group("G").await;
    client.produce("T", 0, "0", "").await;
    let request = pop_request("G", "T", "1", LONG)
        .with_ext("order", "true")
        .with_ext("attemptId", "a");
    client.send(request.clone()).await;
    let again = messages("G", &client.send(request).await);
    acknowledge(&client, "G", &again[0]).await;
    assert_eq!(broker.state.metadata.offsets.query("G", "T", 0), Some(1));
    rig.stop().await;
}

/// A clock that a test can advance by hours in an instant.
#[derive(Default)]
struct JumpingClock(AtomicU64);

impl Clock for JumpingClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::SeqCst) as i64
    }

    fn monotonic(&self) -> Duration {
        SystemClock.monotonic() + Duration::from_millis(self.0.load(Ordering::SeqCst))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_changes_between_pulls_and_pops_leaves_no_retry_behind() {
    let clock = Arc::new(JumpingClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .start()
        .await;
    let broker = &rig.broker;
    let client = rig.client();
    client.create_topic("T", 1).await;
    client.create_group("G").await;
    client.produce("T", 0, "popped", "").await;
    assert_eq!(pop(&client, "G", "1", LONG).await.len(), 1);
    let leap = || clock.0.fetch_add(61_000, Ordering::SeqCst);
    leap();
    let end = |topic: &str| broker.state.store.max_offset(topic, 0);
    eventually("the retry", async || end("%RETRY%G_T") == 1).await;
    // Now a pull consumer joins the group.
    client
        .heartbeat(&consumer("c", "G", &["T", "%RETRY%G"]))
        .await;
    eventually("the retry for pulls", async || {
        leap();
        broker.state.pop_leases.signal().wake();
        end("%RETRY%G") == 1
    })
    .await;
    let body = client.until_pulled("G", "%RETRY%G", 0, 0).await;
    let record = records(&body).next().unwrap().unwrap();
    assert_eq!(property(&record, "RETRY_TOPIC").as_deref(), Some("T"));
    assert_eq!(record.reconsume_times, 1);

    // The pull consumer stops without having handled the message, and the group pops again.
    client.remoting.shutdown().await;
    let client = rig.client();
    eventually("the consumer to be gone", async || {
        broker.state.clients.consumers.group("G").is_none()
    })
    .await;
    let mut again = Vec::new();
    while again.is_empty() {
        let poll = pop(&client, "G", "1", "500").await;
        leap();
        broker.state.pop_leases.signal().wake();
        again = poll;
    }
    assert_eq!((bodies(&again), again[0].times), (vec!["popped"], 1));
    client.remoting.shutdown().await;
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_retry_for_pulls_of_an_unknown_topic_becomes_a_dead_letter_when_the_group_pops() {
    let rig = TestBroker::start_with(|config| {
        (config.enable_lmq, config.enable_multi_dispatch) = (true, true);
    })
    .await;
    let state = &rig.broker.state;
    let client = rig.client();
    for topic in ["T", "other", "%RETRY%G"] {
        client.create_topic(topic, 1).await;
    }
    client.create_group("G").await;

    for topic in ["unknown", "other", "T"] {
        let properties =
            format!("RETRY_TOPIC\u{1}{topic}\u{2}INNER_MULTI_DISPATCH\u{1}%LMQ%a\u{2}");
        client.produce("%RETRY%G", 0, topic, &properties).await;
    }

    let popped = eventually("the retry of T", async || {
        let popped = pop(&client, "G", "1", LONG).await;
        (!popped.is_empty()).then_some(popped)
    });
    assert_eq!(bodies(&popped.await), ["T"]);
    for topic in ["%DLQ%G", "%RETRY%G_other"] {
        assert_eq!(state.store.max_offset(topic, 0), 1, "{topic}");
    }
    assert_eq!(state.store.max_offset("%LMQ%a", 0), 0);
    assert!(state.metadata.topics.get("%RETRY%G_unknown").is_none());
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_reset_of_the_pull_retry_topic_of_a_popping_group_moves_each_retry_once() {
    let rig = TestBroker::start().await;
    let state = &rig.broker.state;
    let client = rig.client();
    for topic in ["T", "%RETRY%G"] {
        client.create_topic(topic, 1).await;
    }
    client.create_group("G").await;
    let properties = "RETRY_TOPIC\u{1}T\u{2}";
    client.produce("%RETRY%G", 0, "retry", properties).await;
    state.metadata.offsets.assign_reset("G", "%RETRY%G", 0, 0);

    eventually("the retry", async || {
        !pop(&client, "G", "1", LONG).await.is_empty()
    })
    .await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(state.store.max_offset("%RETRY%G_T", 0), 1);
    rig.stop().await;
}

async fn create_again(rig: &TestBroker) {
    rig.admin
        .ok(code::DELETE_TOPIC_IN_BROKER, &[("topic", "T")])
        .await;
    rig.admin.create_topic("T", 2).await;
}

async fn produce_all(rig: &TestBroker, bodies: &[&str]) {
    for body in bodies {
        rig.admin.produce("T", 0, body, "").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_that_is_created_again_is_popped_from_its_first_message() {
    for restart in [false, true] {
        let mut rig = rig(&Arc::default()).await;
        produce_all(&rig, &["old", "still leased"]).await;
        let old = pop(&rig.admin, "G", "32", LONG).await;
        acknowledge(&rig.admin, "G", &old[0]).await;
        create_again(&rig).await;
        produce_all(&rig, &["a", "b", "c"]).await;
        if restart {
            rig = TestBroker::builder()
                .directory(rig.stop().await)
                .start()
                .await;
        }
        let new = pop(&rig.admin, "G", "32", LONG).await;
        assert_eq!(bodies(&new), ["a", "b", "c"], "restart: {restart}");
        acknowledge(&rig.admin, "G", &old[1]).await;
        acknowledge(&rig.admin, "G", &new[0]).await;
        assert_eq!(committed(&rig, "G", "0").await, "1");
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_pop_reads_the_topic_that_was_created_again() {
    let rig = rig(&Arc::default()).await;
    produce_all(&rig, &["old"]).await;
    pop(&rig.admin, "G", "32", LONG).await;
    let consumer = rig.client();
    let (new, ()) = tokio::join!(pop(&consumer, "G", "32", LONG), async {
        let held = &rig.broker.state.suspended_polls;
        eventually("the poll waits", async || {
            held.waiting_pop_count("G", "T", -1) == 1
        })
        .await;
        create_again(&rig).await;
        rig.admin.produce("T", 1, "new", "").await;
    });
    assert_eq!(bodies(&new), ["new"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_topics_are_deleted_with_their_topic_unless_another_group_has_the_same_one() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    produce_all(&rig, &["old"]).await;
    for group in ["G", "H"] {
        pop(&rig.admin, group, "32", LONG).await;
    }
    clock.set_forward(MINUTE);
    let retries = || ["%RETRY%G_T", "%RETRY%H_T"].map(|t| rig.broker.state.store.max_offset(t, 0));
    eventually("the retries", async || retries() == [1, 1]).await;
    rig.admin.create_group("H_T").await;
    create_again(&rig).await;
    assert_eq!(retries(), [0, 1]);
    produce_all(&rig, &["new"]).await;
    assert_eq!(bodies(&pop(&rig.admin, "G", "32", LONG).await), ["new"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_is_deleted_with_its_offsets_loses_its_leases() {
    for restart in [false, true] {
        let mut rig = rig(&Arc::default()).await;
        produce_all(&rig, &["a", "b", "c"]).await;
        let old = pop(&rig.admin, "G", "2", LONG).await;
        acknowledge(&rig.admin, "G", &old[0]).await;
        let fields = [("groupName", "G"), ("cleanOffset", "true")];
        rig.admin.ok(code::DELETE_SUBSCRIPTIONGROUP, &fields).await;
        if restart {
            rig = TestBroker::builder()
                .directory(rig.stop().await)
                .start()
                .await;
        }
        rig.broker.state.pop_leases.wait_loaded().await;
        assert_eq!(rig.broker.state.metadata.offsets.query("G", "T", 0), None);
        let new = pop(&rig.admin, "G", "32", LONG).await;
        assert_eq!(bodies(&new), ["a", "b", "c"], "restart: {restart}");
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledgement_wakes_the_ordered_pop_that_waits_for_its_queue() {
    let rig = rig(&Arc::default()).await;
    produce_all(&rig, &["a", "b"]).await;
    let ordered = |queue: &str| {
        // The poll time is longer than the client's timeout. So the pop succeeds only if the broker
        // wakes it before the poll time is over.
        let request = pop_request("G", "T", "1", "120000")
            .with_ext("order", "true")
            .with_ext("queueId", queue);
        let client = rig.client();
        tokio::spawn(async move { messages("G", &client.send(request).await) })
    };

    let held = &rig.broker.state.suspended_polls;
    let first = ordered("0").await.unwrap();
    let other_queue = ordered("1");
    eventually("one poll", async || {
        held.waiting_pop_count("G", "T", 1) == 1
    })
    .await;
    let same_queue = ordered("0");
    eventually("two polls", async || {
        held.waiting_pop_count("G", "T", 0) == 1
    })
    .await;
    acknowledge(&rig.admin, "G", &first[0]).await;
    assert_eq!(bodies(&same_queue.await.unwrap()), ["b"]);

    other_queue.abort();
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_group_leaves_neither_retries_nor_offsets_on_disk() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let state = &rig.broker.state;
    produce_all(&rig, &["a"]).await;
    pop(&rig.admin, "G", "32", LONG).await;
    clock.set_forward(MINUTE);
    eventually("the retry", async || {
        state.store.max_offset("%RETRY%G_T", 0) == 1
    })
    .await;
    state
        .metadata
        .offsets
        .persist(&state.metadata.config_writer);

    let fields = [("groupName", "G"), ("cleanOffset", "true")];
    rig.admin.ok(code::DELETE_SUBSCRIPTIONGROUP, &fields).await;
    state.metadata.config_writer.flush();
    let saved = std::fs::read_to_string(
        rig.directory
            .path()
            .join("store/config/consumerOffset.json"),
    );
    assert!(!saved.unwrap().contains("T@G"));
    assert_eq!(state.store.max_offset("%RETRY%G_T", 0), 0);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_whose_retry_topics_would_have_one_name_get_only_their_own_retries() {
    let clock = Arc::new(AdjustableClock::default());
    let mut rig = rig(&clock).await;

    // All three pairs of group and topic map to the retry topic `%RETRY%G_a_T`. That topic already
    // exists when the second and third pairs are used.
    let pairs = [("G_a", "T"), ("G", "a_T"), ("G_a", "T")];
    for (number, (group, topic)) in pairs.into_iter().enumerate() {
        rig.admin.create_topic(topic, 2).await;
        rig.admin.produce(topic, 0, &number.to_string(), "").await;
        let popped = rig.admin.send(pop_request(group, topic, "1", LONG)).await;
        let popped = messages(group, &popped);
        if number == 2 && popped[0].times > 0 {
            // The pop returned the retry of an earlier message, so pop again to get the new
            // message.
            rig.admin.send(pop_request(group, topic, "1", LONG)).await;
        }
        clock.set_forward(MINUTE);
        let stored = ["%RETRY%G_a_T", "%RETRY%G+a_T", "%RETRY%G_a+T"][number];
        let store = &rig.broker.state.store;
        eventually(stored, async || store.max_offset(stored, 0) > 0).await;
    }

    let directory = rig.stop().await;
    rig = TestBroker::builder()
        .directory(directory)
        .clock(clock)
        .start()
        .await;

    for (group, topic, expected) in [("G", "a_T", &["1"][..]), ("G_a", "T", &["0", "2"])] {
        let mut again = Vec::new();
        while again.len() < expected.len() {
            let response = rig.admin.send(pop_request(group, topic, "32", LONG)).await;
            again.extend(messages(group, &response));
        }
        assert_eq!(bodies(&again), expected);
    }

    rig.stop().await;
}

#[tokio::test]
async fn a_topic_with_many_queues_is_searched_in_slices_that_miss_no_queue() {
    const QUEUES: i32 = 300;
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", QUEUES).await;
    rig.admin.create_group("G").await;

    // A pop stores the group's first offset in each queue that it visits.
    assert!(pop(&rig.admin, "G", "32", "0").await.is_empty());
    let offsets = &rig.broker.state.metadata.offsets;
    assert!((0..QUEUES).all(|id| offsets.query("G", "T", id).is_some()));

    let has_message = async || {
        let fields = [
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "-1"),
            ("pollTime", "0"),
            ("bornTime", "0"),
        ];
        let response = rig.admin.ok(code::NOTIFICATION, &fields).await;
        response.ext("hasMsg") == Some("true")
    };
    assert!(!has_message().await);
    for queue_id in [0, 127, 128, QUEUES - 1] {
        rig.admin.produce("T", queue_id, "single", "").await;
        assert!(has_message().await, "{queue_id}");
        assert_eq!(pop(&rig.admin, "G", "32", "0").await.len(), 1, "{queue_id}");
    }

    // No slice reaches all three of these queues, so one pop does not return all their messages.
    for queue_id in [0, 100, 200] {
        rig.admin.produce("T", queue_id, "spread", "").await;
    }
    let popped_count = pop(&rig.admin, "G", "32", "0").await.len();
    assert!((1..3).contains(&popped_count), "{popped_count}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_the_invisible_time_splits_no_batch_above_the_batch_limit() {
    let rig = rig(&Arc::default()).await;
    for body in ["0", "1"] {
        rig.admin.produce("T", 0, body, "").await;
    }
    let popped = pop(&rig.admin, "G", "2", LONG).await;
    assert_eq!(bodies(&popped), ["0", "1"]);

    let limit = &rig.broker.state.pop_leases.batch_limit;
    limit.set_max_batches(0);
    let mut counts = PopBatchCounts::default();
    counts.add(None, 1);
    limit.update(&counts);

    let extend_second = || {
        request(code::CHANGE_MESSAGE_INVISIBLETIME, &change("G", &popped[1]))
            .with_ext("invisibleTime", "120000")
    };
    let refusal = rig.admin.send(extend_second()).await;
    assert_eq!(refusal.code, response_code::SYSTEM_BUSY);

    // The last message of a batch needs no additional batch.
    acknowledge(&rig.admin, "G", &popped[0]).await;
    assert!(rig.admin.send(extend_second()).await.is_success());
    assert_eq!(committed(&rig, "G", "0").await, "1");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_redelivery_stops_at_the_byte_limit_and_keeps_the_order() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let body = "x".repeat(10_000);
    for _ in 0..4 {
        rig.admin.produce("T", 0, &body, "").await;
    }
    let pop_in_order = async |attempt: &str| {
        let request = pop_request("G", "T", "3", LONG)
            .with_ext("order", "true")
            .with_ext("attemptId", attempt);
        messages("G", &rig.admin.send(request).await)
    };
    assert_eq!(pop_in_order("a").await.len(), 3);
    clock.set_forward(MINUTE);

    // Under memory pressure, two of these messages fill a response.
    let pool = &rig.broker.state.node.memory_or_whole(None).responses;
    let mut reservations = Vec::new();
    while !pool.is_under_pressure() {
        reservations.push(pool.charge(64 << 10));
    }
    reservations.push(pool.charge(256 << 10));
    let redelivered = pop_in_order("b").await;
    drop(reservations);
    let offsets: Vec<&str> = redelivered.iter().map(|m| &*m.offset).collect();
    assert_eq!(offsets, ["0", "1"]);

    for message in &redelivered {
        acknowledge(&rig.admin, "G", message).await;
    }
    let rest = pop_in_order("c").await;
    let deliveries: Vec<_> = rest.iter().map(|m| (&*m.offset, m.times)).collect();
    assert_eq!(deliveries, [("2", 1), ("3", 0)]);
    rig.stop().await;
}
