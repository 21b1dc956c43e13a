//! Load from clients that speak gRPC (5.x). Each connection is a client of its own. The connections
//! do not use TLS, so the broker's CPU time does not include encryption.

mod pubsub;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use grpc::code;
use grpc::message::{
    AckMessageEntry, AckMessageRequest, AckMessageResponse, Broker, FilterExpression, Message,
    MessageQueue, Publishing, ReceiveMessageRequest, ReceiveMessageResponse, Resource,
    SendMessageRequest, SendMessageResponse, Settings, Status, Subscription, SubscriptionEntry,
    SystemProperties, TelemetryCommand, client_type,
};
use h2::client::SendRequest;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::load::{
    BenchLoadReport, BenchWorkload, BenchWorkloadKind, DRAIN_TIMEOUT, LoadGeneratorStats, cpu_of,
    report,
};
use crate::process;

/// The HTTP/2 flow-control window in bytes. It is large, so that the broker never waits for the
/// load generator.
const WINDOW: u32 = 16 << 20;
/// The length of the prefix of each gRPC message, which holds a compression flag and the message's
/// length.
const PREFIX_LEN: usize = 5;
/// The long-polling timeout of a receive call. Upstream's proxy rejects a timeout of less than a
/// few seconds.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);
const INVISIBLE_TIME: Duration = Duration::from_mins(1);

/// The state that all workers share.
struct SharedGrpcBenchState {
    stats: Mutex<LoadGeneratorStats>,
    stopped: AtomicBool,
    message_limit: Option<u64>,
    limit_reached: Notify,
}

/// What a client does.
#[derive(Clone, Copy)]
enum GrpcBenchWorkloadKind {
    Send { body_size: usize },
    Receive { count: u32, acks_per_call: usize },
}

pub(crate) fn run(load: &BenchWorkload, address: SocketAddr) -> Result<BenchLoadReport> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    if let Some(subscribers) = load.subscribers {
        return runtime.block_on(pubsub::run(load, address, subscribers));
    }

    let kind = match load.kind {
        BenchWorkloadKind::Send { body_size } => GrpcBenchWorkloadKind::Send { body_size },
        BenchWorkloadKind::Pop {
            count,
            acknowledge: true,
        } => GrpcBenchWorkloadKind::Receive {
            count,
            acks_per_call: load.acks_per_call,
        },
        _ => bail!("the clients for gRPC only send, or pop and acknowledge"),
    };
    runtime.block_on(measure(load, address, kind))
}

/// Connects all clients, and returns their workers. A client has one worker for each request that
/// it keeps in flight.
async fn connect_workers(
    load: &BenchWorkload,
    address: SocketAddr,
    kind: GrpcBenchWorkloadKind,
) -> Result<Vec<GrpcBenchWorker>> {
    let topics = std::slice::from_ref(&load.topic);
    let mut workers = Vec::new();
    for index in 0..load.connections {
        let client = GrpcBenchClient::connect(address, index).await?;
        let settings = match kind {
            GrpcBenchWorkloadKind::Send { .. } => producer_settings(topics),
            GrpcBenchWorkloadKind::Receive { .. } => {
                consumer_settings(client_type::SIMPLE_CONSUMER, &load.consumer_group, topics)
            }
        };
        client.start(settings).await.context("the settings")?;

        for slot in 0..load.in_flight_per_connection {
            workers.push(GrpcBenchWorker {
                client: client.clone(),
                topic: load.topic.clone(),
                consumer_group: load.consumer_group.clone(),
                first_message_number: (index * load.in_flight_per_connection + slot) as u64,
                message_number_step: (load.connections * load.in_flight_per_connection) as u64,
            });
        }
    }
    Ok(workers)
}

