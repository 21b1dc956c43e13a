//! Finds out why Kubernetes does not create or start a pod: for example a quota, a policy, a
//! webhook, or a volume that cannot be created or mounted. For a StatefulSet this is only in events
//! and not in a status.

use std::collections::BTreeMap;

use futures::future;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::ListParams;
use operator_core::api::RocketCluster;
use operator_core::build::CLAIM;
use operator_core::plan::{ObservedCluster, desired_pods};
use operator_core::validate::ValidatedClusterSpec;
use operator_executor::with_existing_brokers;

use crate::controller::context::ReconcileContext;

/// Events are read only for pods that are missing for this long. Most pods exist by then.
const QUERY_AFTER_SECONDS: i64 = 5;
/// Limit of pods whose events are read. Messages do not name more pods either.
const MAX_QUERIED_PODS: usize = 5;
/// An event may be this much older than the reconcile that first missed the pod.
const EVENT_SLACK_SECONDS: i64 = 60;

/// Reason of an event about a pod: Kubernetes has lost its node.
const NODE_LOST: &str = "NodeNotReady";

/// The last warning about each pod that is missing or has not started.
pub(super) async fn latest_warnings(
    context: &ReconcileContext,
    cluster: &RocketCluster,
    validated: &ValidatedClusterSpec,
    observed: &ObservedCluster,
) -> BTreeMap<String, String> {
    let api: Api<Event> = Api::namespaced(context.client.clone(), &validated.namespace);
    let now = super::status::now().0.as_second();
    let waiting = cluster.status.iter().flat_map(|status| &status.waiting);
    // A group that is to be removed needs its pods, too.
    let wanted = desired_pods(&with_existing_brokers(validated, observed));
    let asked = waiting
        .filter(|wait| now - wait.since.0.as_second() >= QUERY_AFTER_SECONDS)
        .filter_map(|wait| {
            let wanted = wanted.iter().find(|w| w.pod == wait.r#for)?;
            let about = match observed.pod(&wanted.pod) {
                None => vec![("StatefulSet", wanted.stateful_set.clone(), "")],
                Some(pod) if pod.ip.is_none() && !pod.terminating => vec![
                    ("Pod", wanted.pod.clone(), ""),
                    (
                        "PersistentVolumeClaim",
                        format!("{CLAIM}-{}", wanted.pod),
                        "",
                    ),
                ],
                // It ran. Other warnings, such as failed probes, are part of a slow start.
                Some(pod) if !pod.ready && pod.server.is_none() && !pod.terminating => {
                    vec![("Pod", wanted.pod.clone(), NODE_LOST)]
                }
                Some(_) => return None,
            };
            let node = observed.pod(&wanted.pod).and_then(|pod| pod.node.clone());
            Some((wanted.pod.clone(), about, node, wait.since.0.as_second()))
        })
        .take(MAX_QUERIED_PODS)
        .map(|(pod, about, node, since)| {
            let api = api.clone();
            async move {
                let lists = about
                    .iter()
                    .map(|(kind, name, reason)| warnings(&api, kind, name, reason));
                let all: Vec<Event> = future::join_all(lists)
                    .await
                    .into_iter()
                    .flatten()
                    .collect();
                let message = latest_message(&pod, &all, since - EVENT_SLACK_SECONDS)?;
                let is_lost = about.iter().any(|(.., reason)| *reason == NODE_LOST);
                let message = match node.filter(|_| is_lost) {
                    Some(node) => format!("{NODE_LOST}: node {node} does not answer Kubernetes"),
                    None => message,
                };
                Some((pod, message))
            }
        });
    future::join_all(asked)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// The warnings about an object; with a `reason` only those that have it.
async fn warnings(api: &Api<Event>, kind: &str, name: &str, reason: &str) -> Vec<Event> {
    let mut about = format!("involvedObject.kind={kind},involvedObject.name={name},type=Warning");
    if !reason.is_empty() {
        about.push_str(&format!(",reason={reason}"));
    }
    match api.list(&ListParams::default().fields(&about)).await {
        Ok(found) => found.items,
        // No decision depends on the reason; the message just does not have it.
        Err(error) => {
            tracing::debug!(%error, kind, name, "events not read");
            Vec::new()
        }
    }
}

fn time(event: &Event) -> Option<Timestamp> {
    let series = event
        .series
        .as_ref()
        .and_then(|s| s.last_observed_time.as_ref());
    let last = event.last_timestamp.as_ref().map(|Time(at)| *at);
    let known = last.into_iter().chain(series.map(|time| time.0));
    let made = event.event_time.as_ref().map(|time| time.0);
    known.chain(made).max().or_else(|| {
        event
            .metadata
            .creation_timestamp
            .as_ref()
            .map(|Time(at)| *at)
    })
}

/// The newest message since the pod is missing. A message about this pod is preferred to one about
/// another pod of its StatefulSet, which stops at the first pod that it cannot create.
fn latest_message(pod: &str, events: &[Event], not_before: i64) -> Option<String> {
    let messages = events
        .iter()
        .filter_map(|event| Some((time(event)?, event.message.as_ref()?)))
        .filter(|(at, _)| at.as_second() >= not_before);
    let (_, message) = messages.max_by_key(|(at, message)| (message.contains(pod), *at))?;
    // "create Pod X in StatefulSet Y failed error: …"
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
    fn the_newest_warning_about_the_pod_counts() {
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

        // Kubernetes has not tried to create this pod yet.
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
