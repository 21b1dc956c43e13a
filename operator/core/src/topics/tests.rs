use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use serde_json::{Value, json};

use super::*;

fn topic(object: &str, second: u32, spec: Value) -> DesiredMetadata {
    let mut all = json!({"clusterRef": {"name": "demo"}});
    all.as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());
    let topic: RocketTopic = serde_json::from_value(json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketTopic",
        "metadata": {"name": object, "generation": 2, "creationTimestamp": format!("2026-01-01T00:00:{second:02}Z")},
        "spec": all,
    }))
    .unwrap();
    topic.declaration()
}

/// A broker group with these topics.
fn broker(name: &str, topics: Value) -> BrokerGroupMetadata {
    let table = topics
        .as_object()
        .unwrap()
        .clone()
        .into_iter()
        .map(|(name, row)| {
            (
                name,
                BrokerMetadataEntry::Topic(serde_json::from_value(row).unwrap()),
            )
        })
        .collect();
    BrokerGroupMetadata::new(name, Ok(table))
}

fn row(queues: i32) -> Value {
    json!({"readQueueNums": queues, "writeQueueNums": queues, "perm": 6, "attributes": {}, "topicSysFlag": 1})
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn now() -> Time {
    Time("2026-01-01T01:00:00Z".parse().unwrap())
}

fn says(
    declaration: &DesiredMetadata,
    all: &[DesiredMetadata],
    brokers: &[BrokerGroupMetadata],
    failures: &MetadataChangeFailures,
) -> (String, String, Vec<String>) {
    let status = status(
        MetadataResourceKind::Topic,
        declaration,
        &owners(all),
        brokers,
        failures,
        &now(),
    );
    let ready = &status.conditions[0];
    let others = status.conditions[1..].iter().map(|c| c.type_.clone());
    (
        format!("{} {}", ready.status, ready.reason),
        ready.message.clone(),
        others.collect(),
    )
}

/// Formats each change in `plan` as `broker name: field=value`. Only the fields that change are
/// listed.
fn changes(plan: &MetadataReconcilePlan) -> Vec<String> {
    let describe = |change: &PlannedMetadataChange| {
        let json = |entry: &BrokerMetadataEntry| match entry {
            BrokerMetadataEntry::Topic(topic) => json!(topic),
            BrokerMetadataEntry::ConsumerGroup(group) => json!(group),
            BrokerMetadataEntry::User(user) => json!(user.info),
        };
        let new = || json!(TopicConfig::new(&change.name, 0, 6));
        let before = change.before.as_ref().map_or_else(new, json);
        let differs = |(field, value): &(&String, &Value)| before[*field] != **value;
        let fields: Vec<String> = json(&change.after)
            .as_object()
            .unwrap()
            .iter()
            .filter(differs)
            .map(|(f, v)| format!("{f}={v}"))
            .collect();
        format!("{} {}: {}", change.broker, change.name, fields.join(" "))
    };
    plan.changes.iter().map(describe).collect()
}

#[test]
fn a_topic_is_created_adopted_and_repaired_while_others_are_left_alone() {
    let brokers = [
        broker("broker-0", json!({"orders": row(4), "other": row(1)})),
        broker("broker-1", json!({})),
    ];
    for (spec, expected) in [
        (
            // The spec does not set the queues, so an existing topic keeps its queue count.
            json!({}),
            vec!["broker-1 orders: readQueueNums=8 writeQueueNums=8"],
        ),
        (
            json!({"queues": 6, "permission": "ReadOnly"}),
            vec![
                "broker-0 orders: perm=4 readQueueNums=6 writeQueueNums=6",
                "broker-1 orders: perm=4 readQueueNums=6 writeQueueNums=6",
            ],
        ),
        (
            json!({"queues": 4, "messageType": "FIFO", "cleanupPolicy": "Delete"}),
            vec![
                r#"broker-0 orders: attributes={"message.type":"FIFO"}"#,
                r#"broker-1 orders: attributes={"cleanup.policy":"DELETE","message.type":"FIFO"} readQueueNums=4 writeQueueNums=4"#,
            ],
        ),
    ] {
        let plan = plan(
            MetadataResourceKind::Topic,
            &[topic("orders", 0, spec.clone())],
            &brokers,
            &BTreeSet::new(),
        );
        assert_eq!(changes(&plan), expected, "{spec}");
        assert!(plan.deletions.is_empty() && plan.noted_names.is_empty());
    }
}

#[test]
fn queues_are_removed_only_when_no_message_can_be_lost() {
    let orders = [topic("orders", 0, json!({"queues": 2}))];
    let mut broker = broker("broker-0", json!({"orders": row(8)}));
    let now = |broker: &BrokerGroupMetadata| {
        let plan = plan(
            MetadataResourceKind::Topic,
            &orders,
            std::slice::from_ref(broker),
            &names(&[]),
        );
        changes(&plan)
    };

    // The write queues are reduced first.
    assert!(shrinking(&orders, broker.table.as_ref().unwrap()).is_empty());
    assert_eq!(now(&broker), ["broker-0 orders: writeQueueNums=2"]);
    let table = broker.table.as_mut().unwrap();
    if let Some(BrokerMetadataEntry::Topic(topic)) = table.get_mut("orders") {
        topic.write_queue_nums = 2;
    }
    assert_eq!(shrinking(&orders, table), ["orders"]);

    for (queues_in_use, expected) in [
        (8, vec![]),
        (5, vec!["broker-0 orders: readQueueNums=5"]),
        (0, vec!["broker-0 orders: readQueueNums=2"]),
    ] {
        broker
            .queues_in_use
            .insert("orders".to_owned(), queues_in_use);
        assert_eq!(now(&broker), expected, "{queues_in_use}");
    }

    broker.queues_in_use.insert("orders".to_owned(), 5);
    let (ready, message, _) = says(
        &orders[0],
        &orders,
        &[broker],
        &MetadataChangeFailures::new(),
    );
    assert_eq!(ready, "True AsAsked");
    assert!(
        message.ends_with(
            "consumers still read 5 queues of broker-0, until the messages in them have expired"
        ),
        "{message}"
    );
}

#[test]
fn the_oldest_object_wins_a_name_conflict() {
    let all = [
        topic("young", 2, json!({"topic": "orders", "queues": 1})),
        topic(
            "old",
            1,
            json!({"topic": "orders", "queues": 4, "whenDeleted": "Delete"}),
        ),
        topic("twin", 1, json!({"topic": "orders", "queues": 9})),
    ];

    let brokers = [broker("broker-0", json!({"orders": row(4)}))];
    let plan = plan(MetadataResourceKind::Topic, &all, &brokers, &names(&[]));
    assert!(plan.changes.is_empty(), "{plan:?}");
    assert_eq!(plan.noted_names, names(&["orders"]));
    let (ready, message, others) = says(&all[0], &all, &brokers, &MetadataChangeFailures::new());
    assert_eq!(
        (ready.as_str(), message.as_str(), others),
        (
            "False NotTheOldest",
            "spec.topic: the topic orders belongs to RocketTopic old, which is older: delete one of the two",
            vec!["Stalled".to_owned()]
        )
    );

    let (ready, message, others) = says(&all[1], &all, &brokers, &MetadataChangeFailures::new());
    assert_eq!(
        (ready.as_str(), message.as_str(), others),
        (
            "True AsAsked",
            "the topic orders is on 1 of 1 broker groups",
            vec![]
        )
    );
}

#[test]
fn a_topic_without_an_object_is_deleted_only_if_recorded_for_deletion() {
    let noted = names(&["gone", "orders"]);
    let kept = [topic("orders", 0, json!({"queues": 4}))];
    let mut brokers = [
        broker(
            "broker-0",
            json!({"gone": row(1), "orders": row(4), "unmanaged": row(1)}),
        ),
        broker("broker-1", json!({"orders": row(4)})),
    ];
    let first = plan(MetadataResourceKind::Topic, &kept, &brokers, &noted);

    // Only the topic `gone` stays on the list of topics to delete. `orders` is dropped from that
    // list, because its `RocketTopic` now has the deletion policy `Retain`.
    assert_eq!(first.noted_names, names(&["gone"]));
    let deletion = PlannedMetadataDeletion {
        name: "gone".to_owned(),
        brokers: vec!["broker-0".to_owned()],
        all_groups_answered: true,
    };
    assert_eq!(first.deletions, std::slice::from_ref(&deletion));

    brokers[1].table = Err("broker-1 has no master".to_owned());
    let later = plan(MetadataResourceKind::Topic, &kept, &brokers, &noted);
    assert_eq!(
        later.deletions,
        [PlannedMetadataDeletion {
            all_groups_answered: false,
            ..deletion
        }]
    );
}

#[test]
fn a_leaving_group_gets_no_new_topics_and_a_later_group_no_ordered_topic() {
    let declared = [
        topic("keyed", 0, json!({"queues": 4, "messageType": "FIFO"})),
        topic("orders", 0, json!({"queues": 4})),
    ];
    let mut keyed = row(4);
    keyed["attributes"] = json!({"message.type": "FIFO"});
    let mut brokers = [
        broker("broker-0", json!({"keyed": keyed})),
        broker("broker-1", json!({})),
        broker("broker-2", json!({"orders": row(8)})),
    ];
    brokers[2].is_leaving = true;

    let pin = |brokers: &mut [BrokerGroupMetadata], rebalanced: &[String]| {
        for broker in &mut *brokers {
            broker.placed_topics.clear();
            broker.excluded_topics.clear();
        }
        place_ordered_topics(&mut BTreeMap::new(), &declared, brokers, rebalanced);
    };
    pin(&mut brokers, &[]);

    let now = |brokers: &[BrokerGroupMetadata]| {
        let plan = plan(MetadataResourceKind::Topic, &declared, brokers, &names(&[]));
        let changes: Vec<String> = plan
            .changes
            .into_iter()
            .map(|c| format!("{} {}", c.broker, c.name))
            .collect();
        changes
    };

    // A broker group that is leaving gets no new topics, but its existing topics are still updated
    // from their `RocketTopic` objects. Otherwise stale settings could be copied from that group to
    // other groups.
    assert_eq!(
        now(&brokers),
        ["broker-0 orders", "broker-1 orders", "broker-2 orders"]
    );

    let (ready, message, _) = says(
        &declared[0],
        &declared,
        &brokers,
        &MetadataChangeFailures::new(),
    );
    assert_eq!(ready, "True AsAsked");
    assert!(
        message
            .starts_with("the topic keyed is on 1 of 2 broker groups; broker-1 stays without it"),
        "{message}"
    );

    pin(&mut brokers, &["keyed".to_owned()]);
    assert_eq!(now(&brokers)[0], "broker-1 keyed");

    // The ordered topic is not moved to another broker group even if its own group is leaving or
    // does not respond.
    brokers[0].is_leaving = true;
    pin(&mut brokers, &[]);
    assert_eq!(now(&brokers), ["broker-1 orders", "broker-2 orders"]);
    brokers[0].table = Err("it has no master".to_owned());
    pin(&mut brokers, &[]);
    assert_eq!(now(&brokers), ["broker-1 orders", "broker-2 orders"]);
}

#[test]
fn the_status_names_the_groups_that_are_missing_or_reject_the_change() {
    let orders = [topic("orders", 0, json!({"queues": 4}))];
    let away = BrokerGroupMetadata {
        table: Err("broker-1 has no master".to_owned()),
        ..broker("broker-1", json!({}))
    };
    let brokers = [broker("broker-0", json!({"orders": row(4)})), away];
    assert_eq!(
        says(&orders[0], &orders, &brokers, &MetadataChangeFailures::new()),
        (
            "False WaitsForBrokers".to_owned(),
            "the topic orders is on 1 of 2 broker groups; the others get it as soon as possible: broker-1 has no master".to_owned(),
            vec!["Reconciling".to_owned()]
        )
    );

    let failure = MetadataChangeFailure {
        refused: true,
        why: "no".to_owned(),
    };
    let failures = [(("broker-0".to_owned(), "orders".to_owned()), failure)].into();
    let (ready, message, others) = says(&orders[0], &orders, &brokers, &failures);
    assert_eq!(
        (ready.as_str(), message.as_str(), others),
        (
            "False Refused",
            "broker-0 refuses the topic orders: no",
            vec!["Stalled".to_owned()]
        )
    );

    let compacted = [topic("orders", 0, json!({"cleanupPolicy": "Compaction"}))];
    let brokers = &brokers[..1];
    assert!(
        plan(
            MetadataResourceKind::Topic,
            &compacted,
            brokers,
            &names(&[])
        )
        .changes
        .is_empty()
    );

    let (_, message, _) = says(
        &compacted[0],
        &compacted,
        brokers,
        &MetadataChangeFailures::new(),
    );
    assert!(
        message.starts_with("spec.cleanupPolicy: broker-0 has the topic orders with DELETE"),
        "{message}"
    );
}

#[test]
fn the_status_keeps_its_timestamps_and_has_the_observed_generation() {
    let mut orders = topic("orders", 0, json!({}));
    let brokers = [broker("broker-0", json!({"orders": row(4)}))];
    let at = |declaration: &DesiredMetadata, now: Time| {
        let all = std::slice::from_ref(declaration);
        status(
            MetadataResourceKind::Topic,
            declaration,
            &owners(all),
            &brokers,
            &MetadataChangeFailures::new(),
            &now,
        )
    };
    let first = at(&orders, now());
    assert_eq!(first.observed_generation, Some(2));
    assert_eq!(
        (
            first.name.as_deref(),
            first.ready_broker_groups.zip(first.total_broker_groups),
            first.when_deleted
        ),
        (
            Some("orders"),
            Some((1, 1)),
            Some(VolumeRetentionPolicy::Retain)
        )
    );

    orders.status = Some(first.clone());
    assert_eq!(
        at(&orders, Time("2027-01-01T00:00:00Z".parse().unwrap())),
        first
    );
}

#[test]
fn consumer_groups_have_the_names_of_the_protocol() {
    let group: RocketConsumerGroup = serde_json::from_value(json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketConsumerGroup", "metadata": {"name": "billing"},
        "spec": {"clusterRef": {"name": "demo"}, "group": "Billing_1", "enabled": false, "maxRetries": 3},
    }))
    .unwrap();
    let existing = BrokerMetadataEntry::ConsumerGroup(SubscriptionGroupConfig::new("Billing_1"));
    let table = [("Billing_1".to_owned(), existing)].into();
    let brokers = [BrokerGroupMetadata::new("broker-0", Ok(table))];
    let plan = plan(
        MetadataResourceKind::ConsumerGroup,
        &[group.declaration()],
        &brokers,
        &names(&[]),
    );
    assert_eq!(
        changes(&plan),
        ["broker-0 Billing_1: consumeEnable=false retryMaxTimes=3"]
    );
}

