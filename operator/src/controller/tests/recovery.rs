//! Tests that the operator limits the damage when somebody else deletes or rejects its Kubernetes
//! objects.

use super::*;

#[tokio::test]
async fn a_broker_whose_service_has_a_new_address_is_restarted() {
    for spec in [
        multi_master(),
        with_slaves("2m-2s-sync"),
        dledger(json!({})),
    ] {
        let (fake, context) = running(spec).await;
        fake.remove("services", "demo-broker-0-0");
        converge(&fake, &context, "demo").await;
        assert_eq!(restarts(&fake), ["demo-broker-0-0"]);
        assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    }
}

#[tokio::test]
async fn a_node_port_that_is_taken_holds_nothing_else_back() {
    let (fake, context) = running(multi_master()).await;
    fake.state().taken_ports.insert(30_003);
    let mut spec = multi_master();
    spec["listeners"] = json!([{"name": "external", "type": "NodePort", "firstPort": 30000, "host": "mq.example.org"}]);
    spec["broker"] = json!({"groups": 3});
    let run = async |spec: &Value, rounds: usize| {
        fake.user_applies("demo", spec.clone());
        for _ in 0..rounds {
            reconcile_once(&fake, &context, "demo").await.unwrap();
            fake.tick();
        }
    };
    run(&spec, 20).await;

    assert_eq!((restarts(&fake).len(), fake.names("pods").len()), (4, 5));
    let (_, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(reason, "ObjectRefused");
    assert!(message.contains("firstPort in spec.listeners"), "{message}");

    // Another Service already owns the first broker's node port. That broker must have no listener
    // address, or external clients would be sent to the other Service.
    let brokers = fake.get("rocketclusters", "demo").unwrap()["status"]["brokers"].take();
    assert!(
        brokers[0]["listenerAddresses"].is_null() && brokers[1]["listenerAddresses"].is_object()
    );

    spec["hibernated"] = json!(true);
    run(&spec, 1).await;
    assert_eq!(fake.names("pods"), [""; 0]);
    fake.state().taken_ports.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
}

#[tokio::test]
async fn a_change_of_a_listener_that_is_refused_keeps_its_routes() {
    let mut spec = multi_master();
    spec["listeners"] = json!([{"name": "external", "type": "NodePort", "firstPort": 30000, "host": "mq.example.org"}]);
    let (fake, context) = running(spec.clone()).await;
    let before = fake.state().announced.clone();
    assert!(before.values().any(|table| !table.is_empty()));
    fake.state().taken_ports.extend(31_000..31_100);
    spec["listeners"][0]["firstPort"] = json!(31_000);
    fake.user_applies("demo", spec);
    nodes::reconcile_times(&fake, &context, 3).await;
    assert_eq!(condition(&fake, "demo", "Degraded").1, "ObjectRefused");
    assert_eq!(fake.state().announced, before);
}

#[tokio::test]
async fn a_listener_opens_after_client_certificates_are_required_and_closes_at_once() {
    for (from, to) in [("ClusterIP", "NodePort"), ("NodePort", "ClusterIP")] {
        let spec = |kind: &str, tls: Value| {
            let listener = json!({"name": "external", "type": kind, "firstPort": 30000, "host": "mq.example.org"});
            json!({"mode": "single-master", "security": {"tls": tls}, "listeners": [listener]})
        };
        let (fake, context) = running(spec(from, json!({}))).await;
        let kind =
            || fake.get("services", "demo-broker-0-0-external").unwrap()["spec"]["type"].take();
        fake.user_applies("demo", spec(to, json!({"requireClientCertificates": true})));
        reconcile_once(&fake, &context, "demo").await.unwrap();
        assert_eq!(kind(), "ClusterIP");
        converge(&fake, &context, "demo").await;
        assert_eq!(kind(), to);
    }
}

#[tokio::test]
async fn a_grpc_service_whose_name_and_port_are_taken_holds_nothing_else_back() {
    let fake = FakeKube::default();
    let metadata = json!({"name": "demo-grpc", "namespace": "shop"});
    fake.insert("services", json!({"metadata": metadata}));
    fake.state().taken_ports.insert(30_000);
    let mut spec = multi_master();
    spec["listeners"] = json!([{"name": "external", "type": "NodePort", "firstPort": 30001, "host": "mq.example.org", "grpcBootstrapPort": 30000}]);
    fake.user_applies("demo", spec);
    let context = fake.context();
    for _ in 0..20 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    assert!(fake.all_are_ready());
    assert_eq!(condition(&fake, "demo", "Degraded").1, "ObjectRefused");
    let grpc = fake.get("rocketclusters", "demo").unwrap()["status"]["listeners"][0]["grpc"].take();
    assert_eq!(grpc, "mq.example.org:30003");
}

#[tokio::test]
async fn a_new_cluster_does_not_start_without_its_network_policy() {
    let mut spec = multi_master();
    spec["networkPolicy"] = json!({});
    let name = running(spec.clone())
        .await
        .0
        .names("networkpolicies")
        .remove(0);
    let fake = FakeKube::default();
    let metadata = json!({"name": name, "namespace": "shop"});
    fake.insert("networkpolicies", json!({"metadata": metadata}));
    fake.user_applies("demo", spec);
    let context = fake.context();
    let _ = reconcile_once(&fake, &context, "demo").await;
    assert_eq!(fake.names("statefulsets"), [""; 0]);
    fake.remove("networkpolicies", &name);
    converge(&fake, &context, "demo").await;
    assert!(fake.all_are_ready());
}

#[tokio::test]
async fn volumes_that_are_larger_than_their_request_count_as_grown() {
    let (fake, context) = running(sized("1Gi")).await;
    fake.user_applies("demo", sized("2Gi"));
    let mut uids = Vec::new();
    for _ in 0..4 {
        for claim in ["data-demo-broker-0-0", "data-demo-broker-0-1"] {
            fake.edit("persistentvolumeclaims", claim, |claim| {
                claim["status"]["capacity"]["storage"] = json!("10Gi");
            });
        }
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
        uids.push(fake.get("statefulsets", "demo-broker-0").unwrap()["metadata"]["uid"].take());
    }
    assert_eq!(template_size(&fake), "2Gi");
    uids.dedup();
    assert_eq!(uids.len(), 1, "the StatefulSet is made again only once");
}

#[tokio::test]
async fn a_claim_gets_a_lost_label_back_with_one_write() {
    let spec = json!({"mode": "single-master", "labels": {"team": "shop"}});
    let (fake, context) = running(spec).await;
    fake.edit("persistentvolumeclaims", "data-demo-broker-0-0", |claim| {
        claim["metadata"]["labels"]["team"] = json!("other");
    });
    context.snapshots.watch_started();
    let before = fake.state().writes.len();
    nodes::reconcile_times(&fake, &context, 3).await;
    let writes = fake.state().writes.split_off(before);
    assert_eq!(writes.len(), 1, "{writes:?}");
}

#[tokio::test]
async fn secrets_stay_as_long_as_volumes_and_kept_volumes_grow() {
    let spec = |size: &str, policy: &str| {
        json!({"mode": "single-master", "security": {"authentication": {}, "tls": {}},
            "broker": {"storage": {"size": size, "whenDeleted": policy}}})
    };
    let (fake, context) = running(spec("1Gi", "Delete")).await;
    let owned = || {
        let owner = |name: &String| {
            fake.get("secrets", name).unwrap()["metadata"]["ownerReferences"][0].is_object()
        };
        fake.names("secrets").into_iter().filter(owner).count()
    };
    assert_eq!(owned(), 4);
    fake.user_applies("demo", spec("1Gi", "Retain"));
    converge(&fake, &context, "demo").await;
    assert_eq!(owned(), 0);

    let is_kept = |plural: &str| ["secrets", "persistentvolumeclaims"].contains(&plural);
    fake.state()
        .objects
        .retain(|(plural, ..), _| is_kept(plural));
    fake.user_applies("demo", spec("2Gi", "Retain"));
    converge(&fake, &fake.context(), "demo").await;
    let claim = fake.get("persistentvolumeclaims", "data-demo-broker-0-0");
    assert_eq!(claim.unwrap()["status"]["capacity"]["storage"], "2Gi");
    assert_eq!(template_size(&fake), "2Gi");
}

#[tokio::test]
async fn a_change_that_restarts_no_pod_triggers_no_update() {
    let spec = |mode: &str, tag: Option<&str>| json!({"mode": mode, "updates": {"policy": "Manual"}, "image": {"tag": tag}, "broker": {"groups": 1}});
    let (fake, _) = running(spec("multi-master", None)).await;
    let context = version(&fake, "2");
    converge(&fake, &context, "demo").await;
    fake.user_applies("demo", spec("2m-2s-async", None));
    converge(&fake, &context, "demo").await;
    assert_eq!(restarts(&fake), [""; 0]);
    // The user now sets the image tag that the new operator version would choose anyway.
    fake.user_applies("demo", spec("2m-2s-async", Some("2")));
    converge(&fake, &context, "demo").await;
    assert_eq!(tags(&fake), ["2"; 4]);
}

#[tokio::test]
async fn a_cluster_whose_masters_are_all_fenced_is_not_ready() {
    let (fake, context) = running(multi_master()).await;
    let mut spec = multi_master();
    spec["broker"] = json!({"fenced": ["demo-broker-0-0", "demo-broker-1-0"]});
    fake.user_applies("demo", spec);
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert_eq!(kstatus(&fake, "demo"), "InProgress");
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Ready").1, "NoWritableBroker");
    assert_eq!(condition(&fake, "demo", "Available").0, "False");
    assert_eq!(kstatus(&fake, "demo"), "Failed");
}

#[tokio::test]
async fn a_refused_label_of_a_claim_is_reported_and_stops_nothing() {
    let (fake, context) = running(json!({"mode": "single-master"})).await;
    // This makes every patch of a claim fail.
    fake.state().no_growth = true;
    let spec = json!({"mode": "single-master", "labels": {"team": "shop"}});
    fake.user_applies("demo", spec);
    nodes::reconcile_times(&fake, &context, 12).await;
    let (_, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(reason, "ObjectRefused");
    assert!(message.contains("cannot label data-demo-"), "{message}");
}

#[tokio::test]
async fn a_cluster_is_not_ready_until_its_console_has_the_new_settings() {
    let mut spec = multi_master();
    spec["console"] = json!({});
    let (fake, context) = running(spec.clone()).await;
    spec["console"] = json!({"allowChanges": true});
    fake.user_applies("demo", spec);
    let is_ready = async || {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        condition(&fake, "demo", "Ready").0 == "True"
    };
    assert_eq!([is_ready().await, is_ready().await], [false; 2]);
    fake.tick();
    fake.edit("deployments", "demo-console", |deployment| {
        deployment["status"]["replicas"] = json!(2);
        deployment["status"]["updatedReplicas"] = json!(1);
    });
    assert!(!is_ready().await);
    fake.tick();
    assert!(is_ready().await);
}
