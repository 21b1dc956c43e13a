//! Our servers take over a broker group that runs in Apache's controller mode, using its
//! configuration files and stores. Later, Apache's servers take the group back.

use std::fs;
use std::path::PathBuf;

use namesrv::{NameServer, NamesrvConfig};
use protocol::controller::BrokerGroupFailoverStatus;
use protocol::{RemotingCommand, json, request_code};

use crate::cluster::*;

const VERSION: &str = "5.3.3";
const BROKER_NAME: &str = "broker-a";
/// The number of messages sent to each master. They fill more than two log files.
const MESSAGES: i32 = 150;

/// A broker group in controller mode. Its config files contain the keys from
/// `conf/controller/quick-start` in Apache's distribution. The files also set the test's addresses,
/// small file sizes, and `timerEnableRetryUntilSuccess`, which `docs/migration.md` requires.
struct ControllerGroup {
    scene: MixedCluster,
    controller: String,
    name_server_conf: PathBuf,
    addresses: [String; 2],
    confs: [PathBuf; 2],
}

impl ControllerGroup {
    fn new(scene: MixedCluster) -> Self {
        let dir = scene.directory.path();
        let port = |address: &str| address.rsplit_once(':').unwrap().1.to_owned();
        let name_server = scene.java_address();
        let controller = scene.java_address();
        let name_server_conf = dir.join("namesrv.conf");
        let text = format!(
            "<!--\n  a comment that is not one, as in the files for three name servers\n  -->\n\
             enableControllerInNamesrv = true\ncontrollerDLegerGroup = group1\n\
             controllerDLegerPeers = n0-{controller}\ncontrollerDLegerSelfId = n0\n\
             listenPort = {}\nbindAddress = 127.0.0.1\nhttpPort = 0\n",
            port(&name_server)
        );
        fs::write(&name_server_conf, text).unwrap();

        let addresses = [scene.java_address(), scene.java_address()];
        let confs = [0, 1].map(|n| {
            let store = dir.join(format!("node0{n}"));
            let text = format!(
                "brokerClusterName = DefaultCluster\nbrokerName = {BROKER_NAME}\nbrokerId = -1\nbrokerRole = SLAVE\n\
                 deleteWhen = 04\nfileReservedTime = 48\nenableControllerMode = true\ncontrollerAddr = {controller}\n\
                 namesrvAddr = {name_server}\nallAckInSyncStateSet=true\nlistenPort={}\n\
                 storePathRootDir={store}\nstorePathCommitLog={store}/commitlog\n\
                 brokerIP1=127.0.0.1\nbrokerIP2=127.0.0.1\nbindAddress=127.0.0.1\nhttpPort=0\nslaveReadEnable=true\n\
                 mappedFileSizeCommitLog=131072\nmessageDelayLevel=2s 2h\nflushConsumerOffsetInterval=500\n\
                 {RARE_TIMER_FLUSH}\ntimerEnableRetryUntilSuccess=true\n",
                port(&addresses[n]),
                store = store.display(),
            );
            let conf = store.with_extension("conf");
            fs::write(&conf, text).unwrap();
            conf
        });

        Self {
            scene,
            controller,
            name_server_conf,
            addresses,
            confs,
        }
    }

    /// Waits until the controller names this member as master, with `in_sync` members in sync.
    async fn elected(&self, member: usize, in_sync: usize) {
        let what = format!("member {member} leads {in_sync} in sync");
        until(&what, async || {
            let request = RemotingCommand::request(request_code::CONTROLLER_GET_REPLICA_INFO)
                .with_ext("brokerName", BROKER_NAME);
            let Ok(response) = self.scene.admin.call(&self.controller, request).await else {
                return false;
            };
            let body: serde_json::Value = json::from_slice(&response.body).unwrap_or_default();
            response.ext("masterAddress") == Some(&self.addresses[member])
                && body["syncStateSet"].as_array().map(Vec::len) == Some(in_sync)
        })
        .await;
    }

    async fn start_our_name_server(&self) -> NameServer {
        let home = self.scene.directory.path().display().to_string();
        let variable = |name: &str| (name == "HOME").then(|| home.clone());
        let (config, _) = NamesrvConfig::load(Some(&self.name_server_conf), variable).unwrap();
        NameServer::start(config).await.unwrap()
    }

    /// Starts Apache's servers on the stores, and waits until the member `master` is the master and
    /// the other member is in sync.
    async fn start_apache_again(&self, master: usize) -> [ServerProcess; 3] {
        let scene = &self.scene;
        let slave = 1 - master;
        let name_server = scene.start_java_name_server(VERSION, &self.name_server_conf);
        let leader = scene.start_java(VERSION, &self.confs[master]);
        let follower = scene.start_java(VERSION, &self.confs[slave]);
        scene.sent(&self.addresses[master], 0, "back", "").await;
        self.elected(master, 2).await;
        // To see whether the slave has caught up, compare the ends of the two logs instead of
        // pulling from the slave. A pull from Apache's slave fails occasionally, because the slave
        // deletes all its topics before it copies the master's topics.
        until("the slave has the whole log", async || {
            let end = scene.end_of_log(&self.addresses[master]).await;
            end.is_some() && end == scene.end_of_log(&self.addresses[slave]).await
        })
        .await;
        [name_server, leader, follower]
    }

