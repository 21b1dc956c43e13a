//! Tests of commands that change the cluster. Such a command must change only what it was told to
//! change, and must exit with code 1 if it fails. It must ask for confirmation before it hides or
//! deletes messages.

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;

use admin::AdminClient;
use broker::Broker;
use config::broker::BrokerRole;
use harness::{TestCluster, broker_config, eventually, spawn_broker};
use protocol::body::{RegisterBrokerBody, TopicConfig};
use protocol::header::RegisterBrokerRequestHeader;
use protocol::{RemotingCommand, request_code};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use super::*;

/// A cluster of two masters that runs in this process. In command lines, `$A` and `$B` stand for
/// the masters' addresses.
struct TwoBrokers {
    servers: TestCluster,
    second: Arc<Broker>,
    runtime: Runtime,
    fixture: LocalClusterFixture,
}

impl TwoBrokers {
    fn start(second_role: BrokerRole) -> Self {
        let fixture = LocalClusterFixture::new();
        let runtime = Runtime::new().unwrap();
        let servers = runtime.block_on(TestCluster::start());
        let second = runtime.block_on(spawn_broker(broker::BrokerConfig {
            broker_name: "broker-b".to_owned(),
            broker_role: second_role,
            ..broker_config(&servers.name_server, fixture.directory.path())
        }));
        runtime.block_on(async {
            servers.wait_until_registered("broker-b").await;
            eventually("the second master", async || second.state.node.is_master()).await;
        });
        Self {
            servers,
            second,
            runtime,
            fixture,
        }
    }

    fn admin(&self) -> &AdminClient {
        &self.servers.admin
    }

    fn addresses(&self) -> [String; 2] {
        [&self.servers.broker, &self.second].map(|b| b.state.node.listen_address().to_string())
    }

    fn with_args<T>(&self, line: &str, run: impl FnOnce(&[&str]) -> T) -> T {
        let [a, b] = self.addresses();
        let names = self.servers.name_server.address();
        let line = format!("{line} -n {names}");
        let line = line.replace("$A", &a).replace("$B", &b);
        run(&Vec::from_iter(line.split(' ')))
    }

    fn ok(&self, line: &str) -> String {
        self.with_args(line, |args| self.fixture.ok(args))
    }

    /// Runs a command that must exit with code 1 and an error that contains `reason`.
    fn fails(&self, line: &str, reason: &str) {
        let error = self.with_args(line, |args| self.fixture.fails(1, args));
        assert!(error.contains(reason), "{line}: {error}");
    }

    fn topics(&self, name: &str) -> [Option<TopicConfig>; 2] {
        let read = |at: String| self.runtime.block_on(self.admin().topic_config(&at, name));
        self.addresses().map(|address| read(address).unwrap())
    }

    /// Returns the topic's `[read queue count, write queue count, permission]` for each of the two
    /// brokers.
    fn shapes(&self, name: &str) -> [[i32; 3]; 2] {
        let topics = self.topics(name).map(Option::unwrap);
        topics.map(|t| [t.read_queue_nums, t.write_queue_nums, t.perm])
    }

    /// Creates a topic with two queues on each broker.
    fn create_topic(&self, name: &str) {
        self.ok(&format!("topic create {name} -q 2"));
        self.runtime.block_on(eventually("the route", async || {
            let route = self.admin().topic_route(name).await.unwrap();
            route.is_some_and(|route| route.queue_datas.len() == 2)
        }));
    }

    /// Registers a member of `broker-c` with the topic `orders`.
    fn register(&self, broker_id: i64, address: &str) {
        let header = RegisterBrokerRequestHeader {
            broker_name: "broker-c".to_owned(),
            broker_addr: address.to_owned(),
            broker_id,
            cluster_name: "DefaultCluster".to_owned(),
            ..RegisterBrokerRequestHeader::default()
        };
        let mut body = RegisterBrokerBody::default();
        let topics = &mut body.topic_config_serialize_wrapper.topic_config_table;
        topics.extend(["orders", "other"].map(|t| (t.to_owned(), TopicConfig::new(t, 1, 6))));
        let request = RemotingCommand::request(request_code::REGISTER_BROKER)
            .with_header(&header)
            .json_body(&body);
        let names = self.servers.name_server.address().to_string();
        let registered = self.admin().call(&names, request);
        self.runtime.block_on(registered).unwrap();
    }
}

const UNREACHABLE: &str = "127.0.0.1:1";

