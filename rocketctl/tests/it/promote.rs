//! Tests switchovers that a user requests with `rocketctl promote`, `kubectl rocket promote` or
//! mqadmin.

use k8s_openapi::ByteString;
use operator_core::build::{BROKER_PORT, LABEL_CLUSTER, LABEL_COMPONENT, NAME_SERVER_PORT, build};
use serde_json::json;

use super::*;

/// A fake `kubectl` script. It derives a file name from its arguments, and prints that file. For
/// `port-forward`, the script keeps running.
const KUBECTL: &str = r#"#!/bin/sh
cat "$(dirname "$0")/$(echo "$*" | tr / _)" || exit 1
[ "$1" != port-forward ] || exec sleep 600
"#;

/// Runs `kubectl rocket promote` with a fake kubectl, which makes the local cluster look like a
/// cluster in Kubernetes.
fn promote_pod(f: &LocalClusterFixture, spec: &Value, pod: &str) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let answer = |arguments: String, text: String| {
        std::fs::write(directory.path().join(arguments.replace('/', "_")), text).unwrap();
    };
    let objects = build(&containers::validated(spec));
    let brokers = objects.stateful_sets.last().unwrap().spec.as_ref().unwrap();

    for (component, port) in [("broker", BROKER_PORT), ("namesrv", NAME_SERVER_PORT)] {
        let mut items = Vec::new();
        for pod in f
            .pods()
            .iter()
            .filter(|pod| pod["program"] == format!("mq{component}"))
        {
            let name = pod["name"].as_str().unwrap();
            let address = pod["address"].as_str().unwrap();
            let item = json!({
                "metadata": {"name": name},
                "spec": brokers.template.spec,
                "status": {"conditions": [{"type": "Ready", "status": "True"}]},
            });
            answer(format!("get pod {name} -o json"), item.to_string());
            answer(
                format!("port-forward --address=127.0.0.1 pod/{name} :{port}"),
                format!("Forwarding from {address} -> {port}\n"),
            );
            items.push(item);
        }

        answer(
            format!("get pods -l {LABEL_CLUSTER}=demo,{LABEL_COMPONENT}={component} -o json"),
            json!({"items": items}).to_string(),
        );
    }

    let status: Value = serde_json::from_str(&f.ok(&["status", "-o", "json"])).unwrap();
    let secrets = Path::new(status[0]["data"].as_str().unwrap()).join("secrets");
    let name = |entry: &std::fs::DirEntry| entry.file_name().into_string().unwrap();
    for secret in std::fs::read_dir(secrets).into_iter().flatten().flatten() {
        let mut data = json!({});
        for file in std::fs::read_dir(secret.path()).unwrap().flatten() {
            data[name(&file)] = json!(std::fs::read(file.path()).ok().map(ByteString));
        }
        let arguments = format!("get secret {} -o json", name(&secret));
        answer(arguments, json!({"data": data}).to_string());
    }

    // Let a shell write the script. If this process wrote the script, a child process of another
    // test could inherit the open file. Running the script would then fail, because a file that is
    // open for writing cannot be executed.
    let kubectl = directory.path().join("kubectl");
    let install = ["-c", r#"printf %s "$1" > "$0" && chmod +x "$0""#];
    let installed = Command::new("sh")
        .args(install)
        .arg(&kubectl)
        .arg(KUBECTL)
        .status();
    assert!(installed.unwrap().success());

    let mut command = f.command(&["kubectl-rocket", "promote", pod, "demo"]);
    command.env("KUBECTL", kubectl).output().unwrap()
}

/// Retries a command until it succeeds, because on a slow machine a member may lag for a moment.
pub(super) fn succeeds(mut run: impl FnMut() -> Output) -> String {
    let mut shown = String::new();
    eventually_blocking("a command to succeed", || {
        let output = run();
        eprint!("{}", text(&output.stderr));
        shown = text(&output.stdout);
        output.status.success()
    });
    shown
}

