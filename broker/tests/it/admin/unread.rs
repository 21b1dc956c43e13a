//! Tests the query for a broker's unread messages. The operator uses this query before it removes a
//! broker group.

use harness::{RecordingClient, TestBroker, send_request};
use protocol::body::MessageModel;
use protocol::message::{BatchMessage, push_batch_message};
use protocol::{request_code as code, response_code};
use serde_json::{Value, json};

use super::support::consumer;
use crate::support::metric;

/// Queries the unread messages. Retries, because a master that has just started must first load its
/// delayed messages and open transactions.
async fn unread(client: &RecordingClient) -> Value {
    loop {
        let response = client.call(code::GET_UNREAD_MESSAGES, &[]).await;
        if response.code == response_code::SUCCESS {
            return serde_json::from_slice(&response.body).unwrap();
        }
        assert!(response.remark.unwrap().contains("still reading"));
        tokio::task::yield_now().await;
    }
}

fn one(group: &str, messages: i64, online: bool) -> Value {
    json!([{"group": group, "messages": messages, "online": online}])
}

#[tokio::test]
async fn unread_messages_are_reported_with_their_groups() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.create_topic("nobody", 1).await;
    let empty = unread(&rig.admin).await;
    assert_eq!(
        (&empty["groups"], &empty["topics"]),
        (&json!([]), &json!({}))
    );

    let member = RecordingClient::of(&rig.broker);
    member.heartbeat(&consumer("c", "G", &["T"])).await;
    for queue in [0, 0, 1] {
        rig.admin.produce("T", queue, "x", "").await;
    }
    rig.admin.produce("nobody", 0, "x", "").await;
    rig.admin.produce("%DLQ%G", 0, "x", "").await;
    rig.admin
        .produce("T", 0, "later", "DELAY\u{1}18\u{2}")
        .await;
    let told = unread(&rig.admin).await;
    assert_eq!(told["groups"], one("G", 3, true));
    assert_eq!(told["topics"], json!({"%DLQ%G": 1, "nobody": 1}));
    assert_eq!((&told["delayed"], &told["half"]), (&json!(1), &json!(0)));
    assert!(told["quietMs"].is_i64());

    // The consumer group commits its offset for the first queue, and then goes offline.
    let committed = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        ("commitOffset", "2"),
    ];
    member.ok(code::UPDATE_CONSUMER_OFFSET, &committed).await;
    let gone = [("clientID", "c"), ("consumerGroup", "G")];
    member.ok(code::UNREGISTER_CLIENT, &gone).await;
    assert_eq!(unread(&rig.admin).await["groups"], one("G", 1, false));

    // Reducing a topic's queue count hides its other queues. Messages in those hidden queues still
    // count as unread.
    rig.admin.create_topic("nobody", 2).await;
    rig.admin.produce("nobody", 1, "x", "").await;
    for topic in ["T", "nobody"] {
        rig.admin.create_topic(topic, 1).await;
    }
    let told = unread(&rig.admin).await;
    assert_eq!(told["groups"], one("G", 1, false));
    assert_eq!(told["topics"]["nobody"], 2);
    rig.stop().await;
}

#[tokio::test]
async fn a_slave_leaves_the_unread_report_to_its_master() {
    let rig = TestBroker::start_with(|config| {
        config.broker_id = 1;
        config.broker_role = config::broker::BrokerRole::Slave;
    })
    .await;
    let response = rig.admin.call(code::GET_UNREAD_MESSAGES, &[]).await;
    assert_ne!(response.code, response_code::SUCCESS);
    rig.stop().await;
}

async fn commit(client: &RecordingClient, group: &str, topic: &str) {
    let fields = [
        ("consumerGroup", group),
        ("topic", topic),
        ("queueId", "0"),
        ("commitOffset", "3"),
    ];
    client.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
}

/// A broker with ten messages in `T`, and the empty topic `other`.
async fn ten_messages() -> TestBroker {
    let rig = TestBroker::start().await;
    for topic in ["T", "other"] {
        rig.admin.create_topic(topic, 1).await;
    }
    for _ in 0..10 {
        rig.admin.produce("T", 0, "x", "").await;
    }
    rig
}

