//! Tests that a local cluster can switch from one TLS Secret to another.

use operator_core::security::{self, CA_CERTIFICATE, SecretData};
use serde_json::json;

use super::*;

/// Generates the content of a TLS Secret with a new certificate authority.
pub(super) fn certificate() -> SecretData {
    let cluster = containers::validated(&json!({"mode": "single-master"}));
    let now = jiff::Timestamp::now().as_second();
    security::issue_certificate(
        &cluster,
        &security::generate_ca(&cluster.name, now).unwrap(),
        now,
    )
    .unwrap()
}

fn manifest(f: &LocalClusterFixture, secret: Option<&str>, data: &SecretData) -> PathBuf {
    let reference = secret.map(|name| json!({"name": name}));
    let tls =
        json!({"mode": "Enforcing", "requireClientCertificates": true, "secretRef": reference});
    let spec = json!({
        "mode": "2m-2s-async", "nameServer": {"replicas": 1}, "broker": {"groups": 1},
        "security": {"tls": tls},
    });
    let Some(name) = secret else {
        return f.file(&spec.to_string());
    };
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data});
    f.file_with(&spec.to_string(), &secret.to_string())
}

#[test]
fn tls_stays_enforced_while_the_secret_changes() {
    let f = LocalClusterFixture::new();
    f.up(&manifest(&f, None, &SecretData::new()), &[]);
    f.ok(&["send", "-t", "orders", "-m", "kept"]);

    let mut mismatched = certificate();
    mismatched.extend(certificate().remove_entry(CA_CERTIFICATE));
    let file = manifest(&f, Some("first"), &mismatched);
    let error = f.fails(1, &["up", "-d", "-f", file.to_str().unwrap()]);
    assert!(
        error.contains("nothing has changed") && error.contains("ca.crt must sign it"),
        "{error}"
    );

    let name_servers = f.name_servers();
    let without_tls = LocalClusterFixture::new();
    for secret in [Some("first"), Some("second"), None] {
        let file = manifest(&f, secret, &certificate());
        std::thread::scope(|scope| {
            // `up` waits for each restarted broker, which becomes ready only if its peers accept
            // its certificate.
            let change = scope.spawn(|| f.up(&file, &[]));
            while !change.is_finished() {
                without_tls.fails(1, &["topic", "list", "-n", &name_servers]);
            }
        });
        assert_eq!(f.bodies("orders"), ["kept"], "{secret:?}");
    }
    // The servers no longer trust the certificate authority of an earlier Secret.
    let old = f.data().join("default/demo/secrets/second");
    let current = f.data().join("default/demo/secrets/demo-rocketmq-tls");
    std::fs::copy(current.join(CA_CERTIFICATE), old.join(CA_CERTIFICATE)).unwrap();
    f.ok(&["topic", "list", "--tls-dir", current.to_str().unwrap()]);
    f.fails(1, &["topic", "list", "--tls-dir", old.to_str().unwrap()]);
}
