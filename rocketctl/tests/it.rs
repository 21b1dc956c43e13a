//! Tests of the local clusters that `rocketctl` runs, with real processes. Every test has its own
//! data directory and therefore its own network.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "it/changes.rs"]
mod changes;
#[path = "it/commands.rs"]
mod commands;
#[path = "it/console.rs"]
mod console;
#[path = "it/containers.rs"]
mod containers;
#[path = "it/disaster.rs"]
mod disaster;
#[path = "it/first_hour.rs"]
mod first_hour;
#[path = "it/promote.rs"]
mod promote;
#[path = "it/rollback.rs"]
mod rollback;
#[path = "it/standalone.rs"]
mod standalone;
#[path = "it/store.rs"]
mod store;
#[path = "it/tls.rs"]
mod tls;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use harness::{LONG_ELECTION_TIMEOUT_MS, TIMEOUT, eventually_blocking};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;

/// Serializes the tests that use `--single-address`, because clusters in different data directories
/// do not know each other's port ranges.
static SINGLE_ADDRESS: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// Returns the spec of a dledger cluster with the additional `fields`. The cluster's election
/// timeout is long, so the spec suits only tests in which no member hangs.
fn dledger(fields: &str, members: u32) -> String {
    let config = format!("{{electionTimeoutMs: {LONG_ELECTION_TIMEOUT_MS}}}");
    format!(
        "{{mode: dledger, {fields}, broker: {{replicasPerGroup: {members}, config: {config}}}}}"
    )
}

struct LocalClusterFixture {
    directory: tempfile::TempDir,
    /// A process that runs `rocketctl down` when its standard input closes. The input also closes
    /// when the test is interrupted, so no cluster is left running.
    watchdog: Child,
}

