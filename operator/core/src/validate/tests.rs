//! Gives the same invalid inputs to the CRD's CEL rules (evaluated without an API server) and to
//! `validate`.

use std::sync::LazyLock;

use kube::CustomResourceExt as _;
use kube::core::cel::Validator;
use serde_json::json;

use super::*;
use crate::api::MAX_GROUPS;

fn cluster(spec: Value) -> RocketCluster {
    named("demo", spec)
}

fn named(name: &str, spec: Value) -> RocketCluster {
    serde_json::from_value(json!({
        "apiVersion": "rocketcluster.io/v1beta1",
        "kind": "RocketCluster",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": spec,
    }))
    .unwrap()
}

fn problems(cluster: &RocketCluster) -> String {
    validate(cluster, &OperatorDefaults::default())
        .map(|_| String::new())
        .unwrap_or_else(|invalid| invalid.to_string())
}

/// Returns the errors that the CEL rules report. This function does not call `validate_cel`,
/// because `validate_cel` spends most of its time rebuilding the schema.
fn cel_errors(new: &RocketCluster, old: Option<&RocketCluster>) -> String {
    static SCHEMA: LazyLock<Value> = LazyLock::new(|| {
        let schema = RocketCluster::crd().spec.versions.remove(0).schema.unwrap();
        json!(schema.open_api_v3_schema.unwrap())
    });
    let old = old.map(|old| json!(old));
    let checked = Validator::new().validate(&SCHEMA, &json!(new), old.as_ref());
    checked.map_or_else(|errors| errors.to_string(), |()| String::new())
}

fn cel(cluster: &RocketCluster) -> String {
    cel_errors(cluster, None)
}

fn cel_update(old: Value, new: Value) -> String {
    cel_errors(&cluster(new), Some(&cluster(old)))
}

#[test]
fn valid_specs_pass_both_cel_and_validate() {
    for spec in [
        json!({"mode": "single-master"}),
        json!({"mode": "single-master", "broker": {"groups": 1, "replicasPerGroup": 1}}),
        json!({"mode": "multi-master"}),
        json!({"mode": "multi-master", "broker": {"groups": 1}}),
        json!({"mode": "2m-2s-async"}),
        json!({"mode": "2m-2s-sync", "broker": {"groups": 1, "replicasPerGroup": 3, "config": {"inSyncReplicas": 3}}}),
        json!({"mode": "dledger"}),
        json!({"mode": "dledger", "broker": {"groups": 2, "replicasPerGroup": 5, "config": {"preferredLeaderId": "n4"}}}),
        json!({"mode": "multi-master", "clusterName": "Default_Cluster", "broker": {"groups": 12}}),
        json!({"mode": "multi-master", "nameServer": {"replicas": 3, "config": {"orderMessageEnable": true}}}),
        json!({"mode": "single-master", "broker": {"config": {"flushDiskType": "SYNC_FLUSH", "fileReservedTime": 48, "diskMaxUsedSpaceRatio": "75"}}}),
        json!({"mode": "single-master", "broker": {"storage": {"size": "1.5Ti", "storageClassName": "fast", "whenDeleted": "Delete"}}}),
        json!({"mode": "single-master", "image": {"repository": "localhost:5000/rocket/cluster", "tag": "1.2.3-rc.1"}}),
        json!({"mode": "single-master", "console": {}}),
        json!({"mode": "single-master", "console": {"allowChanges": true, "pod": {"env": [{"name": "ROCKETMQ_ACCESS_KEY", "value": "x"}]},
            "ingress": {"host": "*.mq.example.org", "path": "/a/mq-1/", "className": "nginx", "tlsSecretRef": {"name": "mq.example.org"}}}}),
        json!({"mode": "single-master", "broker": {"pod": {
            "volumes": [{"name": "certs", "secret": {"secretName": "x"}}],
            "volumeMounts": [{"name": "certs", "mountPath": "/certs", "readOnly": true}],
        }}}),
    ] {
        let cluster = cluster(spec.clone());
        assert_eq!(cel(&cluster), "", "{spec}");
        assert_eq!(problems(&cluster), "", "{spec}");
    }
}

