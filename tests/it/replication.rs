//! Tests of a master and its slave with a faulty network between them. At the end of each test,
//! both brokers must have all acknowledged messages.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broker::{Broker, BrokerConfig, BrokerSettings};
use broker_core::leadership::Leadership;
use broker_core::node::role::MasterAddress;
use config::broker::BrokerRole;
use harness::proxy::{Direction, FaultProxy, NetworkFaults};
use harness::{
    AdjustableClock, TIMEOUT, apply, eventually, send_request, simulated_test, small_config,
};
use protocol::{RemotingCommand, response_code};
use remoting::{ClientConfig, RemotingClient};
use store::Clock;
use tokio::time::Instant;

const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const TOPIC: &str = "T";
const QUEUES: i32 = 2;
/// How long a send waits for the slave, and how long the replication stream may be silent.
const SLAVE_TIMEOUT_MS: i32 = 300;
const SILENCE_MS: i32 = 800;
/// A timeout so long that no test reaches it.
const NEVER_MS: i32 = 2 * TIMEOUT.as_millis() as i32;
const SENDERS: usize = 4;

struct MasterSlavePair {
    master: Arc<Broker>,
    slave: Arc<Broker>,
    /// The proxy in front of the master's replication port. `main` is the proxy in front of the
    /// master's main port. Only the slave connects through these proxies.
    stream: FaultProxy,
    main: FaultProxy,
    clock: Arc<AdjustableClock>,
    client: RemotingClient,
    _directory: tempfile::TempDir,
}

impl MasterSlavePair {
    async fn start(role: BrokerRole, silence_ms: i32) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let clock = Arc::new(AdjustableClock::default());
        let config = |role: BrokerRole, id: i64| BrokerConfig {
            broker_name: "g".to_owned(),
            broker_role: role,
            broker_id: id,
            broker_ip1: HOST.to_string(),
            mapped_file_size_commit_log: 256 << 10,
            shutdown_drain_ms: 0,
            slave_timeout: NEVER_MS,
            ha_send_heartbeat_interval: 100,
            ha_housekeeping_interval: silence_ms,
            slave_sync_interval_ms: 50,
            ..small_config(&directory.path().join(id.to_string()))
        };
        let start = async |config: BrokerConfig| {
            let clock: Arc<dyn Clock> = Arc::clone(&clock) as _;
            let settings = BrokerSettings::new(config).unwrap();
            Broker::start_with_clock(settings, clock).await.unwrap()
        };
        let master = start(config(role, 0)).await;
        let slave = start(config(BrokerRole::Slave, 1)).await;
        let behind = async |address: &str| {
            let address: SocketAddr = address.parse().unwrap();
            FaultProxy::start(HOST, address).await.unwrap()
        };
        let stream = behind(&master.state.node.ha_address()).await;
        let main = behind(&master.state.node.address()).await;
        Leadership::of(&slave.state).update_master(|known| {
            *known = MasterAddress {
                address: Some(main.address().to_string()),
                ha_address: Some(stream.address().to_string()),
            }
        });

        let pair = Self {
            master,
            slave,
            stream,
            main,
            clock,
            client: RemotingClient::new(ClientConfig::default()),
            _directory: directory,
        };
        eventually("the slave follows", async || pair.has_slave()).await;
        eventually("the tables", async || {
            pair.slave.state.metadata_sync.is_master_reachable()
        })
        .await;
        pair
    }

    fn has_slave(&self) -> bool {
        let end = self.master.state.store.written_offset();
        self.master.state.node.is_master() && self.master.state.replicas.available(end, 1 << 20)
    }

    fn set_slave_timeout(&self, ms: i32) {
        self.master.state.update_config(|c| c.slave_timeout = ms);
    }

    fn partition(&self) {
        self.stream.partition();
        self.main.partition();
    }

    fn heal(&self) {
        self.stream.heal();
        self.main.heal();
    }

    async fn send(&self, body: &str) -> RemotingCommand {
        send(&self.client, &self.master.state.node.address(), body).await
    }

    /// Waits until the slave has the master's whole log, and checks that both brokers have the
    /// acknowledged messages.
    async fn assert_replicated(&self, acknowledged: &AckedMessages) {
        eventually("the slave has everything", async || {
            harness::settled_log_end(&self.master) == self.slave.state.store.written_offset()
                && self.slave.state.store.confirm_offset()
                    == self.slave.state.store.written_offset()
        })
        .await;
        eventually("the topics", async || {
            self.slave.state.metadata.topics.get(TOPIC).is_some()
        })
        .await;
        let one = log(&self.master);
        let other = log(&self.slave);
        assert!(one == other, "the logs differ");

        self.slave
            .state
            .update_config(|c| c.slave_read_enable = true);
        let admin = harness::admin_client_on(self.client.clone(), "");
        for broker in [&self.master, &self.slave] {
            let mut found = BTreeMap::new();
            for queue in 0..QUEUES {
                let max = broker.state.store.max_offset(TOPIC, queue);
                let mut offset = 0;
                while offset < max {
                    let (messages, header) = admin
                        .pull(&broker.state.node.address(), TOPIC, queue, offset, 32)
                        .await
                        .unwrap();
                    assert!(header.next_begin_offset > offset);
                    offset = header.next_begin_offset;
                    for m in messages {
                        found.insert((queue, m.queue_offset), m.body);
                    }
                }
            }

            for (body, at) in acknowledged {
                assert_eq!(found.get(at).map(Vec::as_slice), Some(body.as_bytes()));
            }
        }
    }

    async fn stop(self) {
        self.slave.shutdown().await;
        self.master.shutdown().await;
    }
}

