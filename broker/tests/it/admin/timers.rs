//! Tests timer messages, which have their own delivery time. The tests control the broker's clock.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use harness::{AdjustableClock, TestBroker, eventually, send_request};
use protocol::message::MessageRecordView;
use protocol::{json, request_code as code};
use store::{ApacheTimerWheelFiles, Clock as _, SystemClock, TimerCheckpoint};
use tempfile::TempDir;

use super::support::property;

const HOUR: Duration = Duration::from_hours(1);

fn seconds(seconds: u64) -> String {
    format!("TIMER_DELAY_SEC\u{1}{seconds}\u{2}")
}

/// Bodies of everything in a queue, in order.
async fn bodies(rig: &TestBroker, topic: &str, queue: i32) -> Vec<String> {
    let store = &rig.broker.state.store;
    let end = store.appended_offset();
    eventually("the log is visible", async || store.confirm_offset() >= end).await;
    let mut bodies = Vec::new();
    loop {
        let offset = i64::try_from(bodies.len()).unwrap();
        let response = rig.admin.pull("G", topic, queue, offset).await;
        if response.code != 0 || response.body.is_empty() {
            return bodies;
        }
        for record in protocol::message::records(&response.body) {
            bodies.push(String::from_utf8(record.unwrap().body.to_vec()).unwrap());
        }
    }
}

fn delivered(rig: &TestBroker, topic: &str, queue: i32) -> i64 {
    rig.broker.state.store.max_offset(topic, queue)
}

/// Waits until all timer messages that were sent are indexed.
async fn indexed(rig: &TestBroker) {
    done_until(rig, i64::MIN).await;
}

/// Waits until all timer messages are indexed, and the broker's checkpoint says that everything due
/// before `time` is delivered.
async fn done_until(rig: &TestBroker, time: i64) {
    eventually("the progress", async || {
        let store = &rig.broker.state.store;
        let checkpoint = rig.broker.state.timers.encode_for_slaves().unwrap();
        let checkpoint = TimerCheckpoint::decode(&checkpoint).unwrap();
        checkpoint.timer_queue_offset == store.max_offset(store::TIMER_TOPIC, 0)
            && checkpoint.last_read_time_ms >= time
    })
    .await;
}

async fn rig(clock: &Arc<AdjustableClock>) -> TestBroker {
    let rig = TestBroker::builder().clock(Arc::clone(clock)).start().await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.create_group("G").await;
    rig
}

#[tokio::test]
async fn a_message_arrives_when_its_time_has_come_and_not_before() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let at = clock.now_ms() + 7_200_500;
    for (body, properties) in [
        (
            "at",
            format!("KEYS\u{1}k\u{2}TIMER_DELIVER_MS\u{1}{at}\u{2}"),
        ),
        ("sec", seconds(3 * 3600)),
        ("ms", "TIMER_DELAY_MS\u{1}3600000\u{2}".to_owned()),
    ] {
        rig.admin.produce("T", 1, body, &properties).await;
    }

    // A message whose time is in the past is delivered at once. A delay level takes precedence over
    // a delivery time.
    rig.admin
        .produce("T", 0, "past", "TIMER_DELIVER_MS\u{1}5\u{2}")
        .await;
    assert_eq!(bodies(&rig, "T", 0).await, ["past"]);

    rig.admin
        .produce(
            "T",
            0,
            "level",
            &format!("DELAY\u{1}1\u{2}{}", seconds(7200)),
        )
        .await;

    eventually("the message with a level", async || {
        delivered(&rig, "T", 0) == 2
    })
    .await;
    indexed(&rig).await;
    let metrics = rig.admin.ok_json(code::GET_TIMER_METRICS, &[]).await;
    assert_eq!(metrics["timingCount"]["T"]["count"], 3);
    for (n, body) in ["ms", "at", "sec"].into_iter().enumerate() {
        assert_eq!(bodies(&rig, "T", 1).await.len(), n, "{body} came early");
        clock.set_forward(HOUR + Duration::from_secs(2));
        eventually(body, async || delivered(&rig, "T", 1) == n as i64 + 1).await;
    }

    assert_eq!(bodies(&rig, "T", 1).await, ["ms", "at", "sec"]);
    let response = rig.admin.pull("G", "T", 1, 1).await;
    let record = MessageRecordView::parse(&response.body).unwrap();
    assert!(
        record.store_timestamp >= at,
        "{} < {at}",
        record.store_timestamp
    );

    let has = |name| property(&record, name);
    assert_eq!(has("REAL_TOPIC").as_deref(), Some("T"));
    assert_eq!(has("KEYS").as_deref(), Some("k"));
    assert_eq!(has("TIMER_DELIVER_MS"), Some(at.to_string()));
    assert!(has("TIMER_DEQUEUE_MS").unwrap().parse::<i64>().unwrap() >= at);

    let metrics = rig.admin.ok_json(code::GET_TIMER_METRICS, &[]).await;
    assert!(metrics["timingCount"]["T"].is_null(), "{metrics}");
    rig.stop().await;
}

