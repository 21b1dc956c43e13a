//! New passwords, client certificates and addresses in the Secrets of users.

use operator_core::security::SecretData;
use remoting::tls::{ClientTlsPemBundle, verify_mutual};

use super::*;

const USERS: &str = "rocketusers";

fn secret(fake: &FakeKube, name: &str) -> SecretData {
    secrets::contents(&serde_json::from_value(fake.get("secrets", name).unwrap()).unwrap())
}

fn status(fake: &FakeKube) -> Value {
    fake.get(USERS, "billing").unwrap()["status"].take()
}

fn set(fake: &FakeKube, field: &str, value: Value) {
    fake.edit(USERS, "billing", |o| o["spec"][field] = value);
}

/// Returns the accounts that the user `billing` has in a broker, as a map from account name to
/// password.
fn accounts(memory: &FakeMetadataAdmin, broker: &str) -> BTreeMap<String, String> {
    let tables = memory.tables.lock().unwrap();
    let rows = tables[broker].iter().filter(|(name, _)| *name != "admin");
    rows.map(|(name, row)| {
        let password = row.as_user().unwrap().info.password.clone();
        (name.clone(), password.unwrap())
    })
    .collect()
}

/// The username and password in the user's Secret.
fn published(fake: &FakeKube) -> (String, String) {
    let data = secret(fake, USER_SECRET);
    (data["username"].clone(), data["password"].clone())
}

#[tokio::test]
async fn a_new_password_reaches_all_brokers_before_the_secret_and_the_old_one_expires_later() {
    let (fake, memory, shared) = setup_with_user().await;
    let old = published(&fake);
    set(&fake, "passwordRenewal", json!({"generation": 2}));
    memory.away.lock().unwrap().insert("b".to_owned());
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(published(&fake), old);

    memory.away.lock().unwrap().clear();
    set(&fake, "superUser", json!(true));
    reconcile_once(&fake, &shared).await.unwrap();
    let new = published(&fake);
    assert!(new.0 == "billing@2" && new.1 != old.1);
    reconcile_once(&fake, &shared).await.unwrap();
    for broker in ["a", "b"] {
        assert_eq!(accounts(&memory, broker), [old.clone(), new.clone()].into());
    }
    assert_eq!(status(&fake)["credentials"]["previousUsername"], "billing");
    // Permission changes in the spec also apply to the old account.
    let row = memory
        .answer("a", |table| table["billing"].clone())
        .unwrap();
    let kind = row.as_user().unwrap().info.user_type.as_deref();
    assert_eq!(kind, Some("Super"));

    fake.edit(USERS, "billing", |o| {
        o["status"]["credentials"]["since"] = json!("2020-01-01T00:00:00Z");
    });
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(accounts(&memory, "b"), [new.clone()].into());
    assert!(status(&fake)["credentials"]["previousUsername"].is_null());

    // Simulate a restore from a backup that brings the old account back. The user's Secret is also
    // lost.
    let restore = |table: &mut BrokerMetadataTable| table.insert("billing".to_owned(), row);
    memory.answer("a", restore).unwrap();
    fake.remove("secrets", USER_SECRET);
    let shared = super::shared(&fake, &memory);
    with_users(&fake, &shared).await;
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(published(&fake), new);
    assert_eq!(accounts(&memory, "a"), [new].into());
}

#[tokio::test]
async fn the_secret_is_valid_wherever_a_renewal_is_interrupted() {
    for when in [CrashPoint::Before, CrashPoint::After] {
        // Crash at each of the three writes: the operator's notes about the accounts, the user's
        // Secret, and the user's status.
        for call in 1..=3 {
            let (fake, memory, shared) = setup_with_user().await;
            let old = published(&fake);
            set(&fake, "passwordRenewal", json!({"generation": 2}));
            fake.crash_after(call, when);
            reconcile_once(&fake, &shared).await.unwrap_err();
            let between = published(&fake);
            reconcile_once(&fake, &shared).await.unwrap();
            let all = BTreeMap::from([old, published(&fake)]);
            assert_eq!((all.len(), &all[&between.0]), (2, &between.1));
            assert_eq!(accounts(&memory, "a"), all, "{when:?} {call}");
        }
    }
}

