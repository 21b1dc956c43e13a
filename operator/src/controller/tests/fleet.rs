//! Tests with many clusters at once. Idle clusters must cause almost no API requests, and an
//! unreachable cluster must not delay the others.

use super::*;

#[tokio::test]
async fn an_idle_cluster_is_neither_read_nor_written() {
    let (fake, context) = running(multi_master()).await;
    context.snapshots.watch_started();
    // The first reconcile caches what it reads.
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let calls = |fake: &FakeKube| {
        let state = fake.state();
        (state.reads, state.writes.len(), state.events.len())
    };
    let before = calls(&fake);
    for _ in 0..5 {
        let next = reconcile_once(&fake, &context, "demo").await.unwrap();
        assert_eq!(next, Action::requeue(RESYNC_INTERVAL));
    }
    assert_eq!(calls(&fake), before);

    // Somebody edits a Service. A watch reports the edit, and the operator reverts it.
    let service = fake.get("services", "demo-namesrv").unwrap();
    fake.edit("services", "demo-namesrv", |o| {
        o["spec"]["ports"][0]["port"] = json!(1)
    });
    context.snapshots.invalidate("shop", "demo");
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let now = fake.get("services", "demo-namesrv").unwrap();
    assert_eq!(now["spec"], service["spec"]);

    // While the operator only waits for a server to respond, it does not read the cluster's objects
    // from the API server again.
    context.snapshots.invalidate("shop", "demo");
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let before = fake.state().reads;
    fake.state().silent.insert("demo-broker-0-0".to_owned());
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(fake.state().reads, before);
    assert_eq!(condition(&fake, "demo", "Ready").0, "False");
    // The operator never changes anything based on cached data. So after a change of the spec, it
    // reads the cluster's objects again.
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "image": {"tag": "2.0"}}),
    );
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert!(fake.state().reads > before);
}

/// In an hour without changes, only a few reconciles read a cluster's objects from the API server.
/// This test runs only those reconciles. The others make no requests, as
/// `an_idle_cluster_is_neither_read_nor_written` shows. Set `CLUSTERS=500` to test 500 clusters.
#[tokio::test(start_paused = true)]
async fn a_hundred_idle_clusters_cost_less_than_a_request_a_second() {
    let clusters: u32 = std::env::var("CLUSTERS")
        .ok()
        .map_or(10, |number| number.parse().unwrap());
    let fake = FakeKube::default();
    let context = fake.context();
    let names: Vec<String> = (0..clusters).map(|n| format!("idle{n}x")).collect();
    for name in &names {
        fake.user_applies(name, multi_master());
        converge(&fake, &context, name).await;
    }
    context.snapshots.watch_started();
    for name in &names {
        reconcile_once(&fake, &context, name).await.unwrap();
    }

    let calls = || {
        let state = fake.state();
        (state.reads, state.writes.len())
    };
    let before = calls();
    let begun = tokio::time::Instant::now();

    while begun.elapsed() < Duration::from_secs(3_600) {
        tokio::time::advance(snapshot_cache::MAX_AGE).await;
        for name in &names {
            let next = reconcile_once(&fake, &context, name).await.unwrap();
            assert_eq!(next, Action::requeue(RESYNC_INTERVAL), "{name}");
        }
    }

    let after = calls();
    assert_eq!(after.1, before.1, "{:?}", fake.state().writes.last());
    let requests = (after.0 - before.0) as f64;
    let of_hundred = requests / begun.elapsed().as_secs_f64() * 100.0 / f64::from(clusters);
    assert!(
        of_hundred < 1.0,
        "{of_hundred} requests a second for 100 clusters"
    );
}

#[tokio::test]
async fn a_snapshot_invalidated_during_its_read_is_not_cached() {
    let (fake, context) = running(multi_master()).await;
    context.snapshots.watch_started();
    let changes = context.snapshots.change_count("shop", "demo");
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let seen = context.snapshots.get("shop", "demo").unwrap();
    context.snapshots.invalidate("shop", "demo");
    context.snapshots.insert("shop", "demo", changes, &seen);
    assert!(context.snapshots.get("shop", "demo").is_none());
    context.snapshots.watch_stopped();
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert!(context.snapshots.get("shop", "demo").is_none());
}

#[tokio::test(start_paused = true)]
async fn clusters_that_cannot_be_reached_delay_no_other() {
    const UNREACHABLE: usize = 50;
    let fake = FakeKube::default();
    let context = Arc::into_inner(fake.context()).unwrap().with_concurrency(1);
    let context = Arc::new(context);
    let small = json!({"mode": "single-master"});
    let names: Vec<String> = (0..UNREACHABLE).map(|n| format!("lost{n}x")).collect();

    for name in names.iter().map(String::as_str).chain(["demo"]) {
        fake.user_applies(name, small.clone());
        for _ in 0..3 {
            reconcile_once(&fake, &context, name).await.unwrap();
            fake.tick();
        }
    }

    fake.state().unreachable = names.iter().cloned().collect();
    let begun = tokio::time::Instant::now();
    let lost = names
        .iter()
        .map(|name| reconcile_once(&fake, &context, name));
    let healthy = async {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        begun.elapsed()
    };
    let (lost, took) = future::join(future::join_all(lost), healthy).await;
    assert!(lost.iter().all(Result::is_ok));
    assert!(took < Duration::from_secs(1), "{took:?}");

    // The unreachable clusters do not wait for each other either.
    assert!(
        begun.elapsed() < Duration::from_secs(10),
        "{:?}",
        begun.elapsed()
    );
}
