//! Checks, for every request code and gRPC method, that authentication comes before any expensive
//! work. A large, well-formed request without valid credentials must be refused, must start no
//! blocking job, and must cost no more than an equally long request that has no meaning.
//!
//! The *cost* of a request is the number of bytes that are allocated until its response arrives.
//! A simulation runs all of the broker's threads on the test's thread, so the cost includes them
//! all. It also includes the simulated network and periodic tasks. A request that seems too
//! expensive is therefore measured again, and its lowest cost counts.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ::grpc::message::*;
use broker::processor::NOT_SERVED;
use broker::{Broker, BrokerConfig};
use broker_core::state::{BlockingPool, SlowRequestResourcePools};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use harness::{apply, free_port, simulated_test, small_config, start_broker};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use protocol::message::sys_flag;
use protocol::namespace::NAMESPACE_FIELD;
use protocol::{FLAG_RESPONSE, RemotingCommand, request_code as code};
use remoting::sign_in_throttle;
use runtime::net::TcpStream;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;

use crate::accounts::ACCOUNTS;
use crate::counting_allocator::allocated_bytes;
use crate::every_request::{GROUP, batch_body, codes, grpc_methods, remoting_request};
use crate::grpc::poll;
use crate::users::secured;

/// The names of the request codes and gRPC methods that are deliberately served without
/// authentication. There are none, unless an administrator configures a whitelist.
const SERVED_WITHOUT_AUTHENTICATION: &[&str] = &[];

/// A request code that has no meaning.
const UNKNOWN_CODE: i32 = 30_000;
/// The length of every remoting body and gRPC message.
const BODY_BYTES: usize = 78 << 10;
/// The number of entries of a list, of terms of an expression, and of additional header fields.
const LIST_LEN: usize = 500;
/// Requests differ in their short fields, and in how the network splits them.
const TOLERANCE_BYTES: usize = 12 << 10;
const ROUNDS: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the user names that the refused clients claim: none, an unknown one, and `known_user`.
/// No client has the right secret.
fn claimed_users(known_user: &str) -> [Option<&str>; 3] {
    [None, Some("stranger"), Some(known_user)]
}

#[derive(Debug)]
struct Outcome {
    is_refused: bool,
    cost: usize,
    blocking_jobs: usize,
}

/// A broker whose threads for blocking jobs are all busy, so that a new job stays in its queue.
struct BusyBroker {
    broker: Arc<Broker>,
    grpc_port: u16,
    release: CancellationToken,
}

impl BusyBroker {
    async fn start(config: BrokerConfig) -> Self {
        const MORE_THAN_THE_THREADS: usize = 32;

        let grpc_port = free_port();
        let broker = start_broker(BrokerConfig {
            grpc_server_port: grpc_port,
            enable_namespace_v2: true,
            ..config
        })
        .await;
        let rig = Self {
            broker,
            grpc_port,
            release: CancellationToken::new(),
        };

        for pool in rig.pools() {
            for _ in 0..MORE_THAN_THE_THREADS {
                let runtime = pool.runtime().clone();
                let release = rig.release.clone();
                assert!(pool.run(move || runtime.block_on(release.cancelled())));
            }
        }
        rig
    }

    fn pools(&self) -> [&BlockingPool; 4] {
        // The pattern names every field, so that a new pool cannot be forgotten.
        let SlowRequestResourcePools {
            cold_reads,
            admin_requests,
            queue_loads,
            table_scans,
            waiting_pull_permits: _,
            shared_response_buffers: _,
        } = &self.broker.state.pools;
        [cold_reads, admin_requests, queue_loads, table_scans]
    }

    fn blocking_jobs(&self) -> usize {
        self.pools().into_iter().map(BlockingPool::tasks).sum()
    }

    /// Measures `exchange`, which sends a request and returns the error text of the response.
    async fn measure(&self, exchange: impl Future<Output = String>) -> Outcome {
        let jobs_before = self.blocking_jobs();
        let bytes_before = allocated_bytes();
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
        let cost = allocated_bytes() - bytes_before;

        // Without this pause, the broker would delay its responses to further failed sign-ins.
        tokio::time::sleep(sign_in_throttle::INTERVAL).await;

        // The error text says that the request is not signed, or that its signature is wrong.
        Outcome {
            is_refused: response.is_ok_and(|error_text| error_text.contains("sign")),
            cost,
            blocking_jobs: self.blocking_jobs() - jobs_before,
        }
    }

    async fn measure_frames(&self, frames: &[u8]) -> Outcome {
        let address = self.broker.state.node.listen_address();
        self.measure(exchange_frames(address, frames)).await
    }

    async fn stop(self) {
        self.release.cancel();
        self.broker.shutdown().await;
    }
}

