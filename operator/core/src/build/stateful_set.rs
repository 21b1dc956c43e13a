//! One StatefulSet for the name servers and one for each broker group.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::{
    StatefulSet, StatefulSetPersistentVolumeClaimRetentionPolicy, StatefulSetSpec,
    StatefulSetUpdateStrategy,
};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};

use super::{
    ANNOTATION_STORAGE_CLASS, BROKER_GRPC_PORT, BROKER_HTTP_PORT, BROKER_PORT, BROKER_VIP_PORT,
    CLAIM, CONFIG_DIR, ClusterComponent, NAME_SERVER_HTTP_PORT, NAME_SERVER_PORT, controller_port,
    meta, names, pod, replication_port, security, selector,
};
use crate::api::{StorageSpec, VolumeRetentionPolicy};
use crate::validate::{ValidatedClusterSpec, memory};

/// The termination grace period of a name server. It only has to close its connections.
const NAME_SERVER_GRACE_SECONDS: i64 = 30;
/// The time that a broker gets to unregister and flush when its pod stops, in seconds. The pod's
/// grace period includes this time in addition to `shutdownGracePeriodMs` and `shutdownDrainMs`.
const BROKER_GRACE_EXTRA_SECONDS: i64 = 10;
const NAME_SERVER_MEMORY_LIMIT_MIB: u64 = 512;

/// Returns the termination grace period of a broker's pod, in seconds.
fn broker_grace_seconds(cluster: &ValidatedClusterSpec) -> i64 {
    let spec = &cluster.broker;
    let configured_ms: Option<u32> = spec
        .config
        .get("shutdownGracePeriodMs")
        .and_then(|ms| ms.trim().parse().ok());
    let grace_period_ms = configured_ms.unwrap_or_else(|| {
        ::config::broker::BrokerConfig::default()
            .shutdown_grace_period_ms
            .unsigned_abs()
    });

    let seconds = |ms: u32| i64::from(ms.div_ceil(1_000));
    seconds(grace_period_ms) + seconds(spec.shutdown_drain_ms) + BROKER_GRACE_EXTRA_SECONDS
}

/// Builds the StatefulSet of the name servers.
pub(super) fn name_server(cluster: &ValidatedClusterSpec) -> StatefulSet {
    let spec = &cluster.name_server;
    let mut ports = vec![
        ("remoting", NAME_SERVER_PORT),
        ("http", NAME_SERVER_HTTP_PORT),
    ];
    ports.extend(controller_port(cluster));

    let default_cpu_request = "50m";
    let default_memory_request = "32Mi";
    let template = pod::template(&pod::PodTemplateParams {
        cluster,
        component: ClusterComponent::NameServer,
        group: None,
        config_map: Some(names::name_server(&cluster.name)),
        args: arguments(cluster),
        image: &spec.image,
        ports: &ports,
        grace_seconds: NAME_SERVER_GRACE_SECONDS,
        resources: pod::resources(
            spec.resources.as_ref(),
            default_cpu_request,
            default_memory_request,
            NAME_SERVER_MEMORY_LIMIT_MIB,
        ),
        overrides: &spec.pod,
    });

    let broker_group = None;
    let headless_service = names::name_server_nodes(&cluster.name);
    stateful_set(
        cluster,
        ClusterComponent::NameServer,
        broker_group,
        &headless_service,
        spec.replicas,
        template,
        &spec.storage,
    )
}

/// Builds the StatefulSet of a broker group. The group belongs to a pool, whose pod settings
/// override those in `cluster.broker`.
pub(super) fn broker(cluster: &ValidatedClusterSpec, group: i32) -> StatefulSet {
    let spec = &cluster.broker;
    let pool = cluster.broker.pool(group);
    let configured_resources = pool
        .pod_settings
        .resources
        .as_ref()
        .or(spec.resources.as_ref());
    let ports = [
        ("remoting", BROKER_PORT),
        ("fast", BROKER_VIP_PORT),
        replication_port(cluster.mode),
        ("http", BROKER_HTTP_PORT),
        ("grpc", BROKER_GRPC_PORT),
    ];

    let default_cpu_request = "100m";
    let default_memory_request = "128Mi";
    let template = pod::template(&pod::PodTemplateParams {
        cluster,
        component: ClusterComponent::Broker,
        group: Some(group),
        config_map: Some(names::broker_group(&cluster.name, group)),
        args: arguments(cluster),
        image: &spec.image,
        ports: &ports,
        grace_seconds: broker_grace_seconds(cluster),
        resources: pod::resources(
            configured_resources,
            default_cpu_request,
            default_memory_request,
            memory::default_limit_mib(&spec.config),
        ),
        overrides: &pool.pod_settings.placement.applied_to(&spec.pod),
    });

    stateful_set(
        cluster,
        ClusterComponent::Broker,
        Some(group),
        &names::broker_group(&cluster.name, group),
        spec.replicas(group),
        template,
        &spec.storage_of(group),
    )
}

