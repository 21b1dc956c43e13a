//! Tests with stores and backups that were written by released versions. Every later version must
//! be able to serve them.
//!
//! `tests/fixtures/stores/VERSION` has an archive for each on-disk layout. Never change the
//! archives of a released version, or the settings and names in this file. Time and network are
//! simulated, so the fixtures do not age, and the addresses in them are always free.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, MessageKeyKind, MessageKeyQuery};
use backup::{BackupRepository, BackupSourceStore};
use broker::{Broker, BrokerConfig, BrokerSettings};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use harness::{
    AdjustableClock, RecordingClient, admin_client_on, apply, eventually, name_server_config,
    request, send_request, settled_log_end, simulated_test,
};
use namesrv::{NameServer, NamesrvConfig};
use protocol::body::SubscriptionGroupConfig;
use protocol::message::{BatchMessage, push_batch_message, records};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::Credentials;
use store::{Clock, SystemClock};
use tempfile::TempDir;

use crate::admin::support::producer;
use crate::pops::{self, acknowledge, pop, pop_request};
use crate::users::{acl, user};

/// When the brokers that write the fixtures start, in milliseconds since 1970.
const WRITTEN_AT_MS: i64 = 1_000_000_000_000;
/// The age at which a fixture is opened, so that none of its pending messages is due yet. These
/// messages all become due an hour after the fixture was written.
const BEFORE_DUE: Duration = Duration::from_mins(20);
const AFTER_DUE: Duration = Duration::from_hours(2);
const LEVEL_OF_AN_HOUR: &str = "17";

const GROUP: &str = "G";
const LIGHT_QUEUE: &str = "%LMQ%light";
const MAX_RETRIES: i32 = 5;
const COMMIT: &str = "8";
const ROLLBACK: &str = "12";
/// A body size so large that two such messages do not fit into one file of the log.
const LARGE_BODY_BYTES: usize = 40_000;

const SETTINGS: &str = r#"
brokerClusterName=test
brokerName=broker-a
brokerIP1=127.0.0.1
bindAddress=127.0.0.1
httpPort=0
mappedFileSizeCommitLog=65536
mappedFileSizeConsumeQueue=2000
mappedFileSizeTimerLog=5200
maxHashSlotNum=100
maxIndexNum=400
cleanFileForciblyEnable=false
shutdownDrainMs=0
slaveReadEnable=true
transactionCheckInterval=1000
transactionCheckMax=1000
authenticationEnabled=true
authorizationEnabled=true
initAuthenticationUser={"username":"root","password":"root-password"}
innerClientAuthenticationCredentials={"accessKey":"brokers","secretKey":"brokers-password"}
"#;
const CONTROLLER: &str = "127.0.0.1:9878";
const DLEDGER_PEERS: &str = "n0-127.0.0.1:40911;n1-127.0.0.1:40921;n2-127.0.0.1:40931";

/// The deployment modes that differ in their files on disk. A `multi-master` group has the same
/// files as `single-master`, and asynchronous slaves have the same files as synchronous ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    SingleMaster,
    FixedRoles,
    Failover,
    DLedger,
}

impl Layout {
    fn name(self) -> &'static str {
        match self {
            Self::SingleMaster => "single-master",
            Self::FixedRoles => "2m-2s-sync",
            Self::Failover => "2m-2s-sync-failover",
            Self::DLedger => "dledger",
        }
    }

    fn backup_name(self) -> String {
        format!("{}-backup", self.name())
    }

    /// Whether this layout enables light queues. With light queues, consumer offsets are stored in
    /// another file.
    fn has_light_queues(self) -> bool {
        self != Self::FixedRoles
    }

    /// The config keys that each member has in addition to [`SETTINGS`].
    fn members(self) -> Vec<String> {
        let elected = |id| {
            format!(
                "brokerRole=SYNC_MASTER\nenableControllerMode=true\ncontrollerAddr={CONTROLLER}\ntotalReplicas=2\nbrokerId={id}"
            )
        };
        let of_raft = |n| {
            format!(
                "enableDLegerCommitLog=true\ndLegerGroup=broker-a\ndLegerPeers={DLEDGER_PEERS}\ndLegerSelfId=n{n}"
            )
        };

        match self {
            Self::SingleMaster => vec![String::new()],
            Self::FixedRoles => vec![
                "brokerRole=SYNC_MASTER".to_owned(),
                "brokerRole=SLAVE\nbrokerId=1".to_owned(),
            ],
            Self::Failover => (1..=2).map(elected).collect(),
            Self::DLedger => (0..3).map(of_raft).collect(),
        }
    }
}

