//! Runs the rocketctl containers that the operator puts into pods, with their real arguments,
//! environment and volumes. Only paths and addresses are replaced.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Child;

use k8s_openapi::api::core::v1::PodSpec;
use operator_core::backups::BackupProgress;
use operator_core::build::{BACKUP, RESTORE, build};
use operator_core::validate::{OperatorDefaults, ValidatedClusterSpec, validate};
use operator_executor::backup_agent::{
    BackupAgentClient as _, BackupAgentRequest, HttpBackupAgentClient,
};
use remoting::signature::SigningKey;
use serde_json::json;

use super::*;

const POD: &str = "demo-broker-0-0";
const BUCKET: &str = "s3://bucket";

pub(super) fn validated(spec: &Value) -> ValidatedClusterSpec {
    let object = json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster",
        "metadata": {"name": "demo", "namespace": "default"}, "spec": spec,
    });
    validate(
        &serde_json::from_value(object).unwrap(),
        &OperatorDefaults::default(),
    )
    .unwrap()
}

/// The pod of a broker with the backup sidecar and the restore init container.
fn broker_pod(spec: &Value) -> PodSpec {
    let mut spec = spec.clone();
    spec["broker"] = json!({
        "backup": {"to": BUCKET, "every": "1s", "keep": "7d"},
    });
    spec["bootstrap"] = json!({"restore": {"from": BUCKET}});
    let set = build(&validated(&spec)).stateful_sets.pop().unwrap();
    set.spec.unwrap().template.spec.unwrap()
}

fn console_pod(cluster: &ValidatedClusterSpec) -> PodSpec {
    let deployment = build(cluster).deployments.pop().unwrap();
    deployment.spec.unwrap().template.spec.unwrap()
}

fn secret_value(f: &LocalClusterFixture, secret: &str, key: &str) -> String {
    fs::read_to_string(f.data().join("default/demo/secrets").join(secret).join(key)).unwrap()
}

/// Returns the local directory that stands in for a volume. A Secret volume contains only the keys
/// that the pod selects.
fn mount(f: &LocalClusterFixture, pod: &PodSpec, name: &str) -> PathBuf {
    let volume = pod.volumes.iter().flatten().find(|v| v.name == name);
    let Some(secret) = volume.and_then(|volume| volume.secret.as_ref()) else {
        return f.data().join("default/demo").join(POD).join(name);
    };
    let directory = tempfile::tempdir_in(&f.directory).unwrap().keep();
    let keys = match &secret.items {
        Some(items) => items.iter().map(|item| item.key.as_str()).collect(),
        None => vec!["ca.crt", "tls.crt", "tls.key"],
    };
    for key in keys {
        let value = secret_value(f, secret.secret_name.as_ref().unwrap(), key);
        fs::write(directory.join(key), value).unwrap();
    }
    directory
}

struct ContainerProcess {
    child: Child,
    address: SocketAddr,
}

impl ContainerProcess {
    /// Starts a container with the Secrets and the data volume of the local cluster.
    fn start(f: &LocalClusterFixture, pod: &PodSpec, name: &str) -> Self {
        let container = pod
            .containers
            .iter()
            .chain(pod.init_containers.iter().flatten())
            .find(|container| container.name == name)
            .unwrap();
        let paths: Vec<(&str, PathBuf)> = container
            .volume_mounts
            .iter()
            .flatten()
            .map(|m| (m.mount_path.as_str(), mount(f, pod, &m.name)))
            .chain([(BUCKET, f.directory.path().join("bucket"))])
            .collect();
        let localize = |value: &str| {
            paths
                .iter()
                .find_map(|(from, to)| Some(to.join(Path::new(value).strip_prefix(from).ok()?)))
                .map_or_else(|| value.to_owned(), |path| path.display().to_string())
                .replace("$(POD_NAME)", POD)
        };
        let address = SocketAddr::from(([127, 0, 0, 1], harness::free_port()));
        let mut command = Command::new(env!("CARGO_BIN_EXE_rocketctl"));
        command.env_clear().stdout(Stdio::null());

        for argument in container.args.iter().flatten() {
            command.arg(match argument.split_once('=') {
                Some(("--listen", _)) => format!("--listen={address}"),
                Some(("--namesrv", _)) => format!("--namesrv={}", f.name_servers()),
                Some((option, value)) => format!("{option}={}", localize(value)),
                None => argument.clone(),
            });
        }

        for variable in container.env.iter().flatten() {
            let secret = variable
                .value_from
                .as_ref()
                .and_then(|from| from.secret_key_ref.as_ref());
            let value = match (secret, variable.name.as_str()) {
                (Some(secret), _) => secret_value(f, &secret.name, &secret.key),
                (None, "POD_NAME") => POD.to_owned(),
                (None, _) => localize(variable.value.as_ref().unwrap()),
            };
            command.env(&variable.name, value);
        }

        let child = command.spawn().unwrap();
        Self { child, address }
    }

    /// Repeats an HTTP request until its response contains `expected`.
    fn expect(&mut self, request: &str, headers: &str, expected: &str) {
        let address = self.address;
        let send = || -> std::io::Result<String> {
            let mut stream = TcpStream::connect(address)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            write!(
                stream,
                "{request} HTTP/1.0\r\nHost: {address}\r\n{headers}\r\n"
            )?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response)
        };
        eventually_blocking(&format!("{expected:?} in response to {request}"), || {
            assert_eq!(self.child.try_wait().unwrap(), None, "the container exited");
            send().is_ok_and(|response| response.contains(expected))
        });
    }
}

