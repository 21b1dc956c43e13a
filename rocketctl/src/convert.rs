//! `rocketctl convert`: makes a RocketCluster of the `Broker` and `NameService` objects of
//! apache/rocketmq-operator, of a `Cluster` of KubeBlocks, or of StatefulSets that run Apache
//! RocketMQ, and says what is lost.

mod kubeblocks;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use config::properties::Properties;
use operator_core::api::{GROUP, MAX_NAME_LENGTH, VERSION};
use operator_core::validate::{AUTHENTICATION_KEYS, OperatorDefaults, TLS_KEYS, validate};
use serde_json::{Map, Value, json};

use crate::manifest;
use crate::output::print;

#[derive(Args, Debug)]
pub(crate) struct ConvertToRocketClusterArgs {
    /// Files with the old objects and their ConfigMaps, as `kubectl get -o yaml` writes them
    #[arg(short = 'f', long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

pub(crate) fn run(args: &ConvertToRocketClusterArgs) -> Result<()> {
    let mut objects = Vec::new();
    for file in &args.files {
        let text = manifest::read(file)?;
        let found = manifest::objects(&text);
        objects.extend(found.with_context(|| file.display().to_string())?);
    }
    for converted in convert(&objects)? {
        print(&converted.text()?);
    }
    Ok(())
}

/// A RocketCluster, and what it cannot take over.
#[derive(Debug)]
struct ConvertedRocketClusterManifest {
    cluster: Value,
    /// Sentences.
    warnings: Vec<String>,
}

impl ConvertedRocketClusterManifest {
    fn text(&self) -> Result<String> {
        let mut text = String::from(
            "---\n# Made by `rocketctl convert`. The messages are still in the old volumes; docs/migration.md says how to move them.\n",
        );
        if !self.warnings.is_empty() {
            text += "# What is not the same:\n";
        }
        for sentence in &self.warnings {
            text += &format!("# - {}\n", sentence.replace('\n', " "));
        }
        text += &serde_saphyr::to_string(&self.cluster)?;
        Ok(text)
    }
}

const OLD_GROUP: &str = "rocketmq.apache.org/";
/// Upstream's default of `brokerClusterName`.
const DEFAULT_CLUSTER_NAME: &str = "DefaultCluster";

fn convert(objects: &[Value]) -> Result<Vec<ConvertedRocketClusterManifest>> {
    let of_old_operator = |kind: &str| -> Vec<&Value> {
        let is_it = |o: &&Value| {
            let group = o["apiVersion"].as_str().unwrap_or_default();
            o["kind"] == kind && group.starts_with(OLD_GROUP)
        };
        objects.iter().filter(is_it).collect()
    };
    let name_service = of_old_operator("NameService").first().copied();
    let mut converted: Vec<ConvertedRocketClusterManifest> = of_old_operator("Broker")
        .into_iter()
        .map(|broker| convert_broker(broker, name_service, objects))
        .collect();
    converted.extend(kubeblocks::convert(objects));
    if converted.is_empty() {
        converted.extend(convert_stateful_sets(objects));
    }
    let Some(first) = converted.first_mut() else {
        bail!(
            "there is no Broker of apache/rocketmq-operator in the files, no RocketMQ Cluster of KubeBlocks, and no StatefulSet that runs mqbroker"
        );
    };
    for (kind, sentence) in [
        (
            "Controller",
            "the name servers elect the masters (spec.broker.failover)",
        ),
        (
            "Console",
            "the new operator runs a console of its own (spec.console); Apache's works with the new cluster, too",
        ),
        (
            "TopicTransfer",
            "it is not carried on; check that no topic is half moved",
        ),
    ] {
        for object in of_old_operator(kind) {
            if kind == "Console" {
                first.cluster["spec"]["console"] = json!({});
            }
            let name = name_of(object);
            first.warnings.push(format!("{kind} {name}: {sentence}"));
        }
    }
    converted.iter_mut().for_each(remove_rejected_keys);
    Ok(converted)
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// Who chooses the master of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MasterElectionBackend {
    #[default]
    None,
    DLedger,
    Controller,
}

/// Keys of controller mode that `spec.mode` and `spec.broker.failover` replace.
const CONTROLLER_KEYS: [&str; 6] = [
    "enableControllerMode",
    "controllerAddr",
    "totalReplicas",
    "allAckInSyncStateSet",
    "inSyncReplicas",
    "minInSyncReplicas",
];

/// What is known of the old brokers, whoever ran them.
#[derive(Default)]
struct LegacyClusterToConvert<'a> {
    name: String,
    broker_group_count: i64,
    slaves_per_broker_group: i64,
    election: MasterElectionBackend,
    /// The old operator says SYNC or ASYNC, and otherwise the files do.
    is_sync_replication: Option<bool>,
    /// Text of broker.conf.
    broker_confs: Vec<&'a str>,
    warnings: Vec<String>,
}

