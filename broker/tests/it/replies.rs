//! Request-reply: a consumer's reply reaches the producer that sent the request, no matter to which
//! master the consumer sends the reply.

use std::sync::Arc;

use harness::{apply, eventually, name_server, simulated_test, small_config, start_broker};
use protocol::body::{HeartbeatData, ProducerData};
use protocol::json::{self, MessageQueueJsonKeyStyle};
use protocol::{RemotingCommand, request_code, response_code};
use runtime::sync::Mutex;

use crate::accounts::client;
use crate::support::TestClient;
use crate::users::{add_user, secured};

pub(crate) fn reply(to: &str, body: &str) -> RemotingCommand {
    let properties = format!("CORRELATION_ID\u{1}7\u{2}REPLY_TO_CLIENT\u{1}{to}\u{2}");
    RemotingCommand::request(request_code::SEND_REPLY_MESSAGE_V2)
        .with_ext("a", "repliers")
        .with_ext("b", "test_REPLY_TOPIC")
        .with_ext("c", "TBW102")
        .with_ext("d", "4")
        .with_ext("e", "0")
        .with_ext("f", "0")
        .with_ext("g", "1700000000000")
        .with_ext("h", "0")
        .with_ext("i", properties)
        .with_ext("j", "0")
        .with_body(body.as_bytes().to_vec())
}

/// The heartbeat of a producer.
pub(crate) fn heartbeat(client_id: &str) -> RemotingCommand {
    let heartbeat = HeartbeatData {
        client_id: client_id.into(),
        producer_data_set: vec![ProducerData {
            group_name: "producers".into(),
        }],
        ..HeartbeatData::default()
    };
    RemotingCommand::request(request_code::HEART_BEAT)
        .with_body(json::to_vec(&heartbeat, MessageQueueJsonKeyStyle::Escaped))
}

#[apply(simulated_test!)]
async fn a_reply_waits_for_the_first_heartbeat_of_the_producer() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let producer = TestClient::of(&broker);
    let consumer = TestClient::of(&broker);
    producer
        .client
        .set_handler(|_, _| Some(RemotingCommand::response(response_code::SUCCESS)));
    let register = async {
        // The broker reads the requests of a connection in order. So once it has responded to the
        // following request, it has also received the consumer's reply.
        let next = RemotingCommand::request(request_code::GET_BROKER_CONFIG);
        consumer.call(next).await;
        producer.call(heartbeat("10.0.0.1@new")).await
    };
    let (replied, registered) = tokio::join!(consumer.call(reply("10.0.0.1@new", "")), register);
    assert_eq!(registered.code, response_code::SUCCESS);
    assert_eq!(replied.code, response_code::SUCCESS, "{:?}", replied.remark);
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_reply_finds_the_producer_through_any_master() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let master = async |name: &str| {
        let mut config = small_config(&directory.path().join(name));
        config.broker_name = name.to_owned();
        config.namesrv_addr = names.address().to_string();
        let broker = start_broker(config).await;
        eventually("registered", async || broker.ready().is_ok()).await;
        broker
    };
    let knows = master("a").await;
    let other = master("b").await;

    let producer = TestClient::of(&knows);
    let received: Arc<Mutex<Vec<RemotingCommand>>> = Arc::default();
    let inbox = Arc::clone(&received);
    producer
        .client
        .set_handler(move |_, request: RemotingCommand| {
            inbox.lock().push(request);
            Some(RemotingCommand::response(response_code::SUCCESS))
        });
    let heartbeat = heartbeat("10.0.0.1@asks");
    assert_eq!(producer.call(heartbeat).await.code, response_code::SUCCESS);

    for (broker, body) in [(&knows, "directly"), (&other, "passed on")] {
        let response = TestClient::of(broker)
            .call(reply("10.0.0.1@asks", body))
            .await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        let pushed = received.lock().pop().unwrap();
        assert_eq!(pushed.code, request_code::PUSH_REPLY_MESSAGE_TO_CLIENT);
        assert_eq!(&pushed.body[..], body.as_bytes());
        let properties = pushed.ext("properties").unwrap();
        assert!(properties.contains("CORRELATION_ID\u{1}7\u{2}"));
        assert!(properties.contains("PUSH_REPLY_TIME\u{1}"));
        // The reply is stored on the broker to which the consumer sent it.
        let queue = broker.state.store.find_queue("test_REPLY_TOPIC", 0);
        assert_eq!(queue.unwrap().max_offset(), 1);
    }
    let response = TestClient::of(&other).call(reply("nobody", "")).await;
    assert_eq!(response.code, response_code::SYSTEM_ERROR);
    let remark = "push reply message fail, channel of <nobody> not found.";
    assert_eq!(response.remark.as_deref(), Some(remark));
    knows.shutdown().await;
    other.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_reply_is_forwarded_with_the_identity_of_its_sender() {
    // Run the test twice. In the second run, the master that first receives the reply does not
    // authenticate users yet.
    for is_enforcing in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let names = name_server(directory.path()).await;
        let master = async |name: &str, is_enforcing| {
            let mut config = secured(small_config(&directory.path().join(name)));
            config.authentication_enabled = is_enforcing;
            config.authorization_enabled = is_enforcing;
            config.broker_name = name.to_owned();
            config.namesrv_addr = names.address().to_string();
            let broker = start_broker(config).await;
            eventually("registered", async || broker.ready().is_ok()).await;
            broker
        };
        let first = master("a", is_enforcing).await;
        let knows = master("b", true).await;
        let producer = client(&knows, "root", "first");
        producer
            .client
            .set_handler(|_, _| Some(RemotingCommand::response(response_code::SUCCESS)));
        assert!(producer.call(heartbeat("asks")).await.is_success());
        let allowed = [("Topic:test_REPLY_TOPIC", "Pub")];
        let consumer = add_user(&first, "replier", &allowed).await;
        assert!(!consumer.call(reply("asks", "body")).await.is_success());
        let direct = add_user(&knows, "replier", &allowed).await;
        assert!(consumer.call(reply("asks", "body")).await.is_success());

        // Only a broker may mark a reply as already stored (`passedOn`). If a client sets the mark,
        // it is ignored.
        let stored = || knows.state.store.max_offset("test_REPLY_TOPIC", 0).max(0);
        assert_eq!(stored(), 0);
        let marked = reply("asks", "body").with_ext("passedOn", "true");
        assert!(direct.call(marked).await.is_success());
        assert_eq!(stored(), 1);
        first.shutdown().await;
        knows.shutdown().await;
        names.shutdown().await;
    }
}
