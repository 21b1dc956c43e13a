//! Tests that reconcile topics and consumer groups. They run against the simulated Kubernetes in
//! `fixtures`, and against fake in-memory brokers.

mod credentials;
mod placement;
mod speed;
mod tenants;
mod unreadable;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Mutex;

use async_trait::async_trait;
use operator_core::topics::{
    BrokerMetadataEntry, BrokerMetadataTable, MetadataChangeFailure, MetadataResourceKind,
    PlannedMetadataChange,
};
use operator_executor::AdminRequestError;
use protocol::body::{DataVersion, TopicConfig};
use remoting::RemotingClient;
use serde_json::{Value, json};

use super::*;
use crate::controller::{STALLED_REQUEUE_INTERVAL, secrets};
use crate::fixtures::{CrashPoint, FakeKube};

/// Fake brokers by address, each with its topics. The operator handles consumer groups with the
/// same code as topics, so one table per broker is enough.
#[derive(Clone, Default)]
struct FakeMetadataAdmin {
    tables: Arc<Mutex<BTreeMap<String, BrokerMetadataTable>>>,
    /// The addresses of the brokers that are away, and so do not answer.
    away: Arc<Mutex<BTreeSet<String>>>,
    /// Calls that changed something.
    writes: Arc<Mutex<Vec<String>>>,
    /// All calls that read or change a broker's tables, each with its number of rows.
    calls: Arc<Mutex<Vec<String>>>,
    /// The names of the table entries, such as topics, that the brokers refuse to write.
    refused: Arc<Mutex<BTreeSet<String>>>,
}

impl FakeMetadataAdmin {
    fn answer<T>(
        &self,
        broker: &str,
        answer: impl FnOnce(&mut BrokerMetadataTable) -> T,
    ) -> Result<T, String> {
        if self.away.lock().unwrap().contains(broker) {
            return Err("connection refused".to_owned());
        }
        let mut tables = self.tables.lock().unwrap();
        Ok(answer(tables.entry(broker.to_owned()).or_default()))
    }

    fn record_write(&self, what: String) {
        self.writes.lock().unwrap().push(what);
    }

    fn record_call(&self, what: String) {
        self.calls.lock().unwrap().push(what);
    }

    /// Returns the name and the number of write queues of each topic that `broker` has.
    fn has(&self, broker: &str) -> Vec<String> {
        let tables = self.tables.lock().unwrap();
        tables
            .get(broker)
            .into_iter()
            .flatten()
            .map(|(name, row)| {
                format!(
                    "{name}={}",
                    json!(row.as_topic().map(|topic| topic.write_queue_nums))
                )
            })
            .collect()
    }

    fn set(&self, broker: &str, topic: &str, queues: i32) {
        let row = BrokerMetadataEntry::Topic(TopicConfig::new(topic, queues, 6));
        self.answer(broker, |table| table.insert(topic.to_owned(), row))
            .unwrap();
    }
}

#[async_trait]
impl MetadataAdmin for FakeMetadataAdmin {
    fn with_client(&self, _: &RemotingClient) -> Arc<dyn MetadataAdmin> {
        Arc::new(self.clone())
    }

    async fn version(
        &self,
        broker: &str,
        kind: MetadataResourceKind,
    ) -> Result<Option<DataVersion>, AdminRequestError> {
        self.record_call(format!("{broker}: version"));
        let version = self.answer(broker, |table| {
            let mut hasher = DefaultHasher::new();
            format!("{table:?}").hash(&mut hasher);
            DataVersion {
                counter: hasher.finish().cast_signed(),
                ..DataVersion::default()
            }
        });
        let version = version.map_err(AdminRequestError::Refused)?;
        Ok((kind != MetadataResourceKind::User).then_some(version))
    }

    async fn table(
        &self,
        broker: &str,
        _: MetadataResourceKind,
        names: &BTreeSet<String>,
    ) -> Result<BrokerMetadataTable, AdminRequestError> {
        self.record_call(format!("{broker}: read {}", names.len()));
        let all = self.answer(broker, |table| {
            table
                .iter()
                .filter(|(name, _)| names.contains(*name))
                .map(|(name, row)| (name.clone(), row.clone()))
                .collect()
        });
        all.map_err(AdminRequestError::Refused)
    }