/// Returns the lag of a group in `T` from four sources: the group's statistics, the broker's
/// statistics, the metrics, and the operator's query.
async fn lags(rig: &TestBroker, group: &str) -> [i64; 4] {
    let lag = |stats: &Value| -> i64 {
        let queues = stats["offsetTable"].as_object().unwrap().values();
        let number = |offsets: &Value, name| offsets[name].as_i64().unwrap();
        let lag = |offsets| number(offsets, "brokerOffset") - number(offsets, "consumerOffset");
        queues.map(lag).sum()
    };
    let admin = &rig.admin;
    let fields = [("consumerGroup", group)];
    let own = admin.ok_json(code::GET_CONSUME_STATS, &fields).await;
    let all = admin.ok_json(code::GET_BROKER_CONSUME_STATS, &[]).await;
    let all = all["consumeStatsList"].as_array().unwrap().iter();
    let all = all.filter_map(|groups| groups[group].as_array()).flatten();
    let labels = [&*format!("consumer_group=\"{group}\""), "topic=\"T\""];
    let metrics = rig.broker.metrics();
    let measured = metric(&metrics, "rocketmq_consumer_lag_messages", &labels);
    let told = unread(admin).await;
    let mut told = told["groups"].as_array().unwrap().iter();
    let told = told.find(|one| one["group"] == group);
    [
        lag(&own),
        all.map(lag).sum(),
        measured.unwrap_or(0.0) as i64,
        told.map_or(0, |one| one["messages"].as_i64().unwrap()),
    ]
}

/// Returns two answers: whether the group is listed among the readers of `T`, and whether `T` is
/// listed among the topics of the group.
async fn is_listed_as_reader(rig: &TestBroker, group: &str) -> [bool; 2] {
    let admin = &rig.admin;
    let fields = [("topic", "T"), ("group", group)];
    let groups = admin
        .ok_json(code::QUERY_TOPIC_CONSUME_BY_WHO, &fields)
        .await;
    let topics = admin.ok_json(code::QUERY_TOPICS_BY_CONSUMER, &fields).await;
    [(&groups["groupList"], group), (&topics["topicList"], "T")]
        .map(|(list, name)| list.as_array().unwrap().contains(&json!(name)))
}

#[tokio::test]
async fn statistics_metrics_and_the_operator_agree_on_what_a_group_reads() {
    enum Step {
        /// The member with this index sends a heartbeat with these subscriptions.
        Heartbeat(usize, &'static [&'static str]),
        /// The member with this index sends a heartbeat that subscribes to `T` in broadcasting
        /// mode.
        Broadcast(usize),
        Leave(usize),
        Commit,
        Pull,
    }

    use Step::{Broadcast, Commit, Heartbeat, Leave, Pull};
    let none: &[&str] = &[];
    let own: &[&str] = &["T"];
    let other: &[&str] = &["other"];
    let cases: [(&str, &[Step], i64); 17] = [
        ("uncommitted", &[Heartbeat(0, none), Pull], 10),
        ("offline", &[Commit], 7),
        ("subscribes", &[Commit, Heartbeat(0, own)], 7),
        ("assigns", &[Commit, Heartbeat(0, none)], 7),
        ("retries", &[Commit, Heartbeat(0, &["%RETRY%retries"])], 7),
        (
            "mixed",
            &[Commit, Heartbeat(0, none), Heartbeat(1, other)],
            7,
        ),
        (
            "differs",
            &[Commit, Heartbeat(0, own), Heartbeat(1, other)],
            7,
        ),
        (
            "commits",
            &[Heartbeat(0, other), Commit, Heartbeat(0, other)],
            7,
        ),
        ("pulls", &[Commit, Heartbeat(0, other), Pull], 7),
        ("left", &[Commit, Heartbeat(0, other), Leave(0)], 7),
        (
            "broadcasts-too",
            &[Commit, Heartbeat(0, own), Broadcast(1)],
            7,
        ),
        ("broadcasts-now", &[Commit, Broadcast(1)], 7),
        (
            "has-broadcast",
            &[Commit, Heartbeat(0, own), Broadcast(1), Leave(1)],
            7,
        ),
        (
            "has-assigned",
            &[Heartbeat(0, none), Commit, Heartbeat(0, other)],
            0,
        ),
        ("restarted", &[Commit, Heartbeat(0, other)], 0),
        (
            "unsubscribed",
            &[Heartbeat(0, own), Commit, Heartbeat(0, other)],
            0,
        ),
        (
            "replaced",
            &[
                Heartbeat(0, own),
                Heartbeat(1, other),
                Commit,
                Leave(0),
                Heartbeat(1, other),
            ],
            0,
        ),
    ];

    let rig = ten_messages().await;
    let mut wrong = Vec::new();
    for (group, steps, expected) in cases {
        rig.admin.create_group(group).await;
        let members = [("a", rig.client()), ("b", rig.client())];
        for step in steps {
            match *step {
                Heartbeat(at, topics) => {
                    let (id, member) = &members[at];
                    member.heartbeat(&consumer(id, group, topics)).await;
                }
                Broadcast(at) => {
                    let (id, member) = &members[at];
                    let mut heartbeat = consumer(id, group, own);
                    heartbeat.consumer_data_set[0].message_model = MessageModel::Broadcasting;
                    member.heartbeat(&heartbeat).await;
                }
                Leave(at) => {
                    let (id, member) = &members[at];
                    let fields = [("clientID", *id), ("consumerGroup", group)];
                    member.ok(code::UNREGISTER_CLIENT, &fields).await;
                }
                Commit => commit(&members[0].1, group, "T").await,
                Pull => drop(members[0].1.until_pulled(group, "T", 0, 3).await),
            }
        }

        let found = lags(&rig, group).await;
        if found != [expected; 4] {
            wrong.push(format!("{group}: {found:?}"));
        }
        if expected > 0 && is_listed_as_reader(&rig, group).await != [true; 2] {
            wrong.push(format!("{group}: not listed"));
        }
    }

    assert!(wrong.is_empty(), "{wrong:?}");
    rig.stop().await;
}

