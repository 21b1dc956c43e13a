//! Tests a broker at its limits: with a disk that fails, fills up or hangs, with too many requests
//! in flight, and with readers that are far behind.

use std::fs::File;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use config::broker::FlushDiskType;
use harness::{
    AdjustableClock, RecordingClient, TIMEOUT, TestBroker, eventually, eventually_blocking,
    free_port,
};
use protocol::body::ConsumeType;
use protocol::{RemotingCommand, message, request_code as code, response_code};
use store::{Clock, Disk, RealDisk, SystemClock};

use super::support::*;
use crate::pops::pop_request;
use crate::support::metric;

const OVER_THE_BOUND: &str = "[PC_SYNCHRONIZED]broker busy, start flow control for a while";

/// A disk whose writes and syncs the test can make fail or hang. Each field holds 0 to let the
/// operation succeed, an error number to make it fail, or [`STALL`] to make it hang.
#[derive(Default)]
struct FaultyDisk {
    write: AtomicI32,
    sync: AtomicI32,
}

const STALL: i32 = -1;
const EIO: i32 = 5;
const ENOSPC: i32 = 28;
const EROFS: i32 = 30;

/// Stalls a disk operation until this guard is dropped. The guard is also dropped when a test
/// fails, so that the test can still stop its broker.
struct StallGuard<'a>(&'a AtomicI32);

impl<'a> StallGuard<'a> {
    fn new(fault: &'a AtomicI32) -> Self {
        fault.store(STALL, Ordering::SeqCst);
        Self(fault)
    }
}

impl Drop for StallGuard<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::SeqCst);
    }
}

fn inject(fault: &AtomicI32) -> io::Result<()> {
    loop {
        match fault.load(Ordering::SeqCst) {
            0 => return Ok(()),
            STALL => std::thread::sleep(Duration::from_millis(1)), // a disk that does not answer
            error => return Err(io::Error::from_raw_os_error(error)),
        }
    }
}

impl Disk for FaultyDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        inject(&self.write)?;
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        inject(&self.sync)?;
        RealDisk.sync_data(file)
    }
}

fn message_of(body: Vec<u8>) -> RemotingCommand {
    harness::send_request("T", 0, 4, "", &body)
}

async fn send(client: &RecordingClient, body: &str) -> RemotingCommand {
    client.send(message_of(body.into())).await
}

fn bodies(response: &RemotingCommand) -> Vec<String> {
    let records = message::records(&response.body);
    records
        .map(|record| String::from_utf8_lossy(record.unwrap().body).into_owned())
        .collect()
}

