//! Finds out why Kubernetes does not create or start a pod: for example because of a quota, a
//! policy, a webhook, or a volume that cannot be provisioned or mounted. For a StatefulSet, these
//! reasons appear only in events, not in a status.

use std::collections::BTreeMap;

use futures::future;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::ListParams;
use operator_core::api::RocketCluster;
use operator_core::build::CLAIM;
use operator_core::plan::{DesiredPod, ObservedCluster, desired_pods};
use operator_core::validate::ValidatedClusterSpec;
use operator_executor::with_existing_brokers;

use crate::controller::context::ReconcileContext;

/// How long the cluster must have waited for a pod before the operator reads the events about that
/// pod. Most pods are created within this time, and need no such request.
const QUERY_AFTER_SECONDS: i64 = 5;
/// The maximum number of pods whose events are read. A status message names at most this many pods,
/// so reading more would be useless.
const MAX_QUERIED_PODS: usize = 5;
/// How many seconds before the start of the wait for a pod an event may have occurred, and still
/// explain that wait. The wait starts only when a reconcile notices the problem, so Kubernetes may
/// have reported the cause earlier.
const EVENT_SLACK_SECONDS: i64 = 60;

/// The event reason with which Kubernetes reports that it has lost contact with a pod's node.
const NODE_LOST: &str = "NodeNotReady";

/// An object whose warnings may explain why a pod does not run.
struct WarningSource {
    kind: &'static str,
    name: String,
    /// If set, only warnings with this reason are relevant.
    reason: Option<&'static str>,
}

/// A pod that the cluster is waiting for, and where to look for the cause.
struct PodQuery {
    pod: String,
    node: Option<String>,
    sources: Vec<WarningSource>,
    /// When the wait began, in seconds since the Unix epoch.
    waiting_since: i64,
}

