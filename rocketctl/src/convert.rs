//! `rocketctl convert`: generates a RocketCluster from the `Broker` and `NameService` objects of
//! apache/rocketmq-operator, from a KubeBlocks `Cluster`, or from StatefulSets that run Apache
//! RocketMQ. It warns about everything that cannot be carried over.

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
pub(crate) struct ConvertArgs {
    /// File with the existing objects and their ConfigMaps, as written by `kubectl get -o yaml`;
    /// may be repeated
    #[arg(short = 'f', long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

pub(crate) fn run(args: &ConvertArgs) -> Result<()> {
    let mut objects = Vec::new();
    for file in &args.files {
        let text = manifest::read(file)?;
        let file_objects = manifest::parse_objects(&text);
        objects.extend(file_objects.with_context(|| file.display().to_string())?);
    }
    for converted in convert(&objects)? {
        print(&converted.text()?);
    }
    Ok(())
}

/// A generated RocketCluster, with warnings about what could not be carried over.
#[derive(Debug)]
struct ConvertedCluster {
    cluster: Value,
    /// One sentence for each difference from the old cluster.
    warnings: Vec<String>,
}

impl ConvertedCluster {
    fn text(&self) -> Result<String> {
        let mut text = String::from(
            "---\n# Made by `rocketctl convert`. The messages are still in the old volumes; docs/migration.md explains how to move them.\n",
        );
        if !self.warnings.is_empty() {
            text += "# Differences from the old cluster:\n";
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

/// Returns the objects of the given `kind`, which is one of the kinds that apache/rocketmq-operator
/// defines.
fn old_operator_objects<'a>(objects: &'a [Value], kind: &str) -> Vec<&'a Value> {
    let has_kind = |object: &&Value| {
        let api_version = object["apiVersion"].as_str().unwrap_or_default();
        object["kind"] == kind && api_version.starts_with(OLD_GROUP)
    };
    objects.iter().filter(has_kind).collect()
}

/// Converts each old cluster among `objects`. Fails if there is none.
fn convert(objects: &[Value]) -> Result<Vec<ConvertedCluster>> {
    let name_service = old_operator_objects(objects, "NameService")
        .first()
        .copied();
    let mut converted: Vec<ConvertedCluster> = old_operator_objects(objects, "Broker")
        .into_iter()
        .map(|broker| convert_broker(broker, name_service, objects))
        .collect();
    converted.extend(kubeblocks::convert(objects));

    // An operator's object and the StatefulSets that it generates describe the same cluster. So
    // convert StatefulSets only if no operator's object was found. Otherwise a cluster could be
    // converted twice.
    if converted.is_empty() {
        converted.extend(convert_stateful_sets(objects));
    }
    let Some(first) = converted.first_mut() else {
        bail!(
            "nothing to convert: the files contain no Broker of apache/rocketmq-operator, no KubeBlocks Cluster that runs RocketMQ, and no StatefulSet that runs mqbroker"
        );
    };

    convert_auxiliary_objects(objects, first);
    converted.iter_mut().for_each(remove_rejected_keys);
    Ok(converted)
}

/// Adds a warning for each `Controller`, `Console` and `TopicTransfer` object of
/// apache/rocketmq-operator. Also enables the console in the new cluster if the old cluster had a
/// console.
fn convert_auxiliary_objects(objects: &[Value], converted: &mut ConvertedCluster) {
    for (kind, sentence) in [
        (
            "Controller",
            "no longer needed, because the name servers elect the masters (spec.broker.failover)",
        ),
        (
            "Console",
            "the new operator runs its own console (spec.console); Apache's console also works with the new cluster",
        ),
        (
            "TopicTransfer",
            "the transfer is not continued; check that no topic is only partly moved",
        ),
    ] {
        for object in old_operator_objects(objects, kind) {
            if kind == "Console" {
                converted.cluster["spec"]["console"] = json!({});
            }
            let name = name_of(object);
            converted
                .warnings
                .push(format!("{kind} {name}: {sentence}"));
        }
    }
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

fn integer_or_zero(value: &Value) -> i64 {
    value.as_i64().unwrap_or(0)
}

/// How the master of a broker group is elected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MasterElectionBackend {
    #[default]
    None,
    DLedger,
    Controller,
}

/// The `broker.conf` keys of Apache's controller mode. In a RocketCluster, `spec.mode` and
/// `spec.broker.failover` replace them.
const CONTROLLER_KEYS: [&str; 6] = [
    "enableControllerMode",
    "controllerAddr",
    "totalReplicas",
    "allAckInSyncStateSet",
    "inSyncReplicas",
    "minInSyncReplicas",
];

/// A description of the old brokers that is independent of how they were deployed.
#[derive(Default)]
struct LegacyCluster<'a> {
    name: String,
    broker_group_count: i64,
    slaves_per_broker_group: i64,
    election: MasterElectionBackend,
    /// Whether replication is synchronous, if the old cluster's objects say so. If this is `None`,
    /// `brokerRole` in the `broker.conf` files decides.
    is_sync_replication: Option<bool>,
    /// The contents of the `broker.conf` files.
    broker_confs: Vec<&'a str>,
    warnings: Vec<String>,
}

impl LegacyCluster<'_> {
    /// Builds `spec.mode` and `spec.broker` of the new RocketCluster. These fields do not depend on
    /// how the old cluster was deployed. Adds a warning for each setting that differs from the old
    /// cluster.
    fn build_spec(&mut self) -> Map<String, Value> {
        let (mut config, is_sync_replication) = self.read_broker_confs();
        self.remove_security_keys(&mut config);

        // Choose the mode and the number of brokers in each group. That number includes the master.
        let mut failover_settings = None;
        let (mode, replicas_per_group) = match (self.election, self.slaves_per_broker_group) {
            (MasterElectionBackend::Controller, slaves) => {
                let (mode, settings) =
                    self.convert_controller_mode(&mut config, is_sync_replication);
                failover_settings = Some(settings);
                if slaves == 0 {
                    self.warnings
                        .push("each group gets a slave, because failover needs one".to_owned());
                }
                (mode, slaves.max(1) + 1)
            }
            (MasterElectionBackend::DLedger, slaves) => {
                ("dledger", self.dledger_group_size(slaves + 1))
            }
            (MasterElectionBackend::None, 0) if self.broker_group_count == 1 => {
                ("single-master", 1)
            }
            (MasterElectionBackend::None, 0) => ("multi-master", 1),
            (MasterElectionBackend::None, slaves) if is_sync_replication => {
                ("2m-2s-sync", slaves + 1)
            }
            (MasterElectionBackend::None, slaves) => ("2m-2s-async", slaves + 1),
        };

        let broker = json!({"groups": self.broker_group_count, "replicasPerGroup": replicas_per_group, "config": config});
        let mut spec = Map::new();
        spec.insert("mode".to_owned(), mode.into());
        spec.insert("broker".to_owned(), broker);
        if let Some(failover_settings) = failover_settings {
            spec["broker"]["failover"] = failover_settings;
        }
        spec
    }