    /// Waits until our controller reports a group status that meets a condition. Returns that
    /// status.
    async fn status_when(
        &self,
        what: &str,
        condition: impl Fn(&BrokerGroupFailoverStatus) -> bool,
    ) -> BrokerGroupFailoverStatus {
        let mut groups: Vec<BrokerGroupFailoverStatus> = Vec::new();
        until(what, async || {
            let request = RemotingCommand::request(request_code::CONTROLLER_GROUP_STATUS);
            if let Ok(response) = self.scene.admin.call(&self.controller, request).await {
                groups = json::from_slice(&response.body).unwrap();
            }
            groups.iter().any(&condition)
        })
        .await;
        groups.remove(0)
    }
}

/// Our servers take the group over. The member that was Apache's slave becomes our master.
pub(crate) async fn taken_over(scene: MixedCluster) -> String {
    let group = ControllerGroup::new(scene);
    let scene = &group.scene;
    let [first, second] = &group.addresses;

    // Run the group on Apache's servers, and kill the first master. The second master begins a
    // second epoch, which is missing from the first master's store.
    let name_server = scene.start_java_name_server(VERSION, &group.name_server_conf);
    let shorter = scene.start_java(VERSION, &group.confs[0]);
    group.elected(0, 1).await;
    let longer = scene.start_java(VERSION, &group.confs[1]);
    group.elected(0, 2).await;
    scene.fill(first, "a", MESSAGES).await;
    drop(shorter);
    group.elected(1, 1).await;
    scene.fill(second, "b", MESSAGES).await;
    until("all messages are in their queues", async || {
        scene.messages(second).await.len() >= 2 * MESSAGES as usize
    })
    .await;
    let of_apache = scene.messages(second).await;
    longer.stop().await;
    name_server.stop().await;

    let name_server = group.start_our_name_server().await;
    let shorter = scene.start_ours(&group.confs[0]);
    let has_report =
        |status: &BrokerGroupFailoverStatus| status.problem.is_some() || status.state.is_some();
    let alone = group.status_when("a member reports", has_report).await;
    assert_eq!(alone.state, None, "the shorter log must not be elected");
    let longer = scene.start_ours(&group.confs[1]);
    group.elected(1, 2).await;
    scene.same(second, first).await;
    assert_eq!(scene.messages(second).await, of_apache);

    // A member can be elected only once it is trusted, which happens a moment after it joins the
    // in-sync set (ADR 0010). So wait until both members are trusted.
    let are_trusted = |status: &BrokerGroupFailoverStatus| {
        status
            .members
            .values()
            .all(|member| member.report.is_trusted)
    };
    group.status_when("both are trusted", are_trusted).await;
    drop(longer);
    group.elected(0, 1).await;
    scene.fill(first, "c", MESSAGES).await;
    let longer = scene.start_ours(&group.confs[1]);
    group.elected(0, 2).await;
    scene.same(first, second).await;
    let of_both = scene.messages(first).await;
    assert!(of_both.len() >= 3 * MESSAGES as usize);
    assert!(of_apache.iter().all(|(at, m)| of_both.get(at) == Some(m)));
    let running = store_command(&["inspect"], &group.confs[0]).unwrap_err();
    assert!(running.contains("is running"), "{running}");

    let load = scene.in_flight_load(VERSION);
    let close = async {
        name_server.shutdown().await;
        shorter.stop().await;
        longer.stop().await;
    };
    load.during(first, close).await;
    compare_stores(&group.confs[1], &group.confs[0]).unwrap();

    // Apache's controller still has its state from before the takeover. In that state only member 1
    // is in sync, so member 1 becomes the master.
    let _servers = group.start_apache_again(1).await;
    verify(&load, second).await;
    let at_last = scene.messages(second).await;
    assert!(of_both.iter().all(|(at, m)| at_last.get(at) == Some(m)));
    format!("Apache's master serves {} messages again", at_last.len())
}

/// Our servers take the group over under load, and Apache's servers take it back under load. The
/// same member stays master throughout.
pub(crate) async fn moved_under_load(scene: MixedCluster) -> String {
    let group = ControllerGroup::new(scene);
    let scene = &group.scene;
    let [first, second] = &group.addresses;
    let name_server = scene.start_java_name_server(VERSION, &group.name_server_conf);
    let master = scene.start_java(VERSION, &group.confs[0]);
    group.elected(0, 1).await;
    let slave = scene.start_java(VERSION, &group.confs[1]);
    group.elected(0, 2).await;
    scene.fill(first, "a", MESSAGES).await;
    let load = scene.in_flight_load(VERSION);
    let stop = async {
        slave.stop().await;
        group.elected(0, 1).await;
        master.stop().await;
        name_server.stop().await;
    };
    load.during(first, stop).await;

    let name_server = group.start_our_name_server().await;
    let [master, slave] = group.confs.each_ref().map(|conf| scene.start_ours(conf));
    group.elected(0, 2).await;
    verify(&load, first).await;
    scene.same(first, second).await;
    let close = async {
        name_server.shutdown().await;
        master.stop().await;
        slave.stop().await;
    };
    load.during(first, close).await;
    compare_stores(&group.confs[0], &group.confs[1]).unwrap();

    let _servers = group.start_apache_again(0).await;
    verify(&load, first).await;
    "nothing was lost in either move".to_owned()
}
