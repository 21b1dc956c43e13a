//! Checks that stored records keep their format, because later versions of the operator and of
//! `rocketctl up` must read what this version has stored. The JSON field names are derived from the
//! Rust field names. So if you rename a Rust field, keep its JSON name with `#[serde(rename)]`.

use protocol::controller::ElectionReason;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::validate::{FailoverSettings, MigrationSettings};

/// Deserializes `stored` and serializes it again. Fails if a field is unknown, or is written under
/// another name.
fn assert_round_trip<T: Serialize + DeserializeOwned>(stored: &Value) {
    let decoded: T = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(&json!(decoded), stored);
}

fn pool_settings() -> Value {
    json!({"resources": {"limits": {"cpu": "1"}}, "placement": {"nodeSelector": {"disk": "fast"}}})
}

fn pool() -> Value {
    json!({
        "name": "fast", "firstGroup": 10, "size": "1Gi", "storageClassName": "nvme",
        "podSettings": pool_settings(),
    })
}

fn version() -> Value {
    json!({
        "operatorVersion": "0.1.0", "specHash": "a", "image": "b", "toolsImage": "c",
        "hasTools": true,
    })
}

#[test]
fn the_record_of_a_stateful_set_keeps_its_names() {
    let last_good = json!({
        "image": "a", "toolsImage": "b", "config": {"c": "d"}, "shutdownDrainMs": 1,
        "resources": {}, "pod": PodOverrides::default(), "irreversible": {"security": "e"},
        "pools": [{
            "name": "fast", "groups": [10], "settings": pool_settings(),
            "storage_class_name": "nvme",
        }],
    });
    let component = json!({
        "lastGood": last_good, "lastGoodVersion": version(), "hasRunOtherImage": true,
        "suspect": ["a", 1],
        "rollback": {"scope": "a", "images": "b", "uid": "c", "why": "d", "hasExternalCause": true},
    });

    assert_round_trip::<StatefulSetRecord>(&json!({
        "replicas": 2,
        "applied": {
            "operatorVersion": "0.1.0", "specHash": "a", "poolSettings": pool_settings(),
            "stages": ["failover"], "template": {}, "toolsImage": "b", "configHashes": ["c"],
        },
        "pendingUpdate": "a",
        "pool": pool(),
        "dynamicKeys": ["a"],
        "closeReason": "Leaving",
        "awaitsFirstStart": true,
        "volumes": ["a"],
        "failoverStage": {"On": "Required"},
        "migrationStage": "takenOver",
        "masterAbsence": {"since": 1, "statefulSetUid": "a", "generation": 2},
        "hasStaleLostEntry": true,
        "controllers": 3,
        "rollout": {"components": [component, component], "passed": {"0": "a"}, "retriedScope": "b"},
    }));
}

#[test]
fn the_record_of_a_claim_keeps_its_names() {
    let versions = json!({"applied": version(), "lastGood": version()});

    assert_round_trip::<ClaimRecord>(&json!({
        "replicas": 2, "pool": pool(), "versions": [versions, versions],
        "failoverStage": "Leaving", "isClosed": true, "lacksMetadata": true, "controllers": 3,
    }));
}

#[test]
fn stages_and_close_reasons_keep_their_names() {
    assert_round_trip::<Vec<BrokerGroupCloseReason>>(&json!(["New", "Joining", "Leaving"]));
    assert_round_trip::<FailoverSettings>(&json!({
        "wanted": {"On": "Preferred"}, "staged": {"0": "Off", "1": "Leaving"}, "controllers": 3,
        "hasUnsignedBrokers": true,
    }));

    let closing = json!({"closing": {"since": 1, "before": {"brokerId": "0"}}});
    assert_round_trip::<MigrationSettings>(&json!({
        "spec": {"nameServers": ["old:9876"]},
        "stages": {"0": "created", "1": "following", "2": closing, "3": "takenOver"},
    }));
}

/// The names of the election reasons must not change. The name servers store these names, and the
/// cluster's status shows them as text.
#[test]
fn election_reasons_keep_their_names() {
    for name in [
        "Created",
        "MasterLost",
        "MasterRestarted",
        "Requested",
        "MasterResigned",
        "LongestLog",
        "Forced",
    ] {
        let reason: ElectionReason = serde_json::from_value(json!(name)).unwrap();
        assert_eq!(reason.to_string(), name);
    }
}
