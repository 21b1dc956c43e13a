//! Tests that run complete reconciles against the simulated Kubernetes in `fixtures`.

mod bad_changes;
mod deletions;
mod failover;
mod fleet;
mod migration;
mod nodes;
mod recovery;
mod rules;
mod scaling;
mod security;
mod simulation;
mod steady_load;

use std::collections::{BTreeMap, BTreeSet};

use operator_core::record::ANNOTATION_RECORD;
use operator_core::validate::OperatorDefaults;
use serde_json::{Value, json};

use super::*;
use crate::fixtures::chaos::Rng;
use crate::fixtures::{CrashPoint, FakeKube};

/// Reconciles a cluster until there is nothing left to do, as watches and requeues would. Returns
/// the number of reconciles.
async fn converge(fake: &FakeKube, context: &Arc<ReconcileContext>, name: &str) -> usize {
    for round in 0..200 {
        let before = fake.state().writes.len();
        let calm = reconcile_once(fake, context, name)
            .await
            .is_ok_and(|action| action == Action::requeue(RESYNC_INTERVAL));
        fake.tick();
        if calm && fake.state().writes.len() == before {
            return round;
        }
    }
    panic!(
        "not settled: {:?}, {:#?}",
        reconcile_once(fake, context, name).await,
        fake.state().writes
    );
}

async fn reconcile_once(
    fake: &FakeKube,
    context: &Arc<ReconcileContext>,
    name: &str,
) -> Result<Action, Error> {
    let object = fake.get("rocketclusters", name).unwrap();
    let object: RocketClusterParseResult = serde_json::from_value(object).unwrap();
    // Box this large future. In an unoptimized build, each caller would otherwise keep copies of it
    // on the stack.
    Box::pin(reconcile(Arc::new(object), context.clone())).await
}

fn condition(fake: &FakeKube, name: &str, kind: &str) -> (String, String, String) {
    let object = fake.get("rocketclusters", name).unwrap();
    let conditions = object["status"]["conditions"].as_array().unwrap();
    let found = conditions.iter().find(|c| c["type"] == kind).unwrap();
    let text = |field: &str| found[field].as_str().unwrap().to_owned();
    (text("status"), text("reason"), text("message"))
}

async fn running(spec: Value) -> (FakeKube, Arc<ReconcileContext>) {
    let fake = FakeKube::default();
    fake.user_applies("demo", spec);
    let context = fake.context();
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    let mut state = fake.state();
    state.writes.clear();
    state.events.clear();
    drop(state);
    (fake, context)
}

fn record_of(object: &Value) -> Value {
    let text = object["metadata"]["annotations"][ANNOTATION_RECORD].as_str();
    serde_json::from_str(text.unwrap()).unwrap()
}

fn multi_master() -> Value {
    json!({"mode": "multi-master"})
}

#[tokio::test]
async fn a_cluster_comes_up() {
    let fake = FakeKube::default();
    fake.user_applies("demo", multi_master());
    let context = fake.context();
    converge(&fake, &context, "demo").await;
    assert_eq!(
        condition(&fake, "demo", "Ready"),
        (
            "True".into(),
            "AllRegistered".into(),
            "2 name servers, 2 of 2 brokers registered and ready".into()
        )
    );
    assert_eq!(condition(&fake, "demo", "Progressing").0, "False");
    assert_eq!(
        fake.names("pods"),
        [
            "demo-broker-0-0",
            "demo-broker-1-0",
            "demo-namesrv-0",
            "demo-namesrv-1"
        ]
    );

    let writes = fake.state().writes.clone();
    let first = |what: &str| writes.iter().position(|w| w.starts_with(what)).unwrap();
    assert!(first("PATCH serviceaccounts") < first("PATCH configmaps"));
    assert!(first("PATCH configmaps") < first("PATCH services"));
    assert!(first("PATCH services") < first("PATCH statefulsets"));

    let cluster = fake.get("rocketclusters", "demo").unwrap();
    let status = &cluster["status"];
    assert_eq!(
        (&status["readyBrokers"], &status["nameServers"]["ready"]),
        (&json!(2), &json!(2))
    );
    assert_eq!(
        status["observedGeneration"],
        cluster["metadata"]["generation"]
    );
    assert!(
        status["brokers"][0]["address"]
            .as_str()
            .unwrap()
            .ends_with(":10911")
    );
    assert!(
        fake.state()
            .events
            .iter()
            .any(|e| e.starts_with("AllRegistered: "))
    );
    assert!(fake.names("rocketclusters").len() == 1);
}

#[tokio::test]
async fn nothing_is_written_when_nothing_changed() {
    let (fake, context) = running(multi_master()).await;
    for _ in 0..3 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    // A newly started operator applies all objects once. That must not change any of them.
    let versions = fake.normalized_objects();
    reconcile_once(&fake, &fake.context(), "demo")
        .await
        .unwrap();
    assert_eq!(fake.normalized_objects(), versions);
    assert_eq!(
        fake.state()
            .writes
            .iter()
            .filter(|w| !w.starts_with("PATCH") || w.ends_with("/status"))
            .count(),
        0
    );
    assert_eq!(fake.state().events, [""; 0]);
}

#[tokio::test]
async fn drift_is_reverted() {
    let (fake, context) = running(multi_master()).await;
    let before = fake.normalized_objects();
    fake.edit("services", "demo-namesrv", |o| {
        o["spec"]["ports"][0]["port"] = json!(1)
    });
    fake.edit("configmaps", "demo-broker-0", |o| {
        o["data"]["demo-broker-0-0.conf"] = json!("brokerName=evil")
    });
    fake.edit("statefulsets", "demo-broker-1", |o| {
        o["spec"]["replicas"] = json!(0)
    });
    fake.remove("services", "demo-broker-1");
    fake.remove("poddisruptionbudgets", "demo-namesrv");
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.normalized_objects(), before);
}

#[tokio::test]
async fn orphans_are_deleted_but_foreign_objects_are_not() {
    let (fake, context) = running(multi_master()).await;
    let like = |kind: &str, name: &str, uid: &str| {
        json!({"apiVersion": "v1", "kind": kind, "metadata": {
            "name": name, "namespace": "shop", "uid": format!("uid-{name}"),
            "labels": {"rocketcluster.io/cluster": "demo", "app.kubernetes.io/managed-by": "rocketcluster-operator"},
            "ownerReferences": [{"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster", "name": "demo", "uid": uid}],
        }})
    };
    fake.insert(
        "configmaps",
        like("ConfigMap", "demo-of-an-older-operator", "uid-of-demo"),
    );
    fake.insert(
        "services",
        like("Service", "demo-of-an-older-operator", "uid-of-demo"),
    );

    fake.insert(
        "configmaps",
        like(
            "ConfigMap",
            "demo-of-an-earlier-demo",
            "uid-of-an-earlier-demo",
        ),
    );

    converge(&fake, &context, "demo").await;
    assert_eq!(fake.get("configmaps", "demo-of-an-older-operator"), None);
    assert_eq!(fake.get("services", "demo-of-an-older-operator"), None);
    assert!(fake.get("configmaps", "demo-of-an-earlier-demo").is_some());
    assert_eq!(
        fake.state()
            .writes
            .iter()
            .filter(|w| w.starts_with("DELETE"))
            .count(),
        2
    );
}

#[tokio::test]
async fn an_object_of_somebody_else_is_not_taken_over() {
    let fake = FakeKube::default();
    fake.user_applies("demo", multi_master());
    fake.insert("services", json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "demo-namesrv", "namespace": "shop", "uid": "x"}, "spec": {"clusterIP": "10.96.0.1"}}));
    let before = fake.get("services", "demo-namesrv");
    let error = reconcile_once(&fake, &fake.context(), "demo")
        .await
        .unwrap_err();
    assert_eq!(error.reason(), "ObjectNotOurs");
    assert_eq!(fake.get("services", "demo-namesrv"), before);
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!((truth.as_str(), reason.as_str()), ("True", "ObjectNotOurs"));
    assert!(
        message.starts_with("Service demo-namesrv exists already"),
        "{message}"
    );
}

/// The restarted pods, in order.
fn restarts(fake: &FakeKube) -> Vec<String> {
    fake.state()
        .writes
        .iter()
        .filter_map(|w| {
            let evicted = w
                .strip_prefix("POST pods/")
                .and_then(|w| w.strip_suffix("/eviction"));
            Some(
                evicted
                    .or_else(|| w.strip_prefix("DELETE pods/"))?
                    .to_owned(),
            )
        })
        .collect()
}

#[tokio::test]
async fn a_new_image_rolls_every_pod_one_by_one() {
    let (fake, context) = running(multi_master()).await;
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "image": {"tag": "2.0"}}),
    );

    // The first reconcile already reports that the change is not done.
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(condition(&fake, "demo", "Progressing").0, "True");
    converge(&fake, &context, "demo").await;
    assert_eq!(
        restarts(&fake),
        [
            "demo-namesrv-1",
            "demo-namesrv-0",
            "demo-broker-0-0",
            "demo-broker-1-0"
        ]
    );
    assert_eq!(fake.state().worst, 1);

    for pod in fake.names("pods") {
        assert!(
            fake.get("pods", &pod).unwrap()["spec"]["containers"][0]["image"]
                .as_str()
                .unwrap()
                .ends_with(":2.0")
        );
    }

    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    assert!(fake.state().events.iter().any(
        |e| e == "RestartingPod: restarting demo-broker-0-0: its image or pod settings changed"
    ));
}

