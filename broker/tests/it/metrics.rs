//! Metrics of consumer backlogs, with the names of RocketMQ 5.x.

use std::sync::Arc;
use std::time::Duration;

use harness::{AdjustableClock, TestBroker, request};
use protocol::request_code as code;

use crate::admin::support::producer;
use crate::support::metric;

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn backlogs_are_counted_in_messages_and_in_time() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .start()
        .await;
    rig.admin.create_topic("T", 2).await;
    for group in ["G", "idle", "pops"] {
        rig.admin.create_group(group).await;
    }
    let mut ids = Vec::new();
    for n in 0..3 {
        ids.push(rig.admin.produce("T", 0, &n.to_string(), "").await.0);
        clock.set_forward(HOUR);
    }
    rig.admin.produce("T", 1, "new", "").await;
    let commit = |queue, offset| {
        [
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", queue),
            ("commitOffset", offset),
        ]
    };
    for (queue, offset) in [("0", "1"), ("1", "0")] {
        let fields = commit(queue, offset);
        rig.admin.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
    }
    let pop = [
        ("consumerGroup", "pops"),
        ("topic", "T"),
        ("queueId", "0"),
        ("maxMsgNums", "2"),
        ("invisibleTime", "60000"),
        ("pollTime", "0"),
        ("bornTime", "0"),
        ("initMode", "0"),
    ];
    let popped = rig.admin.send(request(code::POP_MESSAGE, &pop)).await;
    assert_eq!(popped.code, 0, "{:?}", popped.remark);

    rig.admin.heartbeat(&producer("p", "sends")).await;
    let metrics = rig.broker.metrics();
    let of_java = [r#"language="java""#, r#"protocol_type="remoting""#];
    let producers = metric(&metrics, "rocketmq_producer_connections", &of_java);
    assert_eq!(producers, Some(1.0), "{metrics}");
    let of = |name: &str, group: &str| {
        let group = format!("consumer_group=\"{group}\"");
        let labels = [&*group, "topic=\"T\"", "is_retry=\"false\""];
        metric(&metrics, &format!("rocketmq_consumer_{name}"), &labels)
    };
    // The oldest message that group "G" has not consumed is the second one, which was stored two
    // hours ago. So the lag latency is two hours.
    assert_eq!(of("lag_messages", "G"), Some(3.0), "{metrics}");
    let hours = of("lag_latency_milliseconds", "G").unwrap() / HOUR.as_millis() as f64;
    assert!((2.0..2.5).contains(&hours), "{hours}");
    assert_eq!(of("lag_messages", "idle"), None, "it never consumed");
    assert_eq!(of("inflight_messages", "pops"), Some(2.0));
    assert_eq!(of("ready_messages", "pops"), Some(1.0), "{metrics}");
    let hours = of("queueing_latency_milliseconds", "pops").unwrap() / HOUR.as_millis() as f64;
    assert!((1.0..1.5).contains(&hours), "{hours}");

    // The broker exports the dead-letter counter as zero before there is any dead letter, so that
    // the first dead letter shows as an increase.
    let dead = |metrics: &str| {
        let name = "rocketmq_send_to_dlq_messages_total";
        metric(metrics, name, &["consumer_group=\"G\""])
    };
    assert_eq!(dead(&metrics), Some(0.0));
    let offset = i64::from_str_radix(&ids[0][16..], 16).unwrap().to_string();
    let give_up = [("group", "G"), ("offset", &*offset), ("delayLevel", "-1")];
    rig.admin.ok(code::CONSUMER_SEND_MSG_BACK, &give_up).await;
    assert_eq!(dead(&rig.broker.metrics()), Some(1.0));

    rig.broker
        .state
        .update_config(|config| config.metrics_otel_cardinality_limit = 1);
    let metrics = rig.broker.metrics();
    let of_groups = "rocketmq_send_to_dlq_messages_total{";
    let shown = metrics.lines().filter(|line| line.starts_with(of_groups));
    assert_eq!(shown.count(), 1);
    let left_out = "rocketmq_broker_series_left_out";
    assert!(metric(&metrics, left_out, &["kind=\"groups\""]).unwrap() >= 2.0);
    rig.stop().await;
}
