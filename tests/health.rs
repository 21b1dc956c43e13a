//! Checks that each ordinary failure is reported in three ways: by a sentence on the console's
//! first page, by the exit code of `rocketctl health`, and by a Prometheus alert. The alert's
//! expression is evaluated on the scraped metrics.
//!
//! The servers are real processes. `./test.sh health` runs this with `promtool` and private mounts.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use admin::AdminClient;
use harness::{admin_client, eventually, free_port, request, send_request};
use health::Reason;
use protocol::body::{PERM_READ, PERM_WRITE, SubscriptionGroupConfig, TopicConfig};
use protocol::{request_code, response_code};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

const TOPIC: &str = "orders";
const GROUP: &str = "billing";
const ALERTS: &str = "../charts/rocketcluster-operator/files/monitoring/alerts.yaml";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two sends while the test generates load.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// A backlog slightly above the threshold of the alert `RocketMQBacklogGrows`.
const LARGE_BACKLOG: i64 = 10_100;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Single,
    TwoMasters,
    Async,
    Sync,
    Failover,
    DLedger,
}

#[derive(Clone, Copy)]
struct ServerPorts {
    listen: u16,
    http: u16,
    raft: u16,
}

struct Process {
    child: Child,
    /// The Prometheus job name of this server, and the address at which it serves its metrics.
    scrape_target: Option<(&'static str, String)>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The processes of a test cluster: the name servers, the brokers and the console. The name servers
/// are called `n0`, `n1` and, with failover, `n2`. The brokers are called `b0`, `b1` and so on.
struct Cluster {
    processes: BTreeMap<String, Process>,
    name_servers: String,
    brokers: Vec<String>,
    console: String,
    backup_port: u16,
    admin: AdminClient,
    directory: PathBuf,
}

fn rocketctl() -> Command {
    Command::new(PathBuf::from(std::env::var_os("ROCKETCLUSTER_BIN").unwrap()).join("rocketctl"))
}

fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

async fn get(address: &str, path: &str) -> Option<String> {
    let url = format!("http://{address}{path}");
    let body = operator_executor::http::get(&url, REQUEST_TIMEOUT).await;
    Some(String::from_utf8(body.ok()?.into()).unwrap())
}

impl Cluster {
    /// Starts a cluster and waits until it is healthy. Its files are on a small disk of their own.
    async fn start(mode: Mode, has_backups: bool) -> Self {
        let directory = tempfile::tempdir().unwrap().keep();
        let mount = ["-t", "tmpfs", "-o", "size=256m", "disk"];
        assert!(
            Command::new("mount")
                .args(mount)
                .arg(&directory)
                .status()
                .unwrap()
                .success()
        );

        let ports = [(); 6].map(|()| ServerPorts {
            listen: free_port(),
            http: free_port(),
            raft: free_port(),
        });
        let (name_server_ports, broker_ports) = ports.split_at(3);
        let name_server_ports = &name_server_ports[..if mode == Mode::Failover { 3 } else { 2 }];
        let list = |ports: &[ServerPorts], entry: &dyn Fn(usize, &ServerPorts) -> String| {
            Vec::from_iter(ports.iter().enumerate().map(|(n, ports)| entry(n, ports))).join(";")
        };
        let peers = |ports| list(ports, &|n, ports| format!("n{n}-{}", local(ports.raft)));
        let name_servers = list(name_server_ports, &|_, ports| local(ports.listen));

        let mut cluster = Self {
            processes: BTreeMap::new(),
            admin: admin_client(&name_servers).with_timeout(REQUEST_TIMEOUT),
            name_servers: name_servers.clone(),
            brokers: Vec::new(),
            console: local(free_port()),
            backup_port: free_port(),
            directory,
        };
        let root = cluster.directory.display().to_string();

        for (n, port) in name_server_ports.iter().enumerate() {
            let mut config = format!("kvConfigPath={root}/n{n}/kv.json\n");
            if mode == Mode::Failover {
                config += &format!(
                    "enableControllerInNamesrv=true\ncontrollerDLegerSelfId=n{n}\ncontrollerDLegerPeers={}\ncontrollerStorePath={root}/n{n}/controller\n",
                    peers(name_server_ports)
                );
            }
            cluster.start_server("mqnamesrv", &format!("n{n}"), *port, &config);
        }

        // A broker logs a warning if a name server does not listen yet.
        for port in name_server_ports {
            let connect = async || std::net::TcpStream::connect(local(port.listen)).is_ok();
            eventually("a listening name server", connect).await;
        }

        let count = match mode {
            Mode::Single => 1,
            Mode::DLedger => 3,
            _ => 2,
        };
        for (n, port) in broker_ports[..count].iter().enumerate() {
            let role = match (mode, n) {
                (Mode::TwoMasters, 1) => "brokerName=broker-b".to_owned(),
                (Mode::Async | Mode::Sync, 1) => "brokerId=1\nbrokerRole=SLAVE".to_owned(),
                (Mode::Sync, _) => "brokerRole=SYNC_MASTER".to_owned(),
                (Mode::Failover, _) => format!(
                    "enableControllerMode=true\ntotalReplicas=2\ncontrollerAddr={}",
                    list(name_server_ports, &|_, port| local(port.raft))
                ),
                (Mode::DLedger, _) => format!(
                    "enableDLegerCommitLog=true\ndLegerGroup=broker-a\ndLegerSelfId=n{n}\ndLegerPeers={}",
                    peers(broker_ports)
                ),
                _ => String::new(),
            };
            let name = if role.contains("brokerName") {
                ""
            } else {
                "brokerName=broker-a"
            };
            let config = format!(
                "{name}\n{role}\nnamesrvAddr={name_servers}\nbrokerIP1=127.0.0.1\nstorePathRootDir={root}/b{n}\nmappedFileSizeCommitLog=8388608\nmaxHashSlotNum=1000\nmaxIndexNum=100000\nshutdownDrainMs=200\nbackupSidecarPort={}\n",
                if has_backups { cluster.backup_port } else { 0 }
            );
            cluster.start_server("mqbroker", &format!("b{n}"), *port, &config);
            cluster.brokers.push(local(port.listen));
        }

        if has_backups {
            fs::create_dir(cluster.directory.join("bucket")).unwrap();
            let sidecar = local(cluster.backup_port);
            let args = format!(
                "backup create --store {root}/b0 --to {root}/bucket --every 1s --listen {sidecar}"
            );
            cluster.spawn("backup", &args, Some(("rocketmq-backup", sidecar)));
        }

        let args = format!("console -n {name_servers} --listen {}", cluster.console);
        cluster.spawn("console", &args, None);
        eventually("a healthy cluster", async || {
            let (code, health) = cluster.health("1s").await;
            (code == 0 && health["brokers"]["online"] == count)
                .then_some(())
                .ok_or(health)
        })
        .await;
        cluster.set_topic(BTreeMap::new()).await;
        cluster
    }

    fn start_server(&mut self, program: &str, name: &str, ports: ServerPorts, config: &str) {
        let file = self.directory.join(format!("{name}.conf"));
        let http = ports.http;
        let addresses = format!(
            "bindAddress=127.0.0.1\nlistenPort={}\nhttpPort={http}\n",
            ports.listen
        );
        fs::write(&file, addresses + config).unwrap();
        let job = if program == "mqbroker" {
            "rocketmq-broker"
        } else {
            "rocketmq-namesrv"
        };
        let args = format!("{program} -c {}", file.display());
        self.spawn(name, &args, Some((job, local(http))));
    }

    fn spawn(&mut self, name: &str, args: &str, scrape_target: Option<(&'static str, String)>) {
        let log = File::create(self.log_path(name)).unwrap();
        let mut command = rocketctl();
        command.args(args.split(' ')).stdin(Stdio::null());
        command.env_remove("RUST_LOG");
        let child = command
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.processes.insert(
            name.to_owned(),
            Process {
                child,
                scrape_target,
            },
        );
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.log"))
    }

    fn signal(&self, name: &str, signal: Signal) {
        kill_process(Pid::from_child(&self.processes[name].child), signal).unwrap();
    }

    /// The address of the master of `broker-a`.
    async fn master(&self) -> String {
        let master = async || self.admin.masters(None).await.ok()?.remove("broker-a");
        eventually("a master", master).await
    }

    /// The names of the processes of `broker-a`, with the master first.
    async fn members(&self) -> Vec<String> {
        let master = self.master().await;
        let mut members = Vec::from_iter(self.brokers.iter().enumerate());
        members.sort_by_key(|(_, address)| **address != master);
        members.iter().map(|(n, _)| format!("b{n}")).collect()
    }

    async fn set_topic(&self, attributes: BTreeMap<String, String>) {
        let topic = TopicConfig {
            attributes,
            ..TopicConfig::new(TOPIC, 1, PERM_READ | PERM_WRITE)
        };
        let create = async || self.admin.create_topic(&self.master().await, &topic).await;
        eventually("the topic", create).await;
    }

    async fn create_group(&self) {
        let group = SubscriptionGroupConfig::new(GROUP);
        let master = self.master().await;
        self.admin
            .create_subscription_group(&master, &group)
            .await
            .unwrap();
    }

    /// Sends messages until the future is dropped. If `consumed_percent` is given, the consumer
    /// group [`GROUP`] consumes that percentage of the messages.
    async fn load(&self, master: &str, consumed_percent: Option<i64>) -> ! {
        let mut sent = 0;
        loop {
            let send = send_request(TOPIC, 0, 1, "", b"hello");
            let response = self.admin.invoke(master, send).await;
            sent += i64::from(response.is_ok_and(|r| r.code == response_code::SUCCESS));
            if let Some(percent) = consumed_percent {
                let topic = TOPIC;
                let offset = sent * percent / 100;
                let _ = self
                    .admin
                    .update_consumer_offset(master, GROUP, topic, 0, offset)
                    .await;
            }
            tokio::time::sleep(SEND_INTERVAL).await;
        }
    }

    /// The exit code and the output of `rocketctl health`.
    async fn health(&self, sample: &str) -> (i32, Value) {
        let mut command = tokio::process::Command::from(rocketctl());
        command.args([
            "health",
            "-o",
            "json",
            "--sample",
            sample,
            "-n",
            &self.name_servers,
        ]);
        let output = command.output().await.unwrap();
        let health = serde_json::from_slice(&output.stdout);
        (
            output.status.code().unwrap(),
            health.unwrap_or_else(|_| panic!("{output:?}")),
        )
    }

    /// Scrapes the metrics of all servers. Returns the value of each series, including the labels
    /// that Prometheus would add.
    async fn scrape(&self) -> BTreeMap<String, String> {
        let mut samples = BTreeMap::new();
        for (job, address) in self.processes.values().flat_map(|p| &p.scrape_target) {
            let target = format!(r#"job="{job}",instance="{address}""#);
            let page = get(address, "/metrics").await;
            samples.insert(
                format!("up{{{target}}}"),
                u8::from(page.is_some()).to_string(),
            );
            for line in page
                .iter()
                .flat_map(|page| page.lines())
                .filter(|l| !l.starts_with('#'))
            {
                let (series, value) = line.rsplit_once(' ').unwrap();
                let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
                samples.insert(format!("{name}{{{target},{labels}"), value.to_owned());
            }
        }

        samples
    }

    /// Returns the alerts whose expressions are true for these two scrapes. The scrapes are treated
    /// as if they were taken a minute apart.
    async fn true_alerts(&self, scrapes: [&BTreeMap<String, String>; 2]) -> BTreeSet<String> {
        let series = scrapes[1].iter().map(|(series, value)| {
            let before = scrapes[0].get(series).map_or("_", String::as_str);
            json!({"series": series, "values": format!("{before} {value}")})
        });
        let rules: Value = serde_saphyr::from_str(&fs::read_to_string(ALERTS).unwrap()).unwrap();
        let groups = rules["groups"].as_array().unwrap().iter();
        let rules = Vec::from_iter(groups.flat_map(|group| group["rules"].as_array().unwrap()));

        // Tell promtool to expect an empty result from every alert expression. promtool then prints
        // each expression whose result is not empty, and those are the alerts that are true.
        let marked = rules.iter().map(|rule| {
            let name = rule["alert"].as_str().unwrap();
            let expr = rule["expr"].as_str().unwrap();
            let expr = format!(r#"label_replace(count({expr}), "alert", "{name}", "", "")"#);
            json!({"expr": expr, "eval_time": "1m", "exp_samples": []})
        });
        let test = json!({"tests": [{
            "interval": "1m",
            "input_series": Vec::from_iter(series),
            "promql_expr_test": Vec::from_iter(marked),
        }]});
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, test.to_string()).unwrap();

        let mut promtool = tokio::process::Command::new(std::env::var_os("PROMTOOL").unwrap());
        let output = promtool
            .args(["test", "rules"])
            .arg(file.path())
            .output()
            .await
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let names = rules
            .iter()
            .map(|rule| rule["alert"].as_str().unwrap().to_owned());
        let alerts = BTreeSet::from_iter(
            names.filter(|name| text.contains(&format!(r#"got: {{alert="{name}"}}"#))),
        );
        assert_eq!(alerts.len(), text.matches("expr: ").count(), "{text}");
        assert_eq!(output.status.success(), alerts.is_empty(), "{text}");
        alerts
    }

    /// Causes a failure while the cluster is under load. Then waits until the console,
    /// `rocketctl health` and an alert all report the failure.
    async fn expect(&self, signals: Signals<'_>, failure: impl AsyncFnOnce()) {
        let master = self.master().await;
        let before = self.scrape().await;
        failure().await;
        let Signals {
            reason,
            sentence,
            exit_code,
            consumed_percent,
        } = signals;
        let console = eventually("the console", async || {
            let page = get(&self.console, "/").await.unwrap_or_default();
            page.contains(sentence).then_some(()).ok_or(page)
        });

        let command = eventually("rocketctl health", async || {
            let (code, health) = self.health("25s").await;
            let mut findings = health["findings"].as_array().unwrap().iter();
            let has_it = findings.any(|finding| {
                finding["reason"] == json!(reason)
                    && finding["message"].as_str().unwrap().contains(sentence)
            });
            (has_it && code == exit_code)
                .then_some(())
                .ok_or(format!("{code}: {health}"))
        });

        let alert = reason.description().alert.unwrap();
        let metrics = eventually(alert, async || {
            let alerts = self.true_alerts([&before, &self.scrape().await]).await;
            alerts
                .contains(alert)
                .then_some(())
                .ok_or(format!("{alerts:?}"))
        });
        tokio::select! {
            _ = self.load(&master, consumed_percent) => {}
            _ = async { tokio::join!(console, command, metrics) } => {}
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for name in std::mem::take(&mut self.processes).into_keys() {
            let log = fs::read_to_string(self.log_path(&name)).unwrap_or_default();
            println!("---- log of {name}\n{log}");
        }
        let _ = Command::new("umount").arg(&self.directory).status();
        let _ = fs::remove_dir(&self.directory);
    }
}

#[derive(Clone, Copy)]
struct Signals<'a> {
    /// The reason of the expected health finding. The reason also determines the name of the
    /// expected alert.
    reason: Reason,
    /// Text that the message of the expected health finding must contain.
    sentence: &'a str,
    exit_code: i32,
    /// The percentage of the messages that is consumed; see [`Cluster::load`].
    consumed_percent: Option<i64>,
}

const fn signals(reason: Reason, exit_code: i32, sentence: &str) -> Signals<'_> {
    Signals {
        reason,
        sentence,
        exit_code,
        consumed_percent: None,
    }
}

/// Sends the Unix signal `signal` to each of `servers`, and checks that the resulting failure is
/// reported. `signals` describes the expected reports. A number in `servers` stands for a member of
/// `broker-a`; 0 is the master.
async fn lose(mode: Mode, signal: Signal, servers: &[&str], signals: Signals<'_>) {
    let cluster = Cluster::start(mode, false).await;
    let members = cluster.members().await;
    let failure = async || {
        for server in servers {
            cluster.signal(
                server.parse().map_or(server, |n: usize| &members[n]),
                signal,
            );
        }
    };
    cluster.expect(signals, failure).await;
}

macro_rules! server_failures {
    ($($name:ident: $mode:ident, $signal:ident $servers:expr => $reason:ident, $code:literal, $sentence:literal;)*) => {$(
        #[tokio::test]
        async fn $name() {
            let signals = signals(Reason::$reason, $code, $sentence);
            lose(Mode::$mode, Signal::$signal, &$servers, signals).await;
        }
    )*};
}

server_failures! {
    a_stopped_synchronous_slave: Sync, TERM ["1"] => NoSlaveInSync, 2, "broker-a has no slave in sync.";
    a_frozen_synchronous_slave: Sync, STOP ["1"] => NoSlaveInSync, 2, "broker-a has no slave in sync.";
    a_stopped_asynchronous_slave: Async, TERM ["1"] => UnderReplicated, 1, "broker-a should have 2 replicas in sync and has 1.";
    a_frozen_asynchronous_slave: Async, STOP ["1"] => UnderReplicated, 1, "broker-a should have 2 replicas in sync and has 1.";
    a_killed_slave_with_failover: Failover, KILL ["1"] => UnderReplicated, 1, "broker-a should have 2 replicas in sync and has 1.";
    a_killed_follower: DLedger, KILL ["1"] => UnderReplicated, 1, "broker-a should have 3 replicas in sync and has 2.";
    a_stopped_master: Sync, TERM ["0"] => NoMaster, 2, "broker-a has no master that responds.";
    a_frozen_master: Sync, STOP ["0"] => BrokerDown, 2, "of broker-a is registered, but does not respond.";
    a_stopped_master_without_slaves: TwoMasters, TERM ["0"] => BrokerGroupMissing, 2, "No broker of broker-a is registered any more.";
    a_stopped_name_server: Single, TERM ["n0"] => NameServerDown, 1, "does not respond.";
    a_frozen_name_server: Single, STOP ["n0"] => NameServerDown, 1, "does not respond.";
    no_name_server: Single, KILL ["n0", "n1"] => NoNameServer, 2, "No name server answers.";
    no_majority_of_brokers: DLedger, KILL ["1", "2"] => NoMajority, 2, "broker-a has no majority: it needs 2 of its 3 brokers and has 1.";
    no_majority_of_controllers: Failover, KILL ["n0", "n1"] => NoController, 1, "broker-a does not reach its controller.";
}

#[tokio::test]
async fn sends_that_fail_are_counted_by_status() {
    let cluster = Cluster::start(Mode::Sync, false).await;
    let master = cluster.master().await;
    let before = cluster.scrape().await;
    cluster.signal("b1", Signal::KILL);
    eventually("a send without the slave", async || {
        let response = cluster
            .admin
            .invoke(&master, send_request(TOPIC, 0, 1, "", b"hello"))
            .await;
        response.is_ok_and(|response| response.code == response_code::SLAVE_NOT_AVAILABLE)
    })
    .await;

    let after = eventually("the counter", async || {
        let samples = cluster.scrape().await;
        let is_counted = samples.iter().any(|(series, value)| {
            series.contains(r#"status="SLAVE_NOT_AVAILABLE""#) && value != "0"
        });
        is_counted.then_some(samples)
    })
    .await;
    let alerts = cluster.true_alerts([&before, &after]).await;
    assert!(alerts.contains("RocketMQSendsFail"), "{alerts:?}");
}

#[tokio::test]
async fn full_disk_raises_all_signals() {
    let cluster = Cluster::start(Mode::Single, false).await;
    // The broker preallocates its files in the background, so the free space can shrink at any time.
    let fill = async || {
        let mut ballast = File::create(cluster.directory.join("ballast")).unwrap();
        let chunk = vec![1; 64 << 10];
        loop {
            let disk = rustix::fs::statvfs(&cluster.directory).unwrap();
            if disk.f_bavail <= disk.f_blocks / 20 {
                return;
            }
            match ballast.write_all(&chunk) {
                Err(error) if error.kind() == ErrorKind::StorageFull => return,
                result => result.unwrap(),
            }
        }
    };
    let signals = signals(
        Reason::StoreNotWritable,
        2,
        "of broker-a stores no messages",
    );
    cluster.expect(signals, fill).await;
}

#[tokio::test]
async fn slow_consumer_raises_all_signals() {
    let cluster = Cluster::start(Mode::Single, false).await;
    cluster.create_group().await;
    let master = cluster.master().await;
    for _ in 0..LARGE_BACKLOG {
        let send = send_request(TOPIC, 0, 1, "", b"hello");
        eventually("a send", async || {
            cluster.admin.call(&master, send.clone()).await
        })
        .await;
    }

    cluster
        .admin
        .update_consumer_offset(&master, GROUP, TOPIC, 0, 0)
        .await
        .unwrap();
    let sentence = "The consumer group billing is slower than its producers";
    let signals = Signals {
        consumed_percent: Some(50),
        ..signals(Reason::ConsumerFallingBehind, 1, sentence)
    };
    cluster.expect(signals, async || {}).await;
}

#[tokio::test]
async fn failing_consumer_raises_all_signals() {
    let cluster = Cluster::start(Mode::Single, false).await;
    cluster.create_group().await;
    let master = cluster.master().await;
    let fail = async || {
        let send = send_request(TOPIC, 0, 1, "", b"hello");
        let sent = cluster.admin.call(&master, send).await.unwrap();
        let id = sent.ext("msgId").unwrap();
        let offset = u64::from_str_radix(&id[id.len() - 16..], 16)
            .unwrap()
            .to_string();
        let fields = [("group", GROUP), ("offset", &offset), ("delayLevel", "-1")];
        let send_back = request(request_code::CONSUMER_SEND_MSG_BACK, &fields);
        cluster.admin.call(&master, send_back).await.unwrap();
    };
    let sentence = "The consumer group billing fails to consume messages.";
    cluster
        .expect(signals(Reason::ConsumerFailing, 1, sentence), fail)
        .await;
}

#[tokio::test]
async fn exhausted_quota_raises_all_signals() {
    let cluster = Cluster::start(Mode::Single, false).await;
    let limit = [("quota.messagesInPerSecond".to_owned(), "2".to_owned())];
    cluster.set_topic(limit.into()).await;
    let sentence = "The topic orders is at its quota of 2 messagesInPerSecond on broker-a.";
    cluster
        .expect(signals(Reason::QuotaExhausted, 1, sentence), async || {})
        .await;
}

#[tokio::test]
async fn failing_backup_raises_all_signals() {
    let cluster = Cluster::start(Mode::Single, true).await;
    let replace_bucket = async || {
        let bucket = cluster.directory.join("bucket");
        // Retry, because the backup sidecar may recreate the directory between the removal and the
        // write.
        eventually("a file instead of the bucket", async || {
            let _ = fs::remove_dir_all(&bucket);
            fs::write(&bucket, "")
        })
        .await;
    };
    let signals = signals(Reason::BackupFailing, 1, "of broker-a is not backed up");
    cluster.expect(signals, replace_bucket).await;
}

async fn raises_nothing_under_load(mode: Mode) {
    let cluster = Cluster::start(mode, mode == Mode::Single).await;
    cluster.create_group().await;
    let master = cluster.master().await;
    let before = cluster.scrape().await;
    let began = Instant::now();
    let quiet = eventually("a verdict of the console", async || {
        loop {
            // The console needs this much time to assess the consumer's pace.
            let is_judged = began.elapsed() > 2 * admin::MIN_PACE_WINDOW;
            let (_, health) = cluster.health("1s").await;
            assert_eq!(health["findings"], json!([]));
            let page = get(&cluster.console, "/").await.unwrap_or_default();
            assert!(!page.contains(r#"class="findings""#), "{page}");
            let scrapes = [&before, &cluster.scrape().await];
            assert_eq!(cluster.true_alerts(scrapes).await, BTreeSet::new());
            if is_judged {
                let (code, health) = cluster.health("25s").await;
                assert_eq!(code, 0, "{health}");
                break page.contains("no problem was found");
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    });
    tokio::select! {
        _ = cluster.load(&master, Some(100)) => {}
        () = quiet => {}
    }

    for name in cluster.processes.keys() {
        let log = fs::read_to_string(cluster.log_path(name)).unwrap();
        let warnings = log
            .lines()
            .filter(|line| line.contains("WARN") || line.contains("ERROR"));
        assert_eq!(Vec::from_iter(warnings), [""; 0], "{name}");
    }
}

#[tokio::test]
async fn healthy_single_master_with_backups_raises_no_signal() {
    raises_nothing_under_load(Mode::Single).await;
}

#[tokio::test]
async fn healthy_master_with_a_slave_raises_no_signal() {
    raises_nothing_under_load(Mode::Sync).await;
}

#[tokio::test]
async fn healthy_failover_group_raises_no_signal() {
    raises_nothing_under_load(Mode::Failover).await;
}

#[tokio::test]
async fn healthy_dledger_group_raises_no_signal() {
    raises_nothing_under_load(Mode::DLedger).await;
}
