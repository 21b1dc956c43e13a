//! Adding and removing broker groups.

use operator_core::plan::scaling::{BrokerMetadataInventory, TopicSummary};
use protocol::body::{UnreadByGroup, UnreadMessages};

use super::*;

fn with_groups(mode: &str, groups: i32) -> Value {
    json!({"mode": mode, "nameServer": {"replicas": 1}, "broker": {"groups": groups}})
}

fn has_topics(fake: &FakeKube, group: i32, topics: &[(&str, i32)]) {
    let topic = |(name, write_queues): &(&str, i32)| {
        let topic = TopicSummary {
            write_queues: *write_queues,
            ordered: name.starts_with("keyed"),
            ..TopicSummary::default()
        };
        ((*name).to_owned(), topic)
    };
    let inventory = BrokerMetadataInventory {
        topics: topics.iter().map(topic).collect(),
        ..BrokerMetadataInventory::default()
    };
    let set = format!("demo-broker-{group}");
    fake.state().stores.tables.insert(set, inventory);
}

fn topics(fake: &FakeKube, group: i32) -> Vec<String> {
    let state = fake.state();
    let tables = state.stores.tables.get(&format!("demo-broker-{group}"));
    tables
        .map(|tables| tables.topics.keys().cloned().collect())
        .unwrap_or_default()
}

pub(super) fn unread(fake: &FakeKube, group: i32, consumers: &str, messages: i64, online: bool) {
    let unread = UnreadMessages {
        groups: vec![UnreadByGroup {
            group: consumers.to_owned(),
            messages,
            online,
        }],
        ..UnreadMessages::default()
    };
    let set = format!("demo-broker-{group}");
    fake.state().stores.unread.insert(set, unread);
}

async fn reconcile_repeatedly(fake: &FakeKube, context: &Arc<ReconcileContext>) {
    for _ in 0..10 {
        reconcile_once(fake, context, "demo").await.unwrap();
        fake.tick();
    }
}

fn permission(fake: &FakeKube, pod: &str) -> String {
    fake.state().values[pod]["brokerPermission"].clone()
}

#[tokio::test]
async fn a_new_group_takes_messages_when_it_has_the_topics() {
    for mode in ["multi-master", "2m-2s-sync", "dledger"] {
        let (fake, context) = running(with_groups(mode, 2)).await;
        has_topics(&fake, 0, &[("a", 4), ("keyed", 4)]);
        has_topics(&fake, 1, &[("b", 4)]);
        fake.user_applies("demo", with_groups(mode, 3));
        converge(&fake, &context, "demo").await;
        assert_eq!(topics(&fake, 2), ["a", "b"], "{mode}");
        assert_eq!(permission(&fake, "demo-broker-2-0"), "6");
        let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
        assert_eq!(status["groups"], 3);
        assert_eq!(fake.state().violations, [""; 0]);
        assert_eq!(restarts(&fake), [""; 0]);
        let mut spec = with_groups(mode, 3);
        spec["broker"]["rebalanceTopics"] = json!(["keyed"]);
        fake.user_applies("demo", spec);
        converge(&fake, &context, "demo").await;
        assert_eq!(topics(&fake, 2), ["a", "b", "keyed"]);
        assert_eq!(topics(&fake, 1), ["b", "keyed"]);
    }
}

/// Simulates a consumer group that commits offsets for a topic on one broker group.
fn add_reader(fake: &FakeKube, group: i32, topic: &str, reader: &str) {
    let mut state = fake.state();
    let set = format!("demo-broker-{group}");
    let tables = state.stores.tables.get_mut(&set).unwrap();
    tables.consumer_groups.insert(reader.to_owned());
    let readers = tables.readers.entry(topic.to_owned()).or_default();
    readers.insert(reader.to_owned());
}

#[tokio::test]
async fn a_group_learns_the_readers_that_it_has_missed_when_it_returns_and_when_it_leaves() {
    for mode in ["multi-master", "2m-2s-sync", "dledger"] {
        let (fake, context) = running(with_groups(mode, 2)).await;
        has_topics(&fake, 0, &[("orders", 4)]);
        has_topics(&fake, 1, &[("orders", 4)]);
        let scale = async |groups| {
            fake.user_applies("demo", with_groups(mode, groups));
            converge(&fake, &context, "demo").await;
        };
        let knows = |reader: &str| {
            let readers = fake.state().stores.tables["demo-broker-1"].readers.clone();
            readers
                .get("orders")
                .is_some_and(|all| all.contains(reader))
        };

        scale(1).await;
        add_reader(&fake, 0, "orders", "nightly");
        scale(2).await;
        assert!(knows("nightly"), "{mode}");

        // The consumer group `weekly` has only run while the second broker group was down.
        add_reader(&fake, 0, "orders", "weekly");
        scale(1).await;
        assert!(knows("weekly"), "{mode}");
    }
}

