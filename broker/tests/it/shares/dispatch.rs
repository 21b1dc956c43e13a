//! The share of the queue and index entries that wait in memory to be written.

use broker::BrokerSettings;
use harness::{DiskFault, DiskOperation, SimulatedDisk};
use store::MAX_UNDISPATCHED;

use super::*;
use crate::large_batches::mixed_batch;

/// The sizes of the batches, in messages. The first is close to the default `maxMessageSize`.
const BATCH_SIZES: [usize; 2] = [61_440, 4_096];
/// The most keys that a message may have while the index has a backlog.
const KEY_COUNT: usize = 16;

fn batch_with_keys(message_count: usize) -> RemotingCommand {
    let keys = Vec::from_iter((0..KEY_COUNT).map(|key| format!("{key:x}"))).join(" ");
    let properties = format!("KEYS\u{1}{keys}\u{2}");
    let plain_count = 0;
    mixed_batch(message_count, &properties, plain_count)
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_entries_that_wait_for_the_index() {
    let directory = tempfile::tempdir().unwrap();
    let settings = BrokerSettings::new(BrokerConfig {
        mapped_file_size_commit_log: 128 << 20,
        mapped_file_size_consume_queue: 6_000_000,
        max_index_num: 4_000_000,
        max_message_size: 4 << 20,
        tail_ring_bytes: 32 << 20,
        ..secured(small_config(directory.path()))
    });
    let disk = Arc::new(SimulatedDisk::default());
    let clock = Arc::new(store::SystemClock);
    let starting = Broker::start_on_disk(settings.unwrap(), clock, disk.clone());
    let rig = SharedBroker::with_users(starting.await.unwrap(), directory).await;
    let store = &rig.broker.state.store;

    let noisy = rig.client("noisy");
    let send = send_request("T", 0, 1, "", b"body");
    assert!(noisy.call(send.clone()).await.is_success());

    // The log's file is open already, but the index cannot open its first file.
    disk.faults.begin(DiskOperation::Open, DiskFault::Hang);
    for message_count in BATCH_SIZES {
        let batch = batch_with_keys(message_count);
        for _ in 0..=MAX_UNDISPATCHED / (message_count * KEY_COUNT) {
            if !noisy.call(batch.clone()).await.is_success() {
                break;
            }
        }
    }
    assert!(store.undispatched_entries() > MAX_UNDISPATCHED / 2);
    assert_eq!(noisy.call(send.clone()).await.code, SYSTEM_BUSY);
    for user in ["quiet", "chief"] {
        let response = rig.client(user).call(send.clone()).await;
        assert!(response.is_success(), "{user}: {:?}", response.remark);
    }

    disk.faults.end();
    eventually("the user may send again", async || {
        noisy.call(send.clone()).await.is_success()
    })
    .await;
    rig.broker.shutdown().await;
}