impl LegacyClusterToConvert<'_> {
    /// The spec without what only one source has.
    fn spec(&mut self) -> Map<String, Value> {
        let mut config = Map::new();
        let mut waits = self.is_sync_replication;
        for file in &self.broker_confs {
            let Ok(properties) = Properties::parse(file.as_bytes()) else {
                self.warnings
                    .push("broker.conf cannot be read as a property file".to_owned());
                continue;
            };
            for property in properties.iter() {
                if property.key == "brokerRole" {
                    waits = waits.or(Some(property.value == "SYNC_MASTER"));
                } else {
                    config.insert(property.key.clone(), property.value.clone().into());
                }
            }
        }
        let is_security = |key: &str| {
            AUTHENTICATION_KEYS
                .iter()
                .chain(&TLS_KEYS)
                .any(|own| *own == key)
        };
        let removed = config
            .iter()
            .filter(|(key, value)| is_security(key) && *value != "false");
        let removed = Vec::from_iter(removed.map(|(key, _)| key.as_str())).join(", ");
        if !removed.is_empty() {
            self.warnings.push(format!("{removed}: the new cluster is open to everybody until you set spec.security, and make a RocketUser for each account"));
        }
        config.retain(|key, _| !is_security(key));
        let mut failover = None;
        let (mode, replicas) = match (self.election, self.slaves_per_broker_group) {
            (MasterElectionBackend::Controller, slaves) => {
                let (mode, settings) = self.failover(&mut config, waits == Some(true));
                failover = Some(settings);
                if slaves == 0 {
                    self.warnings
                        .push("each group gets a slave, which failover needs".to_owned());
                }
                (mode, slaves.max(1) + 1)
            }
            (MasterElectionBackend::DLedger, slaves) => {
                // A majority needs an odd number of members.
                let members = ((slaves + 1) | 1).clamp(3, 9);
                if members != slaves + 1 {
                    self.warnings.push(format!(
                        "{} brokers in a group become {members}, because groups elect their master by majority",
                        slaves + 1
                    ));
                }
                ("dledger", members)
            }
            (MasterElectionBackend::None, 0) if self.broker_group_count == 1 => {
                ("single-master", 1)
            }
            (MasterElectionBackend::None, 0) => ("multi-master", 1),
            (MasterElectionBackend::None, slaves) if waits == Some(true) => {
                ("2m-2s-sync", slaves + 1)
            }
            (MasterElectionBackend::None, slaves) => ("2m-2s-async", slaves + 1),
        };
        let broker = json!({"groups": self.broker_group_count, "replicasPerGroup": replicas, "config": config});
        let mut spec = Map::new();
        spec.insert("mode".to_owned(), mode.into());
        spec.insert("broker".to_owned(), broker);
        if let Some(failover) = failover {
            spec["broker"]["failover"] = failover;
        }
        spec
    }

    /// Takes the keys of controller mode out of `config`. Returns the mode and
    /// `spec.broker.failover` that mean the same to our broker.
    fn failover(
        &mut self,
        config: &mut Map<String, Value>,
        is_sync_master: bool,
    ) -> (&'static str, Value) {
        let value = |key: &str| config.get(key).and_then(Value::as_str);
        let is_several = |key| value(key).and_then(|n| n.parse::<i64>().ok()) > Some(1);
        let waited = value("allAckInSyncStateSet") == Some("true") || is_several("inSyncReplicas");
        let durability = if is_several("minInSyncReplicas") {
            "Required"
        } else {
            "Preferred"
        };
        config.retain(|key, _| !CONTROLLER_KEYS.contains(&key.as_str()));
        if !waited && !is_sync_master {
            return ("2m-2s-async", json!({}));
        }
        if !waited {
            self.warnings.push("sends now wait for a slave; in Apache's controller mode, SYNC_MASTER alone does not make them wait".to_owned());
        }
        ("2m-2s-sync", json!({"dataDurability": durability}))
    }

    fn converted(self, mut spec: Map<String, Value>) -> ConvertedRocketClusterManifest {
        let mut warnings = self.warnings;
        if self.election == MasterElectionBackend::Controller {
            let before = spec.get("nameServer").map_or(0, |n| number(&n["replicas"]));
            let replicas = if before >= 5 { 5 } else { 3 };
            if before != 0 && before != replicas {
                warnings.push(format!("{before} name servers become {replicas}, because they elect the masters by majority"));
            }
            add(&mut spec, "nameServer", "replicas", Some(replicas.into()));
        }
        let mut name = self.name.to_ascii_lowercase().replace(['.', '_'], "-");
        if !name.starts_with(|c: char| c.is_ascii_lowercase()) {
            name = format!("mq-{name}");
        }
        name.truncate(MAX_NAME_LENGTH);
        let name = name.trim_end_matches('-');
        if name != self.name {
            warnings.push(format!("the object {} is named {name} now", self.name));
        }
        let cluster = json!({
            "apiVersion": format!("{GROUP}/{VERSION}"),
            "kind": "RocketCluster",
            "metadata": {"name": name},
            "spec": spec,
        });
        ConvertedRocketClusterManifest { cluster, warnings }
    }
}