#[tokio::test]
async fn a_pod_that_a_budget_protects_stays_until_its_eviction_is_allowed() {
    let (fake, context) = running(multi_master()).await;
    let budget = "Cannot evict pod as it would violate the pod's disruption budget.";
    fake.state().evicts_none = Some(budget.to_owned());
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "image": {"tag": "2.0"}}),
    );
    for _ in 0..5 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    assert_eq!(fake.state().worst, 0);
    let (status, _, message) = condition(&fake, "demo", "Progressing");
    assert_eq!(status, "True");
    assert!(
        message.contains("demo-namesrv-1 is not restarted yet") && message.contains(budget),
        "{message}"
    );

    fake.state().evicts_none = None;
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    assert_eq!(fake.state().worst, 1);
}

/// Edits the pod template of a StatefulSet as `kubectl` does, under its own field manager.
fn edit_template(fake: &FakeKube, name: &str, fields: Value, edit: impl FnOnce(&mut Value)) {
    fake.edit("statefulsets", name, |set| {
        edit(&mut set["spec"]["template"]);
        set["metadata"]["managedFields"] = json!([
            {"manager": "rocketcluster-operator", "operation": "Apply", "fieldsV1": {"f:spec": {"f:template": {"f:spec": {"f:containers": {
                "k:{\"name\":\"broker\"}": {".": {}, "f:name": {}, "f:image": {}}}}}}}},
            {"manager": "kubectl", "operation": "Update", "fieldsV1": {"f:spec": {"f:template": fields}}},
        ]);
    });
}

#[tokio::test]
async fn a_manual_edit_of_a_pod_template_is_reverted_and_restarts_nothing() {
    let (fake, context) = running(multi_master()).await;
    let template = |fake: &FakeKube| {
        fake.get("statefulsets", "demo-broker-0").unwrap()["spec"]["template"].clone()
    };
    let before = template(&fake);
    let fields = json!({"f:spec": {"f:hostNetwork": {}, "f:containers": {"k:{\"name\":\"broker\"}": {"f:env": {".": {}, "k:{\"name\":\"DEBUG\"}": {".": {}, "f:name": {}, "f:value": {}}}}}}});
    edit_template(&fake, "demo-broker-0", fields, |template| {
        template["spec"]["hostNetwork"] = json!(true);
        template["spec"]["containers"][0]["env"] = json!([{"name": "DEBUG", "value": "1"}]);
    });
    converge(&fake, &context, "demo").await;
    assert_eq!(template(&fake), before);
    assert_eq!(restarts(&fake), [""; 0]);
}

#[tokio::test]
async fn kubectl_rollout_restart_replaces_the_pods_in_the_order_of_a_roll() {
    let (fake, context) = running(multi_master()).await;
    let annotation = "kubectl.kubernetes.io/restartedAt";
    let fields = json!({"f:metadata": {"f:annotations": {".": {}, format!("f:{annotation}"): {}}}});
    edit_template(&fake, "demo-namesrv", fields, |template| {
        template["metadata"]["annotations"][annotation] = json!("2026-12-18T05:00:00Z");
    });
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-namesrv-1", "demo-namesrv-0"]);
    assert_eq!(fake.state().worst, 1);
}

#[tokio::test]
async fn a_changed_key_rolls_the_brokers_only() {
    let (fake, context) = running(multi_master()).await;
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}),
    );
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
    assert_eq!(fake.state().worst, 1);
}

#[tokio::test]
async fn a_broker_that_has_not_registered_again_blocks_the_rolling_restart() {
    let (fake, context) = running(multi_master()).await;
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}),
    );
    for _ in 0..20 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        if restarts(&fake).len() == 1 {
            let mut state = fake.state();
            state.unregistered.insert("demo-broker-0-0".to_owned());
        }
        fake.tick();
    }

    assert_eq!(restarts(&fake), ["demo-broker-0-0"]);
    assert_eq!(
        condition(&fake, "demo", "Ready").2,
        "a rolling restart goes on; demo-broker-0-0 is not registered with every name server yet"
    );

    fake.state().unregistered.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
}

#[tokio::test]
async fn name_servers_scale_without_touching_a_broker() {
    let (fake, context) = running(multi_master()).await;
    for replicas in [3, 1] {
        fake.user_applies(
            "demo",
            json!({"mode": "multi-master", "nameServer": {"replicas": replicas}}),
        );
        converge(&fake, &context, "demo").await;
        assert_eq!(fake.names("pods").len(), 2 + replicas);
    }
    assert_eq!(restarts(&fake), [""; 0]);
}

fn with_slaves(mode: &str) -> Value {
    json!({"mode": mode, "nameServer": {"replicas": 1}})
}

#[tokio::test]
async fn slaves_are_restarted_before_their_masters_and_each_waits_until_the_last_has_caught_up() {
    for mode in ["2m-2s-async", "2m-2s-sync"] {
        let (fake, context) = running(with_slaves(mode)).await;
        let mut spec = with_slaves(mode);
        spec["image"] = json!({"tag": "2.0"});
        fake.user_applies("demo", spec);
        converge(&fake, &context, "demo").await;
        assert_eq!(
            restarts(&fake),
            [
                "demo-namesrv-0",
                "demo-broker-0-1",
                "demo-broker-0-0",
                "demo-broker-1-1",
                "demo-broker-1-0"
            ]
        );
        let state = fake.state();
        assert_eq!((state.worst, state.worst_of_group), (1, 1));
        assert_eq!(state.violations, [""; 0]);
    }
}

#[tokio::test]
async fn a_slave_that_does_not_catch_up_blocks_the_restart_of_its_master() {
    let (fake, context) = running(with_slaves("2m-2s-sync")).await;
    fake.state()
        .lag
        .insert("demo-broker-0-1".to_owned(), 700 << 20);
    let mut spec = with_slaves("2m-2s-sync");
    spec["broker"] = json!({"config": {"flushDiskType": "SYNC_FLUSH"}});
    fake.user_applies("demo", spec);
    for _ in 0..20 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    // The lagging slave is both outdated and unhealthy, so it restarts. No other pod restarts.
    assert_eq!(restarts(&fake), ["demo-broker-0-1"]);
    let detail = "a rolling restart goes on; demo-broker-0-1 has not caught up";
    assert_eq!(condition(&fake, "demo", "Ready").2, detail);
    let row = &fake.get("rocketclusters", "demo").unwrap()["status"]["brokers"][1];
    assert_eq!(
        (&row["role"], &row["inSync"], &row["ready"]),
        (&json!("Slave"), &json!(false), &json!(false))
    );

    fake.state().lag.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake).len(), 4);
    let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
    assert_eq!(status["inSyncBrokers"], 4);
    assert_eq!(status["brokerGroups"][1]["master"], "demo-broker-1-0");
    assert_eq!(status["brokerGroups"][1]["readyReplicas"], 2);
}

#[tokio::test]
async fn single_master_becomes_master_and_slave_without_a_restart() {
    let (fake, context) =
        running(json!({"mode": "single-master", "nameServer": {"replicas": 1}})).await;
    fake.user_applies(
        "demo",
        json!({"mode": "2m-2s-async", "nameServer": {"replicas": 1}, "broker": {"groups": 1}}),
    );
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), [""; 0]);
    assert!(fake.get("pods", "demo-broker-0-1").is_some());
    // Dynamic config keys were set in the running master.
    assert_eq!(
        fake.state().values["demo-broker-0-0"]["slaveReadEnable"],
        "true"
    );
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
}

#[tokio::test]
async fn a_master_is_synchronous_only_while_it_has_a_slave() {
    let (fake, context) = running(multi_master()).await;
    fake.user_applies("demo", json!({"mode": "2m-2s-sync"}));
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
    let role = |pod: &str| fake.state().values[pod]["brokerRole"].clone();
    assert_eq!(role("demo-broker-0-0"), "SYNC_MASTER");

    fake.state().writes.clear();
    fake.user_applies("demo", multi_master());

    // The slaves are not removed until their masters have stopped waiting for replication.
    reconcile_once(&fake, &context, "demo").await.unwrap();
    fake.tick();
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(
        fake.get("statefulsets", "demo-broker-0").unwrap()["spec"]["replicas"],
        2
    );

    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
    assert_eq!(role("demo-broker-0-0"), "ASYNC_MASTER");
    assert_eq!(fake.get("pods", "demo-broker-0-1"), None);
    assert_eq!(fake.get("services", "demo-broker-1-1"), None);

    let state = fake.state();
    assert_eq!(state.violations, [""; 0]);
    assert_eq!(state.worst_of_group, 1);
    // `slaveReadEnable` is needed only in clusters with slaves, so it is reset to its default.
    assert_eq!(state.values["demo-broker-0-0"]["slaveReadEnable"], "false");
}

#[tokio::test]
async fn a_broken_slave_does_not_block_its_own_removal() {
    let (fake, context) = running(with_slaves("2m-2s-sync")).await;
    fake.user_applies(
        "demo",
        json!({"mode": "2m-2s-sync", "nameServer": {"replicas": 1}, "broker": {"replicasPerGroup": 3}}),
    );
    converge(&fake, &context, "demo").await;
    fake.state()
        .lag
        .insert("demo-broker-1-2".to_owned(), 1 << 40);
    fake.user_applies("demo", with_slaves("2m-2s-sync"));
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.get("pods", "demo-broker-1-2"), None);
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    assert_eq!(restarts(&fake), [""; 0]);
}

