//! Tests disaster recovery, restore drills, and changes of the S3 credentials. Disaster recovery
//! uses the same manifest that first created the cluster.

use std::fs;

use operator_core::plan::BackupAgentReport;
use operator_executor::backup_agent;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};

use super::*;

const USER: &str = "{apiVersion: rocketcluster.io/v1beta1, kind: RocketUser, metadata: {name: shop}, spec: {clusterRef: {name: demo}, publish: [orders]}}";

fn spec(mode: &str, groups: i32) -> Value {
    json!({"mode": mode, "broker": {
        "groups": groups, "config": {"mappedFileSizeCommitLog": 1 << 20, "electionTimeoutMs": LONG_ELECTION_TIMEOUT_MS},
        "backup": {"to": "s3://bucket", "every": "1s", "restoreWhenEmpty": true},
    }})
}

fn backups(f: &LocalClusterFixture, pod: &str) -> PathBuf {
    f.data().join(".buckets/bucket/default").join(pod)
}

fn volume(f: &LocalClusterFixture, pod: &str) -> PathBuf {
    f.data().join("default/demo").join(pod).join("data")
}

fn send(f: &LocalClusterFixture, body: &str, count: usize) {
    f.ok(&["send", "-t", "orders", "-m", body, "-c", &count.to_string()]);
}

/// Starts a new cluster, stores twelve messages, and stops it.
fn first_day(f: &LocalClusterFixture, spec: &Value) {
    f.up(&f.file(&spec.to_string()), &[]);
    f.ok(&["topic", "create", "orders", "-q", "2"]);
    send(f, "saved", 12);
    f.ok(&["down"]);
}

/// Deletes everything but the bucket.
fn disaster(f: &LocalClusterFixture) {
    fs::remove_dir_all(f.data().join("default")).unwrap();
}

/// Starts the cluster without waiting for readiness. Then waits until the first broker logs that it
/// refuses to start because of `reason`.
fn expect_refusal(f: &LocalClusterFixture, spec: &Value, reason: &str) {
    let file = f.file(&spec.to_string());
    f.run(&["up", "-d", "-f", file.to_str().unwrap(), "--timeout", "1"]);
    let log = f.data().join("default/demo/logs/demo-broker-0-0.log");
    eventually_blocking(reason, || {
        fs::read_to_string(&log).is_ok_and(|text| text.contains(reason))
    });
    assert!(!volume(f, "demo-broker-0-0").join("store").exists());
    f.run(&["down"]);
}

#[test]
fn same_manifest_restores_three_groups_with_their_users() {
    let f = LocalClusterFixture::new();
    let mut spec = spec("2m-2s-sync", 3);
    spec["nameServer"] = json!({"replicas": 1});
    spec["security"] = json!({"authentication": {}, "tls": {"mode": "Enforcing"}});
    let file = f.file_with(&spec.to_string(), USER);
    let send_as = |user: &str, password: &str| {
        let mut send = f.command(&["send", "-t", "orders", "-m", "signed"]);
        send.env("ROCKETMQ_ACCESS_KEY", user)
            .env("ROCKETMQ_SECRET_KEY", password);
        send.output().unwrap().status.success()
    };
    let password = |secret: &str| {
        fs::read_to_string(
            f.data()
                .join("default/demo/secrets")
                .join(secret)
                .join("password"),
        )
        .unwrap()
    };
    let users = || {
        [
            ("shop", password("shop-rocketmq-user")),
            ("admin", password("demo-rocketmq-admin")),
        ]
    };
    f.up(&file, &[]);
    f.ok(&["topic", "create", "orders", "-q", "2"]);
    f.ok(&[
        "mqadmin",
        "createUser",
        "-c",
        "demo",
        "-u",
        "by-hand",
        "-p",
        "its-password",
        "-t",
        "Super",
    ]);
    send(&f, "saved", 12);
    let before = users();
    f.ok(&["down"]);
    // Keep the Secret with the brokers' internal credentials through the disaster. All other
    // Secrets are lost.
    let secrets = f.data().join("default/demo/secrets");
    let internal = secrets.join("demo-rocketmq-internal");
    let kept = f.directory.path().join("kept");
    fs::rename(&internal, &kept).unwrap();
    disaster(&f);
    fs::create_dir_all(&secrets).unwrap();
    fs::rename(&kept, &internal).unwrap();

    let check_new_passwords = |before: [(&str, String); 2]| {
        for ((user, old), (_, new)) in before.into_iter().zip(users()) {
            assert!(send_as(user, &new) && !send_as(user, &old), "{user}");
        }
    };
    f.up(&file, &[]);
    assert_eq!(f.bodies("orders").len(), 12);
    assert!(send_as("by-hand", "its-password"));
    check_new_passwords(before);
    let before = users();
    let bodies = f.bodies("orders").len();
    f.ok(&["down"]);
    disaster(&f);

    f.up(&file, &[]);
    assert_eq!(f.bodies("orders").len(), bodies);
    check_new_passwords(before);
    assert!(!send_as("by-hand", "its-password"));
    let update = ["updateUser", "-c", "demo", "-u", "by-hand", "-p", "new"];
    f.ok(&[&["mqadmin"], &update[..]].concat());
    assert!(send_as("by-hand", "new"));
    f.ok(&["down"]);
    disaster(&f);
    spec["broker"]["groups"] = json!(2);
    expect_refusal(&f, &spec, "the backups have broker group 2");
}

