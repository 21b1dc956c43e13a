//! Tests of clusters in which the name servers elect the masters.

use super::*;

const PODS: [&str; 2] = ["demo-broker-0-0", "demo-broker-0-1"];

fn spec(groups: i32, failover: Value) -> Value {
    json!({"mode": "2m-2s-sync", "broker": {"groups": groups, "failover": failover}})
}

async fn change(fake: &FakeKube, context: &Arc<ReconcileContext>, spec: Value) -> Vec<String> {
    fake.state().events.clear();
    fake.user_applies("demo", spec);
    converge(fake, context, "demo").await;
    let state = fake.state();
    assert_eq!(state.violations, [""; 0]);
    let steps = state.events.iter().filter_map(|event| {
        let (reason, note) = event.split_once(": ")?;
        let what = note.split(':').next()?.replace("demo-", "");
        ["RestartingPod", "Switchover", "ChangingMembers"]
            .contains(&reason)
            .then_some(what)
    });
    steps.collect()
}

fn group_status(fake: &FakeKube) -> Value {
    fake.get("rocketclusters", "demo").unwrap()["status"]["brokerGroups"][0].take()
}

async fn lose(fake: &FakeKube, context: &Arc<ReconcileContext>, pod: &str) {
    let why = "no room".to_owned();
    fake.state().no_pods.insert("demo-broker-0".to_owned(), why);
    fake.remove("pods", pod);
    fake.tick();
    reconcile_once(fake, context, "demo").await.unwrap();
}

/// Moves the start time of every wait in the cluster's status 15 s into the past, and reconciles
/// once. Returns the reason and message of the condition `Degraded`.
async fn degraded_later(fake: &FakeKube, context: &Arc<ReconcileContext>) -> (String, String) {
    let since = status::now().0 - Duration::from_secs(15);
    fake.edit("rocketclusters", "demo", |cluster| {
        for wait in cluster["status"]["waiting"].as_array_mut().unwrap() {
            wait["since"] = json!(since.to_string());
        }
    });
    reconcile_once(fake, context, "demo").await.unwrap();
    let (_, reason, message) = condition(fake, "demo", "Degraded");
    (reason, message)
}

#[tokio::test]
async fn failover_is_turned_on_and_off_group_by_group() {
    let (fake, context) = running(spec(2, Value::Null)).await;
    let before = fake.normalized_objects();
    assert_eq!(
        change(&fake, &context, spec(2, json!({}))).await,
        [
            "namesrv-1",
            "namesrv-0",
            "broker-0-1",
            "broker-0-0",
            "broker-1-1",
            "broker-1-0"
        ]
        .map(|pod| format!("restarting {pod}"))
    );
    assert_eq!(group_status(&fake)["inSyncSet"], json!(PODS));

    fake.remove("pods", PODS[0]);
    fake.tick();
    converge(&fake, &context, "demo").await;
    assert_eq!(group_status(&fake)["master"], PODS[1]);
    let mut steps = change(&fake, &context, spec(2, Value::Null)).await;
    steps.retain(|step| !step.contains("forgotten"));
    assert_eq!(
        steps,
        [
            "broker-0 hands over to broker-0-0",
            "restarting broker-0-1",
            "restarting broker-0-0",
            "restarting broker-1-1",
            "restarting broker-1-0",
            "restarting namesrv-1",
            "restarting namesrv-0",
        ]
    );
    assert_eq!(fake.normalized_objects(), before);
    // Enable failover again. The in-sync sets from the last time that failover was enabled still
    // exist, and must be ignored.
    change(&fake, &context, spec(2, json!({}))).await;
    assert_eq!(group_status(&fake)["lastElection"]["reason"], "Created");
}

#[tokio::test]
async fn a_master_that_is_lost_while_failover_is_turned_off_gets_no_fixed_role() {
    let (fake, context) = running(spec(1, json!({}))).await;
    fake.user_applies("demo", spec(1, Value::Null));
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let set = fake.get("statefulsets", "demo-broker-0").unwrap();
    assert_eq!(record_of(&set)["failoverStage"], "Leaving");
    fake.remove("pods", PODS[0]);
    fake.tick();
    assert_eq!(
        fake.state().elected_master("demo-broker-0").unwrap(),
        PODS[1]
    );
    let steps = change(&fake, &context, spec(1, Value::Null)).await;
    let at = |what: &str| steps.iter().position(|step| step == what).unwrap();
    assert!(at("broker-0 hands over to broker-0-0") < at("restarting broker-0-1"));
}