#[tokio::test]
async fn an_immutable_user_secret_blocks_no_topic() {
    let (fake, memory, shared) = setup_with_user().await;
    let (username, password) = published(&fake);
    fake.edit("secrets", USER_SECRET, |o| o["immutable"] = json!(true));
    set(&fake, "passwordRenewal", json!({"generation": 2}));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "billing"), "False SecretNotUsable");
    assert_eq!(accounts(&memory, "a")[&username], password);
    apply(
        &fake,
        "rockettopics",
        "orders",
        json!({"clusterRef": {"name": "demo"}}),
    );
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, "rockettopics", "orders"), "True AsAsked");
}

#[tokio::test]
async fn a_revocation_has_no_overlap_and_waits_for_no_broker() {
    let (fake, memory, shared) = setup_with_user().await;
    memory.away.lock().unwrap().insert("b".to_owned());
    let revocation = json!({"generation": 2, "overlap": "0s"});
    set(&fake, "passwordRenewal", revocation);
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(published(&fake).0, "billing@2");
    assert_eq!(accounts(&memory, "a"), [published(&fake)].into());

    // The revoked password must not come back, even if the overlap becomes longer or the spec is
    // reverted.
    memory.away.lock().unwrap().clear();
    reconcile_once(&fake, &shared).await.unwrap();
    set(&fake, "passwordRenewal", Value::Null);
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(accounts(&memory, "b"), [published(&fake)].into());

    set(&fake, "passwordRenewal", json!({"generation": 3}));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(accounts(&memory, "a").len(), 2);
    fake.remove(USERS, "billing");
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(memory.has("a"), ["admin=null"]);
}

#[tokio::test]
async fn a_revocation_holds_if_the_overlap_is_restored_while_a_broker_is_down() {
    for ends_an_overlap in [false, true] {
        let (fake, memory, shared) = setup_with_user().await;
        let renew = async |renewal: Value| {
            set(&fake, "passwordRenewal", renewal);
            reconcile_once(&fake, &shared).await.unwrap();
        };
        if ends_an_overlap {
            renew(json!({"generation": 2})).await;
        }
        memory.away.lock().unwrap().insert("b".to_owned());
        renew(json!({"generation": 2, "overlap": "0s"})).await;
        memory.away.lock().unwrap().clear();
        renew(json!({"generation": 2})).await;
        assert_eq!(accounts(&memory, "b"), [published(&fake)].into());
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_secret_does_not_bring_a_revoked_password_back() {
    let (fake, memory, shared) = setup_with_user().await;
    let old = fake.get("secrets", USER_SECRET).unwrap();
    let revocation = json!({"generation": 2, "overlap": "0s"});
    set(&fake, "passwordRenewal", revocation);
    reconcile_once(&fake, &shared).await.unwrap();
    let new = published(&fake);

    set(&fake, "passwordRenewal", Value::Null);
    fake.insert("secrets", old);
    tokio::time::advance(users::CACHE_TTL).await;
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "billing"), "False SecretNotUsable");
    assert_eq!(accounts(&memory, "a"), [new.clone()].into());

    fake.remove("secrets", USER_SECRET);
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "billing"), "True AsAsked");
    assert_eq!(published(&fake), new);
}

#[tokio::test]
async fn a_younger_object_gets_no_account_of_a_renewed_user() {
    let (fake, memory, shared) = setup_with_user().await;
    let revocation = json!({"generation": 2, "overlap": "0s"});
    set(&fake, "passwordRenewal", revocation);
    let spec = json!({"clusterRef": {"name": "demo"}, "user": "billing"});
    apply(&fake, USERS, "twin", spec);
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "twin"), "False NotTheOldest");
    assert_eq!(accounts(&memory, "a"), [published(&fake)].into());
}

