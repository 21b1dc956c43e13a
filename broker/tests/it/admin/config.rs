use broker::processor::NOT_SERVED;
use harness::{TestBroker, request, send_request};
use protocol::message::MessageRecordView;
use protocol::{request_code as code, response_code};

use super::support::{assert_recorded_shape, property, recorded};
use crate::support::metric;

#[tokio::test]
async fn runtime_info_has_every_key_that_tools_read() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.produce("T", 0, "x", "").await;
    let info = rig.admin.ok_json(code::GET_BROKER_RUNTIME_INFO, &[]).await;
    let (number, body) = recorded!(28);

    // Two keys of the recorded response end in a variable part: one in a path, the other in a delay
    // level. Replace both keys with keys that this broker always reports.
    let body = body
        .replace(
            "commitLogDiskRatio_/data/rocketmq/store/commitlog",
            "commitLogDiskRatio",
        )
        .replace("scheduleMessageOffset_1", "runtime");
    assert_recorded_shape(number, &body, &info);

    let table = &info["table"];
    assert_eq!(table["getTransferedTps"], table["getTransferredTps"]);
    assert_eq!(table["putTps"].as_str().unwrap().split(' ').count(), 3);
    assert_eq!(
        (
            table["brokerVersionDesc"].as_str(),
            table["brokerActive"].as_str()
        ),
        (Some("V4_9_8"), Some("true"))
    );
    assert_eq!(table["putMessageTimesTotal"], "1");
    assert!(
        table["commitLogMaxOffset"]
            .as_str()
            .unwrap()
            .parse::<u64>()
            .unwrap()
            > 0
    );
    rig.stop().await;
}

fn text(body: &[u8]) -> String {
    String::from_utf8(body.to_vec()).unwrap()
}

