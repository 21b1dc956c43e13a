//! Clusters with users and TLS.

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Secret};
use k8s_openapi::jiff::Timestamp;
use operator_core::api::{RocketTopic, RocketUser};
use operator_core::build::tls_of;
use operator_core::security;
use operator_core::validate::{OperatorDefaults, validate};
use serde_json::json;

use crate::clients::JAVA;
use crate::kubernetes::{TestNamespace, condition, wait_until};
use crate::scenarios::{NAMESRV, cluster};
use crate::topics::{check_ready, list, object};

/// Checks that a cluster with users and TLS becomes ready. An unmodified client that has the Secret
/// of a RocketUser can send and consume over TLS. A client without a user is refused.
pub(crate) async fn users_sign_in_and_others_are_refused(space: TestNamespace) -> Result<()> {
    let mut demo = cluster("demo", "single-master", json!({}));
    demo["spec"]["security"] = json!({"authentication": {}, "tls": {"mode": "Permissive"}});
    let topic = |name| object("RocketTopic", name, json!({"clusterRef": {"name": "demo"}}));
    let spec = json!({"clusterRef": {"name": "demo"}, "publish": ["orders"], "consume": ["orders"], "consumerGroups": ["c-*"]});
    let user = object("RocketUser", "shop", spec);
    let all = [demo, topic("orders"), topic("salaries"), user.clone()];
    space.apply(&list(&all)).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    wait_until("the topic", async || {
        let topic = space.get::<RocketTopic>("salaries").await?;
        check_ready(topic.metadata.generation, topic.status)
    })
    .await?;

    let options = client_options(&space).await?;
    let signed = clients.with(&options);
    signed.exchange_java(JAVA[1], NAMESRV, "orders").await?;
    let said = clients.expect_rejected(NAMESRV, "orders").await?;
    ensure!(said.contains("not signed"), "{said}");
    let said = signed.expect_rejected(NAMESRV, "salaries").await?;
    ensure!(said.contains("permission"), "{said}");

    // If a user is deleted and created again, it gets a new password.
    space.kubectl(&["delete", "rocketuser", "shop"]).await?;
    space.apply(&user).await?;
    // Kubernetes deletes the old Secret only some time after the RocketUser that owned it, so wait
    // for the new password.
    let renewed = wait_until("a new password", async || {
        let renewed = client_options(&space).await?;
        ensure!(renewed != options, "the user has its old password");
        Ok(renewed)
    })
    .await?;
    signed.expect_rejected(NAMESRV, "orders").await?;

    change_tls_secret(&space).await?;
    clients
        .with(&renewed)
        .produce(NAMESRV, "orders", 10)
        .await?;
    Ok(())
}

/// Waits for the RocketUser `shop`. Returns the options with which a Java client uses that user's
/// Secret.
pub(crate) async fn client_options(space: &TestNamespace) -> Result<[String; 3]> {
    wait_until("the user", async || {
        let user = space.get::<RocketUser>("shop").await?;
        check_ready(user.metadata.generation, user.status)
    })
    .await?;
    let secret = space.get::<Secret>("shop-rocketmq-user").await?;
    let data = secret.data.context("no data")?;
    let text = |key: &str| -> Result<String> {
        let value = data.get(key).with_context(|| format!("no {key}"))?;
        Ok(String::from_utf8(value.0.clone())?)
    };
    Ok([
        "-Dtls.enable=true".to_owned(),
        format!("-Drocketcluster.accessKey={}", text("username")?),
        format!("-Drocketcluster.secretKey={}", text("password")?),
    ])
}

/// Moves the cluster to a TLS Secret with another CA. The Secret is created only after the new spec
/// has been applied.
async fn change_tls_secret(space: &TestNamespace) -> Result<()> {
    let patch = json!({"spec": {"security": {"tls": {"secretRef": {"name": "mine"}}}}});
    let demo = validate(
        &space.patch("demo", &patch).await?,
        &OperatorDefaults::default(),
    )?;
    wait_until("the missing Secret to be reported", async || {
        condition(&space.get("demo").await?, "Degraded", "True")
    })
    .await?;
    let now = Timestamp::now().as_second();
    let data = security::issue_certificate(&demo, &security::generate_ca("demo", now)?, now)?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mine"}, "stringData": data});
    space.apply(&secret).await?;

    let mut always_checked = true;
    wait_until("all pods to use only the new Secret", async || {
        let pods = space.list::<Pod>("rocketcluster.io/cluster=demo").await?;
        let used: Vec<_> = pods.iter().map(|pod| tls_of(pod.spec.as_ref()?)).collect();
        always_checked &= used.iter().flatten().all(|tls| tls.verifies_peers);
        ensure!(used.iter().all(|tls| *tls == demo.security.tls), "{used:?}");
        condition(&space.get("demo").await?, "Progressing", "False")
    })
    .await?;
    ensure!(always_checked, "a server did not check its peers");
    Ok(())
}
