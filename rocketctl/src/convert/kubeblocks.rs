//! Converts the KubeBlocks `Cluster` resource (`v1` and `v1alpha1`) of the RocketMQ addon.
//!
//! Each shard is a broker group, whose first replica is an asynchronous master.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::{
    ConvertedCluster, LegacyCluster, MasterElectionBackend, integer_or_zero, name_of, pod_settings,
    set_field, storage,
};

/// The annotation that holds additional environment variables, as a JSON object.
const EXTRA_ENV: &str = "kubeblocks.io/extra-env";
/// The settings that the KubeBlocks addon writes into every broker's config file. Only the settings
/// that differ from our defaults are listed.
const ADDON_KEYS: &str =
    "flushDiskType=SYNC_FLUSH\nautoCreateTopicEnable=false\nmaxMessageSize=5242880\n";

/// Converts each KubeBlocks `Cluster` among `objects` that runs RocketMQ.
pub(super) fn convert(objects: &[Value]) -> impl Iterator<Item = ConvertedCluster> {
    objects
        .iter()
        .filter_map(move |object| convert_if_rocketmq(object, objects))
}

/// Converts `object` if it is a KubeBlocks `Cluster` that runs RocketMQ brokers, and returns `None`
/// otherwise. `objects` are all input objects.
fn convert_if_rocketmq(object: &Value, objects: &[Value]) -> Option<ConvertedCluster> {
    let version = object["apiVersion"].as_str()?;
    if object["kind"] != "Cluster" || !version.starts_with("apps.kubeblocks.io/") {
        return None;
    }

    // A *sharding* is a set of equal shards in a KubeBlocks cluster. A sharding runs brokers if
    // the whole cluster uses the RocketMQ addon, or if the sharding's template refers to a
    // RocketMQ component.
    //
    // The API versions `v1` and `v1alpha1` name some fields differently, so both names are
    // tried.
    let spec = &object["spec"];
    let is_rocketmq = |name: &Value| {
        name.as_str()
            .is_some_and(|name| name.starts_with("rocketmq"))
    };
    let uses_rocketmq_addon =
        is_rocketmq(&spec["clusterDef"]) || is_rocketmq(&spec["clusterDefinitionRef"]);
    let mut broker_shardings = items(&spec["shardings"])
        .chain(items(&spec["shardingSpecs"]))
        .filter(|sharding| {
            uses_rocketmq_addon || is_rocketmq(&sharding["template"]["componentDef"])
        });

    let first_sharding = broker_shardings.next()?;
    let mut converted = convert_cluster(object, first_sharding, objects);
    for sharding in broker_shardings {
        converted.warnings.push(format!(
            "the sharding {} is left out: only the first one is converted",
            sharding["name"]
        ));
    }
    Some(converted)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The environment variables in the cluster's [`EXTRA_ENV`] annotation, or null if it has none.
fn extra_env(cluster: &Value) -> serde_json::Result<Value> {
    let annotation = cluster["metadata"]["annotations"][EXTRA_ENV].as_str();
    annotation.map_or(Ok(Value::Null), serde_json::from_str)
}

/// Whether the addon's feature switch `name` is on. The addon's Helm chart writes switches both
/// into the [`EXTRA_ENV`] annotation (`extra`) and into the `env` of `template`. The value in `env`
/// takes precedence.
fn is_on(extra: &Value, template: &Value, name: &str) -> bool {
    let variable = items(&template["env"]).find(|variable| variable["name"] == name);
    let value = variable.map_or(&extra[name], |variable| &variable["value"]);
    *value == "true" || *value == true
}

/// The `broker.conf` that KubeBlocks has rendered for each shard of this cluster.
fn rendered_files<'a>(cluster: &Value, objects: &'a [Value]) -> Vec<&'a str> {
    let belongs_to_cluster = |object: &&Value| {
        let metadata = &object["metadata"];
        object["kind"] == "ConfigMap"
            && metadata["labels"]["app.kubernetes.io/instance"] == name_of(cluster)
            && metadata["namespace"] == cluster["metadata"]["namespace"]
    };
    objects
        .iter()
        .filter(belongs_to_cluster)
        .filter_map(|map| map["data"]["broker.conf"].as_str())
        .collect()
}