/// Returns the latest Kubernetes warning event for each pod in trouble, keyed by pod name. A pod is
/// in trouble if it is missing, has not started, or is on a lost node. At most [`MAX_QUERIED_PODS`]
/// pods are looked up.
pub(super) async fn latest_warnings(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeMap<String, String> {
    let api: Api<Event> = Api::namespaced(context.client.clone(), &validated.namespace);
    let now_seconds = super::status::now().0.as_second();
    // Include the broker groups that are being removed, because their pods have to run until the
    // removal is complete.
    let pods = desired_pods(&with_existing_brokers(validated, observed));

    // `status.waiting` lists what the cluster waits for, and since when. Query the events of each
    // pod for which the cluster has waited at least `QUERY_AFTER_SECONDS`. Skip a pod if events
    // cannot explain its state.
    let queries: Vec<PodQuery> = cluster
        .status
        .iter()
        .flat_map(|status| &status.waiting)
        .filter(|wait| now_seconds - wait.since.0.as_second() >= QUERY_AFTER_SECONDS)
        .filter_map(|wait| {
            let desired = pods.iter().find(|desired| desired.pod == wait.r#for)?;
            pod_query(desired, observed, wait.since.0.as_second())
        })
        .take(MAX_QUERIED_PODS)
        .collect();

    let lookups = queries.into_iter().map(|query| latest_warning(&api, query));
    future::join_all(lookups)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Builds the query for a pod that the cluster has been waiting for since `waiting_since`, in
/// seconds since the Unix epoch. Returns `None` if events cannot explain the pod's state.
fn pod_query(
    desired: &DesiredPod,
    observed: &ObservedCluster,
    waiting_since: i64,
) -> Option<PodQuery> {
    Some(PodQuery {
        pod: desired.pod.clone(),
        node: observed.pod(&desired.pod).and_then(|pod| pod.node.clone()),
        sources: warning_sources(desired, observed)?,
        waiting_since,
    })
}

/// Returns the objects whose warnings may explain the state of a pod, or `None` if events cannot
/// explain it.
fn warning_sources(desired: &DesiredPod, observed: &ObservedCluster) -> Option<Vec<WarningSource>> {
    let source = |kind, name, reason| WarningSource { kind, name, reason };
    match observed.pod(&desired.pod) {
        None => Some(vec![source(
            "StatefulSet",
            desired.stateful_set.clone(),
            None,
        )]),
        Some(pod) if pod.terminating => None,
        Some(pod) if pod.ip.is_none() => {
            let claim = format!("{CLAIM}-{}", desired.pod);
            Some(vec![
                source("Pod", desired.pod.clone(), None),
                source("PersistentVolumeClaim", claim, None),
            ])
        }
        // The pod has started, but its server does not respond. Look only for the warning that the
        // pod's node is lost. Other warnings, such as failed probes, are normal during a slow
        // start.
        Some(pod) if !pod.ready && pod.server.is_none() => {
            Some(vec![source("Pod", desired.pod.clone(), Some(NODE_LOST))])
        }
        Some(_) => None,
    }
}

/// Returns the pod's name and the latest warning about it, if there is one.
async fn latest_warning(api: &Api<Event>, query: PodQuery) -> Option<(String, String)> {
    let lists = query.sources.iter().map(|source| warnings(api, source));
    let events: Vec<Event> = future::join_all(lists)
        .await
        .into_iter()
        .flatten()
        .collect();
    let latest = latest_message(
        &query.pod,
        &events,
        query.waiting_since - EVENT_SLACK_SECONDS,
    )?;

    let is_node_lost = query
        .sources
        .iter()
        .any(|source| source.reason == Some(NODE_LOST));
    let message = match query.node {
        Some(node) if is_node_lost => {
            format!("{NODE_LOST}: node {node} does not answer Kubernetes")
        }
        _ => latest,
    };
    Some((query.pod, message))
}

/// Lists the relevant warnings about an object.
async fn warnings(api: &Api<Event>, source: &WarningSource) -> Vec<Event> {
    let kind = source.kind;
    let name = source.name.as_str();
    let mut selector =
        format!("involvedObject.kind={kind},involvedObject.name={name},type=Warning");
    if let Some(reason) = source.reason {
        selector.push_str(&format!(",reason={reason}"));
    }

    match api.list(&ListParams::default().fields(&selector)).await {
        Ok(list) => list.items,
        // Ignore the error, because no decision depends on the events. The status message then just
        // lacks the cause.
        Err(error) => {
            tracing::debug!(%error, kind, name, "events not read");
            Vec::new()
        }
    }
}

/// When an event last occurred: the latest of its timestamps, or else its creation time.
fn time(event: &Event) -> Option<Timestamp> {
    let series_time = event
        .series
        .as_ref()
        .and_then(|series| series.last_observed_time.as_ref())
        .map(|time| time.0);
    let last_time = event.last_timestamp.as_ref().map(|Time(time)| *time);
    let event_time = event.event_time.as_ref().map(|time| time.0);
    let creation_time = event
        .metadata
        .creation_timestamp
        .as_ref()
        .map(|Time(time)| *time);

    [last_time, series_time, event_time]
        .into_iter()
        .flatten()
        .max()
        .or(creation_time)
}

/// Returns the newest event message that names `pod`, ignoring events older than `not_before`.
///
/// If no message names `pod`, returns the newest of the other messages. A StatefulSet stops at the
/// first pod that it cannot create, so the failure of another pod can also explain why `pod` is
/// missing.
fn latest_message(pod: &str, events: &[Event], not_before: i64) -> Option<String> {
    let messages = events
        .iter()
        .filter_map(|event| Some((time(event)?, event.message.as_ref()?)))
        .filter(|(at, _)| at.as_second() >= not_before);
    let (_, message) = messages.max_by_key(|(at, message)| (message.contains(pod), *at))?;

    // Strip the prefix of "create Pod X in StatefulSet Y failed error: …".
    let reason = message.split_once(" failed error: ");
    Some(
        reason
            .map_or(message.as_str(), |(_, reason)| reason)
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_newest_warning_about_the_pod_is_reported() {
        let event = |kind: &str, at: &str, message: &str| -> Event {
            serde_json::from_value(json!({"metadata": {}, "involvedObject": {"kind": kind},
                "lastTimestamp": format!("2026-01-01T00:{at}:00Z"), "message": message}))
            .unwrap()
        };
        let events = [
            event(
                "StatefulSet",
                "10",
                "create Pod demo-broker-0-1 in StatefulSet demo-broker-0 failed error: pods \"demo-broker-0-1\" is forbidden: exceeded quota: few",
            ),
            event(
                "StatefulSet",
                "12",
                "create Pod demo-broker-0-0 in StatefulSet demo-broker-0 failed error: no PriorityClass with name urgent was found",
            ),
            event(
                "StatefulSet",
                "11",
                "create Pod demo-broker-0-0 in StatefulSet demo-broker-0 failed error: old",
            ),
        ];

        let begin: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let begin = begin.as_second();
        assert_eq!(
            latest_message("demo-broker-0-0", &events, begin).as_deref(),
            Some("no PriorityClass with name urgent was found")
        );
        assert_eq!(
            latest_message("demo-broker-0-1", &events, begin).as_deref(),
            Some("pods \"demo-broker-0-1\" is forbidden: exceeded quota: few")
        );

        // Kubernetes has not tried to create this pod yet, so the failure of another pod of the
        // StatefulSet is reported.
        assert_eq!(
            latest_message("demo-broker-0-2", &events, begin).as_deref(),
            Some("no PriorityClass with name urgent was found")
        );
        assert_eq!(
            latest_message("demo-broker-0-0", &events, begin + 3_600),
            None
        );

        let own = event("Pod", "10", "MountVolume.SetUp failed for volume \"x\"");
        assert!(
            latest_message("demo-broker-0-0", &[own], begin)
                .unwrap()
                .starts_with("MountVolume")
        );
    }
}
