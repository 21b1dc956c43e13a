//! Tests that the operator never completes a deletion that the spec does not ask for.

use super::nodes::reconcile_times;
use super::scaling::unread;
use super::*;

const CLAIMS: &str = "persistentvolumeclaims";
const RESTART: &str = "rocketcluster.io/restart";
/// The number of reconciles after which a change to these small clusters would have reached every
/// pod.
const ROUNDS: usize = 16;

/// Returns a spec with one name server and one broker group, after applying the merge `patches` to
/// it.
fn spec(mode: &str, patches: &[&Value]) -> Value {
    let storage = json!({"size": "1Gi"});
    let mut spec = json!({"mode": mode, "nameServer": {"replicas": 1, "storage": storage},
        "broker": {"groups": 1, "storage": storage}});
    for patch in patches {
        crate::fixtures::merge_patch(&mut spec, patch);
    }
    spec
}

fn broker(fields: Value) -> Value {
    json!({"broker": fields})
}

fn needs_restart() -> Value {
    broker(json!({"pod": {"annotations": {"a": "b"}}}))
}

fn pod_uid(fake: &FakeKube, pod: &str) -> Option<Value> {
    Some(fake.get("pods", pod)?["metadata"]["uid"].take())
}

fn volumes_of(fake: &FakeKube, group: i32) -> BTreeSet<String> {
    fake.state().volumes_of(&format!("demo-broker-{group}"))
}

/// Runs the commands that the `Degraded` message suggests for saving the volume of one claim.
/// Returns whether the message has such commands.
pub(super) fn save_volume(fake: &FakeKube, message: &str) -> bool {
    let word_after = |text: &str| message.split_once(text)?.1.split([' ', '`']).next();
    let Some(volume) = word_after("`kubectl patch pv ") else {
        return false;
    };
    fake.reserve_volume(volume);
    fake.remove("pods", word_after("`kubectl delete pod ").unwrap());
    true
}

/// Deletes the volume claims of `pods`, and then makes a change that would terminate one of these
/// pods. Checks that the pods keep running until an administrator has saved their volumes, and that
/// the change is applied only after that.
async fn stay_until_saved(spec: Value, pods: &[&str], change: impl Fn(&FakeKube)) {
    let (fake, context) = running(spec.clone()).await;
    let pods = Vec::from_iter(pods.iter().map(|pod| format!("demo-{pod}")));
    let uids = || Vec::from_iter(pods.iter().map(|pod| pod_uid(&fake, pod)));
    let before = (uids(), volumes_of(&fake, 0));
    pods.iter().for_each(|pod| fake.delete_claim_of(pod));
    change(&fake);
    let case = format!(
        "{pods:?}, {spec} to {}",
        fake.get("rocketclusters", "demo").unwrap()["spec"]
    );

    reconcile_times(&fake, &context, ROUNDS).await;
    assert_eq!(uids(), before.0, "{case}");
    assert!(volumes_of(&fake, 0).is_superset(&before.1), "{case}");
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!((&*truth, &*reason), ("True", "ClaimTerminating"), "{case}");
    for pod in &pods {
        assert!(message.contains(&format!("data-{pod}")), "{message}");
        assert!(!fake.evict(pod), "a drain ends {pod}: {case}");
    }
    assert_eq!(fake.state().violations, [""; 0], "{case}");

    for _ in &pods {
        let message = condition(&fake, "demo", "Degraded").2;
        if save_volume(&fake, &message) {
            reconcile_times(&fake, &context, 6).await;
        }
    }

    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False", "{case}");
    assert!(!volumes_of(&fake, 0).is_disjoint(&before.1), "{case}");
}