#[tokio::test]
async fn unsupported_delivery_times_are_rejected() {
    let rig = TestBroker::start_with(|config| config.timer_max_delay_sec = 60).await;
    for (properties, expected) in [
        (seconds(61), 13),
        (seconds(60), 0),
        ("TIMER_DELAY_SEC\u{1}soon\u{2}".to_owned(), 13),
        (format!("TIMER_DEL_UNIQKEY\u{1}T+u\u{2}{}", seconds(0)), 13),
    ] {
        let response = rig
            .admin
            .send(send_request("T", 0, 1, &properties, b"x"))
            .await;
        assert_eq!(
            response.code, expected,
            "{properties:?}: {:?}",
            response.remark
        );
    }

    let to_wheel = send_request(store::TIMER_TOPIC, 0, 1, "", b"x");
    assert_eq!(rig.admin.send(to_wheel).await.code, 16);
    rig.stop().await;
    let rig = TestBroker::start_with(|config| config.timer_wheel_enable = false).await;
    let response = rig
        .admin
        .send(send_request("T", 0, 1, &seconds(5), b"x"))
        .await;
    let remark = "accurate timer message is not enabled, timerWheelEnable is false";
    assert_eq!(
        (response.code, response.remark.as_deref()),
        (1, Some(remark))
    );
    for request in [code::GET_TIMER_CHECK_POINT, code::GET_TIMER_METRICS] {
        assert_eq!(rig.admin.call(request, &[]).await.code, 1);
    }
    rig.stop().await;
}

#[tokio::test]
async fn a_recalled_message_is_never_delivered_and_the_others_are() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let mut handles = Vec::new();
    let at = clock.now_ms() + 3_600_000;
    for n in 0..3 {
        let properties = format!("UNIQ_KEY\u{1}u{n}\u{2}TIMER_DELIVER_MS\u{1}{at}\u{2}");
        let body = format!("{n}");
        let response = rig
            .admin
            .send(send_request("T", 0, 2, &properties, body.as_bytes()))
            .await;
        handles.push(response.ext("recallHandle").unwrap().to_owned());
    }

    let fields = |topic, handle| {
        [
            ("producerGroup", "P"),
            ("topic", topic),
            ("recallHandle", handle),
        ]
    };
    let recall = async |topic, handle| {
        let response = rig
            .admin
            .call(code::RECALL_MESSAGE, &fields(topic, handle))
            .await;
        (response.code, response.ext("msgId").map(str::to_owned))
    };
    assert_eq!(recall("T", &handles[1]).await, (16, None), "switched off");

    rig.broker
        .state
        .update_config(|config| config.recall_message_enable = true);
    assert_eq!(recall("none", &handles[1]).await, (17, None));
    assert_eq!(recall("TBW102", &handles[1]).await, (604, None));
    assert_eq!(recall("T", "no handle").await, (604, None));
    assert_eq!(recall("T", &handles[1]).await, (0, Some("u1".to_owned())));

    clock.set_forward(HOUR + Duration::from_secs(2));
    eventually("the others", async || delivered(&rig, "T", 0) == 2).await;
    assert_eq!(bodies(&rig, "T", 0).await, ["0", "2"]);
    assert_eq!(recall("T", &handles[2]).await, (604, None), "past");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_message_is_missed_while_others_arrive() {
    const CLIENTS: i64 = 8;
    const MESSAGES: i64 = 250;
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let mut senders = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let client = rig.client();
        senders.spawn(async move {
            for _ in 0..MESSAGES {
                client.produce("T", 0, "x", &seconds(3600)).await;
            }
        });
    }

    senders.join_all().await;
    indexed(&rig).await;
    let metrics = rig.admin.ok_json(code::GET_TIMER_METRICS, &[]).await;
    assert_eq!(metrics["timingCount"]["T"]["count"], CLIENTS * MESSAGES);
    clock.set_forward(HOUR + Duration::from_secs(2));
    eventually("all of them", async || {
        delivered(&rig, "T", 0) == CLIENTS * MESSAGES
    })
    .await;
    rig.stop().await;
}

