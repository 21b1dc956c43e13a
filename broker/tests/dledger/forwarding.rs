//! Clients that keep the address of a former master, as stock clients do for 30 s.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use harness::{
    RecordingClient, TIMEOUT, apply, eventually, json_body, pull_request, request, simulated_test,
};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::RemotingClient;
use rustix::process::Signal;

use crate::common::load::{TOPIC, message, place};
use crate::group::DLedgerCluster;
use crate::oneway::{send_oneway, set_quota, wait_until_stored};
use crate::ordered_producer::{OrderedProducer, numbered};
use crate::transactions::{commit, half_message};

async fn group(dir: &tempfile::TempDir, more: &str) -> (DLedgerCluster, usize) {
    let cluster = DLedgerCluster::start(dir.path(), 3, "ASYNC_FLUSH", more).await;
    cluster.all_sure().await;
    let leader = cluster.taking().await;
    served(&client(&cluster, leader), numbered(0)).await;
    (cluster, leader)
}

fn client(cluster: &DLedgerCluster, at: usize) -> RecordingClient {
    RecordingClient::new(cluster.nodes[at].address.parse().unwrap())
}

/// Repeats a request for as long as it is rejected because there is no master.
async fn served(client: &RecordingClient, request: RemotingCommand) -> RemotingCommand {
    let response = eventually("a master", async || {
        let response = client.send(request.clone()).await;
        (response.code != response_code::SERVICE_NOT_AVAILABLE).then_some(response)
    })
    .await;
    assert!(response.is_success(), "{response:?}");
    response
}