/// Runs the warm-up and the measurement, and then waits for the workers to stop.
async fn measure(
    load: &BenchWorkload,
    address: SocketAddr,
    kind: GrpcBenchWorkloadKind,
) -> Result<BenchLoadReport> {
    let shared = Arc::new(SharedGrpcBenchState {
        stats: Mutex::new(LoadGeneratorStats::new()?),
        stopped: AtomicBool::new(false),
        message_limit: load.message_limit,
        limit_reached: Notify::new(),
    });

    // Start the workers only when all clients are connected. Otherwise the first workers would run
    // before the warm-up, and their messages would not be counted.
    let mut workers: JoinSet<_> = connect_workers(load, address, kind)
        .await?
        .into_iter()
        .map(|worker| worker.run(kind, Arc::clone(&shared)))
        .collect();
    tokio::time::sleep(load.warmup).await;

    // Take the CPU times at the start of the measurement.
    let client_pid = std::process::id();
    let client_cpu_before = process::cpu_seconds(client_pid)?;
    let broker_cpu_before = cpu_of(&load.broker_pids)?;

    // Discard the statistics of the warm-up.
    *shared.stats.lock() = LoadGeneratorStats::new()?;

    // Measure until the time is over or the message limit is reached.
    let started_at = Instant::now();
    let _ = tokio::time::timeout(load.duration, shared.limit_reached.notified()).await;

    let elapsed = started_at.elapsed();
    let client_cpu = process::cpu_seconds(client_pid)? - client_cpu_before;
    let broker_cpu = cpu_of(&load.broker_pids)?
        .zip(broker_cpu_before)
        .map(|(after, before)| after - before);
    let stats = std::mem::replace(&mut *shared.stats.lock(), LoadGeneratorStats::new()?);

    // Stop the workers, and fail if one of them has failed. A worker that does not stop in time is
    // not an error, because it may still be waiting in a long poll.
    shared.stopped.store(true, Ordering::Relaxed);
    let join_workers = async {
        while let Some(worker_result) = workers.join_next().await {
            worker_result??;
        }
        Ok::<_, anyhow::Error>(())
    };
    if let Ok(result) = tokio::time::timeout(DRAIN_TIMEOUT, join_workers).await {
        result?;
    }

    Ok(report(load, elapsed, client_cpu, broker_cpu, &stats))
}

/// A task that keeps one request in flight.
struct GrpcBenchWorker {
    client: GrpcBenchClient,
    topic: String,
    consumer_group: String,
    /// The number of the worker's first message. Each further message has a number that is
    /// `message_number_step` higher.
    first_message_number: u64,
    message_number_step: u64,
}

impl GrpcBenchWorker {
    /// Sends or receives in a loop until `shared.stopped` is set, and records each result in the
    /// shared statistics. Fails only on an HTTP/2 error.
    async fn run(
        self,
        kind: GrpcBenchWorkloadKind,
        shared: Arc<SharedGrpcBenchState>,
    ) -> Result<()> {
        let body = match kind {
            GrpcBenchWorkloadKind::Send { body_size } => Bytes::from(vec![b'x'; body_size]),
            GrpcBenchWorkloadKind::Receive { .. } => Bytes::new(),
        };

        let mut message_number = self.first_message_number;
        while !shared.stopped.load(Ordering::Relaxed) {
            let started_at = Instant::now();

            // A successful result is the number of messages that were sent or received.
            let result = match kind {
                GrpcBenchWorkloadKind::Send { .. } => {
                    let tag_and_keys = ("TagA".to_owned(), Vec::new());
                    let send =
                        self.client
                            .send(&self.topic, message_number, tag_and_keys, body.clone());
                    send.await.map(|()| 1)
                }
                GrpcBenchWorkloadKind::Receive {
                    count,
                    acks_per_call,
                } => self.receive(count, acks_per_call).await,
            };
            message_number += self.message_number_step;

            // An HTTP/2 error means that the connection is lost. Stop the worker, because every
            // further call would fail at once.
            if let Err(error) = &result
                && error.is::<h2::Error>()
            {
                return result.map(|_| ());
            }

            let latency_micros = started_at.elapsed().as_micros() as u64;
            let mut stats = shared.stats.lock();
            stats.add(result, latency_micros);
            if stats.has_reached(shared.message_limit) {
                shared.limit_reached.notify_waiters();
            }
        }
        Ok(())
    }

    /// Receives up to `count` messages and acknowledges them. All acknowledgement calls are sent
    /// concurrently. Returns the number of messages received.
    async fn receive(&self, count: u32, acks_per_call: usize) -> Result<u64> {
        let group = &self.consumer_group;
        let topic = &self.topic;
        let request = receive_request(group, topic, i32::try_from(count)?);
        let responses: Vec<ReceiveMessageResponse> =
            self.client.call("ReceiveMessage", &request).await?;
        if let Some(status) = responses
            .iter()
            .find_map(|response| response.status.as_ref())
        {
            ensure_ok(Some(status))?;
        }

        let messages = responses
            .into_iter()
            .filter_map(|response| response.message);
        let entries: Vec<AckMessageEntry> = messages.filter_map(ack_entry).collect();
        let calls = entries
            .chunks(acks_per_call)
            .map(|chunk| self.client.acknowledge(group, topic, chunk));
        futures::future::try_join_all(calls).await?;
        Ok(entries.len() as u64)
    }
}

