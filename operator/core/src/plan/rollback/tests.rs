use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::fixtures::{cluster, healthy};
use crate::plan::{ReconcilePlan, plan};

fn copy_rollout(plan: &ReconcilePlan, observed: &mut ObservedCluster) {
    const SET: &str = "demo-namesrv";
    observed.records.get_mut(SET).unwrap().rollout = plan.objects.records[SET].rollout.clone();
}

/// Makes a plan, and stores its rollout record so that the next plan sees it.
fn reconcile(cluster: &ValidatedClusterSpec, observed: &mut ObservedCluster) -> ReconcilePlan {
    let plan = plan(cluster, observed);
    copy_rollout(&plan, observed);
    plan
}

/// A cluster that was healthy with the spec `before`, and whose pods now all run with `after`.
fn changed(before: Value, after: Value) -> (ValidatedClusterSpec, ObservedCluster) {
    let before = cluster(before);
    let after = cluster(after);
    let mut observed = healthy(&after);
    copy_rollout(&plan(&before, &healthy(&before)), &mut observed);
    (after, observed)
}

fn fail_last_broker(observed: &mut ObservedCluster, trouble: &str) {
    let pod = observed.pods.last_mut().unwrap();
    (pod.ready, pod.server, pod.failure_reason) = (false, None, Some(trouble.to_owned()));
}

fn reasons(plan: &ReconcilePlan) -> Vec<RefusalReason> {
    plan.refusals.iter().map(|refusal| refusal.reason).collect()
}

fn with_broker(broker: Value) -> Value {
    json!({"mode": "multi-master", "broker": broker})
}

#[test]
fn a_rollback_restores_the_digests_of_broker_and_sidecar() {
    let pinned = |broker: &str, tools: &str| {
        let mut spec = with_broker(json!({"backup": {"to": "s3://b"}}));
        spec["image"] = json!({"tag": "1", "digests": {"broker": broker, "tools": tools}});
        cluster(spec)
    };
    let good = pinned("sha256:1", "sha256:2");
    let mut bad = pinned("sha256:3", "sha256:4");
    RevertibleSettings::of(&good, ClusterComponent::Broker)
        .restore(&mut bad, ClusterComponent::Broker);
    assert_eq!(bad.broker, good.broker);
}

#[test]
fn security_membership_and_store_format_are_never_rolled_back() {
    let plain = || with_broker(json!({}));
    let secret = |name: &str| {
        with_broker(json!({"pod": {"volumes": [{"name": "acl", "secret": {"secretName": name}}]}}))
    };
    for (before, after, what) in [
        (
            plain(),
            json!({"mode": "multi-master", "security": {"authentication": {}}}),
            "security",
        ),
        (
            plain(),
            with_broker(json!({"config": {"aclEnable": true}})),
            "security",
        ),
        (secret("leaked"), secret("new"), "security"),
        (json!({"mode": "single-master"}), plain(), "membership"),
        (
            plain(),
            with_broker(json!({"config": {"mappedFileSizeCommitLog": 65536}})),
            "store format",
        ),
        // The cluster's other broker has already run with the new image, so the rollback is
        // refused.
        (
            plain(),
            json!({"mode": "multi-master", "image": {"tag": "2"}}),
            "store format",
        ),
    ] {
        let (cluster, mut observed) = changed(before, after.clone());
        fail_last_broker(&mut observed, "CrashLoopBackOff: no");
        reconcile(&cluster, &mut observed);
        let plan = reconcile(&cluster, &mut observed);
        assert_eq!(reasons(&plan), [RefusalReason::RollbackRefused], "{after}");
        assert!(
            plan.refusals[0].message.contains(what),
            "{after}: {:?}",
            plan.refusals
        );
        assert_eq!(plan.cluster.broker, cluster.broker);
    }
}

#[test]
fn a_rollback_keeps_sizes_and_dynamic_config_keys() {
    let after =
        json!({"groups": 3, "config": {"flushDiskType": "SYNC_FLUSH", "fileReservedTime": 48}});
    let (cluster, mut observed) = changed(with_broker(json!({})), with_broker(after));
    fail_last_broker(&mut observed, "CrashLoopBackOff: no");
    // The first reconcile only stores the decision to roll back, so its plan still has the new
    // broker spec.
    assert_eq!(
        reconcile(&cluster, &mut observed).cluster.broker,
        cluster.broker
    );
    let plan = reconcile(&cluster, &mut observed);
    assert_eq!(reasons(&plan), [RefusalReason::RolledBack]);
    assert_eq!(
        Vec::from_iter(plan.cluster.broker.config.keys()),
        ["fileReservedTime"]
    );
    assert_eq!(plan.cluster.broker.groups.len(), 3);
    assert_eq!(plan.restarts()[0].pod, "demo-broker-2-0");
}