#[test]
fn validate_rejects_everything_that_the_api_server_rejects() {
    for (spec, sentence) in [
        (
            json!({"mode": "single-master", "broker": {"groups": 2}}),
            "single-master has one broker group",
        ),
        (
            json!({"mode": "multi-master", "broker": {"replicasPerGroup": 2}}),
            "one broker in a group",
        ),
        (
            json!({"mode": "dledger", "broker": {"replicasPerGroup": 4}}),
            "odd",
        ),
        (
            json!({"mode": "dledger", "broker": {"replicasPerGroup": 1}}),
            "odd",
        ),
        (
            json!({"mode": "2m-2s-async", "broker": {"replicasPerGroup": 1}}),
            "2 or more|two or more",
        ),
        (
            json!({"mode": "2m-2s-sync", "broker": {"replicasPerGroup": 1}}),
            "2 or more|two or more",
        ),
        (
            json!({"mode": "single-master", "broker": {"pod": {"volumes": [{"name": "data", "emptyDir": {}}]}}}),
            "the volume names data and config belong to the operator",
        ),
        (
            json!({"mode": "single-master", "broker": {"pod": {"volumes": [{"name": "x"}]}}}),
            "exactly one source",
        ),
        (
            json!({"mode": "single-master", "broker": {"pod": {"volumes": [{"name": "x", "emptyDir": {}}], "volumeMounts": [{"name": "x", "mountPath": "/data/x"}]}}}),
            "belong to the operator",
        ),
        (
            json!({"mode": "single-master", "console": {"ingress": {"host": "MQ.example.org:80"}}}),
            "a DNS name such as mq.example.org",
        ),
        (
            json!({"mode": "single-master", "console": {"ingress": {"host": "10.0.0.1"}}}),
            "not an IP address",
        ),
        (
            json!({"mode": "single-master", "console": {"ingress": {"path": "/a//b"}}}),
            "a plain path such as /console",
        ),
        (
            json!({"mode": "single-master", "console": {"ingress": {"path": "console"}}}),
            "a plain path such as /console",
        ),
    ] {
        let cluster = cluster(spec.clone());
        for text in [cel(&cluster), problems(&cluster)] {
            assert!(
                sentence.split('|').any(|s| text.contains(s)),
                "{spec}: {text}"
            );
        }
    }
}

#[test]
fn the_console_proxy_needs_valid_addresses_and_sign_in() {
    let with =
        |console: serde_json::Value| cluster(json!({"mode": "single-master", "console": console}));
    let proxy = json!({"userHeader": "X-User", "addresses": ["10.0.0.0/8", "fd00::1"]});
    assert_eq!(problems(&with(json!({"proxy": proxy}))), "");
    for (console, sentence) in [
        (
            json!({"proxy": {"userHeader": "X-User", "addresses": ["10.0.0.0/40"]}}),
            "\"10.0.0.0/40\" is not an address such as 10.0.0.1 or 10.0.0.0/8",
        ),
        (
            json!({"proxy": {"userHeader": "X User"}}),
            "must be the name of a header",
        ),
        (
            json!({"signIn": false, "proxy": proxy}),
            "a proxy signs everybody in",
        ),
    ] {
        let message = problems(&with(console));
        assert!(message.contains(sentence), "{message}");
    }
}

#[test]
fn names_must_leave_room_for_derived_names() {
    let longest = "a".repeat(MAX_NAME_LENGTH);
    let fits = named(&longest, json!({"mode": "single-master"}));
    assert_eq!(
        (cel(&fits), problems(&fits)),
        (String::new(), String::new())
    );

    let group = crate::names::broker_group(&longest, MAX_GROUPS - 1);
    assert!(group.len() <= 52, "{group}");
    for name in [
        "a".repeat(MAX_NAME_LENGTH + 1),
        "a.b".to_owned(),
        "1a".to_owned(),
        "a-".to_owned(),
        "A".to_owned(),
    ] {
        let cluster = named(&name, json!({"mode": "single-master"}));
        assert!(
            cel(&cluster).contains("metadata.name"),
            "{name}: {}",
            cel(&cluster)
        );
        assert!(problems(&cluster).contains("metadata.name"), "{name}");
    }
}

