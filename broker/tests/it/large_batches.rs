//! A batch that is too much work for one append is appended in slices, or is refused.

use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig, BrokerSettings};
use harness::{
    DiskFault, DiskOperation, SimulatedDisk, apply, eventually, send_request, simulated_test,
    small_config,
};
use protocol::message::{BatchMessage, MessageId, push_batch_message};
use protocol::{RemotingCommand, request_code, response_code};
use rustix::io::Errno;
use tempfile::TempDir;

use crate::every_request::batch_body;
use crate::support::TestClient;

const SLICE_MESSAGES: usize = 16_384;
const SLICE_KEYS: usize = 16 * SLICE_MESSAGES;

/// Starts a broker whose topic `T` has one message.
async fn start() -> (Arc<Broker>, Arc<SimulatedDisk>, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        mapped_file_size_commit_log: 16 << 20,
        tail_ring_bytes: BrokerConfig::default().tail_ring_bytes,
        max_index_num: 500_000,
        enable_lmq: true,
        enable_multi_dispatch: true,
        ..small_config(directory.path())
    };
    let settings = BrokerSettings::new(config).unwrap();
    let disk = Arc::new(SimulatedDisk::default());
    let starting = Broker::start_on_disk(settings, Arc::new(store::SystemClock), disk.clone());
    let broker = starting.await.unwrap();

    let response = TestClient::of(&broker).call(batch(1)).await;
    assert!(response.is_success(), "{response:?}");
    (broker, disk, directory)
}

fn batch(message_count: usize) -> RemotingCommand {
    let mut request = send_request("T", 0, 1, "", &batch_body(message_count));
    request.code = request_code::SEND_BATCH_MESSAGE;
    request
}

