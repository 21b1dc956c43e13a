//! A request for each request code and each gRPC method, for tests that check a rule for all of
//! them. These tests fail if the broker gets a code or a method that has no request here.

use std::collections::BTreeSet;
use std::time::Duration;

use ::grpc::message::*;
use broker::processor::{SERVED_DIRECTLY, served};
use protocol::message::{BatchMessage, push_batch_message};
use protocol::{RemotingCommand, request_code as code};

use crate::fields;
use crate::grpc::{GrpcTestClient, poll};

/// The consumer group of all requests.
pub(crate) const GROUP: &str = "G";
/// A receipt handle for the first message of a queue, which matches no lease.
const RECEIPT_HANDLE: &str = "0 1 60000 0 0 broker-a 0 0";

/// All request codes that the broker serves, in ascending order.
pub(crate) fn codes() -> BTreeSet<i32> {
    served().chain(SERVED_DIRECTLY).collect()
}

/// Builds the request that [`fields::request`] describes, for `topic`. Some fields are adjusted, so
/// that the handler does as much of its work as possible.
pub(crate) fn remoting_request(request_code: i32, topic: &str) -> RemotingCommand {
    let (fields, body) = fields::request(request_code)
        .unwrap_or_else(|| panic!("{request_code} has no row in fields.rs"));
    let body = body.replace(r#""T""#, &format!("{topic:?}"));
    let mut request = RemotingCommand::request(request_code).with_body(body);
    for &(name, value) in fields {
        let is_topic = value == "T" || (value == "Made" && !changes_topic(request_code));
        request = request.with_ext(name, if is_topic { topic } else { value });
    }

    harness::always_answered(match request_code {
        code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => request
            .with_ext("expressionType", "TAG")
            .with_ext("subscription", "*"),
        code::POP_MESSAGE => request.with_ext("maxMsgNums", "1"),
        code::SEND_BATCH_MESSAGE => request.with_body(batch_body(1)),
        code::UPDATE_AND_CREATE_TOPIC_LIST => {
            request.with_body(r#"{"topicConfigList":[{"topicName":"Listed"}]}"#)
        }
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST => {
            request.with_body(r#"{"groupConfigList":[{"groupName":"Listed"}]}"#)
        }
        // Without fields, these requests ask for the whole table.
        code::GET_ALL_TOPIC_CONFIG | code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG => {
            RemotingCommand::request(request_code)
        }
        _ => request,
    })
}

fn changes_topic(request_code: i32) -> bool {
    matches!(
        request_code,
        code::UPDATE_AND_CREATE_TOPIC
            | code::UPDATE_AND_CREATE_STATIC_TOPIC
            | code::DELETE_TOPIC_IN_BROKER
    )
}

/// The body of a SEND_BATCH_MESSAGE request.
pub(crate) fn batch_body(message_count: usize) -> Vec<u8> {
    let message = BatchMessage {
        flag: 0,
        body: b"body",
        properties: b"",
    };
    let mut body = Vec::new();
    for _ in 0..message_count {
        push_batch_message(&mut body, &message).unwrap();
    }
    body
}

/// The names of all gRPC methods, taken from the lines of the server that dispatch them.
pub(crate) fn grpc_methods() -> BTreeSet<&'static str> {
    let source = include_str!("../../grpc/src/server.rs");
    let method_of_line = |line: &'static str| {
        let (name, _) = line.trim_start().strip_prefix('"')?.split_once("\" ")?;
        name.chars().all(char::is_alphanumeric).then_some(name)
    };
    let methods: BTreeSet<_> = source.lines().filter_map(method_of_line).collect();
    assert!(methods.len() >= 13, "{methods:?}");
    methods
}

/// The first field of every unary response.
#[derive(Clone, PartialEq, prost::Message)]
struct StatusOnly {
    #[prost(message, optional, tag = "1")]
    status: Option<Status>,
}

/// Calls a gRPC method for `topic`, and returns the status code. If the request has a list, that
/// list gets `list_len` entries.
pub(crate) async fn call_grpc(
    client: &GrpcTestClient,
    method: &str,
    topic_name: &str,
    list_len: usize,
) -> i32 {
    try_call_grpc(client, method, topic_name, list_len)
        .await
        .unwrap()
}

/// Like [`call_grpc`], but returns an error if the server refuses the call itself.
pub(crate) async fn try_call_grpc(
    client: &GrpcTestClient,
    method: &str,
    topic_name: &str,
    list_len: usize,
) -> tonic::Result<i32> {
    let topic = Some(Resource::named(topic_name));
    let group = Some(Resource::named(GROUP));
    let receipt_handle = RECEIPT_HANDLE.to_owned();
    let names = (0..list_len).map(|index| format!("name-{index}"));

    macro_rules! call {
        ($request:ident { $($fields:tt)* }) => {{
            #[allow(clippy::needless_update)]
            let request = $request { $($fields)*, ..Default::default() };
            let response: StatusOnly = client.try_call(method, request).await?;
            response.status.unwrap().code
        }};
    }

    Ok(match method {
        "QueryRoute" => call!(QueryRouteRequest { topic }),
        "QueryAssignment" => call!(QueryAssignmentRequest { topic, group }),
        "Heartbeat" => call!(HeartbeatRequest { group }),
        "NotifyClientTermination" => call!(NotifyClientTerminationRequest { group }),
        "SendMessage" => {
            let message = |message_id| Message {
                topic: topic.clone(),
                system_properties: Some(SystemProperties {
                    message_id,
                    ..SystemProperties::default()
                }),
                body: "body".into(),
                ..Message::default()
            };
            call!(SendMessageRequest {
                messages: names.map(message).collect()
            })
        }
        "ReceiveMessage" => {
            let request = ReceiveMessageRequest {
                batch_size: 1,
                long_polling_timeout: Some(Duration::from_secs(20).into()),
                ..poll(GROUP, topic_name)
            };
            client
                .receive(request)
                .await
                .err()
                .unwrap_or(::grpc::code::OK)
        }
        "AckMessage" => {
            let entry = |message_id| AckMessageEntry {
                message_id,
                receipt_handle: receipt_handle.clone(),
                lite_topic: None,
            };
            call!(AckMessageRequest {
                topic,
                group,
                entries: names.map(entry).collect()
            })
        }
        "ChangeInvisibleDuration" => call!(ChangeInvisibleDurationRequest {
            topic,
            group,
            receipt_handle
        }),
        "ForwardMessageToDeadLetterQueue" => call!(ForwardMessageToDeadLetterQueueRequest {
            topic,
            group,
            receipt_handle
        }),
        "EndTransaction" => call!(EndTransactionRequest { topic }),
        "RecallMessage" => call!(RecallMessageRequest { topic }),
        "SyncLiteSubscription" => call!(SyncLiteSubscriptionRequest {
            topic,
            group,
            lite_topic_set: names.collect()
        }),
        "Telemetry" => {
            let entry = |name| SubscriptionEntry {
                topic: Some(Resource::named(name)),
                expression: None,
            };
            let settings = Settings {
                client_type: Some(client_type::SIMPLE_CONSUMER),
                subscription: Some(Subscription {
                    group,
                    subscriptions: names.map(entry).collect(),
                    ..Subscription::default()
                }),
                ..Settings::default()
            };
            client.try_start(settings).await?;
            ::grpc::code::OK
        }
        _ => panic!("the gRPC method {method} has no request here"),
    })
}