#[test]
fn allowed_spec_changes_are_accepted() {
    for (old, new) in [
        (
            json!({"mode": "single-master"}),
            json!({"mode": "multi-master"}),
        ),
        (
            json!({"mode": "multi-master"}),
            json!({"mode": "multi-master", "broker": {"groups": 3}}),
        ),
        (
            json!({"mode": "single-master"}),
            json!({"mode": "single-master", "clusterName": "demo"}),
        ),
        (
            json!({"mode": "single-master"}),
            json!({"mode": "2m-2s-async", "broker": {"groups": 1}}),
        ),
        (
            json!({"mode": "multi-master"}),
            json!({"mode": "2m-2s-sync"}),
        ),
        (
            json!({"mode": "2m-2s-async"}),
            json!({"mode": "2m-2s-sync", "broker": {"groups": 3, "replicasPerGroup": 3}}),
        ),
        (
            json!({"mode": "2m-2s-sync"}),
            json!({"mode": "2m-2s-async"}),
        ),
        (
            json!({"mode": "2m-2s-async", "broker": {"groups": 1}}),
            json!({"mode": "single-master", "broker": {"groups": 1}}),
        ),
        (
            json!({"mode": "2m-2s-sync", "broker": {"replicasPerGroup": 3}}),
            json!({"mode": "multi-master", "broker": {"replicasPerGroup": 1}}),
        ),
        (
            json!({"mode": "dledger"}),
            json!({"mode": "dledger", "broker": {"replicasPerGroup": 5}}),
        ),
        (
            json!({"mode": "dledger", "broker": {"replicasPerGroup": 5}}),
            json!({"mode": "dledger", "broker": {"replicasPerGroup": 3}}),
        ),
        (
            json!({"mode": "single-master", "broker": {"storage": {"size": "1024Mi"}}}),
            json!({"mode": "single-master", "broker": {"storage": {"size": "1Gi"}}}),
        ),
        (
            json!({"mode": "single-master", "nameServer": {"replicas": 3}}),
            json!({"mode": "single-master", "nameServer": {"replicas": 1}}),
        ),
    ] {
        assert_eq!(cel_update(old.clone(), new.clone()), "", "{old} -> {new}");
    }
}

#[test]
fn forbidden_spec_changes_are_rejected() {
    for (old, new, sentence) in [
        (
            json!({"mode": "single-master"}),
            json!({"mode": "single-master", "clusterName": "other"}),
            "clusterName cannot be changed",
        ),
        (
            json!({"mode": "single-master", "clusterName": "x"}),
            json!({"mode": "single-master"}),
            "clusterName cannot be changed",
        ),
        (
            json!({"mode": "multi-master"}),
            json!({"mode": "dledger"}),
            "create a second cluster and migrate",
        ),
        (
            json!({"mode": "dledger"}),
            json!({"mode": "multi-master"}),
            "create a second cluster and migrate",
        ),
        (
            json!({"mode": "2m-2s-sync"}),
            json!({"mode": "dledger"}),
            "create a second cluster and migrate",
        ),
        (
            json!({"mode": "single-master", "broker": {"storage": {"size": "2Gi"}}}),
            json!({"mode": "single-master", "broker": {"storage": {"size": "1900Mi"}}}),
            "cannot shrink",
        ),
        (
            json!({"mode": "single-master", "nameServer": {"storage": {"size": "2Gi"}}}),
            json!({"mode": "single-master"}),
            "cannot shrink",
        ),
        (
            json!({"mode": "single-master"}),
            json!({"mode": "single-master", "broker": {"storage": {"size": "20Gi", "storageClassName": "fast"}}}),
            "storageClassName cannot be changed",
        ),
        (
            json!({"mode": "single-master"}),
            json!({"mode": "single-master", "broker": {"namePrefix": "b"}}),
            "namePrefix cannot be changed",
        ),
    ] {
        let text = cel_update(old.clone(), new.clone());
        assert!(text.contains(sentence), "{old} -> {new}: {text}");
    }
}

