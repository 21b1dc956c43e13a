//! Starts our servers and Apache's as processes, and sends requests to them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use admin::AdminClient;
use harness::jvm::{LOG_CONFIGS, NO_LOGGING, REFLECTION_OPTIONS, SERVER_OPTIONS};
use harness::{InFlightLoad, free_port, name_server_config};
use namesrv::{NameServer, NamesrvConfig};
use protocol::body::{ConsumerOffsetSerializeWrapper, SubscriptionGroupConfig};
use protocol::header::SendMessageRequestHeader;
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::client::RemotingClient;

pub(crate) const QUEUES: i32 = 4;
pub(crate) const TOPIC: &str = "Moved";
pub(crate) const GROUP: &str = "movers";
/// The delay level for delayed messages in the tests. Its delay is short enough to pass during a
/// scenario; see `messageDelayLevel` in [`MixedCluster::conf`].
pub(crate) const DELAY_LEVEL: i32 = 2;
/// How long a wait may last without progress. The wait fails only if no scenario has sent or
/// received a message for this long. The value is high because JVMs start slowly on a small
/// machine.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for one response from a busy server.
const ANSWER: Duration = Duration::from_secs(60);

const JVM: &[&str] = &[
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",
    "-Xms64m",
    "-Xmx384m",
];
/// A setting that makes Apache's 5.x broker rarely flush its timer wheel. Each flush compares 37
/// MiB byte by byte, so flushing at the default interval would use a third of a CPU core. With this
/// setting, the timer wheel on disk is stale when the broker stops. The same can happen without the
/// setting on a busy machine.
pub(crate) const RARE_TIMER_FLUSH: &str = "timerFlushIntervalMs=600000";

pub(crate) struct MixedCluster {
    pub(crate) name: String,
    pub(crate) jars: Arc<PathBuf>,
    /// The loopback address of this scenario's servers.
    pub(crate) host: String,
    pub(crate) directory: tempfile::TempDir,
    pub(crate) admin: AdminClient,
}

