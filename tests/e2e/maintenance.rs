//! Scenarios of daily operation: an upgrade of the operator, and the maintenance that users request
//! while a cluster runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::ResourceExt as _;
use kube::api::{Api, ListParams, Patch, PatchParams};
use operator_core::api::RocketCluster;
use remoting::{ClientConfig, RemotingClient};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::clients::JAVA;
use crate::kubernetes::{
    OPERATOR_NAMESPACE, RestartTracker, TestNamespace, condition, is_ready, pod_incarnations, run,
    wait_until,
};
use crate::scenarios::{NAMESRV, RATE, cluster, node_of, replace_all};

/// Returns the server pods of all clusters in the namespace.
async fn pods(space: &TestNamespace) -> Result<BTreeMap<String, Pod>> {
    let servers = "rocketcluster.io/component in (namesrv,broker)";
    let pods = space.list::<Pod>(servers).await?;
    Ok(pods.into_iter().map(|pod| (pod.name_any(), pod)).collect())
}

/// Returns the name of a pod's cluster: the pods of the cluster `b` are named `b-…`.
fn cluster_of(pod: &str) -> &str {
    pod.split('-').next().unwrap_or(pod)
}

/// Five clusters are running when the operator is upgraded. Four of them are restarted one after
/// the other. The fifth is restarted only when its user requests that.
pub(crate) async fn a_new_operator_updates_one_cluster_after_the_other(
    space: TestNamespace,
) -> Result<()> {
    let world = space.world.clone();
    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        let mut manifest = cluster(name, "single-master", json!({}));
        if name == "e" {
            manifest["spec"]["updates"] = json!({"policy": "Manual"});
        }
        space.apply(&manifest).await?;
    }

    for name in names {
        space.wait_ready(name).await?;
    }
    let next = format!("{}-next", world.tag);
    let played = async {
        let before = pods(&space).await?;
        world.install_operator(&next).await?;
        let order =
            wait_replaced_sequentially(&space, &before, &["a", "b", "c", "d"], &next).await?;
        ensure!(
            order == ["a", "b", "c", "d"],
            "updated in the order {order:?}"
        );

        let now = pod_incarnations(&pods(&space).await?);
        let untouched = |name: &&String| cluster_of(name) == "e";
        for (name, life) in pod_incarnations(&before)
            .iter()
            .filter(|(name, _)| untouched(name))
        {
            ensure!(now.get(name) == Some(life), "{name} was restarted unasked");
        }

        let annotation = format!("rocketcluster.io/update-to={next}");
        wait_until("the pending update to be told", async || {
            let told = condition(&space.get("e").await?, "UpdatePending", "True")?;
            ensure!(told.contains(&annotation), "{told}");
            Ok(())
        })
        .await?;
        let before = pods(&space).await?;

        space
            .kubectl(&["annotate", "rocket", "e", &annotation])
            .await?;
        wait_replaced_sequentially(&space, &before, &["e"], &next)
            .await
            .map(drop)
    };

    let played = played.await;
    // Reinstall the original operator version, because the other scenarios need it.
    world.install_operator(&world.tag).await?;
    played
}

/// Waits until all pods of these clusters have the new image. Fails if pods of two clusters are
/// restarting at the same time. Returns the clusters in the order of their first restart.
async fn wait_replaced_sequentially(
    space: &TestNamespace,
    before: &BTreeMap<String, Pod>,
    clusters: &[&str],
    tag: &str,
) -> Result<Vec<String>> {
    let mut restarting = RestartTracker::default();
    restarting.observe(before);
    let mut at_once = BTreeSet::new();
    let mut order: Vec<String> = Vec::new();
    wait_until("the clusters to be updated", async || {
        let now = pods(space).await?;
        let away = restarting.observe(&now);
        let away: BTreeSet<String> = away.iter().map(|p| cluster_of(p).to_owned()).collect();
        for name in away
            .iter()
            .filter(|name| !order.contains(name))
            .cloned()
            .collect::<Vec<_>>()
        {
            order.push(name);
        }

        if away.len() > at_once.len() {
            at_once = away;
        }
        for (name, pod) in now
            .iter()
            .filter(|(name, _)| clusters.contains(&cluster_of(name)))
        {
            let spec = serde_json::to_value(&pod.spec)?;
            let image = &spec["containers"][0]["image"];
            let is_new = image
                .as_str()
                .is_some_and(|image| image.ends_with(&format!(":{tag}")));
            ensure!(is_new, "{name} runs {image}");
        }

        for name in clusters {
            condition(&space.get(name).await?, "Ready", "True")?;
            condition(&space.get(name).await?, "UpdatePending", "False")?;
        }
        Ok(())
    })
    .await?;

    ensure!(at_once.len() <= 1, "restarting at once: {at_once:?}");
    Ok(order)
}

