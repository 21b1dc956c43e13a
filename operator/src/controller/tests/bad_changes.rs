//! Tests of spec changes that break the servers.

use super::nodes::reconcile_times;
use super::*;
use crate::fixtures::bad_changes::IMAGE_CHECKS;

fn single_master(tag: &str, config: Value) -> Value {
    json!({"mode": "single-master", "image": {"tag": tag}, "broker": {"groups": 1, "config": config}})
}

#[tokio::test]
async fn a_wrong_tag_reaches_no_server_even_if_that_is_evicted() {
    let (fake, context) = running(single_master("1", json!({}))).await;
    let before = fake.normalized_objects();
    fake.user_applies(
        "demo",
        single_master("bad", json!({"flushDiskType": "SYNC_FLUSH"})),
    );
    reconcile_times(&fake, &context, 6).await;
    let (_, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(reason, "ImageCheckFailed");
    assert!(
        message.contains("mqnamesrv:bad") && message.contains("no such image"),
        "{message}"
    );
    assert_eq!(condition(&fake, "demo", "Available").0, "True");
    assert!(fake.evict("demo-namesrv-0"));

    reconcile_times(&fake, &context, 4).await;
    assert_eq!(tags(&fake), ["1"; 2]);
    fake.user_applies("demo", single_master("1", json!({})));
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), [""; 0]);
    assert_eq!(fake.normalized_objects(), before);
}

#[tokio::test]
async fn an_image_check_that_kubernetes_rejects_is_reported_and_can_be_skipped() {
    let (fake, context) = running(single_master("1", json!({}))).await;
    fake.state().forbidden = [IMAGE_CHECKS].into();
    let mut spec = single_master("2", json!({}));
    fake.user_applies("demo", spec.clone());
    reconcile_times(&fake, &context, 3).await;
    assert!(
        condition(&fake, "demo", "Degraded")
            .2
            .contains("spec.updates.skipImageCheck")
    );
    assert_eq!(restarts(&fake), [""; 0]);
    spec["updates"] = json!({"skipImageCheck": true});
    fake.user_applies("demo", spec);
    converge(&fake, &context, "demo").await;
    assert_eq!(tags(&fake), ["2"; 2]);
}

#[tokio::test]
async fn a_key_that_makes_startup_fail_is_tried_once_per_generation() {
    let (fake, _) = running(single_master("1", json!({}))).await;
    let before = fake.normalized_objects();
    for (tries, hours) in [(1, 48), (2, 24)] {
        let spec = single_master(
            "1",
            json!({"endsTheStart": true, "fileReservedTime": hours}),
        );
        fake.user_applies("demo", spec.clone());
        // Each reconcile runs in a new operator process.
        for _ in 0..14 {
            reconcile_times(&fake, &fake.context(), 1).await;
        }
        let (_, reason, message) = condition(&fake, "demo", "Degraded");
        assert_eq!(reason, "RolledBack");
        let why = "demo-broker-0-0 cannot run with the new settings: CrashLoopBackOff: it ends";
        assert!(message.contains(why), "{message}");
        assert_eq!(condition(&fake, "demo", "Available").0, "True");
        assert_eq!(kstatus(&fake, "demo"), "Failed");
        assert_eq!(restarts(&fake), vec!["demo-broker-0-0"; 2 * tries]);
        assert_eq!(fake.get("rocketclusters", "demo").unwrap()["spec"], spec);
    }

    fake.user_applies("demo", single_master("1", json!({})));
    converge(&fake, &fake.context(), "demo").await;
    assert_eq!(restarts(&fake).len(), 4);
    assert_eq!(fake.normalized_objects(), before);
}