/// Checks which objects the API server rejects, and which error message the user sees.
#[test]
fn the_crd_rules_reject_invalid_objects() {
    let refused = |spec: Value, old: Option<Value>| -> String {
        let of = |spec: Value| -> RocketTopic {
            let object = json!({"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketTopic", "metadata": {"name": "orders.v1"}, "spec": spec});
            serde_json::from_value(object).unwrap()
        };
        let new = of(spec);
        let checked = match old {
            Some(old) => new.validate_cel_update(&of(old)),
            None => new.validate_cel(),
        };
        checked.map_or_else(|errors| errors.to_string(), |()| String::new())
    };

    let plain = json!({"clusterRef": {"name": "demo"}, "topic": "orders"});
    assert_eq!(refused(plain.clone(), None), "");
    let expiring = |after: &str| json!({"clusterRef": {"name": "demo"}, "topic": "chat", "messageType": "Lite", "liteTopicExpiration": after});
    for (longest, too_long) in [("30d", "31d"), ("720h", "721h"), ("43200m", "43201m")] {
        assert_eq!(refused(expiring(longest), None), "");
        assert!(refused(expiring(too_long), None).contains("at most 30d"));
    }

    for (spec, old, sentence) in [
        (
            json!({"clusterRef": {"name": "demo"}}),
            None,
            "set spec.topic",
        ),
        (
            json!({"clusterRef": {"name": "demo"}, "topic": "%DLQ%x"}),
            None,
            "belong to consumer groups",
        ),
        (
            json!({"clusterRef": {"name": "demo"}, "topic": "TBW102"}),
            None,
            "brokers use themselves",
        ),
        (
            json!({"clusterRef": {"name": "other"}, "topic": "orders"}),
            Some(plain),
            "spec.clusterRef cannot be changed",
        ),
        (
            json!({"clusterRef": {"name": "demo"}, "cleanupPolicy": "Delete"}),
            Some(json!({"clusterRef": {"name": "demo"}, "cleanupPolicy": "Compaction"})),
            "spec.cleanupPolicy cannot be changed",
        ),
    ] {
        let message = refused(spec.clone(), old);
        assert!(message.contains(sentence), "{spec}: {message}");
    }
}

