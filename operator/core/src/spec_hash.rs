//! Fingerprints of the settings that a spec gives its pods.
//!
//! The operator must distinguish two kinds of change. A change of the spec is applied at once. A
//! change that comes with a new operator version waits until it is the cluster's turn to be
//! updated. The operator recognizes a change of the spec by a changed fingerprint. So a spec must
//! have the same fingerprint in all operator versions. The fingerprint therefore covers only what
//! the user wrote, without defaults. A field that a later version adds affects the fingerprint only
//! once a user sets that field.

use std::collections::BTreeMap;

use config::properties::config_hash;
use serde_json::{Value, json};

use crate::api::{
    BootstrapSpec, BrokerSpec, ListenerType, NameServerSpec, RestoreSpec, RocketClusterSpec,
    SecuritySpec,
};
use crate::keys;

/// The fingerprint of a whole spec. It does not change when the cluster is paused.
pub(crate) fn of_whole_spec(spec: &RocketClusterSpec) -> String {
    fingerprint(&json!(RocketClusterSpec {
        paused: false,
        ..spec.clone()
    }))
}

/// The fingerprint for each kind of pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpecHash {
    pub name_server: String,
    pub broker: String,
    /// The fingerprint of the spec fields that can override a default of the operator. It covers
    /// both brokers and name servers.
    pub overrides: String,
}

impl SpecHash {
    /// Computes three fingerprints of a spec:
    /// - `name_server` covers the settings of the name servers' pods.
    /// - `broker` covers the settings of the brokers' pods.
    /// - `overrides` covers the fields with which a user can override the operator's defaults for
    ///   pods.
    ///
    /// The destructuring patterns below deliberately have no `..`. A new field of the spec then
    /// causes a compile error until it is either hashed, or ignored with `_` because it changes no
    /// running pod.
    pub fn from_spec(spec: &RocketClusterSpec) -> Self {
        let RocketClusterSpec {
            mode,
            cluster_name,
            name_server,
            broker,
            bootstrap,
            image,
            labels,
            listeners,
            security,
            console: _,
            tenants: _,
            network_policy: _,
            paused: _,
            hibernated: _,
            updates: _,
        } = spec;

        // Hash only those fields of a listener that affect pods. The other fields affect only
        // Services and addresses.
        let listeners = BTreeMap::from_iter(listeners.iter().map(|listener| {
            let uses_host_port = listener.r#type == ListenerType::HostPort;
            let fields =
                json!({"name": listener.name, "hostPort": uses_host_port, "tls": listener.tls});
            (format!("[{}]", listener.name), fields)
        }));

        let BootstrapSpec {
            restore,
            // Not hashed, because each broker group records its own migration stage.
            migration: _,
        } = bootstrap.clone().unwrap_or_default();

        // The pools are hashed only into the `overrides` fingerprint. The `broker` fingerprint
        // leaves them out, because each broker group records the settings of its own pool.
        let pools = BTreeMap::from_iter(broker.pools.iter().map(|pool| {
            (
                format!("[{}]", pool.name),
                json!({"resources": pool.resources, "pod": pool.pod}),
            )
        }));
        let broker_settings = broker_fields(broker, restore.as_ref());

        let security = security.clone().unwrap_or_default();
        let SecuritySpec {
            authentication,
            tls,
            // Hashed below, through `brokers_password()`.
            brokers_password_renewal: _,
            // Not hashed, because servers read new certificates without a restart.
            ca_renewal: _,
        } = &security;
        let security_settings = json!({
            "authentication": authentication, "tls": tls,
            "brokersPassword": security.brokers_password(),
        });

        Self {
            overrides: fingerprint(&json!({
                "image": image, "nameServer": name_server_fields(name_server),
                "broker": broker_settings, "pools": pools,
            })),
            name_server: fingerprint(&json!({
                "clusterName": cluster_name, "image": image, "labels": labels, "listeners": listeners,
                "security": {"tls": tls}, "nameServer": name_server_fields(name_server),
            })),
            broker: fingerprint(&json!({
                "clusterName": cluster_name, "image": image, "labels": labels, "listeners": listeners,
                "security": security_settings, "mode": mode, "broker": broker_settings,
            })),
        }
    }
}

