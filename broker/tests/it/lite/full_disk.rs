//! Tests how a full disk affects lite topics, the placement of their parent topic, and static
//! topics.

use protocol::placement::ORDER_QUEUES;

use super::*;
use crate::filling_disk::FillingDisk;
use crate::full_disk::until_producers_are_refused;
use crate::static_topics;

async fn start_on(disk: &Arc<FillingDisk>, clock: &Arc<AdjustableClock>) -> TestBroker {
    let rig = TestBroker::builder().disk(Arc::clone(disk) as _);
    let rig = rig.clock(Arc::clone(clock)).config(|config| {
        config.clean_resource_interval = 100;
        config.clean_file_forcibly_enable = false;
        config.lite_subscription_check_timeout_mills = 86_400_000;
    });
    let rig = rig.start().await;
    succeed(&rig.admin, parent_request()).await;
    succeed(&rig.admin, group_request("G", &[])).await;
    rig
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_letter_that_does_not_fit_on_the_disk_blocks_no_other_lite_topic() {
    let disk = Arc::default();
    let clock = Arc::default();
    let rig = start_on(&disk, &clock).await;
    let state = &rig.broker.state;
    let client = LiteClient::new(&rig, "G", "one");
    produce(&rig, &["a0", "b0"]).await;
    client.sync("PARTIAL_ADD", &["a"]).await;
    for _ in 0..2 {
        assert_eq!(bodies(&client.pop().await), ["a0"]);
        clock.set_forward(LEASE);
        state.pop_leases.signal().wake();
    }
    eventually("the lease ends", async || {
        state.lite_subscriptions.ready_len() > 0
    })
    .await;
    // At 97% disk usage, producers are refused, but subscriptions and leases can still be stored.
    disk.fill(97);
    until_producers_are_refused(&rig).await;
    client.sync("PARTIAL_ADD", &["b"]).await;
    let popped = eventually("the other lite topic", async || {
        let response = client.request_pop("0", "").await;
        response.is_success().then_some(response.body)
    })
    .await;
    assert_eq!(records(&popped).next().unwrap().unwrap().body, b"b0");
    assert_eq!(state.store.max_offset("%DLQ%G", 0), 0);

    disk.fill(50);
    eventually("the dead letter", async || {
        client.request_pop("0", "").await;
        state.store.max_offset("%DLQ%G", 0) == 1
    })
    .await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_change_is_confirmed_before_the_log_has_room_for_it() {
    let disk = Arc::default();
    let clock = Arc::default();
    let rig = start_on(&disk, &clock).await;
    let client = LiteClient::new(&rig, "G", "one");
    produce(&rig, &["a0"]).await;
    disk.fill(100);
    until_producers_are_refused(&rig).await;
    let static_topic = || {
        let mapping = static_topics::mapping("broker-a", 1, &[4]);
        static_topics::create(&rig.admin, "1", mapping)
    };
    // In the first iteration, each request makes its change in memory, but cannot write the change
    // to the log. The second iteration repeats the requests, and they must still fail.
    for _ in 0..2 {
        let refused = client.change("COMPLETE_ADD", &["a"], Value::Null).await;
        assert!(!refused.is_success());
        assert!(!static_topic().await.is_success());
    }
    let more_queues = parent_request().with_ext("writeQueueNums", "3");
    assert!(!rig.admin.send(more_queues).await.is_success());
    let own_queues = |rig: &TestBroker| {
        let parent = rig.broker.state.metadata.topics.get("chat").unwrap();
        let list = parent.config.attributes.get(ORDER_QUEUES);
        list.is_some_and(|list| list.starts_with("broker-a:3:"))
    };
    eventually("a round", async || own_queues(&rig)).await;

    disk.fill(50);
    client.sync("COMPLETE_ADD", &["a"]).await;
    assert!(static_topic().await.is_success());
    // Delete the config files, so that the broker must recover the changes from the log alone.
    let directory = rig.stop().await;
    std::fs::remove_dir_all(directory.path().join("store/config")).unwrap();
    let rig = TestBroker::builder().directory(directory).start().await;
    assert!(own_queues(&rig));
    assert_eq!(static_topics::queues_of(&rig.broker), Some(vec![(4, 0)]));
    assert_eq!(LiteClient::new(&rig, "G", "one").consume(1).await, ["a0"]);
    rig.stop().await;
}
