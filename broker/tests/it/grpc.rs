//! Tests with gRPC clients (5.x). The test client makes the same calls as the published clients.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ::grpc::code;
use ::grpc::message::*;
use admin::AdminClient;
use broker::BrokerConfig;
use broker_core::metadata::topic::LEASE_TOPIC;
use config::listeners::{ExternalListener, ExternalListeners};
use futures::channel::mpsc;
use harness::{
    AdjustableClock, TestBroker, eventually, free_port, name_server, small_config, start_broker,
};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::http;
use hyper_util::rt::{TokioExecutor, TokioIo};
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::constants::EXTERNAL_ADDRESSES;
use protocol::{RemotingCommand, request_code, response_code};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic_prost::ProstCodec;

use crate::accounts;

mod busy_producers;
mod forwarding;
mod listeners;
mod lite;
mod memory;
mod namespaces;
mod open_calls;
mod owners;
mod proxy_protocol;
mod resending;
mod retries;
mod routes;
mod shared_service;
mod sign_ins;
mod start_lines;
mod status_codes;
mod traces;

#[derive(Clone)]
struct Http2Channel(SendRequest<Body>);

impl GrpcService<Body> for Http2Channel {
    type ResponseBody = Incoming;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = hyper::Result<http::Response<Incoming>>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

/// A gRPC client, which sends its client id with every call.
pub(crate) struct GrpcTestClient {
    channel: Http2Channel,
    id: &'static str,
    /// Values of `x-mq-language` and `x-mq-client-version`.
    user_agent: (&'static str, &'static str),
    /// Value of `x-mq-namespace`.
    namespace: &'static str,
    /// Values of `x-mq-date-time` and `authorization`.
    signed: Option<(&'static str, String)>,
    /// Value of `grpc-timeout`.
    pub(crate) timeout: Option<Duration>,
}

type TelemetryStream = tonic::Streaming<TelemetryCommand>;

impl GrpcTestClient {
    pub(crate) async fn connect(port: u16, id: &'static str) -> Self {
        let stream = runtime::net::TcpStream::connect(([127, 0, 0, 1], port).into())
            .await
            .unwrap();
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
        runtime::task::spawn(connection);
        Self {
            channel: Http2Channel(sender),
            id,
            user_agent: ("GO", "5.1.4"),
            namespace: "",
            signed: None,
            timeout: None,
        }
    }

    /// Makes the client sign its calls as `user`, with the password `secret-1`.
    pub(crate) fn signed_as(self, user: &str) -> Self {
        let signed = signed(DATE, user);
        Self { signed, ..self }
    }

    async fn grpc(&self) -> Grpc<Http2Channel> {
        let origin = http::Uri::from_static("http://127.0.0.1");
        let mut grpc =
            Grpc::with_origin(self.channel.clone(), origin).max_decoding_message_size(usize::MAX);
        grpc.ready().await.unwrap();
        grpc
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(timeout) = self.timeout {
            request.set_timeout(timeout);
        }
        let headers = request.metadata_mut();
        headers.insert("x-mq-client-id", self.id.parse().unwrap());
        let (language, version) = self.user_agent;
        headers.insert("x-mq-language", language.parse().unwrap());
        headers.insert("x-mq-client-version", version.parse().unwrap());
        headers.insert("x-mq-namespace", self.namespace.parse().unwrap());
        if let Some((date, authorization)) = &self.signed {
            headers.insert("x-mq-date-time", date.parse().unwrap());
            headers.insert("authorization", authorization.parse().unwrap());
        }
        request
    }

    pub(crate) async fn call<Q, A>(&self, method: &str, message: Q) -> A
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.try_call(method, message).await.unwrap()
    }

    pub(crate) async fn try_call<Q, A>(&self, method: &str, message: Q) -> tonic::Result<A>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let mut grpc = self.grpc().await;
        let codec = ProstCodec::default();
        let response = grpc.unary(self.request(message), path(method), codec).await;
        response.map(tonic::Response::into_inner)
    }

