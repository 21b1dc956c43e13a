//! A name server and a broker get invalid input. They must close the connection or reject the
//! request with a remark, and continue to serve other clients.

use std::net::SocketAddr;

use harness::{TIMEOUT, TestCluster};
use protocol::{RemotingCommand, SerializeType, request_code, response_code};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.unwrap()
}

/// Checks that the server closes the connection without a response.
async fn expect_closed(stream: &mut TcpStream, what: &str) {
    let mut rest = Vec::new();
    let read = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut rest)).await;
    // A connection reset also counts as closed. It occurs if the server closes the connection
    // before it has read all input.
    match read.unwrap_or_else(|_| panic!("{what}: the connection stays open")) {
        Ok(_) => assert!(rest.is_empty(), "{what}: answered {rest:?}"),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{what}"),
    }
}

async fn read_response(stream: &mut TcpStream) -> RemotingCommand {
    let read = async {
        let length = stream.read_u32().await.unwrap() as usize;
        let mut frame = vec![0; length];
        stream.read_exact(&mut frame).await.unwrap();
        RemotingCommand::decode(&frame).unwrap()
    };
    tokio::time::timeout(TIMEOUT, read).await.unwrap()
}

fn frame(kind: u8, header_length: u32, rest: &[u8]) -> Vec<u8> {
    let mut bytes = (4 + rest.len() as u32).to_be_bytes().to_vec();
    bytes.extend_from_slice(&(u32::from(kind) << 24 | header_length).to_be_bytes());
    bytes.extend_from_slice(rest);
    bytes
}

