//! Scenarios with replicated messages: rolling restarts, lost masters, changes of the mode and of
//! the number of replicas, and elections.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin::AdminClient;
use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, Service};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use operator_core::api::{BrokerStatusRole, RocketCluster};
use remoting::{ClientConfig, RemotingClient};
use serde_json::json;

use crate::clients::{JAVA, RunningTraffic, TrafficReport};
use crate::failover::{promote_on, settled_group, spread_cluster};
use crate::kubernetes::{
    OPERATOR_NAMESPACE, POLL_INTERVAL, RestartTracker, TestEnvironment, TestNamespace, condition,
    expect_error_contains, is_ready, pod_incarnations, restarts, run, wait_until,
};
use crate::resilience::NodeLossPrediction;
use crate::scenarios::{
    NAMESRV, RATE, cluster, needs_our_nodes, no_warnings, node_of, replace_all, wait_for_node,
};

/// Number of messages that are stored before a failure.
pub(crate) const KEPT: u32 = 300;
/// The longest allowed gap between sends, in milliseconds, during an election or while a client
/// switches to another broker. The value allows for a busy machine.
const GAP: u64 = 10_000;
/// The longest allowed gap between sends, in milliseconds, when a machine loses power. It is longer
/// than [`GAP`], because the client first has to wait for its own timeouts.
pub(crate) const POWER_GAP: u64 = 30_000;

/// The role of each broker pod according to the status.
fn roles(cluster: &RocketCluster) -> BTreeMap<String, BrokerStatusRole> {
    cluster
        .status
        .iter()
        .flat_map(|s| &s.brokers)
        .filter_map(|b| Some((b.pod.clone(), b.role?)))
        .collect()
}

fn with_role(cluster: &RocketCluster, role: BrokerStatusRole) -> BTreeSet<String> {
    roles(cluster)
        .into_iter()
        .filter(|(_, found)| *found == role)
        .map(|(pod, _)| pod)
        .collect()
}

/// The election term of a dledger group; 0 in other modes.
fn election_term(cluster: &RocketCluster) -> i64 {
    term_of(cluster).unwrap_or(0)
}

/// Returns whether the spec asks for exactly `count` brokers, and all of them are ready.
fn has_ready_brokers(cluster: &RocketCluster, count: usize) -> bool {
    let count = i32::try_from(count).ok();
    cluster
        .status
        .as_ref()
        .is_some_and(|s| s.desired_brokers == count && s.ready_brokers == count)
}

/// Checks that a RocketCluster object did not change between the two reads `before` and `after`. A
/// change of its status is tolerated if a pod missed a probe or the leader changed, which can
/// happen on a busy machine.
fn check_not_written(before: &RocketCluster, after: &RocketCluster) -> Result<()> {
    let health = |cluster: &RocketCluster| {
        let conditions = cluster.status.iter().flat_map(|s| &s.conditions);
        let ready = conditions.filter(|c| c.type_ == "Ready");
        let since = Vec::from_iter(ready.map(|c| c.last_transition_time.clone()));
        (since, election_term(cluster))
    };
    ensure!(
        before.resource_version() == after.resource_version() || health(before) != health(after),
        "written under load: {:?} became {:?}",
        before.status,
        after.status
    );
    Ok(())
}

/// Returns the pods of the brokers that do not have the current settings yet.
fn outdated(cluster: &RocketCluster) -> Vec<String> {
    cluster
        .status
        .iter()
        .flat_map(|s| &s.brokers)
        .filter(|b| !b.up_to_date)
        .map(|b| b.pod.clone())
        .collect()
}

/// Returns the prefix that a broker pod's name shares with the other pods of its group.
fn group_of(pod: &str) -> &str {
    pod.rsplit_once('-').map_or(pod, |(group, _)| group)
}

pub(crate) async fn masters_with_async_slaves_serve_and_roll(space: TestNamespace) -> Result<()> {
    serve_and_roll(space, "2m-2s-async", 2, 4).await
}

pub(crate) async fn masters_with_sync_slaves_serve_and_roll(space: TestNamespace) -> Result<()> {
    serve_and_roll(space, "2m-2s-sync", 2, 4).await
}

pub(crate) async fn an_elected_group_serves_and_rolls(space: TestNamespace) -> Result<()> {
    serve_and_roll(space, "dledger", 1, 3).await
}

