//! Tests of lite topics. The tests send the same requests as upstream's proxy.

mod failover;
mod full_disk;
mod restore;

use std::sync::Arc;
use std::time::Duration;

use broker_core::lite::LiteClientKey;
use harness::{AdjustableClock, RecordingClient, TestBroker, eventually, request, send_request};
use protocol::message::{BatchMessage, push_batch_message, records};
use protocol::{RemotingCommand, lite, request_code as code, response_code};
use serde_json::{Value, json};
use store::Clock as _;

use crate::admin::support::property;

/// The lease duration. It is so long that no lease expires unless a test sets the clock forward.
const LEASE: Duration = Duration::from_hours(1);

pub(crate) fn parent_request() -> RemotingCommand {
    let fields = [
        ("topic", "chat"),
        ("readQueueNums", "2"),
        ("writeQueueNums", "2"),
        ("attributes", "+message.type=LITE"),
    ];
    request(code::UPDATE_AND_CREATE_TOPIC, &fields)
}

/// Builds the request that creates an ordered consumer group. The group is bound to the topic
/// `chat`, and retries a message once.
pub(crate) fn group_request(group: &str, attributes: &[(&str, &str)]) -> RemotingCommand {
    let all = attributes.iter().chain(&[(lite::BIND_TOPIC, "chat")]);
    let changes: Value = all
        .map(|(key, value)| (format!("+{key}"), *value))
        .collect();
    let body = json!({
        "groupName": group,
        "retryMaxTimes": 1,
        "consumeMessageOrderly": true,
        "attributes": changes,
    });
    RemotingCommand::request(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP).with_body(body.to_string())
}

async fn succeed(client: &RecordingClient, request: RemotingCommand) -> RemotingCommand {
    let response = client.send(request).await;
    assert!(response.is_success(), "{response:?}");
    response
}

/// Starts a broker with the default configuration, the topic `chat` and the group `G`.
async fn start(attributes: &[(&str, &str)]) -> (TestBroker, Arc<AdjustableClock>) {
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder().clock(Arc::clone(&clock));
    let rig = rig.config(|config| config.lite_subscription_check_timeout_mills = 86_400_000);
    let rig = rig.start().await;
    succeed(&rig.admin, parent_request()).await;
    succeed(&rig.admin, group_request("G", attributes)).await;
    (rig, clock)
}

/// Sends each body as a message. The first letter of a body is the name of the lite topic to which
/// it is sent.
async fn produce(rig: &TestBroker, bodies: &[&str]) {
    for (at, body) in (0..).zip(bodies) {
        let properties = format!("__LITE_TOPIC\u{1}{}\u{2}", &body[..1]);
        rig.admin.produce("chat", at % 2, body, &properties).await;
    }
}

#[derive(Debug)]
struct LiteMessage {
    body: String,
    lite_topic: String,
    offset: String,
    pop_time: String,
    /// The message's entry in `orderCountInfo`.
    count: String,
}

fn bodies(messages: &[LiteMessage]) -> Vec<&str> {
    messages.iter().map(|message| &*message.body).collect()
}

fn messages_of(response: &RemotingCommand) -> Vec<LiteMessage> {
    assert_eq!(response.ext("reviveQid"), Some("999"), "{response:?}");
    let counts: Vec<&str> = response.ext("orderCountInfo").unwrap().split(';').collect();
    assert_eq!(records(&response.body).count(), counts.len());
    let message = |(record, count): (Result<_, _>, &str)| {
        let record = record.unwrap();
        LiteMessage {
            lite_topic: property(&record, "__LITE_TOPIC").unwrap(),
            offset: property(&record, "INNER_MULTI_QUEUE_OFFSET").unwrap(),
            body: String::from_utf8(record.body.to_vec()).unwrap(),
            pop_time: response.ext("popTime").unwrap().to_owned(),
            count: count.to_owned(),
        }
    };
    records(&response.body).zip(counts).map(message).collect()
}

struct LiteClient {
    connection: RecordingClient,
    group: &'static str,
    id: &'static str,
}

