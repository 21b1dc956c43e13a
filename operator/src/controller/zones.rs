//! Finds out in which zones pods run.
//!
//! Newer versions of Kubernetes copy the zone label of a node to its pods. If a pod lacks the
//! label, the operator reads the pod's Node. An operator that is restricted to some namespaces
//! usually may not read Nodes, and the zone then stays unknown.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client, ResourceExt as _};
use operator_core::build::LABEL_ZONE;

/// How long the zone of a Node is cached. If the operator was not allowed to read the Node, it also
/// waits this long before it tries again.
const MAX_AGE: Duration = Duration::from_secs(600);

/// The zone of each node that was read recently.
#[derive(Default)]
pub(crate) struct NodeZoneCache(Mutex<HashMap<String, (Instant, Option<String>)>>);

impl NodeZoneCache {
    /// Adds the zone label to each of `pods` that lacks it. Only these in-memory copies are
    /// changed.
    pub(super) async fn label(&self, client: &Client, pods: &mut [Pod]) {
        for pod in pods {
            if pod.labels().contains_key(LABEL_ZONE) {
                continue;
            }
            let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
            if let Some(node) = node
                && let Some(zone) = self.zone_of(client, node).await
            {
                pod.labels_mut().insert(LABEL_ZONE.to_owned(), zone);
            }
        }
    }

    async fn zone_of(&self, client: &Client, node: String) -> Option<String> {
        let cached = self.0.lock().ok()?.get(&node).cloned();
        if let Some((_, zone)) = cached.filter(|(read_at, _)| read_at.elapsed() < MAX_AGE) {
            return zone;
        }

        let zone = match Api::<Node>::all(client.clone()).get_metadata(&node).await {
            Ok(metadata) => metadata.labels().get(LABEL_ZONE).cloned(),
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => None,
            // Do not cache other failures, so that the next call tries again. The error is only
            // logged, because none of the operator's decisions depends on the zone.
            Err(error) => {
                tracing::debug!(%error, node, "zone not read");
                return None;
            }
        };

        let mut entries = self.0.lock().ok()?;
        entries.retain(|_, (read_at, _)| read_at.elapsed() < MAX_AGE);
        entries.insert(node, (Instant::now(), zone.clone()));
        zone
    }
}
