//! Which consumers are rewound after the log has lost its tail, and which are not. The cluster
//! simulation covers the ways in which a tail can be lost.

use std::fs;

use broker::BrokerConfig;
use harness::{RecordingClient, TestBroker, pull_request, start_broker};
use protocol::body::{ConsumeFromWhere, ConsumeType, MessageModel};
use protocol::{RemotingCommand, request_code as code, response_code};

use crate::admin::support::consumer;
use crate::ha::support::{level, master, points_at, slave};

const LIGHT_QUEUE: &str = "%LMQ%all";
/// The number of messages in the queue before the fork, which is the point at which the log lost
/// its tail. The same number of messages follows the fork.
const KEPT: i64 = 10;

fn configure(config: &mut BrokerConfig) {
    config.enable_lmq = true;
    config.enable_multi_dispatch = true;
    // Make the broker treat the topic as an old one. For an old topic, the broker does not tell a
    // group that has no offset to begin at the first message.
    config.access_message_in_memory_max_ratio = 0;
}

async fn fill(client: &RecordingClient) {
    let properties = format!("INNER_MULTI_DISPATCH\u{1}{LIGHT_QUEUE}\u{2}");
    for _ in 0..KEPT {
        client.produce("T", 0, "x", &properties).await;
    }
}

/// Returns a broker that was restarted between two series of messages.
async fn restarted(has_lost_tail: bool) -> TestBroker {
    let rig = TestBroker::start_with(configure).await;
    rig.admin.create_group("G").await;
    fill(&rig.admin).await;

    let directory = rig.stop().await;
    if has_lost_tail {
        fs::write(directory.path().join("store/tail-lost"), "").unwrap();
    }

    let builder = TestBroker::builder().directory(directory);
    let rig = builder.config(configure).start().await;
    fill(&rig.admin).await;
    rig
}

/// If `response` is `PULL_OFFSET_MOVED`, returns the offset at which the consumer must continue.
fn moved_to(response: &RemotingCommand) -> Option<i64> {
    if response.code != response_code::PULL_OFFSET_MOVED {
        return None;
    }
    response.ext("nextBeginOffset")?.parse().ok()
}

async fn pull(client: &RecordingClient, topic: &str, offset: i64) -> Option<i64> {
    moved_to(&client.pull("G", topic, 0, offset).await)
}

async fn join(client: &RecordingClient, client_id: &str, model: MessageModel) {
    let mut heartbeat = consumer(client_id, "G", &["T"]);
    heartbeat.consumer_data_set[0].message_model = model;
    client.heartbeat(&heartbeat).await;
}

fn queue_fields<'a>(extra: (&'a str, &'a str)) -> [(&'a str, &'a str); 5] {
    [
        ("consumerGroup", "G"),
        ("group", "G"),
        ("topic", "T"),
        ("queueId", "0"),
        extra,
    ]
}

async fn commit(rig: &TestBroker, client: &RecordingClient, offset: i64) -> Option<i64> {
    let offset = offset.to_string();
    let fields = queue_fields(("commitOffset", &offset));
    client.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
    committed(rig)
}

fn committed(rig: &TestBroker) -> Option<i64> {
    rig.broker.state.metadata.offsets.query("G", "T", 0)
}

#[tokio::test]
async fn a_plain_restart_rewinds_no_consumer() {
    let rig = restarted(false).await;
    assert_eq!(pull(&rig.admin, "T", 15).await, None);
    assert_eq!(commit(&rig, &rig.admin, 15).await, Some(15));
    rig.stop().await;
}

#[tokio::test]
async fn pulls_and_commits_stop_at_the_fork_until_the_consumer_has_crossed_it() {
    let rig = restarted(true).await;
    assert_eq!(commit(&rig, &rig.admin, 5).await, Some(5));
    assert_eq!(commit(&rig, &rig.admin, 15).await, Some(KEPT));
    for topic in ["T", LIGHT_QUEUE] {
        for offset in [KEPT + 1, 2 * KEPT, 1_000] {
            assert_eq!(pull(&rig.admin, topic, offset).await, Some(KEPT));
        }
        assert_eq!(pull(&rig.admin, topic, KEPT).await, None);
        assert_eq!(pull(&rig.admin, topic, 15).await, None);
    }
    assert_eq!(commit(&rig, &rig.admin, 15).await, Some(15));

    let directory = rig.stop().await;
    assert!(!directory.path().join("store/tail-lost").exists());
}