fn dledger(broker: Value) -> Value {
    json!({"mode": "dledger", "nameServer": {"replicas": 1}, "broker": broker})
}

#[tokio::test]
async fn a_dledger_group_restarts_its_leader_last_and_keeps_its_majority() {
    let (fake, context) = running(dledger(json!({}))).await;
    let leader = fake.state().elected["demo-broker-0"].leader.clone();
    assert_eq!(leader.as_deref(), Some("n0"));
    let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
    assert_eq!(status["brokerGroups"][0]["master"], "demo-broker-0-0");
    assert_eq!(status["brokerGroups"][0]["readyReplicas"], 3);
    assert!(status["brokerGroups"][0]["term"].is_number());

    // Make member 1 the leader, so that the operator cannot assume that the member with ordinal 0
    // leads.
    fake.state()
        .elected
        .get_mut("demo-broker-0")
        .unwrap()
        .leader = Some("n1".to_owned());
    fake.user_applies(
        "demo",
        dledger(json!({"config": {"flushDiskType": "SYNC_FLUSH"}})),
    );
    converge(&fake, &context, "demo").await;

    assert_eq!(
        restarts(&fake),
        ["demo-broker-0-2", "demo-broker-0-0", "demo-broker-0-1"]
    );
    let state = fake.state();
    assert_eq!((state.worst, state.worst_of_group), (1, 1));
    assert_eq!(state.violations, [""; 0]);
}

#[tokio::test]
async fn members_are_added_and_removed_one_at_a_time_without_restarts() {
    let (fake, context) = running(dledger(json!({}))).await;
    fake.user_applies("demo", dledger(json!({"replicasPerGroup": 5})));
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.state().elected["demo-broker-0"].members.len(), 5);
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");

    let took: Vec<String> = fake
        .state()
        .events
        .iter()
        .filter(|e| e.starts_with("ChangingMembers"))
        .cloned()
        .collect();
    assert_eq!(
        took,
        [
            "ChangingMembers: broker-0 adds the member n3: demo-broker-0-3 joins",
            "ChangingMembers: broker-0 adds the member n4: demo-broker-0-4 joins"
        ]
    );

    // The member to remove is the leader, so it transfers its leadership first.
    fake.state()
        .elected
        .get_mut("demo-broker-0")
        .unwrap()
        .leader = Some("n4".to_owned());
    fake.user_applies("demo", dledger(json!({})));
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.state().elected["demo-broker-0"].members.len(), 3);
    assert_eq!(fake.get("pods", "demo-broker-0-3"), None);
    assert_eq!(restarts(&fake), [""; 0]);
    assert_eq!(fake.state().violations, [""; 0]);
}

#[tokio::test]
async fn a_change_that_would_break_the_majority_is_refused_with_the_member_counts() {
    let (fake, context) = running(dledger(json!({"replicasPerGroup": 5}))).await;
    // Two of the five members are too far behind, so none of the other three may be removed.
    for pod in ["demo-broker-0-1", "demo-broker-0-2"] {
        fake.state().lag.insert(pod.to_owned(), 1 << 40);
    }
    fake.user_applies("demo", dledger(json!({})));
    for _ in 0..10 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    assert_eq!(fake.state().elected["demo-broker-0"].members.len(), 5);
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!((truth.as_str(), reason.as_str()), ("True", "QuorumAtRisk"));
    assert_eq!(
        message,
        "n4 of broker-0 is not removed: 2 of the 4 other members are up and caught up, and 3 are needed"
    );

    // A rolling restart of the same group begins with the two lagging members, and restarts none of
    // the other three.
    fake.user_applies(
        "demo",
        dledger(json!({"replicasPerGroup": 5, "config": {"flushDiskType": "SYNC_FLUSH"}})),
    );
    for _ in 0..30 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    assert_eq!(restarts(&fake), ["demo-broker-0-2"]);
    let (truth, reason, message) = condition(&fake, "demo", "Progressing");
    assert_eq!((truth.as_str(), reason.as_str()), ("True", "QuorumAtRisk"));
    assert!(
        message.contains(
            "2 of the 5 members of broker-0 would be up and caught up without it, and 3 are needed"
        ),
        "{message}"
    );

    fake.state().lag.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake).len(), 5);
    assert_eq!(fake.state().violations, [""; 0]);
}

#[tokio::test]
async fn dynamic_keys_are_set_and_reset_without_a_restart() {
    let (fake, context) = running(multi_master()).await;
    // Somebody changed a key that is not in the spec. The operator does not touch it.
    fake.state()
        .values
        .get_mut("demo-broker-1-0")
        .unwrap()
        .insert("traceOn".to_owned(), "false".to_owned());
    let spec = |config: Value| json!({"mode": "multi-master", "broker": {"config": config}});
    fake.user_applies("demo", spec(json!({"fileReservedTime": 48})));
    converge(&fake, &context, "demo").await;
    let value = |pod: &str, key: &str| fake.state().values[pod][key].clone();
    for pod in ["demo-broker-0-0", "demo-broker-1-0"] {
        assert_eq!(value(pod, "fileReservedTime"), "48");
    }
    assert_eq!(value("demo-broker-1-0", "traceOn"), "false");
    assert!(
        fake.state().events.contains(
            &"ConfigChanged: demo-broker-0-0 runs with fileReservedTime=48, without a restart"
                .to_owned()
        )
    );

    // A manual change to a key that is in the spec is reverted. When the key is removed from the
    // spec, it is reset to its default.
    fake.state()
        .values
        .get_mut("demo-broker-0-0")
        .unwrap()
        .insert("fileReservedTime".to_owned(), "1".to_owned());
    converge(&fake, &context, "demo").await;
    assert_eq!(value("demo-broker-0-0", "fileReservedTime"), "48");

    fake.user_applies("demo", spec(json!({})));
    converge(&fake, &context, "demo").await;
    assert_eq!(value("demo-broker-1-0", "fileReservedTime"), "72");
    assert_eq!(value("demo-broker-1-0", "traceOn"), "false");
    assert_eq!(restarts(&fake), [""; 0]);
}

#[tokio::test]
async fn a_key_that_a_broker_rejects_is_reported() {
    let (fake, context) = running(multi_master()).await;
    fake.state().refuses = Some("fileReservedTime=90: an older version takes less".to_owned());
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"config": {"fileReservedTime": 90}}}),
    );
    for _ in 0..4 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!((truth.as_str(), reason.as_str()), ("True", "ConfigRefused"));
    assert!(
        message.starts_with("spec.broker.config: demo-broker-0-0 has not accepted fileReservedTime=90: fileReservedTime=90: an older version takes less"),
        "{message}"
    );
}

#[tokio::test]
async fn a_mode_change_between_log_formats_is_not_applied() {
    let (fake, context) = running(with_slaves("2m-2s-sync")).await;
    let before = fake.normalized_objects();
    fake.user_applies("demo", dledger(json!({"groups": 2})));
    for _ in 0..4 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    let children = |all: BTreeMap<String, Value>| -> Vec<_> {
        let mut all: Vec<_> = all.into_iter().collect();
        all.retain(|(name, _)| !name.starts_with("rocketclusters"));
        all
    };
    assert_eq!(children(fake.normalized_objects()), children(before));

    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(
        (truth.as_str(), reason.as_str()),
        ("True", "ModeChangeRefused")
    );
    assert!(
        message.contains("create a second cluster and migrate"),
        "{message}"
    );
}

#[tokio::test]
async fn a_paused_cluster_is_not_modified() {
    let (fake, context) = running(multi_master()).await;
    let children = |fake: &FakeKube| -> Vec<_> {
        fake.normalized_objects()
            .into_iter()
            .filter(|(name, _)| !name.starts_with("rocketclusters"))
            .collect()
    };
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "paused": true, "image": {"tag": "2.0"}}),
    );
    fake.edit("services", "demo-namesrv", |o| {
        o["spec"]["ports"][0]["port"] = json!(1)
    });
    let before = children(&fake);
    converge(&fake, &context, "demo").await;
    assert_eq!(children(&fake), before);
    assert_eq!(condition(&fake, "demo", "Progressing").1, "Paused");
}

#[tokio::test]
async fn an_invalid_spec_is_reported_and_running_pods_are_left_alone() {
    let (fake, context) = running(multi_master()).await;
    let before = fake.names("pods");
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"config": {"brokerId": 7}}}),
    );
    assert_eq!(
        reconcile_once(&fake, &context, "demo").await.unwrap(),
        Action::requeue(INVALID_REQUEUE_INTERVAL)
    );

    fake.tick();
    let (_, reason, message) = condition(&fake, "demo", "Ready");
    assert_eq!(reason, "InvalidSpec");
    assert!(
        message.starts_with("spec.broker.config.brokerId: brokerId belongs to the operator"),
        "{message}"
    );
    assert_eq!(fake.names("pods"), before);
    assert_eq!(
        fake.get("rocketclusters", "demo").unwrap()["status"]["brokers"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    assert!(
        fake.state()
            .events
            .iter()
            .any(|e| e.starts_with("InvalidSpec: "))
    );
}

#[tokio::test]
async fn an_unreadable_object_is_reported_and_blocks_no_other_cluster() {
    let (fake, context) = running(multi_master()).await;
    fake.user_applies("broken", json!({"mode": ["not", "a", "mode"]}));
    assert_eq!(
        reconcile_once(&fake, &context, "broken").await.unwrap(),
        Action::requeue(INVALID_REQUEUE_INTERVAL)
    );
    assert_eq!(condition(&fake, "broken", "Ready").1, "NotReadable");
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"groups": 3}}),
    );
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
}

