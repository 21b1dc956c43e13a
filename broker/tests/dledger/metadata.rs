//! Tests the replication of topics, consumer groups and users. Every later leader must know all
//! acknowledged changes, and all members must have the same metadata.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use admin::{AdminClient, AdminError};
use broker::{BrokerConfig, BrokerSettings};
use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::body::{CreateTopicListRequestBody, SubscriptionGroupConfig, TopicConfig, UserInfo};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::client::RemotingClient;
use rustix::process::Signal;

use crate::common::load::{AcknowledgedMessages, TOPIC, message, place};
use crate::group::{DLedgerCluster, SENDERS};
use crate::member::TestMember;

/// The number of different resource names that the random changes use.
const NAMES: u64 = 6;
/// The internal credentials of the broker group. Without them, users are not replicated.
const CREDENTIALS: &str =
    r#"innerClientAuthenticationCredentials={"accessKey":"brokers","secretKey":"of-the-brokers"}"#;
const PASSWORD: &str = "password-of-a-user";

/// A change of metadata. If a variant contains a number, that number is the value that the changed
/// row must have afterwards.
#[derive(Clone, Debug)]
enum MetadataOperation {
    Topic(String, i32),
    NoTopic(String),
    Group(String, i32),
    NoGroup(String),
    User(String),
    NoUser(String),
}

impl MetadataOperation {
    fn some(random: &mut fastrand::Rng) -> Self {
        let what = random.u8(..10);
        let name = random.u64(..NAMES);
        let number = random.i32(1..=200);
        match what {
            0..3 => Self::Topic(format!("topic-{name}"), number),
            3..5 => Self::NoTopic(format!("topic-{name}")),
            5..7 => Self::Group(format!("group-{name}"), number),
            7 => Self::NoGroup(format!("group-{name}")),
            8 => Self::User(format!("user-{name}")),
            _ => Self::NoUser(format!("user-{name}")),
        }
    }

    fn row(&self) -> (String, Option<i32>) {
        match self.clone() {
            Self::Topic(name, number) | Self::Group(name, number) => (name, Some(number)),
            Self::User(name) => (name, Some(1)),
            Self::NoTopic(name) | Self::NoGroup(name) | Self::NoUser(name) => (name, None),
        }
    }

    async fn ask(&self, admin: &AdminClient, address: &str) -> Result<(), AdminError> {
        match self {
            Self::Topic(name, number) => {
                let topic = TopicConfig::new(name, *number, 6);
                admin.create_topic(address, &topic).await
            }
            Self::NoTopic(name) => admin.delete_topic_in_broker(address, name).await,
            Self::Group(name, number) => {
                let group = SubscriptionGroupConfig {
                    retry_max_times: *number,
                    ..SubscriptionGroupConfig::new(name)
                };
                admin.create_subscription_group(address, &group).await
            }
            Self::NoGroup(name) => admin.delete_subscription_group(address, name, true).await,
            Self::User(name) => {
                let user = UserInfo {
                    username: name.clone(),
                    password: Some(PASSWORD.to_owned()),
                    ..UserInfo::default()
                };
                admin.create_user(address, &user).await
            }
            Self::NoUser(name) => admin.delete_user(address, name).await,
        }
    }
}

type MetadataRows = BTreeMap<String, i32>;

/// The metadata of a broker, without the rows that every broker creates itself.
async fn rows(admin: &AdminClient, address: &str) -> Option<MetadataRows> {
    let topics = admin.topic_configs(address).await.ok()?;
    let groups = admin.subscription_groups(address).await.ok()?;
    let topics = topics
        .topic_config_table
        .into_iter()
        .map(|(name, t)| (name, t.write_queue_nums));
    let groups = groups
        .subscription_group_table
        .into_iter()
        .map(|(name, g)| (name, g.retry_max_times));
    let users = admin.users(address, "").await.ok()?.into_iter();
    let users = users.map(|user| (user.username, 1));
    let ours = |name: &str| {
        ["topic-", "group-", "user-"]
            .into_iter()
            .any(|kind| name.starts_with(kind))
    };

    Some(
        topics
            .chain(groups)
            .chain(users)
            .filter(|(name, _)| ours(name))
            .collect(),
    )
}

/// The values that each metadata row is allowed to have. A row may have its last acknowledged
/// value, or the value of any later change whose outcome is unknown.
#[derive(Default)]
struct InMemoryMetadata(BTreeMap<String, Vec<Option<i32>>>);