    async fn queues_in_use(&self, _: &str, _: &str) -> Result<i32, AdminRequestError> {
        Ok(0)
    }

    async fn change(
        &self,
        broker: &str,
        changes: &[PlannedMetadataChange],
    ) -> Result<(), MetadataChangeFailure> {
        self.record_call(format!("{broker}: change {}", changes.len()));
        let refused = self.refused.lock().unwrap();
        if changes.iter().any(|change| refused.contains(&change.name)) {
            return Err(MetadataChangeFailure {
                refused: true,
                why: "no".to_owned(),
            });
        }

        let done = self.answer(broker, |table| {
            for change in changes {
                self.record_write(format!("{} {}", change.broker, change.name));
                table.insert(change.name.clone(), change.after.clone());
            }
        });
        let failed = |why| MetadataChangeFailure {
            refused: false,
            why,
        };
        done.map_err(failed)
    }

    async fn delete(
        &self,
        broker: &str,
        _: MetadataResourceKind,
        name: &str,
    ) -> Result<(), AdminRequestError> {
        self.record_write(format!("{broker} without {name}"));
        let done = self.answer(broker, |table| {
            table.remove(name);
        });
        done.map_err(AdminRequestError::Refused)
    }

    async fn delete_routes(
        &self,
        _: &str,
        _: &str,
        _: MetadataResourceKind,
        _: &str,
    ) -> Result<(), AdminRequestError> {
        Ok(())
    }
}

/// A cluster with two broker groups, whose masters have the addresses `a` and `b`.
fn setup() -> (
    FakeKube,
    Arc<FakeMetadataAdmin>,
    Arc<MetadataReconcileContext>,
) {
    let fake = FakeKube::default();
    fake.user_applies("demo", json!({"mode": "multi-master"}));
    let groups = json!([{"name": "broker-0", "masterAddress": "a"}, {"name": "broker-1", "masterAddress": "b"}]);
    fake.edit("rocketclusters", "demo", |o| {
        o["status"]["brokerGroups"] = groups;
        o["status"]["observedGeneration"] = o["metadata"]["generation"].clone();
    });
    let memory = Arc::new(FakeMetadataAdmin::default());
    let shared = shared(&fake, &memory);
    (fake, memory, shared)
}

/// Creates a fresh reconcile context, as a newly started operator process would have.
fn shared(fake: &FakeKube, memory: &Arc<FakeMetadataAdmin>) -> Arc<MetadataReconcileContext> {
    Arc::new(MetadataReconcileContext {
        context: fake.context(),
        brokers: memory.clone(),
    })
}

fn apply(fake: &FakeKube, plural: &str, name: &str, spec: Value) {
    // A `plural` of the form `<namespace>/<plural>` selects a namespace other than `shop`. See
    // `FakeKube::handle_request`.
    let (namespace, unqualified) = plural.split_once('/').unwrap_or(("shop", plural));
    let kind = match unqualified {
        "rockettopics" => "RocketTopic",
        "rocketusers" => "RocketUser",
        _ => "RocketConsumerGroup",
    };
    let object = json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": kind, "spec": spec,
        "metadata": {"name": name, "namespace": namespace, "uid": format!("uid-{plural}-{name}"), "generation": 1, "creationTimestamp": "2026-01-01T00:00:00Z"},
        "status": operator_core::api::initial_status(),
    });
    fake.insert(plural, object);
}

async fn reconcile_once(
    fake: &FakeKube,
    shared: &Arc<MetadataReconcileContext>,
) -> Result<Action, Error> {
    let object = fake.get("rocketclusters", "demo").unwrap();
    reconcile(
        Arc::new(serde_json::from_value(object).unwrap()),
        shared.clone(),
    )
    .await
}

fn ready(fake: &FakeKube, plural: &str, name: &str) -> String {
    let status = fake.get(plural, name).unwrap()["status"].take();
    assert_eq!(status["observedGeneration"], 1);
    let ready = &status["conditions"][0];
    format!(
        "{} {}",
        ready["status"].as_str().unwrap(),
        ready["reason"].as_str().unwrap()
    )
}