fn heartbeat(client_id: &str, groups: &str) -> RemotingCommand {
    let body = format!(r#"{{"clientID":"{client_id}",{groups}}}"#);
    RemotingCommand::request(code::HEART_BEAT).with_body(body)
}

/// Sends a lock or unlock request, and returns whether the client holds the lock of queue 0
/// afterwards.
async fn lock(at: &RecordingClient, code: i32, group: &str, client_id: &str) -> bool {
    let queue = format!(r#"{{"brokerName":"group","queueId":0,"topic":"{TOPIC}"}}"#);
    let body =
        format!(r#"{{"clientId":"{client_id}","consumerGroup":"{group}","mqSet":[{queue}]}}"#);
    let response = served(at, RemotingCommand::request(code).with_body(body)).await;
    String::from_utf8_lossy(&response.body).contains("queueId")
}

#[apply(simulated_test!)]
async fn planned_leader_changes_fail_no_send_and_keep_the_order_and_a_master_in_the_route() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, first) = group(&dir, "shutdownDrainMs=2000\n").await;
    cluster.known_as_master(first).await;
    let producer = OrderedProducer::start(&cluster.nodes[first].address);
    let stop = Arc::new(AtomicBool::new(false));
    let admin = cluster.admin.clone();
    let stopped = Arc::clone(&stop);
    let router = runtime::task::spawn(async move {
        while !stopped.load(Ordering::Relaxed) {
            let route = admin.topic_route(TOPIC).await.unwrap().unwrap();
            let has_master = route.broker_datas[0].broker_addrs.contains_key(&0);
            assert!(has_master, "{route:?}");
        }
    });

    // Move the leadership three times: from the member that the producer uses to a second member,
    // then to the third, and then back to the first.
    for next in [first + 1, first + 2, first].map(|at| at % 3) {
        producer.go_on(Duration::ZERO).await;
        eventually("the transfer", async || {
            let leader = cluster.leader(|_| true).await;
            let from = &cluster.nodes[leader].address;
            let to = &cluster.nodes[next].name;
            let _ = cluster
                .admin
                .dledger_transfer_leadership(from, Some(to))
                .await;
            leader == next
        })
        .await;
        cluster.known_as_master(next).await;
    }

    producer.go_on(Duration::ZERO).await;
    cluster.nodes[first].signal(Signal::TERM);
    let name = cluster.nodes[first].name.clone();
    let last = cluster.leader(|s| s.self_id != name).await;

    // The stopping member stays up for longer than `shutdownDrainMs`, because it still forwards
    // sends.
    producer.go_on(Duration::from_millis(2_500)).await;
    producer.check(&cluster.nodes[last].address).await;
    stop.store(true, Ordering::Relaxed);
    router.await.unwrap();
    eventually("it ends", async || cluster.nodes[first].has_ended()).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_follower_serves_producers_and_consumers_as_the_master_does() {
    let dir = tempfile::tempdir().unwrap();
    let more = "transactionCheckInterval=100\ntransactionTimeOut=0\ntransactionCheckMax=1000000\n";
    let (cluster, leader) = group(&dir, more).await;
    let master = client(&cluster, leader);
    let follower = client(&cluster, (leader + 1) % 3);
    follower.answers(|_| Some(RemotingCommand::response(response_code::SUCCESS)));
    let producers = r#""producerDataSet":[{"groupName":"P"}]"#;
    served(&follower, heartbeat("p", producers)).await;

    // The master sees the client's real address, even if the request claims another one.
    let sent = served(
        &follower,
        numbered(1).with_ext("principalAddress", "10.1.2.3:4"),
    )
    .await;
    assert_eq!(place(&sent), Some((0, 1)));
    let (at_master, at_follower) = [leader, (leader + 1) % 3]
        .map(|at| &cluster.nodes[at].address)
        .into();
    let (messages, _) = cluster.admin.pull(at_master, TOPIC, 0, 1, 1).await.unwrap();
    let connection = follower.remoting.connection(at_follower).await.unwrap();
    assert_eq!(messages[0].born_host, connection.local());

    // The master's requests to the client, such as transaction checks, are relayed by the follower.
    served(&follower, half_message("open")).await;
    follower.until_asked(code::CHECK_TRANSACTION_STATE, 1).await;
    let question = &follower.asked(code::CHECK_TRANSACTION_STATE)[0];
    let field = |name| question.ext(name).unwrap();
    let decision = commit(field("tranStateTableOffset"), field("commitLogOffset"));
    served(&follower, decision).await;
    let reply = RemotingCommand {
        code: code::SEND_REPLY_MESSAGE,
        ..message("reply")
    };
    let reply = reply.with_ext("queueId", "1");
    served(
        &master,
        reply.with_ext("properties", "REPLY_TO_CLIENT\u{1}p\u{2}"),
    )
    .await;
    assert_eq!(follower.asked(code::PUSH_REPLY_MESSAGE_TO_CLIENT).len(), 1);

    // A consumer commits its offset with a pull. This must work although the consumer has sent its
    // heartbeat only to the follower, not to the master.
    let subscriptions = format!(r#""subscriptionDataSet":[{{"topic":"{TOPIC}","subString":"*"}}]"#);
    let consumers = format!(r#""consumerDataSet":[{{"groupName":"G",{subscriptions}}}]"#);
    master.create_group("G").await;
    cluster.shows_all((leader + 1) % 3).await;
    served(
        &follower,
        heartbeat("p", &format!("{producers},{consumers}")),
    )
    .await;
    let pull = pull_request("G", TOPIC, 0, 2, "*", 0)
        .with_ext("sysFlag", "3")
        .with_ext("commitOffset", "2");
    let pulled = served(&follower, pull).await;
    assert!(pulled.body.windows(4).any(|part| part == b"open"));
    let queue = [("consumerGroup", "G"), ("topic", TOPIC), ("queueId", "0")];
    let offset = master.ok(code::QUERY_CONSUMER_OFFSET, &queue).await;
    assert_eq!(offset.ext("offset"), Some("2"));
    follower.create_topic("Made", 2).await;
    master
        .ok(code::GET_TOPIC_CONFIG, &[("topic", "Made")])
        .await;
    cluster.end().await;
}

/// A follower receives a request that was already forwarded in the current term. The follower holds
/// the request for an election timeout, in case a later term begins, and then refuses it.
#[apply(simulated_test!)]
async fn a_forwarded_request_is_not_forwarded_again_in_the_same_term() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader) = group(&dir, "").await;
    let follower = client(&cluster, (leader + 1) % 3);
    served(&follower, numbered(1)).await;
    let term = cluster.status(leader).await.unwrap().term;
    let mut forwarded = numbered(2).with_ext("masterTerm", term.to_string());
    forwarded.flag = 1 << 8;
    let refused = follower.send(forwarded).await;
    assert_eq!(refused.code, response_code::SERVICE_NOT_AVAILABLE);
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn pulls_that_wait_at_a_master_are_answered_when_it_is_replaced_or_dies() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, first) = group(&dir, "").await;
    let consumer = RemotingClient::default();
    let address = cluster.nodes[first].address.clone();
    let connection = consumer.connection(&address).await.unwrap();
    for is_killed in [false, true] {
        // This pull is suspended for longer than the test runs, so it returns only if a broker ends
        // the wait early.
        let pull = connection.invoke(pull_request("G", TOPIC, 0, 1, "*", 120_000), TIMEOUT);
        let change = async {
            let behind = request(code::GET_CONSUMER_LIST_BY_GROUP, &[("consumerGroup", "G")]);
            connection.invoke(behind, TIMEOUT).await.unwrap();
            let leader = cluster.leader(|s| !is_killed || s.self_id != cluster.nodes[first].name);
            let leader = leader.await;
            if is_killed {
                return cluster.nodes[leader].kill();
            }
            eventually("the transfer", async || {
                let _ = cluster
                    .admin
                    .dledger_transfer_leadership(&address, None)
                    .await;
                cluster.leader(|_| true).await != first
            })
            .await;
        };
        let (pulled, ()) = tokio::join!(biased; pull, change);
        assert_eq!(pulled.unwrap().ext("nextBeginOffset"), Some("1"));
        cluster.taking().await;
    }

    cluster.end().await;
}

#[apply(simulated_test!)]
async fn queue_locks_survive_master_changes_and_only_consumers_without_locks_rebalance() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, first) = group(&dir, "").await;
    let members: Vec<_> = (0..3).map(|at| client(&cluster, at)).collect();
    let subscription = format!(r#""subscriptionDataSet":[{{"topic":"{TOPIC}","subString":"*"}}]"#);
    for group in ["ordered", "concurrent", "new"] {
        let consumer = format!(
            r#""consumerDataSet":[{{"groupName":"{group}","consumeType":"CONSUME_PASSIVELY",{subscription}}}]"#
        );
        for at in [first, first + 1, first + 2] {
            served(&members[at % 3], heartbeat("a", &consumer)).await;
        }
        let queue = [("consumerGroup", group), ("topic", TOPIC), ("queueId", "0")];
        let commit = request(code::UPDATE_CONSUMER_OFFSET, &queue).with_ext("commitOffset", "0");
        if group != "new" {
            served(&members[first], commit).await;
        }
    }
    let follower = &members[(first + 1) % 3];
    assert!(lock(follower, code::LOCK_BATCH_MQ, "released", "a").await);
    lock(follower, code::UNLOCK_BATCH_MQ, "released", "a").await;
    assert!(lock(follower, code::LOCK_BATCH_MQ, "ordered", "a").await);
    cluster.nodes[first].kill();

    let second = cluster.taking().await;
    let master = &members[second];
    let is_member = async |group: &str| {
        let list = request(
            code::GET_CONSUMER_LIST_BY_GROUP,
            &[("consumerGroup", group)],
        );
        json_body(&served(master, list).await)["consumerIdList"][0] == "a"
    };
    let notices = || master.asked(code::NOTIFY_CONSUMER_IDS_CHANGED).len();
    let mut before = 0;
    for expected in [false, true] {
        eventually("the members change", async || {
            assert!(is_member("ordered").await && is_member("new").await);
            before = if expected { before } else { notices() };
            is_member("concurrent").await == expected
        })
        .await;
    }
    eventually("the second notice", async || notices() > before).await;
    assert!(!lock(master, code::LOCK_BATCH_MQ, "ordered", "b").await);
    assert!(lock(master, code::LOCK_BATCH_MQ, "released", "b").await);

    // After all members have restarted, the locks are restored from the log alone.
    for node in &mut cluster.nodes {
        node.kill();
        node.start();
    }
    let master = client(&cluster, cluster.taking().await);
    assert!(!lock(&master, code::LOCK_BATCH_MQ, "ordered", "b").await);
    assert!(lock(&master, code::LOCK_BATCH_MQ, "ordered", "a").await);
    assert!(!lock(&master, code::LOCK_BATCH_MQ, "released", "a").await);
    cluster.end().await;
}

