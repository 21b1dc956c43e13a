//! No step of the operator completes a deletion that the spec does not ask for.

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use operator_core::api::{RocketCluster, ScaleInStep};
use serde_json::json;

use crate::kubernetes::{TestNamespace, condition, is_ready, wait_until};
use crate::replicated::{block_pod_creation, unblock_pod_creation};
use crate::scaling::{create, takes};
use crate::scenarios::{NAMESRV, cluster};

/// The claim of the only broker is deleted by mistake, and a change asks for a restart. The pod
/// stays, and the remedy in `Degraded` saves all messages.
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
    // Otherwise the volume would outlive the namespace.
    let reclaim = r#"{"spec":{"persistentVolumeReclaimPolicy":"Delete"}}"#;
    let arguments = ["patch", "pv", volume, "-p", reclaim];
    space.kubectl(&arguments).await.map(drop)
}

/// A cluster is deleted and applied again while a scale-in waits for unread messages. The scale-in
/// goes on, and all messages can be read.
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
    // The cluster is not ready before the scale-in has ended.
    wait_until("all brokers to be ready", async || {
        let status = space.wait_condition("demo", "Available").await?.status;
        let ready = status.and_then(|status| status.ready_brokers);
        ensure!(ready == Some(2), "{ready:?}");
        Ok(())
    })
    .await?;
    clients.consume(NAMESRV, TOPIC, COUNT).await.map(drop)
}