#[tokio::test]
async fn a_deleted_user_does_not_return_with_a_group() {
    let (fake, memory, shared) = setup();
    with_users(&fake, &shared).await;
    apply(
        &fake,
        "rocketusers",
        "app",
        json!({"clusterRef": {"name": "demo"}}),
    );
    reconcile_once(&fake, &shared).await.unwrap();
    let labels = json!({"rocketcluster.io/cluster": "demo"});
    let claim = json!({"metadata": {"name": "data-demo-broker-1-0", "labels": labels}});
    fake.insert("persistentvolumeclaims", claim);

    let mut removed = Value::Null;
    fake.edit("rocketclusters", "demo", |o| {
        removed = o["status"]["brokerGroups"]
            .as_array_mut()
            .unwrap()
            .remove(1);
    });
    fake.remove("rocketusers", "app");
    reconcile_once(&fake, &shared).await.unwrap();
    let has_user = |broker: &str| memory.has(broker).contains(&"app=null".to_owned());
    assert!(!has_user("a") && has_user("b"));

    fake.edit("rocketclusters", "demo", |o| {
        o["status"]["brokerGroups"]
            .as_array_mut()
            .unwrap()
            .push(removed);
    });
    reconcile_once(&fake, &shared).await.unwrap();
    assert!(!has_user("b"));
}

