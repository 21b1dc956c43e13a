//! Tests that a topic has a route as soon as its creation is acknowledged, so that new clients can
//! use the topic at once.

use harness::{TestCluster, send_request};
use protocol::{RemotingCommand, request_code, response_code};

const TOPICS: usize = 30;

async fn brokers_of(rig: &TestCluster, topic: &str) -> usize {
    let route = rig.admin.topic_route(topic).await.unwrap();
    route.map_or(0, |route| route.broker_datas.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_send_that_creates_a_topic_is_answered_when_the_topic_has_a_route() {
    let rig = TestCluster::start().await;
    for n in 0..TOPICS {
        let topic = format!("made-by-send-{n}");
        let response = rig
            .invoke_broker(send_request(&topic, 0, 4, "", b"body"))
            .await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        assert_eq!(brokers_of(&rig, &topic).await, 1, "{topic}");
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_that_was_created_has_a_route() {
    let rig = TestCluster::start().await;
    for n in 0..TOPICS {
        let topic = format!("made-by-request-{n}");
        let response = rig
            .invoke_broker(
                RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC)
                    .with_ext("topic", topic.as_str())
                    .with_ext("defaultTopic", "TBW102")
                    .with_ext("readQueueNums", "2")
                    .with_ext("writeQueueNums", "2")
                    .with_ext("perm", "6")
                    .with_ext("topicFilterType", "SINGLE_TAG")
                    .with_ext("topicSysFlag", "0")
                    .with_ext("order", "false"),
            )
            .await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        assert_eq!(brokers_of(&rig, &topic).await, 1, "{topic}");
    }

    rig.stop().await;
}
