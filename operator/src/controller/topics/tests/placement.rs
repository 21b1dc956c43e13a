//! Tests of the placement of ordered topics on broker groups.

use super::*;

const TOPICS: &str = "rockettopics";

/// Sets the cluster's broker groups, with one group for each master address in `addresses`.
fn set_groups(fake: &FakeKube, addresses: &[&str]) {
    fake.edit("rocketclusters", "demo", |o| {
        let row =
            |(group, address)| json!({"name": format!("broker-{group}"), "masterAddress": address, "replicas": 1, "readyReplicas": 1});
        o["status"]["brokerGroups"] = addresses.iter().enumerate().map(row).collect();
        o["status"]["observedGeneration"] = o["metadata"]["generation"].clone();
    });
}

fn apply_orders(fake: &FakeKube, mut spec: Value) {
    spec["clusterRef"] = json!({"name": "demo"});
    apply(fake, TOPICS, "orders", spec);
}

/// Returns the addresses of the masters that have at least one topic, concatenated into one string.
fn holders(memory: &FakeMetadataAdmin) -> String {
    let all = ["a", "b", "c"].into_iter();
    all.filter(|broker| !memory.has(broker).is_empty())
        .collect()
}

fn lose(memory: &FakeMetadataAdmin, brokers: &[&str]) {
    for broker in brokers {
        memory.answer(broker, BTreeMap::clear).unwrap();
    }
}

#[tokio::test]
async fn an_ordered_topic_returns_to_its_groups_and_to_no_other() {
    for spec in [
        json!({"messageType": "FIFO"}),
        json!({"messageType": "Lite"}),
        json!({"cleanupPolicy": "Compaction"}),
    ] {
        let (fake, memory, shared) = setup();
        apply_orders(&fake, spec);
        reconcile_once(&fake, &shared).await.unwrap();
        set_groups(&fake, &["a", "b", "c"]);
        for lost in [&["b"][..], &["a", "b"], &["a", "b", "c"]] {
            lose(&memory, lost);
            memory.refused.lock().unwrap().insert("orders".to_owned());
            reconcile_once(&fake, &shared).await.unwrap();
            assert_eq!(ready(&fake, TOPICS, "orders"), "False Refused");
            memory.refused.lock().unwrap().clear();
            reconcile_once(&fake, &shared).await.unwrap();
            assert_eq!(ready(&fake, TOPICS, "orders"), "True AsAsked");
            assert_eq!(holders(&memory), "ab");
        }
    }
}

#[tokio::test]
async fn an_adopted_topic_returns_with_the_queues_that_it_had() {
    let (fake, memory, shared) = setup();
    let row = BrokerMetadataEntry::Topic(TopicConfig {
        order: true,
        ..TopicConfig::new("orders", 3, 6)
    });
    for broker in ["a", "b"] {
        let add = |table: &mut BrokerMetadataTable| table.insert("orders".to_owned(), row.clone());
        memory.answer(broker, add).unwrap();
    }
    apply_orders(&fake, json!({}));
    reconcile_once(&fake, &shared).await.unwrap();
    lose(&memory, &["b"]);
    memory.away.lock().unwrap().insert("a".to_owned());
    reconcile_once(&fake, &shared).await.unwrap();
    memory.away.lock().unwrap().clear();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(memory.tables.lock().unwrap()["b"]["orders"], row);
}

#[tokio::test]
async fn a_topics_groups_are_known_after_a_restore_even_if_its_object_arrives_late() {
    let (fake, memory, shared) = setup();
    apply_orders(&fake, json!({"messageType": "FIFO"}));
    reconcile_once(&fake, &shared).await.unwrap();
    fake.remove(TOPICS, "orders");
    fake.edit("rocketclusters", "demo", |o| {
        o["metadata"]["uid"] = json!("restored")
    });
    lose(&memory, &["b"]);
    reconcile_once(&fake, &shared).await.unwrap();
    apply_orders(&fake, json!({"messageType": "FIFO"}));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(holders(&memory), "ab");
}

#[tokio::test]
async fn a_removed_group_and_a_deleted_topic_are_forgotten() {
    let (fake, memory, shared) = setup();
    let spec = json!({"messageType": "FIFO", "whenDeleted": "Delete"});
    apply_orders(&fake, spec.clone());
    reconcile_once(&fake, &shared).await.unwrap();
    for groups in [&["a"][..], &["a", "c"]] {
        set_groups(&fake, groups);
        reconcile_once(&fake, &shared).await.unwrap();
        lose(&memory, &["b"]);
    }
    assert_eq!(holders(&memory), "a");
    fake.remove(TOPICS, "orders");
    reconcile_once(&fake, &shared).await.unwrap();
    apply_orders(&fake, spec);
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(holders(&memory), "ac");
}

#[tokio::test]
async fn a_rebalanced_topic_keeps_its_new_groups() {
    let (fake, memory, shared) = setup();
    apply_orders(&fake, json!({"messageType": "FIFO"}));
    reconcile_once(&fake, &shared).await.unwrap();
    set_groups(&fake, &["a", "b", "c"]);
    for rebalanced in [json!(["orders"]), json!([])] {
        fake.edit("rocketclusters", "demo", |o| {
            o["spec"]["broker"]["rebalanceTopics"] = rebalanced;
        });
        lose(&memory, &["c"]);
        reconcile_once(&fake, &shared).await.unwrap();
        assert_eq!(holders(&memory), "abc");
    }
}

#[tokio::test]
async fn a_new_ordered_topic_waits_until_the_status_has_the_groups_of_the_spec() {
    // A failed reconcile writes a status that has the new generation, but still lists the old
    // groups.
    for (groups, has_failed) in [(&["a"][..], false), (&["a", "b", "c"], true)] {
        let (fake, memory, shared) = setup();
        fake.edit("rocketclusters", "demo", |o| {
            o["spec"]["broker"]["groups"] = json!(groups.len());
            o["status"]["observedGeneration"] = json!(1 + i32::from(has_failed));
        });
        apply_orders(&fake, json!({"messageType": "FIFO"}));
        reconcile_once(&fake, &shared).await.unwrap();
        assert_eq!(ready(&fake, TOPICS, "orders"), "False WaitsForBrokers");
        assert_eq!(holders(&memory), "");
        set_groups(&fake, groups);
        reconcile_once(&fake, &shared).await.unwrap();
        assert_eq!(holders(&memory), groups.concat());

        // A topic that is already placed on groups does not wait for the status.
        fake.edit("rocketclusters", "demo", |o| {
            o["spec"]["broker"]["groups"] = json!(4)
        });
        lose(&memory, &["a"]);
        reconcile_once(&fake, &shared).await.unwrap();
        assert_eq!(holders(&memory), groups.concat());
    }
}
