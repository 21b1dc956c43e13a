//! Tests of static topics, in which each logical queue maps to a physical queue with another id.

use std::fs;

use broker::{Broker, BrokerSettings};
use harness::{
    RecordingClient, TestBroker, TestCluster, eventually, pull_request, request, send_request,
    start_broker,
};
use protocol::message::records;
use protocol::{RemotingCommand, json, request_code as code, response_code};

use crate::ha::support::{master, points_at, slave};

/// Returns the queue mapping of the topic `S`, in the format that Java writes. The topic has six
/// logical queues. The queues that are listed in `logical` map to the physical queues 0, 1 and so
/// on.
pub(crate) fn mapping(broker: &str, epoch: i64, logical: &[i32]) -> String {
    let queue = |(physical, logical): (usize, &i32)| {
        format!(
            r#"{logical}:[{{"bname":"{broker}","endOffset":-1,"gen":0,"logicOffset":0,"queueId":{physical},"startOffset":0,"timeOfEnd":-1,"timeOfStart":-1}}]"#
        )
    };
    let queues: Vec<String> = logical.iter().enumerate().map(queue).collect();
    format!(
        r#"{{"bname":"{broker}","currIdMap":{{}},"dirty":false,"epoch":{epoch},"hostedQueues":{{{}}},"scope":"__global__","topic":"S","totalQueues":6}}"#,
        queues.join(",")
    )
}

/// Like [`mapping`], but each queue has been moved to this broker from another broker.
fn remapped(epoch: i64, logical: &[i32]) -> String {
    let before = r#"[{"bname":"broker-b","endOffset":7,"gen":0,"queueId":0},{"#;
    mapping("broker-a", epoch, logical).replace("[{", before)
}

fn topic_request(code: i32, queues: &str) -> RemotingCommand {
    let fields = [
        ("topic", "S"),
        ("readQueueNums", queues),
        ("writeQueueNums", queues),
        ("perm", "6"),
    ];
    request(code, &fields)
}

pub(crate) async fn create(
    client: &RecordingClient,
    queues: &str,
    mapping: String,
) -> RemotingCommand {
    let request = topic_request(code::UPDATE_AND_CREATE_STATIC_TOPIC, queues);
    client.send(request.with_body(mapping)).await
}