type AckedMessages = BTreeMap<String, (i32, i64)>;

async fn send(client: &RemotingClient, address: &str, body: &str) -> RemotingCommand {
    let command = send_request(TOPIC, -1, QUEUES, "", body.as_bytes());
    client.invoke(address, command, TIMEOUT).await.unwrap()
}

fn log(broker: &Broker) -> Vec<u8> {
    let mut out = Vec::new();
    while (out.len() as u64) < broker.state.store.written_offset() {
        let at = out.len() as u64;
        assert!(
            broker
                .state
                .store
                .read_range(at, 1 << 20, &mut out)
                .unwrap()
                > 0
        );
    }
    out
}

fn queue_position(response: &RemotingCommand) -> (i32, i64) {
    let field = |name: &str| response.ext(name).unwrap().parse::<i64>().unwrap();
    (
        i32::try_from(field("queueId")).unwrap(),
        field("queueOffset"),
    )
}

/// Senders that run until they are stopped, and the messages that were acknowledged with code 0.
struct LoadGenerator {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<AckedMessages>>,
    tasks: Vec<tokio::task::JoinHandle<BTreeMap<i32, u32>>>,
}

impl LoadGenerator {
    fn start(pair: &MasterSlavePair) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::<Mutex<AckedMessages>>::default();
        let task = |sender: usize| {
            let stop = Arc::clone(&stop);
            let acknowledged = Arc::clone(&acknowledged);
            let client = pair.client.clone();
            let address = pair.master.state.node.address();
            runtime::task::spawn(async move {
                let mut codes = BTreeMap::new();
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let body = format!("{sender}-{n}-{}", "z".repeat(n % 700));
                    let response = send(&client, &address, &body).await;
                    *codes.entry(response.code).or_default() += 1;
                    if response.code == response_code::SUCCESS {
                        acknowledged
                            .lock()
                            .unwrap()
                            .insert(body, queue_position(&response));
                    }
                    // With this pause, the senders produce enough messages to fill many replication
                    // chunks, but not too many for a slow machine.
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                codes
            })
        };
        let tasks = (0..SENDERS).map(task).collect();
        Self {
            stop,
            acknowledged,
            tasks,
        }
    }

    /// Stops the senders. Returns the acknowledged messages, and how often each response code was
    /// returned.
    async fn end(self) -> (AckedMessages, BTreeMap<i32, u32>) {
        self.stop.store(true, Ordering::Relaxed);
        let mut codes = BTreeMap::new();
        for task in self.tasks {
            for (code, count) in task.await.unwrap() {
                *codes.entry(code).or_default() += count;
            }
        }
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        (acknowledged, codes)
    }
}

