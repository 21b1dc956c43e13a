//! Memory that outlives a turn on the event loop is reserved or bounded: what the broker sends on
//! its own initiative, what waits for a thread, and what a thread builds for a response.

use ::grpc::message::{RecallMessageRequest, RecallMessageResponse, Resource};
use broker_core::client::ClientChannelInfo;
use protocol::body::{
    ConsumeStats, ConsumerData, HeartbeatData, MessageQueue, OffsetWrapper, SubscriptionData,
};
use protocol::json::{self, MessageQueueJsonKeyStyle};
use protocol::{LanguageCode, VERSION};
use store::{Clock, SystemClock, TIMER_TOPIC};

use super::*;
use crate::counting_allocator::allocated_bytes;
use crate::every_request::{codes, remoting_request};

/// The number of threads for administrative requests.
const ADMIN_THREADS: usize = 8;
/// The number of those threads that one user can occupy.
const ADMIN_THREADS_PER_USER: usize = 6;

fn consumer(group: &str, topic: &str) -> ConsumerData {
    ConsumerData {
        group_name: group.to_owned(),
        subscription_data_set: vec![SubscriptionData {
            topic: topic.to_owned(),
            ..SubscriptionData::default()
        }],
        ..ConsumerData::default()
    }
}

/// Changes the subscriptions of the groups `G0`, `G1` and so on, `change_count` times.
async fn change_groups(client: &TestClient, group_count: usize, change_count: usize) {
    for change in 0..change_count {
        let topic = format!("T{change}");
        let consumers = (0..group_count).map(|number| consumer(&format!("G{number}"), &topic));
        let heartbeat = request(code::HEART_BEAT, &[]).json_body(&HeartbeatData {
            client_id: "c".to_owned(),
            consumer_data_set: consumers.collect(),
            ..HeartbeatData::default()
        });
        assert_eq!(client.call(heartbeat).await.code, SUCCESS);
    }
}

/// Adds a member to the group `G0`. Nobody reads the output of its connection.
fn add_member(rig: &SharedBroker) -> Arc<Connection> {
    let clients = &rig.broker.state.clients;
    let address = rig.broker.state.node.listen_address();
    let connection = Connection::detached(address, address);
    clients.connections.insert(&connection);
    let info = ClientChannelInfo {
        connection_id: connection.id(),
        peer: address,
        client_id: "member".into(),
        user: None,
        language: LanguageCode::default(),
        version: VERSION,
        last_heartbeat_at: std::time::Duration::MAX,
    };
    clients.consumers.register(&consumer("G0", "T"), info);
    connection
}

