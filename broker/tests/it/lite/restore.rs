//! Checks that a restored backup has the lite topics, the placement of their parent topic, and the
//! static topics.

use backup::{BackupRepository, BackupSourceStore, restore};
use broker::BrokerConfig;
use broker_core::metadata::topic::placement::ORDER_WRITER;
use harness::{name_server, settled_log_end};
use tempfile::TempDir;

use super::*;
use crate::static_topics;

/// The backups of one broker.
struct Backups {
    repository: BackupRepository,
    _directory: TempDir,
}

impl Backups {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            repository: BackupRepository::create(directory.path().to_str().unwrap()).unwrap(),
            _directory: directory,
        }
    }

    /// Backs up everything that the broker has stored.
    async fn add(&self, rig: &TestBroker) {
        let state = &rig.broker.state;
        let end = settled_log_end(&rig.broker);
        let mut source = BackupSourceStore::new(state.node.settings.store_root.clone(), None);
        eventually("the backup", async || {
            state.store.request_flush();
            let created = source.back_up(&self.repository, state.node.clock.now_ms());
            created.await.unwrap().saved_phy_offsets.end >= end
        })
        .await;
    }

    /// Restores a backup into a new directory for a [`TestBroker`].
    async fn restore(&self, at_ms: Option<i64>) -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        restore(&self.repository, &store, at_ms, None)
            .await
            .unwrap();
        directory
    }
}

fn keeps_subscriptions(config: &mut BrokerConfig) {
    config.lite_subscription_check_timeout_mills = i64::MAX;
    config.lite_ttl_check_interval = 1;
}

/// Reads the queue layout of the parent topic `chat`. Returns the number of queues that the layout
/// lists for the broker group `group`, and the name of the broker group that wrote the layout.
fn listed(rig: &TestBroker, group: &str) -> Option<(i32, String)> {
    let parent = rig.broker.state.metadata.topics.get("chat")?;
    let queues = parent.order_queue_layout.as_ref()?.queue_counts.as_ref()?;
    let writer = parent.config.attributes.get(ORDER_WRITER)?;
    Some((queues.queues_of(group), writer.clone()))
}

/// The settings of the parent topic, the static topic and the consumer group.
fn settings(rig: &TestBroker) -> Value {
    let metadata = &rig.broker.state.metadata;
    let topics = ["chat", "S"].map(|name| metadata.topics.get(name).unwrap().config.clone());
    let group = metadata.groups.find("G").unwrap();
    json!([format!("{topics:?}"), group.attributes])
}