/// Fields that mean the same in the pod settings of a RocketCluster.
const POD_FIELDS: [(&str, &str); 7] = [
    ("affinity", "affinity"),
    ("tolerations", "tolerations"),
    ("nodeSelector", "nodeSelector"),
    ("priorityClassName", "priorityClassName"),
    ("serviceAccountName", "serviceAccountName"),
    ("imagePullSecrets", "imagePullSecrets"),
    ("podAnnotations", "annotations"),
];

fn pod_settings(old: &Value) -> Map<String, Value> {
    POD_FIELDS
        .into_iter()
        .filter_map(|(from, to)| {
            let value = &old[from];
            let is_set = match value {
                Value::Null => false,
                Value::String(text) => !text.is_empty(),
                Value::Array(items) => !items.is_empty(),
                Value::Object(fields) => !fields.is_empty(),
                _ => true,
            };
            is_set.then(|| (to.to_owned(), value.clone()))
        })
        .collect()
}

/// Size and class of a volume claim template.
fn storage(claim: &Value) -> Option<Value> {
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    let by_annotation =
        &claim["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
    let class = claim["spec"]["storageClassName"].as_str();
    let class = class.or(by_annotation.as_str());
    Some(match class {
        Some(class) => json!({"size": size, "storageClassName": class}),
        None => json!({"size": size}),
    })
}

/// Adds settings to `spec.broker` or `spec.nameServer`.
fn add(spec: &mut Map<String, Value>, part: &str, field: &str, value: Option<Value>) {
    let is_empty = |value: &Value| value.as_object().is_some_and(Map::is_empty);
    if let Some(value) = value.filter(|value| !value.is_null() && !is_empty(value)) {
        let part = spec.entry(part).or_insert_with(|| json!({}));
        part[field] = value;
    }
}

/// Adds what `Broker` and `NameService` have in common.
fn add_common(spec: &mut Map<String, Value>, part: &str, object: &Value, lost: &mut Vec<String>) {
    let old = &object["spec"];
    let kind = object["kind"].as_str().unwrap_or_default();
    let about = format!("{kind} {}", name_of(object));
    add(spec, part, "resources", Some(old["resources"].clone()));
    add(spec, part, "pod", Some(pod_settings(old).into()));
    match old["storageMode"].as_str() {
        Some("StorageClass") => {
            add(spec, part, "storage", storage(&old["volumeClaimTemplates"][0]));
        }
        Some("HostPath") => {
            let path = old["hostPath"].as_str().unwrap_or_default();
            lost.push(format!("{about}: the data in {path} of the nodes is not used; the pods get volume claims of the default size, set storage.size"));
        }
        _ => lost.push(format!("{about}: its data ended with each pod; now it stays in volume claims of the default size, set storage.size")),
    }
    if old["hostNetwork"] == true {
        lost.push(format!("{about}: hostNetwork: clients outside of the Kubernetes cluster reached it by the addresses of the nodes, which are others now"));
    }
    let names: Vec<&str> = old["env"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|variable| variable["name"].as_str())
        .collect();
    if !names.is_empty() {
        lost.push(format!("{about}: the variables {} were for the start script and the JVM, which the new images do not have", names.join(", ")));
    }
}

fn convert_broker(
    broker: &Value,
    name_service: Option<&Value>,
    objects: &[Value],
) -> ConvertedRocketClusterManifest {
    let name = name_of(broker);
    let spec = &broker["spec"];
    let mut old = LegacyClusterToConvert {
        name: name.to_owned(),
        broker_group_count: number(&spec["size"]).max(1),
        slaves_per_broker_group: number(&spec["replicaPerGroup"]),
        election: match spec["clusterMode"].as_str() {
            Some("CONTROLLER") => MasterElectionBackend::Controller,
            _ => MasterElectionBackend::None,
        },
        is_sync_replication: spec["replicationMode"].as_str().map(|mode| mode == "SYNC"),
        ..LegacyClusterToConvert::default()
    };
    old.broker_confs = files_of(&spec["volumes"], objects, &mut old.warnings);
    let mut new = old.spec();
    // The old operator named the brokers after the object, so producers and offsets find them
    // again.
    add(&mut new, "broker", "namePrefix", Some(name.into()));
    add_common(&mut new, "broker", broker, &mut old.warnings);
    if let Some(service) = name_service {
        let replicas = service["spec"]["size"].clone();
        add(&mut new, "nameServer", "replicas", Some(replicas));
        add_common(&mut new, "nameServer", service, &mut old.warnings);
    }
    if spec["nameServers"]
        .as_str()
        .is_some_and(|list| !list.is_empty())
    {
        old.warnings.push(format!("Broker {name}: spec.nameServers: the new cluster has name servers of its own; give clients the address in status.nameServers.address"));
    }
    old.converted(new)
}

/// The texts of `*.conf` and `*.properties` in the ConfigMaps of these volumes.
fn files_of<'a>(volumes: &Value, objects: &'a [Value], lost: &mut Vec<String>) -> Vec<&'a str> {
    let mut files = Vec::new();
    for volume in volumes.as_array().into_iter().flatten() {
        let Some(name) = volume["configMap"]["name"].as_str() else {
            continue;
        };
        let map = objects
            .iter()
            .find(|o| o["kind"] == "ConfigMap" && name_of(o) == name);
        let Some(map) = map else {
            lost.push(format!(
                "the ConfigMap {name} is not in the files: add it with another -f, or its keys are missing here"
            ));
            continue;
        };
        let data = map["data"].as_object().into_iter().flatten();
        let is_config = |key: &str| key.ends_with(".conf") || key.ends_with(".properties");
        files.extend(
            data.filter(|(key, _)| is_config(key))
                .filter_map(|(_, text)| text.as_str()),
        );
    }
    files
}