    /// Merges the `broker.conf` files. Returns all keys except `brokerRole`, and whether
    /// replication is synchronous.
    fn read_broker_confs(&mut self) -> (Map<String, Value>, bool) {
        let mut config = Map::new();
        let mut is_sync = self.is_sync_replication;

        for file in &self.broker_confs {
            let Ok(properties) = Properties::parse(file.as_bytes()) else {
                self.warnings
                    .push("broker.conf cannot be read as a property file".to_owned());
                continue;
            };
            for property in properties.iter() {
                if property.key == "brokerRole" {
                    is_sync = is_sync.or(Some(property.value == "SYNC_MASTER"));
                } else {
                    config.insert(property.key.clone(), property.value.clone().into());
                }
            }
        }

        (config, is_sync == Some(true))
    }

    /// Removes the authentication and TLS keys from `config`, because `spec.security` replaces
    /// them. Adds a warning about the keys that were in use.
    fn remove_security_keys(&mut self, config: &mut Map<String, Value>) {
        let is_security = |key: &str| {
            AUTHENTICATION_KEYS
                .iter()
                .chain(&TLS_KEYS)
                .any(|security_key| *security_key == key)
        };

        let used_keys: Vec<&str> = config
            .iter()
            .filter(|(key, value)| is_security(key) && *value != "false")
            .map(|(key, _)| key.as_str())
            .collect();
        if !used_keys.is_empty() {
            let key_list = used_keys.join(", ");
            self.warnings.push(format!(
                "{key_list}: the new cluster is open to everyone until you set spec.security and create a RocketUser for each account"
            ));
        }

        config.retain(|key, _| !is_security(key));
    }

