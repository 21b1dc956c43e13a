//! Notices elections between two reconciles, and lends the former master's Service at once
//! ([`operator_core::plan::lending`]). The changed Service causes the reconcile that decides
//! whether it stays lent.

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

/// Interval in which each slave is asked. A client whose send has timed out connects again after
/// 3 s, and an election after a silent failure takes more than 2 s.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A watch that no reconcile replaces ends after this time: its cluster was deleted or is invalid.
const MAX_WATCH_TIME: Duration = RESYNC_INTERVAL.saturating_mul(2);

/// By namespace and name of the cluster.
type ElectionWatchTasks = HashMap<(String, String), JoinHandle<()>>;

/// A task for each cluster with elected masters; `None` while this operator does not lead.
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
    pub(super) fn renew(&self, client: &Client, plan: &ReconcilePlan, seen: &ClusterSnapshot) {
        let Ok(mut tasks) = self.0.lock() else { return };
        let Some(tasks) = tasks.as_mut() else { return };
        let cluster = &plan.cluster;
        let key = (cluster.namespace.clone(), cluster.name.clone());
        if let Some(old) = tasks.remove(&key) {
            old.abort();
        }
        let watches = election_watches(plan, &seen.observed);
        if watches.is_empty() || cluster.paused || plan.held {
            return;
        }
        tasks.retain(|_, task| !task.is_finished());
        let api = Api::namespaced(client.clone(), &cluster.namespace);
        let servers = Arc::clone(&seen.servers);
        let task = tokio::spawn(async move {
            let each = watches.iter().map(|group| watch(&api, &*servers, group));
            let _ = tokio::time::timeout(MAX_WATCH_TIME, join_all(each)).await;
        });
        tasks.insert(key, task);
    }
}

async fn watch(api: &Api<Service>, servers: &dyn ClusterAdmin, group: &ElectionWatch) {
    // Each on its own, because one of them may be on the lost machine.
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