/// Returns the status line and the body of a probe's response.
async fn probe(port: u16, path: &str) -> String {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let address = ("127.0.0.1", port);
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: b\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_reads_much_from_disk_is_slowed_down() {
    let rig = TestBroker::start_with(|config| {
        // Lower `maxMessageSize` to keep the in-memory ring small. The ring always has room for
        // four messages of that size.
        config.max_message_size = 64 << 10;
        config.access_message_in_memory_max_ratio = 0;
        config.cold_data_flow_control_enable = true;
        config.cg_cold_read_threshold = 1;
    })
    .await;
    let admin = &rig.admin;
    admin.create_topic("T", 1).await;
    // Send more than the broker keeps in memory.
    let body = "x".repeat(4_000);
    for _ in 0..600 {
        admin.produce("T", 0, &body, "").await;
    }
    let mut push = consumer("c", "push", &["T"]);
    push.consumer_data_set[0].consume_type = ConsumeType::ConsumePassively;
    admin.heartbeat(&push).await;
    // The cold-read limit applies to a period of 5 s, so a slow machine may need more than two
    // pulls to reach it.
    let pull_until = async |group: &str, reached: &dyn Fn(&RemotingCommand) -> bool| {
        eventually(&format!("{group} is slowed down"), async || {
            reached(&admin.pull(group, "T", 0, 0).await)
        })
        .await;
    };
    let count = |response: &RemotingCommand| message::records(&response.body).count();
    pull_until("push", &|response| {
        response.code == response_code::SYSTEM_BUSY
    })
    .await;
    // A throttled pull consumer has to wait for a second, and then gets a single message.
    pull_until("pull", &|response| {
        response.code == 0 && count(response) > 1
    })
    .await;
    pull_until("pull", &|response| {
        response.code == 0 && count(response) == 1
    })
    .await;

    let info = admin.ok_json(code::GET_COLD_DATA_FLOW_CTR_INFO, &[]).await;
    assert_eq!(info["cgColdReadThreshold"], 1);
    assert!(info["runtimeTable"]["pull"]["coldAcc"].is_i64(), "{info}");
    let set = admin
        .with_body(code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG, "push=1000000000\n")
        .await;
    assert_eq!(set.code, response_code::SUCCESS);
    for _ in 0..3 {
        let response = admin.pull("push", "T", 0, 0).await;
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
    }
    let wrong = admin
        .with_body(code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG, "push=much\n")
        .await;
    assert!(wrong.remark.unwrap().contains("push=much"));
    admin
        .with_body(code::REMOVE_COLD_DATA_FLOW_CTR_CONFIG, "push")
        .await;
    pull_until("push", &|response| {
        response.code == response_code::SYSTEM_BUSY
    })
    .await;

    let mode = |mode| [("READ_AHEAD_MODE", mode)];
    let set = admin.ok(code::SET_COMMITLOG_READ_MODE, &mode("1")).await;
    assert!(set.remark.unwrap().ends_with("success, mode: 1"));
    assert!(!rig.broker.state.node.config().data_read_ahead_enable);
    let refused = admin.call(code::SET_COMMITLOG_READ_MODE, &mode("7")).await;
    assert_eq!(refused.code, response_code::SYSTEM_ERROR);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_failure_fails_pending_and_new_sends_until_a_restart() {
    for (failing_sync, error) in [
        (true, "Input/output error"),
        (false, "Read-only file system"),
    ] {
        let disk = Arc::new(FaultyDisk::default());
        let port = free_port();
        let change = |config: &mut broker::BrokerConfig| {
            config.flush_disk_type = FlushDiskType::SyncFlush;
            config.http_port = port;
        };
        let rig = TestBroker::builder()
            .disk(disk.clone())
            .config(change)
            .start()
            .await;
        let good = send(&rig.admin, "good").await;
        assert_eq!(good.code, response_code::SUCCESS, "{:?}", good.remark);
        let metrics = probe(port, "/metrics").await;
        assert_eq!(metric(&metrics, "rocketmq_store_poisoned", &[]), Some(0.0));

        // The following sends must be waiting for their acknowledgement when the disk fails. So let
        // the sync hang until all of their messages are written, and only then make it fail.
        const WAITING: usize = 8;
        disk.sync.store(STALL, Ordering::SeqCst);
        let mut waiting = tokio::task::JoinSet::new();
        for n in 0..WAITING {
            let client = rig.client();
            waiting.spawn(async move { send(&client, &format!("lost {n}")).await });
        }
        eventually("all wait", async || {
            rig.broker.state.pending_send_acks.waiting() == WAITING
        })
        .await;
        if failing_sync {
            disk.sync.store(EIO, Ordering::SeqCst);
        } else {
            disk.write.store(EROFS, Ordering::SeqCst);
            let refused = send(&rig.client(), "the one whose write fails").await;
            assert_eq!(refused.code, response_code::SYSTEM_ERROR);
            disk.sync.store(0, Ordering::SeqCst);
        }
        while let Some(response) = waiting.join_next().await {
            let response = response.unwrap();
            let remark = response.remark.unwrap_or_default();
            assert_eq!(response.code, response_code::SYSTEM_ERROR, "{remark}");
            assert!(remark.contains(error), "{remark}");
        }
        assert_eq!(rig.broker.state.pending_send_acks.bytes_in_flight(), 0);

        let refused = send(&rig.admin, "later").await;
        let remark = refused.remark.unwrap_or_default();
        assert_eq!(
            refused.code,
            response_code::SERVICE_NOT_AVAILABLE,
            "{remark}"
        );
        assert!(
            remark.starts_with("service not available now: the store failed, restart the broker: ")
                && remark.contains(error),
            "{remark}"
        );
        for path in ["/readyz", "/livez"] {
            let response = probe(port, path).await;
            assert!(response.starts_with("HTTP/1.1 503"), "{path}: {response}");
            assert!(response.contains(error), "{path}: {response}");
        }
        let metrics = probe(port, "/metrics").await;
        for (name, value) in [
            ("rocketmq_store_poisoned", 1.0),
            ("rocketmq_store_writable", 0.0),
        ] {
            assert_eq!(metric(&metrics, name, &[]), Some(value), "{metrics}");
        }
        let pulled = rig.admin.pull("G", "T", 0, 0).await;
        assert_eq!(bodies(&pulled)[0], "good", "what is there is still read");

        disk.write.store(0, Ordering::SeqCst);
        disk.sync.store(0, Ordering::SeqCst);
        let rig = TestBroker::builder()
            .directory(rig.stop().await)
            .config(change)
            .start()
            .await;
        let next = send(&rig.admin, "next").await;
        assert_eq!(next.code, response_code::SUCCESS, "{:?}", next.remark);
        let found = bodies(&rig.admin.pull("G", "T", 0, 0).await);
        assert_eq!((&*found[0], &*found[found.len() - 1]), ("good", "next"));
        assert_eq!(probe(port, "/livez").await.get(..12), Some("HTTP/1.1 200"));
        rig.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_rejects_sends_until_space_is_freed_and_keeps_accepted_messages() {
    let disk = Arc::new(FaultyDisk::default());
    let rig = TestBroker::builder().disk(disk.clone()).start().await;
    assert_eq!(
        send(&rig.admin, "before").await.code,
        response_code::SUCCESS
    );

    disk.write.store(ENOSPC, Ordering::SeqCst);
    let client = rig.client();
    let taken = tokio::spawn(async move { send(&client, "taken").await });
    eventually("the disk is full", async || {
        rig.broker.state.store.writable().is_err()
    })
    .await;
    let refused = send(&rig.admin, "refused").await;
    assert_eq!(refused.code, response_code::SERVICE_NOT_AVAILABLE);

    let remark = refused.remark.unwrap();
    assert!(
        remark.starts_with("service not available now: the disk is full: "),
        "{remark}"
    );
    assert!(
        rig.broker
            .ready()
            .unwrap_err()
            .to_string()
            .contains("the disk is full")
    );
    assert!(
        !taken.is_finished(),
        "nothing is acknowledged that is not written"
    );

    disk.write.store(0, Ordering::SeqCst);
    assert_eq!(taken.await.unwrap().code, response_code::SUCCESS);
    eventually("there is room", async || {
        rig.broker.state.store.writable().is_ok()
    })
    .await;
    assert_eq!(send(&rig.admin, "after").await.code, response_code::SUCCESS);

    let found = bodies(&rig.admin.pull("G", "T", 0, 0).await);
    assert_eq!(found, ["before", "taken", "after"]);
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sends_in_flight_are_bounded_per_connection_and_in_total() {
    const BODY: usize = 16 << 10;
    const PER_CONNECTION: usize = 256 << 10;
    const IN_ALL: usize = 1 << 20;
    let disk = Arc::new(FaultyDisk::default());
    let rig = TestBroker::builder()
        .disk(disk.clone())
        .config(|config| {
            config.flush_disk_type = FlushDiskType::SyncFlush;
            config.max_in_flight_bytes_per_connection = PER_CONNECTION as i64;
            config.max_in_flight_bytes = IN_ALL as i64;
            config.sync_flush_timeout = i32::MAX;
            config.tail_ring_bytes = 8 << 20;
        })
        .start()
        .await;
    assert_eq!(send(&rig.admin, "first").await.code, response_code::SUCCESS);

    disk.sync.store(STALL, Ordering::SeqCst);
    let responses = Arc::new((AtomicUsize::new(0), AtomicUsize::new(0)));
    let mut sends = tokio::task::JoinSet::new();
    let mut clients = Vec::new();
    let pile = |client: &Arc<RecordingClient>, sends: &mut tokio::task::JoinSet<()>| {
        let responses = responses.clone();
        let client = client.clone();
        sends.spawn(async move {
            let response = client.send(message_of(vec![b'x'; BODY])).await;
            if response.code == response_code::SUCCESS {
                responses.0.fetch_add(1, Ordering::SeqCst);
            } else {
                let remark = response.remark.as_deref();
                assert_eq!(
                    (response.code, remark),
                    (response_code::SYSTEM_BUSY, Some(OVER_THE_BOUND))
                );
                responses.1.fetch_add(1, Ordering::SeqCst);
            }
        });
    };

    let known =
        || rig.broker.state.pending_send_acks.waiting() + responses.1.load(Ordering::SeqCst);

    // Each connection sends until the broker refuses a request. The broker still accepts requests
    // on the next connection, because this limit applies to each connection separately.
    for connection in 0..3 {
        let client = Arc::new(rig.client());
        let refused = responses.1.load(Ordering::SeqCst);
        while responses.1.load(Ordering::SeqCst) == refused {
            let before = known();
            pile(&client, &mut sends);
            eventually("it waits or is refused", async || known() > before).await;
        }
        clients.push(client);
        let held = usize::try_from(rig.broker.state.pending_send_acks.bytes_in_flight()).unwrap()
            / (connection + 1);
        assert!(
            (PER_CONNECTION..PER_CONNECTION + 2 * BODY).contains(&held),
            "{held}"
        );
    }

    // Add connections until together they reach the broker-wide limit.
    let refused = responses.1.load(Ordering::SeqCst);
    while responses.1.load(Ordering::SeqCst) == refused {
        let client = Arc::new(rig.client());
        let before = known();
        pile(&client, &mut sends);
        eventually("it waits or is refused", async || known() > before).await;
        clients.push(client);
    }

    let held = usize::try_from(rig.broker.state.pending_send_acks.bytes_in_flight()).unwrap();
    assert!((IN_ALL..IN_ALL + 2 * BODY).contains(&held), "{held}");
    let waiting = rig.broker.state.pending_send_acks.waiting();
    disk.sync.store(0, Ordering::SeqCst);
    while let Some(done) = sends.join_next().await {
        done.unwrap();
    }
    assert_eq!(
        responses.0.load(Ordering::SeqCst),
        waiting,
        "who was not refused is stored"
    );
    assert_eq!(rig.broker.state.pending_send_acks.bytes_in_flight(), 0);

    let again = clients[0].send(message_of(vec![b'x'; BODY])).await;
    assert_eq!(
        again.code,
        response_code::SUCCESS,
        "the bound is free again"
    );
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_far_behind_do_not_hold_up_the_hot_tail() {
    const OLD: usize = 400;
    // Lower `maxMessageSize` to keep the in-memory ring small. The ring always has room for four
    // messages of that size.
    let rig = TestBroker::start_with(|config| config.max_message_size = 64 << 10).await;
    // Send one message at a time, because the broker rejects messages that do not fit into its
    // in-memory ring.
    for _ in 0..OLD {
        let sent = rig.admin.send(message_of(vec![b'o'; 16 << 10])).await;
        assert_eq!(sent.code, response_code::SUCCESS, "{:?}", sent.remark);
    }

    // Block all threads that read from disk.
    let (release, held) = std::sync::mpsc::channel::<()>();
    let held = Arc::new(runtime::sync::Mutex::new(held));
    let hanging = Arc::new(AtomicUsize::new(0));
    let taken = {
        let held = held.clone();
        let hanging = hanging.clone();
        move || {
            let held = held.clone();
            let hanging = hanging.clone();
            move || {
                hanging.fetch_add(1, Ordering::SeqCst);
                let _ = held.lock().recv();
            }
        }
    };
    for _ in 0..64 {
        assert!(rig.broker.state.pools.cold_reads.run(taken()));
    }

    eventually("the readers hang", async || {
        hanging.load(Ordering::SeqCst) > 0
    })
    .await;
    let mut cold = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let reader = rig.client();
        cold.spawn(async move { reader.pull("Cold", "T", 0, 0).await });
    }
    let began = Instant::now();
    let hot = rig.client();

    for n in 0..200i64 {
        let offset = OLD as i64 + n;
        let sent = send(&hot, "hot").await;
        assert_eq!(sent.code, response_code::SUCCESS, "{:?}", sent.remark);
        let pulled = hot.pull("Hot", "T", 0, offset).await;
        assert_eq!(bodies(&pulled), ["hot"]);
    }

    println!("200 hot messages there and back in {:?}", began.elapsed());
    assert_eq!(
        cold.try_join_next().map(|_| ()),
        None,
        "the cold readers still wait"
    );

    drop(release);
    while let Some(response) = cold.join_next().await {
        let response = response.unwrap();
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
        assert!(!response.body.is_empty());
    }

    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_for_messages_deleted_by_retention_report_that_they_are_gone() {
    const MESSAGES: usize = 100;
    const HOUR: Duration = Duration::from_secs(3600);
    let directory = tempfile::tempdir().unwrap();

    // Schedule the daily deletion half a day from now, so that it does not happen during the test.
    let delete_when = (u32::from(SystemClock.local_hour()) + 100 + 12) % 24;
    let rig = TestBroker::builder()
        .directory(directory)
        .clock_ahead(100 * HOUR)
        .config(|config| {
            config.file_reserved_time = 99;
            config.delete_when = format!("{delete_when:02}");
            // Other files on this disk must not influence the test.
            config.disk_max_used_space_ratio = 95;
        })
        .start()
        .await;
    for n in 0..MESSAGES {
        let sent = rig.admin.send(message_of(vec![n as u8; 64 << 10])).await;
        assert_eq!(sent.code, response_code::SUCCESS, "{:?}", sent.remark);
    }

    let queue = [("topic", "T"), ("queueId", "0")];
    let min = || async {
        let response = rig.admin.ok(code::GET_MIN_OFFSET, &queue).await;
        response.ext("offset").unwrap().parse::<i64>().unwrap()
    };
    assert_eq!(min().await, 0);

    let earliest = rig.admin.ok(code::GET_EARLIEST_MSG_STORETIME, &queue).await;
    assert!(
        rig.broker
            .state
            .store
            .wait_flushed(rig.broker.state.store.written_offset(), TIMEOUT)
    );

    rig.admin.ok(code::DELETE_EXPIRED_COMMITLOG, &[]).await;
    let first = eventually("the minimum offset moves", async || {
        Some(min().await).filter(|first| *first >= MESSAGES as i64 / 2)
    })
    .await;
    let moved = rig.admin.pull("G", "T", 0, 0).await;
    assert_eq!(
        (moved.code, moved.remark.as_deref()),
        (response_code::PULL_OFFSET_MOVED, Some("OFFSET_TOO_SMALL"))
    );

    let next: i64 = moved.ext("nextBeginOffset").unwrap().parse().unwrap();
    assert_eq!(moved.ext("minOffset"), moved.ext("nextBeginOffset"));
    assert!(next >= first);
    let there = rig.admin.pull("G", "T", 0, next).await;
    assert_eq!(there.code, response_code::SUCCESS, "{:?}", there.remark);

    let record = message::records(&there.body).next().unwrap().unwrap();
    assert_eq!((record.queue_offset, record.body[0]), (next, next as u8));
    assert_ne!(
        rig.admin
            .ok(code::GET_EARLIEST_MSG_STORETIME, &queue)
            .await
            .ext("timestamp"),
        earliest.ext("timestamp")
    );

    // A search by time finds nothing older than the remaining messages.
    let fields = [("topic", "T"), ("queueId", "0"), ("timestamp", "0")];
    let oldest = rig
        .admin
        .ok(code::SEARCH_OFFSET_BY_TIMESTAMP, &fields)
        .await;
    assert_eq!(oldest.ext("offset").unwrap().parse::<i64>().unwrap(), next);

    // After a restart, a pull of a deleted message is still redirected to the first remaining one.
    let rig = TestBroker::builder()
        .directory(rig.stop().await)
        .start()
        .await;
    let moved = rig.admin.pull("G", "T", 0, 0).await;
    assert_eq!(
        moved
            .ext("nextBeginOffset")
            .unwrap()
            .parse::<i64>()
            .unwrap(),
        next
    );
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn beyond_the_limit_of_long_polls_a_pull_is_answered_at_once() {
    let rig = TestBroker::start_with(|config| config.max_long_polls = 2).await;
    assert_eq!(send(&rig.admin, "first").await.code, response_code::SUCCESS);
    let poll = || {
        let client = rig.client();
        let fields = [
            ("consumerGroup", "G"),
            ("topic", "T"),
            ("queueId", "0"),
            ("queueOffset", "1"),
            ("maxMsgNums", "32"),
            ("sysFlag", "6"),
            ("commitOffset", "0"),
            ("suspendTimeoutMillis", "60000"),
            ("subscription", "*"),
            ("subVersion", "0"),
            ("expressionType", "TAG"),
        ];
        async move { client.call(code::PULL_MESSAGE, &fields).await }
    };
    let waiting = [tokio::spawn(poll()), tokio::spawn(poll())];

    eventually("two wait", async || {
        rig.broker.state.suspended_polls.len() == 2
    })
    .await;
    assert_eq!(poll().await.code, response_code::PULL_NOT_FOUND);
    assert_eq!(
        send(&rig.admin, "second").await.code,
        response_code::SUCCESS
    );
    for one in waiting {
        assert_eq!(bodies(&one.await.unwrap()), ["second"]);
    }
    rig.stop().await;
}

/// When a pop lease expires, the group's committed offset moves past the message only after the
/// message's retry is synced to disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_synced_although_another_thread_writes_it() {
    const BODY_BYTES: usize = 64 << 10;
    const HOUR: Duration = Duration::from_hours(1);
    let disk = Arc::new(FaultyDisk::default());
    let clock = Arc::new(AdjustableClock::default());
    let rig = TestBroker::builder()
        .clock(Arc::clone(&clock))
        .disk(disk.clone())
        .config(|config| {
            config.flush_commit_log_least_pages = i32::MAX;
            config.flush_commit_log_thorough_interval = i32::MAX;
        })
        .start()
        .await;
    let state = &rig.broker.state;
    state.pop_leases.wait_loaded().await;
    for lease in [HOUR, 3 * HOUR] {
        assert!(send(&rig.admin, &"x".repeat(BODY_BYTES)).await.is_success());
        let pop = pop_request("G", "T", "1", "0")
            .with_ext("invisibleTime", lease.as_millis().to_string());
        assert!(rig.admin.send(pop).await.is_success());
    }
    let offset = || state.metadata.offsets.query("G", "T", 0);
    // The first retry creates the retry topic, so trigger that retry while the disk still works.
    clock.set_forward(2 * HOUR);
    eventually("the first retry", async || offset() == Some(1)).await;
    assert!(
        state
            .store
            .wait_flushed(harness::settled_log_end(&rig.broker), TIMEOUT)
    );

    // Let the second lease expire while a connection's thread is in the middle of writing another
    // message.
    let stall = StallGuard::new(&disk.write);
    let client = rig.client();
    let sent = tokio::spawn(async move { send(&client, "other").await });
    eventually_blocking("a write to be due", || {
        state.store.appended_offset() > state.store.written_offset()
    });
    let retry_end = state.store.appended_offset() + BODY_BYTES as u64;
    clock.set_forward(4 * HOUR);
    eventually_blocking("the retry to be appended", || {
        state.pop_leases.signal().wake();
        state.store.appended_offset() > retry_end
    });
    drop(stall);
    assert!(sent.await.unwrap().is_success());
    eventually("the second retry", async || offset() == Some(2)).await;
}
