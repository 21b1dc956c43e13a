//! A running broker is backed up, and another broker starts with the restored store.

use std::time::SystemTime;

use admin::{publish_queues, send_to};
use backup::{BackupRepository, BackupSourceStore, restore};
use config::broker::FlushDiskType;
use harness::{TestCluster, broker_config, eventually, start_broker};
use protocol::body::{SubscriptionGroupConfig, TopicConfig};

const TOPIC: &str = "Orders";
const GROUP: &str = "G";

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    i64::try_from(now.unwrap().as_millis()).unwrap()
}

/// Sends a message to the broker named `broker`, and returns the message's queue offset.
async fn send(rig: &TestCluster, broker: &str, body: &str) -> i64 {
    let (queue, address) = eventually("a route to the broker", async || {
        let route = rig.admin.topic_route(TOPIC).await.unwrap()?;
        publish_queues(&route, TOPIC)
            .into_iter()
            .find(|(queue, _)| queue.broker_name == broker)
    })
    .await;
    send_to(&rig.admin, "PG", &queue, &address, b"", body.as_bytes())
        .await
        .unwrap()
        .header
        .queue_offset
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_of_a_restored_broker_resume_at_the_offsets_of_the_backup() {
    let rig = TestCluster::start_with(|config| {
        config.flush_disk_type = FlushDiskType::SyncFlush;
        config.flush_consumer_offset_interval = 1;
    })
    .await;
    let admin = &rig.admin;
    let address = rig.broker_address();
    let root = rig.broker.state.node.settings.store_root.clone();
    let topic = TopicConfig::new(TOPIC, 1, 6);
    admin.create_topic(&address, &topic).await.unwrap();
    let group = SubscriptionGroupConfig::new(GROUP);
    admin
        .create_subscription_group(&address, &group)
        .await
        .unwrap();
    let read_up_to = async |offset: i64| {
        let update = admin.update_consumer_offset(&address, GROUP, TOPIC, 0, offset);
        update.await.unwrap();
        let file = root.join("config/consumerOffset.json");
        let saved = async || {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            let text: String = text.split_whitespace().collect();
            text.contains(&format!("0:{offset}")) || text.contains(&format!("\"0\":{offset}"))
        };
        eventually("the offset is saved", saved).await;
    };
    for body in ["a", "b", "c"] {
        send(&rig, "broker-a", body).await;
    }
    read_up_to(2).await;

    let directory = tempfile::tempdir().unwrap();
    let to = BackupRepository::create(directory.path().join("saved").to_str().unwrap()).unwrap();
    let mut source = BackupSourceStore::new(root.clone(), None);
    source.back_up(&to, now_ms()).await.unwrap();
    send(&rig, "broker-a", "d").await;
    let at = now_ms();
    eventually("a later message has a later time", async || now_ms() > at).await;
    send(&rig, "broker-a", "a mistake").await;
    read_up_to(5).await;
    source.back_up(&to, now_ms()).await.unwrap();

    restore(&to, &directory.path().join("store"), Some(at), None)
        .await
        .unwrap();
    let mut config = broker_config(&rig.name_server, directory.path());
    config.broker_name = "broker-b".to_owned();
    let restored = start_broker(config).await;
    let address = restored.state.node.listen_address().to_string();
    // The restored broker appears in the route only once it has become a master. `send` waits until
    // the broker is in the route.
    assert_eq!(send(&rig, "broker-b", "e").await, 4);
    let offset = admin.consumer_offset(&address, GROUP, TOPIC, 0).await;
    assert_eq!(offset.unwrap(), Some(2));
    let (messages, _) = admin.pull(&address, TOPIC, 0, 2, 32).await.unwrap();
    let bodies: Vec<&[u8]> = messages.iter().map(|message| &message.body[..]).collect();
    assert_eq!(bodies, [b"c", b"d", b"e"]);
    let groups = admin.subscription_groups(&address).await.unwrap();
    assert!(groups.subscription_group_table.contains_key(GROUP));
    restored.shutdown().await;
    rig.stop().await;
}
