//! Tests that run our brokers together with Apache's brokers, and that run the commands of
//! `docs/migration.md`.

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, SystemTime};
use std::{env, iter};

use harness::free_port;
use protocol::body::TopicConfig;
use regex::Regex;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::cluster::{BrokerSpec, CLUSTER_NAME, Cluster, block_on};
use crate::context::TestContext;
use crate::programs::{self, BROKER_CLASS, MQADMIN_CLASS};
use crate::sandbox::Sandbox;
use crate::settings::{Implementation, install_directory, repository_path};
use crate::setup::{UPSTREAM_SUITE, program_directory};

pub(crate) const REPLICATION_TEST: &str = "replication";

const CLIENT_VERSION: &str = "4.9.8";
const BROKER_NAME: &str = "broker-a";
const TOPIC: &str = "Migrated";
/// The value for `waitTimeMillsInSendQueue`. By default, Apache's broker refuses a send that has
/// waited 200 ms for a thread, which can happen on a busy machine.
const SEND_QUEUE_WAIT_MS: u32 = 10_000;
const RETENTION_HOURS: u64 = 1;
/// Stands in for `bin/mqshutdown` of Apache's distribution.
const MQSHUTDOWN: &str = r#"pid=$(cat broker.pid)
kill "$pid"
while kill -0 "$pid" 2>/dev/null; do sleep 0.1; done
"#;

/// Runs the tests in `broker/tests/upstream`. They cover groups that mix our broker with Apache's,
/// and the migration of a running cluster.
pub(crate) fn mixed_groups(cx: &TestContext) {
    cx.run_client(
        Command::new(&*UPSTREAM_SUITE)
            .env("UPSTREAM_SERVERS", install_directory())
            .env("ROCKETCLUSTER_BIN", program_directory())
            .env("TMPDIR", &cx.sandbox.directory),
    );
}

/// Apache's broker and ours take turns on one store. Each broker must find the messages that the
/// other has stored, including delayed messages. This is checked after orderly stops, after
/// `kill -9` and after retention.
pub(crate) fn shared_store(cx: &TestContext, version: &str) {
    let store = SharedStore::new(cx, version);
    let follow = |mark| run_documented(&cx.sandbox, mark, &[]);
    let start_ours = || {
        follow("check");
        follow("start");
    };

    follow("start-java");
    store.check("java-1", "--fill A");
    follow("stop-java");

    start_ours();
    store.check("ours-1", "--seen A --fill B");
    store.kill_broker_after("B");

    follow("start-java");
    store.check("java-2", "--seen A,B --fill C");
    store.kill_broker_after("C");

    store.expire_commit_log();
    start_ours();
    store.check("ours-2", "--seen A,B,C --retain yes --fill D");
    store.create_topic("BeforeStop");
    follow("stop");

    follow("start-java");
    store.expect_topic("BeforeStop");
    store.check("java-3", "--cut A,B,C --seen D --fill E");
    follow("stop-java");

    start_ours();
    store.check("ours-3", "--cut A,B,C --seen D,E");
    let topics_file = store.path("config/topics.json");
    let former_topics = fs::read(&topics_file).unwrap();
    store.create_topic("BeforeKill");
    store.kill_broker();
    // Restore the old topics file, as if the broker had been killed before it saved the new topic.
    fs::write(topics_file, former_topics).unwrap();
    follow("export");

    follow("start-java");
    store.expect_topic("BeforeKill");
    store.kill_broker();
}

struct SharedStore<'a> {
    cx: &'a TestContext<'a>,
    cluster: Cluster,
    broker: BrokerSpec,
    has_timer_messages: bool,
}

impl<'a> SharedStore<'a> {
    /// Lays out the sandbox like Apache's distribution.
    fn new(cx: &'a TestContext, version: &str) -> Self {
        let sandbox = &cx.sandbox;
        let cluster = Cluster::ours(sandbox);
        let hour = sandbox.output_of(sandbox.spawn("date", Command::new("date").arg("+%H")));
        let distant_hour = (hour.trim().parse::<u8>().unwrap() + 12) % 24;
        let broker = cluster
            .broker(BROKER_NAME, 0)
            .with_client_features()
            .set("waitTimeMillsInSendQueue", SEND_QUEUE_WAIT_MS)
            // Use small log files, so that there are several.
            .set("mappedFileSizeCommitLog", 2 << 20)
            .set("mappedFileSizeConsumeQueue", 40_000)
            .set("maxHashSlotNum", 5_000)
            .set("maxIndexNum", 12_000)
            // Keep retention from deleting log files unless the test requests it.
            .set("diskMaxUsedSpaceRatio", 95)
            .set("cleanFileForciblyEnable", false)
            .set("fileReservedTime", RETENTION_HOURS)
            .set("deleteWhen", format!("{distant_hour:02}"));
        sandbox.write("conf/broker.conf", &broker.config_text());

        let java = exec_line(&programs::apache_server(sandbox, version, BROKER_CLASS));
        sandbox.write("bin/mqbroker", &format!("echo $$ >broker.pid\n{java}"));
        sandbox.write("bin/mqshutdown", MQSHUTDOWN);
        Self {
            cx,
            cluster,
            broker,
            has_timer_messages: !version.starts_with("4."),
        }
    }

    fn path(&self, file: &str) -> String {
        self.cx
            .sandbox
            .path(&format!("{}/{file}", self.broker.process_name))
    }

