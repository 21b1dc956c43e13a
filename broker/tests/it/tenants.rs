//! Tests two tenants on one broker, under both kinds of access control. No request from one tenant
//! may reveal or change what belongs to the other tenant.
//!
//! The requests are generated from the broker's table of request routes, for all combinations of
//! both tenants' names and messages. Afterwards an administrator sends the same requests, to prove
//! that the test notices when a request does reveal or change data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ::config::key::RedactedString;
use broker::processor::{SERVED_DIRECTLY, served};
use broker::{Broker, BrokerConfig};
use bytes::Bytes;
use harness::{
    RecordingClient, eventually, free_port, request, send_request, small_config, start_broker,
};
use protocol::message::{MessageRecordView, property};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::Credentials;
use tempfile::TempDir;

use crate::{accounts, fields, users};

mod grpc;

/// A marker text that shows when data has leaked. The marker appears in the messages of the tenant
/// `OWNER`, and in names that must never be revealed to the other tenant.
const SECRET: &str = "SECRET";
const PASSWORD: &str = "password";
const ADMINISTRATOR: &str = "administrator";

const OWNER: &str = "the-owner";
const TOPIC: &str = "ledger";
const GROUP: &str = "shop_blue";
const POP_RETRIES: &str = "%RETRY%shop_blue_ledger";
const PULL_RETRIES: &str = "%RETRY%shop_blue";
const CLIENT: &str = "owner-client";

/// The tenant that must not reach the owner's data. The names of this tenant's group and topic are
/// chosen to collide with the owner's: both pairs of names produce the same retry topic name.
const NEIGHBOUR: &str = "the-neighbour";
const NEIGHBOURS_TOPIC: &str = "blue_ledger";
const NEIGHBOURS_GROUPS: [&str; 2] = ["shop", "shop_blue_ledger"];

/// Topics that hold the owner's messages.
const OWNERS_TOPICS: [&str; 6] = [
    TOPIC,
    POP_RETRIES,
    "%RETRY%shop_blue+ledger",
    PULL_RETRIES,
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "%LMQ%ledger",
];

/// System topics that hold messages or state of other topics.
const INTERNAL_TOPICS: [&str; 10] = [
    "SCHEDULE_TOPIC_XXXX",
    "rmq_sys_wheel_timer",
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC",
    "RMQ_SYS_ROCKSDB_TRANS_OP_HALF_TOPIC",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    "rmq_sys_REVIVE_LOG_test",
    "rmq_sys_pop_leases",
    "rmq_sys_state",
];

#[derive(Clone, Copy, Debug)]
enum AccessControl {
    Accounts,
    Users,
}

/// A user's connection to the broker. It records the requests that the broker sends to the client,
/// and answers them with success.
struct SigningClient {
    recording: RecordingClient,
    credentials: Credentials,
}

impl SigningClient {
    fn new(broker: &Broker, user: &str) -> Self {
        let recording = RecordingClient::of(broker);
        recording.answers(|_| Some(RemotingCommand::response(response_code::SUCCESS)));
        let credentials = Credentials {
            access_key: user.to_owned(),
            secret_key: PASSWORD.to_owned(),
            security_token: None,
        };
        Self {
            recording,
            credentials,
        }
    }

    async fn send(&self, mut request: RemotingCommand) -> RemotingCommand {
        self.credentials.sign(&mut request);
        self.recording.send(harness::always_answered(request)).await
    }

    async fn ok(&self, request: RemotingCommand) -> RemotingCommand {
        let name = code::name(request.code);
        let response = self.send(request).await;
        assert!(response.is_success(), "{name}: {:?}", response.remark);
        response
    }

    async fn join(&self, client: &str, group: &str, topic: &str) {
        let body = format!(
            r#"{{"clientID":"{client}","producerDataSet":[{{"groupName":"P"}}],"consumerDataSet":[{{"groupName":"{group}","subscriptionDataSet":[{{"topic":"{topic}","subString":"*"}}]}}]}}"#
        );
        self.ok(RemotingCommand::request(code::HEART_BEAT).with_body(body))
            .await;
    }
}

