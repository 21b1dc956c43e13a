use std::sync::atomic::AtomicUsize;

use bytes::BufMut;
use memory::{MemoryBudget, STALL_TIMEOUT};
use protocol::response_code;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};

use super::time_slice::TIME_SLICE;
use super::*;
use crate::client::{ClientConfig, RemotingClient};

const ECHO: i32 = 10;
const LATER: i32 = 11;
const CALL_BACK: i32 = 12;
const BIG: i32 = 13;
const DEFERRED: i32 = 14;
/// A request that takes one time slice of the paused clock.
const SLOW: i32 = 15;
const DEFERRAL: Duration = Duration::from_secs(300);
const BIG_RESPONSE: usize = 64 * 1024;

/// Echoes bodies, answers some requests from another task, and counts calls.
#[derive(Default)]
struct EchoService {
    batches: AtomicUsize,
    requests: AtomicUsize,
    requests_in_long_turns: AtomicUsize,
    opened: AtomicUsize,
    closed: AtomicUsize,
}

impl RemotingService for EchoService {
    type ConnectionState = ();

    fn opened(&self, _connection: &Arc<Connection>) {
        self.opened.fetch_add(1, Ordering::Relaxed);
    }

    fn request(
        &self,
        connection: &Arc<Connection>,
        _local: &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if runtime::event_loop::is_long_turn() {
            self.requests_in_long_turns.fetch_add(1, Ordering::Relaxed);
        }

        let answer = |body: Bytes| {
            RemotingCommand::response(response_code::SUCCESS)
                .with_body(body)
                .reply_to(&request)
        };
        let body = Bytes::copy_from_slice(request.body);

        match request.header.code {
            ECHO => answer(body).encode(out),
            LATER => {
                let connection = Arc::clone(connection);
                let answer = answer(body);
                std::thread::spawn(move || connection.send(&answer));
            }
            CALL_BACK => {
                let connection = Arc::clone(connection);
                let key = request.reply_key();
                tokio::spawn(async move {
                    let called = connection
                        .invoke(RemotingCommand::request(39), Duration::from_secs(5))
                        .await
                        .unwrap();
                    connection.send(
                        &RemotingCommand::response(0)
                            .with_body(called.body)
                            .reply_to(&key),
                    );
                });
            }
            DEFERRED if connection.is_resumed() => answer(body).encode(out),
            DEFERRED => connection.defer_request(DEFERRAL),
            SLOW => {
                // The first poll of this future advances the clock.
                let advance = pin!(tokio::time::advance(TIME_SLICE));
                let _ = advance.poll(&mut Context::from_waker(Waker::noop()));
                answer(body).encode(out);
            }
            BIG => answer(vec![7; BIG_RESPONSE].into()).encode(out),
            code => RemotingCommand::not_supported(code)
                .reply_to(&request)
                .encode(out),
        }
    }

    fn batch_end(&self, _: &Arc<Connection>, _: &mut (), _: &mut BytesMut) {
        self.batches.fetch_add(1, Ordering::Relaxed);
    }

    fn closed(&self, _: &Arc<Connection>, _: &mut ()) {
        self.closed.fetch_add(1, Ordering::Relaxed);
    }
}

struct ConnectionFixture {
    peer: DuplexStream,
    service: Arc<EchoService>,
    connection: Arc<Connection>,
    shared: Arc<SharedConnectionState>,
    task: tokio::task::JoinHandle<()>,
}

/// A connection over a pipe with a buffer of `pipe` bytes in each direction.
fn rig(config: ServerConfig, pipe: usize) -> ConnectionFixture {
    rig_at("127.0.0.1:1", config, pipe)
}

fn rig_at(address: &str, config: ServerConfig, pipe: usize) -> ConnectionFixture {
    let (peer, io) = duplex(pipe);
    let service = Arc::new(EchoService::default());
    let address = address.parse().unwrap();
    let shared = Arc::new(SharedConnectionState::default());
    let connection = Connection::new(address, address, &config, Arc::clone(&shared), None);
    let task = {
        let service = Arc::clone(&service);
        let connection = Arc::clone(&connection);
        tokio::spawn(async move { run(&connection, io, &config, &*service).await })
    };
    ConnectionFixture {
        peer,
        service,
        connection,
        shared,
        task,
    }
}

fn request(code: i32, opaque: i32, body: &[u8]) -> RemotingCommand {
    let mut request = RemotingCommand::request(code).with_body(body.to_vec());
    request.opaque = opaque;
    request
}

async fn read_frame(io: &mut (impl AsyncReadExt + Unpin)) -> RemotingCommand {
    let length = io.read_u32().await.unwrap() as usize;
    let mut frame = vec![0; length];
    io.read_exact(&mut frame).await.unwrap();
    RemotingCommand::decode(&frame).unwrap()
}

/// Checks that the peer reads the end of the stream, with no data before it.
async fn expect_end(peer: &mut DuplexStream) {
    assert_eq!(
        peer.read_u8().await.unwrap_err().kind(),
        std::io::ErrorKind::UnexpectedEof
    );
}