impl LocalClusterFixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let watchdog = Command::new("sh")
            .args(["-c", r#"read line; exec "$0" down --delete-data"#])
            .arg(env!("CARGO_BIN_EXE_rocketctl"))
            .env_remove("NAMESRV_ADDR")
            .env("ROCKETCTL_DATA_DIR", directory.path().join("data"))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        Self {
            directory,
            watchdog,
        }
    }

    fn file(&self, spec: &str) -> PathBuf {
        let path = self.directory.path().join("cluster.yaml");
        let text = format!(
            "apiVersion: rocketcluster.io/v1beta1\nkind: RocketCluster\nmetadata: {{name: demo}}\nspec: {spec}\n"
        );
        std::fs::write(&path, text).unwrap();
        path
    }

    /// Writes a manifest that contains a cluster with this `spec`, followed by `objects`.
    fn file_with(&self, spec: &str, objects: &str) -> PathBuf {
        let path = self.file(spec);
        let cluster = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("{cluster}---\n{objects}")).unwrap();
        path
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_rocketctl"));
        command
            .env_remove("NAMESRV_ADDR")
            .env("ROCKETCTL_DATA_DIR", self.data())
            .args(args);
        command
    }

    /// Runs a command. If it hangs, the test fails.
    fn run(&self, args: &[&str]) -> Output {
        let child = self
            .command(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let pid = Pid::from_child(&child);
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || sender.send(child.wait_with_output()));
        match receiver.recv_timeout(TIMEOUT) {
            Ok(output) => output.unwrap(),
            Err(_) => {
                let _ = kill_process(pid, Signal::KILL);
                panic!("{args:?} does not end");
            }
        }
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(
            output.status.success(),
            "{args:?}: {}\n{}",
            text(&output.stdout),
            text(&output.stderr)
        );
        text(&output.stdout)
    }

    /// Runs a command that must fail with this exit code, and returns its standard error.
    fn fails(&self, code: i32, args: &[&str]) -> String {
        let output = self.run(args);
        assert_eq!(
            output.status.code(),
            Some(code),
            "{args:?}: {}\n{}",
            text(&output.stdout),
            text(&output.stderr)
        );
        text(&output.stderr)
    }

    fn up(&self, file: &Path, more: &[&str]) -> String {
        let file = file.to_str().unwrap();
        self.ok(&[&["up", "-d", "-f", file], more].concat())
    }

    /// Runs `rocketctl up` and passes the manifest through standard input.
    fn up_from_stdin(&self, file: &Path) {
        let output = self
            .command(&["up", "-d", "-f", "-"])
            .stdin(std::fs::File::open(file).unwrap())
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    fn pods(&self) -> Vec<Value> {
        let status: Value = serde_json::from_str(&self.ok(&["status", "-o", "json"])).unwrap();
        status[0]["state"]["pods"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    }

    fn name_servers(&self) -> String {
        let status: Value = serde_json::from_str(&self.ok(&["status", "-o", "json"])).unwrap();
        status[0]["state"]["nameServers"][0]
            .as_str()
            .unwrap()
            .to_owned()
    }

    fn pod(&self, name: &str) -> Value {
        self.pods()
            .into_iter()
            .find(|p| p["name"] == name)
            .unwrap_or_default()
    }

    fn bodies(&self, topic: &str) -> Vec<String> {
        let lines = self.ok(&["consume", "-t", topic, "--from-first", "-o", "json"]);
        let mut bodies: Vec<String> = lines
            .lines()
            .map(|l| {
                serde_json::from_str::<Value>(l).unwrap()["body"]
                    .as_str()
                    .unwrap()
                    .to_owned()
            })
            .collect();
        bodies.sort();
        bodies
    }
}

impl Drop for LocalClusterFixture {
    fn drop(&mut self) {
        // Stops what a failed test left running. After a successful test there is nothing to stop.
        let _ = self.run(&["down", "--delete-data"]);
        let _ = self.watchdog.kill();
        let _ = self.watchdog.wait();
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn pid(value: &Value) -> Pid {
    Pid::from_raw(i32::try_from(value["pid"].as_i64().unwrap()).unwrap()).unwrap()
}

#[test]
fn cluster_survives_crashes_changes_and_restarts() {
    let f = LocalClusterFixture::new();
    let shown = f.up(
        &f.file("{mode: multi-master, nameServer: {replicas: 1}}"),
        &[],
    );
    assert!(
        shown.contains("demo-broker-1-0")
            && shown.contains("registered in")
            && shown.contains("CLUSTER  BROKER"),
        "{shown}"
    );
    assert!(shown.contains("producer.setNamesrvAddr(\"127."), "{shown}");
    assert!(
        f.pods().iter().all(|p| p["phase"] == "Ready"),
        "{:?}",
        f.pods()
    );

    for n in 0..10 {
        f.ok(&[
            "send",
            "-t",
            "orders",
            "-m",
            &format!("m{n}"),
            "--tag",
            if n < 5 { "low" } else { "high" },
            "-k",
            &format!("key{n}"),
        ]);
    }
    let all: Vec<String> = (0..10).map(|n| format!("m{n}")).collect();
    assert_eq!(f.bodies("orders"), all);
    let high = f.ok(&["consume", "-t", "orders", "--tags", "high", "--from-first"]);
    assert_eq!(high.lines().count(), 5, "{high}");
    eventually_blocking("the automatic topic on every master", || {
        f.ok(&["topic", "route", "orders"]).contains("broker-1")
    });
    let found: Value = serde_json::from_str(&f.ok(&[
        "message", "query", "-t", "orders", "-k", "key7", "-o", "json",
    ]))
    .unwrap();
    assert_eq!(found[0]["body"], "m7");
    let id = found[0]["offsetId"].as_str().unwrap();
    assert!(f.ok(&["message", "view", id]).contains("m7"));
    let unique = found[0]["uniqueId"].as_str().unwrap();
    assert!(
        f.ok(&["message", "view", unique, "-t", "orders"])
            .contains("m7")
    );

    // A pod that crashes is restarted with all its data.
    let before = f.pod("demo-broker-0-0");
    kill_process(pid(&before), Signal::KILL).unwrap();
    eventually_blocking("the restart", || {
        let pod = f.pod("demo-broker-0-0");
        pod["restarts"] == 1 && pod["phase"] == "Ready"
    });
    assert_eq!(f.bodies("orders"), all);

    // Applying the same file changes nothing. Applying a modified file changes only what differs.
    let same = f.up(
        &f.file("{mode: multi-master, nameServer: {replicas: 1}}"),
        &[],
    );
    assert!(
        same.starts_with("demo is running already") && same.lines().count() == 1,
        "{same}"
    );
    let name_server = f.pod("demo-namesrv-0")["pid"].clone();
    f.up(&f.file("{mode: multi-master, nameServer: {replicas: 2}, broker: {groups: 3, config: {fileReservedTime: 7}}}"), &[]);
    assert_eq!(
        f.pod("demo-namesrv-0")["pid"],
        name_server,
        "name servers were not touched"
    );
    assert_eq!(f.pods().len(), 5);
    let config: Value = serde_json::from_str(&f.ok(&["broker", "config", "-o", "json"])).unwrap();
    let reserved: Vec<&Value> = config
        .as_object()
        .unwrap()
        .values()
        .map(|c| &c["fileReservedTime"])
        .collect();
    assert_eq!(reserved, vec!["7", "7", "7"]);
    check_group_is_closed_before_removal_and_can_be_reopened(&f);

    let addresses = |f: &LocalClusterFixture| {
        f.pods()
            .iter()
            .map(|p| p["address"].clone())
            .collect::<Vec<_>>()
    };
    let had = addresses(&f);
    let stopped = f.ok(&["down"]);
    assert!(stopped.contains("its data stays in"), "{stopped}");
    assert!(f.ok(&["status"]).contains("demo: stopped"));
    let fewer = f.file("{mode: multi-master, broker: {groups: 2}}");
    let why = f.fails(1, &["up", "-f", fewer.to_str().unwrap()]);
    assert!(why.contains("removes the group broker-2"), "{why}");
    f.up_from_stdin(
        &f.file("{mode: multi-master, nameServer: {replicas: 1}, broker: {groups: 3}}"),
    );
    assert_eq!(
        addresses(&f),
        had.into_iter()
            .filter(|a| !a.as_str().unwrap().ends_with(".2:9876"))
            .collect::<Vec<_>>()
    );
    assert_eq!(f.bodies("orders"), all);
    f.ok(&["down", "demo", "--delete-data"]);
    assert!(!f.data().join("default/demo").exists());
    assert!(
        f.fails(1, &["down"])
            .contains("no local cluster is running")
    );
}

/// Checks that a broker group is closed to producers before it is removed, and that a closed group
/// can be reopened. The test uses three groups, and gives the last one a topic that the others
/// lack.
fn check_group_is_closed_before_removal_and_can_be_reopened(f: &LocalClusterFixture) {
    let last = f.pod("demo-broker-2-0")["address"].clone();
    let last = last.as_str().unwrap();
    f.ok(&["mqadmin", "updateTopic", "-b", last, "-t", "only-there"]);
    let permission = || {
        let config = ["broker", "config", "-b", last, "-k", "brokerPermission"];
        let shown = f.ok(&[&config[..], &["-o", "json"]].concat());
        let shown: Value = serde_json::from_str(&shown).unwrap();
        let mut brokers = shown.as_object().unwrap().values();
        brokers.next().unwrap()["brokerPermission"].clone()
    };
    assert_eq!(permission(), "6");

    let running = std::fs::read_to_string(f.data().join("default/demo/cluster.yaml")).unwrap();
    let fewer = f.file("{mode: multi-master, nameServer: {replicas: 2}, broker: {groups: 2}}");
    let file = fewer.to_str().unwrap();
    f.fails(1, &["up", "-f", file, "--timeout", "0"]);
    eventually_blocking("the group to be closed", || {
        f.ok(&["status"]).contains("broker-2 takes no new messages") && permission() == "4"
    });
    assert!(f.ok(&["topic", "route", "only-there"]).contains("broker-0"));

    std::fs::write(&fewer, running).unwrap();
    f.up(&fewer, &[]);
    assert_eq!(permission(), "6");
    assert_eq!(f.pods().len(), 5);
}

#[test]
fn a_new_broker_group_gets_the_topics_and_a_share_of_the_sends() {
    let f = LocalClusterFixture::new();
    let up = |groups: u32| {
        let spec = format!(
            "{{mode: multi-master, nameServer: {{replicas: 1}}, broker: {{groups: {groups}}}}}"
        );
        f.up(&f.file(&spec), &[]);
    };

    let gets_sends = |broker: &str| {
        eventually_blocking("a send to the new broker", || {
            f.ok(&["send", "-t", "orders", "-m", "x", "-c", "60"])
                .contains(broker)
        });
        let route = f.ok(&["topic", "route", "orders"]);
        assert!(route.contains(broker), "{route}");
    };

    up(1);
    f.ok(&["topic", "create", "orders"]);
    let first = pid(&f.pod("demo-broker-0-0"));
    up(2);
    gets_sends("broker-1");
    assert_eq!(pid(&f.pod("demo-broker-0-0")), first);

    // A broker group that is added while the cluster is stopped also gets the topics of the
    // existing groups.
    f.ok(&["down"]);
    up(3);
    gets_sends("broker-2");
}

#[test]
fn broker_groups_are_numbered_by_their_pool() {
    let f = LocalClusterFixture::new();
    let up = |pools: &str| {
        let spec = format!(
            "{{mode: multi-master, nameServer: {{replicas: 1}}, broker: {{pools: [{pools}]}}}}"
        );
        f.up(&f.file(&spec), &[]);
    };
    up("{name: small, groups: 1}");
    f.ok(&["topic", "create", "orders"]);
    up("{name: small, groups: 1}, {name: large, firstGroup: 10, groups: 1}");
    assert_eq!(f.pod("demo-broker-10-0")["phase"], "Ready");
    assert_eq!(f.pods().len(), 3);
    eventually_blocking("a route to the new pool", || {
        f.ok(&["topic", "route", "orders"]).contains("broker-10")
    });
}

#[test]
fn brokers_that_reject_the_supervisors_requests_are_reconfigured_by_a_restart() {
    let f = LocalClusterFixture::new();
    let up = |groups: u32, config: &str| {
        let spec = format!(
            "{{mode: multi-master, nameServer: {{replicas: 1}}, broker: {{groups: {groups}, config: {{{config}}}}}}}"
        );
        f.up(&f.file(&spec), &[]);
        pid(&f.pod("demo-broker-0-0"))
    };
    let first = up(1, "authenticationEnabled: true");
    assert_ne!(
        up(2, "authenticationEnabled: true, fileReservedTime: 7"),
        first
    );
    up(2, "");
    f.ok(&["send", "-t", "t", "-m", "a"]);
    assert_eq!(f.bodies("t"), ["a"]);
}

#[test]
fn members_and_name_servers_are_added_on_a_single_address() {
    let _turn = SINGLE_ADDRESS.lock();
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let small = f.file(&dledger("nameServer: {replicas: 1}", 3));
    f.up(&small, &["--single-address"]);
    f.ok(&["send", "-t", "t", "-m", "a"]);
    let large = f.file(&dledger("nameServer: {replicas: 2}", 5));
    f.up(&large, &[]);
    assert_eq!(f.pods().len(), 7);
    f.ok(&["send", "-t", "t", "-m", "b"]);
    assert_eq!(f.bodies("t"), ["a", "b"]);
}

#[test]
fn consumers_of_a_group_share_their_offsets() {
    let f = LocalClusterFixture::new();
    f.up(&f.file("{mode: single-master}"), &[]);

    // With `-n`, the `status` command reports on the cluster to which the given name servers
    // belong.
    let name_server = f.pod("demo-namesrv-0")["address"].clone();
    let brokers = f.ok(&["status", "-n", name_server.as_str().unwrap()]);
    assert!(brokers.contains("CLUSTER  BROKER"), "{brokers}");
    f.fails(1, &["status", "-n", "127.0.0.1:1"]);
    f.ok(&["topic", "create", "t", "-q", "3"]);
    f.ok(&["send", "-t", "t", "-m", "x", "-c", "6", "-q"]);
    assert_eq!(
        f.ok(&["consume", "-t", "t", "-g", "G", "--from-first", "-c", "4"])
            .lines()
            .count(),
        4
    );

    let progress: Value =
        serde_json::from_str(&f.ok(&["consumer", "progress", "-g", "G", "-o", "json"])).unwrap();
    assert_eq!(progress["diffTotal"], 2, "{progress}");
    assert_eq!(
        f.ok(&["consume", "-t", "t", "-g", "G", "-c", "2"])
            .lines()
            .count(),
        2,
        "it goes on where it was"
    );

    f.ok(&["topic", "create", "t", "-q", "6"]);
    f.ok(&["send", "-t", "t", "-m", "x", "-c", "6", "-q"]);
    let read = f.ok(&["consume", "-t", "t", "-g", "G", "-c", "6"]);
    assert!(read.contains("queue 5 offset 0"), "a new queue is skipped");
    assert!(f.ok(&["consumer", "progress"]).contains('G'));

    f.ok(&["topic", "delete", "t"]);
    assert!(
        f.fails(1, &["topic", "route", "t"])
            .contains("no broker has the topic t")
    );
}

/// Runs one command of each family of `mqadmin` commands. A separate test,
/// `cargo test --workspace --test clients mqadmin-ours`, compares the complete output with that of
/// Apache's tool.
#[test]
fn commands_of_mqadmin_work_on_a_local_cluster() {
    let f = LocalClusterFixture::new();
    f.up(&f.file("{mode: single-master}"), &[]);
    let mqadmin =
        |line: &str| f.ok(&[&["mqadmin"], &*line.split(' ').collect::<Vec<_>>()].concat());
    let json = |line: &str| -> Value { serde_json::from_str(&mqadmin(line)).unwrap() };
    let cluster = json("clusterList -o json");
    let name = &cluster[0]["clusterName"];
    let broker = &cluster[0]["brokerName"];
    let address = &cluster[0]["address"];
    let [name, broker, address] = [name, broker, address].map(|value| value.as_str().unwrap());

    assert!(
        mqadmin(&format!("updateTopic -c {name} -t T -r 2 -w 2")).starts_with("create topic to ")
    );
    mqadmin(&format!("updateSubGroup -b {address} -g G -r 5"));
    for text in ["a", "b", "c"] {
        mqadmin(&format!(
            "sendMessage -t T -p {text} -k key-{text} -c Tag -b {broker} -i 1"
        ));
    }
    for (line, expected) in [
        ("topicList".to_owned(), "\nT\n"),
        (
            "topicStatus -t T".to_owned(),
            "  1     0                     3  ",
        ),
        ("topicRoute -t T -l".to_owned(), "Total:"),
        (
            "getConsumerConfig -g G".to_owned(),
            "retryMaxTimes                           =  5\n",
        ),
        (
            "queryMsgByKey -t T -k key-b".to_owned(),
            "   1                                        1\n",
        ),
        (
            format!("queryMsgByOffset -t T -b {broker} -i 1 -o 2 -f utf-8"),
            "Message Body:        c\n",
        ),
        (
            format!("printMsgByQueue -t T -a {broker} -i 1 -f true"),
            "Tag: Tag                            Count: 3\n",
        ),
        (
            format!("queryCq -t T -q 1 -i 0 -b {address}"),
            "max: 3, min: 0",
        ),
        ("resetOffsetByTime -g G -t T -s 0".to_owned(), "force[true]"),
        (
            "consumerProgress -g G".to_owned(),
            "Consume Diff Total: 3\n",
        ),
        ("skipAccumulatedMessage -g G -t T".to_owned(), "#offset"),
        (
            "consumerProgress -g G".to_owned(),
            "Consume Diff Total: 0\n",
        ),
        ("statsAll -t T".to_owned(), "#InMsg24Hour"),
        (
            format!("brokerStatus -b {address}"),
            "brokerActive                    : true\n",
        ),
        (
            format!("getBrokerConfig -b {address}"),
            "brokerName                                        =  ",
        ),
        (format!("wipeWritePerm -b {broker}"), "] OK, "),
        (format!("addWritePerm -b {broker}"), "] OK, "),
        (
            "updateKvConfig -s S -k k -v v".to_owned(),
            "create or update kv config",
        ),
    ] {
        let found = mqadmin(&line);
        assert!(found.contains(expected), "{line}: {found}");
    }
    let error = f.fails(1, &["mqadmin", "topicRoute", "-t", "missing"]);
    assert_eq!(error, "mqadmin: no broker has the topic missing\n");
}

const BILLING: &str = "apiVersion: rocketcluster.io/v1beta1
kind: RocketUser
metadata: {name: billing}
spec: {clusterRef: {name: demo}, publish: [invoices]}
";

#[test]
fn users_and_certificates_come_from_the_same_file() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    // The group keeps a leader throughout, while users and certificates are introduced step by
    // step.
    f.up(&f.file(&dledger("nameServer: {replicas: 1}", 3)), &[]);
    f.ok(&["send", "-t", "invoices", "-m", "before"]);
    let spec = &dledger(
        "nameServer: {replicas: 1}, security: {authentication: {}, tls: {mode: Enforcing}}",
        3,
    );
    let secured = f.file_with(spec, BILLING);
    let shown = f.up(&secured, &[]);
    let secrets = f.data().join("default/demo/secrets");
    let secret = |name: &str| std::fs::read_to_string(secrets.join(name)).unwrap();
    let [admin, billing] = ["demo-rocketmq-admin", "billing-rocketmq-user"]
        .map(|name| secret(&format!("{name}/password")));
    assert!(shown.contains("as admin, with the password in "), "{shown}");
    assert!(!shown.contains(&admin), "{shown}");
    for path in ["demo-rocketmq-admin/password", "demo-rocketmq-tls/tls.key"] {
        let mode = std::fs::metadata(secrets.join(path))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600, "{path}");
    }

    // Commands for the local cluster need no credential options, even if a command gives the
    // addresses of the cluster's servers explicitly.
    f.ok(&["send", "-t", "invoices", "-m", "after"]);
    assert_eq!(f.bodies("invoices"), ["after", "before"]);
    let leader = eventually_blocking("a leader", || {
        f.pods().into_iter().find(|pod| pod["role"] == "leader")
    });
    let address = leader["address"].as_str().unwrap();
    let config = f.ok(&["mqadmin", "getBrokerConfig", "-b", address]);
    assert!(config.contains("authenticationEnabled"), "{config}");

    // Other clients must authenticate as a user. They then have the permissions that the manifest
    // grants to that user.
    let send = |user: &str, password: &str, topic: &str| {
        let mut command = f.command(&["send", "-t", topic, "-m", "x"]);
        command
            .env("ROCKETMQ_ACCESS_KEY", user)
            .env("ROCKETMQ_SECRET_KEY", password);
        let output = command.output().unwrap();
        (output.status.success(), text(&output.stderr))
    };
    f.ok(&["topic", "create", "orders"]);
    assert_eq!(send("billing", &billing, "invoices"), (true, String::new()));
    for (password, topic) in [(&billing, "orders"), (&admin, "invoices")] {
        let (sent, why) = send("billing", password, topic);
        assert!(!sent && why.contains("billing"), "{why}");
    }
    let user = f.directory.path().join("billing.yml");
    let keys = format!("accessKey: billing\nsecretKey: {billing}\n");
    std::fs::write(&user, keys).unwrap();
    let consume = ["consume", "--credentials", user.to_str().unwrap(), "-t"];
    for more in [&["orders"][..], &["orders", "-g", "billing"]] {
        let refused = f.fails(1, &[&consume, more].concat());
        assert!(refused.contains("you may not consume orders"), "{refused}");
        assert_eq!(refused.lines().count(), 1, "{refused}");
    }
    let unknown = f.fails(1, &["user", "delete", "nobody"]);
    assert!(unknown.contains("there is no user nobody"), "{unknown}");

    // A file that refers to a missing Secret is rejected before any server restarts.
    let pids = || f.pods().iter().map(pid).collect::<Vec<_>>();
    let before = pids();
    let other = spec.replace("mode: Enforcing", "secretRef: {name: my-cert}");
    let other = f.file_with(&other, BILLING);
    let refused = f.fails(1, &["up", "-d", "-f", other.to_str().unwrap()]);
    assert!(refused.contains("names the Secret my-cert"), "{refused}");
    assert_eq!(pids(), before);
    let stranger = f.directory.path().join("elsewhere");
    let list = [
        "topic",
        "list",
        "-n",
        &f.name_servers(),
        "--data-dir",
        stranger.to_str().unwrap(),
    ];
    f.fails(1, &list);

    // The next start keeps the passwords, and deletes a user who is no longer in the manifest.
    f.ok(&["down"]);
    f.up(&f.file(spec), &[]);
    assert_eq!(secret("demo-rocketmq-admin/password"), admin);
    assert!(!send("billing", &billing, "invoices").0);
    assert!(send("admin", &admin, "invoices").0);
}

#[test]
fn ctrl_c_stops_brokers_before_name_servers() {
    let f = LocalClusterFixture::new();
    let file = f.file("{mode: single-master}");
    let mut child = f
        .command(&["up", "-f", file.to_str().unwrap()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(lines.any(|l| l.starts_with("Ctrl-C stops it")));

    let pods: Vec<Pid> = f.pods().iter().map(pid).collect();
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let rest: Vec<String> = lines.collect();
    assert!(child.wait().unwrap().success());
    let place = |name: &str| {
        rest.iter()
            .position(|l| l.contains(name) && l.ends_with("stopped"))
            .unwrap_or_else(|| panic!("{name}: {rest:?}"))
    };
    assert!(
        place("demo-broker-0-0") < place("demo-namesrv-0"),
        "{rest:?}"
    );
    assert!(
        rest.last()
            .unwrap()
            .contains("demo is stopped; its data stays in")
    );
    assert!(
        pods.iter().all(|p| test_kill_process(*p).is_err()),
        "no process is left"
    );
}

#[test]
#[cfg(target_os = "linux")]
fn pods_exit_with_their_supervisor_and_are_restarted_by_the_next_one() {
    let f = LocalClusterFixture::new();
    let file = f.file("{mode: single-master}");
    f.up(&file, &[]);
    f.ok(&["send", "-t", "t", "-m", "kept"]);
    let status: Value = serde_json::from_str(&f.ok(&["status", "-o", "json"])).unwrap();
    let supervisor =
        Pid::from_raw(i32::try_from(status[0]["state"]["supervisor"].as_i64().unwrap()).unwrap())
            .unwrap();
    let pods: Vec<Pid> = f.pods().iter().map(pid).collect();
    kill_process(supervisor, Signal::KILL).unwrap();
    eventually_blocking("the end of the pods", || {
        pods.iter().all(|p| test_kill_process(*p).is_err())
    });
    assert!(f.ok(&["status"]).contains("demo: stopped"));
    f.up(&file, &[]);
    assert_eq!(f.bodies("t"), vec!["kept"]);
}

#[test]
fn one_loopback_address_is_enough() {
    let _turn = SINGLE_ADDRESS.lock();
    let f = LocalClusterFixture::new();
    let file = f.file("{mode: multi-master}");
    f.up(&file, &["--single-address"]);
    assert!(
        f.pods()
            .iter()
            .all(|p| p["address"].as_str().unwrap().starts_with("127.0.0.1:")),
        "{:?}",
        f.pods()
    );
    f.ok(&["send", "-t", "t", "-m", "a", "-c", "8", "-q"]);
    assert_eq!(f.bodies("t").len(), 8);
}

/// Waits until all slaves have caught up with their masters.
fn slaves_caught_up(f: &LocalClusterFixture) {
    eventually_blocking("the slaves to have everything", || {
        let pods = f.pods();
        let mut slaves = pods.iter().filter(|p| p["role"] == "slave").peekable();
        slaves.peek().is_some() && slaves.all(|p| p["lagBytes"] == 0)
    });
}

fn roles(f: &LocalClusterFixture) -> Vec<(String, String)> {
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    f.pods()
        .iter()
        .filter(|p| p["program"] == "mqbroker")
        .map(|p| (text(&p["name"]), text(&p["role"])))
        .collect()
}

#[test]
fn master_slave_cluster_supports_rolling_restarts_mode_changes_and_reads_from_the_slave() {
    let f = LocalClusterFixture::new();
    let spec = |mode: &str, flush: &str| {
        format!(
            "{{mode: {mode}, nameServer: {{replicas: 1}}, broker: {{config: {{flushDiskType: {flush}, electionTimeoutMs: {LONG_ELECTION_TIMEOUT_MS}}}}}}}"
        )
    };
    let shown = f.up(&f.file(&spec("2m-2s-async", "ASYNC_FLUSH")), &[]);
    assert!(shown.contains("registered as slave in"), "{shown}");
    let all = ["0-0", "0-1", "1-0", "1-1"].map(|n| {
        let role = if n.ends_with("-0") { "master" } else { "slave" };
        (format!("demo-broker-{n}"), role.to_owned())
    });
    eventually_blocking("the roles", || roles(&f) == all);
    f.ok(&["send", "-t", "orders", "-m", "x", "-c", "40", "-q"]);
    slaves_caught_up(&f);
    assert_eq!(f.bodies("orders").len(), 40);
    eventually_blocking("the lag in the table", || {
        let table = f.ok(&["status"]);
        table.contains("slave") && table.contains("0 B")
    });

    // When the mode changes, only the masters restart, because slaves work the same way in both
    // modes.
    let slaves = |f: &LocalClusterFixture| -> Vec<Value> {
        ["demo-broker-0-1", "demo-broker-1-1"]
            .map(|name| f.pod(name)["pid"].clone())
            .to_vec()
    };
    let before = slaves(&f);
    f.up(&f.file(&spec("2m-2s-sync", "ASYNC_FLUSH")), &[]);
    assert_eq!(slaves(&f), before, "slaves were not touched");
    f.ok(&["send", "-t", "orders", "-m", "x", "-c", "40", "-q"]);

    let behind = eventually_blocking("the lag of both slaves", || {
        let slaves = f.pods().into_iter().filter(|p| p["role"] == "slave");
        let lags = Vec::from_iter(slaves.filter_map(|p| p["lagBytes"].as_u64()));
        (lags.len() == 2).then_some(lags)
    });
    assert_eq!(
        behind,
        [0, 0],
        "a sync master answers when its slave has it"
    );

    // This change affects every pod. Each slave is restarted before its master.
    f.up(&f.file(&spec("2m-2s-sync", "SYNC_FLUSH")), &[]);
    let since = |name: &str| f.pod(name)["since"].as_i64().unwrap();
    for group in 0..2 {
        assert!(
            since(&format!("demo-broker-{group}-1")) < since(&format!("demo-broker-{group}-0"))
        );
    }
    assert_eq!(f.bodies("orders").len(), 80);
    eventually_blocking("the roles", || roles(&f) == all);
}

#[test]
fn dledger_group_restarts_its_leader_last_and_survives_its_crash() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let spec = |flush: &str| {
        format!(
            "{{mode: dledger, nameServer: {{replicas: 1}}, broker: {{config: {{flushDiskType: {flush}, electionTimeoutMs: {LONG_ELECTION_TIMEOUT_MS}}}}}}}"
        )
    };
    f.up(&f.file(&spec("ASYNC_FLUSH")), &[]);
    let leader = |f: &LocalClusterFixture| {
        let led: Vec<String> = roles(f)
            .into_iter()
            .filter(|(_, role)| role == "leader")
            .map(|(name, _)| name)
            .collect();
        (led.len() == 1).then(|| led[0].clone())
    };
    let first = eventually_blocking("one leader", || leader(&f));
    let followers = || f.pods().into_iter().filter(|p| p["role"] == "follower");
    let term = eventually_blocking("its term", || f.pod(&first)["term"].as_i64());
    eventually_blocking("the term in the table", || {
        f.ok(&["status"]).contains(&format!("leader (term {term})"))
    });
    eventually_blocking("the followers to have everything", || {
        followers().count() == 2 && followers().all(|p| p["lagBytes"] == 0)
    });
    f.ok(&["send", "-t", "orders", "-m", "x", "-c", "20", "-q"]);

    f.up(&f.file(&spec("SYNC_FLUSH")), &[]);
    let since = |name: &str| f.pod(name)["since"].as_i64().unwrap();
    for n in 0..3 {
        let name = format!("demo-broker-0-{n}");
        assert!(
            name == first || since(&name) < since(&first),
            "{first} led, so it is restarted last"
        );
    }

    // Kill the leader. Another member that has all messages becomes the leader. The election may
    // finish before or after the killed member has restarted.
    let mut led = None;
    eventually_blocking("a leader", || {
        led = leader(&f);
        led.is_some()
    });
    let led = led.unwrap();
    kill_process(pid(&f.pod(&led)), Signal::KILL).unwrap();
    eventually_blocking("the death to be seen", || f.pod(&led)["restarts"] == 1);
    eventually_blocking("a send to be taken", || {
        f.run(&["send", "-t", "orders", "-m", "x", "-q"])
            .status
            .success()
    });
    eventually_blocking("every member", || {
        f.pods().iter().all(|p| p["phase"] == "Ready") && leader(&f).is_some()
    });
    assert!(f.bodies("orders").len() >= 21);
}

/// Waits until the only group has one master, and all pods are ready. Returns the master.
fn settled_master(f: &LocalClusterFixture) -> String {
    let mut masters = Vec::new();
    eventually_blocking("a master and its slave", || {
        let all = roles(f);
        masters = Vec::from_iter(all.iter().filter(|(_, role)| role == "master").cloned());
        masters.len() == 1
            && all.iter().any(|(_, role)| role == "slave")
            && f.pods().iter().all(|p| p["phase"] == "Ready")
    });
    masters.remove(0).0
}

#[test]
fn failover_is_turned_on_promotes_a_slave_and_is_turned_off() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let up = |broker: &str| {
        let spec = format!("{{mode: 2m-2s-sync, broker: {{groups: 1, {broker}}}}}");
        f.up(&f.file(&spec), &[]);
    };
    let mut sent = BTreeSet::new();
    let mut send = |body: &str| {
        let arguments = ["send", "-t", "orders", "-m", body, "-q"];
        eventually_blocking("a send", || f.run(&arguments).status.success());
        sent.insert(body.to_owned());
    };
    up("");
    send("fixed");
    up("failover: {dataDurability: Preferred}");
    let first = settled_master(&f);
    send("elected");

    // Pause the master instead of killing it: a killed process would be restarted at once, and
    // might be elected again.
    let master = pid(&f.pod(&first));
    kill_process(master, Signal::STOP).unwrap();
    let other = ["demo-broker-0-0", "demo-broker-0-1"]
        .into_iter()
        .find(|pod| *pod != first);
    eventually_blocking("a promotion", || f.pod(other.unwrap())["role"] == "master");
    kill_process(master, Signal::KILL).unwrap();
    send("promoted");
    eventually_blocking("a restart", || f.pod(&first)["restarts"] == 1);
    settled_master(&f);

    up("");
    assert_eq!(settled_master(&f), "demo-broker-0-0");
    assert_eq!(f.pods().len(), 4, "the third name server is gone");
    let logs = f.ok(&["logs", "--tail", "10000"]);
    assert!(!logs.contains("shutdownGracePeriodMs has passed"), "{logs}");
    send("fixed again");
    assert_eq!(BTreeSet::from_iter(f.bodies("orders")), sent);
}

#[test]
fn failover_group_completes_a_rolling_restart_on_a_single_address() {
    let _turn = SINGLE_ADDRESS.lock();
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let up = |flush: &str| {
        let spec = format!(
            "{{mode: 2m-2s-async, security: {{authentication: {{}}, tls: {{mode: Enforcing}}}}, broker: {{groups: 1, failover: {{}}, config: {{flushDiskType: {flush}, electionTimeoutMs: {LONG_ELECTION_TIMEOUT_MS}}}}}}}"
        );
        f.up(&f.file(&spec), &["--single-address"]);
    };
    up("ASYNC_FLUSH");
    let first = settled_master(&f);
    let before = f.pod(&first)["pid"].clone();
    f.ok(&["send", "-t", "orders", "-m", "x", "-q"]);
    up("SYNC_FLUSH");
    settled_master(&f);
    assert_ne!(f.pod(&first)["pid"], before);
    eventually_blocking("the message", || f.bodies("orders") == ["x"]);
}

#[test]
fn dledger_group_scales_out_and_in_when_its_manifest_is_edited() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let up = |members: u32| {
        let spec = dledger("nameServer: {replicas: 1}", members);
        f.up(&f.file(&spec), &[]);
        f.ok(&["send", "-t", "orders", "-m", "x", "-c", "5", "-q"]);
    };
    let brokers = || -> Vec<(Value, Value)> {
        f.pods()
            .into_iter()
            .filter(|p| p["program"] == "mqbroker")
            .map(|p| (p["name"].clone(), p["pid"].clone()))
            .collect()
    };

    up(3);
    let three = brokers();
    for members in [5, 3, 5] {
        up(members);
        let now = brokers();
        assert_eq!(now.len(), members as usize);
        assert_eq!(now[..3], three, "nobody was restarted");
    }

    // A group of five members survives the failure of two. The three survivors include newly added
    // members, and members that have rejoined with their old data.
    for (_, pid) in &three[1..] {
        let pid = i32::try_from(pid.as_i64().unwrap()).unwrap();
        kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
    }
    eventually_blocking("a send to be taken", || {
        f.run(&["send", "-t", "orders", "-m", "x", "-q"])
            .status
            .success()
    });
    eventually_blocking("all to be back", || {
        f.pods().iter().all(|p| p["phase"] == "Ready")
    });

    assert!(f.bodies("orders").len() >= 21);
}

