//! Tests send-backs, with which a consumer returns a failed message to the broker. Either the
//! broker stores the message, or the consumer gets no response and keeps the message.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broker::{Broker, BrokerConfig};
use config::broker::BrokerRole;
use harness::{
    RecordingClient, TestBroker, admin_client, apply, broker_config, eventually, name_server,
    request, simulated_test, start_broker,
};
use namesrv::NameServer;
use protocol::message::MessageRecordView;
use protocol::response_code::SYSTEM_BUSY;
use protocol::{LanguageCode, RemotingCommand, request_code as code};

use crate::admin::support::{consumer, property};
use crate::filling_disk::FillingDisk;
use crate::full_disk::until_producers_are_refused;

/// A timeout that is longer than the request timeout of any real client.
const PATIENCE: Duration = Duration::from_secs(10);

/// Joins the group `G` and sends a message to `T`. Returns a send-back request for that message.
async fn failed_message(client: &RecordingClient) -> RemotingCommand {
    client.create_topic("T", 1).await;
    client.heartbeat(&consumer("c", "G", &["T"])).await;
    let (message_id, _) = client.produce("T", 0, "failed", "").await;

    let phy_offset = u64::from_str_radix(&message_id[message_id.len() - 16..], 16).unwrap();
    request(
        code::CONSUMER_SEND_MSG_BACK,
        &[("group", "G"), ("delayLevel", "1")],
    )
    .with_ext("offset", phy_offset.to_string())
}

async fn make_read_only(client: &RecordingClient) {
    let changed = client
        .with_body(code::UPDATE_BROKER_CONFIG, "brokerPermission=4")
        .await;
    assert!(changed.is_success(), "{changed:?}");
}

/// Waits for the first message of `topic`, and checks that it is the message that was sent back.
async fn expect_returned(client: &RecordingClient, topic: &str) {
    let body = client.until_pulled("G", topic, 0, 0).await;
    let record = MessageRecordView::parse(&body).unwrap();
    assert_eq!(record.body, b"failed");
    assert_eq!(record.reconsume_times, 1);
    assert_eq!(property(&record, "RETRY_TOPIC").as_deref(), Some("T"));
}

#[apply(simulated_test!)]
async fn a_read_only_broker_stores_retries_and_dead_letters_if_it_is_alone() {
    let rig = TestBroker::start().await;
    let send_back = failed_message(&rig.admin).await;
    make_read_only(&rig.admin).await;

    for (level, topic) in [("1", "%RETRY%G"), ("-1", "%DLQ%G")] {
        let request = send_back.clone().with_ext("delayLevel", level);
        assert!(rig.admin.send(request).await.is_success());
        expect_returned(&rig.admin, topic).await;
    }
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn send_backs_are_counted_only_for_topics_that_exist() {
    let rig = TestBroker::start().await;
    let send_back = failed_message(&rig.admin).await;

    for topic in ["T", "invented"] {
        let properties = format!("RETRY_TOPIC\u{1}{topic}\u{2}");
        let (id, _) = rig.admin.produce("%RETRY%G", 0, "retry", &properties).await;
        let phy_offset = u64::from_str_radix(&id[id.len() - 16..], 16).unwrap();
        let request = send_back.clone().with_ext("offset", phy_offset.to_string());
        assert!(rig.admin.send(request).await.is_success());
    }

    let sums = rig.broker.state.node.stats.sums("SNDBCK_PUT_NUMS");
    assert_eq!(sums, [("T@G".into(), 1)]);
    rig.stop().await;
}

async fn start_group(
    name_server: &NameServer,
    directory: &Path,
    name: &str,
    broker_role: BrokerRole,
) -> Arc<Broker> {
    start_broker(BrokerConfig {
        broker_name: name.to_owned(),
        broker_role,
        ..broker_config(name_server, &directory.join(name))
    })
    .await
}

/// Begins a scale-in: makes the broker group that is being removed read-only. Returns a send-back
/// request for a message that is stored in that group.
async fn begin_scale_in(
    name_server: &NameServer,
    at_leaving: &RecordingClient,
    at_staying: &RecordingClient,
) -> RemotingCommand {
    let send_back = failed_message(at_leaving).await;
    at_staying.heartbeat(&consumer("c", "G", &["T"])).await;
    make_read_only(at_leaving).await;

    let admin = admin_client(name_server.address().to_string());
    eventually("both groups have the retry topic", async || {
        let route = admin.topic_route("%RETRY%G").await.unwrap();
        route.is_some_and(|route| route.queue_datas.len() == 2)
    })
    .await;
    send_back
}

/// During a scale-in, the broker that is being removed is read-only. If that broker stored retries
/// itself, a message that always fails would keep the scale-in from ever finishing.
#[apply(simulated_test!)]
async fn a_read_only_broker_leaves_retries_and_dead_letters_to_another_group() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = name_server(directory.path()).await;
    let role = BrokerRole::AsyncMaster;
    let leaving = start_group(&name_server, directory.path(), "leaving", role).await;
    let staying = start_group(&name_server, directory.path(), "staying", role).await;
    let at_leaving = RecordingClient::of(&leaving);
    let at_staying = RecordingClient::of(&staying);
    let send_back = begin_scale_in(&name_server, &at_leaving, &at_staying).await;

    let stored_before = leaving.state.node.stats.put_total();
    for (level, topic) in [("1", "%RETRY%G"), ("-1", "%DLQ%G")] {
        let request = send_back.clone().with_ext("delayLevel", level);
        assert!(at_leaving.send(request).await.is_success());
        expect_returned(&at_staying, topic).await;
    }
    assert_eq!(leaving.state.node.stats.put_total(), stored_before);

    leaving.shutdown().await;
    staying.shutdown().await;
    name_server.shutdown().await;
}