#[test]
fn a_dledger_group_is_restored_only_if_no_member_has_data() {
    restore_only_if_no_member_has_data(spec("dledger", 1));
}

#[test]
fn a_group_with_failover_is_restored_only_if_no_member_has_data() {
    let mut failover = spec("2m-2s-sync", 1);
    failover["broker"]["failover"] = json!({});
    restore_only_if_no_member_has_data(failover);
}

/// Waits until each member of the first group has a backup from which a restore drill recovers
/// `messages` messages. The wait is needed because a send does not wait for all members, and a
/// member backs up only the messages that it knows to be committed.
fn await_backups(f: &LocalClusterFixture, messages: usize) {
    let scratch = f.directory.path().to_str().unwrap();
    let members = fs::read_dir(f.data().join("default/demo")).unwrap();
    let members = members.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let members: Vec<_> = members.filter(|name| name.contains("broker-0-")).collect();
    assert!(members.len() > 1, "{members:?}");
    for member in members {
        let from = backups(f, &member);
        let from = from.to_str().unwrap();
        eventually_blocking(&format!("the backup of {member}"), || {
            let drill = f.run(&["backup", "drill", "--from", from, "--dir", scratch]);
            let said = text(&[drill.stdout, drill.stderr].concat());
            let is_complete = said.contains(&format!("serves {messages} messages"));
            is_complete.then_some(()).ok_or(said)
        });
    }
}

fn restore_only_if_no_member_has_data(mut spec: Value) {
    let _permit = harness::group_permit_blocking();
    spec["broker"]["config"]["flushCommitLogThoroughInterval"] = json!(0);
    let f = LocalClusterFixture::new();
    f.up(&f.file(&spec.to_string()), &[]);
    f.ok(&["topic", "create", "orders", "-q", "2"]);
    send(&f, "saved", 12);
    // Change the leader, so that the backed-up log has more than one term. The restore must work
    // even though it does not keep the terms of a Raft log.
    eventually_blocking("a second leader", || {
        f.run(&["promote", "broker-0"]).status.success()
    });
    await_backups(&f, 12);
    f.ok(&["down"]);
    disaster(&f);
    f.up(&f.file(&spec.to_string()), &[]);
    assert_eq!(f.bodies("orders").len(), 12, "{spec}");
    send(&f, "later", 2);
    await_backups(&f, 14);
    f.ok(&["down"]);
    let first = volume(&f, "demo-broker-0-0");
    assert!(first.join("store.restored").exists());

    fs::remove_dir_all(&first).unwrap();
    f.up(&f.file(&spec.to_string()), &[]);
    assert_eq!(f.bodies("orders").len(), 14, "{spec}");
    assert!(!first.join("store.restored").exists());
}

#[test]
fn broker_does_not_start_empty_while_backups_cannot_be_listed() {
    let f = LocalClusterFixture::new();
    let store = f.directory.path().join("store");
    let told = f.directory.path();
    fs::write(told.join("groups"), "0").unwrap();
    fs::write(told.join("members"), "1").unwrap();
    let restore = |from: &Path| {
        let paths = [
            ("from", from),
            ("to", &store),
            ("unless", &told.join("done")),
        ];
        let paths = paths.map(|(option, path)| format!("--{option}={}", path.display()));
        let mut command = f.command(&[
            "backup",
            "restore-pod",
            "--cluster=demo",
            "--pod=demo-broker-0-0",
            "--when-empty=default",
        ]);
        command.args(paths).output().unwrap()
    };

    let bucket = told.join("bucket");
    assert!(!restore(&bucket).status.success());
    fs::create_dir(&bucket).unwrap();
    assert!(text(&restore(&bucket).stdout).contains("begins empty"));
}