#[test]
fn owned_keys_are_refused_with_their_owner() {
    for (config, sentence) in [
        (
            json!({"brokerName": "x"}),
            "spec.broker.config.brokerName: brokerName belongs to spec.broker.namePrefix; remove it from config",
        ),
        (
            json!({"brokerClusterName": "x"}),
            "belongs to spec.clusterName",
        ),
        (json!({"brokerRole": "SLAVE"}), "belongs to spec.mode"),
        (
            json!({"storepathrootdir": "/x"}),
            "storePathRootDir belongs to spec.broker.storage",
        ),
        (
            json!({"listenPort": 1}),
            "belongs to the operator, whose Services",
        ),
        (
            json!({"namesrvAddr": "x"}),
            "belongs to the operator, which gives",
        ),
        (json!({"a b": 1}), "not a valid property name"),
        (
            json!({"deleteWhen": [4, 16]}),
            "several values as one string",
        ),
        (
            json!({"x": {"y": 1}}),
            "must be a string, a number or a boolean",
        ),
        (
            json!({"shutdownDrainMs": "soon"}),
            "\"soon\" is not a number of milliseconds",
        ),
        (
            json!({"shutdownDrainMs": 600_001}),
            "is not a number of milliseconds",
        ),
    ] {
        let text = problems(&cluster(
            json!({"mode": "single-master", "broker": {"config": config}}),
        ));
        assert!(text.contains(sentence), "{config}: {text}");
    }

    let text = problems(&cluster(
        json!({"mode": "single-master", "nameServer": {"config": {"kvConfigPath": "/x"}}}),
    ));
    assert!(
        text.contains("kvConfigPath belongs to spec.nameServer.storage"),
        "{text}"
    );
}

#[test]
fn invalid_config_values_are_rejected_before_they_reach_a_broker() {
    for (spec, sentence) in [
        (
            json!({"mode": "single-master", "broker": {"config": {"fileReservedTime": "soon"}}}),
            "spec.broker.config.fileReservedTime: \"soon\" is not a whole number of hours from 1 to 2147483647, such as 72",
        ),
        (
            json!({"mode": "single-master", "broker": {"config": {"traceOn": "perhaps"}}}),
            "spec.broker.config.traceOn: \"perhaps\" is not true or false",
        ),
        (
            json!({"mode": "2m-2s-sync", "broker": {"config": {"inSyncReplicas": 3}}}),
            "asks for more copies than the 2 brokers of a group can hold",
        ),
        (
            json!({"mode": "dledger", "broker": {"config": {"preferredLeaderId": "n3"}}}),
            "there is no member \"n3\": the members of a group are n0 to n2",
        ),
        (
            json!({"mode": "2m-2s-sync", "broker": {"config": {"preferredLeaderId": "n0"}}}),
            "applies only to mode dledger",
        ),
        (
            json!({"mode": "dledger", "broker": {"config": {"dLegerPeers": "n0-x:1"}}}),
            "dLegerPeers belongs to spec.mode",
        ),
    ] {
        let text = problems(&cluster(spec.clone()));
        assert!(text.contains(sentence), "{spec}: {text}");
    }
}

#[test]
fn only_the_operators_domain_and_its_subdomains_are_reserved() {
    assert!(is_operator_annotation("rocketcluster.io/group"));
    assert!(is_operator_annotation("config.rocketcluster.io/hash"));
    assert!(!is_operator_annotation("myrocketcluster.io/team"));
}

#[test]
fn all_problems_are_reported_at_once() {
    let invalid = validate(
        &cluster(json!({
            "mode": "single-master",
            "console": {"pod": {"antiAffinity": "Required"}, "ingress": {"className": "Nginx", "tlsSecretRef": {"name": "a b"}, "annotations": {"rocketcluster.io/x": "y"}}},
            "broker": {"groups": 2, "config": {"brokerId": 1}, "pod": {"env": [{"name": "ROCKETMQ_LISTEN_PORT", "value": "1"}], "labels": {"rocketcluster.io/group": "7"}}},
        })),
        &OperatorDefaults::default(),
    )
    .unwrap_err();
    let paths: Vec<&str> = invalid.0.iter().map(|p| p.path.as_str()).collect();
    assert_eq!(
        paths,
        [
            "spec.broker.groups",
            "spec.broker.config.brokerId",
            "spec.broker.pod.labels",
            "spec.broker.pod.env",
            "spec.console.pod.antiAffinity",
            "spec.console.ingress.className",
            "spec.console.ingress.tlsSecretRef.name",
            "spec.console.ingress.annotations",
        ]
    );
}