/// If the CRD schema allows an object to be empty, the schema must mark that object as atomic.
/// Otherwise server-side apply would reject a change from `{a: 1}` to `{}`.
#[test]
fn objects_that_may_be_empty_are_atomic() {
    for crd in crate::api::crds() {
        let schema = json!(crd.spec.versions[0].schema);
        let fields = &schema["openAPIV3Schema"]["properties"]["spec"]["properties"];
        let kind = &crd.spec.names.kind;
        for (name, field) in fields
            .as_object()
            .filter(|_| kind != "RocketCluster")
            .into_iter()
            .flatten()
        {
            if field["type"] == "object" && field["required"].is_null() {
                assert_eq!(field["x-kubernetes-map-type"], "atomic", "{kind}: {name}");
            }
        }
    }
}

#[test]
fn credentials_stay_while_the_cluster_is_unavailable_and_are_bound_to_one_uid() {
    let mut object = topic("orders", 0, json!({}));
    object.uid = Some("first".to_owned());
    object.status = Some(MetadataResourceStatus {
        credentials: Some(object.applied_credentials(None, &now())),
        ..MetadataResourceStatus::default()
    });
    let reason = MetadataReconcileBlocker {
        reason: "ClusterNotReady",
        message: String::new(),
    };
    object.status = Some(blocked_status(&object, &reason, &now()));
    assert!(object.credentials().is_some());
    object.uid = Some("second".to_owned());
    assert_eq!(object.credentials(), None);
}

