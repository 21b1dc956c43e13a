//! The programs in `examples/clients`, which `docs/clients.md` shows with their output.

use std::fs;
use std::process::Command;

use regex::Regex;

use crate::benchmark::create_topic;
use crate::cluster::{Cluster, block_on};
use crate::context::TestContext;
use crate::programs;
use crate::settings::repository_path;

const PAGE: &str = "docs/clients.md";

pub(crate) fn java(cx: &TestContext) {
    let version = "5.3.3";
    assert!(read("examples/clients/java/pom.xml").contains(&format!(">{version}<")));
    let cluster = cluster(cx);
    let mut command = programs::java_client(&cx.sandbox, version);
    command.arg(repository_path("examples/clients/java/Orders.java"));
    run(cx, command.arg(&cluster.name_server), "Java");
}

pub(crate) fn go(cx: &TestContext) {
    let version = version_after("golang/v5 ", "tests/clients/grpc-go/go.mod");
    assert_eq!(version_after("golang/v5@", PAGE), version);
    let endpoint = grpc_endpoint(&cluster(cx));
    run(cx, programs::go("example-go").arg(endpoint), "Go");
}

pub(crate) fn python(cx: &TestContext) {
    let version = |file| version_after("rocketmq-python-client==", file);
    assert_eq!(version(PAGE), version("tests/clients/install.sh"));
    let script = repository_path("examples/clients/python/orders.py");
    let mut command = programs::python_script("grpc-python", script);
    run(cx, command.arg(grpc_endpoint(&cluster(cx))), "Python");
}

/// Starts a cluster with one broker that has the topic of the examples.
fn cluster(cx: &TestContext) -> Cluster {
    let mut cluster = Cluster::ours(&cx.sandbox);
    cluster.start([cluster.broker("broker-0", 0).with_grpc()]);
    block_on(create_topic(&cluster, "orders"));
    cluster
}

fn grpc_endpoint(cluster: &Cluster) -> String {
    let broker = &cluster.brokers[0];
    let endpoint = broker.endpoint();
    let (_, port) = endpoint.rsplit_once(':').unwrap();
    format!("{}:{port}", broker.address.ip())
}

/// Runs a program, and compares its output with the expected output in `section` of
/// `docs/clients.md`. Messages of different queues may arrive in any order.
fn run(cx: &TestContext, command: &mut Command, section: &str) {
    let output = cx.sandbox.output_of(cx.sandbox.spawn("client", command));
    let mut printed = Vec::from_iter(output.lines());
    printed.sort_unstable();

    let page = read(PAGE);
    let (_, section) = page.split_once(&format!("\n## {section}\n")).unwrap();
    let block = section
        .lines()
        .skip_while(|line| *line != "```text")
        .skip(1);
    let mut shown = Vec::from_iter(block.take_while(|line| *line != "```"));
    shown.sort_unstable();
    assert!(!shown.is_empty(), "{PAGE} shows no output");
    assert_eq!(printed, shown);
}

fn version_after(prefix: &str, file: &str) -> String {
    let version = Regex::new(&format!("{prefix}v?([0-9.]+)")).unwrap();
    version.captures(&read(file)).expect(file)[1].to_owned()
}

fn read(file: &str) -> String {
    fs::read_to_string(repository_path(file)).unwrap()
}