/// Copies the directory of a running broker, which gives the state that `kill -9` would leave.
fn as_killed(rig: &TestBroker) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    copy_directory(rig.directory.path(), copy.path());
    copy
}

fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy_directory(&from, &to);
        } else if let Err(error) = std::fs::copy(from, to) {
            // The broker may have renamed a temporary file meanwhile.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
        }
    }
}

#[tokio::test]
async fn a_restart_and_a_kill_lose_nothing_and_deliver_nothing_twice() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    let now = clock.now_ms();
    for n in 0..200 {
        let at = now + if n < 100 { 60_000 } else { 7_200_000 };
        let properties = format!("TIMER_DELIVER_MS\u{1}{at}\u{2}");
        rig.admin.produce("T", 0, &n.to_string(), &properties).await;
    }

    clock.set_forward(Duration::from_secs(63));
    done_until(&rig, now + 60_000).await;
    assert_eq!(delivered(&rig, "T", 0), 100);
    let killed = as_killed(&rig);
    let stopped = rig.stop().await;
    let all: Vec<String> = (0..200).map(|n| n.to_string()).collect();

    for directory in [killed, stopped] {
        let rig = TestBroker::builder()
            .directory(directory)
            .clock_ahead(3 * HOUR)
            .start()
            .await;
        eventually("the second hundred", async || {
            delivered(&rig, "T", 0) >= 200
        })
        .await;
        indexed(&rig).await;
        assert_eq!(bodies(&rig, "T", 0).await, all);
        rig.stop().await;
    }
}

#[tokio::test]
async fn no_message_is_delivered_early_after_the_clock_was_ahead() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = rig(&clock).await;
    rig.admin.produce("T", 0, "first", &seconds(60)).await;
    clock.set_forward(2 * HOUR);
    eventually("the first", async || delivered(&rig, "T", 0) == 1).await;
    clock.set_back(2 * HOUR);
    rig.admin.produce("T", 0, "second", &seconds(3600)).await;
    rig.admin.produce("T", 1, "witness", &seconds(1)).await;
    eventually("a message behind it", async || delivered(&rig, "T", 1) == 1).await;
    assert_eq!(bodies(&rig, "T", 0).await, ["first"]);

    clock.set_forward(HOUR + Duration::from_secs(2));
    eventually("the second", async || delivered(&rig, "T", 0) == 2).await;
    let directory = rig.stop().await;
    let rig = TestBroker::builder()
        .directory(directory)
        .clock_ahead(4 * HOUR)
        .start()
        .await;
    indexed(&rig).await;
    assert_eq!(bodies(&rig, "T", 0).await, ["first", "second"]);
    rig.stop().await;
}

