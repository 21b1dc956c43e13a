//! The memory limit caps a user's connections, waiting polls and other shares.

use broker::BrokerSettings;
use broker_core::fair_share::UserCaps;
use broker_core::pop::batch_limit::PopBatchCounts;
use futures::future::{join_all, select_all};
use protocol::quota::QuotaKind;
use protocol::response_code::{POLLING_FULL, PULL_NOT_FOUND};
use store::{
    Clock, RealDisk, SystemClock, TimerIndex, TimerIndexEntry, TimerIndexSummary, TimerRecordKind,
};

use super::*;
use crate::counting_allocator::{allocated_bytes, freed_bytes};
use crate::pops::pop_request;
use crate::quotas::set_quota;

/// A wait that outlasts the timeout of the client.
const LONG_POLL_MS: u64 = 120_000;
/// More connections than may be unidentified at once.
const STRANGERS: usize = 2_050;
/// The memory that a user is charged for each of its timer messages, if all are due together.
const DUE_TIMER_BYTES: usize = 49;

/// Starts a broker with the default limits on connections and polls, and with very little memory.
async fn start_with_little_memory() -> (SharedBroker, UserCaps) {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        memory_budget_bytes: 16 << 20,
        ..secured(small_config(directory.path()))
    };
    let mut settings = BrokerSettings::new(config).unwrap();
    settings.memory_limit_bytes = Some(3 << 20);

    let broker = Broker::start(settings).await.unwrap();
    eventually("the master serves", async || broker.state.node.is_master()).await;
    let caps = broker.state.user_caps;
    (SharedBroker::with_users(broker, directory).await, caps)
}