#[tokio::test]
async fn no_group_is_stopped_for_a_controller_that_does_not_work() {
    let (fake, context) = running(spec(1, Value::Null)).await;
    fake.state().controller_is_down = true;
    fake.user_applies("demo", spec(1, json!({})));
    for _ in 0..20 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    let (_, _, message) = condition(&fake, "demo", "Progressing");
    assert!(message.contains("have not elected a leader"), "{message}");
    let steps = change(&fake, &context, spec(1, Value::Null)).await;
    assert_eq!(steps, ["restarting namesrv-1", "restarting namesrv-0"]);
    assert!(
        !fake
            .state()
            .writes
            .iter()
            .any(|w| w.contains("pods/demo-broker"))
    );
}

#[tokio::test]
async fn failover_can_be_removed_while_a_new_name_server_cannot_start() {
    let (fake, context) = running(spec(1, Value::Null)).await;
    let why = "no room".to_owned();
    fake.state().no_pods.insert("demo-namesrv".to_owned(), why);
    let mut wanted = spec(1, json!({}));
    wanted["nameServer"] = json!({"replicas": 3});
    fake.user_applies("demo", wanted);
    for _ in 0..3 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    assert_eq!(change(&fake, &context, spec(1, Value::Null)).await, [""; 0]);
}

#[tokio::test]
async fn a_master_hands_over_before_it_is_restarted_fenced_or_removed() {
    let mut spec = spec(1, json!({}));
    let (fake, context) = running(spec.clone()).await;
    spec["broker"]["config"] = json!({"flushDiskType": "SYNC_FLUSH"});
    fake.state().controller_is_down = true;
    fake.user_applies("demo", spec.clone());
    for _ in 0..3 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    let (_, _, message) = condition(&fake, "demo", "Progressing");
    assert!(
        message.contains("a majority of the name servers"),
        "{message}"
    );
    fake.state().controller_is_down = false;
    assert_eq!(
        change(&fake, &context, spec.clone()).await,
        [
            "restarting broker-0-1",
            "broker-0 hands over to broker-0-1",
            "restarting broker-0-0"
        ]
    );
    let group = group_status(&fake);
    assert_eq!(
        (&group["master"], &group["epoch"]),
        (&json!(PODS[1]), &json!(2))
    );
    assert_eq!(group["lastElection"]["reason"], "Requested");

    // The former master can be rebuilt, which replaces its volume with an empty one.
    let claim = || {
        fake.get("persistentvolumeclaims", "data-demo-broker-0-0")
            .unwrap()
    };
    let old = claim()["metadata"]["uid"].take();
    annotate(&fake, PODS[0], REBUILD, "true");
    converge(&fake, &context, "demo").await;
    assert_ne!(claim()["metadata"]["uid"], old);

    spec["broker"]["replicasPerGroup"] = json!(3);
    assert_eq!(change(&fake, &context, spec.clone()).await, [""; 0]);
    assert_eq!(fake.state().values[PODS[1]]["totalReplicas"], "3");
    spec["broker"]["fenced"] = json!(PODS);
    assert_eq!(
        change(&fake, &context, spec.clone()).await,
        ["broker-0 hands over to broker-0-2"]
    );
    spec["broker"]["fenced"] = json!([]);
    spec["broker"]["replicasPerGroup"] = json!(2);
    assert_eq!(
        change(&fake, &context, spec).await,
        ["broker-0 hands over to broker-0-0"]
    );
    assert_eq!(group_status(&fake)["inSyncSet"], json!(PODS));
}

#[tokio::test]
async fn the_status_says_what_a_group_lacks() {
    let (fake, context) = running(spec(1, json!({}))).await;
    lose(&fake, &context, PODS[0]).await;
    let elected = "MasterElected: demo-broker-0-1 is the master of broker-0 in epoch 2: MasterLost";
    assert_eq!(fake.state().warnings[0], elected);
    assert_eq!(
        group_status(&fake)["lastElection"]["previousMaster"],
        PODS[0]
    );
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
    let (reason, message) = degraded_later(&fake, &context).await;
    assert_eq!(reason, "SendsRefused");
    assert!(message.contains("bring demo-broker-0-0 back"), "{message}");

    fake.user_applies("demo", spec(1, json!({"dataDurability": "Preferred"})));
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(degraded_later(&fake, &context).await.0, "SingleCopy");

    lose(&fake, &context, PODS[1]).await;
    let (reason, message) = degraded_later(&fake, &context).await;
    assert_eq!(
        (&*reason, &*message),
        ("NoMaster", "broker-0 has no master: start it")
    );
}

#[tokio::test]
async fn name_servers_are_not_scaled_while_they_run_the_controller() {
    let mut spec = spec(1, json!({}));
    let (fake, context) = running(spec.clone()).await;
    spec["nameServer"] = json!({"replicas": 5});
    assert_eq!(change(&fake, &context, spec).await, [""; 0]);
    assert_eq!(
        condition(&fake, "demo", "Degraded").1,
        "NameServerChangeRefused"
    );
    assert!(fake.get("pods", "demo-namesrv-3").is_none());
}