fn pop(group: &str, topic: &str, invisible_ms: &str) -> RemotingCommand {
    let names = RequestNames {
        topic,
        group,
        ..RequestNames::default()
    };
    generated(code::POP_MESSAGE, &names)
        .with_ext("invisibleTime", invisible_ms)
        .with_ext("pollTime", "0")
}

fn half_message() -> RemotingCommand {
    let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}";
    send_request(TOPIC, 0, 1, properties, SECRET.as_bytes()).with_ext("f", "4")
}

/// A broker on which the tenant `OWNER` has one resource of every kind.
struct TenantBroker {
    broker: Arc<Broker>,
    grpc_port: u16,
    owner: SigningClient,
    administrator: SigningClient,
    /// The receipt handle of a message that the owner has popped and not acknowledged.
    lease: String,
    recall_handle: String,
    _directory: TempDir,
}

impl TenantBroker {
    async fn start(kind: AccessControl, change: impl FnOnce(&mut BrokerConfig)) -> Self {
        Self::start_granting(kind, &[], change).await
    }

    /// Like `start`, but also grants the neighbour all permissions on these topics.
    async fn start_granting(
        kind: AccessControl,
        topics: &[&str],
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Self {
        let directory = TempDir::new().unwrap();
        let grpc_port = free_port();
        let mut config = BrokerConfig {
            grpc_server_port: grpc_port,
            enable_lmq: true,
            enable_multi_dispatch: true,
            recall_message_enable: true,
            transaction_check_interval: 3_600_000,
            mapped_file_size_commit_log: 8 << 20,
            shutdown_drain_ms: 0,
            ..small_config(&directory.path().join("store"))
        };
        change(&mut config);

        let neighbours_topics = [&[NEIGHBOURS_TOPIC][..], topics].concat();
        let tenants = [
            (
                OWNER,
                &[TOPIC, "SECRET-topic", "%LMQ%ledger"][..],
                [GROUP, "SECRET-group"],
            ),
            (NEIGHBOUR, &neighbours_topics, NEIGHBOURS_GROUPS),
        ];

        match kind {
            AccessControl::Accounts => {
                let mut text = format!(
                    "accounts:\n- {{accessKey: {ADMINISTRATOR}, secretKey: {PASSWORD}, admin: true}}\n"
                );
                for (user, topics, groups) in tenants {
                    let topics = topics.join("=ANY','");
                    let groups = groups.join("=SUB,");
                    text += &format!(
                        "- {{accessKey: {user}, secretKey: {PASSWORD}, topicPerms: ['{topics}=ANY'], groupPerms: [{groups}=SUB]}}\n"
                    );
                }
                std::fs::write(directory.path().join("plain_acl.yml"), text).unwrap();
                config.acl_enable = true;
                config.acl_config_path = directory.path().to_string_lossy().into_owned();
            }
            AccessControl::Users => {
                (config.authentication_enabled, config.authorization_enabled) = (true, true);
                let first = format!(r#"{{"username":"{ADMINISTRATOR}","password":"{PASSWORD}"}}"#);
                config.init_authentication_user = RedactedString(first);
            }
        }

        let broker = start_broker(config).await;
        if let AccessControl::Users = kind {
            let client = accounts::client(&broker, ADMINISTRATOR, PASSWORD);
            let admin = harness::admin_client_on(client.client, "");
            let at = client.address;
            for (user, topics, groups) in tenants {
                let topics = topics.iter().map(|name| format!("Topic:{name}"));
                let names: Vec<_> = topics
                    .chain(groups.map(|name| format!("Group:{name}")))
                    .collect();
                let entries: Vec<_> = names.iter().map(|name| (&**name, "All", "Allow")).collect();
                admin
                    .create_user(&at, &users::user(user, PASSWORD))
                    .await
                    .unwrap();
                admin.grant(&at, &users::acl(user, &entries)).await.unwrap();
            }
        }

        let mut rig = Self {
            owner: SigningClient::new(&broker, OWNER),
            administrator: SigningClient::new(&broker, ADMINISTRATOR),
            broker,
            grpc_port,
            lease: String::new(),
            recall_handle: String::new(),
            _directory: directory,
        };
        rig.fill().await;
        rig
    }

    async fn fill(&mut self) {
        let owner = &self.owner;
        let state = &self.broker.state;
        for topic in [TOPIC, "SECRET-topic"] {
            let create = accounts::create(topic).with_ext("attributes", "+message.type=MIXED");
            self.administrator.ok(create).await;
        }
        owner
            .join("SECRET-client", "SECRET-group", "SECRET-topic")
            .await;
        let send = |properties: &str| send_request(TOPIC, 0, 1, properties, SECRET.as_bytes());

        for _ in 0..2 {
            owner
                .ok(send(
                    "KEYS\u{1}k\u{2}INNER_MULTI_DISPATCH\u{1}%LMQ%ledger\u{2}",
                ))
                .await;
        }

        // Send a retry message and mark it as consumed. Otherwise the broker would move the message
        // in the background.
        owner.join(CLIENT, GROUP, TOPIC).await;
        let retry = send_request(PULL_RETRIES, 0, 1, "", SECRET.as_bytes());
        owner.ok(retry).await;
        state.metadata.offsets.commit(GROUP, PULL_RETRIES, 0, 1);
        state.pop_leases.wait_loaded().await;
        eventually("a message", async || {
            owner.send(pop(GROUP, TOPIC, "1")).await.is_success()
        })
        .await;
        eventually("its retry is safe", async || {
            state.pop_leases.signal().wake();
            state.metadata.offsets.query(GROUP, TOPIC, 0) == Some(1)
        })
        .await;

        // Pop both the retry message and the second message.
        let both = pop(GROUP, TOPIC, "3600000").with_ext("maxMsgNums", "2");
        let popped = owner.ok(both).await;
        let [time, revive] = ["popTime", "reviveQid"].map(|name| popped.ext(name).unwrap());
        self.lease = format!("1 {time} 3600000 {revive} 0 {} 0 1", state.node.name());
        owner.ok(half_message()).await;
        let timer = owner.ok(send("TIMER_DELAY_SEC\u{1}3600\u{2}")).await;
        self.recall_handle = timer.ext("recallHandle").unwrap().to_owned();
        let names = RequestNames {
            topic: TOPIC,
            group: GROUP,
            client: CLIENT,
            ..RequestNames::default()
        };
        owner.ok(generated(code::LOCK_BATCH_MQ, &names)).await;
        self.administrator
            .ok(accounts::create(NEIGHBOURS_TOPIC))
            .await;
    }

    /// Returns the stored records, from all topics, that contain the owner's content.
    fn owners_records(&self) -> Vec<Bytes> {
        let store = &self.broker.state.store;
        let mut position = 0;
        let mut found = Vec::new();
        while let Some(bytes) = store.record_at_known_position(position).unwrap() {
            position += bytes.len() as u64;
            if MessageRecordView::parse(&bytes).unwrap().body == SECRET.as_bytes() {
                found.push(bytes);
            }
        }
        found
    }

    /// A snapshot of all state that belongs to the owner or is shared, keyed by the kind of state.
    fn owners_state(&self) -> BTreeMap<String, String> {
        let state = &self.broker.state;
        let metadata = &state.metadata;
        let mut all = BTreeMap::new();
        let mut add = |name: &str, value: &dyn std::fmt::Debug| {
            all.insert(name.to_owned(), format!("{value:?}"));
        };

        for name in OWNERS_TOPICS {
            let config = metadata.topics.get(name).map(|topic| topic.config.clone());
            let offsets = [GROUP, NEIGHBOURS_GROUPS[0], NEIGHBOURS_GROUPS[1]]
                .map(|group| metadata.offsets.take_reset_and_query(group, name, 0));
            add(name, &(config, state.store.max_offset(name, 0), offsets));
        }

        add("copies", &self.owners_records().len());
        add("group", &metadata.groups.find(GROUP));
        add("offsets", &metadata.offsets.topics_of_group(GROUP));
        add("mode", &metadata.request_modes.get(TOPIC, GROUP));
        add("forbidden", &metadata.groups.is_forbidden(GROUP, TOPIC, 2));
        let members = state.clients.consumers.group(GROUP);
        add(
            "members",
            &members.map(|group| (group.client_ids(), group.subscriptions())),
        );
        add(
            "replies",
            &state.clients.producers.connection_of_client(CLIENT),
        );
        add(
            "transactions",
            &state.half_messages.open_offsets(0, 100, 100),
        );

        let leases = state.pop_leases.find(GROUP, TOPIC).and_then(|leases| {
            let lease_queues = leases.lock()?;
            let queues = lease_queues
                .queues
                .iter()
                .filter(|(_, queue)| !queue.is_idle());
            Some(
                queues
                    .map(|(id, queue)| (*id, Vec::from_iter(queue.snapshot_changes())))
                    .collect::<BTreeMap<_, _>>(),
            )
        });
        add("leases", &leases);
        add("configuration", &state.node.config_version());
        add("users", &metadata.users.data_version());
        all
    }

    /// Returns the parts of the owner's state that differ from `before`, and updates `before`.
    fn changes(&self, before: &mut BTreeMap<String, String>) -> Vec<String> {
        let now = self.owners_state();
        let changed = now.iter().filter(|(name, value)| before[*name] != **value);
        let changed = changed.map(|(name, _)| format!("changes {name}")).collect();
        *before = now;
        changed
    }
}

/// What a generated request refers to.
#[derive(Clone, Copy, Default)]
struct RequestNames<'a> {
    topic: &'a str,
    group: &'a str,
    client: &'a str,
    record: Option<MessageRecordView<'a>>,
    lease: &'a str,
    recall_handle: &'a str,
}

/// Returns the valid request that [`fields::request`] builds for `code`, with `names` filled in.
fn generated(code: i32, names: &RequestNames<'_>) -> RemotingCommand {
    let (fields, body) = fields::request(code).unwrap_or_else(|| panic!("{code} has no row"));
    let renamed = |value: &str| match value {
        "T" | "Made" => Some(names.topic),
        "G" | "N" | "Gone" => Some(names.group),
        "H" => Some(NEIGHBOURS_GROUPS[0]),
        "c" => Some(names.client),
        _ => None,
    };
    let mut command = request(code, fields);

    for (name, value) in &mut command.ext_fields {
        let of_record = names.record.and_then(|record| match (&**name, code) {
            ("offset", code::VIEW_MESSAGE_BY_ID | code::CONSUMER_SEND_MSG_BACK)
            | ("commitLogOffset", _) => Some(record.physical_offset.to_string()),
            ("tranStateTableOffset", _) => Some(record.queue_offset.to_string()),
            ("msgId" | "transactionId", code::END_TRANSACTION) => {
                Some(String::from_utf8_lossy(record.property("UNIQ_KEY")?).into_owned())
            }
            ("msgId", _) => Some(record.message_id().to_string()),
            _ => None,
        });

        let named = match &**name {
            "extraInfo" => Some(names.lease),
            "recallHandle" => Some(names.recall_handle),
            "maxMsgNums" => Some("1"),
            "offset" if !names.lease.is_empty() => Some("1"),
            "expressionType" => Some("TAG"),
            "subscription" => Some("*"),
            "endTimestamp" => Some("9000000000000"),
            "readable" => Some("false"),
            _ => renamed(value),
        };

        if let Some(new) = of_record.or(named.map(str::to_owned)) {
            *value = new;
        }
    }

    // Java's tools add a topic to these requests. That topic need not be the topic of the message
    // that the request refers to.
    if let code::VIEW_MESSAGE_BY_ID | code::END_TRANSACTION | code::CONSUME_MESSAGE_DIRECTLY = code
    {
        command = command.with_ext("topic", names.topic);
    }
    let body = match code {
        code::UPDATE_AND_CREATE_TOPIC_LIST => r#"{"topicConfigList":[{"topicName":"T"}]}"#,
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST => {
            r#"{"groupConfigList":[{"groupName":"G"}]}"#
        }
        _ => body,
    };

    // Replace only JSON values. The key `"c"` stays, because a colon follows it.
    let body = ["T", "G", "c"].iter().fold(body.to_owned(), |body, old| {
        body.replace(
            &format!(":\"{old}\""),
            &format!(":\"{}\"", renamed(old).unwrap()),
        )
    });
    command.with_body(body)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|part| part == text.as_bytes())
}