/// Starts a cluster, checks it with unmodified clients, and restarts it with a new image while
/// messages are sent. In each group slaves and followers must restart before the master.
async fn serve_and_roll(
    space: TestNamespace,
    mode: &str,
    masters: usize,
    brokers: usize,
) -> Result<()> {
    space.apply(&cluster("demo", mode, json!({}))).await?;
    let clients = space.clients(None).await?;
    let ready = space.wait_ready("demo").await?;
    ensure!(has_ready_brokers(&ready, brokers), "{:?}", ready.status);
    ensure!(
        with_role(&ready, BrokerStatusRole::Master).len() == masters
            && roles(&ready).len() == brokers,
        "{:?}",
        roles(&ready)
    );
    clients.exchange_java(JAVA[0], NAMESRV, "shared").await?;

    let idle = space.wait_ready("demo").await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "rolling", RATE)
        .await?;
    // Trigger a reconcile, so that the operator inspects the brokers while the next client runs.
    let look = ["annotate", "pod", "demo-broker-0-0", "example.org/look=now"];
    space.kubectl(&look).await?;
    clients
        .exchange_go("http://demo-namesrv:9876", "shared", 100)
        .await?;
    let before = space.pods("demo", "broker").await?;
    let begun = space.wait_ready("demo").await?;
    check_not_written(&idle, &begun)?;
    let led = with_role(&begun, BrokerStatusRole::Master);
    let tag = format!("{}-next", space.world.tag);
    space
        .patch("demo", &json!({"spec": {"image": {"tag": tag}}}))
        .await?;
    let order = replace_all(&space, "broker", &before).await?;
    let ended = space.wait_ready("demo").await?;
    // Check the restart order only if there was no unplanned election. On a busy machine a new
    // leader may be elected at any time, which changes the order.
    let is_planned = election_term(&ended) <= election_term(&begun) + 1;
    for group in led.iter().map(|pod| group_of(pod)).filter(|_| is_planned) {
        let last = order.iter().rfind(|pod| group_of(pod) == group);
        ensure!(
            last.is_some_and(|pod| led.contains(pod)),
            "the master of {group} should be restarted last: {order:?}, masters were {led:?}"
        );
    }
    no_warnings(&space).await?;
    let report = flow.end().await?;
    space
        .world
        .stats
        .add(mode, "new image, every pod restarted", &report);
    check_send_gap(GAP, &report)
}

/// Uses a quota to prevent Kubernetes from creating new pods. To the remaining servers, a pod that
/// stays missing looks like a failed machine.
pub(crate) async fn block_pod_creation(space: &TestNamespace) -> Result<()> {
    let quota: ResourceQuota = serde_json::from_value(
        json!({"metadata": {"name": "no-new-pods"}, "spec": {"hard": {"pods": "0"}}}),
    )?;
    let api = space.api::<ResourceQuota>();
    api.create(&PostParams::default(), &quota).await?;
    wait_until("the quota to be in force", async || {
        let status = api.get("no-new-pods").await?.status.unwrap_or_default();
        ensure!(status.hard.is_some_and(|h| h.contains_key("pods")));
        Ok(())
    })
    .await
}

pub(crate) async fn unblock_pod_creation(space: &TestNamespace, stateful_set: &str) -> Result<()> {
    space
        .api::<ResourceQuota>()
        .delete("no-new-pods", &DeleteParams::default())
        .await?;
    // After each failed attempt to create a pod, Kubernetes backs off. Annotate the StatefulSet,
    // because a change makes Kubernetes retry immediately.
    space
        .kubectl(&["annotate", "statefulset", stateful_set, "e2e/try-again=yes"])
        .await
        .map(drop)
}

/// Deletes the pod without giving it time to stop. Returns its uid.
async fn kill_pod(space: &TestNamespace, pod: &str) -> Result<String> {
    let now = DeleteParams {
        grace_period_seconds: Some(0),
        ..DeleteParams::default()
    };
    let old = space.get::<Pod>(pod).await?.uid();
    space.api::<Pod>().delete(pod, &now).await?;
    wait_deleted(space, pod, old.clone()).await?;
    old.context("a pod without a uid")
}

/// Waits until the pod is gone or, if a uid is given, until a pod with another uid has replaced it.
async fn wait_deleted(space: &TestNamespace, pod: &str, uid: Option<String>) -> Result<()> {
    wait_until(&format!("{pod} to be gone"), async || {
        match space.api::<Pod>().get_opt(pod).await? {
            Some(there) if uid.is_none() || there.uid() == uid => bail!("it is still there"),
            _ => Ok(()),
        }
    })
    .await
}

