//! Tables of topics and groups that are too large for one frame must still be transferred
//! completely.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::Path;

use broker::BrokerConfig;
use config::broker::BrokerRole;
use harness::{TIMEOUT, eventually, name_server, small_config, start_broker};
use protocol::body::{
    CreateTopicListRequestBody, SubscriptionGroupConfig, SubscriptionGroupList, TopicConfig,
    TopicConfigSerializeWrapper, TopicRouteData,
};
use protocol::{RemotingCommand, json, request_code};

use crate::ha::support::{level, points_at};
use crate::support::TestClient;

/// A topic count so large that the topics fit neither into one registration frame nor into two
/// pages of a topic list.
const MANY: usize = 12_001;

fn name(n: usize) -> String {
    format!("orders_service_{n:05}_state_changed_event")
}

/// Writes `topics.json` for a broker that is not running yet.
fn with_topics(store: &Path, count: usize) {
    let topics = (0..count).map(|n| (name(n), TopicConfig::new(name(n), 1, 6)));
    let wrapper = TopicConfigSerializeWrapper {
        topic_config_table: topics.collect(),
        ..TopicConfigSerializeWrapper::default()
    };
    std::fs::create_dir_all(store.join("config")).unwrap();
    let text = serde_json::to_string(&wrapper).unwrap();
    std::fs::write(store.join("config/topics.json"), text).unwrap();
}