    pub(crate) async fn receive(
        &self,
        request: ReceiveMessageRequest,
    ) -> Result<Vec<Message>, i32> {
        let mut grpc = self.grpc().await;
        let codec = ProstCodec::<ReceiveMessageRequest, ReceiveMessageResponse>::default();
        let response = grpc.server_streaming(self.request(request), path("ReceiveMessage"), codec);
        let mut responses = response.await.unwrap().into_inner();
        let status = responses.message().await.unwrap().unwrap().status.unwrap();
        if status.code != code::OK {
            return Err(status.code);
        }
        let mut all = Vec::new();
        while let Some(response) = responses.message().await.unwrap() {
            all.extend(response.message);
        }
        Ok(all)
    }

    /// Opens the stream for commands, sends the client's settings, and waits for the broker's
    /// response.
    pub(crate) async fn start(
        &self,
        settings: Settings,
    ) -> (
        mpsc::UnboundedSender<TelemetryCommand>,
        TelemetryStream,
        Settings,
    ) {
        self.try_start(settings).await.unwrap()
    }

    pub(crate) async fn try_start(
        &self,
        settings: Settings,
    ) -> tonic::Result<(
        mpsc::UnboundedSender<TelemetryCommand>,
        TelemetryStream,
        Settings,
    )> {
        let mut grpc = self.grpc().await;
        let (reports, stream) = mpsc::unbounded();
        let report = TelemetryCommand {
            settings: Some(settings),
            ..TelemetryCommand::default()
        };
        reports.unbounded_send(report).unwrap();
        let codec = ProstCodec::default();
        let response = grpc.streaming(self.request(stream), path("Telemetry"), codec);
        let mut commands: TelemetryStream = response.await?.into_inner();
        let first = commands.message().await?.unwrap();
        let Some(reply) = first.settings else {
            return Err(tonic::Status::unknown(format!("{:?}", first.status)));
        };
        Ok((reports, commands, reply))
    }

    pub(crate) async fn send(
        &self,
        topic: &str,
        body: &str,
        system: SystemProperties,
    ) -> SendResultEntry {
        let message = Message {
            topic: Some(Resource::named(topic)),
            system_properties: Some(SystemProperties {
                message_id: format!("01{body}"),
                ..system
            }),
            body: body.to_owned().into(),
            ..Message::default()
        };
        let request = SendMessageRequest {
            messages: vec![message],
        };
        let response: SendMessageResponse = self.call("SendMessage", request).await;
        response.entries.into_iter().next().unwrap()
    }

    async fn acknowledge(&self, group: &str, topic: &str, message: &Message) -> i32 {
        let request = AckMessageRequest {
            group: Some(Resource::named(group)),
            topic: Some(Resource::named(topic)),
            entries: vec![AckMessageEntry {
                receipt_handle: handle(message),
                message_id: message.system_properties.clone().unwrap().message_id,
                ..AckMessageEntry::default()
            }],
        };
        let response: AckMessageResponse = self.call("AckMessage", request).await;
        response.status.unwrap().code
    }
}

const DATE: &str = "20261223T120000Z";

/// Returns the headers of a signed call. The signature is the HMAC-SHA1 of [`DATE`], with the
/// password `secret-1` as the key.
fn signed(date: &'static str, user: &str) -> Option<(&'static str, String)> {
    let signature = "63706562701C078B8FB0404526A5E5AD2900167C";
    let text = format!(
        "MQv2-HMAC-SHA1 Credential={user}, SignedHeaders=x-mq-date-time, Signature={signature}"
    );
    Some((date, text))
}

fn path(method: &str) -> http::uri::PathAndQuery {
    let path = format!("/apache.rocketmq.v2.MessagingService/{method}");
    path.parse().unwrap()
}

fn handle(message: &Message) -> String {
    let system = message.system_properties.as_ref().unwrap();
    system.receipt_handle.clone().unwrap()
}

fn attempt(message: &Message) -> i32 {
    let system = message.system_properties.as_ref().unwrap();
    system.delivery_attempt.unwrap()
}

fn seconds(seconds: u64) -> Option<::grpc::message::Duration> {
    Some(Duration::from_secs(seconds).into())
}

pub(crate) fn poll(group: &str, topic: &str) -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        group: Some(Resource::named(group)),
        message_queue: Some(MessageQueue {
            topic: Some(Resource::named(topic)),
            id: 0,
            ..MessageQueue::default()
        }),
        batch_size: 32,
        invisible_duration: seconds(30),
        long_polling_timeout: seconds(20),
        ..ReceiveMessageRequest::default()
    }
}

