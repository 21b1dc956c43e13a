//! Clusters with users and TLS.

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use operator_core::security::{
    CA_CERTIFICATE, CERTIFICATE, PASSWORD, PRIVATE_KEY, SecretData, USERNAME, generate_ca,
    issue_certificate,
};

use super::*;
use crate::controller::secrets::contents;

fn secure(tls: &Value) -> Value {
    json!({"mode": "2m-2s-async", "console": {}, "security": {"authentication": {}, "tls": tls}})
}

fn secret(fake: &FakeKube, name: &str) -> SecretData {
    let found: Secret = serde_json::from_value(fake.get("secrets", name).unwrap()).unwrap();
    contents(&found)
}

fn secrets(fake: &FakeKube) -> BTreeMap<String, SecretData> {
    fake.names("secrets")
        .into_iter()
        .map(|name| (name.clone(), secret(fake, &name)))
        .collect()
}

#[tokio::test]
async fn passwords_and_keys_are_generated_once_and_stored_only_in_secrets() {
    let (fake, context) = running(secure(&json!({"mode": "Enforcing"}))).await;
    let made = secrets(&fake);
    assert_eq!(
        made.keys().collect::<Vec<_>>(),
        [
            "demo-rocketmq-admin",
            "demo-rocketmq-ca",
            "demo-rocketmq-internal",
            "demo-rocketmq-tls"
        ]
    );
    let admin = &made["demo-rocketmq-admin"];
    let own = &made["demo-rocketmq-internal"];
    assert_eq!(admin[USERNAME], "admin");
    assert_ne!(admin[PASSWORD], own[PASSWORD]);
    let tls = &made["demo-rocketmq-tls"];
    assert_eq!(tls[CA_CERTIFICATE], made["demo-rocketmq-ca"][CERTIFICATE]);
    {
        let state = fake.state();
        let others = state
            .objects
            .iter()
            .filter(|((plural, ..), _)| plural != "secrets")
            .map(|(_, object)| object.to_string());
        let events = state.events.iter().cloned();
        for text in others.chain(events) {
            // The secret part of a PEM key begins on the second line.
            let key = tls[PRIVATE_KEY].lines().nth(1).unwrap();
            for hidden in [&*admin[PASSWORD], &own[PASSWORD], key] {
                assert!(!text.contains(hidden), "{text}");
            }
        }
    }

    // The Secrets must stay the same when the cluster's status is lost or the operator restarts.
    fake.edit("rocketclusters", "demo", |o| {
        o["status"] = operator_core::api::initial_status();
    });
    converge(&fake, &fake.context(), "demo").await;
    assert!(secrets(&fake) == made);

    // The Secret must be recreated with the same password, because the running brokers know no
    // other.
    fake.remove("secrets", "demo-rocketmq-internal");
    converge(&fake, &context, "demo").await;
    assert!(secrets(&fake) == made);
}

