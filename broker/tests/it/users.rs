//! Access control with the users of RocketMQ 5.3.

use std::path::Path;
use std::sync::Arc;

use ::config::key::RedactedString;
use admin::AdminClient;
use backup::{BackupRepository, BackupSourceStore};
use broker::{Broker, BrokerConfig};
use harness::{
    apply, eventually, pull_request, request, send_request, simulated_test, small_config,
    start_broker,
};
use protocol::body::{AclInfo, PolicyEntryInfo, PolicyInfo, UserInfo};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::sign_in_throttle::{BURST, INTERVAL};
use tokio::time::Instant;

use crate::accounts::{client, create};
use crate::ha::support::{bytes, config, has_slave, master, points_at, slave};
use crate::support::{TestClient, metric};

pub(crate) fn secured(config: BrokerConfig) -> BrokerConfig {
    let root = r#"{"username":"root","password":"first"}"#;
    let inner = r#"{"accessKey":"brokers","secretKey":"inner"}"#;
    BrokerConfig {
        authentication_enabled: true,
        authorization_enabled: true,
        init_authentication_user: RedactedString(root.to_owned()),
        inner_client_authentication_credentials: RedactedString(inner.to_owned()),
        ..config
    }
}

pub(crate) fn admin(broker: &Broker, user: &str, password: &str) -> (AdminClient, String) {
    let TestClient { client, address } = client(broker, user, password);
    (harness::admin_client_on(client, ""), address)
}

pub(crate) fn user(name: &str, password: &str) -> UserInfo {
    UserInfo {
        username: name.to_owned(),
        password: Some(password.to_owned()),
        ..UserInfo::default()
    }
}

pub(crate) fn acl(name: &str, entries: &[(&str, &str, &str)]) -> AclInfo {
    let entries = entries
        .iter()
        .map(|(resource, actions, decision)| PolicyEntryInfo {
            resource: (*resource).to_owned(),
            actions: actions.split(',').map(str::to_owned).collect(),
            decision: (*decision).to_owned(),
            source_ips: Vec::new(),
        });
    AclInfo {
        subject: Some(format!("User:{name}")),
        policies: vec![PolicyInfo {
            entries: entries.collect(),
            policy_type: None,
        }],
    }
}

