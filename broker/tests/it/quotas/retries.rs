//! Retries and dead letters count toward a user's `bytesInPerSecond`.

use harness::request;

use super::*;
use crate::shares::HeldTasks;

const RATE: u64 = 10_000;
/// The body size of the test message. Storing it costs ten seconds of quota.
const BODY_BYTES: usize = 100_000;
/// How long one copy delays the next: the ten seconds that it costs, minus the one second that the
/// quota allows as a burst.
const DELAY: Duration = Duration::from_secs(9);

/// Starts a broker with one message in `T`, and then limits the user `noisy`. Also returns the
/// message's position in the log.
async fn with_message() -> (QuotaFixture, String) {
    let rig = QuotaFixture::start().await;
    let quiet = rig.remoting("quiet");
    assert_eq!(quiet.call(send("T", BODY_BYTES)).await.code, SUCCESS);
    let pulled = quiet.call(pull(0, 0)).await;
    let record = records(&pulled.body).next().unwrap().unwrap();

    rig.limit("noisy", &[(BytesIn, RATE)]).await;
    (rig, record.physical_offset.to_string())
}

fn send_back(position: &str, delay_level: &str) -> RemotingCommand {
    let fields = [
        ("group", "g"),
        ("offset", position),
        ("delayLevel", delay_level),
    ];
    request(request_code::CONSUMER_SEND_MSG_BACK, &fields)
}

/// Receives the test message, and returns a request that moves it to the dead-letter topic.
async fn dead_letter_request(grpc: &GrpcTestClient) -> ForwardMessageToDeadLetterQueueRequest {
    let message = grpc.receive(poll("g2", "T")).await.unwrap().remove(0);
    ForwardMessageToDeadLetterQueueRequest {
        group: Some(Resource::named("g2")),
        topic: Some(Resource::named("T")),
        receipt_handle: message.system_properties.unwrap().receipt_handle.unwrap(),
        ..ForwardMessageToDeadLetterQueueRequest::default()
    }
}

fn charged_copies(rig: &QuotaFixture) -> usize {
    rig.metric("charged_total", BytesIn) as usize / BODY_BYTES
}

#[apply(simulated_test!)]
async fn a_send_back_over_the_quota_is_delayed_and_then_answered() {
    for delay_level in ["-1", "1"] {
        let (rig, position) = with_message().await;
        let noisy = rig.remoting("noisy");
        let begun = Instant::now();
        for _ in 0..2 {
            let response = noisy.call(send_back(&position, delay_level)).await;
            assert_eq!(response.code, SUCCESS);
        }
        assert!(begun.elapsed() >= DELAY, "{:?}", begun.elapsed());
        assert_eq!(charged_copies(&rig), 2);
        assert_eq!(rig.metric("refused_requests_total", BytesIn), 0.0);

        // Java's consumer sends a message to the retry topic itself if the send-back fails.
        assert_eq!(noisy.call(send("%RETRY%g", 1)).await.code, SYSTEM_BUSY);
        rig.broker.shutdown().await;
    }
}