#[tokio::test]
async fn a_log_file_is_deleted_once_its_pending_timer_messages_are_copied() {
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .config(|config| {
            config.mapped_file_size_commit_log = 64 << 10;
            config.clean_resource_interval = 10;
        })
        .start()
        .await;
    rig.admin.create_topic("T", 1).await;
    rig.admin.create_group("G").await;

    for n in 0..5 {
        rig.admin
            .produce("T", 0, &n.to_string(), &seconds(7200))
            .await;
    }

    let filler = "x".repeat(20_000);
    for _ in 0..8 {
        rig.admin.produce("other", 0, &filler, "").await;
    }
    rig.broker
        .state
        .update_config(|config| config.file_reserved_time = 0);
    let store = Arc::clone(&rig.broker.state.store);
    eventually("the files to go", async || {
        store.delete_expired_now();
        store.min_phy_offset() >= 128 << 10
    })
    .await;
    clock.set_forward(3 * HOUR);
    eventually("what waited", async || delivered(&rig, "T", 0) == 5).await;
    indexed(&rig).await;

    assert_eq!(bodies(&rig, "T", 0).await, ["0", "1", "2", "3", "4"]);
    rig.stop().await;
}

/// The fixture is the store of a 5.3.3 broker that has delivered 5 timer messages and left 21
/// pending. One pending message is due beyond the window of the timer wheel, so the 5.3.3 broker
/// stored it in a slot before its due time.
#[tokio::test]
async fn pending_timers_of_a_5_3_3_store_are_delivered_once_and_the_rest_exported() {
    let (directory, _) = super::takeover::unpack("5.3.3-timers");
    let root = directory.path().join("5.3.3-timers");
    std::fs::rename(&root, directory.path().join("store")).unwrap();
    let root = directory.path().join("store");
    // At this time, twenty messages are overdue and the last one is not.
    const TWO_DAYS_LATER: i64 = 1_797_550_880_000 + 2 * 86_400_000;
    let clock = Arc::new(AdjustableClock::default());
    clock.set(TWO_DAYS_LATER - SystemClock.now_ms());
    let rig = TestBroker::builder()
        .directory(directory)
        .clock(Arc::clone(&clock))
        .start()
        .await;
    let count = |rig: &TestBroker| {
        (0..4)
            .map(|queue| delivered(rig, "timed", queue))
            .sum::<i64>()
    };
    eventually("the overdue ones", async || count(&rig) == 25).await;
    indexed(&rig).await;
    let metrics = rig.admin.ok_json(code::GET_TIMER_METRICS, &[]).await;
    assert_eq!(metrics["timingCount"]["timed"]["count"], 1);
    let directory = rig.stop().await;
    let metrics = std::fs::read(root.join("config/timermetrics")).unwrap();
    assert_eq!(
        json::parse(&metrics).unwrap()["timingCount"]["timed"]["count"],
        1
    );
    // Read the exported timer files as upstream would.
    let upstream = ApacheTimerWheelFiles::new(&root);
    let checkpoint = upstream.checkpoint().unwrap().unwrap();
    assert_eq!(checkpoint.timer_queue_offset, 26);
    let (left, _) = upstream
        .read(checkpoint.last_read_time_ms, &|_, _| None)
        .unwrap();
    let left: Vec<_> = left
        .iter()
        .map(|unit| (unit.due_ms, unit.phy_offset))
        .collect();
    assert_eq!(left, [(1_797_766_880_000, 7930)]);

    clock.set_forward(12 * HOUR);
    let rig = TestBroker::builder()
        .directory(directory)
        .clock(clock)
        .start()
        .await;
    eventually("the last one", async || count(&rig) == 26).await;
    indexed(&rig).await;
    assert_eq!(
        bodies(&rig, "timed", 0).await.last().unwrap(),
        "in two and a half days"
    );
    assert_eq!(count(&rig), 26);
    rig.stop().await;
}