/// Returns the command-line arguments of a server. Each pod reads its own configuration file.
fn arguments(cluster: &ValidatedClusterSpec) -> Vec<String> {
    let file = format!("{CONFIG_DIR}/$(POD_NAME).conf");
    let mut arguments = vec!["-c".to_owned(), file];
    arguments.extend(security::arguments(cluster));
    arguments
}

/// Builds the StatefulSet of a broker group, or of the name servers if `group` is `None`.
///
/// `headless_service` is the name of the Service that gives the StatefulSet's pods their DNS names.
fn stateful_set(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
    group: Option<i32>,
    headless_service: &str,
    replicas: i32,
    template: k8s_openapi::api::core::v1::PodTemplateSpec,
    storage: &StorageSpec,
) -> StatefulSet {
    let name = match group {
        None => names::name_server(&cluster.name),
        Some(group) => names::broker_group(&cluster.name, group),
    };
    let selector_labels = selector(&cluster.name, Some(component), group);

    StatefulSet {
        metadata: meta(cluster, name, Some(component), group),
        spec: Some(StatefulSetSpec {
            replicas: Some(replicas),
            service_name: Some(headless_service.to_owned()),
            pod_management_policy: Some("Parallel".to_owned()),

            // Kubernetes must not restart pods by itself, because the operator decides the order of
            // the restarts.
            update_strategy: Some(StatefulSetUpdateStrategy {
                type_: Some("OnDelete".to_owned()),
                rolling_update: None,
            }),
            persistent_volume_claim_retention_policy: Some(
                StatefulSetPersistentVolumeClaimRetentionPolicy {
                    when_deleted: Some(retention(storage.when_deleted)),
                    // Kubernetes must always keep the claims when scaling down, because the
                    // operator decides when to delete them (see `plan::retention`).
                    when_scaled: Some(retention(VolumeRetentionPolicy::Retain)),
                },
            ),
            selector: LabelSelector {
                match_labels: Some(selector_labels.clone()),
                ..LabelSelector::default()
            },
            template,
            volume_claim_templates: Some(vec![claim(selector_labels, storage)]),
            ..StatefulSetSpec::default()
        }),
        ..StatefulSet::default()
    }
}

/// Returns the policy as it is written in a StatefulSet spec.
pub(crate) fn retention(retention: VolumeRetentionPolicy) -> String {
    match retention {
        VolumeRetentionPolicy::Retain => "Retain",
        VolumeRetentionPolicy::Delete => "Delete",
    }
    .to_owned()
}

fn claim(labels: BTreeMap<String, String>, storage: &StorageSpec) -> PersistentVolumeClaim {
    let class = storage.storage_class_name.clone().unwrap_or_default();
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            name: Some(CLAIM.to_owned()),
            labels: Some(labels),
            annotations: Some([(ANNOTATION_STORAGE_CLASS.to_owned(), class)].into()),
            ..ObjectMeta::default()
        },
        spec: Some(claim_spec(
            &storage.size,
            storage.storage_class_name.clone(),
        )),
        status: None,
    }
}

pub(super) fn claim_spec(size: &str, class: Option<String>) -> PersistentVolumeClaimSpec {
    PersistentVolumeClaimSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        storage_class_name: class,
        resources: Some(VolumeResourceRequirements {
            requests: Some(BTreeMap::from([(
                "storage".to_owned(),
                Quantity(size.to_owned()),
            )])),
            limits: None,
        }),
        ..PersistentVolumeClaimSpec::default()
    }
}
