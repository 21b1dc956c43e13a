//! Tests the operator's requests against running brokers.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use admin::send_to;
use broker::{Broker, BrokerSettings};
use config::broker::{BrokerConfig, BrokerRole, ConfigValueOrigin};
use harness::{TIMEOUT, TestCluster, broker_config};
use namesrv::{NameServer, NamesrvConfig};
use operator_core::plan::scaling::{PlannedMetadataCopy, TopicReaders};
use operator_core::plan::{ObservedCluster, ObservedPod, ObservedServerStatus, ReplicationStatus};
use operator_core::security;
use operator_core::topics::{
    BrokerGroupMetadata, DesiredMetadata, MetadataCustomResource as _, MetadataResourceKind,
    PlannedMetadataChange, plan,
};
use operator_core::validate::{OperatorDefaults, validate};
use operator_executor::metadata::{MetadataAdmin, RemotingMetadataAdmin};
use operator_executor::{
    BrokerToInspect, ClusterAdmin, InspectServersRequest, NameServerToInspect,
    RemotingClusterAdmin, ReplicationQuery, observe,
};
use protocol::body::{MessageQueue, SubscriptionGroupConfig, TopicConfig};
use protocol::{RemotingCommand, request_code};
use remoting::{ClientConfig, Credentials, RemotingClient};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_send_check_fails_unless_a_message_is_acknowledged_and_read() {
    let rig = TestCluster::start().await;
    let admin = RemotingClusterAdmin::default();
    let master = rig.broker_address();
    for _ in 0..2 {
        admin.check_send(&master, "broker-a").await.unwrap();
    }
    let write_only = BTreeMap::from([("brokerPermission".to_owned(), "2".to_owned())]);
    admin.configure(&master, &write_only).await.unwrap();
    admin.check_send(&master, "broker-a").await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_observes_replication_and_updates_a_brokers_config() {
    let rig = TestCluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        broker_id: 1,
        broker_role: BrokerRole::Slave,
        ..broker_config(&rig.name_server, directory.path())
    };
    let slave = Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap();
    let target = |pod: &str, address: String| BrokerToInspect {
        pod: pod.to_owned(),
        registered_address: Some(address.clone()),
        address,
        broker_name: "broker-a".to_owned(),
        replication_query: ReplicationQuery::Slaves,
        agent: None,
        advertised_host: String::new(),
    };
    let request = InspectServersRequest {
        name_servers: vec![NameServerToInspect {
            pod: "namesrv".to_owned(),
            address: rig.name_server.address().to_string(),
        }],
        brokers: vec![
            target("master", rig.broker_address()),
            target("slave", slave.state.node.listen_address().to_string()),
        ],
        ..InspectServersRequest::default()
    };
    let wire = RemotingClusterAdmin::default();
    let follows = |reports: &BTreeMap<String, ObservedServerStatus>| {
        let (Some(master), Some(slave)) = (reports.get("master"), reports.get("slave")) else {
            return false;
        };
        let sees = matches!(&master.replication, ReplicationStatus::Master { slaves, .. }
            if slaves.iter().any(|s| s.ip == "127.0.0.1" && s.in_sync));
        sees && matches!(slave.replication, ReplicationStatus::Slave { .. })
            && master.registered
            && slave.registered
            && slave.not_ready.is_none()
    };
    let reports = tokio::time::timeout(TIMEOUT, async {
        loop {
            let reports = wire.inspect(request.clone()).await;
            if follows(&reports) {
                return reports;
            }
        }
    });
    let reports = reports.await.unwrap();
    assert_eq!(reports["slave"].broker_id, Some(1));
    assert!(reports.contains_key("namesrv"));

    let broker = rig.broker_address();
    let change = |key: &str, value: &str| BTreeMap::from([(key.to_owned(), value.to_owned())]);
    assert_eq!(reports["master"].values["fileReservedTime"], "72");
    wire.configure(&broker, &change("fileReservedTime", "48"))
        .await
        .unwrap();
    let again = wire.inspect(request.clone()).await;
    assert_eq!(again["master"].values["fileReservedTime"], "48");
    let refused = wire
        .configure(&broker, &change("fileReservedTime", "soon"))
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("fileReservedTime"),
        "{refused}"
    );

    // Without its master a slave is not ready, and reports the reason.
    rig.broker.shutdown().await;
    let reason = tokio::time::timeout(TIMEOUT, async {
        loop {
            let reports = wire.inspect(request.clone()).await;
            if let Some(reason) = reports.get("slave").and_then(|r| r.not_ready.clone()) {
                return reason;
            }
        }
    });
    assert!(reason.await.unwrap().contains("master"));
    slave.shutdown().await;
    rig.stop().await;
}