/// Compares requests with a meaningless request, and collects those that break the rule.
#[derive(Default)]
struct Comparison {
    max_cost: usize,
    measurement_count: usize,
    violations: Vec<String>,
}

impl Comparison {
    /// Measures the meaningless request with which the next requests are compared. Work that is
    /// done for all requests raises its cost too, so that cost must not exceed `reading_cost`.
    async fn set_baseline(
        &mut self,
        name: &str,
        reading_cost: usize,
        mut measure: impl AsyncFnMut() -> Outcome,
    ) {
        let mut lowest_cost = usize::MAX;
        for _ in 0..ROUNDS {
            let outcome = measure().await;
            assert!(outcome.is_refused, "{name}: {outcome:?}");
            lowest_cost = lowest_cost.min(outcome.cost);
        }

        if lowest_cost > reading_cost {
            let violation = format!("{name}: {lowest_cost} bytes instead of {reading_cost}");
            self.violations.push(violation);
        }
        self.max_cost = lowest_cost + TOLERANCE_BYTES;
    }

    /// Checks one request. `measure` gets a number that was not used before, so that it can build a
    /// request that no cache knows.
    async fn check(&mut self, name: &str, mut measure: impl AsyncFnMut(usize) -> Outcome) {
        for round in 1..=ROUNDS {
            self.measurement_count += 1;
            let outcome = measure(self.measurement_count).await;
            let is_refused_at_once = outcome.is_refused && outcome.blocking_jobs == 0;
            if is_refused_at_once && outcome.cost <= self.max_cost {
                return;
            }

            if !is_refused_at_once || round == ROUNDS {
                let max_cost = self.max_cost;
                let violation = format!("{name}: {outcome:?}, and the limit is {max_cost} bytes");
                return self.violations.push(violation);
            }
        }
    }
}

fn names() -> impl Iterator<Item = String> {
    (0..LIST_LEN).map(|index| format!("name-{index:03}"))
}

/// A long SQL92 expression. Its length does not depend on `serial`.
fn sql_expression(serial: usize) -> String {
    let terms = (0..LIST_LEN).map(|index| format!("a = '{serial:05}-{index:03}'"));
    Vec::from_iter(terms).join(" OR ")
}

/// Gives each outermost list in `value` [`LIST_LEN`] entries, and replaces each filter expression.
fn enlarge(value: &mut Value, expression: &str) {
    match value {
        Value::Array(entries) => *entries = vec![entries[0].clone(); LIST_LEN],
        Value::Object(members) => {
            for (name, member) in members {
                if name == "subString" {
                    *member = expression.into();
                }
                enlarge(member, expression);
            }
        }
        _ => {}
    }
}

fn has_single_message(request_code: i32) -> bool {
    matches!(
        request_code,
        code::SEND_MESSAGE
            | code::SEND_MESSAGE_V2
            | code::SEND_REPLY_MESSAGE
            | code::SEND_REPLY_MESSAGE_V2
    )
}

/// Returns a body of [`BODY_BYTES`] bytes, in the format that the handler of `request` expects.
fn large_body(request: &RemotingCommand, expression: &str) -> Vec<u8> {
    let mut body = match request.code {
        code::SEND_BATCH_MESSAGE => batch_body(BODY_BYTES / batch_body(1).len()),
        request_code if has_single_message(request_code) => {
            let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&vec![b'a'; 2 * BODY_BYTES]).unwrap();
            encoder.finish().unwrap()
        }
        _ => {
            let mut value = serde_json::from_slice(&request.body)
                .unwrap_or_else(|_| json!({"topicList": ["T"]}));
            enlarge(&mut value, expression);
            serde_json::to_vec(&value).unwrap()
        }
    };

    assert!(body.len() <= BODY_BYTES, "{}", code::name(request.code));
    body.resize(BODY_BYTES, b' ');
    body
}

/// Gives `request` a large body, a namespace, long header fields and many header fields.
fn large_request(mut request: RemotingCommand, serial: usize) -> RemotingCommand {
    let expression = sql_expression(serial);
    request.body = large_body(&request, &expression).into();
    for name in names() {
        request = request.with_ext(name, "value");
    }

    // The V2 header of a message calls its system flags `f`, and its properties `i`.
    if has_single_message(request.code) {
        let flags = sys_flag::COMPRESSED.to_string();
        request = request.with_ext("sysFlag", &flags).with_ext("f", &flags);
    }

    let properties: String = names().map(|name| name + "\u{1}v\u{2}").collect();
    request
        .with_ext(NAMESPACE_FIELD, "space")
        .with_ext("expressionType", "SQL92")
        .with_ext("subscription", &expression)
        .with_ext("expType", "SQL92")
        .with_ext("exp", &expression)
        .with_ext("topicList", Vec::from_iter(names()).join(";"))
        .with_ext("properties", &properties)
        .with_ext("i", &properties)
}

