//! Tests of dledger groups on a faulty network. There is a proxy for each pair of members and each
//! direction, so every link can be cut, held, slowed down or torn separately. During the faults,
//! senders and readers record what they observe.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use harness::proxy::{Direction, FaultProxy, NetworkFaults};
use harness::{TIMEOUT, apply, eventually, simulated_test};
use protocol::body::DLedgerState;
use protocol::response_code;
use remoting::client::RemotingClient;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::common::load::{message, read_all};
use crate::group::DLedgerCluster;
use crate::history::HistoryRecorder;

const MEMBERS: usize = 3;
const RECOVERY_LIMIT: Duration = Duration::from_secs(10);
/// A duration of several election timeouts. If a network fault causes a member to disturb the other
/// members, that happens within this time.
const A_WHILE: Duration = Duration::from_secs(5);

/// The proxies, by sender and receiver.
struct ProxyNetwork(BTreeMap<(usize, usize), FaultProxy>);

impl ProxyNetwork {
    /// Puts proxies between the members of a group that is not running yet.
    async fn between(cluster: &mut DLedgerCluster) -> Self {
        let text = fs::read_to_string(&cluster.nodes[0].conf).unwrap();
        let peers = text
            .lines()
            .find_map(|l| l.strip_prefix("dLegerPeers="))
            .unwrap();
        let mut proxies = BTreeMap::new();
        for (to, peer) in peers.split(';').enumerate() {
            let peer: SocketAddr = peer.split_once('-').unwrap().1.parse().unwrap();
            for from in (0..MEMBERS).filter(|from| *from != to) {
                let proxy = FaultProxy::start(peer.ip(), peer).await.unwrap();
                cluster.nodes[from].proxies.push((peer, proxy.address()));
                proxies.insert((from, to), proxy);
            }
        }
        Self(proxies)
    }

    fn set(&self, from: usize, to: usize, faults: NetworkFaults) {
        self.0[&(from, to)].set(Direction::ToServer, faults);
    }

    /// Drops all data that member `from` sends to member `to`. The connections stay open.
    fn cut(&self, from: usize, to: usize) {
        self.0[&(from, to)].partition();
    }

    fn cut_both(&self, one: usize, other: usize) {
        self.cut(one, other);
        self.cut(other, one);
    }

    fn isolate(&self, who: usize) {
        for other in (0..MEMBERS).filter(|other| *other != who) {
            self.cut_both(who, other);
        }
    }

    /// Removes all network faults. Data that the proxies have held back is now delivered.
    fn heal(&self) {
        for proxy in self.0.values() {
            proxy.heal();
        }
    }
}

struct PartitionFixture {
    cluster: DLedgerCluster,
    network: ProxyNetwork,
    history: HistoryRecorder,
    _directory: tempfile::TempDir,
}

impl PartitionFixture {
    /// Starts a group in which all members are in sync, with running senders.
    async fn start(flush: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = DLedgerCluster::prepare(directory.path(), MEMBERS, flush, "").await;
        let network = ProxyNetwork::between(&mut cluster).await;
        for node in &mut cluster.nodes {
            node.start();
        }
        cluster.all_sure().await;
        let members: Vec<String> = cluster.nodes.iter().map(|n| n.address.clone()).collect();
        let history = HistoryRecorder::begin(&members);
        history.acknowledged(100).await;
        Self {
            cluster,
            network,
            history,
            _directory: directory,
        }
    }

    async fn leader(&self) -> usize {
        self.cluster.leader(|_| true).await
    }

    /// The highest term that any member knows.
    async fn term(&self) -> i64 {
        let mut term = 0;
        for at in 0..MEMBERS {
            term = term.max(self.cluster.status(at).await.map_or(0, |s| s.term));
        }
        term
    }

    async fn leads(&self, at: usize) -> bool {
        let status = self.cluster.status(at).await;
        status.is_some_and(|s| s.state == DLedgerState::Leader)
    }

    /// Waits until a member other than `old` is the leader, and `old` has stepped down. Returns the
    /// new leader.
    async fn another_than(&self, old: usize) -> usize {
        let begun = Instant::now();
        let mut new = old;
        eventually("another leads, and only that one", async || {
            for at in (0..MEMBERS).filter(|at| *at != old) {
                if self.leads(at).await {
                    new = at;
                }
            }
            new != old && !self.leads(old).await
        })
        .await;
        let took = begun.elapsed();
        assert!(took < RECOVERY_LIMIT, "another leads after {took:?}");
        new
    }

