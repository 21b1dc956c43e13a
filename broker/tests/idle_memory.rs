//! Checks the memory that an idle connection still holds from its earlier requests. That memory
//! must be small, or be charged to the memory budget.
//!
//! This program has one test, because it measures the heap of the whole process.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

use std::alloc::System;

use config::key::RedactedString;
use harness::{TIMEOUT, TestBroker, pull_request, request, send_request};
use protocol::message::{BatchMessage, push_batch_message};
use protocol::{RemotingCommand, request_code as code};
use remoting::Credentials;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const CONNECTIONS: usize = 8;
/// The size to which the test enlarges one field of a request, in bytes.
const LARGE_BYTES: usize = 128 << 10;

fn uncounted_bytes(rig: &TestBroker) -> usize {
    let pools = rig.broker.state.node.memory.pools();
    let counted: usize = pools.iter().map(|(_, pool)| pool.used()).sum();
    let heap = ALLOCATOR.stats();
    heap.bytes_allocated
        .saturating_sub(heap.bytes_deallocated + counted)
}

fn signed_frame(user: &str, mut request: RemotingCommand) -> Vec<u8> {
    let credentials = Credentials {
        access_key: user.to_owned(),
        secret_key: "password".to_owned(),
        security_token: None,
    };
    credentials.sign(&mut request);
    request.to_frame().to_vec()
}

/// Sends a frame and reads the response. Unlike a real client, this function keeps no buffer.
async fn invoke(stream: &mut TcpStream, frame: &[u8]) -> RemotingCommand {
    stream.write_all(frame).await.unwrap();
    let length = tokio::time::timeout(TIMEOUT, stream.read_u32()).await;
    let mut response = vec![0; length.unwrap().unwrap() as usize];
    stream.read_exact(&mut response).await.unwrap();
    RemotingCommand::decode(&response).unwrap()
}

/// Returns common requests in several variants, each with one field enlarged. Also returns a large
/// batch send.
fn large_requests() -> Vec<(String, RemotingCommand)> {
    let queue = [("consumerGroup", "G"), ("topic", "T"), ("queueId", "0")];
    let pop = [
        ("maxMsgNums", "1"),
        ("invisibleTime", "600000"),
        ("pollTime", "0"),
        ("bornTime", "0"),
        ("initMode", "0"),
        ("exp", "*"),
        ("attemptId", "a"),
    ];

    let mut requests = Vec::new();
    for usual in [
        send_request("T", 0, 1, "colour\u{1}red", b"x"),
        pull_request("G", "T", 0, 0, "a", 0),
        request(code::POP_MESSAGE, &[&queue[..], &pop].concat()),
        request(code::QUERY_CONSUMER_OFFSET, &queue),
        request(code::UPDATE_CONSUMER_OFFSET, &queue).with_ext("commitOffset", "0"),
    ] {
        let fields = usual.ext_fields.iter();
        for (name, value) in fields.filter(|(_, value)| value.parse::<i64>().is_err()) {
            let large = usual
                .clone()
                .with_ext(name, value.clone() + &"x".repeat(LARGE_BYTES));
            requests.push((format!("{name} of request {}", usual.code), large));
        }
    }

    let properties = format!("colour\u{1}{}", "x".repeat(1_000));
    let message = BatchMessage {
        flag: 0,
        body: b"x",
        properties: properties.as_bytes(),
    };
    let mut body = Vec::new();

    while body.len() < 3 * LARGE_BYTES {
        push_batch_message(&mut body, &message).unwrap();
    }
    let batch = send_request("T", 0, 1, "", &body).with_ext("m", "true");
    requests.push(("a batch".to_owned(), batch));
    requests
}

#[tokio::test]
async fn an_idle_connection_keeps_nothing_large_outside_the_budget() {
    let rig = TestBroker::start_with(|config| {
        let root = r#"{"username":"root","password":"password"}"#;
        config.init_authentication_user = RedactedString(root.to_owned());
        config.authentication_enabled = true;
        config.authorization_enabled = true;
    })
    .await;
    let connect = async || {
        let address = rig.broker.state.node.listen_address();
        TcpStream::connect(address).await.unwrap()
    };
    let mut admin = connect().await;
    let policy = r#"{"policies":[{"entries":[
        {"resource":"Topic:T*","actions":["Pub","Sub"],"decision":"Allow"},
        {"resource":"Group:G*","actions":["Sub"],"decision":"Allow"}]}]}"#;
    for request in [
        request(code::AUTH_CREATE_USER, &[("username", "shop")])
            .with_body(r#"{"username":"shop","password":"password"}"#),
        request(code::AUTH_CREATE_ACL, &[("subject", "User:shop")]).with_body(policy),
        send_request("T", 0, 1, "", b"x"),
        pull_request("G", "T", 0, 0, "*", 0),
    ] {
        let response = invoke(&mut admin, &signed_frame("root", request)).await;
        assert!(response.is_success(), "{response:?}");
    }
    let sign_in = signed_frame("shop", send_request("T", 0, 1, "", b"x"));

    let mut faults = Vec::new();
    for (part, request) in large_requests() {
        let frame = signed_frame("shop", request);
        let before = uncounted_bytes(&rig);
        let mut streams = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut stream = connect().await;
            assert!(invoke(&mut stream, &sign_in).await.is_success());
            invoke(&mut stream, &frame).await;
            streams.push(stream);
        }

        let idle = uncounted_bytes(&rig);
        for mut stream in streams {
            stream.shutdown().await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        }

        // The heap also grows because stored messages stay in the tail cache. To exclude that
        // growth, count only the memory that was freed when the connections closed.
        let kept = idle.saturating_sub(before.max(uncounted_bytes(&rig))) / CONNECTIONS;
        println!("{part}: {kept} bytes for each connection");
        if kept > LARGE_BYTES / 2 {
            faults.push(part);
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
    rig.stop().await;
}
