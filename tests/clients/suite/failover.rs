//! Tests of clients that keep running while their brokers are killed.

use std::process::Command;
use std::thread;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::context::TestContext;
use crate::{migration, programs, scenarios};

const DLEDGER_GROUP: &str = "broker-d";
/// The file that tells a client that the broker has been killed. The client prints `half` when it
/// has done half of its work, and then waits for this file.
const KILLED_FILE: &str = "killed";
/// A killed member of a dledger group is down for at most this long.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);

/// Runs three scenarios. First, remoting clients use a dledger group. Second, that group loses its
/// master. Third, one of our dledger groups takes over from an Apache DLedger group.
pub(crate) fn dledger(cx: &TestContext) {
    let sandbox = &cx.sandbox;
    let mut cluster = Cluster::ours(sandbox);
    cluster.start_dledger_group(DLEDGER_GROUP);

    let go = sandbox.spawn("go", &mut cluster.go_client());
    let options = ["-Drocketcluster.elected=true"];
    let mut java = cluster.java_client(sandbox, "5.3.3", &options, "scenarios");
    cx.run_client(java.args(["--only", scenarios::selected(), "--suffix", "d533"]));
    cx.assert_passes(go);

    let pids: Vec<_> = cluster
        .brokers
        .iter()
        .map(|member| {
            format!(
                "{}={}",
                member.address,
                sandbox.server_pid(&member.process_name)
            )
        })
        .collect();
    let mut java = cluster.java_client(sandbox, "4.9.8", &[], "failover");
    java.args(["--name", DLEDGER_GROUP, "--pids", &pids.join(",")]);
    let mut client = sandbox.spawn("failover", &mut java);
    // The client kills the master. Restart the killed broker, as Kubernetes would.
    while client.exit_status().is_none() {
        thread::sleep(RESTART_INTERVAL);
        for member in &cluster.brokers {
            sandbox.restart_server_if_exited(&member.process_name);
        }
    }
    cx.assert_passes(client);

    migration::from_apache_dledger(cx, &cluster);
}

/// The gRPC client for Java sends and receives 10,000 messages while its broker restarts.
pub(crate) fn grpc_restart(cx: &TestContext) {
    let cluster = single_master(cx);
    let broker = &cluster.brokers[0];
    let mut client = programs::grpc_java(&cx.sandbox, &[&killed_option(cx)]);
    run_with_fault(cx, client.arg(broker.endpoint()), || {
        cx.sandbox.kill_and_restart_server(&broker.process_name);
    });
}

/// Like [`grpc_restart`], but a dledger group loses its master permanently.
pub(crate) fn grpc_election(cx: &TestContext) {
    let mut cluster = Cluster::ours(&cx.sandbox);
    cluster.start_dledger_group(DLEDGER_GROUP);
    let master = cluster.wait_for_master(DLEDGER_GROUP);
    let followers = cluster
        .endpoints()
        .filter(|endpoint| *endpoint != master.endpoint());
    let mut client = programs::grpc_java(&cx.sandbox, &[&killed_option(cx)]);
    run_with_fault(cx, client.arg(master.endpoint()).args(followers), || {
        cx.sandbox.kill_server(&master.process_name);
    });
}

/// Runs the lite consumers of four programming languages against a single master and a dledger
/// group. The master of the dledger group is killed and restarted halfway.
pub(crate) fn lite_consumers(cx: &TestContext) {
    let mut cluster = single_master(cx);
    cluster.start_dledger_group(DLEDGER_GROUP);
    let master = cluster.wait_for_master(DLEDGER_GROUP);
    let mut client = programs::grpc_agents("lite");
    client.args([
        cluster.brokers[0].endpoint(),
        master.endpoint(),
        cx.sandbox.path(KILLED_FILE),
    ]);
    run_with_fault(cx, &mut client, || {
        cx.sandbox.kill_and_restart_server(&master.process_name);
    });
}

/// Two masters restart between two runs of a job of rocketmq-streams.
pub(crate) fn streams(cx: &TestContext, package: &str) {
    let mut cluster = Cluster::ours(&cx.sandbox);
    cluster
        .start(["broker-a", "broker-b"].map(|name| cluster.broker(name, 0).with_client_features()));
    let mut client = programs::framework(&cx.sandbox, package, &[&killed_option(cx)]);
    client.arg(&cluster.name_server).args(cluster.endpoints());
    run_with_fault(cx, &mut client, || {
        for broker in &cluster.brokers {
            cx.sandbox.kill_and_restart_server(&broker.process_name);
        }
    });
}

fn single_master(cx: &TestContext) -> Cluster {
    let mut cluster = Cluster::ours(&cx.sandbox);
    let broker = cluster.broker("broker-a", 0).with_client_features();
    cluster.start([broker.with_grpc()]);
    cluster
}

fn killed_option(cx: &TestContext) -> String {
    format!("-Drocketcluster.killed={}", cx.sandbox.path(KILLED_FILE))
}

/// Injects the fault when the client has done half of its work.
fn run_with_fault(cx: &TestContext, client: &mut Command, fault: impl FnOnce()) {
    let mut client = cx.sandbox.spawn("client", client);
    cx.sandbox.wait_for_line(&mut client, "half");
    fault();
    cx.sandbox.write(KILLED_FILE, "");
    cx.assert_passes(client);
}
