//! Scenarios in which the name servers promote slaves.

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Service;
use operator_core::api::{BrokerGroupStatus, RocketCluster};
use operator_core::build::LABEL_POD_NAME;
use operator_core::names;
use remoting::{ClientConfig, RemotingClient};
use serde_json::{Value, json};

use crate::clients::{ClientPod, JAVA};
use crate::kubernetes::{OPERATOR_NAMESPACE, TestNamespace, condition, wait_until};
use crate::replicated::{KEPT, POWER_GAP, check_send_gap};
use crate::resilience::NodeLossPrediction;
use crate::scenarios::{NAMESRV, RATE, cluster, node_of, wait_for_node};

/// Returns clients that never refresh their routes. Such clients can reach a new master in only two
/// ways: another broker forwards their requests, or a Service is redirected to the new master.
fn with_first_routes(clients: &ClientPod) -> ClientPod {
    clients.with(&["-Drocketcluster.pollMs=3600000".to_owned()])
}

/// Returns the manifest of a cluster with one failover group. No two of its brokers or name servers
/// share a node.
pub(crate) fn spread_cluster(name: &str, mode: &str, replicas: i32) -> Value {
    let apart = json!({"antiAffinity": "Required"});
    let broker = json!({"groups": 1, "replicasPerGroup": replicas, "failover": {}, "pod": apart});
    let mut manifest = cluster(name, mode, broker);
    manifest["spec"]["nameServer"]["pod"] = apart;
    manifest
}

/// Waits until the operator has nothing left to do, and returns the status of the first group.
pub(crate) async fn settled_group(space: &TestNamespace, name: &str) -> Result<BrokerGroupStatus> {
    wait_until("the cluster to be as requested", async || {
        let now = space.get::<RocketCluster>(name).await?;
        condition(&now, "Progressing", "False")?;
        condition(&now, "Ready", "True")?;
        let groups = now.status.context("no status")?.broker_groups;
        groups.into_iter().next().context("no group")
    })
    .await
}

/// Makes a broker on one of these nodes the master. Returns its pod and its node.
pub(crate) async fn promote_on(
    space: &TestNamespace,
    name: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(String, String)> {
    settled_group(space, name).await?;
    let brokers = space.pods(name, "broker").await?;
    let mut nodes = brokers
        .iter()
        .map(|(name, pod)| (name.clone(), node_of(pod)));
    let (pod, node) = nodes
        .find(|(_, node)| is_wanted(node))
        .context("no broker is there")?;
    let member = u64::try_from(names::ordinal_of(&pod).context("no ordinal")?)? + 1;
    let name_servers = space.pods(name, "namesrv").await?;
    let ip = name_servers
        .values()
        .find_map(|pod| pod.status.as_ref()?.pod_ip.as_ref());
    let address = format!("{}:9876", ip.context("no name server")?);
    let admin = AdminClient::new(RemotingClient::new(ClientConfig::default()), &address);

    wait_until("a switchover", async || {
        admin.promote("broker-0", Some(member), false).await?;
        let group = settled_group(space, name).await?;
        ensure!(group.master.as_ref() == Some(&pod), "{group:?}");
        Ok(())
    })
    .await?;
    Ok((pod, node))
}

/// Waits until a broker's Service selects that broker's pod again.
async fn wait_given_back(space: &TestNamespace, pod: &str) -> Result<()> {
    wait_until(&format!("{pod} to have its Service"), async || {
        let service = space.get::<Service>(pod).await?;
        let selector = service
            .spec
            .and_then(|spec| spec.selector)
            .unwrap_or_default();
        ensure!(
            selector.get(LABEL_POD_NAME).is_some_and(|name| name == pod),
            "{selector:?}"
        );
        Ok(())
    })
    .await
}

/// A machine that runs an asynchronous master and a name server loses power. The slave is promoted
/// and takes over the master's Service, so that even clients that never refresh their routes keep
/// working.
pub(crate) async fn a_slave_takes_over_from_a_lost_machine(space: TestNamespace) -> Result<()> {
    let world = &space.world;
    let operators = TestNamespace {
        world: world.clone(),
        name: OPERATOR_NAMESPACE.to_owned(),
    };
    let survivor = node_of(operators.list("").await?.first().context("no operator")?);
    space
        .apply(&spread_cluster("demo", "2m-2s-async", 2))
        .await?;
    let clients = space.clients(Some(&survivor)).await?;
    let (master, node) = promote_on(&space, "demo", |node| node != survivor).await?;
    let number = node.strip_prefix("node").with_context(|| node.clone())?;
    clients.produce(NAMESRV, "kept", KEPT).await?;
    let mut flow = with_first_routes(&clients)
        .start_traffic(JAVA[1], NAMESRV, "power", RATE)
        .await?;
    flow.phase().await?;

    let prediction = NodeLossPrediction::ask(&space, "demo", &node).await?;
    world.script("node-down.sh", &[number, "kill"]).await?;
    let goes_on = async {
        let report = flow.phase().await?;
        prediction.check(&space).await?;
        wait_until("the status to name the remedy", async || {
            let told = condition(&space.get("demo").await?, "Degraded", "True")?;
            ensure!(
                told.contains(&format!("cannot fail over: bring {master} back")),
                "{told}"
            );
            Ok(())
        })
        .await?;
        anyhow::Ok(report)
    };
    let report = goes_on.await;
    // The node is started again even after a failure, because other scenarios need it.
    world.script("node-up.sh", &[number]).await?;
    let report = report?;
    wait_for_node(world, &node).await?;
    let group = settled_group(&space, "demo").await?;
    ensure!(group.in_sync_set.len() == 2, "{group:?}");
    wait_given_back(&space, &master).await?;
    // With asynchronous replication, the last messages before the power cut may be lost. So do not
    // wait until all sent messages have been consumed.
    let report = report.and(flow.phase().await?);
    ensure!(
        report.disordered == 0 && report.rewritten == 0,
        "{report:?}"
    );
    clients.consume(NAMESRV, "kept", KEPT).await?;
    println!(
        "    longest gap of clients that keep their routes: {} ms",
        report.longest_gap_ms
    );
    check_send_gap(POWER_GAP, &report)
}
