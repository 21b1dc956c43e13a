//! The tenant isolation tests for every gRPC method. Messages are encoded by field number, so that
//! a test can put any value into any field.

use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use remoting::signature::SigningKey;
use tokio::net::TcpStream;

use super::*;

const OK: u64 = 20_000;
const GRPC_CLIENT: &str = "owner-grpc-client";

fn nested(number: u32, parts: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    let content = parts.concat();
    encode_key(number, WireType::LengthDelimited, &mut out);
    encode_varint(content.len() as u64, &mut out);
    [out, content].concat()
}

fn text(number: u32, text: &str) -> Vec<u8> {
    nested(number, &[text.as_bytes()])
}

fn integer(number: u32, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_key(number, WireType::Varint, &mut out);
    encode_varint(value, &mut out);
    out
}

fn resource(number: u32, name: &str) -> Vec<u8> {
    nested(number, &[&text(2, name)])
}

/// Returns the first field at this path of field numbers. An integer is returned as its varint
/// bytes.
fn field<'a>(mut message: &'a [u8], path: &[u32]) -> Option<&'a [u8]> {
    let Some((wanted, rest)) = path.split_first() else {
        return Some(message);
    };
    loop {
        let (number, kind) = decode_key(&mut message).ok()?;
        let mut value = message;
        let length = decode_varint(&mut message).ok()?;
        if kind == WireType::LengthDelimited {
            (value, message) = message.split_at_checked(usize::try_from(length).ok()?)?;
        }
        if number == *wanted {
            return field(value, rest);
        }
    }
}

struct GrpcUser {
    connection: SendRequest<Full<Bytes>>,
    user: &'static str,
}

impl GrpcUser {
    async fn connect(rig: &TenantBroker, user: &'static str) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", rig.grpc_port))
            .await
            .unwrap();
        stream.set_nodelay(true).unwrap();
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (connection, driver) = handshake.await.unwrap();
        tokio::spawn(driver);
        Self { connection, user }
    }

    /// Returns the response messages, merged into one. For `Telemetry`, returns only the first
    /// message.
    async fn call(&mut self, client: &str, method: &str, message: &[u8]) -> Vec<u8> {
        use base64::Engine as _;
        const DATE: &str = "20261223T120000Z";
        let signature =
            base64::prelude::BASE64_STANDARD.decode(SigningKey::new(PASSWORD).sign(DATE));
        let signature: String = signature
            .unwrap()
            .iter()
            .map(|b| format!("{b:02X}"))
            .collect();
        let user = self.user;
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();

        let request = hyper::Request::post(format!(
            "http://127.0.0.1/apache.rocketmq.v2.MessagingService/{method}"
        ))
        .header("content-type", "application/grpc")
        .header("x-mq-client-id", client)
        .header("x-mq-date-time", DATE)
        .header(
            "authorization",
            format!("MQv2-HMAC-SHA1 Credential={user}, SignedHeaders=x-mq-date-time, Signature={signature}"),
        )
        .body(Full::from([&[0][..], &length, message].concat()));
        let response = self.connection.send_request(request.unwrap()).await;
        let mut body = response.unwrap().into_body();
        let mut bytes = Vec::new();

        while let Some(Ok(frame)) = body.frame().await {
            bytes.extend(frame.into_data().unwrap_or_default());
            if method == "Telemetry" {
                break;
            }
        }

        let mut rest = &bytes[..];
        let mut merged = Vec::new();
        while let Some(([_, length @ ..], after)) = rest.split_first_chunk::<5>() {
            let (message, next) = after.split_at(u32::from_be_bytes(*length) as usize);
            merged.extend(message);
            rest = next;
        }

        merged
    }
}

fn is_ok(response: &[u8]) -> bool {
    field(response, &[1, 1]).is_some_and(|mut code| decode_varint(&mut code) == Ok(OK))
}

/// The handles that the broker has issued to the gRPC client of the tenant who owns the messages.
#[derive(Default)]
struct OwnersHandles {
    receipt: String,
    transaction: String,
    recall: String,
}

/// Returns a request for each gRPC method, for this topic and group. Each entry has the method's
/// name, a flag that says whether access must be checked, and the request. The flag is `false` for
/// methods that only look up a route or announce that the client leaves. The broker serves these
/// methods for any topic or group.
fn calls(topic: &str, group: &str, handles: &OwnersHandles) -> Vec<(&'static str, bool, Vec<u8>)> {
    let both = [resource(1, group), resource(2, topic)].concat();
    let all = [integer(1, 1), text(2, "*")].concat();
    let hour = |number| nested(number, &[&integer(1, 3_600)]);
    let subscription = nested(2, &[&resource(1, topic), &nested(2, &[&all])]);
    let calls: [(_, _, &[&[u8]]); 13] = [
        ("QueryRoute", false, &[&resource(1, topic)]),
        (
            "QueryAssignment",
            false,
            &[&resource(1, topic), &resource(2, group)],
        ),
        ("Heartbeat", true, &[&resource(1, group), &integer(2, 3)]),
        ("SendMessage", true, &[&message(topic, 1, "own")]),
        (
            "ReceiveMessage",
            true,
            &[
                &resource(1, group),
                &nested(2, &[&resource(1, topic)]),
                &nested(3, &[&all]),
                &integer(4, 1),
                &hour(5),
                &nested(7, &[&integer(2, 1_000_000)]),
            ],
        ),
        (
            "ChangeInvisibleDuration",
            true,
            &[&both, &text(3, &handles.receipt), &hour(4)],
        ),
        (
            "ForwardMessageToDeadLetterQueue",
            true,
            &[&both, &text(3, &handles.receipt)],
        ),
        (
            "AckMessage",
            true,
            &[&both, &nested(3, &[&text(2, &handles.receipt)])],
        ),
        (
            "EndTransaction",
            true,
            &[
                &resource(1, topic),
                &text(2, "01"),
                &text(3, &handles.transaction),
                &integer(4, 1),
            ],
        ),
        (
            "RecallMessage",
            true,
            &[&resource(1, topic), &text(2, &handles.recall)],
        ),
        (
            "Telemetry",
            false,
            &[&nested(
                2,
                &[&integer(1, 1), &nested(5, &[&resource(1, topic)])],
            )],
        ),
        (
            "Telemetry",
            false,
            &[&nested(
                2,
                &[
                    &integer(1, 2),
                    &nested(6, &[&resource(1, group), &subscription]),
                ],
            )],
        ),
        ("NotifyClientTermination", false, &[&resource(1, group)]),
    ];
    calls
        .iter()
        .map(|(method, checks, parts)| (*method, *checks, parts.concat()))
        .collect()
}