#[tokio::test]
async fn a_spec_with_an_unknown_field_changes_nothing_and_keeps_its_status() {
    let (fake, context) = running(multi_master()).await;
    fake.edit("rocketclusters", "demo", |o| {
        o["status"]["newer"] = json!(1)
    });
    let status = || fake.get("rocketclusters", "demo").unwrap()["status"].take();
    let mut before = status();
    let progressing = condition(&fake, "demo", "Progressing");
    let mut spec =
        json!({"mode": "multi-master", "broker": {"groups": 3}, "security": {"audit": {}}});
    fake.user_applies("demo", spec.clone());
    for _ in 0..2 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
    }
    assert_eq!(fake.state().writes, ["PATCH rocketclusters/demo/status"]);
    let (stalled, _, message) = condition(&fake, "demo", "Stalled");
    assert_eq!(stalled, "True");
    assert!(
        message.starts_with("spec.security.audit: unknown field"),
        "{message}"
    );
    assert_eq!(condition(&fake, "demo", "Ready").0, "False");
    assert_eq!(condition(&fake, "demo", "Progressing"), progressing);
    assert_eq!(condition(&fake, "demo", "Degraded").1, "NotReadable");
    assert_eq!(condition(&fake, "demo", "Available").0, "Unknown");
    before["conditions"] = status()["conditions"].take();
    before["observedGeneration"] =
        fake.get("rocketclusters", "demo").unwrap()["metadata"]["generation"].take();
    assert_eq!(status(), before);

    spec["security"] = Value::Null;
    fake.user_applies("demo", spec);
    converge(&fake, &context, "demo").await;
    assert_eq!(status()["groups"], 3);
    assert!(!status().to_string().contains("NotReadable"));
}

#[tokio::test]
async fn a_deleted_cluster_is_left_to_the_garbage_collector() {
    let (fake, context) = running(multi_master()).await;
    fake.edit("rocketclusters", "demo", |o| {
        o["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z")
    });
    assert_eq!(
        reconcile_once(&fake, &context, "demo").await.unwrap(),
        Action::await_change()
    );
    assert_eq!(fake.state().writes, [""; 0]);
}

#[tokio::test]
async fn failures_back_off_separately_for_each_cluster() {
    let fake = FakeKube::default();
    fake.user_applies("demo", multi_master());
    fake.user_applies("other", multi_master());
    let context = fake.context();
    let object = |name: &str| {
        Arc::new(
            serde_json::from_value::<RocketClusterParseResult>(
                fake.get("rocketclusters", name).unwrap(),
            )
            .unwrap(),
        )
    };

    let error = Error::Foreign {
        kind: "Service".to_owned(),
        name: "x".to_owned(),
    };
    let pause = |name: &str| error_policy(object(name), &error, context.clone());
    let seconds = |s| Action::requeue(Duration::from_secs(s));
    assert_eq!(
        [pause("demo"), pause("demo"), pause("demo"), pause("other")],
        [seconds(1), seconds(2), seconds(4), seconds(1)]
    );

    for _ in 0..20 {
        pause("demo");
    }
    assert_eq!(pause("demo"), seconds(120));
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(pause("demo"), seconds(1));
}

/// Crashes the operator at each of its writes in turn, either before or after the write takes
/// effect. After each crash, a new operator process continues. The result must always be the same.
/// Two pods of a group must never restart at the same time, and no forbidden action may occur.
///
/// Only every `stride`-th write is tested. The crashes before a write and the crashes after a write
/// begin at different writes. Set `CRASH_AT_EVERY_WRITE=1` to test all writes.
async fn may_die_at_any_write(
    steps: &[Value],
    stride: usize,
    least_crashes: usize,
    most_away: usize,
) {
    let stride = match std::env::var_os("CRASH_AT_EVERY_WRITE") {
        Some(_) => 1,
        None => stride,
    };
    let undisturbed = FakeKube::default();
    for spec in steps {
        undisturbed.user_applies("demo", spec.clone());
        let context = undisturbed.context();
        converge(&undisturbed, &context, "demo").await;
    }

    let end = undisturbed.normalized_objects();
    let members = |fake: &FakeKube| -> Vec<_> {
        let state = fake.state();
        state
            .elected
            .iter()
            .map(|(set, g)| (set.clone(), g.members.clone()))
            .collect()
    };
    assert_eq!(undisturbed.state().violations, [""; 0]);

    for (crash, first) in [(CrashPoint::Before, 1), (CrashPoint::After, 1 + stride / 2)] {
        let mut crashes = 0;
        for call in (first..).step_by(stride) {
            let fake = FakeKube::default();
            fake.state().crash = Some((call, crash));
            for spec in steps {
                fake.user_applies("demo", spec.clone());
                let mut context = fake.context();
                while !fake.state().crashed {
                    let before = fake.state().writes.len();
                    let calm = reconcile_once(&fake, &context, "demo")
                        .await
                        .is_ok_and(|action| action == Action::requeue(RESYNC_INTERVAL));
                    if fake.state().crashed {
                        break;
                    }
                    fake.tick();
                    if calm && fake.state().writes.len() == before {
                        break;
                    }
                }

                if fake.state().crashed {
                    fake.tick();
                    context = fake.context();
                }
                converge(&fake, &context, "demo").await;
            }

            let got = fake.normalized_objects();
            assert_eq!(
                got.keys().collect::<Vec<_>>(),
                end.keys().collect::<Vec<_>>(),
                "{crash:?} call {call}"
            );
            for (name, object) in &end {
                assert_eq!(got[name], *object, "{crash:?} call {call}: {name}");
            }
            assert_eq!(
                members(&fake),
                members(&undisturbed),
                "{crash:?} call {call}"
            );

            let state = fake.state();
            assert_eq!(state.violations, [""; 0], "{crash:?} call {call}");
            assert!(
                state.worst <= most_away && state.worst_of_group <= 1,
                "{crash:?} call {call}: {} pods away, {} of a group restarting",
                state.worst,
                state.worst_of_group
            );

            if !state.crashed {
                break;
            }
            crashes += stride;
        }

        assert!(
            crashes > least_crashes,
            "{crashes} calls are too few to be the whole story"
        );
    }
}

#[tokio::test]
async fn a_process_may_die_at_any_write() {
    // A rolling restart takes one pod at a time. While scaling adds a pod, no other pod may
    // restart.
    may_die_at_any_write(
        &[
            json!({"mode": "multi-master", "broker": {"groups": 1}}),
            json!({"mode": "multi-master", "image": {"tag": "2.0"}, "broker": {"groups": 2, "config": {"flushDiskType": "SYNC_FLUSH"}}}),
        ],
        7,
        3,
        2,
    )
    .await;
}

#[tokio::test]
async fn a_process_may_die_at_any_write_of_a_mode_change() {
    let one_group = |mode: &str, broker: Value| json!({"mode": mode, "nameServer": {"replicas": 1}, "broker": broker});
    may_die_at_any_write(
        &[
            one_group("single-master", json!({"groups": 1})),
            one_group("2m-2s-async", json!({"groups": 1})),
            one_group("2m-2s-sync", json!({"groups": 1, "replicasPerGroup": 3})),
            one_group("multi-master", json!({"groups": 1})),
        ],
        29,
        8,
        3,
    )
    .await;
}

#[tokio::test]
async fn a_process_may_die_at_any_write_while_members_come_and_go() {
    let members = |replicas: i32, tag: &str| json!({"mode": "dledger", "nameServer": {"replicas": 1}, "image": {"tag": tag}, "broker": {"replicasPerGroup": replicas}});
    may_die_at_any_write(
        &[members(3, "1.0"), members(5, "1.0"), members(3, "2.0")],
        47,
        9,
        2,
    )
    .await;
}

/// Runs random histories. At any time, users may change the spec, and the operator may crash or be
/// replaced by another version. Pods may be lost while the cluster is healthy. At the end, the
/// cluster must match its spec, and nothing forbidden may have happened on the way.
async fn any_history_ends_as_asked(specs: &[Value]) {
    let seeds = seeds::selected_seeds(0..1);
    let mut ends = BTreeMap::new();

    for seed in seeds {
        let mut dice = Rng::new(seed);
        let fake = FakeKube::default();
        let mut context = fake.context();
        let mut last = 0;
        for _ in 0..4 {
            last = dice.below(specs.len());
            fake.user_applies("demo", specs[last].clone());
            for _ in 0..5 + dice.below(60) {
                match dice.below(12) {
                    0 => context = version(&fake, ["1", "2"][dice.below(2)]),
                    1 => {
                        let when = [CrashPoint::Before, CrashPoint::After][dice.below(2)];
                        fake.crash_after(1 + dice.below(3), when);
                    }
                    2 if fake.all_are_ready() => {
                        let pods = fake.names("pods");
                        fake.remove("pods", &pods[dice.below(pods.len())]);
                    }
                    _ => {}
                }

                // Treat a failed call as a crash, and continue with a new operator process.
                if reconcile_once(&fake, &context, "demo").await.is_err() {
                    context = fake.context();
                }
                if dice.below(5) > 0 {
                    fake.tick();
                }
            }
        }

        converge(&fake, &version(&fake, "2"), "demo").await;
        if let std::collections::btree_map::Entry::Vacant(end) = ends.entry(last) {
            let fresh = FakeKube::default();
            fresh.user_applies("demo", specs[last].clone());
            converge(&fresh, &version(&fresh, "2"), "demo").await;
            end.insert(fresh.normalized_objects());
        }

        let got = fake.normalized_objects();
        for (name, object) in &ends[&last] {
            assert_eq!(got.get(name), Some(object), "seed {seed}: {name}");
        }
        assert_eq!(got.len(), ends[&last].len(), "seed {seed}");

        let state = fake.state();
        assert_eq!(state.violations, [""; 0], "seed {seed}");
        assert!(
            state.worst_of_group <= 1,
            "seed {seed}: {} pods of a group were restarting at once",
            state.worst_of_group
        );
    }
}