#[tokio::test]
async fn a_topic_is_created_on_all_groups_and_drift_is_reverted() {
    let (fake, memory, shared) = setup();
    memory.set("a", "other", 3);
    assert_eq!(
        reconcile_once(&fake, &shared).await.unwrap(),
        Action::requeue(EMPTY_RESYNC_INTERVAL)
    );
    apply(
        &fake,
        "rockettopics",
        "orders",
        json!({"clusterRef": {"name": "demo"}, "queues": 4}),
    );
    apply(
        &fake,
        "rockettopics",
        "elsewhere",
        json!({"clusterRef": {"name": "other"}}),
    );
    assert_eq!(
        reconcile_once(&fake, &shared).await.unwrap(),
        Action::requeue(RESYNC_INTERVAL)
    );
    assert_eq!(ready(&fake, "rockettopics", "orders"), "True AsAsked");
    let both = (
        vec!["orders=4".to_owned(), "other=3".to_owned()],
        vec!["orders=4".to_owned()],
    );
    assert_eq!((memory.has("a"), memory.has("b")), both);

    memory.set("a", "orders", 2);
    memory.answer("b", |table| table.clear()).unwrap();
    memory.writes.lock().unwrap().clear();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!((memory.has("a"), memory.has("b")), both);
    assert_eq!(
        *memory.writes.lock().unwrap(),
        ["broker-0 orders", "broker-1 orders"]
    );

    // If nothing has changed, a reconcile writes neither to Kubernetes nor to the brokers.
    fake.state().writes.clear();
    memory.writes.lock().unwrap().clear();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(fake.state().writes, [""; 0]);
    assert!(memory.writes.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_broker_that_was_down_gets_the_change_later() {
    let (fake, memory, shared) = setup();
    apply(
        &fake,
        "rocketconsumergroups",
        "billing",
        json!({"clusterRef": {"name": "demo"}, "maxRetries": 3}),
    );
    memory.away.lock().unwrap().insert("b".to_owned());
    assert_eq!(
        reconcile_once(&fake, &shared).await.unwrap(),
        Action::requeue(STALLED_REQUEUE_INTERVAL)
    );
    assert_eq!(
        ready(&fake, "rocketconsumergroups", "billing"),
        "False WaitsForBrokers"
    );
    assert_eq!((memory.has("a").len(), memory.has("b").len()), (1, 0));

    memory.away.lock().unwrap().clear();
    assert_eq!(
        reconcile_once(&fake, &shared).await.unwrap(),
        Action::requeue(RESYNC_INTERVAL)
    );
    assert_eq!(
        ready(&fake, "rocketconsumergroups", "billing"),
        "True AsAsked"
    );
    assert_eq!(memory.has("b").len(), 1);
}

#[tokio::test]
async fn objects_deleted_while_the_operator_was_down_are_detected() {
    let (fake, memory, before) = setup();
    let spec =
        |when: &str| json!({"clusterRef": {"name": "demo"}, "queues": 1, "whenDeleted": when});
    apply(&fake, "rockettopics", "kept", spec("Retain"));
    apply(&fake, "rockettopics", "gone", spec("Delete"));
    memory.set("a", "unmanaged", 1);
    reconcile_once(&fake, &before).await.unwrap();
    fake.remove("rockettopics", "kept");
    fake.remove("rockettopics", "gone");
    memory.away.lock().unwrap().insert("b".to_owned());
    let later = shared(&fake, &memory);
    assert_eq!(
        reconcile_once(&fake, &later).await.unwrap(),
        Action::requeue(STALLED_REQUEUE_INTERVAL)
    );

    memory.away.lock().unwrap().clear();
    reconcile_once(&fake, &later).await.unwrap();
    assert_eq!(memory.has("a"), ["kept=1", "unmanaged=1"]);
    assert_eq!(memory.has("b"), ["kept=1"]);
    assert_eq!(
        reconcile_once(&fake, &later).await.unwrap(),
        Action::requeue(EMPTY_RESYNC_INTERVAL)
    );
}

/// The operator crashes before or after one of its writes, and the RocketTopic is then deleted. The
/// restarted operator must still delete the topic from the brokers. The test tries every write as
/// the point of the crash.
#[tokio::test]
async fn no_topic_is_forgotten_when_the_operator_dies() {
    for when in [CrashPoint::Before, CrashPoint::After] {
        for call in 1..=2 {
            let (fake, memory, before) = setup();
            let spec = json!({"clusterRef": {"name": "demo"}, "whenDeleted": "Delete"});
            apply(&fake, "rockettopics", "orders", spec);
            fake.crash_after(call, when);
            reconcile_once(&fake, &before).await.unwrap_err();
            fake.state().crash = None;
            fake.remove("rockettopics", "orders");
            reconcile_once(&fake, &shared(&fake, &memory))
                .await
                .unwrap();
            assert_eq!(memory.has("a"), [""; 0], "{when:?} {call}");
        }
    }
}

#[tokio::test]
async fn an_unreadable_object_causes_no_deletion() {
    let (fake, memory, shared) = setup();
    let spec = json!({"clusterRef": {"name": "demo"}, "queues": 1, "whenDeleted": "Delete"});
    apply(&fake, "rockettopics", "orders", spec);
    reconcile_once(&fake, &shared).await.unwrap();
    fake.edit("rockettopics", "orders", |o| {
        o["spec"]["queues"] = json!("many")
    });
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(memory.has("a"), ["orders=1"]);
}

#[tokio::test]
async fn an_unknown_field_is_reported_and_the_topic_stays_unchanged() {
    let (fake, memory, shared) = setup();
    let spec = json!({"clusterRef": {"name": "demo"}, "queues": 1, "whenDeleted": "Delete"});
    apply(&fake, "rockettopics", "orders", spec);
    reconcile_once(&fake, &shared).await.unwrap();
    fake.edit("rockettopics", "orders", |o| {
        o["spec"]["queues"] = json!(2);
        o["spec"]["encryption"] = json!({});
    });
    let object = || fake.get("rockettopics", "orders").unwrap();
    let event = watcher::Event::Apply(serde_json::from_value(object()).unwrap());
    report_unreadable::<RocketTopic>(shared.context.clone(), Ok(event))
        .await
        .unwrap();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(memory.has("a"), ["orders=1"]);
    let status = object()["status"].to_string();
    assert!(
        status.contains("spec.encryption: unknown field"),
        "{status}"
    );

    fake.edit("rockettopics", "orders", |o| {
        o["spec"]["encryption"] = Value::Null
    });
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(memory.has("a"), ["orders=2"]);
    assert!(!object().to_string().contains("NotReadable"));
}

#[tokio::test]
async fn an_object_reports_that_its_cluster_is_missing() {
    let (fake, _, shared) = setup();
    apply(
        &fake,
        "rockettopics",
        "orders",
        json!({"clusterRef": {"name": "nowhere"}}),
    );
    report_missing_cluster(&shared, "shop", "nowhere")
        .await
        .unwrap();
    assert_eq!(
        ready(&fake, "rockettopics", "orders"),
        "False ClusterNotFound"
    );
}

#[tokio::test]
async fn a_paused_cluster_changes_no_topic() {
    let (fake, memory, shared) = setup();
    fake.edit("rocketclusters", "demo", |o| {
        o["spec"]["paused"] = json!(true)
    });
    apply(
        &fake,
        "rockettopics",
        "orders",
        json!({"clusterRef": {"name": "demo"}}),
    );
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, "rockettopics", "orders"), "False Paused");
    // The status must have the condition `Stalled`. Otherwise `helm upgrade --wait` would wait
    // until its timeout.
    let status = fake.get("rockettopics", "orders").unwrap()["status"].take();
    assert_eq!(status["conditions"][1]["type"], "Stalled");
    assert!(memory.writes.lock().unwrap().is_empty());
}

