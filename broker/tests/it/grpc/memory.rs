//! What receives and sessions make the broker keep.

use super::*;
use crate::memory::many_tags;

fn poll_for_tags(topic: &str, tags: &str) -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        filter_expression: Some(FilterExpression {
            kind: filter::TAG,
            expression: tags.to_owned(),
        }),
        ..poll("G", topic)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receive_that_waits_counts_with_its_request() {
    const BYTES: usize = 20_000;
    let (rig, port) = rig(&Arc::default()).await;
    let (pool, held) = (&rig.broker.state.node.memory.polls, &rig.broker.state.held);
    let client = GrpcTestClient::connect(port, "client").await;
    let with_attempt = ReceiveMessageRequest {
        attempt_id: Some("a".repeat(BYTES)),
        ..poll("G", "T")
    };
    for request in [poll_for_tags("T", &many_tags("wanted")), with_attempt] {
        let others = pool.charge(pool.limit());
        let refused = client.receive(request.clone()).await;
        assert_eq!(refused, Err(code::TOO_MANY_REQUESTS));
        drop(others);
        let (received, _) = tokio::join!(client.receive(request), async {
            eventually("it waits", async || held.waiting_pops("G", "T", 0) == 1).await;
            assert!(pool.used() > BYTES);
            let tagged = SystemProperties {
                tag: Some("wanted".to_owned()),
                ..SystemProperties::default()
            };
            client.send("T", "body", tagged).await
        });
        assert_eq!(received.unwrap().len(), 1);
        eventually("all is freed", async || pool.used() == 0).await;
    }
    rig.stop().await;
}