/// The other group's master is a `SYNC_MASTER` without a slave, so it cannot store the retry
/// durably. The read-only broker must therefore store the retry itself.
#[apply(simulated_test!)]
async fn a_retry_is_left_to_another_group_only_if_it_is_durable_there() {
    let directory = tempfile::tempdir().unwrap();
    let name_server = name_server(directory.path()).await;
    let leaving = start_group(
        &name_server,
        directory.path(),
        "leaving",
        BrokerRole::AsyncMaster,
    )
    .await;
    let staying = start_group(
        &name_server,
        directory.path(),
        "staying",
        BrokerRole::SyncMaster,
    )
    .await;
    let at_leaving = RecordingClient::of(&leaving);
    let at_staying = RecordingClient::of(&staying);
    let send_back = begin_scale_in(&name_server, &at_leaving, &at_staying).await;

    assert!(at_leaving.send(send_back).await.is_success());
    expect_returned(&at_leaving, "%RETRY%G").await;

    leaving.shutdown().await;
    staying.shutdown().await;
    name_server.shutdown().await;
}

async fn assert_unanswered(rig: &TestBroker, send_back: &RemotingCommand, reason: &str) {
    let stranger = rig.client();
    for (client, language) in [
        (&rig.admin, LanguageCode::Go),
        (&stranger, LanguageCode::Go),
        (&stranger, LanguageCode::Java),
    ] {
        let request = RemotingCommand {
            language,
            ..send_back.clone()
        };
        let response = client.try_send(request, PATIENCE).await;
        assert!(response.is_none(), "{reason}: {response:?}");
    }
}

/// If a send-back got no response, the Java client would time out and close its connection. Closing
/// the connection would remove the client from its consumer group.
#[apply(simulated_test!)]
async fn a_java_group_member_gets_an_error_response_for_a_failed_send_back() {
    let rig = TestBroker::start().await;
    let send_back = RemotingCommand {
        language: LanguageCode::Java,
        ..failed_message(&rig.admin).await
    };

    let of_lost_message = send_back.clone().with_ext("offset", "16777215");
    let response = rig.admin.try_send(of_lost_message, PATIENCE).await;
    assert!(response.is_some_and(|response| !response.is_success()));

    // The broker is busy when it has no memory for a request that waits for a thread.
    let memory = &rig.broker.state.node.memory;
    let reservations: Vec<_> = [&memory.requests, &memory.request_overflow]
        .into_iter()
        .flat_map(|pool| std::iter::from_fn(|| pool.try_reserve_spare(1024)))
        .collect();
    let response = rig.admin.try_send(send_back, PATIENCE).await;
    assert_eq!(response.map(|response| response.code), Some(SYSTEM_BUSY));

    drop(reservations);
    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_send_back_that_fails_gets_no_response() {
    let disk = Arc::new(FillingDisk::default());
    let rig = TestBroker::builder()
        .disk(Arc::clone(&disk) as _)
        .config(|config| config.auto_create_subscription_group = false)
        .start()
        .await;
    rig.admin.create_group("G").await;
    let send_back = failed_message(&rig.admin).await;

    let of_deleted_group = send_back.clone().with_ext("group", "deleted");
    assert_unanswered(&rig, &of_deleted_group, "no group").await;
    let of_lost_message = send_back.clone().with_ext("offset", "16777215");
    assert_unanswered(&rig, &of_lost_message, "no message").await;

    let read_only = [
        ("topic", "%RETRY%G"),
        ("readQueueNums", "1"),
        ("writeQueueNums", "1"),
        ("perm", "4"),
    ];
    rig.admin
        .ok(code::UPDATE_AND_CREATE_TOPIC, &read_only)
        .await;
    assert_unanswered(&rig, &send_back, "a read-only retry topic").await;
    rig.admin.create_topic("%RETRY%G", 1).await;
    assert!(rig.admin.send(send_back.clone()).await.is_success());

    disk.fill(97);
    until_producers_are_refused(&rig).await;
    assert_unanswered(&rig, &send_back, "a full disk").await;

    let slave = TestBroker::builder()
        .directory(rig.stop().await)
        .config(|config| {
            config.broker_id = 1;
            config.broker_role = BrokerRole::Slave;
        })
        .start()
        .await;
    assert_unanswered(&slave, &send_back, "a slave").await;
    slave.stop().await;
}