#[apply(simulated_test!)]
async fn connections_that_exceed_a_users_memory_are_evicted() {
    let (rig, caps) = start_with_little_memory().await;
    assert_eq!(caps.connections, 1);
    let mut clients = Vec::new();
    for user in ["noisy", "noisy", "quiet", "chief", "chief"] {
        clients.push(rig.connect(user, max_offset()).await.unwrap());
    }

    let address = rig.broker.state.node.listen_address();
    let mut strangers = Vec::new();
    for _ in 0..STRANGERS {
        strangers.push(TcpStream::connect(address).await.unwrap());
    }
    // The broker accepts connections in order, so it has seen all strangers after this one.
    rig.connect("chief", max_offset()).await.unwrap();

    let mut are_served = Vec::new();
    for (_, connection) in &clients {
        are_served.push(connection.invoke(max_offset(), TIMEOUT).await.is_ok());
    }
    assert_eq!(are_served, [true, false, true, true, true]);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_with_waiting_polls() {
    let (rig, caps) = start_with_little_memory().await;
    let polls = &rig.broker.state.suspended_polls;
    let pull = || pull_request("G", "T", 0, 0, "*", LONG_POLL_MS);
    let pop = || pop_request("P", "T", "1", &LONG_POLL_MS.to_string());
    let noisy = rig.client("noisy");
    let chief = rig.client("chief");

    // A super user has no cap, so it can have one more of each.
    let mut calls = Vec::new();
    for (client, extra_count) in [(&noisy, 0), (&chief, 1)] {
        calls.extend((0..caps.waiting_pulls + extra_count).map(|_| client.call(pull())));
        calls.extend((0..caps.waiting_pops + extra_count).map(|_| client.call(pop())));
    }

    let exceed_caps = async {
        eventually("all polls wait", async || {
            polls.len() == 2 * caps.waiting_pulls + 1
                && polls.waiting_pop_count("P", "T", -1) == 2 * caps.waiting_pops + 1
        })
        .await;
        assert_eq!(noisy.call(pull()).await.code, PULL_NOT_FOUND);
        assert_eq!(noisy.call(pop()).await.code, POLLING_FULL);
    };
    tokio::select! {
        biased;
        responses = join_all(calls) => panic!("the polls have ended: {responses:?}"),
        () = exceed_caps => {}
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn polls_that_wait_for_a_quota_count_toward_the_users_waiting_polls() {
    let (rig, caps) = start_with_little_memory().await;
    let root = admin(&rig.broker, "root", "first");
    let limits = [(QuotaKind::BytesOut, 1_000)];
    set_quota(&root, "noisy", &limits).await.unwrap();

    // One message uses up the quota of the next 20 s.
    let noisy = rig.client("noisy");
    let send = send_request("T", 0, 1, "", &[7; 20_000]);
    assert_eq!(noisy.call(send).await.code, SUCCESS);
    let pull = pull_request("G", "T", 0, 0, "*", LONG_POLL_MS);
    assert_eq!(noisy.call(pull.clone()).await.code, SUCCESS);

    let pop = pop_request("P", "T", "1", &LONG_POLL_MS.to_string());
    for (poll, cap, refusal) in [
        (pull, caps.waiting_pulls, SYSTEM_BUSY),
        (pop, caps.waiting_pops, POLLING_FULL),
    ] {
        let calls = (0..=cap).map(|_| Box::pin(noisy.call(poll.clone())));
        let (first_response, index, _) = select_all(calls).await;
        assert_eq!((first_response.code, index), (refusal, cap));
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_memory_limit_caps_the_timer_messages_of_a_sole_user() {
    let (rig, caps) = start_with_little_memory().await;
    let start_ms = SystemClock.now_ms();
    let schedule = async |client: &TestClient, hours: i64| {
        let due_ms = start_ms + hours * 3_600_000;
        let properties = format!("TIMER_DELIVER_MS\u{1}{due_ms}\u{2}");
        let send = send_request("T", 0, 1, &properties, b"x");
        client.call(send).await.code
    };

    let noisy = rig.client("noisy");
    for _ in 0..caps.timer_bytes.div_ceil(DUE_TIMER_BYTES) {
        assert_eq!(schedule(&noisy, 1).await, SUCCESS);
    }
    assert_eq!(schedule(&noisy, 1).await, SYSTEM_BUSY);
    assert_eq!(schedule(&noisy, 2).await, SUCCESS);
    for user in ["quiet", "chief"] {
        assert_eq!(schedule(&rig.client(user), 1).await, SUCCESS);
    }
    rig.broker.shutdown().await;
}

#[test]
fn timer_messages_need_no_more_memory_than_their_user_is_charged() {
    // A list that doubles its capacity is half empty at this length.
    const MESSAGE_COUNT: usize = 4_097;
    const DUE_MS: i64 = 1_000;
    let entry = |phy_offset: usize| TimerIndexEntry {
        due_ms: DUE_MS,
        phy_offset: phy_offset as u64,
        size: 1,
        topic_hash: 0,
        kind: TimerRecordKind::Message,
    };
    let entries = Vec::from_iter((0..MESSAGE_COUNT).map(entry));

    // The first entry makes the index load the period, which then receives the other entries.
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_owned();
    let no_entries = TimerIndexSummary::default();
    let mut index = TimerIndex::open(Arc::new(RealDisk), path, 0, no_entries).unwrap();
    index.add(&entries[..1]).unwrap();
    assert_eq!(index.take_due(0).unwrap(), None);

    let earlier_allocated_bytes = allocated_bytes();
    let earlier_freed_bytes = freed_bytes();
    index.add(&entries[1..]).unwrap();
    let loading_freed_bytes = freed_bytes() - earlier_freed_bytes;

    // The loaded entries are freed only after all due entries have been built.
    let (_, due_entries) = index.take_due(DUE_MS).unwrap().unwrap();
    let peak_bytes = allocated_bytes() - earlier_allocated_bytes - loading_freed_bytes;
    assert_eq!(due_entries.len(), MESSAGE_COUNT);
    assert!(
        peak_bytes <= MESSAGE_COUNT * DUE_TIMER_BYTES,
        "{peak_bytes}"
    );
}

#[apply(simulated_test!)]
async fn the_memory_limit_caps_registrations_locks_transactions_and_pop_batches() {
    let (rig, caps) = start_with_little_memory().await;
    let state = &rig.broker.state;
    let clients = &state.clients;
    let noisy: Arc<str> = "noisy".into();

    for (limit, cap) in [
        (
            clients.registration_memory.memory(),
            caps.registration_bytes,
        ),
        (
            clients.consumers.subscription_memory(),
            caps.subscription_bytes,
        ),
        (clients.locks.memory(), caps.queue_lock_bytes),
        (state.transaction_shares.limit(), caps.transactions),
    ] {
        let _permit = limit.try_take(Some(&noisy), cap).unwrap();
        assert!(limit.try_take(Some(&noisy), 1).is_none());
        assert!(limit.try_take(Some(&"quiet".into()), 1).is_some());
    }
    rig.broker.shutdown().await;

    // The broker has stopped, so it no longer replaces these counts with its own.
    let batch_limit = &state.pop_leases.batch_limit;
    let mut counts = PopBatchCounts::default();
    counts.add(Some(&noisy), caps.pop_batches + 1);
    counts.add(Some(&"quiet".into()), caps.pop_batches);
    batch_limit.update(&counts);
    assert!(!batch_limit.has_room(Some("noisy")));
    assert!(batch_limit.has_room(Some("quiet")));
}