impl InMemoryMetadata {
    fn note(&mut self, change: &MetadataOperation, acknowledged: bool) {
        let (name, number) = change.row();
        let may_be = self.0.entry(name).or_insert_with(|| vec![None]);
        if acknowledged {
            may_be.clear();
        }
        may_be.push(number);
    }

    fn check(&mut self, who: &str, rows: &MetadataRows) {
        for (name, may_be) in &mut self.0 {
            let is = rows.get(name).copied();
            assert!(
                may_be.contains(&is),
                "{who}: {name} is {is:?}, not {may_be:?}"
            );
            *may_be = vec![is];
        }
    }
}

impl DLedgerCluster {
    fn others(&self, than: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| *at != than).collect()
    }

    /// Waits for a leader that accepts changes.
    pub(crate) async fn taking(&self) -> usize {
        let probe = MetadataOperation::Group("probe".to_owned(), 1);
        let mut leader = 0;
        eventually("a leader takes changes", async || {
            leader = self.leader(|_| true).await;
            probe
                .ask(&self.admin, &self.nodes[leader].address)
                .await
                .is_ok()
        })
        .await;
        leader
    }

    /// Applies a metadata change on the current leader, and retries until the change succeeds.
    /// Retries are needed because on a busy machine another member may become the leader at any
    /// time.
    async fn change(&self, change: &MetadataOperation) {
        eventually("the group makes a change", async || {
            let leader = self.leader(|_| true).await;
            let asked = change.ask(&self.admin, &self.nodes[leader].address);
            asked.await.is_ok()
        })
        .await;
    }

    /// Waits until all running members have the same metadata as the member `as_this`.
    async fn all_alike(&self, as_this: usize) -> MetadataRows {
        let mut rows_there = None;
        eventually("all members have the same tables", async || {
            rows_there = rows(&self.admin, &self.nodes[as_this].address).await;
            let mut alike = rows_there.is_some();
            for node in self.nodes.iter().filter(|n| n.runs()) {
                alike &= rows(&self.admin, &node.address).await == rows_there;
            }
            alike
        })
        .await;
        rows_there.unwrap()
    }
}

async fn leaders_die_at_once(flush: &str) {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, flush, CREDENTIALS).await;
    cluster.all_sure().await;
    let mut random = fastrand::Rng::with_seed(7);
    let mut known = InMemoryMetadata::default();
    for round in 0..5 {
        let leader = cluster.taking().await;
        let address = cluster.nodes[leader].address.clone();
        let tables = rows(&cluster.admin, &address).await.unwrap();
        known.check(&format!("round {round}"), &tables);
        for _ in 0..8 {
            let change = MetadataOperation::some(&mut random);
            let done = change.ask(&cluster.admin, &address).await;
            known.note(&change, done.is_ok());
        }

        // Send one more change, and kill the leader before it responds.
        let last = MetadataOperation::some(&mut random);
        let client = harness::admin_client("");
        let asked = runtime::task::spawn({
            let last = last.clone();
            let address = address.clone();
            async move { last.ask(&client, &address).await.is_ok() }
        });

        cluster.nodes[leader].kill();
        known.note(&last, asked.await.unwrap());
        let next = cluster.taking().await;
        let tables = rows(&cluster.admin, &cluster.nodes[next].address).await;
        known.check(
            &format!("round {round}, {}", cluster.nodes[next].name),
            &tables.unwrap(),
        );
        cluster.nodes[leader].start();
        cluster.all_sure().await;
    }

    let leader = cluster.taking().await;
    let tables = cluster.all_alike(leader).await;
    known.check("all", &tables);
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    let leader = cluster.taking().await;
    assert_eq!(cluster.all_alike(leader).await, tables);
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn acknowledged_metadata_survives_an_immediate_leader_kill_under_sync_flush() {
    leaders_die_at_once("SYNC_FLUSH").await;
}

#[apply(simulated_test!)]
async fn acknowledged_metadata_survives_an_immediate_leader_kill_under_async_flush() {
    leaders_die_at_once("ASYNC_FLUSH").await;
}