#[tokio::test]
async fn messages_are_unread_until_a_group_has_committed_them() {
    let rig = ten_messages().await;
    let member = rig.client();
    member.heartbeat(&consumer("c", "G", &["T"])).await;
    member.until_pulled("G", "T", 0, 0).await;
    assert_eq!(unread(&rig.admin).await["groups"], one("G", 10, true));

    // When the last group unsubscribes from a topic, the topic's remaining messages are reported as
    // having no reader.
    commit(&member, "G", "T").await;
    member.heartbeat(&consumer("c", "G", &["other"])).await;
    let told = unread(&rig.admin).await;
    assert_eq!(
        (&told["groups"], &told["topics"]),
        (&json!([]), &json!({"T": 7}))
    );
    rig.stop().await;
}

#[tokio::test]
async fn a_consumer_with_assigned_queues_may_restart_before_its_first_commit() {
    let rig = ten_messages().await;
    let member = rig.client();
    let heartbeat = consumer("c", "G", &[]);
    member.heartbeat(&heartbeat).await;
    member.until_pulled("G", "T", 0, 0).await;
    let fields = [("clientID", "c"), ("consumerGroup", "G")];
    member.ok(code::UNREGISTER_CLIENT, &fields).await;
    member.heartbeat(&heartbeat).await;
    assert_eq!(unread(&rig.admin).await["groups"], one("G", 10, true));
    rig.stop().await;
}

#[tokio::test]
async fn a_queue_without_an_offset_counts_as_unread_while_its_group_is_offline() {
    let rig = ten_messages().await;
    rig.admin.create_group("G").await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.produce("T", 1, "x", "").await;
    commit(&rig.admin, "G", "T").await;
    assert_eq!(lags(&rig, "G").await, [8; 4]);
    rig.stop().await;
}

#[tokio::test]
async fn a_group_that_only_broadcasts_has_no_unread_messages() {
    let rig = ten_messages().await;
    let member = rig.client();
    let mut heartbeat = consumer("c", "G", &["T"]);
    heartbeat.consumer_data_set[0].message_model = MessageModel::Broadcasting;
    member.heartbeat(&heartbeat).await;
    member.until_pulled("G", "T", 0, 0).await;
    assert_eq!(unread(&rig.admin).await["groups"], json!([]));
    rig.stop().await;
}