#[tokio::test]
async fn any_history_of_masters_and_slaves_ends_as_asked() {
    let spec = |mode: &str, replicas: i32, config: Value, tag: &str| {
        json!({"mode": mode, "nameServer": {"replicas": 1}, "image": {"tag": tag},
            "broker": {"groups": 2, "replicasPerGroup": replicas, "config": config}})
    };
    any_history_ends_as_asked(&[
        spec("multi-master", 1, json!({}), "1.0"),
        spec("2m-2s-async", 2, json!({}), "1.0"),
        spec("2m-2s-async", 3, json!({"fileReservedTime": 48}), "1.0"),
        spec(
            "2m-2s-sync",
            2,
            json!({"flushDiskType": "SYNC_FLUSH"}),
            "1.0",
        ),
        spec("2m-2s-sync", 3, json!({}), "2.0"),
        spec("multi-master", 1, json!({"traceOn": false}), "2.0"),
    ])
    .await;
}

#[tokio::test]
async fn any_history_of_members_ends_as_asked() {
    let spec = |replicas: i32, config: Value, tag: &str| {
        json!({"mode": "dledger", "nameServer": {"replicas": 1}, "image": {"tag": tag},
            "broker": {"replicasPerGroup": replicas, "config": config}})
    };
    any_history_ends_as_asked(&[
        spec(3, json!({}), "1.0"),
        spec(5, json!({}), "1.0"),
        spec(3, json!({"flushDiskType": "SYNC_FLUSH"}), "1.0"),
        spec(5, json!({"fileReservedTime": 48}), "2.0"),
        spec(3, json!({}), "2.0"),
    ])
    .await;
}

#[tokio::test]
async fn a_master_that_misses_status_queries_is_still_restarted_after_its_slave() {
    let (fake, context) = running(with_slaves("2m-2s-sync")).await;
    fake.state().silent.insert("demo-broker-0-0".to_owned());
    let mut spec = with_slaves("2m-2s-sync");
    spec["broker"] = json!({"config": {"flushDiskType": "SYNC_FLUSH"}});
    fake.user_applies("demo", spec);
    for _ in 0..10 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    assert_eq!(restarts(&fake), [""; 0]);
    assert_eq!(
        condition(&fake, "demo", "Progressing").2,
        "3 pods to restart; waiting: demo-broker-0-0 is ready but does not answer the operator"
    );

    fake.state().silent.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(
        restarts(&fake),
        [
            "demo-broker-0-1",
            "demo-broker-0-0",
            "demo-broker-1-1",
            "demo-broker-1-0"
        ]
    );
}

/// Sets the start time of each wait in the cluster's status to a date far in the past.
fn backdate_waits(fake: &FakeKube, name: &str) {
    fake.edit("rocketclusters", name, |object| {
        for wait in object["status"]["waiting"].as_array_mut().unwrap() {
            wait["since"] = json!("2020-01-01T00:00:00Z");
        }
    });
}

#[tokio::test]
async fn the_reason_why_kubernetes_cannot_create_a_pod_is_reported() {
    let fake = FakeKube::default();
    let detail = "pods \"x\" is forbidden: violates PodSecurity \"restricted:latest\"";
    for set in ["demo-broker-1", "demo-namesrv"] {
        fake.state()
            .no_pods
            .insert(set.to_owned(), detail.to_owned());
    }

    fake.user_applies("demo", multi_master());
    let context = fake.context();
    for _ in 0..3 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");

    backdate_waits(&fake, "demo");
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!((truth.as_str(), reason.as_str()), ("True", "FailedCreate"));
    assert!(
        message.contains(&format!("demo-broker-1-0 is being created: {detail}")),
        "{message}"
    );
    assert!(
        message.contains(&format!("demo-namesrv-0 is being created: {detail}")),
        "{message}"
    );

    fake.state().no_pods.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
    assert!(fake.get("rocketclusters", "demo").unwrap()["status"]["waiting"].is_null());
}

#[tokio::test]
async fn the_default_number_of_groups_is_only_in_the_status() {
    for (mode, groups) in [("single-master", 1), ("2m-2s-sync", 2), ("dledger", 1)] {
        let (fake, _) = running(json!({"mode": mode})).await;
        let object = fake.get("rocketclusters", "demo").unwrap();
        assert_eq!(object["spec"], json!({"mode": mode}));
        assert_eq!(object["status"]["groups"], groups, "{mode}");
    }
}

/// Returns the context of an operator whose default images have this tag. Each tag stands for a
/// different operator version.
fn version(fake: &FakeKube, tag: &str) -> Arc<ReconcileContext> {
    fake.context_of(OperatorDefaults {
        tag: tag.to_owned(),
        ..OperatorDefaults::default()
    })
}

const SHOPS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Starts five clusters under version 1 of the operator.
async fn five_clusters() -> FakeKube {
    let fake = FakeKube::default();
    let context = version(&fake, "1");
    for name in SHOPS {
        fake.user_applies(name, json!({"mode": "single-master"}));
        converge(&fake, &context, name).await;
    }
    fake.state().writes.clear();
    fake.state().worst = 0;
    fake
}

/// Reconciles all clusters `rounds` times.
async fn reconcile_all(fake: &FakeKube, context: &Arc<ReconcileContext>, rounds: usize) {
    for _ in 0..rounds {
        // Reconcile the clusters in reverse order, to show that the order of their updates does not
        // depend on the order of the reconciles.
        for name in SHOPS.iter().rev() {
            reconcile_once(fake, context, name).await.unwrap();
        }
        fake.tick();
    }
}

fn tags(fake: &FakeKube) -> Vec<String> {
    let pods = fake.names("pods");
    let image = |pod: &String| {
        let pod = fake.get("pods", pod).unwrap();
        pod["spec"]["containers"][0]["image"]
            .as_str()
            .unwrap()
            .rsplit(':')
            .next()
            .unwrap()
            .to_owned()
    };
    pods.iter().map(image).collect()
}

#[tokio::test]
async fn a_new_version_of_the_operator_updates_one_cluster_after_the_other() {
    let fake = five_clusters().await;
    reconcile_all(&fake, &version(&fake, "1"), 3).await;
    assert_eq!(restarts(&fake), [""; 0]);
    reconcile_all(&fake, &version(&fake, "2"), 60).await;
    let expected: Vec<String> = SHOPS
        .iter()
        .flat_map(|name| [format!("{name}-namesrv-0"), format!("{name}-broker-0-0")])
        .collect();
    assert_eq!(restarts(&fake), expected);
    assert_eq!(fake.state().worst, 1);
    assert_eq!(tags(&fake), ["2"; 10]);
    for name in SHOPS {
        assert_eq!(condition(&fake, name, "UpdatePending").1, "UpToDate");
        assert_eq!(
            fake.get("rocketclusters", name).unwrap()["status"]["version"],
            "2"
        );
    }
}

#[tokio::test]
async fn an_update_that_gets_stuck_stops_at_the_first_cluster() {
    let fake = five_clusters().await;
    let bad = version(&fake, "bad");
    reconcile_all(&fake, &bad, 20).await;
    assert_eq!(restarts(&fake), [""; 0]);
    assert_eq!(condition(&fake, "a", "Degraded").1, "ImageCheckFailed");
    assert_eq!(condition(&fake, "a", "UpdatePending").1, "Updating");

    let (truth, reason, message) = condition(&fake, "b", "UpdatePending");
    assert_eq!((truth.as_str(), reason.as_str()), ("True", "WaitsForTurn"));
    assert_eq!(
        message,
        "the pods keep the settings of operator 1 until their update to bad: shop/a is being updated"
    );
    assert_eq!(condition(&fake, "b", "Ready").0, "True");

    // The next operator version passes the image check, but its pods crash. So the update is rolled
    // back.
    reconcile_all(&fake, &version(&fake, "crashes"), 14).await;
    assert_eq!(condition(&fake, "a", "Degraded").1, "RolledBack");
    assert_eq!(condition(&fake, "a", "Available").0, "True");
    assert_eq!(condition(&fake, "b", "UpdatePending").1, "WaitsForTurn");

    // The user returns to the previous version.
    reconcile_all(&fake, &version(&fake, "1"), 20).await;
    assert_eq!(restarts(&fake), ["a-namesrv-0", "a-namesrv-0"]);
    assert_eq!(tags(&fake), ["1"; 10]);
}

