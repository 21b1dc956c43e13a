//! Tests how the operator reconciles backups. Kubernetes is simulated by `fixtures`, and the backup
//! sidecars are simulated in memory.

use std::collections::BTreeMap;
use std::sync::Mutex;

use async_trait::async_trait;
use operator_executor::backup_agent::BackupAgentError;
use serde_json::{Value, json};

use super::*;
use crate::fixtures::FakeKube;

/// Fake backup sidecars by address, with the requests that each has received.
#[derive(Default)]
struct FakeBackupAgents {
    asked: Mutex<BTreeMap<String, Vec<BackupAgentRequest>>>,
    /// The addresses of the sidecars that have finished their backup.
    done: Mutex<Vec<String>>,
}

#[async_trait]
impl BackupAgentClient for FakeBackupAgents {
    async fn request_backup(
        &self,
        agent: &str,
        wish: &BackupAgentRequest,
    ) -> Result<BackupProgress, BackupAgentError> {
        let mut asked = self.asked.lock().unwrap();
        asked
            .entry(agent.to_owned())
            .or_default()
            .push(wish.clone());
        let is_done = self.done.lock().unwrap().iter().any(|one| one == agent);
        Ok(if is_done {
            BackupProgress::Done {
                time: 1_000,
                bytes: 1 << 20,
            }
        } else {
            BackupProgress::Pending(None)
        })
    }
}

#[tokio::test]
async fn a_backup_completes_when_each_master_has_saved_its_store_and_is_deleted_on_expiry() {
    let fake = FakeKube::default();
    let memory = Arc::new(FakeBackupAgents::default());
    let shared = Arc::new(BackupReconcileContext {
        context: fake.context(),
        agents: memory.clone(),
    });
    fake.insert(
        "rocketbackups",
        json!({
        "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketBackup",
        "metadata": {"name": "before", "namespace": "shop", "uid": "u1", "generation": 1},
        "spec": {"clusterRef": {"name": "demo"}, "keep": "1h"}}),
    );
    let step = async || {
        let object = fake.get("rocketbackups", "before").unwrap();
        let object: RocketBackupParseResult = serde_json::from_value(object).unwrap();
        reconcile(Arc::new(object), shared.clone()).await.unwrap();
        let object = fake.get("rocketbackups", "before");
        object.map_or(Value::Null, |object| object["status"].clone())
    };
    fake.edit("rocketbackups", "before", |o| o["spec"]["newer"] = json!(1));
    let status = step().await.to_string();
    assert!(status.contains("spec.newer: unknown field"), "{status}");
    fake.edit("rocketbackups", "before", |o| {
        o["spec"]["newer"] = Value::Null
    });
    let status = step().await;
    let message = status["conditions"][0]["message"].as_str().unwrap();
    assert!(message.contains("no RocketCluster demo"), "{message}");

    fake.user_applies(
        "demo",
        json!({"mode": "multi-master", "broker": {"backup": {"to": "s3://b"}}}),
    );
    let row = |group: i32| json!({"name": format!("broker-{group}"), "master": format!("demo-broker-{group}-0")});
    fake.edit("rocketclusters", "demo", |cluster| {
        cluster["status"] = json!({"brokerGroups": [row(0), row(1)]});
    });
    fake.edit("rocketclusters", "demo", |o| o["spec"]["newer"] = json!(1));
    let status = step().await.to_string();
    assert!(status.contains("cannot read the RocketCluster"), "{status}");
    fake.edit("rocketclusters", "demo", |o| {
        o["spec"]["newer"] = Value::Null
    });
    for group in 0..2 {
        fake.insert("pods", json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("demo-broker-{group}-0"), "namespace": "shop"}, "status": {"podIP": format!("10.0.0.{group}")}}));
    }
    memory
        .done
        .lock()
        .unwrap()
        .push("10.0.0.0:10914".to_owned());
    let status = step().await;
    assert_eq!(status["phase"], "Running");
    assert_eq!(status["brokerGroups"][0]["name"], "broker-0");
    memory
        .done
        .lock()
        .unwrap()
        .push("10.0.0.1:10914".to_owned());
    let status = step().await;
    assert_eq!(
        (&status["phase"], &status["sizeBytes"]),
        (&json!("Completed"), &json!(2 << 20))
    );
    // Once a group's sidecar has finished its backup, the operator does not query that sidecar
    // again.
    let asked = memory.asked.lock().unwrap().clone();
    assert_eq!(
        (asked["10.0.0.0:10914"].len(), asked["10.0.0.1:10914"].len()),
        (1, 2)
    );
    let wish = &asked["10.0.0.0:10914"][0];
    assert_eq!(
        (&*wish.name, &*wish.id, wish.keep_seconds),
        ("before", "u1", Some(3_600))
    );

    assert_ne!(step().await, Value::Null);
    fake.edit("rocketbackups", "before", |backup| {
        backup["status"]["expiresAt"] = json!("2020-01-01T00:00:00Z");
    });
    assert_eq!(step().await, Value::Null);
}