fn receive_request(group: &str, topic: &str, batch_size: i32) -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        group: Some(Resource::named(group)),
        message_queue: Some(MessageQueue {
            topic: Some(Resource::named(topic)),
            id: -1,
            broker: Some(Broker {
                name: "bench".into(),
                ..Broker::default()
            }),
            ..MessageQueue::default()
        }),
        filter_expression: Some(match_all_filter()),
        batch_size,
        invisible_duration: Some(INVISIBLE_TIME.into()),
        long_polling_timeout: Some(LONG_POLL_TIMEOUT.into()),
        ..ReceiveMessageRequest::default()
    }
}

fn ack_entry(message: Message) -> Option<AckMessageEntry> {
    let system = message.system_properties?;
    Some(AckMessageEntry {
        message_id: system.message_id,
        receipt_handle: system.receipt_handle?,
        lite_topic: None,
    })
}

fn producer_settings(topics: &[String]) -> Settings {
    Settings {
        client_type: Some(client_type::PRODUCER),
        publishing: Some(Publishing {
            topics: topics.iter().map(Resource::named).collect(),
            ..Publishing::default()
        }),
        ..Settings::default()
    }
}

fn consumer_settings(client_type: i32, group: &str, topics: &[String]) -> Settings {
    let entry = |topic: &String| SubscriptionEntry {
        topic: Some(Resource::named(topic)),
        expression: Some(match_all_filter()),
    };
    Settings {
        client_type: Some(client_type),
        subscription: Some(Subscription {
            group: Some(Resource::named(group)),
            subscriptions: topics.iter().map(entry).collect(),
            long_polling_timeout: Some(LONG_POLL_TIMEOUT.into()),
            ..Subscription::default()
        }),
        ..Settings::default()
    }
}

fn match_all_filter() -> FilterExpression {
    FilterExpression {
        kind: 1,
        expression: "*".into(),
    }
}

fn ensure_ok(status: Option<&Status>) -> Result<()> {
    let status = status.context("a response without a status")?;
    ensure!(
        status.code == code::OK,
        "{}: {}",
        status.code,
        status.message
    );
    Ok(())
}

/// One gRPC client with its own connection.
#[derive(Clone)]
struct GrpcBenchClient {
    requests: SendRequest<Bytes>,
    id: Arc<str>,
}

impl GrpcBenchClient {
    async fn connect(address: SocketAddr, number: usize) -> Result<Self> {
        let stream = TcpStream::connect(address)
            .await
            .with_context(|| format!("connecting to {address}"))?;
        stream.set_nodelay(true)?;
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .handshake(stream)
            .await?;
        tokio::spawn(connection);
        Ok(Self {
            requests,
            id: format!("bench@{}@{number}", std::process::id()).into(),
        })
    }

    /// Builds the HTTP request for a method, with the headers that Java's client sends.
    fn request(&self, method: &str) -> Result<http::Request<()>> {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let call = CALLS.fetch_add(1, Ordering::Relaxed);
        let uri = format!("http://bench/apache.rocketmq.v2.MessagingService/{method}");
        let request = http::Request::post(uri)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-timeout", "30S")
            .header("x-mq-client-id", &*self.id)
            .header(
                "x-mq-request-id",
                format!("00000000-0000-4000-8000-{call:012x}"),
            )
            .header("x-mq-date-time", "20270101T000000Z")
            .header("x-mq-namespace", "")
            .header("x-mq-protocol", "v2")
            .header("x-mq-language", "JAVA")
            .header("x-mq-client-version", "5.2.2");
        Ok(request.body(())?)
    }

    /// Calls a gRPC method with one request message, and returns all response messages.
    async fn call<Q: prost::Message, A: prost::Message + Default>(
        &self,
        method: &str,
        message: &Q,
    ) -> Result<Vec<A>> {
        // The request stream stays open after the headers, and ends with the only message.
        let ends_after_headers = false;
        let ends_after_message = true;
        let mut sender = self.requests.clone().ready().await?;
        let (response, mut request_stream) =
            sender.send_request(self.request(method)?, ends_after_headers)?;
        request_stream.send_data(with_length_prefix(message)?, ends_after_message)?;

        // gRPC reports a failure in the trailers, or in the headers if the response has no body.
        let response = response.await?;
        let header_failure = failure_reason(response.headers());

        // Decode the response messages, which may span several chunks of the body.
        let mut body = response.into_body();
        let mut bytes = BytesMut::new();
        let mut responses = Vec::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk?;
            body.flow_control().release_capacity(chunk.len())?;
            bytes.extend_from_slice(&chunk);
            while let Some(response_message) = take_message(&mut bytes)? {
                responses.push(response_message);
            }
        }

