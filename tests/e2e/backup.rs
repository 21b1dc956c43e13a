//! Scenarios that back up to an S3 server in the Kubernetes cluster, and restore new clusters from
//! the backups.

use std::time::Duration;

use admin::send_to;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use operator_core::api::{BrokerStatusRole, RocketBackup, RocketCluster};
use protocol::body::{MessageQueue, SubscriptionGroupConfig, TopicConfig};
use serde_json::{Value, json};

use crate::kubernetes::{TestNamespace, is_ready, wait_until};
use crate::scenarios::cluster;
use crate::topics::{admin, list, object};

const TOPIC: &str = "Orders";
const GROUP: &str = "billing";
/// The longest time that a broker pod may take to stop. A pod that fails to make its final backup
/// would use its whole grace period of more than a minute.
const MAX_STOP: Duration = Duration::from_secs(50);

/// Returns the manifest of an S3 server with the bucket `backups`, and of a Secret with its address
/// and credentials.
pub(crate) fn s3(space: &TestNamespace) -> Value {
    let image = format!("{}/clients:dev", space.world.repository);
    let key = "AKIAIOSFODNN7EXAMPLE";
    let secret = "a secret of this test";
    let command = [
        "/versitygw",
        "--port",
        ":7070",
        "--access",
        key,
        "--secret",
        secret,
        "posix",
        "--sidecar",
        "/s3/meta",
        "/s3/data",
    ];

    let labels = json!({"app": "s3"});
    let mount = |path: &str, sub: &str| json!({"name": "s3", "mountPath": path, "subPath": sub});
    let server = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "s3", "labels": labels},
        "spec": {
            "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "fsGroup": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "s3", "image": image, "imagePullPolicy": "IfNotPresent", "command": command, "workingDir": "/tmp",
                "readinessProbe": {"tcpSocket": {"port": 7070}, "periodSeconds": 1},
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}, "readOnlyRootFilesystem": true},
                // Each directory in the server's directory is a bucket.
                "volumeMounts": [mount("/tmp", "tmp"), mount("/s3/meta", "meta"), mount("/s3/data", "data"), mount("/s3/data/backups", "bucket")],
            }],
            "volumes": [{"name": "s3", "emptyDir": {}}],
        },
    });

    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s3"},
        "spec": {"selector": labels, "ports": [{"port": 7070}]}});
    let access = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s3"}, "stringData": {
        "AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": secret, "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": format!("http://s3.{}.svc:7070", space.name)}});
    list(&[server, service, access])
}

/// The address of a cluster's only master.
async fn master(space: &TestNamespace, cluster: &str) -> Result<String> {
    wait_until(&format!("the master of {cluster}"), async || {
        let status = space.get::<RocketCluster>(cluster).await?.status;
        let brokers = status.context("no status")?.brokers;
        let master = brokers
            .iter()
            .find(|b| b.role == Some(BrokerStatusRole::Master));
        let pod = space.get::<Pod>(&master.context("no master")?.pod).await?;
        ensure!(is_ready(&pod), "the master is not ready");
        let ip = pod.status.and_then(|status| status.pod_ip);
        Ok(format!("{}:10911", ip.context("no address")?))
    })
    .await
}

async fn send(broker: &str, bodies: &[&str]) -> Result<()> {
    let queue = MessageQueue {
        topic: TOPIC.to_owned(),
        broker_name: "broker-0".to_owned(),
        queue_id: 0,
    };
    for body in bodies {
        send_to(&admin(), "producers", &queue, broker, b"", body.as_bytes()).await?;
    }
    Ok(())
}

/// Returns the bodies of the messages that the consumers of a restored cluster would receive next.
async fn unread(space: &TestNamespace, cluster: &str) -> Result<String> {
    let admin = admin();
    let broker = master(space, cluster).await?;
    let offset = admin.consumer_offset(&broker, GROUP, TOPIC, 0).await?;
    let (messages, _) = admin
        .pull(&broker, TOPIC, 0, offset.unwrap_or(0), 32)
        .await?;
    let bodies = messages.iter().map(|m| String::from_utf8_lossy(&m.body));
    Ok(bodies.collect::<Vec<_>>().join(" "))
}

