//! Tests that the operator never completes a deletion that the spec does not ask for.

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt as _;
use operator_core::api::{RocketCluster, ScaleInStep};
use serde_json::json;

use crate::kubernetes::{TestNamespace, condition, is_ready, wait_until};
use crate::replicated::{block_pod_creation, unblock_pod_creation};
use crate::scaling::{create, takes};
use crate::scenarios::{NAMESRV, cluster};

/// The volume claim of the only broker is deleted by mistake, and then a spec change calls for a
/// restart. The operator must not restart the pod. The test then applies the remedy that the
/// `Degraded` condition describes, and no message may be lost.
pub(crate) async fn a_deleted_claim_is_kept_and_saved(space: TestNamespace) -> Result<()> {
    const POD: &str = "demo-broker-0-0";
    const CLAIM: &str = "data-demo-broker-0-0";
    const COUNT: u32 = 20;
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    clients.produce(NAMESRV, "saved", COUNT).await?;
    let old = space.get::<Pod>(POD).await?.uid().context("no uid")?;
    space
        .kubectl(&["delete", "pvc", CLAIM, "--wait=false"])
        .await?;
    let message = wait_until("the claim to be named", async || {
        let message = condition(&space.get("demo").await?, "Degraded", "True")?;
        ensure!(message.contains(CLAIM), "{message}");
        Ok(message)
    })
    .await?;

    let change = json!({"spec": {"broker": {"pod": {"annotations": {"a": "b"}}}}});
    space.patch("demo", &change).await?;
    wait_until("the restart to be held back", async || {
        let message = condition(&space.get("demo").await?, "Progressing", "True")?;
        ensure!(message.contains(CLAIM), "{message}");
        Ok(())
    })
    .await?;
    let pod = space.get::<Pod>(POD).await?;
    let stays = pod.uid().as_ref() == Some(&old) && is_ready(&pod);
    ensure!(stays, "{POD} was restarted");

    block_pod_creation(&space).await?;
    let commands = message.split('`');
    let mut volume = None;
    for command in commands.filter_map(|text| text.strip_prefix("kubectl ")) {
        let arguments = Vec::from_iter(command.split(' ').map(|word| word.trim_matches('\'')));
        if let ["patch", "pv", name, ..] = arguments[..] {
            volume = Some(name);
        }
        space.kubectl(&arguments).await?;
    }
    let volume = volume.with_context(|| format!("no volume is named: {message}"))?;
    let is_bound = "--for=jsonpath={.spec.claimRef.uid}";
    space
        .kubectl(&["wait", "pv", volume, is_bound, "--timeout=10m"])
        .await?;
    unblock_pod_creation(&space, "demo-broker-0").await?;
    space.wait_replaced(POD, &old).await?;
    space.wait_ready("demo").await?;
    clients.consume(NAMESRV, "saved", COUNT).await?;
    // Set the reclaim policy back to `Delete`, because the volume would otherwise outlive the
    // test's namespace.
    let reclaim = r#"{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#;
    let arguments = ["patch", "pv", volume, "-p", reclaim];
    space.kubectl(&arguments).await.map(drop)
}

/// A RocketCluster is deleted and applied again while a scale-in is waiting for the remaining
/// messages to be consumed. The scale-in must continue, and all messages must still be readable.
pub(crate) async fn a_scale_in_outlives_its_cluster(space: TestNamespace) -> Result<()> {
    const TOPIC: &str = "unread";
    const COUNT: u32 = 100;
    let manifest = |groups: i32| {
        let storage = json!({"whenScaled": "Delete", "whenDeleted": "Retain"});
        let broker = json!({"groups": groups, "storage": storage});
        cluster("demo", "multi-master", broker)
    };
    let wait_for_drain = async || {
        wait_until("broker-1 to wait for its consumers", async || {
            let cluster: RocketCluster = space.get("demo").await?;
            let row = cluster.status.and_then(|status| status.scale_in);
            let row = row.context("no scale-in")?;
            let waits = row.step == ScaleInStep::Draining && row.messages > Some(0);
            ensure!(waits, "{:?}: {}", row.step, row.message);
            Ok(())
        })
        .await
    };
    space.apply(&manifest(2)).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    for pod in ["demo-broker-0-0", "demo-broker-1-0"] {
        create(&space, pod, TOPIC, "reports", TOPIC).await?;
    }
    takes(&space, TOPIC, &["broker-0", "broker-1"]).await?;
    clients.produce(NAMESRV, TOPIC, COUNT).await?;
    space.apply(&manifest(1)).await?;
    wait_for_drain().await?;

    space.kubectl(&["delete", "rocketcluster", "demo"]).await?;
    wait_until("the pods to be gone", async || {
        let left = space.list::<Pod>("rocketcluster.io/cluster=demo").await?;
        ensure!(left.is_empty(), "{} pods are left", left.len());
        Ok(())
    })
    .await?;
    space.apply(&manifest(1)).await?;
    wait_for_drain().await?;
    // Wait only for the brokers, because the cluster as a whole is not ready until the scale-in has
    // ended.
    wait_until("all brokers to be ready", async || {
        let status = space.wait_condition("demo", "Available").await?.status;
        let ready = status.and_then(|status| status.ready_brokers);
        ensure!(ready == Some(2), "{ready:?}");
        Ok(())
    })
    .await?;
    clients.consume(NAMESRV, TOPIC, COUNT).await.map(drop)
}