    /// Returns the new size of a DLedger group: `old_size` rounded up to an odd number, and limited
    /// to the range from 3 to 9. Adds a warning if the two sizes differ.
    fn dledger_group_size(&mut self, old_size: i64) -> i64 {
        let size = (old_size | 1).clamp(3, 9);
        if size != old_size {
            self.warnings.push(format!(
                "each group gets {size} brokers instead of {old_size}, because groups elect their master by majority"
            ));
        }
        size
    }

    /// Removes the keys of controller mode from `config`. Returns the equivalent `spec.mode` and
    /// `spec.broker.failover`.
    fn convert_controller_mode(
        &mut self,
        config: &mut Map<String, Value>,
        is_sync_master: bool,
    ) -> (&'static str, Value) {
        // In Apache's controller mode, these keys decide whether a master waits for its slaves.
        let value = |key: &str| config.get(key).and_then(Value::as_str);
        let exceeds_one = |key| value(key).and_then(|n| n.parse::<i64>().ok()) > Some(1);
        let waited_for_slaves =
            value("allAckInSyncStateSet") == Some("true") || exceeds_one("inSyncReplicas");
        let durability = if exceeds_one("minInSyncReplicas") {
            "Required"
        } else {
            "Preferred"
        };

        config.retain(|key, _| !CONTROLLER_KEYS.contains(&key.as_str()));

        // The new cluster replicates synchronously if the old masters waited for their slaves, or
        // if `SYNC_MASTER` shows that the user wanted them to.
        if !waited_for_slaves && !is_sync_master {
            return ("2m-2s-async", json!({}));
        }
        if !waited_for_slaves {
            self.warnings
                .push("the master now waits for a slave before it acknowledges a message; in Apache's controller mode, SYNC_MASTER alone does not have this effect".to_owned());
        }
        ("2m-2s-sync", json!({"dataDurability": durability}))
    }

    /// Wraps `spec` in a RocketCluster object. Adjusts the number of name servers and the object's
    /// name where a RocketCluster requires that.
    fn into_converted(self, mut spec: Map<String, Value>) -> ConvertedCluster {
        let mut warnings = self.warnings;

        // In controller mode, the name servers elect the masters by majority, so there must be 3 or
        // 5 name servers. `old_replicas` is 0 if their old number is unknown.
        if self.election == MasterElectionBackend::Controller {
            let old_replicas = spec
                .get("nameServer")
                .map_or(0, |n| integer_or_zero(&n["replicas"]));
            let replicas = if old_replicas >= 5 { 5 } else { 3 };
            if old_replicas != 0 && old_replicas != replicas {
                warnings.push(format!(
                    "there are {replicas} name servers instead of {old_replicas}, because they elect the masters by majority"
                ));
            }
            set_field(&mut spec, "nameServer", "replicas", Some(replicas.into()));
        }

        // Make the name valid for a RocketCluster.
        let mut name = self.name.to_ascii_lowercase().replace(['.', '_'], "-");
        if !name.starts_with(|c: char| c.is_ascii_lowercase()) {
            name = format!("mq-{name}");
        }
        name.truncate(MAX_NAME_LENGTH);
        let name = name.trim_end_matches('-');
        if name != self.name {
            warnings.push(format!("the object {} is renamed to {name}", self.name));
        }

        let cluster = json!({
            "apiVersion": format!("{GROUP}/{VERSION}"),
            "kind": "RocketCluster",
            "metadata": {"name": name},
            "spec": spec,
        });
        ConvertedCluster { cluster, warnings }
    }
}

/// Pod settings that carry over unchanged, as pairs of the old and the new field name.
const POD_FIELDS: [(&str, &str); 7] = [
    ("affinity", "affinity"),
    ("tolerations", "tolerations"),
    ("nodeSelector", "nodeSelector"),
    ("priorityClassName", "priorityClassName"),
    ("serviceAccountName", "serviceAccountName"),
    ("imagePullSecrets", "imagePullSecrets"),
    ("podAnnotations", "annotations"),
];

/// Returns the [`POD_FIELDS`] of `old` under their new names. Fields that are unset or empty are
/// left out.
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