/// Returns the name of the pod that a Service selects, or `ready` if the Service selects all ready
/// pods of the group.
fn selected(fake: &FakeKube, service: &str) -> String {
    let spec = fake.get("services", service).unwrap()["spec"].take();
    let pod = spec["selector"]["statefulset.kubernetes.io/pod-name"].as_str();
    assert_eq!(spec["publishNotReadyAddresses"] == true, pod.is_some());
    assert_eq!(spec["selector"]["rocketcluster.io/group"], "0");
    pod.unwrap_or("ready").to_owned()
}

#[tokio::test]
async fn the_service_of_an_absent_member_is_lent_to_another_member() {
    for mut spec in [spec(1, json!({})), json!({"mode": "dledger"})] {
        spec["listeners"] = json!([{"name": "external", "type": "NodePort", "firstPort": 30000}]);
        let fake = FakeKube::default();
        fake.user_applies("demo", spec);
        let context = fake.context();
        let rounds = async |count| {
            for _ in 0..count {
                fake.tick();
                reconcile_once(&fake, &context, "demo").await.unwrap();
            }
            assert_eq!(
                selected(&fake, PODS[1]),
                selected(&fake, "demo-broker-0-1-external")
            );
            [selected(&fake, PODS[0]), selected(&fake, PODS[1])]
        };
        assert_eq!(rounds(10).await, PODS);
        fake.state().silent.insert(PODS[1].to_owned());
        assert_eq!(rounds(1).await, [PODS[0]; 2]);
        fake.state().silent.clear();
        assert_eq!(rounds(1).await, PODS);

        annotate(&fake, PODS[1], "rocketcluster.io/restart", "in-turn");
        fake.state().writes.clear();
        assert_eq!(rounds(1).await, [PODS[0], "ready"]);
        let writes = fake.state().writes.clone();
        let at = |what: &str| writes.iter().position(|write| write == what).unwrap();
        assert!(at("PATCH services/demo-broker-0-1") < at("POST pods/demo-broker-0-1/eviction"));
        assert_eq!(rounds(1).await, [PODS[0], "ready"]);
        assert_eq!(rounds(5).await, PODS);
    }
}

#[tokio::test]
async fn no_service_is_lent_while_brokers_reach_each_other_through_it() {
    let (fake, context) = running(spec(1, Value::Null)).await;
    lose(&fake, &context, PODS[1]).await;
    assert_eq!(selected(&fake, PODS[1]), PODS[1]);

    let (fake, context) = running(json!({"mode": "dledger"})).await;
    fake.edit("pods", PODS[0], |old| {
        old["spec"]["containers"][0]["env"] = json!([])
    });
    lose(&fake, &context, PODS[1]).await;
    assert_eq!(selected(&fake, PODS[1]), PODS[1]);
}

#[tokio::test(start_paused = true)]
async fn a_new_master_gets_the_service_of_the_old_one_without_a_reconcile() {
    let (fake, context) = running(spec(1, json!({}))).await;
    context.elections.start();
    reconcile_once(&fake, &context, "demo").await.unwrap();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(selected(&fake, PODS[0]), PODS[0]);
    fake.remove("pods", PODS[0]);
    fake.tick();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(selected(&fake, PODS[0]), PODS[1]);
    converge(&fake, &context, "demo").await;
    assert_eq!(selected(&fake, PODS[0]), PODS[0]);
}

#[tokio::test(start_paused = true)]
async fn a_service_is_lent_only_to_the_member_that_was_watched() {
    let (fake, context) = running(json!({"mode": "dledger", "broker": {"groups": 2}})).await;
    context.elections.start();
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let selected = async || {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let mut service = fake.get("services", "demo-broker-0-0").unwrap();
        service["spec"]["selector"]["statefulset.kubernetes.io/pod-name"].take()
    };

    // Swap the IPs of two pods. The leader of group 1 then has the former IP of a follower of group
    // 0.
    let pods = ["demo-broker-0-1", "demo-broker-1-0"];
    let ips = pods.map(|pod| fake.get("pods", pod).unwrap()["status"]["podIP"].take());
    for (pod, ip) in pods.into_iter().zip(ips.into_iter().rev()) {
        fake.edit("pods", pod, |pod| pod["status"]["podIP"] = ip);
    }
    assert_eq!(selected().await, "demo-broker-0-0");

    fake.state()
        .elected
        .get_mut("demo-broker-0")
        .unwrap()
        .leader = Some("n2".to_owned());
    assert_eq!(selected().await, "demo-broker-0-2");
}
