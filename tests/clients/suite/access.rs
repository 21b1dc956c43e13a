//! Brokers with access control: `plain_acl.yml` and TLS, and the users of 5.3.

use regex::Regex;
use serde_json::json;

use crate::cluster::Cluster;
use crate::context::TestContext;
use crate::programs::{self, JAVA_CLIENT_CLASS};

const ACCESS_KEY: &str = "administrator";
const SECRET_KEY: &str = "a-long-secret";
const PLAIN_ACL_SCENARIOS: &str = "sync,async,oneway,batch,tags,ordered";

/// The mqadmin commands for accounts, each with a pattern for its output. Only version 4.9 has
/// these commands.
const ACCOUNT_COMMANDS: &[(&str, &str)] = &[
    (
        "updateAclConfig -a newcomer -s secret-of-it -i PUB -t own=SUB",
        "create or update plain access config to .* success",
    ),
    ("clusterAclConfigVersion", "plain_acl.yml .* 1 "),
    (
        "updateGlobalWhiteAddr -g 10.10.103.*",
        "update global white remote addresses to .* success",
    ),
    (
        "deleteAccessConfig -a newcomer",
        "delete plain access config account .* success",
    ),
];

/// The commands for users, and patterns for their output. `<a>` and `<b>` are the masters.
const USER_COMMANDS: &[(&str, &str)] = &[
    (
        "createUser -c clients -u newcomer -p secret-of-it",
        "(create user to .* success.*){3}",
    ),
    (
        "updateUser -b <a> -u newcomer -s disable",
        "update user to <a> success",
    ),
    (
        "getUser -b <a> -u newcomer",
        "newcomer secret-of-it Normal disable",
    ),
    (
        "copyUser -f <a> -t <b> -u newcomer",
        "copy user of newcomer .* success",
    ),
    ("listUser -b <b> -f new", "newcomer secret-of-it Normal"),
    (
        "createAcl -c clients -s User:newcomer -r Topic:orders*,Group:g -a Pub,Sub -d Allow \
         -i 10.0.0.0/8",
        "(create acl to .* success.*){3}",
    ),
    (
        "updateAcl -b <a> -s User:newcomer -r Group:g -a Sub -d Deny",
        "update acl to <a> success",
    ),
    (
        "getAcl -b <a> -s User:newcomer",
        r"User:newcomer Custom Topic:orders\* \[Pub, Sub\] \[10.0.0.0/8\] Allow",
    ),
    (
        "copyAcl -f <a> -t <b> -s User:newcomer",
        "copy acl of User:newcomer .* success",
    ),
    (
        "listAcl -b <b> -s newcomer -r Group",
        r"User:newcomer Custom Group:g \[Sub\] null Deny",
    ),
    (
        "deleteAcl -c clients -s User:newcomer -r Group:g",
        "(delete acl to .* success.*){3}",
    ),
    (
        "deleteUser -c clients -u newcomer",
        "(delete user to .* success.*){3}",
    ),
];

/// Tests `plain_acl.yml` with a broker that rejects connections without TLS.
pub(crate) fn plain_acl_with_tls(cx: &TestContext, version: &str) {
    let cluster = plain_acl_cluster(cx, "enforcing");
    let tls = ["-Dtls.enable=true"];
    run_signed_scenarios(cx, &cluster, version, &tls, PLAIN_ACL_SCENARIOS);
    if version.starts_with("4.") {
        let broker = cluster.brokers[0].address;
        let commands = ACCOUNT_COMMANDS
            .iter()
            .map(|(command, _)| format!("{command} -b {broker}"));
        let warm_up = format!("clusterAclConfigVersion -b {broker}");
        let outputs = run_mqadmin(cx, version, &tls, warm_up, commands);
        for ((command, pattern), output) in ACCOUNT_COMMANDS.iter().zip(outputs) {
            assert_output(cx, command, &output, pattern);
        }
    }
}

/// Tests `plain_acl.yml` with the Go client 2.1.2. That client does not support TLS, so the test
/// runs without it.
pub(crate) fn plain_acl_with_go(cx: &TestContext) {
    cx.run_client(
        plain_acl_cluster(cx, "permissive")
            .go_client()
            .args(["-only", PLAIN_ACL_SCENARIOS])
            .args(["-access-key", ACCESS_KEY, "-secret-key", SECRET_KEY]),
    );
}