#[apply(simulated_test!)]
async fn sync_master_partitioned_from_its_slave_reports_it_and_recovers() {
    let pair = MasterSlavePair::start(BrokerRole::SyncMaster, SILENCE_MS).await;
    let mut acknowledged = AckedMessages::new();
    let first = pair.send("first").await;
    assert_eq!(first.code, response_code::SUCCESS);
    acknowledged.insert("first".to_owned(), queue_position(&first));
    pair.set_slave_timeout(SLAVE_TIMEOUT_MS);
    pair.partition();
    let begun = Instant::now();
    let response = pair.send("nobody answers").await;
    assert_eq!(response.code, response_code::FLUSH_SLAVE_TIMEOUT);
    assert!(begun.elapsed() >= Duration::from_millis(SLAVE_TIMEOUT_MS.unsigned_abs().into()));

    eventually("the silent slave is given up", async || !pair.has_slave()).await;
    let response = pair.send("nobody is there").await;
    assert_eq!(response.code, response_code::SLAVE_NOT_AVAILABLE);
    pair.heal();
    eventually("it is back", async || pair.has_slave()).await;
    pair.set_slave_timeout(NEVER_MS);
    let last = pair.send("last").await;
    assert_eq!(last.code, response_code::SUCCESS, "{:?}", last.remark);

    acknowledged.insert("last".to_owned(), queue_position(&last));
    pair.assert_replicated(&acknowledged).await;
    pair.stop().await;
}

#[apply(simulated_test!)]
async fn async_master_keeps_acknowledging_while_its_slave_is_partitioned() {
    let pair = MasterSlavePair::start(BrokerRole::AsyncMaster, SILENCE_MS).await;
    let mut acknowledged = AckedMessages::new();
    pair.partition();
    for n in 0..50 {
        let body = format!("{n}");
        let response = pair.send(&body).await;
        assert_eq!(response.code, response_code::SUCCESS);
        acknowledged.insert(body, queue_position(&response));
    }
    pair.heal();
    pair.assert_replicated(&acknowledged).await;
    pair.stop().await;
}

#[apply(simulated_test!)]
async fn replication_is_pipelined_under_high_latency_and_loses_nothing_under_low_bandwidth() {
    let pair = MasterSlavePair::start(BrokerRole::SyncMaster, NEVER_MS).await;
    pair.send("first").await;
    let delay = Duration::from_millis(40);
    let long = NetworkFaults {
        delay,
        ..NetworkFaults::default()
    };
    pair.stream.set_both(long);
    let begun = Instant::now();
    assert_eq!(pair.send("alone").await.code, response_code::SUCCESS);
    assert!(begun.elapsed() >= delay * 2, "a copy takes a round trip");

    pair.stream
        .set(Direction::ToServer, NetworkFaults { hold: true, ..long });
    let sends = (0..64).map(|n| {
        let client = pair.client.clone();
        let address = pair.master.state.node.address();
        runtime::task::spawn(async move { send(&client, &address, &format!("long-{n}")).await })
    });
    let sends: Vec<_> = sends.collect();
    eventually(
        "all are copied before the first is acknowledged",
        async || {
            pair.master.state.pending_send_acks.waiting() == sends.len()
                && pair.slave.state.store.written_offset()
                    == pair.master.state.store.appended_offset()
        },
    )
    .await;
    pair.stream.set_both(long);
    let mut acknowledged = AckedMessages::new();
    for (n, response) in sends.into_iter().enumerate() {
        let response = response.await.unwrap();
        assert_eq!(response.code, response_code::SUCCESS);
        acknowledged.insert(format!("long-{n}"), queue_position(&response));
    }

    pair.stream.set_both(NetworkFaults {
        bytes_per_second: 100_000,
        ..NetworkFaults::default()
    });
    for n in 0..20 {
        let body = format!("narrow-{n}-{}", "w".repeat(2_000));
        let response = pair.send(&body).await;
        assert_eq!(response.code, response_code::SUCCESS, "{n}");
        acknowledged.insert(body, queue_position(&response));
    }
    pair.assert_replicated(&acknowledged).await;
    pair.stop().await;
}

#[apply(simulated_test!)]
async fn sync_send_is_not_acknowledged_during_a_one_way_partition() {
    for direction in [Direction::ToServer, Direction::ToClient] {
        let pair = MasterSlavePair::start(BrokerRole::SyncMaster, NEVER_MS).await;
        assert_eq!(pair.send("first").await.code, response_code::SUCCESS);
        pair.stream.set(
            direction,
            NetworkFaults {
                hold: true,
                ..NetworkFaults::default()
            },
        );
        pair.set_slave_timeout(SLAVE_TIMEOUT_MS);
        let code = pair.send("one way").await.code;
        assert_eq!(code, response_code::FLUSH_SLAVE_TIMEOUT, "{direction:?}");

        pair.heal();
        eventually("it is back", async || pair.has_slave()).await;
        pair.set_slave_timeout(NEVER_MS);
        let last = pair.send("last").await;
        assert_eq!(last.code, response_code::SUCCESS, "{direction:?}");

        let acknowledged = AckedMessages::from([("last".to_owned(), queue_position(&last))]);
        pair.assert_replicated(&acknowledged).await;
        pair.stop().await;
    }
}