fn producer(topic: &str) -> Settings {
    Settings {
        client_type: Some(client_type::PRODUCER),
        publishing: Some(Publishing {
            topics: vec![Resource::named(topic)],
            ..Publishing::default()
        }),
        ..Settings::default()
    }
}

fn push_consumer(group: &str) -> Settings {
    Settings {
        client_type: Some(client_type::PUSH_CONSUMER),
        subscription: Some(Subscription {
            group: Some(Resource::named(group)),
            ..Subscription::default()
        }),
        ..Settings::default()
    }
}

async fn rig(clock: &Arc<AdjustableClock>) -> (TestBroker, u16) {
    let port = free_port();
    let rig = TestBroker::builder()
        .clock(Arc::clone(clock))
        .config(|config| {
            config.grpc_server_port = port;
            config.transaction_check_interval = 100;
            config.transaction_time_out = 0;
        })
        .start()
        .await;

    for (topic, kind, queues) in [
        ("T", "NORMAL", "2"),
        ("F", "FIFO", "2"),
        ("X", "TRANSACTION", "2"),
        ("P", "PRIORITY", "3"),
    ] {
        let attributes = format!("+message.type={kind}");
        let fields = [
            ("topic", topic),
            ("readQueueNums", queues),
            ("writeQueueNums", queues),
            ("perm", "6"),
            ("defaultTopic", "TBW102"),
            ("attributes", &attributes),
        ];
        let code = request_code::UPDATE_AND_CREATE_TOPIC;
        rig.admin.ok(code, &fields).await;
    }

    (rig, port)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_redelivered_to_a_grpc_consumer_until_it_is_acknowledged() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let route: QueryRouteResponse = client
        .call(
            "QueryRoute",
            QueryRouteRequest {
                topic: Some(Resource::named("T")),
                endpoints: None,
            },
        )
        .await;
    assert_eq!(route.message_queues.len(), 2);
    let broker = route.message_queues[0].broker.as_ref().unwrap();
    let address = &broker.endpoints.as_ref().unwrap().addresses[0];
    assert_eq!(address.port, i32::from(port));

    let (_reports, _commands, settings) = client.start(producer("T")).await;
    assert!(settings.publishing.unwrap().max_body_size > 0);
    assert!(
        settings
            .backoff_policy
            .unwrap()
            .exponential_backoff
            .is_some()
    );
    let system = SystemProperties::default;
    let sent = client.send("T", "a", system()).await;
    assert_eq!(
        (sent.status.unwrap().code, &*sent.message_id),
        (code::OK, "01a")
    );
    for (topic, expected) in [
        ("none", code::TOPIC_NOT_FOUND),
        ("F", code::MESSAGE_PROPERTY_CONFLICT_WITH_TYPE),
    ] {
        let refused = client.send(topic, "a", system()).await;
        assert_eq!(refused.status.unwrap().code, expected, "{topic}");
    }

    let consumer = GrpcTestClient::connect(port, "consumer").await;
    let first = consumer.receive(poll("G", "T")).await.unwrap();
    assert_eq!((&*first[0].body, attempt(&first[0])), (&b"a"[..], 1));
    let fields = [("consumerGroup", "G")];
    let code_of_list = request_code::GET_CONSUMER_CONNECTION_LIST;
    let listed = rig.admin.ok_json(code_of_list, &fields).await;
    assert_eq!(listed["connectionSet"][0]["clientId"], "consumer");

    clock.set_forward(Duration::from_secs(31));
    let second = consumer.receive(poll("G", "T")).await.unwrap();
    assert_eq!(attempt(&second[0]), 2);
    let acknowledged = consumer.acknowledge("G", "T", &first[0]).await;
    assert_eq!(acknowledged, code::INVALID_RECEIPT_HANDLE);
    let changed: ChangeInvisibleDurationResponse = consumer
        .call(
            "ChangeInvisibleDuration",
            ChangeInvisibleDurationRequest {
                group: Some(Resource::named("G")),
                topic: Some(Resource::named("T")),
                receipt_handle: handle(&second[0]),
                invisible_duration: seconds(0),
                ..ChangeInvisibleDurationRequest::default()
            },
        )
        .await;
    assert_eq!(changed.status.unwrap().code, code::OK);
    let third = consumer.receive(poll("G", "T")).await.unwrap();
    assert_eq!(attempt(&third[0]), 3);
    let buried: ForwardMessageToDeadLetterQueueResponse = consumer
        .call(
            "ForwardMessageToDeadLetterQueue",
            ForwardMessageToDeadLetterQueueRequest {
                group: Some(Resource::named("G")),
                topic: Some(Resource::named("T")),
                receipt_handle: handle(&third[0]),
                ..ForwardMessageToDeadLetterQueueRequest::default()
            },
        )
        .await;
    assert_eq!(buried.status.unwrap().code, code::OK);
    let dead = consumer.receive(poll("H", "%DLQ%G")).await.unwrap();
    assert_eq!(&*dead[0].body, b"a");
    // A client repeats the acknowledgement if it got no response.
    for _ in 0..2 {
        let acknowledged = consumer.acknowledge("H", "%DLQ%G", &dead[0]).await;
        assert_eq!(acknowledged, code::OK);
    }
    let nothing = ReceiveMessageRequest {
        long_polling_timeout: seconds(0),
        ..poll("G", "T")
    };
    assert_eq!(
        consumer.receive(nothing).await,
        Err(code::MESSAGE_NOT_FOUND)
    );

    // If the broker does not implement a method, the client must get an error immediately.
    let codec = ProstCodec::<HeartbeatRequest, HeartbeatResponse>::default();
    let pull = consumer.request(HeartbeatRequest::default());
    let mut grpc = consumer.grpc().await;
    let refused = grpc.unary(pull, path("PullMessage"), codec).await;
    assert_eq!(refused.unwrap_err().code(), tonic::Code::Unimplemented);

    let end = NotifyClientTerminationRequest::default();
    let _: NotifyClientTerminationResponse = consumer.call("NotifyClientTermination", end).await;
    eventually("the consumer is gone", async || {
        rig.broker.state.clients.consumers.group("G").is_none()
    })
    .await;
    let gone = rig.admin.call(code_of_list, &fields).await;
    assert_eq!(gone.code, response_code::CONSUMER_NOT_ONLINE);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_highest_priority_is_delivered_first_and_backoff_follows_the_group_policy() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let client = GrpcTestClient::connect(port, "client").await;
    for priority in [0, 2, 1] {
        let system = SystemProperties {
            priority: Some(priority),
            ..SystemProperties::default()
        };
        let sent = client.send("P", &priority.to_string(), system).await;
        assert_eq!(sent.status.unwrap().code, code::OK);
    }
    // The messages are in different queues, and one receive call may return messages from only one
    // queue. So keep receiving until all three messages have arrived.
    let mut all = Vec::new();
    while all.len() < 3 {
        all.extend(client.receive(poll("G", "P")).await.unwrap());
    }
    let priority = |message: &Message| message.system_properties.as_ref().unwrap().priority;
    let priorities: Vec<_> = all.iter().map(priority).collect();
    assert_eq!(priorities, [Some(2), Some(1), Some(0)]);

    let group = SubscriptionGroupConfig {
        group_retry_policy: serde_json::json!({"type": "EXPONENTIAL",
            "exponentialRetryPolicy": {"initial": 3_000, "max": 10_000, "multiplier": 2}}),
        ..SubscriptionGroupConfig::new("R")
    };
    let code_of_group = request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP;
    let request = RemotingCommand::request(code_of_group).json_body(&group);
    assert!(rig.admin.send(request).await.is_success());
    let (_reports, _commands, settings) = client.start(push_consumer("R")).await;
    let backoff = settings.backoff_policy.unwrap().customized_backoff.unwrap();
    let times: Vec<i64> = backoff.next.iter().map(|time| time.millis()).collect();
    assert_eq!(times, [3_000, 6_000, 10_000]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_is_delivered_after_its_commit_or_after_a_check() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let (_reports, mut commands, _) = client.start(producer("X")).await;
    let half = || SystemProperties {
        message_type: message_type::TRANSACTION,
        ..SystemProperties::default()
    };

    let end = async |transaction_id: String, resolution| {
        let request = EndTransactionRequest {
            topic: Some(Resource::named("X")),
            transaction_id,
            resolution,
            ..EndTransactionRequest::default()
        };
        let response: EndTransactionResponse = client.call("EndTransaction", request).await;
        response.status.unwrap()
    };

    client.send("X", "asked", half()).await;
    let question = loop {
        let command = commands.message().await.unwrap().unwrap();
        if let Some(question) = command.recover_orphaned_transaction_command {
            break question;
        }
    };
    assert_eq!(&*question.message.unwrap().body, b"asked");

    let status = end(question.transaction_id, resolution::COMMIT).await;
    assert_eq!(status.code, code::OK, "{}", status.message);
    let got = client.receive(poll("G", "X")).await.unwrap();
    assert_eq!(&*got[0].body, b"asked");
    assert_eq!(
        end("garbage".to_owned(), resolution::COMMIT).await.code,
        code::INVALID_TRANSACTION_ID
    );
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_group_gets_the_messages_of_a_group_one_after_the_other() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let group = r#"{"groupName":"G","consumeMessageOrderly":true}"#;
    let code_of_group = request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP;
    rig.admin.with_body(code_of_group, group).await;
    let client = GrpcTestClient::connect(port, "client").await;

    for body in ["0", "1"] {
        let system = SystemProperties {
            message_group: Some("order-1".to_owned()),
            ..SystemProperties::default()
        };
        client.send("F", body, system).await;
    }

    let assigned: QueryAssignmentResponse = client
        .call(
            "QueryAssignment",
            QueryAssignmentRequest {
                topic: Some(Resource::named("F")),
                group: Some(Resource::named("G")),
                endpoints: None,
            },
        )
        .await;
    assert_eq!(assigned.assignments.len(), 2);

    rig.broker.state.pop_leases.wait_loaded().await;
    let mut found = None;
    for assignment in assigned.assignments {
        let request = ReceiveMessageRequest {
            message_queue: assignment.message_queue,
            batch_size: 1,
            long_polling_timeout: seconds(0),
            attempt_id: Some("a".to_owned()),
            ..poll("G", "F")
        };
        if let Ok(messages) = client.receive(request.clone()).await {
            found = Some((request, messages));
        }
    }

    let (request, first) = found.unwrap();
    assert_eq!(&*first[0].body, b"0");
    let other = ReceiveMessageRequest {
        attempt_id: Some("b".to_owned()),
        ..request
    };
    let taken = client.receive(other.clone()).await;
    assert_eq!(taken, Err(code::MESSAGE_NOT_FOUND));
    assert_eq!(client.acknowledge("G", "F", &first[0]).await, code::OK);
    assert_eq!(&*client.receive(other).await.unwrap()[0].body, b"1");
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_push_consumer_keeps_a_message_for_as_long_as_it_handles_it() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let client = GrpcTestClient::connect(port, "client").await;
    client.send("T", "a", SystemProperties::default()).await;
    let request = ReceiveMessageRequest {
        auto_renew: true,
        ..poll("G", "T")
    };
    let got = client.receive(request).await.unwrap();
    let leases = &rig.broker.state.pop_leases;

    let due = || {
        let consumption = leases.find("G", "T").unwrap();
        let lease_queues = consumption.lock().unwrap();
        lease_queues
            .queues
            .values()
            .find_map(|queue| queue.next_expiry())
            .unwrap()
    };

    for _ in 0..2 {
        let before = due();
        clock.set_forward(Duration::from_secs(45));
        eventually("the lease is renewed", async || due() >= before + 45_000).await;
    }

    assert_eq!(client.acknowledge("G", "T", &got[0]).await, code::OK);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restart_only_the_push_consumers_that_return_keep_their_messages() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let push = ReceiveMessageRequest {
        auto_renew: true,
        ..poll("G", "T")
    };
    let mut got = Vec::new();
    for id in ["returns", "gone"] {
        let client = GrpcTestClient::connect(port, id).await;
        client.send("T", id, SystemProperties::default()).await;
        got.extend(client.receive(push.clone()).await.unwrap());
    }
    let directory = rig.stop().await;
    // The broker stays down until the lease of the received message has expired.
    clock.set_forward(Duration::from_mins(5));
    let port = free_port();
    let rig = TestBroker::builder()
        .directory(directory)
        .clock(Arc::clone(&clock))
        .config(|config| config.grpc_server_port = port)
        .start()
        .await;
    let state = &rig.broker.state;
    state.pop_leases.wait_loaded().await;
    let client = GrpcTestClient::connect(port, "returns").await;
    let beat: HeartbeatResponse = client.call("Heartbeat", HeartbeatRequest::default()).await;
    assert_eq!(beat.status.unwrap().code, code::OK);
    let records = || state.store.max_offset(LEASE_TOPIC, 0);
    let before = records();
    clock.set_forward(Duration::from_secs(35));
    eventually("the lease is renewed", async || records() > before).await;

    clock.set_forward(Duration::from_secs(30));
    let other = GrpcTestClient::connect(port, "other").await;
    let again = other.receive(poll("G", "T")).await.unwrap();
    let bodies: Vec<&[u8]> = again.iter().map(|message| &*message.body).collect();
    assert_eq!(bodies, [b"gone"]);
    assert_eq!(client.acknowledge("G", "T", &got[0]).await, code::OK);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acl_accounts_apply_to_grpc_clients() {
    for of_users in [false, true] {
        check_accounts(of_users).await;
    }
}

/// Checks access control with the accounts of `plain_acl.yml`. If `of_users` is set, the accounts
/// are first converted to users.
async fn check_accounts(of_users: bool) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("plain_acl.yml"), accounts::ACCOUNTS).unwrap();
    let port = free_port();
    let broker = start_broker(BrokerConfig {
        acl_enable: true,
        authentication_enabled: of_users,
        authorization_enabled: of_users,
        migrate_auth_from_v1_enabled: of_users,
        acl_config_path: directory.path().to_string_lossy().into_owned(),
        grpc_server_port: port,
        ..small_config(&directory.path().join("store"))
    })
    .await;
    let administrator = accounts::client(&broker, "administrator", "secret-2");
    for topic in ["own", "other"] {
        let created = administrator.call(accounts::create(topic)).await;
        assert_eq!(created.code, response_code::SUCCESS);
    }

    for (signed, topic, expected) in [
        (signed(DATE, "somebody"), "own", code::OK),
        (signed(DATE, "somebody"), "other", code::FORBIDDEN),
        (signed(DATE, "administrator"), "own", code::UNAUTHORIZED),
        (
            signed("20261223T120001Z", "somebody"),
            "own",
            code::UNAUTHORIZED,
        ),
        (signed(DATE, ""), "own", code::UNAUTHORIZED),
        (None, "own", code::UNAUTHORIZED),
    ] {
        let client = GrpcTestClient {
            signed: signed.clone(),
            ..GrpcTestClient::connect(port, "client").await
        };
        let message = Message {
            topic: Some(Resource::named(topic)),
            body: b"body".to_vec().into(),
            system_properties: Some(SystemProperties {
                message_id: "01".to_owned(),
                ..SystemProperties::default()
            }),
            ..Message::default()
        };
        let request = SendMessageRequest {
            messages: vec![message],
        };
        let response: SendMessageResponse = client.call("SendMessage", request).await;
        assert_eq!(
            response.status.unwrap().code,
            expected,
            "{topic} {signed:?}"
        );
    }

    broker.shutdown().await;
}