#[apply(simulated_test!)]
async fn concurrent_send_backs_wait_before_they_are_stored_and_delay_no_other_request() {
    const SEND_BACKS: usize = 20;
    let (rig, position) = with_message().await;
    let noisy = rig.remoting("noisy");
    let connection = noisy.client.connection(&noisy.address).await.unwrap();
    // The delay levels differ, so that no request repeats another.
    let invoke = |level| connection.invoke(send_back(&position, &format!("-{level}")), DELAY / 2);
    let responses = join_all((1..=SEND_BACKS).map(invoke)).await;
    let answered = responses.iter().flatten().count();
    assert!((1..=4).contains(&answered), "{answered}");
    assert_eq!(rig.stored("%DLQ%g"), answered as i64);

    assert_eq!(noisy.call(pull(0, 0)).await.code, SUCCESS);
    let quiet = rig.remoting("quiet");
    assert_eq!(quiet.call(send_back(&position, "-1")).await.code, SUCCESS);

    // A consumer that disconnects keeps its messages, so the waiting copies are not stored.
    noisy.client.disconnect(&noisy.address);
    tokio::time::sleep(5 * DELAY).await;
    assert_eq!(rig.stored("%DLQ%g"), answered as i64 + 1);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_repeated_send_back_replaces_the_waiting_one() {
    let (rig, position) = with_message().await;
    let noisy = rig.remoting("noisy");
    assert_eq!(noisy.call(send_back(&position, "-1")).await.code, SUCCESS);

    // The consumer times out three times before it gets a response.
    let connection = noisy.client.connection(&noisy.address).await.unwrap();
    let invoke = |timeout| connection.invoke(send_back(&position, "-1"), timeout);
    for _ in 0..3 {
        assert!(invoke(DELAY / 4).await.is_err());
    }
    assert_eq!(invoke(DELAY).await.unwrap().code, SUCCESS);

    tokio::time::sleep(5 * DELAY).await;
    assert_eq!(rig.stored("%DLQ%g"), 2);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_grpc_dead_letter_over_the_quota_is_delayed_and_then_answered() {
    let (rig, position) = with_message().await;
    let noisy = rig.remoting("noisy");
    assert_eq!(noisy.call(send_back(&position, "-1")).await.code, SUCCESS);

    let grpc = rig.grpc("noisy", "a").await;
    let request = dead_letter_request(&grpc).await;
    let begun = Instant::now();
    let response: ForwardMessageToDeadLetterQueueResponse =
        grpc.call("ForwardMessageToDeadLetterQueue", request).await;

    assert_eq!(response.status.unwrap().code, grpc_code::OK);
    assert!(begun.elapsed() >= DELAY, "{:?}", begun.elapsed());
    assert_eq!(charged_copies(&rig), 2);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn expired_pops_are_copied_no_faster_than_the_quota_allows() {
    let (rig, _) = with_message().await;
    let noisy = rig.remoting("noisy");
    let pop = async || {
        let request = pop_request("g", "T", "1", "5000").with_ext("invisibleTime", "100");
        noisy.call(request).await.code
    };

    // The first copy is within the quota. The second waits until the quota has recovered from the
    // first.
    assert_eq!([pop().await, pop().await], [SUCCESS, SUCCESS]);
    assert_eq!(pop().await, POLLING_TIMEOUT);
    assert_eq!(charged_copies(&rig), 1);

    rig.pass(10_000);
    assert_eq!(pop().await, SUCCESS);
    assert_eq!(charged_copies(&rig), 2);
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn retries_move_to_the_pop_retry_topic_in_small_batches_as_the_quota_allows() {
    const MESSAGE_BYTES: usize = 300_000;
    let rig = QuotaFixture::start().await;
    let (root, address) = admin(&rig.broker, "root", "first");
    let retry_topic = TopicConfig::new("%RETRY%g", 1, 6);
    root.create_topic(&address, &retry_topic).await.unwrap();
    let noisy = rig.remoting("noisy");
    noisy.call(pull(0, 0)).await;
    for _ in 0..6 {
        let response = noisy.call(send("%RETRY%g", MESSAGE_BYTES)).await;
        assert_eq!(response.code, SUCCESS, "{:?}", response.remark);
    }

    // The first batch takes about 12 s of the quota.
    rig.limit("noisy", &[(BytesIn, 100_000)]).await;
    noisy.call(pop_request("g", "T", "1", "0")).await;
    for expected in [4, 4, 6] {
        rig.pass(6_000);
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(rig.stored("%RETRY%g_T"), expected);
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn new_queue_locks_wait_for_the_quota_where_they_are_logged_and_renewals_do_not() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(BrokerConfig {
        enable_dleger_commit_log: true,
        d_leger_peers: format!("n0-127.0.0.1:{}", free_port()),
        d_leger_self_id: "n0".to_owned(),
        ..secured(small_config(directory.path()))
    })
    .await;
    eventually("it is elected", async || broker.state.node.is_master()).await;
    populate(&broker).await;
    let root = admin(&broker, "root", "first");
    set_quota(&root, "noisy", &[(BytesIn, 50)]).await.unwrap();

    // A lock costs about four seconds of the quota.
    let noisy = client(&broker, "noisy", PASSWORD);
    for (queue_id, is_delayed) in [(0, false), (0, false), (1, true)] {
        let queue = serde_json::json!({"topic": "T", "brokerName": "b", "queueId": queue_id});
        let body = serde_json::json!({"consumerGroup": "g", "clientId": "c", "mqSet": [queue]});
        let lock = request(request_code::LOCK_BATCH_MQ, &[]).with_body(body.to_string());

        let begun = Instant::now();
        let response = noisy.call(lock).await;
        assert_eq!(response.code, SUCCESS, "{:?}", response.remark);
        assert_eq!(begun.elapsed() > Duration::from_secs(1), is_delayed);
    }
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_send_back_is_not_refused_while_its_user_has_filled_the_queue_for_threads() {
    let (rig, position) = with_message().await;
    rig.limit("noisy", &[(BytesIn, 1_000 * RATE)]).await;
    let noisy = rig.remoting("noisy");
    let grpc = rig.grpc("noisy", "a").await;
    let request = dead_letter_request(&grpc).await;

    let pool = &rig.broker.state.pools.admin_requests;
    eventually("the pool is idle", async || pool.tasks() == 0).await;
    let tasks = HeldTasks::start(pool, Some("noisy"), 10_000);
    let release_tasks = async {
        let task_count = tasks.accepted_count + 2;
        eventually("both requests wait", async || pool.tasks() >= task_count).await;
        drop(tasks);
    };

    let remoting_call = noisy.call(send_back(&position, "-1"));
    let grpc_call = grpc.call("ForwardMessageToDeadLetterQueue", request);
    let (remoting_response, grpc_response, ()) =
        tokio::join!(remoting_call, grpc_call, release_tasks);

    let grpc_response: ForwardMessageToDeadLetterQueueResponse = grpc_response;
    assert_eq!(remoting_response.code, SUCCESS);
    assert_eq!(grpc_response.status.unwrap().code, grpc_code::OK);
    rig.broker.shutdown().await;
}