/// A consumer can end up connected to a follower. While a member is down, the operator points that
/// member's Service at a second member. A connection that is opened meanwhile stays with the second
/// member, even after the first member has returned and become master.
#[apply(simulated_test!)]
async fn the_master_lists_a_consumer_that_is_connected_through_a_follower() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader) = group(&dir, "").await;
    let [own, lent] = [(); 2].map(|()| client(&cluster, (leader + 1) % 3));
    let groups = r#""consumerDataSet":[{"groupName":"readers"}]"#;
    let group = ("consumerGroup", "readers");
    let is_listed = async || {
        let response = lent
            .send(request(code::GET_CONSUMER_LIST_BY_GROUP, &[group]))
            .await;
        String::from_utf8_lossy(&response.body).contains("misled")
    };
    let is_listed_at_master = async || {
        let master = client(&cluster, cluster.taking().await);
        let response = master
            .send(request(code::GET_CONSUMER_LIST_BY_GROUP, &[group]))
            .await;
        String::from_utf8_lossy(&response.body).contains("misled")
    };

    for connection in [&own, &lent] {
        served(connection, heartbeat("misled", groups)).await;
    }
    eventually("the master to list it", async || {
        is_listed().await && is_listed_at_master().await
    })
    .await;
    let leave = request(code::UNREGISTER_CLIENT, &[("clientID", "misled"), group]);

    for connection in [&own, &lent] {
        served(connection, leave.clone()).await;
    }

    // The requests that `is_listed` sends keep the follower's link to the master open.
    eventually("the master to forget it", async || !is_listed().await).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn a_follower_passes_on_only_a_few_unregistrations_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader) = group(&dir, "").await;
    let follower = client(&cluster, (leader + 1) % 3);
    served(&follower, numbered(1)).await;
    let leave = request(code::UNREGISTER_CLIENT, &[("clientID", "c")]);

    cluster.nodes[leader].signal(Signal::STOP);
    let calls = (0..10).map(|_| follower.try_send(leave.clone(), Duration::from_millis(200)));
    let responses = futures::future::join_all(calls).await;
    cluster.nodes[leader].signal(Signal::CONT);
    assert_eq!(responses.iter().flatten().count(), 4);

    served(&follower, leave).await;
    cluster.end().await;
}

