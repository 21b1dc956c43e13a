//! The work that one user can cause with transactions and uncommitted messages is bounded.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ::grpc::message::SystemProperties;
use broker::BrokerSettings;
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_core::send_backlog::PACING_BYTES;
use config::broker::FlushDiskType;
use harness::{DiskFault, DiskOperation, SimulatedDisk};
use protocol::message::MessageId;
use protocol::response_code::NO_PERMISSION;

use super::*;
use crate::counting_allocator::allocated_bytes;

/// A half message for the topic `T`.
pub(crate) fn half_message(body_bytes: usize) -> RemotingCommand {
    let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}";
    send_request("T", 0, 1, properties, &vec![b'x'; body_bytes]).with_ext("f", "4")
}

/// The request that commits the half message whose send request got `response`.
fn commit(response: &RemotingCommand) -> RemotingCommand {
    assert_eq!(response.code, SUCCESS, "{:?}", response.remark);
    let id = MessageId::parse(response.ext("msgId").unwrap()).unwrap();
    let fields = [
        ("producerGroup", "P"),
        ("tranStateTableOffset", response.ext("queueOffset").unwrap()),
        ("commitOrRollback", "8"),
    ];
    request(code::END_TRANSACTION, &fields).with_ext("commitLogOffset", id.phy_offset.to_string())
}

#[apply(simulated_test!)]
async fn a_commit_without_permission_does_not_copy_the_half_message() {
    const BODY_BYTES: usize = 400_000;
    let rig = SharedBroker::start().await;
    let (root, address) = admin(&rig.broker, "root", "first");
    let account = user("stranger", PASSWORD);
    root.create_user(&address, &account).await.unwrap();
    let permissions = acl("stranger", &[("Topic:U", "Pub", "Allow")]);
    root.grant(&address, &permissions).await.unwrap();

    let producer = rig.client("quiet");
    let end_request = commit(&producer.call(half_message(BODY_BYTES)).await);

    // The broker's event loop runs on this thread. Periodic tasks add to some of the measurements.
    let stranger = rig.client("stranger");
    let mut lowest_cost = usize::MAX;
    for _ in 0..5 {
        let before = allocated_bytes();
        let response = stranger.call(end_request.clone()).await;
        lowest_cost = lowest_cost.min(allocated_bytes() - before);
        assert_eq!(response.code, NO_PERMISSION, "{:?}", response.remark);
    }
    assert!(lowest_cost < BODY_BYTES, "{lowest_cost}");

    assert_eq!(producer.call(end_request).await.code, SUCCESS);
    let pulled = producer.call(pull_request("G", "T", 0, 0, "*", 0)).await;
    assert!(pulled.body.len() > BODY_BYTES);
    rig.broker.shutdown().await;
}

/// Starts a dledger group of one member, which commits only what its disk has synced.
async fn start_dledger(max_in_flight_bytes: usize) -> (SharedBroker, Arc<SimulatedDisk>) {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        enable_dleger_commit_log: true,
        d_leger_peers: format!("n0-127.0.0.1:{}", free_port()),
        d_leger_self_id: "n0".to_owned(),
        flush_disk_type: FlushDiskType::SyncFlush,
        grpc_server_port: free_port(),
        max_in_flight_bytes: max_in_flight_bytes as i64,
        ..secured(small_config(directory.path()))
    };
    let settings = BrokerSettings::new(config).unwrap();
    let disk = Arc::new(SimulatedDisk::default());
    let starting = Broker::start_on_disk(settings, Arc::new(store::SystemClock), disk.clone());
    let broker = starting.await.unwrap();
    eventually("it leads", async || {
        let has_root = broker.state.metadata.users.find("root").is_some();
        has_root && broker.state.accepts_sends().is_ok()
    })
    .await;
    (SharedBroker::with_users(broker, directory).await, disk)
}

