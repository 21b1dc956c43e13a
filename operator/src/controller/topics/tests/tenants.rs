//! Tests of objects in the tenant namespace `team` that refer to a cluster in the namespace `shop`.

use kube::runtime::watcher::Event;
use operator_core::topics::UserAccount;
use protocol::body::UserInfo;

use super::*;

const TOPICS: &str = "team/rockettopics";
const USERS: &str = "team/rocketusers";
const SECRETS: &str = "team/secrets";

struct TenantRig {
    fake: FakeKube,
    brokers: Arc<FakeMetadataAdmin>,
    shared: Arc<MetadataReconcileContext>,
}

impl TenantRig {
    /// Creates a cluster that has users, and a tenant `team` with the name prefix `t-`.
    async fn new(quota: Value) -> Self {
        let (fake, brokers, shared) = setup();
        let mut rig = Self {
            fake,
            brokers,
            shared,
        };
        rig.restart(&["shop", "team"]).await;
        rig.grant(json!([{"namespace": "team", "prefix": "t-", "quota": quota}]));
        rig
    }

    /// Replaces the operator with a new one that watches `namespaces`.
    async fn restart(&mut self, namespaces: &[&str]) {
        let mut context = self.fake.context();
        Arc::get_mut(&mut context).unwrap().namespaces =
            namespaces.iter().map(|name| (*name).to_owned()).collect();
        let brokers = self.brokers.clone();
        self.shared = Arc::new(MetadataReconcileContext { context, brokers });
        with_users(&self.fake, &self.shared).await;
    }

    fn grant(&self, tenants: Value) {
        self.fake
            .edit("rocketclusters", "demo", |o| o["spec"]["tenants"] = tenants);
    }

    fn apply(&self, plural: &str, name: &str, mut spec: Value) {
        spec["clusterRef"] = json!({"name": "demo", "namespace": "shop"});
        apply(&self.fake, plural, name, spec);
    }

    async fn reconcile(&self) {
        reconcile_once(&self.fake, &self.shared).await.unwrap();
    }

    async fn ready(&self, plural: &str, name: &str) -> String {
        self.reconcile().await;
        ready(&self.fake, plural, name)
    }

    fn status(&self, plural: &str, name: &str) -> Value {
        self.fake.get(plural, name).unwrap()["status"].take()
    }

    /// Lists the topics, consumer groups and users that the first broker has. The cluster's own
    /// user `admin` is left out.
    fn names(&self) -> Vec<String> {
        let mut all = self.brokers.has("a");
        all.retain(|name| name != "admin=null");
        all
    }

    fn account(&self, name: &str) -> UserAccount {
        let tables = self.brokers.tables.lock().unwrap();
        tables["b"][name].as_user().unwrap().clone()
    }

    fn secret(&self, name: &str) -> operator_core::security::SecretData {
        let secret = self.fake.get(SECRETS, name).unwrap();
        secrets::contents(&serde_json::from_value(secret).unwrap())
    }

    /// A rig with the topics `t-gone` and `t-kept`, and the user `t-app`.
    async fn with_objects() -> Self {
        let rig = Self::new(json!({})).await;
        rig.apply(TOPICS, "t-gone", json!({"whenDeleted": "Delete"}));
        rig.apply(TOPICS, "t-kept", json!({}));
        rig.apply(USERS, "t-app", json!({"consume": ["t-*"]}));
        assert_eq!(rig.ready(USERS, "t-app").await, "True AsAsked");
        assert_eq!(rig.names(), ALL);
        rig
    }

    fn delete_namespace(&self) {
        let objects = &mut self.fake.state().objects;
        objects.retain(|(plural, ..), _| !plural.starts_with("team/"));
    }
}

const ALL: [&str; 3] = ["t-app=null", "t-gone=8", "t-kept=8"];

#[tokio::test]
async fn secrets_are_read_and_written_only_in_the_objects_namespace() {
    let rig = TenantRig::with_objects().await;
    let password = rig.secret("t-app-rocketmq-user").remove("password");
    assert_eq!(rig.account("t-app").info.password, password);
    assert!(rig.fake.get("secrets", "t-app-rocketmq-user").is_none());
    let spec = json!({"passwordSecretRef": {"name": "demo-rocketmq-admin"}});
    rig.apply(USERS, "t-thief", spec);
    assert_eq!(rig.ready(USERS, "t-thief").await, "False WaitsForSecret");
}