#[apply(simulated_test!)]
async fn an_auto_created_topic_and_its_message_survive_a_leader_change() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let client = RemotingClient::default();
    for n in 0..3 {
        let leader = cluster.taking().await;
        let topic = format!("topic-sent-{n}");
        let mut message = message("hello");
        for (field, value) in [("topic", topic.as_str()), ("queueId", "2")] {
            message
                .ext_fields
                .insert(field.to_owned(), value.to_owned());
        }

        let address = cluster.nodes[leader].address.clone();
        let response = client.invoke(&address, message, TIMEOUT).await.unwrap();
        assert_eq!(place(&response), Some((2, 0)), "{:?}", response.remark);
        cluster.nodes[leader].kill();
        let next = cluster.taking().await;
        let address = &cluster.nodes[next].address;
        let known = cluster.admin.topic_config(address, &topic).await.unwrap();
        assert_eq!(known.map(|t| t.write_queue_nums), Some(4));

        let (found, _) = cluster.admin.pull(address, &topic, 2, 0, 32).await.unwrap();
        let bodies: Vec<_> = found.iter().map(|m| m.body.as_slice()).collect();
        assert_eq!(bodies, [b"hello"]);
        cluster.nodes[leader].start();
        cluster.all_sure().await;
    }

    cluster.end().await;
}

#[apply(simulated_test!)]
async fn the_mapping_of_a_static_topic_outlives_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let leader = eventually("a leader creates the topic", async || {
        let leader = cluster.taking().await;
        let address = &cluster.nodes[leader].address;
        let item = serde_json::json!({"bname": "group", "queueId": 0});
        let mapping = serde_json::json!({"topic": "fixed", "bname": "group", "totalQueues": 4, "hostedQueues": {"3": [item]}});
        let request = RemotingCommand::request(request_code::UPDATE_AND_CREATE_STATIC_TOPIC)
            .with_ext("topic", "fixed")
            .json_body(&mapping);
        cluster.admin.call(address, request).await.ok().map(|_| leader)
    })
    .await;
    cluster.nodes[leader].kill();

    let next = cluster.taking().await;
    let known = cluster
        .admin
        .topic_config(&cluster.nodes[next].address, "fixed")
        .await;
    let mapping = known.unwrap().unwrap().mapping_detail.unwrap();
    assert_eq!(mapping.physical_id(3), Some(0));

    cluster.nodes[leader].start();
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn an_unreplicated_change_has_an_unknown_outcome_and_is_rolled_back_everywhere() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    let address = cluster.nodes[leader].address.clone();
    for change in [
        MetadataOperation::Topic("topic-kept".into(), 3),
        MetadataOperation::Topic("topic-left".into(), 3),
        MetadataOperation::Group("group-left".into(), 3),
    ] {
        change.ask(&cluster.admin, &address).await.unwrap();
    }

    let send = to_queue("0", "topic-left", "kept");
    cluster.admin.call(&address, send).await.unwrap();
    let before = cluster.all_alike(leader).await;
    let others = cluster.others(leader);
    for at in &others {
        cluster.nodes[*at].kill();
    }
    let changes = [
        MetadataOperation::Topic("topic-new".into(), 8),
        MetadataOperation::Topic("topic-kept".into(), 8),
        MetadataOperation::NoTopic("topic-left".into()),
        MetadataOperation::Group("group-new".into(), 8),
        MetadataOperation::NoGroup("group-left".into()),
    ];
    let admin = &cluster.admin;
    let responses = futures::future::join_all(changes.iter().map(|c| c.ask(admin, &address))).await;
    let mut in_doubt = 0;

    for (response, change) in responses.into_iter().zip(&changes) {
        let refused = response.expect_err("nobody else heard of it");
        let code = refused.code().unwrap_or_default();
        let unknown =
            code == response_code::SYSTEM_ERROR && refused.to_string().contains("not known");
        assert!(
            unknown || code == response_code::SERVICE_NOT_AVAILABLE,
            "{change:?}: {refused}"
        );
        in_doubt += usize::from(unknown);
    }

    assert!(in_doubt > 0, "the leader was gone before it was asked");
    // Pause the leader, so that the other members continue without it.
    cluster.nodes[leader].signal(Signal::STOP);
    for at in &others {
        cluster.nodes[*at].start();
    }

    eventually("the others go on", async || {
        let mut found = false;
        for at in &others {
            let address = &cluster.nodes[*at].address;
            let probe = MetadataOperation::Group("probe".to_owned(), 2);
            found |= probe.ask(&cluster.admin, address).await.is_ok();
        }
        found
    })
    .await;

    cluster.nodes[leader].signal(Signal::CONT);
    cluster.all_sure().await;
    let now = cluster.taking().await;
    assert_eq!(cluster.all_alike(now).await, before);

    // The former leader must still have the queues of `topic-left`, and these queues must accept
    // messages again.
    let send = to_queue("0", "topic-left", "next");
    cluster
        .admin
        .call(&cluster.nodes[now].address, send)
        .await
        .unwrap();
    cluster.all_level().await;
    cluster.shows_all(leader).await;
    let (found, _) = cluster
        .admin
        .pull(&address, "topic-left", 0, 0, 32)
        .await
        .unwrap();
    assert_eq!(
        Vec::from_iter(found.into_iter().map(|m| m.body)),
        [b"kept", b"next"]
    );
    cluster.end().await;
}