/// Both retention policies are set to `Delete`. Volumes must then be deleted on a scale-in and when
/// the cluster is deleted, but not when somebody deletes a StatefulSet.
pub(crate) async fn a_deleted_stateful_set_keeps_its_volumes(space: TestNamespace) -> Result<()> {
    const POD: &str = "demo-broker-0-0";
    let storage = json!({"whenScaled": "Delete", "whenDeleted": "Delete"});
    let broker = json!({"groups": 1, "storage": storage});
    space.apply(&cluster("demo", "2m-2s-async", broker)).await?;
    space.wait_ready("demo").await?;
    let uids = async || {
        let claims = space.list::<PersistentVolumeClaim>("rocketcluster.io/group=0");
        anyhow::Ok(Vec::from_iter(
            claims.await?.iter().filter_map(|claim| claim.uid()),
        ))
    };
    let wait_for = async |expected: &[String]| {
        wait_until("the claims", async || {
            let left = uids().await?;
            ensure!(left == expected, "{left:?}, not {expected:?}");
            Ok(())
        })
        .await
    };
    let before = uids().await?;
    let pod = space.get::<Pod>(POD).await?.uid();
    ensure!(before.len() == 2, "{before:?}");
    space
        .kubectl(&["delete", "statefulset", "demo-broker-0"])
        .await?;
    space.wait_replaced(POD, &pod.context("no uid")?).await?;
    space.wait_ready("demo").await?;
    ensure!(uids().await? == before, "the volumes were replaced");

    let no_slave = json!({"spec": {"mode": "multi-master"}});
    space.patch("demo", &no_slave).await?;
    wait_for(&before[..1]).await?;
    space.kubectl(&["delete", "rocketcluster", "demo"]).await?;
    wait_for(&[]).await
}

/// A user stops a dledger group with `kubectl scale`. The operator must start the group again with
/// all its messages, because only a scale-in by the operator may delete a volume.
pub(crate) async fn a_group_that_is_scaled_by_hand_comes_back(space: TestNamespace) -> Result<()> {
    const POD: &str = "demo-broker-0-0";
    const COUNT: u32 = 20;
    let storage = json!({"size": "1Gi", "whenScaled": "Delete"});
    let mut manifest = cluster("demo", "dledger", json!({"storage": storage}));
    manifest["spec"]["nameServer"] = json!({"replicas": 2, "storage": storage});
    space.apply(&manifest).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    clients.produce(NAMESRV, "kept", COUNT).await?;

    // Pause the operator. Otherwise the operator may undo the `kubectl scale` before Kubernetes has
    // stopped the pods.
    let pause = async |paused: bool| {
        let change = json!({"spec": {"paused": paused}});
        space.patch("demo", &change).await
    };
    pause(true).await?;
    wait_until("the pause", async || {
        condition(&space.get("demo").await?, "Progressing", "False")
            .and_then(|message| message.find("paused").context(message))
    })
    .await?;
    let scale = ["scale", "statefulset", "demo-broker-0", "--replicas=0"];
    space.kubectl(&scale).await?;
    wait_until("the brokers to be gone", async || {
        let left = space.list::<Pod>("rocketcluster.io/group=0").await?;
        ensure!(left.is_empty(), "{} pods are left", left.len());
        Ok(())
    })
    .await?;
    pause(false).await?;
    space.wait_ready("demo").await?;
    ensure!(is_ready(&space.get::<Pod>(POD).await?));
    clients.consume(NAMESRV, "kept", COUNT).await?;

    let fewer = json!({"spec": {"nameServer": {"replicas": 1}}});
    space.patch("demo", &fewer).await?;
    wait_until("a claim to go with its name server", async || {
        let selector = "rocketcluster.io/component=namesrv";
        let left = space.list::<PersistentVolumeClaim>(selector).await?;
        ensure!(left.len() == 1, "{} claims are left", left.len());
        Ok(())
    })
    .await
}

/// A spec change adds an environment variable that refers to a missing Secret, so the operator
/// rolls the change back. When the Secret is created later, the operator retries the same spec.
pub(crate) async fn a_late_secret_ends_a_rollback(space: TestNamespace) -> Result<()> {
    const POD: &str = "demo-broker-0-0";
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    space.wait_ready("demo").await?;
    let variable =
        json!({"name": "DB", "valueFrom": {"secretKeyRef": {"name": "db", "key": "url"}}});
    let change = json!({"spec": {"broker": {"pod": {"env": [variable]}}}});
    space.patch("demo", &change).await?;
    let runs_with_variable = async || {
        let pod = space.get::<Pod>(POD).await?;
        ensure!(is_ready(&pod), "{POD} is not ready");
        let env = json!(pod.spec.context("no spec")?.containers[0].env);
        anyhow::Ok(env.as_array().is_some_and(|all| all.contains(&variable)))
    };

    wait_until("the rollback", async || {
        let message = condition(&space.get("demo").await?, "Degraded", "True")?;
        ensure!(message.contains("last good settings"), "{message}");
        ensure!(!runs_with_variable().await?);
        Ok(())
    })
    .await?;
    let secret = ["create", "secret", "generic", "db", "--from-literal=url=x"];
    space.kubectl(&secret).await?;
    wait_until("the second attempt", async || {
        ensure!(runs_with_variable().await?, "{POD} lacks the variable");
        condition(&space.get("demo").await?, "Degraded", "False")
    })
    .await
    .map(drop)
}
