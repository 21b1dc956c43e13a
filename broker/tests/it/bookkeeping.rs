//! Tests that clients cannot write the broker's internal properties and topics, and that the
//! delivery progress of delayed messages is saved under load.

use std::time::Instant;

use harness::{TIMEOUT, TestBroker, send_request};
use protocol::message::MessageRecordView;
use protocol::{RemotingCommand, request_code, response_code};
use store::TimerDeliveryProgress;

use crate::admin::support::property;

#[tokio::test]
async fn properties_of_the_broker_are_removed_and_those_of_clients_are_kept() {
    let of_broker = [
        "REAL_TOPIC",
        "REAL_QID",
        "TRAN_PREPARED_QUEUE_OFFSET",
        "TRANSACTION_CHECK_TIMES",
        "TIMER_ROLL_TIMES",
        "TIMER_ROLLED_FROM",
        "INNER_MULTI_QUEUE_OFFSET",
        "POP_CK",
    ];

    let of_clients = [
        "INNER_MULTI_DISPATCH",
        "CHECK_IMMUNITY_TIME_IN_SECONDS",
        "PGROUP",
        "RETRY_TOPIC",
        "ORIGIN_MESSAGE_ID",
        "RECONSUME_TIME",
        "MAX_RECONSUME_TIMES",
        "__SHARDINGKEY",
    ];

    let rig = TestBroker::start().await;
    for name in of_broker.into_iter().chain(of_clients) {
        let properties = format!("{name}\u{1}x\u{2}");
        let (_, offset) = rig.admin.produce("T", 0, "body", &properties).await;
        let stored = rig.admin.until_pulled("G", "T", 0, offset).await;
        let value = property(&MessageRecordView::parse(&stored).unwrap(), name);
        assert_eq!(value.is_some(), of_clients.contains(&name), "{name}");
    }

    let marker = send_request("T", 0, 1, "TIMER_DEL_UNIQKEY\u{1}x\u{2}", b"body");
    assert_eq!(
        rig.admin.send(marker).await.code,
        response_code::MESSAGE_ILLEGAL
    );
    rig.stop().await;
}

#[tokio::test]
async fn internal_topics_take_no_messages_from_clients() {
    let rig = TestBroker::start().await;
    for (code, topic) in [
        (request_code::SEND_MESSAGE_V2, "rmq_sys_REVIVE_LOG_other"),
        (
            request_code::SEND_REPLY_MESSAGE_V2,
            broker_core::metadata::topic::SCHEDULE_TOPIC,
        ),
    ] {
        let request = RemotingCommand {
            code,
            ..send_request(topic, 0, 1, "", b"body")
        };
        assert_eq!(
            rig.admin.send(request).await.code,
            response_code::NO_PERMISSION,
            "{topic}"
        );
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_progress_is_saved_although_the_newest_delivery_is_never_on_disk() {
    let rig = TestBroker::start_with(|config| {
        config.flush_delay_offset_interval = 100;
        // The log is synced only on request.
        config.flush_commit_log_least_pages = 1_000_000;
        config.flush_commit_log_thorough_interval = 3_600_000;
    })
    .await;
    let root = rig.directory.path().join("store");
    let level_is_saved = || {
        let saved = std::fs::read_to_string(root.join("config/delayOffset.json"));
        saved.is_ok_and(|text| text.contains(r#""offsetTable":{1:"#))
    };
    let timer_is_saved = || {
        store::synced_timer_progress(&store::timer_dir(&root).join("synced"))
            .unwrap()
            .and_then(|bytes| TimerDeliveryProgress::decode(&bytes))
            .is_some_and(|progress| progress.read_time_ms > 0 && progress.queue_offset > 0)
    };
    let deadline = Instant::now() + TIMEOUT;
    let mut pace = tokio::time::interval(std::time::Duration::from_millis(50));

    while !(level_is_saved() && timer_is_saved()) {
        assert!(
            Instant::now() < deadline,
            "level: {}, timer: {}",
            level_is_saved(),
            timer_is_saved()
        );
        for delay in ["DELAY\u{1}1\u{2}", "TIMER_DELAY_MS\u{1}100\u{2}"] {
            rig.admin.produce("T", 0, "body", delay).await;
        }
        pace.tick().await;
    }

    rig.stop().await;
}