#[test]
fn corrupted_backup_object_fails_the_restore_drill() {
    let f = LocalClusterFixture::new();
    let mut spec = spec("single-master", 1);
    first_day(&f, &spec);
    spec["broker"]["backup"]["drill"] = json!({"every": "1s"});
    f.up(&f.file(&spec.to_string()), &[]);
    let broker = f.pod("demo-broker-0-0")["address"]
        .as_str()
        .unwrap()
        .parse();
    let mut sidecar: std::net::SocketAddr = broker.unwrap();
    sidecar.set_port(sidecar.port() + if sidecar.port() == 10_911 { 3 } else { 6 });
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let drill = || {
        let report: BackupAgentReport =
            runtime.block_on(backup_agent::report(&sidecar.to_string()))?;
        report.drill
    };
    eventually_blocking("a drill", || drill().is_some());
    assert_eq!(drill().unwrap().error, None);
    let log = fs::read_to_string(
        f.data()
            .join("default/demo/logs/demo-broker-0-0.backup.log"),
    );
    assert!(log.unwrap().contains("serves 12 messages"));

    eventually_blocking("a failed drill", || {
        // Damage the backed-up log again on every attempt, because a later backup may replace the
        // last part of that log.
        for time in fs::read_dir(backups(&f, "demo-broker-0-0").join("objects")).unwrap() {
            for part in fs::read_dir(time.unwrap().path().join("commitlog"))
                .into_iter()
                .flatten()
            {
                fs::write(part.unwrap().path(), "damaged").unwrap();
            }
        }
        drill()
            .and_then(|drill| drill.error)
            .is_some_and(|error| error.ends_with("is damaged"))
    });
    assert_eq!(f.bodies("orders").len(), 12);
}

/// The fake S3 server in this test rejects every request. The test checks only that the sidecar
/// trusts the server's certificate and sends a request, and that the expected keys sign that
/// request.
#[tokio::test]
async fn running_sidecar_picks_up_a_private_ca_and_rotated_keys() {
    let f = LocalClusterFixture::new();
    let secret = f.directory.path().join("secret");
    let certificate = tls::certificate();
    let chain = CertificateDer::from_pem_slice(certificate["tls.crt"].as_bytes()).unwrap();
    let key = PrivateKeyDer::from_pem_slice(certificate["tls.key"].as_bytes()).unwrap();
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let config = ServerConfig::builder_with_provider(crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![chain], key)
        .unwrap();
    let tls = TlsAcceptor::from(std::sync::Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();

    // Returns the next request, or `None` if the client does not trust the server.
    let next_request = async || {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = tls.accept(stream).await.ok()?;
        let mut request = vec![0; 4_096];
        let length = stream.read(&mut request).await.ok()?;
        let refusal = b"HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        stream.write_all(refusal).await.ok()?;
        stream.flush().await.ok()?;
        Some(text(&request[..length]))
    };

    fs::create_dir(&secret).unwrap();
    let set = |key: &str, value: &str| fs::write(secret.join(key), value).unwrap();
    let port = listener.local_addr().unwrap().port();
    set("AWS_ENDPOINT_URL", &format!("https://localhost:{port}"));
    set("AWS_SECRET_ACCESS_KEY", "secret");
    let store = f.directory.path().to_str().unwrap();

    let mut command = f.command(&[
        "backup",
        "create",
        "--to=s3://bucket",
        "--every=1s",
        "--store",
        store,
    ]);
    command
        .env("ROCKETCTL_S3_DIR", &secret)
        .env("AWS_ACCESS_KEY_ID", "first")
        .stderr(Stdio::null());

    let _sidecar = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let steps = async {
        assert_eq!(next_request().await, None);
        set("ca.crt", &certificate["ca.crt"]);
        while !next_request()
            .await
            .is_some_and(|r| r.contains("Credential=first/"))
        {}
        set("AWS_ACCESS_KEY_ID", "second\n");
        while !next_request()
            .await
            .is_some_and(|r| r.contains("Credential=second/"))
        {}
    };
    tokio::time::timeout(TIMEOUT, steps).await.unwrap();
}