fn store_of(directory: &Path, member: usize) -> PathBuf {
    directory.join(format!("broker-{member}"))
}

async fn start_name_server(layout: Layout, directory: &Path) -> NameServer {
    let config = NamesrvConfig {
        enable_controller_in_namesrv: layout == Layout::Failover,
        controller_d_leger_group: "controller".to_owned(),
        controller_d_leger_peers: format!("n0-{CONTROLLER}"),
        controller_d_leger_self_id: "n0".to_owned(),
        ..name_server_config(&directory.join("namesrv"))
    };
    NameServer::start(config).await.unwrap()
}

fn signed(broker: &Broker, user: &str) -> RecordingClient {
    let mut client = RecordingClient::of(broker);
    client.remoting = client.remoting.signed_as(Some(Arc::new(Credentials {
        access_key: user.to_owned(),
        secret_key: format!("{user}-password"),
        security_token: None,
    })));
    client.answers(|_| None);
    client
}

struct RunningGroup {
    names: NameServer,
    /// The brokers of the group; the master is the last one.
    brokers: Vec<Arc<Broker>>,
    clock: Arc<AdjustableClock>,
    /// A client that is connected to the master.
    client: RecordingClient,
    admin: AdminClient,
    address: String,
}

impl RunningGroup {
    /// Starts the group, and returns when it accepts messages. Its clock starts `age` after
    /// [`WRITTEN_AT_MS`].
    async fn start(layout: Layout, directory: &Path, age: Duration) -> Self {
        let names = start_name_server(layout, directory).await;
        let clock = Arc::new(AdjustableClock::default());
        clock.set(WRITTEN_AT_MS - SystemClock.now_ms());
        clock.set_forward(age);
        let mut brokers = Vec::new();
        for (n, own) in layout.members().iter().enumerate() {
            let mut config = BrokerConfig::default();
            let text = format!("{SETTINGS}{own}\nlistenPort={}\n", 10911 + 10 * n);
            config
                .apply_file("broker.conf".as_ref(), text.as_bytes())
                .unwrap();
            config.enable_lmq = layout.has_light_queues();
            config.enable_multi_dispatch = config.enable_lmq;
            config.namesrv_addr = names.address().to_string();
            config.store_path_root_dir = store_of(directory, n).display().to_string();
            let settings = BrokerSettings::new(config).unwrap();
            let started = Broker::start_with_clock(settings, clock.clone());
            brokers.push(started.await.unwrap());
        }

        let master = eventually("a master accepts messages", async || {
            let master = brokers.iter().position(|b| b.state.node.is_master())?;
            let probe = send_request("Probes", 0, 1, "", b"probe");
            let response = signed(&brokers[master], "root").send(probe).await;
            response.is_success().then_some(master)
        })
        .await;
        let master = brokers.remove(master);
        let client = signed(&master, "root");
        let address = master.state.node.listen_address().to_string();

        brokers.push(master);
        Self {
            admin: admin_client_on(client.remoting.clone(), names.address().to_string()),
            names,
            brokers,
            clock,
            client,
            address,
        }
    }

    fn master(&self) -> &Broker {
        self.brokers.last().unwrap()
    }

    async fn until_replicated(&self) {
        eventually("all members have the whole log", async || {
            let end = settled_log_end(self.master());
            self.brokers
                .iter()
                .all(|broker| broker.state.store.confirm_offset() == end)
        })
        .await;
    }

    async fn stop(self) {
        self.until_replicated().await;
        self.client.remoting.shutdown().await;
        for broker in self.brokers {
            broker.shutdown().await;
        }
        self.names.shutdown().await;
    }

    async fn succeed(&self, request: RemotingCommand) -> RemotingCommand {
        let response = self.client.send(request).await;
        assert!(response.is_success(), "{response:?}");
        response
    }

    /// Waits until each member has exactly these messages in queue 0 of the topic, in any order.
    async fn until_has(&self, topic: &str, expected: &[&str]) {
        eventually(topic, async || {
            let mut found = bodies(&self.client, topic).await;
            found.sort();
            (found == expected)
                .then_some(())
                .ok_or(format!("{found:?}"))
        })
        .await;
        self.until_replicated().await;
        for broker in &self.brokers {
            let found = bodies(&signed(broker, "root"), topic).await;
            assert_eq!(found, bodies(&self.client, topic).await, "{topic}");
        }
    }
}