impl MixedCluster {
    pub(crate) fn new(name: &str, number: u32, jars: &Arc<PathBuf>) -> Self {
        let process = std::process::id();
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("conf")).unwrap();
        for file in LOG_CONFIGS {
            fs::write(directory.path().join("conf").join(file), NO_LOGGING).unwrap();
        }
        Self {
            name: name.to_owned(),
            jars: Arc::clone(jars),
            host: format!(
                "127.{}.{}.{}",
                50 + number,
                process / 250 % 250,
                process % 250 + 1
            ),
            directory,
            admin: AdminClient::new(RemotingClient::default(), "").with_timeout(ANSWER),
        }
    }

    pub(crate) async fn name_server(&self) -> NameServer {
        NameServer::start(NamesrvConfig {
            bind_address: self.host.clone(),
            ..name_server_config(self.directory.path())
        })
        .await
        .unwrap()
    }

    /// Writes a broker configuration file that is typical for users of Apache's broker. The text
    /// `more` is appended to the file.
    pub(crate) fn conf(
        &self,
        node: &str,
        group: &str,
        address: &str,
        names: &NameServer,
        more: &str,
    ) -> PathBuf {
        let (host, port) = address.rsplit_once(':').unwrap();
        let path = self.directory.path().join(format!("{node}.conf"));
        let store = self.directory.path().join(node);
        fs::write(
            &path,
            format!(
                "brokerClusterName=mixed\nbrokerName={group}\nbrokerIP1={host}\nlistenPort={port}\nnamesrvAddr={}\n\
                 storePathRootDir={}\nstorePathCommitLog={}\nmappedFileSizeCommitLog=1048576\nslaveReadEnable=true\n\
                 messageDelayLevel=1s 20s 30s\nhaHousekeepingInterval=20000\n{RARE_TIMER_FLUSH}\n{more}",
                names.address(),
                store.display(),
                store.join("commitlog").display(),
            ),
        )
        .unwrap();
        path
    }

    pub(crate) fn java(&self, version: &str) -> Command {
        let mut command = Command::new("java");
        command
            .args([REFLECTION_OPTIONS, SERVER_OPTIONS, JVM].concat())
            .arg(format!("-Duser.home={}", self.directory.path().display()))
            .arg(format!(
                "-Drocketmq.home.dir={}",
                self.directory.path().display()
            ))
            .arg(format!(
                "-Drmq.logback.configurationFile={}/conf/logback_broker.xml",
                self.directory.path().display()
            ))
            .arg("-cp")
            .arg(format!("{}/{version}/lib/*", self.jars.display()));
        command
    }

    pub(crate) fn start_java(&self, version: &str, conf: &Path) -> ServerProcess {
        self.start_class(version, "org.apache.rocketmq.broker.BrokerStartup", conf)
    }

    pub(crate) fn start_java_name_server(&self, version: &str, conf: &Path) -> ServerProcess {
        self.start_class(version, "org.apache.rocketmq.namesrv.NamesrvStartup", conf)
    }

    fn start_class(&self, version: &str, class: &str, conf: &Path) -> ServerProcess {
        let mut command = self.java(&format!("servers-{version}"));
        command.arg(class).arg("-c").arg(conf);
        ServerProcess::start(command, conf)
    }

    pub(crate) fn start_ours(&self, conf: &Path) -> ServerProcess {
        let mut command = Command::new(mqbroker());
        command.arg("-c").arg(conf).env_remove("NAMESRV_ADDR");
        ServerProcess::start(command, conf)
    }

    /// Returns an address for one of Apache's servers. Apache's servers may listen on all local IP
    /// addresses, so the chosen port and its neighbouring ports must be free on every local IP
    /// address.
    pub(crate) fn java_address(&self) -> String {
        format!("127.0.0.1:{}", free_port())
    }

    pub(crate) fn our_address(&self, port: u16) -> String {
        format!("{}:{port}", self.host)
    }

    /// Returns configuration lines with the keys that only our broker reads.
    pub(crate) fn only_ours(&self) -> String {
        format!("bindAddress={}\nhttpPort=0\n", self.host)
    }
}

pub(crate) fn mqbroker() -> PathBuf {
    match std::env::var_os("ROCKETCLUSTER_BIN") {
        Some(directory) => PathBuf::from(directory).join("mqbroker"),
        None => PathBuf::from(env!("CARGO_BIN_EXE_mqbroker")),
    }
}

