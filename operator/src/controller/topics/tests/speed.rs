//! Tests how reconciles use the cache of watched objects, and counts the requests that these
//! reconciles make.

use kube::runtime::watcher::Event;

use super::*;

const TOPICS: &str = "rockettopics";

/// An operator whose topic watch delivers events only when the test triggers them.
struct WatchingOperator {
    fake: FakeKube,
    brokers: Arc<FakeMetadataAdmin>,
    shared: Arc<MetadataReconcileContext>,
    writer: MetadataCacheWriter,
}

/// The requests of one reconcile.
#[derive(Debug, Default, PartialEq)]
struct RequestCounts {
    api_reads: usize,
    api_writes: usize,
    brokers: Vec<String>,
}

fn counts(api_reads: usize, api_writes: usize, brokers: &[&str]) -> RequestCounts {
    RequestCounts {
        api_reads,
        api_writes,
        brokers: brokers.iter().map(|call| (*call).to_owned()).collect(),
    }
}

impl WatchingOperator {
    /// Creates an operator that has seen the topics `t0`, `t1` and so on, but has not reconciled
    /// yet.
    fn with_topics(count: usize) -> Self {
        let (fake, brokers, shared) = setup();
        let cache = &shared.context.metadata;
        for kind in [RocketUser::KIND, RocketConsumerGroup::KIND] {
            MetadataCacheWriter::new(cache, kind, None).apply::<RocketUser>(cache, Event::InitDone);
        }
        let writer = MetadataCacheWriter::new(cache, RocketTopic::KIND, Some("shop"));
        let mut operator = Self {
            fake,
            brokers,
            shared,
            writer,
        };
        for number in 0..count {
            operator.create(&format!("t{number}"), json!({}));
        }
        operator.list();
        operator
    }

    fn create(&self, name: &str, mut spec: Value) {
        spec["clusterRef"] = json!({"name": "demo"});
        apply(&self.fake, TOPICS, name, spec);
    }

    fn object(&self, name: &str) -> DeserializeGuard<RocketTopic> {
        serde_json::from_value(self.fake.get(TOPICS, name).unwrap()).unwrap()
    }

    /// Delivers a watch event, and returns whether it triggers a reconcile.
    fn report(&mut self, event: Event<DeserializeGuard<RocketTopic>>) -> bool {
        let cache = &self.shared.context.metadata;
        !self.writer.apply(cache, event).is_empty()
    }

    /// Restarts the watch, which lists all objects again.
    fn list(&mut self) {
        self.report(Event::Init);
        for name in self.fake.names(TOPICS) {
            self.report(Event::InitApply(self.object(&name)));
        }
        self.report(Event::InitDone);
    }

    /// Advances the clock by `after`, and reconciles.
    async fn reconcile(&self, after: Duration) -> RequestCounts {
        tokio::time::advance(after).await;
        self.fake.state().reads = 0;
        self.fake.state().writes.clear();
        reconcile_once(&self.fake, &self.shared).await.unwrap();
        let state = self.fake.state();
        RequestCounts {
            api_reads: state.reads,
            api_writes: state.writes.len(),
            brokers: std::mem::take(&mut self.brokers.calls.lock().unwrap()),
        }
    }
}

const VERSIONS: [&str; 2] = ["a: version", "b: version"];

#[tokio::test(start_paused = true)]
async fn many_topics_cost_one_status_write_each_and_then_almost_nothing() {
    let mut operator = WatchingOperator::with_topics(1_200);
    let reads = ["a: read 1200", "b: read 1200"];
    let changes = [
        "a: change 1000",
        "a: change 200",
        "b: change 1000",
        "b: change 200",
    ];
    assert_eq!(
        operator.reconcile(Duration::ZERO).await,
        counts(1, 1_200, &[&VERSIONS[..], &reads, &changes].concat())
    );
    assert_eq!(ready(&operator.fake, TOPICS, "t1199"), "True AsAsked");
    assert!(!operator.report(Event::Apply(operator.object("t0"))));
    assert_eq!(operator.reconcile(Duration::ZERO).await, counts(0, 0, &[]));

    // The operator's own writes have changed the versions of the brokers' metadata tables, so the
    // next resync reads the tables again.
    assert_eq!(
        operator.reconcile(RESYNC_INTERVAL).await,
        counts(1, 0, &[VERSIONS, reads].concat())
    );
    assert_eq!(
        operator.reconcile(RESYNC_INTERVAL).await,
        counts(0, 0, &VERSIONS)
    );
}

#[tokio::test(start_paused = true)]
async fn a_deleted_record_is_recreated_immediately() {
    let mut operator = WatchingOperator::with_topics(0);
    operator.create("orders", json!({"messageType": "FIFO"}));
    operator.list();
    for _ in 0..3 {
        operator.reconcile(RESYNC_INTERVAL).await;
    }
    let mut record = operator.fake.get("configmaps", RECORD).unwrap();
    operator.fake.remove("configmaps", RECORD);
    record["metadata"]["namespace"] = json!("shop");
    let deleted = serde_json::from_value(record["metadata"].take()).unwrap();
    assert!(record_deleted(&operator.shared.context, &deleted).is_some());
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(
        operator.fake.get("configmaps", RECORD).unwrap()["data"],
        record["data"]
    );
}

