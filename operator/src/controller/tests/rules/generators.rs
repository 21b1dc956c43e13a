//! Generates the values that simulated users give to the fields of all five custom resource kinds.
//!
//! Each new field of a custom resource needs one row in this file. A row has the field's path below
//! `spec`, and a JSON list of possible values. The value `null` removes the field. A field may also
//! appear within the value of its parent field.
//!
//! There are two placeholders: `*` stands for both `broker` and `nameServer`, and `NAME` stands for
//! the name of the object.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::fixtures::chaos::Rng;

/// The highest broker group number that the generators produce.
pub(super) const MAX_GROUP: i64 = 5;

type FieldGenerators = &'static [(&'static str, &'static str)];

#[rustfmt::skip]
const CLUSTER: FieldGenerators = &[
    ("mode", r#"["single-master", "multi-master", "2m-2s-async", "2m-2s-sync", "dledger"]"#),
    // The simulated controller knows only the default names.
    ("clusterName", r#"[null, "demo"]"#),
    ("broker.namePrefix", r#"[null, "broker"]"#),
    ("broker.names", r#"[null, ["broker-0"]]"#),
    ("bootstrap.migration", r#"[{"nameServers": ["old:9876"], "takeOver": ["broker-0"], "drainPeriod": "0s"}]"#),
    ("image.tag", r#"[null, "2", "bad", "crashes"]"#),
    ("image.repository", r#"[null, "mirror.example.org/mq"]"#),
    ("image.digests", r#"[null, {"nameServer": "sha256:1111111111111111111111111111111111111111111111111111111111111111",
        "broker": "sha256:2222222222222222222222222222222222222222222222222222222222222222",
        "tools": "sha256:3333333333333333333333333333333333333333333333333333333333333333"}]"#),
    ("image.pullPolicy", r#"[null, "Always"]"#),
    ("labels", r#"[null, {"team": "shop"}]"#),
    ("paused", "[true, false]"),
    ("hibernated", "[true, false]"),
    ("updates.policy", r#"["Automatic", "Manual"]"#),
    ("updates.skipImageCheck", "[true, false]"),
    ("updates.maintenanceWindows", r#"[null, [{"days": ["Sun"], "start": "02:00", "duration": "1h", "timeZone": "UTC"}]]"#),
    ("listeners", r#"[null, [{"name": "edge", "type": "HostPort"}], [{"name": "vpn", "type": "ClusterIP", "tls": {"mode": "Permissive"}}],
        [{"name": "public", "type": "NodePort", "firstPort": 30000}, {"name": "vpn", "type": "ClusterIP"}],
        [{"name": "public", "type": "NodePort", "firstPort": 31000, "portsPerGroup": 15, "host": "mq.example.org", "grpcBootstrapPort": 30999,
            "externalTrafficPolicy": "Local", "tls": {}}],
        [{"name": "public", "type": "LoadBalancer", "host": "{name}.example.org", "annotations": {"a": "{host}"}, "loadBalancerClass": "example.org/lb",
            "brokers": [{"pod": "demo-broker-0-0", "host": "a.example.org", "annotations": {"b": "c"}}],
            "loadBalancerSourceRanges": ["203.0.113.0/24"], "ipFamilyPolicy": "PreferDualStack"}]]"#),
    ("tenants", r#"[null, [{"namespace": "team", "prefix": "team-"}], [{"namespace": "team", "prefix": "team-a-", "allowCompaction": true}],
        [{"namespace": "team", "prefix": "team-", "quota": {"topics": 1, "queues": 1, "consumerGroups": 1, "users": 1,
        "perUser": {"messagesInPerSecond": 1, "bytesInPerSecond": 1, "messagesOutPerSecond": 1, "bytesOutPerSecond": 1, "connections": 1, "waitingPolls": 1}}}]]"#),
    ("networkPolicy", "[null, {}]"),
    ("networkPolicy.clients", r#"[null, [{"podSelector": {}}]]"#),
    ("networkPolicy.consoleClients", r#"[null, [{"podSelector": {}}]]"#),
    ("networkPolicy.metricsClients", r#"[null, [{"podSelector": {}}]]"#),
    ("networkPolicy.egress", r#"[null, {}, {"additionalRules": [{"ports": [{"port": 443}]}]}]"#),
    ("security", r#"[null, {"authentication": {}, "tls": {"mode": "Enforcing"}}]"#),
    ("security.authentication", r#"[null, {"mode": "Permissive"}, {"mode": "Enforcing"}]"#),
    ("security.brokersPasswordRenewal.generation", "[1, 2]"),
    ("security.tls", "[null, {}]"),
    ("security.tls.mode", r#"["Permissive", "Enforcing"]"#),
    ("security.tls.secretRef", r#"[null, {"name": "mine"}]"#),
    ("security.tls.requireClientCertificates", "[true, false]"),
    ("security.caRenewal", r#"[null, {"generation": 2, "overlap": "60s"}]"#),
    ("console", r#"[null, {}, {"allowChanges": true, "signIn": true}, {"proxy": {"userHeader": "X-User", "addresses": ["10.0.0.0/8"]}}]"#),
    ("console.ingress", r#"[null, {"host": "mq.example.org", "path": "/mq", "className": "nginx", "tlsSecretRef": {"name": "web"}, "annotations": {"a": "b"}}]"#),
    ("console.resources", r#"[null, {"limits": {"memory": "1Gi"}}]"#),
    ("nameServer.replicas", "[1, 2, 3]"),
    ("nameServer.config", r#"[null, {"orderMessageEnable": true}]"#),
    ("broker.groups", "[1, 2, 3]"),
    // In each value, one pool takes its size from `broker.groups`, and no group has a number above
    // `MAX_GROUP`.
    ("broker.pools", r#"[null, [{"name": "standard", "resources": {"limits": {"memory": "2Gi"}}}],
        [{"name": "moved", "storage": {"storageClassName": "ssd"}, "pod": {"nodeSelector": {"disk": "ssd"}}}],
        [{"name": "standard"}, {"name": "large", "firstGroup": 3, "groups": 1, "storage": {"size": "3Gi", "storageClassName": "ssd"},
            "pod": {"nodeSelector": {"disk": "ssd"}, "tolerations": [{"operator": "Exists"}]}}],
        [{"name": "standard", "groups": 0}, {"name": "large", "firstGroup": 3, "storage": {"size": "3Gi", "storageClassName": "ssd"}}],
        [{"name": "large", "firstGroup": 3, "storage": {"size": "3Gi"}, "pod": {"affinity": {"nodeAffinity": {}}}}]]"#),
    ("broker.replicasPerGroup", "[null, 2, 3, 5]"),
    ("broker.failover", r#"[null, {}, {"dataDurability": "Preferred"}]"#),
    ("broker.fenced", r#"[null, ["demo-broker-0-0"], ["demo-broker-1-0"]]"#),
    ("broker.rebalanceTopics", r#"[null, ["orders"]]"#),
    ("broker.scaleIn.ignoredConsumerGroups", r#"[null, ["billing"]]"#),
    ("broker.scaleIn.ignoredTopics", r#"[null, ["%DLQ%billing"]]"#),
    ("broker.scaleIn.lostBrokerGroups", r#"[null, ["broker-1", "broker-2"]]"#),
    ("broker.config", r#"[null, {"flushDiskType": "SYNC_FLUSH"}, {"fileReservedTime": 48}, {"endsTheStart": true}]"#),
    ("broker.backup", r#"[null, {"to": "s3://backups/mq"},
        {"to": "s3://backups/mq", "every": "5m", "keep": "7d", "secretRef": {"name": "s3"}, "resources": {"limits": {"memory": "1Gi"}}},
        {"to": "s3://backups/mq", "restoreWhenEmpty": true, "drill": {"every": "1h", "volumeSize": "1Gi", "storageClassName": "fast"}}]"#),
    ("bootstrap.restore", r#"[{"from": "s3://backups/mq", "backup": "nightly"},
        {"from": "s3://backups/mq", "cluster": "old", "namespace": "other", "at": "2026-01-01T00:00:00Z", "secretRef": {"name": "s3"}}]"#),
    ("*.storage.size", r#"["2Gi", "3Gi"]"#),
    ("*.storage.storageClassName", r#"["fast"]"#),
    ("*.storage.whenDeleted", r#"["Retain", "Delete"]"#),
    ("*.storage.whenScaled", r#"["Retain", "Delete"]"#),
    ("*.resources", r#"[null, {"limits": {"memory": "3Gi"}}, {"requests": {"cpu": "1"}}]"#),
    ("*.disruptionBudget", r#"[null, {"policy": "Unmanaged"}, {"maxUnavailable": 2}]"#),
];

/// The fields below `pod` of brokers, name servers and console.
#[rustfmt::skip]
const POD: FieldGenerators = &[
    ("labels", r#"[null, {"tier": "mq"}]"#),
    ("annotations", r#"[null, {"a": "b"}]"#),
    ("antiAffinity", r#"["Preferred", "Required"]"#),
    ("zoneSpread", r#"["Preferred", "Required"]"#),
    ("affinity", r#"[null, {"nodeAffinity": {}}]"#),
    ("nodeSelector", r#"[null, {"disk": "fast"}]"#),
    ("tolerations", r#"[null, [{"operator": "Exists"}]]"#),
    ("topologySpreadConstraints", "[null, []]"),
    ("priorityClassName", r#"[null, "high"]"#),
    ("serviceAccountName", r#"[null, "own"]"#),
    ("imagePullSecrets", r#"[null, [{"name": "registry"}]]"#),
    ("env", r#"[null, [{"name": "TZ", "value": "UTC"}],
        [{"name": "DB", "valueFrom": {"secretKeyRef": {"name": "db", "key": "url"}}}]]"#),
    ("userId", "[null, 2000]"),
    ("sidecars", r#"[null, [{"name": "logs", "image": "logs"}]]"#),
    ("initContainers", r#"[null, [{"name": "prepare", "image": "prepare"}]]"#),
    ("volumes", r#"[null, [{"name": "a", "emptyDir": {}}, {"name": "b", "configMap": {"name": "b"}}, {"name": "c", "secret": {}},
        {"name": "d", "persistentVolumeClaim": {"claimName": "d"}}, {"name": "e", "projected": {}}, {"name": "f", "csi": {"driver": "f"}}]]"#),
    ("volumeMounts", r#"[null, [{"name": "a", "mountPath": "/a", "subPath": "a", "readOnly": true}]]"#),
];

const CLUSTER_REFS: &str = r#"[{"name": "demo"}, {"name": "demo", "namespace": "shop"}]"#;
const QUOTAS: &str = r#"[null, {}, {"messagesInPerSecond": 1, "bytesInPerSecond": 1, "messagesOutPerSecond": 1,
    "bytesOutPerSecond": 1, "connections": 1, "waitingPolls": 1}]"#;

#[rustfmt::skip]
const TOPIC: FieldGenerators = &[
    ("clusterRef", CLUSTER_REFS),
    ("topic", r#"[null, "NAME"]"#),
    ("queues", "[1, 4]"),
    ("permission", r#"["ReadWrite", "ReadOnly"]"#),
    ("orderPlacement", r#"["Cluster", "Broker"]"#),
    ("messageType", r#"["Normal", "FIFO", "Lite"]"#),
    ("liteTopicExpiration", r#"[null, "1h", "0s"]"#),
    ("cleanupPolicy", r#"["Delete", "Compaction"]"#),
    ("quota", QUOTAS),
    ("whenDeleted", r#"["Retain", "Delete"]"#),
];

#[rustfmt::skip]
const CONSUMER_GROUP: FieldGenerators = &[
    ("clusterRef", CLUSTER_REFS),
    ("group", r#"[null, "NAME"]"#),
    ("enabled", "[true, false]"),
    ("broadcasting", "[true, false]"),
    ("ordered", "[true, false]"),
    ("maxRetries", "[null, 3]"),
    ("retryQueues", "[null, 2]"),
    ("lite", r#"[null, {"topic": "orders", "wildcard": true}, {"topic": "orders", "model": "Exclusive",
        "maxSubscriptionsPerClient": 5, "resetOnTakeover": true, "resetOnUnsubscribe": true}]"#),
    ("quota", r#"[null, {}, {"messagesOutPerSecond": 1, "bytesOutPerSecond": 1, "connections": 1, "waitingPolls": 1}]"#),
    ("whenDeleted", r#"["Retain", "Delete"]"#),
];

#[rustfmt::skip]
const USER: FieldGenerators = &[
    ("clusterRef", CLUSTER_REFS),
    ("user", r#"[null, "NAME"]"#),
    ("publish", r#"[null, ["orders"], ["team-*"]]"#),
    ("consume", r#"[null, ["audit*"]]"#),
    ("consumerGroups", r#"[null, ["billing"]]"#),
    ("permissions", r#"[null, [{"resource": "*", "actions": ["Get"], "decision": "Deny", "sourceIps": ["10.0.0.0/8"]}]]"#),
    ("superUser", "[true, false]"),
    ("quota", QUOTAS),
    ("bindingSecretRef", r#"[null, {"name": "NAME-login"}]"#),
    ("passwordSecretRef", r#"[null, {"name": "NAME-password", "key": "mq"}]"#),
    ("passwordRenewal", r#"[null, {"generation": 2, "overlap": "60s"}]"#),
    ("clientCertificate", "[true, false]"),
];

const BACKUP: FieldGenerators = &[
    ("clusterRef", r#"[{"name": "demo"}]"#),
    ("keep", r#"[null, "5m"]"#),
];

/// The fields that the API server lets users set only when they create an object. Each field is
/// given as a suffix of its path.
const IMMUTABLE: [&str; 5] = [
    "broker.names",
    "bootstrap.restore",
    "storageClassName",
    "cleanupPolicy",
    "keep",
];

/// Fields for which no values are generated. A migration cannot be simulated, because the test
/// oracle does not know the masters of another cluster.
const NOT_SIMULATED: [&str; 1] = ["bootstrap.migration"];

/// All fields of a kind, with their values.
fn generators(plural: &str) -> Vec<(String, &'static str)> {
    let rows = match plural {
        "rocketclusters" => CLUSTER,
        "rockettopics" => TOPIC,
        "rocketconsumergroups" => CONSUMER_GROUP,
        "rocketusers" => USER,
        "rocketbackups" => BACKUP,
        other => panic!("{other} has no generators"),
    };

    let mut all = Vec::new();
    for (path, values) in rows {
        let paths = ["broker", "nameServer"].map(|component| path.replace('*', component));
        all.extend(
            BTreeSet::from(paths)
                .into_iter()
                .map(|path| (path, *values)),
        );
    }

    if plural == "rocketclusters" {
        for component in ["broker", "nameServer", "console"] {
            all.extend(
                POD.iter()
                    .map(|(path, values)| (format!("{component}.pod.{path}"), *values)),
            );
        }
    }

    all
}

/// Sets a field, or removes it.
pub(super) fn set(spec: &mut Value, path: &str, value: Value) {
    let (parents, field) = path.rsplit_once('.').unwrap_or(("", path));
    let mut parent = spec;
    for name in parents.split('.').filter(|name| !name.is_empty()) {
        if value.is_null() && parent.get(name).is_none() {
            return;
        }
        parent = &mut parent[name];
    }
    if !value.is_null() {
        parent[field] = value;
    } else if let Some(fields) = parent.as_object_mut() {
        fields.remove(field);
    }
}

/// Picks a random field of an object, and a random value for that field. The field is one of
/// `among`, or any field if `among` is empty.
pub(super) fn draw(
    dice: &mut Rng,
    (plural, name): (&str, &str),
    among: &[&str],
    is_new: bool,
) -> Option<(String, Value)> {
    let mut all = generators(plural);
    all.retain(|(path, _)| !NOT_SIMULATED.contains(&path.as_str()));
    all.retain(|(path, _)| is_new || !IMMUTABLE.iter().any(|end| path.ends_with(end)));
    if !among.is_empty() {
        let wanted = among[dice.below(among.len())];
        all.retain(|(path, _)| path == wanted);
    }
    let (path, values) = all.get(dice.below(all.len().max(1)))?;
    let mut values: Vec<Value> = serde_json::from_str(&values.replace("NAME", name)).unwrap();
    Some((path.clone(), values.swap_remove(dice.below(values.len()))))
}

/// Collects the paths of our own fields in a schema. Fields inside embedded Kubernetes types have
/// no description, and are skipped.
fn declared_paths(schema: &Value, prefix: &str, paths: &mut BTreeSet<String>) {
    let fields = schema.get("items").unwrap_or(schema)["properties"].as_object();
    for (name, field) in fields.into_iter().flatten() {
        if field["description"].is_string() {
            paths.insert(format!("{prefix}{name}"));
            declared_paths(field, &format!("{prefix}{name}."), paths);
        }
    }
}

fn used_paths(value: &Value, prefix: &str, paths: &mut BTreeSet<String>) {
    for item in value.as_array().into_iter().flatten() {
        used_paths(item, prefix, paths);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        paths.insert(format!("{prefix}{name}"));
        used_paths(field, &format!("{prefix}{name}."), paths);
    }
}

#[test]
fn every_field_of_every_kind_has_a_generator() {
    for crd in operator_core::api::crds() {
        let mut declared = BTreeSet::new();
        let mut used = BTreeSet::new();
        let schema = json!(crd.spec.versions[0].schema);
        declared_paths(
            &schema["openAPIV3Schema"]["properties"]["spec"],
            "",
            &mut declared,
        );
        let plural = crd.spec.names.plural;
        for (path, values) in generators(&plural) {
            assert!(declared.contains(&path), "{plural} have no field {path}");
            let mut spec = json!({});
            set(&mut spec, &path, serde_json::from_str(values).unwrap());
            used_paths(&spec, "", &mut used);
        }

        let missing = Vec::from_iter(declared.difference(&used));
        assert!(
            missing.is_empty(),
            "add {missing:?} of {plural} to {}",
            file!()
        );
    }
}
