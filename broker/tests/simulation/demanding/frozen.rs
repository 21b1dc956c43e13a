//! A client process freezes. It has written half of a request over each protocol, and it reads
//! neither its responses nor the broker's transaction checks. Other clients must not notice.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use fastrand::Rng;
use futures::StreamExt as _;
use grpc::message::{
    MessageQueue, Publishing, ReceiveMessageRequest, Resource, Settings, TelemetryCommand,
    client_type,
};
use harness::{pull_request, send_request};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use prost::Message as _;
use protocol::{RemotingCommand, request_code};
use runtime::task::spawn;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::largest::grpc_request;
use super::limits::{CHECK_INTERVAL_MS, SMALLEST_BODY_LIMIT};
use super::{Stage, finish, run_client};
use crate::client::{Clients, POLL_MS, REQUEST_TIMEOUT, remoting_client};
use crate::faults::Fault;
use crate::grpc_client::{frame, open_call};
use crate::history::History;
use crate::ledger::{MessageId, SendOutcome, TOPIC};

/// The number of open transactions of each frozen producer.
const OPEN_TRANSACTIONS: usize = 8;
/// In this many rounds of transaction checks, the checks for a frozen producer would use up all
/// spare memory.
const ROUNDS_UNTIL_FULL: u64 = 14;
/// A healthy producer must receive its transaction check within this many rounds.
const ROUNDS_UNTIL_ASKED: u64 = 4;
/// The rate at which the client writes before it freezes, in bytes per ms.
const WRITE_RATE: usize = 100;
/// How long the client writes. It freezes up to one poll interval later, and has then written only
/// a part of a message of [`SMALLEST_BODY_LIMIT`] bytes.
const WRITE_MS: u64 = 100;
/// The time that a resumed client gets to finish its requests.
const RESUMED_MS: u64 = 500;

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Remoting,
    Grpc,
}

const PROTOCOLS: [Protocol; 2] = [Protocol::Remoting, Protocol::Grpc];

pub(super) fn run(history: &mut History, stage: Stage, rng: &mut Rng) {
    let stage = Arc::new(stage);
    let (ip, process) = history.cluster.add_client_host();
    let frozen_producers = PROTOCOLS.map(|protocol| {
        let producer = connect_producer(Arc::clone(&stage), "frozen", protocol);
        finish(history, process.spawn(producer))
    });

    history.cluster.fill_socket_buffers(ip);
    let entry_ip = history.cluster.servers[&stage.entry_id].ip;
    process.limit_bandwidth(BTreeMap::from([(entry_ip, WRITE_RATE)]));
    let requests = process.spawn(begin_requests(Arc::clone(&stage)));
    let unfinished_sends = finish(history, requests);
    process.pause();

    run_client(history, check_healthy_clients(Arc::clone(&stage)));

    // The client either resumes, or is killed. Half of a request must have no effect.
    history.cluster.repair_links();
    if rng.bool() {
        process.limit_bandwidth(BTreeMap::new());
        process.resume();
        history.apply(&Fault::WaitMs(RESUMED_MS));
    } else {
        let mut ledger = stage.clients.ledger.lock();
        for id in unfinished_sends {
            ledger.sends[id].outcome = SendOutcome::Refused("half written".to_owned());
        }
    }
    process.kill();

    // Deleting the topic ends its open transactions.
    run_client(history, async move {
        drop(frozen_producers);
        let admin = &stage.clients.admin;
        let deletion = admin.delete_topic_in_broker(&stage.master.address, stage.topic);
        deletion.await.unwrap();
    });
}

/// Begins to consume and to send over each protocol, and returns while the messages are half
/// written.
async fn begin_requests(stage: Arc<Stage>) -> [MessageId; 2] {
    let queue = (TOPIC, 1);
    let ledger = &stage.clients.ledger;
    let ids = PROTOCOLS.map(|_| {
        ledger
            .lock()
            .begin_send(Some(stage.entry.group), queue, None)
    });
    let [remoting_id, grpc_id] = ids;

    let pull = pull_request("frozen", TOPIC, 1, 0, "*", 0);
    let send = Clients::message(remoting_id, queue, "", Some(SMALLEST_BODY_LIMIT - 16));
    for request in [pull, send] {
        let client = remoting_client(stage.clients.topology);
        let address = stage.entry.address.clone();
        spawn(async move { client.invoke(&address, request, harness::TIMEOUT).await });
    }

    let receive = ReceiveMessageRequest {
        group: Some(Resource::named("frozen")),
        message_queue: Some(MessageQueue {
            topic: Some(Resource::named(TOPIC)),
            ..MessageQueue::default()
        }),
        batch_size: 32,
        invisible_duration: Some(harness::TIMEOUT.into()),
        long_polling_timeout: Some(Duration::from_millis(POLL_MS).into()),
        ..ReceiveMessageRequest::default()
    };
    let grpc_send = grpc_request(grpc_id, SMALLEST_BODY_LIMIT, 16);
    for (method, body) in [
        ("ReceiveMessage", frame(&receive)),
        ("SendMessage", frame(&grpc_send)),
    ] {
        let entry = stage.entry.clone();
        spawn(async move {
            let response = open_call(&entry, method, "frozen", Full::new(body)).await?;
            anyhow::Ok(response.collect().await?)
        });
    }

    sleep(Duration::from_millis(WRITE_MS)).await;
    ids
}

