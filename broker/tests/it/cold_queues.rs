//! After a restart, a queue is *cold* until its files have been read. The task of a connection must
//! not read them. If it does, the store panics, and the request gets no response.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::{Arc, Condvar, Mutex};

use harness::{TIMEOUT, TestBroker, eventually, free_port, pull_request, send_request};
use protocol::message::MessageId;
use protocol::{RemotingCommand, request_code as code, response_code};
use store::{Disk, RealDisk};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::every_request::{GROUP, call_grpc, codes, grpc_methods, remoting_request};
use crate::grpc::GrpcTestClient;

#[derive(Clone, Copy, Default, PartialEq)]
enum LogReads {
    #[default]
    Work,
    Hang,
    Fail,
}

/// A disk on which the test controls reads of the log. Loading a queue needs such a read.
#[derive(Default)]
struct ControlledDisk {
    reads: Mutex<LogReads>,
    changed: Condvar,
}

impl ControlledDisk {
    fn set(&self, reads: LogReads) {
        *self.reads.lock().unwrap() = reads;
        self.changed.notify_all();
    }
}

impl Disk for ControlledDisk {
    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let reads = self.reads.lock().unwrap();
        let hangs = |reads: &mut LogReads| *reads == LogReads::Hang;
        let (reads, _) = self
            .changed
            .wait_timeout_while(reads, TIMEOUT, hangs)
            .unwrap();
        match *reads {
            LogReads::Work => RealDisk.read_at(file, buffer, position),
            LogReads::Hang | LogReads::Fail => Err(io::Error::other("the test fails this read")),
        }
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }
}

/// A broker whose topics each have one message, in the cold queue 0.
struct RestartedBroker {
    rig: TestBroker,
    disk: Arc<ControlledDisk>,
    grpc_port: u16,
}

impl RestartedBroker {
    async fn with_topics(topics: &[impl AsRef<str>]) -> Self {
        let first_run = TestBroker::start().await;
        first_run.admin.create_group(GROUP).await;
        for topic in topics {
            first_run.admin.create_topic(topic.as_ref(), 1).await;
            first_run.admin.produce(topic.as_ref(), 0, "old", "").await;
        }

        let disk = Arc::new(ControlledDisk::default());
        let grpc_port = free_port();
        let rig = TestBroker::builder()
            .directory(first_run.stop().await)
            .config(|config| config.grpc_server_port = grpc_port)
            .disk(disk.clone())
            .start()
            .await;
        let state = &rig.broker.state;
        eventually("the leases are loaded", async || {
            state.pop_leases.is_loaded() && state.half_messages.is_loaded()
        })
        .await;

        let broker = Self {
            rig,
            disk,
            grpc_port,
        };
        assert!(topics.iter().all(|topic| broker.is_cold(topic.as_ref())));
        broker
    }

    fn is_cold(&self, topic: &str) -> bool {
        self.rig.broker.state.store.is_queue_cold(topic, 0)
    }
}

