//! The custom resources, one file for each kind.

mod backup;
mod bootstrap;
mod cluster_reference;
mod console;
mod disruption_budget;
mod duration;
mod failover;
mod listener;
mod metadata_status;
mod migration;
mod network_policy;
mod pod;
mod pool;
mod quota;
mod reference;
mod rocket_backup;
mod rocket_cluster;
mod rocket_consumer_group;
mod rocket_topic;
mod rocket_user;
mod scaling;
mod secret_reference;
mod security;
mod status;
mod strict;
mod tenants;
mod updates;

use std::collections::BTreeMap;

pub use backup::{BackupSpec, RestoreDrillSpec, RestoreDrillStatus, RestoreSpec};
pub use bootstrap::BootstrapSpec;
pub use cluster_reference::{ClusterReference, LocalClusterReference};
pub use console::{AuthProxySpec, ConsoleIngressSpec, ConsoleSpec, ConsoleStatus};
pub use disruption_budget::{DisruptionBudgetPolicy, DisruptionBudgetSpec};
pub(crate) use duration::DurationRange;
pub use duration::{DurationSpec, ParseDurationError};
pub use failover::{DataDurability, ElectionStatus, FailoverSpec};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, JSON, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use kube::CustomResourceExt;
pub(crate) use listener::HOST_PLACEHOLDER;
pub use listener::{
    ExternalTrafficPolicy, IpFamilyPolicy, ListenerBrokerSpec, ListenerSpec, ListenerStatus,
    ListenerTlsSpec, ListenerType, MAX_LISTENER_NAME_LENGTH, MAX_LISTENERS, PORTS_PER_BROKER,
};
pub use metadata_status::{MetadataResourceStatus, ServiceBindingReference, UserCredentialsStatus};
pub use migration::{MigrationSpec, MigrationStatus, MigrationStep};
pub use network_policy::{NetworkPolicyEgressSpec, NetworkPolicySpec};
pub use pod::{AntiAffinity, ExtraMount, ExtraVolume, PodOverrides, ZoneSpread};
pub use pool::{BrokerPoolSpec, MAX_POOLS, PoolPlacementSpec, PoolStorageSpec};
pub use quota::{ConsumerQuotaSpec, QuotaSpec};
pub use rocket_backup::{
    BackupPhase, BrokerGroupBackupStatus, RocketBackup, RocketBackupSpec, RocketBackupStatus,
};
pub use rocket_cluster::{
    BrokerSpec, ClusterMode, ConfigProperties, ImageDigests, ImageSpec, MAX_GROUPS,
    MAX_NAME_LENGTH, MAX_NAME_SERVERS, MAX_REPLICAS_PER_GROUP, NameServerSpec, PullPolicy,
    RocketCluster, RocketClusterSpec, StorageSpec, VolumeRetentionPolicy,
};
pub use rocket_consumer_group::{
    LiteConsumerSpec, LiteSubscriptionModel, RocketConsumerGroup, RocketConsumerGroupSpec,
};
pub use rocket_topic::{
    CleanupPolicy, MessageType, OrderPlacement, RocketTopic, RocketTopicSpec, TopicPermission,
};
pub use rocket_user::{PermissionDecision, RocketUser, RocketUserSpec, UserAction, UserPermission};
pub use scaling::{ScaleInSpec, ScaleInStatus, ScaleInStep};
pub use secret_reference::{PasswordSecretReference, SecretReference};
pub use security::{
    AuthenticationSpec, BrokersPasswordRenewalSpec, MAX_RENEWAL_GENERATION, RenewalSpec,
    SecurityEnforcementMode, SecuritySpec, TlsSpec,
};
use serde_json::json;
pub use status::{
    BrokerGroupStatus, BrokerStatus, BrokerStatusRole, ClusterWaitStatus, GrpcEndpointStatus,
    MAX_BROKER_ROWS, MAX_CONDITIONS, MAX_STATUS_ROWS, NameServerPodStatus, NameServersStatus,
    PodPlacement, RocketClusterStatus,
};
pub use strict::{UnreadableField, from_value_strict};
pub use tenants::{TenantQuotaSpec, TenantSpec};
pub use updates::{ClusterUpdatesSpec, DayOfWeek, MaintenanceWindow, UpdatePolicy};