#[tokio::test]
async fn deleting_a_namespace_respects_the_deletion_policies_of_its_objects() {
    let rig = TenantRig::with_objects().await;
    rig.delete_namespace();
    rig.reconcile().await;
    assert_eq!(rig.names(), ["t-kept=8"]);
}

#[tokio::test]
async fn a_withdrawn_grant_revokes_users_and_deletes_no_topic() {
    for tenants in [json!([]), json!([{"namespace": "team", "prefix": "u-"}])] {
        let mut rig = TenantRig::with_objects().await;
        // Withdrawing the tenant's grant must work even if the operator can no longer read the
        // tenant's namespace.
        if tenants == json!([]) {
            rig.restart(&["shop"]).await;
        }
        rig.grant(tenants);
        rig.reconcile().await;
        assert_eq!(rig.names(), ALL[1..]);
        rig.delete_namespace();
        rig.reconcile().await;
        assert_eq!(rig.names(), ALL[1..]);
    }
}

#[tokio::test]
async fn objects_that_the_operator_cannot_see_are_not_treated_as_deleted() {
    let mut rig = TenantRig::with_objects().await;
    rig.restart(&["shop"]).await;
    rig.reconcile().await;
    assert_eq!(rig.names(), ALL);

    // The watches of the namespace `team` deliver no events. The list requests for that namespace
    // fail at first, and succeed later.
    rig.restart(&["shop", "team"]).await;
    let cache = &rig.shared.context.metadata;
    for kind in [RocketTopic::KIND, RocketUser::KIND] {
        MetadataCacheWriter::new(cache, kind, Some("shop"))
            .apply::<RocketUser>(cache, Event::InitDone);
        MetadataCacheWriter::new(cache, kind, Some("team"));
    }
    for forbidden in [vec![TOPICS, USERS], vec![]] {
        rig.fake.state().forbidden = forbidden.into_iter().collect();
        rig.fake.edit("rocketclusters", "demo", |o| {
            let labels = &mut o["spec"]["labels"];
            *labels = json!({"last": labels.to_string().len().to_string()});
        });
        rig.reconcile().await;
        assert_eq!(rig.names(), ALL);
    }
}

#[tokio::test]
async fn a_tenants_objects_take_effect_once_its_first_list_is_complete() {
    let rig = TenantRig::new(json!({})).await;
    rig.apply(TOPICS, "t-a", json!({}));
    let cache = &rig.shared.context.metadata;
    let mut writer = MetadataCacheWriter::new(cache, RocketTopic::KIND, Some("team"));
    let object = serde_json::from_value(rig.fake.get(TOPICS, "t-a").unwrap()).unwrap();
    writer.apply::<RocketTopic>(cache, Event::InitApply(object));
    rig.reconcile().await;
    assert_eq!(rig.names(), [""; 0]);
    let changed = writer.apply::<RocketTopic>(cache, Event::InitDone);
    assert_eq!(changed, [set_key::<RocketTopic>("shop", "demo")]);
    assert_eq!(rig.ready(TOPICS, "t-a").await, "True AsAsked");
}

#[tokio::test(start_paused = true)]
async fn a_change_reaches_the_controller_of_its_cluster() {
    let key = |namespace| set_key::<RocketTopic>(namespace, "demo");
    let (to_shop, mut of_shop) = mpsc::channel(1);
    let (_, of_team) = mpsc::channel(1);
    let inboxes = Arc::new(HashMap::from([("shop".to_owned(), to_shop)]));
    let watched = stream::iter([key("shop"), key("unwatched")]);
    let kept: Vec<_> = route(watched, inboxes, of_team).collect().await;
    assert_eq!(kept, [key("unwatched")]);
    assert_eq!(of_shop.recv().await, Some(key("shop")));
}

#[tokio::test]
async fn a_status_reveals_nothing_about_other_namespaces() {
    let rig = TenantRig::new(json!({})).await;
    let message = |name: &str| rig.status(TOPICS, name)["conditions"][0]["message"].take();
    rig.apply("rockettopics", "orders", json!({}));
    rig.apply(
        "rockettopics",
        "zzz",
        json!({"topic": "t-shared", "queues": 2}),
    );
    for name in ["orders", "unused", "t-shared"] {
        rig.apply(TOPICS, name, json!({"queues": 1, "whenDeleted": "Delete"}));
    }
    assert_eq!(rig.ready(TOPICS, "orders").await, "False NotAllowed");
    assert_eq!(message("orders"), message("unused"));
    assert!(!message("t-shared").to_string().contains("zzz"));
    for name in ["orders", "t-shared"] {
        rig.fake.remove(TOPICS, name);
    }
    rig.reconcile().await;
    assert_eq!(rig.names(), ["orders=8", "t-shared=2"]);

    rig.grant(json!([]));
    rig.fake.edit("rocketclusters", "demo", |o| {
        o["spec"]["paused"] = json!(true)
    });
    assert_eq!(rig.ready(TOPICS, "unused").await, "False ClusterNotFound");
    let without_grant = rig.status(TOPICS, "unused");
    report_missing_cluster(&rig.shared, "shop", "demo")
        .await
        .unwrap();
    assert_eq!(rig.status(TOPICS, "unused"), without_grant);
}

