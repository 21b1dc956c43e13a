//! Requests that upstream's proxy refuses, and the status code that each of them must get.

use super::*;

/// Decodes only the status field, with which all responses begin.
#[derive(Clone, PartialEq, prost::Message)]
struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    status: Option<Status>,
}

async fn code_of(
    client: &GrpcTestClient,
    method: &str,
    request: impl prost::Message + 'static,
) -> i32 {
    let response: AnyResponse = client.call(method, request).await;
    response.status.unwrap().code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_have_the_codes_of_upstream() {
    let (rig, port) = rig(&Arc::default()).await;
    let fields = [
        ("topic", "D"),
        ("readQueueNums", "1"),
        ("writeQueueNums", "1"),
        ("perm", "6"),
        ("defaultTopic", "TBW102"),
        ("attributes", "+message.type=DELAY"),
    ];
    rig.admin
        .ok(request_code::UPDATE_AND_CREATE_TOPIC, &fields)
        .await;

    let client = GrpcTestClient::connect(port, "client").await;
    let nameless = GrpcTestClient::connect(port, "").await;
    let named = |name: &str| Some(Resource::named(name));
    let route = async |client: &GrpcTestClient, topic: &str| {
        code_of(
            client,
            "QueryRoute",
            QueryRouteRequest {
                topic: named(topic),
                endpoints: None,
            },
        )
        .await
    };

    let assignment = async |group: &str, topic: &str| {
        code_of(
            &client,
            "QueryAssignment",
            QueryAssignmentRequest {
                topic: named(topic),
                group: named(group),
                endpoints: None,
            },
        )
        .await
    };

    let send = async |topics: &[&str], delivery_ms: Option<i64>| {
        let message = |topic: &&str| Message {
            topic: named(topic),
            system_properties: Some(SystemProperties {
                message_id: "01".to_owned(),
                delivery_timestamp: delivery_ms.map(Timestamp::of_millis),
                ..SystemProperties::default()
            }),
            body: "x".into(),
            ..Message::default()
        };
        let messages = topics.iter().map(message).collect();
        code_of(&client, "SendMessage", SendMessageRequest { messages }).await
    };

    let receive = async |topic: &str, invisible_duration| {
        let request = ReceiveMessageRequest {
            invisible_duration,
            ..poll("G", topic)
        };
        client
            .receive(request)
            .await
            .map_or_else(|code| code, |_| code::OK)
    };

    let recall = async |topic: &str| {
        code_of(
            &client,
            "RecallMessage",
            RecallMessageRequest {
                topic: named(topic),
                recall_handle: String::new(),
            },
        )
        .await
    };

    let now = rig.broker.state.node.clock.now_ms();
    for (case, found, expected) in [
        ("route", route(&client, "T").await, 20_000),
        (
            "route, system topic",
            route(&client, "TBW102").await,
            40_002,
        ),
        ("route, prefix", route(&client, "rmq_sys_x").await, 40_002),
        ("route, no client id", route(&nameless, "T").await, 40_017),
        ("assignment", assignment("G", "TBW102").await, 40_002),
        ("group's name", assignment("a b", "T").await, 40_003),
        ("send", send(&["T", "T"], None).await, 20_000),
        ("no message", send(&[], None).await, 40_016),
        ("two topics", send(&["T", "F"], None).await, 40_016),
        (
            "send, system topic",
            send(&["SCHEDULE_TOPIC_XXXX"], None).await,
            40_002,
        ),
        (
            "in a minute",
            send(&["D"], Some(now + 60_000)).await,
            20_000,
        ),
        ("in decades", send(&["D"], Some(2 * now)).await, 40_012),
        ("no invisible time", receive("T", None).await, 40_011),
        (
            "receive, system topic",
            receive("TBW102", seconds(30)).await,
            40_002,
        ),
        ("recall, other type", recall("T").await, 40_014),
        ("recall, not enabled", recall("D").await, 40_300),
    ] {
        assert_eq!(found, expected, "{case}");
    }

    assert_eq!(rig.broker.state.store.max_offset("F", 0), 0);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_with_a_relative_delay_has_a_delivery_time() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    for delay in ["TIMER_DELAY_SEC\u{1}2", "TIMER_DELAY_MS\u{1}2000"] {
        rig.admin.produce("T", 0, "x", delay).await;
    }
    clock.set_forward(Duration::from_secs(4));
    let client = GrpcTestClient::connect(port, "client").await;
    let mut all = Vec::new();

    while all.len() < 2 {
        all.extend(client.receive(poll("G", "T")).await.unwrap());
    }
    for system in all
        .into_iter()
        .map(|message| message.system_properties.unwrap())
    {
        let delay =
            system.delivery_timestamp.unwrap().millis() - system.born_timestamp.unwrap().millis();
        assert_eq!((system.message_type, delay), (message_type::DELAY, 2_000));
    }

    rig.stop().await;
}