#[tokio::test]
async fn a_cluster_waits_for_its_update_policy_without_blocking_others() {
    let fake = five_clusters().await;
    let spec = |updates: Value| json!({"mode": "single-master", "updates": updates});
    fake.user_applies("a", spec(json!({"policy": "Manual"})));

    // A maintenance window that opens for an hour, half a day from now.
    let later = status::now().0.as_second() / 3_600 % 24 + 12;
    let window = json!({"start": format!("{:02}:00", later % 24), "duration": "1h"});
    fake.user_applies("b", spec(json!({"maintenanceWindows": [window]})));
    fake.user_applies("c", json!({"mode": "single-master", "paused": true}));
    let context = version(&fake, "2");
    reconcile_all(&fake, &context, 40).await;
    assert_eq!(
        restarts(&fake),
        ["d-namesrv-0", "d-broker-0-0", "e-namesrv-0", "e-broker-0-0"]
    );

    let reason = |name: &str| condition(&fake, name, "UpdatePending").1;
    assert_eq!(
        ["a", "b", "c"].map(reason),
        ["Manual", "OutsideMaintenanceWindow", "Paused"]
    );

    // The user requests the update.
    fake.edit("rocketclusters", "a", |o| {
        o["metadata"]["annotations"] = json!({"rocketcluster.io/update-to": "2"})
    });
    reconcile_all(&fake, &context, 20).await;
    assert_eq!(restarts(&fake)[4..], ["a-namesrv-0", "a-broker-0-0"]);
    assert_eq!(condition(&fake, "a", "UpdatePending").1, "UpToDate");
}

#[tokio::test]
async fn while_an_update_waits_changes_of_the_spec_and_manual_changes_are_handled_as_always() {
    let (fake, _) = running(json!({"mode": "2m-2s-async", "updates": {"policy": "Manual"}})).await;
    let spec = |broker: Value| json!({"mode": "2m-2s-async", "updates": {"policy": "Manual"}, "broker": broker});
    let context = version(&fake, "2");
    converge(&fake, &context, "demo").await;
    let waiting = fake.normalized_objects();
    assert_eq!(restarts(&fake), [""; 0]);

    // Manual changes are reverted, even though this operator version would build a different
    // template.
    let fields = json!({"f:spec": {"f:hostNetwork": {}}});
    edit_template(&fake, "demo-broker-0", fields, |template| {
        template["spec"]["hostNetwork"] = json!(true);
    });
    converge(&fake, &context, "demo").await;

    let without_managers = |mut all: BTreeMap<String, Value>| {
        let set = all.get_mut("statefulsets/demo-broker-0").unwrap();
        set["metadata"]
            .as_object_mut()
            .unwrap()
            .remove("managedFields");
        all
    };
    assert_eq!(
        without_managers(fake.normalized_objects()),
        without_managers(waiting)
    );

    // Adding replicas and changing dynamic config keys restarts nothing.
    let config = json!({"fileReservedTime": 48});
    fake.user_applies(
        "demo",
        spec(json!({"replicasPerGroup": 3, "config": config})),
    );
    converge(&fake, &context, "demo").await;
    assert_eq!(
        fake.state().values["demo-broker-1-1"]["fileReservedTime"],
        "48"
    );
    assert!(fake.get("pods", "demo-broker-1-2").is_some());

    fake.user_applies("demo", spec(json!({"config": config})));
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.get("pods", "demo-broker-1-2"), None);
    assert_eq!(restarts(&fake), [""; 0]);

    // The brokers must restart for this config change anyway, so they also get the new version. The
    // name servers do not restart, and keep their version.
    let config = json!({"flushDiskType": "SYNC_FLUSH"});
    fake.user_applies("demo", spec(json!({"config": config})));
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake).len(), 4);
    assert_eq!(tags(&fake)[..4], ["2"; 4]);
    assert_ne!(tags(&fake)[4..], ["2"; 2]);
    assert_eq!(condition(&fake, "demo", "UpdatePending").1, "Manual");
}

/// Returns the cluster's status according to kstatus, the rules by which Flux, `helm --wait` and
/// other tools judge any object.
fn kstatus(fake: &FakeKube, name: &str) -> &'static str {
    let object = fake.get("rocketclusters", name).unwrap();
    if object["status"]["observedGeneration"] != object["metadata"]["generation"] {
        return "InProgress";
    }
    let conditions = object["status"]["conditions"].as_array().unwrap();
    for condition in conditions {
        match (condition["type"].as_str(), condition["status"].as_str()) {
            (Some("Reconciling"), Some("True")) => return "InProgress",
            (Some("Stalled"), Some("True")) => return "Failed",
            _ => {}
        }
    }

    // If the `Ready` condition were missing, the deployment tools would not wait at all.
    let ready = conditions.iter().find(|c| c["type"] == "Ready").unwrap();
    if ready["status"] == "True" {
        "Current"
    } else {
        "InProgress"
    }
}

#[tokio::test]
async fn deployment_tools_see_when_a_change_is_done_or_has_failed() {
    let fake = FakeKube::default();
    let context = fake.context();
    fake.user_applies("demo", multi_master());
    assert_eq!(kstatus(&fake, "demo"), "InProgress");
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(kstatus(&fake, "demo"), "InProgress");

    converge(&fake, &context, "demo").await;
    assert_eq!(kstatus(&fake, "demo"), "Current");
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "image": {"tag": "2.0"}}),
    );
    while restarts(&fake).len() < 4 || !fake.all_are_ready() {
        assert_eq!(kstatus(&fake, "demo"), "InProgress");
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    converge(&fake, &context, "demo").await;
    assert_eq!(kstatus(&fake, "demo"), "Current");
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"config": {"brokerId": 7}}}),
    );
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(kstatus(&fake, "demo"), "Failed");

    fake.user_applies("demo", dledger(json!({})));
    // Reconcile twice, because the first reconcile changes the spec again by writing the default
    // number of groups.
    for _ in 0..2 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
    }
    assert_eq!(kstatus(&fake, "demo"), "Failed");
}

#[tokio::test]
async fn a_planned_roll_keeps_the_cluster_available_and_writes_no_warning() {
    for spec in [
        multi_master(),
        with_slaves("2m-2s-sync"),
        dledger(json!({})),
    ] {
        let mut spec = spec;
        spec["nameServer"] = json!({"replicas": 2});
        let (fake, context) = running(spec.clone()).await;
        let mut next = spec.clone();
        next["image"] = json!({"tag": "2.0"});
        fake.user_applies("demo", next);
        let pods = fake.names("pods").len();

        while restarts(&fake).len() < pods || !fake.all_are_ready() {
            reconcile_once(&fake, &context, "demo").await.unwrap();
            assert_eq!(condition(&fake, "demo", "Ready").0, "False", "{spec}");
            let (truth, _, message) = condition(&fake, "demo", "Available");
            assert_eq!(truth, "True", "{spec}: {message}");
            fake.tick();
        }

        converge(&fake, &context, "demo").await;
        assert_eq!(fake.state().warnings, [""; 0], "{spec}");

        // Outside a planned restart, a missing pod is reported and causes a warning.
        fake.remove("pods", "demo-broker-0-0");
        reconcile_once(&fake, &context, "demo").await.unwrap();
        assert_eq!(condition(&fake, "demo", "Ready").1, "BrokersNotRegistered");
        assert_eq!(fake.state().warnings.len(), 1, "{spec}");
    }
}

#[tokio::test]
async fn a_cluster_is_neither_ready_nor_available_while_its_only_master_restarts() {
    let (fake, context) = running(json!({"mode": "single-master"})).await;
    annotate(
        &fake,
        "demo-broker-0-0",
        "rocketcluster.io/restart",
        "in-turn",
    );

    // The first reconcile evicts the pod, and the second finds it missing.
    for _ in 0..2 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        assert_eq!(restarts(&fake), ["demo-broker-0-0"]);
        for kind in ["Ready", "Available"] {
            assert_eq!(condition(&fake, "demo", kind).0, "False", "{kind}");
        }
    }

    converge(&fake, &context, "demo").await;
    assert_eq!(kstatus(&fake, "demo"), "Current");
    assert_eq!(condition(&fake, "demo", "Available").0, "True");
    assert_eq!(fake.state().warnings, [""; 0]);
}

#[tokio::test]
async fn objects_without_an_owner_are_adopted_by_the_next_cluster_of_the_same_name() {
    let (fake, context) = running(multi_master()).await;
    let before = fake.normalized_objects();
    let pods = fake
        .names("pods")
        .into_iter()
        .map(|pod| fake.get("pods", &pod))
        .collect::<Vec<_>>();

    // `kubectl delete --cascade=orphan`
    fake.remove("rocketclusters", "demo");
    for plural in [
        "statefulsets",
        "services",
        "configmaps",
        "serviceaccounts",
        "poddisruptionbudgets",
    ] {
        for name in fake.names(plural) {
            fake.edit(plural, &name, |object| {
                object["metadata"]
                    .as_object_mut()
                    .unwrap()
                    .remove("ownerReferences");
            });
        }
    }

    // A copy that somebody made of one of our objects must not be adopted.
    let mut copy = fake.get("configmaps", "demo-namesrv").unwrap();
    copy["metadata"]["name"] = json!("my-copy");
    fake.insert("configmaps", copy);
    fake.user_applies("demo", multi_master());
    converge(&fake, &context, "demo").await;
    assert!(fake.get("configmaps", "my-copy").is_some());

    fake.remove("configmaps", "my-copy");
    assert_eq!(fake.normalized_objects(), before);
    let now = fake
        .names("pods")
        .into_iter()
        .map(|pod| fake.get("pods", &pod))
        .collect::<Vec<_>>();
    assert_eq!(now, pods);
}

