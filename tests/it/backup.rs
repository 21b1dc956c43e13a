//! A running broker is backed up, and another broker starts with the restored store.

use std::time::SystemTime;

use admin::{publish_queues, send_to};
use backup::{BackupRepository, BackupSource, restore};
use broker::{Broker, BrokerSettings};
use config::broker::FlushDiskType;
use protocol::body::{SubscriptionGroupConfig, TopicConfig};

use crate::test_cluster::{TIMEOUT, TestCluster, broker_config};

const TOPIC: &str = "Orders";
const GROUP: &str = "G";

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    i64::try_from(now.unwrap().as_millis()).unwrap()
}

async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let done = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    let done = tokio::time::timeout(TIMEOUT, done).await;
    done.unwrap_or_else(|_| panic!("never: {what}"));
}

/// Sends a message to the broker of this name.
async fn send(rig: &TestCluster, broker: &str, body: &str) -> i64 {
    let sent = async {
        loop {
            let route = rig
                .admin
                .topic_route(TOPIC)
                .await
                .unwrap()
                .unwrap_or_default();
            let queues = publish_queues(&route, TOPIC);
            if let Some((queue, address)) = queues.iter().find(|(q, _)| q.broker_name == broker) {
                let sent = send_to(&rig.admin, "PG", queue, address, b"", body.as_bytes());
                return sent.await.unwrap().stored.queue_offset;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, sent).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_of_a_restored_broker_continue_where_they_were_at_that_time() {
    let rig = TestCluster::start_with(|config| {
        config.flush_disk_type = FlushDiskType::SyncFlush;
        config.flush_consumer_offset_interval = 1;
    })
    .await;
    let (admin, address) = (&rig.admin, rig.broker_address());
    let root = rig.broker.state.node.settings.root.clone();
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
        let saved = || {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            let text: String = text.split_whitespace().collect();
            text.contains(&format!("0:{offset}")) || text.contains(&format!("\"0\":{offset}"))
        };
        wait_until("the offset is saved", saved).await;
    };
    for body in ["a", "b", "c"] {
        send(&rig, "broker-a", body).await;
    }
    read_up_to(2).await;

    let directory = tempfile::tempdir().unwrap();
    let to = BackupRepository::create(directory.path().join("saved").to_str().unwrap()).unwrap();
    let mut source = BackupSource::new(root.clone(), None);
    source.back_up(&to, now_ms()).await.unwrap();
    send(&rig, "broker-a", "d").await;
    let at = now_ms();
    wait_until("a later message has a later time", || now_ms() > at).await;
    send(&rig, "broker-a", "a mistake").await;
    read_up_to(5).await;
    source.back_up(&to, now_ms()).await.unwrap();

    restore(&to, &directory.path().join("store"), Some(at), None)
        .await
        .unwrap();
    let mut config = broker_config(&rig.name_server, directory.path());
    config.broker_name = "broker-b".to_owned();
    let restored = Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap();
    let address = restored.state.node.listen_address().to_string();
    // The route has the broker when it has become a master.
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