#[tokio::test]
async fn a_rollback_completes_whenever_the_operator_dies() {
    let (good, _) = running(single_master("1", json!({}))).await;
    for (call, when) in (1..=18).zip([CrashPoint::Before, CrashPoint::After].into_iter().cycle()) {
        let fake = FakeKube::from(good.state().clone());
        fake.user_applies("demo", single_master("1", json!({"endsTheStart": true})));
        let context = fake.context();
        // The first reconcile of an operator process applies all objects. Run that reconcile before
        // scheduling the crash, so that its API calls do not count toward `call`.
        reconcile_times(&fake, &context, 1).await;
        fake.crash_after(call, when);
        converge(&fake, &context, "demo").await;
        assert_eq!(condition(&fake, "demo", "Available").0, "True", "{call}");
        assert_eq!(
            condition(&fake, "demo", "Degraded").1,
            "RolledBack",
            "{call}"
        );
    }
}

#[tokio::test]
async fn the_repair_of_a_pod_that_failed_before_is_not_rolled_back() {
    let (fake, context) = running(single_master("1", json!({}))).await;
    fake.state().silent.insert("demo-broker-0-0".to_owned());
    annotate(
        &fake,
        "demo-broker-0-0",
        "started-with",
        "endsTheStart=true",
    );
    reconcile_times(&fake, &context, 2).await;
    fake.user_applies(
        "demo",
        single_master("1", json!({"masterCatchUpGoOn": true})),
    );
    reconcile_times(&fake, &context, 4).await;
    assert_eq!(condition(&fake, "demo", "Degraded").1, "PodsFailing");
}

#[tokio::test]
async fn a_group_that_starts_failing_sends_blocks_the_rolling_restart() {
    let spec = |config: Value| json!({"mode": "multi-master", "broker": {"config": config}});
    let (fake, context) = running(spec(json!({}))).await;
    fake.user_applies("demo", spec(json!({"refusesSends": 1})));
    reconcile_times(&fake, &context, 10).await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0"]);
    let message = condition(&fake, "demo", "Progressing").2;
    assert!(
        message.contains("demo-broker-0-0 no longer passes the send check"),
        "{message}"
    );
    // After another change of the spec, only the failing group restarts to try the new setting.
    fake.user_applies("demo", spec(json!({"refusesSends": 2})));
    reconcile_times(&fake, &context, 10).await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0"; 2]);
    fake.user_applies("demo", spec(json!({"flushDiskType": "SYNC_FLUSH"})));
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake)[2..], ["demo-broker-0-0", "demo-broker-1-0"]);

    let (fake, context) = running(spec(json!({"refusesSends": 1}))).await;
    fake.user_applies("demo", spec(json!({"refusesSends": 2})));
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
}

#[tokio::test]
async fn a_fault_of_the_node_or_the_registry_rolls_nothing_back() {
    let waiting = json!({"name": "broker", "image": "", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"waiting": {"reason": "ImagePullBackOff"}}});
    for status in [
        json!({"phase": "Failed", "reason": "Terminated"}),
        json!({"phase": "Failed", "reason": "OutOfcpu"}),
        json!({"phase": "Pending", "containerStatuses": [waiting]}),
    ] {
        let (fake, context) = running(single_master("1", json!({}))).await;
        let change = json!({"flushDiskType": "SYNC_FLUSH"});
        fake.user_applies("demo", single_master("1", change));
        reconcile_times(&fake, &context, 1).await;
        fake.edit("pods", "demo-broker-0-0", |pod| {
            pod["status"] = status.clone()
        });
        for _ in 0..3 {
            reconcile_once(&fake, &context, "demo").await.unwrap();
        }
        assert_ne!(
            condition(&fake, "demo", "Degraded").1,
            "RolledBack",
            "{status}"
        );
    }
}

#[tokio::test]
async fn a_variable_about_security_is_not_rolled_back() {
    let (fake, context) = running(single_master("1", json!({}))).await;
    let mut spec = single_master("1", json!({"endsTheStart": true}));
    let options = json!({"name": "JAVA_OPT", "value": "-Dtls.server.mode=enforcing"});
    spec["broker"]["pod"] = json!({"env": [options]});
    fake.user_applies("demo", spec);
    reconcile_times(&fake, &context, 10).await;
    assert_eq!(condition(&fake, "demo", "Degraded").1, "RollbackRefused");
}