#[tokio::test(start_paused = true)]
async fn an_object_never_gets_a_password_that_it_has_not_set() {
    let (fake, memory, shared) = setup_with_user().await;
    let (_, foreign) = published(&fake);
    // Remove the RocketUser and its Secret. The account stays on the brokers, as if somebody had
    // created it manually.
    fake.remove(USERS, "billing");
    fake.remove("secrets", USER_SECRET);
    let spec = json!({"clusterRef": {"name": "demo"}, "user": "billing", "bindingSecretRef": {"name": USER_SECRET}});
    apply(&fake, USERS, "thief", spec);
    *memory.away.lock().unwrap() = ["a".to_owned()].into();
    reconcile_once(&fake, &shared).await.unwrap();
    fake.remove("secrets", USER_SECRET);
    memory.away.lock().unwrap().clear();
    tokio::time::advance(users::CACHE_TTL).await;
    reconcile_once(&fake, &shared).await.unwrap();
    assert_ne!(effective_password(&fake, &memory, USER_SECRET), foreign);
}

/// Simulates another program that writes `value` under `key` into the Secret `vault`.
fn deliver(fake: &FakeKube, key: &str, value: &str) {
    let value = k8s_openapi::ByteString(value.into());
    let secret = json!({"metadata": {"name": "vault"}, "data": {key: value}});
    fake.insert("secrets", secret);
}

fn with_own_password() -> Value {
    json!({"clusterRef": {"name": "demo"}, "passwordSecretRef": {"name": "vault", "key": "mq"}})
}

#[tokio::test(start_paused = true)]
async fn a_password_secret_may_arrive_late_change_and_be_deleted() {
    let (fake, memory, shared) = setup();
    with_users(&fake, &shared).await;
    apply(&fake, USERS, "billing", with_own_password());
    let look = async || {
        tokio::time::advance(users::CACHE_TTL).await;
        reconcile_once(&fake, &shared).await.unwrap();
        ready(&fake, USERS, "billing")
    };
    assert_eq!(look().await, "False WaitsForSecret");
    assert_eq!(status(&fake)["conditions"][1]["type"], "Reconciling");
    deliver(&fake, "other", "x");
    assert_eq!(look().await, "False WaitsForSecret");
    assert!(accounts(&memory, "a").is_empty() && fake.get("secrets", USER_SECRET).is_none());

    for password in ["first", "second"] {
        deliver(&fake, "mq", password);
        assert_eq!(look().await, "True AsAsked");
        assert_eq!(effective_password(&fake, &memory, USER_SECRET), password);
    }
    assert_eq!(status(&fake)["binding"]["name"], USER_SECRET);

    // While the Secret is unusable, the last valid password stays in effect. This holds even for a
    // broker group that has lost its volume.
    deliver(&fake, "mq", "third\n");
    assert_eq!(look().await, "False SecretNotUsable");
    fake.remove("secrets", "vault");
    memory.answer("b", BTreeMap::clear).unwrap();
    assert_eq!(look().await, "False WaitsForSecret");
    assert_eq!(effective_password(&fake, &memory, USER_SECRET), "second");
    fake.remove("secrets", USER_SECRET);
    assert_eq!(look().await, "False WaitsForSecret");
    assert_eq!(accounts(&memory, "b")["billing"], "second");
    assert!(!fake.state().writes.iter().any(|w| w.ends_with("/vault")));
}

#[tokio::test]
async fn a_renewal_waits_for_another_password_and_has_its_overlap() {
    let (fake, memory, shared) = setup();
    with_users(&fake, &shared).await;
    deliver(&fake, "mq", "x");
    apply(&fake, USERS, "billing", with_own_password());
    reconcile_once(&fake, &shared).await.unwrap();
    set(&fake, "passwordRenewal", json!({"generation": 2}));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "billing"), "False WaitsForSecret");
    deliver(&fake, "mq", "y");
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "billing"), "True AsAsked");
    assert_eq!(published(&fake), ("billing@2".to_owned(), "y".to_owned()));
    let passwords = Vec::from_iter(accounts(&memory, "a").into_values());
    assert_eq!(passwords, ["x", "y"]);
}