/// The API group of all custom resources.
pub const GROUP: &str = "rocketcluster.io";
/// The API version of all custom resources.
pub const VERSION: &str = "v1beta1";

/// The maximum size of a CRD. A client-side `kubectl apply` stores the whole object in an
/// annotation, and annotations have this limit.
pub const MAX_CRD_BYTES: usize = 262_144;

/// Returns the CRDs as they are installed. They differ from the output of the derive macro in three
/// ways:
///
/// - Embedded Kubernetes types keep only their top-level fields, without descriptions.
/// - Every optional field accepts `null`.
/// - A new object has the status `observedGeneration: -1`. Otherwise deployment tools would
///   consider an object ready before the operator has processed it.
pub fn crds() -> Vec<CustomResourceDefinition> {
    vec![
        finalize_crd(RocketCluster::crd()),
        finalize_crd(RocketTopic::crd()),
        finalize_crd(RocketConsumerGroup::crd()),
        finalize_crd(RocketBackup::crd()),
        finalize_crd(RocketUser::crd()),
    ]
}

/// Makes the changes to a derived CRD that [`crds`] describes, and removes the status fields that
/// its kind never sets.
fn finalize_crd(mut crd: CustomResourceDefinition) -> CustomResourceDefinition {
    let unused_fields = metadata_status::unused_fields(&crd.spec.names.kind);
    let schemas = crd
        .spec
        .versions
        .iter_mut()
        .filter_map(|version| version.schema.as_mut()?.open_api_v3_schema.as_mut());

    for schema in schemas {
        strip_embedded(schema);
        allow_nulls(schema);

        let status = schema
            .properties
            .as_mut()
            .and_then(|fields| fields.get_mut("status"));
        if let Some(status) = status {
            status.default = Some(JSON(initial_status()));
            if let Some(fields) = &mut status.properties {
                fields.retain(|name, _| !unused_fields.contains(&name.as_str()));
            }
        }
    }

    crd
}

/// Returns the status of an object that the operator has not processed yet.
pub fn initial_status() -> serde_json::Value {
    json!({"observedGeneration": -1})
}

/// Returns [`crds`] as YAML, keyed by file name.
pub fn crd_files() -> Result<BTreeMap<String, String>, serde_saphyr::ser::Error> {
    let file = |crd: CustomResourceDefinition| {
        let text = serde_saphyr::to_string(&crd)?;
        let head = "# Generated by `cargo run -p operator-core --bin crdgen`; do not edit.\n---\n";
        Ok((
            format!("{}.yaml", crd.spec.names.plural),
            format!("{head}{text}"),
        ))
    };
    crds().into_iter().map(file).collect()
}

/// Returns the schemas of [`crds`] as JSON, keyed by kind. `rocketctl` embeds this file, because
/// deriving the schemas takes longer than starting a local cluster.
fn schemas_json() -> String {
    let schemas = crds().into_iter().filter_map(|crd| {
        let version = crd.spec.versions.into_iter().find(|v| v.name == VERSION)?;
        Some((crd.spec.names.kind, version.schema?.open_api_v3_schema?))
    });
    format!("{}\n", json!(BTreeMap::from_iter(schemas)))
}

/// Returns the content of every file that `crdgen` writes, keyed by its path in the repository.
pub fn generated_files() -> Result<BTreeMap<String, String>, serde_saphyr::ser::Error> {
    let mut files = BTreeMap::from([
        ("docs/crd-reference.md".to_owned(), reference::markdown()),
        (
            "rocketctl/src/manifest/schemas.json".to_owned(),
            schemas_json(),
        ),
    ]);

    for (name, text) in crd_files()? {
        for directory in ["crds", "charts/rocketcluster-operator/files"] {
            files.insert(format!("{directory}/{name}"), text.clone());
        }
    }

    Ok(files)
}

