//! Lets broker groups go when a file asks for fewer of them, with the decisions of the operator
//! ([`plan`]): their topics are created on the groups that stay, they take no new messages, and
//! they go when consumers have read the rest.
//!
//! Everything is decided from what the brokers report, so the command may be stopped at any time
//! and goes on when it is called again. Until the groups are gone, a file with the old number opens
//! them again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::AdminClient;
use anyhow::{Result, bail};
use k8s_openapi::api::apps::v1::StatefulSet;
use operator_core::api::ScaleInStep;
use operator_core::build::{ANNOTATION_CLOSED, PERM_READ_ONLY, PERMISSION, names};
use operator_core::plan::scaling::{BrokerBacklog, BrokerInventory, ScaleInProgress, TopicSummary};
use operator_core::plan::{ObservedCluster, ObservedPod, ReconcilePlan, ServerReport, plan};
use operator_core::status::{SCALE_IN_REMEDY, removal};
use operator_core::validate::{GroupCloseReason, ValidatedCluster};
use protocol::constants::ORDER_TOPIC_CONFIG;

use super::roles::admin;
use crate::manifest::ClusterManifest;
use crate::state::{LocalClusterState, PodPhase};

/// Pause between two looks at the brokers.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a master reports.
#[derive(Clone, Debug, Default)]
struct MasterReport {
    permission: Option<String>,
    inventory: Option<Arc<BrokerInventory>>,
    unread: Option<BrokerBacklog>,
}