#[apply(simulated_test!)]
async fn replication_resumes_without_a_gap_after_a_cut_at_any_byte() {
    let pair = MasterSlavePair::start(BrokerRole::AsyncMaster, SILENCE_MS).await;
    let load = LoadGenerator::start(&pair);

    // These byte counts cut the replication stream inside the first chunk's header, at the end of
    // that header, inside the first message, inside a later message, and inside a later chunk.
    for tear_after in [1, 8, 12, 13, 40, 777, 33_333] {
        let before = pair.stream.connections();
        pair.stream.set(
            Direction::ToClient,
            NetworkFaults {
                tear_after: Some(tear_after),
                ..NetworkFaults::default()
            },
        );
        pair.stream.drop_connections();
        eventually("torn again", async || {
            pair.stream.connections() > before + 1
        })
        .await;
        pair.heal();
        eventually("the slave follows", async || pair.has_slave()).await;
    }

    let (acknowledged, codes) = load.end().await;
    assert_eq!(codes.len(), 1, "{codes:?}");
    pair.assert_replicated(&acknowledged).await;
    pair.stop().await;
}

fn random_faults(rng: &mut fastrand::Rng) -> NetworkFaults {
    let mut faults = NetworkFaults::default();
    match rng.u64(..5) {
        0 => faults.delay = Duration::from_millis(rng.u64(..80)),
        1 => faults.bytes_per_second = 20_000 + rng.u64(..500_000),
        2 => faults.hold = true,
        3 => faults.tear_after = Some(1 + rng.u64(..5_000)),
        _ => {}
    }
    faults
}

async fn run_random_faults(role: BrokerRole) {
    let mut rng = fastrand::Rng::new();
    let pair = MasterSlavePair::start(role, SILENCE_MS).await;
    pair.set_slave_timeout(SLAVE_TIMEOUT_MS);
    let load = LoadGenerator::start(&pair);
    let end = Instant::now() + Duration::from_secs(3);
    while Instant::now() < end {
        for proxy in [&pair.stream, &pair.main] {
            proxy.set(Direction::ToServer, random_faults(&mut rng));
            proxy.set(Direction::ToClient, random_faults(&mut rng));
            if rng.u64(..4) == 0 {
                proxy.drop_connections();
            }
        }
        tokio::time::sleep(Duration::from_millis(50 + rng.u64(..400))).await;
    }

    pair.heal();
    eventually("the slave follows", async || pair.has_slave()).await;

    // With some seeds, no send request succeeds while the faults last. So wait until at least one
    // more is acknowledged.
    let count = || load.acknowledged.lock().unwrap().len();
    let before = count();
    eventually("sends are acknowledged again", async || count() > before).await;
    let (acknowledged, codes) = load.end().await;
    println!(
        "{role:?}: {} acknowledged, answers {codes:?}, {} connections",
        acknowledged.len(),
        pair.stream.connections()
    );

    pair.assert_replicated(&acknowledged).await;
    pair.stop().await;
}

#[apply(simulated_test!)]
async fn random_network_faults_lose_nothing_with_a_sync_master() {
    run_random_faults(BrokerRole::SyncMaster).await;
}

#[apply(simulated_test!)]
async fn random_network_faults_lose_nothing_with_an_async_master() {
    run_random_faults(BrokerRole::AsyncMaster).await;
}

#[apply(simulated_test!)]
async fn clock_jumps_disturb_neither_replication_nor_waiting_sends() {
    const HOUR_MS: i64 = 3_600_000;
    let pair = MasterSlavePair::start(BrokerRole::SyncMaster, NEVER_MS).await;
    let mut acknowledged = AckedMessages::new();
    for (n, step) in [2 * HOUR_MS, -HOUR_MS, 0].into_iter().enumerate() {
        pair.clock.set(step);
        for m in 0..20 {
            let body = format!("{n}-{m}");
            let response = pair.send(&body).await;
            assert_eq!(
                response.code,
                response_code::SUCCESS,
                "{:?}",
                response.remark
            );
            acknowledged.insert(body, queue_position(&response));
        }
        assert!(pair.has_slave() && pair.slave.state.metadata_sync.is_master_reachable());
    }

    pair.assert_replicated(&acknowledged).await;
    pair.stop().await;
}
