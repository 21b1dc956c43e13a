//! Checks that the CRDs in `crds/` are up to date, and that Kubernetes accepts them.

use operator_core::api;
use operator_core::validate::{OperatorDefaults, validate};
use serde_json::{Value, json};

#[test]
fn the_committed_definitions_are_the_generated_ones() {
    for (name, generated) in api::generated_files().unwrap() {
        let path = format!("../../{name}");
        let committed = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(
            committed == generated,
            "{name} is old: cargo run -p operator-core --bin crdgen"
        );
    }
}

#[test]
fn crds_are_small_enough_for_client_side_apply_with_two_versions() {
    for crd in api::crds() {
        let size = serde_json::to_vec(&crd).unwrap().len();
        assert!(size < api::MAX_CRD_BYTES / 2, "{size} bytes");
    }
}

#[test]
fn every_string_and_list_of_ours_is_bounded() {
    fn walk(path: &str, schema: &serde_json::Value, missing: &mut Vec<String>) {
        let kind = schema["type"].as_str();
        if kind == Some("string") && schema["maxLength"].is_null() && schema["enum"].is_null() {
            missing.push(path.to_owned());
        }
        if kind == Some("array") && schema["maxItems"].is_null() {
            missing.push(path.to_owned());
        }

        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            // The fields with embedded Kubernetes types are exempt from the check for size bounds.
            // They need no bounds, because none of our validation rules inspects them.
            let embedded = [
                "affinity",
                "tolerations",
                "topologySpreadConstraints",
                "resources",
                "imagePullSecrets",
                "env",
                "sidecars",
                "initContainers",
                "clients",
                "consoleClients",
                "metricsClients",
                "additionalRules",
                "projected",
                "csi",
            ];

            let sources = ["configMap", "secret", "emptyDir", "persistentVolumeClaim"];
            if !embedded.contains(&name.as_str()) && !sources.contains(&name.as_str()) {
                walk(&format!("{path}.{name}"), property, missing);
            }
        }

        walk_in(path, &schema["items"], missing);
    }

    fn walk_in(path: &str, items: &serde_json::Value, missing: &mut Vec<String>) {
        if items.is_object() {
            walk(&format!("{path}[]"), items, missing);
        }
    }

    for crd in api::crds() {
        let crd = serde_json::to_value(&crd).unwrap();
        let spec = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        let mut missing = Vec::new();
        walk("spec", spec, &mut missing);
        assert!(missing.is_empty(), "no bound: {missing:?}");
    }
}

#[test]
fn no_field_is_nullable() {
    fn walk(path: &str, schema: &serde_json::Value, kept: &mut Vec<String>) {
        if schema["nullable"] == true {
            kept.push(path.to_owned());
        }
        for (name, child) in schema.as_object().into_iter().flatten() {
            walk(&format!("{path}/{name}"), child, kept);
        }
    }
    for crd in api::crds() {
        let mut kept = Vec::new();
        walk("", &serde_json::to_value(&crd).unwrap(), &mut kept);
        assert!(kept.is_empty(), "{kept:?}");
    }
}

/// Some objects in the spec turn a feature on just by being present. The schema must mark these
/// objects as atomic. Otherwise, server-side apply would turn such an object into `null` when its
/// last field is removed. No other object may be atomic, because an atomic object can have only one
/// field manager.
#[test]
fn exactly_the_objects_that_turn_a_feature_on_are_atomic() {
    fn walk(pointer: &str, schema: &Value, spec: &Value, atomic: &mut Vec<String>) {
        let effect = |spec: &Value| {
            let cluster =
                api::RocketCluster::new("demo", serde_json::from_value(spec.clone()).unwrap());
            let mut validated = validate(&cluster, &OperatorDefaults::default()).unwrap();
            validated.spec_hash.clear();
            validated
        };

        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let is_embedded = ["resources", "affinity"].contains(&name.as_str());
            if is_embedded || !field["properties"].is_object() {
                continue;
            }
            let mut with = spec.clone();
            let path = format!("{pointer}/{name}");
            let is_atomic = field["x-kubernetes-map-type"] == "atomic";
            let object = &mut with.pointer_mut(pointer).unwrap()[name];
            if field["required"].is_null() {
                *object = json!({});
                assert_eq!(effect(&with) != effect(spec), is_atomic, "{path}");
            } else if name == "backup" {
                *object = json!({"to": "s3://b"});
            } else {
                continue;
            }
            atomic.extend(is_atomic.then(|| path.clone()));
            walk(&path, field, &with, atomic);
        }
    }

    let schema = json!(api::crds()[0].spec.versions[0].schema);
    let schema = &schema["openAPIV3Schema"]["properties"]["spec"];
    let mut atomic = Vec::new();
    walk("", schema, &json!({"mode": "2m-2s-sync"}), &mut atomic);
    assert!(
        atomic.iter().any(|path| path == "/broker/backup/drill"),
        "{atomic:?}"
    );
}

#[test]
fn every_list_in_a_status_has_a_key_and_a_bound() {
    fn walk(path: &str, schema: &serde_json::Value, wrong: &mut Vec<String>) {
        if schema["type"] == "array" {
            let keys = schema["x-kubernetes-list-map-keys"].as_array();
            let required = schema["items"]["required"].as_array();
            let is_keyed = match schema["x-kubernetes-list-type"].as_str() {
                Some("map") => keys
                    .zip(required)
                    .is_some_and(|(keys, required)| keys.iter().all(|key| required.contains(key))),
                other => other == Some("set"),
            };
            if !is_keyed || schema["maxItems"].is_null() {
                wrong.push(path.to_owned());
            }
            walk(&format!("{path}[]"), &schema["items"], wrong);
        }
        for (name, property) in schema["properties"].as_object().into_iter().flatten() {
            walk(&format!("{path}.{name}"), property, wrong);
        }
    }

    for crd in api::crds() {
        let kind = crd.spec.names.kind.clone();
        let crd = serde_json::to_value(&crd).unwrap();
        let root = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        let status = &root["properties"]["status"];
        assert_eq!(status["default"]["observedGeneration"], -1, "{kind}");
        let mut wrong = Vec::new();
        walk(&kind, status, &mut wrong);
        assert!(wrong.is_empty(), "{wrong:?}");
    }
}
