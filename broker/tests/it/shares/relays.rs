//! What the broker passes from one client to another stays within the memory budget.

use std::time::Duration;

use ::memory::SMALL_BYTES;
use futures::future::join_all;
use protocol::json::{self, MessageQueueJsonKeyStyle};
use protocol::message::MessageId;

use super::*;
use crate::admin::support::consumer;
use crate::replies::{heartbeat, reply};

const BODY_BYTES: usize = 2 * SMALL_BYTES;

/// Registers a client that answers every request with a body of `response_bytes`.
async fn responder(rig: &SharedBroker, user: &str, response_bytes: usize) -> TestClient {
    let client = rig.client(user);
    client.client.set_handler(move |_, _| {
        Some(RemotingCommand::response(SUCCESS).with_body(vec![b' '; response_bytes]))
    });

    let member = consumer("c", "G", &["T"]);
    let body = json::to_vec(&member, MessageQueueJsonKeyStyle::Escaped);
    let join = request(code::HEART_BEAT, &[]).with_body(body);
    for registration in [join, heartbeat("c")] {
        assert_eq!(client.call(registration).await.code, SUCCESS);
    }
    client
}

/// Stores a message, and returns a request with this code for the client of [`responder`].
async fn relayed(rig: &SharedBroker, request_code: i32) -> RemotingCommand {
    let send = send_request("T", 0, 1, "", &[7; BODY_BYTES]);
    let sent = rig.client("quiet").call(send).await;
    let fields = [
        ("consumerGroup", "G"),
        ("group", "G"),
        ("clientId", "c"),
        ("topic", "T"),
        ("msgId", sent.ext("msgId").unwrap()),
    ];
    request(request_code, &fields)
}

#[apply(simulated_test!)]
async fn a_relayed_request_needs_memory_from_the_share_of_its_sender() {
    let rig = SharedBroker::start().await;
    let _consumer = responder(&rig, "third", 0).await;
    let share = rig.broker.state.node.memory.for_user(&"noisy".into());
    let _held = share
        .decoded_requests
        .charge(share.decoded_requests.limit());

    for request_code in [
        code::CONSUME_MESSAGE_DIRECTLY,
        code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
    ] {
        let request = relayed(&rig, request_code).await;
        for (user, expected) in [("noisy", SYSTEM_BUSY), ("quiet", SUCCESS)] {
            let response = rig.client(user).call(request.clone()).await;
            assert_eq!(
                response.code, expected,
                "{request_code} {:?}",
                response.remark
            );
        }
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_relayed_message_waits_until_its_recipient_has_room() {
    let rig = SharedBroker::start().await;
    let _recipient = responder(&rig, "third", 0).await;
    let share = rig.broker.state.node.memory.for_user(&"third".into());
    let pool = &share.responses;

    for request in [
        relayed(&rig, code::CONSUME_MESSAGE_DIRECTLY).await,
        reply("c", &"x".repeat(BODY_BYTES)).with_ext("b", "T"),
    ] {
        let held = pool.charge(pool.limit());
        let sender = rig.client("noisy");
        let (response, ()) = tokio::join!(sender.call(request), async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(pool.waiting(), 1);
            drop(held);
        });
        assert_eq!(response.code, SUCCESS, "{:?}", response.remark);
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_long_response_to_a_query_is_refused_while_there_is_no_memory() {
    let rig = SharedBroker::start().await;
    let _consumer = responder(&rig, "third", BODY_BYTES).await;
    let share = rig.broker.state.node.memory.for_user(&"noisy".into());
    let _held = share.responses.charge(share.responses.limit());

    let running_info = relayed(&rig, code::GET_CONSUMER_RUNNING_INFO).await;
    let position = MessageId::parse(running_info.ext("msgId").unwrap()).unwrap();
    let view = request(code::VIEW_MESSAGE_BY_ID, &[("topic", "T")])
        .with_ext("offset", position.phy_offset.to_string());
    for request in [running_info, view] {
        for (user, expected) in [("noisy", SYSTEM_BUSY), ("quiet", SUCCESS)] {
            let response = rig.client(user).call(request.clone()).await;
            assert_eq!(
                response.code, expected,
                "{} {:?}",
                request.code, response.remark
            );
        }
    }
    rig.broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn the_replies_of_one_user_cannot_fill_the_connection_of_a_producer() {
    const LARGE_BYTES: usize = 400_000;
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(secured(small_config(directory.path()))).await;
    let rig = SharedBroker::with_users(broker, directory).await;

    // The producer answers only small replies.
    let producer = rig.client("third");
    let unanswered = Arc::<AtomicUsize>::default();
    let counter = Arc::clone(&unanswered);
    producer.client.set_handler(move |_, push| {
        let is_large = push.body.len() == LARGE_BYTES;
        counter.fetch_add(usize::from(is_large), Ordering::SeqCst);
        (!is_large).then(|| RemotingCommand::response(SUCCESS))
    });
    assert_eq!(producer.call(heartbeat("c")).await.code, SUCCESS);

    let noisy = rig.client("noisy");
    let large_reply = reply("c", &"x".repeat(LARGE_BYTES)).with_ext("b", "T");
    let flood = join_all((0..4).map(|_| noisy.call(large_reply.clone())));
    let check = async {
        let has_arrived = async || unanswered.load(Ordering::SeqCst) >= 2;
        eventually("the first replies have arrived", has_arrived).await;
        tokio::time::sleep(Duration::from_secs(1)).await;

        let small_reply = reply("c", "x").with_ext("b", "T");
        assert_eq!(rig.client("quiet").call(small_reply).await.code, SUCCESS);
        assert_eq!(unanswered.load(Ordering::SeqCst), 2);
    };
    tokio::select! {
        biased;
        responses = flood => panic!("the replies did not wait: {responses:?}"),
        () = check => {}
    }
    rig.broker.shutdown().await;
}