/// A request of the same size as a [`large_request`], whose code, values and body have no meaning.
fn meaningless_request() -> RemotingCommand {
    let mut request = large_request(RemotingCommand::request(UNKNOWN_CODE), 0);
    for value in request.ext_fields.values_mut() {
        *value = value.replace(|c: char| !c.is_control(), "x");
    }
    request.with_body(vec![b'x'; BODY_BYTES])
}

/// Encodes `request`. If it has a `user`, it gets a wrong signature.
fn frame_of(mut request: RemotingCommand, user: Option<&str>) -> Vec<u8> {
    if let Some(user) = user {
        request = request
            .with_ext("AccessKey", user)
            .with_ext("Signature", "AAAAAAAAAAAAAAAAAAAAAAAAAAA=");
    }
    request.to_frame().into()
}

/// Sends `frames` over a new connection, and returns the remark of the first response.
async fn exchange_frames(address: SocketAddr, frames: &[u8]) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(frames).await.unwrap();

    let length = socket.read_u32().await.unwrap();
    let mut frame = vec![0; length as usize];
    socket.read_exact(&mut frame).await.unwrap();
    let response = RemotingCommand::decode(&frame).unwrap();
    response.remark.unwrap_or_default()
}

async fn check_remoting(rig: &BusyBroker, comparison: &mut Comparison, user: Option<&str>) {
    // The network and the read buffer each hold one copy of the frame. The signature check lists
    // the header's fields, and copies their values.
    let baseline = frame_of(meaningless_request(), user);
    let header_bytes = baseline.len() - BODY_BYTES;
    let reading_cost = 2 * baseline.len() + 3 * header_bytes;
    let measure_baseline = async || rig.measure_frames(&baseline).await;
    comparison
        .set_baseline(
            &format!("any code from {user:?}"),
            reading_cost,
            measure_baseline,
        )
        .await;

    let served = codes().into_iter().map(|code| remoting_request(code, "T"));
    let unserved = NOT_SERVED
        .iter()
        .map(|(code, _)| RemotingCommand::request(*code));
    for request in served.chain(unserved) {
        let name = code::name(request.code);
        if SERVED_WITHOUT_AUTHENTICATION.contains(&name) {
            continue;
        }
        let measure = async |serial| {
            let frame = frame_of(large_request(request.clone(), serial), user);
            rig.measure_frames(&frame).await
        };
        comparison
            .check(&format!("{name} from {user:?}"), measure)
            .await;
    }

    // A response has no signature, and gets no answer. So a short request follows it.
    let mut response = meaningless_request();
    response.flag |= FLAG_RESPONSE;
    let short_request = RemotingCommand::request(UNKNOWN_CODE);
    let frames = [frame_of(response, None), frame_of(short_request, user)].concat();
    let measure = async |_| rig.measure_frames(&frames).await;
    comparison.check("an unrequested response", measure).await;
}

/// Returns a large request for a gRPC method, as a protobuf message.
fn large_message(method: &str, serial: usize) -> Vec<u8> {
    let topic = Some(Resource::named("T"));
    let group = Some(Resource::named(GROUP));
    let filter_expression = Some(FilterExpression {
        kind: filter::SQL,
        expression: sql_expression(serial),
    });

    match method {
        "SendMessage" => {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(&[b'a'; 4 << 10]).unwrap();
            let body = Bytes::from(encoder.finish().unwrap());
            let message = |message_id| Message {
                topic: topic.clone(),
                system_properties: Some(SystemProperties {
                    message_id,
                    body_encoding: encoding::GZIP,
                    ..SystemProperties::default()
                }),
                body: body.clone(),
                ..Message::default()
            };
            let messages = names().map(message).collect();
            SendMessageRequest { messages }.encode_to_vec()
        }
        "ReceiveMessage" => ReceiveMessageRequest {
            filter_expression,
            ..poll(GROUP, "T")
        }
        .encode_to_vec(),
        "AckMessage" => {
            let entry = |message_id| AckMessageEntry {
                message_id,
                ..AckMessageEntry::default()
            };
            AckMessageRequest {
                topic,
                group,
                entries: names().map(entry).collect(),
            }
            .encode_to_vec()
        }
        "SyncLiteSubscription" => SyncLiteSubscriptionRequest {
            topic,
            group,
            lite_topic_set: names().collect(),
            ..SyncLiteSubscriptionRequest::default()
        }
        .encode_to_vec(),
        "Telemetry" => {
            let entry = |name| SubscriptionEntry {
                topic: Some(Resource::named(name)),
                expression: None,
            };
            let mut subscriptions: Vec<_> = names().map(entry).collect();
            subscriptions[0].expression = filter_expression;
            let settings = Settings {
                client_type: Some(client_type::SIMPLE_CONSUMER),
                subscription: Some(Subscription {
                    group,
                    subscriptions,
                    ..Subscription::default()
                }),
                ..Settings::default()
            };
            TelemetryCommand {
                settings: Some(settings),
                ..TelemetryCommand::default()
            }
            .encode_to_vec()
        }
        // The first field of every other request is a topic or a group, as in a heartbeat.
        _ => HeartbeatRequest {
            group: Some(Resource::named("a".repeat(BODY_BYTES / 2))),
            ..HeartbeatRequest::default()
        }
        .encode_to_vec(),
    }
}