/// Lets the broker send transaction checks to the frozen producers for a while. Then checks that
/// other producers can still send messages, and are asked about their transactions.
async fn check_healthy_clients(stage: Arc<Stage>) {
    let rounds = |count| Duration::from_millis(count * CHECK_INTERVAL_MS);
    for protocol in PROTOCOLS {
        for _ in 0..OPEN_TRANSACTIONS {
            begin_transaction(&stage, &producer_group("frozen", protocol)).await;
        }
    }
    sleep(rounds(ROUNDS_UNTIL_FULL)).await;

    for protocol in PROTOCOLS {
        let mut checks = connect_producer(Arc::clone(&stage), "healthy", protocol).await;
        begin_transaction(&stage, &producer_group("healthy", protocol)).await;
        let check = timeout(rounds(ROUNDS_UNTIL_ASKED), checks.recv()).await;
        assert!(
            matches!(check, Ok(Some(()))),
            "a frozen producer holds up the transaction checks of a {protocol:?} producer"
        );
    }

    let outcome = stage.clients.send_pipelined(&stage.entry, (TOPIC, 1)).await;
    assert!(
        matches!(outcome, Some(SendOutcome::Acknowledged(_))),
        "a frozen client holds up a send: {outcome:?}"
    );
}

fn producer_group(kind: &str, protocol: Protocol) -> String {
    format!("{kind}-{protocol:?}")
}

async fn begin_transaction(stage: &Stage, group: &str) {
    let properties = format!("TRAN_MSG\u{1}true\u{2}PGROUP\u{1}{group}\u{2}");
    let half = send_request(
        stage.topic,
        0,
        2,
        &properties,
        &vec![b'x'; SMALLEST_BODY_LIMIT],
    )
    .with_ext("f", "4")
    .with_ext("g", runtime::time::unix_ms().to_string());
    let admin = &stage.clients.admin;
    admin.call(&stage.master.address, half).await.unwrap();
}

/// Connects a producer to the master, and returns a channel that reports each transaction check.
/// The producer answers no check, and leaves when the channel is dropped.
async fn connect_producer(
    stage: Arc<Stage>,
    kind: &'static str,
    protocol: Protocol,
) -> mpsc::UnboundedReceiver<()> {
    let group = producer_group(kind, protocol);
    let (sender, checks) = mpsc::unbounded_channel();
    match protocol {
        Protocol::Remoting => connect_over_remoting(&stage, &group, sender).await,
        Protocol::Grpc => connect_over_grpc(&stage, &group, sender).await,
    }
    checks
}

async fn connect_over_remoting(stage: &Stage, group: &str, checks: mpsc::UnboundedSender<()>) {
    let producer = remoting_client(stage.clients.topology);
    let reporter = checks.clone();
    producer.set_handler(move |_, _| reporter.send(()).ok().and(None));

    let heartbeat = json!({"clientID": group, "producerDataSet": [{"groupName": group}]});
    let request = RemotingCommand::request(request_code::HEART_BEAT).json_body(&heartbeat);
    let response = producer.invoke(&stage.master.address, request, REQUEST_TIMEOUT);
    assert!(response.await.unwrap().is_success());

    spawn(async move {
        checks.closed().await;
        producer.shutdown().await;
    });
}

/// A gRPC producer has no producer group. The broker treats the names of the producer's topics as
/// its groups, so this producer announces a topic that is named `group`.
async fn connect_over_grpc(stage: &Stage, group: &str, checks: mpsc::UnboundedSender<()>) {
    let report = TelemetryCommand {
        settings: Some(Settings {
            client_type: Some(client_type::PRODUCER),
            publishing: Some(Publishing {
                topics: vec![Resource::named(group)],
                ..Publishing::default()
            }),
            ..Settings::default()
        }),
        ..TelemetryCommand::default()
    };
    let first_frame = Ok::<_, Infallible>(Frame::data(frame(&report)));
    let reports = futures::stream::iter([first_frame]).chain(futures::stream::pending());
    let call = open_call(&stage.master, "Telemetry", group, StreamBody::new(reports));

    let mut commands = CommandStream {
        body: call.await.unwrap(),
        buffer: BytesMut::new(),
    };
    assert!(commands.next().await.unwrap().settings.is_some());

    spawn(async move {
        while let Some(command) = commands.next().await {
            let is_check = command.recover_orphaned_transaction_command.is_some();
            if is_check && checks.send(()).is_err() {
                break;
            }
        }
    });
}

/// The broker's side of a telemetry stream.
struct CommandStream {
    body: Incoming,
    buffer: BytesMut,
}

impl CommandStream {
    /// Returns the next command, or `None` if the stream has ended.
    async fn next(&mut self) -> Option<TelemetryCommand> {
        // A command follows a flag of one byte and a length of four bytes.
        self.fill(5).await?;
        self.buffer.advance(1);
        let length = self.buffer.get_u32() as usize;
        self.fill(length).await?;
        Some(TelemetryCommand::decode(self.buffer.split_to(length)).unwrap())
    }

    async fn fill(&mut self, bytes: usize) -> Option<()> {
        while self.buffer.len() < bytes {
            let data = self.body.frame().await?.ok()?.into_data().ok()?;
            self.buffer.extend_from_slice(&data);
        }
        Some(())
    }
}
