//! Tests the two ways to move a cluster to another storage class. The cluster is under a load of
//! messages with keys, timer messages and open transactions.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt as _;
use kube::api::{Api, ListParams};
use operator_core::api::RocketTopic;
use serde_json::{Value, json};

use crate::clients::{JAVA, RunningTraffic};
use crate::kubernetes::{TestNamespace, wait_until};
use crate::scenarios::{NAMESRV, cluster};
use crate::topics::{check_ready, object};

/// The rate of each message type, in messages a second.
const RATE: u32 = 20;

/// Makes a copy of the default storage class, and returns its name.
async fn second_class(space: &TestNamespace) -> Result<String> {
    let api = Api::<StorageClass>::all(space.world.client.clone());
    let mut classes = api.list(&ListParams::default()).await?.into_iter();
    let is_default = |class: &StorageClass| {
        class
            .annotations()
            .contains_key("storageclass.kubernetes.io/is-default-class")
    };
    let default = classes.find(is_default).context("no default class")?;
    let name = format!("{}-{}", default.name_any(), space.name);
    let mut copy = json!(default);
    copy["metadata"] = json!({"name": name});
    space.apply(&copy).await?;
    Ok(name)
}

/// Starts one group, and a client for each of these types of messages.
async fn start(space: &TestNamespace, mode: &str, types: &[&str]) -> Result<Vec<RunningTraffic>> {
    // Check open transactions after a few seconds, instead of after a minute.
    let config = json!({"transactionTimeOut": 3000, "transactionCheckInterval": 3000});
    let broker = json!({"groups": 1, "config": config, "storage": {"whenScaled": "Delete"}});
    space.apply(&cluster("demo", mode, broker)).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let mut load = Vec::new();

    for kind in types {
        let message_type = if *kind == "fifo" { "FIFO" } else { "Normal" };
        let spec = json!({"clusterRef": {"name": "demo"}, "messageType": message_type});
        space.apply(&object("RocketTopic", kind, spec)).await?;
        wait_until("the topic", async || {
            let topic = space.get::<RocketTopic>(kind).await?;
            check_ready(topic.metadata.generation, topic.status)
        })
        .await?;
        let clients = clients.with(&[format!("-Drocketcluster.type={kind}")]);
        load.push(clients.start_traffic(JAVA[1], NAMESRV, kind, RATE).await?);
    }

    Ok(load)
}

/// Makes `pool` the cluster's only pool, and puts it on a second storage class. Then checks that
/// only `brokers` have PersistentVolumeClaims, that all these claims have the second class, and
/// that no message was lost.
async fn move_to(
    space: &TestNamespace,
    mut pool: Value,
    brokers: &[&str],
    load: Vec<RunningTraffic>,
) -> Result<()> {
    let class = second_class(space).await?;
    pool["storage"] = json!({"storageClassName": class, "size": "2Gi"});
    space
        .patch("demo", &json!({"spec": {"broker": {"pools": [pool]}}}))
        .await?;
    space.wait_ready("demo").await?;

    wait_until("only claims of the new class", async || {
        let labels = "rocketcluster.io/component=broker";
        let claims = space
            .list::<PersistentVolumeClaim>(labels)
            .await?
            .into_iter();
        let found = claims.map(|claim| {
            (
                claim.name_any(),
                claim.spec.and_then(|s| s.storage_class_name),
            )
        });
        let found = Vec::from_iter(found);
        let expected = brokers
            .iter()
            .map(|pod| (format!("data-demo-broker-{pod}"), Some(class.clone())));
        ensure!(found == Vec::from_iter(expected), "{found:?}");
        Ok(())
    })
    .await?;

    try_join_all(load.into_iter().map(RunningTraffic::end)).await?;
    space
        .kubectl(&["delete", "storageclass", &class])
        .await
        .map(drop)
}

/// A group moves to another storage class in place. The group keeps its number and therefore its
/// queues, so the messages of each key stay in order.
pub(crate) async fn a_cluster_moves_to_another_storage_class(space: TestNamespace) -> Result<()> {
    let load = start(&space, "dledger", &["fifo", "timer", "transaction"]).await?;
    move_to(
        &space,
        json!({"name": "fast"}),
        &["0-0", "0-1", "0-2"],
        load,
    )
    .await
}

/// The cluster moves to a new pool whose broker group has a higher number. So the old group is
/// drained, although it has the lowest number. `kubectl scale` then scales the new pool.
pub(crate) async fn a_pool_is_drained_and_removed(space: TestNamespace) -> Result<()> {
    let load = start(&space, "multi-master", &["timer", "transaction"]).await?;
    move_to(
        &space,
        json!({"name": "fast", "firstGroup": 10}),
        &["10-0"],
        load,
    )
    .await?;
    space
        .kubectl(&["scale", "rocketcluster/demo", "--replicas=2"])
        .await?;

    wait_until("a second group of the pool", async || {
        let pods = space.pods("demo", "broker").await?;
        ensure!(
            pods.keys().eq(["demo-broker-10-0", "demo-broker-11-0"]),
            "{:?}",
            pods.keys()
        );
        Ok(())
    })
    .await
}