/// Builds a call whose message is padded to about [`BODY_BYTES`] bytes. If the call has a `user`,
/// it gets a wrong signature.
fn call_of(method: &str, mut message: Vec<u8>, user: Option<&str>) -> hyper::Request<Full<Bytes>> {
    const UNKNOWN_FIELD: u32 = 1_000;
    const UNCOMPRESSED: u8 = 0;

    let padding = vec![0; BODY_BYTES - message.len()];
    prost::encoding::bytes::encode(UNKNOWN_FIELD, &padding, &mut message);
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = [&[UNCOMPRESSED], &length[..], &message].concat();

    let uri = format!("http://127.0.0.1/apache.rocketmq.v2.MessagingService/{method}");
    let mut call = hyper::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("x-mq-client-id", "client")
        .header("x-mq-namespace", "space");
    if let Some(user) = user {
        let signature = "0".repeat(40);
        let authorization = format!(
            "MQv2-HMAC-SHA1 Credential={user}, SignedHeaders=x-mq-date-time, Signature={signature}"
        );
        call = call
            .header("x-mq-date-time", "20261223T120000Z")
            .header("authorization", authorization);
    }
    call.body(Full::new(body.into())).unwrap()
}

/// Makes a call, and returns the error text of its response.
async fn exchange_call(
    mut channel: SendRequest<Full<Bytes>>,
    call: hyper::Request<Full<Bytes>>,
) -> String {
    const MESSAGE_PREFIX_BYTES: usize = 5;

    let response = channel.send_request(call).await.unwrap();
    if let Some(error_text) = response.headers().get("grpc-message") {
        return error_text.to_str().unwrap().to_owned();
    }

    // Every response begins with a status, as that of a heartbeat does.
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let message = HeartbeatResponse::decode(&body[MESSAGE_PREFIX_BYTES..]).unwrap();
    message.status.unwrap().message
}

async fn check_grpc(rig: &BusyBroker, comparison: &mut Comparison, user: Option<&str>) {
    let address = SocketAddr::from(([127, 0, 0, 1], rig.grpc_port));
    let socket = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (channel, connection) = http2::handshake(TokioExecutor::new(), socket)
        .await
        .unwrap();
    runtime::task::spawn(connection);

    let measure_call = async |method: &str, message| {
        let call = call_of(method, message, user);
        rig.measure(exchange_call(channel.clone(), call)).await
    };

    // The network and the buffers of HTTP/2 allocate almost four times the size of the message. A
    // further copy would exceed this limit.
    let reading_cost = 4 * BODY_BYTES + TOLERANCE_BYTES;
    let measure_baseline = async || measure_call("Unknown", Vec::new()).await;
    comparison
        .set_baseline(
            &format!("any method from {user:?}"),
            reading_cost,
            measure_baseline,
        )
        .await;

    for method in grpc_methods() {
        if SERVED_WITHOUT_AUTHENTICATION.contains(&method) {
            continue;
        }
        let measure = async |serial| measure_call(method, large_message(method, serial)).await;
        comparison
            .check(&format!("{method} from {user:?}"), measure)
            .await;
    }
}

/// Checks both protocols on a broker with `config`, which has an account for `known_user`.
async fn check_all_requests(config: BrokerConfig, known_user: &str) {
    let rig = BusyBroker::start(config).await;
    let mut comparison = Comparison::default();
    for user in claimed_users(known_user) {
        check_remoting(&rig, &mut comparison, user).await;
        check_grpc(&rig, &mut comparison, user).await;
    }
    rig.stop().await;

    let violations = comparison.violations;
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[apply(simulated_test!)]
async fn users_are_authenticated_before_any_expensive_work() {
    let directory = tempfile::tempdir().unwrap();
    check_all_requests(secured(small_config(directory.path())), "root").await;
}

#[apply(simulated_test!)]
async fn plain_acl_accounts_are_authenticated_before_any_expensive_work() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("plain_acl.yml"), ACCOUNTS).unwrap();
    let config = BrokerConfig {
        acl_enable: true,
        acl_config_path: directory.path().to_string_lossy().into_owned(),
        ..small_config(&directory.path().join("store"))
    };
    check_all_requests(config, "administrator").await;
}
