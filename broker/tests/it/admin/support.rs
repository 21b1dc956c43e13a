use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use broker::{Broker, BrokerConfig, BrokerSettings};
use bytes::Bytes;
use parking_lot::Mutex;
use protocol::body::{ConsumerData, HeartbeatData, ProducerData, SubscriptionData};
use protocol::message::RecordView;
use protocol::{RemotingCommand, json, request_code as code, response_code};
use remoting::{ClientConfig, HostResolver, RemotingClient};
use serde_json::Value;
use store::{Clock, SystemClock};
use tempfile::TempDir;

use crate::support::{TIMEOUT, message, pull, small, until};

pub(crate) struct TestCluster {
    pub(crate) broker: Arc<Broker>,
    pub(crate) directory: TempDir,
    pub(crate) admin: RecordingClient,
}

impl TestCluster {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    pub(crate) async fn start_with(change: impl FnOnce(&mut BrokerConfig)) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), change).await
    }

    pub(crate) async fn start_in(
        directory: TempDir,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Self {
        let mut config = config_in(&directory);
        change(&mut config);
        Self::start_as(directory, BrokerSettings::new(config).unwrap()).await
    }

    /// Starts with the text of a `-c` file, to which the broker may write.
    pub(crate) async fn start_with_file(text: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("broker.conf");
        std::fs::write(&path, text).unwrap();
        let mut config = config_in(&directory);
        config.apply_file(&path, text.as_bytes()).unwrap();
        let mut settings = BrokerSettings::new(config).unwrap();
        settings.config_path = Some(path);
        Self::start_as(directory, settings).await
    }

    /// Starts with a clock that is ahead of the machine's.
    pub(crate) async fn start_ahead(
        directory: TempDir,
        ahead: Duration,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Self {
        let mut config = config_in(&directory);
        change(&mut config);
        let settings = BrokerSettings::new(config).unwrap();
        Self::start_on(directory, settings, Arc::new(FixedOffsetClock(ahead))).await
    }

    /// Starts with a clock that the test can set.
    pub(crate) async fn start_with_clock(
        clock: Arc<AdjustableClock>,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Self {
        Self::start_in_with_clock(tempfile::tempdir().unwrap(), clock, change).await
    }

    pub(crate) async fn start_in_with_clock(
        directory: TempDir,
        clock: Arc<AdjustableClock>,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Self {
        let mut config = config_in(&directory);
        change(&mut config);
        Self::start_on(directory, BrokerSettings::new(config).unwrap(), clock).await
    }

    async fn start_as(directory: TempDir, settings: BrokerSettings) -> Self {
        Self::start_on(directory, settings, Arc::new(SystemClock)).await
    }

    /// Starts with file operations that the test can make fail.
    pub(crate) async fn start_on_disk(
        disk: Arc<dyn store::Disk>,
        change: impl FnOnce(&mut BrokerConfig),
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = config_in(&directory);
        change(&mut config);
        let settings = BrokerSettings::new(config).unwrap();
        let broker = Broker::start_on_disk(settings, Arc::new(SystemClock), disk).await;
        Self::of(broker.unwrap(), directory)
    }

    async fn start_on(directory: TempDir, settings: BrokerSettings, clock: Arc<dyn Clock>) -> Self {
        let broker = Broker::start_with_clock(settings, clock).await;
        Self::of(broker.unwrap(), directory)
    }

    fn of(broker: Arc<Broker>, directory: TempDir) -> Self {
        let admin = RecordingClient::new(broker.state.node.listen_address());
        Self {
            broker,
            directory,
            admin,
        }
    }

    pub(crate) fn client(&self) -> RecordingClient {
        RecordingClient::new(self.broker.state.node.listen_address())
    }

    /// Stops the broker in an orderly way and returns its directory.
    pub(crate) async fn stop(self) -> TempDir {
        self.admin.remoting.shutdown().await;
        self.broker.shutdown().await;
        self.directory
    }
}

fn config_in(directory: &TempDir) -> BrokerConfig {
    BrokerConfig {
        broker_cluster_name: BrokerConfig::default().broker_cluster_name,
        broker_name: "broker-a".to_owned(),
        mapped_file_size_consume_queue: 6_000,
        shutdown_drain_ms: 0,
        ..small(&directory.path().join("store"))
    }
}

struct FixedOffsetClock(Duration);

impl Clock for FixedOffsetClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + i64::try_from(self.0.as_millis()).unwrap()
    }
}

/// The machine's clock, moved forward by this many milliseconds.
#[derive(Default)]
pub(crate) struct AdjustableClock(AtomicI64);

impl AdjustableClock {
    pub(crate) fn set_forward(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap();
        self.0.fetch_add(by, Ordering::SeqCst);
    }

    /// So many ms ahead of the machine's clock.
    pub(crate) fn set(&self, ahead: i64) {
        self.0.store(ahead, Ordering::SeqCst);
    }

    pub(crate) fn set_back(&self, by: Duration) {
        let by = i64::try_from(by.as_millis()).unwrap();
        self.0.fetch_sub(by, Ordering::SeqCst);
    }
}

impl Clock for AdjustableClock {
    fn now_ms(&self) -> i64 {
        SystemClock.now_ms() + self.0.load(Ordering::SeqCst)
    }
}

/// A client with its own connection. It keeps the broker's requests and answers them with
/// `answers`.
pub(crate) struct RecordingClient {
    pub(crate) remoting: RemotingClient,
    address: String,
    asked: Arc<Mutex<Vec<RemotingCommand>>>,
}

impl RecordingClient {
    pub(crate) fn of(broker: &Broker) -> Self {
        Self::new(broker.state.node.listen_address())
    }

    pub(crate) fn new(address: SocketAddr) -> Self {
        let resolver = HostResolver::with_hosts_file("/dev/null");
        let remoting = RemotingClient::new(ClientConfig {
            resolver,
            ..ClientConfig::default()
        });
        let asked = Arc::new(Mutex::new(Vec::new()));
        let client = Self {
            remoting,
            address: address.to_string(),
            asked,
        };
        client.answers(|_| None);
        client
    }

    pub(crate) fn answers(
        &self,
        answer: impl Fn(&RemotingCommand) -> Option<RemotingCommand> + Send + Sync + 'static,
    ) {
        let asked = Arc::clone(&self.asked);
        self.remoting.set_handler(move |_, request| {
            let reply = answer(&request);
            asked.lock().push(request);
            reply
        });
    }

    /// Requests with this code that the broker has sent to this client.
    pub(crate) fn asked(&self, code: i32) -> Vec<RemotingCommand> {
        self.asked
            .lock()
            .iter()
            .filter(|request| request.code == code)
            .cloned()
            .collect()
    }

    pub(crate) async fn until_asked(&self, code: i32, times: usize) {
        until(&format!("{times} requests {code}"), || {
            self.asked(code).len() >= times
        })
        .await;
    }

    pub(crate) async fn send(&self, request: RemotingCommand) -> RemotingCommand {
        self.remoting
            .invoke(&self.address, request, TIMEOUT)
            .await
            .unwrap()
    }

    pub(crate) async fn call(&self, code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
        self.send(request(code, fields)).await
    }

    /// Sends the request, which must succeed.
    pub(crate) async fn ok(&self, code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
        let response = self.call(code, fields).await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{code} {fields:?}: {:?}",
            response.remark
        );
        response
    }

    /// Sends the request, which must succeed with a JSON body.
    pub(crate) async fn ok_json(&self, code: i32, fields: &[(&str, &str)]) -> Value {
        value(&self.ok(code, fields).await)
    }

    pub(crate) async fn with_body(&self, code: i32, body: impl Into<Bytes>) -> RemotingCommand {
        self.send(RemotingCommand::request(code).with_body(body))
            .await
    }

    pub(crate) async fn heartbeat(&self, heartbeat: &HeartbeatData) {
        let response = self
            .send(RemotingCommand::request(code::HEART_BEAT).json_body(heartbeat))
            .await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
    }

    pub(crate) async fn create_topic(&self, topic: &str, queues: i32) {
        let queues = queues.to_string();
        let fields = [
            ("topic", topic),
            ("readQueueNums", &queues),
            ("writeQueueNums", &queues),
            ("perm", "6"),
            ("defaultTopic", "TBW102"),
        ];
        self.ok(code::UPDATE_AND_CREATE_TOPIC, &fields).await;
    }

    pub(crate) async fn create_group(&self, group: &str) {
        let response = self
            .with_body(
                code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
                format!(r#"{{"groupName":"{group}"}}"#),
            )
            .await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
    }

    /// Sends one message. Returns its id and queue offset.
    pub(crate) async fn produce(
        &self,
        topic: &str,
        queue_id: i32,
        body: &str,
        properties: &str,
    ) -> (String, i64) {
        let message = message(topic, queue_id, 4, properties, body.as_bytes());
        let response = self.send(message).await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        (
            response.ext("msgId").unwrap().to_owned(),
            response.ext("queueOffset").unwrap().parse().unwrap(),
        )
    }

    /// Pulls once without waiting for new messages.
    pub(crate) async fn pull(
        &self,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> RemotingCommand {
        self.send(pull(group, topic, queue_id, offset, "*", 0))
            .await
    }

    /// Repeats the pull until the message at `offset` is there.
    pub(crate) async fn until_pulled(
        &self,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> Bytes {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let response = self.pull(group, topic, queue_id, offset).await;
            if response.code == response_code::SUCCESS && !response.body.is_empty() {
                return response.body;
            }
            assert!(
                Instant::now() < deadline,
                "nothing at {topic} {queue_id} {offset}: {:?}",
                response.remark
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

pub(crate) fn request(code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
    fields
        .iter()
        .fold(RemotingCommand::request(code), |request, (name, value)| {
            request.with_ext(*name, *value)
        })
}

pub(crate) fn value(response: &RemotingCommand) -> Value {
    json::parse(&response.body).unwrap()
}

pub(crate) fn consumer(client_id: &str, group: &str, topics: &[&str]) -> HeartbeatData {
    let subscription = |topic: &&str| SubscriptionData {
        topic: (*topic).to_owned(),
        sub_string: "*".to_owned(),
        expression_type: "TAG".to_owned(),
        sub_version: 1_700_000_000_000,
        ..SubscriptionData::default()
    };
    let data = ConsumerData {
        group_name: group.to_owned(),
        subscription_data_set: topics.iter().map(subscription).collect(),
        ..ConsumerData::default()
    };
    HeartbeatData {
        client_id: client_id.to_owned(),
        consumer_data_set: vec![data],
        ..HeartbeatData::default()
    }
}

pub(crate) fn producer(client_id: &str, group: &str) -> HeartbeatData {
    let data = ProducerData {
        group_name: group.to_owned(),
    };
    HeartbeatData {
        client_id: client_id.to_owned(),
        producer_data_set: vec![data],
        ..HeartbeatData::default()
    }
}

pub(crate) fn property(record: &RecordView<'_>, name: &str) -> Option<String> {
    record
        .property(name)
        .map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// Checks that `ours` has the same members as the recorded body of this code, at every depth, with
/// values of the same type. In lists, and in maps with arbitrary keys, the first entries are
/// compared.
pub(crate) fn assert_recorded_shape(code: i32, recorded: &str, ours: &Value) {
    let recorded = json::parse(recorded.as_bytes()).unwrap();
    compare(&format!("{code}"), &recorded, ours);
}

/// Members whose values are maps with arbitrary keys: topics, groups, queues, client ids.
const OPEN_MAPS: [&str; 9] = [
    "offsetTable",
    "subscriptionTable",
    "consumerTable",
    "messageQueueTable",
    "data",
    "groupTopicMap",
    "messageRequestModeMap",
    "attributes",
    "T@G",
];

fn compare(path: &str, recorded: &Value, ours: &Value) {
    match (recorded, ours) {
        (Value::Object(theirs), Value::Object(own)) => {
            let last = path.rsplit('/').next().unwrap_or_default();
            if OPEN_MAPS.contains(&last) || path.contains("consumerTable/") {
                if let (Some(theirs), Some(own)) = (theirs.values().next(), own.values().next()) {
                    compare(&format!("{path}/*"), theirs, own);
                }
                return;
            }
            let names =
                |map: &serde_json::Map<String, Value>| map.keys().cloned().collect::<BTreeSet<_>>();
            let missing: Vec<_> = names(theirs).difference(&names(own)).cloned().collect();
            assert!(missing.is_empty(), "{path} lacks {missing:?}: {ours}");
            for (name, theirs) in theirs {
                compare(&format!("{path}/{name}"), theirs, &own[name]);
            }
        }
        (Value::Array(theirs), Value::Array(own)) => {
            if let (Some(theirs), Some(own)) = (theirs.first(), own.first()) {
                compare(&format!("{path}/0"), theirs, own);
            }
        }
        _ => assert_eq!(
            std::mem::discriminant(recorded),
            std::mem::discriminant(ours),
            "{path}: recorded {recorded}, ours {ours}"
        ),
    }
}

/// The recorded body for a request code.
macro_rules! recorded {
    ($code:literal) => {
        (
            $code,
            include_str!(concat!("fixtures/", stringify!($code), ".json")),
        )
    };
}
pub(crate) use recorded;