impl Drop for ContainerProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn secure_spec() -> Value {
    json!({"mode": "single-master", "security": {"authentication": {}, "tls": {"mode": "Enforcing"}}})
}

/// Starts the cluster, sends one message, and stops the cluster.
fn store_message(f: &LocalClusterFixture, spec: &Value, body: &str) {
    f.up(&f.file(&spec.to_string()), &[]);
    f.ok(&["send", "-t", "orders", "-m", body]);
    f.ok(&["down"]);
}

/// Starts the sidecar and waits for its first backup.
fn back_up(f: &LocalClusterFixture, pod: &PodSpec) -> ContainerProcess {
    let mut sidecar = ContainerProcess::start(f, pod, BACKUP);
    sidecar.expect("GET /metrics", "", "200 OK");
    let directory = f.directory.path().join("bucket/default").join(POD);
    eventually_blocking("a backup", || {
        !f.ok(&["backup", "list", "--from", directory.to_str().unwrap()])
            .is_empty()
    });
    sidecar
}

/// Restores an empty volume with the init container, and returns the restored messages.
fn restore(f: &LocalClusterFixture, spec: &Value) -> Vec<String> {
    let pod = broker_pod(spec);
    fs::remove_dir_all(mount(f, &pod, "data")).unwrap();
    assert!(
        ContainerProcess::start(f, &pod, RESTORE)
            .child
            .wait()
            .unwrap()
            .success()
    );
    f.up(&f.file(&spec.to_string()), &[]);
    f.bodies("orders")
}

#[test]
fn backup_and_restore_containers_work_with_users_and_tls() {
    let f = LocalClusterFixture::new();
    let spec = secure_spec();
    store_message(&f, &spec, "saved");
    let sidecar = back_up(&f, &broker_pod(&spec));
    let agent = sidecar.address.to_string();
    let runtime = tokio::runtime::Runtime::new().unwrap();

    let request_backup = |secret: Option<&str>| {
        let request = BackupAgentRequest {
            name: "monday".to_owned(),
            id: "1".to_owned(),
            keep_seconds: Some(3600),
            secret: secret.map(SigningKey::new),
        };
        runtime.block_on(HttpBackupAgentClient.request_backup(&agent, &request))
    };
    for secret in [None, Some("wrong")] {
        assert_eq!(
            request_backup(secret).unwrap_err().to_string(),
            "its sidecar refuses the request: 401 Unauthorized"
        );
    }

    let secret = secret_value(&f, "demo-rocketmq-internal", "password");
    eventually_blocking("the named backup", || {
        let progress = request_backup(Some(&secret)).unwrap();
        matches!(progress, BackupProgress::Done { bytes: 1.., .. })
    });
    drop(sidecar);
    let why = request_backup(None).unwrap_err().to_string();
    assert!(why.contains("Connection refused"), "{why}");
    assert_eq!(restore(&f, &spec), ["saved"]);
}

#[test]
fn console_container_works_with_users_and_tls() {
    let f = LocalClusterFixture::new();
    let mut spec = secure_spec();
    f.up(&f.file(&spec.to_string()), &[]);
    f.ok(&["topic", "create", "invoices"]);
    let proxy = json!({"userHeader": "X-User", "addresses": ["127.0.0.1"]});
    for (console, request, expected) in [
        (json!({}), "GET /livez", "200 OK"),
        (json!({"signIn": false}), "GET /topics", "invoices"),
        (
            json!({"proxy": proxy, "allowChanges": true}),
            "GET /topics",
            "invoices",
        ),
    ] {
        spec["console"] = console;
        ContainerProcess::start(&f, &console_pod(&validated(&spec)), "console").expect(
            request,
            "X-User: admin\r\n",
            expected,
        );
    }
}

#[test]
fn the_sidecar_reports_backups_of_another_log_and_leaves_them_alone() {
    let f = LocalClusterFixture::new();
    let spec = json!({"mode": "single-master"});
    let pod = broker_pod(&spec);
    store_message(&f, &spec, "old");
    drop(back_up(&f, &pod));
    fs::remove_dir_all(mount(&f, &pod, "data")).unwrap();
    store_message(&f, &spec, "new");
    // Check the text of the sidecar's response, because the operator copies that text into the
    // cluster's `Degraded` condition.
    let report = format!("bucket/default/{POD} contains the backup of another log");
    ContainerProcess::start(&f, &pod, BACKUP).expect("GET /backups", "", &report);
    assert_eq!(restore(&f, &spec), ["old"]);
}

#[test]
fn console_container_trusts_both_authorities_while_the_secret_changes() {
    let f = LocalClusterFixture::new();
    let mut spec = secure_spec();
    f.up(&f.file(&spec.to_string()), &[]);
    f.ok(&["topic", "create", "invoices"]);
    let directory = f.data().join("default/demo/secrets/next");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("ca.crt"), &tls::certificate()["ca.crt"]).unwrap();

    // Simulate a change of the TLS Secret: the console already has the new Secret, while the
    // servers still have the old one.
    spec["console"] = json!({"signIn": false});
    spec["security"]["tls"]["secretRef"] = json!({"name": "next"});
    let mut cluster = validated(&spec);
    cluster.security.tls.as_mut().unwrap().extra_ca = Some("demo-rocketmq-tls".to_owned());
    ContainerProcess::start(&f, &console_pod(&cluster), "console").expect(
        "GET /topics",
        "",
        "invoices",
    );
}
