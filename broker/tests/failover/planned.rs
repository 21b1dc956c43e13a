//! Planned master changes in an asynchronous master-slave pair whose slave is behind.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use harness::proxy::FaultProxy;
use harness::{apply, eventually, simulated_test};
use protocol::response_code;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::common::load::{AcknowledgedMessages, TOPIC, check, message, place, read_all};
use crate::group::{ASYNC, FailoverGroup, GROUP};

/// The minimum time for which a test checks that a master keeps running. This time is several times
/// the master's `shutdownDrainMs`.
const WATCH_TIME: Duration = Duration::from_millis(1_500);

async fn until_has_topic(group: &FailoverGroup, at: usize) {
    eventually("the member has the topic", async || {
        let topic = group.admin.topic_config(&group.members[at].address, TOPIC);
        topic.await.unwrap().is_some()
    })
    .await;
}

/// Two members that replicate through proxies.
struct ProxiedPair {
    group: FailoverGroup,
    /// The proxy of each member's replication port.
    replication: Vec<FaultProxy>,
}

impl ProxiedPair {
    /// Starts the pair. `own` has additional config keys for each member.
    async fn start(dir: &Path, own: [&str; 2]) -> Self {
        let mut group = FailoverGroup::prepare(dir, 2, ASYNC).await;
        let mut replication = Vec::new();
        for (at, own) in own.into_iter().enumerate() {
            let member = &group.members[at];
            let conf = fs::read_to_string(&member.conf).unwrap();
            fs::write(&member.conf, conf + own).unwrap();
            let mut address: SocketAddr = member.address.parse().unwrap();
            address.set_port(address.port() + 1);
            let proxy = FaultProxy::start(address.ip(), address).await.unwrap();
            group.members[1 - at]
                .proxies
                .push((address, proxy.address()));
            replication.push(proxy);
        }
        group.start_all();
        Self { group, replication }
    }

    /// Stalls the replication, and sends messages that only the master gets.
    async fn outrun_slave(&self, master: usize) -> AcknowledgedMessages {
        let client = self.group.client(master);
        let mut acknowledged = AcknowledgedMessages::new();
        for number in 0..50 {
            let body = number.to_string();
            let response = client.send(message(&body)).await;
            acknowledged.insert(body, place(&response).expect("an acknowledgement"));
            if number == 0 {
                until_has_topic(&self.group, 1 - master).await;
                self.replication[master].partition();
            }
        }
        acknowledged
    }

    /// Waits until the controller has removed the slave from the in-sync set. Panics if the
    /// controller elects the slave as master instead.
    async fn until_decided(&self, master: usize) {
        eventually("the controller's decision", async || {
            let groups = self.group.admin.controller_groups().await.unwrap();
            let state = groups[0].state.as_ref().unwrap();
            assert_eq!(state.master, master as u64 + 1, "{state:?}");
            state.in_sync.len() == 1
        })
        .await;
    }

    /// Checks that a master keeps running after it was asked to stop, even when its slave has lost
    /// the connection to it.
    async fn assert_stays(&mut self, master: usize) {
        for is_connected in [true, false] {
            if !is_connected {
                self.replication[master].drop_connections();
            }
            let began = Instant::now();
            eventually("the end of the watch", async || {
                assert!(!self.group.members[master].has_ended());
                began.elapsed() > WATCH_TIME
            })
            .await;
        }
    }

    /// Sends messages until the master refuses them, which shows that it has handled its SIGTERM.
    /// Adds the messages that the master acknowledged until then to `acknowledged`.
    async fn until_refuses_sends(&self, master: usize, acknowledged: &mut AcknowledgedMessages) {
        let client = self.group.client(master);
        eventually("it refuses sends", async || {
            let body = acknowledged.len().to_string();
            let response = client.send(message(&body)).await;
            acknowledged.extend(place(&response).map(|place| (body, place)));
            response.code == response_code::NO_PERMISSION
        })
        .await;
    }

    async fn assert_refuses_sends(&self, master: usize) {
        let refused = self.group.client(master).send(message("late")).await;
        assert_eq!(refused.code, response_code::NO_PERMISSION);
    }

    /// Lets the slave catch up, and waits for its master to exit.
    async fn heal(&mut self, master: usize) {
        self.replication[master].heal();
        eventually("it ends", async || self.group.members[master].has_ended()).await;
    }
}