    /// Reads earlier batches of messages, and sends a new one. `Store.java` explains the options.
    fn check(&self, step: &str, options: &str) {
        let sandbox = &self.cx.sandbox;
        let mut client = self
            .cluster
            .java_client(sandbox, CLIENT_VERSION, &[], "store");
        client
            .args(["--topic", TOPIC, "--name", BROKER_NAME])
            .args(["--broker", &self.broker.address.to_string()])
            .args(["--state", &sandbox.path("queues.state")])
            .args(options.split(' '));
        if self.has_timer_messages {
            client.args(["--times", "yes"]);
        }
        let output = sandbox.output_of(sandbox.spawn(step, &mut client));
        let result = output.lines().find_map(|line| line.strip_prefix("PASS "));
        self.cx.pass(format!("{step}: {}", result.expect(&output)));
    }

    fn create_topic(&self, name: &str) {
        let topic = TopicConfig {
            topic_name: name.to_owned(),
            ..TopicConfig::default()
        };
        let address = self.broker.address.to_string();
        block_on(self.cluster.admin.create_topic(&address, &topic)).unwrap();
    }

    fn expect_topic(&self, name: &str) {
        let address = self.broker.address.to_string();
        let topics = self.cx.sandbox.wait_for("the broker lists its topics", || {
            block_on(self.cluster.admin.topic_configs(&address))
        });
        assert!(topics.topic_config_table.contains_key(name));
        self.cx
            .pass(format!("Apache's broker has the topic {name}"));
    }

    /// Kills the broker once the consumer offsets of `batch` are on disk. An earlier kill could
    /// lose the offsets of the last seconds.
    fn kill_broker_after(&self, batch: &str) {
        let sandbox = &self.cx.sandbox;
        let last_commit = format!(r#""{TOPIC}_5@G_{TOPIC}_{batch}":[^}}]*3"?:10"#);
        let last_commit = Regex::new(&last_commit).unwrap();
        sandbox.wait_for("the offsets are on disk", || {
            fs::read_to_string(self.path("config/consumerOffset.json"))
                .is_ok_and(|offsets| last_commit.is_match(&offsets))
        });
        self.kill_broker();
    }

    fn kill_broker(&self) {
        let sandbox = &self.cx.sandbox;
        let pid = fs::read_to_string(sandbox.path("broker.pid")).unwrap();
        let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
        kill_process(pid, Signal::KILL).unwrap();
        sandbox.wait_for("the broker has ended", || test_kill_process(pid).is_err());
    }

    fn expire_commit_log(&self) {
        let expired = SystemTime::now() - Duration::from_hours(RETENTION_HOURS + 1);
        for entry in fs::read_dir(self.path("commitlog")).unwrap() {
            let file = File::open(entry.unwrap().path()).unwrap();
            file.set_modified(expired).unwrap();
        }
    }
}

/// Migrates from an Apache DLedger group: creates that group's topics on the cluster `new`, and
/// waits until the consumer has read all messages from the old group.
pub(crate) fn from_apache_dledger(cx: &TestContext, new: &Cluster) {
    let sandbox = &cx.sandbox;
    let apache = Implementation::Apache { version: "4.9.7" };
    let mut old = Cluster::new(sandbox, Implementation::Ours, apache);
    let broker = old
        .broker("broker-o", 0)
        .with_dledger(0, &format!("n0-127.0.0.1:{}", free_port()))
        .set("brokerClusterName", "old")
        .set("waitTimeMillsInSendQueue", SEND_QUEUE_WAIT_MS);
    old.start([broker]);
    old.wait_for_master("broker-o");

    let mut mqadmin = programs::java_client(sandbox, CLIENT_VERSION);
    mqadmin.args([&programs::rocketmq_home(sandbox), MQADMIN_CLASS]);
    sandbox.write("bin/mqadmin", &exec_line(&mqadmin));
    let variables = [
        ("OLD", old.name_server.as_str()),
        ("NEW", &new.name_server),
        ("NEW_CLUSTER", CLUSTER_NAME),
    ];

    let mut client = old.java_client(sandbox, CLIENT_VERSION, &[], "work");
    client.args(["--topic", TOPIC, "--messages", "300"]);
    let mut consumer = sandbox.spawn("consumer", &mut client);
    sandbox.wait_for_line(&mut consumer, "sent");

    run_documented(sandbox, "dledger-topics", &variables);
    let route = block_on(new.admin.topic_route(TOPIC)).unwrap();
    let route = route.expect("the topic is not on the new cluster");
    assert_eq!(route.queue_datas[0].write_queue_nums, 4);
    cx.pass("the topic is on the new cluster");

    run_documented(sandbox, "dledger-drained", &variables);
    sandbox.output_of(consumer);
    cx.pass("the old cluster is drained");
}

/// Runs the block of `docs/migration.md` that follows `<!-- tests/clients: MARK -->`.
fn run_documented(sandbox: &Sandbox, mark: &str, variables: &[(&str, &str)]) {
    let page = fs::read_to_string(repository_path("docs/migration.md")).unwrap();
    let block = format!(r"(?s)<!-- tests/clients: {mark} -->\s*```sh\s+([^`\s].*?)```");
    let Some(block) = Regex::new(&block).unwrap().captures(&page) else {
        panic!("docs/migration.md has no commands for {mark}");
    };
    let path = format!(
        "{}:{}",
        program_directory().display(),
        env::var("PATH").unwrap()
    );
    let mut bash = Command::new("bash");
    bash.args(["-eu", "-c", &block[1]])
        .env("PATH", path)
        .envs(variables.iter().copied());
    let mut shell = sandbox.spawn(mark, &mut bash);
    let status = sandbox.wait_for(mark, || shell.exit_status());
    assert!(status.success(), "{mark}: {status}\n{}", shell.log_tail());
}

/// Returns a line for a shell script. The line runs `command`, and passes the script's arguments on
/// to it.
fn exec_line(command: &Command) -> String {
    let words: Vec<_> = iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| format!("'{}'", word.to_str().unwrap().replace('\'', r"'\''")))
        .collect();
    format!("exec {} \"$@\"\n", words.join(" "))
}