#[tokio::test]
async fn a_consumer_that_has_read_up_to_the_fork_may_seek_past_it() {
    let rig = restarted(true).await;
    let last_kept = pull_request("G", "T", 0, KEPT - 1, "*", 0).with_ext("maxMsgNums", "1");
    assert!(rig.admin.send(last_kept).await.is_success());

    assert_eq!(pull(&rig.client(), "T", 15).await, None);
    rig.stop().await;
}

/// A group's first offset commit may come from an admin tool, or from a running consumer that has
/// not sent a heartbeat yet. The broker cannot distinguish these cases.
#[tokio::test]
async fn the_first_commit_of_a_group_is_stored_but_lets_no_consumer_past_the_fork() {
    let rig = restarted(true).await;
    assert_eq!(commit(&rig, &rig.admin, 15).await, Some(15));
    assert_eq!(pull(&rig.admin, "T", 15).await, Some(KEPT));

    let next_owner = rig.client();
    let fields = queue_fields(("setZeroIfNotFound", "true"));
    next_owner.ok(code::QUERY_CONSUMER_OFFSET, &fields).await;
    assert_eq!(pull(&next_owner, "T", 15).await, Some(KEPT));
    rig.stop().await;
}

#[tokio::test]
async fn a_push_consumer_is_rewound_to_its_first_unprocessed_message() {
    const COMMIT_AND_SUBSCRIPTION: &str = "5";
    let rig = restarted(true).await;
    for (commit_offset, expected) in [("14", KEPT), ("7", 7)] {
        let request = pull_request("G", "T", 0, 15, "*", 0)
            .with_ext("sysFlag", COMMIT_AND_SUBSCRIPTION)
            .with_ext("commitOffset", commit_offset);
        assert_eq!(moved_to(&rig.admin.send(request).await), Some(expected));
        assert_eq!(committed(&rig), Some(expected));
    }
    rig.stop().await;
}

/// A push consumer includes its commit offset in every pull, but does not always set the commit
/// flag. The flag is missing when the consumer pulls from a slave, and while the consumer's offset
/// is 0.
#[tokio::test]
async fn the_commit_offset_of_a_push_consumer_is_used_without_the_commit_flag() {
    let rig = restarted(true).await;
    join(&rig.admin, "first", MessageModel::Clustering).await;

    let request = pull_request("G", "T", 0, 15, "*", 0).with_ext("commitOffset", "7");
    assert_eq!(moved_to(&rig.admin.send(request).await), Some(7));
    rig.stop().await;
}

/// After a broker restart, the first group member that sends a heartbeat takes all queues.
/// Meanwhile, the former owner of a queue keeps consuming from that queue until its own next
/// rebalance.
#[tokio::test]
async fn a_former_owner_cannot_skip_what_the_new_owner_has_not_processed() {
    let rig = restarted(true).await;
    let new_owner = rig.client();
    join(&new_owner, "new", MessageModel::Clustering).await;
    assert_eq!(pull(&new_owner, "T", KEPT).await, None);
    assert_eq!(commit(&rig, &new_owner, 12).await, Some(12));

    let former_owner = rig.client();
    assert_eq!(commit(&rig, &former_owner, 15).await, Some(12));
    join(&former_owner, "former", MessageModel::Clustering).await;
    let request = pull_request("G", "T", 0, 15, "*", 0).with_ext("commitOffset", "15");
    assert_eq!(moved_to(&former_owner.send(request).await), Some(12));

    assert_eq!(pull(&former_owner, "T", 12).await, None);
    assert_eq!(commit(&rig, &former_owner, 15).await, Some(15));
    rig.stop().await;
}