#[tokio::test]
async fn a_user_that_requests_too_much_gets_only_the_allowed_permissions() {
    let rig = TenantRig::new(json!({})).await;
    let spec = json!({"superUser": true, "consume": ["t-*", "*"]});
    rig.apply(USERS, "t-app", spec);
    assert_eq!(rig.ready(USERS, "t-app").await, "False NotAllowed");
    let account = rig.account("t-app");
    assert_eq!(account.info.user_type.as_deref(), Some("Normal"));
    let resources = Vec::from_iter(account.permissions.iter().map(|p| &*p.resource));
    assert_eq!(resources, ["Topic:t-*"]);
}

#[tokio::test]
async fn a_user_that_exists_is_not_taken_over() {
    let legacy = UserAccount {
        info: UserInfo {
            username: "t-old".to_owned(),
            password: Some("unknown".to_owned()),
            ..UserInfo::default()
        },
        ..UserAccount::default()
    };

    let renewal = |renewal: Value| json!({"passwordRenewal": renewal});
    let forged = |account: &str| json!({"uid": format!("uid-{USERS}-t-old"), "username": account, "since": "2999-01-01T00:00:00Z"});
    for (spec, credentials) in [
        (json!({}), Value::Null),
        (renewal(json!({"generation": 2})), Value::Null),
        (json!({}), forged("t-old")),
        (renewal(json!({"generation": 2})), forged("t-old")),
    ] {
        let rig = TenantRig::new(json!({})).await;
        let row = BrokerMetadataEntry::User(legacy.clone());
        let add = |table: &mut BrokerMetadataTable| table.insert("t-old".to_owned(), row);
        rig.brokers.answer("b", add).unwrap();
        rig.apply(USERS, "t-old", spec);
        rig.fake
            .edit(USERS, "t-old", |o| o["status"]["credentials"] = credentials);
        rig.brokers.away.lock().unwrap().insert("b".to_owned());
        assert_eq!(rig.ready(USERS, "t-old").await, "False WaitsForBrokers");
        rig.brokers.away.lock().unwrap().clear();
        assert_eq!(rig.ready(USERS, "t-old").await, "False NotAllowed");
        assert_ne!(rig.secret("t-old-rocketmq-user")["password"], "unknown");
        rig.delete_namespace();
        rig.reconcile().await;
        assert_eq!(rig.account("t-old"), legacy);
        assert_eq!(rig.names(), [""; 0]);
    }
}

#[tokio::test]
async fn a_forged_status_reaches_no_other_account() {
    for field in ["username", "previousUsername"] {
        let mut rig = TenantRig::with_objects().await;
        rig.apply("rocketusers", "other", json!({"superUser": true}));
        rig.reconcile().await;
        let other = rig.account("other");
        rig.fake.edit(USERS, "t-app", |o| {
            o["status"]["credentials"][field] = json!("other");
        });
        rig.fake.remove(SECRETS, "t-app-rocketmq-user");
        rig.restart(&["shop", "team"]).await;
        assert_eq!(rig.ready(USERS, "t-app").await, "True AsAsked");
        assert_eq!(rig.secret("t-app-rocketmq-user")["username"], "t-app");
        assert!(rig.status(USERS, "t-app")["credentials"]["previousUsername"].is_null());
        assert_eq!(rig.account("other"), other);
    }
}

#[tokio::test]
async fn a_tenant_keeps_its_user_when_the_record_is_lost_and_can_renew_it() {
    let rig = TenantRig::with_objects().await;
    rig.fake.remove("configmaps", RECORD);
    assert_eq!(rig.ready(USERS, "t-app").await, "True AsAsked");
    rig.fake.edit(USERS, "t-app", |o| {
        o["spec"]["passwordRenewal"] = json!({"generation": 2});
    });
    assert_eq!(rig.ready(USERS, "t-app").await, "True AsAsked");
    assert_eq!(rig.names()[..2], ["t-app=null", "t-app@2=null"]);
    rig.grant(json!([]));
    rig.reconcile().await;
    assert_eq!(rig.names(), ALL[1..]);
}