pub(crate) fn users(cx: &TestContext) {
    let credentials = json!({"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY});
    let mut cluster = Cluster::ours(&cx.sandbox);
    cluster.start(cluster.two_masters_and_a_slave().map(|broker| {
        broker
            .with_client_features()
            .set("authenticationEnabled", true)
            .set("authorizationEnabled", true)
            .set("innerClientAuthenticationCredentials", &credentials)
    }));
    run_signed_scenarios(cx, &cluster, "5.3.3", &[], "sync,batch,tags");

    let [a, b] =
        ["broker-a", "broker-b"].map(|name| cluster.wait_for_master(name).address.to_string());
    let expand = |text: &str| text.replace("<a>", &a).replace("<b>", &b);
    let commands = USER_COMMANDS
        .iter()
        .map(|(command, _)| format!("{} -n {}", expand(command), cluster.name_server));
    let warm_up = format!("listUser -b {a} -n {}", cluster.name_server);
    let outputs = run_mqadmin(cx, "5.3.3", &[], warm_up, commands);
    for ((command, pattern), output) in USER_COMMANDS.iter().zip(outputs) {
        let words: Vec<_> = output.split_whitespace().collect();
        assert_output(cx, command, &words.join(" "), &expand(pattern));
    }
}

fn plain_acl_cluster(cx: &TestContext, tls_mode: &str) -> Cluster {
    let accounts =
        format!("accounts:\n- accessKey: {ACCESS_KEY}\n  secretKey: {SECRET_KEY}\n  admin: true\n");
    cx.sandbox.write("conf/plain_acl.yml", &accounts);
    let tls = format!("tls.server.mode={tls_mode}\n");
    let mut cluster = Cluster::ours(&cx.sandbox);
    let broker = cluster
        .broker("broker-a", 0)
        .with_client_features()
        .set("aclEnable", true)
        .set(
            "tlsConfigFile",
            cx.sandbox.write("conf/tls.properties", &tls),
        );
    cluster.start([broker]);
    cluster
}

fn run_signed_scenarios(
    cx: &TestContext,
    cluster: &Cluster,
    version: &str,
    jvm_options: &[&str],
    scenarios: &str,
) {
    let access_key = format!("-Drocketcluster.accessKey={ACCESS_KEY}");
    let secret_key = format!("-Drocketcluster.secretKey={SECRET_KEY}");
    let options = [jvm_options, &[&access_key, &secret_key]].concat();
    let mut command = cluster.java_client(&cx.sandbox, version, &options, "scenarios");
    cx.run_client(command.args(["--only", scenarios]));
}

/// Runs commands of Apache's tool as the administrator, and returns the output of each.
///
/// On a busy machine, loading the tool's Java classes can take longer than its fixed timeout of 5
/// s. So the read-only command `warm_up` runs first, only to load the classes. That command is
/// allowed to time out.
fn run_mqadmin(
    cx: &TestContext,
    version: &str,
    jvm_options: &[&str],
    warm_up: String,
    commands: impl Iterator<Item = String>,
) -> Vec<String> {
    let sandbox = &cx.sandbox;
    let commands: Vec<_> = commands.collect();
    sandbox.write(
        "conf/tools.yml",
        &format!("accessKey: {ACCESS_KEY}\nsecretKey: {SECRET_KEY}\n"),
    );
    let mut tool = programs::java_client(sandbox, version);

    tool.args(jvm_options)
        .arg(programs::rocketmq_home(sandbox))
        .args([JAVA_CLIENT_CLASS, "commands", "--file"])
        .arg(sandbox.write(
            "commands.txt",
            &format!("{warm_up}\n{}", commands.join("\n")),
        ));
    let transcript = sandbox.output_of(sandbox.spawn("mqadmin", &mut tool));
    let prompt = Regex::new(r"(?m)^\$ .*").unwrap();
    let mut outputs: Vec<_> = prompt
        .split(&transcript)
        .skip(1)
        .map(str::to_owned)
        .collect();
    let first = outputs.remove(0);
    let timeout = Regex::new("Remoting(Timeout|TooMuchRequest)Exception").unwrap();
    assert!(
        !first.contains("Exception") || timeout.is_match(&first),
        "{first}"
    );
    assert_eq!(outputs.len(), commands.len(), "{transcript}");
    outputs
}

fn assert_output(cx: &TestContext, command: &str, output: &str, pattern: &str) {
    assert!(
        Regex::new(pattern).unwrap().is_match(output),
        "{command} did not print {pattern:?}:\n{output}"
    );
    cx.pass(command);
}