/// A failed send-back must get no response, because the Go client would mistake an error response
/// for a success, and drop the message.
#[apply(simulated_test!)]
async fn a_send_back_that_fails_through_a_follower_gets_no_response() {
    // This wait ends just before the connection is closed for being idle, after 120 s.
    const PATIENCE: Duration = Duration::from_secs(115);

    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, leader) = group(&dir, "").await;
    let follower = client(&cluster, (leader + 1) % 3);
    let send_back = |offset| {
        let fields = [("group", "G"), ("offset", offset), ("delayLevel", "1")];
        request(code::CONSUMER_SEND_MSG_BACK, &fields)
    };

    let refused_by_leader = follower.try_send(send_back("16777215"), PATIENCE).await;
    assert!(refused_by_leader.is_none(), "{refused_by_leader:?}");

    cluster.nodes[leader].kill();
    cluster.nodes[(leader + 2) % 3].kill();
    for _ in 0..2 {
        let without_leader = follower.try_send(send_back("0"), PATIENCE).await;
        assert!(without_leader.is_none(), "{without_leader:?}");
    }
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn forwarded_oneway_sends_wait_for_a_quota_also_after_their_producer_has_left() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader) = group(&dir, "").await;
    set_quota(&client(&cluster, leader), 20).await;
    let follower = &cluster.nodes[(leader + 1) % 3].address;

    let producer = RemotingClient::default();
    send_oneway(&producer, follower, 200, 0).await;
    // The response to this request shows that the follower has read all the oneway sends.
    let status = RemotingCommand::request(code::DLEDGER_STATUS);
    producer.invoke(follower, status, TIMEOUT).await.unwrap();
    drop(producer);

    wait_until_stored(&cluster.nodes[leader].address, 200).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn forwarded_oneway_sends_apply_backpressure_to_their_producer() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, leader) = group(&dir, "").await;
    set_quota(&client(&cluster, leader), 5).await;
    let follower = &cluster.nodes[(leader + 1) % 3].address;

    // The master queues only a limited number of bytes of sends that wait for their quota. Send
    // twice that many bytes.
    let producer = RemotingClient::default();
    send_oneway(&producer, follower, 80, 100 << 10).await;

    wait_until_stored(&cluster.nodes[leader].address, 80).await;
    cluster.end().await;
}

#[apply(simulated_test!)]
async fn oneway_sends_outlast_an_election_in_which_other_requests_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, leader) = group(&dir, "").await;
    let survivor = (leader + 1) % 3;
    let absent = [leader, (leader + 2) % 3];
    cluster.all_level().await;
    for member in absent {
        cluster.nodes[member].kill();
    }
    let is_refused = async |client: &RecordingClient| {
        let response = client.call(code::GET_ORDER_QUEUES, &[]).await;
        response.code == response_code::SERVICE_NOT_AVAILABLE
    };
    let observer = client(&cluster, survivor);
    eventually("no master", async || is_refused(&observer).await).await;

    let producer = client(&cluster, survivor);
    send_oneway(&producer.remoting, &cluster.nodes[survivor].address, 20, 0).await;
    assert!(is_refused(&producer).await);
    for member in absent {
        cluster.nodes[member].start();
    }

    let next_leader = cluster.taking().await;
    wait_until_stored(&cluster.nodes[next_leader].address, 20).await;
    cluster.end().await;
}