/// Returns the brokers on which a topic is writable, according to its route.
pub(crate) async fn writable(space: &TestNamespace, topic: &str) -> Result<BTreeSet<String>> {
    let name_servers = space.pods("demo", "namesrv").await?;
    let ips = name_servers.values().filter(|pod| is_ready(pod));
    let ip = ips
        .filter_map(|pod| pod.status.as_ref()?.pod_ip.clone())
        .next();
    let address = format!("{}:9876", ip.context("no name server")?);
    let client = RemotingClient::new(ClientConfig::default());
    let admin = AdminClient::new(client, address).with_timeout(Duration::from_secs(5));
    let route = admin.topic_route(topic).await?.context("no route")?;
    let queues = route
        .queue_datas
        .into_iter()
        .filter(|queue| queue.perm & 2 != 0);
    Ok(queues.map(|queue| queue.broker_name).collect())
}

/// While messages flow, a broker is fenced, restarted and unfenced. Then the whole cluster
/// hibernates, and resumes with all its messages. Hibernation keeps the volumes, although any other
/// scale-in of this cluster would delete them.
pub(crate) async fn a_broker_is_fenced_and_a_cluster_hibernates(
    space: TestNamespace,
) -> Result<()> {
    let storage = json!({"storage": {"size": "1Gi", "whenScaled": "Delete"}});
    space
        .apply(&cluster("demo", "multi-master", storage))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "fenced", RATE)
        .await?;
    let takes = async |expected: &[&str]| {
        wait_until(&format!("{expected:?} to take messages"), async || {
            let now = writable(&space, "fenced").await?;
            ensure!(now.iter().eq(expected), "{now:?} take messages");
            Ok(())
        })
        .await
    };
    takes(&["broker-0", "broker-1"]).await?;
    let fence = |pods: &[&str]| json!({"spec": {"broker": {"fenced": pods}}});
    space.patch("demo", &fence(&["demo-broker-0-0"])).await?;
    takes(&["broker-1"]).await?;
    let before = space.pods("demo", "broker").await?;
    let old = before["demo-broker-0-0"].uid().unwrap_or_default();
    let restart = "rocketcluster.io/restart=in-turn";
    space
        .kubectl(&["annotate", "pod", "demo-broker-0-0", restart])
        .await?;
    space.wait_replaced("demo-broker-0-0", &old).await?;
    takes(&["broker-1"]).await?;
    let now = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(
        now["demo-broker-1-0"] == pod_incarnations(&before)["demo-broker-1-0"],
        "the other broker was restarted"
    );
    space.patch("demo", &fence(&[])).await?;
    takes(&["broker-0", "broker-1"]).await?;
    flow.end().await?;

    const COUNT: u32 = 300;
    clients.produce(NAMESRV, "kept", COUNT).await?;
    let facts = async || -> Result<BTreeMap<String, Option<String>>> {
        let claims = space.list::<PersistentVolumeClaim>("").await?;
        let claims = claims
            .into_iter()
            .map(|claim| (claim.name_any(), claim.uid()));
        let services = space
            .list::<Service>("rocketcluster.io/cluster=demo")
            .await?;
        let services = services
            .into_iter()
            .map(|s| (s.name_any(), s.spec.and_then(|s| s.cluster_ip)));
        Ok(claims.chain(services).collect())
    };
    let before = facts().await?;
    space
        .patch("demo", &json!({"spec": {"hibernated": true}}))
        .await?;
    space.kubectl_wait("demo", "Available=false").await?;
    space.kubectl_wait("demo", "Ready").await?;
    let left = space.list::<Pod>("rocketcluster.io/cluster=demo").await?;
    ensure!(left.is_empty(), "{} pods are left", left.len());
    space
        .patch("demo", &json!({"spec": {"hibernated": false}}))
        .await?;
    space.wait_ready("demo").await?;
    let after = facts().await?;
    ensure!(before == after, "{before:?} became {after:?}");
    clients.consume(NAMESRV, "kept", COUNT).await.map(drop)
}