#[tokio::test]
async fn an_object_that_waits_for_its_secret_keeps_no_deleted_user_alive() {
    let (fake, memory, shared) = setup_with_user().await;
    apply(&fake, USERS, "billing", with_own_password());
    fake.edit(USERS, "billing", |o| o["metadata"]["uid"] = json!("second"));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(memory.has("a"), ["admin=null"]);
}

#[tokio::test]
async fn neither_status_nor_event_quotes_a_secret() {
    let (fake, _, shared) = setup();
    with_users(&fake, &shared).await;
    fake.edit("secrets", "demo-rocketmq-admin", |o| {
        o["data"]["username"] = json!(k8s_openapi::ByteString("hidden".into()));
    });
    let spec = json!({"clusterRef": {"name": "demo"}, "bindingSecretRef": {"name": "demo-rocketmq-admin"}});
    apply(&fake, USERS, "billing", spec);
    reconcile_once(&fake, &shared).await.unwrap();
    let said = format!("{} {:?}", status(&fake), fake.state().warnings);
    assert_eq!(said.matches("that of another user").count(), 3, "{said}");
    assert!(!said.contains("hidden"), "{said}");
}

#[tokio::test]
async fn a_secret_has_addresses_the_ca_and_a_client_certificate_that_follows_the_ca() {
    let (fake, _, shared) = setup_with_user().await;
    set(&fake, "clientCertificate", json!(true));
    reconcile_once(&fake, &shared).await.unwrap();
    assert_eq!(ready(&fake, USERS, "billing"), "False SecretNotUsable");

    let reconcile_with = async |renewal: Value| {
        let security = json!({"authentication": {}, "tls": {}, "caRenewal": renewal});
        with_security(&fake, &shared, security).await;
        fake.edit("rocketclusters", "demo", |o| {
            let address = "demo-namesrv.shop.svc:9876";
            o["status"]["nameServers"] = json!({"ready": 1, "replicas": 1, "address": address});
        });
        reconcile_once(&fake, &shared).await.unwrap();
        secret(&fake, USER_SECRET)
    };
    let first = reconcile_with(json!({})).await;
    assert_eq!(ready(&fake, USERS, "billing"), "True AsAsked");
    assert_eq!(status(&fake)["binding"]["name"], USER_SECRET);
    assert_eq!(
        ["type", "host", "port"].map(|key| &*first[key]),
        ["rocketmq", "demo-namesrv.shop.svc", "9876"]
    );
    let servers = secret(&fake, "demo-rocketmq-tls");
    assert_eq!(first["ca.crt"], servers["ca.crt"]);
    let pem = ClientTlsPemBundle {
        certificate: first["tls.crt"].clone(),
        key: first["tls.key"].clone(),
        ca_certificate: Some(first["ca.crt"].clone()),
    };
    let as_server = verify_mutual(&pem, now().0.as_second()).unwrap_err();
    assert!(as_server.to_string().contains("usage"), "{as_server}");
    assert!(reconcile_with(json!({})).await == first);

    // After each reconcile, record the number of CAs in `ca.crt`, and whether the client
    // certificate is still the original one.
    let mut seen = Vec::new();
    for _ in 0..4 {
        let renewal = json!({"generation": 2, "overlap": "0s"});
        let data = reconcile_with(renewal).await;
        let is_first = data["tls.crt"] == first["tls.crt"];
        seen.push((data["ca.crt"].matches("BEGIN").count(), is_first));
    }
    assert_eq!(seen, [(2, true), (2, false), (2, false), (1, false)]);

    set(&fake, "clientCertificate", json!(false));
    assert!(!reconcile_with(json!({})).await.contains_key("tls.key"));
}
