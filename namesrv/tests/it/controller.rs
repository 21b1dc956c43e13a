//! Tests of the controller in real name servers. The tests play the role of the brokers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use config::key::RedactedString;
use harness::{TIMEOUT, admin_client_on, apply, eventually, free_port, simulated_test};
use namesrv::{NameServer, NamesrvConfig};
use protocol::controller::admin::{CleanControllerBrokerDataRequestHeader, SyncStateSet};
use protocol::controller::{
    BrokerGroupState, ElectionReason, ElectionTimeout, ReplicaActivityInEpoch, ReplicaAddresses,
    ReplicaHeartbeat, ReplicaHeartbeatResponse,
};
use protocol::{RemotingCommand, request_code as request, response_code as response};
use remoting::sign_in_throttle::{BURST, INTERVAL};
use remoting::{Credentials, RemotingClient};
use runtime::simulation::{Host, Process};
use tokio::time::Instant;

use crate::{config, registration};

const GROUP: &str = "broker-a";
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A name server in a process of its own.
struct TestPeer {
    config: NamesrvConfig,
    /// The controller's port.
    address: String,
    server: Option<NameServer>,
    process: Process,
    _directory: tempfile::TempDir,
}

impl TestPeer {
    async fn start(&mut self) {
        let starting = self.process.spawn(NameServer::start(self.config.clone()));
        self.server = Some(starting.await.unwrap().unwrap());
    }

    /// Stops the name server. It does not hand over its leadership, so to its peers the stop looks
    /// like a kill.
    async fn stop(&mut self) {
        let server = self.server.take().unwrap();
        self.process.spawn(server.shutdown()).await.unwrap();
    }

    fn lose_volume(&self) {
        std::fs::remove_dir_all(self.config.kv_config_path.with_file_name("controller")).unwrap();
    }

    fn log_file(&self) -> std::path::PathBuf {
        let store = self.config.kv_config_path.with_file_name("controller");
        store
            .join(&self.config.controller_d_leger_self_id)
            .join("log")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.log_file()).unwrap()
    }

    fn main_port(&self) -> String {
        self.server.as_ref().unwrap().address().to_string()
    }

    fn has_metric(&self, line: &str) -> bool {
        let server = self.server.as_ref();
        server.is_some_and(|server| server.metrics().lines().any(|found| found == line))
    }
}

struct TestController {
    peers: Vec<TestPeer>,
}

impl TestController {
    async fn start(count: usize) -> Self {
        Self::start_with(count, |_| {}).await
    }

    async fn start_with(count: usize, change: impl Fn(&mut NamesrvConfig)) -> Self {
        let addresses: Vec<_> = (0..count)
            .map(|_| format!("127.0.0.1:{}", free_port()))
            .collect();
        let list: Vec<_> = addresses
            .iter()
            .enumerate()
            .map(|(k, at)| format!("n{k}-{at}"))
            .collect();
        let mut peers = Vec::new();

        for (k, address) in addresses.into_iter().enumerate() {
            let directory = tempfile::tempdir().unwrap();
            let mut config = NamesrvConfig {
                enable_controller_in_namesrv: true,
                controller_d_leger_group: "group1".to_owned(),
                controller_d_leger_peers: list.join(";"),
                controller_d_leger_self_id: format!("n{k}"),
                ..config(directory.path())
            };
            change(&mut config);
            let mut peer = TestPeer {
                config,
                address,
                server: None,
                process: Host::current().start_process(),
                _directory: directory,
            };
            peer.start().await;
            peers.push(peer);
        }

        Self { peers }
    }

    async fn leader(&self) -> usize {
        let leads = |peer: &TestPeer| peer.has_metric("rocketmq_controller_is_leader 1");
        eventually("a leader", async || self.peers.iter().position(leads)).await
    }

    /// An admin client for the main port of this peer.
    fn admin(&self, peer: usize) -> AdminClient {
        admin_client_on(RemotingClient::default(), self.peers[peer].main_port())
    }

    /// Reads the broker group's committed state (its row in the controller's table) from the
    /// controller's leader.
    async fn row(&self) -> Option<BrokerGroupState> {
        let groups = async || {
            self.admin(self.leader().await)
                .controller_groups()
                .await
                .ok()
        };
        eventually("a status", groups).await.pop()?.state
    }

