use std::sync::Arc;
use std::time::{Duration, Instant};

use harness::{AdjustableClock, TestBroker, eventually};
use protocol::message::MessageRecordView;
use protocol::request_code as code;
use store::Clock as _;

use super::support::property;

const HOUR: Duration = Duration::from_hours(1);

/// Starts a broker on which delay level 1 means a delay of one hour.
async fn rig(clock: &Arc<AdjustableClock>) -> TestBroker {
    TestBroker::builder()
        .clock(Arc::clone(clock))
        .config(|config| config.message_delay_level = "1h".to_owned())
        .start()
        .await
}

fn position(id: &str) -> String {
    i64::from_str_radix(&id[id.len() - 16..], 16)
        .unwrap()
        .to_string()
}

#[tokio::test]
async fn a_delayed_message_arrives_on_time_and_unchanged() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.create_group("G").await;
    let properties = "TAGS\u{1}TagA\u{2}KEYS\u{1}k\u{2}UNIQ_KEY\u{1}u\u{2}DELAY\u{1}1\u{2}";
    let sent = clock.now_ms();
    rig.admin.produce("T", 1, "later", properties).await;
    assert_eq!(rig.admin.pull("G", "T", 1, 0).await.code, 19);

    clock.set_forward(Duration::from_secs(3_599));
    let body = rig.admin.until_pulled("G", "T", 1, 0).await;
    let record = MessageRecordView::parse(&body).unwrap();
    assert!(
        record.store_timestamp >= sent + 3_600_000,
        "{} after {sent}",
        record.store_timestamp - sent
    );
    assert_eq!(
        (record.body, record.topic, record.queue_id, record.flag),
        (&b"later"[..], &b"T"[..], 1, 7)
    );

    for (name, value) in [
        ("DELAY", "1"),
        ("REAL_TOPIC", "T"),
        ("REAL_QID", "1"),
        ("TAGS", "TagA"),
        ("UNIQ_KEY", "u"),
    ] {
        assert_eq!(property(&record, name).as_deref(), Some(value), "{name}");
    }

    let fields = [
        ("topic", "T"),
        ("queueId", "1"),
        ("index", "0"),
        ("count", "1"),
    ];
    assert_eq!(
        rig.admin.ok_json(code::QUERY_CONSUME_QUEUE, &fields).await["queueData"][0]["tagsCode"],
        2_598_919
    );

    eventually("the offset of the level", async || {
        let delays = rig.admin.ok(code::GET_ALL_DELAY_OFFSET, &[]).await;
        delays.body.ends_with(br#""offsetTable":{1:1}}"#)
    })
    .await;
    rig.stop().await;
}

#[tokio::test]
async fn a_delayed_message_for_a_removed_queue_is_delivered_to_another_queue() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    rig.admin.create_topic("T", 4).await;
    rig.admin.create_group("G").await;
    for delay in ["DELAY\u{1}1\u{2}", "TIMER_DELAY_MS\u{1}3600000\u{2}"] {
        rig.admin.produce("T", 3, "later", delay).await;
    }
    rig.admin.create_topic("T", 2).await;
    clock.set_forward(HOUR);
    for offset in [0, 1] {
        let body = rig.admin.until_pulled("G", "T", 1, offset).await;
        assert_eq!(MessageRecordView::parse(&body).unwrap().body, b"later");
    }
    rig.stop().await;
}

#[tokio::test]
async fn delayed_messages_are_delivered_exactly_once_across_a_restart() {
    let rig =
        TestBroker::start_with(|config| config.message_delay_level = "1s 2s".to_owned()).await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    rig.admin.produce("T", 0, "first", "DELAY\u{1}1\u{2}").await;
    rig.admin.until_pulled("G", "T", 0, 0).await;

    // A level above the highest one counts as the highest.
    rig.admin
        .produce("T", 0, "second", "DELAY\u{1}9\u{2}")
        .await;
    let directory = rig.stop().await;
    let rig = TestBroker::builder()
        .directory(directory)
        .config(|config| config.message_delay_level = "1s 2s".to_owned())
        .start()
        .await;
    let body = rig.admin.until_pulled("G", "T", 0, 1).await;
    assert_eq!(MessageRecordView::parse(&body).unwrap().body, b"second");

    eventually("both levels to be done", async || {
        rig.broker.state.schedule.progress() == [(1, 1, 1), (2, 1, 1)]
    })
    .await;
    assert_eq!(
        rig.admin
            .ok(code::GET_MAX_OFFSET, &[("topic", "T"), ("queueId", "0")])
            .await
            .ext("offset"),
        Some("2")
    );
    rig.stop().await;
}