#[test]
fn topic_create_keeps_unspecified_settings_on_each_broker() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.ok("mqadmin updateTopic -b $A -t big -r 16 -w 12 -o true -u true -a +message.type=DELAY");
    c.ok("mqadmin updateTopic -b $B -t big -r 10 -w 10 -p 7 -o true");
    c.ok("mqadmin updateOrderConf -t big -m put -v broker-b:3;broker-a:2");
    let rest = |topic: Option<TopicConfig>| {
        topic.map(|t| {
            (
                t.order,
                t.topic_sys_flag,
                t.attributes.get("message.type").cloned(),
            )
        })
    };
    let before = c.topics("big").map(rest);
    for (options, shapes, order_conf) in [
        ("", [[16, 12, 6], [10, 10, 7]], "broker-b:3;broker-a:2"),
        (" --perm r", [[16, 12, 4], [10, 10, 5]], "broker-b:3;"),
        (
            " --read-queues 20",
            [[20, 12, 4], [20, 10, 5]],
            "broker-b:3;",
        ),
        (
            " --write-queues 4",
            [[20, 4, 4], [20, 4, 5]],
            "broker-a:4;broker-b:4",
        ),
        (
            " -q 24 -b $B",
            [[20, 4, 4], [24, 24, 5]],
            "broker-a:4;broker-b:24",
        ),
    ] {
        c.ok(&format!("topic create big{options}"));
        assert_eq!(c.shapes("big"), shapes, "{options}");
        assert_eq!(c.topics("big").map(rest), before, "{options}");
        let found = c.ok("mqadmin updateOrderConf -t big -m get");
        assert!(found.contains(order_conf), "{options}: {found}");
    }

    c.ok("topic create new --perm w");
    assert_eq!(c.shapes("new"), [[8, 8, 2]; 2]);
    c.ok("topic create wide --write-queues 12");
    assert_eq!(c.shapes("wide"), [[12, 12, 6]; 2]);
    // If only one broker has the topic, `topic create` adds the topic to the other broker, and
    // copies the settings from the broker that has it.
    c.ok("mqadmin updateTopic -b $B -t half -r 3 -w 3 -a +message.type=DELAY");
    let printed = c.ok("topic create half --perm rw");
    assert!(printed.contains(&c.addresses()[1]), "{printed}");
    assert_eq!(c.topics("half")[0], None);
    c.ok("topic create half");
    let [first, second] = c.topics("half");
    assert_eq!(first, second);
    assert_eq!(c.shapes("half"), [[3, 3, 6]; 2]);
}

#[test]
fn topic_create_updates_an_order_conf_that_the_brokers_have_not_seen_yet() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.ok("topic create keyed -q 8");
    c.ok("mqadmin updateOrderConf -t keyed -m put -v broker-a:8;broker-b:8");
    c.ok("topic create keyed --write-queues 4");
    let found = c.ok("mqadmin updateOrderConf -t keyed -m get");
    assert!(found.contains("broker-a:4;broker-b:4"), "{found}");
}

#[test]
fn topic_create_keeps_the_queues_if_the_order_conf_cannot_be_read() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.create_topic("keyed");
    let [broker, _] = c.addresses();
    let line = format!("topic create keyed -q 4 -b {broker} -n {UNREACHABLE}");
    let error = c.fixture.fails(1, &Vec::from_iter(line.split(' ')));
    assert!(error.contains("nothing was changed"), "{error}");
    assert_eq!(c.shapes("keyed"), [[2, 2, 6]; 2]);
}