    /// Waits until `peer` has `row` on disk, and until the leader knows that the peer has it.
    async fn await_copy(&self, peer: usize, row: &BrokerGroupState) {
        let row = serde_json::to_string(row).unwrap().replace('"', "\\\"");
        let state = self.peers[peer].log_file().with_file_name("state");
        eventually("a copy of the row", async || {
            let state = broker_raft::entry::HardState::decode(&std::fs::read(&state).unwrap())?;
            let has_vote =
                state.data_loss_state == broker_raft::entry::RaftMemberDataLossState::Recovered;
            (has_vote && self.peers[peer].log().contains(&row)).then_some(())
        })
        .await;
    }

    async fn await_copies(&self, row: &BrokerGroupState) {
        for peer in 0..self.peers.len() {
            self.await_copy(peer, row).await;
        }
    }
}

struct TestMember {
    report: ReplicaHeartbeat,
    client: RemotingClient,
}

impl TestMember {
    /// Creates a member with the same election timeout as the name servers.
    fn new(controller: &TestController, id: u64, replicas: usize) -> Self {
        let timeout_ms = controller.peers[0].config.election_timeout_ms;
        let report = ReplicaHeartbeat {
            cluster: "c".to_owned(),
            broker_name: GROUP.to_owned(),
            id,
            session: 100 + id,
            addresses: ReplicaAddresses {
                for_clients: format!("broker-{id}:10911"),
                ..ReplicaAddresses::default()
            },
            replicas,
            election_timeout: ElectionTimeout::from_millis(timeout_ms.try_into().unwrap()),
            is_trusted: true,
            may_lead: true,
            ..ReplicaHeartbeat::default()
        };
        let client = RemotingClient::default();
        Self { report, client }
    }

    async fn send(&mut self, address: &str) -> RemotingCommand {
        self.report.sequence += 1;
        let request = RemotingCommand::request(request::CONTROLLER_MEMBER_HEARTBEAT);
        let request = request.json_body(&self.report);
        self.client.invoke(address, request, TIMEOUT).await.unwrap()
    }

    /// Sends a heartbeat to the leader, and does what the response says.
    async fn beat(&mut self, controller: &TestController) -> Option<BrokerGroupState> {
        let answered = eventually("a response to a heartbeat", async || {
            let leader = &controller.peers[controller.leader().await];
            Some(self.send(&leader.address).await).filter(RemotingCommand::is_success)
        });
        let answer: ReplicaHeartbeatResponse = answered.await.json().unwrap();
        let row = answer.state?;
        let report = &mut self.report;

        if report.seen_epoch != row.epoch {
            report.activity = if row.master == report.id {
                ReplicaActivityInEpoch::Leading
            } else {
                ReplicaActivityInEpoch::Following
            };
        }

        if answer.successor.is_some() {
            report.activity = ReplicaActivityInEpoch::Resigned;
        }
        report.proposed_in_sync.take_if(|set| *set == row.in_sync);
        (report.seen_epoch, report.last_epoch) = (row.epoch, row.epoch);
        (report.seen_state_version, report.log_id) = (row.version, Some(row.log_id));
        Some(row)
    }

    /// Proposes a new in-sync set, as a master does.
    async fn propose(&mut self, controller: &TestController, set: &[u64]) -> BrokerGroupState {
        let set = BTreeSet::from_iter(set.iter().copied());
        self.report.proposed_in_sync = Some(set.clone());
        let is_done = |row: &BrokerGroupState| row.in_sync == set;
        eventually("a new set", async || {
            self.beat(controller).await.filter(is_done)
        })
        .await
    }
}