async fn assert_serving(rig: &TestCluster) {
    assert_eq!(
        rig.admin
            .cluster_info()
            .await
            .unwrap()
            .broker_addr_table
            .len(),
        1
    );
    rig.admin
        .broker_runtime_info(&rig.broker_address())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_frames_close_only_their_own_connection() {
    let rig = TestCluster::start().await;
    let http = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec();
    let cases = [
        ("garbage", b"\xff\xff\xff\xffgarbage".to_vec()),
        ("an HTTP request", http),
        (
            "a length beyond 16 MiB",
            (16u32 * 1024 * 1024 + 1).to_be_bytes().to_vec(),
        ),
        ("a length of zero", vec![0; 4]),
        ("a header longer than its frame", frame(0, 1 << 20, b"{}")),
        ("an unknown serialization", frame(7, 2, b"{}")),
        ("a header that is no JSON", frame(0, 4, b"code")),
        ("a header cut short", frame(0, 9, b"{\"code\":1")),
        ("a binary header cut short", frame(1, 5, &[0, 10, 0, 1, 2])),
        (
            "a binary header whose fields overrun it",
            frame(
                1,
                21,
                &[
                    0, 105, 0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff, 0, 0, 0, 0,
                ],
            ),
        ),
    ];

    for address in [
        rig.name_server.address(),
        rig.broker.state.node.listen_address(),
    ] {
        let mut bystander = connect(address).await;
        for (what, bytes) in &cases {
            let mut stream = connect(address).await;
            stream.write_all(bytes).await.unwrap();
            expect_closed(&mut stream, what).await;
        }
        bystander
            .write_all(&RemotingCommand::request(9999).to_frame())
            .await
            .unwrap();
        assert_eq!(
            read_response(&mut bystander).await.code,
            response_code::REQUEST_CODE_NOT_SUPPORTED
        );
    }

    assert_serving(&rig).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_are_rejected_with_a_remark() {
    let rig = TestCluster::start().await;
    let broker = rig.broker_address();
    let name_server = rig.name_server.address().to_string();
    for address in [&broker, &name_server] {
        for serialize_type in [SerializeType::Json, SerializeType::RocketMq] {
            let mut request = RemotingCommand::request(9999).with_body(&b"body"[..]);
            request.serialize_type = serialize_type;
            let response = rig.client.invoke(address, request, TIMEOUT).await.unwrap();
            assert_eq!(response.code, response_code::REQUEST_CODE_NOT_SUPPORTED);
            assert_eq!(response.remark.unwrap(), " request type 9999 not supported");
        }
    }

    // Requests without header fields, with a field of the wrong type, or with an unexpected body.
    for (address, codes) in [
        (
            &broker,
            &[
                request_code::SEND_MESSAGE,
                request_code::SEND_MESSAGE_V2,
                request_code::SEND_BATCH_MESSAGE,
                request_code::PULL_MESSAGE,
                request_code::QUERY_MESSAGE,
                request_code::VIEW_MESSAGE_BY_ID,
                request_code::HEART_BEAT,
                request_code::GET_CONSUMER_LIST_BY_GROUP,
                request_code::QUERY_CONSUMER_OFFSET,
                request_code::UPDATE_CONSUMER_OFFSET,
                request_code::SEARCH_OFFSET_BY_TIMESTAMP,
                request_code::GET_MAX_OFFSET,
                request_code::GET_MIN_OFFSET,
                request_code::LOCK_BATCH_MQ,
                request_code::CONSUMER_SEND_MSG_BACK,
                request_code::UPDATE_AND_CREATE_TOPIC,
                request_code::DELETE_TOPIC_IN_BROKER,
                request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
                request_code::GET_CONSUME_STATS,
                request_code::INVOKE_BROKER_TO_RESET_OFFSET,
                request_code::QUERY_CONSUME_QUEUE,
                request_code::VIEW_BROKER_STATS_DATA,
            ][..],
        ),
        (
            &name_server,
            &[
                request_code::REGISTER_BROKER,
                request_code::GET_ROUTEINFO_BY_TOPIC,
                request_code::PUT_KV_CONFIG,
            ],
        ),
    ] {
        for &code in codes {
            for body in [&b""[..], b"{\"clientID\":[[[", b"\xff\xfe\xfd"] {
                let request = RemotingCommand::request(code)
                    .with_ext("queueId", "many")
                    .with_ext("e", "many")
                    .with_body(body);
                let response = rig.client.invoke(address, request, TIMEOUT).await.unwrap();
                assert_ne!(
                    response.code,
                    response_code::SUCCESS,
                    "{}",
                    request_code::name(code)
                );
                assert!(
                    response.remark.is_some_and(|remark| !remark.is_empty()),
                    "{} is refused without a text",
                    request_code::name(code)
                );
            }
        }
    }

    assert_serving(&rig).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
async fn incomplete_frames_allocate_only_the_bytes_received() {
    let name = "bad_input::incomplete_frames_allocate_only_the_bytes_received";
    harness::run_in_child_process(name, hold_incomplete_frames()).await;
}

async fn hold_incomplete_frames() {
    let rig = TestCluster::start().await;
    let mut held = Vec::new();
    let before = allocated_bytes();

    // Open 200 connections that each announce a frame of 16 MiB but send only a few bytes. If the
    // servers reserved memory for the announced frames, they would need 3 GiB.
    for _ in 0..100 {
        for address in [
            rig.name_server.address(),
            rig.broker.state.node.listen_address(),
        ] {
            let mut stream = connect(address).await;
            stream
                .write_all(&(16u32 * 1024 * 1024).to_be_bytes())
                .await
                .unwrap();
            stream.write_all(&[0, 0, 0, 200, b'{']).await.unwrap();
            held.push(stream);
        }
    }

    assert_serving(&rig).await;
    let grown = allocated_bytes().saturating_sub(before);
    assert!(
        grown < 256 * 1024 * 1024,
        "{grown} bytes for frames that hardly began"
    );

    drop(held);
    assert_serving(&rig).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_with_an_incomplete_last_message_is_refused() {
    let rig = TestCluster::start().await;
    let request = RemotingCommand::request(request_code::SEND_BATCH_MESSAGE)
        .with_ext("a", "PG")
        .with_ext("b", "BadBatch")
        .with_ext("c", "TBW102")
        .with_ext("d", "4")
        .with_ext("e", "0")
        .with_ext("f", "0")
        .with_ext("g", "0")
        .with_ext("h", "0")
        .with_ext("m", "true")
        .with_body(
            &[
                0u8, 0, 0, 30, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 99, 1, 2, 3,
            ][..],
        );
    assert_ne!(
        rig.invoke_broker(request).await.code,
        response_code::SUCCESS
    );
    assert_serving(&rig).await;
    rig.stop().await;
}

/// Returns the number of allocated bytes. Unlike the resident size, it includes memory that is
/// reserved but not yet written.
fn allocated_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmData:"))
        .unwrap();
    let kib: usize = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib * 1024
}