#[tokio::test]
async fn a_queue_that_takes_no_more_messages_still_has_its_lag() {
    let rig = ten_messages().await;
    rig.admin.create_group("G").await;
    commit(&rig.admin, "G", "T").await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.produce("T", 1, "x", "").await;
    let fields = [
        ("consumerGroup", "G"),
        ("topic", "T"),
        ("queueId", "1"),
        ("commitOffset", "0"),
    ];
    rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;

    let fields = [
        ("topic", "T"),
        ("readQueueNums", "2"),
        ("writeQueueNums", "1"),
        ("perm", "6"),
        ("defaultTopic", "TBW102"),
    ];
    rig.admin.ok(code::UPDATE_AND_CREATE_TOPIC, &fields).await;
    assert_eq!(lags(&rig, "G").await, [8; 4]);

    let fields = [("topic", "T"), ("group", "G")];
    let spans = rig
        .admin
        .ok_json(code::QUERY_CONSUME_TIME_SPAN, &fields)
        .await;
    assert_eq!(spans["consumeTimeSpanSet"].as_array().unwrap().len(), 2);
    rig.stop().await;
}

#[tokio::test]
async fn messages_with_other_tags_are_no_lag_but_a_scale_in_waits_for_them() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    let member = RecordingClient::of(&rig.broker);
    let produce = async |tag: &str, count| {
        for _ in 0..count {
            rig.admin
                .produce("T", 0, "x", &format!("TAGS\u{1}{tag}\u{2}"))
                .await;
        }
    };
    let mut heartbeat = consumer("c", "G", &["T"]);
    heartbeat.consumer_data_set[0].subscription_data_set[0].sub_string = "paid || sent".to_owned();
    member.heartbeat(&heartbeat).await;
    produce("viewed", 43).await;
    commit(&member, "G", "T").await;
    assert_eq!(lags(&rig, "G").await, [0, 0, 0, 40]);
    let age = "rocketmq_consumer_lag_latency_milliseconds";
    assert_eq!(
        metric(&rig.broker.metrics(), age, &["topic=\"T\""]),
        Some(0.0)
    );
    let names = [("topic", "T"), ("group", "G")];
    let spans = rig
        .admin
        .ok_json(code::QUERY_CONSUME_TIME_SPAN, &names)
        .await;
    assert_eq!(spans["consumeTimeSpanSet"][0]["delayTime"], 0);

    for (tag, count) in [("paid", 2), ("viewed", 5), ("sent", 1)] {
        produce(tag, count).await;
    }
    // Three messages match the group's tags. Apache's tools compute the lag by subtracting offsets,
    // so they report eight: they also count the five other messages that lie between the matching
    // ones.
    assert_eq!(lags(&rig, "G").await, [8, 8, 3, 48]);
    let address = rig.broker.state.node.listen_address().to_string();
    let stats = harness::admin_client("")
        .consume_stats(&address, "G", None)
        .await;
    assert_eq!(admin::consumer_lag(&stats.unwrap()), 3);

    // Once the member has left, all 48 messages count as lag, because the next member may subscribe
    // to all tags.
    let gone = [("clientID", "c"), ("consumerGroup", "G")];
    member.ok(code::UNREGISTER_CLIENT, &gone).await;
    assert_eq!(lags(&rig, "G").await, [48; 4]);
    rig.stop().await;
}