impl LiteClient {
    fn new(rig: &TestBroker, group: &'static str, id: &'static str) -> Self {
        let connection = rig.client();
        Self {
            connection,
            group,
            id,
        }
    }

    async fn change(&self, action: &str, names: &[&str], option: Value) -> RemotingCommand {
        let body = json!({"subscriptionSet": [{
            "action": action,
            "clientId": self.id,
            "group": self.group,
            "topic": "chat",
            "liteTopicSet": names,
            "offsetOption": option,
            "version": 0,
        }]});
        let code = code::LITE_SUBSCRIPTION_CTL;
        self.connection.with_body(code, body.to_string()).await
    }

    async fn sync(&self, action: &str, names: &[&str]) {
        let response = self.change(action, names, Value::Null).await;
        assert!(response.is_success(), "{response:?}");
    }

    async fn request_pop(&self, poll_ms: &str, attempt: &str) -> RemotingCommand {
        let fields = [
            ("clientId", self.id),
            ("consumerGroup", self.group),
            ("topic", "chat"),
            ("maxMsgNum", "32"),
            ("invisibleTime", "3600000"),
            ("pollTime", poll_ms),
            ("bornTime", "0"),
            ("attemptId", attempt),
        ];
        self.connection.call(code::POP_LITE_MESSAGE, &fields).await
    }

    async fn attempt(&self, poll_ms: &str, attempt: &str) -> Vec<LiteMessage> {
        let response = self.request_pop(poll_ms, attempt).await;
        if response.code == response_code::POLLING_TIMEOUT {
            return Vec::new();
        }
        messages_of(&response)
    }

    /// Waits for messages.
    async fn pop(&self) -> Vec<LiteMessage> {
        self.attempt("120000", "").await
    }

    async fn gets_nothing(&self) -> bool {
        self.attempt("0", "").await.is_empty()
    }

    /// Starts a pop, and runs `cause` once the pop is waiting in the broker. Returns the popped
    /// messages.
    async fn pop_after(
        &self,
        rig: &TestBroker,
        cause: impl Future<Output = ()>,
    ) -> Vec<LiteMessage> {
        let held = &rig.broker.state.suspended_polls;
        let own = format!("chat${}", self.id);
        let waiting = |name: &str| held.waiting_pop_count(self.group, name, -1);
        let later = async {
            eventually("the pop waits", async || {
                waiting(&own) + waiting("chat$") > 0
            })
            .await;
            cause.await;
        };
        tokio::join!(self.pop(), later).0
    }

    async fn about(&self, code: i32, message: &LiteMessage, more: &[(&str, &str)]) {
        succeed(&self.connection, self.request_about(code, message, more)).await;
    }

    fn request_about(
        &self,
        code: i32,
        message: &LiteMessage,
        more: &[(&str, &str)],
    ) -> RemotingCommand {
        let time = &message.pop_time;
        let offset = &message.offset;
        let handle = format!("0 {time} 3600000 999 0 broker-a 0 {offset} 4711");
        let fields = [
            ("consumerGroup", self.group),
            ("topic", "chat"),
            ("queueId", "0"),
            ("offset", offset),
            ("extraInfo", &handle),
            ("liteTopic", &message.lite_topic),
        ];
        request(code, &[&fields, more].concat())
    }

    async fn acknowledge(&self, messages: &[LiteMessage]) {
        for message in messages {
            self.about(code::ACK_MESSAGE, message, &[]).await;
        }
    }