/// After a migration, a slave keeps its old broker id until the rolling restart reaches the slave's
/// pod.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_is_registered_with_the_id_that_it_was_started_with() {
    const SLAVE: &str = "demo-broker-0-1";
    let rig = TestCluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        broker_id: 101,
        broker_role: BrokerRole::Slave,
        ..broker_config(&rig.name_server, directory.path())
    };
    let slave = Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap();

    let pod = |name: &str, address: String| {
        let address: SocketAddr = address.parse().unwrap();
        ObservedPod {
            name: name.to_owned(),
            ip: Some(address.ip().to_string()),
            port: Some(address.port().into()),
            ..ObservedPod::default()
        }
    };
    let mut observed = ObservedCluster {
        pods: vec![
            pod(SLAVE, slave.state.node.listen_address().to_string()),
            pod("demo-namesrv-0", rig.name_server.address().to_string()),
        ],
        broker_ips: [(SLAVE.to_owned(), "127.0.0.1".to_owned())].into(),
        ..ObservedCluster::default()
    };
    let object = json!({"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster", "metadata": {"name": "demo"},
        "spec": {"mode": "2m-2s-async", "broker": {"groups": 1, "names": ["broker-a"]}}});
    let object = serde_json::from_value(object).unwrap();
    let cluster = validate(&object, &OperatorDefaults::default()).unwrap();

    let wire = RemotingClusterAdmin::default();
    let listed = tokio::time::timeout(TIMEOUT, async {
        loop {
            observe(&wire, &cluster, &mut observed).await;
            let report = observed.pods[0].server.take();
            if let Some(report) = report.filter(|report| report.broker_id.is_some()) {
                return report;
            }
        }
    });
    let report = listed.await.unwrap();
    assert_eq!((report.broker_id, report.registered), (Some(101), true));

    slave.shutdown().await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_and_groups_are_seen_and_copied_to_another_broker() {
    let rig = TestCluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        broker_name: "broker-b".to_owned(),
        ..broker_config(&rig.name_server, directory.path())
    };
    let second = Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap();
    let from = rig.broker_address();
    let to = second.state.node.listen_address().to_string();
    let admin = harness::admin_client("");
    let topic = TopicConfig::new("orders", 3, 6);
    admin.create_topic(&from, &topic).await.unwrap();
    let group = SubscriptionGroupConfig::new("billing");
    admin
        .create_subscription_group(&from, &group)
        .await
        .unwrap();
    // The consumer group is offline, but has an offset on the first broker.
    let read = admin.update_consumer_offset(&from, "billing", "orders", 0, 0);
    read.await.unwrap();

    let target = |name: &str, address: &str| BrokerToInspect {
        pod: name.to_owned(),
        address: address.to_owned(),
        broker_name: name.to_owned(),
        replication_query: ReplicationQuery::Slaves,
        agent: None,
        advertised_host: String::new(),
        registered_address: None,
    };
    let request = InspectServersRequest {
        name_servers: vec![NameServerToInspect {
            pod: "namesrv".to_owned(),
            address: rig.name_server.address().to_string(),
        }],
        brokers: vec![target("broker-a", &from), target("broker-b", &to)],
        inventory: true,
        users: true,
        readers: true,
        unread: Some("broker-b".to_owned()),
    };
    let wire = RemotingClusterAdmin::default();
    // Retry the inspection, because a master that has just started must first load its delayed
    // messages and its open transactions.
    let told = tokio::time::timeout(TIMEOUT, async {
        loop {
            let seen = wire.inspect(request.clone()).await;
            let second = seen.get("broker-b");
            if second.is_some_and(|report| report.unread.is_some()) {
                return seen;
            }
        }
    });
    let seen = told.await.unwrap();
    let has = |seen: &BTreeMap<String, ObservedServerStatus>, broker: &str| {
        seen[broker].inventory.clone().unwrap()
    };
    let first = has(&seen, "broker-a");
    // Topics that every broker creates by itself are left out.
    let names: Vec<&String> = first.topics.keys().collect();
    assert_eq!(names, ["orders"]);
    assert_eq!(first.topics["orders"].write_queues, 3);
    assert!(first.consumer_groups.contains("billing"));
    assert!(has(&seen, "broker-b").topics.is_empty());
    let unread = seen["broker-b"].unread.clone().unwrap();
    assert!(unread.groups.is_empty() && unread.topics.is_empty());
    assert!(seen["broker-a"].unread.is_none());

    let tables = PlannedMetadataCopy {
        topics: first.topics.keys().cloned().collect(),
        consumer_groups: first.consumer_groups.clone(),
        readers: first.readers.clone(),
        ..PlannedMetadataCopy::default()
    };
    wire.copy_metadata(&from, &to, &tables).await.unwrap();
    let seen = wire.inspect(request.clone()).await;
    assert_eq!(has(&seen, "broker-b"), first);
    let queue = MessageQueue::new("orders", "broker-b", 1);
    let sent = send_to(&admin, "p", &queue, &to, b"", b"x");
    sent.await.unwrap();
    let seen = wire.inspect(request.clone()).await;
    let unread = seen["broker-b"].unread.clone().unwrap();
    assert!(unread.topics.is_empty(), "the group reads it: {unread:?}");
    assert_eq!(unread.groups[0].messages, 1);

    // This consumer group is copied to the second broker only after a message was sent to that
    // broker. The group must start at offset 0 there, so that it gets the message.
    let group = SubscriptionGroupConfig::new("weekly");
    admin.create_subscription_group(&to, &group).await.unwrap();
    let tables = PlannedMetadataCopy {
        readers: TopicReaders::from([("orders".to_owned(), ["weekly".to_owned()].into())]),
        ..PlannedMetadataCopy::default()
    };
    wire.copy_metadata(&from, &to, &tables).await.unwrap();
    let offset = admin.consumer_offset(&to, "weekly", "orders", 1).await;
    assert_eq!(offset.unwrap(), Some(0));

    let lists = BTreeMap::from([("orders".to_owned(), "broker-a:3".to_owned())]);
    let name_servers = [rig.name_server.address().to_string()];
    wire.set_order_topics(&name_servers, &lists).await.unwrap();
    let seen = wire.inspect(request).await;
    assert_eq!(seen["namesrv"].order_topics, lists);
    second.shutdown().await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_and_groups_are_changed_in_batches_and_their_versions_change() {
    use operator_core::api::{RocketConsumerGroup, RocketTopic};
    let rig = TestCluster::start().await;
    let address = rig.broker_address();
    let brokers = RemotingMetadataAdmin::default();
    let topic = MetadataResourceKind::Topic;
    let group = MetadataResourceKind::ConsumerGroup;

    // If the operator needs only a few entries, it requests each of them by name. If it needs many
    // entries, it fetches the whole table.
    for (kind, count, mut spec) in [
        (
            topic,
            2,
            json!({"cleanupPolicy": "Compaction", "quota": {"connections": 1}}),
        ),
        (
            topic,
            100,
            json!({"messageType": "FIFO", "orderPlacement": "Broker", "quota": {}}),
        ),
        (
            topic,
            2,
            json!({"messageType": "Lite", "liteTopicExpiration": "1h"}),
        ),
        (group, 2, json!({"maxRetries": 3})),
        (group, 2, json!({"lite": {"topic": "n0", "wildcard": true}})),
        (
            group,
            2,
            json!({"lite": {"topic": "n1", "model": "Exclusive", "maxSubscriptionsPerClient": 5,
            "resetOnTakeover": true, "resetOnUnsubscribe": true}}),
        ),
        (group, 100, json!({"maxRetries": 4})),
    ] {
        spec["clusterRef"] = json!({"name": "demo"});
        let declare = |number| {
            let object = json!({"metadata": {"name": format!("n{number}")}, "spec": spec});
            if kind == topic {
                serde_json::from_value::<RocketTopic>(object)
                    .unwrap()
                    .declaration()
            } else {
                serde_json::from_value::<RocketConsumerGroup>(object)
                    .unwrap()
                    .declaration()
            }
        };
        let declared: Vec<DesiredMetadata> = (0..count).map(declare).collect();
        let names = declared.iter().map(|object| object.name.clone()).collect();
        let changes = async || {
            let table = brokers.table(&address, kind, &names).await.unwrap();
            let group = BrokerGroupMetadata::new("broker-a", Ok(table));
            plan(kind, &declared, &[group], &[].into()).changes
        };
        let version = async || brokers.version(&address, kind).await.unwrap().unwrap();
        let before = version().await;
        let batch = changes().await;
        assert_eq!((batch.len(), version().await), (count, before));

        brokers.change(&address, &batch).await.unwrap();
        assert_eq!(changes().await, []);
        assert_ne!(version().await, before);
    }

    rig.stop().await;
}