/// Converts one KubeBlocks `Cluster`. `sharding` is the part of its spec that describes the
/// brokers, with one shard for each broker group. `objects` are all input objects, including the
/// ConfigMaps that hold the `broker.conf` file of each shard.
fn convert_cluster(cluster: &Value, sharding: &Value, objects: &[Value]) -> ConvertedCluster {
    let template = &sharding["template"];
    let broker_confs = rendered_files(cluster, objects);

    // Take the broker settings from the first shard's `broker.conf`. If there is no such file, use
    // the defaults of KubeBlocks' RocketMQ addon.
    let mut old_cluster = LegacyCluster {
        name: name_of(cluster).to_owned(),
        broker_group_count: integer_or_zero(&sharding["shards"]).max(1),
        slaves_per_broker_group: (integer_or_zero(&template["replicas"]) - 1).max(0),
        is_sync_replication: Some(false),
        broker_confs: vec![broker_confs.first().copied().unwrap_or(ADDON_KEYS)],
        ..LegacyCluster::default()
    };

    // Environment variables switch on DLedger and ACL. Besides the template, an annotation of the
    // cluster may set these variables.
    let extra_variables = extra_env(cluster).unwrap_or_else(|error| {
        old_cluster.warnings.push(format!(
            "the annotation {EXTRA_ENV} is ignored, because it is not JSON: {error}"
        ));
        Value::Null
    });
    if is_on(&extra_variables, template, "ENABLE_DLEDGER") {
        old_cluster.election = MasterElectionBackend::DLedger;
    }

    let mut new_spec = old_cluster.build_spec();
    // The new Kubernetes object may get another name, so set `clusterName` to the original name, by
    // which clients know the cluster.
    new_spec.insert("clusterName".to_owned(), name_of(cluster).into());
    super::remove_name_keys(&mut new_spec);

    // The brokers can keep their names only if the `broker.conf` of every shard is available.
    let broker_names: BTreeSet<String> = broker_confs
        .iter()
        .filter_map(|file| super::find_property(&[*file], "brokerName"))
        .collect();
    if i64::try_from(broker_names.len()) == Ok(old_cluster.broker_group_count) {
        set_field(&mut new_spec, "broker", "names", Some(json!(broker_names)));
    } else {
        old_cluster.warnings.push("the ConfigMaps of some shards are not in the files, so the brokers get new names and changed settings may be missing; add the ConfigMaps with another -f".to_owned());
    }

    if is_on(&extra_variables, template, "ENABLE_ACL") {
        old_cluster.warnings.push("ENABLE_ACL: the new cluster is open to everyone until you set spec.security.authentication and create a RocketUser for each account".to_owned());
    }

    add_component(&mut new_spec, "broker", cluster, template);
    add_other_components(&mut new_spec, cluster, &mut old_cluster.warnings);

    // These fields are not converted, so warn if they are set.
    for field in ["services", "backup"]
        .into_iter()
        .filter(|field| !cluster["spec"][field].is_null())
    {
        old_cluster.warnings.push(format!(
            "spec.{field} is left out: see spec.listeners and spec.broker.backup"
        ));
    }

    old_cluster.into_converted(new_spec)
}

/// Converts the components other than the brokers: name servers, dashboard and exporter.
fn add_other_components(
    spec: &mut Map<String, Value>,
    cluster: &Value,
    warnings: &mut Vec<String>,
) {
    for component in items(&cluster["spec"]["componentSpecs"]) {
        let name = component["name"].as_str().unwrap_or_default();
        let kind = component["componentDef"].as_str().unwrap_or(name);

        if kind.contains("namesrv") {
            let replicas = component["replicas"].clone();
            set_field(spec, "nameServer", "replicas", Some(replicas));
            add_component(spec, "nameServer", cluster, component);
        } else if kind.contains("dashboard") {
            spec.insert("console".to_owned(), json!({}));
        } else if kind.contains("exporter") {
            warnings.push(format!(
                "component {name}: the servers export their own metrics, under different names"
            ));
        } else {
            warnings.push(format!("component {name} is left out"));
        }
    }
}

/// Adds the pod settings, resources and storage of a component to `part` of the spec.
fn add_component(spec: &mut Map<String, Value>, part: &str, cluster: &Value, component: &Value) {
    let mut pod = pod_settings(&cluster["spec"]["schedulingPolicy"]);
    pod.extend(pod_settings(&component["schedulingPolicy"]));
    set_field(spec, part, "pod", Some(pod.into()));
    set_field(
        spec,
        part,
        "resources",
        Some(component["resources"].clone()),
    );
    let data = items(&component["volumeClaimTemplates"]).find(|claim| claim["name"] == "data");
    set_field(spec, part, "storage", data.and_then(storage));
}

#[cfg(test)]
mod tests {
    use super::super::tests::converted;
    use super::*;

    const CLUSTER: &str = include_str!("../../tests/convert/kubeblocks.yaml");

    #[test]
    fn shards_become_groups_with_their_names_and_keys() {
        let ConvertedCluster { cluster, warnings } = converted(CLUSTER);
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
        let ConvertedCluster { cluster, warnings } = converted(&text);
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

        let other = crate::manifest::parse_objects(&CLUSTER.replace("rocketmq", "redis")).unwrap();
        assert_eq!(convert(&other).count(), 0);
    }

    #[test]
    fn an_annotation_that_is_not_json_is_reported() {
        let lost = converted(&CLUSTER.replace(r#"{"ENABLE_ACL""#, "{ENABLE_ACL")).warnings;
        assert!(lost.join(" ").contains(EXTRA_ENV), "{lost:?}");
    }
}
