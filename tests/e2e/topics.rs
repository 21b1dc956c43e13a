//! Scenarios in which topics and consumer groups are Kubernetes objects.

use std::collections::BTreeMap;

use admin::AdminClient;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use operator_core::api::{MetadataResourceStatus, RocketConsumerGroup, RocketTopic};
use remoting::{ClientConfig, RemotingClient};
use serde_json::{Value, json};

use crate::clients::JAVA;
use crate::kubernetes::{OPERATOR_NAMESPACE, REQUEST_TIMEOUT, TestNamespace, is_ready, wait_until};
use crate::scenarios::{NAMESRV, cluster};

pub(crate) fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": "rocketcluster.io/v1beta1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

pub(crate) fn list(items: &[Value]) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

/// Checks the condition `Ready` of the object's latest generation.
pub(crate) fn check_ready(
    generation: Option<i64>,
    status: Option<MetadataResourceStatus>,
) -> Result<()> {
    let status = status.context("no status")?;
    let ready = status.conditions.iter().find(|c| c.type_ == "Ready");
    let ready = ready.with_context(|| format!("{status:?}"))?;
    ensure!(
        status.observed_generation == generation && ready.status == "True",
        "{}: {}",
        ready.reason,
        ready.message
    );
    Ok(())
}

async fn topic_is_ready(space: &TestNamespace, name: &str) -> Result<()> {
    wait_until(&format!("RocketTopic {name}"), async || {
        let topic = space.get::<RocketTopic>(name).await?;
        check_ready(topic.metadata.generation, topic.status)
    })
    .await
}

pub(crate) fn admin() -> AdminClient {
    let client = RemotingClient::new(ClientConfig::default());
    AdminClient::new(client, "").with_timeout(REQUEST_TIMEOUT)
}

/// The address of each ready broker pod.
async fn brokers(space: &TestNamespace) -> Result<BTreeMap<String, String>> {
    let address = |pod: &Pod| Some(format!("{}:10911", pod.status.as_ref()?.pod_ip.as_ref()?));
    let pods = space.pods("demo", "broker").await?.into_iter();
    Ok(pods
        .filter(|(_, pod)| is_ready(pod))
        .filter_map(|(name, pod)| Some((name, address(&pod)?)))
        .collect())
}

/// The number of queues of a topic on each broker, as `demo-broker-0-0=3`.
async fn queues(space: &TestNamespace, topic: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for (pod, address) in brokers(space).await? {
        let config = admin().topic_config(&address, topic).await?;
        let queues = config.map_or(0, |config| config.write_queue_nums);
        found.push(format!("{pod}={queues}"));
    }
    Ok(found)
}

async fn wait_for_queues(space: &TestNamespace, topic: &str, number: i32) -> Result<()> {
    let wanted = [0, 1].map(|group| format!("demo-broker-{group}-0={number}"));
    wait_until(
        &format!("{number} queues of {topic} on both brokers"),
        async || {
            let now = queues(space, topic).await?;
            ensure!(now == wanted, "{now:?}");
            Ok(())
        },
    )
    .await
}