/// A master's pod is lost and stays down. Consumers read the master's messages from the slave, and
/// producers use the other group. When the master returns, no acknowledged message is missing.
pub(crate) async fn a_lost_master_is_read_from_its_slave(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "2m-2s-sync", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    clients.produce(NAMESRV, "kept", KEPT).await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "flowing", RATE)
        .await?;

    block_pod_creation(&space).await?;
    kill_pod(&space, "demo-broker-0-0").await?;

    // A new consumer group finds every message, including those of the lost master.
    clients.consume(NAMESRV, "kept", KEPT).await?;
    ensure!(
        space
            .api::<Pod>()
            .get_opt("demo-broker-0-0")
            .await?
            .is_none(),
        "the master should have been away all the time"
    );

    unblock_pod_creation(&space, "demo-broker-0").await?;
    let back = space.wait_ready("demo").await?;
    ensure!(
        with_role(&back, BrokerStatusRole::Master).len() == 2,
        "{:?}",
        roles(&back)
    );

    clients.consume(NAMESRV, "kept", KEPT).await?;
    let report = flow.end().await?;
    space.world.stats.add(
        "2m-2s-sync",
        "a master's pod killed and kept down while consumers read from its slave",
        &report,
    );
    check_send_gap(GAP, &report)
}

/// Runs `work`, and fails if two pods of a group restart at the same time. Pods with an ordinal of
/// `replicas` or higher are being removed and do not count.
async fn one_of_a_group_at_a_time<T>(
    space: &TestNamespace,
    replicas: &Cell<usize>,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let watch = async {
        let mut restarting = RestartTracker::default();
        loop {
            let mut away: BTreeMap<String, Vec<String>> = BTreeMap::new();
            for name in restarting.observe(&space.pods("demo", "broker").await?) {
                let ordinal = name.rsplit('-').next().and_then(|n| n.parse().ok());
                if ordinal.is_some_and(|n: usize| n < replicas.get()) {
                    let group = group_of(&name).to_owned();
                    away.entry(group).or_default().push(name);
                }
            }
            if let Some(pods) = away.into_values().find(|pods| pods.len() > 1) {
                return anyhow::Ok(pods);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        done = work => done,
        seen = watch => bail!("restarting at once: {:?}", seen?),
    }
}

/// While messages are sent, the test requests an empty volume for a slave, and the slave copies the
/// whole log again. Then the master is lost, and consumers find every message on that slave. A
/// request to replace the master's own volume is not carried out.
pub(crate) async fn a_copy_is_made_anew_on_request(space: TestNamespace) -> Result<()> {
    const REBUILD: &str = "rocketcluster.io/rebuild";
    let manifest = cluster("demo", "2m-2s-sync", json!({"groups": 1}));
    space.apply(&manifest).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    clients.produce(NAMESRV, "kept", KEPT).await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "flowing", RATE)
        .await?;
    let claim = async |pod: &str| -> Result<Option<String>> {
        let name = format!("data-{pod}");
        let claim = space.get::<PersistentVolumeClaim>(&name).await?;
        Ok(claim.uid())
    };
    let master = "demo-broker-0-0";
    let slave = "demo-broker-0-1";
    let before = (claim(master).await?, claim(slave).await?);
    let ask = format!("{REBUILD}=true");
    space.kubectl(&["annotate", "pod", master, &ask]).await?;
    wait_until("the request to be refused", async || {
        let told = condition(&space.get("demo").await?, "Degraded", "True")?;
        ensure!(told.contains("it is the master of broker-0"), "{told}");
        Ok(())
    })
    .await?;
    let withdraw = format!("{REBUILD}-");
    space
        .kubectl(&["annotate", "pod", master, &withdraw])
        .await?;

    let old = space.get::<Pod>(slave).await?.uid().unwrap_or_default();
    space.kubectl(&["annotate", "pod", slave, &ask]).await?;
    space.wait_replaced(slave, &old).await?;
    space.wait_ready("demo").await?;
    let after = (claim(master).await?, claim(slave).await?);
    ensure!(
        before.0 == after.0 && before.1 != after.1,
        "the claims {before:?} became {after:?}"
    );
    flow.end().await?;
    block_pod_creation(&space).await?;
    kill_pod(&space, master).await?;
    clients.consume(NAMESRV, "kept", KEPT).await.map(drop)
}

/// Grows a cluster from one broker to two groups of two brokers. Then adds a third replica to each
/// group, and removes replicas again. Sends must not be interrupted.
pub(crate) async fn modes_change_in_place_while_messages_flow(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "changing", RATE)
        .await?;
    let replicas = Cell::new(1);

    one_of_a_group_at_a_time(&space, &replicas, async {
        for (mode, copies, brokers) in [
            ("multi-master", 1, 2),
            ("2m-2s-async", 2, 4),
            ("2m-2s-sync", 2, 4),
            ("2m-2s-sync", 3, 6),
            ("2m-2s-sync", 2, 4),
            ("multi-master", 1, 2),
        ] {
            // Tell `one_of_a_group_at_a_time` the new number of replicas, so that it ignores the
            // pods that are being removed. It also ignores a new pod until that pod has been ready
            // once.
            replicas.set(copies);
            let broker = json!({"groups": 2, "replicasPerGroup": copies});
            space
                .patch("demo", &json!({"spec": {"mode": mode, "broker": broker}}))
                .await?;
            let what = format!("{mode} with {copies} in a group");

            wait_until(&what, async || {
                let now = space.get::<RocketCluster>("demo").await?;
                condition(&now, "Ready", "True")?;
                ensure!(has_ready_brokers(&now, brokers), "{:?}", now.status);
                let modes = outdated(&now);
                ensure!(modes.is_empty(), "not as asked: {modes:?}");
                let masters = with_role(&now, BrokerStatusRole::Master);
                ensure!(masters.len() == 2, "masters: {masters:?}");
                Ok(())
            })
            .await?;
        }

        Ok(())
    })
    .await?;

    let report = flow.end().await?;
    space.world.stats.add(
        "single → multi → async → sync → multi",
        "mode changed in a running cluster, slave count 0 → 1 → 2 → 1 → 0",
        &report,
    );
    Ok(())
}

