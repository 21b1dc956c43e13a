//! Detects elections that happen between two reconciles. After an election, the former master's
//! Service is immediately *lent* to the new master: it is changed to select the new master's pod
//! ([`operator_core::plan::lending`]). The change to the Service triggers a reconcile, which
//! decides whether the Service stays lent.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join_all, select_all};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use operator_core::build::{BROKER_PORT, LABEL_POD_NAME};
use operator_core::plan::ReconcilePlan;
use operator_core::plan::lending::{ElectionWatch, election_watches};
use operator_core::ports::host_port;
use operator_executor::ClusterAdmin;
use serde_json::json;
use tokio::task::JoinHandle;

use super::RESYNC_INTERVAL;
use super::snapshot::ClusterSnapshot;

/// How often each slave is asked whether it has been elected master.
///
/// After a master fails silently, its clients time out after 3 s and reconnect to its Service. By
/// then, that Service should point to the new master. The election alone takes more than 2 s, so
/// the operator has less than a second to notice the result.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum lifetime of an election watch. Normally the next reconcile replaces the watch
/// sooner, but no reconcile does so if the cluster was deleted or is invalid.
const MAX_WATCH_TIME: Duration = RESYNC_INTERVAL.saturating_mul(2);

/// The watch tasks, by the namespace and name of their cluster.
type ElectionWatchTasks = HashMap<(String, String), JoinHandle<()>>;

/// Runs a watch task for each cluster with elected masters. The mutex holds `None` while this
/// operator is not the leader.
#[derive(Default)]
pub(crate) struct ElectionWatcher(Mutex<Option<ElectionWatchTasks>>);

impl ElectionWatcher {
    pub(super) fn start(&self) {
        if let Ok(mut tasks) = self.0.lock() {
            tasks.get_or_insert_default();
        }
    }

    pub(super) fn stop(&self) {
        if let Some(tasks) = self.0.lock().ok().and_then(|mut tasks| tasks.take()) {
            tasks.values().for_each(JoinHandle::abort);
        }
    }

    /// Replaces the watch of a cluster.
    pub(super) fn replace_watch(
        &self,
        client: &Client,
        plan: &ReconcilePlan,
        snapshot: &ClusterSnapshot,
    ) {
        let Ok(mut tasks) = self.0.lock() else { return };
        let Some(tasks) = tasks.as_mut() else { return };

        let cluster = &plan.cluster;
        let key = (cluster.namespace.clone(), cluster.name.clone());
        if let Some(old_task) = tasks.remove(&key) {
            old_task.abort();
        }

        let watches = election_watches(plan, &snapshot.observed);
        if watches.is_empty() || cluster.paused || plan.is_on_hold {
            return;
        }

        tasks.retain(|_, task| !task.is_finished());
        let api = Api::namespaced(client.clone(), &cluster.namespace);
        let servers = Arc::clone(&snapshot.servers);
        let task = tokio::spawn(async move {
            let group_watches = watches.iter().map(|group| watch(&api, &*servers, group));
            let _ = tokio::time::timeout(MAX_WATCH_TIME, join_all(group_watches)).await;
        });
        tasks.insert(key, task);
    }
}

/// Waits until one of the group's candidates is elected, and then points the Services at the new
/// master.
async fn watch(api: &Api<Service>, servers: &dyn ClusterAdmin, group: &ElectionWatch) {
    // Poll each candidate independently. Requests to a candidate on a failed node time out, and
    // they must not delay the polls of the other candidates.
    let polls = group.candidates.iter().map(|candidate| {
        let address = host_port(&candidate.ip, BROKER_PORT);
        async move {
            while !servers.is_elected(&address, &candidate.identity).await {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            &candidate.pod
        }
        .boxed()
    });
    let (master, ..) = select_all(polls).await;

    let patch = Patch::Merge(json!({"spec": {"selector": {LABEL_POD_NAME: master}}}));
    for service in &group.services {
        match api.patch(service, &PatchParams::default(), &patch).await {
            Ok(_) => tracing::info!(service, master, "pointed the Service at the new master"),
            Err(error) => {
                tracing::warn!(service, %error, "cannot point the Service at the new master before the next reconcile")
            }
        }
    }
}