/// Waits until the master has had the chance to look for expired lite topics.
async fn until_expiry_has_run(rig: &TestBroker) {
    let state = &rig.broker.state;
    state.pop_leases.wait_loaded().await;
    // The thread that expires lite topics also writes consumer offsets to the state log. So commit
    // an offset and wait until it appears in that log, which shows that the thread has run.
    for offset in [0, 1, 0] {
        let end = state.state_log.end_offset();
        state.metadata.offsets.commit("other", "chat", 0, offset);
        eventually("a tick", async || state.state_log.end_offset() > end).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_continues_in_an_old_backup_where_it_was_at_that_time() {
    let clock = Arc::new(AdjustableClock::default());
    let backups = Backups::new();
    let builder = || {
        let builder = TestBroker::builder().clock(Arc::clone(&clock));
        builder.config(keeps_subscriptions)
    };
    let rig = builder().start().await;
    let attributes = "+message.type=LITE,+lite.topic.expiration=60";
    succeed(
        &rig.admin,
        parent_request().with_ext("attributes", attributes),
    )
    .await;
    backups.add(&rig).await;

    // The following changes are not in the config files of the first backup.
    succeed(
        &rig.admin,
        group_request("G", &[(lite::SUB_MODEL, "Exclusive")]),
    )
    .await;
    let mapping = static_topics::mapping("broker-a", 1, &[4]);
    assert!(
        static_topics::create(&rig.admin, "1", mapping)
            .await
            .is_success()
    );
    succeed(&rig.admin, send_request("S", 4, 1, "", b"static")).await;
    let client = LiteClient::new(&rig, "G", "one");
    client.sync("PARTIAL_ADD", &["a", "b"]).await;
    produce(&rig, &["a0", "a1", "c0"]).await;
    client.consume(2).await;
    produce(&rig, &["b0"]).await;
    assert_eq!(bodies(&client.pop().await), ["b0"]);
    produce(&rig, &["a2"]).await;
    eventually("a round", async || listed(&rig, "broker-a")).await;
    settled_log_end(&rig.broker);
    let saved = settings(&rig);
    let at = clock.now_ms();

    clock.set_forward(Duration::from_secs(1));
    for topic in ["chat", "S"] {
        rig.admin
            .ok(code::DELETE_TOPIC_IN_BROKER, &[("topic", topic)])
            .await;
    }
    backups.add(&rig).await;
    rig.stop().await;

    clock.set_forward(Duration::from_hours(48));
    let directory = backups.restore(Some(at)).await;
    let rig = builder().directory(directory).start().await;
    until_expiry_has_run(&rig).await;
    let state = &rig.broker.state;
    assert_eq!(state.store.lite_queue_count("chat"), 3);
    assert_eq!(settings(&rig), saved);
    assert_eq!(
        records(&rig.admin.pull("P", "S", 4, 0).await.body).count(),
        1
    );
    let client = LiteClient::new(&rig, "G", "one");
    let mut rest = client.consume(2).await;
    rest.sort();
    assert_eq!(rest, ["a2", "b0"]);
    assert!(client.gets_nothing().await);

    clock.freeze(Duration::from_mins(15));
    eventually("they expire after minLiteTTl", async || {
        clock.freeze(Duration::from_secs(10));
        state.store.cached_end_offset("%LMQ%$chat$a", 0) == Some(0)
    })
    .await;
    produce(&rig, &["a3"]).await;
    let new = client.pop().await;
    assert_eq!((bodies(&new), &*new[0].offset), (vec!["a3"], "0"));
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_restore_next_to_its_original_takes_no_queue_from_it() {
    let directory = tempfile::tempdir().unwrap();
    let backups = Backups::new();
    let names = name_server(directory.path()).await;
    let builder = |name: &'static str, permission| {
        let address = names.address().to_string();
        TestBroker::builder().config(move |config| {
            config.broker_name = name.to_owned();
            config.broker_ip1 = "127.0.0.1".to_owned();
            config.broker_permission = permission;
            config.namesrv_addr = address;
        })
    };
    let original = builder("broker-a", 6).start().await;
    succeed(&original.admin, parent_request()).await;
    let mapping = static_topics::mapping("broker-a", 1, &[4]);
    assert!(
        static_topics::create(&original.admin, "1", mapping)
            .await
            .is_success()
    );
    eventually("a round", async || listed(&original, "broker-a")).await;
    backups.add(&original).await;

    let copy = builder("broker-b", 4).directory(backups.restore(None).await);
    let copy = copy.start().await;
    // The restored broker must write the topic's list of queues under its own group name,
    // `broker-b`. If it wrote the list as `broker-a`, the original group `broker-a` would drop out
    // of the list whenever it restarts.
    eventually("the copy has a list of its own", async || {
        listed(&copy, "broker-a") == Some((2, "broker-b".to_owned()))
    })
    .await;
    assert_eq!(listed(&copy, "broker-b").unwrap().0, 0);
    let admin = copy.broker.state.routes.admin();
    let mapping = eventually("the copy's route", async || {
        let route = admin.topic_route("S").await.ok()??;
        route.topic_queue_mapping_by_broker?.remove("broker-b")
    })
    .await;
    assert_eq!(mapping.bname, "broker-a");
    copy.stop().await;
    original.stop().await;
    names.shutdown().await;
}
