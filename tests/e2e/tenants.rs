//! Tests of topics and users that are declared outside the namespace of their cluster.

use anyhow::{Result, ensure};
use operator_core::api::{RocketTopic, RocketUser};
use serde_json::{Value, json};

use crate::clients::JAVA;
use crate::kubernetes::{TestNamespace, wait_until};
use crate::scenarios::{NAMESRV, cluster};
use crate::security::client_options;
use crate::topics::{check_ready, list, object};

/// The scenario name that is used to create and label the tenant's namespace.
const TENANT: &str = "tenant_of_a_cluster";

/// A tenant supplies its own password, and can use its own topic but no other. When the tenant's
/// access to the cluster is revoked, its user is deleted.
pub(crate) async fn a_tenant_keeps_to_its_prefix(space: TestNamespace) -> Result<()> {
    let tenant = space.world.namespace(TENANT).await?;
    let result = use_cluster(&space, &tenant).await;
    space.world.delete_namespaces(TENANT).await;
    result
}

/// A topic stays in the brokers when the namespace of its `RocketTopic` is deleted, unless the
/// `RocketTopic` asks for the topic to be deleted.
pub(crate) async fn a_deleted_namespace_leaves_its_messages(space: TestNamespace) -> Result<()> {
    const MESSAGES: u32 = 20;
    let tenant = space.world.namespace("tenant_that_leaves").await?;
    let mut demo = cluster("demo", "single-master", json!({}));
    demo["spec"]["tenants"] = json!([{"namespace": tenant.name, "prefix": "c-"}]);
    space.apply(&demo).await?;
    let clients = space.clients(None).await?;
    let spec = json!({"clusterRef": {"name": "demo", "namespace": space.name}});
    tenant.apply(&object("RocketTopic", "c-kept", spec)).await?;
    wait_until("the topic", async || {
        let topic = tenant.get::<RocketTopic>("c-kept").await?;
        check_ready(topic.metadata.generation, topic.status)
    })
    .await?;
    clients.produce(NAMESRV, "c-kept", MESSAGES).await?;
    space
        .kubectl(&["delete", "namespace", &tenant.name, "--timeout=15m"])
        .await?;
    clients.consume(NAMESRV, "c-kept", MESSAGES).await.map(drop)
}

async fn use_cluster(space: &TestNamespace, tenant: &TestNamespace) -> Result<()> {
    let declare = |kind: &str, name: &str, mut spec: Value| {
        spec["clusterRef"] = json!({"name": "demo", "namespace": space.name});
        object(kind, name, spec)
    };
    let mut demo = cluster("demo", "single-master", json!({}));
    demo["spec"]["security"] = json!({"authentication": {}, "tls": {}});
    // The prefix is `c-`, because the test's clients use consumer group names that begin with `c-`.
    demo["spec"]["tenants"] = json!([{"namespace": tenant.name, "prefix": "c-"}]);
    let salaries = declare("RocketTopic", "salaries", json!({}));
    space.apply(&list(&[demo, salaries.clone()])).await?;
    let user = json!({
        "user": "c-shop", "publish": ["c-*"], "consume": ["c-*"], "consumerGroups": ["c-*"],
        "passwordSecretRef": {"name": "vault"},
    });
    let own = declare("RocketTopic", "c-orders", json!({}));
    let root = declare(
        "RocketUser",
        "root",
        json!({"user": "c-root", "superUser": true}),
    );
    let objects = [own, salaries, root, declare("RocketUser", "shop", user)];
    tenant.apply(&list(&objects)).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;

    wait_until("the tenant's objects to be looked at", async || {
        let own = tenant.get::<RocketTopic>("c-orders").await?;
        check_ready(own.metadata.generation, own.status)?;
        let foreign = tenant.get::<RocketTopic>("salaries").await?.status;
        let user = tenant.get::<RocketUser>("shop").await?.status;
        let root = format!("{:?}", tenant.get::<RocketUser>("root").await?.status);
        ensure!(root.contains("NotAllowed"), "{root}");
        let said = format!("{foreign:?} {user:?}");
        ensure!(
            said.contains("NotAllowed") && said.contains("WaitsForSecret"),
            "{said}"
        );
        Ok(())
    })
    .await?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "vault"}, "stringData": {"password": "from-the-vault"}});
    tenant.apply(&secret).await?;
    let options = client_options(tenant).await?;
    ensure!(options[2].ends_with("=from-the-vault"), "another password");
    let signed = clients.with(&options);
    signed.exchange_java(JAVA[1], NAMESRV, "c-orders").await?;
    let said = signed.expect_rejected(NAMESRV, "salaries").await?;
    ensure!(said.contains("permission"), "{said}");

    space
        .patch("demo", &json!({"spec": {"tenants": null}}))
        .await?;
    wait_until("the user to be revoked", async || {
        signed.expect_rejected(NAMESRV, "c-orders").await.map(drop)
    })
    .await
}