#[tokio::test]
async fn no_spec_change_terminates_the_pod_with_the_only_copy() {
    let none = json!({});
    let hibernated = json!({"hibernated": true});
    let failover = |on: Value| json!({"nameServer": {"replicas": 3}, "broker": {"failover": on}});
    let on = failover(json!({}));
    let off = failover(Value::Null);
    let replicas = |count: i32| broker(json!({"replicasPerGroup": count}));
    let groups = |count: i32| broker(json!({"groups": count}));
    let name_servers = |count: i32| json!({"nameServer": {"replicas": count}});
    let master = &["broker-0-0"][..];
    let pair = &["broker-0-0", "broker-0-1"][..];
    let larger = broker(json!({"storage": {"size": "2Gi"}, "pod": {"labels": {"a": "b"}}}));

    #[rustfmt::skip]
    let cases = [
        ("single-master", &none, master, needs_restart()),
        ("single-master", &none, master, json!({"mode": "2m-2s-sync"})),
        ("single-master", &none, master, larger),
        ("single-master", &none, master, hibernated.clone()),
        ("single-master", &none, &["namesrv-0"], json!({"image": {"tag": "2"}})),
        ("single-master", &none, &["namesrv-0"], hibernated),
        ("single-master", &name_servers(2), &["namesrv-1"], name_servers(1)),
        ("multi-master", &groups(2), &["broker-1-0"], groups(1)),
        ("2m-2s-async", &none, master, needs_restart()),
        ("2m-2s-sync", &none, pair, needs_restart()),
        ("2m-2s-async", &none, pair, json!({"mode": "single-master"})),
        ("2m-2s-sync", &off, master, on.clone()),
        ("2m-2s-sync", &on, master, off.clone()),
        ("2m-2s-sync", &on, pair, needs_restart()),
        ("dledger", &none, &["broker-0-1", "broker-0-2"], needs_restart()),
        ("dledger", &replicas(5), &["broker-0-3", "broker-0-4"], replicas(3)),
    ];

    for (mode, first, pods, change) in cases {
        let changed = spec(mode, &[first, &change]);
        let apply = |fake: &FakeKube| fake.user_applies("demo", changed.clone());
        stay_until_saved(spec(mode, &[first]), pods, apply).await;
    }
}

#[tokio::test]
async fn no_request_or_repair_terminates_the_pod_with_the_only_copy() {
    const POD: &str = "demo-broker-0-0";
    let no_budgets = broker(json!({"disruptionBudget": {"policy": "Unmanaged"}}));
    let changes: [&dyn Fn(&FakeKube); 5] = [
        &|_| {},
        &|fake| annotate(fake, POD, RESTART, "in-turn"),
        &|fake| annotate(fake, POD, RESTART, "now"),
        &|fake| annotate(fake, POD, REBUILD, "accept-loss"),
        &|fake| fake.remove("services", POD),
    ];
    for change in changes {
        stay_until_saved(
            spec("single-master", &[&no_budgets]),
            &["broker-0-0"],
            change,
        )
        .await;
    }
}

#[tokio::test]
async fn a_pod_that_crashes_keeps_its_claim_through_a_rollback() {
    const POD: &str = "demo-broker-0-0";
    let (fake, context) = running(spec("single-master", &[])).await;
    let old = pod_uid(&fake, POD);
    let bad = broker(json!({"config": {"endsTheStart": true}}));
    fake.user_applies("demo", spec("single-master", &[&bad]));
    for _ in 0..ROUNDS {
        if pod_uid(&fake, POD) == old {
            reconcile_times(&fake, &context, 1).await;
        }
    }
    fake.delete_claim_of(POD);
    let crashes = pod_uid(&fake, POD);
    reconcile_times(&fake, &context, ROUNDS).await;
    assert_eq!(pod_uid(&fake, POD), crashes);
    let message = condition(&fake, "demo", "Degraded").2;
    assert!(message.contains("last good settings"), "{message}");
    assert!(!fake.evict(POD));
}

#[tokio::test]
async fn the_slave_of_a_master_whose_claim_is_deleted_keeps_its_volume() {
    let delete = broker(json!({"storage": {"whenScaled": "Delete"}}));
    for has_stateful_set in [true, false] {
        let (fake, context) = running(spec("2m-2s-async", &[&delete])).await;
        fake.delete_claim_of("demo-broker-0-0");
        annotate(&fake, "demo-broker-0-1", REBUILD, "true");
        let before = (volumes_of(&fake, 0), pod_uid(&fake, "demo-broker-0-1"));
        if has_stateful_set {
            reconcile_times(&fake, &context, 3).await;
        } else {
            // The operator crashed while it was recreating the StatefulSet.
            fake.state().orphan_dependents("demo-broker-0");
            fake.remove("statefulsets", "demo-broker-0");
        }
        fake.user_applies("demo", spec("single-master", &[&delete]));
        reconcile_times(&fake, &context, ROUNDS).await;
        let after = (volumes_of(&fake, 0), pod_uid(&fake, "demo-broker-0-1"));
        assert_eq!(after, before, "{has_stateful_set}");
    }
}