/// Enables authentication in the cluster's spec, so that the cluster can have users, and runs the
/// cluster controller.
async fn with_users(fake: &FakeKube, shared: &Arc<MetadataReconcileContext>) {
    with_security(fake, shared, json!({"authentication": {}})).await;
}

async fn with_security(fake: &FakeKube, shared: &Arc<MetadataReconcileContext>, security: Value) {
    fake.edit("rocketclusters", "demo", |o| {
        o["spec"]["security"] = security
    });
    let object = fake.get("rocketclusters", "demo").unwrap();
    let status = object["status"].clone();
    let object = Arc::new(serde_json::from_value(object).unwrap());
    super::super::reconcile(object, shared.context.clone())
        .await
        .unwrap();
    fake.edit("rocketclusters", "demo", |o| o["status"] = status);
}

#[tokio::test]
async fn a_user_gets_a_secret_and_is_deleted_with_its_object() {
    let (fake, memory, shared) = setup();
    let spec = json!({"clusterRef": {"name": "demo"}, "publish": ["orders"], "consume": ["orders"], "consumerGroups": ["billing"]});
    apply(&fake, "rocketusers", "billing", spec);
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(
        ready(&fake, "rocketusers", "billing"),
        "False NoAuthentication"
    );

    with_users(&fake, &shared).await;
    assert_eq!(
        reconcile_once(&fake, &shared).await.unwrap(),
        Action::requeue(RESYNC_INTERVAL)
    );
    assert_eq!(ready(&fake, "rocketusers", "billing"), "True AsAsked");
    let secret = fake.get("secrets", "billing-rocketmq-user").unwrap();
    assert_eq!(
        secret["metadata"]["ownerReferences"][0]["kind"],
        "RocketUser"
    );
    let read = |secret: Value| secrets::contents(&serde_json::from_value(secret).unwrap());
    let password = read(secret)["password"].clone();
    let row = |broker: &str, name: &str| {
        let found = memory.answer(broker, |table| table.get(name).cloned());
        let user = found.unwrap()?.as_user()?.clone();
        let mut row = json!(user.info);
        row["permissions"] = json!(user.permissions);
        Some(row)
    };
    let expected = json!({"username": "billing", "password": password, "userType": "Normal", "userStatus": "enable", "permissions": [
        {"resource": "Group:TOOLS_CONSUMER", "actions": ["Sub"], "decision": "Allow"},
        {"resource": "Group:billing", "actions": ["Sub", "Get"], "decision": "Allow"},
        {"resource": "Topic:orders", "actions": ["Pub", "Sub", "Get"], "decision": "Allow"},
    ]});
    for broker in ["a", "b"] {
        assert_eq!(row(broker, "billing"), Some(expected.clone()));
        assert_eq!(row(broker, "admin").unwrap()["userType"], "Super");
    }
    {
        let state = fake.state();
        let others = state
            .objects
            .iter()
            .filter(|((plural, ..), _)| plural != "secrets");
        for (key, object) in others {
            assert!(!object.to_string().contains(&password), "{key:?}");
        }
        assert!(state.events.iter().all(|event| !event.contains(&password)));
    }

    // Somebody gives the user more permissions.
    let more = |table: &mut BrokerMetadataTable| {
        let Some(BrokerMetadataEntry::User(user)) = table.get_mut("billing") else {
            panic!("no user")
        };
        user.info.user_type = Some("Super".to_owned());
    };
    memory.answer("a", more).unwrap();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(row("a", "billing"), Some(expected));

    // Somebody deletes the Secret. Applications and brokers still have its password.
    fake.remove("secrets", "billing-rocketmq-user");
    let shared = self::shared(&fake, &memory);
    with_users(&fake, &shared).await;
    reconcile_once(&fake, &shared).await.unwrap();
    let secret = fake.get("secrets", "billing-rocketmq-user").unwrap();
    assert_eq!(read(secret)["password"], password);

    fake.remove("rocketusers", "billing");
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!((row("a", "billing"), row("b", "billing")), (None, None));
    assert!(row("a", "admin").is_some());
}

