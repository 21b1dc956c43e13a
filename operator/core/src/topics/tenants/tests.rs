use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::api::{RocketConsumerGroup, RocketTopic, RocketUser};
use crate::topics::{BrokerMetadataEntry, MetadataCustomResource, plan};
use crate::validate::{OperatorDefaults, validate};

fn cluster(tenants: Value) -> RocketCluster {
    let spec = json!({"mode": "multi-master", "tenants": tenants});
    let metadata = json!({"name": "my-mq", "namespace": "platform"});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

fn declare<K: MetadataCustomResource + DeserializeOwned>(
    namespace: &str,
    object: usize,
    spec: &Value,
) -> DesiredMetadata {
    let mut spec = spec.clone();
    spec["clusterRef"] = json!({"name": "my-mq", "namespace": "platform"});
    let metadata = json!({"name": format!("o{object}"), "namespace": namespace});
    let object: K = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
    let mut declared = object.declaration();
    declared.set_password("secret");
    declared
}

const PREFIXES: &[&str] = &["a-", "b-", "c-", "a-b-", "my-", "broker-", "rocketcluster-"];
/// Names that belong to the cluster itself.
const RESERVED: [&str; 9] = [
    "orders",
    "my-mq",
    "my-mq_REPLY_TOPIC",
    "broker-1",
    "rocketcluster-2",
    "TBW102",
    "TOOLS_CONSUMER",
    "%DLQ%billing",
    "%RETRY%billing_a-x",
];

fn name() -> impl Strategy<Value = String> + Clone {
    let start = select(&["", "", "", "%DLQ%", "%RETRY%"][..]);
    let prefix = prop_oneof![
        select(&PREFIXES[..4]),
        select(PREFIXES),
        select(&["", "a"][..])
    ];
    let rest = select(&["", "x", "y", "b-x", "mq", "1", "2"][..]);
    (start, prefix, rest).prop_map(|(start, prefix, rest)| format!("{start}{prefix}{rest}"))
}

fn pattern() -> impl Strategy<Value = String> + Clone {
    (name(), select(&["", "*"][..])).prop_map(|(name, end)| name + end)
}

/// Generates a spec that has the fields of all three kinds of object: topics, consumer groups and
/// users.
fn spec() -> impl Strategy<Value = Value> {
    let resource = prop_oneof![
        Just("*".to_owned()),
        (select(&["Topic", "Group", "Cluster"][..]), pattern())
            .prop_map(|(kind, name)| format!("{kind}:{name}")),
    ];
    let actions = vec(select(&["Pub", "Sub", "All", "Create", "Delete"][..]), 1..3);
    let permission = (resource, actions, select(&["Allow", "Deny"][..])).prop_map(
        |(resource, actions, decision)| json!({"resource": resource, "actions": actions, "decision": decision}),
    );
    let lists = (vec(pattern(), 0..3), vec(permission, 0..3));

    (name(), name(), 1..6, any::<bool>(), lists).prop_map(
        |(name, parent, queues, is_super, (patterns, permissions))| {
            json!({
                "topic": name, "group": name, "user": name, "queues": queues, "lite": {"topic": parent},
                "superUser": is_super, "publish": patterns, "consume": patterns, "consumerGroups": patterns,
                "permissions": permissions,
            })
        },
    )
}

/// Whether a row defines this name or grants access to it.
fn touches(row: &BrokerMetadataEntry, name: &str) -> bool {
    match row {
        BrokerMetadataEntry::Topic(topic) => topic.topic_name == name,
        BrokerMetadataEntry::ConsumerGroup(group) => {
            group.group_name == name || group.attributes.values().any(|value| value == name)
        }
        BrokerMetadataEntry::User(user) => {
            let reaches = |entry: &PolicyEntryInfo| {
                let (kind, pattern) = entry.resource.split_once(':').unwrap_or(("Cluster", ""));
                let start = pattern.strip_suffix('*');
                kind == "Cluster"
                    || entry
                        .actions
                        .iter()
                        .any(|a| ["All", "Create", "Delete"].contains(&&**a))
                    || start.map_or(pattern == name, |start| name.starts_with(start))
            };
            let mut allowed = user.permissions.iter().filter(|e| e.decision == "Allow");
            user.info.username == name
                || user.info.user_type.as_deref() == Some("Super")
                || allowed.any(reaches)
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// The tenant `one` declares arbitrary topics, consumer groups and users in several rounds.
    /// Nothing that the tenant has created is ever deleted.
    #[test]
    fn a_tenant_touches_no_other_name_and_keeps_to_its_quota(
        prefix in prop_oneof![Just("a-"), select(PREFIXES)],
        other in select(PREFIXES),
        rounds in vec(vec(spec(), 0..12), 1..4),
    ) {
        let quota = json!({"topics": 2, "queues": 6, "consumerGroups": 2, "users": 2});
        let cluster = cluster(json!([
            {"namespace": "one", "prefix": prefix, "quota": quota},
            {"namespace": "two", "prefix": other},
        ]));
        let of_other = ["", "%DLQ%", "%RETRY%"].map(|start| format!("{start}{other}x"));
        let foreign = Vec::from_iter(RESERVED.into_iter().chain(of_other.iter().map(String::as_str)));

        type Declare = fn(&str, usize, &Value) -> DesiredMetadata;
        for (kind, declare) in [
            (MetadataResourceKind::Topic, declare::<RocketTopic> as Declare),
            (MetadataResourceKind::ConsumerGroup, declare::<RocketConsumerGroup>),
            (MetadataResourceKind::User, declare::<RocketUser>),
        ] {
            let mut claims = TenantClaims::new();
            let mut table = BTreeMap::new();
            for specs in &rounds {
                let mut objects = Vec::from_iter(specs.iter().enumerate().map(|(at, spec)| {
                    declare(if at % 6 == 5 { "stranger" } else { "one" }, at, spec)
                }));
                Tenants::of(&cluster).admit(kind, &mut objects, &mut claims);
                prop_assert!(objects.iter().all(|object| object.namespace == "one"));
                let brokers = [BrokerGroupMetadata::new("broker-0", Ok(table.clone()))];
                for change in plan(kind, &objects, &brokers, &BTreeSet::new()).changes {
                    let touched = foreign.iter().find(|name| touches(&change.after, name));
                    prop_assert_eq!(touched, None, "{:?}", change.after);
                    table.insert(change.name, change.after);
                }
                let topics = table.values().filter_map(BrokerMetadataEntry::as_topic);
                let queues: i32 = topics.map(|topic| topic.write_queue_nums).sum();
                prop_assert!(table.len() <= 2 && queues <= 6, "{:?}", table);
            }
        }
    }
}

#[test]
fn a_prefix_covers_neither_another_one_nor_a_name_of_the_cluster() {
    let with = |namespace: &str, prefix: &str| {
        let first = json!({"namespace": "one", "prefix": "team-a-"});
        cluster(json!([first, {"namespace": namespace, "prefix": prefix}]))
    };
    let problems = |cluster: &RocketCluster| {
        let result = validate(cluster, &OperatorDefaults::default());
        result.err().map(|invalid| invalid.to_string())
    };
    let valid = with("two", "team-b-");
    assert!(problems(&valid).is_none() && valid.validate_cel().is_ok());

    for (namespace, prefix, sentence) in [
        ("two", "team-", "overlaps"),
        ("one", "other-", "overlaps"),
        ("two", "my-", "covers my-mq"),
        ("two", "broker-", "covers broker-0"),
        ("platform", "other-", "own namespace"),
    ] {
        let said = problems(&with(namespace, prefix)).unwrap();
        assert!(said.contains(sentence), "{said}");
    }

    assert!(with("two", "team-").validate_cel().is_err());
}

#[test]
fn a_user_can_only_lower_the_limits_of_its_tenant() {
    let limits = json!({"connections": 10, "waitingPolls": 10, "messagesInPerSecond": 10});
    let cluster =
        cluster(json!([{"namespace": "one", "prefix": "a-", "quota": {"perUser": limits}}]));
    let spec = json!({"user": "a-x", "quota": {"connections": 5, "waitingPolls": 50}});
    let mut users = vec![declare::<RocketUser>("one", 0, &spec)];
    Tenants::of(&cluster).admit(
        MetadataResourceKind::User,
        &mut users,
        &mut TenantClaims::new(),
    );
    let row = users[0].patch.apply("a-x", None, None);
    assert_eq!(
        json!(row.as_user().unwrap().info.quota),
        json!({"connections": 5, "waitingPolls": 10, "messagesInPerSecond": 10})
    );
}

#[test]
fn a_tenant_gets_a_compacted_topic_only_if_the_cluster_allows_it() {
    // Returns the cleanup policies of the topics that would be created, and the object's problem.
    let reconcile = |namespace: &str, tenant: &Value, claims: &mut TenantClaims| {
        let kind = MetadataResourceKind::Topic;
        let cluster = cluster(json!([tenant]));
        let spec = json!({"topic": "a-x", "cleanupPolicy": "Compaction"});
        let mut objects = vec![declare::<RocketTopic>(namespace, 0, &spec)];
        let rejected = Tenants::of(&cluster).admit(kind, &mut objects, claims);

        let brokers = [BrokerGroupMetadata::new("broker-0", Ok(BTreeMap::new()))];
        let changes = plan(kind, &objects, &brokers, &BTreeSet::new()).changes;
        let topics = changes.iter().filter_map(|change| change.after.as_topic());
        let policies = topics.map(|topic| topic.attributes.get("cleanup.policy").cloned());
        let object = objects.iter().chain(&rejected).next().unwrap();
        (Vec::from_iter(policies), object.problem.clone())
    };
    let default_tenant = json!({"namespace": "one", "prefix": "a-"});
    let trusted_tenant = json!({"namespace": "one", "prefix": "a-", "allowCompaction": true});
    let created = (vec![Some(COMPACTION.to_owned())], None);
    let refusal = Some(MetadataProblem::NotAllowed(COMPACTION_NOT_ALLOWED.into()));
    let claims = &mut TenantClaims::new();

    assert_eq!(
        reconcile("one", &default_tenant, claims),
        (vec![], refusal.clone())
    );
    assert!(claims.is_empty());
    assert_eq!(reconcile("platform", &default_tenant, claims), created);
    assert_eq!(reconcile("one", &trusted_tenant, claims), created);

    // After an earlier claim of the name, the topic is not created without compaction either.
    assert_eq!(reconcile("one", &default_tenant, claims), (vec![], refusal));
}