/// The test applies a topic, a consumer group and their cluster together. The operator must revert
/// manual changes. A change to the topic's object must also reach a broker that was down at the
/// time. The operator must leave alone any topic that has no Kubernetes object.
pub(crate) async fn topics_and_groups_are_objects(space: TestNamespace) -> Result<()> {
    let orders = |queues: i32| {
        object(
            "RocketTopic",
            "orders",
            json!({"clusterRef": {"name": "demo"}, "queues": queues}),
        )
    };
    let group = object(
        "RocketConsumerGroup",
        "billing",
        json!({"clusterRef": {"name": "demo"}, "maxRetries": 3}),
    );
    let all = list(&[orders(3), group, cluster("demo", "multi-master", json!({}))]);
    space.apply(&all).await?;
    topic_is_ready(&space, "orders").await?;
    wait_for_queues(&space, "orders", 3).await?;
    wait_until("RocketConsumerGroup billing", async || {
        let group = space.get::<RocketConsumerGroup>("billing").await?;
        check_ready(group.metadata.generation, group.status)
    })
    .await?;
    wait_until("the group on every broker", async || {
        for address in brokers(&space).await?.values() {
            let group = admin().subscription_group(address, "billing").await?;
            let retries = group.context("no group")?.retry_max_times;
            ensure!(retries == 3, "{retries} retries");
        }
        Ok(())
    })
    .await?;
    let clients = space.clients(None).await?;
    clients.exchange_java(JAVA[1], NAMESRV, "orders").await?;

    let before = brokers(&space).await?;
    let first = before.get("demo-broker-0-0").context("no broker")?;
    let unmanaged = protocol::body::TopicConfig::new("unmanaged", 5, 6);
    admin().create_topic(first, &unmanaged).await?;
    admin().delete_topic_in_broker(first, "orders").await?;
    wait_for_queues(&space, "orders", 3).await?;

    let pods = space.pods("demo", "broker").await?;
    let old = pods["demo-broker-1-0"].uid().unwrap_or_default();
    space
        .api::<Pod>()
        .delete("demo-broker-1-0", &DeleteParams::default())
        .await?;
    space.apply(&orders(6)).await?;
    space.wait_replaced("demo-broker-1-0", &old).await?;
    wait_for_queues(&space, "orders", 6).await?;
    let unmanaged = queues(&space, "unmanaged").await?;
    ensure!(
        unmanaged == ["demo-broker-0-0=5", "demo-broker-1-0=0"],
        "{unmanaged:?}"
    );

    let twin = object(
        "RocketTopic",
        "twin",
        json!({"clusterRef": {"name": "demo"}, "topic": "orders"}),
    );
    space.apply(&twin).await?;
    wait_until("the younger object to be refused", async || {
        let topic = space.get::<RocketTopic>("twin").await?;
        let conditions = topic.status.context("no status")?.conditions;
        let stalled = conditions.iter().find(|c| c.type_ == "Stalled");
        let said = &stalled.context("not stalled")?.message;
        ensure!(said.contains("belongs to RocketTopic orders"), "{said}");
        Ok(())
    })
    .await?;
    space
        .expect_rejected(
            &object(
                "RocketTopic",
                "orders",
                json!({"clusterRef": {"name": "other"}}),
            ),
            "spec.clusterRef cannot be changed",
        )
        .await
}

/// While no operator is running, the test deletes a topic's Kubernetes object and a whole
/// namespace. Nothing blocks these deletions. Once the operator is back, it deletes the topic from
/// the brokers.
pub(crate) async fn objects_are_deleted_without_an_operator(space: TestNamespace) -> Result<()> {
    let topic = |name: &str, when: &str| {
        object(
            "RocketTopic",
            name,
            json!({"clusterRef": {"name": "demo"}, "queues": 1, "whenDeleted": when}),
        )
    };
    let all = list(&[
        cluster("demo", "multi-master", json!({})),
        topic("gone", "Delete"),
        topic("kept", "Retain"),
    ]);
    space.apply(&all).await?;
    topic_is_ready(&space, "gone").await?;
    topic_is_ready(&space, "kept").await?;
    let other = space
        .world
        .namespace("objects_are_deleted_without_an_operator_too")
        .await?;
    other
        .apply(&list(&[
            cluster("demo", "single-master", json!({})),
            topic("gone", "Delete"),
        ]))
        .await?;
    topic_is_ready(&other, "gone").await?;

    let deployments = Api::<Deployment>::namespaced(space.world.client.clone(), OPERATOR_NAMESPACE);
    let operator = deployments.list(&ListParams::default()).await?.items;
    let operator = operator.first().context("no Deployment")?.name_any();
    let scale = async |replicas: i32| {
        let patch = Patch::Merge(json!({"spec": {"replicas": replicas}}));
        deployments
            .patch(&operator, &PatchParams::default(), &patch)
            .await
    };
    scale(0).await?;
    let away = async {
        let operators = Api::<Pod>::namespaced(space.world.client.clone(), OPERATOR_NAMESPACE);
        let ours = ListParams::default().labels("app.kubernetes.io/name=rocketcluster-operator");
        wait_until("no operator to run", async || {
            let left = operators.list(&ours).await?.items.len();
            ensure!(left == 0, "{left} pods are left");
            Ok(())
        })
        .await?;
        space
            .kubectl(&["delete", "rockettopic", "gone", "kept", "--timeout=60s"])
            .await?;
        let namespaces = Api::<Namespace>::all(space.world.client.clone());
        namespaces
            .delete(&other.name, &DeleteParams::default())
            .await?;
        wait_until("the namespace to be gone", async || {
            let left = namespaces.get_opt(&other.name).await?;
            ensure!(left.is_none(), "{:?}", left.and_then(|n| n.status));
            Ok(())
        })
        .await
    }
    .await;
    // Start the operator again even after a failure, because other scenarios need it.
    scale(1).await?;
    away?;
    wait_for_queues(&space, "gone", 0).await?;
    wait_for_queues(&space, "kept", 1).await
}