fn create_all(topics: Vec<TopicConfig>) -> RemotingCommand {
    RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC_LIST).json_body(
        &CreateTopicListRequestBody {
            topic_config_list: topics,
        },
    )
}

#[apply(simulated_test!)]
async fn two_thousand_topics_created_at_once_survive_the_death_of_the_leader() {
    const TOPICS: i32 = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    let address = cluster.nodes[leader].address.clone();
    let topic = |n: i32| TopicConfig::new(format!("topic-{n}"), 1 + n % 7, 6);
    let request = create_all((0..TOPICS).map(topic).collect());
    cluster.admin.call(&address, request).await.unwrap();
    cluster.nodes[leader].kill();
    let next = cluster.taking().await;
    let wanted: MetadataRows = (0..TOPICS)
        .map(|n| (format!("topic-{n}"), 1 + n % 7))
        .collect();
    let known = rows(&cluster.admin, &cluster.nodes[next].address).await;
    assert_eq!(known.unwrap(), wanted);

    cluster.nodes[leader].start();
    assert_eq!(cluster.all_alike(next).await, wanted);
    cluster.end().await;
}

/// Makes every file of the log look old, so that retention deletes it.
pub(crate) fn expire_log(node: &TestMember) {
    for file in fs::read_dir(node.store.join(format!("dledger-{}", node.name))).unwrap() {
        let path = file.unwrap().path();
        let opened = File::options().write(true).open(&path);
        // Retention may have deleted the file already.
        if let Ok(file) = opened {
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
    }
}

#[apply(simulated_test!)]
async fn a_lagging_or_empty_member_learns_all_metadata_after_its_log_entries_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let more = "fileReservedTime=1\ncleanResourceInterval=50\n";
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    cluster.all_sure().await;
    let before: Vec<TopicConfig> = (0..20)
        .map(|n| TopicConfig::new(format!("topic-{n}"), 2, 6))
        .collect();

    eventually("the group creates the topics", async || {
        let leader = cluster.leader(|_| true).await;
        let address = &cluster.nodes[leader].address;
        let created = cluster.admin.call(address, create_all(before.clone()));
        created.await.is_ok()
    })
    .await;
    cluster
        .change(&MetadataOperation::Group("group-gone".into(), 4))
        .await;
    let leader = cluster.taking().await;
    cluster.all_alike(leader).await;

    let away = cluster.others(leader)[0];
    cluster.nodes[away].kill();
    for change in [
        MetadataOperation::NoTopic("topic-3".into()),
        MetadataOperation::Topic("topic-4".into(), 9),
        MetadataOperation::NoGroup("group-gone".into()),
        MetadataOperation::Group("group-new".into(), 5),
        MetadataOperation::Topic("topic-new".into(), 6),
    ] {
        cluster.change(&change).await;
    }

    let leader = cluster.taking().await;
    let wanted = cluster.all_alike(leader).await;
    let end = cluster.status(leader).await.unwrap().last_offset;

    // Wait until the other two members have deleted every log entry that the absent member (`away`)
    // still has.
    let client = RemotingClient::default();
    let body = "x".repeat(60_000);
    let others = cluster.others(away);
    eventually("what the third has is deleted", async || {
        let leader = cluster.leader(|_| true).await;
        for _ in 0..4 {
            // On a busy machine the group may elect another leader at any time.
            let address = &cluster.nodes[leader].address;
            let _ = client.invoke(address, message(&body), TIMEOUT).await;
        }
        let mut deleted = true;
        for at in &others {
            expire_log(&cluster.nodes[*at]);
            let address = &cluster.nodes[*at].address;
            cluster
                .admin
                .delete_expired_commit_log(address)
                .await
                .unwrap();
            let info = cluster.admin.broker_runtime_info(address).await.unwrap();
            deleted &= info.commit_log_min_offset.unwrap() > end;
        }
        deleted
    })
    .await;

    let leader = cluster.taking().await;
    cluster.nodes[away].start();
    cluster.all_sure().await;
    assert_eq!(cluster.all_alike(leader).await, wanted);

    // Another member loses its volume.
    let leader = cluster.taking().await;
    let lost = (0..3).find(|at| *at != leader && *at != away).unwrap();
    cluster.nodes[lost].kill();
    fs::remove_dir_all(&cluster.nodes[lost].store).unwrap();
    cluster.nodes[lost].start();
    cluster.all_sure().await;
    assert_eq!(cluster.all_alike(leader).await, wanted);

    // The member that has lost its volume must have learned the complete metadata from the log, so
    // that it can replace the leader.
    cluster.nodes[leader].kill();
    let next = cluster.taking().await;
    assert_eq!(
        rows(&cluster.admin, &cluster.nodes[next].address)
            .await
            .unwrap(),
        wanted
    );

    for node in &mut cluster.nodes {
        node.kill();
        node.start();
    }
    let next = cluster.taking().await;
    assert_eq!(cluster.all_alike(next).await, wanted);
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_new_leader_has_all_metadata_and_delivers_delayed_messages_once() {
    const DELAYED: usize = 8;
    const CONSUMED: i64 = 7;
    const GROUP: &str = "readers";
    let dir = tempfile::tempdir().unwrap();
    let more = "messageDelayLevel=2s\nslaveSyncIntervalMs=100\n";
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    let leader = cluster.all_level().await;
    let address = cluster.nodes[leader].address.clone();

    for name in [TOPIC, "Made"] {
        let topic = TopicConfig {
            topic_name: name.into(),
            read_queue_nums: 3,
            write_queue_nums: 3,
            perm: 6,
            ..TopicConfig::default()
        };
        cluster.admin.create_topic(&address, &topic).await.unwrap();
    }

    let group = SubscriptionGroupConfig::new(GROUP);
    let made = cluster.admin.create_subscription_group(&address, &group);
    made.await.unwrap();
    let client = RemotingClient::default();
    for offset in 0..CONSUMED {
        let send = to_queue("1", "Made", "consumed");
        let response = client.invoke(&address, send, TIMEOUT).await.unwrap();
        assert_eq!(place(&response), Some((1, offset)), "{:?}", response.remark);
    }

    let moved = cluster
        .admin
        .update_consumer_offset(&address, GROUP, "Made", 1, CONSUMED);
    moved.await.unwrap();
    let followers: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    for at in &followers {
        let admin = &cluster.admin;
        let address = &cluster.nodes[*at].address;
        eventually("a follower copies the tables", async || {
            let topic = admin.topic_config(address, "Made").await;
            let groups = admin.subscription_groups(address).await;
            // Ask for all offsets, because a query for a single one would be forwarded to the
            // leader.
            let all = RemotingCommand::request(request_code::GET_ALL_CONSUMER_OFFSET);
            let all = client.invoke(address, all, TIMEOUT).await.unwrap();
            let all = protocol::json::parse(&all.body).unwrap_or_default();
            matches!(topic, Ok(Some(t)) if t.read_queue_nums == 3)
                && groups.is_ok_and(|g| g.subscription_group_table.contains_key(GROUP))
                && all["offsetTable"][format!("Made@{GROUP}")]["1"] == CONSUMED
        })
        .await;
    }

    for n in 0..DELAYED {
        let mut message = message(&format!("delayed {n}"));
        for (key, value) in [("queueId", "0"), ("properties", "DELAY\u{1}1\u{2}")] {
            message.ext_fields.insert(key.to_owned(), value.to_owned());
        }
        let response = client.invoke(&address, message, TIMEOUT).await.unwrap();
        assert!(place(&response).is_some(), "{:?}", response.remark);
    }

    cluster.nodes[leader].kill();
    let new = cluster.leader(|_| true).await;
    cluster.nodes[leader].start();
    let admin = &cluster.admin;
    let address = &cluster.nodes[new].address;
    let known = admin.topic_config(address, "Made").await.unwrap();
    assert_eq!(known.map(|t| t.read_queue_nums), Some(3));

    let offset = admin.consumer_offset(address, GROUP, "Made", 1).await;
    assert_eq!(offset.unwrap(), Some(CONSUMED));
    let delivered = DELAYED as i64;
    eventually("what was delayed is delivered", async || {
        let end = admin.max_offset(address, TOPIC, 0).await;
        end.is_ok_and(|end| end >= delivered)
    })
    .await;
    cluster.all_level().await;

    for (at, node) in cluster.nodes.iter().enumerate() {
        cluster.shows_all(at).await;
        let pulled = cluster.admin.pull(&node.address, TOPIC, 0, 0, 32);
        let (messages, _) = pulled.await.unwrap();
        let bodies: Vec<_> = messages.iter().map(|m| m.body.clone()).collect();
        let wanted: Vec<_> = (0..DELAYED)
            .map(|n| format!("delayed {n}").into_bytes())
            .collect();
        assert_eq!(bodies, wanted, "on {}", node.name);
    }

    cluster.end().await;
}

fn to_queue(queue: &str, topic: &str, body: &str) -> RemotingCommand {
    let mut message = message(body);
    for (field, value) in [("topic", topic), ("queueId", queue)] {
        let field = field.to_owned();
        let value = value.to_owned();
        message.ext_fields.insert(field, value);
    }
    message
}

#[apply(simulated_test!)]
async fn a_recreated_topic_starts_at_offset_zero_on_every_member() {
    const NAME: &str = "topic-anew";
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let client = RemotingClient::default();
    for round in 0..3 {
        let leader = cluster.taking().await;
        let address = cluster.nodes[leader].address.clone();
        let make = MetadataOperation::Topic(NAME.into(), 1 + round);
        make.ask(&cluster.admin, &address).await.unwrap();
        for offset in 0..5 {
            let send = to_queue("0", NAME, &format!("old {round}"));
            let response = client.invoke(&address, send, TIMEOUT).await.unwrap();
            assert_eq!(place(&response), Some((0, offset)), "{:?}", response.remark);
        }

        cluster
            .admin
            .delete_topic_in_broker(&address, NAME)
            .await
            .unwrap();
        assert_eq!(
            cluster.admin.topic_config(&address, NAME).await.unwrap(),
            None
        );

        if round == 1 {
            // Kill the leader, so that a different leader creates the topic again.
            cluster.nodes[leader].kill();
        }
        let next = cluster.taking().await;
        let address = cluster.nodes[next].address.clone();
        make.ask(&cluster.admin, &address).await.unwrap();
        let new = format!("new {round}");
        let response = client
            .invoke(&address, to_queue("0", NAME, &new), TIMEOUT)
            .await
            .unwrap();
        assert_eq!(place(&response), Some((0, 0)), "{:?}", response.remark);

        if round == 1 {
            cluster.nodes[leader].start();
        }
        cluster.all_level().await;
        for node in &cluster.nodes {
            let mut bodies = Vec::new();
            eventually("the new message is shown", async || {
                let pulled = cluster.admin.pull(&node.address, NAME, 0, 0, 32).await;
                let found = pulled.map_or(Vec::new(), |(found, _)| found);
                bodies = found.into_iter().map(|m| m.body).collect();
                bodies.last().map(Vec::as_slice) == Some(new.as_bytes())
            })
            .await;
            assert_eq!(bodies.len(), 1, "on {} in round {round}", node.name);
        }

        cluster
            .change(&MetadataOperation::NoTopic(NAME.into()))
            .await;
    }

    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_killed_member_does_not_replay_the_deletion_of_a_recreated_topic() {
    const NAME: &str = "topic-anew";
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    let address = cluster.nodes[leader].address.clone();
    let client = RemotingClient::default();
    let send = async |offset| {
        let message = to_queue("0", NAME, &format!("{offset}"));
        let response = client.invoke(&address, message, TIMEOUT).await.unwrap();
        assert_eq!(place(&response), Some((0, offset)), "{:?}", response.remark);
    };
    let make = MetadataOperation::Topic(NAME.into(), 1);
    make.ask(&cluster.admin, &address).await.unwrap();
    send(0).await;

    let delete = MetadataOperation::NoTopic(NAME.into());
    delete.ask(&cluster.admin, &address).await.unwrap();
    make.ask(&cluster.admin, &address).await.unwrap();
    send(0).await;
    let follower = cluster.others(leader)[0];
    let store = cluster.nodes[follower].store.clone();
    eventually("the follower shows the new message", async || {
        let end = cluster
            .admin
            .max_offset(&cluster.nodes[follower].address, NAME, 0);
        end.await.is_ok_and(|end| end == 1)
    })
    .await;

    let noted = || fs::read(store.join("offsets")).ok();
    let before = noted();
    let mut sent = 1;
    eventually("it noted how far its queues reach", async || {
        send(sent).await;
        sent += 1;
        noted() != before
    })
    .await;
    cluster.nodes[follower].kill();

    // Delete the member's saved topics, as if it had been killed before it could save them.
    fs::remove_dir_all(store.join("config")).unwrap();
    cluster.nodes[follower].start();
    cluster.all_sure().await;
    send(sent).await;
    sent += 1;

    eventually(
        "it shows everything from the first message on",
        async || {
            let admin = &cluster.admin;
            let address = &cluster.nodes[follower].address;
            let pulled = admin.pull(address, NAME, 0, 0, 1).await;
            let first =
                pulled.is_ok_and(|(found, _)| found.first().is_some_and(|m| m.body == b"0"));
            first && admin.max_offset(address, NAME, 0).await.ok() == Some(sent)
        },
    )
    .await;

    cluster.end().await;
}

/// The highest acknowledged number of each sender. Bodies begin with `<sender>-<number>`.
fn newest(acknowledged: &AcknowledgedMessages) -> BTreeMap<u64, u64> {
    let mut newest = BTreeMap::new();
    for body in acknowledged.keys() {
        let (sender, rest) = body.split_once('-').unwrap();
        let number: u64 = rest.split(' ').next().unwrap().parse().unwrap();
        let newest: &mut u64 = newest.entry(sender.parse().unwrap()).or_default();
        *newest = number.max(*newest);
    }
    newest
}

#[apply(simulated_test!)]
async fn deleting_a_topic_under_load_loses_no_message_sent_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let load = cluster.load();
    let mut gone = load.so_far();
    for _ in 0..5 {
        load.acknowledged(100).await;
        cluster
            .change(&MetadataOperation::NoTopic(TOPIC.into()))
            .await;
        // A send that is in flight may have been accepted before the topic was deleted. So wait
        // until each sender has had one more message acknowledged.
        let before = newest(&load.so_far());
        eventually("every sender has sent another one", async || {
            gone = load.so_far();
            let now = newest(&gone);
            (0..SENDERS).all(|sender| now.get(&sender) > before.get(&sender))
        })
        .await;
    }

    load.acknowledged(100).await;
    let leader = cluster.leader(|_| true).await;
    cluster.nodes[leader].kill();
    load.acknowledged(100).await;
    cluster.nodes[leader].start();
    let mut acknowledged = load.stop().await;
    acknowledged.retain(|body, _| !gone.contains_key(body));
    assert!(acknowledged.len() > 100);

    cluster.all_level().await;
    cluster.check(0..3, &acknowledged).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn lost_or_stale_config_files_do_not_change_the_metadata() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    let address = cluster.nodes[leader].address.clone();
    for change in [
        MetadataOperation::Topic("topic-early".into(), 2),
        MetadataOperation::Topic("topic-gone".into(), 2),
        MetadataOperation::Group("group-early".into(), 2),
    ] {
        change.ask(&cluster.admin, &address).await.unwrap();
    }

    let config: Vec<PathBuf> = cluster
        .nodes
        .iter()
        .map(|n| n.store.join("config"))
        .collect();
    let files = ["topics.json", "subscriptionGroup.json"];
    let read = |at: usize| files.map(|name| fs::read_to_string(config[at].join(name)).ok());

    eventually("it is saved", async || {
        (0..3).all(|at| {
            let [topics, groups] = read(at);
            topics.is_some_and(|t| t.contains("topic-gone"))
                && groups.is_some_and(|g| g.contains("group-early"))
        })
    })
    .await;

    let before: Vec<_> = (0..3).map(read).collect();
    for change in [
        MetadataOperation::NoTopic("topic-gone".into()),
        MetadataOperation::Topic("topic-late".into(), 3),
        MetadataOperation::Group("group-early".into(), 5),
    ] {
        change.ask(&cluster.admin, &address).await.unwrap();
    }

    let wanted = cluster.all_alike(leader).await;
    eventually("it is saved again", async || {
        (0..3).all(|at| {
            read(at)[0]
                .as_ref()
                .is_some_and(|t| t.contains("topic-late"))
        })
    })
    .await;

    for node in &mut cluster.nodes {
        node.kill();
    }
    fs::remove_dir_all(&config[0]).unwrap();
    for (name, text) in files.iter().zip(&before[1]) {
        fs::write(config[1].join(name), text.as_ref().unwrap()).unwrap();
    }
    fs::remove_file(config[2].join(files[0])).unwrap();
    for node in &mut cluster.nodes {
        node.start();
    }
    let next = cluster.taking().await;
    assert_eq!(
        rows(&cluster.admin, &cluster.nodes[next].address)
            .await
            .unwrap(),
        wanted
    );
    assert_eq!(cluster.all_alike(next).await, wanted);
    cluster.end().await;
}

/// Starts a group in which each store directory was used by a broker in another mode before.
/// Returns the group, and the metadata that this broker has left in its config files.
async fn start_with_old_config_files(dir: &Path) -> (DLedgerCluster, MetadataRows) {
    let mut cluster = DLedgerCluster::prepare(dir, 3, "ASYNC_FLUSH", "").await;
    let topics = r#"{"dataVersion":{"counter":4,"timestamp":1},"topicConfigTable":{
        "topic-old":{"order":false,"perm":6,"readQueueNums":5,"topicFilterType":"SINGLE_TAG","topicName":"topic-old","topicSysFlag":0,"writeQueueNums":5}}}"#;
    let groups = r#"{"dataVersion":{"counter":2,"timestamp":1},"subscriptionGroupTable":{
        "group-old":{"groupName":"group-old","retryMaxTimes":7,"retryQueueNums":1}}}"#;

    for node in &mut cluster.nodes {
        let config = node.store.join("config");
        fs::create_dir_all(&config).unwrap();
        fs::write(config.join("topics.json"), topics).unwrap();
        fs::write(config.join("subscriptionGroup.json"), groups).unwrap();
        node.start();
    }

    cluster.all_sure().await;
    let old_rows: MetadataRows = [("group-old", 7), ("topic-old", 5)]
        .map(|(name, number)| (name.to_owned(), number))
        .into();
    (cluster, old_rows)
}

