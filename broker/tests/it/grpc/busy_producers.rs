//! The transactions of a producer for which the broker cannot queue a check.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicI64, Ordering};

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use store::{Disk, RealDisk};

use super::*;

const BODY_BYTES: usize = 100 << 10;
const OPEN_TRANSACTIONS: i64 = 10;
const ROUNDS: i64 = 10;

/// Counts the reads of large messages.
#[derive(Default)]
struct CountingDisk(AtomicI64);

impl Disk for CountingDisk {
    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let is_large = buffer.len() >= BODY_BYTES;
        self.0.fetch_add(is_large.into(), Ordering::SeqCst);
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }
}

async fn begin_transaction(rig: &TestBroker, group: &str, body_bytes: usize) {
    let properties = format!("TRAN_MSG\u{1}true\u{2}PGROUP\u{1}{group}\u{2}");
    let half = harness::send_request("T", 0, 1, &properties, &vec![b'x'; body_bytes]);
    let response = rig.admin.send(half.with_ext("f", "4")).await;
    assert!(response.is_success(), "{response:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_round_reads_one_half_message_of_a_busy_group_and_counts_no_check() {
    let port = free_port();
    let disk = Arc::new(CountingDisk::default());
    let rig = TestBroker::builder()
        .disk(disk.clone())
        .config(|config| {
            config.grpc_server_port = port;
            config.max_message_size = BODY_BYTES as i32;
            config.mapped_file_size_commit_log = 16 << 20;
            config.transaction_check_interval = 20;
            config.transaction_time_out = 0;
            config.transaction_check_max = i32::MAX;
        })
        .start()
        .await;
    let state = &rig.broker.state;
    rig.admin.create_topic("T", 1).await;

    // The producer is busy, because there is no spare memory for its checks.
    let client = GrpcTestClient::connect(port, "client").await;
    let (_reports, mut commands, _) = client.start(producer("X")).await;
    let pool = &state.node.memory.responses;
    let other_responses = pool.charge(pool.limit() / 2);
    for _ in 0..OPEN_TRANSACTIONS {
        begin_transaction(&rig, "X", BODY_BYTES).await;
    }

    // Push the half messages out of the tail ring, so that each read of them reaches the disk.
    let filler = "x".repeat(BODY_BYTES);
    for _ in 0..(3 << 20) / BODY_BYTES {
        rig.admin.produce("T", 0, &filler, "").await;
    }
    let half_queue_end = || state.store.max_offset(TRANS_HALF_TOPIC, 0);
    assert_eq!(half_queue_end(), OPEN_TRANSACTIONS, "a check was counted");

    // Each round of checks appends a copy of the half message of an absent producer. So the half
    // queue grows by one message per round.
    begin_transaction(&rig, "absent", 1).await;
    eventually("a round", async || half_queue_end() > OPEN_TRANSACTIONS + 1).await;
    let first_round = half_queue_end();
    disk.0.store(0, Ordering::SeqCst);
    eventually("more rounds", async || {
        half_queue_end() > first_round + ROUNDS
    })
    .await;
    let reads = disk.0.load(Ordering::SeqCst);
    let rounds = half_queue_end() - first_round;
    assert!(reads <= rounds + 2, "{reads} reads in {rounds} rounds");

    drop(other_responses);
    let command = commands.message().await.unwrap().unwrap();
    assert!(command.recover_orphaned_transaction_command.is_some());
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producers_that_read_no_checks_leave_memory_for_the_checks_of_others() {
    let port = free_port();
    let rig = TestBroker::start_with(|config| {
        config.grpc_server_port = port;
        config.memory_budget_bytes = 16 << 20;
        config.max_message_size = BODY_BYTES as i32;
        config.mapped_file_size_commit_log = 16 << 20;
        config.transaction_check_interval = 20;
        config.transaction_time_out = 0;
        config.transaction_check_max = i32::MAX;
    })
    .await;
    let state = &rig.broker.state;
    rig.admin.create_topic("T", 1).await;

    let frozen_groups = ["A", "B", "C", "D", "E", "F"];
    let mut frozen_streams = Vec::new();
    for group in frozen_groups {
        let client = GrpcTestClient::connect(port, group).await;
        frozen_streams.push((client.start(producer(group)).await, client));
        begin_transaction(&rig, group, BODY_BYTES).await;
    }

    // Each round copies the transaction of an absent producer, and each transaction that it checks.
    // So the frozen producers have all become busy once rounds append only small messages.
    begin_transaction(&rig, "absent", 1).await;
    let half_queue_end = || state.store.max_offset(TRANS_HALF_TOPIC, 0);
    eventually("the frozen producers are busy", async || {
        let first_offset = half_queue_end();
        let first_position = state.store.appended_offset();
        eventually("more rounds", async || {
            half_queue_end() > first_offset + ROUNDS
        })
        .await;
        state.store.appended_offset() - first_position < BODY_BYTES as u64
    })
    .await;

    let client = GrpcTestClient::connect(port, "reader").await;
    let (_reports, mut commands, _) = client.start(producer("X")).await;
    begin_transaction(&rig, "X", BODY_BYTES).await;
    let command = tokio::time::timeout(harness::TIMEOUT, commands.message()).await;
    let command = command.expect("no check has arrived").unwrap().unwrap();
    assert!(command.recover_orphaned_transaction_command.is_some());
    rig.stop().await;
}
