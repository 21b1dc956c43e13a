//! Scenarios with bad spec changes and lost nodes. They also check the predictions of
//! `kubectl rocket what-if`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use operator_core::names;
use operator_executor::{ClusterAdmin as _, RemotingClusterAdmin};
use serde_json::{Value, json};

use crate::clients::JAVA;
use crate::kubernetes::{
    OPERATOR_NAMESPACE, TestNamespace, condition, pod_incarnations, run, wait_until,
};
use crate::replicated::KEPT;
use crate::scenarios::{NAMESRV, RATE, cluster, node_of, wait_for_node};

/// Runs `kubectl rocket` in the namespace.
pub(crate) async fn rocket(space: &TestNamespace, arguments: &[&str]) -> Result<String> {
    let programs = std::env::var_os("ROCKETCLUSTER_BIN").context("ROCKETCLUSTER_BIN is not set")?;
    let program = PathBuf::from(programs).join("rocketctl");
    let mut plugin = space.world.command(&program.to_string_lossy());
    run(
        plugin
            .args(["kubectl-rocket", "-n", &space.name])
            .args(arguments),
        None,
    )
    .await
}

/// Waits until the message of the condition `Degraded` contains this text, and returns the message.
async fn wait_degraded(space: &TestNamespace, text: &str) -> Result<String> {
    wait_until(&format!("Degraded to say \"{text}\""), async || {
        let message = condition(&space.get("demo").await?, "Degraded", "True")?;
        ensure!(message.contains(text), "{message}");
        Ok(message)
    })
    .await
}

/// What `kubectl rocket what-if` says about the loss of a node.
pub(crate) struct NodeLossPrediction {
    cluster: String,
    report: Value,
}

impl NodeLossPrediction {
    pub(crate) async fn ask(space: &TestNamespace, cluster: &str, node: &str) -> Result<Self> {
        let lose = format!("--lose=node/{node}");
        let report = rocket(space, &["what-if", cluster, &lose, "-o", "json"]).await?;
        Ok(Self {
            cluster: cluster.to_owned(),
            report: serde_json::from_str(&report)?,
        })
    }

    /// Waits until exactly the predicted groups accept a message. The node must be down.
    pub(crate) async fn check(&self, space: &TestNamespace) -> Result<()> {
        let groups = self.report["groups"].as_array().context("no groups")?;
        let predicted: BTreeSet<String> = groups
            .iter()
            .filter(|group| group["takesSends"] == true)
            .filter_map(|group| Some(group["name"].as_str()?.to_owned()))
            .collect();
        let admin = RemotingClusterAdmin::default();

        wait_until("the prediction to come true", async || {
            let mut working = BTreeSet::new();
            for (name, pod) in space.pods(&self.cluster, "broker").await? {
                let group =
                    names::broker_name("broker", names::group_of(&name).context("no group")?);
                if let Some(ip) = pod.status.and_then(|status| status.pod_ip)
                    && !working.contains(&group)
                    && admin
                        .check_send(&format!("{ip}:10911"), &group)
                        .await
                        .is_ok()
                {
                    working.insert(group);
                }
            }
            ensure!(
                working == predicted,
                "{working:?} take sends: {}",
                self.report
            );
            Ok(())
        })
        .await
    }
}