/// After `kubectl delete --cascade=orphan` and another `kubectl apply`, nothing is restarted, and
/// all objects have an owner again.
pub(crate) async fn an_orphaned_cluster_is_adopted(space: TestNamespace) -> Result<()> {
    let manifest = cluster("demo", "multi-master", json!({}));
    space.apply(&manifest).await?;
    space.wait_ready("demo").await?;
    let before = pod_incarnations(&pods(&space).await?);
    space
        .kubectl(&["delete", "rocket", "demo", "--cascade=orphan"])
        .await?;
    space.apply(&manifest).await?;
    let uid = space.wait_ready("demo").await?.uid();

    wait_until("all objects to be adopted", async || {
        for set in space
            .list::<StatefulSet>("rocketcluster.io/cluster=demo")
            .await?
        {
            let owned = set
                .owner_references()
                .iter()
                .any(|owner| Some(&owner.uid) == uid.as_ref());
            ensure!(
                owned,
                "{} has the owners {:?}",
                set.name_any(),
                set.owner_references()
            );
        }
        Ok(())
    })
    .await?;

    let after = pod_incarnations(&pods(&space).await?);
    ensure!(before == after, "{before:?} became {after:?}");
    Ok(())
}

/// A node is drained while its pods are being restarted. No group loses two brokers at once.
pub(crate) async fn a_drain_during_a_roll(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "2m-2s-sync", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let before = space.pods("demo", "broker").await?;

    // Choose a node with only one broker. An evicted broker stays pending, because its volume is
    // local to the node. The disruption budget would then forbid the eviction of a second broker,
    // and the drain would never finish.
    let nodes = Vec::from_iter(before.values().map(node_of));
    let has_one = |node: &&String| nodes.iter().filter(|other| other == node).count() == 1;
    let on_node = nodes
        .iter()
        .find(has_one)
        .context("no broker is alone")?
        .clone();
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "drained", RATE)
        .await?;
    let tag = format!("{}-next", space.world.tag);
    space
        .patch("demo", &json!({"spec": {"image": {"tag": tag}}}))
        .await?;

    let drain = async {
        let selector = "--pod-selector=rocketcluster.io/cluster=demo";
        let arguments = [
            "drain",
            &on_node,
            selector,
            "--delete-emptydir-data",
            "--timeout=20m",
        ];
        let drained = run(space.world.command("kubectl").args(arguments), None).await;
        // The volumes of the evicted brokers are on this node, so the brokers return when it is
        // uncordoned.
        run(
            space.world.command("kubectl").args(["uncordon", &on_node]),
            None,
        )
        .await?;
        drained.map(drop)
    };

    let watch = async {
        let mut restarting = RestartTracker::default();
        restarting.observe(&before);
        let mut worst: Vec<String> = Vec::new();
        wait_until("every broker to be replaced", async || {
            let now = space.pods("demo", "broker").await?;
            for group in ["demo-broker-0-", "demo-broker-1-"] {
                let away: Vec<String> = restarting
                    .observe(&now)
                    .into_iter()
                    .filter(|pod| pod.starts_with(group))
                    .collect();
                if away.len() > worst.len() {
                    worst = away;
                }
            }
            for (name, old) in &before {
                let pod = now.get(name).with_context(|| format!("{name} is away"))?;
                ensure!(
                    pod.uid() != old.uid() && is_ready(pod),
                    "{name} is not replaced and ready"
                );
            }
            Ok(())
        })
        .await?;

        ensure!(worst.len() <= 1, "away at once: {worst:?}");
        Ok(())
    };
    let (drained, watched) = tokio::join!(drain, watch);
    drained.and(watched)?;
    space.wait_ready("demo").await?;
    flow.end().await.map(drop)
}

/// Returns the id of a pod's process on this machine.
fn process_of(pod: &Pod, program: &str) -> Result<Pid> {
    let uid = pod.uid().unwrap_or_default();
    let is_its = |directory: &std::path::Path| {
        let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap_or_default();
        read("comm").trim() == program && read("cgroup").replace('_', "-").contains(&uid)
    };
    let entries = fs::read_dir("/proc")?.filter_map(|entry| Some(entry.ok()?.path()));
    let found = entries
        .filter(|directory| is_its(directory))
        .find_map(|directory| {
            let number = directory.file_name()?.to_str()?.parse().ok()?;
            Pid::from_raw(number)
        });
    found.with_context(|| format!("no process {program} of {}", pod.name_any()))
}