#[tokio::test(start_paused = true)]
async fn many_ordered_topics_cost_only_one_extra_write() {
    let mut operator = WatchingOperator::with_topics(0);
    for number in 0..100 {
        operator.create(&format!("t{number}"), json!({"messageType": "FIFO"}));
    }
    operator.list();
    assert_eq!(operator.reconcile(Duration::ZERO).await.api_writes, 101);
    assert_eq!(operator.reconcile(RESYNC_INTERVAL).await.api_writes, 0);
}

#[tokio::test(start_paused = true)]
async fn one_more_topic_costs_the_same_among_many() {
    for others in [0, 100] {
        let mut operator = WatchingOperator::with_topics(others);
        operator.reconcile(Duration::ZERO).await;
        operator.create("new", json!({}));
        assert!(operator.report(Event::Apply(operator.object("new"))));
        let calls = ["a: read 1", "b: read 1", "a: change 1", "b: change 1"];
        assert_eq!(
            operator.reconcile(Duration::ZERO).await,
            counts(1, 1, &calls)
        );
        assert_eq!(ready(&operator.fake, TOPICS, "new"), "True AsAsked");
    }
}

#[tokio::test(start_paused = true)]
async fn drift_is_repaired_in_time_while_other_objects_change() {
    let mut operator = WatchingOperator::with_topics(1);
    for _ in 0..2 {
        operator.reconcile(RESYNC_INTERVAL).await;
    }
    operator.brokers.answer("b", BTreeMap::clear).unwrap();
    for name in ["x", "y", "z"] {
        operator.create(name, json!({}));
        operator.report(Event::Apply(operator.object(name)));
        operator.reconcile(RESYNC_INTERVAL / 3).await;
    }
    assert_eq!(operator.brokers.has("b"), ["t0=8", "x=8", "y=8", "z=8"]);

    // If somebody other than the operator writes an object's status, the operator treats the object
    // as changed.
    let stale = |o: &mut Value| o["status"] = operator_core::api::initial_status();
    operator.fake.edit(TOPICS, "x", stale);
    assert!(operator.report(Event::Apply(operator.object("x"))));
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(ready(&operator.fake, TOPICS, "x"), "True AsAsked");
}

#[tokio::test(start_paused = true)]
async fn a_late_watch_deletes_nothing_and_an_interrupted_one_forgets_nothing() {
    let mut operator = WatchingOperator::with_topics(0);
    let spec = |topic| json!({"topic": topic, "whenDeleted": "Delete"});
    operator.create("first", spec("orders"));
    operator.create("other", spec("other"));
    operator.list();
    operator.reconcile(Duration::ZERO).await;

    // A second `RocketTopic` takes over the topic `orders`. The watch has reported the deletion of
    // the first `RocketTopic`, but not yet the creation of the second.
    operator.create("second", spec("orders"));
    operator.report(Event::Delete(operator.object("first")));
    operator.fake.remove(TOPICS, "first");
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(operator.brokers.has("a"), ["orders=8", "other=8"]);

    // The operator has noted that the topic `other` must be deleted with its `RocketTopic`. The
    // last reconcile covered only `orders`, and must have kept that note. So removing the
    // `RocketTopic` still deletes the topic `other`.
    operator.fake.remove(TOPICS, "other");
    operator.list();
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(operator.brokers.has("a"), ["orders=8"]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_decided_before_the_first_list_is_complete() {
    let mut operator = WatchingOperator::with_topics(1);
    let cache = &operator.shared.context.metadata;
    operator.writer = MetadataCacheWriter::new(cache, RocketTopic::KIND, Some("shop"));
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(operator.brokers.has("a"), [""; 0]);
    assert!(operator.report(Event::InitDone));
}

#[tokio::test(start_paused = true)]
async fn a_rejected_topic_blocks_no_other_and_is_retried_alone() {
    let operator = WatchingOperator::with_topics(8);
    operator.brokers.refused.lock().unwrap().insert("t5".into());
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(ready(&operator.fake, TOPICS, "t5"), "False Refused");
    assert_eq!(operator.brokers.has("a").len(), 7);
    operator.reconcile(STALLED_REQUEUE_INTERVAL).await;
    operator.brokers.refused.lock().unwrap().clear();
    let calls = ["a: read 1", "b: read 1", "a: change 1", "b: change 1"];
    assert_eq!(
        operator.reconcile(STALLED_REQUEUE_INTERVAL).await,
        counts(1, 1, &[&VERSIONS[..], &calls].concat())
    );
}

#[tokio::test(start_paused = true)]
async fn the_next_reconcile_handles_a_failed_status_write_and_a_changed_master() {
    let operator = WatchingOperator::with_topics(3);
    let fake = &operator.fake;
    fake.crash_after(2, CrashPoint::Before);
    reconcile_once(fake, &operator.shared).await.unwrap_err();
    assert_eq!(operator.reconcile(Duration::ZERO).await.api_writes, 1);
    fake.edit("rocketclusters", "demo", |o| {
        o["status"]["brokerGroups"][1]["masterAddress"] = json!("c");
    });
    operator.reconcile(Duration::ZERO).await;
    assert_eq!(operator.brokers.has("c").len(), 3);
}