#[test]
fn defaults_come_from_the_mode_and_the_installation() {
    let defaults = OperatorDefaults {
        repository: "reg.example/rc/".to_owned(),
        tag: "1.0".to_owned(),
        pull_policy: PullPolicy::Always,
        ..OperatorDefaults::default()
    };
    let got = validate(&cluster(json!({"mode": "multi-master"})), &defaults).unwrap();
    assert_eq!(
        (
            got.name_server.replicas,
            got.broker.groups.len(),
            got.broker.replicas_per_group
        ),
        (2, 2, 1)
    );
    assert_eq!(
        (got.cluster_name.as_str(), got.namespace.as_str()),
        ("demo", "shop")
    );
    assert_eq!(got.broker.image, "reg.example/rc/mqbroker:1.0");
    assert_eq!(got.name_server.image, "reg.example/rc/mqnamesrv:1.0");

    let got = validate(&cluster(json!({"mode": "single-master", "image": {"tag": "2.0"}, "broker": {"config": {"shutdownDrainMs": 0}}})), &defaults).unwrap();
    assert_eq!(
        (
            got.name_server.replicas,
            got.broker.groups.len(),
            got.broker.shutdown_drain_ms
        ),
        (1, 1, 0)
    );
    assert_eq!(got.broker.image, "reg.example/rc/mqbroker:2.0");
    assert!(
        got.broker.config.is_empty(),
        "rendered from the checked number alone"
    );
}

#[test]
fn quantities_are_parsed_as_bytes() {
    for (text, bytes) in [
        ("1", Some(1)),
        ("1k", Some(1000)),
        ("1Ki", Some(1024)),
        ("1.5Gi", Some(1_610_612_736)),
        ("0.001", Some(1)),
        ("1.0001Gi", None),
        ("Gi", None),
        ("-1Gi", None),
        ("1e3", None),
        ("", None),
    ] {
        assert_eq!(size_bytes(text), bytes, "{text}");
    }
}

#[test]
fn fenced_pods_and_maintenance_time_zones_must_exist() {
    let spec = |mode: &str, fenced: &str, zone: &str| {
        cluster(json!({"mode": mode, "broker": {"fenced": [fenced]},
            "updates": {"maintenanceWindows": [{"start": "02:00", "duration": "1h", "timeZone": zone}]}}))
    };
    let right = spec("2m-2s-async", "demo-broker-1-1", "America/New_York");
    assert_eq!(problems(&right), "");

    for pod in [
        "other-broker-0-0",
        "broker-0",
        "demo-broker-0",
        "demo-namesrv-0",
    ] {
        let message = problems(&spec("multi-master", pod, "UTC"));
        assert!(
            message.starts_with("spec.broker.fenced: there is no broker pod"),
            "{pod}: {message}"
        );
    }

    let message = problems(&spec("2m-2s-async", "demo-broker-0-0", "Berlin"));
    assert!(
        message.contains("there is no time zone \"Berlin\""),
        "{message}"
    );
}

#[test]
fn the_name_of_the_backup_sidecar_is_reserved() {
    let spec = |mode: &str, sidecar: &str| {
        cluster(json!({"mode": mode, "broker": {
            "backup": {"to": "s3://backups"}, "pod": {"sidecars": [{"name": sidecar, "image": "x"}]}}}))
    };
    assert_eq!(problems(&spec("2m-2s-async", "logs")), "");
    let message = problems(&spec("dledger", "backup"));
    assert!(
        message.contains("the name backup belongs to the operator"),
        "{message}"
    );
}

#[test]
fn a_restore_needs_a_new_cluster_and_a_time() {
    let with = |mode: &str, restore: serde_json::Value| {
        cluster(json!({"mode": mode, "bootstrap": {"restore": restore}}))
    };
    let sound = json!({"from": "s3://b", "at": "2026-01-31T12:00:00+01:00"});
    for mode in ["2m-2s-sync", "dledger"] {
        assert_eq!(problems(&with(mode, sound.clone())), "");
    }
    let message = problems(&with(
        "dledger",
        json!({"from": "s3://b", "at": "2026-13-31T12:00:00Z"}),
    ));
    assert!(message.contains("is not a valid time"), "{message}");

    let restored = with("2m-2s-sync", sound);
    let plain = with("2m-2s-sync", serde_json::Value::Null);
    assert!(restored.validate_cel_update(&restored).is_ok());
    assert!(plain.validate_cel_update(&restored).is_ok());
    let message = restored
        .validate_cel_update(&plain)
        .unwrap_err()
        .to_string();
    assert!(message.contains("only on a new cluster"), "{message}");
    let both = json!({"from": "s3://b", "at": "2026-01-31T12:00:00Z", "backup": "x"});
    assert!(cel(&with("2m-2s-sync", both)).contains("only one of"));
}