#[tokio::test]
async fn a_group_is_removed_once_it_is_drained_and_its_topics_are_copied() {
    for mode in ["multi-master", "2m-2s-sync", "dledger"] {
        let (fake, context) = running(with_groups(mode, 3)).await;
        has_topics(&fake, 2, &[("only-here", 8)]);
        unread(&fake, 2, "billing", 1234, true);
        let volumes = |set: &str| {
            let set = fake.get("statefulsets", set).unwrap();
            set["spec"]["persistentVolumeClaimRetentionPolicy"].clone()
        };

        fake.user_applies("demo", with_groups(mode, 1));
        reconcile_repeatedly(&fake, &context).await;
        assert_eq!(topics(&fake, 0), ["only-here"]);
        assert_eq!(permission(&fake, "demo-broker-2-0"), "4");
        assert_eq!(permission(&fake, "demo-broker-1-0"), "6");
        assert_eq!(volumes("demo-broker-2")["whenDeleted"], "Retain");

        let (truth, reason, message) = condition(&fake, "demo", "Progressing");
        assert_eq!((truth.as_str(), reason.as_str()), ("True", "ScalingIn"));
        assert_eq!(
            message,
            "broker-2 takes no new messages and will be removed when its remaining messages are consumed; waiting: consumers are reading (billing)"
        );

        let row = fake.get("rocketclusters", "demo").unwrap()["status"]["scaleIn"].clone();
        assert_eq!(
            (&row["group"], &row["step"], &row["messages"]),
            (&json!("broker-2"), &json!("Draining"), &json!(1300))
        );

        // The user reverts the scale-in, and then requests it again.
        fake.user_applies("demo", with_groups(mode, 3));
        converge(&fake, &context, "demo").await;
        assert_eq!(permission(&fake, "demo-broker-2-0"), "6");
        fake.user_applies("demo", with_groups(mode, 1));
        reconcile_repeatedly(&fake, &context).await;
        assert!(fake.get("statefulsets", "demo-broker-2").is_some());

        unread(&fake, 2, "billing", 0, true);
        converge(&fake, &context, "demo").await;
        assert_eq!(
            fake.names("statefulsets"),
            ["demo-broker-0", "demo-namesrv"]
        );
        assert!(
            fake.names("services")
                .iter()
                .all(|name| !name.contains("broker-2"))
        );

        let status = &fake.get("rocketclusters", "demo").unwrap()["status"];
        assert_eq!(
            (&status["groups"], &status["scaleIn"]),
            (&json!(1), &Value::Null)
        );
        assert_eq!(condition(&fake, "demo", "Ready").0, "True");
        assert_eq!(fake.state().violations, [""; 0], "{mode}");
        assert_eq!(restarts(&fake), [""; 0]);
    }
}

#[tokio::test]
async fn a_group_stays_open_while_the_other_master_waits_for_its_slave() {
    let (fake, context) = running(with_groups("2m-2s-sync", 2)).await;
    fake.state()
        .lag
        .insert("demo-broker-0-1".to_owned(), 1 << 40);
    fake.user_applies("demo", with_groups("2m-2s-sync", 1));
    reconcile_repeatedly(&fake, &context).await;
    assert_eq!(permission(&fake, "demo-broker-1-0"), "6");
    assert!(fake.get("statefulsets", "demo-broker-1").is_some());
    fake.state().lag.clear();
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.get("statefulsets", "demo-broker-1"), None);
}

#[tokio::test]
async fn offline_consumers_are_reported_until_the_user_abandons_them() {
    let (fake, context) = running(with_groups("multi-master", 2)).await;
    unread(&fake, 1, "reports", 77, false);
    fake.user_applies("demo", with_groups("multi-master", 1));
    reconcile_repeatedly(&fake, &context).await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");

    fake.edit("rocketclusters", "demo", |object| {
        object["status"]["scaleIn"]["progressed"] = json!("2020-01-01T00:00:00Z");
    });
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let (truth, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(
        (truth.as_str(), reason.as_str()),
        ("True", "ScaleInBlocked")
    );
    assert!(
        message.contains("consumer group reports is offline and has messages to read")
            && message.contains("spec.broker.scaleIn"),
        "{message}"
    );
    assert_eq!(kstatus(&fake, "demo"), "Failed");

    let mut spec = with_groups("multi-master", 1);
    spec["broker"]["scaleIn"] = json!({"ignoredConsumerGroups": ["reports"]});
    fake.state().stores.given_up.insert("reports".to_owned());
    fake.user_applies("demo", spec);
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.get("statefulsets", "demo-broker-1"), None);
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
    assert_eq!(fake.state().violations, [""; 0]);
}