/// StatefulSets that run Apache's programs: those with masters, those with slaves, and the name
/// servers.
fn convert_stateful_sets(objects: &[Value]) -> Option<ConvertedRocketClusterManifest> {
    let runs = |program: &str| -> Vec<&Value> {
        let is_it = |o: &&Value| {
            let containers = o["spec"]["template"]["spec"]["containers"].to_string();
            o["kind"] == "StatefulSet" && containers.contains(program)
        };
        objects.iter().filter(is_it).collect()
    };
    let brokers = runs("mqbroker");
    let first = *brokers.first()?;
    let mut old = LegacyClusterToConvert {
        name: name_of(first).to_owned(),
        ..LegacyClusterToConvert::default()
    };
    let mut names = BTreeSet::new();
    let mut cluster_name = None;
    for set in brokers {
        let replicas = set["spec"]["replicas"].as_i64().unwrap_or(1);
        let files = files_of(
            &set["spec"]["template"]["spec"]["volumes"],
            objects,
            &mut old.warnings,
        );
        let value = |key: &str| -> Option<String> {
            files
                .iter()
                .find_map(|file| {
                    let properties = Properties::parse(file.as_bytes()).ok()?;
                    properties.get(key).map(str::to_owned)
                })
                .map(|value| value.trim().to_owned())
        };
        for (key, election) in [
            ("enableDLegerCommitLog", MasterElectionBackend::DLedger),
            ("enableControllerMode", MasterElectionBackend::Controller),
        ] {
            if value(key).as_deref() == Some("true") {
                old.election = election;
            }
        }
        // With elections the configured role means nothing.
        if old.election == MasterElectionBackend::None
            && value("brokerRole").as_deref() == Some("SLAVE")
        {
            old.slaves_per_broker_group += replicas;
            continue;
        }
        old.broker_group_count += replicas;
        names.extend(value("brokerName"));
        cluster_name = cluster_name.or_else(|| value("brokerClusterName"));
        if old.broker_confs.is_empty() {
            old.broker_confs = files;
        }
    }
    if old.election != MasterElectionBackend::None {
        // The members of a group are in one StatefulSet or in several, and have the same name.
        let groups = i64::try_from(names.len()).unwrap_or(1).max(1);
        (old.broker_group_count, old.slaves_per_broker_group) = (
            groups,
            (old.broker_group_count + old.slaves_per_broker_group - groups).max(0),
        );
    }
    old.broker_group_count = old.broker_group_count.max(1);
    old.slaves_per_broker_group =
        (old.slaves_per_broker_group + old.broker_group_count - 1) / old.broker_group_count;
    let mut new = old.spec();
    // A migration needs the old names, and they cannot be changed later.
    let cluster_name = cluster_name.unwrap_or_else(|| DEFAULT_CLUSTER_NAME.to_owned());
    new.insert("clusterName".to_owned(), cluster_name.into());
    remove_name_keys(&mut new);
    if i64::try_from(names.len()) == Ok(old.broker_group_count) {
        add(&mut new, "broker", "names", Some(json!(names)));
    } else {
        let prefix = name_of(first);
        add(&mut new, "broker", "namePrefix", Some(prefix.into()));
        old.warnings.push(format!("the files do not have one brokerName for each group, so they become {prefix}-0 and so on: a migration needs the old ones in spec.broker.names"));
    }
    add_from_stateful_set(&mut new, "broker", first);
    if let Some(servers) = runs("mqnamesrv").first() {
        let replicas = servers["spec"]["replicas"].clone();
        add(&mut new, "nameServer", "replicas", Some(replicas));
        add_from_stateful_set(&mut new, "nameServer", servers);
    }
    old.warnings.push(
        "the memory of the JVM: resources that were made for it can be smaller now".to_owned(),
    );
    Some(old.converted(new))
}