#[tokio::test]
async fn a_hibernated_cluster_keeps_volumes_and_sizes_and_wakes_up_as_it_was() {
    for mode in ["2m-2s-sync", "dledger"] {
        let storage = json!({"size": "20Gi", "whenScaled": "Delete"});
        let spec = |sleeps: bool| json!({"mode": mode, "hibernated": sleeps, "broker": {"storage": storage}});
        let (fake, context) = running(spec(false)).await;
        let before = fake.normalized_objects();
        fake.user_applies("demo", spec(true));
        converge(&fake, &context, "demo").await;
        assert_eq!(fake.names("pods"), [""; 0]);
        for name in fake.names("statefulsets") {
            let set = fake.get("statefulsets", &name).unwrap();
            let policy = &set["spec"]["persistentVolumeClaimRetentionPolicy"];
            assert_eq!(policy["whenScaled"], "Retain", "{name}");
        }

        assert_eq!(
            fake.names("services").len(),
            before.keys().filter(|k| k.starts_with("services/")).count()
        );
        assert_eq!(condition(&fake, "demo", "Progressing").1, "Hibernated");
        assert_eq!(kstatus(&fake, "demo"), "Current");

        let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
        assert_eq!(
            status["overrides"],
            json!(["the cluster is hibernated: no pod runs"])
        );

        fake.user_applies("demo", spec(false));
        converge(&fake, &context, "demo").await;
        assert_eq!(fake.normalized_objects(), before);
        assert_eq!(restarts(&fake), [""; 0]);
    }
}

#[tokio::test]
async fn a_fenced_broker_takes_no_new_messages_until_it_is_released() {
    let (fake, context) = running(dledger(json!({}))).await;
    assert_eq!(
        fake.state().elected["demo-broker-0"].leader.as_deref(),
        Some("n0")
    );

    fake.user_applies("demo", dledger(json!({"fenced": ["demo-broker-0-0"]})));
    converge(&fake, &context, "demo").await;
    let permission = |pod: &str| fake.state().values[pod]["brokerPermission"].clone();
    assert_eq!(permission("demo-broker-0-0"), "4");
    // The fenced broker hands over its leadership, so the group still accepts messages.
    assert_ne!(
        fake.state().elected["demo-broker-0"].leader.as_deref(),
        Some("n0")
    );

    // The broker is still fenced after a restart.
    fake.remove("pods", "demo-broker-0-0");
    converge(&fake, &context, "demo").await;
    assert_eq!(permission("demo-broker-0-0"), "4");
    assert_eq!(permission("demo-broker-0-1"), "6");

    let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
    assert_eq!(
        status["overrides"],
        json!(["demo-broker-0-0 is fenced: it takes no new messages"])
    );

    fake.user_applies("demo", dledger(json!({})));
    converge(&fake, &context, "demo").await;
    assert_eq!(permission("demo-broker-0-0"), "6");
    assert_eq!(restarts(&fake), [""; 0]);
}

fn annotate(fake: &FakeKube, pod: &str, name: &str, value: &str) {
    fake.edit("pods", pod, |pod| {
        pod["metadata"]["annotations"][name] = json!(value)
    });
}

#[tokio::test]
async fn one_pod_is_restarted_on_request() {
    let (fake, context) = running(with_slaves("2m-2s-sync")).await;
    annotate(
        &fake,
        "demo-broker-1-0",
        "rocketcluster.io/restart",
        "in-turn",
    );
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), ["demo-broker-1-0"]);

    // A requested restart waits while another pod is unhealthy, unless the user asks for an
    // immediate restart.
    fake.state()
        .lag
        .insert("demo-broker-0-1".to_owned(), 1 << 40);
    annotate(
        &fake,
        "demo-broker-1-0",
        "rocketcluster.io/restart",
        "in-turn",
    );
    for _ in 0..5 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    assert_eq!(restarts(&fake).len(), 1);
    annotate(&fake, "demo-broker-1-0", "rocketcluster.io/restart", "now");
    for _ in 0..5 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    assert_eq!(restarts(&fake), ["demo-broker-1-0", "demo-broker-1-0"]);
}

const REBUILD: &str = "rocketcluster.io/rebuild";

/// The uid of each broker's volume claim.
fn claims(fake: &FakeKube) -> BTreeMap<String, Value> {
    let uid = |name: String| {
        let claim = fake.get("persistentvolumeclaims", &name).unwrap();
        (name, claim["metadata"]["uid"].clone())
    };
    fake.names("persistentvolumeclaims")
        .into_iter()
        .filter(|name| name.contains("-broker-"))
        .map(uid)
        .collect()
}

/// Crashes the operator before or after each of its calls during a rebuild. In every case, the
/// broker must get exactly one new volume.
#[tokio::test]
async fn a_replica_is_rebuilt_exactly_once_whenever_the_operator_dies() {
    for (spec, when) in [
        (with_slaves("2m-2s-sync"), CrashPoint::Before),
        (dledger(json!({})), CrashPoint::After),
        (dledger(json!({})), CrashPoint::Before),
        (with_slaves("2m-2s-sync"), CrashPoint::After),
    ] {
        for call in 1..=5 {
            let (fake, context) = running(spec.clone()).await;
            let before = claims(&fake);
            annotate(&fake, "demo-broker-0-1", REBUILD, "true");
            fake.crash_after(call, when);
            for _ in 0..3 {
                let _ = reconcile_once(&fake, &context, "demo").await;
                fake.tick();
            }
            fake.state().crash = None;
            converge(&fake, &fake.context(), "demo").await;
            let after = claims(&fake);
            let new: Vec<&String> = after
                .iter()
                .filter(|(name, uid)| before[*name] != **uid)
                .map(|(name, _)| name)
                .collect();
            assert_eq!(new, ["data-demo-broker-0-1"], "{when:?} {call}");
            assert_eq!(restarts(&fake), ["demo-broker-0-1"], "{when:?} {call}");
            assert_eq!(fake.state().violations, [""; 0]);
            assert_eq!(condition(&fake, "demo", "Ready").0, "True");
        }
    }
}

#[tokio::test]
async fn a_volume_that_others_need_is_kept_and_the_status_says_why() {
    let copies = |fake: &FakeKube| {
        let mut state = fake.state();
        state.lag.insert("demo-broker-0-2".to_owned(), 1 << 40);
    };
    let nothing = |_: &FakeKube| {};
    let three = json!({"mode": "2m-2s-async", "nameServer": {"replicas": 1}, "broker": {"replicasPerGroup": 3}});

    for (spec, pod, meanwhile, why) in [
        (
            multi_master(),
            "demo-broker-0-0",
            &nothing as &dyn Fn(&FakeKube),
            "it has the only copy of the messages of broker-0",
        ),
        (
            with_slaves("2m-2s-sync"),
            "demo-broker-1-0",
            &nothing,
            "it is the master of broker-1",
        ),
        (
            dledger(json!({})),
            "demo-broker-0-0",
            &nothing,
            "it is the leader of broker-0; `kubectl rocket drain demo-broker-0-0`",
        ),
        (
            three,
            "demo-broker-0-1",
            &copies,
            "demo-broker-0-2 has not caught up",
        ),
        (
            multi_master(),
            "demo-namesrv-0",
            &nothing,
            "a name server copies nothing",
        ),
    ] {
        let (fake, context) = running(spec).await;
        let before = claims(&fake);
        meanwhile(&fake);
        annotate(&fake, pod, REBUILD, "true");
        for _ in 0..5 {
            reconcile_once(&fake, &context, "demo").await.unwrap();
            fake.tick();
        }
        let (truth, reason, message) = condition(&fake, "demo", "Degraded");
        assert_eq!(
            (truth.as_str(), reason.as_str()),
            ("True", "RebuildRefused")
        );
        assert!(
            message.starts_with(&format!("{pod} keeps its volume: {why}")),
            "{message}"
        );

        let told = fake.state().warnings.clone();
        let refusals = told.iter().filter(|t| t.starts_with("RebuildRefused: "));
        assert_eq!(refusals.count(), 1, "{told:?}");
        // The spec itself has been applied, so deployment tools must not see the refused rebuild as
        // a failure.
        assert_ne!(kstatus(&fake, "demo"), "Failed");
        assert_eq!((restarts(&fake), claims(&fake)), (Vec::new(), before));
    }
}

#[tokio::test]
async fn a_rolling_restart_continues_past_an_ignored_pod() {
    let (fake, context) = running(with_slaves("2m-2s-async")).await;
    fake.state().silent.insert("demo-broker-0-1".to_owned());
    let mut spec = with_slaves("2m-2s-async");
    spec["image"] = json!({"tag": "2.0"});
    fake.user_applies("demo", spec);
    for _ in 0..10 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    assert_eq!(restarts(&fake), [""; 0]);

    annotate(&fake, "demo-broker-0-1", "rocketcluster.io/ignore", "true");
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
    assert_eq!(
        status["overrides"],
        json!(["rolling restarts do not wait for demo-broker-0-1"])
    );

    fake.tick();
    for _ in 0..10 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    // The restart replaced the ignored pod. The new pod lacks the `ignore` annotation, so it is no
    // longer ignored.
    assert_eq!(restarts(&fake), ["demo-namesrv-0", "demo-broker-0-1"]);

    fake.state().silent.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake).len(), 5);
}