pub(crate) fn needs_three_nodes(world: &TestEnvironment) -> Option<String> {
    if let Some(reason) = needs_our_nodes(world) {
        return Some(reason);
    }
    (world.nodes() < 3)
        .then(|| "a group of three loses its majority with a node of two: NODES=3".to_owned())
}

async fn scale_operator(space: &TestNamespace, replicas: i32) -> Result<()> {
    let api = Api::<Deployment>::namespaced(space.world.client.clone(), OPERATOR_NAMESPACE);
    let labels = ListParams::default().labels("app.kubernetes.io/name=rocketcluster-operator");
    for deployment in api.list(&labels).await? {
        let patch = json!({"spec": {"replicas": replicas}});
        api.patch(
            &deployment.name_any(),
            &PatchParams::default(),
            &Patch::Merge(&patch),
        )
        .await?;
    }

    let pods = Api::<Pod>::namespaced(space.world.client.clone(), OPERATOR_NAMESPACE);
    wait_until(&format!("{replicas} operators"), async || {
        let there = pods.list(&labels).await?.items;
        let ready = there.iter().filter(|pod| is_ready(pod)).count();
        ensure!(
            there.len() == usize::try_from(replicas)? && ready == there.len(),
            "{ready} of {} are ready",
            there.len()
        );
        Ok(())
    })
    .await
}

/// Returns the pod that the name servers list as master. This function asks the name servers
/// directly, because the cluster's status is not updated while no operator runs.
async fn registered_leader(space: &TestNamespace) -> Result<String> {
    let name_servers = space.pods("demo", "namesrv").await?;
    let client = RemotingClient::new(ClientConfig::default());
    let admin = AdminClient::new(client, "").with_timeout(Duration::from_secs(2));
    for pod in name_servers.values() {
        let Some(ip) = pod.status.as_ref().and_then(|s| s.pod_ip.as_ref()) else {
            continue;
        };
        let Ok(table) = admin.cluster_info_of(&format!("{ip}:9876")).await else {
            continue;
        };
        let address = table
            .broker_addr_table
            .values()
            .find_map(|data| data.broker_addrs.get(&0));
        let Some(ip) = address.and_then(|a| a.rsplit_once(':')).map(|(ip, _)| ip) else {
            continue;
        };
        for service in space.list::<Service>("").await? {
            if service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some(ip) {
                return Ok(service.name_any());
            }
        }
    }

    bail!("no name server lists a master")
}