/// The endpoints of a topic's brokers, without the queues.
async fn endpoints(client: &GrpcTestClient, topic: &str) -> Result<Vec<String>, i32> {
    let request = QueryRouteRequest {
        topic: Some(Resource::named(topic)),
        endpoints: None,
    };
    let route: QueryRouteResponse = client.call("QueryRoute", request).await;
    let status = route.status.unwrap();
    if status.code != code::OK {
        return Err(status.code);
    }

    let mut all: Vec<String> = route
        .message_queues
        .into_iter()
        .map(|queue| {
            let address = queue.broker.unwrap().endpoints.unwrap().addresses.remove(0);
            format!("{}:{}", address.host, address.port)
        })
        .collect();
    all.dedup();
    Ok(all)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_and_internal_clients_get_addresses_that_they_can_reach() {
    let directory = tempfile::tempdir().unwrap();
    let names = name_server(directory.path()).await;
    let inside = free_port();
    let outside = free_port();
    let broker = start_broker(BrokerConfig {
        namesrv_addr: names.address().to_string(),
        broker_ip1: "127.0.0.1".to_owned(),
        grpc_server_port: inside,
        external_listeners: ExternalListeners(vec![ExternalListener {
            name: "public".to_owned(),
            grpc_port: outside,
            ..ExternalListener::default()
        }]),
        ..small_config(&directory.path().join("store"))
    })
    .await;
    let address = broker.state.node.address();
    let admin = harness::admin_client(names.address().to_string());

    // Another broker has the same topic, but no external address.
    let topic = TopicConfig {
        topic_name: "T".to_owned(),
        read_queue_nums: 1,
        write_queue_nums: 1,
        ..TopicConfig::default()
    };
    let other = start_broker(BrokerConfig {
        namesrv_addr: names.address().to_string(),
        broker_ip1: "127.0.0.1".to_owned(),
        broker_name: "other".to_owned(),
        ..small_config(&directory.path().join("other"))
    })
    .await;

    for broker in [&address, &other.state.node.address()] {
        admin.create_topic(broker, &topic).await.unwrap();
    }
    let from_inside = GrpcTestClient::connect(inside, "inside").await;
    let from_outside = GrpcTestClient::connect(outside, "outside").await;
    assert_eq!(
        endpoints(&from_outside, "T").await,
        Err(code::INTERNAL_SERVER_ERROR)
    );

    let own = format!("127.0.0.1:{inside}");
    for (listener, address) in [("public", "mq.example.org:30005"), ("vpn", "10.8.0.1:8081")] {
        let key = format!("{listener}/{own}");
        admin
            .put_kv(EXTERNAL_ADDRESSES, &key, address)
            .await
            .unwrap();
    }

    eventually("the external address", async || {
        endpoints(&from_outside, "T").await == Ok(vec!["mq.example.org:30005".to_owned()])
    })
    .await;
    let found = endpoints(&from_inside, "T").await.unwrap();
    assert!(found.contains(&own) && found.len() == 2, "{found:?}");

    for broker in [broker, other] {
        broker.shutdown().await;
    }
    names.shutdown().await;
}

/// Creates the ordered group `G`, which retries once, and puts two messages into queue 1 of `F`.
async fn ordered_backlog(rig: &TestBroker) -> ReceiveMessageRequest {
    let group = r#"{"groupName":"G","consumeMessageOrderly":true,"retryMaxTimes":1}"#;
    rig.admin
        .with_body(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, group)
        .await;
    for body in ["first", "second"] {
        rig.admin.produce("F", 1, body, "").await;
    }
    ReceiveMessageRequest {
        batch_size: 1,
        ..poll("G", "F")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_simple_consumer_receives_from_any_queue() {
    let (rig, port) = rig(&Arc::default()).await;
    let request = ordered_backlog(&rig).await;
    let client = GrpcTestClient::connect(port, "client").await;
    for body in ["first", "second"] {
        let received = client.receive(request.clone()).await.unwrap();
        assert_eq!(received[0].body, body);
        assert_eq!(client.acknowledge("G", "F", &received[0]).await, code::OK);
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ordered_message_becomes_a_dead_letter_after_its_last_attempt() {
    let clock = Arc::new(AdjustableClock::default());
    let (rig, port) = rig(&clock).await;
    let mut request = ordered_backlog(&rig).await;
    request.message_queue.as_mut().unwrap().id = 1;
    let client = GrpcTestClient::connect(port, "client").await;
    for (body, expected) in [("first", 1), ("first", 2), ("second", 1)] {
        let received = client.receive(request.clone()).await.unwrap();
        assert_eq!(
            (&*received[0].body, attempt(&received[0])),
            (body.as_bytes(), expected)
        );
        clock.set_forward(Duration::from_secs(31));
    }

    let dead = client.receive(poll("inspectors", "%DLQ%G")).await.unwrap();
    assert_eq!((dead.len(), &*dead[0].body), (1, &b"first"[..]));
    let offsets = &rig.broker.state.metadata.offsets;
    eventually("the offset passes the dead letter", async || {
        offsets.query("G", "F", 1) == Some(1)
    })
    .await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tags_are_compared_by_name() {
    let (rig, port) = rig(&Arc::default()).await;
    // These two tags have the same Java hash code.
    for tag in ["Aa", "BB"] {
        rig.admin
            .produce("T", 0, tag, &format!("TAGS\u{1}{tag}\u{2}"))
            .await;
    }

    let request = ReceiveMessageRequest {
        filter_expression: Some(FilterExpression {
            expression: "other || BB".to_owned(),
            ..FilterExpression::default()
        }),
        ..poll("G", "T")
    };
    let client = GrpcTestClient::connect(port, "client").await;
    let received = client.receive(request).await.unwrap();
    assert_eq!((received.len(), &*received[0].body), (1, &b"BB"[..]));
    assert_eq!(client.acknowledge("G", "T", &received[0]).await, code::OK);
    assert_eq!(
        rig.broker.state.metadata.offsets.query("G", "T", 0),
        Some(2)
    );
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_calls_wait_for_the_memory_budget_and_small_ones_do_not() {
    const CALLS: usize = 12;
    let (rig, port) = rig(&Arc::default()).await;
    let client = GrpcTestClient::connect(port, "client").await;
    let memory = &rig.broker.state.node.memory;
    let body = "x".repeat(600_000);
    let send = async |body: &str| {
        let message = Message {
            topic: Some(Resource::named("T")),
            system_properties: Some(SystemProperties {
                message_id: "01".to_owned(),
                ..SystemProperties::default()
            }),
            body: body.to_owned().into(),
            ..Message::default()
        };
        let messages = vec![message];
        let response: SendMessageResponse = client
            .call("SendMessage", SendMessageRequest { messages })
            .await;
        assert_eq!(response.status.unwrap().code, code::OK);
    };
    send("first").await;
    assert_eq!(client.receive(poll("G", "T")).await.unwrap().len(), 1);

    // Fill seven eighths of the request memory pool. Large requests may not use the last eighth of
    // a pool, so they have to wait, while a small request still succeeds.
    let others = memory.requests.charge(memory.requests.limit() / 8 * 7);
    let large = futures::future::join_all((0..CALLS).map(|_| send(&body)));
    tokio::join!(large, async {
        eventually("all wait", async || memory.requests.waiting() == CALLS).await;
        send("small").await;
        assert_eq!(client.receive(poll("G", "T")).await.unwrap().len(), 1);
        drop(others);
    });

    let others = memory.responses.charge(memory.responses.limit());
    let (received, ()) = tokio::join!(client.receive(poll("G", "T")), async {
        eventually("it waits", async || memory.responses.waiting() == 1).await;
        drop(others);
    });
    assert!(received.unwrap()[0].body == body.as_bytes());
    let is_free = async || memory.pools().iter().all(|(_, pool)| pool.used() == 0);
    eventually("all is freed", is_free).await;
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_does_not_read_loses_its_memory_when_others_need_it() {
    let (rig, port) = rig(&Arc::default()).await;
    rig.admin.produce("T", 0, &"x".repeat(900_000), "").await;
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let mut builder = http2::Builder::new(TokioExecutor::new());
    let handshake = builder
        .initial_stream_window_size(1024)
        .handshake(TokioIo::new(stream));
    let (sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let client = GrpcTestClient {
        channel: Http2Channel(sender),
        ..GrpcTestClient::connect(port, "client").await
    };
    let codec = ProstCodec::<ReceiveMessageRequest, ReceiveMessageResponse>::default();
    let mut grpc = client.grpc().await;
    let request = client.request(poll("G", "T"));
    let _unread = grpc
        .server_streaming(request, path("ReceiveMessage"), codec)
        .await
        .unwrap();
    let pool = &rig.broker.state.node.memory.responses;
    assert!(pool.used() > 900_000);

    let _others = pool.charge(pool.limit());
    eventually("its memory is freed", async || pool.used() == pool.limit()).await;
    assert_eq!(pool.evictions(), 1);
    rig.stop().await;
}