/// The requests that use their queue. The test requires them to succeed, which shows that they have
/// reached the queue.
const USE_THEIR_QUEUE: &[i32] = &[
    code::SEND_MESSAGE,
    code::SEND_MESSAGE_V2,
    code::SEND_BATCH_MESSAGE,
    code::PULL_MESSAGE,
    code::LITE_PULL_MESSAGE,
    code::POP_MESSAGE,
    code::PEEK_MESSAGE,
    code::NOTIFICATION,
    code::ACK_MESSAGE,
    code::CHANGE_MESSAGE_INVISIBLETIME,
    code::GET_MAX_OFFSET,
    code::GET_MIN_OFFSET,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_loads_a_queue_on_the_task_of_its_connection() {
    // These requests load the queues of other topics too, so they come last.
    let loads_all_queues = |request_code: &i32| {
        [code::GET_UNREAD_MESSAGES, code::GET_BROKER_CONSUME_STATS].contains(request_code)
    };
    let mut request_codes = Vec::from_iter(codes());
    request_codes.sort_by_key(loads_all_queues);

    let topic_of = |request_code: &i32| format!("T{request_code}");
    let mut topics: Vec<String> = request_codes.iter().map(topic_of).collect();
    topics.extend(grpc_methods().into_iter().map(str::to_owned));
    let broker = RestartedBroker::with_topics(&topics).await;

    let grpc_client = GrpcTestClient::connect(broker.grpc_port, "client").await;
    for method in grpc_methods() {
        assert!(broker.is_cold(method));
        let status = call_grpc(&grpc_client, method, method, 1).await;
        if ["SendMessage", "ReceiveMessage"].contains(&method) {
            assert_eq!(status, ::grpc::code::OK, "{method}");
        }
    }

    for request_code in request_codes {
        let name = code::name(request_code);
        let topic = topic_of(&request_code);
        assert!(
            broker.is_cold(&topic) || loads_all_queues(&request_code),
            "{name}"
        );

        // Let the pop request wait. Otherwise it gives up after a second, which may be too short on
        // a slow machine.
        let mut request = remoting_request(request_code, &topic);
        if request_code == code::POP_MESSAGE {
            request = request.with_ext("pollTime", "20000");
        }
        let response = broker.rig.admin.send(request).await;
        if USE_THEIR_QUEUE.contains(&request_code) {
            assert!(response.is_success(), "{name}: {response:?}");
            assert!(!broker.is_cold(&topic), "{name}");
        }
    }
    broker.rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_is_committed_to_a_cold_queue() {
    let broker = RestartedBroker::with_topics(&["T"]).await;
    let client = &broker.rig.admin;
    let properties = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}producers\u{2}";
    let (id, queue_offset) = client.produce("T", 0, "new", properties).await;
    assert!(broker.is_cold("T"));

    let phy_offset = MessageId::parse(&id).unwrap().phy_offset;
    let commit = remoting_request(code::END_TRANSACTION, "T")
        .with_ext("producerGroup", "producers")
        .with_ext("tranStateTableOffset", queue_offset.to_string())
        .with_ext("commitLogOffset", phy_offset.to_string());
    let response = client.send(commit).await;
    assert!(response.is_success(), "{response:?}");
    client.until_pulled(GROUP, "T", 0, 1).await;
    broker.rig.stop().await;
}

/// This test gives the broker a single thread for its connections, so blocking that thread would
/// delay all of them.
#[tokio::test]
async fn sends_to_a_cold_queue_wait_in_order_and_delay_no_other_connection() {
    let broker = RestartedBroker::with_topics(&["Cold", "Warm"]).await;
    let state = &broker.rig.broker.state;
    broker.rig.admin.produce("Warm", 0, "new", "").await;

    broker.disk.set(LogReads::Hang);
    let mut producer = TcpStream::connect(state.node.listen_address())
        .await
        .unwrap();
    for opaque in 1..=3 {
        let mut request = send_request("Cold", 0, 1, "", b"new");
        request.opaque = opaque;
        producer.write_all(&request.to_frame()).await.unwrap();
    }
    eventually("the load has begun", async || {
        state.pools.queue_loads.tasks() == 1
    })
    .await;

    // Other connections are still served. That includes creating a queue, which needs the write
    // lock of the store's table of queues.
    broker.rig.admin.produce("Warm", 0, "new", "").await;
    broker.rig.admin.produce("Created", 0, "new", "").await;
    assert!(broker.is_cold("Cold"));

    broker.disk.set(LogReads::Work);
    for _ in 1..=3 {
        let mut frame = vec![0; producer.read_u32().await.unwrap() as usize];
        producer.read_exact(&mut frame).await.unwrap();
        let response = RemotingCommand::decode(&frame).unwrap();
        let expected_offset = response.opaque.to_string();
        assert_eq!(response.ext("queueOffset"), Some(&*expected_offset));
    }
    drop(producer);
    broker.rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_refused_only_while_their_queue_cannot_be_loaded() {
    let broker = RestartedBroker::with_topics(&["T"]).await;
    let client = &broker.rig.admin;
    let grpc_client = GrpcTestClient::connect(broker.grpc_port, "client").await;
    let requests = [
        send_request("T", 0, 1, "", b"new"),
        pull_request(GROUP, "T", 0, 0, "*", 0),
        remoting_request(code::ACK_MESSAGE, "T"),
    ];

    broker.disk.set(LogReads::Fail);
    for request in &requests {
        let response = client.send(request.clone()).await;
        assert_eq!(response.code, response_code::SYSTEM_ERROR, "{response:?}");
    }
    let status = call_grpc(&grpc_client, "SendMessage", "T", 1).await;
    assert_eq!(status, ::grpc::code::TOO_MANY_REQUESTS);

    broker.disk.set(LogReads::Work);
    for request in requests {
        let response = client.send(request).await;
        assert!(response.is_success(), "{response:?}");
    }
    broker.rig.stop().await;
}