#[tokio::test]
async fn a_long_run_of_other_tags_is_no_lag_and_hides_no_wanted_message() {
    let rig =
        TestBroker::start_with(|config| config.mapped_file_size_consume_queue = 2_000_000).await;
    let member = RecordingClient::of(&rig.broker);
    let mut heartbeat = consumer("c", "G", &["T"]);
    heartbeat.consumer_data_set[0].subscription_data_set[0].sub_string = "paid".to_owned();
    let fill = async |tag: &str, thousands| {
        rig.admin.create_topic("T", 1).await;
        let properties = format!("TAGS\u{1}{tag}\u{2}");
        let mut body = Vec::new();
        let message = BatchMessage {
            flag: 0,
            body: b"x",
            properties: properties.as_bytes(),
        };
        (0..1_000).for_each(|_| push_batch_message(&mut body, &message).unwrap());
        let mut batch = send_request("T", 0, 1, "", &body);
        batch.code = code::SEND_BATCH_MESSAGE;
        for _ in 0..thousands {
            let response = rig.admin.send(batch.clone()).await;
            assert_eq!(response.code, response_code::SUCCESS);
        }
        member.heartbeat(&heartbeat).await;
        commit(&member, "G", "T").await;
    };
    let scrape = |name| metric(&rig.broker.metrics(), name, &["topic=\"T\""]).unwrap();
    let lag = || scrape("rocketmq_consumer_lag_messages");

    // One metrics scrape reads at most 20,000 entries of a queue. So matching messages behind a
    // long run of other messages may be found only by a later scrape.
    fill("viewed", 70).await;
    assert_eq!(lag(), 0.0);
    assert_eq!(scrape("rocketmq_consumer_lag_latency_milliseconds"), 0.0);
    fill("paid", 1).await;
    assert_eq!([lag(), lag()], [0.0, 1_000.0]);
    fill("paid", 40).await;
    assert_eq!(lag(), 41_000.0);

    rig.admin
        .ok(code::DELETE_TOPIC_IN_BROKER, &[("topic", "T")])
        .await;
    fill("paid", 70).await;
    assert_eq!(lag(), 69_997.0);
    rig.stop().await;
}

#[tokio::test]
async fn messages_in_light_queues_count_as_unread_until_they_are_consumed() {
    let rig = TestBroker::start_with(|config| {
        config.enable_lmq = true;
        config.enable_multi_dispatch = true;
    })
    .await;
    rig.admin.create_group("inbox").await;
    for _ in 0..10 {
        let queues = "INNER_MULTI_DISPATCH\u{1}%LMQ%a,%LMQ%b\u{2}";
        rig.admin.produce("T", 0, "x", queues).await;
    }
    let told = unread(&rig.admin).await;
    assert_eq!(told["topics"], json!({"T": 10, "%LMQ%": 20}));

    commit(&rig.admin, "inbox", "%LMQ%a").await;
    let told = unread(&rig.admin).await;
    assert_eq!(told["groups"], one("inbox", 7, false));
    assert_eq!(told["topics"]["%LMQ%"], 10);

    // A consumer group whose name starts with `%LMQ%` can be used without creating it first.
    commit(&rig.admin, "%LMQ%device", "%LMQ%b").await;
    let told = unread(&rig.admin).await;
    assert_eq!(told["groups"][0], one("%LMQ%device", 7, false)[0]);
    assert_eq!(told["topics"], json!({"T": 10}));
    rig.stop().await;
}

#[tokio::test]
async fn delayed_messages_count_as_unread_although_the_settings_no_longer_allow_them() {
    let rig = TestBroker::start().await;
    for delay in ["DELAY\u{1}18\u{2}", "TIMER_DELAY_SEC\u{1}3600\u{2}"] {
        rig.admin.produce("T", 0, "later", delay).await;
    }
    // A timer message counts twice from its indexing until the progress is saved.
    harness::eventually("both messages count once", async || {
        unread(&rig.admin).await["delayed"] == 2
    })
    .await;

    let builder = TestBroker::builder().directory(rig.stop().await);
    let builder = builder.config(|config| {
        config.message_delay_level = "1h 2h".to_owned();
        config.timer_wheel_enable = false;
    });
    let rig = builder.start().await;
    let told = unread(&rig.admin).await;
    assert_eq!(told["delayed"], 1);
    assert_eq!(told["topics"], json!({"rmq_sys_wheel_timer": 1}));
    rig.stop().await;
}

#[tokio::test]
async fn lite_topics_count_as_unread_although_an_ordinary_group_has_read_their_parent() {
    let rig = TestBroker::start().await;
    let created = rig.admin.send(crate::lite::parent_request()).await;
    assert!(created.is_success());
    rig.admin.create_group("archive").await;
    for _ in 0..3 {
        let lite_topic = "__LITE_TOPIC\u{1}a\u{2}";
        rig.admin.produce("chat", 0, "x", lite_topic).await;
    }
    commit(&rig.admin, "archive", "chat").await;

    let told = unread(&rig.admin).await;
    assert_eq!(told["groups"], json!([]));
    assert_eq!(told["topics"], json!({"chat": 3}));
    rig.stop().await;
}