async fn wait_for_new_leader(space: &TestNamespace, old: &str) -> Result<String> {
    wait_until("another leader", async || {
        let leader = registered_leader(space).await?;
        ensure!(leader != old, "{old} is still listed");
        Ok(leader)
    })
    .await
}

/// Waits until the pods of all brokers are ready, without using the operator's status.
async fn all_ready(space: &TestNamespace, count: usize) -> Result<()> {
    wait_until("all brokers to be ready", async || {
        let pods = space.pods("demo", "broker").await?;
        let ready = pods.values().filter(|pod| is_ready(pod)).count();
        ensure!(ready == count, "{ready} of {count}");
        Ok(())
    })
    .await
}

/// While no operator runs, the leader's machine loses power, and the group elects another leader by
/// itself. The same power cut takes the master and a name server from a second cluster, which has
/// failover enabled. That cluster also recovers by itself.
pub(crate) async fn an_elected_group_outlives_its_leaders_machine(
    space: TestNamespace,
) -> Result<()> {
    let apart = json!({"pod": {"antiAffinity": "Required"}});
    space.apply(&cluster("demo", "dledger", apart)).await?;
    space
        .apply(&spread_cluster("sync", "2m-2s-sync", 3))
        .await?;
    space.wait_ready("sync").await?;
    let ready = space.wait_ready("demo").await?;
    let leader = leader_of(&ready)?;
    let pods = space.pods("demo", "broker").await?;
    let nodes: BTreeSet<String> = pods.values().map(node_of).collect();
    ensure!(
        nodes.len() == 3,
        "every member should be on a node of its own: {nodes:?}"
    );

    let victim = pods.get(&leader).map(node_of).context("no such pod")?;
    let safe = nodes.iter().find(|node| **node != victim);
    let clients = space.clients(safe.map(String::as_str)).await?;
    promote_on(&space, "sync", |node| node == victim).await?;
    let (flow, other, away) = tokio::join!(
        clients.start_traffic(JAVA[1], NAMESRV, "power", RATE),
        clients.start_traffic(JAVA[1], "sync-namesrv:9876", "power", RATE),
        scale_operator(&space, 0)
    );
    let result = async {
        away?;
        lose_machine(&space, flow?, other?, &leader, &victim).await
    };
    let result = result.await;

    // The operator is started again even after a failure, because other scenarios need it.
    scale_operator(&space, 1).await?;
    result?;
    settled_group(&space, "sync").await?;
    space.wait_ready("demo").await.map(drop)
}

async fn lose_machine(
    space: &TestNamespace,
    mut flow: RunningTraffic,
    mut with_failover: RunningTraffic,
    leader: &str,
    node: &str,
) -> Result<()> {
    let world = &space.world;
    let number = node.strip_prefix("node").with_context(|| node.to_owned())?;
    let lives_of = |pod: &Pod| (pod.uid(), restarts(pod));
    let before = lives_of(&space.get::<Pod>(leader).await?);
    flow.phase().await?;
    with_failover.phase().await?;
    let predictions = [
        NodeLossPrediction::ask(space, "demo", node).await?,
        NodeLossPrediction::ask(space, "sync", node).await?,
    ];

    world.script("node-down.sh", &[number, "kill"]).await?;
    let goes_on = async {
        wait_for_new_leader(space, leader).await?;
        for prediction in &predictions {
            prediction.check(space).await?;
        }
        anyhow::Ok((flow.phase().await?, with_failover.phase().await?))
    };
    let reports = goes_on.await;

    // The node is started again even after a failure, because other scenarios need it.
    world.script("node-up.sh", &[number]).await?;
    let (report, promoted) = reports?;
    wait_for_node(world, node).await?;

    // Wait until the pod's containers have been restarted. Until then, the pod's status still shows
    // the state from before the power cut.
    wait_until("the member to be back", async || {
        let pod = space.get::<Pod>(leader).await?;
        ensure!(lives_of(&pod) != before, "it has not been restarted yet");
        Ok(())
    })
    .await?;
    all_ready(space, 3).await?;
    let report = report.and(flow.end().await?);
    check_send_gap(POWER_GAP, &report)?;
    world.stats.add(
        "dledger",
        "power cut of the leader's node while the operator was down",
        &report,
    );

    let report = promoted.and(with_failover.end().await?);
    check_send_gap(POWER_GAP, &report)?;
    let what = "power cut of the master's node while the operator was down";
    world.stats.add("2m-2s-sync, failover", what, &report);
    Ok(())
}

