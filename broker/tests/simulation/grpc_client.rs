//! The requests of 5.x clients.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use bytes::{Buf as _, Bytes};
use grpc::message::{
    AckMessageEntry, AckMessageRequest, AckMessageResponse, EndTransactionRequest,
    EndTransactionResponse, Message, MessageQueue, QueryRouteRequest, QueryRouteResponse,
    ReceiveMessageRequest, ReceiveMessageResponse, Resource, SendMessageRequest,
    SendMessageResponse, Status, SystemProperties, message_type, resolution,
};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Incoming};
use hyper_util::rt::TokioIo;
use runtime::net::TcpStream;
use tokio::time::timeout;

use crate::client::{
    Clients, INVISIBLE_MS, POLL_MS, REQUEST_TIMEOUT, SEND_ATTEMPTS, Target, message_id,
};
use crate::ledger::{ORDERED_TOPIC, SendOutcome, TOPIC, message_group, now_ms};
use crate::topology::{GRPC_PORT, USER};

/// The date in requests. A signature is the HMAC-SHA1 of this date, keyed with the user's password.
const GRPC_DATE: &str = "20261223T120000Z";
const GRPC_SIGNATURE: &str = "63706562701C078B8FB0404526A5E5AD2900167C";

#[derive(Clone)]
struct TaskExecutor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for TaskExecutor {
    fn execute(&self, task: F) {
        runtime::task::spawn(task);
    }
}

pub(crate) fn is_ok(status: &Option<Status>) -> bool {
    status
        .as_ref()
        .is_some_and(|status| status.code == grpc::code::OK)
}

/// Encodes a protobuf message as a frame of a gRPC stream.
pub(crate) fn frame(message: &impl prost::Message) -> Bytes {
    let body = message.encode_to_vec();
    [&[0][..], &(body.len() as u32).to_be_bytes(), &body]
        .concat()
        .into()
}

/// Begins a gRPC call on a new connection, and returns the body of the response.
pub(crate) async fn open_call(
    target: &Target,
    method: &str,
    client_id: &str,
    body: impl Body<Data = Bytes, Error = Infallible> + Send + Unpin + 'static,
) -> Result<Incoming> {
    let mut address: std::net::SocketAddr = target.address.parse()?;
    address.set_port(GRPC_PORT);
    let uri = format!("http://{address}/apache.rocketmq.v2.MessagingService/{method}");
    let authorization = format!(
        "MQv2-HMAC-SHA1 Credential={USER}, SignedHeaders=x-mq-date-time, Signature={GRPC_SIGNATURE}"
    );
    let request = hyper::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("x-mq-client-id", client_id)
        .header("x-mq-date-time", GRPC_DATE)
        .header("authorization", authorization)
        .body(body)?;

    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let handshake = hyper::client::conn::http2::handshake(TaskExecutor, stream);
    let (mut sender, connection) = handshake.await?;
    runtime::task::spawn(connection);
    Ok(sender.send_request(request).await?.into_body())
}

/// Makes a gRPC call, and returns the protobuf messages of the response.
pub(crate) async fn call<R: prost::Message + Default>(
    target: &Target,
    method: &str,
    request: impl prost::Message,
) -> Result<Vec<R>> {
    let body = Full::new(frame(&request));
    let response = async {
        let response = open_call(target, method, "client", body).await?;
        anyhow::Ok(response.collect().await?.to_bytes())
    };
    let mut frames = timeout(REQUEST_TIMEOUT, response).await??;
    let mut messages = Vec::new();

    while frames.try_get_u8().is_ok() {
        let length = frames.get_u32() as usize;
        messages.push(R::decode(frames.split_to(length)).unwrap());
    }
    Ok(messages)
}

/// Whether the broker returns the route of the main topic in time.
pub(crate) async fn query_route(target: &Target) -> bool {
    let request = QueryRouteRequest {
        topic: Some(Resource::named(TOPIC)),
        endpoints: None,
    };
    let response = call(target, "QueryRoute", request).await;
    matches!(response.as_deref(), Ok([QueryRouteResponse { status, .. }]) if is_ok(status))
}