#[tokio::test]
async fn a_group_without_its_master_is_reported_until_the_user_declares_it_lost() {
    let spec = |groups: i32, scale_in: Value| {
        let mut spec = with_groups("multi-master", groups);
        spec["broker"]["scaleIn"] = scale_in;
        spec["broker"]["storage"] = json!({"size": "1Gi", "whenDeleted": "Delete"});
        spec
    };
    let (fake, context) = running(spec(2, json!({}))).await;
    let last = "demo-broker-1";
    let quota = "exceeded quota".to_owned();
    fake.state().no_pods.insert(last.to_owned(), quota);
    fake.remove("pods", "demo-broker-1-0");
    fake.user_applies("demo", spec(1, json!({})));
    reconcile_repeatedly(&fake, &context).await;
    fake.edit("rocketclusters", "demo", |object| {
        object["status"]["scaleIn"]["progressed"] = json!("2020-01-01T00:00:00Z");
    });
    reconcile_once(&fake, &context, "demo").await.unwrap();

    let (truth, _, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(truth, "True");
    assert!(
        message.contains("the master of broker-1 does not answer")
            && message.contains("name broker-1 in spec.broker.scaleIn.lostBrokerGroups"),
        "{message}"
    );

    let given_up = json!({"lostBrokerGroups": ["broker-1"]});
    fake.user_applies("demo", spec(1, given_up));
    reconcile_repeatedly(&fake, &context).await;
    backdate_absence(&fake, last);
    reconcile_once(&fake, &context, "demo").await.unwrap();

    // The operator is going to delete the StatefulSet. But the user has asked for a scale-in, not
    // for a deletion, so the volumes are retained.
    let set = fake.get("statefulsets", last).unwrap();
    let policy = &set["spec"]["persistentVolumeClaimRetentionPolicy"];
    assert_eq!(policy["whenDeleted"], "Retain");
    converge(&fake, &context, "demo").await;
    assert_eq!(fake.get("statefulsets", last), None);
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
}

/// Moves the recorded start of a master's absence far into the past.
fn backdate_absence(fake: &FakeKube, stateful_set: &str) {
    fake.edit("statefulsets", stateful_set, |set| {
        let mut record = record_of(set);
        assert!(record["masterAbsence"].is_object());
        record["masterAbsence"]["since"] = json!(0);
        set["metadata"]["annotations"][ANNOTATION_RECORD] = json!(record.to_string());
    });
}

#[tokio::test]
async fn a_draining_group_survives_a_restart_despite_an_old_lost_entry() {
    for mode in ["multi-master", "2m-2s-sync", "dledger"] {
        let spec = |groups| {
            let mut spec = with_groups(mode, groups);
            spec["broker"]["scaleIn"] = json!({"lostBrokerGroups": ["broker-1"]});
            spec
        };
        let (fake, context) = running(spec(2)).await;
        unread(&fake, 1, "billing", 48, true);
        fake.user_applies("demo", spec(1));
        reconcile_repeatedly(&fake, &context).await;
        let last = "demo-broker-1";

        for pod in fake
            .names("pods")
            .iter()
            .filter(|pod| pod.starts_with(last))
        {
            fake.remove("pods", pod);
        }

        reconcile_once(&fake, &context, "demo").await.unwrap();
        assert!(fake.get("statefulsets", last).is_some(), "{mode}");
        backdate_absence(&fake, last);
        reconcile_repeatedly(&fake, &context).await;
        assert!(fake.get("statefulsets", last).is_some(), "{mode}");

        unread(&fake, 1, "billing", 0, true);
        converge(&fake, &context, "demo").await;
        assert_eq!(fake.get("statefulsets", last), None);
    }
}

#[tokio::test]
async fn omitting_the_group_count_removes_no_group() {
    let (fake, context) = running(with_groups("multi-master", 3)).await;
    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "nameServer": {"replicas": 1}}),
    );
    converge(&fake, &context, "demo").await;
    let object = fake.get("rocketclusters", "demo").unwrap();
    assert_eq!(object["status"]["groups"], 3);
    assert_eq!(fake.names("statefulsets").len(), 4);
}

#[tokio::test]
async fn a_process_may_die_at_any_write_while_groups_come_and_go() {
    may_die_at_any_write(
        &[
            with_groups("multi-master", 1),
            with_groups("multi-master", 3),
            with_groups("multi-master", 1),
        ],
        17,
        5,
        2,
    )
    .await;
}
