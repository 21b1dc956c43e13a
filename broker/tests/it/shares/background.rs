//! One user's backlog of background work delays that of other users only by a bounded amount.

use std::time::Duration;

use broker::BrokerSettings;
use harness::AdjustableClock;
use protocol::message::MessageId;
use store::{Clock, SystemClock};

use super::*;
use crate::pops::pop_request;

#[apply(simulated_test!)]
async fn users_take_turns_in_the_redelivery_of_expired_messages() {
    const NOISY_GROUPS: [&str; 5] = ["a", "b", "c", "d", "e"];
    let directory = tempfile::tempdir().unwrap();
    let settings = BrokerSettings::new(secured(small_config(directory.path()))).unwrap();
    let clock = Arc::<AdjustableClock>::default();
    let starting = Broker::start_with_clock(settings, Arc::clone(&clock) as _);
    let broker = starting.await.unwrap();
    eventually("the master serves", async || broker.state.node.is_master()).await;
    let rig = SharedBroker::with_users(broker, directory).await;

    let noisy = rig.client("noisy");
    let quiet = rig.client("quiet");
    let send = send_request("T", 0, 1, "", b"x");
    assert_eq!(quiet.call(send).await.code, SUCCESS);
    for group in NOISY_GROUPS {
        let response = noisy.call(pop_request(group, "T", "1", "1000")).await;
        assert_eq!(response.code, SUCCESS, "{:?}", response.remark);
    }
    let response = quiet.call(pop_request("z", "T", "1", "1000")).await;
    assert_eq!(response.code, SUCCESS, "{:?}", response.remark);

    // All leases expire at the same moment.
    clock.set_forward(Duration::from_secs(70));
    let position_of_retry = |group: &str| {
        let store = &rig.broker.state.store;
        let units = store.query_consume_queue(&format!("%RETRY%{group}_T"), 0, 0, 1);
        units.unwrap().first().map(|(position, ..)| *position)
    };
    for group in NOISY_GROUPS.into_iter().chain(["z"]) {
        eventually(group, async || position_of_retry(group).is_some()).await;
    }

    let is_earlier = |group: &&str| position_of_retry(group) < position_of_retry("z");
    assert_eq!(NOISY_GROUPS.into_iter().filter(is_earlier).count(), 1);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_schedule_unlimited_timer_messages_for_the_same_time() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    state.update_config(|config| config.recall_message_enable = true);
    // Each small message counts as 1 KiB.
    state.timer_shares.set_bytes_per_window(2 << 10);

    let start_ms = SystemClock.now_ms();
    let schedule = async |user: &str, minutes: i64| {
        let due_ms = start_ms + minutes * 60_000;
        let properties = format!("TIMER_DELIVER_MS\u{1}{due_ms}\u{2}");
        let send = send_request("T", 0, 1, &properties, b"x");
        rig.client(user).call(send).await
    };

    // The only user of timers has no limit.
    let first = schedule("noisy", 10).await;
    for _ in 0..2 {
        assert_eq!(schedule("noisy", 10).await.code, SUCCESS);
    }
    for (user, minutes, expected) in [
        ("quiet", 10, SUCCESS),
        ("noisy", 10, SYSTEM_BUSY),
        ("noisy", 11, SUCCESS),
        ("quiet", 10, SUCCESS),
    ] {
        assert_eq!(schedule(user, minutes).await.code, expected, "{user}");
    }

    // Recalls can use a second share.
    let handle = first.ext("recallHandle").unwrap();
    let recall = request(
        code::RECALL_MESSAGE,
        &[("topic", "T"), ("recallHandle", handle)],
    );
    for expected in [SUCCESS, SYSTEM_BUSY] {
        let response = rig.client("noisy").call(recall.clone()).await;
        assert_eq!(response.code, expected, "{:?}", response.remark);
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_send_unlimited_messages_with_a_delay_level() {
    const DELAYED: &str = "DELAY\u{1}18\u{2}";
    const DELAYED_HALF: &str = "DELAY\u{1}18\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}";
    let rig = SharedBroker::start().await;
    // Each small message counts as 1 KiB.
    let shares = &rig.broker.state.delay_level_shares;
    shares.set_bytes_per_window(2 << 10);

    // Five messages exceed the share even if their due times fall into two windows.
    let is_limited = async |user: &str, send: &RemotingCommand| {
        let client = rig.client(user);
        for _ in 0..5 {
            let response = client.call(send.clone()).await;
            if response.code != SUCCESS {
                assert_eq!(response.code, SYSTEM_BUSY, "{:?}", response.remark);
                return true;
            }
        }
        false
    };
    let plain = send_request("T", 0, 1, "", b"x");
    let delayed = send_request("T", 0, 1, DELAYED, b"x");
    let delayed_half = send_request("T", 0, 1, DELAYED_HALF, b"x").with_ext("f", "4");

    // The only user of delay levels has no limit.
    assert!(!is_limited("noisy", &delayed).await);

    // A consumer's retries use delay levels too. They are not refused.
    let response = rig.client("quiet").call(plain.clone()).await;
    let id = MessageId::parse(response.ext("msgId").unwrap()).unwrap();
    let fields = [("group", "G"), ("delayLevel", "17")];
    let send_back = request(code::CONSUMER_SEND_MSG_BACK, &fields)
        .with_ext("offset", id.phy_offset.to_string());
    assert!(!is_limited("quiet", &send_back).await);

    assert!(is_limited("noisy", &delayed).await);
    assert!(is_limited("third", &delayed_half).await);
    assert!(!is_limited("noisy", &plain).await);
    assert!(!is_limited("chief", &delayed).await);
    assert_eq!(rig.client("quiet").call(delayed).await.code, SUCCESS);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_user_who_writes_too_much_to_the_audit_log_is_slowed_down() {
    const BYTES_PER_SECOND: usize = 32 << 10;
    const BURST_BYTES: usize = 4 << 20;
    const NAME_BYTES: usize = 1_000;
    const WAIT: Duration = Duration::from_secs(10);
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    let timed_call = async |user: &str, command: &RemotingCommand| {
        let start = tokio::time::Instant::now();
        let response = rig.client(user).call(command.clone()).await;
        (response.code, start.elapsed())
    };

    // Both users have used up their burst. Then they send a request whose names cost 20 s.
    // It is audited although the names are illegal.
    let name_count = 20 * BYTES_PER_SECOND / NAME_BYTES;
    let names = Vec::from_iter((0..name_count).map(|index| format!("{index:0NAME_BYTES$}")));
    let list = json!({"topicList": names});
    let delete_list = request(code::DELETE_TOPIC_IN_BROKER_LIST, &[]).with_body(list.to_string());
    for user in ["chief", "noisy"] {
        let now = state.node.clock.monotonic();
        state.audit_pacer.charge(&user.into(), BURST_BYTES, now);
        let (_, elapsed) = timed_call(user, &delete_list).await;
        assert!(elapsed < WAIT, "{user}: {elapsed:?}");
    }

    let delete = request(code::DELETE_TOPIC_IN_BROKER, &[("topic", "U")]);
    for (user, command, must_wait) in [
        ("quiet", &delete, false),
        ("chief", &delete, false),
        ("noisy", &max_offset(), false),
        ("noisy", &delete, true),
    ] {
        let (response_code, elapsed) = timed_call(user, command).await;
        assert_eq!(response_code, SUCCESS, "{user}");
        assert_eq!(elapsed > WAIT, must_wait, "{user}: {elapsed:?}");
    }
    rig.broker.shutdown().await;
}