#[apply(simulated_test!)]
async fn a_user_who_is_ahead_of_replication_waits_and_loses_no_message() {
    const BODY_BYTES: usize = 500_000;
    const MESSAGE_COUNT: i64 = 40;
    let (rig, disk) = start_dledger(256 << 20).await;
    let store = &rig.broker.state.store;
    let (_client, connection) = rig.connect("noisy", max_offset()).await.unwrap();
    let (grpc_client, _) = rig.grpc_client("noisy", "c".to_owned()).await;
    let uncommitted_bytes = || (store.appended_offset() - store.confirm_offset()) as usize;

    disk.faults.begin(DiskOperation::SyncData, DiskFault::Hang);
    for _ in 0..MESSAGE_COUNT {
        connection.oneway(send_request("T", 0, 1, "", &vec![7; BODY_BYTES]));
    }
    eventually("a backlog", async || uncommitted_bytes() > 2 * PACING_BYTES).await;

    let check_backlog = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let backlog_bytes = uncommitted_bytes();
        assert!(backlog_bytes < 2 * (PACING_BYTES + BODY_BYTES));
        assert_eq!(rig.broker.state.pending_send_acks.waiting(), 0);

        let send = send_request("T", 0, 1, "", b"body");
        assert!(rig.is_waiting(&rig.client("quiet"), send).await);
        disk.faults.end();
    };
    let grpc_send = grpc_client.send("T", "body", SystemProperties::default());
    let (entry, ()) = tokio::join!(grpc_send, check_backlog);

    assert_eq!(entry.status.unwrap().code, grpc_code::OK);
    eventually("all are stored", async || {
        store.max_offset("T", 0) == MESSAGE_COUNT + 2
    })
    .await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_user_who_is_ahead_of_a_synchronous_slave_waits_and_loses_no_message() {
    const BODY_BYTES: usize = 500_000;
    const MESSAGE_COUNT: i64 = 40;
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    let store = &state.store;
    let (_client, connection) = rig.connect("noisy", max_offset()).await.unwrap();

    state.update_config(|config| {
        config.broker_role = BrokerRole::SyncMaster;
        config.max_in_flight_bytes = 256 << 20;
    });
    let slave = Arc::new(SlaveReplica::new(([127, 0, 0, 1], 1).into(), 0, 0));
    state.replicas.add(Arc::clone(&slave));
    let policy = InSyncReplicaPolicy::new(&state.node.config());
    let catch_up = || {
        let end = store.appended_offset();
        slave.acked_offset.store(end, Ordering::Relaxed);
        state.replicas.evaluate(end, &policy);
    };
    let unreplicated_bytes =
        || (store.appended_offset() - state.replicas.replicated_position()) as usize;
    catch_up();

    for _ in 0..MESSAGE_COUNT {
        connection.oneway(send_request("T", 0, 1, "", &vec![7; BODY_BYTES]));
    }
    eventually("a backlog", async || {
        unreplicated_bytes() > 2 * PACING_BYTES
    })
    .await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(unreplicated_bytes() < 2 * (PACING_BYTES + BODY_BYTES));

    let send = send_request("T", 0, 1, "", b"body");
    assert!(rig.is_waiting(&rig.client("quiet"), send).await);

    eventually("all are stored", async || {
        catch_up();
        store.max_offset("T", 0) == MESSAGE_COUNT + 1
    })
    .await;
    state.pending_send_acks.time_out_waits_for_slaves();
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_uncommitted_bytes_with_transaction_commits() {
    const BODY_BYTES: usize = 40_000;
    const LIMIT_BYTES: usize = 1 << 20;
    let (rig, disk) = start_dledger(LIMIT_BYTES).await;
    let noisy = rig.client("noisy");
    let quiet = rig.client("quiet");
    let quiet_commit = commit(&quiet.call(half_message(BODY_BYTES)).await);
    let mut noisy_commits = Vec::new();
    for _ in 0..=LIMIT_BYTES / BODY_BYTES {
        noisy_commits.push(commit(&noisy.call(half_message(BODY_BYTES)).await));
    }

    // The group commits nothing while its only disk hangs.
    disk.faults.begin(DiskOperation::SyncData, DiskFault::Hang);
    let mut accepted_count = 0;
    for request in &noisy_commits {
        accepted_count += usize::from(rig.is_waiting(&noisy, request.clone()).await);
    }
    assert!(accepted_count < noisy_commits.len());
    assert!(accepted_count * BODY_BYTES > LIMIT_BYTES / 2);
    assert!(rig.is_waiting(&quiet, quiet_commit).await);

    // A refused commit leaves its transaction open.
    disk.faults.end();
    let store = &rig.broker.state.store;
    eventually("the group has caught up", async || {
        store.confirm_offset() == store.appended_offset()
    })
    .await;
    for request in &noisy_commits {
        assert_eq!(noisy.call(request.clone()).await.code, SUCCESS);
    }
    assert_eq!(store.max_offset("T", 0), 1 + noisy_commits.len() as i64);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_open_transactions() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    eventually("the table is loaded", async || {
        state.half_messages.is_loaded()
    })
    .await;
    let limit = state.transaction_shares.limit();
    limit.set_limit(4);

    let noisy = rig.client("noisy");
    let mut commits = Vec::new();
    for _ in 0..3 {
        commits.push(commit(&noisy.call(half_message(1)).await));
    }
    for (user, expected) in [
        ("noisy", SYSTEM_BUSY),
        ("chief", SUCCESS),
        ("quiet", SUCCESS),
    ] {
        assert_eq!(rig.client(user).call(half_message(1)).await.code, expected);
    }

    // A decision releases the share of its transaction.
    assert_eq!(noisy.call(commits.remove(0)).await.code, SUCCESS);
    assert_eq!(limit.used(), 3);
    assert_eq!(noisy.call(half_message(1)).await.code, SUCCESS);

    // So does giving up on the transaction.
    state.update_config(|config| {
        config.transaction_check_interval = 100;
        config.transaction_time_out = 0;
        config.transaction_check_max = 2;
    });
    state.half_messages.signal().wake();
    eventually("the shares are released", async || limit.used() == 0).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn many_open_transactions_of_one_user_do_not_delay_the_checks_of_others() {
    const NOISY_COUNT: usize = 200;
    const PRIORITY_COUNT: usize = 2;
    const QUIET_BODY_BYTES: usize = 4_000;
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    eventually("the table is loaded", async || {
        state.half_messages.is_loaded()
    })
    .await;
    state.transaction_shares.set_priority_limit(PRIORITY_COUNT);
    state.update_config(|config| config.transaction_check_interval = 3_600_000);

    let noisy = rig.client("noisy");
    for _ in 0..NOISY_COUNT {
        assert_eq!(noisy.call(half_message(1)).await.code, SUCCESS);
    }
    let quiet_message = half_message(QUIET_BODY_BYTES);
    assert_eq!(rig.client("quiet").call(quiet_message).await.code, SUCCESS);

    // The broker pauses after it has asked a producer, so one batch of checks outlasts the interval.
    let producer = json!({"clientID": "p", "producerDataSet": [{"groupName": "P"}]});
    let heartbeat = request(code::HEART_BEAT, &[]).with_body(producer.to_string());
    assert_eq!(noisy.call(heartbeat).await.code, SUCCESS);
    state.update_config(|config| {
        config.transaction_check_interval = 10;
        config.transaction_time_out = 0;
        config.transaction_check_max = 2;
    });
    state.half_messages.signal().wake();

    // Each transaction is checked twice, and each check appends a copy to the half queue.
    let original_count = NOISY_COUNT + 1;
    let queue_end = || state.store.max_offset(TRANS_HALF_TOPIC, 0) as usize;
    eventually("all checks are made", async || {
        queue_end() == 3 * original_count
    })
    .await;

    let is_quiet_copy = |index: &usize| {
        let offset = (original_count + index) as i64;
        let entries = state
            .store
            .query_consume_queue(TRANS_HALF_TOPIC, 0, offset, 1);
        let (_, size, _) = entries.unwrap()[0];
        size as usize > QUIET_BODY_BYTES
    };
    let quiet_checks: Vec<usize> = (0..2 * original_count).filter(is_quiet_copy).collect();
    assert_eq!(quiet_checks[0], PRIORITY_COUNT);
    assert!(quiet_checks[1] < NOISY_COUNT, "{quiet_checks:?}");
    rig.broker.shutdown().await;
}
