//! The baseline: how long Kubernetes needs to start a cluster's objects when they are created
//! directly, without an operator.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::pin::pin;
use std::time::Instant;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::serde::Serialize;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{Api, ListParams, PostParams};
use kube::core::NamespaceResourceScope;
use kube::runtime::watcher::{self, Event};
use kube::{Client, Resource, ResourceExt as _};
use operator_core::build::LABEL_CLUSTER;
use serde_json::{Value, json};

use crate::measurements::{CONCURRENCY, NAMESPACE, TIMEOUT};

/// Creates `copies` copies of all objects of the cluster `model`. Returns the number of seconds
/// until all pods of the copies are ready.
pub(crate) async fn create(client: &Client, model: &str, copies: usize) -> Result<f64> {
    let accounts = &objects::<ServiceAccount>(client, model).await?;
    let maps = &objects::<ConfigMap>(client, model).await?;
    let services = &objects::<Service>(client, model).await?;
    let budgets = &objects::<PodDisruptionBudget>(client, model).await?;
    let policies = &objects::<NetworkPolicy>(client, model).await?;
    let sets = &objects::<StatefulSet>(client, model).await?;
    let begun = Instant::now();
    let names: Vec<String> = (0..copies).map(|n| format!("bare{n}")).collect();

    let all = stream::iter(&names).map(|name| async move {
        copy::<ServiceAccount>(client, accounts, model, name).await?;
        copy::<ConfigMap>(client, maps, model, name).await?;
        copy::<Service>(client, services, model, name).await?;
        copy::<PodDisruptionBudget>(client, budgets, model, name).await?;
        copy::<NetworkPolicy>(client, policies, model, name).await?;
        copy::<StatefulSet>(client, sets, model, name).await
    });
    all.buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await?;
    let mut missing: BTreeSet<String> = names
        .iter()
        .flat_map(|name| [format!("{name}-namesrv-0"), format!("{name}-broker-0-0")])
        .collect();
    let pods: Api<Pod> = Api::namespaced(client.clone(), NAMESPACE);
    let mut events = pin!(watcher::watcher(pods, watcher::Config::default()));

    while !missing.is_empty() {
        let next = tokio::time::timeout(TIMEOUT, events.try_next()).await;
        let next = next.with_context(|| format!("{} pods are not ready", missing.len()))?;
        if let Some(Event::Apply(pod) | Event::InitApply(pod)) = next?
            && is_ready(&pod)
        {
            missing.remove(&pod.name_any());
        }
    }

    Ok(begun.elapsed().as_secs_f64())
}

fn is_ready(pod: &Pod) -> bool {
    pod.status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
        .filter(|c| c.type_ == "Ready")
        .any(|condition| condition.status == "True")
}

/// Returns the objects of one kind that belong to the cluster `model`, without the fields that
/// Kubernetes has added to them.
async fn objects<K>(client: &Client, model: &str) -> Result<Vec<Value>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(client.clone(), NAMESPACE);
    let own = ListParams::default().labels(&format!("{LABEL_CLUSTER}={model}"));
    let mut objects = Vec::new();
    for object in api.list(&own).await? {
        let mut object = serde_json::to_value(object)?;
        let old = object["metadata"].take();
        object["metadata"] = json!({
            "name": old["name"], "labels": old["labels"], "annotations": old["annotations"],
        });
        if let Some(fields) = object.as_object_mut() {
            fields.remove("status");
        }
        if let Some(spec) = object["spec"].as_object_mut() {
            // Remove the assigned cluster IP, but keep `clusterIP: None` on a headless Service.
            if spec.get("clusterIP").is_some_and(|ip| ip != "None") {
                spec.remove("clusterIP");
                spec.remove("clusterIPs");
            }
        }
        objects.push(object);
    }

    Ok(objects)
}

async fn copy<K>(client: &Client, objects: &[Value], model: &str, name: &str) -> Result<()>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned,
{
    let api: Api<K> = Api::namespaced(client.clone(), NAMESPACE);
    let params = PostParams::default();
    for object in objects {
        let text = object.to_string().replace(model, name);
        let made = api.create(&params, &serde_json::from_str(&text)?).await;
        made.with_context(|| format!("{} of {name}", K::kind(&())))?;
    }
    Ok(())
}
