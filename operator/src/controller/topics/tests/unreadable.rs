//! Objects with a field that this operator does not know.

use super::*;

const TOPICS: &str = "rockettopics";
const USERS: &str = "rocketusers";

fn spec(mut fields: Value) -> Value {
    fields["clusterRef"] = json!({"name": "demo"});
    fields
}

fn add_unknown_field(fake: &FakeKube, plural: &str, name: &str) {
    fake.edit(plural, name, |o| o["spec"]["future"] = json!(true));
}

#[tokio::test]
async fn a_younger_object_cannot_take_over_from_an_unreadable_one() {
    let (fake, memory, shared) = setup_with_user().await;
    let renewed = json!({"passwordRenewal": {"generation": 2}});
    apply(&fake, USERS, "billing", spec(renewed));
    let topic = |queues: i32| spec(json!({"topic": "orders", "queues": queues}));
    apply(&fake, TOPICS, "first", topic(1));
    reconcile_once(&fake, &shared).await.unwrap();
    let before = memory.tables.lock().unwrap().clone();

    add_unknown_field(&fake, USERS, "billing");
    add_unknown_field(&fake, TOPICS, "first");
    let unreadable = || (fake.get(USERS, "billing"), fake.get(TOPICS, "first"));
    let untouched = unreadable();
    apply(&fake, USERS, "twin", spec(json!({"user": "billing"})));
    apply(&fake, TOPICS, "twin", topic(2));
    reconcile_once(&fake, &shared).await.unwrap();
    for plural in [USERS, TOPICS] {
        assert_eq!(ready(&fake, plural, "twin"), "False NotTheOldest");
    }
    assert_eq!(*memory.tables.lock().unwrap(), before);
    assert_eq!(unreadable(), untouched);
}

#[tokio::test]
async fn an_ordered_topic_keeps_its_groups() {
    let (fake, memory, shared) = setup();
    let fifo = spec(json!({"messageType": "FIFO"}));
    apply(&fake, TOPICS, "orders", fifo);
    reconcile_once(&fake, &shared).await.unwrap();
    let record = fake.get("configmaps", RECORD).unwrap();
    add_unknown_field(&fake, TOPICS, "orders");
    memory.tables.lock().unwrap().clear();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(fake.get("configmaps", RECORD).unwrap(), record);
    assert_eq!(memory.has("a"), [""; 0]);
}

#[tokio::test]
async fn a_topic_is_deleted_with_an_unreadable_object_only_if_the_policy_was_always_delete() {
    for (readable, unreadable, stays) in [
        ("Delete", json!("Delete"), false),
        ("Delete", json!("Retain"), true),
        ("Delete", json!("Archive"), true),
        ("Delete", Value::Null, true),
        ("Retain", json!("Delete"), true),
    ] {
        let (fake, memory, shared) = setup();
        let first = spec(json!({"whenDeleted": readable}));
        apply(&fake, TOPICS, "orders", first);
        reconcile_once(&fake, &shared).await.unwrap();
        let second = spec(json!({"whenDeleted": unreadable, "future": true}));
        apply(&fake, TOPICS, "orders", second);
        reconcile_once(&fake, &shared).await.unwrap();
        fake.remove(TOPICS, "orders");
        reconcile_once(&fake, &shared).await.unwrap();
        assert_eq!(memory.has("a").len(), usize::from(stays), "{unreadable}");
    }
}

#[tokio::test]
async fn another_user_is_revoked_unless_the_unreadable_one_may_have_its_name() {
    for (other, stays) in [
        (spec(json!({})), false),
        (
            json!({"clusterRef": {"name": "other"}, "user": "billing"}),
            false,
        ),
        (spec(json!({"user": "billing"})), true),
        (spec(json!({"user": ["billing"]})), true),
        (json!({"clusterRef": "demo"}), true),
    ] {
        let (fake, memory, shared) = setup_with_user().await;
        apply(&fake, USERS, "other", other.clone());
        add_unknown_field(&fake, USERS, "other");
        fake.remove(USERS, "billing");
        reconcile_once(&fake, &shared).await.unwrap();
        assert_eq!(memory.has("a").len(), 1 + usize::from(stays), "{other}");
    }
}