#[apply(simulated_test!)]
async fn a_slave_is_promoted_only_when_it_has_every_acknowledged_message() {
    let dir = tempfile::tempdir().unwrap();
    let pair = ProxiedPair::start(dir.path(), [""; 2]).await;
    let master = pair.group.settled().await;
    let acknowledged = pair.outrun_slave(master).await;
    let promote = async || {
        pair.group
            .admin
            .promote(GROUP, Some(2 - master as u64), false)
            .await
    };

    let heal = async {
        pair.until_decided(master).await;
        // After the promotion has failed, the master still accepts sends.
        assert!(
            pair.group
                .client(master)
                .send(message("meanwhile"))
                .await
                .is_success()
        );
        pair.replication[master].heal();
    };
    tokio::join!(eventually("the switchover", promote), heal);

    assert_eq!(pair.group.settled().await, 1 - master);
    pair.group.check(&acknowledged).await;
    pair.group.end().await;
}

#[apply(simulated_test!)]
async fn an_elected_master_that_stops_waits_for_its_slave_and_hands_over() {
    let dir = tempfile::tempdir().unwrap();
    let mut pair = ProxiedPair::start(dir.path(), [""; 2]).await;
    let master = pair.group.settled().await;
    let acknowledged = pair.outrun_slave(master).await;
    pair.group.members[master].signal(Signal::TERM);
    pair.until_decided(master).await;
    pair.assert_stays(master).await;
    pair.assert_refuses_sends(master).await;
    pair.heal(master).await;
    let (next, _) = pair.group.in_sync(&[1 - master]).await;
    let found = read_all(&pair.group.members[next].address).await;
    check("the next master", &acknowledged, &found);
    pair.group.end().await;
}

#[apply(simulated_test!)]
async fn without_the_controller_a_master_that_stops_waits_for_its_in_sync_slave() {
    let dir = tempfile::tempdir().unwrap();
    let mut pair = ProxiedPair::start(dir.path(), [""; 2]).await;
    let master = pair.group.settled().await;
    pair.outrun_slave(master).await;
    pair.group.stop_name_server().await;
    let end = pair
        .group
        .admin
        .ha_status(&pair.group.members[master].address)
        .await
        .unwrap()
        .master_commit_log_max_offset;

    pair.group.members[master].signal(Signal::TERM);
    pair.assert_stays(master).await;
    pair.heal(master).await;
    eventually("the slave's log", async || {
        pair.group.status(1 - master).await.report.max_phy_offset >= end.unsigned_abs()
    })
    .await;
    pair.group.end().await;
}

#[apply(simulated_test!)]
async fn a_slave_that_stops_without_the_controller_is_not_elected_before_it_has_caught_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = FailoverGroup::start(dir.path(), 2, ASYNC).await;
    let master = group.settled().await;
    let slave = 1 - master;

    // Send a first message, because a member with an empty log is never trusted as a candidate for
    // master.
    let sent = group.client(master).send(message("first")).await;
    assert!(sent.is_success());
    until_has_topic(&group, slave).await;
    group.stop_name_server().await;
    group.members[slave].signal(Signal::TERM);
    eventually("it ends", async || group.members[slave].has_ended()).await;
    group.members[master].kill();
    group.members[slave].start();
    let report = eventually("its first report", async || {
        Some(group.status(slave).await.report).filter(|report| report.sequence > 0)
    })
    .await;
    assert!(!report.is_trusted);
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_master_with_a_fixed_role_that_stops_waits_for_its_slave() {
    stop_master_with_fixed_role(true).await;
}

#[apply(simulated_test!)]
async fn without_a_name_server_a_master_with_a_fixed_role_waits_for_its_slave() {
    stop_master_with_fixed_role(false).await;
}

async fn stop_master_with_fixed_role(has_name_server: bool) {
    let dir = tempfile::tempdir().unwrap();
    let roles = [
        "enableControllerMode=false\nbrokerId=0\n",
        "enableControllerMode=false\nbrokerRole=SLAVE\n",
    ];
    let mut pair = ProxiedPair::start(dir.path(), roles).await;
    let [master, slave] = [0, 1].map(|at| pair.group.members[at].address.clone());

    eventually("a slave that follows and is registered", async || {
        let admin = &pair.group.admin;
        let groups = admin.cluster_info().await.unwrap().broker_addr_table;
        groups
            .get(GROUP)
            .is_some_and(|group| group.broker_addrs.len() == 2)
            && admin.ha_status(&master).await.unwrap().in_sync_slave_nums == 1
    })
    .await;

    let mut acknowledged = pair.outrun_slave(0).await;
    if !has_name_server {
        pair.group.stop_name_server().await;
    }
    pair.group.members[0].signal(Signal::TERM);
    pair.until_refuses_sends(0, &mut acknowledged).await;
    pair.assert_stays(0).await;
    pair.assert_refuses_sends(0).await;

    pair.heal(0).await;
    let found = eventually("the slave's queues", async || {
        Some(read_all(&slave).await).filter(|found| found.len() >= acknowledged.len())
    })
    .await;
    check("the slave", &acknowledged, &found);
    pair.group.end().await;
}