fn in_cluster(store: &Path, name_server: &str) -> BrokerConfig {
    BrokerConfig {
        broker_name: "a".to_owned(),
        broker_ip1: "127.0.0.1".to_owned(),
        namesrv_addr: name_server.to_owned(),
        namesrv_resolve_interval_ms: 100,
        ..small_config(store)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_table_larger_than_a_frame_is_registered_and_stays_registered() {
    let dir = tempfile::tempdir().unwrap();
    with_topics(dir.path(), MANY);
    let server = name_server(dir.path()).await;
    let broker = start_broker(in_cluster(dir.path(), &server.address().to_string())).await;
    eventually("registered", async || {
        broker.state.node.registrar.state().ever_registered()
    })
    .await;
    let client = TestClient::of(&broker);
    let admin = harness::admin_client_on(client.client.clone(), server.address().to_string());
    let admin = admin.with_timeout(TIMEOUT);
    let known = admin.topic_list().await.unwrap().topic_list;
    assert_eq!(known.len(), broker.state.metadata.topics.table().len());
    assert!(known.contains(&name(0)) && known.contains(&name(MANY - 1)));

    // A new topic must have a route at once. The test then removes the write permission of all the
    // broker's topics, but only on the name server. Later registrations must not restore that
    // permission for unchanged topics, because a broker leaves its topics out of a registration if
    // its topic table has not changed.
    let made = TopicConfig::new("made-later", 3, 6);
    admin.create_topic(&client.address, &made).await.unwrap();
    let perm = |route: Option<TopicRouteData>| route.map(|r| r.queue_datas[0].perm);
    assert_eq!(
        perm(admin.topic_route("made-later").await.unwrap()),
        Some(6)
    );
    let wipe = RemotingCommand::request(request_code::WIPE_WRITE_PERM_OF_BROKER)
        .with_ext("brokerName", "a");
    admin
        .call(&server.address().to_string(), wipe)
        .await
        .unwrap();
    broker.state.node.registrar.register_all();
    broker
        .state
        .node
        .registrar
        .topics_changed(vec!["made-later".to_owned()]);
    eventually("told", async || broker.state.node.registrar.is_up_to_date()).await;
    assert_eq!(perm(admin.topic_route(&name(7)).await.unwrap()), Some(4));
    broker.shutdown().await;
    server.shutdown().await;
}

/// Reads a paged list as the Java clients and tools of RocketMQ 5.4 and 5.5 do. These clients stop
/// one row too early: they request no further page if exactly one row is still missing.
async fn as_java_reads(
    client: &TestClient,
    code: i32,
    fields: [&str; 3],
    table: &str,
) -> BTreeSet<String> {
    let [from, most, total] = fields;
    let mut names = BTreeSet::new();
    let mut version = String::new();
    loop {
        let ask = RemotingCommand::request(code)
            .with_ext(from, names.len().to_string())
            .with_ext(most, "2000")
            .with_ext("dataVersion", version);
        let response = client.call(ask).await;
        let body: serde_json::Value = json::from_slice(&response.body).unwrap();
        names.extend(body[table].as_object().unwrap().keys().cloned());
        version = body["dataVersion"].to_string();
        let total: usize = response.ext(total).unwrap().parse().unwrap();
        if names.len() + 1 >= total {
            return names;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn java_sees_the_last_topic_and_group_too() {
    let dir = tempfile::tempdir().unwrap();
    let own = {
        let broker = start_broker(small_config(&dir.path().join("empty"))).await;
        let own = (
            broker.state.metadata.topics.table().len(),
            broker.state.metadata.groups.wrapper(),
        );
        broker.shutdown().await;
        (own.0, own.1.subscription_group_table.len())
    };

    let store = dir.path().join("full");
    // Fill each table to two full pages plus one row.
    with_topics(&store, 4_001 - own.0);
    let groups: BTreeMap<String, serde_json::Value> = (0..4_001 - own.1)
        .map(|n| (name(n), serde_json::json!({ "groupName": name(n) })))
        .collect();
    let groups = serde_json::json!({ "subscriptionGroupTable": groups });
    std::fs::write(
        store.join("config/subscriptionGroup.json"),
        groups.to_string(),
    )
    .unwrap();

    let broker = start_broker(small_config(&store)).await;
    let client = TestClient::of(&broker);
    for (code, fields, table) in [
        (
            request_code::GET_ALL_TOPIC_CONFIG,
            ["topicSeq", "maxTopicNum", "totalTopicNum"],
            "topicConfigTable",
        ),
        (
            request_code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
            ["groupSeq", "maxGroupNum", "totalGroupNum"],
            "subscriptionGroupTable",
        ),
    ] {
        let seen = as_java_reads(&client, code, fields, table).await;
        assert_eq!(seen.len(), 4_001, "{table}");
    }

    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slave_copies_tables_larger_than_a_frame() {
    let dir = tempfile::tempdir().unwrap();
    with_topics(&dir.path().join("a"), MANY);
    let master = start_broker(small_config(&dir.path().join("a"))).await;
    for n in 0..MANY {
        // Commit so many offsets that they do not fit into one response to GET_ALL_CONSUMER_OFFSET
        // (43).
        for queue in 0..24 {
            master
                .state
                .metadata
                .offsets
                .commit("readers", &name(n), queue, 1_234_567_890_123);
        }
    }

    let slave = start_broker(BrokerConfig {
        broker_role: BrokerRole::Slave,
        broker_id: 1,
        slave_sync_interval_ms: 100,
        ..small_config(&dir.path().join("b"))
    })
    .await;
    points_at(&slave, &master);
    eventually("copied", async || {
        slave.state.metadata_sync.last_sync_ms() > 0
            && level(&master, &slave)
            && slave.state.state_log.attach()
    })
    .await;

    assert_eq!(
        slave.state.metadata.topics.rows().len(),
        master.state.metadata.topics.rows().len()
    );
    assert!(slave.state.metadata.topics.get(&name(MANY - 1)).is_some());
    for n in [0, MANY / 2, MANY - 1] {
        let offsets = slave.state.metadata.offsets.offsets("readers", &name(n));
        assert_eq!(offsets.map(|o| o.len()), Some(24), "{n}");
    }

    // A request with `offsetsAfter` gets the offsets in pages. They do not fit into one page, so
    // the response says where to continue.
    let client = TestClient::of(&master);
    let all = RemotingCommand::request(request_code::GET_ALL_CONSUMER_OFFSET)
        .with_ext("offsetsAfter", "");
    assert!(client.call(all).await.ext("offsetsAfter").is_some());

    slave.shutdown().await;
    master.shutdown().await;
}

#[test]
fn a_broker_says_why_it_is_not_registered() {
    let dir = tempfile::tempdir().unwrap();
    let port = harness::free_port();
    let conf = dir.path().join("broker.conf");
    let text = format!(
        "namesrvAddr=\"127.0.0.1:{port};10.0.0.1\"\nbindAddress=127.0.0.1\nbrokerIP1=127.0.0.1\nlistenPort=0\nhttpPort=0\nstorePathRootDir={}\n",
        dir.path().join("store").display()
    );
    std::fs::write(&conf, text).unwrap();
    let mut broker = std::process::Command::new(env!("CARGO_BIN_EXE_mqbroker"))
        .arg("-c")
        .arg(&conf)
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let said = BufReader::new(broker.stderr.take().unwrap()).lines();
    let refused = format!("name server 127.0.0.1:{port}: no connection");
    let mut wanted = vec![
        refused.as_str(),
        "name server 10.0.0.1 of namesrvAddr: no port",
    ];

    for line in said.map_while(Result::ok) {
        wanted.retain(|part| !line.contains(part));
        if wanted.is_empty() {
            break;
        }
    }

    broker.kill().unwrap();
    broker.wait().unwrap();
    assert!(wanted.is_empty(), "never said: {wanted:?}");
}

/// A server in its own process, so that its memory can be measured.
struct ServerProcess(std::process::Child);

impl ServerProcess {
    fn start(program: &Path, conf: &Path) -> Self {
        let mut command = std::process::Command::new(program);
        command.arg("-c").arg(conf).env_remove("NAMESRV_ADDR");
        command.stdout(std::process::Stdio::piped());
        command.stderr(std::process::Stdio::piped());
        Self(
            command
                .spawn()
                .unwrap_or_else(|error| panic!("{}: {error}; build it first", program.display())),
        )
    }

    fn resident_mib(&self) -> f64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let line = status.lines().find(|l| l.starts_with("VmRSS:")).unwrap();
        let kib = line.split_whitespace().nth(1).unwrap();
        kib.parse::<f64>().unwrap() / 1024.0
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Prints the figures for the table in docs/benchmarks.md. Run it with `cargo build --release -p
/// namesrv && cargo test --release -p broker --test it -- --ignored --nocapture figures`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "prints figures, and says something only with --release"]
async fn figures_of_a_hundred_thousand_topics() {
    let broker_program = Path::new(env!("CARGO_BIN_EXE_mqbroker"));
    let name_server_program = broker_program.with_file_name("mqnamesrv");
    let mut resident = Vec::new();
    for count in [10, 100_000] {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().display();
        with_topics(&dir.path().join("store"), count);
        let conf = dir.path().join("namesrv.conf");
        let text = format!(
            "bindAddress=127.0.0.1\nlistenPort=0\nhttpPort=0\nkvConfigPath={directory}/kv.json\n"
        );
        std::fs::write(&conf, text).unwrap();
        let mut server = ServerProcess::start(&name_server_program, &conf);
        let mut lines = BufReader::new(server.0.stdout.take().unwrap()).lines();
        let up = lines.find_map(|line| Some(line.unwrap().split_once("address ")?.1.to_owned()));
        let address = up.unwrap();
        let conf = dir.path().join("broker.conf");
        let text = format!(
            "brokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort=0\nhttpPort=0\nnamesrvAddr={address}\nstorePathRootDir={directory}/store\n"
        );
        std::fs::write(&conf, text).unwrap();

        let begun = std::time::Instant::now();
        let mut broker = ServerProcess::start(broker_program, &conf);
        let mut said = BufReader::new(broker.0.stderr.take().unwrap()).lines();
        said.find(|line| {
            line.as_ref()
                .unwrap()
                .contains("registered with the name server")
        })
        .unwrap()
        .unwrap();
        let registered = begun.elapsed();
        let admin = harness::admin_client(address);
        admin.cluster_info().await.unwrap();

        let begun = std::time::Instant::now();
        let route = admin.topic_route(&name(count - 1)).await.unwrap();
        let asked = begun.elapsed();
        assert!(route.is_some());
        let now = [broker.resident_mib(), server.resident_mib()];
        println!(
            "{count} topics: registered {registered:.2?} after the start; first route answer {asked:.2?}; resident: broker {:.0} MiB, name server {:.0} MiB",
            now[0], now[1]
        );
        resident.push(now);
    }

    println!(
        "more than with ten: broker {:.0} MiB, name server {:.0} MiB",
        resident[1][0] - resident[0][0],
        resident[1][1] - resident[0][1]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_admin_client_splits_lists_that_are_too_long_for_one_request() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let address = broker.state.node.listen_address().to_string();
    let admin = harness::admin_client("");

    // All entries but the last have the same name, which keeps the broker's work small.
    let names = || std::iter::repeat_n("first", 15_000).chain(["last"]);
    let topics = CreateTopicListRequestBody {
        topic_config_list: names().map(|name| TopicConfig::new(name, 1, 6)).collect(),
    };
    let groups = SubscriptionGroupList {
        group_config_list: names().map(SubscriptionGroupConfig::new).collect(),
    };
    for body in [json::to_string(&topics), json::to_string(&groups)] {
        assert!(json::parse_request(body.as_bytes()).is_err());
    }

    admin.create_topics(&address, &topics).await.unwrap();
    let created = admin.create_subscription_groups(&address, &groups).await;
    created.unwrap();
    assert!(broker.state.metadata.topics.get("last").is_some());
    assert!(broker.state.metadata.groups.find("last").is_some());
    broker.shutdown().await;
}