#[tokio::test]
async fn name_servers_learn_the_addresses_for_external_clients() {
    let fake = FakeKube::default();
    let listeners = json!([
        {"name": "external", "type": "NodePort", "firstPort": 30000, "host": "mq.example.org"},
        {"name": "vpn", "type": "ClusterIP", "host": "{name}.vpn"},
    ]);
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "listeners": listeners}),
    );
    let context = fake.context();
    converge(&fake, &context, "demo").await;
    let status = fake.get("rocketclusters", "demo").unwrap()["status"].take();
    assert_eq!(
        status["listeners"],
        json!([
            {"name": "external", "nameServers": "mq.example.org:30000", "grpc": "mq.example.org:30002"},
            {"name": "vpn", "nameServers": "demo-namesrv.vpn:9876", "grpc": "demo-broker-0-0.vpn:8081"},
        ])
    );
    let mut wanted = BTreeMap::new();
    for (broker, port) in status["brokers"]
        .as_array()
        .unwrap()
        .iter()
        .zip([30_003, 30_012])
    {
        let own = broker["address"].as_str().unwrap();
        let pod = broker["pod"].as_str().unwrap();
        for (listener, host, main, grpc) in [
            ("external", "mq.example.org".to_owned(), port, port - 1),
            ("vpn", format!("{pod}.vpn"), 10_911, 8_081),
        ] {
            assert_eq!(
                broker["listenerAddresses"][listener],
                format!("{host}:{main}")
            );
            let key = format!("{listener}/{own}");
            wanted.insert(key.replace(":10911", ":8081"), format!("{host}:{grpc}"));
            wanted.insert(key, format!("{host}:{main}"));
        }
    }
    let announced = fake.state().announced.clone();
    assert_eq!(announced.len(), 2);
    assert!(
        announced.values().all(|table| *table == wanted),
        "{announced:?}"
    );
    let service = fake.get("services", "demo-broker-1-0-external").unwrap();
    let ports: Vec<&Value> = service["spec"]["ports"]
        .as_array()
        .unwrap()
        .iter()
        .map(|p| &p["nodePort"])
        .collect();
    assert_eq!(ports, [&json!(30012), &json!(30010), &json!(30011)]);

    fake.user_applies("demo", json!({"mode": "multi-master"}));
    converge(&fake, &context, "demo").await;
    assert!(fake.get("services", "demo-broker-1-0-external").is_none());
}

fn sized(size: &str) -> Value {
    json!({"mode": "2m-2s-async", "broker": {"groups": 1, "storage": {"size": size, "whenDeleted": "Delete"}}})
}

/// The size of each broker's volume, and the uids of the pods.
fn volumes(fake: &FakeKube) -> (Vec<String>, Vec<Value>) {
    let brokers = ["demo-broker-0-0", "demo-broker-0-1"];
    let size = |pod: &&str| {
        let claim = fake
            .get("persistentvolumeclaims", &format!("data-{pod}"))
            .unwrap();
        claim["status"]["capacity"]["storage"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let uid = |pod: &&str| fake.get("pods", pod).unwrap()["metadata"]["uid"].take();
    (
        brokers.iter().map(size).collect(),
        brokers.iter().map(uid).collect(),
    )
}

fn template_size(fake: &FakeKube) -> Value {
    let set = fake.get("statefulsets", "demo-broker-0").unwrap();
    set["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"].clone()
}

/// Crashes the operator before or after each of its calls during a volume resize. In every case,
/// the volumes must grow, and no pod may restart.
#[tokio::test]
async fn volumes_grow_whenever_the_operator_dies() {
    for when in [CrashPoint::Before, CrashPoint::After] {
        for call in 1..=6 {
            let (fake, context) = running(sized("1Gi")).await;
            let (before, pods) = volumes(&fake);
            assert_eq!(before, ["1Gi", "1Gi"]);
            fake.user_applies("demo", sized("2Gi"));
            fake.crash_after(call, when);
            for _ in 0..6 {
                let _ = reconcile_once(&fake, &context, "demo").await;
                fake.tick();
            }
            fake.state().crash = None;
            converge(&fake, &fake.context(), "demo").await;
            assert_eq!(
                volumes(&fake),
                (vec!["2Gi".to_owned(); 2], pods),
                "{when:?} {call}"
            );
            assert_eq!(template_size(&fake), "2Gi");
            assert_eq!(fake.state().violations, [""; 0]);
        }
    }
}

#[tokio::test]
async fn an_offline_file_system_resize_causes_one_restart() {
    let (fake, context) = running(sized("1Gi")).await;
    fake.user_applies("demo", sized("2Gi"));
    reconcile_once(&fake, &context, "demo").await.unwrap();
    fake.tick();
    let pod = "demo-broker-0-1";
    let claim = "data-demo-broker-0-1";
    let long_ago = "2026-01-01T00:00:00Z";
    let now = json!(status::now());

    let is_pending = async |created: &str, since: &Value| {
        fake.edit("pods", pod, |o| {
            o["metadata"]["creationTimestamp"] = json!(created)
        });
        fake.edit("persistentvolumeclaims", claim, |o| {
            let pending = json!({"type": "FileSystemResizePending", "status": "True", "lastTransitionTime": since});
            o["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}, "conditions": [pending]});
        });
        reconcile_once(&fake, &context, "demo").await.unwrap();
        assert_eq!(template_size(&fake), "1Gi", "it does not count as grown");
        restarts(&fake)
    };

    // No restart is needed in two cases: the kubelet may still resize the file system by itself, or
    // the pod has already mounted the grown volume.
    assert_eq!(is_pending(long_ago, &now).await, [""; 0]);
    assert_eq!(
        is_pending("2026-01-02T00:00:00Z", &json!(long_ago)).await,
        [""; 0]
    );
    assert_eq!(
        is_pending("2025-01-01T00:00:00Z", &json!(long_ago)).await,
        [pod]
    );

    converge(&fake, &context, "demo").await;
    assert_eq!(template_size(&fake), "2Gi");
    assert_eq!(restarts(&fake), [pod]);
}

#[tokio::test]
async fn claims_follow_the_labels_of_the_spec_and_keep_those_of_others() {
    let with = |labels: Value| json!({"mode": "single-master", "labels": labels});
    let (fake, context) = running(with(json!({"team": "shop", "tier": "gold"}))).await;
    let claim = "data-demo-broker-0-0";
    let labels = || fake.get("persistentvolumeclaims", claim).unwrap()["metadata"]["labels"].take();
    assert_eq!(labels()["tier"], "gold");
    fake.edit("persistentvolumeclaims", claim, |o| {
        o["metadata"]["labels"]["backup"] = json!("daily")
    });
    fake.user_applies("demo", with(json!({"team": "sales"})));
    converge(&fake, &context, "demo").await;
    let now = labels();
    assert_eq!(
        [&now["team"], &now["tier"], &now["backup"]],
        [&json!("sales"), &Value::Null, &json!("daily")]
    );
}

#[tokio::test]
async fn a_size_that_is_refused_is_named_and_can_be_lowered() {
    let (fake, context) = running(sized("1Gi")).await;
    fake.state().no_growth = true;
    fake.user_applies("demo", sized("2Gi"));
    for _ in 0..4 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(
        (truth.as_str(), reason.as_str()),
        ("True", "VolumeNotGrown")
    );
    assert!(
        message.contains(
            "data-demo-broker-0-0 cannot grow to 2Gi: the storage class does not allow it"
        ),
        "{message}"
    );
    assert_eq!(
        fake.get("rocketclusters", "demo").unwrap()["status"]["brokerVolumeSize"],
        "1Gi"
    );

    fake.user_applies("demo", sized("1Gi"));
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
}

#[tokio::test]
async fn the_console_is_created_kept_and_deleted_with_its_spec_field() {
    let (fake, context) = running(multi_master()).await;
    let before = fake.normalized_objects();
    let with = |console: Value| json!({"mode": "multi-master", "console": console});
    fake.user_applies("demo", with(json!({"ingress": {"host": "mq.example.org"}})));
    converge(&fake, &context, "demo").await;
    let told = |fake: &FakeKube| fake.get("rocketclusters", "demo").unwrap()["status"].clone();
    assert_eq!(
        told(&fake)["console"],
        json!({"ready": true, "address": "http://demo-console.shop.svc:8090/", "externalAddress": "http://mq.example.org/"})
    );
    assert_eq!(fake.names("ingresses"), ["demo-console"]);

    let there = fake.normalized_objects();
    fake.edit("ingresses", "demo-console", |o| {
        o["spec"]["rules"][0]["host"] = json!("evil.example.org")
    });
    fake.edit("deployments", "demo-console", |o| {
        o["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["--allow-changes"])
    });
    fake.remove("services", "demo-console");
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.normalized_objects(), there);

    fake.user_applies("demo", multi_master());
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.normalized_objects(), before);
    assert_eq!(told(&fake)["console"], Value::Null);
    assert_eq!(restarts(&fake), [""; 0]);
}

#[tokio::test]
async fn a_rejected_ingress_does_not_block_broker_restarts() {
    let (fake, context) = running(multi_master()).await;
    let refusal = "admission webhook denied the request: host is in use";
    fake.state().refuses_ingresses = Some(refusal.to_owned());
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "console": {"ingress": {}}, "broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}),
    );
    for _ in 0..20 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }

    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(
        (truth.as_str(), reason.as_str()),
        ("True", "ConsoleRefused")
    );
    assert!(message.contains(refusal), "{message}");

    fake.state().refuses_ingresses = None;
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
}