#[tokio::test]
async fn a_sent_back_message_is_redelivered_later_and_finally_becomes_a_dead_letter() {
    let rig = TestBroker::start().await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;
    let (id, _) = rig
        .admin
        .produce("T", 0, "hard", "TAGS\u{1}TagA\u{2}UNIQ_KEY\u{1}u\u{2}")
        .await;
    let back = |offset: &str, level: &str| {
        [
            ("offset", offset),
            ("group", "G"),
            ("delayLevel", level),
            ("originMsgId", "u"),
            ("originTopic", "T"),
            ("maxReconsumeTimes", "1"),
        ]
        .map(|(name, value)| (name, value.to_owned()))
    };
    let send_back = async |offset: &str, level: &str| {
        let fields = back(offset, level);
        let fields: Vec<(&str, &str)> = fields
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        rig.admin.call(code::CONSUMER_SEND_MSG_BACK, &fields).await
    };
    assert_eq!(send_back(&position(&id), "1").await.code, 0);
    let body = rig.admin.until_pulled("G", "%RETRY%G", 0, 0).await;
    let again = MessageRecordView::parse(&body).unwrap();
    assert_eq!(
        (again.body, again.reconsume_times, again.flag),
        (&b"hard"[..], 1, 7)
    );
    assert_eq!(property(&again, "RETRY_TOPIC").as_deref(), Some("T"));
    assert_eq!(
        property(&again, "ORIGIN_MESSAGE_ID").as_deref(),
        Some(id.as_str())
    );
    assert_eq!(property(&again, "TAGS").as_deref(), Some("TagA"));
    assert_eq!(property(&again, "WAIT").as_deref(), Some("false"));

    assert_eq!(
        send_back(&again.physical_offset.to_string(), "0")
            .await
            .code,
        0
    );
    let body = rig.admin.until_pulled("G", "%DLQ%G", 0, 0).await;
    let dead = MessageRecordView::parse(&body).unwrap();
    assert_eq!((dead.body, dead.reconsume_times), (&b"hard"[..], 2));
    assert_eq!(
        property(&dead, "ORIGIN_MESSAGE_ID").as_deref(),
        Some(id.as_str())
    );
    assert_eq!(property(&dead, "RETRY_TOPIC").as_deref(), Some("T"));

    assert_eq!(send_back(&position(&id), "-1").await.code, 0);
    rig.admin.until_pulled("G", "%DLQ%G", 0, 1).await;
    assert!(
        rig.broker
            .state
            .node
            .stats
            .data("SNDBCK_PUT_NUMS", "T@G")
            .is_some()
    );
    rig.stop().await;
}

#[tokio::test]
async fn a_clock_jump_does_not_hold_up_delayed_messages() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .config(|config| {
            config.message_delay_level = "2s 2h".to_owned();
        })
        .start()
        .await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;

    // The clock is set back by a day after the send, so the message's due time is then a day away.
    // The message must still be delivered after its delay of 2 s.
    let began = Instant::now();
    rig.admin.produce("T", 0, "back", "DELAY\u{1}1\u{2}").await;
    clock.set_back(24 * HOUR);
    rig.admin.until_pulled("G", "T", 0, 0).await;
    // The delay is 2 s. Allow 2 ms less, because timestamps are rounded to whole milliseconds.
    assert!(began.elapsed() >= Duration::from_millis(1_998));

    // The clock jumps past the due time while the delivery thread sleeps. The message must be
    // delivered although nothing wakes that thread.
    rig.admin
        .produce("T", 0, "forward", "DELAY\u{1}2\u{2}")
        .await;
    clock.set_forward(3 * HOUR);
    rig.admin.until_pulled("G", "T", 0, 1).await;
    rig.stop().await;
}