/// The size and storage class of a volume claim template, as a `storage` setting.
fn storage(claim: &Value) -> Option<Value> {
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    let annotated_class =
        &claim["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
    let class = claim["spec"]["storageClassName"]
        .as_str()
        .or(annotated_class.as_str());
    Some(match class {
        Some(class) => json!({"size": size, "storageClassName": class}),
        None => json!({"size": size}),
    })
}

/// Sets `field` in `part` of the spec, where `part` is `broker` or `nameServer`. Does nothing if
/// the value is missing, null or an empty object.
fn set_field(spec: &mut Map<String, Value>, part: &str, field: &str, value: Option<Value>) {
    let is_empty = |value: &Value| value.as_object().is_some_and(Map::is_empty);
    if let Some(value) = value.filter(|value| !value.is_null() && !is_empty(value)) {
        let part = spec.entry(part).or_insert_with(|| json!({}));
        part[field] = value;
    }
}

/// Converts the settings that the old operator's `Broker` and `NameService` have in common:
/// resources, pod settings and storage. Settings that cannot be converted become warnings.
///
/// `object` is the `Broker` or the `NameService`. The results go into the field `component` of
/// `spec`, which is "broker" or "nameServer".
fn add_common_settings(
    spec: &mut Map<String, Value>,
    component: &str,
    object: &Value,
    warnings: &mut Vec<String>,
) {
    let old_spec = &object["spec"];
    let kind = object["kind"].as_str().unwrap_or_default();
    let object_label = format!("{kind} {}", name_of(object));

    set_field(
        spec,
        component,
        "resources",
        Some(old_spec["resources"].clone()),
    );
    set_field(spec, component, "pod", Some(pod_settings(old_spec).into()));

    match old_spec["storageMode"].as_str() {
        Some("StorageClass") => {
            set_field(
                spec,
                component,
                "storage",
                storage(&old_spec["volumeClaimTemplates"][0]),
            );
        }
        Some("HostPath") => {
            let path = old_spec["hostPath"].as_str().unwrap_or_default();
            warnings.push(format!(
                "{object_label}: the data in {path} on the nodes is not used; the pods get volume claims of the default size, so set storage.size"
            ));
        }
        _ => warnings.push(format!(
            "{object_label}: its data used to be deleted with each pod; it is now kept in volume claims of the default size, so set storage.size"
        )),
    }

    if old_spec["hostNetwork"] == true {
        warnings.push(format!(
            "{object_label}: hostNetwork: clients outside the Kubernetes cluster used the node addresses, but the new cluster has different addresses"
        ));
    }

    let variable_names: Vec<&str> = old_spec["env"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|variable| variable["name"].as_str())
        .collect();
    if !variable_names.is_empty() {
        warnings.push(format!(
            "{object_label}: the environment variables {} are left out; they configured the start script and the JVM, which the new images do not have",
            variable_names.join(", ")
        ));
    }
}

/// Converts a `Broker` object of apache/rocketmq-operator, together with its `NameService` if there
/// is one. `objects` are all input objects, and include the ConfigMaps that the brokers mount.
fn convert_broker(
    broker: &Value,
    name_service: Option<&Value>,
    objects: &[Value],
) -> ConvertedCluster {
    let name = name_of(broker);
    let old_spec = &broker["spec"];
    let mut old = LegacyCluster {
        name: name.to_owned(),
        broker_group_count: integer_or_zero(&old_spec["size"]).max(1),
        slaves_per_broker_group: integer_or_zero(&old_spec["replicaPerGroup"]),
        election: match old_spec["clusterMode"].as_str() {
            Some("CONTROLLER") => MasterElectionBackend::Controller,
            _ => MasterElectionBackend::None,
        },
        is_sync_replication: old_spec["replicationMode"]
            .as_str()
            .map(|mode| mode == "SYNC"),
        ..LegacyCluster::default()
    };
    old.broker_confs = config_files(&old_spec["volumes"], objects, &mut old.warnings);

    let mut new_spec = old.build_spec();
    // The old operator used the name of the `Broker` object as the prefix of the broker names. Keep
    // these names, so that producers and stored offsets still refer to the right brokers.
    set_field(&mut new_spec, "broker", "namePrefix", Some(name.into()));
    add_common_settings(&mut new_spec, "broker", broker, &mut old.warnings);

    if let Some(service) = name_service {
        let replicas = service["spec"]["size"].clone();
        set_field(&mut new_spec, "nameServer", "replicas", Some(replicas));
        add_common_settings(&mut new_spec, "nameServer", service, &mut old.warnings);
    }

    if old_spec["nameServers"]
        .as_str()
        .is_some_and(|list| !list.is_empty())
    {
        old.warnings.push(format!(
            "Broker {name}: spec.nameServers: the new cluster has its own name servers; give clients the address in status.nameServers.address"
        ));
    }

    old.into_converted(new_spec)
}

/// Returns the contents of the `*.conf` and `*.properties` files in the ConfigMaps that a pod's
/// `volumes` refer to. Adds a warning for each ConfigMap that is not among `objects`.
fn config_files<'a>(
    volumes: &Value,
    objects: &'a [Value],
    warnings: &mut Vec<String>,
) -> Vec<&'a str> {
    let mut files = Vec::new();
    for volume in volumes.as_array().into_iter().flatten() {
        let Some(name) = volume["configMap"]["name"].as_str() else {
            continue;
        };
        let config_map = objects
            .iter()
            .find(|o| o["kind"] == "ConfigMap" && name_of(o) == name);
        let Some(config_map) = config_map else {
            warnings.push(format!(
                "the ConfigMap {name} is not in the files: its settings are left out unless you add it with another -f"
            ));
            continue;
        };

        let data = config_map["data"].as_object().into_iter().flatten();
        let is_config = |key: &str| key.ends_with(".conf") || key.ends_with(".properties");
        files.extend(
            data.filter(|(key, _)| is_config(key))
                .filter_map(|(_, text)| text.as_str()),
        );
    }
    files
}