    /// Pops and acknowledges this many messages.
    async fn consume(&self, count: usize) -> Vec<String> {
        let mut all = Vec::new();
        while all.len() < count {
            let messages = self.pop().await;
            self.acknowledge(&messages).await;
            all.extend(messages.into_iter().map(|message| message.body));
        }
        all
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_lite_topic_keeps_its_order_and_leaves_no_lease_behind() {
    let (rig, _) = start(&[]).await;
    produce(&rig, &["a0", "b0", "a1", "c0"]).await;
    let client = LiteClient::new(&rig, "G", "one");
    client.sync("PARTIAL_ADD", &["a", "b"]).await;
    let first = client.attempt("120000", "lost").await;
    assert_eq!(bodies(&first), ["a0", "a1", "b0"]);
    assert!(first.iter().all(|message| message.count == "0"));
    // Simulate a lost response by repeating the pop with the same attempt id.
    let first = client.attempt("120000", "lost").await;
    assert_eq!(bodies(&first), ["a0", "a1", "b0"]);

    client.acknowledge(&first[1..]).await;
    let other = client.pop_after(&rig, produce(&rig, &["a2", "b1"])).await;
    assert_eq!(bodies(&other), ["b1"]);
    let next = client
        .pop_after(&rig, client.acknowledge(&first[..1]))
        .await;
    assert_eq!(bodies(&next), ["a2"]);
    client.acknowledge(&next).await;
    client.acknowledge(&other).await;
    let state = &rig.broker.state;
    assert_eq!(
        state.metadata.offsets.query("G", "%LMQ%$chat$a", 0),
        Some(3)
    );
    eventually("nothing is left", async || {
        assert!(client.gets_nothing().await);
        state.pop_leases.all().is_empty() && state.lite_subscriptions.ready_len() == 0
    })
    .await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_valid_name_on_a_parent_enters_a_lite_topic() {
    let (rig, clock) = start(&[]).await;
    let store = &rig.broker.state.store;
    for name in ["a$b", "a,b", &"x".repeat(65)] {
        let properties = format!("__LITE_TOPIC\u{1}{name}\u{2}");
        let refused = rig
            .admin
            .send(send_request("chat", 0, 1, &properties, b"x"))
            .await;
        assert_eq!(refused.code, response_code::MESSAGE_ILLEGAL, "{name}");
    }

    // Simulate a consumer that resends a received message with all its properties, including those
    // that name lite topics.
    let consumed = "INNER_MULTI_DISPATCH\u{1}%LMQ%$chat$a\u{2}__LITE_TOPIC\u{1}b\u{2}";
    rig.admin.create_topic("plain", 1).await;
    rig.admin.produce("plain", 0, "elsewhere", consumed).await;
    rig.admin.produce("chat", 0, "single", consumed).await;
    let mut body = Vec::new();
    let properties = consumed.as_bytes();
    let inner = BatchMessage {
        flag: 0,
        body: b"batched",
        properties,
    };
    push_batch_message(&mut body, &inner).unwrap();

    let mut batch = send_request("chat", 0, 1, "", &body).with_ext("m", "true");
    batch.code = code::SEND_BATCH_MESSAGE;
    succeed(&rig.admin, batch).await;
    let delayed = "DELAY\u{1}1\u{2}__LITE_TOPIC\u{1}b\u{2}";
    rig.admin.produce("chat", 1, "delayed", delayed).await;
    clock.set_forward(Duration::from_secs(1));
    let client = LiteClient::new(&rig, "G", "one");
    client.sync("COMPLETE_ADD", &["a", "b"]).await;
    assert_eq!(client.consume(3).await, ["single", "batched", "delayed"]);
    assert_eq!(store.max_offset("%LMQ%$chat$a", 0), 0);
    assert_eq!(store.max_offset("%LMQ%$plain$b", 0), 0);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_redelivered_until_it_becomes_a_dead_letter_of_its_group_only() {
    let (rig, clock) = start(&[]).await;
    produce(&rig, &["a0"]).await;
    let client = LiteClient::new(&rig, "G", "one");
    client.sync("PARTIAL_ADD", &["a"]).await;
    let mut popped = client.pop().await;
    produce(&rig, &["a1"]).await;
    let later = || async {
        clock.set_forward(LEASE);
        rig.broker.state.pop_leases.signal().wake();
    };

    for _ in 0..3 {
        let suspend = [("invisibleTime", "3600000"), ("suspend", "true")];
        let change = code::CHANGE_MESSAGE_INVISIBLETIME;
        client.about(change, &popped[0], &suspend).await;
        popped = client.pop_after(&rig, later()).await;
        assert_eq!((bodies(&popped), &*popped[0].count), (vec!["a0"], "0"));
    }

    let again = client.pop_after(&rig, later()).await;
    assert_eq!(
        (bodies(&again), &*again[0].count),
        (vec!["a0"], "0 qo0%0 1")
    );
    assert_eq!(bodies(&client.pop_after(&rig, later()).await), ["a1"]);

    let store = &rig.broker.state.store;
    let (position, ..) = store.query_consume_queue("%DLQ%G", 0, 0, 9).unwrap()[0];
    let dead = store.record_at(position.unsigned_abs()).unwrap().unwrap();
    let dead = records(&dead).next().unwrap().unwrap();
    assert_eq!(dead.body, b"a0");
    assert_eq!(property(&dead, "RETRY_TOPIC").as_deref(), Some("chat"));
    assert_eq!(store.max_offset("%LMQ%$chat$a", 0), 2);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_begins_where_its_option_says() {
    let (rig, clock) = start(&[(lite::RESET_OFFSET_UNSUBSCRIBE, "true")]).await;
    produce(&rig, &["a0", "a1"]).await;
    let between = clock.now_ms() + 1_000;
    clock.set_forward(Duration::from_secs(1));
    produce(&rig, &["a2", "a3"]).await;
    let client = LiteClient::new(&rig, "G", "one");
    let all = ["a0", "a1", "a2", "a3"];

    for (kind, value, first) in [
        ("TAIL_N", 1, 3),
        ("POLICY", 1, 0),
        ("POLICY", 0, 4),
        ("OFFSET", 1, 1),
        ("TIMESTAMP", between, 2),
        ("TAIL_N", 9, 0),
        ("OFFSET", 9, 4),
    ] {
        let option = json!({"type": kind, "value": value});
        assert!(
            client
                .change("PARTIAL_ADD", &["a"], option)
                .await
                .is_success()
        );
        assert_eq!(
            client.consume(4 - first).await,
            all[first..],
            "{kind} {value}"
        );
        assert!(client.gets_nothing().await, "{kind} {value}");
    }

    client.sync("PARTIAL_REMOVE", &["a"]).await;
    assert!(client.gets_nothing().await);
    client.sync("PARTIAL_ADD", &["a"]).await;
    assert_eq!(bodies(&client.pop().await), all);

    // Subscribing at the end of the queue also skips leased messages.
    let end = json!({"type": "POLICY", "value": 2});
    assert!(client.change("PARTIAL_ADD", &["a"], end).await.is_success());
    produce(&rig, &["a4"]).await;
    assert_eq!(client.consume(1).await, ["a4"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newest_subscriber_of_an_exclusive_group_takes_over() {
    let (rig, _) = start(&[(lite::SUB_MODEL, "Exclusive")]).await;
    let old = LiteClient::new(&rig, "G", "old");
    let new = LiteClient::new(&rig, "G", "new");
    produce(&rig, &["a0"]).await;
    old.sync("PARTIAL_ADD", &["a"]).await;
    let held = old.pop().await;
    produce(&rig, &["a1"]).await;
    new.sync("PARTIAL_ADD", &["a"]).await;
    old.connection
        .until_asked(code::NOTIFY_UNSUBSCRIBE_LITE, 1)
        .await;
    let notice = &old.connection.asked(code::NOTIFY_UNSUBSCRIBE_LITE)[0];
    let fields = ["liteTopic", "consumerGroup", "clientId"].map(|name| notice.ext(name));
    assert_eq!(fields, [Some("a"), Some("G"), Some("old")]);
    // The old subscriber subscribes again, as if it had missed the eviction notice. The broker must
    // repeat the notice.
    old.sync("COMPLETE_ADD", &["a"]).await;
    old.connection
        .until_asked(code::NOTIFY_UNSUBSCRIBE_LITE, 2)
        .await;
    let next = new.pop_after(&rig, old.acknowledge(&held)).await;
    assert_eq!(bodies(&next), ["a1"]);
    new.acknowledge(&next).await;
    produce(&rig, &["a2"]).await;
    assert!(old.gets_nothing().await);

    let resets = group_request("G", &[(lite::RESET_OFFSET_EXCLUSIVE, "true")]);
    succeed(&rig.admin, resets).await;
    old.sync("PARTIAL_ADD", &["a"]).await;
    assert_eq!(old.consume(3).await, ["a0", "a1", "a2"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wildcard_group_gets_old_and_new_lite_topics_without_subscriptions() {
    let (rig, _) = start(&[(lite::WILDCARD, "false")]).await;
    produce(&rig, &["a0", "b0"]).await;
    let client = LiteClient::new(&rig, "G", "one");
    let mut old = client.consume(2).await;
    old.sort();
    assert_eq!(old, ["a0", "b0"]);
    let new = client.pop_after(&rig, produce(&rig, &["c0"])).await;
    assert_eq!(bodies(&new), ["c0"]);
    let refused = client.change("PARTIAL_ADD", &["a"], Value::Null).await;
    assert_eq!(refused.code, response_code::ILLEGAL_OPERATION);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_name_the_attribute_or_the_quota() {
    let (rig, _) = start(&[(lite::CLIENT_QUOTA, "2")]).await;
    let state = &rig.broker.state;
    state.update_config(|config| config.max_lite_subscription_count = 3);
    LiteClient::new(&rig, "G", "one")
        .sync("PARTIAL_ADD", &["a", "b"])
        .await;

    for (group, id, names, code, word) in [
        ("G", "one", &["c"][..], 2018, "lite.sub.client.quota"),
        ("G", "two", &["a", "b"], 2018, "maxLiteSubscriptionCount"),
        ("G", "two", &["a b"], 29, "letters"),
        ("unbound", "two", &["a"], 29, "lite.bind.topic=chat"),
    ] {
        let client = LiteClient::new(&rig, group, id);
        let refused = client.change("PARTIAL_ADD", names, Value::Null).await;
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.remark.unwrap().contains(word), "{word}");
    }

    assert_eq!(state.lite_subscriptions.len(), 2);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pull_of_a_lite_topic_obeys_the_settings_of_its_parent() {
    const QUEUE: &str = "%LMQ%$chat$a";
    let rig = TestBroker::builder().config(|config| config.enable_lmq = true);
    let rig = rig.start().await;
    succeed(&rig.admin, parent_request()).await;
    produce(&rig, &["a0", "a1"]).await;
    rig.admin.until_pulled("G", QUEUE, 0, 1).await;

    succeed(&rig.admin, parent_request().with_ext("perm", "2")).await;
    let refused = rig.admin.pull("G", QUEUE, 0, 0).await;
    assert_eq!(refused.code, response_code::NO_PERMISSION);

    let quota = "+quota.messagesOutPerSecond=1";
    succeed(&rig.admin, parent_request().with_ext("attributes", quota)).await;
    let limited = rig.admin.until_pulled("G", QUEUE, 0, 0).await;
    assert_eq!(records(&limited).count(), 1);

    // A pull either carries its own subscription, or relies on the subscription from a heartbeat.
    // As in upstream, the broker checks whether the group is forbidden to read only in the second
    // case. So send a heartbeat first.
    let heartbeat = json!({"clientID": "one", "consumerDataSet": [{
        "groupName": "G",
        "subscriptionDataSet": [{"topic": QUEUE, "subString": "*"}],
    }]});
    let heartbeat = RemotingCommand::request(code::HEART_BEAT).with_body(heartbeat.to_string());
    succeed(&rig.admin, heartbeat).await;
    let forbid = [("group", "G"), ("topic", "chat"), ("readable", "false")];
    succeed(
        &rig.admin,
        request(code::UPDATE_AND_GET_GROUP_FORBIDDEN, &forbid),
    )
    .await;
    let pull = harness::pull_request("G", QUEUE, 0, 0, "", 0).with_ext("sysFlag", "0");
    let refused = rig.admin.send(pull).await;
    assert_eq!(refused.ext("forbiddenType"), Some("5"), "{refused:?}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_lite_topics_are_rescanned_after_the_leases_are_loaded() {
    let (rig, _) = start(&[]).await;
    let state = &rig.broker.state;
    produce(&rig, &["a0"]).await;
    let client = LiteClient::new(&rig, "G", "one");
    client.sync("PARTIAL_ADD", &["a"]).await;
    // Simulate a pop whose lease was lost in a master change. Such a pop leaves no lease behind.
    // But it has cleared the lite topic's ready mark, which says that the topic has messages to
    // deliver.
    state.lite_subscriptions.take_ready(LiteClientKey {
        parent_topic: "chat",
        group: "G",
        client_id: "one",
    });
    state.pop_leases.invalidate();
    assert_eq!(bodies(&client.pop().await), ["a0"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriptions_outlast_a_restart_but_not_their_client() {
    let (rig, _) = start(&[]).await;
    produce(&rig, &["a0", "b0"]).await;
    let client = LiteClient::new(&rig, "G", "one");
    client.sync("PARTIAL_ADD", &["a", "b"]).await;
    let popped = client.pop().await;
    client.acknowledge(&popped[..1]).await;
    produce(&rig, &["a1", "b1"]).await;

    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder().directory(rig.stop().await);
    let rig = rig.config(|config| config.lite_subscription_check_timeout_mills = 86_400_000);
    let rig = rig.clock(Arc::clone(&clock)).start().await;
    let client = LiteClient::new(&rig, "G", "one");
    assert_eq!(client.consume(1).await, ["a1"]);
    client.acknowledge(&popped[1..]).await;
    assert_eq!(client.consume(1).await, ["b1"]);
    eventually("the subscriptions expire", async || {
        // Advance the clock on every attempt, because advancing it once may not be enough. Another
        // thread loads the leases and then restarts the clients' timeouts. That restart may come
        // after the first attempt.
        clock.freeze(Duration::from_hours(25));
        rig.broker.state.pop_leases.signal().wake();
        rig.broker.state.lite_subscriptions.is_empty()
    })
    .await;
    rig.stop().await;
}

#[tokio::test]
async fn beyond_the_limit_of_offsets_a_group_keeps_its_lite_topics_and_gets_no_others() {
    let (rig, _) = start(&[]).await;
    let set_limit = async |limit: i32| {
        let line = format!("maxLmqConsumerOffsets={limit}");
        let response = rig.admin.with_body(code::UPDATE_BROKER_CONFIG, line).await;
        assert!(response.is_success(), "{response:?}");
    };
    set_limit(1).await;
    produce(&rig, &["a0", "a1", "b0", "b1"]).await;
    let client = LiteClient::new(&rig, "G", "c");
    let second = json!({"type": "OFFSET", "value": 1});
    let first_topic = client.change("PARTIAL_ADD", &["a"], second.clone()).await;
    assert!(first_topic.is_success(), "{first_topic:?}");
    let popped = client.pop().await;
    assert_eq!(bodies(&popped), ["a1"]);

    let seek = client.change("PARTIAL_ADD", &["b"], second).await;
    for refused in [seek, client.request_pop("0", "").await] {
        let remark = refused.remark.unwrap_or_default();
        assert!(remark.contains("maxLmqConsumerOffsets"), "{remark}");
    }
    client.about(code::ACK_MESSAGE, &popped[0], &[]).await;
    produce(&rig, &["a2"]).await;
    assert_eq!(bodies(&client.pop().await), ["a2"]);
    set_limit(2).await;
    assert_eq!(bodies(&client.pop().await), ["b0", "b1"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_wakes_a_pop_among_thousands_of_subscribers() {
    let (rig, _) = start(&[]).await;
    let client = LiteClient::new(&rig, "G", "waiting");
    client.sync("PARTIAL_ADD", &["a"]).await;
    assert!(client.gets_nothing().await);

    let rules = broker_core::lite::LiteSubscriptionRules {
        client_quota: 1,
        broker_quota: usize::MAX,
        ..Default::default()
    };
    let names = ["a".to_owned()].into();
    let subscriptions = &rig.broker.state.lite_subscriptions;
    for number in 0..3_000 {
        let key = LiteClientKey {
            parent_topic: "chat",
            group: "G",
            client_id: &number.to_string(),
        };
        let action = lite::LiteSubscriptionAction::PartialAdd;
        subscriptions
            .change(key, action, &names, rules, |_| true, 0)
            .unwrap();
    }

    let messages = client.pop_after(&rig, produce(&rig, &["a1"])).await;
    assert_eq!(bodies(&messages), ["a1"]);
    rig.stop().await;
}
