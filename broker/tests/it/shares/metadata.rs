//! One user cannot use up the topics, consumer groups, consumer offsets or light queues.

use broker::BrokerSettings;
use protocol::message::{BatchMessage, push_batch_message};
use protocol::response_code::PULL_NOT_FOUND;

use super::*;
use crate::accounts::create;
use crate::limits::{commit, pop};
use crate::lite::{group_request, parent_request};

/// The limit of each table that has a configuration key.
const LIMIT: i32 = 64;
const MIB: u64 = 1 << 20;

impl SharedBroker {
    async fn with_small_tables(memory_limit: Option<u64>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let broker = start_with_small_tables(&directory, memory_limit).await;
        Self::with_users(broker, directory).await
    }

    async fn restart(self) -> Self {
        self.broker.shutdown().await;
        drop(self.broker);
        Self {
            broker: start_with_small_tables(&self._directory, None).await,
            _directory: self._directory,
        }
    }

    async fn assert_served(&self, user: &str, request: RemotingCommand) {
        let response = self.client(user).call(request).await;
        assert!(response.is_success(), "{user}: {response:?}");
    }

    async fn assert_share_is_used_up(&self, requests: impl IntoIterator<Item = RemotingCommand>) {
        let noisy = self.client("noisy");
        for request in requests {
            let code = request.code;
            let response = noisy.call(request).await;
            assert!(is_share_used_up(&response), "{code}: {response:?}");
        }
    }

    /// Lets `noisy` add entries with new names until its share is used up. Then checks that another
    /// user and an administrator can still add one. The names begin with `prefix`.
    async fn fill(&self, prefix: &str, add: impl Fn(&str) -> RemotingCommand) {
        let noisy = self.client("noisy");
        for number in 0.. {
            let response = noisy.call(add(&format!("{prefix}{number}"))).await;
            if is_share_used_up(&response) {
                break;
            }
            assert!(response.is_success() && number < LIMIT, "{response:?}");
        }

        for user in ["quiet", "chief"] {
            self.assert_served(user, add(&format!("{prefix}{user}")))
                .await;
        }
    }
}

async fn start_with_small_tables(
    directory: &tempfile::TempDir,
    memory_limit: Option<u64>,
) -> Arc<Broker> {
    let config = BrokerConfig {
        enable_lmq: true,
        enable_multi_dispatch: true,
        enable_lmq_quota: true,
        max_topics: LIMIT,
        max_consumer_offsets: LIMIT,
        max_lmq_consumer_offsets: LIMIT,
        max_lmq_consume_queue_num: LIMIT,
        memory_budget_bytes: 16 << 20,
        ..secured(small_config(directory.path()))
    };
    let mut settings = BrokerSettings::new(config).unwrap();
    settings.memory_limit_bytes = memory_limit;

    let broker = Broker::start(settings).await.unwrap();
    eventually("the master serves", async || broker.state.node.is_master()).await;
    broker
}

fn is_share_used_up(response: &RemotingCommand) -> bool {
    let remark = response.remark.as_deref().unwrap_or_default();
    !response.is_success() && remark.contains("used up its share")
}

fn send(topic: &str, properties: &str) -> RemotingCommand {
    send_request(topic, 0, 1, properties, b"body")
}

fn in_light_queue(name: &str) -> String {
    format!("INNER_MULTI_DISPATCH\u{1}%LMQ%{name}\u{2}")
}

fn in_lite_topic(name: &str) -> String {
    format!("__LITE_TOPIC\u{1}{name}\u{2}")
}

fn with_json(code: i32, body: &serde_json::Value) -> RemotingCommand {
    RemotingCommand::request(code).with_body(body.to_string().into_bytes())
}

fn with_queues(topic: &str, count: &str) -> RemotingCommand {
    create(topic).with_ext("writeQueueNums", count.to_owned())
}

fn create_group(group: &str) -> RemotingCommand {
    let config = json!({"groupName": group});
    with_json(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, &config)
}

fn heartbeat(group: &str) -> RemotingCommand {
    let body = json!({"clientID": "c", "consumerDataSet": [{"groupName": group}]});
    with_json(code::HEART_BEAT, &body)
}

