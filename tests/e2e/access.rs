//! Scenarios of addresses and volumes.

use std::collections::BTreeMap;

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt as _;
use operator_core::api::RocketCluster;
use protocol::body::TopicConfig;
use remoting::{ClientConfig, RemotingClient};
use serde_json::json;

use crate::clients::JAVA;
use crate::kubernetes::{REQUEST_TIMEOUT, TestNamespace, pod_incarnations, wait_until};
use crate::scenarios::{NAMESRV, RATE, cluster};

/// Messages of each client that speaks gRPC.
const MESSAGES: u32 = 200;

/// One client uses only addresses of the nodes, another one only those inside, at the same time.
/// The VIP channel port answers under both.
pub(crate) async fn clients_outside_and_inside_at_once(space: TestNamespace) -> Result<()> {
    let mut demo = cluster("demo", "multi-master", json!({}));
    demo["spec"]["access"] = json!({"type": "NodePort", "firstPort": 30100});
    space.apply(&demo).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let status = wait_until("addresses for clients outside", async || {
        let status = space.get::<RocketCluster>("demo").await?.status;
        let status = status.context("no status")?;
        let known = status
            .brokers
            .iter()
            .filter(|b| b.external_address.is_some());
        ensure!(known.count() == 2, "{:?}", status.brokers);
        let (servers, grpc) = (status.name_servers.as_ref(), status.grpc.as_ref());
        ensure!(
            servers.is_some_and(|s| s.external_address.is_some()),
            "{servers:?}"
        );
        ensure!(
            grpc.is_some_and(|g| g.external_address.is_some()),
            "{grpc:?}"
        );
        Ok(status)
    })
    .await?;
    let servers = status
        .name_servers
        .and_then(|servers| servers.external_address);
    let servers = servers.context("no address of the name servers")?;

    let outside = clients
        .start_traffic(JAVA[0], &servers, "outside", RATE)
        .await?;
    let inside = clients
        .start_traffic(JAVA[1], NAMESRV, "inside", RATE)
        .await?;
    // This program runs outside of the cluster.
    let client = RemotingClient::new(ClientConfig::default());
    let admin = AdminClient::new(client, servers).with_timeout(REQUEST_TIMEOUT);
    let known = wait_until("a route with both brokers", async || {
        let route = admin.topic_route("inside").await?.context("no route")?;
        let known: Vec<String> = route
            .broker_datas
            .iter()
            .flat_map(|b| b.broker_addrs.values().cloned())
            .collect();
        ensure!(known.len() == 2, "{known:?}");
        Ok(known)
    })
    .await?;
    for address in &known {
        admin.broker_runtime_info(address).await?;
        let (host, port) = address.rsplit_once(':').context("no port")?;
        let fast = format!("{host}:{}", port.parse::<u16>()? - 2);
        admin.broker_runtime_info(&fast).await?;
    }
    outside.end().await?;
    inside.end().await?;

    // The same with gRPC, whose clients connect to the addresses that a broker tells them.
    let grpc = status.grpc.context("no address for gRPC")?;
    let entry = grpc
        .external_address
        .context("no address for gRPC outside")?;
    let entry = entry.split(';').next().unwrap_or_default();
    let addresses = status
        .brokers
        .iter()
        .filter_map(|broker| broker.external_address.as_deref());
    for address in addresses {
        for topic in ["grpc-outside", "grpc-inside"] {
            let topic = TopicConfig {
                topic_name: topic.to_owned(),
                ..TopicConfig::default()
            };
            admin.create_topic(address, &topic).await?;
        }
    }
    let outside = clients.exchange_grpc_outside(entry, "grpc-outside", MESSAGES);
    let inside = clients.exchange_grpc(&grpc.address, "grpc-inside", MESSAGES);
    let (outside, inside) = tokio::join!(outside, inside);
    ensure!(outside?.acked == u64::from(MESSAGES) && inside?.acked == u64::from(MESSAGES));
    Ok(())
}

/// Volumes grow under load. No pod restarts and no volume is replaced, although volumes are deleted
/// with their StatefulSet.
pub(crate) async fn volumes_grow_under_load(space: TestNamespace) -> Result<()> {
    let storage = json!({"storage": {"size": "1Gi", "whenDeleted": "Delete"}});
    space.apply(&cluster("demo", "2m-2s-sync", storage)).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "grows", RATE)
        .await?;
    let claims = async || -> Result<BTreeMap<String, (Option<String>, String)>> {
        let claims = space
            .list::<PersistentVolumeClaim>("rocketcluster.io/component=broker")
            .await?;
        let size = |claim: &PersistentVolumeClaim| {
            let capacity = claim.status.as_ref()?.capacity.as_ref()?;
            Some(capacity.get("storage")?.0.clone())
        };
        let row = |claim: PersistentVolumeClaim| {
            (
                claim.name_any(),
                (claim.uid(), size(&claim).unwrap_or_default()),
            )
        };
        Ok(claims.into_iter().map(row).collect())
    };
    let (before, pods) = (
        claims().await?,
        pod_incarnations(&space.pods("demo", "broker").await?),
    );
    let size = |size: &str| json!({"spec": {"broker": {"storage": {"size": size}}}});
    space.patch("demo", &size("2Gi")).await?;
    wait_until("all volumes to have 2Gi", async || {
        let status = space.get::<RocketCluster>("demo").await?.status;
        let status = status.context("no status")?;
        ensure!(
            status.broker_volume_size.as_deref() == Some("2Gi"),
            "{:?}",
            status.waiting
        );
        let now = claims().await?;
        ensure!(now.values().all(|(_, size)| size == "2Gi"), "{now:?}");
        Ok(())
    })
    .await?;
    space.wait_ready("demo").await?;
    let after = claims().await?;
    let uids = |claims: &BTreeMap<String, (Option<String>, String)>| -> Vec<Option<String>> {
        claims.values().map(|(uid, _)| uid.clone()).collect()
    };
    ensure!(uids(&before) == uids(&after), "{before:?} became {after:?}");
    let now = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(now == pods, "{pods:?} became {now:?}");
    flow.end().await?;
    match space.patch("demo", &size("1Gi")).await {
        Ok(_) => anyhow::bail!("a smaller volume was accepted"),
        Err(e) => crate::kubernetes::expect_error_contains(&e, "a volume cannot shrink"),
    }
}