#[apply(simulated_test!)]
async fn the_response_covers_the_messages_of_all_slices() {
    const MESSAGE_COUNT: usize = 2 * SLICE_MESSAGES + 1;
    let (broker, _disk, _directory) = start().await;
    let store = &broker.state.store;

    let response = TestClient::of(&broker).call(batch(MESSAGE_COUNT)).await;
    assert!(response.is_success(), "{:?}", response.remark);
    assert_eq!(response.ext("queueOffset"), Some("1"));
    assert_eq!(store.max_offset("T", 0), 1 + MESSAGE_COUNT as i64);

    let ids = response.ext("msgId").unwrap().split(',');
    let positions = Vec::from_iter(ids.map(|id| MessageId::parse(id).unwrap().phy_offset));
    assert_eq!(positions.len(), MESSAGE_COUNT);
    assert!(positions.is_sorted_by(|earlier, later| earlier < later));
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_error_for_a_later_slice_says_that_the_earlier_ones_may_be_stored() {
    let (broker, disk, _directory) = start().await;
    let store = &broker.state.store;

    let full_disk = DiskFault::Error(Errno::NOSPC);
    disk.faults.begin(DiskOperation::WriteAt, full_disk);
    let response = TestClient::of(&broker)
        .call(batch(SLICE_MESSAGES + 1))
        .await;
    assert_eq!(response.code, response_code::SYSTEM_ERROR);
    let remark = response.remark.unwrap();
    assert!(remark.starts_with("the first 16384 messages"), "{remark}");

    disk.faults.end();
    eventually("the first slice is written", async || {
        store.confirm_offset() == store.appended_offset()
    })
    .await;
    assert_eq!(store.max_offset("T", 0), 1 + SLICE_MESSAGES as i64);
    broker.shutdown().await;
}

/// The first request of a connection has a limited time share, like a request of an ordinary user.
#[apply(simulated_test!)]
async fn a_large_batch_of_a_limited_share_waits_until_earlier_records_are_written() {
    let (broker, disk, _directory) = start().await;
    let store = Arc::clone(&broker.state.store);

    disk.faults.begin(DiskOperation::WriteAt, DiskFault::Hang);
    let small_client = TestClient::of(&broker);
    let large_client = TestClient::of(&broker);
    let send_large_batch = async {
        eventually("the small batch is appended", async || {
            store.appended_offset() > store.written_offset()
        })
        .await;
        let earlier_end = store.appended_offset();

        let end_fault = async {
            tokio::time::sleep(Duration::from_millis(150)).await;
            let end = store.appended_offset();
            disk.faults.end();
            assert_eq!(end, earlier_end);
        };
        tokio::join!(large_client.call(batch(SLICE_MESSAGES)), end_fault).0
    };

    let (small, large) = tokio::join!(small_client.call(batch(1)), send_large_batch);
    assert!(small.is_success() && large.is_success());
    broker.shutdown().await;
}

/// A batch that begins with `count` messages that have `properties`, and ends with `plain_count`
/// messages that have none.
pub(crate) fn mixed_batch(count: usize, properties: &str, plain_count: usize) -> RemotingCommand {
    let message = BatchMessage {
        flag: 0,
        body: b"body",
        properties: properties.as_bytes(),
    };
    let mut body = Vec::new();
    for _ in 0..count {
        push_batch_message(&mut body, &message).unwrap();
    }

    body.extend(batch_body(plain_count));
    batch(0).with_body(body)
}

fn keys(count: usize) -> String {
    format!("KEYS\u{1}{}\u{2}", "k ".repeat(count))
}

async fn assert_stored(broker: &Arc<Broker>, request: RemotingCommand) {
    let response = TestClient::of(broker).call(request).await;
    assert!(response.is_success(), "{:?}", response.remark);
}

/// Asserts that the broker refuses the batch with a remark that has `reason`, and stores nothing.
async fn assert_refused(broker: &Arc<Broker>, request: RemotingCommand, reason: &str) {
    let store = &broker.state.store;
    let earlier_max_offset = store.max_offset("T", 0);

    let response = TestClient::of(broker).call(request).await;
    assert_eq!(response.code, response_code::MESSAGE_ILLEGAL);
    let remark = response.remark.unwrap();
    assert!(remark.contains(reason), "{remark}");

    store.drive_blocking();
    assert_eq!(store.max_offset("T", 0), earlier_max_offset);
}

#[apply(simulated_test!)]
async fn a_batch_with_many_keys_in_a_message_is_sliced_too() {
    let (broker, disk, _directory) = start().await;

    let full_disk = DiskFault::Error(Errno::NOSPC);
    disk.faults.begin(DiskOperation::WriteAt, full_disk);
    let request = mixed_batch(1, &keys(17), SLICE_MESSAGES);
    let remark = TestClient::of(&broker).call(request).await.remark.unwrap();
    assert!(remark.starts_with("the first 16384 messages"), "{remark}");

    disk.faults.end();
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_batch_with_many_keys_in_a_message_has_at_most_the_keys_of_one_slice() {
    let (broker, _disk, _directory) = start().await;
    let message_count = SLICE_KEYS / 1_024;

    let too_many_keys = mixed_batch(message_count, &keys(1_025), 0);
    assert_refused(&broker, too_many_keys, "at most 262144 keys").await;
    assert_stored(&broker, mixed_batch(message_count, &keys(1_024), 0)).await;
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_batch_with_few_keys_in_each_message_can_have_any_number_of_keys() {
    let (broker, _disk, _directory) = start().await;
    assert_stored(&broker, mixed_batch(SLICE_MESSAGES + 1, &keys(16), 0)).await;
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_batch_with_a_light_queue_has_at_most_the_messages_of_one_slice() {
    const LIGHT_QUEUE: &str = "INNER_MULTI_DISPATCH\u{1}%LMQ%a\u{2}";
    let (broker, _disk, _directory) = start().await;

    let too_many_messages = mixed_batch(1, LIGHT_QUEUE, SLICE_MESSAGES);
    assert_refused(&broker, too_many_messages, "at most 16384 messages").await;
    assert_stored(&broker, mixed_batch(1, LIGHT_QUEUE, SLICE_MESSAGES - 1)).await;
    broker.shutdown().await;
}