#[tokio::test(start_paused = true)]
async fn pipelined_requests_are_answered_as_one_batch() {
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    let mut frames = BytesMut::new();
    for opaque in 0..20 {
        request(ECHO, opaque, &[opaque as u8]).encode(&mut frames);
    }
    rig.peer.write_all(&frames).await.unwrap();
    for opaque in 0..20 {
        let response = read_frame(&mut rig.peer).await;
        assert_eq!(
            (response.opaque, &response.body[..]),
            (opaque, &[opaque as u8][..])
        );
        assert!(response.is_response());
    }
    assert_eq!(rig.service.requests.load(Ordering::Relaxed), 20);
    assert_eq!(rig.service.batches.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn other_tasks_run_between_slow_pipelined_requests() {
    const REQUESTS: usize = 20;
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    let mut frames = BytesMut::new();
    for opaque in 0..REQUESTS {
        request(SLOW, opaque as i32, b"").encode(&mut frames);
    }
    rig.peer.write_all(&frames).await.unwrap();
    rig.peer.shutdown().await.unwrap();

    let mut previous_count = 0;
    while previous_count < REQUESTS {
        tokio::task::yield_now().await;
        let count = rig.service.requests.load(Ordering::Relaxed);
        assert!(count - previous_count <= 2, "{previous_count} to {count}");
        previous_count = count;
    }

    // The pauses change nothing else, although the peer has already finished sending.
    for opaque in 0..REQUESTS {
        assert_eq!(read_frame(&mut rig.peer).await.opaque, opaque as i32);
    }
    expect_end(&mut rig.peer).await;
}

#[tokio::test(start_paused = true)]
async fn many_busy_connections_of_one_user_or_of_strangers_delay_another_user_only_briefly() {
    const BUSY_CONNECTIONS: u32 = 50;
    let config = ServerConfig {
        requires_authentication: true,
        ..ServerConfig::default()
    };
    let connect = |user: Option<&str>| {
        let (peer, io) = duplex(1 << 16);
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let connection = Connection::new(address, address, &config, Arc::default(), None);
        let time_share = TimeShareCell::new(TimeShare::UNIDENTIFIED);
        connection.set_time_share_cell(time_share.clone());
        if let Some(user) = user {
            connection.set_user_memory(&config.memory.for_user(&user.into()));
            connection.set_identified();
        }

        let task_config = config.clone();
        let task = async move { run(&connection, io, &task_config, &EchoService::default()).await };
        tokio::spawn(config.event_loop.run(time_share, task));
        peer
    };

    for busy_user in [Some("noisy"), None] {
        let slow_frame = request(SLOW, 0, b"").to_frame();
        let mut busy_peers = Vec::new();
        for _ in 0..BUSY_CONNECTIONS {
            let mut peer = connect(busy_user);
            peer.write_all(&slow_frame).await.unwrap();
            busy_peers.push(peer);
        }

        let started_at = Instant::now();
        echo(&mut connect(Some("quiet")), 1).await;
        assert!(started_at.elapsed() < BUSY_CONNECTIONS / 2 * TIME_SLICE);

        for peer in &mut busy_peers {
            assert!(read_frame(peer).await.is_response());
        }
    }
}

/// Postpones each request to its timer, and reports whether that timer runs in a long turn.
struct PostponingService(tokio::sync::mpsc::UnboundedSender<bool>);

impl RemotingService for PostponingService {
    type ConnectionState = Option<Instant>;

    fn request(
        &self,
        _: &Arc<Connection>,
        due_at: &mut Option<Instant>,
        _: RemotingRequestView<'_>,
        _: &mut BytesMut,
    ) {
        *due_at = Some(Instant::now() + Duration::from_millis(20));
    }

    fn timer(&self, due_at: &Option<Instant>) -> Option<Instant> {
        *due_at
    }

    fn on_timer(&self, _: &Arc<Connection>, due_at: &mut Option<Instant>, _: &mut BytesMut) {
        *due_at = None;
        self.0.send(runtime::event_loop::is_long_turn()).unwrap();
    }
}

#[tokio::test]
async fn an_expensive_request_that_the_service_postpones_gets_another_long_turn() {
    let config = ServerConfig {
        requires_authentication: true,
        ..ServerConfig::default()
    };
    let (mut peer, io) = duplex(1 << 20);
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let connection = Connection::new(address, address, &config, Arc::default(), None);
    let time_share = TimeShareCell::new(TimeShare::unique());
    connection.set_time_share_cell(time_share.clone());

    let (sender, mut is_long_turn) = tokio::sync::mpsc::unbounded_channel();
    let service = PostponingService(sender);
    let task_config = config.clone();
    let task = async move { run(&connection, io, &task_config, &service).await };
    tokio::spawn(config.event_loop.run(time_share, task));

    let expensive = request(BIG, 1, &vec![0; LONG_TURN_BYTES + 1]).to_frame();
    peer.write_all(&expensive).await.unwrap();
    assert_eq!(is_long_turn.recv().await, Some(true));

    let cheap = request(BIG, 2, b"small").to_frame();
    peer.write_all(&cheap).await.unwrap();
    assert_eq!(is_long_turn.recv().await, Some(false));

    // The timer also runs after the connection has closed.
    peer.write_all(&expensive).await.unwrap();
    drop(peer);
    assert_eq!(is_long_turn.recv().await, Some(true));
}

#[tokio::test]
async fn only_the_expensive_requests_of_a_limited_share_are_served_in_long_turns() {
    let large_text = "x".repeat(LONG_TURN_BYTES + 1);
    let properties = "p".repeat(LONG_TURN_BYTES / 32);
    let batch = |message_count: usize, body: &[u8]| {
        let message = protocol::message::BatchMessage {
            flag: 0,
            body,
            properties: &[b'p'; 128],
        };
        let mut encoded = Vec::new();
        for _ in 0..message_count {
            protocol::message::push_batch_message(&mut encoded, &message).unwrap();
        }
        request(protocol::request_code::SEND_MESSAGE, 1, &encoded)
    };
    let requests = [
        (request(BIG, 1, b"small"), false),
        (request(BIG, 1, large_text.as_bytes()), true),
        (request(BIG, 1, b"").with_ext("name", &large_text), true),
        (request(ECHO, 1, large_text.as_bytes()), false),
        (batch(2, large_text.as_bytes()), false),
        (batch(LONG_TURN_BYTES / 128, b"body"), true),
        (batch(2, b"body").with_ext("properties", &properties), false),
        (batch(64, b"body").with_ext("properties", &properties), true),
    ];

    let config = ServerConfig {
        requires_authentication: true,
        ..ServerConfig::default()
    };
    for share in [TimeShare::unique(), TimeShare::UNLIMITED] {
        let (mut peer, io) = duplex(1 << 20);
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let connection = Connection::new(address, address, &config, Arc::default(), None);
        let time_share = TimeShareCell::new(share);
        connection.set_time_share_cell(time_share.clone());

        let service = Arc::new(EchoService::default());
        let task_service = Arc::clone(&service);
        let task_config = config.clone();
        let task = async move { run(&connection, io, &task_config, &*task_service).await };
        tokio::spawn(config.event_loop.run(time_share, task));

        for (index, (command, is_expensive)) in requests.iter().enumerate() {
            peer.write_all(&command.to_frame()).await.unwrap();
            assert!(read_frame(&mut peer).await.is_response());
            let count = service.requests_in_long_turns.swap(0, Ordering::Relaxed);
            let expects_long_turn = *is_expensive && share != TimeShare::UNLIMITED;
            assert_eq!(count, usize::from(expects_long_turn), "request {index}");
        }
    }
}

/// The paused clock advances only while all tasks wait, so this test hangs if the connection's timer
/// keeps firing for a deadline that does not apply.
#[tokio::test(start_paused = true)]
async fn the_frame_timeout_does_not_wake_a_connection_that_has_stopped_reading() {
    let config = ServerConfig {
        outbox_backpressure_bytes: SMALL_BYTES,
        ..ServerConfig::default()
    };
    let idle_timeout = config.idle_timeout;
    let mut rig = rig(config, 1 << 10);
    let frames = request(BIG, 1, b"").to_frame().repeat(2);
    rig.peer.write_all(&frames).await.unwrap();

    for _ in 0..4 {
        tokio::time::sleep(idle_timeout / 2).await;
        rig.peer.read_exact(&mut [0; 1 << 10]).await.unwrap();
    }
    assert!(rig.connection.is_open());
    assert_eq!(rig.service.requests.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_frame_may_come_byte_by_byte() {
    let mut rig = rig(ServerConfig::default(), 1);
    let frame = request(ECHO, 3, &[9; 300]).to_frame();
    let (mut reader, mut writer) = tokio::io::split(rig.peer);
    let write = async {
        for byte in frame {
            writer.write_u8(byte).await.unwrap();
        }
    };
    let (response, ()) = tokio::join!(read_frame(&mut reader), write);
    assert_eq!(&response.body[..], [9; 300]);
    rig.shared.stop();
    rig.task.await.unwrap();
    rig.peer = reader.unsplit(writer);
    expect_end(&mut rig.peer).await;
}

#[tokio::test]
async fn a_oneway_request_is_never_answered() {
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    for command in [
        request(ECHO, 1, b"a").oneway(),
        request(LATER, 2, b"b").oneway(),
        request(999, 3, b"c").oneway(),
        request(ECHO, 4, b"d"),
    ] {
        rig.peer.write_all(&command.to_frame()).await.unwrap();
    }
    assert_eq!(read_frame(&mut rig.peer).await.opaque, 4);
    rig.peer.shutdown().await.unwrap();
    rig.task.await.unwrap();
    expect_end(&mut rig.peer).await;
    assert_eq!(rig.service.closed.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn an_unknown_code_gets_upstreams_text() {
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    rig.peer
        .write_all(&request(999, 3, b"").to_frame())
        .await
        .unwrap();
    let response = read_frame(&mut rig.peer).await;
    assert_eq!(response.code, response_code::REQUEST_CODE_NOT_SUPPORTED);
    assert_eq!(response.remark.unwrap(), " request type 999 not supported");
}

#[tokio::test]
async fn malformed_frames_end_the_connection() {
    let too_long = (17u32 << 20).to_be_bytes().to_vec();
    let tls = vec![0x16, 3, 1, 0, 0];
    let lying_header = [&12u32.to_be_bytes()[..], &[0, 0xFF, 0xFF, 0xFF], &[0; 8]].concat();
    let bad_kind = [&12u32.to_be_bytes()[..], &[9, 0, 0, 1], &[0; 8]].concat();
    let bad_json = [&12u32.to_be_bytes()[..], &[0, 0, 0, 8], b"notjson!"].concat();
    let empty = vec![0; 4];
    for bytes in [too_long, tls, lying_header, bad_kind, bad_json, empty] {
        let mut rig = rig(ServerConfig::default(), 1 << 16);
        rig.peer.write_all(&bytes).await.unwrap();
        rig.task.await.unwrap();
        expect_end(&mut rig.peer).await;
        assert!(!rig.connection.is_open());
        assert!(!rig.connection.send(&RemotingCommand::request(1)));
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_is_closed() {
    let started = Instant::now();
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    expect_end(&mut rig.peer).await;
    assert_eq!(started.elapsed().as_secs(), 120);
}

#[tokio::test(start_paused = true)]
async fn a_frame_that_is_queued_as_the_idle_time_ends_is_sent() {
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    tokio::time::sleep(ServerConfig::default().idle_timeout).await;
    assert!(rig.connection.send(&request(ECHO, 7, b"x")));
    assert_eq!(read_frame(&mut rig.peer).await.opaque, 7);
}

#[tokio::test(start_paused = true)]
async fn traffic_keeps_a_connection_open() {
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    for opaque in 0..10 {
        tokio::time::advance(Duration::from_secs(100)).await;
        rig.peer
            .write_all(&request(ECHO, opaque, b"x").to_frame())
            .await
            .unwrap();
        assert_eq!(read_frame(&mut rig.peer).await.opaque, opaque);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_frame_times_out_although_bytes_trickle_in() {
    let started = Instant::now();
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    rig.peer.write_u32(1 << 20).await.unwrap();
    while rig.peer.write_u8(0).await.is_ok() {
        tokio::time::advance(Duration::from_secs(10)).await;
        tokio::task::yield_now().await;
        assert!(started.elapsed().as_secs() < 200);
    }
    rig.task.await.unwrap();
}

const MIB: usize = 1 << 20;

/// A budget of 3 MiB for requests, 3 MiB for responses and 1 MiB for unauthenticated peers.
fn small_budget() -> (MemoryBudget, ServerConfig) {
    let memory = MemoryBudget::new(8 * MIB);
    let config = ServerConfig {
        memory: memory.clone(),
        ..ServerConfig::default()
    };
    (memory, config)
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::task::yield_now().await;
    }
}

async fn echo(peer: &mut DuplexStream, bytes: usize) {
    let frame = request(ECHO, 1, &vec![5; bytes]).to_frame();
    peer.write_all(&frame).await.unwrap();
    assert!(read_frame(peer).await.body == vec![5; bytes]);
}

/// A connection whose peer has sent the first part of a long frame.
async fn begun_frame(config: &ServerConfig, length: usize) -> ConnectionFixture {
    let mut rig = rig(config.clone(), 1 << 16);
    rig.peer.write_u32(length as u32).await.unwrap();
    rig.peer.write_all(&[0; SMALL_BYTES]).await.unwrap();
    rig
}

#[tokio::test(start_paused = true)]
async fn long_frames_take_turns_and_their_memory_is_freed() {
    let (memory, config) = small_budget();
    // One of the frames is larger than the whole pool.
    let clients = [2 * MIB, 5 * MIB, 2 * MIB, MIB, 100_000, 2 * MIB].map(|bytes| {
        let mut rig = rig(config.clone(), 1 << 16);
        tokio::spawn(async move {
            echo(&mut rig.peer, bytes).await;
            echo(&mut rig.peer, bytes / 10).await;
            rig
        })
    });
    let mut rigs = Vec::new();
    for client in clients {
        rigs.push(client.await.unwrap());
    }
    assert!(memory.requests.waits() > 0);
    tokio::time::sleep(2 * MEMORY_REVIEW_INTERVAL).await;
    assert!(rigs.iter().all(|rig| rig.connection.is_open()));
    assert_eq!(memory.pools().map(|(_, pool)| pool.used()), [0; 8]);
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_frame_loses_its_memory_only_if_others_wait_for_it() {
    let (memory, config) = small_budget();
    let holder = begun_frame(&config, 2 * MIB).await;
    tokio::time::sleep(3 * STALL_TIMEOUT).await;
    let mut other = rig(config, 1 << 16);
    echo(&mut other.peer, 1_000).await;
    assert!(holder.connection.is_open());
    echo(&mut other.peer, MIB).await;
    assert!(!holder.connection.is_open());
    assert_eq!(memory.requests.evictions(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_deferred_for_long_loses_its_memory_only_if_others_wait_for_it() {
    let (memory, config) = small_budget();
    let mut holder = rig(config.clone(), 1 << 16);
    let frame = request(DEFERRED, 0, &vec![0; 2 * MIB]).to_frame();
    holder.peer.write_all(&frame).await.unwrap();
    tokio::time::sleep(3 * STALL_TIMEOUT).await;
    assert!(holder.connection.is_open());
    let began = Instant::now();
    echo(&mut rig(config, 1 << 16).peer, MIB).await;
    assert!(!holder.connection.is_open() && began.elapsed() < STALL_TIMEOUT);
    assert_eq!(memory.requests.evictions(), 1);
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_peers_take_no_memory_from_the_others() {
    let (memory, mut config) = small_budget();
    config.requires_authentication = true;
    let _holder = begun_frame(&config, 3 * MIB).await;
    until(|| memory.pre_admission_requests.used() > 3 * MIB).await;
    let mut known = rig(config, 1 << 16);
    known.connection.set_identified();
    echo(&mut known.peer, 2 * MIB).await;
    assert_eq!(memory.pools().map(|(_, pool)| pool.waits()), [0; 8]);
}

#[tokio::test(start_paused = true)]
async fn strangers_at_one_address_do_not_delay_a_large_first_request_from_another() {
    let (memory, mut config) = small_budget();
    config.requires_authentication = true;
    let mut strangers = Vec::new();
    for _ in 0..4 {
        strangers.push(begun_frame(&config, 3 * MIB).await);
    }
    until(|| memory.pre_admission_requests.waits() == 3).await;

    let start = Instant::now();
    echo(&mut rig_at("10.0.0.2:1", config, 1 << 16).peer, 3 * MIB).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_user_who_does_not_read_loses_its_own_connections_and_puts_no_pressure_on_others() {
    let (memory, mut config) = small_budget();
    config.requires_authentication = true;
    let [mut noisy, mut quiet] = [(); 2].map(|()| rig(config.clone(), 1 << 16));
    for (rig, user, bytes) in [
        (&mut noisy, "noisy", 4 * MIB),
        (&mut quiet, "quiet", MIB / 2),
    ] {
        rig.connection
            .set_user_memory(&memory.for_user(&user.into()));
        echo(&mut rig.peer, 1).await;
        assert!(rig.connection.send_encoded(&vec![0; bytes]));
    }
    assert!(!quiet.connection.is_congested());

    tokio::time::sleep(2 * STALL_TIMEOUT).await;
    assert!(quiet.connection.is_open() && !noisy.connection.is_open());
}

#[tokio::test(start_paused = true)]
async fn output_memory_is_reclaimed_from_a_stalled_peer_but_not_from_a_slow_one() {
    let (memory, config) = small_budget();
    let [stalled, mut slow] = [(); 2].map(|()| rig(config.clone(), 1 << 16));
    for rig in [&stalled, &slow] {
        assert!(rig.connection.send_encoded(&vec![0; 3 * MIB]));
    }

    let connection = Arc::clone(&stalled.connection);
    let turn = tokio::spawn(async move { connection.response_turn().await.is_some() });
    assert!(slow.connection.try_response_turn().is_none());
    let reads = async {
        for _ in 0..48 {
            slow.peer.read_exact(&mut [0; 1 << 16]).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    let ((), slow_turn) = tokio::join!(reads, slow.connection.response_turn());
    assert!(slow_turn.is_some() && !turn.await.unwrap());
    assert!(slow.connection.is_open() && !stalled.connection.is_open());

    let responses = &memory.responses;
    assert_eq!((responses.used(), responses.evictions()), (0, 1));
}

#[tokio::test]
async fn zero_copy_bodies_are_written_in_order() {
    let mut rig = rig(ServerConfig::default(), 1_000);
    for opaque in 0..30 {
        let frame = request(40, opaque, &[opaque as u8; 20_000]).to_frame();
        let (head, body) = frame.split_at(frame.len() - 20_000);
        if opaque % 3 == 0 {
            rig.connection.send_with_body(head, body.to_vec().into());
        } else {
            rig.connection.send_encoded(&frame);
        }
        if opaque % 4 == 0 {
            tokio::task::yield_now().await;
        }
    }
    for opaque in 0..30 {
        let frame = read_frame(&mut rig.peer).await;
        assert!(frame.opaque == opaque && frame.body[..] == [opaque as u8; 20_000]);
    }
}

#[tokio::test]
async fn at_the_connection_limit_a_new_connection_evicts_a_silent_one() {
    let config = ServerConfig {
        max_connections: 2,
        ..ServerConfig::default()
    };
    let server = server(config, "127.0.0.1:0").await;
    let connect = async || TcpStream::connect(&server.address).await.unwrap();
    let ask = async |stream: &mut TcpStream| {
        let frame = request(ECHO, 1, b"").to_frame();
        stream.write_all(&frame).await.unwrap();
        assert_eq!(read_frame(stream).await.opaque, 1);
    };
    let mut oldest = connect().await;
    ask(&mut oldest).await;
    let mut silent = connect().await;
    ask(&mut connect().await).await;
    assert_eq!(silent.read(&mut [0]).await.unwrap_or(0), 0);
    ask(&mut oldest).await;
}

#[tokio::test]
async fn a_peer_that_does_not_read_gets_backpressure() {
    let config = ServerConfig {
        outbox_backpressure_bytes: 4 * BIG_RESPONSE,
        ..ServerConfig::default()
    };
    let mut rig = rig(config, 1 << 14);
    let mut frames = BytesMut::new();
    const REQUESTS: i32 = 100;
    for opaque in 0..REQUESTS {
        request(BIG, opaque, b"").encode(&mut frames);
    }
    rig.peer.write_all(&frames[..frames.len()]).await.unwrap();

    // Wait until the service's request count stops growing. The count must stop long before the
    // service has handled all requests.
    let mut seen = 0;
    loop {
        tokio::task::yield_now().await;
        let now = rig.service.requests.load(Ordering::Relaxed);
        if now > 0 && now == seen {
            break;
        }
        seen = now;
    }

    assert!(
        seen < 10,
        "{seen} requests were handled for a peer that reads nothing"
    );
    for opaque in 0..REQUESTS {
        let response = read_frame(&mut rig.peer).await;
        assert_eq!(
            (response.opaque, response.body.len()),
            (opaque, BIG_RESPONSE)
        );
    }
}

#[tokio::test]
async fn a_peer_that_never_reads_is_disconnected() {
    let config = ServerConfig {
        outbox_hard_limit_bytes: 1 << 20,
        ..ServerConfig::default()
    };
    let rig = rig(config, 16);
    let mut accepted = 0;
    while rig.connection.send_encoded(&[0; 1 << 16]) {
        accepted += 1;
        assert!(accepted < 100);
    }
    rig.task.await.unwrap();
    assert!(!rig.connection.is_open());
}

#[tokio::test]
async fn frames_from_another_thread_are_written_in_order() {
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    let connection = Arc::clone(&rig.connection);
    let sender = std::thread::spawn(move || {
        for opaque in 0..1000 {
            connection.send(&request(40, opaque, b""));
        }
    });
    for opaque in 0..1000 {
        assert_eq!(read_frame(&mut rig.peer).await.opaque, opaque);
    }
    sender.join().unwrap();
}

#[tokio::test]
async fn shutdown_writes_what_is_queued_first() {
    let mut rig = rig(ServerConfig::default(), 64);
    for opaque in 0..50 {
        assert!(rig.connection.send(&request(40, opaque, &[1; 100])));
    }
    rig.shared.stop();
    for opaque in 0..50 {
        assert_eq!(read_frame(&mut rig.peer).await.opaque, opaque);
    }
    expect_end(&mut rig.peer).await;
    rig.task.await.unwrap();
}

#[tokio::test]
async fn invoke_fails_when_the_connection_ends() {
    let rig = rig(ServerConfig::default(), 1 << 16);
    let connection = Arc::clone(&rig.connection);
    let call = tokio::spawn(async move {
        connection
            .invoke(RemotingCommand::request(1), Duration::from_secs(60))
            .await
    });
    while rig.connection.pending_responses.lock().is_empty() {
        tokio::task::yield_now().await;
    }
    drop(rig.peer);
    assert!(matches!(call.await.unwrap(), Err(InvokeError::Closed(_))));
    assert!(rig.connection.pending_responses.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn invoke_fails_after_its_timeout() {
    let rig = rig(ServerConfig::default(), 1 << 16);
    let call = rig
        .connection
        .invoke(RemotingCommand::request(1), Duration::from_secs(3))
        .await;
    assert!(matches!(call, Err(InvokeError::Timeout(..))));
    assert!(rig.connection.pending_responses.lock().is_empty());
}

struct TestServer {
    address: String,
    service: Arc<EchoService>,
    shutdown: CancellationToken,
    task: tokio::task::JoinHandle<std::io::Result<()>>,
}

async fn server(config: ServerConfig, address: &str) -> TestServer {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let service = Arc::new(EchoService::default());
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(crate::serve(
        listener.into(),
        config,
        Arc::clone(&service),
        shutdown.clone(),
    ));
    TestServer {
        address,
        service,
        shutdown,
        task,
    }
}

#[tokio::test]
async fn client_and_server_call_each_other_on_one_connection() {
    let server = server(ServerConfig::default(), "127.0.0.1:0").await;
    for serialize_type in [SerializeType::Json, SerializeType::RocketMq] {
        let client = RemotingClient::new(ClientConfig {
            serialize_type,
            ..ClientConfig::default()
        });
        client.set_handler(|_, request| {
            Some(RemotingCommand::response(0).with_body(format!("called with {}", request.code)))
        });
        let invoke = |code, body: &'static [u8]| {
            client.invoke(
                &server.address,
                RemotingCommand::request(code).with_body(body),
                Duration::from_secs(5),
            )
        };
        let (echo, later, back) = tokio::join!(
            invoke(ECHO, b"one"),
            invoke(LATER, b"two"),
            invoke(CALL_BACK, b"")
        );
        let echo = echo.unwrap();
        assert_eq!(
            (&echo.body[..], echo.serialize_type),
            (&b"one"[..], serialize_type)
        );
        assert_eq!(&later.unwrap().body[..], b"two");
        assert_eq!(&back.unwrap().body[..], b"called with 39");

        client
            .oneway(&server.address, RemotingCommand::request(ECHO))
            .await
            .unwrap();
        client.shutdown().await;
    }

    assert_eq!(server.service.opened.load(Ordering::Relaxed), 2);
    server.shutdown.cancel();
    server.task.await.unwrap().unwrap();
    assert_eq!(server.service.closed.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn the_client_reconnects() {
    let first = server(ServerConfig::default(), "127.0.0.1:0").await;
    let client = RemotingClient::default();
    let call = || {
        client.invoke(
            &first.address,
            RemotingCommand::request(ECHO),
            Duration::from_secs(5),
        )
    };
    call().await.unwrap();
    first.shutdown.cancel();
    first.task.await.unwrap().unwrap();

    let refused = loop {
        // The call itself may be the first to notice that the old connection is closed.
        match call().await {
            Err(InvokeError::Closed(_)) => {}
            other => break other,
        }
    };
    assert!(
        matches!(refused, Err(InvokeError::Connect(..))),
        "{refused:?}"
    );

    let second = server(ServerConfig::default(), &first.address).await;
    call().await.unwrap();
    assert_eq!(second.service.opened.load(Ordering::Relaxed), 1);
    client.shutdown().await;
    second.shutdown.cancel();
    second.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn connections_beyond_the_limit_are_closed() {
    let config = ServerConfig {
        max_connections: 1,
        ..ServerConfig::default()
    };
    let server = server(config, "127.0.0.1:0").await;
    let mut first = TcpStream::connect(&server.address).await.unwrap();
    let mut frame = BytesMut::new();
    frame.put_slice(&request(ECHO, 1, b"").to_frame());
    first.write_all(&frame).await.unwrap();
    assert_eq!(read_frame(&mut first).await.opaque, 1);
    let mut second = TcpStream::connect(&server.address).await.unwrap();
    assert_eq!(second.read(&mut [0]).await.unwrap_or(0), 0);
    first.write_all(&frame).await.unwrap();
    assert_eq!(read_frame(&mut first).await.opaque, 1);
    server.shutdown.cancel();
    server.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn frames_from_other_threads_bypass_a_parked_task_without_interleaving() {
    const SENDERS: usize = 4;
    const FRAMES: usize = 400;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let (stream, address) = listener.accept().await.unwrap();
    let service = Arc::new(EchoService::default());
    let shared = Arc::new(SharedConnectionState::default());
    let config = ServerConfig::default();
    let connection = Connection::new(address, address, &config, Arc::clone(&shared), None);
    let socket = TcpSocketHalves::new(stream.into(), &connection);
    let task = tokio::spawn({
        let service = Arc::clone(&service);
        let connection = Arc::clone(&connection);
        async move { run(&connection, socket, &config, &*service).await }
    });

    // After its first response, the connection's task goes to sleep. While it sleeps, `send` writes
    // a frame to the socket directly, before returning.
    let mut frame = BytesMut::new();
    request(ECHO, 1, b"first").encode(&mut frame);
    peer.write_all(&frame).await.unwrap();
    assert_eq!(read_frame(&mut peer).await.opaque, 1);
    while connection.outbox.lock().waker.is_none() {
        tokio::task::yield_now().await;
    }
    assert!(connection.send(&request(LATER, 2, b"past")));
    assert!(connection.outbox.lock().was_written_by_other_thread);
    assert_eq!(read_frame(&mut peer).await.opaque, 2);

    // Several threads send more than the socket accepts, while the connection's task answers other
    // requests.
    let senders: Vec<_> = (0..SENDERS)
        .map(|sender| {
            let connection = Arc::clone(&connection);
            std::thread::spawn(move || {
                for n in 0..FRAMES {
                    let opaque = (1000 * (sender + 1) + n) as i32;
                    let body = vec![opaque as u8; 1 + (n * 97) % 20_000];
                    assert!(connection.send(&request(LATER, opaque, &body)));
                }
            })
        })
        .collect();
    let mut next = [0; SENDERS + 1];
    let (mut reader, mut writer) = peer.split();
    let echoes = async {
        for n in 0..FRAMES {
            let mut frame = BytesMut::new();
            request(ECHO, n as i32, &[n as u8; 300]).encode(&mut frame);
            writer.write_all(&frame).await.unwrap();
        }
    };
    let reads = async {
        for _ in 0..(SENDERS + 1) * FRAMES {
            let command = read_frame(&mut reader).await;
            let sender = command.opaque as usize / 1000;
            let n = command.opaque as usize % 1000;
            assert_eq!(n, next[sender]);
            next[sender] += 1;
            assert!(
                command
                    .body
                    .iter()
                    .all(|byte| *byte == command.opaque as u8)
            );
        }
    };
    tokio::join!(echoes, reads);
    for sender in senders {
        sender.join().unwrap();
    }
    shared.stop();
    task.await.unwrap();
    assert!(!connection.send(&request(LATER, 3, b"closed")));
}

#[test]
fn an_oversized_response_is_replaced_by_an_error() {
    let response = RemotingCommand::response(0).with_body(vec![0; protocol::MAX_FRAME]);
    let request = RemotingCommand::request(21);
    let frame = response.reply_to(&request).to_frame();
    let read = RemotingCommand::decode(&frame[4..]).unwrap();
    assert_eq!((read.code, read.opaque), (1, request.opaque));
    assert!(read.remark.unwrap().contains("a frame can have only"));
}

#[tokio::test(start_paused = true)]
async fn notices_for_a_congested_peer_are_merged_limited_and_sent_later() {
    const NOTICE: i32 = 40;
    let config = ServerConfig {
        outbox_backpressure_bytes: SMALL_BYTES,
        ..ServerConfig::default()
    };
    let mut rig = rig(config, 1 << 10);
    let notice = |number: usize| {
        RemotingCommand::request(NOTICE).with_ext("consumerGroup", format!("{number:04}"))
    };
    let mut sent_notice = notice(0).oneway();
    sent_notice.opaque = 0;
    let kept_count = MAX_POSTPONED_NOTICE_BYTES / sent_notice.to_frame().len();

    rig.connection.send(&request(BIG, 1, &[0; BIG_RESPONSE]));
    let unsent_bytes = rig.connection.unsent_bytes();
    for number in 0..kept_count + 10 {
        rig.connection.notify(notice(number));
        rig.connection.notify(notice(0));
    }
    assert_eq!(rig.connection.unsent_bytes(), unsent_bytes);

    assert_eq!(read_frame(&mut rig.peer).await.code, BIG);
    for number in 0..kept_count {
        let received = read_frame(&mut rig.peer).await;
        assert!(received.is_oneway());
        assert_eq!(received.ext_fields, notice(number).ext_fields);
    }
    rig.connection.notify(notice(9_999));
    let received = read_frame(&mut rig.peer).await;
    assert_eq!(received.ext("consumerGroup"), Some("9999"));
}

#[tokio::test]
async fn an_oversized_request_is_not_sent() {
    let address = "127.0.0.1:1".parse().unwrap();
    let connection = Connection::detached(address, address);
    let request = RemotingCommand::request(17).with_body(vec![0; protocol::MAX_FRAME]);
    let refused = connection.invoke(request, Duration::from_secs(1)).await;
    assert!(
        matches!(refused, Err(InvokeError::TooLong(..))),
        "{refused:?}"
    );
    assert!(connection.take_sent().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_deferred_request_is_resumed_regardless_of_the_tasks_coop_budget() {
    for used in 0..=128 {
        let (mut peer, io) = duplex(1024);
        let frame = request(DEFERRED, 1, b"").to_frame();
        peer.write_all(&frame).await.unwrap();
        tokio::spawn(async move {
            for _ in 0..used {
                tokio::task::coop::consume_budget().await;
            }
            let address = "127.0.0.1:1".parse().unwrap();
            let connection = Connection::detached(address, address);
            run(
                &connection,
                io,
                &ServerConfig::default(),
                &EchoService::default(),
            )
            .await;
        });

        let response = tokio::time::timeout(2 * DEFERRAL, read_frame(&mut peer)).await;
        assert!(response.is_ok(), "{used}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deferred_request_keeps_its_order_and_does_not_trigger_the_idle_timeout() {
    assert!(DEFERRAL > ServerConfig::default().idle_timeout);
    let mut rig = rig(ServerConfig::default(), 1 << 16);
    let mut frames = BytesMut::new();
    for (opaque, code) in (0..).zip([ECHO, DEFERRED, ECHO, DEFERRED]) {
        request(code, opaque, b"").encode(&mut frames);
    }
    rig.peer.write_all(&frames).await.unwrap();
    let begun = Instant::now();
    for (opaque, waits) in (0..).zip([0, 1, 1, 2]) {
        assert_eq!(read_frame(&mut rig.peer).await.opaque, opaque);
        assert_eq!(begun.elapsed().as_secs(), waits * DEFERRAL.as_secs());
    }
    assert_eq!(rig.service.requests.load(Ordering::Relaxed), 6);
}

#[tokio::test(start_paused = true)]
async fn buffered_output_is_flushed_while_a_connection_does_not_read() {
    let echo = RemotingCommand::request(ECHO).to_frame();
    let deferred_frame = RemotingCommand::request(DEFERRED).to_frame();
    let long_request = RemotingCommand::request(ECHO).with_body(vec![7; 2 * SMALL_BYTES]);

    for pausing_frame in [deferred_frame, long_request.to_frame()] {
        let config = ServerConfig::default();
        let _others = config
            .memory
            .requests
            .charge(config.memory.requests.limit());
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let connection = Connection::new(address, address, &config, Arc::default(), None);
        let (near_end, mut peer) = duplex(64 << 10);
        peer.write_all(&[&echo[..], &pausing_frame].concat())
            .await
            .unwrap();

        // Like TLS, this stream holds output back until it is flushed.
        let stream = tokio::io::BufWriter::new(near_end);
        tokio::spawn(
            async move { run(&connection, stream, &config, &EchoService::default()).await },
        );
        let response = tokio::time::timeout(Duration::from_secs(1), peer.read_u32()).await;
        assert!(matches!(response, Ok(Ok(_))));
    }
}

#[test]
fn a_peer_that_leaves_short_relayed_responses_unread_is_disconnected() {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let connection = Connection::detached(address, address);
    let pool = &connection.memory().responses;
    let response = RemotingCommand::response(response_code::SUCCESS).with_body(vec![0; 10_000]);
    let _others = pool.charge(4 * pool.limit());

    // The first two responses make the connection congested.
    let relayed_count = (0..100)
        .take_while(|_| connection.relay(response.clone()))
        .count();
    assert_eq!(relayed_count, 2 + MAX_OVERDRAFT_BYTES / 10_000);
    assert_eq!(pool.evictions(), 1);
    assert!(!connection.is_open());
}

#[tokio::test(start_paused = true)]
async fn a_forwarding_connection_reads_responses_while_its_peer_does_not_read() {
    let config = ServerConfig {
        forwarded_response_pool: Some(MemoryPool::new(8 << 20)),
        ..ServerConfig::default()
    };
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let connection = Connection::detached(address, address);
    let (near_end, mut peer) = duplex(64 << 10);
    let handle = Arc::clone(&connection);
    tokio::spawn(async move { run(&handle, near_end, &config, &EchoService::default()).await });

    // The first request of a connection has the opaque id 0, as a new response has.
    let request = RemotingCommand::request(ECHO).with_body(vec![7; 4 << 20]);
    let respond = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(connection.is_congested());
        let response = RemotingCommand::response(response_code::SUCCESS);
        peer.write_all(&response.to_frame()).await.unwrap();
    };
    let (result, ()) = tokio::join!(connection.invoke(request, Duration::from_secs(5)), respond);
    assert!(result.unwrap().is_success());
}

#[tokio::test(start_paused = true)]
async fn relayed_responses_keep_their_memory_and_large_ones_are_read_in_turn() {
    let pool = MemoryPool::new(8 << 20);
    let config = ServerConfig {
        forwarded_response_pool: Some(pool.clone()),
        ..ServerConfig::default()
    };
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let [near, far] = [(); 2].map(|()| Connection::detached(address, address));
    let (near_end, far_end) = duplex(64 << 10);

    for (connection, io, config) in [
        (Arc::clone(&near), near_end, config),
        (far, far_end, ServerConfig::default()),
    ] {
        tokio::spawn(async move { run(&connection, io, &config, &EchoService::default()).await });
    }

    let echo = async |bytes: usize| {
        let request = RemotingCommand::request(ECHO).with_body(vec![7; bytes]);
        let body = near
            .invoke(request, Duration::from_secs(60))
            .await
            .unwrap()
            .body;
        assert!(body == vec![7; bytes]);
        body
    };
    let first = echo(500_000).await;
    let small = echo(50_000).await;
    assert_eq!(pool.used() / 1_000, 550);

    let mut second = pin!(echo(400_000));
    let early = tokio::time::timeout(Duration::from_secs(1), &mut second).await;
    assert!(early.is_err());
    drop((first, small));
    let second = second.await;
    assert_eq!(pool.used() / 1_000, 400);

    drop(second);
    assert_eq!(pool.used(), 0);
}