#[tokio::test]
async fn needed_replicas_stay_when_their_stateful_set_is_recreated() {
    let replicas = |count: i32| {
        broker(json!({"replicasPerGroup": count, "storage": {"whenScaled": "Delete"}}))
    };
    let (fake, context) = running(spec("2m-2s-async", &[&replicas(3)])).await;
    let size = || fake.get("statefulsets", "demo-broker-0").unwrap()["spec"]["replicas"].take();
    // The group is about to be scaled in. The slave that will remain lags behind, so the slave that
    // will be removed is the only slave with a complete copy of the log.
    fake.state()
        .lag
        .insert("demo-broker-0-1".to_owned(), 1 << 40);
    fake.state().orphan_dependents("demo-broker-0");
    fake.remove("statefulsets", "demo-broker-0");
    fake.user_applies("demo", spec("2m-2s-async", &[&replicas(2)]));
    reconcile_times(&fake, &context, 4).await;
    assert_eq!(size(), 3);

    fake.state().lag.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(size(), 2);
}

#[tokio::test]
async fn a_pod_that_keeps_a_claim_holds_no_other_group_back() {
    let two = broker(json!({"groups": 2}));
    let (fake, context) = running(spec("multi-master", &[&two])).await;
    fake.delete_claim_of("demo-broker-0-0");
    fake.user_applies("demo", spec("multi-master", &[&two, &needs_restart()]));
    reconcile_times(&fake, &context, ROUNDS).await;
    assert_eq!(restarts(&fake), ["demo-broker-1-0"]);
    // The user gives up the volume by deleting the pod that still uses it.
    fake.remove("pods", "demo-broker-0-0");
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
    assert!(fake.evict("demo-broker-0-0"));
}

#[tokio::test]
async fn a_replica_whose_claim_is_deleted_restarts_once_all_others_have_every_message() {
    let three = broker(json!({"replicasPerGroup": 3}));
    for mode in ["2m-2s-async", "dledger"] {
        let (fake, context) = running(spec(mode, &[&three])).await;
        fake.delete_claim_of("demo-broker-0-1");
        fake.state()
            .lag
            .insert("demo-broker-0-2".to_owned(), 1 << 40);
        annotate(&fake, "demo-broker-0-1", RESTART, "now");
        reconcile_times(&fake, &context, 3).await;
        assert_eq!(restarts(&fake), [""; 0], "{mode}");
        fake.state().lag.clear();
        converge(&fake, &context, "demo").await;
        assert_eq!(restarts(&fake), ["demo-broker-0-1"], "{mode}");
        assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
        assert_eq!(fake.state().violations, [""; 0]);
    }
}

/// A spec with one or two masters and these volume retention policies.
fn scaled(groups: i32, when_scaled: &str, when_deleted: &str) -> Value {
    let storage = json!({"whenScaled": when_scaled, "whenDeleted": when_deleted});
    spec(
        "multi-master",
        &[&broker(json!({"groups": groups, "storage": storage}))],
    )
}

/// Simulates `kubectl delete rocket demo`.
fn delete_cluster(fake: &FakeKube) {
    fake.remove("rocketclusters", "demo");
    fake.state().collect_garbage();
}

async fn run_with_garbage_collection(fake: &FakeKube, context: &Arc<ReconcileContext>) {
    converge(fake, context, "demo").await;
    fake.state().collect_garbage();
}