/// Nobody changes any metadata before the files are lost, because the first change would write all
/// metadata to the log anyway.
#[apply(simulated_test!)]
async fn an_idle_leader_writes_the_metadata_of_its_config_files_to_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, wanted) = start_with_old_config_files(dir.path()).await;
    tokio::time::sleep(Duration::from_secs(3)).await;

    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        fs::remove_dir_all(node.store.join("config")).unwrap();
        node.start();
    }

    let leader = cluster.taking().await;
    assert_eq!(cluster.all_alike(leader).await, wanted);
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn metadata_in_config_files_from_before_the_first_start_reaches_the_whole_group() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, wanted) = start_with_old_config_files(dir.path()).await;
    let leader = cluster.taking().await;
    assert_eq!(cluster.all_alike(leader).await, wanted);

    // The topic and the group are in the log now, so a member with an empty volume gets them from
    // the log.
    let lost = cluster.others(leader)[0];
    cluster.nodes[lost].kill();
    fs::remove_dir_all(&cluster.nodes[lost].store).unwrap();
    cluster.nodes[lost].start();
    assert_eq!(cluster.all_alike(leader).await, wanted);

    let gone = MetadataOperation::NoTopic("topic-old".into());
    gone.ask(&cluster.admin, &cluster.nodes[leader].address)
        .await
        .unwrap();
    for node in &mut cluster.nodes {
        node.kill();
        node.start();
    }
    let leader = cluster.taking().await;
    let left: MetadataRows = [("group-old".to_owned(), 7)].into();
    assert_eq!(cluster.all_alike(leader).await, left);
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn followers_apply_a_change_of_users_at_once_and_no_log_has_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", CREDENTIALS).await;
    cluster.all_sure().await;

    // Give the followers time to learn that they have caught up.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for round in 0..3 {
        let name = format!("user-{round}");
        for change in [
            MetadataOperation::User(name.clone()),
            MetadataOperation::NoUser(name.clone()),
        ] {
            cluster.change(&change).await;
            tokio::time::sleep(Duration::from_millis(300)).await;
            for node in &cluster.nodes {
                let rows = rows(&cluster.admin, &node.address).await.unwrap();
                assert_eq!(rows.get(&name).copied(), change.row().1, "{}", node.name);
            }
        }
    }

    for node in &cluster.nodes {
        let log = fs::read(node.store.join(format!("dledger-{}/{:020}", node.name, 0))).unwrap();
        let log = String::from_utf8_lossy(&log);
        assert!(log.contains(r#"{"users":"#) && !log.contains(PASSWORD));
    }

    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_group_that_cannot_replicate_users_refuses_them() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", "").await;
    let leader = &cluster.nodes[cluster.taking().await];
    let change = MetadataOperation::User("user-0".into());
    let refusal = change
        .ask(&cluster.admin, &leader.address)
        .await
        .unwrap_err();
    assert!(
        refusal
            .to_string()
            .contains("innerClientAuthenticationCredentials")
    );
    assert_eq!(rows(&cluster.admin, &leader.address).await, Some([].into()));

    let mut config = BrokerConfig {
        authentication_enabled: true,
        ..BrokerConfig::default()
    };
    config
        .apply_file(&leader.conf, &fs::read(&leader.conf).unwrap())
        .unwrap();
    let refusal = BrokerSettings::new(config).err().unwrap();
    assert!(
        refusal
            .to_string()
            .contains("a dledger group needs innerClientAuthenticationCredentials")
    );
    cluster.end().await;
}