    /// Restarts killed members and resumes paused ones.
    fn go_on(&mut self, dead: &mut Option<usize>, stopped: &mut Option<usize>) {
        if let Some(at) = dead.take() {
            self.history.died(at);
            self.cluster.nodes[at].start();
        }
        if let Some(at) = stopped.take() {
            self.cluster.nodes[at].signal(Signal::CONT);
        }
    }

    /// Waits until the leader has contact with all members, and every member has nearly caught up
    /// with the leader's log.
    async fn whole(&self) {
        self.cluster
            .leader(|s| {
                s.members.len() == MEMBERS
                    && s.members
                        .iter()
                        .all(|m| m.recently_active && m.sure && m.lag_bytes < 100_000)
            })
            .await;
    }

    /// Removes all faults and checks the result: the group accepts messages, all members have equal
    /// logs, and the recorded observations are consistent.
    async fn end(self) {
        self.network.heal();
        let healed = Instant::now();
        self.history.acknowledged(50).await;
        let took = healed.elapsed();
        assert!(took < RECOVERY_LIMIT, "writable after {took:?}");

        let cluster = self.cluster;
        self.history
            .check(async || {
                cluster.all_level().await;
                let mut all = None;
                for at in 0..MEMBERS {
                    cluster.shows_all(at).await;
                    let found = read_all(&cluster.nodes[at].address).await;
                    let first = all.get_or_insert_with(|| found.clone());
                    assert!(*first == found, "n{at} shows something else than n0");
                }
                all.unwrap()
            })
            .await;

        let mut end = u64::MAX;
        for at in 0..MEMBERS {
            let status = cluster.status(at).await.unwrap();
            end = end.min(status.commit_offset as u64);
        }
        let logs: Vec<Vec<u8>> = cluster
            .nodes
            .iter()
            .map(|node| log(&node.store.join(format!("dledger-{}", node.name)), end))
            .collect();
        assert_eq!(logs[0].len() as u64, end);
        assert!(logs.iter().all(|log| *log == logs[0]), "the logs differ");
        cluster.end().await;
    }
}

/// Reads the bytes of the log in `directory`, up to the position `end`.
fn log(directory: &Path, end: u64) -> Vec<u8> {
    let mut segments: Vec<_> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        // The directory also contains the state file.
        .filter(|path| path.file_name().is_some_and(|name| name.len() == 20))
        .collect();
    segments.sort();
    let mut bytes: Vec<u8> = segments.iter().flat_map(|s| fs::read(s).unwrap()).collect();
    bytes.truncate(end as usize);
    bytes
}

