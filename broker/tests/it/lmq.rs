//! Tests light queues (`%LMQ%…`). A message appears in its normal queue, and also in each light
//! queue that its properties name.

use broker::BrokerConfig;
use harness::{RecordingClient, TestBroker, eventually, pull_request, send_request, start_broker};
use protocol::message::{BatchMessage, push_batch_message, records};
use protocol::{json, request_code as code, response_code};

use crate::admin::support::property;
use crate::ha::support::{level, master, points_at, same_queues, slave};

const ALL: &str = "%LMQ%mqtt%all";
const ODD: &str = "%LMQ%mqtt%odd";
/// The consumer group of an MQTT client.
const DEVICE: &str = "%LMQ%GID@@@device";
const DEVICE_QUEUE: &str = "%LMQ%p2p%GID@@@device";

fn light(config: &mut BrokerConfig) {
    config.enable_lmq = true;
    config.enable_multi_dispatch = true;
}

fn named(names: &[&str]) -> String {
    format!("INNER_MULTI_DISPATCH\u{1}{}\u{2}", names.join(","))
}

async fn fill(admin: &RecordingClient, messages: usize) {
    for n in 0..messages {
        let names = if n % 2 == 0 {
            vec![ALL]
        } else {
            vec![ODD, ALL]
        };
        admin.produce("T", 0, &n.to_string(), &named(&names)).await;
    }
}

/// Returns the message bodies in a light queue. Each body comes with the queue offsets that are
/// listed in the message's properties.
async fn content(admin: &RecordingClient, topic: &str) -> Vec<(String, String)> {
    let mut content = Vec::new();
    loop {
        let next = i64::try_from(content.len()).unwrap();
        let response = admin.pull("%LMQ%reader", topic, 0, next).await;
        if response.code != 0 {
            return content;
        }
        for record in records(&response.body) {
            let record = record.unwrap();
            let body = String::from_utf8(record.body.to_vec()).unwrap();
            let offsets = property(&record, "INNER_MULTI_QUEUE_OFFSET").unwrap();
            content.push((body, offsets));
        }
    }
}