#[test]
fn failover_needs_slaves_a_majority_of_name_servers_and_its_keys() {
    let refusal = |mode: &str, broker: Value, name_server: Value| {
        let object = cluster(json!({"mode": mode, "broker": broker, "nameServer": name_server}));
        let refusal = problems(&object);
        // The CEL rules cannot check config keys. So if `validate` complains about a config key, do
        // not expect the CEL rules to agree.
        if !refusal.contains("belongs to") {
            assert_eq!(cel(&object).is_empty(), refusal.is_empty(), "{refusal}");
        }
        refusal
    };

    let on = json!({"failover": {}});
    let none = json!({});
    let required = json!({"failover": {"dataDurability": "Required"}});
    let key = json!({"minInSyncReplicas": 1});
    assert_eq!(refusal("2m-2s-sync", required.clone(), none.clone()), "");
    assert_eq!(
        refusal("2m-2s-async", on.clone(), json!({"replicas": 5})),
        ""
    );
    assert_eq!(
        refusal("2m-2s-sync", json!({"config": key}), none.clone()),
        ""
    );

    for (mode, broker, name_server, says) in [
        (
            "2m-2s-sync",
            &on,
            json!({"replicas": 2}),
            "set 3 or 5, not 2",
        ),
        (
            "2m-2s-sync",
            &on,
            json!({"replicas": 4}),
            "set 3 or 5, not 4",
        ),
        ("dledger", &on, none.clone(), "elects its master without it"),
        ("multi-master", &on, none.clone(), "has no slave to promote"),
        (
            "2m-2s-async",
            &required,
            none.clone(),
            "is for mode 2m-2s-sync",
        ),
        (
            "2m-2s-sync",
            &json!({"failover": {}, "config": key}),
            none,
            "minInSyncReplicas belongs to spec.broker.failover",
        ),
        (
            "2m-2s-sync",
            &on,
            json!({"config": {"controllerStorePath": "/x"}}),
            "controllerStorePath belongs to",
        ),
    ] {
        let refusal = refusal(mode, broker.clone(), name_server);
        assert!(refusal.contains(says), "{says}: {refusal}");
    }
}

#[test]
fn pod_additions_must_not_collide_with_those_of_the_operator() {
    let init = |name: &str| json!([{"name": name, "image": "x"}]);
    for (mut spec, says) in [
        (
            json!({"labels": {"app.kubernetes.io/managed-by": "me"}}),
            "spec.labels",
        ),
        (
            json!({"broker": {"pod": {"sidecars": init("x"), "initContainers": init("x")}}}),
            "initContainers: there is another container x",
        ),
        (
            json!({"bootstrap": {"restore": {"from": "s3://b"}}, "broker": {"pod": {"initContainers": init("restore")}}}),
            "initContainers: with spec.bootstrap.restore",
        ),
        (
            json!({"listeners": [{"name": "a", "type": "NodePort", "host": "mq", "firstPort": 30000, "grpcBootstrapPort": 30005}]}),
            "choose one below firstPort",
        ),
        (
            json!({"listeners": [{"name": "a", "type": "NodePort", "firstPort": 65500, "portsPerGroup": 27}], "mode": "multi-master"}),
            "there is none above 65535",
        ),
        (
            json!({"listeners": [{"name": "a", "type": "NodePort", "firstPort": 30000, "portsPerGroup": 3}], "mode": "dledger"}),
            "portsPerGroup: must be 9 or more",
        ),
        (
            json!({"listeners": [{"name": "a", "type": "HostPort", "tls": {}}]}),
            "needs spec.security.tls",
        ),
        (
            json!({"listeners": [{"name": "a", "type": "HostPort", "tls": {}}], "security": {"tls": {"mode": "Permissive", "requireClientCertificates": true}}}),
            "is for all listeners",
        ),
        (
            json!({"listeners": [{"name": "a", "type": "HostPort", "brokers": [{"pod": "other-broker-0-0"}]}]}),
            "is not a broker pod",
        ),
        (
            json!({"networkPolicy": {"egress": {}}, "broker": {"backup": {"to": "s3://b"}}}),
            "reach the object store",
        ),
    ] {
        if spec["mode"].is_null() {
            spec["mode"] = json!("single-master");
        }
        let cluster = RocketCluster::new("demo", serde_json::from_value(spec).unwrap());
        let problems = validate(&cluster, &OperatorDefaults::default()).unwrap_err();
        assert!(problems.to_string().contains(says), "{problems}");
    }
}