#[tokio::test]
async fn dynamic_keys_take_effect_at_once_and_the_file_keeps_all_updates() {
    let rig = TestBroker::builder()
        .config_file("# mine\nbrokerName=broker-a\nmaxMessageSize = 100000\n")
        .start()
        .await;
    let before = rig.admin.ok(code::GET_BROKER_CONFIG, &[]).await;
    assert!(text(&before.body).contains("\nmaxMessageSize=100000\n"));
    assert!(
        before
            .ext("version")
            .unwrap()
            .starts_with(r#"{"counter":0,"#)
    );
    assert!(before.ext("configHash").is_some() && text(&before.body).contains("\nconfigHash="));
    // Keys that were never set are shown with their effective values, including all keys that the
    // tools of 4.9 look for.
    for line in [
        "\nbrokerIP2=127.0.0.1\n",
        "\nfilterServerNums=0\n",
        "\nuseTLS=false\n",
    ] {
        assert!(text(&before.body).contains(line), "{line}");
    }

    let update = |body: &'static str| rig.admin.with_body(code::UPDATE_BROKER_CONFIG, body);
    let done = update("maxMessageSize=65536\nmaxHashSlotNum=1234\n").await;
    assert_eq!(
        (done.code, done.remark.as_deref()),
        (0, Some("maxHashSlotNum takes effect after a restart"))
    );
    let after = rig.admin.ok(code::GET_BROKER_CONFIG, &[]).await;
    assert!(text(&after.body).contains("\nmaxMessageSize=65536\n"));
    assert!(
        text(&after.body).contains("\nmaxHashSlotNum=1000\n"),
        "what runs is what is shown"
    );
    assert!(
        after
            .ext("version")
            .unwrap()
            .starts_with(r#"{"counter":1,"#)
    );
    let read = |name: &str| std::fs::read_to_string(rig.directory.path().join(name)).unwrap();
    assert!(
        read("broker.conf").contains("maxMessageSize=65536")
            && read("broker.conf").contains("maxHashSlotNum=1234")
    );
    assert!(read("broker.conf.bak").contains("maxMessageSize = 100000"));

    assert_eq!(
        update("brokerConfigPath=/tmp/x\n").await.code,
        response_code::NO_PERMISSION
    );
    for (wrong, told) in [
        ("maxMessageSize=many\n", "maxMessageSize=many"),
        (
            "brokerPermission=99\nmaxMessageSize=70000\n",
            "brokerPermission=99",
        ),
    ] {
        let refused = update(wrong).await;
        assert!(refused.code == 1 && refused.remark.unwrap().contains(told));
    }
    let unknown = update("maxMesageSize=70000\n").await;
    assert!(
        unknown.code == 0
            && unknown
                .remark
                .unwrap()
                .contains("maxMesageSize is not a key")
    );
    assert!(
        text(&rig.admin.ok(code::GET_BROKER_CONFIG, &[]).await.body)
            .contains("\nmaxMessageSize=65536\n")
    );
    rig.stop().await;
}

#[tokio::test]
async fn keys_for_new_topics_and_for_messages_take_effect_at_once() {
    let rig = TestBroker::start().await;
    let set = async |text: &'static str| {
        let response = rig.admin.with_body(code::UPDATE_BROKER_CONFIG, text).await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
    };
    let send = async |topic: &str| rig.admin.send(send_request(topic, 0, 9, "", b"x")).await;

    set("autoCreateTopicEnable=false\n").await;
    assert_eq!(send("Unwanted").await.code, response_code::TOPIC_NOT_EXIST);
    set("autoCreateTopicEnable=true\ndefaultTopicQueueNums=3\n").await;
    assert_eq!(send("Wanted").await.code, response_code::SUCCESS);
    let made = rig.broker.state.metadata.topics.get("Wanted").unwrap();
    assert_eq!(made.config.write_queue_nums, 3);

    set("regionId=north\ntraceOn=false\n").await;
    let response = send("Wanted").await;
    assert_eq!(response.ext("MSG_REGION"), Some("north"));
    assert_eq!(response.ext("TRACE_ON"), Some("false"));
    let stored = rig.admin.until_pulled("G", "Wanted", 0, 1).await;
    let record = MessageRecordView::parse(&stored).unwrap();
    assert_eq!(property(&record, "MSG_REGION").as_deref(), Some("north"));
    assert_eq!(property(&record, "TRACE_ON").as_deref(), Some("false"));
    rig.stop().await;
}

#[tokio::test]
async fn without_a_file_dynamic_keys_apply_until_the_restart_and_others_are_rejected() {
    let rig = TestBroker::start().await;
    let update = |body: &'static str| rig.admin.with_body(code::UPDATE_BROKER_CONFIG, body);
    let done = update("maxMessageSize=65536\n").await;
    assert!(done.code == 0 && done.remark.unwrap().starts_with("changed in memory only"));
    assert!(
        text(&rig.admin.ok(code::GET_BROKER_CONFIG, &[]).await.body)
            .contains("\nmaxMessageSize=65536\n")
    );
    let at_start = update("maxHashSlotNum=1234\n").await;
    assert!(at_start.code == 1 && at_start.remark.unwrap().contains("after a restart"));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_statistics_count_the_same_messages() {
    let rig = TestBroker::start().await;
    let admin = &rig.admin;
    admin.create_topic("T", 1).await;
    for _ in 0..5 {
        admin.produce("T", 0, "12345", "").await;
    }
    let bytes = admin.until_pulled("G", "T", 0, 0).await.len() as u64;
    let node = &rig.broker.state.node;
    // Take two samples of the statistics. The second sample is so late that each of the three
    // statistics windows gets its first value.
    let later = |seconds| node.clock.monotonic() + std::time::Duration::from_secs(seconds);
    node.stats.tick(later(20), 1);
    node.stats.tick(later(4_000), 1);

    let info = admin.ok_json(code::GET_BROKER_RUNTIME_INFO, &[]).await;
    let info = |key: &str| info["table"][key].as_str().unwrap().to_owned();
    let metrics = rig.broker.metrics();
    let metric = |name: &str, labels: &[&str]| metric(&metrics, name, labels).unwrap() as u64;
    let sum = async |name: &str, key: &str| {
        let fields = [("statsName", name), ("statsKey", key)];
        let data = admin.ok_json(code::VIEW_BROKER_STATS_DATA, &fields).await;
        ["statsMinute", "statsHour", "statsDay"].map(|window| data[window]["sum"].as_u64())
    };
    let cluster = node.settings.raw_config.broker_cluster_name.clone();
    for (stats, key, total, metric_name, expected) in [
        (
            "TOPIC_PUT_NUMS",
            "T",
            "msgPutTotalTodayNow",
            "put_messages_total",
            5,
        ),
        (
            "BROKER_PUT_NUMS",
            &*cluster,
            "putMessageTimesTotal",
            "put_messages_total",
            5,
        ),
        (
            "TOPIC_PUT_SIZE",
            "T",
            "putMessageSizeTotal",
            "put_bytes_total",
            bytes,
        ),
        (
            "GROUP_GET_NUMS",
            "T@G",
            "msgGetTotalTodayNow",
            "get_messages_total",
            5,
        ),
        (
            "BROKER_GET_NUMS",
            &*cluster,
            "msgGetTotalTodayNow",
            "get_messages_total",
            5,
        ),
    ] {
        assert_eq!(info(total), expected.to_string(), "{total}");
        assert_eq!(
            metric(&format!("rocketmq_broker_{metric_name}"), &[]),
            expected
        );
        assert_eq!(sum(stats, key).await, [Some(expected); 3], "{stats}");
    }
    assert_eq!(sum("GROUP_GET_SIZE", "T@G").await, [Some(bytes); 3]);
    let of_topic = [r#"node_type="broker""#, r#"topic="T""#];
    let of_group = [r#"topic="T""#, r#"consumer_group="G""#];
    for (name, labels, expected) in [
        ("rocketmq_messages_in_total", of_topic, 5),
        ("rocketmq_throughput_in_total", of_topic, bytes),
        ("rocketmq_messages_out_total", of_group, 5),
        ("rocketmq_throughput_out_total", of_group, bytes),
    ] {
        assert_eq!(metric(name, &labels), expected, "{name}");
    }
    let average: f64 = info("putMessageAverageSize").parse().unwrap();
    assert_eq!(average, bytes as f64 / 5.0);
    // Each send is counted in exactly one of upstream's latency buckets.
    let classes = info("putMessageDistributeTime");
    let counts = classes
        .split(' ')
        .filter_map(|class| class.rsplit_once(':'));
    let sends: u64 = counts.map(|(_, count)| count.parse::<u64>().unwrap()).sum();
    assert_eq!(
        sends,
        metric("rocketmq_broker_put_latency_seconds_count", &[])
    );
    for tps in ["putTps", "getFoundTps", "getTransferredTps", "getTotalTps"] {
        let rates: Vec<f64> = info(tps)
            .split(' ')
            .map(|rate| rate.parse().unwrap())
            .collect();
        assert_eq!(rates.len(), 3, "{tps}");
    }
    rig.stop().await;
}

#[tokio::test]
async fn statistics_of_topics_and_groups() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.produce("T", 0, "x", "").await;
    let data = rig
        .admin
        .ok_json(
            code::VIEW_BROKER_STATS_DATA,
            &[("statsName", "TOPIC_PUT_NUMS"), ("statsKey", "T")],
        )
        .await;
    let (number, body) = recorded!(315);
    assert_recorded_shape(number, body, &data);

    let absent = rig
        .admin
        .call(
            code::VIEW_BROKER_STATS_DATA,
            &[("statsName", "GROUP_GET_NUMS"), ("statsKey", "T@G")],
        )
        .await;
    assert_eq!(
        (absent.code, absent.remark.as_deref()),
        (1, Some("The stats <GROUP_GET_NUMS> <T@G> not exist"))
    );
    rig.stop().await;
}

#[tokio::test]
async fn cleanup_requests_and_metadata_requests_of_slaves_are_served() {
    let rig = TestBroker::start().await;
    for request in [
        code::CLEAN_EXPIRED_CONSUMEQUEUE,
        code::CLEAN_UNUSED_TOPIC,
        code::DELETE_EXPIRED_COMMITLOG,
    ] {
        rig.admin.ok(request, &[]).await;
    }

    let (number, body) = recorded!(402);
    assert_recorded_shape(
        number,
        body,
        &rig.admin
            .ok_json(code::GET_ALL_MESSAGE_REQUEST_MODE, &[])
            .await,
    );

    let (number, body) = recorded!(45);
    assert_recorded_shape(
        number,
        body,
        &rig.admin.ok_json(code::GET_ALL_DELAY_OFFSET, &[]).await,
    );

    let (number, body) = recorded!(907);
    assert_recorded_shape(
        number,
        body,
        &rig.admin.ok_json(code::GET_BROKER_HA_STATUS, &[]).await,
    );
    rig.stop().await;
}

#[tokio::test]
async fn unsupported_request_codes_are_reported_as_such() {
    let rig = TestBroker::start().await;
    for (number, what) in NOT_SERVED.iter().chain(&[(9999, "nothing at all")]) {
        let response = rig.admin.call(*number, &[]).await;
        let remark = format!(" request type {number} not supported");
        assert_eq!(
            (response.code, response.remark.as_deref()),
            (3, Some(remark.as_str())),
            "{what}"
        );
    }
    let missing = rig.admin.call(code::GET_TOPIC_CONFIG, &[]).await;
    assert_eq!(
        (missing.code, missing.remark.as_deref()),
        (1, Some("the custom field <topic> is null"))
    );
    rig.stop().await;
}

/// Header fields that many requests have, each with a nonsensical value.
const NONSENSE: [(&str, &str); 14] = [
    ("topic", "../../etc"),
    ("consumerGroup", "no such group"),
    ("group", "\u{1F980}"),
    ("queueId", "-5"),
    ("queueOffset", "-9223372036854775808"),
    ("offset", "-1"),
    ("commitOffset", "-1"),
    ("index", "9223372036854775807"),
    ("count", "2147483647"),
    ("timestamp", "-9223372036854775808"),
    ("maxMsgNums", "2147483647"),
    ("readQueueNums", "2147483647"),
    ("msgId", "zz"),
    ("delayLevel", "2147483647"),
];

#[tokio::test]
async fn every_request_code_gets_a_response_despite_invalid_fields() {
    let rig = TestBroker::start().await;
    let codes = (1..=400).chain([513, 901, 907, 2001, 3001, 200_050, 200_151]);
    for number in codes {
        for request in [
            request(number, &[]),
            request(number, &NONSENSE),
            request(number, &[]).with_body("{\"offsetTable\":{{"),
            request(number, &NONSENSE).with_body(vec![0xFF; 300]),
        ] {
            let response = rig.admin.send(harness::always_answered(request)).await;
            assert!(response.is_response(), "{number}");
        }
    }
    // The broker still works.
    rig.admin.create_topic("T", 1).await;
    rig.admin.produce("T", 0, "x", "").await;
    assert!(!rig.directory.path().join("etc").exists());
    rig.stop().await;
}
