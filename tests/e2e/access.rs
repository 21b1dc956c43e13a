//! Scenarios for listeners and volumes.

use std::collections::{BTreeMap, BTreeSet};

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Service};
use kube::ResourceExt as _;
use operator_core::api::{BrokerStatus, RocketCluster};
use protocol::body::TopicConfig;
use remoting::tls::{TlsContext, TlsSettings};
use remoting::{ClientConfig, RemotingClient};
use serde_json::json;

use crate::clients::{JAVA, TrafficReport};
use crate::kubernetes::{
    REQUEST_TIMEOUT, TestNamespace, expect_error_contains, pod_incarnations, wait_until,
};
use crate::scenarios::{NAMESRV, RATE, cluster};

/// The number of messages that each gRPC client sends.
const MESSAGES: u32 = 200;

/// The cluster has two listeners. One is exposed on the nodes and requires TLS. The other is
/// internal and serves plaintext clients, as the cluster's own Services do. Each listener must
/// return routes with its own addresses, over both remoting and gRPC.
pub(crate) async fn clients_outside_and_inside_at_once(space: TestNamespace) -> Result<()> {
    let mut demo = cluster("demo", "multi-master", json!({}));
    demo["spec"]["security"] = json!({"tls": {"mode": "Permissive"}});
    let pod = "demo-broker-1-0";
    let service = "demo-broker-1-0-inside";
    let host = format!("{service}.{}.svc", space.name);
    let broker = json!({"pod": pod, "host": host, "annotations": {"example.org/host": "{host}"}});
    demo["spec"]["listeners"] = json!([
        {"name": "inside", "type": "ClusterIP", "brokers": [broker]},
        {"name": "outside", "type": "NodePort", "firstPort": 30100, "tls": {}},
    ]);
    space.apply(&demo).await?;
    let clients = space.clients(None).await?;
    let status = space.wait_ready("demo").await?.status;
    let status = status.context("no status")?;
    let is_told = |row: &&BrokerStatus| row.listener_addresses["inside"].starts_with(&host);
    let told = Vec::from_iter(status.brokers.iter().filter(is_told).map(|row| &row.pod));
    ensure!(told == [pod], "{:?}", status.brokers);
    let service = space.get::<Service>(service).await?;
    let annotation = service.annotations().get("example.org/host");
    ensure!(annotation == Some(&host), "{annotation:?}");
    let entries = |name: &str| {
        let listener = status
            .listeners
            .iter()
            .find(|own| own.name == name)?
            .clone();
        // The Go client accepts only one address.
        let grpc = listener.grpc?.split(';').next()?.to_owned();
        Some((listener.name_servers?, grpc))
    };
    let both = entries("outside").zip(entries("inside"));
    let (outside, inside) = both.with_context(|| format!("{:?}", status.listeners))?;

    let with_tls = clients.with(&["-Dtls.enable=true".to_owned()]);
    let flows = [
        with_tls
            .start_traffic(JAVA[0], &outside.0, "outside", RATE)
            .await?,
        clients
            .start_traffic(JAVA[1], &inside.0, "inside", RATE)
            .await?,
    ];
    // The test process itself runs outside of the Kubernetes cluster, so it can act as an outside
    // client.
    let connect = |tls| {
        let client = RemotingClient::new(ClientConfig {
            tls,
            ..ClientConfig::default()
        });
        AdminClient::new(client, outside.0.clone()).with_timeout(REQUEST_TIMEOUT)
    };
    let settings = TlsSettings {
        connects_with_tls: true,
        ..TlsSettings::default()
    };
    let admin = connect(Some(TlsContext::for_client(settings)?));
    let plain = connect(None);
    let brokers = status.brokers.iter();
    let expected = Vec::from_iter(brokers.filter_map(|row| row.listener_addresses.get("outside")));
    wait_until("a route with both brokers", async || {
        let route = admin.topic_route("inside").await?.context("no route")?;
        let known = route
            .broker_datas
            .iter()
            .flat_map(|b| b.broker_addrs.values());
        let known = BTreeSet::from_iter(known);
        ensure!(
            known.len() == 2 && expected.iter().all(|own| known.contains(own)),
            "{known:?}"
        );
        Ok(())
    })
    .await?;
    let mut refusals = vec![plain.topic_route("inside").await.map(drop)];
    for address in expected {
        let (host, port) = address.rsplit_once(':').context("no port")?;
        let fast = format!("{host}:{}", port.parse::<u16>()? - 2);
        for address in [address, &fast] {
            admin.broker_runtime_info(address).await?;
            refusals.push(plain.broker_runtime_info(address).await.map(drop));
        }
        for topic in ["grpc-outside", "grpc-inside", "grpc-own"] {
            let topic = TopicConfig {
                topic_name: topic.to_owned(),
                ..TopicConfig::default()
            };
            admin.create_topic(address, &topic).await?;
        }
    }
    for refusal in refusals {
        let error = refusal.err().context("a plain client was served")?;
        expect_error_contains(&error.into(), "only connections with TLS")?;
    }
    clients.expect_rejected(&outside.0, "outside").await?;
    clients.produce(NAMESRV, "own", 1).await?;
    for (listener, flow) in ["outside", "inside"].into_iter().zip(flows) {
        check_routes(&status.brokers, listener, &flow.end().await?, |port| port)?;
    }

    // Repeat the check with gRPC, whose clients connect to the addresses that a broker returns.
    let (from_outside, from_inside, refused) = tokio::join!(
        clients.exchange_grpc_outside(&outside.1, "grpc-outside", MESSAGES),
        clients.exchange_plain_grpc(&inside.1, "grpc-inside", MESSAGES),
        clients.exchange_plain_grpc(&outside.1, "grpc-outside", 1),
    );
    let from_outside = from_outside?;
    let from_inside = from_inside?;
    ensure!([from_outside.acked, from_inside.acked] == [u64::from(MESSAGES); 2]);
    check_routes(&status.brokers, "outside", &from_outside, |port| port - 1)?;
    check_routes(&status.brokers, "inside", &from_inside, |_| 8081)?;
    ensure!(refused.is_err(), "a plain gRPC client was served");
    let own = status.grpc.context("no address for gRPC")?.address;
    clients
        .exchange_grpc(&own, "grpc-own", MESSAGES)
        .await
        .map(drop)
}

/// Checks that a client has sent only to the addresses of its listener. `port_of` maps the main
/// port of a broker to the port of the client's protocol.
fn check_routes(
    brokers: &[BrokerStatus],
    listener: &str,
    report: &TrafficReport,
    port_of: fn(u16) -> u16,
) -> Result<()> {
    let mut own = BTreeSet::new();
    for broker in brokers {
        let address = &broker.listener_addresses[listener];
        let (host, port) = address.rsplit_once(':').context("no port")?;
        own.insert(format!("{host}:{}", port_of(port.parse()?)));
    }
    let used = &report.broker_addresses;
    ensure!(
        !used.is_empty() && used.is_subset(&own),
        "the listener {listener} has {own:?}, but its client has used {used:?}"
    );
    Ok(())
}

/// Volumes are expanded under load. No pod may restart and no volume may be replaced. This must
/// hold even though the expansion recreates the StatefulSet and the spec has `whenDeleted: Delete`.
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
    let before = claims().await?;
    let pods = pod_incarnations(&space.pods("demo", "broker").await?);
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
        Err(e) => expect_error_contains(&e, "a volume cannot shrink"),
    }
}