/// The StatefulSets whose containers mention `program`.
fn stateful_sets_running<'a>(objects: &'a [Value], program: &str) -> Vec<&'a Value> {
    let runs_program = |object: &&Value| {
        let containers = object["spec"]["template"]["spec"]["containers"].to_string();
        object["kind"] == "StatefulSet" && containers.contains(program)
    };
    objects.iter().filter(runs_program).collect()
}

/// The trimmed value of `key` in the first property file that has it.
fn find_property(files: &[&str], key: &str) -> Option<String> {
    files.iter().find_map(|file| {
        let properties = Properties::parse(file.as_bytes()).ok()?;
        properties.get(key).map(|value| value.trim().to_owned())
    })
}

/// The names by which clients know the old brokers.
#[derive(Default)]
struct LegacyNames {
    /// The distinct values of `brokerName`.
    brokers: BTreeSet<String>,
    /// The first value of `brokerClusterName`.
    cluster: Option<String>,
}

/// Fills in the topology and configuration of `old` from the StatefulSets of its brokers. Returns
/// the cluster name and the broker names that the brokers' config files contain.
fn read_broker_sets<'a>(
    old: &mut LegacyCluster<'a>,
    broker_sets: &[&Value],
    objects: &'a [Value],
) -> LegacyNames {
    let mut names = LegacyNames::default();
    let mut total_replicas: i64 = 0;
    let mut fixed_slave_count: i64 = 0;

    for set in broker_sets {
        let replicas = set["spec"]["replicas"].as_i64().unwrap_or(1);
        let volumes = &set["spec"]["template"]["spec"]["volumes"];
        let files = config_files(volumes, objects, &mut old.warnings);
        let property = |key: &str| find_property(&files, key);

        // Detect how the masters are elected. If any StatefulSet enables DLedger or controller
        // mode, that mode is assumed for the whole cluster.
        for (key, election) in [
            ("enableDLegerCommitLog", MasterElectionBackend::DLedger),
            ("enableControllerMode", MasterElectionBackend::Controller),
        ] {
            if property(key).as_deref() == Some("true") {
                old.election = election;
            }
        }

        total_replicas += replicas;

        // Without elections, the roles are fixed, so some StatefulSets run nothing but slaves.
        // Count the replicas of such a StatefulSet, but take no names or settings from it.
        let runs_only_slaves = old.election == MasterElectionBackend::None
            && property("brokerRole").as_deref() == Some("SLAVE");
        if runs_only_slaves {
            fixed_slave_count += replicas;
            continue;
        }

        // This StatefulSet may run masters. Collect the broker name of every such StatefulSet. Take
        // the cluster name and the config files from the first one that has them.
        names.brokers.extend(property("brokerName"));
        if names.cluster.is_none() {
            names.cluster = property("brokerClusterName");
        }
        if old.broker_confs.is_empty() {
            old.broker_confs = files;
        }
    }

    // Split the replicas into masters and slaves.
    let master_count = if old.election == MasterElectionBackend::None {
        total_replicas - fixed_slave_count
    } else {
        // There is one master for each `brokerName`, no matter how the members of a group are
        // spread over StatefulSets.
        i64::try_from(names.brokers.len()).unwrap_or(1).max(1)
    };
    let slave_count = (total_replicas - master_count).max(0);

    // Each master has one group. All new groups have the same size, so round the number of slaves
    // per group up.
    let groups = master_count.max(1);
    old.broker_group_count = groups;
    old.slaves_per_broker_group = (slave_count + groups - 1) / groups;
    names
}

