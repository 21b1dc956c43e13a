//! The `Cluster` of KubeBlocks with its RocketMQ addon, in the versions `v1` and `v1alpha1`.
//!
//! Each shard of its sharding is a broker group, whose first replica is an asynchronous master.

use std::collections::BTreeSet;

use config::properties::Properties;
use serde_json::{Map, Value, json};

use super::{
    ConvertedRocketClusterManifest, LegacyClusterToConvert, MasterElectionBackend, add, name_of,
    number, pod_settings, storage,
};

const EXTRA_ENV: &str = "kubeblocks.io/extra-env";
/// The keys that the addon writes into every broker's file, where they differ from our defaults.
const ADDON_KEYS: &str =
    "flushDiskType=SYNC_FLUSH\nautoCreateTopicEnable=false\nmaxMessageSize=5242880\n";

pub(super) fn convert(objects: &[Value]) -> impl Iterator<Item = ConvertedRocketClusterManifest> {
    objects.iter().filter_map(|object| {
        let version = object["apiVersion"].as_str()?;
        if object["kind"] != "Cluster" || !version.starts_with("apps.kubeblocks.io/") {
            return None;
        }
        let spec = &object["spec"];
        let is_rocketmq = |name: &Value| {
            name.as_str()
                .is_some_and(|name| name.starts_with("rocketmq"))
        };
        let is_of_addon =
            is_rocketmq(&spec["clusterDef"]) || is_rocketmq(&spec["clusterDefinitionRef"]);
        let shardings = items(&spec["shardings"]).chain(items(&spec["shardingSpecs"]));
        let mut brokers =
            shardings.filter(|s| is_of_addon || is_rocketmq(&s["template"]["componentDef"]));
        let mut converted = convert_cluster(object, brokers.next()?, objects);
        let others = brokers.map(|s| {
            format!(
                "the sharding {} is left out: only the first one is converted",
                s["name"]
            )
        });
        converted.warnings.extend(others);
        Some(converted)
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The variables in the annotation of a cluster; null if it has none.
fn extra_env(cluster: &Value) -> serde_json::Result<Value> {
    let annotation = cluster["metadata"]["annotations"][EXTRA_ENV].as_str();
    annotation.map_or(Ok(Value::Null), serde_json::from_str)
}

/// Whether a switch of the addon is on. Its chart writes them into an annotation and into `env`.
fn is_on(extra: &Value, template: &Value, name: &str) -> bool {
    let variable = items(&template["env"]).find(|variable| variable["name"] == name);
    let value = variable.map_or(&extra[name], |variable| &variable["value"]);
    *value == "true" || *value == true
}

/// The `broker.conf` that KubeBlocks has rendered for each shard of this cluster.
fn rendered_files<'a>(cluster: &Value, objects: &'a [Value]) -> Vec<&'a str> {
    let is_own = |object: &&Value| {
        let metadata = &object["metadata"];
        object["kind"] == "ConfigMap"
            && metadata["labels"]["app.kubernetes.io/instance"] == name_of(cluster)
            && metadata["namespace"] == cluster["metadata"]["namespace"]
    };
    let own = objects.iter().filter(is_own);
    own.filter_map(|map| map["data"]["broker.conf"].as_str())
        .collect()
}

fn convert_cluster(
    cluster: &Value,
    sharding: &Value,
    objects: &[Value],
) -> ConvertedRocketClusterManifest {
    let template = &sharding["template"];
    let files = rendered_files(cluster, objects);
    let mut old = LegacyClusterToConvert {
        name: name_of(cluster).to_owned(),
        broker_group_count: number(&sharding["shards"]).max(1),
        slaves_per_broker_group: (number(&template["replicas"]) - 1).max(0),
        is_sync_replication: Some(false),
        broker_confs: vec![files.first().copied().unwrap_or(ADDON_KEYS)],
        ..LegacyClusterToConvert::default()
    };
    let extra = extra_env(cluster).unwrap_or_else(|error| {
        old.warnings.push(format!(
            "the annotation {EXTRA_ENV} is ignored, because it is not JSON: {error}"
        ));
        Value::Null
    });
    if is_on(&extra, template, "ENABLE_DLEDGER") {
        old.election = MasterElectionBackend::DLedger;
    }
    let mut new = old.spec();
    // Names that are not valid for an object are changed, but clients know the cluster by this one.
    new.insert("clusterName".to_owned(), name_of(cluster).into());
    super::remove_name_keys(&mut new);
    let name = |file: &&str| {
        Some(
            Properties::parse(file.as_bytes())
                .ok()?
                .get("brokerName")?
                .trim()
                .to_owned(),
        )
    };
    let names: BTreeSet<String> = files.iter().filter_map(name).collect();
    if i64::try_from(names.len()) == Ok(old.broker_group_count) {
        add(&mut new, "broker", "names", Some(json!(names)));
    } else {
        old.warnings.push("the ConfigMaps of the shards are not all in the files, so the brokers get new names, and changed keys may be missing: add them with another -f".to_owned());
    }
    if is_on(&extra, template, "ENABLE_ACL") {
        old.warnings.push("ENABLE_ACL: the new cluster is open to everybody until you set spec.security.authentication, and make a RocketUser for each account".to_owned());
    }
    add_component(&mut new, "broker", cluster, template);
    for component in items(&cluster["spec"]["componentSpecs"]) {
        let name = component["name"].as_str().unwrap_or_default();
        let kind = component["componentDef"].as_str().unwrap_or(name);
        if kind.contains("namesrv") {
            add(
                &mut new,
                "nameServer",
                "replicas",
                Some(component["replicas"].clone()),
            );
            add_component(&mut new, "nameServer", cluster, component);
        } else if kind.contains("dashboard") {
            new.insert("console".to_owned(), json!({}));
        } else if kind.contains("exporter") {
            old.warnings.push(format!(
                "component {name}: the servers export their metrics themselves, under other names"
            ));
        } else {
            old.warnings.push(format!("component {name} is left out"));
        }
    }
    for field in ["services", "backup"]
        .into_iter()
        .filter(|field| !cluster["spec"][field].is_null())
    {
        old.warnings.push(format!(
            "spec.{field} is left out: see spec.listeners and spec.broker.backup"
        ));
    }
    old.converted(new)
}

fn add_component(spec: &mut Map<String, Value>, part: &str, cluster: &Value, component: &Value) {
    let mut pod = pod_settings(&cluster["spec"]["schedulingPolicy"]);
    pod.extend(pod_settings(&component["schedulingPolicy"]));
    add(spec, part, "pod", Some(pod.into()));
    add(
        spec,
        part,
        "resources",
        Some(component["resources"].clone()),
    );
    let data = items(&component["volumeClaimTemplates"]).find(|claim| claim["name"] == "data");
    add(spec, part, "storage", data.and_then(storage));
}

#[cfg(test)]
mod tests {
    use super::super::tests::converted;
    use super::*;

    const CLUSTER: &str = include_str!("../../tests/convert/kubeblocks.yaml");

    #[test]
    fn shards_become_groups_with_their_names_and_keys() {
        let ConvertedRocketClusterManifest { cluster, warnings } = converted(CLUSTER);
        assert_eq!(
            cluster["spec"],
            json!({
                "mode": "2m-2s-async", "clusterName": "shop", "console": {},
                "nameServer": {"replicas": 3},
                "broker": {
                    "groups": 2, "replicasPerGroup": 2, "names": ["broker-4kx", "broker-w7c"],
                    "config": {"flushDiskType": "SYNC_FLUSH", "fileReservedTime": "24"},
                    "resources": {"requests": {"memory": "2Gi"}},
                    "storage": {"size": "40Gi", "storageClassName": "fast"},
                    "pod": {"nodeSelector": {"pool": "queues"}},
                },
            })
        );

        let all = warnings.join("\n");
        assert!(
            all.contains("ENABLE_ACL") && all.contains("component exporter"),
            "{all}"
        );
    }

    #[test]
    fn an_old_cluster_without_its_config_maps_keeps_the_addons_keys() {
        let text = CLUSTER
            .split("---")
            .next()
            .unwrap()
            .replace("kubeblocks.io/v1", "kubeblocks.io/v1alpha1")
            .replace("shardings", "shardingSpecs")
            .replace("clusterDef", "clusterDefinitionRef")
            .replace("ENABLE_ACL", "ENABLE_DLEDGER");
        let ConvertedRocketClusterManifest { cluster, warnings } = converted(&text);
        assert_eq!(cluster["spec"]["mode"], "dledger");
        assert_eq!(
            cluster["spec"]["broker"]["config"]["flushDiskType"],
            "SYNC_FLUSH"
        );
        assert!(
            warnings
                .iter()
                .any(|sentence| sentence.contains("new names")),
            "{warnings:?}"
        );

        let other = crate::manifest::objects(&CLUSTER.replace("rocketmq", "redis")).unwrap();
        assert_eq!(convert(&other).count(), 0);
    }

    #[test]
    fn an_annotation_that_is_not_json_is_reported() {
        let lost = converted(&CLUSTER.replace(r#"{"ENABLE_ACL""#, "{ENABLE_ACL")).warnings;
        assert!(lost.join(" ").contains(EXTRA_ENV), "{lost:?}");
    }
}