#[tokio::test]
async fn a_secret_of_somebody_else_is_not_used() {
    let (fake, memory, shared) = setup();
    with_users(&fake, &shared).await;

    // This Secret belongs to another application: its username is `postgres`, in Base64.
    let other = json!({"metadata": {"name": "db", "namespace": "shop"}, "data": {"username": "cG9zdGdyZXM=", "password": "eA=="}});
    fake.insert("secrets", other);
    apply(
        &fake,
        "rocketusers",
        "billing",
        json!({"clusterRef": {"name": "demo"}, "bindingSecretRef": {"name": "db"}}),
    );
    reconcile_once(&fake, &shared).await.unwrap();

    assert_eq!(
        ready(&fake, "rocketusers", "billing"),
        "False SecretNotUsable"
    );
    assert_eq!(
        fake.get("secrets", "db").unwrap()["data"]["password"],
        "eA=="
    );
    assert_eq!(
        memory.answer("a", |table| table.contains_key("billing")),
        Ok(false)
    );
}

const RECORD: &str = "demo-rocketmq-topics";

#[tokio::test]
async fn nothing_is_deleted_while_restored_objects_arrive() {
    let spec = json!({"clusterRef": {"name": "demo"}, "whenDeleted": "Delete"});
    let objects = [
        ("rocketconsumergroups", "billing", spec.clone()),
        ("rockettopics", "orders", spec),
        (
            "rocketusers",
            "shop",
            json!({"clusterRef": {"name": "demo"}}),
        ),
    ];

    // A tool that restores Kubernetes objects may drop their owner references, keep them, or
    // rewrite them. Test all three cases.
    for owner in [None, Some("uid-of-demo"), Some("restored")] {
        let (old, memory, before) = setup();
        with_users(&old, &before).await;
        for (plural, name, spec) in &objects {
            apply(&old, plural, name, spec.clone());
        }
        reconcile_once(&old, &before).await.unwrap();
        let all = memory.has("a");

        let (fake, ..) = setup();
        fake.edit("rocketclusters", "demo", |o| {
            o["metadata"]["uid"] = json!("restored")
        });
        let mut map = old.get("configmaps", RECORD).unwrap();
        match owner {
            Some(uid) => map["metadata"]["ownerReferences"][0]["uid"] = json!(uid),
            None => map["metadata"]["ownerReferences"] = json!([]),
        }
        fake.insert("configmaps", map);
        let after = shared(&fake, &memory);
        with_users(&fake, &after).await;
        for (plural, name, spec) in &objects {
            reconcile_once(&fake, &after).await.unwrap();
            assert_eq!(memory.has("a"), all, "{owner:?}, before {name}");
            apply(&fake, plural, name, spec.clone());
            reconcile_once(&fake, &after).await.unwrap();
        }

        // Deleting the restored objects deletes their topics, groups and users as usual.
        for (plural, name, _) in &objects {
            fake.remove(plural, name);
        }
        reconcile_once(&fake, &after).await.unwrap();
        assert_eq!(memory.has("a"), ["admin=null"]);
    }
}

const USER_SECRET: &str = "billing-rocketmq-user";