/// Returns the reason why the request was rejected, or an empty string if it succeeded.
async fn refusal(client: &TestClient, request: RemotingCommand) -> String {
    let response = client.call(request).await;
    match response.code {
        response_code::SUCCESS | response_code::PULL_NOT_FOUND => String::new(),
        response_code::NO_PERMISSION => response.remark.unwrap(),
        other => panic!("{other}: {:?}", response.remark),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_do_what_their_permissions_allow_and_survive_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let config = || secured(small_config(directory.path()));
    let broker = start_broker(config()).await;
    let send = |topic: &str| send_request(topic, 0, 1, "", b"body");
    let unsigned = refusal(&TestClient::of(&broker), send("orders")).await;
    assert!(unsigned.contains("is not signed"), "{unsigned}");

    let (root, at) = admin(&broker, "root", "first");
    root.create_user(&at, &user("billing", "secret"))
        .await
        .unwrap();
    // `mqadmin -c` sends the request to every broker of a group, so the master may receive the same
    // request twice. The repeated request must succeed too.
    root.create_user(&at, &user("billing", "secret"))
        .await
        .unwrap();
    let other = root.create_user(&at, &user("billing", "another")).await;
    assert_eq!(
        other.unwrap_err().code(),
        Some(response_code::NO_PERMISSION)
    );
    let billing = client(&broker, "billing", "secret");
    let said = refusal(&billing, send("orders")).await;
    assert_eq!(said, "User:billing has no permission: Pub on Topic:orders");
    let allowed = [
        ("topic:order*", "PUB,SUB", "ALLOW"),
        ("Group:billing", "Sub", "Allow"),
        ("Cluster:test", "Get", "Allow"),
        ("Group:new", "Create", "Allow"),
    ];
    root.grant(&at, &acl("billing", &allowed)).await.unwrap();
    assert_eq!(
        refusal(&client(&broker, "root", "first"), create("orders")).await,
        ""
    );
    for _ in 0..2 {
        assert_eq!(refusal(&billing, send("orders")).await, "");
    }
    let mine = pull_request("billing", "orders", 0, 1, "*", 0);
    assert_eq!(refusal(&billing, mine).await, "");
    let said = refusal(&billing, pull_request("others", "orders", 0, 1, "*", 0)).await;
    assert!(said.ends_with("Sub on Group:others"), "{said}");
    let said = refusal(&billing, create("orders-2")).await;
    assert!(said.ends_with("Create on Topic:orders-2"), "{said}");
    let group = || {
        let body = r#"{"groupName":"new"}"#;
        RemotingCommand::request(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP).with_body(body)
    };
    assert_eq!(refusal(&billing, group()).await, "");
    let said = refusal(&billing, group()).await;
    assert!(said.ends_with("Update on Group:new"), "{said}");
    let of_slaves = RemotingCommand::request(code::GET_ALL_CONSUMER_OFFSET);
    let said = refusal(&billing, of_slaves).await;
    assert!(said.contains("only super users"), "{said}");

    // Any user who has the permission to list users can do so, but only super users see the
    // passwords.
    let (own, _) = admin(&broker, "billing", "secret");
    let seen = own.users(&at, "bill").await.unwrap();
    assert_eq!((seen.len(), &seen[0].password), (1, &None));
    let seen = root.user(&at, "billing").await.unwrap().unwrap();
    let expected = UserInfo {
        user_status: Some("enable".to_owned()),
        user_type: Some("Normal".to_owned()),
        ..user("billing", "secret")
    };
    assert_eq!(seen, expected);
    let seen = root.acls(&at, "User:billing", "Topic:").await.unwrap();
    assert_eq!(seen, [acl_as_answered()]);

    // The broker caches access decisions for each connection. It must discard them when the rules
    // change.
    let denied = acl("billing", &[("Topic:orders", "Pub", "Deny")]);
    root.grant(&at, &denied).await.unwrap();
    let said = refusal(&billing, send("orders")).await;
    assert!(said.ends_with("Pub on Topic:orders"), "{said}");
    root.revoke(&at, "User:billing", Some("Topic:orders"))
        .await
        .unwrap();
    assert_eq!(refusal(&billing, send("orders")).await, "");
    broker.shutdown().await;

    let broker = start_broker(config()).await;
    let billing = client(&broker, "billing", "secret");
    assert_eq!(refusal(&billing, send("orders")).await, "");
    let (root, at) = admin(&broker, "root", "first");
    root.delete_user(&at, "billing").await.unwrap();
    assert_eq!(
        refusal(&billing, send("orders")).await,
        "Check signature failed for accessKey=billing"
    );
    let refused = "rocketmq_broker_requests_refused_total";
    let unsigned = metric(&broker.metrics(), refused, &["reason=\"unsigned\""]);
    assert_eq!(unsigned, Some(1.0));
    broker.shutdown().await;
}

fn acl_as_answered() -> AclInfo {
    let mut acl = acl("billing", &[("Topic:order*", "Pub,Sub", "Allow")]);
    acl.policies[0].policy_type = Some("Custom".to_owned());
    acl
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_replicates_users_and_forwards_changes_to_its_master() {
    let directory = tempfile::tempdir().unwrap();
    let dir: &Path = directory.path();
    let first = start_broker(secured(master(dir, "ASYNC_MASTER"))).await;
    let second = start_broker(secured(slave(dir, 1))).await;
    points_at(&second, &first);
    let of = |broker: &Arc<Broker>, name: &str| broker.state.metadata.users.find(name).is_some();
    let (root, at) = admin(&first, "root", "first");
    root.create_user(&at, &user("one", "secret")).await.unwrap();
    eventually("the slave has the user", async || of(&second, "one")).await;
    let (root, at) = admin(&second, "root", "first");
    root.create_user(&at, &user("two", "secret")).await.unwrap();

    assert!(of(&first, "two"), "the master made the change");
    eventually("the slave has it, too", async || of(&second, "two")).await;

    // A user who lacks the permission to delete users on the master cannot delete them through the
    // slave either.
    let (one, at) = admin(&second, "one", "secret");
    assert!(one.delete_user(&at, "two").await.is_err());
    assert!(of(&first, "two"));
    second.shutdown().await;
    first.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_slave_applies_revocations_made_since_its_last_sync() {
    let directory = tempfile::tempdir().unwrap();
    let dir: &Path = directory.path();
    let first = start_broker(secured(master(dir, "SYNC_MASTER"))).await;
    let (root, at) = admin(&first, "root", "first");
    for name in ["revoked", "changed"] {
        root.create_user(&at, &user(name, "old-password"))
            .await
            .unwrap();
    }
    let mut once = secured(slave(dir, 1));
    once.slave_sync_interval_ms = 600_000;
    let second = start_broker(once).await;
    points_at(&second, &first);
    eventually("the slave has the users", async || {
        has_slave(&first) && second.state.metadata.users.find("revoked").is_some()
    })
    .await;
    root.delete_user(&at, "revoked").await.unwrap();
    let changed = user("changed", "new-password");
    root.update_user(&at, &changed).await.unwrap();
    let log = String::from_utf8_lossy(&bytes(&second, 0)).into_owned();
    assert!(!log.contains("-password") && !log.contains("revoked"));
    second.shutdown().await;
    first.shutdown().await;

    let users = first.state.metadata.users.snapshot().users;
    assert_eq!(users.len(), 1);
    // If the broker starts with different credentials, it cannot decrypt the users in the log. The
    // broker then reads the users from the users file instead.
    for secret in ["inner", "rotated", "inner"] {
        let mut promoted = secured(config(&dir.join("slave1")));
        promoted.inner_client_authentication_credentials = RedactedString(format!(
            r#"{{"accessKey":"brokers","secretKey":"{secret}"}}"#
        ));
        let promoted = start_broker(promoted).await;
        assert_eq!(
            promoted.state.metadata.users.snapshot().users,
            users,
            "{secret}"
        );
        promoted.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_in_the_log_stay_readable_during_broker_password_rotation() {
    let directory = tempfile::tempdir().unwrap();
    let account = |n: u8| RedactedString(format!(r#"{{"accessKey":"b{n}","secretKey":"s{n}"}}"#));
    let start = |own, other: Option<u8>| {
        start_broker(BrokerConfig {
            inner_client_authentication_credentials: account(own),
            other_inner_client_authentication_credentials: other.map(account).unwrap_or_default(),
            ..secured(config(directory.path()))
        })
    };
    let broker = start(1, None).await;
    let (root, at) = admin(&broker, "root", "first");
    root.create_user(&at, &user("one", "secret")).await.unwrap();
    broker.shutdown().await;
    let users = broker.state.metadata.users.snapshot().users;
    let config_dir = broker.state.node.settings.store_root.join("config");

    for (own, other, has_file) in [
        (2, Some(1), false),
        // Next, a member that still uses the old password is elected. Its predecessor had already
        // restarted with the new password.
        (1, Some(2), false),
        // The users are re-encrypted with the new password even if they have not changed, because
        // the old password will be removed.
        (2, Some(1), true),
        (2, None, false),
    ] {
        if !has_file {
            for name in ["users.json", "users.json.bak"] {
                std::fs::write(config_dir.join(name), "").unwrap();
            }
        }
        let broker = start(own, other).await;
        assert_eq!(
            broker.state.metadata.users.snapshot().users,
            users,
            "{own} {other:?}"
        );
        broker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_passwords_only_for_brokers_with_the_same_secret() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let start = |name: &str, secret: &str| {
        let account = format!(r#"{{"accessKey":"brokers","secretKey":"{secret}"}}"#);
        start_broker(BrokerConfig {
            inner_client_authentication_credentials: RedactedString(account),
            ..secured(small_config(&path(name)))
        })
    };
    let broker = start("original", "inner").await;
    let (root, at) = admin(&broker, "root", "first");
    let billing = |password| user("billing", password);
    root.create_user(&at, &billing("plain-text")).await.unwrap();
    let may_publish = acl("billing", &[("Topic:orders", "Pub", "Allow")]);
    root.grant(&at, &may_publish).await.unwrap();
    root.update_user(&at, &user("root", "second"))
        .await
        .unwrap();
    broker.shutdown().await;
    std::fs::create_dir(path("backups")).unwrap();
    let repository = BackupRepository::create(path("backups").to_str().unwrap()).unwrap();
    let mut source = BackupSourceStore::new(path("original"), None);
    source.back_up(&repository, 1).await.unwrap();
    assert!(any_file_has(&path("original"), b"plain-text"));
    assert!(!any_file_has(&path("backups"), b"plain-text"));

    let restore = async |secret: &str| {
        let store = path(secret);
        backup::restore(&repository, &store, None, None)
            .await
            .unwrap();
        start(secret, secret).await
    };
    let is_refused = async |broker: &Broker, password: &str| {
        let send = send_request("orders", 0, 1, "", b"body");
        let reason = refusal(&client(broker, "billing", password), send).await;
        !reason.is_empty()
    };
    let broker = restore("inner").await;
    assert!(!is_refused(&broker, "plain-text").await);
    let (root, at) = admin(&broker, "root", "second");
    root.users(&at, "").await.unwrap();
    broker.shutdown().await;

    let broker = restore("another").await;
    assert!(is_refused(&broker, "plain-text").await);
    assert!(is_refused(&broker, "").await);
    let (root, at) = admin(&broker, "root", "first");
    let empty = start("empty", "another").await;
    let (_, empty_at) = admin(&empty, "root", "first");
    root.copy_missing_users(&at, &empty_at).await.unwrap();
    let restored = broker.state.metadata.users.snapshot();
    let replica_takes_them = empty.state.metadata.users.replace_if_newer(restored);
    assert!(replica_takes_them);
    empty.shutdown().await;
    root.update_user(&at, &billing("new")).await.unwrap();
    assert!(!is_refused(&broker, "new").await);
    broker.shutdown().await;
}

fn any_file_has(path: &Path, text: &[u8]) -> bool {
    if path.is_dir() {
        let mut entries = std::fs::read_dir(path).unwrap();
        entries.any(|entry| any_file_has(&entry.unwrap().path(), text))
    } else {
        std::fs::read(path)
            .unwrap()
            .windows(text.len())
            .any(|window| window == text)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_super_user_changes_keys_that_need_a_restart() {
    let builder = harness::TestBroker::builder().config_file("");
    let rig = builder.config(|config| *config = secured(config.clone()));
    let rig = rig.start().await;
    let (root, at) = admin(&rig.broker, "root", "first");
    root.create_user(&at, &user("tuner", "secret"))
        .await
        .unwrap();
    let may_update = acl("tuner", &[("Cluster:*", "Update", "Allow")]);
    root.grant(&at, &may_update).await.unwrap();
    let [tuner, root] = [("tuner", "secret"), ("root", "first")]
        .map(|(user, password)| client(&rig.broker, user, password));
    let update =
        |line: &'static str| RemotingCommand::request(code::UPDATE_BROKER_CONFIG).with_body(line);
    assert_eq!(refusal(&tuner, update("defaultQueryMaxNum=16")).await, "");

    for line in [
        "authorizationWhitelist=30",
        "namesrvAddr=127.0.0.1:1",
        "brokerIP1=192.0.2.1",
        "haMasterAddress=127.0.0.1:1",
        "storePathRootDir=/store",
    ] {
        let said = refusal(&tuner, update(line)).await;
        assert!(said.contains("only super users"), "{line}: {said}");
        assert_eq!(refusal(&root, update(line)).await, "", "{line}");
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_are_authenticated_even_if_acl_enable_is_still_set() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(BrokerConfig {
        acl_enable: true,
        ..secured(small_config(directory.path()))
    })
    .await;
    let request = || RemotingCommand::request(code::GET_BROKER_CONFIG);
    assert_eq!(
        refusal(&client(&broker, "root", "first"), request()).await,
        ""
    );
    assert_ne!(
        refusal(&client(&broker, "root", "wrong"), request()).await,
        ""
    );
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_fails_if_accounts_exist_but_user_authorization_is_disabled() {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        acl_enable: true,
        authorization_enabled: false,
        acl_config_path: directory.path().display().to_string(),
        ..secured(small_config(directory.path()))
    };
    start_broker(config.clone()).await.shutdown().await;
    let accounts = "accounts:\n- accessKey: billing\n  secretKey: password\n";
    std::fs::write(directory.path().join("plain_acl.yml"), accounts).unwrap();
    let started = Broker::start(broker::BrokerSettings::new(config).unwrap()).await;
    let error = started.map(drop).unwrap_err().to_string();
    assert!(error.contains("Set authorizationEnabled=true"), "{error}");
}

/// A name server that records the requests it receives.
#[derive(Default)]
struct RecordingNameServer(runtime::sync::Mutex<Vec<RemotingCommand>>);

impl remoting::RemotingService for RecordingNameServer {
    type ConnectionState = ();

    fn request(
        &self,
        _: &Arc<remoting::Connection>,
        (): &mut (),
        request: remoting::RemotingRequestView<'_>,
        out: &mut ::bytes::BytesMut,
    ) {
        self.0.lock().push(request.to_command());
        let body = r#"{"brokerAddrTable":{},"clusterAddrTable":{}}"#;
        let response = RemotingCommand::response(response_code::SUCCESS).with_body(body);
        response.reply_to(&request).encode(out);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_signs_nothing_that_it_sends_to_a_name_server() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        namesrv_addr: listener.local_addr().unwrap().to_string(),
        ..secured(small_config(directory.path()))
    };
    let name_server = Arc::new(RecordingNameServer::default());
    let (limits, never) = Default::default();
    tokio::spawn(remoting::serve(
        listener.into(),
        limits,
        Arc::clone(&name_server),
        never,
    ));

    let broker = start_broker(config).await;
    broker.state.routes.topic_route("orders").await;
    let has = |code| name_server.0.lock().iter().any(|asked| asked.code == code);
    eventually("a registration", async || has(code::REGISTER_BROKER)).await;
    assert!(has(code::GET_BROKER_CLUSTER_INFO) && has(code::GET_ROUTEINFO_BY_TOPIC));

    broker.shutdown().await;
    for asked in &*name_server.0.lock() {
        assert_eq!(asked.ext("Signature"), None, "{}", code::name(asked.code));
    }
}

/// Creates a user whose password is `secret`. `allowed` lists the resources that the user may
/// access, each with the permitted actions.
pub(crate) async fn add_user(broker: &Broker, name: &str, allowed: &[(&str, &str)]) -> TestClient {
    let (root, at) = admin(broker, "root", "first");
    root.create_user(&at, &user(name, "secret")).await.unwrap();
    let entries = Vec::from_iter(allowed.iter().map(|(on, actions)| (*on, *actions, "Allow")));
    root.grant(&at, &acl(name, &entries)).await.unwrap();
    client(broker, name, "secret")
}

#[apply(simulated_test!)]
async fn failed_logins_are_throttled_without_affecting_others_at_the_same_address() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(secured(small_config(directory.path()))).await;
    let ask = || RemotingCommand::request(code::GET_BROKER_CONFIG);
    let began = Instant::now();
    let attempts = BURST + 30;
    let failing = async {
        for name in ["root", "nobody"]
            .into_iter()
            .cycle()
            .take(attempts as usize)
        {
            let said = refusal(&client(&broker, name, "wrong"), ask()).await;
            assert!(said.starts_with("Check signature failed"), "{said}");
        }
        began.elapsed()
    };

    let signed = async {
        let mut longest = std::time::Duration::ZERO;
        while began.elapsed() < INTERVAL * 30 {
            let began = Instant::now();
            assert_eq!(refusal(&client(&broker, "root", "first"), ask()).await, "");
            longest = longest.max(began.elapsed());
            tokio::time::sleep(INTERVAL).await;
        }
        longest
    };
    let (failing, signed) = tokio::join!(failing, signed);
    assert!(failing >= INTERVAL * 30, "{failing:?}");
    assert!(signed < INTERVAL / 2, "{signed:?}");

    let refused = "rocketmq_broker_requests_refused_total";
    let counted = metric(&broker.metrics(), refused, &["reason=\"signature\""]);
    assert_eq!(counted, Some(f64::from(attempts / 2)));
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn access_to_lite_topics_through_a_group_requires_permission_for_their_parent() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(secured(small_config(directory.path()))).await;
    let root = client(&broker, "root", "first");
    assert_eq!(refusal(&root, crate::lite::parent_request()).await, "");
    let groups = ("Group:*", "Create,Update,Get");
    let other = add_user(&broker, "other", &[groups]).await;
    let owner = add_user(&broker, "owner", &[groups, ("Topic:chat", "Sub,Get")]).await;
    let bind = crate::lite::group_request("G", &[(protocol::lite::WILDCARD, "true")]);
    let list = format!(
        r#"{{"groupConfigList":[{}]}}"#,
        String::from_utf8_lossy(&bind.body)
    );
    let list = request(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, &[]).with_body(list);

    for request in [
        bind,
        list,
        request(code::GET_LITE_GROUP_INFO, &[("group", "G")]),
    ] {
        let said = refusal(&other, request.clone()).await;
        assert!(said.ends_with("on Topic:chat"), "{said}");
        assert_eq!(refusal(&owner, request).await, "");
    }

    let message = send_request("chat", 0, 1, "__LITE_TOPIC\u{1}private\u{2}", b"body");
    assert_eq!(refusal(&root, message).await, "");
    let shows = async |client: &TestClient| {
        let stats = request(code::GET_CONSUME_STATS, &[("consumerGroup", "G")]);
        String::from_utf8_lossy(&client.call(stats).await.body).contains("private")
    };
    eventually("the lite topic is listed", async || shows(&owner).await).await;
    assert!(!shows(&other).await);
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_a_super_user_writes_the_queues_of_other_broker_groups() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(secured(small_config(directory.path()))).await;
    let owner = add_user(&broker, "owner", &[("Topic:T", "Create")]).await;
    let change = |attributes| create("T").with_ext("attributes", attributes);
    assert_eq!(refusal(&owner, change("+message.type=FIFO")).await, "");
    for (client, is_written) in [(owner, false), (client(&broker, "root", "first"), true)] {
        let list = change("+order.queues=elsewhere:4:1,+order.writer=elsewhere");
        assert_eq!(refusal(&client, list).await, "");
        let topic = broker.state.metadata.topics.get("T").unwrap();
        let mut values = topic.config.attributes.values();
        assert_eq!(values.any(|value| value.contains("elsewhere")), is_written);
    }
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_brokers_may_forward_a_client_address_while_access_control_is_being_enabled() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(BrokerConfig {
        authentication_enabled: false,
        authorization_enabled: false,
        ..secured(small_config(directory.path()))
    })
    .await;

    for (sender, is_believed) in [
        (TestClient::of(&broker), false),
        (
            add_user(&broker, "normal", &[("Topic:T", "Pub")]).await,
            false,
        ),
        (client(&broker, "brokers", "inner"), true),
    ] {
        let send = send_request("T", 0, 1, "", b"body").with_ext("principalAddress", "10.1.2.3:4");
        let stored = sender
            .call(RemotingCommand {
                flag: 1 << 8,
                ..send
            })
            .await;
        let id = protocol::message::MessageId::parse(stored.ext("msgId").unwrap()).unwrap();
        let record = broker
            .state
            .store
            .record_at(id.phy_offset.try_into().unwrap());
        let record = record.unwrap().unwrap();
        let has_address = record
            .windows(8)
            .any(|host| host == [10, 1, 2, 3, 0, 0, 0, 4]);
        assert_eq!(has_address, is_believed);
    }

    broker.shutdown().await;
}
