//! A batch with very many messages is appended in slices.

use std::sync::Arc;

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

/// Starts a broker whose topic `T` has one message.
async fn start() -> (Arc<Broker>, Arc<SimulatedDisk>, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        mapped_file_size_commit_log: 16 << 20,
        tail_ring_bytes: BrokerConfig::default().tail_ring_bytes,
        max_index_num: 100_000,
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

#[apply(simulated_test!)]
async fn a_batch_is_not_refused_because_of_the_keys_of_its_own_messages() {
    let (broker, _disk, _directory) = start().await;

    // The keys of one slice are enough for a backlog in the index.
    let properties = format!("KEYS\u{1}{}\u{2}", "k ".repeat(40));
    let message = BatchMessage {
        flag: 0,
        body: b"body",
        properties: properties.as_bytes(),
    };
    let mut body = Vec::new();
    for _ in 0..=SLICE_MESSAGES {
        push_batch_message(&mut body, &message).unwrap();
    }

    let response = TestClient::of(&broker).call(batch(0).with_body(body)).await;
    assert!(response.is_success(), "{:?}", response.remark);
    broker.shutdown().await;
}
