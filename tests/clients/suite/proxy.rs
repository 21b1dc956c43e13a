//! Apache's proxy in cluster mode, in front of our broker.

use std::net::TcpStream;

use admin::OrderConfUpdateMode;
use harness::free_port;
use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig};

use crate::cluster::{CLUSTER_NAME, Cluster, block_on};
use crate::context::TestContext;
use crate::programs::{self, JAVA_CLIENT_CLASS};
use crate::settings::source_path;

/// The name of the proxy's package in `install.sh`. It is also the name of the test.
pub(crate) const PACKAGE: &str = "proxy-5.5.1";
const TOPIC: &str = "orders";

/// Checks that a consumer receives a message even if nobody has created its group. Both gRPC and
/// remoting are tested.
pub(crate) fn new_groups(cx: &TestContext) {
    let sandbox = &cx.sandbox;
    let mut cluster = Cluster::ours(sandbox);
    cluster.start([cluster.broker("broker-a", 0)]);
    block_on(cluster.admin.apply_topic(
        &[cluster.brokers[0].address.to_string()],
        &TopicConfig::new(TOPIC, 1, PERM_READ | PERM_WRITE),
        Some("+message.type=NORMAL"),
        OrderConfUpdateMode::Replace,
    ))
    .into_result()
    .unwrap();

    let ports = [free_port(), free_port()];
    let config = serde_json::json!({
        "rocketMQClusterName": CLUSTER_NAME,
        "namesrvAddr": cluster.name_server,
        "localServeAddr": "127.0.0.1",
        "remotingAccessAddr": "127.0.0.1",
        "grpcServerPort": ports[0],
        "remotingListenPort": ports[1],
    });
    let config = sandbox.write("conf/rmq-proxy.json", &config.to_string());
    let mut proxy = programs::apache_proxy(sandbox, PACKAGE);
    proxy.args(["-pm", "cluster", "-pc", &config]);
    sandbox.start_server("proxy", proxy);
    let [grpc, remoting] = ports.map(|port| format!("127.0.0.1:{port}"));
    for address in [&grpc, &remoting] {
        sandbox.wait_for("the proxy listens", || TcpStream::connect(address));
    }

    let mut python = programs::python_script("grpc-python", source_path("apache-proxy/main.py"));
    let python = sandbox.spawn("grpc", python.args([&grpc, TOPIC]));
    let mut java = programs::java_client(sandbox, "5.3.3");
    java.args([JAVA_CLIENT_CLASS, "receive", "--namesrv", &remoting]);
    let java = sandbox.spawn("remoting", java.args(["--topic", TOPIC]));
    cx.assert_passes(python);
    sandbox.output_of(java);
    cx.pass("remoting");
    // Kill the proxy, because its orderly shutdown is slow and not under test.
    sandbox.kill_server("proxy");
}