/// Checks that the longest gap between sends is below `limit`. On a slow machine, the client may
/// have taken longer than `limit` to start. In that case, its startup time is used as the limit.
pub(crate) fn check_send_gap(limit: u64, report: &TrafficReport) -> Result<()> {
    ensure!(
        report.longest_gap_ms < limit.max(report.start_ms),
        "sending stood still: {report:?}"
    );
    Ok(())
}

/// Returns the name of the leader's pod. Fails unless the cluster has exactly one leader.
fn leader_of(cluster: &RocketCluster) -> Result<String> {
    let mut leaders = with_role(cluster, BrokerStatusRole::Master).into_iter();
    match (leaders.next(), leaders.next()) {
        (Some(leader), None) => Ok(leader),
        (first, second) => bail!("{first:?} and {second:?} lead"),
    }
}

/// Returns the election term in a cluster that has a single broker group.
fn term_of(cluster: &RocketCluster) -> Result<i64> {
    cluster
        .status
        .iter()
        .flat_map(|s| &s.broker_groups)
        .filter_map(|g| g.term)
        .next()
        .context("no term is told")
}

/// Waits until the group has `members` members, and all of them have caught up and have the current
/// settings.
async fn wait_for_full_group(space: &TestNamespace, members: usize) -> Result<RocketCluster> {
    let all = i32::try_from(members).ok();
    wait_until(&format!("a group of {members}"), async || {
        let now = space.get::<RocketCluster>("demo").await?;
        condition(&now, "Ready", "True")?;
        condition(&now, "Progressing", "False")?;
        let status = now.status.as_ref().context("no status")?;
        ensure!(
            has_ready_brokers(&now, members) && status.in_sync_brokers == all,
            "{status:?}"
        );
        leader_of(&now)?;
        Ok(now)
    })
    .await
}

/// While messages are sent, a group grows from three members to five and shrinks again. The group
/// then keeps its majority during node drains, replaces a lost volume, and survives the loss of its
/// leader's pod.
pub(crate) async fn an_elected_group_changes_its_members(space: TestNamespace) -> Result<()> {
    space.apply(&cluster("demo", "dledger", json!({}))).await?;
    let clients = space.clients(None).await?;
    wait_for_full_group(&space, 3).await?;
    let first = pod_incarnations(&space.pods("demo", "broker").await?);
    let mut flow = clients
        .start_traffic(JAVA[1], NAMESRV, "members", RATE)
        .await?;
    let mut rows = Vec::new();

    for (size, what) in [
        (5, "members 3 → 5, one at a time"),
        (3, "members 5 → 3, one at a time"),
    ] {
        let broker = json!({"broker": {"replicasPerGroup": size}});
        space.patch("demo", &json!({"spec": broker})).await?;
        wait_for_full_group(&space, size).await?;
        rows.push((what, flow.phase().await?));
    }
    let mut now = pod_incarnations(&space.pods("demo", "broker").await?);
    now.retain(|pod, _| first.contains_key(pod)); // others may be on their way out
    ensure!(now == first, "restarted: {first:?} became {now:?}");
    // Retry the check, because it reads the status several times and the status may change in
    // between.
    wait_until("the leader in the status", async || {
        check_leader_status(&space).await
    })
    .await?;

    keeps_its_majority_when_drained(&space).await?;
    rows.push(("a member's pod evicted and kept down", flow.phase().await?));

    let group = wait_for_full_group(&space, 3).await?;
    let follower = with_role(&group, BrokerStatusRole::Slave).pop_first();
    lose_volume(&space, &follower.context("nobody follows")?).await?;
    let group = wait_for_full_group(&space, 3).await?;
    rows.push((
        "a member's pod and volume lost, member restarted with an empty volume",
        flow.phase().await?,
    ));

    let leader = leader_of(&group)?;
    let killed = kill_pod(&space, &leader).await?;
    // Wait for a higher term instead of a different leader, because the killed member may return in
    // time to be elected again.
    wait_until("another election", async || {
        let now = space.get::<RocketCluster>("demo").await?;
        ensure!(term_of(&now)? > term_of(&group)?, "{:?}", now.status);
        leader_of(&now)
    })
    .await?;
    let elected = flow.phase().await?;
    space.wait_replaced(&leader, &killed).await?;
    wait_for_full_group(&space, 3).await?;

    // Sends may be interrupted twice: by the election, and by the return of the pod. Report the
    // longer of the two gaps.
    let what = "the leader's pod deleted without a grace period";
    rows.push((what, elected.and(flow.end().await?)));
    for (what, report) in rows {
        check_send_gap(GAP, &report)?;
        space.world.stats.add("dledger", what, &report);
    }
    Ok(())
}