#[tokio::test]
async fn a_topic_counts_against_the_quota_until_it_is_deleted_from_the_brokers() {
    let rig = TenantRig::new(json!({"topics": 1, "queues": 4})).await;
    rig.apply(TOPICS, "t-a", json!({"queues": 2, "whenDeleted": "Delete"}));
    rig.apply(TOPICS, "t-b", json!({"queues": 1}));
    assert_eq!(rig.ready(TOPICS, "t-b").await, "False QuotaExceeded");
    rig.apply(TOPICS, "t-a", json!({"queues": 5}));
    assert_eq!(rig.ready(TOPICS, "t-a").await, "False QuotaExceeded");
    rig.fake.remove(TOPICS, "t-a");
    for _ in 0..2 {
        assert_eq!(rig.ready(TOPICS, "t-b").await, "False QuotaExceeded");
    }
    assert_eq!(rig.names(), ["t-a=2"]);

    for broker in ["a", "b"] {
        rig.brokers
            .answer(broker, |table| table.remove("t-a"))
            .unwrap();
    }
    rig.reconcile().await;
    assert_eq!(rig.ready(TOPICS, "t-b").await, "True AsAsked");
    rig.grant(json!([{"namespace": "team", "prefix": "t-", "quota": {"topics": 0, "queues": 0}}]));
    assert_eq!(rig.ready(TOPICS, "t-b").await, "True AsAsked");
}

#[tokio::test(start_paused = true)]
async fn one_more_topic_of_a_tenant_costs_one_more_write() {
    let rig = TenantRig::new(json!({"topics": 200, "queues": 2000})).await;
    let cache = &rig.shared.context.metadata;
    let mut writer = MetadataCacheWriter::new(cache, RocketTopic::KIND, None);
    writer.apply::<RocketTopic>(cache, Event::InitDone);
    for names in [0..100, 100..101] {
        for name in names.clone().map(|number| format!("t-{number}")) {
            rig.apply(TOPICS, &name, json!({}));
            let object = serde_json::from_value(rig.fake.get(TOPICS, &name).unwrap()).unwrap();
            writer.apply::<RocketTopic>(cache, Event::Apply(object));
        }
        rig.fake.state().writes.clear();
        rig.reconcile().await;
        assert_eq!(rig.fake.state().writes.len(), names.len() + 1);
    }

    let calls = rig.brokers.calls.lock().unwrap().clone();
    assert_eq!(
        calls
            .iter()
            .filter(|call| call.ends_with("read 101"))
            .count(),
        0
    );
}

#[tokio::test(start_paused = true)]
async fn a_narrowed_grant_applies_to_a_user_with_an_unusable_secret() {
    let rig = TenantRig::new(json!({})).await;
    rig.apply(USERS, "t-b-app", json!({"publish": ["t-*", "t-b-*"]}));
    rig.reconcile().await;
    let password = rig.account("t-b-app").info.password;
    rig.fake.edit(SECRETS, "t-b-app-rocketmq-user", |o| {
        o["metadata"]["labels"] = json!({});
    });
    tokio::time::advance(users::CACHE_TTL).await;
    let quota = json!({"perUser": {"connections": 1}});
    rig.grant(json!([{"namespace": "team", "prefix": "t-b-", "quota": quota}]));
    assert_eq!(rig.ready(USERS, "t-b-app").await, "False SecretNotUsable");
    let account = rig.account("t-b-app");
    let resources = Vec::from_iter(account.permissions.iter().map(|p| &*p.resource));
    assert_eq!(resources, ["Topic:t-b-*"]);
    assert_eq!(json!(account.info.quota), quota["perUser"]);
    assert_eq!(account.info.password, password);
}

#[tokio::test]
async fn a_renewed_user_whose_object_is_late_is_not_taken_over() {
    let rig = TenantRig::new(json!({})).await;
    let renewed = json!({"passwordRenewal": {"generation": 2}});
    rig.apply("rocketusers", "t-ops", renewed.clone());
    rig.reconcile().await;
    let account = rig.account("t-ops@2");
    rig.fake.remove("rocketusers", "t-ops");
    rig.fake.remove("configmaps", RECORD);
    for spec in [json!({}), renewed] {
        rig.apply(USERS, "t-ops", spec);
        assert_eq!(rig.ready(USERS, "t-ops").await, "False NotAllowed");
        assert_eq!(rig.names(), ["t-ops@2=null"]);
        assert_eq!(rig.account("t-ops@2"), account);
    }
}