#[test]
fn a_quota_replaces_all_limits_and_without_the_field_they_stay() {
    let user = |spec: &Value| {
        let mut object = json!({"metadata": {"name": "t"}, "spec": spec});
        object["spec"]["clusterRef"] = json!({"name": "demo"});
        let object: RocketUser = serde_json::from_value(object).unwrap();
        object.declaration()
    };
    let all = json!({
        "messagesInPerSecond": 1, "bytesInPerSecond": 2, "messagesOutPerSecond": 3,
        "bytesOutPerSecond": 4, "connections": 5, "waitingPolls": 6,
    });
    let one = json!({"connections": 9});
    let mut of_topic = None;
    let mut of_user = None;

    for (spec, expected) in [
        (json!({"quota": all}), &all),
        (json!({}), &all),
        (json!({"quota": one}), &one),
        (json!({"quota": {}}), &json!({})),
    ] {
        let patch = topic("t", 0, spec.clone()).patch;
        let after = of_topic.insert(patch.apply("t", of_topic.as_ref(), None));
        let quota = Quota::of_attributes(&after.as_topic().unwrap().attributes);
        assert_eq!(json!(quota), *expected, "{spec}");
        let after = of_user.insert(user(&spec).patch.apply("t", of_user.as_ref(), None));
        let quota = after.as_user().unwrap().info.quota;
        assert_eq!(json!(quota.unwrap_or_default()), *expected, "{spec}");
    }

    // An empty quota must be `None`, because brokers report it that way. Otherwise every reconcile
    // would see a difference and send the quota again.
    assert_eq!(of_user.unwrap().as_user().unwrap().info.quota, None);
}

#[test]
fn brokers_get_the_expiration_of_lite_topics_in_minutes() {
    for (expiration, minutes) in [("0s", "-1"), ("1s", "1"), ("2m", "2"), ("1d", "1440")] {
        let chat = topic("chat", 0, json!({"liteTopicExpiration": expiration}));
        let row = chat.patch.apply("chat", None, None);
        assert_eq!(
            row.attributes().unwrap()[protocol::lite::EXPIRATION],
            minutes
        );
    }
}