/// Checks the parts of a dledger group's status that docs/status.md describes.
async fn check_leader_status(space: &TestNamespace) -> Result<()> {
    let group = wait_for_full_group(space, 3).await?;
    let leader = leader_of(&group)?;
    let status = group.status.context("no status")?;
    let told = status.broker_groups.first().context("no group is told")?;
    ensure!(
        told.master.as_ref() == Some(&leader) && told.term.is_some() && told.ready_replicas == 3,
        "{told:?}"
    );

    wait_until("the wide row of the cluster", async || {
        let wide = ["get", "rocket", "demo", "--no-headers", "-o", "wide"];
        let row = space.kubectl(&wide).await?;
        let cells = Vec::from_iter(row.split_whitespace()).join(" ");
        ensure!(
            cells.starts_with("demo dledger True True AllRegistered 3 3 3 3 "),
            "{row}"
        );
        Ok(())
    })
    .await
}

/// Makes a single attempt to evict a pod. In contrast, `kubectl drain` and the client library would
/// retry a refused eviction.
async fn evict(space: &TestNamespace, pod: &str) -> Result<()> {
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction",
        "metadata": {"name": pod, "namespace": space.name},
    });
    let path = format!("/api/v1/namespaces/{}/pods/{pod}/eviction", space.name);
    let mut kubectl = space.world.command("kubectl");
    kubectl.args(["create", "--raw", &path, "-f", "-"]);
    run(&mut kubectl, Some(&eviction.to_string()))
        .await
        .map(drop)
}

/// One member is evicted and cannot come back. The PodDisruptionBudget must then refuse the next
/// eviction, and the operator must report how many members are up and how many are needed.
async fn keeps_its_majority_when_drained(space: &TestNamespace) -> Result<()> {
    // Wait until the pods of former members are gone, because the PodDisruptionBudget would count
    // them too.
    wait_until("the pods of former members to go", async || {
        let pods = space.pods("demo", "broker").await?;
        ensure!(pods.len() == 3, "{:?}", pods.keys());
        Ok(())
    })
    .await?;
    let group = wait_for_full_group(space, 3).await?;
    let mut followers = with_role(&group, BrokerStatusRole::Slave).into_iter();
    let (Some(first), Some(second)) = (followers.next(), followers.next()) else {
        bail!("two should follow: {:?}", roles(&group));
    };
    block_pod_creation(space).await?;

    // Retry, because Kubernetes refuses evictions until it has updated the status of the
    // PodDisruptionBudget.
    wait_until("the first eviction", async || evict(space, &first).await).await?;
    wait_deleted(space, &first, None).await?;
    match evict(space, &second).await {
        Ok(()) => bail!("{second} was evicted while {first} was away"),
        Err(e) => expect_error_contains(&e, "violate the pod's disruption budget")?,
    }
    let expected = "2 of the 3 members of broker-0 are up and caught up, and 2 are needed: none may be stopped or drained until another is back";
    wait_until("the numbers to be told", async || {
        let message = condition(&space.get("demo").await?, "Degraded", "True")?;
        ensure!(message.contains(expected), "{message}");
        Ok(())
    })
    .await?;
    unblock_pod_creation(space, "demo-broker-0").await
}

/// Deletes the pod and its volume. Kubernetes creates an empty volume with the same name.
async fn lose_volume(space: &TestNamespace, pod: &str) -> Result<()> {
    let claims = space.api::<PersistentVolumeClaim>();
    let claim = format!("data-{pod}");
    let old = claims.get(&claim).await?.uid();
    claims.delete(&claim, &DeleteParams::default()).await?;
    let killed = kill_pod(space, pod).await?;
    // Wait for the new pod first, because the cluster's status may be stale until the new pod is
    // ready.
    space.wait_replaced(pod, &killed).await?;
    let now = claims.get(&claim).await?.uid();
    ensure!(now != old, "the volume is still the old one");
    Ok(())
}