async fn bodies(client: &RecordingClient, topic: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    loop {
        let response = client.pull(GROUP, topic, 0, bodies.len() as i64).await;
        if !response.is_success() {
            return bodies;
        }
        for record in records(&response.body) {
            bodies.push(String::from_utf8(record.unwrap().body.to_vec()).unwrap());
        }
    }
}

/// The position of a message in the log, from its id.
fn position(id: &str) -> String {
    i64::from_str_radix(&id[16..], 16).unwrap().to_string()
}

fn end_transaction(queue_offset: &str, position: &str, decision: &str) -> RemotingCommand {
    let fields = [
        ("producerGroup", "P"),
        ("tranStateTableOffset", queue_offset),
        ("commitLogOffset", position),
        ("commitOrRollback", decision),
    ];
    request(code::END_TRANSACTION, &fields)
}

/// Stores every kind of data in the broker group.
async fn fill(group: &RunningGroup) {
    let client = &group.client;
    let admin = &group.admin;
    let address = &group.address;
    client.create_topic("Orders", 3).await;
    for topic in ["Large", "Delayed", "Transactions", "T"] {
        client.create_topic(topic, 1).await;
    }
    let settings = SubscriptionGroupConfig {
        retry_max_times: MAX_RETRIES,
        ..SubscriptionGroupConfig::new(GROUP)
    };
    admin
        .create_subscription_group(address, &settings)
        .await
        .unwrap();
    let shop = user("shop", "shop-password");
    admin.create_user(address, &shop).await.unwrap();
    let may_send = acl("shop", &[("Topic:Orders", "Pub", "Allow")]);
    admin.grant(address, &may_send).await.unwrap();

    let (first, _) = client.produce("Orders", 0, "1 plain", "").await;
    client
        .produce("Orders", 0, "2 keyed", "KEYS\u{1}key\u{2}")
        .await;
    let light = format!("INNER_MULTI_DISPATCH\u{1}{LIGHT_QUEUE}\u{2}");
    client.produce("Orders", 0, "3 light", &light).await;
    let mut batch = Vec::new();
    for body in [b"4 batch", b"5 batch"] {
        let message = BatchMessage {
            flag: 0,
            body,
            properties: b"",
        };
        push_batch_message(&mut batch, &message).unwrap();
    }
    let mut batch = send_request("Orders", 0, 3, "", &batch).with_ext("m", "true");
    batch.code = code::SEND_BATCH_MESSAGE;
    group.succeed(batch).await;
    let committed = admin.update_consumer_offset(address, GROUP, "Orders", 0, 2);
    committed.await.unwrap();
    let retry = [
        ("offset", &*position(&first)),
        ("group", GROUP),
        ("delayLevel", LEVEL_OF_AN_HOUR),
    ];
    client.ok(code::CONSUMER_SEND_MSG_BACK, &retry).await;
    for letter in ["a", "b"] {
        client
            .produce("Large", 0, &letter.repeat(LARGE_BODY_BYTES), "")
            .await;
    }

    for (body, property, value) in [
        ("delivered level", "DELAY", "1"),
        ("delivered timer", "TIMER_DELAY_SEC", "1"),
        ("waiting level", "DELAY", LEVEL_OF_AN_HOUR),
        ("waiting timer", "TIMER_DELAY_SEC", "3600"),
    ] {
        let properties = format!("UNIQ_KEY\u{1}{body}\u{2}{property}\u{1}{value}\u{2}");
        client.produce("Delayed", 0, body, &properties).await;
    }
    group
        .until_has("Delayed", &["delivered level", "delivered timer"])
        .await;

    for (body, decision) in [
        ("committed", Some(COMMIT)),
        ("open", None),
        ("rolled back", Some(ROLLBACK)),
    ] {
        let properties = format!("UNIQ_KEY\u{1}{body}\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P\u{2}");
        let half = send_request("Transactions", 0, 1, &properties, body.as_bytes())
            .with_ext("f", "4")
            .with_ext("g", group.clock.now_ms().to_string());
        let sent = group.succeed(half).await;
        let offset = sent.ext("queueOffset").unwrap();
        let id = sent.ext("msgId").unwrap();
        if let Some(decision) = decision {
            group
                .succeed(end_transaction(offset, &position(id), decision))
                .await;
        }
    }

    for body in ["invisible", "acknowledged", "new"] {
        client.produce("T", 0, body, "").await;
    }
    let for_an_hour = pop_request(GROUP, "T", "1", "0").with_ext("invisibleTime", "3600000");
    group.succeed(for_an_hour).await;
    acknowledge(client, GROUP, &pop(client, GROUP, "1", "0").await[0]).await;
}