#[test]
fn the_forms_of_the_console_change_only_what_is_filled_in() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.create_topic("orders");
    c.ok("mqadmin updateTopic -b $B -t orders -r 16 -w 16 -p 7");
    let listener = c
        .runtime
        .block_on(TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = listener.local_addr().unwrap();
    let settings = ::console::ConsoleSettings {
        allow_changes: true,
        ..Default::default()
    };
    let admin = c.admin().clone();
    let stop = std::future::pending();
    c.runtime
        .spawn(::console::serve(listener.into(), admin, settings, stop));

    let request = |first: &str, body: &str| {
        let mut stream = TcpStream::connect(address).unwrap();
        let length = body.len();
        let kind = "content-type: application/x-www-form-urlencoded";
        let headers = format!("host: {address}\r\n{kind}\r\ncontent-length: {length}");
        write!(stream, "{first} HTTP/1.0\r\n{headers}\r\n\r\n{body}").unwrap();
        std::io::read_to_string(stream).unwrap()
    };
    let token = eventually_blocking("the form", || {
        let page = request("GET /topics/orders", "");
        let (_, rest) = page.split_once("name=\"token\" value=\"")?;
        Some(rest.split('"').next()?.to_owned())
    });
    let post =
        |path: &str, form| request(&format!("POST {path}"), &format!("token={token}&{form}"));

    for (form, shapes) in [
        ("queues=&perm=r", [[2, 2, 4], [16, 16, 5]]),
        ("queues=4&perm=", [[4, 4, 4], [16, 4, 5]]),
        ("queues=&perm=w", [[4, 4, 4], [16, 4, 5]]),
        ("queues=&perm=w&hide=on", [[4, 4, 2], [16, 4, 3]]),
    ] {
        let page = post("/topics/orders/settings", form);
        assert_eq!(c.shapes("orders"), shapes, "{form}: {page}");
    }

    // The topic is created after the console has cached its list of topics.
    request("GET /topics", "");
    c.ok("topic create late -q 16");
    let page = post("/topics", "name=late&queues=8&perm=rw");
    assert!(page.contains("exists already"), "{page}");
    assert_eq!(c.shapes("late"), [[16, 16, 6]; 2]);
}

#[test]
fn user_create_keeps_the_permissions_of_an_existing_user() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    let file = c.fixture.directory.path().join("password");
    std::fs::write(&file, "a-long-password").unwrap();
    let create = format!("user create shop --password-file {}", file.display());
    c.ok(&create);
    let grant = "mqadmin createAcl -b $A -s User:shop";
    c.ok(&format!(
        "{grant} -r Topic:orders -a Pub -d Allow -i 10.0.0.1"
    ));
    c.ok(&format!("{grant} -r Topic:secret -a All -d Deny"));
    c.ok(&format!("{create} --consume orders:billing"));
    c.fails(&format!("{create} --publish secret"), "Topic:secret");
    let users = c.ok("user list -b $A");
    for kept in ["Allow Pub,Sub,Get Topic:orders", "Deny All Topic:secret"] {
        assert!(users.contains(kept), "{users}");
    }
    assert!(c.ok("user list -b $A -o json").contains("10.0.0.1"));
}

#[test]
fn without_a_terminal_hiding_messages_needs_the_yes_flag_but_deleting_does_not() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.create_topic("orders");
    c.ok("mqadmin updateSubGroup -c DefaultCluster -g idle");
    c.ok("consume -t orders -g billing --from-first");
    c.ok("send -t orders -m x -c 8");
    c.ok("topic create orders -q 4 -b $B");
    c.runtime.block_on(eventually("six queues", async || {
        let route = c.admin().require_route("orders").await.unwrap();
        admin::read_queues(&route, "orders").len() == 6
    }));
    let state = || {
        let offsets = |group| c.ok(&format!("consumer reset {group} -t orders --to earliest"));
        let config = c.ok("broker config -k brokerPermission");
        (c.shapes("orders"), ["billing", "idle"].map(offsets), config)
    };

    c.ok("consume -t orders -g audit --tags other --from-first --yes");
    c.fails(
        "consume -t orders -g billing --tags other --from-first",
        "--yes",
    );
    for line in [
        "consumer reset billing -t orders --to latest --execute",
        // The group `idle` has no offsets yet.
        "consumer reset idle -t orders --to latest --execute -o json",
        // This command raises the number of queues on one broker, and lowers it on the other.
        "topic create orders -q 3",
        "topic create orders --write-queues 5",
        "topic create orders --read-queues 1",
        "topic create orders --perm w",
        "broker config brokerPermission=2",
    ] {
        let before = state();
        c.fails(line, "--yes");
        assert_eq!(state(), before, "{line}");
        c.ok(&format!("{line} --yes"));
        assert_ne!(state(), before, "{line}");
        // Repeating the command hides no further messages, so it needs no `--yes`.
        c.ok(line);
        c.runtime.block_on(eventually("the route", async || {
            let route = c.admin().require_route("orders").await.unwrap();
            let mut queues = route.queue_datas;
            queues.sort_by(|a, b| a.broker_name.cmp(&b.broker_name));
            let topics =
                [&c.servers.broker, &c.second].map(|b| b.state.metadata.topics.get("orders"));
            queues
                .iter()
                .zip(topics)
                .all(|(data, topic)| data.read_queue_nums == topic.unwrap().config.read_queue_nums)
        }));
    }

    c.fails("topic create new --read-queues 4", "--yes");
    for change in ["timerWheelEnable=false", "storePathCommitLog=elsewhere"] {
        c.fails(&format!("broker config {change}"), "--yes");
    }
    assert_eq!(c.topics("new"), [None, None]);

    c.ok("broker config fileReservedTime=1");
    c.ok("topic delete orders");
    assert_eq!(c.topics("orders"), [None, None]);
}