/// The fields of `spec.nameServer` whose change restarts the name servers.
fn name_server_fields(spec: &NameServerSpec) -> Value {
    let NameServerSpec {
        config,
        resources,
        pod,
        replicas: _,
        disruption_budget: _,
        storage: _,
    } = spec;
    json!({"config": config, "resources": resources, "pod": pod})
}

/// The settings whose change restarts the brokers. Dynamic keys are left out, because they can be
/// changed in a running broker.
fn broker_fields(spec: &BrokerSpec, restore: Option<&RestoreSpec>) -> Value {
    let BrokerSpec {
        config,
        backup,
        resources,
        pod,
        groups: _,
        // Pools are left out, because each group records the settings of its own pool.
        pools: _,
        scale_in: _,
        rebalance_topics: _,
        replicas_per_group: _,
        // Failover is left out, because it reaches the pods in stages and each StatefulSet records
        // its own stage.
        failover: _,
        fenced: _,
        disruption_budget: _,
        name_prefix: _,
        names: _,
        storage: _,
    } = spec;

    let mut config = config.0.clone();
    config.retain(|key, _| !keys::is_dynamic(key));
    json!({
        "config": config, "backup": backup, "restore": restore, "resources": resources, "pod": pod,
    })
}

/// Hashes a JSON value. The hash does not depend on the order of the fields. Fields that are off,
/// empty or at their default are ignored.
pub(crate) fn fingerprint(fields: &Value) -> String {
    // Defaults are left out. Otherwise an upgrade that adds a field would look like a change by the
    // user.
    let defaults = json!({
        "broker": BrokerSpec::default(),
        "nameServer": NameServerSpec::default(),
        "security": {"brokersPassword": 1},
    });

    let mut lines = Vec::new();
    flatten("", fields, &defaults, &mut lines);
    lines.sort();
    config_hash(lines.join("\n").as_bytes())
}

/// Fields that have an effect even if they are empty: they replace a default of the operator, or
/// turn something on.
const MEANINGFUL_WHEN_EMPTY: [&str; 7] = [
    "affinity",
    "console",
    "egress",
    "failover",
    "networkPolicy",
    "resources",
    "topologySpreadConstraints",
];

/// Adds a line `path=value` for every value that differs from its default. A value that is off or
/// empty counts as absent, unless its field is in [`MEANINGFUL_WHEN_EMPTY`].
fn flatten(path: &str, value: &Value, default: &Value, lines: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, inner) in fields {
                let dot = if path.is_empty() { "" } else { "." };
                let path = format!("{path}{dot}{name}");
                flatten(&path, inner, &default[name], lines);
                if !inner.is_null() && MEANINGFUL_WHEN_EMPTY.contains(&name.as_str()) {
                    lines.push(path);
                }
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                flatten(&format!("{path}[{index}]"), item, &Value::Null, lines);
            }
        }
        Value::Null => {}
        Value::Bool(false) if default.is_null() => {}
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
    fn only_pod_settings_that_the_user_wrote_are_hashed() {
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

        let unspread = json!({"pod": {"topologySpreadConstraints": []}});
        let unspread = hash_of(json!({"mode": "multi-master", "broker": unspread}));
        assert_ne!(unspread.broker, plain.broker);
        let all = hash_of(json!({"mode": "multi-master", "image": {"tag": "2"}}));
        assert!(all.name_server != plain.name_server && all.broker != plain.broker);
    }

    /// Every installation stores fingerprints like those in this test. If a new operator version
    /// computed different values, it would assume that the spec has changed. It would then restart
    /// all pods without waiting for their cluster's turn to be updated.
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