/// Checks that the broker group serves everything that [`fill`] has stored. The checks run both
/// before and after the pending messages become due.
async fn check(layout: Layout, directory: &Path) {
    let group = RunningGroup::start(layout, directory, BEFORE_DUE).await;
    let client = &group.client;
    let admin = &group.admin;
    let address = &group.address;
    let topics = admin.topic_configs(address).await.unwrap();
    assert_eq!(topics.topic_config_table["Orders"].write_queue_nums, 3);
    let groups = admin.subscription_groups(address).await.unwrap();
    let settings = &groups.subscription_group_table[GROUP];
    assert_eq!(settings.retry_max_times, MAX_RETRIES);
    let offset = admin.consumer_offset(address, GROUP, "Orders", 0).await;
    assert_eq!(offset.unwrap(), Some(2));

    let shop = signed(group.master(), "shop");
    assert_eq!(shop.produce("Orders", 0, "6 new", "").await.1, 5);
    let refused = shop.send(send_request("Large", 0, 1, "", b"new")).await;
    assert_eq!(refused.code, response_code::NO_PERMISSION);
    let orders = [
        "1 plain", "2 keyed", "3 light", "4 batch", "5 batch", "6 new",
    ];
    assert_eq!(bodies(client, "Orders").await, orders);
    group.until_has("Orders", &orders).await;
    if layout.has_light_queues() {
        group.until_has(LIGHT_QUEUE, &["3 light"]).await;
    }
    let [a, b] = ["a", "b"].map(|letter| letter.repeat(LARGE_BODY_BYTES));
    group.until_has("Large", &[&a, &b]).await;
    let by_key = MessageKeyQuery::new("Orders", MessageKeyKind::Key, "key", 8);
    let found = admin.query_message(address, &by_key).await.unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|m| &m.body)), [b"2 keyed"]);

    client.heartbeat(&producer("p", "P")).await;
    client.until_asked(code::CHECK_TRANSACTION_STATE, 2).await;
    let questions = client.asked(code::CHECK_TRANSACTION_STATE);
    assert!(questions.iter().all(|q| q.ext("msgId") == Some("open")));
    let field = |name| questions[0].ext(name).unwrap();
    let offset = field("tranStateTableOffset");
    let position = field("commitLogOffset");
    group
        .succeed(end_transaction(offset, position, COMMIT))
        .await;
    group
        .until_has("Transactions", &["committed", "open"])
        .await;

    let popped = pop(client, GROUP, "8", "0").await;
    assert_eq!(pops::bodies(&popped), ["new"]);
    acknowledge(client, GROUP, &popped[0]).await;
    let delivered = ["delivered level", "delivered timer"];
    group.until_has("Delayed", &delivered).await;
    group.until_has("%RETRY%G", &[]).await;
    group.stop().await;

    let group = RunningGroup::start(layout, directory, AFTER_DUE).await;
    let all = [delivered, ["waiting level", "waiting timer"]].concat();
    group.until_has("Delayed", &all).await;
    group.until_has("%RETRY%G", &["1 plain"]).await;
    let popped = pop(&group.client, GROUP, "8", "10000").await;
    assert_eq!(pops::bodies(&popped), ["invisible"]);
    group.stop().await;
}

/// Runs `work` on a real tokio runtime. Backups use tokio's threads, which the simulation does not
/// have.
fn outside_simulation(work: impl AsyncFnOnce() + Send) {
    std::thread::scope(|scope| {
        scope.spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(work()));
    });
}

/// Returns the path of the fixtures directory. The path is absolute, because a simulated test runs
/// in a different working directory.
fn fixtures() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("tests/fixtures/stores")
}