/// Runs a command on a pseudo-terminal with the input `typed`. Returns the exit code, and whether
/// the command asked for confirmation.
#[cfg(target_os = "linux")]
fn on_terminal(f: &LocalClusterFixture, args: &[&str], typed: &str) -> (Option<i32>, bool) {
    // The master side of a pseudo-terminal counts as a terminal too. Text that is written to it is
    // echoed, and can be read back as input.
    let mut options = std::fs::File::options();
    let mut terminal = options.read(true).write(true).open("/dev/ptmx").unwrap();
    writeln!(terminal, "{typed}").unwrap();
    let output = f.command(args).stdin(terminal).output().unwrap();
    (output.status.code(), text(&output.stderr).contains("[y/N]"))
}

#[test]
#[cfg(target_os = "linux")]
fn on_a_terminal_hiding_and_deleting_messages_ask_for_confirmation() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    let ask = |line: &str, typed| c.with_args(line, |args| on_terminal(&c.fixture, args, typed));
    c.create_topic("orders");
    let state = || (c.topics("orders"), c.ok("broker config -k fileReserved"));
    for line in [
        "topic create orders -q 1",
        "broker config fileReservedTime=1",
        "topic delete orders",
    ] {
        let before = state();
        for typed in ["", "n"] {
            assert_eq!(ask(line, typed), (Some(1), true), "{line}");
            assert_eq!(state(), before, "{line}");
        }
        assert_eq!(ask(line, "y"), (Some(0), true), "{line}");
        assert_ne!(state(), before, "{line}");
    }

    assert_eq!(ask("promote broker-a --accept-loss", "n"), (Some(1), true));
    for line in [
        "topic create orders",
        "topic create orders --perm r",
        "broker config fileReservedTime=2",
        "topic delete orders --yes",
    ] {
        assert_eq!(ask(line, "n"), (Some(0), false), "{line}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn on_a_terminal_deleting_data_and_backups_asks_for_confirmation() {
    let f = LocalClusterFixture::new();
    f.up(&f.file("{mode: single-master}"), &[]);
    let store = f.data().join("default/demo");
    let backups = f.directory.path().join("b");
    let store = store.join("demo-broker-0-0/data/store");
    let store = store.to_str().unwrap();
    let backups = backups.to_str().unwrap();
    f.ok(&["send", "-t", "orders", "-m", "x"]);
    let down = ["down", "--delete-data"];
    assert_eq!(on_terminal(&f, &down, "n"), (Some(1), true));
    assert_eq!(f.bodies("orders"), ["x"]);

    f.ok(&["down"]);
    f.ok(&[
        "backup", "create", "--store", store, "--to", backups, "--name", "first",
    ]);
    let create = [
        "backup", "create", "--store", store, "--to", backups, "--keep", "1s",
    ];
    assert_eq!(on_terminal(&f, &create, "n"), (Some(1), true));
    for what in [["--keep", "1s"], ["--name", "first"]] {
        let prune = [&["backup", "prune", "--from", backups], &what[..]].concat();
        assert_eq!(on_terminal(&f, &prune, "n"), (Some(1), true));
    }
    let prune = ["backup", "prune", "--from", backups, "--name", "first"];
    f.ok(&prune);
    assert!(f.fails(1, &prune).contains("no backup has the name first"));

    assert_eq!(on_terminal(&f, &down, "yes"), (Some(0), true));
    assert!(!Path::new(store).exists());
}

#[test]
fn a_command_for_something_that_does_not_exist_fails() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.create_topic("orders");
    c.ok("consume -t orders -g billing --from-first");
    c.ok("mqadmin createUser -c DefaultCluster -u shop -p secret");
    let mut wrong = Vec::new();
    for (line, reason) in [
        ("topic delete ordres", "no broker has the topic ordres"),
        ("topic list -c nowhere", "there is no cluster nowhere"),
        ("consumer progress -g nobody -o json", "the group nobody"),
        ("consumer progress -g billing -t ordres", "the topic ordres"),
        ("quota delete topic orders", "has no quota"),
        ("quota delete user shop", "has no quota"),
        ("broker config -k nothing -o json", "no key"),
        ("broker config traceOn=false fileReservedTim=99", "no key"),
        ("message view -t orders 7F000001", "no message"),
    ] {
        let output = c.with_args(line, |args| c.fixture.run(args));
        let error = text(&output.stderr);
        if output.status.code() != Some(1) || !error.contains(reason) {
            wrong.push(format!("{line}: {}: {error}", output.status));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(!c.ok("broker config -k traceOn").contains("false"));

    c.ok("topic create closed --perm w");
    c.runtime.block_on(eventually("the route", async || {
        c.admin().topic_route("closed").await.unwrap().is_some()
    }));
    c.fails("consume -t closed --from-first", "no readable queue");
}

#[test]
fn a_command_fails_if_one_broker_does_not_answer() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.create_topic("orders");
    c.ok("consume -t orders -g billing --from-first");
    c.register(0, UNREACHABLE);
    for line in [
        "cluster list",
        "cluster list -o json",
        "status",
        "consumer describe billing -o json",
        "consumer describe nobody",
        "consumer list",
        "dead-letter list nobody",
        "broker status",
        "broker config traceOn=false",
        "topic create orders -q 4",
        "topic delete orders",
    ] {
        c.fails(line, "");
    }
    assert_eq!(c.shapes("orders"), [[2, 2, 6]; 2]);

    // `broker-c` disappears from the route before `consume` has read that broker's queue. The
    // command must then fail.
    let consume = "consume -t orders --from-first";
    let mut consume = c.with_args(consume, |args| c.fixture.command(args));
    let mut consumer = consume.stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(consumer.stderr.take().unwrap()).lines();
    assert!(errors.next().unwrap().unwrap().contains("broker-c"));
    let admin = c.admin();
    let gone = admin.unregister_broker("DefaultCluster", "broker-c", UNREACHABLE, 0);
    c.runtime.block_on(gone).unwrap();
    let last = errors.last().unwrap().unwrap();
    assert_eq!(consumer.wait().unwrap().code(), Some(1), "{last}");
}

#[test]
fn a_change_fails_if_a_group_has_only_its_slave() {
    let c = TwoBrokers::start(BrokerRole::AsyncMaster);
    c.create_topic("orders");
    c.ok("consume -t orders -g billing --from-first");
    let slave = c.runtime.block_on(spawn_broker(broker::BrokerConfig {
        broker_name: "broker-c".to_owned(),
        broker_id: 1,
        broker_role: BrokerRole::Slave,
        ..broker_config(
            &c.servers.name_server,
            &c.fixture.directory.path().join("slave"),
        )
    }));

    c.register(0, UNREACHABLE);
    c.register(1, &slave.state.node.address());
    let gone = c
        .admin()
        .unregister_broker("DefaultCluster", "broker-c", UNREACHABLE, 0);
    c.runtime.block_on(gone).unwrap();

    for line in [
        "topic delete orders",
        "consumer reset billing -t orders --to earliest --execute",
        "broker config traceOn=false",
        "broker config traceOn=false --name broker-c",
    ] {
        c.fails(line, "broker-c has no master");
    }

    assert_eq!(c.shapes("orders"), [[2, 2, 6]; 2]);
    assert!(!c.ok("broker config -k traceOn").contains("false"));
    c.ok("broker config traceOn=false --name broker-b");
}

#[test]
fn unacknowledged_send_fails_and_is_not_retried() {
    let c = TwoBrokers::start(BrokerRole::SyncMaster);
    for topic in ["orders", "%DLQ%billing"] {
        c.create_topic(topic);
    }
    for output in ["", " -q", " -o json"] {
        let line = format!("send -t orders -m x -c 4{output}");
        c.fails(&line, "2 of 4 messages");
    }
    assert_eq!(c.ok("consume -t orders --from-first").lines().count(), 12);

    // The output pipe is already closed, as after `| head -1`.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut send = c.with_args("send -t orders -m x -c 4", |args| c.fixture.command(args));
    let error = text(&send.stdout(writer).output().unwrap().stderr);
    assert!(error.contains("2 of 4 messages"), "{error}");

    // When a dead letter is resent, its offset selects the destination queue. So half of the 16
    // dead letters go to the failing broker.
    let letters = "send -t %DLQ%billing -m x -c 16 -p RETRY_TOPIC=orders";
    c.fails(letters, "SLAVE_NOT_AVAILABLE");
    c.fails("dead-letter resend billing --all --to-topic", "8 of 16");
}