/// A master hangs when a rolling restart begins. The operator waits for the master to recover, and
/// then restarts the slave before the master.
pub(crate) async fn a_hanging_master_is_not_restarted_before_its_slave(
    space: TestNamespace,
) -> Result<()> {
    let manifest = cluster("demo", "2m-2s-sync", json!({"groups": 1}));
    space.apply(&manifest).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "hanging", RATE)
        .await?;
    let before = space.pods("demo", "broker").await?;
    let master = process_of(&before["demo-broker-0-0"], "mqbroker")?;
    kill_process(master, Signal::STOP)?;
    let change = json!({"spec": {"broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}});
    let mut stayed_ready = true;

    let seen = async {
        space.patch("demo", &change).await?;
        wait_until("the operator to see that the master hangs", async || {
            let pod = space.get::<Pod>("demo-broker-0-0").await?;
            stayed_ready &= is_ready(&pod);
            let told = condition(&space.get("demo").await?, "Progressing", "True")?;
            ensure!(!stayed_ready || told.contains("demo-broker-0-0"), "{told}");
            Ok(())
        })
        .await
    };

    let seen = seen.await;
    kill_process(master, Signal::CONT)?;
    seen?;
    let order = replace_all(&space, "broker", &before).await?;
    // On a slow machine, Kubernetes may have declared the master not ready. In that case the master
    // may be restarted first.
    ensure!(
        !stayed_ready || order == ["demo-broker-0-1", "demo-broker-0-0"],
        "{order:?}"
    );

    space.wait_ready("demo").await?;
    flow.end().await.map(drop)
}

/// Checks four properties of the Helm chart:
///
/// - The chart's own test passes.
/// - An upgrade installs the new CRD.
/// - A second operator replica does not become leader.
/// - Uninstalling the chart touches no cluster.
pub(crate) async fn the_chart_is_upgraded_scaled_and_removed(space: TestNamespace) -> Result<()> {
    let world = &space.world;
    let helm = async |arguments: &[&str]| {
        let mut helm = world.command("helm");
        run(
            helm.args(arguments)
                .args(["--namespace", OPERATOR_NAMESPACE]),
            None,
        )
        .await
    };
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    space.wait_ready("demo").await?;
    helm(&["test", "rocketcluster", "--timeout", "10m"]).await?;

    // Remove a field from the CRD, as if an older version were installed.
    let definitions = Api::<CustomResourceDefinition>::all(world.client.clone());
    let name = "rocketclusters.rocketcluster.io";
    let has_field = async || -> Result<bool> {
        let definition = serde_json::to_value(definitions.get(name).await?)?;
        let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        Ok(schema["properties"]["spec"]["properties"]["hibernated"].is_object())
    };
    let field = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/hibernated";
    let patch = serde_json::from_value(json!([{"op": "remove", "path": field}]))?;
    let patch = Patch::<()>::Json(patch);
    definitions
        .patch(name, &PatchParams::default(), &patch)
        .await?;
    ensure!(!has_field().await?, "the field is still there");
    world.install_operator(&world.tag).await?;
    ensure!(
        has_field().await?,
        "the upgrade did not bring the definition"
    );

    let deployments = Api::<Deployment>::namespaced(world.client.clone(), OPERATOR_NAMESPACE);
    let list = deployments.list(&ListParams::default()).await?.items;
    let deployment = list.first().context("no Deployment")?.name_any();
    let scale = json!({"spec": {"replicas": 2}});
    deployments
        .patch(&deployment, &PatchParams::default(), &Patch::Merge(scale))
        .await?;
    wait_until("one of two replicas to lead", async || {
        let pods = Api::<Pod>::namespaced(world.client.clone(), OPERATOR_NAMESPACE);
        let labels = ListParams::default().labels("app.kubernetes.io/name=rocketcluster-operator");
        let pods = pods.list(&labels).await?.items;
        ensure!(
            pods.len() == 2 && pods.iter().all(is_ready),
            "{} pods",
            pods.len()
        );

        let mut leaders = 0;
        for pod in &pods {
            let path = format!(
                "/api/v1/namespaces/{OPERATOR_NAMESPACE}/pods/{}:8080/proxy/metrics",
                pod.name_any()
            );
            let metrics = space.kubectl(&["get", "--raw", &path]).await?;
            leaders += usize::from(
                metrics
                    .lines()
                    .any(|line| line == "rocketcluster_operator_leader 1"),
            );
        }

        ensure!(leaders == 1, "{leaders} replicas lead");
        Ok(())
    })
    .await?;

    let before = pod_incarnations(&pods(&space).await?);
    helm(&["uninstall", "rocketcluster", "--wait"]).await?;
    let kept = space.get::<RocketCluster>("demo").await;
    world.install_operator(&world.tag).await?;
    kept.context("the cluster is gone with the chart")?;
    space
        .patch("demo", &json!({"spec": {"nameServer": {"replicas": 2}}}))
        .await?;
    space.wait_ready("demo").await?;
    let after = pod_incarnations(&pods(&space).await?);
    ensure!(
        before
            .iter()
            .all(|(name, life)| after.get(name) == Some(life)),
        "{before:?} became {after:?}"
    );
    Ok(())
}