#[tokio::test]
async fn an_unreadable_object_keeps_its_share_of_the_quota_but_gets_no_new_one() {
    let rig = TenantRig::new(json!({"topics": 1})).await;
    rig.apply(TOPICS, "t-a", json!({"future": true}));
    rig.apply(TOPICS, "t-b", json!({}));
    assert_eq!(rig.ready(TOPICS, "t-b").await, "True AsAsked");
    rig.apply(TOPICS, "t-b", json!({"future": true}));
    for broker in ["a", "b"] {
        rig.brokers.answer(broker, BTreeMap::clear).unwrap();
    }
    rig.reconcile().await;
    rig.apply(TOPICS, "t-a", json!({}));
    assert_eq!(rig.ready(TOPICS, "t-a").await, "False QuotaExceeded");
}

#[tokio::test]
async fn an_unreadable_user_keeps_only_its_own_accounts_and_only_while_it_has_a_grant() {
    let rig = TenantRig::with_objects().await;
    rig.apply("rocketusers", "t-ops", json!({}));
    rig.reconcile().await;
    rig.fake.remove("rocketusers", "t-ops");
    for name in ["t-app", "t-ops"] {
        rig.apply(USERS, name, json!({"future": true}));
    }
    rig.reconcile().await;
    assert_eq!(rig.names(), ALL);
    rig.grant(json!([]));
    rig.reconcile().await;
    assert_eq!(rig.names(), ALL[1..]);
}

#[tokio::test]
async fn retain_is_in_effect_when_the_status_says_so_although_the_cluster_is_stopped() {
    for field in ["paused", "hibernated", "unknown"] {
        let rig = TenantRig::with_objects().await;
        rig.apply("rockettopics", "own", json!({"whenDeleted": "Delete"}));
        rig.reconcile().await;
        let stop = |on: bool| {
            rig.fake.edit("rocketclusters", "demo", |o| {
                o["spec"][field] = json!(on.then_some(true))
            })
        };
        stop(true);

        for (plural, name, policy) in [
            ("rockettopics", "own", "Retain"),
            (TOPICS, "t-gone", "Retain"),
            (TOPICS, "t-kept", "Delete"),
        ] {
            rig.fake.edit(plural, name, |o| {
                o["spec"]["whenDeleted"] = json!(policy);
                o["metadata"]["generation"] = json!(2);
            });
            rig.reconcile().await;
            assert_eq!(rig.status(plural, name)["whenDeleted"], "Retain");
            rig.fake.remove(plural, name);
        }

        stop(false);
        rig.reconcile().await;
        assert_eq!(rig.names(), [&["own=8"], &ALL[..]].concat());
    }
}

#[tokio::test]
async fn a_mistake_in_the_entry_of_a_tenant_revokes_nothing() {
    let rig = TenantRig::with_objects().await;
    rig.grant(json!([{"namespace": "team", "prefix": "broker-"}]));
    assert_eq!(rig.ready(USERS, "t-app").await, "True AsAsked");
    rig.apply(TOPICS, "broker-x", json!({}));
    assert_eq!(rig.ready(TOPICS, "broker-x").await, "False InvalidSpec");
    assert_eq!(rig.names(), ALL);
}

#[tokio::test]
async fn queues_count_against_the_quota_until_they_are_removed_from_the_brokers() {
    let rig = TenantRig::new(json!({"queues": 6})).await;
    rig.fake.edit("rocketclusters", "demo", |cluster| {
        cluster["spec"]["tenants"][0]["allowCompaction"] = json!(true);
    });
    rig.apply(TOPICS, "t-a", json!({"queues": 5}));
    rig.reconcile().await;
    // The brokers reject this change, so the topic keeps its five queues.
    rig.apply(
        TOPICS,
        "t-a",
        json!({"queues": 1, "cleanupPolicy": "Compaction"}),
    );
    rig.apply(TOPICS, "t-b", json!({"queues": 5}));
    for _ in 0..2 {
        assert_eq!(rig.ready(TOPICS, "t-b").await, "False QuotaExceeded");
    }
    rig.apply(TOPICS, "t-a", json!({"queues": 1}));
    for _ in 0..2 {
        rig.reconcile().await;
    }
    assert_eq!(rig.ready(TOPICS, "t-b").await, "True AsAsked");
}