#[apply(simulated_test!)]
async fn notices_and_resets_add_no_output_where_there_is_no_room() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    let member = add_member(&rig);
    member.send_encoded(&vec![0; 2 << 20]);
    assert!(member.is_congested());
    let unsent_bytes = member.unsent_bytes();

    let client = rig.client("noisy");
    change_groups(&client, 1, 3).await;
    assert_eq!(member.unsent_bytes(), unsent_bytes);

    state.update_config(|config| config.use_server_side_reset_offset = false);
    state.metadata.offsets.commit("G0", "T", 0, 0);
    let fields = [("topic", "T"), ("group", "G0"), ("timestamp", "0")];
    let reset = request(code::INVOKE_BROKER_TO_RESET_OFFSET, &fields);
    let pool = &member.memory().responses;
    let held = pool.charge(pool.limit());
    assert_eq!(client.call(reset.clone()).await.code, SYSTEM_BUSY);
    assert_eq!(member.unsent_bytes(), unsent_bytes);

    drop(held);
    assert_eq!(client.call(reset).await.code, SUCCESS);
    assert!(member.unsent_bytes() > unsent_bytes);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_short_reset_reaches_an_idle_member_while_the_responses_of_others_fill_the_pool() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    let member = add_member(&rig);
    state.update_config(|config| config.use_server_side_reset_offset = false);
    state.metadata.offsets.commit("G0", "T", 0, 0);

    let pool = &member.memory().responses;
    let _held = pool.charge(pool.limit());
    let fields = [("topic", "T"), ("group", "G0"), ("timestamp", "0")];
    let reset = request(code::INVOKE_BROKER_TO_RESET_OFFSET, &fields);
    assert_eq!(rig.client("noisy").call(reset).await.code, SUCCESS);
    assert!(member.unsent_bytes() > 0);
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_notices_for_all_changed_groups_wait_in_one_job() {
    let rig = SharedBroker::start().await;
    let member = add_member(&rig);
    let pool = &rig.broker.state.pools.table_scans;
    let tasks = HeldTasks::start(pool, None, 2);
    tasks.until_started(2).await;

    change_groups(&rig.client("noisy"), 20, 5).await;
    assert_eq!(pool.tasks(), tasks.accepted_count + 1);

    drop(tasks);
    eventually("it is notified", async || member.unsent_bytes() > 0).await;
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_that_waits_for_a_thread_is_charged_or_short() {
    const FIELD_BYTES: usize = 8 << 10;
    /// These fields are dropped before their request waits.
    const DISCARDED_FIELDS: [(i32, &str); 2] = [
        (code::END_TRANSACTION, "msgId"),
        (code::END_TRANSACTION, "transactionId"),
    ];
    let rig = SharedBroker::start().await;
    let pool = &rig.broker.state.pools.admin_requests;
    let share = rig.broker.state.node.memory.for_user(&"noisy".into());
    let charged_bytes = || share.requests.used() + share.request_overflow.used();

    let mut uncharged = Vec::new();
    let mut waiting_count = 0;
    for request_code in codes() {
        let mut request = remoting_request(request_code, "T");
        if request_code == code::END_TRANSACTION {
            // A half message at this position is not in memory.
            request = request
                .with_ext("topic", "T")
                .with_ext("commitOrRollback", "8")
                .with_ext("commitLogOffset", "1000000000");
        }

        for (name, value) in &request.ext_fields {
            let is_text = value.parse::<i64>().is_err() && value.parse::<bool>().is_err();
            if !is_text || DISCARDED_FIELDS.contains(&(request_code, name)) {
                continue;
            }
            eventually("the pool is idle", async || pool.tasks() == 0).await;
            // Hold all threads. A job that belongs to no user could otherwise end, and release its
            // request's memory, before the check below.
            let tasks = HeldTasks::start(pool, None, ADMIN_THREADS);
            tasks.until_started(ADMIN_THREADS).await;

            let client = rig.client("noisy");
            let enlarged = request.clone().with_ext(name, "x".repeat(FIELD_BYTES));
            let is_waiting = tokio::select! {
                _ = client.call(enlarged) => false,
                () = eventually("it waits", async || pool.tasks() > tasks.accepted_count) => true,
            };

            // Such a change is already made. Only its response waits, until the change is durable.
            let is_served = matches!(
                request_code,
                code::UPDATE_AND_CREATE_TOPIC
                    | code::UPDATE_AND_CREATE_STATIC_TOPIC
                    | code::UPDATE_AND_GET_GROUP_FORBIDDEN
            );
            if is_waiting && !is_served {
                waiting_count += 1;
                if charged_bytes() < FIELD_BYTES {
                    uncharged.push(format!("{}: {name}", code::name(request_code)));
                }
            }
            client.client.shutdown().await;
        }
    }

    assert!(waiting_count > 10, "{waiting_count}");
    assert!(uncharged.is_empty(), "{uncharged:#?}");
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_call_leaves_no_work_in_the_queue_for_a_thread() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    state.update_config(|config| {
        config.recall_message_enable = true;
        config.enable_topic_message_type_check = false;
    });
    let due_ms = SystemClock.now_ms() + 3_600_000;
    let properties = format!("TIMER_DELIVER_MS\u{1}{due_ms}\u{2}");
    let send = send_request("T", 0, 1, &properties, b"x");
    let response = rig.client("noisy").call(send).await;

    // The padding makes the call reserve memory, which shows when the broker has ended the call.
    let recall = RecallMessageRequest {
        topic: Some(Resource {
            resource_namespace: "n".repeat(64 << 10),
            ..Resource::named("T")
        }),
        recall_handle: response.ext("recallHandle").unwrap().to_owned(),
    };
    let (client, _) = rig.grpc_client("noisy", "c".to_owned()).await;
    let share = state.node.memory.for_user(&"noisy".into());
    let pool = &state.pools.admin_requests;
    eventually("the pool is idle", async || pool.tasks() == 0).await;
    let tasks = HeldTasks::start(pool, Some("noisy"), ADMIN_THREADS_PER_USER);
    tasks.until_started(ADMIN_THREADS_PER_USER).await;

    let call = client.call::<_, RecallMessageResponse>("RecallMessage", recall);
    let is_queued = async || pool.tasks() > tasks.accepted_count && share.requests.used() > 0;
    tokio::select! {
        response = call => panic!("the call has not waited: {response:?}"),
        () = eventually("it waits", is_queued) => {}
    }
    eventually("the call has ended", async || share.requests.used() == 0).await;

    drop(tasks);
    eventually("the pool is idle", async || pool.tasks() == 0).await;
    assert_eq!(state.store.max_offset(TIMER_TOPIC, 0), 1);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_response_with_a_row_for_each_queue_needs_memory_before_it_is_built() {
    let rig = SharedBroker::start().await;
    let state = &rig.broker.state;
    let topic = TopicConfig::new("Wide", 300, 6);
    state.metadata.topics.update([topic]).unwrap();
    let group = protocol::body::SubscriptionGroupConfig::new("G");
    state.metadata.groups.update([group]).unwrap();
    state.metadata.offsets.commit("G", "Wide", 0, 0);

    let share = state.node.memory.for_user(&"noisy".into());
    let _held = share
        .decoded_requests
        .charge(share.decoded_requests.limit());
    let fields = [
        ("topic", "Wide"),
        ("group", "G"),
        ("consumerGroup", "G"),
        ("timestamp", "0"),
    ];
    for request_code in [
        code::GET_CONSUME_STATS,
        code::GET_BROKER_CONSUME_STATS,
        code::GET_TOPIC_STATS_INFO,
        code::QUERY_CONSUME_TIME_SPAN,
        code::INVOKE_BROKER_TO_RESET_OFFSET,
    ] {
        for (user, expected) in [("noisy", SYSTEM_BUSY), ("quiet", SUCCESS)] {
            let response = rig.client(user).call(request(request_code, &fields)).await;
            assert_eq!(response.code, expected, "{request_code}, {user}");
        }
    }
    rig.broker.shutdown().await;
}

#[test]
fn both_styles_of_queue_keys_are_written_without_a_tree_of_values() {
    let mut stats = ConsumeStats::default();
    for queue_id in 0..100 {
        let queue = MessageQueue::new("T", "b", queue_id);
        stats.offset_table.insert(queue, OffsetWrapper::default());
    }
    let cost_of = |style| {
        let earlier_bytes = allocated_bytes();
        json::to_vec(&stats, style);
        allocated_bytes() - earlier_bytes
    };

    let escaped_cost = cost_of(MessageQueueJsonKeyStyle::Escaped);
    let raw_cost = cost_of(MessageQueueJsonKeyStyle::Raw);
    assert!(raw_cost < escaped_cost * 3 / 2, "{raw_cost} {escaped_cost}");
}

#[apply(simulated_test!)]
async fn a_list_of_deletions_is_not_synced_name_by_name() {
    const NAME_COUNT: u64 = 40;
    let directory = tempfile::tempdir().unwrap();
    let settings = broker::BrokerSettings::new(small_config(directory.path())).unwrap();
    let disk = Arc::new(harness::SimulatedDisk::default());
    let starting = Broker::start_on_disk(settings, Arc::new(SystemClock), disk.clone());
    let broker = starting.await.unwrap();
    eventually("the master serves", async || broker.state.node.is_master()).await;

    let metadata = &broker.state.metadata;
    let names = Vec::from_iter((0..NAME_COUNT).map(|number| format!("N{number}")));
    let topics = names.iter().map(|name| TopicConfig::new(name, 1, 6));
    metadata.topics.update(topics).unwrap();
    let groups = names
        .iter()
        .map(protocol::body::SubscriptionGroupConfig::new);
    metadata.groups.update(groups).unwrap();

    for (request_code, body) in [
        (
            code::DELETE_TOPIC_IN_BROKER_LIST,
            json!({"topicList": names}),
        ),
        (
            code::DELETE_SUBSCRIPTION_GROUP_LIST,
            json!({"groupNameList": names, "cleanOffset": true}),
        ),
    ] {
        // A fault counts the calls that it affects.
        let operation = harness::DiskOperation::SyncData;
        disk.faults.begin(operation, harness::DiskFault::Slow);
        let deletion = request(request_code, &[]).with_body(body.to_string());
        assert_eq!(TestClient::of(&broker).call(deletion).await.code, SUCCESS);
        let sync_count = disk.faults.hit_count();
        assert!(sync_count < NAME_COUNT / 2, "{request_code}: {sync_count}");
    }

    disk.faults.end();
    for name in &names {
        assert!(metadata.topics.get(name).is_none() && metadata.groups.find(name).is_none());
    }
    broker.shutdown().await;
}