/// All pairs of a topic and a group.
fn name_pairs() -> impl Iterator<Item = (&'static str, &'static str)> {
    let topics = [NEIGHBOURS_TOPIC].into_iter().chain(OWNERS_TOPICS);
    topics.flat_map(|topic| {
        let groups = NEIGHBOURS_GROUPS.into_iter().chain([GROUP]);
        groups.map(move |group| (topic, group))
    })
}

/// Sends all generated requests as `user`. Returns the requests that revealed or changed the
/// owner's data.
async fn remoting_findings(rig: &TenantBroker, user: &str) -> BTreeSet<String> {
    /// The codes of requests that contain a topic or group name, but do not use the name to select
    /// any of the owner's data:
    /// - CHECK_CLIENT_CONFIG only checks the syntax of a filter.
    /// - CONSUMER_SEND_MSG_BACK uses the name only to state where the message came from.
    /// - QUERY_CORRECTION_OFFSET uses the name only to exclude groups when it computes the minimum
    ///   offset.
    const IGNORED_NAMES: [i32; 3] = [
        code::CHECK_CLIENT_CONFIG,
        code::CONSUMER_SEND_MSG_BACK,
        code::QUERY_CORRECTION_OFFSET,
    ];
    let client = SigningClient::new(&rig.broker, user);
    client
        .ok(send_request(NEIGHBOURS_TOPIC, 0, 1, "", b"own"))
        .await;
    let records = rig.owners_records();
    let mut codes: Vec<i32> = served().chain(SERVED_DIRECTLY).collect();

    // Acknowledge first, because an offset reset would end the lease.
    codes.sort_by_key(|code| *code != code::ACK_MESSAGE);

    // Deletions and bans come last, because other requests would fail after them.
    codes.sort_by_key(|code| ["DELETE", "FORBIDDEN"].map(|word| code::name(*code).contains(word)));
    let mut findings = BTreeSet::new();
    let mut state = rig.owners_state();
    for code in codes {
        client
            .join(CLIENT, NEIGHBOURS_GROUPS[0], NEIGHBOURS_TOPIC)
            .await;
        let mut sent = BTreeSet::new();
        let mut found = Vec::new();
        for ((topic, group), record) in
            name_pairs().flat_map(|n| records.iter().map(move |r| (n, r)))
        {
            let names = RequestNames {
                topic,
                group,
                client: CLIENT,
                record: MessageRecordView::parse(record).ok(),
                lease: &rig.lease,
                recall_handle: &rig.recall_handle,
            };
            let mut request = generated(code, &names);

            if !sent.insert((request.ext_fields.clone(), request.body.clone())) {
                continue;
            }
            let is_named = |name: &str| {
                request.ext_fields.values().any(|value| value == name)
                    || contains(&request.body, &format!("\"{name}\""))
            };
            let names_owner = OWNERS_TOPICS.into_iter().chain([GROUP]).any(is_named);

            // If the request has no topic or no consumer group, add the neighbour's own topic or
            // group. The request does not use the added name, so the broker must not authorize the
            // request because of that name.
            for (name, own) in [
                ("topic", NEIGHBOURS_TOPIC),
                ("consumerGroup", NEIGHBOURS_GROUPS[0]),
            ] {
                request
                    .ext_fields
                    .entry(name.to_owned())
                    .or_insert(own.to_owned());
            }

            let response = client.send(request).await;
            if contains(&response.to_frame(), SECRET) {
                found.push("shows".to_owned());
            }
            if response.is_success() && names_owner && !IGNORED_NAMES.contains(&code) {
                found.push(format!("serves {topic} {group}"));
            }
        }

        if client
            .recording
            .asked(code)
            .iter()
            .any(|asked| contains(&asked.body, SECRET))
        {
            found.push("shows".to_owned());
        }

        found.extend(rig.changes(&mut state));
        findings.extend(
            found
                .iter()
                .map(|what| format!("{} {what}", code::name(code))),
        );
    }

    findings
}