/// Tests two bad spec changes. A wrong image tag must not cause any send of a running client to
/// fail. A config key that keeps the cluster's only broker from starting must not need a manual
/// repair: the broker must recover automatically.
pub(crate) async fn a_bad_change_undoes_itself(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let mut flow = clients
        .start_traffic(JAVA[1], NAMESRV, "changes", RATE)
        .await?;
    let servers = async || -> Result<_> {
        let brokers = space.pods("demo", "broker").await?;
        let name_servers = space.pods("demo", "namesrv").await?;
        Ok((pod_incarnations(&brokers), pod_incarnations(&name_servers)))
    };
    let before = servers().await?;
    flow.phase().await?;
    let image = json!({"tag": "no-such-tag", "pullPolicy": "Never"});
    space
        .patch("demo", &json!({"spec": {"image": image}}))
        .await?;
    wait_degraded(&space, "ErrImageNeverPull").await?;
    let plan = rocket(&space, &["plan"]).await?;
    ensure!(plan.contains("no server gets"), "{plan}");
    let report = flow.phase().await?;
    ensure!(report.refused == 0, "{report:?}");
    ensure!(servers().await? == before, "a server was restarted");

    let broker = json!({"config": {"messageDelayLevel": "soon"}});
    space
        .patch("demo", &json!({"spec": {"image": null, "broker": broker}}))
        .await?;
    let why = wait_degraded(&space, "return to their last good settings").await?;
    ensure!(why.contains("messageDelayLevel"), "{why}");
    wait_until("the broker to serve with its old settings", async || {
        let cluster = space.get("demo").await?;
        condition(&cluster, "Progressing", "False")?;
        condition(&cluster, "Available", "True")?;
        condition(&cluster, "Stalled", "True")?;
        condition(&cluster, "Ready", "False")
    })
    .await?;
    let status = rocket(&space, &["status"]).await?;
    ensure!(
        status.contains("Available is True") && status.contains("SurvivesNodeLoss is False"),
        "{status}"
    );
    ensure!(
        space.pods("demo", "image-check").await?.is_empty(),
        "a check is left"
    );
    flow.end().await.map(drop)
}

/// A node of the default `2m-2s-sync` cluster loses power permanently. The cluster's status must
/// have predicted the impact. Afterwards, the status suggests a command, which must repair all
/// pods.
pub(crate) async fn the_pods_of_a_lost_node_are_rebuilt(space: TestNamespace) -> Result<()> {
    let world = &space.world;
    let operators = TestNamespace {
        world: world.clone(),
        name: OPERATOR_NAMESPACE.to_owned(),
    };
    let survivor = node_of(operators.list("").await?.first().context("no operator")?);
    space
        .apply(&cluster("demo", "2m-2s-sync", json!({})))
        .await?;
    let clients = space.clients(Some(&survivor)).await?;
    let ready = space.wait_ready("demo").await?;
    // The four brokers share three nodes, so the loss of one node can take out two of them.
    for kind in ["SurvivesNodeLoss", "SurvivesZoneLoss"] {
        condition(&ready, kind, "False")?;
    }
    let brokers = space.pods("demo", "broker").await?;
    let masters = ["demo-broker-0-0", "demo-broker-1-0"].map(|pod| node_of(&brokers[pod]));
    ensure!(
        masters[0] != masters[1],
        "both masters are on {}",
        masters[0]
    );
    clients.produce(NAMESRV, "kept", KEPT).await?;
    let victim = masters
        .iter()
        .find(|node| **node != survivor)
        .context("no other node")?;
    let number = victim
        .strip_prefix("node")
        .with_context(|| victim.clone())?;
    let prediction = NodeLossPrediction::ask(&space, "demo", victim).await?;
    ensure!(
        prediction.report["topics"].is_object(),
        "{}",
        prediction.report
    );

    world.script("node-down.sh", &[number, "kill"]).await?;
    let healed = async {
        prediction.check(&space).await?;
        // When a Node is deleted, Kubernetes eventually cleans up after it. Do that cleanup by
        // hand, which is faster.
        space.kubectl(&["cordon", victim]).await?;
        let mut lost = space.list::<Pod>("rocketcluster.io/cluster=demo").await?;
        lost.retain(|pod| node_of(pod) == *victim);
        let lost = Vec::from_iter(lost.iter().filter_map(|pod| pod.metadata.name.as_deref()));
        space
            .kubectl(&[&["delete", "pod", "--force", "--wait=false"], &lost[..]].concat())
            .await?;
        let command = wait_until("one command for all lost pods", async || {
            let message = wait_degraded(&space, "gives these pods empty volumes").await?;
            let command = message.split('`').nth(1).context("no command")?;
            ensure!(lost.iter().all(|pod| command.contains(pod)), "{message}");
            Ok(command.to_owned())
        })
        .await?;
        space
            .kubectl(&Vec::from_iter(command.split(' ').skip(1)))
            .await?;
        space.wait_ready("demo").await?;
        clients.consume(NAMESRV, "kept", KEPT).await.map(drop)
    };
    let healed = healed.await;
    // Start the node again even if this test has failed, because other scenarios need the node.
    world.script("node-up.sh", &[number]).await?;
    space.kubectl(&["uncordon", victim]).await?;
    wait_for_node(world, victim).await?;
    healed
}