        let trailers = body.trailers().await?;
        if let Some(reason) = header_failure.or_else(|| failure_reason(trailers.as_ref()?)) {
            bail!("{method}: {reason}");
        }
        Ok(responses)
    }

    async fn send(
        &self,
        topic: &str,
        number: u64,
        (tag, keys): (String, Vec<String>),
        body: Bytes,
    ) -> Result<()> {
        let message = Message {
            topic: Some(Resource::named(topic)),
            system_properties: Some(SystemProperties {
                tag: Some(tag),
                keys,
                message_id: format!("01{number:032X}"),
                body_encoding: 1,
                message_type: 1,
                born_host: "bench".into(),
                ..SystemProperties::default()
            }),
            body,
            ..Message::default()
        };

        let request = SendMessageRequest {
            messages: vec![message],
        };
        let responses: Vec<SendMessageResponse> = self.call("SendMessage", &request).await?;
        ensure_ok(responses.first().and_then(|first| first.status.as_ref()))
    }

    async fn acknowledge(
        &self,
        group: &str,
        topic: &str,
        entries: &[AckMessageEntry],
    ) -> Result<()> {
        let request = AckMessageRequest {
            group: Some(Resource::named(group)),
            topic: Some(Resource::named(topic)),
            entries: entries.to_vec(),
        };
        let responses: Vec<AckMessageResponse> = self.call("AckMessage", &request).await?;
        ensure_ok(responses.first().and_then(|first| first.status.as_ref()))
    }

    /// Reports the client's settings on a telemetry stream, and leaves the stream open. Upstream's
    /// proxy requires the settings before any other call.
    async fn start(&self, settings: Settings) -> Result<()> {
        let report = TelemetryCommand {
            settings: Some(settings),
            ..TelemetryCommand::default()
        };
        let mut requests = self.requests.clone().ready().await?;
        let (response, mut request_stream) =
            requests.send_request(self.request("Telemetry")?, false)?;
        request_stream.send_data(with_length_prefix(&report)?, false)?;

        let response = response.await?;
        if let Some(reason) = failure_reason(response.headers()) {
            bail!("{reason}");
        }
        let mut body = response.into_body();
        let first_chunk = body.data().await.context("no answer")??;
        body.flow_control().release_capacity(first_chunk.len())?;

        // Keep both directions of the stream open, and discard the broker's commands.
        tokio::spawn(async move {
            while let Some(Ok(chunk)) = body.data().await {
                let _ = body.flow_control().release_capacity(chunk.len());
            }
            drop(request_stream);
        });
        Ok(())
    }
}

/// Why a call has failed, if it has.
fn failure_reason(headers: &http::HeaderMap) -> Option<String> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let code = text("grpc-status").filter(|code| *code != "0")?;
    Some(format!(
        "status {code}: {}",
        text("grpc-message").unwrap_or_default()
    ))
}

fn with_length_prefix(message: &impl prost::Message) -> Result<Bytes> {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_LEN + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length)?);
    message.encode(&mut bytes)?;
    Ok(bytes.freeze())
}

/// Removes and decodes the first message in `bytes`, if it is complete.
fn take_message<A: prost::Message + Default>(bytes: &mut BytesMut) -> Result<Option<A>> {
    let Some([compressed, length @ ..]) = bytes.first_chunk::<PREFIX_LEN>() else {
        return Ok(None);
    };
    ensure!(*compressed == 0, "the response is compressed");
    let length = u32::from_be_bytes(*length) as usize;
    if bytes.len() < PREFIX_LEN + length {
        return Ok(None);
    }
    bytes.advance(PREFIX_LEN);
    Ok(Some(A::decode(bytes.split_to(length))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_taken_when_it_is_whole() {
        let status = Status::new(code::OK, "fine");
        let written = with_length_prefix(&status).unwrap();
        let mut bytes = BytesMut::from(&written[..written.len() - 1]);
        assert_eq!(take_message::<Status>(&mut bytes).unwrap(), None);
        bytes.put_u8(written[written.len() - 1]);
        assert_eq!(take_message(&mut bytes).unwrap(), Some(status));
        assert!(bytes.is_empty());
    }
}