/// Runs `rocketctl store` for the broker whose configuration file is `conf`. Returns the command's
/// output, or its error message.
pub(crate) fn store_command(args: &[&str], conf: &Path) -> Result<String, String> {
    let mut command = Command::new(mqbroker().with_file_name("rocketctl"));
    let output = command.arg("store").args(args).arg("-c").arg(conf).output();
    let output = output.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap().trim().to_owned();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

/// Runs `rocketctl store compare` to check whether a stopped broker may replace another broker as
/// master. `conf` is the configuration file of the stopped broker, and `other` is that of the
/// broker to be replaced.
pub(crate) fn compare_stores(conf: &Path, other: &Path) -> Result<String, String> {
    let end = store_command(&["inspect"], other)?;
    store_command(&["compare", "--other", &end], conf)
}

/// Waits until the new master serves every acknowledged message of `load`.
pub(crate) async fn verify(load: &InFlightLoad, master: &str) {
    harness::eventually("all that was acknowledged", async || {
        load.verify(master).await
    })
    .await;
}

/// The process of a server. It is killed when the scenario ends.
pub(crate) struct ServerProcess(Child);

impl ServerProcess {
    fn start(mut command: Command, conf: &Path) -> Self {
        let log = File::create(conf.with_extension("log")).unwrap();
        Self(
            command
                .stdin(Stdio::null())
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .unwrap(),
        )
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    /// Blocks until the process has ended.
    pub(crate) fn wait(mut self) {
        self.0.wait().unwrap();
    }

    /// Stops the process gracefully and waits for it to exit.
    pub(crate) async fn stop(mut self) {
        let id = rustix::process::Pid::from_raw(i32::try_from(self.0.id()).unwrap()).unwrap();
        rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
        until("the server ended", async || {
            self.0.try_wait().unwrap().is_some()
        })
        .await;
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for MixedCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("logs and stores are in {}", self.directory.path().display());
        }
    }
}

static LAST_MOVE: Mutex<Option<Instant>> = Mutex::new(None);

fn moved() {
    *LAST_MOVE.lock().unwrap() = Some(Instant::now());
}

pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !condition().await {
        let moved = LAST_MOVE.lock().unwrap().unwrap_or(began).max(began);
        assert!(moved.elapsed() < TIMEOUT, "never: {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

pub(crate) fn send(topic: &str, queue: i32, body: &str, properties: &str) -> RemotingCommand {
    RemotingCommand::request(request_code::SEND_MESSAGE)
        .with_header(&SendMessageRequestHeader {
            producer_group: "producers".into(),
            topic: topic.into(),
            default_topic: "TBW102".into(),
            default_topic_queue_nums: QUEUES,
            queue_id: queue,
            properties: Some(properties.into()),
            ..SendMessageRequestHeader::default()
        })
        .with_body(body.as_bytes().to_vec())
}

impl MixedCluster {
    /// Sends a message, and retries until the broker accepts it. Retries are needed because a
    /// broker begins to serve before its topics exist.
    pub(crate) async fn sent(&self, address: &str, queue: i32, body: &str, properties: &str) {
        until(&format!("{body} taken by {address}"), async || {
            let response = self
                .admin
                .invoke(address, send(TOPIC, queue, body, properties));
            response
                .await
                .is_ok_and(|a| a.code == response_code::SUCCESS)
        })
        .await;
        moved();
    }

    /// Fills several log files with messages, and creates a delayed message, a group with offsets,
    /// and an empty topic.
    pub(crate) async fn fill(&self, address: &str, name: &str, count: i32) {
        let topic = protocol::body::TopicConfig::new(TOPIC, QUEUES, 6);
        let empty = protocol::body::TopicConfig::new(format!("Empty{name}"), 3, 6);
        for topic in [topic, empty] {
            until("a topic", async || {
                self.admin.create_topic(address, &topic).await.is_ok()
            })
            .await;
        }

        let group = SubscriptionGroupConfig {
            retry_max_times: 7,
            ..SubscriptionGroupConfig::new(GROUP)
        };
        self.admin
            .create_subscription_group(address, &group)
            .await
            .unwrap();

        for n in 0..count {
            let body = format!("{name}-{n}-{}", "x".repeat(2_000));
            let properties = format!("KEYS\u{1}{name}{n}\u{2}TAGS\u{1}a\u{2}");
            self.sent(address, n % QUEUES, &body, &properties).await;
        }

        let delayed = format!("DELAY\u{1}{DELAY_LEVEL}\u{2}");
        self.sent(address, 0, &format!("{name}-delayed"), &delayed)
            .await;
        for queue in 0..QUEUES {
            let offset = i64::from(queue) + 3;
            self.admin
                .update_consumer_offset(address, GROUP, TOPIC, queue, offset)
                .await
                .unwrap();
        }
    }

    /// A load with every kind of message that this version of Apache's broker supports.
    pub(crate) fn in_flight_load(&self, version: &str) -> InFlightLoad {
        InFlightLoad::new(self.admin.clone(), TOPIC, version.starts_with('5'))
    }

    pub(crate) async fn end_of_log(&self, address: &str) -> Option<i64> {
        let info = self.admin.broker_runtime_info(address).await.ok()?;
        info.commit_log_max_offset
    }

    /// Returns every message of the test topic, keyed by queue id and offset. Each value holds the
    /// message's body, and a text with its properties and its position in the log.
    pub(crate) async fn messages(&self, address: &str) -> BTreeMap<(i32, i64), (String, String)> {
        let mut found = BTreeMap::new();
        for queue in 0..QUEUES {
            let max = self.admin.max_offset(address, TOPIC, queue).await.unwrap();
            let mut offset = self.admin.min_offset(address, TOPIC, queue).await.unwrap();
            let mut began = Instant::now();
            while offset < max {
                assert!(
                    began.elapsed() < TIMEOUT,
                    "queue {queue} of {address} at {offset} of {max}"
                );
                let before = offset;
                let (messages, header) = self
                    .admin
                    .pull(address, TOPIC, queue, offset, 32)
                    .await
                    .unwrap();

                offset = header.next_begin_offset;
                if offset > before {
                    began = Instant::now();
                    moved();
                }
                for m in messages {
                    let rest = format!("{:?}", (&m.properties, m.physical_offset, m.store_host));
                    let body = String::from_utf8(m.body).unwrap();
                    found.insert((queue, m.queue_offset), (body, rest));
                }
            }
        }

        found
    }

    async fn offsets(&self, address: &str) -> BTreeMap<String, BTreeMap<i32, i64>> {
        let request = RemotingCommand::request(request_code::GET_ALL_CONSUMER_OFFSET);
        let response = self.admin.call(address, request).await.unwrap();
        let wrapper: ConsumerOffsetSerializeWrapper = json::from_slice(&response.body).unwrap();
        let ours = format!("@{GROUP}");
        let mut table = wrapper.offset_table;
        table.retain(|key, _| key.ends_with(&ours));
        table
    }

    /// Checks that a slave has all of its master's data: the whole log, messages, offsets, topics
    /// and groups.
    pub(crate) async fn same(&self, master: &str, slave: &str) -> usize {
        until(&format!("{slave} has all of {master}'s log"), async || {
            let ends = (self.end_of_log(master).await, self.end_of_log(slave).await);
            ends.0.is_some() && ends.0 == ends.1
        })
        .await;

        // The slave builds its consume queues shortly after it has received the log, so wait for
        // them.
        until("its queues", async || {
            for queue in 0..QUEUES {
                let one = self.admin.max_offset(master, TOPIC, queue).await;
                let other = self.admin.max_offset(slave, TOPIC, queue).await;
                if !matches!((one, other), (Ok(one), Ok(other)) if one == other) {
                    return false;
                }
            }
            true
        })
        .await;

        until("its topics and groups", async || {
            let (Ok(one), Ok(other)) = (
                self.admin.topic_configs(master).await,
                self.admin.topic_configs(slave).await,
            ) else {
                return false;
            };
            let (Ok(groups), Ok(copies)) = (
                self.admin.subscription_groups(master).await,
                self.admin.subscription_groups(slave).await,
            ) else {
                return false;
            };
            let other = other.topic_config_table;
            let copies = copies.subscription_group_table;

            // Compare only the topics that the test has created. The other topics differ between
            // Apache's broker and ours.
            one.topic_config_table
                .iter()
                .filter(|(name, _)| *name == TOPIC || name.starts_with("Empty"))
                .all(|(name, topic)| other.get(name) == Some(topic))
                && other.contains_key(TOPIC)
                && groups
                    .subscription_group_table
                    .get(GROUP)
                    .map(|g| g.retry_max_times)
                    == copies.get(GROUP).map(|g| g.retry_max_times)
        })
        .await;

        until("its offsets", async || {
            let one = self.offsets(master).await;
            let other = self.offsets(slave).await;
            !one.is_empty() && one == other
        })
        .await;
        let one = self.messages(master).await;
        let other = self.messages(slave).await;
        assert_eq!(one.len(), other.len(), "messages");
        for (at, message) in &one {
            assert_eq!(other.get(at), Some(message), "{at:?}");
        }
        one.len()
    }
}