#[test]
fn a_group_with_failover_users_and_tls_changes_its_master_on_request() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let spec = json!({
        "mode": "2m-2s-sync",
        "security": {"authentication": {}, "tls": {"mode": "Enforcing"}},
        "broker": {"groups": 1, "failover": {}, "config": {"electionTimeoutMs": LONG_ELECTION_TIMEOUT_MS}},
    });
    f.up(&f.file(&spec.to_string()), &[]);
    succeeds(|| f.run(&["send", "-t", "orders", "-m", "x", "-q"]));
    let address = |pod: &str| f.pod(pod)["address"].as_str().unwrap().to_owned();
    let first = address("demo-broker-0-0");
    let second = address("demo-broker-0-1");
    let name_server = f.name_servers();
    let mqadmin = |line: &str| {
        let words: Vec<_> = ["mqadmin"].into_iter().chain(line.split(' ')).collect();
        succeeds(|| f.run(&words))
    };
    let assert_has = |shown: &str, part: &str| assert!(shown.contains(part), "{part}: {shown}");

    succeeds(|| f.run(&["promote", "broker-0", "--to", &first]));
    succeeds(|| f.run(&["promote", "broker-0", "--to", "demo-broker-0-1"]));
    succeeds(|| f.run(&["promote", "demo-broker-0-0"]));
    eventually_blocking("the name in the controller's log", || {
        f.ok(&["logs"])
            .contains("controller: demo-broker-0-1 is the master of broker-0")
    });
    let shown = succeeds(|| f.run(&["promote", "broker-0", "--to", "2"]));
    assert_has(
        &shown,
        &format!("demo-broker-0-1 ({second}) is the master of broker-0"),
    );
    for command in [
        &["status"][..],
        &["cluster", "list"],
        &["cluster", "failover"],
    ] {
        eventually_blocking("the last election", || {
            succeeds(|| f.run(command)).contains("Requested at ")
        });
    }
    let shown = f.ok(&["broker", "status", "-b", &second, "-o", "json"]);
    assert_has(&shown, r#""failoverMaster": "demo-broker-0-1""#);
    let refusal = f.fails(1, &["promote", "broker-0", "--to", "n7"]);
    assert_has(
        &refusal,
        &format!("it has demo-broker-0-0 ({first}) and demo-broker-0-1 ({second})"),
    );

    let shown = succeeds(|| promote_pod(&f, &spec, "broker-0-0"));
    assert_has(&shown, &format!("demo-broker-0-0 ({first}) is the master"));

    let shown = mqadmin(&format!(
        "electMaster -a {name_server} -c demo -bn broker-0 -b 2"
    ));
    assert_has(&shown, &format!("#BrokerMasterAddr\t{second}\n"));
    let shown = mqadmin(&format!("getSyncStateSet -a {name_server} -b broker-0"));
    assert_has(&shown, "#MasterBrokerId\t2\n");
    assert_has(
        &shown,
        &format!("brokerId=1, brokerAddress='{first}', alive=true}}"),
    );
    let shown = mqadmin(&format!("getControllerMetaData -a {name_server}"));
    assert_has(&shown, "#Peer:\tn2:");
    assert_has(
        &mqadmin("getBrokerEpoch -b broker-0"),
        "#Epoch: EpochEntry{epoch=",
    );
    let clean = [
        "mqadmin",
        "cleanBrokerMetadata",
        "-a",
        &name_server,
        "-bn",
        "broker-0",
    ];
    assert_has(&f.fails(1, &clean), "stop it first");

    assert_has(
        &succeeds(|| f.run(&["promote", "broker-0"])),
        "is the master of broker-0",
    );
    eventually_blocking("the message", || {
        f.bodies("orders").contains(&"x".to_owned())
    });
}

#[test]
fn a_dledger_group_transfers_its_leadership_on_request() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let spec = json!({
        "mode": "dledger",
        "nameServer": {"replicas": 1},
        "broker": {"config": {"electionTimeoutMs": LONG_ELECTION_TIMEOUT_MS}},
    });
    f.up(&f.file(&spec.to_string()), &[]);
    let leads = |pod: &str| eventually_blocking(pod, || f.pod(pod)["role"] == "leader");
    succeeds(|| f.run(&["promote", "broker-0", "--to", "n1"]));
    leads("demo-broker-0-1");
    let shown = succeeds(|| promote_pod(&f, &spec, "broker-0-2"));
    assert!(
        shown.starts_with("demo-broker-0-2 is the leader of broker-0"),
        "{shown}"
    );
    leads("demo-broker-0-2");
    assert!(succeeds(|| f.run(&["promote", "broker-0"])).contains("is the leader"));
}

#[test]
fn promotion_with_fixed_roles_is_rejected_with_a_remedy() {
    let _permit = harness::group_permit_blocking();
    let f = LocalClusterFixture::new();
    let spec = json!({"mode": "single-master", "nameServer": {"replicas": 1}});
    f.up(&f.file(&spec.to_string()), &[]);
    let in_kubernetes = text(&promote_pod(&f, &spec, "broker-0-0").stderr);
    for refusal in [f.fails(1, &["promote", "broker-0"]), in_kubernetes] {
        assert!(
            refusal.contains("turn on spec.broker.failover"),
            "{refusal}"
        );
    }

    assert!(
        f.fails(1, &["promote", "other"])
            .contains("there is no broker other")
    );
    assert!(
        f.fails(1, &["cluster", "failover"])
            .contains("has no controller")
    );
}