#[apply(simulated_test!)]
async fn a_partitioned_leader_steps_down_and_accepts_nothing_while_another_leads() {
    let group = PartitionFixture::start("SYNC_FLUSH").await;
    let old = group.leader().await;
    group.network.isolate(old);
    group.another_than(old).await;
    let stepped_down = Instant::now();
    group.history.acknowledged(200).await;
    let client = RemotingClient::default();
    let address = &group.cluster.nodes[old].address;
    let response = client.invoke(address, message("too late"), TIMEOUT).await;
    let code = response.unwrap().code;
    assert_eq!(code, response_code::SERVICE_NOT_AVAILABLE);
    assert_eq!(group.history.acknowledged_by(old, stepped_down), 0);
    assert!(!group.leads(old).await);
    group.network.heal();
    group.whole().await;
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_leader_in_a_one_way_partition_is_replaced() {
    let group = PartitionFixture::start("ASYNC_FLUSH").await;
    for deaf in [true, false] {
        let old = group.leader().await;
        for other in (0..MEMBERS).filter(|other| *other != old) {
            if deaf {
                group.network.cut(other, old);
            } else {
                group.network.cut(old, other);
            }
        }
        group.another_than(old).await;
        group.history.acknowledged(100).await;
        group.network.heal();
        group.whole().await;
    }
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_fully_or_partly_partitioned_follower_does_not_disrupt_the_group() {
    let group = PartitionFixture::start("ASYNC_FLUSH").await;
    let before = group.term().await;
    for kind in 0..5 {
        let leader = group.leader().await;
        let follower = (leader + 1) % MEMBERS;
        let other = (leader + 2) % MEMBERS;
        match kind {
            0 => group.network.isolate(follower),
            1 => group.network.cut(leader, follower),
            2 => group.network.cut(follower, leader),
            // The third member still has contact with both the leader and the follower.
            3 => group.network.cut_both(leader, follower),
            _ => group.network.cut_both(follower, other),
        }
        tokio::time::sleep(A_WHILE).await;
        group.history.acknowledged(50).await;
        group.network.heal();
        group.whole().await;
    }

    assert_eq!(group.term().await, before);
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_slow_follower_link_does_not_slow_the_group_and_torn_links_do_not_stop_it() {
    /// The rate of the slow link. At this rate, copying all messages of the test would take half a
    /// minute.
    const BYTES_PER_SECOND: u64 = 2 * 1024;
    const MESSAGES: u64 = 500;

    /// The minimum size of one message, in bytes.
    const MESSAGE: u64 = 200;
    let group = PartitionFixture::start("ASYNC_FLUSH").await;
    let leader = group.leader().await;
    let slow = (leader + 1) % MEMBERS;
    let proxy = &group.network.0[&(leader, slow)];
    let passed = proxy.forwarded_bytes(Direction::ToServer);

    group.network.set(
        leader,
        slow,
        NetworkFaults {
            delay: Duration::from_millis(50),
            bytes_per_second: BYTES_PER_SECOND,
            ..NetworkFaults::default()
        },
    );

    group.history.acknowledged(MESSAGES).await;
    let passed = proxy.forwarded_bytes(Direction::ToServer) - passed;
    assert!(
        passed < MESSAGES * MESSAGE,
        "{passed} bytes went over the slow link"
    );

    group.network.heal();
    group.whole().await;
    for (n, (from, to)) in group.network.0.keys().enumerate() {
        let tear_after = Some(30_000 + 10_000 * n as u64);
        let faults = NetworkFaults {
            tear_after,
            ..NetworkFaults::default()
        };
        group.network.set(*from, *to, faults);
    }

    let connections = proxy.connections();
    group.history.acknowledged(MESSAGES).await;
    eventually("connections are torn", async || {
        proxy.connections() > connections
    })
    .await;
    group.end().await;
}

#[apply(simulated_test!)]
async fn random_network_and_member_faults_lose_nothing_and_keep_reads_consistent() {
    let mut rng = fastrand::Rng::new();
    let mut group = PartitionFixture::start(["SYNC_FLUSH", "ASYNC_FLUSH"][rng.usize(..2)]).await;
    let mut dead = None;
    let mut stopped = None;
    let end = Instant::now() + Duration::from_secs(5);
    while Instant::now() < end {
        let one = rng.usize(..MEMBERS);
        let other = (one + 1 + rng.usize(..2)) % MEMBERS;
        let network = &group.network;
        let fault = rng.u64(..12);
        match fault {
            0 => network.isolate(one),
            1 => {
                let leads = async |at| group.leads(at).await;
                let leader = if leads(other).await { other } else { one };
                network.isolate(leader);
            }
            2 => network.cut(one, other),
            3 => network.cut_both(one, other),
            4 => network.set(
                one,
                other,
                NetworkFaults {
                    delay: Duration::from_millis(rng.u64(..400)),
                    ..NetworkFaults::default()
                },
            ),
            5 => network.set(
                one,
                other,
                NetworkFaults {
                    bytes_per_second: 2_000 + rng.u64(..50_000),
                    ..NetworkFaults::default()
                },
            ),
            6 => network.set(
                one,
                other,
                NetworkFaults {
                    tear_after: Some(1 + rng.u64(..50_000)),
                    ..NetworkFaults::default()
                },
            ),
            7 => network.0[&(one, other)].drop_connections(),
            8 if dead.is_none() && stopped != Some(one) => {
                group.cluster.nodes[one].kill();
                dead = Some(one);
            }
            9 if stopped.is_none() && dead != Some(one) => {
                group.cluster.nodes[one].signal(Signal::STOP);
                stopped = Some(one);
            }
            _ => network.heal(),
        }

        println!("{fault}: n{one}, n{other}");
        tokio::time::sleep(Duration::from_millis(50 + rng.u64(..1000))).await;
        if rng.u64(..2) == 0 {
            group.go_on(&mut dead, &mut stopped);
        }
        if rng.u64(..3) == 0 {
            group.network.heal();
        }
    }

    group.go_on(&mut dead, &mut stopped);
    group.end().await;
}