#[tokio::test]
async fn a_scale_in_resumes_draining_when_the_cluster_is_recreated() {
    let one = scaled(1, "Delete", "Retain");
    let mut hibernated = one.clone();
    hibernated["hibernated"] = json!(true);
    for (rounds, last) in [(0, &one), (1, &one), (4, &one), (4, &hibernated)] {
        let (fake, context) = running(scaled(2, "Delete", "Retain")).await;
        let volumes = volumes_of(&fake, 1);
        unread(&fake, 1, "billing", 50, true);
        fake.user_applies("demo", one.clone());
        reconcile_times(&fake, &context, rounds).await;
        fake.user_applies("demo", last.clone());
        reconcile_times(&fake, &context, rounds).await;
        delete_cluster(&fake);
        assert_eq!(volumes_of(&fake, 1), volumes, "{rounds} {last}");

        fake.user_applies("demo", one.clone());
        if rounds == 0 {
            // No reconcile has run since the scale-in was requested, so the broker group to be
            // removed still accepts sends. The operator closes the group for sends only after the
            // group's master has reported that it has no ordered topics.
            reconcile_times(&fake, &context, 3).await;
        }
        for _ in 0..8 {
            reconcile_times(&fake, &context, 1).await;
            assert!(!fake.state().takes_sends("demo-broker-1"));
        }
        let row = fake.get("rocketclusters", "demo").unwrap()["status"]["scaleIn"].take();
        assert_eq!(row["messages"], 50, "{rounds} {last}");
        assert_eq!(volumes_of(&fake, 1), volumes);
        unread(&fake, 1, "billing", 0, true);
        run_with_garbage_collection(&fake, &context).await;
        assert_eq!(volumes_of(&fake, 1), BTreeSet::new());
    }
}

#[tokio::test]
async fn the_kept_volumes_of_a_removed_group_do_not_bring_it_back() {
    let (fake, context) = running(scaled(2, "Retain", "Delete")).await;
    let volumes = volumes_of(&fake, 1);
    fake.user_applies("demo", scaled(1, "Retain", "Delete"));
    run_with_garbage_collection(&fake, &context).await;
    delete_cluster(&fake);
    assert_eq!(volumes_of(&fake, 0), BTreeSet::new());
    fake.user_applies("demo", scaled(1, "Retain", "Retain"));
    reconcile_times(&fake, &context, 1).await;
    assert_eq!(fake.get("statefulsets", "demo-broker-1"), None);

    // Add the removed broker group again. From then on, its volumes no longer count as those of a
    // removed group, so they do bring the group back after the cluster is recreated.
    fake.user_applies("demo", scaled(2, "Retain", "Retain"));
    converge(&fake, &context, "demo").await;
    delete_cluster(&fake);
    fake.user_applies("demo", scaled(1, "Retain", "Retain"));
    reconcile_times(&fake, &context, 1).await;
    assert!(fake.get("statefulsets", "demo-broker-1").is_some());
    assert_eq!(volumes_of(&fake, 1), volumes);
}

#[tokio::test]
async fn a_scale_in_that_is_reverted_at_its_last_step_keeps_the_volumes() {
    for hibernated in [false, true] {
        let (fake, context) = running(scaled(2, "Delete", "Retain")).await;
        let volumes = volumes_of(&fake, 1);
        fake.user_applies("demo", scaled(1, "Delete", "Retain"));
        let claim = || fake.get(CLAIMS, "data-demo-broker-1-0").unwrap();
        while claim()["metadata"]["ownerReferences"] == json!([]) {
            assert!(fake.get("statefulsets", "demo-broker-1").is_some());
            reconcile_times(&fake, &context, 1).await;
        }
        let mut two = scaled(2, "Delete", "Retain");
        two["hibernated"] = json!(hibernated);
        fake.user_applies("demo", two);
        converge(&fake, &context, "demo").await;
        delete_cluster(&fake);
        assert_eq!(volumes_of(&fake, 1), volumes, "{hibernated}");
    }
}

#[tokio::test]
async fn claims_without_pods_follow_a_change_to_retain() {
    let policy = |policy: &str| broker(json!({"storage": {"whenDeleted": policy}}));
    for no_pod in [
        json!({"hibernated": true}),
        json!({"mode": "single-master"}),
    ] {
        let (fake, context) = running(spec("2m-2s-async", &[&policy("Delete")])).await;
        let volumes = volumes_of(&fake, 0);
        for when_deleted in ["Delete", "Retain"] {
            fake.user_applies(
                "demo",
                spec("2m-2s-async", &[&no_pod, &policy(when_deleted)]),
            );
            converge(&fake, &context, "demo").await;
        }
        delete_cluster(&fake);
        assert_eq!(volumes_of(&fake, 0), volumes, "{no_pod}");
    }
}