/// Takes the keys out of `spec.broker.config` that have become fields.
fn remove_name_keys(spec: &mut Map<String, Value>) {
    if let Some(config) = spec["broker"]["config"].as_object_mut() {
        config.retain(|key, _| !["brokerName", "brokerClusterName"].contains(&key.as_str()));
    }
}

fn add_from_stateful_set(spec: &mut Map<String, Value>, part: &str, set: &Value) {
    let pod = &set["spec"]["template"]["spec"];
    let resources = pod["containers"][0]["resources"].clone();
    add(spec, part, "resources", Some(resources));
    add(spec, part, "pod", Some(pod_settings(pod).into()));
    add(
        spec,
        part,
        "storage",
        storage(&set["spec"]["volumeClaimTemplates"][0]),
    );
}

/// Takes out of `config` what the operator refuses, with its reason.
fn remove_rejected_keys(converted: &mut ConvertedRocketClusterManifest) {
    const CONFIG: &str = "spec.broker.config.";
    let Ok(cluster) = serde_json::from_value(converted.cluster.clone()) else {
        let sentence = "a field has an unexpected type: `rocketctl up` names it";
        return converted.warnings.push(sentence.to_owned());
    };
    let Err(invalid) = validate(&cluster, &OperatorDefaults::default()) else {
        return;
    };
    for problem in invalid.0 {
        if let Some(key) = problem.path.strip_prefix(CONFIG)
            && let Some(config) = converted.cluster["spec"]["broker"]["config"].as_object_mut()
        {
            config.remove(key);
        }
        converted.warnings.push(problem.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn converted(text: &str) -> ConvertedRocketClusterManifest {
        let objects = manifest::objects(text).unwrap();
        let mut all = convert(&objects).unwrap();
        assert_eq!(all.len(), 1);
        let converted = all.remove(0);
        // What comes out can be applied.
        manifest::parse(&converted.text().unwrap(), None).unwrap();
        converted
    }

    #[test]
    fn a_cluster_of_the_old_operator() {
        let ConvertedRocketClusterManifest { cluster, warnings } =
            converted(include_str!("../tests/convert/rocketmq-operator.yaml"));
        assert_eq!(
            cluster["spec"],
            json!({
                "mode": "2m-2s-sync",
                "broker": {
                    "groups": 2, "replicasPerGroup": 2, "namePrefix": "broker",
                    "config": {"deleteWhen": "04", "fileReservedTime": "48", "flushDiskType": "ASYNC_FLUSH"},
                    "resources": {"requests": {"memory": "2048Mi", "cpu": "250m"}},
                    "storage": {"size": "8Gi", "storageClassName": "rocketmq-storage"},
                    "pod": {"nodeSelector": {"disk": "fast"}},
                },
                "nameServer": {"replicas": 2},
                "console": {},
            })
        );

        let all = warnings.join("\n");
        for part in [
            "BROKER_MEM",
            "hostNetwork",
            "brokerClusterName belongs to spec.clusterName",
            "Console console",
        ] {
            assert!(all.contains(part), "{part} is not in {all}");
        }
    }

    #[test]
    fn stateful_sets_with_masters_and_slaves() {
        let ConvertedRocketClusterManifest { cluster, warnings } =
            converted(include_str!("../tests/convert/stateful-sets.yaml"));
        assert_eq!(
            cluster["spec"],
            json!({
                "mode": "2m-2s-async", "clusterName": "DefaultCluster",
                "broker": {
                    "groups": 2, "replicasPerGroup": 2, "namePrefix": "rocketmq-master",
                    "config": {"autoCreateTopicEnable": "false"},
                    "storage": {"size": "50Gi"},
                },
                "nameServer": {"replicas": 3},
            })
        );
        assert!(
            warnings
                .iter()
                .any(|s| s.contains("they become rocketmq-master-0")),
            "{warnings:?}"
        );
    }

    #[test]
    fn stateful_sets_keep_their_names_and_lose_their_accounts_with_a_warning() {
        let text = include_str!("../tests/convert/stateful-sets.yaml")
            .replace("replicas: 2", "replicas: 1")
            .replace("brokerId=0", "brokerClusterName=shop\n      aclEnable=true");
        let ConvertedRocketClusterManifest { cluster, warnings } = converted(&text);
        let spec = &cluster["spec"];
        let all = warnings.join("\n");
        assert_eq!(spec["clusterName"], "shop");
        assert_eq!(spec["broker"]["names"], json!(["orders"]));
        assert_eq!(spec["broker"]["config"].get("aclEnable"), None);
        assert!(all.contains("aclEnable: the new cluster is open"), "{all}");
    }

    /// Two groups with a StatefulSet of three brokers each, and one name server.
    fn two_groups(keys: &str) -> Value {
        let set = |name: &str, replicas: u8, program: &str| {
            format!(
                "---\n{{apiVersion: apps/v1, kind: StatefulSet, metadata: {{name: {name}}}, spec: {{replicas: {replicas}, \
                 template: {{spec: {{containers: [{{command: [{program}]}}], volumes: [{{configMap: {{name: {name}}}}}]}}}}}}}}\n"
            )
        };
        let mut text = set("names", 1, "mqnamesrv");

        for name in ["a", "b"] {
            let conf = format!("brokerName={name} {keys}").replace(' ', "\\n");
            text += &set(name, 3, "mqbroker");
            text += &format!(
                "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{broker.conf: \"{conf}\"}}}}\n"
            );
        }

        let spec = converted(&text).cluster["spec"].take();
        let broker = &spec["broker"];
        assert_eq!(
            (&broker["groups"], &broker["replicasPerGroup"]),
            (&json!(2), &json!(3))
        );
        assert_eq!(broker["config"], json!({}));
        spec
    }

    #[test]
    fn controller_mode_becomes_failover_with_the_same_durability() {
        let sync = |durability| ("2m-2s-sync", json!({"dataDurability": durability}));
        for (keys, (mode, failover)) in [
            ("", ("2m-2s-async", json!({}))),
            ("allAckInSyncStateSet=true", sync("Preferred")),
            ("inSyncReplicas=2 minInSyncReplicas=2", sync("Required")),
        ] {
            let spec = two_groups(&format!(
                "enableControllerMode=true controllerAddr=c:9878 brokerId=-1 brokerRole=SLAVE {keys}"
            ));
            assert_eq!(spec["mode"], mode, "{keys}");
            assert_eq!(spec["broker"]["failover"], failover, "{keys}");
            assert_eq!(spec["nameServer"]["replicas"], 3);
        }
    }

    #[test]
    fn dledger_groups_are_told_apart_by_their_names() {
        let spec = two_groups("enableDLegerCommitLog=true dLegerSelfId=n0");
        assert_eq!(spec["mode"], "dledger");
    }

    #[test]
    fn modes() {
        for (fields, mode, replicas) in [
            ("size: 1, replicaPerGroup: 0", "single-master", 1),
            ("size: 3, replicaPerGroup: 0", "multi-master", 1),
            ("size: 1, replicaPerGroup: 2", "2m-2s-async", 3),
            (
                "size: 1, replicaPerGroup: 0, clusterMode: CONTROLLER",
                "2m-2s-async",
                2,
            ),
            (
                "size: 1, replicaPerGroup: 2, clusterMode: CONTROLLER, replicationMode: SYNC",
                "2m-2s-sync",
                3,
            ),
        ] {
            let text = format!(
                "apiVersion: rocketmq.apache.org/v1alpha1\nkind: Broker\nmetadata: {{name: b}}\nspec: {{{fields}}}\n"
            );
            let spec = converted(&text).cluster["spec"].take();
            assert_eq!(
                (&spec["mode"], &spec["broker"]["replicasPerGroup"]),
                (&json!(mode), &json!(replicas)),
                "{fields}"
            );
        }
    }
}