/// A cluster with the RocketUser `billing`.
async fn setup_with_user() -> (
    FakeKube,
    Arc<FakeMetadataAdmin>,
    Arc<MetadataReconcileContext>,
) {
    let (fake, memory, shared) = setup();
    with_users(&fake, &shared).await;
    apply(
        &fake,
        "rocketusers",
        "billing",
        json!({"clusterRef": {"name": "demo"}}),
    );
    reconcile_once(&fake, &shared).await.unwrap();
    (fake, memory, shared)
}

/// Returns the password in a Secret, and asserts that all brokers have the same password for that
/// user.
fn effective_password(fake: &FakeKube, memory: &FakeMetadataAdmin, secret: &str) -> String {
    let secret = fake.get("secrets", secret).expect("the Secret exists");
    let data = secrets::contents(&serde_json::from_value(secret).unwrap());
    for table in memory.tables.lock().unwrap().values() {
        let user = table[&data["username"]].as_user().unwrap();
        assert_eq!(user.info.password.as_ref(), Some(&data["password"]));
    }
    data["password"].clone()
}

#[tokio::test]
async fn a_user_that_is_created_again_gets_a_new_secret_and_password() {
    for object in ["billing", "renamed"] {
        for (collected, reconciled) in [(true, true), (true, false), (false, true), (false, false)]
        {
            let (fake, memory, shared) = setup_with_user().await;
            let old = effective_password(&fake, &memory, USER_SECRET);
            fake.remove("rocketusers", "billing");
            if collected {
                fake.remove("secrets", USER_SECRET);
            }
            if reconciled {
                reconcile_once(&fake, &shared).await.unwrap();
            }
            let spec = json!({"clusterRef": {"name": "demo"}, "user": "billing", "bindingSecretRef": {"name": USER_SECRET}});
            apply(&fake, "rocketusers", object, spec);
            fake.edit("rocketusers", object, |o| {
                o["metadata"]["uid"] = json!("second")
            });
            reconcile_once(&fake, &shared).await.unwrap();

            assert_eq!(ready(&fake, "rocketusers", object), "True AsAsked");
            assert_ne!(
                effective_password(&fake, &memory, USER_SECRET),
                old,
                "{object} {collected} {reconciled}"
            );

            let secret = fake.get("secrets", USER_SECRET).unwrap();
            assert_eq!(secret["metadata"]["ownerReferences"][0]["uid"], "second");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_password_takes_effect_however_often_the_cluster_is_reconciled() {
    for secret in [USER_SECRET, "demo-rocketmq-admin"] {
        let (fake, memory, shared) = setup_with_user().await;
        fake.edit("secrets", secret, |o| o["data"]["password"] = json!("bmV3"));
        for _ in 0..2 {
            tokio::time::advance(users::CACHE_TTL / 2).await;
            reconcile_once(&fake, &shared).await.unwrap();
        }
        assert_eq!(effective_password(&fake, &memory, secret), "new");
    }
}

#[tokio::test]
async fn a_cluster_that_is_created_again_uses_its_own_admin_password() {
    let (fake, memory, shared) = setup_with_user().await;
    let secret = "demo-rocketmq-admin";
    fake.edit("rocketclusters", "demo", |o| {
        o["metadata"]["uid"] = json!("second")
    });
    fake.edit("secrets", secret, |o| o["data"]["password"] = json!("bmV3"));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(effective_password(&fake, &memory, secret), "new");
}

#[tokio::test(start_paused = true)]
async fn a_deleted_secret_gets_its_password_back_after_an_outage_of_the_brokers() {
    let (fake, memory, shared) = setup_with_user().await;
    let password = effective_password(&fake, &memory, USER_SECRET);
    fake.remove("secrets", USER_SECRET);
    tokio::time::advance(users::CACHE_TTL).await;
    memory
        .away
        .lock()
        .unwrap()
        .extend(["a", "b"].map(str::to_owned));
    for _ in 0..2 {
        reconcile_once(&fake, &shared).await.unwrap();
    }
    memory.away.lock().unwrap().clear();
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(effective_password(&fake, &memory, USER_SECRET), password);
}