#[tokio::test]
async fn an_existing_admin_secret_provides_the_initial_user() {
    let fake = FakeKube::default();
    let before = json!({"metadata": {"name": "demo-rocketmq-admin", "namespace": "shop"}, "data": {"username": "Ym9zcw==", "password": "c2VjcmV0IQ=="}});
    fake.insert("secrets", before);
    fake.user_applies("demo", secure(&json!({})));
    let context = fake.context();
    converge(&fake, &context, "demo").await;
    let first = secret(&fake, "demo-rocketmq-internal")["initAuthenticationUser"].clone();
    assert_eq!(first, r#"{"password":"secret!","username":"boss"}"#);

    // The password ends with a line break, as it does when a user runs `echo secret | base64`.
    fake.edit("secrets", "demo-rocketmq-admin", |o| {
        o["data"]["password"] = json!("c2VjcmV0Cg==");
    });
    reconcile_once(&fake, &context, "demo").await.unwrap_err();
    let (status, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!((&*status, &*reason), ("True", "SecretNotUsable"));
    assert!(
        message.contains("line break") && !message.contains("secret\n"),
        "{message}"
    );
}

#[tokio::test]
async fn a_missing_certificate_blocks_the_change_but_not_the_cluster() {
    let (fake, context) = running(multi_master()).await;
    let mut spec = multi_master();
    spec["security"] = json!({"tls": {"secretRef": {"name": "mine"}}});
    spec["broker"] = json!({"config": {"flushDiskType": "SYNC_FLUSH"}});
    fake.user_applies("demo", spec);
    for _ in 0..10 {
        reconcile_once(&fake, &context, "demo").await.unwrap();
        fake.tick();
    }
    let (_, reason, message) = condition(&fake, "demo", "Degraded");
    assert_eq!(reason, "SecretNotUsable");
    assert!(
        message.contains("the Secret mine cannot be used: it does not exist"),
        "{message}"
    );
    assert_eq!(restarts(&fake), ["demo-broker-0-0", "demo-broker-1-0"]);
    let pod = fake.get("pods", "demo-broker-0-0").unwrap().to_string();
    assert!(!pod.contains("mine"), "{pod}");
}

#[tokio::test]
async fn security_is_enabled_in_a_running_cluster_one_pod_at_a_time() {
    let (fake, context) = running(json!({"mode": "2m-2s-async"})).await;
    fake.user_applies("demo", secure(&json!({"mode": "Enforcing"})));
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Ready").0, "True");
    let state = fake.state();
    assert_eq!((state.worst, state.violations.len()), (1, 0));
    for ((plural, _, name), pod) in &state.objects {
        if plural == "pods" {
            let text = pod["spec"]["containers"][0].to_string();
            assert!(text.contains("tls.server.mode=enforcing"), "{name}: {text}");
        }
    }
}

#[tokio::test]
async fn brokers_get_a_new_password_one_pod_at_a_time() {
    let (fake, context) = running(secure(&json!({}))).await;
    let before = secret(&fake, "demo-rocketmq-internal");
    let mut spec = secure(&json!({}));
    spec["security"]["brokersPasswordRenewal"] = json!({"generation": 2});
    fake.user_applies("demo", spec);
    converge(&fake, &context, "demo").await;
    let after = secret(&fake, "demo-rocketmq-internal-2");
    assert_eq!(after[USERNAME], "rocketcluster-2");
    assert_ne!(after[PASSWORD], before[PASSWORD]);
    let state = fake.state();
    assert_eq!((state.worst, state.violations.len()), (1, 0));
    for ((plural, _, name), pod) in &state.objects {
        if plural == "pods" {
            // The old password is no longer known, so no pod may still refer to the Secret that
            // held it.
            let text = pod["spec"]["containers"][0].to_string();
            assert!(!text.contains("-internal\""), "{name}: {text}");
        }
    }
}

#[tokio::test]
async fn a_deleted_broker_secret_is_recreated_with_its_password() {
    let first = "demo-rocketmq-internal";
    let second = "demo-rocketmq-internal-2";
    let mut spec = secure(&Value::Null);
    let (fake, context) = running(spec.clone()).await;
    spec["security"]["brokersPasswordRenewal"] = json!({"generation": 2});
    fake.user_applies("demo", spec.clone());
    reconcile_once(&fake, &context, "demo").await.unwrap();
    let passwords = || [first, second].map(|name| secret(&fake, name).remove(PASSWORD));
    let before = passwords();
    fake.remove("secrets", first);
    fake.remove("secrets", second);
    for is_paused in [true, false] {
        spec["paused"] = json!(is_paused);
        fake.user_applies("demo", spec.clone());
        reconcile_once(&fake, &context, "demo").await.unwrap();
    }
    assert_eq!(passwords(), before);
}

#[tokio::test]
async fn the_certificate_is_recreated_even_if_the_ca_was_lost() {
    let (fake, context) = running(secure(&json!({}))).await;
    fake.remove("secrets", "demo-rocketmq-ca");
    converge(&fake, &context, "demo").await;
    let running = secret(&fake, OWN_TLS);
    fake.remove("secrets", OWN_TLS);
    converge(&fake, &context, "demo").await;
    let new = secret(&fake, OWN_TLS);
    assert!(accepts(&running, &new) && accepts(&new, &running));
}

fn enforcing(secret: Option<&str>) -> Value {
    let secret = secret.map(|name| json!({"name": name}));
    secure(&json!({"requireClientCertificates": true, "secretRef": secret}))
}

/// Returns a TLS Secret that is signed by a different CA, like the Secret that the operator would
/// create for another cluster.
pub(super) async fn tls_secret(name: &str) -> Value {
    let (other, _) = running(json!({"mode": "single-master", "security": {"tls": {}}})).await;
    let data = other.get("secrets", "demo-rocketmq-tls").unwrap()["data"].take();
    json!({"metadata": {"name": name, "namespace": "shop"}, "data": data})
}

#[tokio::test]
async fn another_tls_secret_is_verified_before_any_pod_changes() {
    let (fake, context) = running(enforcing(None)).await;
    fake.user_applies("demo", enforcing(Some("mine")));
    let good = tls_secret("mine").await;
    let other = tls_secret("other").await;
    for (wrong_key, problem) in [
        (None, "it does not exist"),
        (Some(PRIVATE_KEY), "does not belong to the certificate"),
        (Some(CA_CERTIFICATE), "ca.crt must sign it"),
    ] {
        if let Some(key) = wrong_key {
            let mut secret = good.clone();
            secret["data"][key] = other["data"][key].clone();
            fake.insert("secrets", secret);
        }
        for _ in 0..3 {
            reconcile_once(&fake, &context, "demo").await.unwrap();
            fake.tick();
        }
        let (_, reason, message) = condition(&fake, "demo", "Degraded");
        assert_eq!(reason, "SecretNotUsable");
        assert!(
            message.contains("Secret mine") && message.contains(problem),
            "{message}"
        );
        assert_eq!(restarts(&fake), [""; 0]);
    }

    fake.insert("secrets", good);
    converge(&fake, &context, "demo").await;
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
}

#[tokio::test]
async fn every_pod_enforces_tls_while_the_secret_changes() {
    const MAX_RECONCILES: usize = 200;
    let (fake, context) = running(enforcing(None)).await;
    for name in ["first", "second"] {
        fake.insert("secrets", tls_secret(name).await);
    }
    for name in [Some("first"), Some("second"), None] {
        fake.user_applies("demo", enforcing(name));
        let pod_specs = || {
            fake.names("pods")
                .into_iter()
                .map(|pod| fake.get("pods", &pod).unwrap()["spec"].take())
        };

        for _ in 0..MAX_RECONCILES {
            if reconcile_once(&fake, &context, "demo").await.unwrap()
                == Action::requeue(RESYNC_INTERVAL)
            {
                break;
            }
            fake.tick();
            for spec in pod_specs().map(|spec| spec.to_string()) {
                for option in ["mode=enforcing", "authClient=true", "authPeers=true"] {
                    assert!(spec.contains(option), "{option}: {spec}");
                }
            }
        }

        for spec in pod_specs() {
            let tls = operator_core::build::tls_of(&serde_json::from_value(spec).unwrap()).unwrap();
            assert_eq!(
                (&*tls.secret, tls.extra_ca),
                (name.unwrap_or("demo-rocketmq-tls"), None)
            );
        }
    }

    let state = fake.state();
    assert_eq!((state.worst, state.violations.len()), (1, 0));
}

/// Whether a server with the Secret `own` accepts a peer with the Secret `peer`.
fn accepts(own: &SecretData, peer: &SecretData) -> bool {
    let pem = remoting::tls::ClientTlsPemBundle {
        certificate: peer[CERTIFICATE].clone(),
        key: peer[PRIVATE_KEY].clone(),
        ca_certificate: Some(own[CA_CERTIFICATE].clone()),
    };
    remoting::tls::verify_mutual(&pem, status::now().0.as_second()).is_ok()
}

const OWN_TLS: &str = "demo-rocketmq-tls";

#[tokio::test]
async fn ca_renewal_needs_no_restart_however_it_is_triggered_or_interrupted() {
    let spec = |generation: i32| {
        let renewal = json!({"generation": generation, "overlap": "0s"});
        json!({"mode": "single-master", "security": {"tls": {}, "caRenewal": renewal}})
    };
    for (cause, crash) in [
        ("request", CrashPoint::Before),
        ("request", CrashPoint::After),
        ("age", CrashPoint::Before),
        ("loss", CrashPoint::After),
    ] {
        let (fake, context) = running(spec(1)).await;
        match cause {
            "request" => fake.user_applies("demo", spec(2)),
            "loss" => fake.remove("secrets", "demo-rocketmq-ca"),
            _ => {
                let now = status::now().0.as_second();
                let cluster = fake.get("rocketclusters", "demo");
                let cluster = serde_json::from_value(cluster.unwrap()).unwrap();
                let cluster = validate(&cluster, &OperatorDefaults::default()).unwrap();
                let old = generate_ca("demo", now - 3_300 * 86_400).unwrap();
                let issued = issue_certificate(&cluster, &old, now).unwrap();
                for (name, data) in [("demo-rocketmq-ca", old), (OWN_TLS, issued)] {
                    let data = data
                        .into_iter()
                        .map(|(key, text)| (key, ByteString(text.into())));
                    let data = json!(BTreeMap::from_iter(data));
                    fake.edit("secrets", name, |o| o["data"] = data);
                }
            }
        }

        let mut versions = vec![secret(&fake, OWN_TLS)];
        for round in 0..12 {
            // Crash at a different write in each round, so that every write of a Secret fails at
            // least once.
            fake.crash_after(1 + round % 3, crash);
            reconcile_once(&fake, &context, "demo").await.ok();
            versions.push(secret(&fake, OWN_TLS));
        }

        versions.dedup();
        // Servers receive a changed Secret at different times. So a server with one version of the
        // Secret must accept a server with the next version, and vice versa.
        for pair in versions.windows(2) {
            assert!(
                accepts(&pair[0], &pair[1]) && accepts(&pair[1], &pair[0]),
                "{cause}"
            );
        }

        let first = &versions[0];
        let last = &versions[versions.len() - 1];
        assert!(!accepts(last, first), "{cause}: {}", versions.len());
        let writes = fake.state().writes.clone();
        assert!(!writes.iter().any(|w| w.contains("pods/")), "{writes:?}");
    }
}

#[tokio::test]
async fn a_renewal_of_the_ca_waits_for_its_overlap_and_for_every_server() {
    let spec = |renewal: Value| {
        let mut spec = secure(&json!({}));
        spec["security"]["caRenewal"] = renewal;
        spec
    };
    let (fake, context) = running(spec(Value::Null)).await;
    let before = secret(&fake, OWN_TLS);
    fake.user_applies("demo", spec(json!({"generation": 2})));
    converge(&fake, &context, "demo").await;
    let trusting = secret(&fake, OWN_TLS);
    assert_eq!(trusting[CERTIFICATE], before[CERTIFICATE]);
    assert_eq!(trusting[CA_CERTIFICATE].matches("BEGIN").count(), 2);
    let writes = fake.state().writes.clone();
    assert!(
        !writes.iter().any(|w| w.contains("statefulsets/")),
        "{writes:?}"
    );

    fake.user_applies("demo", spec(json!({"generation": 2, "overlap": "0s"})));
    fake.state().silent.insert("demo-namesrv-1".to_owned());
    reconcile_once(&fake, &context, "demo").await.unwrap();
    assert!(secret(&fake, OWN_TLS) == trusting);
    fake.state().silent.clear();
    converge(&fake, &context, "demo").await;
    assert!(!accepts(&secret(&fake, OWN_TLS), &before));
}

#[tokio::test]
async fn users_without_tls_cause_one_warning_until_tls_is_added() {
    let (fake, context) = running(secure(&Value::Null)).await;
    let warnings = fake.state().warnings.clone();
    assert!(
        matches!(&warnings[..], [one] if one.starts_with("UsersWithoutTls: ")),
        "{warnings:?}"
    );
    assert_eq!(condition(&fake, "demo", "SecurityWarning").0, "True");
    assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
    fake.user_applies("demo", secure(&json!({})));
    converge(&fake, &context, "demo").await;
    let status = fake.get("rocketclusters", "demo").unwrap()["status"].to_string();
    assert!(!status.contains("SecurityWarning"), "{status}");
}

#[tokio::test]
async fn a_missing_permission_for_secrets_stalls_this_generation_and_names_the_remedy() {
    let (fake, context) = running(json!({"mode": "2m-2s-async"})).await;
    fake.state().forbidden.insert("secrets");
    fake.user_applies("demo", secure(&json!({})));
    // This reconcile writes the default number of groups into the spec, which increments the
    // RocketCluster's generation.
    reconcile_once(&fake, &context, "demo").await.unwrap_err();
    for _ in 0..2 {
        reconcile_once(&fake, &context, "demo").await.unwrap_err();
        let (status, _, message) = condition(&fake, "demo", "Stalled");
        assert_eq!(status, "True");
        assert!(message.contains("clusters.security=true"), "{message}");
        let cluster = fake.get("rocketclusters", "demo").unwrap();
        assert_eq!(
            cluster["status"]["observedGeneration"],
            cluster["metadata"]["generation"]
        );
    }
    fake.state().forbidden.clear();
    converge(&fake, &context, "demo").await;
}

#[tokio::test]
async fn the_certificate_follows_the_external_host_name() {
    let mut spec = json!({"mode": "single-master", "security": {"tls": {}}});
    let (fake, context) = running(spec.clone()).await;
    let has_name = |host: &str| {
        let pem = secret(&fake, OWN_TLS)[CERTIFICATE].clone();
        let text: String = pem.lines().filter(|l| !l.starts_with('-')).collect();
        let ByteString(der) = serde_json::from_value(json!(text)).unwrap();
        der.windows(host.len()).any(|part| part == host.as_bytes())
    };

    for (host, name) in [
        ("mq.example.org", "mq.example.org"),
        ("b-{name}.example.org", "*.example.org"),
    ] {
        assert!(!has_name(name));
        spec["listeners"] =
            json!([{"name": "external", "type": "NodePort", "firstPort": 30000, "host": host}]);
        fake.user_applies("demo", spec.clone());
        converge(&fake, &context, "demo").await;
        assert!(has_name(name));
        let issued = secrets(&fake);
        converge(&fake, &fake.context(), "demo").await;
        assert!(secrets(&fake) == issued);
    }
}

fn has_external_service(fake: &FakeKube) -> bool {
    let services = fake.names("services");
    services.iter().any(|name| name.ends_with("-external"))
}

fn with_node_ports() -> Value {
    let listener = json!({"name": "external", "type": "NodePort", "firstPort": 30000, "host": "mq.example.org"});
    json!({"mode": "single-master", "listeners": [listener]})
}

#[tokio::test]
async fn a_listener_is_opened_only_when_all_servers_have_the_security_of_the_same_edit() {
    // Another listener is already open.
    let vpn = json!({"name": "vpn", "type": "ClusterIP"});
    let (fake, context) = running(json!({"mode": "single-master", "listeners": [vpn]})).await;
    let mut spec = with_node_ports();
    spec["listeners"].as_array_mut().unwrap().push(vpn);
    spec["security"] = enforcing(Some("mine"))["security"].take();
    fake.user_applies("demo", spec);
    nodes::reconcile_times(&fake, &context, 10).await;
    assert!(!has_external_service(&fake));
    fake.insert("secrets", tls_secret("mine").await);
    nodes::reconcile_times(&fake, &context, 2).await;
    assert!(!has_external_service(&fake));
    converge(&fake, &context, "demo").await;
    assert!(has_external_service(&fake));
}

#[tokio::test]
async fn a_listener_is_opened_only_with_the_network_policy_of_the_same_edit() {
    let mut spec = with_node_ports();
    spec["networkPolicy"] = json!({});
    let (other, _) = running(spec.clone()).await;
    let name = other.names("networkpolicies").remove(0);
    let (fake, context) = running(json!({"mode": "single-master"})).await;
    let metadata = json!({"name": name, "namespace": "shop"});
    fake.insert("networkpolicies", json!({"metadata": metadata}));
    fake.user_applies("demo", spec);
    nodes::reconcile_times(&fake, &context, 3).await;
    assert!(!has_external_service(&fake));
    fake.remove("networkpolicies", &name);
    converge(&fake, &context, "demo").await;
    assert!(has_external_service(&fake));
}

#[tokio::test]
async fn a_listener_gets_another_type_only_when_all_servers_have_the_security_of_the_same_edit() {
    let permissive = json!({"tls": {"mode": "Permissive"}});
    for before in [Value::Null, permissive.clone()] {
        let inside = json!({"name": "external", "type": "ClusterIP"});
        let spec = json!({"mode": "single-master", "listeners": [inside], "security": before});
        let (fake, context) = running(spec).await;
        let kind =
            || fake.get("services", "demo-broker-0-0-external").unwrap()["spec"]["type"].take();
        let mut spec = with_node_ports();
        spec["security"] = permissive.clone();
        spec["listeners"][0]["tls"] = json!({});
        fake.user_applies("demo", spec);
        nodes::reconcile_times(&fake, &context, 2).await;
        assert_eq!(kind(), "ClusterIP");
        converge(&fake, &context, "demo").await;
        assert_eq!(kind(), "NodePort");
    }
}