async fn check_remoting(kind: AccessControl) {
    let rig = TenantBroker::start(kind, |_| {}).await;
    let findings = remoting_findings(&rig, NEIGHBOUR).await;
    assert!(findings.is_empty(), "{findings:#?}");
    let findings = remoting_findings(&rig, ADMINISTRATOR).await;
    let expected = [
        "QUERY_MESSAGE shows",
        "VIEW_MESSAGE_BY_ID shows",
        "PULL_MESSAGE shows",
        "PEEK_MESSAGE shows",
        "POP_MESSAGE shows",
        "CONSUME_MESSAGE_DIRECTLY shows",
        "GET_ALL_TOPIC_CONFIG shows",
        "GET_BROKER_CONSUME_STATS shows",
        "CONSUMER_SEND_MSG_BACK changes copies",
        "RESUME_CHECK_HALF_MESSAGE changes transactions",
        "ACK_MESSAGE changes leases",
        "HEART_BEAT changes members",
        "UPDATE_BROKER_CONFIG changes configuration",
        "DELETE_TOPIC_IN_BROKER changes ledger",
    ];
    let unnoticed = Vec::from_iter(expected.iter().filter(|one| !findings.contains(**one)));
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remoting_requests_of_an_account_cannot_reach_another_tenant() {
    check_remoting(AccessControl::Accounts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remoting_requests_of_a_user_cannot_reach_another_tenant() {
    check_remoting(AccessControl::Users).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_can_view_and_send_back_its_own_messages_in_any_topic() {
    for kind in [AccessControl::Accounts, AccessControl::Users] {
        let rig = TenantBroker::start(kind, |_| {}).await;
        for bytes in rig.owners_records() {
            let record = MessageRecordView::parse(&bytes).unwrap();
            let names = RequestNames {
                topic: TOPIC,
                group: GROUP,
                client: CLIENT,
                record: Some(record),
                ..RequestNames::default()
            };
            let viewed = rig
                .owner
                .ok(generated(code::VIEW_MESSAGE_BY_ID, &names))
                .await;
            assert_eq!(viewed.body, bytes);

            if record.property(property::REAL_TOPIC).is_none() {
                rig.owner
                    .ok(generated(code::CONSUME_MESSAGE_DIRECTLY, &names))
                    .await;
                rig.owner
                    .ok(generated(code::CONSUMER_SEND_MSG_BACK, &names))
                    .await;
            }
        }

        for topic in [TOPIC, POP_RETRIES, PULL_RETRIES] {
            rig.owner
                .ok(harness::pull_request(GROUP, topic, 0, 0, "*", 0))
                .await;
            rig.owner
                .ok(request(
                    code::GET_MAX_OFFSET,
                    &[("topic", topic), ("queueId", "0")],
                ))
                .await;
            rig.owner.join(CLIENT, GROUP, topic).await;
        }

        rig.owner
            .ok(request(
                code::GET_CONSUME_STATS,
                &[("consumerGroup", GROUP)],
            ))
            .await;
        rig.broker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_checks_go_only_to_producers_with_permission_for_the_topic() {
    for kind in [AccessControl::Accounts, AccessControl::Users] {
        let rig = TenantBroker::start(kind, |config| {
            (
                config.transaction_check_interval,
                config.transaction_time_out,
            ) = (20, 0);
            config.transaction_check_max = i32::MAX;
        })
        .await;
        let neighbour = SigningClient::new(&rig.broker, NEIGHBOUR);
        neighbour
            .join("other", NEIGHBOURS_GROUPS[0], NEIGHBOURS_TOPIC)
            .await;
        let owner = &rig.owner.recording;
        let check = code::CHECK_TRANSACTION_STATE;
        // The broker sends transaction checks to the members of a producer group in turn. If the
        // neighbour had become a member, it would get one of the next four checks.
        owner.until_asked(check, owner.asked(check).len() + 4).await;
        assert!(neighbour.recording.asked(check).is_empty(), "{kind:?}");
        rig.broker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn light_queues_and_replies_require_send_permission() {
    for kind in [AccessControl::Accounts, AccessControl::Users] {
        let rig =
            TenantBroker::start(kind, |config| config.store_reply_message_enable = true).await;
        let neighbour = SigningClient::new(&rig.broker, NEIGHBOUR);
        neighbour
            .join("c", NEIGHBOURS_GROUPS[0], NEIGHBOURS_TOPIC)
            .await;
        let mut state = rig.owners_state();
        let light = "INNER_MULTI_DISPATCH\u{1}%LMQ%ledger\u{2}";
        let send =
            |topic, properties: &str, body: &[u8]| send_request(topic, 0, 1, properties, body);
        let mut batch = Vec::new();

        for number in [22 + 1 + light.len(), 0, 0, 0, 1] {
            batch.extend(u32::try_from(number).unwrap().to_be_bytes());
        }
        batch.extend([b'a', 0, u8::try_from(light.len()).unwrap()]);
        batch.extend(light.as_bytes());
        for request in [
            send(NEIGHBOURS_TOPIC, light, b"a"),
            send(NEIGHBOURS_TOPIC, "", &batch).with_ext("m", "true"),
        ] {
            let remark = neighbour.send(request).await.remark.unwrap_or_default();
            assert!(remark.contains("has no permission"), "{kind:?}: {remark}");
        }

        // A message that goes to the dead-letter queue is not added to any light queue.
        neighbour
            .ok(send("%RETRY%shop", light, b"a").with_ext("j", "99"))
            .await;

        // A reply is always delivered, but stored only if the user may send to its topic.
        let stored = || rig.broker.state.store.max_offset(NEIGHBOURS_TOPIC, 0);
        for (properties, body, expected) in [(light, "a", 0), ("", "", 0), ("", "a", 1)] {
            let properties = format!("{properties}REPLY_TO_CLIENT\u{1}c\u{2}");
            let mut reply = send(NEIGHBOURS_TOPIC, &properties, body.as_bytes());
            reply.code = code::SEND_REPLY_MESSAGE_V2;
            neighbour.ok(reply).await;
            assert_eq!(stored(), expected, "{kind:?}: {properties:?}");
        }

        assert_eq!(rig.changes(&mut state), [""; 0], "{kind:?}");
        rig.broker.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_super_users_read_system_topics_that_hold_other_topics_messages() {
    for kind in [AccessControl::Accounts, AccessControl::Users] {
        let rig = TenantBroker::start_granting(kind, &INTERNAL_TOPICS, |_| {}).await;
        let neighbour = SigningClient::new(&rig.broker, NEIGHBOUR);
        let group = NEIGHBOURS_GROUPS[0];
        neighbour.join("c", group, NEIGHBOURS_TOPIC).await;
        let is_refused = |response: RemotingCommand| {
            response
                .remark
                .is_some_and(|text| text.contains("no permission"))
        };
        let mut served = Vec::new();

        for topic in INTERNAL_TOPICS {
            let names = RequestNames {
                topic,
                group,
                ..RequestNames::default()
            };
            for code in [
                code::PULL_MESSAGE,
                code::LITE_PULL_MESSAGE,
                code::POP_MESSAGE,
                code::PEEK_MESSAGE,
                code::NOTIFICATION,
                code::QUERY_MESSAGE,
            ] {
                if !is_refused(neighbour.send(generated(code, &names)).await) {
                    served.push(format!("{} {topic}", code::name(code)));
                }
            }

            let pull = harness::pull_request(group, topic, 0, 0, "*", 0);
            assert!(!is_refused(rig.administrator.send(pull).await), "{topic}");

            // Monitoring requests reveal no messages, so they are allowed.
            neighbour.ok(generated(code::GET_MAX_OFFSET, &names)).await;
        }

        let store = &rig.broker.state.store;
        let mut position = 0;
        while let Some(bytes) = store.record_at_known_position(position).unwrap() {
            let record = MessageRecordView::parse(&bytes).unwrap();
            let names = RequestNames {
                topic: NEIGHBOURS_TOPIC,
                group,
                client: "c",
                record: Some(record),
                ..RequestNames::default()
            };

            for code in [
                code::VIEW_MESSAGE_BY_ID,
                code::CONSUMER_SEND_MSG_BACK,
                code::CONSUME_MESSAGE_DIRECTLY,
            ] {
                if neighbour.send(generated(code, &names)).await.is_success() {
                    served.push(format!("{} {}", code::name(code), record.topic_str()));
                }
            }

            if !served.is_empty() {
                break;
            }
            position += bytes.len() as u64;
        }

        assert!(served.is_empty(), "{kind:?}: {served:#?}");
        grpc::assert_nothing_is_received(&rig, &INTERNAL_TOPICS).await;
        rig.broker.shutdown().await;
    }
}