pub(crate) fn queues_of(broker: &Broker) -> Option<Vec<(i32, i32)>> {
    let topic = broker.state.metadata.topics.get("S")?;
    Some(topic.config.mapping_detail.as_ref()?.queues().collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_ids_in_requests_are_logical_by_default() {
    let rig = TestBroker::start().await;
    let client = &rig.admin;
    let state = &rig.broker.state;
    client.create_group("G").await;
    let created = create(client, "2", mapping("broker-a", 1, &[1, 3])).await;
    assert_eq!(created.code, 0, "{:?}", created.remark);
    for (asked, answered) in [(3, "3"), (3, "3"), (-1, "1")] {
        let sent = client.send(send_request("S", asked, 4, "", b"x")).await;
        assert_eq!(sent.ext("queueId"), Some(answered), "{:?}", sent.remark);
    }
    assert_eq!([0, 1].map(|id| state.store.max_offset("S", id)), [1, 2]);
    assert_eq!(records(&client.pull("G", "S", 3, 0).await.body).count(), 2);
    let physical = pull_request("G", "S", 1, 0, "*", 0).for_physical_queue();
    assert_eq!(records(&client.send(physical).await.body).count(), 2);

    let of_queue = |code, queue_id| {
        let fields = [
            ("consumerGroup", "G"),
            ("topic", "S"),
            ("queueId", queue_id),
            ("commitOffset", "2"),
            ("timestamp", "99999999999999"),
        ];
        request(code, &fields)
    };
    client
        .send(of_queue(code::UPDATE_CONSUMER_OFFSET, "3"))
        .await;
    assert_eq!(state.metadata.offsets.query("G", "S", 1), Some(2));
    for code in [
        code::QUERY_CONSUMER_OFFSET,
        code::GET_MAX_OFFSET,
        code::SEARCH_OFFSET_BY_TIMESTAMP,
    ] {
        for asked in [
            of_queue(code, "3"),
            of_queue(code, "1").for_physical_queue(),
        ] {
            assert_eq!(client.send(asked).await.ext("offset"), Some("2"), "{code}");
        }
    }
    for elsewhere in [
        send_request("S", 0, 4, "", b"x"),
        pull_request("G", "S", 0, 0, "*", 0),
        of_queue(code::GET_MIN_OFFSET, "0"),
        of_queue(code::GET_EARLIEST_MSG_STORETIME, "0"),
    ] {
        let refused = client.send(elsewhere).await;
        assert_eq!(refused.code, response_code::NOT_LEADER_FOR_QUEUE);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_static_topic_grows_but_its_queues_stay_and_its_route_ends_with_it() {
    let cluster = TestCluster::start().await;
    let client = RecordingClient::of(&cluster.broker);
    let routed = async |expected: Option<Vec<(i32, i32)>>| {
        eventually("the route", async || {
            cluster.admin.require_route("S").await.is_ok_and(|route| {
                let mappings = route.topic_queue_mapping_by_broker;
                mappings.map(|all| Vec::from_iter(all["broker-a"].curr_id_map.clone())) == expected
            })
        })
        .await;
    };
    create(&client, "2", mapping("broker-a", 5, &[1, 3])).await;
    routed(Some(vec![(1, 0), (3, 1)])).await;
    for (queues, mapping, sentence) in [
        ("2", mapping("broker-b", 6, &[1, 3]), "on broker-a"),
        ("2", mapping("broker-a", 4, &[1, 3]), "later epoch"),
        ("2", mapping("broker-a", 6, &[3, 1]), "does not remap"),
        ("2", remapped(6, &[1, 3]), "is remapped"),
        ("2", mapping("broker-a", 6, &[1, 3, 5]), "for itself"),
        ("3", mapping("broker-a", 6, &[1, 3, 6]), "no queue 6"),
    ] {
        let remark = create(&client, queues, mapping).await.remark.unwrap();
        assert!(remark.contains(sentence), "{remark}");
    }
    create(&client, "3", mapping("broker-a", 6, &[1, 3, 5])).await;
    // rocketmq-streams keeps its state in static topics, but updates these topics with the request
    // that is meant for ordinary topics. The queue mapping must survive such an update.
    client.create_topic("S", 8).await;
    routed(Some(vec![(1, 0), (3, 1), (5, 2)])).await;
    let smaller = topic_request(code::UPDATE_AND_CREATE_TOPIC, "2");
    assert_eq!(
        client.send(smaller).await.code,
        response_code::INVALID_PARAMETER
    );
    let config = client
        .ok_json(code::GET_TOPIC_CONFIG, &[("topic", "S")])
        .await;
    assert_eq!(
        config["mappingDetail"]["hostedQueues"]["5"][0]["queueId"],
        2
    );

    client
        .ok(code::DELETE_TOPIC_IN_BROKER, &[("topic", "S")])
        .await;
    client.create_topic("S", 1).await;
    routed(None).await;
    client.produce("S", 0, "x", "").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_has_the_mapping_from_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let a = start_broker(master(directory.path(), "ASYNC_MASTER")).await;
    create(&RecordingClient::of(&a), "1", mapping("g", 1, &[4])).await;
    let b = start_broker(slave(directory.path(), 1)).await;
    points_at(&b, &a);
    eventually("the copy", async || queues_of(&b) == Some(vec![(4, 0)])).await;
    b.shutdown().await;
    a.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_mappings_of_apache_are_taken_over_and_written_back() {
    let rig = TestBroker::start().await;
    let raw = rig.broker.state.node.settings.raw_config.clone();
    let directory = rig.stop().await;
    let config = directory.path().join("store/config");
    let file = config.join("topicQueueMapping.json");
    assert!(!file.exists());
    let of_apache = |mapping: String| {
        let topics = r#"{"topicConfigTable":{"S":{"readQueueNums":2,"writeQueueNums":2}}}"#;
        fs::write(config.join("topics.json"), topics).unwrap();
        let mappings = format!(r#"{{"topicQueueMappingInfoMap":{{"S":{mapping}}}}}"#);
        fs::write(&file, mappings).unwrap();
    };
    let saved =
        || json::parse(&fs::read(&file).unwrap()).unwrap()["topicQueueMappingInfoMap"].clone();

    of_apache(remapped(1, &[0, 2]));
    let refused = Broker::start(BrokerSettings::new(raw).unwrap()).await;
    assert!(refused.unwrap_err().to_string().contains("is remapped"));

    of_apache(mapping("broker-a", 1, &[0, 2]));
    let rig = TestBroker::builder().directory(directory).start().await;
    assert_eq!(queues_of(&rig.broker), Some(vec![(0, 0), (2, 1)]));
    create(&rig.admin, "3", mapping("broker-a", 2, &[0, 2, 4])).await;
    let directory = rig.stop().await;
    assert_eq!(saved()["S"]["hostedQueues"]["4"][0]["queueId"], 2);

    let rig = TestBroker::builder().directory(directory).start().await;
    assert_eq!(queues_of(&rig.broker).unwrap().len(), 3);
    rig.admin
        .ok(code::DELETE_TOPIC_IN_BROKER, &[("topic", "S")])
        .await;
    let _directory = rig.stop().await;
    assert_eq!(saved(), serde_json::json!({}));
}
