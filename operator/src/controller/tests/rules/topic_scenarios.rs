//! Hand-written test scenarios about topics and users. They are checked against the operator's six
//! rules in `docs/guarantees.md`.

use operator_core::topics::{BrokerMetadataEntry, MetadataResourceKind, UserAccount};

use super::*;

fn insert(history: &History, plural: &str, kind: &str, name: &str, mut spec: Value) {
    spec["clusterRef"] = json!({"name": "demo"});
    let object = json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": kind, "spec": spec,
        "metadata": {"name": name, "namespace": "shop", "uid": format!("uid-{name}"), "generation": 1},
    });
    history.fake.insert(plural, object);
}

async fn rest(history: &mut History) {
    if let Err(RuleViolation { rule, what }) = history.come_to_rest().await {
        panic!("{rule:?}: {what}\n{}", history.log.join("\n"));
    }
}

fn lose_volume(history: &History, pod: &str) {
    let mut state = history.fake.state();
    state.delete("persistentvolumeclaims", &format!("data-{pod}"));
    state.delete("pods", pod);
}

#[tokio::test(start_paused = true)]
async fn an_ordered_topic_returns_to_a_group_with_an_empty_volume() {
    clock::start();
    let mut history = History::new(0, 1);
    history.apply_spec(json!({"mode": "multi-master", "broker": {"groups": 2}}));
    let fifo = json!({"messageType": "FIFO"});
    insert(&history, "rockettopics", "RocketTopic", "orders", fifo);
    rest(&mut history).await;
    history.edit_spec("broker.groups", json!(3));
    rest(&mut history).await;
    lose_volume(&history, "demo-broker-1-0");
    rest(&mut history).await;

    history.fake.restore();
    history.model.note_new_cluster();
    lose_volume(&history, "demo-broker-0-0");
    rest(&mut history).await;

    assert!(history.recreate_cluster(history.spec()).is_ok());
    lose_volume(&history, "demo-broker-1-0");
    history.note_empty_groups();
    rest(&mut history).await;
    let state = history.fake.state();
    let has = |group: usize| {
        let own = state.stores.tables.get(&format!("demo-broker-{group}"));
        own.is_some_and(|own| own.topics.contains_key("orders"))
    };
    assert_eq!([0, 1, 2].map(has), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_secret_that_somebody_else_delivers_is_waited_for() {
    clock::start();
    let mut history = History::new(0, 1);
    history.apply_spec(json!({"mode": "single-master", "broker": {"groups": 1}, "security": {"authentication": {}}}));
    let spec = json!({"passwordSecretRef": {"name": "app-password"}});
    insert(&history, "rocketusers", "RocketUser", "app", spec);
    rest(&mut history).await;
    let user = history.fake.get("rocketusers", "app").unwrap();
    assert_eq!(user["status"]["conditions"][0]["reason"], "WaitsForSecret");
}

#[tokio::test(start_paused = true)]
async fn a_new_group_gets_a_user_without_an_object_although_it_lacks_no_topic() {
    clock::start();
    let mut history = History::new(0, 1);
    history.apply_spec(json!({"mode": "multi-master", "broker": {"groups": 1}, "security": {"authentication": {}}}));
    rest(&mut history).await;
    history.fake.state().stores.tables.clear();
    let user = BrokerMetadataEntry::User(UserAccount::default());
    history
        .fake
        .state()
        .stores
        .metadata
        .table("demo-broker-0", MetadataResourceKind::User)
        .insert("imported".to_owned(), user);
    history.edit_spec("broker.groups", json!(2));
    rest(&mut history).await;

    let users = history
        .fake
        .state()
        .stores
        .metadata
        .users_of("demo-broker-1");
    assert!(users.contains_key("imported"), "{users:?}");
}

#[test]
fn a_group_removal_that_would_remap_ordered_keys_stays_refused() {
    let accidents: [fn(&mut History); 2] = [
        |history| lose_volume(history, "demo-broker-1-0"),
        |history| assert!(history.recreate_cluster(history.spec()).is_ok()),
    ];
    for accident in accidents {
        let two = json!({"broker": {"groups": 2}});
        accidents::play("multi-master", two, async |history| {
            let fifo = json!({"messageType": "FIFO"});
            insert(history, "rockettopics", "RocketTopic", "orders", fifo);
            history.come_to_rest().await?;
            history.change("broker.groups", json!(1)).await?;
            accident(history);
            history.wait().await?;
            assert!(history.facts().writable.contains("demo-broker-1"));
            Ok(())
        });
    }
}