/// Converts the StatefulSets that run Apache RocketMQ's masters, slaves and name servers. Returns
/// `None` if no StatefulSet runs a broker.
fn convert_stateful_sets(objects: &[Value]) -> Option<ConvertedCluster> {
    let broker_sets = stateful_sets_running(objects, "mqbroker");
    let first_broker_set = *broker_sets.first()?;
    let mut old = LegacyCluster {
        name: name_of(first_broker_set).to_owned(),
        ..LegacyCluster::default()
    };
    let names = read_broker_sets(&mut old, &broker_sets, objects);
    let mut new_spec = old.build_spec();

    // Keep the old cluster name and broker names. A migration of the old cluster needs these names,
    // and a RocketCluster cannot change them after it has been created.
    let cluster_name = names
        .cluster
        .unwrap_or_else(|| DEFAULT_CLUSTER_NAME.to_owned());
    new_spec.insert("clusterName".to_owned(), cluster_name.into());
    remove_name_keys(&mut new_spec);

    // The broker names can be kept only if each broker group has exactly one name.
    if i64::try_from(names.brokers.len()) == Ok(old.broker_group_count) {
        set_field(&mut new_spec, "broker", "names", Some(json!(names.brokers)));
    } else {
        let prefix = name_of(first_broker_set);
        set_field(&mut new_spec, "broker", "namePrefix", Some(prefix.into()));
        old.warnings.push(format!(
            "the files do not have one brokerName for each group, so they become {prefix}-0 and so on; for a migration, list the old names in spec.broker.names"
        ));
    }

    add_from_stateful_set(&mut new_spec, "broker", first_broker_set);
    if let Some(name_server_set) = stateful_sets_running(objects, "mqnamesrv").first() {
        let replicas = name_server_set["spec"]["replicas"].clone();
        set_field(&mut new_spec, "nameServer", "replicas", Some(replicas));
        add_from_stateful_set(&mut new_spec, "nameServer", name_server_set);
    }

    old.warnings
        .push("resources were sized for the JVM's memory use and can now be reduced".to_owned());
    Some(old.into_converted(new_spec))
}

/// Removes the config keys that set the cluster name and the broker names from
/// `spec.broker.config`. The spec has its own fields for these names.
fn remove_name_keys(spec: &mut Map<String, Value>) {
    if let Some(config) = spec["broker"]["config"].as_object_mut() {
        config.retain(|key, _| !["brokerName", "brokerClusterName"].contains(&key.as_str()));
    }
}

/// Copies the resources, pod settings and storage of a StatefulSet to `part` of the spec.
fn add_from_stateful_set(spec: &mut Map<String, Value>, part: &str, set: &Value) {
    let pod = &set["spec"]["template"]["spec"];
    let resources = pod["containers"][0]["resources"].clone();
    set_field(spec, part, "resources", Some(resources));
    set_field(spec, part, "pod", Some(pod_settings(pod).into()));
    set_field(
        spec,
        part,
        "storage",
        storage(&set["spec"]["volumeClaimTemplates"][0]),
    );
}

/// Validates the converted cluster as the operator would. Each problem becomes a warning, and
/// rejected keys are removed from `spec.broker.config`.
fn remove_rejected_keys(converted: &mut ConvertedCluster) {
    const CONFIG: &str = "spec.broker.config.";
    let Ok(cluster) = serde_json::from_value(converted.cluster.clone()) else {
        let sentence =
            "a field has an unexpected type; run `rocketctl up` with this file to see which one";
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

    pub(super) fn converted(text: &str) -> ConvertedCluster {
        let objects = manifest::parse_objects(text).unwrap();
        let mut all = convert(&objects).unwrap();
        assert_eq!(all.len(), 1);
        let converted = all.remove(0);
        // The output must be a valid manifest.
        manifest::parse(&converted.text().unwrap(), None).unwrap();
        converted
    }

    #[test]
    fn objects_of_the_old_operator_are_converted() {
        let ConvertedCluster { cluster, warnings } =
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
        let ConvertedCluster { cluster, warnings } =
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
        let ConvertedCluster { cluster, warnings } = converted(&text);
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
    fn dledger_groups_are_distinguished_by_broker_name() {
        let spec = two_groups("enableDLegerCommitLog=true dLegerSelfId=n0");
        assert_eq!(spec["mode"], "dledger");
    }

    #[test]
    fn the_mode_follows_from_the_old_topology() {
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
