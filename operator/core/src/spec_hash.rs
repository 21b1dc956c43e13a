//! Fingerprints of what a spec asks for its pods.
//!
//! The operator must tell a change of the spec, which it carries out at once, from a change that
//! came with a new version of the operator, which waits for the cluster's turn. So a fingerprint
//! must be the same in all versions: it covers only what the user wrote, without defaults. A field
//! that a later version adds is not in it until somebody uses the field.

use serde_json::{Value, json};

use crate::api::{BrokerSpec, NameServerSpec, RocketClusterSpec};
use crate::build::config_hash;
use crate::keys;

/// The fingerprint for each kind of pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpecHash {
    pub name_server: String,
    pub broker: String,
}

/// Fields that change no running pod.
const NON_POD_FIELDS: [&str; 14] = [
    "console", // its pod restarts alone
    "networkPolicy",
    "paused",
    "hibernated",
    "updates",
    "nameServer.replicas",
    "nameServer.storage",
    "broker.groups",
    "broker.scaleIn",
    "broker.rebalanceTopics",
    "broker.fenced",
    "broker.replicasPerGroup",
    "broker.storage",
    "broker.namePrefix", // cannot be changed
];

impl SpecHash {
    pub fn from_spec(spec: &RocketClusterSpec) -> Self {
        // Types of this crate always serialize.
        let written = serde_json::to_value(spec).unwrap_or_default();
        // Fields with a default that came later are here, too. Otherwise an upgrade would look like
        // a change by the user.
        let defaults = json!({
            "broker": BrokerSpec::default(),
            "nameServer": NameServerSpec::default(),
            "security": {"authentication": {"brokersPassword": 1}},
        });
        let mut lines = Vec::new();
        flatten("", &written, &defaults, &mut lines);
        lines.sort();
        let without = |other: &[&str]| {
            let left_out = |line: &String| {
                let under = |field: &&str| {
                    let rest = line.strip_prefix(*field);
                    rest.is_some_and(|rest| rest.starts_with(['.', '[', '=']))
                };
                NON_POD_FIELDS.iter().any(under) || other.iter().any(under) || is_dynamic(line)
            };
            let lines: Vec<String> = lines.iter().filter(|l| !left_out(l)).cloned().collect();
            config_hash(lines.join("\n").as_bytes())
        };
        Self {
            name_server: without(&["broker", "mode", "security.authentication"]),
            broker: without(&["nameServer"]),
        }
    }
}

/// Whether the line is a key that a running broker takes.
fn is_dynamic(line: &str) -> bool {
    line.strip_prefix("broker.config.")
        .and_then(|rest| rest.split_once('='))
        .is_some_and(|(key, _)| keys::is_dynamic(key))
}

/// Adds a line `path=value` for every value that differs from its default. A value that is off or
/// empty is the same as one that is not there.
fn flatten(path: &str, value: &Value, default: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, inner) in fields {
                let dot = if path.is_empty() { "" } else { "." };
                flatten(&format!("{path}{dot}{name}"), inner, &default[name], lines);
            }
        }
        Value::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                flatten(&format!("{path}[{at}]"), item, &Value::Null, lines);
            }
        }
        Value::Null | Value::Bool(false) if default.is_null() => {}
        value if value == default => {}
        value => lines.push(format!("{path}={value}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash_of(spec: Value) -> SpecHash {
        SpecHash::from_spec(&serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn only_what_the_user_wrote_about_pods_counts() {
        let plain = hash_of(json!({"mode": "multi-master"}));
        for same in [
            json!({"mode": "multi-master", "paused": true, "broker": {"groups": 7, "storage": {"size": "9Gi"}}, "nameServer": {"replicas": 3}}),
            json!({"mode": "multi-master", "broker": {"pod": {"antiAffinity": "Preferred", "labels": {}}, "config": {"fileReservedTime": 48}}}),
            json!({"mode": "multi-master", "updates": {"policy": "Manual"}}),
            json!({"mode": "multi-master", "console": {"allowChanges": true, "pod": {"labels": {"a": "b"}}}}),
        ] {
            assert_eq!(hash_of(same.clone()), plain, "{same}");
        }
        let brokers_only = hash_of(
            json!({"mode": "multi-master", "broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}),
        );
        assert_eq!(brokers_only.name_server, plain.name_server);
        assert_ne!(brokers_only.broker, plain.broker);
        let all = hash_of(json!({"mode": "multi-master", "image": {"tag": "2"}}));
        assert!(all.name_server != plain.name_server && all.broker != plain.broker);
    }

    /// These values are stored in every installation. If one of them changes, a new version of the
    /// operator restarts all pods unasked.
    #[test]
    fn a_fingerprint_is_the_same_in_all_versions() {
        let of = hash_of(
            json!({"mode": "2m-2s-sync", "image": {"tag": "1.2"}, "broker": {
            "config": {"flushDiskType": "SYNC_FLUSH"}, "pod": {"nodeSelector": {"disk": "fast"}, "env": [{"name": "TZ", "value": "UTC"}]}}}),
        );
        assert_eq!(
            (of.name_server.as_str(), of.broker.as_str()),
            ("39a278e396d154dc", "147bc7b88ed1f7b3")
        );
        let secure = json!({"mode": "multi-master", "security": {"authentication": {}}});
        let secure = hash_of(secure);
        assert_eq!(secure.broker, "982b5ab7fc43fc1c");
    }
}