/// Sends heartbeats for these members forever. The master proposes all of them as its in-sync set.
async fn keep_beating<const N: usize>(controller: &TestController, mut all: [&mut TestMember; N]) {
    let ids = BTreeSet::from_iter(all.iter().map(|member| member.report.id));
    loop {
        for member in &mut all {
            let row = member.beat(controller).await;
            let is_wanted = row.is_some_and(|row| row.in_sync != ids);
            member.report.proposed_in_sync = is_wanted.then(|| ids.clone());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Sets up a group with member 1 as master and member 2 in sync.
async fn pair(controller: &TestController) -> (TestMember, TestMember, BrokerGroupState) {
    let mut master = TestMember::new(controller, 1, 2);
    let mut slave = TestMember::new(controller, 2, 2);
    eventually("the first election", async || {
        slave.beat(controller).await;
        master.beat(controller).await
    })
    .await;
    let row = master.propose(controller, &[1, 2]).await;
    slave.beat(controller).await;
    assert_eq!((row.master, row.epoch), (1, 1));
    (master, slave, row)
}

#[apply(simulated_test!)]
async fn the_table_survives_the_loss_of_the_leader_and_a_restart_of_all() {
    let mut controller = TestController::start(3).await;
    let (mut master, _slave, row) = pair(&controller).await;
    controller.await_copies(&row).await;
    let old = controller.leader().await;
    controller.peers[old].stop().await;
    let stopped = Instant::now();
    controller.leader().await;
    assert!(stopped.elapsed() < Duration::from_secs(1));
    assert_eq!(controller.row().await, Some(row));

    let row = master.propose(&controller, &[1]).await;
    for peer in (0..3).filter(|peer| *peer != old) {
        controller.peers[peer].stop().await;
    }
    // Restart only two peers. One of them is the old leader, which missed the last change. The
    // change must survive anyway.
    controller.peers[old].start().await;
    controller.peers[(old + 1) % 3].start().await;
    assert_eq!(controller.row().await, Some(row));
}

#[apply(simulated_test!)]
async fn a_frozen_leader_is_replaced_and_confirms_nothing_when_it_wakes() {
    let controller = TestController::start(3).await;
    let (mut master, mut slave, row) = pair(&controller).await;
    controller.await_copies(&row).await;
    let old = controller.leader().await;
    let frozen = Instant::now();
    controller.peers[old].process.pause();
    eventually("another leader", async || {
        (controller.leader().await != old).then_some(())
    })
    .await;
    assert!(frozen.elapsed() < Duration::from_secs(5));
    slave.report.activity = ReplicaActivityInEpoch::MasterSilent;
    let is_new = |row: &BrokerGroupState| row.master == 2;
    eventually("a new master", async || {
        slave.beat(&controller).await.filter(is_new)
    })
    .await;
    // The new controller leader must not replace the master at once. It must first wait a full
    // election timeout for a heartbeat from the old master.
    assert!(frozen.elapsed() >= row.election_timeout.duration());

    let thawing = async { controller.peers[old].process.resume() };
    let (answer, ()) = tokio::join!(master.send(&controller.peers[old].address), thawing);
    assert_eq!(answer.code, response::CONTROLLER_NOT_LEADER);
}

#[apply(simulated_test!)]
async fn an_empty_volume_has_no_vote_until_it_has_copied_the_compacted_log() {
    let mut controller = TestController::start(3).await;
    let (mut master, _slave, row) = pair(&controller).await;
    controller.await_copies(&row).await;
    let holder = 0;
    let behind = 1;
    let emptied = 2;
    controller.peers[behind].stop().await;
    for _ in 0..5 {
        master.propose(&controller, &[1]).await;
        master.propose(&controller, &[1, 2]).await;
    }
    let row = master.propose(&controller, &[1]).await;
    assert!(controller.peers[holder].log().matches(GROUP).count() <= 2 * 3);

    // Run only two of the three peers: one that has missed the latest changes, and one that has
    // lost its volume. These two peers must not elect a leader.
    controller.peers[holder].stop().await;
    controller.peers[emptied].stop().await;
    controller.peers[emptied].lose_volume();
    controller.peers[emptied].start().await;
    controller.peers[behind].start().await;
    let two_campaigns = Instant::now() + Duration::from_secs(2);
    while Instant::now() < two_campaigns {
        assert!(controller.peers[behind].has_metric("rocketmq_controller_has_leader 0"));
        assert!(controller.peers[emptied].has_metric("rocketmq_controller_has_leader 0"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    controller.peers[holder].start().await;
    controller.await_copies(&row).await;
    controller.peers[holder].stop().await;
    assert_eq!(controller.row().await, Some(row));
}

#[apply(simulated_test!)]
async fn after_the_loss_of_all_volumes_rows_are_rebuilt_from_heartbeats() {
    let mut controller = TestController::start(3).await;
    let (mut master, mut slave, old) = pair(&controller).await;
    for peer in &mut controller.peers {
        peer.stop().await;
        peer.lose_volume();
    }
    for peer in &mut controller.peers {
        peer.start().await;
    }
    assert_eq!(slave.beat(&controller).await, None);
    let row = eventually("a new row", async || {
        slave.beat(&controller).await;
        master.beat(&controller).await
    })
    .await;
    assert_eq!((row.master, row.epoch, row.log_id), (1, 2, old.log_id));
    assert!(row.version > old.version);
}

#[apply(simulated_test!)]
async fn without_a_majority_nothing_is_confirmed_and_routes_are_served() {
    let mut controller = TestController::start(3).await;
    let (mut master, _slave, _) = pair(&controller).await;
    let leader = controller.leader().await;
    for peer in (0..3).filter(|peer| *peer != leader) {
        controller.peers[peer].stop().await;
    }
    let alone = &controller.peers[leader];
    let admin = controller.admin(leader);
    // The leader's lease has not expired yet, but without a majority it cannot commit the change.
    master.report.proposed_in_sync = Some([1].into());
    let answer = master.send(&alone.address).await;
    assert_eq!(answer.code, response::CONTROLLER_NOT_LEADER);
    let has_no_leader = async || {
        alone
            .has_metric("rocketmq_controller_has_leader 0")
            .then_some(())
    };
    eventually("no leader", has_no_leader).await;
    let error = admin.controller_groups().await.unwrap_err();
    assert!(error.to_string().contains("a majority"), "{error}");

    let register = registration(GROUP, 0, "broker-1:10911", &["T"]);
    admin.call(&alone.main_port(), register).await.unwrap();
    assert!(admin.topic_route("T").await.unwrap().is_some());

    for peer in (0..3).filter(|peer| *peer != leader) {
        controller.peers[peer].start().await;
    }
    master.propose(&controller, &[1]).await;
}

#[apply(simulated_test!)]
async fn heartbeats_write_nothing_and_a_closed_connection_is_detected_immediately() {
    let controller = TestController::start(1).await;
    let (mut master, mut slave, _) = pair(&controller).await;
    let peer = &controller.peers[0];
    let log = peer.log();
    for _ in 0..10 {
        master.beat(&controller).await;
    }
    assert_eq!(peer.log(), log);

    let heard = Instant::now();
    master.beat(&controller).await;
    master.client.shutdown().await;
    let without_master = r#"rocketmq_controller_group_without_master{broker_name="broker-a"} 1"#;
    eventually("the loss of the master", async || {
        slave.beat(&controller).await;
        peer.has_metric(without_master).then_some(())
    })
    .await;
    let timeout = master.report.election_timeout.duration();
    assert!(heard.elapsed() < timeout, "only the silence was noticed");
    slave.report.activity = ReplicaActivityInEpoch::MasterRefused;
    let row = slave.beat(&controller).await.unwrap();
    assert_eq!(
        (row.master, row.election.reason),
        (2, ElectionReason::MasterLost)
    );
    assert!(peer.has_metric(r#"rocketmq_controller_elections_total{reason="MasterLost"} 1"#));
}

#[apply(simulated_test!)]
async fn a_failed_write_is_not_confirmed_and_the_controller_recovers() {
    let controller = TestController::start(1).await;
    let (mut master, _slave, row) = pair(&controller).await;
    let obstacle = controller.peers[0].log_file().with_extension("tmp");
    std::fs::create_dir(&obstacle).unwrap();
    master.report.proposed_in_sync = Some([1].into());
    let answer = master.send(&controller.peers[0].address).await;
    assert_eq!(answer.code, response::CONTROLLER_NOT_LEADER);
    std::fs::remove_dir(&obstacle).unwrap();
    assert_eq!(controller.row().await, Some(row));
    master.propose(&controller, &[1]).await;
}

#[apply(simulated_test!)]
async fn every_main_port_serves_administrators() {
    let controller = TestController::start(3).await;
    let (mut master, mut slave, row) = pair(&controller).await;
    controller.await_copies(&row).await;
    let follower = (controller.leader().await + 1) % 3;
    let admin = controller.admin(follower);
    let address = controller.peers[follower].main_port();
    let metadata = admin.controller_metadata(&address).await.unwrap();
    assert_eq!(
        (metadata.group.as_str(), metadata.peers.matches(';').count()),
        ("group1", 3)
    );

    // A follower's controller port responds with the address of the leader.
    let direct = admin_client_on(
        RemotingClient::default(),
        &controller.peers[follower].address,
    );
    let groups = [GROUP.to_owned(), "unknown".to_owned()];
    for admin in [&admin, &direct] {
        let found = eventually("a status", async || admin.sync_state(&groups).await.ok()).await;
        assert_eq!(found.replicas_info_table.len(), 1);
        assert_eq!(found.replicas_info_table[GROUP].in_sync_replicas.len(), 2);
    }

    let promote = async || admin.promote(GROUP, Some(2), false).await.ok();
    let elected = tokio::select! {
        elected = eventually("a switchover", promote) => elected,
        () = keep_beating(&controller, [&mut master, &mut slave]) => unreachable!(),
    };
    assert_eq!(elected.master_address, "broker-2:10911");
    assert_eq!(slave.report.activity, ReplicaActivityInEpoch::Leading);
    assert_eq!(controller.row().await.unwrap().master, 2);
}

#[apply(simulated_test!)]
async fn a_member_that_is_behind_is_promoted_only_with_a_loss_and_stopped_ones_are_forgotten() {
    let controller = TestController::start(1).await;
    let (mut master, mut slave, _) = pair(&controller).await;
    let admin = controller.admin(0);
    master.report.max_phy_offset = 700;
    master.propose(&controller, &[1]).await;
    master.client.shutdown().await;
    eventually("a refusal that names the loss", async || {
        slave.beat(&controller).await;
        let error = admin.promote(GROUP, None, false).await.unwrap_err();
        error
            .to_string()
            .contains("(700 bytes of the log")
            .then_some(())
    })
    .await;
    let promote = async || admin.promote(GROUP, None, true).await.ok();
    let elected = tokio::select! {
        elected = eventually("a forced election", promote) => elected,
        () = keep_beating(&controller, [&mut slave]) => unreachable!(),
    };
    let loss = elected.estimated_loss.unwrap();
    assert!(loss.starts_with("700 bytes"), "{loss}");

    let info = RemotingCommand::request(request::CONTROLLER_GET_REPLICA_INFO);
    let info = info.with_ext("brokerName", GROUP);
    let info = admin
        .call(&controller.peers[0].address, info)
        .await
        .unwrap();
    assert_eq!(info.ext("masterBrokerId"), Some("2"));
    assert_eq!(
        info.json::<SyncStateSet>().unwrap().sync_state_set,
        [2].into()
    );

    let clean = async |cluster: &str, ids: &str| {
        let fields = CleanControllerBrokerDataRequestHeader {
            cluster_name: cluster.to_owned(),
            broker_name: GROUP.to_owned(),
            broker_controller_ids_to_clean: ids.to_owned(),
        };
        admin
            .clean_broker_metadata(&fields)
            .await
            .map_err(|error| error.code().unwrap())
    };
    assert_eq!(
        clean("other", "1").await,
        Err(response::CONTROLLER_INVALID_REQUEST)
    );
    assert_eq!(
        clean("c", "x").await,
        Err(response::CONTROLLER_INVALID_REQUEST)
    );
    assert_eq!(
        clean("c", &"2;".repeat(protocol::command::MAX_LIST_ENTRIES + 1)).await,
        Err(response::CONTROLLER_INVALID_REQUEST)
    );
    assert_eq!(
        clean("c", "2").await,
        Err(response::CONTROLLER_INVALID_CLEAN_BROKER_METADATA)
    );
    clean("c", "1").await.unwrap();
    assert_eq!(controller.row().await.unwrap().members.len(), 1);
    slave.client.shutdown().await;
    eventually("the removal", async || clean("c", "").await.ok()).await;
    assert_eq!(controller.row().await, None);
}

#[apply(simulated_test!)]
async fn with_an_account_configured_changes_require_its_credentials() {
    // For the account `new`, the name servers are configured with credentials derived from the
    // secret, not with the secret itself.
    let account = |user: &str| {
        let (name, secret) = match (user.to_owned(), format!("hidden-{user}")) {
            (name, secret) if name == "new" => {
                protocol::controller::account::derive(&name, &secret)
            }
            given => given,
        };
        RedactedString(format!(
            r#"{{"accessKey":"{name}","secretKey":"{secret}"}}"#
        ))
    };
    // The account is being rotated: the name server n0 already signs with the new account, and the
    // others still sign with the old one.
    let controller = TestController::start_with(3, |config| {
        let is_changed = config.controller_d_leger_self_id == "n0";
        let (own, other) = if is_changed {
            ("new", "old")
        } else {
            ("old", "new")
        };
        config.inner_client_authentication_credentials = account(own);
        config.other_inner_client_authentication_credentials = account(other);
    })
    .await;
    let signed_as = |user: &str, secret: &str| {
        RemotingClient::default().signed_as(Some(Arc::new(Credentials {
            access_key: user.to_owned(),
            secret_key: secret.to_owned(),
            security_token: None,
        })))
    };
    let mut member = TestMember::new(&controller, 1, 1);
    member.client = signed_as("new", "hidden-new");
    assert_eq!(member.beat(&controller).await.unwrap().master, 1);

    for client in [RemotingClient::default(), signed_as("old", "wrong")] {
        for peer in &controller.peers {
            let changes = [request::CONTROLLER_ELECT_MASTER, request::CLEAN_BROKER_DATA];
            let internal = [
                request::CONTROLLER_MEMBER_HEARTBEAT,
                request::CONTROLLER_RAFT_MESSAGE,
            ];
            let on_own_port = changes
                .iter()
                .chain(&internal)
                .map(|code| (peer.address.clone(), code));
            for (address, code) in
                on_own_port.chain(changes.iter().map(|code| (peer.main_port(), code)))
            {
                let answer = client.invoke(&address, RemotingCommand::request(*code), TIMEOUT);
                assert_eq!(answer.await.unwrap().code, response::NO_PERMISSION);
            }
        }
    }
    for peer in &controller.peers {
        assert!(peer.has_metric("rocketmq_controller_requests_refused_total 12"));
    }
    let guesser = signed_as("old", "wrong");
    let began = tokio::time::Instant::now();
    for _ in 0..BURST + 5 {
        let request = RemotingCommand::request(request::CLEAN_BROKER_DATA);
        let answer = guesser.invoke(&controller.peers[0].address, request, TIMEOUT);
        assert_eq!(answer.await.unwrap().code, response::NO_PERMISSION);
        member.beat(&controller).await;
    }
    assert!(began.elapsed() >= INTERVAL * 5);
    let follower = &controller.peers[(controller.leader().await + 1) % 3];
    let admin = admin_client_on(signed_as("old", "hidden-old"), follower.main_port());
    eventually("a forwarded promotion", async || {
        member.beat(&controller).await;
        admin.promote(GROUP, Some(1), false).await.ok()
    })
    .await;
    assert!(controller.row().await.is_some(), "a read needs no account");
    let keys = RemotingCommand::request(request::GET_NAMESRV_CONFIG);
    let keys = admin.call(&follower.main_port(), keys).await.unwrap().body;
    assert!(!String::from_utf8_lossy(&keys).contains("hidden"));
}

#[apply(simulated_test!)]
async fn a_different_peer_list_is_rejected_over_the_network_and_at_startup() {
    let mut controller = TestController::start(1).await;
    controller.leader().await;
    let admin = controller.admin(0);
    let peer = &mut controller.peers[0];
    for (identity, expected) in [
        ("group1(n0,n1)", "the same on all"),
        ("group1(n0)", "malformed"),
    ] {
        let message = RemotingCommand::request(request::CONTROLLER_RAFT_MESSAGE)
            .with_ext("controller", identity)
            .with_body("text");
        let error = admin.call(&peer.address, message).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    peer.stop().await;
    peer.config.controller_d_leger_peers = "n0-127.0.0.1:0;n1-a:1;n2-b:1".to_owned();
    let error = NameServer::start(peer.config.clone()).await.err().unwrap();
    assert!(error.to_string().contains("cannot change"), "{error}");

    // If only a peer's address changes, the peers still count as the same controller, so the name
    // server must be able to start.
    peer.config.controller_d_leger_peers = "n0-127.0.0.1:0".to_owned();
    peer.start().await;
    let address = peer
        .server
        .as_ref()
        .unwrap()
        .controller_address()
        .unwrap()
        .to_string();
    controller.leader().await;
    let metadata = admin.controller_metadata(&address).await.unwrap();
    assert_eq!(metadata.controller_leader_address, Some(address));
}
