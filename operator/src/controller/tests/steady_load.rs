//! Checks that message traffic does not make the operator write to the API server.

use super::*;
use crate::controller::backups::{self, BackupReconcileContext};
use crate::controller::topics::{self, MetadataReconcileContext};
use crate::fixtures::metadata::FakeBrokers;

/// Runs each controller once.
async fn reconcile_all(fake: &FakeKube, context: &Arc<ReconcileContext>) {
    reconcile_once(fake, context, "demo").await.unwrap();
    let brokers = Arc::new(FakeBrokers(fake.clone()));
    let shared = Arc::new(MetadataReconcileContext {
        context: context.clone(),
        brokers: brokers.clone(),
    });
    let cluster = serde_json::from_value(fake.get("rocketclusters", "demo").unwrap()).unwrap();
    Box::pin(topics::reconcile(Arc::new(cluster), shared))
        .await
        .unwrap();
    let shared = Arc::new(BackupReconcileContext {
        context: context.clone(),
        agents: brokers,
    });
    let backup = serde_json::from_value(fake.get("rocketbackups", "orders").unwrap()).unwrap();
    backups::reconcile(Arc::new(backup), shared).await.unwrap();
    fake.tick();
}

#[tokio::test(start_paused = true)]
async fn no_controller_writes_while_offsets_and_lags_move() {
    let listener = json!({"name": "vpn", "type": "ClusterIP"});
    // Test each mode with replicas that keep up, and one mode with a slave that stays far behind.
    for (mode, failover, least_lag) in [
        ("2m-2s-sync", None, 0),
        ("2m-2s-sync", Some(json!({})), 0),
        ("dledger", None, 0),
        ("2m-2s-async", None, 1 << 30),
    ] {
        let spec = json!({"mode": mode, "broker": {"backup": {"to": "s3://b"}, "failover": failover},
            "nameServer": {"replicas": 3}, "security": {"authentication": {}}, "listeners": [listener]});
        let (fake, context) = running(spec).await;
        let kinds = [
            "RocketTopic",
            "RocketConsumerGroup",
            "RocketUser",
            "RocketBackup",
        ];
        let plural = |kind: &str| format!("{}s", kind.to_lowercase());

        for kind in kinds {
            let object = json!({
                "apiVersion": "rocketcluster.io/v1beta1", "kind": kind, "spec": {"clusterRef": {"name": "demo"}},
                "metadata": {"name": "orders", "namespace": "shop", "uid": kind, "generation": 1},
            });
            fake.insert(&plural(kind), object);
        }

        let mut writes = Vec::new();
        for round in 1..=12_i64 {
            {
                let mut state = fake.state();
                state.appended += 12_345_678;
                let lag = least_lag * round + 4_321 * round;
                state.lag.insert("demo-broker-0-1".to_owned(), lag);
            }
            reconcile_all(&fake, &context).await;
            tokio::time::advance(RESYNC_INTERVAL).await;
            let mut state = fake.state();
            let written = [
                std::mem::take(&mut state.writes),
                std::mem::take(&mut state.events),
            ];
            // The first rounds still write, because the controllers report on the new objects.
            // Count only the writes of later rounds.
            if round > 3 {
                writes.extend(written.concat());
            }
        }

        assert_eq!(writes, [""; 0], "{mode}");
        for kind in kinds {
            let status = fake.get(&plural(kind), "orders").unwrap()["status"].take();
            assert_eq!(
                status["conditions"][0]["status"], "True",
                "{mode}: {status}"
            );
        }
    }
}
