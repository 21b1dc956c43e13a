//! Clients and frameworks that run their scenarios on the shared cluster.

use std::process::Command;

use crate::cluster::{Cluster, block_on};
use crate::context::TestContext;
use crate::programs;
use crate::settings::{Implementation, SETTINGS};

const BINARY_HEADER_SCENARIOS: &str =
    "sync,async,batch,pull,tags,delay-levels,query-by-id-and-key,offset-search,refusals";

/// The scenarios that are also run in a namespace. They are the scenarios in which the client reads
/// the names of topics or groups from the broker's responses.
const NAMESPACE_SCENARIOS: &str = "retry-to-dlq,ordered,transactions,pop,lite-pull,light-queues,request-reply,batch,query-by-id-and-key";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeouts {
    /// Runs all scenarios, with timeouts that are long enough for a busy machine.
    Long,
    /// Runs one scenario, with the client's default timeouts.
    Default,
}

/// The value of the `only` option, which selects the scenarios that the Java and Go clients run. An
/// empty value selects all scenarios.
pub(crate) fn selected() -> &'static str {
    SETTINGS.scenarios.as_deref().unwrap_or("")
}

pub(crate) fn client(cx: &TestContext, package: &str, timeouts: Timeouts) {
    let cluster = cx.shared_cluster();
    let (only, suffix) = match timeouts {
        Timeouts::Long => (selected(), "j"),
        Timeouts::Default => ("sync", "jd"),
    };
    let run = |command: &mut Command| {
        if timeouts == Timeouts::Default {
            command.env("DEFAULT_TIMEOUTS", "yes");
        }
        cx.run_client(command);
    };

    match package {
        "go" => run(cluster.go_client().args(["-only", only])),
        "python" => run(programs::python(package).args(["--namesrv", &cluster.name_server])),
        "node" => run(programs::node(package).arg(&cluster.name_server)),
        "grpc-java" => run(programs::grpc_java(&cx.sandbox, &[]).args(cluster.endpoints())),
        "grpc-go" => run(programs::go(package).args(cluster.endpoints())),
        "grpc-python" => run(programs::python(package).args(cluster.endpoints())),
        "grpc-node" => run(programs::node(package).args(cluster.endpoints())),
        "grpc-rust" => run(programs::grpc_rust().args(cluster.endpoints())),
        _ => {
            let version = package.strip_prefix("java-").expect("an unknown client");
            run(java(cx, version, &[], suffix).args(["--only", only]));
        }
    }
}

pub(crate) fn binary_headers(cx: &TestContext, version: &str) {
    let only = SETTINGS
        .scenarios
        .as_deref()
        .unwrap_or(BINARY_HEADER_SCENARIOS);
    let options = ["-Drocketmq.serialize.type=ROCKETMQ"];
    cx.run_client(java(cx, version, &options, "b").args(["--only", only]));
}

/// Checks that Java's remoting client and Python's gRPC client pass their scenarios when they use a
/// namespace. The clients must create nothing outside that namespace.
pub(crate) fn namespaces(cx: &TestContext) {
    let ours = Implementation::Ours;
    let key = "enableNamespaceV2";
    let keys = format!("{key}=true\n");
    let mut cluster = Cluster::with_name_server_keys(&cx.sandbox, ours, ours, &keys);
    cluster.start(["broker-a", "broker-b"].map(|name| {
        let broker = cluster.broker(name, 0).with_client_features();
        broker.with_light_queues().with_grpc().set(key, true)
    }));
    let only = SETTINGS.scenarios.as_deref().unwrap_or(NAMESPACE_SCENARIOS);
    let mut java = cluster.java_client(&cx.sandbox, "5.3.3", &[], "scenarios");
    java.args(["--only", only]);
    let mut python = programs::python("grpc-python");
    python.args(cluster.endpoints());

    let clients = [("java", java), ("python", python)].map(|(name, mut command)| {
        cx.sandbox
            .spawn(name, command.env("CLIENT_NAMESPACE", "prod"))
    });
    for client in clients {
        cx.assert_passes(client);
    }

    let topics = block_on(cluster.admin.topic_list()).unwrap().topic_list;
    let has = |prefix: &str| topics.iter().any(|topic| topic.starts_with(prefix));
    assert!(has("prod%T_") && has("%RETRY%prod%G_"), "{topics:?}");
    assert!(
        !["T_", "%RETRY%G_", "%DLQ%G_"].into_iter().any(has),
        "{topics:?}"
    );
}

/// Returns the command that runs the Java scenarios. The names of their topics and groups include
/// `suffix` and `version`, so that they do not collide with those of other tests.
fn java(cx: &TestContext, version: &str, jvm_options: &[&str], suffix: &str) -> Command {
    let cluster = cx.shared_cluster();
    let mut command = cluster.java_client(&cx.sandbox, version, jvm_options, "scenarios");
    command.args(["--suffix", &format!("{suffix}{}", version.replace('.', ""))]);
    command
}

pub(crate) fn framework(cx: &TestContext, package: &str) {
    let cluster = cx.shared_cluster();
    let mut command = programs::framework(&cx.sandbox, package, &[]);
    cx.run_client(command.arg(&cluster.name_server).args(cluster.endpoints()));
}

/// Checks that the gRPC producers in four languages all choose the same queue for a given message
/// group.
pub(crate) fn message_groups(cx: &TestContext) {
    cx.run_client(programs::grpc_agents("fifo").args(cx.shared_cluster().endpoints()));
}

/// Checks that the gRPC push consumers recover after their message listener has failed for ten
/// seconds. The test covers normal and ordered consumer groups.
pub(crate) fn retries(cx: &TestContext) {
    cx.run_client(programs::grpc_agents("retries").args(cx.shared_cluster().endpoints()));
}