/// Unpacks the archive with this name from each released version, and returns the directories.
fn unpacked(name: &str) -> Vec<TempDir> {
    let own = fixtures().join(env!("CARGO_PKG_VERSION"));
    assert!(own.is_dir(), "{own:?} is missing: see CONTRIBUTING.md");
    let versions = fs::read_dir(fixtures()).unwrap();
    let versions = versions.map(|entry| entry.unwrap().path());
    let unpack = |version: PathBuf| {
        let file = File::open(version.join(format!("{name}.tar.gz"))).unwrap();
        let mut archive = tar::Archive::new(GzDecoder::new(file));
        archive.set_preserve_mtime(false);
        let directory = tempfile::Builder::new()
            .prefix(version.file_name().unwrap())
            .tempdir()
            .unwrap();
        archive.unpack(&directory).unwrap();
        directory
    };
    versions.filter(|path| path.is_dir()).map(unpack).collect()
}

fn pack(directory: &Path, name: &str) {
    let version = fixtures().join(env!("CARGO_PKG_VERSION"));
    fs::create_dir_all(&version).unwrap();
    let file = File::create(version.join(format!("{name}.tar.gz"))).unwrap();
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::best()));
    archive.mode(tar::HeaderMode::Deterministic);
    archive.append_dir_all(".", directory).unwrap();
    archive.into_inner().unwrap().finish().unwrap();
}

async fn check_stores(layout: Layout) {
    for directory in unpacked(layout.name()) {
        eprintln!("checking {}", directory.path().display());
        if layout == Layout::Failover {
            // Check the controller before the brokers start. Otherwise a controller that had lost
            // its table would learn the group from the brokers, and the loss would go unnoticed.
            let names = start_name_server(layout, directory.path()).await;
            let admin = harness::admin_client(names.address().to_string());
            let known = eventually("a controller", async || admin.controller_groups().await).await;
            assert_eq!(known.len(), 1);
            names.shutdown().await;
        }
        check(layout, directory.path()).await;
    }
}

async fn check_backups(layout: Layout) {
    for saved in unpacked(&layout.backup_name()) {
        eprintln!("checking {}", saved.path().display());
        let directory = tempfile::tempdir().unwrap();
        outside_simulation(async || {
            let from = BackupRepository::open(saved.path().to_str().unwrap()).unwrap();
            for n in 0..layout.members().len() {
                let member = (layout == Layout::DLedger).then(|| format!("n{n}"));
                let to = store_of(directory.path(), n);
                backup::restore(&from, &to, None, member.as_deref())
                    .await
                    .unwrap();
            }
        });
        check(layout, directory.path()).await;
    }
}

#[apply(simulated_test!)]
async fn the_store_of_a_single_master_is_served() {
    check_stores(Layout::SingleMaster).await;
}

#[apply(simulated_test!)]
async fn the_stores_of_a_master_and_its_slave_are_served() {
    check_stores(Layout::FixedRoles).await;
}

#[apply(simulated_test!)]
async fn the_stores_of_a_group_with_failover_and_of_its_controller_are_served() {
    check_stores(Layout::Failover).await;
}

#[apply(simulated_test!)]
async fn the_stores_of_a_dledger_group_are_served() {
    check_stores(Layout::DLedger).await;
}

#[apply(simulated_test!)]
async fn the_backup_of_a_single_master_is_restored_and_served() {
    check_backups(Layout::SingleMaster).await;
}

#[apply(simulated_test!)]
async fn the_backup_of_a_dledger_group_is_restored_and_served() {
    check_backups(Layout::DLedger).await;
}

#[apply(simulated_test!)]
#[ignore = "a step of a release"]
async fn write_the_fixtures_of_this_version() {
    for (layout, has_backup) in [
        (Layout::SingleMaster, true),
        (Layout::FixedRoles, false),
        (Layout::Failover, false),
        (Layout::DLedger, true),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let saved = tempfile::tempdir().unwrap();
        let group = RunningGroup::start(layout, directory.path(), Duration::ZERO).await;
        fill(&group).await;
        let root = group.master().state.node.settings.store_root.clone();
        let clock = Arc::clone(&group.clock);
        group.stop().await;
        pack(directory.path(), layout.name());
        if has_backup {
            let now_ms = clock.now_ms();
            outside_simulation(async || {
                let to = BackupRepository::create(saved.path().to_str().unwrap()).unwrap();
                let mut source = BackupSourceStore::new(root, None);
                source.back_up(&to, now_ms).await.unwrap();
            });
            pack(saved.path(), &layout.backup_name());
        }
    }
}