#[tokio::test]
async fn a_recall_takes_effect_however_many_records_are_indexed_before_it() {
    let clock = Arc::new(AdjustableClock::default());
    let start = || {
        let builder = TestBroker::builder().clock(Arc::clone(&clock));
        builder.config(|config| config.recall_message_enable = true)
    };
    let rig = start().start().await;
    rig.admin.create_topic("T", 2).await;
    rig.admin.create_group("G").await;
    let recalled = send_request("T", 0, 2, &seconds(3_600), b"recalled");
    let recalled = rig.admin.send(recalled).await;
    for _ in 0..1_100 {
        rig.admin.produce("T", 1, "other", &seconds(86_400)).await;
    }
    let handle = recalled.ext("recallHandle").unwrap();
    let fields = [("topic", "T"), ("recallHandle", handle)];
    rig.admin.ok(code::RECALL_MESSAGE, &fields).await;
    rig.admin.produce("T", 0, "wanted", &seconds(3_700)).await;

    // Delete the timer index, so that the broker rebuilds it from the log, as after a restore. When
    // the broker restarts, both the recalled message and the wanted message are due.
    let directory = rig.stop().await;
    for name in ["timers", "timerlog"] {
        std::fs::remove_dir_all(directory.path().join("store").join(name)).unwrap();
    }
    for name in ["timerwheel", "config/timercheck"] {
        std::fs::remove_file(directory.path().join("store").join(name)).unwrap();
    }
    clock.set_forward(2 * HOUR);
    let rig = start().directory(directory).start().await;
    eventually("a delivery", async || delivered(&rig, "T", 0) > 0).await;
    assert_eq!(bodies(&rig, "T", 0).await, ["wanted"]);
    rig.stop().await;
}

/// Applies `fault` to the timer file with the latest due times, and checks that each message is
/// still delivered once and on time.
async fn check_timer_file_fault(fault: fn(&Path), is_stopped: bool) {
    let clock = Arc::new(AdjustableClock::default());
    let mut rig = rig(&clock).await;
    for (body, hours) in [("delivered", 1), ("sooner", 3), ("a", 5), ("b", 5)] {
        let due_ms = clock.now_ms() / 60_000 * 60_000 + hours * 3_600_000;
        let properties = format!("TIMER_DELIVER_MS\u{1}{due_ms}\u{2}");
        rig.admin.produce("T", 0, body, &properties).await;
    }
    indexed(&rig).await;
    clock.set_forward(2 * HOUR);
    eventually("the first message", async || delivered(&rig, "T", 0) == 1).await;

    let latest_file = std::fs::read_dir(rig.directory.path().join("store/timers"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.file_name().unwrap().len() == 20)
        .max()
        .unwrap();
    if is_stopped {
        let directory = rig.stop().await;
        fault(&latest_file);
        let builder = TestBroker::builder().clock(Arc::clone(&clock));
        rig = builder.directory(directory).start().await;
    } else {
        fault(&latest_file);
    }

    clock.set_forward(2 * HOUR);
    eventually("the second message", async || delivered(&rig, "T", 0) >= 2).await;
    assert_eq!(bodies(&rig, "T", 0).await, ["delivered", "sooner"]);

    clock.set_forward(2 * HOUR);
    eventually("all messages", async || delivered(&rig, "T", 0) >= 4).await;
    let expected = ["delivered", "sooner", "a", "b"];
    assert_eq!(bodies(&rig, "T", 0).await, expected);
    rig.stop().await;
}

#[tokio::test]
async fn a_corrupted_or_incomplete_timer_file_is_rebuilt_from_the_log() {
    let faults: [fn(&Path); 4] = [
        |path| {
            let mut content = std::fs::read(path).unwrap();
            content[7] ^= 1;
            std::fs::write(path, content).unwrap();
        },
        |path| {
            let content = std::fs::read(path).unwrap();
            std::fs::write(path, &content[..content.len() / 2]).unwrap();
        },
        |path| std::fs::remove_file(path).unwrap(),
        // Reading a symbolic link to a directory fails.
        |path| {
            std::fs::remove_file(path).unwrap();
            std::os::unix::fs::symlink(".", path).unwrap();
        },
    ];
    let checks = faults
        .into_iter()
        .flat_map(|fault| [false, true].map(|is_stopped| (fault, is_stopped)))
        .map(|(fault, is_stopped)| Box::pin(check_timer_file_fault(fault, is_stopped)));
    futures::future::join_all(checks).await;
}