/// Consumes some messages, requests a backup, and keeps using the cluster before deleting it. Then
/// restores two new clusters with other names. One cluster must have everything up to the last
/// message, and the other must have the state of the requested backup. In both clusters, consumers
/// must continue at their committed offsets.
async fn begin_with_backups(
    space: TestNamespace,
    old: &str,
    new: &str,
    earlier: &str,
) -> Result<()> {
    let to = json!({"to": "s3://backups/e2e", "secretRef": {"name": "s3"}});
    let mut old = cluster(
        "old",
        old,
        json!({"groups": 1, "backup": to, "config": {"flushConsumerOffsetInterval": 100}}),
    );
    // With `Permissive` authentication, the backup sidecars require signed requests, but this
    // test's client can still connect without a user.
    old["spec"]["security"] = json!({"authentication": {"mode": "Permissive"}});
    space.apply(&s3(&space)).await?;
    space.apply(&old).await?;
    space.wait_ready("old").await?;
    let admin = admin();
    let broker = master(&space, "old").await?;
    admin
        .create_topic(&broker, &TopicConfig::new(TOPIC, 1, 6))
        .await?;
    let group = SubscriptionGroupConfig::new(GROUP);
    admin.create_subscription_group(&broker, &group).await?;
    send(&broker, &["a", "b", "c"]).await?;
    admin
        .update_consumer_offset(&broker, GROUP, TOPIC, 0, 1)
        .await?;

    space
        .apply(&object(
            "RocketBackup",
            "before",
            json!({"clusterRef": {"name": "old"}}),
        ))
        .await?;
    wait_until("RocketBackup before to be complete", async || {
        let status = space.get::<RocketBackup>("before").await?.status;
        let status = status.context("no status")?;
        ensure!(status.completed_at.is_some(), "{:?}", status.conditions);
        Ok(())
    })
    .await?;
    send(&broker, &["d", "e"]).await?;
    admin
        .update_consumer_offset(&broker, GROUP, TOPIC, 0, 2)
        .await?;

    let began = std::time::Instant::now();
    space.kubectl(&["delete", "rocketcluster", "old"]).await?;
    wait_until("the old cluster to be gone", async || {
        let left = space.pods("old", "broker").await?.len();
        ensure!(left == 0, "{left} pods are left");
        Ok(())
    })
    .await?;
    println!("    the old cluster was gone after {:?}", began.elapsed());
    ensure!(
        began.elapsed() < MAX_STOP,
        "the sidecars did not stop in time"
    );

    let restored = |name: &str, mode: &str, backup: Option<&str>| {
        let restore = json!({"from": "s3://backups/e2e", "cluster": "old", "backup": backup, "secretRef": {"name": "s3"}});
        let mut restored = cluster(name, mode, json!({"groups": 1}));
        restored["spec"]["bootstrap"] = json!({"restore": restore});
        restored
    };
    let new = restored("new", new, None);
    let earlier = restored("earlier", earlier, Some("before"));
    space.apply(&list(&[new, earlier])).await?;
    for (name, expected) in [("new", "c d e"), ("earlier", "b c")] {
        space.wait_ready(name).await?;
        let messages = unread(&space, name).await?;
        // The consumer offsets in the requested backup may be a few seconds older than the backup.
        // Consumers may then receive earlier messages again, so compare only the end of the list.
        ensure!(messages.ends_with(expected), "{name}: {messages}");
        println!("    consumers of {name} continue with {messages}");
    }
    Ok(())
}

pub(crate) async fn a_new_cluster_begins_with_the_backup_of_another(
    space: TestNamespace,
) -> Result<()> {
    begin_with_backups(space, "2m-2s-async", "2m-2s-async", "single-master").await
}

pub(crate) async fn a_new_dledger_group_begins_with_the_backup_of_another(
    space: TestNamespace,
) -> Result<()> {
    begin_with_backups(space, "dledger", "dledger", "dledger").await
}