fn send_back(group: &str) -> RemotingCommand {
    let fields = [("group", group), ("offset", "0"), ("delayLevel", "0")];
    request(code::CONSUMER_SEND_MSG_BACK, &fields)
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_topics_even_after_a_restart() {
    let rig = SharedBroker::with_small_tables(None).await;
    rig.fill("a", |topic| send(topic, "")).await;
    let list = json!({"topicConfigList": [{"topicName": "new"}]});
    let create_list = with_json(code::UPDATE_AND_CREATE_TOPIC_LIST, &list);
    rig.assert_share_is_used_up([create("new"), create_list])
        .await;
    rig.assert_served("noisy", create("a0")).await;

    let rig = rig.restart().await;
    rig.fill("b", create).await;

    // A deleted topic gives its room back to the user who created it.
    for topic in ["b0", "bquiet", "bchief"] {
        let delete = request(code::DELETE_TOPIC_IN_BROKER, &[("topic", topic)]);
        rig.assert_served("chief", delete).await;
    }
    let noisy = rig.client("noisy");
    eventually("room for another topic", async || {
        noisy.call(create("new")).await.is_success()
    })
    .await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_retry_topics_of_one_user_take_no_room_from_others() {
    let rig = SharedBroker::with_small_tables(None).await;
    for number in 0..LIMIT {
        let group = format!("g{number}");
        rig.assert_served("noisy", heartbeat(&group)).await;
        rig.assert_served("noisy", commit(&group, &format!("%RETRY%{group}")))
            .await;
    }

    rig.assert_served("quiet", send("new", "")).await;
    rig.assert_served("quiet", commit("g0", "new")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_with_retry_topics() {
    // This leaves room for 40 retry and dead-letter topics.
    let rig = SharedBroker::with_small_tables(Some(10 * MIB)).await;
    rig.assert_served("chief", create_group("G")).await;
    rig.assert_served("chief", heartbeat("H")).await;
    rig.fill("%DLQ%", |topic| send(topic, "")).await;

    let dead_letter = send("%RETRY%H", "").with_ext("j", "17");
    let without_template = send("%RETRY%G", "").with_ext("c", "none");
    rig.assert_share_is_used_up([send_back("G"), without_template, dead_letter])
        .await;
    rig.assert_served("noisy", heartbeat("G")).await;
    assert!(rig.broker.state.metadata.topics.get("%RETRY%G").is_none());
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_with_queues() {
    // This leaves room for 128 blocks of 16 queues, and a user's share of them is 4 blocks.
    let rig = SharedBroker::with_small_tables(Some(128 * MIB)).await;
    let template = with_queues("template", "1600").with_ext("perm", "7");
    let group = json!({"groupName": "G", "retryQueueNums": 160});
    let create_group = with_json(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, &group);
    for request in [template, create_group] {
        rig.assert_served("chief", request).await;
    }
    rig.assert_served("noisy", with_queues("a", "80")).await;

    let list = json!({"topicConfigList": [{"topicName": "new", "readQueueNums": 160}]});
    let from_template = send("new", "")
        .with_ext("c", "template")
        .with_ext("d", "160");
    rig.assert_share_is_used_up([
        with_queues("a", "81"),
        with_queues("new", "17"),
        with_json(code::UPDATE_AND_CREATE_TOPIC_LIST, &list),
        from_template,
        send_back("G"),
    ])
    .await;
    rig.assert_served("noisy", heartbeat("G")).await;
    assert!(rig.broker.state.metadata.topics.get("%RETRY%G").is_none());

    rig.assert_served("noisy", with_queues("b", "16")).await;
    rig.assert_served("quiet", with_queues("c", "80")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn offsets_count_once_for_each_block_of_queues() {
    // Each pair on this topic counts as 10 entries, and the table is crowded at 48 entries.
    let rig = SharedBroker::with_small_tables(Some(128 * MIB)).await;
    rig.assert_served("chief", with_queues("wide", "160")).await;
    for number in 0..5 {
        let group = format!("%LMQ%g{number}");
        rig.assert_served("noisy", commit(&group, "wide")).await;
    }

    rig.assert_share_is_used_up([commit("%LMQ%new", "wide")])
        .await;
    rig.broker.state.release_metadata_shares();
    rig.assert_share_is_used_up([commit("%LMQ%new", "wide")])
        .await;

    // The refused pair has taken nothing from the share, so a pair with fewer queues still fits.
    rig.assert_served("noisy", commit("%LMQ%new", "T")).await;
    rig.assert_served("noisy", commit("%LMQ%g0", "wide")).await;
    rig.assert_served("quiet", commit("%LMQ%g0", "T")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn adding_queues_needs_room_for_the_offsets_of_all_groups_of_the_topic() {
    let rig = SharedBroker::with_small_tables(Some(128 * MIB)).await;
    for number in 0..10 {
        let group = format!("%LMQ%g{number}");
        rig.assert_served("noisy", commit(&group, "T")).await;
    }

    rig.assert_served("noisy", with_queues("T", "32")).await;
    rig.assert_share_is_used_up([with_queues("T", "160")]).await;
    rig.assert_served("chief", with_queues("T", "160")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn pops_from_light_queues_and_retry_topics_need_room_for_a_retry_topic() {
    // This leaves room for 40 retry and dead-letter topics.
    let rig = SharedBroker::with_small_tables(Some(10 * MIB)).await;
    rig.assert_served("chief", heartbeat("G")).await;
    let is_refused = async |user: &str, topic: &str| {
        let response = rig.client(user).call(pop("G", topic)).await;
        is_share_used_up(&response)
    };

    let mut admitted_count = 0;
    while !is_refused("noisy", &format!("%LMQ%q{admitted_count}")).await {
        admitted_count += 1;
        assert!(admitted_count < 40);
    }
    assert!(is_refused("noisy", "%RETRY%G").await);

    let ordered_pop = pop("G", "%LMQ%ordered").with_ext("order", "true");
    let response = rig.client("noisy").call(ordered_pop).await;
    assert!(!is_share_used_up(&response), "{response:?}");

    let last_queue = format!("%LMQ%q{}", admitted_count - 1);
    assert!(!is_refused("noisy", &last_queue).await);
    assert!(!is_refused("noisy", "T").await);
    assert!(!is_refused("quiet", "%LMQ%new").await);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_consumer_groups() {
    // This leaves room for 64 consumer groups.
    let rig = SharedBroker::with_small_tables(Some(8 * MIB)).await;
    rig.fill("g", heartbeat).await;

    let list = json!({"groupConfigList": [{"groupName": "new"}]});
    let mode = json!({"consumerGroup": "new", "topic": "T", "mode": "POP"});
    let forbid = [("group", "new"), ("topic", "T"), ("readable", "false")];
    rig.assert_share_is_used_up([
        pull_request("new", "T", 0, 0, "*", 0),
        pop("new", "T"),
        send_back("new"),
        create_group("new"),
        with_json(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, &list),
        with_json(code::SET_MESSAGE_REQUEST_MODE, &mode),
        request(code::GET_SUBSCRIPTIONGROUP_CONFIG, &[("group", "new")]),
        request(code::UPDATE_AND_GET_GROUP_FORBIDDEN, &forbid),
    ])
    .await;
    rig.assert_served("noisy", create_group("g0")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_with_forbidden_topics() {
    // This leaves room for 64 forbidden pairs.
    let rig = SharedBroker::with_small_tables(Some(32 * MIB)).await;
    let set_readable = |topic: &str, readable: &str| {
        let fields = [("group", "G"), ("topic", topic), ("readable", readable)];
        request(code::UPDATE_AND_GET_GROUP_FORBIDDEN, &fields)
    };
    let long_name = set_readable(&"t".repeat(256), "false");
    assert!(!rig.client("noisy").call(long_name).await.is_success());

    rig.fill("t", |topic| set_readable(topic, "false")).await;
    rig.assert_served("noisy", set_readable("t0", "false"))
        .await;
    rig.assert_served("noisy", set_readable("t0", "true")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_memory_with_deleted_topics() {
    // This leaves room for 64 deleted topics.
    let rig = SharedBroker::with_small_tables(Some(8 * MIB)).await;
    let delete = |topic: &str| request(code::DELETE_TOPIC_IN_BROKER, &[("topic", topic)]);
    rig.fill("t", delete).await;

    let delete_list = with_json(
        code::DELETE_TOPIC_IN_BROKER_LIST,
        &json!({"topicList": ["new"]}),
    );
    rig.assert_share_is_used_up([delete_list]).await;
    rig.assert_served("noisy", delete("t0")).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_consumer_offsets() {
    let rig = SharedBroker::with_small_tables(None).await;
    // Groups with such names exist implicitly.
    rig.fill("%LMQ%g", |group| commit(group, "T")).await;

    rig.assert_served("chief", create_group("G")).await;
    let reset = [("group", "G"), ("topic", "T"), ("timestamp", "0")];
    let clone_to = |group| {
        let fields = [
            ("srcGroup", "%LMQ%g0"),
            ("destGroup", group),
            ("topic", "T"),
        ];
        request(code::CLONE_GROUP_OFFSET, &fields).with_ext("offline", "true")
    };
    rig.assert_share_is_used_up([
        pull_request("G", "T", 0, 0, "*", 0),
        pop("G", "T"),
        request(code::INVOKE_BROKER_TO_RESET_OFFSET, &reset),
        clone_to("G"),
    ])
    .await;

    let pull = pull_request("%LMQ%g0", "T", 0, 0, "*", 0);
    assert_eq!(rig.client("noisy").call(pull).await.code, PULL_NOT_FOUND);

    // An entry's size is bounded too.
    let long_name = "g".repeat(256);
    let response = rig.client("third").call(clone_to(&long_name)).await;
    assert!(!response.is_success());
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_offsets_in_light_queues() {
    let rig = SharedBroker::with_small_tables(None).await;
    let lite_message = send("chat", &in_lite_topic("a"));
    for request in [parent_request(), group_request("G", &[]), lite_message] {
        rig.assert_served("chief", request).await;
    }
    rig.fill("%LMQ%q", |queue| commit("G", queue)).await;

    let subscribe_at_end = json!({"subscriptionSet": [{
        "action": "PARTIAL_ADD", "clientId": "c", "group": "G", "topic": "chat",
        "liteTopicSet": ["a"], "offsetOption": {"type": "OFFSET", "value": 1},
    }]});
    let lite_pop = [
        ("clientId", "c"),
        ("consumerGroup", "G"),
        ("topic", "chat"),
        ("maxMsgNum", "1"),
        ("invisibleTime", "60000"),
        ("pollTime", "0"),
        ("bornTime", "0"),
        ("attemptId", "1"),
    ];
    rig.assert_share_is_used_up([
        with_json(code::LITE_SUBSCRIPTION_CTL, &subscribe_at_end),
        request(code::POP_LITE_MESSAGE, &lite_pop),
    ])
    .await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_the_light_queues() {
    let rig = SharedBroker::with_small_tables(None).await;
    rig.assert_served("chief", parent_request()).await;
    rig.fill("q", |name| send("T", &in_light_queue(name))).await;

    let properties = in_lite_topic("new");
    let message = BatchMessage {
        flag: 0,
        body: b"body",
        properties: properties.as_bytes(),
    };
    let mut batch = Vec::new();
    push_batch_message(&mut batch, &message).unwrap();
    rig.assert_share_is_used_up([
        send("%LMQ%new", ""),
        send("chat", &properties),
        send("chat", "").with_ext("m", "true").with_body(batch),
    ])
    .await;
    rig.assert_served("noisy", send("T", &in_light_queue("q0")))
        .await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn delayed_messages_cannot_use_up_the_light_queues_later() {
    let rig = SharedBroker::with_small_tables(None).await;
    let delay = "DELAY\u{1}18\u{2}";
    rig.fill("q", |name| send("T", &(in_light_queue(name) + delay)))
        .await;

    rig.broker.state.release_metadata_shares();
    rig.assert_share_is_used_up([send("%LMQ%new", delay)]).await;
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_the_last_entry_for_a_name_in_a_list_is_processed() {
    let rig = SharedBroker::with_small_tables(None).await;
    // The first entry of each list would fail if it were applied to the stored attributes.
    let topics = json!({"topicConfigList": [
        {"topicName": "T", "attributes": {"-reserve.time": ""}},
        {"topicName": "T", "readQueueNums": 2},
    ]});
    let groups = json!({"groupConfigList": [
        {"groupName": "G", "attributes": {"-priority.factor": ""}},
        {"groupName": "G", "retryMaxTimes": 2},
    ]});
    for request in [
        with_json(code::UPDATE_AND_CREATE_TOPIC_LIST, &topics),
        with_json(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, &groups),
    ] {
        rig.assert_served("noisy", request).await;
    }

    let metadata = &rig.broker.state.metadata;
    assert_eq!(metadata.topics.get("T").unwrap().config.read_queue_nums, 2);
    assert_eq!(metadata.groups.find("G").unwrap().retry_max_times, 2);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn only_an_administrator_can_store_large_settings() {
    let rig = SharedBroker::with_small_tables(None).await;
    let group =
        |config: serde_json::Value| with_json(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, &config);
    let padded_number = "0".repeat(5_000);
    let with_attribute =
        |key: &str| create("T").with_ext("attributes", format!("+{key}={padded_number}"));

    let delays = vec![1_000; 64];
    let policy = json!({"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": delays}});
    let usual_group = group(json!({"groupName": "G", "groupRetryPolicy": policy}));
    rig.assert_served("noisy", usual_group).await;
    rig.assert_served("noisy", with_attribute("reserve.time"))
        .await;

    // These objects are short as text, but large once they are decoded.
    let objects = vec![json!({"a": 0}); 20];
    for request in [
        group(json!({"groupName": "G", "groupRetryPolicy": objects})),
        group(json!({"groupName": "H", "subscriptionDataSet": objects})),
        // This attribute is too large only together with the stored one.
        with_attribute(protocol::lite::EXPIRATION),
    ] {
        let response = rig.client("noisy").call(request.clone()).await;
        let remark = response.remark.as_deref().unwrap_or_default();
        assert!(remark.contains("settings are too large"), "{response:?}");

        // Once the settings are stored, an ordinary user may keep them.
        rig.assert_served("chief", request.clone()).await;
        rig.assert_served("noisy", request).await;
    }
    rig.broker.shutdown().await;
}