#[test]
fn masters_stop_before_their_slaves() {
    let _turn = SINGLE_ADDRESS.lock();
    let f = LocalClusterFixture::new();
    let file = f.file("{mode: 2m-2s-sync, nameServer: {replicas: 1}, broker: {groups: 1}}");
    let mut child = f
        .command(&["up", "--single-address", "-f", file.to_str().unwrap()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);
    assert!(lines.any(|l| l.starts_with("Ctrl-C stops it")));

    f.ok(&["send", "-t", "t", "-m", "a", "-c", "8", "-q"]);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let rest: Vec<String> = lines.collect();
    assert!(child.wait().unwrap().success());
    let order: Vec<&str> = rest
        .iter()
        .filter(|l| l.ends_with("stopped"))
        .filter_map(|l| l.split_whitespace().nth(1))
        .collect();
    assert_eq!(
        order,
        ["demo-broker-0-0", "demo-broker-0-1", "demo-namesrv-0"],
        "{rest:?}"
    );
}

#[test]
fn user_errors_are_reported_in_one_clear_line() {
    let f = LocalClusterFixture::new();
    let up = |spec: &str| f.fails(1, &["up", "-f", f.file(spec).to_str().unwrap()]);
    assert!(
        up("{mode: 2m-2s-sync, broker: {replicasPerGroup: 1}}")
            .contains("need a slave: replicasPerGroup of 2 or more"),
        "{}",
        up("{mode: 2m-2s-sync, broker: {replicasPerGroup: 1}}")
    );
    assert!(
        up("{mode: single-master, broker: {replica: 2}}")
            .contains("spec.broker: unknown field replica"),
        "{}",
        up("{mode: single-master, broker: {replica: 2}}")
    );

    let missing = f.fails(1, &["up", "-f", "/nowhere.yaml"]);
    assert!(
        missing.starts_with("rocketctl: cannot read /nowhere.yaml") && missing.lines().count() == 1,
        "{missing}"
    );

    let none = f.fails(1, &["topic", "list"]);
    assert!(
        none.starts_with(
            "rocketctl: no name server was given with -n: no local cluster is running"
        ),
        "{none}"
    );

    let dead = f.fails(1, &["-n", "127.0.0.1:1", "topic", "list"]);
    assert!(
        dead.contains("127.0.0.1:1") && dead.lines().count() == 1,
        "{dead}"
    );

    f.fails(2, &["nonsense"]);
    f.fails(2, &["send"]);
}

#[test]
fn broken_pipe_on_stdout_is_not_an_error() {
    let f = LocalClusterFixture::new();
    let mut child = f
        .command(&["status"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{}",
        text(&output.stderr)
    );
}

/// The controllers' configuration files have the same keys as
/// `conf/controller/cluster-3n-independent` in Apache's distribution. The files set neither a
/// `listenPort` nor a directory.
#[tokio::test]
async fn three_controllers_without_name_servers_elect_a_leader() {
    struct Controller(std::process::Child);
    impl Drop for Controller {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    let f = LocalClusterFixture::new();
    let ports = harness::free_ports(3);
    let peers = [0, 1, 2].map(|n| format!("n{n}-127.0.0.1:{}", ports[n]));
    let _controllers = [0, 1, 2].map(|n| {
        let file = f.directory.path().join(format!("controller-n{n}.conf"));
        let text = format!(
            "controllerDLegerGroup = group1\ncontrollerDLegerPeers = {}\ncontrollerDLegerSelfId = n{n}\n",
            peers.join(";")
        );
        std::fs::write(&file, text).unwrap();
        let mut command = f.command(&["mqcontroller", "-c", file.to_str().unwrap()]);
        command
            .env("HOME", f.directory.path())
            .env("ROCKETMQ_BIND_ADDRESS", "127.0.0.1")
            .env("ROCKETMQ_HTTP_PORT", "0");
        let silent = command.stdout(Stdio::null()).stderr(Stdio::null());
        Controller(silent.spawn().unwrap())
    });

    let admin = harness::admin_client("");
    for port in ports {
        harness::eventually("each controller knows a leader", async || {
            let code = protocol::request_code::CONTROLLER_GET_METADATA_INFO;
            let request = protocol::RemotingCommand::request(code);
            let response = admin.call(&format!("127.0.0.1:{port}"), request).await;
            response.is_ok_and(|r| r.ext("controllerLeaderId").is_some_and(|id| !id.is_empty()))
        })
        .await;
    }
}

#[test]
fn first_argument_or_program_name_selects_a_server() {
    let f = LocalClusterFixture::new();
    assert!(f.ok(&["mqnamesrv", "-p"]).contains("listenPort=9876"));
    assert!(f.ok(&["mqbroker", "-p"]).contains("listenPort=10911"));
    let link = f.directory.path().join("mqnamesrv");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_rocketctl"), &link).unwrap();
    let output = Command::new(&link).arg("-p").output().unwrap();
    assert!(text(&output.stdout).contains("listenPort=9876"));
    assert!(
        f.fails(1, &["mqshutdown"])
            .contains("usage: mqshutdown namesrv | broker")
    );
}