#[test]
fn cel_and_validate_both_check_duration_ranges() {
    let window = r#""updates": {"maintenanceWindows": [{"start": "02:00", "duration": X}]}"#;
    let overlap = r#""security": {"caRenewal": {"overlap": X}}"#;
    let drain = r#""bootstrap": {"migration": {"nameServers": ["old:1"], "drainPeriod": X}}"#;
    let backup = |field: &str| format!(r#""broker": {{"backup": {{"to": "s3://b", {field}}}}}"#);
    let every = backup(r#""every": X"#);
    let keep = backup(r#""keep": X"#);
    let drill = backup(r#""drill": {"every": X}"#);

    for (field, right, wrong, range) in [
        (
            window,
            ["60m", "1d"],
            &["3599s", "25h"][..],
            "from 1h to 24h",
        ),
        (overlap, ["0s", "2160h"], &["91d"], "from 0s to 90d"),
        (drain, ["0s", "4m"], &["241s"], "from 0s to 240s"),
        (&every, ["1s", "9999999d"], &["0m"], "at least 1s"),
        (&keep, ["1s", "7d"], &["0d"], "at least 1s"),
        (&drill, ["1s", "7d"], &["0s"], "at least 1s"),
    ] {
        let verdicts = |value: &str| {
            let field = field.replace('X', &format!("{value:?}"));
            let spec = format!(r#"{{"mode": "multi-master", {field}}}"#);
            let cluster = cluster(spec.parse().unwrap());
            [cel(&cluster), problems(&cluster)]
        };
        for value in right {
            assert_eq!(verdicts(value), ["", ""], "{field}: {value}");
        }
        for verdict in wrong.iter().flat_map(|value| verdicts(value)) {
            assert!(
                verdict.contains(&format!("must be {range}")),
                "{field}: {verdict}"
            );
        }
    }
}

#[test]
fn cel_and_validate_both_reject_mutually_exclusive_fields() {
    let bootstrap = json!({"restore": {"from": "s3://b"}, "migration": {"nameServers": ["old:1"]}});
    let pod = json!({"zoneSpread": "Required", "topologySpreadConstraints": []});
    for spec in [
        json!({"mode": "multi-master", "bootstrap": bootstrap}),
        json!({"mode": "multi-master", "broker": {"pod": pod}}),
    ] {
        let cluster = cluster(spec);
        assert!(cel(&cluster).contains("only one of"), "{cluster:?}");
        assert_ne!(problems(&cluster), "");
    }
}

#[test]
fn a_memory_limit_must_have_room_for_the_budget() {
    let limit = |size: &str| json!({"limits": {"memory": size}});
    let broker = json!({
        "config": {"memoryBudgetBytes": 1 << 30}, "resources": limit("1Gi"), "groups": 1,
        "pools": [{"name": "a"},
            {"name": "b", "firstGroup": 1, "groups": 1, "resources": limit("2Gi")},
            {"name": "c", "firstGroup": 2, "groups": 1, "resources": limit("512Mi")}],
    });
    let object =
        json!({"metadata": {"name": "demo"}, "spec": {"mode": "multi-master", "broker": broker}});
    let invalid = validate(
        &serde_json::from_value(object).unwrap(),
        &OperatorDefaults::default(),
    );
    let message = invalid.unwrap_err().to_string();
    let names = |path: &str| message.contains(&format!("{path}.resources.limits.memory"));
    assert_eq!(
        ["broker", "pools[1]", "pools[2]"].map(names),
        [true, false, true],
        "{message}"
    );
}
