//! Requests, and a client that sends them to one broker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use broker::Broker;
use bytes::Bytes;
use parking_lot::Mutex;
use protocol::body::HeartbeatData;
use protocol::header::{PullMessageRequestHeader, SendMessageRequestHeaderV2};
use protocol::{RemotingCommand, json, request_code as code, response_code};
use remoting::{ClientConfig, HostResolver, RemotingClient};
use serde_json::Value;

use crate::wait::{TIMEOUT, eventually};

/// Returns a client for admin requests, with [`TIMEOUT`] as its request timeout. `name_servers` may
/// be empty.
pub fn admin_client(name_servers: impl Into<String>) -> AdminClient {
    admin_client_on(RemotingClient::default(), name_servers)
}

/// Like [`admin_client`], but uses the connections and credentials of `client`.
pub fn admin_client_on(client: RemotingClient, name_servers: impl Into<String>) -> AdminClient {
    AdminClient::new(client, name_servers).with_timeout(TIMEOUT)
}

/// A client with its own connection, which records the requests that the broker sends to it. Call
/// `answers` to set how the client responds to those requests.
pub struct RecordingClient {
    pub remoting: RemotingClient,
    address: String,
    asked: Arc<Mutex<Vec<RemotingCommand>>>,
}

impl RecordingClient {
    pub fn of(broker: &Broker) -> Self {
        Self::new(broker.state.node.listen_address())
    }

    pub fn new(address: SocketAddr) -> Self {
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

    pub fn answers(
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
    pub fn asked(&self, code: i32) -> Vec<RemotingCommand> {
        self.asked
            .lock()
            .iter()
            .filter(|request| request.code == code)
            .cloned()
            .collect()
    }

    pub async fn until_asked(&self, code: i32, times: usize) {
        eventually(&format!("{times} requests {code}"), async || {
            self.asked(code).len() >= times
        })
        .await;
    }

    pub async fn send(&self, request: RemotingCommand) -> RemotingCommand {
        self.remoting
            .invoke(&self.address, request, TIMEOUT)
            .await
            .unwrap()
    }

    /// Sends a request and returns the response, or `None` if no response arrives within `limit`.
    pub async fn try_send(
        &self,
        request: RemotingCommand,
        limit: Duration,
    ) -> Option<RemotingCommand> {
        match self.remoting.invoke(&self.address, request, limit).await {
            Err(remoting::InvokeError::Timeout { .. }) => None,
            response => Some(response.unwrap()),
        }
    }

    pub async fn call(&self, code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
        self.send(request(code, fields)).await
    }

    /// Sends the request, which must succeed.
    pub async fn ok(&self, code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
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
    pub async fn ok_json(&self, code: i32, fields: &[(&str, &str)]) -> Value {
        json_body(&self.ok(code, fields).await)
    }

    pub async fn with_body(&self, code: i32, body: impl Into<Bytes>) -> RemotingCommand {
        self.send(RemotingCommand::request(code).with_body(body))
            .await
    }

    pub async fn heartbeat(&self, heartbeat: &HeartbeatData) {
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

    pub async fn create_topic(&self, topic: &str, queues: i32) {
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

    pub async fn create_group(&self, group: &str) {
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
    pub async fn produce(
        &self,
        topic: &str,
        queue_id: i32,
        body: &str,
        properties: &str,
    ) -> (String, i64) {
        let message = send_request(topic, queue_id, 4, properties, body.as_bytes());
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
    pub async fn pull(
        &self,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> RemotingCommand {
        self.send(pull_request(group, topic, queue_id, offset, "*", 0))
            .await
    }

    /// Repeats the pull until the message at `offset` is there.
    pub async fn until_pulled(
        &self,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> Bytes {
        eventually(
            &format!("a message at {topic} {queue_id} {offset}"),
            async || {
                let response = self.pull(group, topic, queue_id, offset).await;
                (response.code == response_code::SUCCESS && !response.body.is_empty())
                    .then_some(response.body)
                    .ok_or(response.remark.unwrap_or_default())
            },
        )
        .await
    }
}

pub fn request(code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
    fields
        .iter()
        .fold(RemotingCommand::request(code), |request, (name, value)| {
            request.with_ext(*name, *value)
        })
}

/// Makes sure that the broker responds to `request`. If a CONSUMER_SEND_MSG_BACK request fails, a
/// broker responds only if another broker has forwarded that request. So this function marks such a
/// request as forwarded. The mark does not affect authorization.
pub fn always_answered(mut request: RemotingCommand) -> RemotingCommand {
    const FLAG_FORWARDED: i32 = 1 << 8;
    if request.code == code::CONSUMER_SEND_MSG_BACK {
        request.flag |= FLAG_FORWARDED;
    }
    request
}

pub fn json_body(response: &RemotingCommand) -> Value {
    json::parse(&response.body).unwrap()
}

/// Builds a SEND_MESSAGE_V2 request. If the topic does not exist, the broker creates the topic with
/// `queues` queues.
pub fn send_request(
    topic: &str,
    queue_id: i32,
    queues: i32,
    properties: &str,
    body: &[u8],
) -> RemotingCommand {
    RemotingCommand::request(code::SEND_MESSAGE_V2)
        .with_header(&SendMessageRequestHeaderV2 {
            producer_group: "producers".to_owned(),
            topic: topic.to_owned(),
            default_topic: "TBW102".to_owned(),
            default_topic_queue_nums: queues,
            queue_id,
            born_timestamp: 1_700_000_000_000,
            flag: 7,
            properties: Some(properties.to_owned()),
            reconsume_times: Some(0),
            unit_mode: Some(false),
            batch: Some(false),
            ..SendMessageRequestHeaderV2::default()
        })
        .with_body(body.to_vec())
}

/// Builds a PULL_MESSAGE request for up to 32 messages. If there is no message at `queue_offset`
/// yet, the broker holds the request for up to `suspend_ms`.
pub fn pull_request(
    group: &str,
    topic: &str,
    queue_id: i32,
    queue_offset: i64,
    expression: &str,
    suspend_ms: u64,
) -> RemotingCommand {
    const SUSPEND: i32 = 2;
    const SUBSCRIPTION: i32 = 4;
    RemotingCommand::request(code::PULL_MESSAGE).with_header(&PullMessageRequestHeader {
        consumer_group: group.to_owned(),
        topic: topic.to_owned(),
        queue_id,
        queue_offset,
        max_msg_nums: 32,
        sys_flag: SUBSCRIPTION | if suspend_ms > 0 { SUSPEND } else { 0 },
        suspend_timeout_millis: suspend_ms.try_into().unwrap(),
        subscription: Some(expression.to_owned()),
        expression_type: Some("TAG".to_owned()),
        ..PullMessageRequestHeader::default()
    })
}
