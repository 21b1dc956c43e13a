//! Tests the retry policies and the message batches that the broker gives to the published gRPC
//! clients.

use harness::{apply, simulated_test};

use super::*;

async fn create_group(rig: &TestBroker, group: serde_json::Value) {
    let code = request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP;
    let created = rig.admin.with_body(code, group.to_string()).await;
    assert!(created.is_success(), "{created:?}");
}

async fn policy(port: u16, user_agent: (&'static str, &'static str), group: &str) -> RetryPolicy {
    let client = GrpcTestClient {
        user_agent,
        ..GrpcTestClient::connect(port, "client").await
    };
    let (_reports, _commands, settings) = client.start(push_consumer(group)).await;
    settings.backoff_policy.unwrap()
}

#[apply(simulated_test!)]
async fn each_client_gets_a_retry_policy_that_it_can_read() {
    let (rig, port) = rig(&Arc::default()).await;
    let next = [500, 2_000, 86_400_000];
    let own = serde_json::json!({"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": next}});
    let group = serde_json::json!({"groupName": "R", "retryMaxTimes": 2, "groupRetryPolicy": own});
    create_group(&rig, group).await;

    // Backoff times are capped at 12 hours, the longest time by which a consumer can postpone a
    // message.
    for (language, expected) in [
        ("JAVA", [500, 2_000, 43_200_000]),
        ("GO", [500, 2_000, 43_200_000]),
        ("PYTHON", [1_000, 2_000, 43_200_000]),
    ] {
        let policy = policy(port, (language, "5.1.2"), "R").await;
        assert_eq!((policy.max_attempts, policy.exponential_backoff), (3, None));
        let next = policy.customized_backoff.unwrap().next;
        let times: Vec<i64> = next.iter().map(|time| time.millis()).collect();
        assert_eq!(times, expected, "{language}");
    }

    for (version, group, attempts, expected) in [
        ("1.0.8", "G", 17, (1_000_000, 1_800_000_000, 1.8)),
        ("1.0.8", "R", 3, (500_000, 2_000_000, 4.0)),
        ("1.0.10", "R", 3, (500, 2_000, 4.0)),
    ] {
        let policy = policy(port, ("HTTP", version), group).await;
        assert_eq!(policy.max_attempts, attempts);
        assert_eq!(policy.customized_backoff, None);
        let backoff = policy.exponential_backoff.unwrap();
        let [initial, max] = [backoff.initial, backoff.max].map(|time| time.unwrap().millis());
        assert_eq!((initial, max, backoff.multiplier), expected, "{version}");
    }

    rig.stop().await;
}

#[apply(simulated_test!)]
async fn only_the_ordered_push_consumer_of_go_gets_one_message_at_a_time() {
    let (rig, port) = rig(&Arc::default()).await;
    for body in ["0", "1", "2"] {
        rig.admin.produce("F", 0, body, "").await;
    }
    for (group, language, is_ordered, auto_renew, expected) in [
        ("A", "GO", true, true, &[1, 1, 1][..]),
        ("B", "GO", true, false, &[3]),
        ("C", "GO", false, true, &[3]),
        ("D", "JAVA", true, true, &[3]),
    ] {
        let config = serde_json::json!({"groupName": group, "consumeMessageOrderly": is_ordered});
        create_group(&rig, config).await;
        let client = GrpcTestClient {
            user_agent: (language, "5.1.4"),
            ..GrpcTestClient::connect(port, group).await
        };
        let request = ReceiveMessageRequest {
            auto_renew,
            ..poll(group, "F")
        };

        for size in expected {
            let batch = client.receive(request.clone()).await.unwrap();
            assert_eq!(batch.len(), *size, "{group}");
            if is_ordered {
                let taken = client.receive(request.clone()).await;
                assert_eq!(taken, Err(code::MESSAGE_NOT_FOUND), "{group}");
            }
            for message in &batch {
                assert_eq!(client.acknowledge(group, "F", message).await, code::OK);
            }
        }
    }

    rig.stop().await;
}

#[apply(simulated_test!)]
async fn a_message_of_a_light_queue_is_acknowledged_at_its_light_queue_offset() {
    const QUEUE: &str = "%LMQ%a|b";
    let port = free_port();
    let clock = Arc::new(AdjustableClock::default());
    let builder = TestBroker::builder().config(|config| {
        config.grpc_server_port = port;
        (config.enable_lmq, config.enable_multi_dispatch) = (true, true);
    });
    let rig = builder.clock(Arc::clone(&clock)).start().await;
    rig.admin.create_topic("T", 1).await;
    let named = format!("INNER_MULTI_DISPATCH\u{1}{QUEUE}\u{2}");

    for (body, properties) in [("0", ""), ("1", &named), ("2", &named)] {
        rig.admin.produce("T", 0, body, properties).await;
    }
    let client = GrpcTestClient::connect(port, "client").await;
    let first = client.receive(poll("G", QUEUE)).await.unwrap();
    assert_eq!(client.acknowledge("G", QUEUE, &first[0]).await, code::OK);

    let offsets = &rig.broker.state.metadata.offsets;
    assert_eq!(offsets.query("G", QUEUE, 0), Some(1));
    clock.set_forward(Duration::from_secs(31));
    let again = client.receive(poll("G", QUEUE)).await.unwrap();
    assert_eq!((&*again[0].body, attempt(&again[0])), (&b"2"[..], 2));
    assert_eq!(client.acknowledge("G", QUEUE, &again[0]).await, code::OK);
    assert_eq!(offsets.query("G", "%RETRY%G_%LMQ%a|7Cb", 0), Some(1));
    rig.stop().await;
}
