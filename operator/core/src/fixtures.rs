//! Common inputs of this crate's tests: a cluster made from a spec, and what the operator observes
//! when that cluster is healthy.

use serde_json::{Value, json};

use crate::build::{build, config_hash};
use crate::plan::{ObservedCluster, ObservedPod, ObservedServerStatus, desired_pods};
use crate::validate::{OperatorDefaults, ValidatedClusterSpec, validate};

/// The cluster `demo` in the namespace `shop`.
pub(crate) fn cluster(spec: Value) -> ValidatedClusterSpec {
    let object = serde_json::from_value(json!({
        "apiVersion": "rocketcluster.io/v1beta1",
        "kind": "RocketCluster",
        "metadata": {"name": "demo", "namespace": "shop", "uid": "u-1", "generation": 3},
        "spec": spec,
    }))
    .unwrap();
    validate(&object, &OperatorDefaults::default()).unwrap()
}

/// A cluster whose pods all exist, run with their current configuration file, and are registered.
pub(crate) fn healthy(cluster: &ValidatedClusterSpec) -> ObservedCluster {
    let objects = build(cluster);
    let mut observed = ObservedCluster {
        stateful_sets: objects.stateful_sets.clone(),
        records: objects.records.clone(),
        name_server_ip: Some("10.96.0.9".to_owned()),
        ..ObservedCluster::default()
    };

    for set in &mut observed.stateful_sets {
        set.metadata.generation = Some(1);
        set.status = Some(
            serde_json::from_value(
                json!({"replicas": 1, "observedGeneration": 1, "updateRevision": "r1"}),
            )
            .unwrap(),
        );
    }

    for wanted in desired_pods(cluster) {
        let file = objects.config_of(&wanted.pod).unwrap();
        let template = &objects.records[&wanted.stateful_set].applied.template;
        observed
            .broker_ips
            .insert(wanted.pod.clone(), "10.96.0.10".to_owned());
        observed.pods.push(ObservedPod {
            uid: format!("uid-{}", wanted.pod),
            revision: Some("r1".to_owned()),
            ready: true,
            server: Some(ObservedServerStatus {
                config_hash: Some(config_hash(file.as_bytes())),
                version: Some("V4_9_8".to_owned()),
                registered: true,
                ..ObservedServerStatus::default()
            }),
            tls: cluster.security.tls.clone(),
            listeners: crate::build::listeners_of(template.spec.as_ref().unwrap()),
            enforces_users: cluster.security.authentication
                == Some(crate::api::SecurityEnforcementMode::Enforcing),
            password_rotation: (cluster.security.authentication.is_some()
                && file.contains("brokerName"))
            .then_some(cluster.security.password_rotation),
            name: wanted.pod,
            ..ObservedPod::default()
        });
    }

    observed
}