fn odd(messages: usize) -> Vec<(String, String)> {
    (0..messages)
        .filter(|n| n % 2 == 1)
        .map(|n| (n.to_string(), format!("{},{n}", n / 2)))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_for_too_many_light_queues_is_refused_as_a_whole() {
    const QUEUES_PER_MESSAGE: usize = 64;
    let rig = TestBroker::start_with(light).await;
    rig.admin.create_topic("T", 1).await;
    let batch = |message_count: usize, queue_count: usize| {
        let mut queues = (0..queue_count).cycle().map(|n| format!("%LMQ%{n}"));
        let mut body = Vec::new();
        for _ in 0..message_count {
            let names: Vec<String> = queues.by_ref().take(QUEUES_PER_MESSAGE).collect();
            let properties = named(&[names.join(",").as_str()]);
            let message = BatchMessage {
                flag: 0,
                body: b"x",
                properties: properties.as_bytes(),
            };
            push_batch_message(&mut body, &message).unwrap();
        }

        let mut request = send_request("T", 0, 1, "", &body).with_ext("m", "true");
        request.code = code::SEND_BATCH_MESSAGE;
        request
    };

    // The first batch has one queue too many, and the second has too many entries.
    for request in [batch(65, 4_097), batch(257, QUEUES_PER_MESSAGE)] {
        let response = rig.admin.send(request).await;
        assert_eq!(response.code, response_code::MESSAGE_ILLEGAL);
    }
    assert!(content(&rig.admin, "%LMQ%0").await.is_empty());

    let response = rig.admin.send(batch(256, 4_096)).await;
    assert!(response.is_success(), "{response:?}");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_in_each_queue_that_it_names_also_after_a_loss_of_the_queues() {
    let rig = TestBroker::start_with(light).await;
    rig.admin.create_topic("T", 1).await;
    fill(&rig.admin, 25).await;
    assert_eq!(content(&rig.admin, ODD).await, odd(25));
    assert_eq!(content(&rig.admin, ALL).await.len(), 25);
    let offset = async |admin: &RecordingClient, request, topic| {
        let fields = [("topic", topic), ("queueId", "0")];
        let response = admin.ok(request, &fields).await;
        response.ext("offset").unwrap().to_owned()
    };
    assert_eq!(offset(&rig.admin, code::GET_MAX_OFFSET, ODD).await, "12");
    assert_eq!(offset(&rig.admin, code::GET_MIN_OFFSET, ODD).await, "0");
    assert!(rig.broker.state.metadata.topics.table().get(ODD).is_none());

    // A message wakes the long polls on every light queue that it is sent to.
    let odd_client = rig.client();
    let all_client = rig.client();
    let polls = [(&odd_client, ODD, 12), (&all_client, ALL, 25)];
    let [first, second] = polls.map(|(client, topic, next)| {
        client.send(pull_request("%LMQ%reader", topic, 0, next, "*", 20_000))
    });
    let held = &rig.broker.state.suspended_polls;
    let send = async {
        eventually("both polls to wait", async || held.len() == 2).await;
        rig.admin.produce("T", 0, "25", &named(&[ODD, ALL])).await;
    };
    let (first, second, ()) = tokio::join!(first, second, send);
    for response in [first, second] {
        assert_eq!(records(&response.body).count(), 1, "{:?}", response.remark);
    }

    // In the list of light queues, names with a slash are skipped, and duplicate names are ignored.
    // A message that is sent to a retry topic is not added to its light queues again.
    let names = named(&["%LMQ%a/b", ODD, "plain", ODD]);
    rig.admin.produce("T", 0, "last", &names).await;
    let expected = ("last".to_owned(), "0,13,0,0".to_owned());
    assert_eq!(content(&rig.admin, ODD).await.last(), Some(&expected));
    rig.admin.create_group("G").await;
    rig.admin
        .produce("%RETRY%G", 0, "retry", &named(&[ODD]))
        .await;
    assert_eq!(offset(&rig.admin, code::GET_MAX_OFFSET, ODD).await, "14");

    let directory = rig.stop().await;
    std::fs::remove_dir_all(directory.path().join("store/lightqueues")).unwrap();
    let rig = TestBroker::builder()
        .directory(directory)
        .config(light)
        .start()
        .await;
    let found = content(&rig.admin, ODD).await;
    assert_eq!((found.len(), found.last()), (14, Some(&expected)));
    rig.admin.produce("T", 0, "next", &named(&[ODD])).await;
    assert_eq!(offset(&rig.admin, code::GET_MAX_OFFSET, ODD).await, "15");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_are_kept_as_upstream_does_and_stay_when_the_key_changes() {
    let rig = TestBroker::start_with(light).await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    fill(&rig.admin, 9).await;
    let commit = async |admin: &RecordingClient, group, topic, offset| {
        let fields = [
            ("consumerGroup", group),
            ("topic", topic),
            ("queueId", "0"),
            ("commitOffset", offset),
        ];
        admin.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
    };
    commit(&rig.admin, "%LMQ%reader", ODD, "3").await;
    commit(&rig.admin, DEVICE, DEVICE_QUEUE, "0").await;
    commit(&rig.admin, "G", DEVICE_QUEUE, "0").await;
    commit(&rig.admin, "G", "T", "5").await;

    let directory = rig.stop().await;
    let text = std::fs::read(directory.path().join("store/config/lmqConsumerOffset.json")).unwrap();
    let file = json::parse(&text).unwrap();
    assert_eq!(file["lmqOffsetTable"]["%LMQ%mqtt%odd@%LMQ%reader"], 3);
    assert_eq!(file["offsetTable"]["T@G"]["0"], 5);

    let committed = async |admin: &RecordingClient, group, topic| {
        let fields = [("consumerGroup", group), ("topic", topic), ("queueId", "0")];
        let response = admin.ok(code::QUERY_CONSUMER_OFFSET, &fields).await;
        response.ext("offset").unwrap().to_owned()
    };
    let rig = TestBroker::builder()
        .directory(directory)
        .config(light)
        .start()
        .await;
    assert_eq!(committed(&rig.admin, "%LMQ%reader", ODD).await, "3");

    let offsets = &rig.broker.state.metadata.offsets;
    for group in [DEVICE, "G"] {
        assert_eq!(offsets.query(group, DEVICE_QUEUE, 0), Some(0), "{group}");
    }
    let rig = TestBroker::builder()
        .directory(rig.stop().await)
        .start()
        .await;
    assert_eq!(committed(&rig.admin, "G", "T").await, "5");

    // With light queues disabled, a `%LMQ%` name has no special meaning.
    assert_ne!(rig.admin.pull("G", ODD, 0, 0).await.code, 0);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_names_too_many_new_queues_is_refused() {
    let rig = TestBroker::start_with(|config| {
        light(config);
        config.enable_lmq_quota = true;
        config.max_lmq_consume_queue_num = 2;
    })
    .await;
    rig.admin.create_topic("T", 1).await;
    fill(&rig.admin, 4).await;
    let further = send_request("T", 0, 1, &named(&[ODD, "%LMQ%third"]), b"x");
    let response = rig.admin.send(further).await;
    let exceeded = protocol::response_code::LMQ_QUOTA_EXCEEDED;
    assert_eq!(response.code, exceeded, "{:?}", response.remark);
    assert_eq!(rig.broker.state.store.max_offset("T", 0), 4);
    assert_ne!(rig.admin.pull("G", "%LMQ%third", 0, 0).await.code, 0);
    fill(&rig.admin, 2).await;
    assert_eq!(content(&rig.admin, ODD).await.len(), 3);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_has_the_same_light_queues() {
    let dir = tempfile::tempdir().unwrap();
    let with = |mut config: BrokerConfig| {
        light(&mut config);
        config
    };
    let master = start_broker(with(master(dir.path(), "ASYNC_MASTER"))).await;
    let slave = start_broker(with(slave(dir.path(), 1))).await;
    points_at(&slave, &master);
    fill(&RecordingClient::of(&master), 30).await;
    eventually("the slave to have everything", async || {
        level(&master, &slave)
    })
    .await;
    same_queues(&master, &slave);
    assert_eq!(slave.state.store.max_offset(ODD, 0), 15);
    slave.shutdown().await;
    master.shutdown().await;
}