/// Waits until all groups that `wanted` does not have may go. `tell` gets each new reason for
/// waiting.
pub(super) async fn drain(
    wanted: &ValidatedCluster,
    running: &ClusterManifest,
    state: &LocalClusterState,
    limit: Option<Duration>,
    mut tell: impl FnMut(&str),
) -> Result<()> {
    let admin = admin(&state.name_servers.join(";"));
    let mut cluster = wanted.clone();
    // Both have no effect on this computer.
    (cluster.paused, cluster.hibernated) = (false, false);
    let mut sets = running.objects.stateful_sets.clone();
    let (begun, mut last) = (Instant::now(), String::new());
    loop {
        let told = query_masters(&admin, wanted, state).await;
        let lists = admin.kv_list_of(first(&state.name_servers), ORDER_TOPIC_CONFIG);
        let lists = lists.await.unwrap_or_default();
        let next = plan(&cluster, &observed(&cluster, &sets, state, &told, lists));
        let done = execute(&admin, &next, state).await;
        let Some(leaving) = &next.scaling.scale_in else {
            return done;
        };
        if leaving.step == ScaleInStep::Removing {
            let stays = next.cluster.broker.groups;
            sets.retain(|set| group_of(set).is_none_or(|group| group < stays));
            continue;
        }
        let why = match done {
            Ok(()) => removal(leaving),
            Err(error) => format!("{}: {error:#}", removal(leaving)),
        };
        if is_stuck(leaving) {
            bail!("{why}: {SCALE_IN_REMEDY}");
        }
        if why != last {
            tell(&why);
            last = why;
        } else if limit.is_some_and(|limit| begun.elapsed() >= limit) {
            bail!("{why}. Call this again to go on, or apply the old file to keep the group");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn first(name_servers: &[String]) -> &str {
    name_servers.first().map_or("", String::as_str)
}

fn is_stuck(leaving: &ScaleInProgress) -> bool {
    leaving.left.as_ref().is_some_and(BrokerBacklog::is_stuck)
}

fn group_of(set: &StatefulSet) -> Option<i32> {
    let name = set.metadata.name.as_deref()?;
    names::group_of(&format!("{name}-0"))
}

/// Asks all masters, by address. A master that does not answer is missing.
async fn query_masters(
    admin: &AdminClient,
    wanted: &ValidatedCluster,
    state: &LocalClusterState,
) -> BTreeMap<String, MasterReport> {
    let masters = admin.masters(None).await.unwrap_or_default();
    let mut all = BTreeMap::new();
    for address in masters.into_values() {
        let pod = state.pods.iter().find(|pod| pod.address == address);
        let Some(group) = pod.and_then(|pod| names::group_of(&pod.name)) else {
            continue;
        };
        let Ok(config) = admin.broker_config(&address).await else {
            continue;
        };
        let leaves = group >= wanted.broker.groups;
        let unread = if leaves {
            admin.unread_messages(&address).await.ok()
        } else {
            None
        };
        let told = MasterReport {
            permission: config.values.get(PERMISSION).cloned(),
            inventory: inventory(admin, &address).await.map(Arc::new),
            unread: unread.and_then(|response| BrokerBacklog::read(&response)),
        };
        all.insert(address, told);
    }
    all
}

async fn inventory(admin: &AdminClient, broker: &str) -> Option<BrokerInventory> {
    let topics = admin.user_topics(broker, None).await.ok()??;
    let groups = admin.subscription_groups(broker).await.ok()?;
    let topics = topics.topic_config_table.into_iter().map(|(name, config)| {
        let topic = TopicSummary::new(config.writable_queues(), config.order, &config.attributes);
        (name, topic)
    });
    Some(BrokerInventory {
        topics: topics.collect(),
        consumer_groups: groups.subscription_group_table.into_keys().collect(),
    })
}

/// The cluster as the operator would observe it.
fn observed(
    wanted: &ValidatedCluster,
    sets: &[StatefulSet],
    state: &LocalClusterState,
    told: &BTreeMap<String, MasterReport>,
    order_topics: BTreeMap<String, String>,
) -> ObservedCluster {
    let mut observed = ObservedCluster {
        stateful_sets: sets.to_vec(),
        ..ObservedCluster::default()
    };
    for pod in &state.pods {
        let group = names::group_of(&pod.name);
        let set = group.map(|group| names::broker_group(&wanted.name, group));
        let there = sets.iter().any(|has| has.metadata.name == set);
        if group.is_some() && !there {
            continue;
        }
        let told = told.get(&pod.address);
        let mut server = told.map(|told| ServerReport {
            inventory: told.inventory.clone(),
            unread: told.unread.clone(),
            values: told
                .permission
                .iter()
                .map(|now| (PERMISSION.to_owned(), now.clone()))
                .collect(),
            ..ServerReport::default()
        });
        if group.is_none() {
            server = Some(ServerReport {
                order_topics: order_topics.clone(),
                ..ServerReport::default()
            });
        }
        let is_closed = told.is_some_and(|told| told.permission.as_deref() == Some(PERM_READ_ONLY));
        if let Some(set) = set.filter(|_| is_closed) {
            // The operator notes both in its objects.
            let mut all = observed.stateful_sets.iter_mut();
            if let Some(set) = all.find(|has| has.metadata.name.as_ref() == Some(&set)) {
                let notes = set.metadata.annotations.get_or_insert_default();
                let leaving = GroupCloseReason::Leaving.as_str().to_owned();
                notes.insert(ANNOTATION_CLOSED.to_owned(), leaving);
            }
            let keys = BTreeSet::from([PERMISSION.to_owned()]);
            observed.dynamic_keys.insert(set, keys);
        }
        observed.pods.push(ObservedPod {
            name: pod.name.clone(),
            ready: pod.phase == PodPhase::Ready,
            server,
            ..ObservedPod::default()
        });
    }
    observed
}

/// Copies topics, corrects the lists of order topics, and closes or opens groups.
async fn execute(
    admin: &AdminClient,
    next: &ReconcilePlan,
    state: &LocalClusterState,
) -> Result<()> {
    let address = |name: &str| {
        let pod = state.pods.iter().find(|pod| pod.name == name);
        pod.map_or("", |pod| pod.address.as_str())
    };
    for copy in &next.scaling.copies {
        let (from, to) = (address(&copy.from), address(&copy.to));
        admin.copy_topics(from, to, &copy.topics).await?;
        let groups = &copy.consumer_groups;
        admin.copy_subscription_groups(from, to, groups).await?;
    }
    for (topic, list) in &next.scaling.orders {
        admin.put_kv(ORDER_TOPIC_CONFIG, topic, list).await?;
    }
    for broker in &next.configure {
        let changes = &broker.changes;
        admin
            .update_broker_config(address(&broker.pod), changes)
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use operator_core::plan::scaling::QUIET_MS;

    use super::*;
    use crate::manifest;
    use crate::state::secrets::ClusterAccess;
    use crate::state::{ClusterPhase, PodState};

    fn cluster(groups: i32) -> ClusterManifest {
        let text = format!(
            "apiVersion: rocketcluster.io/v1alpha1\nkind: RocketCluster\nmetadata: {{name: demo}}\nspec: {{mode: multi-master, broker: {{groups: {groups}}}}}\n"
        );
        manifest::parse(&text, None).unwrap()
    }

    fn state(groups: i32) -> LocalClusterState {
        let pod = |group: i32| PodState {
            name: format!("demo-broker-{group}-0"),
            program: "mqbroker".to_owned(),
            duty: None,
            address: format!("127.0.0.1:{group}"),
            grpc: None,
            phase: PodPhase::Ready,
            live: true,
            message: String::new(),
            pid: None,
            restarts: 0,
            revision: 1,
            since: 0,
            ready_after_ms: None,
            log: PathBuf::new(),
        };
        LocalClusterState {
            namespace: "default".to_owned(),
            name: "demo".to_owned(),
            supervisor: 1,
            phase: ClusterPhase::Running,
            revision: 1,
            problem: String::new(),
            name_servers: Vec::new(),
            access: ClusterAccess::default(),
            data: PathBuf::new(),
            pods: (0..groups).map(pod).collect(),
        }
    }

    #[test]
    fn a_group_is_closed_emptied_and_gone_or_opened_again() {
        let (three, two, state) = (cluster(3), cluster(2), state(3));
        let mut told: BTreeMap<String, MasterReport> = state
            .pods
            .iter()
            .map(|pod| {
                let told = MasterReport {
                    permission: Some("6".to_owned()),
                    inventory: Some(Arc::default()),
                    unread: Some(BrokerBacklog::default()),
                };
                (pod.address.clone(), told)
            })
            .collect();
        let next = |wanted: &ClusterManifest, told: &BTreeMap<String, MasterReport>| {
            let sets = &three.objects.stateful_sets;
            let observed = observed(&wanted.cluster, sets, &state, told, BTreeMap::new());
            let plan = plan(&wanted.cluster, &observed);
            let permissions: Vec<String> = plan
                .configure
                .iter()
                .map(|one| format!("{} {:?}", one.pod, one.changes))
                .collect();
            let step = plan.scaling.scale_in.map(|leaving| leaving.step);
            (step, plan.cluster.broker.groups, permissions)
        };
        let permission = |now: &str| format!("demo-broker-2-0 {{\"brokerPermission\": \"{now}\"}}");
        let closes = (Some(ScaleInStep::Draining), 3, vec![permission("4")]);
        assert_eq!(next(&two, &told), closes);
        let last = told.get_mut("127.0.0.1:2").unwrap();
        last.permission = Some("4".to_owned());
        assert_eq!(next(&two, &told), (Some(ScaleInStep::Draining), 3, vec![]));
        assert_eq!(next(&three, &told), (None, 3, vec![permission("6")]));
        let last = told.get_mut("127.0.0.1:2").unwrap();
        last.unread.as_mut().unwrap().quiet_ms = QUIET_MS;
        assert_eq!(next(&two, &told), (Some(ScaleInStep::Removing), 2, vec![]));
    }
}
