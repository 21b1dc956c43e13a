//! Tests of the replication stream, byte for byte. The stream was recorded between Apache brokers,
//! and is replayed to our broker as master and as slave.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use broker::replication::ha::protocol::{
    HEADER_BYTES, HaStreamEvent, HaTransferStreamDecoder, encode_header,
};
use broker::{Broker, BrokerConfig};
use broker_core::leadership::Leadership;
use broker_core::node::role::MasterAddress;
use bytes::BytesMut;
use harness::{TIMEOUT, apply, eventually, simulated_test, start_broker};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::Connection;
use remoting::connection::RemotingRequestView;
use remoting::server::{self, RemotingService, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::support::*;
use crate::support::*;

/// The bytes of one socket read in the recorded replication stream.
struct RecordedRead {
    from_slave: bool,
    bytes: Vec<u8>,
}

fn recording(server: &str) -> Vec<RecordedRead> {
    let path = "tests/fixtures/ha-stream.jsonl";
    let text = std::fs::read_to_string(path).unwrap();
    let reads = text
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    let hex = |text: &str| -> Vec<u8> {
        (0..text.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
            .collect()
    };
    reads
        .filter(|read| read["server"] == server)
        .map(|read| RecordedRead {
            from_slave: read["from"] == "slave",
            bytes: hex(read["hex"].as_str().unwrap()),
        })
        .collect()
}

/// Disables deliveries. The recording contains a delayed message, which must not be delivered
/// during the test.
fn no_deliveries(config: BrokerConfig) -> BrokerConfig {
    BrokerConfig {
        message_delay_level: "1000d".to_owned(),
        ..config
    }
}

fn sent_by_master(recording: &[RecordedRead]) -> Vec<u8> {
    recording
        .iter()
        .filter(|r| !r.from_slave)
        .flat_map(|r| r.bytes.iter().copied())
        .collect()
}

/// Splits a replication stream into its data chunks, each with its log position. Heartbeats are
/// left out.
fn chunks(mut stream: &[u8]) -> Vec<(u64, Vec<u8>)> {
    let mut reader = HaTransferStreamDecoder::default();
    let mut chunks = Vec::new();
    while let Some(piece) = reader.next(&mut stream).unwrap() {
        match piece {
            HaStreamEvent::Confirm(_) | HaStreamEvent::Ping(_) => panic!("the roles are fixed"),
            HaStreamEvent::Heartbeat(_) => {}
            HaStreamEvent::Begin { position, .. } => chunks.push((position, Vec::new())),
            HaStreamEvent::Data { bytes, .. } => {
                chunks.last_mut().unwrap().1.extend_from_slice(bytes)
            }
        }
    }
    chunks
}

/// Reads exactly one frame.
async fn frame(stream: &mut TcpStream) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    timeout(TIMEOUT, stream.read_exact(&mut bytes))
        .await
        .expect("a frame in time")
        .unwrap();
    let size = u32::from_be_bytes(bytes[8..].try_into().unwrap()) as usize;
    bytes.resize(HEADER_BYTES + size, 0);
    stream.read_exact(&mut bytes[HEADER_BYTES..]).await.unwrap();
    bytes
}

/// Reads the next frame that is not a heartbeat. Asserts that every skipped heartbeat contains the
/// position `at`.
async fn chunk(stream: &mut TcpStream, at: u64) -> Vec<u8> {
    loop {
        let bytes = frame(stream).await;
        if bytes.len() > HEADER_BYTES {
            return bytes;
        }
        assert_eq!(bytes, encode_header(at, 0));
    }
}

async fn a_master_sends_what_upstream_sent(server: &str) {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(no_deliveries(master(dir.path(), "ASYNC_MASTER"))).await;
    let mut stream = TcpStream::connect(master.state.node.ha_address())
        .await
        .unwrap();
    stream.write_all(&0u64.to_be_bytes()).await.unwrap();
    let mut end = 0;

    for (position, data) in chunks(&sent_by_master(&recording(server))) {
        assert_eq!(position, end);
        let appended = master.state.store.append_raw(position, &data).unwrap();
        master.state.store.drive();
        let mut expected = encode_header(position, data.len() as u32).to_vec();
        expected.extend_from_slice(&data);
        assert!(chunk(&mut stream, position).await == expected);
        end = appended;
        stream.write_all(&end.to_be_bytes()).await.unwrap();
        eventually("the report counts", async || {
            let status = master.state.replicas.slaves();
            status.len() == 1
                && status[0]
                    .acked_offset
                    .load(std::sync::atomic::Ordering::Relaxed)
                    == end
        })
        .await;
    }

    // When there is no new data, the master sends heartbeats that contain the end of its log.
    assert_eq!(frame(&mut stream).await, encode_header(end, 0));
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stock_slave_is_sent_what_a_4_9_7_master_sent() {
    a_master_sends_what_upstream_sent("4.9.7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stock_slave_is_sent_what_a_5_3_3_master_sent() {
    a_master_sends_what_upstream_sent("5.3.3").await;
}

/// Returns the positions that the slave reported in the recording. Repeated reports, which only
/// keep the connection alive, are left out.
fn reports(recording: &[RecordedRead]) -> Vec<u64> {
    let mut reports: Vec<u64> = recording
        .iter()
        .filter(|r| r.from_slave)
        .map(|r| u64::from_be_bytes(r.bytes[..].try_into().unwrap()))
        .collect();
    reports.dedup();
    reports
}

async fn report(stream: &mut TcpStream) -> u64 {
    let mut bytes = [0; 8];
    timeout(TIMEOUT, stream.read_exact(&mut bytes))
        .await
        .expect("a report in time")
        .unwrap();
    u64::from_be_bytes(bytes)
}

/// Starts a slave for which the test plays the master. The test accepts the slave's connections on
/// the returned listener, and writes the replication stream.
async fn slave_of_this_test(dir: &Path) -> (TcpListener, Arc<Broker>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = BrokerConfig {
        ha_master_address: listener.local_addr().unwrap().to_string(),
        ..no_deliveries(slave(dir, 1))
    };
    (listener, start_broker(config).await)
}

async fn a_slave_answers_as_upstream_did(server: &str) {
    let recording = recording(server);
    let dir = tempfile::tempdir().unwrap();
    let (listener, slave) = slave_of_this_test(dir.path()).await;
    let (mut stream, _) = listener.accept().await.unwrap();
    let expected = reports(&recording);
    assert_eq!(report(&mut stream).await, expected[0]);

    let mut seen = vec![expected[0]];
    let mut sent = HaTransferStreamDecoder::default();
    let mut end = 0;
    for read in recording.iter().filter(|r| !r.from_slave) {
        stream.write_all(&read.bytes).await.unwrap();
        let mut input = &read.bytes[..];
        while let Some(piece) = sent.next(&mut input).unwrap() {
            if let HaStreamEvent::Data {
                position,
                bytes,
                last: true,
            } = piece
            {
                end = position + bytes.len() as u64;
            }
        }
        while *seen.last().unwrap() < end {
            let next = report(&mut stream).await;
            if next != *seen.last().unwrap() {
                seen.push(next);
            }
        }
    }

    assert_eq!(seen, expected);
    let log: Vec<u8> = chunks(&sent_by_master(&recording))
        .into_iter()
        .flat_map(|(_, data)| data)
        .collect();
    assert!(bytes(&slave, 0) == log);
    assert_eq!(slave.state.store.confirm_offset(), log.len() as u64);
    assert!(
        !slave.state.store.queues().is_empty(),
        "the slave fills its queues"
    );
    slave.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_reports_to_a_4_9_7_master_as_upstream_did() {
    a_slave_answers_as_upstream_did("4.9.7").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_reports_to_a_5_3_3_master_as_upstream_did() {
    a_slave_answers_as_upstream_did("5.3.3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_arrives_byte_by_byte_gives_the_same_log() {
    let sent = sent_by_master(&recording("4.9.7"));
    let dir = tempfile::tempdir().unwrap();
    let (listener, slave) = slave_of_this_test(dir.path()).await;
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.set_nodelay(true).unwrap();
    for byte in &sent {
        stream.write_all(&[*byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    let log: Vec<u8> = chunks(&sent)
        .into_iter()
        .flat_map(|(_, data)| data)
        .collect();
    eventually("all arrived", async || {
        slave.state.store.confirm_offset() == log.len() as u64
    })
    .await;

    assert!(bytes(&slave, 0) == log);
    slave.shutdown().await;
}

/// If the connection breaks anywhere in a chunk, the slave continues where it stopped.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_breaks_within_a_chunk_leaves_no_gap() {
    let all = chunks(&sent_by_master(&recording("5.3.3")));
    let log: Vec<u8> = all.iter().flat_map(|(_, data)| data.clone()).collect();
    let dir = tempfile::tempdir().unwrap();
    let (listener, slave) = slave_of_this_test(dir.path()).await;
    let mut expected = 0;
    for cut in [1, 11, 12, 13, 100, 300] {
        let (mut stream, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        let from = report(&mut stream).await;
        assert_eq!(from, expected, "it asks for what it lacks");
        let mut bytes = encode_header(from, (log.len() as u64 - from) as u32).to_vec();
        bytes.extend_from_slice(&log[from as usize..]);
        bytes.truncate(cut);
        stream.write_all(&bytes).await.unwrap();
        expected = from + cut.saturating_sub(HEADER_BYTES) as u64;
        eventually("what came is kept", async || {
            slave.state.store.appended_offset() == expected
        })
        .await;
    }

    let (mut stream, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    assert_eq!(report(&mut stream).await, expected);

    // If the master continues at another position, the slave closes the connection.
    stream
        .write_all(&encode_header(expected + 1, 0))
        .await
        .unwrap();
    let mut rest = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut rest))
        .await
        .unwrap()
        .unwrap();
    let (mut stream, _) = timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
    assert_eq!(report(&mut stream).await, expected);

    let mut bytes = encode_header(expected, (log.len() as u64 - expected) as u32).to_vec();
    bytes.extend_from_slice(&log[expected as usize..]);
    stream.write_all(&bytes).await.unwrap();
    eventually("the rest", async || {
        slave.state.store.confirm_offset() == log.len() as u64
    })
    .await;
    slave.shutdown().await;
}

/// Returns the config of a master that shuts down without waiting for its slave. Use it in tests in
/// which the slave never reports its position.
fn master_without_grace_period(dir: &std::path::Path) -> BrokerConfig {
    BrokerConfig {
        shutdown_grace_period_ms: 0,
        ..master(dir, "ASYNC_MASTER")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stock_slave_without_a_log_begins_with_the_last_file() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master_without_grace_period(dir.path())).await;
    let client = TestClient::of(&master);
    while master.state.store.written_offset() < 3 * SEGMENT as u64 {
        client.sent(&"x".repeat(4_000), 0).await;
    }
    let end = harness::settled_log_end(&master);
    let last_file = end - end % SEGMENT as u64;

    let first_position = async |report: u64| -> Option<u64> {
        let mut stream = TcpStream::connect(master.state.node.ha_address())
            .await
            .unwrap();
        stream.write_all(&report.to_be_bytes()).await.unwrap();
        let mut header = [0; HEADER_BYTES];
        let read = timeout(harness::TIMEOUT, stream.read_exact(&mut header));
        read.await.unwrap().ok()?;
        Some(u64::from_be_bytes(header[..8].try_into().unwrap()))
    };
    assert_eq!(first_position(0).await, Some(last_file));
    assert_eq!(first_position(5_000).await, Some(5_000), "any byte");
    assert_eq!(first_position(end).await, Some(end), "a heartbeat");
    assert_eq!(
        first_position(end + 1).await,
        None,
        "nothing to send from there"
    );
    assert_eq!(first_position(!0).await, Some(0), "ours: exactly from 0");
    assert_eq!(first_position(!8_192).await, Some(8_192));
    master.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_neither_keep_a_slave_out_nor_replace_one() {
    const MORE_THAN_THE_LIMIT: usize = 100;
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let address = &master.state.node.ha_address();
    let mut silent = Vec::new();
    let mut slaves = Vec::new();

    for count in 1..=2 {
        for _ in 0..MORE_THAN_THE_LIMIT {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let mut slave = TcpStream::connect(address).await.unwrap();
        slave.write_all(&0u64.to_be_bytes()).await.unwrap();
        slaves.push(slave);
        let replicas = &master.state.replicas;
        eventually("all slaves follow", async || {
            replicas.slaves().len() == count
        })
        .await;
    }

    master.shutdown().await;
}

/// Chunks have at most the configured size and never contain data of two files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chunks_are_bounded_and_never_cross_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        ha_transfer_batch_size: 10_000,
        ..master_without_grace_period(dir.path())
    };
    let master = start_broker(config).await;
    let client = TestClient::of(&master);

    while master.state.store.written_offset() < 2 * SEGMENT as u64 {
        client.sent(&"x".repeat(3_000), 0).await;
    }
    let end = harness::settled_log_end(&master);
    let mut stream = TcpStream::connect(master.state.node.ha_address())
        .await
        .unwrap();
    stream.write_all(&(!0u64).to_be_bytes()).await.unwrap();
    let mut at = 0;
    let mut copy = Vec::new();

    while at < end {
        let bytes = chunk(&mut stream, at).await;
        let size = (bytes.len() - HEADER_BYTES) as u64;
        assert_eq!(&bytes[..8], &at.to_be_bytes());
        assert!(size <= 10_000);
        assert!((at + size - 1) / SEGMENT as u64 == at / SEGMENT as u64);
        copy.extend_from_slice(&bytes[HEADER_BYTES..]);
        at += size;
    }

    assert!(copy == self::bytes(&master, 0), "padding included");
    master.shutdown().await;
}

/// With a stock (Apache) master, a slave can compare the two logs only by their offsets. That does
/// not reveal a diverged log, so the slave also checks the first bytes that it receives before it
/// stores them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stock_master_with_a_diverged_log_is_rejected_with_an_explanation() {
    let log: Vec<u8> = chunks(&sent_by_master(&recording("5.3.3")))
        .into_iter()
        .flat_map(|(_, data)| data)
        .collect();
    let dir = tempfile::tempdir().unwrap();
    let (listener, slave) = slave_of_this_test(dir.path()).await;
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut whole = encode_header(0, log.len() as u32).to_vec();
    whole.extend_from_slice(&log);
    stream.write_all(&whole).await.unwrap();
    let end = log.len() as u64;
    eventually("the slave has it", async || {
        slave.state.store.confirm_offset() == end
    })
    .await;
    drop(stream);

    // From now on the master sends data from the middle of a message.
    let mut other = encode_header(end, 100).to_vec();
    other.extend_from_slice(&log[50..150]);
    let master = tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_eq!(report(&mut stream).await, end);
            stream.write_all(&other).await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });

    eventually("it says why", async || {
        let reason = broker::replication::ha::ready(&slave.state).err();
        reason.is_some_and(|reason| reason.to_string().contains("the two logs differ"))
    })
    .await;
    master.abort();
    assert_eq!(slave.state.store.appended_offset(), end);
    assert_eq!(slave.state.store.poisoned(), None);
    slave.shutdown().await;
}

/// A fake of a master's main port. The function `F` returns the response for each request code.
struct MainPort<F>(F);

impl<F: Fn(i32) -> RemotingCommand + Send + Sync + 'static> RemotingService for MainPort<F> {
    type ConnectionState = ();

    fn request(
        &self,
        _: &Arc<Connection>,
        (): &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let response = self.0(request.to_command().code);
        response.reply_to(&request).encode(out);
    }
}

/// A master that the test plays, together with a real slave. The master's main port and replication
/// port are not adjacent, and the slave does not know the master's addresses yet.
struct FakeMaster {
    address: String,
    ha_address: String,
    replication: TcpListener,
    slave: Arc<Broker>,
    _stop: DropGuard,
}

impl FakeMaster {
    async fn start(
        dir: &Path,
        respond: impl Fn(i32) -> RemotingCommand + Send + Sync + 'static,
    ) -> Self {
        let replication = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let main = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [address, ha_address] =
            [&main, &replication].map(|l| l.local_addr().unwrap().to_string());
        let service = Arc::new(MainPort(respond));
        let stop = CancellationToken::new();
        tokio::spawn(server::serve(
            main.into(),
            ServerConfig::default(),
            service,
            stop.clone(),
        ));
        Self {
            address,
            ha_address,
            replication,
            slave: start_broker(slave(dir, 1)).await,
            _stop: stop.drop_guard(),
        }
    }

    /// Gives the slave the master's main address and replication address, as a name server would.
    fn register(&self) {
        Leadership::of(&self.slave.state).update_master(|known| {
            *known = MasterAddress {
                address: Some(self.address.clone()),
                ha_address: Some(self.ha_address.clone()),
            };
        });
    }

    /// The first position that the slave asks for on its next connection.
    async fn next_start(&self) -> u64 {
        let accepted = timeout(TIMEOUT, self.replication.accept()).await;
        report(&mut accepted.unwrap().unwrap().0).await
    }
}

/// The response of a stock master of this group, whose log begins at 0.
fn stock_response(broker_name: &str, code: i32) -> RemotingCommand {
    let body = match code {
        request_code::GET_BROKER_RUNTIME_INFO => {
            r#"{"table":{"commitLogMinOffset":"0","commitLogMaxOffset":"200000"}}"#.to_owned()
        }
        request_code::GET_BROKER_CONFIG => format!("brokerName={broker_name}\n"),
        _ => return RemotingCommand::not_supported(code),
    };
    RemotingCommand::response(response_code::SUCCESS).with_body(body)
}

async fn await_disconnect_reason(slave: &Broker, part: &str) {
    eventually(part, async || {
        let reason = slave.state.ha_client.status().disconnect_reason;
        reason.is_some_and(|reason| reason.contains(part))
    })
    .await;
    assert_eq!(slave.state.ha_client.status().connect_count, 0);
}

/// An empty slave asks its master where the log begins. If the master is too busy to answer, the
/// slave must ask again. The slave must not begin with the master's last file, because the slave
/// would then never get the earlier files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_slave_asks_a_busy_stock_master_again_where_its_log_begins() {
    const REFUSED: u32 = 2;
    let dir = tempfile::tempdir().unwrap();
    let requests = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&requests);
    let master = FakeMaster::start(dir.path(), move |code| match code {
        request_code::GET_BROKER_RUNTIME_INFO
            if counter.fetch_add(1, Ordering::Relaxed) < REFUSED =>
        {
            RemotingCommand::error(response_code::SYSTEM_BUSY, "broker busy")
        }
        _ => stock_response("g", code),
    })
    .await;
    master.register();
    // The slave asks for position 1, because position 0 would mean "the last file".
    assert_eq!(master.next_start().await, 1);
    assert!(requests.load(Ordering::Relaxed) > REFUSED);
    master.slave.shutdown().await;
}

/// When a stock (Apache) master restarts, it registers with the name server only after its slave
/// has connected. The slave must therefore use the addresses that the master announces directly to
/// the slave.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_finds_a_returning_stock_master_at_the_address_that_it_announces() {
    let dir = tempfile::tempdir().unwrap();
    let master = FakeMaster::start(dir.path(), |code| stock_response("g", code)).await;
    let announcement = RemotingCommand::request(request_code::EXCHANGE_BROKER_HA_INFO)
        .with_ext("masterAddress", &master.address)
        .with_ext("masterHaAddress", &master.ha_address);
    assert!(
        TestClient::of(&master.slave)
            .call(announcement)
            .await
            .is_success()
    );
    assert_eq!(master.next_start().await, 1);
    master.slave.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_copies_nothing_from_a_stock_master_of_another_group() {
    let dir = tempfile::tempdir().unwrap();
    let master = FakeMaster::start(dir.path(), |code| stock_response("other", code)).await;
    master.register();
    await_disconnect_reason(&master.slave, "is other, not the master").await;
    master.slave.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_slave_copies_nothing_if_its_ha_master_address_leads_to_a_former_master() {
    let dir = tempfile::tempdir().unwrap();
    let master = start_broker(master(dir.path(), "ASYNC_MASTER")).await;
    let former = start_broker(BrokerConfig {
        listen_port: 10911,
        ..slave(dir.path(), 1)
    })
    .await;
    let slave = start_broker(BrokerConfig {
        ha_master_address: former.state.node.ha_address(),
        ..slave(dir.path(), 2)
    })
    .await;
    points_at(&slave, &master);
    await_disconnect_reason(&slave, "leads to another broker").await;
    for broker in [slave, former, master] {
        broker.shutdown().await;
    }
}