/// Returns [`crds`] as a single multi-document YAML string.
pub fn crds_yaml() -> Result<String, serde_saphyr::ser::Error> {
    Ok(crd_files()?.into_values().collect())
}

/// The fields whose types come from Kubernetes. Their descriptions and nested objects are stripped,
/// because they would make up most of the CRD. `kubectl explain pod.spec` documents them, and
/// [`from_value_strict`] validates them.
const EMBEDDED_FIELDS: &[&str] = &[
    "sidecars",
    "initContainers",
    "clients",
    "consoleClients",
    "metricsClients",
    "additionalRules",
    "csi",
    "affinity",
    "tolerations",
    "topologySpreadConstraints",
    "resources",
    "imagePullSecrets",
    "env",
    "configMap",
    "secret",
    "emptyDir",
    "persistentVolumeClaim",
    "projected",
    "conditions",
];

/// Removes the descriptions and the nested schemas below every field in [`EMBEDDED_FIELDS`].
fn strip_embedded(schema: &mut JSONSchemaProps) {
    let Some(properties) = &mut schema.properties else {
        return;
    };

    for (name, property) in properties {
        if EMBEDDED_FIELDS.contains(&name.as_str()) {
            for_each_child(property, &mut strip_descriptions);
            open_inner_objects(property);
        } else {
            strip_embedded(property);
            for_each_child(property, &mut strip_embedded);
        }
    }
}

/// Relaxes the schema of an embedded Kubernetes object, or of a list of such objects. The object's
/// own fields stay declared, but objects nested in those fields may have any content.
fn open_inner_objects(schema: &mut JSONSchemaProps) {
    fn open(schema: &mut JSONSchemaProps) {
        if schema.properties.take().is_some() {
            schema.required = None;
            schema.x_kubernetes_preserve_unknown_fields = Some(true);
        }
        for_each_child(schema, &mut open);
    }

    match &mut schema.items {
        Some(JSONSchemaPropsOrArray::Schema(item)) => for_each_child(item, &mut open),
        _ => for_each_child(schema, &mut open),
    }
}

/// Lets users write `null` in optional fields, because templates often write a field without a
/// value.
///
/// The API server drops a `null` from a field that is *not* `nullable`, and applies the default. So
/// this function removes `nullable` from the schema. In a nullable field, the `null` would be
/// stored, and the scale subresource would reject it where it needs a number.
///
/// Also relaxes the type "int or string" to any value. Quantities have that type, which would
/// reject `cpu: 0.5`, although a pod accepts it as `500m`.
fn allow_nulls(schema: &mut JSONSchemaProps) {
    schema.nullable = None;
    if schema.x_kubernetes_int_or_string == Some(true) && schema.type_.is_none() {
        schema.x_kubernetes_int_or_string = None;
        schema.x_kubernetes_preserve_unknown_fields = Some(true);
    }
    for_each_child(schema, &mut allow_nulls);
}

fn strip_descriptions(schema: &mut JSONSchemaProps) {
    schema.description = None;
    for_each_child(schema, &mut strip_descriptions);
}

fn for_each_child(schema: &mut JSONSchemaProps, visit: &mut dyn FnMut(&mut JSONSchemaProps)) {
    for child in schema
        .properties
        .iter_mut()
        .flatten()
        .map(|(_, child)| child)
    {
        visit(child);
    }
    if let Some(JSONSchemaPropsOrArray::Schema(items)) = &mut schema.items {
        visit(items);
    }
    if let Some(JSONSchemaPropsOrBool::Schema(values)) = &mut schema.additional_properties {
        visit(values);
    }
}