#[test]
fn an_unschedulable_pod_is_rolled_back_after_five_minutes_only_if_its_resources_changed() {
    let larger = json!({"resources": {"requests": {"memory": "1Ti"}}});
    let key = json!({"config": {"flushDiskType": "SYNC_FLUSH"}});
    for (after, expected) in [(larger, &[RefusalReason::RolledBack][..]), (key, &[])] {
        let (cluster, mut observed) = changed(with_broker(json!({})), with_broker(after));
        observed
            .pods
            .iter_mut()
            .rev()
            .skip(1)
            .for_each(|pod| pod.ip = Some("10.0.0.1".to_owned()));
        fail_last_broker(&mut observed, "Unschedulable: Insufficient memory");
        for (second, expected) in [(0, &[][..]), (299, &[]), (300, expected)] {
            observed.now = Timestamp::from_second(second).unwrap();
            assert_eq!(reasons(&reconcile(&cluster, &mut observed)), expected);
        }
    }
}

#[test]
fn a_group_that_no_longer_passes_its_send_check_is_rolled_back_after_a_minute() {
    let after = with_broker(json!({"config": {"flushDiskType": "SYNC_FLUSH"}}));
    let (cluster, mut observed) = changed(with_broker(json!({})), after);
    let check = |observed: &mut ObservedCluster, result: Result<(), String>| {
        observed.pods[2].server.as_mut().unwrap().send_check = Some(result);
    };
    observed.pods[3].server.as_mut().unwrap().config_hash = Some("old".to_owned());
    check(&mut observed, Ok(()));
    assert_eq!(
        reconcile(&cluster, &mut observed).restarts()[0].pod,
        "demo-broker-1-0"
    );

    check(&mut observed, Err("FLUSH_DISK_TIMEOUT".to_owned()));
    for (second, expected) in [(0, &[][..]), (59, &[]), (60, &[RefusalReason::RolledBack])] {
        observed.now = Timestamp::from_second(second).unwrap();
        let plan = reconcile(&cluster, &mut observed);
        assert_eq!((reasons(&plan), plan.disruption), (expected.to_vec(), None));
    }

    assert_eq!(
        reconcile(&cluster, &mut observed).restarts()[0].pod,
        "demo-broker-0-0"
    );
}

/// Every installation stores fingerprints like those in this test. If a new operator version
/// computed different values, it would refuse a safe rollback, or retry a spec that has already
/// failed.
#[test]
fn the_fingerprints_of_a_rollback_are_the_same_in_all_versions() {
    let mut secured = cluster(json!({
        "mode": "2m-2s-sync",
        "security": {"authentication": {}, "tls": {"requireClientCertificates": true}},
        "nameServer": {"replicas": 3},
        "broker": {
            "failover": {},
            "config": {"mappedFileSizeCommitLog": 67_108_864},
            "pod": {"serviceAccountName": "brokers", "env": [{"name": "OPTIONS", "value": "-Dtls.x=1"}]},
        },
    }));
    let guard = RolloutGuard::restore_progress(&mut secured, &ObservedCluster::default());
    let migrating = cluster(json!({
        "mode": "multi-master",
        "bootstrap": {"migration": {"nameServers": ["old:9876"], "drainPeriod": "5s"}},
    }));
    let migrating = RevertibleSettings::of(&migrating, ClusterComponent::Broker);

    let stored = json!([
        guard.scope,
        guard.desired[1].irreversible,
        migrating.irreversible
    ]);
    let expected = json!([
        "ecb667c80a658774",
        {"membership": "068b0c7f417cae77", "security": "90f7d4cdb64d5ec1", "store format": "8c1aa8b32bfca4db"},
        {"membership": "6080ef892d41d834", "security": "f881c93776940dc5", "store format": "cbf29ce484222325"},
    ]);
    assert_eq!(stored, expected);
}