/// A RocketUser with these fields and a password.
fn user(mut spec: serde_json::Value) -> DesiredMetadata {
    spec["clusterRef"] = json!({"name": "demo"});
    let object: operator_core::api::RocketUser = serde_json::from_value(json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketUser", "metadata": {"name": "billing"}, "spec": spec,
    }))
    .unwrap();
    let mut user = object.declaration();
    user.set_password("a-long-password");
    user
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_is_reconciled_with_its_object_and_copied_to_new_brokers() {
    let rig = TestCluster::start().await;
    let directory = tempfile::tempdir().unwrap();
    let mut config = BrokerConfig {
        broker_name: "broker-b".to_owned(),
        authentication_enabled: true,
        authorization_enabled: true,
        ..broker_config(&rig.name_server, directory.path())
    };
    let inner = r#"{"accessKey":"rocketcluster","secretKey":"of-the-brokers"}"#;
    let key = "innerClientAuthenticationCredentials";
    config
        .set(ConfigValueOrigin::Flag("test"), key, inner)
        .unwrap();
    let strict = Broker::start(BrokerSettings::new(config).unwrap())
        .await
        .unwrap();
    // Wait until the broker has registered with the name server. Until then, the broker does not
    // know whether it is the master.
    rig.wait_until_registered("broker-b").await;
    let address = strict.state.node.listen_address().to_string();
    let client = RemotingClient::new(ClientConfig {
        credentials: Some(std::sync::Arc::new(serde_json::from_str(inner).unwrap())),
        ..ClientConfig::default()
    });
    let brokers = RemotingMetadataAdmin::default().with_client(&client);
    let names = ["billing".to_owned()].into();
    let changes = async |user: &DesiredMetadata| -> Vec<PlannedMetadataChange> {
        let table = brokers
            .table(&address, MetadataResourceKind::User, &names)
            .await;
        let group = BrokerGroupMetadata::new("broker-b", Ok(table.unwrap()));
        plan(
            MetadataResourceKind::User,
            std::slice::from_ref(user),
            &[group],
            &[].into(),
        )
        .changes
    };
    // The broker rejects a part of each change below. Even so, the permissions that the change
    // removes must be revoked, and the quota must be applied.
    let deny = json!({"resource": "Topic:b", "actions": ["Pub"], "decision": "Deny"});
    let invalid = json!({"resource": "Topic:a-*", "actions": ["Pub"], "decision": "Deny", "sourceIps": ["nowhere"]});
    let wide = user(json!({"publish": ["a-*", "a-b-*", "c"], "permissions": [deny]}));
    for (permissions, password, left) in [
        (
            json!([invalid]),
            "a-long-password".to_owned(),
            &["Topic:a-b-*", "Topic:b"][..],
        ),
        (json!([]), "x".repeat(256), &["Topic:a-b-*"]),
    ] {
        let change = changes(&wide).await;
        brokers.change(&address, &change).await.unwrap();
        let quota = json!({"connections": left.len()});
        let mut narrow =
            user(json!({"publish": ["a-b-*"], "permissions": permissions, "quota": quota}));
        narrow.set_password(&password);
        let change = changes(&narrow).await;
        assert!(brokers.change(&address, &change).await.unwrap_err().refused);
        let row = changes(&narrow).await.remove(0).before.unwrap();
        let account = row.as_user().unwrap();
        let resources = Vec::from_iter(account.permissions.iter().map(|e| &*e.resource));
        assert_eq!(resources, left);
        assert_eq!(json!(account.info.quota), quota);
    }
    for spec in [
        json!({"publish": ["invoices", "audit-*"], "consume": ["invoices"], "consumerGroups": ["*"]}),
        json!({"publish": ["invoices"], "permissions": [{"resource": "Cluster:*", "actions": ["Get", "List"], "sourceIps": ["10.0.0.0/8"]}]}),
        json!({"superUser": true}),
        json!({"consume": ["invoices"], "consumerGroups": ["billing"]}),
    ] {
        let user = user(spec);
        let change = changes(&user).await.remove(0);
        brokers.change(&address, &[change]).await.unwrap();
        // No changes may remain after the update, or the operator would update the user again and
        // again.
        assert_eq!(changes(&user).await, []);
    }
    let signed = |user: &str, password: &str| {
        let credentials = Credentials {
            access_key: user.to_owned(),
            secret_key: password.to_owned(),
            security_token: None,
        };
        let config = ClientConfig {
            credentials: Some(std::sync::Arc::new(credentials)),
            ..ClientConfig::default()
        };
        harness::admin_client_on(RemotingClient::new(config), "")
    };
    let app = signed("billing", "a-long-password");
    let refused = app.broker_config(&address).await.unwrap_err().to_string();
    assert!(refused.contains("has no permission"), "{refused}");

    let to = rig.broker_address();
    let wire = RemotingClusterAdmin::default().with_client(&client);
    wire.copy_metadata(&address, &to, &PlannedMetadataCopy::default())
        .await
        .unwrap();
    let copy = harness::admin_client_on(client, "")
        .acl(&to, "User:billing")
        .await
        .unwrap();
    let entries = copy.unwrap().policies.remove(0).entries;
    let resources: Vec<&str> = entries.iter().map(|e| e.resource.as_str()).collect();
    assert_eq!(
        resources,
        ["Group:TOOLS_CONSUMER", "Group:billing", "Topic:invoices"]
    );
    strict.shutdown().await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_authenticate_each_other_with_the_operators_certificates() {
    let object = json!({"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster", "metadata": {"name": "demo"},
        "spec": {"mode": "2m-2s-async", "security": {"tls": {"mode": "Permissive"}}}});
    let object = serde_json::from_value(object).unwrap();
    let cluster = validate(&object, &OperatorDefaults::default()).unwrap();
    let now = std::time::UNIX_EPOCH
        .elapsed()
        .unwrap()
        .as_secs()
        .try_into()
        .unwrap();
    let authority = security::generate_ca("demo", now).unwrap();
    let secret = security::issue_certificate(&cluster, &authority, now).unwrap();
    let directory = tempfile::tempdir().unwrap();
    for (file, text) in secret {
        std::fs::write(directory.path().join(file), text).unwrap();
    }
    // Use the options of the real pods, but replace the Secret's mount path with the local
    // directory.
    let sets = operator_core::build::build(&cluster).stateful_sets;
    let pod = sets[0]
        .spec
        .as_ref()
        .unwrap()
        .template
        .spec
        .as_ref()
        .unwrap();
    let arguments = pod.containers[0].args.iter().flatten();
    let here = directory.path().to_str().unwrap();
    let arguments = arguments.map(|text| text.replace("/etc/rocketmq-tls", here).into());
    let program = std::iter::once("mqbroker".into());
    let options = config::jvm_args::read(program.chain(arguments), |_| None)
        .unwrap()
        .properties
        .tls();
    assert!(options.len() > 5, "{options:?}");

    let name_server = NameServer::start(NamesrvConfig {
        bind_address: "127.0.0.1".to_owned(),
        listen_port: 0,
        http_port: 0,
        kv_config_path: directory.path().join("kvConfig.json"),
        config_store_path: directory.path().join("namesrv.properties"),
        tls_options: options.clone(),
        ..NamesrvConfig::default()
    });
    let name_server = name_server.await.unwrap();
    let start = async |id: i64, role: BrokerRole| {
        let config = BrokerConfig {
            broker_id: id,
            broker_role: role,
            ..broker_config(&name_server, &directory.path().join(id.to_string()))
        };
        let mut settings = BrokerSettings::new(config).unwrap();
        settings.tls_options = options.clone();
        Broker::start(settings).await.unwrap()
    };
    let master = start(0, BrokerRole::AsyncMaster).await;
    let slave = start(1, BrokerRole::Slave).await;
    let address = master.state.node.listen_address().to_string();
    // Clients need neither TLS nor a certificate.
    let admin = harness::admin_client("");
    let follows = async {
        loop {
            let status = admin.ha_status(&address).await.unwrap();
            if status.ha_connection_info.iter().any(|slave| slave.in_sync) {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, follows).await.unwrap();

    let request = RemotingCommand::request(request_code::REGISTER_BROKER);
    let address = name_server.address().to_string();
    let response = admin.client().invoke(&address, request, TIMEOUT);
    let remark = response.await.unwrap().remark.unwrap_or_default();
    assert!(remark.contains("needs a client certificate"), "{remark}");
    slave.shutdown().await;
    master.shutdown().await;
    name_server.shutdown().await;
}