/// The group began to consume after the last backup was taken, so the restored broker has no
/// offsets for the group.
#[tokio::test]
async fn a_running_group_whose_offsets_were_lost_does_not_skip_to_the_end() {
    use ConsumeFromWhere::{ConsumeFromFirstOffset, ConsumeFromLastOffset};
    use ConsumeType::{ConsumeActively, ConsumePassively};

    for (consume_type, consume_from_where, expected) in [
        (ConsumePassively, ConsumeFromLastOffset, Some("10")),
        // These clients may also want the messages before the fork. So the broker returns no
        // offset, and the clients choose where to start.
        (ConsumePassively, ConsumeFromFirstOffset, None),
        (ConsumeActively, ConsumeFromLastOffset, None),
    ] {
        let rig = restarted(true).await;
        let new_owner = rig.client();
        let mut heartbeat = consumer("new", "G", &["T"]);
        heartbeat.consumer_data_set[0].consume_from_where = consume_from_where;
        heartbeat.consumer_data_set[0].consume_type = consume_type;
        new_owner.heartbeat(&heartbeat).await;

        let fields = queue_fields(("setZeroIfNotFound", "true"));
        let response = new_owner.call(code::QUERY_CONSUMER_OFFSET, &fields).await;
        assert_eq!(response.ext("offset"), expected);

        let former_owner = rig.client();
        let request = pull_request("G", "T", 0, 15, "*", 0).with_ext("commitOffset", "15");
        assert_eq!(moved_to(&former_owner.send(request).await), Some(KEPT));
        rig.stop().await;
    }
}

#[tokio::test]
async fn broadcasting_members_cross_a_fork_one_by_one() {
    for crosses_before_heartbeat in [false, true] {
        let rig = restarted(true).await;
        let first = rig.client();
        if !crosses_before_heartbeat {
            join(&first, "first", MessageModel::Broadcasting).await;
        }
        assert_eq!(pull(&first, "T", KEPT).await, None);
        join(&first, "first", MessageModel::Broadcasting).await;
        assert_eq!(pull(&first, "T", 15).await, None);

        // The second member has the same IP address as the first.
        let second = rig.client();
        join(&second, "second", MessageModel::Broadcasting).await;
        assert_eq!(pull(&second, "T", 15).await, Some(KEPT));

        // After a plain restart, a member may pull before it sends its next heartbeat.
        let builder = TestBroker::builder().directory(rig.stop().await);
        let rig = builder.config(configure).start().await;
        let first = rig.client();
        assert_eq!(pull(&first, "T", 15).await, None);
        join(&first, "first", MessageModel::Broadcasting).await;
        assert_eq!(pull(&first, "T", 15).await, None);

        let second = rig.client();
        join(&second, "second", MessageModel::Broadcasting).await;
        assert_eq!(pull(&second, "T", 15).await, Some(KEPT));
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_consumer_may_start_at_an_offset_that_the_broker_has_returned() {
    let far_future = i64::MAX.to_string();
    for question in [code::GET_MAX_OFFSET, code::SEARCH_OFFSET_BY_TIMESTAMP] {
        let rig = restarted(true).await;
        let fields = queue_fields(("timestamp", &far_future));
        let answer = rig.admin.ok(question, &fields).await;
        let offset = answer.ext("offset").unwrap().parse().unwrap();

        // Java's lite pull consumer asks for the end of the queue again when it seeks. That second
        // query must not invalidate the offset that the broker returned first.
        fill(&rig.admin).await;
        rig.admin.ok(code::GET_MAX_OFFSET, &fields).await;

        assert_eq!(pull(&rig.client(), "T", offset).await, Some(KEPT));
        assert_eq!(pull(&rig.admin, "T", offset - 1).await, Some(KEPT));
        assert_eq!(pull(&rig.admin, "T", offset).await, None);
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_reset_and_a_tool_may_go_past_a_fork() {
    let rig = restarted(true).await;
    let inspected = rig.admin.pull("TOOLS_CONSUMER", "T", 0, 15).await;
    assert!(inspected.is_success());

    let fields = queue_fields(("offset", "15"));
    rig.admin
        .ok(code::INVOKE_BROKER_TO_RESET_OFFSET, &fields)
        .await;
    assert_eq!(pull(&rig.admin, "T", 12).await, Some(15));
    assert_eq!(pull(&rig.admin, "T", 15).await, None);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manually_promoted_slave_forks_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let slave_config = slave(directory.path(), 1);
    let first = start_broker(master(directory.path(), "ASYNC_MASTER")).await;
    let second = start_broker(slave_config.clone()).await;
    points_at(&second, &first);
    fill(&RecordingClient::of(&first)).await;
    harness::eventually("the slave has the log", async || level(&first, &second)).await;
    second.shutdown().await;
    first.shutdown().await;

    let promoted = start_broker(BrokerConfig {
        store_path_root_dir: slave_config.store_path_root_dir,
        ..master(directory.path(), "ASYNC_MASTER")
    })
    .await;
    let client = RecordingClient::of(&promoted);
    fill(&client).await;
    assert_eq!(pull(&client, "T", 15).await, Some(KEPT));
    promoted.shutdown().await;
}