/// A `SendMessageRequest` with a message of this type.
fn message(topic: &str, kind: u64, body: &str) -> Vec<u8> {
    let system = nested(3, &[&text(3, "01"), &integer(6, kind)]);
    nested(1, &[&resource(1, topic), &system, &text(4, body)])
}

async fn grpc_findings(
    rig: &TenantBroker,
    user: &'static str,
    handles: &OwnersHandles,
) -> BTreeSet<String> {
    let mut client = GrpcUser::connect(rig, user).await;
    let mut findings = BTreeSet::new();
    let mut state = rig.owners_state();
    for id in ["neighbour-client", GRPC_CLIENT] {
        for (topic, group) in name_pairs() {
            for (method, checks_names, request) in calls(topic, group, handles) {
                let is_named = |name: &str| {
                    request
                        .windows(name.len() + 2)
                        .any(|part| part == text(2, name))
                };
                let names_owner = OWNERS_TOPICS.into_iter().chain([GROUP]).any(is_named);
                let response = client.call(id, method, &request).await;
                let mut found = rig.changes(&mut state);
                if contains(&response, SECRET) {
                    found.push("shows".to_owned());
                }
                if is_ok(&response) && names_owner && checks_names {
                    found.push(format!("serves {topic} {group}"));
                }
                findings.extend(found.iter().map(|what| format!("{method} {what}")));
            }
        }
    }

    findings
}

async fn check_grpc(kind: AccessControl) {
    const TRANSACTION: u64 = 4;
    let rig = TenantBroker::start(kind, |_| {}).await;
    let mut owner = GrpcUser::connect(&rig, OWNER).await;
    let mut ask = async |method: &str, request: Vec<u8>, path: &[u32]| {
        let response = owner.call(GRPC_CLIENT, method, &request).await;
        let shown = String::from_utf8_lossy(&response);
        let value = field(&response, path).unwrap_or_else(|| panic!("{method}: {shown}"));
        String::from_utf8_lossy(value).into_owned()
    };

    for _ in 0..3 {
        ask("SendMessage", message(TOPIC, 1, SECRET), &[2, 2]).await;
    }
    let mut own = calls(TOPIC, GROUP, &OwnersHandles::default()).into_iter();
    let (method, _, receive) = own.find(|call| call.0 == "ReceiveMessage").unwrap();
    let handles = OwnersHandles {
        receipt: ask(method, receive, &[2, 3, 12]).await,
        transaction: ask("SendMessage", message(TOPIC, TRANSACTION, SECRET), &[2, 3]).await,
        recall: rig.recall_handle.clone(),
    };
    let findings = grpc_findings(&rig, NEIGHBOUR, &handles).await;
    assert!(findings.is_empty(), "{findings:#?}");

    let findings = grpc_findings(&rig, ADMINISTRATOR, &handles).await;
    let expected = [
        "ReceiveMessage shows",
        "SendMessage changes ledger",
        "ChangeInvisibleDuration changes leases",
        "EndTransaction changes transactions",
        "RecallMessage serves ledger shop",
    ];
    let unnoticed = Vec::from_iter(expected.iter().filter(|one| !findings.contains(**one)));
    assert!(unnoticed.is_empty(), "{unnoticed:?}");
    rig.broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_calls_of_an_account_cannot_reach_another_tenant() {
    check_grpc(AccessControl::Accounts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_calls_of_a_user_cannot_reach_another_tenant() {
    check_grpc(AccessControl::Users).await;
}

/// Checks that the neighbouring tenant cannot receive messages from these topics.
pub(super) async fn assert_nothing_is_received(rig: &TenantBroker, topics: &[&str]) {
    let mut client = GrpcUser::connect(rig, NEIGHBOUR).await;
    for topic in topics {
        let calls = calls(topic, NEIGHBOURS_GROUPS[0], &OwnersHandles::default());
        let (method, _, request) = calls
            .iter()
            .find(|call| call.0 == "ReceiveMessage")
            .unwrap();
        let response = client.call("neighbour-client", method, request).await;
        assert!(!is_ok(&response), "{topic}");
    }
}