/// Sends a half message that the simulation's ledger does not track. Returns the request with which
/// the caller can commit or roll back the message's transaction.
pub(crate) async fn begin_transaction(
    clients: &Clients,
    target: &Target,
    commits: bool,
) -> EndTransactionRequest {
    let topic = "transactions";
    let kind = "+message.type=TRANSACTION";
    assert!(clients.create_topic(&target.address, topic, kind).await);
    let topic = Some(Resource::named(topic));
    let messages = vec![Message {
        topic: topic.clone(),
        system_properties: Some(SystemProperties {
            message_id: "half".to_owned(),
            message_type: message_type::TRANSACTION,
            ..SystemProperties::default()
        }),
        body: "half".into(),
        ..Message::default()
    }];
    let response = call(target, "SendMessage", SendMessageRequest { messages }).await;
    let mut response: SendMessageResponse = response.unwrap().remove(0);
    assert!(is_ok(&response.status), "{response:?}");

    EndTransactionRequest {
        topic,
        transaction_id: response.entries.remove(0).transaction_id,
        resolution: if commits {
            resolution::COMMIT
        } else {
            resolution::ROLLBACK
        },
        ..EndTransactionRequest::default()
    }
}

/// Ends a transaction, and returns whether the broker confirmed the decision.
pub(crate) async fn end_transaction(target: &Target, request: EndTransactionRequest) -> bool {
    let response = call(target, "EndTransaction", request).await;
    matches!(response.as_deref(), Ok([EndTransactionResponse { status }]) if is_ok(status))
}

/// Long-polls for up to `batch_size` messages of the main topic.
pub(crate) async fn receive(target: &Target, group: &str, batch_size: i32) -> Vec<Message> {
    let request = ReceiveMessageRequest {
        group: Some(Resource::named(group)),
        message_queue: Some(MessageQueue {
            topic: Some(Resource::named(TOPIC)),
            ..MessageQueue::default()
        }),
        batch_size,
        invisible_duration: Some(Duration::from_millis(INVISIBLE_MS).into()),
        long_polling_timeout: Some(Duration::from_millis(POLL_MS).into()),
        ..ReceiveMessageRequest::default()
    };
    let responses = call::<ReceiveMessageResponse>(target, "ReceiveMessage", request).await;
    let responses = responses.into_iter().flatten();
    responses.filter_map(|response| response.message).collect()
}

impl Clients {
    /// Sends a message over gRPC. If the response says that the group has no master, the send is
    /// retried immediately, as stock clients do.
    pub(crate) async fn send_over_grpc(&self, target: &Target, topic: &'static str) {
        for attempt in 1..=SEND_ATTEMPTS {
            let is_ordered = topic == ORDERED_TOPIC;
            let group = (!is_ordered).then_some(target.group);
            let id = self.ledger.lock().begin_send(group, (topic, 0), None);
            let messages = vec![Message {
                topic: Some(Resource::named(topic)),
                system_properties: Some(SystemProperties {
                    message_id: format!("01{id:032X}"),
                    message_group: is_ordered.then(|| message_group(id)),
                    ..SystemProperties::default()
                }),
                body: id.to_string().into(),
                ..Message::default()
            }];
            let response = call(target, "SendMessage", SendMessageRequest { messages }).await;

            let outcome = match response.as_deref() {
                Ok([SendMessageResponse { status, .. }]) if is_ok(status) => {
                    SendOutcome::Acknowledged(None)
                }
                Ok(
                    [
                        SendMessageResponse {
                            status: Some(status),
                            ..
                        },
                    ],
                ) if status.code == grpc::code::HA_NOT_AVAILABLE && attempt < SEND_ATTEMPTS => {
                    continue;
                }
                Ok(failure) => SendOutcome::Unknown(format!("{failure:?}")),
                Err(error) => SendOutcome::Unknown(error.to_string()),
            };
            return self.ledger.lock().end_send(id, &target.address, outcome);
        }
    }

    /// Receives and acknowledges messages, in the same consumer group as [`Self::pop`].
    pub(crate) async fn receive_over_grpc(&self, target: &Target) {
        let [group, topic] = ["poppers", TOPIC].map(|name| Some(Resource::named(name)));
        let asked_at_ms = now_ms();
        for message in receive(target, "poppers", 1).await {
            let id = message_id(&message.body);
            let system = message.system_properties.unwrap();
            self.ledger
                .lock()
                .check_redelivery(target.group, id, asked_at_ms);
            tracing::info!("message {id} is received over gRPC");

            let ack = AckMessageRequest {
                group: group.clone(),
                topic: topic.clone(),
                entries: vec![AckMessageEntry {
                    message_id: system.message_id,
                    receipt_handle: system.receipt_handle.unwrap(),
                    lite_topic: None,
                }],
            };
            let response = call(target, "AckMessage", ack).await;

            if matches!(response.as_deref(), Ok([AckMessageResponse { status, .. }]) if is_ok(status))
            {
                self.ledger.lock().consume(target.group, id);
            }
        }
    }
}
